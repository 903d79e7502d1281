"""A sealed key stays sealed for the same readers, however it is rewritten."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import product
from pathlib import Path

import pytest

import zmesh
from tests.security.real.test_sealed import SECRET, found_on_disk
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop
from zmesh import AgentNetwork, ConsistencyLevel, DistributedState, Refused

QUORUM = ConsistencyLevel.QUORUM
STRONG = ConsistencyLevel.STRONG


async def stored_readers(node: AgentNetwork, key: str, *, outsider: AgentNetwork) -> str:
    """Return the readers of the value that ``node`` has just written, as the refusal of another node names them."""
    await node.state.get(key, consistency=QUORUM)
    with pytest.raises(Refused) as refusal:
        await outsider.state.get(key, consistency=QUORUM)
    return str(refusal.value).partition(" for ")[2].partition(", not for")[0]


@in_loop
async def test_every_kind_of_write_keeps_the_readers_at_every_level(home: Path) -> None:
    async with Mesh(home) as mesh:
        desk, lamp = await mesh.node("desk"), await mesh.node("lamp")
        for sealed_at, rewritten_at in product(ConsistencyLevel, repeat=2):
            key = f"door {sealed_at.name} {rewritten_at.name}"
            code = await desk.state.put(key, b"1234", readers=["desk"], consistency=sealed_at)
            assert code.data == b"1234"
            code = await desk.state.get(key, consistency=rewritten_at)
            code.data = SECRET
            assert (await desk.sync_state(code)).data == SECRET
            await desk.state.put(key, SECRET, consistency=rewritten_at)
            await desk.state.key(key, str, consistency=rewritten_at).put(SECRET.decode())
            assert await desk.state.key(key, str).get() == SECRET.decode()
            assert await stored_readers(desk, key, outsider=lamp) == "desk"
            # A node that is no reader does not become one by writing.
            await lamp.state.put(key, SECRET, consistency=rewritten_at)
            with pytest.raises(Refused):
                await lamp.state.get(key)
        await asyncio.gather(desk.state.flushed(), lamp.state.flushed())
        assert found_on_disk(home) == []


@in_loop
async def test_a_merge_function_gets_plain_text_and_its_result_is_sealed_for_the_common_readers(home: Path) -> None:
    def merge(states: Sequence[DistributedState]) -> bytes:
        return b"".join(state.data for state in states)

    async with Mesh(home) as mesh:
        desk, lamp = await mesh.node("desk"), await mesh.node("lamp")
        desk.state.set_policy("door", zmesh.Resolution.KEEP_ALL)
        await desk.state.put("door", SECRET[:10], readers=["desk", "lamp"], seen=[])
        await desk.state.put("door", SECRET[10:], readers=["desk"], seen=[])
        with pytest.raises(zmesh.ConcurrentWrites) as conflict:
            await desk.state.get("door")
        assert merge(conflict.value.states) == SECRET

        desk.state.set_policy("door", merge)
        assert (await desk.state.get("door")).data == SECRET
        assert await stored_readers(desk, "door", outsider=lamp) == "desk"
        assert found_on_disk(home) == []


@pytest.mark.parametrize("level", [QUORUM, STRONG])
@in_loop
async def test_readers_change_by_naming_them_and_a_deletion_ends_the_seal(home: Path, level: ConsistencyLevel) -> None:
    async with Mesh(home) as mesh:
        desk, lamp = await mesh.node("desk"), await mesh.node("lamp")
        await desk.state.put("door", b"1", readers=["desk"], consistency=level)
        await desk.state.put("door", b"2", readers=["lamp"], consistency=level)
        await desk.state.put("door", b"3", consistency=level)
        assert await stored_readers(lamp, "door", outsider=desk) == "lamp"
        await desk.state.delete("door", consistency=level)
        await desk.state.put("door", b"open", consistency=level)
        assert (await desk.state.get("door")).data == b"open"


@in_loop
async def test_a_plain_write_that_races_with_sealing_does_not_end_the_seal(home: Path) -> None:
    async with Mesh(home) as mesh:
        desk, lamp = await mesh.node("desk"), await mesh.node("lamp")
        for key, earlier in {"low": b"", "high": b"open"}.items():
            await desk.state.put(key, earlier, consistency=STRONG)
            await asyncio.gather(
                desk.state.put(key, b"sealed", readers=["desk"], consistency=STRONG),
                desk.state.put(key, b"plain", consistency=STRONG),
            )
            assert await stored_readers(desk, key, outsider=lamp) == "desk"


POLICY = b"""
must-be-sealed = ["secrets/>"]
[servers]
nodes = ["desk"]
may.do = "everything"
[keypads]
nodes = ["keypad"]
may.write = ["door/>", "secrets/>"]
"""


@in_loop
async def test_a_node_that_may_not_read_the_key_keeps_its_seal(home: Path) -> None:
    async with Mesh(home) as mesh:
        desk, keypad = await mesh.node("desk"), await mesh.node("keypad")
        await desk.apply_policy(POLICY, timeout_s=PATIENCE_S)
        for prefix, level in product(("door", "secrets"), (QUORUM, STRONG)):
            key = f"{prefix}/{level.name}"
            await desk.state.put(key, b"1234", readers=["desk"], consistency=level)
            await keypad.state.put(key, SECRET, consistency=level)
            assert (await desk.state.get(key, consistency=level)).data == SECRET
        assert found_on_disk(home) == []


@in_loop
async def test_items_opens_sealed_values_and_leaves_out_those_of_other_nodes(home: Path) -> None:
    async with Mesh(home) as mesh:
        desk, lamp = await mesh.node("desk"), await mesh.node("lamp")
        await desk.state.put("door", SECRET, readers=["desk"], consistency=QUORUM)
        await lamp.state.put("light", b"on", consistency=QUORUM)
        assert await desk.state.items() == {"door": SECRET, "light": b"on"}
        assert await lamp.state.items() == {"light": b"on"}
