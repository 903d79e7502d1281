"""Outside any step, an async job's call of a function or an actor is a step."""

import asyncio
import dataclasses
import functools
import itertools

import pytest
from msgspec.structs import replace

import zmesh
from tests.functions.jobs.test_jobs import SoldOut
from tests.functions.jobs.test_replay import on_rig
from tests.functions.jobs.test_store import Stored
from tests.support.directed import serve
from tests.support.jobs import serving, until
from tests.support.meshes import simulated
from zmesh import JobState
from zmesh.functions.jobs.records import JobKeys, write_record
from zmesh.functions.jobs.replay.journal import MAX_STEPS, JobJournal
from zmesh.state.protocol.chunks import MAX_VALUE_BYTES
from zmesh.state.protocol.kv_store import Put

pytestmark = pytest.mark.computes


class Bank:
    def __init__(self):
        self.charges = []

    @zmesh.function(raises=SoldOut)
    async def charge(self, amount: int) -> int:
        self.charges.append(amount)
        if amount < 0:
            raise SoldOut("nothing is left")
        return len(self.charges)

    @zmesh.function
    async def forward(self, context: zmesh.Context, amount: int) -> int:
        return await context.network.remote(self.charge)(amount)

    @zmesh.function
    async def receipts(self, amount: int):
        yield await self.charge(amount)


@zmesh.actor
@dataclasses.dataclass
class Account:
    total: int = 0

    @zmesh.function
    async def add(self, amount: int) -> int:
        self.total += amount
        return self.total


async def start(rig, call, *functions, **options):
    """Start a job that returns what ``call(context)`` has returned, and wait until it asks a question."""

    async def job(context: zmesh.Context) -> str:
        result = await call(context)
        await context.input("Filed?")
        return repr(result)

    await rig.start(job, **options)
    for function in functions:
        await serve(rig.store, function)
    await rig.until(JobState.ASKING)


async def resume_twice(rig):
    await rig.restart(is_crash=False)
    await rig.restart()
    return await rig.finish()


@pytest.mark.parametrize("target", ["function", "name", "description"])
@on_rig
async def test_a_call_outside_any_step_is_made_once_however_the_job_resumes(rig, target):
    bank = Bank()

    async def call(context):
        while not (descriptions := [each for each in await context.network.functions() if each.name == "charge"]):
            await context.sleep(1)
        charge = context.network.remote(
            {"function": bank.charge, "name": "charge", "description": descriptions[0]}[target]
        )
        return await charge(25), await charge(25), sorted(await asyncio.gather(charge(1), charge(1)))

    await start(rig, call, bank.charge)
    assert (await resume_twice(rig), bank.charges) == ("(1, 2, [3, 4])", [25, 25, 1, 1])


@on_rig
async def test_a_finished_job_keeps_a_preview_only_of_the_calls_that_it_has_made_steps_itself(rig):
    bank = Bank()

    async def call(context):
        charge = context.network.remote(bank.charge)
        return await charge(25), await context.step(charge, 25)

    await start(rig, call, bank.charge)
    await rig.finish()
    assert [step.result for step in await rig.do("steps") if step.kind == "step"] == ["", "2"]


@on_rig
async def test_a_call_of_an_actor_is_made_once(rig):
    async def call(context):
        return [await context.network.remote(Account.add, key=key)(25) for key in "aab"]

    await start(rig, call, Account)
    assert await resume_twice(rig) == "[25, 50, 25]"


@on_rig
async def test_a_replay_raises_the_recorded_exception_of_a_call(rig):
    bank = Bank()

    async def call(context):
        with pytest.raises(SoldOut) as raised:
            await context.network.remote(bank.charge)(-1)
        return str(raised.value)

    await start(rig, call, bank.charge)
    assert (await resume_twice(rig), bank.charges) == ("'nothing is left'", [-1])


async def items_of(stream):
    return [item async for item in stream]


UNRECORDED = {
    "idempotent": lambda remote, bank: remote(bank.charge, idempotent=True)(25),
    "stream": lambda remote, bank: items_of(remote(bank.receipts)(25)),
    "stream by name": lambda remote, bank: items_of(remote("receipts")(25)),
    "map": lambda remote, bank: items_of(remote(bank.charge).map([25])),
    "all": lambda remote, bank: remote(bank.charge, wait_for_ready=True).all(25),
}


@pytest.mark.parametrize("kind", UNRECORDED)
@on_rig
async def test_every_replay_repeats_what_is_no_single_call_or_is_idempotent(rig, kind):
    bank = Bank()
    await start(rig, lambda context: UNRECORDED[kind](context.network.remote, bank), bank.charge, bank.receipts)
    await resume_twice(rig)
    assert bank.charges == [25] * 3


@simulated
async def test_calls_inside_a_step_or_a_called_function_are_no_steps(mesh):
    bank = Bank()

    async def pay(context: zmesh.Context) -> int:
        return await context.network.remote(bank.charge)(1)

    @zmesh.function(durable=True)
    async def order(context: zmesh.Context) -> None:
        await context.step(pay, context)
        await context.step(context.network.remote(bank.charge), 2)
        await context.network.remote(bank.forward, idempotent=True)(3)

    job = await (await serving(mesh, order, bank.charge, bank.forward)).remote(order).spawn()
    await job.result()
    assert ([step.name for step in await job.steps()], bank.charges) == (["pay", "charge"], [1, 2, 3])


