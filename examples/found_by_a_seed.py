"""The simulator finds a bug in a small distributed system, shrinks the failing run, and checks the fix.

    python examples/found_by_a_seed.py

Three workers write to a store, but only while they hold a lock. The lock's lease expires, so that a dead worker blocks
nobody, and a worker checks its clock before every write. The bug is that a write can be delayed until after the lease
has expired. The fix is a fencing token, which the store checks. The simulation uses no sockets and no real time: a
minute with partitions, congestion and pauses takes milliseconds.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass
from typing import Any

from zmesh.testing import (
    Checker,
    Draw,
    Host,
    Outcome,
    Place,
    Scenario,
    Settings,
    Subject,
    draw_scenario,
    program,
    run_trial,
    shrink,
)

LEASE_S = 2.0
# These hosts run the lock server and the store. All other hosts are workers.
LOCKS, STORE = "n0", "n1"
SEEDS = 200


@dataclass(frozen=True)
class Written:
    """Records that the store has accepted a write with this token."""

    token: int


async def lock_server(place: Place) -> None:
    """Grant the lock to one worker at a time, with an increasing token."""
    clock = asyncio.get_running_loop().time
    # Grant nothing during the first lease period, because a lease from before a restart may still be valid.
    token, free_at = 0, clock() + LEASE_S
    async for worker, question in place:
        if clock() >= free_at:
            token, free_at = max(token + 1, int(clock() * 1000)), clock() + LEASE_S
            place.send(worker, (question, token))


async def worker(place: Place) -> None:
    """Acquire the lock repeatedly, and write to the store while the lease lasts."""
    clock = asyncio.get_running_loop().time
    while True:
        asked_at = clock()
        place.send(LOCKS, asked_at)
        try:
            async with asyncio.timeout(0.5):
                question, token = None, 0
                while question != asked_at:  # Ignore replies to earlier requests, whose leases may have expired.
                    _, (question, token) = await place.receive()
        except TimeoutError:
            continue
        while clock() < asked_at + LEASE_S:
            place.send(STORE, token)
            await asyncio.sleep(0.3)


async def careless_store(place: Place) -> None:
    """Accept every write, without checking its token."""
    async for _, token in place:
        place.observe(Written(token))


async def fencing_store(place: Place) -> None:
    """Reject writes whose token is lower than the highest token so far."""
    newest = 0
    async for _, token in place:
        if token >= newest:
            newest = token
            place.observe(Written(token))


class OneAfterTheOther(Checker):
    """Checks that the tokens of accepted writes never decrease."""

    newest = 0

    def observed(self, host: Host, observation: Any) -> None:
        if isinstance(observation, Written):
            if observation.token < self.newest:
                self.world.fail(host, f"written by {observation.token}, after {self.newest} had the lock")
            self.newest = observation.token


class Careless(Subject):
    """A lock server, a store and three workers."""

    store = staticmethod(careless_store)
    settings = Settings(
        "leases",
        nodes=5,
        fault_s=60.0,
        max_loss=0.1,
        draws=(
            Draw("pause", befalls=1, for_s=(0.1, 5.0)),
            Draw("partition", befalls=0, for_s=(0.1, 5.0)),
            Draw("clog", befalls=1, for_s=(0.1, 5.0)),
            Draw("disconnect", befalls=2),
        ),
    )

    def build(self) -> None:
        """Install the checker, and start all hosts."""
        self.world.watch(OneAfterTheOther(self.world))
        for number in range(self.scenario.nodes):
            main = {0: lock_server, 1: self.store}.get(number, worker)
            self.world.add(f"n{number}", program(main)).start()

    def complaints(self) -> list[str]:
        """Report no problems, because this example checks nothing after the faults have ended."""
        return []


class Fencing(Careless):
    """Like ``Careless``, but the store checks fencing tokens."""

    store = staticmethod(fencing_store)


def first_failure(subject: type[Subject]) -> Outcome | None:
    """Try each seed, and return the outcome of the first run that fails, or None."""
    outcomes = (run_trial(draw_scenario(subject.settings, seed), subject) for seed in range(SEEDS))
    return next((outcome for outcome in outcomes if outcome.is_failure), None)


def main() -> None:
    """Find a failing seed, shrink its scenario, and verify the fix."""
    found = first_failure(Careless)
    if found is None:
        raise SystemExit(f"{SEEDS} seeds hold: the bug hides well")
    print(f"seed {found.scenario.seed} fails: {found.failure}")
    print(f"  among {len(found.scenario.faults)} faults and {found.statistics.events} events")

    def run(scenario: Scenario) -> Outcome:
        return run_trial(scenario, Careless)

    small = shrink(found, run)
    print(f"shrunk in {small.trials} trials: {small.outcome.failure}")
    for fault in small.outcome.scenario.faults:
        print(f"  {fault.at:.2f} s: {fault.kind} of {', '.join(fault.hosts)} for {fault.for_s:.2f} s")

    if first_failure(Fencing) is not None:
        raise SystemExit("the fix does not help")
    print(f"with fencing tokens, {SEEDS} seeds hold")


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        main()
