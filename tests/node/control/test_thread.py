"""The control plane of real nodes: joining, leaving, restarts, and nodes that use the same name."""

from __future__ import annotations

import ctypes
import re
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import zmq
from msgspec.structs import replace

from perf.harness.servers import node_port
from tests.node.control.mesh import (
    EAGER,
    PATIENT,
    UNKNOWN_NAME,
    Mesh,
    Node,
    child_of,
    deaf_port,
    no_more_files,
    wait_for,
    wait_until_all_see_all,
    wait_until_connected,
    wait_until_heard,
    without_name_server,
)
from zmesh.base.records import AgentRecord
from zmesh.node.control import health
from zmesh.node.control import thread as control
from zmesh.node.control.connections import Reactor
from zmesh.node.control.membership import MembershipDriver
from zmesh.node.control.routes import PeerRoutes
from zmesh.registry.control_events import IncarnationNotice
from zmesh.registry.protocol.handshake import NO_ANSWER
from zmesh.registry.protocol.self_state import IncarnationBumper

DAY_MS = 86_400_000


@pytest.fixture
def mesh(tmp_path: Path) -> Mesh:
    return Mesh(tmp_path, "lab")


@pytest.fixture
def pair(mesh: Mesh) -> Iterator[tuple[Node, Node]]:
    with Node(mesh.identity("a"), timings=EAGER) as a, Node(mesh.identity("b")) as b:
        b.dial(a)
        wait_until_all_see_all(a, b)
        wait_until_connected(b, a)
        yield a, b


def test_two_find_each_other(pair: tuple[Node, Node]) -> None:
    a, b = pair
    notice = a.last("b")
    assert notice.host == "127.0.0.1"
    assert notice.curve_public == b.identity.curve_public
    assert notice.fingerprint == b.identity.fingerprint
    assert notice.event.record == b.record
    assert a.kinds("b") == b.kinds("a") == ["joined"]
    assert a.incidents() == b.incidents() == []
    wait_for(lambda: (a.plane.last_heard_ms("b") or 0) > 0, "a heartbeat of b")


def test_a_third_is_found_through_the_second(pair: tuple[Node, Node], mesh: Mesh) -> None:
    a, b = pair
    with Node(mesh.identity("c")) as c:
        c.dial(b)
        wait_until_all_see_all(a, b, c)
        assert [n.incidents() for n in (a, b, c)] == [[], [], []]


def test_a_record_reaches_the_others(pair: tuple[Node, Node]) -> None:
    a, b = pair
    for number in range(50):
        b.plane.update_record(agents=tuple(AgentRecord(n) for n in range(number + 1)))
    wait_for(lambda: len(a.last("b").event.record.agents) == 50, "all agents are known")
    b.plane.update_record(maintenance=True)
    wait_for(lambda: a.last("b").event.record.maintenance, "the maintenance is known")


def test_a_killed_node_is_noticed_before_its_silence_says_so(pair: tuple[Node, Node]) -> None:
    a, b = pair
    b.stop(goodbye=False)
    wait_for(lambda: a.kinds("b") == ["joined", "suspected", "died"], "b is dead", EAGER.suspect_after_s - 1)


def test_a_graceful_leave_is_no_death(pair: tuple[Node, Node]) -> None:
    a, b = pair
    b.stop(goodbye=True)
    wait_for(lambda: a.kinds("b") == ["joined", "left"], "b has left")


def test_a_restarted_node_is_known_by_its_new_incarnation(pair: tuple[Node, Node]) -> None:
    a, b = pair
    b.stop(goodbye=False)
    with Node(b.identity, port=b.port) as again:
        again.dial(a)
        wait_for(lambda: a.last("b").event.record.incarnation == again.record.incarnation, "the new incarnation")
        assert a.kinds("b")[-1] in ("restarted", "joined")  # by whether a had noticed that it was gone
        wait_for(lambda: again.kinds("a") == ["joined"], "b knows a")


def test_a_restarted_node_is_found_again_without_dialling_anybody(pair: tuple[Node, Node]) -> None:
    a, b = pair
    b.stop(goodbye=False)
    wait_for(lambda: "died" in a.kinds("b"), "b is dead")
    with Node(b.identity, port=b.port) as again:  # dials nobody: a redials it
        wait_for(lambda: again.kinds("a") == ["joined"], "b knows a")
        wait_for(lambda: a.last("b").event.record.incarnation == again.record.incarnation, "a knows the new b")


