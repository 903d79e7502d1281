"""Finds out whether peers can dial this node, and carries out the decisions of ``RelaySelector``.

A node behind a NAT or a firewall can dial others, but they cannot dial it. Such a node keeps a connection, the
*tunnel*, open to a reachable member, its *relay*. It lists that relay in its record (``via``), and peers connect there.

A node has consecutive ports. The first is for handshakes, and the second is the control port, to which a *route* leads.
A relay's ``offset`` is the distance from its first port to the one for relayed connections.

This runs on the control thread. See docs/design/21-relays.md, and ``dial_back.py`` for the peers' side.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, NamedTuple

from msgspec import Struct

from zmesh.base.config import PORTS_PER_NODE
from zmesh.base.incidents import IncidentKind
from zmesh.base.model import now_ms
from zmesh.base.process.timers import earliest
from zmesh.base.records import Contact, NodeRecord, RelayAddress, contact_of
from zmesh.errors import ProtocolViolation
from zmesh.node.control.context import ControlContext
from zmesh.node.control.dial_back import relaying
from zmesh.node.control.handshake.client import HandshakeClient
from zmesh.node.control.handshake.sockets import HandshakeSockets
from zmesh.node.control.membership import MembershipDriver
from zmesh.node.control.routes import CONTROL_PORT_OFFSET
from zmesh.registry.discovery.addresses import usable_addresses
from zmesh.registry.protocol.codec import decode_answer
from zmesh.registry.protocol.handshake import DialBack, PathReport, RelayQuestion, Welcome
from zmesh.registry.protocol.messages import MAX_PAUSE
from zmesh.registry.protocol.relay_selection import (
    AnnounceRelays,
    AskPeer,
    CloseTunnel,
    OpenTunnel,
    PeerCannotDial,
    Reconnect,
    RelayEffect,
    RelaySelector,
)
from zmesh.transport.relay.thread import RelayThread, TunnelState

# After a handshake, a peer should connect back within this time. Otherwise, this node may be unreachable.
SILENT_S: Final = 0.5
# This replaces ``SILENT_S`` if the handshake suggests that this node is behind a NAT.
BEHIND_NAT_S: Final = 0.1
# A request to a peer, such as a request to dial back, waits this long for its answer and for its connection.
ANSWER_TIMEOUT_S: Final = 10.0
CONNECT_TIMEOUT_S: Final = 2.0
# If a request cannot be sent because there is no route to the peer, it is retried at this interval.
NO_ROUTE_RETRY_S: Final = 0.1
# When a member of a large mesh takes a relay, the nodes that use that member ask the relay for a test connection. To
# spread the load, each first waits a random time of up to ``SPREAD_S`` times the number of members.
SPREAD_S: Final = 0.02
# For this long after its machine has changed networks, a node behind a NAT chooses a relay without first testing
# whether it needs one.
AFTER_MOVE_S: Final = 30.0
# This node waits for at most this many peers to connect back after a handshake.
MAX_WATCHED: Final = 64
# At most this many ``PathReport`` messages are in flight. Extra ones are dropped, which is safe because nodes repeat
# their reports.
MAX_REPORTS: Final = 16


class ExpectedPeer(NamedTuple):
    """A peer that should connect to this node by ``deadline``. Anything heard from it since ``since_ms`` counts."""

    deadline: float
    since_ms: int
    contact: Contact


class NatTraversal:
    """Makes sure that peers can connect to this node, through a relay if necessary.

    If a peer answers a handshake but never connects back, a NAT or firewall may be blocking connections to this node.
    This class detects such peers. ``RelaySelector`` decides what to do about them, and this class does the I/O, such as
    opening a tunnel to a relay.

    The detection has three steps. ``welcomed`` puts a peer that has answered into ``watched``. If that peer is still
    silent at its deadline, ``handle_timeout`` tells the selector. The selector may then have this node send a
    *question*: a handshake that asks the peer to dial back, or to act as a relay.

    Where that test would probably fail, the node takes a relay early. The section "shortcuts" has those cases.
    """

    def __init__(
        self,
        context: ControlContext,
        membership: MembershipDriver,
        handshakes: HandshakeClient,
        thread: RelayThread,
        announce: Callable[[tuple[RelayAddress, ...]], None],
    ) -> None:
        """Start without relays. ``announce`` tells the mesh which relays this node uses."""
        self._membership = membership
        self._handshakes = handshakes
        self._relay_thread = thread
        self._announce = announce
        self._links = context.links
        self._settings = context.settings
        self._incidents = context.incidents
        self._random = context.random
        self._clock = context.clock
        # An overloaded node could mistake its own delays for a firewall. While this thread runs late, ``defers(step)``
        # therefore mostly says to skip a step: "ask" (request a dial-back) or "relay" (take a relay).
        self._lateness = context.lateness
        # The selector ``is_active`` while this node has a relay, or knows of a peer that cannot dial it.
        self._selector = RelaySelector(context.identity.node_id, context.settings.timeout_scale)
        self.questions = QuestionSender(context, handshakes)
        # These peers should contact this node soon.
        self.watched: dict[str, ExpectedPeer] = {}
        # A peer that misses its deadline moves here. ``reconcile`` keeps testing it, unless it is a member.
        self._overdue: dict[str, ExpectedPeer] = {}
        # Each of these three fields serves one of the shortcuts.
        self._joined_through = ""
        self._moved_until = 0.0
        self._sibling_relay_offsets: dict[str, int] = {}
        # A test connection from each of these relays has already been scheduled.
        self.known_relays: set[str] = set()

    def awaited(self) -> set[str]:
        """Return the ids of the relays that this node is connecting to for the first time. This is thread-safe."""
        return self._selector.awaited(self._clock())

    # -- detecting peers that do not connect back ----------------------------------------------------------------------

    def welcomed(self, welcome: Welcome) -> None:
        """Handle a peer's answer to a handshake, and start waiting for the peer to dial back."""
        contact = welcome.contact
        own = self._membership.record
        view = self._membership.view
        self._open_tunnel_if_sibling_relay(contact)
        if contact.machine == own.machine or len(self.watched) >= MAX_WATCHED:
            return
        is_member = contact.node_id in view.members
        if is_member and contact.node_id not in view.neighbours(own.node_id):
            # This peer is not expected to send heartbeats to this node, so its silence would prove nothing.
            return
        # If the peer saw this node at an address that is not one of its own, a NAT has translated the address.
        is_behind_nat = bool(welcome.seen_at) and welcome.seen_at not in own.hosts and not own.via
        wait_s = (BEHIND_NAT_S if is_behind_nat else SILENT_S) * self._settings.timeout_scale
        if is_member:
            # A member connects with its next heartbeat, so wait for that too. A large mesh may skip some heartbeats.
            beats = 1 if view.is_small_mesh or is_behind_nat else 1 + MAX_PAUSE
            wait_s += beats * self._membership.machine.interval_s
        self.watched.setdefault(contact.node_id, ExpectedPeer(self._clock() + wait_s, now_ms(), contact))
        if is_behind_nat:
            self._take_relay_early(contact)

    def next_deadline(self) -> float | None:
        questions = self.questions
        if not (self.watched or questions.pending):
            return None
        return earliest(
            *(peer.deadline for peer in self.watched.values()), *map(questions.deadline_of, questions.pending)
        )

    def handle_timeout(self) -> None:
        """Act on the peers that have not connected back in time, and send or expire the open questions."""
        now = self._clock()
        for node_id, peer in list(self.watched.items()):
            if peer.deadline > now:
                continue
            del self.watched[node_id]
            is_heard = self._membership.heard_ms.get(node_id, 0) >= peer.since_ms
            if not is_heard:
                self._handle_silence(now, node_id, peer)
        if self.questions.pending:
            self.questions.handle_timeout(now)

    def _handle_silence(self, now: float, node_id: str, peer: ExpectedPeer) -> None:
        """Handle a peer that has not connected back by its deadline: wait longer, or test whether it can."""
        if node_id == self._joined_through:
            # The peer may decline to be a relay, so the usual test runs as well.
            self._joined_through = ""
            self._perform(self._selector.ask_for_first_relay(now, peer.contact))
            self._test_overdue_peer(now, node_id, peer)
        elif self._links.is_shaking_hands(node_id) or self._lateness.defers("ask"):
            # One of the two nodes is slow, which explains the silence. A test would add to its work.
            deadline = now + 2 * SILENT_S * self._settings.timeout_scale
            self.watched[node_id] = ExpectedPeer(deadline, peer.since_ms, peer.contact)
        else:
            self._test_overdue_peer(now, node_id, peer)

    def _test_overdue_peer(self, now: float, node_id: str, peer: ExpectedPeer) -> None:
        if node_id in self._overdue or len(self._overdue) < MAX_WATCHED:
            self._overdue[node_id] = peer
        self._perform(self._selector.suspect_unreachable(now, peer.contact))

    def reconcile(self, now: float) -> bool:
        """Update the choice of relays. If a peer's heartbeats are overdue, test whether it can dial this node.

        Returns True if this method should be called again in a second.
        """
        protocol = self._membership.machine
        own = self._membership.record
        for contact in protocol.silent_for(SILENT_S * self._settings.timeout_scale + protocol.interval_s):
            if contact.machine != own.machine and self._links.connected_route(contact.node_id) is not None:
                self._test_unless_late(now, contact)

        # Keep testing the silent peers that are not members, until they are heard, join, or are forgotten.
        members = protocol.view.members
        for node_id, peer in list(self._overdue.items()):
            is_heard = self._membership.heard_ms.get(node_id, 0) >= peer.since_ms
            if is_heard or node_id in members or node_id not in self._membership.strangers:
                del self._overdue[node_id]
            elif self._links.connected_route(node_id) is not None or self._selector.is_active:
                self._test_unless_late(now, peer.contact)
        if self._selector.is_active:
            # A node that is alone passes no members, so that the selector does not drop its relays as unused.
            self._perform(self._selector.reconcile(now, members if len(members) > 1 else (), self._relay_candidates()))

        # End the incidents about peers that have connected by now, or are gone.
        for node_id in self._incidents.sources(IncidentKind.NOT_DIALLED):
            is_gone = node_id not in members and self._links.connected_route(node_id) is None
            if is_gone or self._was_heard_recently(node_id):
                self._incidents.end(IncidentKind.NOT_DIALLED, source=node_id)
        return self._selector.is_active

    def _test_unless_late(self, now: float, contact: Contact) -> None:
        if not self._lateness.defers("ask"):
            self._perform(self._selector.suspect_unreachable(now, contact))

    def _was_heard_recently(self, node_id: str) -> bool:
        """Whether the node was heard within the last two heartbeat intervals plus one second."""
        silent_ms = now_ms() - self._membership.heard_ms.get(node_id, 0)
        interval_ms = 1000 * self._membership.machine.interval_s
        return silent_ms < 2 * interval_ms + 1000

    def _relay_candidates(self) -> Iterator[Contact]:
        """Yield the members on other machines that offer to be a relay."""
        own_machine = self._membership.record.machine
        return (contact_of(record) for record in relaying(self._membership) if record.machine != own_machine)

    # -- shortcuts -----------------------------------------------------------------------------------------------------
    #
    # 1. This node joins from behind a NAT. If the peer that has answered (``_joined_through``) stays silent, it is
    #    asked to be the relay.
    # 2. This node has just moved behind a NAT. Until ``_moved_until``, it asks the first willing peer that answers.
    # 3. A *sibling*, another node of this machine, lists a relay. This node is on the same network, and needs it too.

    def _take_relay_early(self, contact: Contact) -> None:
        """Choose ``contact`` as a relay if this node is joining the mesh or has just changed networks.

        This is called only behind a NAT. Peers probably cannot dial this node there, so testing that would waste time.
        """
        is_joining = len(self._membership.view) == 1
        if not (is_joining or self._clock() < self._moved_until):
            return
        if not set(self._membership.record.hosts) <= set(usable_addresses()):
            # This node advertises an external address, which suggests port forwarding. It might not need a relay.
            return
        if is_joining:
            self._joined_through = contact.node_id
        elif any(record.node_id == contact.node_id for record in relaying(self._membership)):
            self._moved_until = 0.0
            self._perform(self._selector.ask_for_first_relay(self._clock(), contact))

    def record_received(self, record: NodeRecord) -> None:
        """For each relay that another member uses, decide whether this node should use or test that relay."""
        view = self._membership.view
        own = self._membership.record
        talks_to_member = self._membership.uses(record.node_id)
        for via in record.via:
            relay = view.members.get(via.relay)
            if relay is None:
                continue
            if relay.contact.machine == own.machine:
                # The relay runs on this machine, and is reachable if another machine uses it. A client node then uses
                # it too, because the client's own ports are often firewalled.
                if own.client and record.machine != own.machine:
                    self._perform(self._selector.ask_for_first_relay(self._clock(), relay.contact))
            elif record.machine == own.machine and not own.via:
                self._ask_for_sibling_relay(via, relay.contact)
            elif not view.is_small_mesh and via.relay not in self.known_relays and talks_to_member:
                # Schedule a check that the relay can dial this node. Heartbeats might not reveal a broken path, because
                # in a large mesh most pairs of nodes exchange none.
                self.known_relays.add(via.relay)
                due = self._clock() + self._random.uniform(0.0, SPREAD_S * len(view))
                self.watched[via.relay] = ExpectedPeer(due, now_ms(), relay.contact)

    def _ask_for_sibling_relay(self, via: RelayAddress, relay: Contact) -> None:
        """Ask a sibling's relay to serve this node too. If the relay is not connected yet, that starts a handshake."""
        self._sibling_relay_offsets[via.relay] = via.offset
        self._perform(self._selector.ask_for_first_relay(self._clock(), relay))

    def _open_tunnel_if_sibling_relay(self, contact: Contact) -> None:
        """Open the tunnel as soon as a sibling's relay answers a handshake, because its port is already known."""
        offset = self._sibling_relay_offsets.pop(contact.node_id, 0)
        route = self._links.route_of(contact.node_id)
        if offset and route is not None and not route.path.relay:
            self._perform(self._selector.open_first_tunnel(self._clock(), contact, offset))

    # -- other events --------------------------------------------------------------------------------------------------

    def tunnel_changed(self, relay: str, state: TunnelState) -> None:
        is_up = state.is_up
        is_busy = state.is_busy
        failure = state.failure
        self._perform(
            self._selector.tunnel_changed(self._clock(), relay, is_up=is_up, is_busy=is_busy, failure=failure)
        )

    def revoked(self, node_id: str) -> None:
        self._perform(self._selector.revoked(node_id))

    def reset(self, *, has_moved: bool) -> None:
        """Restart relay selection, because this node has a new incarnation, or has changed networks (``has_moved``)."""
        self.known_relays.clear()
        if has_moved:
            self._moved_until = self._clock() + AFTER_MOVE_S
        self.questions.abandon_all()
        effects: list[RelayEffect] = [Reconnect()] if has_moved else []
        effects += self._selector.reset(self._clock())
        self._perform(effects)

    def close(self) -> None:
        self.questions.close()

    # -- requests of other parts ---------------------------------------------------------------------------------------

    def ask_to_dial(self, node_id: str, done: Callable[[DialBack | None], None]) -> None:
        """Ask a member to dial this node, and call ``done`` with the result.

        The result is None if the member does not reply.
        """

        def answered(welcome: Welcome | None, _is_direct: bool) -> None:
            done(welcome.dial_back if welcome else None)

        member = self._membership.view.members.get(node_id)
        if member is None:
            done(None)
        else:
            self.questions.ask(member.contact, RelayQuestion.DIAL_BACK, answered)

    def send_report(self, to: Contact, report: PathReport) -> None:
        """Send a report that one node cannot dial another.

        ``to`` is either ``report.target``, or an intermediary that will forward the report there.
        """
        if sum(1 for question in self.questions.pending if question.report is not None) < MAX_REPORTS:
            self.questions.ask(to, RelayQuestion.REPORT, lambda _welcome, _is_direct: None, report)

    def report_received(self, report: PathReport) -> None:
        """Choose a relay, because a peer has reported that it cannot dial this node."""
        if not self._lateness.defers("relay"):
            self._perform(self._selector.path_report_received(self._clock(), report.caller, report.answer))

    def presume_undialled(self, contact: Contact, relays: tuple[Contact, ...]) -> None:
        """Choose a relay on the assumption that ``contact`` cannot dial this node."""
        self._perform(self._selector.presume_cannot_dial(self._clock(), contact, relays))

    # -- effects -------------------------------------------------------------------------------------------------------

    def _perform(self, effects: list[RelayEffect]) -> None:
        for effect in effects:
            match effect:
                case AskPeer(contact, kind):
                    self.questions.ask(contact, kind, partial(self._forward_answer, contact.node_id))
                case OpenTunnel(relay, offset):
                    self._relay_thread.open_tunnel(relay, offset, self._membership.record.incarnation)
                case CloseTunnel(relay):
                    self._relay_thread.close_tunnel(relay)
                case Reconnect():
                    self._reconnect(effect)
                case AnnounceRelays(via):
                    self._announce_relays(via)
                case PeerCannotDial():
                    self._report_not_dialled(effect)

    def _forward_answer(self, node_id: str, welcome: Welcome | None, is_direct: bool) -> None:
        """Pass a peer's answer to the selector. A failed dial-back is ignored while this thread's timers are late."""
        if welcome is None or welcome.dial_back is None:
            self._selector.unanswered(node_id)
            return
        if welcome.dial_back.failure and self._lateness.defers("relay"):
            self._selector.unanswered(node_id)
        else:
            self._perform(
                self._selector.answered(self._clock(), welcome.contact, welcome.dial_back, is_direct=is_direct)
            )

    def _announce_relays(self, via: tuple[RelayAddress, ...]) -> None:
        self._announce(via)
        if via:
            # Let the relay submit the changed record, in case this node cannot reach the members that decide on
            # membership changes.
            self._membership.propose_through(via[-1].relay)
        # Peers that are not members get no membership updates, so tell them about the relays directly.
        for peer in list(self._overdue.values()):
            self._handshakes.introduce(peer.contact)

    def _reconnect(self, effect: Reconnect) -> None:
        if effect.restarts_handshakes:
            self._handshakes.reset()
        # Replace all connections. ``is_hidden`` means that this node depends on relays.
        self._membership.reconnect(is_hidden=self._selector.is_active)

    # -- the incident --------------------------------------------------------------------------------------------------

    def _report_not_dialled(self, unreached: PeerCannotDial) -> None:
        """Report that a peer cannot connect to this node, with the remedy that fits the cause."""
        node_id = unreached.node_id
        reason = self._explain_failed_dial_back(unreached)
        if not self._was_heard_recently(node_id):
            symptom = f"{node_id} has not connected back to this node in time"
            self._incidents.begin(IncidentKind.NOT_DIALLED, source=node_id, reason=reason, symptom=symptom)

    def _explain_failed_dial_back(self, unreached: PeerCannotDial) -> str:
        via = unreached.relay
        if via is None:
            cause = f"there is no relay that both can reach: start a node without --no-relay, or {self._port_advice()}"
        else:
            route = self._links.connected_route(via.relay)
            relay_first_port = None if route is None else route.port - CONTROL_PORT_OFFSET
            cause = explain_relay_failure(via, unreached.failure, relay_first_port)
        return f"{unreached.node_id} cannot connect back to this node ({unreached.answer.failure}), and {cause}"

    def _port_advice(self) -> str:
        first = self._membership.record.introduction_port
        return (
            f"make ports {first} to {first + PORTS_PER_NODE - 1} of this machine reachable from it, with --advertise "
            "HOST:PORT if they are forwarded"
        )


