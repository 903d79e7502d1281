"""Compares the load-balancing strategies with each other, and with sending to an agent id.

Run: ``python perf/routing.py``. One process sends over a Unix socket to another, whose eight agents share a capability.

- ``sends/64``: the throughput of acknowledged messages with the least-outstanding strategy.
- ``sends-by-strategy/64``: the same for every strategy.
- ``requests/1000``: requests per second, with 1,000 in flight.
- ``tail/16``: latency percentiles with 16 requests in flight, when one agent takes 200 ms and the others take 5 ms. One
  variant hedges its requests after 30 ms.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Any

from harness import mesh
from harness.launcher import Channel, Job, measure_client
from harness.mesh import DEADLINE_S, Tally, echo_payload, side, warm_up_and_report
from harness.runner import Contender, Goal, Measured, Results, benchmark_parser, loop_names, paired, run_script
from harness.usage import Stopwatch, latency_values
from throughput import measure_one_way

import zmesh

# -- the sides: a node with eight equivalent agents, and a sender ------------------------------------------------------

AGENTS = 8
SENDER = 1000
# This ``Job.pattern`` selects the baseline, which has no load balancing.
BY_ID = "by-id"
HEDGED = "round-robin,hedged"
WORK = "work"
# In the case ``tail/16``, agent 1 takes ``SLOW_S`` per request, and the other agents take ``USUAL_S``.
USUAL_S, SLOW_S = 0.005, 0.2
HEDGE_AFTER_S = 0.03


def destination(job: Job) -> int | zmesh.Capability:
    """Return the agent id or the capability that ``job.pattern`` selects."""
    if job.pattern == BY_ID:
        return 1
    choice = zmesh.Choice(job.pattern.partition(",")[0])
    return zmesh.Capability(WORK, choice, "user-1" if choice is zmesh.Choice.RENDEZVOUS else "")


@side
async def receive(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Count the messages that all eight agents receive."""
    tally = Tally(channel, job)
    for agent_id in range(1, AGENTS + 1):
        await network.register_agent(agent_id, [WORK], handler=tally.handle)
    mesh.announce(network, channel)
    await tally.report()


@side
async def send(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Send all messages, and wait until the last is acknowledged."""
    agent = await mesh.ready_agent(network, AGENTS, SENDER)
    await mesh.send_all(network, agent, destination(job), channel, job)


@side
async def serve(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Run eight echo agents. A nonzero ``job.number`` makes them delay their replies, to measure tail latency."""

    async def answer_later(message: zmesh.AgentMessage) -> bytes:
        await asyncio.sleep(SLOW_S if message.to_agent == 1 else USUAL_S)
        return message.payload

    for agent_id in range(1, AGENTS + 1):
        await network.register_agent(agent_id, [WORK], handler=answer_later if job.number else echo_payload)
    mesh.announce(network, channel)


@side
async def ask(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Send requests from ``job.in_flight`` tasks, and report their rate and latency."""
    agent = await mesh.ready_agent(network, AGENTS, SENDER)
    await warm_up_and_report(network, channel, job, partial(_ask_all, agent, job))


async def _ask_all(agent: zmesh.Agent, job: Job, count: int) -> Measured:
    now, payload = time.monotonic_ns, bytes(job.size)
    hedge: dict[str, Any] = {"idempotent": True, "hedge_after_s": HEDGE_AFTER_S} if job.pattern == HEDGED else {}
    samples_ns = []

    async def ask_some(share: int) -> None:
        to = destination(job)
        for _ in range(share):
            started = now()
            try:
                await agent.request(to, payload, timeout_s=DEADLINE_S, **hedge)
            except zmesh.RequestTimeout:
                continue  # The request counts as lost.
            samples_ns.append(now() - started)

    watch = Stopwatch()
    await asyncio.gather(*map(ask_some, job.shares(count)))
    return watch.rate(count, len(samples_ns)) | latency_values(samples_ns)


SENDS, BY_STRATEGY, REQUESTS, TAIL = "sends/64", "sends-by-strategy/64", "requests/1000", "tail/16"
STRATEGIES = [choice.value for choice in zmesh.Choice]
GOALS = (Goal(SENDS, "messages_per_second", BY_ID, at_least=0.6),)


def contenders(case: str, scale: float, loop: str) -> Iterator[Contender]:
    """Yield a contender for each strategy of a case. ``BY_ID`` is the baseline."""
    measure: Callable[..., Measured] = measure_one_way
    roles = ("receive", "send") if case in (SENDS, BY_STRATEGY) else ("serve", "ask")
    patterns = ["least-outstanding", BY_ID] if case == SENDS else [*STRATEGIES, BY_ID]
    job = Job("", max(2, int(400_000 * scale)), 64, warmup=2_000)
    if case == REQUESTS:
        job = Job("", max(1000, int(100_000 * scale)), 64, warmup=5_000, in_flight=1000)
        measure = partial(measure_client, metrics=("requests_per_second", "lost"))
    elif case == TAIL:
        job = Job("", max(320, int(3_000 * scale)), 64, warmup=200, in_flight=16, number=1)
        measure = partial(measure_client, metrics=("p50_us", "p99_us", "p999_us", "requests_per_second", "lost"))
        patterns = ["round-robin", HEDGED, "power-of-two", "least-outstanding"]
    for pattern in patterns:
        system = "id" if pattern == BY_ID else ""
        yield paired(measure, f"{pattern},{loop}", replace(job, pattern=pattern, loop=loop), *roles, system=system)


def main(argv: list[str]) -> int:
    options = benchmark_parser(__doc__).parse_args(argv)
    results = Results(GOALS, options)
    for case, loop in product((SENDS, BY_STRATEGY, REQUESTS, TAIL), loop_names(options.loop)):
        results.measure(case, contenders(case, options.scale, loop))
    return results.finish()


if __name__ == "__main__":
    run_script(main)
