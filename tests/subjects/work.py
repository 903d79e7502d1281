"""Work that is done once in the mesh, in the simulator: ``AgentNetwork`` on each host, and every fault.

Each host offers a singleton and periodic work. The singleton takes steps, and writes its token to a strong key.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from itertools import cycle
from math import inf
from typing import ClassVar, Final

from msgspec import Struct, field
from msgspec.structs import replace

from zmesh.base.model import AgentMessage
from zmesh.coordinator.keyed.client import KeyedAgents
from zmesh.errors import LockLost, MinorityPartition, PeerError, UnknownAgent
from zmesh.state.api.locks import Lock
from zmesh.state.api.strong_keys import StrongValue
from zmesh.testing.scenario import Begin, Draw, Fault, Settings, Subject, names_of
from zmesh.testing.simulation import CoroutineProcess, Main, Place
from zmesh.testing.world import Host, World

STEP_S: Final = 0.1  # between two steps of the work
INTERVAL_S: Final = 1.0  # of the periodic work
FRESH_S: Final = 3.0  # in the calm, the last step and the last run are not older
LEAVE_S: Final = 30.0


class Shift(Struct, eq=False):
    """One node at one piece of work, for one term."""

    work: str
    host: Host
    run: int
    term: Lock

    @property
    def token(self) -> int:
        return self.term.fencing_token

    @property
    def goes_on(self) -> bool:
        """Whether it may take a step now, or when its process resumes."""
        return self.host.run == self.run and self.host.is_up and self.term.is_held


class Book(Struct):
    """Of one simulation. The nodes write it."""

    world: World
    is_apart: bool  # whether the first node, which leads the Raft store at first, does none of the work
    at_work: list[Shift] = field(default_factory=list)
    steps: dict[str, tuple[int, float]] = field(default_factory=dict)  # the last token and its time, by work
    written: dict[int, int] = field(default_factory=dict)  # tokens by revision of the strong key
    terms: int = 0

    def begin(self, shift: Shift) -> None:
        """Nobody else may be at it."""
        others = [other.host.name for other in self.at_work if other.work == shift.work and other.goes_on]
        if others:
            self.world.fail(shift.host, f"it begins {shift.work} while {', '.join(others)} is at it")
        self.at_work.append(shift)
        self.terms += 1

    def step(self, shift: Shift) -> None:
        """No step may follow one of a later term."""
        latest, _ = self.steps.get(shift.work, (0, 0.0))
        if shift.token < latest:
            self.world.fail(shift.host, f"a step of {shift.work} follows one of a later term")
        self.steps[shift.work] = shift.token, self.world.now

    def end(self, shift: Shift) -> None:
        self.at_work.remove(shift)

    def wrote(self, shift: Shift, revision: int) -> None:
        """No write of an earlier term may follow one of a later term."""
        self.written[revision] = shift.token
        before = max((token for at, token in self.written.items() if at < revision), default=0)
        after = min((token for at, token in self.written.items() if at > revision), default=shift.token)
        if not before <= shift.token <= after:
            self.world.fail(shift.host, "a strong write of an earlier term overwrites that of a later one")

    def stale(self) -> list[str]:
        """The work that is not being done."""
        now = self.world.now
        return [
            f"{work}: the last step was {now - self.steps.get(work, (0, 0.0))[1]:.1f} s ago"
            for work in ("scheduler", "ticks")
            if now - self.steps.get(work, (0, 0.0))[1] > FRESH_S
        ]


class Leaver(CoroutineProcess):
    """A node that can be made to leave, or be drained."""

    def __init__(self, host: Host, main: Main) -> None:
        super().__init__(host, main)
        self.leaving = asyncio.Event()
        self.place: Place | None = None


class WorkProcess(Leaver):
    """A node that offers all work, until it is made to leave."""

    def __init__(self, host: Host, book: Book) -> None:
        super().__init__(host, self._offer)
        self._book = book

    async def _offer(self, place: Place) -> None:
        self.place = place
        network, run = place.network, self.host.run
        await network.join_network()
        if not (self._book.is_apart and self.host.number == 0):
            await self._offer_all(place, run)
        await self.leaving.wait()
        async with asyncio.timeout(LEAVE_S):
            await network.leave_network()

    async def _offer_all(self, place: Place, run: int) -> None:
        network = place.network
        await network.coordinator.singleton("scheduler", partial(self._schedule, run))
        await network.coordinator.every(INTERVAL_S, partial(self._tick, run), name="ticks")

    async def _schedule(self, run: int, term: Lock) -> None:
        book, shift = self._book, Shift("scheduler", self.host, run, term)
        assert self.place is not None
        key = self.place.network.state.strong("scheduler", timeout_s=1.0)
        book.begin(shift)
        try:
            while True:
                book.step(shift)
                try:
                    book.wrote(shift, await key.put(b"%d" % shift.token, fence=term.fence))
                except LockLost, MinorityPartition:
                    continue
                finally:
                    await asyncio.sleep(STEP_S)
        finally:
            book.end(shift)

    async def _tick(self, run: int, term: Lock) -> None:
        book, shift = self._book, Shift("ticks", self.host, run, term)
        book.begin(shift)
        try:
            book.step(shift)
            await asyncio.sleep(STEP_S)
            book.step(shift)
        finally:
            book.end(shift)


def _process(world: World, fault: Fault) -> Leaver | None:
    process = world.host(fault.hosts[0]).process
    return process if isinstance(process, Leaver) and process.place is not None else None


def _set_maintenance(process: Leaver, is_on: bool) -> None:
    if process.place is not None and process.place.network.is_joined:
        process.place.network.set_maintenance(is_on)


def _leave(world: World, fault: Fault) -> Callable[[], None]:
    """A node shuts down gracefully, and comes back."""
    host, process = world.host(fault.hosts[0]), _process(world, fault)
    if process is not None:
        host.call(lambda _now: process.leaving.set())

    def come_back() -> None:
        host.kill()
        host.start()

    return come_back


def _maintain(world: World, fault: Fault) -> Callable[[], None]:
    """A node is taken out of service, and back."""

    def switch(is_on: bool) -> None:
        if (process := _process(world, fault)) is not None:
            process.host.call(lambda _now: process.loop.call_soon(_set_maintenance, process, is_on))

    switch(True)
    return partial(switch, False)


class WorkSubject(Subject):
    """Four nodes, of which three have a vote."""

    settings: ClassVar[Settings] = Settings(
        "work",
        nodes=4,
        fault_s=12.0,
        settle_s=30.0,
        faults_per_minute=30.0,
        draws=(
            Draw("kill", 1, (0.1, 4.0)),
            Draw("power_off", 1, (0.1, 4.0)),
            Draw("pause", 1, (0.05, 4.0)),
            Draw("disconnect", 2),
            Draw("cut_out", 0, (0.1, 4.0)),
            Draw("cut_in", 0, (0.1, 4.0)),
            Draw("partition", 0, (0.1, 5.0)),
            Draw("bridge", 3, (0.5, 4.0)),
            Draw("clog", 1, (0.1, 3.0)),
            Draw("loss", -1, (1.0, 5.0), (0.05, 0.3)),
            Draw("delay", -1, (1.0, 5.0), (0.01, 0.1)),
            Draw("drift", 1, (1.0, 10.0), (0.991, 1.009)),
            Draw("step_wall", 1, amount=(-20.0, 20.0)),
            Draw("leave", 1, (0.1, 4.0)),
            Draw("maintain", 1, (0.1, 4.0)),
        ),
    )
    kinds: ClassVar[Mapping[str, Begin]] = {"leave": _leave, "maintain": _maintain}

    def build(self) -> None:
        self.book = Book(self.world, self.world.random("work").random() < 0.5)
        for name in names_of(self.scenario.nodes):
            self.world.add(name, lambda host: WorkProcess(host, self.book)).start()

    def complaints(self) -> list[str]:
        return self.book.stale()


# -- agents with a key -------------------------------------------------------------------------------------------------

KEYS: Final = ("ann", "bob", "cleo", "dan", "eve", "finn")


class Ledger(Struct):
    """Of one simulation of keyed agents."""

    world: World
    agents: int = 0  # that were made
    latest: dict[str, int] = field(default_factory=dict)  # the last agent that took a step, by key
    booked: Counter[str] = field(default_factory=Counter)  # payments that were answered
    balances: dict[str, int] = field(default_factory=dict)  # the highest that was answered
    answered_at: dict[tuple[str, str], float] = field(default_factory=dict)  # the last answer to a node about a key
    calm_at: float = inf  # when the last fault was healed


class Account:
    """Adds one for each request, and keeps the balance in memory as well."""

    def __init__(self, ledger: Ledger, host: Host, key: str, state: StrongValue) -> None:
        ledger.agents += 1
        self._ledger, self._host, self._key, self._state, self._number = ledger, host, key, state, ledger.agents
        self._balance = -1

    def _step(self) -> None:
        latest = self._ledger.latest.get(self._key, 0)
        if self._number < latest:
            self._host.world.fail(self._host, f"{self._key} still runs here after it has begun elsewhere")
        self._ledger.latest[self._key] = self._number

    async def handle(self, _message: AgentMessage) -> bytes:
        self._step()
        if self._balance < 0:
            self._balance = int(await self._state.get() or b"0")
        balance = self._balance + 1
        await asyncio.sleep(0.01)
        self._step()
        self._balance = -1  # unless this is written, nobody knows
        await self._state.put(b"%d" % balance)
        self._balance = balance
        return b"%d" % balance


class AccountsProcess(Leaver):
    """A node that offers the accounts, and pays into them, until it is made to leave."""

    def __init__(self, host: Host, ledger: Ledger) -> None:
        super().__init__(host, self._serve)
        self._ledger = ledger

    async def _serve(self, place: Place) -> None:
        self.place = place
        network = place.network
        await network.join_network()
        accounts = await network.coordinator.keyed("account", partial(Account, self._ledger, self.host))
        paying = asyncio.create_task(self._pay(accounts))
        await self.leaving.wait()
        paying.cancel()
        async with asyncio.timeout(LEAVE_S):
            await network.leave_network()

    async def _pay(self, accounts: KeyedAgents) -> None:
        ledger, chance = self._ledger, self.host.random("payments")
        for key in cycle(KEYS):
            try:
                answer = await accounts.request(key, b"", timeout_s=5.0, idempotent=chance.random() < 0.5)
            except PeerError, UnknownAgent:
                await asyncio.sleep(STEP_S)
                continue
            ledger.booked[key] += 1
            ledger.balances[key] = max(int(answer.payload), ledger.balances.get(key, 0))
            ledger.answered_at[self.host.name, key] = ledger.world.now
            await asyncio.sleep(chance.uniform(0.0, STEP_S))


class KeyedSubject(WorkSubject):
    """Four nodes that share the accounts."""

    settings: ClassVar[Settings] = replace(WorkSubject.settings, subject="keyed")

    def build(self) -> None:
        self.ledger = Ledger(self.world)
        for name in names_of(self.scenario.nodes):
            self.world.add(name, lambda host: AccountsProcess(host, self.ledger)).start()

    def complaints(self) -> list[str]:
        ledger = self.ledger
        ledger.calm_at = min(ledger.calm_at, self.world.now)
        lost = [key for key in KEYS if ledger.balances.get(key, 0) < ledger.booked[key]]
        if lost:
            self.world.fail(None, f"payments of {', '.join(lost)} were answered and are not in the balance")
        return [
            f"{name} has had no answer about {key}"
            for name in self.world.hosts
            for key in KEYS
            if ledger.answered_at.get((name, key), 0.0) <= ledger.calm_at
        ]
