"""Messages with the same options share a route and a record group, and each still is what it would be alone."""

from __future__ import annotations

import asyncio
import gc
import sys
from itertools import product
from typing import Any

import pytest

import zmesh
from tests.support.meshes import SimulatedMesh, simulated
from zmesh import AgentMessage, Capability, MessagePriority, MessageType
from zmesh.base.limits import MESSAGE_ID_BYTES

HIGH, NORMAL = MessagePriority.HIGH, MessagePriority.NORMAL
DESTINATIONS = pytest.mark.parametrize("to", [9, Capability("work")])


async def seven_and_nine(
    mesh: SimulatedMesh, handler: Any, settings: Any = None, **options: Any
) -> tuple[zmesh.AgentNetwork, zmesh.AgentNetwork, zmesh.Agent]:
    """Two nodes, and agent 7 on the first, which knows agent 9 on the second."""
    a, b = await mesh.pair(**settings or {})
    await b.register_agent(9, ["work"], handler, **options)
    await a.registry.wait_for_agent(9, 5)
    return a, b, await a.register_agent(7)


@DESTINATIONS
@simulated
async def test_each_message_has_its_own_options_whatever_the_one_before_had(mesh: SimulatedMesh, to: Any) -> None:
    got: list[AgentMessage] = []
    _, _, seven = await seven_and_nine(mesh, got.append)
    variants = list(product((NORMAL, HIGH), (0, 60_000), (MessageType.COMMAND, MessageType.HEARTBEAT)))
    sent = [each for before, after in product(variants, variants) for each in (before, after)]
    ids = []
    for priority, ttl_ms, kind in sent:
        ids.append((await seven.send(to, priority=priority, ttl_ms=ttl_ms, message_type=kind)).message_id)
    await asyncio.sleep(1)
    came = {one.message_id: (one.priority, 60_000 if one.ttl else 0, one.message_type) for one in got}
    assert came == dict(zip(ids, sent, strict=True))


@DESTINATIONS
@pytest.mark.parametrize("options", [{"ttl_ms": 60_000}, {"priority": HIGH}])
@simulated
async def test_a_burst_with_options_needs_few_runs(mesh: SimulatedMesh, to: Any, options: Any) -> None:
    a, _, seven = await seven_and_nine(mesh, lambda _: None)
    await (await seven.send(to)).delivered()
    before = a.statistics().bytes_sent
    receipts = [await seven.send(to, **options) for _ in range(300)]
    await receipts[-1].delivered()
    assert a.statistics().bytes_sent - before < 300 * 4  # an empty payload has 2 bytes, and a record group 12


@DESTINATIONS
@simulated
async def test_a_cached_route_checks_as_much_as_the_first_message(mesh: SimulatedMesh, to: Any) -> None:
    a, _, seven = await seven_and_nine(mesh, lambda _: None, {"max_message_bytes": 2000})
    wrong: list[dict[str, Any]] = [{"ttl_ms": one} for one in (1.0, True, -1, 1 << 32, None)]
    for options in (*wrong, {"priority": 1}, {"message_type": 1}):
        await seven.send(to, ttl_ms=1)
        with pytest.raises(zmesh.UsageError):
            await seven.send(to, **{"ttl_ms": 1, **options})
    with pytest.raises(zmesh.MessageTooLarge):
        await seven.send(to, bytes(2001), ttl_ms=1)
    await a.send_message(AgentMessage(1, 9))
    for fields in ({"from_agent": True}, {"from_agent": -1}, {"ttl": 0.0}, {"message_id": ""}):
        with pytest.raises(zmesh.UsageError):
            await a.send_message(AgentMessage(**{"from_agent": 1, "to_agent": 9, **fields}))
    with pytest.raises(zmesh.UnknownAgent):
        await a.send_message(AgentMessage(1, 9.0))  # type: ignore[arg-type]  # it equals the id of a cached route


@simulated
async def test_a_message_that_waits_uses_up_no_ttl_but_its_own(mesh: SimulatedMesh) -> None:
    got: list[AgentMessage] = []
    _, _, seven = await seven_and_nine(mesh, got.append)
    receipt = await seven.send(9, bytes(3_000_000), ttl_ms=60_000)  # more than the first credit
    await receipt.handled()
    route = seven.plain_route(9)
    assert route is not None
    assert got[0].ttl < route.ttl_ms == 60_000


