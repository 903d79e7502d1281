"""The summary of a stopped node's journal."""

from __future__ import annotations

import shutil
import tracemalloc
from contextlib import closing
from pathlib import Path

import pytest

from zmesh import JournalError
from zmesh.base.sqlite.journal import Journal, wait_for
from zmesh.messaging.durable.siblings.summary import summarize_file
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.durable.tables import MESSAGES_FILE, InboxTable, OutboxTable


def span(agent: int, number: int) -> StoredSpan:
    return StoredSpan(agent, 1, number, number, [1], 0, f"a:{number:x}", 0, 0, [b"x"], 1, producer_id=7, target="work")


def fill(journal: Journal, count: int) -> None:
    sent = [span(agent, number) for agent in (2, 3) for number in range(1, count + 1)]
    received = span(4, 9)
    received.journal_id = bytes(16)
    received.from_node = "lamp"
    received.follows = 0
    wait_for(lambda done: OutboxTable(journal).append(sent, done))
    wait_for(lambda done: InboxTable(journal).store([received], done))


@pytest.mark.parametrize("count", [2, 5000])
def test_summary_has_the_ends_of_each_sequence_whatever_the_backlog(tmp_path: Path, count: int) -> None:
    with closing(Journal(tmp_path / "journal", MESSAGES_FILE)) as journal:
        fill(journal, count)
    tracemalloc.start()
    try:
        summary = summarize_file(tmp_path / "journal")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert [(each.to_agent, each.last) for each in summary.outbox] == [(2, 1), (2, count), (3, 1), (3, count)]
    assert {each.target for each in summary.outbox} == {"work"}
    assert [(each.to_agent, each.from_node) for each in summary.inbox] == [(4, "lamp")]
    assert [end for ends in summary.received.values() for end in ends.values()] == [(9, [(7, 0)])]
    assert peak_bytes < 200_000


def test_summary_includes_the_log_of_a_killed_process(tmp_path: Path) -> None:
    with closing(Journal(tmp_path / "journal", MESSAGES_FILE)) as journal:
        fill(journal, 1)
        for suffix in ("", "-wal"):
            shutil.copy(tmp_path / f"journal{suffix}", tmp_path / f"killed{suffix}")
    assert summarize_file(tmp_path / "killed") == summarize_file(tmp_path / "journal")


def test_damaged_journal_is_reported_and_left_alone(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    assert not summarize_file(path).has_messages
    path.write_bytes(b"damaged" * 5000)
    with pytest.raises(JournalError, match="cannot read the journal"):
        summarize_file(path)
    assert path.read_bytes() == b"damaged" * 5000
