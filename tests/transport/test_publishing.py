"""Published messages over Unix sockets and over ZeroMQ: who hears them, and which way they take."""

from __future__ import annotations

import gc
import os
from itertools import pairwise

import pytest
import zmq

from tests.node.control.mesh import no_more_files
from tests.support.real_meshes import in_loop
from tests.transport.ends import MIB, cut_all, ends, on_asyncio, spin_loop, time_reading, until
from zmesh.transport.connections import RETRY, UNIX_FALLBACK_S
from zmesh.transport.unix_sockets import MAX_WAITING_BYTES
from zmesh.transport.zeromq import FRAMES_PER_TICK, READ_S

both_ways = pytest.mark.parametrize("way", ["unix", "tcp"])


class Publisher:
    """The publish socket of an end. It replaces the groups, and allows all topics that do not begin with an x."""

    def __init__(self, end, *, starts=True):
        self.asked = []
        self.publish_socket = end.owning(end.transports.new_publish_socket(self))
        self.publish = self.publish_socket.publish
        self._end = end
        if starts:
            self.publish_socket.start()

    def subscribed(self, node_id, topic):
        self.asked.append((node_id, topic))
        return topic[:1] != b"x"

    def refuse_subscription(self):
        raise AssertionError("every subscriber here has a name")

    async def subscriber(self, end, *topics):
        """A subscription of that end which has arrived, and what it hears."""
        heard, before = [], len(self.asked)
        subscription = end.owning(end.transports.new_subscription(self._end.publish_address, heard.append))
        for topic in topics:
            subscription.subscribe(topic)
        await self.until_asked(before + len(topics))
        return subscription, heard

    async def until_asked(self, count):
        await until(lambda: len(self.asked) >= count, "the subscriptions have arrived")


@both_ways
@on_asyncio
@in_loop
async def test_what_is_published_comes_to_those_who_subscribe_and_may(tmp_path, way, loop):
    async with ends(tmp_path, "b", "a", way=way) as (b, a):
        publisher = Publisher(b)
        _, heard = await publisher.subscriber(a, b"news\0", b"xnews\0")
        assert sorted(publisher.asked) == [("a", b"news\0"), ("a", b"xnews\0")]
        sent = [b"news\0" + bytes([number]) * (10, 70_000)[number % 2] for number in range(80)]
        for data in sent:
            for prefix in (b"x", b"old ", b""):
                publisher.publish(prefix + data)
        await until(lambda: sent[-1] in heard[-1:], "the last is heard")
        assert heard == sent
        assert a.plane_state.take_keys() == [b.identity.curve_public], "a message is a sign of life"


@both_ways
@in_loop
async def test_unsubscribing_ends_all_subscriptions_to_a_topic_and_no_others(tmp_path, way):
    async with ends(tmp_path, "b", "a", "c", way=way) as (b, a, c):
        publisher = Publisher(b)
        subscription, heard = await publisher.subscriber(a, b"news\0")
        _, other = await publisher.subscriber(c, b"news\0")
        subscription.subscribe(b"news\0")
        subscription.unsubscribe(b"news\0")
        subscription.subscribe(b"more\0")
        await until(lambda: ("a", b"more\0") in publisher.asked, "another is asked for")
        publisher.publish(b"news\0")
        publisher.publish(b"more\0")
        await until(lambda: heard and other, "both have heard something")
        assert (heard, other) == ([b"more\0"], [b"news\0"])


@both_ways
@in_loop
async def test_the_beginning_of_a_topic_is_no_topic(tmp_path, way):
    """ZeroMQ would send all topics that begin with it, the forbidden ones too."""
    async with ends(tmp_path, "b", "a", way=way) as (b, a):
        publisher = Publisher(b)
        subscription, heard = await publisher.subscriber(a, b"news\0")
        for topic in (b"", b"mo", b"last\0"):
            subscription.subscribe(topic)
        await until(lambda: ("a", b"last\0") in publisher.asked, "all are read")
        for data in (b"xnews\0", b"more\0", b"last\0"):
            publisher.publish(data)
        await until(lambda: heard, "something is heard")
        assert (heard, len(publisher.asked)) == ([b"last\0"], 2)


