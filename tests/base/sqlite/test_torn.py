"""A log that was cut off, and a file that was: what was committed before is served, and nothing that was not."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.base.sqlite.makers import copy_of, numbers_of, opened, outgoing, raw, settle
from zmesh.base.sqlite import files
from zmesh.base.sqlite.journal import Journal
from zmesh.errors import JournalError
from zmesh.messaging.durable.tables import MESSAGES_FILE, OutboxTable

STEP = 61  # bytes; each opening takes some ms
FRAME_BYTES = files.PAGE_BYTES + 24
BEFORE, LAST = range(1, 31), range(31, 61)


@pytest.fixture
def logged(tmp_path: Path) -> tuple[bytes, bytes, int]:
    """A journal's file and its log, and where in the log the last transaction begins."""
    path = tmp_path / "origin"
    with opened(path) as journal:
        outbox = OutboxTable(journal)
        for number in BEFORE:
            outbox.append([outgoing(number)])
        settle(journal)
        begin = Path(f"{path}-wal").stat().st_size
        outbox.append([outgoing(number, size=1000) for number in LAST])
        settle(journal)
        copy = copy_of(path, tmp_path / "copy")
    return copy.read_bytes(), Path(f"{copy}-wal").read_bytes(), begin


def _served(directory: Path, main: bytes, log: bytes) -> list[int]:
    path = directory / "torn"
    path.write_bytes(main)
    Path(f"{path}-wal").write_bytes(log)
    with opened(path) as journal:
        assert journal.losses == {}
        numbers = numbers_of(journal)
        assert OutboxTable(journal).last_numbers == {(5, 1): numbers[-1]}
    return numbers


def _cuts(begin: int, end: int) -> list[int]:
    """Every ``STEP`` bytes, and each byte around the borders of frames and of their headers."""
    borders = [border for start in range(begin, end + 1, FRAME_BYTES) for border in (start, start + 24)]
    near = {border + delta for border in borders for delta in (-1, 0, 1)}
    return sorted(cut for cut in near | set(range(begin, end, STEP)) if begin <= cut < end)


@pytest.mark.slow
def test_a_torn_log_gives_what_was_committed_before(quick_directory: Path, logged: tuple[bytes, bytes, int]) -> None:
    main, log, begin = logged
    assert (len(log) - begin) % FRAME_BYTES == 0
    assert _served(quick_directory, main, log) == [*BEFORE, *LAST]
    cuts = _cuts(begin, len(log))
    assert len(cuts) > 400
    for cut in cuts:
        assert _served(quick_directory, main, log[:cut]) == [*BEFORE], cut


@pytest.mark.slow
def test_a_log_whose_end_was_never_written_does_too(quick_directory: Path, logged: tuple[bytes, bytes, int]) -> None:
    main, log, begin = logged
    for cut in _cuts(begin, len(log))[::5]:
        for filler in (b"\0", b"\xa5"):
            assert _served(quick_directory, main, log[:cut] + filler * (len(log) - cut)) == [*BEFORE], cut


