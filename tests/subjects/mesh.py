"""Whole nodes with default settings, every kind of work at once, and the faults that last.

Nothing that was acknowledged may be lost, except with its only disk. After the faults, each kind of work must resume at
each node within ten seconds; on lines that are too slow for the default preset, within twenty. A singleton whose
hosts have died under it three times in a row has that time from the end of its crash backoff.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from math import inf
from typing import ClassVar, Final

from msgspec import Struct
from msgspec.structs import replace

from tests.subjects import strong, work
from zmesh import AgentMessage, AgentNetwork, Capability, Lock, LockLost, MinorityPartition
from zmesh.errors import JournalError, PeerError, UnknownAgent
from zmesh.testing import LASTING_FAULTS, Begin, Draw, Fault, Host, Place, Settings, Subject, World, names_of, program
from zmesh.testing.scenario import FaultInjector, rest_of

SENDER, MAILBOX, WORKER, TELLER, ECHO, LISTENER = range(100, 700, 100)  # agent ids: the number of the host is added
PACE_S: Final = 2.0  # between two calls of one kind, at most
PATIENCE_S: Final = 5.0
RECOVERY_S: Final = 10.0  # without faults, after which all is passed on and everybody has caught up
SLOW_LINE_S: Final = 0.05  # mean delay from which leases are trusted for seconds, and a take-over waits that long
TELLING_S: Final = 3.0  # in which members learn how far each other's disks are
CRASHES: Final = 3  # in a row, after which a singleton's crash backoff outlasts ``RECOVERY_S``
BACKOFF_S: Final = 30.0  # of that singleton; its next attempt comes too late for another fault
LOOK_S: Final = 0.5
FORGETTING: Final = ("empty_disk", "old_disk")
EXPECTED: Final = (PeerError, UnknownAgent, JournalError, TimeoutError)


class Letter(Struct):
    """A durable message that its sender has accepted."""

    sender: str
    receiver: str  # "" for a job
    at: float


class Records:
    """Of one simulation. The nodes write them."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.state = strong.Book(PACE_S)
        self.shifts = work.Book(world, is_apart=False)
        self.ledger = work.Ledger(world)
        self.added: dict[int, tuple[str, float]] = {}  # to the set and the counter: by whom, and when
        self.letters: dict[bytes, Letter] = {}  # that must be handled
        self.handled: set[bytes] = set()
        self.revisions: dict[bytes, int] = {}  # of the watched key's values
        self.watches: list[tuple[str, list[bytes]]] = []  # what each has yielded, and where
        self.done: dict[tuple[str, str], float] = {}  # by node and kind of work: when the last that succeeded began
        self.all_vote = False  # they did once
        self.calm_at = inf
        self.networks: dict[str, AgentNetwork] = {}  # of each host's latest process
        self.backoff_at = 0.0  # when the singleton was last seen in a crash backoff

    def did(self, name: str, kind: str, begun_at: float) -> None:
        self.done[name, kind] = max(begun_at, self.done.get((name, kind), 0.0))

    def goes_on(self, name: str, kind: str) -> bool:
        """Whether work has succeeded that began after the faults."""
        return self.done.get((name, kind), 0.0) > self.calm_at

    def write_off(self, name: str, since: float) -> None:
        """Forget what may have been on this node's disk alone: what it has accepted since then, and its mail."""
        for element, (adder, at) in self.added.items():
            if adder == name and at >= since:
                self.state.added.pop(element, None)
        self.letters = {
            text: letter
            for text, letter in self.letters.items()
            if letter.receiver != name and (letter.sender != name or letter.at < since)
        }

    def unhandled(self) -> list[str]:
        return [f"{text.decode()} is not handled" for text in self.letters if text not in self.handled]

    def violations(self) -> Iterator[str]:
        yield from (f"{what}: {verdict}" for what, verdict in self.state.verdicts() if not verdict)
        for key in work.KEYS:
            if self.ledger.balances.get(key, 0) < self.ledger.booked[key]:
                yield f"payments of {key} were answered and are not in the balance"
        for name, values in self.watches:
            revisions = [self.revisions[value] for value in values if value in self.revisions]
            if revisions != sorted(revisions):
                yield f"a watch of {name} went back to an older value"


