"""The OpenTelemetry trace of a job."""

from opentelemetry.sdk.trace import sampling

from tests.functions.jobs.test_resuming import counting_on
from tests.messaging.test_tracing import sdk  # noqa: F401  # a fixture
from tests.support.directed import directed, nodes_of


@directed
async def test_a_job_has_one_trace_across_a_crash(mesh, sdk):  # noqa: F811  # the fixture
    exporter = sdk(sampling.DEFAULT_ON)
    store, a, b = await nodes_of(mesh, "a", "b")
    _, job = await counting_on(mesh, store, a, b)
    mesh.kill("a")
    assert await store.call(job.result) == ["a", "b", "b"]
    spans = [span for span in exporter.get_finished_spans() if span.name.startswith(("spawn ", "job ", "step "))]
    assert {f"{span.context.trace_id:032x}" for span in spans} == {(await store.call(job.status)).trace_id}
    names = {span.context.span_id: span.name for span in spans}
    steps = [span for span in spans if span.name == "step part"]
    assert len({span.parent.span_id for span in steps}) == 2, "each start has its own span"
    assert (names[steps[-1].parent.span_id], spans[0].name) == ("job count", "spawn count")
