"""Determines who gets a durable message: the members of a group, one of each of its queues, or one with a capability.

A *group* is a topic, and its *members* are the agents that have joined it. A *queue* is a set of members of which only
one gets each message. For example, if agents 1 and 2 are in a group, and agents 3 and 4 are in one of its queues, a
durable message is stored as three *copies*: one for agent 1, one for agent 2, and one for either 3 or 4.

Absent receivers need their copies too. The publisher knows them from two sources
(docs/design/04-durable-messages.md):

- Its own list of members, which it stores in its journal. It asks each node once which of its agents are in groups,
  and is then notified of each change.
- The mesh's *directory* (``GroupDirectory``), which lists the durable queue groups of typed topics, without their
  members. A *typed subscriber* is the agent behind a subscription to a typed topic.

A *work item* is a message that any of several agents may handle. An agent is *lasting* if it keeps its id after a
restart.

A *durable group* is a queue in the directory, identified by (pattern, queue name). When a deploy changes its pattern,
the groups that take over its stored events are its *heirs*. A ``StoredSpan`` is a run of consecutive messages in the
journal. *Earlier* and *older* nodes both run a previous version of zmesh: ``is_revision_8`` means 0.8 or later.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, starmap
from typing import Any, Final, NamedTuple, Protocol

from zmesh.base.limits import ATTACHMENT_BYTES
from zmesh.base.model import Capability, Encoding, MessageState
from zmesh.base.wildcards import matches
from zmesh.errors import JournalError, NetworkError, Refused, UnknownAgent, UsageError
from zmesh.messaging.durable.forwarding.proofs import certificate_of, has_proof
from zmesh.messaging.durable.groups.directory import GroupDirectory
from zmesh.messaging.durable.groups.held import HeldEvents
from zmesh.messaging.durable.groups.table import SEEN_MS
from zmesh.messaging.durable.locator import (
    HELD,
    GroupQueue,
    QueueHeir,
    Target,
    address_of,
    decode_target,
    encode_target,
    heir_of,
    is_queue,
)
from zmesh.messaging.durable.service import DurableMessages, MemberCopy
from zmesh.messaging.durable.storage.members import StoredGroupMember
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.groups.groups import Groups, check_sealable
from zmesh.messaging.groups.memberships import GROUP_TIMEOUT_S
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.receipts import Receipt
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import (
    MAX_REPORTED_MEMBERS,
    AskMembers,
    GroupState,
    MembersReport,
    ReportedMember,
)
from zmesh.messaging.protocol.durable.work_queue import Reachability
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.routes.router import Router
from zmesh.messaging.validation import SendOptions, checked_payload
from zmesh.registry.registry import Registry
from zmesh.security.crypto.certificates import is_ephemeral
from zmesh.security.crypto.sealing import purpose_of_message
from zmesh.security.policy.enforcer import NOBODY
from zmesh.security.policy.rules import Act, subscription_act

MS_PER_S: Final = 1000
# A copy waits only this long for an agent with a random id, because a restart gives that agent another id.
TRANSIENT_S: Final = 3600.0
# A reported member has this long to appear in its node's record.
ANNOUNCING_S: Final = 30.0
PLAN_MS: Final = 250  # A plan is renewed this often, because members expire and sessions end without any notice.
# A group or queue has at most this many stored members, since each gets a copy. The caches have the same limit.
MAX_MEMBERS: Final = 10_000
# An agent remembers this many groups that it has left, which bounds the memory of one that keeps changing groups.
MAX_LEFT_GROUPS: Final = 100


class LocalMember(Protocol):
    """The part of an ``Agent`` that is used here."""

    agent_id: int
    queues: dict[str, str]  # Maps each group to the queue that the agent has joined.
    is_lasting: bool  # The program chose the agent's id, so the id survives a restart.


class PublishPlan(NamedTuple):
    """Who gets an agent's durable messages to a topic. Computing this takes 250 function calls, so it is cached."""

    choices: list[list[MemberCopy]]  # For each copy, the least busy of these receivers is chosen.
    forbidden: set[MemberCopy]  # The policy does not let the receivers of these copies have them.
    older_nodes: list[str]  # These nodes do not support durable publishing, and get an ordinary message instead.
    # The plan is valid for these subscribing nodes and this directory, for ``PLAN_MS``.
    nodes: list[str]
    directory_version: int
    made_ms: int


class _MembersQuery(NamedTuple):
    """A node was asked for its members over ``link``. It reports changes for as long as that link is open."""

    link: Outbox
    answered: asyncio.Event


