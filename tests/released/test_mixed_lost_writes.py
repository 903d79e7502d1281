"""A released node shares a shard with the record of a lost CAUSAL write, which belongs to storage format 12."""

import asyncio
import sys

import pytest

import zmesh
from tests.support.processes import start
from tests.support.real_fixtures import source_of
from tests.support.real_meshes import Mesh, in_loop, node_of

pytestmark = pytest.mark.slow

CAUSAL = {"consistency": zmesh.ConsistencyLevel.CAUSAL, "timeout_s": 60}
PROGRAM = """
import asyncio, pathlib, sys, zmesh

async def main(home, join):
    settings = dict(node_id="old", listen="tcp://127.0.0.1:0", mdns=False, preset="patient")
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(home=pathlib.Path(home), join=join, **settings)) as node:
        found = await node.state.get("status", consistency=zmesh.ConsistencyLevel.CAUSAL, timeout_s=60)
        print(found.data.decode(), *await node.state.keys())

asyncio.run(main(*sys.argv[1:]))
"""


@in_loop
async def test_a_released_node_reads_past_a_lost_write_and_does_not_list_its_record(tmp_path):
    async with Mesh(tmp_path / "new") as mesh:
        writer = await mesh.node("writer")
        await writer.state.put("status", b"stored", **CAUSAL)
        host = node_of(writer).state_host
        use = host.weak.use_of("status")
        host.past.add({use.number: {use.shard.replica_id: use.shard.last_counter + 1}})
        assert (await writer.state.get("status", **CAUSAL)).data == b"stored"
        assert host.weak.keys("~lost/")

        command = [sys.executable, "-Pc", PROGRAM, str(tmp_path / "old"), writer.invite()]
        process = start(command, source_of("946fe9f2", tmp_path))
        output, _ = await asyncio.to_thread(process.communicate)
        assert output.split() == [b"stored", b"status"]
