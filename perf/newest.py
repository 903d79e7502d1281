"""Measures latest-only subscriptions (``newest=True``) with a camera and three subscribers.

Run: ``python perf/newest.py --runs 1``.

The camera publishes 2.8 MB frames at 30 per second, for 5 s. Each subscriber has its own process: one is fast, one is
slow, and one is killed after a third of the run. A frame's age is the time from just before ``publish`` until the
subscriber's code receives it. The cases differ in the slow subscriber:

- ``camera/awaits``: its handler awaits for 200 ms per frame.
- ``camera/blocks``: its handler blocks the event loop for 200 ms per frame.
- ``camera/reads``: it reads with ``async for``, and awaits for 200 ms per frame.
- ``camera/frozen``: it is fast, but suspended for a third of the run.
"""

from __future__ import annotations

import asyncio
import signal
import struct
import time
from functools import partial
from itertools import product

from harness import runner
from harness.launcher import RUN_S, START_S, TLS, UNIX, Channel, Group, Job
from harness.mesh import LISTENING, announce, side
from harness.runner import OURS, Contender, Goal, Measured, Results, loop_names, run_script
from harness.usage import Stopwatch

import zmesh

GROUP = "camera.front"
PICTURE_BYTES = 1280 * 720 * 3
PICTURES, INTERVAL_S = 150, 1 / 30
SLOW_S = 0.2
# Each picture starts with a sequence number and a timestamp. Warm-up pictures have the number 0.
HEAD = struct.Struct("<qd")
FAST, AWAITS, BLOCKS, READS, FROZEN = "fast", "awaits", "blocks", "reads", "frozen"
CASES = {f"camera/{kind}": kind for kind in (AWAITS, BLOCKS, READS, FROZEN)}
GOALS = [
    goal
    for case in CASES
    for goal in (
        Goal(case, "pictures_per_second", "", at_least=29.9),
        Goal(case, "fast_got_percent", "", at_least=100),
        Goal(case, "slow_oldest_ms", "", at_most=100),
    )
]


@side
async def film(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Simulate the camera. Publish warm-up pictures until every subscriber has one, and then 30 per second."""
    agent, picture = await network.register_agent(LISTENING), bytearray(job.size)
    announce(network, channel)

    async def publish(number: int) -> float:
        HEAD.pack_into(picture, 0, number, began := time.monotonic())
        await agent.publish(GROUP, bytes(picture))
        return time.monotonic() - began

    go = asyncio.ensure_future(channel.wait_async())
    while not go.done():
        await publish(0)
        await asyncio.wait([go], timeout=0.1)
    watch, began, longest_s = Stopwatch(), time.monotonic(), 0.0
    for number in range(1, job.count + 1):
        longest_s = max(longest_s, await publish(number))
        await asyncio.sleep(began + number * INTERVAL_S - time.monotonic())
    rate = job.count / (time.monotonic() - began)
    channel.tell(rate=rate, longest_s=longest_s, **watch.values())


@side
async def view(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Subscribe to the camera, and record each picture's age. ``job.pattern`` selects what slows this viewer."""
    ages_s: list[float] = []
    warm, last = asyncio.Event(), asyncio.Event()

    def look(message: zmesh.AgentMessage) -> None:
        number, taken_at = HEAD.unpack_from(message.payload)
        if number:
            ages_s.append(time.monotonic() - taken_at)
        (last if number == job.count else warm).set()
        if job.pattern == BLOCKS and number:
            time.sleep(SLOW_S)

    async def look_long(message: zmesh.AgentMessage) -> None:
        look(message)
        await asyncio.sleep(SLOW_S)

    async def read() -> None:
        async for message in agent:
            await look_long(message)

    agent = await network.register_agent(handler={READS: None, AWAITS: look_long}.get(job.pattern, look))
    reading = asyncio.create_task(read()) if job.pattern == READS else None
    await agent.join_group(GROUP, newest=True)
    await asyncio.wait_for(warm.wait(), START_S)
    channel.tell(warm=1)
    await asyncio.wait_for(last.wait(), RUN_S)
    channel.tell(ages_s=ages_s)
    await channel.until_ended()
    if reading is not None:
        reading.cancel()


def measure(kind: str, transport: str, loop: str, count: int) -> Measured:
    """Run the camera and its three viewers once. ``kind`` is the behaviour of the slow viewer."""
    with Group() as group:
        job = partial(Job, count=count, size=PICTURE_BYTES, transport=transport, loop=loop)
        camera = group.start(job("film"))
        jobs = (job("view", pattern=each, number=number) for number, each in enumerate((FAST, kind, FAST)))
        fast, slow, killed = viewers = [group.launch(each) for each in jobs]
        for viewer in viewers:
            viewer.ask()
        camera.tell()
        time.sleep(count * INTERVAL_S / 3)
        killed.kill()
        if kind == FROZEN:
            slow.signal(signal.SIGSTOP)
            time.sleep(count * INTERVAL_S / 3)
            slow.signal(signal.SIGCONT)
        filmed = camera.ask(RUN_S)
        fast_ages, slow_ages = (viewer.ask(RUN_S)["ages_s"] for viewer in (fast, slow))
    return {
        "pictures_per_second": filmed["rate"],
        "longest_publish_ms": 1000 * filmed["longest_s"],
        "cpu_percent_sender": filmed["cpu_percent"],
        "fast_got_percent": 100 * len(fast_ages) / count,
        "fast_oldest_ms": 1000 * max(fast_ages),
        # A picture that waits for the slow viewer is normally replaced by a newer one. The last picture is never
        # replaced and can grow much older, so exclude it.
        "slow_oldest_ms": 1000 * max(slow_ages[:-1], default=0.0),
    }


def main(argv: list[str]) -> int:
    parser = runner.benchmark_parser(__doc__)
    runner.add_choices(parser, "--transport --way", [UNIX, TLS], "default: unix")
    options = parser.parse_args(argv)
    results, count = Results(GOALS, options), max(3, int(PICTURES * options.scale))
    for case, kind in CASES.items():
        contenders = [
            Contender(OURS, f"{transport},{loop}", partial(measure, kind, transport, loop, count), loop)
            for transport, loop in product(options.transport or [UNIX], loop_names(options.loop))
        ]
        results.measure(case, contenders)
    return results.finish()


if __name__ == "__main__":
    run_script(main)
