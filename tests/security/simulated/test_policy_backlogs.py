"""A new policy also applies to the messages that wait in a mailbox, or are on their way to it."""

import asyncio
from functools import partial

import pytest

from tests.security.simulated.test_policy_changes import HUB, OPEN, pair, phone_may, soon
from tests.support.meshes import simulated
from zmesh import Capability, MessageFailed
from zmesh.testing import Delay, Rule
from zmesh.testing.authority import certify

PAYLOADS = [b"1", b"2", b"3"]


class SlowReceiver:
    """Its handler takes the first message, and then waits for the gate."""

    def __init__(self):
        self.heard = []
        self.gate = asyncio.Event()

    async def handle(self, message):
        self.heard.append(message.payload)
        await self.gate.wait()

    async def finish(self):
        self.gate.set()
        await asyncio.sleep(2.0)
        return self.heard


def refusals_of(node):
    return [loss.detail for loss in node.losses() if loss.cause == "refused"]


@pytest.mark.parametrize(
    ("queue", "policy", "keeps"),
    [
        (None, HUB, False),
        (None, phone_may('may.watch = ["news"]'), True),
        ("crew", phone_may('may.watch = ["news"]'), False),
        ("crew", phone_may('may.subscribe-to = ["news"]'), True),
    ],
    ids=["forbidden subscriber", "watcher", "forbidden member", "member"],
)
@simulated
async def test_waiting_events_need_the_right_of_their_subscriber(mesh, queue, policy, keeps):
    hub, phone = await pair(mesh)
    receiver = SlowReceiver()
    await (await phone.register_agent(7, handler=receiver.handle, concurrency=1)).join_group("news", queue=queue)
    publisher = await hub.register_agent(1)
    for payload in PAYLOADS:
        await publisher.publish("news", payload)
    await soon(lambda: receiver.heard)
    await hub.apply_policy(policy)
    assert await receiver.finish() == (PAYLOADS if keeps else PAYLOADS[:1])
    assert bool(refusals_of(phone)) is not keeps
    assert all("does not allow phone to subscribe to news" in detail for detail in refusals_of(phone))


@pytest.mark.parametrize("queue", [None, "crew"])
@simulated
async def test_a_forbidden_subscriber_refuses_the_events_of_a_publisher_that_has_the_old_policy(mesh, queue):
    hub, phone = await pair(mesh)
    desk = await mesh.node("desk")
    both = HUB.replace(b'["hub"]', b'["hub", "desk"]')
    await hub.apply_policy(both + OPEN.removeprefix(HUB))
    heard = []
    agent = await phone.register_agent(7, handler=lambda message: heard.append(message.payload))
    await agent.join_group("news", queue=queue)
    publisher = await desk.register_agent(1)
    await publisher.publish("news", b"before")
    await soon(lambda: heard)
    with mesh.simulation.rules(Rule(targets=("desk",), delay=Delay.fixed(0.4))):
        applying = asyncio.create_task(hub.apply_policy(both))
        await soon(lambda: any(problem.kind == "paused_by_policy" for problem in phone.problems()))
        await publisher.publish("news", b"after")
        await soon(lambda: refusals_of(phone))
        await applying
    assert heard == [b"before"]
    assert "does not allow phone to subscribe to news" in refusals_of(phone)[0]


@simulated
async def test_the_backlog_of_a_forbidden_member_goes_to_another_one(mesh):
    hub, phone = await pair(mesh)
    forbidden = SlowReceiver()
    await (await phone.register_agent(7, handler=forbidden.handle, concurrency=1)).join_group("jobs", queue="crew")
    publisher = await hub.register_agent(1)
    for payload in PAYLOADS:
        await publisher.publish("jobs", payload)
    await soon(lambda: forbidden.heard)
    other = SlowReceiver()
    await (await hub.register_agent(2, handler=other.handle)).join_group("jobs", queue="crew")
    assert other.heard == []
    await hub.apply_policy(HUB)
    assert await other.finish() == PAYLOADS[1:]


