"""Measures the throughput of streams, and the latency of cancellation.

Run: ``python perf/streams.py``. Two processes use default settings and a Unix socket.

- ``stream/N``: one stream of N-byte items, compared with sending each item by ``agent.send``.
- ``cancel/1``: the time from the requester's ``task.cancel()`` to the handler's ``CancelledError``.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from functools import partial

from harness.launcher import Channel, Job
from harness.mesh import LISTENING, announce, ready_agent, side, timed
from harness.runner import Contender, Measured, Results, benchmark_parser, loop_names, run_script
from harness.usage import latency_values, throughput_values
from latency import run_requests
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
    await channel.wait_async()


@side
async def take(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Measure how long it takes to request and read a whole stream, after a warm-up."""
    agent = await ready_agent(network)
    async for _ in agent.stream(LISTENING, b"%d" % job.warmup, idle_timeout_s=30):
        pass
    taken = 0
    async with timed(network, job.transport) as watch:
        async for _ in agent.stream(LISTENING, b"%d" % job.count, idle_timeout_s=30):
            taken += 1
        elapsed_s = watch.elapsed_s
    channel.tell(received=taken, elapsed_s=elapsed_s, **watch.values())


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
CANCEL = "cancel/1"


def streams(size: int, scale: float, loop: str) -> Iterator[Contender]:
    """Yield two contenders. One uses ``agent.stream``, and the other uses ``agent.send``."""
    job = partial(Job, count=max(100, int(SIZES[size] * scale)), size=size, warmup=200, loop=loop)
    measure = partial(measure_stream, job("produce"), job("take"))
    yield Contender("zmesh", f"stream,{loop}", measure, loop)
    sides = (job("mesh.receive"), job("mesh.send"))
    yield Contender("sends", f"sends,{loop}", partial(measure_sends, *sides), loop)


def measure_stream(producer: Job, consumer: Job) -> Measured:
    report = run_requests(producer, consumer)
    return throughput_values(consumer.count, float(report["received"]), consumer.size, float(report["elapsed_s"]))


def measure_sends(receiver: Job, sender: Job) -> Measured:
    measured = measure_one_way(receiver, sender)
    return {name: measured[name] for name in ("messages_per_second", "megabytes_per_second", "lost")}


def measure_cancel(producer: Job, consumer: Job) -> Measured:
    report = run_requests(producer, consumer)
    return {name: float(report[name]) for name in ("p50_us", "p99_us")}


def main(argv: list[str]) -> int:
    options = benchmark_parser(__doc__).parse_args(argv)
    results = Results((), options)
    for loop in loop_names(options.loop):
        for size in SIZES:
            results.measure(f"stream/{size}", streams(size, options.scale, loop))
        job = partial(Job, count=max(20, int(1000 * options.scale)), size=64, loop=loop)
        measure = partial(measure_cancel, job("produce"), job("cancel"))
        results.measure(CANCEL, [Contender("zmesh", f"cancel,{loop}", measure, loop)])
    return results.finish()


if __name__ == "__main__":
    run_script(main)
