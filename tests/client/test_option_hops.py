"""Each option survives the hop from a client to its node."""

from queue import SimpleQueue

import pytest

import zmesh
from tests.support.options import (
    CALL_OPTIONS,
    JOB_OPTIONS,
    MESSAGE_OPTIONS,
    Probe,
    assert_arrived,
    cases,
    job_options,
    job_probe,
    message_options,
    noting_requests,  # noqa: F401  # a fixture
    probe,
    stream_probe,
)
from tests.support.real_meshes import PATIENCE_S

pytestmark = pytest.mark.parametrize("api_kind", ["blocking", "async"])


@pytest.fixture
def node(make_worker):
    """With the timings of other tests, a new host of actors would wait nine seconds for a possible predecessor."""
    node = make_worker(timings=zmesh.Timings(least_wait_s=30.0))
    node.serve()
    return node


def test_options_of_messages_and_events_survive(api, node):
    received = SimpleQueue()
    agent = node.do(node.network.register_agent(9, handler=lambda message: received.put(message) or b""))
    node.do(agent.join_group("rooms"))
    for send, names in (
        (lambda **given: api.send(9, b"1", **given), "priority ttl_ms encoding durable"),
        (lambda **given: api.request(9, b"1", **given), "priority encoding"),
        (lambda **given: api.broadcast(b"1", **given), "encoding"),
        (lambda **given: api.topic("rooms", int).publish(1, **given), "key durable"),
    ):
        for given in cases(MESSAGE_OPTIONS, names):
            send(**given)
            assert_arrived(given, message_options(received.get(timeout=PATIENCE_S)))


@pytest.mark.usefixtures("noting_requests")
def test_options_of_calls_and_jobs_survive(api, node):
    node.serve(probe, stream_probe, Probe, job_probe)
    for call in (
        lambda **given: api.remote(probe, **given)(),
        lambda **given: api.remote("probe", **given)(),
        lambda **given: [*api.remote(probe, **given).map([0.0])][-1],
        lambda **given: [*api.remote(stream_probe, **given)()][-1],
        lambda **given: api.remote(Probe.write, key="k", **given)(),
        lambda **given: [*api.remote(Probe.stream, key="k", **given)()][-1],
    ):
        for given in cases(CALL_OPTIONS):
            assert_arrived(given, call(**given))
        reports = []
        call(on_progress=reports.append)
        assert [each.text for each in reports] == ["half"]
    for given in cases(JOB_OPTIONS):
        for job in api.remote(job_probe, **given).spawn(), api.jobs.spawn("job_probe", b"{}", **given):
            assert_arrived(given, job_options(job.status()))


@pytest.mark.usefixtures("noting_requests")
def test_wait_for_ready_survives(api, node):
    ways = (
        lambda **given: api.send(9, **given),
        lambda **given: api.request(9, **given),
        lambda **given: api.remote(probe, **given)(),
        lambda **given: api.remote("probe", **given)(),
        lambda **given: api.remote("probe", **given)(0.0),
        lambda **given: api.remote(probe, **given).all(),
        lambda **given: [*api.remote(probe, **given).map([0.0])],
        lambda **given: [*api.remote(stream_probe, **given)()],
    )
    for way in ways:
        with pytest.raises(zmesh.RequestTimeout, match=r"no receiver was ready within 0\.[12]\d? s"):
            way(wait_for_ready=True, timeout_s=0.2)
        with pytest.raises(zmesh.UsageError, match="must be True or False"):
            way(wait_for_ready=60)
    node.do(node.network.register_agent(9, handler=lambda message: b""))
    node.serve(probe, stream_probe)
    for way in ways:
        way(wait_for_ready=True)
