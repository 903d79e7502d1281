"""A released node and one of today share topics, actors, typed state, job output and queues, in both directions."""

import asyncio
import json
import sys

import pytest

from tests.released import typed_peer
from tests.released.releases import COMMITS_WITH_ACTORS
from tests.support.processes import start
from tests.support.real_fixtures import source_of
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop


def expected_from(node_id):
    return {
        "events": [[node_id, False], [node_id, True]],
        "retained": ["last", node_id],
        "state": [node_id, node_id],
        "output": [["", {"author": node_id}], ["mirror", "step"]],
        "large result": True,
        "large actor": True,
    }


@pytest.mark.slow
@pytest.mark.parametrize("commit", COMMITS_WITH_ACTORS)
@in_loop
async def test_a_released_node_shares_the_typed_api_with_todays(tmp_path, commit):
    source = source_of(commit, tmp_path)
    async with Mesh(tmp_path / "new") as mesh, asyncio.timeout(2 * PATIENCE_S):
        new = await mesh.node("new")
        old = start([sys.executable, typed_peer.__file__, str(tmp_path / "old"), new.invite()], source)
        try:
            assert (await asyncio.to_thread(old.stdout.readline)).decode().startswith(str(source))
            assert await typed_peer.TypedPeer(new, "old").exchange() == expected_from("old")
            assert json.loads(await asyncio.to_thread(old.stdout.readline)) == expected_from("new")
        finally:
            old.kill()
            await asyncio.to_thread(old.communicate)
