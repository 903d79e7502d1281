"""The backlogs of queue groups and capabilities: work that no agent can take yet. It stays on the sender's disk.

A queue group has a backlog whenever its members have no room. A capability gets one only when it has no worker, because
its sender has chosen a routing strategy. From then on the two are alike, and this module calls both a *queue*, their
workers its *members*, and their messages *events*. It also uses these terms:

- A queue's *address* is a made-up agent id, under which the queue's backlog is stored in the outbox.
- A *row* of the outbox (``StoredSpan``) holds consecutive events. Its ``group`` is their topic, and ``len(senders)``
  is their number. A *sequence* is all rows for one agent id at one priority.
- A member's *prefetch* is how many unfinished events it may have. Below that number, the member *has room*.
- A group is *eligible* for a backlog if it is the original group, or has taken its place after a deploy changed the
  topic pattern.

For example, 1,000 events are published to a queue whose only member has a prefetch of 10. About ten go directly to that
member, and the others are stored under the queue's address. Whenever the member has room again, ``choose`` picks the
oldest rows, and ``Assigner`` moves them into the member's sequence.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator
from functools import partial
from heapq import heapify, heappop, heappush
from typing import Final

from zmesh.base.model import Capability
from zmesh.base.process.loop import wait_for_callback
from zmesh.errors import JournalError
from zmesh.messaging.durable.expiry import start_ttl
from zmesh.messaging.durable.locator import (
    HELD,
    AgentLocator,
    EligibleGroup,
    address_of,
    backlog_target,
    group_for_event,
    is_queue,
    target_of,
)
from zmesh.messaging.durable.outbox.shipping import Shipper
from zmesh.messaging.durable.spans import OutboxSpans, read_payloads, sent_span
from zmesh.messaging.durable.storage.rows import StoredSpan, size_in_row
from zmesh.messaging.protocol.control_codec import GroupState
from zmesh.messaging.protocol.durable.effects import SPARE, OutboxKey
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.routes.addresses import GroupQueue
from zmesh.messaging.routes.router import KEYED
from zmesh.messaging.runtime import NodeRuntime

# A *step*, one call of ``choose``, normally reads this many rows, so that it never holds up the event loop.
PAGE_ROWS: Final = 128
# No step assigns more rows than this. Only a leaving node, which has little time, reads so many at once.
MAX_STEP_ROWS: Final = 4096
PAGE_BYTES: Final = 4 * 1024 * 1024  # A step assigns no further rows once their payloads have this size.
MAX_NAMED: Final = 3  # A problem's description names at most this many messages.


class BacklogCursor:
    """How far a backlog has been searched for the events of one ``EligibleGroup``."""

    def __init__(self) -> None:
        self.read_up_to = 0  # The rows up to this message number have been read.
        self.ahead: deque[StoredSpan] = deque()  # These rows were read, without payloads, but not yet assigned.


class QueueBacklog:
    """The rows under one queue's address with one priority. Its memory does not depend on their number."""

    def __init__(self, stored: StoredSpan) -> None:
        self.address = stored.to_agent
        self.priority = stored.priority
        self.sequence = self.address, self.priority
        self.target = backlog_target(stored.target)
        self.count = 0  # This many messages are waiting.
        self.removed_rows = 0
        # While this is true, each message id ends with the message's number in this backlog, so ``holds`` needs no
        # search.
        self.ids_match_numbers = True
        self.payload_bytes = 0
        self.last = 0  # The newest message has this number.
        self.oldest: list[StoredSpan] = []  # The list has at least one row, and at most ``MAX_NAMED``.
        self.eligible_groups: list[EligibleGroup] = []
        self.end_state: GroupState | None = None  # If set, the group was deleted or replaced, and needs no events.
        self.cursors: dict[str, BacklogCursor] = {}  # The key is the eligible group's pattern.
        # This is set when a cursor skips an event because none of the group's current members may receive it.
        self.has_skipped_forbidden = False

    def has_offered_all_to(self, pattern: str) -> bool:
        """Whether the group with this pattern has been offered every row."""
        cursor = self.cursors.get(pattern)
        return cursor is not None and not cursor.ahead and cursor.read_up_to >= self.last

    @property
    def progress(self) -> tuple[object, ...]:
        """A value that changes whenever rows are read, skipped or removed."""
        return self.removed_rows, *((cursor.read_up_to, len(cursor.ahead)) for cursor in self.cursors.values())

    @property
    def is_stalled(self) -> bool:
        """Whether no member that is present will get any of these events."""
        return all(self.has_offered_all_to(group.pattern) for group in self.eligible_groups)


