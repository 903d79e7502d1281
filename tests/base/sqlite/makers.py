"""Messages to store, and journals to look at afterwards."""

from __future__ import annotations

import os
import shutil
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from zmesh.base.sqlite.files import JournalLoss, Schema
from zmesh.base.sqlite.journal import Journal
from zmesh.messaging.durable.storage.rows import UNCHECKED, StoredSpan
from zmesh.messaging.durable.tables import MESSAGES_FILE, InboxTable, OutboxTable

ROOT = Path(__file__).parents[3]
SENDER = b"the sender's id."
AGENT, PRIORITY = 5, 1


def payload_of(number: int, size: int = 256) -> bytes:
    """Bytes that belong to one number alone."""
    return (f"payload {number:08d} ".encode() * (size // 17 + 1))[:size]


def outgoing(
    first: int, last: int | None = None, *, to_agent: int = AGENT, priority: int = PRIORITY, size: int = 256
) -> StoredSpan:
    """One message to be sent, or several that were sent together."""
    numbers = range(first, (last or first) + 1)
    payloads = [payload_of(number, size) for number in numbers]
    name = f"id:{first:x}"
    return StoredSpan(
        to_agent,
        priority,
        first,
        numbers[-1],
        [3 + number % 2 for number in numbers],
        1,
        name,
        first,
        10_000 + first,
        payloads,
        size * len(payloads),
    )


def incoming(
    first: int,
    last: int | None = None,
    *,
    to_agent: int = AGENT,
    priority: int = PRIORITY,
    journal_id: bytes = SENDER,
    follows: int = UNCHECKED,
) -> StoredSpan:
    """One message that has come, or several that have come together."""
    span = outgoing(first, last, to_agent=to_agent, priority=priority)
    return replace(span, from_node="desk/2", journal_id=journal_id, follows=follows)


@contextmanager
def opened(path: Path, schema: Schema = MESSAGES_FILE, **settings: Any) -> Iterator[Journal]:
    journal = Journal(path, schema, **settings)
    try:
        yield journal
    finally:
        journal.close()


class Told:
    """Takes results as ``done``, and keeps them."""

    def __init__(self) -> None:
        self.values: list[Any] = []
        self.errors: list[Exception] = []

    def __call__(self, value: Any, error: Exception | None) -> None:
        if error is None:
            self.values.append(value)
        else:
            self.errors.append(error)


def settle(journal: Journal) -> None:
    """Return when all that was submitted before is committed, or failed, and told."""
    results = threading.Event()
    journal.submit(lambda connection: None, lambda value, error: results.set())
    results.wait()


def numbers_of(journal: Journal) -> list[int]:
    """The numbers in the outbox, each with its own payload, which is checked."""
    outbox = OutboxTable(journal)
    spans, results, numbers = outbox.load_now(), Told(), list[int]()
    outbox.payloads([span.row for span in spans], results)
    settle(journal)
    for span in spans:
        if span.row in results.values[0]:
            for number, payload in enumerate(results.values[0][span.row], span.first):
                assert payload == payload_of(number, len(payload))
                numbers.append(number)
            assert numbers[-1] == span.last
    return numbers


def copy_of(path: Path, target: Path) -> Path:
    """The file and its log, copied while the journal may be open. (Not by opening: that is another process's work.)"""
    for suffix in ("", "-wal"):
        if (source := Path(f"{path}{suffix}")).exists():
            shutil.copyfile(source, f"{target}{suffix}")
    return target


# Storage imports nothing of the package itself (tests/project/test_layers.py), and all of it takes most of a second to
# import.
BARE_PACKAGE = f"""
import sys, types
sys.modules["zmesh"] = types.ModuleType("zmesh")
sys.modules["zmesh"].__path__ = [{str(ROOT / "zmesh")!r}]
"""


def in_a_child(program: str, *arguments: object, prefix: tuple[str, ...] = ()) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [*prefix, sys.executable, "-c", BARE_PACKAGE + program, *map(str, arguments)],
        cwd=ROOT,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def can_trace() -> bool:
    """Whether strace is there, and may look at our children."""
    if shutil.which("strace") is None:
        return False
    return subprocess.run(["strace", "-o", os.devnull, "true"], capture_output=True).returncode == 0


def raw(path: Path, statement: str, *values: object) -> list[Any]:
    """What plain SQLite says of a journal that is closed."""
    connection = sqlite3.connect(path)
    try:
        found = connection.execute(statement, values).fetchall()
        connection.commit()
        return found
    finally:
        connection.close()


__all__ = [
    "AGENT",
    "PRIORITY",
    "SENDER",
    "InboxTable",
    "JournalLoss",
    "Told",
    "can_trace",
    "copy_of",
    "in_a_child",
    "incoming",
    "numbers_of",
    "opened",
    "outgoing",
    "payload_of",
    "raw",
    "settle",
]