@pytest.mark.parametrize("is_async", [False, True])
@simulated
async def test_a_sync_job_records_no_call_unless_it_only_wraps_an_async_one(mesh, is_async):
    bank = Bank()
    loop = asyncio.get_running_loop()
    calls = []

    async def order(context: zmesh.Context) -> int:
        return await context.network.remote(bank.charge)(25)

    @zmesh.function(durable=True)
    @functools.wraps(order)
    def wrapper(context):
        if is_async:
            return order(context)
        calls.append(asyncio.run_coroutine_threadsafe(order(context), loop))
        return asyncio.wait_for(asyncio.wrap_future(calls[0], loop=loop), 10)

    job = await (await serving(mesh, wrapper, bank.charge)).remote(wrapper).spawn()
    assert await job.result() == 1
    assert [step.name for step in await job.steps()] == (["charge"] if is_async else [])


@on_rig
async def test_a_call_in_a_finally_block_is_not_made_when_the_job_moves(rig):
    bank = Bank()

    async def job(context: zmesh.Context) -> str:
        try:
            return await context.input("Filed?")
        finally:
            await context.network.remote(bank.charge)(25)

    await rig.start(job)
    await serve(rig.store, bank.charge)
    await rig.until(JobState.ASKING)
    await resume_twice(rig)
    assert bank.charges == [25]


@simulated
async def test_a_task_that_outlives_its_job_makes_ordinary_calls(mesh):
    bank = Bank()
    tasks = []

    @zmesh.function(durable=True)
    async def order(context: zmesh.Context) -> None:
        tasks.append(asyncio.create_task(context.network.remote(bank.charge)(25)))

    await (await (await serving(mesh, order, bank.charge)).remote(order).spawn()).result()
    assert await tasks[0] == 1


@simulated
async def test_arguments_that_cannot_be_sent_raise_the_error_of_an_ordinary_call(mesh):
    bank = Bank()

    @zmesh.function(durable=True)
    async def order(context: zmesh.Context) -> None:
        await context.network.remote(bank.charge)(object())

    job = await (await serving(mesh, order, bank.charge)).remote(order).spawn()
    status = await until(job, JobState.FAILED)
    assert (status.error_type, "amount" in status.error_text) == ("InvalidArguments", True)


@on_rig
async def test_a_job_that_began_in_an_earlier_format_keeps_its_calls_unrecorded(rig):
    bank = Bank()
    options = {"idempotent": True}  # The first attempt leaves the history that an earlier format has.

    async def call(context):
        await context.network.remote(bank.charge, **options)(25)
        return await context.step(rig.tell, "shipped")

    await start(rig, call, bank.charge)
    await rig.worker.leave()
    stored = await rig.store.call(Stored, rig.store.network)
    keys = JobKeys("job")
    for key in keys.open + rig.job.id, keys.status + rig.job.id:
        record = await rig.store.call(stored.record, key)
        await rig.store.call(stored.write, Put(key, write_record(replace(record, worker_format=6))))
    options.clear()
    await rig.restart()
    await rig.restart()
    assert (await rig.finish(), rig.effects, bank.charges) == ("'shipped'", ["shipped"], [25] * 3)


# -- errors name the option --------------------------------------------------------------------------------------------


@on_rig
async def test_a_replay_that_calls_with_other_arguments_is_blocked_and_names_the_option(rig):
    bank = Bank()
    amounts = itertools.count(1)
    await start(rig, lambda context: context.network.remote(bank.charge)(next(amounts)), bank.charge)
    await rig.restart()
    assert "idempotent=True" in (await rig.until(JobState.BLOCKED)).obstacle
    assert bank.charges == [1]


@simulated
async def test_a_job_that_polls_until_its_history_is_full_fails_and_names_the_option(mesh, monkeypatch):
    bank = Bank()
    load = JobJournal.load

    def load_nearly_full(journal, data):
        journal.steps = MAX_STEPS - 3
        return load(journal, data)

    @zmesh.function(durable=True)
    async def poll(context: zmesh.Context) -> None:
        while True:
            await context.network.remote(bank.charge)(0)

    monkeypatch.setattr(JobJournal, "load", load_nearly_full)
    job = await (await serving(mesh, poll, bank.charge)).remote(poll).spawn()
    assert "idempotent=True" in (await until(job, JobState.FAILED)).error_text
    assert len(bank.charges) == 3


@pytest.mark.slow
@simulated
async def test_a_result_that_is_too_large_to_record_names_the_option(mesh):
    @zmesh.function
    async def download() -> bytes:
        return bytes(MAX_VALUE_BYTES + 1)

    @zmesh.function(durable=True)
    async def archive(context: zmesh.Context) -> None:
        await context.network.remote(download)()

    job = await (await serving(mesh, archive, download)).remote(archive).spawn()
    assert "idempotent=True" in (await until(job, JobState.FAILED)).error_text
