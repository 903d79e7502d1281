"""Compares each of ``zmesh.patterns`` with bare pyzmq sockets that send the same frames, but handle no failures.

Run: ``python perf/patterns.py --case majordomo/1``.

Each client, broker and worker is a process, and uses unencrypted TCP on loopback. Cases that end in ``/1`` measure the
latency of one 64 B request at a time. The others measure the throughput for the message size in their name.

The goal is an overhead of at most 20% (10% for the ``gap-detection`` and ``transfer`` cases, and 30% for the hub). The
Titanic, Clone and last-value cache patterns are not measured. Their main cost is storing messages, which plain sockets
do not do.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import zmq
from harness.baselines import RawSocket, bind, connect, connected, opened
from harness.launcher import RUN_S, STALL_S, TCP, Channel, Group, Job, Role
from harness.runner import Contender, Goal, Measured, Results, benchmark_parser, paired, run_script
from harness.servers import free_port
from harness.usage import latency_values, only, throughput_values, time_calls

from zmesh import patterns

# -- measuring request latency and one-way throughput ------------------------------------------------------------------


def measure_requests(channel: Channel, job: Job, request: Callable[[bytes], object]) -> None:
    """Time one request at a time, and report the percentiles."""
    call = partial(request, bytes(job.size))
    time_calls(call, job.warmup)
    channel.tell(**latency_values(time_calls(call, job.count)))


def send_flow(
    channel: Channel, job: Job, send: Callable[[bytes], object], rest: Callable[[], object] | None = None
) -> None:
    """Send warm-up messages until the receiver confirms that one has arrived. Then send the measured messages.

    Some senders must process socket events to keep working. They pass a callback for that as ``rest``. It is called
    after each warm-up message. Once all messages are sent, it is called in an endless loop.
    """
    while not channel.told_within(0.01):
        send(bytes(job.size - 1))
        if rest is not None:
            rest()
    payload = bytes(job.size)
    for _ in range(job.count):
        send(payload)
    while rest is not None:
        rest()
    channel.wait()


def measure_flow(channel: Channel, job: Job, receive: Callable[[], bytes]) -> None:
    """Skip the shorter warm-up messages, and measure the time from the first to the last full-size message.

    ``receive`` must return empty bytes when it times out.
    """
    receive()
    channel.tell(warm=1)
    while len(receive()) < job.size:
        pass
    started = last = time.monotonic_ns()
    received = 1
    while received < job.count and receive():
        received += 1
        last = time.monotonic_ns()
    channel.tell(**throughput_values(job.count, received, job.size, (last - started) / 1e9))


# -- the baselines: the same sockets and frames in bare pyzmq ----------------------------------------------------------

# This limits the number of chunks in flight during a transfer. It matches ``zmesh.patterns.Window``.
WINDOW = 64


def echo(channel: Channel, job: Job) -> None:
    """Echo each request: on a ROUTER, or on a DEALER if this process is a worker behind ``queue``."""
    with opened(zmq.DEALER if job.address else zmq.ROUTER) as socket:
        socket.rcvtimeo = -1
        if job.address:
            socket.connect(job.address.split()[1])
            channel.tell(ready=1)
        else:
            bind(socket, job, channel)
        while True:
            socket.send_multipart(socket.recv_multipart())


def request(channel: Channel, job: Job) -> None:
    """Time requests from a DEALER that adds the same envelope as a REQ socket."""
    with opened(zmq.DEALER) as socket:
        socket.connect(job.address.split()[0])
        measure_requests(channel, job, lambda payload: _ask(socket, payload))


def _ask(socket: RawSocket, payload: bytes) -> bytes:
    socket.send_multipart([b"\0\0\0\1", b"", payload])
    return socket.recv_multipart()[2]


def subscribe(channel: Channel, job: Job) -> None:
    with connected(zmq.SUB, job) as socket:
        socket.subscribe(b"")
        measure_flow(channel, job, lambda: _receive(socket))


def pull(channel: Channel, job: Job) -> None:
    """Receive and time the messages of ``share`` or ``push``."""
    with opened(zmq.PULL) as socket:
        socket.rcvhwm = WINDOW
        connect(socket, job)
        measure_flow(channel, job, lambda: _receive(socket))


def _receive(socket: RawSocket) -> bytes:
    try:
        return socket.recv_multipart()[-1]
    except zmq.Again:
        return b""


def proxy(channel: Channel, job: Job) -> None:
    """Forward between a publisher and its subscribers, and copy everything to a capture socket."""
    with connected(zmq.XSUB, job) as publisher, opened(zmq.XPUB) as subscribers, opened(zmq.PUB) as tap:
        tap.bind_to_random_port("tcp://127.0.0.1")
        bind(subscribers, job, channel)
        _forward({publisher: [subscribers, tap], subscribers: [publisher, tap]})


def share(channel: Channel, job: Job) -> None:
    """Forward messages from a publisher to a worker."""
    with connected(zmq.SUB, job) as publisher, opened(zmq.PUSH) as worker:
        publisher.subscribe(b"")
        bind(worker, job, channel)
        _forward({publisher: [worker]})


def queue(channel: Channel, job: Job) -> None:
    """Forward messages between clients and workers."""
    with opened(zmq.ROUTER) as clients, opened(zmq.DEALER) as workers:
        ports = [socket.bind_to_random_port("tcp://127.0.0.1") for socket in (clients, workers)]
        channel.tell(address=" ".join(f"tcp://127.0.0.1:{port}" for port in ports))
        _forward({clients: [workers], workers: [clients]})


def publish(channel: Channel, job: Job) -> None:
    """Publish messages that consist of a topic, a 16-byte header and a payload."""
    with opened(zmq.PUB) as socket:
        bind(socket, job, channel)
        stamp = bytes(16)
        send_flow(channel, job, lambda payload: socket.send_multipart([b"topic", stamp, payload]))


def _forward(targets: dict[RawSocket, list[RawSocket]]) -> None:
    poller = zmq.Poller()
    for socket in targets:
        poller.register(socket, zmq.POLLIN)
    while True:
        for socket, _ in poller.poll():
            frames = socket.recv_multipart()
            for target in targets[socket]:
                target.send_multipart(frames)


def push(channel: Channel, job: Job) -> None:
    """Send chunks as fast as the high-water mark allows."""
    with opened(zmq.PUSH) as socket:
        socket.sndhwm = WINDOW
        bind(socket, job, channel)
        send_flow(channel, job, socket.send)


def router_in(channel: Channel, job: Job) -> None:
    """Receive and time the messages of ``dealer_out``, which tells the address at which it expects this socket."""
    with opened(zmq.ROUTER) as socket:
        socket.bind(job.address)
        measure_flow(channel, job, lambda: _receive(socket))


def dealer_out(channel: Channel, job: Job) -> None:
    with opened(zmq.DEALER) as socket:
        socket.connect(job.listen)
        channel.tell(address=job.listen)
        send_flow(channel, job, lambda payload: socket.send_multipart([payload]))


def router_out(channel: Channel, job: Job) -> None:
    with opened(zmq.ROUTER) as socket:
        bind(socket, job, channel)
        socket.rcvtimeo = -1
        routing_id, _ = socket.recv_multipart()
        send_flow(channel, job, lambda payload: socket.send_multipart([routing_id, payload]))


def dealer_in(channel: Channel, job: Job) -> None:
    with connected(zmq.DEALER, job) as socket:
        socket.send(b"")
        measure_flow(channel, job, lambda: _receive(socket))


# -- the blocking classes of zmesh.patterns ----------------------------------------------------------------------------

ANYWHERE = "tcp://127.0.0.1:*"
SERVICE = "echo"
# This option removes the limit on the send queue, as in the baselines. The queue cannot grow forever, because each run
# sends a fixed number of messages.
UNBOUNDED = {int(zmq.SNDHWM): 0}


def _nobody() -> str:
    return f"tcp://127.0.0.1:{free_port()}"


def client(channel: Channel, job: Job) -> None:
    """Measure the request latency of the client of ``job.pattern``. The script kills all processes afterwards."""
    match job.pattern:
        case "freelance":
            measure_requests(channel, job, patterns.FreelanceClient([job.address]).request)
        case "binary-star":
            measure_requests(channel, job, patterns.BinaryStarClient([job.address, _nobody()]).request)
        case "majordomo":
            majordomo = patterns.MajordomoClient(job.address)
            measure_requests(channel, job, lambda payload: majordomo.request(SERVICE, payload))
        case _:
            measure_requests(channel, job, patterns.LazyPirateClient(job.address.split()[0]).request)


def server(channel: Channel, job: Job) -> None:
    """Run the server or worker of ``job.pattern``, which echoes each request."""
    made: Any
    match job.pattern:
        case "freelance":
            made = patterns.FreelanceServer(job.listen)
        case "binary-star":  # This primary server has no backup.
            made = patterns.BinaryStarServer(job.listen, ANYWHERE, _nobody(), is_primary=True)
        case "majordomo":
            made = patterns.MajordomoWorker(job.address, SERVICE)
        case _:
            made = patterns.ParanoidPirateWorker(job.address.split()[1])
    # The clients of a worker connect to its broker.
    channel.tell(address=job.address or job.listen)
    made.serve(lambda frames, _state=None: frames)


def broker(channel: Channel, job: Job) -> None:
    """Run the process in the middle of ``job.pattern``. Around Espresso and Black Box, both ends use plain pyzmq."""
    made: Any
    match job.pattern:
        case "paranoid-pirate":
            made = patterns.ParanoidPirateQueue(ANYWHERE, ANYWHERE)
            channel.tell(address=f"{made.endpoint('clients')} {made.endpoint('workers')}")
        case "majordomo":
            made = patterns.MajordomoBroker(ANYWHERE)
            channel.tell(address=made.endpoint())
        case "espresso":
            made = patterns.EspressoProxy(job.address, ANYWHERE, ANYWHERE, options=UNBOUNDED)
            channel.tell(address=made.endpoint("subscribers"))
        case _:
            made = patterns.BlackBoxReader(job.address, [ANYWHERE], waiting=0)
            channel.tell(address=made.endpoint("worker 0"))
    made.run()


def transfer_server(channel: Channel, job: Job) -> None:
    """Serve an endless sequence of chunks. The first chunk is shorter, which marks it as the warm-up."""
    short, chunk = bytes(job.size - 1), bytes(job.size)
    with patterns.TransferServer(ANYWHERE) as chunks:
        channel.tell(address=chunks.endpoint())
        chunks.serve(lambda _, number: chunk if number else short)


def snail_publisher(channel: Channel, job: Job) -> None:
    with patterns.SnailPublisher(ANYWHERE, options=UNBOUNDED) as publisher:
        channel.tell(address=publisher.endpoint())
        send_flow(channel, job, lambda payload: publisher.publish(b"topic", payload))


def snail(channel: Channel, job: Job) -> None:
    """Measure a ``SnailSubscriber``. Its lag limit is huge, so that it keeps running when it falls behind."""
    with patterns.SnailSubscriber(job.address, max_delay_s=1e6, waiting=10**9) as subscriber:
        measure_flow(channel, job, lambda: (subscriber.next(STALL_S) or [b""])[-1])


def numbered_publisher(channel: Channel, job: Job) -> None:
    with patterns.NumberedPublisher(ANYWHERE) as publisher:
        channel.tell(address=publisher.endpoint())
        send_flow(channel, job, lambda payload: publisher.publish(b"topic", payload), lambda: publisher.run(0.01))


def numbered(channel: Channel, job: Job) -> None:
    def receive() -> bytes:
        published = subscriber.receive(STALL_S)
        return published.frames[-1] if isinstance(published, patterns.Published) else b""

    with patterns.NumberedSubscriber(job.address) as subscriber:
        measure_flow(channel, job, receive)


def transfer(channel: Channel, job: Job) -> None:
    with patterns.TransferClient(job.address) as client:
        chunks = client.fetch(b"chunks")
        measure_flow(channel, job, lambda: next(chunks, b""))


def hub_in(channel: Channel, job: Job) -> None:
    def receive() -> Any:
        event = hub.receive(STALL_S)
        return event.body[-1] if type(event) is patterns.PeerMessage else b""

    with patterns.Hub(job.address) as hub:
        measure_flow(channel, job, receive)


def peer_out(channel: Channel, job: Job) -> None:
    with patterns.HubPeer(job.listen, "peer") as peer:
        channel.tell(address=job.listen)
        send_flow(channel, job, peer.send)


def hub_out(channel: Channel, job: Job) -> None:
    with patterns.Hub(ANYWHERE) as hub:
        channel.tell(address=hub.endpoint())
        hub.wait("peer", timeout_s=None)
        send_flow(channel, job, lambda payload: hub.send("peer", payload))


def peer_in(channel: Channel, job: Job) -> None:
    with patterns.HubPeer(job.address, "peer") as peer:
        measure_flow(channel, job, lambda: (peer.receive(STALL_S) or [b""])[-1])


def plain_publisher(channel: Channel, job: Job) -> None:
    with patterns.PlainPublisher(ANYWHERE, options=UNBOUNDED) as publisher:
        channel.tell(address=publisher.endpoint())
        stamp = bytes(16)
        send_flow(channel, job, lambda payload: publisher.publish(b"topic", stamp, payload))


BARE = "bare"
REQUESTS, WARMUP, MESSAGES, CHUNKS = 10_000, 500, 100_000, 5_000
PAIR = (echo, request)
BROKERED = (queue, echo, request)
PUBLISHED = (publish, subscribe)
# This maps each case to (processes for zmesh, processes for the baseline). The last of each list measures.
CASES: dict[str, tuple[Sequence[Role], Sequence[Role]]] = {
    "lazy-pirate/1": ((echo, client), PAIR),
    "freelance/1": ((server, client), PAIR),
    "binary-star/1": ((server, client), PAIR),
    "paranoid-pirate/1": ((broker, server, client), BROKERED),
    "majordomo/1": ((broker, server, client), BROKERED),
    "hub-to-peer/64": ((hub_out, peer_in), (router_out, dealer_in)),
    "peer-to-hub/64": ((peer_out, hub_in), (dealer_out, router_in)),
    "plain-publisher/64": ((plain_publisher, subscribe), PUBLISHED),
    "suicidal-snail/64": ((snail_publisher, snail), PUBLISHED),
    "gap-detection/64": ((numbered_publisher, numbered), PUBLISHED),
    "espresso/64": ((publish, broker, subscribe), (publish, proxy, subscribe)),
    "black-box/64": ((publish, broker, pull), (publish, share, pull)),
    "transfer/65536": ((transfer_server, transfer), (push, pull)),
}
# A run of these cases sends less than the limit of a publisher's queue, so that nothing is dropped.
LARGE_BYTES, LARGE_MESSAGES = 256 * 1024, 800
for name in ("hub-to-peer", "peer-to-hub", "plain-publisher", "suicidal-snail", "gap-detection", "espresso"):
    CASES[f"{name}/{LARGE_BYTES}"] = CASES[f"{name}/64"]
COUNTS = {"1": REQUESTS, "64": MESSAGES, "65536": CHUNKS, str(LARGE_BYTES): LARGE_MESSAGES}
OTHER_GOALS = {"hub-to-peer": 0.7, "peer-to-hub": 0.7, "gap-detection": 0.9, "transfer": 0.9}
GOALS = [
    Goal(case, "p50_us", BARE, at_most=1.2)
    if case.endswith("/1")
    else Goal(case, "messages_per_second", BARE, OTHER_GOALS.get(case.partition("/")[0], 0.8))
    for case in CASES
]


def measure(*jobs: Job) -> Measured:
    """Start one process per job, and measure one run. Each process connects to the last server started before it."""
    # Some servers cannot pick a port themselves.
    listen = _nobody()
    with Group(ends_by_kill=True) as group:
        measuring = group.start_all(*(replace(job, listen=listen) for job in jobs))
        report = measuring.ask(RUN_S)
        if "warm" not in report:
            return only(report, "p50_us", "p99_us")
        group.processes[0].tell()
        return measuring.ask(RUN_S)


def contenders(case: str, scale: float) -> Iterator[Contender]:
    """Yield the two contenders of a benchmark case: the zmesh pattern, and its equivalent in plain pyzmq."""
    pattern, size = case.split("/")
    job = Job("", max(100, int(COUNTS[size] * scale)), max(int(size), 64), WARMUP, pattern=pattern, transport=TCP)
    for system, variant, roles in zip(("zmesh", "pyzmq"), ("pattern", BARE), CASES[case], strict=True):
        yield paired(measure, variant, job, *(role.__name__ for role in roles), system=system)


def main(argv: list[str]) -> int:
    options = benchmark_parser(__doc__).parse_args(argv)
    results = Results(GOALS, options)
    for case in CASES:
        results.measure(case, contenders(case, options.scale))
    return results.finish()


if __name__ == "__main__":
    run_script(main)
