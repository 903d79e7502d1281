"""What a QUORUM read returns most replicas have on their disks, and not only the node that reads."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.integration.meshes import PATIENCE_S, Mesh, in_loop, node_of
from zmesh import ConsistencyLevel, MinorityPartition
from zmesh.core.anti_entropy import Message
from zmesh.core.backoff import Backoff
from zmesh.core.crdt import Dot
from zmesh.state import levels
from zmesh.state.levels import Quorum
from zmesh.state.weak_store import ShardUse, WeakStore

QUORUM = ConsistencyLevel.QUORUM


@in_loop
async def test_a_write_during_a_read_is_not_returned(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is on one node alone: the next read, elsewhere, could not find it."""
    async with Mesh(home) as mesh:
        a, _ = await mesh.pair()
        await a.state.put("k", b"0", consistency=QUORUM)
        write_back = Quorum.write_to_majority

        async def and_meanwhile(
            level: Quorum, use: ShardUse, key: str, timeout_s: float, removed: Iterable[Dot]
        ) -> None:
            await write_back(level, use, key, timeout_s, removed)
            await a.state.put("k", b"2")

        monkeypatch.setattr(Quorum, "write_to_majority", and_meanwhile)
        await a.state.put("k", b"1")
        found = await a.state.get("k", consistency=QUORUM)
        assert found is not None
        assert found.data == b"1"


@in_loop
async def test_a_write_counts_when_it_is_on_the_disk(home: Path) -> None:
    """A lone replica is its own quorum: only when it has committed what it returns."""
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        await a.state.put("k", b"0", consistency=QUORUM)
        await a.state.put("k", b"1")
        found = await a.state.get("k", consistency=QUORUM)
        assert found is not None
        store = node_of(a).shared.weak
        shard = store.shard(store.use_of("k"))
        assert list(shard.committed_items("k")) == list(shard.items("k"))


@in_loop
async def test_a_lost_question_is_asked_again(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As to who has just started. Ablation: nobody asks again, and the whole time goes by."""
    async with Mesh(home) as mesh:
        a, _ = await mesh.pair()
        await mesh.node("c")
        await a.state.put("k", b"0", consistency=QUORUM)
        send, lost = WeakStore.send, list[str]()

        def lose_the_first(store: WeakStore, node_id: str, message: Message) -> None:
            if node_id in lost:
                send(store, node_id, message)
            lost.append(node_id)

        monkeypatch.setattr(WeakStore, "send", lose_the_first)
        async with asyncio.timeout(PATIENCE_S):
            found = await a.state.get("k", consistency=QUORUM, timeout_s=3600.0)
        assert found is not None
        lost.clear()
        monkeypatch.setattr(levels, "ASK_AGAIN", Backoff(3600.0))
        with pytest.raises(MinorityPartition):
            await a.state.get("k", consistency=QUORUM, timeout_s=2.0)
