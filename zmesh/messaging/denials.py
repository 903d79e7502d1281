"""``Denials``: pauses, reports and resumes whatever the policy forbids this node to serve.

For example, the mesh's policy may forbid this node to offer a capability, or to subscribe to a topic. The agent is not
closed for that. Its service or subscription is *paused*: it gets no work until a later policy allows it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, MutableMapping
from typing import Final, NamedTuple

from zmesh.base.model import ECHO
from zmesh.errors import Refused
from zmesh.messaging.groups.memberships import Memberships
from zmesh.messaging.runtime import NodeRuntime
from zmesh.registry.registry import Registry
from zmesh.security.policy.enforcer import PausedWatches
from zmesh.security.policy.rules import Act, subscription_act

# An agent that has withdrawn its capabilities has this key in its metadata (docs/spec/14-functions.md).
DENIED_KEY: Final = "zmesh.denied"


class PendingJoin(NamedTuple):
    """A subscription's options that decide which right it needs, and the function that starts it."""

    queue: str | None
    is_blocking: bool
    start: Callable[[], Awaitable[None]]

    @property
    def act(self) -> Act:
        return subscription_act(self.queue, is_blocking=self.is_blocking)


def mark_denied(metadata: MutableMapping[str, str], name: str, reason: str) -> None:
    """Record in an agent's metadata why the agent does not offer ``name``. An empty ``reason`` removes the record.

    This is needed when callers cannot find the violated rule from the agent's capabilities, because the rule concerns
    an actor's class or a token.
    """
    denial = f"{name}\n{reason}"
    if reason and metadata.get(DENIED_KEY) != denial:
        metadata[DENIED_KEY] = denial
    elif not reason and DENIED_KEY in metadata:
        del metadata[DENIED_KEY]


class Denials:
    """Compares what the agents of this node serve with what the policy allows. Used on the event loop's thread.

    A forbidden service or subscription gets no work, because callers and publishers skip it. ``zmesh doctor`` shows it
    as a problem until it is allowed again or closed. The list of problems is computed from the agents' records and
    group memberships. It therefore covers every kind of agent, and does not depend on whether the agent or the policy
    came first.
    """

    def __init__(self, runtime: NodeRuntime, registry: Registry, memberships: Memberships) -> None:
        self._runtime = runtime
        self._access = runtime.access
        self._registry = registry
        self._memberships = memberships
        self._pauses = PausedWatches(runtime.incidents)
        # The keys are the (agent id, topic) of each forbidden subscription.
        self._waiting: dict[tuple[int, str], PendingJoin] = {}

    async def join_when_allowed(self, agent_id: int, topic: str, join: PendingJoin) -> None:
        """Start a subscription now. If the policy forbids it, return at once, and start it later."""
        try:
            await join.start()
        except Refused:
            # If the policy allows the subscription, the refusal has another cause, and waiting would not help.
            if self._access.allows(join.act, topic, agent_id):
                raise
            self._waiting[agent_id, topic] = join
            self.reconcile()

    def leave(self, agent_id: int, topic: str) -> None:
        """Record that an agent has left a topic, or no longer waits to join it."""
        self._waiting.pop((agent_id, topic), None)
        if self._pauses:
            self.reconcile()

    def reconcile(self) -> None:
        """Join the subscriptions that are allowed now, and update the list of problems.

        Call this when the policy or an agent of this node has changed.
        """
        if self._access.enforced_or_observed is None and not self._pauses:
            return
        self._join_allowed()
        denied = dict([*self._denied_services(), *self._denied_subscriptions()])
        self._pauses.end_all_but(denied)
        for description, reason in denied.items():
            # The description is both the key of the pause and its text.
            self._pauses.begin(description, description, reason)

    def _join_allowed(self) -> None:
        """Start the waiting subscriptions that the policy allows now, and drop those of closed agents."""
        agents = self._registry.agents_of(self._runtime.node_id)
        for (agent_id, topic), join in list(self._waiting.items()):
            if agent_id not in agents:
                del self._waiting[agent_id, topic]
            elif self._access.allows(join.act, topic, agent_id):
                del self._waiting[agent_id, topic]
                self._runtime.tasks.spawn(self.join_when_allowed(agent_id, topic, join), f"joining {topic}")

    def _denied_services(self) -> Iterator[tuple[str, str]]:
        """Yield (description, reason) for each service that the policy forbids."""
        access = self._access
        node_id = self._runtime.node_id
        for agent in self._registry.agents_of(node_id).values():
            for name in agent.capabilities:
                # Every zmesh-node has a built-in echo agent, which a policy need not mention.
                is_built_in = name == ECHO and "function" not in agent.metadata
                if not access.may_offer(node_id, name) and not is_built_in:
                    yield f"service {name}", access.explain(node_id, Act.OFFER, name)
            if DENIED_KEY in agent.metadata:
                name, _, reason = agent.metadata[DENIED_KEY].partition("\n")
                yield f"service {name}", reason

    def _denied_subscriptions(self) -> Iterator[tuple[str, str]]:
        """Yield (description, reason) for each joined or waiting subscription that the policy forbids."""
        access = self._access
        node_id = self._runtime.node_id
        # Publishers authorize the members of a queue group by agent, and other subscribers by node.
        for topic, member, _, queue in self._memberships.subscribers():
            act = subscription_act(queue)
            if not access.allows(act, topic, member if queue else None):
                yield f"membership in the group {topic}", access.explain(node_id, act, topic)
        for (agent_id, topic), join in self._waiting.items():
            if not access.allows(join.act, topic, agent_id):
                reason = access.explain_subscription(topic, agent_id, join.queue, is_blocking=join.is_blocking)
                yield f"membership in the group {topic}", reason


def why_denied(runtime: NodeRuntime, registry: Registry, name: str) -> str:
    """Explain why the policy forbids a worker to offer ``name``. Returns "" if no such worker is known.

    The explanation is for a caller that has found no worker.
    """
    if runtime.access.enforced is None:
        return ""
    for _, node_id in registry.table.index.offering(name):
        if not runtime.access.may_offer(node_id, name):
            return runtime.access.explain(node_id, Act.OFFER, name)
    actor_class, _, _ = name.rpartition(".")
    for record in registry.records_up():
        for agent in registry.agents_of(record.node_id).values():
            denied, _, reason = agent.metadata.get(DENIED_KEY, "").partition("\n")
            if reason and denied in (name, actor_class):
                return reason
    return ""
