"""A node of a release and one of today work together, in both directions."""

import asyncio
import json
import sys
from pathlib import Path

import pytest

from tests.released import peer
from tests.released.releases import COMMITS_WITH_JOBS
from tests.support.processes import start
from tests.support.real_fixtures import source_of
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop
from zmesh.node.network import node_of


def expected_from(node_id):
    return {
        "call": f"call by {node_id}",
        "job": f"job by {node_id}",
        "stream": ["one", "two"],
        "state": ["weak", "strong"],
        "activity": node_id,
        "received": ["durable", "plain", "published", "sealed"],
    }


@pytest.mark.parametrize("ephemeral", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize("commit", COMMITS_WITH_JOBS)
@in_loop
async def test_a_released_node_works_in_todays_mesh(tmp_path: Path, commit, ephemeral):
    source = source_of(commit, tmp_path)
    async with Mesh(tmp_path / "new") as mesh, asyncio.timeout(2 * PATIENCE_S):
        new = peer.Peer(await mesh.node("new"), "old")
        await new.offer()
        join = new.network.invite(ephemeral=ephemeral)
        old = start([sys.executable, peer.__file__, str(tmp_path / "old"), join], source)
        try:
            imported = await asyncio.to_thread(old.stdout.readline)
            assert imported.decode().startswith(str(source))
            assert await new.use() == expected_from("old")
            candidates = node_of(new.network).state_host.weak.shard_map.nodes.find_candidates()
            # 0.4 does not know ephemeral machines, and so stores shards on them.
            holders = ["new"] if ephemeral and commit != "24b7f1a7" else ["new", "old"]
            assert [each.node for each in candidates] == holders, "both versions must place shards alike"
            assert json.loads(await asyncio.to_thread(old.stdout.readline)) == expected_from("new")
        finally:
            old.kill()
            await asyncio.to_thread(old.communicate)
