"""Large states and the store's budget in a mesh with a released node."""

import asyncio
import sys
from contextlib import asynccontextmanager

import pytest

import zmesh
from tests.support.jobs import IMAGE, MIB, keep
from tests.support.processes import start
from tests.support.real_fixtures import source_of
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, until

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, pathlib, sys, types, zmesh

async def main(home, join=None):
    settings = dict(node_id="old", listen="tcp://127.0.0.1:0", mdns=False, preset="wan")
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(home=pathlib.Path(home), join=join, **settings)) as node:
        albums = await node.coordinator.keyed("album", lambda *_: types.SimpleNamespace(handle=lambda _: b"old"))
        await node.state.strong("created", timeout_s=60).put(b"")
        print(join or node.invite(), flush=True)
        while key := (await asyncio.to_thread(sys.stdin.readline)).strip():
            print((await albums.request(key, b"", timeout_s=60)).payload.decode(), flush=True)

asyncio.run(main(*sys.argv[1:]))
"""


class Album:
    def __init__(self, _key, state):
        self.state = state

    async def handle(self, message):
        if message.payload:
            await self.state.put(message.payload)
        return b"%d" % len(await self.state.get() or b"")


@asynccontextmanager
async def released_host(commit, tmp_path, *join):
    """Yields a join string, and a function that makes the released node call an album."""
    process = start([sys.executable, "-Pc", PROGRAM, str(tmp_path / "old"), *join], source_of(commit, tmp_path))

    async def read_line():
        return (await asyncio.to_thread(process.stdout.readline)).decode().strip()

    async def size_of(key):
        process.stdin.write(f"{key}\n".encode())
        process.stdin.flush()
        return int(await read_line())

    try:
        yield await read_line(), size_of
    finally:
        process.kill()
        await asyncio.to_thread(process.communicate)


@pytest.mark.parametrize("commit", ["380d5272", "24b7f1a7", "991073b9"])
@in_loop
async def test_a_released_host_that_joins_later_calls_large_states_but_never_serves_them(tmp_path, commit, caplog):
    async with Mesh(tmp_path / "new") as mesh:
        caller = await mesh.node("caller")
        albums = await caller.coordinator.keyed("album")
        first = await mesh.node("first", voter=False)
        await first.coordinator.keyed("album", Album)
        await albums.request("cats", IMAGE, timeout_s=PATIENCE_S)
        async with released_host(commit, tmp_path, caller.invite()) as (_, size_of):
            await until(lambda: "upgrade old" in caplog.text, "the released host has registered")
            assert [await size_of(key) for key in ("cats", *"abcd")] == [len(IMAGE), 0, 0, 0, 0]

            await first.leave_network()
            # Without the barrier, the released host would answer after 10 s.
            with pytest.raises(zmesh.RequestTimeout, match=r"need zmesh 0.6 or later: upgrade old"):
                await albums.request("cats", b"", timeout_s=15)

            await (await mesh.node("second", voter=False)).coordinator.keyed("album", Album)
            assert await size_of("cats") == len(IMAGE)
            await albums.request("dogs", IMAGE, timeout_s=PATIENCE_S)


@in_loop
async def test_a_released_leader_has_no_budget_but_queues_keep_their_limit(tmp_path):
    async with released_host("991073b9", tmp_path) as (join, _), Mesh(tmp_path / "new") as mesh:
        node = await mesh.node("new", join=join, voter=False, store_limit_bytes=MIB)
        for key in "abc":
            await node.state.strong(key).put(bytes(MIB // 2))
        assert await node.state.strong_usage() == zmesh.StoreUsage(0, 0)
        jobs = [await node.remote(keep).spawn(bytes(100_000)) for _ in range(2)]
        with pytest.raises(zmesh.BacklogFull, match="store_limit_bytes"):
            await node.remote(keep).spawn(bytes(100_000))
        await node.serve(keep)
        assert await jobs[1].result(PATIENCE_S) == bytes(100_000)
