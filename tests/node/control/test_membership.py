"""The control plane of a mesh in which each node watches some of the others; and port probes."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Self

import pytest

from tests.node.control.mesh import (
    PATIENCE_S,
    Mesh,
    Node,
    deaf_port,
    make_meshes_wide,
    wait_for,
    wait_until_all_see_all,
    wait_until_connected,
)
from zmesh.base.model import now_ms
from zmesh.base.records import AgentRecord
from zmesh.node.control.connections import MAX_PROBES, PortProbes, Reactor
from zmesh.node.control.membership import MembershipDriver
from zmesh.node.control.routes import PeerRoutes
from zmesh.node.control.thread import ControlLoop
from zmesh.registry.protocol import view
from zmesh.registry.protocol.membership import Membership
from zmesh.registry.protocol.messages import ProbeOutcome
from zmesh.security.crypto.certificates import Verifier
from zmesh.transport.interfaces import ControlAddress

NODES = 10


@pytest.fixture
def wide(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Node]]:
    """Ten nodes of which each watches some of the others, as in large meshes; all know the first."""
    make_meshes_wide(monkeypatch, 4)
    mesh = Mesh(tmp_path, "lab")
    with ExitStack() as stack:
        nodes = [stack.enter_context(Node(mesh.identity(f"n{number}"))) for number in range(NODES)]
        for node in nodes[1:]:
            node.dial(nodes[0])
        wait_until_all_see_all(*nodes)
        yield nodes


def test_all_know_all_by_their_records_and_a_killed_one_is_dead_for_all(wide: list[Node]) -> None:
    for node in wide:
        for other in wide:
            if other is not node:
                notice = node.last(other.name)
                assert notice.event.record.agents == other.record.agents
                assert (notice.host, notice.curve_public) == ("127.0.0.1", other.identity.curve_public)
                assert notice.fingerprint == other.identity.fingerprint
    neighbours = members_of(wide[3]).view.neighbours("n3")
    wait_until_connected(wide[3], *(node for node in wide if node.name in neighbours))
    wide[3].stop(goodbye=False)
    rest = [node for node in wide if node is not wide[3]]
    for node in rest:
        wait_for(lambda n=node: n.kinds("n3")[-1] == "died", "n3 is dead")
    assert [node.kinds(other.name) for node in rest for other in rest if "died" in node.kinds(other.name)] == []


def test_a_large_record_and_a_leave_reach_all_members(wide: list[Node]) -> None:
    agents = tuple(AgentRecord(number, (), {"of": "x" * 4096}) for number in range(250))
    wide[5].plane.update_record(agents=agents)
    rest = [node for node in wide if node is not wide[5]]
    for node in rest:
        wait_for(lambda n=node: n.last("n5").event.record.agents == agents, "the record is there")
    wide[5].stop(goodbye=True)
    for node in rest:
        wait_for(lambda n=node: n.kinds("n5")[-1] == "left", "n5 has left")
        assert "died" not in node.kinds("n5")


def test_a_leave_reaches_a_leader_without_an_open_connection(wide: list[Node]) -> None:
    """A leaving node notifies its neighbours as well, but those act 4 s later at the soonest."""
    view = members_of(wide[0]).view
    by_name = {node.name: node for node in wide}
    pairs = [(node.name, leader) for node in wide for leader in view.leaders() if leader != node.name]
    leaver, leader = next(pair for pair in pairs if pair[1] not in view.neighbours(pair[0]))
    links = loop_of(by_name[leaver]).links
    closed = threading.Event()
    loop_of(by_name[leaver]).call(lambda: links.close(leader))
    loop_of(by_name[leaver]).call(closed.set)
    wait_for(closed.is_set, "the connection is closed")
    heard = by_name[leader].plane.last_heard_ms(leaver) or 0
    by_name[leaver].stop(goodbye=True)
    wait_for(lambda: (by_name[leader].plane.last_heard_ms(leaver) or 0) > heard, "the leader is notified")


def test_a_member_that_others_watch_counts_as_heard_when_a_neighbour_confirms_the_view(wide: list[Node]) -> None:
    """When a node was last heard does not stand still because somebody else hears it."""
    view = members_of(wide[0]).view
    unwatched = [name for name in view.members if name != "n0" and name not in view.neighbours("n0")]
    assert unwatched
    heard = {name: wide[0].plane.last_heard_ms(name) or 0 for name in unwatched}
    for name in unwatched:
        wait_for(lambda n=name: (wide[0].plane.last_heard_ms(n) or 0) > heard[n] + 1000, "it advances")
    wide[1].stop(goodbye=True)
    wait_for(lambda: wide[0].kinds("n1")[-1] == "left", "n1 has left")
    last = wide[0].plane.last_heard_ms("n1")
    other = next(name for name in unwatched if name != "n1")
    heard[other] = wide[0].plane.last_heard_ms(other) or 0
    wait_for(lambda: (wide[0].plane.last_heard_ms(other) or 0) > heard[other], "the view is confirmed again")
    assert wide[0].plane.last_heard_ms("n1") == last, "nobody confirms who is no member"


def loop_of(node: Node) -> ControlLoop:
    loop = node.plane.loop
    assert loop is not None
    return loop


def members_of(node: Node) -> Membership:
    members = loop_of(node).membership
    assert isinstance(members, MembershipDriver)
    return members.machine


STATED = ("127.0.0.9", "127.0.0.1")  # nobody listens at the first


def routes_known(nodes: list[Node]) -> int:
    return sum(bool(node.last(other.name).host) for node in nodes for other in nodes if other is not node)


@pytest.fixture
def wide_from_the_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Node]]:
    """Control planes that state two addresses each, and watch two others each, in a mesh that is wide from the start.

    They have not seen each other yet.
    """
    make_meshes_wide(monkeypatch, 1)
    view.ring_positions.cache_clear()
    monkeypatch.setattr(view, "RINGS", 1)
    mesh = Mesh(tmp_path, "lab")
    with ExitStack() as stack:
        nodes = [stack.enter_context(Node(mesh.identity(f"n{number}"), hosts=STATED)) for number in range(16)]
        for node in nodes[1:]:
            node.dial(nodes[0])
        yield nodes
    view.ring_positions.cache_clear()


def test_in_a_wide_mesh_a_node_makes_few_handshakes_and_others_on_demand(wide_from_the_start: list[Node]) -> None:
    nodes = wide_from_the_start
    wait_until_all_see_all(*nodes)
    assert (
        routes_known(nodes) < 16 * 15
    )  # two neighbours each, and the leaders of the first views: more, where joins are slow
    pairs = ((node, other) for node in nodes for other in nodes if other is not node)
    asker, away = next((node, other) for node, other in pairs if not node.last(other.name).host)
    asker.plane.find(away.name)
    wait_for(lambda: asker.last(away.name).host == "127.0.0.1", "the way is found, at the address that answers")
    assert (asker.kinds(away.name)[-1], asker.last(away.name).is_wide) == ("changed", True)


@pytest.fixture
def eager_routes(monkeypatch: pytest.MonkeyPatch) -> None:
    """A fixture, so that it applies before the nodes begin to join."""
    monkeypatch.setattr(PeerRoutes, "find_if_cheap", lambda routes, to, is_used: routes.find(to, is_member=True))


@pytest.mark.ablation
@pytest.mark.slow
def test_without_the_rule_every_node_finds_routes_to_all(eager_routes: None, wide_from_the_start: list[Node]) -> None:
    nodes = wide_from_the_start[:12]
    wait_until_all_see_all(*nodes)
    wait_for(lambda: routes_known(nodes) == 12 * 11, "all know the way to all")


def test_two_meshes_become_one_when_one_node_is_pointed_at_the_other(tmp_path: Path) -> None:
    mesh = Mesh(tmp_path, "lab")
    with ExitStack() as stack:
        a, b, c, d = [stack.enter_context(Node(mesh.identity(name))) for name in "abcd"]
        b.dial(a)
        d.dial(c)
        wait_until_all_see_all(a, b)
        wait_until_all_see_all(c, d)
        d.dial(a)
        wait_until_all_see_all(a, b, c, d)
        assert [node.incidents() for node in (a, b, c, d)] == [[], [], [], []]


# -- port probes -------------------------------------------------------------------------------------------------------


class Prober:
    """Port probes on a reactor of their own, and their outcomes."""

    def __init__(self, wait_s: float = 5.0) -> None:
        self.reactor = Reactor()
        self.now = 0.0
        self.answers: list[tuple[str, ProbeOutcome]] = []
        self.probes = PortProbes(self.reactor, lambda: self.now, wait_s, lambda *answer: self.answers.append(answer))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.probes.close()
        self.reactor.close()

    def run(self) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while not self.answers:
            assert time.monotonic() < deadline
            for action in self.reactor.wait(0.1):
                action()


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_a_port_that_is_listened_on_is_open_and_another_refused(host: str) -> None:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with Prober() as prober, closing(socket.socket(family)) as server:
        server.bind((host, 0))
        port = server.getsockname()[1]
        prober.probes.probe("a", ControlAddress(host, port, b""))
        assert prober.answers == [], "never from within the call"
        prober.run()
        server.listen()
        prober.probes.probe("a", ControlAddress(host, port, b""))
        before = prober.answers
        prober.answers = []
        prober.run()
        assert (before, prober.answers) == ([("a", ProbeOutcome.REFUSED)], [("a", ProbeOutcome.OPEN)])
        assert prober.probes.next_deadline() is None


@pytest.fixture
def deaf() -> Iterator[ControlAddress]:
    with deaf_port() as (host, port):
        yield ControlAddress(host, port, b"")


def test_a_probe_that_nobody_answers_is_given_up_in_time_and_one_is_enough(deaf: ControlAddress) -> None:
    with Prober() as prober:
        prober.probes.probe("a", deaf)
        prober.probes.probe("a", deaf)
        assert prober.probes.next_deadline() == 5.0
        prober.probes.handle_timeout()
        assert prober.answers == []
        prober.now = 5.0
        prober.probes.handle_timeout()
        assert prober.answers == [("a", ProbeOutcome.SILENT)]


def test_the_number_of_probes_is_limited(deaf: ControlAddress) -> None:
    with Prober() as prober:
        for number in range(MAX_PROBES + 10):
            prober.probes.probe(f"n{number}", deaf)
        prober.now = 5.0
        prober.probes.handle_timeout()
        assert prober.answers == [(f"n{number}", ProbeOutcome.SILENT) for number in range(MAX_PROBES)]


def test_what_a_revoked_node_has_sent_is_dropped_though_its_name_is_given_again(tmp_path: Path) -> None:
    """Its last frames may still be unread, and bear the name. Whoever has it now is heard a moment later."""
    mesh = Mesh(tmp_path, "lab")
    with Node(mesh.identity("a")) as a, Node(mesh.identity("b")) as b:
        b.dial(a)
        wait_until_all_see_all(a, b)
        members = loop_of(a).membership
        again = b.identity
        verified = Verifier(again.mesh_id, again.authority_public).verify(again.certificate, now_ms())
        heard: list[bool] = []

        def give_name_again() -> None:
            members.allowed.expel("b", "a test")
            members.allowed.admit(verified, again.certificate)
            heard.append("b" not in members.plane_state.expelled)

        loop_of(a).call(give_name_again)
        wait_for(lambda: heard, "the name is given again")
        assert heard == [False]
        wait_for(lambda: "b" not in members.plane_state.expelled, "its new bearer is heard")
