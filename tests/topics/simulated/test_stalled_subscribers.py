"""A subscriber that hangs holds up nobody else, and is reported by name."""

from __future__ import annotations

import asyncio
from itertools import pairwise

import pytest

import zmesh
from tests.support.meshes import simulated


def stuck(network):
    return [problem.reason for problem in network.problems() if problem.kind == "handlers_stuck"]


@simulated
async def test_decorated_subscriber_has_after_gap_on_the_event_after_the_gap(mesh):
    a, b = await mesh.pair(window_bytes=64 * 1024)
    resumed = asyncio.Event()
    events = []

    @zmesh.subscriber("data")
    async def collect(event: zmesh.Event[tuple[int, bytes]]) -> None:
        await resumed.wait()
        await asyncio.sleep(0.01)
        events.append((event.value[0], event.after_gap))

    await b.serve(collect)
    topic = a.topic("data", tuple[int, bytes])
    for number in range(200):
        await topic.publish((number, bytes(30_000)))  # Together they exceed the history.
    resumed.set()
    for number in range(200, 220):
        await asyncio.sleep(0.2)
        await topic.publish((number, b""))
    await asyncio.sleep(5)
    numbers = [number for number, _ in events]
    after_gaps = [number for before, number in pairwise(numbers) if number != before + 1]
    assert [number for number, after_gap in events if after_gap] == after_gaps != []


async def member(network, seconds=0.0):
    """Serve a member whose function takes this long. Returns the list of the numbers that it has handled."""
    handled = []

    @zmesh.subscriber("readings", queue="archive")
    async def archive(number: int) -> None:
        await asyncio.sleep(seconds)
        handled.append(number)

    await network.serve(archive)
    return handled


async def publish(network, numbers):
    for number in numbers:
        await network.topic("readings", int).publish(number)
        if number % 50 == 0:
            await asyncio.sleep(0.1)


@pytest.mark.parametrize("is_local", [True, False])
@simulated
async def test_new_member_gets_the_events_of_a_loop_that_has_stopped_reading(mesh, is_local):
    sensor, office = await mesh.pair()
    home = sensor if is_local else office
    async with home.topic("readings", int).subscribe(queue="archive") as hung:
        publishing = asyncio.create_task(publish(sensor, range(1200)))
        await asyncio.sleep(10)
        assert not publishing.done()
        handled = await member(office)
        await asyncio.sleep(20)
        assert publishing.done()
        assert sorted(handled) == list(range(1200))
        assert home.statistics().lost_overflow == 0
        assert "the loop over 'readings'" in stuck(home)[0]
        await publish(sensor, [1201] * 20)
        await hung.receive()
        await asyncio.sleep(1)
        assert not stuck(home)


@simulated
async def test_publisher_leaves_a_member_that_another_publisher_has_filled(mesh):
    sensor, office = await mesh.pair()
    other = await mesh.node("other")
    await member(office, 1e6)
    await publish(other, range(1, 1002))
    await other.leave_network()
    publishing = asyncio.create_task(publish(sensor, range(100)))
    await asyncio.sleep(5)
    assert not publishing.done()
    handled = await member(office)
    await asyncio.sleep(15)
    assert sorted(handled) == list(range(100))


@simulated
async def test_hung_function_keeps_only_its_event_and_is_named_after_the_hang_timeout(mesh):
    sensor, office = await mesh.pair()
    slow = await member(office, 40)
    await publish(sensor, range(10))
    handled = await member(sensor)
    await asyncio.sleep(23)
    assert sorted(handled) == list(range(1, 10))
    assert not stuck(office)
    await asyncio.sleep(4)
    assert "the subscriber archive() of 'readings'" in stuck(office)[0]
    await asyncio.sleep(15)
    assert slow == [0]
    assert not stuck(office)


@simulated
async def test_slow_members_stay_busy_and_handle_each_event_once(mesh):
    sensor, office = await mesh.pair()
    first = await member(office, 5)
    await publish(sensor, range(40))
    second = await member(sensor, 5)
    await asyncio.sleep(108)
    assert sorted(first + second) == list(range(40))


@simulated
async def test_only_member_keeps_its_events_in_order(mesh):
    sensor, office = await mesh.pair()
    handled = await member(office, 3)
    await publish(sensor, range(5))
    await asyncio.sleep(16)
    assert handled == list(range(5))
    assert sensor.statistics().queued_moved == 0