@pytest.mark.parametrize("way", ["send", "durable send", "broadcast", "publish"])
@pytest.mark.parametrize("is_allowed", [False, True])
@simulated
async def test_waiting_messages_of_a_closed_agent_are_judged_by_its_machine(mesh, way, is_allowed):
    hub, phone = await pair(mesh)
    receiver = SlowReceiver()
    await (await hub.register_agent(1, handler=receiver.handle, concurrency=1)).join_group("news")
    sender = await phone.register_agent(7, ["report"])
    await phone.registry.wait_for_agent(1)
    calls = {
        "send": partial(sender.send, 1),
        "durable send": partial(sender.send, 1, durable=True),
        "broadcast": sender.broadcast,
        "publish": partial(sender.publish, "news"),
    }
    await sender.send(1, b"first")
    await soon(lambda: receiver.heard)
    await (await calls[way](b"second")).delivered()
    await sender.close()
    await soon(lambda: not hub.registry.agents_of("phone").get(7))
    reporters = b'\n[reporters]\ncapabilities = ["report"]\nmay.send-to = ["everyone"]\nmay.publish-to = ["news"]'
    await hub.apply_policy(phone_may('may.offer = ["report"]' if is_allowed else 'may.offer = ["other"]') + reporters)
    assert await receiver.finish() == ([b"first", b"second"] if is_allowed else [b"first"])


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("count", [2, 50])
@simulated
async def test_the_audit_log_counts_each_refused_message_of_a_batch(mesh, durable, count):
    audit_log = certify(mesh.simulation.world, {})
    hub, phone = await pair(mesh)
    receiver = SlowReceiver()
    await hub.register_agent(1, handler=receiver.handle, concurrency=1)
    sender = await phone.register_agent(7)
    await sender.send(1, b"first", wait_for_ready=True)
    await soon(lambda: receiver.heard)
    receipts = await asyncio.gather(*(sender.send(1, b"later", durable=durable) for _ in range(count)))
    await receipts[-1].delivered()
    await hub.apply_policy(HUB)
    assert await receiver.finish() == [b"first"]
    await hub.leave_network()
    assert sum(entry.count for entry in audit_log.entries if entry.event == "request.refused") == count


@pytest.mark.parametrize("outage_s", [1.5, 2.5, 4.0, 10.0, 40.0])
@simulated
async def test_a_forbidden_member_does_not_hide_an_allowed_one_that_is_cut_off(mesh, outage_s):
    hub, phone = await pair(mesh, b"")
    desk = await mesh.node("desk")
    heard = []
    await (await phone.register_agent(7, handler=lambda message: None)).join_group("jobs", queue="crew")
    member = await desk.register_agent(8, handler=lambda message: heard.append(message.payload))
    await member.join_group("jobs", queue="crew")
    publisher = await hub.register_agent(1)
    await hub.apply_policy(HUB.replace(b'["hub"]', b'["hub", "desk"]'))
    with mesh.simulation.partition("desk"):
        await asyncio.sleep(outage_s)
        await publisher.publish("jobs", b"job")
    await soon(lambda: heard == [b"job"])


@simulated
async def test_the_dead_letter_for_an_agent_that_has_not_rejoined_its_group_says_so(mesh):
    hub = await mesh.node("hub", durable_attempts=2)
    await hub.apply_policy(HUB)
    subscriber = await hub.register_agent(2)
    await subscriber.join_group("news")
    receipt = await (await hub.register_agent(1)).publish("news", b"", durable=True)
    await receipt.delivered()
    await subscriber.close()
    await hub.register_agent(2, handler=lambda message: None)
    with pytest.raises(MessageFailed):
        await receipt.handled(timeout_s=60)
    (letter,) = await hub.dead_letters()
    assert "has not joined the group" in letter.error


@pytest.mark.parametrize("to", [1, Capability("work")], ids=["id", "capability"])
@simulated
async def test_an_allowed_durable_message_that_arrives_during_its_agents_restart_is_handled(mesh, to):
    hub, phone = await pair(mesh, phone_may('may.ask = ["work"]'))
    heard = []
    worker = await hub.register_agent(1, ["work"], lambda message: None)
    sender = await phone.register_agent(7)
    await (await sender.send(to, b"first", durable=True, wait_for_ready=True)).handled()
    with mesh.simulation.rules(Rule(delay=Delay.fixed(0.2))):
        receipt = await sender.send(to, b"second", durable=True)
        await worker.close()
        await asyncio.sleep(1.0)
    await hub.register_agent(1, ["work"], lambda message: heard.append(message.payload))
    await receipt.handled(timeout_s=30)
    assert (heard, await hub.dead_letters()) == ([b"second"], [])
