"""A fork waits for the imports that other threads make for zmesh, however they are written."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.tools.programs import PATIENCE_S, ROOT, slow

# The import of this module lasts until the fork has begun. It then needs modules that have fork hooks of their own.
LARGE = """
import __main__
__main__.is_importing.set()
__main__.is_forking.wait()
import concurrent.futures.thread, logging, zmesh.base.process.forks
logging.getLogger("large")
"""
PROGRAM = """
import faulthandler, gc, os, sys, threading
{imports}
sys.path.append(sys.argv[1])
is_importing, is_forking = threading.Event(), threading.Event()

def check():
    import large, logging
    logging.getLogger("checked")
    print(gc.isenabled(), flush=True)

def check_in_a_thread():
    faulthandler.dump_traceback_later(20, exit=True)  # before the limit of a fork's wait
    (thread := threading.Thread(target=check)).start()
    thread.join()
    faulthandler.cancel_dump_traceback_later()

library = {{"__name__": "zmesh.feature"}}
exec(compile("def use(): {statement}", zmesh.__file__, "exec"), library)
threading.Thread(target=library["use"]).start()
is_importing.wait()
os.register_at_fork(before=is_forking.set)
if os.fork():
    os.wait()
check_in_a_thread()
"""


def run(program: str, directory: Path) -> tuple[str, str]:
    (directory / "large.py").write_text(LARGE, encoding="utf-8")
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", program, str(directory)]
    ended = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, timeout=PATIENCE_S, check=False)
    return ended.stdout, ended.stderr


@pytest.mark.parametrize(
    ("imports", "statement"),
    [
        ("import zmesh", "import large"),
        ("import zmesh, logging, concurrent.futures.thread", "import large"),
        ("import logging, concurrent.futures.thread, zmesh", "import large"),
        *slow(
            ("import zmesh", "import zmesh.base.lazy; zmesh.base.lazy.load('large')"),
            ("import zmesh", "import pkgutil; pkgutil.resolve_name('large')"),
        ),
    ],
)
def test_both_processes_can_use_a_module_that_zmesh_imported_during_a_fork(
    tmp_path: Path, imports: str, statement: str
) -> None:
    assert run(PROGRAM.format(imports=imports, statement=statement), tmp_path) == ("True\nTrue\n", "")


def test_a_fork_in_the_middle_of_the_import_of_logging_leaves_its_lock_free(tmp_path: Path) -> None:
    imports = """if True:
        import zmesh

        def pause(frame, event, _):
            if frame.f_code.co_name == "LogRecord":  # The module has registered its hooks, and has no root logger yet.
                is_importing.set()
                is_forking.wait()

        threading.settrace(pause)
    """
    program = PROGRAM.format(imports=imports, statement="import logging")
    assert run(program, tmp_path) == ("True\nTrue\n", "")


def test_a_fork_does_not_wait_for_an_import_of_the_users_code(tmp_path: Path) -> None:
    program = """if True:
        import os, sys, threading, time, zmesh
        sys.path.append(sys.argv[1])
        is_importing, is_forking = threading.Event(), threading.Event()
        library = {"__name__": "zmesh.feature"}
        exec("def call(function): function()", library)
        exec(compile("def served(): import large", "app.py", "exec"))
        (thread := threading.Thread(target=library["call"], args=[served])).start()
        is_importing.wait()
        began = time.monotonic()
        os.wait() if os.fork() else os._exit(0)
        print(time.monotonic() - began < zmesh.base.lazy.FORK_WAIT_S)
        is_forking.set()
        thread.join()
    """
    assert run(program, tmp_path) == ("True\n", "")
