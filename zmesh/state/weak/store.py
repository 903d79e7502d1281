"""The weak store: this node's copies of shards, their disk, and their placement (docs/design/10-shared-state.md).

``WeakStore`` opens when an agent first uses it, on this node or another one. It drives
``state/protocol/anti_entropy.py``, which synchronises the copies of all nodes. ``epochs.py`` follows the placement of
the shards on nodes, and ``set_back.py`` guards against a disk that has forgotten something.

A write is visible on this node at once. It is committed to the disk some milliseconds later, together with all writes
made meanwhile, and only then sent to other nodes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import chain, zip_longest
from math import inf
from pathlib import Path
from typing import Final, Protocol

from msgspec.structs import replace

from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.model import NodeStatus
from zmesh.base.process.loop import LoopThread, outcome
from zmesh.base.process.tasks import Tasks
from zmesh.base.process.threads import in_thread
from zmesh.base.process.timers import TimerCheck, Timers
from zmesh.base.sqlite.files import JournalLoss
from zmesh.base.sqlite.journal import Journal
from zmesh.errors import JournalError, MinorityPartition, NetworkError, NotJoined, Refused, UsageError
from zmesh.registry.registry import Registry
from zmesh.security.policy.enforcer import AccessControl, PausedWatches, machine_of
from zmesh.security.policy.rules import Act, Actor
from zmesh.state.channel import Channel, Service
from zmesh.state.protocol.anti_entropy import (
    NOBODY,
    Acked,
    AntiEntropy,
    Digest,
    Dropped,
    Effect,
    KeysChanged,
    Message,
    QuorumRefusal,
    QuorumRefused,
    ReadAnswered,
    ReadRequest,
    SendShardMessage,
    ShardCopy,
    ShardDigest,
    ShardPage,
    Synchronised,
)
from zmesh.state.protocol.anti_entropy_codec import (
    decode_anti_entropy,
    decode_context,
    decode_items,
    encode_anti_entropy,
    encode_context,
    encode_items,
)
from zmesh.state.protocol.crdt import (
    MAX_SKEW_MS,
    SHARDS,
    CausalContext,
    Commit,
    Dot,
    HybridClock,
    Shard,
    key_of_row,
    shard_of,
)
from zmesh.state.protocol.placement import Epoch, Placement, PlacementCandidate
from zmesh.state.strong.store import StrongStore
from zmesh.state.weak.access_check import HAND_OVER_S as FORMER_S
from zmesh.state.weak.access_check import WeakAccessCheck
from zmesh.state.weak.placement_epochs import EpochFollower
from zmesh.state.weak.redaction import UnreadableValues
from zmesh.state.weak.rollback_detection import DiskHistory, IncompleteShards, MarkerDisk, OnDone
from zmesh.state.weak.tables import RESTORED, SHARDS_FILE, ShardChange, Shards

QuorumAnswer = Acked | QuorumRefused | ReadAnswered
Holders = Sequence[tuple[str, ...]]  # by shard number: the nodes that hold it

COMMIT_S: Final = 0.002  # how long writes are collected for one commit
RETRY_S: Final = 0.5  # before a failed commit is tried again
FLUSH_S: Final = 3.0  # how long ``flushed`` waits for a disk that fails
PLACE_S: Final = 0.2  # between two checks which nodes are up
CONNECT_S: Final = 0.1  # between two checks which connections are needed
EXPIRE_S: Final = 1.0
IDLE_S: Final = 60.0  # how long a shard stays unused before it is released
FIRST_S: Final = 10.0  # how long the first reader of a shard waits for another node's copy, if one is up that has it
CHECK_S: Final = 1.0  # how long the first writer after a restart waits for it, before it writes as a fresh replica
CLIENT_S: Final = 10.0  # the same on a client, which has no copy of its own
ASK_S: Final = 0.03  # between two checks whether other nodes have everything
HAND_OVER_S: Final = 10.0  # how long a leaving node waits until those that are up have its writes; its file keeps them
QUORUMS: Final = "quorums"  # the source of the incident while copies catch up
SCRUB_S: Final = 2.0  # between two removals of the remains of values that this node may not read
WEAK_STORE: Final = "shards"  # the source of the incident while such values stay on the disk
MAX_TTL_S: Final = 100 * 365 * 86_400.0


class ShardUse:
    """A shard, and its use on this node."""

    __slots__ = ("is_synchronised", "is_touched", "number", "shard", "synchronised", "used_at", "watchers", "writable")

    def __init__(self, number: int) -> None:
        self.number = number
        self.shard: Shard | None = None  # None while the shard is not in use
        self.writable: Shard | None = None  # the same copy, once it may be written to
        self.is_touched = False  # since the last ``WeakStore._expire``
        self.used_at = 0.0
        self.watchers = 0  # watches, which keep the shard in use
        self.is_synchronised = False  # another node's copy has been merged into this one
        self.synchronised: asyncio.Event = asyncio.Event()

    def drop(self) -> None:
        """Forget the copy. The next one starts empty."""
        self.shard = self.writable = None
        self.is_synchronised = False
        self.synchronised.clear()


class WeakStore:
    """This node's copies of shards. Used on the event loop's thread.

    ``start`` opens the store only if this node has stored something before. ``open`` opens it in any case.
    """

    def __init__(
        self,
        channel: Channel,
        registry: Registry,
        strong: StrongStore,
        own: str,
        incarnation: int,
        is_client: bool,
        clock: Callable[[], float],
        wall_ms: Callable[[], int],
        storage: ShardsStorage | None,
        incidents: IncidentLog,
        others_met: Callable[[], Awaitable[None]],
        access: AccessControl,
        timers: Timers,
    ) -> None:
        """``others_met`` waits until this node knows which other nodes there are."""
        self._access = access
        self._timers = timers
        self.guard = WeakAccessCheck(access, clock, self._dots_of)
        self.epochs = EpochFollower(
            strong, own, is_client, self, registry.incarnation_of, self.guard, incidents, timers
        )
        self._strong = strong
        self.watchers = KeyWatchers()
        self.pauses = PausedWatches(incidents)
        self.tasks = Tasks(incidents)  # each is ended by the one who has started it
        self.uses = [ShardUse(number) for number in range(SHARDS)]
        self.wall_ms = wall_ms
        self._channel = channel
        self._registry = registry
        self._own = own
        self._incarnation = incarnation
        self._is_client = is_client
        self._clock = clock
        self._storage = storage
        self._incidents = incidents
        self._loop = asyncio.get_running_loop()
        self._others_met = others_met
        self._thread = LoopThread(self._loop)
        self._stamps = HybridClock()
        # Set when the store opens:
        self._machine: AntiEntropy | None = None
        self._disk: ShardsDisk = MemoryDisk(own, incarnation)
        self._opening: asyncio.Task[None] | None = None
        self._early: list[tuple[str, bytes]] = []  # messages that arrived before it was open
        # Placement:
        self._placement = Placement()
        self._places: list[PlacementCandidate] = []
        self._epoch: Epoch | None = None
        self._all_holders: Holders = ()  # while shards are moving, with the former holders
        self._stand_ins: Mapping[int, tuple[str, ...]] = NOBODY
        self._connected: dict[str, bool] = {}  # by node: whether the registry has listed it as up since
        # Against a disk that was set back:
        self._history = DiskHistory(own, self._disk, wall_ms)
        self._incomplete = IncompleteShards(own)
        self._is_behind = False  # by the strong store's word, until all shards have caught up
        self._unchecked: dict[int, bool] = {}  # shards not used since the start: whether another copy was merged
        self._own_counters: dict[int, int] = {}  # of the disk's replica, in shards that are written as a fresh one
        # Commits:
        self._is_commit_due = self._is_committing = False
        self._waiting_for_commit: list[asyncio.Future[None]] = []
        self._dropped: dict[int, int] = {}
        self.disk_error: Exception | None = None  # of the last commit, if it failed
        # Against values on the disk that this node may not read:
        self._unreadable = UnreadableValues(self.guard.may_read)
        self._reader: Actor | None = None  # this node, when its rights were last applied to the disk
        self._rights_since = 0.0
        self.on_full_replica_digest: list[Callable[[Digest], None]] = []  # of a node that may store everything
        self.rights_changes = 0  # counts them, for watches
        # Other fields:
        self.quorum_answers: dict[int, Callable[[QuorumAnswer], None]] = {}
        self._news = asyncio.Event()
        self._trusted_at = 0.0
        self._is_leaving = self._has_left = self._was_set_back = False
        self._closed: NetworkError | None = None
        channel.listen(Service.SHARDS, self._receive)
        channel.on_lost.append(self._connection_lost)
        access.before_policy.append(lambda: self.guard.policy_changed(place.node for place in self.places()))
        access.on_policy.append(self._policy_changed)

    # -- opening -------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Open the store if this node has stored something before."""
        if self._storage is not None and self._storage.exists():
            self._open_soon()

    async def open(self) -> AntiEntropy:
        """Open the store, and wait until its copies are loaded. Raises ``NotJoined``."""
        self._thread.check()
        while self._machine is None and self._closed is None:
            await outcome(self._open_soon())
        if self._machine is None or self._closed is not None:
            raise NotJoined("the network has been left")
        return self._machine

    def _open_soon(self) -> asyncio.Task[None]:
        if self._opening is None or self._opening.done():
            self._opening = self.tasks.spawn(self._open(), "weak store")
        return self._opening

    async def _open(self) -> None:
        if self._storage is not None:
            self._disk = await self._open_disk(self._storage)
        # a node that wrongly believes to be alone would hold all shards, and send its writes to no other node
        await self._others_met()
        disk = self._disk
        machine = AntiEntropy(
            self._own, disk.replica_id, is_ephemeral=disk.is_ephemeral, may_forward=self.guard.may_keep
        )
        machine.restore(self._disk.shards, self._disk.last_counters)
        self._incomplete.add(self._disk.incomplete)
        self._history = DiskHistory(self._own, self._disk, self.wall_ms)
        self._unchecked = dict.fromkeys(range(SHARDS) if self._history.former else (), False)
        if self._disk.shards or self._disk.last_counters:
            self._trusted_at = self._clock() + FIRST_S
        self._machine = machine
        self._review_disk()
        self._place(is_new=True)
        for look, spacing_s in self._looks():
            self._timers.add(look, spacing_s)
        self.epochs.start()
        early = self._early
        self._early = []
        for node_id, payload in early:
            self._receive(node_id, payload)

    async def _open_disk(self, storage: ShardsStorage) -> ShardsDisk:
        try:
            call = self.tasks.caller(self._loop, "journal of shared state")
            return await in_thread(lambda: storage.open(self._own, call, self._found_damaged))
        except JournalError as error:
            reason = f"shared state is kept in memory alone: {error}"
            self._incidents.begin(IncidentKind.STATE_NOT_STORED, source=str(storage), reason=reason)
            return self._disk

    def _found_damaged(self, loss: JournalLoss) -> None:
        self._incidents.report(IncidentKind(loss.cause), source=str(self._storage), reason=loss.detail)

    # -- users ---------------------------------------------------------------------------------------------------------

    def use_of(self, key: str) -> ShardUse:
        """The shard that a key is in."""
        return self.uses[shard_of(key)]

    def shard(self, use: ShardUse) -> Shard:
        """This node's copy, created if there is none. Raises ``NotJoined`` if the store is not open."""
        if self._machine is None or self._closed is not None:
            raise NotJoined("the network has been left")
        use.is_touched = True
        if use.shard is None:
            self._do(self._machine.observe(use.number))
            use.shard = self._machine.shard(use.number)
            self._connect_partners()
        if use.shard is None:
            raise LookupError  # never: an observed shard has a copy
        return use.shard

    def writable_now(self, use: ShardUse) -> Shard | None:
        """The copy to write to, or None: then call ``writable``. It is always None while a policy is in force."""
        self._thread.check()
        return use.writable

    async def writable(self, use: ShardUse, key: str) -> Shard:
        """The copy to write this key to. Raises ``Refused``.

        A client first merges another node's copy, so that it can reuse the replica of an earlier client. A node that
        has just restarted does so too: if its disk was set back, as a virtual machine's may be, only other nodes know
        which dots it has used.
        """
        self.guard.check(Act.WRITE, key)
        await self.open()
        shard = self.shard(use)
        if use.writable is None:
            if self._is_client or self._clock() < self._trusted_at:
                await self._first_copy(use)
                shard = self.shard(use)
            if use.number in self._unchecked:
                shard = await self._choose_replica(use)
            if self._access.policy is None:
                use.writable = shard
        return shard

    async def readable(self, use: ShardUse, key: str | None = None) -> Shard:
        """The copy to read. The first reader waits until another node's copy has been merged into it, if there is one.

        Raises ``MinorityPartition`` on a client if no node answers, and ``Refused`` for a ``key`` that may not be read.
        """
        if key is not None:
            self.guard.check(Act.READ, key)
        await self.open()
        shard = self.shard(use)
        if self._is_client and not use.is_synchronised and not await _is_synchronised(use, CLIENT_S):
            raise MinorityPartition(
                f"no node that holds this key answered within {CLIENT_S:g} s: start one, or ask again"
            )
        if not use.is_synchronised and not self._is_alone(use):
            await self._first_copy(use)
            use.is_synchronised = True  # or the holders do not answer, and no better copy can be had
        return await self._choose_replica(use) if use.number in self._unchecked else shard

    async def _choose_replica(self, use: ShardUse) -> Shard:
        """Write as a fresh replica in this run, unless other holders can tell which dots the disk's one has used."""
        number = use.number
        is_missing = self._history.misses_holder(number, self._places)
        if not is_missing and not self._is_alone(use) and not use.is_synchronised:
            await _is_synchronised(use, CHECK_S)
        shard = self.shard(use)
        if number in self._unchecked:
            is_unknown = not self._unchecked.pop(number) and not self._is_alone(use)
            if (is_missing or is_unknown) and self._history.may_write_fresh:
                self._own_counters[number] = shard.last_counter
                shard.continue_as(Dot(fresh_replica(self._own, self._incarnation), 0))
        return shard

    async def _first_copy(self, use: ShardUse) -> None:
        """Wait until another node's copy has been merged, as long as a node is up that may have one."""
        until = self._clock() + FIRST_S
        while not use.is_synchronised and not self._is_alone(use) and self._clock() < until:
            await _is_synchronised(use, PLACE_S)

    def _is_alone(self, use: ShardUse) -> bool:
        """Whether no other node that is up could have more of this shard."""
        holders = self._all_holders[use.number] if self._all_holders else ()
        others = (*holders, *self._stand_ins.get(use.number, ()))
        return not any(node != self._own and self.is_up(node) for node in others)

    def keys(self, prefix: str) -> list[str]:
        """All keys with a prefix in this node's copies, sorted."""
        shards = [copy.shard for copy in self.copies.values()]
        return sorted(key for shard in shards for key in shard.all_keys() if key.startswith(prefix))

    @property
    def copies(self) -> Mapping[int, ShardCopy]:
        """This node's copies by shard number. Empty until the store is open."""
        return self._machine.copies if self._machine is not None else {}

    @property
    def open_quorums(self) -> int:
        """The unfinished QUORUM operations: tickets that wait for answers, and requests for acknowledgements."""
        return len(self.quorum_answers) + (len(self._machine.ack_requests) if self._machine is not None else 0)

    def stamp(self) -> int:
        """A hybrid logical timestamp for a write."""
        return self._stamps.tick(self.wall_ms())

    def expiry(self, ttl_s: object) -> int:
        """When a write with this time to live expires, in ms since the epoch; 0: never. Raises ``UsageError``."""
        if ttl_s is None:
            return 0
        if not isinstance(ttl_s, int | float) or isinstance(ttl_s, bool) or not 0 < ttl_s <= MAX_TTL_S:
            raise UsageError(f"ttl_s is a time in seconds above 0, of {MAX_TTL_S:.0f} at most, or None, not {ttl_s!r}")
        return self.wall_ms() + max(1, int(ttl_s * 1000))

    def wrote(self, use: ShardUse, key: str) -> None:
        """Schedule the commit of a key that was written on this node, and notify its watchers."""
        use.is_touched = True
        if not self._is_commit_due:
            self.commit_soon()
        if self.watchers:
            self.watchers.notify((key,))

    async def changed(self, event: asyncio.Event) -> bool:
        """Wait for an event of ``watchers``. Returns False if the node leaves."""
        await event.wait()
        event.clear()
        return self._closed is None

    async def changed_and_readable(self, event: asyncio.Event, key: str) -> bool:
        """Like ``changed``, for one key. While the policy does not let this node read it, the watch pauses."""
        try:
            while await self.changed(event):
                if self.guard.may_read(key):
                    return True
                self.pauses.begin(event, f"watch of the key {key}", self._access.explain(self._own, Act.READ, key))
        finally:
            self.pauses.end(event)
        return False

    def review_watch(self, event: asyncio.Event, prefix: str) -> None:
        """Note whether a watch of a prefix pauses: it does while this node may read no key with the prefix."""
        try:
            self.guard.check_prefix(prefix)
        except Refused as error:
            self.pauses.begin(event, f"watch of the keys {prefix}...", str(error))
        else:
            self.pauses.end(event)

    async def flushed(self) -> None:
        """Wait until all writes of this node outlive its process. Raises ``JournalError``, ``MinorityPartition``."""
        await self.open()
        self._place()
        while True:
            try:
                async with asyncio.timeout(FLUSH_S):
                    await self.committed()
                    break
            except TimeoutError:
                if self.disk_error is not None:
                    raise JournalError(f"{self.disk_error}; it is tried again until this node ends") from None
        if self._is_client and not (await self._is_handed_over(CLIENT_S, is_needed=True) and self.places()):
            raise MinorityPartition(
                "no node has stored what this client wrote, and it is lost when the client ends: start a node, and "
                "wait again"
            )

    # -- placement -----------------------------------------------------------------------------------------------------

    def places(self) -> list[PlacementCandidate]:
        """The nodes that are up and may hold shards, sorted by name."""
        records = sorted(self._registry.records_up(), key=lambda record: record.node_id)
        keepers = [record for record in records if not record.client and self.guard.may_keep(record.node_id)]
        return [PlacementCandidate(record.node_id, record.zone) for record in keepers]

    def barred(self) -> list[str]:
        """The nodes that are up, and that the policy does not let hold shards."""
        return [record.node_id for record in self._registry.records_up() if not self.guard.may_keep(record.node_id)]

    def _policy_changed(self) -> None:
        for use in self.uses:
            use.writable = None
        if self._machine is not None:
            self.guard.policy_changed(place.node for place in self._places)  # for a change of roles
            self._place()
            self._review_disk()

    def _review_disk(self) -> None:
        """Apply this node's present rights to its disk."""
        self._reader, self._rights_since = self._access.actor_of(self._own), self._clock()
        self.rights_changes += 1
        self.watchers.wake_all()
        self.guard.note_own_writes(machine_of(self._own), self.copies)
        if not self._disk.is_ephemeral:
            if any(copy.is_holder for copy in self.copies.values()):
                self._access.count_replica_refusal()
            self._unreadable.rights_changed(self.copies, is_restricted=self.guard.is_restricted)
            if not self._is_clean:
                self.commit_soon()

    def _scrub(self, now: float) -> None:
        """Remove the remains of values that this node may not read, and report those that must stay."""
        if self._access.enforced is not None and self._reader != self._access.actor_of(self._own):
            self._review_disk()  # its agents can do other things now
        self._scrub_soon()
        is_late = now >= self._rights_since + FORMER_S
        if is_late and (keys := sum(not self.guard.may_write(key) for key in self._unreadable.staying())):
            reason = (
                f"this node may not read {keys} shared keys, and still stores them, since no node that may store "
                "everything has them: start one. If one runs, apply a policy that lets this node read and write "
                "everything, and then the present one again"
            )
            self._incidents.begin(IncidentKind.FORBIDDEN_STATE_KEPT, source=WEAK_STORE, reason=reason)
        else:
            self._incidents.end(IncidentKind.FORBIDDEN_STATE_KEPT, source=WEAK_STORE)

    def _scrub_soon(self) -> None:
        unreadable = self._unreadable
        if unreadable.has_deleted and self.disk_error is None:
            rewrites = unreadable.must_rewrite
            unreadable.has_deleted = False
            unreadable.must_rewrite = False
            self._disk.scrub(self._scrubbed, rewrites=rewrites)

    def _scrubbed(self, error: Exception | None) -> None:
        if error is None:
            self._incidents.end(IncidentKind.FORBIDDEN_STATE_KEPT, source=str(self._storage))
            return
        self._unreadable.failed()
        reason = f"the file still has remains of shared values that this node may not read: {error}"
        self._incidents.begin(IncidentKind.FORBIDDEN_STATE_KEPT, source=str(self._storage), reason=reason)

    def _dots_of(self, number: int, key: str) -> Iterable[Dot]:
        copy = self.copies.get(number)
        return copy.shard.items(key) if copy is not None else ()

    def is_up(self, node_id: str) -> bool:
        """Whether the registry lists a node as up. Silent nodes are not."""
        return any(record.node_id == node_id for record in self._registry.records_up())

    def _is_any_silent(self) -> bool:
        """Whether a node other than a client is silent. It may return at any time."""
        return any(not node.is_client for node in self._registry.nodes(NodeStatus.INACTIVE))

    def holders_of(self, key: str) -> tuple[str, ...]:
        """The nodes that hold a key."""
        return self._placement.holders(shard_of(key))

    def quorum_groups(self, number: int) -> list[tuple[str, ...]]:
        """The holders of a shard and, while it moves, its former holders. A quorum needs a majority of each group."""
        before = Placement(self._epoch.before).holders(number) if self._epoch and self._epoch.before else ()
        return [self._placement.holders(number), before]

    def counts_own_copy(self, number: int, epoch: int) -> bool:
        """Whether this node's own copy counts for a quorum operation that it began in this epoch.

        It does not count once a newer epoch has begun, or while it lacks acknowledged writes that other holders may
        have.
        """
        holders = {node for group in self.quorum_groups(number) for node in group}
        return self.epochs.number == epoch and self._own in holders and number not in self._incomplete

    def why_no_quorum(self, number: int) -> str:
        """What to tell a caller for whom too few holders of a shard have answered."""
        if not self.epochs.number:
            return self._strong.absence or "the strong store, which says where they are, does not answer"
        holders = dict.fromkeys(node for group in self.quorum_groups(number) for node in group)
        if gone := [node for node in holders if not self.is_up(node)]:
            return f"start {', '.join(gone)} again, or wait for the network"
        return "they are busy, cut off from here, or catching up after a loss of their disks"

    def set_epoch(self, epoch: Epoch) -> None:
        """Use the placement of a new epoch, instead of one on the nodes that this node sees."""
        self._epoch = epoch
        self._placement.move_to(epoch.nodes)
        self._mend(self._incomplete)
        self._place(is_new=True)

    def _place(self, *, is_new: bool = False) -> None:
        """Pass the placement to the machine: the epoch's or, without an epoch, one on the nodes that are up."""
        places = self.places()
        epoch = self._epoch
        if self._machine is None or (not is_new and places == self._places):
            return
        self._places = places
        before: Holders = ()
        if epoch is None:
            self._placement.move_to(places)
            holders: Holders = self._placement.all_holders()
            self._stand_ins = NOBODY
        else:
            before = Placement(epoch.before).all_holders() if epoch.before else ()
            holders = self._placement.all_holders()
            staying = [place for place in places if not (self._is_leaving and place.node == self._own)]
            self._stand_ins = stand_ins(staying, holders, before)
        self._all_holders = [(*now, *then) for now, then in zip_longest(holders, before, fillvalue=())]
        holding = {node for nodes in (*self._all_holders, *self._stand_ins.values()) for node in nodes}
        self._history.meet(place for place in places if place.node in holding)
        number = epoch.number if epoch is not None else 0
        self._do(self._machine.place(self._clock(), number, holders, before, self._stand_ins))
        self._connect_partners()

    # -- connections ---------------------------------------------------------------------------------------------------

    def _connect_partners(self) -> None:
        """Connect to the nodes to synchronise with. Drop those that are gone, since their links may last for long."""
        for node in [node for node, was_up in self._connected.items() if was_up and not self.is_up(node)]:
            self._connection_lost(node)
        for node in self._machine.partners if self._machine is not None else ():
            if self.is_up(node):
                self._connect(node)
                self._connected[node] = True

    def _connect(self, node_id: str) -> None:
        """Tell the machine that another node is connected. The registry may not list that node yet."""
        if self._machine is not None and node_id not in self._connected:
            self._connected[node_id] = False
            self._do(self._machine.connected(self._clock(), node_id))

    def _connection_lost(self, node_id: str) -> None:
        """Tell the machine that the last messages to a node may be lost."""
        if self._machine is not None and self._connected.pop(node_id, None) is not None:
            self._do(self._machine.lost(self._clock(), node_id))

    # -- messages and effects ------------------------------------------------------------------------------------------

    def _receive(self, node_id: str, payload: bytes) -> None:
        """Handle another node's anti-entropy message. Raises ``ProtocolViolation``."""
        if self._machine is None:
            if self._closed is None:
                self._early.append((node_id, payload))
                self._open_soon()
            return
        self._connect(node_id)
        received = decode_anti_entropy(payload)
        message = self.guard.admit(node_id, received)
        if isinstance(received, Digest):
            self._note_digest(self._machine, node_id, received, is_admitted=message is not None)
        if message is None:
            return
        if self._incomplete.has(message):
            tickets = (message.ticket,) if isinstance(message, ReadRequest) else message.tickets
            if tickets:
                self.send(node_id, QuorumRefusal(tickets, 0))
            if isinstance(message, ReadRequest):
                return
            message = replace(message, tickets=())
        self._do(self._machine.receive(self._clock(), node_id, message))
        if isinstance(message, ShardPage):
            self.commit_soon()  # it may contain only removals, which must be committed too
        news = self._news
        self._news = asyncio.Event()
        news.set()

    def _note_digest(self, machine: AntiEntropy, node_id: str, digest: Digest, *, is_admitted: bool) -> None:
        """Tell a node that may have no copies what it can delete, and learn what this one can."""
        if not is_admitted:
            if not digest.is_answer and self.guard.may_keep(self._own):
                self._do(machine.describe(node_id, digest))
        elif not self.guard.is_open and any(place.node == node_id for place in self._places):
            for call in self.on_full_replica_digest:
                call(digest)
            if self._unreadable.is_restricted:
                self._unreadable.stored_elsewhere(digest, self.copies)
                if not self._is_clean:
                    self.commit_soon()

    async def query_full_replicas(self, numbers: Collection[int]) -> None:
        """Have ``on_full_replica_digest`` called for these shards. Those with a copy here are compared anyway."""
        await self.open()
        self._place()
        nothing = Shard(self._disk.replica_id).hashes.total()
        lacking = tuple(
            ShardDigest(number, CausalContext(), nothing) for number in numbers if number not in self.copies
        )
        for place in self._places:
            if place.node == self._own:
                shards = (copy for number, copy in self.copies.items() if number in numbers and copy.is_holder)
                own = tuple(ShardDigest(copy.number, copy.shard.committed_context, nothing) for copy in shards)
                for call in self.on_full_replica_digest if not self._disk.is_ephemeral else ():
                    call(Digest(0, own, is_answer=True))
            elif lacking:
                self.send(place.node, Digest(0, lacking, is_answer=False))  # without an epoch, it moves no shard

    async def news(self) -> None:
        """Wait for the next message of any node."""
        await self._news.wait()

    def send(self, node_id: str, message: Message) -> None:
        """Send a message at once, because a caller waits for its answer."""
        if self.is_up(node_id):  # observed shards may get their updates from any connected node
            self._connect(node_id)
        self._do((SendShardMessage(node_id, message, is_urgent=True),))

    def _do(self, effects: Iterable[Effect]) -> None:
        """Carry out the machine's effects, in order."""
        self._timers.wake()
        for effect in effects:
            if isinstance(effect, SendShardMessage):
                if not self.guard.may_get(effect.node, effect.message):
                    continue
                message = self.guard.as_sent(effect.node, effect.message)
                for part in self._incomplete.disclaimed(message) if isinstance(message, Digest) else (message,):
                    self._channel.send(
                        effect.node, Service.SHARDS, encode_anti_entropy(part), is_urgent=effect.is_urgent
                    )
            elif isinstance(effect, KeysChanged):
                if not self._stamps.observe(effect.stamp, self.wall_ms()):
                    skew_s = MAX_SKEW_MS // 1000
                    reason = f"another node's clock is over {skew_s} s ahead of this one's: check both clocks"
                    self._incidents.report(IncidentKind.CLOCK_SKEW, source="", reason=reason)
                self.watchers.notify(effect.keys)
                self.commit_soon()
            elif isinstance(effect, Synchronised):
                self._synchronised(effect)
            elif isinstance(effect, Dropped):
                self._dropped[effect.shard] = self._own_counters.get(effect.shard, effect.last_counter)
                self.uses[effect.shard].drop()
                self.commit_soon()
            elif effect.ticket in self.quorum_answers:
                self.quorum_answers[effect.ticket](effect)

    def _synchronised(self, effect: Synchronised) -> None:
        use = self.uses[effect.shard]
        shard = self.copies[effect.shard].shard
        if not self._was_set_back and shard.was_set_back:
            self._report_set_back()
        if not use.is_synchronised:
            use.is_synchronised = True
            use.synchronised.set()
        if effect.shard in self._unchecked:
            self._unchecked[effect.shard] = True
        self._incomplete.synchronised(effect.shard, effect.node)
        if effect.shard in self._incomplete:
            self._mend((effect.shard,))
        self.epochs.synchronised(effect.shard, effect.node, effect.epoch)

    # -- a disk that was set back --------------------------------------------------------------------------------------

    def _report_set_back(self) -> None:
        self._was_set_back = True
        reason = (
            "this node's files are older than its last run, as after a virtual machine was set back to a snapshot: "
            "what it has lost of shared state comes back from other nodes. Restore copies of 'zmesh state backup' "
            "instead"
        )
        self._incidents.report(IncidentKind.DISK_SET_BACK, source="", reason=reason)

    def check_serial(self, witnessed: int) -> None:
        """See ``Copies``."""
        if self._history.is_behind(witnessed):
            self._is_behind = True
            self._incomplete.add(range(SHARDS))

    async def next_serial(self) -> int:
        """See ``Copies``. A disk that is behind keeps its serial, so that a restart finds it behind again."""
        return 0 if self._is_behind or self._machine is None else await self._history.next_serial()

    @property
    def is_catching_up(self) -> bool:
        """See ``Copies``. A copy that was restored together with the strong store is all that is left of its mesh."""
        return self._is_behind or any(self._disk.incomplete.get(number) != RESTORED for number in self._incomplete)

    def _mend(self, numbers: Iterable[int]) -> None:
        """Let those of these incomplete shards count again that have caught up. That takes an epoch to tell."""
        if self._epoch is None or not self._incomplete:
            return
        before = Placement(self._epoch.before)
        groups = [(self._placement.holders(number), before.holders(number)) for number in range(SHARDS)]
        for number in numbers:
            if self._incomplete.mark_complete(number, groups[number]):
                self._disk.mark_complete(number)
        awaited = {node for number in self._incomplete for node in self._incomplete.awaited(number, groups[number])}
        if not awaited:
            self._is_behind = False
            self._incidents.end(IncidentKind.DISK_SET_BACK, source=QUORUMS)
            self.epochs.stored()
        elif self._is_behind:
            reason = (
                "this node's disk is empty, or older than its last run, so it does not count for QUORUM until it has "
                f"caught up with {', '.join(sorted(awaited))}: start them. If one is lost for good, start a new node "
                "of its name; what only it had is lost"
            )
            self._incidents.begin(IncidentKind.DISK_SET_BACK, source=QUORUMS, reason=reason)

    def _to_store(self, number: int, commit: Commit) -> Commit:
        """A commit with the counter of the disk's own replica, which the next start goes on with."""
        if number not in self._own_counters:
            return commit
        if commit.last_counter:
            self._history.wrote_fresh()
        if (known := commit.context.last_of(self._disk.replica_id)) > self._own_counters[number]:
            self._own_counters[number] = known
            self._report_set_back()
        return commit._replace(last_counter=self._own_counters[number])

    # -- quorums -------------------------------------------------------------------------------------------------------

    def expect_answers(self, ticket: int, take: Callable[[QuorumAnswer], None]) -> None:
        """Call ``take`` with each holder's answer to this ticket, until ``forget`` is called."""
        self.quorum_answers[ticket] = take

    def forget(self, ticket: int) -> None:
        """Ignore further answers to this ticket."""
        del self.quorum_answers[ticket]
        if self._machine is not None:
            self._machine.forget(ticket)

    async def request_acks(self, ticket: int, use: ShardUse, key: str, removed: tuple[Dot, ...]) -> None:
        """Ask all holders to acknowledge this node's copy of a key. Wait until that copy is on this node's disk."""
        machine = await self.open()
        self._do(machine.request_acks(ticket, use.number, key, removed))
        self.commit_soon()
        await self.committed()

    # -- commits -------------------------------------------------------------------------------------------------------

    def commit_soon(self, after_s: float = COMMIT_S) -> None:
        """Commit all writes in ``after_s``, including those made until then."""
        if not self._is_commit_due and self._machine is not None:
            self._is_commit_due = True
            self._timers.wake()
            self._loop.call_later(after_s, self._commit)

    async def committed(self) -> None:
        """Wait until all earlier writes of this node are on its disk."""
        if not self._is_clean:
            future: asyncio.Future[None] = self._loop.create_future()
            self._waiting_for_commit.append(future)
            self.commit_soon()
            await future

    @property
    def _is_clean(self) -> bool:
        return all(copy.shard.is_clean for copy in self.copies.values())

    def _commit(self) -> None:
        """Commit all writes, unless a commit is running. That one schedules the next when it ends."""
        self._is_commit_due = False
        if self._machine is None or self._is_committing:
            return
        commits = self._machine.begin_commits()
        dropped = self._dropped
        if not commits and not dropped:
            waiting = self._waiting_for_commit
            self._waiting_for_commit = []
            _release(waiting)
            return
        self._dropped, self._is_committing, began = {}, True, self._loop.time()
        waiting = self._waiting_for_commit
        self._waiting_for_commit = []
        commits = {number: self._to_store(number, commit) for number, commit in commits.items()}
        self._unreadable.dropped(dropped)
        copies = self.copies
        to_store = self._unreadable.to_store
        commits = {number: to_store(number, copies[number].shard, commit) for number, commit in commits.items()}
        self._disk.store(commits, dropped, lambda error: self._stored(commits, dropped, waiting, began, error))

    def _stored(
        self,
        commits: dict[int, Commit],
        dropped: dict[int, int],
        waiting: list[asyncio.Future[None]],
        began: float,
        error: Exception | None,
    ) -> None:
        self._is_committing = False
        self.disk_error = error
        if self._machine is None:
            return
        if error is not None:
            reason = f"shared state cannot be stored, and is not sent to other nodes: {error}"
            self._incidents.begin(IncidentKind.STATE_NOT_STORED, source="", reason=reason)
            self._dropped = dropped | self._dropped
            self._unreadable.failed()
            self._waiting_for_commit += waiting
            for number in commits:
                self._machine.failed(number)
            if self._closed is None:
                self._loop.call_later(RETRY_S, self.commit_soon)
            else:
                self._give_up(self._closed)
            return
        self._incidents.end(IncidentKind.STATE_NOT_STORED, source="")
        for number in commits:
            self._do(self._machine.committed(self._clock(), number))
        _release(waiting)
        self.epochs.stored()
        # for the writes that were made during the commit
        self.commit_soon(max(0.0, began + COMMIT_S - self._loop.time()))

    def _give_up(self, error: NetworkError) -> None:
        """Fail the callers that wait for a commit: the node leaves, its disk fails, and the writes are lost."""
        waiting = self._waiting_for_commit
        self._waiting_for_commit = []
        for future in waiting:
            if not future.done():
                future.set_exception(error)

    # -- timers and shutdown -------------------------------------------------------------------------------------------

    def _looks(self) -> tuple[tuple[TimerCheck, float], ...]:
        """What the alarms call while the store is open, each with its spacing."""
        return (
            (self._review_places, PLACE_S),
            (self._synchronise, 0.0),
            (self._review_partners, CONNECT_S),
            (self._tidy, EXPIRE_S),
            (self._review_remains, SCRUB_S),
        )

    def _review_places(self, _now: float) -> float:
        self._place()
        return inf

    def _synchronise(self, now: float) -> float:
        if self._machine is None or self._has_left:
            return inf
        if now >= self._machine.next_deadline():
            self._do(self._machine.handle_timeout(now))
        return self._machine.next_deadline()

    def _review_partners(self, _now: float) -> float:
        if not self._has_left:
            self._connect_partners()
        return inf

    def _tidy(self, now: float) -> float:
        if self._machine is None or self._has_left:
            return inf
        self._expire(self._machine, now)
        return min(now + EXPIRE_S, self._timers.next_idle_check(now))

    def _review_remains(self, now: float) -> float:
        if self._machine is None or self._has_left:
            return inf
        self._scrub(now)
        return now if self._access.enforced is not None or self._unreadable.has_deleted else inf

    def _expire(self, machine: AntiEntropy, now: float) -> None:
        """Remove expired values, and release unused shards."""
        before_ms = self.wall_ms() - MAX_SKEW_MS
        for use in self.uses:
            shard = machine.shard(use.number)
            if shard is not None and (keys := shard.expire(before_ms)):
                self.watchers.notify(keys)
                self.commit_soon()
            if use.is_touched or use.watchers:
                use.is_touched = False
                use.used_at = now
            elif use.shard is not None and now - use.used_at > IDLE_S:
                use.shard = use.writable = None
                machine.release(now, use.number)

    async def _is_handed_over(self, timeout_s: float, *, is_needed: bool = False) -> bool:
        """Wait until other nodes have stored all writes of this one. Returns whether they have, or no such node is up.

        With ``is_needed``, also wait while all nodes that could store them are silent.
        """
        machine = await self.open()
        until = self._clock() + timeout_s
        try:
            async with asyncio.timeout(timeout_s):
                await self.committed()
        except TimeoutError:
            return False
        while True:
            self._place()  # the shards of a holder that went down meanwhile have other holders now
            self._connect_partners()
            questions = machine.hand_over(self.is_up)
            is_done = not questions and not (is_needed and not self._places and self._is_any_silent())
            if is_done or self._clock() >= until:
                return is_done
            self._do(questions)
            await asyncio.sleep(ASK_S)

    async def leave(self) -> None:
        """Wait until other nodes have this node's writes, and stop synchronising."""
        if self._machine is not None:
            self._is_leaving = True
            self._place(is_new=True)  # other nodes may have joined a moment ago
            has_written = any(copy.shard.last_counter for copy in self.copies.values())
            await self._is_handed_over(HAND_OVER_S, is_needed=self._is_client and has_written)
            self._do(self._machine.leave())
            self._has_left = True

    async def close(self, error: NetworkError) -> None:
        """Commit the last writes, and close the disk."""
        self._closed = error
        for look, _ in self._looks():
            self._timers.remove(look)
        self.watchers.wake_all()
        if self._opening is not None:
            await asyncio.gather(self._opening, return_exceptions=True)
        for use in self.uses:
            use.drop()  # later writes raise ``NotJoined``
        if self._machine is not None:
            with suppress(NetworkError):  # of the disk, which has been reported already
                await self.committed()
            self._scrub_soon()
            self._machine = None
            await in_thread(self._disk.close)


