"""Measures the transactions of the shared state's SQLite files, and the time to load 100,000 keys.

Run: ``python perf/state_files.py``.

The script times a batch of Raft log entries and a batch of CRDT items. The baseline writes one small row with plain
SQLite, which costs about one fsync. The absolute times depend on the disk, so compare them with the baseline.
"""

from __future__ import annotations

import json
import sqlite3
import statistics
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

from harness.runner import add_number, run_script, script_parser

from zmesh.base.sqlite.files import PAGE_BYTES
from zmesh.base.sqlite.journal import Journal
from zmesh.state.protocol.crdt import SHARDS
from zmesh.state.strong.tables import RAFT_FILE, RaftLog, StoredEntries
from zmesh.state.weak.tables import SHARDS_FILE, ShardChange, Shards

Write = Callable[[int, Callable[[Any, Any], None]], None]
KEYS = 100_000
CONTEXT = bytes(400)


def sqlite_alone(path: Path) -> sqlite3.Connection:
    connection = sqlite3.connect(path, isolation_level=None)
    for setting in (
        f"page_size = {PAGE_BYTES}",
        "locking_mode = EXCLUSIVE",
        "journal_mode = WAL",
        "synchronous = FULL",
    ):
        connection.execute(f"PRAGMA {setting}")
    connection.execute("CREATE TABLE entries (position INTEGER PRIMARY KEY, data BLOB NOT NULL)")
    return connection


def wait_for(write: Write, turn: int) -> None:
    """Start a write, and block until it is committed."""
    told = threading.Event()
    write(turn, lambda value, error: told.set())
    told.wait()


def transactions(directory: Path, count: int, payload: bytes, turns: int) -> dict[str, float]:
    """Return the median wall time and CPU time of each kind of transaction, in microseconds."""
    log_file, shards_file = Journal(directory / "log", RAFT_FILE), Journal(directory / "shards", SHARDS_FILE)
    log, shards = RaftLog(log_file), Shards(shards_file)

    def append(turn: int, done: Callable[[Any, Any], None]) -> None:
        log.write([StoredEntries(turn * count + 1, 1, 0, [payload] * count)], done=done)

    def put(turn: int, done: Callable[[Any, Any], None]) -> None:
        items = {f"key/{(turn * 7919 + number) % KEYS}": payload for number in range(count)}
        shards.store([ShardChange(turn % SHARDS, CONTEXT, items)], done)

    with closing(log_file), closing(shards_file), closing(sqlite_alone(directory / "alone")) as alone:
        calls: dict[str, Callable[[int], object]] = {
            "fsync": lambda turn: alone.execute("INSERT INTO entries VALUES (?, ?)", (turn, b"x")),
            "log": lambda turn: wait_for(append, turn),
            "shards": lambda turn: wait_for(put, turn),
        }
        took: dict[str, list[float]] = {f"{name}{kind}_us": [] for name in calls for kind in ("", "_processor")}
        for turn in range(turns):
            for name, call in calls.items():
                begin, used = time.perf_counter(), time.process_time()
                call(turn)
                took[f"{name}_us"].append(time.perf_counter() - begin)
                took[f"{name}_processor_us"].append(time.process_time() - used)
    return {name: round(statistics.median(values) * 1e6) for name, values in took.items()}


def reading(path: Path) -> dict[str, float]:
    """Return the seconds needed to open and verify a file with ``KEYS`` keys, and to load all its shards."""
    with closing(Journal(path, SHARDS_FILE)) as journal:
        items = [{f"key/{number}": bytes(100) for number in range(shard, KEYS, SHARDS)} for shard in range(SHARDS)]
        Shards(journal).store([ShardChange(shard, CONTEXT, items[shard]) for shard in range(SHARDS)])
    begin = time.perf_counter()
    with closing(Journal(path, SHARDS_FILE)) as journal:
        shards = Shards(journal)
        opened = time.perf_counter()
        assert sum(len(shards.load_now(shard).items) for shard in range(SHARDS)) == KEYS
        return {"open_s": round(opened - begin, 2), "load_s": round(time.perf_counter() - opened, 2)}


def main(argv: list[str]) -> int:
    parser = script_parser(__doc__)
    add_number(parser, "--at-a-time", 64, "entries per transaction")
    add_number(parser, "--payload", 200, "bytes per entry")
    add_number(parser, "--turns", 500, "transactions of each kind")
    parser.add_argument("--directory", type=Path, help="a directory on the disk to measure (default: TMPDIR)")
    options = parser.parse_args(argv)
    with tempfile.TemporaryDirectory(dir=options.directory) as directory:
        result = transactions(Path(directory), options.at_a_time, bytes(options.payload), options.turns)
        result |= reading(Path(directory) / "read")
    print(json.dumps(result, indent=1))
    return 0


if __name__ == "__main__":
    run_script(main)
