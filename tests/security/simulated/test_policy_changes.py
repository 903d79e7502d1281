"""Policies that change: one is observed beside another, one is undone, and what was refused meanwhile is replayed."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from tests.support.meshes import simulated
from tests.support.real_meshes import node_of
from zmesh import Capability, ConsistencyLevel, MessageRefused, NodeStatus, Refused
from zmesh.security import Refusal

HUB = b'[hubs]\nnodes = ["hub"]\nmay.do = "everything"\n'
OPEN = HUB + b'[phones]\nnodes = ["phone"]\nmay.do = "everything"\n'


def phone_may(*lines):
    return HUB + "\n".join(('[phones]\nnodes = ["phone"]', *lines)).encode()


async def pair(mesh, policy=OPEN):
    hub, phone = await mesh.node("hub"), await mesh.node("phone")
    await hub.registry.wait_for_nodes(2)
    await hub.apply_policy(policy)
    return hub, phone


async def soon(condition, within_s=20.0):
    async with asyncio.timeout(within_s):
        while not condition():  # noqa: ASYNC110  # the clock is simulated
            await asyncio.sleep(0.1)


async def replay_all(node):
    return await node.replay_dead_letters([letter.letter for letter in await node.dead_letters()])


# -- observing ---------------------------------------------------------------------------------------------------------


@simulated
async def test_an_observed_policy_is_compared_with_the_one_in_force_and_changes_nothing(mesh):
    in_force, tried = phone_may('may.write = ["a"]'), phone_may('may.write = ["b"]')
    hub, phone = await pair(mesh, in_force)
    await hub.apply_policy(tried, observe=True)
    late = await mesh.node("late")
    await phone.state.put("a", b"")
    for node, key in ((phone, "b"), (phone, "c"), (late, "c")):
        with pytest.raises(Refused):
            await node.state.put(key, b"")
    status = await hub.policy_status()
    assert (status.text, status.observed_text, status.is_observed) == (in_force.decode(), tried.decode(), False)
    assert {(each.node, each.what, each.observed) for each in status.refusals} == {
        ("phone", "write a", "refuses"),
        ("phone", "write b", "allows"),
        ("phone", "write c", ""),
        ("late", "write c", ""),
    }
    status = await hub.apply_policy(b"", observe=True)
    assert (status.text, status.observed_text) == (in_force.decode(), "")


@simulated
async def test_observing_lists_what_is_open_and_would_end(mesh):
    hub, phone = await pair(mesh)
    await (await phone.register_agent(7, ["scan"], lambda message: None)).join_group("news")
    await (await hub.register_agent(1)).publish("news", b"")
    await phone.state.put("diary", b"")
    watches = [phone.state.watch("diary"), phone.state.register("mood").watch(), phone.state.strong("key").watch()]
    waiting = [asyncio.create_task(collect(watch, [])) for watch in watches]
    async with phone.coordinator.lock("door", ttl_s=3.0):
        await hub.apply_policy(HUB, observe=True)
        await asyncio.sleep(3.0)
    listed = {each.what for each in (await hub.policy_status()).refusals if each.observed == "refuses"}
    acts = {"offer scan", "subscribe to news", "lock door", "read >", "read mood", "read key"}
    assert listed >= {*acts, "store shared state for others"}
    assert all(task.cancel() for task in waiting)


@simulated
async def test_a_large_policy_is_in_force_before_a_node_that_joins_lets_anything_in(mesh):
    hub = await mesh.node("hub")
    await hub.apply_policy(HUB + b"# a long comment\n" * 1000)
    phone = await mesh.node("phone")
    await phone.registry.wait_for_nodes(2)
    await soon(lambda: phone.info().has_policy)
    with pytest.raises(Refused):
        await phone.state.put("a", b"")
    assert Refusal("phone", "write a", 1) in (await hub.policy_status()).refusals


@simulated
async def test_an_administrator_that_joins_later_gets_the_history_and_others_do_not(mesh):
    hub, texts = await mesh.node("hub"), [HUB + b'[everyone]\nmay.read = ["%d"]\n' % number for number in range(2)]
    for text in texts:
        await hub.apply_policy(text)
        await hub.apply_policy(HUB, observe=True)
    phone, other = await mesh.node("phone"), await mesh.node("other")
    await hub.apply_policy(OPEN)
    assert [order.text for order in await phone.policy_history()] == [OPEN, *reversed(texts)]
    assert texts[0] not in [order.text for order in await other.policy_history()]


# -- undoing -----------------------------------------------------------------------------------------------------------


async def collect(watch, seen):
    async for value in watch:
        seen.append(value)


class Echo:
    def __init__(self, key, state):
        pass

    def handle(self, message):
        return b"here"


@pytest.mark.parametrize("slip", [HUB, phone_may('may.read = ["other"]')], ids=["no rights", "some rights"])
@pytest.mark.slow
@simulated
async def test_undoing_a_policy_brings_back_all_that_it_ended(mesh, slip):
    hub, phone = await pair(mesh)
    heard, seen, running = [], [], []

    async def work():
        running.append(True)
        try:
            await asyncio.Event().wait()
        finally:
            running.clear()

    agent = await phone.register_agent(7, ["scan"], lambda message: heard.append(message.payload))
    await agent.join_group("news.>", last_values=True)
    await agent.join_group("jobs", queue="crew")
    speaker = await hub.register_agent(1, ["light"], lambda message: heard.append(message.payload))
    await speaker.join_group("calls")
    await speaker.publish("news.today", b"before")
    await hub.state.register("mood").set("before")
    await phone.coordinator.singleton("sweep", work, ttl_s=3.0)
    await phone.coordinator.keyed("echo", Echo, ttl_s=3.0)
    echoes = await hub.coordinator.keyed("echo")
    await echoes.request("a", b"")
    watches = [phone.state.watch("rooms/"), phone.state.register("mood").watch(), phone.state.strong("key").watch()]
    watches.append(phone.coordinator.leader("boss").watch())
    waiting = [asyncio.create_task(collect(watch, seen)) for watch in watches]
    await soon(lambda: running and "before" in seen)

    await hub.apply_policy(slip)
    hub.retain("news.>")
    await speaker.publish("news.today", b"retained")
    await speaker.publish("news.new", b"retained and new")
    await hub.state.put("rooms/hall", b"")
    await hub.state.register("mood").set("meanwhile")
    await hub.state.strong("key").put(b"meanwhile")
    seen.clear()
    await asyncio.sleep(8.0)
    assert (running, seen, heard) == ([], [], [b"before"])

    await hub.apply_policy(OPEN)
    await soon(lambda: running and len(seen) >= 3)
    assert {"rooms/hall", "meanwhile"} <= {each for each in seen if isinstance(each, str)}
    await speaker.publish("news.today", b"news")
    await speaker.publish("jobs", b"job")
    await speaker.publish("jobs", b"durable job", durable=True)
    await speaker.send(Capability("scan"), b"scan")
    await agent.send(Capability("light"), b"light")
    await agent.publish("calls", b"call")
    wanted = {b"retained", b"retained and new", b"news", b"job", b"durable job", b"scan", b"light", b"call"}
    await soon(lambda: wanted <= set(heard))
    assert (await echoes.request("a", b"")).payload == b"here"
    async with phone.coordinator.lock("door"):
        assert all(task.cancel() for task in waiting)


@pytest.mark.slow
@simulated
async def test_undoing_a_policy_also_reaches_what_began_while_it_was_in_force(mesh):
    hub, phone = await pair(mesh)
    heard, runs = [], []

    async def run():
        runs.append(mesh.now)

    agent = await phone.register_agent(7, handler=lambda message: heard.append(message.payload))
    await agent.join_group("news", last_values=True)
    await agent.join_group("weather.>")
    await phone.coordinator.every(1.0, run, name="tick", ttl_s=3.0)
    await hub.coordinator.keyed("echo", Echo)
    echoes = await phone.coordinator.keyed("echo")
    await echoes.request("a", b"")
    late = await mesh.node("late")
    await late.leave_network()
    slip = HUB.replace(b'["hub"]', b'["hub", "late"]')
    await hub.apply_policy(slip)
    late = await mesh.node("late")
    late.retain("news")
    speaker = await late.register_agent()
    await speaker.publish("news", b"retained")
    await speaker.publish("weather.today", b"missed")
    with pytest.raises(Refused):
        await echoes.request("a", b"")
    await asyncio.sleep(8.0)
    runs.clear()
    await hub.apply_policy(slip + OPEN.removeprefix(HUB))
    await asyncio.sleep(2.0)
    await speaker.publish("news", b"news")
    await speaker.publish("weather.today", b"weather")
    await soon(lambda: runs and {b"news", b"weather"} <= set(heard), 10.0)
    assert b"retained" in heard
    assert (await echoes.request("a", b"")).payload == b"here"


@simulated
async def test_what_a_policy_pauses_is_a_problem_until_it_continues_or_ends_and_is_not_refused_again_and_again(mesh):
    hub, phone = await pair(mesh)
    agent, seen = await phone.register_agent(7, handler=lambda message: None), []
    await agent.join_group("news")
    await agent.join_group("jobs", queue="crew")
    await hub.state.strong("key").put(b"")
    watches = [phone.state.watch("rooms/"), phone.state.strong("key").watch()]
    watches += [phone.state.register("mood").watch() for _ in range(2)]
    waiting = [asyncio.create_task(collect(watch, seen)) for watch in watches]
    await soon(lambda: len(seen) == 3)

    def paused():
        return {each.source.split()[-1] for each in phone.problems() if each.kind == "paused_by_policy"}

    for policy, wanted in ((HUB, {"news", "jobs", "rooms/...", "key", "mood"}), (OPEN, set())):
        await hub.apply_policy(policy)
        await soon(lambda wanted=wanted: paused() == wanted)
    await hub.apply_policy(HUB)
    await asyncio.sleep(1.0)
    refusals = (await hub.policy_status()).refusals
    await asyncio.sleep(4.0)
    assert (await hub.policy_status()).refusals == refusals
    await agent.leave_group("news")
    assert all(task.cancel() for task in waiting[:3])
    await soon(lambda: paused() == {"jobs", "mood"})
    await agent.close()
    assert waiting[3].cancel()
    await soon(lambda: not paused())


@pytest.mark.parametrize("pattern", ["news.today", "news.*"])
@pytest.mark.parametrize("delay_s", [0.0, 0.05, 0.15, 1.0])
@simulated
async def test_a_subscriber_that_is_allowed_again_gets_only_the_new_events_of_a_new_publisher(mesh, pattern, delay_s):
    hub, phone = await pair(mesh)
    heard = []
    await (await phone.register_agent(7, handler=lambda message: heard.append(message.payload))).join_group(pattern)
    strict = HUB + b'[everyone]\nmay.publish-to = ["news.>"]\n'
    await hub.apply_policy(strict)
    publisher = await mesh.node("desk")
    chair = await publisher.register_agent(1)
    lamp = await mesh.node("lamp")
    await hub.apply_policy(strict + b'[lamps]\nnodes = ["lamp"]\nmay.watch = ["news.>"]\n')
    await (await lamp.register_agent(2, handler=lambda message: None)).join_group(pattern)
    await asyncio.sleep(3.3)

    # The publisher still holds the first event for the lamp when the policy changes.
    with mesh.simulation.partition("lamp"):
        await chair.publish("news.today", b"secret")
        await asyncio.sleep(0.01)
        applied = asyncio.Event()
        publisher.on_policy_change(applied.set)
        applying = asyncio.create_task(hub.apply_policy(OPEN + b'[everyone]\nmay.do = "everything"\n'))
        await applied.wait()
        await asyncio.sleep(delay_s)
        await chair.publish("news.today", b"new")
        await asyncio.sleep(1.0)
    await applying
    await asyncio.sleep(5.0)
    assert heard == [b"new"]


@simulated
async def test_forbidden_work_is_offered_ever_more_rarely_and_again_as_soon_as_it_is_allowed(mesh):
    hub, phone = await pair(mesh)
    runs = []

    async def work():
        runs.append(mesh.now)
        await asyncio.Event().wait()

    await phone.coordinator.singleton("one", work, ttl_s=3.0)
    await soon(lambda: runs)
    await hub.apply_policy(HUB)
    await asyncio.sleep(20.0)
    before = sum(each.count for each in (await hub.policy_status()).refusals)
    await asyncio.sleep(25.0)
    assert sum(each.count for each in (await hub.policy_status()).refusals) <= before + 2
    await hub.apply_policy(OPEN)
    await soon(lambda: len(runs) == 2, 8.0)


@simulated
async def test_a_function_that_is_forbidden_later_leaves_the_list_and_its_stream_names_the_line(mesh):
    async def count() -> AsyncIterator[int]:
        yield 1
        await asyncio.Event().wait()

    hub, phone = await pair(mesh)
    await hub.serve(count)
    await phone.registry.wait_for_capability("count")
    assert await phone.functions()
    stream = aiter(phone.remote(count)())
    await anext(stream)
    await hub.apply_policy(HUB)
    with pytest.raises(Refused, match=r'may.ask = \["count"\]'):
        await anext(stream)
    assert await phone.functions() == []


@simulated
async def test_shards_leave_a_forbidden_holder_without_the_wait_for_one_that_restarts(mesh):
    hub, _ = await pair(mesh)
    await hub.state.put("a", b"kept", consistency=ConsistencyLevel.QUORUM)
    await hub.apply_policy(HUB)
    assert (await hub.state.get("a", consistency=ConsistencyLevel.QUORUM)).data == b"kept"


@simulated
async def test_a_node_that_lets_nothing_in_is_in_maintenance_until_its_audit_log_works(mesh):
    hub, phone = await pair(mesh, b'when-audit-fails = "refuse"\n' + OPEN)
    node_of(phone).access.set_audit_state(is_written=False)
    await soon(lambda: hub.registry.nodes(NodeStatus.MAINTENANCE))
    phone.set_maintenance(False)
    assert phone.registry.nodes(NodeStatus.MAINTENANCE)
    node_of(phone).access.set_audit_state(is_written=True)
    await soon(lambda: not hub.registry.nodes(NodeStatus.MAINTENANCE))


# -- durable messages --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("way", ["to an agent", "by capability", "to a group", "to a queue"])
@simulated
async def test_durable_messages_that_the_receiver_refuses_can_be_replayed(mesh, way):
    hub, phone = await pair(mesh)
    heard, sender = [], await phone.register_agent(7)

    async def receiver(handler):
        agent = await hub.register_agent(1, ["work"], handler)
        await agent.join_group("work", queue="crew" if way == "to a queue" else None)
        return agent

    def send(payload):
        if way in ("to a group", "to a queue"):
            return sender.publish("work", payload, durable=True)
        return sender.send(1 if way == "to an agent" else Capability("work"), payload, durable=True)

    gate = asyncio.Event()

    async def handle(message):
        await gate.wait()
        heard.append((message.payload, message.from_agent, message.group))

    await receiver(handle)
    await phone.registry.wait_for_agent(1)
    receipts = [await send(b"%d" % number) for number in range(2)]
    await asyncio.sleep(0.5)
    await hub.apply_policy(HUB)
    gate.set()
    with pytest.raises(MessageRefused, match="does not allow phone"):
        await receipts[1].handled()
    assert await replay_all(hub) == 1
    await asyncio.sleep(0.5)
    assert len(await hub.dead_letters()) == 1, "it is still forbidden"
    await hub.apply_policy(OPEN)
    await replay_all(hub)
    await soon(lambda: len(heard) == 2)
    assert heard[1] == (b"1", *heard[0][1:])


@simulated
async def test_refused_messages_for_an_absent_agent_are_dead_letters_at_once_and_keep_their_order(mesh):
    hub, phone = await pair(mesh, HUB)
    heard, sender = [], await phone.register_agent(7)
    await hub.register_agent(1, handler=lambda message: heard.append(message.payload))
    await phone.registry.wait_for_agent(1)
    payloads = [b"%d" % number for number in range(20)]
    receipts = await asyncio.gather(*(sender.send(1, payload, durable=True) for payload in payloads))
    with pytest.raises(MessageRefused):
        await receipts[-1].handled()
    assert [letter.attempts for letter in await hub.dead_letters()] == [0] * 20
    await hub.apply_policy(OPEN)
    await replay_all(hub)
    await soon(lambda: heard == payloads)


@pytest.mark.parametrize("queue", [None, "crew"])
@simulated
async def test_the_publisher_keeps_the_copy_of_a_forbidden_member_as_a_dead_letter(mesh, queue):
    hub, phone = await pair(mesh)
    heard, publisher = [], await hub.register_agent(1)
    await (await hub.register_agent(2, handler=lambda message: None)).join_group("news")
    await (await phone.register_agent(7, handler=heard.append)).join_group("news", queue=queue)
    await asyncio.sleep(1.0)  # until the hub knows of the queue
    await (await publisher.publish("news", b"before", durable=True)).handled()
    await hub.apply_policy(HUB)
    await (await publisher.publish("news", b"meanwhile", durable=True)).handled()
    assert (await replay_all(hub), len(heard)) == (0, 1)
    await hub.apply_policy(OPEN)
    assert await replay_all(hub) == 1
    await soon(lambda: len(heard) == 2)
    assert (heard[1].payload, heard[1].from_agent, heard[1].group) == (b"meanwhile", 1, "news")
    assert await hub.dead_letters() == []


@simulated
async def test_a_member_that_was_forbidden_at_the_first_durable_message_gets_those_after_the_undoing(mesh):
    hub, phone = await pair(mesh)
    heard, publisher = [], await hub.register_agent(1)
    await (await hub.register_agent(2, handler=lambda message: None)).join_group("news")
    member = await phone.register_agent(7, handler=heard.append)
    await member.join_group("news", queue="crew")
    await soon(lambda: hub.registry.queues_of("news"))
    await hub.apply_policy(HUB)
    await publisher.publish("news", b"meanwhile", durable=True)
    await hub.apply_policy(OPEN)
    await (await publisher.publish("news", b"after", durable=True)).handled()
    assert [message.payload for message in heard] == [b"after"]


@simulated
async def test_wait_for_ready_refuses_a_forbidden_sender_and_waits_for_a_forbidden_receiver(mesh):
    hub, phone = await pair(mesh)
    await phone.register_agent(7, ["scan"], lambda message: b"done")
    await hub.apply_policy(HUB)
    with pytest.raises(Refused):
        await phone.request(Capability("doors"), wait_for_ready=True)
    waiting = asyncio.create_task(hub.request(Capability("scan"), wait_for_ready=True))
    await asyncio.sleep(3)
    assert not waiting.done()
    await hub.apply_policy(OPEN)
    assert (await waiting).payload == b"done"
