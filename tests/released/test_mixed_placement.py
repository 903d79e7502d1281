"""QUORUM keys move from the nodes of 0.5 to one node per machine, during a rolling upgrade."""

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
        if command == "write-eventual":
            await asyncio.gather(*(second.state.put(key, value.encode()) for key in KEYS))
            await second.state.flushed()
        if command.endswith("-eventual"):
            values = await asyncio.gather(*map(second.state.get, KEYS))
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
# With this, five machines are a large mesh.
FOUR_REPLICAS = """
import zmesh.state.protocol.placement
zmesh.state.protocol.placement.MAX_NODES = 4
"""
NO_PLANNING = """
from zmesh.state.weak.placement_epochs import EpochTracker
EpochTracker._may_plan = lambda self: False
"""


class MachineProgram:
    def __init__(self, home: Path) -> None:
        self.home = home
        self.process = None

    async def start(self, source: Path, prelude: str = "", **settings) -> None:
        arguments = (str(self.home), self.home.name, json.dumps(settings))
        self.process = start([sys.executable, "-P", "-c", prelude + PROGRAM, *arguments], source)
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
async def test_a_rolling_upgrade_spreads_replicas_over_machines_without_a_stale_read(tmp_path: Path):
    released = source_of("991073b9", tmp_path)
    a, b, c, late = machines = [MachineProgram(tmp_path / name) for name in ("a", "b", "c", "late")]

    async def write_and_read_everywhere(*running: MachineProgram) -> None:
        for writer in running:
            value = f"{len(written)}"
            assert [await each.ask("read") for each in running] == [written[-1:]] * len(running)
            assert await writer.ask(f"write {value}") == [value]
            written.append(value)

    try:
        async with asyncio.timeout(4 * PATIENCE_S):
            await a.start(released)
            for machine in (b, c):
                await machine.start(released, join=await a.ask("invite"))
            await a.wait_for("nodes", 6)
            written = await a.ask("write first")
            await a.wait_for("replicas", ["a", "a/2", "b", "b/2", "c", "c/2"])

            for machine, peer in ((b, a), (a, b), (c, a)):
                await machine.kill()
                await machine.start(ROOT, bootstrap=await peer.ask("addresses"))
                await write_and_read_everywhere(a, b, c)
            while await a.ask("replicas") != ["a", "b", "c"]:
                await write_and_read_everywhere(a, b, c)

            await late.start(released, join=await a.ask("invite"))
            while await a.ask("replicas") != ["a", "b", "c", "late"]:
                await write_and_read_everywhere(late, a)
            await c.kill()
            await write_and_read_everywhere(late, a, b)
    finally:
        for machine in machines:
            await machine.kill()


@pytest.mark.slow
@in_loop
async def test_a_released_node_shares_values_with_a_mesh_that_has_no_epoch(tmp_path: Path):
    released = source_of("991073b9", tmp_path)
    a, b, c, late = machines = [MachineProgram(tmp_path / name) for name in ("a", "b", "c", "late")]
    try:
        async with asyncio.timeout(2 * PATIENCE_S):
            await a.start(ROOT)
            for machine in (b, c):
                await machine.start(ROOT, join=await a.ask("invite"))
            await a.wait_for("nodes", 6)
            await a.ask("write-eventual first")
            await late.start(released, join=await a.ask("invite"))
            await late.wait_for("read-eventual", ["first"])
            await late.ask("write-eventual second")
            await b.wait_for("read-eventual", ["second"])
            await late.kill()
            await c.wait_for("read-eventual", ["second"])
    finally:
        for machine in machines:
            await machine.kill()


@pytest.mark.slow
@in_loop
async def test_a_released_planner_shrinks_a_large_epoch_without_a_loss(tmp_path: Path):
    released = source_of("946fe9f2", tmp_path)
    old, first, *others = machines = [MachineProgram(tmp_path / name) for name in "abcdef"]
    try:
        async with asyncio.timeout(4 * PATIENCE_S):
            await first.start(ROOT, FOUR_REPLICAS + NO_PLANNING)
            await old.start(released, FOUR_REPLICAS, join=await first.ask("invite"))
            for machine in others:
                await machine.start(ROOT, FOUR_REPLICAS + NO_PLANNING, join=await first.ask("invite"))
            await first.wait_for("nodes", 12)
            await first.ask("write kept")
            while await first.ask("replicas") != [*"abcd"]:
                assert await old.ask("read") == ["kept"]
            assert await others[-1].ask("read") == ["kept"]
    finally:
        for machine in machines:
            await machine.kill()


@pytest.mark.slow
@in_loop
async def test_a_released_server_continues_after_two_machines_shut_down(tmp_path: Path):
    server, *workstations = machines = [MachineProgram(tmp_path / name) for name in "abc"]
    try:
        async with asyncio.timeout(2 * PATIENCE_S):
            await server.start(source_of("a731fc87", tmp_path))
            for machine in workstations:
                await machine.start(ROOT, join=await server.ask("invite"))
            await server.wait_for("nodes", 6)
            await server.ask("write first")
            await server.wait_for("replicas", [*"abc"])
            # The end of its input makes a program leave the mesh.
            await asyncio.gather(*(asyncio.to_thread(machine.process.communicate) for machine in workstations))
            for machine in workstations:
                assert machine.process.returncode == 0
                machine.process = None
            assert await server.ask("read") == ["first"]
            assert await server.ask("write second") == ["second"]
    finally:
        for machine in machines:
            await machine.kill()
