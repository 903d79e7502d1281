"""``GroupDirectory``: this node's copy of the directory of durable groups (docs/spec/07-durable.md, section 5).

The *directory* lists the mesh's durable queue groups, so that publishers also store events for groups that have no
running member. A node has a *quorum* if it sees enough of the mesh to know all groups (``quorum.py``). It is *cut off*
if groups may exist that it cannot learn of, as in a network partition. A node's *listeners* are the nodes that have
asked it for all changes of the directory.

The directory's table has one *record* (``DurableGroup``) per group, under the ``Key`` (topic pattern, queue name). A
*node's record* is something else: that node's entry in the member table, ``registry.table``. When a deploy changes a
subscriber's pattern, a new group replaces the old one, which is called its *predecessor*.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final, NamedTuple
from zlib import crc32

from msgspec import msgpack
from msgspec.structs import astuple, replace

from zmesh.base.incidents import IncidentKind
from zmesh.base.process.tasks import race
from zmesh.base.records import NodeRecord
from zmesh.errors import JournalError, NetworkError, NotJoined, UsageError
from zmesh.messaging.durable.groups.quorum import GroupQuorum, QuorumHome
from zmesh.messaging.durable.groups.table import MAX_GROUPS, SEEN_MS, GroupTable, Key, changed
from zmesh.messaging.durable.service import DurableMessages
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import (
    GROUPS_PER_PART,
    AskGroups,
    DurableGroup,
    GroupsReport,
    GroupState,
    ShareGroups,
)
from zmesh.registry.initial_sync import InitialSync
from zmesh.registry.registry import Registry
from zmesh.security.crypto.certificates import is_ephemeral
from zmesh.security.policy.enforcer import machine_of
from zmesh.security.policy.rules import Act
from zmesh.transport.interfaces import BroadcastSigning

logger = logging.getLogger("zmesh.topics")

KEEPER_MACHINES: Final = 3
KEEPERS_PER_MACHINE: Final = 2  # With a second one, the machine has a copy while either process is being replaced.
# A keeper waits this long for its listeners to receive a change.
FORWARD_S: Final = 2.0
# A node waits this long for the answer of a keeper that is up.
ANSWER_S: Final = 2 * FORWARD_S
# The keepers, and this node's own groups, are checked at most this often.
CHECK_S: Final = 0.25
# While the mesh has no directory, a node only counts the machines. Counting scans all members, so the minimum interval
# between two counts is this time multiplied by the number of members.
COUNT_S_PER_MEMBER: Final = 0.05
# If records cannot be stored, that is retried at this interval.
RETRY_S: Final = 5.0
# At this interval, a node that is cut off asks the keepers whether they have a quorum.
POLL_S: Final = 2.0
# A group that is presumed replaced gets this long to start again. Subscribers of one program start within that time.
PRESUMED_S: Final = 5.0
# The member table never has this version, so it makes ``_update_keepers`` choose again.
OUTDATED: Final = -1


class _FollowedKeeper(NamedTuple):
    incarnation: int
    first_exchange: asyncio.Task[None]


class GroupDirectory:
    """Replicates the ``GroupTable`` among the nodes that publish or subscribe durably. Used on the loop's thread.

    Each such node has the whole table in its journal, so it keeps working alone, and in any partition. It *follows* a
    few **keepers**: it exchanges its table with them once, and after that they pass each other every change. All nodes
    choose the same keepers from the same members, and prefer those whose record says that they have a copy. So a new
    node finds the table as long as any node with a copy is running. If too few have one, other nodes become keepers.

    A publisher must know whether its table may be incomplete. ``is_cut_off`` says so in three cases:

    - The node has lost its quorum: too many of the machines that it remembers are unreachable.
    - The node is new, so it remembers nothing, but a keeper reports having no quorum. It may have joined a minority.
    - The node has asked the keepers, and none has answered.
    """

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        rpc: NodeRpc,
        durable: DurableMessages,
        peers: InitialSync,
        home: QuorumHome,
        signer: BroadcastSigning,
        *,
        absence_s: float,
        announce_copy: Callable[[], None] | None,
    ) -> None:
        """Create an empty directory.

        ``announce_copy`` sets ``has_durable_groups`` in this node's record. It is None for a node without a disk.
        """
        self.table = GroupTable(int(absence_s * 1000), self.is_served, plane.runtime.clock_steps.skipped_ms)
        self._runtime = plane.runtime
        self._node_id = plane.runtime.node_id
        self._registry = registry
        self._rpc = rpc
        self._durable = durable
        self._peers = peers
        self._signer = signer
        # The quorum remembers the mesh's machines across restarts. With ``is_doubted``, it does not save the keepers,
        # because they may be those of a minority.
        self._quorum = GroupQuorum(plane.runtime, registry, home, absence_s)
        self._announce_copy = announce_copy
        self._has_disk = announce_copy is not None

        # -- this node's copy
        self._is_loaded = False  # The records in the journal have been read.
        self._is_announced = False  # This node's record says that it has a copy.

        # -- its view of the mesh
        # Once any node has a directory, a timer runs ``_check``. Until then, a change of the mesh only schedules
        # ``_count_machines``.
        self._is_checking = False
        self._is_count_due = False
        self._has_finished_discovery = False
        # This is true once the node has reason to believe that it sees the whole mesh. A node that remembers no keepers
        # from an earlier run must first ask some.
        self._has_seen_whole_mesh = self._quorum.was_informed

        # -- replication
        self._keepers: list[str] = []
        self._keepers_version = OUTDATED  # The keepers were chosen from this version of the member table.
        self._followed: dict[str, _FollowedKeeper] = {}
        # Maps each followed node whose directory has arrived to whether it has a quorum. None means unknown.
        self._reported_quorums: dict[str, bool | None] = {}
        # These nodes get all changes from this one. The values are their incarnations.
        self._listeners: dict[str, int] = {}
        self._unsaved: dict[Key, None] = {}
        # This task ends when all changes so far are stored and passed on.
        self._last_propagation: asyncio.Task[None] | None = None

        # -- the groups that this node serves
        # Maps each local agent that serves a group to that group.
        self._local_members: dict[int, Key] = {}
        # Maps each group that one of those replaces to the time since which it has had no member.
        self._unserved_since: dict[Key, float] = {}

        plane.dispatcher.register_control(ShareGroups, self._receive_groups)
        plane.dispatcher.register_control(AskGroups, self._receive_question)
        plane.links.on_renewed.append(lambda node_id: self._follow_again([node_id]))
        plane.dispatcher.on_session_lost.append(lambda node_id, *_: self._follow_again([node_id]))
        self._runtime.access.on_policy.append(lambda: self._follow_again(list(self._followed)))
        if self._has_disk:
            registry.table.on_change.append(self._notice_change)

    def _notice_change(self, node_id: str) -> None:
        """Schedule an update of the quorum, because a node has joined, left or changed its record.

        Even a node that uses no durable group tracks its quorum. It may publish after its next restart, and must then
        know how large the mesh should be.
        """
        node = self._registry.table.nodes.get(node_id)
        if self._is_checking or (node is not None and node.record.client):
            return
        if node is not None and node.record.has_durable_groups:
            self._is_checking = True
            self._runtime.timers.add(self._check, CHECK_S)
        elif not self._is_count_due and machine_of(node_id) != machine_of(self._node_id):
            self._is_count_due = True
            self._runtime.tasks.spawn(self._count_machines())

    async def _count_machines(self) -> None:
        await asyncio.sleep(COUNT_S_PER_MEMBER * self._registry.table.count())
        self._is_count_due = False
        if not self._is_checking:
            self._quorum.update((), is_confirmed=False)
            self._quorum.save_soon(is_doubted=False)

    async def load(self) -> None:
        """Open the journal, and read the records in it. Raises ``JournalError``."""
        if not self._is_loaded and self._has_disk:
            stored = await self._durable.stored_groups()
            self._is_loaded = True
            for group in stored:
                self.table.merge(group)
            self._announce_copy_once()

    def _announce_copy_once(self) -> None:
        """Announce, once, that this node has a copy of the directory, which makes it a preferred keeper."""
        if self.table.records and not self._is_announced and self._announce_copy is not None:
            self._is_announced = True
            self._announce_copy()

    # -- keepers -------------------------------------------------------------------------------------------------------

    async def learn(self) -> None:
        """Learn the mesh's groups by exchanging directories with the keepers, unless that has already happened."""
        if not self._has_finished_discovery:
            has_met_all = await self._peers.wait_until_complete()
            self._has_finished_discovery = True
            if not has_met_all:
                self._quorum.expect_another_machine()
                self._keepers_version = OUTDATED
        # The keepers may change during the wait, which starts further exchanges.
        while exchanges := self._follow_keepers():
            await asyncio.wait(exchanges)
        self._has_seen_whole_mesh = self._has_seen_whole_mesh or not self.is_cut_off

    def _follow_keepers(self) -> list[asyncio.Task[None]]:
        """Begin to follow the keepers. Returns the exchanges that have not ended."""
        self._update_keepers()
        exchanges = []
        for node_id in self._keepers:
            if node_id == self._node_id:
                continue
            if node_id not in self._followed:
                self._reported_quorums.pop(node_id, None)
                self._share(node_id, list(self.table.records.values()))
                exchange = self._runtime.tasks.spawn(self._exchange(node_id))
                self._followed[node_id] = _FollowedKeeper(self._registry.incarnation_of(node_id), exchange)
            exchange = self._followed[node_id].first_exchange
            if not exchange.done():
                exchanges.append(exchange)
        return exchanges

    def _update_keepers(self, *, is_confirmed: bool = False) -> None:
        """Choose the keepers, and check the quorum, if the mesh has changed.

        ``is_confirmed`` means that a keeper has just reported a quorum.
        """
        member_table = self._registry.table
        # Revoking or forgetting an absent machine can restore the quorum, without a change of the member table.
        have_members_changed = self._quorum.refresh_members()
        if have_members_changed:
            self._keepers_version = OUTDATED
        has_waited_too_long = self._quorum.is_overdue and self._peers.is_complete()
        is_up_to_date = self._keepers_version == member_table.version
        if is_up_to_date and has_waited_too_long:
            # The absent machines have not returned in time. Continue with those that are present.
            self._quorum.give_up()
        elif is_up_to_date and not is_confirmed:
            # Nothing has changed since the last call.
            return

        self._keepers_version = member_table.version
        self._keepers = choose_keepers(filter(self._may_keep, member_table.records_up()))
        # Forget the followed nodes that are down or have restarted.
        self._followed = {
            name: keeper for name, keeper in self._followed.items() if self._is_up(name, keeper.incarnation)
        }
        self._reported_quorums = {
            name: answer for name, answer in self._reported_quorums.items() if name in self._followed
        }
        self._quorum.update(self._keepers, is_confirmed=is_confirmed)
        self._quorum.save_soon(is_doubted=self._may_be_in_minority)

    @property
    def _may_be_in_minority(self) -> bool:
        """Whether this node has never seen the whole mesh, and a keeper says that it does not see it either."""
        if self._has_seen_whole_mesh:
            return False
        # Each report is True, False, or None for unknown. Only a definite "no quorum" counts.
        reports = map(self._reported_quorums.get, self._keepers)
        return False in reports

    @property
    def is_cut_off(self) -> bool:
        """Whether groups may exist that this node cannot learn of now. This first updates the quorum."""
        self._update_keepers()
        if self._quorum.is_lost or self._may_be_in_minority:
            return True
        # The node is also cut off if it has asked keepers, and none of them has answered.
        return not self._reported_quorums and any(name in self._followed for name in self._keepers)

    async def wait_until_connected(self) -> None:
        """Wait until this node is not cut off, and has exchanged its directory with the keepers."""
        await self.learn()
        while self.is_cut_off:
            await asyncio.sleep(POLL_S)
            await self.learn()
            await self._ask_keepers()

    def _follow_again(self, nodes: Iterable[str]) -> None:
        """Repeat the exchange with these nodes, because changes may have been lost or refused."""
        for node_id in nodes:
            self._followed.pop(node_id, None)

    def _may_keep(self, record: NodeRecord) -> bool:
        """Whether a node can be a keeper. It must support the directory, and be allowed to publish or subscribe."""
        access = self._runtime.access
        uses_topics = access.enforced is None or any(
            access.enforced.allows_some(access.actor_of(record.node_id), act) for act in (Act.PUBLISH, Act.SUBSCRIBE)
        )
        # The directory exists since version 0.7.
        return record.is_revision_7 and not record.client and uses_topics

    def _is_up(self, node_id: str, incarnation: int = 0) -> bool:
        """Whether a node is alive and has this incarnation. An incarnation of 0 matches any."""
        current = self._registry.incarnation_of(node_id)
        return bool(current) and incarnation in (0, current) and self._registry.is_alive(node_id)

    async def _exchange(self, node_id: str) -> None:
        """Ask a node for its directory, and wait up to ``ANSWER_S``. A later answer is still processed."""
        asking = self._runtime.tasks.spawn(self._ask(node_id, follows=True))
        await self._await_while_up(node_id, asyncio.wait([asking]), ANSWER_S)

    async def _ask(self, node_id: str, *, follows: bool) -> None:
        """Ask a node whether it has a quorum. With ``follows``, also ask for its directory and all later changes.

        The node answers only after it has stored and passed on the changes that it was sent, so the answer also
        confirms those. If the session ends first, this returns without an answer.
        """
        with suppress(NetworkError):
            report = await self._rpc.call(node_id, partial(AskGroups, follows=follows), GroupsReport)
            self._reported_quorums[node_id] = report.has_quorum
            if report.has_quorum and (self._quorum.is_lost or not self._has_seen_whole_mesh):
                self._has_seen_whole_mesh = True
                self._update_keepers(is_confirmed=True)
            self._quorum.save_soon(is_doubted=self._may_be_in_minority)

    async def _ask_keepers(self) -> None:
        keepers = [node_id for node_id in self._keepers if node_id in self._reported_quorums]
        await asyncio.gather(
            *(self._await_while_up(keeper, self._ask(keeper, follows=False), ANSWER_S) for keeper in keepers)
        )

    async def _await_while_up(self, node_id: str, work: Awaitable[object], timeout_s: float) -> None:
        """Await ``work``, but give up silently after the timeout, or when the node is gone."""
        is_down = partial(self._registry.table.is_gone, node_id)
        timeout_s = self._runtime.with_min_wait(timeout_s)
        with suppress(NetworkError):
            await race(work, self._registry.table.wait_at_most(is_down, timeout_s, "no answer about durable groups"))

    # -- answering other nodes -----------------------------------------------------------------------------------------

    def _receive_question(self, outbox: Outbox, question: AskGroups) -> None:
        self._runtime.tasks.spawn(self._answer(outbox, question))

    def _prune_listeners(self) -> None:
        # A listener's incarnation is 0 if its question has arrived before its record.
        self._listeners = {
            name: incarnation
            for name, incarnation in self._listeners.items()
            if incarnation in (0, self._registry.incarnation_of(name))
        }

    async def _answer(self, outbox: Outbox, question: AskGroups) -> None:
        node_id = outbox.origin.node_id
        if question.follows:
            if len(self._listeners) > 2 * len(self._registry.table.nodes):
                self._prune_listeners()
            self._listeners[node_id] = self._registry.incarnation_of(node_id)
            _send_groups(outbox, list(self.table.records.values()))
        await self._wait_until_propagated()
        self._update_keepers()
        has_quorum: bool | None = None  # A node that has not confirmed its mesh does not know.
        if self._quorum.is_lost:
            has_quorum = False
        elif self._has_seen_whole_mesh:
            has_quorum = True
        if outbox.closed is None:
            outbox.append_control(GroupsReport(question.ticket, has_quorum=has_quorum))

    # -- changes -------------------------------------------------------------------------------------------------------

    def _receive_groups(self, outbox: Outbox, shared: ShareGroups) -> None:
        node_id = outbox.origin.node_id
        self._merge_and_share([group for group in shared.groups if self._may_share(node_id, group)], node_id)

    def _may_share(self, node_id: str, group: DurableGroup) -> bool:
        """Whether the sender or the author of a record may subscribe to its pattern, or may administer the mesh."""
        policy = self._runtime.access.enforced
        if policy is None:
            return True

        def has_right(name: str, certificate: bytes) -> bool:
            actor = self._runtime.access.certified_actor(policy, name, certificate)
            return bool(policy.find(actor, Act.SUBSCRIBE, group.pattern) or policy.find(actor, Act.ADMINISTER))

        if has_right(node_id, self._registry.certificate_of(node_id) or b""):
            return True
        is_genuine = self._signer.is_genuine(group.author, group.certificate, signed_part(group), group.signature)
        return is_genuine and has_right(group.author, group.certificate)

    def _with_signature(self, group: DurableGroup) -> DurableGroup:
        """Sign a record, so that keepers without a right to its pattern can pass it on while its author is down."""
        group = replace(group, author=self._node_id, certificate=self._registry.certificate_of(self._node_id) or b"")
        return replace(group, signature=self._signer.sign(signed_part(group)))

    def _merge_and_share(self, groups: Sequence[DurableGroup], source: str = "") -> None:
        """Merge records into the table, then store and pass on those that have changed it.

        ``source`` is the node that sent the records. If it is empty, this node has made them, and signs them.
        """
        if not source:
            groups = list(map(self._with_signature, groups))
        if any(group.key not in self.table.records for group in groups):
            self._unsaved |= dict.fromkeys(self.table.make_room(self._runtime.wall_ms()))
        merged = []
        for group in groups:
            has_changed = self.table.merge(group)
            if has_changed:
                merged.append(self.table.records[group.key])
        if not merged:
            return
        self._unsaved |= dict.fromkeys(group.key for group in merged)
        self._announce_copy_once()
        self._pass_on(merged, source)

    def _pass_on(self, merged: list[DurableGroup], source: str) -> None:
        """Send changed records to the nodes that need them, and begin to store them."""
        # Listeners get every change. A change from a keeper goes to the other keepers only if this node is one too.
        self._prune_listeners()
        receivers = dict.fromkeys(self._listeners)
        if source not in self._keepers or self._node_id in self._keepers:
            receivers |= dict.fromkeys(self._followed)
        receivers.pop(source, None)
        for node_id in receivers:
            self._share(node_id, merged)
        live_receivers = list(filter(self._is_up, receivers))
        self._last_propagation = self._runtime.tasks.spawn(self._propagate(live_receivers, self._last_propagation))
        self._runtime.timers.wake()

    def _share(self, node_id: str, groups: Sequence[DurableGroup]) -> None:
        if groups and self._registry.incarnation_of(node_id):
            _send_groups(self._rpc.link_to(node_id), groups)

    async def _propagate(self, receivers: list[str], earlier: asyncio.Task[None] | None) -> None:
        """Wait until a change is stored and sent to ``receivers``, and until the ``earlier`` change is too."""
        flushes = [
            self._await_while_up(node_id, self._rpc.link_to(node_id).flush_control_messages(), FORWARD_S)
            for node_id in receivers
        ]
        await asyncio.gather(self._save(), *flushes)
        if earlier is not None:
            await asyncio.wait([earlier])

    async def _wait_until_propagated(self) -> None:
        if self._last_propagation is not None and not self._last_propagation.done():
            await asyncio.wait([self._last_propagation])

    async def _save(self) -> None:
        keys = self._unsaved
        self._unsaved = {}
        if not keys or not self._has_disk:
            return
        try:
            await self.load()
            await self._durable.store_groups({key: self.table.records.get(key) for key in keys})
        except NotJoined:
            return
        except JournalError as error:
            self._unsaved |= keys
            reason = f"cannot store the list of durable queue groups, so it is only kept in memory: {error}"
            self._runtime.incidents.begin(IncidentKind.JOURNAL_FAILED, source="durable groups", reason=reason)
            self._runtime.tasks.spawn(self._save_later())
        else:
            self._runtime.incidents.end(IncidentKind.JOURNAL_FAILED, source="durable groups")

    async def _save_later(self) -> None:
        await asyncio.sleep(RETRY_S)
        await self._save()

    async def _commit(self, groups: Sequence[DurableGroup]) -> None:
        """Make a change, and wait until the keepers have stored it, and their listeners have it."""
        self._merge_and_share(groups)
        if groups:
            await asyncio.gather(self._wait_until_propagated(), self._ask_keepers())

    async def delete(self, key: Key) -> None:
        """Delete a group. Its publishers then drop its backlog. Raises ``UsageError``."""
        await self.learn()
        group = self.table.records.get(key)
        name = _describe(key)
        if group is None or group.state is GroupState.DELETED:  # A replaced group may have events left.
            raise UsageError(f"there is no {name}: 'zmesh topics' lists the groups")
        if self.is_served(key):
            raise UsageError(f"the {name} has a running member: stop its subscribers first")
        await self._commit([changed(group, self._runtime.wall_ms(), state=GroupState.DELETED, successor="")])

    # -- members on this node ------------------------------------------------------------------------------------------

    async def begin(self, agent_id: int, key: Key, function: str, former_pattern: str | None) -> bool:
        """Record that an agent here serves a group. Returns False if the directory is full. Raises ``JournalError``.

        ``function`` is the subscriber's qualified name. ``former_pattern`` is the pattern of the subscriber that it
        replaces, if that is known. Both help to recognize the group's predecessor.
        """
        await self.load()
        await self.learn()
        now_ms = self._runtime.wall_ms()
        pattern, queue = key
        own = DurableGroup(
            pattern,
            queue,
            changed_ms=now_ms,
            state=GroupState.ACTIVE,
            successor="",
            since_ms=now_ms,
            function=function,
            machine=machine_of(self._node_id),
            seen_ms=now_ms,
            is_revision_8=True,  # This member runs version 0.8 or later.
        )
        is_new = key not in self.table.records or self.table.records[key].has_ended
        changes = self.table.begin(own, set(self._local_members.values()), former_pattern)
        self._local_members[agent_id] = key
        # If the group needs no change, only confirm that it still has a member.
        await self._commit(changes or self.table.confirm(key, now_ms))
        if is_new and self.is_cut_off:
            self._runtime.tasks.spawn(self._report_until_registered(key))
        if key not in self.table.records:
            text = (
                "the mesh has reached its limit of %d durable queue groups, so only publishers that meet a member keep "
                "events for the group %r of %r: delete unused groups with 'zmesh topics PATTERN --delete QUEUE'"
            )
            logger.warning(text, MAX_GROUPS, queue, pattern)
        return key in self.table.records

    async def _report_until_registered(self, key: Key) -> None:
        """Report a new group as a problem while this node is cut off, because publishers cannot learn of it."""
        source = _describe(key)
        reason = (
            f"the {source} has begun while this node is cut off from its mesh, so it may miss what other machines "
            "publish until they are reachable: start them, or restore the connection"
        )
        self._runtime.incidents.begin(IncidentKind.GROUPS_CUT_OFF, source=source, reason=reason)
        await self.wait_until_connected()
        self._runtime.incidents.end(IncidentKind.GROUPS_CUT_OFF, source=source)

    def end(self, agent_id: int) -> None:
        """Record that an agent here was closed. Its group stays."""
        self._local_members.pop(agent_id, None)

    def is_served(self, key: Key) -> bool:
        """Whether a group has a member on a node that is up."""
        return any(self._is_up(node_id) for _, node_id, _ in self._registry.members(key))

    def _check(self, now: float) -> float:
        """Follow new keepers, keep this node's groups alive, and end the groups that they replace.

        Returns when to call this again. The timer turns ``now`` into its shortest interval, ``CHECK_S``.
        """
        self._update_keepers()
        if self._is_announced:
            self._follow_keepers()
        if not self._local_members:
            return inf
        now_ms = self._runtime.wall_ms()
        own = dict.fromkeys(self._local_members.values())
        changes = [change for key in own for change in self.table.confirm(key, now_ms)]

        # A predecessor ends when it has no member left: at once after a rolling deploy, otherwise after a delay.
        unserved = [
            group
            for group in self.table.predecessors(own)
            if not (group.has_ended or group.key in own or self.is_served(group.key))
        ]
        self._unserved_since = {group.key: self._unserved_since.get(group.key, now) for group in unserved}
        for group in unserved:
            if group.state is GroupState.ROLLING or now - self._unserved_since[group.key] >= PRESUMED_S:
                changes.append(changed(group, now_ms, state=GroupState.REPLACED))
        self._merge_and_share(changes)
        # A served group's record must be confirmed every ``SEEN_MS``, so check twice as often.
        seen_s = SEEN_MS / 1000
        return now if unserved else now + seen_s / 2


