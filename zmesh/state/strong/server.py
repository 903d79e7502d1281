"""Answers the requests of clients on behalf of a Raft replica, and sends changes to their watches.

In this module, the *group* is the Raft group, and a *member* is one of its replicas. A *client* is any node that uses
the store.

A *watch* subscribes to the changes of a key or prefix. ``WatchBroken`` tells the client that its watch has ended. If
the wanted changes are no longer stored, its ``oldest`` is the first available revision, and otherwise 0.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import count
from typing import Any, ClassVar, Final

from msgspec import Raw

from zmesh.errors import ProtocolViolation
from zmesh.state.flow_control import WINDOW_BYTES, Reply
from zmesh.state.protocol.key_expiry import KeyExpiry
from zmesh.state.protocol.kv_codec import (
    DEFERRED,
    MAY_DEFER,
    CancelWatch,
    CommandResults,
    DescribeGroup,
    GroupAction,
    GroupDescription,
    KeyEvents,
    LeasesRenewed,
    ManageGroup,
    MemberDescription,
    NotLeader,
    RenewLeases,
    StrongMessage,
    SubmitCommands,
    SubmitReads,
    WatchBroken,
    WatchKeys,
    decode_reads,
    encode_command,
    encode_result,
)
from zmesh.state.protocol.kv_store import (
    Command,
    Compacted,
    ExpireLeases,
    Get,
    GrantLease,
    KeyValue,
    KeyValueStore,
    LeaseGranted,
    LeasesEnded,
    Range,
    Read,
    Result,
    SessionCommand,
    TxnDone,
)
from zmesh.state.protocol.kv_watchers import Watchers
from zmesh.state.protocol.lease_clocks import LeaseTimers
from zmesh.state.protocol.raft.messages import (
    Role,
    RoleChanged,
)
from zmesh.state.strong.replica import (
    RaftReplica,
)
from zmesh.state.value_references import references_in

# One node may have this many watches at one member, which take about 50 MB.
MAX_WATCHES: Final = 50_000
# After this long without a leader, watches are moved to other members. Most elections are shorter.
MAX_LEADERLESS_S: Final = 2.0
# A watcher is notified with this revision when its watch has ended.
WATCH_ENDED: Final = -1


class StrongServer:
    """Answers the requests that nodes send to a member: commands, reads, leases and watches.

    Only the leader answers commands, reads and renewals; other members redirect the client with ``NotLeader``. The
    leader also times the leases, and proposes their expiry. Any member serves watches, from its own store.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._replica: RaftReplica | None = None
        self._watches: WatchServer | None = None
        # Each client numbers its own watches, so ``_watches`` gives them unique *handles*. For example,
        # ``{"a": {1: 7}, "b": {1: 8}}`` has the handles of the first watches of the nodes a and b.
        self._watch_handles: dict[str, dict[int, int]] = {}
        # This exists while this node leads, once it has applied an entry of its own term.
        self._leases: _LeaderLeases | None = None
        # This node leads in this term. It is 0 while the node does not lead.
        self._led_term = 0
        self._stopped_leading = asyncio.Event()
        # There has been no leader since this time. It is None while there is one.
        self._leaderless_since: float | None = clock()

    def serve(self, replica: RaftReplica) -> None:
        """Start to answer for a member, which reports every change to this object."""
        self._replica = replica
        self._watches = WatchServer(replica.store)

    def stop(self) -> None:
        """End all watches and leases, because the member's store must not be used any more."""
        self._leases = None
        self._leaderless_since = self._clock()
        if self._watches is not None:
            self._watches.end_all(self._open_replica.store)

    @property
    def watchers(self) -> list[str]:
        """The nodes that watch keys here."""
        return [node_id for node_id, handles in self._watch_handles.items() if handles]

    # -- requests ------------------------------------------------------------------------------------------------------

    def receive(self, node_id: str, message: StrongMessage, reply: Reply) -> None:
        """Answer a request, at once or later. Its commands must be valid. Raises ``ProtocolViolation``."""
        serve = self._handlers.get(type(message))
        if serve is None or self._replica is None:
            raise ProtocolViolation("malformed_strong", "the Raft replica received a reply to an unknown request")
        serve(self, node_id, message, reply)

    def _submit(self, _node_id: str, message: SubmitCommands, reply: Reply) -> None:
        """Append commands to the Raft log, and reply with their results. Without results, redirect the client."""

        def on_results(results: list[Result] | None) -> None:
            if results is None:
                reply(self._not_leader(message.request_id))
            else:
                self._reply_with(message, results, reply)

        self._open_replica.pending.propose(message.commands, on_results)

    def _read(self, _node_id: str, message: SubmitReads, reply: Reply) -> None:
        """Answer reads once ``pending.read`` has confirmed with the voters that this node still leads."""
        reads = [decode_reads(data) for data in message.reads]

        def on_leadership_checked(is_confirmed: bool) -> None:
            if is_confirmed:
                store = self._open_replica.store
                self._reply_with(message, [store.read(read) for read in reads], reply)
            else:
                reply(self._not_leader(message.request_id))

        self._open_replica.pending.read(on_leadership_checked)

    def _reply_with(self, request: SubmitCommands | SubmitReads, results: Sequence[Result], reply: Reply) -> None:
        request_id = request.request_id
        try:
            encoded = list(map(encode_result, results))
        except TypeError:
            # Large values stay on the disk, and a result has only references to them, which cannot be encoded.
            # ``encode_later`` loads them, and passes an empty list if that fails. With ``MAY_DEFER``, the client allows
            # some large results to be left out.
            self._open_replica.encode_later(
                _defer_excess_results(results) if request.flow == MAY_DEFER else results,
                lambda loaded: reply(CommandResults(request_id, loaded) if loaded else self._not_leader(request_id)),
            )
        else:
            reply(CommandResults(request_id, encoded))

    def _renew(self, _node_id: str, message: RenewLeases, reply: Reply) -> None:
        """Renew leases, but reply only after a majority has confirmed that this node still leads."""
        leases = self._leases
        now = self._clock()
        renewed = [lease for lease in message.leases if leases is not None and leases.timers.renew(now, lease)]

        def on_leadership_checked(is_confirmed: bool) -> None:
            # If the node was deposed and elected again meanwhile, its new timers have not seen these renewals.
            is_still_leader = is_confirmed and leases is not None and self._leases is leases
            reply(
                LeasesRenewed(message.request_id, renewed) if is_still_leader else self._not_leader(message.request_id)
            )

        self._open_replica.pending.read(on_leadership_checked, is_urgent=False)

    @property
    def _open_replica(self) -> RaftReplica:
        if self._replica is None:
            raise ProtocolViolation("no_strong_store", "this node is not a member of the Raft group")
        return self._replica

    def _not_leader(self, request_id: int) -> NotLeader:
        status = self._open_replica.status()
        return NotLeader(request_id, status.leader, list(status.configuration.electorate))

    # -- watches -------------------------------------------------------------------------------------------------------

    def _watch(self, node_id: str, message: WatchKeys, reply: Reply) -> None:
        # A watch replaces the client's earlier one with the same number.
        self._unwatch(node_id, CancelWatch(message.watch), reply)
        watches = self._watches
        handles = self._watch_handles.setdefault(node_id, {})
        if watches is None or len(handles) >= MAX_WATCHES:
            raise ProtocolViolation("too_many_watches", f"a node can watch at most {MAX_WATCHES} keys and prefixes")

        def notify(revision: int, events: list[KeyValue]) -> None:
            if revision == WATCH_ENDED:
                handles.pop(message.watch, None)
                reply(WatchBroken(message.watch, oldest=0))
            else:
                reply(KeyEvents(message.watch, revision, events))

        watched = Range(message.key) if message.is_prefix else Get(message.key)
        if self._is_long_without_leader(self._clock()):
            reply(WatchBroken(message.watch, oldest=0))
            return
        match watches.add(watched, message.since, notify):
            case Compacted(oldest=oldest):
                reply(WatchBroken(message.watch, oldest))
            case handle:
                handles[message.watch] = handle

    def _unwatch(self, node_id: str, message: CancelWatch, _reply: Reply) -> None:
        handle = self._watch_handles.get(node_id, {}).pop(message.watch, None)
        if handle is not None and self._watches is not None:
            self._watches.remove(handle)

    def _is_long_without_leader(self, now: float) -> bool:
        return self._leaderless_since is not None and now - self._leaderless_since > MAX_LEADERLESS_S

    def node_lost(self, node_id: str, reply: Reply) -> None:
        """End the watches of a node, which may have missed the last changes. It starts them again if it needs them."""
        for watch in list(self._watch_handles.get(node_id, ())):
            self._unwatch(node_id, CancelWatch(watch), reply)
            reply(WatchBroken(watch, oldest=0))
        self._watch_handles.pop(node_id, None)

    # -- managing and describing the group -----------------------------------------------------------------------------

    def _manage(self, node_id: str, message: ManageGroup, reply: Reply) -> None:
        replica = self._open_replica
        if message.action is GroupAction.SNAPSHOT:
            replica.store_snapshot()
        elif message.action is GroupAction.TRANSFER:
            if not replica.is_leader:
                reply(self._not_leader(message.request_id))
                return
            status = replica.status()
            if message.argument in status.configuration.voters and message.argument != status.leader:
                # Only a voter can take over, and the leader accepts no commands while it waits for that.
                replica.perform(replica.machine.transfer(self._clock(), message.argument))
        self._describe(node_id, DescribeGroup(message.request_id), reply)

    def _describe(self, _node_id: str, message: DescribeGroup, reply: Reply) -> None:
        replica = self._open_replica
        status = replica.status()
        peers = {peer.name: peer for peer in status.peers}
        configuration = status.configuration
        # While the voters are changing, a group with a leader reports the old voters. A group without one reports both
        # the old and the new voters, because an election needs both.
        voters = configuration.electorate
        if status.leader:
            voters = configuration.outgoing or configuration.voters
        members = [
            MemberDescription(
                name=name,
                is_voter=name in voters,
                match=peers[name].match if name in peers else 0,
                heard_s=round(peers[name].silent_s, 3) if name in peers else 0.0,
            )
            for name in configuration.members
        ]
        log = (status.first_index, status.last_index, status.commit, status.snapshot_index)
        role = status.role.value
        leader = status.leader

        def answer(revision: int, keys: int) -> None:
            reply(GroupDescription(message.request_id, role, status.term, leader, *log, revision, keys, members))

        if leader:
            answer(replica.store.revision, len(replica.store))
        else:
            # The replica determines the revision and the number of keys in the background.
            replica.report_summary(answer)

    # -- reports from the member ---------------------------------------------------------------------------------------

    def applied(self, done: Iterable[tuple[Command, Result]], term: int) -> None:
        """Update the leases and watches after entries of one term were applied, with these results."""
        # A new leader starts to time the leases at the first entry of its own term (see ``LeaseTimers``).
        if self._leases is None and term == self._led_term and self._open_replica.is_leader:
            self._leases = _LeaderLeases(self._clock, self._open_replica.store)
        elif self._leases is not None:
            for command, result in done:
                if not isinstance(result, TxnDone):
                    self._leases.track(command, result)
        if self._watches is not None:
            self._watches.changed()

    def role_changed(self, change: RoleChanged) -> None:
        """Handle a new role, leader or term."""
        self._led_term = change.term if change.role is Role.LEADER else 0
        if change.leader:
            self._leaderless_since = None
        elif self._leaderless_since is None:
            self._leaderless_since = self._clock()
        if change.role is not Role.LEADER:
            self._leases = None
            self._stopped_leading.set()
        else:
            self._stopped_leading.clear()

    async def wait_until_led_by_another(self, deadline: float) -> None:
        """Wait until this node is not the leader any more, or until the deadline."""
        with suppress(TimeoutError):
            async with asyncio.timeout(max(0.0, deadline - self._clock())):
                await self._stopped_leading.wait()

    def restored(self) -> None:
        """Use the store that the member has built from a snapshot. It has no history, so all watches end."""
        if self._watches is not None:
            self._watches.end_all(self._open_replica.store)

    # -- time ----------------------------------------------------------------------------------------------------------

    def next_expiry(self) -> float | None:
        """The earliest time at which ``handle_timeout`` may expire a lease."""
        return self._leases.timers.next_deadline() if self._leases is not None else None

    def handle_timeout(self, now: float) -> None:
        """Expire leases that were not renewed, and end all watches if there is no leader. Call this about every 250 ms.

        A member that cannot reach the group, or was removed without knowing it, gets no more changes. Ending its
        watches makes the clients continue them at another member.
        """
        if self._watches is not None and self._is_long_without_leader(now):
            self._watches.end_all(self._open_replica.store)
        if self._leases is None:
            return
        checkpoint = self._leases.key_expiry.handle_timeout(now)
        due = self._leases.timers.due(now)
        if checkpoint is not None:
            self._open_replica.pending.propose([encode_command(checkpoint)], lambda results: None)
        if due:
            self._open_replica.pending.propose([encode_command(ExpireLeases(due))], lambda results: None)

    _handlers: ClassVar[Mapping[type, Callable[[StrongServer, str, Any, Reply], None]]] = {
        SubmitCommands: _submit,
        SubmitReads: _read,
        RenewLeases: _renew,
        WatchKeys: _watch,
        CancelWatch: _unwatch,
        DescribeGroup: _describe,
        ManageGroup: _manage,
    }


