"""Control planes of which some announce an address at which they do not listen, as a node behind a NAT does."""

from __future__ import annotations

import queue
import socket
import time
from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from perf.harness.servers import node_port
from tests.node.control.mesh import (
    Mesh,
    Node,
    make_meshes_wide,
    wait_for,
    wait_until_all_see_all,
    wait_until_connected,
    wait_until_heard,
)
from zmesh.base.model import now_ms
from zmesh.base.records import Alive, NodeRecord, RelayAddress, addresses_of, contact_of
from zmesh.base.system import CAN_LIMIT_UNACKNOWLEDGED
from zmesh.node.control.connections import client_socket
from zmesh.node.control.dial_probes import DialResult, DirectChecks
from zmesh.node.control.membership import MembershipDriver
from zmesh.node.control.nat_traversal import ExpectedPeer
from zmesh.registry.protocol.codec import decode_answer, encode_handshake
from zmesh.registry.protocol.handshake import OWN_ADDRESS, DialBack, PathReport, RelayQuestion
from zmesh.registry.protocol.path_search import CheckPath, Symptom
from zmesh.transport.relay.pipes import Pipes

NOWHERE = ("127.0.0.2",)


@pytest.fixture
def start(tmp_path):
    mesh = Mesh(tmp_path, "relays")
    with ExitStack() as stack:
        yield lambda name, **options: stack.enter_context(Node(mesh.identity(name), **{"machine": name} | options))


class Tap:
    """A socket that records what is sent."""

    def __init__(self, connection, seen):
        self.connection = connection
        self.seen = seen

    def __getattr__(self, name):
        return getattr(self.connection, name)

    def send(self, data):
        self.seen.extend(data)
        return self.connection.send(data)


def relays(node):
    return [via.relay for via in node.plane.loop.membership.record.via]


def problems(node):
    return {each.kind: each.reason for each in node.plane.problems()}


def wait_for_finding(node, other, is_expected):
    """Have the other node dial back. On a machine that stalls, a question or a check may time out."""
    answers = queue.SimpleQueue()

    def is_found():
        node.plane.call(lambda loop: loop.nat_traversal.ask_to_dial(other.name, answers.put))
        answer = answers.get(timeout=60)
        return answer is not None and answer.failure is not None and is_expected(answer.failure)

    wait_for(is_found, f"{other.name} has dialled back")


def test_contact_carries_relays_and_forwarded_ports_under_its_signature():
    record = NodeRecord("laptop", 1, 1, b"", "m", ("10.0.0.1",), 7650, 7651, 7652, 7653)
    relayed = replace(record, via=(RelayAddress("desk/2", 8, 3),))
    forwarded = replace(record, more_addresses=(("fd00::1", 17650),))
    assert contact_of(relayed).via == relayed.via
    assert addresses_of(contact_of(forwarded)) == [("10.0.0.1", 7650), ("fd00::1", 17650)]
    assert len({Alive(contact_of(each), 0, 1, b"", b"").payload() for each in (record, relayed, forwarded)}) == 3


def test_nodes_that_can_dial_each_other_start_no_relay(start):
    one = start("one")
    other = start("other")
    other.dial(one)
    wait_until_all_see_all(one, other)
    wait_for_finding(other, one, lambda failure: failure == "")
    assert not one.plane.relays.is_running
    assert not other.plane.relays.is_running


def test_two_hidden_nodes_meet_through_a_relay_that_sees_no_plain_text(start, monkeypatch):
    seen = bytearray()
    join = Pipes.join
    monkeypatch.setattr(
        Pipes, "join", lambda pipes, one, other, *owners: join(pipes, Tap(one, seen), Tap(other, seen), *owners)
    )
    server = start("server")
    left = start("left-laptop", hosts=NOWHERE)
    right = start("right-laptop", hosts=NOWHERE)
    left.dial(server)
    right.dial(server)
    wait_until_all_see_all(server, left, right)
    wait_for(
        lambda: left.last(right.name).path.relay == right.last(left.name).path.relay == "server", "both are relayed"
    )
    wait_until_heard(left, right)
    assert relays(left) == relays(right) == ["server"]
    assert not relays(server)
    assert b"CURVE" in seen
    assert b"-laptop" not in seen


