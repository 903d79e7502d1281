"""Reports the stored messages that wait for an absent or stuck agent, as problems in ``zmesh doctor``.

A *work item* is a durable message that any of several agents may handle. Its *target* is the capability or queue group
that it was sent to, and other messages have none.
"""

from __future__ import annotations

from collections.abc import Container
from itertools import islice
from math import inf
from typing import Final, NamedTuple

import msgspec

from zmesh.base.config import nearest
from zmesh.base.incidents import IncidentKind
from zmesh.base.model import Capability, is_worker_node
from zmesh.base.records import Pin
from zmesh.messaging.durable.groups.backlogs import MAX_NAMED
from zmesh.messaging.durable.locator import (
    HELD,
    Address,
    AgentLocator,
    decode_target,
    is_queue,
    waiting_id,
)
from zmesh.messaging.durable.outbox.sender import DurableOutbox
from zmesh.messaging.durable.receiver import DurableInbox
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.routes.addresses import GroupQueue
from zmesh.messaging.runtime import NodeRuntime

WAITING_S: Final = 15.0  # Waiting this long for an absent agent is reported. A restart takes less time.
# A handler is reported if it is silent for this long while messages wait. The limit is high, because work can be slow.
STUCK_S: Final = 120.0
WAITING_CHECK_S: Final = 2.0


class WaitingSample(NamedTuple):
    """What waits for one agent."""

    first_spans: list[StoredSpan]
    message_count: int  # This includes the messages beyond ``first_spans``.


