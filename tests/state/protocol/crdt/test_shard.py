"""What a shard promises: nothing is sent before its commit, and no dot gets two contents. Versioned values."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import pytest

from tests.state.protocol.crdt.reference import join, state
from zmesh.errors import InternalError
from zmesh.state.protocol import crdt, crdt_values
from zmesh.state.protocol.causal_context import CausalContext, Dot
from zmesh.state.protocol.crdt import CrdtItem, ItemKind, ItemRow, KeyChanges, KeyDelta, Shard, key_of_row
from zmesh.state.protocol.crdt_values import clock_of, put_versioned, siblings, with_siblings


def register(value: bytes, stamp: int = 1, expires_ms: int = 0) -> tuple[ItemKind, bytes, bytes, int, int]:
    """What ``Shard.put`` takes."""
    return ItemKind.REGISTER, b"", value, stamp, expires_ms


def item(dot: Dot, value: bytes) -> CrdtItem:
    """What it makes of that."""
    return CrdtItem(dot, *register(value), 0, ())


def values(shard: Shard, key: str) -> dict[Dot, bytes | int]:
    return {dot: item.value for dot, item in shard.items(key).items()}


def commit(shard: Shard) -> crdt.Committed:
    assert shard.begin_commit() is not None
    return shard.committed()


def test_a_counter_between_two_commits_is_one_item_under_one_dot() -> None:
    shard = Shard("a")
    for _ in range(1000):
        shard.increment("jobs", 2)
    assert crdt.total(shard.items("jobs")) == 2000
    shard.increment("jobs", 1)
    written = shard.begin_commit()
    assert written is not None
    count = CrdtItem(Dot("a", 1), ItemKind.COUNTER, b"", 2001, 0, 0, 1, ())
    assert written.rows == (ItemRow("jobs", ItemKind.COUNTER, b"", (count,)),)
    assert (written.last_counter, written.context) == (1, CausalContext({"a": 1}))


def test_what_is_not_committed_is_seen_here_and_by_nobody_else() -> None:
    shard = Shard("a")
    other = Shard("b")
    written = shard.put("x", *register(b"1"))
    assert crdt_values.latest(shard.items("x"), 0) == written
    join(other, shard)
    assert (other.items("x"), shard.committed_context, shard.hashes.root_hash()) == ({}, CausalContext(), 0)
    shard.begin_commit()
    assert shard.committed_items("x") == {}
    shard.committed()
    assert shard.committed_items("x") == {Dot("a", 1): written}


def test_what_is_being_committed_is_not_amended() -> None:
    shard = Shard("a")
    first = Dot("a", 1)
    second = Dot("a", 2)
    shard.put("x", *register(b"1"))
    shard.put("x", *register(b"2"))
    shard.begin_commit()
    shard.put("x", *register(b"3"))
    assert values(shard, "x") == {second: b"3"}
    assert shard.committed().delta == (KeyDelta("x", (item(first, b"2"),), ()),)
    assert shard.committed_items("x") == {first: item(first, b"2")}
    assert commit(shard).delta == (KeyDelta("x", (item(second, b"3"),), (first,)),)


def test_a_failed_commit_is_tried_again_with_all_that_came_since() -> None:
    shard = Shard("a")
    other = Shard("b")
    shard.put("x", *register(b"1"))
    shard.put("y", *register(b"1"))
    assert shard.after_commit("note") is False
    shard.begin_commit()
    shard.put("x", *register(b"2"))
    shard.delete("y")
    shard.failed()
    assert shard.committed_items("x") == shard.committed_items("y") == {}
    written = shard.begin_commit()
    assert written is not None
    changed = (item(Dot("a", 3), b"2"),)
    assert written.rows == (ItemRow("x", *register(b"")[:2], changed), ItemRow("y", *register(b"")[:2], ()))
    delta, notes = shard.committed()
    assert notes == ("note",)
    other.join(delta)
    assert state(other) == state(shard)  # every dot that was used has been sent: the context has no holes
    assert other.context == CausalContext({"a": 4})


def test_a_follow_up_is_returned_when_the_earlier_changes_are_committed() -> None:
    shard = Shard("a")
    assert shard.after_commit("nothing to wait for")
    shard.put("x", *register(b"1"))
    assert not shard.after_commit("first")
    shard.begin_commit()
    assert not shard.after_commit("second")
    shard.put("x", *register(b"2"))
    assert not shard.after_commit("third")
    assert shard.begin_commit() is None
    assert shard.committed().follow_ups == ("first", "second")
    assert commit(shard).follow_ups == ("third",)
    assert shard.is_clean


def test_a_shard_continues_from_its_rows() -> None:
    shard = Shard("a")
    for number in range(5):
        shard.put(f"k{number % 3}", *register(b"%d" % number, number, expires_ms=100 * number))
        written = shard.begin_commit()
        assert written is not None
        shard.committed()
    again = Shard("a", written.last_counter)
    again.restore(written.context, [(key, shard.items(key).values()) for key in shard.all_keys()])
    assert state(again) == state(shard)
    assert again.hashes.root_hash() == shard.hashes.root_hash()
    assert again.expire(350) == ["k2", "k0"]
    assert again.put("k1", *register(b"new")).dot == Dot("a", 6)


def test_a_dropped_shard_never_uses_a_dot_again_and_forgets_no_count() -> None:
    old = Shard("a")
    other = Shard("b")
    old.increment("jobs", 5)
    commit(old)
    join(other, old)
    commit(other)
    new = Shard("a", old.last_counter)
    new.increment("jobs", 2)
    commit(new)
    join(new, other)
    assert crdt.total(new.items("jobs")) == 7
    new.increment("jobs", 1)
    commit(new)
    join(other, new)
    assert crdt.total(other.items("jobs")) == 8
    assert len(other.items("jobs")) == 1


def test_a_sum_whose_removal_was_missed_is_not_counted_twice() -> None:
    shard = Shard("a")
    other = Shard("b")
    deltas = []
    for _ in range(3):
        shard.increment("jobs", 1)
        deltas.append(commit(shard).delta)
    other.join(deltas[0])
    other.join(deltas[2])
    assert crdt.total(other.items("jobs")) == 3


def test_an_expired_item_is_not_seen_and_then_removed_by_every_copy() -> None:
    shard = Shard("a")
    other = Shard("b")
    shard.put("x", *register(b"1", expires_ms=1000))
    shard.put("x", *register(b"2", expires_ms=2000))
    commit(shard)
    join(other, shard)
    assert crdt_values.latest(shard.items("x"), 1999) is not None
    assert crdt_values.latest(shard.items("x"), 2000) is None
    assert (shard.expire(1999), other.expire(2000)) == ([], ["x"])
    commit(other)
    assert other.hashes.root_hash() == 0
    join(shard, other)
    assert shard.items("x") == {}


def test_an_item_that_was_amended_to_last_does_not_expire() -> None:
    shard = Shard("a")
    shard.put("x", *register(b"1", expires_ms=1000))
    shard.put("x", *register(b"2"))
    shard.put("y", *register(b"1", expires_ms=1000))
    shard.put("y", *register(b"2", expires_ms=3000))
    assert (shard.expire(2000), shard.expire(3000)) == ([], ["y"])
    assert values(shard, "x") == {Dot("a", 1): b"2"}


def test_an_item_that_arrives_after_its_removal_stays_removed() -> None:
    shard = Shard("a")
    other = Shard("b")
    shard.put("x", *register(b"1"))
    added = commit(shard).delta
    shard.delete("x")
    other.join(commit(shard).delta)
    assert other.join(added) == ()
    assert state(other) == state(shard)


def test_a_large_set_behaves_as_a_small_one() -> None:
    shard = Shard("a")
    for number in [*range(100), *range(50)]:
        shard.put("seen", ItemKind.SET, b"%03d" % number, b"")
    for number in range(0, 100, 2):
        shard.discard("seen", ItemKind.SET, b"%03d" % number)
    assert crdt_values.elements(shard.items("seen"), 0) == [b"%03d" % number for number in range(1, 100, 2)]
    assert len(shard.items("seen")) == 50


@pytest.mark.parametrize("sign", [1, -1])
@pytest.mark.parametrize("is_read_between", [False, True])
def test_what_does_not_fit_into_a_sum_is_not_counted(sign: int, is_read_between: bool) -> None:
    shard = Shard("a")
    for amount, fits in ((crdt.MAX_SUM - 1, True), (2, False), (1, True), (1, False), (-1, True), (1, True)):
        assert shard.increment("jobs", sign * amount) == fits
        if is_read_between:
            shard.items("jobs")
    commit(shard)
    assert not shard.increment("jobs", sign)
    assert crdt.total(shard.items("jobs")) == sign * crdt.MAX_SUM


def test_a_sum_stays_an_integer_of_64_bits() -> None:
    """Also where somebody removes what had made room for it."""
    shard = Shard("a")
    other = Shard("b")
    shard.increment("jobs", -5)
    commit(shard)
    join(other, shard)
    other.delete("jobs")
    assert shard.increment("jobs", crdt.MAX_SUM)
    assert shard.increment("jobs", 5)
    shard.join(commit(other).delta)
    assert crdt.total(shard.items("jobs")) == crdt.MAX_SUM


def test_of_registers_and_fields_with_one_stamp_the_same_counts_in_any_order() -> None:
    """Two clocks can give the same stamp: then the replica's name decides, everywhere."""
    deltas = []
    for name in "ab":
        writer = Shard(name)
        writer.put("r", ItemKind.REGISTER, b"", name.encode(), 7)
        writer.put("m", ItemKind.MAP, b"field", name.encode(), 7)
        deltas.append(commit(writer).delta)
    for order in (deltas, deltas[::-1]):
        reader = Shard("reader")
        for delta in order:
            reader.join(delta)
        register = crdt_values.latest(reader.items("r"), 0)
        assert register is not None
        assert (register.value, crdt_values.fields(reader.items("m"), 0)[b"field"].value) == (b"b", b"b")


