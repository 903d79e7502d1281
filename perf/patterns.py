"""Compares each of ``zmesh.patterns`` with bare pyzmq sockets that send the same frames, but handle no failures.

Run: ``python perf/patterns.py --case majordomo/1``.

Each client, broker and worker is a process, and uses unencrypted TCP on loopback. Cases that end in ``/1`` measure the
latency of one 64 B request at a time. The others measure the throughput for the message size in their name.

The goal is an overhead of at most 20% (10% for the ``gap-detection`` and ``transfer`` cases). The Titanic, Clone and
last-value cache patterns are not measured. Their main cost is storing messages, which plain sockets do not do.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial

import zmq
from harness.baselines import RawSocket, bind, connect, connected, opened
from harness.launcher import RUN_S, STALL_S, TCP, Channel, Group, Job, Role
from harness.runner import Contender, Goal, Measured, Results, benchmark_parser, run_script
from harness.servers import free_port
from harness.usage import latency_values, throughput_values, time_calls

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
    channel.tell(received=received, elapsed_s=(last - started) / 1e9)


# -- the baselines: the same sockets and frames in bare pyzmq ----------------------------------------------------------

# This limits the number of chunks in flight during a transfer. It matches ``zmesh.patterns.Window``.
WINDOW = 64


def echo(channel: Channel, job: Job) -> None:
    """Run a ROUTER that echoes each request."""
    with opened(zmq.ROUTER) as socket:
        socket.rcvtimeo = -1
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


def queue(channel: Channel, job: Job) -> None:
    """Forward messages between clients and workers."""
    with opened(zmq.ROUTER) as clients, opened(zmq.DEALER) as workers:
        ports = [socket.bind_to_random_port("tcp://127.0.0.1") for socket in (clients, workers)]
        channel.tell(address=" ".join(f"tcp://127.0.0.1:{port}" for port in ports))
        _forward({clients: [workers], workers: [clients]})


def work(channel: Channel, job: Job) -> None:
    """Run an echo worker behind ``queue``."""
    with opened(zmq.DEALER) as socket:
        socket.rcvtimeo = -1
        socket.connect(job.address.split()[1])
        channel.tell(ready=1)
        while True:
            socket.send_multipart(socket.recv_multipart())


def publish(channel: Channel, job: Job) -> None:
    """Publish messages that consist of a topic, a 16-byte header and a payload."""
    with opened(zmq.PUB) as socket:
        bind(socket, job, channel)
        stamp = bytes(16)
        send_flow(channel, job, lambda payload: socket.send_multipart([b"topic", stamp, payload]))


def subscribe(channel: Channel, job: Job) -> None:
    with connected(zmq.SUB, job) as socket:
        socket.subscribe(b"")
        measure_flow(channel, job, lambda: _receive(socket))


def _receive(socket: RawSocket) -> bytes:
    try:
        return socket.recv_multipart()[-1]
    except zmq.Again:
        return b""


def proxy(channel: Channel, job: Job) -> None:
    """Forward between a publisher and its subscribers, and copy everything to a capture socket."""
    with opened(zmq.XSUB) as publisher, opened(zmq.XPUB) as subscribers, opened(zmq.PUB) as tap:
        connect(publisher, job)
        tap.bind_to_random_port("tcp://127.0.0.1")
        bind(subscribers, job, channel)
        _forward({publisher: [subscribers, tap], subscribers: [publisher, tap]})


def share(channel: Channel, job: Job) -> None:
    """Forward messages from a publisher to a worker."""
    with opened(zmq.SUB) as publisher, opened(zmq.PUSH) as worker:
        connect(publisher, job)
        publisher.subscribe(b"")
        bind(worker, job, channel)
        _forward({publisher: [worker]})


def _forward(targets: dict[RawSocket, list[RawSocket]]) -> None:
    poller = zmq.Poller()
    for socket in targets:
        poller.register(socket, zmq.POLLIN)
    while True:
        for socket, _ in poller.poll():
            frames = socket.recv_multipart()
            for target in targets[socket]:
                target.send_multipart(frames)


def pull(channel: Channel, job: Job) -> None:
    """Receive and time the messages of ``share`` or ``push``."""
    with opened(zmq.PULL) as socket:
        socket.rcvhwm = WINDOW
        connect(socket, job)
        measure_flow(channel, job, lambda: _receive(socket))


def push(channel: Channel, job: Job) -> None:
    """Send chunks as fast as the high-water mark allows."""
    with opened(zmq.PUSH) as socket:
        socket.sndhwm = WINDOW
        bind(socket, job, channel)
        send_flow(channel, job, socket.send)


# -- the blocking classes of zmesh.patterns ----------------------------------------------------------------------------

ANYWHERE = "tcp://127.0.0.1:*"
SERVICE = "echo"
# This option removes the limit on the send queue, as in the baselines. The queue cannot grow forever, because each run
# sends a fixed number of messages.
UNBOUNDED = {int(zmq.SNDHWM): 0}


def _nobody() -> str:
    return f"tcp://127.0.0.1:{free_port()}"


def _same(frames: list[bytes]) -> list[bytes]:
    return frames


def lazy_pirate(channel: Channel, job: Job) -> None:
    """Measure the request latency of a ``LazyPirateClient``."""
    with patterns.LazyPirateClient(job.address.split()[0]) as client:
        measure_requests(channel, job, client.request)


def freelance_server(channel: Channel, job: Job) -> None:
    with patterns.FreelanceServer(job.listen) as server:
        channel.tell(address=job.listen)
        server.serve(_same)


def freelance(channel: Channel, job: Job) -> None:
    with patterns.FreelanceClient([job.address]) as client:
        measure_requests(channel, job, client.request)


def binary_star_server(channel: Channel, job: Job) -> None:
    """Run a primary server without a backup."""
    with patterns.BinaryStarServer(job.listen, ANYWHERE, _nobody(), is_primary=True) as server:
        channel.tell(address=job.listen)
        server.serve(lambda frames, _: frames)


def binary_star(channel: Channel, job: Job) -> None:
    with patterns.BinaryStarClient([job.address, _nobody()]) as client:
        measure_requests(channel, job, client.request)


def paranoid_queue(channel: Channel, job: Job) -> None:
    with patterns.ParanoidPirateQueue(ANYWHERE, ANYWHERE) as queue:
        channel.tell(address=f"{queue.endpoint('clients')} {queue.endpoint('workers')}")
        queue.run()


def paranoid_worker(channel: Channel, job: Job) -> None:
    with patterns.ParanoidPirateWorker(job.address.split()[1]) as worker:
        channel.tell(ready=1)
        worker.serve(_same)


def majordomo_broker(channel: Channel, job: Job) -> None:
    with patterns.MajordomoBroker(ANYWHERE) as broker:
        channel.tell(address=broker.endpoint())
        broker.run()


def majordomo_worker(channel: Channel, job: Job) -> None:
    with patterns.MajordomoWorker(job.address, SERVICE) as worker:
        channel.tell(ready=1)
        worker.serve(_same)


def majordomo(channel: Channel, job: Job) -> None:
    with patterns.MajordomoClient(job.address) as client:
        measure_requests(channel, job, lambda payload: client.request(SERVICE, payload))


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


def espresso(channel: Channel, job: Job) -> None:
    """Run an ``EspressoProxy`` between a publisher and a subscriber that both use plain pyzmq."""
    with patterns.EspressoProxy(job.address, ANYWHERE, ANYWHERE, options=UNBOUNDED) as proxy:
        channel.tell(address=proxy.endpoint("subscribers"))
        proxy.run()


def black_box(channel: Channel, job: Job) -> None:
    """Run a ``BlackBoxReader`` between a publisher and a worker that both use plain pyzmq."""
    with patterns.BlackBoxReader(job.address, [ANYWHERE], waiting=0) as reader:
        channel.tell(address=reader.endpoint("worker 0"))
        reader.run()


def transfer_server(channel: Channel, job: Job) -> None:
    """Serve an endless sequence of chunks. The first chunk is shorter, which marks it as the warm-up."""
    short, chunk = bytes(job.size - 1), bytes(job.size)
    with patterns.TransferServer(ANYWHERE) as server:
        channel.tell(address=server.endpoint())
        server.serve(lambda _, number: chunk if number else short)


def transfer(channel: Channel, job: Job) -> None:
    with patterns.TransferClient(job.address) as client:
        chunks = client.fetch(b"chunks")
        measure_flow(channel, job, lambda: next(chunks, b""))


BARE = "bare"
REQUESTS, WARMUP, MESSAGES, CHUNKS = 10_000, 500, 100_000, 5_000
PAIR = (echo, request)
BROKERED = (queue, work, request)
PUBLISHED = (publish, subscribe)
# This maps each case to (processes for zmesh, processes for the baseline). The last of each list measures.
CASES: dict[str, tuple[Sequence[Role], Sequence[Role]]] = {
    "lazy-pirate/1": ((echo, lazy_pirate), PAIR),
    "freelance/1": ((freelance_server, freelance), PAIR),
    "binary-star/1": ((binary_star_server, binary_star), PAIR),
    "paranoid-pirate/1": ((paranoid_queue, paranoid_worker, lazy_pirate), BROKERED),
    "majordomo/1": ((majordomo_broker, majordomo_worker, majordomo), BROKERED),
    "suicidal-snail/64": ((snail_publisher, snail), PUBLISHED),
    "gap-detection/64": ((numbered_publisher, numbered), PUBLISHED),
    "espresso/64": ((publish, espresso, subscribe), (publish, proxy, subscribe)),
    "black-box/64": ((publish, black_box, pull), (publish, share, pull)),
    "transfer/65536": ((transfer_server, transfer), (push, pull)),
}
HIGHER_GOALS = {"gap-detection/64": 0.9, "transfer/65536": 0.9}
GOALS = [
    Goal(case, "p50_us", BARE, at_most=1.2)
    if case.endswith("/1")
    else Goal(case, "messages_per_second", BARE, HIGHER_GOALS.get(case, 0.8))
    for case in CASES
]


def measure(jobs: Sequence[Job]) -> Measured:
    """Start one process per job, and measure one run. Each process connects to the last server started before it."""
    # Some servers cannot pick a port themselves.
    listen = f"tcp://127.0.0.1:{free_port()}"
    with Group(ends_by_kill=True) as group:
        for job in jobs[:-1]:
            group.start(replace(job, listen=listen))
        measuring = group.launch(jobs[-1])
        report = measuring.ask(RUN_S)
        if "warm" in report:
            group.processes[0].tell()
            report = measuring.ask(RUN_S)
    if "p50_us" in report:
        return {name: report[name] for name in ("p50_us", "p99_us")}
    return throughput_values(jobs[-1].count, report["received"], jobs[-1].size, report["elapsed_s"])


def contenders(case: str, scale: float) -> Iterator[Contender]:
    """Yield the two contenders of a benchmark case: the zmesh pattern, and its equivalent in plain pyzmq."""
    size = int(case.partition("/")[2])
    count = REQUESTS if size == 1 else MESSAGES if size == 64 else CHUNKS
    for system, variant, roles in zip(("zmesh", "pyzmq"), ("pattern", BARE), CASES[case], strict=True):
        job = partial(Job, count=max(100, int(count * scale)), size=max(size, 64), warmup=WARMUP, transport=TCP)
        yield Contender(system, variant, partial(measure, [job(role.__name__) for role in roles]))


def main(argv: list[str]) -> int:
    options = benchmark_parser(__doc__).parse_args(argv)
    results = Results(GOALS, options)
    for case in CASES:
        results.measure(case, contenders(case, options.scale))
    return results.finish()


if __name__ == "__main__":
    run_script(main)
