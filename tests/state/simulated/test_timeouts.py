"""A timeout that the user has chosen ends its wait, whatever else the call waits for or repeats."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import dataclass
from itertools import count

import pytest

import zmesh
from tests.support.meshes import simulated
from zmesh import ConsistencyLevel, MinorityPartition
from zmesh.state.strong.client.store import IN_FLIGHT
from zmesh.testing import Delay, Rule

LARGE = 700_000


@zmesh.actor
@dataclass
class Chat:
    history: str = ""

    @zmesh.function
    async def say(self, text: str) -> int:
        self.history += text
        return len(self.history)


@zmesh.function(durable=True)
async def report(size: int) -> bytes:
    return bytes(size)


@asynccontextmanager
async def ending_after(seconds):
    began = asyncio.get_running_loop().time()
    async with asyncio.timeout(seconds + 0.5):
        yield
    assert asyncio.get_running_loop().time() - began > seconds - 0.5


def after_each_read(key, action):
    """Let something happen between the read and the write of ``compare_and_set``."""
    read = key.item

    async def item():
        result = await read()
        await action()
        return result

    key.item = item


def round_trips_of(mesh, seconds):
    return mesh.simulation.rules(Rule(delay=Delay.fixed(seconds / 2)))


@pytest.mark.parametrize("kind", [Chat, None])
@simulated
async def test_compare_and_set_replaces_the_large_state_of_an_actor(mesh, kind):
    node = await mesh.node("desk")
    await node.serve(Chat)
    await node.remote(Chat.say, key="ada")("x" * LARGE)
    key = node.state.strong("Chat/ada", kind)
    current = await key.get()
    other, trimmed = (Chat("y" * LARGE), Chat("x")) if kind else (current + b" ", b"{}")
    assert not await key.compare_and_set(other, trimmed)
    assert await key.compare_and_set(current, trimmed)
    assert not await key.compare_and_set(current, trimmed)
    assert await key.get() == trimmed


@simulated
async def test_compare_and_set_of_a_large_value_notices_a_write_after_its_read(mesh):
    node = await mesh.node("desk")
    await node.serve(Chat)
    await node.remote(Chat.say, key="ada")("x" * LARGE)
    key = node.state.strong("Chat/ada", Chat)
    current = await key.get()
    after_each_read(key, lambda: key.put(Chat("newer")))
    assert not await key.compare_and_set(current, Chat("trimmed"))


@simulated
async def test_compare_and_set_gives_up_while_others_keep_rewriting_an_equal_value(mesh):
    node = await mesh.node("desk")
    spaces = count(2)

    async def respell():
        await asyncio.sleep(0.1)
        await node.state.strong("limit").put(b"7" + b" " * next(spaces))

    await respell()
    key = node.state.strong("limit", int, timeout_s=1)
    after_each_read(key, respell)
    async with ending_after(1):
        with pytest.raises(MinorityPartition, match="within 1 s, because others keep rewriting") as raised:
            await key.compare_and_set(7, 8)
    assert raised.value.has_user_timeout


@simulated
async def test_write_does_not_wait_for_writes_with_longer_timeouts(mesh):
    await mesh.node("store", voter=True)
    caller = await mesh.node("caller", client=True)
    await caller.state.strong("key").put(b"")
    mesh.simulation.cut("store")
    patient = caller.state.strong("key", timeout_s=60)
    burst = asyncio.gather(*(patient.delete() for _ in range(IN_FLIGHT)), return_exceptions=True)
    await asyncio.sleep(0)
    async with ending_after(0.6):
        with pytest.raises(MinorityPartition):
            await caller.state.strong("key", timeout_s=0.6).delete()
    await burst


@pytest.mark.parametrize("level", [ConsistencyLevel.EVENTUAL, ConsistencyLevel.CAUSAL, ConsistencyLevel.QUORUM])
@simulated
async def test_first_read_of_a_client_waits_for_a_replica_only_until_its_timeout(mesh, level):
    await mesh.node("store")
    caller = await mesh.node("caller", client=True)
    mesh.simulation.cut("store")
    async with ending_after(3):
        with pytest.raises(MinorityPartition, match="no replica of this key responded within 3 s"):
            await caller.state.get("key", consistency=level, timeout_s=3)


@simulated
async def test_very_short_timeout_still_gets_the_first_copy(mesh):
    store = await mesh.node("store")
    await store.state.put("key", b"1")
    caller = await mesh.node("caller", client=True)
    assert (await caller.state.get("key", timeout_s=1e-6)).data == b"1"


@simulated
async def test_short_timeout_does_not_make_a_member_miss_a_value_on_a_slow_link(mesh):
    a = await mesh.node("a", preset="patient")
    await a.state.put("key", b"1")
    b = await mesh.node("b", preset="patient")
    with round_trips_of(mesh, 3):
        assert (await b.state.get("key", timeout_s=1)).data == b"1"


@pytest.mark.parametrize("operation", ["put", "delete"])
@simulated
async def test_both_round_trips_of_a_quorum_write_share_its_timeout(mesh, operation):
    a, *_ = [await mesh.node(name) for name in "abc"]
    await a.state.put("key", b"", consistency=ConsistencyLevel.QUORUM)
    arguments = ["key", b"1"] if operation == "put" else ["key"]
    with round_trips_of(mesh, 0.4):
        await a.state.get("key", consistency=ConsistencyLevel.QUORUM, timeout_s=0.6)
        with pytest.raises(MinorityPartition, match=r"within 0\.6 s"):
            await getattr(a.state, operation)(*arguments, consistency=ConsistencyLevel.QUORUM, timeout_s=0.6)


@pytest.mark.parametrize(("method", "size"), [("result_json", 1), ("result", LARGE)])
@simulated
async def test_wait_for_a_result_ends_if_the_store_is_lost_after_the_end_of_the_job(mesh, method, size):
    store = await mesh.node("store", voter=True)
    await store.serve(report)
    caller = await mesh.node("caller", client=True)
    job = await caller.remote(report).spawn(size)
    await job.result()
    # The first round trip shows that the job has ended, and the second one would fetch its result.
    asyncio.get_running_loop().call_later(0.5, mesh.simulation.cut, "store")
    async with ending_after(20):
        with round_trips_of(mesh, 0.4), pytest.raises(zmesh.RequestTimeout, match="could not be read within 20 s"):
            await getattr(job, method)(20)
