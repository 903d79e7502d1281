"""A store that fills up warns first, then refuses new work, and lets everything else continue."""

import asyncio
from contextvars import copy_context
from dataclasses import dataclass
from itertools import product

import pytest

import zmesh
from tests.support.jobs import KIB, approve, keep, serving, until
from tests.support.meshes import simulated
from tests.support.real_meshes import node_of
from zmesh import JobState
from zmesh.node.clients.messages import Failure
from zmesh.state.protocol.kv_store import Delete, KeyValueStore, Put, Txn, load_snapshot
from zmesh.tools.admin.raft import raft_status
from zmesh.tools.commands import doctor
from zmesh.tools.framework.context import CommandContext

MIB = 1024 * KIB
REFUSAL = r"the Raft store uses .* of 1.0 MiB .* too full .* raise store_limit_bytes"


@zmesh.function(durable=True)
async def hoard(context: zmesh.Context, pages: int) -> bytes:
    def fetch(page: int) -> bytes:
        return bytes(300 * KIB)

    for page in range(pages):
        await context.step(fetch, page)
    await context.input("Continue?", bool)
    await context.network.state.strong("written by a job").put(b"")
    return await (await context.network.remote(keep).spawn(b"child")).result()


@zmesh.actor
@dataclass
class Note:
    text: str = ""

    @zmesh.function
    async def resize(self, size: int) -> None:
        self.text = "x" * size


async def fill(node, pages=4):
    job = await node.remote(hoard).spawn(pages)
    await until(job, JobState.ASKING)
    return job


def problems(node):
    return {problem.kind: problem.reason for problem in node.problems()}


async def status_report(node):
    (report,) = [each async for each in raft_status(CommandContext(node, 10.0, lambda _: None))]
    return report


def test_size_follows_writes_and_survives_a_snapshot():
    store = KeyValueStore()
    store.apply(1, Txn((), (Put("one", bytes(50)), Put("one", bytes(20)), Put("two", bytes(7)), Delete("two"))))
    assert store.used_bytes == load_snapshot(store.freeze().pieces()).used_bytes == 23


@pytest.mark.parametrize(("used", "limit", "expected"), [(79, 100, False), (80, 100, True), (5, 0, False)])
def test_nearly_full_begins_at_80_percent(used, limit, expected):
    assert zmesh.StoreUsage(used, limit).is_nearly_full is expected


@simulated
async def test_default_budget_is_2_gib_and_measuring_creates_no_store(mesh):
    node = await mesh.node("worker")
    assert await node.state.strong_usage() == zmesh.StoreUsage(0, 0)
    await node.state.strong("key").put(b"")
    before = await node.state.strong_usage()
    await node.state.strong("other").put(bytes(1000))
    assert await node.state.strong_usage() == zmesh.StoreUsage(before.used_bytes + 1405, 2048 * MIB)


@simulated
async def test_full_store_warns_then_refuses_new_jobs_and_finishes_the_others(mesh):
    node = await serving(mesh, hoard, keep, approve, store_limit_bytes=MIB)
    for name in "first", "second":
        running = await fill(node, 3)
        assert "KiB of 1.0 MiB" in problems(node)["store_full"]
        waiting = await node.remote(approve).spawn_as(name, "tea")
        last = await fill(node, 1)

        caller = await mesh.node(name, client=True)
        with pytest.raises(zmesh.BacklogFull, match=REFUSAL):
            await caller.remote(keep).spawn(b"")
        assert [finding.is_well for finding in await doctor.check_problems(caller)].count(False) == 1
        assert not (await caller.remote(approve).spawn_as(name, "tea")).is_new
        assert await waiting.cancel()
        with pytest.raises(zmesh.BacklogFull, match=REFUSAL):
            await waiting.retry()
        async with caller.coordinator.lock("door"):
            for job in running, last:
                await job.answer(True)
                assert await job.result() == b"child"

        await asyncio.sleep(5)
        assert problems(node) == problems(caller) == {}


