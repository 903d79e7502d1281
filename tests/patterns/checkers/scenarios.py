"""The table of scenarios. Each starts the programs of one pattern, and returns what its clients do."""

from __future__ import annotations

import asyncio
import itertools
import math
import time
import zlib
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any

import zmq

from tests.patterns.checkers.invariants import MIB, PATIENCE_S, Invariant, require, require_equal
from tests.patterns.checkers.programs import FLOOD, RECORDED, SLOW_S, Handlers, part_of, reply_to, runs_file
from tests.patterns.checkers.trial import Trial, Workload, configure
from tests.patterns.peers import free_endpoint, free_endpoint_of_four
from zmesh.patterns import Limits, Missed, PeerError, RequestTimeout, UsageError, Window

# A flood fits into ZeroMQ's queue of 1,000 messages, beyond which a PUB socket drops them without telling anybody.
FLOOD_MESSAGES = 960
BATCH_BYTES = 3 * MIB
WAITING = 150  # A full queue holds 37 MiB of a flood.
BACKLOG_BYTES = 16 * 1024 * 1024
TIMEOUT_S = 0.5
IMPATIENT = {"timeout_s": TIMEOUT_S, "tries": 2}
# A crowd sends this many requests in each interval, which is four times what two workers can do.
CROWD_REQUESTS = 40
CROWD_INTERVAL_S = 0.1
PAUSE_S = 1.0  # A slow client pauses for this long.


async def flood(trial: Trial, send: Callable[[bytes, zmq.Frame], Awaitable[object]]) -> None:
    # All messages share one buffer, so the sender's queue needs no memory.
    padding = zmq.Frame(bytes(trial.padding_bytes))
    for number in range(FLOOD_MESSAGES):
        await send(b"%d" % number, padding)
        if number * trial.padding_bytes % BATCH_BYTES == 0:
            await trial.pace()


# -- requests ----------------------------------------------------------------------------------------------------------


async def crowd(trial: Trial, endpoint: str, envelope: list[bytes]) -> None:
    """Keep a queue full of requests that an overload option puts aside, until the ordinary clients have succeeded."""
    stays_connected = trial.uses_defaults or not trial.queueing["skip_disconnected"]
    context = trial.stage.stack.enter_context(zmq.Context())

    async def send(rounds: Iterable[int]) -> None:
        with context.socket(zmq.DEALER) as dealer:
            configure(dealer, trial.client_options | {zmq.SNDHWM: 0})
            dealer.connect(endpoint)
            for _ in rounds:
                for _ in range(CROWD_REQUESTS):
                    dealer.send_multipart([*envelope, FLOOD, b"crowd"])
                await asyncio.sleep(CROWD_INTERVAL_S)

    async def keep_sending() -> None:
        while True:
            await send(itertools.count() if stays_connected else range(1))

    trial.overload_flag.touch()
    async with asyncio.TaskGroup() as group:
        sending = group.create_task(keep_sending())
        await asyncio.sleep(CROWD_INTERVAL_S * WAITING / CROWD_REQUESTS)
        await trial.require_progress(f"during an overload, despite {trial.queueing}")
        sending.cancel()


def slow_requests(trial: Trial, most: int) -> list[list[bytes]]:
    """Up to ``most`` recorded requests, which keep two workers busy for three to four seconds."""
    count = trial.random.randint(1, most)
    work_ms = trial.random.randint(3000, 4000) // math.ceil(count / 2)
    return [[b"%d" % work_ms, RECORDED + b"%d" % number] for number in range(count)]


def require_one_run_each(trial: Trial, recorded: list[list[bytes]]) -> None:
    runs = runs_file(trial.overload_flag).read_bytes().splitlines()
    require(len(runs) == len(recorded), Invariant.ONCE, f"{len(recorded)} requests ran as {runs}")


async def ask(trial: Trial, client: Any, service: tuple[str, ...], request: list[bytes]) -> None:
    try:
        require_equal(await trial.stage.call(client.request, *service, *request), reply_to(request))
    except RequestTimeout as error:
        require(not trial.uses_defaults, Invariant.PROGRESS, f"a healthy server's client gave up: {error}")
        raise


