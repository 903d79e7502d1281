"""Durable messages in the simulator: senders and receivers with journals, over links that break.

A node does here what ``zmesh.messaging.durable`` does: it commits before it says that it has something, loads the spans
that the machines name, and starts over on every connection. A link is in order and loses nothing while it stands.
Some handlers return at once and others later, some raise, some messages kill the process that handles them, and agents
go away and come back.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, ClassVar

from msgspec import Struct

from tests.subjects.faults import faults_with_disks
from zmesh.messaging.protocol.durable.effects import (
    ENDED,
    AckStored,
    DeleteMessages,
    DeliverSpan,
    ForgetMessages,
    Gap,
    ReceivedSpan,
    ReceiverEffect,
    RemovalCause,
    SendDurableBatch,
    SenderEffect,
    SentSpan,
    SequenceKey,
    parts_by_attempts,
)
from zmesh.messaging.protocol.durable.receiver import DurableReceiver
from zmesh.messaging.protocol.durable.sender import DurableSender
from zmesh.testing.connections import Stream
from zmesh.testing.scenario import Begin, Draw, Fault, Settings, Subject, names_of
from zmesh.testing.storage.commit_log import CommitLog, Crash
from zmesh.testing.world import Checker, Host, Process, World

AGENTS = 2  # of each receiver
PRIORITIES = (0, 1, 1, 1, 2)
SIZES = (0, 100, 1000, 30_000, 100_000)
TOGETHER = (1, 1, 2, 5)  # messages of a span
TTLS_MS = (0, 0, 0, 100, 2000, 20_000)
PAUSES_S = (0.01, 0.05, 0.3, 2.0)  # between two actions of a user
POISON = 0.002  # of the messages kill the process that handles them


class Letter(Struct, frozen=True):
    """A message. Its name says whose it is, and whether it kills who handles it."""

    name: str
    ttl_ms: int

    @property
    def is_poison(self) -> bool:
        """Whether its handler's process dies."""
        return self.name.endswith("!")


class Hello(Struct, frozen=True):
    """A connection is new: what was under way on the one before may be lost."""


class Batch(Struct, frozen=True):
    """A batch on its way: for each span its numbers, ``after``, and its letters with what is left of their ttl."""

    spans: tuple[tuple[SentSpan, int, tuple[Letter, ...]], ...]


class Answer(Struct, frozen=True):
    """What a receiver says of sequences: (agent, priority, last)."""

    acked: tuple[tuple[int, int, int], ...]
    gaps: tuple[tuple[int, int, int], ...]


class Asked(Struct, frozen=True):
    """Observation: the user calls ``send``."""

    letter: Letter


class Accepted(Struct, frozen=True):
    """Observation: ``send`` has returned."""

    name: str


class Forgotten(Struct, frozen=True):
    """Observation: the sender lets go of a message."""

    name: str
    cause: RemovalCause


def agents_of(receivers: Sequence[str]) -> dict[int, str]:
    """Which agents there are, and where each is."""
    return {number * 10 + agent: name for number, name in enumerate(receivers) for agent in range(AGENTS)}


