"""An old item arrives from one node during a download from another, so the request's hashes do not include it."""

import pytest

from tests.state.protocol.anti_entropy.mesh import Mesh, only
from zmesh.state.protocol.anti_entropy_messages import PageRequest, Push
from zmesh.state.protocol.crdt import ItemKind, KeyDelta, bucket_of, shard_of

KEY = "color"
NUMBER = shard_of(KEY)
OTHER_KEY = "other"
ARRIVALS = ("before the request", "in a commit during the request", "after the request", "committed before the page")


def download_while_an_item_arrives(arrival, at_source):
    """Return whether the reader has the item after one page. ``at_source`` says what became of it at the source."""
    assert bucket_of(KEY) != bucket_of(OTHER_KEY)
    mesh = Mesh(("writer", "source", "reader"), only(NUMBER, "writer", "source", "reader"))
    mesh.settle()
    mesh.cut("reader")
    if at_source == "unseen":
        mesh.cut("writer")
    item = mesh.shard("writer", NUMBER).put(KEY, ItemKind.REGISTER, b"", b"red")
    mesh.settle()
    mesh.cut("writer")
    source = mesh.shard("source", NUMBER)
    source.put(OTHER_KEY, ItemKind.REGISTER, b"", b"new")
    if at_source == "deleted":
        source.delete(KEY)
    mesh.settle()

    reader = mesh.machines["reader"]
    push = Push(NUMBER, (KeyDelta(KEY, (item,), ()),), mesh.epoch, ())
    mesh.connect("reader")
    mesh.settle()
    mesh.pause("source")
    mesh.is_committing = False
    if arrival in ARRIVALS[:2]:
        mesh.do("reader", reader.receive(mesh.now, "writer", push))
    if arrival == "in a commit during the request":
        assert NUMBER in reader.begin_commits()
    mesh.run_for(0.2)
    assert any(isinstance(message, PageRequest) for message in mesh.waiting_for("source"))
    if arrival in ARRIVALS[2:]:
        mesh.do("reader", reader.receive(mesh.now, "writer", push))
    mesh.is_committing = arrival == "committed before the page"
    mesh.settle()

    shard = mesh.shard("reader", NUMBER)
    assert item.dot in shard.items(KEY)
    mesh.resume("source")
    mesh.settle()
    assert shard.context.includes(source.context)
    return item.dot in shard.items(KEY)


@pytest.mark.parametrize("arrival", ARRIVALS)
def test_page_removes_a_late_item_that_its_sender_has_deleted(arrival):
    assert not download_while_an_item_arrives(arrival, "deleted")


@pytest.mark.parametrize("arrival", ARRIVALS)
@pytest.mark.parametrize("at_source", ["kept", "unseen"])
def test_page_keeps_a_late_item_that_its_sender_has_not_deleted(arrival, at_source):
    assert download_while_an_item_arrives(arrival, at_source)


def test_page_keeps_the_earlier_items_of_a_key_that_changes_meanwhile():
    """Both copies have the first element, so the page does not list its bucket."""
    mesh = Mesh(("source", "reader"), only(NUMBER, "source", "reader"))
    source, shard = mesh.shard("source", NUMBER), mesh.shard("reader", NUMBER)
    source.put(KEY, ItemKind.SET, b"red", b"")
    mesh.settle()
    mesh.cut("reader")
    source.put(OTHER_KEY, ItemKind.REGISTER, b"", b"new")
    mesh.settle()
    mesh.connect("reader")
    mesh.settle()
    mesh.is_committing = False
    shard.put(KEY, ItemKind.SET, b"blue", b"")
    mesh.run_for(0.2)
    assert shard.items(OTHER_KEY)
    assert {item.name for item in shard.items(KEY).values()} == {b"red", b"blue"}
