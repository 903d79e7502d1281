"""Answers whether other nodes can be dialled, and searches for direct paths to those that are relayed.

For the control thread. docs/design/21-relays.md explains it, and ``nat_traversal.py`` has the side that asks.

A *contact* has a node's name and addresses, of which ``introduction_port`` is its first port. A *check* is a trial
connection to those addresses. In a node's record, ``offers_relay`` says whether the node offers to be a relay, and
``via`` lists the relays through which it is reached.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from msgspec import Struct

from zmesh.base.backoff import Backoff
from zmesh.base.bounded import BoundedTable
from zmesh.base.config import PORTS_PER_NODE
from zmesh.base.incidents import IncidentKind
from zmesh.base.records import Contact, NodeRecord
from zmesh.node.control.context import ControlContext
from zmesh.node.control.dial_probes import DialResult, DirectChecks
from zmesh.node.control.handshake.client import HandshakeClient
from zmesh.node.control.membership import MembershipDriver
from zmesh.node.control.one_way import MAX_SUSPECTS
from zmesh.registry.protocol.handshake import MAX_DETAIL, MAX_HINTS, DialBack, HandshakeRequest, RelayQuestion
from zmesh.transport.relay.thread import RelayThread

# The backoff between two searches for a direct path to a node that is reached through a relay.
DIRECT_RETRY: Final = Backoff(1.0, 10.0)
# The connection timeout of such a search. It is generous, because nobody waits, and the first packet may be lost.
CONNECT_S: Final = 2.5
# An address may accept a connection, but not answer the handshake (``DialResult.may_be_busy``). Either the node is
# busy, or a proxy has accepted a connection that never reaches the node. After this many such checks in a row, the
# address counts as unreachable.
MAX_BUSY_CHECKS: Final = 3


class _LastDialFailure(Struct, frozen=True):
    incarnation: int
    reason: str


class DialBackService:
    """Dials other nodes to see whether that works.

    A node cannot find out by itself whether it is behind a NAT or a firewall, so it asks a peer to dial it back. This
    class answers such questions: with the cause of a failure, and with relays that both nodes may use.
    """

    def __init__(
        self,
        context: ControlContext,
        membership: MembershipDriver,
        direct_paths: DirectPathFinder,
        checks: DirectChecks,
        thread: RelayThread,
    ) -> None:
        self._membership = membership
        self._direct_paths = direct_paths
        self._checks = checks
        self._relay_thread = thread
        self._links = context.links
        self._settings = context.settings
        self._incidents = context.incidents
        # While the control thread is overloaded, ``defers(step)`` usually returns True, and that step is skipped.
        self._lateness = context.lateness
        # Each of these two tables holds at most ``MAX_SUSPECTS`` nodes.
        self._failures: BoundedTable[str, _LastDialFailure] = BoundedTable(MAX_SUSPECTS)
        self._busy_checks_in_a_row: dict[str, int] = {}
        # The offset of the relay port from this node's first port. It is 0 until that port is open.
        self._relay_port_offset = 0

    def answer(self, request: HandshakeRequest, reply: Callable[[DialBack], None]) -> None:
        """Answer an admitted node that asks to be dialled back, or asks to use this node as a relay.

        ``reply`` is called at once, or when the check has finished. The answer's ``failure`` is the cause, or "" after
        a success, or None if the check was skipped or inconclusive.
        """
        contact = request.contact
        offers = self._membership.record.offers_relay
        if request.question == RelayQuestion.RELAY:
            offset = self._open_port() if offers else 0
            reply(DialBack(offers_relay=offers, offset=offset))
            return

        if self._membership.is_dialling_newcomer(contact.node_id):
            # Many nodes are joining at once, and this one has already accepted a connection from here. It asks only
            # because the handshake is slow. Checking each of those nodes would slow the handshakes down further.
            reply(DialBack(offers_relay=offers))
            return

        def checked(result: DialResult) -> None:
            reply(self._conclude(contact, result, offers_relay=offers))

        has_started = self._checks.check(contact, self._settings.probe_wait_s, checked)
        if not has_started:
            reply(DialBack(offers_relay=offers))

    def _conclude(self, contact: Contact, result: DialResult, *, offers_relay: bool) -> DialBack:
        """Act on the result of a dial-back, and return the answer for the node that asked."""
        node_id = contact.node_id
        inconclusive = DialBack(failure=None, offers_relay=offers_relay)
        if self._is_explained_by_overload(node_id, result):
            return inconclusive

        busy_checks = self._busy_checks_in_a_row.pop(node_id, 0) + 1
        gets_another_chance = busy_checks < MAX_BUSY_CHECKS and len(self._busy_checks_in_a_row) < MAX_SUSPECTS
        if result.may_be_busy and gets_another_chance:
            self._busy_checks_in_a_row[node_id] = busy_checks
            return inconclusive

        self._record_result(contact, result)
        self._direct_paths.connect_if_reached(contact, result)
        if not result.failure:
            return DialBack(failure="", offers_relay=offers_relay)
        relays = tuple(itertools.islice(self._relays_for(contact), MAX_HINTS))
        return DialBack(result.failure[:MAX_DETAIL], relays, offers_relay)

    def _is_explained_by_overload(self, node_id: str, result: DialResult) -> bool:
        """Whether the check has probably failed only because one of the two nodes is slow."""
        # A node that has completed a CURVE handshake at that address is no proxy, however slow it is now.
        is_connected = self._links.connected_route(node_id) and node_id not in self._links.relayed
        if result.may_be_busy and is_connected:
            return True
        return bool(result.failure) and self._lateness.defers("answer")

    def _record_result(self, contact: Contact, result: DialResult) -> None:
        """Forget the node's earlier failure. Report a new one to the membership, and keep it for explanations."""
        self._failures.pop(contact.node_id, None)
        if result.failure:
            self._membership.suspect_unreachable(contact)
            self._failures.put(contact.node_id, _LastDialFailure(contact.incarnation, result.failure))

    def why_not_dialled(self, contact: Contact) -> str:
        """Explain why this node has no path to another one, and what to do about it.

        The result is empty unless that node lists relays, or a dial-back to it has failed.
        """
        last = self._failures.get(contact.node_id, _LastDialFailure(incarnation=0, reason=""))
        if last.incarnation == contact.incarnation:  # A failure from before a restart does not count.
            failure = last.reason
        elif contact.via:
            failure = "according to that node's own report"
        else:
            return ""

        own = self._membership.record
        first_port = contact.introduction_port
        relays = [via.relay for via in contact.via if via.relay != own.node_id]
        if relays:
            remedy = (
                f"this node cannot connect through its relay {relays[0]}: make all ten ports of that node reachable "
                "from here"
            )
        elif not own.offers_relay:
            remedy = (
                "this node is not a relay: restart it without --no-relay, or start another node that both can reach"
            )
        elif self._relay_port_offset:
            port = own.introduction_port + self._relay_port_offset
            remedy = f"it cannot reach this node's relay: open port {port} in this machine's firewall"
        else:
            remedy = "it has no relay: start a node that both can reach"
        return (
            f"{contact.node_id} can connect to this node, but this node cannot connect back ({failure}), and "
            f"{remedy}. Alternatively, make its ports {first_port} to {first_port + PORTS_PER_NODE - 1} reachable"
        )

    def _open_port(self) -> int:
        """Open this node's relay port. Returns its offset from the node's first port, or 0 if none is free."""
        offset = self._relay_thread.open_port()
        own = self._membership.record.node_id
        self._relay_port_offset = offset
        if not offset:
            reason = (
                "this node cannot act as a relay, because its relay ports (5 to 8 above its first port) are in use: "
                "free them, or listen on another port"
            )
            self._incidents.report(IncidentKind.RELAY_FULL, source=own, reason=reason)
        return offset

    def _relays_for(self, contact: Contact) -> Iterator[Contact]:
        """Yield relays to suggest to ``contact``, all of which this node can dial directly.

        The relays that ``contact`` already uses come first, then those that this node uses, and then any others.
        """
        members = self._membership.view.members
        own = self._membership.record
        used = [via.relay for via in (*contact.via, *own.via)]
        offered = (record.node_id for record in relaying(self._membership))
        for node_id in dict.fromkeys(itertools.chain(used, offered)):
            route = self._links.route_of(node_id)
            # A small mesh has a route to every reachable member. In a large one, a missing route says nothing.
            is_direct = not self._membership.view.is_small_mesh if route is None else not route.path.relay
            if node_id in members and node_id not in (own.node_id, contact.node_id) and is_direct:
                yield members[node_id].contact


