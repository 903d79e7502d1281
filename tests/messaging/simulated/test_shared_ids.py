"""A second agent with the id of a live agent loses nothing silently."""

import asyncio
from functools import partial

import pytest

from tests.support.directed import DirectedNode, directed
from tests.support.real_meshes import node_of
from tests.support.stops import by_sigterm, normally, stop
from zmesh import AgentExists, AgentMessage, Capability, MessageFailed
from zmesh.testing.environment.control_plane import StatedAddresses

SCRIPT = 1
WORKER = 2
WORK = Capability("work")
NAMES_OWNER = "cannot send as agent 1, because node first has registered that id"


async def start(mesh):
    """Start a worker, and the first copy of a script. Returns that copy, and the payloads that the worker gets."""
    got = []
    worker = await mesh.node("worker")
    agent = await worker.agent(WORKER, [WORK.name], lambda message: got.append(message.payload))
    await worker.call(agent.join_group, "news")
    first = await mesh.node("first", voter=False)
    await first.agent(SCRIPT)
    await asyncio.sleep(2)
    return first, got


def ways_to_send(network, agent):
    async def stream(payload):
        return [item async for item in agent.stream(WORKER, payload)]

    def send_message(to, payload, **options):
        return network.send_message(AgentMessage(SCRIPT, to, payload), **options)

    return {
        b"send": partial(agent.send, WORKER),
        b"capability": partial(agent.send, WORK),
        b"ready": partial(agent.send, WORKER, wait_for_ready=True),
        b"durable": partial(agent.send, WORKER, durable=True),
        b"request": partial(agent.request, WORKER),
        b"request any": partial(agent.request, WORK, idempotent=True),
        b"stream": stream,
        b"publish": partial(agent.publish, "news"),
        b"publish at once": partial(agent.publish, "news", wait=False),
        b"publish durably": partial(agent.publish, "news", durable=True),
        b"broadcast": agent.broadcast,
        b"message": partial(send_message, WORKER),
        b"message any": partial(send_message, WORK),
        b"message all": partial(send_message, None),
        b"durable message": partial(send_message, WORKER, durable=True),
    }


@pytest.mark.parametrize("ending", ["stop", "kill"])
@directed
async def test_a_second_agent_raises_until_the_id_is_its_own(mesh, ending):
    first, got = await start(mesh)
    second = await mesh.node("second", voter=False)
    # Another agent's messages leave cached routes, and open the journal.
    await second.call(second.network.send_message, AgentMessage(0, WORKER, b"other"), wait_for_ready=True)
    await second.call((await second.agent()).send, WORKER, b"other", durable=True)
    ways = ways_to_send(second.network, await second.agent(SCRIPT))
    for payload, send in ways.items():
        with pytest.raises(AgentExists, match=NAMES_OWNER):
            await second.call(send, payload)
    assert got == [b"other", b"other"]

    if ending == "stop":
        await stop(first)
    else:
        mesh.kill("first")
    await asyncio.sleep(3)
    for payload, send in ways.items():
        await second.call(send, payload)
    await asyncio.sleep(2)
    assert sorted(got[2:]) == sorted(ways)


@pytest.mark.parametrize("way", [b"send", b"ready", b"request", b"publish", b"message"])
@directed
async def test_the_first_send_of_a_second_copy_raises(mesh, way, monkeypatch):
    first, _ = await start(mesh)
    second = DirectedNode(mesh, "second")
    # A real node lists a member only after a handshake, which takes longer with the owner than with the worker.
    hidden = {"first"}
    route_of = StatedAddresses.route_of
    monkeypatch.setattr(StatedAddresses, "route_of", lambda own, name: None if name in hidden else route_of(own, name))
    await second.start(voter=False)
    sending = second.call(ways_to_send(second.network, await second.agent(SCRIPT))[way], way)
    await asyncio.sleep(0.2)
    hidden.clear()
    await first.agent()  # A change of its record makes the new node look for the route again.
    with pytest.raises(AgentExists, match=NAMES_OWNER):
        await sending


@pytest.mark.parametrize("ending", ["close", "kill"])
@directed
async def test_an_agent_that_takes_over_an_id_sends_at_once(mesh, ending):
    first, got = await start(mesh)
    second = await mesh.node("second", voter=False)
    await asyncio.sleep(2)
    if ending == "close":
        await first.call(first.network.unregister_agent, SCRIPT)
    else:
        mesh.kill("first")
    await second.call((await second.agent(SCRIPT)).request, WORKER, b"task")
    assert got == [b"task"]