async def requests(
    trial: Trial,
    open_client: Callable[[], Awaitable[Any]],
    endpoint: str,
    envelope: list[bytes],
    *,
    service: tuple[str, ...] = (),
    has_crowd: bool = True,
    fails_over: bool = False,
) -> Workload:
    """Clients make ordinary requests. A bare socket floods ``endpoint`` with requests in ``envelope``."""
    ordinary_client = await open_client()
    answered: set[bytes] = set()
    dealer = trial.socket(zmq.DEALER, trial.client_options | {zmq.SNDHWM: 0})

    async def ask_for_slow_work() -> None:
        # A client that fails over cannot tell a slow server from a dead one, so it may repeat a request.
        recorded = slow_requests(trial, most=1 if fails_over else 12)
        await asyncio.gather(*[ask(trial, await open_client(), service, request) for request in recorded])
        if not fails_over:
            require_one_run_each(trial, recorded)

    async def receive_replies() -> None:
        while True:
            reply = (await dealer.recv_multipart())[-2:]
            require_equal(reply, reply_to([FLOOD, reply[-1]]))
            answered.add(reply[1])

    async def overload() -> None:
        dealer.connect(endpoint)
        trial.watch(receive_replies())
        await flood(trial, lambda body, padding: dealer.send_multipart([*envelope, FLOOD, body, padding]))
        await trial.require_accounted(FLOOD_MESSAGES, lambda: len(answered))
        if has_crowd and any(trial.queueing.values()):
            await crowd(trial, endpoint, envelope)

    def step() -> Awaitable[None]:
        return ask(trial, ordinary_client, service, trial.request())

    if trial.uses_defaults and trial.random.random() < 0.5:
        return Workload(step, ask_for_slow_work)
    return Workload(step, overload)


async def lazy_pirate(trial: Trial) -> Workload:
    endpoint = free_endpoint()
    trial.start("FreelanceServer", endpoint, handler="answer", waiting=WAITING, **trial.queueing)
    return await requests(trial, partial(trial.open, "LazyPirateClient", endpoint, **IMPATIENT), endpoint, [b"id"])


async def freelance(trial: Trial) -> Workload:
    endpoints = [free_endpoint(), free_endpoint()]
    for endpoint in endpoints:
        trial.start("FreelanceServer", endpoint, handler="answer", waiting=WAITING, **trial.queueing)
    at_once = trial.random.randint(1, 2)
    open_client = partial(trial.open, "FreelanceClient", endpoints, at_once=at_once, pulse=trial.pulse, **IMPATIENT)
    return await requests(trial, open_client, endpoints[0], [b"id"], fails_over=True)


async def binary_star(trial: Trial) -> Workload:
    endpoints = [free_endpoint(), free_endpoint()]
    status = [free_endpoint(), free_endpoint()]
    settings = {"pulse": trial.pulse, "waiting": WAITING, "peer_options": trial.client_options}
    settings |= trial.queueing
    for own in (0, 1):
        arguments = (endpoints[own], status[own], status[1 - own])
        trial.start("BinaryStarServer", *arguments, handler="answer", is_primary=own == 0, **settings)
    open_client = partial(trial.open, "BinaryStarClient", endpoints, **IMPATIENT)
    return await requests(trial, open_client, endpoints[0], [b""], fails_over=True)


def start_broker(trial: Trial, name: str, *endpoints: str) -> None:
    # A killed worker's request waits out ``work_s``.
    limits = Limits(work_s=trial.pulse.silence_s, waiting=WAITING)
    trial.start(name, *endpoints, pulse=trial.pulse, limits=limits, **trial.queueing)


async def paranoid_pirate(trial: Trial) -> Workload:
    clients = free_endpoint()
    workers = free_endpoint()
    start_broker(trial, "ParanoidPirateQueue", clients, workers)
    for _ in range(2):
        trial.start("ParanoidPirateWorker", workers, handler="answer", pulse=trial.pulse)
    workload = await requests(trial, partial(trial.open, "SharedClient", clients, **IMPATIENT), clients, [b""])

    async def concurrent_steps() -> None:
        for outcome in await asyncio.gather(*(workload.step() for _ in range(trial.count(4))), return_exceptions=True):
            if outcome is not None:
                raise outcome

    return workload._replace(step=concurrent_steps)


def start_service(trial: Trial, handler: str, version: int, workers: int = 2) -> str:
    endpoint = free_endpoint()
    start_broker(trial, "MajordomoBroker", endpoint)
    for _ in range(workers):
        trial.start("MajordomoWorker", endpoint, "service", handler=handler, version=version, pulse=trial.pulse)
    return endpoint


async def majordomo(trial: Trial) -> Workload:
    endpoint = start_service(trial, "answer", version=1)
    open_client = partial(trial.open, "MajordomoClient", endpoint, **IMPATIENT)
    return await requests(trial, open_client, endpoint, [b"", b"MDPC01", b"service"], service=("service",))


