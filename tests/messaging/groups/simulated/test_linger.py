"""A node that leaves during an outage delivers its last events, or says that it has not."""

import asyncio

import pytest

from tests.messaging.groups.simulated.test_throttles import Reader, Writer
from tests.support.directed import directed
from tests.support.real_meshes import node_of
from zmesh import Capability
from zmesh.tools import node_lifecycle
from zmesh.tools.framework.terminal import StopRequest
from zmesh.tools.node_agents import Application

pytestmark = pytest.mark.parametrize("queue", [None, "savers"])
WARNING = "published events are lost"


async def script_and_subscriber(mesh, queue, **settings):
    b = await mesh.node("b")
    a = await mesh.node("a", **settings)
    reader = await Reader(0).as_function(b, queue)
    await asyncio.sleep(1)
    await Writer(a, 1).done
    await asyncio.sleep(1)
    reader.got.clear()
    return a, b, reader


@pytest.mark.parametrize("is_client", [False, True])
@pytest.mark.parametrize(("count", "idle_s"), [(1, 0), (1, 5), (60, 0), (81, 0)])
@directed
async def test_a_short_outage_loses_nothing(mesh, queue, count, idle_s, is_client, caplog):
    a, _, reader = await script_and_subscriber(mesh, queue, client=is_client)

    async def script():
        await Writer(a, count, pause_s=0.1).done
        await asyncio.sleep(idle_s)
        await a.leave()

    with mesh.partition("b"):
        running = asyncio.create_task(script())
        await asyncio.sleep(8)
    await asyncio.wait_for(running, 5)
    await asyncio.sleep(1)
    assert reader.got == list(range(count))
    assert WARNING not in caplog.text


@directed
async def test_a_long_outage_ends_with_a_warning_and_a_count(mesh, queue, caplog):
    a, _, _ = await script_and_subscriber(mesh, queue, client=True)
    counters = node_of(a.network).plane.runtime.statistics
    mesh.power_off("b")
    await Writer(a, 3).done
    await asyncio.wait_for(a.leave(), 16)
    assert f"up to 3 {WARNING}" in caplog.text
    assert caplog.text.count("left the mesh") == 1
    assert counters.lost_peer_lost == 3


@directed
async def test_an_outage_that_is_already_long_causes_no_wait(mesh, queue, caplog):
    a, _, _ = await script_and_subscriber(mesh, queue, client=True)
    mesh.power_off("b")
    await asyncio.sleep(20)
    await Writer(a, 100).done
    await asyncio.wait_for(a.leave(), 1)
    assert f"up to 100 {WARNING}" in caplog.text
    assert caplog.text.count("left the mesh") == 1


@pytest.mark.parametrize("subscriber", ["has left", "was killed", "has confirmed"])
@directed
async def test_a_subscriber_that_lacks_nothing_or_has_ended_causes_no_wait(mesh, queue, subscriber, caplog):
    a, b, _ = await script_and_subscriber(mesh, queue)
    if subscriber == "has left":
        await b.leave()
        await Writer(a, 3).done
    elif subscriber == "was killed":
        mesh.kill("b")
        await Writer(a, 3).done
    else:
        mesh.power_off("b")
        await asyncio.sleep(4)
    await asyncio.wait_for(a.leave(), 3)
    assert WARNING not in caplog.text


@directed
async def test_a_supervised_node_reports_its_loss_within_the_ten_seconds_that_docker_allows(mesh, queue, caplog):
    a, _, _ = await script_and_subscriber(mesh, queue)

    async def serve():
        async with node_lifecycle.running(a.network, Application(), StopRequest(())):
            await asyncio.sleep(1)

    await a.call(serve)
    mesh.power_off("b")
    await Writer(a, 3).done
    await asyncio.wait_for(a.leave(), 9)
    assert f"up to 3 {WARNING}" in caplog.text


@pytest.mark.parametrize("work", ["capability", "queue group"])
@directed
async def test_a_worker_that_leaves_in_an_outage_loses_no_work_that_another_could_do(mesh, queue, work):
    a, _, _ = await script_and_subscriber(mesh, queue)
    c = await mesh.node("c")
    d = await mesh.node("d")
    handled = []
    for node in (a, c):
        if work == "capability":
            await node.agent(capabilities=["pack"], handler=handled.append)
        else:
            packer = await node.agent(handler=handled.append)
            await node.call(packer.join_group, "orders", queue="packers")
    sender = await d.agent()
    mesh.power_off("b")
    await Writer(a, 3).done
    await asyncio.sleep(4)
    departure = a.leave()
    await asyncio.sleep(6)
    for _ in range(10):
        if work == "capability":
            await d.call(sender.send, Capability("pack"), b"order")
        else:
            await d.call(sender.publish, "orders", b"order")
    await departure
    await asyncio.sleep(5)
    assert len(handled) == 10
