"""``Registry.backlogs`` counts the durable work for each capability, wherever its senders store it."""

import asyncio
from unittest import mock

import pytest

import zmesh
from tests.support.directed import DirectedNode, directed
from tests.support.real_meshes import node_of
from zmesh.messaging.durable.outbox.sender import FRONT_SPANS
from zmesh.messaging.durable.siblings import summary
from zmesh.testing.environment.machine import SimulatedMachine

POLICY = b"""
[administrators]
nodes = ["sender"]
may.do = "everything"

[users]
nodes = ["user"]
may.ask = ["embed"]

[workers]
nodes = ["worker"]
may.offer = ["index"]
"""


def send(node, capability, count):
    def sends():
        to = zmesh.Capability(capability)
        return asyncio.gather(*(node.network.send(to, b"task", durable=True) for _ in range(count)))

    return node.call(sends)


async def counts(node, capability=None):
    backlogs = await node.call(node.network.registry.backlogs, capability)
    return {backlog.capability: (backlog.messages, backlog.workers) for backlog in backlogs}


async def expect(node, expected):
    for _ in range(60):
        if await counts(node) == expected:
            return
        await asyncio.sleep(0.25)
    assert await counts(node) == expected


@pytest.mark.parametrize("count", [1, 300])
@directed
async def test_backlogs_add_up_the_running_senders_until_the_work_is_finished(mesh, count):
    a, b, observer = [await mesh.node(name) for name in ("a", "b", "observer")]
    assert await counts(observer) == {}
    await send(a, "embed", count)
    began = mesh.now
    await asyncio.sleep(5.0)
    await send(b, "embed", 2)
    await send(b, "index", 3)
    await expect(observer, {"embed": (count + 2, 0), "index": (3, 0)})
    assert await counts(a, "index") == {"index": (3, 0)}
    embed, _ = await observer.call(observer.network.registry.backlogs)
    assert embed.oldest_s == pytest.approx(mesh.now - began, abs=0.5)

    may_finish = await observer.call(asyncio.Event)

    async def embed_one(_message):
        await may_finish.wait()

    await observer.agent(9, ["embed"], handler=embed_one)
    await asyncio.sleep(2.0)
    assert await counts(observer) == {"embed": (count + 2, 1), "index": (3, 0)}
    await observer.call(may_finish.set)
    await expect(observer, {"index": (3, 0)})


@pytest.mark.parametrize("name", [None, "desk/script"])
@pytest.mark.parametrize("is_killed", [False, True])
@directed
async def test_stopped_sender_counts_once_while_its_machine_runs(mesh, name, is_killed):
    desk = SimulatedMachine(mesh, "desk")
    for _ in range(2):
        await DirectedNode(mesh, "").start_on(desk)
    observer = await DirectedNode(mesh, "").start_on(SimulatedMachine(mesh, "observer"))
    total = 0
    for batch in (10, 75, 1):
        script = await DirectedNode(mesh, "").start_on(desk, name)
        for _ in range(4):
            await send(script, "embed", batch)
        total += 4 * batch
        await expect(observer, {"embed": (total, 0)})
        if not is_killed:
            await script.leave()
        script.host.kill()
        await asyncio.sleep(8.0)
        assert await counts(observer) == {"embed": (total, 0)}
    # The work is delivered either by a revival, or by the script's next run.
    if name is not None:
        await DirectedNode(mesh, "").start_on(desk, name)
    await observer.agent(9, ["embed"], handler=lambda _message: None)
    await expect(observer, {})


@directed
async def test_only_nodes_with_work_are_asked_and_silent_ones_are_named(mesh):
    sender, _, observer = [await mesh.node(name) for name in ("sender", "idle", "observer")]
    await send(sender, "x" * 300, 1)
    await expect(observer, {"x" * 256: (1, 0)})
    assert [record.node_id for record in observer.network.registry.records_up() if record.stores_work] == ["sender"]
    with mesh.paused("idle"):
        began = mesh.now
        assert await counts(observer)
        assert mesh.now - began < 0.1
    unreached = []
    with mesh.paused("sender"):
        assert await observer.call(observer.network.registry.backlogs, None, 0.2, on_unreached=unreached.append) == []
    assert [node.node_id for node in unreached] == ["sender"]
    with pytest.raises(zmesh.UsageError, match="by its name"):
        await counts(observer, zmesh.Capability("embed"))


@directed
async def test_policy_hides_the_backlogs_of_other_capabilities(mesh):
    sender, user, worker = [await mesh.node(name) for name in ("sender", "user", "worker")]
    await sender.call(sender.network.apply_policy, POLICY)
    for capability in ("embed", "index", "payroll"):
        await send(sender, capability, 1)
    await expect(user, {"embed": (1, 0)})
    await expect(worker, {"index": (1, 0)})
    assert len(await counts(sender)) == 3


@directed
async def test_counting_a_stopped_senders_backlog_reads_few_of_its_rows(mesh):
    desk = SimulatedMachine(mesh, "desk")
    observer = await DirectedNode(mesh, "").start_on(desk)
    for _ in range(2):
        script = await DirectedNode(mesh, "").start_on(desk)
        await send(script, "embed", 4000)
        await script.leave()
        script.host.kill()
    # The spy only counts, and the real function still runs.
    with mock.patch.object(summary, "unpack_head", wraps=summary.unpack_head) as read_row:
        work = node_of(observer.network).home.machine.summarize_journal(script.name).work
    assert sum(count for _, count, _ in work) == 8000
    assert read_row.call_count < 100
    await expect(observer, {"embed": (8000, 0)})


@directed
async def test_counting_a_busy_workers_backlog_visits_few_spans_and_finds_reassigned_work(mesh):
    sender, lost, busy = [await mesh.node(name) for name in ("sender", "lost", "busy")]

    async def hang(_message):
        await asyncio.sleep(1000)

    await lost.agent(8, ["embed"], handler=hang)
    await sender.call(sender.network.registry.wait_for_agent, 8)
    began = mesh.now
    await send(sender, "embed", 3)
    await asyncio.sleep(3.0)
    await busy.agent(9, ["embed"], handler=hang)
    await sender.call(sender.network.registry.wait_for_agent, 9)
    for _ in range(4 * FRONT_SPANS):
        await send(sender, "embed", 1)
    mesh.kill("lost")
    await asyncio.sleep(20.0)

    queue = node_of(sender.network).durable.outbox.work_queue
    with mock.patch.object(queue, "unfinished_parts", wraps=queue.unfinished_parts) as visit:
        (backlog,) = await sender.call(sender.network.registry.backlogs)
    assert backlog.messages == 3 + 4 * FRONT_SPANS
    assert backlog.oldest_s == pytest.approx(mesh.now - began, abs=0.5)
    assert visit.call_count <= FRONT_SPANS
