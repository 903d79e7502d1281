"""Messages between agents of one node: the next tick of the event loop delivers them, without encoding them.

Local messages have flow control too. An agent *holds* the bytes of its messages while they wait in its mailbox or are
being handled. When all agents together hold ``LOCAL_WINDOW_BYTES``, the *window* is full, and senders wait. A message
for a *lightly loaded* agent may still pass, so that a slow agent does not block the others.

The inherited ``budget_base`` is the free part of the window, capped at one frame's size, and ``budget`` is that minus
the messages that await delivery. A ``mailbox`` argument is the id of the receiving agent, or None for an answer.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from math import inf
from typing import Final

from msgspec import Struct

from zmesh.base.limits import FRAME_BYTES, RECORD_OVERHEAD_BYTES
from zmesh.base.model import MessagePriority
from zmesh.base.process.timers import TimerGroup
from zmesh.errors import MessageFailed, NetworkError
from zmesh.messaging.links.dispatcher import MAILBOX_KINDS, RecordDispatcher
from zmesh.messaging.links.receipts import check_refused
from zmesh.messaging.mailboxes.handlers import OVERDRAWN
from zmesh.messaging.outbox import Label, Origin, Outbox, Route
from zmesh.messaging.protocol.control_codec import ControlMessage, OutcomeReport
from zmesh.messaging.protocol.frames import Kind, RecordGroup
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.runtime import NodeRuntime
from zmesh.messaging.waiters import AckWaiters

HIGH: Final = int(MessagePriority.HIGH)
# Once this many bytes are waiting or being handled, senders must wait for the handlers.
LOCAL_WINDOW_BYTES: Final = 1024 * 1024
# An agent that holds less than this still gets messages while other agents hold the whole window.
LIGHT_LOAD_BYTES: Final = LOCAL_WINDOW_BYTES // 4


class _Account(Struct, eq=False):
    """Counts the bytes that one agent holds. The agent's mailbox calls ``release`` when messages are finished."""

    outbox: LocalOutbox
    agent_id: int
    size: int = 0

    def release(self, size: int) -> None:
        self.outbox.take_back(self, size)


