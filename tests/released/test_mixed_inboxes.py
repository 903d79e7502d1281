"""An inbox follows its agent while its sender is a released program on the same machine."""

import asyncio
import sys

import pytest

from tests.messaging.durable.real.test_moves import get_stuck
from tests.released.releases import LATEST
from tests.support.processes import start
from tests.support.real_fixtures import source_of
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, until

RELEASED = """
import asyncio, sys, pathlib, zmesh

async def main(home, address):
    settings = {"listen": "tcp://127.0.0.1:0", "mdns": False, "preset": "patient", "bootstrap": (address,)}
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(home=pathlib.Path(home), **settings)) as network:
        print(zmesh.__file__, flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            await network.send(2, line.encode(), durable=True)

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["2e01442d", LATEST])
@in_loop
async def test_messages_of_a_released_sibling_follow_their_agent(tmp_path, commit):
    source = source_of(commit, tmp_path)
    got = []
    async with Mesh(tmp_path / "home") as mesh, asyncio.timeout(2 * PATIENCE_S):
        first = await mesh.node(None)
        second = await mesh.node(None)
        await second.register_agent(2, handler=get_stuck)
        old = start([sys.executable, "-P", "-c", RELEASED, str(mesh.home), first.info().addresses[0]], source)
        try:
            assert (await asyncio.to_thread(old.stdout.readline)).decode().startswith(str(source))
            old.stdin.write(b"0\n1\n")
            old.stdin.flush()
            await until(lambda: second.statistics().durable_kept == 2, "both are stored")
            await second.leave_network()
            old.stdin.write(b"2\n")
            old.stdin.flush()
            await first.register_agent(2, handler=lambda message: got.append(int(message.payload)))
            await until(lambda: len(got) == 3, "all are handled")
        finally:
            await asyncio.to_thread(old.communicate)
    assert got == [0, 1, 2]