class Recipients:
    """Fans a durable message to a group out into one copy per member, and is the ``AgentLocator`` of the node.

    Ordinary group messages reach only the members that are present. A durable publisher must also know the absent ones,
    so it keeps a list of members of its own, in the journal. Each copy is then an ordinary durable message to one
    agent. Used on the loop's thread.

    The class has three roles, in this order below:

    1. As the ``AgentLocator``, it tells the delivery code where agents are, and what they may receive.
    2. As a publisher, it stores the copies and keeps the list of members. Start reading at ``publish``.
    3. As a subscriber's node, it reports its own agents' memberships to the publishers.
    """

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        router: Router,
        groups: Groups,
        durable: DurableMessages,
        directory: GroupDirectory,
        agents: Mapping[int, LocalMember],
        absence_s: float,
    ) -> None:
        """Create the locator. ``agents`` are this node's. An absent member still gets messages for ``absence_s``."""
        self._runtime = plane.runtime
        self._links = plane.links
        self._registry = registry
        self._router = router
        self._groups = groups
        self._durable = durable
        self._directory = directory
        # In a partition, durable groups may exist that this node cannot know. An extra copy of each event is *held* for
        # them, and waits in the outbox under the pseudo agent id ``HELD``.
        self._held = HeldEvents(plane.runtime, directory, durable)
        self._agents = agents
        self._absence_s = absence_s

        # -- as a publisher: the members of groups
        # The keys are (group or pattern, queue). The queue is "" for ordinary members.
        self._members: dict[tuple[str, str], dict[int, StoredGroupMember]] = {}
        # Caches the keys of ``_members`` that match each group.
        self._matching: dict[str, list[tuple[str, str]]] = {}
        # Maps each member that the registry does not list yet to its node, and the deadline for it to appear.
        self._unlisted: dict[int, tuple[str, float]] = {}
        self._is_loaded = False
        self._is_preparing = False
        # The key is (publishing agent, topic).
        self._plans: dict[tuple[int, str], PublishPlan] = {}

        # -- as a subscriber: what this node reports about its agents
        # Maps each typed subscriber of this node to its only membership.
        self._typed_subscribers: dict[int, ReportedMember] = {}
        # These members of durable groups are still reported after they are closed, because publishers of earlier
        # versions know a group only by its members.
        self._lasting_members: dict[int, ReportedMember] = {}
        # Maps each open agent of this node to the groups that it has left, for publishers that missed the announcement.
        # A publisher cannot infer this from an omission, because a restarted agent may not have rejoined yet.
        self._left: dict[int, dict[str, ReportedMember]] = {}
        self._listening_publishers: dict[Outbox, None] = {}  # These nodes are notified when the local members change.

        # -- the nodes that were asked for their members
        self._asked: dict[str, _MembersQuery] = {}
        self._all_asked_at = -1  # The member table had this version at the last ``ask_earlier_nodes``.
        self._outdated: dict[str, None] = {}  # These nodes must be asked again, because the policy has changed.

        self._runtime.access.on_policy.append(lambda: self._outdated.update(dict.fromkeys(self._asked)))
        plane.dispatcher.register_control(AskMembers, self._receive_question)
        plane.dispatcher.register_control(MembersReport, self._receive_members)

    async def start(self) -> None:
        """Continue with what the journal has, if it is open. If reading fails, the first use tries again."""
        if self._durable.outbox is not None:
            with suppress(JournalError):
                await self._directory.load()
            if self._durable.work_of(HELD):
                self._held.release_later()

    def prepare_delivery(self) -> None:
        """Learn the durable groups, because the outbox has received events that another node has published."""
        if not self._is_preparing:
            self._is_preparing = True
            self._runtime.tasks.supervise("learning the durable groups", self._learn_groups)
        if self._durable.work_of(HELD):
            self._held.release_later()

    async def _learn_groups(self) -> None:
        await self._load()
        await self._directory.learn()

    # -- ``AgentLocator`` ---------------------------------------------------------------------------------------------

    def home_of(self, agent_id: int) -> str | None:
        """Return the node of an agent, or None if it is unknown."""
        return self._runtime.node_id if agent_id in self._agents else self._registry.home_of(agent_id)

    def reachability(self, agent_id: int) -> Reachability:
        node_id = self.home_of(agent_id)
        if node_id is None:
            return Reachability.ABSENT
        return Reachability.PRESENT if self._registry.is_alive(node_id) else Reachability.SILENT

    def may_serve(self, node_id: str) -> bool:
        """Whether a node is trusted to store and deliver the outgoing messages of ephemeral machines."""
        is_permanent = not is_ephemeral(self._registry.certificate_of(node_id))
        return is_permanent and self._runtime.access.may_replicate_state(node_id)

    def keeps_copies(self, sender: str, receiver: str) -> bool:
        """Whether a node keeps its messages until the receiver, which may vanish with its disk, has handled them."""
        nodes = self._registry.table.nodes
        are_both_known = sender in nodes and receiver in nodes
        if not are_both_known or not is_ephemeral(nodes[receiver].record.certificate):
            return False
        is_supported = nodes[sender].record.is_revision_9 and nodes[receiver].record.is_revision_9
        return is_supported and not is_ephemeral(nodes[sender].record.certificate)

    def incarnation_of(self, node_id: str) -> int:
        return self._registry.incarnation_of(node_id)

    def is_known(self, node_id: str) -> bool:
        return node_id in self._registry.table.nodes

    def is_up(self, node_id: str) -> bool:
        return bool(self._registry.incarnation_of(node_id)) and self._registry.is_alive(node_id)

    def supports_reassignment(self, node_id: str) -> bool:
        """Whether a node accepts work items that their sender keeps too, and may give to another agent."""
        # A record has no flag for this feature, so the flag for policies stands in for it.
        return self._registry.table.supports_policies(node_id)

    def supports_spans(self, node_id: str) -> bool:
        node = self._registry.table.nodes.get(node_id)
        return node is not None and node.record.supports_durable_spans

    def supports_proofs(self, node_id: str) -> bool:
        """Whether a node reads *proofs*: signatures that show the real sender of a forwarded message."""
        node = self._registry.table.nodes.get(node_id)
        return node is not None and node.record.is_revision_8

    def lacks_producer_ids(self, agent_id: int) -> bool:
        """Whether an agent's last known node is too old to tell a sender's processes apart."""
        # Versions up to 0.3.0 have no producer ids. They are recognized by a field that their records lack.
        node_id = self.home_of(agent_id) or self._registry.table.last_home_of(agent_id)
        return node_id is not None and self._registry.table.lacks_voter_preference(node_id)

    def may_forward(self, work: StoredSpan, to_agent: int) -> bool:
        """Whether the policy lets this node give another node's work items to an agent.

        The next node may see this node as the sender, so the original sender's rights are checked here too.
        """
        own = self._runtime.node_id
        node_id = self.home_of(to_agent)
        if node_id is None:
            return False
        if node_id == own:
            return True
        if has_proof(work) and self.supports_proofs(node_id):
            return True  # That node sees the real sender.
        certificate = certificate_of(work)
        if certificate and self._runtime.access.revocation_of(certificate):
            return False
        admits = partial(self._runtime.access.would_admit, to_node=node_id, to_agent=to_agent, group=work.group)
        senders = dict.fromkeys(work.senders)
        return admits(own, NOBODY) and all(
            admits(work.sender_node, sender, certificate=certificate) for sender in senders
        )

    def is_for_earlier_group(self, work: StoredSpan) -> bool:
        """Whether these are events of a durable group whose last recorded member ran a version before 0.8."""
        target = decode_target(work.target) if work.target else None
        if not isinstance(target, GroupQueue):
            return False
        table = self._directory.table
        groups = (table.records[key] for key in table.heirs(target) if key in table.records)
        return not all(group.is_revision_8 or group.has_ended for group in groups)

    def choose_agent(self, target: Capability, from_agent: int) -> int | None:
        with suppress(UnknownAgent, Refused):
            return self._router.choose(target, from_agent).agent_id
        return None

    def heirs(self, queue: GroupQueue) -> list[QueueHeir]:
        """Return the groups whose members can take a queue's events now, best first.

        These are the queue's own group, its successors after deploys, and then the groups that have split off from it.
        Among the first two kinds, a group without a healthy member, as during a handover, comes last.
        """

        def is_unready(key: tuple[str, str]) -> bool:
            agents_of = self._registry.agents_of
            return not any(agents_of(node_id)[agent_id].healthy for agent_id, node_id, _ in self._registry.members(key))

        keys = list(self._directory.table.heirs(queue))
        if len(keys) > 1:
            keys.sort(key=is_unready)
        versions = [QueueHeir(pattern) for pattern, _ in keys]
        heirs = []
        for heir in (*versions, *self._directory.table.split_off(queue)):
            key = heir.pattern, queue.name
            # Prefer the members that are ready, and fall back to any that is present.
            for members in (self._ready_members(key), self._refreshed_members(key)):
                present = (member for member in members if self.reachability(member) is Reachability.PRESENT)
                allowed = tuple(member for member in present if self.may_receive_from_group(member, *key))
                if allowed:
                    heirs.append(heir._replace(members=allowed))
                    break
        return heirs

    def _available_members(self, queue: GroupQueue, topic: str, published_ms: int, from_agent: int) -> list[int]:
        """The members that can take an event of a queue now."""
        heir = heir_of(self.heirs(queue), topic, published_ms)
        return [member for member in heir.members if member != from_agent] if heir else []

    def allowed(self, work: StoredSpan, members: Iterable[int]) -> list[int]:
        """Return those members of a queue that may get these events. The sender never gets its own."""
        others = [member for member in members if member != work.senders[0]]
        # ``origin`` is set only if this node has taken the work over from another node.
        if not work.origin:
            return others
        return [member for member in others if self.may_forward(work, member)]

    def has_other_pattern(self, received: StoredSpan) -> bool:
        """Whether these are a queue's events for a local typed subscriber whose pattern does not match their topic."""
        typed = self._typed_subscribers.get(received.to_agent)
        if typed is None or not is_queue(received.target):
            return False
        return not matches(typed.group, received.group)

    def ending_of(self, target: Target, topic: str = "") -> GroupState | None:
        """Return DELETED or REPLACED if the target is a durable group that needs no more copies, and otherwise None."""
        if not isinstance(target, GroupQueue) or self._refreshed_members((target.pattern, target.name)):
            return None
        return self._directory.table.ending_of(target, topic)

    def workers(self, work: StoredSpan) -> list[int]:
        """Return the present agents that can take these work items: a queue's members, or those with a capability."""
        target = decode_target(work.target)
        if isinstance(target, GroupQueue):
            members = self._available_members(target, work.group, work.timestamp_ms, work.senders[0])
            # A member in maintenance gets a queue's events only from their sender, and only if no other is left.
            key = target.pattern, target.name
            stored = self._members.get(key, ())
            return [member for member in members if member not in stored or member in self._ready_members(key)]
        found: list[int] = []
        with suppress(UnknownAgent):
            capable = self._registry.capable(target.name)
            may_offer = self._runtime.access.may_offer
            found = [agent_id for agent_id, node_id, _ in capable if may_offer(node_id, target.name)]
        return [agent_id for agent_id in found if self.reachability(agent_id) is Reachability.PRESENT]

    def may_send(
        self, node_id: str, from_agent: int, to_agent: int, group: str, is_sealed: bool, certificate: bytes = b""
    ) -> bool | None:
        """Whether the policy allows a message to an agent, directly or through ``group``. None means not known yet."""
        access = self._runtime.access
        if not group:
            return access.may_send_stored(node_id, from_agent, to_agent, group, certificate)
        if access.enforced is not None and not self.is_member(to_agent, group):
            # The agent is not in the group. Allowing the message would let a publisher send to any agent. Leave the
            # decision open instead of refusing, because the agent may join soon.
            return None
        is_checked = access.enforced_or_observed is not None and node_id != self._runtime.node_id
        if is_checked and not access.may_this_node(access.receiving_act(to_agent, group), group, to_agent):
            return False
        if not is_sealed and not access.may_publish_unsealed(node_id, group):
            return False
        return access.may_send_stored(node_id, from_agent, to_agent, group, certificate)

    def is_member(self, agent_id: int, group: str) -> bool:
        agent = self._agents.get(agent_id)
        is_queued = agent is not None and any(matches(pattern, group) for pattern in agent.queues)
        return is_queued or self._groups.memberships.is_member(agent_id, group)

    # -- publishing ----------------------------------------------------------------------------------------------------

    async def publish(self, from_agent: int, group: str, payload: bytes, options: SendOptions) -> Receipt:
        """Store a copy for each member of a group, and one for each of its queues.

        Raises ``JournalError``, ``UnknownAgent``, ``UsageError``.
        """
        # A durable message must fit into one chunk of a link, which has ``ATTACHMENT_BYTES``.
        data = checked_payload(payload, ATTACHMENT_BYTES, "the limit for durable messages")
        if not options.is_sealed:
            self._runtime.access.check_publish_unsealed(group)
        nodes = await self._groups.readers(from_agent, group)
        plan = self._plans.get((from_agent, group))
        if plan is None or not self._is_current(plan, nodes):
            plan = await self._make_plan(from_agent, group, nodes)

        # Choose the receiver of each copy, and set aside the copies that the policy forbids.
        copies: dict[MemberCopy, bytes] = {}
        for candidates in plan.choices:
            chosen = candidates[0] if len(candidates) == 1 else min(candidates, key=self._work_of)
            copies[chosen] = data
        older_nodes = plan.older_nodes
        if options.is_sealed:
            running_older_nodes = list(filter(self._registry.incarnation_of, older_nodes))
            check_sealable(group, has_queues=any(copy.target for copy in copies), older=running_older_nodes)
            copies = dict(self._seal_copies(from_agent, group, copies, data))
            older_nodes = []
        unsent = {copy: content for copy, content in copies.items() if copy in plan.forbidden}
        copies = {copy: content for copy, content in copies.items() if copy not in unsent}
        if not (copies or older_nodes):
            raise UnknownAgent(
                f"cannot publish a durable message to group {group!r}: it has no other subscriber that the policy "
                "allows, and no durable queue group that this node knows of. Subscribe an agent first"
            )

        # Either all copies are stored, or none.
        self._durable.check_room(sum(map(len, copies.values())))
        publish = partial(self._durable.publish, from_agent, group, options)
        commits: list[Awaitable[Any]] = list(starmap(publish, copies.items()))
        count = len(commits)
        if options.encoding is not Encoding.BYTES and not options.is_sealed:  # Only typed topics have durable groups.
            # In a partition, one more copy is *held* for the groups that this node cannot know yet.
            held = self._held.copy_for_later(from_agent, group, (*copies, *unsent), len(data))
            if held:
                commits.append(publish(held, data))
        if unsent:
            commits += starmap(partial(self._durable.dead_letter_unsent, from_agent, group, options), unsent.items())

        # ``gather`` would cost two more iterations of the event loop.
        results = [await commits[0]] if len(commits) == 1 else await asyncio.gather(*commits)
        # The receipt covers only the members' copies, and neither the held copy nor the dead letters.
        receipts: list[Receipt] = results[:count]
        message_id = receipts[0].message_id if receipts else f"{group}:earlier"
        receipt = Receipt(GroupDelivery(receipts), 0, message_id)
        if older_nodes:
            await self._groups.publish_to_earlier(from_agent, group, data, receipt.message_id)
        else:
            self._groups.publisher.count_durable(from_agent, group, len(data))
        return receipt

    def _seal_copies(
        self, from_agent: int, group: str, copies: Iterable[MemberCopy], data: bytes
    ) -> Iterator[tuple[MemberCopy, bytes]]:
        """Yield each copy, sealed for its member's node. A copy for a forgotten or revoked node is recorded as lost."""
        sealer = self._runtime.sealer
        if sealer is None:
            raise UsageError("cannot seal the message: this node has no keys for end-to-end encryption")
        for copy in copies:
            to_agent = copy.to_agent
            try:
                node_id = self._node_of_member(to_agent) or self._registry.table.last_home_of(to_agent)
                if node_id is None:
                    raise UsageError(
                        f"cannot seal (end-to-end encrypt) a message for agent {to_agent}: its node is no longer "
                        "known, so there is no key to encrypt the message with"
                    )
                sealed = sealer.seal(data, [node_id], purpose_of_message(from_agent, to_agent))
            except UsageError as error:
                lose = self._runtime.losses.record_durable
                lose(LossCause.UNKNOWN_AGENT, group, from_agent=from_agent, to_agent=to_agent, detail=str(error))
            else:
                yield copy, checked_payload(sealed, ATTACHMENT_BYTES, "the limit for durable messages")

    def _reports_members(self, node_id: str) -> bool:
        """Whether a node's version can report which of its agents are in groups."""
        return node_id == self._runtime.node_id or self._registry.table.supports_policies(node_id)

    def _work_of(self, copy: MemberCopy) -> int:
        return self._durable.work_of(copy.to_agent)

    def forget_plans(self) -> None:
        """Call this when the mesh, its agents or its policy have changed."""
        self._plans.clear()

    def _is_current(self, plan: PublishPlan, nodes: list[str]) -> bool:
        is_unchanged = plan.nodes == nodes and plan.directory_version == self._directory.table.version
        return is_unchanged and 0 <= self._runtime.wall_ms() - plan.made_ms < PLAN_MS

    async def _make_plan(self, from_agent: int, group: str, nodes: list[str]) -> PublishPlan:
        """Find the receivers of a topic. Waits for other nodes' answers."""
        await self._load()
        await self._wait_for_members(
            dict.fromkeys((*nodes, *self._nodes_of_queues(group), *self._nodes_of_stored_members(group)))
        )
        await self._directory.learn()
        choices = list(self._choices(from_agent, group))
        if len(self._plans) >= MAX_MEMBERS:
            self._plans.clear()
        candidates = chain.from_iterable(choices)
        plan = self._plans[from_agent, group] = PublishPlan(
            choices,
            forbidden={
                copy for copy in candidates if not self.may_receive_from_group(copy.to_agent, group, copy.target)
            },
            older_nodes=[node_id for node_id in nodes if not self._reports_members(node_id)],
            nodes=nodes,
            directory_version=self._directory.table.version,
            made_ms=self._runtime.wall_ms(),
        )
        return plan

    def _choices(self, from_agent: int, group: str) -> Iterator[list[MemberCopy]]:
        """Yield the possible receivers of each copy."""
        keys = self._keys_matching(group)
        # Each member outside a queue gets a copy of its own.
        members: dict[int, StoredGroupMember] = {}
        for pattern, queue_name in keys:
            if not queue_name:
                members |= self._refreshed_members((pattern, queue_name))
        members.pop(from_agent, None)
        for agent_id, member in members.items():
            wait_s = self._absence_s if member.has_fixed_id else min(TRANSIENT_S, self._absence_s)
            yield [MemberCopy(agent_id, int(wait_s * MS_PER_S))]

        # Each queue gets one copy.
        served = [(pattern, name) for pattern, name in keys if name and self._refreshed_members((pattern, name))]
        now_ms = self._runtime.wall_ms()
        for queue in self._directory.table.targets(group, served, now_ms):
            target = encode_target(queue)
            key = queue.pattern, queue.name
            receivers = self._available_members(queue, group, now_ms, from_agent)
            if receivers:
                yield [MemberCopy(agent_id, target=target) for agent_id in receivers]
                continue
            # No member can take the event now. If the group is durable, or has a member that may receive the event
            # later, the copy waits in the queue's backlog.
            away = [member for member in self._refreshed_members(key) if member != from_agent]
            if key in self._directory.table.records or any(
                self.may_receive_from_group(member, group, target) for member in away
            ):
                yield [MemberCopy(address_of(target), target=target)]
            elif away:  # The policy forbids them all, which ``publish`` reports.
                yield [MemberCopy(agent_id, target=target) for agent_id in away]

    def may_receive_from_group(self, agent_id: int, group: str, queue: str) -> bool:
        """Whether the policy lets an agent receive this group. An absent agent may, as it was checked on joining."""
        node_id = self.home_of(agent_id)
        # It only matters whether ``queue`` is empty, so callers may pass a queue's name or its encoded target.
        act = subscription_act(queue)
        # ``may`` returns None if it cannot decide yet, which is not a refusal.
        return node_id is None or self._runtime.access.may(node_id, act, group, agent_id) is not False

    def _ready_members(self, key: tuple[str, str]) -> list[int]:
        """The members of a queue that take work now: they are healthy, and their nodes are not in maintenance."""
        may = self._runtime.access.may
        pattern, _ = key
        return [
            agent_id
            for agent_id, node_id, _ in self._registry.members(key)
            if may(node_id, Act.SUBSCRIBE, pattern, agent_id)
        ]

    # -- the members of groups, present or absent ----------------------------------------------------------------------

    async def _load(self) -> None:
        if not self._is_loaded:
            await self._directory.load()
            self._members = await self._durable.stored_members() | self._members
            self._matching.clear()
            self._is_loaded = True
            self._update_members(self._own_members())

    def _own_members(self) -> Iterator[ReportedMember]:
        """Yield what to report about this node's agents: departures, durable subscriptions, groups and queues."""
        for left in self._left.values():
            yield from left.values()
        for kept in self._lasting_members.values():
            record = self._directory.table.records.get((kept.group, kept.queue))
            if record is None or not record.has_ended:
                yield kept
        for group, agent_id in self._groups.memberships.all():
            if agent_id in self._agents:
                yield self._typed_subscribers.get(agent_id) or ReportedMember(
                    group, agent_id, "", self._agents[agent_id].is_lasting
                )
        for agent_id, agent in self._agents.items():
            for group, queue in agent.queues.items():
                yield self._typed_subscribers.get(agent_id) or ReportedMember(group, agent_id, queue, agent.is_lasting)

    def _nodes_of_queues(self, group: str) -> Iterator[str]:
        """The nodes with members of the group's queues. Also records the members on nodes of earlier versions."""
        for pattern, queue in self._registry.queues_of(group):
            for agent_id, node_id, _ in self._registry.members((pattern, queue)):
                yield node_id
                if not self._reports_members(node_id):
                    self._update_members([ReportedMember(pattern, agent_id, queue)])

    def _nodes_of_stored_members(self, group: str) -> Iterator[str]:
        """The nodes of the stored members, which may have left the group while this node was down."""
        return filter(
            None, (self.home_of(member) for key in self._keys_matching(group) for member in self._members[key])
        )

    def _keys_matching(self, group: str) -> list[tuple[str, str]]:
        """Return the (pattern, queue) keys of ``_members`` that match a group."""
        found = self._matching.get(group)
        if found is None:
            if len(self._matching) >= MAX_MEMBERS:
                self._matching.clear()
            found = [(pattern, queue) for pattern, queue in self._members if matches(pattern, group)]
            self._matching[group] = found
        return found

    def _refreshed_members(self, key: tuple[str, str]) -> dict[int, StoredGroupMember]:
        """Bring a stored list of members up to date, and return it.

        Members that are gone for good are removed. For present ones, ``seen_ms`` is renewed from time to time.
        """
        members = self._members.get(key, {})
        if not members:
            return members
        now_ms = self._runtime.wall_ms()
        record = self._directory.table.records.get(key)
        ended_ms = record.changed_ms if record is not None and record.has_ended else 0

        for agent_id, member in list(members.items()):
            reachability = self.reachability(agent_id)
            age_ms = now_ms - member.seen_ms
            if reachability is Reachability.PRESENT:
                has_outlived_group = member.seen_ms < ended_ms <= now_ms
                if age_ms > SEEN_MS or has_outlived_group:
                    self._store_member(key, StoredGroupMember(agent_id, now_ms, member.has_fixed_id))
            elif self._is_gone_for_good(member, age_ms, ended_ms):
                self._remove_member(key, agent_id)
        return self._members.get(key, {})

    def _is_gone_for_good(self, member: StoredGroupMember, absent_ms: int, group_ended_ms: int) -> bool:
        """Whether an absent member needs no more copies. ``group_ended_ms`` is 0 if its group has not ended."""
        limit_ms = self._absence_s * MS_PER_S
        # Time that a forward step of the clock has skipped is no absence. ``SEEN_MS`` is added because a present
        # member's ``seen_ms`` is renewed only that often.
        if absent_ms - self._runtime.clock_steps.skipped_ms(limit_ms) > limit_ms + SEEN_MS:
            return True
        if member.seen_ms < group_ended_ms:
            return True
        # A member with a random id can return only if it is merely disconnected.
        return not member.has_fixed_id and self._node_of_member(member.agent_id) is None

    def _node_of_member(self, agent_id: int) -> str | None:
        """Return a member's node, even if the report over the link has arrived before the gossip about the agent."""
        node_id, until = self._unlisted.get(agent_id, (None, 0.0))
        is_awaited = node_id is not None and self._runtime.clock() < until and self.is_up(node_id)
        return self.home_of(agent_id) or (node_id if is_awaited else None)

    def _update_members(self, reported: Iterable[ReportedMember]) -> None:
        """Apply reports of agents that have joined or left groups to the stored lists of members."""
        self._plans.clear()
        now_ms = self._runtime.wall_ms()
        for member in reported:
            if member.is_exclusive:
                self._remove_from_other_groups(member)
            # The members of the directory's groups are not stored.
            if not member.is_in_directory:
                self._update_membership(member, now_ms)

    def _remove_from_other_groups(self, member: ReportedMember) -> None:
        """Forget the earlier memberships of an agent that is now in only one group, as a typed subscriber is."""
        key_to_keep = None if member.is_in_directory else (member.group, member.queue)
        for key in list(self._members):
            if key != key_to_keep:
                self._remove_member(key, member.agent_id)

    def _update_membership(self, member: ReportedMember, now_ms: int) -> None:
        """Record that an agent has joined or left one group."""
        key = member.group, member.queue
        is_stored = key in self._members and member.agent_id in self._members[key]
        if member.is_present and is_stored:
            return
        # An agent is in a group either directly or through one queue, so joining also ends its previous membership.
        for group, queue in list(self._members):
            if group == member.group:
                self._remove_member((group, queue), member.agent_id)
        if member.is_present and len(self._members.get(key, ())) < MAX_MEMBERS:
            self._store_member(key, StoredGroupMember(member.agent_id, now_ms, member.has_fixed_id))

    def _store_member(self, key: tuple[str, str], member: StoredGroupMember) -> None:
        if key not in self._members:
            self._members[key] = {}
            self._matching.clear()
        self._members[key][member.agent_id] = member
        self._durable.store_members(key, self._members[key].values())

    def _remove_member(self, key: tuple[str, str], agent_id: int) -> None:
        members = self._members[key]
        if agent_id not in members:
            return
        del members[agent_id]
        self._durable.store_members(key, members.values())
        if not members:
            del self._members[key]
            self._matching.clear()

    # -- members on other nodes ----------------------------------------------------------------------------------------

    async def ask_earlier_nodes(self, from_agent: int, group: str) -> None:
        """Learn of the closed durable subscriptions on nodes of earlier versions, which are not in the directory."""
        if self._all_asked_at == self._registry.table.version:
            return
        await self._groups.readers(from_agent, group)  # This checks the policy, and waits until the mesh is known.
        await self._load()
        version = self._registry.table.version
        records = self._registry.records_up()
        await self._wait_for_members(
            record.node_id for record in records if not (record.client or record.is_revision_7)
        )
        self._all_asked_at = version

    async def _wait_for_members(self, nodes: Iterable[str]) -> None:
        """Wait until these nodes have reported which of their agents are in groups. They then report each change."""
        answers = [self._ask(node_id) for node_id in nodes]
        waits = [answer for answer in answers if answer is not None and not answer.is_set()]
        if not waits:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(self._runtime.with_min_wait(GROUP_TIMEOUT_S)):
                for answer in waits:
                    await answer.wait()
        for answer in waits:
            # A node that has not answered is not waited for again.
            answer.set()

    def _ask(self, node_id: str) -> asyncio.Event | None:
        """An event that is set when the node has answered. None if it cannot be asked now."""
        if node_id == self._runtime.node_id or not self._reports_members(node_id) or not self.is_up(node_id):
            return None
        link = self._links.link_to_incarnation(node_id, self._registry.incarnation_of(node_id))
        asked = self._asked.get(node_id)
        if asked is None or asked.link is not link or node_id in self._outdated:
            self._asked = {name: query for name, query in self._asked.items() if query.link.closed is None}
            self._outdated = {name: None for name in self._outdated if name in self._asked and name != node_id}
            asked = self._asked[node_id] = _MembersQuery(link, asyncio.Event())
            link.append_control(AskMembers())
        return asked.answered

    def _receive_members(self, outbox: Outbox, report: MembersReport) -> None:
        node_id = outbox.origin.node_id
        if node_id not in self._asked:
            return
        now = self._runtime.clock()
        may = self._runtime.access.may
        self._unlisted = {agent_id: (home, until) for agent_id, (home, until) in self._unlisted.items() if now < until}
        for member in report.members:
            is_unlisted = member.is_present and self._registry.home_of(member.agent_id) is None
            if is_unlisted and len(self._unlisted) < MAX_MEMBERS:
                self._unlisted.setdefault(member.agent_id, (node_id, now + ANNOUNCING_S))

        def is_acceptable(member: ReportedMember) -> bool:
            if self._registry.home_of(member.agent_id) not in (node_id, None):
                return False  # A node cannot speak for the agents of another.
            return not member.is_present or may(node_id, subscription_act(member.queue), member.group) is not False

        self._update_members(filter(is_acceptable, report.members))
        if report.is_last:
            self._asked[node_id].answered.set()

    # -- members on this node ------------------------------------------------------------------------------------------

    def _receive_question(self, outbox: Outbox, _: AskMembers) -> None:
        """Send a publisher this node's members, and remember to notify it of changes."""
        self._listening_publishers = {asker: None for asker in self._listening_publishers if asker.closed is None}
        self._listening_publishers[outbox] = None
        members = list(self._own_members())
        # Send one report even if there are no members, because the publisher waits for ``is_last``.
        for at in range(0, max(1, len(members)), MAX_REPORTED_MEMBERS):
            end = at + MAX_REPORTED_MEMBERS
            outbox.send_control(MembersReport(members[at:end], is_last=end >= len(members)))

    async def announce_membership(self, agent: LocalMember, group: str, queue: str | None, *, is_present: bool) -> None:
        """Announce that an agent here has joined or left a group. Returns when the nodes that publish durably know."""
        member = ReportedMember(group, agent.agent_id, queue or "", agent.is_lasting, is_present)
        typed = self._typed_subscribers.get(agent.agent_id)
        is_own_group = typed is not None and (typed.group, typed.queue) == (member.group, member.queue)
        joins_other_group = is_present and not is_own_group
        leaves_own_group = is_own_group and not is_present
        if joins_other_group or leaves_own_group:
            # The program manages this agent's groups by hand, so it does not count as a typed subscriber any more.
            self._typed_subscribers.pop(agent.agent_id, None)
        elif typed is not None and is_present:
            member = typed

        self._left.get(agent.agent_id, {}).pop(group, None)
        if not is_present and self._agents.get(agent.agent_id) is agent:
            self._remember_departure(member)
        if self._is_loaded:
            self._update_members([member])
        await self._notify_publishers(member)

    def _remember_departure(self, member: ReportedMember) -> None:
        """Keep the report that an agent has left a group, for the publishers that miss its announcement."""
        left = self._left.setdefault(member.agent_id, {})
        left[member.group] = member
        if len(left) > MAX_LEFT_GROUPS:
            del left[next(iter(left))]

    async def _notify_publishers(self, member: ReportedMember) -> None:
        askers = [asker for asker in self._listening_publishers if asker.closed is None]
        for asker in askers:
            asker.send_control(MembersReport([member], is_last=False))
        flushes = [self._links.link_to_node(asker.origin.node_id).flush_control_messages() for asker in askers]
        with suppress(TimeoutError):
            async with asyncio.timeout(self._runtime.with_min_wait(GROUP_TIMEOUT_S)):
                await asyncio.gather(*flushes, return_exceptions=True)

    async def prepare_subscription(
        self, agent: LocalMember, group: str, queue: str | None, function: str, former_pattern: str | None
    ) -> None:
        """Call this before a typed subscriber joins its group. If the agent ``is_lasting``, the group is durable.

        ``function`` is the qualified name of a decorated subscriber, or "". ``former_pattern`` is the pattern of the
        subscriber that it replaces in a deploy. Raises ``JournalError``, ``Refused``.
        """
        agent_id = agent.agent_id
        queue = queue or ""
        key = group, queue
        self._lasting_members.pop(agent_id, None)
        # The agent's stored events may be delivered during the following waits, so its pattern must be known now.
        self._typed_subscribers[agent_id] = ReportedMember(group, agent_id, queue, agent.is_lasting)
        is_in_directory = False
        if agent.is_lasting:
            self._runtime.access.check(Act.SUBSCRIBE, group, agent_id)
            is_in_directory = await self._directory.begin(agent_id, key, function, former_pattern)
        member = ReportedMember(
            group, agent_id, queue, agent.is_lasting, is_exclusive=True, is_in_directory=is_in_directory
        )
        self._typed_subscribers[agent_id] = member
        if agent.is_lasting:
            self._lasting_members[agent_id] = member
            # Publishers of earlier versions may still have this agent's id under its former pattern.
            for old in self._directory.table.predecessors([key]):
                await self.announce_membership(agent, old.pattern, old.queue, is_present=False)

    def groups_of(self, agent: LocalMember) -> list[tuple[str, str]]:
        """The groups that an agent here is in, each with its queue or ""."""
        plainly = [(group, "") for group, agent_id in self._groups.memberships.all() if agent_id == agent.agent_id]
        return plainly + list(agent.queues.items())

    async def forget(self, agent: LocalMember, groups: Collection[tuple[str, str]]) -> None:
        """Announce that an agent here, which was closed, has left these groups."""
        # The id may now rejoin on another node, so this node must stop reporting that it has left.
        self._left.pop(agent.agent_id, None)
        self._typed_subscribers.pop(agent.agent_id, None)
        self._directory.end(agent.agent_id)
        if agent.agent_id in self._lasting_members:
            return
        for group, queue in groups:
            await self.announce_membership(agent, group, queue, is_present=False)


class GroupDelivery:
    """The delivery of all copies of a message to a group, for its receipt.

    A ``Receipt`` passes its message's number to each method. This object tracks only one message, and ignores it.
    """

    def __init__(self, copies: Sequence[Receipt]) -> None:
        self.receipt_prefix = ""
        self._copies = copies

    def is_sent(self, _number: int) -> bool:
        return all(copy.state is not MessageState.QUEUED for copy in self._copies)

    async def sent(self, _number: int) -> None:
        await self._all(Receipt.sent)

    def is_acknowledged(self, _number: int) -> bool:
        return all(copy.is_delivered for copy in self._copies)

    async def acknowledged(self, _number: int) -> None:
        await self._all(Receipt.delivered)

    async def handled(self, _number: int) -> None:
        """Wait until every member, and one of each queue, has handled the message."""
        await self._all(Receipt.handled)

    async def _all(self, wait: Callable[[Receipt], Awaitable[None]]) -> None:
        outcomes = await asyncio.gather(*(wait(copy) for copy in self._copies), return_exceptions=True)
        for outcome in outcomes:
            if isinstance(outcome, NetworkError):
                raise outcome

    def cause_of(self, _number: int) -> str:
        return next((copy.cause for copy in self._copies if copy.cause), "")
