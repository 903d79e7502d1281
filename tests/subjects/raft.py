"""Raft in the simulator: three or five voters, others that become voters, disks that take their time, every fault."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, ClassVar, Final
from zlib import crc32

from msgspec import Struct
from msgspec.structs import replace

from tests.subjects.bursts import Bursts
from zmesh.state.protocol.kv_codec import encode_raft
from zmesh.state.protocol.raft.messages import (
    Apply,
    ChangeResult,
    Compact,
    Configuration,
    EntryKind,
    HardState,
    InstallSnapshot,
    Persist,
    RaftEffect,
    RaftMessage,
    RaftSettings,
    RaftStatus,
    ReadPiece,
    ReadsLost,
    ReadsReady,
    Rest,
    Restore,
    Role,
    RoleChanged,
    Send,
    SnapshotPoint,
    StoredState,
    StorePiece,
    VoteAnswer,
    VoteRequest,
    count_entries,
    grouped,
    numbered,
)
from zmesh.state.protocol.raft.node import Raft
from zmesh.testing.conditions import between
from zmesh.testing.scenario import Begin, Draw, Fault, Settings, Subject, names_of, rest_of
from zmesh.testing.storage.commit_log import CommitLog, Crash, Record
from zmesh.testing.world import Checker, Host, Process, World

# -- the disk ----------------------------------------------------------------------------------------------------------

# As on a real disk, writes take time, are done in order and in groups, and a crash is possible at each step.

PIECES: Final = 3  # of each snapshot

Snapshot = tuple[SnapshotPoint, int]  # and the state of the state machine there


class RaftFile:
    """``stored`` is what was there at the start; ``synced`` has the terms of the entries that are secure, by index."""

    def __init__(self, host: Host, founders: Configuration) -> None:
        self.log = CommitLog(host, "raft")
        self.snapshot: Snapshot = (SnapshotPoint(0, 0, *founders), 0)
        self._hard_state = HardState()
        self._entries: dict[int, tuple[int, int, bytes]] = {}
        self._pieces: dict[int, bytes] = {}
        for record in self.log.records:
            self._readers[record[0]](self, *record[1:])
        self.synced = {index: entry[0] for index, entry in self._entries.items()}

    @property
    def stored(self) -> StoredState:
        first = self.snapshot[0].index + 1
        batches = grouped(entry for index, entry in sorted(self._entries.items()) if index >= first)
        return StoredState(self._hard_state, self.snapshot[0], first, batches)

    def has_secured(self, index: int, term: int) -> bool:
        """Whether this entry would survive a power failure."""
        return index <= self.snapshot[0].index or self.synced.get(index) == term

    # -- writing -------------------------------------------------------------------------------------------------------

    def persist(self, write: Persist, done: Callable[[bool], None]) -> None:
        """Hard state and entries, in one transaction."""
        entries = [[term, int(kind), payload] for _, term, kind, payload in numbered(write.first, write.batches)]

        def settle(is_committed: bool) -> None:
            if is_committed:
                self.synced |= {index: term for index, term, _, _ in numbered(write.first, write.batches)}
            done(is_committed)

        self.log.submit([["log", write.hard_state, write.truncate_from, write.first, entries]], settle)

    def store_piece(self, write: StorePiece, done: Callable[[bool], None]) -> None:
        """A piece of a snapshot that is coming."""
        self.log.submit([["piece", write.number, write.data]], done)

    def install(self, write: InstallSnapshot, done: Callable[[bool], None]) -> None:
        """All of it is there."""
        self.log.submit([["install", _to_record(write.point)]], done)

    def compact(self, index: int) -> None:
        """Nobody needs the entries up to there."""
        self.log.submit([["compact", index]], _nothing)

    def store_snapshot(self, snapshot: Snapshot, done: Callable[[bool], None]) -> None:
        """One of our own."""

        def settle(is_committed: bool) -> None:
            if is_committed and snapshot[0].index > self.snapshot[0].index:
                self.snapshot = snapshot
            done(is_committed)

        self.log.submit([["own", _to_record(snapshot[0]), snapshot[1]]], settle)

    def installed(self, point: SnapshotPoint, pieces: list[bytes]) -> int:
        """The one that came is the present one; the state in it."""
        self.snapshot = (point, int(b"".join(pieces)))
        return self.snapshot[1]

    def piece(self, number: int) -> bytes:
        """Of the present snapshot."""
        text = f"{self.snapshot[1]:015}".encode()
        size = len(text) // PIECES
        return text[number * size : (number + 1) * size]

    # -- reading -------------------------------------------------------------------------------------------------------

    def _read_log(self, hard_state: list[Any] | None, truncate_from: int, first: int, entries: list[Record]) -> None:
        if hard_state is not None:
            self._hard_state = HardState(*hard_state)
        if truncate_from:
            self._entries = {index: entry for index, entry in self._entries.items() if index < truncate_from}
        for index, (term, kind, payload) in enumerate(entries, first):
            self._entries[index] = (term, EntryKind(kind), payload)

    def _read_compact(self, index: int) -> None:
        self._entries = {at: entry for at, entry in self._entries.items() if at > index}

    def _read_piece(self, number: int, data: bytes) -> None:
        if number == 0:
            self._pieces.clear()
        self._pieces[number] = data

    def _read_install(self, point: list[Any]) -> None:
        self._entries.clear()
        self.installed(_from_record(point), [self._pieces[number] for number in range(PIECES)])

    def _read_own(self, record: list[Any], state: int) -> None:
        point = _from_record(record)
        if point.index > self.snapshot[0].index:
            self.snapshot = (point, state)

    _readers: ClassVar[Mapping[str, Callable[..., None]]] = {
        "log": _read_log,
        "compact": _read_compact,
        "piece": _read_piece,
        "install": _read_install,
        "own": _read_own,
    }


def _to_record(point: SnapshotPoint) -> list[Any]:
    return [point.index, point.term, point.configuration.to_bytes()]


def _from_record(record: list[Any]) -> SnapshotPoint:
    return SnapshotPoint(record[0], record[1], *Configuration.from_bytes(record[2]))


def _nothing(_is_committed: bool) -> None:
    pass


# -- nodes and their users ---------------------------------------------------------------------------------------------

# The state machine is a checksum of all commands. Users write and read at every node that believes it leads, even if it
# no longer does.

GROUP_ID: Final = b"simulated"
PAUSES_S: Final = (0.02, 0.1, 0.5)  # between two actions of a user
LARGE_BYTES: Final = 600  # of a large value: as in a real store, it exceeds a message, and a few fill the window
PATIENT: Final = RaftSettings(
    snapshot_entries=60,
    kept_entries=10,
    behind_entries=20,
    window_messages=8,
    append_bytes=200,
    window_bytes=3 * LARGE_BYTES,
    max_uncommitted_bytes=10 * LARGE_BYTES,
)
# These timeouts cause more elections, and simultaneous ones.
HASTY: Final = replace(PATIENT, election_timeout_s=(0.2, 0.3), heartbeat_s=0.05, rest_after_s=0.6, rest_pause_s=0.08)


def is_pausing(machine: Raft, now: float) -> bool:
    """Whether a leader with peers has postponed its next heartbeat, by more than an error of rounding."""
    is_postponed = machine.next_deadline() > now + 1.01 * machine.state.settings.heartbeat_s
    return machine.role is Role.LEADER and is_postponed and bool(machine.status(now).peers)


class Asked(Struct, frozen=True):
    """Observation: a user begins to write or to read."""

    name: str


class Answered(Struct, frozen=True):
    """Observation: it is done, and stands in the log at ``index``, or has seen the log up to there."""

    name: str
    index: int
    is_write: bool


class Voted(Struct, frozen=True):
    """Observation: a node sends others whom it votes for."""

    term: int
    candidate: str


class Stands(Struct, frozen=True):
    """Observation: the state machine has this state after the entry at ``index``."""

    index: int
    state: int


class GotRest(Struct, frozen=True):
    """Observation: a node has received the ``Rest`` of this term and round."""

    term: int
    round: int


class Paused(Struct, frozen=True):
    """Observation: a leader has postponed its next heartbeat to these peers, after this ``Rest``."""

    peers: tuple[str, ...]
    rest: GotRest | None


class RaftProcess(Process):
    """One run of a node."""

    machine_class: ClassVar[type[Raft]] = Raft
    file_class: ClassVar[type[RaftFile]] = RaftFile

    def __init__(self, host: Host, founders: Configuration, settings: RaftSettings) -> None:
        super().__init__(host)
        self.file = self.file_class(host, founders)
        point, self.state = self.file.snapshot
        self.applied = point.index
        self.machine = self.machine_class(
            host.now, host.name, GROUP_ID, self.file.stored, host.random("raft"), settings
        )
        self.next_deadline = self.machine.next_deadline  # type: ignore[method-assign]  # bound once
        self.are_users_active = True
        self.bursts: Bursts | None = None
        self._last_rest: GotRest | None = None
        self._pieces: dict[int, bytes] = {}  # of a snapshot that is coming
        self._writes: dict[int, tuple[int, str]] = {}  # the last index of each: its term, and whose it is
        self._reads: dict[int, str] = {}
        self.is_storing = False  # a snapshot
        self._count = 0
        self._rng = host.random("user")
        self._pause_s = self._rng.choice(PAUSES_S)

    # -- inputs --------------------------------------------------------------------------------------------------------

    def start(self, now: float) -> None:
        self.host.after(self._rng.random(), self._act)

    def receive(self, now: float, sender: str, message: RaftMessage) -> None:
        if isinstance(message, Rest):
            self.host.observe(GotRest(message.term, message.round))
        self.perform(self.machine.receive(now, sender, message))
        if self.is_pausing:
            self.host.observe(Paused(tuple(peer.name for peer in self.machine.status(now).peers), self._last_rest))

    @property
    def is_pausing(self) -> bool:
        return is_pausing(self.machine, self.host.now)

    def handle_timeout(self, now: float) -> None:
        self.perform(self.machine.handle_timeout(now))

    def disconnected(self, now: float, peer: str) -> None:
        """A connection closed: the peer's process may have ended, or not."""
        self.perform(self.machine.peer_lost(now, peer))

    def pursue(self, voters: tuple[str, ...]) -> None:
        """If this node leads, change the members towards these: learners first, then voters."""
        present = self.machine.status(self.host.now).configuration
        missing = [name for name in voters if name not in present.members]
        if missing:
            change, effects = self.machine.change(self.host.now, present.voters, (*present.learners, *missing))
        else:
            rest = [name for name in present.members if name not in voters][:1]  # the others are out altogether
            change, effects = self.machine.change(self.host.now, voters, rest)
        if change is ChangeResult.STARTED:
            self.host.observe(change)
        self.perform(effects)

    def hand_over(self) -> None:
        """If this node leads, hand the lead to another."""
        self.perform(self.machine.transfer(self.host.now))

    # -- users ---------------------------------------------------------------------------------------------------------

    def _act(self) -> None:
        rng = self._rng
        idle_s = self.bursts.idle_s() if self.bursts is not None else 0.0
        if idle_s:
            if rng.random() < 0.5:
                self.renew()
            self.host.after(min(idle_s + 0.001, rng.expovariate(1.0)), self._act)
            return
        if self.are_users_active and self.machine.role is Role.LEADER:
            self._write() if rng.random() < 0.6 else self._read()
        self.host.after(rng.expovariate(1.0 / self._pause_s), self._act)

    def renew(self) -> None:
        """If this node leads, read as the renewal of a lease does, which continues during a rest."""
        if self.machine.role is Role.LEADER:
            self._read(is_urgent=False)

    def _ask(self) -> str:
        self._count += 1
        name = f"{self.host.name}/{self.host.run}/{self._count}"
        self.host.observe(Asked(name))
        return name

    def _write(self) -> None:
        name = self._ask()
        commands = [f"{name}/{number}".encode() for number in range(self._rng.choice((1, 1, 2, 8, 20)))]
        if self._count % 5 == 0:
            commands[:4] = [command.ljust(LARGE_BYTES) for command in commands[:4]]
        indexes, effects = self.machine.propose(self.host.now, commands)
        if indexes:
            self._writes[indexes[-1]] = (self.machine.status(self.host.now).term, name)
        self.perform(effects)

    def _read(self, *, is_urgent: bool = True) -> None:
        name = self._ask()
        read_id, effects = self.machine.read(self.host.now, is_urgent=is_urgent)
        self._reads[read_id] = name
        self.perform(effects)

    # -- effects -------------------------------------------------------------------------------------------------------

    def perform(self, effects: Iterable[RaftEffect]) -> None:
        for effect in effects:
            self._performers[type(effect)](self, effect)
        if not self.is_storing and self.machine.is_snapshot_due(self.host.now):
            self.save_snapshot()

    def _send(self, effect: Send) -> None:
        to = effect.to
        message = effect.message
        if isinstance(message, VoteRequest) and not message.is_pre_vote:
            self.host.observe(Voted(message.term, self.host.name))
        elif isinstance(message, VoteAnswer) and message.is_granted and not message.is_pre_vote:
            self.host.observe(Voted(message.term, to))
        elif isinstance(message, Rest):
            self._last_rest = GotRest(message.term, message.round)
        self.host.send(to, message, len(encode_raft(message)))

    def _persist(self, effect: Persist) -> None:
        self.host.observe(effect)
        self.file.persist(effect, partial(self._wrote, effect.token))

    def _store_piece(self, effect: StorePiece) -> None:
        self._pieces[effect.number] = effect.data
        self.file.store_piece(effect, partial(self._wrote, effect.token))

    def _install(self, effect: InstallSnapshot) -> None:
        self.file.install(effect, partial(self._wrote, effect.token))

    def _wrote(self, token: int, is_committed: bool) -> None:
        told = self.machine.persisted if is_committed else self.machine.persist_failed
        self.perform(told(self.host.now, token))

    def _restore(self, effect: Restore) -> None:
        self.state = self.file.installed(effect.point, [self._pieces[number] for number in range(PIECES)])
        self.applied = effect.point.index
        self._writes.clear()
        self.host.observe(Stands(self.applied, self.state))

    def _apply(self, effect: Apply) -> None:
        for batch in effect.batches:
            if batch.kind is EntryKind.COMMAND:
                for payload in batch.payloads:
                    self.state = crc32(payload, self.state)
        self.host.observe(effect)
        self.applied = effect.first + count_entries(effect.batches) - 1
        self.host.observe(Stands(self.applied, self.state))
        first = effect.first
        for batch in effect.batches:
            end = first + len(batch.payloads)
            for index in [index for index in self._writes if first <= index < end]:
                term, name = self._writes.pop(index)
                if term == batch.term:
                    self.host.observe(Answered(name, index, is_write=True))
            first = end

    def _reads_ready(self, effect: ReadsReady) -> None:
        for read_id in [read_id for read_id in self._reads if read_id <= effect.read_id]:
            self.host.observe(Answered(self._reads.pop(read_id), self.applied, is_write=False))

    def _reads_lost(self, _effect: ReadsLost) -> None:
        self._reads.clear()

    def _read_piece(self, effect: ReadPiece) -> None:
        if effect.point == self.file.snapshot[0]:
            self.host.after(0.001, self._piece_read, effect, self.file.piece(effect.number))

    def _piece_read(self, effect: ReadPiece, data: bytes) -> None:
        is_last = effect.number == PIECES - 1
        told = self.machine.piece_read(self.host.now, effect.to, effect.point, effect.number, data, is_last=is_last)
        self.perform(told)

    def save_snapshot(self) -> None:
        point = self.machine.snapshot_point()
        self.is_storing = True
        self.file.store_snapshot((point, self.state), partial(self._stored, point))

    def _stored(self, point: Any, is_committed: bool) -> None:
        self.is_storing = False
        if is_committed:
            self.perform(self.machine.snapshot_stored(self.host.now, point))

    def _compact(self, effect: Compact) -> None:
        self.file.compact(effect.index)

    def _observe(self, effect: RaftEffect) -> None:
        self.host.observe(effect)

    _performers: ClassVar[Mapping[type, Callable[[RaftProcess, Any], None]]] = {
        Send: _send,
        Persist: _persist,
        StorePiece: _store_piece,
        InstallSnapshot: _install,
        Restore: _restore,
        Apply: _apply,
        ReadPiece: _read_piece,
        Compact: _compact,
        ReadsReady: _reads_ready,
        ReadsLost: _reads_lost,
        RoleChanged: _observe,
    }


