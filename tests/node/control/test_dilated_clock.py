"""Overload stretches the control plane's timeouts, and makes a large mesh back off. A healthy node is unaffected."""

from __future__ import annotations

import itertools
import os
import socket
import time
from contextlib import closing
from pathlib import Path

import pytest
import zmq

from tests.node.control.mesh import PATIENCE_S, Mesh, Node, wait_for, wait_until_all_see_all, wait_until_connected
from zmesh.base.config import Timings
from zmesh.base.incidents import IncidentKind, IncidentLog, Shortage, lateness_cause
from zmesh.base.system import run_queue_waits, runnable_threads_per_cpu
from zmesh.node.control.connections import CONNECT_TIMEOUT_S, SLOW_HANDSHAKE_S, ControlLinks, Reactor
from zmesh.node.control.dilated_clock import DEFER_S, DilatedClock, Lateness, OverloadReporter
from zmesh.registry.protocol.self_state import HeartbeatSender
from zmesh.transport.interfaces import ControlAddress


class Scheduler:
    """A virtual clock, and a thread that waits for a CPU at each wake-up."""

    def __init__(self, timeout_scale: float = 1.0) -> None:
        self.now = 100.0
        self.waited_s = 0.0
        self.waits = 0
        self.clock = DilatedClock(lambda: self.now, lambda: (self.waited_s, self.waits), timeout_scale)

    def run(self, seconds: float, latency_s: float, step_s: float = 0.25, competitors: float = 0.0) -> float:
        """Returns how far the dilated clock has advanced."""
        began = self.clock.now()
        for _ in range(round(seconds / step_s)):
            self.now += step_s
            self.waited_s += latency_s
            self.waits += 1
            before = self.clock.now()
            self.clock.adjust(competitors=lambda: competitors)
            assert self.clock.now() == before
        return self.clock.now() - began


@pytest.mark.parametrize(("latency_s", "slowdown"), [(0.0, 1), (0.009, 1), (0.02, 2), (0.1, 10), (0.2, 10)])
def test_the_clock_slows_down_in_proportion_to_the_latency(latency_s: float, slowdown: float) -> None:
    scheduler = Scheduler()
    scheduler.run(30, latency_s)
    assert scheduler.run(20, latency_s) == pytest.approx(20 / slowdown)
    assert scheduler.clock.real_time_of(scheduler.clock.now() + 1) == pytest.approx(scheduler.now + slowdown)


def test_the_clock_reacts_in_two_seconds_and_recovers_in_ten() -> None:
    scheduler = Scheduler()
    scheduler.run(3600, 0.001, step_s=10)
    scheduler.run(2, 0.2)
    assert scheduler.clock.slowdown > 7
    scheduler.run(30, 0.2)
    scheduler.run(5, 0.0)
    assert scheduler.clock.slowdown > 2
    scheduler.run(5, 0.0)
    assert scheduler.clock.slowdown == 1


def test_a_suspension_is_no_overload() -> None:
    scheduler = Scheduler()
    assert scheduler.run(180, 0.001, step_s=60) == 180


def test_longer_timeouts_tolerate_more_latency() -> None:
    assert Scheduler(timeout_scale=10).run(60, 0.09) == 60


def test_the_clock_runs_in_real_time_if_the_system_reports_no_waits() -> None:
    scheduler = Scheduler()
    scheduler.now += 5
    assert not scheduler.clock.adjust()
    assert scheduler.clock.now() == scheduler.now


@pytest.mark.parametrize("competitors", [7, 20, 1000])
def test_a_long_run_queue_makes_a_node_back_off_and_recover_slowly(competitors):
    scheduler = Scheduler()
    scheduler.run(10, 0.004, competitors=competitors)
    assert scheduler.clock.slowdown == scheduler.clock.backoff == 10
    scheduler.run(30, 0.0)
    assert 5 <= scheduler.clock.slowdown < 6
    scheduler.run(80, 0.0)
    assert scheduler.clock.slowdown == scheduler.clock.backoff == 1


@pytest.mark.parametrize(
    ("seconds", "latency_s", "competitors"),
    [(600, 0.009, 5), (2.5, 0.009, 1000), (600, 0.0005, 1000)],
    ids=["a few busy programs", "a burst", "a reserved CPU"],
)
def test_a_node_does_not_back_off_without_need(seconds, latency_s, competitors):
    assert Scheduler().run(seconds, latency_s, competitors=competitors) == seconds


@pytest.mark.parametrize(("timeout_scale", "backoff"), [(2, 5), (10, 1), (30, 1)])
def test_a_node_with_slow_timings_backs_off_less(timeout_scale, backoff):
    scheduler = Scheduler(timeout_scale)
    scheduler.run(120, 0.004, competitors=50)
    assert scheduler.clock.slowdown == backoff


