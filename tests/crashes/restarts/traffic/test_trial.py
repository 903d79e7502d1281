"""Some seeds of the restart test with traffic. A failure prints the steps that led to it."""

import pytest

from tests.crashes.__main__ import parse
from tests.crashes.restarts import command
from tests.crashes.restarts.traffic.plan import Kind, Stop, draw_plan
from tests.crashes.restarts.traffic.trial import record_history, run_traffic
from zmesh.coordinator.leave_notices import LeaveNotices

pytestmark = pytest.mark.computes

# CI runs the first seed, which has two machines and every kind of message.
SEEDS = (2, 3, 11, 20, 26, 43, 87, 116)


@pytest.mark.sweep
@pytest.mark.parametrize("seed", SEEDS)
def test_graceful_stops_under_traffic_lose_nothing_and_log_nothing(seed):
    assert run_traffic(draw_plan(seed)) == []


def test_the_seeds_cover_every_feature():
    plans = [draw_plan(seed) for seed in SEEDS]
    steps = [step for plan in plans for step in plan.steps]
    assert set(plans[0].load.kinds) == set(Kind)
    assert {step.stop for step in steps} == set(Stop)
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
    assert {kind for kind, _, _ in first} == set(Kind)
    assert outcomes() == first


@pytest.mark.slow
@pytest.mark.ablation
def test_the_trial_notices_nodes_that_leave_without_notice(monkeypatch):
    monkeypatch.setattr(LeaveNotices, "send", lambda _self: None)
    violations = run_traffic(draw_plan(SEEDS[0]))
    assert {each.feature for each in violations if each.kind == "is lost"} >= {Kind.READY, Kind.WORK}


@pytest.mark.parametrize(("options", "reason"), [([], "add --simulated"), (["--simulated", "--kills"], "do not apply")])
def test_options_without_effect_are_refused(options, reason):
    with pytest.raises(SystemExit, match=reason):
        command.run(parse(["restarts", "--traffic", *options]))
