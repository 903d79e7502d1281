"""Long contexts and vector clocks are sent once, and arrive exactly, also after a loss."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.state.protocol.anti_entropy.mesh import Mesh, only
from tests.state.protocol.crdt.reference import state
from tests.support.former_writers import COUNTER, KEY, NUMBER, add_former_writers
from zmesh.state.protocol.anti_entropy.deltas import with_patches, without_patches
from zmesh.state.protocol.anti_entropy.effects import Acked, SendShardMessage
from zmesh.state.protocol.anti_entropy_messages import PageRequest, PatchedPush, ReadRequest, Unobserve
from zmesh.state.protocol.causal_context import Dot
from zmesh.state.protocol.crdt import CrdtItem, ItemKind, KeyDelta, Shard
from zmesh.state.protocol.crdt_values import put_versioned


def aged(writers: int) -> Mesh:
    """Three replicas, and an observer of the whole shard."""
    mesh = Mesh([*"abc", "robot"], only(NUMBER, *"abc"))
    add_former_writers(mesh.shard("a", NUMBER), writers)
    mesh.do("robot", mesh.machines["robot"].observe(NUMBER))
    mesh.run_for(25.0)
    mesh.sent.clear()
    mesh.sent_bytes = 0
    return mesh


def put(mesh: Mesh, name: str) -> None:
    put_versioned(mesh.shard(name, NUMBER), KEY, name.encode(), 2)


def kinds(mesh: Mesh) -> set[type]:
    return {type(message) for _, _, message in mesh.sent}


def assert_equal_copies(mesh: Mesh) -> None:
    assert all(state(mesh.shard(name, NUMBER)) == state(mesh.shard("a", NUMBER)) for name in mesh.machines)


def idles(mesh: Mesh) -> None:
    mesh.run_for(20.0)


def adds(mesh: Mesh) -> None:
    for name in mesh.machines:
        mesh.shard(name, NUMBER).increment(COUNTER, 1)
        mesh.run_for(2.0)


def puts(mesh: Mesh) -> None:
    for name in mesh.machines:
        put(mesh, name)
        mesh.run_for(2.0)


def reads(mesh: Mesh) -> None:
    read = ReadRequest(1, mesh.epoch, NUMBER, KEY, tuple(mesh.shard("robot", NUMBER).items(KEY)))
    mesh.do("robot", [SendShardMessage("a", read)])
    mesh.settle()


@pytest.mark.parametrize("work", [idles, adds, puts, reads])
def test_bytes_do_not_grow_with_former_writers(work: Callable[[Mesh], None]) -> None:
    def bytes_with(writers: int) -> int:
        mesh = aged(writers)
        work(mesh)
        assert_equal_copies(mesh)
        return mesh.sent_bytes

    assert bytes_with(300) <= 1.2 * bytes_with(40)


def test_concurrent_puts_are_patches_of_the_same_base() -> None:
    mesh = aged(40)
    for name in mesh.machines:
        put(mesh, name)
    mesh.settle()
    assert kinds(mesh) == {PatchedPush}
    assert len(mesh.shard("a", NUMBER).items(KEY)) == 4
    assert_equal_copies(mesh)


def test_a_replica_that_lacks_the_base_acknowledges_only_the_full_value() -> None:
    mesh = aged(40)
    mesh.silence("a")
    put(mesh, "a")
    mesh.settle()
    mesh.unsilence("a")
    put(mesh, "a")
    mesh.do("a", mesh.machines["a"].quorums.request_acks(7, NUMBER, KEY))
    mesh.settle()
    to_a = [type(message).__name__ for sender, name, message in mesh.sent if (sender, name) == ("b", "a")]
    assert to_a == ["ResendRequest", "Ack"]
    assert Acked(7, "b", mesh.epoch) in mesh.effects["a"]
    assert mesh.shard("a", NUMBER).items(KEY).items() <= mesh.shard("b", NUMBER).items(KEY).items()
    mesh.run_for(25.0)
    assert_equal_copies(mesh)


def test_a_digest_whose_base_was_lost_is_sent_again_in_full() -> None:
    mesh = aged(40)
    mesh.silence("a")
    mesh.shard("a", NUMBER).increment(COUNTER, 1)
    mesh.run_for(5.0)
    mesh.unsilence("a")
    mesh.run_for(70.0)
    assert {Unobserve, PageRequest} <= kinds(mesh)
    assert mesh.shard("b", NUMBER).total(COUNTER) == 41
    assert_equal_copies(mesh)


def test_a_node_that_returns_after_many_writers_merges_exactly() -> None:
    mesh = aged(40)
    mesh.cut("c")
    mesh.shard("c", NUMBER).increment(COUNTER, 5)
    for number in range(12):
        name = f"client-{number}"
        mesh.do(name, mesh.add_client(name).observe(NUMBER))
        mesh.run_for(0.5)
        put(mesh, name)
        mesh.settle()
        mesh.remove(name)
    mesh.connect("c")
    put(mesh, "a")
    mesh.run_for(5.0)
    assert [item.value for item in mesh.shard("c", NUMBER).items(KEY).values()] == [b"a"]
    assert mesh.shard("a", NUMBER).total(COUNTER) == 45
    assert_equal_copies(mesh)


PARTS = st.lists(st.tuples(st.binary(min_size=1, max_size=3), st.sampled_from((1, 100, 3000))), max_size=4)


@given(PARTS, PARTS, PARTS)
@settings(max_examples=60)
def test_a_patch_restores_any_value(common: list, old: list, new: list) -> None:
    def value(*parts: tuple[bytes, int]) -> bytes:
        return b"".join(data * times for data, times in parts)

    base = CrdtItem(Dot("x~1", 1), ItemKind.VERSIONED, b"archive", value(*common, *old, *common), 1, 0, 1, ())
    item = replace(base, dot=Dot("x~1", 2), value=value(*new, *common, *new, *common), clock=(base.dot,))
    change = KeyDelta(KEY, (item,), (base.dot,))
    sender, receiver = Shard("a~1"), Shard("b~1")
    for shard in (sender, receiver):
        shard.join((KeyDelta(KEY, (base,), ()),))
    sender.join((change,))
    patched = with_patches(sender, change)
    assert patched != change
    assert without_patches(receiver, patched) == change
    assert without_patches(Shard("c~1"), patched) is None
