"""In a shard with many writers, an observer merges only its own part, and a slow replica is asked only once."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.state.protocol.anti_entropy.mesh import Mesh, only
from zmesh.state.protocol import crdt, crdt_values
from zmesh.state.protocol.anti_entropy.effects import SendShardMessage, Synchronised
from zmesh.state.protocol.anti_entropy.machine import AntiEntropy
from zmesh.state.protocol.anti_entropy_messages import Digest, PageRequest, ShardPage
from zmesh.state.protocol.causal_context import Dot
from zmesh.state.protocol.crdt import CrdtItem, ItemKind, KeyDelta, Shard, shard_of
from zmesh.state.protocol.interests import Need

KEY = "parcels"
NUMBER = shard_of(KEY)
OTHER_KEY = next(key for key in map("key/{}".format, range(9999)) if shard_of(key) == NUMBER)


def written_by(writers: int, replicas: str = "a") -> Mesh:
    """A shard in which each former writer has added to the counter, and has added its number to the set."""
    mesh = Mesh([*replicas, "robot"], only(NUMBER, *replicas))
    for number in range(writers):
        writer = f"former-{number}~1"
        addition = CrdtItem(Dot(writer, 1), ItemKind.COUNTER, b"", 1, 0, 0, 1, ())
        element = CrdtItem(Dot(writer, 2), ItemKind.SET, b"%d" % number, b"", 0, 0, 0, ())
        for name in replicas:
            mesh.shard(name, NUMBER).join((KeyDelta(KEY, (addition, element), ()),))
    mesh.run_for(3.0)
    mesh.sent.clear()
    mesh.sent_bytes = 0
    return mesh


def follow(mesh: Mesh, needs: list[Need] | None) -> Shard:
    robot = mesh.machines["robot"]
    mesh.do("robot", robot.follow(NUMBER, needs) + robot.observe(NUMBER))
    return mesh.shard("robot", NUMBER)


def synchronised(mesh: Mesh) -> list[Synchronised]:
    return [effect for effect in mesh.effects["robot"] if isinstance(effect, Synchronised)]


@pytest.mark.parametrize("needs", [[], [(KEY, b"new")], [(KEY, b"7")]], ids=["counter", "new element", "old element"])
def test_a_writer_costs_the_same_bytes_however_many_others_there_are(needs: list[Need]) -> None:
    def bytes_with(writers: int) -> int:
        mesh = written_by(writers)
        shard = follow(mesh, needs)
        for _ in range(3):
            mesh.run_for(20.0)
            shard.increment(KEY, 1)
        mesh.cut("robot")
        mesh.connect("robot")
        mesh.run_for(3.0)
        assert crdt.total(mesh.shard("a", NUMBER).items(KEY)) == writers + 3
        assert len(shard.context.vector) <= 2
        return mesh.sent_bytes

    assert bytes_with(300) <= 1.05 * bytes_with(10)


def test_a_node_that_only_adds_to_a_counter_talks_only_to_its_home() -> None:
    mesh = written_by(10, "abc")
    mesh.cut("robot")
    follow(mesh, []).increment(KEY, 1)
    mesh.connect("robot")
    mesh.run_for(40.0)
    home = mesh.machines["robot"].copies[NUMBER].home
    assert {receiver for sender, receiver, _ in mesh.sent if sender == "robot"} == {home}
    assert {crdt.total(mesh.shard(name, NUMBER).items(KEY)) for name in "abc"} == {11}


def test_a_writer_gets_the_items_that_it_replaces() -> None:
    mesh = written_by(10)
    shard = follow(mesh, [(KEY, b"7")])
    mesh.run_for(0.01)
    assert synchronised(mesh) == [Synchronised(NUMBER, "a", 1, is_projected=True)]
    shard.discard(KEY, ItemKind.SET, b"7")
    mesh.run_for(0.01)
    assert b"7" not in crdt_values.elements(mesh.shard("a", NUMBER).items(KEY), 0)


def test_a_home_with_many_writers_sends_a_new_observer_no_needless_change() -> None:
    mesh = written_by(10)
    mesh.pause("robot")
    follow(mesh, [(KEY, b"new")])
    mesh.settle()
    mesh.shard("a", NUMBER).increment(KEY, 1)
    mesh.settle()
    assert [type(message) for message in mesh.waiting_for("robot")] == [Digest]


@pytest.mark.parametrize("later", [[(OTHER_KEY, None), (KEY, None)], None], ids=["another key", "whole shard"])
def test_the_answer_to_an_earlier_scope_does_not_count_as_a_copy(later: list[Need] | None) -> None:
    mesh = written_by(10)
    mesh.pause("robot")
    shard = follow(mesh, [(OTHER_KEY, None)])
    mesh.settle()
    follow(mesh, later)
    mesh.resume("robot")
    mesh.settle()
    assert not synchronised(mesh)
    mesh.run_for(0.01)
    assert synchronised(mesh)
    mesh.shard("a", NUMBER).increment(KEY, 1)
    mesh.settle()
    assert crdt.total(shard.items(KEY)) == 11


def test_a_projection_does_not_count_as_the_copy_of_a_new_replica() -> None:
    mesh = written_by(10)
    mesh.pause("robot")
    shard = follow(mesh, [])
    mesh.settle()
    mesh.place(only(NUMBER, "a", "robot"))
    mesh.resume("robot")
    mesh.settle()
    assert not synchronised(mesh)
    mesh.run_for(0.01)
    assert synchronised(mesh) == [Synchronised(NUMBER, "a", 2)]
    assert crdt.total(shard.items(KEY)) == 10


def test_a_writer_learns_of_a_removal_that_was_lost_with_its_connection() -> None:
    mesh = written_by(10)
    shard = follow(mesh, [])
    shard.increment(KEY, 5)
    mesh.run_for(1.0)
    mesh.cut("robot")
    mesh.shard("a", NUMBER).delete(KEY)
    mesh.settle()
    mesh.connect("robot")
    mesh.run_for(1.0)
    assert not shard.items(KEY)


def test_a_writer_whose_disk_was_rolled_back_gets_its_own_writes_again() -> None:
    mesh = written_by(10)
    follow(mesh, []).increment(KEY, 5)
    mesh.run_for(1.0)
    mesh.cut("robot")
    mesh.machines["robot"] = AntiEntropy("robot", "robot~1")
    mesh.place(mesh.replicas)
    mesh.connect("robot")
    shard = follow(mesh, [])
    mesh.run_for(1.0)
    assert (crdt.total(shard.items(KEY)), shard.was_rolled_back) == (5, True)


def test_a_client_continues_under_the_replica_id_of_the_previous_one() -> None:
    mesh = written_by(10)
    for name in ("desk/1", "desk/2"):
        client = mesh.add_client(name)
        mesh.do(name, client.follow(NUMBER, []) + client.observe(NUMBER))
        mesh.run_for(0.01)
        mesh.shard(name, NUMBER).increment(KEY, 1)
        mesh.settle()
        mesh.do(name, client.hand_over(lambda _node: True))
        mesh.settle()
        mesh.do(name, client.leave())
        mesh.settle()
        mesh.remove(name)
    shard = mesh.shard("a", NUMBER)
    assert (crdt.total(shard.items(KEY)), len(shard.context.vector)) == (12, 11)


# -- slow peers --------------------------------------------------------------------------------------------------------


def count_waiting(mesh: Mesh, name: str) -> Counter[str]:
    messages = mesh.waiting_for(name)
    return Counter(type(message).__name__ for message in messages if not getattr(message, "is_answer", False))


def test_a_slow_home_gets_one_digest_per_minute() -> None:
    mesh = written_by(10)
    mesh.pause("a")
    follow(mesh, None)
    mesh.run_for(55.0)
    assert count_waiting(mesh, "a") == {"Observe": 1, "Digest": 1}
    mesh.run_for(10.0)
    assert count_waiting(mesh, "a")["Digest"] == 2


@pytest.mark.parametrize(("slowdown", "interval_s"), [(1, 2), (5, 10)])
def test_an_overloaded_node_compares_its_copies_less_often(slowdown: float, interval_s: float) -> None:
    mesh = written_by(0)
    follow(mesh, None)
    mesh.settle()
    machine = mesh.machines["robot"]
    machine.handle_timeout(100.0, slowdown)
    assert machine.next_deadline() == 100.0 + interval_s


def test_a_late_page_is_neither_requested_again_nor_dropped() -> None:
    mesh = written_by(10)
    shard = follow(mesh, None)
    mesh.settle()
    mesh.pause("a")
    mesh.run_for(50.0)
    mesh.resume("a")
    mesh.settle()
    assert crdt.total(shard.items(KEY)) == 10
    assert [name for name, _, message in mesh.sent if isinstance(message, PageRequest)] == ["robot"]


def test_a_download_moves_from_a_hung_replica_to_another_one() -> None:
    mesh = written_by(10, "ab")
    shard = follow(mesh, None)
    robot = mesh.machines["robot"]
    mesh.do("robot", robot.ask_replicas(NUMBER))
    mesh.settle()
    mesh.pause(robot.copies[NUMBER].home)
    mesh.run_for(5.1)
    assert crdt.total(shard.items(KEY)) == 10


@pytest.mark.parametrize("kind", [Digest, PageRequest, ShardPage])
def test_a_message_that_the_policy_refuses_leaves_nobody_waiting(kind: type) -> None:
    mesh = written_by(10)
    machine = mesh.machines["robot" if kind is ShardPage else "a"]
    receive = machine.receive

    def refuse_once(now, sender, message):
        if not isinstance(message, kind):
            return receive(now, sender, message)
        machine.receive = receive
        return machine.refuse(now, sender, message, may_describe=False)

    machine.receive = refuse_once
    shard = follow(mesh, None)
    mesh.run_for(2.5)
    assert crdt.total(shard.items(KEY)) == 10


def test_a_replica_that_drops_an_answer_tells_the_observer() -> None:
    mesh = written_by(10)
    shard = follow(mesh, None)
    mesh.silence("a")
    mesh.settle()
    for effect in mesh.machines["a"].report_loss("robot"):
        assert isinstance(effect, SendShardMessage)
        mesh.do("robot", mesh.machines["robot"].receive(mesh.now, "a", effect.message))
    mesh.unsilence("a")
    mesh.run_for(2.5)
    assert crdt.total(shard.items(KEY)) == 10