@simulated
async def test_strong_keys_and_actors_can_change_but_not_grow_in_a_full_store(mesh):
    node = await serving(mesh, hoard, Note, store_limit_bytes=MIB)
    key = node.state.strong("old")
    resize = node.remote(Note.resize, key="old")
    await key.put(bytes(5000))
    await resize(5000)
    await fill(node)
    for write in (
        key.put(bytes(5001)),
        resize(5001),
        node.state.strong("new").put(b""),
        node.state.put("new", b"", consistency=zmesh.ConsistencyLevel.STRONG),
        node.remote(Note.resize, key="new")(1),
    ):
        with pytest.raises(zmesh.StoreFull, match=REFUSAL):
            await write
    for size in 5000, 1, 1000:
        await key.put(bytes(size))
        await resize(size)
    await key.delete()


@simulated
async def test_store_full_reaches_the_caller_of_an_actor_through_every_host(mesh):
    nodes = [await mesh.node(name, store_limit_bytes=MIB) for name in "ab"]
    for node in nodes:
        await node.serve(Note)
    await nodes[0].serve(hoard)
    await fill(nodes[0])
    for node in nodes:
        await node.state.strong_usage()
    for node, key in product(nodes, "uvwxyz"):
        with pytest.raises(zmesh.StoreFull, match=REFUSAL):
            await node.remote(Note.resize, key=key)(1)


@zmesh.function
async def forward(context: zmesh.Context, key: str, padding: bytes = b"") -> None:
    await context.network.state.strong(key).put(b"")
    await context.network.remote(Note.resize, key=key)(1)


@zmesh.function
async def forward_each(context: zmesh.Context, keys: list[str]):
    for key in keys:
        yield await context.network.remote(forward)(key)


JOB_CALLS = {
    "actor": lambda remote, key: remote(Note.resize, key=key)(1),
    "function": lambda remote, key: remote(forward)(key),
    "large": lambda remote, key: remote(forward)(key, bytes(100 * KIB)),
    "stream": lambda remote, key: remote("forward_each")(keys=[key + "1", key + "2"]),
}


@pytest.mark.parametrize("how", JOB_CALLS)
@simulated
async def test_full_store_admits_what_a_job_calls_on_any_node_and_refuses_other_callers(mesh, how):
    @zmesh.function(durable=True)
    async def finish(context: zmesh.Context) -> None:
        await context.input("Continue?", bool)
        for key in "abcd":
            await JOB_CALLS[how](context.network.remote, key)

    node = await serving(mesh, hoard, finish, Note, store_limit_bytes=MIB)
    other = await mesh.node("other", voter=False)
    for served in Note, forward, forward_each:
        await other.serve(served)
    await JOB_CALLS[how](node.remote, "before")  # This caches a route, which the job must not use.
    job = await node.remote(finish).spawn()
    await fill(node)
    await job.answer(True)
    await job.result(10.0)
    with pytest.raises(zmesh.NetworkError, match=REFUSAL):
        await JOB_CALLS[how](node.remote, "after")


@simulated
async def test_full_store_refuses_a_task_that_outlives_the_call_of_a_job(mesh):
    tasks = []
    has_returned = asyncio.Event()

    async def write_later(network):
        await has_returned.wait()
        await network.state.strong("late").put(b"")

    async def start(context: zmesh.Context) -> None:
        tasks.append(asyncio.create_task(write_later(context.network)))

    @zmesh.function(durable=True)
    async def call(context: zmesh.Context) -> None:
        await context.network.remote(start)()

    node = await serving(mesh, hoard, call, start, store_limit_bytes=MIB)
    await (await node.remote(call).spawn()).result()
    await fill(node)
    has_returned.set()
    with pytest.raises(zmesh.StoreFull):
        await tasks[0]


