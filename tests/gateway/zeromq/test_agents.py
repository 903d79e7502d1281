"""A ZeroMQ program as an agent, with plain sockets."""

import asyncio
import base64

import msgpack
import pytest

import zmesh
from tests.gateway.zeromq.test_frontend import ERROR, with_frontend
from tests.support.real_meshes import Mesh, until
from zmesh import AgentMessage, Capability, Encoding, MessagePriority, MessageType
from zmesh.frontend.state import KeyState
from zmesh.gateway.zeromq import agents, operations, session
from zmesh.security import Act

HEARTBEAT = {"heartbeat": True}
POLICY = """
[desk]
nodes = ["desk"]
may.do = "everything"

[guest]
roles = ["guest"]
"""


def data(payload):
    return {"data": base64.b64encode(payload).decode()}


class ProgramAgent:
    """Keeps the partial replies that arrive while it waits for a final one."""

    def __init__(self, front, keys=None):
        self.program = front.program(keys)
        self._items = []

    async def post(self, service, **arguments):
        await self.program.send(b"MDPC02", b"\x01", f"zmesh.{service}".encode(), arguments)

    async def _read(self):
        _, command, _, *body = await self.program.receive()
        return command, b": ".join(body[1:]).decode() if body[0] == ERROR else zmesh.unpack(body[0].ljust(2))

    async def call(self, service, **arguments):
        await self.post(service, **arguments)
        while (reply := await self._read())[0] == b"\x02":
            self._items.append(reply[1])
        return reply[1]

    async def item(self):
        while (item := self._items.pop(0) if self._items else (await self._read())[1]) == HEARTBEAT:
            pass
        return item

    async def register(self, **arguments):
        await self.post("register", **arguments)
        return await self.item()

    def crash(self):
        self.program.socket.close(0)


async def registered(front, agent_id=3, **arguments):
    agent = ProgramAgent(front)
    assert await agent.register(id=agent_id, **arguments) == {"registered": str(agent_id)}
    return agent


@with_frontend
async def test_an_agent_is_listed_exchanges_messages_and_goes_with_its_connection(front):
    network = front.network
    python = await network.register_agent(1, ["plan"])
    agent = await registered(front, capabilities=["translate"], metadata={"language": "fr", "token": "admin"})
    await agent.post("register", id=3, capabilities=["translate"], metadata={"language": "fr", "token": "admin"})
    listed = network.registry.agent(3)
    assert (listed.capabilities, listed.metadata) == (["translate"], {"language": "fr", "token": "token-1"})

    sent = AgentMessage(1, 3, b"\xff\x00", MessageType.STATE_SYNC, 1234, 30_000, MessagePriority.HIGH, "first")
    await network.send_message(sent)
    got = await agent.item()
    fields = {"message_id": "first", "message_type": 0, "priority": 2, "timestamp": 1234, **data(b"\xff\x00")}
    assert got.items() >= (fields | {"kind": "message", "from": "1", "node": "desk"}).items()
    assert 0 < got["ttl_ms"] <= 30_000
    assert await agent.call("ack", id=got["id"]) is True

    assert await agent.call("send", to=1, ttl_ms=30_000, **fields) == {"message_id": "first"}
    back = await anext(python)
    assert (back.from_agent, back.payload, back.message_id, back.timestamp) == (3, b"\xff\x00", "first", 1234)
    assert (back.message_type, back.priority, back.ttl > 0) == (MessageType.STATE_SYNC, MessagePriority.HIGH, True)
    await agent.call("send", to="plan", value=[7], durable=True)
    back = await anext(python)
    assert (back.payload, back.encoding, back.is_durable) == (b"[7]", Encoding.JSON, True)
    await agent.call("send", to="plan", value=1, message_id="plain", timestamp=5)
    back = await anext(python)
    assert (back.message_id, back.timestamp) == ("plain", 5)
    sent = await agent.call("send", to="translate", value=1, durable=True, message_id="own")
    assert (sent["message_id"], sent["durable_id"] != "own") == ("own", True)
    for attempt, error in enumerate(["OSError: busy", "InvalidArguments: no text"], 1):
        got = await agent.item()
        assert got.items() >= (sent | {"attempt": attempt}).items()
        await agent.call("ack", id=got["id"], error=error)
    await until(lambda: network.losses(), "the message is a dead letter")
    (letter,) = await network.dead_letters()
    assert (letter.message_id, letter.attempts, letter.error) == ("own", 2, "zmesh.InvalidArguments: no text")
    await agent.call("send", to="1", value=1, ttl_ms=30_000, message_type=4)
    back = await anext(python)
    assert (back.message_type, back.ttl > 0) == (MessageType.HEARTBEAT, True)

    await agent.call("broadcast", **data(b"hello"))
    back = await anext(python)
    assert (back.from_agent, back.to_agent, back.payload) == (3, None, b"hello")
    await network.broadcast_message(zmesh.pack([1]), encoding=Encoding.PACKED)
    got = await agent.item()
    assert (got["kind"], got["from"], got["value"], "id" in got) == ("broadcast", "0", [1], False)

    agent.crash()
    await until(lambda: network.registry.agent(3) is None, "the agent is gone")


