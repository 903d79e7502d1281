"""A released node reads values whose messages also carry their remaining ttl, and writes values without that field."""

import asyncio
import sys

import pytest

import zmesh
from tests.released.releases import LATEST
from tests.support.processes import start
from tests.support.real_fixtures import source_of
from tests.support.real_meshes import Mesh, in_loop

pytestmark = pytest.mark.slow

QUORUM = {"consistency": zmesh.ConsistencyLevel.QUORUM, "timeout_s": 60}
PROGRAM = """
import asyncio, pathlib, sys, zmesh

async def main(home, join):
    settings = dict(node_id="old", listen="tcp://127.0.0.1:0", mdns=False, preset="wan")
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(home=pathlib.Path(home), join=join, **settings)) as node:
        quorum = dict(consistency=zmesh.ConsistencyLevel.QUORUM, timeout_s=60)
        while await asyncio.to_thread(sys.stdin.readline):
            found = await node.state.get("turns", **quorum)
            await node.state.put("turns", found.data + b"o", ttl_s=3600, **quorum)
            print(found.data.decode(), flush=True)

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.parametrize("commit", ["380d5272", "946fe9f2", LATEST])
@in_loop
async def test_released_and_new_nodes_take_turns_at_a_key_with_a_ttl(tmp_path, commit):
    async with Mesh(tmp_path / "new") as mesh:
        node = await mesh.node("new")
        command = [sys.executable, "-Pc", PROGRAM, str(tmp_path / "old"), node.invite()]
        process = start(command, source_of(commit, tmp_path))
        try:
            for written in (b"n", b"non", b"nonon"):
                await node.state.put("turns", written, ttl_s=3600, **QUORUM)
                process.stdin.write(b"\n")
                process.stdin.flush()
                assert await asyncio.to_thread(process.stdout.readline) == written + b"\n"
                assert (await node.state.get("turns", **QUORUM)).data == written + b"o"
        finally:
            process.kill()
            await asyncio.to_thread(process.communicate)