async def _is_synchronised(use: ShardUse, timeout_s: float) -> bool:
    """Wait until another node's copy has been merged into this one. Returns whether that happened in time."""
    try:
        async with asyncio.timeout(timeout_s):
            return await use.synchronised.wait()
    except TimeoutError:
        return False


def _release(waiting: list[asyncio.Future[None]]) -> None:
    for future in waiting:
        if not future.done():
            future.set_result(None)


def stand_ins(places: Sequence[PlacementCandidate], holders: Holders, before: Holders) -> dict[int, tuple[str, ...]]:
    """For each shard whose holders are all down, the nodes out of ``places`` that take it over."""
    there = {place.node: None for place in places}
    now_and_then = zip_longest(holders, before, fillvalue=())
    gone = [number for number, nodes in enumerate(now_and_then) if not any(node in there for node in chain(*nodes))]
    placement = Placement(places if gone else ())
    return {number: placement.holders(number) for number in gone}


class KeyWatchers:
    """Events that are set when a key changes. A slow reader gets the latest value, and skips those in between."""

    def __init__(self) -> None:
        self._keys: dict[str, dict[asyncio.Event, None]] = {}
        self._prefixes: dict[asyncio.Event, tuple[str, dict[str, None]]] = {}

    def __bool__(self) -> bool:
        return bool(self._keys or self._prefixes)

    def add(self, key: str) -> asyncio.Event:
        """An event that is set whenever the key may have changed."""
        event = asyncio.Event()
        self._keys.setdefault(key, {})[event] = None
        return event

    def add_prefix(self, prefix: str) -> tuple[asyncio.Event, dict[str, None]]:
        """An event for all keys with a prefix, and a dict that collects the keys that have changed."""
        event = asyncio.Event()
        keys = dict[str, None]()
        self._prefixes[event] = prefix, keys
        return event, keys

    def remove(self, key: str, event: asyncio.Event) -> None:
        """Remove an event that ``add`` or ``add_prefix`` returned."""
        self._prefixes.pop(event, None)
        events = self._keys.get(key)
        if events is not None:
            events.pop(event, None)
            if not events:
                del self._keys[key]

    def notify(self, keys: Iterable[str]) -> None:
        """Set the events of keys that may have changed."""
        for key in keys:
            for event in self._keys.get(key, ()):
                event.set()
            for event, (prefix, changed) in self._prefixes.items():
                if key.startswith(prefix):
                    changed[key] = None
                    event.set()

    def wake_all(self) -> None:
        """Set all events, because the node leaves, or its rights have changed."""
        for event in (*chain(*self._keys.values()), *self._prefixes):
            event.set()


