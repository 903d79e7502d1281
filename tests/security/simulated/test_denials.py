"""Whatever the policy forbids a node to serve is paused, reported with the missing line, and resumed."""

import asyncio
from dataclasses import dataclass

import pytest

import zmesh
from tests.security.simulated.test_policy_changes import OPEN, pair, phone_may, soon
from tests.support.meshes import simulated

STATE = 'may.read = [">"]', 'may.write = [">"]', 'may.ask = [">"]'
NARROW = phone_may('may.offer = ["pay", "Chat.*"]', *STATE)
ORDERS = pytest.mark.parametrize("is_policy_first", [True, False], ids=["at startup", "later"])


def pay() -> str:
    return "paid"


def refund() -> str:
    return "refunded"


@zmesh.actor
@dataclass
class Chat:
    count: int = 0

    @zmesh.function
    def say(self) -> int:
        self.count += 1
        return self.count


def reader(got, **options):
    @zmesh.subscriber("news", **options)
    async def read(number: int) -> None:
        got.append(number)

    return read


def paused(node):
    return [each.reason for each in node.problems() if each.kind == "paused_by_policy"]


async def deny(mesh, part, line, *, is_policy_first):
    """Serve a forbidden part beside an allowed function, and check what all kinds of parts have in common."""
    hub, phone = await pair(mesh, NARROW if is_policy_first else OPEN)
    agent = await phone.serve(part)
    await phone.serve(pay)
    await hub.apply_policy(NARROW)
    await asyncio.sleep(1.0)
    assert [line in each for each in paused(phone)] == [True]
    assert await hub.remote(pay)() == "paid"
    return hub, phone, agent


@ORDERS
@pytest.mark.parametrize(
    ("part", "name", "arguments", "result"), [(refund, "refund", {}, "refunded"), (Chat, "Chat.say", {"key": "a"}, 1)]
)
@simulated
async def test_forbidden_function_or_actor_is_paused_until_it_is_allowed(
    mesh, caplog, part, name, arguments, result, is_policy_first
):
    line = f'may.offer = ["{part.__name__}"]'
    hub, phone, _ = await deny(mesh, part, line, is_policy_first=is_policy_first)
    assert line in caplog.text
    assert [info.name for info in await hub.functions()] == ["pay"]
    for caller in hub, phone:
        with pytest.raises(zmesh.UnknownFunction) as caught:
            await caller.remote(name)(**arguments)
        assert line in str(caught.value)
    await hub.apply_policy(OPEN)
    await asyncio.sleep(1.0)
    assert (await hub.remote(name, timeout_s=30)(**arguments), paused(phone)) == (result, [])


@simulated
async def test_calls_of_a_paused_actor_go_to_another_host(mesh):
    hub, _, _ = await deny(mesh, Chat, "Chat", is_policy_first=True)
    await hub.serve(Chat)
    assert [await hub.remote(Chat.say, key="a")() for _ in range(4)] == [1, 2, 3, 4]


@simulated
async def test_call_that_waits_for_an_owner_is_told_of_a_denial(mesh):
    hub, phone, _ = await deny(mesh, Chat, "Chat", is_policy_first=True)
    (method,) = (each for each in hub.registry.agents() if "function.actor" in each.metadata)
    with pytest.raises(zmesh.UnknownAgent, match=r'may\.offer = \["Chat"\]'):
        await (await hub.register_agent()).request(method.agent_id, b'{"key": "a"}')
    assert paused(phone)


@ORDERS
@pytest.mark.parametrize("options", [{}, {"last_values": True}, {"queue": "q"}, {"queue": "q", "durable": True}])
@simulated
async def test_forbidden_subscriber_is_paused_until_it_is_allowed(mesh, options, is_policy_first):
    got = []
    hub, phone, _ = await deny(
        mesh, reader(got, **options), 'may.subscribe-to = ["news"]', is_policy_first=is_policy_first
    )
    await hub.topic("news", int).publish(1)
    await asyncio.sleep(1.0)
    await hub.apply_policy(OPEN)
    await asyncio.sleep(2.0)
    await hub.topic("news", int).publish(2, durable="durable" in options)
    await soon(lambda: got)
    assert (got, paused(phone)) == ([2], [])


@pytest.mark.parametrize("restarts", [False, True])
@simulated
async def test_events_of_a_paused_durable_group_wait_for_it(mesh, restarts):
    got = []
    read = reader(got, queue="q", durable=True)
    hub, phone, agent = await deny(mesh, read, "news", is_policy_first=False)
    if restarts:
        await agent.close()
        await phone.serve(read)
    await hub.topic("news", int).publish(1, durable=True)
    await asyncio.sleep(2.0)
    assert (got, await hub.dead_letters(), await phone.dead_letters()) == ([], [], [])
    await hub.apply_policy(OPEN)
    await soon(lambda: got == [1])


@pytest.mark.parametrize("ending", ["close", "leave"])
@simulated
async def test_paused_subscriber_that_has_ended_is_no_problem_and_does_not_resume(mesh, ending):
    got = []
    hub, phone, agent = await deny(mesh, reader(got), "news", is_policy_first=True)
    await (agent.close() if ending == "close" else agent.leave_group("news"))
    await soon(lambda: not paused(phone))
    await hub.apply_policy(OPEN)
    await asyncio.sleep(1.0)
    await hub.topic("news", int).publish(1)
    await asyncio.sleep(1.0)
    assert (got, phone.problems(), phone.past_incidents()[-1].kind) == ([], [], "paused_by_policy")


@simulated
async def test_only_a_function_named_echo_is_reported(mesh):
    _, phone = await pair(mesh, NARROW)
    await phone.register_agent(capabilities=["echo"])
    await asyncio.sleep(0.1)
    assert paused(phone) == []
    await phone.serve(pay, name="echo")
    await soon(lambda: paused(phone))


@simulated
async def test_gap_that_the_policy_has_caused_says_so(mesh, caplog):
    hub, phone = await pair(mesh)
    news = hub.topic("news", int)
    await phone.serve(reader([]))
    async with phone.topic("news", int).subscribe() as events:
        for number, policy in enumerate((OPEN, NARROW, OPEN)):
            await hub.apply_policy(policy)
            await asyncio.sleep(1.0)
            await news.publish(number)
            await asyncio.sleep(1.0)
        assert [(await events.receive(5)).value for _ in range(2)] == [0, 2]
    gaps = [record.getMessage() for record in caplog.records if "has missed 1 events" in record.getMessage()]
    assert ["policy did not allow" in each and "slowly" not in each for each in gaps] == [True, True]


@simulated
async def test_lock_or_singleton_that_the_policy_has_ended_names_the_missing_line(mesh):
    hub, phone = await pair(mesh)
    await phone.coordinator.singleton("sweep", asyncio.Event().wait, ttl_s=2.0)
    lock = await phone.coordinator.lock("door", ttl_s=2.0, raise_if_lost=True).acquire()
    await hub.apply_policy(NARROW)
    await lock.lost()
    await soon(lambda: any('may.lock = ["sweep"]' in each.reason for each in phone.problems()))
    await hub.apply_policy(OPEN)
    with pytest.raises(zmesh.LockLost, match=r'may\.lock = \["door"\]$'):
        await lock.release()
    lost = [each.reason for each in phone.past_incidents() if each.kind == "lease_lost" and "door" in each.source]
    assert ['may.lock = ["door"]' in each for each in lost] == [True]
    await soon(lambda: not any("sweep" in each.reason for each in phone.problems()))