@simulated
async def test_messages_with_their_own_ids_keep_them_among_others(mesh: SimulatedMesh) -> None:
    got: list[AgentMessage] = []
    a, _, seven = await seven_and_nine(mesh, got.append)
    sent = []
    for number in range(12):
        if number % 4 == 3:
            sent.append((7, (await seven.send(9)).message_id))
        else:
            message = AgentMessage(7 + number // 6, 9, timestamp=number, message_id=f"own {number}")
            sent.append((message.from_agent, (await a.send_message(message)).message_id))
    await a.register_agent(8)
    await asyncio.sleep(2)
    assert sorted((one.from_agent, one.message_id) for one in got) == sorted(sent)
    assert all(one.message_id == f"own {one.timestamp}" for one in got if one.message_id.startswith("own"))


@simulated
async def test_each_lost_message_of_a_record_group_is_listed_by_its_own_id(mesh: SimulatedMesh) -> None:
    a, b, _ = await seven_and_nine(mesh, None)
    ids = [f"order {number}" for number in range(4)]
    for message_id in ids:
        await a.send_message(AgentMessage(7, 9, ttl=500, message_id=message_id))
    await asyncio.sleep(2)
    assert sorted(loss.message_id for loss in b.losses()) == ids
    assert (await a.why(ids[2])).cause == "expired"


@pytest.mark.parametrize("is_traced", [False, True])
@simulated
async def test_long_ids_and_headers_count_towards_the_size_of_a_frame(mesh: SimulatedMesh, is_traced: bool) -> None:
    a, _, seven = await seven_and_nine(mesh, lambda _: None)
    before = a.statistics()
    if is_traced:
        with a.continue_trace({"traceparent": f"00-{1:032x}-{1:016x}-01", "baggage": "k=" + "v" * 4000}):
            receipts = [await seven.send(9, ttl_ms=60_000 + number) for number in range(100)]
    else:
        receipts = [await a.send_message(AgentMessage(7, 9, message_id=f"{n:200}")) for n in range(1500)]
    await receipts[-1].delivered()
    after = a.statistics()
    assert after.frames_sent - before.frames_sent > 1


@DESTINATIONS
@simulated
async def test_messages_for_a_full_mailbox_wait_and_share_record_groups(mesh: SimulatedMesh, to: Any) -> None:
    got: list[int] = []

    async def slowly(message: AgentMessage) -> None:
        await asyncio.sleep(0.01)
        got.append(int.from_bytes(message.payload))

    a, _, seven = await seven_and_nine(mesh, slowly, mailbox_limit=100, concurrency=1)
    for number in range(330):
        if number == 150:
            await asyncio.sleep(0.1)  # until the sender knows that the mailbox is full
            before = a.statistics().bytes_sent
        receipt = await seven.send(to, number.to_bytes(2), ttl_ms=60_000)
        assert number - len(got) <= 150
    await receipt.handled()
    assert got == list(range(330))
    assert a.statistics().bytes_sent - before < 180 * 10  # a record group for each would need 18 bytes


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("from_agent", 8),
        ("priority", HIGH),
        ("ttl", 60_000),
        ("message_type", MessageType.HEARTBEAT),
        ("encoding", zmesh.Encoding.JSON),
    ],
)
@simulated
async def test_a_ready_made_message_has_its_own_options(mesh: SimulatedMesh, field: str, value: Any) -> None:
    got: list[AgentMessage] = []
    a, _, _ = await seven_and_nine(mesh, got.append)
    sent = [AgentMessage(**{"from_agent": 7, "to_agent": 9, **fields}) for fields in ({}, {field: value}, {})]
    for message in sent:
        await a.send_message(message)
    await asyncio.sleep(1)
    changed = {one.message_id for one in got if getattr(one, field) != getattr(sent[0], field)}
    assert changed == {sent[1].message_id}


@simulated
async def test_the_payload_of_a_ready_made_message_is_checked_on_a_cached_route(mesh: SimulatedMesh) -> None:
    a, _, _ = await seven_and_nine(mesh, lambda _: None, {"max_message_bytes": 2000})
    await a.send_message(AgentMessage(7, 9))
    with pytest.raises(zmesh.UsageError, match="must be bytes"):
        await a.send_message(AgentMessage(7, 9, "text"))  # type: ignore[arg-type]  # the mistake under test
    with pytest.raises(zmesh.MessageTooLarge):
        await a.send_message(AgentMessage(7, 9, bytes(2001)))


