"""Seeds of the checker of authorization. ``python -m tests.security.authorization --seed N`` shows the steps of one."""

import pytest

from tests.security.authorization.__main__ import main
from tests.security.authorization.plan import Apply, Kind, Replace, Revoke, Stop, draw_plan
from tests.security.authorization.trial import record_history
from zmesh.security.policy.enforcer import AccessControl

BLOCK = 10
# CI runs the seeds below this one, as tests/runner/standard.toml says.
CI_END = 31


@pytest.mark.slow
@pytest.mark.parametrize("first", range(1, 200, BLOCK))
def test_messages_keep_their_addresses_and_rights(first):
    assert main(["--seed", str(first), "--seeds", str(BLOCK)]) == 0


def test_a_new_policy_refuses_the_waiting_messages_of_a_node_that_is_not_listed_yet():
    assert main(["--seed", "3017"]) == 0


def test_messages_for_an_id_are_reported_although_other_work_waits_before_them():
    assert main(["--seed", "3277"]) == 0


def test_an_event_returns_to_a_slow_member_if_its_substitute_is_forbidden_or_dies():
    assert main(["--seed", "3326"]) == 0


def test_a_subscriber_that_is_allowed_again_catches_up_with_a_publisher_that_started_meanwhile():
    assert main(["--seed", "3121"]) == 0


@pytest.mark.ablation
def test_a_role_that_allows_everything_without_a_policy_is_found(monkeypatch, capsys):
    monkeypatch.setattr(AccessControl, "allows_roles", lambda *_: True)
    assert main(["--seed", "3"]) == 1
    assert "a role has other rights than the policy grants" in capsys.readouterr().out


def test_the_seeds_of_ci_cover_every_feature():
    plans = [draw_plan(seed) for seed in range(1, CI_END)]
    steps = [step for plan in plans for step in plan.steps]
    changes = [step for step in steps if isinstance(step, Apply)]
    assert {kind for plan in plans for kind in plan.kinds} == set(Kind)
    assert {step.stop for step in steps if isinstance(step, Replace)} == set(Stop)
    assert any(isinstance(step, Revoke) for step in steps)
    assert any(plan.ephemeral for plan in plans)
    assert any(step.is_dry_run for step in changes)
    assert any(step.cut_off for step in changes)
    assert any(step.policy is None for step in changes)


@pytest.mark.slow
def test_a_seed_handles_and_refuses_messages_and_repeats_exactly():
    def outcomes():
        messages = record_history(draw_plan(3)).messages
        return [(type(each.error).__name__, [delivery.at for delivery in each.deliveries]) for each in messages]

    first = outcomes()
    assert any(handled_at for _, handled_at in first)
    assert any(error == "Refused" for error, _ in first)
    assert outcomes() == first


@pytest.mark.slow
@pytest.mark.ablation
def test_a_failure_says_how_to_repeat_it(monkeypatch, capsys):
    monkeypatch.setattr(AccessControl, "audit_refusal", lambda *_: None)
    assert main(["--seed", "3"]) == 1
    output = capsys.readouterr().out
    assert "a refusal is missing from the audit log" in output
    assert "repeat it with: python -m tests.security.authorization --seed 3" in output


def test_request_for_an_agent_of_a_former_process_is_not_refused():
    assert main(["--seed", "3383"]) == 0


def test_a_durable_event_reaches_a_subscriber_that_a_policy_has_just_allowed_again():
    assert main(["--seed", "46"]) == 0