@pytest.mark.skipif(not Path("/proc/loadavg").exists(), reason="the system has no scheduler statistics")
def test_the_kernel_counts_the_calling_thread_as_runnable():
    assert runnable_threads_per_cpu() >= 1 / os.cpu_count()


class LateThread:
    """A virtual clock, and a thread whose timers are due once per second."""

    def __init__(self) -> None:
        self.now = 0.0
        self.lateness = Lateness(lambda: self.now)

    def tick(self, oversleep_s: float = 0.0, work_s: float = 0.0) -> bool:
        """Returns whether a check is deferred."""

        def wait(timeout_s: float) -> None:
            self.now += timeout_s + oversleep_s

        self.lateness.measure(wait, self.now + 1 - oversleep_s - work_s)
        self.now += work_s
        return self.lateness.defers("check")


@pytest.mark.parametrize("delay", ["oversleep_s", "work_s"])
def test_a_late_thread_defers_most_checks_until_it_is_on_time_again(delay: str) -> None:
    thread = LateThread()
    assert not any(thread.tick(**{delay: 0.125}) for _ in range(10))
    deferred = [thread.tick(**{delay: 0.5}) for _ in range(3 * int(DEFER_S))]
    assert [second for second, each in enumerate(deferred) if not each] == [0, 1, 1 + DEFER_S, 1 + 2 * DEFER_S]
    assert not any([thread.tick() for _ in range(20)][6:])


@pytest.mark.parametrize("slowdown", [2, 10])
def test_a_slowed_clock_defers_checks_for_longer(slowdown: int) -> None:
    thread = LateThread()
    thread.lateness.slowdown = slowdown
    deferred = [thread.tick(work_s=0.5) for _ in range(slowdown * int(DEFER_S) + 10)]
    assert [second for second, each in enumerate(deferred) if not each] == [0, 1, 1 + slowdown * DEFER_S]
    assert all(thread.tick() for _ in range(4 * slowdown))


def test_a_suspension_defers_no_check() -> None:
    thread = LateThread()
    for _ in range(2):
        thread.tick(oversleep_s=60)
        assert not any(thread.tick() for _ in range(10))


@pytest.mark.parametrize(
    ("latency_s", "delay_s", "slowdown"), [(0.002, 0.125, 1), (0.002, 1.0, 4), (0.002, 8.0, 10), (0.0005, 1.0, 1)]
)
def test_repeated_delays_slow_the_clock_only_while_cpus_are_contended(latency_s, delay_s, slowdown) -> None:
    thread = LateThread()
    waits = ((latency_s * count, count) for count in itertools.count(1))
    clock = DilatedClock(lambda: thread.now, lambda: next(waits))

    def slowdowns(seconds, work_s):
        for _ in range(seconds):
            thread.tick(work_s=work_s)
            clock.adjust(thread.lateness.take_delay_s)
            yield clock.slowdown

    assert {*slowdowns(1, 60.0), *slowdowns(10, 0.0)} == {1}, "a suspension is no overload"
    assert [*slowdowns(30, delay_s)][-1] == pytest.approx(slowdown, rel=0.01)
    assert [*slowdowns(12, 0.0)][-1] == 1


def test_the_control_thread_gives_its_delays_to_its_clock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    waits = ((0.002 * count, count) for count in itertools.count())
    monkeypatch.setattr("zmesh.node.control.thread.run_queue_waits", lambda: next(waits))
    monkeypatch.setattr(Lateness, "take_delay_s", lambda _self: 5.0)
    with Node(Mesh(tmp_path, "lab").identity("busy")) as busy:
        wait_for(lambda: busy.plane.slowdown > 2, "its clock is slower")


@pytest.mark.skipif(not Path("/proc/thread-self/schedstat").exists(), reason="the system has no scheduler statistics")
def test_the_kernel_counts_the_waits_of_a_thread() -> None:
    began = time.monotonic()
    before_s, before = run_queue_waits()
    wait_for(lambda: run_queue_waits()[1] > before, "the thread was scheduled again")
    assert 0 <= run_queue_waits()[0] - before_s <= time.monotonic() - began


def test_an_overloaded_node_admits_a_healthy_one_and_detects_its_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = Mesh(tmp_path, "lab")
    waits = ((0.04 * count, count) for count in itertools.count(1))
    slowdowns = [1.0]
    set_slowdown = HeartbeatSender.set_slowdown

    def record_slowdown(self: HeartbeatSender, slowdown: float) -> None:
        slowdowns.append(slowdown)
        set_slowdown(self, slowdown)

    monkeypatch.setattr(HeartbeatSender, "set_slowdown", record_slowdown)
    with Node(mesh.identity("healthy")) as healthy:
        monkeypatch.setattr("zmesh.node.control.thread.run_queue_waits", lambda: next(waits))
        with Node(mesh.identity("busy")) as busy:
            wait_for(lambda: busy.plane.slowdown > 2, "its clock is slower")
            wait_for(lambda: max(slowdowns) > 2, "its heartbeats make up for that")
            assert busy.plane.statistics().slowdown > 2
            healthy.dial(busy)
            wait_until_all_see_all(healthy, busy)
            wait_until_connected(healthy, busy)
            healthy.stop(goodbye=False)
            wait_for(lambda: busy.kinds("healthy")[-1] == "died", "it is dead")
            assert busy.plane.loop.membership.machine.state.now <= busy.plane.loop.clock.now() < time.monotonic()


