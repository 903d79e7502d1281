"""A policy on machines that were away, and among nodes of versions that enforce none."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from tests.security.real.test_revoked import machines
from tests.support.real_meshes import PATIENCE_S, in_loop, until
from zmesh import Refused

EVERYBODY = b"""
[everyone]
may.do = "everything"
"""
FIRST = b"""
[desk]
nodes = ["desk"]
may.do = "everything"

[lamp]
nodes = ["lamp"]
may.offer = ["light"]
may.subscribe-to = ["news"]
"""


@in_loop
async def test_a_machine_that_was_away_learns_the_policy_before_it_takes_anything(tmp_path: Path) -> None:
    async with machines(tmp_path, "desk", "phone", "lamp") as mesh:
        await mesh["desk"].apply_policy(EVERYBODY)
        await mesh["lamp"].register_agent(3, ["light"])
        agent = await mesh["phone"].register_agent(7)
        await mesh["phone"].registry.wait_for_agent(3)
        await mesh.stop("lamp")
        mesh.was_away("lamp")
        waiting = [await agent.send(3, b"on", durable=True) for _ in range(20)]
        newest = await mesh["desk"].apply_policy(FIRST)
        heard: list[bytes] = []
        lamp = await mesh.start("lamp")
        await lamp.register_agent(3, ["light"], lambda message: heard.append(message.payload))
        assert (await lamp.policy_status()).number == newest.number
        for receipt in waiting:
            with pytest.raises(Refused):
                await receipt.handled(PATIENCE_S)
        assert heard == []


@in_loop
async def test_a_newer_policy_is_not_replaced_by_an_older_one(tmp_path: Path) -> None:
    """Not even where the node that has the older one can sign."""
    async with machines(tmp_path, "desk", "lamp") as mesh:
        await mesh["desk"].apply_policy(EVERYBODY)
        stored = next((tmp_path / "desk").glob("*/rulings.msgpack"))
        older = stored.read_bytes()
        newer = await mesh["desk"].apply_policy(FIRST, timeout_s=PATIENCE_S)
        await mesh.stop("desk")
        stored.write_bytes(older)  # a backup was restored
        desk = await mesh.start("desk")
        await until(lambda: desk.info().has_policy, "it has a policy")
        async with asyncio.timeout(PATIENCE_S):
            while (status := await desk.policy_status()).number < newer.number:
                pass  # it starts with the older one; each call waits for the lamp's report
        assert (status.number, status.missing) == (newer.number, [])
        assert (await mesh["lamp"].policy_status()).text.encode() == FIRST
        assert (await desk.apply_policy(EVERYBODY)).number > newer.number


@in_loop
async def test_durable_group_reaches_a_new_publisher_through_a_keeper_that_may_not_subscribe(tmp_path: Path) -> None:
    policy = b'[everyone]\nmay.publish-to = ["news"]\n[lamp]\nnodes = ["lamp"]\nmay.subscribe-to = ["news"]\n'
    async with machines(tmp_path, "desk", "lamp", "phone") as mesh:
        await mesh["desk"].apply_policy(policy, timeout_s=PATIENCE_S)
        await mesh.stop("phone")
        await mesh["lamp"].topic("news", int).subscribe(queue="readers", durable=True)
        await until(lambda: any((tmp_path / "desk").glob("*/nodes/desk/quorum.json")), "the mesh is remembered")
        await mesh.stop("lamp")
        phone = await mesh.start("phone")
        await phone.topic("news", int).publish(1, durable=True)
        lamp = await mesh.start("lamp")
        async with await lamp.topic("news", int).subscribe(queue="readers", durable=True) as events:
            assert (await events.receive(PATIENCE_S)).value == 1
