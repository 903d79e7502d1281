"""The Raft replicas in the homes of 0.4."""

import asyncio
import sys
from pathlib import Path

import pytest

from tests.state.real.test_hosting import plan, replicas_on
from tests.support.processes import start
from tests.support.real_fixtures import source_of
from tests.support.real_meshes import Mesh, config, in_loop, until

HEAD = """
import asyncio, sys, zmesh

def network(name, **more):
    settings = {"listen": "tcp://127.0.0.1:0", "mdns": False, "preset": "patient"}
    return zmesh.AgentNetwork(zmesh.NetworkConfig(home=sys.argv[1], mesh=sys.argv[2], node_id=name, **settings, **more))
"""
THREE_VOTERS = """
async def main():
    async with network("desk") as first, network("desk/2") as second, network("desk/3") as third:
        await first.state.strong("plan", timeout_s=60).put(b"go")
        while len((await first.state.strong_status(timeout_s=60)).voters) < 3:
            await asyncio.sleep(0.1)
        await first.state.strong("plan", timeout_s=60).put(b"by three")
        print(flush=True)
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""

pytestmark = pytest.mark.slow


@in_loop
async def test_one_node_opens_a_home_that_had_three_voters(tmp_path: Path):
    home = tmp_path / "home"
    command = [sys.executable, "-P", "-c", HEAD + THREE_VOTERS, str(home), config(home, None).mesh_name]
    old = start(command, source_of("24b7f1a7", tmp_path))
    try:
        assert await asyncio.to_thread(old.stdout.readline)
    finally:
        old.kill()
        await asyncio.to_thread(old.communicate)
    assert len(list(home.glob("*/nodes/*/strong.sqlite"))) == 3
    async with Mesh(home) as mesh:
        node = await mesh.node("desk/4")
        await until(lambda: len(replicas_on(node)) == 3, "the node runs all voters")
        assert await plan(node).get() == b"by three"
        await plan(node).put(b"by one")
