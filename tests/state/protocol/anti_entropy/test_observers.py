"""A home selects and batches the changes for its observers."""

from __future__ import annotations

import pytest

from tests.state.protocol.anti_entropy.mesh import Mesh, only
from zmesh.state.protocol import crdt
from zmesh.state.protocol.anti_entropy_messages import Digest, Push
from zmesh.state.protocol.crdt import shard_of
from zmesh.state.protocol.interests import Need, interest_in, interest_in_removals

KEY = "parcels"
NUMBER = shard_of(KEY)


def observed_by(count: int, needs: list[Need] | None) -> tuple[Mesh, list[str]]:
    names = [f"robot-{number}" for number in range(count)]
    mesh = Mesh(["home", *names], only(NUMBER, "home"))
    for name in names:
        mesh.do(name, mesh.machines[name].follow(NUMBER, needs) + mesh.machines[name].observe(NUMBER))
    mesh.run_for(1.0)
    return mesh, names


def add(mesh: Mesh, name: str) -> None:
    mesh.shard(name, NUMBER).increment(KEY, 1)
    mesh.settle()


def total(mesh: Mesh, name: str) -> int:
    return crdt.total(mesh.shard(name, NUMBER).items(KEY))


def count_sent(mesh: Mesh, kind: type) -> int:
    return sum(isinstance(message, kind) for _, _, message in mesh.sent)


def test_interests_are_hashed_as_the_specification_says() -> None:
    assert (interest_in("color"), interest_in("color", b"red"), interest_in_removals("n1~0a1b2c3d")) == (
        2423718350,
        3043043861,
        1548483475,
    )


def test_many_readers_get_a_single_change_at_once_and_a_series_in_batches() -> None:
    mesh, names = observed_by(20, None)
    add(mesh, "home")
    assert {total(mesh, name) for name in names} == {1}
    for _ in range(50):
        add(mesh, "home")
        mesh.run_for(0.001)
    mesh.run_for(0.06)
    assert {total(mesh, name) for name in names} == {51}
    assert count_sent(mesh, Push) == 2 * len(names)


def test_few_readers_get_each_change_at_once() -> None:
    mesh, names = observed_by(8, None)
    for count in (1, 2):
        add(mesh, "home")
        assert {total(mesh, name) for name in names} == {count}


def test_no_change_waits_longer_than_half_a_second() -> None:
    mesh, names = observed_by(110, None)
    add(mesh, "home")
    add(mesh, "home")
    mesh.run_for(0.5)
    assert {total(mesh, name) for name in names} == {2}


def with_former_replica(first_to_know: str) -> Mesh:
    mesh = Mesh(["home", "former"], only(NUMBER, "home", "former"))
    mesh.do("former", mesh.machines["former"].observe(NUMBER))
    mesh.run_for(1.0)
    mesh.place(only(NUMBER, "home"), names=[first_to_know])
    mesh.settle()
    return mesh


@pytest.mark.parametrize("first_to_know", ["home", "former"])
def test_a_replica_that_becomes_an_observer_gets_the_next_change_at_once(first_to_know: str) -> None:
    mesh = with_former_replica(first_to_know)
    mesh.place(only(NUMBER, "home"))
    mesh.settle()
    add(mesh, "home")
    assert total(mesh, "former") == 1


@pytest.mark.parametrize("is_lost", [True, False])
def test_an_early_request_to_observe_ends_with_its_connection_or_its_withdrawal(is_lost: bool) -> None:
    mesh = with_former_replica("former")
    if is_lost:
        mesh.cut("former")
    else:
        mesh.place(only(NUMBER, "home", "former"), names=["former"])
    mesh.settle()
    mesh.place(only(NUMBER, "home"), names=["home"])
    assert not mesh.machines["home"].copies[NUMBER].observers


def test_a_forgotten_observer_catches_up_at_its_next_reminder() -> None:
    mesh, names = observed_by(40, [(KEY, None)])
    for name in names:
        add(mesh, name)
    mesh.run_for(3.0)
    for name in names:
        mesh.machines["home"].copies[NUMBER].observers.discard(name)
    add(mesh, "home")
    mesh.run_for(2.2)
    assert {total(mesh, name) for name in names} == {41}


def test_a_writer_drops_its_copy_while_others_keep_writing() -> None:
    mesh, (name,) = observed_by(1, frozenset())
    add(mesh, name)
    mesh.machines[name].release(mesh.now, NUMBER)
    for _ in range(1400):
        add(mesh, "home")
        mesh.run_for(0.05)
    assert mesh.machines[name].shard(NUMBER) is None


def test_a_writer_that_becomes_a_replica_gets_what_was_left_out() -> None:
    mesh, (name,) = observed_by(1, frozenset())
    add(mesh, "home")
    mesh.place(only(NUMBER, "home", name))
    mesh.run_for(0.01)
    assert total(mesh, name) == 1


def test_idle_replicas_compare_rarely_but_repair_a_lost_write_at_once() -> None:
    mesh = Mesh("ab", only(NUMBER, "a", "b"))
    mesh.run_for(1.0)
    mesh.sent.clear()
    mesh.run_for(20.0)
    assert count_sent(mesh, Digest) == 8
    for count in (1, 2):
        mesh.shard("a", NUMBER).increment(KEY, 1)
        mesh.machines["a"].begin_commits()
        mesh.machines["a"].committed(mesh.now, NUMBER)  # Its push is not sent.
        mesh.run_for(2.2)
        assert total(mesh, "b") == count
