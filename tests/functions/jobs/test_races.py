"""Timers, threads and concurrent tasks decide on replay as they did the first time."""

import asyncio
import contextlib
import itertools
import random

import msgspec
import pytest

import zmesh
from tests.functions.jobs.programs import RACES, simulate_threads, unrecorded
from tests.functions.jobs.test_replay import Rig
from tests.functions.jobs.test_store import Stored
from tests.support.directed import directed, serve
from zmesh import JobState
from zmesh.functions.jobs.records import JobKeys
from zmesh.state.protocol.kv_store import Delete, Put

pytestmark = pytest.mark.computes


def thread(seconds):
    return asyncio.to_thread(float, seconds)


HOPS = (thread, asyncio.sleep, unrecorded)


class RaceRig(Rig):
    """Its threads take time, and its tasks overtake each other after each restart."""

    restarts = 0

    async def serve(self, function):
        self.source = function
        await self.worker.call(simulate_threads)
        return await super().serve(function)

    async def restart(self, function=None, *, is_crash=True):
        self.restarts += 1
        await super().restart(function or self.source, is_crash=is_crash)

    def delay_of(self, number):
        return 0.05 * (3 - number if self.restarts % 2 else 1 + number)

    def draw(self, *_) -> int:
        self.effects.append("drawn")
        return len(self.effects)

    async def stall_once(self, what: str) -> str:
        self.tell(what)
        await asyncio.sleep(0 if self.restarts else 1000)
        return what

    async def data(self):
        prefix = JobKeys("job").data_by_uid(self.job.id)
        entries, _ = await self.store.call(lambda: Stored(self.store.network).strong.items(prefix, 5.0))
        return {entry.key.removeprefix(prefix): entry for entry in entries}

    async def replay(self, body, changed=None, *, delay_s=0.0):
        """What a body returns the first time. Two replays must return the same, without effects and without delay."""
        seen = []

        async def job(context: zmesh.Context) -> str:
            seen.append(await (changed if changed and self.restarts else body)(context))
            return await context.input("Filed?")

        await self.start(job)
        await self.mesh.until(lambda: bool(seen), 30.0)
        await self.until(JobState.ASKING)
        effects = list(self.effects)
        for _ in range(2):
            await self.restart()
            await asyncio.sleep(1.0 + delay_s)
        assert (seen, self.effects) == ([seen[0]] * 3, effects)
        return seen[0]


def on_rig(test):
    async def run(mesh, **arguments):
        await test(RaceRig(mesh), **arguments)

    run.__name__ = test.__name__
    run.__wrapped__ = test
    return directed(run, longest_s=200.0)


# -- timers ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("race", RACES)
@on_rig
async def test_an_expired_timer_wins_again_after_a_crash_in_the_next_step(rig, race, is_nested):
    async def order(context: zmesh.Context) -> str:
        is_reserved = await race(asyncio.ensure_future(context.step(rig.stall_once, "reserve")), 5)
        return await context.step(rig.stall_once, "ship" if is_reserved else "refund")

    async def outer(context: zmesh.Context) -> str:
        return await context.step(order, context)

    await rig.start(outer if is_nested else order)
    await rig.mesh.until(lambda: "refund" in rig.effects, 10.0)
    await rig.restart()
    assert await rig.do("result", 1.0) == "refund"


@pytest.mark.parametrize("race", RACES)
@on_rig
async def test_a_timer_that_has_lost_does_not_win_in_a_slow_replay(rig, race):
    async def body(context):
        async def slow():
            await unrecorded(1.0 if rig.restarts else 0.0)
            await context.step(rig.tell, "reserved")

        return await race(asyncio.ensure_future(slow()), 0.5)

    assert await rig.replay(body)


@on_rig
async def test_timers_that_expire_while_outcomes_are_stored_keep_their_places(rig):
    async def body(context):
        async def race(number):
            return await RACES[0](asyncio.ensure_future(context.step(rig.take, 0.1, "step")), 0.099 + number / 2000)

        return await asyncio.gather(*map(race, range(60)))

    assert set(await rig.replay(body)) == {False, True}


