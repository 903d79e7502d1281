"""The weak store's file: ``Shards``."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.base.sqlite.makers import opened
from zmesh.base.sqlite.journal import STATEMENT_SIZES
from zmesh.errors import InternalError
from zmesh.state.weak.tables import SHARDS_FILE, ShardChange, Shards, StoredShard

pytestmark = pytest.mark.computes


def test_stored_shards_come_back_as_they_were(tmp_path: Path) -> None:
    items = {"ü" * 256: b"", "k": bytes(1 << 20), "\0": b"\0"}
    with opened(tmp_path / "j", schema=SHARDS_FILE) as journal:
        store = Shards(journal)
        store.store([ShardChange(0, b"", items), ShardChange(63, b"seen", {"k": b"v"})])
        assert store.load_now(5) == StoredShard(b"", {})
    with opened(tmp_path / "j", schema=SHARDS_FILE) as journal:
        store = Shards(journal)
        assert (store.incomplete, journal.losses) == ({}, {})
        assert [store.load_now(shard) for shard in (0, 63)] == [
            StoredShard(b"", items),
            StoredShard(b"seen", {"k": b"v"}),
        ]


@pytest.mark.parametrize("count", [1, STATEMENT_SIZES[0] + 5])
def test_items_are_replaced_and_deleted_with_the_context_that_says_so(tmp_path: Path, count: int) -> None:
    keys = [f"key{number}" for number in range(count)]
    with opened(tmp_path / "j", schema=SHARDS_FILE) as journal:
        store = Shards(journal)
        store.store([ShardChange(shard, b"1", dict.fromkeys(keys, b"old")) for shard in (1, 2)])
        store.store([ShardChange(1, b"2", {**dict.fromkeys(keys), "key0": b"new", "never there": None})])
        assert store.load_now(1) == StoredShard(b"2", {"key0": b"new"})
        assert store.load_now(2) == StoredShard(b"1", dict.fromkeys(keys, b"old"))


def test_a_shard_is_dropped_by_itself_and_its_counter_may_stay(tmp_path: Path) -> None:
    with opened(tmp_path / "j", schema=SHARDS_FILE) as journal:
        store = Shards(journal)
        store.store([ShardChange(shard, b"all", {"k": b"v"}) for shard in (6, 7, 8, 63)])
        store.drop(7, b"mine: 5")
        store.drop(63, None)
        found = {shard: store.load_now(shard) for shard in (6, 7, 8, 63)}
    whole = StoredShard(b"all", {"k": b"v"})
    assert found == {6: whole, 7: StoredShard(b"mine: 5", {}), 8: whole, 63: StoredShard(b"", {})}


def test_a_shard_of_a_lost_file_is_incomplete_until_it_is_marked_complete(tmp_path: Path) -> None:
    (tmp_path / "j").write_bytes(b"hello")
    with opened(tmp_path / "j", schema=SHARDS_FILE) as journal:
        store = Shards(journal)
        assert list(store.incomplete) == list(range(64))
        store.store([ShardChange(3, b"c", {"k": b"v"})])
        store.mark_complete([3, 4])
    with opened(tmp_path / "j", schema=SHARDS_FILE) as journal:
        assert list(Shards(journal).incomplete) == [0, 1, 2, *range(5, 64)]


def test_a_damaged_mark_counts_for_every_shard(tmp_path: Path) -> None:
    """Nobody knows whose it was."""
    (tmp_path / "j").write_bytes(b"hello")
    with opened(tmp_path / "j", schema=SHARDS_FILE) as journal:
        Shards(journal).mark_complete(range(63))
        journal.run(lambda connection: connection.execute("UPDATE marks SET part = 5"))
        assert list(Shards(journal).incomplete) == list(range(64))


def test_an_invalid_shard_or_key_is_refused(tmp_path: Path) -> None:
    with opened(tmp_path / "j", schema=SHARDS_FILE) as journal:
        store = Shards(journal)
        for change in (ShardChange(64, b"", {}), ShardChange(-1, b"", {}), ShardChange(0, b"", {"": b"v"})):
            with pytest.raises(InternalError):
                store.store([change])
