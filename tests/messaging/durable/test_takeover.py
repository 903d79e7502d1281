"""Work items when a worker dies of one, is stuck at one, or is gone together with the sender."""

import asyncio
from collections import Counter
from functools import partial

import pytest
from msgspec.structs import replace

import zmesh
from tests.messaging.durable.test_sender import WORK, Sender, Worker, numbers
from tests.support.directed import directed
from tests.support.meshes import simulated
from tests.support.real_meshes import node_of
from zmesh.messaging.durable.outbox.sender import DurableOutbox
from zmesh.messaging.durable.stalls import STUCK_S, WAITING_S
from zmesh.messaging.durable.takeover import UNATTENDED_S
from zmesh.messaging.protocol.durable.codec import DurableBatchAck
from zmesh.messaging.protocol.durable.receiver import ISOLATION_S

pytestmark = pytest.mark.computes

BOTH = pytest.mark.parametrize("to", [WORK, None], ids=["capability", "queue"])


async def hire(node, handler, agent_id=None):
    agent = await node.agent(agent_id, ["work"], handler=handler)
    await node.call(agent.join_group, "jobs", queue="workers")
    return agent


async def give(sender, to, payloads):
    await asyncio.sleep(1.0)  # it hears of the workers
    if to is not None:
        return await sender.together(to, payloads)
    publish = sender.agent.publish
    return await sender.node.call(lambda: asyncio.gather(*(publish("jobs", each, durable=True) for each in payloads)))


def waiting(node):
    problems = node_of(node.network).plane.runtime.incidents.problems()
    return [problem.reason for problem in problems if problem.kind == "messages_waiting"]


# -- without the sender ------------------------------------------------------------------------------------------------


async def jobs_of_a_script(mesh, to, payloads):
    """Node b has stored work items from node a, which has left. Its worker is stuck at b"0"."""
    b, a = await mesh.node("b"), await mesh.node("a")
    agent = await hire(b, worker := Worker(stuck_at=b"0"))
    receipts = await give(await Sender.on(a), to, payloads)
    await a.leave()
    await mesh.until(lambda: b"0" in worker.begun, 1.0)
    return a, b, agent, [receipt.message_id for receipt in receipts]


@BOTH
@directed
async def test_a_worker_with_a_new_id_does_the_work_items_of_a_script_that_has_ended_and_only_once(mesh, to):
    a, b, _, ids = await jobs_of_a_script(mesh, to, numbers(3))
    await b.start()
    await hire(b, worker := Worker())
    await mesh.until(lambda: len(worker.done) == 3, UNATTENDED_S + 2.0)
    assert [(each.message_id, each.from_agent, each.sender_node) for each in worker.messages] == [
        (each, 7, "a") for each in ids
    ]
    await a.start()
    await asyncio.sleep(3.0)
    assert (worker.done, a.statistics.durable_outbox_bytes, b.statistics.durable_inbox_bytes) == (numbers(3), 0, 0)


@pytest.mark.slow
@directed
async def test_work_items_without_a_worker_are_a_problem_until_one_on_any_node_takes_them(mesh):
    _, b, _, ids = await jobs_of_a_script(mesh, WORK, numbers(2))
    await b.start()
    await mesh.until(lambda: waiting(b), WAITING_S + 5.0)
    assert ids[1] in waiting(b)[0]
    assert "the capability 'work'" in waiting(b)[0]
    await hire(await mesh.node("c"), worker := Worker())
    await mesh.until(lambda: worker.done == numbers(2) and not waiting(b), UNATTENDED_S + 4.0)


@pytest.mark.slow
@directed
async def test_another_agent_of_the_node_does_the_work_items_of_one_that_was_closed(mesh):
    _, b, agent, _ = await jobs_of_a_script(mesh, WORK, numbers(3))
    await b.call(agent.close)
    await hire(b, worker := Worker())
    await mesh.until(lambda: worker.done == numbers(2, 1), UNATTENDED_S + 2.0)


@pytest.mark.slow
@directed
async def test_messages_for_an_id_that_nobody_has_are_a_problem_at_their_sender(mesh):
    a = await mesh.node("a")
    receipt = await (await Sender.on(a)).send(9)
    await mesh.until(lambda: waiting(a), WAITING_S + 5.0)
    assert receipt.message_id in waiting(a)[0]
    assert waiting(a)[0].endswith("start an agent with the id 9")
    await a.agent(9, handler=Worker())
    await mesh.until(lambda: not waiting(a), 3.0)