class SenderProcess(Process):
    """A node whose user sends."""

    machine_class: ClassVar[type[DurableSender]] = DurableSender
    log_class: ClassVar[type[CommitLog]] = CommitLog
    waits_for_commit: ClassVar[bool] = True

    def __init__(self, host: Host, receivers: Sequence[str]) -> None:
        super().__init__(host)
        self.machine = self.machine_class()
        self.is_user_active = True
        self.log = self.log_class(host, "journal")
        self._locations = agents_of(receivers)
        self._links: dict[str, Stream] = {}
        self._rows: dict[SentSpan, tuple[tuple[Letter, ...], float | None]] = {}
        self._newest: dict[tuple[int, int], int] = {}
        self._count = 0
        self._rng = host.random("user")
        self._pause_s = self._rng.choice(PAUSES_S)

    # -- inputs --------------------------------------------------------------------------------------------------------

    def start(self, now: float) -> None:
        """Read the journal, connect, and let the user begin."""
        self._apply(self.machine.restore(now, self._load(now), self._newest))
        for name in dict.fromkeys(self._locations.values()):
            self._links[name] = Stream(self.host, name, partial(self._connected, name))
        self.host.after(self._rng.random(), self._act)

    def receive(self, now: float, sender: str, message: Answer | Hello) -> None:
        if isinstance(message, Hello):
            self._apply(self.machine.lost(now, sender))
            return
        if message.acked:
            self._apply(self.machine.acked(now, sender, message.acked))
        for to_agent, priority, last in message.gaps:
            self._apply(self.machine.gap(now, sender, to_agent, priority, last))

    def handle_timeout(self, now: float) -> None:
        self._apply(self.machine.handle_timeout(now))

    def next_deadline(self) -> float | None:
        return self.machine.next_deadline()

    def disconnected(self, now: float, peer: str) -> None:
        """The peer's agents are unreachable until the link is open again. This report may come after that."""
        link = self._links.get(peer)
        if link is not None and not link.is_open:
            self._locate(now, peer, None)

    def _connected(self, name: str, now: float) -> None:
        self._apply(self.machine.lost(now, name))
        self._locate(now, name, name)

    def _locate(self, now: float, name: str, node_id: str | None) -> None:
        for agent, location in self._locations.items():
            if location == name:
                self._apply(self.machine.set_location(now, agent, node_id))

    # -- the user ------------------------------------------------------------------------------------------------------

    def _act(self) -> None:
        rng = self._rng
        if rng.random() < 0.1:
            self._pause_s = rng.choice(PAUSES_S)
        for _ in range(rng.choice((1, 1, 2, 8)) if self.is_user_active else 0):
            self._send(rng.choice(list(self._locations)), rng.choice(PRIORITIES), rng.choice(SIZES))
        self.host.after(rng.expovariate(1.0 / self._pause_s), self._act)

    def _send(self, agent: int, priority: int, size: int) -> None:
        rng, last = self._rng, self._newest.get((agent, priority), 0)
        span = SentSpan(agent, priority, last + 1, last + rng.choice(TOGETHER))
        self._newest[agent, priority] = span.last
        ttl_ms = rng.choice(TTLS_MS)
        letters = tuple(self._new_letter(ttl_ms) for _ in range(span.first, span.last + 1))
        for letter in letters:
            self.host.observe(Asked(letter))
        size *= len(letters)
        expires_at = self.host.now + ttl_ms / 1000 if ttl_ms else None
        names = [letter.name for letter in letters]
        record = ["out", *span, size, names, ttl_ms, self.host.wall_ms + ttl_ms if ttl_ms else 0]
        accept = partial(self._accept, span, size, letters, expires_at)
        self.log.submit([record], accept if self.waits_for_commit else _nothing)
        if not self.waits_for_commit:
            accept(True)

    def _new_letter(self, ttl_ms: int) -> Letter:
        self._count += 1
        mark = "!" if self._rng.random() < POISON else ""
        return Letter(f"{self.host.name}/{self.host.run}/{self._count}{mark}", ttl_ms)

    def _accept(
        self, span: SentSpan, size: int, letters: tuple[Letter, ...], expires_at: float | None, is_committed: bool
    ) -> None:
        if not is_committed:
            return  # ``send`` raises; the numbers are never used again by this process, and were never seen
        for letter in letters:
            self.host.observe(Accepted(letter.name))
        self._rows[span] = (letters, expires_at)
        self._apply(self.machine.append(self.host.now, [(span, size, expires_at)]))

    # -- what the send office does -------------------------------------------------------------------------------------

    def _load(self, now: float) -> Iterable[tuple[SentSpan, int, float | None]]:
        sizes: dict[SentSpan, int] = {}
        for kind, agent, priority, first, last, *rest in self.log.records:
            span = SentSpan(agent, priority, first, last)
            if kind == "gone":
                sizes.pop(span, None)
                continue
            size, names, ttl_ms, expires_ms = rest
            sizes[span] = size
            expires_at = now + (expires_ms - self.host.wall_ms) / 1000 if expires_ms else None
            self._rows[span] = (tuple(Letter(name, ttl_ms) for name in names), expires_at)
            self._newest[agent, priority] = last
        self._rows = {span: self._rows[span] for span in sizes}
        return [(span, size, self._rows[span][1]) for span, size in sizes.items()]

    def _apply(self, effects: Iterable[SenderEffect]) -> None:
        for effect in effects:
            if isinstance(effect, SendDurableBatch):
                self._links[effect.node_id].send(self._batch(effect))
            else:
                self._forget(effect)

    def _batch(self, batch: SendDurableBatch) -> Batch:
        spans, now = [], self.host.now
        for span, after in zip(batch.spans, batch.afters, strict=True):
            letters, expires_at = self._rows[span]
            left_ms = max(round((expires_at - now) * 1000), 1) if expires_at is not None else 0
            spans.append((span, after, tuple(Letter(letter.name, left_ms) for letter in letters)))
        return Batch(tuple(spans))

    def _forget(self, forget: ForgetMessages) -> None:
        for span in forget.spans:
            for letter in self._rows.pop(span)[0]:
                self.host.observe(Forgotten(letter.name, forget.cause))
        self.log.persist([["gone", *span] for span in forget.spans], _gone)


