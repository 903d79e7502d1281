"""The state of keyed agents and actors in chunks, and the collection of unused chunks, in the simulator."""

import asyncio
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace

import pytest

import zmesh
from tests.security.simulated.test_policy_changes import pair, phone_may
from tests.support.directed import directed, hub_of
from tests.support.jobs import IMAGE, MIB, chunk_keys, first_chunk, keep, store_of
from tests.support.meshes import simulated
from zmesh.coordinator.keyed.table import slot_of
from zmesh.security.crypto.sealing import MAGIC
from zmesh.state.large_values import collect_chunks
from zmesh.state.protocol.chunks import ChunkReference
from zmesh.state.protocol.kv_store import Delete, Get, Put, Range, Txn
from zmesh.testing import Delay, Rule

pytestmark = pytest.mark.computes
OTHER = IMAGE[::-1]


@zmesh.actor(idle_s=5)
@dataclass
class Frame:
    image: bytes = b""

    @zmesh.function
    async def swap(self, image: bytes) -> bytes:
        previous = self.image
        self.image = image
        return previous


async def state_on(node):
    """The state of the keyed agent "album/cats"."""
    states = []

    def make(_key, state):
        states.append(state)
        return SimpleNamespace(handle=lambda _: None)

    await (await node.coordinator.keyed("album", make)).request("cats", b"")
    return states[0]


@simulated
async def test_an_actor_reloads_a_state_of_16_mib_and_frees_it(mesh):
    node = await mesh.node("host")
    await node.serve(Frame)
    swap = node.remote(Frame.swap, key="hall")
    data = (IMAGE * 16)[: 16 * MIB]
    await swap(data)
    await asyncio.sleep(20)
    assert await swap(b"small") == data
    assert await chunk_keys(node) == []