class AbsentAgentReporter:
    """Tells the operator when stored messages have long been waiting for an agent that is absent or stuck.

    Each such agent is a *problem* in ``zmesh doctor`` while the wait lasts. A problem's *source* identifies it.
    """

    def __init__(self, runtime: NodeRuntime, locator: AgentLocator, inbox: DurableInbox, outbox: DurableOutbox) -> None:
        self._incidents = runtime.incidents
        self._access = runtime.access
        self._node_id = runtime.node_id
        self._locator = locator
        self._inbox = inbox
        self._outbox = outbox
        # Maps each absent agent to the time since which messages have waited for it.
        self._absent_since: dict[int, float] = {}
        # These are the sources of the open problems about absent agents.
        self._open_sources: list[str] = []
        self._stuck_agents = StuckAgentReporter(runtime, inbox)
        # The last result of ``_find_waiting``, and the state of the journal for which it was computed.
        self._found: dict[int, WaitingSample] = {}
        self._searched_state: object = None
        self._check_at = 0.0

    def handle_timeout(self, now: float) -> float:
        """Open and close the problems about waiting messages. Returns when to call this again."""
        if now < self._check_at:
            return self._check_at
        self._check_at = now + WAITING_CHECK_S
        # If an agent's messages are moving to its new node, that node reports a move that is stuck.
        absent_in_inbox = dict.fromkeys(
            agent for agent in self._inbox.machine.unserved() if not self._locator.inbox_successor(self._node_id, agent)
        )
        # ``HELD`` is no agent, but the address of spare copies of events, for queue groups that are not known yet.
        absent_in_outbox = [agent for agent in self._outbox.absent_receivers() if agent != HELD]
        self._absent_since = {
            agent: self._absent_since.get(agent, now) for agent in (*absent_in_inbox, *absent_in_outbox)
        }
        overdue = {agent for agent, since in self._absent_since.items() if now - since >= WAITING_S}

        # The search looks at every message, so it is repeated only if these agents or the numbers of spans change.
        state = overdue, len(self._inbox.spans.by_row), len(self._outbox.all_stored())
        if state != self._searched_state:
            self._searched_state = state
            self._found = self._find_waiting(
                overdue.intersection(absent_in_inbox), overdue.intersection(absent_in_outbox)
            )
        if overdue or self._open_sources:
            self._report_absent(self._found_with_backlogs(overdue), absent_in_inbox)
        self._stuck_agents.update(now)
        return self._check_at if self._absent_since or self._inbox.has_unfinished else inf

    def _find_waiting(self, received: set[int], unsent: set[int]) -> dict[int, WaitingSample]:
        """Map each agent to its first few waiting spans, and the total number of its waiting messages.

        The inbox is searched for the agents in ``received``, and the outbox for those in ``unsent``. Copies for the
        individual members of a group are left out, because they expire.
        """
        waiting: dict[int, list[StoredSpan]] = {}
        if received:
            for span in self._inbox.spans.by_row.values():
                is_expiring_copy = span.group and not span.target and span.expires_ms
                if span.to_agent in received and not is_expiring_copy:
                    waiting.setdefault(span.to_agent, []).append(span)
        if unsent:
            for span in self._outbox.all_stored():
                is_member_copy = span.group and not span.target
                if span.to_agent in unsent and not is_member_copy:
                    waiting.setdefault(span.to_agent, []).append(span)
        # ``senders`` has one entry per message.
        return {
            agent: WaitingSample(_sample_of(spans), sum(len(span.senders) - span.ended_out_of_order for span in spans))
            for agent, spans in waiting.items()
        }

    def _found_with_backlogs(self, overdue: set[int]) -> dict[int, WaitingSample]:
        """Return the last search's result, plus the overdue backlogs.

        A backlog waits in the outbox under a made-up agent id, the *address* of its queue group or capability.
        """
        waiting = dict(self._found)
        for (address, _), backlog in self._outbox.backlogs.all.items():
            if address in overdue:
                spans, count = waiting.get(address, (backlog.oldest, 0))
                waiting[address] = WaitingSample(spans, count + backlog.count)
        return waiting

    def _report_absent(self, waiting: dict[int, WaitingSample], absent_in_inbox: Container[int]) -> None:
        """End the problems that are solved, and begin or update the others."""
        agents_by_source: dict[str, list[int]] = {}
        for agent, (spans, _) in waiting.items():
            agents_by_source.setdefault(_source(agent, spans[0]), []).append(agent)
        for source in self._open_sources:
            if source not in agents_by_source:
                self._incidents.end(IncidentKind.MESSAGES_WAITING, source=source)
        self._open_sources = list(agents_by_source)
        for source, agents in agents_by_source.items():
            # A queue group's backlog shares its source with the members, and only a member can show the cause.
            agent = next(filter(self._locator.is_in_maintenance, agents), agents[-1])
            spans, _ = waiting[agent]
            total = sum(count for _, count in (waiting[each] for each in agents))
            reason = self._explain(agent, spans, total, is_in_inbox=agent in absent_in_inbox)
            self._incidents.begin(IncidentKind.MESSAGES_WAITING, source=source, reason=reason)

    def _explain(self, agent: int, spans: list[StoredSpan], count: int, *, is_in_inbox: bool) -> str:
        """Say what waits, and why. An agent that is only cut off must not be started a second time."""
        addresses = dict.fromkeys(span.address for span in spans)
        receivers = " or ".join(_describe_receiver(agent, address) for address in addresses)
        if not is_in_inbox:
            if self._locator.is_in_maintenance(agent):
                waiting = _describe_wait(agent, spans, count, "is in maintenance")
                return f"{waiting}: start {receivers}, or end the maintenance"
            homes = self._locator.silent_receivers(spans[0])
            if homes:
                waiting = _describe_wait(agent, spans, count, f"is on the unreachable node {_node_list(homes)}")
                return f"{waiting}: check the power and the network of that machine, and that its program is not hung"

        remedy = f"start {receivers}"
        remedy += self._where_to_start(spans, is_in_inbox=is_in_inbox) + _hint_at_capability(spans[0], self._locator)
        silent = self._locator.silent_nodes()
        if silent and not is_in_inbox:
            waiting = _describe_wait(agent, spans, count, "is not on any reachable node")
            return f"{waiting}: if it runs on {_node_list(silent)}, restore the connection; otherwise {remedy}"
        return f"{_describe_wait(agent, spans, count, 'is not running')}: {remedy}"

    def _where_to_start(self, spans: list[StoredSpan], *, is_in_inbox: bool) -> str:
        """Return an addition to the advice if the missing agent must run on this node, and otherwise ""."""
        # Under a policy, this node may lack the right to pass on messages that another node has sent.
        has_foreign_work = any((span.from_node and span.target) or span.origin for span in spans)
        if self._access.enforced_or_observed is not None and has_foreign_work:
            return ", on this node (unless the policy allows this node to forward such messages)"
        if is_in_inbox and not all(span.target for span in spans):
            if not is_worker_node(self._node_id):
                return ", on this node or another one of its machine"
            return ", on this node (messages that it has received for an id do not move to another node)"
        return ""


