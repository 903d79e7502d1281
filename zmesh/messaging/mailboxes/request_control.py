"""Cancellation, stream credit and keepalives, on the node that has received the request."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from zmesh.messaging.mailboxes.mailbox import Mailbox
from zmesh.messaging.mailboxes.running import RunningHandlers
from zmesh.messaging.outbox import Outbox, StreamState
from zmesh.messaging.protocol.frames import Kind, RecordGroup, decode_credit, decode_watch

CANCEL: Final = Kind.CANCEL
CREDIT: Final = Kind.CREDIT
MIN_PROGRESS_INTERVAL_S: Final = 0.02  # A requester cannot get keepalives more often than this.


class RequestControl:
    """Applies what a requester says about a request that it has already sent.

    A requester can cancel its request (CANCEL), allow more items of a stream (CREDIT), or ask for keepalives (WATCH).
    By then, the request is in one of three places: a handler is working on it, it waits in a backlog, or an
    ``async for`` loop has read it without answering yet. Each method looks for the request in those places.

    The ``outbox`` that carries replies to a peer also identifies that peer. A request is identified by
    ``outbox.origin`` and its record number. ``handlers.find`` looks it up among the running handlers,
    ``handlers.waiting.find`` among the batches in the backlogs, and ``mailbox.reader.unanswered`` has the rest.
    """

    def __init__(self, mailboxes: Mapping[int, Mailbox], handlers: RunningHandlers) -> None:
        self._mailboxes = mailboxes
        self._handlers = handlers

    def deliver(self, outbox: Outbox, record_group: RecordGroup, _credit_bytes: int, _credit_window: object) -> int:
        """Apply a peer's CANCEL, CREDIT or WATCH records to that peer's open requests.

        Returns the number of records that still use link credit, which is always 0. Raises ``ProtocolViolation`` if a
        record is invalid.
        """
        numbers = record_group.correlations or []  # These are the record numbers of the requests concerned.
        kind = record_group.kind
        if kind is CANCEL:
            self._cancel(outbox, record_group.to_agent, numbers)
            return 0
        for number, payload in zip(numbers, record_group.payloads, strict=True):
            stream_state = self._stream_state_of(outbox, record_group.to_agent, number)
            if kind is CREDIT:
                credit = decode_credit(payload)
                if stream_state is not None:
                    stream_state.granted(credit.items, credit.size)
            else:
                interval_s = max(decode_watch(payload) / 1000, MIN_PROGRESS_INTERVAL_S)
                if stream_state is not None:
                    stream_state.interval_s = interval_s
                    self._handlers.watch(self._handlers.find(outbox.origin, number))
        return 0

    def _cancel(self, outbox: Outbox, to_agent: int, numbers: list[int]) -> None:
        """Cancel the requests with these record numbers.

        CANCEL has a second use. If a member of a queue group stalls, the publisher cancels a one-way message. That
        takes back its waiting messages from this number on, so that it can give them to another member.
        """
        mailbox = self._mailboxes.get(to_agent)
        requests = numbers
        if mailbox is not None:
            one_way = [number for number in numbers if self._is_one_way(outbox, number)]
            if one_way:
                mailbox.return_queued(outbox.origin, min(one_way))
                requests = [number for number in numbers if number not in one_way]

        without_handler: dict[int, None] = {}
        for number in requests:
            call = self._handlers.find(outbox.origin, number)
            if call is None:
                without_handler[number] = None
            else:
                self._handlers.cancel(call)
        if without_handler and mailbox is not None:
            self._cancel_waiting(mailbox, outbox, without_handler)

    def _cancel_waiting(self, mailbox: Mailbox, outbox: Outbox, numbers: dict[int, None]) -> None:
        """Mark the requests with these record numbers as cancelled, if they are queued, or read but not answered."""
        batches = dict.fromkeys(self._handlers.waiting.find(outbox.origin, number) for number in numbers)
        for batch in batches:
            if batch is not None and batch.reply_to is outbox and batch.agent_id == mailbox.agent_id:
                cancelled_count = batch.cancel(numbers)
                # A request that is cancelled near its deadline counts as a timeout.
                mailbox.failures.count_abandoned(batch.deadline, cancelled_count)
        for message in mailbox.reader.unanswered.cancel(outbox, numbers):
            mailbox.failures.count_abandoned(message._deadline)

    def _is_one_way(self, outbox: Outbox, number: int) -> bool:
        """Whether a record that is waiting or being handled is no request, and so may belong to a queue group."""
        found = self._handlers.find(outbox.origin, number) or self._handlers.waiting.find(outbox.origin, number)
        return found is not None and found.reply_to is None

    def _stream_state_of(self, outbox: Outbox, to_agent: int, number: int) -> StreamState | None:
        """Return the stream state of an unanswered request, or None if there is no such request."""
        call = self._handlers.find(outbox.origin, number)
        if call is not None:
            return call.message.open_stream_state()
        mailbox = self._mailboxes.get(to_agent)
        if mailbox is None:
            return None
        batch = self._handlers.waiting.find(outbox.origin, number)
        if batch is not None and batch.reply_to is outbox and batch.agent_id == to_agent:
            return batch.stream_state_of(number)
        return mailbox.reader.unanswered.stream_state_of(outbox, number)

    def requester_lost(self, outbox: Outbox, reason: str = "") -> None:
        """Cancel the handlers of all requests from a lost peer. ``outbox`` identifies the peer.

        If the peer reconnects, it receives ``reason`` as the error of each request. Pass an empty reason if the session
        has ended permanently. No errors are sent in that case.
        """
        for call in self._handlers.answering(outbox):
            self._handlers.cancel(call, reason)
            if not reason:
                # No answer may be sent, because a new session would match it with another request.
                call.is_orphan = True
        for mailbox in self._mailboxes.values():
            for batch in mailbox.backlog:
                if batch.reply_to is outbox:
                    batch.is_requester_lost = True  # The mailbox drops these requests later.
                    batch.cancel_reason = reason
            mailbox.reader.unanswered.abandon(outbox)
