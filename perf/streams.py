"""Measures the throughput of streams, and the latency of cancellation.

Run: ``python perf/streams.py``. Two processes use default settings and a Unix socket.

- ``stream/N``: one stream of N-byte items, compared with sending each item by ``agent.send``.
- ``cancel/1``: the time from the requester's ``task.cancel()`` to the handler's ``CancelledError``.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from functools import partial

from harness.launcher import Channel, Job, measure_client
from harness.mesh import LISTENING, announce, ready_agent, side, timed, warm_up_and_report
from harness.runner import Measured, Results, benchmark_parser, loop_names, paired, run_script
from harness.usage import Stopwatch, latency_values, only, throughput_values
from throughput import measure_one_way

import zmesh

# -- the sides: a producer, and a consumer that reads a stream or cancels requests -------------------------------------


@side
async def produce(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Run two agents. One streams items. The other records the time at which each request to it is cancelled."""
    cancelled: list[int] = []

    async def items(message: zmesh.AgentMessage) -> AsyncIterator[bytes]:
        payload, count = bytes(job.size), int(message.payload)
        for _ in range(count):
            yield payload

    async def waits(message: zmesh.AgentMessage) -> bytes:
        if message.payload:
            return b"%d" % cancelled[-1] if cancelled else b"0"
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.append(time.monotonic_ns())
        return b""

    await network.register_agent(LISTENING, handler=items)
    await network.register_agent(LISTENING + 100, handler=waits)
    announce(network, channel)


@side
async def take(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Measure how long it takes to request and read a whole stream."""
    agent = await ready_agent(network)

    async def read(count: int) -> Measured:
        watch = Stopwatch()
        taken = 0
        async for _ in agent.stream(LISTENING, b"%d" % count, idle_timeout_s=30):
            taken += 1
        return throughput_values(count, taken, job.size, watch.elapsed_s)

    await warm_up_and_report(network, channel, job, read)


@side
async def cancel(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Cancel one request at a time, and report how long each cancellation took to reach the handler."""
    waiting = LISTENING + 100
    agent = await ready_agent(network, waiting)
    await _cancellation_ns(agent, waiting)
    async with timed(network, job.transport):
        samples = [await _cancellation_ns(agent, waiting) for _ in range(job.count)]
    channel.tell(**latency_values(samples))


async def _cancellation_ns(agent: zmesh.Agent, waiting: int) -> int:
    asked = asyncio.create_task(agent.request(waiting, timeout_s=30))
    # This round trip gives the request above time to reach its handler.
    await agent.request(waiting, b"?", timeout_s=30)
    cancelled_ns = time.monotonic_ns()
    asked.cancel()
    stopped_ns = 0
    while stopped_ns < cancelled_ns:
        stopped_ns = int((await agent.request(waiting, b"?", timeout_s=30)).payload)
    return stopped_ns - cancelled_ns


SIZES = {64: 300_000, 1024: 100_000, 65_536: 5_000}


def measure_sends(receiver: Job, sender: Job) -> Measured:
    return only(measure_one_way(receiver, sender), "messages_per_second", "megabytes_per_second", "lost")


def main(argv: list[str]) -> int:
    options = benchmark_parser(__doc__).parse_args(argv)
    results = Results((), options)
    for loop in loop_names(options.loop):
        for size, count in SIZES.items():
            job = Job("", max(100, int(count * options.scale)), size, warmup=200, loop=loop)
            stream = paired(measure_client, f"stream,{loop}", job, "produce", "take")
            sends = paired(measure_sends, f"sends,{loop}", job, "mesh.receive", "mesh.send", system="sends")
            results.measure(f"stream/{size}", [stream, sends])
        job = Job("", max(20, int(1000 * options.scale)), 64, loop=loop)
        measure = partial(measure_client, metrics=("p50_us", "p99_us"))
        results.measure("cancel/1", [paired(measure, f"cancel,{loop}", job, "produce", "cancel")])
    return results.finish()


if __name__ == "__main__":
    run_script(main)
