"""Copies come and go with epochs, users and clients: nothing is lost, and contexts do not grow with each program."""

from __future__ import annotations

import pytest

from tests.state.protocol.anti_entropy import bugs
from tests.state.protocol.anti_entropy.mesh import Mesh, only
from zmesh.state.protocol import crdt
from zmesh.state.protocol.anti_entropy.copies import AntiEntropySettings
from zmesh.state.protocol.anti_entropy.effects import Synchronised
from zmesh.state.protocol.anti_entropy.machine import AntiEntropy
from zmesh.state.protocol.anti_entropy_messages import ReplicaIdTransfer
from zmesh.state.protocol.causal_context import CausalContext, Dot
from zmesh.state.protocol.crdt import shard_of
from zmesh.state.protocol.crdt_values import put_versioned, siblings

KEY = "jobs"
NUMBER = shard_of(KEY)
HOLDERS = ("a", "b", "c")


def count(mesh: Mesh, name: str) -> int:
    return crdt.total(mesh.shard(name, NUMBER).items(KEY))


# -- holders -----------------------------------------------------------------------------------------------------------


def said_when_the_epoch_begins() -> list[object]:
    """``a`` knows of it already, and has said so, when ``b`` hears of it."""
    mesh = Mesh(["a", "b"], only(NUMBER, "a", "b"))
    mesh.run_for(3.0)
    mesh.place(only(NUMBER, "a", "b"), names=["a"])
    mesh.run_for(10.0)
    assert Synchronised(NUMBER, "a", mesh.epoch) in mesh.effects["b"]
    mesh.effects["b"].clear()
    mesh.do("b", mesh.machines["b"].place(mesh.now, mesh.epoch, only(NUMBER, "a", "b")))
    mesh.run_for(10.0)
    return [effect for effect in mesh.effects["b"] if isinstance(effect, Synchronised)]


def test_a_node_that_knew_the_epoch_first_is_reported_again_when_it_begins_here() -> None:
    assert said_when_the_epoch_begins() == [Synchronised(NUMBER, "a", 2)]


@pytest.mark.ablation
def test_without_that_it_never_is(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AntiEntropy, "report_again", lambda machine: None)
    assert said_when_the_epoch_begins() == []


def is_kept_for_a_new_holder() -> bool:
    """``c`` has had a copy for its own use, and drops it as it becomes the replica; ``b`` hears of that first."""
    mesh = Mesh("abc", only(NUMBER, "a", "b"), AntiEntropySettings(linger_s=0.0))
    mesh.do("c", mesh.machines["c"].observe(NUMBER))
    mesh.run_for(1.0)
    mesh.shard("c", NUMBER).increment("jobs", 1)
    mesh.settle()
    mesh.do("c", mesh.machines["c"].hand_over(lambda node: True))
    mesh.settle()
    mesh.machines["c"].release(mesh.now, NUMBER)
    mesh.now += 2.0
    mesh.do("c", mesh.machines["c"].handle_timeout(mesh.now))
    assert mesh.machines["c"].shard(NUMBER) is None
    mesh.cut("a")  # for good
    mesh.place(only(NUMBER, "c"))
    mesh.run_for(10.0)
    return "jobs" in mesh.shard("c", NUMBER).all_keys()


def test_a_copy_is_kept_until_its_replica_of_this_epoch_has_confirmed_its_data() -> None:
    assert is_kept_for_a_new_holder()


def test_a_digest_from_before_its_sender_was_a_replica_does_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    bugs.believes_a_node_that_was_no_replica_then(monkeypatch)
    assert not is_kept_for_a_new_holder()


def test_a_fallback_replica_keeps_a_copy_before_it_knows_that_the_replica_is_gone() -> None:
    mesh = Mesh("ab", only(NUMBER, "a"), AntiEntropySettings(linger_s=1.0))
    client = mesh.add_client("c")
    mesh.do("c", client.observe(NUMBER))
    mesh.run_for(0.5)
    mesh.cut("a")
    assert not client.hand_over(lambda node: node != "a")  # there is nobody to ask: the driver must see to that
    mesh.do("c", client.place(mesh.now, mesh.epoch, mesh.replicas, (), {NUMBER: ("b",)}))
    mesh.shard("c", NUMBER).increment(KEY, 1)
    for _ in range(3):
        mesh.settle()
        mesh.do("c", client.hand_over(lambda node: node != "a"))
        mesh.run_for(0.2)
    assert not client.hand_over(lambda node: node != "a")
    assert count(mesh, "b") == 1
    mesh.remove("c")
    mesh.run_for(10.0)
    assert count(mesh, "b") == 1  # however long nobody uses it
    mesh.connect("a")
    mesh.run_for(10.0)
    assert count(mesh, "a") == 1
    assert mesh.machines["b"].shard(NUMBER) is None


def test_leaving_node_hands_over_to_a_replica_that_has_not_read_the_epoch() -> None:
    mesh = Mesh("ab", only(NUMBER, "a"), AntiEntropySettings(linger_s=1.0))
    leaving = mesh.machines["a"]
    mesh.shard("a", NUMBER).increment(KEY, 1)
    mesh.do("a", leaving.place(mesh.now, mesh.epoch + 1, only(NUMBER, "b"), only(NUMBER, "a")))
    for _ in range(3):
        mesh.settle()
        mesh.do("a", leaving.hand_over(lambda _node: True))
        mesh.run_for(0.2)
    assert leaving.has_handed_over(lambda _node: True)
    mesh.remove("a")
    mesh.run_for(10.0)
    assert count(mesh, "b") == 1


# -- replicas that are handed on ---------------------------------------------------------------------------------------


def come(mesh: Mesh, name: str) -> None:
    mesh.do(name, mesh.add_client(name).observe(NUMBER))
    mesh.run_for(0.2)


