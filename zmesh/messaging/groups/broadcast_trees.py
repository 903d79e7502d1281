"""Broadcasts along spanning trees, over the links between nodes (docs/design/08-broadcast-trees.md).

A small mesh broadcasts with PUB/SUB. A *wide* mesh has too many nodes for each to subscribe to all others, so it uses
the trees. As a mesh grows, its nodes switch to the trees at different moments, and can miss broadcasts in between. To
be able to resend those broadcasts, each node buffers its latest ones even while it uses PUB/SUB.

A node has three separate states:

    off or on             Does it use the trees? They are on while the mesh is wide.
    dormant or active     Does it open connections? Only once it has sent or heard of a broadcast. A dormant node just
                          answers handshakes (*greetings*).
    new or established    May it still skip the broadcasts from before it joined? Only a new node may.

The ``Overlay`` chooses a few *neighbours* for each node. ``Plumtree`` decides which of them get each frame, which
travels in a ``Gossip`` message. In a ``Positions`` message, a node says how far it has received from each publisher.

Two nodes become neighbours by exchanging their positions. A new node adopts the positions of the first established
node that it hears from. The kind of a ``Positions`` message says which case applies:

    sender         greeting    reply     a new receiver
    established    HELLO       ANSWER    skips the earlier broadcasts
    new            STRANGER    UPDATE    skips nothing

``BroadcastTrees`` is the entry point. The classes after it provide its flow control:

- ``SharedCredit`` returns a frame's credit to the sender when the last user of the frame has finished.
- ``LocalDeliveryCredit`` holds that credit for the local agents.
- ``OwnFrame`` and ``OwnBroadcasts`` track this node's frames until its neighbours acknowledge them.
- ``NeighbourLink`` queues the messages to one neighbour.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable
from itertools import takewhile
from typing import Final, NamedTuple

from msgspec import Struct

from zmesh.base.limits import INLINE_BYTES
from zmesh.base.process.timers import TimerGroup, earliest
from zmesh.errors import PeerLost, ProtocolViolation
from zmesh.messaging.groups.backpressure.slow_consumers import BEHIND_S, ConsumerCredit
from zmesh.messaging.groups.local_members import (
    BROADCAST_TOPIC,
    LocalMembers,
    Newcomers,
    PublishedMessages,
    id_prefix_of,
)
from zmesh.messaging.links.dispatcher import RecordDispatcher
from zmesh.messaging.links.link import Link
from zmesh.messaging.links.link_table import LinkTable
from zmesh.messaging.mailboxes.batches import CreditWindow
from zmesh.messaging.outbox import Origin, Outbox, Route
from zmesh.messaging.protocol.frames import Kind, RecordGroup
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.protocol.topics import LAG_LIMIT_S
from zmesh.messaging.protocol.trees.codec import LeaveTree, SignedFrame, decode_tree, encode_tree
from zmesh.messaging.protocol.trees.overlay import LONGEST_TRY_S, TRY_S, Overlay, Rings
from zmesh.messaging.protocol.trees.plumtree import (
    GREETINGS,
    SKIPPING_KINDS,
    BroadcastFrame,
    DeliverBroadcast,
    Gossip,
    LostBroadcasts,
    Plumtree,
    Positions,
    PositionsKind,
    SendTo,
    TreeEffect,
    TreeMessage,
)
from zmesh.messaging.runtime import NodeRuntime
from zmesh.transport.interfaces import BroadcastSigning

logger = logging.getLogger("zmesh.publish")

# The ``SKIPPING_KINDS`` are replaced as follows for a receiver that must get every broadcast.
NON_SKIPPING_EQUIVALENT: Final = {
    PositionsKind.HELLO: PositionsKind.STRANGER,
    PositionsKind.ANSWER: PositionsKind.UPDATE,
}
# The first connections to neighbours have a long timeout, because all nodes may be connecting at once.
FIRST_TRY_S: Final = 3.0
# A new node waits this long to hear from a neighbour. Nodes contact their neighbours only when broadcasts are in use.
# If none makes contact in time, the new node assumes that nothing has been broadcast yet.
GREETING_WAIT_S: Final = 10.0
# An agent is treated as a slow consumer only if its backlog is at least the flow control window divided by this number.
LARGE_BACKLOG_DIVISOR: Final = 8


class _MeshNode(Struct):
    incarnation: int
    certificate: bytes
    is_client: bool


class BroadcastTrees:
    """Sends, receives and forwards broadcasts along the spanning trees.

    This class does the I/O for the state machines ``Plumtree`` and ``Overlay``. Broadcasts pass through other nodes, so
    the publisher signs them and each receiver checks the signature. A node returns flow control credit only after it
    has handled and forwarded a broadcast, so backpressure reaches the publisher.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        dispatcher: RecordDispatcher,
        links: LinkTable,
        members: LocalMembers,
        signer: BroadcastSigning,
        on_progress: Callable[[], None],
    ) -> None:
        """Begin with the trees off. ``on_progress`` is called when neighbours accept or acknowledge own broadcasts."""
        self.is_on = False
        self._runtime = runtime
        self._links = links
        self._local_agents = members
        self.signer = signer

        # -- the choice of neighbours
        self._nodes: dict[str, _MeshNode] = {}
        # The rings order the members by their names, alike on every node. The overlay picks neighbours from them.
        self._rings = Rings((runtime.node_id,))
        # Scale the timeouts below if the node's timers are configured to run less often than the default.
        self._timeout_scale = runtime.timeout_scale
        self._overlay = Overlay(
            runtime.node_id,
            self._rings,
            self._may_be_neighbour,
            first_try_s=runtime.with_min_wait(FIRST_TRY_S * self._timeout_scale),
            min_try_s=runtime.with_min_wait(TRY_S * self._timeout_scale),
            longest_try_s=LONGEST_TRY_S * self._timeout_scale,
        )

        # -- when the trees begin to be used
        self._is_dormant = True
        # While the trees are off, only rare events, such as a change of members, wake ``tick`` early. ``turn_on`` and
        # ``turn_off`` add the same timer again, which replaces this setting.
        runtime.timers.add(self.tick, groups=TimerGroup.RARE)
        self._is_client = False
        # These nodes were members when the mesh's first broadcast was sent, so they must receive every broadcast. A
        # node that joins later skips the broadcasts from before it joined.
        self._nodes_at_first_broadcast: dict[str, None] = {}
        # Until this time, the node waits to learn whether anything was broadcast before it joined.
        self._new_until = 0.0

        # -- sending, verifying and forwarding frames
        # This postpones the frames of agents that are not in the registry yet, which the policy cannot authorize.
        self._unregistered_senders = Newcomers(runtime)
        self.machine = Plumtree(runtime.node_id, runtime.incarnation)
        self._neighbours: dict[str, NeighbourLink] = {}
        self._own_broadcasts = OwnBroadcasts(runtime.window_bytes, on_progress)
        # This caches the incarnation and the message ``Origin`` of each broadcasting node.
        self._origins: dict[str, tuple[int, Origin]] = {}
        # A broadcast cannot be verified before its publisher's node record has arrived, with the certificate and the
        # sending agent. This maps such a publisher to the neighbour that ``add_member`` then asks for the frame again.
        self._forwarders_of_unverified: dict[str, str] = {}
        # ``receive`` and ``publish`` put their frame's credit here while the state machine runs. The machine's effects
        # carry no credit, so ``_apply`` and ``_send_gossip`` take it from here.
        self._current_credit: SharedCredit | None = None
        # The latest frame is encoded only once for all neighbours.
        self._last_gossip: Gossip | None = None
        self._last_gossip_bytes = b""
        dispatcher.register(self.receive, Kind.TREE)

    # -- broadcasts of this node ---------------------------------------------------------------------------------------

    def publish(self, count: int, data: bytes) -> None:
        """Send ``data``, an encoded frame of ``count`` broadcasts, along the trees. The caller handles PUB/SUB."""
        machine = self.machine
        if machine.own.incarnation != self._runtime.incarnation:
            machine.set_incarnation(self._runtime.incarnation)
        if self.is_on:
            if self._is_dormant:
                self._activate_at_first_broadcast(self._runtime.clock())
            self._own_broadcasts.frames[machine.own.expected] = OwnFrame()
        credit = self._current_credit = self._own_broadcasts.credit_for(len(data))
        # The signature stays empty until ``_send_gossip`` first sends the frame. An own frame needs no decoded form.
        unsigned = SignedFrame(data, signature=b"", topic_frame=None)
        self._apply(machine.publish(self._runtime.clock(), count, len(data), unsigned))
        self._current_credit = None
        credit.release()

    @property
    def waiting_bytes(self) -> int:
        """The total size of this node's broadcasts that are still queued for a neighbour."""
        return self._own_broadcasts.waiting_bytes

    @property
    def unconfirmed(self) -> range:
        """The numbers of this node's broadcasts that its neighbours may lack."""
        return range(self.first_unacked, self.machine.own.expected)

    @property
    def first_unacked(self) -> int:
        """The sequence number below which all of this node's broadcasts have been acknowledged by its neighbours."""
        return next(iter(self._own_broadcasts.frames), self.machine.own.expected)

    # -- messages from neighbours --------------------------------------------------------------------------------------

    def receive(self, outbox: Outbox, record_group: RecordGroup, credit_bytes: int, credit_window: CreditWindow) -> int:
        """Process a neighbour's records, each of which uses ``credit_bytes`` of flow control credit.

        Returns how many records are still being handled or forwarded. Their credit is released to ``credit_window``
        later.
        """
        sender = outbox.origin.node_id
        held = 0
        for payload in record_group.payloads:
            try:
                message = decode_tree(payload)
            except ProtocolViolation as violation:
                self._runtime.refuse(sender, violation)
                continue
            credit = self._current_credit = SharedCredit(credit_bytes, credit_window.release)
            if self.is_on and sender in self._nodes:
                self._receive(self._runtime.clock(), sender, message)
            self._current_credit = None
            is_still_held = credit.drop_first_reference()
            if is_still_held:
                held += 1
        return held

    def _receive(self, now: float, sender: str, message: TreeMessage | LeaveTree) -> None:
        if isinstance(message, LeaveTree):
            must_remove = self._overlay.left(now, sender)
            if must_remove:
                self._remove_neighbour(now, sender)
            return
        was_greeted = isinstance(message, Positions) and message.kind in GREETINGS
        must_add = self._overlay.greeted(now, sender) if was_greeted else self._overlay.heard(now, sender)
        if must_add:
            # One of the two nodes must begin the handshake.
            self._add_neighbour(now, sender, sends_greeting=not was_greeted)
        if sender not in self._neighbours:
            return
        if isinstance(message, Gossip):
            if not self._verify_or_postpone(message.frame, sender):
                return
            message.frame.data.arrived_at = now - self._runtime.socket_waits.link_frame_age_ms / 1000
        if self._is_dormant or self.machine.is_new:
            self._learn_when_broadcasts_began(now, message)
        self._apply(self.machine.receive(now, sender, message))

    def _verify_or_postpone(self, frame: BroadcastFrame, sender: str) -> bool:
        """Return whether the state machine may have a frame now. A duplicate passes, because the machine drops it."""
        if frame.first < self.machine.position_of(frame.origin, frame.incarnation):
            return True
        member = self._nodes.get(frame.origin)
        if member is None:
            # The publisher's certificate has not arrived yet. When it does, ``add_member`` requests the frame again.
            self._forwarders_of_unverified[frame.origin] = sender
            return False
        if not self.is_genuine(frame, member.certificate, sender):
            return False

        # The policy cannot authorize an agent that is not in the registry yet, so its frame is requested again too.
        data: SignedFrame = frame.data
        record_groups = data.topic_frame.record_groups if data.topic_frame is not None else ()
        origin = self._origin_of(frame.origin, frame.incarnation)
        must_wait = self._unregistered_senders.postpone(self._runtime.clock(), origin, record_groups)
        if must_wait:
            self._forwarders_of_unverified[frame.origin] = sender
        return not must_wait

    def is_genuine(self, frame: BroadcastFrame, certificate: bytes, sender: str) -> bool:
        """Check that a frame's publisher has signed it. If not, report the neighbour that has forwarded it."""
        data: SignedFrame = frame.data
        if self.signer.is_genuine(frame.origin, certificate, data.published, data.signature):
            return True
        reason = f"the peer forwarded a broadcast without a valid signature from {frame.origin}"
        self._runtime.refuse(sender, ProtocolViolation("forged_broadcast", reason))
        return False

    # -- effects -------------------------------------------------------------------------------------------------------

    def _apply(self, effects: Iterable[TreeEffect]) -> None:
        self._runtime.timers.wake()
        for effect in effects:
            if isinstance(effect, SendTo):
                if isinstance(effect.message, Gossip):
                    self._send_gossip(effect.neighbour, effect.message)
                else:
                    self._send_control(effect.neighbour, effect.message)
            elif isinstance(effect, DeliverBroadcast):
                # ``receive`` or ``publish`` has stored this frame's credit.
                if self._current_credit is not None:
                    self._deliver(effect.frame, self._current_credit)
            else:
                self._report_lost(effect)

    def _send_control(self, node_id: str, message: TreeMessage) -> None:
        neighbour = self._neighbours[node_id]
        if isinstance(message, Positions) and node_id in self._nodes_at_first_broadcast:
            message = Positions(NON_SKIPPING_EQUIVALENT.get(message.kind, message.kind), message.entries)
        neighbour.push(encode_tree(message), credit=None, own=None)

    def _send_gossip(self, node_id: str, message: Gossip) -> None:
        neighbour = self._neighbours[node_id]
        if self._last_gossip is not message:
            data: SignedFrame = message.frame.data
            if not data.signature:
                data.signature = self.signer.sign(data.published)
            self._last_gossip_bytes = encode_tree(message)
            self._last_gossip = message
        is_own = message.frame.origin == self._runtime.node_id
        own = self._own_broadcasts.frames.get(message.frame.first) if is_own else None
        neighbour.push(self._last_gossip_bytes, self._current_credit, own)

    def _deliver(self, frame: BroadcastFrame, credit: SharedCredit) -> None:
        """Deliver a frame to the local agents, and hold ``credit`` until they have handled the frame."""
        data: SignedFrame = frame.data
        if data.topic_frame is None:
            # Skip this node's own frames. The publishing code delivers them to the local agents.
            return
        topic_frame = data.topic_frame
        if topic_frame.agents_version:
            self._runtime.on_agents_version(frame.origin, frame.incarnation, topic_frame.agents_version, None)
        published = PublishedMessages(
            topic_frame.record_groups, frame.first, topic_frame.timestamp, frame.size, topic_frame.options
        )
        published.published_at = data.arrived_at
        origin = self._origin_of(frame.origin, frame.incarnation)
        credit_window = LocalDeliveryCredit(origin, credit, self._runtime.window_bytes // LARGE_BACKLOG_DIVISOR)
        unhandled_bytes = self._local_agents.deliver(BROADCAST_TOPIC, origin, published, credit_window)
        credit_window.hold_for(unhandled_bytes)

    def _report_lost(self, lost: LostBroadcasts) -> None:
        origin = self._origin_of(lost.origin, lost.incarnation)
        detail = "no peer still has the broadcasts buffered for retransmission"
        self._runtime.losses.record(
            LossCause.TOPIC_GAP, origin.id_prefix, lost.first, lost.count, detail=detail, from_node=lost.origin
        )
        self._local_agents.report_missed(BROADCAST_TOPIC, origin, lost.first, lost.count)

    def _origin_of(self, node_id: str, incarnation: int) -> Origin:
        if node_id in self._origins:
            known_incarnation, origin = self._origins[node_id]
            if known_incarnation == incarnation:
                return origin
        origin = Origin(node_id, id_prefix_of(node_id, incarnation, BROADCAST_TOPIC), None)
        self._origins[node_id] = incarnation, origin
        return origin

    # -- from dormant to active ----------------------------------------------------------------------------------------

    # A node must get all broadcasts since it joined, and should skip the earlier ones. Dormant nodes do not greet each
    # other, so the time of the handshake does not show which those are. For example:
    #
    # 1. A and B are members, and dormant. A broadcasts, lists B in ``_nodes_at_first_broadcast``, and greets it.
    # 2. Because B is listed, the greeting is STRANGER, never HELLO. So B skips nothing, and greets its own neighbours.
    # 3. C joins later, and is not listed. It is greeted with HELLO, and skips A's broadcast.

    def _learn_when_broadcasts_began(self, now: float, message: TreeMessage) -> None:
        """Let a dormant or new node conclude whether broadcasts began before or after it joined, and activate it."""
        if self._is_dormant and now >= self._new_until:
            # No neighbour has reported earlier broadcasts in time, so this node no longer counts as new.
            self.machine.mark_established()
        shows_broadcasts = not isinstance(message, Positions) or bool(message.entries)
        if not shows_broadcasts:
            return
        is_from_established_node = isinstance(message, Positions) and message.kind in SKIPPING_KINDS
        if is_from_established_node and self.machine.is_new:
            self._activate_as_latecomer()
        elif self._is_dormant:
            self._activate_at_first_broadcast(now)

    def _activate_as_latecomer(self) -> None:
        """Activate a node that has joined after broadcasting began, and so owes nobody the earlier broadcasts."""
        self._is_dormant = False
        # The node may be active already, if it has mistaken a broadcast, such as its own, for the mesh's first.
        self._nodes_at_first_broadcast.clear()

    def _activate_at_first_broadcast(self, now: float) -> None:
        """Connect to the neighbours, because broadcasting has begun. All current members must get every broadcast."""
        self._is_dormant = False
        self._nodes_at_first_broadcast = dict.fromkeys(self._nodes)
        self._reconcile_neighbours(now)

    # -- members of the mesh -------------------------------------------------------------------------------------------

    def add_member(self, node_id: str, incarnation: int, certificate: bytes, *, is_client: bool) -> None:
        """Add or update a node, because its node record has arrived."""
        before = self._nodes.get(node_id)
        now = self._runtime.clock()
        if before is not None and before.incarnation != incarnation:
            self._nodes_at_first_broadcast.pop(node_id, None)
            self._give_up(now, node_id)
        if self._nodes_at_first_broadcast and node_id not in self._nodes_at_first_broadcast:
            # The member joined after broadcasting began, so the handshake must tell it to skip the earlier broadcasts.
            # The state machine sends such a handshake only once it is established.
            self.machine.mark_established()
        self._nodes[node_id] = _MeshNode(incarnation, certificate, is_client)
        self._rings.add(node_id)
        self._overlay.changed(now)
        sender = self._forwarders_of_unverified.pop(node_id, "")
        if sender in self._neighbours:
            # Repeating the handshake makes the neighbour resend the broadcasts that could not be verified before.
            self._add_neighbour(now, sender, sends_greeting=True)

    def member_away(self, node_id: str) -> None:
        """Remove a node from the trees, because it has died or left the mesh."""
        now = self._runtime.clock()
        self._rings.discard(node_id)
        self._give_up(now, node_id)
        self._overlay.changed(now)

    def forget_member(self, node_id: str) -> None:
        """Forget a node that is permanently gone."""
        self.member_away(node_id)
        self._nodes.pop(node_id, None)
        self._nodes_at_first_broadcast.pop(node_id, None)
        self._origins.pop(node_id, None)
        self._apply(self.machine.forget(node_id))

    def _may_be_neighbour(self, node_id: str) -> bool:
        member = self._nodes.get(node_id)
        return member is not None and not member.is_client

    # -- on in a wide mesh, off in a small one -------------------------------------------------------------------------

    def turn_on(self, positions: Iterable[tuple[str, int, int]]) -> None:
        """Switch broadcasts from PUB/SUB to the trees.

        ``positions`` says where to continue for each peer, as (node id, incarnation, next expected message number).
        """
        self.is_on = True
        # Tick after all input, because any frame may acknowledge broadcasts or give a neighbour room.
        self._runtime.timers.add(self.tick)
        for node_id, incarnation, position in positions:
            self.machine.adopt(node_id, incarnation, position)
        knows_of_broadcasts = bool(self.machine.trees.positions())
        self._is_dormant = not knows_of_broadcasts
        self._new_until = self._runtime.clock() + self._runtime.with_min_wait(GREETING_WAIT_S * self._timeout_scale)
        self._overlay.changed(self._runtime.clock())

    def act_as_client(self) -> None:
        """Mark this node as a client, which connects to its neighbours even before any node has broadcast.

        Other nodes never choose a client as a neighbour, so a client cannot wait to be contacted.
        """
        self._is_client = True

    def turn_off(self) -> None:
        """Switch broadcasts from the trees back to PUB/SUB, because the mesh has become small."""
        self.is_on = False
        self._runtime.timers.add(self.tick, groups=TimerGroup.RARE)
        now = self._runtime.clock()
        for node_id in list(self._neighbours):
            self._neighbours[node_id].send_leave()
            self._give_up(now, node_id)
        self._own_broadcasts.clear()

    def leave(self) -> None:
        """Stop taking part in the trees, because the node is shutting down. Queued messages are still sent."""
        self.is_on = False

    def position_of(self, node_id: str, incarnation: int) -> int | None:
        """Return the next broadcast number expected from a node's incarnation, or None if no broadcast has arrived."""
        return self.machine.position_of(node_id, incarnation) or None

    # -- neighbours ----------------------------------------------------------------------------------------------------

    @property
    def neighbours(self) -> tuple[str, ...]:
        return tuple(self._neighbours)

    def greet_again(self, node_id: str) -> None:
        """Repeat the handshake after a session reset, so that the neighbour adds this node to its trees again."""
        neighbour = self._neighbours.get(node_id)
        if neighbour is not None and not neighbour.is_closed:
            self._add_neighbour(self._runtime.clock(), node_id, sends_greeting=True)

    def _add_neighbour(self, now: float, node_id: str, *, sends_greeting: bool) -> None:
        self._drop_link(node_id)
        self._neighbours[node_id] = NeighbourLink(self._runtime, self._links.link_to_node(node_id))
        self._apply(self.machine.add(now, node_id, is_greeting=sends_greeting))

    def _give_up(self, now: float, node_id: str) -> None:
        """Treat the connection to a node as lost. The overlay tries the node again later."""
        was_neighbour = self._overlay.down(now, node_id)
        if was_neighbour:
            self._remove_neighbour(now, node_id)

    def _remove_neighbour(self, now: float, node_id: str) -> None:
        self._drop_link(node_id)
        self._apply(self.machine.remove(now, node_id))

    def _drop_link(self, node_id: str) -> None:
        neighbour = self._neighbours.pop(node_id, None)
        if neighbour is not None:
            neighbour.clear()
            self._own_broadcasts.stop_waiting_for(neighbour.link)

    def _reconcile_neighbours(self, now: float) -> None:
        """Add and remove neighbours until they are those that the overlay has chosen."""
        changes = self._overlay.reconcile(now, self._runtime.timers.slowdown)
        for node_id in changes.leave:
            self._neighbours[node_id].send_leave()
        for node_id in changes.drop:
            self._remove_neighbour(now, node_id)
        for node_id in changes.greet:
            self._add_neighbour(now, node_id, sends_greeting=True)

    # -- time ----------------------------------------------------------------------------------------------------------

    def tick(self, now: float) -> float:
        """Handle timeouts, and replace neighbours that have failed. Returns when to call this again."""
        due = self.machine.next_deadline()
        if due is not None and due <= now:
            self._apply(self.machine.handle_timeout(now))
        if not self.is_on:
            return earliest(self.machine.next_deadline())
        for node_id, neighbour in list(self._neighbours.items()):
            self._check_neighbour(now, node_id, neighbour)
        due = self._neighbours_due()
        if due is not None and due <= now:
            self._reconcile_neighbours(now)
        self._own_broadcasts.remove_acked()
        if any(neighbour.needs_checks for neighbour in self._neighbours.values()):
            return now
        return earliest(self.machine.next_deadline(), self._neighbours_due())

    def _neighbours_due(self) -> float | None:
        return self._overlay.next_deadline() if self._is_client or not self._is_dormant else None

    def _check_neighbour(self, now: float, node_id: str, neighbour: NeighbourLink) -> None:
        """Drop the neighbour if it is unreachable. Pause sending if it is too slow, and resume when it recovers."""
        # ``try_s`` is the overlay's current timeout for reaching a neighbour.
        if neighbour.is_closed or neighbour.measure_outage_s(now) > self._overlay.try_s * self._runtime.timers.slowdown:
            self._give_up(now, node_id)
        elif neighbour.is_lagging(now):
            self._pause_neighbour(node_id, neighbour)
        elif neighbour.is_paused and neighbour.has_room:
            neighbour.is_paused = False
            self._apply(self.machine.resume(node_id))

    def _pause_neighbour(self, node_id: str, neighbour: NeighbourLink) -> None:
        """Stop sending to a neighbour that accepts nothing, so that publishers need not wait for it."""
        neighbour.is_paused = True
        neighbour.clear()
        self._own_broadcasts.stop_waiting_for(neighbour.link)
        self.machine.pause(node_id)

        prefix = self._origin_of(self._runtime.node_id, self._runtime.incarnation).id_prefix
        detail = (
            "the node accepted no broadcasts for 5 s, so senders stopped waiting for it; that node counts the "
            "broadcasts that it misses"
        )
        position = self.machine.own.expected
        self._runtime.losses.record(
            LossCause.LAGGING_SUBSCRIBER, prefix, position, detail=detail, to_node=node_id, warns=False
        )
        logger.warning("node %s is not accepting broadcasts; continuing without waiting for it", node_id)


# -- the credit of a frame that is passed on ---------------------------------------------------------------------------


class SharedCredit:
    """The flow control credit of one record, with a reference count.

    The sender gets the credit back when the count reaches zero, so slow forwarding slows the sender down. The code that
    creates this object holds the first reference.

    For example, ``receive`` creates the credit (1). The frame is queued for a neighbour (2), and waits for a local
    agent (3). ``receive`` returns (2), the frame is sent (1), and the agent finishes (0).
    """

    __slots__ = ("_references", "_release", "_size")

    def __init__(self, size: int, release: Callable[[int], None]) -> None:
        self._size = size
        self._release = release
        self._references = 1

    def hold(self) -> None:
        self._references += 1

    def release(self) -> None:
        """Drop one reference, and return the credit to the sender if that was the last."""
        self._references -= 1
        if not self._references:
            self._release(self._size)

    def drop_first_reference(self) -> bool:
        """Drop the reference that this object was created with, and return whether other references remain.

        This method never gives the credit back to the sender. The caller must do so if the result is False.
        """
        self._references -= 1
        return self._references > 0


class LocalDeliveryCredit:
    """Withholds a frame's flow control credit from the sender until all local agents have handled the frame.

    It is a ``GroupSource`` (see ``slow_consumers.py``). So it also says whether an agent is merely behind
    (``needs_throttle``), or stalled (``is_stalled_by``). The ``ConsumerCredit`` of those methods is that agent's share.
    """

    __slots__ = ("_frame_credit", "_held_bytes", "_is_held", "_large_backlog_bytes", "origin")
    # This tells the detector of slow consumers that withholding this credit stalls other nodes too.
    serves_other_nodes = True

    def __init__(self, origin: Origin, credit: SharedCredit, large_backlog_bytes: int) -> None:
        self.origin = origin
        self._large_backlog_bytes = large_backlog_bytes
        self._frame_credit = credit
        self._held_bytes = 0
        self._is_held = False

    def hold_for(self, held_bytes: int) -> None:
        """Record how many bytes the agents have yet to handle, and withhold the sender's credit while any remain."""
        # If an agent has called ``release`` during the delivery, the count is negative until now.
        self._held_bytes += held_bytes
        if self._held_bytes > 0:
            self._is_held = True
            self._frame_credit.hold()

    def release(self, size: int) -> None:
        """Record that an agent has handled ``size`` bytes. Release the credit once all agents have finished."""
        self._held_bytes -= size
        if self._is_held and self._held_bytes <= 0:
            self._is_held = False
            self._frame_credit.release()

    def needs_throttle(self, credit: ConsumerCredit, now: float) -> bool:
        """Whether the agent has a large backlog, and has finished no whole frame for ``BEHIND_S``."""
        consumer = credit.consumer
        return consumer.held_bytes >= self._large_backlog_bytes and now - consumer.oldest_credit_since >= BEHIND_S

    def is_stalled_by(self, credit: ConsumerCredit, now: float, wait_s: float) -> bool:
        """Whether the agent that holds ``credit`` has a large backlog, and has made no progress for ``wait_s``."""
        return credit.consumer.held_bytes >= self._large_backlog_bytes and now - credit.consumer.progress_at >= wait_s


# -- broadcasts of this node, until its neighbours have them: for receipts and for backpressure ------------------------

# Publishers wait once this many frames are unacknowledged.
MAX_UNACKED_FRAMES: Final = 512


class OwnFrame(Struct, eq=False):
    """Tracks which neighbours have yet to acknowledge a frame that this node has broadcast."""

    _queued_link_count: int = 0
    # These links have sent the frame and await an acknowledgement. Each value is the record number on that link.
    _awaiting_ack: dict[Outbox, int] = {}
    # The node has stopped waiting for these links. A late acknowledgement on one still sets ``_has_any_ack``.
    _given_up: dict[Outbox, int] = {}
    _has_any_ack: bool = False

    def on_queued(self) -> None:
        """Count one more link that will send the frame."""
        self._queued_link_count += 1

    def on_sent(self, link: Outbox, record_number: int) -> None:
        self._queued_link_count -= 1
        self._awaiting_ack[link] = record_number

    def on_dropped(self) -> None:
        self._queued_link_count -= 1

    def stop_waiting_for(self, link: Outbox) -> None:
        """Stop waiting for an acknowledgement on ``link``."""
        if link in self._awaiting_ack:
            self._given_up[link] = self._awaiting_ack.pop(link)

    def check_acked(self) -> bool:
        """Whether a neighbour has the frame, and no other acknowledgement is expected."""
        for link, number in list(self._awaiting_ack.items()):
            is_acknowledged = link.is_acknowledged(number)
            if is_acknowledged:
                self._has_any_ack = True
            if is_acknowledged or link.closed is not None:
                del self._awaiting_ack[link]
        if not self._has_any_ack:
            self._has_any_ack = any(link.is_acknowledged(number) for link, number in self._given_up.items())
        return self._has_any_ack and not self._awaiting_ack and not self._queued_link_count


class OwnBroadcasts:
    """Tracks the frames that this node has broadcast, until its neighbours acknowledge them."""

    def __init__(self, window_bytes: int, on_progress: Callable[[], None]) -> None:
        self._window_bytes = window_bytes
        self._on_progress = on_progress
        # The frames are keyed by the number of their first message, oldest first.
        self.frames: dict[int, OwnFrame] = {}
        self._held_bytes = 0

    def credit_for(self, size: int) -> SharedCredit:
        """Count ``size`` bytes in ``waiting_bytes`` until the returned credit is fully released."""
        self._held_bytes += size
        return SharedCredit(size, self._release)

    def _release(self, size: int) -> None:
        self._held_bytes -= size
        self._on_progress()

    @property
    def waiting_bytes(self) -> int:
        """The number of bytes that are queued for neighbours. Publishers wait while this value is too high.

        Publishers must also wait once ``MAX_UNACKED_FRAMES`` frames are unacknowledged. In that case, the value is the
        size of the whole flow control window.
        """
        return self._held_bytes if len(self.frames) < MAX_UNACKED_FRAMES else self._window_bytes

    def stop_waiting_for(self, link: Outbox) -> None:
        """Stop waiting for acknowledgements on ``link``, because the neighbour is gone or stalled."""
        for frame in self.frames.values():
            frame.stop_waiting_for(link)

    def remove_acked(self) -> None:
        """Remove the frames that have been acknowledged."""
        acked = list(takewhile(lambda first: self.frames[first].check_acked(), self.frames))
        for first in acked:
            del self.frames[first]
        if acked:
            self._on_progress()

    def clear(self) -> None:
        """Forget all frames, without waiting for their acknowledgements."""
        self.frames.clear()
        self._on_progress()


# -- one neighbour -----------------------------------------------------------------------------------------------------


class _QueuedPayload(NamedTuple):
    payload: bytes
    credit: SharedCredit | None
    own: OwnFrame | None

    def on_sent(self, link: Outbox, record_number: int) -> None:
        if self.credit is not None:
            self.credit.release()
        if self.own is not None:
            self.own.on_sent(link, record_number)

    def on_dropped(self) -> None:
        if self.credit is not None:
            self.credit.release()
        if self.own is not None:
            self.own.on_dropped()


class NeighbourLink:
    """Sends messages to one neighbour in order, and queues them while the link's send window is full."""

    def __init__(self, runtime: NodeRuntime, link: Link) -> None:
        self.link = link
        # This is set while the neighbour accepts no messages.
        self.is_paused = False
        self._runtime = runtime
        self._route = Route(link, Kind.TREE, to_agent=0, from_agent=0, message_type=0, priority=0, ttl_ms=0)
        self._queue: deque[_QueuedPayload] = deque()
        self._is_sending_queue = False
        self._progress_at = runtime.clock()
        self._outage_began_at: float | None = None

    def push(self, payload: bytes, credit: SharedCredit | None, own: OwnFrame | None) -> None:
        """Send a message now if possible, or else add it to the queue.

        ``credit`` is held while the message is queued. ``own`` tracks the frame if this node has broadcast it.
        """
        if own is not None:
            own.on_queued()
        link = self.link
        is_idle = not self._queue and not self._is_sending_queue
        if is_idle and len(payload) <= INLINE_BYTES and link.budget > 0:
            number = link.append(self._route, payload)
            if own is not None:
                own.on_sent(link, number)
            return
        if not self._queue:
            self._progress_at = self._runtime.clock()
        if credit is not None:
            credit.hold()
        self._queue.append(_QueuedPayload(payload, credit, own))
        if not self._is_sending_queue:
            self._is_sending_queue = True
            self._runtime.tasks.spawn(self._send_queue())

    def send_leave(self) -> None:
        """Tell the node that it is no longer this node's neighbour."""
        self.push(encode_tree(LeaveTree()), credit=None, own=None)

    async def _send_queue(self) -> None:
        try:
            while self._queue:
                waiting = self._queue[0]
                number = await self._send(waiting.payload)
                self._progress_at = self._runtime.clock()
                # The queue may have been cleared during the send.
                if self._queue and self._queue[0] is waiting:
                    self._queue.popleft()
                    waiting.on_sent(self.link, number)
        except PeerLost:
            # The session has ended. ``BroadcastTrees`` notices that through ``is_closed``.
            self.clear()
        finally:
            self._is_sending_queue = False

    async def _send(self, payload: bytes) -> int:
        if len(payload) > INLINE_BYTES:
            return await self.link.send_large(self._route, payload)
        await self.link.wait_for_room(len(payload))
        return self.link.append(self._route, payload)

    def clear(self) -> None:
        """Drop all queued messages."""
        queue = self._queue
        self._queue = deque()
        for waiting in queue:
            waiting.on_dropped()

    @property
    def is_closed(self) -> bool:
        """Whether the link's session has ended, in which case the last messages may have been lost."""
        return self.link.closed is not None

    @property
    def needs_checks(self) -> bool:
        """Whether the neighbour needs periodic checks, because it may be lagging or unreachable."""
        return self._is_sending_queue or self.is_paused or self.link.connection.is_reconnecting

    def is_lagging(self, now: float) -> bool:
        """Whether the queued messages have made no progress for ``LAG_LIMIT_S``."""
        is_waiting = self._is_sending_queue and not self.is_paused
        return is_waiting and now - self._progress_at > self._runtime.with_min_wait(LAG_LIMIT_S)

    @property
    def has_room(self) -> bool:
        """Whether a message can be sent immediately, without being queued."""
        return not self._is_sending_queue and self.link.budget > 0

    def measure_outage_s(self, now: float) -> float:
        """Return how many seconds the link has spent reconnecting, or 0 if the link is not reconnecting."""
        if not self.link.connection.is_reconnecting:
            self._outage_began_at = None
            return 0.0
        if self._outage_began_at is None:
            self._outage_began_at = now
        return now - self._outage_began_at