@pytest.mark.parametrize("to", [9, WORK, None], ids=["id", "capability", "queue"])
@partial(directed, longest_s=200)
async def test_messages_for_an_agent_that_is_cut_off_name_its_node(mesh, to):
    a = await mesh.node("a")
    await hire(await mesh.node("vault"), Worker(), 9)
    sender = await Sender.on(a)
    await give(sender, to, [b"first"])
    await asyncio.sleep(1.0)
    with mesh.partition("vault"):
        await give(sender, to, [b"second"])
        await mesh.until(lambda: waiting(a), WAITING_S + 10.0)
        (reason,) = waiting(a)
        assert "is on the unreachable node vault" in reason
        assert "start" not in reason
        # By now, the registry has forgotten what the node has served.
        await asyncio.sleep(60)
        assert "vault" in waiting(a)[0].partition("start")[0]
    await mesh.until(lambda: not waiting(a), 60.0)


@pytest.mark.slow
@directed
async def test_received_messages_for_an_id_that_has_moved_are_a_problem_that_names_the_node(mesh):
    a, b = await mesh.node("a"), await mesh.node("b")
    await b.agent(9, handler=(worker := Worker(stuck_at=b"0")))
    await give(await Sender.on(a), 9, numbers(1))
    await mesh.until(lambda: worker.begun, 1.0)
    await b.start()
    moved = await a.agent(9, handler=Worker())
    await mesh.until(lambda: waiting(b), WAITING_S + 5.0)
    assert "start an agent with the id 9, on this node" in waiting(b)[0]
    await a.call(moved.close)
    await b.agent(9, handler=(worker := Worker()))
    await mesh.until(lambda: worker.done == numbers(1) and not waiting(b), 5.0)


@pytest.mark.slow
@directed
async def test_received_copies_for_a_group_member_that_has_gone_are_no_problem(mesh):
    a, b = await mesh.node("a"), await mesh.node("b")
    member = await b.agent(9, handler=(worker := Worker(stuck_at=b"0")))
    await b.call(member.join_group, "news")
    await asyncio.sleep(1.0)
    await (await Sender.on(a)).publish("news", b"0")
    await mesh.until(lambda: worker.begun, 1.0)
    await b.start()
    await asyncio.sleep(WAITING_S + 5.0)
    assert (waiting(b), b.statistics.durable_inbox_bytes > 0) == ([], True)


@directed
async def test_work_items_of_a_script_that_has_ended_leave_a_stuck_worker_for_good(mesh):
    _, b, agent, _ = await jobs_of_a_script(mesh, WORK, numbers(4))
    await hire(await mesh.node("c"), other := Worker())
    await mesh.until(lambda: other.done == numbers(3, 1), UNATTENDED_S + 2.0)
    await asyncio.sleep(0.2)
    await b.start()
    await hire(b, again := Worker(), agent.agent_id)
    await mesh.until(lambda: not b.statistics.durable_inbox_bytes, 12.0)
    assert (again.done, other.done) == ([b"0"], numbers(3, 1))


ASKS = 'may.ask = ["work"]\nmay.publish-to = ["jobs"]\n'


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize("askers", ['"a", "b"', '"a"', '"b"'])
@directed
async def test_under_a_policy_a_work_item_is_passed_on_only_if_its_sender_and_its_node_may_both_ask(mesh, to, askers):
    _, b, _, _ = await jobs_of_a_script(mesh, to, numbers(1))
    await b.start()
    c = await mesh.node("c")
    policy = f'[everyone]\nmay.offer = ["work"]\nmay.subscribe-to = ["jobs"]\n[askers]\nnodes = [{askers}]\n{ASKS}'
    await b.call(b.network.apply_policy, policy.encode())
    await hire(c, worker := Worker())
    await asyncio.sleep(UNATTENDED_S + 2.0)
    assert (worker.done, bool(b.statistics.durable_inbox_bytes)) == (([b"0"], False) if "," in askers else ([], True))