@pytest.mark.parametrize("goodbye", [False, True])
def test_an_incarnation_that_is_not_above_the_last_is_bumped(pair: tuple[Node, Node], goodbye: bool) -> None:
    """A node's directory keeps its last incarnation, so that this takes a lost directory and a clock set back."""
    a, b = pair
    b.stop(goodbye=goodbye)
    wait_for(lambda: a.kinds("b")[-1] in ("died", "left"), "b is gone")
    with Node(b.identity, incarnation=b.record.incarnation - DAY_MS) as again:
        again.dial(a, persistent=False)  # it asks again all the same, once it has a number
        wait_for(lambda: again.kinds("a") == ["joined"], "b knows a")
        wait_for(lambda: a.last("b").event.record.incarnation == b.record.incarnation + 1, "a knows the new b")
        assert "clock" in a.incidents("superseded")[0].reason
        assert again.incidents("refused_by_peer") == []
        assert a.plane.statistics().members == 2


def test_a_node_that_does_not_bump_its_incarnation_is_refused_and_reports_it(
    pair: tuple[Node, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(IncarnationBumper, "request_incarnation", lambda succession, above: False)
    a, b = pair
    b.stop(goodbye=False)
    wait_for(lambda: a.kinds("b")[-1] == "died", "b is gone")
    with Node(b.identity, incarnation=b.record.incarnation - DAY_MS) as again:
        again.dial(a)
        wait_for(lambda: again.incidents("refused_by_peer") and a.incidents("superseded"), "both are told")
        assert "clock" in again.incidents("refused_by_peer")[0].reason
        assert a.kinds("b")[-1] == "died"


def _silent(_connection: socket.socket) -> None:
    pass


def _web(connection: socket.socket) -> None:
    connection.recv(1)
    connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")


@pytest.mark.slow
def test_a_seed_is_dialled_until_it_is_up_and_again_after_it_was_gone(mesh: Mesh) -> None:
    with Node(mesh.identity("a"), timings=EAGER) as a:
        identity = mesh.identity("b")
        port = node_port()
        a.plane.dial([("127.0.0.1", port)], True)
        wait_for(lambda: a.incidents("seed_unanswered"), "the seed is reported")
        with Node(identity, port=port, timings=EAGER) as first:
            wait_for(lambda: a.sees(first), "a sees b")
            first.stop(goodbye=True)
        wait_for(lambda: a.kinds("b")[-1] == "left", "b has left")
        with Node(identity, port=port, timings=EAGER) as second:
            wait_for(lambda: a.last("b").event.record.incarnation == second.record.incarnation, "a sees b again")
        assert len(a.incidents("seed_unanswered")) == 1


@pytest.mark.slow
@pytest.mark.parametrize("goodbye", [True, False])
def test_a_former_member_that_discovery_still_lists_is_not_reported(mesh: Mesh, goodbye: bool) -> None:
    with Node(mesh.identity("a"), timings=EAGER) as a:
        with Node(mesh.identity("b"), port=node_port(), timings=EAGER) as b:
            b.dial(a)
            wait_until_all_see_all(a, b)
            b.stop(goodbye=goodbye)
        wait_for(lambda: a.kinds("b")[-1] in ("left", "died"), "b is gone")
        seed_port = node_port()
        a.dial(b)
        a.plane.dial([("127.0.0.1", seed_port)], True)
        wait_for(lambda: a.incidents("seed_unanswered"), "the later dial is reported")
        assert [each.source for each in a.incidents("seed_unanswered")] == [f"tcp://127.0.0.1:{seed_port}"]


def test_a_seed_that_has_left_is_dialled_until_it_is_back(mesh: Mesh) -> None:
    with Node(mesh.identity("a"), timings=EAGER) as a:
        with Node(mesh.identity("b")) as first:
            a.dial(first)
            wait_until_all_see_all(a, first)
            first.stop(goodbye=True)
        wait_for(lambda: a.kinds("b")[-1] == "left", "b has left")
        with Node(first.identity, port=first.port) as second:
            wait_for(lambda: a.last("b").event.record.incarnation == second.record.incarnation, "a sees b again")


def test_a_node_behind_a_firewall_is_named_with_its_ports(mesh: Mesh) -> None:
    """It reaches the others, and they do not reach it."""
    with Node(mesh.identity("a")) as a, Node(mesh.identity("b"), hosts=("127.0.0.2",)) as b:
        b.dial(a)
        wait_for(lambda: a.incidents("one_sided"), "a has noticed")
        (incident,) = a.incidents("one_sided")
        assert (
            f"b can connect to this node, but does not respond at 127.0.0.2: open its ports {b.port} to"
            in incident.reason
        )


def test_a_node_that_has_just_left_is_not_blamed_for_a_firewall(mesh: Mesh) -> None:
    """It was heard a moment ago, and its next start cannot be dialled until that has a relay."""
    with Node(mesh.identity("a")) as a, Node(mesh.identity("b")) as b:
        b.dial(a)
        wait_until_all_see_all(a, b)
        members = a.plane.loop.membership
        contact = members.view.members["b"].contact
        b.stop(goodbye=True)
        wait_for(lambda: a.kinds("b")[-1] == "left", "b has left")
        a.stop(goodbye=False)
        members.cannot_dial(replace(contact, incarnation=contact.incarnation + 1))
        assert a.incidents("one_sided") == []


@pytest.mark.slow
def test_a_firewall_is_named_also_after_its_node_was_taken_for_dead(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    handshake_failed = MembershipDriver.handshake_failed

    def after_a_stall(members: MembershipDriver, node_id: str, reason: str) -> None:
        if node_id in members.machine.view.members:
            members.heard_ms.clear()
        handshake_failed(members, node_id, reason)

    monkeypatch.setattr(MembershipDriver, "handshake_failed", after_a_stall)
    hasty = replace(PATIENT, suspect_after_s=0.5, dead_after_s=0.75)  # b greets it once a second
    with Node(mesh.identity("a"), timings=hasty) as a, Node(mesh.identity("b"), hosts=("127.0.0.2",)) as b:
        b.dial(a)
        wait_for(lambda: a.incidents("one_sided"), "a has noticed")


@pytest.mark.slow
def test_a_node_that_was_killed_and_is_back_at_other_ports_has_no_firewall(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The search for its old ports fails only after it is back, unless one for its new ports replaces it."""
    failed: list[str] = []
    handshake_failed = MembershipDriver.handshake_failed

    def note(members: MembershipDriver, node_id: str, reason: str) -> None:
        handshake_failed(members, node_id, reason)
        failed.append(reason)

    monkeypatch.setattr(MembershipDriver, "handshake_failed", note)
    with Node(mesh.identity("a"), timings=EAGER) as a:
        with Node(mesh.identity("b")) as b:
            b.dial(a)
            wait_until_all_see_all(a, b)
            wait_until_connected(b, a)
            connected_at = time.monotonic()
            dials = a.plane.statistics().dials_opened
            wait_for(lambda: time.monotonic() > connected_at + EAGER.redial_interval_s, "a may look for b again")
            b.stop(goodbye=False)
        wait_for(lambda: a.plane.statistics().dials_opened > dials, "a looks for b")
        dials = a.plane.statistics().dials_opened
        with Node(b.identity) as again:
            again.dial(a)
            wait_until_all_see_all(a, again)
            wait_for(lambda: failed or a.plane.statistics().dials_opened > dials, "the search has ended")
            assert set(failed) <= {NO_ANSWER}
            assert a.incidents("one_sided") == []


def _compute() -> None:
    sum(range(30_000_000))  # one call into C, which keeps the interpreter's lock


def _stall() -> None:
    ctypes.PyDLL(None).usleep(600_000)  # keeps it too, and uses no CPU: as if the process were stopped


@pytest.mark.parametrize(
    ("act", "says"),
    [(_compute, r"called at .*test_thread\.py:\d+ \(_compute\).*process pool"), (_stall, "was suspended")],
)
def test_a_stalled_node_reports_the_cause(
    mesh: Mesh, act: Callable[[], None], says: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health, "STALL_S", 0.2)
    with Node(mesh.identity("a")) as a:

        def is_said() -> bool:
            act()
            return any(re.search(says, incident.reason) for incident in a.incidents("stood_still"))

        wait_for(is_said, "it is said", seen=a.incidents)  # a busy machine may stop it for another reason first


def test_a_node_continues_after_a_watched_socket_was_closed(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    reactor = Reactor()

    def close_without_unwatching(_loop: control.ControlLoop) -> None:
        with a.context.socket(zmq.PAIR) as forgotten:
            reactor.watch(forgotten, lambda: None)

    monkeypatch.setattr(control, "Reactor", iter((reactor, Reactor())).__next__)
    with Node(mesh.identity("a"), timings=EAGER) as a, Node(mesh.identity("b"), timings=EAGER) as b:
        a.plane.call(close_without_unwatching)
        wait_for(lambda: a.incidents("internal_error"), "it is said")
        b.dial(a)
        wait_until_all_see_all(a, b)


def test_a_node_whose_poll_always_fails_says_so_and_can_be_stopped(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_reactor: Reactor, _timeout_s: float) -> None:
        raise OSError("planted")

    monkeypatch.setattr(Reactor, "wait", fail)
    with Node(mesh.identity("a")) as a:
        wait_for(lambda: a.incidents("internal_error"), "it is said")
    assert [incident.source for incident in a.incidents("internal_error")] == ["OSError: planted"]


@pytest.mark.slow
def test_a_node_that_may_open_no_more_files_says_so_and_connects_later(mesh: Mesh) -> None:
    with Node(mesh.identity("a"), timings=EAGER) as a, Node(mesh.identity("b")) as b:
        with no_more_files():
            a.dial(b)
            wait_for(lambda: a.incidents("no_more_files"), "it is said")
        wait_until_all_see_all(a, b)
        assert a.incidents("internal_error") == b.incidents("internal_error") == []


@pytest.mark.parametrize(
    ("listener", "says"),
    [
        pytest.param(_silent, "did not respond, possibly because the node is busy", marks=pytest.mark.slow),
        (_web, "not a node of this mesh"),
    ],
)
def test_the_report_about_a_seed_says_how_it_failed(
    mesh: Mesh, listener: Callable[[socket.socket], None], says: str
) -> None:
    dials_once = replace(PATIENT, redial_interval_s=600.0, redial_interval_max_s=600.0)
    with Node(mesh.identity("a"), timings=dials_once) as a, socket.create_server(("127.0.0.1", 0)) as server:
        a.plane.dial([server.getsockname()], True)
        connection, _ = server.accept()
        with connection:
            address = "tcp://{}:{}".format(*server.getsockname())
            wait_for(lambda: a.plane.awaited() == {address}, "it may be a node that is slow")
            listener(connection)
            wait_for(lambda: a.incidents("seed_unanswered"), "it is said")
            assert a.plane.awaited() == set()
        assert says in a.incidents("seed_unanswered")[0].reason
        assert a.incidents("foreign_mesh") == []


def test_unreachable_addresses_cost_nothing_and_names_are_looked_up(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    """ZeroMQ would give each of them three seconds: one after the other they would take longer than the test waits."""
    without_name_server(monkeypatch)
    unreachable = [f"127.0.1.{number}" for number in range(1, 7)]
    hosts = (*unreachable, "127.0.0.1")
    with ExitStack() as stack:
        a = stack.enter_context(Node(mesh.identity("a"), hosts=hosts))
        b = stack.enter_context(Node(mesh.identity("b"), hosts=hosts))
        deaf = [stack.enter_context(deaf_port(host, a.port)) for host in unreachable]
        b.plane.dial([*deaf, (UNKNOWN_NAME, a.port), ("localhost", a.port)], True)
        wait_until_all_see_all(a, b)
        assert a.last("b").host == "127.0.0.1"
        wait_for(lambda: threads_named("zmesh-resolve") == [], "no lookup is running")


def threads_named(prefix: str) -> list[str]:
    return [thread.name for thread in threading.enumerate() if thread.name.startswith(prefix)]


def test_nodes_of_one_machine_meet_on_the_loopback(mesh: Mesh) -> None:
    hosts = ("127.0.1.7",)  # nobody is there, as at the address of a cable that was pulled
    with (
        Node(mesh.identity("a"), hosts=hosts, machine="m") as a,
        Node(mesh.identity("b"), hosts=hosts, machine="m") as b,
    ):
        b.dial(a)
        wait_until_all_see_all(a, b)


def test_a_node_that_dials_itself_takes_no_notice(mesh: Mesh) -> None:
    with Node(mesh.identity("a")) as a:
        a.dial(a)
        wait_for(lambda: a.plane.statistics().keys_accepted, "the dial arrived")
        with Node(mesh.identity("b")) as b:
            b.dial(a)
            wait_until_all_see_all(a, b)
        assert a.incidents() == []
        assert a.kinds("a") == []


def test_ipv6_and_every_interface(mesh: Mesh) -> None:
    with (
        Node(mesh.identity("a"), host="::1", hosts=("::1",)) as a,
        Node(mesh.identity("b"), host="*", hosts=("::1",)) as b,
        Node(mesh.identity("c"), hosts=("127.0.0.1",)) as c,
    ):
        b.plane.dial([("::1", a.port)], True)
        b.dial(c)
        wait_for(lambda: a.sees(b) and b.sees(a, c) and c.sees(b), "b sees both")
        assert a.last("b").host == "::1"
        assert c.last("b").host == "::1"


def test_a_node_that_moves_is_followed(pair: tuple[Node, Node]) -> None:
    a, b = pair
    b.plane.update_record(hosts=("127.0.0.2", "127.0.0.1"))  # bound to 127.0.0.1: only that will answer
    wait_for(lambda: a.last("b").event.record.hosts == ("127.0.0.2", "127.0.0.1"), "the new hosts")
    assert a.kinds("b")[0] == "joined"
    assert set(a.kinds("b")[1:]) == {"changed"}


def test_the_welcome_of_a_replaced_process_is_an_incident_only_from_another_machine(mesh: Mesh) -> None:
    with Node(mesh.identity("a"), machine="desk") as a, Node(mesh.identity("b"), machine="desk") as b:
        b.dial(a)
        wait_until_all_see_all(a, b)
        earlier = b.record.incarnation - 1000
        with (
            Node(b.identity, incarnation=earlier, machine="desk") as local,
            Node(b.identity, incarnation=earlier, machine="laptop") as remote,
        ):

            def reports_of(node: Node) -> list[str]:
                return [each.kind for each in a.incidents() if each.source.endswith(f":{node.port}")]

            a.dial(local)
            a.dial(remote)
            wait_for(lambda: reports_of(local) and "superseded" in reports_of(remote), "both dials have failed")
            assert "superseded" not in reports_of(local)


def test_a_second_node_of_the_same_name_gets_that_reason(pair: tuple[Node, Node], mesh: Mesh) -> None:
    a, b = pair
    with Node(b.identity, incarnation=b.record.incarnation - 1000, timings=EAGER) as older:
        older.dial(a, persistent=False)  # it asks again all the same
        wait_for(lambda: older.incidents("refused_by_peer"), "the older one is refused")
        assert "more recently started" in older.incidents("refused_by_peer")[0].reason
        wait_for(lambda: a.incidents("superseded"), "a reports it")
        assert a.kinds("b") == ["joined"]
        assert not [notice for notice in older.notices if isinstance(notice, IncarnationNotice)]  # b lives
        b.stop(goodbye=False)
        wait_for(lambda: older.kinds("a") == ["joined"], "with b gone, the other one is admitted")


def wait_until_counted(node: Node, kind: str, count: int) -> None:
    wait_for(lambda: node.plane.statistics().incidents.get(kind, 0) >= count, f"{kind} {count} times")


@pytest.fixture
def three(mesh: Mesh) -> Iterator[tuple[Node, Node, Node]]:
    with Node(mesh.identity("a")) as a, Node(mesh.identity("b")) as b, Node(mesh.identity("c")) as c:
        b.dial(a)
        c.dial(a)
        wait_until_all_see_all(a, b, c)
        yield a, b, c


def test_a_copy_of_a_running_node_is_refused_however_often_it_asks(three: tuple[Node, Node, Node]) -> None:
    """It has the same keys and a later start. The running node is asked, and may be a leader itself."""
    a, b, c = three
    for number in range(1, 3):
        with Node(b.identity, incarnation=b.record.incarnation + number, timings=EAGER) as copy:
            copy.dial(a, c)
            wait_until_counted(copy, "duplicate_name", 3)
        assert a.kinds("b") == c.kinds("b") == ["joined"]
    assert a.incidents("duplicate_name")
    wait_until_heard(a, b)
    assert set(b.kinds("a")) <= {"joined", "changed"}


@pytest.mark.ablation
@pytest.mark.slow
def test_without_a_route_key_of_its_own_a_copy_replaces_the_node(
    three: tuple[Node, Node, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(PeerRoutes, "key_of", lambda routes, contact: contact.node_id)
    a, b, c = three
    with Node(b.identity, incarnation=b.record.incarnation + 1, timings=EAGER) as copy:
        copy.dial(a, c)
        wait_for(lambda: "restarted" in a.kinds("b"), "the copy was asked whether the node lives")


@pytest.mark.parametrize("starts", [3, pytest.param(20, marks=pytest.mark.slow)])
def test_many_starts_leave_nothing(mesh: Mesh, starts: int) -> None:
    identity = mesh.identity("a")
    with Node(mesh.identity("b")) as b:
        for number in range(starts):
            with Node(identity) as a:
                a.dial(b)
                wait_for(lambda a=a: a.sees(b), "b is seen")
                a.stop(goodbye=number % 2 == 0)
    assert threads_named("zmesh") == []


def test_a_process_that_is_killed_is_dead_and_known_when_it_restarts(tmp_path: Path) -> None:
    with Node(Mesh(tmp_path, "lab").identity("a")) as a:
        with child_of(tmp_path, a) as child:
            wait_for(lambda: a.plane.loop.links.connected_route("b"), "a would notice its end at once")
            first = a.last("b").event.record.incarnation
            child.send_signal(signal.SIGKILL)
            wait_for(lambda: "died" in a.kinds("b"), "b is dead")
        with child_of(tmp_path, a):
            assert a.last("b").event.record.incarnation > first
        assert a.incidents() == []
