"""A disk that is full: a clear error, nothing lost that was reported as stored, and writes resume with space."""

from __future__ import annotations

import os
import shutil
import subprocess
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.base.sqlite.makers import Told, in_a_child, numbers_of, opened, outgoing, settle
from tests.security.makers import NOW, founded
from zmesh.base.sqlite.journal import Journal, wait_for
from zmesh.errors import JournalError
from zmesh.messaging.durable.tables import MESSAGES_FILE, OutboxTable
from zmesh.state.strong.tables import RAFT_FILE, RaftLog, StoredEntries
from zmesh.state.weak.tables import SHARDS_FILE, ShardChange, Shards

LIMITED = """
import resource, sys
from pathlib import Path
from tests.base.sqlite.makers import Told, outgoing, settle
from zmesh.base.sqlite.journal import Journal
from zmesh.messaging.durable.tables import MESSAGES_FILE, OutboxTable

journal = Journal(Path(sys.argv[1]), MESSAGES_FILE)
outbox = OutboxTable(journal)
told = Told()
hard = resource.getrlimit(resource.RLIMIT_FSIZE)[1]
resource.setrlimit(resource.RLIMIT_FSIZE, (1_000_000, hard))
number = 0
while not told.errors:
    number += 1
    outbox.append([outgoing(number, size=9000)], told)
    settle(journal)
print(number, type(told.errors[0]).__name__, told.errors[0], sep="|")
outbox.append([outgoing(number, size=9000)], told)
settle(journal)
assert len(told.errors) == 2
resource.setrlimit(resource.RLIMIT_FSIZE, (hard, hard))
outbox.append([outgoing(number, size=9000)], told)
settle(journal)
assert len(told.errors) == 2
journal.close()
"""


def test_a_file_that_may_not_grow(tmp_path: Path) -> None:
    child = in_a_child(LIMITED, tmp_path / "j")
    out, err = child.communicate(timeout=120)
    assert child.returncode == 0, err
    number, error, text = out.strip().split("|")
    assert error == "JournalError"
    assert str(tmp_path / "j") in text
    assert "free space" in text
    with opened(tmp_path / "j") as journal:
        assert numbers_of(journal) == list(range(1, int(number) + 1))
        assert journal.losses == {}


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    place = tmp_path / "disk"
    place.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", str(place)]
    try:
        done = subprocess.run(mount, capture_output=True)
    except FileNotFoundError:
        pytest.skip("there is no mount")
    if done.returncode != 0:
        pytest.skip("mounting takes root")
    yield place
    subprocess.run(["umount", str(place)], check=True)


def test_a_full_disk(small_disk: Path) -> None:
    path, ballast = small_disk / "j", small_disk / "ballast"
    ballast.write_bytes(bytes(300_000))
    results = Told()
    with opened(path) as journal:
        outbox = OutboxTable(journal)
        number = 0
        while not results.errors:
            number += 1
            outbox.append([outgoing(number, size=9000)], results)
            settle(journal)
        error = results.errors[0]
        assert isinstance(error, JournalError)
        assert "the disk is full: free some space" in str(error)
        assert str(path) in str(error)
        assert numbers_of(journal) == list(range(1, number))  # reading continues
        assert journal.commits_failed > 0
        ballast.unlink()
        outbox.append([outgoing(number, size=9000)], results)
        settle(journal)
        assert len(results.errors) == 1
        assert numbers_of(journal) == list(range(1, number + 1))
    with opened(path) as journal:
        assert numbers_of(journal) == list(range(1, number + 1))
        assert journal.losses == {}


def test_the_first_messages_of_a_producer_do_not_use_up_the_reserve(small_disk: Path) -> None:
    results, first = Told(), outgoing(1, size=600_000)  # it fits into the log, and then never into the file
    first.producer_id = 5
    with opened(small_disk / "j") as journal:
        OutboxTable(journal).append([first], results)
        settle(journal)
        assert [type(error) for error in results.errors] == [JournalError]


def test_a_full_disk_at_the_start(small_disk: Path) -> None:
    path, ballast = small_disk / "j", small_disk / "ballast"
    space = os.statvfs(small_disk)
    ballast.write_bytes(bytes(space.f_bavail * space.f_frsize))
    with pytest.raises(JournalError, match="the disk is full: free some space"):
        Journal(path, MESSAGES_FILE)
    ballast.unlink()
    with opened(path) as journal:
        assert journal.losses == {}


def test_a_group_fails_whole_and_the_next_is_tried(small_disk: Path) -> None:
    results = Told()
    with opened(small_disk / "j") as journal:
        outbox = OutboxTable(journal)
        outbox.append([outgoing(1)], results)
        outbox.append([outgoing(2, size=4_000_000)], results)
        settle(journal)
        outbox.append([outgoing(3)], results)
        settle(journal)
        assert 2 not in numbers_of(journal)
        assert 3 in numbers_of(journal)
        assert len(numbers_of(journal)) == len(results.values)


@pytest.fixture
def disk(small_disk: Path) -> Path:
    subprocess.run(["mount", "-o", "remount,size=12m", str(small_disk)], check=True)
    return small_disk


def hog(disk: Path) -> None:
    """Take every free block, as another program does."""
    with (disk / "ballast").open("ab", buffering=0) as file, suppress(OSError):
        while file.write(bytes(1 << 20)):
            pass


def fill(journal: Journal, size: int) -> int:
    """Store messages until the journal refuses them. Returns how many it has."""
    outbox, results = OutboxTable(journal), Told()
    while not results.errors:
        first = len(results.values) + 1
        for number in range(first, first + 20):
            outbox.append([outgoing(number, size=size)], results)
        settle(journal)
    assert "the disk is full" in str(results.errors[0])
    return len(results.values)


