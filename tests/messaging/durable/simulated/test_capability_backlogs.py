"""Durable work for a capability that has no worker, or whose workers are in maintenance."""

import asyncio
from collections import Counter

import pytest

import zmesh
from tests.support.directed import DirectedNode, directed, ephemeral
from tests.support.meshes import simulated
from zmesh.testing.environment.machine import SimulatedMachine

EMBED = zmesh.Capability("embed")


def keyed(key):
    return zmesh.Capability("embed", choice=zmesh.Choice.RENDEZVOUS, key=key)


def send_all(sender, numbers, to=EMBED, **options):
    return asyncio.gather(*(sender.send(to, b"%d" % number, durable=True, **options) for number in numbers))


def recorder(started, duration_s=0.0):
    async def handle(message):
        started.append(int(message.payload))
        await asyncio.sleep(duration_s)

    return handle


def all_handled(receipts):
    return asyncio.gather(*(receipt.handled(timeout_s=200) for receipt in receipts))


@pytest.mark.parametrize("count", [1, 9, 700])
@pytest.mark.parametrize(
    "to", [EMBED, keyed("a"), zmesh.Capability("embed", node="worker")], ids=["any", "a key", "a node"]
)
@simulated
async def test_work_waits_for_the_first_worker_and_keeps_its_order(mesh, to, count):
    intake = await mesh.node("intake")
    sender = await intake.register_agent(1)
    receipts = await send_all(sender, range(count), to)
    await asyncio.sleep(5)

    started = []
    worker = await mesh.node("worker")
    await worker.register_agent(capabilities=["embed"], handler=recorder(started))
    await mesh.simulation.until(lambda: intake.registry.agents("embed"), 10)
    receipts += await send_all(sender, range(count, count + 3), to)
    await all_handled(receipts)

    assert started == list(range(count + 3))


@simulated
async def test_work_for_a_named_machine_goes_to_no_other(mesh):
    intake = await mesh.node("intake")
    elsewhere = []
    await intake.register_agent(2, ["embed"], handler=recorder(elsewhere))
    sender = await intake.register_agent(1)
    receipts = await send_all(sender, range(3), zmesh.Capability("embed", node="worker"))
    await asyncio.sleep(20)
    assert "the capability 'embed' on 'worker'" in intake.problems()[0].reason

    worker = await mesh.node("worker")
    await worker.register_agent(capabilities=["embed"], handler=recorder([]))
    await all_handled(receipts)
    assert elsewhere == []


@pytest.mark.parametrize("to", [EMBED, keyed("a")], ids=["any", "a key"])
@pytest.mark.parametrize("absence_s", [0.3, 8.0])
@simulated
async def test_backlog_stays_behind_the_work_of_a_worker_that_has_restarted(mesh, to, absence_s):
    intake = await mesh.node("intake")
    worker = await mesh.node("worker")
    sender = await intake.register_agent(1)
    former = await worker.register_agent(capabilities=["embed"])
    receipts = [await sender.send(to, b"%d" % number, durable=True, wait_for_ready=True) for number in range(40)]
    await receipts[-1].delivered()
    await former.close()
    await mesh.simulation.until(lambda: not intake.registry.agents("embed"), 10)
    receipts += await send_all(sender, range(40, 50), to)
    await asyncio.sleep(absence_s)

    started = []
    await worker.register_agent(capabilities=["embed"], handler=recorder(started))
    await all_handled(receipts)
    assert started == list(range(50))


@simulated
async def test_workers_that_start_later_share_the_backlog(mesh):
    intake = await mesh.node("intake")
    receipts = await send_all(await intake.register_agent(1), range(400))
    started = {name: [] for name in ("first", "second")}
    for name, numbers in started.items():
        worker = await mesh.node(name)
        await worker.register_agent(capabilities=["embed"], handler=recorder(numbers, 0.1))
        await asyncio.sleep(2)

    await all_handled(receipts)
    assert sorted(started["first"] + started["second"]) == list(range(400))
    assert len(started["second"]) > 150


