"""A mailbox gives back what its messages hold, credit or buffered bytes, and loses none unsaid."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, Self

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.real_meshes import until
from zmesh.base.incidents import IncidentLog
from zmesh.base.model import AgentMessage, Overflow
from zmesh.messaging.links.dispatcher import RecordDispatcher
from zmesh.messaging.links.loopback import LocalOutbox
from zmesh.messaging.mailboxes.batches import Batch
from zmesh.messaging.mailboxes.table import Mailboxes
from zmesh.messaging.outbox import ReceivedMessage
from zmesh.messaging.pending_requests import OpenRequests
from zmesh.messaging.protocol.control_codec import ReturnedWork, ReturnVerdict
from zmesh.messaging.runtime import NodeRuntime

AGENT = 7
WAITS, RETURNS = b"waits", b"returns"


class Keeper:
    """Counts the credit that messages hold."""

    def __init__(self) -> None:
        self.held = 0

    def release(self, size: int) -> None:
        self.held -= size


class Bench:
    """One mailbox, two who send to it, and handlers that wait until the test releases them."""

    def __init__(self, overflow: Overflow, *, is_read: bool, limit: int = 4, concurrency: int = 2) -> None:
        self.now, self.is_read = 0.0, is_read
        loop = asyncio.get_running_loop()
        transports: Any = SimpleNamespace(clock=self.clock, wall_ns=lambda: 0)
        runtime = NodeRuntime(loop, transports, "a", 1, 4000, 1 << 20, IncidentLog(lambda incident: None))
        self.statistics = runtime.statistics
        mailboxes = Mailboxes(runtime)
        dispatcher = RecordDispatcher(
            runtime, mailboxes, OpenRequests(loop, runtime.statistics, self.clock, runtime.timers, runtime.agent_names)
        )
        # No other agent takes the messages of a closed one.
        dispatcher.register_control(
            ReturnedWork, lambda outbox, work: outbox.send_control(ReturnVerdict(work.first, work.end, is_moved=False))
        )
        self.sources = [(LocalOutbox(runtime, dispatcher), Keeper()) for _ in range(2)]
        self.buffered_bytes = mailboxes.handlers.buffered_bytes
        self.mailboxes, self.watched = mailboxes, runtime.losses.watched
        self.starter = mailboxes.handlers.starter
        self.mailbox = mailboxes.open(AGENT, None if is_read else self.handle, concurrency, limit, overflow)
        self.gates: list[asyncio.Future[None]] = []
        self.sent = self.handled = 0

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        """Every handler returns."""
        while self.gates:
            await self.finish(0)
        await self.starter.close(None)

    def clock(self) -> float:
        return self.now

    async def handle(self, message: AgentMessage) -> None:
        if message.payload == WAITS:
            gate: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self.gates.append(gate)
            await gate
        self.handled += 1

    async def deliver(self, which: int, payloads: list[bytes], priority: int = 1, ttl: bool = False) -> None:
        outbox, credit_window = self.sources[which]
        first = self.sent + 1
        self.sent += len(payloads)
        messages = [message(outbox, number, payload) for number, payload in enumerate(payloads, first)]
        deadline, end = self.now + 1 if ttl else None, first + len(payloads)
        batch = Batch(
            iter(messages),
            len(messages),
            credit_window,
            None,
            100,
            deadline,
            False,
            outbox.origin,
            first,
            end,
            priority,
        )
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def deliver() -> None:
            try:
                in_flight = self.mailbox.deliver(batch)
                credit_window.held += 100 * in_flight
                done.set_result(None)
            except Exception as error:  # noqa: BLE001  # for the test to see, and not the loop
                done.set_exception(error)

        asyncio.get_running_loop().call_soon(deliver)  # as the loop would: from within no task
        await done

    async def finish(self, index: int) -> None:
        if self.gates:
            self.gates.pop(index % len(self.gates)).set_result(None)
            for _ in range(5):
                await asyncio.sleep(0)

    async def read(self, count: int) -> None:
        while count and self.is_read and self.mailbox.queued:
            reading = asyncio.ensure_future(self.mailbox.reader.next_message())
            await until(lambda: reading.done() or not self.mailbox.queued, "the reader has had its turn")  # noqa: B023
            count -= 1
            if not reading.cancel():
                self.handled += 1  # else all that was left had expired

    async def advance(self) -> None:
        self.now += 0.6

    def check(self) -> None:
        buffered = sum(self.buffered_bytes.by_window.values())
        assert all(credit_window.held >= 0 for _, credit_window in self.sources)
        held = sum(credit_window.held for _, credit_window in self.sources)
        assert held + buffered == 100 * (self.mailbox.queued + self.mailbox.running)
        assert all(batch.left for batch in self.mailbox.backlog), "nothing empty waits"
        lost = self.statistics.lost_overflow + self.statistics.lost_expired
        assert self.sent == self.handled + lost + self.mailbox.queued + self.mailbox.running


def message(outbox: LocalOutbox, number: int, payload: bytes) -> ReceivedMessage:
    made = ReceivedMessage(3, AGENT, payload)
    made._origin, made._number = outbox.origin, number
    return made


def number_of(received: ReceivedMessage) -> int:
    return received._number


PAYLOADS = st.lists(st.sampled_from([WAITS, WAITS, RETURNS]), min_size=1, max_size=6)
STEPS = st.one_of(
    st.tuples(st.just("deliver"), st.integers(0, 1), PAYLOADS, st.integers(0, 3), st.booleans()),
    st.tuples(st.just("finish"), st.integers(0, 5)),
    st.tuples(st.just("read"), st.integers(1, 8)),
    st.tuples(st.just("advance")),
)


async def run(steps: list[tuple[Any, ...]], overflow: Overflow, *, is_read: bool) -> None:
    async with Bench(overflow, is_read=is_read) as bench:
        for name, *arguments in steps:
            await getattr(bench, name)(*arguments)
            bench.check()
        while bench.gates:
            await bench.finish(0)
            bench.check()
        await bench.read(bench.sent)
        bench.check()
        assert bench.mailbox.queued == bench.mailbox.running == 0
        assert [credit_window.held for _, credit_window in bench.sources] == [0, 0]
        assert not bench.buffered_bytes.by_window


@pytest.mark.parametrize("overflow", list(Overflow))
@pytest.mark.parametrize("is_read", [False, True], ids=["handled", "read"])
@settings(max_examples=50)
@given(st.lists(STEPS, max_size=25))
def test_all_that_messages_hold_is_given_back_and_none_is_lost_unsaid(
    overflow: Overflow, is_read: bool, steps: list[tuple[Any, ...]]
) -> None:
    asyncio.run(run(steps, overflow, is_read=is_read))


def test_what_is_in_flight_when_senders_begin_to_be_held_gives_its_credit_back() -> None:
    async def steps() -> None:
        async with Bench(Overflow.BLOCK, is_read=False, concurrency=1) as bench:
            await bench.deliver(0, [WAITS] * 3)
            await bench.deliver(
                0, [WAITS] * 9
            )  # these are buffered, with the two before them, and not with the one in flight
            bench.check()
            assert bench.sources[0][1].held == 100
            assert sum(bench.buffered_bytes.by_window.values()) == 1100
            await bench.finish(0)
            bench.check()
            assert bench.sources[0][1].held == 0
            assert sum(bench.buffered_bytes.by_window.values()) == 1100

    asyncio.run(steps())


@pytest.mark.parametrize("is_read", [False, True], ids=["handled", "read"])
def test_the_oldest_that_is_dropped_is_one_that_waits(is_read: bool) -> None:
    async def steps() -> None:
        async with Bench(Overflow.DROP_OLDEST, is_read=is_read, concurrency=1) as bench:
            await bench.deliver(0, [WAITS])
            await bench.read(1)
            await bench.deliver(0, [WAITS] * 9)
            bench.check()
            assert bench.statistics.lost_overflow == 5

    asyncio.run(steps())


def test_each_message_wakes_a_reader_even_if_they_come_together() -> None:
    async def steps() -> None:
        async with Bench(Overflow.BLOCK, is_read=True) as bench:
            readers = [asyncio.ensure_future(bench.mailbox.reader.next_message()) for _ in range(2)]
            await asyncio.sleep(0)
            await bench.deliver(0, [RETURNS, RETURNS])
            await until(lambda: all(reader.done() for reader in readers), "both have a message", 5.0)

    asyncio.run(steps())


def test_what_a_reader_was_woken_for_goes_to_the_next_if_it_is_cancelled() -> None:
    async def steps() -> None:
        async with Bench(Overflow.BLOCK, is_read=True) as bench:
            first, second = (asyncio.ensure_future(bench.mailbox.reader.next_message()) for _ in range(2))
            await asyncio.sleep(0)
            delivering = asyncio.ensure_future(bench.deliver(0, [RETURNS]))
            for _ in range(2):  # now the first one has been woken, and has not gone on
                await asyncio.sleep(0)
            first.cancel()
            await until(second.done, "the other has the message", 5.0)
            assert first.cancelled()
            await delivering

    asyncio.run(steps())
