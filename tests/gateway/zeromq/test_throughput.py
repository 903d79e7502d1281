"""Requests without a reply, acknowledgements of many messages, and what a fast ZeroMQ client can still rely on."""

import asyncio

import pytest
import zmq

import zmesh
from tests.gateway.zeromq.test_agents import POLICY, ProgramAgent, registered
from tests.gateway.zeromq.test_frontend import with_frontend


@with_frontend
async def test_a_send_without_a_reply_reports_only_its_error(front):
    python = await front.network.register_agent(1)
    agent = await registered(front)
    await agent.post("send", to=1, value=0, reply=False)
    await agent.post("broadcast", value=1, reply=False)
    await agent.post("send", to="nobody", value=2, reply=False)
    await agent.post("send", to=1, value=3, reply=False)
    await agent.post("send", to=1, value=4, message_id="last")
    assert (await agent.item()).startswith("UnknownAgent")
    assert await agent.item() == {"message_id": "last"}
    assert sorted([int((await anext(python)).payload) for _ in range(4)]) == [0, 1, 3, 4]


@with_frontend
async def test_one_acknowledgement_covers_the_messages_that_it_lists(front):
    python = await front.network.register_agent()
    agent = await registered(front, concurrency=5)
    asking = [asyncio.ensure_future(python.request(3, b"?")) for _ in range(5)]
    ids = [(await agent.item())["id"] for _ in asking]
    await agent.post("ack", id=ids[:2], value="yes", reply=False)
    assert await agent.call("ack", id=[ids[0], ids[2], ids[3]], error="no") is False
    assert [(await each).payload for each in asking[:2]] == [b'"yes"'] * 2
    for each in asking[2:4]:
        with pytest.raises(zmesh.HandlerFailed, match="no"):
            await each
    assert await agent.call("ack", id=ids[4:]) is True
    assert (await asking[4]).payload == b""
    assert "InvalidArguments" in await agent.call("ack", id=[0] * 10_001, reply=False)


@with_frontend
async def test_a_send_does_not_overtake_the_registration_of_its_agent(front):
    python = await front.network.register_agent(1)
    agent = ProgramAgent(front)
    for number in range(2, 50):
        await agent.post("register", id=number)
        await agent.post("send", to=1, value=0, reply=False, **{"from": number})
    assert [(await anext(python)).from_agent for _ in range(2, 50)] == list(range(2, 50))


@with_frontend
async def test_a_full_mailbox_delays_the_reply_to_later_sends_but_not_to_earlier_ones(front):
    python = await front.network.register_agent(1, mailbox_limit=1)
    witness = await front.network.register_agent(2)
    agent = await registered(front)
    await agent.post("send", to=1, value=0, message_id="first")
    for number in range(1, 40):
        await agent.post("send", to=1, value=str(number).ljust(100_000), reply=False)
    await agent.post("send", to=2, value=0, message_id="last")
    assert await agent.item() == {"message_id": "first"}
    assert await agent.call("keys") == []
    assert front.network.statistics().messages_sent < 40
    assert [int((await anext(python)).payload.strip(b'" ')) for _ in range(40)] == list(range(40))
    assert await agent.item() == {"message_id": "last"}
    assert (await anext(witness)).message_id == "last"


@with_frontend
async def test_replies_and_errors_keep_their_order_for_a_client_that_reads_late(front):
    await front.network.register_agent(1, handler=lambda _: None)
    agent = ProgramAgent(front, front.keys() | {zmq.RCVHWM: 1, zmq.RCVBUF: 4096})
    envelope = [bytes(255)] * 8  # Each reply repeats it, so that the buffers fill sooner.
    count = 4000
    for number in range(count):
        fields = {"to": 1, "message_id": str(number)} if number % 3 else {"to": 1, "from": number + 1, "reply": False}
        await agent.program.send(*envelope, b"MDPC01", b"zmesh.send", {"value": 0, **fields})
    for number in range(count):
        expected = f'"{number}"' if number % 3 else f"agent {number + 1} is not"
        assert expected in (await agent.program.receive())[-1].decode()


@with_frontend
async def test_each_send_of_a_burst_is_authorized(front):
    allowed = await front.network.register_agent(1, ["plan"])
    await front.network.register_agent(2, ["pay"], lambda _: pytest.fail("the message was not refused"))
    agent = ProgramAgent(front, front.keys(may=["ask plan"]))
    for number, to in enumerate([1, 2, "plan", "pay", 1]):
        await agent.post("send", to=to, value=number, reply=False)
    await agent.post("send", to=1, value=5, message_id="last")
    assert [(await agent.item())[:7] for _ in range(2)] == ["Refused"] * 2
    assert await agent.item() == {"message_id": "last"}
    assert [int((await anext(allowed)).payload) for _ in range(4)] == [0, 2, 4, 5]


@pytest.mark.parametrize("kept", ["plan", "pay"])
@with_frontend
async def test_a_new_policy_ends_a_waiting_send_only_if_it_forbids_that_send(front, kept):
    await front.network.apply_policy(f'{POLICY}may.ask = ["plan", "pay"]'.encode())
    await front.network.register_agent(1, ["plan"], lambda _: None)
    slow = await front.network.register_agent(2, ["pay"], mailbox_limit=1)
    filler = await front.network.register_agent()
    agent = ProgramAgent(front, front.keys(roles=["guest"]))
    await agent.call("send", to=1, value=0)
    await (await filler.send(2, b"")).delivered()
    await agent.post("send", to=1, value=0, reply=False)
    await agent.post("send", to=2, value=1, message_id="waiting")
    await agent.call("keys")
    await front.network.apply_policy(f'{POLICY}may.ask = ["{kept}"]'.encode())
    if kept == "plan":
        assert (await agent.item()).startswith("Refused")
        assert await agent.call("send", to=1, value=2, message_id="next") == {"message_id": "next"}
    else:
        while (await anext(slow)).message_id != "waiting":
            pass
        assert await agent.item() == {"message_id": "waiting"}
