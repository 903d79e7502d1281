"""A message that has never left its sender reaches the restarted agent with that fixed id."""

import asyncio
import random
from contextlib import suppress

import pytest

from tests.support.meshes import simulated
from tests.support.real_meshes import near_size, node_of, until
from zmesh import (
    AgentMessage,
    Encoding,
    MessageFailed,
    MessagePriority,
    MessageState,
    MessageType,
    PeerLost,
    UnknownAgent,
)

SENDER = 1
WORKER = 2
RESUME_WINDOW_S = 30


class Scene:
    """A sender, and a worker program that registers its agents ``startup_s`` after it has joined."""

    async def start(self, mesh, **settings):
        self.mesh = mesh
        self.received = []
        self.startup_s = 0
        self.name = "worker"
        self.network = await mesh.node("desk", **settings)
        self.sender = await self.network.register_agent(SENDER)
        mesh.program(self.name, self.serve)
        await asyncio.sleep(3)
        await (await self.sender.send(WORKER, b"")).handled()
        await asyncio.sleep(3)
        self.received.clear()
        return self

    async def serve(self, network):
        await asyncio.sleep(self.startup_s)
        await network.register_agent(WORKER, handler=self.received.append)
        self.random_id = (await network.register_agent(handler=self.received.append)).agent_id

    async def kill(self):
        self.mesh.simulation.kill(self.name)
        await asyncio.sleep(0.01)

    def restart(self, *, is_renamed=False):
        if is_renamed:
            self.name += "2"
            self.mesh.program(self.name, self.serve)
        else:
            self.mesh.simulation.restart(self.name)

    def payloads(self):
        return [message.payload for message in self.received]


@pytest.mark.parametrize("is_renamed", [False, True])
@pytest.mark.parametrize(("down_s", "startup_s"), [(2, 0), (0, 0), (0, 3), (20, 5)])
@simulated
async def test_unsent_messages_reach_the_restarted_agent(mesh, down_s, startup_s, is_renamed):
    scene = await Scene().start(mesh)
    scene.startup_s = startup_s
    for _ in range(2):
        await scene.kill()
        receipts = [await scene.sender.send(WORKER, b"%d" % number) for number in range(10)]
        waiting = asyncio.gather(receipts[0].sent(), receipts[1].delivered(), receipts[2].handled())
        await asyncio.sleep(down_s)
        scene.restart(is_renamed=is_renamed)
        await waiting
        await receipts[-1].handled()
        assert scene.payloads() == [b"%d" % number for number in range(10)]
        assert [message.message_id for message in scene.received] == [receipt.message_id for receipt in receipts]
        assert receipts[5].state is MessageState.DELIVERED
        scene.received.clear()
    assert scene.network.statistics().lost_peer_lost == 0


@pytest.mark.parametrize("size", [0, 5_000, 20_000, 300_000, 2_500_000])
@simulated
async def test_messages_keep_their_fields_and_payloads(mesh, size):
    scene = await Scene().start(mesh)
    for _ in range(3):  # This opens the congestion window.
        await (await scene.sender.send(WORKER, bytes(4_000_000))).handled()
    await asyncio.sleep(0.1)
    scene.received.clear()
    await scene.kill()
    payloads = [random.Random(number).randbytes(size) for number in range(8 if size < 1_000_000 else 1)]
    for payload in payloads:
        await scene.sender.send(WORKER, payload)
    fields = {"message_id": "last", "timestamp": 7, "message_type": MessageType.QUERY, "encoding": Encoding.JSON}
    fields["priority"] = MessagePriority.LOW
    receipt = await scene.network.send_message(AgentMessage(SENDER, WORKER, b"1", **fields))
    scene.restart()
    await receipt.handled()
    assert scene.payloads() == [*payloads, b"1"]
    assert {name: getattr(scene.received[-1], name) for name in fields} == fields


@pytest.mark.parametrize("seed", range(8))
@simulated
async def test_a_stream_stays_in_order_and_each_loss_is_reported(mesh, seed):
    dice = random.Random(seed)
    scene = await Scene().start(mesh)
    receipts = {}
    unsent = set()
    padding = bytes(dice.choice([0, 3_000, 20_000]))

    async def stream():
        for number in range(500):
            payload = b"%04d" % number + padding
            with suppress(UnknownAgent, PeerLost):
                if seed % 2:
                    receipts[number] = await scene.sender.send(WORKER, payload)
                else:
                    receipts[number] = await scene.network.send_message(AgentMessage(SENDER, WORKER, payload))
            await asyncio.sleep(0.01)

    streaming = asyncio.create_task(stream())
    for _ in range(2):
        await asyncio.sleep(dice.uniform(0.5, 1.5))
        await scene.kill()
        await asyncio.sleep(dice.uniform(0.02, 1))
        unsent |= {number for number, receipt in receipts.items() if receipt.state is MessageState.QUEUED}
        scene.startup_s = dice.choice([0, 0.5])
        scene.restart(is_renamed=dice.random() < 0.3)
    await streaming
    await asyncio.sleep(10)
    numbers = [int(payload[:4]) for payload in scene.payloads()]
    assert numbers == sorted(set(numbers))
    assert unsent
    assert unsent <= set(numbers)
    assert all(receipts[number].state is MessageState.FAILED for number in receipts.keys() - set(numbers))


