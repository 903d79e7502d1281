"""``Reviver``: decides which stopped nodes of this machine must run, and for how long."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from zmesh.base.config import NetworkConfig, endpoint_of, parse_advertised, parse_listen
from zmesh.base.process.tasks import Tasks
from zmesh.base.process.timers import TIMER_STEP_S
from zmesh.messaging.durable.groups.capability_listing import CapabilityListing
from zmesh.messaging.durable.groups.directory import GroupDirectory
from zmesh.messaging.durable.service import DurableMessages
from zmesh.messaging.durable.siblings.summary import JournalSummary
from zmesh.messaging.durable.siblings.unsent import OutboxIndex, held_back_among
from zmesh.messaging.runtime import NodeRuntime
from zmesh.node.revival.first_reads import FirstReads
from zmesh.node.revival.machine_home import MachineHome, Revival
from zmesh.node.revival.merger import StateMerger
from zmesh.node.revival.problems import SiblingProblems
from zmesh.node.revival.siblings import Attempts, Sibling, Siblings
from zmesh.registry.initial_sync import InitialSync
from zmesh.registry.registry import Registry
from zmesh.security.node_identities import NameUse

if TYPE_CHECKING:
    from zmesh.node.own_record import OwnRecord
    from zmesh.state.weak.store import WeakStore

logger = logging.getLogger("zmesh.node")

# The directories are read at this interval during a revival.
REVIVAL_POLL_S: Final = 0.2
# Otherwise they are read after this many idle intervals. A command may replay a stopped node's dead letters, and a
# short program may end before it has met this node.
IDLE_INTERVALS: Final = 2
IDLE_INTERVALS_ALONE: Final = 5
# At most this many stopped nodes run at a time, because each has threads, loads its state, and connects to all others.
# The replicas that a majority needs are exempt. The placement limits their number.
MAX_RUNS: Final = 3
# While other nodes wait for their turn, a node that is still needed stops after this time, and runs again later.
TURN_S: Final = 5.0


class _Run(NamedTuple):
    revival: Revival
    task: asyncio.Task[None]
    turn_ends_at: float


def _oldest_ms(sibling: Sibling) -> int:
    return min((each.first_ms for each in sibling.summary.unsent), default=0) if sibling.summary else 0


class Reviver:
    """Makes the data of the machine's stopped nodes available to the mesh. Used on the event loop's thread.

    Their shared state is merged from their files (``FirstReads``). A stopped node must run only in two cases:

    - A shard has no majority without it.
    - Its journal has durable messages whose receivers are present.

    Every program of the machine runs this class. They need no agreement, because only one can lock a node's name.
    A client creates it when it first uses the weak store, and does not start it: it only merges.
    """

    def __init__(
        self,
        machine: MachineHome,
        config: NetworkConfig,
        local_address: tuple[str, int],
        own_record: OwnRecord,
        runtime: NodeRuntime,
        registry: Registry,
        initial_sync: InitialSync,
        weak: WeakStore,
        durable: DurableMessages,
        groups: GroupDirectory,
        listing: CapabilityListing,
    ) -> None:
        self._listing = listing
        self._machine = machine
        self._config = config
        self._local_address = local_address
        self._runtime = runtime
        self._clock = runtime.clock
        self._registry = registry
        self._table = registry.table
        self._initial_sync = initial_sync
        self._weak = weak
        self._durable = durable
        self._checks = Tasks(runtime.incidents)
        directory = None if config.client else groups
        self._siblings = Siblings(machine, runtime.node_id, directory, runtime.clock, self._checks)
        self._problems = SiblingProblems(runtime.incidents, durable.locator)
        self._runs: dict[str, _Run] = {}
        self.merger = StateMerger(machine, self._siblings, runtime, weak)
        self.first_reads = FirstReads(self._siblings, self.merger, own_record, runtime, registry, initial_sync, weak)
        self.program_may_start = asyncio.Event()
        # A supervisor sets this, to tell whether one of its workers is about to take a name.
        self.is_reserved: Callable[[str], bool] = lambda _name: False
        if not config.client:
            durable.machine = self._siblings
            weak.replicator.on_placement.append(self._mesh_changed)
            registry.table.on_change.append(self._member_changed)

    def start(self) -> None:
        self._checks.supervise("revival of stopped nodes", self._check_forever)

    async def close(self) -> None:
        """Let the revived nodes leave, and revive no more. This may be called again."""
        with suppress(ValueError):
            self._table.on_change.remove(self._member_changed)
        await self._checks.close()
        await self.first_reads.close()
        self.program_may_start.set()
        for run in self._runs.values():
            run.revival.must_stop = True
        if self._runs:
            await asyncio.wait([run.task for run in self._runs.values()])

    # -- when to check -------------------------------------------------------------------------------------------------

    def _mesh_changed(self) -> None:
        self._siblings.check_soon()
        self._update_other_names()

    def _update_other_names(self) -> None:
        """Read the directories of other machine names only while a shard needs them, because a home can have many."""
        needed = self._weak.shard_map.needed_other_names()
        if needed != self._siblings.needed_other_names:
            self._siblings.needed_other_names = needed
            self._siblings.scan_soon()

    def _member_changed(self, name: str) -> None:
        self._mesh_changed()
        siblings = self._siblings
        node = self._table.nodes.get(name)
        if node is None or node.is_self or node.record.client or not siblings.is_on_machine(name):
            return
        if self._is_running(name):
            siblings.running.add(name)
        elif name in siblings.running:
            siblings.running.remove(name)
            # The sibling may have left before it could hand its state to this node.
            self.first_reads.hold(must_scan=True)
            siblings.scan_soon()

    def _is_running(self, name: str) -> bool:
        node = self._table.nodes.get(name)
        return node is not None and self._table.is_present(name) and not node.record.is_revived

    async def _check_forever(self) -> None:
        try:
            await self._siblings.scan()
        finally:
            self.first_reads.hold()
            self._checks.spawn(self._let_program_start())
        while True:
            self._update_other_names()
            await self._siblings.scan_if_due()
            await self.first_reads.update()
            self._check()
            await self._siblings.wait_for_change(self._next_scan_at())

    async def _let_program_start(self) -> None:
        try:
            await self.first_reads.wait_until_shared()
        finally:
            self.program_may_start.set()

    def _next_scan_at(self) -> float:
        now = self._clock()
        awaits_mesh = bool(self._siblings.absent) and not self._initial_sync.is_complete()
        if self._runs or awaits_mesh or any(map(self._is_briefly_locked, self._siblings.absent.values())):
            return now + REVIVAL_POLL_S
        intervals = IDLE_INTERVALS if self._siblings.absent else IDLE_INTERVALS_ALONE
        return self._runtime.timers.next_idle_check(now, intervals) + TIMER_STEP_S

    def _is_briefly_locked(self, sibling: Sibling) -> bool:
        """Whether another process is reading a stopped node's files, or a needed node is still closing them."""
        directory = sibling.directory
        is_revived = self._weak.shard_map.nodes.is_up(directory.name)
        is_being_read = directory.use is NameUse.BORROWED and not is_revived
        is_closing = directory.use is not NameUse.FREE and directory.name in self._siblings.needed_other_names
        return is_being_read or is_closing

    # -- which nodes are needed ----------------------------------------------------------------------------------------

    def _check(self) -> None:
        """Start and stop revivals."""
        absent = self._siblings.absent
        has_state = any(each.is_on_machine and each.directory.has_state for each in absent.values())
        if has_state and self.first_reads.has_peer():
            self._weak.open_soon()  # Only an open store knows whether a shard needs a stopped node.
        # A node that has not met the mesh does not know which replicas and receivers are present.
        is_any_waiting = False
        if absent and self._initial_sync.is_complete():
            is_any_waiting = self._revive_needed()
        for name, run in self._runs.items():
            self._steer(run, absent.get(name), must_make_room=is_any_waiting)
        self._problems.update(self._clock(), absent, self._undeliverable())
        self._listing.set_stopped(self._current_summaries())

    def _undeliverable(self) -> dict[str, JournalSummary]:
        """The stopped nodes' messages that no revival can deliver. A backlog for a slow receiver is not among them."""
        found = {}
        for name, sibling in self._siblings.absent.items():
            if sibling.summary is None or self.is_reserved(name):
                continue
            if sibling.directory.use is NameUse.RUNNING:
                # The node's program holds the journal although the mesh does not list it, so it may be suspended.
                found[name] = sibling.summary
            else:
                found[name] = self._durable.undeliverable(name, sibling.summary)
        return found

    def _current_summaries(self) -> dict[str, JournalSummary]:
        """The stopped nodes' journals with work items. A node that another one revives is left to that one."""
        found = {}
        for name, sibling in self._siblings.absent.items():
            summary = None
            if name in self._runs:
                summary = self._runs[name].revival.summary or sibling.summary
            elif sibling.directory.use is NameUse.FREE:
                summary = sibling.summary
            if summary is not None and summary.work:
                found[name] = summary
        return found

    def _has_deliverable_messages(self, sibling: Sibling, revival: Revival | None = None) -> bool:
        name = sibling.directory.name
        summary = sibling.summary
        if revival is not None and revival.summary is not None:
            summary = revival.summary
        if summary is None or self.is_reserved(name):
            return False
        return self._durable.can_progress(name, summary)

    def _is_needed_for_majority(self, sibling: Sibling) -> bool:
        name = sibling.directory.name
        if not sibling.is_on_machine:
            return name in self._siblings.needed_other_names
        return self._weak.shard_map.is_needed_for_majority(name)

    # -- running them --------------------------------------------------------------------------------------------------

    def _revive_needed(self) -> bool:
        """Start the needed nodes for which there is room, and return whether others must wait."""
        unmerged = set(self.merger.due())
        waiting = []
        for name, sibling in self._siblings.absent.items():
            is_stopped = sibling.directory.use is NameUse.FREE and name not in self._siblings.running
            if name in self._runs or not is_stopped:
                continue
            has_shards = self._is_needed_for_majority(sibling)
            if not (has_shards or self._has_deliverable_messages(sibling)):
                sibling.revivals = Attempts()
            elif self._clock() < sibling.revivals.retry_at:
                continue
            elif sibling in unmerged:
                # Nobody can read its file while it runs, so its state is merged first.
                self._weak.open_soon()
            elif has_shards:
                self._start_run(sibling)
            else:
                waiting.append(sibling)
        # A node whose messages wait for those of another would only use up its turn.
        held_back = held_back_among({each.directory.name: each.summary.unsent for each in waiting if each.summary})
        waiting.sort(key=lambda sibling: (sibling.directory.name in held_back, sibling.turns, _oldest_ms(sibling)))
        room = max(0, MAX_RUNS - sum(not run.revival.must_move_shards for run in self._runs.values()))
        for sibling in waiting[:room]:
            self._start_run(sibling)
        return len(waiting) > room

    def _start_run(self, sibling: Sibling) -> None:
        directory = sibling.directory
        sibling.turns += 1
        has_messages = self._has_deliverable_messages(sibling)
        has_shards = self._is_needed_for_majority(sibling)
        revival = Revival(directory.name, self._config_for(directory.name), has_messages, must_move_shards=has_shards)
        if not has_messages and sibling.summary is not None:
            revival.outbox_index = OutboxIndex(list(sibling.summary.unsent), is_complete=True)
        if not self._initial_sync.ended_without_timeout():
            revival.responsive_peers = tuple(each.node_id for each in self._registry.records_up() if not each.client)
        task = self._runtime.tasks.spawn(self._revive(sibling, revival), "revived node")
        self._runs[directory.name] = _Run(revival, task, self._clock() + TURN_S)

    def _config_for(self, name: str) -> NetworkConfig:
        """A revived node finds the mesh through this node, and leaves the usual ports to programs."""
        host, _port = parse_listen(self._config.listen)
        return self._config.with_changes(
            node_id=name,
            client=False,
            listen=endpoint_of(host, 0),
            # An address with a port would lead to this node.
            advertise=tuple(address for address in self._config.advertise if parse_advertised(address)[1] is None),
            bootstrap=(endpoint_of(*self._local_address),),
            join=None,
            discover=(),
            mdns=False,
            voter=False,
            relay=False,
        )

    async def _revive(self, sibling: Sibling, revival: Revival) -> None:
        logger.debug("reviving the stopped node %s, to hand its data over", revival.name)
        try:
            has_run = await self._machine.revive(revival)
        except Exception as error:  # noqa: BLE001 - damaged files can cause any error, and it is reported
            sibling.revivals.add_error(self._clock(), error)
        else:
            if has_run and not revival.has_used_its_turn:
                sibling.revivals.add(self._clock())
        finally:
            revival.must_stop = True
            del self._runs[revival.name]
            self._problems.forward(revival)
            self._siblings.scan_soon()

    def _steer(self, run: _Run, sibling: Sibling | None, *, must_make_room: bool) -> None:
        """Tell a revived node what else to do, or to stop."""
        revival = run.revival
        self._problems.forward(revival)
        if sibling is None:
            revival.must_stop = revival.must_stop or revival.has_met_peers
            return
        has_shards = self._is_needed_for_majority(sibling)
        if has_shards:
            revival.must_move_shards = True
        if not revival.has_met_peers:
            return
        is_needed = has_shards
        if self._has_deliverable_messages(sibling, revival):
            # A node that runs without its journal stops, and is revived again with it.
            is_needed = revival.has_journal
        if not is_needed:
            revival.must_stop = True
        elif must_make_room and self._clock() >= run.turn_ends_at and not has_shards:
            revival.has_used_its_turn = True
            revival.must_stop = True
