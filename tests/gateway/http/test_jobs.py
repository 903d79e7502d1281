"""Jobs over HTTP, and whose they are."""

import asyncio
import json

import pytest
from msgspec.structs import replace
from prometheus_client import CollectorRegistry, generate_latest

import zmesh
from tests.gateway.http.test_rest import check
from tests.gateway.support.office import FUNCTIONS, double, report
from tests.gateway.support.simulated import Desk, at_desk
from tests.gateway.test_authorization import MOMENT_S, Attempt, policy, with_store
from tests.gateway.test_metrics import samples
from tests.support.meshes import simulated
from zmesh.base.model import now_ms
from zmesh.gateway.metrics import MeshCollector
from zmesh.security.crypto.keys import load, save
from zmesh.security.tokens import TokenFile, Tokens
from zmesh.tools.framework.context import CommandContext
from zmesh.tools.node_prompt import run_line

TIDES, YES = {"topic": "tides"}, {"is_approved": True}
USES = [("GET", "/result"), ("GET", "/arguments"), ("POST", "/answer"), ("POST", "/cancel"), ("POST", "/retry")]
USES += [("GET", "/attempts"), ("GET", "/output")]
LOOKS = [("GET", ""), ("GET", "/steps"), ("GET", "/events")]


async def open_office(desk):
    served = [await desk.network.serve(function) for function in FUNCTIONS]
    await desk.network.remote(double).spawn_as("first", 1)  # creates the store
    await asyncio.sleep(5.0)
    return served


def client(desk, name=None, *may, **terms):
    """A function that calls with a new token, and returns the status and the JSON of the answer."""
    token = desk.token(name, may=may, **terms)

    async def call(method, path, body=None):
        status, content = await desk.call(
            method, f"/v1/{path}", token, b"" if body is None else json.dumps(body).encode()
        )
        await asyncio.sleep(MOMENT_S)
        return status, json.loads(content)

    call.token = token
    return call


async def ids(call, query=""):
    return [job["id"] for job in (await call("GET", f"jobs?{query}"))[1]]


@at_desk
async def test_a_job_is_started_once_watched_answered_and_read_as_the_description_says(desk):
    await open_office(desk)
    anna = client(desk, "anna", "ask report")
    description = json.loads((await desk.call("GET", "/openapi.json", anna.token))[1])

    async def described(operation, method, path, body=None):
        status, answer = await anna(method, path, body)
        check(description, operation, status, "application/json", answer)
        return answer

    spawned = [await described("spawn_report", "POST", "jobs/report?id=one", TIDES) for _ in range(2)]
    one = f"{desk.owner('anna')}:one"
    assert [(job["id"], job["is_new"]) for job in spawned] == [(one, True), (one, False)]
    watch = desk.begin("GET", "/v1/jobs/report/one/events", anna.token)
    assert (await watch.status(), (await watch.event())[1]["question"]) == (200, "Print the report on tides?")
    (job,) = await described("jobs", "GET", "jobs?state=asking")
    assert await described("job_arguments", "GET", "jobs/report/anna:one/arguments") == TIDES
    answer = f"jobs/report/one/answer?question_id={job['question_id']}"
    status, problem = await anna("POST", answer, YES | {"copies": 0})
    assert (status, "copies" in problem["text"]) == (422, True), problem
    await described("answer_job", "POST", answer, YES | {"copies": 2})
    assert await described("result_of_report", "GET", "jobs/report/one/result") == ["on tides"] * 2
    assert [step["kind"] for step in await described("job_steps", "GET", "jobs/report/one/steps")] == ["step", "input"]
    events = [await watch.event()]
    while events[-1][0] != "end":
        events.append(await watch.event())
    assert events[-2][1]["state"] == "done"
    await watch.part()
    await watch.task


