"""Durable messages that any of several agents may handle: where they are stored, and which are unfinished.

The sender keeps such a message in its journal until it is handled, although the chosen agent's node has stored it too.
So the message survives the loss of either node. ``AssignedWork`` tracks what other nodes have stored.
``AbsenceTracker`` decides when an agent has been away for so long that its work goes to another one.
"""

from __future__ import annotations

import enum
from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator
from itertools import takewhile
from typing import Final

from zmesh.messaging.protocol.durable import SentSpan


class AssignedWork:
    """The runs that receiving nodes have stored and not finished, by stream and in the order of their numbers."""

    def __init__(self) -> None:
        self._stored: dict[tuple[int, int], OrderedDict[SentSpan, str]] = {}  # each run with the node that stores it
        self._ended: dict[tuple[int, int], int] = {}  # all messages up to this number have ended
        self.ahead: Counter[int] = Counter()  # unfinished messages by agent

    def __contains__(self, run: SentSpan) -> bool:
        return run in self._stored.get(run[:2], ())

    def streams(self) -> list[tuple[int, int, int]]:
        """Each stream (agent, priority) with unfinished runs, and its last stored number."""
        return [(*key, next(reversed(runs)).last) for key, runs in self._stored.items()]

    def stored(self, run: SentSpan, node_id: str) -> None:
        """Note that the agent's node has stored the run."""
        self._stored.setdefault(run[:2], OrderedDict())[run] = node_id
        self.ahead[run.to_agent] += 1 + run.last - run.first

    def ended(self, to_agent: int, priority: int, last: int) -> list[SentSpan]:
        """Note that all messages of a stream up to ``last`` have ended. Returns the runs that are now finished."""
        key = to_agent, priority
        runs = self._stored.get(key)
        if runs is None:
            return []
        self._ended[key] = max(last, self._ended.get(key, 0))
        over = []
        while runs and next(iter(runs)).last <= last:
            over.append(runs.popitem(last=False)[0])
            self._count_out(over[-1])
        self._tidy(key)
        return over

    def beyond(self, to_agent: int, priority: int, last: int) -> list[SentSpan]:
        """The stream's runs after ``last``, which the node had reported as stored, and now reports as missing."""
        return [run for run in self._stored.get((to_agent, priority), ()) if run.last > last]

    def within(self, to_agent: int, priority: int, first: int, last: int) -> Iterator[SentSpan]:
        """The stream's runs that have one of these numbers."""
        runs = takewhile(lambda run: run.first <= last, self._stored.get((to_agent, priority), ()))
        return (run for run in runs if run.last >= first)

    def first_stored(self, to_agent: int, priority: int) -> int:
        """The first number of the stream's runs; 0 if it has none."""
        runs = self._stored.get((to_agent, priority))
        return next(iter(runs)).first if runs else 0

    def last_stored(self, to_agent: int, priority: int) -> int:
        """The last number of the stream's runs; 0 if it has none."""
        runs = self._stored.get((to_agent, priority))
        return next(reversed(runs)).last if runs else 0

    def first_left(self, run: SentSpan) -> int:
        """The number of the run's first message that is not known to have ended."""
        return max(run.first, self._ended.get(run[:2], 0) + 1)

    def remove(self, run: SentSpan) -> str:
        """Remove a run that another agent has taken over. Returns the node that still stores it."""
        node_id = self._stored[run[:2]].pop(run)
        self._count_out(run)
        self._tidy(run[:2])
        return node_id

    def _count_out(self, run: SentSpan) -> None:
        self.ahead[run.to_agent] -= 1 + run.last - run.first
        if not self.ahead[run.to_agent]:
            del self.ahead[run.to_agent]

    def _tidy(self, key: tuple[int, int]) -> None:
        if not self._stored[key]:
            del self._stored[key]
            self._ended.pop(key, None)


class Reachability(enum.Enum):
    """Whether an agent can be reached."""

    PRESENT = "present"
    ABSENT = "absent"  # the agent was closed, or its node has left, restarted, or was never known
    SILENT = "silent"  # the agent's node is considered dead, but may only be cut off


ABSENT_S: Final = 2.0  # a node that restarts has registered its agents again by then


class AbsenceTracker:
    """Tracks how long agents have been away."""

    def __init__(self, silent_s: float) -> None:
        """``silent_s``: how long to wait for a silent node before its stored messages go elsewhere."""
        self._silent_s = silent_s
        self._since: dict[int, float] = {}

    def must_reassign(self, now: float, agent: int, reachability: Reachability) -> bool:
        """Whether the agent's stored work must go to another one. Call it repeatedly while the agent is away."""
        if reachability is Reachability.PRESENT:
            self._since.pop(agent, None)
            return False
        patience_s = self._silent_s if reachability is Reachability.SILENT else min(ABSENT_S, self._silent_s)
        return now - self._since.setdefault(agent, now) >= patience_s

    def heard_of(self, agent: int) -> None:
        """Begin to wait anew, because the agent's node is about to continue its work."""
        self._since.pop(agent, None)

    def keep(self, agents: Iterable[int]) -> None:
        """Forget all other agents: they have no work."""
        self._since = {agent: self._since[agent] for agent in agents if agent in self._since}


def ranges_of(runs: Iterable[SentSpan]) -> list[tuple[int, int]]:
    """The numbers of one stream's runs as ranges; adjacent ranges are joined."""
    found: list[tuple[int, int]] = []
    for run in sorted(runs):
        if found and run.first <= found[-1][1] + 1:
            found[-1] = found[-1][0], max(run.last, found[-1][1])
        else:
            found.append((run.first, run.last))
    return found
