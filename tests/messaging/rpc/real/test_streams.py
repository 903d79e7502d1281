"""Streams: items in order, no further ahead than their consumer lets them, ended from either side, and resumed."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import zmesh
from tests.support.programs.streams_child import producing_child
from tests.support.real_meshes import PATIENCE_S, Mesh, agents, break_connection, in_loop, read, until
from zmesh.messaging.protocol.streams import StreamSource
from zmesh.testing import inspect_node


async def counting(message: zmesh.AgentMessage) -> AsyncIterator[bytes]:
    for number in range(int(message.payload)):
        yield b"%d" % number


async def items_of(stream: zmesh.Stream) -> list[bytes]:
    async with asyncio.timeout(PATIENCE_S):
        return [item async for item in stream]


class Endless:
    """A handler whose stream does not end, and which remembers how it was ended."""

    def __init__(self, item: bytes = b"x" * 100) -> None:
        self.item = item
        self.made = 0
        self.ended: list[str] = []

    async def __call__(self, message: zmesh.AgentMessage) -> AsyncIterator[bytes]:
        return self._items()

    async def _items(self) -> AsyncIterator[bytes]:
        try:
            while True:
                self.made += 1
                yield self.item
        except BaseException as error:
            self.ended.append(type(error).__name__)
            raise
        finally:
            await asyncio.sleep(0)
            self.ended.append("finally")


@in_loop
async def test_a_message_that_would_begin_a_stream_nobody_hears_is_a_failure_of_its_handler(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven = await a.register_agent(7)
        for number, handler in enumerate((counting, Endless()), 1):
            await b.register_agent(number, handler=handler)
            await a.registry.wait_for_agent(number, PATIENCE_S)
            with pytest.raises(zmesh.MessageFailed, match=r"TypeError.*generators are only for agent\.stream"):
                await (await seven.send(number, b"1")).handled(PATIENCE_S)
            assert b.statistics().lost_handler_error == number


# -- what is asked for comes ------------------------------------------------------------------------------------------


@in_loop
async def test_the_items_of_a_stream_come_in_order(home: Path, loop: str) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, _ = await agents(a, b, b_handler=counting)
        local = await b.register_agent(8)
        for asker in (seven, local):
            for count in (0, 1, 5000):
                stream = asker.stream(9, b"%d" % count)
                assert await items_of(stream) == [b"%d" % number for number in range(count)]
                assert stream.count == count
                assert await items_of(stream) == []
        assert (a.statistics().late_replies, b.statistics().handlers_failed) == (0, 0)
        assert inspect_node(a).open_streams == 0


async def returns_a_generator(message: zmesh.AgentMessage) -> AsyncIterator[bytes]:
    await asyncio.sleep(0)
    return counting(message)


class Iterates:
    """An async iterator that is no generator."""

    def __init__(self, message: zmesh.AgentMessage) -> None:
        self._left = iter(range(int(message.payload)))

    def __aiter__(self) -> Iterates:
        return self

    async def __anext__(self) -> bytes:
        for number in self._left:
            await asyncio.sleep(0)
            return b"%d" % number
        raise StopAsyncIteration


@pytest.mark.parametrize("handler", [counting, returns_a_generator, Iterates])
@in_loop
async def test_a_handler_streams_what_it_returns(home: Path, handler: Any) -> None:
    async with Mesh(home) as mesh:
        seven, _ = await agents(*await mesh.pair(), b_handler=handler)
        assert await items_of(seven.stream(9, b"3")) == [b"0", b"1", b"2"]


@in_loop
async def test_one_answer_is_a_stream_of_one_and_a_stream_is_one_answer_in_pieces(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(max_message_bytes=100_000)
        seven, _ = await agents(a, b, b_handler=lambda message: message.payload or None)
        assert await items_of(seven.stream(9, b"all")) == [b"all"]
        assert await items_of(seven.stream(9)) == []
        await b.register_agent(10, ["counts"], handler=counting)
        await a.registry.wait_for_agent(10, PATIENCE_S)
        assert (await seven.request(10, b"3")).payload == b"012"
        with pytest.raises(
            zmesh.HandlerFailed, match=r"MessageTooLarge: .* use agent\.stream to receive its items one by one"
        ):
            await seven.request(10, b"30000")
        assert await items_of(seven.stream(zmesh.Capability("counts"), b"2")) == [b"0", b"1"]
        with pytest.raises(zmesh.UnknownAgent):
            await items_of(seven.stream(99))


@in_loop
async def test_a_reader_answers_a_request_with_a_stream(home: Path) -> None:
    async with Mesh(home) as mesh:
        seven, nine = await agents(*await mesh.pair())
        asked = asyncio.create_task(seven.request(9, b"3"))
        (question,) = await read(nine, 1)
        await nine.reply(question, counting(question))
        assert (await asked).payload == b"012"


@in_loop
async def test_items_and_requests_of_any_size(home: Path) -> None:
    async with Mesh(home) as mesh:
        sizes = [0, 1, 16_384, 16_385, 1_048_576, 3_000_000, 5]

        async def handler(message: zmesh.AgentMessage) -> AsyncIterator[bytes]:
            for size in sizes:
                yield bytes(size)
            yield b"%d" % len(message.payload)

        a, b = await mesh.pair()
        seven, _ = await agents(a, b, b_handler=handler)
        local = await b.register_agent(8)
        for asker in (seven, local):
            for size in (10, 40_000, 2_500_000):
                items = await items_of(asker.stream(9, bytes(size)))
                assert [len(item) for item in items[:-1]] == sizes
                assert items[-1] == b"%d" % size


@in_loop
async def test_an_agent_that_iterates_streams_its_reply(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, nine = await agents(a, b)
        asked = asyncio.create_task(items_of(seven.stream(9, b"2000")))
        (question,) = await read(nine, 1)
        assert question.is_stream
        await nine.reply(question, counting(question))
        assert len(await asked) == 2000
        asked = asyncio.create_task(items_of(seven.stream(9)))
        (question,) = await read(nine, 1)
        await nine.reply(question, b"one")
        assert await asked == [b"one"]
        endless = Endless()
        stream = seven.stream(9)
        taking = asyncio.create_task(anext(stream))
        (question,) = await read(nine, 1)
        replying = asyncio.create_task(nine.reply(question, endless._items()))
        await taking
        await stream.aclose()
        await replying
        assert endless.ended[-1] == "finally"


# -- credit -----------------------------------------------------------------------------------------------------------


async def _ahead(home: Path, endless: Endless, **options: Any) -> tuple[int, int]:
    """How many items a producer has made of which none is taken, and then when ten have been."""
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, _ = await agents(a, b, b_handler=endless)
        echo = await b.register_agent(10, handler=lambda message: message.payload)
        await a.registry.wait_for_agent(echo.agent_id, PATIENCE_S)
        stream = seven.stream(9, **options)
        await anext(stream)
        made = []
        for taken in (1, 11):
            while stream.count < taken:
                await anext(stream)
            before = -1
            while endless.made != before:  # until it has stopped: what it would send comes before these answers
                before = endless.made
                for _ in range(5):
                    await seven.request(10, b"")
            made.append(endless.made)
        await stream.aclose()
        assert a.statistics().dropped_malformed == 0
        return made[0], made[1]


@in_loop
async def test_a_consumer_that_is_slow_slows_its_producer(home: Path) -> None:
    first, then = await _ahead(home, Endless(), ahead=8)
    assert first <= 10
    assert then <= 20


@in_loop
async def test_what_waits_to_be_taken_is_bounded_in_bytes(home: Path) -> None:
    first, _ = await _ahead(home, Endless(bytes(200_000)))
    assert first <= 8


@pytest.mark.ablation
@in_loop
async def test_without_credit_a_producer_continues_and_is_refused(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(StreamSource, "may_send", True)
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, _ = await agents(a, b, b_handler=Endless())
        stream = seven.stream(9, ahead=8)
        await anext(stream)
        await until(lambda: a.statistics().dropped_malformed, "an item without credit is refused")
        await stream.aclose()


@in_loop
async def test_a_stream_that_nobody_takes_holds_up_nobody_else(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(window_bytes=64 * 1024)
        seven, _ = await agents(a, b, b_handler=Endless(bytes(10_000)))
        await b.register_agent(10, handler=counting)
        await a.registry.wait_for_agent(10, PATIENCE_S)
        streams = [seven.stream(9) for _ in range(5)]
        for stream in streams:
            await anext(stream)
        assert len(await items_of(seven.stream(10, b"2000"))) == 2000


# -- the end ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("way", ["break", "aclose", "with", "cancel", "dropped"])
@in_loop
async def test_a_consumer_that_has_enough_ends_the_generator(home: Path, loop: str, way: str) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        endless = Endless()
        seven, _ = await agents(a, b, b_handler=endless)

        async def takes() -> None:
            async for _ in seven.stream(9):
                if way == "break":
                    break

        if way == "break":
            await takes()
        elif way == "cancel":
            task = asyncio.create_task(takes())
            await until(lambda: endless.made > 10, "it produces")
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
        elif way == "with":
            async with seven.stream(9) as stream:
                await anext(stream)
        else:
            stream = seven.stream(9)
            await anext(stream)
            if way == "aclose":
                await stream.aclose()
                assert await items_of(stream) == []
            del stream
        await until(lambda: endless.ended[-1:] == ["finally"], "the generator has ended")
        await until(lambda: b.statistics().handlers_cancelled == 1, "it is counted")
        assert b.statistics().handlers_failed == 0


@in_loop
async def test_an_error_comes_after_the_items_before_it(home: Path) -> None:
    async def fails(message: zmesh.AgentMessage) -> AsyncIterator[Any]:
        yield b"1"
        yield b"2"
        if message.payload:
            yield "text"
        raise ValueError("no more")

    async with Mesh(home) as mesh:
        seven, _ = await agents(*await mesh.pair(), b_handler=fails)
        complaints = {b"": "ValueError: no more", b"x": "TypeError: stream items must be bytes, not str"}
        for payload, complaint in complaints.items():
            stream = seven.stream(9, payload)
            assert [await anext(stream), await anext(stream)] == [b"1", b"2"]
            with pytest.raises(zmesh.HandlerFailed, match=complaint):
                await anext(stream)


@in_loop
async def test_a_stream_ends_at_its_deadline(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven = await a.register_agent(7)

        async def takes(stream: zmesh.Stream) -> None:
            async for _ in stream:
                await asyncio.sleep(0.01)

        for number, timeout_s in enumerate((0.2, 2.0, 20.0), 9):  # on a busy machine it may not even begin in time
            endless = Endless()
            await b.register_agent(number, handler=endless)
            await a.registry.wait_for_agent(number, PATIENCE_S)
            with pytest.raises(zmesh.RequestTimeout, match=f"agent {number} did not answer within {timeout_s:g} s"):
                await takes(seven.stream(number, timeout_s=timeout_s, ahead=8))
            if endless.made:
                break
        await until(lambda: endless.ended[-1:] == ["finally"], "the generator has ended")


@pytest.mark.parametrize(
    "wrong", [{"ahead": 0}, {"ahead": True}, {"timeout_s": -1}, {"idle_timeout_s": 0}, {"on_progress": "tell me"}]
)
@in_loop
async def test_wrong_options_are_refused(home: Path, wrong: Any) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        one = await a.register_agent(1, handler=counting)
        with pytest.raises(zmesh.UsageError, match=next(iter(wrong))):
            one.stream(1, b"1", **wrong)


# -- connections and nodes that are lost ------------------------------------------------------------------------------


@in_loop
async def test_a_connection_that_breaks_costs_a_stream_nothing(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, _ = await agents(a, b, b_handler=counting)
        came = []
        async for item in seven.stream(9, b"3000", ahead=64):
            came.append(int(item))
            if len(came) % 500 == 250:
                for network, peer in ((a, "b"), (b, "a")):
                    break_connection(network, peer)
        assert came == list(range(3000))


@pytest.mark.parametrize("kind", ["resumable", pytest.param("not resumable", marks=pytest.mark.slow)])
@in_loop
async def test_a_stream_continues_where_its_node_was_killed(home: Path, kind: str) -> None:
    """With what had come; a handler that cannot do so is not run, and its consumer is told how many items came."""
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        seven = await a.register_agent(7)
        async with contextlib.AsyncExitStack() as stack:
            child = await stack.enter_async_context(producing_child(home, "b", a, kind))
            came, error = [], None
            try:
                async for item in seven.stream(9, b"1000", ahead=16, resume=True, idle_timeout_s=PATIENCE_S):
                    came.append(int(item))
                    if len(came) == 300:
                        child.signal(signal.SIGKILL)
                        await stack.enter_async_context(producing_child(home, "b", a, kind))
            except zmesh.PeerLost as lost:
                error = str(lost)
        if kind == "resumable":
            assert came == list(range(1000))
            assert error is None
        else:
            assert came == list(range(len(came)))
            assert error is not None
            assert f"cannot resume a stream from an offset; items received: {len(came)}" in error


@pytest.mark.slow
@in_loop
async def test_without_resuming_it_is_told_how_many_items_came(home: Path) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        seven = await a.register_agent(7)
        async with producing_child(home, "b", a, "resumable") as child:
            came = 0

            async def takes() -> None:
                nonlocal came
                async for _ in seven.stream(9, b"1000000", ahead=16):
                    came += 1
                    if came == 300:
                        child.signal(signal.SIGKILL)

            with pytest.raises(zmesh.PeerLost) as lost:
                await takes()
            assert str(lost.value).endswith(f"; items received: {came}")


@pytest.mark.ablation
@pytest.mark.slow
@in_loop
async def test_without_the_offset_items_come_twice(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The ablation of resuming: the handler begins at the beginning."""
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        seven = await a.register_agent(7)
        async with contextlib.AsyncExitStack() as stack:
            child = await stack.enter_async_context(producing_child(home, "b", a, "forgets the offset"))
            came = []
            async for item in seven.stream(9, b"1000", ahead=16, resume=True, idle_timeout_s=PATIENCE_S):
                came.append(int(item))
                if len(came) == 300:
                    child.signal(signal.SIGKILL)
                    await stack.enter_async_context(producing_child(home, "b", a, "forgets the offset"))
        assert came != list(range(1000))


@in_loop
async def test_an_agent_that_only_streams_does_not_fail_at_what_is_said_to_all(home: Path) -> None:
    async with Mesh(home) as mesh:
        node = await mesh.node("a")
        await node.register_agent(1, handler=counting)
        speaker = await node.register_agent(2)
        await (await speaker.broadcast(b"3")).delivered(PATIENCE_S)
        receipt = await speaker.send(1, b"3")
        with pytest.raises(zmesh.MessageFailed):  # a message to it alone is a mistake, which its sender is told
            await receipt.handled(PATIENCE_S)
        assert [loss.message_id for loss in node.losses()] == [receipt.message_id]
