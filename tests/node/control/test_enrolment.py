"""A new machine enrols over real sockets with a join string, once."""

from __future__ import annotations

import asyncio
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from perf.harness.servers import free_port
from tests.node.control.mesh import (
    PATIENCE_S,
    UNKNOWN_NAME,
    Mesh,
    Node,
    deaf_port,
    wait_until_all_see_all,
    without_name_server,
)
from tests.support.real_meshes import in_loop
from tests.transport.ends import StoppedClock, until
from zmesh.base.incidents import IncidentLog
from zmesh.base.model import now_ms
from zmesh.errors import InvitationError
from zmesh.node.control.connections import Resolver
from zmesh.node.control.handshake import enrolment
from zmesh.node.control.handshake.enrolment import enrol, renew
from zmesh.node.environment import CertificateIssuer
from zmesh.node.real_environment import INVALID_INTERVAL_S, CertificateRenewal
from zmesh.registry.protocol.codec import decode_answer
from zmesh.security import Invitation, parse_join_string
from zmesh.security.ca.enrolment import make_request, open_answer
from zmesh.security.crypto.keys import NodeKeys
from zmesh.security.keystore import Keystore
from zmesh.security.node_identities import StoredNode

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS


@pytest.fixture
def mesh(tmp_path: Path) -> Mesh:
    return Mesh(tmp_path / "founder", "lab")


@pytest.fixture
def founder(mesh: Mesh) -> Iterator[Node]:
    with Node(mesh.identity("a"), authority=mesh.authority) as node:
        yield node


def invitation_to(mesh: Mesh, *addresses: str) -> Invitation:
    return parse_join_string(mesh.authority.create_invitation(now_ms(), HOUR_MS, addresses))


def test_a_machine_that_asks_twice_uses_its_invitation_once(mesh: Mesh, founder: Node) -> None:
    """It asks at each address, and the requests of other machines may come in between."""
    addresses = [f"tcp://127.0.0.1:{founder.port}"]
    invitation = parse_join_string(mesh.authority.create_invitation(now_ms(), HOUR_MS, addresses, machines=3))
    keys = {name: NodeKeys.generate() for name in "xyz"}
    enrolled = [enrol(invitation, name, keys[name], PATIENCE_S) for name in "xyxz"]
    assert [each.name for each in enrolled] == list("xyxz")
    assert enrolled[0].certificate == enrolled[2].certificate


def test_an_enrolled_machine_can_join_at_once(mesh: Mesh, founder: Node, tmp_path: Path) -> None:
    invitation = invitation_to(mesh, f"tcp://127.0.0.1:{founder.port}")
    enrolled = enrol(invitation, "laptop", NodeKeys.generate(), PATIENCE_S)
    assert enrolled.name == "laptop"
    keystore = Keystore(tmp_path / "joiner", "lab")
    keystore.save_enrolled(enrolled)
    claim = keystore.claim("laptop", client=False, now_ms=now_ms())
    with Node(claim.identity) as laptop:
        laptop.dial(founder)
        wait_until_all_see_all(founder, laptop)
    claim.release()
    assert founder.plane.statistics().enrolments == 1


def test_addresses_are_asked_in_parallel(mesh: Mesh, founder: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    without_name_server(monkeypatch)
    with deaf_port() as (host, port):
        others = (f"tcp://{host}:{port}", f"tcp://{UNKNOWN_NAME}:7650", f"tcp://127.0.0.1:{free_port()}")
        invitation = invitation_to(mesh, *others, f"tcp://localhost:{founder.port}")
        assert enrol(invitation, "laptop", NodeKeys.generate(), PATIENCE_S).name == "laptop"


def test_an_invitation_admits_one_machine(mesh: Mesh, founder: Node) -> None:
    invitation = invitation_to(mesh, f"tcp://127.0.0.1:{founder.port}")
    enrol(invitation, "laptop", NodeKeys.generate(), PATIENCE_S)
    with pytest.raises(InvitationError, match="used"):
        enrol(invitation, "thief", NodeKeys.generate(), PATIENCE_S)
    assert founder.plane.statistics().incidents == {"refused_introduction": 1}


def let_time_run_out_at_the_first_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    answers: list[bytes] = []
    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + len(answers) * PATIENCE_S)
    monkeypatch.setattr(enrolment, "decode_answer", lambda frame: answers.append(frame) or decode_answer(frame))
    monkeypatch.setattr(enrolment, "time", clock)


