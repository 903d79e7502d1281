"""Finds agents by id, by capability and by queue, without a scan of all nodes."""

from __future__ import annotations

from bisect import insort
from collections import Counter
from collections.abc import Callable, Hashable
from typing import Final

from zmesh.base.agent_names import AgentNames
from zmesh.base.bounded import BoundedCache
from zmesh.base.model import DESCRIPTION_HASH_KEY, ECHO, STARTING_KEY, is_builtin_echo
from zmesh.base.records import AgentRecord
from zmesh.base.wildcards import matches
from zmesh.errors import UnknownAgent

# An error message names at most this many agents.
MAX_NAMED_AGENTS: Final = 5

# The results of ``queues_of`` are cached for this many groups.
MAX_CACHED_GROUPS: Final = 4096
# An agent's id, its node's id, whether the agent is healthy, and its weight.
Entry = tuple[int, str, bool, int]
# A supervisor's agent has this metadata key while the supervisor replaces all its workers. The value is the prefix of
# the workers' names.
RELOADING_KEY = "workers.reloading"


class AgentIndex:
    """All agents of the mesh by id, by capability and by queue.

    The lists are kept sorted, so that all nodes see the candidates in the same order. A node that announces an agent is
    that agent's *home*. If several nodes announce the same id, the earliest registration wins. The index does not know
    which nodes accept work, so callers pass a function, ``why_idle`` (see ``capable``).
    """

    def __init__(self) -> None:
        # For each agent id, the nodes that announce it, as (since_ms, node id). The first node owns the id.
        self._claims_by_id: dict[int, list[tuple[int, str]]] = {}
        self._by_capability: dict[str, list[Entry]] = {}
        # For each function, how many agents serve each version. The hash of its description identifies a version.
        self._worker_counts: dict[str, Counter[str]] = {}
        self._builtin_echo_count = 0

        # The members of each queue, by (group or pattern, queue name).
        self._by_queue: dict[tuple[str, str], list[Entry]] = {}
        # The cache of ``queues_of``.
        self._queues_by_group: BoundedCache[str, list[tuple[str, str]]] = BoundedCache(MAX_CACHED_GROUPS)
        # The node that was passed to ``use_as_last_resort``.
        self.last_resort: str | None = None
        # The values of ``RELOADING_KEY``, by node id.
        self.reloads: dict[str, str] = {}
        # The nodes that announce ``STARTING_KEY``.
        self.starting: dict[str, None] = {}
        self.names = AgentNames()

    def use_as_last_resort(self, node_id: str) -> None:
        """Let ``capable`` fall back on the agents of ``node_id``, even while that node accepts no work."""
        self.last_resort = node_id

    def add(self, node_id: str, agent: AgentRecord, since_ms: int = 0) -> None:
        """Add an agent that has been on the node since ``since_ms``."""
        insort(self._claims_by_id.setdefault(agent.agent_id, []), (since_ms, node_id))
        self._add_entries(node_id, agent)

    def claim(self, node_id: str, agent_id: int, since_ms: int) -> None:
        """Correct the time since which an agent is on a node."""
        others = [(since, home) for since, home in self._claims_by_id[agent_id] if home != node_id]
        self._claims_by_id[agent_id] = sorted([*others, (since_ms, node_id)])

    def change(self, node_id: str, before: AgentRecord, after: AgentRecord) -> None:
        """Replace the description of an agent."""
        self._remove_entries(node_id, before)
        self.names.remove(before.agent_id)
        self._add_entries(node_id, after)

    def remove(self, node_id: str, agent: AgentRecord) -> None:
        """Remove an agent from a node."""
        homes = [(since, home) for since, home in self._claims_by_id.pop(agent.agent_id) if home != node_id]
        if homes:
            self._claims_by_id[agent.agent_id] = homes
        else:
            self.names.remove(agent.agent_id)
        self._remove_entries(node_id, agent)

    def _add_entries(self, node_id: str, agent: AgentRecord) -> None:
        entry = (agent.agent_id, node_id, agent.healthy, agent.weight)
        self.names.add(agent)
        if RELOADING_KEY in agent.metadata:
            self.reloads[node_id] = agent.metadata[RELOADING_KEY]
        if STARTING_KEY in agent.metadata:
            self.starting[node_id] = None
        for capability in agent.capabilities:
            insort(self._by_capability.setdefault(capability, []), entry)
        self._count_worker(node_id, agent, +1)
        for queue in agent.queues:
            insort(self._by_queue.setdefault(queue, []), entry)
            self._queues_by_group.clear()

    def _remove_entries(self, node_id: str, agent: AgentRecord) -> None:
        entry = (agent.agent_id, node_id, agent.healthy, agent.weight)
        if RELOADING_KEY in agent.metadata:
            self.reloads.pop(node_id, None)
        if STARTING_KEY in agent.metadata:
            self.starting.pop(node_id, None)
        for capability in agent.capabilities:
            _remove(self._by_capability, capability, entry)
        self._count_worker(node_id, agent, -1)
        for queue in agent.queues:
            _remove(self._by_queue, queue, entry)
            self._queues_by_group.clear()

    def _count_worker(self, node_id: str, agent: AgentRecord, change: int) -> None:
        if ECHO in agent.capabilities and is_builtin_echo(agent.agent_id, node_id):
            self._builtin_echo_count += change
        elif agent.capabilities and DESCRIPTION_HASH_KEY in agent.metadata:
            # A worker's first capability is the name of its function.
            name = agent.capabilities[0]
            counts = self._worker_counts.pop(name, Counter())
            # Adding counters drops the versions that have no worker left.
            counts += Counter({agent.metadata[DESCRIPTION_HASH_KEY]: change})
            if counts:
                self._worker_counts[name] = counts

    def sole_version(self, capability: str) -> str | None:
        """If all agents with a capability serve the same version of a function, return its description's hash."""
        counts = self._worker_counts.get(capability)
        if counts is None or len(counts) > 1:
            return None
        ((version, workers),) = counts.items()
        # The built-in agents yield to a user's function of that name.
        ignored = self._builtin_echo_count if capability == ECHO else 0
        return version if workers + ignored == len(self._by_capability[capability]) else None

    def homes_of(self, agent_id: int) -> list[str]:
        """The nodes that announce an agent, beginning with the one that registered it first."""
        return [node_id for _, node_id in self._claims_by_id.get(agent_id, ())]

    def is_offered(self, name: str | tuple[str, str]) -> bool:
        """Whether any agent has this capability, or is in this queue."""
        return name in self._by_capability if isinstance(name, str) else name in self._by_queue

    def capabilities(self) -> list[str]:
        return sorted(self._by_capability)

    def offering(self, capability: str) -> list[tuple[int, str]]:
        """All agents with a capability, whatever their state: (agent id, node id), in order."""
        entries = self._by_capability.get(capability, ())
        return list(dict.fromkeys((agent_id, node_id) for agent_id, node_id, _, _ in entries))

    def capable(self, capability: str, why_idle: Callable[[str], str]) -> list[tuple[int, str, int]]:
        """Return the healthy agents with a capability on nodes that take work, as sorted (agent id, node id, weight).

        ``why_idle`` returns why a node takes no work, for example "is in maintenance", or "" for a node that does.
        Raises ``UnknownAgent`` if there is no such agent.
        """
        capable = self._by_capability.get(capability, ())
        if capability == ECHO:  # The built-in agents yield to a user's service of that name.
            user_agents = [
                (agent_id, node_id, is_healthy, weight)
                for agent_id, node_id, is_healthy, weight in capable
                if not is_builtin_echo(agent_id, node_id)
            ]
            capable = user_agents or capable

        # Prefer healthy agents on nodes that take work, and fall back on those of the last resort.
        healthy = [(agent_id, node_id, weight) for agent_id, node_id, is_healthy, weight in capable if is_healthy]
        found = [(agent_id, node_id, weight) for agent_id, node_id, weight in healthy if not why_idle(node_id)]
        if not found:
            found = [
                (agent_id, node_id, weight) for agent_id, node_id, weight in healthy if node_id == self.last_resort
            ]
        if not found:
            error = UnknownAgent(
                f"no active agent has the capability {capability!r}{self._why_none(capability, why_idle)}"
            )
            raise error if capable else error.with_case("unknown_capability")
        return found

    def queues_of(self, group: str) -> list[tuple[str, str]]:
        """The queues that get what is published to a group, by its name or by a pattern."""
        if not self._by_queue:
            return []
        found = self._queues_by_group.get(group)
        if found is None:
            found = sorted((pattern, queue) for pattern, queue in self._by_queue if matches(pattern, group))
            self._queues_by_group.put(group, found)
        return found

    def clear_group_cache(self) -> None:
        self._queues_by_group.clear()

    def all_members(self, queue: tuple[str, str]) -> list[int]:
        """The members of a queue, including those that take no work."""
        return [agent_id for agent_id, *_ in self._by_queue.get(queue, ())]

    def members(
        self,
        queue: tuple[str, str],
        why_idle: Callable[[str], str],
        is_allowed: Callable[[str, int], object] | None = None,
    ) -> list[tuple[int, str, int]]:
        """The allowed members of a queue that are healthy and take work. If there are none, all allowed members."""
        members = [
            (agent_id, node_id, healthy, weight)
            for agent_id, node_id, healthy, weight in self._by_queue.get(queue, ())
            if is_allowed is None or is_allowed(node_id, agent_id)
        ]
        ready = [
            (agent_id, node_id, weight)
            for agent_id, node_id, healthy, weight in members
            if healthy and not why_idle(node_id)
        ]
        return ready or [(agent_id, node_id, weight) for agent_id, node_id, _, weight in members]

    def _why_none(self, capability: str, why_idle: Callable[[str], str]) -> str:
        """Name the agents with the capability that get no work, and why. If there are none, name all capabilities."""
        capable = self._by_capability.get(capability, ())
        if not capable:
            return f"; capabilities known: {', '.join(self.capabilities()) or 'none'}"
        idlers = []
        for agent_id, node_id, healthy, _ in capable[:MAX_NAMED_AGENTS]:
            if healthy:
                idlers.append(f"{self.names.of(agent_id)} is on node {node_id}, which {why_idle(node_id)}")
            else:
                idlers.append(f"{self.names.of(agent_id)} is unhealthy")
        more = f", and {len(capable) - MAX_NAMED_AGENTS} more" if len(capable) > MAX_NAMED_AGENTS else ""
        return f" now: {', '.join(idlers)}{more}"


def _remove[Key: Hashable](lists: dict[Key, list[Entry]], key: Key, entry: Entry) -> None:
    lists[key].remove(entry)
    if not lists[key]:
        del lists[key]
