"""A group in one process, driven by hand: messages and writes wait until the test releases them."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from zmesh.state.protocol.raft.messages import (
    Apply,
    Compact,
    Configuration,
    EntryKind,
    HardState,
    InstallSnapshot,
    Persist,
    RaftEffect,
    RaftMessage,
    RaftSettings,
    ReadPiece,
    Restore,
    Role,
    Send,
    SnapshotPoint,
    StoredState,
    StorePiece,
    grouped,
    numbered,
)
from zmesh.state.protocol.raft.node import Raft

__all__ = ["GROUP_ID", "Group", "Member"]

GROUP_ID = b"test"
DISK = ""  # whom writes are addressed to
Entry = tuple[int, int, bytes]


class Member:
    """A node with what its disk has. ``applied`` is its state machine: the commands, in order."""

    def __init__(self, name: str, hard_state: HardState, point: SnapshotPoint, entries: Sequence[Entry]) -> None:
        self.name = name
        self.hard_state = hard_state
        self.point = point
        self.entries = {point.index + 1 + i: entry for i, entry in enumerate(entries)}
        self.snapshot: list[bytes] = []
        self.pieces: dict[int, bytes] = {}
        self.applied: list[bytes] = []
        self.seen: list[RaftEffect] = []  # what is neither a message nor a write

    def stored(self) -> StoredState:
        """As after a restart."""
        first = min(self.entries, default=self.point.index + 1)
        return StoredState(
            self.hard_state, self.point, first, grouped(entry for _, entry in sorted(self.entries.items()))
        )

    def write(self, effect: Persist | StorePiece | InstallSnapshot) -> None:
        """What a real disk would have afterwards."""
        if isinstance(effect, Persist):
            self.hard_state = effect.hard_state or self.hard_state
            if effect.truncate_from:
                self.entries = {i: entry for i, entry in self.entries.items() if i < effect.truncate_from}
            for index, term, kind, payload in numbered(effect.first, effect.batches):
                self.entries[index] = (term, kind, payload)
        elif isinstance(effect, StorePiece):
            self.pieces[effect.number] = effect.data
        else:
            self.point = effect.point
            self.entries = {}
            self.snapshot = [self.pieces[number] for number in sorted(self.pieces)]


class Group:
    """``waiting`` has what is under way: (to, from, message), or a write, which is from ``DISK``."""

    def __init__(self, names: str, *, learners: str = "", settings: RaftSettings | None = None) -> None:
        self.now = 0.0
        self.settings = settings or RaftSettings()
        self.configuration = Configuration(tuple(names), tuple(learners))
        self.members: dict[str, Member] = {}
        self.rafts: dict[str, Raft] = {}
        self.waiting: list[tuple[str, str, Any]] = []
        self.cut: dict[str, None] = {}  # nothing gets to these, nor from them
        for name in names + learners:
            self.add(name, point=SnapshotPoint(0, 0, *self.configuration))

    def add(
        self,
        name: str,
        term: int = 0,
        vote: str = "",
        terms: Iterable[int] = (),
        point: SnapshotPoint | None = None,
    ) -> Raft:
        """A node with a log of commands of these terms, each named for its index and term."""
        point = point or SnapshotPoint(0, 0, *self.configuration)
        entries = [(at, EntryKind.COMMAND, f"{i}.{at}".encode()) for i, at in enumerate(terms, point.index + 1)]
        self.members[name] = Member(name, HardState(term, vote), point, entries)
        return self.restart(name)

    def restart(self, name: str) -> Raft:
        """Its process ends, and another reads the disk. What it had in hand is gone."""
        self.waiting = [item for item in self.waiting if (item[0], item[1]) != (name, DISK)]
        member = self.members[name]
        member.applied = [command for piece in member.snapshot for command in piece.split()]
        self.rafts[name] = Raft(
            self.now, name, GROUP_ID, member.stored(), random.Random(f"{name} {self.now}"), self.settings
        )
        return self.rafts[name]

    # -- inputs --------------------------------------------------------------------------------------------------------

    def do(self, name: str, effects: Iterable[RaftEffect]) -> None:
        """Carry out what a node wants."""
        member = self.members[name]
        for effect in effects:
            if isinstance(effect, Send):
                self.waiting.append((effect.to, name, effect.message))
            elif isinstance(effect, Persist | StorePiece | InstallSnapshot):
                self.waiting.append((name, DISK, effect))
            else:
                member.seen.append(effect)
                self._apply(name, member, effect)

    def _apply(self, name: str, member: Member, effect: RaftEffect) -> None:
        if isinstance(effect, Apply):
            member.applied += [
                payload for run in effect.batches if run.kind is EntryKind.COMMAND for payload in run.payloads
            ]
        elif isinstance(effect, Restore):
            member.applied = [command for piece in member.snapshot for command in piece.split()]
        elif isinstance(effect, Compact):
            member.entries = {index: entry for index, entry in member.entries.items() if index > effect.index}
        elif isinstance(effect, ReadPiece):
            piece = member.snapshot[effect.number]
            is_last = effect.number == len(member.snapshot) - 1
            raft = self.rafts[name]
            self.do(name, raft.piece_read(self.now, effect.to, effect.point, effect.number, piece, is_last=is_last))

    def tell(self, name: str, sender: str, message: RaftMessage) -> list[RaftEffect]:
        """Hand a node a message; its effects, which are not carried out."""
        return self.rafts[name].receive(self.now, sender, message)

    def step(self, which: Callable[[str, str, Any], bool] = lambda *_: True) -> bool:
        """The first thing under way of this sort arrives, or is written. Whether there was one."""
        for i, (to, sender, what) in enumerate(self.waiting):
            if which(to, sender, what):
                del self.waiting[i]
                self._arrive(to, sender, what)
                return True
        return False

    def _arrive(self, to: str, sender: str, what: Any) -> None:
        if sender == DISK:
            self.members[to].write(what)
            self.do(to, self.rafts[to].persisted(self.now, what.token))
        elif to in self.rafts and to not in self.cut and sender not in self.cut:
            self.do(to, self.tell(to, sender, what))

    def run(self, which: Callable[[str, str, Any], bool] = lambda *_: True) -> None:
        """Let everything of this sort arrive, and what follows from it, until nothing is under way."""
        while self.step(which):
            pass

    def time_out(self, name: str) -> None:
        """Let a node's next deadline come."""
        raft = self.rafts[name]
        self.now = max(self.now, raft.next_deadline())
        self.do(name, raft.handle_timeout(self.now))

    def pass_time(self, seconds: float) -> None:
        """Let time pass, with all deadlines in their order."""
        end = self.now + seconds
        while True:
            name = min(self.rafts, key=lambda name: self.rafts[name].next_deadline())
            if self.rafts[name].next_deadline() > end:
                break
            self.time_out(name)
            self.run()
        self.now = end

    def elect(self, name: str) -> Raft:
        """Have a node lead, with all messages arriving."""
        while self.rafts[name].role is not Role.LEADER:
            self.now += self.settings.election_timeout_s[1]
            self.time_out(name)
            self.run()
        return self.rafts[name]

    def write(self, name: str, *commands: str) -> range:
        """Propose commands; what follows is under way."""
        indexes, effects = self.rafts[name].propose(self.now, [command.encode() for command in commands])
        self.do(name, effects)
        return indexes

    def snapshot(self, name: str, pieces: int = 1) -> None:
        """A node stores a snapshot of its state machine."""
        member = self.members[name]
        raft = self.rafts[name]
        member.point = raft.snapshot_point()
        size = -(-len(member.applied) // pieces)
        member.snapshot = [b" ".join(member.applied[i * size : (i + 1) * size]) for i in range(pieces)]
        self.do(name, raft.snapshot_stored(self.now, member.point))

    @property
    def leaders(self) -> list[str]:
        """Who leads."""
        return [name for name, raft in self.rafts.items() if raft.role is Role.LEADER]