@pytest.mark.slow
def test_an_overloaded_node_lists_the_problem(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    waits = ((float(count), count) for count in itertools.count())
    monkeypatch.setattr("zmesh.node.control.thread.run_queue_waits", lambda: next(waits))
    with Node(Mesh(tmp_path, "lab").identity("busy"), timings=Timings()) as busy:
        wait_for(lambda: "overloaded" in [each.kind for each in busy.plane.problems()], "it reports the overload")


@pytest.mark.parametrize("is_closed", [True, False])
def test_a_connection_is_not_reported_as_down_during_a_slow_handshake(tmp_path: Path, is_closed: bool) -> None:
    identity = Mesh(tmp_path, "lab").identity("a")
    down: list[str] = []
    now = 0.0
    with zmq.Context() as context, closing(Reactor()) as reactor, socket.create_server(("127.0.0.1", 0)) as listener:
        links = ControlLinks(context, identity, reactor, lambda: now, down.append, IncidentLog(lambda notice: None))

        def is_shaking_hands() -> bool:
            for action in reactor.wait(0):
                action()
            return links.is_shaking_hands("b")

        try:
            links.set_route("b", ControlAddress(*listener.getsockname(), identity.curve_public))
            links.send("b", "kind", b"frame")
            wait_for(is_shaking_hands, "the kernel has accepted the connection")
            now += CONNECT_TIMEOUT_S
            assert (links.reconcile(), down) == (False, [])
            listener.settimeout(PATIENCE_S)
            if is_closed:
                listener.accept()[0].close()
                wait_for(lambda: not is_shaking_hands(), "the handshake has failed")
            else:
                now = SLOW_HANDSHAKE_S
            assert (links.reconcile(), down, is_shaking_hands()) == (False, ["b"], False)
        finally:
            links.close_all(flush=False)


@pytest.mark.parametrize(("least_wait_s", "after_s"), [(0.0, 5.0), (30.0, 30.0)])
def test_lasting_overload_is_a_problem_until_it_has_clearly_ended(least_wait_s: float, after_s: float) -> None:
    incidents = IncidentLog(lambda _incident: None)
    reporter = OverloadReporter(incidents, "desk", least_wait_s)

    def problems(now: float, slowdown: float) -> list[str]:
        reporter.check(now, slowdown)
        return [problem.kind for problem in incidents.problems()]

    for began in (100.0, 200.0):
        assert problems(began - 2, 10.0) == problems(began - 1, 1.9) == []
        assert problems(began, 2.0) == problems(began + after_s - 0.1, 2.0) == []
        assert problems(began + after_s, 3.0) == problems(began + 50, 1.5) == ["overloaded"]
        assert "3 times as long" in incidents.problems()[0].reason
        assert problems(began + 51, 1.4) == []


def test_overload_explains_lateness_at_once_and_for_15_s_afterwards() -> None:
    reporter = OverloadReporter(IncidentLog(lambda _incident: None), "desk", 0.0)

    def state(now: float, slowdown: float) -> tuple[bool, bool]:
        reporter.check(now, slowdown)
        return reporter.explains_lateness, reporter.is_lasting

    assert state(99, 1.9) == (False, False)
    assert state(100, 2.0) == (True, False)
    assert state(105, 2.0) == state(130, 1.5) == state(144, 1.0) == (True, True)
    assert state(145, 1.0) == (False, False)


def test_a_fault_that_is_reported_once_appears_when_the_overload_has_ended() -> None:
    reported = []
    incidents = IncidentLog(reported.append)
    incidents.lateness_cause = lambda _source: lateness_cause(Shortage.CPU, None)
    for name in ("gone", "hidden"):
        incidents.begin(IncidentKind.NOT_DIALLED, source=name, reason="open a port", symptom=f"{name} is late")
    incidents.report(IncidentKind.SLOW_LEASE, source="lease", reason="look for a blocked loop", symptom="it is slow")
    incidents.diagnose_again()
    assert [incident.kind for incident in reported] == ["overloaded"] * 3
    incidents.end(IncidentKind.NOT_DIALLED, source="gone")
    incidents.lateness_cause = lambda _source: None
    incidents.diagnose_again()
    assert [(each.kind, each.source, each.reason) for each in reported[3:]] == [
        ("not_dialled", "hidden", "open a port")
    ]
    assert incidents.problems() == reported[3:]