@at_desk
async def test_each_way_in_which_a_job_goes_wrong_has_its_status(desk):
    await open_office(desk)
    anna = client(desk, "anna")
    for method, path, body, status, error in (
        ("POST", "jobs/reprot", TIDES, 404, "UnknownFunction"),
        ("POST", "jobs/plain", None, 400, "UsageError"),
        ("POST", "jobs/report", {"topic": 1}, 422, "InvalidArguments"),
        ("POST", "jobs/report?id=", TIDES, 400, "UsageError"),
        ("POST", "jobs/report", {"topic": "x" * 23_000_000}, 413, "MessageTooLarge"),
        ("GET", "jobs?before=nonsense", None, 400, "UsageError"),
        ("GET", "jobs/report/one", None, 404, "UnknownJob"),
        ("POST", "jobs/report?id=one", TIDES, 202, None),
        ("GET", "jobs/report/one/result?timeout_s=1", None, 504, "RequestTimeout"),
        ("POST", "jobs/report/one/retry", None, 409, "WrongJobState"),
        ("POST", "jobs/report/one/answer?question_id=other", YES, 409, "WrongJobState"),
        ("POST", "jobs/report/one/cancel", None, 200, None),
        ("GET", "jobs/report/one/result", None, 409, "JobCancelled"),
        ("POST", "jobs/report/one/retry", None, 200, None),
        ("POST", "jobs/report/one/answer", {"is_approved": False}, 200, None),
        ("GET", "jobs/report/one/result", None, 502, "HandlerFailed"),
    ):
        found, answer = await anna(method, path, body)
        assert (found, answer.get("error")) == (status, error), (path, answer)
    counted = samples((await desk.call("GET", "/metrics", anna.token))[1])
    assert (counted["zmesh_jobs_done_total"], counted["zmesh_jobs_failed_total"]) == (1, 1)


@at_desk
async def test_the_jobs_of_others_do_not_exist_for_a_token(desk):
    await open_office(desk)
    anna, bert = client(desk, "anna", "ask report"), client(desk, "bert", "ask report")

    async def all_that_bert_learns(job_id):
        answers = [await bert(method, f"jobs/report/{job_id}{path}", YES) for method, path in LOOKS + USES]
        assert {status for status, _ in answers} == {404}
        return json.dumps([*answers, await ids(bert, f"id={job_id}"), await ids(bert)]).replace(job_id, "ID")

    nothing = await all_that_bert_learns("anna:one")
    await desk.network.remote(report).spawn_as("order-7", "tides")
    made = [(await anna("POST", f"jobs/report{query}", TIDES))[1]["id"] for query in ("?id=one", "")]
    for job_id in (*made, "anna:one", "order-7"):
        assert await all_that_bert_learns(job_id) == nothing
    for job_id in ("one", "anna:one", *made, "order-7"):
        assert (await bert("POST", f"jobs/report?id={job_id}", TIDES))[1]["is_new"]
    assert await ids(anna, "state=asking") == made[::-1]


@pytest.mark.parametrize(("given", "name"), [("anna", "anna"), (None, "token-1")])
@at_desk
async def test_a_new_token_with_a_former_tokens_name_inherits_no_job(desk, given, name):
    await open_office(desk)
    made = []
    for _ in range(3):
        caller = client(desk, given, "ask report")
        assert await ids(caller) == []
        for job_id in ("one", f"{name}:one", *made):
            for method, path in LOOKS + USES:
                assert (await caller(method, f"jobs/report/{job_id}{path}", YES))[0] == 404
        assert (await caller("POST", "bulk-jobs/cancel?function=report"))[1]["count"] == 0
        _, job = await caller("POST", "jobs/report?id=one", TIDES)
        assert job["is_new"]
        made.append(job["id"])
        desk.revoke(name)
    # A program selects the jobs of all tokens with a name, or those of one.
    statuses = await desk.network.jobs.list(owner=name)
    assert [status.id for status in statuses] == made[::-1]
    assert await desk.network.jobs.list(owner=statuses[1].owner) == [statuses[1]]


