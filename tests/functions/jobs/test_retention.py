"""Which finished jobs are removed."""

import asyncio

import msgspec
import pytest
from msgspec.structs import replace

import zmesh
from tests.functions.jobs.test_store import KEYS, Stored
from tests.support.jobs import KIB, serving, until
from tests.support.meshes import simulated
from zmesh import JobState
from zmesh.functions.jobs.records import EndedJob, JobRecord
from zmesh.functions.jobs.retention import expired_jobs
from zmesh.node.network import node_of
from zmesh.state.protocol.kv_store import KeyValue, Put


def done(size=1):
    return EndedJob("job", size, has_data=False, is_done=True)


def failed(size=1):
    return EndedJob("job", size, has_data=True, is_done=False)


def expired(jobs, *, limit_bytes=100, oldest=0):
    """The positions of the jobs that are removed. The oldest job comes first."""
    entries = [KeyValue(f"{at:06}", msgspec.msgpack.encode(job), 1, 1, 1, 0) for at, job in enumerate(jobs)]
    return [int(entry.key) for entry, _ in expired_jobs(entries, f"{oldest:06}", limit_bytes)]


def test_ten_thousand_successful_jobs_are_kept_and_as_many_others():
    assert expired([failed()] * 10_000 + [done()] * 10_000, limit_bytes=20_000) == []
    assert expired([failed()] * 10_001 + [done()] * 10_002, limit_bytes=10**6) == [0, 10_001, 10_002]


@pytest.mark.parametrize(
    ("jobs", "positions"),
    [
        ([done(25)] * 5, [0]),
        ([failed(25)] * 5, [0]),
        ([failed(25)] + [done(25)] * 5, [1, 2]),
        ([done(25)] + [failed(25)] * 5, [1, 2]),
        ([failed(25)] * 4 + [done(25)] * 4, [0, 1, 4, 5]),
        ([done(1), done(500)], [0]),
    ],
)
def test_each_kind_uses_the_bytes_that_the_other_leaves_and_at_least_half(jobs, positions):
    assert expired(jobs) == positions


def test_an_entry_of_an_earlier_version_counts_as_failed_if_its_data_is_left():
    assert expired([("job", 25, True)] + [("job", 25, False)] * 4) == [1]


def test_old_half_deleted_and_malformed_entries_are_removed():
    assert expired([failed(), done(), done(), EndedJob("", 0, True), "nonsense"], oldest=2) == [0, 1, 3, 4]


@pytest.mark.computes
@simulated
async def test_a_failed_job_is_not_removed_by_those_that_succeed(mesh):
    @zmesh.function(durable=True)
    async def fetch(size: int) -> bytes:
        return bytes(size)

    node = await serving(mesh, fetch, durable_limit_bytes=4 * 256 * KIB)
    job = await node.remote(fetch).spawn(-1)
    await until(job, JobState.FAILED)
    for _ in range(12):
        await (await node.remote(fetch).spawn(48 * KIB)).result()
    await asyncio.sleep(1.0)
    assert [status.state for status in await node.jobs.list()] == ["done"] * 5 + ["failed"]
    assert await job.arguments_json() == b'{"size":-1}'


@pytest.mark.computes
@simulated
async def test_a_worker_removes_the_jobs_that_ended_a_week_ago_with_all_their_keys(mesh):
    @zmesh.function(durable=True, name="f")
    async def nothing() -> None: ...

    stored = Stored(await mesh.node("desk"))
    week_ago_ms = node_of(stored.node).plane.runtime.wall_ms() - 7 * 24 * 3600 * 1000
    for number in range(60):
        ended_ms = week_ago_ms + (-60_000 if number else 60_000)
        record = JobRecord(uid=f"{number:032x}", size_class=10, state=JobState.CANCELLED, changed_ms=ended_ms)
        writes = KEYS.end_writes(str(number), record, 0, has_data=True, cleanup=replace(record, worker="gone 1 1"))
        await stored.write(*writes, Put(KEYS.data(record) + "left", b""), Put(KEYS.timeline + record.uid, b""))
    await stored.node.serve(nothing)
    await asyncio.sleep(5.0)
    for prefix in KEYS.status, KEYS.ended, KEYS.timeline, "~job/f/data/":
        entries, _ = await stored.strong.items(prefix, 5.0)
        assert len(entries) == 1
    assert await stored.ids() == ["0"]
