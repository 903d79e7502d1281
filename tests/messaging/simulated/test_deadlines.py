"""What ends a request, and when: its deadline, its handler's silence, a node that is stalled."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest

import zmesh
from tests.messaging.rpc.real.test_cancellation import Waiting
from tests.messaging.rpc.real.test_routing import (
    FIRST,
    WORK,
    Faulty,
    Workers,
    ask,
    breaker,
    fail_until_open,
    known,
    one_faulty_of_two,
)
from tests.support.meshes import SimulatedMesh, simulated
from tests.support.processes import number_payload
from tests.support.real_meshes import PATIENCE_S, agents, give_up_peer, node_of, read, until
from zmesh import Capability
from zmesh.messaging.mailboxes.running import RunningHandlers
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.pending_requests import DEADLINE
from zmesh.messaging.protocol.balancing import FAILURES_IN_A_ROW
from zmesh.security import AuditQuery
from zmesh.testing import Host

FOR_EVER_S = 3600.0
IDLE_S = 2.0
REQUESTS = 600  # of 10,000 bytes: more than there is credit for


# -- deadlines ---------------------------------------------------------------------------------------------------------


@simulated
async def test_a_handler_ends_at_its_deadline_though_no_word_comes(
    mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    handler = Waiting()
    a, b = await mesh.pair()
    seven, _ = await agents(a, b, b_handler=handler)
    monkeypatch.setattr(Outbox, "append_for_request", lambda *_: None)
    asked = [seven.request(9, b"%d" % number, timeout_s=timeout_s) for number, timeout_s in enumerate((0.5, 1.0))]
    for ended in await asyncio.gather(*asked, return_exceptions=True):
        assert isinstance(ended, zmesh.RequestTimeout)
    await until(lambda: handler.cancelled == handler.begun == [b"0", b"1"], "their own node's clock cancels both")


@simulated
async def test_no_handler_is_begun_after_the_deadline(mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch) -> None:
    """Not even of those that came in one frame: each handler in turn holds up the loop, and the deadline passes."""
    now, begun = 0.0, []

    def blocks(message: zmesh.AgentMessage) -> bytes:
        nonlocal now
        begun.append(message.payload)
        now += 0.6
        return b""

    a, b = await mesh.pair()
    seven, _ = await agents(a, b, b_handler=blocks)
    mailbox = node_of(b).plane.mailboxes[9]
    clock = mailbox.clock
    monkeypatch.setattr(mailbox.runner, "clock", lambda: clock() + now)
    asked = [asyncio.create_task(seven.request(9, b"%d" % number, timeout_s=1.0)) for number in range(6)]
    results = await asyncio.gather(*asked, return_exceptions=True)
    assert len(begun) <= 2
    assert sum(isinstance(result, zmesh.RequestTimeout) for result in results) == 6 - len(begun)
    assert b.statistics().lost_expired == 6 - len(begun)


@simulated
async def test_a_reply_after_the_deadline_is_not_sent(mesh: SimulatedMesh) -> None:
    a, b = await mesh.pair()
    seven, nine = await agents(a, b)
    asked = asyncio.create_task(seven.request(9, b"", timeout_s=1.0))
    (question,) = await read(nine, 1)
    with pytest.raises(zmesh.RequestTimeout):
        await asked
    await until(lambda: question.remaining_s == 0, "the deadline has passed here, too")
    await nine.reply(question, b"late")
    assert b.statistics().unwanted_replies == 1


@simulated
async def test_a_handler_may_finish_what_it_must(mesh: SimulatedMesh) -> None:
    gate, done = asyncio.Event(), []

    async def bookkeeping(payload: bytes) -> None:
        await gate.wait()
        with zmesh.without_deadline():
            done.append((await b_agent.request(10, payload)).payload)

    async def handler(message: zmesh.AgentMessage) -> bytes:
        await asyncio.shield(bookkeeping(message.payload))
        return b"done"

    a, b = await mesh.pair()
    seven, b_agent = await agents(a, b, b_handler=handler)
    await b.register_agent(10, handler=lambda message: message.payload.upper())
    with pytest.raises(zmesh.RequestTimeout):
        await seven.request(9, b"paid", timeout_s=0.5)
    await until(lambda: b.statistics().handlers_cancelled == 1, "the handler is cancelled")
    gate.set()
    await until(lambda: done == [b"PAID"], "its books are kept all the same")


@simulated
async def test_nothing_is_asked_once_the_deadline_has_passed(mesh: SimulatedMesh) -> None:
    gate, said = asyncio.Event(), []

    async def handler(message: zmesh.AgentMessage) -> bytes:
        with contextlib.suppress(asyncio.CancelledError):
            await gate.wait()
        deadline = DEADLINE.get()  # a little after the requester's, whose word may be here before it
        await until(lambda: deadline is not None and mesh.now > deadline, "it has passed here too")
        try:
            await nine.request(7, b"")
        except zmesh.RequestTimeout as error:
            said.append(str(error))
        return b""

    a, b = await mesh.pair()
    seven, nine = await agents(a, b, b_handler=handler)
    with contextlib.suppress(zmesh.RequestTimeout):  # an answer given at the deadline may come before it is noticed
        await seven.request(9, b"", timeout_s=0.5)
    await until(lambda: said, "the handler has asked")
    assert said == [
        "the deadline of the request that this handler is processing has passed, so its caller is no longer waiting"
    ]


# -- keepalives --------------------------------------------------------------------------------------------------------


async def _works(message: zmesh.AgentMessage) -> bytes:
    await asyncio.sleep(int(message.payload) / 1000)
    return b"done"


@simulated
async def test_a_handler_that_is_at_work_is_waited_for(mesh: SimulatedMesh) -> None:
    """It says nothing itself, for longer than silence is borne."""
    seven, _ = await agents(*await mesh.pair(), b_handler=_works)
    answer = await seven.request(9, b"%d" % (IDLE_S * 2000), idle_timeout_s=IDLE_S)
    assert answer.payload == b"done"


@pytest.mark.ablation
@simulated
async def test_without_the_word_that_there_is_work_it_is_not_waited_for(
    mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = await mesh.pair()
    seven, _ = await agents(a, b, b_handler=_works)
    monkeypatch.setattr(RunningHandlers, "watch", lambda *_: None)
    with pytest.raises(zmesh.RequestTimeout, match="no reply and no progress"):
        await seven.request(9, b"20000", idle_timeout_s=0.5)
    await until(lambda: b.statistics().handlers_cancelled == 1, "its handler is cancelled")


@simulated
async def test_silence_and_deadline_are_both_kept(mesh: SimulatedMesh) -> None:
    a, b = await mesh.pair()
    seven, _ = await agents(a, b, b_handler=_works)
    await seven.request(9, b"0")  # a request that expires while it waits for a connection gets no handler
    with pytest.raises(zmesh.RequestTimeout, match=r"agent 9 did not answer within 0\.6 s"):
        await seven.request(9, b"20000", timeout_s=0.6, idle_timeout_s=IDLE_S)
    assert (await seven.request(9, b"1", timeout_s=PATIENCE_S, idle_timeout_s=PATIENCE_S)).payload == b"done"
    await until(lambda: b.statistics().handlers_cancelled == 1, "the first is cancelled")
    assert node_of(b).plane.mailboxes.handlers.watched == {}


@simulated
async def test_what_waits_for_its_handler_is_not_at_work(mesh: SimulatedMesh) -> None:
    proceed = asyncio.Event()

    async def handler(message: zmesh.AgentMessage) -> bytes:
        await proceed.wait()
        return b"done"

    a, b = await mesh.pair(handler_concurrency=1)
    seven, _ = await agents(a, b, b_handler=handler)
    first = asyncio.create_task(seven.request(9, timeout_s=PATIENCE_S, idle_timeout_s=PATIENCE_S))
    await until(lambda: b.statistics().messages_delivered == 1, "the first is at work")
    with pytest.raises(zmesh.RequestTimeout, match="no reply and no progress"):
        await seven.request(9, idle_timeout_s=0.2)
    behind = asyncio.create_task(seven.request(9, timeout_s=PATIENCE_S, idle_timeout_s=PATIENCE_S))
    await until(lambda: b.statistics().messages_delivered == 3, "the last one waits for the handler")
    proceed.set()
    assert [answer.payload for answer in await asyncio.gather(first, behind)] == [b"done", b"done"]


@simulated
async def test_a_reader_says_that_it_is_at_work(mesh: SimulatedMesh) -> None:
    a, b = await mesh.pair()
    seven, nine = await agents(a, b)
    told: list[zmesh.Progress] = []
    asked = asyncio.create_task(seven.request(9, idle_timeout_s=IDLE_S, on_progress=told.append))
    (question,) = await read(nine, 1)
    for step in range(6):
        await question.progress(step / 6)
        await until(lambda step=step: len(told) == step + 1, "it is told")
        await asyncio.sleep(IDLE_S / 5)
    await nine.reply(question, b"done")
    assert (await asked).payload == b"done"


@simulated
async def test_a_stream_is_waited_for_while_its_generator_works(mesh: SimulatedMesh) -> None:
    told: list[zmesh.Progress] = []

    async def slow(message: zmesh.AgentMessage) -> AsyncIterator[bytes]:
        await message.progress(0.5, "half")
        for _ in range(3):
            await asyncio.sleep(IDLE_S)
            yield b"x"

    seven, _ = await agents(*await mesh.pair(), b_handler=slow)
    stream = seven.stream(9, idle_timeout_s=IDLE_S, on_progress=told.append)
    assert [item async for item in stream] == [b"x"] * 3
    assert told == [zmesh.Progress(0.5, "half")]


# -- nodes that stand still --------------------------------------------------------------------------------------------


@simulated
async def test_a_requester_that_was_only_suspended_is_told(mesh: SimulatedMesh) -> None:
    handler, said = Waiting(), []

    async def request(network: zmesh.AgentNetwork) -> None:
        with pytest.raises(zmesh.NetworkError) as raised:
            await (await network.register_agent(7)).request(9, b"x", timeout_s=FOR_EVER_S)
        said.append(str(raised.value))

    b = await mesh.node("b")
    await b.register_agent(9, handler=handler)
    asking = mesh.program("a", request)
    await b.registry.wait_for_nodes(2, PATIENCE_S)
    await until(lambda: handler.begun, "the handler runs")
    asking.pause()
    await until(lambda: handler.cancelled, "the handler is cancelled")
    asking.resume()
    await until(lambda: said, "the request has ended")
    assert "presumed dead" in said[0]


async def stopped_node(mesh: SimulatedMesh) -> tuple[zmesh.AgentNetwork, zmesh.Agent, Host, list[int]]:
    """Node ``a``, its agent 7, node ``b`` that has just been stopped, and the numbers that its agent 9 gets."""
    numbers: list[int] = []

    def write_down(message: zmesh.AgentMessage) -> None:
        numbers.append(int.from_bytes(message.payload[:8], "big"))

    a = await mesh.node("a")
    seven = await a.register_agent(7)
    stopped = mesh.program("b", lambda b: b.register_agent(9, handler=write_down))
    await a.registry.wait_for_agent(9, PATIENCE_S)
    await seven.request(9, number_payload(0))
    stopped.pause()
    return a, seven, stopped, numbers


@simulated
async def test_requests_to_a_node_that_is_taken_for_dead_end_at_once(mesh: SimulatedMesh) -> None:
    a, seven, stopped, numbers = await stopped_node(mesh)
    payloads = [number_payload(number, 10_000) for number in range(REQUESTS)]
    # Those under way, and those that still wait for credit.
    asked = [asyncio.create_task(seven.request(9, each, timeout_s=FOR_EVER_S)) for each in payloads]
    results = await asyncio.wait_for(asyncio.gather(*asked, return_exceptions=True), PATIENCE_S)
    assert {type(result) for result in results} == {zmesh.PeerLost}
    assert "presumed dead" in str(results[0])
    assert [info.node_id for info in a.registry.nodes(zmesh.NodeStatus.DISCONNECTED)] == ["b"]
    logs = {each.node_id: each.trouble for each in await a.search_audit_logs(AuditQuery())}
    assert logs["b"] == "it is disconnected, so its log was not searched"
    sent = a.statistics().messages_sent
    for timeout_s in (None, FOR_EVER_S, FOR_EVER_S):
        with pytest.raises(zmesh.PeerLost, match="try again when it is back"):
            await seven.request(9, number_payload(99), timeout_s=timeout_s)
    assert a.statistics().messages_sent == sent, "a request that was refused is not sent"

    stopped.resume()
    await until(lambda: len(a.registry.nodes(zmesh.NodeStatus.ACTIVE)) == 2, "b is alive again")
    await seven.request(9, number_payload(100), timeout_s=PATIENCE_S)
    under_way = numbers[1:-1]
    assert under_way == list(range(len(under_way))), "what was under way arrives once, in order"
    assert 0 < len(under_way) < REQUESTS
    assert a.statistics().late_replies == len(under_way)
    assert a.statistics().lost_peer_lost == a.statistics().requests_timed_out == 0


@simulated
async def test_what_was_sent_to_a_node_that_is_taken_for_dead_is_held_and_arrives(mesh: SimulatedMesh) -> None:
    a, seven, stopped, numbers = await stopped_node(mesh)
    before = await seven.send(9, number_payload(1))
    await until(lambda: a.registry.nodes(zmesh.NodeStatus.DISCONNECTED), "b is taken for dead")
    after = await seven.send(9, number_payload(2))
    waits = asyncio.create_task(after.delivered(PATIENCE_S))
    await asyncio.wait((waits,), timeout=10.0)
    assert not waits.done(), "nothing is reported while it may come back"
    stopped.resume()
    await waits
    await before.delivered(PATIENCE_S)
    await until(lambda: numbers == [0, 1, 2], "both are written down")


@simulated
async def test_a_node_that_does_not_answer_is_named(mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmesh.messaging.links.status_reports.MessageReports.asked", lambda *arguments: None)
    a, b = await mesh.pair()
    seven, _ = await agents(a, b)
    receipt = await seven.send(9, b"x")
    await receipt.delivered(PATIENCE_S)
    said = await a.why(receipt.message_id)
    assert said.state == "delivered"
    assert not node_of(a).rpc.pending


@simulated
async def test_a_question_ends_with_the_session_of_the_node_that_was_asked_and_no_other(mesh: SimulatedMesh) -> None:
    a, _ = await mesh.pair()
    await mesh.node("c")
    with mesh.simulation.partition("b", "c"):
        to_b, to_c = (asyncio.create_task(a.activity(name, PATIENCE_S)) for name in "bc")
        await asyncio.sleep(0.1)
        give_up_peer(a, "b")
        with pytest.raises(zmesh.PeerLost, match="as if node b had gone"):
            await to_b
    assert (await to_c).node_id == "c"


# -- breakers ----------------------------------------------------------------------------------------------------------


@simulated
async def test_an_agent_that_fails_is_passed_over_and_tried_again(mesh: SimulatedMesh) -> None:
    b, asker, faulty = await one_faulty_of_two(mesh, Workers())
    await fail_until_open(b, asker)
    assert breaker(b) == "open"
    assert b.statistics().breakers_opened == 1
    assert set(await ask(asker, Capability(WORK), 10)) == {FIRST + 1}
    assert faulty.calls == FAILURES_IN_A_ROW
    faulty.fails = False
    await until(lambda: breaker(b) == "half-open", "the cool-down has passed")
    assert FIRST in await ask(asker, Capability(WORK), 2)
    assert breaker(b) == "closed"
    assert set(await ask(asker, Capability(WORK), 4)) == {FIRST, FIRST + 1}


@simulated
async def test_where_all_fail_they_are_asked_all_the_same(mesh: SimulatedMesh) -> None:
    """A breaker is one node's opinion: it must not make of some failures an outage."""
    a, b = await mesh.pair()
    faulty = Faulty()
    await a.register_agent(FIRST, [WORK], handler=faulty)
    await known(b, 1)
    asker = await b.register_agent(1)
    for _ in range(FAILURES_IN_A_ROW):
        with pytest.raises(zmesh.HandlerFailed):
            await ask(asker, Capability(WORK))
    assert breaker(b) == "open"
    faulty.fails = False
    assert await ask(asker, Capability(WORK)) == [FIRST]
    assert breaker(b) == "closed"
