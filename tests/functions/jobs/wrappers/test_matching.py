"""A recorded result goes only to the call that produced it, although all calls of a tool or a host have one id."""

import asyncio
import datetime
import uuid
from pathlib import Path

import httpx
import msgspec
import pytest

import zmesh
from tests.functions.actors.test_calls import Log
from tests.functions.jobs.programs import unrecorded
from tests.functions.jobs.test_races import on_rig
from tests.functions.jobs.test_store import Stored
from zmesh import JobState
from zmesh.functions.jobs.diagnostics.differences import checksums_of
from zmesh.functions.steps import Step
from zmesh.state.protocol.kv_store import Put

pytestmark = pytest.mark.computes
IDS = {"a": str(uuid.UUID(int=1)), "b": str(uuid.UUID(int=2))}


def now(rig):
    """Returns another timestamp in each attempt."""
    return str(datetime.datetime(2030, 1, 2) + datetime.timedelta(hours=25 * rig.restarts))


def temporary(rig):
    """Returns another name of ``tempfile`` in each attempt."""
    return Path(f"/tmp/tmp_k3x9qz{rig.restarts}")


def tool(rig, item, *arguments, **keywords):
    """Calls a tool whose effect and result is ``item``. Only the other arguments identify the call."""

    def act(*_arguments, **_keywords) -> str:
        return rig.tell(item)

    return zmesh.as_step(act)(None, *arguments, **keywords)


async def request(rig, item, url, host="127.0.0.1", **options):
    transport = zmesh.step_transport(httpx.MockTransport(lambda _: httpx.Response(200, text=rig.tell(item))))
    return (await httpx.AsyncClient(transport=transport).post(f"http://{host}{url}", **options)).text


PLAIN = {
    "argument": lambda rig, item: tool(rig, item, item, now(rig)),
    "file": lambda rig, item: tool(rig, item, temporary(rig) / f"{item}.pdf"),
    "upload": lambda rig, item: request(rig, item, "/", json={"order": item, "file": f"{temporary(rig)}.pdf"}),
    "keyword": lambda rig, item: tool(rig, item, **{item: 1}),
    "path": lambda rig, item: request(rig, item, f"/orders/{IDS[item]}", json={"prompt": now(rig)}),
    "port": lambda rig, item: request(rig, item, f":{ord(item)}/orders", host="shop.test"),
    "uuid": lambda rig, item: tool(rig, item, IDS[item], request_id=f"r{rig.restarts}"),
    "input": lambda rig, item: request(rig, item, "/refunds", json={"order": IDS[item], "input": "broken"}),
    "query": lambda rig, item: request(rig, item, "/", params={"order": item, "access_token": rig.restarts}),
    "json": lambda rig, item: request(rig, item, "/", json={"jsonrpc": 2, "id": rig.restarts, "order": item}),
    "form": lambda rig, item: request(rig, item, "/", data={"order": item, "at": now(rig)}),
}
# A replay cannot tell these calls apart by their plain arguments.
LENIENT = {
    "uuid": lambda rig, item: tool(rig, item, f"Refund the order {IDS[item]}."),
    "prompt": lambda rig, item: request(rig, item, "/chat", json={"prompt": item}),
}


def timed_prompt(rig, item):
    return request(rig, item, "/chat", json={"messages": [f"It is {now(rig)}. Explain {item}."]})


def calling(rig, call, before, after=""):
    """A job that makes a call for each item in ``before``, asks a question, and makes those in ``after``."""

    async def job(context: zmesh.Context) -> str:
        results = [await call(rig, item) for item in before]
        await context.input("Filed?")
        return "".join(results + [await call(rig, item) for item in after])

    return job


async def begin(rig, job):
    await rig.start(job)
    await rig.until(JobState.ASKING)


@pytest.mark.parametrize("kind", PLAIN)
@on_rig
async def test_a_call_with_other_plain_arguments_blocks_the_job_until_it_is_unblocked(rig, kind):
    await begin(rig, calling(rig, PLAIN[kind], "a", "b"))
    await rig.restart(calling(rig, PLAIN[kind], "b", "a"))
    obstacle = (await rig.until(JobState.BLOCKED)).obstacle
    part = {"argument": "*1", "keyword": "b", "uuid": "*1", "file": "*1"}
    part |= dict.fromkeys(("json", "form", "input", "upload"), "the body")
    assert len(obstacle) < 200
    assert (f"The calls differ in {part.get(kind, f'the {kind}')}." in obstacle, rig.effects) == (True, ["a"])
    await rig.do("unblock")
    await rig.until(JobState.ASKING)
    await rig.restart()
    assert (await rig.finish(), rig.effects) == ("ba", ["a", "b"])


