"""Shared state in the simulator: nodes with copies of shards, disks and links that fail, users that write anything.

A node does here what the driver of a real one does: it commits what has changed, tells it afterwards, and keeps
connections to the partners that its machine names. What users do is observed as they see it, by the items before and
after.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, ClassVar, Final

from msgspec import Struct, field

from tests.subjects.faults import faults_with_disks
from zmesh.state.protocol import crdt
from zmesh.state.protocol.anti_entropy.copies import AntiEntropySettings
from zmesh.state.protocol.anti_entropy.effects import (
    Acked,
    Dropped,
    Effect,
    KeysChanged,
    SendShardMessage,
    Synchronised,
)
from zmesh.state.protocol.anti_entropy.machine import AntiEntropy
from zmesh.state.protocol.anti_entropy_codec import (
    decode_anti_entropy,
    encode_anti_entropy,
)
from zmesh.state.protocol.anti_entropy_messages import ReadRequest
from zmesh.state.protocol.causal_context import Dot
from zmesh.state.protocol.crdt import SHARDS, Commit, CrdtItem, ItemKind, Shard, shard_of
from zmesh.state.protocol.crdt_values import HybridClock, put_versioned
from zmesh.state.protocol.interests import Need
from zmesh.state.protocol.placement import Placement, PlacementCandidate
from zmesh.state.weak.disk import MemoryDisk, changes_of, restore
from zmesh.testing.connections import Stream
from zmesh.testing.scenario import Begin, Draw, Fault, Settings, Subject, names_of
from zmesh.testing.storage.commit_log import CommitLog, Crash, Record
from zmesh.testing.world import Checker, Host, Process, World

# -- the disk ----------------------------------------------------------------------------------------------------------


def records_of(commits: Mapping[int, Commit], dropped: Mapping[int, int]) -> list[Record]:
    """One transaction. What was dropped comes first: it may be here again."""
    records: list[Record] = [["drop", number, used] for number, used in dropped.items()]
    for change in changes_of(commits):
        records.append(["seen", change.shard, change.context])
        records += [["row", change.shard, *row] for row in change.items.items()]
    return records


def load(replica: str, records: list[Record]) -> tuple[dict[int, Shard], dict[int, int]]:
    """The copies there were, and what was used of those that were dropped."""
    seen: dict[int, bytes] = {}
    rows: dict[int, dict[str, bytes]] = {}
    dropped: dict[int, int] = {}
    for kind, number, *rest in records:
        if kind == "drop":
            _drop(number, seen, rows)
            dropped[number] = rest[0]
        elif kind == "seen":
            dropped.pop(number, None)
            seen[number] = rest[0]
        else:
            rows.setdefault(number, {})[rest[0]] = rest[1]
    disk = MemoryDisk(replica, 0)
    disk.replica_id = replica
    for number, data in seen.items():
        restore(disk, number, data, {row_key: row for row_key, row in rows.get(number, {}).items() if row is not None})
    return disk.shards, dropped | disk.last_counters


def _drop(number: int, *tables: dict[int, Any]) -> None:
    for table in tables:
        table.pop(number, None)


class Layout(Struct, frozen=True):
    """Which nodes hold which shard, as the Raft store says it."""

    epoch: int
    replicas: list[tuple[str, ...]]
    before: list[tuple[str, ...]]


class Written(Struct):
    """What users have done to a shard since the last commit."""

    added: dict[tuple[str, Dot], CrdtItem] = field(default_factory=dict)
    removed: dict[Dot, None] = field(default_factory=dict)
    counted: dict[str, int] = field(default_factory=dict)

    def follow(self, later: Written) -> None:
        """Take in what has come after it."""
        self.added |= later.added
        self.removed |= later.removed
        for key, amount in later.counted.items():
            self.counted[key] = self.counted.get(key, 0) + amount


class Begun(Struct, frozen=True):
    """Observation: this goes to the disk; ``used`` shows later whether it has come there."""

    shard: int
    used: int
    written: Written


class Committed(Struct, frozen=True):
    """Observation: it is there. ``items`` are those of the keys that have changed."""

    shard: int
    items: dict[str, Mapping[Dot, CrdtItem]]


class Seen(Struct, frozen=True):
    """Observation: users here see these items, and write under that replica id."""

    shard: int
    items: dict[str, Mapping[Dot, CrdtItem]]
    replica_id: str


class Restored(Struct, frozen=True):
    """Observation: this was on the disk: of each shard what was used, and the items of each key."""

    used: dict[int, int]
    items: dict[int, dict[str, dict[Dot, CrdtItem]]]


class LetGo(Struct, frozen=True):
    """Observation: this node has no copy of the shard any more."""

    shard: int


class Claimed(Struct, frozen=True):
    """What a user has written, and a quorum is to have."""

    shard: int
    key: str
    added: tuple[Dot, ...]
    removed: tuple[Dot, ...]


class Confirmed(Struct, frozen=True):
    """Observation: that node has said that it has this on its disk."""

    node: str
    claimed: Claimed


KEYS = tuple(f"{kind.name.lower()}{number}" for kind in ItemKind if kind != ItemKind.DOCUMENT for number in range(2))
SHARD_OF = {key: shard_of(key) for key in KEYS}
SHARDS_USED = tuple(dict.fromkeys(SHARD_OF.values()))
NAMES = (b"red", b"green", b"blue")
COMMIT_S = 0.002  # that writes are collected
SETTINGS = AntiEntropySettings(
    linger_s=3.0, piece_bytes=300, few_writers=2, few_observers=1, many_writers=2
)  # a page has two or three items
USED_S = (0.1, 5.0)
SKEW_MS = 5000  # between clocks, that is allowed for
TTLS_MS = (0, 0, 0, 0, 2000)
PAUSES_S = (0.01, 0.1, 0.5, 3.0)  # between two actions of a user
REMOVALS = 0.25
CLAIMS = 0.1  # of the writes are to be on the disks of others
CLAIMED_S = 5.0
NEVER_DORMANT = "n4"  # Like a node that is recovering or has restricted rights, it compares its empty shards too.
RENEWED = b"renewed"  # A real link also tells the other side that messages may have been lost.


class StoreProcess(Process):
    """A node and its user."""

    machine_class: ClassVar[type[AntiEntropy]] = AntiEntropy
    waits_for_commit: ClassVar[bool] = True
    pauses_s: ClassVar[tuple[float, ...]] = PAUSES_S
    is_ephemeral: ClassVar[bool] = False

    def __init__(self, host: Host, layout: Callable[[], Layout]) -> None:
        super().__init__(host)
        self.replica_id = f"{host.name}~{host.run if self.is_ephemeral else 1}"
        self.machine = self.machine_class(host.name, self.replica_id, SETTINGS, is_ephemeral=self.is_ephemeral)
        self.machine.digests.allows_dormancy = host.name != NEVER_DORMANT
        self.log = CommitLog(host, f"state{self.replica_id}")
        self.is_user_active = True
        self._layout = layout
        self._links: dict[str, Stream] = {}
        self._clock = HybridClock()
        self._written: dict[int, Written] = {}
        self._dropped: dict[int, int] = {}
        self._claims: dict[int, Claimed] = {}
        self._count = host.run << 32  # request ids: what was said to an earlier process may still come
        self._is_committing = False
        self._rng = host.random("user")
        self._interests_rng = host.random("interests")
        self._pause_s = self._rng.choice(self.pauses_s)

    # -- inputs --------------------------------------------------------------------------------------------------------

    def start(self, now: float) -> None:
        """Read the disk, learn the placement, and let the user begin."""
        shards, used = load(self.replica_id, self.log.records)
        items = {n: {key: dict(shard.items(key)) for key in shard.all_keys()} for n, shard in shards.items()}
        self.host.observe(Restored({number: shard.last_counter for number, shard in shards.items()} | used, items))
        self.machine.restore(shards, used)
        self.place(now)
        # A power cut breaks no stream in the simulator. Real nodes learn of the restart from the membership.
        for name in self.host.world.hosts if self.host.run > 1 else ():
            if name != self.host.name:
                self._link(name)
        self.host.after(self._rng.random(), self._act)

    def place(self, now: float) -> None:
        """The placement may be another one."""
        layout = self._layout()
        self._perform(self.machine.place(now, layout.epoch, layout.replicas, layout.before))
        self._meet()

    def receive(self, now: float, sender: str, message: bytes) -> None:
        if message != RENEWED:
            expanded = self.machine.expand(now, sender, decode_anti_entropy(message))
            self._perform(self.machine.receive(now, sender, expanded))
        elif self.is_connected_to(sender):
            self._perform(self.machine.connected(now, sender))

    def disconnected(self, now: float, peer: str) -> None:
        """Note the end of a connection, unless a newer one is open."""
        if peer in self._links and not self._links[peer].is_open:
            self._perform(self.machine.lost(now, peer))

    def handle_timeout(self, now: float) -> None:
        for number in SHARDS_USED:
            shard = self.machine.shard(number)
            keys = shard.expire(self.host.wall_ms - SKEW_MS) if shard is not None else ()
            if keys:
                self._see(number, keys)
        self._perform(self.machine.handle_timeout(now))
        self._meet()

    def next_deadline(self) -> float:
        return self.machine.next_deadline()

    # -- what a driver does --------------------------------------------------------------------------------------------

    def _perform(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, SendShardMessage):
                message = self.machine.abbreviate(effect.node, effect.message)
                self._link(effect.node).send(encode_anti_entropy(message))
            elif isinstance(effect, KeysChanged):
                self._clock.observe(effect.stamp, self.host.wall_ms)
                self._see(effect.shard, effect.keys)
            elif isinstance(effect, Dropped):
                self._dropped[effect.shard] = effect.last_counter
                self.host.observe(LetGo(effect.shard))
            elif isinstance(effect, Acked) and effect.request_id in self._claims:
                self.host.observe(Confirmed(effect.node, self._claims[effect.request_id]))
        self._commit_soon()

    def _meet(self) -> None:
        for node in self.machine.partners:
            self._link(node)

    def _link(self, node: str) -> Stream:
        if node not in self._links:
            self._links[node] = Stream(self.host, node, partial(self._connected, node))
        return self._links[node]

    def is_connected_to(self, node: str) -> bool:
        """Whether it receives messages now."""
        return self._link(node).is_open

    def _connected(self, node: str, now: float) -> None:
        self._link(node).send(RENEWED)
        self._perform(self.machine.connected(now, node))

    def _see(self, number: int, keys: Iterable[str]) -> None:
        shard = self.machine.shard(number)
        if shard is not None:
            self.host.observe(Seen(number, {key: dict(shard.items(key)) for key in keys}, shard.replica_id))

    def _commit_soon(self) -> None:
        if not self._is_committing:
            self._is_committing = True
            self.host.after(COMMIT_S, self._commit)

    def _commit(self) -> None:
        self._is_committing = False
        commits = self.machine.begin_commits()
        dropped = self._dropped
        if not commits and not dropped:
            return
        self._dropped = {}
        written = {number: self._written.pop(number, Written()) for number in commits}
        for number, commit in commits.items():
            self.host.observe(Begun(number, commit.last_counter, written[number]))
        keys = {number: list(dict.fromkeys(row.key for row in commit.rows)) for number, commit in commits.items()}
        self.log.submit(records_of(commits, dropped), partial(self._end_commit, keys, written, dropped))
        if not self.waits_for_commit:
            self._report(keys)

    def _end_commit(
        self, keys: dict[int, list[str]], written: dict[int, Written], dropped: dict[int, int], is_committed: bool
    ) -> None:
        if not self.waits_for_commit:
            return
        if is_committed:
            self._report(keys)
            return
        self._dropped = dropped | self._dropped
        for number in keys:
            self.machine.failed(number)
            written[number].follow(self._written.get(number, Written()))
            self._written[number] = written[number]
        self.host.after(0.1, self._commit_soon)

    def _report(self, keys: dict[int, list[str]]) -> None:
        for number in keys:
            effects = self.machine.committed(self.host.now, number)
            shard = self.machine.shard(number)
            if shard is not None:
                self.host.observe(Committed(number, {key: dict(shard.committed_items(key)) for key in keys[number]}))
            self._perform(effects)

    # -- the user ------------------------------------------------------------------------------------------------------

    def _act(self) -> None:
        rng = self._rng
        if rng.random() < 0.1:
            self._pause_s = rng.choice(self.pauses_s)
        if self.is_user_active:
            key = rng.choice(KEYS)
            number = SHARD_OF[key]
            self._perform(self.machine.follow(number, self._choose_interests(key)))
            self._perform(self.machine.observe(number))
            self._meet()
            self.host.after(rng.uniform(*USED_S), self._release, number)
            for _ in range(rng.choice((1, 1, 3))):
                self._write(key, number)
        self.host.after(rng.expovariate(1.0 / self._pause_s), self._act)

    def _choose_interests(self, key: str) -> list[Need] | None:
        """All changes, none, or those of one key. So a copy often changes between whole and partial."""
        return self._interests_rng.choice((None, [], [], [(key, None)]))

    def _release(self, number: int) -> None:
        self.machine.release(self.host.now, number)

    def _write(self, key: str, number: int) -> None:
        shard = self.machine.shard(number)
        if shard is None:
            return
        before = dict(shard.items(key))
        written = self._written.setdefault(number, Written())
        self._change(shard, key, written)
        after = shard.items(key)
        added = {dot: item for dot, item in after.items() if before.get(dot) != item}
        removed = tuple(dot for dot in before if dot not in after)
        written.added.update({(key, dot): item for dot, item in added.items()})
        written.removed |= dict.fromkeys(removed)
        if self._rng.random() < CLAIMS:
            self._claim(Claimed(number, key, tuple(added), removed))
        self._commit_soon()

    def _claim(self, claimed: Claimed) -> None:
        """As a quorum would: have others say that they have it, and ask one for what it has."""
        self._count += 1
        self._claims[self._count] = claimed
        self._perform(self.machine.quorums.request_acks(self._count, claimed.shard, claimed.key, claimed.removed))
        self.host.after(CLAIMED_S, self._forget, self._count)
        layout = self._layout()
        node = self._rng.choice(layout.replicas[claimed.shard])
        if node != self.host.name:
            known = tuple(self.machine.copies[claimed.shard].shard.items(claimed.key)) if self._count % 2 else None
            read = ReadRequest(self._count, layout.epoch, claimed.shard, claimed.key, known)
            self._perform([SendShardMessage(node, read, is_urgent=True)])

    def _forget(self, request_id: int) -> None:
        self.machine.quorums.forget(request_id)
        del self._claims[request_id]

    def _change(self, shard: Shard, key: str, written: Written) -> None:
        rng = self._rng
        wall_ms = self.host.wall_ms
        kind = ItemKind[key.rstrip("0123456789").upper()]
        name = rng.choice(NAMES) if kind in (ItemKind.SET, ItemKind.MAP) else b""
        stamp = self._clock.tick(wall_ms)
        ttl_ms = rng.choice(TTLS_MS)
        value = f"{self.host.name}/{stamp}".encode()
        if kind == ItemKind.COUNTER:
            amount = rng.randint(1, 9)
            shard.increment(key, amount)
            written.counted[key] = written.counted.get(key, 0) + amount
        elif rng.random() < REMOVALS:
            shard.discard(key, kind, name)
        elif kind == ItemKind.VERSIONED:
            put_versioned(shard, key, value, stamp)
        else:
            shard.put(key, kind, name, value, stamp, wall_ms + ttl_ms if ttl_ms else 0)


# -- short programs ----------------------------------------------------------------------------------------------------

# They use shared state for some seconds and end. What they wrote stays, and nothing else of them.

CLIENTS: Final = ("c0", "c1")
CLIENTS_USED_S: Final = (1.0, 6.0)
ASK_S: Final = 0.05
GONE_S: Final = (0.1, 2.0)
PATIENT: Final = 0.8


class ClientProcess(StoreProcess):
    """It ends when others have all that it wrote, however long that takes."""

    is_ephemeral = True

    def __init__(self, host: Host, layout: Callable[[], Layout]) -> None:
        super().__init__(host, layout)
        self._is_patient = self._rng.random() < PATIENT  # writes when it has what others have
        self._synchronised: dict[int, None] = {}

    def start(self, now: float) -> None:
        """Start again without the copies of the last run."""
        for number in SHARDS_USED:
            self.host.observe(LetGo(number))
        super().start(now)
        self.host.after(self._rng.uniform(*CLIENTS_USED_S), self._stop)

    def _perform(self, effects: Iterable[Effect]) -> None:
        effects = list(effects)
        self._synchronised |= {effect.shard: None for effect in effects if isinstance(effect, Synchronised)}
        super()._perform(effects)

    def _write(self, key: str, number: int) -> None:
        if number in self._synchronised or not self._is_patient:
            super()._write(key, number)

    def _stop(self) -> None:
        self.is_user_active = False
        self._hand_over()

    def _hand_over(self) -> None:
        shards = [shard for shard in map(self.machine.shard, SHARDS_USED) if shard is not None]
        is_ready = all(shard.is_clean for shard in shards) and all(map(self.is_connected_to, self.machine.partners))
        if not self.machine.has_handed_over(lambda node: True) or not is_ready:
            self._perform(self.machine.hand_over(lambda node: True))
            self._commit_soon()
            self.host.after(ASK_S, self._hand_over)
            return
        self._perform(self.machine.leave())
        self.host.after(ASK_S, self._end)

    def _end(self) -> None:
        host = self.host
        host.world.after(self._rng.uniform(*GONE_S), host.start_again)
        host.world.after(0.0, host.kill)


# -- what must hold ----------------------------------------------------------------------------------------------------

# No write has two contents, is lost or is counted twice; nothing that was removed comes back.

RESTART_S = 0.3


class Truth(Checker):
    """All that users have written and that has come to a disk: what has been added, and is not removed, is there."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.added: dict[tuple[str, Dot], CrdtItem] = {}
        self.removed: dict[tuple[int, Dot], None] = {}
        self.counted = dict.fromkeys(KEYS, 0)
        self._contents: dict[tuple[int, Dot], CrdtItem] = {}
        self._begun: dict[tuple[str, int], Begun] = {}
        self._there: dict[tuple[str, str], list[Dot]] = {}  # the committed items of each host and key
        self._gone: dict[tuple[str, int, Dot], None] = {}

    def observed(self, host: Host, observation: Any) -> None:
        self._handlers[type(observation)](self, host, observation)

    def expected(self, key: str) -> dict[Dot, CrdtItem]:
        """What must be there in the end. It excludes what may expire."""
        return {
            dot: item
            for (its_key, dot), item in self.added.items()
            if its_key == key and (SHARD_OF[key], dot) not in self.removed and not item.expires_ms
        }

    def _begins(self, host: Host, begun: Begun) -> None:
        self._begun[host.name, begun.shard] = begun

    def _committed(self, host: Host, committed: Committed) -> None:
        begun = self._begun.pop((host.name, committed.shard), None)
        if begun is not None:
            self._accept(begun.shard, begun.written)
        for key, items in committed.items.items():
            self._compare(host, committed.shard, items, None)
            self._look_for_ghosts(host, committed.shard, key, items)
            self._demand(crdt.total(items) <= self.counted[key], f"{key} counts something twice", host)

    def _restored(self, host: Host, restored: Restored) -> None:
        """What was on its way to the disk when the process ended has come there, or it has never been."""
        for number in range(SHARDS):
            begun = self._begun.pop((host.name, number), None)
            if begun is not None and restored.used.get(number, 0) >= begun.used:
                self._accept(number, begun.written)
        for number, keys in restored.items.items():
            for key in KEYS:
                if SHARD_OF[key] == number:
                    self._look_for_ghosts(host, number, key, keys.get(key, {}))

    def _confirmed(self, host: Host, confirmed: Confirmed) -> None:
        """What has been added is there, or somebody has removed it since; what was removed is not."""
        claimed = confirmed.claimed
        there = self._there.get((confirmed.node, claimed.key))
        if there is not None:
            is_removed = not any(dot in there for dot in claimed.removed)
            is_added = all(dot in there or self._may_be_gone(claimed.key, dot) for dot in claimed.added)
            self._demand(is_removed and is_added, f"{confirmed.node} has not what it says it has", host)

    def _may_be_gone(self, key: str, dot: Dot) -> bool:
        item = self.added.get((key, dot))
        return (SHARD_OF[key], dot) in self.removed or (item is not None and item.expires_ms > 0)

    def _seen(self, host: Host, seen: Seen) -> None:
        for items in seen.items.values():
            self._compare(host, seen.shard, items, seen.replica_id)

    def _let_go(self, host: Host, let_go: LetGo) -> None:
        """Should it have a copy again, that begins with what the first one says whom it asks."""
        for key in KEYS:
            if SHARD_OF[key] == let_go.shard:
                self._there.pop((host.name, key), None)
        self._gone = {ghost: None for ghost in self._gone if ghost[:2] != (host.name, let_go.shard)}

    def _accept(self, number: int, written: Written) -> None:
        self.added |= written.added
        self.removed |= dict.fromkeys((number, dot) for dot in written.removed)
        for key, amount in written.counted.items():
            self.counted[key] += amount

    def _compare(self, host: Host, number: int, items: Mapping[Dot, CrdtItem], owner: str | None) -> None:
        """Who has written something may still change it, until it is committed."""
        for dot, item in items.items():
            if dot.replica_id != owner:
                known = self._contents.setdefault((number, dot), item)
                self._demand(known == item, f"{dot} has two contents", host)

    def _look_for_ghosts(self, host: Host, number: int, key: str, items: Mapping[Dot, CrdtItem]) -> None:
        for dot in self._there.get((host.name, key), ()):
            if dot not in items:
                self._gone[host.name, number, dot] = None
        for dot in items:
            self._demand((host.name, number, dot) not in self._gone, f"{dot} was removed, and is back", host)
        self._there[host.name, key] = list(items)

    def _demand(self, condition: bool, what: str, host: Host) -> None:
        if not condition:
            self.world.fail(host, what)

    _handlers: ClassVar[Mapping[type, Callable[[Any, Host, Any], None]]] = {
        Begun: _begins,
        LetGo: _let_go,
        Committed: _committed,
        Confirmed: _confirmed,
        Restored: _restored,
        Seen: _seen,
    }


