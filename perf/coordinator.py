"""Measures the failover of singletons, and the cost and availability of keyed agents (virtual actors).

Run: ``python perf/coordinator.py --runs 1``. Each node is a process with default settings, on loopback.

- ``singleton-killed``: the time from ``kill -9`` of a singleton's node until another of ten nodes runs it.
- ``keyed-lookup``: the CPU time of a request to one of 100,000 keyed agents, relative to a request by agent id.
- ``keyed-restarts``: the latency and the failures of requests during rolling restarts of five nodes.
"""

from __future__ import annotations

import asyncio
import signal
import time
from dataclasses import replace
from pathlib import Path
from zlib import crc32

from harness.launcher import RUN_S, Channel, Job, wait_until
from harness.mesh import local_config, side_with
from harness.runner import Goal, Measured, Results, benchmark_parser, loop_names, paired, run_script
from harness.state_nodes import started
from harness.usage import duration_values

import zmesh
from zmesh.state.api.strong_keys import StrongValue

KILLED, LOOKED_UP, RESTARTED = "singleton-killed", "keyed-lookup", "keyed-restarts"
NODES = 10
POLL_S = 0.002
STARTS = "work.log"
# The benchmark waits this long before it kills the next node, so that the previous one can restart and rejoin.
SETTLED_S = 3.0
# This many nodes host the keyed agents.
SERVERS = 5
KEYS = 100_000
IN_FLIGHT = 64
# Before the measurement, the keyed agents are activated in batches of this size.
BATCH = 1000
ROUNDS = 5
PACE_S = 0.002
GOALS = (
    Goal(KILLED, "p50_s", "", at_most=1.0),
    Goal(KILLED, "p99_s", "", at_most=3.0),
    Goal(LOOKED_UP, "times_by_id", "", at_most=1.2),
    Goal(RESTARTED, "lost", "", at_most=0),
    Goal(RESTARTED, "p99_s", "", at_most=2.0),
)


node = side_with(lambda job: local_config(job, f"node-{job.number}"))


# -- singletons --------------------------------------------------------------------------------------------------------


