"""The first seeds of the subject ``work-queue``. ``make soak SUBJECTS=work-queue`` runs 1,000."""

import pytest

from tests.subjects.work_queue import WorkQueueSubject
from zmesh.testing import assert_holds

SEEDS_PER_TEST = 6


@pytest.mark.sweep
@pytest.mark.parametrize("first", range(0, 60, SEEDS_PER_TEST))
def test_work_is_done_while_workers_come_and_go(first):
    for seed in range(first, first + SEEDS_PER_TEST):
        assert_holds(WorkQueueSubject, seed)


def test_routing_key_runs_once_at_a_time_after_a_takeover():
    assert_holds(WorkQueueSubject, 205)
