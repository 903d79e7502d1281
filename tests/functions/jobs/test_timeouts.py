"""A timeout that the user has set ends a job's wait during an outage."""

import asyncio
import contextlib
import dataclasses

import pytest

import zmesh
from tests.functions.jobs.test_replay import on_rig
from tests.support.directed import serve, spawn
from zmesh import JobState

pytestmark = pytest.mark.computes
STRONG = zmesh.ConsistencyLevel.STRONG


async def render(seconds: float) -> str:
    await asyncio.sleep(seconds)
    return "rendered"


async def frames(seconds: float):
    yield await render(seconds)


async def first(items):
    (item,) = [each async for each in items]
    return item


CALLS = {
    "call": lambda _, remote: remote(render, timeout_s=8)(6),
    "stream": lambda _, remote: first(remote(frames, timeout_s=8)(6)),
    "idle call": lambda _, remote: remote(render, idle_timeout_s=8)(6),
    "idle stream": lambda _, remote: first(remote(frames, idle_timeout_s=8, timeout_s=99)(6)),
    "name": lambda _, remote: remote("render", timeout_s=8)(6),
    "keyword": lambda _, remote: remote("render", timeout_s=8)(seconds=6),
    "map": lambda _, remote: first(remote(render, timeout_s=8).map([6])),
    "step": lambda context, remote: context.step(remote(render, timeout_s=8), 6),
    "spawn": lambda _, remote: remote("render", timeout_s=8).spawn(seconds=6),
    "wait_for": lambda _, remote: asyncio.wait_for(remote(render)(6), 8),
}


def timed(call, *, is_step=False, delay_s=0.0):
    """A job that returns the outcome of a call, and how many seconds it took."""

    async def attempt(context: zmesh.Context) -> tuple[str, int]:
        clock = asyncio.get_running_loop().time
        began = clock()
        try:
            outcome = await call(context, context.network.remote)
        except (zmesh.NetworkError, TimeoutError) as error:
            outcome = type(error).__name__
        return outcome, round(clock() - began)

    async def job(context: zmesh.Context) -> tuple[str, int]:
        await asyncio.sleep(delay_s)
        return await (context.step(attempt, context) if is_step else attempt(context))

    return job


@pytest.mark.filterwarnings("ignore:timeout_s= applies to calls")
@pytest.mark.parametrize("is_step", [True, False])
@pytest.mark.parametrize("how", CALLS)
@on_rig
async def test_a_timeout_ends_the_wait_for_a_worker(rig, how, is_step):
    await rig.start(timed(CALLS[how], is_step=is_step, delay_s=2.0))  # discovery is complete by then
    assert await rig.do("result", 20.0) == ("TimeoutError" if how == "wait_for" else "UnknownFunction", 8)


@on_rig
async def test_a_configured_request_timeout_ends_the_wait(rig):
    await rig.start(timed(lambda _, remote: remote(render)(0)), settings={"request_timeout_s": 8})
    assert await rig.do("result", 20.0) == ("UnknownFunction", 8)


@on_rig
async def test_only_the_time_limit_ends_a_wait_with_the_default_timeout(rig):
    await rig.start(timed(lambda _, remote: remote(render)(0)), time_limit_s=45)
    with pytest.raises(zmesh.HandlerFailed, match="TimeLimitExceeded"):
        await rig.do("result", 50.0)


@pytest.mark.parametrize(
    ("how", "outcome"),
    [("call", "RequestTimeout"), ("stream", "RequestTimeout"), ("idle call", "rendered"), ("map", "rendered")],
)
@on_rig
async def test_a_worker_that_returns_gets_the_call_with_the_rest_of_its_total_timeout(rig, how, outcome):
    await rig.start(timed(CALLS[how]))
    await asyncio.sleep(3.2)
    await serve(rig.store, frames if how == "stream" else render)
    result, seconds = await rig.do("result", 20.0)
    assert result == outcome
    assert seconds > 8 if outcome == "rendered" else seconds == 8


@on_rig
async def test_a_call_whose_worker_is_lost_raises_that_at_its_timeout(rig):
    await rig.start(timed(lambda _, remote: remote(render, timeout_s=20)(99)))
    other = await rig.mesh.node("other", voter=False)
    await serve(other, render)
    await asyncio.sleep(6.0)
    await other.start()
    outcome, seconds = await rig.do("result", 30.0)
    assert (outcome, seconds) == ("PeerLost", 20)


@on_rig
async def test_a_replay_reaches_the_fallback_of_a_call_in_the_body(rig):
    async def job(context: zmesh.Context) -> str:
        try:
            await context.network.remote(render, timeout_s=20)(0)
        except zmesh.UnknownFunction:
            await context.step(rig.tell, "fallback")
        return await context.input("Filed?")

    await rig.start(job)
    await asyncio.sleep(21.0)
    await rig.restart()
    await rig.do("answer", "yes")
    # A call outside a step is not recorded, so the replay waits for its timeout again.
    assert (await rig.do("result", 28.0), rig.effects) == ("yes", ["fallback"])