@pytest.mark.parametrize("call", [PLAIN["argument"], timed_prompt], ids=["tool", "prompt"])
@on_rig
async def test_reordered_calls_get_their_own_results(rig, call):
    await begin(rig, calling(rig, call, "ab"))
    await rig.restart(calling(rig, call, "ba"))
    await asyncio.sleep(4.0)
    assert (await rig.finish(), rig.effects) == ("ba", ["a", "b"])


@pytest.mark.parametrize("kind", LENIENT)
@on_rig
async def test_a_job_is_blocked_when_a_call_proves_that_an_earlier_one_got_its_result(rig, kind):
    await begin(rig, calling(rig, LENIENT[kind], "a", "b"))
    await rig.restart(calling(rig, LENIENT[kind], "b", "a"))
    await rig.do("answer", "yes")
    assert "to an earlier call with other arguments" in (await rig.until(JobState.BLOCKED)).obstacle
    await rig.do("unblock")
    assert (await rig.do("result", 10.0), rig.effects) == ("ba", ["a", "b"])


CHANGING = {
    "prompt": LENIENT["prompt"],
    "model": lambda rig, item: request(rig, item, "/", json={"model": item, "input": item, "user": IDS[item]}),
    "bedrock": lambda rig, item: request(rig, item, "/", json={"messages": [], "system": item}),
    "gemini": lambda rig, item: request(rig, item, "/", json={"contents": [], "systemInstruction": item}),
    "field": lambda rig, item: request(rig, item, "/refunds", json={"order": 17, "input": item}),
    "port": lambda rig, item: request(rig, item, f":{ord(item)}/orders"),
}


@pytest.mark.parametrize("kind", CHANGING)
@on_rig
async def test_a_changed_prompt_or_local_port_blocks_no_job(rig, kind):
    await begin(rig, calling(rig, CHANGING[kind], "a"))
    await rig.restart(calling(rig, CHANGING[kind], "b"))
    assert (await rig.finish(), rig.effects) == ("a", ["a"])


def with_explicit_id(rig, item):
    return rig.context.step_with(id="model")(rig.tell, item)


@pytest.mark.parametrize("call", [PLAIN["argument"], timed_prompt, with_explicit_id], ids=["tool", "prompt", "id"])
@on_rig
async def test_new_tasks_do_not_get_the_results_of_removed_ones(rig, call):
    async def lawyer(item):
        return await call(rig, item)

    async def analyst(item):
        return await call(rig, item)

    async def job(context: zmesh.Context) -> list[str]:
        rig.context = context
        results = await asyncio.gather(*(map(analyst, "cd") if rig.restarts else map(lawyer, "ab")))
        await context.input("Filed?")
        return results

    await begin(rig, job)
    await rig.restart()
    await rig.until(JobState.BLOCKED)
    await rig.do("unblock")
    assert (await rig.finish(), rig.effects) == (["c", "d"], list("abcd"))


@on_rig
async def test_the_only_step_with_an_explicit_id_may_change_its_task_and_its_arguments(rig):
    async def body(context):
        return await context.step_with(id="model")(rig.tell, "a")

    async def renamed(context):
        return await context.step_with(id="model")(rig.tell, "b")

    assert await rig.replay(body, lambda context: asyncio.create_task(renamed(context)), delay_s=3.0) == "a"


@pytest.mark.parametrize("call", [PLAIN["argument"], timed_prompt], ids=["tool", "prompt"])
@on_rig
async def test_each_item_of_a_pool_gets_its_own_result_despite_a_timestamp(rig, call):
    async def job(context: zmesh.Context) -> dict[str, str]:
        # After the restart, the first task still takes its first item, but then takes the new one.
        queues = ["ac", "b"] if rig.restarts else ["ab", ""]

        async def work(items):
            await unrecorded(0.1)
            return {item: await call(rig, item) for item in items}

        first, second = await asyncio.gather(*map(work, queues))
        await (context.input("Filed?") if rig.restarts else asyncio.Event().wait())
        return first | second

    await rig.start(job)
    await asyncio.sleep(1.0)
    await rig.restart()
    assert (await rig.finish(), rig.effects) == ({item: item for item in "abc"}, list("abc"))


@on_rig
async def test_a_retry_gives_a_failed_call_its_own_key_and_not_the_result_of_the_next_call(rig):
    keys = []

    @zmesh.as_step
    def refund(context: zmesh.Context, order: str) -> str:
        keys.append(context.key())
        return rig.refuse(order, 1 if order == "a" else 0)

    async def job() -> list[str]:
        try:
            first = await refund("a")
        finally:
            second = await refund("b")
        return [first, second]

    await rig.start(job, retries=1)
    assert (await rig.do("result", 10.0), rig.effects) == (["a", "b"], list("aba"))
    assert keys[0] == keys[2] != keys[1]


