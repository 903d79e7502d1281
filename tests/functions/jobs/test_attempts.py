"""What a job keeps for debugging, in the simulator: its attempts, their tracebacks and their logs."""

import asyncio
import logging
import re

import msgspec
import pydantic
import pytest

import zmesh
from tests.functions.jobs import test_resuming as resuming
from tests.functions.jobs.test_jobs import SoldOut
from tests.functions.jobs.test_resuming import counting_on
from tests.support.directed import directed, nodes_of, serve, spawn
from tests.support.jobs import KIB, approve, keep, serving, until
from tests.support.meshes import simulated
from zmesh import JobState
from zmesh.functions.jobs.records import EndedJob
from zmesh.node.network import node_of
from zmesh.state.protocol.kv_store import Delete, Put, Txn
from zmesh.testing import Rule

pytestmark = pytest.mark.computes
logger = logging.getLogger("shop")


def read_price(order: dict[str, int]) -> int:
    return order["price"]


@zmesh.function(durable=True)
async def bill(context: zmesh.Context) -> int:
    return await context.step(read_price, {})


@zmesh.function(durable=True)
async def hang() -> None:
    try:
        logger.warning("waiting")
        await asyncio.Event().wait()
    finally:
        logger.warning("unwinding")


def functions_in(traceback):
    return re.findall(r", line \d+, in (\w+)", traceback)


def messages(attempt):
    return [record.message for record in attempt.log]


def outcomes(attempts):
    return [(attempt.node, attempt.outcome) for attempt in attempts]


async def attempts_of(node, function, *arguments):
    job = await node.remote(function).spawn(*arguments)
    await asyncio.gather(job.result(), return_exceptions=True)
    return await job.attempts()


async def stored(node, prefix):
    entries, _ = await node_of(node).state_host.strong.client.items(f"~job/{prefix}", 5.0)
    return entries


@simulated
async def test_a_job_that_succeeds_at_once_has_an_attempt_but_no_key_for_it(mesh):
    node = await serving(mesh)
    job = await node.remote(keep).spawn(b"")
    assert await job.attempts() == []
    await asyncio.sleep(1.0)
    await node.serve(keep)
    status = await until(job, JobState.DONE)
    (attempt,) = await job.attempts()
    assert (attempt.number, attempt.node, attempt.outcome, attempt.log) == (1, "worker", "done", [])
    assert status.created_ms + 1000 <= attempt.began_ms <= attempt.ended_ms == status.changed_ms
    assert await stored(node, "keep/data/") == []
    assert [entry.version for entry in await stored(node, "keep/status/")] == [3]


@simulated
async def test_a_failed_job_keeps_the_line_inside_its_step(mesh):
    job = await (await serving(mesh, bill)).remote(bill).spawn()
    with pytest.raises(zmesh.HandlerFailed) as raised:
        await job.result()
    (attempt,) = await job.attempts()
    assert (attempt.outcome, attempt.error_type, attempt.error_text) == ("failed", "KeyError", "'price'")
    assert (functions_in(attempt.traceback), attempt.log) == (["bill", "read_price"], [])
    assert raised.value.__notes__[0].endswith(f"failed on worker, in attempt 1:\n{attempt.traceback}")
    assert "read_price" not in f"{raised.value} {raised.value!r} {await job.status()}"


@simulated
async def test_a_job_that_succeeds_in_the_end_keeps_its_first_attempt_and_the_latest_nine(mesh):
    runs = []

    @zmesh.function(durable=True)
    async def flaky() -> None:
        runs.append(None)
        if len(runs) % 2:
            logger.warning("run %d", len(runs))
        if len(runs) < 14:
            raise OSError(len(runs))

    node = await serving(mesh, flaky)
    job = await node.remote(flaky).spawn()
    for _ in range(13):
        await until(job, JobState.FAILED)
        await job.retry()
    await job.result()
    *failed, last = await job.attempts()
    expected = [(n, str(n), [f"run {n}"] if n % 2 else []) for n in (1, *range(6, 14))]
    assert [(each.number, each.error_text, messages(each)) for each in failed] == expected
    assert (last.number, last.outcome, last.error_type, last.log) == (14, "done", "", [])
    assert sum(not entry.key.endswith("log") for entry in await stored(node, "flaky/data/")) == 10


