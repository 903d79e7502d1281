"""Parents and their children, in the simulator: listing, retrying, cancelling and keeping them."""

import asyncio
import json
from collections import Counter

import pytest

import zmesh
from tests.functions.jobs.test_jobs import SoldOut
from tests.support.jobs import KIB, serving, until
from tests.support.meshes import simulated
from zmesh import JobState
from zmesh.functions.jobs.children import needs_retry
from zmesh.functions.jobs.records import JobRecord

pytestmark = pytest.mark.computes


class Import:
    """A parent with a child for each page. The children of the pages in ``broken`` raise."""

    def __init__(self, *broken, error=ConnectionError):
        self.broken = set(broken)
        self.error = error
        self.loads = Counter()

    @zmesh.function(durable=True, raises=SoldOut)
    async def load(self, page: int) -> int:
        self.loads[page] += 1
        if page in self.broken:
            raise self.error("the service is down")
        return page

    @zmesh.function(durable=True)
    async def load_all(self, context: zmesh.Context, pages: int) -> int:
        children = [await context.network.remote(self.load).spawn(page) for page in range(pages)]
        await asyncio.sleep(1.0)  # until all have ended
        return sum([await child.result() for child in children])

    @zmesh.function(durable=True, retries=2)
    async def persist(self, context: zmesh.Context) -> int:
        return await (await context.network.remote(self.load).spawn(0)).result()


@zmesh.function(durable=True)
async def tree(context: zmesh.Context, depth: int) -> bool:
    if not depth:
        return await context.input("Done?", bool)
    children = [await context.network.remote(tree).spawn(depth - 1) for _ in range(2)]
    return all([await child.result() for child in children])


async def states(node):
    return Counter(status.state.value for status in await node.jobs.list())


async def settled(node, **counts):
    while await states(node) != counts:  # noqa: ASYNC110  # the clock is virtual
        await asyncio.sleep(0.1)


@simulated
async def test_retrying_a_parent_retries_only_its_failed_children(mesh):
    work = Import(1, 2)
    node = await serving(mesh, work.load, work.load_all)
    parent = await node.remote(work.load_all).spawn_as("all", 4)
    await until(parent, JobState.FAILED)
    children = await parent.children()
    assert [child.state for child in children] == ["done", "failed", "failed", "done"]
    assert {(child.function, child.parent) for child in children} == {("load", "load_all/all")}

    work.broken.clear()
    await parent.retry()
    assert await parent.result() == 6
    assert work.loads == {0: 1, 1: 2, 2: 2, 3: 1}
    assert [(child.id, child.state) for child in await parent.children()] == [(each.id, "done") for each in children]


@pytest.mark.parametrize("count", [3, pytest.param(1001, marks=pytest.mark.slow)])
@simulated
async def test_a_parent_that_is_done_lists_its_first_thousand_children_and_cancels_none(mesh, count):
    @zmesh.function(durable=True)
    async def launch(context: zmesh.Context) -> None:
        await asyncio.gather(*(context.network.remote(tree).spawn_as(str(number), 0) for number in range(count)))

    parent = await (await serving(mesh, launch)).remote(launch).spawn()
    await parent.result()
    await asyncio.sleep(1.0)
    await parent.cancel(children=True)
    listed = {int(child.id): child.state for child in await parent.children()}
    assert listed == dict.fromkeys(range(min(count, 1000)), "queued")


@pytest.mark.parametrize(("error", "loads"), [(ConnectionError, 3), (SoldOut, 1)])
@simulated
async def test_automatic_retries_of_a_parent_retry_a_child_unless_its_error_is_declared(mesh, error, loads):
    work = Import(0, error=error)
    parent = await (await serving(mesh, work.load, work.persist)).remote(work.persist).spawn()
    await until(parent, JobState.FAILED)
    assert work.loads == {0: loads}
    work.broken.clear()
    await parent.retry()
    assert await parent.result() == 0


def record(state=JobState.RUNNING, **fields):
    return JobRecord(uid="0" * 32, size_class=10, state=state, **fields)


@pytest.mark.parametrize(
    ("child", "parent", "expected"),
    [
        (record(JobState.FAILED), record(), False),
        (record(JobState.FAILED), record(failures=1), True),
        (record(JobState.FAILED, parent_generation=1), record(failures=1), False),
        (record(JobState.FAILED, parent_generation=1), record(failures=1, earlier_retries=1), True),
        (record(JobState.FAILED, details=b""), record(failures=1), False),
        (record(JobState.FAILED, details=b""), record(earlier_retries=1), True),
        (record(JobState.CANCELLED), record(earlier_retries=1), False),
        (record(JobState.CANCELLED, is_cancelled_with_parent=True), record(earlier_retries=1), True),
        (record(JobState.DONE), record(earlier_retries=1), False),
        (record(JobState.RUNNING), record(earlier_retries=1), False),
    ],
)
def test_each_retry_of_a_parent_applies_to_a_child_once(child, parent, expected):
    assert needs_retry(child, parent) is expected


