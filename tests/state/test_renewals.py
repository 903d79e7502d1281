"""When a node renews its leases, and what becomes of renewals that are not answered, on the virtual clock."""

import asyncio

import pytest

from tests.support.directed import directed
from zmesh.base.incidents import IncidentLog
from zmesh.errors import MinorityPartition, NotJoined
from zmesh.node.network import node_of
from zmesh.state.protocol.kv_codec import RenewLeases
from zmesh.state.protocol.lease_clocks import HeldLease
from zmesh.state.strong.client.held_leases import HeldLeases
from zmesh.state.strong.client.requests import GroupRequests

pytestmark = pytest.mark.computes


async def renew_for_15_s(latency_s, name="the lock", *, is_queued=False):
    """Hold a lease of 12 s. Returns the times of its renewals and of its loss, and the measured latency."""
    clock = asyncio.get_running_loop().time
    began = clock()
    sent = []
    lost = []

    async def renew(leases, _timeout_s):
        sent.append(clock() - began)
        await asyncio.sleep(latency_s)
        return leases

    held = HeldLeases(clock, renew, None, IncidentLog(lambda _incident: None))
    lease = HeldLease(1, 12.0, began)
    lease.is_queued = is_queued
    held.hold(lease, lambda: lost.append(clock() - began))
    if name:
        held.name(1, name)
    await asyncio.sleep(15.0)
    held.stop_renewing(1)
    await held.close()
    return sent, lost, held.renewal_s


@pytest.mark.parametrize(("latency_s", "times"), [(0.0, [4, 8, 12]), (1.0, [4, 7, 10, 13])])
@directed
async def test_a_renewal_is_sent_earlier_by_the_time_that_the_last_one_took(mesh, latency_s, times):
    sent, lost, measured_s = await renew_for_15_s(latency_s)
    assert sent == pytest.approx(times, abs=0.25)
    assert lost == []
    assert measured_s == pytest.approx(latency_s, abs=0.01)


@pytest.mark.parametrize(("name", "lost_at"), [("the lock", 12.0), ("", 13.0)])
@directed
async def test_unanswered_renewals_overlap_and_only_a_candidate_waits_beyond_its_lease(mesh, name, lost_at):
    sent, lost, _ = await renew_for_15_s(100.0, name)
    assert sent[:3] == pytest.approx([4, 7, 10], abs=0.25)
    assert lost == pytest.approx([lost_at], abs=0.1)


@pytest.mark.parametrize(("is_queued", "times"), [(False, [4, 7, 10, 13]), (True, [4, 7, 12])])
@directed
async def test_renewals_of_a_waiter_stop_overlapping_once_the_store_is_known_to_be_slow(mesh, is_queued, times):
    sent, lost, _ = await renew_for_15_s(5.0, "", is_queued=is_queued)
    assert sent == pytest.approx(times, abs=0.25)
    assert lost == []


@directed
async def test_a_renewal_is_not_repeated_to_a_member_that_has_yet_to_answer(mesh):
    loop = asyncio.get_running_loop()
    sent = []
    requests = GroupRequests(loop, loop.time, lambda node_id, _: sent.append(node_id), lambda: ["a", "b"], lambda _: ())
    with pytest.raises(MinorityPartition):
        await requests.ask(lambda request_id: RenewLeases(request_id, [1]), 10.0)
    assert sorted(sent) == ["a", "b"]


@directed
async def test_a_renewal_is_repeated_when_its_member_is_lost_and_fails_when_the_node_leaves(mesh):
    loop = asyncio.get_running_loop()
    sent = []
    requests = GroupRequests(loop, loop.time, lambda node_id, _: sent.append(node_id), lambda: ["b"], lambda _: ())
    renewal = asyncio.create_task(requests.ask(lambda request_id: RenewLeases(request_id, [1]), 10.0))
    for lost, count in [("a", 1), ("c", 1), ("b", 2)]:
        await asyncio.sleep(0.1)
        requests.node_lost(lost)
        await asyncio.sleep(0.1)
        assert len(sent) == count
    requests.close(NotJoined("this node has left"))
    with pytest.raises(NotJoined):
        await asyncio.wait_for(renewal, 0.1)


