"""The files of shared state under the faults that the journal of messages is tried with in files of their own."""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import pytest

from tests.base.sqlite.kinds import KINDS, Store, StrongStore, WeakStore
from tests.base.sqlite.makers import can_trace, copy_of, in_a_child, opened, settle
from zmesh.base.sqlite import files

pytestmark = pytest.mark.computes

each_state = pytest.mark.parametrize("kind", [WeakStore, StrongStore], ids=["weak", "strong"])
FRAME_BYTES = 512 + 24


def served(path: Path, kind: type[Store]) -> list[int]:
    with opened(path, schema=kind.schema) as journal:
        assert journal.losses == {}
        return kind(journal).numbers()


@pytest.mark.sweep
@each_state
def test_a_torn_log_gives_what_was_committed_before(
    quick_directory: Path, kind: type[Store], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Cut at each border of a frame, around it, and at each third byte; a kill between two writes is such a cut too."""
    monkeypatch.setattr(files, "PAGE_BYTES", 512)
    path = quick_directory / "origin"
    with opened(path, schema=kind.schema) as journal:
        store = kind(journal)
        store.put([1, 2], size=10)
        settle(journal)
        begin = Path(f"{path}-wal").stat().st_size
        store.put([3, 4], size=10)
        settle(journal)
        copy = copy_of(path, quick_directory / "copy")
    main = copy.read_bytes()
    log = Path(f"{copy}-wal").read_bytes()
    torn = quick_directory / "torn"
    for cut in range(begin, len(log) + 1):
        if cut % 3 and (cut - begin + 1) % FRAME_BYTES > 26:
            continue
        torn.write_bytes(main)
        end = bytes(len(log) - cut) if cut % 2 else b""  # never written, or not even there
        Path(f"{torn}-wal").write_bytes(log[:cut] + end)
        assert served(torn, kind) == ([1, 2, 3, 4] if cut == len(log) else [1, 2]), cut


@each_state
def test_a_file_that_was_cut_off_is_set_aside_and_its_successor_knows(quick_directory: Path, kind: type[Store]) -> None:
    origin = quick_directory / "origin"
    with opened(origin, schema=kind.schema) as journal:
        kind(journal).put(range(1, 201))
    whole = origin.read_bytes()
    for size in (0, 100, 9000, len(whole) // 2, len(whole) - 8192):
        path = quick_directory / f"cut-{size}"
        path.write_bytes(whole[:size])
        for losses in ({"corrupt_journal": 1}, {}):  # it is still marked at the next start
            with opened(path, schema=kind.schema) as journal:
                assert journal.losses == losses, size
                store = kind(journal)
                assert store.numbers() == []
                assert marks_of(store) == {"the previous file was corrupt, and was moved aside"}


def marks_of(store: Store) -> set[str]:
    """Why a store may not be relied on, of all its parts."""
    if isinstance(store, KINDS["strong"]):
        return {store.log.damage} - {""}
    assert isinstance(store, KINDS["weak"])
    assert len(store.shards.incomplete) in (0, 64)
    return set(store.shards.incomplete.values())


@each_state
def test_a_start_killed_between_setting_aside_and_recreating_leaves_the_same(tmp_path: Path, kind: type[Store]) -> None:
    (tmp_path / "j.corrupt-1").write_bytes(b"what there was")
    with opened(tmp_path / "j", schema=kind.schema) as journal:
        assert marks_of(kind(journal))
    with opened(tmp_path / "other", schema=kind.schema) as journal:
        assert not marks_of(kind(journal))


# Two transactions of three, each confirmed before the next. There is one process for each sync, so the package is taken
# without all that it exports, which takes longer to import than this takes.
WRITER = """
import os, sys, threading, types
from pathlib import Path
sys.modules["zmesh"] = types.ModuleType("zmesh")
sys.modules["zmesh"].__path__ = ["zmesh"]
from tests.base.sqlite.kinds import KINDS
from zmesh.base.sqlite.journal import Journal

kind = KINDS[sys.argv[2]]
journal = Journal(Path(sys.argv[1]), kind.schema)
store = kind(journal)
for numbers in ([1, 2, 3], [4, 5, 6]):
    told = threading.Event()
    store.put(numbers, lambda value, error: told.set())
    told.wait()
    os.write(1, b"told %d\\n" % numbers[-1])
journal.close()
os.write(1, b"end\\n")
"""


def killed_at(path: Path, name: str, count: int) -> int | None:
    """Kill the writer as it is about to sync for the so-manieth time; what was confirmed to it, None if it lived."""
    inject = ("-e", "trace=fdatasync,fsync", "-e", f"inject=fdatasync,fsync:signal=KILL:when={count}")
    child = in_a_child(WRITER, path, name, prefix=("strace", "-f", "-o", os.devnull, *inject))
    out, err = child.communicate(timeout=120)
    if child.returncode == 0:
        return None
    assert child.returncode == -signal.SIGKILL, err
    return max((int(number) for number in re.findall(r"^told (\d+)$", out, re.MULTILINE)), default=0)


@pytest.mark.slow
@pytest.mark.skipif(not can_trace(), reason="strace is not installed, or may not trace")
@pytest.mark.parametrize("name", ["weak", "strong"])
def test_confirmed_writes_survive_a_kill_at_every_sync(quick_directory: Path, name: str) -> None:
    kind = KINDS[name]
    points = 0
    while True:
        path = quick_directory / f"j-{points}"
        with opened(path, schema=kind.schema):
            pass
        told = killed_at(path, name, points + 1)
        if told is None:
            break
        points += 1
        numbers = served(path, kind)
        assert numbers in ([], [1, 2, 3], [1, 2, 3, 4, 5, 6])
        assert len(numbers) >= told
    assert points >= 4
