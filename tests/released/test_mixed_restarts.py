"""A released program restarts under its name beside an upgraded node, although it cannot recall a borrowed name."""

import asyncio
import sys

import pytest

from tests.support.processes import start
from tests.support.real_fixtures import source_of
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, until

PAUSES_S = (0, 0, 0.3, 1.5)
RELEASED = """
import asyncio, sys, pathlib, zmesh

async def main(home, address, name, *pauses_s):
    print(zmesh.__file__, flush=True)
    settings = {"listen": "tcp://127.0.0.1:0", "mdns": False, "preset": "patient", "bootstrap": (address,)}
    config = zmesh.NetworkConfig(home=pathlib.Path(home), node_id=name or None, **settings)
    for run, pause_s in enumerate(pauses_s):
        await asyncio.sleep(float(pause_s))
        async with zmesh.AgentNetwork(config) as network:
            print(network.node_id, flush=True)
            await network.registry.wait_for_nodes(2)
            await network.state.counter("runs").add()
            await network.state.put("run", b"%d" % run, consistency=zmesh.ConsistencyLevel.QUORUM)
            await network.send(2, b"%d" % run, durable=True)

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.slow
@pytest.mark.parametrize("name", ["", "{machine}/reporter", "reporter"])
@in_loop
async def test_program_of_0_9_keeps_its_name_and_its_data_stays_available(tmp_path, name):
    source = source_of("2e01442d", tmp_path)
    got = []
    async with Mesh(tmp_path / "home") as mesh, asyncio.timeout(3 * PATIENCE_S):
        network = await mesh.node(None)
        runs = network.state.counter("runs")
        await runs.add()
        name = name.format(machine=network.node_id)
        await network.register_agent(2, handler=lambda message: got.append(int(message.payload)))
        arguments = mesh.home, network.info().addresses[0], name, *PAUSES_S
        old = start([sys.executable, "-P", "-c", RELEASED, *map(str, arguments)], source)
        output, _ = await asyncio.to_thread(old.communicate)
        path, *names = output.decode().splitlines()
        assert path.startswith(str(source))
        assert (old.returncode, names) == (0, [name or f"{network.node_id}/2"] * len(PAUSES_S))
        # Every revival stores a list of holders, and 0.9 never does.
        assert list(mesh.home.glob("*/nodes/*/holders.json")) == []
        assert await runs.value() == 1 + len(PAUSES_S)
        await until(lambda: len(got) == len(PAUSES_S), "all messages are handled")
    assert got == list(range(len(PAUSES_S)))
