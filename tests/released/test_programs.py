"""The frozen program of the last release still prints what it printed with that release.

The list of public names does not show a change in behaviour, but this program does. It also runs on the source of the
release, which proves that ``output.txt`` is what users got.
"""

import asyncio
import os
import shutil
import signal
import sys
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from tests.released.releases import LATEST
from tests.support.processes import ROOT
from tests.support.real_fixtures import source_of
from tests.support.real_meshes import PATIENCE_S, in_loop, until

FROZEN = Path(__file__).with_name(LATEST)
NODE = ("-c", "from zmesh.tools.start import zmesh_node; zmesh_node()", "--agent=program", "--workers=1", "--json")

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def program_and_settings(monkeypatch, tmp_path):
    shutil.copy(FROZEN / "program.py", tmp_path)
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    monkeypatch.setenv("ZMESH_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("ZMESH_LISTEN", "tcp://127.0.0.1:0")
    monkeypatch.setenv("ZMESH_MDNS", "no")
    monkeypatch.setenv("ZMESH_PRESET", "patient")


@asynccontextmanager
async def python(source, folder, log_name, *arguments):
    """Run Python with the zmesh of ``source``. The process and its children are killed at the end of the block."""
    environment = os.environ | {"PYTHONPATH": str(source)}
    with (folder / log_name).open("wb") as log:
        options = {"cwd": folder, "env": environment, "stdin": asyncio.subprocess.DEVNULL, "stdout": log}
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-u", *arguments, start_new_session=True, **options
        )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()
        print(log_name, (folder / log_name).read_text(), sep="\n")


@asynccontextmanager
async def node(source, folder, log_name):
    async with python(source, folder, log_name, *NODE) as process:
        (folder / "node.pid").write_text(str(process.pid))
        await until(lambda: "banner" in (folder / log_name).read_text(), "the node serves the functions")
        yield process


@asynccontextmanager
async def program_after_the_crash(source, folder):
    """Run the program beside a node, until its last job has crashed that node."""
    async with (
        node(source, folder, "first.log") as first,
        python(source, folder, "output.txt", "program.py") as program,
    ):
        await until(lambda: {first.returncode, program.returncode} != {None}, "the node has crashed")
        assert first.returncode == -signal.SIGKILL
        yield program


async def check_output(source, folder):
    async with (
        asyncio.timeout(3 * PATIENCE_S),
        program_after_the_crash(source, folder) as program,
        node(source, folder, "second.log"),
    ):
        assert await program.wait() == 0
    assert (folder / "output.txt").read_text() == (FROZEN / "output.txt").read_text()


@in_loop
async def test_the_expected_output_is_that_of_the_release(tmp_path):
    await check_output(source_of(LATEST, tmp_path), tmp_path)


@in_loop
async def test_the_released_program_prints_the_same_today(tmp_path):
    await check_output(ROOT, tmp_path)


@in_loop
async def test_a_job_of_the_release_resumes_after_the_upgrade(tmp_path):
    async with asyncio.timeout(3 * PATIENCE_S):
        async with program_after_the_crash(source_of(LATEST, tmp_path), tmp_path):
            pass  # The end of the block kills the release's client too.
        async with (
            node(ROOT, tmp_path, "second.log"),
            python(ROOT, tmp_path, "resumed.txt", "program.py", "resume") as program,
        ):
            assert await program.wait() == 0
    printed = (tmp_path / "output.txt").read_text() + (tmp_path / "resumed.txt").read_text()
    assert printed == (FROZEN / "output.txt").read_text()
