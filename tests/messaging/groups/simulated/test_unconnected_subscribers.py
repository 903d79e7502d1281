"""A publisher keeps its events for a subscriber that it knows of, but that has not connected yet, as in any outage."""

import asyncio
from functools import partial

import pytest

from tests.messaging.groups.simulated.test_interests import Member
from tests.support import directed as support
from tests.support.real_meshes import near_size, node_of
from zmesh.messaging.groups.interests import connections
from zmesh.messaging.protocol.kept_frames import MAX_ABSENCE_S
from zmesh.testing import Rule

directed = partial(support.directed, longest_s=2 * MAX_ABSENCE_S)
# The history of a publisher has forgotten a frame after this time.
LONG_S = 70


@pytest.fixture(params=["wide", "medium"])
def any_size(request, monkeypatch):
    """In a mesh of medium size, nodes connect to each publisher, but only once it has published."""
    monkeypatch.setattr(connections, "FEW_MEMBERS", 1)
    if request.param == "wide":
        near_size(monkeypatch, 2)


@pytest.fixture
def wide(monkeypatch):
    near_size(monkeypatch, 2)


class Fleet:
    """A robot that has not published yet, and a collector that has subscribed."""

    async def start(self, mesh, group="readings.*", **options):
        *_, self.collector, self.robot = [await mesh.node(name) for name in ("seed", "idle", "collector", "robot")]
        self.member = await self.collector.call(Member.join, self.collector.network, group, **options)
        self.speaker = await self.robot.agent(handler=lambda message: None)
        self.kept = node_of(self.robot.network).agent_manager.groups.publisher.kept
        await asyncio.sleep(3)
        return self

    def publish(self, payload, group="readings.heat"):
        return self.robot.call(self.speaker.publish, group, payload)


@pytest.mark.usefixtures("any_size")
@pytest.mark.parametrize(
    ("cut_off", "group", "first_at_s"),
    [("robot", "readings.*", 0), ("collector", "readings.heat", 15), ("robot", "readings.*", LONG_S)],
)
@directed
async def test_first_events_outlast_an_outage(mesh, cut_off, group, first_at_s):
    fleet = await Fleet().start(mesh, group)
    with mesh.partition(cut_off):
        await asyncio.sleep(first_at_s)
        await fleet.publish(b"1")
        await asyncio.sleep(LONG_S)
        await fleet.publish(b"2")
    await mesh.until(lambda: len(fleet.member.payloads) == 2, 40)
    assert (fleet.member.payloads, fleet.member.missed) == ([b"1", b"2"], [])
    await mesh.until(lambda: not fleet.kept.size_bytes, 5)


@pytest.mark.usefixtures("wide")
@pytest.mark.parametrize("newest", [False, True])
@directed
async def test_events_wait_for_a_live_subscriber_that_is_slow_to_connect(mesh, newest):
    fleet = await Fleet().start(mesh, newest=newest)
    with mesh.rules(Rule(("collector",), ("robot",), clog=True)):
        await fleet.publish(b"1")
        await asyncio.sleep(20)
        await fleet.publish(b"2", "readings.noise")
        await asyncio.sleep(LONG_S)
    await mesh.until(lambda: sorted(fleet.member.payloads) == [b"1", b"2"], 40)


@pytest.mark.usefixtures("wide")
@directed
async def test_kept_events_exceed_the_history_and_delay_no_publication(mesh):
    fleet = await Fleet().start(mesh)
    payloads = [bytes([number]) * 200_000 for number in range(40)]
    with mesh.partition("collector"):
        await asyncio.sleep(15)
        began = mesh.now
        for payload in payloads:
            await fleet.publish(payload)
        assert mesh.now == began
        await asyncio.sleep(LONG_S)
    await mesh.until(lambda: fleet.member.payloads == payloads, 40)


@pytest.mark.usefixtures("wide")
@directed
async def test_only_matching_events_are_kept_and_not_for_a_later_process(mesh):
    fleet = await Fleet().start(mesh)
    with mesh.partition("collector"):
        await asyncio.sleep(LONG_S)
        await fleet.publish(b"other", "status")
        await fleet.publish(b"earlier")
        await asyncio.sleep(1)
        assert list(fleet.kept.by_group) == ["readings.heat"]
        await fleet.collector.start()
    await mesh.until(lambda: not fleet.kept.size_bytes, 40)
    member = await fleet.collector.call(Member.join, fleet.collector.network, "readings.*")
    await fleet.publish(b"later")
    await mesh.until(lambda: member.payloads == [b"later"], 10)


@pytest.mark.usefixtures("wide")
@directed
async def test_nothing_is_kept_or_awaited_for_a_subscriber_that_has_left(mesh):
    fleet = await Fleet().start(mesh)
    await fleet.collector.leave()
    await asyncio.sleep(1)
    await fleet.publish(b"1")
    await asyncio.sleep(2)
    assert not fleet.kept.size_bytes
    await asyncio.wait_for(fleet.robot.leave(), 1)


@pytest.mark.usefixtures("wide")
@pytest.mark.parametrize(("first_at_s", "exit_s"), [(0, 17), (LONG_S, 5)])
@directed
async def test_publisher_that_ends_first_counts_what_the_subscriber_lacks(mesh, first_at_s, exit_s):
    fleet = await Fleet().start(mesh)
    statistics = node_of(fleet.robot.network).plane.runtime.statistics
    with mesh.partition("collector"):
        await asyncio.sleep(first_at_s)
        await fleet.publish(b"1")
        await asyncio.sleep(10)
        await asyncio.wait_for(fleet.robot.leave(), exit_s)
    assert statistics.lost_peer_lost == 1


@pytest.mark.parametrize("size", ["small", "wide"])
@pytest.mark.parametrize("restart_at_s", [0, 12, LONG_S])
@directed
async def test_subscriber_that_restarts_during_an_outage_gets_the_events_since_it_has_joined(
    mesh, monkeypatch, size, restart_at_s
):
    if size == "wide":
        near_size(monkeypatch, 2)
    fleet = await Fleet().start(mesh)
    await fleet.publish(b"first")
    await mesh.until(lambda: fleet.member.payloads, 5)
    # These exceed the publisher's history.
    payloads = [bytes([number]) * 200_000 for number in range(40)]
    with mesh.partition("robot"):
        await fleet.publish(b"for the former process")
        await asyncio.sleep(restart_at_s + 1)
        await fleet.collector.start()
        member = await fleet.collector.call(Member.join, fleet.collector.network, "readings.*")
        await asyncio.sleep(5)
        for payload in payloads:
            await fleet.publish(payload)
    await mesh.until(lambda: len(member.payloads) >= len(payloads), 40)
    assert (member.payloads, member.missed) == (payloads, [])
    await mesh.until(lambda: not fleet.kept.size_bytes, 5)
