"""Users who work only at the start and around faults, so that most faults hit a Raft group at rest."""

from __future__ import annotations

from math import inf
from typing import Final

from zmesh.testing.scenario import QUIET_S, Scenario
from zmesh.testing.world import World

BURST_S: Final = 2.5
# A burst begins this long after its fault: some just before it, most while the group has yet to notice it.
OFFSETS_S: Final = (-0.2, 2.0)


class Bursts:
    """The times at which the users of a scenario work. The last burst begins when the faults end, and never ends."""

    def __init__(self, world: World, scenario: Scenario) -> None:
        self._world = world
        rng = world.random("bursts")
        starts = [fault.at + rng.choice((0.0, rng.uniform(*OFFSETS_S))) for fault in scenario.faults]
        self._spans = sorted([(0.0, QUIET_S), *((at, at + BURST_S) for at in starts), (scenario.fault_s, inf)])

    def idle_s(self) -> float:
        """The time until the next burst, or 0 during one."""
        now = self._world.now
        return next(max(0.0, start - now) for start, end in self._spans if now < end)
