"""Which nodes hold the strong store, and which of them vote."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec import Struct

from zmesh.core.raft import Configuration


class VoterSettings(Struct, frozen=True):
    """The settings of ``VoterPlanner``.

    ``voters`` is odd: with one more, each decision would need another vote, and the group would survive no more
    failures.
    """

    voters: int = 3
    settle_s: float = 2.0  # how long a node must be up before it is added
    stay_s: float = 60.0  # and, at most, before it gets a vote that improves little, since it may be a short program
    replace_after_s: float = 10.0  # how long a member must be gone before a spare node replaces it,
    drop_after_s: float = 60.0  # and before it is removed without a replacement, if there is no spare node


class AvailableNode(NamedTuple):
    """A node that is up, and not a client."""

    name: str
    zone: str
    incarnation: int  # the oldest nodes are likely to stay
    machine: str  # nodes on the same machine fail together


class PlannedMembers(NamedTuple):
    """The next members of the group."""

    voters: tuple[str, ...]
    learners: tuple[str, ...]


class VoterPlanner:
    """Decides for the leader which nodes should be in the group, so that there are enough voters.

    It plans one change at a time, as Raft requires.
    """

    def __init__(self, settings: VoterSettings) -> None:
        self._settings = settings
        self._began_at: float | None = None
        self._there_since: dict[str, float] = {}
        self._gone_since: dict[str, float] = {}

    def review(
        self,
        now: float,
        present: Configuration,
        own: str,
        available: Sequence[AvailableNode],
        is_ready: Mapping[str, bool],
        damaged: Container[str] = (),
    ) -> PlannedMembers | None:
        """The next change, or None if none is needed or possible.

        ``own`` is the leader's name. ``is_ready`` says which learners have almost the whole log. ``damaged`` members
        are removed at once.
        """
        self._note_presence(now, present, available)
        settle_s = self._settings.settle_s
        settled = [
            node for node in available if now - self._there_since[node.name] >= settle_s and node.name not in damaged
        ]
        has_spare = any(node.name not in present.voters for node in settled)
        lost = self._gone_for(now, self._settings.drop_after_s)
        given_up = self._gone_for(now, self._settings.replace_after_s) if has_spare else lost
        kept = [name for name in present.members if name not in damaged and name not in given_up]
        machines = {node.name: node.machine for node in available}
        wanted = self._choose(kept, settled, machines)
        missing = [name for name in wanted if name not in present.members]
        if missing:  # new members get the log before they can vote
            return PlannedMembers(present.voters, (*present.learners, *missing))
        there = {node.name for node in settled}
        able = [name for name in wanted if name in present.voters]
        for name in wanted:
            is_alone = machines.get(name) not in [machines.get(other) for other in able]
            if name in there and name not in able and is_ready.get(name) and (is_alone or self._has_stayed(now, name)):
                able.append(name)
        # A vote moves only to spread the voters over machines. If there will be fewer, nodes that are up keep theirs.
        able.sort(key=lambda name: (name != own, name not in present.voters, name in self._gone_since))
        voters = _spread(able, machines, max(self._settings.voters, len(present.voters)))
        is_fewer = len(voters) < len(present.voters)
        if not voters or (is_fewer and not (given_up - lost).isdisjoint(present.voters)):
            return None  # a node that can take over a vote is still getting the log
        learners = tuple(name for name in wanted if name not in voters)
        is_same = (sorted(voters), sorted(learners)) == (sorted(present.voters), sorted(present.learners))
        return None if is_same else PlannedMembers(tuple(voters), learners)

    def see(self, now: float, names: Iterable[str]) -> None:
        """Note which nodes are up. Every node does so, since it may become the leader."""
        self._began_at = now if self._began_at is None else self._began_at
        self._there_since = {name: self._there_since.get(name, now) for name in names}

    def _has_stayed(self, now: float, name: str) -> bool:
        """Whether the node has been up for as long as this one had been before, or for ``stay_s``.

        Most programs that run for seconds share a machine with a node that stays. Two of them with a vote each would
        be a majority, which is lost when they are killed.
        """
        since = self._there_since[name]
        return now - since >= min(self._settings.stay_s, since - (self._began_at or 0.0))

    def _note_presence(self, now: float, present: Configuration, available: Sequence[AvailableNode]) -> None:
        names = [node.name for node in available]
        self.see(now, names)
        gone = [name for name in present.members if name not in names]
        self._gone_since = {name: self._gone_since.get(name, now) for name in gone}

    def _gone_for(self, now: float, seconds: float) -> set[str]:
        return {name for name, since in self._gone_since.items() if now - since >= seconds}

    def _choose(self, kept: list[str], settled: Sequence[AvailableNode], machines: Mapping[str, str]) -> list[str]:
        """Keep all members. Add nodes in the zones and on the machines that have the fewest members, the oldest first.

        If members share a machine, also add a node on a machine without a member, which can take over a vote.
        """
        zones = {node.name: node.zone for node in settled}
        chosen = list(kept)
        while True:
            rest = [node for node in settled if node.name not in chosen]
            used = [machines.get(name, name) for name in chosen]  # a member that is gone counts as a machine of its own
            if len(chosen) >= self._settings.voters:
                is_spread = len(set(used)) >= self._settings.voters
                rest = [] if is_spread else [node for node in rest if node.machine not in used]
            if not rest:
                return chosen
            taken = [zones.get(name, "") for name in chosen]
            best = min(
                rest,
                key=lambda node: (taken.count(node.zone), used.count(node.machine), node.incarnation, node.name),
            )
            chosen.append(best.name)


def _spread(able: Sequence[str], machines: Mapping[str, str], limit: int) -> list[str]:
    """Choose an odd number of voters, the first of these nodes, but on as many machines as possible."""
    count = min(len(able), limit)
    voters: list[str] = []
    for _ in range(count if count % 2 else count - 1):
        used = [machines.get(name, name) for name in voters]
        rest = [name for name in able if name not in voters]
        voters.append(min(rest, key=lambda name: used.count(machines.get(name, name))))
    return voters
