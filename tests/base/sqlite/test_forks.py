"""A fork never costs stored data, in Titanic or in a node, however the child ends and whichever process ends first."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.base.sqlite.forking import ENDINGS
from tests.security.makers import founded
from tests.support.real_meshes import PATIENCE_S
from zmesh.patterns import MajordomoBroker

ROOT = Path(__file__).parents[3]
OWNERS = ["titanic", "async-titanic", "node", "node-under-asyncio-run", "encrypted-node"]


class Program:
    """Runs ``forking.py``, which answers each command with one line. Its children share its input and output."""

    def __init__(self, *arguments: str) -> None:
        command = [sys.executable, "-W", "ignore", "-m", "tests.base.sqlite.forking", *arguments]
        pipe = subprocess.PIPE
        self.process = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, cwd=ROOT, start_new_session=True)

    def ask(self, command: str) -> str:
        print(command, file=self.process.stdin, flush=True)
        return self._read_line()

    def _read_line(self) -> str:
        is_readable, _, _ = select.select([self.process.stdout], [], [], PATIENCE_S)
        assert is_readable, "the program hangs"
        return self.process.stdout.readline().strip()

    def kill(self) -> None:
        """Kill only the first process."""
        self.process.kill()
        self.process.wait()

    def end_children(self) -> None:
        """Make the daemons of a dead process exit normally, and wait for them."""
        self.process.stdin.close()
        assert self._read_line() == ""

    def close(self) -> None:
        with contextlib.suppress(ProcessLookupError), self.process:
            os.killpg(self.process.pid, signal.SIGKILL)


class Programs(contextlib.ExitStack):
    """Starts programs that use the same files."""

    def __init__(self, owner: str, directory: Path, endpoint: str) -> None:
        super().__init__()
        self.directory = directory
        self._arguments = (owner, str(directory), endpoint)

    def start(self) -> Program:
        return self.enter_context(contextlib.closing(Program(*self._arguments)))

    def files(self) -> dict[Path, tuple[int, int, int]]:
        statuses = {path: path.stat() for path in self.directory.rglob("*")}
        return {path: (status.st_ino, status.st_size, status.st_mtime_ns) for path, status in statuses.items()}


@pytest.fixture(params=OWNERS)
def programs(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Programs]:
    home = tmp_path
    if "node" in request.param:
        keystore = founded(home, now_ms=time.time_ns() // 10**6)
        if request.param == "encrypted-node":
            pytest.importorskip("sqlcipher3")
            keystore.encrypt()
    with MajordomoBroker("tcp://127.0.0.1:*") as broker:
        serving = threading.Thread(target=broker.run)
        serving.start()
        try:
            with Programs(request.param, home, broker.endpoint()) as started:
                yield started
        finally:
            broker.stop()
            serving.join()


def test_the_end_of_a_child_loses_nothing(programs: Programs) -> None:
    parent = programs.start()
    assert parent.ask("store") == "1"
    for count, (ending, exit_code) in enumerate(ENDINGS.items(), 2):
        assert parent.ask(f"fork {ending}") == str(exit_code), ending
        assert parent.ask("store") == str(count), ending
    parent.kill()
    assert programs.start().ask("count") == str(count)


def test_a_child_that_outlives_its_parent_changes_no_file(programs: Programs) -> None:
    parent = programs.start()
    assert parent.ask("store") == "1"
    assert parent.ask("daemon") == "started"
    assert parent.ask("store") == "2"
    parent.kill()

    successor = programs.start()
    assert successor.ask("store") == "3"
    successor.kill()
    before = programs.files()
    parent.end_children()
    assert programs.files() == before
    assert programs.start().ask("count") == "3"


@pytest.mark.parametrize(
    ("programs", "ending"),
    [("titanic", "leave"), ("node", "leave"), *((owner, "_exit") for owner in OWNERS)],
    indirect=["programs"],
)
def test_a_daemon_opens_the_files_again_after_its_parent_has_exited(programs: Programs, ending: str) -> None:
    daemon = programs.start()
    assert daemon.ask("store") == "1"
    assert daemon.ask(f"daemonize {ending}") == "reopened"
    assert daemon.ask("store") == "2"
    assert daemon.ask("fork exit") == "0"
    assert daemon.ask("store") == "3"
    assert daemon.ask("die") == ""
    assert programs.start().ask("count") == "3"


@pytest.mark.parametrize("programs", ["titanic", "async-titanic", "node"], indirect=True)
def test_a_child_cannot_use_its_parents_files(programs: Programs) -> None:
    parent = programs.start()
    assert parent.ask("store") == "1"
    assert parent.ask("fork use") == "0"
    assert parent.ask("store") == "2"


REOPENING = """
import os, sqlite3, sys
from pathlib import Path
from zmesh.base.sqlite.connections import open_connection

