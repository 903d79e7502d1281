"""What holds for every way to a node: who is heard, and that frames arrive once and in order."""

from __future__ import annotations

import asyncio
import os
import select
from itertools import pairwise

import pytest
import zmq

from tests.support.real_meshes import in_loop
from tests.transport.ends import MIB, PATIENCE_S, ends, spin_loop, time_reading, until
from zmesh.base.limits import MAX_PART_BYTES
from zmesh.base.model import now_ms
from zmesh.base.process.forks import direct_descriptors
from zmesh.node.control.admission import HOLD_S
from zmesh.security.crypto.keys import signing_public_of
from zmesh.transport.inbound import LISTENERS, RECHECK_ROUNDS, RECHECK_S
from zmesh.transport.shared_memory import SLOTS
from zmesh.transport.zeromq import FRAMES_PER_TICK, READ_S, has_input, read_budget

all_ways = pytest.mark.parametrize("way", ["unix", "tls", "tcp"])
direct_ways = pytest.mark.parametrize("way", ["unix", "tls"])
both_loops = pytest.mark.parametrize("loop", ["asyncio", "uvloop"])


async def soon(way, condition, what):
    """Over a Unix socket nothing depends on other threads, so there is nothing to wait for."""
    if way == "unix":
        await spin_loop()
        assert condition(), what
    await until(condition, what)


# -- frames ------------------------------------------------------------------------------------------------------------


@all_ways
@both_loops
@in_loop
async def test_frames_of_all_sizes_arrive_in_order(tmp_path, way, loop):
    async with ends(tmp_path, "a", "b", way=way) as (a, b):
        transport, _ = await a.connect(b)
        sent = [(b"\x91" * MAX_PART_BYTES, bytes(MAX_PART_BYTES))]
        for number in range(28):
            data = b"\x91" + number.to_bytes(4) + bytes((10, 9000, 16_376, 70_000)[number % 4])
            sent.append((data, os.urandom((1, 40_000, MIB)[number % 7]) if number % 7 < 3 else None))
        for data, attachment in sent:
            assert transport.send((data,) if attachment is None else (data, attachment))
        pieces = [os.urandom(size) for size in (20_000, 1, 300_000, 70_000)]
        assert transport.send((b"\x91", *pieces))
        sent.append((b"\x91", b"".join(pieces)))
        await until(lambda: len(b.received.frames) == len(sent), "all have come")
        assert b.received.frames == [("a", *frame) for frame in sent]
        assert b.plane_state.take_names() == ["a"], "a frame is a sign of life"
        transport.close()
        assert (a.connection_to(b), transport.is_connected, transport.send((b"\x91",))) == ("", False, False)


@pytest.mark.parametrize(
    ("senders", "frame_s", "limit"),
    [
        ("a", 0, FRAMES_PER_TICK),
        ("abc", 0, 3 * FRAMES_PER_TICK),
        ("abc", READ_S / 49.5, 50),
        ("abc", READ_S, FRAMES_PER_TICK),
    ],
)
@in_loop
async def test_the_router_reads_a_limited_number_of_frames_per_tick_from_each_sender(
    tmp_path, monkeypatch, senders, frame_s, limit
):
    async with ends(tmp_path, "leader", *senders, way="tcp") as (leader, *others):
        dealers = [(await each.dealer_to(leader))[0] for each in others]

        class Backlog(list):
            """Another frame has always arrived by the time that one is handled."""

            def append(self, frame):
                super().append(frame)
                if len(self) < 4 * limit:
                    dealers[len(self) % len(dealers)].send((b"next",))
                    assert leader.bound.data.poll(PATIENCE_S * 1000)

        frames = leader.received.frames = Backlog()
        time_reading(monkeypatch, frames, frame_s)
        dealers[0].send((b"first",))
        counts = [0]
        await until(lambda: counts.append(len(frames)) or len(frames) == 4 * limit, "all have come")
        # The callback of the descriptor may read one more.
        assert max(after - before for before, after in pairwise(counts)) in (limit, limit + 1)


@direct_ways
@both_loops
@in_loop
async def test_connections_share_the_time_for_reading(tmp_path, monkeypatch, way, loop):
    async with ends(tmp_path, "hub", *"abc", way=way) as (hub, *others):
        transports = [(await each.connect(hub))[0] for each in others]
        frames = hub.received.frames
        hub.received.expects_more = True
        time_reading(monkeypatch, frames, READ_S / 3.5)
        for transport in transports * FRAMES_PER_TICK:
            assert transport.send((b"\x91",))
        counts = [0]
        await until(lambda: counts.append(len(frames)) or len(frames) == 3 * FRAMES_PER_TICK, "all have come")
        assert max(after - before for before, after in pairwise(counts)) < FRAMES_PER_TICK


