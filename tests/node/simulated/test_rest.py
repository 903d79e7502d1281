"""An idle node wakes only once per idle interval, and whatever begins afterwards is as punctual as ever."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import pairwise
from math import inf

import pytest

import zmesh
from tests.messaging.simulated.test_load_reports import SETTLE_S, echo
from tests.support.meshes import SimulatedMesh, simulated
from tests.support.real_meshes import link_of
from tests.support.wakes import VerifiedTimers
from zmesh.base.process.timers import IDLE_INTERVAL_S, TICK_S, TimerGroup, Timers
from zmesh.messaging.protocol.frames import TopicControl, TopicControlKind
from zmesh.node.control.health import BLOCKED_CHECKS
from zmesh.transport.interfaces import PeerAddress

pytestmark = pytest.mark.computes
REST_S = 10.0


async def wakeups_a_second(*networks: zmesh.AgentNetwork) -> float:
    """The most of any node. Each ring of its alarms is one measurement of the loop's delay."""
    await asyncio.sleep(SETTLE_S)
    before = [network.statistics().loop_delays for network in networks]
    await asyncio.sleep(REST_S)
    rings = [network.statistics().loop_delays - then for network, then in zip(networks, before, strict=True)]
    return max(each.count for each in rings) / REST_S


@simulated
async def test_a_node_that_has_worked_returns_to_its_idle_interval(mesh: SimulatedMesh) -> None:
    a, b = await mesh.node("a"), await mesh.node("b")
    seven, nine = await a.register_agent(7), await b.register_agent(9, ["echo"], echo)
    await nine.join_group("news")
    await nine.join_group("jobs", queue="workers")
    await a.registry.wait_for_agent(9, 5)
    assert await wakeups_a_second(a, b) <= 1 / IDLE_INTERVAL_S
    await seven.request(zmesh.Capability("echo"), b"0.1", timeout_s=1.0)
    await (await seven.publish("news", b"0")).delivered()
    await (await seven.publish("jobs", b"0.1")).handled()
    await (await seven.broadcast(b"0")).delivered()
    await (await seven.send(9, b"0.1", durable=True)).handled()
    assert await wakeups_a_second(a, b) <= 1 / IDLE_INTERVAL_S


@simulated
async def test_the_only_raft_replica_needs_no_timer_of_its_own(mesh: SimulatedMesh) -> None:
    a = await mesh.node("a")
    await a.state.strong("key").put(b"1")
    assert await wakeups_a_second(a) <= 1 / IDLE_INTERVAL_S


@simulated
async def test_a_node_with_slow_heartbeats_has_a_long_idle_interval(mesh: SimulatedMesh) -> None:
    timings = zmesh.Timings(heartbeat_interval_s=10.0, suspect_after_s=30.0, dead_after_s=60.0)
    assert await wakeups_a_second(await mesh.node("a", timings=timings)) <= 1 / 10


@pytest.mark.parametrize("to", [8, 9], ids=["here", "elsewhere"])
@simulated
async def test_deadlines_after_an_idle_period_are_kept_to_a_tick(mesh: SimulatedMesh, to: int) -> None:
    a, b = await mesh.node("a"), await mesh.node("b")
    clock, ended = asyncio.get_running_loop().time, []

    async def hang(message: zmesh.AgentMessage) -> None:
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        ended.append(clock())

    seven = await a.register_agent(7)
    await (a if to == 8 else b).register_agent(to, handler=hang)
    await asyncio.sleep(SETTLE_S)
    for timeout_s in (0.1, 2.3):
        began = clock()
        with pytest.raises(zmesh.RequestTimeout):
            await seven.request(to, b"", timeout_s=timeout_s)
        assert clock() - began <= timeout_s + 2 * TICK_S
        await asyncio.sleep(3.0)
        assert ended.pop() - began <= timeout_s + 3 * TICK_S


@simulated
async def test_a_link_that_cannot_send_a_control_message_after_an_idle_period_is_given_up(mesh: SimulatedMesh) -> None:
    """Timers send such notes, as a publisher's reminders. They are no records, so no probe follows them."""
    a, _ = await mesh.pair(timings=zmesh.Timings(resume_window_s=2.0))
    await asyncio.sleep(SETTLE_S)
    link = link_of(a, "b")
    link.set_address(PeerAddress("tcp://192.0.2.1:1", b""))
    link.connection.open()
    await asyncio.sleep(SETTLE_S)
    link.add_topic_control(TopicControl(TopicControlKind.TAIL, b"gnews\0", 1, 1))
    await asyncio.sleep(5.0)
    assert link.closed is not None


@pytest.mark.parametrize("slowdown", [1, 10])
@simulated
async def test_checks_that_poll_are_called_less_often_under_overload(mesh: SimulatedMesh, slowdown: int) -> None:
    loop = asyncio.get_running_loop()
    timers = Timers(loop, loop.time, lambda name, error: None)
    calls: list[float] = []
    timers.add(lambda now: calls.append(now) or now)
    timers.set_slowdown(slowdown)
    timers.start()
    await asyncio.sleep(2.0)
    timers.close()
    assert len(calls) == pytest.approx(2.0 / TICK_S / slowdown, rel=0.1)
    assert timers.polling_scale == pytest.approx(slowdown)


