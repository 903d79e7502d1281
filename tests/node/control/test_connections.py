"""Routes to nodes: which cost nothing, which need a handshake, and what is sent over them to newcomers."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import zmq
from msgspec.structs import replace

from perf.harness.servers import free_port
from tests.node.control.mesh import Mesh, no_more_files
from zmesh.base.incidents import Incident, IncidentLog
from zmesh.base.model import now_ms
from zmesh.base.records import AccusationReason, Alive, Contact, RelayAddress
from zmesh.node.control import membership
from zmesh.node.control.admission import AllowList
from zmesh.node.control.connections import ControlLinks, Reactor
from zmesh.node.control.membership import NEWCOMER_S, Outgoing
from zmesh.node.control.routes import PeerRoutes
from zmesh.registry.protocol.codec import decode_membership
from zmesh.registry.protocol.messages import (
    Heartbeat,
    HeartbeatAnswer,
    Hello,
    JoinRefusal,
    MembershipMessage,
    Proposal,
    RecordRequest,
    Records,
    Refutation,
    SuspectQuery,
    ViewNotice,
    ViewRequest,
    ViewUpdate,
)
from zmesh.security.crypto.certificates import Verifier
from zmesh.transport.interfaces import ControlAddress

PLAIN = Contact("b", 5, ("127.0.0.1",), 7650, "")
SEVERAL = replace(PLAIN, hosts=("127.0.0.9", "127.0.0.1"))
PATIENCE_S = 2.0


@dataclass
class Looking:
    """The routes of node ``a``, which admits ``b``, and the handshakes that it has started."""

    links: ControlLinks
    allowed: AllowList
    incidents: list[Incident]
    now: float = 0.0
    met: list[Contact] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.incarnations: dict[str, int] = {}  # of members
        self.routes = PeerRoutes(
            self.links, self.allowed, lambda: self.now, PATIENCE_S, self.met.append, self.incarnations.get
        )

    def reached_at(self, host: str) -> None:
        self.routes.handshake_succeeded(SEVERAL, ControlAddress(host, 7651, b"key"))


@pytest.fixture
def looking(tmp_path: Path) -> Iterator[Looking]:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    reactor = Reactor()
    mesh = Mesh(tmp_path, "lab")
    allowed = AllowList()
    a = mesh.identity("a")
    b = mesh.identity("b")
    allowed.admit(Verifier(a.mesh_id, a.authority_public).verify(b.certificate, now_ms()), b.certificate)
    incidents: list[Incident] = []
    yield Looking(
        ControlLinks(context, a, reactor, time.monotonic, lambda node_id: None, IncidentLog(incidents.append)),
        allowed,
        incidents,
    )
    reactor.close()
    context.term()


def test_a_single_stated_address_is_a_route_without_a_handshake(looking: Looking) -> None:
    looking.routes.find_if_cheap(PLAIN)
    route = looking.links.route_of("b")
    assert route is not None
    assert (route.host, route.port, looking.met) == ("127.0.0.1", 7651, [])


def test_several_addresses_are_dialled_only_on_demand(looking: Looking) -> None:
    looking.routes.find_if_cheap(SEVERAL)
    assert (looking.met, looking.links.route_of("b")) == ([], None)
    looking.routes.find(SEVERAL, is_member=True)
    looking.routes.find(SEVERAL, is_member=True)
    assert looking.met == [SEVERAL], "and no more often than it may be tried"
    looking.now = PATIENCE_S
    looking.routes.find(SEVERAL, is_member=True)
    assert looking.met == [SEVERAL] * 2


def test_a_node_with_a_route_that_states_other_addresses_is_dialled_at_once(looking: Looking) -> None:
    looking.reached_at("127.0.0.1")
    looking.routes.find_if_cheap(SEVERAL)
    assert looking.met == []
    moved = replace(SEVERAL, hosts=("127.0.0.2", "127.0.0.3"))
    looking.routes.find_if_cheap(moved)
    assert looking.met == [moved]


@pytest.mark.parametrize("is_used", [False, True])
def test_a_member_that_takes_a_relay_is_dialled_only_by_nodes_that_use_it(looking: Looking, is_used: bool) -> None:
    looking.routes.find_if_cheap(PLAIN, is_used=is_used)
    relayed = replace(PLAIN, via=(RelayAddress("server", 8, 1),))
    looking.routes.find_if_cheap(relayed, is_used=is_used)
    assert looking.met == ([relayed] if is_used else [])
    assert (looking.links.route_of("b") is not None) == is_used
    looking.routes.find(relayed, is_member=True)
    assert looking.met == [relayed]


def test_an_earlier_incarnation_is_not_dialled_instead_of_the_later_one(looking: Looking) -> None:
    restarted = replace(SEVERAL, incarnation=SEVERAL.incarnation + 1, introduction_port=7660)
    looking.routes.find(restarted, is_member=False)
    looking.routes.find(SEVERAL, is_member=False)
    assert looking.met == [restarted]


def test_a_closed_connection_starts_a_new_search_if_there_was_a_route(looking: Looking) -> None:
    looking.routes.find_again(SEVERAL)
    assert looking.met == [], "it was the node that connected, to somebody who has nothing to send to it"
    looking.reached_at("127.0.0.1")
    looking.routes.find_again(SEVERAL)
    assert looking.met == [SEVERAL]


def test_a_connection_that_is_up_stays_when_the_node_answers_at_another_address_too(
    looking: Looking, monkeypatch: pytest.MonkeyPatch
) -> None:
    looking.reached_at("127.0.0.1")
    monkeypatch.setattr(looking.links, "connected_route", looking.links.route_of)
    looking.reached_at("127.0.0.9")
    assert looking.links.route_of("b") == ControlAddress("127.0.0.1", 7651, b"key")
    looking.routes.find_again(SEVERAL)
    looking.reached_at("127.0.0.9")
    assert looking.links.route_of("b") == ControlAddress("127.0.0.9", 7651, b"key")


def test_what_waits_for_a_connection_is_sent_by_the_next_one(looking: Looking) -> None:
    """A node that has just started is met at several addresses within milliseconds."""
    key, _ = zmq.curve_keypair()
    first = free_port(2)
    for port in (first, first + 1):
        looking.links.set_route("b", ControlAddress("127.0.0.1", port, key))
        if port == first:
            looking.links.send("b", "question", b"said once")
    assert looking.links.open_links["b"].waiting == {"question": b"said once"}
    looking.links.close_all(flush=False)


def test_a_rival_has_its_own_route_until_the_name_is_decided(looking: Looking) -> None:
    """Else it would be asked instead of the member whether the member lives."""
    looking.reached_at("127.0.0.1")
    looking.incarnations["b"] = SEVERAL.incarnation
    rival = replace(SEVERAL, incarnation=SEVERAL.incarnation + 1)
    looking.routes.handshake_succeeded(rival, ControlAddress("127.0.0.2", 7651, b"key"))
    hosts = [route.host for name in ("b", looking.routes.key_of(rival)) if (route := looking.links.route_of(name))]
    assert hosts == ["127.0.0.1", "127.0.0.2"]
    looking.routes.forget_rivals("b")
    assert looking.links.route_of(looking.routes.key_of(rival)) is None
    assert looking.links.route_of("b") is not None


def test_a_connection_for_which_no_file_is_left_is_made_later(looking: Looking) -> None:
    looking.links.set_route("b", ControlAddress("127.0.0.1", free_port(), zmq.curve_keypair()[0]))
    with no_more_files():
        for _ in range(2):
            looking.links.send("b", "hello", b"early")
    assert looking.links.unsent == 2
    told = [(incident.kind, incident.source, "`ulimit -n`" in incident.reason) for incident in looking.incidents]
    assert told == [("no_more_files", "a", True)]
    looking.links.send("b", "hello", b"late")
    assert looking.links.has_waiting
    looking.links.close_all(flush=False)


ALIVE = Alive(PLAIN, 0, 1, b"h" * 16, b"certificate", b"s" * 64)
COMES_AGAIN: list[MembershipMessage] = [Heartbeat(1, 1, 7), Hello(ALIVE, 7, 2), ViewNotice(7, 2), ViewRequest(7)]
IS_SAID_ONCE: list[MembershipMessage] = [
    HeartbeatAnswer(1, 7),
    Proposal(0, (ALIVE,)),
    SuspectQuery("c", 1, 0, AccusationReason.SILENT),
    Refutation("c", 1, 0, AccusationReason.SILENT),
    ViewUpdate(0, 7, (ALIVE,)),
    JoinRefusal("duplicate_name", 5),
    RecordRequest((("b", b"h" * 16),)),
    Records((("b", b"record"),)),
]


@dataclass
class Sending:
    """What node ``a`` sends to ``b``, to which it has a route."""

    outgoing: Outgoing
    links: ControlLinks
    b: Contact  # where nobody listens: all that is sent to it waits in its link
    now: float = 0.0

    def said(self, *messages: MembershipMessage) -> list[MembershipMessage]:
        """Send these; all that waits in the link then."""
        for message in messages:
            self.outgoing.send(self.b, message, is_member=True)
        link = self.links.open_links.get("b")
        return [] if link is None else [decode_membership(frame) for frame in link.waiting.values()]


@pytest.fixture
def sending(tmp_path: Path) -> Iterator[Sending]:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    reactor = Reactor()
    mesh = Mesh(tmp_path, "lab")
    allowed = AllowList()
    a = mesh.identity("a")
    b = mesh.identity("b")
    allowed.admit(Verifier(a.mesh_id, a.authority_public).verify(b.certificate, now_ms()), b.certificate)
    links = ControlLinks(context, a, reactor, time.monotonic, lambda node_id: None, IncidentLog(lambda notice: None))
    routes = PeerRoutes(links, allowed, lambda: found.now, 2.0, lambda contact: None, lambda node_id: None)
    nowhere = replace(PLAIN, introduction_port=free_port(2))
    found = Sending(Outgoing("a", routes, IncidentLog(lambda notice: None), lambda: found.now), links, nowhere)
    yield found
    links.close_all(flush=False)
    reactor.close()
    context.term()


def test_an_established_member_gets_every_message(sending: Sending) -> None:
    assert sending.said(*COMES_AGAIN, *IS_SAID_ONCE) == [*COMES_AGAIN, *IS_SAID_ONCE]


@pytest.mark.parametrize("message", COMES_AGAIN, ids=lambda message: type(message).__name__)
def test_repeated_messages_are_not_sent_to_a_newcomer(sending: Sending, message: MembershipMessage) -> None:
    """It has no view yet: it would not let us in, and each attempt costs both a handshake."""
    sending.outgoing.add_newcomer("b")
    assert sending.said(message) == []
    sending.now = NEWCOMER_S - 0.01
    assert sending.said(message) == []


def test_other_messages_wait_for_a_newcomer(sending: Sending) -> None:
    """The view that it has pulled above all."""
    sending.outgoing.add_newcomer("b")
    assert sending.said(*IS_SAID_ONCE) == IS_SAID_ONCE


@pytest.mark.parametrize("message", COMES_AGAIN, ids=lambda message: type(message).__name__)
def test_a_node_is_a_newcomer_until_it_sends_or_its_time_is_over(sending: Sending, message: MembershipMessage) -> None:
    sending.outgoing.add_newcomer("b")
    sending.outgoing.add_newcomer("c")
    sending.outgoing.forget_newcomer("c")
    assert sending.said(message) == [], "another has spoken"
    sending.outgoing.forget_newcomer("b")
    assert sending.said(message) == [message]
    sending.outgoing.add_newcomer("b")
    sending.now += NEWCOMER_S
    sending.links.close("b")
    assert sending.said(message) == [message]


def test_newcomers_are_written_to_in_vain_where_the_rule_is_off(
    sending: Sending, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The ablation."""
    monkeypatch.setattr(membership, "NEWCOMER_S", 0.0)
    sending.outgoing.add_newcomer("b")
    assert sending.said(*COMES_AGAIN) == COMES_AGAIN
