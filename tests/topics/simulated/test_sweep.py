"""The first seeds of the subject ``topics``. ``make soak SUBJECTS=topics`` runs 1,000."""

from __future__ import annotations

import pytest

from tests.subjects.topic_checkers import KEPT_WINDOWS
from tests.subjects.topic_plans import DEFAULT_WINDOW_BYTES, FaultPlan, Plan, Style, SubscriberPlan, Trouble, draw_plan
from tests.subjects.topics import TopicsSubject
from zmesh import Overflow
from zmesh.testing import World, assert_holds

SEEDS_PER_TEST = 20


def run_plan(plan: Plan, seed: int = 0) -> None:
    class Planned(TopicsSubject):
        def draw_plan(self) -> Plan:
            return plan

    assert_holds(Planned, seed)


@pytest.mark.parametrize("first", [0, 20, 40])
def test_topics_keep_their_promises_at_any_size_rate_and_fault(first: int) -> None:
    for seed in range(first, first + SEEDS_PER_TEST):
        assert_holds(TopicsSubject, seed)


@pytest.mark.parametrize("exit_s", [0, 40])
def test_publisher_that_ends_in_an_outage_reports_what_a_hung_subscriber_has_dropped(exit_s: float) -> None:
    hung = SubscriberPlan("s0", hang_s=20.0)
    outage = FaultPlan(Trouble.OUTAGE, "p0", at_s=8.0, for_s=70.0)
    run_plan(Plan((hung,), count=100, size=20_000, per_s=10, exit_s=exit_s, window_bytes=65_536, faults=(outage,)))


def test_repair_request_that_overtakes_the_news_of_a_return_loses_nothing() -> None:
    subscribers = (SubscriberPlan("s1", overflow=Overflow.BLOCK, each_s=0.000684), SubscriberPlan("s0"))
    freeze = FaultPlan(Trouble.FROZEN, "s1", at_s=0.00799, for_s=246.0)
    run_plan(Plan(subscribers, count=36, size=1_000_000, start_s=5.0, faults=(freeze,)), seed=215)


def test_idle_topics_do_not_keep_their_last_events() -> None:
    hung = SubscriberPlan("s0", overflow=Overflow.BLOCK, hang_s=10.0, hang_at=59)
    run_plan(Plan((hung,), count=60, size=200_000, topics=60, per_s=20, window_bytes=65_536))


def test_the_seeds_of_a_soak_reach_the_ends_of_each_range() -> None:
    plans = [draw_plan(World(seed).random("plan")) for seed in range(1000)]
    assert min(plan.size for plan in plans) <= 11
    assert max(plan.size for plan in plans) == 1_000_000
    assert min(plan.topics for plan in plans) == 1
    assert max(plan.topics for plan in plans) > 900
    for trouble in Trouble:
        durations_s = [fault.for_s for plan in plans for fault in plan.faults if fault.trouble is trouble]
        assert min(durations_s) < 0.1
        assert max(durations_s) > 240
    beyond_limits = [plan for plan in plans if plan.count * plan.size > KEPT_WINDOWS * plan.window_bytes]
    assert len(beyond_limits) > 100
    assert any(plan.window_bytes == DEFAULT_WINDOW_BYTES for plan in beyond_limits)
    kinds = {
        (each.style, each.node in plan.publishers, each.queue, each.newest, each.overflow, plan.wait)
        for plan in plans
        for each in plan.subscribers
    }
    # A subscriber has no option, a queue, ``newest``, or any ``Overflow`` but ``FAIL``.
    assert len(kinds) >= 0.95 * len(Style) * 2 * (3 + len(Overflow) - 1) * 2


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(497, id="backlogs of two outages stay within a subscriber's limit"),
        pytest.param(589, id="a publisher's own pause is not blamed on its subscriber"),
        pytest.param(772, id="repairs of many topics share a limit"),
    ],
)
def test_seed_that_needs_a_rare_combination(seed: int) -> None:
    assert_holds(TopicsSubject, seed)
