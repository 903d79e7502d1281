"""Reports on messages by their ids, for this node and for other nodes that ask.

A report says how far a message has come, for example whether it was sent, handled or lost. Nothing is stored for this
purpose. An id that zmesh generates has the form ``sender:session:receiver:number``, such as
``alpha:18f2a6c41d0:beta:2a``, with both numbers in hexadecimal. The report is derived by looking that number up in the
link's session, the mailboxes and the log of lost messages.

A message of ``send_message`` has an id that says nothing, and one that has moved to another agent keeps its first id.
Such a message is found by a search of all that this node holds, which costs nothing until somebody asks.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from msgspec.structs import replace

from zmesh.base.model import MessageState
from zmesh.errors import JournalError
from zmesh.messaging.links.dispatcher import RecordDispatcher
from zmesh.messaging.links.link import Link
from zmesh.messaging.links.link_table import LinkTable
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import MAX_DETAIL_CHARS, AskMessageReport, MessageReport
from zmesh.messaging.protocol.loss_log import Loss
from zmesh.messaging.runtime import NodeRuntime

UNKNOWN: Final = "unknown"
UNKNOWN_ID: Final = (
    "this node has no record of the message, in its queues, its journal or among lost messages; messages of "
    "send_message are forgotten once they are handled, unless they are durable and recent"
)
MOVED: Final = "returned to its sender, which has given it to another agent"


class MessageReports:
    """Reports what this node knows of a message, by its id, to its own user and to other nodes."""

    def __init__(self, runtime: NodeRuntime, dispatcher: RecordDispatcher, links: LinkTable, local: Outbox) -> None:
        """Begin to answer questions. ``local`` is the outbox for messages within this node."""
        self._runtime = runtime
        self._outcome_reporter = dispatcher.outcome_reporter
        self._links = links
        self._local = local
        dispatcher.register_control(AskMessageReport, self.asked)
        # Other components register these, for durable and published messages. Each returns None for an unknown id.
        self.journal_lookups: list[Callable[[str], Awaitable[MessageReport | None]]] = []
        self.topic_lookups: list[Callable[[MessageIdParts, str], MessageReport | None]] = []
        # These search the other places where messages wait, by the id that a handler would see.
        self.searches: list[Callable[[str], MessageReport | None]] = []

    # -- over the mesh -------------------------------------------------------------------------------------------------

    def asked(self, outbox: Outbox, control: AskMessageReport) -> None:
        """Answer another node that asks."""
        self._runtime.tasks.spawn(self._answer(outbox, control))

    async def _answer(self, outbox: Outbox, control: AskMessageReport) -> None:
        report = await self.find(control.message_id)
        if outbox.closed is None:
            outbox.append_control(
                replace(report, request_id=control.request_id, detail=report.detail[:MAX_DETAIL_CHARS])
            )

    # -- of this node --------------------------------------------------------------------------------------------------

    async def find(self, message_id: str) -> MessageReport:
        """This node's report on a message, also from its journal."""
        # The messages that were sent in this tick of the event loop are known only after their flush.
        await asyncio.sleep(0)
        report = await self._report_from_journal(message_id)
        if report is None:
            report = self.report_of(message_id)
        return replace(report, trace_id=self._runtime.tracing.trace_of(message_id))

    async def _report_from_journal(self, message_id: str) -> MessageReport | None:
        if parse_message_id(message_id) is not None:
            return None  # The id is that of an ordinary message.
        try:
            for look_up in self.journal_lookups:
                if (found := await look_up(message_id)) is not None:
                    return found
        except JournalError as error:
            return report_with(UNKNOWN, f"cannot read the journal: {error}")
        return None

    def report_of(self, message_id: str) -> MessageReport:
        """This node's report on a message, without its journal."""
        identity = parse_message_id(message_id)
        loss_log = self._runtime.losses.log
        if identity is None or not self._is_first_receiver(identity, message_id):
            found = self._search(message_id)
            if found is not None:
                return found
        if identity is None:
            loss = loss_log.find("", 0, message_id)
            return _lost(loss) if loss is not None else report_with(UNKNOWN, UNKNOWN_ID)
        # The prefix is the id without its last number. All messages of a session share it.
        prefix = message_id[: message_id.rindex(":") + 1]
        # The message may have been published, so also search those that a newer one has superseded.
        loss = loss_log.find(prefix, identity.number, is_published=True)
        if loss is not None:
            return _lost(loss)
        here = self._runtime.node_id
        for report_on_topic in self.topic_lookups:
            if (found := report_on_topic(identity, prefix)) is not None:
                return found
        if identity.receiver == here:
            return self._as_receiver(identity, prefix)
        if identity.sender == here:
            return self._as_sender(identity, prefix)
        return report_with(UNKNOWN, "this node is neither the sender nor the receiver of the message")

    def _is_first_receiver(self, identity: MessageIdParts, message_id: str) -> bool:
        """Whether the id alone leads to the message on this node, so that no search is needed."""
        prefix = message_id[: message_id.rindex(":") + 1]
        is_receiver = identity.receiver == self._runtime.node_id
        return is_receiver and not self._runtime.losses.returns.has_moved(prefix, identity.number)

    def _search(self, message_id: str) -> MessageReport | None:
        """Report on a message that waits or is being handled here, by the id that its handler sees."""
        location = self._outcome_reporter.search(message_id)
        if location:
            return report_with(MessageState.DELIVERED, location)
        for link in self._links.all():
            for number, given_id in link.unacknowledged_ids().items():
                if given_id == message_id:
                    return _in_link(link, number)
        return next(filter(None, (search(message_id) for search in self.searches)), None)

    def _as_sender(self, identity: MessageIdParts, prefix: str) -> MessageReport:
        link = self._links.by_node.get(identity.receiver)
        number = identity.number
        if link is None or link.receipt_prefix != prefix:
            if number < self._links.ended_sessions.sent_below(prefix):
                return report_with(MessageState.DELIVERED, "acknowledged, in a session that has since ended")
            return report_with(UNKNOWN, "its session has ended, and this node no longer has a record of it")
        if number >= link.next_record:
            return report_with(UNKNOWN, "no message with this sequence number was sent in that session")
        if link.is_acknowledged(number):
            return report_with(MessageState.DELIVERED, f"acknowledged by node {identity.receiver}")
        return _in_link(link, number)

    def _as_receiver(self, identity: MessageIdParts, prefix: str) -> MessageReport:
        outbox: Outbox | None = self._links.by_node.get(identity.sender)
        if identity.sender == self._runtime.node_id:
            outbox = self._local
        # All messages with a number below ``received`` have arrived. Their session may have ended, or be the current
        # one.
        received, origin = self._links.ended_sessions.received(prefix)
        if outbox is not None and outbox.origin.id_prefix == prefix:
            received = outbox.received_below
            origin = outbox.origin
        location = "" if origin is None else self._outcome_reporter.location_of(origin, identity.number)
        if location:
            return report_with(MessageState.DELIVERED, location)
        if self._runtime.losses.returns.has_moved(prefix, identity.number):
            return report_with(MessageState.DELIVERED, MOVED)
        if identity.number >= received:
            text = "not received by this node" if received else "this node has no record of it"
            return report_with(UNKNOWN, text)
        if self._runtime.losses.log.may_have_forgotten(prefix, identity.number):
            text = "received by this node, which no longer has a record of whether it was handled or lost"
            return report_with(UNKNOWN, text)
        return report_with(MessageState.HANDLED, "handled, or read from the agent's mailbox")


