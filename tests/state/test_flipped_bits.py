"""Bits that flip in the files of shared state: a shard, and the log, are as they were stored or not there at all."""

from __future__ import annotations

import random
import shutil
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.base.sqlite.makers import opened, payload_of, raw, settle
from zmesh.base.sqlite import files
from zmesh.errors import JournalError
from zmesh.state.strong.tables import RAFT_FILE, RaftLog, StoredEntries, StoredHardState, StoredLog
from zmesh.state.weak import tables as shards
from zmesh.state.weak.tables import SHARDS_FILE, ShardChange, Shards, StoredShard

pytestmark = pytest.mark.computes

FLIPS = 150
VERSION_BYTES = range(60, 64)  # the user_version, in the file's header
STATE = StoredHardState(7, "a", 20, b"group", "b")


def flipped(path: Path, whole: bytes) -> Iterator[tuple[Path, str]]:
    """Each time the file with another bit flipped: in its header, where pages begin, or anywhere."""
    choice = random.Random(path.name)
    pages = range(0, len(whole), files.PAGE_BYTES)
    heads = [page + choice.randrange(24) for page in pages for _ in range(3)]
    for offset in [*range(0, 100, 3), *heads, *(choice.randrange(len(whole)) for _ in range(FLIPS))]:
        if offset in VERSION_BYTES:
            continue
        damaged = bytearray(whole)
        bit = choice.randrange(8)
        damaged[offset] ^= 1 << bit
        shutil.rmtree(path, ignore_errors=True)
        path.mkdir()
        (path / "j").write_bytes(damaged)
        yield path / "j", f"byte {offset}, bit {bit}"


def weak_content(path: Path) -> tuple[bytes, dict[int, StoredShard], dict[int, str], Counter[str]]:
    with opened(path, schema=SHARDS_FILE) as journal:
        store = Shards(journal)
        found = {shard: store.load_now(shard) for shard in range(10)}
        return journal.journal_id, found, store.incomplete, journal.losses


@pytest.mark.slow
def test_a_shard_with_a_flipped_bit_is_dropped_whole_under_a_new_id(quick_directory: Path) -> None:
    items = [
        {f"{shard}/{key}": payload_of(key, 100 + 900 * (key % 20 == 0)) for key in range(12)} for shard in range(8)
    ]
    with opened(quick_directory / "origin", schema=SHARDS_FILE) as journal:
        Shards(journal).store([ShardChange(shard, b"context %d" % shard, items[shard]) for shard in range(8)])
    replica, expected, incomplete, losses = weak_content(quick_directory / "origin")
    assert (len(expected[7].items), incomplete, losses) == (12, {}, {})
    outcomes: Counter[str] = Counter()
    for path, where in flipped(quick_directory / "weak", (quick_directory / "origin").read_bytes()):
        new_replica, found, incomplete, losses = weak_content(path)
        for shard, stored in found.items():
            assert stored == (StoredShard(b"", {}) if shard in incomplete else expected[shard]), where
        assert bool(incomplete) == (new_replica != replica) == bool(losses), where
        outcomes.update(losses or ("harmless",))
        again = weak_content(path)
        assert again == (new_replica, found, incomplete, {}), where
    assert outcomes["corrupt_shard"] > FLIPS // 4
    assert outcomes["corrupt_journal"] > 10


def strong_content(path: Path) -> tuple[StoredLog, list[bytes], str, Counter[str]]:
    with opened(path, schema=RAFT_FILE) as journal:
        log = RaftLog(journal)
        stored = log.load_now()
        pieces = range(stored.snapshot.pieces if stored.snapshot else 0)
        return stored, [log.snapshots.piece_now(stored.snapshot, each) for each in pieces], log.damage, journal.losses


@pytest.mark.slow
def test_a_log_with_a_flipped_bit_serves_nothing(quick_directory: Path) -> None:
    with opened(quick_directory / "origin", schema=RAFT_FILE) as journal:
        log = RaftLog(journal)
        rows = [
            StoredEntries(first, 7, first % 4, [payload_of(first), payload_of(first + 1)]) for first in range(1, 61, 2)
        ]
        log.write(rows, hard_state=STATE)
        log.snapshots.begin()
        for piece in range(3):
            log.snapshots.append(payload_of(piece, 9000))
        log.snapshots.finish(20, 7, b"a b c")
        log.compact(20)
    expected = strong_content(quick_directory / "origin")
    assert (len(expected[0].entries), len(expected[1]), *expected[2:]) == (20, 3, "", {})
    outcomes: Counter[str] = Counter()
    for path, where in flipped(quick_directory / "strong", (quick_directory / "origin").read_bytes()):
        stored, pieces, damage, losses = strong_content(path)
        if damage:
            assert (stored, pieces) == ((None, None, []), []), where
            assert losses["corrupt_log"] + losses["corrupt_journal"] == 1, where
        else:
            assert (stored, pieces) == expected[:2], where
        outcomes.update(losses or ("harmless",))
        assert strong_content(path) == (stored, pieces, damage, {}), where
    assert outcomes["corrupt_log"] > FLIPS // 4
    assert outcomes["corrupt_journal"] > 10


