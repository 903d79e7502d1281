"""A policy on machines that were away, and among nodes of versions that enforce none."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

from perf.harness.servers import node_port
from tests.security.real.test_revoked import machines
from tests.support.real_meshes import PATIENCE_S, in_loop, until
from tests.tools.programs import Program
from zmesh import Refused, UsageError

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


@pytest.mark.slow
@in_loop
async def test_nodes_of_earlier_versions_stay_and_are_named(tmp_path: Path, earlier_version: Path) -> None:
    async with machines(tmp_path, "desk", "lamp") as mesh:
        await mesh["lamp"].register_agent(3, ["light"], lambda message: message.payload)
        home = tmp_path / "old"
        home.mkdir()
        join = ["--join", mesh["desk"].invite(), "--name", "old", "--listen", f"tcp://127.0.0.1:{node_port()}"]
        typed = [sys.executable, "-m", "zmesh.tools.node", "--json", *join]
        with Program(typed, home=home, more={"PYTHONPATH": str(earlier_version), "ZMESH_PRESET": "lan"}) as old:
            for node in mesh.nodes.values():
                await node.registry.wait_for_nodes(3, PATIENCE_S)
            status = await mesh["desk"].apply_policy(FIRST, timeout_s=PATIENCE_S)
            assert [node.node_id for node in status.nodes if not node.enforces] == ["old"]
            assert status.missing == []
            agent = await mesh["desk"].register_agent(7)
            there = mesh["desk"].registry.agents
            await until(lambda: [each for each in there() if each.node_id == "old"], "its agent is known")
            (echo,) = (each.agent_id for each in there() if each.node_id == "old")
            assert (await agent.request(echo, b"still here")).payload == b"still here"
            with pytest.raises(UsageError, match="old runs an older version"):
                await mesh["desk"].activity("old")
            while "'agent_id': 3" not in str(await asyncio.to_thread(old.type, "agents")):
                pass  # until it knows of the lamp's agent
            for typed_there in ("request 3 hello", "send 3 hello", "publish news hello"):
                answer = await asyncio.to_thread(old.type, typed_there)
                assert "not allow old" in str(answer) or not typed_there.startswith("request")
            members = await asyncio.to_thread(old.type, "members")
            assert all(name in str(members) for name in ("desk", "lamp", "old"))
            await until(lambda: mesh["lamp"].statistics().lost_refused >= 2, "the request and the message are refused")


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
