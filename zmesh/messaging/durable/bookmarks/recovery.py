"""``KeptRecovery``: decides which messages to resend after their receiving node has vanished with its disk.

A sender keeps its messages to an ephemeral node, such as a container, until they are handled (``KeptMessages``). When
that node shuts down, it leaves a *bookmark* on a few permanent nodes. The bookmark says how far it has handled a
*sequence*: the messages to one agent at one priority.

For example, this node has kept the messages 1 to 10. The old container's bookmark says that it has finished 1 to 7, of
which 4 has failed. So 4 becomes a dead letter here, and only 8 to 10 are sent to the new container.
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
FAILED_ERROR: Final = "the message became a dead letter on the ephemeral node {}, which has logged the error"
UNKNOWN_OUTCOME_ERROR: Final = (
    "the ephemeral node {} stopped while this node was down, and no other node knows whether it handled the message"
)


class KeptRecovery:
    """Asks for the bookmark of a sequence's old node, before the sequence is sent to another node.

    If there is a bookmark, only the unhandled messages are sent again. If there is none, that node has crashed, is
    unreachable, or had nowhere to leave one. The messages then wait until their agent is registered again:

    - If this node has been receiving the old node's progress reports, it resends the unfinished messages.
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
        self._letter_copies = copies
        self._recoveries: dict[OutboxKey, asyncio.Task[None]] = {}

    def start_due(self) -> None:
        """Begin to recover the sequences whose receiving node is gone, or has lost their messages."""
        for sequence in self._kept.lost:
            if sequence not in self._recoveries:
                self._recoveries[sequence] = self._runtime.tasks.spawn(self._recover(sequence))

    async def finish(self, timeout_s: float) -> None:
        """Before this node leaves, wait briefly for the kept messages to be handled. New ones may wait behind them."""
        await self.discover_receivers(timeout_s)
        self._kept.find_lost(self._runtime.clock())
        self.start_due()
        await self._kept.wait_for_outcomes()
        awaited = [task for (to_agent, _), task in self._recoveries.items() if self._locator.home_of(to_agent)]
        if awaited:
            await asyncio.wait(awaited, timeout=timeout_s)
            await self._kept.wait_for_outcomes()

    async def discover_receivers(self, timeout_s: float) -> None:
        """Wait until the agents with pending messages are discovered, for at most ``timeout_s``.

        Otherwise a short script could exit, on every run, before it knows where to send its messages.
        """
        deadline = self._runtime.clock() + timeout_s
        for agent_id in self._kept.pending_agents():
            if not self._initial_sync.is_complete():
                await self._initial_sync.wait_for_agent(agent_id, deadline - self._runtime.clock())

    def close(self) -> None:
        for task in self._recoveries.values():
            task.cancel()

    async def _recover(self, sequence: OutboxKey) -> None:
        source = "kept messages"
        try:
            may_resend = await self._prepare_resend(sequence)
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
            del self._recoveries[sequence]

    async def _prepare_resend(self, sequence: OutboxKey) -> bool:
        """Remove the messages that must not be sent again. Returns whether the rest may be sent now."""
        old_node = self._kept.holder_of(sequence)
        if old_node is None:
            return True  # No kept message is left, but later messages may be waiting.
        bookmark = await self._fetch_bookmark(old_node, sequence)
        if not self._kept.is_still_lost(sequence):
            return False
        if bookmark is None:
            return await self._prepare_without_bookmark(sequence, old_node)
        await self._apply_bookmark(sequence, old_node, bookmark)
        return True

    async def _apply_bookmark(self, sequence: OutboxKey, old_node: str, bookmark: Bookmark) -> None:
        """Recreate the dead letters that have vanished with the old node, and drop all that it has finished."""
        failed = set(bookmark.failed)
        keys = [key for key in self._kept.unfinished(sequence) if key.number in failed] if failed else []
        await self._letter_copies.make_dead_letters(old_node, keys, FAILED_ERROR.format(old_node), attempts=1)
        self._kept.end_up_to(sequence, bookmark.ended)

    async def _prepare_without_bookmark(self, sequence: OutboxKey, old_node: str) -> bool:
        """Once the agent is back, dead-letter what it may have handled. Returns whether the rest may be sent now."""
        to_agent, _ = sequence
        is_agent_back = self._locator.home_of(to_agent) is not None
        if is_agent_back and self._kept.is_progress_unknown(sequence):
            keys = list(self._kept.unfinished(sequence))
            # No attempt is known to have failed.
            await self._letter_copies.make_dead_letters(
                old_node, keys, UNKNOWN_OUTCOME_ERROR.format(old_node), attempts=0
            )
        return is_agent_back or not self._has_kept_messages(sequence)

    def _has_kept_messages(self, sequence: OutboxKey) -> bool:
        return self._kept.holder_of(sequence) is not None

    async def _fetch_bookmark(self, old_node: str, sequence: OutboxKey) -> Bookmark | None:
        """Fetch the old node's bookmark. Keep trying while this node may not have discovered all nodes yet."""
        first = self._kept.first_number(sequence)
        while True:
            knows_all_nodes = self._initial_sync.is_complete()
            bookmark = await self._exchange.fetch(old_node, *sequence, first)
            if bookmark is not None or knows_all_nodes:
                return bookmark
            await asyncio.sleep(DISCOVERY_S)