def _describe(key: Key) -> str:
    pattern, queue = key
    return f"durable queue group {queue!r} of {pattern!r}"


def choose_keepers(records: Iterable[NodeRecord]) -> list[str]:
    """Choose the keepers among these nodes. The result depends neither on their order, nor on who chooses."""
    machines: dict[str, list[NodeRecord]] = {}
    for record in records:
        machines.setdefault(machine_of(record.node_id), []).append(record)

    def rank(machine: str) -> tuple[bool, bool, int, str]:
        nodes = machines[machine]
        has_copy = any(node.has_durable_groups for node in nodes)
        return not has_copy, is_ephemeral(nodes[0].certificate), crc32(machine.encode()), machine

    keepers: list[str] = []
    for machine in sorted(machines, key=rank)[:KEEPER_MACHINES]:
        # The node with the machine's own name is the most likely one to run again after a restart.
        ranked = sorted(
            (node.node_id != machine, not node.has_durable_groups, node.node_id) for node in machines[machine]
        )
        keepers += [node_id for _, _, node_id in ranked[:KEEPERS_PER_MACHINE]]
    return keepers


def signed_part(group: DurableGroup) -> bytes:
    """Return the bytes that a record's signature covers. Their prefix distinguishes them from a broadcast."""
    # Merging changes ``seen_ms``, and version 0.7 drops ``is_revision_8``, so neither is signed.
    *fields, _is_revision_8 = astuple(replace(group, seen_ms=0, signature=b""))
    return b"\xc1durable group" + msgpack.encode(fields)


def _send_groups(link: Outbox, groups: Sequence[DurableGroup]) -> None:
    for at in range(0, len(groups), GROUPS_PER_PART):
        if link.closed is None:
            link.append_control(ShareGroups(list(groups[at : at + GROUPS_PER_PART])))
