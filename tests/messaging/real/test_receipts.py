"""A sender can follow each message: queued, sent, delivered, handled, or failed with the reason."""

from __future__ import annotations

import asyncio
import gc
from pathlib import Path

import pytest

import zmesh
from tests.support.real_meshes import (
    PATIENCE_S,
    Mesh,
    agents,
    always_batch,
    break_connection,
    give_up_peer,
    in_loop,
    link_of,
    node_of,
    until,
)
from zmesh import LossCause, MessageState
from zmesh.messaging import losses
from zmesh.messaging.protocol.loss_log import LossLog
from zmesh.testing import inspect_node

QUEUED, SENT, DELIVERED, HANDLED, FAILED = MessageState


class Gate:
    """A handler that waits until it is released, and fails where it is told to."""

    def __init__(self) -> None:
        self.may_go = asyncio.Event()
        self.begun: list[bytes] = []

    async def __call__(self, message: zmesh.AgentMessage) -> None:
        self.begun.append(message.payload)
        await self.may_go.wait()
        if message.payload == b"bad":
            raise ValueError("no")


@pytest.mark.parametrize("is_local", [False, True], ids=["remote", "local"])
@in_loop
async def test_a_message_is_queued_sent_delivered_and_handled(home: Path, is_local: bool) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        always_batch(a)
        gate = Gate()
        seven, _ = await agents(a, b)
        await (a if is_local else b).register_agent(10, handler=gate)
        await a.registry.wait_for_agent(10, PATIENCE_S)
        await (await seven.send(10, b"first")).delivered(PATIENCE_S)
        receipt = await seven.send(10, b"x")
        assert (receipt.state, receipt.cause) == (QUEUED, "")
        await receipt.sent(PATIENCE_S)
        assert receipt.state in (SENT, DELIVERED)
        await receipt.delivered(PATIENCE_S)
        assert receipt.state is DELIVERED
        waiting = [asyncio.create_task(receipt.handled()) for _ in range(2)]
        with pytest.raises(zmesh.RequestTimeout, match="not handled"):
            await receipt.handled(0.05)
        assert gate.begun == [b"first", b"x"]
        assert not any(task.done() for task in waiting)
        gate.may_go.set()
        await asyncio.gather(*waiting)
        assert receipt.state is HANDLED
        await receipt.handled(PATIENCE_S)
        assert not inspect_node(a if is_local else b).awaited_outcomes


@pytest.mark.parametrize("is_local", [False, True], ids=["remote", "local"])
@in_loop
async def test_handled_may_be_asked_before_the_message_has_left(home: Path, is_local: bool) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        got: list[bytes] = []
        seven, _ = await agents(a, b)
        await (a if is_local else b).register_agent(10, handler=lambda message: got.append(message.payload))
        await a.registry.wait_for_agent(10, PATIENCE_S)
        receipts = [await seven.send(10, b"%d" % number) for number in range(2000)]
        await asyncio.gather(*(receipt.handled(PATIENCE_S) for receipt in receipts))
        assert len(got) == 2000


@pytest.mark.parametrize("is_local", [False, True], ids=["remote", "local"])
@in_loop
async def test_a_handler_that_raises_fails_the_receipt(home: Path, is_local: bool) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        gate = Gate()
        seven, _ = await agents(a, b)
        await (a if is_local else b).register_agent(10, handler=gate)
        await a.registry.wait_for_agent(10, PATIENCE_S)
        receipt = await seven.send(10, b"bad")
        waiting = asyncio.create_task(receipt.handled(PATIENCE_S))
        await until(lambda: gate.begun, "its handler has begun")
        gate.may_go.set()
        for asking in (waiting, receipt.handled(PATIENCE_S)):  # while it was handled, and afterwards
            with pytest.raises(zmesh.MessageFailed, match="ValueError: no") as failed:
                await asking
            assert failed.value.cause == LossCause.HANDLER_ERROR
            assert failed.value.message_id == receipt.message_id
            assert type(failed.value.cause) is str  # of a member of this enumeration its repr would be another
        assert (receipt.state, receipt.cause, type(receipt.cause)) == (FAILED, "handler_error", str)


