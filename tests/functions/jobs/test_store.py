"""What callers read from stored records and write to them. The tests store the records, so no worker is needed."""

import asyncio

import pytest
from msgspec.structs import replace

import zmesh
from tests.support.meshes import simulated
from zmesh import JobState
from zmesh.functions.jobs.records import JobKeys, JobRecord, encode_registration, read_record
from zmesh.functions.jobs.store import NEEDS_LATER_WORKER
from zmesh.node.network import node_of
from zmesh.state.protocol.kv_store import Delete, Put, Txn

pytestmark = pytest.mark.computes
KEYS = JobKeys("f")
BLOCKED = {"is_blocked": True, "format": 5, "declined_by": ("w 1 1",), "obstacle": "it differs"}
UNDECODABLE = {"declined_by": ("w 1 1",), "obstacle": "cannot decode"}
FAR_MS = 10**14


class Stored:
    """The keys of the function ``f``."""

    def __init__(self, node):
        self.node = node
        self.strong = node_of(node).state_host.strong.client

    async def write(self, *writes):
        await self.strong.transact(Txn((), (Put(KEYS.directory_entry, b""), *writes)), 5.0)

    async def add(self, job_id, state=JobState.QUEUED, **fields):
        record = JobRecord(uid=job_id.encode().hex().rjust(32, "0"), size_class=10, state=state, **fields)
        put_open, put_status = KEYS.open_writes(job_id, record)
        await (self.write(put_status) if record.has_ended else self.write(put_open, put_status))
        return self.node.jobs.get("f", job_id)

    async def set_workers(self, *values):
        writes = [Put(f"{KEYS.worker}w 1 {number}", value) for number, value in enumerate(values)]
        await self.write(*writes, *(Delete(f"{KEYS.worker}w 1 {number}") for number in range(len(values), 2)))

    async def record(self, key):
        entry = await self.strong.value(key, 5.0)
        return entry and read_record(entry.value)

    async def counts(self):
        await asyncio.sleep(0.1)
        (counts,) = await self.node.jobs.counts()
        return replace(counts, queue_limit_bytes=0)

    async def ids(self, **query):
        await asyncio.sleep(0.1)
        return [status.id for status in await self.node.jobs.list(**query)]


async def stored_jobs(mesh):
    """Jobs in every state, named after it."""
    stored = Stored(await mesh.node("desk"))
    await stored.add("done", JobState.DONE, format=5)
    await stored.add("failed", JobState.FAILED)
    await stored.add("cancelled", JobState.CANCELLED)
    await stored.add("blocked", created_ms=1, **BLOCKED)
    await stored.add("running", JobState.RUNNING, created_ms=2)
    await stored.add("queued", created_ms=3)
    await stored.add("backoff", created_ms=4, wakes_ms=FAR_MS)
    await stored.add("asking", JobState.ASKING, format=5)
    return stored


async def obstacles(stored):
    await asyncio.sleep(0.1)
    return {status.id: status.obstacle[:13] for status in await stored.node.jobs.list() if status.obstacle}


@simulated
async def test_without_a_worker_running_jobs_count_as_queued_and_all_that_are_due_are_stuck(mesh):
    stored = await stored_jobs(mesh)
    counts = await stored.counts()
    ended = {"done": 1, "failed": 1, "cancelled": 1}
    expected = zmesh.JobCounts(
        function="f", queued=3, asking=1, blocked=1, stuck=4, delayed=1, oldest_queued_ms=2, **ended
    )
    assert replace(counts, obstacle="") == expected
    assert counts.obstacle.startswith("no worker is accepting")
    by_state = {state.value: await stored.ids(state=state) for state in JobState}
    assert by_state == {name: [name] for name in by_state} | {"queued": ["backoff", "queued", "running"], "running": []}
    waiting = dict.fromkeys(["running", "queued", "backoff", "asking"], "no worker is ")
    assert await obstacles(stored) == waiting | {"blocked": "it differs"}


@simulated
async def test_an_obstacle_of_the_workers_applies_only_to_the_jobs_that_it_holds_up(mesh):
    stored = await stored_jobs(mesh)

    async def seen_with(*workers):
        await stored.set_workers(*workers)
        counts = await stored.counts()
        by_job = await obstacles(stored)
        assert by_job.pop("blocked") == "it differs"
        assert (counts.workers, counts.queued, counts.running, counts.oldest_queued_ms) == (len(workers), 2, 1, 3)
        return counts.obstacle, counts.stuck, by_job

    healthy = ("job 'blocked' is blocked: it differs", 1, {})
    assert await seen_with(encode_registration("")) == healthy
    assert await seen_with(encode_registration("stalled"), encode_registration("")) == healthy
    assert await seen_with(encode_registration("stalled"), b"") == healthy
    assert await seen_with(encode_registration("stalled")) == ("stalled", 2, {"queued": "stalled"})
    assert await seen_with(b"") == (NEEDS_LATER_WORKER, 2, {"asking": NEEDS_LATER_WORKER[:13]})
    by_state = {state.value: await stored.ids(state=state) for state in JobState}
    assert by_state == {name: [name] for name in by_state} | {"queued": ["backoff", "queued"]}


