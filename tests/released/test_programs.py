"""The frozen program of each release still prints what it printed with that release.

The list of public names does not show a change in behaviour, but these programs do. Each also runs on the source of its
own release, which proves that ``output.txt`` is what users got.
"""

import asyncio
import os
import shutil
import signal
import sys
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from tests.released.releases import COMMITS_WITH_ACTORS, COMMITS_WITH_CLIENTS, COMMITS_WITH_JOBS, VERSIONS
from tests.support.processes import ROOT
from tests.support.real_fixtures import source_of
from tests.support.real_meshes import PATIENCE_S, in_loop, until

WORKER = ("-c", "from zmesh.tools.start import zmesh_node; zmesh_node()", "--agent", "program", "--json")
SUPERVISOR = (*WORKER, "--workers", "1")

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def settings(monkeypatch, tmp_path, commit):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    monkeypatch.setenv("ZMESH_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("ZMESH_LISTEN", "tcp://127.0.0.1:0")
    monkeypatch.setenv("ZMESH_MDNS", "no")
    # The releases without jobs do not have this preset either.
    if commit in COMMITS_WITH_JOBS:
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


async def run_with_workers(folder, node, client, first_worker, second_worker):
    """Run the program beside a worker, and start the second worker when the program has crashed the first."""
    async with python(first_worker, folder, "first.log", *node) as worker:
        (folder / "node.pid").write_text(str(worker.pid))
        await until(lambda: "banner" in (folder / "first.log").read_text(), "the worker serves the functions")
        async with python(client, folder, "output.txt", "program.py") as program:
            await until(lambda: {worker.returncode, program.returncode} != {None}, "the worker has crashed")
            assert worker.returncode == -signal.SIGKILL
            async with python(second_worker, folder, "second.log", *node):
                assert await program.wait() == 0


async def check_program(commit, folder, client, first_worker, second_worker):
    frozen = Path(__file__).with_name(commit)
    shutil.copy(frozen / "program.py", folder)
    async with asyncio.timeout(3 * PATIENCE_S):
        if commit in COMMITS_WITH_JOBS:
            node = SUPERVISOR if commit in COMMITS_WITH_ACTORS else WORKER
            await run_with_workers(folder, node, client, first_worker, second_worker)
        else:
            async with python(client, folder, "output.txt", "program.py") as program:
                assert await program.wait() == 0
    assert (folder / "output.txt").read_text() == (frozen / "output.txt").read_text()


async def check_script(commit, version, folder, name):
    """Run a frozen program that starts its own nodes."""
    script = Path(__file__).with_name(commit) / f"{name}.py"
    source = ROOT if version == "today" else source_of(commit, folder)
    async with asyncio.timeout(3 * PATIENCE_S), python(source, folder, "output.txt", script) as program:
        assert await program.wait() == 0
    assert (folder / "output.txt").read_text() == script.with_suffix(".txt").read_text()


@pytest.mark.parametrize("commit", VERSIONS)
@in_loop
async def test_the_expected_output_is_that_of_the_release(tmp_path, commit):
    release = source_of(commit, tmp_path)
    await check_program(commit, tmp_path, client=release, first_worker=release, second_worker=release)


@pytest.mark.parametrize("commit", VERSIONS)
@in_loop
async def test_a_released_program_prints_the_same_today(tmp_path, commit):
    await check_program(commit, tmp_path, client=ROOT, first_worker=ROOT, second_worker=ROOT)


@pytest.mark.parametrize("commit", COMMITS_WITH_JOBS)
@in_loop
async def test_a_worker_can_be_upgraded_in_the_middle_of_a_job(tmp_path, commit, monkeypatch):
    # This program crashes in a loop over a set. The order that a released worker had with a random seed is lost, so
    # the job would be blocked until an operator lets it continue (docs/upgrading-older-versions.md).
    if commit == "24b7f1a7":
        monkeypatch.setenv("PYTHONHASHSEED", "7")
    release = source_of(commit, tmp_path)
    await check_program(commit, tmp_path, client=release, first_worker=release, second_worker=ROOT)


@pytest.mark.parametrize("commit", COMMITS_WITH_CLIENTS)
@in_loop
async def test_a_released_client_attaches_to_todays_node(tmp_path, commit):
    await check_program(commit, tmp_path, client=source_of(commit, tmp_path), first_worker=ROOT, second_worker=ROOT)


@pytest.mark.parametrize("commit", COMMITS_WITH_ACTORS)
@in_loop
async def test_todays_client_attaches_to_a_released_node(tmp_path, commit):
    release = source_of(commit, tmp_path)
    await check_program(commit, tmp_path, client=ROOT, first_worker=release, second_worker=release)


@pytest.mark.computes
@pytest.mark.parametrize("version", ["today", "released"])
@pytest.mark.parametrize("commit", ["946fe9f2"])
@in_loop
async def test_a_slow_analyser_does_not_hold_back_the_viewer_of_a_camera(tmp_path, monkeypatch, commit, version):
    monkeypatch.delenv("ZMESH_PRESET")
    await check_script(commit, version, tmp_path, "camera")


@pytest.mark.parametrize("version", ["today", "released"])
@pytest.mark.parametrize("commit", ["2e01442d"])
@in_loop
async def test_restarted_programs_keep_their_names_and_named_nodes_their_mail(tmp_path, commit, version):
    await check_script(commit, version, tmp_path, "names")


@pytest.mark.parametrize("version", ["today", "released"])
@pytest.mark.parametrize("commit", ["a731fc87"])
@in_loop
async def test_a_stopped_agent_gets_only_the_messages_that_wait_for_it(tmp_path, commit, version):
    await check_script(commit, version, tmp_path, "stops")
