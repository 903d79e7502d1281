"""The table of all mailboxes of a node, and the periodic work that concerns them all."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from math import inf
from typing import Any, Final

from zmesh.base.incidents import IncidentKind
from zmesh.base.model import Overflow
from zmesh.base.process.timers import TimerGroup
from zmesh.messaging.mailboxes.backlog import BufferedBytes, MailboxLimits
from zmesh.messaging.mailboxes.handlers import (
    OWNER,
    EagerStarter,
    Handler,
    HandlerOwner,
)
from zmesh.messaging.mailboxes.mailbox import (
    Mailbox,
)
from zmesh.messaging.mailboxes.request_control import RequestControl
from zmesh.messaging.mailboxes.running import RunningHandlers
from zmesh.messaging.outbox import Origin, ReceivedMessage
from zmesh.messaging.runtime import NodeRuntime

# A sender is *unknown* while it is not in the registry. After a policy change, the check of such a sender's permissions
# is retried for this long. The registry normally learns of an agent within 1 s, or 3 s in a large mesh.
UNKNOWN_S: Final = 5.0
RECHECK_POLICY_S: Final = 0.25
SWEEP_INTERVAL_S: Final = 0.1
SWEEP_DELAY_PER_MAILBOX_S: Final = 1e-4


class Mailboxes(dict[int, Mailbox]):
    """The mailboxes of this node, by agent id, and what they share: buffer space and the running handlers.

    A periodic sweep drops expired messages and reports agents whose handlers are stuck. When the policy changes,
    waiting messages are authorized again.
    """

    def __init__(self, runtime: NodeRuntime) -> None:
        super().__init__()
        self._runtime = runtime
        # These limit the messages that no longer use their sender's credit. ``buffered_bytes`` counts those that wait
        # in a mailbox, and ``in_flight`` those whose handlers are suspended.
        self.buffered_bytes = BufferedBytes(runtime.window_bytes)
        self.in_flight = BufferedBytes(runtime.window_bytes)
        self.handlers = RunningHandlers(EagerStarter(runtime.loop), runtime.clock, runtime.timers)
        self.request_control = RequestControl(self, self.handlers)
        # After a policy change, every sender's permissions are checked again. ``_undecided`` holds the (node id, agent
        # id) of each sender that still needs this check, or None for all senders. The next check runs at
        # ``_recheck_at``.
        self._recheck_at = self._recheck_until = inf
        self._undecided: dict[tuple[str, int], None] | None = None
        self._sweep_at = 0.0
        self._stuck_agents: dict[int, None] = {}
        runtime.timers.add(self._apply_policy, groups=TimerGroup.RARE)
        runtime.timers.add(self._sweep)

    def of_current_handler(self) -> Mailbox | None:
        """Return the mailbox whose handler is the caller, or has started the caller's task or thread."""
        owner = OWNER.get()
        if owner is None or owner.node is not self.handlers.starter.node:
            return None
        return self.get(owner.agent_id)

    @contextmanager
    def acting_for(self, agent_id: int) -> Iterator[None]:
        """Treat the caller as a handler of this agent, because it is the loop that reads the agent's messages."""
        token = OWNER.set(HandlerOwner(self.handlers.starter.node, agent_id))
        try:
            yield
        finally:
            OWNER.reset(token)

    def location_of(self, origin: Origin, number: int) -> str:
        """Describe where a message is queued or being handled. Returns "" if the message is not on this node."""
        if (work := self.handlers.find(origin, number)) is not None:
            agent_id = work.message.to_agent
            if agent_id not in self:
                return f"being handled by agent {agent_id}, which is closed"
            return f"being handled by agent {agent_id}"
        last_started = self.handlers.last_started_agent
        if last_started is not None and last_started in self and self[last_started].is_starting(origin, number):
            return f"next in line for the handler of agent {last_started}"
        # At most one waiting batch contains the message.
        for batch, _ in self.handlers.waiting.among(origin, range(number, number + 1)):
            queued = self[batch.agent_id].backlog.load if batch.agent_id in self else batch.left
            return f"in the mailbox of agent {batch.agent_id} (queue length: {queued})"
        return ""

    def _sweep(self, now: float) -> float:
        """Drop expired messages, and report the agents that are stuck. Returns the time of the next sweep."""
        if now < self._sweep_at:
            return self._sweep_at
        # Sweep less often if there are many mailboxes. A sweep of 10,000 mailboxes takes several milliseconds.
        self._sweep_at = now + SWEEP_INTERVAL_S + len(self) * SWEEP_DELAY_PER_MAILBOX_S
        incidents = self._runtime.incidents
        stuck_before = self._stuck_agents
        self._stuck_agents = {}
        busy_mailboxes = [
            mailbox
            for mailbox in self.values()
            if mailbox.backlog or (mailbox.subscriber and mailbox.is_subscriber_busy)
        ]
        for mailbox in busy_mailboxes:
            agent_id = mailbox.agent_id
            waited_s = mailbox.sweep(now)
            if waited_s >= mailbox.stuck_after_s:
                self._stuck_agents[agent_id] = None
                reason = _describe_stuck(mailbox, waited_s)
                incidents.begin(IncidentKind.HANDLERS_STUCK, source=f"agent {agent_id}", reason=reason)
        for agent_id in stuck_before:
            if agent_id not in self._stuck_agents:
                incidents.end(IncidentKind.HANDLERS_STUCK, source=f"agent {agent_id}")
        return self._sweep_at if busy_mailboxes else inf

    def open(
        self,
        agent_id: int,
        handler: Handler | None,
        concurrency: int,
        limit: int,
        overflow: Overflow,
        *,
        takes_views: bool = False,
    ) -> Mailbox:
        runtime = self._runtime
        runtime.timers.wake()
        mailbox = self[agent_id] = Mailbox(
            agent_id,
            handler,
            self.handlers,
            runtime.statistics,
            runtime.losses,
            concurrency,
            MailboxLimits(limit, overflow, self.buffered_bytes, self.in_flight),
            runtime.clock,
            runtime.tracing,
            runtime.max_message_bytes,
            takes_views=takes_views,
        )
        return mailbox

    async def stop_handlers(self, sparing: asyncio.Task[Any] | None) -> None:
        """Stop starting handlers, and cancel the running handlers. The task ``sparing`` is not cancelled."""
        for mailbox in self.values():
            mailbox.pause()
        await self.handlers.close(sparing)

    def policy_changed(self) -> None:
        """Apply a new access policy to the queued messages and the open streams."""
        now = self._runtime.clock()
        self._recheck_at = now
        self._recheck_until = now + self._runtime.with_min_wait(UNKNOWN_S)
        self._runtime.timers.wake()
        self._undecided = None
        self._apply_policy(now)

    def _apply_policy(self, now: float) -> float:
        """Apply the access policy to queued messages and open streams. Returns the time of the next check.

        A sender cannot be checked until the registry lists it. If the sender is still missing after ``UNKNOWN_S``, its
        streams are cancelled. Its queued messages are kept, because an authorized agent may send and then close.
        """
        if now < self._recheck_at:
            return self._recheck_at
        access = self._runtime.access
        is_last_check = now >= self._recheck_until
        senders_to_check = self._undecided
        undecided: dict[tuple[str, int], None] = {}
        self._recheck_at = inf
        self._undecided = undecided

        def is_allowed(message: ReceivedMessage, if_unknown: bool = True) -> bool:
            """Authorize a message. If its sender is unknown, schedule another check and return ``if_unknown``."""
            node_id = message.sender_node or ""
            to_agent = message.to_agent
            if senders_to_check is not None and (node_id, message.from_agent) not in senders_to_check:
                return True
            if message.group is None and to_agent is not None:
                verdict = access.may_send(node_id, message.from_agent, to_agent)
            else:
                verdict = access.may_publish(node_id, message.group, message.from_agent)
            if verdict is None and not is_last_check:
                undecided[node_id, message.from_agent] = None
                self._recheck_at = now + RECHECK_POLICY_S
            return if_unknown if verdict is None else verdict

        # Access is *suspended* while a required audit log cannot be written.
        keeps_unknown_streams = not is_last_check or access.is_suspended
        # Both ``refuse`` methods keep what ``is_allowed`` accepts, and end the rest.
        self.handlers.refuse(partial(is_allowed, if_unknown=keeps_unknown_streams), access.explain_ended)
        for mailbox in self.values():
            # A handler's thread may be reading ahead in the backlog, and must stop before the backlog changes.
            mailbox.end_prefetch()
            mailbox.backlog.refuse(is_allowed)
        return self._recheck_at


def _describe_stuck(mailbox: Mailbox, waited_s: float) -> str:
    """Return the text of the incident about an agent whose handlers do not return."""
    if mailbox.subscriber:
        return (
            f"{mailbox.subscriber} has not finished an event for {waited_s:.0f} s (events waiting: "
            f"{mailbox.queued:,}): add a timeout to what it waits for, or restart its process"
        )
    return (
        f"agent {mailbox.agent_id} is at its concurrency limit ({mailbox.running}), and no handler has returned "
        f"for {waited_s:.0f} s while messages are queued: add a timeout to the handler, or raise its concurrency"
    )
