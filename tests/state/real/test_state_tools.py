"""What is there for tools: all keys whatever their kind, copies that come and go, and the Raft store's group."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import Any

import pycrdt
import pytest

import zmesh
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, node_of, until
from zmesh.state.api.strong_keys import StrongValue
from zmesh.state.protocol.raft.messages import RaftSettings
from zmesh.state.strong.disk import ReplicaFile
from zmesh.state.strong.voters import VoterPlanner


@in_loop
async def test_a_client_sees_all_keys_of_every_kind(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        await a.state.counter("jobs").add(3)
        await a.state.flag("night").enable()
        await b.state.register("colour").set("red")
        await b.state.set("crew").add("ann")
        await a.state.map("desk").set("size", 2)
        await b.state.multi_register("guess").set(1.5)
        await b.state.put("plan", b"go home")
        await a.state.put("plan/b", b"stay", ttl_s=0.001)
        await a.state.strong("boss").put(b"ann")
        keys = ["colour", "crew", "desk", "guess", "jobs", "night", "plan"]
        for node in (a, b):  # the client copies each shard from either of them
            await until(lambda node=node: {*keys} <= {*node_of(node).state_host.weak.keys("")}, "it has all keys")
            await node.state.flushed()
        client = await mesh.node(None, client=True)
        assert await client.state.keys() == keys
        assert await client.state.keys("n") == ["night"]
        assert [await client.state.contents(key) for key in await client.state.keys()] == [
            {"register": "red"},
            {"set": ["ann"]},
            {"map": {"size": 2}},
            {"multi_register": [1.5]},
            {"counter": 3},
            {"flag": True},
            {"versioned": b"go home"},
        ]
        assert await client.state.contents("plan/b") == {}
        async with client.state.document("text") as doc:
            doc["words"] = pycrdt.Text("once")
        copy = pycrdt.Doc[Any]()
        copy.apply_update((await client.state.contents("text"))["document"])
        assert str(copy.get("words", type=pycrdt.Text)) == "once"
        assert await client.state.strong_items() == {"boss": b"ann"}


@in_loop
async def test_a_client_sees_that_a_value_was_deleted(home: Path) -> None:
    async with Mesh(home) as mesh:
        node = await mesh.node("a")
        await node.state.put("plan", b"go home")
        await node.state.flushed()
        await node.state.delete("plan")
        store = node_of(node).state_host.weak
        await until(lambda: store.shard(store.use_of("plan")).is_clean, "the node has stored that by itself")
        client = await mesh.node(None, client=True)
        assert await client.state.get("plan") is None


@in_loop
async def test_a_node_that_leaves_hands_over_its_writes(home: Path) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        others = [await mesh.node(name) for name in "bc"]
        for node in others:
            await node.state.counter("jobs").add(1000)
        await asyncio.gather(*(node.leave_network() for node in others))
        async with asyncio.timeout(PATIENCE_S), aclosing(a.state.counter("jobs").watch()) as values:
            async for value in values:
                if value == 2000:
                    return


async def _status_of_three(network: zmesh.AgentNetwork) -> zmesh.StrongStatus:
    """When all three vote, and know it."""
    async with asyncio.timeout(PATIENCE_S):
        while True:
            status = await network.state.strong_status()
            if len(status.voters) == 3 and all(one.match_index == status.last_index for one in status.voters):
                return status
            await asyncio.sleep(0.02)


@in_loop
async def test_the_strong_store_reports_its_status_and_changes_its_leader(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A transfer is given up after these times, and a slow disk may need longer.
    slow_elections = partial(RaftSettings, election_timeout_s=(PATIENCE_S, 2 * PATIENCE_S))
    monkeypatch.setattr("zmesh.state.host.RaftSettings", slow_elections)
    async with Mesh(home) as mesh:
        nodes = [await mesh.node(name) for name in "abc"]
        client = await mesh.node(None, client=True)
        assert await client.state.strong_status() == zmesh.StrongStatus()
        with pytest.raises(zmesh.UsageError, match="no Raft store yet"):
            await client.state.strong_snapshot()
        with monkeypatch.context() as patch:
            patch.setattr(VoterPlanner, "plan_next", lambda *_: None)  # the others get no vote yet
            await client.state.strong("boss", timeout_s=PATIENCE_S).put(b"ann")
            with pytest.raises(zmesh.UsageError, match="has only one voter: start more nodes"):
                await client.state.strong_transfer()
        before = await _status_of_three(client)
        assert (before.node_id, before.role, before.keys, before.learners) == (before.leader, "leader", 1, ())
        assert sorted(voter.node_id for voter in before.voters) == ["a", "b", "c"]

        assert (await client.state.strong_snapshot(timeout_s=PATIENCE_S)).snapshot_index >= before.commit_index
        members = [node_of(node).state_host.strong.replica for node in nodes]
        assert all(member.status().snapshot_index >= before.commit_index for member in members)

        successor = next(name for name in "abc" if name != before.leader)
        after = await client.state.strong_transfer(successor, timeout_s=PATIENCE_S)
        assert (after.leader, after.term > before.term) == (successor, True)
        assert (await client.state.strong_transfer(successor)).leader == successor
        assert (await client.state.strong_transfer(timeout_s=PATIENCE_S)).leader != successor
        with pytest.raises(zmesh.UsageError, match="'x' is not a Raft voter, so it cannot become the leader"):
            await client.state.strong_transfer("x")
        assert await client.state.strong("boss").get() == b"ann"


@in_loop
async def test_a_snapshot_is_written_after_the_disk_has_failed_once(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = ReplicaFile.store_snapshot
    tries = 0

    async def store_snapshot(file: ReplicaFile, *arguments: Any) -> None:
        nonlocal tries
        tries += 1
        if tries == 1:
            raise zmesh.JournalError("planted: the disk is full")
        await store(file, *arguments)

    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        await a.state.strong("boss").put(b"ann")
        monkeypatch.setattr(ReplicaFile, "store_snapshot", store_snapshot)
        status = await a.state.strong_snapshot(timeout_s=PATIENCE_S)
        assert status.snapshot_index > 0
        assert tries > 1


@pytest.mark.slow
@in_loop
async def test_the_strong_store_begins_again_with_a_copy_of_one_voter(home: Path, tmp_path: Path) -> None:
    async with Mesh(home) as mesh:
        first = await mesh.node("a")
        for number in range(3):
            await first.state.strong(f"key{number}").put(b"%d" % number)
        await first.leave_network()
        file = home / "default" / "nodes" / "a" / "strong.sqlite"
        assert zmesh.back_up_strong_state(file, tmp_path / "copy") == []
        assert zmesh.restore_strong_state(tmp_path / "copy", file, "a") == file.with_name("strong.sqlite.replaced-1")
        again = [await mesh.node(name) for name in "abc"]
        await again[1].state.strong("key3").put(b"3")
        await _status_of_three(again[2])
        assert await again[2].state.strong_items() == {f"key{number}": b"%d" % number for number in range(4)}


@pytest.mark.slow
@in_loop
async def test_two_strong_stores_are_reported(home: Path, tmp_path: Path) -> None:
    async with Mesh(home) as mesh:
        nodes = [await mesh.node(name) for name in "abc"]
        await nodes[0].state.strong("key").put(b"")
        await _status_of_three(nodes[0])
        for node in nodes:
            await node.leave_network()
        file = home / "default" / "nodes" / "a" / "strong.sqlite"
        zmesh.back_up_strong_state(file, tmp_path / "copy")
        zmesh.restore_strong_state(tmp_path / "copy", file, "a")
        for node in [await mesh.node(name) for name in "abc"]:  # nobody removed the files of b and c
            async with asyncio.timeout(PATIENCE_S):
                async for incident in node.incidents():
                    if incident.kind == "strong_store_differs":
                        assert "remove strong.sqlite" in incident.reason
                        break


async def _wait_until_gone(key: StrongValue) -> None:
    async with asyncio.timeout(PATIENCE_S), aclosing(key.watch()) as values:
        async for value in values:
            if value is None:
                return


@in_loop
async def test_a_node_that_loses_its_position_in_a_lock_queue_queues_again(home: Path) -> None:
    async with Mesh(home) as mesh:
        node = await mesh.node("a")
        waiting = node.coordinator.lock("door")
        async with node.coordinator.lock("door") as held:
            acquiring = asyncio.create_task(waiting.acquire())
            await until(lambda: waiting.fencing_token > held.fencing_token, "it waits")
            place = waiting.fencing_token
            store = node_of(node).state_host.strong.client
            (_, last), _ = await store.items("~lock/door/", PATIENCE_S)
            await store.revoke(last.lease, PATIENCE_S)
        async with asyncio.timeout(PATIENCE_S):
            await acquiring
        assert waiting.is_held
        assert waiting.fencing_token > place
        await waiting.release()


@in_loop
async def test_a_strong_key_ends_when_its_time_is_over(home: Path) -> None:
    async with Mesh(home) as mesh:
        node = await mesh.node("a")
        key = node.state.strong("guest")
        await key.put(b"ann", ttl_s=0.2)
        await _wait_until_gone(key)
        await key.put(b"bob", ttl_s=0.2)
        await key.put(b"bob")
        await node.state.strong("other").put(b"x", ttl_s=0.2)
        await _wait_until_gone(node.state.strong("other"))
        assert await key.get() == b"bob"