@simulated
async def test_a_large_state_is_compared_replaced_and_deleted(mesh):
    node = await mesh.node("host")
    state = await state_on(node)
    await state.put(IMAGE[: MIB // 2])
    assert await chunk_keys(node) == []
    await state.put(IMAGE)
    assert not await state.compare_and_set(OTHER, b"")
    assert await state.compare_and_set(IMAGE, OTHER)
    assert (await state.get(), len(await chunk_keys(node))) == (OTHER, 4)
    assert await state.delete()
    assert not await state.compare_and_set(OTHER, IMAGE)
    with pytest.raises(zmesh.MessageTooLarge, match=r"'album/cats'.* 16 MiB"):
        await state.put(bytes(17 * MIB))
    assert await chunk_keys(node) == []


@simulated
async def test_every_kind_of_reader_gets_whole_values_during_overwrites(mesh):
    host = await mesh.node("host")
    state = await state_on(host)
    shared = (await mesh.node("reader", client=True)).state
    revision = await state.put(IMAGE)
    replaced = (await store_of(host).items(state.key, 5.0))[0][0]

    async def overwrite():
        for value in [OTHER, IMAGE] * 4 + [OTHER]:
            await state.put(value)

    async def watched(since=None):
        async with aclosing(shared.strong(state.key).watch(since)) as values:
            return await anext(values)

    _, items, found, *values = await asyncio.gather(
        overwrite(),
        shared.strong_items("album/"),
        shared.get(state.key, consistency=zmesh.ConsistencyLevel.STRONG),
        shared.strong(state.key).get(),
        watched(),
    )
    assert {items[state.key], found.data, *values} <= {IMAGE, OTHER}
    assert await store_of(host).load(replaced, 5.0) is None
    assert await watched(revision) == OTHER


@simulated
async def test_a_reader_that_every_overwrite_overtakes_ends_at_its_timeout(mesh):
    state = await state_on(await mesh.node("host"))
    shared = (await mesh.node("reader", client=True)).state
    await state.put(IMAGE * 2)
    assert await shared.strong(state.key).get() == IMAGE * 2
    with mesh.simulation.rules(Rule(delay=Delay.fixed(0.1))):
        reading = asyncio.ensure_future(shared.strong(state.key, timeout_s=2).get())
        while not reading.done():
            await state.put(IMAGE * 2)
            await asyncio.sleep(0.5)
    with pytest.raises(zmesh.MinorityPartition, match="changes faster than it can be read"):
        await reading


@simulated
async def test_a_fence_that_is_lost_during_the_upload_keeps_the_old_state(mesh):
    node = await mesh.node("host")
    state = await state_on(node)
    await state.put(b"old")
    async with node.coordinator.lock("editor") as lock:
        writing = asyncio.ensure_future(state.put(IMAGE * 8, fence=lock.fence))
        await first_chunk(node, "~job/~state/")
    with pytest.raises(zmesh.LockLost):
        await writing
    assert (await state.get(), await chunk_keys(node)) == (b"old", [])


@simulated
async def test_an_upload_that_is_collected_as_abandoned_starts_again(mesh):
    node = await mesh.node("host")
    state = await state_on(node)
    store = store_of(node)
    writing = asyncio.ensure_future(state.put(IMAGE * 8))
    await first_chunk(node, "~job/~state/")
    assert await collect_chunks(store, "album/") == {state.key}
    (manifest,), _ = await store.items("~job/album/state/", 5.0)
    await store.transact(Txn((), (Put(manifest.key, manifest.value),)), 5.0)  # This ends its grace period.
    assert await collect_chunks(store, "album/") == set()
    await writing
    assert (await state.get(), len(await chunk_keys(node))) == (IMAGE * 8, 18)


@partial(directed, longest_s=1000)
async def test_the_uploads_of_a_crashed_node_and_an_expired_state_are_collected(mesh):
    hub = await hub_of(mesh)
    node = await mesh.node("doomed")
    state = await node.call(state_on, node.network)
    node.call(state.put, IMAGE * 8)
    node.call(lambda: node.network.remote(keep).spawn(IMAGE * 8))
    for prefix in "~job/~state/", "~job/keep/":
        await hub.call(first_chunk, hub.network, prefix)
    mesh.kill("doomed")
    await asyncio.sleep(30)
    orphans = await hub.call(chunk_keys, hub.network)
    state = await hub.call(state_on, hub.network)
    assert await hub.call(state.get) is None
    await hub.call(state.put, IMAGE, ttl_s=5)
    assert len(await hub.call(chunk_keys, hub.network)) == len(orphans) + 4
    await asyncio.sleep(900)
    await hub.call(hub.network.serve, keep)
    await asyncio.sleep(5)
    assert await hub.call(chunk_keys, hub.network) == []


@simulated
async def test_a_host_needs_no_new_permission_and_a_caller_gets_no_chunk(mesh):
    rights = 'may.offer = ["album"]', 'may.lock = ["album"]', 'may.read = ["album/*"]', 'may.write = ["album/*"]'
    hub, phone = await pair(mesh, phone_may('may.ask = [">"]', *rights))
    state = await state_on(phone)
    for value in IMAGE, OTHER:
        await state.put(value)
    assert (await state.get(), len(await chunk_keys(hub))) == (OTHER, 4)
    await hub.serve(Frame)
    await hub.remote(Frame.swap, key="hall")(IMAGE)
    key = next(key for key in await chunk_keys(hub) if "/1/Frame/" in key)
    for operation in Get(key), Put(key, b""), Delete(key), *(Range(key[:end]) for end in range(len(key) + 1)):
        with pytest.raises(zmesh.Refused):
            await store_of(phone).execute(Txn((), (operation,)), 5.0)


@simulated
async def test_a_state_that_must_be_sealed_is_refused_before_any_chunk_is_stored(mesh):
    hub, _ = await pair(mesh, b'must-be-sealed = ["album/>"]\n' + phone_may('may.ask = ["album"]'))
    state = await state_on(hub)
    with pytest.raises(zmesh.Refused, match="sealed"):
        await state.put(IMAGE)
    sealed = MAGIC + IMAGE  # A simulated node has no keys, and voters check only the mark.
    await state.put(sealed)
    assert await state.get() == sealed
    assert sealed.startswith(await first_chunk(hub, "~job/~state/"))


@simulated
async def test_the_stored_placeholder_of_large_states_is_no_host(mesh):
    node = await mesh.node("host")
    placeholder = zmesh.pack(["~large-states 0", -1, True, 1e9, 0.0, False, False])
    await store_of(node).transact(Txn((), (Put("~work/album/node/~large-states", placeholder),)), 5.0)
    state = await asyncio.wait_for(state_on(node), 5.0)
    await state.put(IMAGE)
    assert await state.get() == IMAGE


@simulated
async def test_the_slots_of_a_stored_host_with_further_elements_are_taken_over(mesh):
    node = await mesh.node("host")
    store = store_of(node)
    lease = await store.grant(60.0, 5.0, lambda: None)
    entry = zmesh.pack(["gone 1", 7, False, 0.6, 0.6, True, True])
    writes = (
        Put("~work/album/node/gone 1/0", entry, lease.lease_id),
        Put(f"~work/album/slot/{slot_of(b'cats')}", b"7", lease.lease_id),
    )
    await store.transact(Txn((), writes), 5.0)
    album = await node.coordinator.keyed("album", lambda _key, _state: SimpleNamespace(handle=lambda _: b"served"))
    assert album.node_of("cats") == "gone"
    await store.revoke(lease.lease_id, 5.0)
    await album.request("cats", b"")
    assert album.node_of("cats") == "host"


@pytest.mark.parametrize("damage", [Delete, partial(Put, value=b"other")])
@simulated
async def test_a_state_with_a_damaged_chunk_cannot_be_read_until_it_is_replaced(mesh, damage):
    node = await mesh.node("host")
    state = await state_on(node)
    await state.put(MAGIC + IMAGE)
    await node.serve(Frame)
    swap = node.remote(Frame.swap, key="hall")
    await swap(IMAGE)
    await store_of(node).transact(Txn((), tuple(damage(key) for key in await chunk_keys(node) if "/1/" in key)), 5.0)
    await asyncio.sleep(20)
    for read in (
        state.get(),
        node.state.strong_items("album/"),
        node.state.get(state.key, consistency=zmesh.ConsistencyLevel.STRONG),
        anext(node.state.strong(state.key).watch()),
    ):
        with pytest.raises(zmesh.JournalError, match="'album/cats' are missing or damaged"):
            await read
    with pytest.raises(zmesh.HandlerFailed, match="'Frame/hall' are missing or damaged"):
        await swap(b"")
    await state.put(OTHER)
    assert await state.get() == OTHER


@simulated
async def test_a_state_that_only_ends_like_a_reference_is_an_ordinary_value(mesh):
    state = await state_on(await mesh.node("host"))
    value = b"quoted: " + ChunkReference(bytes(8), 2, bytes(32)).encode()
    await state.put(value)
    assert await state.get() == value