@at_desk
async def test_a_token_of_an_earlier_release_keeps_its_jobs_and_gets_no_others(desk):
    await open_office(desk)
    directory = desk.network.config.home / "simulated"
    anna = client(desk, "anna", "ask report")
    stored = load(directory / "tokens.msgpack", TokenFile).tokens
    save(directory / "tokens.msgpack", TokenFile(tuple(replace(token, stored_owner="") for token in stored)))
    Tokens(directory).renew("anna", now_ms())
    for owner in ("anna", "anna~0123456789ab"):
        await desk.network.jobs.spawn("report", json.dumps(TIDES).encode(), job_id=f"{owner}:one", owner=owner)
    assert await ids(anna) == await ids(anna, "id=one") == ["anna:one"]
    assert (await anna("POST", "bulk-jobs/cancel?function=report"))[1]["count"] == 1
    desk.revoke("anna")
    assert await ids(client(desk, "anna", "ask report")) == []
    for owner in ("anna", "anna~0123456789ab"):
        desk.revoke("anna")
        assert await ids(client(desk, "anna", "ask report", owner=owner)) == [f"{owner}:one"]


@at_desk
async def test_an_operator_sees_all_jobs_and_uses_those_of_the_functions_that_it_may_ask(desk):
    await open_office(desk)
    await client(desk, "anna", "ask report")("POST", "jobs/report?id=one", TIDES)
    looker, operator = client(desk, "looker", "administer"), client(desk, "operator", "administer", "ask report")
    one = f"{desk.owner('anna')}:one"
    assert await ids(looker, "count=1") == await ids(looker, f"id={one}") == [one]
    assert (await looker("GET", f"jobs/report/{one}/steps"))[0] == 200
    assert {(await looker(method, f"jobs/report/{one}{path}", YES))[0] for method, path in USES} == {403}
    assert (await operator("POST", f"jobs/report/{one}/answer", YES))[0] == 200
    assert await operator("GET", f"jobs/report/{one}/result") == (200, ["on tides"])


@at_desk
async def test_lists_and_watches_lose_what_a_new_policy_forbids(desk):
    await open_office(desk)
    await desk.network.apply_policy(policy("guest", ["ask >", "administer"]))
    anna, bert = client(desk, "anna", roles=["guest"]), client(desk, "bert", roles=["guest"])
    one = f"{desk.owner('anna')}:one"
    await anna("POST", "jobs/report?id=one", TIDES)
    for number in range(3):
        await anna("POST", "jobs/double", {"number": number})
    async with (
        Attempt(desk, "http", anna.token, "GET /v1/jobs/", f"report/{one}/events") as own,
        Attempt(desk, "http", bert.token, "GET /v1/jobs/", f"report/{one}/events") as other,
        Attempt(desk, "http", bert.token, "GET /v1/jobs/", f"report/{one}/result") as result,
    ):
        await desk.network.apply_policy(policy("guest", ["ask report"]))
        await asyncio.sleep(MOMENT_S)
        assert [each.is_refused for each in (own, other, result)] == [False, True, True]
    assert await ids(anna, "count=2") == [one]


@at_desk
async def test_metrics_and_the_doctor_name_jobs_that_no_worker_can_take(desk):
    served, *_ = await open_office(desk)
    anna = client(desk, "anna")
    await anna("POST", "jobs/report", TIDES)
    context = CommandContext(desk.network, 5.0, print, agent=await desk.network.register_agent())
    for without in (0, 1):
        found = samples((await desk.call("GET", "/metrics", anna.token))[1])
        assert (found["zmesh_jobs_without_worker report"], found["zmesh_job_workers report"]) == (without, 1 - without)
        assert found["zmesh_jobs report asking"] + found["zmesh_jobs report queued"] == 1
        lines = (await run_line(context, "doctor")).lines
        assert lines.count("!!  no worker is available for the 1 unfinished job of report") == without
        await served.close()
        await asyncio.sleep(5.0)
    assert "NAME=VALUE" in (await run_line(context, "call --spawn report tides")).lines[0]
    await run_line(context, "call report topic=007 --id later")
    assert await anna("GET", "jobs/report/later/arguments") == (200, {"topic": "007"})
    assert "no worker is accepting" in (await run_line(context, "jobs show later")).lines[3]