def report_with(state: str, detail: str) -> MessageReport:
    return MessageReport(request_id=0, state=state, cause="", when_ms=0, detail=detail)


def _in_link(link: Link, number: int) -> MessageReport:
    """Report on a message that the link's peer has not acknowledged."""
    if link.is_sent(number):
        return report_with(MessageState.SENT, f"not yet acknowledged by node {link.node_id}")
    why = "waiting to be sent" if link.is_reachable else f"waiting for a connection to node {link.node_id}"
    return report_with(MessageState.QUEUED, why)


def _lost(loss: Loss) -> MessageReport:
    return MessageReport(0, MessageState.FAILED, loss.cause, loss.when_ms, loss.detail[:MAX_DETAIL_CHARS])


class MessageIdParts(NamedTuple):
    """The parts of a message id: sender, session, receiver (a node, or a topic) and number."""

    sender: str
    session: str
    receiver: str
    number: int


# The id of a durable message has four parts: producer, agent, priority and number.
_DURABLE_ID: Final = re.compile(r"[0-9a-f]{12}:[0-9a-f]+:[0-3]:[0-9a-f]+")


def is_durable_id(message_id: str) -> bool:
    """Whether an id has the form of a durable message's id."""
    return _DURABLE_ID.fullmatch(message_id) is not None


def parse_message_id(message_id: str) -> MessageIdParts | None:
    """The parts of an id that a node made. None for an id that a user chose, or that belongs to a durable message."""
    parts = message_id.split(":")
    if len(parts) < 4 or is_durable_id(message_id):
        return None
    sender, session, *receiver, number = parts  # A topic's name may contain colons.
    try:
        session_number = int(session, 16)
        parsed = MessageIdParts(sender, session, ":".join(receiver), int(number, 16))
    except ValueError:
        return None
    # A session number is based on the time in milliseconds, so it needs more than 32 bits. An id with a smaller number
    # only looks like a generated one, and was chosen by a user.
    return parsed if session_number >> 32 else None