@simulated
async def test_a_watch_shows_a_stall_that_begins_and_ends_while_the_job_is_unchanged(mesh):
    stored = Stored(await mesh.node("desk"))
    await stored.set_workers(encode_registration(""))
    statuses = (await stored.add("one")).watch()
    assert (await anext(statuses)).obstacle == ""
    for reason in "stalled", "":
        await stored.set_workers(encode_registration(reason))
        assert (await asyncio.wait_for(anext(statuses), 2.5)).obstacle == reason
    await statuses.aclose()


@simulated
async def test_a_stall_or_a_missing_worker_is_no_obstacle_when_nothing_waits(mesh):
    stored = Stored(await mesh.node("desk"))
    await stored.add("done", JobState.DONE)
    assert await stored.counts() == zmesh.JobCounts(function="f", done=1)
    await stored.add("running", JobState.RUNNING)
    for worker in encode_registration("stalled"), b"":
        await stored.set_workers(worker)
        assert await stored.counts() == zmesh.JobCounts(function="f", done=1, running=1, workers=1)


@simulated
async def test_lists_are_filtered_and_paged_newest_first_and_follow_changes(mesh):
    stored = Stored(await mesh.node("desk"))
    await stored.set_workers(encode_registration(""))
    for number in range(20):
        state = JobState.FAILED if number in (2, 9, 15) else JobState.DONE
        await stored.add(str(number), state, owner="ann" if number in (3, 9) else "")
    await stored.write(Put(KEYS.status + "malformed", b"f\xc1owner"))
    await stored.add("2", JobState.FAILED, text="changed")
    first, second = await stored.node.jobs.list(limit=2)
    assert (first.id, second.id) == ("19", "18")
    assert await stored.ids(before=second.cursor, limit=1) == ["17"]
    assert await stored.ids(state=JobState.FAILED) == ["15", "9", "2"]
    assert await stored.ids(owner="ann") == ["9", "3"]
    assert await stored.ids(owner="ann", state=JobState.DONE) == ["3"]
    assert (len(await stored.ids(owner="")), await stored.ids(owner="bob")) == (18, [])

    await stored.write(Delete(KEYS.status + "9"))
    await stored.add("15", JobState.DONE)
    assert (await stored.ids(state=JobState.FAILED), await stored.ids(owner="ann")) == (["2"], ["3"])
    await asyncio.sleep(301.0)  # the copy is dropped, and loaded again
    await stored.add("20", JobState.FAILED)
    assert await stored.ids(state=JobState.FAILED, limit=10_000) == ["20", "2"]


@pytest.mark.parametrize(
    "query", [{"limit": 0}, {"limit": -1}, {"limit": 10_001}, {"limit": True}, {"before": "x"}, {"state": "late"}]
)
@simulated
async def test_an_invalid_query_is_refused(mesh, query):
    with pytest.raises(zmesh.UsageError):
        await (await mesh.node("desk")).jobs.list(**query)


@simulated
async def test_a_retry_resets_the_counts_of_failures_and_starts_a_new_generation(mesh):
    stored = Stored(await mesh.node("desk"))
    history = {"crashes": 3, "failures": 2, "earlier_retries": 4, "is_cancelled_with_parent": True, "starts": 7}
    for state in JobState.FAILED, JobState.CANCELLED:
        job = await stored.add(state.value, state, error_type="Oops", details=b"", declined_by=("w",), **history)
        await job.retry()
        record = await stored.record(KEYS.open + job.id)
        assert replace(record, changed_ms=0) == JobRecord(uid=record.uid, size_class=10, earlier_retries=7, starts=7)
        assert record.changed_ms > 0


@simulated
async def test_only_some_states_can_be_retried_unblocked_or_answered(mesh):
    stored = await stored_jobs(mesh)
    for job_id in "done", "running", "queued", "asking":
        job = stored.node.jobs.get("f", job_id)
        for change in job.retry, job.unblock:
            with pytest.raises(zmesh.WrongJobState):
                await change()
    for job_id in "done", "failed", "cancelled", "blocked", "running", "queued":
        with pytest.raises(zmesh.WrongJobState):
            await stored.node.jobs.get("f", job_id).answer(True)
    await stored.node.jobs.get("f", "asking").answer(True)


