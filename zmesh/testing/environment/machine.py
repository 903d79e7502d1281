"""``SimulatedMachine``: a simulated machine that gives out names and directories as a real one does.

Each name is a host of the world, whose disk is that name's directory. A program runs on the first free one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Container
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from itertools import chain, count
from typing import Final

from zmesh.base.process.loop import Termination
from zmesh.errors import NetworkError, UsageError
from zmesh.messaging.durable.siblings.stopped import IndexedAgents
from zmesh.messaging.durable.siblings.summary import JournalSummary, summarize
from zmesh.messaging.durable.siblings.unsent import OutboxIndex
from zmesh.messaging.durable.stored_reports import search_journal
from zmesh.messaging.protocol.control_codec import MessageReport
from zmesh.node.revival.machine_home import NodeDirectory, Revival
from zmesh.node.revival.revived_node import run_revived
from zmesh.security.node_identities import NameUse
from zmesh.state.storage import StateStorage, StoppedStore
from zmesh.testing.environment.node import SimulatedHome
from zmesh.testing.simulation import CoroutineProcess, Main, Place, Simulation
from zmesh.testing.storage.message_journal import SimulatedMessages
from zmesh.testing.storage.raft_replica import SimulatedReplicaStorage
from zmesh.testing.storage.shards import SimulatedShards
from zmesh.testing.world import Host

POLL_S: Final = 0.01


class SimulatedMachine:
    """Starts programs under generated or fixed names. The first machine that starts one founds the mesh."""

    def __init__(self, simulation: Simulation, name: str) -> None:
        self.name = name
        self.hosts: dict[str, Host] = {}
        # The name of each revived node maps to the host whose process runs it.
        self.revived_by: dict[str, Host] = {}
        self.recalled: set[str] = set()
        # The node that has merged each name's state, and the indexes of its journal, each with its incarnation.
        self.marks: dict[str, tuple[int, str]] = {}
        self.inbox_indexes: dict[str, tuple[int, IndexedAgents]] = {}
        self.outbox_indexes: dict[str, tuple[int, OutboxIndex]] = {}
        # The names whose state was read, and all revivals so far.
        self.merges: list[str] = []
        self.revivals: list[Revival] = []
        self._world = simulation.world

    async def start(self, main: Main, name: str | None = None) -> Host:
        """Run ``main`` under the first free name, or under a full name such as "desk/planner".

        The name is free again when ``main`` returns, or the host is killed.
        """
        generated = chain([self.name], (f"{self.name}/{number}" for number in count(2)))
        free = (each for each in ([name] if name else generated) if self.use_of(each) is not NameUse.RUNNING)
        chosen = next((each for each in free if each not in self.recalled), None)
        if chosen is None:
            raise UsageError(f"the node {name!r} is already running on this machine")
        self.recalled.add(chosen)
        while chosen in self.revived_by:  # noqa: ASYNC110 - that node has another event loop
            await asyncio.sleep(POLL_S)
        self.recalled.remove(chosen)
        return self.run(chosen, main, is_named=name is not None)

    def use_of(self, name: str) -> NameUse:
        if name in self.revived_by or name in self.recalled:
            return NameUse.BORROWED
        return NameUse.RUNNING if name in self.hosts and self.hosts[name].is_up else NameUse.FREE

    def run(self, name: str, main: Main, *, is_named: bool) -> Host:
        """Start a process on the host of a name that is free."""

        async def run_and_exit(place: Place) -> None:
            place.planes.machine = SimulatedMachineHome(self, host)
            if not is_named:
                place.network.config = place.network.config.with_changes(node_id=None)
            # A program that a signal has cancelled ends like any other.
            with suppress(asyncio.CancelledError):
                await main(place)
            self._world.push_after(host.busy_s, _end_run, host, host.run, None)

        def program(host: Host) -> _ProgramProcess:
            return _ProgramProcess(host, run_and_exit, self)

        if name not in self.hosts:
            self.hosts[name] = self._world.add(name, program, address=name.replace("/", "."))
        host = self.hosts[name]
        host.program = program
        host.start()
        return host


def interrupt(host: Host) -> None:
    """Press Ctrl-C for a program of a ``SimulatedMachine``. That cancels its main task."""
    process = _process_of(host)
    host.call(lambda _now: process.main_task.cancel())


def terminate(host: Host) -> None:
    """Send SIGTERM to a program of a ``SimulatedMachine``, which reacts as if ``zmesh.run`` had started it."""
    process = _process_of(host)
    host.call(lambda _now: process.termination.on_signal(process.main_task))


def _process_of(host: Host) -> _ProgramProcess:
    if not isinstance(host.process, _ProgramProcess):
        raise UsageError(f"the host {host.name!r} runs no program of a simulated machine")
    return host.process


def _end_run(host: Host, run: int, _: None) -> None:
    if host.run == run:
        host.kill()


class _ProgramProcess(CoroutineProcess):
    """A process whose end also ends the nodes that it has revived, which are its threads on a real machine."""

    def __init__(self, host: Host, main: Main, machine: SimulatedMachine) -> None:
        super().__init__(host, main)
        self._machine = machine
        self.termination = Termination()
        self.loop.context.run(self.termination.install)

    @property
    def main_task(self) -> asyncio.Task[None]:
        # The loop lists its tasks in the order of their creation.
        return self.loop.tasks()[0]

    def ended(self) -> None:
        super().ended()
        revived_by = self._machine.revived_by
        revived_by.pop(self.host.name, None)
        for name in [name for name, host in revived_by.items() if host is self.host]:
            self._machine.hosts[name].kill()


class SimulatedMachineHome:
    """The ``MachineHome`` of the node on ``host``."""

    def __init__(self, machine: SimulatedMachine, host: Host) -> None:
        self._machine = machine
        self._host = host

    def is_only_node(self) -> bool:
        return not any(host.is_up for host in self._machine.hosts.values() if host is not self._host)

    def scan(self, skipped: Container[str], *, whole_home: bool, also: Collection[str] = ()) -> list[NodeDirectory]:
        others = [host for name, host in self._machine.hosts.items() if host is not self._host and name not in skipped]
        return [each for each in map(self._describe, others) if each.has_state or each.journal_version is not None]

    def _describe(self, host: Host) -> NodeDirectory:
        incarnation, merged_by = self._machine.marks.get(host.name, (0, None))
        return NodeDirectory(
            host.name,
            self._machine.use_of(host.name),
            has_state=SimulatedShards(host).exists(),
            incarnation=host.incarnation,
            merged_by=merged_by if incarnation == host.incarnation else None,
            journal_version=host.run if SimulatedMessages(host).exists() else None,
        )

    def other_senders(self) -> list[str]:
        """Return nothing, because a simulated home has only one machine name."""
        return []

    def may_have_unsent(self, name: str) -> bool:
        return SimulatedMessages(self._machine.hosts[name]).exists()

    def summarize_journal(self, name: str) -> JournalSummary | None:
        if self._machine.use_of(name) is not NameUse.FREE:
            return None
        return SimulatedMessages(self._machine.hosts[name]).read(summarize)

    def search_journal(self, name: str, message_id: str) -> list[MessageReport] | None:
        if name != self._host.name and self._machine.use_of(name) is not NameUse.FREE:
            return None
        return SimulatedMessages(self._machine.hosts[name]).read(partial(search_journal, message_id))

    def read_state(self, name: str) -> StoppedStore | None:
        if self._machine.use_of(name) is not NameUse.FREE:
            return None
        host = self._machine.hosts[name]
        self._machine.merges.append(name)
        return StateStorage(SimulatedShards(host), SimulatedReplicaStorage(host)).read_weak(name, host.incarnation)

    def mark_as_merged(self, name: str, incarnation: int) -> None:
        self._machine.marks[name] = incarnation, self._host.name

    def inbox_index_of(self, name: str) -> IndexedAgents | None:
        incarnation, agents = self._machine.inbox_indexes.get(name, (0, None))
        return agents if incarnation == self._machine.hosts[name].incarnation else None

    def save_inbox_index(self, agents: IndexedAgents) -> None:
        self._machine.inbox_indexes[self._host.name] = self._host.incarnation, agents

    def outbox_index_of(self, name: str) -> OutboxIndex | None:
        incarnation, index = self._machine.outbox_indexes.get(name, (0, None))
        return index if incarnation == self._machine.hosts[name].incarnation else None

    def save_outbox_index(self, index: OutboxIndex) -> None:
        self._machine.outbox_indexes[self._host.name] = self._host.incarnation, index

    def identity_of(self, name: str) -> None:
        """Return nothing, because simulated nodes have no keys."""

    def has_released_name(self, name: str) -> bool:
        """Say no. The question concerns other machine names, which a simulated home does not have."""
        return False

    def without_revival(self, name: str) -> AbstractContextManager[None]:
        """Do nothing, because only real nodes open the files of stopped ones for commands."""
        return nullcontext()

    async def revive(self, revival: Revival) -> bool:
        machine = self._machine
        if machine.use_of(revival.name) is not NameUse.FREE:
            return False
        host = machine.hosts[revival.name]
        errors: list[NetworkError] = []

        async def main(place: Place) -> None:
            siblings = SimulatedMachineHome(machine, host)
            home = SimulatedHome(host, revival.config.mesh_name, is_client=False, machine=siblings, revival=revival)
            try:
                await run_revived(revival, place.planes, home, siblings)
            except NetworkError as error:
                errors.append(error)

        def start(*_: None) -> None:
            if self._host.is_up:
                machine.run(revival.name, main, is_named=True)
            else:
                del machine.revived_by[revival.name]

        # The world starts the process, because one event loop cannot run within another.
        machine.revived_by[revival.name] = self._host
        machine.revivals.append(revival)
        host.world.push_after(0.0, start, None, None, None)
        while machine.revived_by.get(revival.name) is self._host:  # noqa: ASYNC110 - that node has another event loop
            await asyncio.sleep(POLL_S)
        if errors:
            raise errors[0]
        return True

    def is_recalled(self) -> bool:
        return self._host.name in self._machine.recalled
