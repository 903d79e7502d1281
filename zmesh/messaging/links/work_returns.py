"""``WorkReturns``: the receiver's side of recalling work. ``routes/reassignment.py`` has the sender's side."""

from __future__ import annotations

from collections.abc import Iterable

from zmesh.messaging.links.access_check import MessageAccessCheck
from zmesh.messaging.losses import Losses, way_back
from zmesh.messaging.mailboxes.mailbox import Mailbox
from zmesh.messaging.mailboxes.table import Mailboxes
from zmesh.messaging.outbox import Outbox, ReceivedMessage, answer_route
from zmesh.messaging.pending_requests import UNKNOWN_AGENT
from zmesh.messaging.protocol.control_codec import (
    AskWaiting,
    ClosingNotice,
    RecallWork,
    ReturnReason,
    WaitingMessages,
    WaitingReport,
)
from zmesh.messaging.protocol.frames import Kind, encode_failure


class WorkReturns:
    """Tells senders which of their messages still wait in mailboxes, and gives up those that they recall.

    Only the receiver decides whether a message is returned, by taking it out of the mailbox. So no handler begins a
    message that also goes elsewhere, and a sender that never recalls leaves the mailbox as it is.
    """

    def __init__(self, losses: Losses, mailboxes: Mailboxes, access_check: MessageAccessCheck) -> None:
        self._losses = losses
        self._mailboxes = mailboxes
        self._waiting = mailboxes.handlers.waiting
        self._access_check = access_check

    def report_waiting(self, outbox: Outbox, question: AskWaiting) -> None:
        batches = self._waiting.among(outbox.origin, range(question.below))
        ranges = [(batch.agent_id, numbers) for batch, numbers in batches if batch.reply_to is None]
        waiting: dict[int, WaitingMessages] = {}
        for agent_id, numbers in (*ranges, *self._access_check.held_from(outbox.origin)):
            messages = waiting.setdefault(agent_id, WaitingMessages(agent_id, numbers.start, 0))
            messages.first = min(messages.first, numbers.start)
            messages.count += len(numbers)
        outbox.send_optional_control(WaitingReport(question.below, list(waiting.values())))

    def give_back(self, outbox: Outbox, recall: RecallWork) -> None:
        """Take the recalled messages and requests out of their mailbox, unless they have begun."""
        mailbox = self._mailboxes.get(recall.agent)
        if mailbox is None:
            return
        mailbox.end_prefetch()
        for batch, numbers in list(self._waiting.among(outbox.origin, range(recall.first, recall.end))):
            if batch.agent_id != recall.agent:
                continue
            # All messages of a batch have one address, so a recall that concerns a batch applies up to its end.
            messages = mailbox.backlog.take_last(batch, batch.end - numbers.start)
            if batch.reply_to is None:
                self._losses.give_back(outbox, messages, ReturnReason.RECALLED)
            else:
                _turn_down(
                    outbox, recall.agent, self._losses.agent_names.of(recall.agent), filter(batch.is_wanted, messages)
                )


def _turn_down(outbox: Outbox, agent_id: int, name: str, requests: Iterable[ReceivedMessage]) -> None:
    """Answer recalled requests with the error at which their callers choose another agent."""
    failure = encode_failure(UNKNOWN_AGENT, f"{name} is stopping, and has not begun the request")
    for request in requests:
        route = answer_route(outbox, Kind.FAILURE, request.from_agent, agent_id)
        outbox.append_reply(route, request._number, failure, request.priority)


def announce_closing(mailbox: Mailbox) -> None:
    """Let the senders of an agent's backlog know that it closes. If the whole node stops, they know that anyway."""
    origins = dict.fromkeys(batch.origin for batch in mailbox.backlog)
    for outbox in filter(None, map(way_back, origins)):
        outbox.send_optional_control(ClosingNotice(mailbox.agent_id))