STORE_CALLS = {
    "default": lambda network: network.state.strong("key").get(),
    "read": lambda network: network.state.strong("key", timeout_s=2).get(),
    "write": lambda network: network.state.strong("key", timeout_s=2).put(b""),
    "lease": lambda network: network.state.strong("key", timeout_s=2).put(b"", ttl_s=60),
    "get": lambda network: network.state.get("key", consistency=STRONG, timeout_s=2),
    "put": lambda network: network.state.put("key", b"", consistency=STRONG, timeout_s=2),
    "delete": lambda network: network.state.delete("key", consistency=STRONG, timeout_s=2),
    "items": lambda network: network.state.strong_items(timeout_s=2),
    "transact": lambda network: network.state.transact(lambda keys: keys.get("key"), timeout_s=2),
    "lock": lambda network: network.coordinator.lock("door", timeout_s=12).acquire(),
    "result": lambda network: network.jobs.get("job", "other").result(2),
}


@pytest.mark.parametrize("how", STORE_CALLS)
@on_rig
async def test_a_job_outlasts_an_outage_of_the_store_unless_it_waits_for_a_result_with_a_timeout(rig, how):
    async def use_store(context: zmesh.Context) -> None:
        await asyncio.sleep(1.0)
        await STORE_CALLS[how](context.network)

    async def job(context: zmesh.Context) -> None:
        await context.step(use_store, context)

    await rig.start(job)
    await asyncio.sleep(0.5)
    rig.mesh.kill("store")
    await asyncio.sleep(15.0)
    await rig.store.start()
    rig.job = await rig.store.call(lambda: rig.store.network.jobs.get("job", rig.job.id))
    if how == "result":
        assert (await rig.until(JobState.FAILED)).error_type == "RequestTimeout"
    else:
        await rig.do("result", 30.0)
        attempts = [attempt.error_type for attempt in await rig.do("attempts")]
        assert attempts == ([""] if how == "default" else ["MinorityPartition", ""])


# -- errors that escape the job ----------------------------------------------------------------------------------------


async def in_group(context, remote):
    async with asyncio.TaskGroup() as group:
        task = group.create_task(context.step(remote(render, timeout_s=8), 6))
    return task.result()


ESCAPING = {how: CALLS[how] for how in ("step", "call", "stream", "map", "name")} | {"group": in_group}


@pytest.mark.sweep
@pytest.mark.parametrize("away_s", [23.0, 3.2])  # After 3.2 s, the rest of the timeout is too short for the call.
@pytest.mark.parametrize("how", ESCAPING)
@on_rig
async def test_a_job_that_lets_the_error_of_an_outage_escape_waits_and_repeats_no_step(rig, how, away_s):
    async def job(context: zmesh.Context) -> str:
        await context.step(rig.tell, "before")
        return await context.step(rig.tell, await ESCAPING[how](context, context.network.remote))

    await rig.start(job)
    await asyncio.sleep(away_s)
    assert "the job is waiting to" in (await rig.do("status")).obstacle
    await serve(rig.store, frames if how == "stream" else render)
    assert (await rig.do("result", 25.0), rig.effects) == ("rendered", ["before", "rendered"])


def mailing(rig, how="step"):
    """A job with an effect outside its steps, and then a call that times out."""

    async def job(context: zmesh.Context) -> str:
        rig.tell("mail")
        return await CALLS[how](context, context.network.remote)

    return job


@pytest.mark.parametrize("how", ["call", "step"])
@on_rig
async def test_one_outage_repeats_unrecorded_code_once_and_takes_no_slot(rig, how):
    await rig.start(mailing(rig, how), concurrency=1)
    await asyncio.sleep(10.0)
    await spawn(rig.store, rig.function)
    await asyncio.sleep(30.0)
    assert "'render' has a worker" in (await rig.do("status")).obstacle
    assert rig.effects == ["mail"] * 2
    await serve(rig.store, render)
    await asyncio.sleep(6.0)
    assert not (await rig.do("status")).obstacle
    assert (await rig.do("result", 25.0), rig.effects) == ("rendered", ["mail"] * 4)


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["lost", "maintenance"])
@on_rig
async def test_a_job_is_not_replayed_while_a_former_worker_stays_away(rig, cause):
    async def job(context: zmesh.Context) -> str:
        await context.input("Ready?")
        rig.tell("mail")
        return await context.step(context.network.remote(render, timeout_s=20), 9)

    await rig.start(job)
    other = await rig.mesh.node("other", voter=False)
    await serve(other, render)
    await rig.until(JobState.ASKING)
    if cause == "maintenance":
        await other.call(other.network.set_maintenance, True)
    await asyncio.sleep(2.0)
    await rig.do("answer", "yes")
    if cause == "lost":
        await asyncio.sleep(1.0)
        await other.start()
    await asyncio.sleep(35.0)
    assert "'render' has a worker" in (await rig.do("status")).obstacle
    assert rig.effects == ["mail"]


