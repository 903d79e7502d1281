"""In a small mesh, broadcasts share the frames that topics keep for an outage, but only for a minute."""

import asyncio
from functools import partial

import pytest

from tests.support import directed as support
from tests.support.real_meshes import node_of
from zmesh import AgentMessage
from zmesh.testing import Rule

directed = partial(support.directed, longest_s=4000)
MIB = 1024 * 1024
# With this window, 16 MiB are kept, which is four times the history.
WINDOW = MIB // 2


class Camera:
    """Node "a" sends numbered pictures, and node "b" notes the age at which each one arrives."""

    def __init__(self, mesh):
        self.mesh = mesh
        self.sent_at = []
        self.ages_s = {}

    async def start(self):
        self.a = await self.mesh.node("a", window_bytes=WINDOW)
        self.b = await self.mesh.node("b", window_bytes=WINDOW)
        self.viewer = await self.b.agent(2, handler=self.show)
        self.agent = await self.a.agent(1)
        await self.send(1, 1, 1)
        return self

    def show(self, message):
        number = int(message.payload[:8])
        assert number not in self.ages_s
        self.ages_s[number] = self.mesh.now - self.sent_at[number]

    async def send(self, count, size, duration_s, ttl_ms=0, group=None):
        """Send ``count`` pictures evenly. Returns their numbers."""
        numbers = range(len(self.sent_at), len(self.sent_at) + count)
        for number in numbers:
            payload = b"%8d" % number + bytes(size)
            self.sent_at.append(self.mesh.now)
            if group is None:
                await self.a.call(self.a.network.send_message, AgentMessage(1, None, payload, ttl=ttl_ms))
            else:
                await self.a.call(self.agent.publish, group, payload)
            await asyncio.sleep(duration_s / count)
        return numbers

    @property
    def kept_bytes(self):
        return node_of(self.a.network).agent_manager.groups.publisher.kept.size_bytes


@pytest.mark.parametrize("outage_s", [8, 45, 100])
@directed
async def test_outage_loses_only_the_broadcasts_that_are_older_than_a_minute(mesh, outage_s):
    camera = await Camera(mesh).start()
    for _ in range(2):
        with mesh.partition("b"):
            numbers = await camera.send(100, 100_000, outage_s)
            assert camera.kept_bytes < 101_000 * 100 * 62 / outage_s
        recent = [number for number in numbers if camera.sent_at[number] > mesh.now - 52]
        await camera.send(20, 10, 20)
        assert set(recent) <= set(camera.ages_s)
        assert max(camera.ages_s.values()) < 60.1
        assert list(camera.ages_s) == sorted(camera.ages_s)
        assert len(camera.ages_s) + camera.b.statistics.lost_topic_gap == len(camera.sent_at)
        assert camera.kept_bytes == 0


@directed
async def test_broadcasts_that_grow_too_old_are_not_resent_by_a_silent_publisher(mesh):
    camera = await Camera(mesh).start()
    with mesh.partition("b"):
        await camera.send(100, 100_000, 10)
        await asyncio.sleep(60)
    await asyncio.sleep(20)
    assert list(camera.ages_s) == [0]
    assert camera.kept_bytes == 0


@directed
async def test_broadcasts_that_grow_too_old_while_a_node_catches_up_are_left_out(mesh):
    camera = await Camera(mesh).start()
    with mesh.partition("b"):
        numbers = await camera.send(140, 100_000, 10)
        await asyncio.sleep(30)
    with mesh.rules(Rule(bytes_per_s=300_000)):
        await asyncio.sleep(80)
    assert numbers[0] in camera.ages_s
    # The last page is in transit for a few seconds.
    assert max(camera.ages_s.values()) < 68


@pytest.mark.parametrize("are_events_first", [True, False])
@directed
async def test_broadcasts_never_evict_the_events_of_a_topic(mesh, are_events_first):
    camera = await Camera(mesh).start()
    await camera.b.call(camera.viewer.join_group, "pictures")
    with mesh.partition("b"):
        await asyncio.sleep(5)
        if are_events_first:
            events = await camera.send(100, 100_000, 5, group="pictures")
        broadcasts = await camera.send(200, 100_000, 5)
        if not are_events_first:
            events = await camera.send(100, 100_000, 5, group="pictures")
        assert camera.kept_bytes <= 32 * WINDOW
    await asyncio.sleep(20)
    assert {*events, *broadcasts[-60:]} <= set(camera.ages_s)


@directed
async def test_ttl_of_a_kept_broadcast_runs_on_every_page(mesh):
    camera = await Camera(mesh).start()
    with mesh.partition("b"):
        for ttl_ms in [2000, 30_000] * 60:
            await camera.send(1, 100_000, 0.1, ttl_ms)
        await asyncio.sleep(2)
    await asyncio.sleep(20)
    assert list(camera.ages_s) == list(range(0, 121, 2))


@directed
async def test_expired_broadcasts_are_not_kept(mesh):
    camera = await Camera(mesh).start()
    with mesh.partition("b"):
        await camera.send(150, 100_000, 15, ttl_ms=500)
        assert camera.kept_bytes < 700_000


@directed
async def test_restarted_node_gets_no_broadcasts_of_its_former_process(mesh):
    camera = await Camera(mesh).start()
    with mesh.partition("b"):
        await camera.send(50, 100_000, 45)
        await camera.b.start()
        await camera.b.agent(2, handler=camera.show)
    await asyncio.sleep(20)
    latest = await camera.send(1, 10, 5)
    assert list(camera.ages_s) == [0, *latest]
    assert camera.kept_bytes == 0
