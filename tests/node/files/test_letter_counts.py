"""The journal of a stopped node is opened for a count only when that may have changed."""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing

from zmesh.node.files.letter_counts import UNDISTURBED_S, StoppedLetterCounts


def test_count_is_reused_until_the_file_changes_and_for_a_minute_during_a_revival(tmp_path):
    path = tmp_path / "journal.db"
    with closing(sqlite3.connect(path, autocommit=True)) as connection:
        connection.executescript("CREATE TABLE dead_letters (letter); INSERT INTO dead_letters VALUES (1)")
    now = 0.0
    counts = StoppedLetterCounts(lambda: now)
    assert counts.get("worker", path) is None
    counts.put("worker", path, 1)
    now = 10 * UNDISTURBED_S
    assert counts.get("worker", path) == 1
    os.utime(path, ns=(1, 1))
    assert counts.get("worker", path) is None

    counts.put("worker", path, 1)
    (tmp_path / "journal.db-wal").write_bytes(b"in use")
    os.utime(path, ns=(2, 2))
    assert counts.get("worker", path) == 1
    now += UNDISTURBED_S
    assert counts.get("worker", path) is None
