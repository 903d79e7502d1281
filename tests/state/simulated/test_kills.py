"""A write that has returned survives its process: in the redo log, or on another node if its own has no disk."""

from __future__ import annotations

import asyncio
import random
from dataclasses import dataclass, field

import pytest

import zmesh
from tests.support.directed import DirectedMesh, DirectedNode, directed
from zmesh.state.weak.redo_log import COMPACT_BYTES


@dataclass
class Shop:
    """Values of several kinds, as a node should have them."""

    total: int = 0
    last: int | None = None
    orders: dict[str, int] = field(default_factory=dict)

    @classmethod
    async def read(cls, state: zmesh.State) -> Shop:
        total = await state.counter("total").value()
        return cls(total, await state.key("last", int).get(), await state.map("orders").value())

    async def change(self, state: zmesh.State, chance: random.Random) -> None:
        """Make writes that are amended, replaced and removed, before, during and after commits."""
        for _ in range(chance.randint(1, 30)):
            await asyncio.sleep(chance.choice([0, 0, 0.002, 0.03]))
            number = chance.randrange(1000)
            order = str(number % 3)
            match chance.randrange(5):
                case 0:
                    await state.counter("total").add(number)
                    self.total += number
                case 1:
                    await state.key("last", int).put(number)
                    self.last = number
                case 2:
                    await state.key("last", int).delete()
                    self.last = None
                case 3:
                    await state.map("orders").set(order, number)
                    self.orders[order] = number
                case 4:
                    await state.map("orders").discard(order)
                    self.orders.pop(order, None)


def shop_at(node: DirectedNode) -> asyncio.Future:
    return node.call(Shop.read, node.network.state)


def logged_bytes(node: DirectedNode) -> int:
    return sum(len(content) for name, content in node.host.disk.snapshot().items() if "redo" in name)


@pytest.mark.parametrize("trouble", ["none", "commits fail", "the replica is down"])
@directed
async def test_returned_writes_survive_kills(mesh: DirectedMesh, trouble: str) -> None:
    chance = random.Random(trouble)
    replica = await mesh.node("replica")
    writer = await mesh.node("writer")
    shop = Shop()
    await writer.call(shop.change, writer.network.state, chance)
    if trouble == "the replica is down":
        # After a restart, the writer then takes a fresh replica id.
        await asyncio.sleep(1)
        mesh.kill("replica")

    for _ in range(8):
        if trouble == "commits fail":
            writer.host.disk.conditions.sync_error = 1.0
        await writer.call(shop.change, writer.network.state, chance)
        writer.host.kill()
        writer.host.disk.conditions.sync_error = 0.0
        for _ in range(chance.randint(1, 2)):
            await writer.start()
        assert await shop_at(writer) == shop

    await replica.start()
    await asyncio.sleep(5)
    assert await shop_at(replica) == shop
    assert logged_bytes(writer) == 0
    assert not writer.incidents("disk_set_back")


@directed
async def test_copies_agree_after_power_cuts_which_spare_flushed_writes(mesh: DirectedMesh) -> None:
    chance = random.Random(1)
    replica = await mesh.node("replica")
    writer = await mesh.node("writer")
    for number in range(8):
        await writer.call(writer.network.state.key("flushed", int).put, number)
        await writer.call(writer.network.state.flushed)
        await writer.call(Shop().change, writer.network.state, chance)
        writer.host.power_off()
        await writer.start()
        assert await writer.call(writer.network.state.key("flushed", int).get) == number
    await asyncio.sleep(10)
    assert await shop_at(replica) == await shop_at(writer)


@directed
async def test_replayed_value_keeps_its_ttl(mesh: DirectedMesh) -> None:
    node = await mesh.node("a")
    await node.call(node.network.state.register("mode").set, "eco", ttl_s=10)
    await node.start()
    assert await node.call(node.network.state.register("mode").value) == "eco"
    await asyncio.sleep(10)
    assert await node.call(node.network.state.register("mode").value) is None


@directed
async def test_full_disk_fails_writes_until_there_is_room(mesh: DirectedMesh) -> None:
    chance = random.Random(1)
    node = await mesh.node("a")
    shop = Shop()
    for _ in range(2):
        state = node.network.state
        await node.call(shop.change, state, chance)
        node.host.disk.conditions.capacity_bytes = 0
        await asyncio.sleep(1)
        writes = [(state.counter("total").add, 1), (state.key("last", int).put, -1), (state.map("orders").set, "0", -1)]
        for write in writes:
            with pytest.raises(zmesh.JournalError, match=r"was not written \(the disk is full"):
                await node.call(*write)
        assert await shop_at(node) == shop

        node.host.disk.conditions.capacity_bytes = None
        await node.call(shop.change, state, chance)
        await node.start()
        assert await shop_at(node) == shop


@directed
async def test_log_leaves_room_for_its_commit(mesh: DirectedMesh) -> None:
    node = await mesh.node("a")
    node.host.disk.conditions.capacity_bytes = 3_000_000

    async def fill() -> None:
        for number in range(100):
            await node.network.state.map("photos").set(str(number), bytes(100_000))

    with pytest.raises(zmesh.JournalError):
        await node.call(fill)
    await node.call(node.network.state.flushed)


@pytest.mark.parametrize("capacity_bytes", [None, 12_000_000])
@directed
async def test_loop_of_large_values_keeps_the_log_small(mesh: DirectedMesh, capacity_bytes: int | None) -> None:
    node = await mesh.node("a")
    node.host.disk.conditions.capacity_bytes = capacity_bytes
    await node.call(node.network.state.put, "frame", b"first")
    await node.call(node.network.state.flushed)

    async def overwrite() -> int:
        await node.network.state.counter("frames").add()
        for number in range(30):
            await node.network.state.put("frame", bytes([number]) * 500_000)
            await node.network.state.register("preview").set(bytes([number]) * 500_000)
        return logged_bytes(node)

    assert await node.call(overwrite) < COMPACT_BYTES + 1_000_000
    await node.start()
    state = node.network.state
    assert [sibling.data[0] for sibling in await node.call(state.siblings, "frame")] == [29]
    assert (await node.call(state.register("preview").value))[0] == 29
    assert await node.call(state.counter("frames").value) == 1


@pytest.mark.parametrize("has_server_left", [False, True])
@directed
async def test_node_without_a_disk_hands_its_writes_over(mesh: DirectedMesh, caplog, has_server_left: bool) -> None:
    server = await mesh.node("server")
    client = await mesh.node("client", client=True)
    shop = Shop()
    await client.call(shop.change, client.network.state, random.Random(0))
    if has_server_left:
        await client.call(client.network.state.flushed)
        await server.leave()
    await client.leave()
    await server.start()
    assert await shop_at(server) == shop
    assert "state_writes_lost" not in caplog.text


@pytest.mark.parametrize("absence", ["left", "killed", "cut off"])
@directed
async def test_node_without_a_disk_reports_the_writes_that_it_loses(mesh: DirectedMesh, caplog, absence: str) -> None:
    server = await mesh.node("server")
    client = await mesh.node("client", client=True)
    orders = client.network.state.map("orders")
    await client.call(orders.set, "stored", 1)
    await client.call(orders.value)
    await client.call(client.network.state.flushed)
    if absence == "left":
        await server.leave()
    elif absence == "killed":
        mesh.kill("server")
    else:
        mesh.cut("server")

    await client.call(orders.set, "first", 1)
    await client.call(orders.set, "second", 1)
    await client.call(orders.discard, "stored")
    await client.leave()
    (line,) = [line for line in caplog.messages if "state_writes_lost" in line]
    assert "its last writes to shared state (3)" in line
