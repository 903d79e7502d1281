"""A quiet Raft group with a voter of 0.10 keeps the heartbeats that this voter expects, whoever leads."""

import asyncio
import sys
from pathlib import Path

import pytest

from tests.support.processes import start
from tests.support.real_fixtures import source_of
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, node_of, until
from zmesh.state.protocol.raft.messages import Rest
from zmesh.state.strong.replica import RaftReplica

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, pathlib, sys, zmesh

async def main(home, join):
    settings = dict(node_id="old", listen="tcp://127.0.0.1:0", mdns=False, preset="patient", voter=True)
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(home=pathlib.Path(home), join=join, **settings)):
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main(*sys.argv[1:]))
"""
# This many heartbeats or answers of one member take at least 6 s, twice as long as a group waits before it rests.
HEARTBEATS = 60


@in_loop
async def test_a_group_with_a_released_voter_does_not_rest(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    received = []
    receive = RaftReplica.receive

    def record(replica, node_id, message):
        received.append((node_id, type(message)))
        receive(replica, node_id, message)

    monkeypatch.setattr(RaftReplica, "receive", record)
    source = source_of("a731fc87", tmp_path)
    async with Mesh(tmp_path / "new") as mesh, asyncio.timeout(4 * PATIENCE_S):
        first = await mesh.node("first", voter=True)
        await first.state.strong("key", timeout_s=PATIENCE_S).put(b"")
        await mesh.node("second", voter=True)
        old = start([sys.executable, "-Pc", PROGRAM, str(tmp_path / "old"), first.invite()], source)
        try:
            replica = node_of(first).state_host.strong.replica
            await until(lambda: "old" in replica.status().configuration.voters, "the released node votes")
            await until(lambda: not replica.status().configuration.is_joint, "the voters have changed")
            for leader in ("first", "old"):
                if (await first.state.strong_status()).leader != leader:
                    await first.state.strong_transfer(leader, timeout_s=PATIENCE_S)
                await first.state.strong("key", timeout_s=PATIENCE_S).put(leader.encode())
                received.clear()
                await until(
                    lambda: sum(name == "old" for name, _ in received) >= HEARTBEATS, "the group has been quiet"
                )
                assert Rest not in {kind for _, kind in received}
        finally:
            old.kill()
            await asyncio.to_thread(old.communicate)
