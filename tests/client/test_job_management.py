"""``Job`` and ``Jobs`` behave alike on all three APIs."""

import asyncio
import json
import logging
import pickle
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path

import pytest

import zmesh
from tests.client.apis import EVERY_KIND
from tests.tools.programs import soon


class Timestamp(datetime):
    """A subclass, like that of pandas."""


FUTURE = Timestamp(2090, 1, 1, tzinfo=timezone(timedelta(hours=2)))
OPTIONS = {"priority": zmesh.MessagePriority.LOW, "start_at": FUTURE, "time_limit_s": 7}
STORED = (zmesh.MessagePriority.LOW, FUTURE.timestamp() * 1000, 7)


@zmesh.function(durable=True)
async def bill() -> int:
    logging.getLogger("shop").warning("no price")
    return {}["price"]


@zmesh.function(durable=True, schedule="0 3 29 2 *")
async def leap() -> None:
    pass


def options_of(statuses):
    return [(each.priority, each.start_ms, each.time_limit_s) for each in statuses]


@pytest.mark.parametrize("api_kind", EVERY_KIND)
def test_jobs_are_spawned_listed_and_changed_in_bulk(api, node):
    node.serve(leap, bill)
    api.remote(bill, **OPTIONS).spawn()
    api.remote("bill", **OPTIONS).spawn()
    assert api.jobs.spawn("bill", b"{}", job_id="one", owner="anna", **OPTIONS).is_new
    assert options_of(api.jobs.list("bill", since=datetime.min.replace(tzinfo=UTC), until=FUTURE)) == [STORED] * 3
    assert api.jobs.list(since=FUTURE) == api.jobs.list(id_prefix="x") == []
    assert api.jobs.counts()[0].delayed == api.jobs.cancel_all("bill", dry_run=True) == 3
    assert api.jobs.cancel_all(since=FUTURE) == 0
    assert api.jobs.cancel_all("bill", owner="anna") == api.jobs.retry_all(state="cancelled") == 1
    assert api.jobs.find("one").status().state == "queued"
    with pytest.raises(zmesh.UsageError, match="with a time zone"):
        api.jobs.list(since=FUTURE.replace(tzinfo=None))
    with pytest.raises(zmesh.UsageError, match="delay_s= applies only to jobs"):
        api.remote(bill, delay_s=5)()
    with pytest.warns(FutureWarning, match="timeout_s= applies to calls") as warned:
        job = api.remote("bill", timeout_s=30).spawn()
    assert [Path(each.filename).parent for each in warned] == [Path(__file__).parent]
    with pytest.raises(zmesh.HandlerFailed) as caught:
        job.result()
    assert api.jobs.retry_all("bill", dry_run=True) == 1
    assert job.status().state == "failed"
    delayed = api.remote(bill, delay_s=1000).spawn().status()
    assert delayed.start_ms - delayed.created_ms == 1_000_000
    (attempt,) = job.attempts()
    assert '{}["price"]' in attempt.traceback in caught.value.__notes__[0]
    assert [record.message for record in attempt.log] == ["no price"]
    node.do(has_schedule(node.network))
    assert [each.function for each in api.jobs.schedules()] == ["leap"]


async def has_schedule(network):
    await network.remote(leap).spawn()  # creates the store, so that each iteration of the loop waits for a read
    while not await network.jobs.schedules():
        pass


def test_a_bulk_change_of_an_unknown_function_logs_one_warning(api, node, caplog):
    node.serve(bill)
    api.remote(bill, **OPTIONS).spawn()
    assert api.jobs.retry_all("bill") == api.jobs.retry_all("bil") == api.jobs.cancel_all("bil") == 0
    warnings = [each.getMessage() for each in caplog.records if each.name == "zmesh.jobs"]
    assert [each.endswith("did you mean 'bill'?") for each in warnings] == [True] * 2


@zmesh.function(durable=True, raises=[ZeroDivisionError])
async def divide(context: zmesh.Context, total: int) -> int:
    return total // await context.input("By what?", int, id="divisor")


def asking(job):
    return next(status for status in job.watch() if status.question)


