"""The socket patterns. Brokers and proxies run on the sender's machine.

A request's timeout is the user's choice, and a bare REQ socket has none. The clients therefore get a long timeout, and
only one attempt, so that a retry cannot hide a loss.
"""

import asyncio
import time
from functools import partial

import zmq

from tests.ordinary_day.cases_bare import PUB_SUB, PUSH_PULL, REQ_REP, new_socket, publish, reply
from tests.ordinary_day.harness import RECEIVER_HOST, SMALL_BURST, Case, Condition
from zmesh import patterns

PATIENT = {"timeout_s": 60.0, "tries": 1}
TOPIC = b"topic"


def local(end, offset=1):
    return f"tcp://127.0.0.1:{end.port + offset}"


def handle_blocking(end, frames, token=None):
    time.sleep(end.record(frames[-1]))
    return b"done"


async def serve_blocking(end, server):
    end.ready()
    await asyncio.to_thread(server.serve, partial(handle_blocking, end))


async def declare_ready_once_subscribed(end):
    """A plain subscription is never confirmed, so leave it time to pass a proxy."""
    await asyncio.sleep(3 if end.condition is Condition.LATE else 1)
    end.ready()


# -- requests ----------------------------------------------------------------------------------------------------------


async def ask(kind, end):
    async with kind(end.receiver_endpoint, **PATIENT) as client:
        await end.send_all(client.request)


async def serve_freelance(end):
    await serve_blocking(end, patterns.FreelanceServer(end.receiver_endpoint))


async def ask_binary_star(end):
    # A pair drops requests until it has chosen its active server, so a late pair needs retries.
    limits = {"timeout_s": 2.0, "tries": 30} if end.condition is Condition.LATE else PATIENT
    endpoints = [end.receiver_endpoint, f"tcp://{RECEIVER_HOST}:{end.port + 3}"]
    async with patterns.AsyncBinaryStarClient(endpoints, **limits) as client:
        await end.send_all(client.request)


async def serve_binary_star(end):
    primary = patterns.BinaryStarServer(end.receiver_endpoint, local(end, 1), local(end, 2), is_primary=True)
    backup = patterns.BinaryStarServer(
        f"tcp://{RECEIVER_HOST}:{end.port + 3}", local(end, 2), local(end, 1), is_primary=False
    )
    serving = asyncio.gather(
        *(asyncio.to_thread(each.serve, partial(handle_blocking, end)) for each in (primary, backup))
    )
    while not primary.is_active and not backup.is_active:  # noqa: ASYNC110  # The servers have no event for this.
        await asyncio.sleep(0.1)
    end.ready()
    await serving


async def ask_through(kind, end):
    async with kind(local(end), end.sender_endpoint), patterns.AsyncLazyPirateClient(local(end), **PATIENT) as client:
        await end.send_all(client.request)


async def reply_behind_proxy(end):
    socket = new_socket(zmq.REP)
    socket.connect(end.sender_endpoint)
    end.ready()
    while True:
        await end.handle(await socket.recv())
        await socket.send(b"")


async def work_for_queue(end):
    await serve_blocking(end, patterns.ParanoidPirateWorker(end.sender_endpoint))


async def run_pipeline(end):
    async def run(payload):
        assert [result async for _, result in pipeline.results([payload])] == [[b"done"]]

    async with patterns.AsyncPipeline(end.sender_endpoint) as pipeline:
        await end.send_all(run)


async def ask_majordomo(end):
    async with (
        patterns.AsyncMajordomoBroker(end.sender_endpoint),
        patterns.AsyncMajordomoClient(end.sender_endpoint, **PATIENT) as client,
    ):
        await end.send_all(partial(client.request, "service"))


async def submit_to_titanic(end):
    async with (
        patterns.AsyncMajordomoBroker(end.sender_endpoint),
        patterns.AsyncTitanicServer(end.sender_endpoint, end.board.directory / "titanic.db"),
        patterns.AsyncTitanicClient(end.sender_endpoint, **PATIENT) as client,
    ):
        await end.send_all(partial(client.submit, "service"))


async def work_for_broker(end):
    await serve_blocking(end, patterns.MajordomoWorker(end.sender_endpoint, "service"))


async def serve_chunks(end):
    async def read(name, number):
        return await chunks.get() if number < end.workload.count else None

    chunks = asyncio.Queue()
    async with patterns.AsyncTransferServer(end.sender_endpoint) as server:
        await asyncio.gather(server.serve(read), end.send_all(chunks.put))


async def fetch_chunks(end):
    async with patterns.AsyncTransferClient(end.sender_endpoint, **PATIENT) as client:
        end.ready()
        async for chunk in client.fetch(b"file"):
            await end.handle(chunk)


# -- two-way messages --------------------------------------------------------------------------------------------------


async def send_from_hub(end):
    async def send(payload):
        await joined
        await hub.send("peer", payload)

    async with patterns.AsyncHub(end.sender_endpoint) as hub:
        joined = asyncio.create_task(hub.wait("peer", timeout_s=None))
        await end.send_all(send)


async def send_to_hub(end):
    async with patterns.AsyncHubPeer(end.receiver_endpoint, "peer") as peer:
        await end.send_all(peer.send)


async def read_as_hub(end):
    async with patterns.AsyncHub(end.receiver_endpoint) as hub:
        end.ready()
        async for event in hub:
            if isinstance(event, patterns.PeerMessage):
                await end.handle(event.body[-1])


async def read_as_dealer(end):
    socket = new_socket(zmq.DEALER)
    socket.routing_id = b"peer"
    socket.connect(end.sender_endpoint)
    await socket.send(b"")
    end.ready()
    while True:
        if frame := await socket.recv():
            await end.handle(frame)


