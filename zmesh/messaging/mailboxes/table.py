"""The table of all mailboxes of a node, and the periodic work that concerns them all."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from math import inf
from typing import Any, Final

from zmesh.base.agent_names import name_of
from zmesh.base.incidents import IncidentKind
from zmesh.base.model import Overflow
from zmesh.base.process.timers import TimerGroup
from zmesh.messaging.mailboxes.batches import Batch
from zmesh.messaging.mailboxes.handlers import (
    OWNER,
    Handler,
    HandlerOwner,
)
from zmesh.messaging.mailboxes.mailbox import Mailbox
from zmesh.messaging.mailboxes.request_control import RequestControl
from zmesh.messaging.mailboxes.running import RunningHandlers
from zmesh.messaging.outbox import Origin, ReceivedMessage
from zmesh.messaging.runtime import NodeRuntime
from zmesh.security.policy.enforcer import RefusalCause, explain_refused_message
from zmesh.security.policy.rules import EVERYONE, Act

# A sender is *unknown* while it is not in the registry. After a policy change, the check of such a sender's permissions
# is retried for this long. The registry normally learns of an agent within 1 s, or 3 s in a large mesh.
UNKNOWN_S: Final = 5.0
RECHECK_POLICY_S: Final = 0.25
# ``wait_for_turns`` polls at this interval. An event would slow down every handler.
TURNS_POLL_S: Final = 0.002
SWEEP_INTERVAL_S: Final = 0.1
# Sweeps become rarer with many busy mailboxes, so that they take a bounded share of the node's time.
SWEEP_INTERVAL_PER_BUSY_MAILBOX_S: Final = 2e-3
# ``search`` names at most this many agents that have one event.
MAX_PLACES: Final = 5

_SenderId = tuple[str, int]  # A node id and an agent id identify a sender.


class Mailboxes(dict[int, Mailbox]):
    """The mailboxes of this node, by agent id, and what they share: buffer space and the running handlers.

    A periodic sweep drops expired messages and reports agents whose handlers are stuck. When the policy changes,
    waiting messages are authorized again.

    Periodic work never visits an idle agent. A mailbox adds its id to ``NodeRuntime.active_agents`` with each message
    or failure, and ``busy`` removes the id when the mailbox has nothing left to do.
    """

    def __init__(self, runtime: NodeRuntime) -> None:
        super().__init__()
        self._runtime = runtime
        self.handlers = RunningHandlers(runtime)
        self.request_control = RequestControl(self, self.handlers)
        self._latest_policy_pass: _PolicyPass | None = None
        self._sweep_at = 0.0
        self._stuck_agents: dict[str, None] = {}
        # These agents were active since the last call of ``take_used``.
        self._used_agents: dict[int, None] = {}
        runtime.timers.add(self._apply_policy, groups=TimerGroup.RARE)
        runtime.timers.add(self._sweep)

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
        self._runtime.timers.wake()
        mailbox = Mailbox(agent_id, handler, concurrency, limit, overflow, self._runtime, self.handlers, takes_views)
        self[agent_id] = mailbox
        return mailbox

    def busy(self) -> list[Mailbox]:
        """Return the mailboxes that have a suspended handler, or that need a sweep."""
        active_agents = self._runtime.active_agents
        if not active_agents:
            return []
        self._used_agents |= active_agents
        mailboxes = filter(None, map(self.get, active_agents))
        busy = [mailbox for mailbox in mailboxes if mailbox.running or mailbox.needs_sweep]
        active_agents.clear()
        active_agents.update({mailbox.agent_id: None for mailbox in busy})
        return busy

    def take_used(self) -> list[Mailbox]:
        """Return the mailboxes that were busy, or had a message or a failure, since the previous call."""
        used_agents = self._used_agents | self._runtime.active_agents
        self._used_agents = {}
        return [self[agent_id] for agent_id in used_agents if agent_id in self]

    async def wait_for_turns(self, mailbox: Mailbox) -> None:
        """Wait until a handler that blocks the event loop has begun the messages that are in its backlog now."""
        end = mailbox.delivered
        while mailbox.is_waiting_for_turn and mailbox.delivered - mailbox.queued < end:  # noqa: ASYNC110  # no event
            await asyncio.sleep(TURNS_POLL_S)

    async def stop_handlers(self, sparing: asyncio.Task[Any] | None) -> None:
        """Stop starting handlers, and cancel the running handlers. The task ``sparing`` is not cancelled."""
        for mailbox in self.values():
            mailbox.pause()
        await self.handlers.close(sparing)

    def sending(self, agent_id: int) -> AbstractContextManager[None]:
        """Return the context in which an agent's send must wait for room, so that its own mailbox can overfill."""
        return self[agent_id].overfill if agent_id in self else nullcontext()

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
            return self._in_handler(work.agent_id)
        last_started = self.handlers.last_started_agent
        if last_started is not None and last_started in self and self[last_started].is_starting(origin, number):
            return f"next in line for the handler of {self._runtime.agent_names.of(last_started)}"
        if (batch := self.handlers.waiting.find(origin, number)) is not None:
            return self._in_mailbox(batch)
        return ""

    def search(self, message_id: str) -> str:
        """Like ``location_of``, for the id of a message that is not durable. An event can be in several places."""
        for mailbox in self.values():
            # A handler's thread may have taken messages that are still in the backlog.
            mailbox.end_prefetch()
        places = [
            self._in_handler(call.agent_id)
            for call in self.handlers.calls()
            if call.message.message_id == message_id and not call.message.is_durable
        ]
        for mailbox in self.values():
            for batch in mailbox.backlog:
                if not batch.is_durable and any(message.message_id == message_id for message in batch.peek()):
                    places.append(self._in_mailbox(batch))
        return "; ".join(places[:MAX_PLACES])

    def _in_handler(self, agent_id: int) -> str:
        text = f"being handled by {self._runtime.agent_names.of(agent_id)}"
        return text if agent_id in self else f"{text}, which is closed"

    def _in_mailbox(self, batch: Batch) -> str:
        queued = self[batch.agent_id].backlog.load if batch.agent_id in self else batch.left
        return f"in the mailbox of {self._runtime.agent_names.of(batch.agent_id)} (queue length: {queued})"

    def _sweep(self, now: float) -> float:
        """Drop expired messages, and report the agents that are stuck. Returns the time of the next sweep."""
        if now < self._sweep_at:
            return self._sweep_at
        incidents = self._runtime.incidents
        stuck_before = self._stuck_agents
        self._stuck_agents = {}
        busy_mailboxes = [mailbox for mailbox in self.busy() if mailbox.needs_sweep]
        self._sweep_at = now + max(SWEEP_INTERVAL_S, len(busy_mailboxes) * SWEEP_INTERVAL_PER_BUSY_MAILBOX_S)
        for mailbox in busy_mailboxes:
            waited_s = mailbox.sweep(now)
            if waited_s >= mailbox.stuck_after_s:
                self._stuck_agents[name_of(mailbox)] = None
                reason = _describe_stuck(mailbox, waited_s)
                incidents.begin(IncidentKind.HANDLERS_STUCK, source=name_of(mailbox), reason=reason)
        for name in stuck_before:
            if name not in self._stuck_agents:
                incidents.end(IncidentKind.HANDLERS_STUCK, source=name)
        return self._sweep_at if busy_mailboxes else inf

    def policy_changed(self) -> None:
        """Apply a new access policy to the queued messages and the open streams."""
        now = self._runtime.clock()
        give_up_at = now + self._runtime.with_min_wait(UNKNOWN_S)
        self._runtime.timers.wake()
        self._run_policy_pass(now, give_up_at, only_senders=None)

    def _apply_policy(self, now: float) -> float:
        """Check the senders that the latest pass did not know, if that is due. Returns the time of the next pass."""
        latest = self._latest_policy_pass
        if latest is None:
            return inf
        if now < latest.repeat_at:
            return latest.repeat_at
        return self._run_policy_pass(now, latest.give_up_at, only_senders=latest.unknown_senders)

    def _run_policy_pass(self, now: float, give_up_at: float, only_senders: Container[_SenderId] | None) -> float:
        """End the streams and drop the queued messages that the policy forbids. Returns the time of the next pass."""
        policy_pass = self._latest_policy_pass = _PolicyPass(self._runtime, now, give_up_at, only_senders)
        self.handlers.refuse(policy_pass.keeps_stream, self._runtime.access.explain_ended)
        self._refuse_queued(policy_pass.refusal_of_queued)
        return policy_pass.repeat_at

    def standing_changed(self) -> None:
        """Drop the queued messages of machines that are revoked now."""
        if self._runtime.access.standing.may_exclude_anyone():
            self._refuse_queued(self._revocation_of)

    def _revocation_of(self, _mailbox: Mailbox, message: ReceivedMessage) -> str:
        access = self._runtime.access
        node_id = message.sender_node or ""
        revocation = access.standing.revocation_of(node_id, message.timestamp)
        if revocation is None:
            return ""
        what = f"publish {message.group}" if message.group else f"send agent {message.to_agent}"
        access.count_refusal(node_id, what, 1, cause=RefusalCause.REVOKED)
        return revocation.reason

    def _refuse_queued(self, refusal_of: Callable[[Mailbox, ReceivedMessage], str]) -> None:
        for mailbox in self.values():
            # A handler's thread may be reading ahead in the backlog, and must stop before the backlog changes.
            mailbox.end_prefetch()
            mailbox.backlog.refuse(partial(refusal_of, mailbox))


