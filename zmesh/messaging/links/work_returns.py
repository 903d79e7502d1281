"""``WorkReturns``: the receiver's side of recalling work. ``routes/reassignment.py`` has the sender's side."""

from __future__ import annotations

from zmesh.messaging.links.access_check import MessageAccessCheck
from zmesh.messaging.losses import Losses, way_back
from zmesh.messaging.mailboxes.mailbox import Mailbox
from zmesh.messaging.mailboxes.table import Mailboxes
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import (
    AskWaiting,
    ClosingNotice,
    RecallWork,
    ReturnReason,
    WaitingMessages,
    WaitingReport,
)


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
        """Take the recalled messages out of their mailbox, unless they have begun."""
        mailbox = self._mailboxes.get(recall.agent)
        if mailbox is None:
            return
        mailbox.end_prefetch()
        for batch, numbers in list(self._waiting.among(outbox.origin, range(recall.first, recall.end))):
            # All messages of a batch have one address, so a recall that concerns a batch reaches to its end.
            if batch.agent_id == recall.agent and batch.reply_to is None and numbers.stop == batch.end:
                self._losses.give_back(outbox, mailbox.backlog.take_last(batch, len(numbers)), ReturnReason.RECALLED)


def announce_closing(mailbox: Mailbox) -> None:
    """Let the senders of an agent's backlog recall their work. If the whole node stops, they know that anyway."""
    origins = dict.fromkeys(batch.origin for batch in mailbox.backlog if batch.reply_to is None)
    for outbox in filter(None, map(way_back, origins)):
        outbox.send_optional_control(ClosingNotice(mailbox.agent_id))