# -- what must hold: the properties of the paper's figure 3, and linearizability for users -----------------------------


class Agreement(Checker):
    """Knows every entry that was ever written or applied anywhere."""

    def __init__(self, world: World, files: Mapping[str, RaftFile], founders: Configuration) -> None:
        super().__init__(world)
        self._configuration = founders  # the last that was applied anywhere
        self._files = files
        self.applied: list[tuple[int, bytes]] = []  # term and payload, from index 1 on
        self._leaders: dict[int, str] = {}  # by term
        self._votes: dict[tuple[str, int], str] = {}  # by voter and term
        self._written: dict[tuple[int, int], tuple[int | None, bytes]] = {}  # by index and term
        self._states: dict[int, int] = {}  # by index
        self._committed: list[tuple[int, int, int]] = []  # in which term, up to which index, of which term

    def observed(self, host: Host, observation: Any) -> None:
        handler = self._handlers.get(type(observation))
        if handler is not None:
            handler(self, host, observation)

    def _role_changed(self, host: Host, change: RoleChanged) -> None:
        if change.role is not Role.LEADER:
            return
        leader = self._leaders.setdefault(change.term, host.name)
        self._demand(leader == host.name, f"leads in term {change.term}, as {leader} does", host)
        known = next((known for known in reversed(self._committed) if known[0] < change.term), None)
        if known is not None and isinstance(host.process, RaftProcess):
            _, index, term = known
            has_it = host.process.applied >= index or host.process.machine.state.log.term_at(index) == term
            self._demand(has_it, f"leads without entry {index}, which is committed", host)

    def _voted(self, host: Host, vote: Voted) -> None:
        candidate = self._votes.setdefault((host.name, vote.term), vote.candidate)
        self._demand(candidate == vote.candidate, f"votes for {vote.candidate} and {candidate} in {vote.term}", host)

    def _persisting(self, host: Host, write: Persist) -> None:
        process = host.process
        previous = process.machine.state.log.term_at(write.first - 1) if isinstance(process, RaftProcess) else None
        for index, term, _, payload in numbered(write.first, write.batches):
            before, same = self._written.setdefault((index, term), (previous, payload))
            is_alike = same == payload and (before == previous or None in (before, previous))
            self._demand(is_alike, f"another entry {index} of term {term}, or after another one", host)
            previous = term

    def _applying(self, host: Host, apply: Apply) -> None:
        process = host.process
        known = self.applied
        if isinstance(process, RaftProcess):
            self._demand(apply.first == process.applied + 1, f"applies {apply.first} after {process.applied}", host)
            before = len(known)
            for index, term, kind, payload in numbered(apply.first, apply.batches):
                if index == len(known) + 1:
                    known.append((term, payload))
                    if kind is EntryKind.CONFIGURATION:
                        self._change(host, Configuration.from_bytes(payload))
                self._demand(known[index - 1] == (term, payload), f"applies another entry {index}", host)
            if len(known) > before:
                self._commit(host, process.machine.status(host.now), len(known), known[-1][0])

    def _commit(self, host: Host, status: RaftStatus, index: int, term: int) -> None:
        """The leader applies an entry first, once a majority has it on disk."""
        self._committed.append((status.term, index, term))
        self._demand(term == status.term, f"commits entry {index} of term {term} by counting", host)
        is_secure = status.configuration.has_majority(lambda name: self._files[name].has_secured(index, term))
        self._demand(is_secure, f"commits entry {index}, which is not on the disks of a majority", host)

    def _change(self, host: Host, configuration: Configuration) -> None:
        """No majority of the one configuration may do without all of a majority of the next."""
        before = self._configuration
        self._configuration = configuration
        names = tuple(dict.fromkeys(before.electorate + configuration.electorate))
        for chosen in range(1 << len(names)):
            some = [name for bit, name in enumerate(names) if chosen >> bit & 1]
            is_split = before.has_majority(some.__contains__) and configuration.has_majority(
                lambda name, some=some: name not in some  # type: ignore[misc]  # a default
            )
            self._demand(not is_split, f"{some} and the rest can decide by themselves, each as a majority", host)

    def _stands(self, host: Host, stands: Stands) -> None:
        state = self._states.setdefault(stands.index, stands.state)
        self._demand(state == stands.state, f"has another state after entry {stands.index}", host)

    def _demand(self, condition: bool, what: str, host: Host) -> None:
        if not condition:
            self.world.fail(host, what)

    _handlers: ClassVar[Mapping[type, Callable[[Agreement, Host, Any], None]]] = {
        RoleChanged: _role_changed,
        Voted: _voted,
        Persist: _persisting,
        Apply: _applying,
        Stands: _stands,
    }


