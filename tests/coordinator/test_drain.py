"""What a drain waits for, who may ask for one, and what counts as a partition, on the virtual clock."""

import asyncio

import pytest

import zmesh
from tests.support.directed import directed
from zmesh.coordinator.drain import ANSWER_S

pytestmark = pytest.mark.computes

POLICY = b"""
[administrators]
nodes = ["a"]
may.do = "everything"

[others]
nodes = ["b"]
may.subscribe-to = ["news"]
"""


def status_of(node):
    return next(info.status for info in node.network.registry.nodes() if info.node_id == node.name)


@directed
async def test_only_an_administrator_drains_another_node_or_ends_that(mesh):
    a, b = await mesh.node("a"), await mesh.node("b")
    await a.call(a.network.apply_policy, POLICY)
    with pytest.raises(zmesh.Refused, match="does not allow b"):
        await b.call(b.network.drain, 1.0, node_id="a")
    assert status_of(a) is zmesh.NodeStatus.ACTIVE
    await a.call(a.network.set_maintenance, True)
    with pytest.raises(zmesh.Refused, match="does not allow b"):
        await b.call(b.network.end_maintenance, "a")
    assert not await a.call(a.network.drain, 1.0, node_id="b")
    assert status_of(a) is status_of(b) is zmesh.NodeStatus.MAINTENANCE
    await a.call(a.network.end_maintenance, "b")
    assert status_of(b) is zmesh.NodeStatus.ACTIVE


@pytest.mark.parametrize("kind", zmesh.Unfinished.__struct_fields__)
def test_any_kind_of_unfinished_work_is_unfinished(kind):
    assert zmesh.Unfinished(**dict.fromkeys(zmesh.Unfinished.__struct_fields__, 0) | {kind: 1})


@directed
async def test_draining_another_node_returns_what_is_left_there_after_the_timeout(mesh):
    a, b = await mesh.node("a"), await mesh.node("b")
    agent = await b.agent(9)
    await b.call(agent.send, 9, b"unread")
    began = mesh.now
    left = await a.call(a.network.drain, ANSWER_S + 1.0, node_id="b")
    assert left == zmesh.Unfinished(handlers=0, queued=1, unacknowledged=0)
    assert ANSWER_S + 1.0 <= mesh.now - began < ANSWER_S + 1.2


@directed
async def test_draining_a_node_that_does_not_answer_says_that_it_may_still_happen(mesh):
    a, b = await mesh.node("a"), await mesh.node("b")
    with mesh.paused("b"), pytest.raises(zmesh.RequestTimeout, match="'zmesh drain b --end' puts it back"):
        await a.call(a.network.drain, 0.1, node_id="b")
    await mesh.until(lambda: status_of(b) is zmesh.NodeStatus.MAINTENANCE, 1.0)


async def send_to_a_paused_node(mesh):
    a, b = await mesh.node("a"), await mesh.node("b")
    seven, heard = await a.agent(7), []
    await b.agent(9, handler=heard.append)
    await a.call(a.network.registry.wait_for_agent, 9)
    await a.call(seven.request, 9)
    mesh.pause("b")
    return a, await a.call(seven.send, 9, b"last")


@directed
async def test_a_drain_waits_until_peers_have_what_was_sent(mesh):
    a, _ = await send_to_a_paused_node(mesh)
    await mesh.node("c")  # which has all that was sent to it
    await a.call(a.network.ping, "c")
    left = await a.call(a.network.drain, 1.5)
    assert (bool(left), left.unacknowledged) == (True, 1)
    mesh.resume("b")
    assert not await a.call(a.network.drain, 1.0)


@directed
async def test_a_drain_does_not_wait_for_a_peer_that_cannot_be_reached(mesh):
    a, _ = await send_to_a_paused_node(mesh)
    mesh.kill("b")
    began = mesh.now
    assert not await a.call(a.network.drain, 5.0)
    assert mesh.now - began < 2.0


@directed
async def test_a_node_that_leaves_waits_until_peers_have_what_was_sent(mesh):
    a, receipt = await send_to_a_paused_node(mesh)
    leaving = a.leave()
    await asyncio.sleep(1.0)
    mesh.resume("b")
    await leaving
    assert receipt.is_delivered


@directed
async def test_a_client_that_falls_silent_is_no_partition_and_a_node_is(mesh):
    a, _ = await mesh.node("a"), await mesh.node("client", client=True)
    mesh.power_off("client")
    await asyncio.sleep(4.0)
    assert a.coordinator.status().is_whole
    b = await mesh.node("b")
    cut_ms = a.host.wall_ms
    with mesh.partition("b"):
        await mesh.until(lambda: a.coordinator.status().missing, 4.0)
        status = a.coordinator.status()
        assert ([node.node_id for node in status.missing], status.since_ms) == (["b"], pytest.approx(cut_ms, abs=500))
    await mesh.until(lambda: a.coordinator.status().is_whole and b.coordinator.status().is_whole, 10.0)
    assert a.coordinator.status().since_ms > cut_ms + 1000


@directed
async def test_a_partition_is_as_old_as_the_first_silence_in_it(mesh):
    a, _, _, _ = [await mesh.node(name) for name in "abcd"]
    cut_ms = a.host.wall_ms
    mesh.power_off("b")
    await asyncio.sleep(3.0)
    assert a.coordinator.status().is_whole, "one machine has lost its power"
    mesh.power_off("c")
    await mesh.until(lambda: a.coordinator.status().missing, 4.0)
    assert a.coordinator.status().since_ms == pytest.approx(cut_ms, abs=500)