class Node(strong.Clients):
    """Serves and uses everything, from the start of its process to its end."""

    def __init__(self, place: Place, host: Host, records: Records) -> None:
        super().__init__(place, host, records.state, tuple(host.world.hosts))
        self._records, self._world = records, host.world
        self._heard: dict[tuple[str, str], int] = {}  # the last broadcast of each process

    async def run(self) -> None:
        network, number = self.network, self.host.number
        self._records.networks[self.host.name] = network
        await network.join_network()
        self._agent = await network.register_agent(SENDER + number)
        await network.register_agent(MAILBOX + number, handler=self._take)
        await network.register_agent(WORKER + number, ["work"], handler=self._take)
        await network.register_agent(ECHO + number, ["echo"], handler=lambda message: message.payload)
        await (await network.register_agent(TELLER + number, handler=self._take)).join_group("jobs", queue="tellers")
        await (await network.register_agent(LISTENER + number, handler=self._hear)).join_group("news")
        self._accounts = await network.coordinator.keyed(
            "account", partial(work.Account, self._records.ledger, self.host)
        )
        await network.coordinator.singleton("scheduler", self._schedule)
        acts = {
            "strong keys": self._use_value,
            "announcing": self._announce,
            "QUORUM": self._use_quorum,
            "adding": self.add_element,
            "keyed agents": self._pay,
            "durable sends": self._post,
            "publishing": self._publish,
            "requests": self._ask,
            "reading": self.finish,
        }
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch())
            for kind, act in acts.items():
                group.create_task(self._keep_doing(kind, act))

    async def _keep_doing(self, kind: str, act: Callable[[], Awaitable[None]]) -> None:
        while True:
            begun_at = self._world.now
            with suppress(*EXPECTED):
                async with asyncio.timeout(PATIENCE_S):
                    await act()
                self._records.did(self.name, kind, begun_at)
            await asyncio.sleep(LOOK_S if self.book.is_calm else self.chance.uniform(0.0, PACE_S))

    def _stamp(self, kind: str) -> bytes:
        """A text of its own that says what it is for, who has made it, and when."""
        return f"{kind} {self._new_name()} {self._world.now!r}".encode()

    def _arrived(self, stamp: bytes, name: str) -> None:
        kind, _, at = stamp.decode().split()
        self._records.did(name, kind, float(at))

    # -- shared state --------------------------------------------------------------------------------------------------

    async def _announce(self) -> None:
        stamp = self._stamp("watch")
        records, state = self._records, self.network.state
        records.revisions[stamp] = await state.strong("watched").put(stamp)
        if not records.all_vote and len((await state.strong_status()).voters) == len(self.nodes):
            records.all_vote = True

    async def _watch(self) -> None:
        while True:
            values: list[bytes] = []
            self._records.watches.append((self.name, values))
            with suppress(*EXPECTED):
                async for value in self.network.state.strong("watched").watch():
                    if value is not None:
                        values.append(value)
                        self._arrived(value, self.name)
            await asyncio.sleep(LOOK_S)

    async def add_element(self) -> None:
        if not self._records.goes_on(self.name, "adding"):  # then it stops, so that all can read the same
            await super().add_element()
            self._records.added[next(reversed(self.book.added))] = self.name, self._world.now

    async def finish(self) -> None:
        """In the calm, read everything."""
        if self.book.is_calm:
            client, state = self._new_name(), self.network.state
            reads = [self.read(client + key, state.strong(key)) for key in strong.KEYS]
            await _all(*reads, *(self._read_quorum(client + name, f"latest/{name}") for name in self.nodes))
            count, elements = await state.counter("count").value(), await state.set("elements").value()
            self.book.finished[self.name] = strong.Contents(count, tuple(sorted(elements)), ())

    # -- work that is done once ----------------------------------------------------------------------------------------

    async def _schedule(self, term: Lock) -> None:
        book, shift = self._records.shifts, work.Shift("scheduler", self.host, self.life, term)
        book.begin(shift)
        try:
            while True:
                book.step(shift)
                begun_at = self._world.now
                with suppress(LockLost, MinorityPartition):
                    book.wrote(shift, await self.network.state.strong("scheduler").put(b"", fence=term.fence))
                    self._records.did("", "the singleton", begun_at)
                await asyncio.sleep(1.0)
        finally:
            book.end(shift)

    async def _pay(self) -> None:
        await _all(*map(self._pay_into, work.KEYS if self.book.is_calm else [self.chance.choice(work.KEYS)]))

    async def _pay_into(self, key: str) -> None:
        ledger = self._records.ledger
        answer = await self._accounts.request(key, b"", timeout_s=PATIENCE_S)
        ledger.booked[key] += 1
        ledger.balances[key] = max(int(answer.payload), ledger.balances.get(key, 0))

    # -- messages ------------------------------------------------------------------------------------------------------

    async def _post(self) -> None:
        to = self.nodes if self.book.is_calm else [self.chance.choice(self.nodes)]
        for kind in (*(f"mail-to-{name}" for name in to), "job", "queue"):
            if self._records.goes_on(self.name, kind):
                continue  # so that all can be handled
            stamp, receiver = self._stamp(kind), kind.partition("mail-to-")[2]
            if kind == "queue":
                await self._agent.publish("jobs", stamp, durable=True)
            else:
                target = MAILBOX + self._world.host(receiver).number if receiver else Capability("work")
                await self._agent.send(target, stamp, durable=True)
            self._records.letters[stamp] = Letter(self.name, receiver, self._world.now)

    async def _take(self, message: AgentMessage) -> None:
        await asyncio.sleep(0.02)
        self._records.handled.add(message.payload)
        self._arrived(message.payload, message.payload.split()[1].decode().partition(".")[0])

    async def _publish(self) -> None:
        await self._agent.publish("news", self._stamp(f"news-of-{self.name}"))

    def _hear(self, message: AgentMessage) -> None:
        name, run, number = message.payload.decode().split()[1].split(".")
        if int(number) <= self._heard.get((name, run), 0):
            self._world.fail(self.host, f"a broadcast of {name} comes twice, or out of order")
        self._heard[name, run] = int(number)
        self._arrived(message.payload, self.name)

    async def _ask(self) -> None:
        everybody = [ECHO + number for number in range(len(self.nodes))]
        await _all(*map(self._echo, [Capability("echo"), *(everybody if self.book.is_calm else ())]))

    async def _echo(self, to: int | Capability) -> None:
        stamp = self._stamp("request")
        if (await self._agent.request(to, stamp, timeout_s=PATIENCE_S, idempotent=True)).payload != stamp:
            self._world.fail(self.host, "a request gets the answer to another one")