@pytest.mark.parametrize("duration_s", [0.05, 0.5, 0.9])
@pytest.mark.parametrize("is_one_span", [True, False], ids=["a burst", "one by one"])
@pytest.mark.parametrize("sender_exits", [False, True], ids=["the sender stays", "the sender exits"])
@simulated
async def test_added_worker_shares_the_quick_tasks_that_another_has_got(mesh, sender_exits, is_one_span, duration_s):
    count = int(60 / duration_s)
    first, second = [], []
    worker = await mesh.node("first")
    await worker.register_agent(2, ["embed"], handler=recorder(first, duration_s))
    intake = await mesh.node("intake")
    sender = await intake.register_agent(1)
    await intake.registry.wait_for_agent(2)
    for numbers in [range(count)] if is_one_span else [[number] for number in range(count)]:
        receipts = await send_all(sender, numbers)
    await receipts[-1].delivered()
    if sender_exits:
        await intake.leave_network()

    added = await mesh.node("second")
    await added.register_agent(3, ["embed"], handler=recorder(second, duration_s))
    # One worker alone would need 60 s.
    await mesh.simulation.until(lambda: len(first + second) >= count, 48)
    await asyncio.sleep(5)
    assert sorted(first + second) == list(range(count))


@pytest.mark.parametrize("event", ["deploy", "drain"])
@simulated
async def test_replayed_dead_letter_goes_to_another_worker_of_its_capability(mesh, event):
    calls = []

    def refuse(message):
        calls.append(message.payload)
        raise zmesh.InvalidArguments("not yet supported")

    intake = await mesh.node("intake")
    worker = await mesh.node("worker")
    former = await worker.register_agent(capabilities=["embed"], handler=refuse)
    (receipt,) = await send_all(await intake.register_agent(1), [7])
    with pytest.raises(zmesh.MessageFailed):
        await receipt.handled(timeout_s=10)
    await (former.close() if event == "deploy" else worker.drain())
    started = []
    await (worker if event == "deploy" else intake).register_agent(capabilities=["embed"], handler=recorder(started))

    assert await worker.replay_dead_letters(letter.letter for letter in await worker.dead_letters()) == 1
    await mesh.simulation.until(lambda: started, 10)
    assert (started, calls) == ([7], [b"7"])


@directed
async def test_backlog_survives_a_kill_of_its_sender(mesh):
    intake = await mesh.node("intake")
    await intake.call(send_all, await intake.agent(1), range(30))
    await intake.start()
    await intake.call(send_all, await intake.agent(1), range(30, 40))
    await intake.start()

    started = []
    worker = await mesh.node("worker")
    await worker.agent(capabilities=["embed"], handler=recorder(started))
    await mesh.until(lambda: len(started) >= 40, 10)
    assert started == list(range(40))


@directed
async def test_backlog_of_an_ephemeral_sender_waits_on_a_permanent_machine(mesh):
    server = await mesh.node("server")
    container = await ephemeral(mesh)
    sender = await container.agent(1)
    for first in range(0, 60, 20):
        await container.call(send_all, sender, range(first, first + 20))
    mesh.kill(container.name)
    await asyncio.sleep(5)

    started = []
    await server.agent(capabilities=["embed"], handler=recorder(started))
    await mesh.until(lambda: len(started) >= 60, 10)
    assert started == list(range(60))


@simulated
async def test_sender_that_exits_gives_its_whole_backlog_to_the_workers(mesh):
    worker = await mesh.node("worker")
    intake = await mesh.node("intake")
    await send_all(await intake.register_agent(1), range(300))
    started = []
    await worker.register_agent(capabilities=["embed"], handler=recorder(started, 0.2))
    await mesh.simulation.until(lambda: started, 10)

    await intake.leave_network()
    await mesh.simulation.until(lambda: len(started) == 300, 100)
    assert started == list(range(300))


@simulated
async def test_work_expires_in_the_backlog_and_frees_its_space(mesh):
    intake = await mesh.node("intake", durable_limit_bytes=100_000)
    sender = await intake.register_agent(1)
    first = await sender.send(EMBED, b"1", durable=True)
    expiring = await sender.send(EMBED, bytes(90_000), durable=True, ttl_ms=2000)
    last = await sender.send(EMBED, b"2", durable=True, ttl_ms=60_000)
    with pytest.raises(zmesh.JournalError, match="outbox is full"):
        await sender.send(3, bytes(90_000), durable=True)

    with pytest.raises(zmesh.MessageFailed, match="expired while it waited for a worker"):
        await expiring.handled(timeout_s=3)
    assert [(loss.message_id, loss.to_agent) for loss in intake.losses()] == [(expiring.message_id, None)]
    await sender.send(3, bytes(90_000), durable=True)
    started = []
    await intake.register_agent(capabilities=["embed"], handler=recorder(started))
    await all_handled([first, last])
    assert started == [1, 2]


