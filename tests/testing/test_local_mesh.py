"""The fixture ``local_mesh``."""

import asyncio
import os
import subprocess
import sys

import pytest

import zmesh

PROJECT = """
import asyncio, pytest, zmesh

pytest_plugins = ["zmesh.testing.plugin"]
client = zmesh.connect()
async_client = zmesh.AsyncClient()

@zmesh.function(durable=True)
def double(n: int) -> int:
    return 2 * n

@pytest.mark.parametrize("n", range(3))
def test_double(local_mesh, n):
    async def call():
        async with async_client:
            return await async_client.remote(double)(n)

    assert local_mesh.functions() == []
    local_mesh.serve(double)
    assert client.remote(double).spawn_as("same", n).result() == asyncio.run(call()) == 2 * n
    assert "attached" in repr(client)
    assert not local_mesh.config.mdns
    assert local_mesh.config.mesh != "production"
    assert "127.0.0.1" in str(local_mesh.config.listen)
"""


@pytest.mark.slow
def test_the_global_clients_of_a_project_find_an_empty_mesh_in_each_test(tmp_path):
    (tmp_path / "test_app.py").write_text(PROJECT)
    own_home = tmp_path / "own"
    variables = {"ZMESH_HOME": str(own_home), "ZMESH_MESH": "production", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-q", "-Werror", "--basetemp", str(tmp_path / "temporary")]
    done = subprocess.run(command, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True)
    assert "3 passed in" in done.stdout, done.stdout + done.stderr
    assert not own_home.exists()


def test_a_lifespan_surrounds_the_test_and_unfinished_jobs_are_dropped(local_mesh):
    events = []

    @zmesh.lifespan
    async def lifespan(network):
        async with asyncio.TaskGroup():
            events.append("start")
            yield
        events.append("stop")

    @zmesh.function(durable=True)
    async def hang(context: zmesh.Context) -> None:
        await context.step(asyncio.sleep, 3600)

    local_mesh.serve(hang, lifespan=lifespan)
    for status in local_mesh.remote(hang).spawn().watch():
        if status.state is zmesh.JobState.RUNNING:
            break
    assert events == ["start"]
    local_mesh.close()
    assert events == ["start", "stop"]


def test_errors_at_startup_reach_the_test(local_mesh):
    async def broken(network):
        yield {}["weights"]

    with pytest.raises(zmesh.UsageError, match=r"@zmesh\.lifespan"):
        local_mesh.serve(lifespan=broken)
    with pytest.raises(KeyError, match="weights"):
        local_mesh.serve(lifespan=zmesh.lifespan(broken))
    with pytest.raises(zmesh.UsageError, match="takes a function"):
        local_mesh.serve(os)