# -- single rows -------------------------------------------------------------------------------------------------------


def filled(path: Path) -> None:
    with opened(path, schema=SHARDS_FILE) as journal:
        changes = [ShardChange(shard, b"c", {f"key{number}": b"v" for number in range(3)}) for shard in (4, 5, 9)]
        Shards(journal).store(changes)


# A row that says it is of another shard, as the last of the fifth does that now seems to be one of the sixth.
MOVED = "UPDATE items SET place = CAST(x'06' || substr(place, 2) AS BLOB) WHERE place = CAST(x'05' || 'key2' AS BLOB)"


@pytest.mark.parametrize(
    ("damage", "dropped"),
    [
        (MOVED, [5, 6, 7, 8, 9]),
        ("UPDATE items SET blob = x'00' WHERE place = CAST(x'05' || 'key2' AS BLOB)", [5]),
        ("UPDATE items SET blob = x'00' WHERE place = x'04'", [4]),
        ("UPDATE items SET checksum = 1 WHERE place = CAST(x'05' || 'key1' AS BLOB)", [5]),
        ("UPDATE items SET checksum = 1 WHERE place = CAST(x'09' || 'key2' AS BLOB)", list(range(9, 64))),
    ],
    ids=["moved", "blob", "context", "checksum", "last"],
)
def test_every_shard_that_a_damaged_row_may_belong_to_is_dropped(
    tmp_path: Path, damage: str, dropped: list[int]
) -> None:
    filled(tmp_path / "j")
    raw(tmp_path / "j", damage)
    _, found, incomplete, losses = weak_content(tmp_path / "j")
    assert list(incomplete) == dropped
    assert losses == {"corrupt_shard": len(dropped)}
    assert [shard for shard in found if found[shard].items] == [shard for shard in (4, 5, 9) if shard not in dropped]


@pytest.mark.ablation
def test_without_minding_where_a_row_was_a_shard_is_served_that_lacks_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its context covers the item that has moved away: all replicas would remove it."""
    monkeypatch.setattr(shards, "has_intact_key", lambda place, checksum: True)
    filled(tmp_path / "j")
    raw(tmp_path / "j", MOVED)
    _, found, incomplete, _ = weak_content(tmp_path / "j")
    assert list(incomplete) == [6]
    assert list(found[5].items) == ["key0", "key1"]


@pytest.mark.parametrize("table", ["hard_state", "hard_state_copy"])
def test_a_damaged_copy_of_term_and_vote_is_made_again(tmp_path: Path, table: str) -> None:
    with opened(tmp_path / "j", schema=RAFT_FILE) as journal:
        RaftLog(journal).write(hard_state=STATE)
    raw(tmp_path / "j", f"UPDATE {table} SET checksum = 0")  # noqa: S608  # names of ours
    for losses in ({"repaired_hard_state": 1}, {}):
        stored, _, damage, found = strong_content(tmp_path / "j")
        assert (stored.hard_state, damage, found) == (STATE, "", losses)


@pytest.mark.parametrize(
    ("statements", "reason"),
    [
        (["UPDATE hard_state SET checksum = 0", "UPDATE hard_state_copy SET checksum = 0"], "both copies"),
        (["DELETE FROM entries WHERE position = 5"], "are missing"),
        (["DELETE FROM entries WHERE position = 1"], "are missing"),
        (["UPDATE entries SET position = 11 WHERE position = 10"], "checksum mismatches (rows: 1)"),
    ],
    ids=["hard state", "hole", "begin", "moved"],
)
def test_a_damaged_log_is_left_as_it_is_and_stores_nothing(tmp_path: Path, statements: list[str], reason: str) -> None:
    path = tmp_path / "j"
    with opened(path, schema=RAFT_FILE) as journal:
        RaftLog(journal).write([StoredEntries(number, 7, 0, [b""]) for number in range(1, 11)], hard_state=STATE)
    for statement in statements:
        raw(path, statement)
    with opened(path, schema=RAFT_FILE) as journal:
        log = RaftLog(journal)
        assert log.is_damaged
        assert reason in log.damage
        assert journal.losses == {"corrupt_log": 1}
        errors: list[Exception | None] = []
        log.write(hard_state=STATE._replace(vote="c"), done=lambda value, error: errors.append(error))
        settle(journal)
        log.snapshots.begin(lambda value, error: errors.append(error))
        settle(journal)
    assert len(errors) == 2
    assert all(isinstance(error, JournalError) and "is not usable" in str(error) for error in errors)