@pytest.mark.parametrize(("backoff", "tick_s"), [(1, TICK_S), (2, 0.2), (5, 0.8), (10, 1.8)])
@simulated
async def test_a_node_that_backs_off_polls_rarely_but_shows_signs_of_life(mesh, backoff, tick_s):
    loop = asyncio.get_running_loop()
    timers = Timers(loop, loop.time, lambda name, error: None)
    polls, idle_checks, signs = [], [], []
    timers.add(lambda now: polls.append(now) or now)
    timers.add(lambda now: idle_checks.append(now) or timers.next_idle_check(now))
    timers.add(lambda now: signs.append(now) or timers.next_sign_of_life(now))
    timers.set_slowdown(backoff, backoff)
    timers.start()
    await asyncio.sleep(200.0)
    timers.close()
    assert len(polls) == pytest.approx(200.0 / tick_s, rel=0.1)
    assert len(idle_checks) == pytest.approx(200.0 / backoff, rel=0.1)
    assert max(later - earlier for earlier, later in pairwise(signs)) < (BLOCKED_CHECKS - 1) * IDLE_INTERVAL_S


@pytest.mark.parametrize(
    ("idle_interval_s", "lags_s", "tick_s"),
    [
        (10.0, [0.5, 0.5], 2.0),
        (10.0, [3.0, 3.0], 4.5),
        (10.0, [0.0, 0.5], TICK_S),
        (10.0, [0.5, 0.5, 0.0], TICK_S),
        (IDLE_INTERVAL_S, [0.5, 0.5], TICK_S),
    ],
)
@simulated
async def test_with_slow_timings_ticks_grow_while_the_loop_lags(
    mesh: SimulatedMesh, idle_interval_s: float, lags_s: list[float], tick_s: float
) -> None:
    loop = asyncio.get_running_loop()
    blocked_s = 0.0
    timers = Timers(loop, lambda: loop.time() + blocked_s, lambda name, error: None, idle_interval_s)
    calls = asyncio.Queue[float]()
    timers.add(lambda now: calls.put_nowait(now) or now)
    timers.start()
    for lag_s in lags_s:
        blocked_s += lag_s
        called_at = await calls.get()
    assert await calls.get() - called_at == pytest.approx(tick_s, abs=0.005)
    timers.close()


@pytest.mark.parametrize(("lags_s", "slowdown"), [([5], 1), ([0.2, 0.2], 1), ([1, 1], 4), ([3, 0.5], 2), ([9, 9], 10)])
@simulated
async def test_repeated_lag_is_an_overload_until_the_loop_has_caught_up(
    mesh: SimulatedMesh, lags_s: list[float], slowdown: float
) -> None:
    loop = asyncio.get_running_loop()
    blocked_s = 0.0
    timers = Timers(loop, lambda: loop.time() + blocked_s, lambda name, error: None)
    calls = asyncio.Queue[float]()
    timers.add(lambda now: calls.put_nowait(now) or now)
    timers.start()
    for lag_s in lags_s:
        blocked_s += lag_s
        await calls.get()
    assert timers.slowdown == pytest.approx(slowdown, abs=0.05)
    await asyncio.sleep(20)
    assert timers.slowdown == 1
    timers.close()


@pytest.mark.parametrize(
    ("firings_s", "tick_s"), [([0.001, 0.001], TICK_S), ([0.001, 0.01], TICK_S), ([0.1, 0.1], 0.5), ([2, 2], 5)]
)
@simulated
async def test_slow_checks_leave_the_loop_time_for_other_work(
    mesh: SimulatedMesh, firings_s: list[float], tick_s: float
) -> None:
    loop = asyncio.get_running_loop()
    spent_s = []
    calls = asyncio.Queue[float]()

    def check(now: float) -> float:
        spent_s.extend(firings_s[len(spent_s) : len(spent_s) + 1])
        calls.put_nowait(now)
        return now

    timers = Timers(loop, lambda: loop.time() + sum(spent_s), lambda name, error: None)
    timers.add(check)
    timers.start()
    *_, before, after = [await calls.get() for _ in range(len(firings_s) + 1)]
    assert after - before == pytest.approx(tick_s, abs=0.005)
    timers.close()


@simulated
async def test_an_event_wakes_its_group_at_once_and_other_checks_at_the_next_idle_check(mesh: SimulatedMesh) -> None:
    loop = asyncio.get_running_loop()
    timers = Timers(loop, loop.time, lambda name, error: None)
    calls: list[str] = []
    timers.add(lambda now: calls.append("topics") or inf, groups=TimerGroup.TOPICS)
    timers.add(lambda now: calls.append("state") or inf, groups=TimerGroup.STATE)
    timers.start()
    await asyncio.sleep(IDLE_INTERVAL_S / 2)
    for _ in range(2):
        calls.clear()
        timers.wake(TimerGroup.TOPICS)
        await asyncio.sleep(2 * TICK_S)
        assert calls == ["topics"]
        await asyncio.sleep(3 * IDLE_INTERVAL_S)
        assert calls == ["topics", "topics", "state"]
    timers.close()


@pytest.mark.parametrize("has_deadline", [False, True])
@simulated
async def test_the_simulator_reports_work_of_a_check_that_was_not_woken(
    mesh: SimulatedMesh, has_deadline: bool
) -> None:
    loop = asyncio.get_running_loop()
    errors: list[Exception] = []
    timers = VerifiedTimers(loop, loop.time, lambda name, error: errors.append(error))
    work: list[float] = []

    def check(now: float) -> float:
        if work and not has_deadline:
            loop.call_soon(work.clear)
        return now + 0.1 if work and has_deadline else inf

    timers.add(check, groups=TimerGroup.STATE)
    timers.start()
    await asyncio.sleep(0.1)
    work.append(1.0)
    timers.wake(TimerGroup.MESSAGES)
    await asyncio.sleep(0.1)
    timers.close()
    (error,) = errors
    assert "was not woken" in str(error)