@with_frontend
async def test_an_agent_requests_and_replies_in_each_encoding(front):
    python = await front.network.register_agent(1, ["shout"], lambda message: message.payload.upper())
    agent = await registered(front, capabilities=["translate"], raw=True)
    answer = await agent.call("request", to="shout", **data(b"\xffa"))
    assert answer == {"from": "1", "node": "desk", "format": "bytes", **data(b"\xffA")}
    assert "did you mean 'shout'" in await agent.call("request", to="shoot", value=1)
    assert "did you mean 'shout'" in await agent.call("send", to="shoot", value=1)

    async def answered(reply, **options):
        asking = asyncio.ensure_future(python.request(Capability("translate"), b"\x07", timeout_s=60, **options))
        got = await agent.item()
        assert (got["kind"], got["data"], 0 < got["timeout_s"] < 70) == ("request", "Bw==", True)
        await agent.call("ack", id=got["id"], **reply)
        answer = await asking
        return answer.payload, answer.encoding

    assert await answered(data(b"\xfe")) == (b"\xfe", Encoding.BYTES)
    assert await answered({}) == (b"", Encoding.BYTES)
    assert await answered({"value": "oui"}) == (b'"oui"', Encoding.JSON)
    assert await answered({"value": "oui"}, encoding=Encoding.PACKED) == (msgpack.packb("oui"), Encoding.PACKED)
    with pytest.raises(zmesh.HandlerFailed, match="no such word"):
        await answered({"error": "no such word"})

    packed = front.program()
    await packed.send(b"MDPC02", b"\x01", b"zmesh.register", msgpack.packb({}))
    await python.send(int((await packed.part(msgpack.unpackb))["registered"]), b"\xff")
    while (got := await packed.part(msgpack.unpackb)) == HEARTBEAT:
        pass
    assert got["data"] == b"\xff"


@with_frontend
async def test_a_durable_message_is_handled_only_when_it_is_acknowledged(front):
    python = await front.network.register_agent()
    agent = await registered(front)
    first, second = [await python.send(3, payload, durable=True) for payload in (b"first", b"second")]
    before = await agent.item()
    await agent.call("keys")
    with pytest.raises(zmesh.RequestTimeout):
        await first.handled(0.05)
    agent.crash()
    await until(lambda: front.network.registry.agent(3) is None, "the agent is gone")

    agent = await registered(front)
    assert await agent.call("ack", id=before["id"]) is False
    arrived = []
    for _ in range(2):
        arrived.append(await agent.item())
        await agent.call("ack", id=arrived[-1]["id"])
    assert {each["message_id"] for each in arrived} == {first.message_id, second.message_id}
    await first.handled()
    await second.handled()


