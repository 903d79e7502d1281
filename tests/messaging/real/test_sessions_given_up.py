"""Whatever one node keeps for another is asked for again when either side has given up their session."""

import asyncio

import pytest

import zmesh
from tests.support.directed import directed
from tests.support.real_meshes import node_of
from zmesh.testing import Rule

TIMINGS = zmesh.Timings(resume_window_s=2)
AWAY_S = 13.0  # until the others have declared a node dead, and have given up its session
BACK_S = 10.0
WIRE, JOBS, SLOW = 1, 2, 3  # agents; each node adds ten times its number


async def freeze(mesh, node):
    with mesh.paused(node.name):
        await asyncio.sleep(AWAY_S)


async def deafen(mesh, node):
    with mesh.rules(Rule(targets=(node.name,), cut=True)):
        await asyncio.sleep(AWAY_S)


async def mute(mesh, node):
    with mesh.rules(Rule(sources=(node.name,), cut=True)):
        await asyncio.sleep(AWAY_S)


async def renumber(mesh, node):
    await node.call(node_of(node.network).bump_incarnation, node.network.info().incarnation + 1000)


class Listener:
    """A node that listens in every way there is, and notes in which it has heard each word."""

    WAYS = ("group", "pattern", "queue", "broadcast", "durable", "strong", "weak")

    def __init__(self, node, number):
        self.node, self.name, self.base = node, node.name, 10 * number
        self.heard, self.tasks = [], []

    async def listen(self):
        network, name = self.node.network, self.name
        self.agent = await network.register_agent(self.base + WIRE, handler=self._note)
        await self.agent.join_group(f"group.{name}")
        await self.agent.join_group(f"pattern.{name}.*")
        worker = await network.register_agent(self.base + JOBS, handler=self._note)
        await worker.join_group(f"queue.{name}", queue="all")
        self.tasks += asyncio.create_task(self._watch_strong()), asyncio.create_task(self._watch_weak())

    def _note(self, message):
        self.heard.append(message.payload.decode())

    async def _watch_strong(self):
        async for value in self.node.network.state.strong(self.name).watch():
            self.heard.append((value or b"").decode())

    async def _watch_weak(self):
        async for key in self.node.network.state.watch(f"{self.name}/"):
            self.heard.append(f"weak {key.partition('/')[2]}")

    async def tell(self, other, word):
        agent, state = self.agent, self.node.network.state
        await agent.publish(f"group.{other.name}", f"group {word}".encode())
        await agent.publish(f"pattern.{other.name}.{word}", f"pattern {word}".encode())
        await agent.publish(f"queue.{other.name}", f"queue {word}".encode())
        await agent.broadcast(f"broadcast {word}".encode())
        await agent.send(other.base + WIRE, f"durable {word}".encode(), durable=True)
        await state.strong(other.name).put(f"strong {word}".encode())
        await state.put(f"{other.name}/{word}", b"")

    def deaf_to(self, word):
        return [way for way in self.WAYS if f"{way} {word}" not in self.heard]


async def _talk(mesh, one, other, word):
    for speaker, listener in ((one, other), (other, one)):
        said = f"{word}-from-{speaker.name}"
        await speaker.node.call(speaker.tell, listener, said)
        for _ in range(int(BACK_S / 0.1)):
            if listener.deaf_to(said):
                await asyncio.sleep(0.1)
        assert listener.deaf_to(said) == [], said


@pytest.mark.sweep
@pytest.mark.parametrize("fault", [freeze, renumber, deafen, mute])
@directed
async def test_nodes_hear_each_other_in_every_way_after_one_was_given_up(mesh, fault):
    a, b = await mesh.node("a", timings=TIMINGS), await mesh.node("b", timings=TIMINGS)
    one, other = Listener(a, 1), Listener(b, 2)
    for listener in (one, other):
        await listener.node.call(listener.listen)
    await asyncio.sleep(1)  # heartbeats bring the agents and their queues
    await _talk(mesh, one, other, "before")
    await fault(mesh, b)
    await asyncio.sleep(3)
    await _talk(mesh, one, other, "after")


@directed
async def test_nothing_waits_for_an_answer_that_the_peer_has_forgotten(mesh):
    a, b = await mesh.node("a", timings=TIMINGS), await mesh.node("b", timings=TIMINGS)

    async def slow(message):
        await asyncio.sleep(AWAY_S - 1)

    await a.agent(SLOW, handler=slow)
    agent = await b.agent(WIRE)
    await mesh.until(lambda: len(b.network.registry.agents()) == 2, 5)
    request = b.call(agent.request, SLOW, b"", timeout_s=600)
    receipts = [await b.call(agent.send, SLOW, b"", durable=durable) for durable in (False, True)]
    handled = [b.call(receipt.handled) for receipt in receipts]
    await asyncio.sleep(0.1)
    with mesh.rules(Rule(("a",), ("b",), cut=True)):
        await freeze(mesh, b)
    await mesh.until(lambda: all(each.done() for each in (request, *handled)), BACK_S + AWAY_S)
    assert isinstance(request.exception(), zmesh.PeerLost)
    assert [each.exception() for each in handled] == [None, None]


@directed
async def test_both_nodes_tell_their_services_when_one_has_reset_the_session(mesh):
    a, b = await mesh.node("a"), await mesh.node("b")
    await a.agent(WIRE, handler=lambda message: b"")
    agent = await b.agent()
    await b.call(b.network.registry.wait_for_agent, WIRE)
    await b.call(agent.request, WIRE)
    renewed = []
    for node in (a, b):
        node_of(node.network).plane.links.on_renewed.append(renewed.append)
    links = node_of(a.network).plane.links
    await a.call(links.close, "b", "the test has closed the link")
    await a.call(links.renew, "b")
    await mesh.until(lambda: renewed == ["b", "a"], 2)
