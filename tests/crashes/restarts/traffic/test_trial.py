"""Some seeds of the restart test with traffic. A failure prints the steps that led to it."""

import itertools

import pytest

from tests.crashes.__main__ import parse
from tests.crashes.restarts import command
from tests.crashes.restarts.traffic.plan import EXITS, Kind, Stop, draw_plan
from tests.crashes.restarts.traffic.small_plan import draw_small_plan
from tests.crashes.restarts.traffic.trial import record_history, run_traffic
from zmesh.coordinator.leave_notices import LeaveNotices

pytestmark = pytest.mark.computes

# CI runs the first seed, which has two machines and every kind of message.
SEEDS = (2, 3, 11, 20, 26, 43, 87, 116)
# Only small plans have these kinds.
LARGE_KINDS = set(Kind) - {Kind.PINNED_WORK, Kind.RESULT}
SMALL_SEEDS_PER_TEST = 8


@pytest.mark.sweep
@pytest.mark.parametrize("seed", SEEDS)
def test_graceful_stops_under_traffic_lose_nothing_and_log_nothing(seed):
    assert run_traffic(draw_plan(seed)) == []


@pytest.mark.sweep
@pytest.mark.parametrize("first", range(1, 80, SMALL_SEEDS_PER_TEST))
def test_a_busy_worker_is_replaced_by_the_rules_of_a_stop(first):
    for seed in range(first, first + SMALL_SEEDS_PER_TEST):
        assert run_traffic(draw_small_plan(seed)) == [], f"small seed {seed}"


def test_an_exit_waits_for_a_cut_off_member_of_a_queue_group_that_has_a_local_one_too():
    assert run_traffic(draw_small_plan(356)) == []


def test_small_plans_combine_each_stop_with_each_kind_of_worker_and_replacement():
    combinations = set()
    for seed in range(1, 501):
        for step in draw_small_plan(seed).steps:
            (old,) = step.delays_s
            worker = old.worker
            features = {
                "loop": worker.is_loop,
                "backlog": worker.concurrency == 1,
                "quick handler": worker.handler_s < 0.1,
                "handler beyond the grace period": worker.handler_s > old.grace_period_s,
                "background task": old.background is not None,
                "cut": step.cut is not None,
                "early replacement": step.replacement.after_s < -1,
                "late replacement": step.replacement.after_s > 5,
                "same machine": step.replacement.program.machine == old.machine,
            }
            combinations |= {(step.stop, feature, applies) for feature, applies in features.items()}
    assert combinations == set(itertools.product(Stop, features, (False, True)))


def test_the_seeds_cover_every_feature():
    plans = [draw_plan(seed) for seed in SEEDS]
    steps = [step for plan in plans for step in plan.steps]
    assert set(plans[0].load.kinds) == LARGE_KINDS
    assert {step.stop for step in steps} == set(EXITS)
    assert any(plan.guest for plan in plans)
    assert any(program.is_client for step in steps for program in step.delays_s)
    assert any(step.cut for step in steps)
    assert any(step.backlog for step in steps)


@pytest.mark.slow
def test_a_seed_handles_every_kind_of_message_and_repeats_exactly():
    def outcomes():
        history = record_history(draw_plan(SEEDS[0]))
        return [(each.kind, each.accepted_at, delivery.at) for each in history.messages for delivery in each.deliveries]

    first = outcomes()
    assert {kind for kind, _, _ in first} == LARGE_KINDS
    assert outcomes() == first


@pytest.mark.slow
@pytest.mark.ablation
def test_the_trial_notices_nodes_that_leave_without_notice(monkeypatch):
    monkeypatch.setattr(LeaveNotices, "send", lambda _self: None)
    violations = run_traffic(draw_plan(SEEDS[0]))
    assert Kind.READY in {each.feature for each in violations if each.kind == "is lost"}


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ([], "add --simulated"),
        (["--simulated", "--kills"], "do not apply"),
        (["--simulated", "--small", "--machines", "2"], "does not apply"),
    ],
)
def test_options_without_effect_are_refused(options, reason):
    with pytest.raises(SystemExit, match=reason):
        command.run(parse(["restarts", "--traffic", *options]))