@simulated
async def test_descendants_that_were_spared_are_cancelled_later_and_retried_with_their_parent(mesh):
    node = await serving(mesh, tree)
    root = await node.remote(tree).spawn(2)
    await settled(node, running=3, asking=4)
    assert await root.cancel(children=False)
    await asyncio.sleep(1.0)
    assert await states(node) == {"cancelled": 1, "running": 2, "asking": 4}
    assert not await root.cancel()
    assert await states(node) == {"cancelled": 7}

    await root.retry()
    await settled(node, running=3, asking=4)
    for status in await node.jobs.list(state=JobState.ASKING):
        await node.remote(tree).job(status.id).answer(True)
    assert await root.result()


@simulated
async def test_a_parent_that_is_cancelled_while_it_spawns_leaves_no_child_running(mesh):
    @zmesh.function(durable=True)
    async def breed(context: zmesh.Context) -> None:
        while True:
            await asyncio.gather(*(context.network.remote(tree).spawn(0) for _ in range(3)))

    await serving(mesh, breed)
    caller = await mesh.node("caller", voter=False)
    parent = await caller.remote(breed).spawn()
    while len(await parent.children()) < 6:  # noqa: ASYNC110  # the clock is virtual
        await asyncio.sleep(0.001)
    await parent.cancel(children=True)
    await asyncio.sleep(1.0)
    assert list(await states(caller)) == ["cancelled"]


@simulated
async def test_a_job_that_existed_before_spawn_as_is_no_child(mesh):
    @zmesh.function(durable=True)
    async def visit(context: zmesh.Context) -> bool:
        await context.network.remote(tree).spawn_as("shared", 0)
        await context.network.remote(tree).spawn_as("own", 0)
        await context.network.jobs.spawn("tree", json.dumps({"depth": 0}).encode())
        return await context.input("Done?", bool)

    node = await serving(mesh, tree, visit)
    shared = await node.remote(tree).spawn_as("shared", 0)
    parent = await node.remote(visit).spawn()
    await settled(node, asking=4)
    assert [child.id == "own" for child in await parent.children()] == [True, False]
    await parent.cancel(children=True)
    assert [status.id for status in await node.jobs.list(state=JobState.ASKING)] == [shared.id]


@simulated
async def test_a_child_is_kept_beyond_the_limits_until_its_parent_is_done(mesh):
    @zmesh.function(durable=True)
    async def fetch(size: int) -> bytes:
        return bytes(size)

    @zmesh.function(durable=True)
    async def crawl(context: zmesh.Context) -> bool:
        await (await context.network.remote(fetch).spawn(1)).result()
        return await context.input("Keep it?", bool)

    async def crowd_out():
        for _ in range(8):
            await (await node.remote(fetch).spawn(50 * KIB)).result()
        await asyncio.sleep(1.0)
        return [status.id for status in await node.jobs.list("fetch")]

    node = await serving(mesh, fetch, crawl, durable_limit_bytes=4 * 256 * KIB)
    finished, waiting = [await node.remote(crawl).spawn() for _ in range(2)]
    await settled(node, asking=2, done=2)
    (removed,) = await finished.children()
    (child,) = await waiting.children()
    await finished.answer(True)
    await finished.result()
    kept = await crowd_out()
    assert (len(kept), kept[-1]) == (6, child.id)
    assert removed.id not in kept
    await node.remote(fetch).spawn_as(removed.id, 1)  # another job with the same id
    assert await finished.children() == []

    await waiting.answer(True)
    await waiting.result()
    assert child.id not in await crowd_out()


@simulated
async def test_a_parent_that_is_retried_while_it_asks_retries_its_failed_child(mesh):
    work = Import(0)

    @zmesh.function(durable=True)
    async def supervise(context: zmesh.Context) -> int:
        child = await context.network.remote(work.load).spawn(0)
        await context.input("Continue?", bool)
        return await child.result()

    node = await serving(mesh, work.load, supervise)
    parent = await node.remote(supervise).spawn()
    await settled(node, asking=1, failed=1)
    await parent.cancel()
    await asyncio.sleep(1.0)
    work.broken.clear()
    await parent.retry()
    await settled(node, asking=1, done=1)
    await parent.answer(True)
    assert (await parent.result(), work.loads) == (0, {0: 2})
