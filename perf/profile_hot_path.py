"""Times the protocol's stages of sending and receiving a 64 B message, in nanoseconds.

Run: ``python perf/profile_hot_path.py``. ``cliffs.py`` measures the ways to send, and the kinds of handler.

Each stage calls the library's own code in a loop, with one full frame of messages. The rows marked "whole" come from a
real run of the ``one-way/64`` benchmark. They show the CPU time of each event loop's thread and of each process.

The script times zmesh's internals directly, because a profiler's overhead would exceed the measured times.
"""

from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import Callable, Iterator

import zmq
from harness.baselines import connect, opened
from harness.launcher import CURVE, Job, run_on_loop
from harness.runner import add_number, loop_names, run_script, script_parser
from harness.usage import time_calls
from throughput import ONE_WAY, run_one_way

from zmesh.base.limits import FRAME_BYTES, RECORD_OVERHEAD_BYTES
from zmesh.base.model import now_ms
from zmesh.base.version import PROTOCOL_VERSION
from zmesh.messaging.outbox import Origin
from zmesh.messaging.protocol.frames import Frame, Kind, RecordGroup, decode_frame, encode
from zmesh.messaging.protocol.session import ReceiveSession, SendSession
from zmesh.messaging.received import received_messages

# -- the stages --------------------------------------------------------------------------------------------------------


PAYLOAD = bytes(64)
BATCH = FRAME_BYTES // (len(PAYLOAD) + RECORD_OVERHEAD_BYTES) + 1  # messages in a full frame
# The flow-control window is so large that sending never has to wait for credit.
WINDOW_BYTES = 1 << 40
SENDER, RECEIVER = 2, 1  # agent ids


def new_frame(runs: list[RecordGroup]) -> Frame:
    """Build a frame from record groups, as a link does."""
    return Frame(PROTOCOL_VERSION, 1, 1, 1, 1, WINDOW_BYTES, now_ms(), 0, runs)


class HotPath:
    """The zmesh objects whose send and receive steps are timed."""

    def __init__(self) -> None:
        self.origin = Origin("peer", "peer:1:me:")
        self.sending, self.receiving = SendSession(WINDOW_BYTES), ReceiveSession(4 * 1024 * 1024)
        self.run = RecordGroup(Kind.MESSAGE, RECEIVER, SENDER, 1, 1, 0, [PAYLOAD] * BATCH)
        self.data = encode(new_frame([self.run]))

    def encode(self) -> None:
        encode(new_frame([self.run]))

    def commit(self) -> None:
        """Number a frame, retain it for resending, and process its acknowledgement."""
        now, size = time.monotonic(), len(self.data)
        self.sending.commit(now, BATCH, size, (self.data,))
        self.sending.receive(now, self.sending.next_record, WINDOW_BYTES, rewind=False)

    def decode(self) -> None:
        decode_frame(self.data)

    def accept(self) -> None:
        """Check a frame's sequence number, mark the frame as consumed, and create an acknowledgement if one is due."""
        now, size, session = time.monotonic(), len(self.data), self.receiving
        session.receive(now, session.expected, BATCH, size)
        session.consumed(now, size)
        if session.ack_due(now):
            session.take_ack()

    def make_messages(self) -> None:
        for _ in received_messages(self.run, 1, 0, self.origin):
            pass


def undisturbed(samples_ns: list[int]) -> float:
    """Return the time per message, from the 5th percentile of the batch times.

    A low percentile excludes the batches that were slowed down by other work on the same core.
    """
    return sorted(samples_ns)[len(samples_ns) // 20] / BATCH


async def measured_in_callback(work: Callable[[], object], batches: int) -> float:
    """Time ``work``, which processes one batch, in a loop callback. The library also does this work outside a task."""
    result: asyncio.Future[list[int]] = asyncio.get_running_loop().create_future()
    asyncio.get_running_loop().call_soon(lambda: result.set_result(time_calls(work, batches)))
    return undisturbed(await result)


def socket_stages(data: bytes, batches: int) -> Iterator[tuple[str, str, float]]:
    """Time the ZeroMQ calls that send and receive one frame, excluding ZeroMQ's I/O thread."""
    with opened(zmq.ROUTER) as router, opened(zmq.DEALER) as dealer:
        router.curve_server = True
        server_key, router.curve_secretkey = zmq.curve_keypair()
        address = f"tcp://127.0.0.1:{router.bind_to_random_port('tcp://127.0.0.1')}"
        connect(dealer, Job("", transport=CURVE, address=address, server_key=server_key.decode()))
        sending_ns: list[int] = []
        receiving_ns: list[int] = []
        for _ in range(batches):
            started = time.perf_counter_ns()
            dealer.send(data, zmq.NOBLOCK)
            sending_ns.append(time.perf_counter_ns() - started)
            router.poll(10_000)
            started = time.perf_counter_ns()
            router.recv(zmq.NOBLOCK)
            part = router.recv(zmq.NOBLOCK, copy=False)
            # A real node reads the frame's User-Id property to identify the sender. These sockets have no authenticator
            # to set that property, so time the lookup of another property instead.
            part.get("Peer-Address")
            router.getsockopt(zmq.EVENTS)
            receiving_ns.append(time.perf_counter_ns() - started)
        yield "sender", "zmq send", undisturbed(sending_ns)
        yield "receiver", "zmq receive, sender's key, events", undisturbed(receiving_ns)


async def measure_stages(batches: int) -> list[tuple[str, str, float]]:
    """Time each stage in isolation."""
    path = HotPath()
    stages: tuple[tuple[str, str, Callable[[], object]], ...] = (
        ("sender", "encode", path.encode),
        ("sender", "session: number, hold, acknowledged", path.commit),
        ("receiver", "decode and check", path.decode),
        ("receiver", "session: number, credit, ack", path.accept),
        ("receiver", "make messages", path.make_messages),
    )
    gc.collect()
    rows = [(side, name, await measured_in_callback(work, batches)) for side, name, work in stages]
    rows += socket_stages(path.data, batches)
    return rows


def whole_run(count: int, loop: str) -> Iterator[tuple[str, str, float]]:
    """Run the ``one-way/64`` benchmark, and yield the sender's and the receiver's CPU time per message."""
    load = ONE_WAY[0]
    sides = (Job(f"mesh.{role}", count, load.size, load.warmup, loop=loop) for role in ("receive", "send"))
    sent, [received] = run_one_way(*sides)
    for side, report in (("sender", sent), ("receiver", received)):
        yield side, "whole: event loop's thread", report["thread_cpu_ns"] / count
        yield side, "whole: process, all threads", report["cpu_ns"] / count
    yield "both", "whole: first send to last handled", (received["last_ns"] - sent["first_ns"]) / count


def main(argv: list[str]) -> int:
    parser = script_parser(__doc__)
    add_number(parser, "--batches", 1000, f"batches of {BATCH} messages per stage")
    add_number(parser, "--count", 1_000_000, "messages of the whole run")
    options = parser.parse_args(argv)
    loop = loop_names(None)[0]
    print(f"{BATCH} messages of {len(PAYLOAD)} bytes a frame, {loop}; ns per message")
    for side, name, value in (*run_on_loop(loop, measure_stages(options.batches)), *whole_run(options.count, loop)):
        print(f"  {side:9} {name:40} {value:8.1f}")
    return 0


if __name__ == "__main__":
    run_script(main)