@directed
async def test_a_send_that_may_not_wait_raises_in_time(mesh):
    await start(mesh)
    second = await mesh.node("second", voter=False)
    await asyncio.sleep(2)
    agent = await second.agent(SCRIPT)
    began = mesh.now
    for send in partial(agent.request, WORKER, timeout_s=0.2), partial(agent.publish, "news", b"", wait=False):
        with pytest.raises(AgentExists):
            await second.call(send)
    assert mesh.now - began < 0.3


@directed
async def test_what_was_sent_before_the_owner_was_known_is_refused_with_its_name(mesh, caplog, monkeypatch):
    got = []
    worker = await mesh.node("worker")
    await worker.call((await worker.agent(WORKER, handler=got.append)).join_group, "news")
    first = await mesh.node("first", voter=False)
    second = await mesh.node("second", voter=False)
    await second.call((await second.agent()).publish, "weather", b"")
    await asyncio.sleep(2)
    member_events = node_of(second.network).member_events
    notices = []
    monkeypatch.setattr(member_events, "notify", notices.append)
    await first.agent(SCRIPT)
    await asyncio.sleep(2)

    agent = await second.agent(SCRIPT)
    receipt = await second.call(agent.send, WORKER, b"")
    await second.call(agent.publish, "news", b"")
    with pytest.raises(AgentExists, match=NAMES_OWNER):
        await second.call(agent.request, WORKER)
    with pytest.raises(MessageFailed, match=NAMES_OWNER):
        await second.call(receipt.handled)
    await asyncio.sleep(3)
    assert [NAMES_OWNER in loss.detail for loss in worker.network.losses()] == [True] * 3
    assert NAMES_OWNER in caplog.text
    assert "policy" not in caplog.text

    # The agent's cached route ends with the news.
    monkeypatch.undo()
    for notice in notices:
        await second.call(member_events.notify, notice)
    with pytest.raises(AgentExists, match=NAMES_OWNER):
        await second.call(agent.send, WORKER, b"")
    assert got == []


@directed
async def test_a_second_copy_still_talks_to_its_own_agents_and_answers(mesh):
    await start(mesh)
    second = await mesh.node("second", voter=False)
    await asyncio.sleep(2)
    agent = await second.agent(SCRIPT, handler=lambda _message: b"second")
    helper = await second.agent(WORKER, handler=lambda _message: b"own worker")
    assert (await second.call(agent.request, WORKER)).payload == b"own worker"
    assert (await second.call(helper.request, SCRIPT)).payload == b"second"
    with pytest.raises(AgentExists, match=NAMES_OWNER):
        await second.call(agent.broadcast, b"")


@directed
async def test_a_second_copy_answers_only_for_capabilities_that_the_owner_lacks(mesh):
    desk = await mesh.node("desk")
    caller = await desk.agent(SCRIPT)
    for name, capabilities in [("first", ["old"]), ("second", ["old", "new"])]:
        node = await mesh.node(name, voter=False)
        await node.agent(WORKER, capabilities, lambda _message, name=name: name.encode())
        await asyncio.sleep(2)

    async def answers_for(to):
        return [(await desk.call(caller.request, to)).payload for _ in range(2)]

    assert await answers_for(Capability("old")) == [b"first"] * 2
    assert await answers_for(Capability("new")) == [b"second"] * 2
    assert await answers_for(WORKER) == [b"first"] * 2


async def by_closing(network):
    await network.unregister_agent(WORKER)


async def after_a_drain(network):
    await network.drain()


@pytest.mark.parametrize("ending", [normally, by_sigterm, by_closing, after_a_drain])
@pytest.mark.parametrize("takes_s", [3, 15])
@directed
async def test_a_replacement_sends_its_results_once_the_stopping_owner_has_finished(mesh, takes_s, ending):
    async def start_worker(name):
        async def work(message):
            await asyncio.sleep(takes_s if message.payload == b"long" else 0)
            await agent.send(SCRIPT, message.payload)

        node = await mesh.node(name, voter=False)
        agent = await node.agent(WORKER, [WORK.name], work)
        return node

    results = []
    desk = await mesh.node("desk")
    planner = await desk.agent(SCRIPT, handler=lambda message: results.append(message.payload))
    old = await start_worker("old")
    await start_worker("new")
    await asyncio.sleep(6)
    await desk.call(planner.send, WORKER, b"long")
    await asyncio.sleep(0.1)
    stopping = asyncio.create_task(stop(old, ending))
    await asyncio.sleep(1)
    for number in range(10):
        await desk.call(planner.send, WORK, b"%d" % number)
    await stopping
    await stop(old)
    await mesh.until(lambda: len(results) == 11, 5)
    assert results == [b"long", *(b"%d" % number for number in range(10))]
