"""Observers watch topics without slowing them, and the list of topics shows who publishes and subscribes."""

import asyncio

import pytest

import zmesh
from tests.security.simulated.test_policy_changes import HUB, OPEN, pair, phone_may, soon
from tests.support.directed import directed
from tests.support.meshes import simulated
from tests.support.real_meshes import give_up_peer, near_size, node_of
from zmesh import Encoding, MessagePriority
from zmesh.frontend.authorization import ClientRights, Frontend
from zmesh.frontend.topics import list_topics, observing
from zmesh.testing import Rule

PICTURE = bytes(200_000)


class Watcher:
    """Reads from an observer while ``reading`` is set."""

    @classmethod
    async def start(cls, network, *groups, **options):
        self = cls()
        self.messages, self.missed, self.reading = [], [], asyncio.Event()
        self.agent = await network.register_agent()
        self.task = asyncio.create_task(self._read(network, groups, options))
        await self.reading.wait()
        return self

    async def _read(self, network, groups, options):
        async with observing(network, self.agent, groups, **options) as items:
            self.reading.set()
            async for item in items:
                (self.missed if isinstance(item, zmesh.MissedMessages) else self.messages).append(item)
                await self.reading.wait()

    @property
    def payloads(self):
        return [each.payload for each in self.messages]

    @property
    def total(self):
        return len(self.messages) + sum(each.count for each in self.missed)


async def film(camera, count):
    """Publish 30 pictures per second, and check that the camera never waits."""
    clock = asyncio.get_running_loop().time
    for _ in range(count):
        began = clock()
        await (await camera.publish("camera", PICTURE)).delivered()
        assert clock() == began
        await asyncio.sleep(1 / 30)


async def topics_of(network, pattern=">"):
    listing = await list_topics(ClientRights(network, Frontend.COMMAND), pattern, 2)
    return {each.topic: each for each in listing.topics}, listing.unreached


@pytest.mark.parametrize("is_local", [False, True])
@simulated
async def test_an_observer_gets_every_kind_of_message_once_and_in_order(mesh, is_local):
    a, b = await mesh.pair()
    sensor = await a.register_agent(1)
    a.retain("lab.door")
    await (await sensor.publish("lab.door", b"7", key="north", encoding=Encoding.JSON)).sent()
    watcher = await Watcher.start(a if is_local else b, "lab.*", "lab.door", last_values=True)
    payloads = [*(b"%d" % number for number in range(3000)), PICTURE, bytes(2_000_000)]
    for payload in payloads:
        await sensor.publish("lab.door", payload)
    await sensor.publish("other", b"unwatched")
    await sensor.publish("lab.door", b"urgent", priority=MessagePriority.HIGH, encoding=Encoding.PACKED)
    await soon(lambda: b"urgent" in watcher.payloads)
    await (await sensor.publish("lab.door", b"durable", durable=True)).handled(5)
    await soon(lambda: b"durable" in watcher.payloads)
    assert watcher.payloads == [b"7", *payloads, b"urgent", b"durable"]
    first, *_, urgent, _ = watcher.messages
    assert (first.retained, first.key, first.encoding) == (True, "north", Encoding.JSON)
    assert (urgent.retained, urgent.priority, urgent.encoding) == (False, MessagePriority.HIGH, Encoding.PACKED)
    assert not watcher.missed
    await watcher.agent.close()
    await soon(lambda: not node_of(a).agent_manager.groups.publisher.observers.feeds)


@pytest.mark.parametrize("publisher_leaves", [False, True])
@directed
async def test_a_slow_link_skips_pictures_at_the_publisher_and_counts_them(mesh, publisher_leaves):
    a, b = await mesh.node("a"), await mesh.node("b")
    camera = await a.agent(1)
    await a.call(camera.publish, "other", b"")
    watcher = await b.call(Watcher.start, b.network, "camera", "alarm")
    mesh.world.network.apply(Rule(bytes_per_s=1_000_000))
    await a.call(film, camera, 10)
    await a.call(camera.publish, "alarm", b"fire")
    await a.call(film, camera, 80)
    if publisher_leaves:
        await a.leave()
    await mesh.until(lambda: watcher.total == 91, 30)
    assert b"fire" in watcher.payloads
    assert {(each.node_id, each.group) for each in watcher.missed} == {("a", "camera")}
    assert b.statistics.bytes_received < 70 * len(PICTURE)


