"""Which copies get which messages, what is found after a break, what is dropped, and how quorums are answered."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.state.protocol.anti_entropy import bugs
from tests.state.protocol.anti_entropy.large import compare
from tests.state.protocol.anti_entropy.mesh import Mesh, everywhere, only
from zmesh.state.channel import SMALL_BYTES
from zmesh.state.protocol import crdt_values
from zmesh.state.protocol.anti_entropy.copies import AntiEntropySettings, ShardCopy
from zmesh.state.protocol.anti_entropy.effects import (
    Acked,
    Dropped,
    KeysChanged,
    QuorumRefused,
    ReadAnswered,
    SendShardMessage,
    Synchronised,
)
from zmesh.state.protocol.anti_entropy.machine import AntiEntropy
from zmesh.state.protocol.anti_entropy_codec import encode_anti_entropy
from zmesh.state.protocol.anti_entropy_messages import Ack, PageRequest, Push, ReadRequest, ShardPage
from zmesh.state.protocol.causal_context import Dot
from zmesh.state.protocol.crdt import ItemKind, shard_of

KEY = "color"
NUMBER = shard_of(KEY)
NAMES = ("a", "b", "c", "d")


def read(mesh: Mesh, name: str) -> object:
    item = crdt_values.latest(mesh.shard(name, NUMBER).items(KEY), 0)
    return None if item is None else item.value


def write(mesh: Mesh, name: str, value: bytes, stamp: int = 1) -> None:
    mesh.shard(name, NUMBER).put(KEY, ItemKind.REGISTER, b"", value, stamp)


def pushes(mesh: Mesh) -> list[tuple[str, str]]:
    return [(sender, node) for sender, node, message in mesh.sent if isinstance(message, Push)]


def test_each_replica_and_observer_hears_of_a_write_once() -> None:
    mesh = Mesh([*NAMES, "e"], only(NUMBER, "a", "b", "c"))
    for name in ("d", "e"):
        mesh.do(name, mesh.machines[name].observe(NUMBER))
    mesh.run_for(3.0)
    for name in NAMES:
        mesh.sent.clear()
        write(mesh, name, name.encode())
        mesh.settle()
        assert [read(mesh, reader) for reader in (*NAMES, "e")] == [name.encode()] * 5
        assert sorted(node for _, node in pushes(mesh)) == [node for node in (*NAMES, "e") if node != name]


def test_changed_keys_are_reported_with_their_latest_stamp() -> None:
    mesh = Mesh(["a", "b"], only(NUMBER, "a", "b"))
    mesh.shard("a", NUMBER).put("other", ItemKind.REGISTER, b"", b"", 5)
    write(mesh, "a", b"1", 7)
    mesh.settle()
    assert [effect for effect in mesh.effects["b"] if isinstance(effect, KeysChanged)] == [
        KeysChanged(NUMBER, ("other", KEY), 7)
    ]


def test_an_observer_whose_home_is_lost_finds_another_and_what_it_missed() -> None:
    mesh = Mesh(NAMES, only(NUMBER, "a", "b", "c"))
    mesh.do("d", mesh.machines["d"].observe(NUMBER))
    mesh.run_for(3.0)
    home = mesh.machines["d"].copies[NUMBER].home
    rest = [name for name in "abc" if name != home]
    mesh.cut(home)
    write(mesh, rest[0], b"1")
    mesh.run_for(3.0)
    assert read(mesh, "d") == b"1"
    write(mesh, "d", b"2")
    mesh.settle()
    assert [read(mesh, name) for name in rest] == [b"2", b"2"]


def test_a_node_that_leaves_asks_until_all_replicas_have_what_it_has() -> None:
    mesh = Mesh(NAMES, only(NUMBER, "a", "b", "c"))
    a = mesh.machines["a"]
    there = dict.fromkeys("abc")
    assert a.hand_over(there.__contains__) == []  # there is nothing to have
    mesh.run_for(3.0)
    mesh.cut("c")
    write(mesh, "a", b"1")
    mesh.settle()
    mesh.connect("c")  # A new connection begins with a digest, so only b has yet to be asked.
    asked = a.hand_over(there.__contains__)
    assert {effect.node for effect in asked if isinstance(effect, SendShardMessage)} == {"b"}
    assert a.hand_over(there.__contains__) == []  # Both questions are open.
    mesh.do("a", asked)
    mesh.settle()
    assert not a.has_handed_over(there.__contains__)
    assert a.has_handed_over({"b": None}.__contains__)  # c has gone
    mesh.run_for(1.0)  # c fetches it
    mesh.do("a", a.hand_over(there.__contains__))
    mesh.settle()
    assert a.has_handed_over(there.__contains__)
    assert read(mesh, "c") == b"1"


def test_an_observer_that_leaves_is_content_with_one_replica() -> None:
    mesh = Mesh(NAMES, only(NUMBER, "a", "b", "c"))
    mesh.do("d", mesh.machines["d"].observe(NUMBER))
    mesh.run_for(3.0)
    write(mesh, "d", b"1")
    mesh.settle()
    mesh.do("d", mesh.machines["d"].hand_over(lambda name: name == "b"))
    mesh.settle()
    assert mesh.machines["d"].hand_over(lambda name: name in "abc") == []


def test_a_copy_that_is_not_used_goes_when_all_replicas_have_it() -> None:
    mesh = Mesh(NAMES, only(NUMBER, "a", "b"))
    write(mesh, "a", b"1")
    mesh.settle()
    mesh.cut("d")
    mesh.place(only(NUMBER, "c", "d"), only(NUMBER, "a", "b"))
    mesh.place(only(NUMBER, "c", "d"))
    mesh.run_for(10.0)
    assert read(mesh, "c") == read(mesh, "a") == b"1"
    mesh.connect("d")
    mesh.run_for(10.0)
    assert [mesh.machines[name].shard(NUMBER) is None for name in NAMES] == [True, True, False, False]
    assert read(mesh, "d") == b"1"
    assert [effect for effect in mesh.effects["a"] if isinstance(effect, Dropped)] == [Dropped(NUMBER, 1)]
    assert Synchronised(NUMBER, "a", 3) in mesh.effects["d"]


def test_before_there_is_an_epoch_nothing_is_dropped() -> None:
    mesh = Mesh(["a", "b"], only(NUMBER, "a"))
    write(mesh, "a", b"1")
    mesh.epoch = -1
    mesh.place(only(NUMBER, "b"))
    mesh.run_for(10.0)
    assert read(mesh, "a") == read(mesh, "b") == b"1"


def test_a_new_replica_gets_everything_in_pages_and_continues_after_a_break() -> None:
    mesh = Mesh(["a", "b"], only(NUMBER, "a"), AntiEntropySettings(piece_bytes=2000))
    keys = [f"k{number}" for number in range(200)]
    for key in keys:
        mesh.shard("a", NUMBER).put(key, ItemKind.REGISTER, b"", bytes(100), 1)
    mesh.settle()
    mesh.is_committing = False  # b's disk is stalled: nothing more is asked for
    mesh.place(only(NUMBER, "a", "b"))
    mesh.run_for(1.0)
    assert len([message for _, _, message in mesh.sent if isinstance(message, ShardPage)]) == 1
    begun = mesh.machines["b"].begin_commits()
    for number in begun:
        mesh.do("b", mesh.machines["b"].committed(mesh.now, number))
    mesh.cut("b")
    mesh.is_committing = True
    mesh.connect("b")
    mesh.run_for(3.0)
    assert mesh.shard("b", NUMBER).committed_context == mesh.shard("a", NUMBER).committed_context
    assert sorted(mesh.shard("b", NUMBER).all_keys()) == sorted(keys)
    sent = [
        listed.key
        for _, _, page in mesh.sent
        if isinstance(page, ShardPage)
        for listed in page.keys
        for _ in listed.items
    ]
    assert sorted(sent) == sorted(keys)  # each of them once


def test_a_late_page_says_nothing_about_a_new_copy() -> None:
    mesh = Mesh(["a", "b"], only(NUMBER, "a", "b"))
    write(mesh, "a", b"1")
    mesh.settle()
    shard = mesh.shard("b", NUMBER)
    pull = PageRequest(NUMBER, shard.committed_context, shard.hashes.buckets(), None)
    (late,) = mesh.machines["a"].receive(0.0, "b", pull)
    assert isinstance(late, SendShardMessage)
    assert isinstance(late.message, ShardPage)
    new = Mesh(["a", "b"], only(NUMBER, "a", "b"))
    copy = new.machines["b"].copies[NUMBER]
    write(new, "a", b"1")
    new.is_committing = False
    new.machines["a"].begin_commits()
    new.machines["a"].committed(0.0, NUMBER)
    new.do("b", new.machines["b"].receive(0.0, "a", late.message))
    assert copy.shard.context.vector == {}


# -- what was lost with a connection -----------------------------------------------------------------------------------


def add_with_a_break(mesh: Mesh, name: str) -> None:
    """Add an element to a set three times, each time in place of the last.

    The second time is lost with the connection. The third says that the second is gone, and nothing of the first.
    Another node writes too, so that no two copies have seen the same.
    """
    mesh.run_for(0.5)  # the next digests come after two seconds
    for is_lost in (False, True, False):
        if is_lost:
            mesh.cut(name)
        mesh.shard(name, NUMBER).put(KEY, ItemKind.SET, b"red", b"")
        mesh.settle()
        if is_lost:
            mesh.shard("a", NUMBER).put("other", ItemKind.SET, b"red", b"")
            mesh.connect(name)


def dots(mesh: Mesh, name: str) -> list[Dot]:
    return list(mesh.shard(name, NUMBER).items(KEY))


def is_found_between_holders() -> bool:
    mesh = Mesh("ab", everywhere("a", "b"))
    add_with_a_break(mesh, "b")
    mesh.run_for(0.5)
    return dots(mesh, "a") == [Dot("b~1", 3)]


def is_found_before_a_client_has_gone() -> bool:
    mesh = Mesh("ab", only(NUMBER, "a", "b"))
    client = mesh.add_client("c")
    mesh.do("c", client.observe(NUMBER))
    add_with_a_break(mesh, "c")
    for _ in range(10):
        mesh.do("c", client.hand_over(lambda node: True))
        mesh.settle()
        if not client.hand_over(lambda node: True):
            break
        mesh.do("c", client.handle_timeout(mesh.now))  # the others' time for this comes later
        mesh.settle()
    mesh.remove("c")
    mesh.run_for(5.0)
    return dots(mesh, "a") == [Dot("c~1", 3)]


def test_replicas_find_what_a_break_has_hidden() -> None:
    assert is_found_between_holders()


def test_a_client_does_not_leave_before_its_home_has() -> None:
    assert is_found_before_a_client_has_gone()


def leaves_at_once(patch: pytest.MonkeyPatch) -> None:
    def is_known_by(copy: ShardCopy, node: str) -> bool:
        return node in copy.peers and copy.peers[node].context.includes(copy.shard.committed_context)

    patch.setattr(ShardCopy, "is_known_by", is_known_by)


@pytest.mark.parametrize(
    ("bug", "is_found"),
    [
        (bugs.asks_for_nothing_that_was_covered_since, is_found_between_holders),
        (bugs.asks_for_nothing_that_was_covered_since, is_found_before_a_client_has_gone),
        (bugs.keeps_to_itself_what_is_gone, is_found_before_a_client_has_gone),
        (leaves_at_once, is_found_before_a_client_has_gone),
    ],
)
def test_each_rule_is_needed_after_a_break(
    bug: Callable[[pytest.MonkeyPatch], None], is_found: Callable[[], bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    bug(monkeypatch)
    assert not is_found()


# -- quorums -----------------------------------------------------------------------------------------------------------


def held(mesh: Mesh, name: str) -> list[str]:
    return [effect.node for effect in mesh.effects[name] if isinstance(effect, Acked)]


@pytest.mark.parametrize("writer", ["a", "d"])
def test_a_write_is_acknowledged_when_it_is_on_the_disk(writer: str) -> None:
    mesh = Mesh(NAMES, only(NUMBER, "a", "b", "c"))
    mesh.do(writer, mesh.machines[writer].observe(NUMBER))
    mesh.run_for(3.0)
    write(mesh, writer, b"1")
    mesh.do(writer, mesh.machines[writer].quorums.request_acks(7, NUMBER, KEY))
    mesh.is_committing = False
    mesh.machines[writer].begin_commits()
    mesh.do(writer, mesh.machines[writer].committed(mesh.now, NUMBER))
    mesh.settle()
    assert held(mesh, writer) == []
    mesh.is_committing = True
    mesh.settle()
    assert sorted(held(mesh, writer)) == [name for name in "abc" if name != writer]


@pytest.mark.parametrize(("count", "messages"), [(1, 1), (200, 1), (201, 2), (2000, 10)])
def test_the_acks_of_one_commit_share_small_messages(count: int, messages: int) -> None:
    mesh = Mesh(["a", "b"], everywhere("a", "b"))
    mesh.run_for(3.0)
    mesh.is_committing = False
    request_ids = range(2**62, 2**62 + count)
    for request_id in request_ids:
        key = str(request_id)
        mesh.shard("a", shard_of(key)).put(key, ItemKind.REGISTER, b"", b"", 1)
        mesh.do("a", mesh.machines["a"].quorums.request_acks(request_id, shard_of(key), key))
    for name, machine in mesh.machines.items():
        assert held(mesh, "a") == []
        mesh.do(name, machine.committed(mesh.now, *machine.begin_commits()))
        mesh.settle()
    acks = [message for _, _, message in mesh.sent if isinstance(message, Ack)]
    assert len(acks) == messages
    assert max(len(encode_anti_entropy(ack)) for ack in acks) < SMALL_BYTES
    assert sorted(effect.request_id for effect in mesh.effects["a"] if isinstance(effect, Acked)) == list(request_ids)


def test_acks_are_requested_again_from_a_replica_that_comes_back() -> None:
    mesh = Mesh(["a", "b", "c"], only(NUMBER, "a", "b", "c"))
    mesh.cut("c")
    write(mesh, "a", b"1")
    mesh.do("a", mesh.machines["a"].quorums.request_acks(7, NUMBER, KEY))
    mesh.settle()
    assert held(mesh, "a") == ["b"]
    mesh.connect("c")
    mesh.settle()
    assert "c" in held(mesh, "a")
    mesh.machines["a"].quorums.forget(7)
    mesh.effects["a"].clear()
    mesh.cut("c")
    mesh.connect("c")
    mesh.settle()
    assert held(mesh, "a") == []


def test_a_request_for_acks_contains_what_others_have_written() -> None:
    """As a read does that has found two replicas to differ: here b has not got what c wrote."""
    mesh = Mesh(["a", "b", "c"], only(NUMBER, "a", "b", "c"))
    mesh.cut("b")
    write(mesh, "c", b"1")
    mesh.settle()
    mesh.connect("b")
    mesh.lose_messages()  # what they would find out by themselves is lost
    mesh.do("a", mesh.machines["a"].quorums.request_acks(7, NUMBER, KEY))
    mesh.settle()
    assert read(mesh, "b") == b"1"


def test_a_read_returns_what_is_committed_and_the_reader_joins_it() -> None:
    mesh = Mesh(["a", "b"], only(NUMBER, "a", "b"))
    mesh.cut("b")
    write(mesh, "a", b"1")
    mesh.settle()
    write(mesh, "a", b"2")
    mesh.is_committing = False
    mesh.connect("b")
    mesh.lose_messages()
    mesh.do("b", [SendShardMessage("a", ReadRequest(3, 1, NUMBER, KEY))])
    mesh.settle()
    (answered,) = [effect for effect in mesh.effects["b"] if isinstance(effect, ReadAnswered)]
    assert (answered.node, answered.request_id) == ("a", 3)
    assert read(mesh, "b") == b"1"


def test_a_node_refuses_that_knows_a_later_epoch_or_holds_nothing() -> None:
    mesh = Mesh(["a", "b", "c"], only(NUMBER, "a", "b"))
    mesh.place(only(NUMBER, "a", "b"), names=["b"])
    mesh.settle()
    mesh.do(
        "a",
        [SendShardMessage("b", ReadRequest(3, 1, NUMBER, KEY)), SendShardMessage("c", ReadRequest(4, 1, NUMBER, KEY))],
    )
    write(mesh, "a", b"1")
    mesh.do("a", mesh.machines["a"].quorums.request_acks(5, NUMBER, KEY))
    mesh.settle()
    assert [effect for effect in mesh.effects["a"] if isinstance(effect, QuorumRefused)] == [
        QuorumRefused(3, "b", 2),
        QuorumRefused(4, "c", 1),
        QuorumRefused(5, "b", 2),
    ]
    assert read(mesh, "b") == b"1"  # it takes it all the same


def test_what_is_committed_after_the_next_epoch_has_begun_is_refused() -> None:
    """The new replicas may have synchronised with this one before, and lack it."""
    mesh = Mesh(["a", "b"], only(NUMBER, "a", "b"))
    mesh.do("a", [SendShardMessage("b", Push(NUMBER, (), 1, (3,)))])
    mesh.settle()
    write(mesh, "a", b"1")
    mesh.do("a", mesh.machines["a"].quorums.request_acks(4, NUMBER, KEY))
    mesh.do("a", mesh.machines["a"].committed(mesh.now, *mesh.machines["a"].begin_commits()))
    mesh.is_committing = False
    mesh.settle()
    mesh.place(only(NUMBER, "a", "b"), names=["b"])
    mesh.is_committing = True
    mesh.settle()
    answers = [effect for effect in mesh.effects["a"] if isinstance(effect, Acked | QuorumRefused)]
    assert [(type(answer), answer.request_id) for answer in answers] == [(Acked, 3), (QuorumRefused, 4)]


def test_a_node_that_became_a_replica_between_two_pieces_of_a_write_does_not_count() -> None:
    """It had no copy when the first piece came, and acknowledges the last one."""
    mesh = Mesh(["a", "b"], only(NUMBER, "a"), AntiEntropySettings(piece_bytes=300))
    mesh.settle()
    mesh.place(only(NUMBER, "a", "b"), names=["a"])
    mesh.settle()
    for name in (b"x", b"y"):
        mesh.shard("a", NUMBER).put(KEY, ItemKind.SET, name, name * 200, 1)
    mesh.do("a", mesh.machines["a"].quorums.request_acks(3, NUMBER, KEY))
    sent = len(mesh.sent)
    mesh.do("a", mesh.machines["a"].committed(mesh.now, *mesh.machines["a"].begin_commits()))
    first, last = (message for _, _, message in mesh.sent[sent:])
    mesh.lose_messages()
    mesh.do("b", mesh.machines["b"].receive(mesh.now, "a", first))
    mesh.do("b", mesh.machines["b"].place(mesh.now, mesh.epoch, mesh.replicas))
    mesh.do("b", mesh.machines["b"].receive(mesh.now, "a", last))
    mesh.settle()
    assert not [effect for effect in mesh.effects["a"] if isinstance(effect, Acked)]
    mesh.do("a", mesh.machines["a"].quorums.request_acks(4, NUMBER, KEY))
    mesh.settle()
    assert [effect.request_id for effect in mesh.effects["a"] if isinstance(effect, Acked)] == [4]


def test_what_a_quorum_asks_before_a_replica_knows_the_epoch_is_answered_then() -> None:
    mesh = Mesh(["a"], only(NUMBER, "a", "b"))
    b = mesh.machines["b"] = AntiEntropy("b", "b~1")
    mesh.effects["b"] = []
    mesh.do("b", b.place(mesh.now, 0, mesh.replicas))
    mesh.connect("b")
    write(mesh, "a", b"1")
    mesh.do("a", mesh.machines["a"].quorums.request_acks(3, NUMBER, KEY))
    mesh.do("a", [SendShardMessage("b", ReadRequest(4, 1, NUMBER, KEY))])
    mesh.settle()
    assert read(mesh, "b") == b"1"
    assert not [effect for effect in mesh.effects["a"] if isinstance(effect, Acked | ReadAnswered | QuorumRefused)]
    mesh.do("b", b.place(mesh.now, 1, mesh.replicas))
    mesh.settle()
    answers = [effect for effect in mesh.effects["a"] if isinstance(effect, Acked | ReadAnswered)]
    assert sorted(answer.request_id for answer in answers) == [3, 4]


# -- figures -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_two_large_stores_that_differ_in_little_say_little() -> None:
    sent_bytes, used_s = compare(10_000)
    assert sent_bytes <= 64 * 1024
    assert used_s < 1.0