@pytest.mark.slow
@simulated
async def test_messages_behind_a_hung_handler_or_without_a_reader_are_a_problem_and_a_long_work_item_alone_is_none(
    mesh,
):
    network, done = await mesh.node("a"), asyncio.Event()

    async def reports(message):
        while not done.is_set():
            await message.progress()
            await asyncio.sleep(10.0)

    handlers = {1: lambda _: done.wait(), 2: lambda _: done.wait(), 3: reports, 4: None}
    agents = {each: await network.register_agent(each, handler=handler) for each, handler in handlers.items()}
    for to in (1, 1, 2, 3, 3, 4):
        await agents[1].send(to, b"", durable=True)
    await asyncio.sleep(STUCK_S + 5.0)
    incidents = node_of(network).plane.runtime.incidents
    assert incidents.sources("handlers_stuck") == [f"durable messages for agent {each}" for each in (1, 4)]
    done.set()
    await anext(aiter(agents[4]))
    await asyncio.sleep(5.0)
    assert incidents.sources("handlers_stuck") == []


# -- long work items ---------------------------------------------------------------------------------------------------


@BOTH
@directed
async def test_a_long_work_item_holds_up_no_other_while_a_worker_idles(mesh, to):
    a, b, done = await mesh.node("a"), await mesh.node("b"), Counter()

    async def work(message):
        await asyncio.sleep(6.0 if message.payload == b"20" else 0.001)
        done[message.payload] += 1

    for node in (a, b):
        await hire(node, work)
    sender = await Sender.on(a)
    receipts = await give(sender, to, numbers(60))
    await mesh.until(lambda: len(done) == 59, 4.0)
    await sender.handled(*receipts, within_s=7.0)
    await asyncio.sleep(0.5)
    assert (done, sender.held_bytes, b.statistics.durable_inbox_bytes) == (dict.fromkeys(numbers(60), 1), 0, 0)


@pytest.mark.slow
@directed
async def test_a_work_item_leaves_a_reader_that_is_busy_with_something_else(mesh):
    a, b = await mesh.node("a"), await mesh.node("b")
    reader, sender = await hire(b, None), await Sender.on(a)
    (receipt,) = await give(sender, WORK, [b"job"])
    await hire(a, other := Worker())
    await sender.handled(receipt)
    await sender.send(reader.agent_id, b"next")
    assert ((await b.call(anext, reader)).payload, other.done) == (b"next", [b"job"])


@pytest.mark.slow
@directed
async def test_work_items_with_a_key_keep_their_order_behind_a_long_one(mesh):
    a = await mesh.node("a")
    worker, sender = Worker(pause_s=2.0), await Sender.on(a)
    for _ in range(2):
        await hire(a, worker)
    await give(sender, zmesh.Capability("work", zmesh.Choice.STICKY, key="one"), numbers(2))
    await asyncio.sleep(1.9)
    assert worker.begun == [b"0"]


@BOTH
@directed
async def test_a_release_that_its_question_has_overtaken_moves_nothing(mesh, monkeypatch, to):
    """The answer to the question has let the node continue with the released work."""
    receive_ack = DurableOutbox.receive_ack
    releases = []

    def release_late(outbox, node_id, ack):
        releases.extend(ack.released)
        receive_ack(outbox, node_id, replace(ack, released=[]))
        if ack.asked and releases:
            receive_ack(outbox, node_id, DurableBatchAck(ack.journal_id, released=releases[-1:]))

    monkeypatch.setattr(DurableOutbox, "receive_ack", release_late)
    a, b = await mesh.node("a"), await mesh.node("b")
    await hire(b, worker := Worker(pause_s=4.0))
    await give(await Sender.on(a), to, numbers(2))
    await hire(a, other := Worker())
    await mesh.until(lambda: len(worker.done) + len(other.done) >= 2, 10.0)
    assert releases
    assert (worker.done, other.done) == (numbers(2), [])


# -- work items that kill ----------------------------------------------------------------------------------------------


class Killer:
    """Handlers that kill their process at the item b"bad", after ``pause_s``; at once if that is None."""

    def __init__(self, mesh, pause_s):
        self.mesh, self.pause_s = mesh, pause_s
        self.deaths, self.done = [], set()

    def on(self, node):
        def kill():
            if node.host.is_up:
                self.deaths.append(node)
                self.mesh.kill(node.name)

        async def work(message):
            if message.payload != b"bad":
                await asyncio.sleep(1.5 if message.payload == b"beside" else 0.001)
                self.done.add(message.payload)
                return
            if self.pause_s is not None:
                await asyncio.sleep(self.pause_s)
            self.mesh.world.after(0.0, kill)
            await asyncio.Event().wait()

        return work


async def dead_letters(nodes):
    return [letter for node in nodes if node.host.is_up for letter in await node.call(node.network.dead_letters)]