def test_a_job_takes_an_answer_and_gives_its_result_as_a_value_and_as_json(api, node):
    node.serve(divide)
    job = api.remote(divide).spawn_as("first", 30)
    assert (job.function, job.id, job.is_new) == ("divide", "first", True)
    assert not api.remote("divide").spawn_as("first", 1).is_new
    question_id = asking(job).question_id
    assert json.loads(job.arguments_json()) == {"total": 30}
    with pytest.raises(zmesh.RequestTimeout, match="waiting for input"):
        job.result_json(0)
    with pytest.raises(zmesh.InvalidArguments, match="not valid JSON"):
        job.answer_json(b"{")
    with pytest.raises(zmesh.WrongJobState):
        job.answer(5, question_id="another")
    job.answer_json(b"3", question_id=question_id)
    # The MessagePack of 10 is a newline, which also marks JSON on the client socket.
    assert (job.result(), job.result_json(), job.arguments_json()) == (10, b"10", None)
    assert api.jobs.get("divide", "first").result() == 10
    assert [status.state for status in job.watch()] == ["done"]
    assert (len(job.steps()), job.children(), job.cancel()) == (1, [], False)
    with pytest.raises(zmesh.WrongJobState):
        job.unblock()


def test_a_cancelled_job_is_retried_and_raises_its_own_exception(api, node):
    job = api.remote(divide).spawn(1)
    assert job.cancel()
    with pytest.raises(zmesh.JobCancelled):
        job.result()
    job.retry()
    job.answer(0, question_id="divisor", early=True)
    node.serve(divide)
    for wait in (job.result, job.result_json):
        with pytest.raises(ZeroDivisionError):
            wait()
    with pytest.raises(zmesh.UnknownJob):
        list(api.remote(divide).job("missing").watch())
    for mistake in (
        lambda: job.result("soon"),
        lambda: api.jobs.list(limit=0),
        lambda: api.jobs.get("a/b", "first"),
        lambda: api.jobs.spawn("divide", b"{}", job_id=1),
        lambda: api.jobs.spawn("divide", b"{}", tags={"size": object()}),
        lambda: api.remote(divide).spawn_as(None, 1),
    ):
        with pytest.raises(zmesh.UsageError):
            mistake()


@pytest.mark.parametrize("api_kind", EVERY_KIND)
def test_cancelling_reaches_the_children_unless_the_caller_says_otherwise(api, node):
    @zmesh.function(durable=True)
    async def parent(context: zmesh.Context) -> None:
        await context.network.remote(divide).spawn(1)
        await context.input("Done?")

    node.serve(parent)
    for options, state in ({}, "cancelled"), ({"children": False}, "queued"):
        for is_bulk in False, True:
            job = api.remote(parent).spawn()
            soon(lambda job=job: job.status().question, "the job has not asked")
            assert api.jobs.cancel_all("parent", **options) if is_bulk else job.cancel(**options)
            assert [child.state for child in job.children()] == [state]


@pytest.mark.parametrize("api_kind", ["blocking"])
def test_a_sync_job_spawns_children_with_a_blocking_client(api, node):
    @zmesh.function(durable=True)
    def parent() -> None:
        mesh = zmesh.connect()
        mesh.remote(divide).spawn(1)
        mesh.remote("divide").spawn(2)
        mesh.jobs.spawn("divide", b'{"total": 3}')
        raise KeyError("all spawned")

    node.serve(parent, divide)
    job = api.remote(parent).spawn()
    with pytest.raises(zmesh.HandlerFailed, match="all spawned"):
        job.result()
    job.cancel(children=True)
    assert [child.state for child in job.children()] == ["cancelled"] * 3


@pytest.mark.parametrize("api_kind", ["blocking"])
def test_a_blocking_watch_outlives_the_event_loop_in_which_it_began(api):
    job = api.remote(divide).spawn(1)
    statuses = job.watch()

    async def first_state():
        return next(statuses).state

    assert asyncio.run(first_state()) == "queued"
    job.cancel()
    assert [status.state for status in statuses] == ["cancelled"]


def test_blocking_handles_can_be_pickled():
    mesh = zmesh.connect()
    job, jobs = pickle.loads(pickle.dumps((mesh.remote(divide).job("first"), mesh.jobs)))  # noqa: S301 - just made
    assert repr(job) == repr(jobs.get("divide", "first")) == "BlockingJob('divide', 'first')"
