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
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial

from harness.launcher import Channel, Job
from harness.mesh import Tally, announce, ready_agent, send_all, side, timed
from harness.runner import Contender, Goal, Measured, Results, benchmark_parser, loop_names, run_script
from harness.usage import latency_values
from latency import latency_of, rate_of, run_requests
from throughput import measure_one_way

import zmesh

# -- the sides: a node with eight equivalent agents, and a sender ------------------------------------------------------

AGENTS = 8
SENDER = 1000
# This ``Job.pattern`` selects the baseline, which has no load balancing.
BY_ID = "by-id"
HEDGED = "round-robin,hedged"
WORK = "work"
DEADLINE_S = 10.0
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
    announce(network, channel)
    await tally.report()
    await channel.until_ended()


@side
async def send(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Send all messages, and wait until the last is acknowledged."""
    agent = await ready_agent(network, AGENTS, SENDER)
    await send_all(network, agent, destination(job), channel, job)


@side
async def serve(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Run eight echo agents. A nonzero ``job.number`` makes them delay their replies, to measure tail latency."""

    async def answer(message: zmesh.AgentMessage) -> bytes:
        return message.payload

    def answer_later(wait_s: float) -> Callable[[zmesh.AgentMessage], Awaitable[bytes]]:
        async def answer(message: zmesh.AgentMessage) -> bytes:
            await asyncio.sleep(wait_s)
            return message.payload

        return answer

    for agent_id in range(1, AGENTS + 1):
        later = answer_later(SLOW_S if agent_id == 1 else USUAL_S)
        await network.register_agent(agent_id, [WORK], handler=later if job.number else answer)
    announce(network, channel)
    await channel.wait_async()


@side
async def ask(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Send requests from ``job.in_flight`` tasks, and report their rate and latency."""
    agent = await ready_agent(network, AGENTS, SENDER)
    await _ask_all(agent, job, job.warmup)
    async with timed(network, job.transport) as watch:
        samples_ns = await _ask_all(agent, job, job.count)
        elapsed_s = watch.elapsed_s
    channel.tell(
        sent=job.count, received=len(samples_ns), elapsed_s=elapsed_s, **latency_values(samples_ns), **watch.values()
    )


async def _ask_all(agent: zmesh.Agent, job: Job, count: int) -> list[int]:
    each = await asyncio.gather(*(_ask_some(agent, job, share) for share in job.shares(count)))
    return [sample for samples in each for sample in samples]


async def _ask_some(agent: zmesh.Agent, job: Job, count: int) -> list[int]:
    now, payload, to = time.monotonic_ns, bytes(job.size), destination(job)
    hedge = {"idempotent": True, "hedge_after_s": HEDGE_AFTER_S} if job.pattern == HEDGED else {}
    samples_ns = []
    for _ in range(count):
        started = now()
        try:
            await agent.request(to, payload, timeout_s=DEADLINE_S, **hedge)  # type: ignore[arg-type]  # mixed value types
        except zmesh.RequestTimeout:
            # ``ask`` counts this request as sent, but not as received.
            continue
        samples_ns.append(now() - started)
    return samples_ns


SENDS, BY_STRATEGY, REQUESTS, TAIL = "sends/64", "sends-by-strategy/64", "requests/1000", "tail/16"
STRATEGIES = (
    "least-outstanding",
    "power-of-two",
    "round-robin",
    "random",
    "weighted",
    "rendezvous",
    "sticky",
    "nearest",
)
GOALS = (Goal(SENDS, "messages_per_second", BY_ID, at_least=0.6),)


def contender(pattern: str, loop: str, measure: partial[Measured]) -> Contender:
    """Return the contender for ``pattern``, which is a load-balancing strategy or ``BY_ID``."""
    if pattern == BY_ID:
        return Contender("id", f"{BY_ID},{loop}", measure, loop)
    return Contender("zmesh", f"{pattern},{loop}", measure, loop)


def sends(scale: float, loop: str, strategies: Sequence[str] = ("least-outstanding",)) -> Iterator[Contender]:
    """Yield the contenders that measure one-way throughput."""
    job = partial(Job, count=max(2, int(400_000 * scale)), size=64, warmup=2_000, loop=loop)
    for pattern in (*strategies, BY_ID):
        sides = (job("receive", pattern=pattern), job("send", pattern=pattern))
        yield contender(pattern, loop, partial(measure_one_way, *sides))


def requests(scale: float, loop: str) -> Iterator[Contender]:
    """Yield the contenders that measure request throughput."""
    job = partial(Job, count=max(1000, int(100_000 * scale)), size=64, warmup=5_000, in_flight=1000, loop=loop)
    for pattern in (*STRATEGIES, BY_ID):
        sides = (job("serve", pattern=pattern), job("ask", pattern=pattern))
        yield contender(pattern, loop, partial(measure_requests, *sides, ("requests_per_second", "lost")))


def tail(scale: float, loop: str) -> Iterator[Contender]:
    """Yield the contenders that measure tail latency with one slow agent."""
    job = partial(Job, count=max(320, int(3_000 * scale)), size=64, warmup=200, in_flight=16, number=1, loop=loop)
    for pattern in ("round-robin", HEDGED, "power-of-two", "least-outstanding"):
        sides = (job("serve", pattern=pattern), job("ask", pattern=pattern))
        metrics = ("p50_us", "p99_us", "p999_us", "requests_per_second", "lost")
        yield contender(pattern, loop, partial(measure_requests, *sides, metrics))


def measure_requests(server: Job, client: Job, metrics: tuple[str, ...]) -> Measured:
    report = run_requests(server, client)
    values = {**latency_of(report), **rate_of(report)}
    return {name: values[name] for name in metrics}


CASES: dict[str, Callable[[float, str], Iterator[Contender]]] = {
    SENDS: sends,
    BY_STRATEGY: partial(sends, strategies=STRATEGIES),
    REQUESTS: requests,
    TAIL: tail,
}


def main(argv: list[str]) -> int:
    options = benchmark_parser(__doc__).parse_args(argv)
    results = Results(GOALS, options)
    for case, contenders in CASES.items():
        for loop in loop_names(options.loop):
            results.measure(case, contenders(options.scale, loop))
    return results.finish()


if __name__ == "__main__":
    run_script(main)