# -- the disk ----------------------------------------------------------------------------------------------------------

ID_CHARS: Final = 8


def fresh_replica(node_id: str, incarnation: int) -> str:
    """The name of a replica that only one run of a node writes as."""
    return f"{node_id}~{incarnation:x}"


class ShardsDisk(MarkerDisk, Protocol):
    """Stores this node's copies. ``shards`` and ``last_counters`` have the contents that it had when it was opened."""

    replica_id: str  # the name under which this node writes
    is_ephemeral: bool  # it stores nothing beyond the end of the process
    shards: dict[int, Shard]
    last_counters: dict[int, int]  # of shards that were dropped
    incomplete: Mapping[int, str]  # shards that may lack acknowledged writes, with the reason

    def store(self, commits: Mapping[int, Commit], dropped: Mapping[int, int], on_done: OnDone) -> None:
        """Write all changes in one transaction. ``dropped`` has the last counters of shards to delete."""

    def mark_complete(self, shard: int) -> None:
        """Mark a shard as complete: it has all writes again that this node ever acknowledged."""

    def scrub(self, on_done: OnDone, *, rewrites: bool) -> None:
        """See ``Journal.scrub``."""

    def close(self) -> None:
        """Wait until everything is written, and close. Blocks."""


class ShardsStorage(Protocol):
    """The location of a ``ShardsDisk``, which may not exist yet. Its ``str`` is shown to the user."""

    def exists(self) -> bool:
        """Whether this node has stored something before."""

    def open(self, node_id: str, call: Callable[..., object], on_loss: Callable[[JournalLoss], None]) -> ShardsDisk:
        """Open the disk, or create it. ``call`` runs the callbacks of finished writes on the event loop's thread.

        Blocks. Raises ``JournalError``.
        """


