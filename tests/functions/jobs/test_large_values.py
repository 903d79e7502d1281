"""Arguments, steps, answers and results that are stored in chunks, in the simulator."""

import asyncio
import base64
import dataclasses
import json
import uuid
from contextlib import aclosing

import pytest

import zmesh
from tests.security.simulated.test_policy_changes import pair, phone_may
from tests.support.jobs import IMAGE, MIB, chunk_keys, first_chunk, keep, serving, store_of, until
from tests.support.meshes import simulated
from zmesh import JobState
from zmesh.state.protocol.kv_store import Delete, Get, Put, Txn

pytestmark = pytest.mark.computes


async def stored_bytes(node):
    items, _ = await store_of(node).items("~job/", 5.0)
    return sum(len(item.value) for item in items)


@zmesh.function(durable=True)
async def edit(context: zmesh.Context, image: bytes) -> bytes:
    flipped = await context.step(flip, image)
    return flipped + await context.input("Which overlay?", bytes)


async def flip(image: bytes) -> bytes:
    return image[::-1]


@simulated
async def test_an_argument_and_a_result_can_have_16_mib(mesh):
    node = await serving(mesh, keep)
    data = (IMAGE * 16)[: 16 * MIB]
    assert await (await node.remote(keep).spawn(data)).result() == data
    from_json = await node.jobs.spawn("keep", b'{"data": "%b"}' % base64.b64encode(data))
    assert await from_json.result() == data
    with pytest.raises(zmesh.MessageTooLarge, match="the limit for one value is 16 MiB: split the data"):
        await node.remote(keep).spawn(data + bytes(64 * 1024))


@simulated
async def test_a_history_holds_several_steps_of_16_mib(mesh):
    async def render() -> bytes:
        return bytes(16 * MIB)

    @zmesh.function(durable=True)
    async def film(context: zmesh.Context) -> int:
        return sum([len(await context.step(render)) for _ in range(5)])

    node = await serving(mesh, film)
    assert await (await node.remote(film).spawn()).result() == 80 * MIB


@simulated
async def test_a_replay_restores_large_steps_changes_answers_and_children(mesh):
    calls = []

    async def draw(gallery: list[bytes]) -> bytes:
        calls.append("draw")
        gallery.append(IMAGE)
        return IMAGE[::-1]

    @zmesh.function(durable=True, retries=2, concurrency_key="title")
    async def album(context: zmesh.Context, title: str, cover: bytes) -> list[bytes]:
        gallery = [cover]
        gallery.append(await context.step(draw, gallery))
        gallery.append(await context.input("Which overlay?", bytes))
        gallery.append(await (await node.remote(keep).spawn(cover[1:])).result())
        calls.append("end")
        if len(calls) < 4:
            raise ValueError(title)
        return gallery

    node = await serving(mesh, album, keep)
    job = await node.remote(album).spawn("Alps", IMAGE)
    await until(job, JobState.ASKING)
    second = await node.remote(album).spawn("Alps", IMAGE)
    await asyncio.sleep(10)
    assert (await second.status()).starts == 0
    await second.cancel()
    assert [step.name for step in await job.steps()] == ["draw"]
    assert base64.b64decode(json.loads(await job.arguments_json())["cover"]) == IMAGE
    await job.answer(IMAGE[2:])
    assert await job.result() == [IMAGE, IMAGE, IMAGE[::-1], IMAGE[2:], IMAGE[1:]]
    assert base64.b64decode(json.loads(await job.result_json())[2]) == IMAGE[::-1]
    assert calls == ["draw", "end", "end", "end"]


@dataclasses.dataclass
class Chat:
    session: str = dataclasses.field(default_factory=lambda: uuid.uuid4().hex)


@simulated
async def test_a_document_that_every_step_gets_is_stored_once(mesh):
    async def turn(messages: list[dict], pdf: bytes) -> int:
        messages.append({"role": "assistant", "content": f"page {len(messages)}"})
        return len(pdf)

    default_chat = Chat()

    @zmesh.function(durable=True)
    async def agent(context: zmesh.Context, pdf: bytes, chat: Chat = default_chat) -> None:
        messages = [{"role": "user", "content": pdf, "session": chat.session}]
        for _ in range(50):
            await context.step(turn, messages, pdf)
        await context.input("More?")

    node = await serving(mesh, agent)
    await until(await node.remote(agent).spawn(IMAGE), JobState.ASKING)
    assert await stored_bytes(node) < 1.1 * len(IMAGE)


@simulated
async def test_only_the_result_outlasts_a_job_and_retention_counts_its_size(mesh):
    node = await serving(mesh, edit, durable_limit_bytes=12 * MIB)
    for _ in range(3):
        job = await node.remote(edit).spawn(IMAGE)
        await until(job, JobState.ASKING)
        await job.answer(IMAGE)
        assert await job.result() == IMAGE[::-1] + IMAGE
    await asyncio.sleep(1)
    assert [f"/result/{job.id} " in key for key in await chunk_keys(node)] == [True] * 6