@simulated
async def test_a_replayed_error_has_the_frames_of_its_step_its_members_and_their_causes(mesh):
    runs = []

    async def check_one() -> None:
        try:
            read_price({})
        except KeyError as error:
            raise ValueError("no price") from error

    async def check_all() -> None:
        runs.append(None)
        raise ExceptionGroup("checks", await asyncio.gather(check_one(), return_exceptions=True))

    @zmesh.function(durable=True)
    async def order(context: zmesh.Context) -> None:
        try:
            await context.step(check_all)
        except ExceptionGroup:
            await context.input("Give up?", bool)
            raise

    node = await serving(mesh)
    agent = await node.serve(order)
    job = await node.remote(order).spawn()
    await until(job, JobState.ASKING)
    await agent.close()
    await node.serve(order)
    await job.answer(True)
    await until(job, JobState.FAILED)
    _, replayed = await job.attempts()
    assert functions_in(replayed.traceback) == ["order", "check_all", "check_one", "read_price", "check_one"]
    assert ('return order["price"]' in replayed.traceback, len(runs)) == (True, 1)


@simulated
async def test_a_failed_child_or_remote_step_says_where_it_failed(mesh):
    @zmesh.function(durable=True)
    async def parent(context: zmesh.Context, spawns: bool) -> int:
        remote = context.network.remote(bill)
        return await ((await remote.spawn_as("kid")).result() if spawns else context.step(remote))

    node = await serving(mesh, parent)
    await (await mesh.node("other", voter=False)).serve(bill)
    (attempt,) = await attempts_of(node, parent, True)
    assert "Job 'kid' of bill failed on other" in attempt.traceback
    assert functions_in(attempt.traceback) == ["parent", "bill", "read_price"]
    (attempt,) = await attempts_of(node, parent, False)
    assert "The call of bill failed on other" in attempt.traceback


@simulated
async def test_a_huge_traceback_keeps_both_ends_also_for_a_declared_error(mesh):
    @zmesh.function(durable=True, raises=SoldOut)
    async def nest(depth: int) -> None:
        try:
            await nest(depth - 1) if depth else read_price({})
        except (KeyError, SoldOut) as error:
            raise SoldOut("é\udc80" * 10_000 + f"level {depth}") from error

    job = await (await serving(mesh, nest)).remote(nest).spawn(10)
    with pytest.raises(SoldOut, match=r"(?s)in read_price.*truncated.*level 10$"):
        await job.result()
    assert 11 * KIB < len((await job.attempts())[0].traceback.encode()) <= 12 * KIB


@simulated
async def test_a_time_limit_shows_where_the_job_and_its_steps_were_waiting(mesh):
    @zmesh.function(durable=True, time_limit_s=0.5)
    async def slow(context: zmesh.Context) -> None:
        await asyncio.gather(context.step(hang), context.step(hang))

    (attempt,) = await attempts_of(await serving(mesh, slow), slow)
    assert (attempt.error_type, functions_in(attempt.traceback)) == ("TimeLimitExceeded", ["slow", "hang"])
    assert messages(attempt)[:2] == ["waiting"] * 2


@directed
async def test_a_killed_attempt_is_lost_and_keeps_the_log_that_it_showed_while_it_hung(mesh):
    store, a, b = await nodes_of(mesh, "a", "b")
    await serve(a, hang)
    job = await spawn(store, hang)
    await asyncio.sleep(2.0)
    (running,) = await store.call(job.attempts)
    assert (running.outcome, running.ended_ms, messages(running)) == ("running", 0, ["waiting"])
    mesh.kill("a")
    await asyncio.sleep(2.0)
    lost = msgspec.structs.replace(running, outcome="lost")
    assert await store.call(job.attempts) == [lost]
    await serve(b, hang)
    await asyncio.sleep(2.0)
    first, second = await store.call(job.attempts)
    assert (first, second.node, second.outcome) == (lost, "b", "running")


