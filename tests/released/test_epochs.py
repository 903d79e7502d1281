"""The placement epochs of 0.5, which list every node instead of one node per machine. No archive has one."""

import asyncio
import json
import sys
from pathlib import Path

import pytest

from tests.support.processes import start
from tests.support.real_fixtures import ROOT, source_of
from tests.support.real_meshes import PATIENCE_S, in_loop

# The two nodes of one machine. Each line of input is a call, and each line of output is its result.
PROGRAM = """
import asyncio, json, sys, zmesh
from zmesh.node.network import node_of

KEYS = [f"key/{number}" for number in range(40)]
QUORUM = {"consistency": zmesh.ConsistencyLevel.QUORUM, "timeout_s": 30}

async def main(home, name, settings):
    def network(node_id, **more):
        config = zmesh.NetworkConfig(
            home=home, node_id=node_id, listen="tcp://127.0.0.1:0", mdns=False, preset="patient", **more
        )
        return zmesh.AgentNetwork(config)

    async def answer(command, value=""):
        if command == "write":
            await asyncio.gather(*(second.state.put(key, value.encode(), **QUORUM) for key in KEYS))
        if command in ("read", "write"):
            values = await asyncio.gather(*(second.state.get(key, **QUORUM) for key in KEYS))
            return sorted({each.data.decode() if each else "lost" for each in values})
        if command == "replicas":
            epoch = node_of(second).state_host.weak.shard_map.epoch
            return [each.node for each in (*epoch.nodes, *epoch.before)]
        if command == "nodes":
            return len(second.registry.records_up())
        return first.invite() if command == "invite" else first.info().addresses

    async with network(name, **json.loads(settings)) as first:
        async with network(f"{name}/2", bootstrap=first.info().addresses) as second:
            print(json.dumps(zmesh.__file__), flush=True)
            while line := await asyncio.to_thread(sys.stdin.readline):
                try:
                    print(json.dumps(await answer(*line.split())), flush=True)
                except zmesh.MinorityPartition:
                    print("null", flush=True)

asyncio.run(main(*sys.argv[1:]))
"""


class MachineProgram:
    def __init__(self, home: Path) -> None:
        self.home = home
        self.process = None

    async def start(self, source: Path, **settings) -> None:
        arguments = (str(self.home), self.home.name, json.dumps(settings))
        self.process = start([sys.executable, "-P", "-c", PROGRAM, *arguments], source)
        assert (await self._result()).startswith(str(source))

    async def _result(self):
        return json.loads(await asyncio.to_thread(self.process.stdout.readline))

    async def ask(self, command: str):
        """Repeat the command while it has no quorum. A wrong value is never retried."""
        while True:
            self.process.stdin.write(f"{command}\n".encode())
            self.process.stdin.flush()
            if result := await self._result():
                return result

    async def wait_for(self, command: str, expected) -> None:
        while await self.ask(command) != expected:
            pass

    async def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            await asyncio.to_thread(self.process.communicate)
            self.process = None


@pytest.mark.slow
@in_loop
async def test_quorum_keys_move_from_an_epoch_of_nodes_to_one_of_machines(tmp_path: Path):
    released = source_of("991073b9", tmp_path)
    a, b, c = machines = [MachineProgram(tmp_path / name) for name in "abc"]
    try:
        async with asyncio.timeout(4 * PATIENCE_S):
            await a.start(released)
            for machine in (b, c):
                await machine.start(released, join=await a.ask("invite"))
            await a.wait_for("nodes", 6)
            await a.ask("write first")
            await a.wait_for("replicas", ["a", "a/2", "b", "b/2", "c", "c/2"])
            await asyncio.gather(*(machine.kill() for machine in machines))

            await a.start(ROOT)
            for machine in (b, c):
                await machine.start(ROOT, bootstrap=await a.ask("addresses"))
            assert await b.ask("read") == ["first"]
            while await b.ask("replicas") != ["a", "b", "c"]:
                assert await b.ask("read") == ["first"]
            assert await c.ask("read") == ["first"]
            assert await a.ask("write second") == ["second"]
    finally:
        for machine in machines:
            await machine.kill()