class Promises(Checker):
    """Writes and reads are linearizable: what begins after an answer comes after it in the log."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.writes = 0  # that were answered
        self.reads = 0
        self._answered = 0  # the greatest index of any answer
        self._floors: dict[str, int] = {}  # of what has begun: that index then

    def observed(self, host: Host, observation: Any) -> None:
        if isinstance(observation, Asked):
            self._floors[observation.name] = self._answered
        elif isinstance(observation, Answered):
            floor = self._floors.pop(observation.name)
            if observation.is_write:
                floor += 1
            if observation.index < floor:
                kind = "writes" if observation.is_write else "reads"
                self.world.fail(host, f"{kind} at {observation.index} what began after an answer at {floor}")
            self._answered = max(self._answered, observation.index)
            if observation.is_write:
                self.writes += 1
            else:
                self.reads += 1


class AnnouncedPauses(Checker):
    """A leader pauses only if every peer has been told, because any other peer would soon start an election."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._received: set[tuple[str, GotRest | None]] = set()

    def observed(self, host: Host, observation: Any) -> None:
        if isinstance(observation, GotRest):
            self._received.add((host.name, observation))
        elif isinstance(observation, Paused):
            for peer in observation.peers:
                if (peer, observation.rest) not in self._received:
                    self.world.fail(host, f"pauses, but {peer} expects a heartbeat")