@in_loop
async def test_a_handler_fails_the_receipt_whatever_its_error_says(home: Path) -> None:
    """The name of a file may have half of a surrogate pair, which UTF-8 cannot say."""

    def handler(message: zmesh.AgentMessage) -> None:
        raise ValueError("no file \udce9")

    async with Mesh(home) as mesh:
        seven, _ = await agents(*await mesh.pair(), b_handler=handler)
        with pytest.raises(zmesh.MessageFailed, match=r"ValueError: no file \?"):
            await (await seven.send(9, b"")).handled(PATIENCE_S)


@in_loop
async def test_what_waits_in_a_mailbox_is_handled_later_or_fails_with_its_agent(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, nine = await agents(a, b)
        receipts = [await seven.send(9, b"%d" % number) for number in range(3)]
        waiting = [asyncio.create_task(receipt.handled(PATIENCE_S)) for receipt in receipts]
        await until(lambda: inspect_node(b).awaited_outcomes == 3, "they are asked after")
        assert (await anext(nine)).payload == b"0"
        await waiting[0]
        assert not waiting[1].done()
        await nine.close()
        for task in waiting[1:]:
            with pytest.raises(zmesh.MessageFailed, match="agent_closed"):
                await task


@pytest.mark.parametrize("is_local", [False, True], ids=["remote", "local"])
@in_loop
async def test_a_handler_that_runs_on_when_its_agent_is_closed_has_not_handled_its_message(
    home: Path, is_local: bool
) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        gate = Gate()
        seven, _ = await agents(a, b)
        ten = await (a if is_local else b).register_agent(10, handler=gate)
        await a.registry.wait_for_agent(10, PATIENCE_S)
        receipt = await seven.send(10, b"x")
        await until(lambda: gate.begun, "its handler has begun")
        # A close that is given up removes the agent at once.
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(ten.close(), 0.05)
        with pytest.raises(zmesh.RequestTimeout, match="not handled"):
            await receipt.handled(0.1)
        said = await b.why(receipt.message_id)
        assert (said.state, "agent 10, which is closed" in str(said)) == ("delivered", True)
        waiting = asyncio.create_task(receipt.handled(PATIENCE_S))
        gate.may_go.set()
        await waiting
        assert receipt.state is HANDLED


@in_loop
async def test_nobody_knows_what_a_node_that_is_gone_has_handled(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        always_batch(a)
        gate = Gate()
        seven, _ = await agents(a, b, b_handler=gate)
        receipt = await seven.send(9, b"x")
        waiting = asyncio.create_task(receipt.handled(PATIENCE_S))
        await until(lambda: gate.begun, "its handler has begun")
        unsent = await seven.send(9, b"y")
        give_up_peer(a, "b")
        with pytest.raises(zmesh.PeerLost):
            await waiting
        for waits in (unsent.sent, unsent.delivered, unsent.handled):
            with pytest.raises(zmesh.PeerLost):
                await waits(PATIENCE_S)
        assert (unsent.state, unsent.cause) == (FAILED, "peer_lost")
        gate.may_go.set()


@in_loop
async def test_what_is_asked_after_survives_a_connection_that_breaks(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        gate = Gate()
        seven, _ = await agents(a, b, b_handler=gate)
        receipt = await seven.send(9, b"x")
        waiting = asyncio.create_task(receipt.handled(PATIENCE_S))
        await until(lambda: gate.begun, "its handler has begun")
        for node, peer in ((a, "b"), (b, "a")):
            break_connection(node, peer)
            if node is a:
                gate.may_go.set()
            link_of(node, peer).connection.open()
        await waiting
        assert receipt.state is HANDLED


@in_loop
async def test_a_loss_that_was_driven_out_of_the_loss_log_is_not_taken_for_handled(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zmesh.messaging.losses.LossLog", lambda: LossLog(2))
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()

        def fail(message: zmesh.AgentMessage) -> None:
            raise ValueError

        seven, _ = await agents(a, b, b_handler=fail)
        receipts = [await seven.send(9, b"x") for _ in range(4)]
        await until(lambda: b.statistics().lost_handler_error == 4, "all have failed")
        causes = []
        for receipt in receipts:
            with pytest.raises(zmesh.MessageFailed) as failed:
                await receipt.handled(PATIENCE_S)
            causes.append(failed.value.cause)
        assert causes == ["forgotten", "forgotten", "handler_error", "handler_error"]


@pytest.mark.ablation
@in_loop
async def test_without_looking_for_where_a_message_is_it_would_be_taken_for_handled(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zmesh.messaging.links.receipts.OutcomeReporter.location_of", lambda *arguments: "")
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        gate = Gate()
        seven, _ = await agents(a, b, b_handler=gate)
        await (await seven.send(9, b"x")).handled(PATIENCE_S)
        assert not gate.may_go.is_set()
        gate.may_go.set()


@pytest.mark.ablation
@in_loop
async def test_without_a_check_of_what_handlers_have_had_nobody_is_told(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(losses.AwaitedOutcomes, "report_handled", lambda *arguments: None)
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(handler_concurrency=1)
        gate = Gate()
        seven, _ = await agents(a, b)
        await b.register_agent(10, handler=lambda message: gate(message) if message.payload == b"wait" else None)
        await a.registry.wait_for_agent(10, PATIENCE_S)
        await seven.send(10, b"wait")
        receipt = await seven.send(10, b"x")
        waiting = asyncio.create_task(receipt.handled())
        await until(lambda: inspect_node(b).awaited_outcomes, "it is asked after")
        gate.may_go.set()
        await until(lambda: not inspect_node(b).mailboxes[10].queued, "both have been handled")
        await asyncio.sleep(0.1)
        assert not waiting.done()
        waiting.cancel()


@in_loop
async def test_of_what_is_published_it_is_known_when_all_have_it_and_not_what_they_do(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        always_batch(a)
        seven, nine = await agents(a, b)
        await nine.join_group("lab")
        receipt = await seven.publish("lab", b"x")
        assert receipt.state is QUEUED
        await receipt.sent(PATIENCE_S)
        await receipt.delivered(PATIENCE_S)
        assert receipt.state is DELIVERED
        with pytest.raises(zmesh.UsageError, match="delivered"):
            await receipt.handled()


@in_loop
async def test_a_durable_message_is_followed_in_the_same_way(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven = await a.register_agent(7)
        receipt = await seven.send(9, b"x", durable=True)
        assert receipt.state is QUEUED
        leaving = asyncio.create_task(receipt.sent(PATIENCE_S))
        await b.register_agent(9, handler=lambda message: None)
        await leaving
        await receipt.handled(PATIENCE_S)
        assert receipt.state is HANDLED
        brief = await seven.send(11, b"x", durable=True, ttl_ms=1)
        for waits in (brief.sent, brief.delivered, brief.handled):
            with pytest.raises(zmesh.MessageFailed, match="expired"):
                await waits(PATIENCE_S)
        assert (brief.state, brief.cause) == (FAILED, "expired")


@in_loop
async def test_what_nobody_asks_about_leaves_nothing_behind(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, _ = await agents(a, b, b_handler=lambda message: None)
        for _ in range(3000):
            receipt = await seven.send(9, b"x")
        await receipt.handled(PATIENCE_S)
        with pytest.raises(zmesh.RequestTimeout):
            await (await seven.send(9, b"y")).handled(1e-9)
        gc.collect()
        delivery_status = node_of(a).plane.dispatcher.delivery_status
        assert [asked for asked in delivery_status.waiting.values() if asked] == []
        await until(lambda: not inspect_node(b).awaited_outcomes, "nothing is watched")


@pytest.mark.parametrize("timeout_s", [float("nan"), float("inf"), -1, True, "1"])
@in_loop
async def test_a_timeout_that_is_none_is_refused(home: Path, timeout_s: object) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        seven = await a.register_agent(7)
        await a.register_agent(8, handler=lambda message: None)
        receipt = await seven.send(8, b"x")
        await receipt.handled(PATIENCE_S)
        for wait in (receipt.sent, receipt.delivered, receipt.handled):
            with pytest.raises(zmesh.UsageError, match="must be a non-negative number of seconds"):
                await wait(timeout_s)
        await receipt.delivered(0)
