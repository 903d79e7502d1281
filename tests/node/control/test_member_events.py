"""What the process learns of members, and what must be known before it does: statement, record, route."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import zmq
from msgspec.structs import replace

from tests.node.control.mesh import Mesh
from zmesh.base.incidents import IncidentLog
from zmesh.base.records import Alive, MemberEventKind, NodeRecord, contact_of
from zmesh.errors import ProtocolViolation
from zmesh.node.control.connections import ControlLinks, Reactor
from zmesh.node.control.member_events import MemberNotices
from zmesh.registry.control_events import PeerNotice
from zmesh.registry.protocol.codec import encode_membership, encode_record
from zmesh.registry.protocol.messages import ViewNotice
from zmesh.registry.protocol.record_store import record_hash_of
from zmesh.transport.interfaces import ControlAddress, NetworkPath

Kind = MemberEventKind
RECORD = NodeRecord("b", 5, 1, b"certificate", "", ("127.0.0.1",), 7650, 7651, 7652, 7653)


def alive(record: NodeRecord, version: int = 1) -> Alive:
    return Alive(contact_of(record), 0, version, record_hash_of(data(record)), record.certificate)


def data(record: NodeRecord) -> bytes:
    return encode_record(record)


@dataclass
class Told:
    member_notices: MemberNotices
    links: ControlLinks
    notices: list[PeerNotice]
    is_wide: bool = False

    @property
    def kinds(self) -> list[Kind]:
        return [notice.event.kind for notice in self.notices]


@pytest.fixture
def told(tmp_path: Path) -> Iterator[Told]:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    reactor = Reactor()
    notices: list[PeerNotice] = []
    links = ControlLinks(
        context,
        Mesh(tmp_path, "lab").identity("a"),
        reactor,
        time.monotonic,
        lambda node_id: None,
        IncidentLog(lambda notice: None),
    )
    told = Told(MemberNotices(links.route_of, lambda name: "", notices.append, lambda: told.is_wide), links, notices)
    yield told
    reactor.close()
    context.term()


def meet(told: Told) -> None:
    told.links.set_route("b", ControlAddress("127.0.0.1", 7651, b"key"))
    told.member_notices.notify_if_ready("b")


def test_a_member_is_reported_when_its_record_and_a_route_are_known(told: Told) -> None:
    told.member_notices.handle_event(Kind.JOINED, alive(RECORD), "")
    told.member_notices.handle_event(Kind.SUSPECTED, alive(RECORD), "silent")
    told.member_notices.handle_record(alive(RECORD), data(RECORD))
    assert told.notices == []
    assert [a.node_id for a in told.member_notices.without_route()] == ["b"]
    meet(told)
    assert [(n.event.kind, n.event.record, n.host) for n in told.notices] == [(Kind.JOINED, RECORD, "127.0.0.1")]
    assert list(told.member_notices.without_route()) == []


def test_a_member_that_goes_before_it_was_reported_is_never_reported(told: Told) -> None:
    told.member_notices.handle_event(Kind.JOINED, alive(RECORD), "")
    told.member_notices.handle_event(Kind.DIED, alive(RECORD), "silent")
    told.member_notices.handle_record(alive(RECORD), data(RECORD))
    meet(told)
    assert told.notices == []


def test_changes_are_reported_in_order_with_the_record_of_the_time(told: Told) -> None:
    changed = replace(RECORD, version=2, maintenance=True)
    again = replace(RECORD, incarnation=6)
    meet(told)
    for kind, record in ((Kind.JOINED, RECORD), (Kind.CHANGED, changed), (Kind.RESTARTED, again)):
        told.member_notices.handle_event(kind, alive(record, record.version), "")
        told.member_notices.handle_record(alive(record, record.version), data(record))
    told.member_notices.handle_event(Kind.SUSPECTED, alive(again), "silent")
    told.member_notices.handle_event(Kind.RECOVERED, alive(again), "heard")
    told.member_notices.handle_event(Kind.LEFT, alive(again), "goodbye")
    assert told.kinds == [Kind.JOINED, Kind.CHANGED, Kind.RESTARTED, Kind.SUSPECTED, Kind.RECOVERED, Kind.LEFT]
    assert [n.event.record for n in told.notices] == [RECORD, changed, again, again, again, again]


def test_a_restart_is_reported_even_if_the_node_changes_before_its_record_arrives(told: Told) -> None:
    meet(told)
    told.member_notices.handle_event(Kind.JOINED, alive(RECORD), "")
    told.member_notices.handle_record(alive(RECORD), data(RECORD))
    again = replace(RECORD, incarnation=6)
    changed = replace(RECORD, incarnation=6, version=2)
    told.member_notices.handle_event(Kind.RESTARTED, alive(again), "")
    told.member_notices.handle_event(Kind.CHANGED, alive(changed, 2), "")
    told.member_notices.handle_record(alive(changed, 2), data(changed))
    assert told.kinds == [Kind.JOINED, Kind.RESTARTED]
    assert told.notices[-1].event.record == changed


@pytest.mark.parametrize(("kind", "incarnation"), [(Kind.CHANGED, 5), (Kind.RESTARTED, 6)])
def test_a_new_relay_of_the_same_incarnation_is_reported_before_its_record(
    told: Told, kind: Kind, incarnation: int
) -> None:
    meet(told)
    told.member_notices.handle_event(Kind.JOINED, alive(RECORD), "")
    told.member_notices.handle_record(alive(RECORD), data(RECORD))
    later = replace(RECORD, incarnation=incarnation, version=2)
    told.member_notices.handle_event(kind, alive(later, 2), "")
    told.links.set_route("b", ControlAddress("b through server", 1, b"key", NetworkPath(relay="server")))
    told.member_notices.notify_if_ready("b")
    told.member_notices.handle_record(alive(later, 2), data(later))
    early = [(Kind.CHANGED, RECORD, "server")] if kind is Kind.CHANGED else []
    assert [(n.event.kind, n.event.record, n.path.relay) for n in told.notices[1:]] == [*early, (kind, later, "server")]


def test_one_that_was_removed_and_comes_back_as_itself_has_recovered(told: Told) -> None:
    meet(told)
    for kind in (Kind.JOINED, Kind.DIED, Kind.RECOVERED):
        told.member_notices.handle_event(kind, alive(RECORD), "")
        told.member_notices.handle_record(alive(RECORD), data(RECORD))
    assert told.kinds == [Kind.JOINED, Kind.DIED, Kind.RECOVERED]


@pytest.mark.parametrize(
    "wrong",
    [
        data(replace(RECORD, node_id="c")),
        data(replace(RECORD, incarnation=4)),
        data(replace(RECORD, certificate=b"another")),
        encode_membership(ViewNotice(1, 1)),
        b"\x01nonsense",
    ],
)
def test_a_record_that_is_not_of_the_node_that_states_it_is_refused(told: Told, wrong: bytes) -> None:
    meet(told)
    told.member_notices.handle_event(Kind.JOINED, alive(RECORD), "")
    with pytest.raises(ProtocolViolation):
        told.member_notices.handle_record(alive(RECORD), wrong)
    assert told.notices == []


def test_in_a_wide_mesh_a_member_is_reported_without_a_route_and_again_with_one(told: Told) -> None:
    told.is_wide = True
    told.member_notices.handle_event(Kind.JOINED, alive(RECORD), "")
    assert told.notices == []
    told.member_notices.handle_record(alive(RECORD), data(RECORD))
    told.member_notices.notify_if_ready("b")
    assert [(n.event.kind, n.host, n.is_wide) for n in told.notices] == [(Kind.JOINED, "", True)]
    told.member_notices.handle_event(Kind.SUSPECTED, alive(RECORD), "silent")
    assert [a.node_id for a in told.member_notices.without_route()] == ["b"]
    meet(told)
    meet(told)
    assert [(n.event.kind, n.host) for n in told.notices[1:]] == [(Kind.SUSPECTED, ""), (Kind.CHANGED, "127.0.0.1")]


def test_a_route_is_reported_again_although_a_suspicion_included_it(told: Told) -> None:
    told.is_wide = True
    told.member_notices.handle_event(Kind.JOINED, alive(RECORD), "")
    told.member_notices.handle_record(alive(RECORD), data(RECORD))
    told.links.set_route("b", ControlAddress("127.0.0.1", 7651, b"key"))
    told.member_notices.handle_event(Kind.SUSPECTED, alive(RECORD), "silent")
    told.member_notices.notify_if_ready("b")
    assert told.kinds == [Kind.JOINED, Kind.SUSPECTED, Kind.CHANGED]


def test_a_member_that_waits_for_a_route_is_reported_when_the_mesh_becomes_wide(told: Told) -> None:
    told.member_notices.handle_event(Kind.JOINED, alive(RECORD), "")
    told.member_notices.handle_record(alive(RECORD), data(RECORD))
    assert told.notices == []
    told.is_wide = True
    told.member_notices.notify_if_ready("b")
    assert [(n.event.kind, n.host) for n in told.notices] == [(Kind.JOINED, "")]