@both_ways
@in_loop
async def test_cutting_one_subscriber_leaves_the_others(tmp_path, way):
    async with ends(tmp_path, "b", "a", "c", way=way) as (b, a, c):
        publisher = Publisher(b)
        (_, cut), (_, other) = [await publisher.subscriber(end, b"news\0") for end in (a, c)]
        publisher.publish_socket.cut("a")
        publisher.publish(b"news\0secret")
        await until(lambda: publisher.asked.count(("a", b"news\0")) == 2, "it subscribes again")
        await until(lambda: publisher.publish(b"news\0open") or (cut and other), "both hear")
        assert (cut[0], other[0], len(publisher.asked)) == (b"news\0open", b"news\0secret", 3)


@in_loop
async def test_a_revoked_subscriber_hears_no_more(tmp_path):
    async with ends(tmp_path, "b", "a") as (b, a):
        publisher = Publisher(b)
        _, heard = await publisher.subscriber(a, b"news\0")
        b.plane_state.expelled["a"] = None
        publisher.publish(b"news\0secret")
        await spin_loop()
        assert (heard, cut_all()) == ([], 0)


@in_loop
async def test_a_subscription_moves_to_zeromq_and_back_with_its_topics(tmp_path):
    async with ends(tmp_path, "b", "a") as (b, a):
        publisher = Publisher(b)
        subscription, heard = await publisher.subscriber(a, b"news\0", b"old\0")
        subscription.unsubscribe(b"old\0")
        await a.clock.advance(2 * UNIX_FALLBACK_S)
        assert b.zap.accepted == 2, "the Unix socket and its review, and no connection of ZeroMQ"
        cut_all()
        await publisher.until_asked(3)
        publisher.publish(b"news\0over ZeroMQ")
        await until(lambda: heard, "it is heard")
        await a.clock.advance(RETRY.first_s)
        assert publisher.asked[2:] == [("a", b"news\0")] * 2
        publisher.publish(b"news\0over the Unix socket")
        await spin_loop()
        assert heard == [b"news\0over ZeroMQ", b"news\0over the Unix socket"]
        monitor, events = b.bound.monitors[3], []
        await until(
            lambda: events.extend(each.event for each in monitor.events()) or zmq.EVENT_DISCONNECTED in events,
            "the connection of ZeroMQ is closed",
        )


@in_loop
async def test_a_subscription_uses_zeromq_until_the_publisher_has_a_unix_socket(tmp_path):
    async with ends(tmp_path, "b", "a", listening=False) as (b, a):
        publisher = Publisher(b)
        await publisher.subscriber(a, b"news\0")
        await a.clock.advance(RETRY.first_s)
        b.inbound.start()
        await a.clock.advance(2 * RETRY.first_s)
        assert (len(publisher.asked), cut_all()) == (2, 2)


@in_loop
async def test_a_subscription_uses_zeromq_if_the_unix_socket_is_slow(tmp_path):
    async with ends(tmp_path, "b", "a") as (b, a):
        b.allowed.forget("a")
        a.owning(a.transports.new_subscription(b.publish_address, pytest.fail))
        await a.clock.advance(UNIX_FALLBACK_S)
        await until(b.bound.monitors[3].events, "ZeroMQ connects")


@in_loop
async def test_a_subscriber_asks_again_if_the_node_did_not_publish_yet(tmp_path):
    async with ends(tmp_path, "b", "a") as (b, a):
        publisher = Publisher(b, starts=False)
        subscription, _ = await publisher.subscriber(a)
        subscription.subscribe(b"news\0")
        await spin_loop()
        assert cut_all() == 0
        publisher.publish_socket.start()
        await publisher.until_asked(1)


@pytest.mark.parametrize("listening", [False, True])
@in_loop
async def test_a_closed_subscription_tries_nothing(tmp_path, listening):
    async with ends(tmp_path, "b", "a", listening=listening) as (b, a):
        a.transports.new_subscription(b.publish_address, pytest.fail).close()
        if not listening:
            b.inbound.start()
        await a.clock.advance(4 * RETRY.first_s)
        assert cut_all() == 0


