"""What was reported as stored is there, whenever the process is killed, and it is reported only after the fsync."""

from __future__ import annotations

import os
import random
import re
import signal
import subprocess
from itertools import pairwise
from pathlib import Path

import pytest

from tests.base.sqlite.makers import AGENT, PRIORITY, can_trace, in_a_child, numbers_of, opened
from zmesh.messaging.durable.tables import OutboxTable

ROUNDS = 12
# Appends without end, in calls of one to twenty messages, and prints the last number of each once it is told of it.
# What has arrived is deleted now and then, so that the file and its log are at every stage of their lives.
WRITER = """
import os, random, sys, threading
from pathlib import Path
from tests.base.sqlite.makers import AGENT, PRIORITY, outgoing
from zmesh.base.sqlite.journal import Journal
from zmesh.messaging.durable.tables import MESSAGES_FILE, OutboxTable

path, seed, calls = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
choice = random.Random(seed)
journal = Journal(path, MESSAGES_FILE)
outbox = OutboxTable(journal)
number = outbox.last_numbers.get((AGENT, PRIORITY), 0)
room, stored = threading.Semaphore(64), outbox.load_now()
os.write(1, b"begin %d\\n" % number)
for _ in range(calls):
    room.acquire()
    first, number = number + 1, number + choice.randint(1, 20)
    def told(value, error, last=number):
        os.write(1, b"told %d\\n" % last)
        room.release()
    run = outgoing(first, number, size=choice.choice((10, 256, 2000)))
    outbox.append([run], told)
    stored.append(run)
    if choice.random() < 0.02:
        outbox.delete(stored[:-20])
        del stored[:-20]
journal.close()
os.write(1, b"end\\n")
"""
ENDLESS = 1_000_000_000


def _kill_at_some_time(child: subprocess.Popen[str], choice: random.Random) -> int:
    """Kill the writer after so many lines, wherever it is then; the last number it was told of."""
    assert child.stdout is not None
    assert child.stderr is not None
    lines = [child.stdout.readline()]
    assert lines[0].startswith("begin"), child.stderr.read()
    for _ in range(choice.randint(0, 120)):
        lines.append(child.stdout.readline())
    child.send_signal(signal.SIGKILL)
    lines += child.stdout.read().splitlines()
    assert child.wait() == -signal.SIGKILL
    child.stdout.close()
    child.stderr.close()
    whole = [re.fullmatch(r"(?:begin|told) (\d+)", line.strip()) for line in lines]
    return max(int(found[1]) for found in whole if found)


def test_all_that_was_confirmed_is_present_after_sigkill(tmp_path: Path) -> None:
    choice = random.Random(4)
    last = 0
    for seed in range(ROUNDS):
        results = _kill_at_some_time(in_a_child(WRITER, tmp_path / "j", seed, ENDLESS), choice)
        assert results >= last
        with opened(tmp_path / "j") as journal:
            assert journal.losses == {}
            kept = OutboxTable(journal).last_numbers.get((AGENT, PRIORITY), 0)
            numbers = numbers_of(journal)
            assert kept >= results
            assert numbers == list(range(kept - len(numbers) + 1, kept + 1))  # whole calls, in order, no gap
            last = kept
    assert last > ROUNDS  # they did get something done


# One call at a time, so that each has a commit of its own.
ONE_BY_ONE = WRITER.replace("Semaphore(64)", "Semaphore(1)").replace("< 0.02", "< 0")
CALLS = 30


def _events_of(directory: Path, program: str) -> list[str]:
    """What the writer did in the order it did it: "synced" and "told"."""
    log = directory / "trace"
    prefix = ("strace", "-f", "-o", str(log), "-e", "trace=fdatasync,fsync,write", "-e", "signal=none")
    child = in_a_child(program, directory / "j", 1, CALLS, prefix=prefix)
    out, err = child.communicate(timeout=120)
    assert out.endswith("end\n"), err
    events = []
    for line in log.read_text(encoding="utf-8").splitlines():
        if re.search(r"(fdatasync|fsync)(\(\d+\)| resumed>\)) += 0", line):
            events.append("synced")
        elif re.search(r'write\(1, "told', line):
            events.append("told")
    assert events.count("told") == CALLS
    return events


def _told_without_a_sync(events: list[str]) -> int:
    return sum(pair == ("told", "told") for pair in pairwise(events))


