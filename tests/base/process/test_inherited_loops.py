"""A child that is forked in a coroutine ends as its own code says, whatever its parent's event loop was doing."""

import select
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.security.makers import founded
from tests.support.real_meshes import PATIENCE_S

pytestmark = pytest.mark.skipif(not hasattr(select, "epoll"), reason="on macOS, a forked child must not use zmesh")

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize(
    ("runner", "user"),
    [("asyncio", "node"), ("zmesh", "node"), ("zmesh", "pattern"), ("asyncio", "client"), ("asyncio", "pattern")],
)
def test_a_child_ends_without_running_its_parents_tasks(runner, user, tmp_path):
    founded(tmp_path, now_ms=time.time_ns() // 10**6)
    program = ["-m", "tests.base.process.forking_tasks", runner, user, tmp_path]
    command = [sys.executable, "-W", "ignore", *program]
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, timeout=PATIENCE_S, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.splitlines() == ["exit 3", "error 1", "return 0", "exit in a task 3"]
