"""A ``ReplyStream`` behaves alike in both clients, attached or not. The watch of a job is the example."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from typing import Any

import pytest

import zmesh
from tests.client.apis import Awaiting
from tests.support.real_meshes import config
from zmesh.client.async_channels import Dispatcher
from zmesh.client.sender import BlockingSender, run_blocking
from zmesh.node.clients.messages import Op, Request, decode

ATTACHED = ["blocking", "async"]


@zmesh.function(durable=True)
async def later() -> None:
    pass


class Watch:
    """An open stream, whose job stays queued until it is cancelled."""

    def __init__(self, sender: Any, job: Any) -> None:
        self.job = job
        self.stream = sender.open(Request(Op.JOB_WATCH, "later", job_id=job.id))

    def state(self, timeout_s: float | None = None) -> str | None:
        item = self.stream.receive(timeout_s)
        if not isinstance(self.stream, Awaiting):
            item = run_blocking(item)
        return item and decode(item)["state"]


@pytest.fixture
def watch(api_kind, node) -> Iterator[Watch]:
    job = Awaiting(node.network, node.loop).remote(later, delay_s=1000).spawn()
    settings = config(node.home, None)
    is_async = api_kind.startswith("async")
    client = Awaiting(Dispatcher(settings), node.loop) if is_async else zmesh.connect(settings)
    watch = Watch(client if is_async else BlockingSender(client), job)
    assert watch.state() == "queued"
    yield watch
    del watch.stream
    client.close()


@pytest.mark.parametrize("api_kind", [*ATTACHED, "blocking-own-node", "async-own-node"])
def test_a_stream_stays_open_after_a_timeout(watch):
    for timeout_s in (0, 0.01):
        with pytest.raises(TimeoutError):
            watch.state(timeout_s)
    watch.job.cancel()
    assert [watch.state(), watch.state(), watch.state()] == ["cancelled", None, None]


@pytest.mark.parametrize("api_kind", ATTACHED)
def test_a_reader_times_out_while_its_node_restarts_and_then_continues(watch, node):
    for _ in range(2):
        node.stop_accepting()
        for _ in range(12):
            with pytest.raises(TimeoutError):
                watch.state(0.001)
        node.accept()
        assert watch.state() == "queued"
    assert node.members() == ["worker"]


@pytest.mark.parametrize("api_kind", ["blocking", "blocking-own-node"])
def test_a_stream_stays_open_after_ctrl_c(watch):
    threading.Timer(0.1, signal.pthread_kill, [threading.get_ident(), signal.SIGINT]).start()
    with pytest.raises(KeyboardInterrupt):
        watch.state()
    watch.job.cancel()
    assert watch.state() == "cancelled"