@pytest.mark.skipif(not can_trace(), reason="strace is not installed, or may not trace")
def test_nobody_is_notified_before_the_fsync(tmp_path: Path) -> None:
    assert _told_without_a_sync(_events_of(tmp_path, ONE_BY_ONE)) == 0


@pytest.mark.ablation
@pytest.mark.skipif(not can_trace(), reason="strace is not installed, or may not trace")
def test_without_synchronous_full_they_would_be(tmp_path: Path) -> None:
    careless = "journal.run(lambda connection: None)\njournal.connection.execute('PRAGMA synchronous = OFF')\noutbox = "
    assert _told_without_a_sync(_events_of(tmp_path, ONE_BY_ONE.replace("outbox = ", careless))) > 0


SYSCALLS = (
    "pwrite64",
    "fdatasync,fsync",
)  # all that a journal does to its files once it is made, but for what closing does
TWO_CALLS = ONE_BY_ONE.replace("choice.randint(1, 20)", "3").replace("(10, 256, 9000)", "(256,)")


def _killed_at(path: Path, syscall: str, count: int) -> int | None:
    """Kill the writer as it is about to make this call for the so-manieth time; what it was told, None if it lived."""
    inject = ("-e", f"trace={syscall}", "-e", f"inject={syscall}:signal=KILL:when={count}")
    child = in_a_child(TWO_CALLS, path, 1, 2, prefix=("strace", "-f", "-o", os.devnull, *inject))
    out, err = child.communicate(timeout=120)
    results = max((int(number) for number in re.findall(r"^told (\d+)$", out, re.MULTILINE)), default=0)
    if out.endswith("end\n") and child.returncode == 0:
        return None
    assert child.returncode == -signal.SIGKILL, err
    return results


@pytest.mark.slow
@pytest.mark.skipif(not can_trace(), reason="strace is not installed, or may not trace")
@pytest.mark.parametrize("syscall", SYSCALLS)
def test_what_was_confirmed_is_present_after_a_kill_at_every_write_and_every_sync(tmp_path: Path, syscall: str) -> None:
    """Two calls of three messages each; the writes are those of opening a file that is there, and of two commits."""
    points = 0
    while True:
        path = tmp_path / f"j-{points}"
        with opened(path) as journal:
            OutboxTable(journal)
        results = _killed_at(path, syscall, points + 1)
        if results is None:
            break
        points += 1
        with opened(path) as journal:
            assert journal.losses == {}
            numbers = numbers_of(journal)
            assert len(numbers) >= results
            assert numbers in ([], [1, 2, 3], [1, 2, 3, 4, 5, 6]), "whole calls"
    assert points >= 4


READER = """
import os, sys
from pathlib import Path
from tests.base.sqlite.makers import AGENT, PRIORITY, outgoing
from zmesh.base.sqlite.journal import Journal
from zmesh.messaging.durable.tables import MESSAGES_FILE, OutboxTable

journal = Journal(Path(sys.argv[1]), MESSAGES_FILE)
for _ in OutboxTable(journal).load_now():
    os.write(1, b"told 0\\n")
os._exit(0)
"""


@pytest.mark.skipif(not can_trace(), reason="strace is not installed, or may not trace")
def test_what_a_killed_process_has_written_is_synced_before_anybody_is_notified(tmp_path: Path) -> None:
    """It may be in the kernel's memory alone; sent from there, then lost with the power, its numbers come again.

    (The trial write at opening syncs the log too, so the test does not fail without the checkpoint alone.)
    """
    _kill_at_some_time(in_a_child(WRITER, tmp_path / "j", 1, ENDLESS), random.Random(3))
    log = tmp_path / "trace"
    prefix = ("strace", "-f", "-y", "-o", str(log), "-e", "trace=fdatasync,fsync,write", "-e", "signal=none")
    child = in_a_child(READER, tmp_path / "j", 1, 0, prefix=prefix)
    child.communicate(timeout=120)
    lines = log.read_text(encoding="utf-8").splitlines()
    results = next(at for at, line in enumerate(lines) if re.search(r'write\(1<.*>, "told', line))
    assert any(re.search(r"(fdatasync|fsync)\(\d+<.*/j-wal>\) += 0", line) for line in lines[:results])
