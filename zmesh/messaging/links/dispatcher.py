"""Passes each incoming record, from a peer or from this node itself, to the component that handles its kind.

A *record* is one numbered message, request, reply or control message. Records arrive in *record groups*, which share a
header. Their ``Kind`` decides where they go:

    MESSAGE, REQUEST, STREAM, QUEUED   the access check, and then the receiving agent's mailbox
    REPLY, FAILURE                     the open request that they answer
    INTERLEAVED                        ``InterleavedDelivery``, because the messages are for several agents
    CANCEL, CREDIT, WATCH              the request that they refer to (``ABOUT_REQUESTS``), once it is authorized
    all others                         the component that has called ``register`` for the kind

Each method's ``outbox`` is the send buffer that leads back to the sender's node.
Components can trust ``outbox.origin.node_id`` as the record's sender, because the connection has authenticated it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from zmesh.base.process.timers import TimerGroup
from zmesh.errors import NetworkError, PeerLost, Refused
from zmesh.messaging.links.access_check import ABOUT_REQUESTS, MessageAccessCheck
from zmesh.messaging.links.receipts import DeliveryStatus, OutcomeReporter
from zmesh.messaging.links.work_returns import WorkReturns
from zmesh.messaging.losses import Undeliverable
from zmesh.messaging.mailboxes.batches import UNMETERED, Batch, CreditWindow
from zmesh.messaging.mailboxes.full_mailboxes import FullMailboxes
from zmesh.messaging.mailboxes.interleaved import InterleavedDelivery
from zmesh.messaging.mailboxes.table import Mailboxes
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.pending_requests import REFUSED, OpenRequests
from zmesh.messaging.protocol.control_codec import (
    AllowanceUpdate,
    AskOutcome,
    AskWaiting,
    ControlMessage,
    OutcomeReport,
    RecallWork,
    RefusalReport,
    ReturnVerdict,
    decode_control,
)
from zmesh.messaging.protocol.frames import SEALED, Kind, RecordGroup, TopicControl
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.received import of_own_traces, of_trace, queued_messages, received_messages, stream_messages
from zmesh.messaging.runtime import NodeRuntime
from zmesh.messaging.socket_waits import SHORT_TTL_MS
from zmesh.messaging.tracing import NO_TRACE, OWN_TRACES
from zmesh.security.crypto.sealing import purpose_of_message
from zmesh.security.crypto.session_keys import SessionKeyCache

# These enum members are looked up once, because the hot path uses them.
REQUEST = Kind.REQUEST
STREAM = Kind.STREAM
QUEUED = Kind.QUEUED
INTERLEAVED = Kind.INTERLEAVED

MAILBOX_KINDS = frozenset((Kind.MESSAGE, Kind.REQUEST, Kind.STREAM, Kind.QUEUED))
ANSWER_KINDS = frozenset((Kind.REPLY, Kind.FAILURE))
# An incoming record wakes the node's periodic checks, because it may have given them work. To save CPU time, these
# frequent kinds wake only the group of checks that they affect. Other kinds wake all groups.
WOKEN_BY_KIND = {
    Kind.STATE: TimerGroup.STATE,
    Kind.ITEM: TimerGroup.MESSAGES,
    Kind.UNICAST: TimerGroup.TOPICS,
    Kind.DURABLE_BATCH: TimerGroup.MESSAGES,
    Kind.DURABLE_ACK: TimerGroup.MESSAGES,
}

# This callback handles a group of records, and returns how many are still in progress. The ``int`` argument is the
# credit per record, in bytes. When a record finishes later, its credit must be released to the ``CreditWindow``.
RecordReceiver = Callable[[Outbox, RecordGroup, int, CreditWindow], int]
# This callback takes a peer's node id, a list of topic control messages, and a list of retransmitted frames.
TopicControlReceiver = Callable[[str, list[TopicControl], list[bytes]], None]


class RecordDispatcher:
    """Routes each incoming record to the component that handles it.

    Messages and requests are authorized, and then go to an agent's mailbox. Replies go to the requests that await them.
    Other records go to the component that has registered for their ``Kind``.

    Each component reports how many records it is still processing. The sender gets the credit for those records back
    only when they are finished, which provides backpressure. For example, three messages of 100 bytes arrive, and the
    handler finishes one at once. ``deliver`` returns 2, so its caller gives back 100 bytes. The mailbox releases the
    other 200 to ``credit_window`` as it handles those messages.
    """

    def __init__(self, runtime: NodeRuntime, mailboxes: Mailboxes, requests: OpenRequests) -> None:
        self._runtime = runtime
        self._clock = runtime.clock
        self.mailboxes = mailboxes
        self.requests = requests
        self.full_mailboxes = FullMailboxes(runtime.timers)
        # Each callback is called as ``callback(node_id, error, below)`` when a session is lost. It should fail the
        # requests to that node whose record number is less than ``below``, or all of them if ``below`` is None.
        self.on_session_lost: list[Callable[[str, NetworkError, int | None], None]] = []
        self._undeliverable = Undeliverable(runtime.node_id, runtime.losses)
        self._session_keys = None if runtime.sealer is None else SessionKeyCache(runtime.sealer)
        self._admitted = runtime.access.admitted
        self._access_check = MessageAccessCheck(runtime, mailboxes, self._undeliverable, self._deliver_to_agent)
        self._interleaved = InterleavedDelivery(runtime, mailboxes, self.deliver)
        self.outcome_reporter = OutcomeReporter(runtime, mailboxes, self._access_check)
        self.delivery_status = DeliveryStatus(runtime, self.outcome_reporter)
        work_returns = WorkReturns(runtime.losses, mailboxes, self._access_check)
        self._receivers_by_kind: list[RecordReceiver] = [self._drop] * (max(Kind) + 1)
        self._control_receivers: dict[type[ControlMessage], Callable[[Outbox, Any], None]] = {}
        self._topic_controls: TopicControlReceiver | None = None
        self.register(requests.receive_items, Kind.ITEM, Kind.PROGRESS)
        self.register(mailboxes.request_control.deliver, Kind.CANCEL, Kind.CREDIT, Kind.WATCH)
        self.register(self._receive_controls, Kind.CONTROL)
        self.register_control(AskOutcome, self.outcome_reporter.asked)
        self.register_control(OutcomeReport, self.delivery_status.receive_outcome)
        self.register_control(RefusalReport, self.delivery_status.refused)
        self.register_control(AllowanceUpdate, self.full_mailboxes.receive_control)
        self.register_control(AskWaiting, work_returns.report_waiting)
        self.register_control(RecallWork, work_returns.give_back)
        self.register_control(ReturnVerdict, runtime.losses.returns.receive_verdict)

    # -- dispatching ---------------------------------------------------------------------------------------------------

    def deliver(
        self,
        outbox: Outbox,
        record_group: RecordGroup,
        first: int,
        timestamp: int,
        credit_bytes: int,
        credit_window: CreditWindow,
    ) -> int:
        """Dispatch a record group whose first record is numbered ``first``. Replies are sent through ``outbox``.

        Returns how many records are still queued or being handled. Each of those records releases ``credit_bytes`` to
        ``credit_window`` when it finishes.
        """
        kind = record_group.kind
        if kind in MAILBOX_KINDS:
            # ``_admitted`` caches the policy's decisions. Those for a queue group also depend on the topic.
            path = outbox.origin.node_id, record_group.from_agent, record_group.to_agent
            if path not in self._admitted or kind is QUEUED:
                # None means "allowed". Otherwise the check has refused or queued the records, and says how many wait.
                waiting = self._access_check.check(outbox, record_group, first, timestamp, credit_bytes, credit_window)
                if waiting is not None:
                    return waiting
            return self._deliver_to_agent(outbox, record_group, first, timestamp, credit_bytes, credit_window)

        if kind in ANSWER_KINDS:
            self.requests.deliver(outbox, record_group, first, timestamp)
            return 0

        if kind is INTERLEAVED:
            return self._interleaved.deliver(outbox, record_group, first, timestamp, credit_bytes, credit_window)

        if kind in ABOUT_REQUESTS and not self._access_check.is_empty:
            # If the request still awaits authorization, these records must wait behind it.
            waiting = self._access_check.check(outbox, record_group, first, timestamp, credit_bytes, credit_window)
            if waiting is not None:
                return waiting
        self._runtime.timers.wake(WOKEN_BY_KIND.get(kind, TimerGroup.ALL))
        return self._receivers_by_kind[kind](outbox, record_group, credit_bytes, credit_window)

    def _deliver_to_agent(  # noqa: C901  # Splitting this hot path would add calls.
        self,
        outbox: Outbox,
        record_group: RecordGroup,
        first: int,
        timestamp: int,
        credit_bytes: int,
        credit_window: CreditWindow,
    ) -> int:
        """Turn authorized records into a batch of messages, and pass it to its mailbox. See ``deliver``."""
        kind = record_group.kind
        # When the access check delays a request, it also delays the CANCEL, CREDIT and WATCH records that follow, and
        # later passes them all to this method. Those three kinds have their own handlers, and bypass the mailbox.
        if kind in ABOUT_REQUESTS:
            return self._receivers_by_kind[kind](outbox, record_group, credit_bytes, credit_window)

        mailbox = self.mailboxes.get(record_group.to_agent)
        origin = outbox.origin
        length = len(record_group.payloads)
        if mailbox is None:
            self._undeliverable.drop_for_unknown_agent(outbox, record_group, first)
            return 0
        # The sender adds ``SEALED`` to the type of a message that is encrypted end to end.
        if record_group.message_type >= SEALED:
            try:
                record_group.payloads = self._decrypt(origin.node_id, record_group)
            except Refused as error:
                text = f"cannot decrypt a sealed message: {error}"
                self._undeliverable.refuse(outbox, record_group, first, LossCause.REFUSED, REFUSED, text)
                return 0

        # Build the batch. It creates its message objects lazily, as the mailbox takes them.
        if kind is QUEUED:
            messages = queued_messages(record_group, first, timestamp, origin)
        elif kind is STREAM:
            messages = stream_messages(record_group, first, timestamp, origin)
        else:
            messages = received_messages(record_group, first, timestamp, origin)
        reply_to = outbox if kind is REQUEST or kind is STREAM else None
        deadline = None
        if ttl_ms := record_group.ttl_ms:
            deadline = self._clock() + ttl_ms / 1000
            if ttl_ms < SHORT_TTL_MS and origin.node_id != self._runtime.node_id:
                self._runtime.socket_waits.watch(ttl_ms)
        end = first + length
        batch = Batch(
            messages,
            length,
            credit_window,
            reply_to,
            credit_bytes,
            deadline,
            False,  # The messages are not durable.
            origin,
            first,
            end,
            record_group.priority,
        )
        batch.is_stream = kind is STREAM
        # Messages from another node arrive over a link, and use that link's credit.
        batch.uses_link_credit = origin.node_id != self._runtime.node_id
        batch.is_job_work = record_group.is_job_work

        # Only some classes of record groups have trace headers: one set for all messages, or a parent for each.
        batch.trace = NO_TRACE
        if trace := getattr(record_group, "trace", None):
            self._runtime.tracing.follow(trace)
            if parents := getattr(record_group, "parents", None):
                batch.messages = of_own_traces(messages, parents)
                batch.trace = OWN_TRACES
            else:
                batch.messages = of_trace(messages, trace)
                batch.trace = trace

        # A local sender need not wait for a mailbox that drops messages when it is full.
        if mailbox.drops and not batch.uses_link_credit:
            batch.credit_window = UNMETERED
        return mailbox.deliver(batch)

    def _decrypt(self, sender: str, record_group: RecordGroup) -> list[bytes]:
        if self._session_keys is None:
            raise Refused("this node has no keys for end-to-end encryption")
        purpose = purpose_of_message(record_group.from_agent, record_group.to_agent)
        return self._session_keys.open(sender, record_group.payloads, purpose)

    def deliver_topic_controls(self, node_id: str, controls: list[TopicControl], repairs: list[bytes]) -> None:
        """Dispatch a peer's topic control messages and its retransmitted frames (``repairs``)."""
        if self._topic_controls is not None:
            self._runtime.timers.wake_later(TimerGroup.TOPICS)
            self._topic_controls(node_id, controls, repairs)

    def deliver_control(self, outbox: Outbox, control: ControlMessage) -> None:
        """Dispatch a control message from the node at the other end of ``outbox``."""
        self._control_receivers[type(control)](outbox, control)

    def _receive_controls(
        self, outbox: Outbox, record_group: RecordGroup, _credit_bytes: int, _credit_window: CreditWindow
    ) -> int:
        # Decode all payloads first, so that none takes effect if one is malformed.
        for control in [decode_control(payload) for payload in record_group.payloads]:
            self.deliver_control(outbox, control)
        return 0

    def _drop(
        self, _outbox: Outbox, record_group: RecordGroup, _credit_bytes: int, _credit_window: CreditWindow
    ) -> int:
        """Drop records for which no component has registered, as on a node without durable messaging.

        Durable records are counted in ``dropped_posted``. They are not lost, because the sender keeps them.
        """
        if record_group.kind in (Kind.DURABLE_BATCH, Kind.DURABLE_ACK):
            self._runtime.statistics.dropped_posted += len(record_group.payloads)
        return 0

    # -- registration --------------------------------------------------------------------------------------------------

    def register(self, receive: RecordReceiver, *kinds: Kind) -> None:
        """Register ``receive`` as the handler for incoming records of these kinds."""
        for kind in kinds:
            self._receivers_by_kind[kind] = receive

    def unregister(self, *kinds: Kind) -> None:
        """Drop records of these kinds from now on."""
        self.register(self._drop, *kinds)

    def register_control(self, kind: type[ControlMessage], receive: Callable[[Outbox, Any], None]) -> None:
        """Register ``receive`` as the handler for incoming control messages of this type."""
        self._control_receivers[kind] = receive

    def register_topic_controls(self, receive: TopicControlReceiver) -> None:
        """Set the component that receives the topic control messages of peers."""
        self._topic_controls = receive

    # -- the end of a session ------------------------------------------------------------------------------------------

    def end_session(self, outbox: Outbox, error: NetworkError) -> None:
        """Fail all operations that are waiting for a peer whose session has ended. ``outbox`` identifies the peer."""
        self.requests.fail(outbox, error)
        self.delivery_status.fail(outbox, error)
        self.full_mailboxes.fail(outbox, error)
        self._runtime.losses.returns.end_session(outbox)
        for callback in self.on_session_lost:
            callback(outbox.origin.node_id, error, None)

    def peer_forgot(self, outbox: Outbox, below: int) -> None:
        """Fail the requests with a record number less than ``below``.

        The peer has closed the session in which it received those requests, so it will never reply to them.
        """
        reason = (
            f"node {outbox.origin.node_id} closed its session with this node after a long disconnection; the request "
            "may or may not have been processed"
        )
        self.requests.fail_below(outbox, below, PeerLost(reason))
        self.delivery_status.ask_again(outbox)
        self._runtime.losses.returns.end_session(outbox)
        self.full_mailboxes.forget(outbox)
        for callback in self.on_session_lost:
            callback(outbox.origin.node_id, PeerLost(reason), below)
