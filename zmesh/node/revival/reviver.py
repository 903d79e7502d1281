"""``Reviver``: decides which stopped nodes of this machine must run, and for how long."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from zmesh.base.config import NetworkConfig, endpoint_of, parse_advertised, parse_listen
from zmesh.base.incidents import IncidentKind
from zmesh.base.process.tasks import Tasks, race
from zmesh.base.process.threads import in_thread
from zmesh.base.process.timers import TIMER_STEP_S
from zmesh.errors import KeystoreError, NetworkError
from zmesh.messaging.durable.groups.directory import GroupDirectory
from zmesh.messaging.durable.service import DurableMessages
from zmesh.messaging.runtime import NodeRuntime
from zmesh.node.revival.coverage import stranded_nodes
from zmesh.node.revival.first_reads import RECOVERY_POLL_S, FirstReads, ReadState
from zmesh.node.revival.machine_home import MachineHome, Revival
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
# A killed node stays this long, so that its peers can remind it of CAUSAL writes that it has announced and lost.
AFTER_KILL_S: Final = 6.0
# At most this many stopped nodes run at a time, because each has threads, loads its state, and connects to all others.
# The replicas that a majority needs are exempt. The placement limits their number.
MAX_RUNS: Final = 3
# While other nodes wait for their turn, a node that is still needed stops after this time, and runs again later.
TURN_S: Final = 5.0


class _Run(NamedTuple):
    revival: Revival
    task: asyncio.Task[None]
    stays_until: float
    turn_ends_at: float


class Reviver:
    """Makes the data of the machine's stopped nodes available to the mesh. Used on the event loop's thread.

    A stopped node is needed in four cases:

    - It is *stranded*: no running node has its shared state (``coverage.py``).
    - A shard has no majority without it.
    - A CAUSAL operation waits for one of its writes.
    - Its journal has durable messages whose receivers are present.

    Every program of the machine runs this class. They need no agreement, because only one can lock a node's name.
    A client runs it only if it uses the weak store while no node of its home runs, and only for the stranded nodes.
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
    ) -> None:
        self._machine = machine
        self._config = config
        self._local_address = local_address
        self._own_record = own_record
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
        self._problems = SiblingProblems(runtime.incidents)
        self._runs: dict[str, _Run] = {}
        self._is_stopping = False
        self.first_reads = FirstReads(self._siblings, self._runs, own_record, runtime, registry, initial_sync, weak)
        # A supervisor sets this, to tell whether one of its workers is about to take a name.
        self.is_reserved: Callable[[str], bool] = lambda _name: False
        if not config.client:
            durable.machine = self._siblings
        weak.replicator.on_placement.append(self._mesh_changed)
        weak.on_open.append(self._siblings.check_soon)
        registry.table.on_change.append(self._member_changed)

    def start(self) -> None:
        self._checks.supervise("revival of stopped nodes", self._check_forever)

    async def begin_stop(self) -> None:
        """Revive no more nodes, except for deferred state, which the program's last handlers may still read."""
        self._is_stopping = True
        if not self._own_record.current.has_deferred_state:
            await self.close()

    async def finish_stop(self, timeout_s: float) -> None:
        """Complete the hand-over of deferred state if that is needed, because a peer may be waiting for it."""
        if self._own_record.current.has_deferred_state and self.first_reads.is_state_needed:
            await race(self._weak.wait_for_deferred_state(), asyncio.sleep(timeout_s))
        await self.close()

    async def close(self) -> None:
        """Let the revived nodes leave, and revive no more. This may be called again."""
        self._stop_watching()
        await self._checks.close()
        self.first_reads.release()
        for run in self._runs.values():
            run.revival.must_stop = True
        if self._runs:
            await asyncio.wait([run.task for run in self._runs.values()])

    # -- when to check -------------------------------------------------------------------------------------------------

    def _stop_watching(self) -> None:
        with suppress(ValueError):
            self._table.on_change.remove(self._member_changed)

    def _mesh_changed(self) -> None:
        self._siblings.check_soon()
        self._update_other_names()

    def _update_other_names(self) -> None:
        """Read the directories of other machine names only while a shard needs them, because a home can have many."""
        needed = set() if self._config.client else self._weak.shard_map.needed_other_names()
        if needed != self._siblings.needed_other_names:
            self._siblings.needed_other_names = needed
            self._siblings.scan_soon()

    def _member_changed(self, name: str) -> None:
        self._mesh_changed()
        siblings = self._siblings
        siblings.outdated.add(name)
        node = self._table.nodes.get(name)
        if node is None or node.is_self or node.record.client or not siblings.is_on_machine(name):
            return
        if self._is_running(name):
            siblings.running.add(name)
        elif name in siblings.running:
            siblings.running.remove(name)
            # The sibling may have left before it could hand its state to this node.
            if node.has_left:
                self.first_reads.hold()
            siblings.scan_soon()

    def _is_running(self, name: str) -> bool:
        node = self._table.nodes.get(name)
        return node is not None and self._table.is_present(name) and not node.record.is_revived

    async def _check_forever(self) -> None:
        try:
            with suppress(KeystoreError):
                self._siblings.includes_whole_home = await in_thread(self._machine.is_only_node)
            if self._siblings.includes_whole_home or not self._config.client:
                await self._siblings.scan()
            if self._own_record.current.has_unshared_writes:
                self._checks.spawn(self._share_own_writes())
            has_backlog = False
            while not self._is_finished():
                self._update_other_names()
                # A full scan after each revival would take quadratic time. The last revivals get full scans again.
                await self._siblings.scan_if_due(is_incremental=has_backlog)
                stranded = await self._check()
                has_backlog = self.first_reads.state is ReadState.RECOVERING and len(stranded) > MAX_RUNS
                await self._siblings.wait_for_change(self._next_scan_at())
            self._stop_watching()
        finally:
            self.first_reads.release()

    async def _share_own_writes(self) -> None:
        await self._weak.share_stored_writes(self.first_reads.meet_siblings)
        self._own_record.change(has_unshared_writes=False)

    def _is_finished(self) -> bool:
        is_recovering = self.first_reads.state is ReadState.RECOVERING
        return self._config.client and not (self._runs or is_recovering or self._find_stranded())

    def _next_scan_at(self) -> float:
        now = self._clock()
        if self.first_reads.state in (ReadState.CHECKING, ReadState.RECOVERING):
            return now + RECOVERY_POLL_S
        awaits_mesh = bool(self._siblings.absent) and not self._initial_sync.is_complete()
        if self._runs or awaits_mesh or self._is_needed_name_locked():
            return now + REVIVAL_POLL_S
        intervals = IDLE_INTERVALS if self._siblings.absent else IDLE_INTERVALS_ALONE
        return self._runtime.timers.next_idle_check(now, intervals) + TIMER_STEP_S

    def _is_needed_name_locked(self) -> bool:
        """Whether a needed node has left the mesh, but is still closing its files."""
        needed = filter(None, map(self._siblings.absent.get, self._siblings.needed_other_names))
        return any(sibling.directory.use is not NameUse.FREE for sibling in needed)

    # -- which nodes are needed ----------------------------------------------------------------------------------------

    async def _check(self) -> list[str]:
        """Start and stop revivals, and return the stranded nodes."""
        absent = self._siblings.absent
        is_state_needed = self.first_reads.is_state_needed
        if is_state_needed and any(each.is_on_machine and each.directory.has_state for each in absent.values()):
            self._weak.open_soon()  # Only an open store knows whether a shard needs a stopped node.
        stranded = self._find_stranded()
        # A node that has not met the mesh knows neither who has the state, nor which receivers are present.
        is_any_waiting = False
        if absent and self._initial_sync.is_complete():
            is_any_waiting = self._revive_needed(set(stranded) if is_state_needed else set())
        for name, run in self._runs.items():
            self._steer(run, absent.get(name), must_make_room=is_any_waiting)
        self._problems.update(self._clock(), absent, self.is_reserved)
        await self.first_reads.update(stranded)
        return stranded

    def _find_stranded(self) -> list[str]:
        with_state = {name: each for name, each in self._siblings.absent.items() if each.directory.has_state}
        stopped = {name: each.directory.holders for name, each in with_state.items() if self._is_stopped(each)}
        return stranded_nodes(stopped, lambda name: name in with_state or self._is_running(name))

    def _is_stopped(self, sibling: Sibling) -> bool:
        """Whether a node neither runs, nor is expected back, nor is revived and has handed its state over."""
        directory = sibling.directory
        name = directory.name
        node = self._table.nodes.get(name)
        if name in self._runs:
            return not self._runs[name].revival.has_handed_over
        if directory.use is NameUse.BORROWED:
            return directory.holders is None or node is None or self._table.is_gone(name)
        # The mesh accepts messages for the agents of a dead node during the resume window. A revival would end that.
        is_expected_back = self.is_reserved(name) or (node is not None and bool(node.agents))
        return directory.use is NameUse.FREE and not is_expected_back

    def _has_deliverable_messages(self, sibling: Sibling, revival: Revival | None = None) -> bool:
        name = sibling.directory.name
        summary = sibling.summary
        if revival is not None and revival.summary is not None:
            summary = revival.summary
        if summary is None or not sibling.delivers or self._is_stopping or self.is_reserved(name):
            return False
        return self._durable.can_progress(name, summary)

    def _is_needed_for_majority(self, sibling: Sibling) -> bool:
        name = sibling.directory.name
        if not sibling.is_on_machine:
            return name in self._siblings.needed_other_names
        return not self._config.client and self._weak.shard_map.is_needed_for_majority(name)

    def _has_awaited_write(self, sibling: Sibling) -> bool:
        return sibling.directory.name in self._runtime.incidents.sources(IncidentKind.CAUSAL_WRITE_MISSING)

    # -- running them --------------------------------------------------------------------------------------------------

    def _revive_needed(self, stranded: set[str]) -> bool:
        """Start the needed nodes for which there is room, and return whether others must wait."""
        waiting = []
        for name, sibling in self._siblings.absent.items():
            if name in self._runs or sibling.directory.use is not NameUse.FREE:
                continue
            has_shards = self._is_needed_for_majority(sibling)
            is_urgent = has_shards or self._has_deliverable_messages(sibling) or self._has_awaited_write(sibling)
            if not (is_urgent or name in stranded):
                sibling.revivals = Attempts()
            elif self._clock() < sibling.revivals.retry_at:
                continue
            elif has_shards:
                self._start_run(sibling)
            elif is_urgent or self._weak.shard_map.nodes.find_candidates():
                waiting.append(sibling)
        # The nodes take turns. Among equals, those come first for which readers are waiting.
        waiting.sort(key=lambda sibling: (sibling.turns, sibling.directory.name not in stranded))
        room = max(0, MAX_RUNS - sum(not run.revival.must_move_shards for run in self._runs.values()))
        for sibling in waiting[:room]:
            self._start_run(sibling)
        return len(waiting) > room

    def _start_run(self, sibling: Sibling) -> None:
        directory = sibling.directory
        now = self._clock()
        sibling.turns += 1
        has_messages = self._has_deliverable_messages(sibling)
        has_shards = self._is_needed_for_majority(sibling)
        revival = Revival(directory.name, self._config_for(directory.name), has_messages, must_move_shards=has_shards)
        if not (has_messages or has_shards) or not self._initial_sync.ended_without_timeout():
            revival.responsive_peers = tuple(each.node_id for each in self._registry.records_up() if not each.client)
        task = self._runtime.tasks.spawn(self._revive(sibling, revival), "revived node")
        was_killed = directory.has_state and directory.holders is None
        stays_until = now + AFTER_KILL_S if was_killed else now
        self._runs[directory.name] = _Run(revival, task, stays_until, now + TURN_S)
        if self._config.client:
            self.first_reads.hold()  # Its first read may have been waiting for the node that has just appeared.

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
            sibling.revivals.add(self._clock(), str(error) if isinstance(error, NetworkError) else repr(error))
        else:
            if has_run and not revival.has_used_its_turn:
                sibling.revivals.add(self._clock())
        finally:
            revival.must_stop = True
            del self._runs[revival.name]
            self._problems.forward(revival)
            self._siblings.outdated.add(revival.name)
            self._siblings.scan_soon()

    def _steer(self, run: _Run, sibling: Sibling | None, *, must_make_room: bool) -> None:
        """Tell a revived node what else to do, or to stop."""
        revival = run.revival
        self._problems.forward(revival)
        if sibling is None:
            revival.must_stop = revival.must_stop or revival.has_handed_over
            return
        has_shards = self._is_needed_for_majority(sibling)
        if has_shards:
            revival.must_move_shards = True
        if not revival.has_handed_over:
            return
        now = self._clock()
        if self._has_deliverable_messages(sibling, revival):
            # A node that runs without its journal stops, and is revived again with it.
            is_needed = revival.has_journal
        else:
            may_stay = now < run.stays_until and not must_make_room
            is_needed = has_shards or self._has_awaited_write(sibling) or may_stay
        if not is_needed:
            revival.must_stop = True
        elif must_make_room and now >= run.turn_ends_at and not has_shards:
            revival.has_used_its_turn = True
            revival.must_stop = True