@pytest.mark.parametrize(("options", "order"), [({}, [0, 2, 1]), ({"concurrency": 3}, [0, 1, 2])])
@with_frontend
async def test_an_urgent_message_overtakes_those_beyond_the_concurrency(front, options, order):
    python = await front.network.register_agent()
    agent = await registered(front, **options)
    for number, priority in enumerate([MessagePriority.NORMAL, MessagePriority.NORMAL, MessagePriority.HIGH]):
        await (await python.send(3, b"%d" % number, priority=priority, encoding=Encoding.JSON)).delivered()
    for number in order:
        got = await agent.item()
        assert got["value"] == number
        await agent.call("ack", id=got["id"])


@with_frontend
async def test_an_acknowledgement_overtakes_the_requests_that_wait_for_it(front, monkeypatch):
    monkeypatch.setattr(session, "MAX_RUNNING", 2)
    agent = await registered(front)
    for _ in range(2):
        await agent.post("request", to=3, value="ping", timeout_s=3600)
    await agent.post("ack", id=(await agent.item())["id"], value="pong")
    while (got := await agent.item()) is True:
        pass
    assert got["value"] == "pong"


@with_frontend
async def test_the_last_messages_of_a_program_come_from_its_agent_in_order(front):
    python = await front.network.register_agent(1)
    agent = await registered(front)
    for number in range(600):
        await agent.post("send", to=1, value=number)
    await agent.program.send(b"MDPW02", b"\x05")  # This is answered on arrival.
    while (await agent.program.receive())[0] != b"MDPW02":
        pass
    agent.crash()
    got = [await anext(python) for _ in range(600)]
    assert [(each.from_agent, int(each.payload)) for each in got] == [(3, number) for number in range(600)]


@with_frontend
async def test_a_message_that_cannot_be_sent_does_not_keep_the_agent_of_a_closed_connection(front, monkeypatch):
    monkeypatch.setattr(operations, "LAST_WRITES_S", 0.5)
    await front.network.register_agent(1, mailbox_limit=1)
    agent = await registered(front, capabilities=["translate"])
    for _ in range(1000):
        await agent.post("send", to=1, value="x" * 10_000)
    await agent.program.send(b"MDPW02", b"\x05")
    while (await agent.program.receive())[0] != b"MDPW02":
        pass
    agent.crash()
    await until(lambda: not front.network.registry.agents("translate"), "the capability is withdrawn")
    assert front.network.registry.agent(3) is not None
    await until(lambda: front.network.registry.agent(3) is None, "the agent is gone")


@with_frontend
async def test_bad_ids_and_fields_are_refused(front):
    async with Mesh(front.network.config.home) as mesh:
        rack = await mesh.node("rack", by=front.network)
        await rack.register_agent(9)
        await front.network.registry.wait_for_agent(9)
        agent = await registered(front)
        other = ProgramAgent(front)
        assert "AgentExists: agent 3 is already registered on node desk" in await other.register(id="3")
        assert "AgentExists: agent 9 is already registered on node rack" in await other.register(id=9)
        for wrong in 0, -1, "three", "":
            assert (await other.register(id=wrong)).startswith("UsageError")
    assert "too large" in await other.register(id=str(2**64))
    assert await other.register(id=str(2**64 - 1)) == {"registered": str(2**64 - 1)}
    for service, arguments in ("send", {"to": 3}), ("request", {"to": 3}), ("broadcast", {}), ("put", {"key": "k"}):
        assert "not registered on this connection" in await other.call(service, value=1, **arguments, **{"from": 3})
    assert "cannot set 'timestamp'" in await agent.call("send", to=3, value=1, durable=True, timestamp=1)
    assert "$.priority" in await agent.call("send", to=3, value=1, priority=9)
    assert "MDPC02" in await front.program().ask("zmesh.register", {})