RESTART_S: Final = 0.3
SLOW_S: Final = 0.05  # elections must take much longer than messages (Ongaro, Ousterhout, 2014, section 5.6)
PURSUE_S: Final = 0.05  # how often whoever leads is asked for other members


def _process(world: World, name: str) -> RaftProcess | None:
    host = world.host(name)
    return host.process if isinstance(host.process, RaftProcess) and host.is_open else None


def _crash(world: World, fault: Fault) -> None:
    """The process or the host ends at a step of its next commit."""
    process = _process(world, fault.hosts[0])
    if process is not None:
        is_power_off = world.random("crash", str(fault.at)).random() < 0.5
        process.file.log.crash = Crash(process.host, int(fault.amount), RESTART_S, is_power_off=is_power_off)


def _change_members(world: World, fault: Fault) -> Callable[[], None]:
    """These are to be the voters."""
    going = [True]

    def go_on() -> None:
        if going:
            for name in world.hosts:
                process = _process(world, name)
                if process is not None and process.machine.role is Role.LEADER:
                    process.host.call(lambda _, process=process: process.pursue(fault.hosts))
            world.after(PURSUE_S, go_on)

    go_on()
    return going.clear


def _transfer(world: World, fault: Fault) -> None:
    """Hand the lead to another node."""
    process = _process(world, fault.hosts[0])
    if process is not None:
        process.host.call(lambda _: process.hand_over())