def _nothing(_is_committed: bool) -> None:
    pass


def _gone() -> None:
    pass


# -- receivers ---------------------------------------------------------------------------------------------------------

ATTEMPTS = 4
FAILURES = 0.05  # of the attempts raise
QUICK = 0.5  # of the handlers return at once, and have no effect
HANDLING_S = (0.0001, 0.05)


class Stored(Struct, frozen=True):
    """Observation: these are committed."""

    names: tuple[str, ...]


class HandedOut(Struct, frozen=True):
    """Observation: a handler begins."""

    name: str
    sequence: SequenceKey
    number: int
    process: int


class Ended(Struct, frozen=True):
    """Observation: a handler has ended, well or not."""

    sequence: SequenceKey
    process: int


class Handled(Struct, frozen=True):
    """Observation: a handler has done what it is there for. ``is_effect_new``: ``once`` has had its effect now."""

    name: str
    process: int
    is_effect_new: bool


class Removing(Struct, frozen=True):
    """Observation: a row is to be deleted; the reason is ``handled``, ``expired`` or ``dead``."""

    name: str
    reason: str


class Removed(Struct, frozen=True):
    """Observation: its deletion is committed. (Of those that a crash follows at once, nobody hears.)"""

    name: str


class ReceiverProcess(Process):
    """A node with agents."""

    machine_class: ClassVar[type[DurableReceiver]] = DurableReceiver
    log_class: ClassVar[type[CommitLog]] = CommitLog
    waits_for_commit: ClassVar[bool] = True

    def __init__(self, host: Host, number: int, senders: Sequence[str]) -> None:
        super().__init__(host)
        self.machine = self.machine_class(host.random("retries"), ATTEMPTS)
        self.log = self.log_class(host, "journal")
        self.effects = self.log_class(host, "effects")  # the user's own store, with the names it has seen
        self.are_agents_away = False
        self._effects = {name for (name,) in self.effects.records}
        self._agents = [number * 10 + agent for agent in range(AGENTS)]
        self._senders = {_journal_id(name): name for name in senders}
        self._links: dict[str, Stream] = {}
        self._letters: dict[tuple[SequenceKey, int], Letter] = {}  # those that have ended too
        self._kept: dict[tuple[SequenceKey, int], None] = {}
        self._rng = host.random("handlers")

    # -- inputs --------------------------------------------------------------------------------------------------------

    def start(self, now: float) -> None:
        """Read the journal, connect, and let the agents register."""
        for name in self._senders.values():
            self._links[name] = Stream(self.host, name, partial(self._connected, name))
        lasts, rows = self._load(now)
        self.host.observe(Stored(tuple(letter.name for letter in self._letters.values())))
        self._apply(self.machine.restore(now, lasts, rows))
        self.host.after(self._rng.random(), self.serve)

    def receive(self, now: float, sender: str, message: Batch | Hello) -> None:
        """A batch: check all of it, commit what is new, then answer."""
        if isinstance(message, Hello):
            return
        checked, spans, letters = [], [], []
        for span, after, those in message.spans:
            sequence = SequenceKey(_journal_id(sender), span.to_agent, span.priority)
            new = self.machine.accept_new(sequence, span.first, span.last, after)
            checked.append((sequence, new))
            if new is not None and new <= span.last:
                expires_at = now + those[0].ttl_ms / 1000 if those[0].ttl_ms else None
                spans.append(ReceivedSpan(sequence, new, span.last, span.last, expires_at))
                letters.append(those[new - span.first :])
        if not spans:
            self._answer(checked)
            return
        if not self.waits_for_commit:
            self._report(sender, [(*key, number) for key, number in _lasts(message)], [])
        self.log.submit(self._records(spans, letters), partial(self._committed, checked, spans, letters))

    def handle_timeout(self, now: float) -> None:
        self._apply(self.machine.handle_timeout(now))

    def next_deadline(self) -> float | None:
        return self.machine.next_deadline()

    def serve(self) -> None:
        """Register the agents' handlers, or remove them."""
        for agent in self._agents:
            slots = 0 if self.are_agents_away else self._rng.randint(1, 3)
            self._apply(self.machine.serve(self.host.now, agent, slots))

    # -- batches -------------------------------------------------------------------------------------------------------

    def _committed(
        self,
        checked: list[tuple[SequenceKey, int | None]],
        spans: list[ReceivedSpan],
        letters: list[tuple[Letter, ...]],
        is_committed: bool,
    ) -> None:
        if not is_committed:
            self.machine.undo(self.host.now, spans)
            return
        for span, those in zip(spans, letters, strict=True):
            for number, letter in enumerate(those, span.first):
                self._letters[span.sequence, number] = letter
                self._kept[span.sequence, number] = None
        self.host.observe(Stored(tuple(letter.name for those in letters for letter in those)))
        self._apply(self.machine.stored(self.host.now, spans))
        self._answer(checked)

    def _answer(self, checked: list[tuple[SequenceKey, int | None]]) -> None:
        self._apply(self.machine.answers(checked))

    def _report(self, sender: str, acked: list[tuple[int, int, int]], gaps: list[tuple[int, int, int]]) -> None:
        self._links[sender].send(Answer(tuple(acked), tuple(gaps)))

    def _connected(self, name: str, now: float) -> None:
        self._links[name].send(Hello())

    # -- the journal ---------------------------------------------------------------------------------------------------

    def _records(self, spans: list[ReceivedSpan], letters: list[tuple[Letter, ...]]) -> list[list[object]]:
        wall_ms = self.host.wall_ms
        return [
            [
                "in",
                *span.sequence,
                span.first,
                span.last,
                [letter.name for letter in those],
                ttl_ms,
                ttl_ms and wall_ms + ttl_ms,
            ]
            for span, those in zip(spans, letters, strict=True)
            for ttl_ms in (those[0].ttl_ms,)
        ]

    def _load(self, now: float) -> tuple[dict[SequenceKey, int], list[ReceivedSpan]]:
        lasts: dict[SequenceKey, int] = {}
        spans: list[ReceivedSpan] = []
        attempts: dict[SequenceKey, dict[int, int]] = {}
        for kind, journal_id, agent, priority, number, *rest in self.log.records:
            sequence = SequenceKey(journal_id, agent, priority)
            if kind == "in":
                last, names, ttl_ms, expires_ms = rest
                expires_at = now + (expires_ms - self.host.wall_ms) / 1000 if expires_ms else None
                spans.append(ReceivedSpan(sequence, number, last, last, expires_at))
                for at, name in enumerate(names, number):
                    self._letters[sequence, at] = Letter(name, ttl_ms)
                    self._kept[sequence, at] = None
                lasts[sequence] = last
            elif kind == "try":
                attempts.setdefault(sequence, {})[number] = rest[0]
            else:
                self._kept.pop((sequence, number), None)
        left = []
        for span in spans:
            # After a full disk, deletions are committed in any order. Like the inbox, skip each message that has ended.
            numbers = range(span.first, span.last + 1)
            ended = {number: ENDED for number in numbers if (span.sequence, number) not in self._kept}
            parts = parts_by_attempts(span, attempts.get(span.sequence, {}) | ended)
            left += [part for part in parts if part.attempts != ENDED]
        return lasts, left

    def _apply(self, effects: Iterable[ReceiverEffect]) -> None:
        answers: dict[str, tuple[list[tuple[int, int, int]], list[tuple[int, int, int]]]] = {}
        for effect in effects:
            if isinstance(effect, AckStored | Gap):
                journal_id, agent, priority = effect.sequence
                acked, gaps = answers.setdefault(self._senders[journal_id], ([], []))
                positions = gaps if isinstance(effect, Gap) else acked
                positions.append((agent, priority, effect.last))
            elif isinstance(effect, DeliverSpan):
                self._hand_out(effect)
            elif isinstance(effect, DeleteMessages):
                for span in effect.spans:
                    self._remove(span, effect.cause.value)
            else:
                self._remove(effect.span, "dead")
        for sender, (acked, gaps) in answers.items():
            self._report(sender, acked, gaps)

    def _remove(self, span: ReceivedSpan, reason: str) -> None:
        for number in range(span.first, span.last + 1):
            name = self._letters[span.sequence, number].name
            self._kept.pop((span.sequence, number), None)
            self.host.observe(Removing(name, reason))
            self.log.persist([["del", *span.sequence, number]], partial(self.host.observe, Removed(name)))

    @property
    def kept(self) -> int:
        """Rows that have not ended."""
        return len(self._kept)

    # -- handlers ------------------------------------------------------------------------------------------------------

    def _hand_out(self, effect: DeliverSpan) -> None:
        span = effect.span
        if not effect.must_record_attempt:
            self._begin(span, effect.attempt)
            return
        counted = [["try", *span.sequence, number, effect.attempt] for number in range(span.first, span.last + 1)]
        self.log.persist(counted, partial(self._begin, span, effect.attempt))

    def _begin(self, span: ReceivedSpan, attempt: int) -> None:
        """Give the messages of a span to handlers, until one waits."""
        for number in range(span.first, span.last + 1):
            letter = self._letters[span.sequence, number]
            self.host.observe(HandedOut(letter.name, span.sequence, number, self.host.run))
            if letter.is_poison or self._rng.random() >= QUICK:
                if number > span.first:
                    self._apply(self.machine.handled(self.host.now, span, number - 1, has_begun_next=True))
                self._wait(span, number, letter, attempt if number == span.first else 1)
                return
            self.host.observe(Ended(span.sequence, self.host.run))
            self.host.observe(Handled(letter.name, self.host.run, False))
        self._apply(self.machine.handled(self.host.now, span, span.last))

    def _wait(self, span: ReceivedSpan, number: int, letter: Letter, attempt: int) -> None:
        """The handler waits: its attempt is counted now."""
        self.log.persist([["try", *span.sequence, number, attempt]], _nothing_counted)
        if letter.is_poison:
            self.host.after(0.0, self._die)
        else:
            self.host.after(self._rng.uniform(*HANDLING_S), self._handle, span, number, letter)

    def _die(self) -> None:
        self.host.world.after(0.2, self.host.start_again)
        self.host.kill()

    def _handle(self, span: ReceivedSpan, number: int, letter: Letter) -> None:
        if self._rng.random() < FAILURES:
            self._fail(span)
        elif letter.name in self._effects:
            self._succeed(span, number, letter, False)
        else:
            self.effects.submit([[letter.name]], partial(self._have_effect, span, number, letter))

    def _have_effect(self, span: ReceivedSpan, number: int, letter: Letter, is_committed: bool) -> None:
        if is_committed:
            self._effects.add(letter.name)
            self._succeed(span, number, letter, True)
        else:
            self._fail(span)

    def _succeed(self, span: ReceivedSpan, number: int, letter: Letter, is_effect_new: bool) -> None:
        self.host.observe(Ended(span.sequence, self.host.run))
        self.host.observe(Handled(letter.name, self.host.run, is_effect_new))
        self._apply(self.machine.handled(self.host.now, span, number))

    def _fail(self, span: ReceivedSpan) -> None:
        self.host.observe(Ended(span.sequence, self.host.run))
        self._apply(self.machine.failed(self.host.now, span, "it raised"))


