"""Large, urgent and newest messages of groups with real keys and sockets, and beside nodes of earlier versions."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from pathlib import Path

import pytest

import zmesh
from tests.support import PROGRAMS
from tests.support.processes import start
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, read, until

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


@pytest.mark.slow
@in_loop
async def test_a_node_of_an_earlier_version_is_in_the_same_group(tmp_path: Path, earlier_version: Path) -> None:
    async with Mesh(tmp_path / "home") as mesh:
        a = await mesh.node("a")
        camera, subscriber = await a.register_agent(1), await a.register_agent(2)
        await subscriber.join_group("camera", newest=True)
        child = str(PROGRAMS / "earlier_member.py")
        process = start([sys.executable, child, str(tmp_path / "old"), a.invite()], earlier_version)
        assert process.stdout is not None
        try:
            assert await asyncio.to_thread(process.stdout.readline) == b"ready\n"
            await until(lambda: len(a.registry.nodes()) == 2, "it is known")
            await camera.publish("camera", b"stop", priority=zmesh.MessagePriority.CRITICAL)
            await camera.publish("camera", PICTURE)
            await camera.publish("camera", b"burst")
            assert [await asyncio.to_thread(process.stdout.readline) for _ in range(2)][1] == b"burst 1\n"
            (loss,) = [loss for loss in a.losses() if loss.cause == "too_large"]
            assert "node old runs an older version" in loss.detail
            await until(lambda: a.statistics().lost_superseded >= 99, "all but the newest are dropped")
            assert [message.payload for message in await read(subscriber, 3)].count(b"99") == 1
        finally:
            process.kill()
            await asyncio.to_thread(process.communicate)
