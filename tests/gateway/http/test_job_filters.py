"""Options, filters, bulk changes, attempts and delayed jobs: over HTTP, at the prompt and in Python."""

import asyncio
import json
import logging
from datetime import UTC, datetime

import pytest

import zmesh
from tests.gateway.http.test_jobs import TIDES, client, ids, open_office
from tests.gateway.http.test_rest import check
from tests.gateway.support.office import double, report
from tests.gateway.support.simulated import at_desk
from tests.gateway.test_authorization import Attempt
from tests.gateway.test_metrics import samples
from tests.support.jobs import until
from zmesh.tools.framework.context import CommandContext
from zmesh.tools.node_prompt import run_line

FUTURE = datetime(2090, 1, 1, 7, tzinfo=UTC)


async def typed(desk, line):
    return "\n".join((await run_line(CommandContext(desk.network, 5.0, lambda _: None), line)).lines)


async def counts_of(desk, function):
    return next(each for each in await desk.network.jobs.counts() if each.function == function)


@at_desk
async def test_a_job_gets_the_same_options_over_http_and_from_a_command(desk):
    await open_office(desk)
    anna = client(desk, "anna")
    for when in ("2090-01-01T09:00+02:00", "2090-01-01T09:00:00%2B02:00", "2090-01-01 07:00z"):
        await anna("POST", f"jobs/report?priority=low&time_limit_s=90&start_at={when}", TIDES)
    await typed(desk, "call --spawn report x --priority LOW --time-limit 1m30s --start-at '2090-01-01 7am UTC'")
    found = [(each.priority, each.start_ms, each.time_limit_s) for each in await desk.network.jobs.list("report")]
    assert found == [(zmesh.MessagePriority.LOW, FUTURE.timestamp() * 1000, 90)] * 4
    await anna("POST", "jobs/report?delay_s=120", TIDES)
    await typed(desk, "call --spawn report x --delay 2m")
    assert [each.start_ms - each.created_ms for each in await desk.network.jobs.list(limit=2)] == [120_000] * 2
    for query in ("priority=2", "delay_s=-1", "delay_s=inf", "start_at=2090-01-01T09:00", "time_limit_s=0"):
        status, problem = await anna("POST", f"jobs/report?{query}", TIDES)
        assert (status, problem["text"].startswith(query.partition("=")[0])) == (400, True), problem
    for flag in ("--priority low", "--delay 0", "--start-at 9am", "--time-limit 1h"):
        assert "applies only to jobs: add --spawn" in await typed(desk, f"call double 1 {flag}")


@at_desk
async def test_operators_see_schedules_and_limits(desk):
    @zmesh.function(durable=True, schedule="0 3 * * *", rate_limit="60/minute", concurrency_key="shop", time_limit_s=5)
    async def nightly(shop: str = "") -> None:
        pass

    await desk.network.serve(nightly)
    await open_office(desk)
    _, (schedule,) = await client(desk)("GET", "job-schedules")
    assert (schedule["function"], schedule["cron"]) == ("nightly", "0 3 * * *")
    assert (await typed(desk, "jobs schedules")).startswith("nightly  0 3 * * * (UTC)  next ")
    limits = "schedule: 0 3 * * * (UTC)\nrate limit: 60/minute\nconcurrent jobs: 1 per shop\ntime limit: 5 s\n"
    assert limits in await typed(desk, "functions nightly")
    agent = await desk.network.register_agent()
    assert "job_options" not in json.loads((await agent.request(zmesh.Capability("double"), b"?")).payload)


@at_desk
async def test_since_is_inclusive_and_until_is_exclusive(desk):
    await open_office(desk)
    anna = client(desk, "anna", "ask report")
    for name in "abc":
        await anna("POST", f"jobs/report?id={name}", TIDES)
    middle = datetime.fromtimestamp((await anna("GET", "jobs/report/b"))[1]["created_ms"] / 1000, UTC).isoformat()
    owner = desk.owner("anna")
    assert await ids(anna, f"since={middle}") == [f"{owner}:c", f"{owner}:b"]
    assert await ids(anna, f"until={middle}") == [f"{owner}:a"]
    listed = await typed(desk, f"jobs list --since {middle}")
    assert (f"{owner}:a" in listed, f"{owner}:b" in listed) == (False, True)
    assert await typed(desk, f"jobs cancel --all --until {middle}") == "cancelled 1 job of report"
    assert (await anna("POST", f"bulk-jobs/retry?state=cancelled&since={middle}"))[1]["count"] == 0
    assert (await anna("GET", f"jobs?since={FUTURE}&until={middle}"))[0] == 400
    assert (await anna("GET", f"jobs?id=a&until={middle}"))[0] == 400


