"""What a QUORUM read returns most replicas have on their disks, and not only the node that reads."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.support.real_meshes import Mesh, in_loop, node_of
from zmesh import ConsistencyLevel
from zmesh.state.consistency import Quorum
from zmesh.state.protocol.causal_context import Dot
from zmesh.state.weak.usage import ShardUse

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
        store = node_of(a).state_host.weak
        shard = store.shard(store.use_of("k"))
        assert list(shard.committed_items("k")) == list(shard.items("k"))