@pytest.mark.slow
def test_a_log_torn_at_every_byte_does_too(quick_directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With pages of 512 bytes, and a transaction of a few of them, there are so few bytes that each is tried."""
    monkeypatch.setattr(files, "PAGE_BYTES", 512)
    path = quick_directory / "origin"
    with opened(path) as journal:
        outbox = OutboxTable(journal)
        outbox.append([outgoing(number, size=10) for number in (1, 2)])
        settle(journal)
        begin = Path(f"{path}-wal").stat().st_size
        outbox.append([outgoing(number, size=10) for number in (3, 4)])
        settle(journal)
        copy = copy_of(path, quick_directory / "copy")
    main, log = copy.read_bytes(), Path(f"{copy}-wal").read_bytes()
    assert (len(log) - begin) % (512 + 24) == 0
    assert _served(quick_directory, main, log) == [1, 2, 3, 4]
    for cut in range(begin, len(log)):
        assert _served(quick_directory, main, log[:cut]) == [1, 2], cut
        assert _served(quick_directory, main, log[:cut] + bytes(len(log) - cut)) == [1, 2], cut


def test_a_file_that_was_cut_off_is_set_aside(quick_directory: Path) -> None:
    origin = quick_directory / "origin"
    with opened(origin) as journal:
        OutboxTable(journal).append([outgoing(number) for number in range(1, 201)])
    whole = origin.read_bytes()
    for size in [0, 1, 15, 16, 99, 100, 511, 512, *range(1000, len(whole), len(whole) // 40), len(whole) - 1]:
        path = quick_directory / f"cut-{size}"
        path.write_bytes(whole[:size])
        with opened(path) as journal:
            numbers = numbers_of(journal)
            if size == len(whole) - 1 and journal.set_aside is None:  # a byte of one row, and SQLite does without it
                assert (len(numbers), journal.losses) == (199, {"corrupt_message": 1})
                continue
            assert journal.losses == {"corrupt_journal": 1}, size
            assert journal.set_aside == quick_directory / f"cut-{size}.corrupt-1"
            assert journal.reason
            assert numbers == []
            OutboxTable(journal).append([outgoing(1)])
        assert (quick_directory / f"cut-{size}.corrupt-1").stat().st_size == size


def replaced(path: Path, content: bytes) -> dict[str, int]:
    path.write_bytes(content)
    with opened(path) as journal:
        assert numbers_of(journal) == []
        return dict(journal.losses)


@pytest.mark.parametrize("content", [b"", b"hello", b"\0" * 100_000, b"SQLite format 3\0" + b"\xff" * 20_000])
def test_what_is_no_journal_is_set_aside_under_the_next_free_name(tmp_path: Path, content: bytes) -> None:
    for _ in range(3):
        assert replaced(tmp_path / "j", content) == {"corrupt_journal": 1}
    names = sorted(path.name for path in tmp_path.iterdir())
    assert names == ["j", "j.corrupt-1", "j.corrupt-2", "j.corrupt-3"]
    assert (tmp_path / "j.corrupt-3").read_bytes() == content


def test_a_database_of_another_program_is_set_aside(tmp_path: Path) -> None:
    raw(tmp_path / "j", "CREATE TABLE other (a)")
    with opened(tmp_path / "j") as journal:
        assert journal.losses == {"corrupt_journal": 1}
    assert raw(tmp_path / "j.corrupt-1", "SELECT * FROM other") == []


def test_what_is_no_file_is_left_where_it_is(tmp_path: Path) -> None:
    (tmp_path / "j").mkdir()
    with pytest.raises(JournalError, match="is not a regular file: move it away"):
        Journal(tmp_path / "j", MESSAGES_FILE)
    assert [path.name for path in tmp_path.iterdir()] == ["j"]


def test_what_became_of_the_file_is_reported(tmp_path: Path) -> None:
    (tmp_path / "j").write_bytes(b"hello")
    reports: list[tuple[str, str]] = []
    with opened(tmp_path / "j", on_loss=lambda loss: reports.append((loss.cause, loss.detail))):
        pass
    ((cause, detail),) = reports
    assert cause == "corrupt_journal"
    assert str(tmp_path / "j.corrupt-1") in detail


def test_an_interrupted_first_start_leaves_nothing_to_report(tmp_path: Path) -> None:
    (tmp_path / "j.new").write_bytes(b"half")
    (tmp_path / "j.new-journal").write_bytes(b"half")
    with opened(tmp_path / "j") as journal:
        assert journal.losses == {}
    assert [path.name for path in tmp_path.iterdir()] == ["j"]


def _left_log(tmp_path: Path, logged: tuple[bytes, bytes, int]) -> Callable[[], tuple[dict[str, int], list[int]]]:
    """A log whose file has been deleted: what a journal makes of it."""
    path = tmp_path / "j"
    Path(f"{path}-wal").write_bytes(logged[1])

    def begin() -> tuple[dict[str, int], list[int]]:
        with opened(path) as journal:
            return dict(journal.losses), numbers_of(journal)

    return begin


def test_a_log_without_its_file_is_set_aside(tmp_path: Path, logged: tuple[bytes, bytes, int]) -> None:
    assert _left_log(tmp_path, logged)() == ({"corrupt_journal": 1}, [])
    assert (tmp_path / "j.corrupt-1-wal").read_bytes() == logged[1]


@pytest.mark.ablation
def test_without_that_rule_the_new_file_has_what_the_old_log_says(
    tmp_path: Path, logged: tuple[bytes, bytes, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files, "set_aside", lambda path: None)
    assert _left_log(tmp_path, logged)() == ({}, [*BEFORE, *LAST])  # under another journal's id