class MemoryDisk:
    """The ``ShardsDisk`` of a client: it stores nothing, so each start of the client is a new replica."""

    def __init__(self, node_id: str, incarnation: int) -> None:
        self.replica_id = fresh_replica(node_id, incarnation)
        self.marker = b""
        self.is_ephemeral = True
        self.shards: dict[int, Shard] = {}
        self.last_counters: dict[int, int] = {}
        self.incomplete: Mapping[int, str] = {}

    def store(self, commits: Mapping[int, Commit], dropped: Mapping[int, int], on_done: OnDone) -> None:
        asyncio.get_running_loop().call_soon(on_done, None)

    def write_marker(self, marker: bytes, on_done: OnDone) -> None:
        on_done(None)

    def mark_complete(self, shard: int) -> None:
        """See ``ShardsDisk``. No shard is ever incomplete."""

    def scrub(self, on_done: OnDone, *, rewrites: bool) -> None:
        on_done(None)

    def close(self) -> None:
        """See ``ShardsDisk``."""


class FileDisk:
    """A ``ShardsDisk`` in a file. Opening it reads everything, which blocks. Raises ``JournalError``."""

    def __init__(
        self, path: Path, node_id: str, call: Callable[..., object], on_loss: Callable[[JournalLoss], None]
    ) -> None:
        self.is_ephemeral = False
        self._journal = Journal(path, SHARDS_FILE, call=call, on_loss=on_loss)
        try:
            self._file = Shards(self._journal)
            self.replica_id = f"{node_id}~{self._journal.journal_id.hex()[:ID_CHARS]}"
            self.incomplete: Mapping[int, str] = self._file.incomplete
            self.marker = self._file.marker
            self.shards: dict[int, Shard] = {}
            self.last_counters: dict[int, int] = {}
            for number in range(SHARDS):
                stored = self._file.load_now(number)
                if stored.context:
                    restore(self, number, stored.context, stored.items)
        except BaseException:
            self._journal.close()
            raise

    def store(self, commits: Mapping[int, Commit], dropped: Mapping[int, int], on_done: OnDone) -> None:
        """See ``ShardsDisk``. Deletes the dropped shards first, since ``commits`` may contain them again."""
        try:
            for number, last_counter in dropped.items():
                self._file.drop(number, encode_context(CausalContext(), last_counter))
            self._file.store(changes_of(commits), lambda _, error: on_done(error))
        except JournalError as error:
            on_done(error)

    def write_marker(self, marker: bytes, on_done: OnDone) -> None:
        try:
            self._file.write_marker(marker, lambda _, error: on_done(error))
        except JournalError as error:
            on_done(error)

    def mark_complete(self, shard: int) -> None:
        if shard in self.incomplete:
            self._file.mark_complete([shard])

    def scrub(self, on_done: OnDone, *, rewrites: bool) -> None:
        self._journal.scrub(lambda _, error: on_done(error), rewrites=rewrites)

    def close(self) -> None:
        self._journal.close()


class StoredShards:
    """The path of a ``FileDisk``."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def __str__(self) -> str:
        return str(self._path)

    def exists(self) -> bool:
        return self._path.exists()

    def open(self, node_id: str, call: Callable[..., object], on_loss: Callable[[JournalLoss], None]) -> FileDisk:
        return FileDisk(self._path, node_id, call, on_loss)


def restore(disk: ShardsDisk, number: int, stored_context: bytes, items: Mapping[str, bytes]) -> None:
    """Decode a stored shard into ``disk.shards``, or into ``disk.last_counters`` if it was dropped."""
    context, last_counter = decode_context(stored_context)
    if not context and not items:
        disk.last_counters[number] = last_counter
        return
    shard = disk.shards[number] = Shard(disk.replica_id, last_counter)
    shard.restore(context, [(key_of_row(place), decode_items(blob)) for place, blob in items.items()])


def changes_of(commits: Mapping[int, Commit]) -> list[ShardChange]:
    """Encode commits for storage."""
    return [
        ShardChange(
            number,
            encode_context(commit.context, commit.last_counter),
            {row.row_key: encode_items(row.items) if row.items else None for row in commit.rows},
        )
        for number, commit in commits.items()
    ]
