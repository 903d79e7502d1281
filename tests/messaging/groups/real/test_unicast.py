"""Large, urgent and newest messages of groups with real keys and sockets."""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path

import zmesh
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, read

PICTURE = os.urandom(1280 * 720 * 3)


@in_loop
async def test_a_sealed_picture_reaches_members_and_conflating_subscribers(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        camera, member, subscriber = await a.register_agent(1), await a.register_agent(2), await b.register_agent(3)
        await member.join_group("camera")
        await subscriber.join_group("camera", newest=True)
        await camera.publish("camera", PICTURE, sealed=True, priority=zmesh.MessagePriority.HIGH)
        await (late := await b.register_agent(4)).join_group("camera")
        await camera.publish("camera", PICTURE[1:], sealed=True)
        for agent in (member, subscriber):
            got = [(message.payload, message.priority.name) for message in await read(agent, 2)]
            assert got == [(PICTURE, "HIGH"), (PICTURE[1:], "NORMAL")]
        assert (await read(late, 1))[0].payload == PICTURE[1:]


@in_loop
async def test_a_camera_that_never_awaits_anything_else_is_seen(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        camera, seen = await a.register_agent(1), list[zmesh.AgentMessage]()
        await (await b.register_agent(2, handler=seen.append)).join_group("camera", newest=True)
        began = time.monotonic()
        while len(seen) < 3:
            asyncio.get_running_loop().call_soon((has_turned := asyncio.Event()).set)
            await camera.publish("camera", b"picture")
            assert has_turned.is_set()
            time.sleep(0.003)  # noqa: ASYNC251  # as the driver of a camera does
            assert time.monotonic() < began + PATIENCE_S