def test_two_hidden_nodes_that_have_a_view_of_their_own_join_a_server(start):
    server = start("server")
    one, other = (start(name, hosts=(*NOWHERE, "127.0.0.3"), machine="m") for name in ("one", "other"))
    other.dial(one)
    wait_until_all_see_all(one, other)
    one.dial(server)
    wait_until_all_see_all(server, one, other)
    wait_for(lambda: relays(one) == relays(other) == ["server"], "both have the relay")
    assert not one.last("other").path.relay


def test_a_node_that_is_slow_to_answer_is_only_sent_to_a_relay_the_third_time(start, monkeypatch):
    # they do not meet: a question of their own would count too
    server = start("server")
    busy = start("busy")

    def too_slow(_checks, _contact, _wait_s, done):
        done(DialResult(None, "no answer", may_be_busy=True))
        return True

    monkeypatch.setattr(DirectChecks, "check", too_slow)
    answers = queue.SimpleQueue()
    request = replace(busy.plane.loop.handshakes.request(), question=RelayQuestion.DIAL_BACK)
    server.plane.call(lambda loop: [loop.dial_back.answer(request, answers.put) for _ in range(3)])
    assert [answers.get(timeout=60).failure for _ in range(3)] == [None, None, "no answer"]


def on_control_thread(node, action):
    results = queue.SimpleQueue()
    node.plane.call(lambda loop: results.put(action(loop)))
    return results.get(timeout=60)


def contact(node):
    return node.plane.loop.membership.own_contact


def answers_to_dial_backs(loop, asker, result, count):
    """The failures that this node reports if each of its checks has that result."""
    answers = []
    request = replace(asker.plane.loop.handshakes.request(), question=RelayQuestion.DIAL_BACK)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop.checks, "check", lambda _contact, _wait_s, done: done(result) or True)
        patch.setattr(loop.membership, "is_dialling_newcomer", lambda _node_id: False)
        for _ in range(count):
            loop.dial_back.answer(request, answers.append)
    return [answer.failure for answer in answers]


def test_a_slow_node_that_is_connected_is_never_sent_to_a_relay(start):
    server, busy = start("server"), start("busy")
    busy.dial(server)
    wait_until_connected(busy, server)
    too_slow = DialResult(None, "no answer", may_be_busy=True)
    assert on_control_thread(server, lambda loop: answers_to_dial_backs(loop, busy, too_slow, 6)) == [None] * 6


def test_a_late_node_tests_no_path_takes_no_relay_and_reports_no_failed_dial_back(start, monkeypatch):
    late, peer = start("late"), start("peer")

    def react_to_silence(loop):
        monkeypatch.setattr(loop.lateness, "defers", lambda _step: True)  # test_dilated_clock.py checks when it does.
        loop.path_repair.perform([CheckPath(contact(peer), 60)])
        loop.nat_traversal.watched["peer"] = ExpectedPeer(0.0, now_ms(), contact(peer))
        loop.nat_traversal.handle_timeout()
        loop.nat_traversal.report_received(PathReport(contact(peer), "late", DialBack("no response", (), True), False))
        failures = answers_to_dial_backs(loop, peer, DialResult(None, "no response"), 1)
        return loop.checks.next_deadline(), list(loop.nat_traversal.questions.pending), failures

    assert on_control_thread(late, react_to_silence) == (None, [], [None])


@pytest.mark.parametrize("is_wide", [False, True])
def test_a_connected_peer_that_acknowledges_nothing_is_tested_only_in_a_small_mesh(start, monkeypatch, is_wide):
    make_meshes_wide(monkeypatch, 1 if is_wide else 32)
    robot, collector = start("robot"), start("collector")
    robot.dial(collector)
    wait_until_all_see_all(robot, collector)
    symptoms = []
    monkeypatch.setattr(robot.plane.loop, "suspect_path", lambda _node_id, symptom: symptoms.append(symptom))

    def is_tested(is_connected):
        symptoms.clear()
        robot.plane.check("collector", is_connected=is_connected)
        return on_control_thread(robot, lambda _: Symptom.STALLED in symptoms)

    assert is_tested(is_connected=True) != (is_wide and CAN_LIMIT_UNACKNOWLEDGED)
    assert is_tested(is_connected=False)