@pytest.mark.parametrize("step_s", [-3600, 3600])
@pytest.mark.parametrize("is_restarted", [False, True])
@directed
async def test_setting_the_clock_changes_no_ttl_in_the_backlog(mesh, step_s, is_restarted):
    intake = await mesh.node("intake")
    sender = await intake.agent(1)
    await intake.call(send_all, sender, [1], ttl_ms=20_000)
    await intake.call(send_all, sender, [2], ttl_ms=60_000)
    intake.host.clock.step_wall(step_s)
    await asyncio.sleep(10)
    if is_restarted:
        await intake.start()
    await asyncio.sleep(20)

    started = []
    await intake.agent(capabilities=["embed"], handler=recorder(started))
    await mesh.until(lambda: started, 10)
    assert started == [2]


@pytest.mark.parametrize(
    "to",
    [zmesh.Capability("embed", choice=zmesh.Choice.RENDEZVOUS), zmesh.Capability("", node="worker")],
    ids=["key", "name"],
)
@simulated
async def test_invalid_capability_is_refused_although_no_worker_exists(mesh, to):
    sender = await (await mesh.node("intake")).register_agent(1)
    with pytest.raises(zmesh.UsageError):
        await sender.send(to, b"", durable=True)


@simulated
async def test_backlog_without_a_worker_is_a_problem_that_suggests_a_similar_name(mesh):
    intake = await mesh.node("intake")
    worker = await intake.register_agent(2, ["embedding"], handler=recorder([]))
    receipts = await send_all(await intake.register_agent(1), range(12), zmesh.Capability("embeding"))
    await asyncio.sleep(20)

    (problem,) = intake.problems()
    assert "(12: " in problem.reason
    assert "start an agent with the capability 'embeding'; did you mean 'embedding'?" in problem.reason
    worker.capabilities = ["embeding"]
    await all_handled(receipts)
    await mesh.simulation.until(lambda: not intake.problems(), 10)


@directed
async def test_backlog_of_a_script_that_has_ended_is_a_problem_that_suggests_a_similar_name(mesh):
    machine = SimulatedMachine(mesh, "desk")
    node = await DirectedNode(mesh, "").start_on(machine)
    await node.agent(2, ["embedding"], handler=recorder([]))

    async def script(place):
        async with place.network as network:
            await network.send(zmesh.Capability("embeding"), b"1", durable=True)

    await machine.start(script)
    await mesh.until(node.network.problems, 60)
    (problem,) = node.network.problems()
    assert "start an agent with the capability 'embeding'; did you mean 'embedding'?" in problem.reason


@directed
async def test_backlog_of_a_script_that_has_ended_is_a_problem_only_while_it_has_no_worker(mesh):
    machine = SimulatedMachine(mesh, "desk")
    node = await DirectedNode(mesh, "").start_on(machine)
    started = []
    await node.agent(2, ["embed"], handler=recorder(started, 1.0))

    async def script(place):
        async with place.network as network:
            for number in range(60):
                await network.send(EMBED, b"%d" % number, durable=True)

    await machine.start(script)
    await mesh.until(lambda: len(started) > 25 or node.network.problems(), 40)
    assert node.network.problems() == []

    await node.call(node.network.unregister_agent, 2)
    await mesh.until(node.network.problems, 60)
    assert any("start an agent with the capability 'embed'" in each.reason for each in node.network.problems())


# -- maintenance -------------------------------------------------------------------------------------------------------


async def start_worker(mesh, name, started, *, concurrency=None, agent_id=None):
    node = await mesh.node(name)
    agent = await node.register_agent(agent_id, ["embed"], handler=recorder(started, 0.25), concurrency=concurrency)
    await agent.join_group("documents", queue="embedders")
    await mesh.nodes[0].registry.wait_for_agent(agent.agent_id)
    await asyncio.sleep(1)
    return node