class _PolicyPass:
    """Decides which open streams and queued messages survive a policy change, during one pass over them.

    The first pass checks every sender. A sender cannot be checked until the registry lists it, so a pass collects its
    ``unknown_senders``, and another pass at ``repeat_at`` checks only those. A pass at or after ``give_up_at`` is the
    last one.
    """

    def __init__(
        self, runtime: NodeRuntime, now: float, give_up_at: float, only_senders: Container[_SenderId] | None
    ) -> None:
        self._access = runtime.access
        self._now = now
        self._only_senders = only_senders
        self._is_last = now >= give_up_at
        # Access is *suspended* while a required audit log cannot be written.
        self._keeps_unknown_streams = not self._is_last or self._access.is_suspended
        self.give_up_at = give_up_at
        self.unknown_senders: dict[_SenderId, None] = {}
        self.repeat_at = inf

    def keeps_stream(self, request: ReceivedMessage) -> bool:
        """Whether a stream may continue. That of an unknown sender continues until the last pass."""
        verdict = self._authorize_or_defer(request)
        return self._keeps_unknown_streams if verdict is None else verdict

    def refusal_of_queued(self, mailbox: Mailbox, message: ReceivedMessage) -> str:
        """Why a message must go, or "". An agent may send and close, so an unknown one is judged by its machine."""
        node_id = message.sender_node or ""
        verdict = self._authorize_or_defer(message)
        if verdict is None:
            verdict = self._access.may_any_agent_send(node_id, message.to_agent, message.group)
        if verdict and self._may_receive(mailbox, message):
            return ""
        if message.group is None and message.to_agent is not None:
            return explain_refused_message(node_id, message.to_agent)
        if message.group is None:
            return self._access.explain(node_id, Act.SEND, EVERYONE)
        return self._access.explain_message(node_id, message.from_agent, mailbox.agent_id, message.group)

    def _may_receive(self, mailbox: Mailbox, message: ReceivedMessage) -> bool:
        """Whether the subscriber may still get an event. One without a handler can read those that have arrived."""
        # Of all published messages, only those for a member of a queue group name their receiver.
        member = message.to_agent
        if message.group is None or (member is None and not mailbox.has_handler):
            return True
        return self._access.may_receive(message.sender_node or "", message.group, member)

    def _authorize_or_defer(self, message: ReceivedMessage) -> bool | None:
        """Return the policy's verdict. If the sender is unknown, return None, and note it for any further pass."""
        node_id = message.sender_node or ""
        sender = (node_id, message.from_agent)
        if self._only_senders is not None and sender not in self._only_senders:
            return True
        if message.group is None and message.to_agent is not None:
            verdict = self._access.may_send(node_id, message.from_agent, message.to_agent)
        else:
            verdict = self._access.may_publish(node_id, message.group, message.from_agent)
        if verdict is None and not self._is_last:
            self.unknown_senders[sender] = None
            self.repeat_at = self._now + RECHECK_POLICY_S
        return verdict


def _describe_stuck(mailbox: Mailbox, waited_s: float) -> str:
    """Return the text of the incident about an agent whose handlers do not return."""
    if mailbox.subscriber:
        return (
            f"{mailbox.subscriber} has not finished an event for {waited_s:.0f} s (events waiting: "
            f"{mailbox.queued:,}): add a timeout to what it waits for, or restart its process"
        )
    return (
        f"{name_of(mailbox)} is at its concurrency limit ({mailbox.running}), and no handler has returned "
        f"for {waited_s:.0f} s while messages are queued: add a timeout to the handler, or raise its concurrency"
    )