@pytest.mark.parametrize(("race", "limit_bytes"), [(RACES[0], 4000), (RACES[1], 4000), (RACES[4], 12_000)])
@on_rig
async def test_polling_makes_as_many_rounds_again_and_does_not_fill_the_history(rig, race, limit_bytes):
    async def body(context):
        task = asyncio.ensure_future(context.step(rig.take, 8, "paid"))

        async def count_rounds(interval_s):
            rounds = 0
            while not await race(task, interval_s):
                rounds += 1
            return rounds

        async with asyncio.timeout(100):
            return await asyncio.gather(count_rounds(0.02), count_rounds(0.07))

    assert (await rig.replay(body))[0] > 350
    assert sum(len(entry.value) for entry in (await rig.data()).values()) < limit_bytes


@pytest.mark.parametrize("is_shielded", [False, True])
@on_rig
async def test_a_retry_forgets_the_timeout_that_has_failed_the_job(rig, is_shielded):
    async def slow_once() -> None:
        await asyncio.sleep(0.5 if rig.draw() > 1 else 2)

    async def job(context: zmesh.Context) -> None:
        step = context.step(slow_once)
        await asyncio.wait_for(asyncio.shield(step) if is_shielded else step, 1)

    await rig.start(job, retries=1)
    await rig.do("result", 5.0)


@on_rig
async def test_a_retry_keeps_the_timeout_that_the_job_has_handled(rig):
    async def job(context: zmesh.Context) -> str:
        is_reserved = await RACES[0](asyncio.ensure_future(context.step(rig.take, 2, "reserve")), 1)
        return await context.step(rig.refuse, "ship" if is_reserved else "refund", 1)

    await rig.start(job, retries=1)
    assert await rig.do("result", 5.0) == "refund"


@on_rig
async def test_an_outer_timeout_does_not_expire_in_place_of_one_that_is_set_later(rig):
    async def body(context):
        task = asyncio.ensure_future(context.sleep(100))
        async with asyncio.timeout(50):
            await unrecorded(0.1)
            return await RACES[2](task, 1)

    assert not await rig.replay(body)


@on_rig
async def test_a_thread_keeps_its_error_and_its_timeout(rig):
    async def body(_context):
        slow = asyncio.wait_for(thread(0 if rig.restarts else 9), 1)
        return [type(each) for each in await asyncio.gather(slow, thread("no number"), return_exceptions=True)]

    assert await rig.replay(body) == [TimeoutError, ValueError]


# -- concurrent tasks --------------------------------------------------------------------------------------------------


async def key_of(context: zmesh.Context) -> str:
    return context.key()


OPERATIONS = {
    "id": lambda rig, context, number: context.step_with(id="model")(rig.draw, number),
    "timestamp": lambda rig, context, _: context.step_with(id="model")(rig.draw, rig.mesh.now),
    "lambda": lambda rig, context, number: context.step_with(id="model")(lambda: rig.draw(number)),
    "identical": lambda rig, context, _: context.step(rig.draw),
    "distinct": lambda rig, context, number: context.step(rig.draw, number),
    "key": lambda _rig, context, _: key_of(context),
}


@pytest.mark.parametrize("hop", HOPS)
@pytest.mark.parametrize("kind", OPERATIONS)
@on_rig
async def test_concurrent_tasks_each_get_their_own_results(rig, kind, hop):
    async def body(context):
        async def call(number):
            return await OPERATIONS[kind](rig, context, number)

        async def agent(number):
            await hop(rig.delay_of(number))
            return [await asyncio.create_task(call(number)), await call(number)]

        return await asyncio.gather(*map(agent, range(3)))

    assert len(set(itertools.chain(*await rig.replay(body)))) == 6