async def request_proxy(trial: Trial) -> Workload:
    clients = free_endpoint()
    servers = free_endpoint()
    # ZeroMQ's queue for the server would hold the whole flood.
    options = trial.server_options | {zmq.SNDHWM: 50}
    # By default it does, because that queue drops nothing and is limited to 1,000 messages of any size.
    trial.padding_bytes = MIB // 4
    limits = {"waiting": WAITING, "max_backlog_bytes": BACKLOG_BYTES}
    trial.start("RequestProxy", clients, servers, options=options, **limits, **trial.queueing)
    server = trial.socket(zmq.REP, trial.client_options | {zmq.RCVHWM: 1})
    server.connect(servers)
    handlers = Handlers(server, trial.overload_flag, trial.slow_s)

    async def serve() -> None:
        while True:
            await server.send_multipart(await handlers.answer_async(await server.recv_multipart()))

    trial.watch(serve())
    open_client = partial(trial.open, "LazyPirateClient", clients, **IMPATIENT)
    # The overload options do not reach the requests that a proxy has passed to a busy server.
    return await requests(trial, open_client, clients, [b""], has_crowd=False)


async def titanic(trial: Trial) -> Workload:
    endpoint = start_service(trial, "answer", version=1, workers=1)
    path = trial.stage.directory / "titanic.db"
    trial.start("TitanicServer", endpoint, path, work_s=0.5, retry_s=0.1, pulse=trial.pulse)
    client = await trial.open("TitanicClient", endpoint, **IMPATIENT)
    unanswered: dict[str, list[bytes]] = {}

    async def submit(request: list[bytes]) -> str:
        request_id = await trial.stage.call(client.submit, "service", *request)
        unanswered[request_id] = request
        return request_id

    async def collect(request_id: str) -> None:
        reply = await trial.stage.call(client.wait, request_id, TIMEOUT_S)
        require_equal(reply, reply_to(unanswered.pop(request_id)))

    async def step() -> None:
        await collect(await submit(trial.request()))

    async def overload() -> None:
        # Each request takes less than ``work_s``, but three of them take longer.
        for number in range(10):
            with suppress(RequestTimeout):
                await submit([b"200", b"%d" % number])

    async def finish() -> None:
        deadline = time.monotonic() + PATIENCE_S
        while unanswered:
            require(time.monotonic() < deadline, Invariant.PROGRESS, f"{len(unanswered)} stored requests have no reply")
            with suppress(RequestTimeout):
                await collect(next(iter(unanswered)))

    return Workload(step, overload, finish)


