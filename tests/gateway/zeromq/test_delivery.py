"""When the frontend counts an event as handled, and when it drops a worker, in simulated time."""

import asyncio
import json

import pytest

import zmesh
from tests.gateway.support.simulated import at_desk
from zmesh.base.model import now_ms
from zmesh.gateway.limits import Limits
from zmesh.gateway.zeromq.server import ZeromqFrontend
from zmesh.security.tokens import Tokens

HEARTBEAT = [b"MDPW02", b"\x05"]


class SimulatedProgram:
    """A program and its connection. As in ZeroMQ, messages queue up without the frontend's knowledge."""

    address = "127.0.0.1"
    was_cut = False

    def __init__(self, desk):
        if not hasattr(desk, "frontend"):
            desk.frontend = ZeromqFrontend(desk.network, Limits())
            desk.key = Tokens(desk.network.config.home / "simulated").make_key("lab", now_ms(), 3600)[1].digest
        self.key = desk.key
        self.is_open = True
        self.unread = asyncio.Queue()
        self._frontend = desk.frontend

    def try_send(self, frames):
        if self.is_open and frames != HEARTBEAT:
            self.unread.put_nowait(frames)
        return True

    async def send(self, frames):
        self.try_send(frames)

    def say(self, *frames):
        self._frontend.receive(self, list(frames))

    def request(self, service, **arguments):
        self.say(b"MDPC02", b"\x01", service.encode(), json.dumps(arguments).encode())

    async def read(self):
        return json.loads((await self.unread.get())[-1])

    async def subscribe(self, **options):
        self.repeat = lambda: self.request("zmesh.subscribe", topic="orders", **options)
        self.repeat()
        assert await self.read() == {"subscribed": "orders"}
        return self

    async def consume(self, seconds, *, repeats=True, work_s=0.0):
        """Read as the protocol recommends, for so long. Returns the values."""
        values = []
        ends_at = asyncio.get_running_loop().time() + seconds
        while asyncio.get_running_loop().time() < ends_at:
            try:
                values.append((await asyncio.wait_for(self.read(), 1.0))["value"])
                await asyncio.sleep(work_s)
            except TimeoutError:
                if repeats:
                    self.repeat()
        return values

    def close(self):
        self.is_open = False
        self._frontend.disconnected(self)


async def publish(desk, values, *, durable=True):
    publisher = await desk.network.register_agent()
    return [
        await publisher.publish("orders", b"%d" % value, durable=durable, encoding=zmesh.Encoding.JSON)
        for value in values
    ]


def possibly_lost(desk):
    return [loss.message_id for loss in desk.network.losses() if "may not have read" in loss.detail]


@at_desk
async def test_a_durable_event_is_handled_when_it_is_acknowledged_and_repeated_after_an_error(desk):
    program = await SimulatedProgram(desk).subscribe(ack=True)
    await publish(desk, [0], durable=False)
    assert await program.read() == {"topic": "orders", "value": 0}
    (receipt,) = await publish(desk, [1])
    first = await program.read()
    ids = {"id": first["id"], "message_id": receipt.message_id, "durable_id": receipt.durable_id}
    assert first == {"topic": "orders", "value": 1, "attempt": 1, **ids}
    with pytest.raises(zmesh.RequestTimeout):
        await receipt.handled(100)
    program.request("zmesh.ack", id=first["id"], error="the printer is jammed")
    assert await program.read() is True
    second = await program.read()
    assert (second["durable_id"], second["attempt"]) == (receipt.durable_id, 2)
    program.request("zmesh.ack", id=first["id"])
    assert await program.read() is False
    program.is_open = False  # The acknowledgement is read only after its program has exited.
    program.request("zmesh.ack", id=second["id"])
    program.close()
    await receipt.handled(1)
    assert possibly_lost(desk) == []


@pytest.mark.parametrize(("durable", "lost"), [(True, 0), (False, 1)])
@at_desk
async def test_an_acknowledging_member_has_one_event_at_a_time_and_leaves_the_others_in_a_crash(desk, durable, lost):
    busy = await SimulatedProgram(desk).subscribe(queue="billing", ack=True)
    await publish(desk, range(20), durable=durable)
    await asyncio.sleep(3)
    assert busy.unread.qsize() == 1
    successor = await SimulatedProgram(desk).subscribe(queue="billing")
    busy.close()
    assert sorted(await successor.consume(10)) == list(range(lost, 20))


@at_desk
async def test_a_busy_member_without_acknowledgements_gets_few_events_whose_loss_is_recorded(desk, caplog):
    busy, healthy = [await SimulatedProgram(desk).subscribe(queue="billing") for _ in range(2)]
    await busy.consume(2)
    receipts = await publish(desk, range(200))
    values = await healthy.consume(25)
    assert len(values) > 180
    assert busy.unread.qsize() == 1
    lost = (await busy.read())["value"]
    busy.close()
    values += await healthy.consume(5)
    assert sorted([lost, *values]) == list(range(200))
    healthy.close()
    await asyncio.sleep(1)
    assert possibly_lost(desk) == [receipts[lost].message_id]
    assert "'lab' disconnected, and may not have read this event; to lose none" in caplog.text