@pytest.mark.slow
@pytest.mark.parametrize("is_crash", [True, False])
@on_rig
async def test_a_waiting_job_survives_a_restart_and_runs_corrected_code(rig, is_crash):
    async def corrected() -> str:
        return "corrected"

    await rig.start(mailing(rig, "call"))
    await asyncio.sleep(12.0)
    await rig.restart(is_crash=is_crash)
    await asyncio.sleep(30.0)
    assert "'render' has a worker" in (await rig.do("status")).obstacle
    assert rig.effects == ["mail"] * 2
    await rig.restart(corrected, is_crash=is_crash)
    assert await rig.do("result", 20.0) == "corrected"


@on_rig
async def test_a_time_limit_ends_the_wait_after_an_escaped_error(rig):
    await rig.start(mailing(rig), time_limit_s=15)
    with pytest.raises(zmesh.HandlerFailed, match="TimeLimitExceeded"):
        await rig.do("result", 25.0)
    assert rig.effects == ["mail"]


@on_rig
async def test_a_job_that_is_cancelled_while_it_waits_cleans_up_at_once(rig):
    async def job(context: zmesh.Context) -> None:
        await context.step(rig.tell, "reserve")
        try:
            await CALLS["step"](context, context.network.remote)
        except asyncio.CancelledError:
            await context.step(rig.tell, "release")
            raise

    await rig.start(job)
    await asyncio.sleep(10.0)
    await rig.do("cancel")
    await rig.mesh.until(lambda: rig.effects == ["reserve", "release"], 1.0)


@pytest.mark.slow
@on_rig
async def test_crashes_before_a_completed_step_do_not_count_against_an_outage(rig):
    async def job(context: zmesh.Context) -> str:
        await context.step(rig.take, 20, "prepared")
        return await context.step(context.network.remote(render, timeout_s=8), 6)

    await rig.start(job, settings={"durable_attempts": 2})
    await asyncio.sleep(2.0)
    await rig.restart()
    other = await rig.mesh.node("other", voter=False)
    await serve(other, render)
    await rig.mesh.until(lambda: rig.effects, 40.0)
    await asyncio.sleep(1.0)
    await other.start()
    await asyncio.sleep(15.0)
    await serve(other, render)
    assert await rig.do("result", 25.0) == "rendered"


@pytest.mark.parametrize("how", ["undo", "own error", "raises", "unstorable"])
@on_rig
async def test_a_job_fails_if_it_has_acted_on_the_error_or_cannot_be_repeated(rig, how):
    async def job(context: zmesh.Context) -> str:
        await context.step(rig.tell, "reserve")
        if how == "unstorable":
            with contextlib.suppress(TypeError):
                await context.step(object)
        try:
            return await context.step(context.network.remote(render, timeout_s=3), 0)
        except zmesh.UnknownFunction as error:
            if how == "undo":
                await context.step(rig.tell, "release")
            if how == "own error":
                raise LookupError from error
            raise

    await rig.start(job, raises=(zmesh.UnknownFunction,) if how == "raises" else ())
    assert (await rig.until(JobState.FAILED)).starts == 1


@on_rig
async def test_a_job_whose_call_keeps_killing_its_worker_fails_although_it_has_a_timeout(rig):
    async def deadly() -> None:
        rig.tell("called")
        await asyncio.Event().wait()

    async def job(context: zmesh.Context) -> None:
        await context.step(context.network.remote(deadly, timeout_s=4))

    await rig.start(job, settings={"durable_attempts": 3})
    other = await rig.mesh.node("other", voter=False)
    for number in range(3):
        await serve(other, deadly)
        await rig.mesh.until(lambda number=number: len(rig.effects) > number, 10.0)
        await other.start()
        await asyncio.sleep(10.0)
    assert (await rig.until(JobState.FAILED)).starts == 3


@on_rig
async def test_a_job_does_not_repeat_a_call_that_may_have_changed_an_actor(rig):
    @zmesh.actor
    @dataclasses.dataclass
    class Account:
        @zmesh.function
        async def charge(self) -> None:
            await asyncio.sleep(7.0)

    async def job(context: zmesh.Context) -> None:
        await context.step(context.network.remote(Account.charge, key="ada", timeout_s=8))

    await rig.start(job)
    await asyncio.sleep(3.0)
    await serve(rig.store, Account)
    status = await rig.until(JobState.FAILED)
    assert (status.error_type, status.starts) == ("RequestTimeout", 1)