async def pipeline(trial: Trial) -> Workload:
    # Under faults, the timeouts are so short that healthy workers on a busy machine miss them too.
    tries = 20 if trial.has_faults else 1
    settings = {"at_once": 20, "work_s": trial.pulse.silence_s, "tries": tries, "pulse": trial.pulse}
    source = await trial.open("Pipeline", free_endpoint(), **settings)
    for _ in range(3):
        trial.start("ParanoidPirateWorker", source.endpoint(), handler="answer", pulse=trial.pulse)
    lock = asyncio.Lock()

    async def run(count: int, new_task: Callable[[int], list[bytes]], pause_s: float = 0) -> None:
        balance: Counter[bytes] = Counter()

        def tasks() -> Iterator[list[bytes]]:
            for task in map(new_task, range(count)):
                balance[task[1]] += 1
                yield task

        def check(outcome: Any) -> None:
            task, result = outcome
            require_equal(result, reply_to(task))
            balance[task[1]] -= 1

        async with lock:
            await trial.consume(source.results(tasks()), check, pause_s)
        require(len(balance) == count and not any(balance.values()), Invariant.RESULTS, "tasks were lost or repeated")

    async def overload() -> None:
        # A pipeline keeps ``at_once`` tasks in order to repeat them, which is the whole flood by default.
        await run(FLOOD_MESSAGES, lambda number: [b"0", b"%d" % number, b"x" * (MIB // 4)], PAUSE_S)
        if trial.uses_defaults:
            recorded = slow_requests(trial, most=12)
            await run(len(recorded), recorded.__getitem__)
            require_one_run_each(trial, recorded)
        if not trial.has_faults:
            await trial.restart_gracefully()

    return Workload(lambda: run(trial.count(10), lambda _: trial.request()), overload)


# -- streams -----------------------------------------------------------------------------------------------------------


async def read_parts(trial: Trial, read: Callable[[bytes], Any], count: int, size_bytes: int, pause_s: float) -> None:
    """A stream may fail, but it may neither skip a part nor end early."""
    name = b"%d %d" % (count, size_bytes)
    numbers = itertools.count()

    def check(part: Any) -> None:
        require_equal(part[0] if isinstance(part, list) else part, part_of(name, next(numbers)))

    await trial.consume(read(name), check, pause_s)
    require_equal(next(numbers), count)


async def majordomo_stream(trial: Trial) -> Workload:
    endpoint = free_endpoint()
    limits = Limits(work_s=trial.pulse.silence_s)
    # The short queue takes the place of the buffer of 256 MiB, so that a slow client loses parts.
    options = trial.server_options | {zmq.SNDHWM: 20, zmq.SNDBUF: 65536}
    trial.start("MajordomoBroker", endpoint, pulse=trial.pulse, limits=limits, options=options)
    for _ in range(2):
        trial.start("MajordomoWorker", endpoint, "service", handler="stream", version=2, pulse=trial.pulse)
    client = await trial.open("MajordomoClient", endpoint, version=2, **IMPATIENT)
    options = trial.client_options | {zmq.RCVHWM: 20, zmq.RCVBUF: 65536}
    slow_client = await trial.open("MajordomoClient", endpoint, version=2, options=options, **IMPATIENT)

    async def step() -> None:
        await read_parts(trial, partial(client.stream, "service"), trial.count(8), trial.size_bytes(), 0)

    async def overload() -> None:
        with suppress(PeerError, UsageError):
            await read_parts(trial, partial(slow_client.stream, "service"), 5000, 1000, TIMEOUT_S / 2)

    return Workload(step, overload)


async def transfer(trial: Trial) -> Workload:
    endpoint = free_endpoint()
    trial.start("TransferServer", endpoint, handler="read")
    window = Window(trial.random.choice([1, 7, 64]))
    client = await trial.open("TransferClient", endpoint, window=window, **IMPATIENT)
    slow_client = await trial.open("TransferClient", endpoint, timeout_s=trial.pulse.silence_s, tries=30)
    return Workload(
        lambda: read_parts(trial, client.fetch, trial.count(30), trial.size_bytes(), 0),
        lambda: read_parts(trial, slow_client.fetch, FLOOD_MESSAGES, trial.padding_bytes, PAUSE_S),
    )


# -- publications ------------------------------------------------------------------------------------------------------


def publications(trial: Trial, publisher: Any, *receivers: Callable[[], Awaitable[Any]]) -> Workload:
    """Each topic must keep its order. A message is its topic, its number, and the reply to a request of that number."""
    numbers = itertools.count()
    latest: dict[bytes, int] = {}
    counts: Counter[bytes] = Counter()
    has_arrived = asyncio.Event()

    async def receive_all(receive: Callable[[], Awaitable[Any]]) -> None:
        while True:
            message = await receive()
            if isinstance(message, Missed):
                counts[message.topic] += message.messages or 0
                continue
            topic, number, *frames = message
            require(int(number) > latest.get(topic, -1), Invariant.RESULTS, f"{topic} {number} is repeated or late")
            latest[topic] = int(number)
            counts[topic] += 1
            if topic == FLOOD:
                require_equal(frames, [bytes(trial.padding_bytes)])
            else:
                require_equal(frames, reply_to([b"", frames[-1]]))
                has_arrived.set()

    async def step() -> None:
        has_arrived.clear()
        number = next(numbers)
        await publisher.send_multipart([b"topic %d" % (number % 5), b"%d" % number, *reply_to(trial.request())])
        try:
            await asyncio.wait_for(has_arrived.wait(), TIMEOUT_S)
        except TimeoutError:
            raise RequestTimeout("no publication has arrived") from None

    async def overload() -> None:
        await flood(trial, lambda number, padding: publisher.send_multipart([FLOOD, number, padding]))
        await trial.require_accounted(FLOOD_MESSAGES, lambda: counts[FLOOD])

    for receive in receivers:
        trial.watch(receive_all(receive))
    return Workload(step, overload)


def bottleneck(trial: Trial, machine: str) -> tuple[dict[str, Any], Callable[[Any], Awaitable[Any]]]:
    """Make either the proxy or its subscriber slow. Returns the proxy's settings, and a function that receives."""
    is_proxy_slow = trial.random.random() < 0.6

    async def receive(subscriber: Any) -> Any:
        if not is_proxy_slow and trial.overload_flag.exists():
            await asyncio.sleep(trial.slow_s)
        return await trial.stage.call(subscriber.receive)

    return {"slow_machine": machine if is_proxy_slow else None, "max_backlog_bytes": BACKLOG_BYTES}, receive


async def publication_proxy(trial: Trial) -> Workload:
    publishers = free_endpoint()
    subscribers = free_endpoint()
    settings, receive = bottleneck(trial, "zmesh.patterns.proxy:PublicationProxyMachine")
    trial.start("PublicationProxy", publishers, subscribers, **settings)
    publisher = trial.socket(zmq.PUB, trial.client_options | {zmq.SNDHWM: 0})
    publisher.connect(publishers)
    return publications(trial, publisher, partial(receive, await trial.open("PlainSubscriber", subscribers)))


def bound_publisher(trial: Trial) -> tuple[Any, str]:
    endpoint = free_endpoint()
    publisher = trial.socket(zmq.PUB, trial.server_options | {zmq.SNDHWM: 0})
    publisher.bind(endpoint)
    return publisher, endpoint


async def last_value(trial: Trial) -> Workload:
    publisher, source = bound_publisher(trial)
    endpoint = free_endpoint()
    settings, receive = bottleneck(trial, "zmesh.patterns.last_value:LastValueMachine")
    trial.start("LastValueCache", source, endpoint, heartbeat_s=0.1, source_options=trial.client_options, **settings)
    subscriber = await trial.open("NumberedSubscriber", endpoint, pulse=trial.pulse)

    async def receive_frames() -> Any:
        message = await receive(subscriber)
        return message if isinstance(message, Missed) else [message.topic, *message.frames]

    return publications(trial, publisher, receive_frames)


async def black_box(trial: Trial) -> Workload:
    publisher, source = bound_publisher(trial)
    endpoints = [free_endpoint(), free_endpoint()]
    machine = "zmesh.patterns.black_box:BlackBoxMachine"
    trial.start(
        "BlackBoxReader", source, endpoints, waiting=WAITING, slow_machine=machine, max_backlog_bytes=BACKLOG_BYTES
    )
    workers = [trial.socket(zmq.PULL, {}) for _ in endpoints]

    async def receive(number: int) -> list[bytes]:
        message = await workers[number].recv_multipart()
        require_equal(number, zlib.crc32(message[0]) % len(workers))
        return message

    for worker, endpoint in zip(workers, endpoints, strict=True):
        worker.connect(endpoint)
    return publications(trial, publisher, partial(receive, 0), partial(receive, 1))


async def clone(trial: Trial) -> Workload:
    servers = [free_endpoint_of_four(), free_endpoint_of_four()]
    for own in (0, 1):
        settings = {"is_primary": own == 0, "pulse": trial.pulse, "peer_options": trial.client_options}
        trial.start("CloneServer", servers[own], peer=servers[1 - own], **settings)
    stalled = trial.start("CloneClient", servers, pulse=trial.pulse, timeout_s=10 * PATIENCE_S)
    open_client = partial(trial.open, "CloneClient", servers, pulse=trial.pulse, timeout_s=PATIENCE_S)
    writer = await open_client()
    reader = await open_client(trial.random.choice([b"", b"/keys/"]))
    written: dict[bytes, bytes] = {}

    async def write(key: bytes, body: bytes) -> None:
        value = b"".join(reply_to([b"", body]))
        await trial.stage.call(writer.set, key, value)
        written[key] = value

    async def step() -> None:
        key = b"/keys/%d" % trial.count(5)
        await write(key, trial.request()[1])
        if value := await trial.stage.call(reader.get, key):
            require_equal(value, b"".join(reply_to([b"", value[32:]])))

    async def overload() -> None:
        with nullcontext() if trial.has_faults else stalled.suspended():
            for number in range(FLOOD_MESSAGES):
                await write(b"/keys/flood", b"%d" % number + bytes(trial.padding_bytes))

    async def finish() -> None:
        clients = [writer, reader, await open_client()]
        deadline = time.monotonic() + PATIENCE_S
        while True:
            first, *others = [await trial.stage.call(client.items) for client in clients]
            # A crash may lose a confirmed change.
            if all(other == first for other in others) and (trial.has_faults or first == written):
                return
            digests = [{key: value[:2].hex() for key, value in sorted(each.items())} for each in (first, *others)]
            require(time.monotonic() < deadline, Invariant.RESULTS, f"writer, reader and new client have {digests}")
            await asyncio.sleep(SLOW_S)

    return Workload(step, overload, finish)


SCENARIOS = (
    *(lazy_pirate, freelance, binary_star, paranoid_pirate, majordomo, request_proxy, titanic, pipeline),
    *(majordomo_stream, transfer, publication_proxy, last_value, black_box, clone),
)
