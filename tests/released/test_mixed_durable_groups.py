"""A released node and one of today publish to each other's durable queue groups while those have no member."""

import asyncio
import sys

import pytest

import zmesh
from tests.released.releases import COMMITS_WITH_ACTORS
from tests.support.processes import start
from tests.support.real_fixtures import source_of
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, node_of, until

# For each line of its input, the released node publishes an order, and prints how many copies it has stored so far.
RELEASED = """
import asyncio, sys, pathlib, zmesh

async def main(home, join):
    settings = {"node_id": "old", "listen": "tcp://127.0.0.1:0", "mdns": False, "preset": "patient"}
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(home=pathlib.Path(home), join=join, **settings)) as network:
        async with network.topic("news", int).subscribe(queue="readers", durable=True):
            print(zmesh.__file__, flush=True)
        while (line := await asyncio.to_thread(sys.stdin.readline)).strip():
            await network.topic("orders.new", int).publish(int(line), durable=True)
            print(network.statistics().durable_stored, flush=True)
        async with network.topic("news", int).subscribe(queue="readers", durable=True) as news:
            print((await news.receive(60)).value, flush=True)

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.slow
@pytest.mark.parametrize("commit", COMMITS_WITH_ACTORS)
@in_loop
async def test_groups_without_members_and_changed_patterns_work_in_a_mixed_mesh(tmp_path, commit):
    source = source_of(commit, tmp_path)
    got = []
    async with Mesh(tmp_path / "new") as mesh, asyncio.timeout(2 * PATIENCE_S):
        new = await mesh.node("new")

        def serve(pattern):
            def bill(order: int) -> None:
                got.append(order)

            return new.serve(zmesh.subscriber(pattern, queue="billing", durable=True)(bill), agent_id=7)

        async def tell(line):
            old.stdin.write(line + b"\n")
            old.stdin.flush()
            return int(await asyncio.to_thread(old.stdout.readline))

        await (await serve("orders.*")).close()
        old = start([sys.executable, "-P", "-c", RELEASED, str(tmp_path / "old"), new.invite()], source)
        try:
            assert (await asyncio.to_thread(old.stdout.readline)).decode().startswith(str(source))
            assert await tell(b"1") == 1
            await serve("orders.>")
            # Only 0.7 stores the first order again when it moves from its group to the new member.
            assert await tell(b"2") == (3 if commit == "fa555892" else 2)
            await until(lambda: got == [1, 2], "both orders are handled")
            await until(lambda: not node_of(new).registry.queues_of("news"), "the released subscriber has closed")
            await new.topic("news", int).publish(5, durable=True)
            assert await tell(b"") == 5
        finally:
            old.kill()
            await asyncio.to_thread(old.communicate)