@simulated
async def test_full_store_admits_the_writes_of_a_plain_function_only_while_a_job_waits_for_it(mesh):
    contexts = []

    async def write_in(context, key):
        await asyncio.create_task(node.state.strong(key).put(b""), context=context)

    def write(key: str) -> None:
        contexts.append(copy_context())
        # A plain function may return an awaitable, as the wrapper of a decorator does.
        return write_in(copy_context(), key)

    @zmesh.function(durable=True)
    async def call(context: zmesh.Context) -> None:
        await context.input("Continue?", bool)
        await context.network.remote(write)("early")

    node = await serving(mesh, hoard, call, write, store_limit_bytes=MIB)
    job = await node.remote(call).spawn()
    await fill(node)
    await job.answer(True)
    await job.result(10.0)
    with pytest.raises(zmesh.StoreFull):
        await write_in(contexts[0], "late")


def test_a_full_store_is_a_minority_partition_to_handlers_and_http_clients():
    from zmesh.gateway.services.functions import Problem, problem_of

    error = zmesh.StoreFull("no room")
    assert isinstance(error, zmesh.MinorityPartition)
    assert zmesh.http_status(error) == 503
    assert problem_of(error) == Problem("MinorityPartition", "no room", error_type="StoreFull")
    assert type(Failure.of(error).to_error()) is zmesh.StoreFull


@simulated
async def test_burst_stays_within_the_budget(mesh):
    node = await mesh.node("worker", store_limit_bytes=MIB)
    await node.state.strong("first").put(b"")
    caller = await mesh.node("caller", client=True)
    writes = (caller.state.strong(str(number)).put(bytes(100 * KIB)) for number in range(30))
    outcomes = await asyncio.gather(*writes, return_exceptions=True)
    assert sum(isinstance(outcome, zmesh.MinorityPartition) for outcome in outcomes) == 20


@simulated
async def test_scheduled_run_waits_for_room(mesh):
    has_run = asyncio.Event()

    @zmesh.function(durable=True, schedule="* * * * *")
    async def tick() -> None:
        has_run.set()

    node = await serving(mesh, hoard, keep, store_limit_bytes=MIB)
    job = await fill(node)
    await node.serve(tick)
    await asyncio.sleep(65)
    assert "too full" in problems(node)["schedule_overdue"]
    assert not has_run.is_set()
    await job.answer(True)
    await has_run.wait()


@simulated
async def test_oldest_finished_jobs_make_room_after_five_minutes_even_without_a_worker(mesh):
    node = await mesh.node("worker", store_limit_bytes=MIB)
    jobs = []
    for name in "edcba":
        agent = await node.serve(keep, name=name)
        jobs.append(await node.remote(name).spawn(data=bytes(190 * KIB)))
        await jobs[-1].result()
        await agent.close()
    await asyncio.sleep(290)
    assert len(await node.jobs.list()) == 5
    await asyncio.sleep(80)
    assert [status.function for status in await node.jobs.list()] == ["a", "b", "c"]
    assert problems(node) == {}
    with pytest.raises(zmesh.UnknownJob, match=r"deleted because the store used .* of 1.0 MiB"):
        await jobs[0].result()


@simulated
async def test_node_without_the_setting_keeps_its_share_of_finished_jobs_in_a_full_store(mesh):
    leader = await mesh.node("leader", store_limit_bytes=MIB)
    await leader.state.strong("created").put(b"")
    # The leader only announces a small budget, as an etcd with a small quota would.
    node = await mesh.node("worker", voter=False)
    for name in "edcba":
        await node.serve(keep, name=name)
        await (await node.remote(name).spawn(data=bytes(190 * KIB))).result()
    await asyncio.sleep(370)
    assert "store_full" in problems(node)
    assert len(await node.jobs.list()) == 5


@simulated
async def test_few_finished_jobs_are_kept_in_a_full_store(mesh):
    node = await serving(mesh, hoard, keep, store_limit_bytes=MIB)
    job = await node.remote(keep).spawn(bytes(50 * KIB))
    await fill(node)
    await asyncio.sleep(370)
    assert len(await job.result()) == 50 * KIB


