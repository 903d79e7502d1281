"""Bits that flip in the file: what is served is what was stored, and what is missing is reported."""

from __future__ import annotations

import random
import shutil
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from tests.base.sqlite.makers import Told, incoming, opened, outgoing, payload_of, settle
from zmesh.base.sqlite import files
from zmesh.errors import JournalError
from zmesh.messaging.durable import tables
from zmesh.messaging.durable.storage import dead_letters, message_table, rows
from zmesh.messaging.durable.storage.dead_letters import FailedAttempts, NewDeadLetter
from zmesh.messaging.durable.tables import InboxTable, OutboxTable

FLIPS = 500
VERSION_BYTES = range(60, 64)  # the user_version, in the file's header
OUT, IN = range(1, 61), range(1, 41)


def _filled(path: Path) -> bytes:
    with opened(path) as journal:
        outbox, inbox = OutboxTable(journal), InboxTable(journal)
        outbox.append([outgoing(number, size=9000 if number % 20 == 0 else 300) for number in OUT])
        stored = [incoming(number) for number in IN]
        inbox.store(stored)
        inbox.record_attempts(dict.fromkeys((span.row for span in stored[::2]), 3))
        failure = FailedAttempts("boom", 1_000, 10)
        inbox.delete([], new_dead_letters=[NewDeadLetter(span.row, span.first, failure) for span in stored[:5]])
    return path.read_bytes()


def _content(path: Path) -> tuple[dict[Any, Any], Counter[str]]:
    """All that a journal serves, by what it is, and the losses it reported."""
    payloads, listed = Told(), Told()
    with opened(path) as journal:
        outbox, inbox = OutboxTable(journal), InboxTable(journal)
        served: dict[Any, Any] = {("journal",): journal.journal_id} if journal.set_aside is None else {}
        served |= {("last", *sequence): number for sequence, number in outbox.last_numbers.items()}
        served |= {("last", *sequence): number for sequence, number in inbox.last_numbers.items()}
        for name, side in (("out", outbox), ("in", inbox)):
            entries = side.load_now()
            side.payloads([entry.row for entry in entries], payloads)
            settle(journal)
            found = payloads.values.pop()
            served |= {(name, entry.row): (entry, found[entry.row]) for entry in entries if entry.row in found}
        inbox.dead_letters(listed)
        settle(journal)
        served |= {("dead", letter.letter): letter for letter in listed.values[0]}
        replayed = Told()
        inbox.replay([letter.letter for letter in listed.values[0]], replayed)
        settle(journal)
        assert not replayed.errors
        for entry in replayed.values[0]:
            inbox.payloads([entry.row], payloads)
            settle(journal)
            served["replayed", entry.row] = (entry, payloads.values.pop()[entry.row])
        return served, journal.losses


def _offsets(size: int, choice: random.Random) -> list[int]:
    """The file's header, where pages begin and end, and anywhere else."""
    pages = range(0, size, files.PAGE_BYTES)
    heads = [page + choice.randrange(48) for page in pages for _ in range(4)]
    tails = [page + files.PAGE_BYTES - 1 - choice.randrange(60) for page in pages for _ in range(4)]
    return [*range(100), *heads, *tails, *(choice.randrange(size) for _ in range(FLIPS))]


def _flipped(whole: bytes, offset: int, bit: int) -> bytes:
    damaged = bytearray(whole)
    damaged[offset] ^= 1 << bit
    return bytes(damaged)


@pytest.mark.slow
def test_a_flipped_bit_is_never_served_and_what_is_missing_is_reported(quick_directory: Path) -> None:
    whole = _filled(quick_directory / "origin")
    expected, losses = _content(quick_directory / "origin")
    assert not losses
    assert len(expected) == 1 + 2 + 60 + 35 + 5 + 5
    choice = random.Random(11)
    outcomes: Counter[str] = Counter()
    for offset in _offsets(len(whole), choice):
        bit = choice.randrange(8)
        directory = quick_directory / "flipped"
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir()
        (directory / "j").write_bytes(_flipped(whole, offset, bit))
        where = f"byte {offset}, bit {bit}"
        if offset in VERSION_BYTES:  # one bit more is a newer version: refused, and left for its user to look at
            with suppress(JournalError):
                served, losses = _content(directory / "j")
                assert losses, where
            outcomes["refused or set aside"] += 1
            continue
        served, losses = _content(directory / "j")
        wrong = {key for key, value in served.items() if value != expected.get(key)}
        if losses["corrupt_attempts"]:  # which begin again
            wrong = {key for key in wrong if key[0] != "in" or served[key][1] != expected[key][1]}
        assert not wrong, where
        if served.keys() != expected.keys():
            assert losses, where
        outcomes.update(losses or ("harmless",))
    assert outcomes["corrupt_message"] > FLIPS // 4
    assert outcomes["corrupt_journal"] > 50
    assert outcomes["corrupt_attempts"] + outcomes["repaired_stream"] > 0


def _payload_after_a_flip(path: Path) -> list[bytes]:
    """What is served of one message after a bit of its payload has flipped on the disk."""
    with opened(path) as journal:
        OutboxTable(journal).append([outgoing(1)])
    whole = path.read_bytes()
    offset = whole.index(payload_of(1))
    path.write_bytes(_flipped(whole, offset + 100, 3))
    results = Told()
    with opened(path) as journal:
        outbox = OutboxTable(journal)
        outbox.payloads([entry.row for entry in outbox.load_now()], results)
        settle(journal)
    return list(results.values[0].values())


def test_with_checksums_a_flipped_payload_is_not_served(tmp_path: Path) -> None:
    assert _payload_after_a_flip(tmp_path / "j") == []


@pytest.mark.ablation
def test_without_checksums_it_is(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (tables, dead_letters, message_table, rows):
        monkeypatch.setattr(module, "crc32", lambda data: 0)
    (served,) = _payload_after_a_flip(tmp_path / "j")
    assert served != payload_of(1)


def test_a_row_in_another_s_place_is_not_served(tmp_path: Path) -> None:
    """The row's number is under its checksum: what is whole, but elsewhere, is damage too."""
    with opened(tmp_path / "j") as journal:
        outbox = OutboxTable(journal)
        outbox.append([outgoing(1), outgoing(2)])
        settle(journal)
        journal.run(
            lambda connection: connection.execute(
                "UPDATE outbox SET row = row + 5 WHERE row = (SELECT max(row) FROM outbox)"
            )
        )
        assert [span.first for span in outbox.load_now()] == [1]
        settle(journal)
        assert journal.losses == {"corrupt_message": 1}
