"""On every transport, a TTL runs while a frame waits in the socket of a node whose event loop is blocked."""

from __future__ import annotations

import time
from pathlib import Path

from tests.support.real_meshes import PATIENCE_S, Mesh, agents, in_loop, link_of, node_of, read
from zmesh import AgentMessage


@in_loop
async def test_message_and_broadcast_expire_in_the_socket(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, nine = await agents(a, b)
        # These show the receiver the usual delay.
        for _ in range(5):
            await (await seven.broadcast(b"early")).delivered(PATIENCE_S)
        await read(nine, 5)
        node_of(b).plane.runtime.socket_waits.watch(ttl_ms=100)

        for ttl_ms in (100, 60_000):
            await a.send_message(AgentMessage(7, 9, b"%d" % ttl_ms, ttl=ttl_ms))
            await a.send_message(AgentMessage(7, None, b"%d" % ttl_ms, ttl=ttl_ms))
            link_of(a, "b").flush()
        time.sleep(0.6)  # noqa: ASYNC251  # The test blocks the event loop on purpose.

        assert [message.payload for message in await read(nine, 2)] == [b"60000", b"60000"]
