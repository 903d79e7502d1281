"""A copy that has missed an overwrite never gets the removal of the old value alone, which looks like a deletion."""

import pytest

from tests.state.protocol.anti_entropy.mesh import Mesh, only
from zmesh.state.protocol.anti_entropy.pages import list_page, removals_missed_by_sender
from zmesh.state.protocol.anti_entropy_messages import PageRequest, Push
from zmesh.state.protocol.crdt import ItemKind, KeyDelta, Shard, shard_of
from zmesh.state.protocol.crdt_values import put_versioned, with_siblings

KEY = "color"
NUMBER = shard_of(KEY)
WRITES = {
    "versioned": lambda shard: put_versioned(shard, KEY, b"red", 1),
    "register": lambda shard: shard.put(KEY, ItemKind.REGISTER, b"", b"red"),
    "field": lambda shard: shard.put(KEY, ItemKind.MAP, b"wall", b"red"),
    "counter": lambda shard: shard.increment(KEY, 1),
}


def commit(shard):
    shard.begin_commit()
    return shard.committed().delta


def page_of(sender, requester):
    request = PageRequest(NUMBER, requester.committed_context, tuple(requester.hashes.buckets(None)), None)
    return list_page(sender, request, piece_bytes=10_000)


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_a_page_is_answered_with_a_removal_only_if_its_sender_has_the_replacement(write):
    writer, behind = Shard("writer"), Shard("behind")
    write(writer)
    behind.join(commit(writer))
    commit(behind)
    write(writer)
    (overwrite,) = commit(writer)
    assert removals_missed_by_sender(writer, page_of(behind, writer)) == ()

    behind.join((KeyDelta(KEY, overwrite.added, ()),))
    commit(behind)
    assert removals_missed_by_sender(writer, page_of(behind, writer)) == (KeyDelta(KEY, (), overwrite.removed),)


def test_a_forwarded_removal_brings_the_value_that_has_replaced_it():
    mesh = Mesh(("home", "observer"), only(NUMBER, "home"))
    mesh.do("observer", mesh.machines["observer"].observe(NUMBER))
    mesh.settle()
    writer = Shard("writer")
    old = put_versioned(writer, KEY, b"red", 1)
    commit(writer)
    new = put_versioned(writer, KEY, b"blue", 2)
    observer = mesh.shard("observer", NUMBER)
    observer.join((KeyDelta(KEY, (old,), ()),))
    mesh.shard("home", NUMBER).join((KeyDelta(KEY, (new,), ()),))

    push = Push(NUMBER, (KeyDelta(KEY, (new,), (old.dot,)),), mesh.epoch, ())
    mesh.do("home", mesh.machines["home"].receive(mesh.now, "writer", push))
    mesh.settle()
    assert list(observer.items(KEY).values()) == [new]


def test_a_value_is_forwarded_once_if_its_addition_and_the_removal_are_separate_changes():
    shard = Shard("writer")
    old = put_versioned(shard, KEY, b"red", 1)
    commit(shard)
    new = put_versioned(shard, KEY, b"blue", 2)
    commit(shard)
    delta = (KeyDelta(KEY, (new,), ()), KeyDelta(KEY, (), (old.dot,)))
    assert with_siblings(shard, delta) == delta