@at_desk
async def test_the_live_page_hears_of_jobs_without_a_worker_and_only_operators_whose_they_are(desk):
    served, *_ = await open_office(desk)
    operator, bob = client(desk), client(desk, "bob", "ask double")

    async def told(who):
        live = desk.begin("GET", "/v1/live", who.token)
        assert await live.status() == 200
        _, view = await live.event()
        live.task.cancel()
        await asyncio.wait([live.task])
        return view["jobs_without_worker"]

    await operator("POST", "jobs/report", TIDES)
    assert await told(operator) == []
    await served.close()
    await asyncio.sleep(5.0)
    ((named,), (withheld,)) = await told(operator), await told(bob)
    assert ("report" in named["reason"], "report" in str(withheld)) == (True, False)


@at_desk
async def test_the_right_to_all_keys_is_none_to_jobs(desk):
    await open_office(desk)
    for _ in range(6):  # several pages of the store
        await desk.network.remote(report).spawn("x" * 400_000)
    for key in ("a", "\N{EURO SIGN}"):  # before and after those of jobs
        await desk.network.state.strong(key).put(b"1")
    reader = client(desk, "reader", "read >", "write >")
    assert [each["key"] for each in (await reader("GET", "state?strong=true"))[1]] == ["a", "\N{EURO SIGN}"]
    assert await reader("GET", "state?strong=true&prefix=~job/") == (200, [])
    for method in ("GET", "DELETE"):
        assert (await reader(method, "state/~job/double/status/first?strong=true"))[0] == 400


@with_store
async def test_a_watch_ends_when_the_machine_of_the_gateway_loses_its_right(desk):
    await asyncio.sleep(5.0)
    await open_office(desk)
    anna = client(desk, "anna")
    await anna("POST", "jobs/report?id=one", TIDES)
    async with (
        Attempt(desk, "http", anna.token, "GET /v1/jobs/", "report/one/events") as watch,
        Attempt(desk, "http", anna.token, "GET /v1/jobs/", "report/one/result") as result,
    ):
        await desk.network.apply_policy(policy("desk", ["ask double"]))
        await asyncio.sleep(MOMENT_S)
        assert (watch.is_refused, result.is_refused) == (True, True), (watch.text, result.text)
    assert await ids(anna) == ["first"]


@at_desk
async def test_a_collector_in_the_loop_has_the_numbers_of_jobs_from_its_second_scrape_on(desk):
    await open_office(desk)
    registry = CollectorRegistry()
    registry.register(MeshCollector(desk.network))
    for count in (None, 1):
        assert samples(generate_latest(registry)).get("zmesh_jobs double done") == count
        await asyncio.sleep(MOMENT_S)


@at_desk
async def test_only_an_operator_may_unblock_a_job(desk):
    await open_office(desk)
    anna = client(desk, "anna", "ask report")
    await anna("POST", "jobs/report?id=one", TIDES)
    callers = anna, client(desk, "looker", "administer"), client(desk, "operator", "administer", "ask report")
    errors = [(await caller("POST", f"jobs/report/{desk.owner('anna')}:one/unblock"))[1]["error"] for caller in callers]
    assert errors == ["Refused", "Refused", "WrongJobState"]


@at_desk
async def test_an_id_means_the_tokens_own_job_before_that_of_a_program(desk):
    await open_office(desk)
    anna = client(desk, "anna")
    for job_id in ("order-7", "0" * 32):
        await desk.network.remote(report).spawn_as(job_id, "tea")
        assert await ids(anna, f"id={job_id}") == [job_id]
        await anna("POST", f"jobs/report?id={job_id}", TIDES)
        assert await ids(anna, f"id={job_id}") == [f"{desk.owner('anna')}:{job_id}"]
        assert (await anna("POST", f"jobs/report/{job_id}/cancel"))[1]["id"] == f"{desk.owner('anna')}:{job_id}"
    long_id = "x" * 200  # too long for a prefix
    await desk.network.remote(report).spawn_as(long_id, "tea")
    assert await ids(anna, f"id={long_id}") == [long_id]


