"""Deadlines that travel, and cancellation that reaches the handler: nobody works on what nobody waits for."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

import zmesh
from tests.support.programs.requests_child import asking_child
from tests.support.real_meshes import PATIENCE_S, Mesh, agents, give_up_peer, in_loop, link_of, read, until
from zmesh.messaging.mailboxes.request_control import RequestControl
from zmesh.messaging.pending_requests import DEADLINE
from zmesh.messaging.protocol.frames import Kind

FOR_EVER_S = 3600.0


class Waiting:
    """A handler that waits until it is let go, and remembers how each of its runs ended."""

    def __init__(self) -> None:
        self.gate = asyncio.Event()
        self.begun: list[bytes] = []
        self.cancelled: list[bytes] = []

    async def __call__(self, message: zmesh.AgentMessage) -> bytes:
        self.begun.append(message.payload)
        try:
            await self.gate.wait()
        except asyncio.CancelledError:
            self.cancelled.append(message.payload)
            raise
        return message.payload


# -- the three ways of giving up --------------------------------------------------------------------------------------


@in_loop
async def test_a_requester_that_is_cancelled_cancels_the_handler(home: Path, loop: str) -> None:
    async with Mesh(home) as mesh:
        handler = Waiting()
        a, b = await mesh.pair()
        seven, _ = await agents(a, b, b_handler=handler)
        local = await b.register_agent(8)
        for asker, node in ((seven, a), (local, b)):
            task = asyncio.create_task(asker.request(9, b"%d" % asker.agent_id))
            await until(lambda: len(handler.begun) > len(handler.cancelled), "the handler runs")
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            await until(lambda: len(handler.begun) == len(handler.cancelled), "the handler is cancelled")
            assert node.statistics().requests_cancelled == 1
        assert handler.cancelled == [b"7", b"8"]
        await until(lambda: b.statistics().handlers_cancelled == 2, "both are counted")
        handler.gate.set()
        assert (await seven.request(9, b"next")).payload == b"next"
        assert (a.statistics().late_replies, b.statistics().late_replies, b.statistics().handlers_failed) == (0, 0, 0)


@in_loop
async def test_a_handler_that_was_cancelled_makes_room_for_the_next(home: Path) -> None:
    async with Mesh(home) as mesh:
        handler = Waiting()
        seven, _ = await agents(*await mesh.pair(handler_concurrency=2), b_handler=handler)
        given_up = [asyncio.create_task(seven.request(9, b"%d" % number)) for number in range(2)]
        await until(lambda: len(handler.begun) == 2, "all handlers are at work")
        for task in given_up:
            task.cancel()
        await until(lambda: len(handler.cancelled) == 2, "they are cancelled")
        handler.gate.set()
        assert (await seven.request(9, b"next", timeout_s=PATIENCE_S)).payload == b"next"


@in_loop
async def test_a_deadline_that_passes_cancels_the_handler(home: Path, loop: str) -> None:
    async with Mesh(home) as mesh:
        handler = Waiting()
        a, b = await mesh.pair()
        seven, _ = await agents(a, b, b_handler=handler)
        for timeout_s in (0.05, 0.07):
            with pytest.raises(zmesh.RequestTimeout):
                await seven.request(9, b"x", timeout_s=timeout_s)

        def ended() -> int:
            statistics = b.statistics()
            return statistics.handlers_cancelled + statistics.lost_expired + statistics.lost_cancelled

        await until(lambda: ended() >= 2, "both have come, and are over")
        assert (ended(), handler.cancelled) == (2, handler.begun)


@in_loop
async def test_the_end_of_the_requester_s_node_cancels_the_handler(home: Path, loop: str) -> None:
    async with Mesh(home) as mesh:
        handler = Waiting()
        a, b = await mesh.pair()
        seven, _ = await agents(a, b, b_handler=handler)
        asked = asyncio.create_task(seven.request(9, b"x", timeout_s=FOR_EVER_S))
        await until(lambda: handler.begun, "the handler runs")
        await a.leave_network()
        await until(lambda: handler.cancelled, "the handler is cancelled")
        with pytest.raises(zmesh.PeerLost):
            await asked


@in_loop
async def test_handlers_are_cancelled_once_their_requester_is_taken_for_dead(home: Path) -> None:
    async with Mesh(home) as mesh:
        handler = Waiting()
        b = await mesh.node("b")
        await b.register_agent(9, handler=handler)
        async with asking_child(home, "a", b, 9, FOR_EVER_S) as asking:
            await until(lambda: handler.begun, "the handler runs")
            await b.registry.wait_for_nodes(2, PATIENCE_S)  # its request may come before it is a member
            asking.signal(signal.SIGKILL)
            await until(lambda: handler.cancelled, "the handler is cancelled")
        assert b.statistics().handlers_cancelled == 1


# -- what is not begun ------------------------------------------------------------------------------------------------


@in_loop
async def test_a_request_that_waits_for_its_handler_is_dropped(home: Path, loop: str) -> None:
    async with Mesh(home) as mesh:
        handler = Waiting()
        a, b = await mesh.pair(handler_concurrency=1)
        seven, _ = await agents(a, b, b_handler=handler)
        first, *others = (asyncio.create_task(seven.request(9, b"%d" % number)) for number in range(4))
        await until(lambda: b.statistics().messages_delivered == 4, "all are there")
        for task in others[:2]:
            task.cancel()
        await until(lambda: a.statistics().requests_cancelled == 2, "they are given up")
        await seven.send(9, b"behind them")
        await until(lambda: b.statistics().messages_delivered == 5, "so is what they are told")
        handler.gate.set()
        assert [answer.payload for answer in await asyncio.gather(first, others[2])] == [b"0", b"3"]
        await until(lambda: handler.begun == [b"0", b"3", b"behind them"], "nothing else is handled")
        assert b.statistics().lost_cancelled == 2


@in_loop
async def test_an_agent_that_iterates_sees_the_deadline_and_is_spared_what_nobody_waits_for(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, nine = await agents(a, b)
        asked = [asyncio.create_task(seven.request(9, b"%d" % number, timeout_s=PATIENCE_S)) for number in range(4)]
        await until(lambda: b.statistics().messages_delivered == 4, "all are there")
        (zero,) = await read(nine, 1)
        assert zero.remaining_s is not None
        assert 0 < zero.remaining_s <= PATIENCE_S * 17 / 16
        assert not zero.is_cancelled
        for index in (0, 1, 2):
            asked[index].cancel()
        await until(lambda: zero.is_cancelled, "it is known that nobody waits for the first")
        (three,) = await read(nine, 1)
        assert three.payload == b"3"
        assert b.statistics().lost_cancelled == 2
        await nine.reply(zero, b"nobody gets this")
        await nine.reply(three, b"yes")
        assert (await asked[3]).payload == b"yes"
        assert (b.statistics().unwanted_replies, a.statistics().late_replies) == (1, 0)
        with pytest.raises(zmesh.UsageError, match="not a pending request"):
            await nine.reply(zero, b"again")


# -- who may cancel, and what may continue -----------------------------------------------------------------------------


@in_loop
async def test_nobody_cancels_the_requests_of_another_node(home: Path) -> None:
    async with Mesh(home) as mesh:
        handler = Waiting()
        a, b = await mesh.pair()
        c = await mesh.node("c")
        seven, _ = await agents(a, b, b_handler=handler)
        eight = await c.register_agent(8)
        await c.registry.wait_for_agent(9, PATIENCE_S)
        asked = asyncio.create_task(seven.request(9, b"of a"))
        await until(lambda: handler.begun, "the handler runs")
        number = next(iter(link_of(a, "b").requests))
        own = asyncio.create_task(eight.request(9, b"of c"))
        await until(lambda: len(handler.begun) == 2, "both run")
        link = link_of(c, "b")
        (route,) = [pending.route for pending in link.requests.values()]
        for named in range(number + 10):
            if named not in link.requests:
                link.append_for_request(Kind.CANCEL, route, named)
        await (await eight.send(9, b"behind it")).delivered(PATIENCE_S)
        await until(lambda: len(handler.begun) == 3, "the word has come")
        assert handler.cancelled == []
        handler.gate.set()
        assert [answer.payload for answer in await asyncio.gather(asked, own)] == [b"of a", b"of c"]


# -- what a handler asks in its turn ----------------------------------------------------------------------------------


async def _chain(home: Path, ask: Callable[[zmesh.Agent], object]) -> tuple[float, float]:
    """How long the last of three nodes is waited for, and for how long the first asked."""
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        c = await mesh.node("c")
        left: list[float] = []

        async def last(message: zmesh.AgentMessage) -> bytes:
            left.append(message.remaining_s or 0.0)
            return b""

        async def middle(message: zmesh.AgentMessage) -> bytes:
            await asyncio.sleep(0)
            await ask(nine)
            return b""

        await c.register_agent(11, handler=last)
        seven, nine = await agents(a, b, b_handler=middle)
        await b.registry.wait_for_agent(11, PATIENCE_S)
        await seven.request(9, b"", timeout_s=20.0)
        return left[0], 20.0


async def _asks(agent: zmesh.Agent) -> None:
    await agent.request(11, b"", timeout_s=FOR_EVER_S)


async def _asks_in_a_task(agent: zmesh.Agent) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(agent.request(11, b""))


async def _asks_without_one(agent: zmesh.Agent) -> None:
    with zmesh.without_deadline():
        await agent.request(11, b"", timeout_s=FOR_EVER_S)


@pytest.mark.parametrize("ask", [_asks, _asks_in_a_task])
@in_loop
async def test_what_a_handler_asks_has_what_is_left_of_its_deadline(
    home: Path, ask: Callable[[zmesh.Agent], object]
) -> None:
    left, asked = await _chain(home, ask)
    assert 0 < left <= asked * (17 / 16) ** 2


@pytest.mark.ablation
@pytest.mark.slow
@in_loop
async def test_without_the_rule_it_has_its_own(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    left, asked = await _chain(home, _asks_without_one)
    assert left > asked * 2
    never = type("Never", (), {"get": staticmethod(lambda: None)})
    monkeypatch.setattr("zmesh.messaging.pending_requests.DEADLINE", never)
    left, asked = await _chain(home, _asks)
    assert left > asked * 2


@in_loop
async def test_a_deadline_is_that_of_its_handler_alone(home: Path, loop: str) -> None:
    """What handlers leave behind, and the tasks of programs, have none, and two handlers have each their own."""
    async with Mesh(home) as mesh:
        seen: dict[bytes, float | None] = {}

        async def handler(message: zmesh.AgentMessage) -> bytes:
            if message.payload.startswith(b"waits"):
                await asyncio.sleep(0)
            seen[message.payload] = DEADLINE.get()
            return b""

        seven, _ = await agents(*await mesh.pair(handler_concurrency=1), b_handler=handler)
        for number in range(3):
            for payload in (b"waits %d", b"does not %d"):
                await seven.request(9, payload % number, timeout_s=10.0 + number)
            await (await seven.send(9, b"waits, a send %d" % number)).delivered(PATIENCE_S)
            await until(lambda number=number: b"waits, a send %d" % number in seen, "it is handled")
        assert [deadline for payload, deadline in seen.items() if b"send" in payload] == [None] * 3
        assert len({deadline for payload, deadline in seen.items() if b"send" not in payload}) == 6
        assert DEADLINE.get() is None


@in_loop
async def test_a_generator_has_the_deadline_of_its_requester(home: Path) -> None:
    async def handler(message: zmesh.AgentMessage) -> AsyncIterator[bytes]:
        for _ in range(2):
            yield b"%d" % (DEADLINE.get() is not None)
            await asyncio.sleep(0)

    async with Mesh(home) as mesh:
        seven, _ = await agents(*await mesh.pair(), b_handler=handler)
        assert [item async for item in seven.stream(9, timeout_s=PATIENCE_S)] == [b"1", b"1"]
        assert (await seven.request(9)).payload == b"11"
        assert [item async for item in seven.stream(9)] == [b"0", b"0"], "a stream without a deadline"


# -- each rule, taken away --------------------------------------------------------------------------------------------


@pytest.mark.ablation
@in_loop
async def test_without_cancellation_the_handler_continues(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RequestControl, "deliver", lambda *_: 0)  # first: nodes register it when they start
    async with Mesh(home) as mesh:
        handler = Waiting()
        a, b = await mesh.pair()
        seven, _ = await agents(a, b, b_handler=handler)
        task = asyncio.create_task(seven.request(9, b"x", timeout_s=FOR_EVER_S))
        await until(lambda: handler.begun, "the handler runs")
        task.cancel()
        await until(lambda: a.statistics().requests_cancelled == 1, "it is given up")
        await (await seven.send(9, b"behind it")).delivered(PATIENCE_S)
        assert handler.cancelled == []
        handler.gate.set()
        await until(lambda: a.statistics().late_replies == 1, "it answers, too late")


@pytest.mark.parametrize("rule", ["kept", "taken away"])
@in_loop
async def test_an_answer_of_a_session_that_is_over_reaches_no_other_request(
    home: Path, rule: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The peer restarts its request numbers: what is still at work would answer another one of the same number."""
    if rule == "taken away":
        monkeypatch.setattr(RequestControl, "requester_lost", lambda *_: None)
    async with Mesh(home) as mesh:
        gates = {b"old": asyncio.Event(), b"new": asyncio.Event()}

        async def handler(message: zmesh.AgentMessage) -> bytes:
            while not gates[message.payload].is_set():
                with contextlib.suppress(asyncio.CancelledError):
                    await gates[message.payload].wait()
            return message.payload

        a, b = await mesh.pair()
        seven, _ = await agents(a, b, b_handler=handler)
        link_of(a, "b").request_outcome(
            0
        )  # a renewed session begins with such a control message, so both requests get one number
        old = asyncio.create_task(seven.request(9, b"old", timeout_s=FOR_EVER_S))
        await until(lambda: b.statistics().messages_delivered == 1, "the request is there")
        assert list(link_of(a, "b").requests) == [2]
        give_up_peer(a, "b")
        with pytest.raises(zmesh.PeerLost):
            await old
        new = asyncio.create_task(seven.request(9, b"new", timeout_s=FOR_EVER_S))
        await until(lambda: b.statistics().messages_delivered == 2, "so is the other")
        assert list(link_of(a, "b").requests) == [2]
        gates[b"old"].set()
        await (await seven.send(9, b"new")).delivered(PATIENCE_S)
        gates[b"new"].set()
        assert (await new).payload == (b"new" if rule == "kept" else b"old")