class _DirectSearch(Struct, frozen=True):
    next_check_at: float
    retries: int = 0


class DirectPathFinder:
    """Checks the direct addresses of nodes that list relays, so that a relay is used no longer than needed.

    A search repeats its check with backoff, until the node's route is direct, or it lists no relays, or is no member.
    """

    def __init__(
        self, context: ControlContext, membership: MembershipDriver, handshakes: HandshakeClient, checks: DirectChecks
    ) -> None:
        self._membership = membership
        self._handshakes = handshakes
        # ``join`` starts a check, or shares a running one. It returns False if too many are running.
        self._checks = checks
        self._links = context.links
        self._settings = context.settings
        self._clock = context.clock
        self._lateness = context.lateness
        self._searches: dict[str, _DirectSearch] = {}

    def start_search(self, contact: Contact) -> None:
        """Check the node's direct addresses now. ``reconcile`` makes the retries."""
        self._searches[contact.node_id] = _DirectSearch(next_check_at=self._clock() + CONNECT_S)
        wait_s = max(CONNECT_S, self._settings.probe_wait_s)
        self._checks.join(contact, wait_s, partial(self.connect_if_reached, contact))

    def reconcile(self, now: float) -> None:
        """Start a search for each relayed member that has none, and continue the searches that are due."""
        members = self._membership.view.members
        for node_id in self._links.relayed - self._searches.keys():
            if node_id in members and members[node_id].contact.via:
                self._searches[node_id] = _DirectSearch(next_check_at=now)

        for node_id, search in list(self._searches.items()):
            if search.next_check_at > now:
                continue
            route = self._links.route_of(node_id)
            member = members.get(node_id)
            is_direct = route is not None and not route.path.relay
            if member is None or not member.contact.via or is_direct:
                del self._searches[node_id]
                continue
            if self._lateness.defers("retry"):
                return
            has_started = self._checks.join(member.contact, CONNECT_S, partial(self.connect_if_reached, member.contact))
            if has_started:
                retries = search.retries + 1
                self._searches[node_id] = _DirectSearch(now + CONNECT_S + DIRECT_RETRY.pause_s(retries), retries)

    def connect_if_reached(self, contact: Contact, result: DialResult) -> None:
        """If a check has reached a node that lists relays, start a real connection to the address that answered."""
        if result.address is not None and contact.via:
            self._handshakes.dial(*result.address, persistent=False)

    def try_start_route_check(self, contact: Contact) -> bool:
        """Start checking that the direct route to a node with relays still works. Returns whether a check now runs.

        The route is kept unless the check fails. A node often needs a relay for only one peer, and its other peers
        should not all move to that relay and back.
        """

        def checked(result: DialResult) -> None:
            member = self._membership.view.members.get(contact.node_id)
            if result.address is not None:
                self.connect_if_reached(contact, result)
            elif member is not None:
                # The direct route has failed, so connect again, through the node's relays.
                self._handshakes.introduce(member.contact)

        # A node of this machine is dialled over loopback, and never through its relays.
        if contact.machine == self._membership.record.machine:
            return False
        return self._checks.join(contact, max(CONNECT_S, self._settings.probe_wait_s), checked)


def relaying(members: MembershipDriver) -> Iterator[NodeRecord]:
    """The records of the other members that offer to relay, and need no relay themselves."""
    return (record for record in members.records() if record.offers_relay and not record.via)
