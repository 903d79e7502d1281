"""Nothing is lost, counted twice or brought back, and all copies agree in the end; the simulation would notice."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from tests.state.protocol.anti_entropy import bugs
from tests.state.protocol.anti_entropy.split import Split, scenario
from tests.subjects.replication import ReplicationSubject
from zmesh.testing import assert_holds
from zmesh.testing.scenario import draw_scenario, run_trial

SEEDS = 20
SETTINGS = replace(ReplicationSubject.settings, settle_s=20.0)


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(3))
def test_all_copies_become_what_was_written(seed: int) -> None:
    assert_holds(ReplicationSubject, seed)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "known"),
    [
        (bugs.sends_before_the_commit, 7),
        (bugs.answers_with_what_is_not_committed, 2),
        (bugs.amends_what_is_being_committed, 2),
        (bugs.forgets_a_failed_commit, 10),
        (bugs.restarts_its_counter_where_it_had_a_copy, 1),
        (bugs.drops_a_copy_at_once, 1),
        (bugs.joins_the_context_with_the_first_page, 0),
        (bugs.joins_the_context_of_the_last_page, 16),
        (bugs.takes_a_page_for_the_whole, 3),
        (bugs.removes_what_the_other_has_never_seen, 0),
        (bugs.takes_in_what_it_has_removed, 3),
        (bugs.says_that_it_has_what_it_has_not_committed, 3),
        (bugs.has_no_cloud, 3),
        (bugs.closes_holes_in_the_cloud, 3),
        (bugs.leaves_earlier_sums, 0),
        (bugs.never_compares, 3),
    ],
)
def test_a_mistake_is_found(
    bug: Callable[[pytest.MonkeyPatch], None], known: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Most with the first seed; the one that is known to find it is tried before all others."""
    bug(monkeypatch)
    for seed in (known, *range(SEEDS)):
        failure = run_trial(draw_scenario(SETTINGS, seed), ReplicationSubject).failure
        if failure:
            break
    assert failure.startswith(("safety violation", "liveness failure")), failure


def test_halves_that_both_wrote_are_the_same_soon_after() -> None:
    outcome = run_trial(scenario(1, nodes=20, cut_s=10.0), Split)
    assert not outcome.is_failure, outcome.failure
    assert outcome.settled_s <= 10.0
