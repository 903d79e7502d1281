"""Measures how much memory a sender and a receiver need under backpressure.

Run: ``python perf/memory.py``. Two processes run on loopback, and 1,000 tasks send as fast as they can.

- ``stopped``: the growth of the sender's memory while the receiver is suspended with SIGSTOP.
- ``slow``: the growth of the receiver's memory while its handler takes 10 ms per message.

Resident memory is sampled ten times per second. Flow control and the mailbox limits should bound its growth.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import signal
import time

from harness.launcher import Channel, Group, Job
from harness.mesh import announce, local_config, ready_agent, side_with
from harness.runner import add_json_option, add_number, add_numbers, run_script, script_parser, write_json
from harness.usage import memory_kib

import zmesh

MIB = 1 << 20
TASKS = 1000
TIMEOUT_S = 30.0
# The warm-up keeps one-time allocations out of the measurement.
WARMUP_BYTES = 64 * MIB
MAX_WARMUP = 20_000  # messages


def config(job: Job) -> zmesh.NetworkConfig:
    """Return a node's settings.

    The benchmark pauses the receiver with SIGSTOP. The ``wan`` preset makes the sender slower to declare it dead.
    """
    return local_config(job, "sender" if job.address else "receiver", preset="wan", handler_concurrency=1)


@side_with(config)
async def receive(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Report the number of handled messages on request. In the case ``slow``, the handler is slow after the warm-up."""
    handled = 0

    async def handle(message: zmesh.AgentMessage) -> None:
        nonlocal handled
        handled += 1
        if job.pattern == "slow" and handled > job.warmup:
            await asyncio.sleep(0.01)

    await network.register_agent(9, handler=handle)
    announce(network, channel)
    while await channel.next_command():
        channel.tell(handled=handled)


async def measure(group: Group, case: str, size: int, seconds: float) -> dict[str, float | str]:
    """Run one case for ``seconds``, and return its row of results. The sender runs in the script's own process."""
    warmup = min(MAX_WARMUP, WARMUP_BYTES // size)
    receiver = group.start(Job("receive", warmup=warmup, pattern=case, loop="asyncio"))
    async with zmesh.AgentNetwork(config(receiver.job.towards(group.peer))) as network:
        agent = await ready_agent(network, 9, 7)
        for _ in range(warmup - 1):
            await agent.send(9, bytes(size))
        await (await agent.send(9, bytes(size))).handled(TIMEOUT_S)
        sent, payload = 0, bytes(size)

        async def push() -> None:
            nonlocal sent
            while True:
                await agent.send(9, payload)
                sent += 1

        pid = os.getpid() if case == "stopped" else receiver.pid
        if case == "stopped":
            receiver.signal(signal.SIGSTOP)
        before_kib = peak_kib = memory_kib(pid, "VmRSS")
        tasks = [asyncio.create_task(push()) for _ in range(TASKS)]
        ends, at_half = time.monotonic() + seconds, 0
        try:
            while time.monotonic() < ends:
                await asyncio.sleep(0.1)
                peak_kib = max(peak_kib, memory_kib(pid, "VmRSS"))
                at_half = at_half or (sent if time.monotonic() > ends - seconds / 2 else 0)
            taken = sent
        finally:
            receiver.signal(signal.SIGCONT)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        return {
            "case": case,
            "payload_bytes": size,
            "seconds": seconds,
            "grew_mib": round((peak_kib - before_kib) / 1024, 2),
            "sent": taken,
            "sent_mib": round(taken * size / MIB, 2),
            "sent_in_second_half": taken - at_half,
            "handled": receiver.order()["handled"] - warmup,
        }


def main(argv: list[str]) -> int:
    parser = script_parser(__doc__)
    add_number(parser, "--seconds", 10.0, "duration of each case")
    add_numbers(parser, "--payload", [64, 1024, 65536], "sizes in bytes")
    add_json_option(parser)
    options = parser.parse_args(argv)
    rows = []
    for case, size in itertools.product(("stopped", "slow"), options.payload):
        with Group(ends_by_kill=True) as group:
            rows.append(zmesh.run(measure(group, case, size, options.seconds)))
        print(json.dumps(rows[-1]), flush=True)
    write_json(options.json, rows)
    return 0


if __name__ == "__main__":
    run_script(main)
