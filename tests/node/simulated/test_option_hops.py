"""Each option of a message, an event, a call or a job survives each hop between nodes, and each journal."""

import asyncio
from functools import partial

import pytest

import zmesh
from tests.support.directed import directed, nodes_of, serve
from tests.support.meshes import simulated
from tests.support.options import (
    CALL_OPTIONS,
    JOB_OPTIONS,
    MESSAGE_OPTIONS,
    Probe,
    assert_arrived,
    cases,
    job_options,
    job_probe,
    message_options,
    noting_requests,  # noqa: F401  # a fixture
    probe,
    stream_probe,
)
from tests.support.real_meshes import near_size
from zmesh.base.limits import INLINE_BYTES

pytestmark = pytest.mark.computes

WORK = zmesh.Capability("work")
SEND = "priority ttl_ms message_type encoding durable"
PUBLISH = "priority encoding key durable"


async def read_stream(agent, payload, **options):
    return [item async for item in agent.stream(9, payload, **options)]


def send_message(network, to, payload, ttl_ms=0, **options):
    return network.send_message(zmesh.AgentMessage(7, to, payload, ttl=ttl_ms, **options))


def ways_to_send(network, agent):
    """Each way reaches agent 9 once. It comes with the options that it accepts."""
    return {
        "send": (partial(agent.send, 9), SEND),
        "send to a capability": (partial(agent.send, WORK), SEND),
        "send_message": (partial(send_message, network, 9), "priority ttl_ms message_type encoding"),
        "request": (partial(agent.request, 9), "priority encoding"),
        "request a capability": (partial(agent.request, WORK), "priority encoding"),
        "idempotent request": (partial(agent.request, WORK, idempotent=True), "priority encoding"),
        "hedged request": (partial(agent.request, WORK, idempotent=True, hedge_after_s=60), "priority encoding"),
        "request with progress": (partial(agent.request, 9, idle_timeout_s=60), "priority encoding"),
        "stream": (partial(read_stream, agent), "priority encoding"),
        "idempotent stream": (partial(read_stream, agent, idempotent=True), "priority encoding"),
        "publish": (partial(agent.publish, "news"), PUBLISH),
        "publish to a queue": (partial(agent.publish, "tasks"), PUBLISH),
        "broadcast": (agent.broadcast, "encoding"),
        "broadcast_message": (partial(send_message, network, None), "priority ttl_ms message_type encoding"),
    }


async def register_receiver(network, handler, agent_id=9):
    agent = await network.register_agent(agent_id, ["work"], handler=handler)
    await agent.join_group("news")
    await agent.join_group("tasks", queue="workers")


@pytest.mark.parametrize("hop", ["one node", "link"])
@simulated
async def test_options_of_a_message_survive(mesh, hop):
    sender = await mesh.node("sender")
    receiver = sender if hop == "one node" else await mesh.node("receiver")
    received = asyncio.Queue()
    await register_receiver(receiver, lambda message: received.put_nowait(message) or b"")
    agent = await sender.register_agent(7)
    await asyncio.sleep(2.0)
    for way, (send, names) in ways_to_send(sender, agent).items():
        for given in cases(MESSAGE_OPTIONS, names):
            # The second message finds a cached route, and the third is too large for a record.
            for payload in b"1", b"2", b"3" * (INLINE_BYTES + 1):
                await send(payload, **given)
                message = await received.get()
                assert (way, message.payload) == (way, payload)
                assert_arrived(given, message_options(message), way)


@pytest.mark.usefixtures("single_ring")
@simulated
async def test_options_of_a_broadcast_survive_the_relays_of_a_tree(mesh, monkeypatch):
    near_size(monkeypatch, 1)
    sender, *others = [await mesh.node(f"n{number}") for number in range(6)]
    await sender.register_agent(7)
    agents = [await node.register_agent() for node in others]
    for given in cases(MESSAGE_OPTIONS, "priority ttl_ms message_type encoding"):
        await send_message(sender, None, b"1", **given)
        for agent in agents:
            assert_arrived(given, message_options(await anext(agent)))


@pytest.mark.parametrize("hop", ["both journals", "receiver's journal", "reassignment", "takeover", "dead letters"])
@directed
async def test_options_of_a_durable_message_survive(mesh, hop):
    other, receiver, sender = [await mesh.node(name, durable_attempts=2) for name in ("other", "receiver", "sender")]
    received = []

    async def stall(_message):
        if hop == "dead letters":
            raise ValueError
        await asyncio.Event().wait()

    await receiver.call(register_receiver, receiver.network, stall)
    agent = await sender.agent(7)
    await asyncio.sleep(2.0)
    ways = ways_to_send(sender.network, agent)
    names = ["send to a capability", "publish to a queue"]
    names += [] if hop in ("reassignment", "takeover") else ["send", "publish"]
    sent = {}
    for name in names:
        send, options = ways[name]
        sent[name] = cases(MESSAGE_OPTIONS, options)[-1]
        await sender.call(send, name.encode(), **sent[name])
    await asyncio.sleep(1.0)

    if hop == "both journals":
        mesh.kill("sender", "receiver")
        await sender.start()
    elif hop == "reassignment":
        mesh.kill("receiver")
    elif hop == "dead letters":
        await asyncio.sleep(10.0)
    else:
        await sender.leave()
    if hop != "reassignment":
        await receiver.start()
    heir = other if hop == "reassignment" else receiver
    await heir.call(register_receiver, heir.network, received.append, 10 if hop == "takeover" else 9)
    if hop == "dead letters":
        letters = await heir.call(heir.network.dead_letters)
        assert await heir.call(heir.network.replay_dead_letters, [each.letter for each in letters]) == len(sent)
    await mesh.until(lambda: len(received) >= len(sent), 30.0)
    for message in received:
        way = message.payload.decode()
        assert_arrived(sent[way], message_options(message), way)


