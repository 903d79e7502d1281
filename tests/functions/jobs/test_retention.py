"""Which finished jobs are removed."""

import asyncio
import random

import msgspec
import pytest
from msgspec.structs import replace

import zmesh
from tests.functions.jobs.test_store import KEYS, Stored
from tests.support.jobs import KIB, serving, until
from tests.support.meshes import simulated
from zmesh import JobState
from zmesh.functions.jobs.ended_list import expired_jobs
from zmesh.functions.jobs.records import EndedJob, JobKeys, JobRecord
from zmesh.functions.jobs.retention import JobRetention, reclaim
from zmesh.functions.jobs.retry import MAX_TXN_OPERATIONS, slices
from zmesh.node.network import node_of
from zmesh.state.budget import StoreUsage
from zmesh.state.protocol.kv_store import KeyValue, Put, Range


def done(size=1):
    return EndedJob("job", size, has_data=False, is_done=True)


def failed(size=1):
    return EndedJob("job", size, has_data=True, is_done=False)


def expired(jobs, *, limit_bytes=100, oldest=0):
    """The positions of the jobs that are removed. The oldest job comes first."""
    entries = [KeyValue(f"{at:06}", msgspec.msgpack.encode(job), 1, 1, 1, 0) for at, job in enumerate(jobs)]
    return [int(entry.key) for entry, _ in expired_jobs(entries, f"{oldest:06}", limit_bytes)]


def test_any_number_of_jobs_is_kept_within_the_size_limit():
    assert expired([failed()] * 11_000 + [done()] * 11_000, limit_bytes=22_000) == []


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


# -- long lists --------------------------------------------------------------------------------------------------------

WEEK_MS = 7 * 24 * 3600 * 1000


class LongList:
    """A function's list of finished jobs, without the jobs' other keys. It counts the entries that are read."""

    def __init__(self, node, function="f"):
        self.stored = Stored(node)
        self.strong = self.stored.strong
        self.runtime = node_of(node).plane.runtime
        self.keys = JobKeys(function)
        self.retention = JobRetention(function, self, self.keys, self.runtime)
        self.records = []
        self.entries_read = 0

    def __getattr__(self, name):
        return getattr(self.strong, name)

    async def read(self, reads, timeout_s):
        done = await self.strong.read(reads, timeout_s)
        for read, page in zip(reads, done.answers, strict=True):
            if isinstance(read, Range) and read.prefix == self.keys.ended:
                self.entries_read += len(page.items)
        return done

    async def items(self, prefix, timeout_s, **options):
        assert prefix != self.keys.ended
        return await self.strong.items(prefix, timeout_s, **options)

    async def add(self, jobs, age_ms=0):
        now_ms = self.runtime.wall_ms()
        writes = []
        for job in jobs:
            record = JobRecord(uid=f"{len(self.records):032x}", size_class=10, changed_ms=now_ms - age_ms)
            self.records.append(record)
            writes.append(Put(self.keys.end_key(record), msgspec.msgpack.encode(replace(job, job_id=record.uid))))
        await asyncio.gather(*(self.stored.write(*batch) for batch in slices(writes, MAX_TXN_OPERATIONS)))

    async def retry(self, records):
        await asyncio.gather(*(self.stored.write(*self.keys.retry_writes(each.uid, each)) for each in records))

    async def listed(self):
        entries, _ = await self.strong.items(self.keys.ended, 5.0)
        return entries

    async def prune(self):
        """Returns how many entries the pruning has read."""
        self.entries_read = 0
        self.retention.prune_soon()
        await asyncio.sleep(5.0)
        return self.entries_read


@pytest.mark.computes
@pytest.mark.slow
@simulated
async def test_the_cost_of_pruning_does_not_grow_with_the_number_of_finished_jobs(mesh):
    costs = []
    for count in 5000, 15_000:
        ended = LongList(await mesh.node(f"desk-{count}", durable_limit_bytes=4 * count * KIB), f"f{count}")
        await ended.add([done(KIB)] * count)
        await ended.prune()
        await ended.add([done(KIB)] * 500)
        costs.append(await ended.prune())
        assert len(await ended.listed()) == count
    assert costs[1] <= costs[0] < 10_000


@pytest.mark.computes
@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(4))
@simulated
async def test_pruning_by_segments_deletes_what_a_complete_listing_would(mesh, seed):
    chance = random.Random(seed)
    limit_bytes = 2500 * KIB
    ended = LongList(await mesh.node("desk", durable_limit_bytes=4 * limit_bytes))
    for age_ms in WEEK_MS - 8000, 0, 0, 0:
        failed_share = chance.choice([0.01, 0.5, 0.9])
        kinds = [failed if chance.random() < failed_share else done for _ in range(chance.randrange(1100, 1600))]
        await ended.add([kind(chance.randrange(KIB // 2, 2 * KIB)) for kind in kinds], age_ms)
        await ended.retry(chance.sample(ended.records, 100))
        entries = await ended.listed()
        age_cutoff_key = f"{KEYS.ended}{ended.runtime.wall_ms() - WEEK_MS:015d}"
        expected = {entry.key for entry, _ in expired_jobs(entries, age_cutoff_key, limit_bytes)}
        await ended.prune()
        assert {entry.key for entry in entries} - {entry.key for entry in await ended.listed()} == expected
        assert (await ended.strong.items(KEYS.retried, 5.0))[0] == []


class FullBudget:
    usage = StoreUsage(used_bytes=10_000 * KIB, limit_bytes=10_000 * KIB)

    def __init__(self, guaranteed_bytes):
        self.guaranteed_retention_bytes = guaranteed_bytes


@pytest.mark.computes
@pytest.mark.parametrize(
    ("guaranteed_kib", "sizes", "kept"),
    [
        (0, [40, 40], [10, 40]),
        (3000, [50, 50], [30, 40]),
        (3000, [30, 30, 30], [15, 15, 30]),  # The shares alone would keep the store full.
    ],
)
@simulated
async def test_a_full_store_deletes_the_oldest_jobs_beyond_the_share_of_each_function(
    mesh, guaranteed_kib, sizes, kept
):
    node = await mesh.node("desk")
    lists = [LongList(node, f"f{number}") for number in range(len(sizes))]
    for number, (ended, count) in enumerate(zip(lists, sizes, strict=True)):
        await ended.add([done(100 * KIB)] * count, age_ms=3_600_000 - 1000 * number)
    await reclaim([ended.retention for ended in lists], FullBudget(guaranteed_kib * KIB))
    assert [len(await ended.listed()) for ended in lists] == kept