@directed
async def test_a_waiter_with_overdue_renewals_keeps_its_place_and_holds_the_lock_only_after_an_answer(mesh):
    node = await mesh.node("a")
    first = await node.call(node.coordinator.lock, "door", ttl_s=60.0)
    await node.call(first.__aenter__)
    store = await node.call(lambda: node_of(node.network).state_host.strong.client)
    is_answering = False

    async def renew(leases, timeout_s):
        renewed = await store.renew(leases, timeout_s)
        while not is_answering:  # noqa: ASYNC110  # The test runs on another loop.
            await asyncio.sleep(0.1)
        return renewed

    store.held_leases.renew_all = renew
    second = await node.call(node.coordinator.lock, "door", ttl_s=3.0)
    entering = node.call(second.__aenter__)
    await asyncio.sleep(5.0)
    await node.call(first.__aexit__, None, None, None)
    await asyncio.sleep(1.0)
    assert not entering.done()
    is_answering = True
    await entering
    assert second.fencing_token == first.fencing_token + 1


@directed
async def test_more_leases_than_fit_into_one_message_are_renewed(mesh):
    await mesh.node("a")
    script = await mesh.node("script", client=True)
    store = await script.call(lambda: node_of(script.network).state_host.strong.client)
    first, last = [(await script.call(store.grant, 10.0, 10.0, lambda: None)).lease_id for _ in range(2)]
    assert await script.call(store.renew, [first, *range(100, 10_000), last], 5.0) == [first, last]


@directed
async def test_many_waiters_are_renewed_without_being_polled_and_a_new_holder_is_polled_at_once(mesh):
    clock = asyncio.get_running_loop().time
    renewed = []
    polls = []

    class CountingLease(HeldLease):
        @property
        def renew_at(self):
            polls.append(self.lease_id)
            return super().renew_at

    async def renew(numbers, _timeout_s):
        renewed.extend(numbers)
        return numbers

    held = HeldLeases(clock, renew, None, IncidentLog(lambda _incident: None))
    leases = [CountingLease(number, 12.0, clock()) for number in range(200)]
    for lease in leases:
        held.hold(lease, lambda: None)
        lease.is_queued = True
    await asyncio.sleep(4.5)
    assert renewed == list(range(200))
    held.hold(HeldLease(200, 12.0, clock()), lambda: None)  # The next tick defers the waiters again.
    await asyncio.sleep(0.1)
    leases[0].is_queued = False
    held.rely_on(leases[0], 3.0)
    await asyncio.sleep(3.0)
    assert renewed[200:] == [0, 0, 0]
    assert polls.count(1) < 20
    await held.close()


@directed
async def test_burst_of_locks_keeps_its_order_and_has_few_leases_at_once(mesh):
    node = await mesh.node("a")
    store = await node.call(lambda: node_of(node.network).state_host.strong.client)
    lease_counts = []

    async def take(number):
        async with node.coordinator.lock(str(number)) as lock:
            lease_counts.append(len(store.held_leases))
            return lock.fencing_token

    await node.call(take, 0)
    tokens = await node.call(lambda: asyncio.gather(*map(take, range(600))))
    assert tokens == sorted(tokens)
    assert max(lease_counts) < 400


@directed
async def test_whole_burst_of_locks_fails_soon_in_a_partition(mesh):
    await mesh.node("a")
    script = await mesh.node("script", client=True)

    async def take(number):
        async with script.coordinator.lock(str(number)):
            pass

    await script.call(take, 0)
    with mesh.partition("a"):
        began_at = mesh.now
        errors = await script.call(lambda: asyncio.gather(*map(take, range(600)), return_exceptions=True))
        assert all(isinstance(error, MinorityPartition) for error in errors)
        assert mesh.now - began_at < 12


@pytest.mark.parametrize(("ttl_s", "stall_s"), [(1.0, 2.0), (3.0, 4.0)])
@directed
async def test_a_stall_while_joining_the_queue_does_not_lengthen_the_lease(mesh, ttl_s, stall_s):
    hub = await mesh.node("hub")
    holder = await mesh.node("holder", voter=False)
    await holder.call(holder.network.state.strong("key").put, b"")
    lock = await holder.call(holder.coordinator.lock, "door", ttl_s=ttl_s)
    acquiring = holder.call(lock.__aenter__)
    await asyncio.sleep(0.001)
    with mesh.paused("holder"):
        await asyncio.sleep(stall_s)
    await acquiring
    with mesh.paused("holder"):
        successor = await hub.call(hub.coordinator.lock, "door", timeout_s=ttl_s + 1)
        await hub.call(successor.__aenter__)
    assert successor.fencing_token > lock.fencing_token
