"""``network.why(message_id)``: any member is told what became of a message, by whoever had it."""

from __future__ import annotations

from pathlib import Path

import pytest

import zmesh
from tests.messaging.real.test_receipts import Gate
from tests.support.real_meshes import PATIENCE_S, Mesh, agents, always_batch, give_up_peer, in_loop, node_of, until
from zmesh.messaging.protocol.loss_log import LossLog


@in_loop
async def test_any_member_is_told_where_a_message_is_and_what_has_become_of_it(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        c = await mesh.node("c")
        gate = Gate()
        seven, _ = await agents(a, b, b_handler=gate)
        receipt = await seven.send(9, b"bad")
        await until(lambda: gate.begun, "its handler has begun")
        for node in (a, b, c):
            said = await node.why(receipt.message_id)
            assert said.state == "delivered"
            assert {account.node_id for account in said.accounts} == {"a", "b"}
            assert "being handled by agent 9" in str(said)
        gate.may_go.set()
        await until(lambda: b.losses(), "it has failed")
        for node in (a, b, c):
            said = await node.why(receipt.message_id)
            assert (said.state, said.cause) == ("failed", "handler_error")
            assert "ValueError: no" in str(said)
            assert said.advice in str(said)
        good = await seven.send(9, b"good")
        await good.handled(PATIENCE_S)
        assert (await c.why(good.message_id)).state == "handled"


@in_loop
async def test_what_has_not_left_or_not_arrived_is_told_by_its_sender(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        always_batch(a)
        seven, nine = await agents(a, b)
        await (await seven.send(9, b"x")).delivered(PATIENCE_S)
        receipt = await seven.send(9, b"y")
        assert node_of(a).plane.message_reports.report_of(receipt.message_id).state == "queued"
        await receipt.delivered(PATIENCE_S)
        assert "in the mailbox of agent 9 (queue length: 2)" in str(await a.why(receipt.message_id))
        for _ in range(2):
            await anext(nine)
        assert (await a.why(receipt.message_id)).state == "handled"
        next_one = receipt.message_id[:-1] + "f"
        said = await b.why(next_one)
        assert said.state == "unknown"
        assert "no message with this sequence number was sent" in str(said)
        assert "not received by this node" in str(said)


@in_loop
async def test_a_message_is_known_as_soon_as_it_is_sent(home: Path) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        seven = await a.register_agent(7)
        sent = await seven.send(7, b"x")
        assert (await a.why(sent.message_id)).state == "delivered"
        published = await seven.publish("news", b"x")
        assert (await a.why(published.message_id)).state == "delivered"


@in_loop
async def test_what_was_lost_with_a_node_is_told_by_its_sender(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, _ = await agents(a, b, b_handler=lambda _message: None)
        before = await seven.send(9, b"before")
        await before.delivered(PATIENCE_S)
        lost = await seven.send(9, b"lost")
        await b.leave_network()
        give_up_peer(a, "b")
        said = await a.why(lost.message_id)
        assert said.state in ("failed", "delivered")  # it may have left in time
        assert (await a.why(before.message_id)).state == "delivered"
        assert "in a session that has since ended" in str(await a.why(before.message_id))


@in_loop
async def test_what_a_node_has_sent_that_is_gone_is_told_by_its_receiver(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, nine = await agents(a, b)
        receipt = await seven.send(9, b"x")
        await receipt.delivered(PATIENCE_S)
        await a.leave_network()
        give_up_peer(b, "a")
        said = await b.why(receipt.message_id)
        assert (said.state, "in the mailbox of agent 9" in str(said)) == ("delivered", True)
        await anext(nine)
        assert (await b.why(receipt.message_id)).state == "handled"


@in_loop
async def test_within_a_node_and_by_an_id_that_its_user_chose(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        gate = Gate()
        await a.register_agent(7)
        await a.register_agent(8, handler=gate)
        await b.register_agent(9)
        message = zmesh.AgentMessage(from_agent=7, to_agent=8, payload=b"bad", message_id="order 17")
        await a.send_message(message)
        await until(lambda: gate.begun, "its handler has begun")
        gate.may_go.set()
        await until(lambda: a.losses(), "it has failed")
        for node in (a, b):
            assert (await node.why("order 17")).cause == "handler_error"
        local = a.losses()[0]
        assert local.message_id == "order 17"
        said = await b.why("order 18")
        assert (said.state, len(said.accounts)) == ("unknown", 2)
        assert "are forgotten once they are handled" in str(said)


@in_loop
async def test_a_durable_message_is_found_in_the_journals(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(durable_attempts=1)
        gate = Gate()
        seven = await a.register_agent(7)
        receipt = await seven.send(9, b"bad", durable=True)
        said = await b.why(receipt.message_id)
        assert (said.state, "in this journal: waiting for the receiving agent" in str(said)) == ("queued", True)
        await b.register_agent(9, handler=gate)
        await until(lambda: gate.begun, "its handler has begun")
        said = await a.why(receipt.message_id)
        assert said.state == "delivered"
        assert "for agent 9, delivery attempts so far: 1" in str(said)
        gate.may_go.set()
        with pytest.raises(zmesh.MessageFailed):
            await receipt.handled(PATIENCE_S)
        await until(lambda: b.losses(), "it is a dead letter")
        said = await a.why(receipt.message_id)
        assert (said.state, said.cause) == ("failed", "dead_letter")
        assert "(attempts: 1): ValueError: no" in str(said)


@pytest.mark.parametrize("agent_id", [9, None], ids=["chosen", "drawn by lot"])
@in_loop
async def test_a_durable_message_that_was_handled_is_called_so_by_the_process_that_had_it(
    home: Path, agent_id: int | None
) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        gate = Gate()
        gate.may_go.set()
        seven, nine = await a.register_agent(7), await b.register_agent(agent_id, handler=gate)
        receipt = await seven.send(nine.agent_id, b"x", durable=True)
        await receipt.handled(PATIENCE_S)
        for node in (a, b):
            said = await node.why(receipt.message_id)
            assert (said.state, f"handled by agent {nine.agent_id}" in str(said)) == ("handled", True)
        stream, _, number = receipt.message_id.rpartition(":")
        assert (await a.why(f"{stream}:{int(number, 16) + 1:x}")).state == "unknown"  # it has not been sent
        assert (await a.why(receipt.message_id[:-1] + "z")).state == "unknown"
        await nine.close()
        expired = await seven.send(nine.agent_id, b"y", durable=True, ttl_ms=100)
        with pytest.raises(zmesh.MessageFailed, match="expired"):
            await expired.handled(PATIENCE_S)
        said = await a.why(expired.message_id)
        assert (said.state, said.cause) == ("failed", "expired")
        await b.leave_network()
        b = await mesh.node("b")
        said = await b.why(receipt.message_id)
        assert (said.state, "it was handled, unless it expired" in str(said)) == ("delivered", True)


@in_loop
async def test_nothing_durable_is_called_handled_once_losses_have_been_forgotten(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zmesh.messaging.losses.LossLog", lambda: LossLog(1))
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(durable_attempts=1)
        seven, gate = await a.register_agent(7), Gate()
        gate.may_go.set()
        await b.register_agent(9, handler=gate)
        receipts = [await seven.send(9, b"bad", durable=True) for _ in range(2)]
        for receipt in receipts:
            with pytest.raises(zmesh.MessageFailed):
                await receipt.handled(PATIENCE_S)
        await b.purge_dead_letters()
        assert (await a.why(receipts[0].message_id)).state == "delivered"
        assert (await a.why(receipts[1].message_id)).cause == "dead_letter"


@pytest.mark.parametrize("nonsense", ["", "x" * 500, "\ud800", 7, None])
@in_loop
async def test_what_is_no_message_id_is_refused(home: Path, nonsense: object) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        with pytest.raises(zmesh.UsageError, match="message id"):
            await a.why(nonsense)


@pytest.mark.parametrize("group", ["lab", None], ids=["a group", "all"])
@in_loop
async def test_of_what_was_published_it_is_told_to_whom_it_has_come(home: Path, group: str | None) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, nine = await agents(a, b)
        await nine.join_group("lab")
        receipt = await (seven.broadcast(b"x") if group is None else seven.publish(group, b"x"))
        await receipt.delivered(PATIENCE_S)
        await anext(nine)
        for node in (a, b):
            said = await node.why(receipt.message_id)
            assert said.state == "delivered"
            assert {account.node_id for account in said.accounts} == {"a", "b"}
        assert (await a.why(receipt.message_id[:-1] + "f")).state == "unknown"
        await a.leave_network()
        give_up_peer(b, "a")
        node_of(b).agent_manager.groups.forget_peer("a")
        assert (await b.why(receipt.message_id)).state == "delivered"
