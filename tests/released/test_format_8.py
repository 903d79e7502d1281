"""Large values in the Raft store of a release before format 8, which keeps them inside its snapshots."""

import asyncio
import subprocess
import sys

import pytest

from tests.state.test_values_on_disk import on_disk, opened, sql
from tests.support.real_fixtures import source_of
from tests.support.real_meshes import Mesh, in_loop

WRITER = """
import asyncio, pathlib, sys, zmesh

async def main():
    config = zmesh.NetworkConfig(home=pathlib.Path(sys.argv[1]), node_id="a", listen="tcp://127.0.0.1:0", mdns=False)
    async with zmesh.AgentNetwork(config) as node:
        for key in "xy":
            await node.state.strong(key, timeout_s=60).put(key.encode() * 300_000)
        await node.state.strong_snapshot(timeout_s=60)
        await node.state.strong("z", timeout_s=60).put(b"z" * 300_000)

asyncio.run(main())
"""
PIECES = "SELECT data FROM pieces WHERE row < 1 << 32"

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("commit", ["3bc55f2", "991073b9"])
@in_loop
async def test_the_snapshot_of_a_release_is_converted_and_is_sent_as_the_release_wrote_it(tmp_path, commit):
    source = source_of(commit, tmp_path)
    path = tmp_path / "home/default/nodes/a/strong.sqlite"
    command = [sys.executable, "-c", WRITER, tmp_path / "home"]
    written = await asyncio.to_thread(subprocess.run, command, cwd=source, capture_output=True, text=True)
    assert written.returncode == 0, written.stderr
    original = sql(path, PIECES)
    async with opened(path) as file:
        assert on_disk(file) == ["x", "y"]
    converted = sql(path, PIECES)
    assert sum(map(len, converted)) < 1000
    async with opened(path) as file:
        assert await file.contents.encode([file.contents.values.unpack(data) for data in converted]) == original
    async with Mesh(tmp_path / "home") as mesh:
        node = await mesh.node("a")
        assert await node.state.strong_items() == {key: key.encode() * 300_000 for key in "xyz"}