def _crash(world: World, fault: Fault) -> None:
    """The process or the host ends at a step of its next commit."""
    process = world.hosts[fault.hosts[0]].process
    if isinstance(process, StoreProcess):
        is_power_off = world.random("crash", str(fault.at)).random() < 0.5
        process.log.crash = Crash(process.host, int(fault.amount), RESTART_S, is_power_off=is_power_off)


def _move(world: World, fault: Fault) -> Callable[[], None]:
    """Only some nodes hold shards from now on; ``before`` goes when the fault is over."""
    mover = next(checker for checker in world.observers if isinstance(checker, Mover))
    mover.move_to(fault.hosts)
    return mover.settle


class Mover(Checker):
    """Says who holds what, and tells each node some time later."""

    def __init__(self, world: World, names: list[str]) -> None:
        super().__init__(world)
        self._placement = Placement(map(PlacementCandidate, names))
        self._rng = world.random("mover")
        self.layout = Layout(1, self._replicas(), [])

    def observed(self, host: Host, observation: Any) -> None:
        """Nothing: the placement follows the scenario."""

    def move_to(self, names: tuple[str, ...]) -> None:
        """Set the present nodes."""
        before = self.layout.replicas
        self._placement.move_to(map(PlacementCandidate, names))
        self._install(before)

    def settle(self) -> None:
        """The replicas of before do not count any more, whether they have been relieved or not."""
        self._install([])

    def _replicas(self) -> list[tuple[str, ...]]:
        return [self._placement.replicas(number) if number in SHARDS_USED else () for number in range(SHARDS)]

    def _install(self, before: list[tuple[str, ...]]) -> None:
        self.layout = Layout(self.layout.epoch + 1, self._replicas(), before)
        for host in self.world.hosts.values():
            self.world.after(self._rng.random(), self._report, host)

    def _report(self, host: Host) -> None:
        if isinstance(host.process, StoreProcess):
            host.call(host.process.place)