def _spread_rumour(world: World, fault: Fault) -> Callable[[], None]:
    """This node is cut off, and all others are notified that its process has ended: they elect somebody at once."""
    rules = between(fault.hosts, rest_of(world, fault.hosts))
    world.network.apply(*rules)
    for name in rest_of(world, fault.hosts):
        process = _process(world, name)
        if process is not None:
            process.host.call(process.disconnected, fault.hosts[0])
    return lambda: world.network.lift(*rules)


def _depose(world: World, fault: Fault) -> Callable[[], None] | None:
    """Spread that rumour about a leader during its pause. Then renew a lease at its successor, and at itself."""
    leader = _pausing_leader(world)
    if not leader:
        return None
    world.after(fault.amount, _renew_at, world, rest_of(world, (leader,)))
    world.after(1.5 * fault.amount, _renew_at, world, (leader,))
    return _spread_rumour(world, replace(fault, hosts=(leader,)))


def _renew_at(world: World, names: Iterable[str]) -> None:
    for name in names:
        process = _process(world, name)
        if process is not None:
            process.host.call(lambda _, process=process: process.renew())


def _pausing_leader(world: World) -> str:
    for name in world.hosts:
        process = _process(world, name)
        if process is not None and process.is_pausing:
            return name
    return ""


class RaftSubject(Subject):
    """Some nodes that found a group, and some that may come to it."""

    process_class: ClassVar[type[RaftProcess]] = RaftProcess
    kinds: ClassVar[Mapping[str, Begin]] = {
        "crash": _crash,
        "members": _change_members,
        "rumour": _spread_rumour,
        "transfer": _transfer,
    }
    settings: ClassVar[Settings] = Settings(
        "raft",
        nodes=5,
        fault_s=30.0,
        settle_s=15.0,
        faults_per_minute=60.0,
        max_duplicate=0.05,
        max_reorder=0.05,
        draws=(
            Draw("crash", 1, amount=(0.0, 2.99)),
            Draw("kill", 1, (0.1, 5.0)),
            Draw("power_off", 1, (0.1, 5.0)),
            Draw("pause", 1, (0.05, 4.0)),
            Draw("slow", 1, (0.5, 3.0), (0.001, 0.02)),
            Draw("disconnect", 2),
            Draw("cut_out", 0, (0.1, 5.0)),
            Draw("cut_in", 0, (0.1, 5.0)),
            Draw("partition", 0, (0.1, 5.0)),
            Draw("bridge", 3, (0.5, 5.0)),
            Draw("flap", 1, (1.0, 5.0), (0.05, 1.0)),
            Draw("clog", 1, (0.1, 3.0)),
            Draw("loss", -1, (1.0, 5.0), (0.05, 0.3)),
            Draw("duplicate", -1, (1.0, 5.0), (0.05, 0.5)),
            Draw("reorder", -1, (1.0, 5.0), (0.01, 0.5)),
            Draw("delay", -1, (1.0, 5.0), (0.01, 0.1)),
            Draw("throttle", -1, (1.0, 5.0), (2000.0, 20_000.0)),
            Draw("drift", 1, (1.0, 10.0), (0.5, 2.0)),
            Draw("step_wall", 1, amount=(-60.0, 60.0)),
            Draw("disk_full", 1, (0.1, 5.0), (0.0, 2000.0)),
            Draw("slow_disk", 1, (0.5, 5.0), (0.001, 0.05)),
            Draw("members", 0, (0.5, 5.0)),
            Draw("transfer", 1),
            Draw("rumour", 1, (0.1, 2.0)),
        ),
    )

    bursts: Bursts | None = None

    def build(self) -> None:
        names = names_of(self.scenario.nodes)
        rng = self.world.random("founders")
        voters = rng.choice((3, 5))
        settings = rng.choice((PATIENT, HASTY))
        if self.scenario.delay_s[1] > SLOW_S:
            settings = PATIENT
        founders = Configuration(tuple(names[:voters]), tuple(names[voters:][:1]))
        files: dict[str, RaftFile] = {}  # of each node's last process

        def start(host: Host) -> RaftProcess:
            process = self.process_class(host, founders, settings)
            process.bursts = self.bursts
            files[host.name] = process.file
            return process

        for name in names:
            self.world.add(name, start)
        self.agreement = Agreement(self.world, files, founders)
        self.promises = Promises(self.world)
        self.world.watch(self.agreement)
        self.world.watch(self.promises)
        self.world.watch(AnnouncedPauses(self.world))
        self._writes_before: int | None = None
        for host in self.world.hosts.values():
            host.start()

    def complaints(self) -> list[str]:
        """Check that there is a leader, that it accepts writes, and that all members get them."""
        if self._writes_before is None:
            self._writes_before = self.promises.writes
        processes = [host.process for host in self.world.hosts.values() if isinstance(host.process, RaftProcess)]
        told = {process.host.name: process.machine.status(process.host.now) for process in processes}
        leader = max(told.values(), key=lambda status: (status.role is Role.LEADER, status.term))
        if leader.role is not Role.LEADER:
            return ["nobody leads"]
        if self.promises.writes == self._writes_before:
            return ["nothing is written"]
        for process in processes:
            process.are_users_active = False
        return _unfinished(leader, told)