@pytest.mark.parametrize(
    ("kind", "hop"),
    [*itertools.product(OPERATIONS, [thread]), *itertools.product(["id", "lambda", "distinct"], [unrecorded])],
)
@on_rig
async def test_each_item_of_a_pool_gets_its_own_result(rig, kind, hop):
    async def body(context):
        queue = asyncio.Queue()
        results = {}

        async def work(number):
            await hop(rig.delay_of(number))
            while True:
                item = await queue.get()
                results[item] = await OPERATIONS[kind](rig, context, item)
                await hop(0.2)
                queue.task_done()

        for item in range(6):
            queue.put_nowait(item)
        workers = [asyncio.create_task(work(number)) for number in range(3)]
        await queue.join()
        for worker in workers:
            worker.cancel()
        return results

    assert len(set((await rig.replay(body)).values())) == 6


@on_rig
async def test_concurrent_tasks_each_get_their_own_answer_and_child(rig):
    seen = []

    @zmesh.function(durable=True)
    async def child() -> None: ...

    async def job(context: zmesh.Context) -> None:
        async def agent(number):
            await unrecorded(rig.delay_of(number))
            answer = await context.input("Which?")
            await unrecorded(100 if number == 2 and not rig.restarts else rig.delay_of(number))
            seen.append((number, answer, (await context.network.remote(child).spawn()).id))

        await asyncio.gather(*map(agent, range(3)))

    await rig.start(job)
    await serve(rig.store, child)
    for answer in "abc":
        await asyncio.sleep(0.5)
        await rig.do("answer", answer)
    await asyncio.sleep(1.0)
    await rig.restart()
    await rig.do("result", 1.0)
    assert [each[:2] for each in sorted(set(seen))] == list(enumerate("abc"))
    assert len({each[2] for each in seen}) == 3


@pytest.mark.parametrize("step_id", [None, "charge"])
@on_rig
async def test_interrupted_steps_of_concurrent_tasks_keep_their_idempotency_keys(rig, step_id):
    async def charge(context: zmesh.Context) -> str:
        return await rig.stall_once(context.key())

    async def job(context: zmesh.Context) -> list[str]:
        async def agent(number):
            await unrecorded(100 if number == 2 and not rig.restarts else rig.delay_of(number))
            return await context.step_with(id=step_id)(charge, context)

        return await asyncio.gather(*map(agent, range(3)))

    await rig.start(job)
    await asyncio.sleep(1.0)
    await rig.restart()
    keys = await rig.do("result", 1.0)
    assert (keys[:2], len(set(keys))) == (rig.effects[:2], 3)


@on_rig
async def test_a_retry_does_not_give_a_failed_task_the_result_of_another(rig):
    async def job(context: zmesh.Context) -> list[str]:
        async def agent(number):
            await unrecorded(rig.delay_of(number))
            return await context.step_with(id="model")(rig.refuse, str(number), 1 - number)

        tasks = [asyncio.create_task(agent(number)) for number in range(2)]
        await asyncio.wait(tasks)
        return [task.result() for task in tasks]

    await rig.start(job, retries=1)
    assert (await rig.do("result", 5.0), rig.effects) == (["0", "1"], ["0", "1", "0"])


@on_rig
async def test_a_retry_loop_with_a_task_for_each_try_finds_its_result_again(rig):
    async def job(context: zmesh.Context) -> None:
        async def charge():
            await context.step(rig.refuse, "charge", 1)

        first = await asyncio.gather(context.step(rig.refuse, "first", 1), return_exceptions=True)
        for _ in range(2):
            with contextlib.suppress(ConnectionError):
                await asyncio.create_task(charge())
                break
        if first != ["first"]:
            raise first[0]

    await rig.start(job, retries=1)
    await rig.do("result", 5.0)
    assert rig.effects == ["first", "charge", "charge", "first"]


@pytest.mark.parametrize("has_own_task", [False, True])
@pytest.mark.parametrize("prompts", ["xy", "xx"])
@on_rig
async def test_an_interrupted_step_does_not_get_the_result_of_a_later_one_with_its_id(rig, prompts, has_own_task):
    async def ask(prompt: str) -> str:
        number = rig.draw()
        await asyncio.sleep(1000 if number == 1 else 0)
        return f"{prompt} {number}"

    async def ask_both(context):
        return await asyncio.gather(*(context.step_with(id="model")(ask, prompt) for prompt in prompts))

    async def job(context: zmesh.Context) -> list[str]:
        return await (asyncio.create_task(ask_both(context)) if has_own_task else ask_both(context))

    await rig.start(job)
    await rig.mesh.until(lambda: len(rig.effects) == 2, 10.0)
    await asyncio.sleep(1.0)
    await rig.restart()
    assert await rig.do("result", 1.0) == [f"{prompts[0]} 3", f"{prompts[1]} 2"]