def leave(mesh: Mesh, name: str) -> None:
    mesh.settle()
    mesh.do(name, mesh.machines[name].hand_over(lambda node: True))
    mesh.settle()
    mesh.do(name, mesh.machines[name].leave())
    mesh.settle()


def go(mesh: Mesh, name: str) -> None:
    leave(mesh, name)
    mesh.remove(name)


def test_a_hundred_programs_leave_what_one_does() -> None:
    mesh = Mesh(HOLDERS, only(NUMBER, *HOLDERS))
    for number in range(100):
        name = f"c/{number}"
        come(mesh, name)
        mesh.shard(name, NUMBER).increment(KEY, 1)
        go(mesh, name)
    for name in HOLDERS:
        shard = mesh.shard(name, NUMBER)
        assert crdt.total(shard.items(KEY)) == 100
        assert shard.context.vector == {"c/0~1": 100}
        assert list(shard.items(KEY)) == [Dot("c/0~1", 100)]


def restart(mesh: Mesh, name: str) -> None:
    """What was left to it is in no file; the copy is."""
    leave(mesh, name)
    assert not mesh.machines[name].copies[NUMBER].free_replica_ids
    mesh.cut(name)
    mesh.run_for(1.0)
    mesh.connect(name)
    mesh.run_for(1.0)


def names_after_restarts() -> int:
    mesh = Mesh(HOLDERS, only(NUMBER, *HOLDERS))
    for number in range(20):
        name = f"c/{number}"
        come(mesh, name)
        mesh.shard(name, NUMBER).increment(KEY, 1)
        go(mesh, name)
        for holder in HOLDERS:
            restart(mesh, holder)
    assert crdt.total(mesh.shard("a", NUMBER).items(KEY)) == 20
    return len(mesh.shard("a", NUMBER).context.vector)


def test_replica_ids_survive_when_replicas_restart_one_after_another() -> None:
    assert names_after_restarts() <= len(HOLDERS)


@pytest.mark.ablation
def test_without_sharing_each_restart_leaves_a_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AntiEntropy, "share_replica_ids", lambda machine, copy, node: None)
    assert names_after_restarts() == 20


def written_by_two_at_once() -> Mesh:
    """Three times one each."""
    mesh = Mesh(HOLDERS, only(NUMBER, *HOLDERS))
    for _ in range(3):
        for name in ("d/1", "d/2"):
            come(mesh, name)
        for name in ("d/1", "d/2"):
            mesh.shard(name, NUMBER).increment(KEY, 1)
        for name in ("d/1", "d/2"):
            go(mesh, name)
    return mesh


def test_clients_that_write_at_the_same_time_are_different_replicas() -> None:
    shard = written_by_two_at_once().shard("a", NUMBER)
    assert sorted(shard.context.vector) == ["d/1~1", "d/2~1"]
    assert crdt.total(shard.items(KEY)) == 6


def test_a_replica_that_is_given_away_and_kept_loses_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    """The simulation finds it, too: with seed 32, and one in twenty."""
    bugs.gives_a_replica_away_and_keeps_it(monkeypatch)
    assert crdt.total(written_by_two_at_once().shard("a", NUMBER).items(KEY)) < 6


def test_a_client_that_writes_after_it_left_is_a_new_replica() -> None:
    mesh = Mesh(HOLDERS, only(NUMBER, *HOLDERS))
    come(mesh, "d")
    shard = mesh.shard("d", NUMBER)
    shard.increment(KEY, 1)
    leave(mesh, "d")
    shard.increment(KEY, 1)
    assert sorted(shard.items(KEY)) == [Dot("d~1", 1), Dot("d~1.2", 1)]
    assert crdt.total(shard.items(KEY)) == 2


def test_a_replica_with_writes_that_nobody_has_is_not_given_away() -> None:
    """It ends while it is cut off: nobody may continue under its id, since it wrote what nobody has."""
    mesh = Mesh(HOLDERS, only(NUMBER, *HOLDERS))
    come(mesh, "d")
    mesh.cut("d")
    mesh.shard("d", NUMBER).increment(KEY, 1)
    mesh.settle()
    assert not mesh.machines["d"].leave()


def second_value_is_kept(mesh: Mesh) -> bool:
    """One writes, and its home alone has that when another comes to a replica that may give its name away."""
    come(mesh, "d")
    home = mesh.machines["d"].copies[NUMBER].home
    others = [name for name in HOLDERS if name != home]
    mesh.silence(home)
    put_versioned(mesh.shard("d", NUMBER), KEY, b"first", 1)
    mesh.settle()
    for name in others:
        mesh.do(name, mesh.machines[name].receive(mesh.now, "d", ReplicaIdTransfer(NUMBER, Dot("d~1", 1))))
    mesh.cut("d")
    mesh.cut(home)
    come(mesh, "e")
    put_versioned(mesh.shard("e", NUMBER), KEY, b"second", 2)
    mesh.settle()
    put_versioned(
        mesh.shard(others[0], NUMBER), KEY, b"third", 3
    )  # in place of the second, having never seen the first
    mesh.settle()
    mesh.connect(home)
    mesh.run_for(5.0)
    return [item.value for item in siblings(mesh.shard(home, NUMBER).items(KEY), 0)] == [b"first", b"third"]


def test_a_node_that_continues_as_a_replica_has_all_its_writes() -> None:
    assert second_value_is_kept(Mesh(HOLDERS, only(NUMBER, *HOLDERS)))


@pytest.mark.ablation
def test_without_that_a_value_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CausalContext, "ends_with", lambda context, dot: True)
    assert not second_value_is_kept(Mesh(HOLDERS, only(NUMBER, *HOLDERS)))