class RestingRaftSubject(RaftSubject):
    """Faults are far apart, and often depose the leader. ``faults_at_rest`` counts those that begin during a pause."""

    settings: ClassVar[Settings] = replace(
        RaftSubject.settings,
        subject="raft-rests",
        fault_s=180.0,
        faults_per_minute=4.0,
        max_loss=0.02,
        draws=(*RaftSubject.settings.draws, *8 * [Draw("depose", 1, (0.5, 3.0), (0.1, 0.4))]),
    )
    kinds: ClassVar[Mapping[str, Begin]] = {**RaftSubject.kinds, "depose": _depose}
    faults_at_rest = 0

    def build(self) -> None:
        self.bursts = Bursts(self.world, self.scenario)
        super().build()

    def endures(self, fault: Fault) -> bool:
        if _pausing_leader(self.world):
            self.faults_at_rest += 1
        return True


def _unfinished(leader: RaftStatus, told: Mapping[str, RaftStatus]) -> list[str]:
    """The members that lack entries, or do not know the leader."""
    found = ["two sets of voters"] if leader.configuration.is_joint else []
    for name in leader.configuration.members:
        status = told.get(name)
        if status is None:
            found.append(f"{name} is down")
        elif (status.commit, status.leader) != (leader.last_index, leader.leader):
            found.append(f"{name} has {status.commit} of {leader.last_index}, from {status.leader or 'nobody'}")
    return found
