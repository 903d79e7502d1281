"""On Windows the patterns work, and everything else names WSL2. The Python of these programs lacks Unix's names."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from tests.systems.imitation import on_windows
from tests.tools.programs import PATIENCE_S, ROOT, environment, slow
from zmesh.base.process.windows import USE_WSL
from zmesh.errors import UsageError
from zmesh.patterns import AsyncLazyPirateClient

EVERY_WAY_IN = """
import zmesh
from zmesh import RequestTimeout, errors, patterns
from zmesh.patterns import *

assert RequestTimeout is errors.RequestTimeout
FreelanceServer("tcp://127.0.0.1:*", codec=Json(list[int])).close()
for line in (
    "zmesh.AgentNetwork", "zmesh.connect", "from zmesh import function", "from zmesh import *", "import zmesh.node",
    "import zmesh.gateway", "from zmesh import security", "import zmesh.testing.plugin", "zmesh.run",
):
    try:
        exec(line)
    except ImportError as error:
        assert isinstance(error, zmesh.ConfigurationError)
        print(error)
    else:
        print(line, "works")
"""


def python(*arguments: str, home: Path) -> subprocess.CompletedProcess[str]:
    line = on_windows([sys.executable, *arguments])
    return subprocess.run(line, env=environment(home), cwd=home, capture_output=True, text=True, timeout=PATIENCE_S)


def test_the_patterns_and_errors_import_and_all_else_names_wsl(tmp_path: Path) -> None:
    done = python("-c", EVERY_WAY_IN, home=tmp_path)
    assert (set(done.stdout.splitlines()), done.stderr) == ({USE_WSL}, "")


@pytest.mark.parametrize(
    "arguments",
    slow(
        (("-c", "from zmesh.tools.start import zmesh; zmesh()", "members"),),
        (("-c", "from zmesh.tools.start import zmesh_node; zmesh_node()"),),
        (("-m", "zmesh.testing", "soak", "raft"),),
    ),
)
def test_a_program_says_one_sentence(tmp_path: Path, arguments: tuple[str, ...]) -> None:
    done = python(*arguments, home=tmp_path)
    (line,) = done.stderr.splitlines()
    assert (done.returncode, line.endswith(USE_WSL)) == (2, True)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["titanic", "shared_client"])
def test_patterns_with_a_file_or_a_thread_work(tmp_path: Path, name: str) -> None:
    done = python(str(ROOT / "examples" / "patterns" / f"{name}.py"), home=tmp_path)
    assert (done.returncode, done.stderr) == (0, "")


def test_a_loop_that_watches_no_sockets_is_refused_with_the_remedy() -> None:
    class LikeProactor(asyncio.SelectorEventLoop):
        add_reader = asyncio.AbstractEventLoop.add_reader

    async def open_client() -> None:
        async with AsyncLazyPirateClient("inproc://nobody"):
            pass

    with asyncio.Runner(loop_factory=LikeProactor) as runner, pytest.raises(UsageError, match="SelectorEventLoop"):
        runner.run(open_client())