def test_a_member_without_the_authority_cannot_enrol_and_the_founder_beside_it_does(
    mesh: Mesh, founder: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Node(mesh.identity("b")) as other:
        addresses = [f"tcp://127.0.0.1:{node.port}" for node in (other, founder)]
        assert enrol(invitation_to(mesh, *addresses), "laptop", NodeKeys.generate(), PATIENCE_S).name == "laptop"
        let_time_run_out_at_the_first_answer(monkeypatch)
        with pytest.raises(InvitationError, match="is not a CA of the mesh"):
            enrol(invitation_to(mesh, addresses[0]), "tablet", NodeKeys.generate(), PATIENCE_S)


def test_a_failed_enrolment_names_the_addresses(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    resolve = Resolver.resolve

    def resolve_in_time(resolver: Resolver, host: str, answer: Callable[[tuple[str, ...], str], None]) -> None:
        done = threading.Event()
        resolve(resolver, host, lambda found, error: answer(found, error) or done.set())
        assert done.wait(PATIENCE_S)

    monkeypatch.setattr(Resolver, "resolve", resolve_in_time)
    without_name_server(monkeypatch)
    addresses = (f"tcp://127.0.0.1:{free_port()}", f"tcp://{UNKNOWN_NAME}:7650")
    told = "{}: connection refused; {}: cannot look up .*firewalls".format(*addresses)
    with pytest.raises(InvitationError, match=told) as caught:
        enrol(invitation_to(mesh, *addresses), "laptop", NodeKeys.generate(), 0.3)
    assert "\n" not in str(caught.value)


def test_a_node_that_is_too_busy_to_answer_is_not_called_foreign(mesh: Mesh) -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as mute,
        pytest.raises(InvitationError, match="the port is open but did not respond"),
    ):
        enrol(invitation_to(mesh, f"tcp://127.0.0.1:{mute.getsockname()[1]}"), "laptop", NodeKeys.generate(), 0.3)


def test_an_abandoned_enrolment_ends_soon(mesh: Mesh) -> None:
    asked: list[float] = []

    def is_abandoned() -> bool:
        asked.append(time.monotonic())
        return len(asked) == 3

    with pytest.raises(InvitationError, match="cancelled before any node replied"):
        enrol(invitation_to(mesh, f"tcp://127.0.0.1:{free_port()}"), "laptop", NodeKeys.generate(), 600.0, is_abandoned)
    assert len(asked) == 3


def test_another_mesh_does_not_answer(mesh: Mesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(enrolment, "PROBE_TIMEOUT_S", PATIENCE_S)
    other = Mesh(tmp_path / "other", "other")
    with Node(other.identity("x"), authority=other.authority) as stranger:
        with pytest.raises(InvitationError, match="not a node of this mesh"):
            enrol(invitation_to(mesh, f"tcp://127.0.0.1:{stranger.port}"), "laptop", NodeKeys.generate(), 0.5)
        assert stranger.plane.statistics().enrolments == 0


# -- renewal -----------------------------------------------------------------------------------------------------------


class Member:
    """The running node of an enrolled machine, as far as its certificate is concerned."""

    def __init__(self, mesh: Mesh, founder: Node, home: Path, days_old: int, port_forwards=None, wait_s=0.0) -> None:
        keys = NodeKeys.generate()
        issued_ms = now_ms() - days_old * DAY_MS
        invitation = parse_join_string(
            mesh.authority.create_invitation(issued_ms, HOUR_MS, [f"tcp://127.0.0.1:{free_port()}"])
        )
        answer = mesh.authority.enrol(make_request(invitation, "laptop", keys), issued_ms)
        self.keystore = Keystore(home, "lab")
        self.keystore.save_enrolled(open_answer(invitation, keys, answer, now_ms()))
        self.claim = self.keystore.claim("laptop", client=False, now_ms=now_ms())
        self.incidents: list[str] = []
        holder = CertificateIssuer(f"tcp://127.0.0.1:{founder.port}", True, port_forwards, wait_s)
        self.has_met_founder = True
        self.renewal = CertificateRenewal(
            self.keystore,
            self.claim,
            client=False,
            renewed=lambda: None,
            incidents=IncidentLog(lambda incident: self.incidents.append(incident.kind)),
            issuers=lambda: [holder] if self.has_met_founder else [],
        )

    def days_left(self) -> int:
        """After a check of its certificate."""
        asyncio.run(self.renewal.renew_if_due())
        self.claim.release()
        return round((self.claim.identity.period_ms[1] - now_ms()) / DAY_MS)


@pytest.mark.parametrize(("days_old", "days_left"), [(10, 355), (200, 365), (364, 365)])
def test_a_certificate_is_renewed_after_half_of_its_lifetime(
    mesh: Mesh, founder: Node, tmp_path: Path, days_old: int, days_left: int
) -> None:
    member = Member(mesh, founder, tmp_path / "laptop", days_old)
    assert member.days_left() == days_left
    assert member.incidents == []


@pytest.mark.parametrize(("days_old", "days_left"), [(190, 175), (210, 365)])
def test_renewal_in_a_large_mesh_waits_for_its_turn_unless_it_is_overdue(
    mesh: Mesh, founder: Node, tmp_path: Path, days_old: int, days_left: int
) -> None:
    assert Member(mesh, founder, tmp_path / "laptop", days_old, wait_s=300.0).days_left() == days_left


@in_loop
async def test_renewal_that_has_waited_for_its_turn_is_made_before_the_next_hourly_check(
    mesh: Mesh, founder: Node, tmp_path: Path
) -> None:
    member = Member(mesh, founder, tmp_path / "laptop", days_old=190, wait_s=0.2)
    before = member.claim.identity
    with closing(StoppedClock()) as clock:
        running = asyncio.create_task(member.renewal.run(sleep=lambda: asyncio.to_thread(os.sched_yield)))
        await until(lambda: clock.has_timers, "it waits")
        await clock.advance(INVALID_INTERVAL_S)
        await until(lambda: member.claim.identity is not before, "it is renewed")
        running.cancel()
    member.claim.release()


def test_an_issuer_that_cannot_be_dialled_renews_through_its_relay(mesh: Mesh, tmp_path: Path) -> None:
    with (
        Node(mesh.identity("a"), authority=mesh.authority, hosts=("127.0.0.2",), machine="a") as hidden,
        Node(mesh.identity("server"), machine="server") as server,
    ):
        hidden.dial(server)
        wait_until_all_see_all(hidden, server)
        port_forwards = partial(server.plane.port_forwards, hidden.plane.loop.membership.record)
        assert Member(mesh, server, tmp_path / "laptop", 200, port_forwards).days_left() == 365


@in_loop
async def test_a_node_is_not_warned_before_it_could_meet_whoever_renews_its_certificate(
    mesh: Mesh, founder: Node, tmp_path: Path
) -> None:
    member = Member(mesh, founder, tmp_path / "laptop", days_old=360)
    member.has_met_founder = False
    before = member.claim.identity
    with closing(StoppedClock()) as clock:
        running = asyncio.create_task(member.renewal.run())
        await clock.advance(INVALID_INTERVAL_S / 2)
        await until(lambda: clock.has_timers, "it waits")
        member.has_met_founder = True
        await clock.advance(INVALID_INTERVAL_S / 2)
        await until(lambda: member.claim.identity is not before or member.incidents, "it is renewed")
        running.cancel()
    member.claim.release()
    assert member.incidents == []


def test_a_machine_with_an_expired_certificate_needs_an_invitation(mesh: Mesh, founder: Node, tmp_path: Path) -> None:
    machine = StoredNode("laptop", NodeKeys.generate(), b"")
    chain = mesh.authority.issue(
        "laptop", machine.keys.curve_public, machine.keys.signing_public, now_ms() - 366 * DAY_MS
    )
    with pytest.raises(InvitationError, match="expired"):
        renew(invitation_to(mesh, f"tcp://127.0.0.1:{founder.port}"), replace(machine, certificate=chain), PATIENCE_S)


def test_nobody_is_certified_by_the_certificate_of_another(mesh: Mesh, founder: Node) -> None:
    thief = StoredNode("b", NodeKeys.generate(), mesh.identity("b").certificate)
    with pytest.raises(InvitationError, match="does not match the key"):
        renew(invitation_to(mesh, f"tcp://127.0.0.1:{founder.port}"), thief, PATIENCE_S)
