"""``KeptRecovery``: decides what becomes of kept messages after the node that stored them has lost them.

An ephemeral node, such as a container, may vanish with its disk. So a sender *keeps* its messages to such a node, the
*holder*, until they are handled. When the holder shuts down, it leaves a *bookmark* on a few permanent nodes, the
*trustees*. The bookmark says how far the holder has handled a sequence (the messages to one agent at one priority).

A message has *ended* when the sender need not keep it any more, for example because it was handled or is a dead letter.
A sequence is *stranded* if its holder is down or its agent has moved, and *lost* if it stays so.
"""

from __future__ import annotations

import asyncio
from typing import Final

from zmesh.base.incidents import IncidentKind
from zmesh.errors import JournalError
from zmesh.messaging.durable.bookmarks.exchange import BookmarkExchange
from zmesh.messaging.durable.letter_copies.copies import LetterCopies
from zmesh.messaging.durable.locator import AgentLocator
from zmesh.messaging.durable.outbox.kept import KeptMessages
from zmesh.messaging.durable.spans import RETRY_S
from zmesh.messaging.protocol.durable.codec import Bookmark
from zmesh.messaging.protocol.durable.effects import OutboxKey
from zmesh.messaging.runtime import NodeRuntime
from zmesh.registry.initial_sync import InitialSync

DISCOVERY_S: Final = 0.1  # A node that is still discovering the mesh asks again at this interval.
# The dead letters that this module makes carry one of these errors.
FAILED: Final = "the message became a dead letter on the ephemeral node {}, which has logged the error"
UNKNOWN: Final = (
    "the ephemeral node {} stopped while this node was down, and no other node knows whether it handled the message"
)


class KeptRecovery:
    """Asks for the bookmark of a sequence's former *holder*, before the sequence is sent to another node.

    If there is a bookmark, only the unhandled messages are sent again. If there is none, the holder has crashed, is
    unreachable, or had no trustee. The messages then wait until their agent is registered on a node again:

    - If this node has been receiving the holder's progress reports, it resends the messages that have not ended.
    - If this node was down, resending could repeat any number of handled messages, so they become dead letters.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        peers: InitialSync,
        locator: AgentLocator,
        exchange: BookmarkExchange,
        kept: KeptMessages,
        copies: LetterCopies,
    ) -> None:
        self._runtime = runtime
        self._initial_sync = peers
        self._locator = locator
        self._exchange = exchange
        self._kept = kept
        self._copies = copies
        self._running: dict[OutboxKey, asyncio.Task[None]] = {}

    def start_due(self) -> None:
        """Begin to recover the sequences that were found to be lost."""
        for sequence in self._kept.lost:
            if sequence not in self._running:
                self._running[sequence] = self._runtime.tasks.spawn(self._recover(sequence))

    async def finish(self, timeout_s: float) -> None:
        """Before this node leaves, wait briefly for the kept messages to end, because new ones may wait behind them."""
        await self._discover_receivers(timeout_s)
        self._kept.find_stranded(self._runtime.clock())
        self.start_due()
        await self._kept.wait_for_outcomes()
        awaited = [task for (to_agent, _), task in self._running.items() if self._locator.home_of(to_agent)]
        if awaited:
            await asyncio.wait(awaited, timeout=timeout_s)
            await self._kept.wait_for_outcomes()

    async def _discover_receivers(self, timeout_s: float) -> None:
        """Wait until the agents with pending messages are discovered, for at most ``timeout_s``.

        Otherwise a short script could exit, on every run, before it knows where to send its messages.
        """
        deadline = self._runtime.clock() + timeout_s
        for agent_id in self._kept.pending_agents():
            if not self._initial_sync.is_complete():
                await self._initial_sync.wait_for_agent(agent_id, deadline - self._runtime.clock())

    def close(self) -> None:
        for task in self._running.values():
            task.cancel()

    async def _recover(self, sequence: OutboxKey) -> None:
        source = "kept messages"
        try:
            may_resend = await self._end_unrepeatable(sequence)
            if may_resend:
                self._kept.resend(sequence)
            else:
                self._kept.postpone(sequence)
            self._runtime.incidents.end(IncidentKind.JOURNAL_FAILED, source=source)
        except JournalError as error:
            reason = f"the durable messages of a former ephemeral node are on hold: {error}"
            self._runtime.incidents.begin(IncidentKind.JOURNAL_FAILED, source=source, reason=reason)
            await asyncio.sleep(RETRY_S)
        finally:
            del self._running[sequence]

    async def _end_unrepeatable(self, sequence: OutboxKey) -> bool:
        """End the messages that must not be sent again. Returns False if it is too early to tell."""
        to_agent, _ = sequence
        holder = self._kept.holder_of(sequence)
        if holder is None:
            return True  # The holder's last reports have ended all messages.
        bookmark = await self._fetch(holder, sequence)
        if not self._kept.is_still_lost(sequence):
            return False
        if bookmark is not None:
            failed = set(bookmark.failed)
            # The holder's dead letters are gone with it, so recreate them here. Without any, skip the search.
            keys = [key for key in self._kept.unfinished(sequence) if key.number in failed] if failed else []
            await self._copies.make_dead_letters(holder, keys, FAILED.format(holder), attempts=1)
            self._kept.end_up_to(sequence, bookmark.ended)
            return True

        # There is no bookmark, so the decision waits until the agent is on a node again.
        has_successor = self._locator.home_of(to_agent) is not None
        # A sequence is unobserved if its messages may have been handled while this node was down.
        if has_successor and self._kept.is_unobserved(sequence):
            keys = list(self._kept.unfinished(sequence))
            # No attempt is known to have failed. With 0 attempts, these dead letters cannot push out others.
            await self._copies.make_dead_letters(holder, keys, UNKNOWN.format(holder), attempts=0)
        # Without a holder, all messages have ended in the meantime, so nothing is left to wait for.
        return has_successor or self._kept.holder_of(sequence) is None

    async def _fetch(self, holder: str, sequence: OutboxKey) -> Bookmark | None:
        """Fetch the holder's bookmark. Keep trying while this node may not have discovered all trustees yet."""
        first = self._kept.first_number(sequence)
        while True:
            knows_all_trustees = self._initial_sync.is_complete()
            bookmark = await self._exchange.fetch(holder, *sequence, first)
            if bookmark is not None or knows_all_trustees:
                return bookmark
            await asyncio.sleep(DISCOVERY_S)
