"""The registry, and messages to agents, on all three APIs."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue

import pytest

import zmesh
from tests.client.apis import EVERY_KIND
from tests.support.real_meshes import PATIENCE_S
from zmesh.client.sender import result_of
from zmesh.node.clients.messages import Op, Options, Request

LOW = zmesh.MessagePriority.LOW
JSON = zmesh.Encoding.JSON
SHOUT = zmesh.Capability("shout")
attached = pytest.mark.parametrize("api_kind", ["blocking", "async"])


def register(node, agent_id=7, capability="shout") -> SimpleQueue[zmesh.AgentMessage]:
    received = SimpleQueue()

    async def shout(message):
        received.put(message)
        if message.payload == b"hang":
            await asyncio.Event().wait()
        return message.payload.decode().upper().encode()

    node.do(node.network.register_agent(agent_id, [capability], handler=shout))
    return received


@contextlib.contextmanager
def stalled(node):
    resume = threading.Event()
    node.loop.call_soon_threadsafe(resume.wait, PATIENCE_S)
    try:
        yield
    finally:
        resume.set()


@pytest.mark.parametrize("api_kind", EVERY_KIND)
def test_the_registry_lists_and_waits_for_nodes_and_agents(api, node):
    register(node)
    register(node, 8, "whisper")
    registry = api.registry
    assert [each.node_id for each in registry.nodes() if not each.is_client] == ["worker"]
    assert [each.agent_id for each in registry.agents("shout", zmesh.NodeStatus.ACTIVE, "worker")] == [7]
    assert registry.nodes(zmesh.NodeStatus.MAINTENANCE) == registry.agents(status=zmesh.NodeStatus.MAINTENANCE) == []
    assert registry.agents(node_id="other") == []
    assert registry.agent(8).capabilities == registry.wait_for_agent(8).capabilities == ["whisper"]
    assert registry.agent(9) is None
    assert registry.wait_for_capability("whisper").agent_id == 8
    registry.wait_for_nodes(1)
    for wait, what in (
        (registry.wait_for_agent, 9),
        (registry.wait_for_capability, "sing"),
        (registry.wait_for_nodes, 3),
    ):
        with pytest.raises(zmesh.RequestTimeout, match=r"within 0\.01 s"):
            wait(what, 0.01)


@pytest.mark.parametrize("api_kind", EVERY_KIND)
def test_messages_arrive_with_their_options(api, api_kind, node):
    received = register(node)

    def arrived(*fields):
        message = received.get(timeout=PATIENCE_S)
        return [getattr(message, name) for name in fields]

    sent = api.send(7, bytearray(b"1"), priority=LOW, ttl_ms=60_000, encoding=JSON)
    assert arrived("message_id", "payload", "priority", "encoding", "is_durable") == [sent, b"1", LOW, JSON, False]
    if api_kind.endswith("own-node"):
        with pytest.raises(zmesh.JournalError, match="need a data directory"):
            api.send(SHOUT, b"2", durable=True)
    else:
        api.send(SHOUT, b"2", durable=True)
        assert arrived("payload", "is_durable", "priority") == [b"2", True, zmesh.MessagePriority.NORMAL]
    api.broadcast(b"3", encoding=JSON)
    assert arrived("payload", "to_agent", "encoding") == [b"3", None, JSON]
    reply = api.request(SHOUT, b'"hi"', priority=LOW, encoding=JSON)
    assert (reply.payload, reply.from_agent, reply.sender_node) == (b'"HI"', 7, "worker")
    assert arrived("priority", "encoding") == [LOW, JSON]


def test_messages_and_calls_reach_the_named_node(api, node, make_worker):
    async def where(context: zmesh.Context) -> str:
        return context.network.node_id

    robot = make_worker("robot", accepts_clients=False)
    node.serve(where)
    robot.serve(where)
    register(node)
    received = register(robot, 8)
    api.registry.wait_for_agent(8, PATIENCE_S)
    named = zmesh.Capability("shout", node="robot")
    for _ in range(2):
        api.send(named, b"1")
        assert received.get(timeout=PATIENCE_S).payload == b"1"
    assert [api.request(named).sender_node for _ in range(2)] == ["robot", "robot"]
    for name in ("robot", "robot", "worker", "worker"):
        assert api.remote(where, node=name)() == name
    with pytest.raises(zmesh.UnknownAgent, match="known: robot, worker"):
        api.request(zmesh.Capability("shout", node="robo"))
    for invalid in ("", 7, ["robot"]):
        for method in (api.send, api.request):
            with pytest.raises(zmesh.UsageError, match="must be the name of a node"):
                method(zmesh.Capability("shout", node=invalid))


def test_failures_and_mistakes_raise_the_same_errors(api, node):
    register(node)
    for kind, attempt in (
        (zmesh.HandlerFailed, lambda: api.request(7, b"\xff")),
        (zmesh.RequestTimeout, lambda: api.request(7, b"hang", timeout_s=0.01)),
        (zmesh.UnknownAgent, lambda: api.send(9)),
        (zmesh.UnknownAgent, lambda: api.request(zmesh.Capability("sing"))),
        (zmesh.MessageTooLarge, lambda: api.broadcast(bytes(2**20 + 1))),
        (zmesh.UsageError, lambda: api.send(7, "text")),
        (zmesh.UsageError, lambda: api.send(7, ttl_ms=-1)),
        (zmesh.UsageError, lambda: api.send(7, ttl_ms="1")),
        (zmesh.UsageError, lambda: api.send(7, timeout_s=0)),
        (zmesh.UsageError, lambda: api.request(7, priority="high")),
        (zmesh.UsageError, lambda: api.request(7, idempotent="yes")),
        (zmesh.UsageError, lambda: api.request(7, encoding=1)),
        (zmesh.UsageError, lambda: api.registry.nodes("active")),
        (zmesh.UsageError, lambda: api.registry.agents(7)),
        (zmesh.UsageError, lambda: api.registry.wait_for_capability(None)),
        (zmesh.UsageError, lambda: api.registry.wait_for_agent(7, "soon")),
    ):
        with pytest.raises(kind):
            attempt()


def test_only_a_durable_message_does_not_wait_for_a_stalled_node(api, make_worker):
    other = make_worker("other", accepts_clients=False)
    other.serve()
    received = register(other)
    api.registry.wait_for_agent(7)
    api.broadcast(b"0")
    with stalled(other):
        with pytest.raises(zmesh.RequestTimeout, match=r"within 0\.05 s, but it may still arrive"):
            api.send(7, b"1", timeout_s=0.05)
        with pytest.raises(zmesh.RequestTimeout):
            api.broadcast(b"2", timeout_s=0.05)
        api.send(7, b"3", durable=True)
    assert {received.get(timeout=PATIENCE_S).payload for _ in range(4)} == {b"0", b"1", b"2", b"3"}


@attached
def test_the_policy_holds_for_the_agents_of_the_node_itself(api, node):
    received = register(node)
    register(node, 8, "whisper")
    api.request(7)
    received.get()
    node.do(node.network.apply_policy(b'[everyone]\nmay.ask = ["whisper"]\nmay.offer = ["*"]\nmay.administer = true\n'))
    for refused in (api.request, api.send):
        for to in (7, SHOUT):
            with pytest.raises((zmesh.Refused, zmesh.MessageFailed)):
                refused(to)
    with pytest.raises(zmesh.Refused):
        api.broadcast(b"")
    with contextlib.suppress(zmesh.Refused):
        api.send(7, durable=True)
    api.send(8, durable=True)
    assert api.request(8, b"a").payload == b"A"
    assert received.empty()


@attached
def test_a_lost_request_is_sent_again_only_if_it_is_idempotent(api, node):
    received = register(node)
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(api.registry.wait_for_agent, 8, PATIENCE_S)
        plain = threads.submit(api.request, 7, b"hang")
        received.get(timeout=PATIENCE_S)
        idempotent = threads.submit(api.request, 7, b"hang", idempotent=True)
        received.get(timeout=PATIENCE_S)
        node.stop_accepting()
        node.do(node.network.unregister_agent(7))
        node.accept(is_ready=False)
        node.do(node.network.register_agent(7, handler=lambda _: b"again"))
        register(node, 8)
        assert isinstance(plain.exception(), zmesh.PeerLost)
        assert (idempotent.result().payload, waiting.result().agent_id) == (b"again", 8)


@pytest.mark.parametrize("api_kind", ["blocking"])
def test_the_protocol_needs_only_the_destination_of_a_message(api, node):
    received = register(node)
    result_of(api, Request(Op.SEND, options=Options(to=7)))
    message = received.get(timeout=PATIENCE_S)
    assert (message.ttl, message.is_durable, message.encoding) == (0, False, zmesh.Encoding.BYTES)
    with pytest.raises(zmesh.UsageError, match="needs an agent id"):
        result_of(api, Request(Op.SEND))