def test_a_commit_ends_once() -> None:
    for end in (Shard("a").committed, Shard("a").failed):
        with pytest.raises(InternalError):
            end()


def test_a_change_of_a_large_set_writes_the_row_of_one_element() -> None:
    shard = Shard("a")
    names = [b"%d" % number for number in range(1000)] + [bytes(1000), bytes(1001)]
    for name in names:
        shard.put("s", ItemKind.SET, name, b"")
    first = shard.begin_commit()
    shard.committed()
    assert first is not None
    assert len({row.row_key for row in first.rows}) == len(names)
    assert {key_of_row(row.row_key) for row in first.rows} == {"s"}
    assert max(len(row.row_key) for row in first.rows) < 60
    shard.discard("s", ItemKind.SET, b"7")
    second = shard.begin_commit()
    assert second is not None
    assert second.rows == (ItemRow("s", ItemKind.SET, b"7", ()),)


def test_the_next_commit_takes_back_what_a_failed_one_may_have_written() -> None:
    """The element came and went between two commits, and nobody knows whether the first one is on the disk."""
    shard = Shard("a")
    shard.put("s", ItemKind.SET, b"x", b"")
    shard.begin_commit()
    shard.discard("s", ItemKind.SET, b"x")
    shard.failed()
    written = shard.begin_commit()
    assert written is not None
    assert written.rows == (ItemRow("s", ItemKind.SET, b"x", ()),)


