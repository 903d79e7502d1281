"""Steps are listed without reading their results."""

import pytest
from pydantic import SecretStr

import zmesh
from tests.support.jobs import KIB, serving, until
from tests.support.meshes import simulated
from zmesh import JobState, JobStep
from zmesh.functions.jobs.diagnostics.timeline import Timeline, latest_steps, preview_of
from zmesh.state.protocol.kv_store import KeyValue


def step(number):
    return JobStep(str(number), "step", "node", number, number)


def test_nothing_is_written_until_the_steps_exceed_64_kib():
    timeline = Timeline("data/")
    for _ in range(2):
        timeline.add("first", step(0), 64 * KIB)
    assert timeline.next_write() is None
    timeline.mark_written()
    timeline.add("second", step(1), 1)
    assert latest_steps([KeyValue("", timeline.next_write().value, 1, 1, 1, 0)]) == [step(0), step(1)]
    timeline.mark_written()
    assert timeline.next_write() is None


@pytest.mark.parametrize("batch", [1, 7])
def test_a_ring_of_a_hundred_keys_always_has_the_latest_hundred_steps(batch):
    ring = {}
    timeline = Timeline("data/")
    for count in range(70, 800, batch):
        if count == 280:  # the job resumes
            timeline = Timeline("data/")
        for number in range(count):
            timeline.add(str(number), step(number), KIB)
        put = timeline.next_write()
        timeline.mark_written()
        ring[put.key] = KeyValue(put.key, put.value, count, count, 1, 0)
        assert latest_steps(ring.values()) == [step(number) for number in range(count)][-100:]
        assert len(put.value) < 100 * batch or count in (70, 280)
    assert len(ring) == 100


@pytest.mark.computes
@simulated
async def test_listing_steps_transfers_none_of_their_large_results(mesh):
    async def fetch(page: int) -> bytes:
        return bytes(100 * KIB if page else 1)

    @zmesh.function(durable=True)
    async def crawl(context: zmesh.Context) -> bool:
        for page in 0, 1, 2, 3, 0:
            await context.step(fetch, page)
        return await context.input("Keep them?", bool)

    worker = await serving(mesh, crawl)
    caller = await mesh.node("caller", client=True)
    job = await caller.remote(crawl).spawn()
    await until(job, JobState.ASKING)
    before = caller.statistics().bytes_received
    assert [each.name for each in await job.steps()] == ["fetch"] * 5
    assert 0 < caller.statistics().bytes_received - before < 10 * KIB

    await job.answer(True)
    await job.result()
    assert [each.result[:7] for each in await job.steps()] == [r"b'\x00'", *["<bytes>"] * 3, r"b'\x00'", "True"]
    assert (await worker.state.strong_status()).keys < 12


@pytest.mark.parametrize(
    ("result", "size", "preview"),
    [
        ([SecretStr("swordfish")], 64 * KIB, "[SecretStr('**********')]"),
        ([1], 64 * KIB + 1, "<list>... (65,537 bytes)"),
        ("x" * 298, 300, repr("x" * 298)),
        ("é" * 200, 400, f"'{'é' * 149}... (400 bytes)"),
        ("x" * 999, 99 * KIB, f"'{'x' * 299}... (101,376 bytes)"),
    ],
    ids=["secret", "large", "longest", "cut", "large string"],
)
def test_the_preview_of_a_result_is_bounded(result, size, preview):
    assert preview_of(result, size) == preview