@pytest.mark.parametrize(("message_s", "count"), [(READ_S / 99.5, 100), (READ_S, FRAMES_PER_TICK)])
def test_the_control_thread_reads_for_a_limited_time(monkeypatch, message_s, count):
    messages = []
    time_reading(monkeypatch, messages, message_s)
    for index in read_budget():
        messages += [index]
    assert len(messages) == count


@direct_ways
@both_loops
@in_loop
async def test_what_finds_no_room_in_memory_or_in_the_socket_arrives_all_the_same(tmp_path, way, loop):
    """As when the receiver's loop is stalled: everything is sent before anything is read."""
    async with ends(tmp_path, "a", "b", way=way) as (a, b):
        transport, _ = await a.connect(b)
        sent = [b"\x91" + number.to_bytes(4) + bytes(70_000 if number % 3 else 100) for number in range(360)]
        assert len(sent) > sum(count for _, count in SLOTS)
        for data in sent:
            assert transport.send((data,))
        assert b.received.frames == []
        await until(lambda: len(b.received.frames) == len(sent), "all have come")
        assert b.received.data == sent


@all_ways
@in_loop
async def test_many_frames_leave_the_event_loop_time_for_other_work(tmp_path, way):
    async with ends(tmp_path, "a", "b", way=way) as (a, b):
        transport, _ = await a.connect(b)
        for _ in range(2000):  # more than ZeroMQ queues by default
            assert transport.send((b"\x91",))
        seen = [0]
        await until(lambda: seen.append(len(b.received.frames)) or seen[-1] == 2000, "all have come")
        assert max(after - before for before, after in pairwise(seen)) < 200


@all_ways
@in_loop
async def test_a_forbidden_frame_ends_its_connection_and_the_next_one_is_made(tmp_path, way):
    async with ends(tmp_path, "a", "b", way=way) as (a, b):
        transport, told = await a.connect(b)
        transport.send((b"bad",))
        await until(lambda: b.received.violations, "it is refused")
        assert (b.received.violations, b.received.statistics.connections_cut) == (["a: malformed_frame: bad"], 1)
        await until(lambda: not transport.is_connected or len(told) > 1, "the connection has ended")
        await a.clock.advance(0.5)
        await until(lambda: told == ["connected", "disconnected", "connected"], "it is connected again")
        transport.send((b"good",))
        await until(lambda: b.received.data == [b"good"], "the next has come")


@direct_ways
@in_loop
async def test_nothing_is_read_after_a_forbidden_frame(tmp_path, way):
    async with ends(tmp_path, "a", "b", way=way) as (a, b):
        direct, told = await a.direct_to(b)
        for data in (b"before", b"bad", b"after"):
            direct.send((data,))
        await until(lambda: told == ["ended"], "it was cut")
        assert b.received.data == [b"before"]


@in_loop
async def test_frames_that_came_over_zeromq_before_the_start_are_read(tmp_path):
    async with ends(tmp_path, "a", "b", way="tcp", listening=False) as (a, b):
        dealer, _ = await a.dealer_to(b)
        dealer.send((b"early",))
        await until(lambda: has_input(b.bound.data), "it has come, and the descriptor will not say so again")
        b.inbound.start()
        await spin_loop()
        assert b.received.data == [b"early"]


@all_ways
@in_loop
async def test_frames_are_still_read_after_one_has_raised_an_error(tmp_path, way):
    async with ends(tmp_path, "a", "b", way=way) as (a, b):
        errors = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(type(context["exception"])))
        transport, _ = await a.connect(b)
        for data in (b"bug", b"first", b"bug", b"second"):
            transport.send((data,))
        await until(lambda: len(b.received.frames) == 2, "the others have come")
        assert (b.received.data, errors) == ([b"first", b"second"], [ZeroDivisionError] * 2)


