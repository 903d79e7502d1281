"""Measures how much memory a sender and a receiver need under backpressure.

Run: ``python perf/memory.py``. Two processes run on loopback, and 1,000 tasks send as fast as they can.

- ``stopped``: the growth of the sender's memory while the receiver is suspended with SIGSTOP.
- ``slow``: the growth of the receiver's memory while its handler takes 10 ms per message.

Resident memory is sampled ten times per second. Flow control and the mailbox limits should bound its growth.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from harness.runner import above_zero, at_least, file_to_write, run_script, script_parser

import zmesh

MIB = 1 << 20
TASKS = 1000
TIMEOUT_S = 30.0
# The warm-up keeps one-time allocations out of the measurement.
WARMUP_BYTES = 64 * MIB
MAX_WARMUP = 20_000  # messages
PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


def config(home: str, node_id: str, address: str = "") -> zmesh.NetworkConfig:
    """Return a node's settings.

    The benchmark pauses the receiver with SIGSTOP. The ``wan`` preset makes the sender slower to declare it dead.
    """
    return zmesh.NetworkConfig(
        home=Path(home),
        node_id=node_id,
        listen="tcp://127.0.0.1:0",
        mdns=False,
        preset="wan",
        bootstrap=(address,) if address else (),
        handler_concurrency=1,
    )


def resident_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text(encoding="ascii").split()[1]) * PAGE_BYTES


def warmup(size: int) -> int:
    """Return the number of warm-up messages for this payload size."""
    return min(MAX_WARMUP, WARMUP_BYTES // size)


async def receive(home: str, slow_from: int) -> None:
    """Run the receiver, and print its address. For each line on stdin, print the number of messages handled so far.

    The handler becomes slow after ``slow_from`` messages. 0 means never.
    """
    handled = 0

    async def handle(message: zmesh.AgentMessage) -> None:
        nonlocal handled
        handled += 1
        if slow_from and handled > slow_from:
            await asyncio.sleep(0.01)

    async with zmesh.AgentNetwork(config(home, "receiver")) as network:
        await network.register_agent(9, handler=handle)
        print(network.info().addresses[0], flush=True)
        while await asyncio.to_thread(sys.stdin.readline):
            print(handled, flush=True)


class Receiver:
    """Starts and queries the receiving process."""

    def __init__(self, home: str, case: str, size: int) -> None:
        command = [sys.executable, __file__, "--role", home, str(warmup(size) if case == "slow" else 0)]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.address = self._line()

    def _line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline().strip()

    def handled(self) -> int:
        """Return the number of messages that the receiver's handler has seen."""
        assert self.process.stdin is not None
        self.process.stdin.write("\n")
        self.process.stdin.flush()
        return int(self._line())


async def measure(case: str, size: int, seconds: float) -> dict[str, float | str]:
    """Run one case for ``seconds``, and return its row of results."""
    with tempfile.TemporaryDirectory(prefix="zmesh-memory-") as home:
        receiver = Receiver(home, case, size)
        try:
            async with zmesh.AgentNetwork(config(home, "sender", receiver.address)) as network:
                await network.registry.wait_for_agent(9, TIMEOUT_S)
                return await _measure(network, receiver, case, size, seconds)
        finally:
            receiver.process.kill()
            receiver.process.wait()


async def _measure(
    network: zmesh.AgentNetwork, receiver: Receiver, case: str, size: int, seconds: float
) -> dict[str, float | str]:
    agent = await network.register_agent(7)
    for _ in range(warmup(size) - 1):
        await agent.send(9, bytes(size))
    await (await agent.send(9, bytes(size))).handled(TIMEOUT_S)
    sent, payload = 0, bytes(size)

    async def push() -> None:
        nonlocal sent
        while True:
            await agent.send(9, payload)
            sent += 1

    loop = asyncio.get_running_loop()
    pid = os.getpid() if case == "stopped" else receiver.process.pid
    if case == "stopped":
        receiver.process.send_signal(signal.SIGSTOP)
    before = peak = resident_bytes(pid)
    tasks = [asyncio.create_task(push()) for _ in range(TASKS)]
    ends, at_half = loop.time() + seconds, 0
    try:
        while loop.time() < ends:
            await asyncio.sleep(0.1)
            peak = max(peak, resident_bytes(pid))
            at_half = at_half or (sent if loop.time() > ends - seconds / 2 else 0)
        taken = sent
    finally:
        receiver.process.send_signal(signal.SIGCONT)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    handled = receiver.handled() - warmup(size)
    return {
        "case": case,
        "payload_bytes": size,
        "seconds": seconds,
        "grew_mib": round((peak - before) / MIB, 2),
        "sent": taken,
        "sent_mib": round(taken * size / MIB, 2),
        "sent_in_second_half": taken - at_half,
        "handled": handled,
    }


def main(argv: list[str]) -> int:
    parser = script_parser(__doc__)
    parser.add_argument("--role", nargs=2, metavar=("HOME", "SLOW_FROM"), help=argparse.SUPPRESS)
    parser.add_argument("--seconds", type=above_zero, default=10.0, help="duration of each case (default: 10)")
    parser.add_argument("--payload", type=at_least(1), nargs="+", default=[64, 1024, 65536], help="sizes in bytes")
    parser.add_argument("--json", type=file_to_write, metavar="FILE", help="write the rows to FILE")
    options = parser.parse_args(argv)
    if options.role:
        home, slow_from = options.role
        asyncio.run(receive(home, int(slow_from)))
        return 0
    rows = []
    for case in ("stopped", "slow"):
        for size in options.payload:
            rows.append(zmesh.run(measure(case, size, options.seconds)))
            print(json.dumps(rows[-1]), flush=True)
    if options.json is not None:
        options.json.write_text(json.dumps(rows, indent=1), encoding="utf-8")
    return 0


if __name__ == "__main__":
    run_script(main)
