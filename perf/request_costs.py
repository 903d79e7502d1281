"""What the options and the destination of a request cost. Run: ``python perf/request_costs.py``.

Two processes over Unix sockets, 100 requests of 64 bytes in flight, and handlers that answer at once. A figure is the
processor time of both ends. Each case runs in short bursts, and each burst follows one of the benchmarks' own case: by
id, with ``timeout_s``. A run's ratio is the median of these pairs, so it means something on a busy machine too.
"""

from __future__ import annotations

import asyncio
import statistics
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from _harness import (
    OURS,
    RUN_S,
    START_S,
    Channel,
    Contender,
    Goal,
    Job,
    Process,
    Results,
    Role,
    benchmark_parser,
    loop_names,
    play_role,
    run_script,
)
from _mesh import announce, side

import zmesh
from zmesh import Capability, Choice

ECHO, ITEMS, METER = 1, 2, 3  # the agents of the serving side; those with capabilities count on from ``WORKERS``
WORKERS = 100
PAYLOAD = bytes(64)
TIMEOUT_S = 60.0
BURSTS = 5  # of each case in one run
CASE = "requests/100"
POLICY = b"""
[sides]
nodes = ["listening", "side-0"]
may.send-to = ["sides"]
may.offer = ["one", "four", "eight"]
may.ask = ["one", "four", "eight"]
"""

Work = Callable[[zmesh.Agent, int], Awaitable[None]]  # makes so many requests, one after the other


async def by_id(agent: zmesh.Agent, count: int) -> None:
    for _ in range(count):
        await agent.request(ECHO, PAYLOAD, timeout_s=TIMEOUT_S)


async def plainly(to: int | Capability, agent: zmesh.Agent, count: int) -> None:
    for _ in range(count):
        await agent.request(to, PAYLOAD)


async def with_options(to: int | Capability, agent: zmesh.Agent, count: int, **options: Any) -> None:
    for _ in range(count):
        await agent.request(to, PAYLOAD, **options)


async def by_key(choice: Choice, agent: zmesh.Agent, count: int) -> None:
    session = id(asyncio.current_task())
    for _ in range(count):
        await agent.request(Capability("eight", choice, f"user-{session}"), PAYLOAD)


async def streams(agent: zmesh.Agent, count: int) -> None:
    for _ in range(count):
        async for _item in agent.stream(ITEMS, PAYLOAD):
            pass


WITHOUT_TIMEOUT, PRIORITY, ONE, EIGHT = "without timeout_s", "with a priority", "capability of 1", "capability of 8"
NESTED, UNDER_POLICY = "inside a handler", "8 agents, with a policy"
WORKS: dict[str, Work] = {
    "by id, with timeout_s": by_id,
    WITHOUT_TIMEOUT: partial(plainly, ECHO),
    PRIORITY: partial(with_options, ECHO, priority=zmesh.MessagePriority.HIGH),
    ONE: partial(plainly, Capability("one")),
    EIGHT: partial(plainly, Capability("eight")),
    "4 agents, least-outstanding": partial(plainly, Capability("four", Choice.LEAST_OUTSTANDING)),
    **{
        f"8 agents, {choice}": partial(by_key, choice)
        if choice in (Choice.RENDEZVOUS, Choice.STICKY)
        else partial(plainly, Capability("eight", choice))
        for choice in Choice
        if choice is not Choice.ROUND_ROBIN
    },
    "8 agents, idempotent": partial(with_options, Capability("eight"), idempotent=True),
    "with idle_timeout_s": partial(with_options, ECHO, idle_timeout_s=TIMEOUT_S),
    "with on_progress": partial(with_options, ECHO, on_progress=print),
    "a stream of one item": streams,
    NESTED: partial(plainly, ECHO),
    UNDER_POLICY: partial(plainly, Capability("eight")),  # the last, because the policy stays
}
GOALS = [
    Goal(CASE, "times_by_id", "", at_most=most, ours=name)
    for name, most in ((WITHOUT_TIMEOUT, 1.1), (PRIORITY, 1.5), (ONE, 1.5), (EIGHT, 2.0))
]


@side
async def serve(network: zmesh.AgentNetwork, channel: Channel, _job: Job) -> None:
    """Agents that answer at once, and one that tells the processor time of this side."""

    async def echo(message: zmesh.AgentMessage) -> bytes:
        return message.payload

    async def items(message: zmesh.AgentMessage) -> AsyncIterator[bytes]:
        yield message.payload

    await network.register_agent(ECHO, ["one"], echo)
    await network.register_agent(ITEMS, handler=items)
    for number in range(8):
        await network.register_agent(WORKERS + number, ["eight", "four"] if number < 4 else ["eight"], echo)
    await network.register_agent(METER, handler=lambda _message: b"%d" % time.process_time_ns())
    announce(network, channel)
    await channel.wait_async()


@side
async def ask(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Tell the script the figures of each case, in the order of ``WORKS``."""
    agent = await network.register_agent()
    await network.registry.wait_for_agent(METER, timeout_s=START_S)

    async def used_ns() -> int:
        return int((await agent.request(METER)).payload) + time.process_time_ns()

    async def cost_us(work: Work) -> float:
        before = await used_ns()
        await asyncio.gather(*(work(agent, share) for share in job.shares(job.count)))
        return (await used_ns() - before) / 1000 / job.count

    async def nested(_message: zmesh.AgentMessage) -> bytes:
        return b"%f" % await cost_us(WORKS[NESTED])

    middle = await network.register_agent(handler=nested)

    async def measure(name: str) -> float:
        if name == NESTED:  # the requests inherit a deadline that is shorter than their own
            return float((await agent.request(middle.agent_id, timeout_s=START_S / 3)).payload)
        return await cost_us(WORKS[name])

    for name in WORKS:
        if name == UNDER_POLICY:
            await network.apply_policy(POLICY, timeout_s=START_S)
        pairs = [(await cost_us(by_id), await measure(name)) for _ in range(1 + BURSTS)][1:]  # the first warms up
        channel.tell(
            cpu_us_per_request=statistics.median(own for _, own in pairs),
            times_by_id=statistics.median(own / base for base, own in pairs),
        )


ROLES: dict[str, Role] = {"costs.serve": serve, "costs.ask": ask}


def run_once(results: Results, scale: float, loop: str) -> None:
    """Measure every case with one pair of processes."""
    job = partial(Job, count=max(100, int(4000 * scale)), size=len(PAYLOAD), warmup=0, in_flight=100, loop=loop)
    with tempfile.TemporaryDirectory(prefix="zmesh-perf-") as home, ExitStack() as stack:
        serving = stack.enter_context(Process(job("costs.serve", home=home)))
        asking = stack.enter_context(Process(job("costs.ask", home=home).towards(serving.ask())))
        for name in WORKS:
            results.add(CASE, Contender(OURS, f"{name}, {loop}", dict, loop), asking.ask(RUN_S))
        serving.tell()


def main(argv: list[str]) -> int:
    """Run the cases and show them."""
    if play_role(argv, ROLES):
        return 0
    options = benchmark_parser("What the options and the destination of a request cost.").parse_args(argv)
    results = Results(GOALS, options)
    if results.wants(CASE):
        for loop in loop_names(options.loop) * options.runs:
            run_once(results, options.scale, loop)
        results.print_case(CASE)
    return results.finish()


if __name__ == "__main__":
    run_script(main)