@simulated
async def test_a_blocked_reader_skips_old_messages_but_none_that_are_sent_to_it(mesh):
    a, b = await mesh.pair()
    camera = await a.register_agent(1)
    a.retain("camera")
    await (await camera.publish("camera", b"retained")).sent()
    watcher = await Watcher.start(b, "*", last=1)
    await soon(lambda: watcher.messages and a.registry.agent(watcher.agent.agent_id))
    watcher.reading.clear()
    began = mesh.now
    for _ in range(60):
        await camera.broadcast(PICTURE)
        await camera.publish("camera", PICTURE)
        await asyncio.sleep(0.02)
    assert mesh.now - began < 1.5
    await (await camera.send(watcher.agent.agent_id, b"direct")).delivered()
    await camera.publish("camera", b"last")
    watcher.reading.set()
    await soon(lambda: watcher.total == 123)
    assert [each for each in watcher.payloads if each != PICTURE] == [b"retained", b"direct", b"last"]
    assert {each.group for each in watcher.missed} == {"camera", None}
    _, unreached = await topics_of(b)
    assert not unreached


@simulated
async def test_an_observer_gets_5000_messages_per_second(mesh):
    a = await mesh.node("a")
    watcher, sensor = await Watcher.start(a, "ticks"), await a.register_agent(1)
    for _ in range(100):
        for _ in range(100):
            await sensor.publish("ticks", b"")
        await asyncio.sleep(0.01)
    assert 4500 < len(watcher.messages) < 5700


@pytest.mark.parametrize("is_wide", [False, True])
@simulated
async def test_a_script_that_joins_publishes_and_leaves_is_seen_each_time(mesh, monkeypatch, is_wide):
    if is_wide:
        near_size(monkeypatch, 1)
    a, _ = await mesh.pair()
    watcher = await Watcher.start(a, "news.>")
    for run in (1, 2):
        script = await mesh.node(f"script-{run}")
        agent = await script.register_agent()
        began = mesh.now
        for number in list(range(10)) * 2:
            await agent.publish(f"news.{number}", b"")
            if number == 9:
                await asyncio.sleep(0)
        assert mesh.now - began < 1
        await script.leave_network()
        await asyncio.sleep(0.1)
        assert len(watcher.messages) == 20 * run


@directed
async def test_an_observer_continues_after_a_lost_session_and_after_restarts(mesh):
    a, b = await mesh.node("a"), await mesh.node("b")
    camera = await a.agent(1)
    await a.call(camera.publish, "other", b"")
    watcher = await b.call(Watcher.start, b.network, "camera")
    filming = a.call(film, camera, 20)
    await asyncio.sleep(0.1)
    with mesh.partition("b"):
        await asyncio.sleep(0.1)
        await a.call(give_up_peer, a.network, "b")
    await filming
    await mesh.until(lambda: watcher.total == 20, 10)
    for run in (1, 2):
        await a.start()
        await a.call((await a.agent(1)).publish, "camera", b"again")
        await mesh.until(lambda run=run: watcher.payloads.count(b"again") == run, 10)


@simulated
async def test_the_policy_applies_to_observers_and_to_the_list(mesh):
    hub, phone = await pair(mesh)
    watcher, chair = await Watcher.start(phone, "news"), await hub.register_agent(1)
    await chair.publish("news", b"before")
    await chair.publish("weather", b"")
    await soon(lambda: watcher.messages)
    await hub.apply_policy(phone_may('may.subscribe_to = ["weather"]'))
    for _ in range(5):
        await chair.publish("news", b"secret")
    entries, _ = await node_of(phone).topic_list.collect(">", 2)
    assert [each.group for each in entries["hub"]] == ["weather"]
    await hub.apply_policy(HUB)
    with pytest.raises(zmesh.Refused):
        async with observing(phone, await phone.register_agent(), ["news"]):
            pass
    await hub.apply_policy(OPEN)
    await chair.publish("news", b"after")
    await soon(lambda: watcher.total == 7)
    assert watcher.payloads == [b"before", b"after"]
    assert watcher.missed[0].was_forbidden