@simulated
async def test_a_declined_job_is_offered_to_all_workers_again(mesh):
    stored = Stored(await mesh.node("desk"))
    await (await stored.add("undecodable", **UNDECODABLE)).retry()
    await (await stored.add("retried", **BLOCKED)).retry()
    await (await stored.add("unblocked", **BLOCKED)).unblock()
    for job_id, fields in ("undecodable", {}), ("retried", {"format": 5}), ("unblocked", {"format": 5}):
        record = await stored.record(KEYS.open + job_id)
        expected = JobRecord(uid=record.uid, size_class=10, is_unblocked=job_id == "unblocked", **fields)
        assert replace(record, changed_ms=0) == expected


@simulated
async def test_a_cancelled_job_stays_in_the_queue_only_if_its_function_was_interrupted(mesh):
    stored = Stored(await mesh.node("desk"))
    cases = {
        "running": ({"starts": 1, "worker": "w 1 1"}, True),
        "moving": ({"starts": 1}, True),
        "moving again": ({"starts": 2}, True),
        "new": ({}, False),
        "backoff": ({"starts": 1, "wakes_ms": FAR_MS}, False),
        "blocked": ({"starts": 1, **BLOCKED}, False),
        "format 4": ({"starts": 1, "worker": "w 1 1", "worker_format": 0}, False),
        "format 6": ({"starts": 1, "worker_format": 6}, True),
    }
    for job_id, (fields, cleans_up) in cases.items():
        job = await stored.add(job_id, **({"worker_format": 5} | fields))
        assert await job.cancel()
        status = await stored.record(KEYS.status + job_id)
        assert (status.state, status.worker, status.is_cancelled_with_parent) == (JobState.CANCELLED, "", False)
        cleanup = replace(status, worker=fields.get("worker", "")) if cleans_up else None
        assert await stored.record(KEYS.open + job_id) == cleanup


@simulated
async def test_of_several_changes_at_once_only_one_applies(mesh):
    stored = Stored(await mesh.node("desk"))
    job = await stored.add("one", **BLOCKED)
    outcomes = await asyncio.gather(job.unblock(), job.unblock(), return_exceptions=True)
    assert [type(each) for each in outcomes] == [type(None), zmesh.WrongJobState]
    assert await asyncio.gather(job.cancel(), job.cancel()) == [True, False]
    outcomes = await asyncio.gather(job.retry(), job.retry(), return_exceptions=True)
    assert [type(each) for each in outcomes] == [type(None), zmesh.WrongJobState]

    await stored.write(Delete(KEYS.open + "one"))
    with pytest.raises(zmesh.WrongJobState, match="missing from the job queue"):
        await job.cancel()


@simulated
async def test_a_timeout_says_what_the_job_is_doing(mesh):
    stored = Stored(await mesh.node("desk"))
    await stored.set_workers(encode_registration(""))
    jobs = {
        "it is running": await stored.add("running", JobState.RUNNING),
        "it is waiting for input: 'Why'": await stored.add("asking", JobState.ASKING, question="Why"),
        "it differs": await stored.add("blocked", **BLOCKED),
    }
    for reason, job in jobs.items():
        began = mesh.now
        with pytest.raises(zmesh.RequestTimeout, match=f"within 3 s: {reason}$"):
            await job.result(3.0)
        assert mesh.now - began == pytest.approx(3.0, abs=0.1)
    with pytest.raises(zmesh.UnknownJob, match="has just expired"):
        await (await stored.add("done", JobState.DONE)).result()


@simulated
async def test_an_owner_and_tags_are_limited_and_count_towards_the_size(mesh):
    stored = Stored(await mesh.node("desk"))
    await stored.write()
    jobs = stored.node.jobs
    for labels in {"owner": "x" * 201}, {"tags": {"k": "x" * 4096}}, {"tags": {"k": 1}}, {"owner": None}:
        with pytest.raises(zmesh.UsageError):
            await jobs.spawn("f", b"{}", **labels)
    for chars, size_class in (511, 10), (512, 11), (4096, 14):
        job = await jobs.spawn("f", b"{}", owner="x" * 200, tags={"key": "x" * (chars - 3)})
        assert (await stored.record(KEYS.status + job.id)).size_class == size_class


@simulated
async def test_a_job_of_format_6_says_that_it_waits_while_all_workers_are_of_format_5(mesh):
    stored = Stored(await mesh.node("desk"))
    await stored.add("earlier", JobState.QUEUED, format=5)
    await stored.set_workers(b"\x05")
    assert not (await stored.counts()).obstacle
    await stored.add("later", JobState.QUEUED, format=6)
    assert "earlier version of zmesh" in (await stored.counts()).obstacle
    await stored.set_workers(b"\x05", encode_registration(""))
    assert not (await stored.counts()).obstacle
