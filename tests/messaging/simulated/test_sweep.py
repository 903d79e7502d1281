"""The first seeds of the subject ``mailboxes``. ``make soak SUBJECTS=mailboxes`` runs 1,000."""

from __future__ import annotations

import itertools

import pytest

from tests.subjects.mailbox_plans import ADDRESSED, UNREAD_BYTES, Stop, Style, draw_plan
from tests.subjects.mailboxes import MailboxesSubject
from tests.subjects.topic_plans import Trouble
from zmesh import MessagePriority, Overflow
from zmesh.testing import World, assert_holds

SEEDS_PER_TEST = 40


@pytest.mark.sweep
@pytest.mark.parametrize("first", range(0, 400, SEEDS_PER_TEST))
def test_busy_receivers_keep_the_promises_of_ttl_priority_and_overflow(first: int) -> None:
    for seed in range(first, first + SEEDS_PER_TEST):
        assert_holds(MailboxesSubject, seed)


@pytest.mark.parametrize("seed", [1316, 5731], ids=["a clock is set back by 31 ms", "a call delays a local message"])
def test_seeds_that_have_failed_pass(seed: int) -> None:
    assert_holds(MailboxesSubject, seed)


def test_the_seeds_of_a_soak_reach_the_ends_of_each_range() -> None:
    plans = [draw_plan(World(seed).random("plan")) for seed in range(2000)]
    flows = [flow for plan in plans for flow in plan.flows]
    ranges = [
        ([flow.size for flow in flows], 11, 400_000),
        ([flow.ttl_ms for flow in flows if flow.ttl_ms], 55, 25_000),
        ([flow.burst / flow.interval_s for flow in flows], 1, 500),
        ([plan.call_s for plan in plans if plan.call_s], 0.025, 1.8),
        ([plan.link_bytes_per_s for plan in plans if plan.link_bytes_per_s], 150_000, 100_000_000),
        ([clock.offset_s for plan in plans for clock in plan.clocks], -36_000, 36_000),
        ([plan.result_size * plan.flows[0].count / UNREAD_BYTES for plan in plans if plan.result_size], 0.1, 2),
    ]
    for trouble in Trouble:
        ranges.append(([fault.for_s for plan in plans for fault in plan.faults if fault.trouble is trouble], 0.1, 90))
    for values, low, high in ranges:
        assert min(values) <= low
        assert max(values) >= high
    combinations = {(plan.style, plan.overflow, flow.kind) for plan in plans for flow in plan.flows}
    assert combinations >= set(itertools.product(Style, Overflow, ADDRESSED))
    assert {(flow.kind, flow.priority) for flow in flows} >= set(itertools.product(ADDRESSED, MessagePriority))
    assert {(plan.style, plan.stop.how) for plan in plans if plan.stop} == set(itertools.product(Style, Stop))