@in_loop
async def test_a_subscriber_that_does_not_read_misses_whole_frames_and_nobody_waits(tmp_path):
    async with ends(tmp_path, "b", "a") as (b, a):
        publisher = Publisher(b)
        _, heard = await publisher.subscriber(a, b"news\0")
        sent = [
            b"news\0" + number.to_bytes(4) + bytes(number % 3 * 20_000) for number in range(MAX_WAITING_BYTES // 12_000)
        ]
        for data in sent:
            publisher.publish(data)
        await until(lambda: len(heard) > 300, "some have come")
        await until(lambda: publisher.publish(b"news\0end") or heard[-1] == b"news\0end", "the next is heard again")
        count = heard.index(b"news\0end")
        assert count < len(sent)
        assert heard[:count] == sent[:count]


@in_loop
async def test_a_burst_of_small_frames_waits_for_a_local_subscriber(tmp_path):
    async with ends(tmp_path, "b", "a") as (b, a):
        publisher = Publisher(b)
        _, heard = await publisher.subscriber(a, b"news\0")
        sent = [b"news\0" + number.to_bytes(4) for number in range(10_000)]
        for data in sent:
            publisher.publish(data)
        await until(lambda: heard == sent, "all have come")


def mappings():
    """How many descriptors of shared memory this process has open."""
    links = [f"/proc/self/fd/{entry}" for entry in os.listdir("/proc/self/fd")]
    return sum(os.readlink(link).startswith("/memfd:zmesh") for link in links if os.path.islink(link))


@in_loop
async def test_a_subscriber_that_has_gone_is_forgotten(tmp_path):
    async with ends(tmp_path, "b", "a") as (b, a):
        publisher = Publisher(b)
        subscription, _ = await publisher.subscriber(a, b"news\0")
        subscription.close()
        await spin_loop()
        before = mappings()
        publisher.publish(b"news\0")
        assert mappings() <= before, "it has made shared memory for the subscriber"


@in_loop
async def test_shared_memory_goes_with_its_connection_and_waits_for_no_garbage_collector(tmp_path):
    async with ends(tmp_path, "b", "a") as (b, a):
        gc.collect()
        gc.disable()
        try:
            before, publisher = mappings(), Publisher(b)
            transport, _ = await a.connect(b)
            subscription, _ = await publisher.subscriber(a, b"news\0")
            publisher.publish(b"news\0")
            b.received.keeps_views = True
            transport.send((b"\x91", bytes(MIB)))
            await spin_loop()
            assert mappings() == before + 4, "one at each end of both connections"
            transport.close()
            subscription.close()
            await spin_loop()
            assert mappings() == before + 1, "only the view holds its memory"
            assert bytes(b.received.kept.pop()) == bytes(MIB)
            assert mappings() == before
        finally:
            gc.enable()


@in_loop
async def test_a_subscription_that_fails_for_lack_of_descriptors_does_not_connect_later(tmp_path):
    async with ends(tmp_path, "b", "a") as (b, a):
        with no_more_files(), pytest.raises(OSError, match="ulimit"):
            a.transports.new_subscription(b.publish_address, print)
        descriptors = len(os.listdir("/proc/self/fd"))
        await a.clock.advance(RETRY.first_s)
        assert len(os.listdir("/proc/self/fd")) == descriptors


@in_loop
async def test_subscriptions_and_published_frames_are_read_for_a_limited_time(tmp_path, monkeypatch):
    async def most_per_tick(items, count):
        time_reading(monkeypatch, items, 2 * READ_S)
        counts = [len(items)]
        await until(lambda: counts.append(len(items)) or len(items) == count, "all have come")
        return max(after - before for before, after in pairwise(counts))

    async with ends(tmp_path, "b", "a", way="tcp") as (b, a):
        publisher = Publisher(b)
        subscription, heard = await publisher.subscriber(a, b"news\0")
        for number in range(999):
            subscription.subscribe(b"%d\0" % number)
        assert await most_per_tick(publisher.asked, 1000) < 8 * FRAMES_PER_TICK
        for _ in range(500):
            publisher.publish(b"news\0")
        assert await most_per_tick(heard, 500) < FRAMES_PER_TICK


@both_ways
@in_loop
async def test_a_topic_may_be_given_up_before_it_was_subscribed_to(tmp_path, way):
    """That happens to broadcasts if the mesh becomes wide while a peer has yet to confirm the groups."""
    async with ends(tmp_path, "b", "a", way=way) as (b, a):
        publisher = Publisher(b)
        subscription, heard = await publisher.subscriber(a, b"news\0")
        subscription.unsubscribe(b"*\0")
        publisher.publish(b"news\0")
        await until(lambda: heard, "it has come")