@pytest.mark.parametrize(
    "parts",
    [(b"", b"", bytes(7)), (b"", b"x", bytes(8)), (b"", b"", bytes(8), b"x", b"y")],
    ids=["short marker", "marker with attachment", "five"],
)
@in_loop
async def test_a_message_of_too_many_parts_is_refused_whole(tmp_path, parts):
    async with ends(tmp_path, "a", "b", way="tcp") as (a, b):
        dealer = a.context.socket(zmq.DEALER)
        (dealer.curve_publickey, dealer.curve_secretkey), dealer.curve_serverkey = a.keys, b.identity.curve_public
        a.owning(dealer).linger = 0
        dealer.connect(b.address.endpoint)
        dealer.send_multipart(parts)
        await until(lambda: b.received.violations, "it is refused")
        transport, _ = await a.connect(b)
        transport.send((b"good",))
        await until(lambda: b.received.frames, "the next has come")
        assert b.received.violations == ["a: malformed_frame: a ZeroMQ message has more than two parts"]
        assert b.received.data == [b"good"]


# -- who is heard ------------------------------------------------------------------------------------------------------


@direct_ways
@in_loop
async def test_a_node_that_is_not_admitted_is_refused_until_it_is(tmp_path, way):
    async with ends(tmp_path, "a", "b", way=way) as (a, b):
        b.allowed.forget("a")
        _, told = a.dial(b)
        await until(lambda: b.zap.strangers, "its request is held")
        await a.clock.advance(2 * HOLD_S)
        await until(lambda: told, "it is answered")
        assert told == ["ended"]
        b.zap.strangers.clear()
        connection, told = a.dial(b)
        await until(lambda: b.zap.strangers, "its next request is held")
        b.admit(a)
        await until(lambda: told == ["welcomed"], "it is admitted")
        assert connection.send((b"\x91",))
        await until(lambda: b.received.frames == [("a", b"\x91", None)], "a frame has come")


@direct_ways
@pytest.mark.parametrize("why", ["forgotten", "expired"])
@in_loop
async def test_a_node_that_is_not_admitted_any_more_is_cut_off(tmp_path, way, why):
    async with ends(tmp_path, "a", "b", way=way) as (a, b):
        _, told = await a.direct_to(b)
        await a.clock.advance(3 * RECHECK_S)
        assert b.incidents == []
        if why == "forgotten":
            b.allowed.forget("a")
        else:
            b.zap.now_ms = lambda: 1 << 60
        await a.clock.advance((RECHECK_ROUNDS - 2) * RECHECK_S + 2 * HOLD_S)
        assert b.incidents_of("refused_tls_connection" if way == "tls" else "refused_unix_connection") == [
            f"a connection to this node's {LISTENERS[way][0]} was refused: node a is no longer allowed to connect"
        ]
        await until(lambda: told == ["ended"], "it was cut")


@in_loop
async def test_a_connection_ends_when_its_key_gets_another_name(tmp_path):
    async with ends(tmp_path, "a", "b") as (a, b):
        _, told = await a.direct_to(b)
        signing_public = signing_public_of(a.identity.signing_seed)
        b.admit_certificate(a.mesh.authority.issue("c", a.identity.curve_public, signing_public, now_ms()))
        await a.clock.advance(RECHECK_S)
        assert told == ["ended"]


@in_loop
async def test_a_single_connection_wakes_the_control_thread_only_every_ten_seconds(tmp_path):
    async with ends(tmp_path, "a", "b") as (a, b):
        await a.direct_to(b)
        b.zap.accepted = 0
        await a.clock.advance(30.0)
        assert b.zap.accepted == 3


@in_loop
async def test_every_connection_is_rechecked_in_time(tmp_path):
    async with ends(tmp_path, "a", "b", "c") as (a, b, c):
        others = [await a.direct_to(b) for _ in range(2 * RECHECK_ROUNDS - 1)]
        _, told = await c.direct_to(b)
        b.zap.accepted = 0
        b.allowed.forget("c")
        await a.clock.advance(RECHECK_S)
        assert b.zap.accepted == 2, "a part at a time"
        await a.clock.advance((RECHECK_ROUNDS - 1) * RECHECK_S + 2 * HOLD_S)
        assert (told, [told for _, told in others if told]) == (["ended"], [])


@all_ways
@in_loop
async def test_frames_of_a_revoked_node_are_dropped_and_those_of_others_are_not(tmp_path, way):
    async with ends(tmp_path, "a", "b", "c", way=way) as (a, b, c):
        (revoked, told), (other, _) = [await (end.dealer_to if way == "tcp" else end.direct_to)(b) for end in (a, c)]
        revoked.send((b"\x91",))
        b.plane_state.expelled["a"] = None  # as the control thread does at once, long before the next recheck
        await until(lambda: told or b.received.frames, "it was cut")
        assert b.received.frames == []
        other.send((b"\x92",))
        await until(lambda: b.received.frames, "the other is heard")
        assert (b.received.frames, b.plane_state.take_names()) == ([("c", b"\x92", None)], ["c"])


