"""What the mesh's policy lets a node do with jobs, also one that does not use the library's own calls."""

import asyncio

import pytest

import zmesh
from tests.security.simulated.test_policy_changes import pair, phone_may, soon
from tests.support.meshes import simulated
from tests.support.real_meshes import node_of
from zmesh.functions.jobs.records import read_record
from zmesh.state.protocol.kv_store import Delete, Put, Range, Txn
from zmesh.state.strong.access_check import from_caller

pytestmark = pytest.mark.computes


@zmesh.function(durable=True)
async def greet(context: zmesh.Context) -> str:
    return f"{await context.input('Which word?')}, {context.caller}"


@zmesh.function(durable=True)
def secret() -> str:
    return "hidden"


@simulated
async def test_a_node_that_may_ask_has_the_jobs_of_that_function_and_no_others(mesh):
    hub, phone = await pair(mesh, phone_may('may.ask = ["greet"]'))
    for function in (greet, secret):
        await hub.serve(function)
    hidden, job = await hub.remote(secret).spawn(), await phone.remote(greet).spawn()
    await job.cancel()
    await job.retry()
    async for status in job.watch():
        if status.question:
            await job.answer("Hello")
    assert await job.result() == "Hello, phone"
    assert (await job.attempts())[-1].outcome == "done"
    assert [status.id for status in await phone.jobs.list()] == [job.id]
    theirs = phone.remote(secret).job(hidden.id)
    for call in (
        phone.remote(secret).spawn,
        theirs.status,
        theirs.result,
        theirs.cancel,
        theirs.steps,
        theirs.attempts,
    ):
        with pytest.raises(zmesh.Refused, match="ask secret"):
            await call()
    with pytest.raises(zmesh.UnknownJob):
        await phone.jobs.find(hidden.id)


@simulated
async def test_a_caller_forges_no_result_step_or_name_and_reads_no_other_function(mesh):
    hub, phone = await pair(mesh, phone_may('may.ask = ["greet"]'))
    await hub.serve(greet)
    job, store = await phone.remote(greet).spawn(), node_of(phone).state_host.strong.client
    status = f"~job/greet/status/{job.id}"
    token = read_record((await store.value(status, 5.0)).value).uid
    for operation in (
        Put(status, b"d"),
        Delete(status),
        Put(f"~job/greet/result/{job.id}", b""),
        Put(f"~job/greet/data/{token}/step 1", b""),
        Put(f"~job/greet/data/{token}/attempt 0", b""),
        Put(f"~job/greet/data/{token}/arguments", from_caller("hub", b"{}")),
        Put("~job/greet/live/worker/phone 1 1", b""),
        *map(Range, ("~", "~job", "~job/", "~job/gre", "~job/secret/")),
    ):
        with pytest.raises(zmesh.Refused):
            await store.execute(Txn((), (operation,)), 5.0)  # without the node's own check
    await store.transact(Txn((), (Put("~job/greet/live/job/rubbish", b"q\xc1"),)), 5.0)
    async for now in (await phone.remote(greet).spawn()).watch():  # the worker has outlived that
        if now.question:
            break


@simulated
async def test_a_worker_that_may_no_longer_offer_gives_up_its_jobs_until_it_may_again(mesh):
    allowed = phone_may('may.offer = ["greet"]')
    hub, phone = await pair(mesh, allowed)
    await phone.serve(greet)
    job = await hub.remote(greet).spawn()
    await asyncio.sleep(1.0)
    await hub.apply_policy(phone_may('may.ask = ["greet"]'))
    await job.answer("Hello")
    await soon(lambda: any(each.kind == "jobs_waiting" for each in phone.past_incidents()))
    assert not (await job.status()).has_ended
    await hub.apply_policy(allowed)
    assert await job.result(10) == "Hello, hub"
