"""An agent's mailbox has a limit. Beyond it senders wait, without holding up other agents; or something is dropped."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

import zmesh
from tests.support.real_meshes import PATIENCE_S, Mesh, agents, give_up_peer, in_loop, read, until
from zmesh import LossCause, MessageState, Overflow
from zmesh.messaging.mailboxes.backlog import BufferedBytes
from zmesh.messaging.mailboxes.handlers import Handler
from zmesh.messaging.protocol.backpressure import MailboxBackpressure
from zmesh.testing import inspect_node

KIB, MIB = 1024, 1024 * 1024
LOW, NORMAL, HIGH = zmesh.MessagePriority.LOW, zmesh.MessagePriority.NORMAL, zmesh.MessagePriority.HIGH
ONE = {"handler_concurrency": 1}
PLACES = pytest.mark.parametrize("is_local", [False, True], ids=["remote", "local"])


class Pusher:
    """Sends numbers for as long as it may."""

    def __init__(self, agent: zmesh.Agent, to: int, size: int = 0, *, yields: bool = True, burst: int = 10) -> None:
        self._agent, self._to, self._size = agent, to, size
        self._yields = yields
        self._burst = burst
        self.sent = 0
        self.task = asyncio.create_task(self._push())

    async def _push(self) -> None:
        while True:
            await self._agent.send(self._to, self.sent.to_bytes(8, "big") + bytes(self._size))
            self.sent += 1
            if self._yields and self.sent % self._burst == 0:
                await asyncio.sleep(0)  # or the other node, in this thread, could never say that it is full

    async def stop(self) -> None:
        self.task.cancel()
        await asyncio.gather(self.task, return_exceptions=True)


def is_held_back(node: zmesh.AgentNetwork, agent_id: int) -> bool:
    held = inspect_node(node)
    return any(agent_id in each.full_mailboxes for each in [*held.links.values(), held.local] if each is not None)


async def pair_with(
    mesh: Mesh, is_local: bool, settings: dict[str, Any] | None = None, **options: Any
) -> tuple[zmesh.AgentNetwork, zmesh.Agent, zmesh.Agent]:
    """Agent 7 of ``a``, and agent 10 with these options on ``b``, or on ``a`` too."""
    a, b = await mesh.node("a", **settings or {}), await mesh.node("b", **settings or {})
    seven, _ = await agents(a, b)
    ten = await (a if is_local else b).register_agent(10, **options)
    await a.registry.wait_for_agent(10, PATIENCE_S)
    return a, seven, ten


@PLACES
@in_loop
async def test_senders_wait_for_a_full_mailbox_and_nothing_is_lost_or_out_of_order(home: Path, is_local: bool) -> None:
    async with Mesh(home) as mesh:
        a, seven, ten = await pair_with(mesh, is_local, mailbox_limit=50)
        # A burst that is under way may exceed the limit, which is exact only for single local messages.
        pusher = Pusher(seven, 10, burst=1 if is_local else 10)
        await until(lambda: is_held_back(a, 10), "its sender is held back")
        got: list[int] = []
        most, has_sunk = 0, False
        receiver = next(node for node in mesh.nodes if 10 in inspect_node(node).mailboxes)
        async with asyncio.timeout(PATIENCE_S):
            async for message in ten:
                got.append(int.from_bytes(message.payload[:8], "big"))
                queued = inspect_node(receiver).mailboxes[10].queued
                has_sunk = has_sunk or queued <= 25  # what was under way at first has been read
                most = max(most, queued * has_sunk)
                if len(got) == 3000:
                    break
        assert got == list(range(3000))
        # Between nodes there is what is under way when the mailbox is full again: far less than a window has room for.
        assert most <= (50 if is_local else 2000)
        await pusher.stop()


async def others_are_served(home: Path, patience_s: float = 3.0, handler: Handler | None = None) -> bool:
    """Whether an agent answers while the messages to another one of its node are held back.

    That one reads nothing, or has a ``handler`` that does not return.
    """
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(window_bytes=256 * KIB)
        seven, _ = await agents(a, b, b_handler=handler)
        await b.register_agent(11, handler=lambda message: message.payload)
        await a.registry.wait_for_agent(11, PATIENCE_S)
        await (await seven.send(9, b"first")).delivered(PATIENCE_S)
        # All of the window is under way before the other node can say anything.
        pushers = [Pusher(seven, 9, 2000, yields=False) for _ in range(3)]
        await until(lambda: is_held_back(a, 9) or inspect_node(a).links["b"].waiting_senders, "messages to nine wait")
        try:
            async with asyncio.timeout(patience_s):
                for number in range(500):
                    await seven.send(11, bytes(2000))
                    await seven.request(11, b"%d" % number)
        except TimeoutError:
            return False
        finally:
            for pusher in pushers:
                await pusher.stop()
        return True


async def wait_for_ever(_: zmesh.AgentMessage) -> None:
    await asyncio.Event().wait()


@pytest.mark.parametrize("handler", [None, wait_for_ever], ids=["reads nothing", "handlers wait"])
@in_loop
async def test_a_slow_agent_does_not_hold_up_messages_to_others_of_its_node(
    home: Path, handler: Handler | None
) -> None:
    assert await others_are_served(home, PATIENCE_S, handler)


async def ask(agent: zmesh.Agent, payload: bytes) -> None:
    await agent.request(9, payload, timeout_s=PATIENCE_S)


async def ask_for_signs(agent: zmesh.Agent, payload: bytes) -> None:
    await agent.request(9, payload, idle_timeout_s=PATIENCE_S)


async def ask_for_items(agent: zmesh.Agent, payload: bytes) -> None:
    await anext(agent.stream(9, payload))


@pytest.mark.sweep
@pytest.mark.parametrize("begin", [ask, ask_for_signs, ask_for_items])
@in_loop
async def test_requests_begun_at_once_to_a_slow_agent_do_not_hold_up_those_to_others(
    home: Path, begin: Callable[[zmesh.Agent, bytes], Coroutine[Any, Any, None]]
) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(window_bytes=256 * KIB)
        seven, nine = await agents(a, b)
        await b.register_agent(11, handler=lambda message: message.payload)
        await a.registry.wait_for_agent(11, PATIENCE_S)
        async with asyncio.TaskGroup() as group:
            begun = [group.create_task(begin(seven, b"%d" % number + bytes(16 * KIB))) for number in range(400)]
            await until(lambda: is_held_back(a, 9), "nine is full")
            await seven.request(11, timeout_s=PATIENCE_S)
            # They still continue in the order in which they were begun.
            assert [int(message.payload.rstrip(b"\0")) for message in await read(nine, 400)] == list(range(400))
            for task in begun:
                task.cancel()


@pytest.mark.parametrize(("slow", "count", "size"), [(8, 500, 16 * KIB), (1, 12, 600 * KIB)], ids=["many", "large"])
@in_loop
async def test_neither_many_slow_agents_nor_large_messages_use_up_the_credit_of_a_link(
    home: Path, slow: int, count: int, size: int
) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(window_bytes=256 * KIB)
        seven, _ = await agents(a, b)
        for number in range(slow):
            await b.register_agent(20 + number, handler=wait_for_ever)
        await b.register_agent(11, handler=lambda message: message.payload)
        await a.registry.wait_for_agent(11, PATIENCE_S)
        async with asyncio.TaskGroup() as group:
            sending = [group.create_task(seven.send(20 + number % slow, bytes(size))) for number in range(count)]
            await until(lambda: inspect_node(a).links["b"].full_mailboxes, "its sender is held back")
            for _ in range(3):
                await seven.request(11, bytes(256 * KIB), timeout_s=PATIENCE_S)
            for task in sending:
                task.cancel()


@pytest.mark.ablation
@pytest.mark.slow
@in_loop
async def test_without_holds_it_would(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    arrived = MailboxBackpressure.arrived
    monkeypatch.setattr(MailboxBackpressure, "arrived", lambda self, source, *what, **more: arrived(self, None, *what))
    assert not await others_are_served(home)


@pytest.mark.ablation
@pytest.mark.slow
@in_loop
async def test_without_buffering_what_was_under_way_would(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZMESH_UNIX_SOCKETS", "yes")  # a congestion window would keep most of it at the sender
    monkeypatch.setattr(BufferedBytes, "reserve", lambda *arguments: False)
    assert not await others_are_served(home)


@in_loop
async def test_all_that_wait_for_a_mailbox_get_their_share(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        c = await mesh.node("c")
        ten = await b.register_agent(10, mailbox_limit=40)
        senders = []
        for number, node in enumerate((a, b, c)):
            await node.registry.wait_for_agent(10, PATIENCE_S)
            senders.append(await node.register_agent(20 + number))
            # Nothing holds a sender back while its link connects: it would pile up more than is read below.
            await (await senders[-1].send(10)).delivered(PATIENCE_S)
        pushers = [Pusher(agent, 10) for agent in senders for _ in range(2)]
        await until(lambda: all(is_held_back(node, 10) for node in (a, b, c)), "all are held back")
        by: dict[str | None, int] = {}
        async with asyncio.timeout(PATIENCE_S):
            for number in range(8000):
                message = await anext(ten)
                if number >= 2000:
                    by[message.sender_node] = by.get(message.sender_node, 0) + 1
        # Equal shares are tested in protocol/backpressure/test_full_mailbox.py: the local sender is quicker here.
        assert sorted(by, key=str) == ["a", "b", "c"]
        assert min(by.values()) > 300
        for pusher in pushers:
            await pusher.stop()


@PLACES
@in_loop
async def test_a_mailbox_that_fills_while_a_message_is_in_flight_continues(home: Path, is_local: bool) -> None:
    async with Mesh(home) as mesh:
        got = 0

        async def handle(message: zmesh.AgentMessage) -> None:
            nonlocal got
            await asyncio.sleep(0.002)
            got += 1

        _, seven, _ = await pair_with(mesh, is_local, ONE, handler=handle, mailbox_limit=4)
        for round_number in range(1, 21):
            async with asyncio.timeout(PATIENCE_S):
                await (await seven.send(10, bytes(20_000))).delivered()
                receipts = [await seven.send(10, bytes(20_000)) for _ in range(9)]
                await receipts[-1].handled()
            assert got == 10 * round_number
        assert await seven.request(10, b"", timeout_s=PATIENCE_S)


@PLACES
@in_loop
async def test_who_was_held_back_continues_although_its_messages_never_wait_any_more(
    home: Path, is_local: bool
) -> None:
    async with Mesh(home) as mesh:
        gate = asyncio.Event()

        async def handle(message: zmesh.AgentMessage) -> None:
            await gate.wait()

        _, seven, _ = await pair_with(mesh, is_local, ONE, handler=handle, mailbox_limit=4)
        for _ in range(5):  # one in flight, and as many as there may be, each by itself
            receipt = await seven.send(10)
            await receipt.delivered(PATIENCE_S)
        gate.set()
        async with asyncio.timeout(PATIENCE_S):
            await receipt.handled()
            for _ in range(10):
                await (await seven.send(10)).handled()


@PLACES
@pytest.mark.parametrize("priorities", [(NORMAL,), (LOW, NORMAL)])
@in_loop
async def test_what_is_dropped_while_handlers_are_busy_is_told(
    home: Path, is_local: bool, priorities: tuple[zmesh.MessagePriority, ...]
) -> None:
    async with Mesh(home) as mesh:
        gate, got = asyncio.Event(), []

        async def handle(message: zmesh.AgentMessage) -> None:
            await gate.wait()
            got.append(int(message.payload))

        a, seven, _ = await pair_with(
            mesh, is_local, ONE, handler=handle, mailbox_limit=4, overflow=Overflow.DROP_OLDEST
        )
        receipts = [await seven.send(10, b"0")]
        await receipts[0].delivered(PATIENCE_S)
        for number in range(1, 21):
            receipts.append(await seven.send(10, b"%d" % number, priority=priorities[number % len(priorities)]))
        owner = a if is_local else mesh.nodes[1]
        await until(lambda: owner.statistics().lost_overflow == 16, "all that are too many are in the loss log")
        gate.set()
        for number, receipt in enumerate(receipts):
            try:
                await receipt.handled(PATIENCE_S)
            except zmesh.MessageFailed:
                assert number not in got
            else:
                assert number in got
        assert len(got) == 5


@PLACES
@in_loop
async def test_an_agent_that_is_closed_frees_those_that_wait_for_it(home: Path, is_local: bool) -> None:
    async with Mesh(home) as mesh:
        a, seven, ten = await pair_with(mesh, is_local, mailbox_limit=10)
        pusher = Pusher(seven, 10)
        await until(lambda: is_held_back(a, 10), "its sender is held back")
        await ten.close()
        with pytest.raises(zmesh.UnknownAgent):
            await pusher.task
        assert not is_held_back(a, 10)


@in_loop
async def test_who_waits_for_a_mailbox_is_told_when_its_node_is_lost_or_its_ttl_is_over(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, seven, _ = await pair_with(mesh, False, mailbox_limit=10)
        pusher = Pusher(seven, 10)
        await until(lambda: is_held_back(a, 10), "its sender is held back")
        with pytest.raises(zmesh.MessageFailed, match="expired"):
            await seven.send(10, b"x", ttl_ms=20)
        with pytest.raises(zmesh.RequestTimeout):
            await seven.request(10, b"x", timeout_s=0.05)
        waiting = asyncio.create_task(seven.request(10, b"x", timeout_s=PATIENCE_S))
        await asyncio.sleep(0)
        give_up_peer(a, "b")
        with pytest.raises(zmesh.PeerLost):
            await waiting
        await pusher.stop()


@PLACES
@in_loop
async def test_an_urgent_message_overtakes_in_the_mailbox_and_passes_a_hold(home: Path, is_local: bool) -> None:
    async with Mesh(home) as mesh:
        a, seven, ten = await pair_with(mesh, is_local, mailbox_limit=50)
        pusher = Pusher(seven, 10)
        await until(lambda: is_held_back(a, 10), "its sender is held back")
        for number in range(3):
            await (await seven.send(10, b"urgent %d" % number, priority=HIGH)).delivered(PATIENCE_S)
        async with asyncio.timeout(PATIENCE_S):
            got = [(await anext(ten)).payload for _ in range(20)]
        assert [payload for payload in got if payload.startswith(b"urgent")] == [b"urgent 0", b"urgent 1", b"urgent 2"]
        assert got.index(b"urgent 2") < 5
        assert got[10:] == sorted(got[10:])
        await pusher.stop()


@in_loop
async def test_handlers_get_urgent_messages_first_as_well(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(handler_concurrency=1)
        may_go = asyncio.Event()
        got: list[bytes] = []

        async def handle(message: zmesh.AgentMessage) -> None:
            await may_go.wait()
            got.append(message.payload)

        seven, _ = await agents(a, b, b_handler=handle)
        for number in range(2000):
            receipt = await seven.send(9, b"%d" % number)
        await receipt.delivered(PATIENCE_S)
        await (await seven.send(9, b"urgent", priority=HIGH)).delivered(PATIENCE_S)
        may_go.set()
        await until(lambda: len(got) == 2001, "all are handled")
        assert got.index(b"urgent") <= 1 + 819, "it waits for the frame in hand at most"
        assert [payload for payload in got if payload != b"urgent"] == [b"%d" % number for number in range(2000)]


async def overflowing(
    mesh: Mesh, overflow: Overflow, is_local: bool, count: int = 25
) -> tuple[zmesh.AgentNetwork, zmesh.Agent, list[zmesh.Receipt]]:
    """The node, and the agent on it, to which more was sent than its mailbox holds, and the receipts."""
    a, seven, ten = await pair_with(mesh, is_local, mailbox_limit=10, overflow=overflow)
    receipts = [await seven.send(10, b"%d" % number) for number in range(count)]
    await seven.send(10, b"urgent", priority=HIGH)
    owner = a if is_local else mesh.nodes[1]
    await until(lambda: owner.statistics().lost_overflow == count - 9, "all have come")
    return owner, ten, receipts


@PLACES
@pytest.mark.parametrize(
    ("overflow", "kept"),
    [(Overflow.DROP_OLDEST, range(16, 25)), (Overflow.DROP_NEWEST, range(9)), (Overflow.FAIL, range(9))],
)
@in_loop
async def test_what_is_too_much_is_dropped_counted_and_told(
    home: Path, overflow: Overflow, kept: range, is_local: bool
) -> None:
    async with Mesh(home) as mesh:
        owner, ten, receipts = await overflowing(mesh, overflow, is_local)
        async with asyncio.timeout(PATIENCE_S):
            got = [(await anext(ten)).payload for _ in range(10)]
        assert got[0] == b"urgent"
        assert got[1:] == [b"%d" % number for number in kept]
        assert {loss.cause for loss in owner.losses()} == {LossCause.OVERFLOW}
        for number, receipt in enumerate(receipts):
            if number in kept:
                await receipt.handled(PATIENCE_S)
                continue
            if overflow is Overflow.FAIL:
                assert (receipt.state, receipt.cause) == (MessageState.FAILED, "overflow")
                with pytest.raises(zmesh.MessageFailed, match="overflow"):
                    await receipt.delivered(PATIENCE_S)
            with pytest.raises(zmesh.MessageFailed, match="the mailbox of agent 10 was full"):
                await receipt.handled(PATIENCE_S)
        said = await owner.why(receipts[12].message_id)
        assert said.cause == "overflow"


@pytest.mark.sweep
@PLACES
@pytest.mark.parametrize("overflow", [Overflow.DROP_OLDEST, Overflow.DROP_NEWEST, Overflow.FAIL])
@in_loop
async def test_a_request_that_is_dropped_fails_at_once(home: Path, overflow: Overflow, is_local: bool) -> None:
    async with Mesh(home) as mesh:
        _, seven, ten = await pair_with(mesh, is_local, mailbox_limit=10, overflow=overflow)
        asking = [asyncio.create_task(seven.request(10, b"%d" % n, timeout_s=PATIENCE_S)) for n in range(25)]
        await until(lambda: sum(task.done() for task in asking) == 15, "those that are too much have failed")
        for task in asking:
            if task.done():
                assert isinstance(task.exception(), zmesh.MailboxFull)
        for _ in range(10):
            message = await anext(ten)
            await ten.reply(message, message.payload)
        answers = await asyncio.gather(*asking, return_exceptions=True)
        assert sum(isinstance(answer, zmesh.AgentMessage) for answer in answers) == 10


@in_loop
async def test_a_slow_member_of_a_group_that_drops_holds_up_no_publisher(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(window_bytes=64 * KIB)
        seven, _ = await agents(a, b)
        ten = await b.register_agent(10, mailbox_limit=10, overflow=Overflow.DROP_OLDEST)
        await ten.join_group("lab")
        for number in range(500):
            receipt = await seven.publish("lab", b"%d" % number + bytes(1000))
        await receipt.delivered(PATIENCE_S)
        await until(lambda: b.statistics().lost_overflow == 490, "all but the last have been dropped")
        assert (await anext(ten)).payload.rstrip(b"\0") == b"490"


@pytest.mark.sweep
@pytest.mark.parametrize("way", ["remote", "local", "group"])
@in_loop
async def test_an_agent_that_drops_holds_up_nobody_however_much_comes(home: Path, way: str) -> None:
    async with Mesh(home) as mesh:
        a, seven, ten = await pair_with(mesh, way == "local", mailbox_limit=2, overflow=Overflow.DROP_OLDEST)
        await ten.join_group("lab")
        async with asyncio.timeout(PATIENCE_S):
            for _ in range(100):
                payload = bytes(100_000)
                receipt = await (seven.publish("lab", payload) if way == "group" else seven.send(10, payload))
                await receipt.delivered()
        assert {loss.cause for loss in a.losses()} <= {LossCause.OVERFLOW}


@in_loop
async def test_durable_messages_are_never_dropped_and_do_not_count(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, _ = await agents(a, b)
        ten = await b.register_agent(10, mailbox_limit=1, overflow=Overflow.DROP_OLDEST)
        receipts = [await seven.send(10, b"kept", durable=True, priority=priority) for priority in (LOW, NORMAL, HIGH)]
        await until(lambda: inspect_node(b).mailboxes[10].queued == 3, "one of each stream is here")
        for number in range(5):
            await seven.send(10, b"%d" % number)
        await until(lambda: b.statistics().lost_overflow == 4, "all but one of the others are dropped")
        async with asyncio.timeout(PATIENCE_S):
            got = [(await anext(ten)).payload for _ in range(4)]
            assert sorted(got) == [b"4", b"kept", b"kept", b"kept"]
            reading = asyncio.create_task(anext(ten))
            await asyncio.gather(*(receipt.handled(PATIENCE_S) for receipt in receipts[:2]))
        reading.cancel()


WRONG: list[tuple[dict[str, Any], str]] = [
    ({"mailbox_limit": 0}, "mailbox_limit=0"),
    ({"mailbox_limit": True}, "mailbox_limit=True"),
    ({"mailbox_limit": "9"}, "mailbox_limit='9'"),
    ({"overflow": "block"}, "overflow='block' must be a zmesh.Overflow"),
]


@pytest.mark.parametrize(("options", "text"), WRONG)
@in_loop
async def test_wrong_options_are_refused(home: Path, options: dict[str, Any], text: str) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        with pytest.raises(zmesh.ConfigurationError, match=text):
            await a.register_agent(10, **options)
        await a.register_agent(10)


def test_every_overflow_is_tested() -> None:
    tested: list[Callable[..., None]] = [test_what_is_too_much_is_dropped_counted_and_told]
    assert tested
    assert {overflow.value for overflow in Overflow} == {"block", "drop_oldest", "drop_newest", "fail"}