class ExpiringRows:
    """The heads of the backlogs' rows that have a TTL. They stay in memory, because only there does a TTL run."""

    def __init__(self, runtime: NodeRuntime) -> None:
        self._runtime = runtime
        self.by_row: dict[int, StoredSpan] = {}
        self._heap: list[tuple[float, int]] = []  # An entry is (expiry, row), and may outlast its row.

    def add(self, stored: StoredSpan) -> None:
        if len(self._heap) > 2 * len(self.by_row) + SPARE:
            self._heap = [(expires_at, row) for expires_at, row in self._heap if row in self.by_row]
            heapify(self._heap)
        self.by_row[stored.row] = stored
        heappush(self._heap, (start_ttl(stored, self._runtime), stored.row))

    def pop_expired(self, limit: int) -> list[StoredSpan]:
        expired: list[StoredSpan] = []
        while self._heap and len(expired) < limit:
            expires_at, row = self._heap[0]
            if expires_at > self._runtime.transports.lease_clock():
                break
            heappop(self._heap)
            if row in self.by_row:
                expired.append(self.by_row.pop(row))
        return expired


class QueueBacklogs:
    """Keeps the events that exceed the members' prefetch, and chooses a member for each when one has room.

    A backlog is a sequence of the outbox whose receiver is the queue's address. It is never sent. An event leaves it
    once, for a member's sequence, so members can come and go without any cost for the events that still wait. After a
    deploy, the groups of several patterns may share a backlog. Each has its own cursor, so none holds up another, and
    no group has to skip the same event twice.

    Newer events must not overtake a backlog. So ``choose`` *claims* the members that the backlog waits for, by adding
    them to ``claimed_members``. A claimed member gets nothing from the backlogs that come later in the step, nor any
    new event (``must_wait``). The claim lasts until the backlog is empty, or ``Assigner`` begins its next step.

    The events for groups that are not known yet (``held.py``) wait in a backlog under the address ``HELD``.

    ``DurableOutbox`` and ``Assigner`` commit the rows, and call ``add`` and ``remove`` afterwards.
    """

    def __init__(self, runtime: NodeRuntime, spans: OutboxSpans, shipper: Shipper, locator: AgentLocator) -> None:
        # ``spans`` counts the bytes in the outbox, and its ``table`` reads and deletes the rows on disk.
        self._spans = spans
        self._table = spans.table
        # The shipper sends the outbox's rows. It must be told of those that are dropped or damaged.
        self._shipper = shipper
        # The workload counts the unfinished events of each member, and of each queue's address.
        self._workload = shipper.workload
        # The locator knows each queue's eligible groups and members, and what the policy lets them receive.
        self._locator = locator
        self.all: dict[OutboxKey, QueueBacklog] = {}
        self.expiring = ExpiringRows(runtime)
        # These backlogs have work to do, because they have eligible groups, or their group has ended.
        self._active: dict[QueueBacklog, None] = {}
        # One transaction assigns at most this many rows. The limit shrinks while commits fail.
        self._max_assigned_rows = MAX_STEP_ROWS

    def add(self, stored: StoredSpan) -> None:
        """Count a committed row."""
        backlog = self.all.get((stored.to_agent, stored.priority))
        if backlog is None:
            backlog = self.all[stored.to_agent, stored.priority] = QueueBacklog(stored)
            self._active[backlog] = None
        # The outbox has counted the bare payloads. ``remove`` will subtract the size of the encoded row, which can be
        # larger, so add the difference now.
        size = size_in_row(stored)
        self._spans.held_bytes += size - stored.payload_bytes
        stored.payloads = None
        stored.payload_bytes = size
        if stored.expires_ms:
            self.expiring.add(stored)
        backlog.count += len(stored.senders)
        self._workload.reserve(stored.to_agent, len(stored.senders))
        backlog.payload_bytes += size
        backlog.last = stored.last
        backlog.ids_match_numbers = backlog.ids_match_numbers and stored.message_id.endswith(f":{stored.first:x}")
        if len(backlog.oldest) < MAX_NAMED:
            backlog.oldest.append(stored)

    def update_eligible_groups(self, *, everywhere: bool) -> list[QueueBacklog]:
        """Update each backlog's eligible groups. Returns the backlogs that have work, by priority and then by age.

        Without ``everywhere``, only the backlogs that already had work are updated.
        """
        backlogs = self.all.values() if everywhere else list(self._active)
        for backlog in backlogs:
            eligible_groups = self._locator.eligible_groups(backlog.target)
            end_state = self._locator.end_state_of(backlog.target)

            # Search from the start again if an event that was skipped may now have a taker.
            filters = [group.without_members() for group in eligible_groups]
            has_new_filters = filters != [group.without_members() for group in backlog.eligible_groups]
            has_new_end_state = end_state is not backlog.end_state
            may_be_allowed_now = backlog.has_skipped_forbidden and eligible_groups != backlog.eligible_groups
            if has_new_filters or has_new_end_state or may_be_allowed_now:
                backlog.cursors.clear()
                backlog.has_skipped_forbidden = False

            backlog.eligible_groups = eligible_groups
            backlog.end_state = end_state
            if eligible_groups or end_state:
                self._active[backlog] = None
            else:
                self._active.pop(backlog, None)
        return sorted(self._active, key=lambda backlog: (-backlog.priority, backlog.oldest[0].timestamp_ms))

    # -- where new events go -------------------------------------------------------------------------------------------

    def must_wait(self, stored: StoredSpan) -> bool:
        """Whether new events go to their queue's backlog, and not to the member that was chosen for them."""
        has_backlog = self._workload.work_of(address_of(stored.target)) > 0
        is_claimed_by_backlog = stored.to_agent in self._workload.claimed_members
        lacks_room = is_queue(stored.target) and self._workload.room(stored.to_agent) <= 0
        return has_backlog or is_claimed_by_backlog or lacks_room

    def is_catching_up(self, stored: StoredSpan) -> bool:
        """Whether the backlog ahead of these new events is about to empty, because their member has room for all of it.

        The outbox then delays the new events briefly, so that they need not pass through the backlog.
        """
        address = address_of(stored.target)
        has_member = stored.to_agent not in (address, HELD)
        if not has_member:
            return False
        waiting = self._workload.work_of(address)
        if not 0 < waiting <= self._workload.room(stored.to_agent):
            return False
        backlog = self.all.get((address, stored.priority))
        return backlog is None or not backlog.has_skipped_forbidden

    # -- choosing members for waiting events ---------------------------------------------------------------------------

    async def choose(self, backlog: QueueBacklog, group: EligibleGroup) -> list[tuple[StoredSpan, StoredSpan]]:
        """Choose members of a group for the next rows of a backlog, and reserve their room.

        Returns (row, copy) pairs. Each copy is addressed to the chosen member, and the caller must commit it.
        """
        unclaimed = [agent_id for agent_id in group.members if agent_id not in self._workload.claimed_members]
        if backlog.has_offered_all_to(group.pattern) or not unclaimed:
            return []
        # Claim these members for this backlog, so that newer events cannot take room that appears during the awaits
        # below.
        self._workload.claimed_members.update(unclaimed)
        if all(self._workload.room(agent_id) <= 0 for agent_id in unclaimed):
            return []

        cursor = backlog.cursors.setdefault(group.pattern, BacklogCursor())
        if not cursor.ahead:
            await self._read_page_and_drop_obsolete(backlog, cursor)
        ahead = cursor.ahead
        chosen: list[tuple[StoredSpan, int]] = []
        size = 0
        while ahead and size < PAGE_BYTES and len(chosen) < self._max_assigned_rows:
            stored = ahead[0]
            is_for_this_group = group_for_event(backlog.eligible_groups, stored.group, stored.timestamp_ms) is group
            if not is_for_this_group:
                ahead.popleft()
                continue
            members = self._locator.allowed_members(stored, group.members)
            if not members:
                backlog.has_skipped_forbidden = True
                ahead.popleft()
                continue
            member = self._member_for(stored, members, unclaimed)
            if member is None:
                # No member has room. The row stays at the cursor for the next call.
                break
            chosen.append((stored, member))
            self._workload.reserve(member, len(stored.senders))
            size += stored.payload_bytes
            ahead.popleft()
        return await self._copy_for_members(backlog, chosen) if chosen else []

    def _member_for(self, stored: StoredSpan, members: list[int], unclaimed: list[int]) -> int | None:
        """Choose the least busy member that has room, unless a routing key decides."""
        target = target_of(stored.target)
        if isinstance(target, Capability) and target.choice in KEYED:
            # The key's agent gets the row even without room, or one slow agent would hold up the keys of all others.
            chosen = self._locator.choose_agent(target, stored.senders[0])
            return chosen if chosen in members else members[0]
        return self._workload.least_busy(agent_id for agent_id in members if agent_id in unclaimed)

    async def _read_page_and_drop_obsolete(self, backlog: QueueBacklog, cursor: BacklogCursor) -> None:
        """Read the next page into ``cursor.ahead``, except for obsolete provisional copies.

        A *provisional* copy was stored for a group that may have been replaced. It is obsolete once that is certain.
        """
        # Rows may be added during the read. An empty page must not move the cursor past those.
        last = backlog.last
        limit = MAX_STEP_ROWS if self._workload.is_draining else PAGE_ROWS
        page = await self.heads(backlog, cursor.read_up_to, limit)
        cursor.read_up_to = page[-1].last if page else last
        unwanted: list[StoredSpan] = []
        is_provisional = isinstance(backlog.target, GroupQueue) and backlog.target.unless_replaced_by != ""
        for stored in page:
            if is_provisional and self._locator.end_state_of(backlog.target, stored.group):
                unwanted.append(stored)
            else:
                cursor.ahead.append(stored)
        await self.drop(backlog, unwanted, GroupState.REPLACED)

    async def heads(self, backlog: QueueBacklog, after: int, limit: int) -> list[StoredSpan]:
        """Read rows without payloads. Those that ``add`` has not counted yet are left out."""
        page: list[StoredSpan] = await wait_for_callback(partial(self._table.heads, backlog.sequence, after, limit))
        return [stored for stored in page if stored.last <= backlog.last]

    async def _copy_for_members(
        self, backlog: QueueBacklog, chosen: list[tuple[StoredSpan, int]]
    ) -> list[tuple[StoredSpan, StoredSpan]]:
        """Read the payloads of (row, member) pairs, and return (row, copy) pairs. A damaged row counts as lost."""
        payloads = await read_payloads(self._table, [stored.row for stored, _ in chosen])
        copies = []
        for stored, member in chosen:
            if stored.row in payloads:
                copy = stored.part(stored.first, stored.last, payloads[stored.row])
                copy.to_agent = member
                copy.expires_at = self.expiring.by_row.get(stored.row, stored).expires_at
                copies.append((stored, copy))
            else:
                self._workload.unreserve(member, len(stored.senders))
                self._shipper.lose_damaged(sent_span(stored), stored)
                self.remove(backlog, stored)
        return copies

    # -- searching and removing rows -----------------------------------------------------------------------------------

    async def drop(self, backlog: QueueBacklog, rows: list[StoredSpan], end_state: GroupState) -> None:
        """Delete rows that no group needs any more. ``end_state`` says whether their group was deleted or replaced."""
        if rows:
            await wait_for_callback(partial(self._table.delete, rows))
        for stored in rows:
            self._shipper.end_unwanted(sent_span(stored), stored, end_state)
            self.remove(backlog, stored)

    async def drop_expired(self) -> bool:
        """Delete a page of rows whose TTL has run out, and return whether there was any. Raises ``JournalError``."""
        expired = self.expiring.pop_expired(PAGE_ROWS)
        if not expired:
            return False
        try:
            await wait_for_callback(partial(self._table.delete, expired))
        except JournalError:
            for stored in expired:
                self.expiring.add(stored)
            raise
        affected: dict[QueueBacklog, None] = {}
        for stored in expired:
            backlog = self.all[stored.to_agent, stored.priority]
            affected[backlog] = None
            backlog.cursors.clear()
            detail = f"the message's TTL expired while it waited for a worker of {backlog.target.name!r}"
            self._shipper.lose(sent_span(stored), stored, LossCause.EXPIRED, "expired", detail)
            self.remove(backlog, stored)
        for backlog in affected:
            if backlog.count:
                await self.refresh_from_journal(backlog)
        return True

    async def rows(self, backlog: QueueBacklog) -> AsyncIterator[StoredSpan]:
        """Yield all rows of a backlog, without payloads."""
        after = 0
        while page := await self.heads(backlog, after, PAGE_ROWS):
            after = page[-1].last
            for stored in page:
                yield stored

    async def delete(self, rows: list[tuple[QueueBacklog, StoredSpan]]) -> None:
        """Delete rows that another node delivers now. No assignment may run meanwhile."""
        if rows:
            await wait_for_callback(partial(self._table.delete, [stored for _, stored in rows]))
        for backlog, stored in rows:
            backlog.cursors.clear()
            self.remove(backlog, stored)

    def remove(self, backlog: QueueBacklog, stored: StoredSpan) -> None:
        """Stop counting a row that is deleted."""
        # A commit has succeeded, so the limit that ``restart_after_error`` has lowered may grow again.
        self._max_assigned_rows = min(2 * self._max_assigned_rows, MAX_STEP_ROWS)
        backlog.removed_rows += 1
        self.expiring.by_row.pop(stored.row, None)
        backlog.count -= len(stored.senders)
        self._workload.unreserve(stored.to_agent, len(stored.senders))
        backlog.payload_bytes -= stored.payload_bytes
        self._spans.held_bytes -= stored.payload_bytes
        if not backlog.count:
            self._end(backlog)

    def restart_after_error(self, backlog: QueueBacklog) -> None:
        """Restart the search after a journal error, with one row per transaction in case the disk is nearly full."""
        self._max_assigned_rows = 1
        backlog.cursors.clear()

    async def refresh_from_journal(self, backlog: QueueBacklog) -> None:
        """Update ``backlog.oldest`` from the journal.

        If rows are counted but none is found, the journal has set them aside as damaged, and the backlog ends.
        """
        last = backlog.last
        oldest = await self.heads(backlog, after=0, limit=MAX_NAMED)
        if oldest:
            backlog.oldest = oldest
        # The empty result is conclusive only if no row was added during the read.
        elif backlog.count and backlog.last == last:
            self._spans.held_bytes -= backlog.payload_bytes
            self._workload.unreserve(backlog.address, backlog.count)
            backlog.count = 0
            for stored in list(self.expiring.by_row.values()):
                if (stored.to_agent, stored.priority) == backlog.sequence:
                    del self.expiring.by_row[stored.row]
            self._end(backlog)

    def _end(self, backlog: QueueBacklog) -> None:
        del self.all[backlog.sequence]
        self._active.pop(backlog, None)
        self._workload.claimed_members.difference_update(
            member for group in backlog.eligible_groups for member in group.members
        )

    async def holds(self, message_id: str) -> bool:
        """Whether a message waits here. ``message_id`` must be the id of a durable message."""
        for backlog in list(self.all.values()):
            if backlog.ids_match_numbers:
                is_found = await self._holds_at_its_number(backlog, message_id)
            else:
                is_found = await self._holds_anywhere(backlog, message_id)
            if is_found:
                return True
        return False

    async def _holds_at_its_number(self, backlog: QueueBacklog, message_id: str) -> bool:
        _, _, hex_number = message_id.rpartition(":")
        number = int(hex_number, 16)
        if not 1 <= number <= backlog.last:
            return False
        page = await self.heads(backlog, number - 1, PAGE_ROWS)
        if any(message_id in stored.ids() for stored in page):
            return True
        if page and not backlog.ids_match_numbers:
            # A row with another kind of id was added during the read.
            return await self._holds_anywhere(backlog, message_id, after=page[-1].last)
        return False

    async def _holds_anywhere(self, backlog: QueueBacklog, message_id: str, after: int = 0) -> bool:
        searched_to = after
        while searched_to < backlog.last:
            page = await self.heads(backlog, searched_to, PAGE_ROWS)
            if not page:
                break
            if any(message_id in stored.ids() for stored in page):
                return True
            searched_to = page[-1].last
        return False
