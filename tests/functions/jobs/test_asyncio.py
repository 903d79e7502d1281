"""Jobs that catch errors, branch and leave tasks behind, as programs with asyncio do."""

import asyncio
from dataclasses import dataclass

import pytest

import zmesh
from tests.functions.jobs.test_resuming import until
from tests.support.directed import directed, nodes_of, serve, spawn
from zmesh import JobState
from zmesh.functions.steps import Step

pytestmark = pytest.mark.computes


async def restart(node, function):
    await node.start()
    await serve(node, function)


@directed
async def test_a_step_that_has_succeeded_at_its_second_try_does_not_run_again(mesh):
    store, a = await nodes_of(mesh, "a")
    tries, keys, times = [], set(), []

    async def charge(context: zmesh.Context) -> int:
        tries.append(None)
        keys.add(context.key())
        if len(tries) == 1:
            raise ConnectionError
        return len(tries)

    @zmesh.function(durable=True)
    async def order(context: zmesh.Context) -> list[int]:
        while True:
            try:
                receipt = await context.step(charge, context)
                break
            except ConnectionError:
                await context.sleep(0.1)
        times.append(mesh.now)
        await context.sleep(3.0)
        return [receipt, await context.step(charge, context)]

    await serve(a, order)
    job = await spawn(store, order)
    await mesh.until(lambda: bool(times), 5.0)
    await asyncio.sleep(0.5)
    await restart(a, order)
    assert await store.call(job.result) == [2, 3]
    assert 3.0 < mesh.now - times[0] < 3.4, "the long sleep was taken for the pause, or restarted"
    assert len(keys) == 3
    assert not a.incidents("job_steps_unused")


@directed
async def test_branches_find_their_own_sleeps_in_any_order(mesh):
    store, a = await nodes_of(mesh, "a")
    computed, began = [9.00001, 3.50001], {}

    @zmesh.function(durable=True)
    async def three(context: zmesh.Context) -> list[float]:
        async def branch(work_s, sleep_s):
            await context.step(asyncio.sleep, work_s)
            began.setdefault(work_s, mesh.now)
            await context.sleep(sleep_s)
            return mesh.now - began[work_s]

        return await asyncio.gather(branch(0.3, 4), branch(0.1, 3), branch(0.2, computed.pop()))

    await serve(a, three)
    job = await spawn(store, three)
    await mesh.until(lambda: len(began) == 3, 5.0)
    await asyncio.sleep(0.3)
    await restart(a, three)
    assert await store.call(job.result) == pytest.approx([4, 3, 3.5], abs=0.2)


@directed
async def test_a_job_that_raises_records_its_other_running_steps_and_begins_no_more(mesh):
    store, a = await nodes_of(mesh, "a")
    begun = []

    async def part(name: str, seconds: float) -> None:
        begun.append(name)
        await asyncio.sleep(seconds)
        if begun == ["slow", "broken"] and name == "broken":
            raise ConnectionError

    @zmesh.function(durable=True, retries=1)
    async def both(context: zmesh.Context) -> None:
        async def branch():
            await context.step(part, "slow", 0.5)
            await context.step(part, "next", 0.0)

        await asyncio.gather(branch(), context.step(part, "broken", 0.1))

    await serve(a, both)
    await store.call((await spawn(store, both)).result)
    assert sorted(begun) == ["broken", "broken", "next", "slow"]


@pytest.mark.parametrize("end", ["answer", "cancel"])
@directed
async def test_steps_and_waits_in_other_tasks_end_with_their_job(mesh, end):
    store, a = await nodes_of(mesh, "a")
    tasks = []

    @zmesh.function(durable=True)
    async def careless(context: zmesh.Context) -> None:
        tasks.extend(map(asyncio.create_task, (context.step(asyncio.sleep, 99), context.sleep(99))))
        await context.input("Enough?")

    await serve(a, careless)
    job = await spawn(store, careless)
    await until(store, job, JobState.ASKING)
    await (store.call(job.cancel) if end == "cancel" else store.call(job.answer, "yes"))
    await asyncio.sleep(0.5)
    assert [task.cancelled() for task in tasks] == [True, True]


@pytest.mark.parametrize("error", [KeyError, OSError])
@directed
async def test_a_task_group_fails_its_job_with_the_error_within(mesh, error):
    store, a = await nodes_of(mesh, "a")

    async def broken() -> None:
        raise error("the cause")

    @zmesh.function(durable=True, raises=(KeyError,))
    async def grouped(context: zmesh.Context) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(context.sleep(99))
            group.create_task(context.step(broken))

    await serve(a, grouped)
    with pytest.raises(KeyError if error is KeyError else zmesh.HandlerFailed, match="the cause"):
        await store.call((await spawn(store, grouped)).result)


@dataclass
class Box:
    content: object


@pytest.mark.parametrize("kind", [dict.fromkeys, lambda members: {None, *members}])
def test_a_step_is_the_same_in_any_order_of_a_dict_or_set_that_cannot_be_sorted(kind):
    """The order of a set of strings differs in each process. These numbers collide, so theirs is that of insertion."""
    first, same, other = (Step(print, ([Box(kind(each))],), {}).identity for each in ([0, 64], [64, 0], [0, 65]))
    assert first == same != other