@direct_ways
@in_loop
async def test_a_revoked_node_that_says_nothing_is_cut_off_too(tmp_path, way):
    """Else it could speak as soon as its name is given to other keys."""
    async with ends(tmp_path, "a", "b", "c", way=way) as (a, b, c):
        told = [(await end.direct_to(b))[1] for end in (c, a, a)]
        b.plane_state.expelled["a"] = None
        await a.clock.advance(RECHECK_S)
        await soon(way, lambda: told == [[], ["ended"], ["ended"]], "both of its connections were cut")


@direct_ways
@in_loop
async def test_connections_leave_nothing_behind_for_a_forked_child_to_close(tmp_path, way):
    before = set(direct_descriptors)
    async with ends(tmp_path, "a", "b", way=way) as (a, b):
        listening = set(direct_descriptors)
        assert len(listening - before) == 2
        connection, _ = await a.direct_to(b)
        assert len(direct_descriptors - listening) == 2
        connection.close()
        await soon(way, lambda: direct_descriptors == listening, "both sides are closed")
        await a.direct_to(b)
    assert direct_descriptors == before


# -- from one way to the other -----------------------------------------------------------------------------------------


@direct_ways
@in_loop
async def test_frames_after_a_marker_wait_for_the_same_marker_over_zeromq(tmp_path, way):
    async with ends(tmp_path, "a", "b", "c", way=way) as (a, b, c):
        (direct, told), (dealer, _), (other, _) = await a.direct_to(b), await a.dealer_to(b), await c.dealer_to(b)
        assert direct.wait_for(5)
        direct.send((b"third",))
        await spin_loop()
        for sender, marker, data in ((other, 5, b"first"), (dealer, 7, b"second")):
            assert sender.send_marker(marker)
            sender.send((data,))
            await until(lambda data=data: data in b.received.data, "it has come")
        await a.clock.advance(RECHECK_S)
        assert (b.received.data, told) == ([b"first", b"second"], [])
        assert dealer.send_marker(5)
        await until(lambda: told and len(b.received.frames) > 2, "the marker has come")
        assert (b.received.data, told) == ([b"first", b"second", b"third"], ["caught up"])


@direct_ways
@in_loop
async def test_a_marker_may_arrive_before_it_is_awaited(tmp_path, way):
    async with ends(tmp_path, "a", "b", way=way) as (a, b):
        (direct, told), (dealer, _) = await a.direct_to(b), await a.dealer_to(b)
        dealer.send_marker(5)
        dealer.send((b"first",))
        await until(lambda: b.received.frames, "the marker has come")
        direct.wait_for(5)
        direct.send((b"second",))
        await soon(way, lambda: (b.received.data, told) == ([b"first", b"second"], ["caught up"]), "it continues")


@direct_ways
@in_loop
async def test_a_connection_that_waits_for_a_marker_ends_with_its_peer(tmp_path, way):
    """Nothing is read of it meanwhile, so only a look at the socket can tell."""
    async with ends(tmp_path, "a", "b", way=way) as (a, b):
        before = set(direct_descriptors)
        direct, _ = await a.direct_to(b)
        direct.wait_for(5)
        direct.send((b"\x91",))
        direct.close()
        (incoming,) = direct_descriptors - before
        hung_up = select.poll()
        hung_up.register(incoming, select.POLLRDHUP)
        assert hung_up.poll(PATIENCE_S * 1000)
        await spin_loop()
        assert incoming in direct_descriptors, "it has read on, and would keep any amount of data"
        await a.clock.advance(RECHECK_S)
        assert (direct_descriptors, b.received.frames) == (before, [])


@direct_ways
@in_loop
async def test_frames_of_a_direct_connection_come_before_those_that_follow_over_zeromq(tmp_path, way):
    async with ends(tmp_path, "a", "b", way=way) as (a, b):
        direct, _ = await a.direct_to(b)
        sent = [b"\x91" + number.to_bytes(2) for number in range(201)]
        await a.send_unread(b, sent[-1])  # the receiver cannot tell that this was sent first
        for data in sent[:-1]:
            direct.send((data,))
        await until(lambda: len(b.received.frames) == len(sent), "all have come")
        assert b.received.data == sent