@pytest.mark.parametrize("is_renamed", [False, True])
@simulated
async def test_messages_outlast_a_power_cut_while_the_connection_was_idle(mesh, is_renamed):
    scene = await Scene().start(mesh, idle_link_s=1)
    mesh.simulation.power_off("worker")
    receipt = await scene.sender.send(WORKER, b"kept")
    assert receipt.state is MessageState.QUEUED
    await asyncio.sleep(15)
    scene.startup_s = 2
    scene.restart(is_renamed=is_renamed)
    await receipt.handled()
    assert scene.payloads() == [b"kept"]


@simulated
async def test_a_node_that_is_only_cut_off_keeps_its_messages_from_a_standby(mesh):
    scene = await Scene().start(mesh, idle_link_s=1)
    await (await mesh.node("standby")).register_agent(WORKER)
    await asyncio.sleep(10)
    with mesh.simulation.partition("worker"):
        receipt = await scene.sender.send(WORKER, b"kept")
        await until(lambda: scene.network.registry.agent(WORKER).node_id == "standby", "the standby has the id")
        assert receipt.state is MessageState.QUEUED
    await receipt.handled()
    assert scene.payloads() == [b"kept"]


@simulated
async def test_what_the_old_process_may_have_seen_and_what_has_no_fixed_id_is_reported(mesh):
    scene = await Scene().start(mesh)
    mesh.simulation.pause("worker")
    seen = await scene.sender.send(WORKER, b"seen")
    await seen.sent()
    await scene.kill()
    orphan = await scene.sender.send(scene.random_id, b"orphan")
    kept = await scene.sender.send(WORKER, b"kept")
    scene.restart()
    await kept.handled()
    assert (seen.cause, orphan.cause, kept.cause) == ("peer_lost", "peer_lost", "")
    assert scene.payloads() == [b"kept"]
    assert scene.network.statistics().lost_peer_lost == 2


@pytest.mark.parametrize(("down_s", "startup_s"), [(5, 0), (0, 5)])
@simulated
async def test_the_ttl_runs_during_the_restart(mesh, down_s, startup_s):
    scene = await Scene().start(mesh)
    await scene.kill()
    short = await scene.sender.send(WORKER, b"short", ttl_ms=3_000)
    long = await scene.sender.send(WORKER, b"long", ttl_ms=20_000)
    await asyncio.sleep(down_s)
    scene.startup_s = startup_s
    scene.restart()
    with pytest.raises(MessageFailed, match="expired"):
        await short.delivered()
    await long.handled()
    assert scene.payloads() == [b"long"]
    assert 10_000 < scene.received[0].ttl <= 15_000
    assert scene.network.statistics().lost_expired == 1


@simulated
async def test_messages_are_reported_if_the_agent_stays_away_for_the_resume_window(mesh, caplog):
    scene = await Scene().start(mesh)
    await scene.kill()
    began = mesh.now
    receipt = await scene.sender.send(WORKER, b"")
    scene.startup_s = RESUME_WINDOW_S + 5
    scene.restart()
    with pytest.raises(PeerLost, match="agent 2 was not registered again"):
        await receipt.delivered()
    assert mesh.now - began == pytest.approx(RESUME_WINDOW_S, abs=1)
    assert "agent 2 was not registered again" in caplog.text
    assert scene.network.statistics().lost_peer_lost == 1
    await asyncio.sleep(10)
    assert scene.received == []


@simulated
async def test_held_messages_fail_when_their_sender_leaves(mesh):
    scene = await Scene().start(mesh)
    await scene.kill()
    receipt = await scene.sender.send(WORKER, b"")
    scene.startup_s = 20
    scene.restart()
    await until(lambda: scene.network.registry.agent(WORKER) is None, "the worker has restarted")
    assert receipt.state is MessageState.QUEUED
    await scene.network.leave_network()
    with pytest.raises(PeerLost, match="has left"):
        await receipt.delivered()


@simulated
async def test_the_first_message_to_a_node_of_a_wide_mesh_waits_for_its_agent(mesh, monkeypatch):
    near_size(monkeypatch, 1)
    scene = await Scene().start(mesh)
    networks = [await mesh.node(f"n{number}") for number in range(11)]
    await asyncio.sleep(5)
    assert any(node_of(network).plane.links.get("worker") is None for network in networks)
    await scene.kill()
    receipts = [await network.send_message(AgentMessage(0, WORKER, b"first")) for network in networks]
    await asyncio.sleep(5)
    scene.startup_s = 5
    scene.restart()
    for receipt in receipts:
        await receipt.handled()
    assert len(scene.received) == len(networks)


@pytest.mark.parametrize("size", [100, 10_000, 100_000])
@simulated
async def test_a_sender_that_has_filled_the_link_continues_in_order(mesh, size):
    scene = await Scene().start(mesh)
    await scene.kill()
    payloads = [(b"%d" % number).ljust(size) for number in range(min(3_000, 10_000_000 // size))]
    asyncio.get_running_loop().call_later(2, lambda: scene.restart(is_renamed=True))
    for payload in payloads:
        receipt = await scene.sender.send(WORKER, payload)
    await receipt.handled()
    assert scene.payloads() == payloads