@directed
async def test_a_job_that_fails_by_its_crashes_lists_only_lost_attempts(mesh):
    store, a = await nodes_of(mesh, "a", durable_attempts=2)
    job = await spawn(store, hang)
    for _ in range(2):
        await serve(a, hang)
        await asyncio.sleep(2.0)
        await a.start()
    await serve(a, hang)
    await resuming.until(store, job, JobState.FAILED)
    assert outcomes(await store.call(job.attempts)) == [("a", "lost")] * 2


@directed
async def test_an_attempt_that_is_handed_over_has_moved(mesh):
    store, a, b = await nodes_of(mesh, "a", "b")
    _, job = await counting_on(mesh, store, a, b)
    await a.leave()
    await store.call(job.result)
    assert outcomes(await store.call(job.attempts)) == [("a", "moved"), ("b", "done")]


@directed
async def test_a_suspended_attempt_is_lost_only_if_its_worker_was_killed(mesh):
    store, a, b = await nodes_of(mesh, "a", "b")
    await serve(a, approve)
    job = await spawn(store, approve, "tea")
    await asyncio.sleep(2.0)
    await serve(b, approve)
    await a.leave()
    await asyncio.sleep(2.0)
    mesh.kill("b")
    await serve(store, approve)
    await asyncio.sleep(2.0)
    assert outcomes(await store.call(job.attempts)) == [("a", "moved"), ("b", "lost"), ("store", "running")]


@simulated
async def test_a_cancelled_attempt_has_the_log_of_its_cleanup_and_survives_a_retry(mesh):
    job = await (await serving(mesh, hang)).remote(hang).spawn()
    await asyncio.sleep(0.5)
    await job.cancel()
    await asyncio.sleep(0.2)
    (cancelled,) = await job.attempts()
    assert (cancelled.outcome, messages(cancelled)) == ("cancelled", ["waiting", "unwinding"])
    await job.retry()
    await until(job, JobState.RUNNING)
    assert (await job.attempts())[:-1] == [cancelled]


@simulated
async def test_an_attempt_whose_code_cannot_run_the_job_is_blocked(mesh):
    @zmesh.function(durable=True, name="keep")
    async def changed(count: int) -> None: ...

    job = await (await serving(mesh, changed)).remote(keep).spawn(b"")
    await asyncio.sleep(1.0)
    (attempt,) = await job.attempts()
    assert (attempt.outcome, attempt.error_text) == ("blocked", (await job.status()).obstacle)


@simulated
async def test_a_log_has_only_the_records_of_its_own_job(mesh):
    @zmesh.function
    async def note(text: str) -> None:
        await asyncio.sleep(0.1)
        logger.error(text)

    @zmesh.function(durable=True)
    async def talk(context: zmesh.Context, name: str) -> None:
        await context.step(note, f"step of {name}")
        await asyncio.create_task(note(f"task of {name}"))
        await context.network.remote(note)("another function")
        logging.getLogger("zmesh.links").warning("the node")

    node = await serving(mesh, talk, note)
    (a,), (b,) = await asyncio.gather(*(attempts_of(node, talk, name) for name in "ab"))
    assert (messages(a), messages(b)) == (["step of a", "task of a"], ["step of b", "task of b"])
    assert (a.log[0].level, a.log[0].logger, a.began_ms < a.log[0].time_ms < a.ended_ms) == ("ERROR", "shop", True)


@pytest.mark.parametrize(("padding", "kept"), [(0, 100), (1000, 15), (10_000, 3)])
@simulated
async def test_a_log_is_a_bounded_tail_and_lags_by_at_most_five_seconds(mesh, padding, kept):
    @zmesh.function(durable=True)
    async def chatter() -> None:
        for number in range(150):
            logger.warning("%s%d", " " * padding, number)
            await asyncio.sleep(0.02)
        await asyncio.Event().wait()

    node = await serving(mesh, chatter)
    job = await node.remote(chatter).spawn()
    await asyncio.sleep(3.0 + 5.0)
    (attempt,) = await job.attempts()
    assert [int(message.split()[-1]) for message in messages(attempt)] == list(range(150 - kept, 150))
    assert max(entry.version for entry in await stored(node, "chatter/data/")) <= (2 if padding else 3)
    await job.cancel()
    (ended,) = await stored(node, "chatter/ended/")
    assert msgspec.msgpack.decode(ended.value, type=EndedJob).size > 16 * KIB