class ReplicationSubject(Subject):
    """Some nodes, of which some hold each shard."""

    process_class: ClassVar[type[StoreProcess]] = StoreProcess
    kinds: ClassVar[Mapping[str, Begin]] = {"crash": _crash, "move": _move}
    settings: ClassVar[Settings] = Settings(
        "replication",
        nodes=5,
        fault_s=30.0,
        settle_s=60.0,
        faults_per_minute=60.0,
        draws=(
            *faults_with_disks(partition_s=(0.1, 8.0), wall_step_s=(-1.0, 1.0)),
            Draw("move", 0, (0.5, 10.0)),
        ),
    )

    def build(self) -> None:
        self.is_written_to = True
        names = names_of(self.scenario.nodes)
        self.truth = Truth(self.world)
        self.mover = Mover(self.world, names)
        self.world.watch(self.truth)
        self.world.watch(self.mover)
        for name in names:
            self.world.add(name, partial(self._make, self.process_class))
        for name in CLIENTS:
            self.world.add(name, partial(self._make, ClientProcess))
        for host in self.world.hosts.values():
            host.start()

    def _make(self, process_class: type[StoreProcess], host: Host) -> StoreProcess:
        process = process_class(host, lambda: self.mover.layout)
        process.is_user_active = self.is_written_to
        return process

    def complaints(self) -> list[str]:
        """Stop writing; then: the replicas that lack something."""
        self.is_written_to = False
        found = []
        for host in self.world.hosts.values():
            if isinstance(host.process, StoreProcess):
                host.process.is_user_active = False
                found += self._complaints_of(host.name, host.process)
        return found

    def _complaints_of(self, name: str, process: StoreProcess) -> list[str]:
        found = []
        for number, replicas in enumerate(self.mover.layout.replicas):
            shard = process.machine.shard(number)
            if shard is None or name not in replicas:
                if (shard is None) != (name not in replicas):
                    found.append(f"{name} has {'no' if shard is None else 'a'} copy of shard {number}")
                continue
            if not shard.is_clean:
                found.append(f"{name} has not committed shard {number}")
            for key in KEYS:
                if SHARD_OF[key] == number and dict(shard.items(key)) != self.truth.expected(key):
                    found.append(f"{name} has {dict(shard.items(key))} of {key}, not {self.truth.expected(key)}")
                if SHARD_OF[key] == number and shard.total(key) != self.truth.counted[key]:
                    found.append(f"{name} counts {shard.total(key)} {key}, not {self.truth.counted[key]}")
        return found
