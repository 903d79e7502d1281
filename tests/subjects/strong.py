"""Shared state in the simulator, as users have it: ``AgentNetwork`` on each host, clients on all, every fault."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any, ClassVar, Final

from msgspec import Struct, field
from msgspec.structs import replace

from tests.subjects.bursts import Bursts
from tests.subjects.raft import is_pausing
from tests.support.real_meshes import node_of
from zmesh.base.model import ConsistencyLevel
from zmesh.errors import InternalError, NetworkError, NotJoined, UsageError
from zmesh.state.api.locks import Lock
from zmesh.state.api.strong_keys import StrongValue
from zmesh.state.api.strong_keys import Transaction as Running
from zmesh.testing.histories import (
    Acquire,
    Append,
    CompareAndSet,
    Delete,
    Get,
    History,
    Isolation,
    LockModel,
    Put,
    ReadList,
    Release,
    Transaction,
    Verdict,
    check_isolation,
    check_linearizability,
)
from zmesh.testing.scenario import Begin, Draw, Fault, Settings, Subject, names_of
from zmesh.testing.simulation import CoroutineProcess, Place
from zmesh.testing.world import Host, World

LOCK: Final = "lock"


class Contents(Struct, frozen=True):
    """The weak store as one node reads it."""

    count: int
    elements: tuple[int, ...]
    latest: tuple[bytes | None, ...]  # of each QUORUM key


class Claim(Struct):
    """A client that was given the lock."""

    client: str
    host: Host
    run: int
    lock: Lock

    @property
    def is_held(self) -> bool:
        """Whether its holder, if it asked now, or went on after a pause, would take it for its own."""
        return self.host.run == self.run and self.host.is_up and self.lock.is_held


class Book(Struct):
    """Of one simulation. The clients write it."""

    pace_s: float  # that a client waits between two calls at most
    values: History = field(default_factory=History)  # of single strong keys
    lists: History = field(default_factory=History)  # of transactions over several
    locks: History = field(default_factory=History)
    latest: History = field(default_factory=History)  # of QUORUM keys, each with one writer
    begun: Counter[int] = field(default_factory=Counter)  # what was added to the counter and the set, perhaps
    added: Counter[int] = field(default_factory=Counter)  # and what has been on a disk
    claims: list[Claim] = field(default_factory=list)
    is_calm: bool = False  # nothing goes wrong any more: everybody is to finish, and to read everything
    finished: dict[str, Contents] = field(default_factory=dict)
    refused: Counter[str] = field(default_factory=Counter)  # calls without an answer, by the kind of the error
    bursts: Bursts | None = None

    async def wait_for_burst(self) -> None:
        while self.bursts is not None and self.bursts.idle_s():  # noqa: ASYNC110  # The host's clock may drift.
            await asyncio.sleep(self.bursts.idle_s() + 0.001)

    def acquired(self, claim: Claim) -> None:
        """Whoever had the lock before has given it back, or does not rely on it any more, or there are two holders."""
        for other in [other for other in self.claims if not other.is_held]:
            self.claims.remove(other)
            self.released(other)
        self.claims.append(claim)

    def released(self, claim: Claim) -> None:
        """It ends about now: nobody knows just when."""
        try:
            with self.locks.call(claim.client, Release(LOCK)):
                raise TimeoutError
        except TimeoutError:
            return

    # -- what must hold ------------------------------------------------------------------------------------------------

    def verdicts(self) -> Iterator[tuple[str, Verdict]]:
        yield "strong values", check_linearizability(self.values.operations)
        yield "transactions", check_isolation(self.lists.operations, Isolation.STRICT_SERIALIZABLE)
        yield "locks", check_linearizability(self.locks.operations, LockModel())
        yield "QUORUM values", check_linearizability(self.latest.operations)

    def lost(self) -> list[str]:
        """What was on a disk, and is not in the counter or the set that all nodes agree on; or was never added."""
        (contents, *others) = self.finished.values()
        if any(other != contents for other in others):
            return [f"{name} reads {found}" for name, found in self.finished.items()]
        elements = Counter(contents.elements)
        found = [f"{element} was added to the set, and is gone" for element in self.added if element not in elements]
        found += [f"{element} is in the set, and nobody added it" for element in elements if element not in self.begun]
        if not self.added.total() <= contents.count <= self.begun.total():
            found.append(f"{contents.count} counted, of {self.added.total()} to {self.begun.total()}")
        return found

    def describe(self) -> str:
        """How much there was to judge."""
        histories = (self.values, self.lists, self.locks, self.latest)
        return " ".join(str(len(history.operations)) for history in histories) + f" {self.added.total()} {self.refused}"


# -- clients: they use shared state as users do, and record what they see ----------------------------------------------

KEYS: Final = ("a", "b", "c")
LISTS: Final = ("list/x", "list/y", "list/z")
QUORUM: Final = ConsistencyLevel.QUORUM
TIMEOUTS_S: Final = (0.001, 0.1, 1.0)  # of whoever gives up a call
TTL_S: Final = 1.0  # of locks
HELD_S: Final = (0.2, 0.2, 3.0)
LEAVE_S: Final = 30.0


class Clients:
    """Of one node, from its start to its end."""

    def __init__(self, place: Place, host: Host, book: Book, nodes: tuple[str, ...]) -> None:
        self._place = place
        self.host = host
        self.book = book
        self.nodes = nodes
        self.name = place.name
        self.life = host.run
        self.network = place.network
        self.chance = place.random("clients")
        self._calls = 0
        self._leaving = asyncio.Event()
        self._is_to_hand_over = False

    async def run(self) -> None:
        """Until the process ends, or is asked to leave."""
        await self.network.join_network()
        clients = asyncio.create_task(self._work())
        leaving = asyncio.create_task(self._leaving.wait())
        await asyncio.wait((clients, leaving), return_when=asyncio.FIRST_COMPLETED)
        if clients.done():
            clients.result()
        clients.cancel()
        await asyncio.gather(clients, return_exceptions=True)
        async with asyncio.timeout(LEAVE_S):
            await self.network.leave_network()

    def leave(self, _now: float) -> None:
        """Leave the network and end."""
        self._leaving.set()

    def hand_over(self, _now: float) -> None:
        self._is_to_hand_over = True

    async def _work(self) -> None:
        async with asyncio.TaskGroup() as group:
            for act in (
                self._use_value,
                self._use_value,
                self._use_lists,
                self._use_lock,
                self.add_element,
                self._use_quorum,
            ):
                group.create_task(self._repeat(act))
        while True:
            await self._try(self.finish)
            await asyncio.sleep(0.5)

    async def _repeat(self, act: Callable[[], Awaitable[None]]) -> None:
        while not self.book.is_calm:
            await self._try(act)
            await asyncio.sleep(self.chance.uniform(0.0, self.book.pace_s))
            await self.book.wait_for_burst()

    async def _try(self, act: Callable[[], Awaitable[None]]) -> None:
        """Make one call, sometimes with a timeout too short for the answer."""
        timeout_s = self.chance.choice(TIMEOUTS_S) if self.chance.random() < 0.1 else None
        try:
            async with asyncio.timeout(timeout_s):
                await act()
        except InternalError, UsageError:
            raise
        except (NetworkError, TimeoutError) as error:
            self.book.refused[type(error).__name__] += 1

    def _new_name(self) -> str:
        self._calls += 1
        return f"{self.name}.{self.life}.{self._calls}"

    # -- strong keys ---------------------------------------------------------------------------------------------------

    async def _use_value(self) -> None:
        if self._is_to_hand_over:
            self._is_to_hand_over = False
            await self._hand_over()
        key = self.chance.choice(KEYS)
        client = self._new_name()
        rng = self.chance.random()
        value = self.network.state.strong(key)
        if rng < 0.4:
            await self.read(client, value)
        elif rng < 0.7:
            with self.book.values.call(client, Put(key, client.encode())):
                await value.put(client.encode())
        elif rng < 0.75:
            with self.book.values.call(client, Delete(key)) as call:
                call.result = await value.delete()
        else:
            expected = await self.read(client, value)
            with self.book.values.call(client, CompareAndSet(key, expected, client.encode())) as call:
                call.result = await value.compare_and_set(expected, client.encode())

    async def _hand_over(self) -> None:
        state = self.network.state
        with suppress(UsageError):  # there is no store yet, or nobody else has a vote
            await state.strong_transfer(timeout_s=1.0)

    async def read(self, client: str, value: StrongValue) -> bytes | None:
        with self.book.values.call(client, Get(value.key)) as call:
            call.result = await value.get()
        found: bytes | None = call.result
        return found

    async def _use_lists(self) -> None:
        keys = self.chance.sample(LISTS, 2)
        client = self._new_name()
        steps: list[Any] = [ReadList(key) for key in keys]
        if self.chance.random() < 0.7:
            steps += [Append(key, client) for key in keys]

        async def change(transaction: Running) -> list[tuple[str, ...]]:
            found = [await transaction.get(key) or b"" for key in keys]
            if len(steps) > len(keys):
                for key, value in zip(keys, found, strict=True):
                    transaction.put(key, value + client.encode() + b" ")
            return [tuple(value.decode().split()) for value in found]

        with self.book.lists.call(client, Transaction(tuple(steps))) as call:
            found = await self.network.state.transact(change)
            call.result = (*found, *[None] * (len(steps) - len(keys)))

    async def _use_lock(self) -> None:
        client = self._new_name()
        book = self.book
        lock = self.network.coordinator.lock(LOCK, ttl_s=TTL_S, timeout_s=5.0)
        claim = Claim(client, self.host, self.life, lock)
        with book.locks.call(client, Acquire(LOCK)) as call:
            await lock.acquire()
            if lock.is_held:
                book.acquired(claim)
                call.result = lock.fencing_token
            else:
                call.fail()  # it came when the lease was over, and its holder knows
        try:
            await asyncio.sleep(self.chance.uniform(0.0, self.chance.choice(HELD_S)))
            if book.bursts is not None and book.bursts.idle_s():
                # Hold the lock through the rest, and well into the next fault.
                await book.wait_for_burst()
                await asyncio.sleep(self.chance.uniform(0.0, max(HELD_S)))
        finally:
            await lock.release()

    # -- the weak store ------------------------------------------------------------------------------------------------

    async def add_element(self) -> None:
        state = self.network.state
        element = self.chance.getrandbits(60)
        self.book.begun[element] += 1
        await state.counter("count").add()
        await state.set("elements").add(element)
        await state.flushed()
        self.book.added[element] += 1

    async def _use_quorum(self) -> None:
        """Each node writes to a key of its own, and reads any."""
        state = self.network.state
        client = self._new_name()
        if self.chance.random() < 0.5:
            key = f"latest/{self.name}"
            with self.book.latest.call(client, Put(key, client.encode())):
                await state.put(key, client.encode(), consistency=QUORUM)
        else:
            await self._read_quorum(client, f"latest/{self.chance.choice(self.nodes)}")

    async def _read_quorum(self, client: str, key: str) -> bytes | None:
        with self.book.latest.call(client, Get(key)) as call:
            found = await self.network.state.get(key, consistency=QUORUM)
            call.result = None if found is None else found.data
        data: bytes | None = call.result
        return data

    # -- in the calm ---------------------------------------------------------------------------------------------------

    async def finish(self) -> None:
        """Write and read at every level. Only a node that reaches the others can do that."""
        client = self._new_name()
        state = self.network.state
        with self.book.values.call(client, Put(client, b"")):
            await state.strong(client).put(b"")
        for key in KEYS:
            await self.read(client, state.strong(key))
        await self._use_lists()
        async with self.network.coordinator.lock(LOCK, ttl_s=TTL_S, timeout_s=10.0):
            await state.put(client, b"", consistency=QUORUM)
        latest = [await self._read_quorum(client, f"latest/{name}") for name in self.nodes]
        count = await state.counter("count").value()
        elements = await state.set("elements").value()
        self.book.finished[self.name] = Contents(count, tuple(sorted(elements)), tuple(latest))


PACES_S: Final = (0.1, 0.5, 1.0)


class ClientsProcess(CoroutineProcess):
    """A node and its clients; ``clients`` is None until it has begun."""

    def __init__(self, host: Host, book: Book, nodes: tuple[str, ...]) -> None:
        super().__init__(host, self._run_clients)
        self.clients: Clients | None = None
        self._book = book
        self._nodes = nodes

    async def _run_clients(self, place: Place) -> None:
        self.clients = Clients(place, self.host, self._book, self._nodes)
        await self.clients.run()


def _call(world: World, name: str, function: Callable[[Clients, float], None]) -> None:
    """Let the clients of a node do something, if it runs."""
    process = world.host(name).process
    if isinstance(process, ClientsProcess) and process.clients is not None:
        process.host.call(lambda now, clients=process.clients: function(clients, now))


def _leave(world: World, fault: Fault) -> Callable[[], None]:
    """A node shuts down gracefully, and comes back."""
    host = world.host(fault.hosts[0])
    _call(world, host.name, Clients.leave)

    def come_back() -> None:
        host.kill()
        host.start()

    return come_back


def _transfer(world: World, fault: Fault) -> None:
    """A node asks for another leader."""
    _call(world, fault.hosts[0], Clients.hand_over)


class StrongSubject(Subject):
    """Five nodes, of which three have a vote."""

    settings: ClassVar[Settings] = Settings(
        "strong",
        nodes=5,
        fault_s=15.0,
        settle_s=60.0,
        faults_per_minute=30.0,
        draws=(
            Draw("kill", 1, (0.1, 8.0)),
            Draw("power_off", 1, (0.1, 8.0)),
            Draw("pause", 1, (0.05, 8.0)),
            Draw("slow", 1, (0.5, 3.0), (0.0001, 0.001)),
            Draw("disconnect", 2),
            Draw("cut_out", 0, (0.1, 8.0)),
            Draw("cut_in", 0, (0.1, 8.0)),
            Draw("partition", 0, (0.1, 10.0)),
            Draw("bridge", 3, (0.5, 8.0)),
            Draw("flap", 1, (1.0, 8.0), (0.05, 1.0)),
            Draw("clog", 1, (0.1, 3.0)),
            Draw("loss", -1, (1.0, 5.0), (0.05, 0.3)),
            Draw("delay", -1, (1.0, 5.0), (0.01, 0.1)),
            Draw("drift", 1, (1.0, 20.0), (0.991, 1.009)),  # ``Leases`` allow for a hundredth
            Draw("step_wall", 1, amount=(-20.0, 20.0)),
            Draw("slow_disk", 1, (0.5, 5.0), (0.001, 0.05)),
            Draw("leave", 1, (0.1, 8.0)),
            Draw("transfer", 1),
        ),
    )

    kinds: ClassVar[Mapping[str, Begin]] = {"leave": _leave, "transfer": _transfer}
    suffixes: ClassVar[tuple[str, ...]] = ("",)  # of the names of each machine's nodes

    def build(self) -> None:
        self.book = Book(self.world.random("pace").choice(PACES_S))
        self._is_judged = False
        names = tuple(machine + suffix for machine in names_of(self.scenario.nodes) for suffix in self.suffixes)
        for name in names:
            self.world.add(
                name, lambda host: ClientsProcess(host, self.book, names), address=name.replace("/", ".")
            ).start()

    def complaints(self) -> list[str]:
        """Nodes that cannot write and read, and what was lost. Once there is none, the histories must hold."""
        book = self.book
        book.is_calm = True
        found = [f"{name} has not written and read" for name in self.world.hosts if name not in book.finished]
        found = found or book.lost()
        if not found and not self._is_judged:
            self._is_judged = True
            for what, verdict in book.verdicts():
                if not verdict:
                    self.world.fail(None, f"{what}: {verdict}")
        return found


class MachinesStrongSubject(StrongSubject):
    """Three machines with two nodes each. Some power failures last until the machine has been replaced."""

    settings: ClassVar[Settings] = replace(
        StrongSubject.settings,
        subject="strong-machines",
        nodes=3,
        fault_s=25.0,
        faults_per_minute=15.0,
        draws=(*StrongSubject.settings.draws, Draw("power_off", 1, (12.0, 25.0)), Draw("kill", 1, (10.0, 20.0))),
    )
    suffixes: ClassVar[tuple[str, ...]] = ("", "/2")


class RestingStrongSubject(StrongSubject):
    """Three voters with faults far apart. ``faults_at_rest`` counts those that begin during a leader's pause."""

    settings: ClassVar[Settings] = replace(
        StrongSubject.settings, subject="strong-rests", nodes=3, fault_s=90.0, faults_per_minute=3.0, max_loss=0.02
    )
    faults_at_rest = 0

    def build(self) -> None:
        super().build()
        self.book.bursts = Bursts(self.world, self.scenario)

    def endures(self, fault: Fault) -> bool:
        if any(map(_runs_pausing_leader, self.world.hosts.values())):
            self.faults_at_rest += 1
        return True


def _runs_pausing_leader(host: Host) -> bool:
    process = host.process
    if not isinstance(process, ClientsProcess) or process.clients is None:
        return False
    try:
        replica = node_of(process.clients.network).state_host.strong.replica
    except NotJoined:
        return False
    return replica is not None and is_pausing(replica.machine, host.now)


class SmallStrongSubject(StrongSubject):
    """Three nodes: each has a vote."""

    settings: ClassVar[Settings] = replace(StrongSubject.settings, subject=f"{__name__}:SmallStrongSubject", nodes=3)
