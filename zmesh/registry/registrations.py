"""Keeps messages from overtaking registrations (docs/spec/03-data-plane.md, section 13).

A node's record needs a change of the view to reach other nodes, so it is slower than the node's messages. Each node
therefore numbers its registrations, and states the latest number, its *agents version*, both in its record and in its
frames. A receiver whose registry has a lower version than a frame knows that a record is on its way. Frames on a link
also name the newest agents, so that the receiver can tell them from agents that do not exist.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import takewhile
from typing import Final

from msgspec import Struct

from zmesh.base.bounded import BoundedTable
from zmesh.base.model import Capability
from zmesh.base.records import MAX_RECENT_AGENTS, RecentAgents, Registration
from zmesh.registry.registry import Registry

# The capabilities in one ``RecentAgents`` have at most this many characters, so that it adds little to a frame.
MAX_RECENT_CHARS: Final = 2048
# A record is expected for this long. It normally arrives within 1 s, or 3 s in a large mesh.
RECORD_TIMEOUT_S: Final = 10.0


class OwnRegistrations:
    """Numbers the registrations of this node, and keeps the newest for its frames."""

    def __init__(self) -> None:
        self.version = 0
        self._capabilities: dict[int, tuple[str, ...]] = {}
        self._recent: BoundedTable[int, Registration] = BoundedTable(MAX_RECENT_AGENTS)  # The oldest comes first.
        self._complete_after = 0

    def add(self, agent_id: int, capabilities: tuple[str, ...]) -> None:
        """Count a registration, unless the agent already has these capabilities."""
        if self._capabilities.get(agent_id) == capabilities:
            return
        self.version += 1
        self._capabilities[agent_id] = capabilities
        evicted = self._recent.put(agent_id, Registration(self.version, agent_id, capabilities), as_newest=True)
        if evicted is not None:
            _, oldest = evicted
            self._complete_after = oldest.version

    def remove(self, agent_id: int) -> None:
        self._capabilities.pop(agent_id, None)
        if self._recent.pop(agent_id, None) is not None:
            self.version += 1

    def recent(self, incarnation: int) -> RecentAgents:
        """Return as many of the newest registrations as fit into a frame."""
        listed = []
        chars = 0
        complete_after = self._complete_after
        for registration in reversed(self._recent.values()):
            chars += sum(map(len, registration.capabilities))
            if chars > MAX_RECENT_CHARS:
                complete_after = registration.version
                break
            listed.append(registration)
        return RecentAgents(incarnation, self.version, complete_after, tuple(listed))


class ExpectedRecord(Struct, frozen=True):
    """A record with at least this agents version, which a node's frames have promised."""

    node_id: str
    incarnation: int
    version: int
    expires_at: float
    # Published frames name no agents, so this list can be missing or older than ``version``.
    recent: RecentAgents | None

    @property
    def named_version(self) -> int:
        """The version up to which the node has named its agents."""
        return 0 if self.recent is None else self.recent.version


class ExpectedRecords:
    """Tracks the nodes whose frames are ahead of their records in the registry. Normally there are none."""

    def __init__(self, registry: Registry, clock: Callable[[], float], least_wait_s: float) -> None:
        self._registry = registry
        self._table = registry.table
        self._clock = clock
        self._timeout_s = max(RECORD_TIMEOUT_S, least_wait_s)
        self.by_node: dict[str, ExpectedRecord] = {}  # The entry that expires first comes first.
        # Messaging sets this to a function that makes a node name its newest agents.
        self.ask_for_agents: Callable[[str], None] = lambda _node_id: None
        self._table.on_change.append(self._member_changed)

    def heard(self, node_id: str, incarnation: int, version: int, recent: RecentAgents | None) -> bool:
        """Note the agents version of a frame, and its list of agents if it has one. Returns whether that was news."""
        known = self.by_node.get(node_id)
        if known is not None and known.incarnation == incarnation:
            if recent is None and version <= known.version:
                return False
            version = max(version, known.version)
            recent = recent or known.recent
        expected = ExpectedRecord(node_id, incarnation, version, self._clock() + self._timeout_s, recent)
        if not self._is_missing(expected):
            return False
        self.by_node.pop(node_id, None)
        for obsolete in list(takewhile(lambda each: not self._is_missing(each), self.by_node.values())):
            del self.by_node[obsolete.node_id]
        self.by_node[node_id] = expected
        self._table.wake_waiters()
        return True

    def home_of(self, agent_id: int) -> str | None:
        """Return a running, listed node that has named this agent ahead of its record."""
        for node_id, expected in self.by_node.items():
            is_listed = self._registry.incarnation_of(node_id) == expected.incarnation
            if is_listed and self._is_missing(expected) and self._names(expected, agent_id):
                return node_id
        return None

    def candidates_for(self, to: int | Capability) -> list[ExpectedRecord]:
        """Return the records that may bring the destination ``to``."""
        self.by_node = {node_id: each for node_id, each in self.by_node.items() if self._is_missing(each)}
        return [expected for expected in self.by_node.values() if self.may_bring(expected, to)]

    def ask_for_names(self, records: list[ExpectedRecord]) -> None:
        """Ask the nodes that were only heard through published frames. Their answers are faster than their records."""
        for expected in records:
            if expected.named_version < expected.version and expected.node_id in self._table.nodes:
                self.ask_for_agents(expected.node_id)

    def may_bring(self, expected: ExpectedRecord, to: int | Capability) -> bool:
        """Whether a record is still missing, and what its node has said so far does not rule out ``to``."""
        latest = self.by_node.get(expected.node_id)
        if latest is None or not self._is_missing(expected):
            return False
        if self._names(latest, to):
            return True
        if not isinstance(to, Capability) and self._registry.home_of(to) is not None:
            return False
        if latest.recent is None or latest.named_version < expected.version:
            return True
        return self._listed_version(latest) < latest.recent.complete_after

    def _member_changed(self, node_id: str) -> None:
        """Drop an entry as soon as it is settled. Once its node is forgotten, its record would seem missing again."""
        if node_id in self.by_node and not self._is_missing(self.by_node[node_id]):
            del self.by_node[node_id]

    def _names(self, expected: ExpectedRecord, to: int | Capability) -> bool:
        if expected.recent is None:
            return False
        listed_version = self._listed_version(expected)
        unlisted = (agent for agent in expected.recent.agents if agent.version > listed_version)
        if isinstance(to, Capability):
            return any(to.name in agent.capabilities for agent in unlisted)
        return any(to == agent.agent_id for agent in unlisted)

    def _listed_version(self, expected: ExpectedRecord) -> int:
        node = self._table.nodes.get(expected.node_id)
        if node is None or node.record.incarnation != expected.incarnation:
            return 0
        return node.record.agents_version

    def _is_missing(self, expected: ExpectedRecord) -> bool:
        """Whether the registry lacks the record, and can still expect it."""
        if self._clock() >= expected.expires_at:
            return False
        listed_incarnation = self._registry.incarnation_of(expected.node_id)
        if listed_incarnation != expected.incarnation:
            return listed_incarnation < expected.incarnation
        return self._listed_version(expected) < expected.version and not self._table.is_gone(expected.node_id)