@on_rig
async def test_a_result_that_came_too_late_does_not_go_to_a_step_with_other_arguments(rig):
    async def body(context):
        replies = {}
        for number in range(20):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0.1 + number / 1000):
                    replies[str(number)] = await context.step_with(id="model")(rig.take, 0.1, str(number))
        return replies

    replies = await rig.replay(body)
    assert 0 < len(replies) < len(rig.effects), "some steps have finished, but were abandoned while they were stored"
    assert list(replies) == list(replies.values())


@pytest.mark.sweep
@pytest.mark.parametrize("variant", range(8))
@on_rig
async def test_tasks_that_are_cancelled_at_any_moment_leave_each_result_with_its_task(rig, variant):
    """Steps take about as long as a commit, so many are cancelled between their end and its delivery."""
    chance = random.Random(variant)
    rounds = {}

    async def ask(prompt: int) -> tuple[int, int]:
        await asyncio.sleep(chance.uniform(0, 0.02))
        return prompt, rig.draw()

    async def job(context: zmesh.Context) -> None:
        step = context.step_with(id="model") if variant % 2 == 0 else context.step

        async def agent(prompt):
            return prompt, await step(ask, prompt), await step(ask, prompt)

        for number in range(30):
            agents = {asyncio.create_task(agent(prompt % 3)) for prompt in range(4)}
            done, pending = await asyncio.wait(agents, timeout=0.01 * 1.5 ** (number % 10))
            for task in pending:
                task.cancel()
            await context.step(rig.take, 0.3, f"round {number}")
            rounds.setdefault(number, set()).add(tuple(task.result() for task in done))

    await rig.start(job)
    for count in (8, 16, 24):
        await rig.mesh.until(lambda count=count: len(rounds) >= count, 10.0)
        await asyncio.sleep(chance.uniform(0, 0.04))
        await rig.restart()
    await rig.do("result", 5.0)
    assert [seen for seen in rounds.values() if len(seen) > 1] == []
    replies = [reply for (seen,) in rounds.values() for reply in seen]
    assert 0 < len(replies) < 4 * len(rounds)
    assert all(prompt == first[0] == second[0] for prompt, first, second in replies)


@pytest.mark.parametrize("wrap", [asyncio.ensure_future, asyncio.shield])
@on_rig
async def test_a_set_of_tasks_has_the_same_order_again(rig, wrap):
    async def body(context):
        done, _ = await asyncio.wait([wrap(context.step(rig.tell, str(number))) for number in range(20)])
        return [int(task.result()) for task in done]

    assert await rig.replay(body) == list(range(20))


@on_rig
async def test_as_completed_starts_coroutines_in_their_given_order(rig):
    async def body(context):
        limit = asyncio.Semaphore(1)

        async def work(number):
            async with limit:
                return number, await context.step(rig.draw)

        return [await each for each in asyncio.as_completed([work(number) for number in range(1, 20)])]

    assert await rig.replay(body) == [(number, number) for number in range(1, 20)]


@on_rig
async def test_a_slow_task_reaches_its_step_before_a_replay_delivers_the_outcome_of_another(rig):
    seen = []

    async def job(context: zmesh.Context) -> str:
        async def slow():
            for _ in range(10):
                await asyncio.sleep(0)
            seen.append(quick.done())
            return await context.step(rig.stall_once, "slow")

        quick = asyncio.ensure_future(context.step(rig.take, 0.1, "quick"))
        return await asyncio.create_task(slow())

    await rig.start(job)
    await asyncio.sleep(1.0)
    await rig.restart()
    assert (await rig.do("result", 1.0), seen) == ("slow", [False, False])


