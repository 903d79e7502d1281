"""Released nodes and today's share the queue of a lock, whichever of them leads the Raft store."""

import asyncio
import sys
from pathlib import Path

import pytest

import zmesh
from tests.released.releases import LATEST
from tests.support.processes import start
from tests.support.real_fixtures import source_of
from tests.support.real_meshes import Mesh, in_loop, until

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, pathlib, sys, zmesh

async def main(home, join=None):
    settings = dict(node_id="old", listen="tcp://127.0.0.1:0", mdns=False, preset="patient", voter=not join)
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(home=pathlib.Path(home), join=join, **settings)) as node:
        await node.state.strong("created", timeout_s=60).put(b"")
        print(join or node.invite(), flush=True)
        while await asyncio.to_thread(sys.stdin.readline):
            async with node.coordinator.lock("door", ttl_s=60) as lock:
                print(lock.fencing_token, flush=True)
                await asyncio.to_thread(sys.stdin.readline)
            print(*[holder.node_id for holder in await node.coordinator.holders()], flush=True)

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.parametrize("leader", ["old", "new"])
@pytest.mark.parametrize("commit", ["5c7896a0", LATEST])
@in_loop
async def test_waiters_of_both_versions_take_turns(tmp_path: Path, commit, leader):
    async with Mesh(tmp_path / "new") as mesh:
        new = await mesh.node("new") if leader == "new" else None
        arguments = [str(tmp_path / "old"), *([new.invite()] if new else [])]
        old = start([sys.executable, "-Pc", PROGRAM, *arguments], source_of(commit, tmp_path))

        async def read_line():
            return (await asyncio.to_thread(old.stdout.readline)).decode().strip()

        def proceed():
            old.stdin.write(b"\n")
            old.stdin.flush()

        try:
            join = await read_line()
            new = new or await mesh.node("new", join=join, voter=False)
            proceed()
            old_token = int(await read_line())
            locks = [new.coordinator.lock("door", ttl_s=60) for _ in range(2)]
            waits = []
            for lock in locks:
                waits.append(asyncio.create_task(lock.acquire()))
                await until(lambda lock=lock: lock.fencing_token, "it is in the queue")
            with pytest.raises(zmesh.RequestTimeout, match=r"held by the (node|process \d+ on the machine) old"):
                await new.coordinator.lock("door", timeout_s=0).acquire()
            assert not any(wait.done() for wait in waits)
            proceed()
            assert await read_line() == "new"
            proceed()
            for lock, wait in zip(locks, waits, strict=True):
                await wait
                assert lock.fencing_token > old_token
                await lock.release()
            assert int(await read_line()) > locks[-1].fencing_token
        finally:
            old.kill()
            await asyncio.to_thread(old.communicate)
