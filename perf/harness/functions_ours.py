"""The zmesh processes that ``perf/functions.py`` measures. They use the public API with default settings."""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import NamedTuple

try:
    import numpy as np
    from numpy.typing import NDArray
except ImportError:
    raise SystemExit("this benchmark also sends arrays, so it needs NumPy: run 'pip install numpy'") from None

import zmesh
from harness.functions_rivals import ASYNC, MAX_CHARS, TEXT, Summary, calls_per_second, measure_rates
from harness.launcher import START_S, Channel, Job
from harness.mesh import announce, config_of, echo_payload, side, timed

# -- the comparison with other systems ---------------------------------------------------------------------------------


async def shorten(text: str, max_chars: int = 50) -> Summary:
    return Summary(text[:max_chars], len(text) > max_chars)


def shorten_plainly(text: str, max_chars: int = 50) -> Summary:
    return Summary(text[:max_chars], len(text) > max_chars)


@side
async def zmesh_server(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Serve the ``async def`` or the plain ``def``, as ``job.pattern`` selects."""
    await network.serve(shorten if job.pattern == ASYNC else shorten_plainly, name="shorten")
    announce(network, channel)


@side
async def zmesh_client(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Call ``shorten`` by name with the default options, and report the calls per second."""
    await network.registry.wait_for_capability("shorten", timeout_s=START_S)
    remote = network.remote(shorten)
    await calls_per_second([remote], 1, 0)
    async with timed(network, job.transport):
        rates = await measure_rates([remote], job)
    channel.tell(**rates)


# -- the overhead over untyped requests --------------------------------------------------------------------------------

# These are the ids of the agents in the serving process.
ECHO, SIZE, METER, TYPED, ARRAY = range(1, 6)
AGENTS = 4  # agents that serve the same function name
# Each run measures this many bursts of each kind of call.
BURSTS = 5
ONE, MANY, LARGE = "cost/1", "cost/500", "cost/1MiB"
BY_ID, BY_NAME_TO_FOUR, WITH_ARRAY = "async def by id", "async def by name to 4 agents", "an array by id"
BY_NAME, WITH_CLASS, PLAINLY = "async def by name to 1 agent", "a dataclass each way, by name", "plain def by name"
BLOCKING, MAP, BLOCKING_MAP = "connect(), async def by name", "map, async def by name", "connect(), map"
BYTES, TO_BYTES = "bytes by id", "tobytes() by id"
ACTOR_CASES = ("actor/1", "actor/500")
READ_ONLY = "read-only method of an actor"


class Cost(NamedTuple):
    """The parameters of a case that measures CPU time."""

    in_flight: int
    calls: int  # calls per burst
    # These are the kinds of call to measure. Each is compared with the first. The first is also compared with itself,
    # which shows how noisy the measurement is.
    kinds: tuple[str, ...]


COSTS = {
    ONE: Cost(1, 300, (BYTES, BY_ID, BY_NAME, WITH_CLASS, PLAINLY, BLOCKING)),
    MANY: Cost(500, 5000, (BYTES, BY_ID, BY_NAME, BY_NAME_TO_FOUR, WITH_CLASS, PLAINLY, MAP, BLOCKING_MAP)),
    LARGE: Cost(1, 40, (TO_BYTES, WITH_ARRAY)),
    ACTOR_CASES[0]: Cost(1, 300, (BY_NAME, READ_ONLY)),
    ACTOR_CASES[1]: Cost(500, 5000, (BY_NAME, READ_ONLY)),
}


@dataclass
class Query:
    text: str
    max_chars: int


# These functions do no more work than the untyped handlers that they are compared with.
async def echo(text: str, max_chars: int = 50) -> str:
    return text


def echo_plainly(text: str, max_chars: int = 50) -> str:
    return text


async def echo_query(query: Query) -> Query:
    return query


async def size(pixels: NDArray[np.uint8]) -> int:
    return pixels.size


@zmesh.actor
@dataclass
class Note:
    text: str = ""

    @zmesh.function
    async def write(self, text: str) -> None:
        self.text = text

    @zmesh.function(read_only=True)
    async def read(self, text: str, max_chars: int = 50) -> str:
        """Take the same arguments as ``echo``, so that both calls have the same encoding cost."""
        return self.text


@side
async def serve_costs(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Serve trivial functions and handlers, and an agent that reports this process's CPU time."""

    async def size_of_bytes(message: zmesh.AgentMessage) -> bytes:
        return b"%d" % len(message.payload)

    await network.register_agent(ECHO, handler=echo_payload)
    await network.register_agent(SIZE, handler=size_of_bytes)
    await network.serve(echo, agent_id=TYPED)
    await network.serve(size, agent_id=ARRAY)
    await network.serve(echo_plainly)
    await network.serve(echo_query)
    for _ in range(AGENTS):
        await network.serve(echo, name="several")
    if job.pattern in ACTOR_CASES:
        await network.serve(Note)
        await network.remote(Note.write, key="note")(TEXT)
    await network.register_agent(METER, handler=lambda _message: b"%d" % time.process_time_ns())
    announce(network, channel)


Burst = Callable[[Job], Awaitable[object]]


def _in_tasks(one_call: Callable[[], Awaitable[object]]) -> Burst:
    return lambda job: job.repeat(one_call, job.count)


def _bursts(network: zmesh.AgentNetwork, agent: zmesh.Agent, mesh: zmesh.BlockingClient, job: Job) -> dict[str, Burst]:
    payload, pixels = zmesh.pack({"text": TEXT, "max_chars": MAX_CHARS}), np.ones((1024, 1024), np.uint8)
    by_id, by_name, query = network.remote(echo, to=TYPED), network.remote(echo), Query(TEXT, MAX_CHARS)
    # Use the same load-balancing strategy that ``by_name`` gets by default.
    several = network.remote(echo, to=zmesh.Capability("several", zmesh.Choice.LEAST_OUTSTANDING))
    plain, with_class = network.remote(echo_plainly), network.remote(echo_query)
    with_array, blocking = network.remote(size, to=ARRAY), mesh.remote(echo)
    read = network.remote(Note.read, key="note")

    def call_blocking() -> None:
        for _ in range(job.count):
            blocking(TEXT, max_chars=MAX_CHARS)

    def map_blocking() -> None:
        for _ in mesh.remote(echo, ahead=job.in_flight).map([TEXT] * job.count, max_chars=MAX_CHARS):
            pass

    async def map_all(_job: Job) -> None:
        async for _ in network.remote(echo, ahead=job.in_flight).map([TEXT] * job.count, max_chars=MAX_CHARS):
            pass

    if job.pattern == LARGE:
        return {
            TO_BYTES: _in_tasks(lambda: agent.request(SIZE, pixels.tobytes())),
            WITH_ARRAY: _in_tasks(lambda: with_array(pixels)),
        }
    return {
        BYTES: _in_tasks(lambda: agent.request(ECHO, payload)),
        BY_ID: _in_tasks(lambda: by_id(TEXT, max_chars=MAX_CHARS)),
        BY_NAME: _in_tasks(lambda: by_name(TEXT, max_chars=MAX_CHARS)),
        BY_NAME_TO_FOUR: _in_tasks(lambda: several(TEXT, max_chars=MAX_CHARS)),
        WITH_CLASS: _in_tasks(lambda: with_class(query)),
        PLAINLY: _in_tasks(lambda: plain(TEXT, max_chars=MAX_CHARS)),
        READ_ONLY: _in_tasks(lambda: read(TEXT, max_chars=MAX_CHARS)),
        MAP: map_all,
        BLOCKING: lambda _job: asyncio.to_thread(call_blocking),
        BLOCKING_MAP: lambda _job: asyncio.to_thread(map_blocking),
    }


@side
async def call_costs(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Report the CPU time per call, for each kind of call in ``COSTS[job.pattern]``."""
    agent = await network.register_agent()
    await network.registry.wait_for_agent(METER, timeout_s=START_S)

    async def used_ns() -> int:
        return int((await agent.request(METER)).payload) + time.process_time_ns()

    async def cost_us(burst: Burst) -> float:
        before = await used_ns()
        await burst(job)
        return (await used_ns() - before) / 1000 / job.count

    with zmesh.connect(config_of(job, "blocking")) as mesh:
        bursts = _bursts(network, agent, mesh, job)
        kinds = COSTS[job.pattern].kinds
        ratio = "times_a_function" if job.pattern in ACTOR_CASES else "times_by_id"
        for kind in kinds:
            pairs = [(await cost_us(bursts[kinds[0]]), await cost_us(bursts[kind])) for _ in range(1 + BURSTS)][1:]
            channel.tell(
                cpu_us_per_request=statistics.median(own for _, own in pairs),
                **{ratio: statistics.median(own / base for base, own in pairs)},
            )


# -- a fast and a slow worker ------------------------------------------------------------------------------------------

WORK_S = (0.1, 0.4)  # seconds per call on each worker


@side
async def work(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """A worker that takes one call at a time."""

    def wait(number: int) -> int:
        time.sleep(WORK_S[job.number])
        return number

    await network.serve(wait, concurrency=1, agent_id=1 + job.number)
    announce(network, channel)


@side
async def call_map(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Time one ``map``, from a node that has made no calls before."""
    for number in range(len(WORK_S)):
        await network.registry.wait_for_agent(1 + number, timeout_s=START_S)

    def wait(number: int) -> int:
        # ``network.remote`` needs only this function's signature.
        raise NotImplementedError

    began = time.monotonic()
    results = [result async for result in network.remote(wait).map(range(job.count))]
    took_s = time.monotonic() - began
    assert results == list(range(job.count))
    fast_s, slow_s = WORK_S
    best_s = min(max(slow * slow_s, (job.count - slow) * fast_s) for slow in range(job.count + 1))
    channel.tell(took_s=took_s, times_the_best=took_s / best_s)