class _LeaderLeases:
    """The deadlines of the store's leases, as one leader measures them. They are dropped when it stops leading."""

    def __init__(self, clock: Callable[[], float], store: KeyValueStore) -> None:
        self._clock = clock
        self.timers = LeaseTimers(clock(), store.leases)
        # Keys with a ttl have leases too. This produces *checkpoints*: commands that store the ages of those leases, so
        # that a new leader does not start their ttls again.
        self.key_expiry = KeyExpiry(clock(), store, self.timers)

    def track(self, applied: Command, result: Result) -> None:
        """Start or stop timers if a command has granted or ended leases."""
        command = applied.command if isinstance(applied, SessionCommand) else applied
        if isinstance(command, GrantLease) and isinstance(result, LeaseGranted):
            self.timers.granted(self._clock(), result.lease, command.ttl_ms)
            self.key_expiry.granted(self._clock(), command.ttl_ms)
        elif isinstance(result, LeasesEnded):
            self.timers.ended(result.leases)


def _defer_excess_results(results: Sequence[Result]) -> list[object]:
    """Limit the large values in a reply to about ``WINDOW_BYTES``, so that a burst of reads cannot fill the memory.

    Each further result with a large value is replaced by ``DEFERRED`` and its size, and the client asks for it again.
    """
    kept: list[object] = []
    room = WINDOW_BYTES
    for result in results:
        size = sum(map(len, references_in(result)))
        if size and room <= 0:
            kept.append(Raw(b"%s%d" % (DEFERRED, size)))
        else:
            kept.append(result)
        room -= size
    return kept