@simulated
async def test_the_backlog_counts_whole_mib_and_a_refused_spawn_stores_nothing(mesh):
    node = await mesh.node("desk", durable_limit_bytes=4 * 6 * MIB)
    first, _ = [await node.remote(keep).spawn(IMAGE * 2) for _ in range(2)]
    keys = await chunk_keys(node)
    for data in (b"", IMAGE * 2):
        with pytest.raises(zmesh.BacklogFull, match="2 unfinished jobs"):
            await node.remote(keep).spawn(data)
    assert await chunk_keys(node) == keys
    await first.cancel()
    await node.remote(keep).spawn(IMAGE * 2)
    with pytest.raises(zmesh.BacklogFull):
        await first.retry()


@simulated
async def test_large_json_arguments_must_be_an_object_even_without_a_worker(mesh):
    node = await mesh.node("desk")
    await node.remote(keep).spawn(b"")
    text = b'"%b"' % base64.b64encode(IMAGE)
    await node.jobs.spawn("keep", b'{"data": %b}' % text)
    with pytest.raises(zmesh.InvalidArguments, match="must be a JSON object"):
        await node.jobs.spawn("keep", text)


@simulated
async def test_a_caller_sends_its_arguments_once_and_gets_no_chunk_for_a_listing(mesh):
    worker = await serving(mesh, edit)
    caller = await mesh.node("caller", client=True)
    job = await caller.remote(edit).spawn(IMAGE)
    await until(job, JobState.ASKING)
    assert len(await job.steps()) == len(await caller.jobs.list()) == 1
    assert len(IMAGE) < caller.statistics().bytes_sent < 1.05 * len(IMAGE)
    assert worker.statistics().bytes_sent < 0.05 * len(IMAGE)


@simulated
async def test_spawns_with_one_id_leave_one_copy(mesh):
    node = await mesh.node("desk")
    await asyncio.gather(*(node.remote(keep).spawn_as("cat", IMAGE) for _ in range(3)))
    assert len(await chunk_keys(node)) == 4
    _, revision = await store_of(node).items("none", 5.0)
    await node.remote(keep).spawn_as("cat", IMAGE)
    assert await store_of(node).items("none", 5.0) == ([], revision)


@simulated
async def test_a_cancelled_spawn_deletes_its_chunks(mesh):
    node = await serving(mesh, keep)
    caller = await mesh.node("caller", client=True)
    spawning = asyncio.ensure_future(caller.remote(keep).spawn(IMAGE * 4))
    await first_chunk(caller, "~job/keep/")
    spawning.cancel()
    await asyncio.wait([spawning])
    assert (await chunk_keys(node), await node.jobs.list()) == ([], [])


@simulated
async def test_a_job_that_is_cancelled_while_it_stores_its_result_leaves_no_chunks(mesh):
    @zmesh.function(durable=True)
    async def draw() -> bytes:
        return IMAGE * 8

    desk = await mesh.node("desk")
    job = await desk.remote(draw).spawn()
    worker = await serving(mesh, draw)
    await first_chunk(worker, "~job/draw/")
    assert await job.cancel()
    await asyncio.sleep(5)
    assert await chunk_keys(desk) == []


@simulated
async def test_chunks_need_the_permissions_of_their_value(mesh):
    hub, phone = await pair(mesh, phone_may('may.ask = ["edit"]'))
    await hub.serve(edit)
    await hub.remote(keep).spawn(IMAGE)
    job = await phone.remote(edit).spawn(IMAGE)
    await until(job, JobState.ASKING)
    await job.answer(IMAGE)
    assert await job.result() == IMAGE[::-1] + IMAGE
    keys = await chunk_keys(hub)
    forbidden = [Get(key) for key in keys if key.startswith("~job/keep/")]
    forbidden += [write for key in keys if "/result/" in key for write in (Put(key, b""), Delete(key))]
    assert len(forbidden) == 16
    for operation in forbidden:
        with pytest.raises(zmesh.Refused):
            await store_of(phone).execute(Txn((), (operation,)), 5.0)


@simulated
async def test_an_upload_continues_after_an_outage(mesh):
    @zmesh.function(durable=True)
    async def draw() -> bytes:
        return IMAGE * 8

    desk = await mesh.node("desk")
    job = await desk.remote(draw).spawn()
    await serving(mesh, draw)
    async with aclosing(store_of(desk).watch_prefix("~job/draw/chunk/1/", 1)) as changes:
        (second,) = await anext(changes)
    with mesh.simulation.partition("worker"):
        await asyncio.sleep(8)
    assert not (await job.status()).has_ended
    assert await job.result() == IMAGE * 8
    (first,), _ = await store_of(desk).items("~job/draw/chunk/0/", 5.0)
    assert first.mod_revision < second.mod_revision
