"""A job that is stopped takes the subprocess with it for which it was waiting."""

import os
import signal

import pytest

import zmesh
from tests.tools.programs import config_of, soon, start_node
from tests.tools.workers.applications import is_running, notes, wait_until_gone, write_app
from zmesh.base.system import process_age_s

JOBS = """
import subprocess

# The program reads its input first, so its job is already waiting when it notes its id.
PROGRAM = "cat; sleep 200 & echo $! >> notes.txt; wait"

@zmesh.function(durable=True)
def blocking() -> None:
    note(subprocess.Popen(["sleep", "200"]).pid)
    subprocess.run(PROGRAM, shell=True, input=b"x", stdout=subprocess.PIPE)

@zmesh.function(durable=True)
async def awaiting() -> None:
    note(subprocess.Popen(["sleep", "200"]).pid)
    process = await asyncio.create_subprocess_shell(PROGRAM, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    await asyncio.wait_for(process.communicate(b"x"), 200)

@zmesh.function(durable=True)
async def in_thread() -> None:
    helper = subprocess.Popen(["sleep", "200"])
    note(helper.pid)
    asyncio.create_task(asyncio.to_thread(helper.wait))
    await asyncio.to_thread(subprocess.run, PROGRAM, shell=True, input=b"x", stdout=subprocess.PIPE)
"""
DETACHING = """
import subprocess

@zmesh.function(durable=True)
def detaching() -> None:
    daemon = "setsid sh -c 'echo $$ >> notes.txt; exec sleep 200' >/dev/null 2>&1"
    subprocess.run(f"cat; echo $$ >> notes.txt; {daemon} & wait", shell=True, input=b"x", stdout=subprocess.PIPE)
"""
SHARED = """
import subprocess

shared = subprocess.Popen(["sleep", "200"])
note(shared.pid)

@zmesh.function(durable=True)
def waiting() -> None:
    note(shared.wait())
"""


@pytest.mark.slow
@pytest.mark.parametrize("function", ["blocking", "awaiting", "in_thread"])
def test_a_cancelled_or_timed_out_job_kills_only_the_subprocess_that_it_waits_for(tmp_path, function):
    write_app(tmp_path, JOBS)
    with start_node(tmp_path, "--agent", "app") as node:
        node.event("banner")
        with zmesh.connect(config_of(tmp_path)) as mesh:
            job = mesh.remote(function).spawn()
            soon(lambda: len(notes(tmp_path)) == 2, "the job does not start")
            job.cancel()
            mesh.remote(function, time_limit_s=3.0).spawn()
            soon(lambda: len(notes(tmp_path)) >= 4, "the second job does not start")
        pids = list(map(int, notes(tmp_path)[:4]))
        for awaited in pids[1::2]:
            wait_until_gone(awaited)
        assert all(map(is_running, pids[::2]))


@pytest.mark.slow
def test_a_cancelled_job_spares_a_daemon_that_its_subprocess_has_started(tmp_path):
    write_app(tmp_path, DETACHING)
    with start_node(tmp_path, "--agent", "app") as node:
        node.event("banner")
        with zmesh.connect(config_of(tmp_path)) as mesh:
            job = mesh.remote("detaching").spawn()
            soon(lambda: len(notes(tmp_path)) == 2, "the daemon does not start")
            awaited, daemon = map(int, notes(tmp_path))
            job.cancel()
            wait_until_gone(awaited)
            mesh.remote("whoami")()
    assert is_running(daemon)
    os.kill(daemon, signal.SIGKILL)


@pytest.mark.slow
def test_a_timed_out_job_spares_a_subprocess_that_other_code_has_started(tmp_path):
    write_app(tmp_path, SHARED)
    with start_node(tmp_path, "--agent", "app") as node:
        node.event("banner")
        shared = int(notes(tmp_path)[-1])
        soon(lambda: process_age_s(shared) > 0.5, "the process does not age")
        with zmesh.connect(config_of(tmp_path)) as mesh:
            with pytest.raises(zmesh.NetworkError, match="time limit"):
                mesh.remote("waiting", time_limit_s=1.0).spawn().result()
            mesh.remote("whoami")()
        os.kill(shared, signal.SIGTERM)
        soon(lambda: int(notes(tmp_path)[-1]) < 0, "the wait does not end")
        assert int(notes(tmp_path)[-1]) == -signal.SIGTERM