@pytest.mark.parametrize("by_policy", [False, True])
@with_frontend
async def test_each_operation_needs_its_permission(front, by_policy):
    await front.network.register_agent(1, ["plan"], lambda _: b"")
    registry = front.network.registry
    rows = [
        ("offer", "translate", "register", {"capabilities": ["translate"]}),
        ("offer", "carts", "register", {"metadata": {"keyed": "carts"}}),
        ("offer", "3", "register", {"id": 3}),
        ("ask", "plan", "send", {"to": "plan", "value": 1}),
        ("ask", "plan", "request", {"to": 1, "value": 1}),
        ("send to", "everyone", "send", {"to": 1, "value": 1}),
        ("send to", "everyone", "broadcast", {"value": 1}),
    ]
    for act, target, service, arguments in rows:
        for granted, name in ("read", "other"), (act, target):
            if by_policy:
                await front.network.apply_policy(f'{POLICY}may.{granted.replace(" ", "-")} = ["{name}"]'.encode())
            keys = front.keys(roles=["guest"]) if by_policy else front.keys(may=[f"{granted} {name}"])
            agent = ProgramAgent(front, keys)
            await agent.post(service, **arguments)
            assert ("Refused" in str(await agent.item())) == (granted == "read"), (service, arguments)
            agent.crash()
            await until(lambda: not (registry.agent(3) or registry.agents("translate")), "the agent is gone")
    assert front.network.refusals_by_door() == {("zeromq", "policy" if by_policy else "limits"): len(rows)}


@with_frontend
async def test_a_call_that_the_node_may_not_make_is_refused_unless_the_node_serves_it(front):
    async def salaries() -> str:
        return "confidential"

    async with Mesh(front.network.config.home) as mesh:
        rack = await mesh.node("rack", by=front.network)
        await rack.serve(salaries)
        await front.network.registry.wait_for_capability("salaries")
        await rack.apply_policy(
            f'{POLICY.replace("desk", "rack")}[edge]\nnodes = ["desk"]\nmay.offer = ["count"]'.encode()
        )
        await until(lambda: not front.network.allows_roles(None, Act.ASK, "salaries"), "the policy has arrived")
        program = front.program()
        assert [await program.ask("mmi.service", name) for name in (b"salaries", b"count")] == [404, 200]
        await program.send(b"MDPC02", b"\x01", b"salaries", {})
        assert (await program.receive())[3:5] == [ERROR, b"Refused"]


@with_frontend
async def test_heartbeats_report_a_paused_capability_and_a_forbidden_id_ends_the_agent(front, monkeypatch):
    monkeypatch.setattr(agents, "HEARTBEAT_S", 0.01)
    await front.network.apply_policy(f'{POLICY}may.offer = ["3", "translate"]'.encode())
    agent = ProgramAgent(front, front.keys(roles=["guest"]))
    await agent.register(id=3, capabilities=["translate"])
    assert await agent.program.part() == HEARTBEAT
    await front.network.apply_policy(f'{POLICY}may.offer = ["3"]'.encode())
    assert "translate" in (await agent.item())["paused"][0]
    assert front.network.registry.agent(3).capabilities == []
    await front.network.apply_policy(POLICY.encode())
    while "paused" in (item := await agent.item()):
        pass
    assert item.startswith("Refused")
    assert front.network.registry.agent(3) is None