async def _all(*calls: Awaitable[object]) -> None:
    """Wait for all, and then raise the first error."""
    for result in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result


WORK: Final = ("strong keys", "watch", "QUORUM", "adding", "keyed agents", "job", "queue", "requests", "reading")


class Forgetting:
    """Keeps lost disks within the limits of docs/reference/state.md.

    One node forgets at a time, once the store has all its voters. An older disk meets a member that knows better.
    """

    def __init__(self, world: World, records: Records) -> None:
        self._world, self._records = world, records
        self._full_at: dict[str, float] = {}  # when each disk was last seen full
        self._known: dict[tuple[str, str], float] = {}  # since when a witness knows the disk of another node
        self._settled_at = 0.0  # what was accepted before has left its node, and everybody had caught up then
        self._last: tuple[str, float] = "", 0.0  # who forgot last, and when
        self._witnesses: dict[str, list[Host]] = {}  # of the older disk that a host has not started with yet
        self._spared_until = 0.0
        world.after(LOOK_S, self._look)

    def endures(self, fault: Fault) -> bool:
        now = self._world.now
        if now < self._spared_until:
            return False
        if fault.kind not in FORGETTING:
            return True
        name, (last, forgot_at) = fault.hosts[0], self._last
        is_too_soon = last not in ("", name) and self._settled_at <= forgot_at
        if not self._records.all_vote or self._witnesses or is_too_soon:
            return False
        copied_at = now - fault.amount if fault.kind == "old_disk" else 0.0
        if fault.kind == "old_disk":
            hosts = self._world.hosts.values()
            witnesses = [host for host in hosts if self._known.get((host.name, name), -inf) > copied_at]
            if not witnesses or (last == name and copied_at <= forgot_at):
                return False
            self._witnesses[name] = witnesses
        self._known = {pair: since for pair, since in self._known.items() if pair[0] != name}
        self._last = name, now
        self._records.write_off(name, max(copied_at, self._settled_at))
        return True

    async def meet_witness(self, host: Host) -> None:
        """Hold back a node with an older disk until it can hear of that."""
        if host.name in self._witnesses:
            while all(self._troubled_at(host, other) > self._world.now - 1.0 for other in self._witnesses[host.name]):  # noqa: ASYNC110 - simulated time
                await asyncio.sleep(0.1)
            del self._witnesses[host.name]
            self._spared_until = self._world.now + TELLING_S

    def _troubled_at(self, one: Host, other: Host) -> float:
        own = (self._own_trouble(host) for host in (one, other))
        return max(*own, self._world.network.pair_troubled_at(one.name, other.name))

    def _own_trouble(self, host: Host) -> float:
        if not host.is_up or host.is_paused or host.disk.conditions.capacity_bytes is not None:
            return inf
        return max(host.changed_at, self._full_at.get(host.name, 0.0))

    def _look(self) -> None:
        now, hosts = self._world.now, list(self._world.hosts.values())
        self._full_at |= {host.name: now for host in hosts if host.disk.conditions.capacity_bytes is not None}
        troubled = {(a.name, b.name): self._troubled_at(a, b) for a in hosts for b in hosts if a is not b}
        if max(troubled.values(), default=0.0) < now - RECOVERY_S:
            self._settled_at = now - RECOVERY_S
        for (witness, name), troubled_at in troubled.items():
            wrote_at = self._records.done.get((name, "announcing"), 0.0)
            if wrote_at > troubled_at + 1.0 and name not in self._witnesses:
                self._world.after(TELLING_S, self._confirm, witness, name, wrote_at)
        self._world.after(LOOK_S, self._look)

    def _confirm(self, witness: str, name: str, wrote_at: float) -> None:
        if self._troubled_at(self._world.host(witness), self._world.host(name)) < wrote_at:
            self._known[witness, name] = wrote_at


