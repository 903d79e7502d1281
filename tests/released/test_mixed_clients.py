"""Today's clients attach to a released node, and gain the newer operations when that node is upgraded."""

import signal
from contextlib import asynccontextmanager

import pytest

import zmesh
from tests.released.test_programs import ROOT, WORKER, python, settings  # noqa: F401  # ``settings`` is a fixture
from tests.support.real_fixtures import source_of
from tests.support.real_meshes import in_loop, until

pytestmark = pytest.mark.slow
PROGRAM = """
import zmesh

@zmesh.function(durable=True)
def double(number: int) -> int:
    return 2 * number
"""


@asynccontextmanager
async def node(source, folder, stop_signal):
    async with python(source, folder, "node.log", *WORKER) as process:
        await until(lambda: "banner" in (folder / "node.log").read_text(), "the node serves the function")
        yield
        process.send_signal(stop_signal)
        await process.wait()


@pytest.mark.parametrize("commit", ["991073b9"])
@in_loop
async def test_a_client_outlives_the_upgrade_of_its_node(tmp_path, commit):
    (tmp_path / "program.py").write_text(PROGRAM)
    remedy = "restart the node with the new version"
    async with zmesh.AsyncClient() as client:
        with zmesh.connect() as mesh:
            async with node(source_of(commit, tmp_path), tmp_path, signal.SIGTERM):
                with pytest.raises(zmesh.ConfigurationError, match=remedy):
                    mesh.send(7)
                with pytest.raises(zmesh.ConfigurationError, match=remedy):
                    await client.registry.nodes()
                with pytest.raises(zmesh.ConfigurationError, match=remedy):
                    mesh.topic("news").publish(1)
                with pytest.raises(zmesh.ConfigurationError, match=remedy):
                    await client.topic("news").publish(1)
                assert mesh.remote("double")(1) == await client.remote("double")(1) == 2
                job = mesh.jobs.spawn("double", b'{"number": 5}')
                assert (job.result(), job.result_json()) == (10, b"10")
                assert [status.state for status in job.watch()] == ["done"]
            for stop_signal in (signal.SIGKILL, signal.SIGTERM):
                async with node(ROOT, tmp_path, stop_signal):
                    assert mesh.request(zmesh.Capability("double"), b'{"number": 2}').payload == b"4"
                    assert len(await client.registry.agents("double")) == 1
                    assert job.result() == 10
                    assert "attached" in repr(mesh)
                    assert "attached" in repr(client)


@pytest.mark.parametrize("commit", ["5c7896a0"])
@in_loop
async def test_queue_member_acknowledges_its_events_on_a_node_that_skips_no_empty_items(tmp_path, commit):
    (tmp_path / "program.py").write_text(PROGRAM)
    async with node(source_of(commit, tmp_path), tmp_path, signal.SIGTERM):
        with zmesh.connect() as mesh:
            topic = mesh.topic("orders", int)
            for first in (0, 2):
                with topic.subscribe(queue="billing", durable=True) as events:
                    for order in (first, first + 1):
                        topic.publish(order, durable=True)
                        assert events.receive(60).value == order
                    count = len(mesh.registry.agents())
                await until(lambda count=count: len(mesh.registry.agents()) < count, "the subscription is closed")


@pytest.mark.parametrize("commit", ["946fe9f2"])
@in_loop
async def test_named_destination_is_refused_by_a_node_that_would_ignore_the_name(tmp_path, commit):
    (tmp_path / "program.py").write_text(PROGRAM)
    remedy = "restart the node with the new version"
    named = zmesh.Capability("double", node="robot-1")
    async with node(source_of(commit, tmp_path), tmp_path, signal.SIGTERM), zmesh.AsyncClient() as client:
        with zmesh.connect() as mesh:
            for attempt in (
                lambda api: api.remote("double", node="robot-1")(number=1),
                lambda api: api.remote("double", to=named).all(number=1),
                lambda api: api.send(named),
                lambda api: api.request(named),
            ):
                with pytest.raises(zmesh.ConfigurationError, match=remedy):
                    attempt(mesh)
                with pytest.raises(zmesh.ConfigurationError, match=remedy):
                    await attempt(client)
            with pytest.raises(zmesh.ConfigurationError, match=remedy):
                next(mesh.registry.watch())
            with pytest.raises(zmesh.ConfigurationError, match=remedy):
                await anext(client.registry.watch())
            assert mesh.request(zmesh.Capability("double"), b'{"number": 2}').payload == b"4"


@pytest.mark.parametrize("commit", ["fa555892"])
@in_loop
async def test_causal_crdt_is_refused_by_a_node_that_would_ignore_the_level(tmp_path, commit):
    (tmp_path / "program.py").write_text(PROGRAM)
    async with node(source_of(commit, tmp_path), tmp_path, signal.SIGTERM):
        with zmesh.connect() as mesh:
            with pytest.raises(zmesh.ConfigurationError, match="restart the node with the new version"):
                mesh.state.counter("visits", consistency=zmesh.ConsistencyLevel.CAUSAL).add()
            mesh.state.counter("visits").add()
            assert mesh.state.counter("visits").value() == 1