@at_desk
async def test_a_bulk_request_changes_only_jobs_that_the_token_could_change_singly(desk):
    await open_office(desk)
    anna = client(desk, "anna", "ask report")
    bert = client(desk, "bert", "ask report")
    for caller in (anna, anna, bert):
        await caller("POST", "jobs/report?delay_s=900", TIDES)
    await desk.network.jobs.spawn("double", b'{"number": 1}', owner=desk.owner("anna"), delay_s=900)
    description = json.loads((await desk.call("GET", "/openapi.json", anna.token))[1])

    async def changed(caller, request):
        status, answer = await caller("POST", f"bulk-jobs/{request}")
        check(description, "cancel_jobs", status, "application/json", answer)
        return answer["functions"]

    assert await changed(client(desk), "cancel?state=queued&dry_run=true") == {"report": 3, "double": 1}
    assert await changed(client(desk, "viewer", "administer"), "cancel?state=queued") == {}
    assert await changed(anna, "cancel?state=queued") == {"report": 2}
    assert await changed(bert, "retry?state=cancelled") == {}
    assert await changed(anna, "retry?function=report") == {}, "only failed jobs, unless the state is given"
    assert await changed(anna, "retry?state=cancelled&dry_run=true") == {"report": 2}
    assert await changed(anna, "retry?state=cancelled") == {"report": 2}
    assert await changed(client(desk, "boss", "administer", "ask report"), "cancel?state=queued") == {"report": 3}


@at_desk
async def test_every_way_to_cancel_reaches_the_children_unless_it_is_told_otherwise(desk):
    @zmesh.function(durable=True)
    async def parent(context: zmesh.Context) -> None:
        await desk.network.remote(report).spawn("tides")
        await context.input("Done?")

    await open_office(desk)
    await desk.network.serve(parent)
    boss = client(desk, "boss", "administer", "ask parent")
    ways = {
        "POST jobs/parent/ID/cancel": "?children=false",
        "POST bulk-jobs/cancel?function=parent": "&children=false",
        "jobs cancel ID": " --no-children",
        "jobs cancel --all --function parent": " --no-children",
    }
    for way, option in ways.items():
        for suffix in "", option:
            job = await desk.network.remote(parent).spawn()
            await until(job, "asking")
            request = way.replace("ID", job.id) + suffix
            await (boss(*request.split()) if way.startswith("POST") else typed(desk, request))
            (child,) = await job.children()
            assert ((await job.status()).state, child.has_ended) == ("cancelled", not suffix), request


@at_desk
async def test_a_slip_does_not_change_all_jobs(desk):
    await open_office(desk)
    job = await desk.network.remote(report).spawn_as("one", "tides")
    anna = client(desk)
    for request in ("cancel", "retry", "cancel?function=", "cancel?since=", "cancel?state=done", "retry?state=asking"):
        assert (await anna("POST", f"bulk-jobs/{request}"))[0] == 400, request
    assert (await anna("POST", "bulk-jobs/cancel?function=report", {"dry_run": True}))[0] == 400
    slips = ("", "''", "--all", "--function report", "one --all", "one --dry-run", "one --state queued")
    for words in (*slips, "one --children --no-children"):
        assert (await typed(desk, f"jobs cancel {words}")).startswith("! "), words
    assert await typed(desk, "jobs cancel --all --function report --dry-run") == "would cancel 1 job of report"
    assert "did you mean 'report'" in await typed(desk, "jobs cancel --all --function reprot")
    assert not (await job.status()).has_ended