def _journal_id(name: str) -> bytes:
    return name.encode().ljust(16, b"\0")


def _lasts(batched: Batch) -> Iterable[tuple[tuple[int, int], int]]:
    return {(span.to_agent, span.priority): span.last for span, _, _ in batched.spans}.items()


def _nothing_counted() -> None:
    pass


# -- what must hold ----------------------------------------------------------------------------------------------------

# Everything accepted ends, in order, and nothing happens twice without need.

SENDERS = 2
RESTART_S = 0.3
DRIFT = 0.002  # of two clocks against the true time
ROUNDING_S = 0.005  # of a ttl that crosses disks and wires in milliseconds


class Life(Struct):
    """What has become of one message."""

    asked_at: float
    ttl_ms: int
    is_accepted: bool = False
    is_stored: bool = False
    handed_out: int = 0
    handled_in: int = 0  # the start of the process in which it was last handled
    has_effect: bool = False
    is_expired: bool = False  # at its sender; it may be kept all the same, if it was out once
    end: str = ""  # at its receiver
    is_removed: bool = False


class Lives(Checker):
    """Follows every message from ``send`` to its end.

    What has expired lives again if the wall clock is set back and the process ends before the deletion is committed.
    Such a message may come late, or be called kept because those after it are.
    """

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.lives: dict[str, Life] = {}
        self._first: dict[SequenceKey, int] = {}  # the last number that was delivered for the first time
        self._in_flight: dict[SequenceKey, int] = {}  # in which start of the process

    def observed(self, host: Host, observation: Any) -> None:
        if isinstance(observation, Stored):
            for name in observation.names:
                self.lives[name].is_stored = True
        elif isinstance(observation, Ended):
            self._in_flight.pop(observation.sequence, None)
        else:
            self._handlers[type(observation)](self, host, observation)

    def unended(self) -> list[str]:
        """The messages that ``send`` accepted and that were neither handled nor given up."""
        lives = self.lives.items()
        return [name for name, life in lives if life.is_accepted and not (life.is_expired or life.end)]

    def _asked(self, _host: Host, asked: Asked) -> None:
        self.lives[asked.letter.name] = Life(self.world.now, asked.letter.ttl_ms)

    def _accepted(self, _host: Host, accepted: Accepted) -> None:
        self.lives[accepted.name].is_accepted = True

    def _forgotten(self, host: Host, forgotten: Forgotten) -> None:
        life = self.lives[forgotten.name]
        if forgotten.cause is RemovalCause.ACKED:
            self._demand(life.is_stored or life.is_expired, "acknowledged, and not stored", host)
        else:
            life.is_expired = True
            self._expired(host, life)

    def _handed_out(self, host: Host, handed: HandedOut) -> None:
        life, sequence = self.lives[handed.name], handed.sequence
        life.handed_out += 1
        if life.handed_out == 1:
            first = self._first.get(sequence, 0)
            is_in_order = handed.number > first or life.end == "expired"
            self._demand(is_in_order, f"handed out after number {first}: out of order", host)
            self._first[sequence] = max(first, handed.number)
        # The first attempt may go uncounted, if the process ends at once.
        self._demand(life.handed_out <= ATTEMPTS + 1, "handed out more often than it may be", host)
        self._demand(self._in_flight.get(sequence) != handed.process, "two of one stream are handed out at once", host)
        self._in_flight[sequence] = handed.process

    def _handled(self, host: Host, handled: Handled) -> None:
        life = self.lives[handled.name]
        self._demand(life.handled_in != handled.process, "handled twice by one process", host)
        self._demand(not life.is_removed, "handled again after its row was deleted", host)
        self._demand(not (handled.is_effect_new and life.has_effect), "has its effect twice", host)
        life.handled_in = handled.process
        life.has_effect |= handled.is_effect_new

    def _removing(self, host: Host, removing: Removing) -> None:
        life = self.lives[removing.name]
        life.end = removing.reason
        if removing.reason == "expired":
            self._expired(host, life)

    def _removed(self, host: Host, removed: Removed) -> None:
        life = self.lives[removed.name]
        self._demand(not life.is_removed, "deleted twice", host)
        life.is_removed = True

    def _expired(self, host: Host, life: Life) -> None:
        """Wall clocks are only set back here, so no message expires early."""
        age_s = self.world.now - life.asked_at
        self._demand(bool(life.ttl_ms), "expired without a ttl", host)
        self._demand(age_s > life.ttl_ms / 1000 * (1 - DRIFT) - ROUNDING_S, "expired before its time", host)

    def _demand(self, condition: bool, what: str, host: Host) -> None:
        if not condition:
            self.world.fail(host, what)

    _handlers: ClassVar[Mapping[type, Callable[[Any, Host, Any], None]]] = {
        Asked: _asked,
        Accepted: _accepted,
        Forgotten: _forgotten,
        HandedOut: _handed_out,
        Handled: _handled,
        Removing: _removing,
        Removed: _removed,
    }