# -- each rule, taken away: the tests above notice ---------------------------------------------------------------------


def amends_what_is_being_committed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Shard, "may_amend", lambda self, dot: dot.replica_id == self.replica_id)


def tells_what_is_not_committed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Shard, "committed_items", Shard.items)


def forgets_what_a_failed_commit_had(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Shard, "failed", Shard.committed)


def tells_no_removal_of_what_nobody_saw(monkeypatch: pytest.MonkeyPatch) -> None:
    original = KeyChanges.drop

    def drop(changes: KeyChanges, dot: Dot, item: CrdtItem | None, *, is_own: bool) -> None:
        original(changes, dot, item, is_own=is_own and dot not in changes.added)

    monkeypatch.setattr(KeyChanges, "drop", drop)


def forgets_removals_of_what_it_never_had(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Shard, "is_new_removal", lambda shard, key, dot: dot in shard.items(key))


def counts_every_sum(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(crdt, "contains_sum", lambda later, dot: False)


def counts_the_latest_sum_of_a_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        crdt, "contains_sum", lambda later, dot: later.dot > dot and later.dot.replica_id == dot.replica_id
    )


@pytest.mark.parametrize(
    ("take_away", "test"),
    [
        (amends_what_is_being_committed, test_what_is_being_committed_is_not_amended),
        (tells_what_is_not_committed, test_what_is_not_committed_is_seen_here_and_by_nobody_else),
        (forgets_what_a_failed_commit_had, test_a_failed_commit_is_tried_again_with_all_that_came_since),
        (tells_no_removal_of_what_nobody_saw, test_a_failed_commit_is_tried_again_with_all_that_came_since),
        (forgets_removals_of_what_it_never_had, test_an_item_that_arrives_after_its_removal_stays_removed),
        (counts_every_sum, test_a_sum_whose_removal_was_missed_is_not_counted_twice),
        (counts_the_latest_sum_of_a_replica, test_a_dropped_shard_never_uses_a_dot_again_and_forgets_no_count),
    ],
)
def test_a_missing_rule_is_noticed(
    take_away: Callable[[pytest.MonkeyPatch], None], test: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    take_away(monkeypatch)
    with pytest.raises(AssertionError):
        test()


# -- versioned values --------------------------------------------------------------------------------------------------


def contents(items: Iterable[CrdtItem]) -> list[bytes | int]:
    return [item.value for item in items]


def versions(shard: Shard, now_ms: int = 0) -> list[bytes | int]:
    return contents(siblings(shard.items("x"), now_ms))


def test_concurrent_writes_are_siblings_until_somebody_who_has_seen_them_writes() -> None:
    one = Shard("a")
    other = Shard("b")
    put_versioned(one, "x", b"1", 1)
    put_versioned(other, "x", b"2", 2)
    commit(one)
    commit(other)
    join(one, other)
    assert versions(one) == [b"1", b"2"]
    assert clock_of(siblings(one.items("x"), 0)) == {"a": 1, "b": 1}
    written = put_versioned(one, "x", b"3", 3)
    assert (written.version, written.clock) == (2, (Dot("a", 1), Dot("b", 1)))
    assert clock_of(siblings(one.items("x"), 0)) == {"a": 2, "b": 1}
    assert versions(one) == [b"3"]


def test_a_write_replaces_what_its_clock_covers_and_no_more() -> None:
    shard = Shard("a")
    first = put_versioned(shard, "x", b"1", 1)
    put_versioned(shard, "x", b"2", 2, seen=clock_of([first]))
    assert versions(shard) == [b"2"]
    put_versioned(shard, "x", b"3", 3, seen=clock_of([first]))
    assert versions(shard) == [b"2", b"3"]
    put_versioned(shard, "x", b"4", 4, seen={})
    assert versions(shard) == [b"2", b"3", b"4"]


def test_a_value_that_another_write_has_seen_is_hidden_when_it_arrives() -> None:
    one = Shard("a")
    other = Shard("b")
    first = put_versioned(one, "x", b"1", 1)
    commit(one)
    put_versioned(other, "x", b"2", 2, seen=clock_of([first]))
    join(other, one)
    assert versions(other) == [b"2"]


def test_a_write_brings_the_siblings_that_its_replica_had() -> None:
    """Otherwise somebody who has seen the second alone would replace the first, unseen, when it arrives."""
    one = Shard("a")
    other = Shard("b")
    put_versioned(one, "x", b"1", 1)
    commit(one)
    put_versioned(one, "x", b"2", 2, seen={})
    other.join(with_siblings(one, commit(one).delta))
    assert versions(other) == [b"1", b"2"]


def test_clocks_grow_across_deletions() -> None:
    shard = Shard("a")
    first = put_versioned(shard, "x", b"1", 1)
    shard.delete("x")
    second = put_versioned(shard, "x", b"2", 2)
    assert clock_of([second])["a"] > clock_of([first])["a"]
    put_versioned(shard, "x", b"3", 3, seen=clock_of([first]))
    assert versions(shard) == [b"2", b"3"]


def test_an_expired_sibling_is_not_seen() -> None:
    shard = Shard("a")
    put_versioned(shard, "x", b"1", 1, expires_ms=100)
    assert (versions(shard, 99), versions(shard, 100)) == ([b"1"], [])


def test_a_rolled_back_replica_does_not_reuse_a_dot_that_it_sees_removed() -> None:
    peer = Shard("b")
    lost = Shard("a").put("key", *register(b"lost"))
    peer.join((KeyDelta("key", (lost,), ()),))
    peer.delete("key")

    restored = Shard("a")
    restored.join((KeyDelta("key", (), (lost.dot,)),))
    new = restored.put("key", *register(b"new"))
    peer.join((KeyDelta("key", (new,), ()),))
    assert list(values(peer, "key").values()) == [b"new"]