@at_desk
async def test_commands_accept_the_beginning_of_an_id(desk):
    await open_office(desk)
    remote = desk.network.remote(report)
    generated = await remote.spawn("tides")
    for name in ("order-12", "order-22"):
        await remote.spawn_as(name, "tides")
    await asyncio.sleep(1.0)
    assert (await typed(desk, "jobs show order-1")).split()[:2] == ["job", "order-12"]
    assert "order-22 (report, asking), order-12 (report, asking)" in await typed(desk, "jobs show order")
    for unsafe in ("order-1", generated.id[:3]):
        assert "give its whole id" in await typed(desk, f"jobs cancel {unsafe}")
    assert await typed(desk, f"jobs cancel {generated.id[:4]}") == f"cancelled job {generated.id!r}"
    await remote.spawn_as("order", "tides")
    assert await typed(desk, "jobs cancel order") == "cancelled job 'order'"
    assert await ids(client(desk), "id_prefix=order-") == ["order-22", "order-12"]
    assert await ids(client(desk, "bert", "ask report"), "id_prefix=order-") == []


@at_desk
async def test_delayed_jobs_count_as_waiting_only_once_they_are_due(desk):
    _, served, _ = await open_office(desk)
    await served.close()
    soon, later = [await desk.network.remote(double, delay_s=delay_s).spawn(1) for delay_s in (100, 900)]

    async def numbers():
        counts = await counts_of(desk, "double")
        metrics = samples((await desk.call("GET", "/metrics", desk.token()))[1])
        assert metrics["zmesh_jobs_delayed double"] == counts.delayed
        assert metrics["zmesh_jobs_without_worker double"] == counts.stuck
        return counts.queued, counts.delayed, counts.stuck, counts.oldest_queued_ms

    await asyncio.sleep(30.0)
    assert await numbers() == (2, 2, 0, 0)
    assert "double: 2 queued (2 delayed), 1 done; 0 workers\nreport" in await typed(desk, "jobs")
    await asyncio.sleep(80.0)
    assert await numbers() == (2, 1, 1, (await soon.status()).start_ms)
    await soon.cancel()
    plain = await desk.network.remote(double).spawn(1)
    await desk.network.remote(double, start_at=datetime(1980, 1, 1, tzinfo=UTC)).spawn(1)
    assert await numbers() == (3, 1, 2, (await plain.status()).created_ms)
    await later.cancel()
    assert (await numbers())[:2] == (2, 0)


@at_desk
async def test_a_bulk_retry_runs_each_failed_job_once_more(desk):
    runs = []

    @zmesh.function(durable=True, concurrency=1)
    async def broken(number: int) -> None:
        runs.append(number)
        raise ValueError(number)

    await desk.network.serve(broken)
    for number in range(40):
        await desk.network.remote(broken).spawn(number)
    await asyncio.sleep(5.0)
    assert await typed(desk, "jobs retry --all --function broken") == "retried 40 jobs of broken"
    await asyncio.sleep(5.0)
    assert sorted(runs[40:]) == [*range(40)]
    with pytest.raises(zmesh.UsageError, match="at least one filter"):
        await desk.network.jobs.retry_all()


@at_desk
async def test_a_failure_shows_its_traceback_and_log_but_not_in_the_error_response(desk):
    def read_price():
        raise ValueError("none\nstate  done")

    @zmesh.function(durable=True, retries=1)
    async def bill() -> None:
        for number in range(21):
            logging.getLogger("shop").warning("item %d\nstate  done%s", number, "." * 100)
        read_price()

    await desk.network.serve(bill)
    await open_office(desk)
    anna = client(desk, "anna", "ask bill", "administer")
    await anna("POST", "jobs/bill?id=one&priority=low")
    status, problem = await anna("GET", "jobs/bill/one/result")
    assert (status, "read_price" in str(problem)) == (502, False)
    _, attempts = await anna("GET", "jobs/bill/one/attempts")
    assert ["read_price" in each["traceback"] for each in attempts] == [True, True]
    shown = await typed(desk, f"jobs show {desk.owner('anna')}:one")
    assert "read_price" in shown.partition("traceback of attempt 2:")[2]
    assert (shown.count("WARNING shop: item"), shown.count("\nstate "), " low\n" in shown) == (20, 1, True)
    async with Attempt(desk, "mcp", anna.token, "job", '{"job": "one"}') as call:
        assert ("read_price" in call.text, "item 20" in call.text, "item 0" in call.text) == (True, True, False)


def test_http_status_needs_only_the_error():
    errors = [zmesh.UnknownJob(), zmesh.BacklogFull(), zmesh.HandlerFailed("KeyError", ""), KeyError()]
    assert [zmesh.http_status(error) for error in errors] == [404, 503, 502, 500]
    assert zmesh.http_status(zmesh.HandlerFailed("SoldOut", "", is_expected=True)) == 409
