"""Whoever hears from a node can address the agents that the node had registered by then."""

import asyncio

import pytest

from tests.support.meshes import simulated
from tests.support.real_meshes import near_size, node_of
from zmesh import AgentMessage, Capability, MessagePriority, UnknownAgent
from zmesh.base.records import MAX_RECENT_AGENTS
from zmesh.registry.registrations import MAX_RECENT_CHARS, RECORD_TIMEOUT_S

LISTENER = 1
CREATOR = 2
WAYS_TO_TELL = {
    "message": lambda network, agent: agent.send(LISTENER, b""),
    "urgent message": lambda network, agent: agent.send(LISTENER, b"", priority=MessagePriority.CRITICAL),
    "large message": lambda network, agent: agent.send(LISTENER, bytes(50_000)),
    "durable message": lambda network, agent: agent.send(LISTENER, b"", durable=True),
    "broadcast": lambda network, agent: network.broadcast_message(b""),
    "broadcast with options": lambda network, agent: network.send_message(
        AgentMessage(CREATOR, payload=b"", ttl=60_000)
    ),
    "publication": lambda network, agent: agent.publish("news", b""),
}


class Pair:
    """A node that creates agents, and one that hears from it."""

    async def start(self, mesh, way="message", size=2):
        *_, self.here, self.there = [await mesh.node(f"n{number}") for number in range(size)]
        self.way = WAYS_TO_TELL[way]
        self.listener = await self.here.register_agent(LISTENER)
        await self.listener.join_group("news")
        self.creator = await self.there.register_agent(CREATOR)
        await asyncio.sleep(5)
        await self.tell()
        await asyncio.sleep(5)
        return self

    async def tell(self):
        await self.way(self.there, self.creator)
        await anext(self.listener)

    async def create(self, agent_id, *capabilities):
        return await self.there.register_agent(agent_id, capabilities, handler=lambda _: b"%d" % agent_id)

    async def ask(self, to):
        return int((await self.listener.request(to, b"")).payload)

    def stop_records(self):
        node_of(self.there).control.update_record = lambda **_changes: None


async def address_new_agents(pair):
    for agent_id in range(10, 16, 3):
        await pair.create(agent_id)
        await pair.tell()
        assert await pair.ask(agent_id) == agent_id
        await pair.create(agent_id + 1)
        await pair.tell()
        await (await pair.here.send_message(AgentMessage(LISTENER, agent_id + 1, b""))).handled()
        await pair.create(agent_id + 2, f"skill-{agent_id}")
        await pair.tell()
        assert await pair.ask(Capability(f"skill-{agent_id}")) == agent_id + 2


@pytest.mark.parametrize("way", WAYS_TO_TELL)
@simulated
async def test_a_message_never_overtakes_a_registration(mesh, way):
    await address_new_agents(await Pair().start(mesh, way))


@pytest.mark.parametrize("way", ["message", "broadcast"])
@simulated
async def test_a_message_never_overtakes_a_registration_in_a_wide_mesh(mesh, way, monkeypatch):
    near_size(monkeypatch, 1)
    await address_new_agents(await Pair().start(mesh, way, size=12))


@simulated
async def test_the_id_in_a_reply_is_usable_without_the_record(mesh):
    pair = await Pair().start(mesh)

    async def create(message):
        return b"%d" % (await pair.create(int(message.payload))).agent_id

    await pair.there.register_agent(3, handler=create)
    await pair.here.registry.wait_for_agent(3)
    pair.stop_records()
    for agent_id in range(10, 10 + 2 * MAX_RECENT_AGENTS):
        reply = await pair.listener.request(3, b"%d" % agent_id)
        assert await pair.ask(int(reply.payload)) == agent_id


@pytest.mark.parametrize(("count", "skills"), [(MAX_RECENT_AGENTS + 1, 0), (500, 1), (1, MAX_RECENT_CHARS // 100 + 1)])
@simulated
async def test_agents_that_do_not_fit_into_a_frame_are_waited_for(mesh, count, skills):
    pair = await Pair().start(mesh)
    for agent_id in range(10, 10 + count):
        await pair.create(agent_id, *(f"s{number:099}" for number in range(skills)))
    await pair.tell()
    assert await pair.ask(10) == 10


@pytest.mark.parametrize(("way", "limit_s"), [("message", 0.001), ("broadcast", 0.04)])
@pytest.mark.parametrize(
    "to", [404, 11, Capability("none"), Capability("closed")], ids=lambda to: str(getattr(to, "name", to))
)
@simulated
async def test_what_does_not_exist_fails_without_waiting_for_the_record(mesh, way, limit_s, to):
    pair = await Pair().start(mesh, way)
    pair.stop_records()
    await pair.create(10, "skill")
    closed = await pair.create(11, "closed")
    await pair.tell()
    await closed.close()
    await pair.tell()
    began = mesh.now
    with pytest.raises(UnknownAgent):
        await pair.ask(to)
    assert mesh.now - began < limit_s


@simulated
async def test_a_capability_that_was_unknown_before_is_addressable(mesh):
    pair = await Pair().start(mesh)
    with pytest.raises(UnknownAgent):
        await pair.listener.send(Capability("skill"), b"")
    await pair.create(10, "skill")
    await pair.tell()
    await (await pair.listener.send(Capability("skill"), b"")).handled()


@simulated
async def test_the_wait_for_a_record_that_never_comes_ends(mesh):
    pair = await Pair().start(mesh)
    pair.stop_records()
    await pair.create(10, "skill")
    await pair.tell()
    began = mesh.now
    for _ in range(2):
        with pytest.raises(UnknownAgent):
            await pair.ask(Capability("skill"))
    assert mesh.now - began == pytest.approx(RECORD_TIMEOUT_S, abs=1)
    assert node_of(pair.here).initial_sync.is_synced


@simulated
async def test_the_agents_of_a_node_that_has_just_started_or_restarted_are_addressable(mesh):
    listener = await (await mesh.node("here")).register_agent(LISTENER)
    await asyncio.sleep(5)

    async def main(network):
        await network.register_agent(10, ["skill"], handler=lambda _: b"ready")
        await (await network.register_agent()).send(LISTENER, b"")

    mesh.program("there", main)
    for to in (10, Capability("skill"), 10):
        await anext(listener)
        assert (await listener.request(to, b"")).payload == b"ready"
        mesh.simulation.kill("there")
        await asyncio.sleep(10)
        mesh.simulation.restart("there")


@pytest.mark.parametrize("has_record_arrived", [True, False])
@simulated
async def test_no_record_is_expected_from_a_node_that_has_left_and_is_forgotten(mesh, has_record_arrived):
    pair = await Pair().start(mesh)
    if not has_record_arrived:
        pair.stop_records()
    await pair.create(10, "skill")
    await pair.tell()
    here = node_of(pair.here)
    assert list(here.initial_sync.expected_records.by_node) == ["n1"]
    if has_record_arrived:
        await pair.here.registry.wait_for_agent(10)
    await pair.there.leave_network()
    await asyncio.sleep(1)
    here.registry.table.forget("n1")
    assert not here.initial_sync.expected_records.by_node
    began = mesh.now
    with pytest.raises(UnknownAgent):
        await pair.ask(Capability("skill"))
    assert mesh.now == began