EVERYTHING = Range("")

# This callback gets the store's revision, or ``WATCH_ENDED``, and the changes.
OnChanges = Callable[[int, list[KeyValue]], None]


class WatchServer:
    """Sends each watcher every change once and in order, as soon as this member has applied it."""

    def __init__(self, store: KeyValueStore) -> None:
        self._store = store
        self._reported_revision = store.revision
        self._new_handles = count(1)
        self._watchers = Watchers()
        # Each watch's handle maps to the first revision to report, and the function to call.
        self._callbacks: dict[int, tuple[int, OnChanges]] = {}

    def add(self, watched: Read, since: int, notify: OnChanges) -> int | Compacted:
        """Watch changes from revision ``since`` on. Returns the watch's handle, or ``Compacted`` if it is too old."""
        # The first notification has the past changes, if any. ``changed`` reports those after ``_reported_revision``.
        events = self._store.events(since, watched) if since <= self._reported_revision else ()
        if isinstance(events, Compacted):
            return events
        handle = next(self._new_handles)
        self._watchers.add(handle, watched)
        self._callbacks[handle] = max(since, self._reported_revision + 1), notify
        notify(self._reported_revision, list(events))
        return handle

    def remove(self, handle: int) -> None:
        self._callbacks.pop(handle, None)
        self._watchers.remove(handle)

    def changed(self) -> None:
        """Notify the watchers if the store has a new revision."""
        revision = self._store.revision
        if revision == self._reported_revision:
            return
        since = self._reported_revision + 1
        self._reported_revision = revision
        if not self._callbacks:
            return
        events = self._store.events(since, EVERYTHING)
        if isinstance(events, Compacted):
            self.end_all(self._store)
            return
        changes_by_handle: dict[int, list[KeyValue]] = {}
        for event in events:
            for handle in self._watchers.of(event.key):
                changes_by_handle.setdefault(handle, []).append(event)
        for handle, changes in changes_by_handle.items():
            if handle not in self._callbacks:
                continue  # A watcher that was notified just now has ended this watch.
            first, notify = self._callbacks[handle]
            wanted = [event for event in changes if event.mod_revision >= first]
            if wanted:
                notify(revision, wanted)

    def end_all(self, store: KeyValueStore) -> None:
        """End all watches, and serve new ones from ``store``."""
        self._store = store
        self._reported_revision = store.revision
        ended = self._callbacks
        self._callbacks = {}
        self._watchers = Watchers()
        for _, notify in ended.values():
            notify(WATCH_ENDED, [])