@pytest.mark.parametrize("setting", ["store_limit_bytes", "durable_limit_bytes"])
@simulated
async def test_deleted_result_names_the_limit_of_the_worker(mesh, setting):
    node = await serving(mesh, keep, **{setting: MIB})
    for name in "abc":
        await (await node.remote(keep).spawn_as(name, bytes(100 * KIB))).result()
    caller = await mesh.node("caller", client=True)
    await asyncio.sleep(1)
    with pytest.raises(zmesh.UnknownJob, match=f"size limit of 256.0 KiB: raise {setting}"):
        await caller.remote(keep).job("a").status()


@simulated
async def test_store_beyond_a_lowered_durable_limit_is_reported_but_refuses_nothing(mesh):
    node = await serving(mesh, hoard, durable_limit_bytes=MIB)
    await fill(node, 54)
    assert problems(node) == {}
    await fill(node, 1)
    assert "set store_limit_bytes" in problems(node)["store_full"]
    await fill(node, 0)


@simulated
async def test_nearly_full_queue_is_reported_until_it_has_room(mesh):
    from zmesh.gateway.metrics import counted_jobs, exposition

    node = await mesh.node("worker", store_limit_bytes=MIB)
    caller = await mesh.node("caller", client=True)
    for _ in range(14):
        assert problems(caller) == {}
        await caller.remote(keep).spawn(bytes(15 * KIB))
    assert "the job queue of keep uses 208.0 KiB of 256.0 KiB (81%)" in problems(caller)["queue_full"]

    report = await status_report(node)
    assert report.lines[-1] == "  the job queue of keep uses 224.0 KiB of 256.0 KiB (87%)"
    assert report.fields["queues"] == {"keep": {"used_bytes": 224 * KIB, "limit_bytes": 256 * KIB}}
    metrics = exposition(node, "", await counted_jobs(node))[0].decode()
    assert f'zmesh_store_bytes{{node_id="worker"}} {report.fields["usage"]["used_bytes"]}.0' in metrics
    assert f'zmesh_job_queue_bytes{{function="keep",node_id="worker"}} {224 * KIB}.0' in metrics

    await node.serve(keep)
    await asyncio.sleep(5)
    assert problems(node) == problems(caller) == {}


@simulated
async def test_raised_durable_limit_raises_the_default_budget(mesh):
    node = await mesh.node("worker", durable_limit_bytes=4096 * MIB)
    await node.state.strong("key").put(b"")
    assert (await node.state.strong_usage()).limit_bytes == 8192 * MIB


def preload(node, prefix, size):
    """Add data past the budget and the log. All keys share one value, so this needs little memory."""
    store = node_of(node).state_host.strong.replica.store
    value = bytes(MIB // 2)
    store.applied -= 1
    store.apply(store.applied + 1, Txn((), tuple(Put(f"{prefix}/{key}", value) for key in range(size // len(value)))))


@pytest.mark.parametrize(("found_mib", "limit_mib"), [(600, 2048), (1900, 3800), (3000, 6000)])
@simulated
async def test_default_budget_leaves_room_above_the_first_size(mesh, found_mib, limit_mib):
    node = await serving(mesh, keep)
    await node.state.strong("created").put(b"")
    preload(node, "earlier", found_mib * MIB)
    assert (await node.state.strong_usage()).limit_bytes == pytest.approx(limit_mib * MIB, rel=0.001)
    assert await (await node.remote(keep).spawn(b"new")).result() == b"new"
    assert problems(node) == {}

    preload(node, "later", limit_mib * MIB)
    assert (await node.state.strong_usage()).limit_bytes == pytest.approx(limit_mib * MIB, rel=0.001)
    with pytest.raises(zmesh.BacklogFull):
        await node.remote(keep).spawn(b"")