@pytest.mark.parametrize("message_id", [b"id", "", "x" * 201, "é" * 101, "\ud800"], ids=range(5))
@simulated
async def test_an_invalid_message_id_is_refused_on_a_cached_route(mesh: SimulatedMesh, message_id: Any) -> None:
    a, _, _ = await seven_and_nine(mesh, lambda _: None)
    await a.send_message(AgentMessage(7, 9, message_id="é" * 100))
    with pytest.raises(zmesh.UsageError, match="message_id must be"):
        await a.send_message(AgentMessage(7, 9, message_id=message_id))


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("from_agent", 7.0),
        ("message_id", b"id"),
        ("message_id", ""),
        ("message_id", "x" * (MESSAGE_ID_BYTES + 1)),
        ("message_id", "é" * MESSAGE_ID_BYTES),
        ("timestamp", 1.0),
        ("timestamp", 2**64),
        ("timestamp", -(2**64)),
    ],
    ids=range(8),
)
@simulated
async def test_an_invalid_label_does_not_spoil_its_burst(mesh: SimulatedMesh, field: str, value: Any) -> None:
    got: list[AgentMessage] = []
    a, _, _ = await seven_and_nine(mesh, got.append)
    labels = [(f"id {number}", number) for number in range(4)]
    for message_id, timestamp in labels:
        receipt = await a.send_message(AgentMessage(7, 9, message_id=message_id, timestamp=timestamp))
        with pytest.raises(zmesh.UsageError, match=field):
            await a.send_message(AgentMessage(**{"from_agent": 7, "to_agent": 9, field: value}))
    await receipt.handled()
    assert receipt.message_id == "id 3"
    assert [(one.message_id, one.timestamp) for one in got] == labels


@simulated
async def test_ready_made_messages_wait_for_credit(mesh: SimulatedMesh) -> None:
    got: list[AgentMessage] = []
    a, _, _ = await seven_and_nine(mesh, got.append, {"window_bytes": 64 * 1024})
    for number in range(400):
        await a.send_message(AgentMessage(7, 9, bytes(10_000)))
        assert number - len(got) < 200


@simulated
async def test_ready_made_messages_wait_for_a_full_mailbox(mesh: SimulatedMesh) -> None:
    a, _, _ = await seven_and_nine(mesh, None, mailbox_limit=10)
    for _ in range(20):
        await a.send_message(AgentMessage(7, 9))
    await asyncio.sleep(1)  # until the sender knows that the mailbox is full
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(a.send_message(AgentMessage(7, 9)), 5)


@pytest.mark.parametrize(("is_ready_made", "size"), [(True, 1), (False, 1), (False, 20_000)])
@simulated
async def test_a_burst_stays_within_the_room_of_a_full_mailbox(
    mesh: SimulatedMesh, is_ready_made: bool, size: int
) -> None:
    permits = asyncio.Semaphore(0)

    async def handle(_: AgentMessage) -> None:
        await permits.acquire()

    a, _, seven = await seven_and_nine(mesh, handle, mailbox_limit=10, concurrency=1)
    sent = 0

    async def send(count: int) -> None:
        nonlocal sent
        for _ in range(count):
            await (a.send_message(AgentMessage(7, 9, bytes(size))) if is_ready_made else seven.send(9, bytes(size)))
            sent += 1

    await send(12)
    await asyncio.sleep(1)  # until the sender knows that the mailbox is full
    for _ in range(8):
        permits.release()
    await asyncio.sleep(1)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(send(100), 5)
    assert 15 <= sent <= 19


@pytest.mark.parametrize("is_ready_made", [True, False])
@simulated
async def test_a_full_mailbox_does_not_slow_the_sends_to_another_agent(mesh, is_ready_made):
    a, b, seven = await seven_and_nine(mesh, None, mailbox_limit=10)
    await b.register_agent(8, handler=lambda _: None)
    await a.registry.wait_for_agent(8, 5)

    async def calls_of_a_send():
        events = []
        gc.collect()  # A later collection could call finalizers during the send.
        for profile in (None, None, lambda _frame, event, _argument: events.append(event)):
            sys.setprofile(profile)
            try:
                await (a.send_message(AgentMessage(7, 8)) if is_ready_made else seven.send(8))
            finally:
                sys.setprofile(None)
        return events.count("call")

    before = await calls_of_a_send()
    for _ in range(12):
        await seven.send(9)
    await asyncio.sleep(1)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(seven.send(9), 1)
    assert await calls_of_a_send() == before


@simulated
async def test_a_burst_of_ready_made_messages_needs_no_more_frames_than_a_plain_one(mesh: SimulatedMesh) -> None:
    a, _, seven = await seven_and_nine(mesh, lambda _: None)
    await (await seven.send(9, bytes(8_000_000))).handled()  # This opens the congestion window.
    frames = []
    for send in (lambda: seven.send(9, bytes(64)), lambda: a.send_message(AgentMessage(7, 9, bytes(64)))):
        before = a.statistics().frames_sent
        for _ in range(20_000):
            receipt = await send()
        await receipt.handled()
        frames.append(a.statistics().frames_sent - before)
    assert frames[1] <= frames[0]