class StuckAgentReporter:
    """Keeps one problem open for each agent whose messages have waited behind a silent handler for ``STUCK_S``."""

    def __init__(self, runtime: NodeRuntime, inbox: DurableInbox) -> None:
        self._incidents = runtime.incidents
        self._names = runtime.agent_names
        self._inbox = inbox
        self._open_sources: list[str] = []

    def update(self, now: float) -> None:
        stuck = {
            f"durable messages for {self._names.of(agent)}": (
                f"durable messages are queued behind message {message_id}, on which {self._names.of(agent)} has "
                f"reported no progress for {silent_s:.0f} s: add a timeout to the handler, call 'await "
                "message.progress()' during long work, or start reading the agent's messages"
            )
            for agent, message_id, silent_s in self._inbox.stalled_agents(now, STUCK_S)
        }
        for source in self._open_sources:
            if source not in stuck:
                self._incidents.end(IncidentKind.HANDLERS_STUCK, source=source)
        self._open_sources = list(stuck)
        for source, reason in stuck.items():
            self._incidents.begin(IncidentKind.HANDLERS_STUCK, source=source, reason=reason)


def describe_receivers(spans: list[StoredSpan], locator: AgentLocator) -> str:
    """Name the first few receivers that some spans wait for, and end with a hint about the first capability."""
    receivers = dict.fromkeys(_describe_receiver(span.to_agent, span.address) for span in spans)
    hints = (_hint_at_capability(span, locator) for span in spans)
    return " or ".join(islice(receivers, MAX_NAMED)) + next(filter(None, hints), "")


def _hint_at_capability(span: StoredSpan, locator: AgentLocator) -> str:
    """Return an addition to the advice if a capability may be misspelled, or its agents take no work."""
    try:
        target = decode_target(span.target)
    except msgspec.DecodeError:  # The messages have no target.
        return ""
    if not isinstance(target, Capability):
        return ""
    offered = locator.offered_capabilities()
    if target.name not in offered:
        return nearest(target.name, offered) if offered else ""
    return "; 'zmesh agents' shows those that have it, but are unhealthy, in maintenance or out of reach"


def _sample_of(spans: list[StoredSpan]) -> list[StoredSpan]:
    """Return the first few spans, and one that is addressed to the agent's id, because no other agent can take that."""
    for_id = (span for span in spans[MAX_NAMED:] if not span.address)
    return [*spans[:MAX_NAMED], *islice(for_id, 1)]


def _source(agent: int, span: StoredSpan) -> str:
    """Return the source of a problem. An address is described by name, because its ``waiting_id`` is only a hash."""
    if agent == waiting_id(span.address) or is_queue(span.target):
        return _describe_receiver(agent, span.address)
    return str(agent)


def _describe_wait(agent: int, spans: list[StoredSpan], count: int, state: str) -> str:
    ids = list(islice((message_id for span in spans for message_id in span.given_ids or span.ids()), MAX_NAMED))
    if count > MAX_NAMED:
        ids.append("...")
    receiver = f"agent {agent}"
    if agent == waiting_id(spans[0].address):
        receiver = "their queue group" if is_queue(spans[0].target) else "their receiver"
    elif is_queue(spans[0].target):
        receiver = "their subscriber"
    return f"durable messages on this node are waiting for {receiver}, which {state} ({count:,}: {', '.join(ids)})"


def _node_list(names: list[str]) -> str:
    listed = " or ".join(names[:MAX_NAMED])
    return listed if len(names) <= MAX_NAMED else f"{listed} or {len(names) - MAX_NAMED:,} more"


def _describe_receiver(agent: int, address: Address) -> str:
    if isinstance(address, Pin):
        where = "" if address.node is None else f" on {address.node!r}"
        return f"an agent with the id {address.agent_id} and the capability {address.capability!r}{where}"
    try:
        target = decode_target(address)
    except msgspec.DecodeError:  # The address is "" if the message was addressed to an agent id.
        return f"an agent with the id {agent}"
    if isinstance(target, GroupQueue):
        return f"a subscriber in the queue group {target.name!r} of group {target.pattern!r}"
    where = "" if target.node is None else f" on {target.node!r}"
    return f"an agent with the capability {target.name!r}{where}"