def give_work(sender, kind, numbers):
    if kind == "queue group":
        return asyncio.gather(*(sender.publish("documents", b"%d" % number, durable=True) for number in numbers))
    if kind == "keys":
        return asyncio.gather(*(sender.send(keyed(f"{n % 7}"), b"%d" % n, durable=True) for n in numbers))
    return send_all(sender, numbers)


@pytest.mark.parametrize("concurrency", [None, 3])
@pytest.mark.parametrize("kind", ["capability", "keys", "queue group"])
@simulated
async def test_drained_worker_starts_nothing_more_and_the_others_get_its_backlog(mesh, kind, concurrency):
    intake = await mesh.node("intake")
    drained, others = [], []
    worker = await start_worker(mesh, "drained", drained, concurrency=concurrency)
    await start_worker(mesh, "other", others, concurrency=concurrency)
    receipts = await give_work(await intake.register_agent(1), kind, range(200))
    await asyncio.sleep(1.1)

    before = len(drained)
    assert not await worker.drain(timeout_s=5)
    # The drain has waited for the hand-over, so nothing depends on this machine any more.
    with mesh.simulation.partition("drained"):
        await all_handled(receipts)
    assert 0 < len(drained) == before
    assert Counter(drained + others) == Counter(range(200))


@pytest.mark.parametrize("kind", ["capability", "keys", "queue group"])
@simulated
async def test_backlog_of_the_only_worker_waits_for_the_end_of_its_maintenance(mesh, kind):
    intake = await mesh.node("intake")
    sender = await intake.register_agent(1)
    started = []
    worker = await start_worker(mesh, "worker", started, agent_id=2)
    receipts = await give_work(sender, kind, range(20))
    await asyncio.sleep(0.6)

    assert not await worker.drain(timeout_s=5)
    begun = started.copy()
    receipts += await give_work(sender, kind, range(20, 30))
    by_id = await sender.send(2, b"-1", durable=True)
    await by_id.handled(timeout_s=2)
    await asyncio.sleep(20)
    assert started == [*begun, -1]
    assert any("is in maintenance" in problem.reason for problem in intake.problems())

    worker.set_maintenance(False)
    await all_handled(receipts)
    started.remove(-1)
    assert started == list(range(30))


@simulated
async def test_drained_worker_hands_over_the_work_of_a_sender_that_has_gone(mesh):
    await mesh.node("first")
    drained, others = [], []
    worker = await start_worker(mesh, "drained", drained)
    intake = await mesh.node("intake")
    receipts = await send_all(await intake.register_agent(1), range(100), wait_for_ready=True)
    await receipts[-1].delivered()
    await intake.leave_network()
    await start_worker(mesh, "other", others)

    assert not await worker.drain(timeout_s=30)
    await worker.leave_network()
    await mesh.simulation.until(lambda: len(drained + others) >= 100, 60)
    assert drained + others == list(range(100))


@simulated
async def test_drained_node_hands_over_the_work_that_it_has_sent_to_itself(mesh):
    drained, others = [], []
    node = await start_worker(mesh, "drained", drained)
    receipts = await send_all(await node.register_agent(1), range(100))
    await start_worker(mesh, "other", others)

    assert not await node.drain(timeout_s=5)
    receipts += await send_all(await node.register_agent(), range(100, 110))
    await all_handled(receipts)
    assert len(drained) < 10
    assert sorted(drained + others) == list(range(110))


@directed
async def test_ephemeral_worker_does_not_repeat_a_message_that_has_overtaken_held_work(mesh):
    intake = await mesh.node("intake")
    started = []
    container = await ephemeral(mesh, "old")
    await container.agent(2, ["embed"], handler=recorder(started, 1))
    sender = await intake.agent(1)
    await intake.call(send_all, sender, range(3), wait_for_ready=True)
    await mesh.until(lambda: started, 5)
    await container.call(container.network.drain)
    await intake.call(send_all, sender, [-1], 2)
    await asyncio.sleep(2)
    await container.leave()

    successor = await ephemeral(mesh, "new")
    await successor.agent(2, ["embed"], handler=recorder(started))
    await asyncio.sleep(30)
    assert started == [0, -1, 1, 2]
