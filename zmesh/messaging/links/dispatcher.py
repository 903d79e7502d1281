"""The dispatcher of all incoming records, from peers and from this node itself: each goes to the receiver of its kind.

A receiver knows the sender of a record: ``outbox.origin.node_id`` is the name that the sender's key belongs to.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from zmesh.errors import NetworkError, PeerLost, Refused
from zmesh.messaging.context import NodeRuntime, unsealed
from zmesh.messaging.links.access_check import ABOUT_REQUESTS, MessageGate
from zmesh.messaging.links.receipts import DeliveryStatus
from zmesh.messaging.losses import Undeliverable
from zmesh.messaging.mailboxes.batches import FREE, Batch, Creditor
from zmesh.messaging.mailboxes.mailbox import Mailboxes
from zmesh.messaging.outbox import (
    FullMailboxes,
    Outbox,
    of_own_traces,
    of_trace,
    queued_messages,
    received_messages,
    stream_messages,
)
from zmesh.messaging.pending_requests import REFUSED, Requests
from zmesh.messaging.protocol.frames import (
    SEALED,
    AskOutcome,
    Kind,
    NodeNote,
    OutcomeNote,
    PaceNote,
    RefusalNote,
    Run,
    TopicNote,
    decode_node_note,
)
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.tracing import NO_TRACE, OWN_TRACES
from zmesh.security.crypto.sealing import purpose_of_message

# Looked up once: they are on the hot path.
REPLY, FAILURE, REQUEST = Kind.REPLY, Kind.FAILURE, Kind.REQUEST
STREAM, QUEUED = Kind.STREAM, Kind.QUEUED

# Processes a run from an outbox. The third argument is the credit, in bytes, that each record has used. Returns how
# many of the records still hold their credit, which the ``Creditor`` gets back later.
RecordReceiver = Callable[[Outbox, Run, int, Creditor], int]
# Processes the named node's notes about topics, and the published frames that it sends again.
TopicNotesReceiver = Callable[[str, list[TopicNote], list[bytes]], None]


class RecordDispatcher:
    """Hands records to agents, to open requests, and to the components that have registered for a kind."""

    def __init__(self, runtime: NodeRuntime, mailboxes: Mailboxes, requests: Requests) -> None:
        self._runtime = runtime
        self._clock = runtime.clock
        self.mailboxes = mailboxes
        self.requests = requests
        self.full_mailboxes = FullMailboxes()
        # Called with a node, an error, and the record number below which its replies are lost (None: all of them).
        self.on_session_lost: list[Callable[[str, NetworkError, int | None], None]] = []
        self._undeliverable = Undeliverable(runtime.node_id, runtime.losses)
        self._admitted = runtime.access.admitted
        self._gate = MessageGate(runtime, self._undeliverable, self._deliver_to_agent)
        self.delivery_status = DeliveryStatus(runtime, mailboxes, self._gate)
        self._receivers: list[RecordReceiver] = [self._drop] * (max(Kind) + 1)  # by kind
        self._note_receivers: dict[type[NodeNote], Callable[[Outbox, Any], None]] = {}
        self._topic_notes: TopicNotesReceiver | None = None
        self.register(requests.receive_items, Kind.ITEM, Kind.PROGRESS)
        self.register(mailboxes.handlers.deliver, Kind.CANCEL, Kind.CREDIT, Kind.WATCH)
        self.register(self._receive_notes, Kind.NODE_NOTE)
        self.register_note(AskOutcome, self.delivery_status.asked)
        self.register_note(OutcomeNote, self.delivery_status.receive_outcome)
        self.register_note(RefusalNote, self.delivery_status.refused)
        self.register_note(PaceNote, self.full_mailboxes.receive_note)

    def deliver(self, outbox: Outbox, run: Run, first: int, timestamp: int, share: int, creditor: Creditor) -> int:
        """Dispatch a run whose first record is numbered ``first``.

        Answers go to ``outbox``. Returns how many of the records are still held, with ``share`` bytes of credit each,
        which ``creditor`` gets back later.
        """
        kind = run.kind
        if kind >= REPLY and kind is not STREAM and kind is not QUEUED:
            if kind <= FAILURE:
                self.requests.deliver(outbox, run, first, timestamp)
                return 0
            if kind in ABOUT_REQUESTS and (held := self._gate.follow(outbox, run, first, timestamp, share, creditor)):
                return held
            return self._receivers[kind](outbox, run, share, creditor)
        if (outbox.origin.node_id, run.from_agent, run.to_agent) not in self._admitted or kind is QUEUED:
            waiting = self._gate.check(outbox, run, first, timestamp, share, creditor)
            if waiting is not None:
                return waiting
        return self._deliver_to_agent(outbox, run, first, timestamp, share, creditor)

    def _deliver_to_agent(
        self, outbox: Outbox, run: Run, first: int, timestamp: int, share: int, creditor: Creditor
    ) -> int:
        kind = run.kind
        if kind > REQUEST and kind in ABOUT_REQUESTS:  # these records have waited behind their requests
            return self._receivers[kind](outbox, run, share, creditor)
        mailbox = self.mailboxes.get(run.to_agent)
        origin = outbox.origin
        length = len(run.payloads)
        if mailbox is None:
            self._undeliverable.take(outbox, run, first)
            return 0
        if run.message_type >= SEALED:
            purpose = purpose_of_message(run.from_agent, run.to_agent)
            try:
                run.payloads = unsealed(self._runtime, outbox.origin.node_id, run.payloads, purpose)
            except Refused as error:
                text = f"a sealed message cannot be opened: {error}"
                self._undeliverable.refuse(outbox, run, first, LossCause.REFUSED, REFUSED, text)
                return 0
        make = received_messages if kind <= REQUEST else queued_messages if kind is QUEUED else stream_messages
        messages = make(run, first, timestamp, origin)
        answers_to = outbox if kind is REQUEST or kind is STREAM else None
        deadline = self._clock() + run.ttl_ms / 1000 if run.ttl_ms else None
        end = first + length
        batch = Batch(messages, length, creditor, answers_to, share, deadline, False, origin, first, end, run.priority)
        batch.is_stream, batch.is_of_link = kind is STREAM, origin.node_id != self._runtime.node_id
        batch.trace = NO_TRACE
        if trace := getattr(run, "trace", None):
            self._runtime.tracing.follow()
            if parents := getattr(run, "parents", None):
                batch.messages, batch.trace = of_own_traces(messages, parents), OWN_TRACES
            else:
                batch.messages, batch.trace = of_trace(messages, trace), trace
        if mailbox.drops and not batch.is_of_link:
            batch.creditor = FREE
        return mailbox.deliver(batch)

    def deliver_topic_notes(self, node_id: str, notes: list[TopicNote], repairs: list[bytes]) -> None:
        """Dispatch a node's notes about topics, and the published frames that it sends again."""
        if self._topic_notes is not None:
            self._topic_notes(node_id, notes, repairs)

    def deliver_note(self, outbox: Outbox, note: NodeNote) -> None:
        """Dispatch a note from the node at the other end of ``outbox``."""
        self._note_receivers[type(note)](outbox, note)

    def _receive_notes(self, outbox: Outbox, run: Run, _share: int, _creditor: Creditor) -> int:
        for note in [decode_node_note(payload) for payload in run.payloads]:
            self.deliver_note(outbox, note)
        return 0

    def _drop(self, _outbox: Outbox, run: Run, _share: int, _creditor: Creditor) -> int:
        if run.kind <= Kind.POST_NOTE:  # durable messages for a node that keeps none: their sender still has them
            self._runtime.statistics.dropped_posted += len(run.payloads)
        return 0

    # -- registration --------------------------------------------------------------------------------------------------

    def register(self, receive: RecordReceiver, *kinds: Kind) -> None:
        """Send records of these kinds to a component: durable messages, broadcast trees, shared state."""
        for kind in kinds:
            self._receivers[kind] = receive

    def unregister(self, *kinds: Kind) -> None:
        """Drop records of these kinds from now on."""
        self.register(self._drop, *kinds)

    def register_note(self, kind: type[NodeNote], receive: Callable[[Outbox, Any], None]) -> None:
        """Send notes of this type to a component."""
        self._note_receivers[kind] = receive

    def register_topic_notes(self, receive: TopicNotesReceiver) -> None:
        """Send the notes of peers about topics to the groups of this node."""
        self._topic_notes = receive

    # -- the end of a session ------------------------------------------------------------------------------------------

    def end_session(self, outbox: Outbox, error: NetworkError) -> None:
        """Fail everything that waits for the other end of ``outbox``, because the session is over."""
        self.requests.fail(outbox, error)
        self.delivery_status.fail(outbox, error)
        self.full_mailboxes.fail(outbox, error)
        for callback in self.on_session_lost:
            callback(outbox.origin.node_id, error, None)

    def peer_forgot(self, outbox: Outbox, below: int) -> None:
        """Stop waiting for answers that the peer has lost with its session: those to the records ``below`` a number."""
        reason = (
            f"node {outbox.origin.node_id} has given up its session with this node, which it could not reach for long; "
            "whether it acted on the request is unknown"
        )
        self.requests.fail_below(outbox, below, PeerLost(reason))
        self.delivery_status.ask_again(outbox)
        self.full_mailboxes.forget(outbox)
        for callback in self.on_session_lost:
            callback(outbox.origin.node_id, PeerLost(reason), below)