# -- changes of code, and other versions -------------------------------------------------------------------------------


@pytest.mark.parametrize("change", ["renamed", "wrapped", "heartbeat", "added sleep", "removed thread"])
@pytest.mark.parametrize("kind", ["id", "timestamp", "identical"])
@on_rig
async def test_tasks_and_timers_may_change_while_a_job_runs(rig, kind, change):
    async def agent(context, number):
        if change == "added sleep" and rig.restarts:
            await asyncio.sleep(0.1)
        if change != "removed thread" or not rig.restarts:
            await thread(rig.delay_of(number))
        return [await OPERATIONS[kind](rig, context, number) for _ in range(2)]

    async def renamed(context, number):
        return await (asyncio.create_task(agent(context, number)) if change == "wrapped" else agent(context, number))

    async def heartbeat():
        while change == "heartbeat":  # noqa: ASYNC110  # it stands for one that reports progress
            await asyncio.sleep(0.03)

    async def body(context, function=agent):
        return await asyncio.gather(*(function(context, number) for number in range(3)))

    async def changed(context):
        task = asyncio.create_task(heartbeat())
        results = await body(context, renamed if change in ("renamed", "wrapped") else agent)
        task.cancel()
        return results

    await rig.replay(body, changed, delay_s=0.0 if change in ("heartbeat", "removed thread") else 3.0)


@on_rig
async def test_a_history_of_format_5_resumes_with_its_timeouts_and_keys(rig):
    seen = []

    async def job(context: zmesh.Context) -> str:
        async def agent():
            is_in_time = await RACES[0](asyncio.ensure_future(context.sleep(100)), 5)
            return is_in_time, context.key(), await context.step_with(id="model")(rig.draw)

        seen.append(await asyncio.gather(agent(), agent()))
        return await context.input("Filed?")

    await rig.start(job)
    await asyncio.sleep(6.0)
    for name, entry in (await rig.data()).items():
        if name.startswith("step "):
            write = Put(entry.key, msgspec.msgpack.encode(msgspec.msgpack.decode(entry.value)[:13]))
        else:
            write = Put(entry.key, entry.value) if name == "arguments" else Delete(entry.key)
        await rig.store.call(lambda write=write: Stored(rig.store.network).write(write))
    await rig.restart()
    assert (await rig.finish(), seen[1], len(rig.effects)) == ("yes", seen[0], 2)


async def store_in_wrapped_form(rig):
    """Rewrite a job's defaults, and the tag of its open key, to their other stored forms."""
    stored = (await rig.data()).get("defaults")
    guard = msgspec.msgpack.encode({"this job needs zmesh 0.6 or later": None})
    wrapped = msgspec.msgpack.encode([{}, guard, [], b"", stored.value if stored else b""])
    keys = JobKeys("job")

    async def rewrite():
        store = Stored(rig.store.network)
        record = await store.strong.value(keys.open + rig.job.id, 5.0)
        await store.write(Put(keys.data_by_uid(rig.job.id) + "defaults", wrapped))
        await store.write(Put(record.key, b"6" + record.value[1:]))

    await rig.store.call(rewrite)


@on_rig
async def test_a_job_whose_stored_defaults_are_wrapped_and_empty_resumes(rig):
    async def job(context: zmesh.Context) -> str:
        return await context.input("Filed?")

    await rig.start(job)
    await rig.until(JobState.ASKING)
    await store_in_wrapped_form(rig)
    await rig.restart()
    assert await rig.finish() == "yes"


@on_rig
async def test_a_job_whose_stored_defaults_are_wrapped_resumes_with_them(rig):
    def version(default):
        async def job(context: zmesh.Context, number: int = default) -> int:
            await asyncio.gather(asyncio.sleep(0.1), context.sleep(0.2))
            await context.input("Filed?")
            return number

        return job

    await rig.start(version(1))
    await rig.until(JobState.ASKING)
    await store_in_wrapped_form(rig)
    await rig.restart(version(2))
    assert await rig.finish() == 1
