"""Nodes of different versions refuse each other, and each machine is reported once, with the upgrade step."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tests.node.control.mesh import EAGER, Mesh, Node, wait_for, wait_until_all_see_all
from tests.node.control.test_admission import answer_to, hello_of
from zmesh.base.incidents import IncidentLog
from zmesh.base.records import Contact
from zmesh.base.version import PROTOCOL_VERSION, release_of
from zmesh.node.control.handshake.client import HandshakeClient
from zmesh.node.control.handshake.versions import MISMATCH_MEMORY_S, VersionMismatches
from zmesh.registry.protocol.handshake import Rejection, Welcome

LAPTOP = Contact("laptop/2", 1, ("10.0.0.5", "fd00::5"), 7650, "m")
ADDRESS = "tcp://10.0.0.5:7650"


@pytest.fixture
def mesh(tmp_path):
    return Mesh(tmp_path, "lab")


@pytest.mark.parametrize(
    ("version", "release", "outdated"),
    [(2, "0.11 or earlier", "laptop"), (PROTOCOL_VERSION + 1, f"0.{PROTOCOL_VERSION + 1}", "desk")],
)
def test_other_version_is_refused_until_it_is_upgraded(mesh, version, release, outdated):
    laptop = mesh.identity("laptop")
    with Node(mesh.identity("desk")) as desk:
        hello = hello_of(laptop, desk)
        for _ in range(3):
            answer = answer_to(replace(hello, version=(version,)), laptop, desk)

        assert isinstance(answer, Rejection)
        assert (answer.code, answer.version, answer.node_id) == ("version", PROTOCOL_VERSION, "desk")
        assert (
            f"machine laptop runs zmesh {release}, but machine desk runs {release_of(PROTOCOL_VERSION)}"
            in answer.detail
        )
        assert f"machine {outdated}" in answer.detail.partition(". ")[2]
        assert [(each.kind, each.source, each.reason) for each in desk.incidents()] == [
            ("wrong_version", "laptop", answer.detail)
        ]
        assert desk.plane.problems() == desk.incidents()
        assert desk.plane.allowed.by_name("laptop") is None

        assert isinstance(answer_to(hello, laptop, desk), Welcome)
        assert [each for each in desk.plane.problems() if each.kind == "wrong_version"] == []


def test_stranger_cannot_cause_a_report_of_another_version(mesh, tmp_path):
    member = mesh.identity("laptop")
    stranger = replace(Mesh(tmp_path / "other", "other").identity("laptop"), gate_public=member.gate_public)
    with Node(mesh.identity("desk")) as desk:
        hello = replace(hello_of(stranger, desk), version=(2,), mesh_id=member.mesh_id)
        assert answer_to(hello, stranger, desk).code == "other_mesh"
        assert desk.plane.problems() == []


def test_dialler_reports_a_seed_of_another_version_once_and_joins_after_the_upgrade(mesh, monkeypatch):
    version = PROTOCOL_VERSION + 1
    request = HandshakeClient.request
    monkeypatch.setattr(HandshakeClient, "request", lambda client: replace(request(client), version=(version,)))
    with Node(mesh.identity("desk")) as desk, Node(mesh.identity("laptop"), timings=EAGER) as laptop:
        laptop.dial(desk)
        wait_for(lambda: laptop.plane.statistics().dials_opened >= 3, "the seed is dialled again")
        assert [(each.kind, each.source) for each in laptop.incidents()] == [("wrong_version", "desk")]

        version = PROTOCOL_VERSION
        wait_until_all_see_all(desk, laptop)
        assert laptop.plane.problems() == desk.plane.problems() == []


def test_problem_ends_when_the_upgraded_machine_joins_through_another_node(mesh):
    laptop_identity = mesh.identity("laptop")
    with Node(mesh.identity("desk")) as desk, Node(mesh.identity("shelf")) as shelf:
        shelf.dial(desk)
        wait_until_all_see_all(desk, shelf)
        answer_to(replace(hello_of(laptop_identity, desk), version=(2,)), laptop_identity, desk)
        assert [each.kind for each in desk.plane.problems()] == ["wrong_version"]
        with Node(laptop_identity) as laptop:
            laptop.dial(shelf)
            wait_until_all_see_all(desk, shelf, laptop)
            assert desk.plane.problems() == []


class Desk:
    """The mismatches of one node, on a clock that the test sets."""

    def __init__(self):
        self.now = 0.0
        self.incidents = IncidentLog(lambda incident: None)
        self.mismatches = VersionMismatches("desk", self.incidents, lambda: self.now)

    def sources(self):
        return [problem.source for problem in self.incidents.problems()]


def test_address_is_listed_until_its_machine_is_known():
    desk = Desk()
    assert f"the machine at {ADDRESS} runs zmesh 0.11 or earlier" in desk.mismatches.was_refused(ADDRESS, None, 0)
    assert desk.sources() == [ADDRESS]

    desk.mismatches.refuse(LAPTOP, 2)
    assert "machine laptop runs" in desk.mismatches.was_refused(ADDRESS, None, 0)
    assert desk.sources() == ["laptop"]


def test_upgrade_ends_the_problem_of_a_forwarded_address():
    desk = Desk()
    desk.mismatches.was_refused("tcp://203.0.113.7:9000", None, 0)
    desk.mismatches.resolve(LAPTOP, ["tcp://203.0.113.7:9000"])
    assert desk.sources() == []


def test_problem_ends_when_the_machine_is_no_longer_heard():
    desk = Desk()
    for _ in range(3):
        desk.mismatches.refuse(LAPTOP, 2)
        desk.now += MISMATCH_MEMORY_S - 1
        desk.mismatches.reconcile()
        assert desk.sources() == ["laptop"]
    desk.now += 1
    desk.mismatches.reconcile()
    assert desk.sources() == []


def test_nodes_of_one_machine_are_told_apart():
    reason = Desk().mismatches.refuse(replace(LAPTOP, node_id="desk/2"), 2)
    assert reason.startswith("node desk/2 runs zmesh 0.11 or earlier, but node desk runs")
