"""A subscriber that was cut off gets what the publisher's history still holds."""

import asyncio

import pytest

from tests.support.directed import directed
from zmesh import AgentMessage
from zmesh.messaging.groups.subscriber import FeedReporter


async def listening(mesh, **settings):
    a = await mesh.node("a", **settings)
    b = await mesh.node("b")
    got = []
    listener = await b.agent(2, handler=lambda message: got.append(int(message.payload[-4:])))
    await b.call(listener.join_group, "readings")
    return a, await a.agent(1), got


async def send_through_outage(mesh, node, send, per_s=10):
    """Send numbers for 10 s, of which the middle 8 s are an outage."""

    async def stream():
        for number in range(10 * per_s):
            await send(b"%4d" % number)
            await asyncio.sleep(1 / per_s)

    sending = node.call(stream)
    await asyncio.sleep(1)
    with mesh.partition("b"):
        await asyncio.sleep(8)
    await sending
    await asyncio.sleep(5)


@pytest.mark.parametrize("is_broadcast", [False, True])
@directed
async def test_two_outages_lose_nothing_and_leave_no_delay(mesh, is_broadcast):
    a, sender, got = await listening(mesh)
    send = sender.broadcast if is_broadcast else lambda payload: sender.publish("readings", payload)
    for per_s in (10, 70):
        got.clear()
        await send_through_outage(mesh, a, send, per_s)
        assert got == list(range(10 * per_s))
        await a.call(send, b"9999")
        await asyncio.sleep(0.1)
        assert got[-1] == 9999


@directed
async def test_a_subscriber_that_waits_for_a_repair_wakes_only_to_repeat_its_request(mesh, monkeypatch):
    a, sender, got = await listening(mesh)
    await a.call(sender.publish, "readings", b"0")
    await asyncio.sleep(1)
    requests, reports = [], []
    report = FeedReporter.report
    monkeypatch.setattr(FeedReporter, "report", lambda *arguments: reports.append(report(*arguments)))
    with monkeypatch.context() as patch:
        patch.setattr("zmesh.messaging.groups.subscriber._send_control", lambda *control: requests.append(control))
        with mesh.partition("b"):
            await a.call(sender.publish, "readings", b"1")
            await asyncio.sleep(8)
        await a.call(sender.publish, "readings", b"2")
        await asyncio.sleep(10)
        assert got == [0]
        assert len(reports) < 3 * len(requests) < 60
    await mesh.until(lambda: got == [0, 1, 2], 5)


@directed
async def test_the_log_blames_the_outage_for_what_has_left_the_history(mesh, caplog):
    a, sender, got = await listening(mesh, window_bytes=65536)
    await send_through_outage(mesh, a, lambda payload: sender.publish("readings", bytes(100_000) + payload))
    await mesh.until(lambda: got[-1] == 99, 5)
    assert 0 < mesh.nodes[1].statistics.lost_topic_gap == 100 - len(got)
    assert got[-20:] == list(range(80, 100))
    assert "could not reach this node" in caplog.text
    assert "fell behind" not in caplog.text


@directed
async def test_the_log_blames_a_reader_that_has_stopped(mesh, caplog):
    a = await mesh.node("a", window_bytes=65536)
    b = await mesh.node("b", window_bytes=65536)
    sender = await a.agent(1)
    reader = await b.agent(2)
    await b.call(reader.join_group, "readings")
    for _ in range(60):
        await a.call(sender.publish, "readings", bytes(100_000))
    await asyncio.sleep(1)
    await b.call(anext, reader)
    await mesh.until(lambda: "a subscriber reads too slowly" in caplog.text, 5)
    assert "could not reach" not in caplog.text


@directed
async def test_the_ttl_of_a_broadcast_runs_during_an_outage(mesh):
    a, _, got = await listening(mesh)

    def send(payload):
        ttl_ms = 2000 if int(payload) % 2 else 60_000
        return a.network.send_message(AgentMessage(from_agent=1, to_agent=None, payload=payload, ttl=ttl_ms))

    await send_through_outage(mesh, a, send)
    assert [number for number in got if 20 <= number < 60] == list(range(20, 60, 2))
    assert mesh.nodes[1].statistics.lost_expired == 100 - len(got)


@pytest.mark.parametrize(("ttl_s", "arrives"), [(2, False), (60, True)])
@directed
async def test_the_ttl_of_a_retained_event_runs_during_an_outage(mesh, ttl_s, arrives):
    a, _, got = await listening(mesh)
    topic = await a.call(a.network.topic, "readings", bytes)
    await send_through_outage(mesh, a, lambda payload: topic.publish(payload, retain=True, ttl_s=ttl_s))
    assert (20 in got) == arrives
    assert got[-10:] == list(range(90, 100))