@pytest.mark.parametrize("hop", ["one node", "link"])
@simulated
async def test_options_of_an_event_survive(mesh, hop):
    publisher = await mesh.node("publisher")
    subscriber = publisher if hop == "one node" else await mesh.node("subscriber")
    topic = publisher.topic("rooms", int)
    for subscription in {}, {"queue": "workers"}, {"queue": "keepers", "durable": True}, {"newest": True}:
        async with subscriber.topic("rooms", int).subscribe(**subscription) as events:
            for given in {"key": "hall"}, {"durable": True}, {"key": "hall", "retain": True}:
                await topic.publish(1, **given)
                event = await anext(events)
                assert (event.key, bool(event.durable_id)) == (given.get("key", ""), "durable" in given)
    await topic.publish(2, key="attic", retain=True, ttl_s=30)
    for keys in {"hall", "attic"}, {"hall"}:
        await asyncio.sleep(20)
        async with subscriber.topic("rooms", int).subscribe(last_values=True) as events:
            await topic.publish(3, key="end")
            assert {(await anext(events)).key for _ in range(len(keys) + 1)} == {*keys, "end"}


# -- calls -------------------------------------------------------------------------------------------------------------


async def remotes_of_functions(mesh, hop):
    caller = await mesh.node("caller")
    worker = caller if hop == "function on one node" else await mesh.node("worker")
    for function in probe, stream_probe:
        await worker.serve(function, concurrency=1 if hop == "function with slots" else None)
    return [partial(caller.remote, function) for function in (probe, stream_probe)]


async def remotes_of_actor(mesh, hop):
    """The calls arrive at the hub, which forwards them unless it owns the key."""
    hub, other, caller = [await mesh.node(name) for name in ("hub", "other", "caller")]
    await hub.serve(Probe)
    await other.serve(Probe)
    await asyncio.sleep(20.0)
    keys = {await caller.remote(Probe.owner, key=key)(): key for key in "abcdefgh"}
    key = keys["other" if hop == "forwarded actor" else "hub"]
    return [
        partial(caller.remote, method, key=key, to=agent.agent_id)
        for method in (Probe.write, Probe.read, Probe.stream)
        for agent in caller.registry.agents(f"Probe.{method.__name__}", node_id="hub")
    ]


async def outcome(call):
    return [item async for item in call][-1] if hasattr(call, "__aiter__") else await call


@pytest.mark.usefixtures("noting_requests")
@pytest.mark.parametrize("hop", ["function on one node", "function", "function with slots", "actor", "forwarded actor"])
@simulated
async def test_options_of_a_call_survive(mesh, hop):
    remotes = await (remotes_of_actor if hop.endswith("actor") else remotes_of_functions)(mesh, hop)
    assert len(remotes) >= 2
    for remote in remotes:
        for more in {}, {"idempotent": True}, {"idle_timeout_s": 60}:
            for given in cases(CALL_OPTIONS):
                assert_arrived(given, await outcome(remote(**given, **more)()))
        reports = []
        await outcome(remote(on_progress=reports.append)(1))
        assert [(each.fraction, each.text) for each in reports] == [(0.5, "half")]
        began = mesh.now
        with pytest.raises(zmesh.RequestTimeout):
            await outcome(remote(timeout_s=2)(100))
        await outcome(remote()())  # The timeout has cancelled the call, which would block this one.
        assert mesh.now - began < 3


# -- jobs --------------------------------------------------------------------------------------------------------------


@zmesh.function(durable=True)
async def parent(context: zmesh.Context) -> list[str]:
    return [(await context.network.remote(job_probe, **given).spawn()).id for given in cases(JOB_OPTIONS)]


@pytest.mark.parametrize("spawner", ["program", "job"])
@directed
async def test_options_of_a_job_survive_a_claim_a_retry_and_restarts(mesh, spawner):
    store, worker = await nodes_of(mesh, "worker")
    await serve(worker, job_probe)
    await serve(worker, parent)
    if spawner == "job":
        ids = await store.call((await store.call(store.network.remote(parent).spawn)).result)
    else:
        ids = [(await store.call(store.network.remote(job_probe, **given).spawn)).id for given in cases(JOB_OPTIONS)]

    async def for_all(method):
        await asyncio.sleep(2.0)
        jobs = await store.call(lambda: [store.network.jobs.get("job_probe", each) for each in ids])
        return [await store.call(getattr(job, method)) for job in jobs]

    async def check():
        for given, status in zip(cases(JOB_OPTIONS), await for_all("status"), strict=True):
            assert_arrived(given, job_options(status))

    await check()
    await for_all("cancel")
    await for_all("retry")
    await check()
    await store.start()
    await worker.start()
    await serve(worker, job_probe)
    await check()
