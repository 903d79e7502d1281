"""The Raft store's file: ``RaftLog`` and its ``SnapshotTable``."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.base.sqlite.makers import Told, copy_of, opened, raw, settle
from zmesh.errors import InternalError, JournalError
from zmesh.state.strong import tables as raft_log
from zmesh.state.strong.tables import (
    MAX_PIECE_BYTES,
    RAFT_FILE,
    RaftLog,
    StoredEntries,
    StoredHardState,
    StoredLog,
    StoredSnapshot,
)

pytestmark = pytest.mark.computes

STATE = StoredHardState(3, "voted/for", 1 << 40, b"\0group", "ünode")


def entries(first: int, last: int, term: int = 1) -> list[StoredEntries]:
    return [StoredEntries(first, term, 255, [b"%d of %d" % (position, term) for position in range(first, last + 1)])]


def snapshot(log: RaftLog, last_index: int, last_term: int, *pieces: bytes) -> StoredSnapshot:
    log.snapshots.begin()
    for piece in pieces:
        log.snapshots.append(piece)
    log.snapshots.finish(last_index, last_term, b"a b c")
    return StoredSnapshot(last_index, last_term, b"a b c", len(pieces))


def test_a_stored_log_comes_back_as_it_was(tmp_path: Path) -> None:
    with opened(tmp_path / "j", schema=RAFT_FILE) as journal:
        log = RaftLog(journal)
        assert log.load_now() == StoredLog(None, None, [])
        log.write(entries(1, 300), hard_state=STATE)
        log.write(entries(301, 302, term=2))
    with opened(tmp_path / "j", schema=RAFT_FILE) as journal:
        log = RaftLog(journal)
        assert log.load_now() == StoredLog(STATE, None, entries(1, 300) + entries(301, 302, term=2))
        assert (log.is_damaged, journal.losses) == (False, {})


def test_a_conflict_is_overwritten_in_the_transaction_that_has_the_term(tmp_path: Path) -> None:
    told = Told()
    with opened(tmp_path / "j", schema=RAFT_FILE) as journal:
        log = RaftLog(journal)
        log.write(entries(1, 9))
        log.write(entries(4, 5, term=2), truncate_from=4, hard_state=STATE, done=told)
        log.write(truncate_from=5, done=told)
        settle(journal)
        assert log.load_now() == StoredLog(STATE, None, entries(1, 3) + entries(4, 4, term=2))
    assert told.errors == []


def test_a_log_has_neither_holes_nor_entries_twice(tmp_path: Path) -> None:
    told = Told()
    with opened(tmp_path / "j", schema=RAFT_FILE) as journal:
        log = RaftLog(journal)
        log.write(entries(1, 3))
        for wrong in (entries(5, 6), entries(3, 4)):
            log.write(wrong, hard_state=STATE, done=told)
            settle(journal)
        with pytest.raises(InternalError, match="in the order of their indexes"):
            log.write([*entries(4, 4), *entries(6, 6)])
        assert log.load_now() == StoredLog(None, None, entries(1, 3))
    assert [type(error) for error in told.errors] == [InternalError] * 2


def test_a_snapshot_replaces_the_entries_that_it_contains(tmp_path: Path) -> None:
    with opened(tmp_path / "j", schema=RAFT_FILE) as journal:
        log = RaftLog(journal)
        log.write(entries(1, 2), hard_state=STATE)
        log.write(entries(3, 5))
        log.write(entries(6, 9))
        first = snapshot(log, 4, 1, b"one", bytes(MAX_PIECE_BYTES))
        assert log.load_now() == StoredLog(STATE, first, entries(5, 9))
        log.compact(8)  # no further than the snapshot has them, and whole rows alone
        assert log.load_now() == StoredLog(STATE, first, entries(5, 9))
        assert journal.run(lambda connection: connection.execute("SELECT position FROM entries").fetchall()) == [
            (3,),
            (6,),
        ]
        second = snapshot(log, 7, 1)
        told = Told()
        log.snapshots.piece(first, 0, told)
        settle(journal)
        assert "start again with the current snapshot" in str(told.errors[0])
    with opened(tmp_path / "j", schema=RAFT_FILE) as journal:
        assert RaftLog(journal).load_now() == StoredLog(STATE, second, entries(8, 9))


@pytest.mark.parametrize(("last_index", "last_term"), [(20, 5), (4, 2)], ids=["ahead", "other history"])
def test_a_snapshot_beyond_the_log_replaces_the_whole_log(tmp_path: Path, last_index: int, last_term: int) -> None:
    with opened(tmp_path / "j", schema=RAFT_FILE) as journal:
        log = RaftLog(journal)
        log.write(entries(1, 9), hard_state=STATE)
        received = snapshot(log, last_index, last_term, b"one", b"two")
        log.write(entries(last_index + 1, last_index + 2, term=5))
        assert log.load_now() == StoredLog(STATE, received, entries(last_index + 1, last_index + 2, term=5))
        assert [log.snapshots.piece_now(received, piece) for piece in range(2)] == [b"one", b"two"]


def test_entries_are_written_again_just_after_a_snapshot_has_overtaken_them(tmp_path: Path) -> None:
    """Their first write has failed on a full disk, and the node has not heard yet that its snapshot is stored."""
    with opened(tmp_path / "j", schema=RAFT_FILE) as journal:
        log = RaftLog(journal)
        told = Told()
        log.write(entries(1, 3, term=5), hard_state=STATE)
        own = snapshot(log, 7, 5, b"one")
        log.write(entries(4, 9, term=5), truncate_from=4, done=told)
        assert log.load_now() == StoredLog(STATE, own, entries(8, 9, term=5))
        assert told.errors == []


def test_a_second_snapshot_of_the_same_entry_keeps_the_log(tmp_path: Path) -> None:
    """Also where there was none yet, and the first is of the empty store."""
    with opened(tmp_path / "j", schema=RAFT_FILE) as journal:
        log = RaftLog(journal)
        log.write(entries(1, 9), hard_state=STATE)
        for last_index, last_term in ((0, 0), (4, 1), (4, 1)):
            stored = snapshot(log, last_index, last_term, b"piece")
            log.compact(last_index)
            assert log.load_now() == StoredLog(STATE, stored, entries(last_index + 1, 9))


COMES = [b"comes 0", b"comes 1"]
MADE = [b"made"]


@pytest.mark.parametrize(("own", "present", "pieces"), [(5, 7, COMES), (8, 8, MADE)], ids=["earlier", "later"])
def test_two_snapshots_at_the_same_time_do_not_mix(tmp_path: Path, own: int, present: int, pieces: list[bytes]) -> None:
    """The later one stays, whichever is finished first."""
    with opened(tmp_path / "j", schema=RAFT_FILE) as journal:
        log = RaftLog(journal)
        log.write(entries(1, 9), hard_state=STATE)
        for _ in range(3):  # so that either's numbers come again
            log.incoming.begin()
            log.incoming.append(COMES[0])
            log.snapshots.begin()
            log.incoming.append(COMES[1])
            log.snapshots.append(*MADE)
            log.incoming.finish(7, 1, b"a b c")
            log.snapshots.finish(own, 1, b"a b c")
            stored = StoredSnapshot(present, 1, b"a b c", len(pieces))
            assert log.load_now() == StoredLog(STATE, stored, entries(present + 1, 9))
            assert [log.incoming.piece_now(stored, piece) for piece in range(len(pieces))] == pieces


def test_a_snapshot_that_lacks_a_piece_replaces_nothing(tmp_path: Path) -> None:
    told = Told()
    with opened(tmp_path / "j", schema=RAFT_FILE) as journal:
        log = RaftLog(journal)
        log.snapshots.begin()
        log.snapshots.append(b"one")
        log.reset(STATE)  # which takes it away
        log.snapshots.append(b"two")
        log.snapshots.finish(5, 1, b"a b c", told)
        settle(journal)
        assert log.load_now() == StoredLog(STATE, None, [])
    assert [type(error) for error in told.errors] == [InternalError]


def test_a_crash_while_a_snapshot_comes_leaves_the_old_one(tmp_path: Path) -> None:
    with opened(tmp_path / "j", schema=RAFT_FILE) as journal:
        log = RaftLog(journal)
        log.write(entries(1, 9), hard_state=STATE)
        old = snapshot(log, 4, 1, b"old one", b"old two")
        log.snapshots.begin()
        log.snapshots.append(b"new one")
        settle(journal)
        crashed = copy_of(tmp_path / "j", tmp_path / "crashed")
    with opened(crashed, schema=RAFT_FILE) as journal:
        log = RaftLog(journal)
        assert log.load_now() == StoredLog(STATE, old, entries(5, 9))
        assert [log.snapshots.piece_now(old, piece) for piece in range(2)] == [b"old one", b"old two"]
        new = snapshot(log, 8, 1, b"new")
        assert log.load_now() == StoredLog(STATE, new, entries(9, 9))
        assert journal.run(lambda connection: connection.execute("SELECT count(*) FROM pieces").fetchone()) == (1,)


def damaged(path: Path) -> Path:
    with opened(path, schema=RAFT_FILE) as journal:
        RaftLog(journal).write(entries(1, 9), hard_state=STATE)
    raw(path, "UPDATE entries SET data = x'00' WHERE position = 1")
    return path


def test_a_damaged_log_is_used_again_once_it_was_reset(tmp_path: Path) -> None:
    told = Told()
    admitted = StoredHardState(9, "leader", 0, b"group", "me")
    path = damaged(tmp_path / "j")
    for losses in ({"corrupt_log": 1}, {}):
        with opened(path, schema=RAFT_FILE) as journal:
            log = RaftLog(journal)
            assert (log.is_damaged, journal.losses, log.load_now()) == (True, losses, StoredLog(None, None, []))
    with opened(path, schema=RAFT_FILE) as journal:
        log = RaftLog(journal)
        log.reset(admitted, told)
        log.write(entries(1, 2), done=told)  # at once behind it
        settle(journal)
        assert (told.errors, log.is_damaged) == ([], False)
    with opened(path, schema=RAFT_FILE) as journal:
        log = RaftLog(journal)
        assert (log.is_damaged, log.load_now()) == (False, StoredLog(admitted, None, entries(1, 2)))


def test_a_reset_that_fails_leaves_it_damaged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    told = Told()

    def fail(*arguments: object) -> None:
        raise OSError("planted")

    with opened(damaged(tmp_path / "j"), schema=RAFT_FILE) as journal:
        log = RaftLog(journal)
        monkeypatch.setattr(raft_log, "unmark", fail)
        log.reset(STATE, told)
        settle(journal)
        assert (len(told.errors), log.is_damaged) == (1, True)


def test_damage_is_no_basis_of_a_new_group(tmp_path: Path) -> None:
    told = Told()
    with opened(damaged(tmp_path / "j"), schema=RAFT_FILE) as journal:
        log = RaftLog(journal)
        log.bootstrap_new_group(b"new group", "me", told)
        settle(journal)
        assert log.is_damaged
    assert [type(error) for error in told.errors] == [JournalError]


@pytest.mark.ablation
def test_without_the_mark_a_vote_is_given_a_second_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The file that replaces a lost one knows no vote: stored in it, a second one of that term would be sent."""
    told = Told()
    (tmp_path / "j").write_bytes(b"lost")
    with opened(tmp_path / "j", schema=RAFT_FILE) as journal:
        RaftLog(journal).write(hard_state=STATE._replace(vote="another"), done=told)
        settle(journal)
        assert (len(told.errors), told.values) == (1, [])
        monkeypatch.setattr(raft_log, "read_marks", lambda connection, parts: {})
        RaftLog(journal).write(hard_state=STATE._replace(vote="another"), done=told)
        settle(journal)
        assert (len(told.errors), told.values) == (1, [None])


def test_a_vote_without_entries_is_stored(tmp_path: Path) -> None:
    """A node that forgets it could vote twice in a term."""
    with opened(tmp_path / "j", schema=RAFT_FILE) as journal:
        log = RaftLog(journal)
        log.write(entries(1, 3), hard_state=STATE)
        log.write(hard_state=STATE._replace(term=4, vote="another"))
    with opened(tmp_path / "j", schema=RAFT_FILE) as journal:
        assert RaftLog(journal).load_now().hard_state == STATE._replace(term=4, vote="another")