@pytest.mark.parametrize(("to", "pause_s"), [(None, 0.05), (WORK, None)])
@directed
async def test_a_work_item_kills_no_more_workers_than_it_has_attempts(mesh, to, pause_s):
    killer, a = Killer(mesh, pause_s), await mesh.node("a", durable_takeover_s=0.5)
    workers = [await mesh.node(f"w{number}", durable_attempts=2) for number in range(4)]
    for node in workers:
        await hire(node, killer.on(node))
    sender = await Sender.on(a)
    bad, *good = await give(sender, to, [b"bad", *numbers(12)])
    with pytest.raises(zmesh.MessageFailed, match="attempt 2"):
        await sender.handled(bad, within_s=25.0)
    await mesh.until(lambda: len(killer.done) == len(good), 10.0)
    assert len(killer.deaths) in ((2,) if pause_s else (2, 3)), "a first attempt may kill before it is reported"
    assert [letter.message_id for letter in await dead_letters(workers)] == [bad.message_id]


@pytest.mark.parametrize("agent_id", [9, None])
@directed
async def test_a_work_item_that_runs_beside_one_that_kills_is_no_dead_letter(mesh, agent_id):
    killer, a = Killer(mesh, 0.05), await mesh.node("a")
    b, sender = await mesh.node("b", durable_attempts=3), await Sender.on(a)
    await hire(b, killer.on(b), agent_id)
    await asyncio.sleep(0.3)
    await sender.send(WORK, b"beside", priority=zmesh.MessagePriority.HIGH)
    bad = await sender.send(WORK, b"bad")
    for _ in range(3):
        await mesh.until(lambda: not b.host.is_up, 15.0)
        await b.start()
        await hire(b, killer.on(b), agent_id)
    await mesh.until(lambda: killer.done and b.incidents("dead_letter"), 15.0)
    assert bad.message_id in b.incidents("dead_letter")[0]
    assert [letter.message_id for letter in await dead_letters([b])] == [bad.message_id]


@pytest.mark.slow
@directed
async def test_a_last_attempt_that_takes_long_holds_up_other_agents_only_for_a_moment(mesh):
    a = await mesh.node("a", durable_attempts=2)
    sender, worker = await Sender.on(a), Worker(stuck_at=b"long")
    await a.agent(9, handler=worker)
    await sender.send(9, b"long")
    await a.agent(11, handler=Worker(stuck_at=b"first"))
    await sender.send(11, b"first", ttl_ms=1000)
    await sender.send(11, b"second")
    await asyncio.sleep(0.2)
    await a.start()
    await a.agent(9, handler=worker)
    await asyncio.sleep(1.0)
    await a.agent(11, handler=worker)
    assert await mesh.until(lambda: worker.done == [b"second"], ISOLATION_S) > 1.0


@pytest.mark.slow
@directed
async def test_a_node_that_returns_makes_no_second_dead_letter(mesh):
    killer, a = Killer(mesh, 0.05), await mesh.node("a", durable_takeover_s=0.5, durable_attempts=1)
    b, sender = await mesh.node("b", durable_attempts=1), await Sender.on(a)
    await hire(b, killer.on(b), 9)
    await give(sender, WORK, [b"bad"])
    await hire(a, killer.on(a))
    await mesh.until(lambda: a.incidents("dead_letter"), 10.0)
    await b.start()
    await hire(b, killer.on(b), 9)
    await mesh.until(lambda: not b.statistics.durable_inbox_bytes, 5.0)
    assert (len(await dead_letters([a, b])), killer.deaths) == (1, [b])


@directed
async def test_a_worker_that_leaves_uses_up_no_attempt_elsewhere(mesh):
    a, b = await mesh.node("a", durable_attempts=1), await mesh.node("b")
    sender = await Sender.on(a)
    await hire(b, stuck := Worker(stuck_at=b"job"))
    (receipt,) = await give(sender, WORK, [b"job"])
    await mesh.until(lambda: stuck.begun, 1.0)
    await b.leave()
    await hire(a, Worker())
    await sender.handled(receipt)


@directed
async def test_a_handler_that_raises_cancelled_error_has_failed(mesh):
    async def work(message):
        if message.payload == b"later":
            await asyncio.sleep(0.01)
        raise asyncio.CancelledError

    a = await mesh.node("a", durable_attempts=2)
    await hire(a, work)
    sender = await Sender.on(a)
    for receipt in await give(sender, WORK, [b"at once", b"later"]):
        with pytest.raises(zmesh.MessageFailed, match="CancelledError"):
            await sender.handled(receipt)