def opened():
    connection = open_connection(Path(sys.argv[1]))
    connection.executescript("PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = WAL; BEGIN EXCLUSIVE; COMMIT")
    return connection

def is_locked():
    try:
        opened().close()
    except sqlite3.OperationalError as error:
        return error.sqlite_errorcode == sqlite3.SQLITE_BUSY
    return False

def is_locked_for_others():
    program = "import sqlite3, sys; sqlite3.connect(sys.argv[1], timeout=0).execute('PRAGMA user_version')"
    return os.spawnl(os.P_WAIT, sys.executable, sys.executable, "-Sc", program, sys.argv[1]) != 0

inherited = opened()
has_tried, tried = os.pipe()
has_closed, closed = os.pipe()
if os.fork():
    os.read(has_tried, 1)
    inherited.close()
    os.write(closed, b".")
    sys.exit(os.wait()[1])
print(is_locked())
os.write(tried, b".")
os.read(has_closed, 1)
own = opened()
print(is_locked(), is_locked_for_others())
own.close()
print(is_locked(), is_locked_for_others())
"""


def test_an_inherited_file_still_has_one_connection_at_a_time(tmp_path: Path) -> None:
    path = tmp_path / "odd ?#% name.db"
    path.touch()
    done = subprocess.run([sys.executable, "-c", REOPENING, path], capture_output=True, text=True, check=True)
    assert done.stdout == "True\nTrue True\nFalse False\n"


# No thread and no event loop refers to the connection here, so each child really frees it.
FREEING = """
import ctypes, gc, os, sys
from pathlib import Path
from zmesh.base.sqlite.files import connect
from zmesh.patterns import MajordomoBroker, TitanicServer

path = Path(sys.argv[2])
if sys.argv[1] == "titanic":
    broker = MajordomoBroker("tcp://127.0.0.1:*")
    opened = TitanicServer(broker.endpoint(), path)
else:
    opened = connect(path)
    opened.executescript("PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = WAL; CREATE TABLE rows (value)")

def files():
    return {file: file.stat().st_size for file in path.parent.iterdir()}

before = files()
assert before[path.with_name(path.name + "-wal")]
# The C function forks without Python's hooks, as uWSGI does.
forks = [os.fork] if sys.argv[1] == "titanic" else [os.fork, ctypes.PyDLL(None).fork]
for fork in forks:
    for ending in ("exit", "close", "collect"):
        if not fork():
            if ending == "close":
                opened.close()
            if ending == "collect":
                cycle = [opened]
                cycle.append(cycle)
                del opened, cycle
                gc.collect()
            sys.exit()
        assert os.wait()[1] == 0, ending
        assert files() == before, ending
os._exit(0)
"""


@pytest.mark.parametrize("kind", ["titanic", "journal", "encrypted-journal"])
def test_a_child_never_closes_its_copy_of_a_connection(kind: str, tmp_path: Path) -> None:
    keystore = founded(tmp_path)
    if kind == "encrypted-journal":
        pytest.importorskip("sqlcipher3")
        keystore.encrypt()
    directory = tmp_path / "lab/nodes/desk"
    directory.mkdir(parents=True)
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FREEING, kind, directory / "stored.sqlite"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert (done.returncode, done.stderr) == (0, "")
