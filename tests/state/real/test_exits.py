"""A program without a disk that ends without ``leave_network`` hands its writes over, or reports them as lost."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop

PROGRAM = """
import asyncio, sys, zmesh

async def main():
    config = zmesh.NetworkConfig(home=sys.argv[1], client=True, mdns=False, listen="tcp://127.0.0.1:0")
    network = zmesh.AgentNetwork(config)
    await network.join_network(sys.argv[2:])
    await network.state.counter("visits").add(5)

{run}(main())
"""


async def log_of_program(run: str, home: Path, *addresses: str) -> str:
    command = [sys.executable, "-c", PROGRAM.format(run=run), str(home), *addresses]
    ended = await asyncio.to_thread(subprocess.run, command, capture_output=True, timeout=PATIENCE_S, check=True)
    return ended.stderr.decode()


@in_loop
async def test_last_write_of_a_script_is_handed_over(home: Path) -> None:
    async with Mesh(home) as mesh:
        server = await mesh.node("server")
        assert "state_writes_lost" not in await log_of_program("asyncio.run", home, *server.info().addresses)
        assert await server.state.counter("visits").value() == 5


@pytest.mark.parametrize("run", ["zmesh.run", "asyncio.new_event_loop().run_until_complete"])
@in_loop
async def test_write_that_no_node_takes_is_reported_once(home: Path, run: str) -> None:
    async with Mesh(home) as mesh:
        await mesh.node("founder")
    assert (await log_of_program(run, home)).count("its last writes to shared state (1)") == 1
