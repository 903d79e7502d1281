"""A ZeroMQ program whose device loses its link, or whose node restarts."""

import ctypes
import os
import socket
import struct
import sys

import pytest
import zmq

from tests.gateway.zeromq.test_agents import ProgramAgent, registered
from tests.gateway.zeromq.test_frontend import with_frontend
from tests.support.real_meshes import Mesh, until
from zmesh import Capability, Choice
from zmesh.base.system import tcp_counters

SO_ATTACH_FILTER = 26
SO_DETACH_FILTER = 27
RETURN = 0x06  # With the operand 0, this instruction of classic BPF drops a packet.


class Link:
    """The TCP connection of a program in this process. While it is cut, the program's system answers no packet."""

    def __init__(self, descriptor):
        self._descriptor = descriptor

    @classmethod
    async def of(cls, program):
        await program.send(b"MDPC01", b"mmi.service")
        while (frames := await program.socket.recv_multipart(copy=False))[0].bytes != b"MDPC01":
            pass
        return cls(frames[0].get(zmq.SRCFD))

    def _set(self, option, value):
        with socket.socket(fileno=os.dup(self._descriptor)) as connection:
            connection.setsockopt(socket.SOL_SOCKET, option, value)

    def cut(self):
        code = ctypes.create_string_buffer(struct.pack("HBBI", RETURN, 0, 0, 0))
        self._set(SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(code)))

    def restore(self):
        self._set(SO_DETACH_FILTER, 0)


async def subscribed(front, topic, **options):
    member = ProgramAgent(front)
    await member.post("subscribe", topic=topic, **options)
    assert await member.item() == {"subscribed": topic}
    return member


async def acknowledge(agent, receipts):
    for receipt in receipts:
        assert await agent.call("ack", id=(await agent.item())["id"]) is True
        await receipt.handled()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports unanswered packets")
@with_frontend
async def test_only_a_replaceable_agent_gives_way_and_only_while_it_is_unreachable(front):
    """The cases share one outage, because it takes 14 s."""
    registry = front.network.registry
    python = await front.network.register_agent(1)
    busy = ProgramAgent(front, front.keys() | {zmq.RCVHWM: 1, zmq.RCVBUF: 4096})
    await busy.register(id=2, concurrency=20, replaceable=True)
    for _ in range(20):
        await python.send(2, bytes(10_000))
    replaced = [await registered(front, agent_id, replaceable=True) for agent_id in (3, 4)]
    duplicated = await registered(front, 7, capabilities=["chat"])
    session = Capability("chat", Choice.STICKY, key="user-7")
    await python.send(session)
    assert await duplicated.call("ack", id=(await duplicated.item())["id"]) is True
    returning = await registered(front, 5, capabilities=["clean", "sort"], replaceable=True)
    await front.network.register_agent(6, ["sort", "chat"], lambda _: b"sorted")
    holder = await subscribed(front, "orders", queue="packers", ack=True)
    plain_holder = await subscribed(front, "tools", queue="packers", ack=True)
    idle = await subscribed(front, "parts", queue="packers")
    last = await subscribed(front, "bills", queue="clerks", ack=True)
    listener = await subscribed(front, "news")
    await python.publish("orders", b"1", durable=True)
    tool_receipt = await python.publish("tools", b"1")
    order, tool = await holder.item(), await plain_holder.item()
    others = [await subscribed(front, topic, queue="packers", ack=True) for topic in ("orders", "parts", "tools")]
    lost = [*replaced, duplicated, returning, holder, plain_holder, idle, last, listener]
    links = [await Link.of(each.program) for each in lost]

    # The router caches its candidates, which the outage must invalidate.
    for _ in range(2):
        await python.send(Capability("sort", Choice.ROUND_ROBIN))
    assert await returning.call("ack", id=(await returning.item())["id"]) is True
    for link in links:
        link.cut()
    kept_receipts = [await python.send(7)]
    await python.publish("news", b"2")
    await python.publish("bills", b"3")
    receipts = [await python.send(5, b"during the outage") for _ in range(2)]
    await until(lambda: all("zmesh.unreachable" in registry.agent(n).metadata for n in (3, 4, 5)), "it is noticed")
    for _ in range(4):
        assert (await python.request(Capability("sort"))).payload == b"sorted"
    receipts.append(await python.send(Capability("clean"), b"to the only provider"))
    for topic in ("parts", "tools"):
        await until(lambda topic=topic: len(registry.members((topic, "packers"))) == 1, "the other member is preferred")
    receipts.append(await python.send(5, b"after it was noticed"))
    assert (await others[0].item())["message_id"] == order["message_id"]
    kept_receipts.append(await python.send(session))
    for agent_id in (2, 7):
        assert (await ProgramAgent(front).register(id=agent_id, replaceable=True)).startswith("AgentExists")
    await registered(front, 3)
    async with Mesh(front.network.config.home) as mesh:
        spare = await mesh.node("spare", by=front.network)
        await spare.register_agent(7)
        await spare.register_agent(4)
        await until(lambda: registry.home_of(4) == "spare", "the id has moved to the other node")

        for link in links:
            link.restore()
        for each in replaced:
            assert (await each.item()).startswith("AgentExists")
    await acknowledge(duplicated, kept_receipts)
    await acknowledge(returning, receipts)
    assert list(registry.agent(5).metadata) == ["token"]
    assert await plain_holder.call("ack", id=tool["id"]) is True
    await tool_receipt.handled()
    assert len(registry.members(("tools", "packers"))) == 2
    assert await idle.item() == {"subscribed": "parts"}
    assert [(await each.item())["topic"] for each in (listener, last)] == ["news", "bills"]
    assert (await busy.item())["kind"] == "message"


@pytest.mark.skipif(sys.platform != "linux", reason="the structure is that of Linux")
@pytest.mark.parametrize(
    ("retransmits", "probes", "last_data_ms", "unanswered_s"),
    [(0, 0, 90_000, 0), (0, 2, 90_000, 0), (0, 3, 90_000, 60), (2, 1, 90_000, 60), (7, 0, 500, 0.5)],
)
def test_silence_counts_only_while_packets_go_unanswered(retransmits, probes, last_data_ms, unanswered_s):
    class Connection:
        def getsockopt(self, level, option, size):
            return struct.pack("=2xBB48xII", retransmits, probes, last_data_ms, 60_000).ljust(size, b"\0")

    assert tcp_counters(Connection()).unanswered_s == unanswered_s


@with_frontend
async def test_a_call_with_a_timeout_waits_for_the_programs_that_return_after_a_restart(front):
    client = front.program()
    assert (await client.ask("add", {})).startswith("UnknownAgent")
    assert (await client.ask("add", {}, {"timeout_s": 0.01})).startswith("UnknownAgent")
    worker = front.program()
    agent = ProgramAgent(front)
    await client.send(b"MDPC01", b"add", {}, {"timeout_s": 60})
    await client.send(b"MDPC01", b"zmesh.request", {"to": 3, "value": 0, "timeout_s": 60})
    assert await client.ask("mmi.service", b"add") == 404
    await worker.serve("add")
    await worker.answer(b"7")
    assert await client.receive() == [b"MDPC01", b"add", b"7"]
    await agent.register(id=3)
    await agent.post("ack", id=(await agent.item())["id"], value=8)
    assert b'"value":8' in (await client.receive())[-1]
