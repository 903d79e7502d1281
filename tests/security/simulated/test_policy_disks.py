"""What a node may not read leaves its disk, is lost nowhere, and comes back with the right to read it."""

import asyncio

import pytest

from tests.support.directed import directed, knows
from zmesh.state.protocol.anti_entropy.machine import AntiEntropy
from zmesh.state.protocol.crdt import SHARDS
from zmesh.state.weak.access_check import HAND_OVER_S
from zmesh.testing.storage.raft_replica import SimulatedReplicaStorage
from zmesh.testing.storage.shards import SimulatedShardsDisk

HUB = b'[hubs]\nnodes = ["hub"]\nmay.do = "everything"\n'
OPEN = b'[everyone]\nmay.do = "everything"\n'
GUEST = HUB + b'[phones]\nnodes = ["phone"]\nmay.read = ["open.>"]\nmay.write = ["drop.>"]\n'
SECRETS = [f"secret.{number}" for number in range(40)]
NEWS = [f"open.{number}" for number in range(40)]


def on_disk(node):
    disk = SimulatedShardsDisk(node.host, node.name, lambda *_: None)
    return {key for shard in disk.shards.values() for key in shard.all_keys()}


async def put(node, keys):
    for key in keys:
        await node.call(node.network.state.put, key, b"value")
    await node.call(node.network.state.flushed)


def keys_of(node):
    return node.call(node.network.state.keys)


@directed
async def test_a_restart_without_the_forbidden_values_does_not_delete_them_when_the_policy_is_undone(mesh):
    hub, phone = await mesh.node("hub"), await mesh.node("phone")
    await hub.call(hub.network.apply_policy, GUEST)
    await put(hub, SECRETS + NEWS)
    assert set(await keys_of(phone)) == set(NEWS)
    await mesh.until(lambda: on_disk(phone) == set(NEWS), 5.0, "the phone has stored what it may read")
    await phone.start()
    await hub.call(hub.network.apply_policy, OPEN)
    await mesh.until(lambda: on_disk(phone) == {*SECRETS, *NEWS}, 10.0, "the phone has stored everything")
    assert set(await keys_of(hub)) == {*SECRETS, *NEWS}


@pytest.mark.parametrize("policy", [HUB, GUEST], ids=["no rights", "some rights"])
@directed
async def test_a_former_holder_hands_over_what_only_it_has_and_then_deletes_it(mesh, policy):
    phone, hub = await mesh.node("phone"), await mesh.node("hub")
    await put(hub, NEWS[:1])
    with mesh.partition("phone"):
        await asyncio.sleep(8.0)
        await put(phone, SECRETS)
    await mesh.until(lambda: knows(hub, phone) and knows(phone, hub), 10.0, "they have met again")
    await phone.call(phone.network.apply_policy, policy)
    await mesh.until(lambda: not on_disk(phone) & set(SECRETS), 20.0, "the phone has deleted them")
    assert on_disk(hub) >= set(SECRETS)


@pytest.mark.slow
@directed
async def test_writes_of_a_node_that_has_missed_the_policy_wait_for_its_undoing_and_are_reported(mesh):
    hub, phone = await mesh.node("hub"), await mesh.node("phone")
    await put(hub, NEWS[:1])
    with mesh.partition("phone"):
        await asyncio.sleep(8.0)
        await put(phone, SECRETS)
        await hub.call(hub.network.apply_policy, GUEST, timeout_s=0.1)
    await mesh.until(lambda: phone.incidents("forbidden_state_kept"), HAND_OVER_S + 10.0, "it is reported")
    assert not on_disk(hub) & set(SECRETS)
    await hub.call(hub.network.apply_policy, OPEN)
    await mesh.until(lambda: on_disk(hub) >= set(SECRETS) and not phone.network.problems(), 10.0, "the hub has them")


@pytest.mark.slow
@directed
async def test_a_node_without_any_right_that_returns_late_deletes_its_copies(mesh):
    hub, phone = await mesh.node("hub"), await mesh.node("phone")
    await put(hub, SECRETS)
    await mesh.until(lambda: on_disk(phone) == set(SECRETS), 5.0, "the phone has copies")
    await phone.leave()
    await hub.call(hub.network.apply_policy, HUB)
    await asyncio.sleep(HAND_OVER_S + 1.0)
    await phone.start()
    await mesh.until(lambda: not on_disk(phone), 10.0, "the phone has deleted them")


@directed
async def test_a_write_that_may_not_be_read_back_outlasts_a_restart_until_a_holder_has_it(mesh):
    hub, phone = await mesh.node("hub"), await mesh.node("phone")
    await hub.call(hub.network.apply_policy, GUEST)
    for total in (1, 2):
        with mesh.partition("phone"):
            await asyncio.sleep(6.0)
            await phone.call(phone.network.state.counter("drop.count").add, 1)
            await phone.call(phone.network.state.flushed)
            await phone.start()
            await asyncio.sleep(3.0)
            assert on_disk(phone) == {"drop.count"}
        await mesh.until(lambda: not on_disk(phone), 15.0, "the phone has deleted it")
        assert await hub.call(hub.network.state.counter("drop.count").value) == total
        await phone.start()


def test_an_observer_leaves_a_home_that_may_no_longer_store_everything():
    keepers = {"old", "hub"}
    machine = AntiEntropy("phone", "phone~1", may_forward=keepers.__contains__)
    machine.place(0.0, 1, [("old", "hub")] * SHARDS)
    machine.connected(0.0, "old")
    machine.observe(0)
    machine.connected(0.0, "hub")
    assert machine.copies[0].home == "old"
    keepers.remove("old")
    machine.handle_timeout(0.0)
    assert machine.copies[0].home == "hub"


@directed
async def test_the_only_voter_keeps_the_strong_store_until_another_has_it_and_can_become_a_member_again(mesh):
    phone, hub = await mesh.node("phone"), await mesh.node("hub")
    await phone.call(phone.network.state.strong("safe").put, b"gold")
    await hub.leave()
    await phone.call(phone.network.apply_policy, HUB)
    await asyncio.sleep(3.0)
    assert SimulatedReplicaStorage(phone.host).exists()
    await hub.start()
    await mesh.until(lambda: not SimulatedReplicaStorage(phone.host).exists(), 20.0, "the phone has deleted its copy")
    assert await hub.call(hub.network.state.strong("safe").get) == b"gold"
    await phone.call(phone.network.apply_policy, OPEN)
    await asyncio.sleep(8.0)
    status = await hub.call(hub.network.state.strong_status)
    assert "phone" in [each.node_id for each in (*status.voters, *status.learners)]
    assert (SimulatedReplicaStorage(phone.host).exists(), phone.network.problems()) == (True, [])