@node
async def offer(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Offer to host the singleton. The singleton appends a line to a file whenever it starts."""

    def work() -> None:
        line = f"{job.number} {time.monotonic_ns()}\n"
        with Path(job.home, STARTS).open("a") as log:
            log.write(line)

    await network.coordinator.singleton("work", work)
    channel.tell(offers=1)


def measure_killed(job: Job) -> Measured:
    """Repeatedly kill the node that runs the singleton, and measure each outage."""
    outages_s = []
    with started(job, NODES) as group:
        log = group.home / STARTS
        for number in range(job.count):
            holder, _ = _wait_for_start(log, number)
            time.sleep(SETTLED_S)
            killed_ns = time.monotonic_ns()
            group.processes[holder].signal(signal.SIGKILL)
            _, began_ns = _wait_for_start(log, number + 1)
            outages_s.append((began_ns - killed_ns) / 1e9)
            group.restart(holder).ask()
    return duration_values(outages_s) | {"kills": len(outages_s)}


def _wait_for_start(log: Path, number: int) -> list[int]:
    """Wait until the singleton has started ``number + 1`` times. Return the node's number and the time in ns."""
    wait_until(lambda: log.exists() and log.read_text().count("\n") > number, "no node has run the singleton", POLL_S)
    return [int(word) for word in log.read_text().splitlines()[number].split()]


# -- keyed agents ------------------------------------------------------------------------------------------------------


class Echo:
    def __init__(self, key: str, state: StrongValue) -> None:
        """Ignore the key and the state."""

    def handle(self, message: zmesh.AgentMessage) -> bytes:
        return message.payload


@node
async def serve(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Serve the keyed agents and one ordinary agent, until the script tells this node to leave."""
    await network.coordinator.keyed("echo", Echo)
    await network.register_agent(job.number + 1, handler=lambda message: message.payload)
    channel.tell(serves=1)


@node
async def look_up(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Alternate between rounds of requests by agent id and rounds of requests by key."""
    agents, agent = await network.coordinator.keyed("echo"), await network.register_agent()
    for number in range(SERVERS):
        await network.registry.wait_for_agent(number + 1)
    channel.tell(joined=1)
    payload, keys = bytes(job.size), [f"key-{number}" for number in range(job.warmup)]
    # Keys are spread over the nodes by hash. For a fair comparison, choose the agent ids by hash too.
    ids = [crc32(key.encode()) % SERVERS + 1 for key in keys]

    async def by_id(first: int) -> None:
        for number in range(first, job.count, job.in_flight):
            await agent.request(ids[number % len(ids)], payload, timeout_s=RUN_S)

    async def by_key(first: int) -> None:
        for number in range(first, job.count, job.in_flight):
            await agents.request(keys[number % len(keys)], payload, timeout_s=RUN_S)

    # A keyed agent starts on its first request. Start them all before measuring.
    for at in range(0, len(keys), BATCH):
        await asyncio.gather(*(agents.request(key, timeout_s=RUN_S) for key in keys[at : at + BATCH]))
    while True:
        for ask in (by_id, by_key):
            channel.tell(ready=1)
            await channel.wait_async()
            await asyncio.gather(*map(ask, range(job.in_flight)))


@node
async def request_until_stopped(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Send requests by key until told to stop, and then report the latencies and failures."""
    agents = await network.coordinator.keyed("echo")
    await agents.request("key-0", timeout_s=RUN_S)
    channel.tell(joined=1)
    stop, took_ns, failed = asyncio.ensure_future(channel.wait_async()), [], 0
    number = 0
    while not stop.done():
        number += 1
        began_ns = time.monotonic_ns()
        try:
            await agents.request(f"key-{number % job.warmup}", bytes(job.size))
        except zmesh.NetworkError:
            failed += 1
        took_ns.append(time.monotonic_ns() - began_ns)
        await asyncio.sleep(PACE_S)
    channel.tell(lost=failed, **duration_values([each / 1e9 for each in took_ns]))


def measure_lookup(job: Job) -> Measured:
    """Compare the CPU time of all processes for requests by key and for requests by agent id."""
    used_s = [0.0, 0.0]
    with started(job, SERVERS) as group:
        client = group.start(replace(job, role="look_up", number=SERVERS))
        client.ask(RUN_S)
        for round_number in range(2 * ROUNDS):
            before_s = group.cpu_s()
            client.order()
            used_s[round_number % 2] += group.cpu_s() - before_s
    return {"cpu_us_per_request": used_s[1] * 1e6 / ROUNDS / job.count, "times_by_id": used_s[1] / used_s[0]}


def measure_restarts(job: Job) -> Measured:
    """Restart each server in turn while a client sends requests."""
    with started(job, SERVERS) as group:
        client = group.start(replace(job, role="request_until_stopped", number=SERVERS))
        for _ in range(job.count):
            for number in range(SERVERS):
                # The node shuts down gracefully, and hands over its agents.
                group.processes[number].close()
                group.restart(number).ask()
        return client.order()


def main(argv: list[str]) -> int:
    options = benchmark_parser(__doc__).parse_args(argv)
    results = Results(GOALS, options)
    keys = max(IN_FLIGHT, round(KEYS * options.scale))
    cases = {
        KILLED: (measure_killed, Job("offer", max(1, round(100 * options.scale)))),
        LOOKED_UP: (measure_lookup, Job("serve", keys, 100, keys, IN_FLIGHT)),
        RESTARTED: (measure_restarts, Job("serve", max(1, round(3 * options.scale)), 100, keys)),
    }
    for case, (measure, job) in cases.items():
        loops = loop_names(options.loop)
        results.measure(case, [paired(measure, loop, replace(job, loop=loop), job.role) for loop in loops])
    return results.finish()


if __name__ == "__main__":
    run_script(main)
