"""A released node shares keys with new ones after very many writers."""

import asyncio
import sys

import pytest

import zmesh
from tests.support.former_writers import COUNTER, KEY, NUMBER, add_former_writers, former_writer
from tests.support.processes import start
from tests.support.real_fixtures import source_of
from tests.support.real_meshes import Mesh, in_loop, node_of, until

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, pathlib, sys, zmesh

async def main(home, join, key, counter):
    settings = dict(node_id="old", listen="tcp://127.0.0.1:0", mdns=False, preset="wan")
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(home=pathlib.Path(home), join=join, **settings)) as node:
        quorum = dict(consistency=zmesh.ConsistencyLevel.QUORUM, timeout_s=60)
        while await asyncio.to_thread(sys.stdin.readline):
            found = await node.state.get(key, **quorum)
            await node.state.counter(counter).add()
            await node.state.put(key, found.data + b"o", **quorum)
            print(len(await node.state.siblings(key)), await node.state.counter(counter).value(), flush=True)

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.parametrize("commit", ["380d5272", "fa555892"])
@in_loop
async def test_released_and_new_nodes_take_turns_at_a_key_with_a_long_history(tmp_path, commit):
    quorum = {"consistency": zmesh.ConsistencyLevel.QUORUM, "timeout_s": 60}
    async with Mesh(tmp_path / "new") as mesh:
        a = await mesh.node("a")
        b = await mesh.node("b")
        store = node_of(a).state_host.weak
        add_former_writers(await store.readable(store.use_of(KEY)), 200)
        await a.state.put(KEY, b"", **quorum)
        # The older release reads the first copy that it merges, which may be b's. The former writers are not pushed.
        second = node_of(b).state_host.weak
        shard = await second.readable(second.use_of(COUNTER))
        await until(lambda: len(shard.committed_items(COUNTER)) == 200, "b has fetched the counter")
        arguments = [str(tmp_path / "old"), a.invite(), KEY, COUNTER]
        process = start([sys.executable, "-Pc", PROGRAM, *arguments], source_of(commit, tmp_path))
        try:
            for step, node in enumerate((a, b, a, b), start=1):
                data = (await node.state.get(KEY, **quorum)).data + b"n"
                if step == 3:
                    node_of(a).state_host.past.add({NUMBER + 1: {former_writer(each): 2 for each in range(3000)}})
                    await a.state.put(KEY, data, consistency=zmesh.ConsistencyLevel.CAUSAL)
                    await a.state.get(KEY, **quorum)
                else:
                    await node.state.put(KEY, data, **quorum)
                process.stdin.write(b"\n")
                process.stdin.flush()
                assert (await asyncio.to_thread(process.stdout.readline)).split() == [b"1", b"%d" % (200 + step)]
            found = await a.state.get(KEY, **quorum)
            assert found.data == b"nononono"
            assert found.vector_clock.keys() >= set(map(former_writer, range(200)))
        finally:
            process.kill()
            await asyncio.to_thread(process.communicate)