class LocalOutbox(Outbox):
    """Delivers to this node's own mailboxes, in the order of sending, from a callback of the loop.

    A message is never delivered from within the sender's own call. Otherwise, a handler that sends would recurse, and
    the receiving handler would run inside the sender's task.
    """

    __slots__ = (
        "_accounts",
        "_dispatcher",
        "_first_undelivered",
        "_held_bytes",
        "_receipts",
        "_runtime",
        "_waiting_for",
    )

    def __init__(self, runtime: NodeRuntime, dispatcher: RecordDispatcher) -> None:
        prefix = f"{runtime.node_id}:{runtime.incarnation:x}:{runtime.node_id}:"
        super().__init__(runtime.loop, LOCAL_WINDOW_BYTES, Origin(runtime.node_id, prefix, clock=runtime.clock), prefix)
        self.origin.outbox = self
        self._runtime = runtime
        self._dispatcher = dispatcher
        self._first_undelivered = 1
        self._held_bytes = 0
        self._accounts: dict[int, _Account] = {}  # Only the agents that hold credit have an account.
        self._waiting_for: Counter[int | None] = Counter()  # Counts the waiting senders for each receiving agent.
        self._receipts = AckWaiters(runtime.loop)
        dispatcher.mailboxes.handlers.turn_scheduler.local = self
        runtime.timers.add(self._handle_timeout, groups=TimerGroup.RARE)

    # -- delivery ------------------------------------------------------------------------------------------------------

    def flush_soonest(self) -> None:
        """Deliver in the next tick of the loop: a handler must not run inside its sender's call."""
        self.schedule_flush()

    def flush(self) -> None:
        """Do nothing: the next tick of the loop delivers all records."""

    def schedule_flush(self) -> None:
        """Deliver all records in the next tick of the loop."""
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._call_soon(self._dispatch)

    flush_later = schedule_flush

    def want_ack(self) -> None:
        """Do nothing: a record counts as acknowledged as soon as it is delivered."""

    def _dispatch(self) -> None:
        """Deliver the pending records to their agents, and recalculate the room for further ones."""
        self._flush_scheduled = False
        record_groups = self.take_record_groups()
        if self._runtime.send_meter.is_on:
            self._runtime.send_meter.count_records(record_groups)
        number = self._first_undelivered
        timestamp = self._runtime.wall_ms()
        # Update this before any handler runs. A handler may send further records, which belong to the next delivery.
        self._first_undelivered = self.next_record
        self._runtime.statistics.messages_sent += self._first_undelivered - number
        began_at = self._runtime.clock()
        for record_group, first in _urgent_first(record_groups, number):
            if record_group.ttl_ms and len(record_groups) > 1:
                # The handlers of earlier groups may have blocked.
                _reduce_ttl(record_group, self._runtime.clock() - began_at)
            # Each message is charged the average size of its group's messages.
            credit_bytes = sum(map(len, record_group.payloads)) // len(record_group.payloads) + RECORD_OVERHEAD_BYTES
            account = self._accounts.get(record_group.to_agent) or _Account(self, record_group.to_agent)
            # ``held`` is the number of messages that are still queued or being handled when ``deliver`` returns.
            # Delivering may release the credit of other messages, so count only afterwards.
            held = self._dispatcher.deliver(self, record_group, first, timestamp, credit_bytes, account)
            if held:
                self._add_held_bytes(account, credit_bytes * held)
        timers = self._runtime.timers
        if not (timers.woken | timers.woken_later) & TimerGroup.MESSAGES:
            timers.wake_later(TimerGroup.MESSAGES)

        # ``refill`` marks the outbox as empty. ``update_credit`` then sets the actual room, and wakes waiting senders.
        self.refill(LOCAL_WINDOW_BYTES)
        self.update_credit(LOCAL_WINDOW_BYTES - self._held_bytes)
        self._receipts.acknowledge(self._first_undelivered)
        if self._waiting_for:
            self._wake_senders_to_light_agents()

    def charge_wait(self, below: int, wait_s: float) -> None:
        """Reduce the TTLs of the pending messages with numbers under ``below``, because a handler has delayed them.

        Requests are left to their requesters' timers.
        """
        self.end_record_group()  # Later messages must not share a reduced TTL.
        end = self._first_undelivered
        for record_group in self.record_groups:
            end += len(record_group.payloads)
            if end <= below and record_group.kind is Kind.MESSAGE:
                _reduce_ttl(record_group, wait_s)

    @property
    def unacknowledged(self) -> int:
        """Records that the next tick of the loop delivers."""
        return self.next_record - self._first_undelivered

    # -- sending -------------------------------------------------------------------------------------------------------

    def send_answer(self, route: Route, payload: bytes, correlation: int, priority: int) -> None:
        """Add an answer of any size up to ``max_message_bytes``."""
        if self.reject_if_too_large(route, len(payload), correlation, self._runtime.max_message_bytes):
            return
        self.append(route, payload, correlation)

    async def send_large(
        self, route: Route, payload: bytes, label: Label | None = None, correlation: int | None = None
    ) -> int:
        """Add a record of any size: there are no frames here. Pass a copy of a route that has a TTL."""
        began = self._runtime.clock()
        await self.wait_for_room(len(payload), route.priority, route.mailbox)
        # An answer has no mailbox, and its ``ttl_ms`` is a load.
        if route.ttl_ms and route.mailbox is not None:
            route.ttl_ms = max(1, route.ttl_ms - int((self._runtime.clock() - began) * 1000))
        if label is not None:
            return self.append_labelled(route, payload, label)
        return self.append(route, payload, correlation)

    async def wait_for_room(
        self, size: int, priority: int = MessagePriority.NORMAL, mailbox: int | None = None
    ) -> None:
        """Wait until there is room for a message of ``size`` bytes.

        A handler must not simply wait, because its own agent may be what fills the window. It may therefore *overdraw*
        the window by one message. Before it overdraws again, it waits until that message has been handled. Urgent
        messages skip this wait.
        """
        last_overdrawn = OVERDRAWN.get()
        if self.budget > 0:
            return
        if last_overdrawn is None:  # The variable is set only in handlers.
            await self._wait_in_queue(size, priority, mailbox)
            return

        # ``last_overdrawn`` is the number of this handler's last message without room, or 0 if this is its first.
        self.check_open()
        if last_overdrawn and priority < HIGH:
            with suppress(MessageFailed):
                await self.handled(last_overdrawn)
        # End the record group, so that the caller's record gets the number ``next_record``. Otherwise, a request could
        # join a group of earlier requests, and get a different number.
        self.end_record_group()
        OVERDRAWN.set(self.next_record)

    async def _wait_in_queue(self, size: int, priority: int, mailbox: int | None) -> None:
        self._waiting_for[mailbox] += 1
        self._runtime.timers.wake()
        try:
            await super().wait_for_room(size, priority, mailbox)
        finally:
            self._waiting_for[mailbox] -= 1
            if not self._waiting_for[mailbox]:
                del self._waiting_for[mailbox]

    async def send_item(self, route: Route, payload: bytes, correlation: int) -> None:
        """Add an item at once. The stream has its own credit, and its request may hold all the room there is."""
        self.check_open()
        self.append(route, payload, correlation)

    # -- receipts ------------------------------------------------------------------------------------------------------

    def is_acknowledged(self, number: int) -> bool:
        """Whether the record has been delivered to its agent."""
        return number < self._first_undelivered

    async def acknowledged(self, number: int) -> None:
        """Wait until the record has been delivered."""
        if number >= self._first_undelivered:
            self.check_open()
            await self._receipts.wait(number)
        check_refused(self, number)

    def is_sent(self, number: int) -> bool:
        """Whether the record has been delivered. Within a node, sending and delivering are the same step."""
        return number < self._first_undelivered

    async def sent(self, number: int) -> None:
        """Wait until the record has been delivered."""
        await self.acknowledged(number)

    def send_control(self, control: ControlMessage) -> None:
        """Dispatch the control message on this node itself."""
        self._dispatcher.deliver_control(self, control)

    def send_behind_messages(self, control: ControlMessage) -> None:
        """Dispatch the control message in the next tick, after the delivery that is already scheduled."""
        self._call_soon(self.send_control, control)

    def request_outcome(self, number: int) -> None:
        """Report the outcome to the receipt, once the record has been delivered."""
        delivery_status = self._dispatcher.delivery_status

        def on_outcome(outcome: str, detail: str) -> None:
            delivery_status.receive_outcome(self, OutcomeReport(number, outcome, detail))

        def ask() -> None:
            self._dispatcher.outcome_reporter.watch(self.origin, number, on_outcome)

        if number < self._first_undelivered:
            ask()
        else:
            # ``_dispatch`` is already scheduled, so it runs first.
            self._call_soon(ask)

    async def handled(self, number: int) -> None:
        """Wait until a handler has returned. Raises ``MessageFailed``."""
        await self._dispatcher.delivery_status.handled(self, number)

    @property
    def received_below(self) -> int:
        """All records numbered below this have been delivered."""
        return self._first_undelivered

    # -- flow control --------------------------------------------------------------------------------------------------

    def may_pass(self, mailbox: int | None, *, is_woken: bool) -> bool:
        """Whether a message to a lightly loaded agent may be sent although other agents have filled the window.

        ``wait_with_ticket`` asks this when there is no budget. If the window is not full, the answer is no, because the
        next delivery renews the budget anyway. ``is_woken`` says that the caller has already waited for its turn.
        """
        # A new sender must not overtake others that wait for the same agent. The count includes the caller itself.
        is_next = is_woken or self._waiting_for[mailbox] == 1
        if not (is_next and self._is_lightly_loaded(mailbox)):
            return False
        is_window_full = self.budget_base <= 0
        return is_window_full and self.pending_bytes < FRAME_BYTES

    def _is_lightly_loaded(self, agent_id: int | None) -> bool:
        if agent_id is None:
            return False
        account = self._accounts.get(agent_id)
        return account is None or account.size < LIGHT_LOAD_BYTES

    def _handle_timeout(self, now: float) -> float:
        """While senders wait, poll for agents that have become lightly loaded. Returns when to call this again."""
        self._wake_senders_to_light_agents()
        return now if self._waiting_for else inf

    def _wake_senders_to_light_agents(self) -> None:
        """While the window is full, wake the senders to lightly loaded agents, for up to one frame of messages."""
        if self.budget_base > 0 or not self.waiters:
            return
        lightly_loaded = {agent_id for agent_id in self._waiting_for if self._is_lightly_loaded(agent_id)}
        lightly_loaded.difference_update(self.full_mailboxes)
        if not lightly_loaded:
            return
        room = FRAME_BYTES - self.pending_bytes
        passing = []
        for waiter in self.waiters:
            if room <= 0:
                break
            if waiter.mailbox in lightly_loaded and not waiter.is_over():
                passing.append(waiter)
                room -= waiter.size + RECORD_OVERHEAD_BYTES
        for waiter in passing:
            self.waiters.discard(waiter.priority, waiter)
            waiter.future.set_result(None)

    def credit_wanted(self) -> None:
        """Do nothing: the next delivery makes room, or the handlers that hold messages do."""

    def take_back(self, account: _Account, size: int) -> None:
        """Take back ``size`` bytes from a handler or a queue."""
        self._add_held_bytes(account, -size)
        self.update_credit(LOCAL_WINDOW_BYTES - self._held_bytes)

    def _add_held_bytes(self, account: _Account, size: int) -> None:
        self._held_bytes += size
        account.size += size
        if account.size:
            self._accounts[account.agent_id] = account
        elif self._accounts.get(account.agent_id) is account:
            del self._accounts[account.agent_id]

    def close(self, error: NetworkError) -> None:
        """Drop and count what is not delivered, because the node leaves."""
        super().close(error)
        lost = self.unacknowledged
        first = self._first_undelivered
        kinds = {record_group.kind for record_group in self.take_record_groups()}
        if lost:
            # The caller of a request gets an exception.
            warns = Kind.MESSAGE in kinds
            self._runtime.losses.record(
                LossCause.AGENT_CLOSED, self.receipt_prefix, first, lost, detail=str(error), warns=warns
            )
        self._receipts.fail(error)
        self._dispatcher.end_session(self, error)


def _reduce_ttl(record_group: RecordGroup, wait_s: float) -> None:
    if record_group.ttl_ms and record_group.kind in MAILBOX_KINDS:
        # A negative TTL has expired, but 0 means no limit.
        record_group.ttl_ms = record_group.ttl_ms - int(wait_s * 1000) or -1


def _urgent_first(record_groups: list[RecordGroup], number: int) -> list[tuple[RecordGroup, int]]:
    """Return (record group, first record number) pairs, urgent groups first. The numbering starts at ``number``."""
    urgent = []
    others = []
    for record_group in record_groups:
        if record_group.priority >= HIGH:
            urgent.append((record_group, number))
        else:
            others.append((record_group, number))
        number += len(record_group.payloads)
    return urgent + others
