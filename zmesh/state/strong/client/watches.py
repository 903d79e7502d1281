"""``WatchClient`` keeps this node's watches of strong keys running when the node that serves them is lost.

A *watch* streams the changes of a key or a prefix. Any *member* (here, a node that runs a Raft replica) can serve it.
The client remembers the next revision that each watch needs, so another member can continue without a gap.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from itertools import count
from typing import Final

from zmesh.base.backoff import Backoff
from zmesh.base.process.loop import LoopThread
from zmesh.errors import NetworkError, Refused
from zmesh.security.policy.enforcer import PausedWatches
from zmesh.state.flow_control import value_bytes
from zmesh.state.protocol.kv_codec import CancelWatch, KeyEvents, WatchBroken, WatchKeys
from zmesh.state.protocol.kv_store import KeyValue, Range, Read, Txn
from zmesh.state.strong.store import ChangesGone

# A watch fails if its reader falls more than this many changes behind.
BACKLOG: Final = 65_536
# The watches of users and clients are also limited by the size of their unread values.
BACKLOG_BYTES: Final = 64 * 1024 * 1024
WATCH_RETRY_S: Final = 0.2
# A member has this long for its first answer to a watch, which may hold many changes.
CONFIRMATION_TIMEOUT: Final = Backoff(3.0, 60.0)


# A ``Check`` raises ``Refused`` if the policy forbids a transaction. A watch is checked as a transaction that has no
# conditions, and only reads the watched keys.
Check = Callable[[Txn], None]


def nothing_refused(_txn: Txn) -> None:
    """The ``Check`` of a mesh without a policy."""


class _Watch:
    """One watch: the member that serves it, how far it has got, and the changes that wait for its reader."""

    def __init__(self, number: int, watched: Read, since: int, prefers_leader: bool) -> None:
        self.number = number
        self.watched = watched
        # This is the first revision that has not arrived.
        self.next_revision = since

        # The reader takes from this queue. The two counters measure what is in it.
        self.changes: asyncio.Queue[list[KeyValue] | NetworkError] = asyncio.Queue()
        self.unread_changes = 0
        self.unread_bytes = 0

        # If this is true, the watch pauses instead of failing while the policy forbids it.
        self.may_pause = False
        self.is_paused = False

        # This member serves the watch. It is "" while the watch is paused, or waits for a retry.
        self.node_id = ""
        # The next member has this long to confirm the watch.
        self.confirm_timeout_s = CONFIRMATION_TIMEOUT.first_s
        # These members sent changes under the present number while they were not serving the watch.
        self.stale_senders: tuple[str, ...] = ()

        # The remaining fields guide ``assign_member``.
        self.prefers_leader = prefers_leader
        # This leader was asked, and is not preferred again until some member has accepted the watch.
        self.tried_leader = ""
        # Once a member has lacked the wanted changes, this lists that member and all that were asked since.
        self.asked_for_history: set[str] = set()
        self._was_assigned = False

    def assign_member(self, members: Sequence[str], *, leader: str, own: str, round_robin: int) -> None:
        """Set ``node_id`` to the member that should serve the watch next, and remember that it was tried."""
        candidates = [name for name in members if name not in self.asked_for_history] or members
        if self.prefers_leader and leader in candidates and leader != self.tried_leader:
            self.node_id = leader
            self.tried_leader = leader
        elif not self._was_assigned and own in candidates:
            self.node_id = own
        else:
            self.node_id = candidates[round_robin % len(candidates)]
        self._was_assigned = True
        if self.asked_for_history:
            self.asked_for_history.add(self.node_id)


class WatchClient:
    """The watches of this node on strong keys. If the member that serves a watch is lost, another one continues it.

    Followers learn of a commit some milliseconds after the leader, so a watch can prefer the leader, and move with the
    leadership. If the leader fails to serve the watch, the watch stays at another member until there is a new leader.

    A watch moves to another member if its member:

    - is lost, or ends the watch.
    - does not *confirm* the watch with a first answer within ``confirm_timeout_s``. The next one gets longer.
    - has already discarded the wanted changes. The watch then tries each member.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        send: Callable[[str, WatchKeys | CancelWatch], object],
        members: Callable[[], Sequence[str]],
        check: Check = nothing_refused,
        pauses: PausedWatches | None = None,
        own: str = "",
        slowdown: Callable[[], float] = lambda: 1.0,
    ) -> None:
        """Create a client without watches.

        Args:
            check: Raises ``Refused`` if the mesh's policy does not allow this node a read.
            pauses: Is told of the watches that pause because the policy forbids them.
            own: This node's name. If the node is a member, new watches begin there.
            slowdown: Returns the factor by which overload slows this node down, which stretches the timeouts.
        """
        self._pauses = pauses
        self._own = own
        self._slowdown = slowdown
        # These nodes claim to lead. The latest claim comes last.
        self._leader_claims: list[str] = []
        # Each watch without an answer maps to the time by which its member must answer.
        self._confirm_deadlines: dict[int, float] = {}
        # These members may be serving watches of this node.
        self._used_members: dict[str, None] = {}
        self._loop = loop
        self._send = send
        self._members = members
        self._check = check
        self._rights_changed = asyncio.Event()
        self._thread = LoopThread(loop)
        self._numbers = count(1)
        self._watches: dict[int, _Watch] = {}
        self._round_robin = 0
        self._close_error: NetworkError | None = None

    async def watch(
        self, watched: Read, since: int, *, may_pause: bool = False, prefers_leader: bool = False
    ) -> AsyncGenerator[list[KeyValue]]:
        """Yield all changes from a revision on. Raises ``NetworkError`` if some are gone, or the reader is too slow.

        With ``may_pause``, an open watch that a new policy forbids waits until it is allowed again, instead of raising
        ``Refused``. With ``prefers_leader``, the Raft leader serves the watch if it can.
        """
        self._thread.check()
        if self._close_error is not None:
            raise type(self._close_error)(*self._close_error.args)
        watch = _Watch(next(self._numbers), watched, since, prefers_leader)
        self._watches[watch.number] = watch
        self._start_or_move(watch.number)
        # The flag is set only after ``_start_or_move``, so that a watch that is forbidden from the start fails.
        watch.may_pause = may_pause
        try:
            while True:
                changes = await watch.changes.get()
                if isinstance(changes, NetworkError):
                    raise changes
                watch.unread_changes -= len(changes)
                watch.unread_bytes -= value_bytes(changes)
                await self._until_allowed(watch)
                yield changes
        finally:
            self._unpause(watch)
            self._confirm_deadlines.pop(watch.number, None)
            if self._watches.pop(watch.number, None) is not None and watch.node_id:
                self._send(watch.node_id, CancelWatch(watch.number))

    def _start_or_move(self, number: int, lost: str = "") -> None:
        """Start a watch at a member other than ``lost``, which may still be listed for some seconds.

        If the policy forbids the watch, it pauses or fails instead. If there is no member, this is retried later.
        """
        watch = self._watches.get(number)
        if watch is None:
            return
        try:
            self._check(Txn((), (watch.watched,)))
        except Refused as error:
            watch.node_id = ""
            if watch.may_pause:
                self._pause(watch, error)
            else:
                self._fail(number, error)
            return
        self._unpause(watch)

        members = [name for name in self._members() if name != lost]
        if not members:
            watch.node_id = ""
            self._loop.call_later(WATCH_RETRY_S, self._start_or_move, number)
            return
        self._round_robin += 1
        watch.assign_member(members, leader=self._leader, own=self._own, round_robin=self._round_robin)
        self._used_members[watch.node_id] = None

        is_prefix = isinstance(watch.watched, Range)
        key = watch.watched.prefix if isinstance(watch.watched, Range) else watch.watched.key
        if watch.node_id in watch.stale_senders:
            # Say that the watch has moved from A to B. A's revision 5 was dropped, and its revision 6 is on its way. If
            # the watch returned to A under the same number, it would accept 6, and so skip 5.
            self._renumber(watch)
        self._confirm_deadlines[watch.number] = self._loop.time() + watch.confirm_timeout_s * self._slowdown()
        self._send(watch.node_id, WatchKeys(watch.number, key, is_prefix, watch.next_revision))

    def receive(self, node_id: str, message: KeyEvents | WatchBroken) -> None:
        """Handle changes, or the end of a watch, from a member."""
        watch = self._watches.get(message.watch)
        if watch is None or watch.node_id != node_id:
            # The watch has moved, and the member that still sends changes was not notified.
            if isinstance(message, KeyEvents):
                self._send(node_id, CancelWatch(message.watch))
                if watch is not None and node_id not in watch.stale_senders:
                    watch.stale_senders += (node_id,)
            return
        self._confirm_deadlines.pop(message.watch, None)
        watch.confirm_timeout_s = CONFIRMATION_TIMEOUT.first_s
        if isinstance(message, WatchBroken):
            self._handle_broken_watch(message, watch)
            return
        watch.tried_leader = ""
        watch.asked_for_history.clear()

        # A member that takes over the watch may repeat changes.
        changes = [event for event in message.events if event.mod_revision >= watch.next_revision]
        watch.next_revision = max(watch.next_revision, message.revision + 1)
        if changes:
            watch.unread_changes += len(changes)
            watch.unread_bytes += value_bytes(changes)
            watch.changes.put_nowait(changes)

        # The limit in bytes is for the watches of users, which are those that may pause.
        has_too_many_bytes = watch.may_pause and watch.unread_bytes > BACKLOG_BYTES
        if watch.unread_changes > BACKLOG or has_too_many_bytes:
            reason = (
                f"this watch fell more than {BACKLOG} changes or {BACKLOG_BYTES >> 20} MiB behind: start a new watch"
            )
            self._fail(message.watch, NetworkError(reason))

    def _handle_broken_watch(self, message: WatchBroken, watch: _Watch) -> None:
        """Restart a watch that its member has ended, or fail the watch if no member has the changes that it needs.

        A member that has just loaded a snapshot lacks changes that the others still keep, so every member is tried.
        """
        is_compacted = message.oldest > watch.next_revision
        if not is_compacted:
            watch.node_id = ""
            self._loop.call_later(WATCH_RETRY_S * self._slowdown(), self._start_or_move, message.watch)
            return
        watch.asked_for_history.add(watch.node_id)
        if watch.asked_for_history.issuperset(self._members()):
            self._fail(message.watch, ChangesGone())
        else:
            self._start_or_move(message.watch)

    def _fail(self, number: int, error: NetworkError) -> None:
        watch = self._watches.pop(number)
        if watch.node_id:
            self._send(watch.node_id, CancelWatch(number))
        watch.changes.put_nowait(error)

    def close(self, error: NetworkError) -> None:
        """End all watches with ``error``."""
        watches = self._watches
        self._watches = {}
        self._close_error = error
        self._rights_changed.set()
        for watch in watches.values():
            watch.changes.put_nowait(error)

    # -- moving watches to other members -------------------------------------------------------------------------------

    @property
    def _leader(self) -> str:
        return self._leader_claims[-1] if self._leader_claims else ""

    def update_leaders(self, claimants: Sequence[str]) -> None:
        """Record which nodes claim to lead, and move the watches that prefer the leader.

        The newest claim wins, because a stalled former leader does not withdraw its claim.
        """
        before = self._leader
        # Keep the remaining claims in their old order, and append the new ones.
        self._leader_claims = [name for name in dict.fromkeys([*self._leader_claims, *claimants]) if name in claimants]
        leader = self._leader
        if not leader or leader == before:
            return
        for watch in [watch for watch in self._watches.values() if watch.prefers_leader]:
            watch.tried_leader = ""
            if watch.node_id and watch.node_id != leader:
                self._send(watch.node_id, CancelWatch(watch.number))
                self._renumber(watch)
                self._start_or_move(watch.number)

    def _renumber(self, watch: _Watch) -> None:
        """Give a watch a new number before it restarts, so that late messages for its old number are ignored."""
        del self._watches[watch.number]
        self._confirm_deadlines.pop(watch.number, None)
        watch.number = next(self._numbers)
        watch.stale_senders = ()
        self._watches[watch.number] = watch

    def node_lost(self, node_id: str) -> None:
        """Continue the watches of a lost member at another one."""
        for number, watch in list(self._watches.items()):
            if watch.node_id == node_id:
                self._start_or_move(number, lost=node_id)

    def reconcile(self) -> bool:
        """Move watches away from members that are gone or silent. Returns whether any still awaits its first answer."""
        if self._watches:
            members = self._members()
            now = self._loop.time()
            if any(name not in members for name in self._used_members):
                self._leave_departed_members(members)
            for number in [number for number, until in self._confirm_deadlines.items() if now > until]:
                self._leave_silent_member(number)
        return bool(self._confirm_deadlines)

    def _leave_departed_members(self, members: Sequence[str]) -> None:
        self._used_members = dict.fromkeys(name for name in self._used_members if name in members)
        for number, watch in list(self._watches.items()):
            if watch.node_id and watch.node_id not in members:
                self._start_or_move(number)

    def _leave_silent_member(self, number: int) -> None:
        del self._confirm_deadlines[number]
        watch = self._watches.get(number)
        if watch is not None and watch.node_id:
            watch.confirm_timeout_s = CONFIRMATION_TIMEOUT.longer(watch.confirm_timeout_s)
            self._start_or_move(number, lost=watch.node_id)

    # -- the policy ----------------------------------------------------------------------------------------------------

    async def _until_allowed(self, watch: _Watch) -> None:
        """Wait until the policy allows the watch. Raises ``Refused`` instead if the watch may not pause.

        This node checks for itself, because it may get a new policy before the member does.
        """
        while self._close_error is None:
            try:
                return self._check(Txn((), (watch.watched,)))
            except Refused:
                if not watch.may_pause:
                    raise
            self._rights_changed.clear()
            await self._rights_changed.wait()
        raise type(self._close_error)(*self._close_error.args)

    def rights_changed(self) -> None:
        """Continue the paused watches that are allowed again, and end forbidden ones that may not pause."""
        self._rights_changed.set()
        for number, watch in list(self._watches.items()):
            if watch.is_paused:
                self._start_or_move(number)
            elif not watch.may_pause:
                try:
                    self._check(Txn((), (watch.watched,)))
                except Refused as error:
                    self._fail(number, error)

    def _pause(self, watch: _Watch, refusal: Refused) -> None:
        watch.is_paused = True
        watched = watch.watched
        what = f"keys {watched.prefix}..." if isinstance(watched, Range) else f"key {watched.key}"
        if self._pauses is not None:
            self._pauses.begin(watch, f"watch of the strong {what}", str(refusal))

    def _unpause(self, watch: _Watch) -> None:
        watch.is_paused = False
        if self._pauses is not None:
            self._pauses.end(watch)
