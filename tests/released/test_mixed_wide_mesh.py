"""In a wide mesh, a released node neither lists its subscriptions nor invites, and is served in the old way."""

import asyncio
import sys
from pathlib import Path

from tests.released import wide_peer
from tests.support.processes import start
from tests.support.real_fixtures import source_of
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, near_size, until
from zmesh.testing import inspect_node


@in_loop
async def test_a_released_node_gets_and_publishes_first_messages_in_a_wide_mesh(tmp_path: Path, monkeypatch):
    near_size(monkeypatch, 1)
    source = source_of("5c7896a0", tmp_path)
    async with Mesh(tmp_path / "new") as mesh, asyncio.timeout(2 * PATIENCE_S):
        running, fresh, collector = [await mesh.node(name) for name in ("running", "fresh", "collector")]
        answers = []
        await (await collector.register_agent(handler=lambda one: answers.append(one.payload))).join_group("answers")
        speakers = [await network.register_agent() for network in (running, fresh)]
        await speakers[0].publish("orders.a", b"before it joined")
        old = start([sys.executable, wide_peer.__file__, str(tmp_path / "old"), running.invite()], source)
        try:
            assert (await asyncio.to_thread(old.stdout.readline)).decode().startswith(str(source))
            await speakers[0].publish("orders.a", b"running")
            await speakers[1].publish("orders.b", b"fresh")
            await until(lambda: len(answers) >= 2, "the released node has answered both")
            assert sorted(answers) == [b"fresh", b"running"]
            assert list(inspect_node(collector).groups.subscribed_to) == ["old"]
        finally:
            old.kill()
            await asyncio.to_thread(old.communicate)