# -- publications ------------------------------------------------------------------------------------------------------


async def publish_with(kind, end):
    async def send(payload):
        publisher.publish(TOPIC, payload)

    async with kind(end.sender_endpoint) as publisher:
        await end.send_all(send)


async def publish_through(end, proxy, *, binds=True):
    socket = new_socket(zmq.PUB)
    async with proxy:
        if binds:
            socket.bind(local(end))
        else:
            socket.connect(local(end))
        await end.send_all(lambda payload: socket.send_multipart([TOPIC, payload]))


async def publish_through_proxy(end):
    await publish_through(end, patterns.AsyncPublicationProxy(local(end), end.sender_endpoint), binds=False)


async def publish_through_espresso(end):
    await publish_through(end, patterns.AsyncEspressoProxy(local(end), end.sender_endpoint, local(end, 2)))


async def publish_through_cache(end):
    await publish_through(end, patterns.AsyncLastValueCache(local(end), end.sender_endpoint))


async def publish_through_black_box(end):
    reader = patterns.AsyncBlackBoxReader(local(end), end.sender_endpoint)
    end.count_dropped = lambda: sum(reader.dropped().values())
    await publish_through(end, reader)


async def read_socket(kind, end):
    socket = new_socket(kind)
    # With a short queue, a slow reader closes its TCP window as it would in a longer burst.
    socket.rcvhwm = 120 if end.condition is Condition.SLOW else 10
    socket.rcvbuf = 65536
    if kind == zmq.SUB:
        socket.subscribe(b"")
    socket.connect(end.sender_endpoint)
    await declare_ready_once_subscribed(end)
    while True:
        await end.handle((await socket.recv_multipart())[-1])


async def read_blocking(kind, end):
    def read():
        for item in subscriber:
            assert not isinstance(item, patterns.Missed), item
            handle_blocking(end, item.frames if isinstance(item, patterns.Published) else item)

    subscriber = kind(end.sender_endpoint)
    await asyncio.gather(asyncio.to_thread(read), declare_ready_once_subscribed(end))


async def read_numbered(end):
    async with patterns.AsyncNumberedSubscriber(end.sender_endpoint) as subscriber:
        await declare_ready_once_subscribed(end)
        async for item in subscriber:
            await end.handle(item.value)


async def set_keys(end):
    async with (
        patterns.AsyncCloneServer(end.sender_endpoint),
        patterns.AsyncCloneClient(end.sender_endpoint, timeout_s=60.0) as client,
    ):
        await end.send_all(lambda payload: client.set(payload[:8], payload))


async def read_keys(end):
    async with patterns.AsyncCloneClient(end.sender_endpoint, timeout_s=60.0) as client:
        await client.items()
        end.ready()
        while True:
            await end.handle((await client.receive()).value)


requests = partial(Case, bare=REQ_REP, burst=SMALL_BURST)
# The purpose of this subscriber is to fail when it lags, so it gets a limit that no condition reaches.
patient_snail = partial(patterns.SnailSubscriber, max_delay_s=120.0)

CASES = [
    requests("Lazy Pirate", partial(ask, patterns.AsyncLazyPirateClient), reply),
    requests("shared client", partial(ask, patterns.AsyncSharedClient), reply),
    requests("Freelance", partial(ask, patterns.AsyncFreelanceClient), serve_freelance),
    requests("Binary Star", ask_binary_star, serve_binary_star, may_repeat=True),
    requests("request proxy", partial(ask_through, patterns.AsyncRequestProxy), reply_behind_proxy),
    requests(
        "Paranoid Pirate", partial(ask_through, patterns.AsyncParanoidPirateQueue), work_for_queue, may_repeat=True
    ),
    requests("pipeline", run_pipeline, work_for_queue, may_repeat=True),
    requests("Majordomo", ask_majordomo, work_for_broker, may_repeat=True),
    requests("Titanic", submit_to_titanic, work_for_broker, may_repeat=True),
    Case("Transfer", serve_chunks, fetch_chunks, PUSH_PULL),
    Case("hub to peer", send_from_hub, partial(read_blocking, partial(patterns.HubPeer, name="peer")), PUSH_PULL),
    Case("hub to bare DEALER", send_from_hub, read_as_dealer, PUSH_PULL),
    Case("peer to hub", send_to_hub, read_as_hub, PUSH_PULL),
    Case(
        "plain publisher", partial(publish_with, patterns.AsyncPlainPublisher), partial(read_socket, zmq.SUB), PUB_SUB
    ),
    Case("plain subscriber", publish, partial(read_blocking, patterns.PlainSubscriber), PUB_SUB),
    Case(
        "gap detection",
        partial(publish_with, patterns.AsyncNumberedPublisher),
        partial(read_blocking, patterns.NumberedSubscriber),
        PUB_SUB,
    ),
    Case("last-value cache", publish_through_cache, read_numbered, PUB_SUB),
    Case(
        "Suicidal Snail",
        partial(publish_with, patterns.AsyncSnailPublisher),
        partial(read_blocking, patient_snail),
        PUB_SUB,
    ),
    Case("publication proxy", publish_through_proxy, partial(read_socket, zmq.SUB), PUB_SUB),
    Case("Espresso", publish_through_espresso, partial(read_socket, zmq.SUB), PUB_SUB),
    Case("Black Box", publish_through_black_box, partial(read_socket, zmq.PULL), PUB_SUB),
    # Each message has its own key. After an outage, a live update can overtake the snapshot with the missed keys.
    Case("Clone", set_keys, read_keys, PUB_SUB, may_reorder=True),
]
