"""``JobBacklog``: the room that a spawner grants itself, from the counters in the store."""

import pytest

import zmesh
from zmesh.functions.jobs.backlog import JobBacklog
from zmesh.functions.jobs.records import JobKeys
from zmesh.state.protocol.kv_store import KIB, KeyValue, Relation

pytestmark = pytest.mark.computes

KEYS = JobKeys("report")


def counters(*counts):
    """Each count is a size class, the jobs that have come in, and those that have gone out."""
    return [
        KeyValue(KEYS.count(direction, size_class), b"", 1, 1, version, 0)
        for size_class, *versions in counts
        for direction, version in zip(("in", "out"), versions, strict=True)
        if version
    ]


def test_nothing_is_granted_before_the_counters_are_read():
    backlog = JobBacklog("report", KEYS, 64 * KIB)
    condition = backlog.has_room(10)
    assert (backlog.has_grants, backlog.is_half_full) == (False, False)
    assert (condition.key, condition.relation, condition.operand) == (KEYS.count("in", 10), Relation.LESS, 0)


@pytest.mark.parametrize(("ended", "used_mib"), [(0, 34), (1, 17), (2, 0)])
def test_a_large_job_that_an_earlier_version_has_ended_frees_its_space(ended, used_mib):
    backlog = JobBacklog("report", KEYS, 100 * KIB * KIB)
    backlog.update(counters((20, 2, ended), (36, 2, 0)))
    assert backlog.free_bytes == (100 - used_mib) * KIB * KIB


def test_each_unfinished_job_takes_the_size_of_its_class():
    backlog = JobBacklog("report", KEYS, 4096 * KIB)
    spawned, unfinished = backlog.update(counters((10, 7, 2), (12, 3, 0), (20, 9, 8), (42, 5, 0), (9, 5, 0)))
    assert (spawned[10], spawned[11], spawned[20], unfinished) == (7, 0, 9, 9)
    assert backlog.free_bytes == (4096 - 5 - 3 * 4 - 1024) * KIB


@pytest.mark.parametrize(("free", "granted"), [(1, 1), (31, 1), (32, 2), (255, 15), (256, 16)])
def test_a_grant_is_a_sixteenth_of_what_fits_and_at_least_one_job(free, granted):
    backlog = JobBacklog("report", KEYS, (3 + free) * 2 * KIB)
    backlog.grant(11, counters((11, 100, 97)))
    assert backlog.has_grants
    assert (backlog.has_room(11).operand, backlog.has_room(10).operand) == (100 + granted, 0)


@pytest.mark.parametrize("unfinished", [7, 8, 30])
def test_a_job_that_does_not_fit_is_refused(unfinished):
    backlog = JobBacklog("report", KEYS, 8 * KIB)
    with pytest.raises(zmesh.BacklogFull, match=rf"report is full \({unfinished} unfinished jobs, limit 8,192 bytes"):
        backlog.grant(11, counters((10, unfinished, 0)))


@pytest.mark.parametrize(("unfinished", "is_half_full"), [(0, False), (9, False), (10, True), (11, True), (20, True)])
def test_half_full_begins_at_exactly_half(unfinished, is_half_full):
    backlog = JobBacklog("report", KEYS, 20 * KIB)
    backlog.update(counters((10, unfinished, 0)))
    assert backlog.is_half_full == is_half_full


def test_job_that_can_never_fit_is_not_told_to_try_again():
    backlog = JobBacklog("report", KEYS, 8 * KIB)
    backlog.grant(13, [])
    with pytest.raises(zmesh.BacklogFull, match=r"16,384 bytes.*only 8,192.*less data, or raise store_limit_bytes"):
        backlog.grant(14, [])