@on_rig
async def test_a_retry_does_not_give_a_failed_call_the_result_of_one_with_another_uuid_in_its_prompt(rig):
    @zmesh.as_step
    def refund(prompt: str) -> str:
        return rig.refuse(prompt, 1 if prompt == IDS["a"] else 0)

    async def job() -> list[str]:
        try:
            first = await refund(IDS["a"])
        finally:
            second = await refund(IDS["b"])
        return [first, second]

    await rig.start(job, retries=1)
    await rig.until(JobState.BLOCKED)
    await rig.do("unblock")
    assert await rig.do("result", 10.0) == [*IDS.values()]
    assert rig.effects.count(IDS["b"]) == 1


@on_rig
async def test_a_list_that_another_tool_is_changing_does_not_identify_a_call(rig):
    @zmesh.as_step
    async def note(notes: list[str], text: str) -> str:
        if text == "slow":
            notes.append(text)
            await asyncio.sleep(1.0)
        return rig.tell(text)

    async def body(_context):
        notes = []

        async def later():
            await asyncio.sleep(0.5)
            return await note(notes, "quick")

        return await asyncio.gather(note(notes, "slow"), later())

    assert await rig.replay(body) == ["slow", "quick"]


@on_rig
async def test_a_counter_in_the_closure_of_a_tool_does_not_identify_a_call(rig):
    async def job(context: zmesh.Context) -> list[int]:
        count = 0

        @zmesh.as_step
        def draw() -> int:
            nonlocal count
            count += 1
            return count

        results = [await draw(), await draw()]
        await context.input("Filed?")
        return [*results, await draw(), await draw()]

    await begin(rig, job)
    await rig.restart()
    assert await rig.finish() == [1, 2, 1, 2]


@pytest.mark.parametrize("call", [PLAIN["argument"], timed_prompt], ids=["tool", "prompt"])
@on_rig
async def test_a_history_without_checksums_resumes(rig, call):
    await begin(rig, calling(rig, call, "ab"))
    for name, stored in (await rig.data()).items():
        if name.startswith("step "):
            write = Put(stored.key, msgspec.msgpack.encode([*msgspec.msgpack.decode(stored.value)[:16], []]))
            await rig.store.call(lambda write=write: Stored(rig.store.network).write(write))
    await rig.restart()
    assert (await rig.finish(), rig.effects) == ("ab", ["a", "b"])


@on_rig
async def test_a_step_that_another_task_has_finished_is_found_again(rig):
    """The entry of its start then names one task, and the entry of its result names another."""

    async def job(context: zmesh.Context) -> list[str]:
        async def work(item):
            return await context.step_with(id="model")(rig.stall_once, item)

        results = await asyncio.gather(*map(work, "cba" if rig.restarts else "abc"))
        await context.input("Filed?")
        return results

    await rig.start(job)
    await asyncio.sleep(1.0)
    for _ in range(2):
        await rig.restart()
    assert await rig.finish() == list("cba")


def checksums(function, *arguments, **keywords):
    step = Step(function, arguments, keywords, "tool", is_wrapped=True)
    return list(step.checksums(lambda _: False).values())


def test_the_stored_checksum_of_a_temporary_path_is_that_of_version_0_7():
    def read(path): ...

    assert checksums(read, "/tmp/tmpk3x9qz_1/a.pdf")[1] == 14624386444882472079


@pytest.mark.parametrize("name", ["tmp_order_1{}", "tmp{}", "invoice{}", "job-k3x9qz_{}"])
@on_rig
async def test_a_path_that_only_resembles_a_temporary_one_identifies_the_call(rig, name):
    await begin(rig, calling(rig, lambda rig, item: tool(rig, item, f"/tmp/{name.format(rig.restarts)}"), "a"))
    await rig.restart()
    assert "The calls differ in *1" in (await rig.until(JobState.BLOCKED)).obstacle


def test_a_deploy_may_rename_a_parameter_or_add_one_with_a_default():
    def refund(order, reason): ...
    def renamed(number, why, is_urgent=False, client=None): ...

    assert checksums(refund, 7, "late") == checksums(renamed, why="late", number=7, is_urgent=False, client=object())
    assert checksums(refund, 7, "late") != checksums(refund, "late", 7)
    assert checksums(renamed, 7, "late") != checksums(renamed, 7, "late", True)


def test_the_key_of_an_actor_identifies_the_call_of_a_tool():
    network = zmesh.AgentNetwork()
    first, same, other = (checksums(network.remote(Log.add, key=key), "line") for key in "aab")
    assert first == same != other


def test_an_argument_that_is_nested_too_deeply_gets_no_checksum():
    deep = []
    for _ in range(2000):
        deep = [deep]
    assert list(checksums_of([("deep", deep), ("flat", [1])])) == ["flat"]
