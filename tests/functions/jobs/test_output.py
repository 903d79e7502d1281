"""A job's output stream: ``Context.emit`` and ``Job.stream``."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count

import pydantic
import pytest

import zmesh
from tests.functions.jobs.test_attempts import stored
from tests.support.directed import directed, nodes_of, serve, spawn
from tests.support.etcds import SecureEtcd, need_etcd
from tests.support.jobs import KIB, serving, until
from tests.support.meshes import simulated
from tests.support.real_meshes import config
from zmesh import JobOutput, JobState
from zmesh.testing import FakeContext, Rule

pytestmark = pytest.mark.computes


async def read(job, items=None, after=0):
    items = [] if items is None else items
    async for item in job.stream(after=after):
        items.append(item)
    return items


def emitted(items):
    return [item.value for item in items if not item.supersedes]


def shown(items):
    assert [item.position for item in items] == list(range(1, len(items) + 1))
    superseded = {position for item in items for position in item.supersedes}
    return emitted(item for item in items if item.position not in superseded)


async def say(context: zmesh.Context, text: str, pause_s: float = 0.3) -> None:
    for letter in text:
        await asyncio.sleep(pause_s)
        context.emit(letter)


@zmesh.function(durable=True)
async def talk(context: zmesh.Context, text: str, pause_s: float = 0.3) -> None:
    context.emit("<")
    await context.step(say, context, text, pause_s)
    context.emit(">")


@simulated
async def test_a_reader_gets_everything_from_any_position_live_or_later(mesh):
    job = await (await serving(mesh, talk)).remote(talk).spawn("ab")
    items = await read(job)
    assert items[:2] == [JobOutput(1, "<", "", []), JobOutput(2, "a", "say", [])]
    assert shown(items) == list("<ab>")
    for after in range(6):
        assert await read(job, after=after) == items[after:]
    for after in -1, "1", True, 10**12:
        with pytest.raises(zmesh.UsageError, match="must be the position"):
            await read(job, after=after)


@simulated
async def test_tokens_are_stored_in_batches_and_arrive_within_200_ms(mesh):
    @zmesh.function(durable=True)
    async def tick(context: zmesh.Context) -> None:
        for _ in range(100):
            context.emit(mesh.now)
            await asyncio.sleep(0.02)

    node = await serving(mesh, tick)
    job = await node.remote(tick).spawn()
    delays = [mesh.now - item.value async for item in job.stream()]
    assert len(delays) == 100
    assert max(delays) < 0.2
    assert len(await stored(node, "tick/data/")) <= 22


@simulated
async def test_a_slow_reader_misses_nothing(mesh):
    job = await (await serving(mesh, talk)).remote(talk).spawn("x" * 40)
    items = []
    async for item in job.stream():
        items.append(item)
        if item.position in (3, 20):
            await asyncio.sleep(4.0)
    assert len(shown(items)) == 42


@pytest.mark.parametrize(
    ("way", "letters", "interrupted"),
    [("kill", "ad", {"say"}), ("kill", "[f", {"say", "chapter"}), ("kill", "ei", {"say"}), ("leave", "ad", set())],
)
@directed
async def test_a_job_that_moves_twice_repeats_only_the_output_of_interrupted_steps(mesh, way, letters, interrupted):
    async def chapter(context: zmesh.Context) -> None:
        context.emit("[")
        await context.step(say, context, "bc")
        context.emit("-")
        await asyncio.gather(context.step(say, context, "de"), context.step(say, context, "fg", 0.8))
        context.emit("]")

    @zmesh.function(durable=True)
    async def book(context: zmesh.Context) -> None:
        await talk(context, "aa")
        await context.step(chapter, context)
        await talk(context, "hij")

    store, *workers = await nodes_of(mesh, "a", "b", "c")
    await serve(workers[0], book)
    job = await spawn(store, book)
    items = []
    reading = store.call(read, job, items)
    for number, letter in enumerate(letters):
        await mesh.until(lambda letter=letter: letter in emitted(items), 20.0)
        if way == "kill":
            mesh.kill("ab"[number])
        else:
            await workers[number].leave()
        await serve(workers[number + 1], book)
    await reading
    assert "".join(shown(items)) == "<aa>[bc-defg]<hij>"
    assert {item.step for item in items if item.supersedes} == interrupted
    assert await store.call(read, job) == items


@directed
async def test_a_frozen_worker_adds_nothing_after_its_job_has_moved(mesh):
    store, a, b = await nodes_of(mesh, "a", "b")
    await serve(a, talk)
    job = await spawn(store, talk, "abcdef")
    items = []
    reading = store.call(read, job, items)
    await mesh.until(lambda: len(items) > 1, 5.0)
    await serve(b, talk)
    with mesh.paused("a"):
        await reading
    await asyncio.sleep(5.0)
    assert shown(items) == list("<abcdef>")
    assert await store.call(read, job) == items


@directed
async def test_writers_and_readers_outlast_outages_of_the_store(mesh):
    _, worker, reader = await nodes_of(mesh, "worker", "reader")
    await serve(worker, talk)
    job = await spawn(reader, talk, "abcdefghijkl", 3.0)
    items = []
    reading = reader.call(read, job, items)
    for letter, seconds in ("a", 4.0), ("e", 30.0):
        await mesh.until(lambda letter=letter: letter in emitted(items), 60.0)
        with mesh.rules(Rule(("worker", "reader"), ("store",), cut=True)):
            await asyncio.sleep(seconds)
    assert shown(await reading) == list("<abcdefghijkl>")


@pytest.mark.parametrize("is_nested", [False, True])
@simulated
async def test_the_output_of_failed_and_abandoned_steps_is_superseded(mesh, is_nested):
    tries = count()

    async def flaky(context: zmesh.Context) -> None:
        number = next(tries)
        context.emit("begun")
        if is_nested:
            await context.sleep(1)
        context.emit(number)
        await asyncio.sleep(2)
        if number < 4:
            raise ValueError(number)

    @zmesh.function(durable=True)
    async def insist(context: zmesh.Context) -> None:
        with suppress(ValueError):
            await context.step(flaky, context)
        with suppress(TimeoutError):
            await asyncio.wait_for(context.step(flaky, context), 1.5)
        await context.step_with(retries=2)(flaky, context)

    items = await read(await (await serving(mesh, insist)).remote(insist).spawn())
    assert shown(items) == ["begun", 4]
    assert emitted(items).count("begun") == (3 if is_nested else 5)


@pytest.mark.parametrize("is_sleep", [False, True])
@simulated
async def test_a_retry_keeps_what_the_history_confirms_and_supersedes_what_it_does_not_repeat(mesh, is_sleep):
    endings = ["abcd", "axcd", "ax"]

    @zmesh.function(durable=True, retries=1)
    async def draft(context: zmesh.Context) -> None:
        context.emit(len(endings))
        await (context.sleep(1) if is_sleep else context.step(say, context, ""))
        await say(context, endings.pop(0))
        if endings:
            raise ValueError("again")

    job = await (await serving(mesh, draft)).remote(draft).spawn()
    items = await read(job)
    assert shown(items) == [3, *"axcd"]
    await job.retry()
    await read(job, items, after=len(items))
    assert shown(items) == [3, *"ax"]
    assert emitted(items) == [3, *"abcdxcd"]


@pytest.mark.parametrize(("deployed", "expected"), [("abxc", "abcd"), ("cab", "abcd"), ("ac", "acd")])
@simulated
async def test_a_replay_repeats_nothing_if_values_were_added_moved_or_removed(mesh, deployed, expected):
    versions = ["abc", deployed]

    @zmesh.function(durable=True, retries=1)
    async def changing(context: zmesh.Context) -> None:
        await say(context, versions.pop(0), 0)
        await context.step(say, context, "")
        context.emit("d")
        assert not versions

    items = await read(await (await serving(mesh, changing)).remote(changing).spawn())
    assert shown(items) == list(expected)
    assert [value for value in emitted(items) if value != "d"] == list("abc")


@simulated
async def test_tasks_that_emit_equal_values_each_find_their_own(mesh):
    attempts = count()

    async def recite(context, pause_s, text):
        await context.step(say, context, "", pause_s)
        await say(context, text, pause_s)

    @zmesh.function(durable=True, retries=1)
    async def duet(context: zmesh.Context) -> None:
        await asyncio.gather(recite(context, 0.5, "aab"), recite(context, 0.3, "abb"))
        assert next(attempts)

    items = await read(await (await serving(mesh, duet)).remote(duet).spawn())
    assert [item.value for item in items] == list("aabbab")


@simulated
async def test_a_cancelled_job_keeps_its_partial_output_until_it_is_retried(mesh):
    job = await (await serving(mesh, talk)).remote(talk).spawn("ab", 1.0)
    async for item in job.stream():
        if item.value == "a":
            await job.cancel()
    await asyncio.sleep(2.0)
    assert shown(await read(job)) == list("<a")
    await job.retry()
    assert shown(await read(job)) == list("<ab>")


@simulated
async def test_the_end_of_a_job_supersedes_the_steps_that_are_still_running(mesh):
    @zmesh.function(durable=True)
    async def race(context: zmesh.Context, fails: bool) -> None:
        await asyncio.wait([asyncio.create_task(context.step(say, context, "x" * 99))], timeout=1.0)
        context.emit("enough")
        assert not fails

    node = await serving(mesh, talk, race)
    assert shown(await read(await node.remote(talk, time_limit_s=1).spawn("abcdef"))) == ["<"]
    for fails in False, True:
        assert shown(await read(await node.remote(race).spawn(fails))) == ["enough"]


@simulated
async def test_output_is_limited_and_leaves_room_for_the_result(mesh):
    @zmesh.function(durable=True)
    async def flood(context: zmesh.Context) -> int:
        with pytest.raises(zmesh.MessageTooLarge, match="at most 33,554,432 bytes"):  # noqa: PT012  # It counts.
            for _accepted in range(200):
                context.emit("x" * (256 * KIB - 2))
        return _accepted

    job = await (await serving(mesh, flood)).remote(flood).spawn()
    assert await job.result() == 127
    assert [item.position for item in await read(job, after=120)] == list(range(121, 128))


@simulated
async def test_output_counts_toward_retention_and_is_deleted_with_its_job(mesh):
    @zmesh.function(durable=True)
    async def dump(context: zmesh.Context) -> None:
        for _ in range(5):
            context.emit("x" * 200 * KIB)

    node = await serving(mesh, dump, durable_limit_bytes=6 * KIB * KIB)
    first = await node.remote(dump).spawn()
    await first.result()
    unfinished = first.stream()
    await anext(unfinished)
    await (await node.remote(dump).spawn()).result()
    await asyncio.sleep(1.0)
    assert len(await stored(node, "dump/data/")) == 5
    with pytest.raises(zmesh.UnknownJob, match="while its output was being read"):
        [item async for item in unfinished]


@simulated
async def test_a_call_discards_its_output(mesh):
    assert await (await serving(mesh, talk)).remote(talk)("a") is None


def test_values_become_json_and_are_checked_at_once():
    class Login(pydantic.BaseModel):
        password: pydantic.SecretStr

    context = FakeContext()
    context.emit((None, Login(password="swordfish")))
    assert context.output == [[None, {"password": "**********"}]]
    with pytest.raises(TypeError, match="serialized as JSON"):
        context.emit(object())
    with pytest.raises(zmesh.MessageTooLarge, match="at most 262,144"):
        context.emit("x" * (256 * KIB - 1))


@pytest.mark.system
def test_threads_emit_for_their_steps_in_an_etcd(tmp_path):
    need_etcd()

    def spell(context: zmesh.Context, name: str) -> None:
        for number in range(300):
            context.emit([name, number])

    async def offload(context: zmesh.Context) -> None:
        await asyncio.get_running_loop().run_in_executor(None, spell, context, "offload")

    def pool(context: zmesh.Context) -> None:
        with ThreadPoolExecutor() as threads:
            threads.submit(spell, context, "pool").result()

    @zmesh.function(durable=True)
    async def chorus(context: zmesh.Context) -> None:
        await context.step(pool, context)
        other = asyncio.create_task(context.step(say, context, "x", 1000))
        await asyncio.gather(context.step(spell, context, "spell"), context.step(offload, context))
        with pytest.raises(zmesh.UsageError, match="to which of the running steps"):
            await context.step(pool, context)
        other.cancel()
        context.emit(await context.input("More?"))

    async def main(address):
        async with zmesh.AgentNetwork(config(tmp_path, "a", strong=address)) as node:
            await node.serve(chorus)
            job = await node.remote(chorus).spawn()
            reading = asyncio.create_task(read(job))
            await until(job, JobState.ASKING)
            await job.answer("no")
            return await reading

    with SecureEtcd(tmp_path / "etcd") as etcd:
        items = asyncio.run(main(f"{etcd.address}?cacert={etcd.certificate}"))
    for name in "spell", "offload", "pool":
        assert [item.value for item in items if item.step == name] == [[name, number] for number in range(300)]
    assert shown(items)[900:] == ["no"]