@pytest.mark.parametrize("resolution", [zmesh.Resolution.LAST_WRITER, zmesh.Resolution.KEEP_ALL])
@with_frontend
async def test_a_watch_shows_versions_and_conflicts_which_a_write_resolves(front, resolution):
    state = front.network.state
    state.set_policy("words/", resolution)
    first = await state.put("words/a", b"\xff", agent_id=1)
    agent = await registered(front)
    watcher = ProgramAgent(front, front.keys(may=["read words/a", "read words/c"]))
    await watcher.post("watch", prefix="words/")
    assert await watcher.item() == {"watching": "words/"}
    shown = {**data(b"\xff"), "seen": first.vector_clock, "version": 1, "agent": "1", "conflicts": []}
    assert await watcher.item() == {"key": "words/a", **shown}
    assert await agent.call("get", key="words/a", details=True) == shown
    assert set(await agent.call("get", key="words/a")) == {"data", "seen"}

    await state.put("words/b", b"hidden")
    await state.put("words/a", b'"python"', agent_id=1, seen=first)
    assert (await watcher.item())["value"] == "python"
    written = await agent.call("put", key="words/a", value="rust", seen=shown["seen"], details=True)
    assert (written["value"], written["agent"]) == ("rust", "3")
    assert written["conflicts"] == [{"value": "python", "version": 2, "agent": "1"}]
    assert await watcher.item() == {"key": "words/a", **written}
    await agent.call("put", key="words/a", value="both", seen=written["seen"])
    assert [(each.data, each.agent_id) for each in await state.siblings("words/a")] == [(b'"both"', 3)]
    assert (await watcher.item())["conflicts"] == []

    await state.delete("words/a")
    assert await watcher.item() == {"key": "words/a"}
    await state.counter("words/c").add(2)
    assert await watcher.item() == {"key": "words/c", "other": {"counter": 2}}
    writer = ProgramAgent(front, front.keys(may=["write words/b"]))
    assert await writer.call("put", key="words/b", value=1, seen={}, details=True) == {"seen": {}}


@with_frontend
async def test_a_strong_key_is_watched_with_its_writer(front):
    agent = await registered(front)
    await agent.post("watch", prefix="door", consistency="strong", raw=True)
    assert [await agent.item(), await agent.item()] == [{"watching": "door"}, {"key": "door"}]
    written = await agent.call("put", key="door", consistency="strong", **data(b"open"))
    assert await agent.item() == {
        "key": "door",
        **data(b"open"),
        **written,
        "version": 1,
        "agent": "3",
        "conflicts": [],
    }
    assert "ValueChanged" in await agent.call("put", key="door", consistency="strong", value=1, seen={})


@pytest.mark.parametrize("consistency", ["eventual", "causal", "quorum", "strong"])
@with_frontend
async def test_an_update_fails_if_the_key_has_changed_since_it_was_read(front, consistency):
    agent = await registered(front)
    refusal = "ValueChanged" if consistency == "strong" else "ConcurrentWrites"

    async def update(value, seen):
        return await agent.call("put", key="roster", consistency=consistency, value=value, seen=seen, update=True)

    created = await agent.call("put", key="roster", consistency=consistency, value="ada")
    updated = await update("ada, bob", created["seen"])
    assert (await update("ada, cy", created["seen"])).startswith(refusal)
    assert await agent.call("get", key="roster") == {"value": "ada, bob", **updated}
    await agent.call("delete", key="roster", consistency=consistency)
    assert (await update("ada, bob, cy", updated["seen"])).startswith(refusal)


@with_frontend
async def test_an_update_needs_a_clock_and_the_right_to_read(front):
    agent = ProgramAgent(front, front.keys(may=["write roster"]))
    assert (await agent.call("put", key="roster", value=1, update=True, seen={"desk~1": 1})).startswith("Refused")
    assert "an update needs 'seen'" in await agent.call("put", key="roster", value=1, update=True)
    assert "no effect without 'update'" in await agent.call("put", key="roster", value=1, merged=True)
    assert "must come from a value" in await agent.call("put", key="roster", value=1, seen={"desk~1": 0})


def test_the_clock_of_a_key_covers_the_conflicts_from_other_nodes():
    clocks = {"desk": 3, "rack": 1}, {"desk": 2, "rack": 4}
    value, conflict = (zmesh.DistributedState(state_id="k", agent_id=0, vector_clock=clock) for clock in clocks)
    assert KeyState("k", value, [conflict]).seen == {"desk": 3, "rack": 4}