@pytest.mark.parametrize("kind", ["logs", "fails", "recovers", "spawns"])
@simulated
async def test_retention_counts_and_deletes_attempts_logs_and_links(mesh, kind):
    failed = set()

    @zmesh.function(durable=True, retries=1)
    async def work(context: zmesh.Context) -> None:
        if kind == "logs":
            logger.warning("x" * 2000)
        elif kind == "spawns":
            for number in range(10):
                await context.network.remote(keep).spawn_as(f"{context.job_id}{number:150}", b"")
        elif kind == "fails" or context.job_id not in failed:
            failed.add(context.job_id)
            raise OSError("x" * 1000)

    node = await serving(mesh, work, keep, durable_limit_bytes=4 * 256 * KIB)
    await attempts_of(node, work)
    (ended,) = await stored(node, "work/ended/")
    size = sum(len(entry.value or entry.key) for entry in await stored(node, "work/data/"))
    assert msgspec.msgpack.decode(ended.value, type=EndedJob).size > size > 2000

    strong = node_of(node).state_host.strong.client
    expired = re.sub(r"\d{15} ", "0" * 15 + " ", ended.key)
    await strong.transact(Txn((), (Delete(ended.key), Put(expired, ended.value))), 5.0)
    await (await mesh.node("other", voter=False)).serve(work)  # a worker prunes when it starts
    await asyncio.sleep(2.0)
    assert [await stored(node, f"work/{prefix}/") for prefix in ("data", "ended", "status")] == [[], [], []]


@directed
async def test_a_record_that_arrives_during_a_write_of_the_log_is_stored_too(mesh):
    @zmesh.function(durable=True)
    async def twice() -> None:
        logger.warning("first")
        await asyncio.sleep(1.2)
        await hang()

    store, a = await nodes_of(mesh, "a")
    await serve(a, twice)
    job = await spawn(store, twice)
    await asyncio.sleep(0.8)
    with mesh.paused("store"):
        await asyncio.sleep(0.8)
    await asyncio.sleep(3.0)
    assert [messages(attempt) for attempt in await store.call(job.attempts)] == [["first", "waiting"]]


class Page(pydantic.BaseModel):
    text: str = pydantic.Field(serialization_alias="Text")  # so the job stores its result twice


@simulated
async def test_the_largest_result_fits_beside_a_full_log(mesh):
    @zmesh.function(durable=True)
    async def large() -> Page:
        for _ in range(20):
            logger.warning("x" * 1000)
        return Page(text="x" * (511 * KIB - 200))

    (attempt,) = await attempts_of(await serving(mesh, large), large)
    assert (attempt.outcome, len(attempt.log)) == ("done", 15)


@simulated
async def test_a_suspended_job_that_moves_keeps_its_latest_records(mesh):
    @zmesh.function(durable=True)
    async def nap(context: zmesh.Context) -> None:
        logger.warning("good night")
        await context.sleep(60)

    node = await serving(mesh)
    agent = await node.serve(nap)
    job = await node.remote(nap).spawn()
    await asyncio.sleep(0.8)
    await agent.close()
    await asyncio.sleep(2.0)
    assert [(each.outcome, messages(each)) for each in await job.attempts()] == [("moved", ["good night"])]


@directed
async def test_a_worker_that_has_not_heard_that_it_lost_its_claim_stores_no_log(mesh):
    store, a = await nodes_of(mesh, "a")
    await serve(a, hang)
    job = await spawn(store, hang)
    await asyncio.sleep(0.5)
    with mesh.rules(Rule(("store",), ("a",), cut=True)):
        await store.call(job.cancel)
        await store.call(job.retry)
        await asyncio.sleep(1.0)
        assert [attempt.log for attempt in await store.call(job.attempts)] == [[]]