def explain_relay_failure(via: RelayAddress, failure: str, first_port: int | None) -> str:
    """Explain why this node cannot use a relay.

    ``first_port`` is the start of the relay node's port range, or None if that node is unreachable.
    """
    if first_port is None:
        return (
            f"the relay {via.relay} is down or unreachable: start that node again, or another one that both can reach"
        )
    return (
        f"the relay on {via.relay} is unusable ({failure}): open port {first_port + via.offset} in the firewall of "
        "the relay's machine"
    )


# -- questions to peers ------------------------------------------------------------------------------------------------

NOT_SENT: Final = 0  # The numbers of dials begin at 1.


class _PeerQuestion(Struct):
    """An open request to a peer, which is sent as part of a handshake."""

    contact: Contact
    kind: RelayQuestion
    # Timeouts count from this time, which restarts when the question is sent.
    since: float
    # This is called as ``done(answer, is_direct)``. ``answer`` is None if the peer did not reply. ``is_direct`` is true
    # if the request used no relay.
    done: Callable[[Welcome | None, bool], None]
    # This identifies the request's connection, once there is a route to the peer.
    dial: int = NOT_SENT
    is_direct: bool = False
    report: PathReport | None = None


class QuestionSender:
    """Sends questions to peers, each on a connection of its own, and waits for the answers.

    A question waits for a route, then for its connection, and then for the answer. Each wait has a timeout. However the
    question ends, it leaves ``pending`` and its ``done`` is called. Only ``close`` calls nothing.
    """

    def __init__(self, context: ControlContext, handshakes: HandshakeClient) -> None:
        self._handshakes = handshakes
        self._links = context.links
        self._settings = context.settings
        self._clock = context.clock
        # A *dial* is a numbered connection. It fails if its host is unreachable or unresolvable.
        self._dials = HandshakeSockets(
            context, handshakes.request, self._dial_answered, self._dial_failed, self._dial_failed
        )
        self._dial_numbers = itertools.count(1)
        self.pending: list[_PeerQuestion] = []

    def ask(
        self,
        contact: Contact,
        kind: RelayQuestion,
        done: Callable[[Welcome | None, bool], None],
        report: PathReport | None = None,
    ) -> None:
        question = _PeerQuestion(contact, kind, self._clock(), done, report=report)
        self.pending.append(question)
        # If the peer is not connected, try all its addresses, because the last one used may be out of date.
        if self._links.connected_route(contact.node_id) is None:
            self._handshakes.introduce(contact)
        self._send_if_routed(question)

    def handle_timeout(self, now: float) -> None:
        """Retry the questions that have had no route so far, and end those that have timed out."""
        for question in self.pending[:]:
            if question.dial != NOT_SENT:
                if self.deadline_of(question) <= now:
                    self._finish(question, None)
            elif now - question.since < CONNECT_TIMEOUT_S * self._settings.timeout_scale:
                self._send_if_routed(question)
            else:
                self._finish(question, None)

    def deadline_of(self, question: _PeerQuestion) -> float:
        if question.dial == NOT_SENT:
            return self._clock() + NO_ROUTE_RETRY_S
        wait_s = ANSWER_TIMEOUT_S if question.dial in self._dials.connected() else CONNECT_TIMEOUT_S
        return question.since + wait_s * self._settings.timeout_scale

    def abandon_all(self) -> None:
        for question in self.pending[:]:
            self._finish(question, None)

    def close(self) -> None:
        self._dials.close_all()

    def _send_if_routed(self, question: _PeerQuestion) -> None:
        route = self._links.route_of(question.contact.node_id)
        if route is not None:
            question.dial = next(self._dial_numbers)
            question.since = self._clock()
            question.is_direct = not route.path.relay
            introduction_port = route.port - CONTROL_PORT_OFFSET
            self._dials.open(question.dial, route.host, introduction_port, route.path, question.kind, question.report)

    def _dial_answered(self, dial: int, _address: tuple[str, int], frame: bytes) -> None:
        try:
            answer = decode_answer(frame)
        except ProtocolViolation:
            answer = None
        for question in [asked for asked in self.pending if asked.dial == dial]:
            if isinstance(answer, Welcome) and answer.contact.node_id == question.contact.node_id:
                self._finish(question, answer)
            else:
                self._finish(question, None)

    def _dial_failed(self, dial: int, *_why: object) -> None:
        for question in [asked for asked in self.pending if asked.dial == dial]:
            self._finish(question, None)

    def _finish(self, question: _PeerQuestion, welcome: Welcome | None) -> None:
        self.pending.remove(question)
        self._dials.close(question.dial)
        question.done(welcome, question.is_direct)