@simulated
async def test_the_list_has_rates_and_every_kind_of_subscriber(mesh):
    a, b = await mesh.pair()
    sensor = await a.register_agent(1, metadata={"name": "sensor"})
    for name, options in {"fast": {}, "latest": {"newest": True}, "worker": {"queue": "q"}}.items():
        await (await b.register_agent(None, [name], lambda _: None)).join_group("lab.*", **options)
    stuck = await b.register_agent(9)
    for group in ("lab.door", "typo.>", "quiet"):
        await stuck.join_group(group)
    for rate in (2, 10):
        for _ in range(11 * rate):
            await sensor.publish("lab.door", bytes(1000))
            await asyncio.sleep(1 / rate)
    await sensor.publish("lab.log", b"", durable=True)
    topics, unreached = await topics_of(b)
    assert (list(topics), unreached) == (["lab.door", "lab.log", "quiet", "typo.>"], [])
    door = topics["lab.door"]
    assert (door.messages_per_s, door.bytes_per_s) == pytest.approx((10, 10_000), rel=0.1)
    assert [(each.node_id, each.agents, each.messages) for each in door.publishers] == [("a", ["sensor"], 132)]
    assert {each.name: (each.mode, each.waiting, each.is_slow) for each in door.subscribers} == {
        "fast": ("all", 0, False),
        "latest": ("newest", 0, False),
        "worker": ("queue", 0, False),
        "agent 9": ("all", 132, True),
    }
    await asyncio.sleep(10)
    topics, _ = await topics_of(a, "*.door")
    assert list(topics) == ["lab.door", "typo.>"]
    assert (topics["lab.door"].messages_per_s, round(topics["lab.door"].publishers[0].idle_s)) == (0, 10)


@directed
async def test_the_list_names_a_subscriber_behind_a_slow_link_and_a_silent_node(mesh):
    a, b = await mesh.node("a"), await mesh.node("b")
    camera = await a.agent(1)
    await b.call((await b.agent(2, handler=lambda _: None)).join_group, "camera")
    mesh.world.network.apply(Rule(bytes_per_s=2_000_000))
    for _ in range(18):
        await a.call(camera.publish, "camera", PICTURE)
    topics, _ = await a.call(topics_of, a.network)
    assert [each.is_slow for each in topics["camera"].subscribers] == [True]
    with mesh.partition("b"):
        listing = await a.call(list_topics, ClientRights(a.network, Frontend.COMMAND), ">", 0.2)
    assert [(each.node_id, each.cause) for each in listing.unreached] == [("b", "silent")]


@simulated
async def test_a_node_with_too_many_topics_says_that_its_list_is_incomplete(mesh):
    a, b = await mesh.pair()
    sensor = await a.register_agent(1)
    for number in range(2100):
        await sensor.publish(f"{number % 2}.{number:0198}", b"")
    topics, unreached = await topics_of(b)
    assert "over 2,000" in unreached[0].detail
    topics, unreached = await topics_of(b, "1.*")
    assert (len(topics), unreached) == (1050, [])


@simulated
async def test_a_rate_spans_two_periods_and_a_busy_subscriber_without_a_backlog_is_not_slow(mesh):
    a = await mesh.node("a")
    sensor = await a.register_agent(1)
    await (await a.register_agent(2, handler=lambda _: asyncio.sleep(10))).join_group("lab")
    for _ in range(3):
        await asyncio.sleep(6)
        await (await sensor.publish("lab", b"")).sent()
    await asyncio.sleep(2)
    topics, _ = await topics_of(a)
    assert topics["lab"].messages_per_s == pytest.approx(2 / 8, rel=0.01)
    assert not topics["lab"].subscribers[0].is_slow