@at_desk
async def test_a_token_sees_only_the_children_whose_functions_it_may_ask_but_cancels_all(desk):
    @zmesh.function(durable=True)
    async def parent(context: zmesh.Context) -> None:
        await desk.network.remote(report).spawn("tides")
        await context.input("Done?")

    await open_office(desk)
    await desk.network.serve(parent)
    for name, may, seen in (("anna", (), []), ("bert", ("ask report",), ["report"])):
        caller = client(desk, name, "ask parent", *may)
        await caller("POST", "jobs/parent?id=one", {})
        assert [child["function"] for child in (await caller("GET", "jobs/parent/one/children"))[1]] == seen
        assert (await caller("POST", "jobs/parent/one/cancel"))[0] == 200
    assert [status.state for status in await desk.network.jobs.list("report")] == ["cancelled"] * 2


@at_desk
async def test_output_is_resumed_by_its_last_event_id_until_its_end(desk):
    await open_office(desk)
    anna = client(desk, "anna", "ask report")
    await anna("POST", "jobs/report?id=one", {"topic": "\n\nid: 7"})
    path = "/v1/jobs/report/one/output"
    whole = desk.begin("GET", path, anna.token)
    resumed = desk.begin("GET", f"{path}?after=0", anna.token, **{"Last-Event-ID": "1"})
    later = desk.begin("GET", f"{path}?after=1", anna.token)
    for stream in whole, resumed, later:
        assert (await stream.status(), await stream.part()) == (200, b": zmesh\n\n")
    data = rb'{"position":1,"value":"on \n\nid: 7","step":"","supersedes":[]}'
    assert await whole.part() == b"id: 1\nevent: output\ndata: %b\n\n" % data
    await anna("POST", "jobs/report/one/answer", YES)
    for stream in whole, resumed, later:
        assert await stream.part() == b"id: end\nevent: end\ndata: {}\n\n"
        await stream.task
    for last_id, status in ("end", 204), ("-1", 400):
        assert (await desk.call("GET", path, anna.token, **{"Last-Event-ID": last_id}))[0] == status


@pytest.mark.parametrize(
    ("may", "result"),
    [
        (["ask report"], ""),
        (["administer"], ""),
        (["ask >"], "'on tides'"),
        (["ask report", "administer"], "'on tides'"),
    ],
)
@at_desk
async def test_the_results_of_steps_are_withheld_from_restricted_tokens(desk, may, result):
    await open_office(desk)
    anna = client(desk, "anna", *may)
    await desk.network.jobs.spawn("report", json.dumps(TIDES).encode(), job_id="one", owner=desk.owner("anna"))
    await asyncio.sleep(MOMENT_S)
    _, steps = await anna("GET", "jobs/report/one/steps")
    assert [step["result"] for step in steps] == [result]


@pytest.mark.parametrize("path", ["jobs/report/one/output", "jobs/report/one/events", "watch?strong=true&prefix=key"])
@simulated
async def test_event_source_is_not_told_to_give_up_during_an_outage(mesh, tmp_path, path):
    mesh.home = tmp_path
    (tmp_path / "simulated").mkdir(mode=0o700)  # for the tokens
    store = await mesh.node("store", voter=True)
    await open_office(Desk(store))
    desk = Desk(await mesh.node("desk", client=True))
    token = desk.token()
    event_source = {"Accept": "text/event-stream"}
    assert (await desk.call("GET", "/v1/jobs/report/one/output", token, **event_source))[0] == 404
    mesh.simulation.cut("store")
    await asyncio.sleep(30.0)
    status, error = await desk.call("GET", f"/v1/{path}", token)
    assert (status, json.loads(error)["error"]) == (503, "MinorityPartition")
    for headers in event_source, {"Last-Event-ID": "1"}:
        assert await desk.call("GET", f"/v1/{path}", token, **headers) == (200, b"event: error\ndata: %b\n\n" % error)
    assert (await desk.call("POST", "/v1/jobs/report/one/cancel", token, **event_source))[0] == 503