@pytest.mark.parametrize("size", [2000, 100_000])
def test_a_journal_leaves_room_for_the_other_files(disk, size):
    with opened(disk / "j") as journal:
        stored = fill(journal, size)
        assert numbers_of(journal) == list(range(1, stored + 1))
    assert stored * size > 5 << 20
    assert shutil.disk_usage(disk).free > 500_000


@pytest.mark.parametrize("size", [2000, 100_000])
def test_all_can_be_deleted_at_once_on_a_disk_without_a_free_block(disk, size):
    with opened(disk / "j") as journal:
        stored = fill(journal, size)
    hog(disk)
    with opened(disk / "j") as journal:
        outbox = OutboxTable(journal)
        spans = outbox.load_now()
        assert wait_for(lambda done: outbox.delete(spans, done)) == stored
        assert numbers_of(journal) == []


def test_a_row_moves_to_another_sequence_on_a_full_disk(disk):
    with opened(disk / "j") as journal:
        stored = fill(journal, 2000)
    hog(disk)
    with opened(disk / "j") as journal:
        outbox, moved = OutboxTable(journal), outgoing(1, size=2000)
        moved.to_agent += 1
        oldest = outbox.load_now()[0]
        wait_for(lambda done: outbox.move([oldest.row], [moved], done))
        assert [span.to_agent for span in outbox.load_now()] == [oldest.to_agent] * (stored - 1) + [moved.to_agent]


def test_a_journal_opens_with_a_long_log_on_a_disk_without_a_free_block(disk):
    with opened(disk / "j") as journal:
        outbox = OutboxTable(journal)
        for number in range(1, 11):
            wait_for(lambda done, number=number: outbox.append([outgoing(number, size=100_000)], done))
        for name in ("j", "j-wal", "j-reserve"):  # as a killed process leaves them
            shutil.copy(disk / name, disk / name.replace("j", "killed"))
    hog(disk)
    with opened(disk / "killed") as journal:
        assert numbers_of(journal) == list(range(1, 11))


def test_refused_messages_do_not_take_the_deletions_of_their_group_with_them(disk):
    with opened(disk / "j") as journal:
        stored = fill(journal, 100_000)
        outbox, refused, deleted, go_on = OutboxTable(journal), Told(), Told(), threading.Event()
        spans = outbox.load_now()
        hog(disk)
        journal.submit(lambda connection: go_on.wait())
        for number, span in enumerate(spans[:5], 1000):
            outbox.append([outgoing(number, size=1_000_000)], refused)
            outbox.delete([span], deleted)
        go_on.set()
        settle(journal)
        assert (len(refused.errors), deleted.values) == (5, [1] * 5)
        assert numbers_of(journal) == list(range(6, stored + 1))


def test_shared_values_that_have_filled_the_disk_can_be_removed(disk):
    with opened(disk / "j", SHARDS_FILE) as journal:
        shards, keys = Shards(journal), []

        def store(items):
            wait_for(lambda done: shards.store([ShardChange(0, b"context", items)], done))

        with suppress(JournalError):
            while True:
                store({(key := f"key {len(keys)}"): bytes(100_000)})
                keys.append(key)
        hog(disk)
        store(dict.fromkeys(keys[:10]))
        assert len(shards.load_now(0).items) == len(keys) - 10


def test_a_large_entry_of_the_strong_store_gets_the_headroom_only_if_it_asks(disk):
    with opened(disk / "j", RAFT_FILE) as journal:
        log = RaftLog(journal)

        def write(index, size, **options):
            wait_for(lambda done: log.write([StoredEntries(index, 1, 0, [bytes(size)])], done=done, **options))

        (disk / "ballast").write_bytes(bytes(shutil.disk_usage(disk).free - 700_000))
        write(1, 10)  # a small one gets it, and must not open it to the next
        with pytest.raises(JournalError, match="the disk is full"):
            write(2, 20_000)
        write(2, 20_000, may_use_headroom=True)


def test_a_node_starts_again_and_again_on_a_disk_without_a_free_block(disk):
    keystore = founded(disk / "home")
    keystore.claim(None, client=False, now_ms=NOW).release()
    for name in (None, None, "worker"):
        hog(disk)
        claimed = keystore.claim(name, client=False, now_ms=NOW)
        claimed.announce(["tcp://127.0.0.1:17650"])
        assert [each.node_id for each in keystore.running()] == [claimed.identity.node_id]
        claimed.release()
    assert keystore.is_disk_full()
    (disk / "ballast").unlink()
    assert not keystore.is_disk_full()


def test_a_journal_whose_reserve_cannot_be_opened_still_stores(tmp_path):
    """As in a process without free descriptors. That is no full disk."""
    (tmp_path / "j-reserve").symlink_to(tmp_path / "nowhere" / "reserve")
    with opened(tmp_path / "j") as journal:
        outbox = OutboxTable(journal)
        wait_for(lambda done: outbox.append([outgoing(1)], done))
        assert numbers_of(journal) == [1]


def test_entries_that_a_full_disk_refuses_do_not_spoil_the_snapshot_that_makes_room(disk):
    with opened(disk / "j", RAFT_FILE) as journal:
        log, refused, stored, go_on = RaftLog(journal), Told(), Told(), threading.Event()
        journal.submit(lambda connection: go_on.wait())
        log.write([StoredEntries(1, 1, 0, [bytes(20_000_000)])], done=refused)
        log.snapshots.begin(stored)
        log.snapshots.append(b"little is left", stored)
        go_on.set()
        settle(journal)
        assert (len(refused.errors), stored.errors) == (1, [])