def _steps_of(world: World, fault: Fault) -> tuple[Fault, ...]:
    """The worst moment to forget, which single faults meet in one seed of 50,000.

    A minority misses some writes. Then a node forgets them, and the others that have them are off for ``for_s``.
    """
    others, off_at = rest_of(world, fault.hosts), fault.at + TELLING_S + PACE_S + LOOK_S
    behind, knowing, at = others[: len(others) // 2], others[len(others) // 2 :], off_at + 3.5
    return (
        *(Fault("power_off", off_at, at - off_at + 0.1, (name,)) for name in behind),
        Fault("empty_disk" if fault.amount < 0.3 else "old_disk", at, 0.1, fault.hosts, at - fault.at),
        *(Fault("power_off", at, fault.for_s, (name,)) for name in knowing),
    )


class MeshSubject(Subject):
    """Five nodes."""

    settings: ClassVar[Settings] = Settings(
        "mesh",
        nodes=5,
        fault_s=24.0,
        settle_s=BACKOFF_S + 2 * RECOVERY_S,
        faults_per_minute=20.0,
        max_loss=0.01,
        draws=(
            Draw("kill", 1, (0.1, 8.0)),
            Draw("power_off", 1, (0.1, 8.0)),
            Draw("pause", 1, (0.05, 8.0)),
            Draw("partition", 0, (0.1, 10.0)),
            *LASTING_FAULTS,
            Draw("forget_alone", 1, (3.0, 6.0), (0.0, 1.0)),
        ),
    )

    kinds: ClassVar[Mapping[str, Begin]] = {"forget_alone": lambda _world, _fault: None}  # ``endures`` has begun it

    def build(self) -> None:
        self.records = Records(self.world)
        self._forgetting = Forgetting(self.world, self.records)
        self._steps = FaultInjector(self.world, endures=self.endures)
        hosts = [self.world.add(name, program(self._main)) for name in names_of(self.scenario.nodes)]
        for host in hosts:
            host.start()

    async def _main(self, place: Place) -> None:
        host = self.world.host(place.name)
        await self._forgetting.meet_witness(host)
        await Node(place, host, self.records).run()

    def endures(self, fault: Fault) -> bool:
        if fault.kind == "forget_alone":
            self._steps.schedule(_steps_of(self.world, fault))
        return self._forgetting.endures(fault)

    def complaints(self) -> list[str]:
        """Work that has not gone on, and what was lost. The histories are judged at the end, in any case."""
        records, names = self.records, self.world.hosts
        self._steps.heal()
        records.calm_at, records.state.is_calm = min(records.calm_at, self.world.now), True
        kinds = (*WORK, *(kind + name for kind in ("news-of-", "mail-to-") for name in names))
        stale = [(name, kind) for kind in kinds for name in names if not records.goes_on(name, kind)]
        found = [f"{kind} is stalled on {name}" for name, kind in stale] + records.unhandled()
        found = found or (records.state.lost() if len(records.state.finished) == len(names) else ["some have not read"])
        limit_s = RECOVERY_S if self.scenario.delay_s[1] < SLOW_LINE_S else 2 * RECOVERY_S
        overdue = list(found) if self.world.now > records.calm_at + limit_s else []
        if not records.goes_on("", "the singleton"):
            found.append("the singleton is stalled")
            if self._is_in_crash_backoff():
                records.backoff_at = self.world.now
            if self.world.now > max(records.calm_at, records.backoff_at) + limit_s:
                overdue.append(found[-1])
        if not found or overdue:
            for what in records.violations():
                self.world.fail(None, what)
        if overdue:
            self.world.fail(None, f"after {limit_s:g} s without faults: {'; '.join(overdue)}")
        return found

    def _is_in_crash_backoff(self) -> bool:
        """Whether a node reports that it delays the singleton, and enough processes have died to justify that."""
        deaths = sum(host.run - 1 for host in self.world.hosts.values())
        problems = (
            each for network in self.records.networks.values() if network.is_joined for each in network.problems()
        )
        return deaths >= CRASHES and any(each.kind == "work_put_off" for each in problems)


class SmallMeshSubject(MeshSubject):
    """Three nodes: a forgetful one and one that is behind are a majority."""

    settings: ClassVar[Settings] = replace(MeshSubject.settings, subject="mesh-small", nodes=3)
