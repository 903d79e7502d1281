"""Decides whether an agent matches the address of a message that was chosen for its id earlier.

A message to a capability or a queue group waits under the id of the agent that was chosen. Any program may register
that id next. So whatever passes a waiting message to another process asks ``AddressMatcher`` first.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from zmesh.base.bounded import BoundedCache
from zmesh.base.model import Capability, has_generated_name, names_of
from zmesh.base.records import AgentRecord
from zmesh.base.wildcards import overlaps
from zmesh.messaging.runtime import NodeRuntime
from zmesh.registry.registry import Registry
from zmesh.security.policy.enforcer import machine_of
from zmesh.security.policy.rules import Act

# This many of an agent's former capabilities are remembered, and as many of its former queue groups.
MAX_FORMER: Final = 1024
MAX_MATCHES: Final = 4096  # The cache of matches is emptied at this size.


class GroupQueue(Struct, frozen=True, omit_defaults=True, tag="queue"):
    """A queue group as a target: the topic pattern that its members have joined, and the queue's name."""

    pattern: str
    name: str
    # If another group seems to have replaced this one, but that is not certain yet, this is the other group's pattern.
    # The event is stored just in case, and is dropped once the replacement is confirmed.
    unless_replaced_by: str = ""
    # A publisher that is cut off from the mesh *holds* an extra copy of each event, for groups that it cannot know yet
    # (``durable/groups/held.py``). That copy lists the (pattern, name) of the queues that already have the event.
    except_for: tuple[tuple[str, str], ...] = ()


Target = Capability | GroupQueue


class AgentInstance(NamedTuple):
    """One registration of an agent id, in one process. The two numbers are 0 if only the node is known."""

    node_id: str
    incarnation: int = 0
    since_ms: int = 0


def are_interchangeable(node_id: str, other: str) -> bool:
    """Whether one program may get either of these two different names, depending on the order of the starts."""
    is_sibling = node_id != other and machine_of(node_id) == machine_of(other)
    return is_sibling and has_generated_name(node_id) and has_generated_name(other)


class AddressMatcher:
    """Compares an address with the agent that has an id now.

    The agent must have the capability or be in the queue group, its node must be the one that the sender named, and the
    policy must allow it to serve. An agent that has dropped a capability or left a queue group still finishes its
    backlog, so it counts as having them.
    """

    def __init__(self, runtime: NodeRuntime, registry: Registry) -> None:
        self._node_id = runtime.node_id
        self._access = runtime.access
        self._registry = registry
        # Each local agent that has dropped something has a record here, with all that it has ever served.
        self._ever_served: dict[int, AgentRecord] = {}
        self._matches: BoundedCache[tuple[object, ...], AgentInstance] = BoundedCache(MAX_MATCHES)

    def own_agent_changed(self, previous: AgentRecord, current: AgentRecord | None) -> None:
        """Remember what an agent of this node has dropped. ``current`` is None if the agent was closed."""
        if current is None:
            self._ever_served.pop(previous.agent_id, None)
        elif (previous.capabilities, previous.queues) != (current.capabilities, current.queues):
            earlier = self._ever_served.get(previous.agent_id, previous)
            capabilities = tuple(dict.fromkeys((*previous.capabilities, *earlier.capabilities)))
            queues = tuple(dict.fromkeys((*previous.queues, *earlier.queues)))
            self._ever_served[previous.agent_id] = replace(
                previous, capabilities=capabilities[:MAX_FORMER], queues=queues[:MAX_FORMER]
            )

    def mesh_changed(self) -> None:
        """Call this when the mesh, its agents or its policy have changed."""
        self._matches.clear()

    def match(self, agent_id: int, target: Target, chosen: AgentInstance | None = None) -> AgentInstance | None:
        """Return the agent that has this id, if it may get messages for ``target``. ``chosen`` has served it before."""
        # The strategy and the routing key play no part.
        key = (agent_id, target.name, target.node) if isinstance(target, Capability) else (agent_id, target)
        if key in self._matches:
            return self._matches[key]
        is_local = agent_id in self._registry.agents_of(self._node_id)
        node_id = self._node_id if is_local else self._registry.home_of(agent_id)
        if node_id is None:
            return None
        agent = self._registry.agents_of(node_id)[agent_id]
        instance = AgentInstance(node_id, self._registry.incarnation_of(node_id), agent.since_ms)
        is_serving = _serves(agent, target)
        was_chosen = chosen in (instance, AgentInstance(node_id))
        if not (is_serving or was_chosen) or not self._is_allowed(node_id, agent, target):
            return None
        if is_serving:
            self._matches.put(key, instance)
        return instance

    def matches_own(self, agent_id: int, target: Target) -> bool:
        """Whether an agent of this node may get messages for ``target``. Only this node knows what it has dropped."""
        has_served = agent_id in self._ever_served and _serves(self._ever_served[agent_id], target)
        chosen = AgentInstance(self._node_id) if has_served else None
        return self.match(agent_id, target, chosen) is not None

    def _is_allowed(self, node_id: str, agent: AgentRecord, target: Target) -> bool:
        if isinstance(target, GroupQueue):
            # A deploy may have changed the group's pattern, and the policy with it.
            patterns = _patterns_for(agent, target) or [target.pattern]
            # ``may`` returns None if it cannot decide yet, which is not a refusal.
            return any(self._access.may(node_id, Act.SUBSCRIBE, each, agent.agent_id) is not False for each in patterns)
        name = target.node
        is_named = name is None or name in names_of(node_id) or are_interchangeable(name, node_id)
        return is_named and self._access.may_offer(node_id, target.name)


def _serves(agent: AgentRecord, target: Target) -> bool:
    if isinstance(target, GroupQueue):
        return bool(_patterns_for(agent, target))
    return target.name in agent.capabilities


def _patterns_for(agent: AgentRecord, queue: GroupQueue) -> list[str]:
    """The patterns with which an agent is in a queue group, or in one that may have replaced it."""
    return [pattern for pattern, name in agent.queues if name == queue.name and overlaps(pattern, queue.pattern)]