@pytest.mark.slow
@at_desk
async def test_a_slow_member_without_acknowledgements_has_only_seconds_of_work_in_flight(desk):
    members = [await SimulatedProgram(desk).subscribe(queue="billing") for _ in range(2)]
    await publish(desk, range(300))
    reading = asyncio.gather(*(member.consume(60, work_s=0.5) for member in members))
    most = 0
    while not reading.done():
        most = max(most, *(member.unread.qsize() for member in members))
        await asyncio.sleep(0.2)
    assert 4 < most <= 16


@pytest.mark.parametrize(("members", "has_repeated", "delay_s"), [(1, False, 0), (2, False, 5), (2, True, 30)])
@at_desk
async def test_members_that_do_not_repeat_their_request_are_delayed_only_once(desk, members, has_repeated, delay_s):
    programs = [await SimulatedProgram(desk).subscribe(queue="billing") for _ in range(members)]
    await asyncio.gather(*(each.consume(1, repeats=has_repeated) for each in programs))
    await publish(desk, range(20))
    if delay_s:
        await asyncio.sleep(delay_s - 1)
        assert [each.unread.qsize() for each in programs] == [1, 1]
    await asyncio.sleep(3)
    assert sum(each.unread.qsize() for each in programs) == 20
    await asyncio.sleep(61)
    programs[0].close()
    await asyncio.sleep(1)
    assert bool(possibly_lost(desk)) == has_repeated


@at_desk
async def test_an_event_that_finds_its_connection_closed_goes_to_another_member(desk):
    gone = await SimulatedProgram(desk).subscribe(queue="billing")
    gone.is_open = False
    await publish(desk, [1])
    await asyncio.sleep(1)
    assert await (await SimulatedProgram(desk).subscribe(queue="billing")).consume(3) == [1]


@at_desk
async def test_a_message_to_the_agent_of_a_subscription_is_refused(desk):
    program = await SimulatedProgram(desk).subscribe()
    (subscriber,) = [each for each in desk.network.registry.agents() if each.metadata.get("token") == "lab"]
    sender = await desk.network.register_agent()
    await sender.broadcast(b"hello")
    with pytest.raises(zmesh.HandlerFailed, match="only subscribes to 'orders'"):
        await sender.request(subscriber.agent_id, b"stop")
    assert program.unread.empty()
    assert desk.network.statistics().handlers_failed == 1


@at_desk
async def test_a_durable_event_waits_for_a_slow_http_listener(desk):
    desk.application.state.gateway.burst_pool.free_bytes = 0  # Other clients have borrowed all of it.
    listener = desk.begin("GET", "/v1/listen/orders", desk.token())
    assert await listener.status() == 200
    await publish(desk, [-2], durable=False)
    await asyncio.sleep(1)
    (receipt,) = await publish(desk, [-1])
    await asyncio.sleep(1)
    await publish(desk, range(1001), durable=False)
    with pytest.raises(zmesh.RequestTimeout):
        await receipt.handled(5)
    events = [(await listener.event())[1] for _ in range(4)]
    assert [each.get("value", each) for each in events] == [-2, {"count": 1}, -1, 1]
    await receipt.handled(1)
    listener.said.put_nowait({"type": "http.disconnect"})
    await listener.task
    assert possibly_lost(desk) == [receipt.message_id]


@pytest.mark.parametrize(("second_call_after_s", "work_s"), [(0, 400), (250, 20), (310, None)])
@at_desk
async def test_a_silent_worker_is_kept_while_it_is_busy(desk, second_call_after_s, work_s):
    worker = SimulatedProgram(desk)
    worker.say(b"MDPW02", b"\x01", b"render")
    with pytest.raises(zmesh.RequestTimeout):
        await desk.network.remote("render", timeout_s=1)()
    address = (await worker.unread.get())[2]
    await asyncio.sleep(second_call_after_s)
    if work_s is None:
        assert await worker.unread.get() == [b"MDPW02", b"\x06"]
        return
    call = asyncio.ensure_future(desk.network.remote("render", timeout_s=500)())
    await asyncio.sleep(work_s)
    worker.say(b"MDPW02", b"\x04", address, b"", b"1")
    worker.say(b"MDPW02", b"\x04", (await worker.unread.get())[2], b"", b"2")
    assert await call == 2


@at_desk
async def test_a_refused_worker_is_slowed_down_and_logged_once_per_minute(desk, caplog):
    ends_at = asyncio.get_running_loop().time() + 70
    for _ in range(280):
        worker = SimulatedProgram(desk)
        worker.say(b"MDPW02", b"\x01", b"zmesh.get")
        worker.say(*HEARTBEAT)
        assert b"reserved" in (await worker.unread.get())[-1]
        worker.close()
    assert asyncio.get_running_loop().time() >= ends_at - 0.1
    assert caplog.text.count("gets no calls") == 2


@pytest.mark.parametrize(("size", "text"), [(2**20, b"exceeds 1048576 bytes"), (2**22, b"bytes: shorten its")])
@at_desk
async def test_the_size_of_a_declaration_is_checked_before_its_content(desk, size, text):
    worker = SimulatedProgram(desk)
    declaration = {"result": {"type": "invalid", "title": "x" * size}} | ({"unknown": 1} if size > 2**20 else {})
    worker.say(b"MDPW02", b"\x01", b"resize", json.dumps(declaration).encode())
    assert text in (await worker.unread.get())[-1]