def test_a_relay_is_tested_only_by_nodes_that_use_the_relayed_member(start, monkeypatch):
    make_meshes_wide(monkeypatch, 1)
    node, server = start("node"), start("server")
    node.dial(server)
    wait_until_all_see_all(node, server)
    relayed = replace(server.record, node_id="laptop", machine="laptop", via=(RelayAddress("server", 8, 1),))

    def is_tested(loop):
        loop.nat_traversal.record_received(relayed)
        return "server" in loop.nat_traversal.known_relays

    assert not on_control_thread(node, is_tested)
    node.plane.loop.membership.heard_ms["laptop"] = now_ms()
    assert on_control_thread(node, is_tested)


def test_check_that_is_restarted_while_it_times_out_gets_its_answer(start):
    server, one, other = start("server"), start("one"), start("other")
    results = queue.SimpleQueue()
    first, second = (node.plane.loop.handshakes.request().contact for node in (one, other))

    def let_both_time_out(loop):
        checks = loop.checks
        checks.check(first, 0, lambda _: checks.check(second, 60, results.put))
        checks.check(second, 0, lambda _: None)
        while checks.next_deadline() < time.monotonic() + 30:
            checks.handle_timeout()
        results.put("restarted")

    server.plane.call(let_both_time_out)
    assert results.get(timeout=60) == "restarted"
    assert results.get(timeout=60).address is not None


def test_a_node_with_the_same_address_gets_time_to_find_a_relay_before_its_firewall_is_blamed(start, monkeypatch):
    """Many homes and containers have the same private addresses. So a handshake fails at once."""
    blamed = []
    handshake_failed = MembershipDriver.handshake_failed

    def while_it_is_heard(members, node_id, reason):
        members.heard_ms[node_id] = now_ms()
        before = problems(server).keys()
        handshake_failed(members, node_id, reason)
        if reason == OWN_ADDRESS:
            blamed.append("one_sided" in problems(server).keys() - before)

    monkeypatch.setattr(MembershipDriver, "handshake_failed", while_it_is_heard)
    server = start("server", host=NOWHERE[0], hosts=NOWHERE, port=node_port(), offers_relay=False)
    laptop = start("laptop", hosts=NOWHERE * 2, port=server.port)  # a single host would need no handshake
    laptop.plane.dial([(NOWHERE[0], server.port)], True)
    wait_for(lambda: blamed, "the server has dialled itself")
    assert not blamed[0]


def test_another_node_at_the_same_address_is_not_taken_for_the_one_that_asks(start):
    server = start("server")
    laptop = start("laptop", hosts=NOWHERE)
    start("twin", host=NOWHERE[0], hosts=NOWHERE, port=laptop.port)
    laptop.dial(server)
    wait_until_all_see_all(server, laptop)
    wait_for_finding(laptop, server, lambda failure: "a different node is listening at that address" in failure)
    wait_until_heard(laptop, server)


@pytest.mark.slow
def test_a_node_that_declines_opens_no_port_and_both_sides_say_why(start):
    server = start("server", offers_relay=False)
    laptop = start("laptop", hosts=NOWHERE)
    laptop.dial(server)
    wait_for(lambda: "--no-relay" in problems(laptop).get("not_dialled", ""), "the laptop says why")
    wait_for(lambda: "--no-relay" in problems(server).get("one_sided", ""), "the server says why")
    keys = laptop.identity
    with client_socket(laptop.context, keys.curve_public, keys.curve_secret, keys.gate_public) as dealer:
        dealer.connect(f"tcp://127.0.0.1:{server.port}")
        dealer.send(encode_handshake(replace(laptop.plane.loop.handshakes.request(), question=RelayQuestion.RELAY)))
        assert dealer.poll(60_000)
        assert decode_answer(dealer.recv()).dial_back.offset == 0
    socket.create_server(("127.0.0.1", server.port + 8)).close()

    start("helper").dial(server)
    wait_for(lambda: relays(laptop) == ["helper"], "the laptop uses the member that the server has named")
    wait_until_all_see_all(server, laptop)
    wait_for(lambda: not problems(laptop) and not problems(server), "the problems have ended")