def _crash(world: World, fault: Fault) -> None:
    """The process or the host ends at a step of its next commit."""
    process = world.hosts[fault.hosts[0]].process
    if isinstance(process, SenderProcess | ReceiverProcess):
        rng = world.random("crash", str(fault.at))
        log = process.effects if isinstance(process, ReceiverProcess) and rng.random() < 0.3 else process.log
        is_power_off = rng.random() < 0.5
        log.crash = Crash(process.host, int(fault.amount), RESTART_S, is_power_off=is_power_off)


def _send_agents_away(world: World, fault: Fault) -> Callable[[], None]:
    """The agents of a node have no handlers."""
    process = world.hosts[fault.hosts[0]].process

    def set_away(are_away: bool) -> None:
        if isinstance(process, ReceiverProcess) and process.host.process is process:
            process.are_agents_away = are_away
            process.serve()

    set_away(True)
    return lambda: set_away(False)


class DurableSubject(Subject):
    """Some nodes that send, and some whose agents handle."""

    sender_class: ClassVar[type[SenderProcess]] = SenderProcess
    receiver_class: ClassVar[type[ReceiverProcess]] = ReceiverProcess
    kinds: ClassVar[Mapping[str, Begin]] = {"crash": _crash, "agents_away": _send_agents_away}
    settings: ClassVar[Settings] = Settings(
        "durable",
        nodes=4,
        fault_s=40.0,
        settle_s=60.0,
        faults_per_minute=60.0,
        draws=(
            *faults_with_disks(partition_s=(0.1, 4.0), wall_step_s=(-60.0, 0.0)),
            Draw("agents_away", 1, (0.5, 10.0)),
        ),
    )

    def build(self) -> None:
        names = names_of(self.scenario.nodes)
        senders, receivers = names[:SENDERS], names[SENDERS:]
        for name in senders:
            self.world.add(name, lambda host: self.sender_class(host, receivers))
        for number, name in enumerate(receivers):
            self.world.add(name, lambda host, number=number: self.receiver_class(host, number, senders))  # type: ignore[misc]  # mypy: lambda
        self.lives = Lives(self.world)
        self.world.watch(self.lives)
        for host in self.world.hosts.values():
            host.start()

    def complaints(self) -> list[str]:
        """Stop sending; then: the messages that have not ended."""
        found = []
        for host in self.world.hosts.values():
            if isinstance(host.process, SenderProcess):
                host.process.is_user_active = False
            elif isinstance(host.process, ReceiverProcess) and host.process.kept:
                found.append(f"{host.name} still has {host.process.kept}")
        unended = self.lives.unended()
        if unended:
            found.append(f"{len(unended)} neither handled nor given up, {unended[0]} first")
        return found
