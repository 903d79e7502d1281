"""OpenTelemetry: what agents send belongs to the trace of whoever made them send it."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

import zmesh
from tests.support import PROGRAMS
from tests.support.processes import ROOT
from tests.support.real_meshes import PATIENCE_S, Mesh, agents, in_loop, node_of, until

TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"
PARENT = {"traceparent": f"00-{TRACE}-00f067aa0ba902b7-01"}


@pytest.mark.slow
def test_a_request_through_four_agents_with_a_killed_node_and_a_retry_is_one_trace(home: Path) -> None:
    program = PROGRAMS / "traced_child.py"
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    done = subprocess.run(
        [sys.executable, str(program), str(home)], env=environment, stdout=subprocess.PIPE, timeout=120, check=True
    )
    found = json.loads(done.stdout)
    assert found["answers"] == ["stored this", "stored as items"]
    by_id = {span["id"]: span for span in found["spans"]}
    (root,) = (span for span in found["spans"] if span["name"] == "the user's own")
    spans = [span for span in found["spans"] if span["trace"] == root["trace"]]
    assert [span for span in spans if span["parent"] not in by_id] == [root], "there is no gap"
    (last,) = (span for span in spans if span["name"] == "process 5")
    way = [last]
    while way[-1] is not root:
        way.append(by_id[way[-1]["parent"]])
    worker = way[2]["name"].removeprefix("process ")
    names = ["request 5", f"process {worker}", f"request {worker}", "request work", "process 2", "request 2"]
    assert [span["name"] for span in way] == ["process 5", *names, "the user's own"]
    (lost,) = (span for span in spans if span["status"] == "ERROR")
    assert lost["parent"] == way[4]["id"], "the attempt before it"
    assert lost["attributes"]["error.type"] == "PeerLost"

    attributes = last["attributes"]
    assert attributes.pop("zmesh.from_node").startswith("worker")
    assert attributes == {
        "messaging.system": "zmesh",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": "5",
        "messaging.client.id": "desk",
        "messaging.message.id": found["asked"],
        "messaging.message.body.size": len("this"),
        "zmesh.from_agent": worker,
    }
    alone = [span for span in found["spans"] if span["trace"] != root["trace"] and span["name"].endswith(" 5")]
    assert [(span["name"], span["kind"], span["attributes"].get("error.type")) for span in alone] == [
        ("process 5", "SERVER", None),
        ("stream 5", "CLIENT", None),
        ("process 5", "SERVER", "ValueError"),
        ("request 5", "CLIENT", "HandlerFailed"),
    ]
    assert {"request", "process"} <= {span["name"] for span in found["spans"]}, "a random id is in no name"
    assert way[1]["attributes"]["messaging.message.id"] == found["asked"]
    assert found["why"] == root["trace"]
    assert f"trace {root['trace']}" in found["text"]


Send = Callable[[zmesh.Agent], Awaitable[Any]]


async def _stream(agent: zmesh.Agent) -> None:
    assert [item async for item in agent.stream(9, b"stream", timeout_s=PATIENCE_S)] == [b"an item"]


SENDS: dict[str, Send] = {
    "send": lambda agent: agent.send(9, b"send"),
    "to a capability": lambda agent: agent.send(zmesh.Capability("work"), b"work"),
    "urgent": lambda agent: agent.send(9, b"now", priority=zmesh.MessagePriority.HIGH, ttl_ms=60_000),
    "large": lambda agent: agent.send(9, bytes(3_000_000)),
    "durable": lambda agent: agent.send(9, b"durable", durable=True),
    "sealed": lambda agent: agent.send(9, b"sealed", sealed=True),
    "request": lambda agent: agent.request(9, b"request", timeout_s=PATIENCE_S),
    "followed": lambda agent: agent.request(9, b"request", idle_timeout_s=PATIENCE_S),
    "stream": _stream,
    "publish": lambda agent: agent.publish("news", b"published", key="about"),
    "publish sealed": lambda agent: agent.publish("news", b"published", sealed=True),
    "broadcast": lambda agent: agent.broadcast(b"to all"),
    "queue": lambda agent: agent.publish("jobs", b"queued"),
}


@in_loop
async def test_a_node_whose_program_does_not_trace_hands_traces_on(home: Path) -> None:
    """From agent 7 to agent 9 on another node, and what that sends in turn comes to agent 8."""
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        heard: list[tuple[int, dict[str, str]]] = []

        async def pass_on(message: zmesh.AgentMessage) -> Any:
            heard.append((9, message.trace_headers))
            await nine.send(8, b"in turn")
            return items() if message.is_stream else None

        async def items() -> Any:
            yield b"an item"

        await a.register_agent(8, handler=lambda message: heard.append((8, message.trace_headers)))
        seven = await a.register_agent(7)
        nine = await b.register_agent(9, ["work"], handler=pass_on)
        await nine.join_group("news")
        await nine.join_group("jobs", queue="workers")
        await asyncio.gather(a.registry.wait_for_agent(9, PATIENCE_S), b.registry.wait_for_agent(8, PATIENCE_S))
        await until(lambda: a.registry.agents(capability="work"), "what it can do is known")
        await until(lambda: a.registry.queues_of("jobs"), "its queue is known")
        await seven.send(9, b"before all traces")
        await until(lambda: heard == [(9, {}), (8, {})], "both have heard of it")
        assert not node_of(a).plane.runtime.tracing.is_on
        for number, (how, send) in enumerate(SENDS.items(), 1):
            headers = {"traceparent": f"00-{TRACE}-{number:016x}-01"}
            with a.continue_trace(headers):
                await send(seven)
            await until(lambda: (9, headers) in heard and (8, headers) in heard, f"both have heard of it: {how}")  # noqa: B023  # it is awaited here
            heard.clear()
            await send(seven)
            await until(lambda: (9, {}) in heard and (8, {}) in heard, f"both have heard of it without: {how}")


@in_loop
async def test_what_a_reader_sends_belongs_to_the_message_that_it_read_last(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        heard: list[dict[str, str]] = []
        seven, nine = await agents(a, b, handler=lambda message: heard.append(message.trace_headers))

        async def read() -> None:
            async for message in nine:
                await nine.send(7, message.payload)
            await asyncio.sleep(0)

        reading = asyncio.create_task(read())
        with a.continue_trace(PARENT):
            await seven.send(9, b"traced")
        await until(lambda: heard, "it was answered")
        await seven.send(9, b"not traced")
        await until(lambda: len(heard) == 2, "it was answered")
        assert heard == [PARENT, {}]
        await nine.close()
        await reading


@in_loop
async def test_without_opentelemetry_s_api_messages_that_are_traced_arrive(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, _ = await agents(a, b, b_handler=lambda message: message.payload)
        with a.continue_trace(PARENT):
            monkeypatch.setitem(sys.modules, "opentelemetry", None)
            tracing = node_of(b).plane.runtime.tracing
            tracing.follow()
            assert not tracing.is_on
            monkeypatch.undo()
            assert (await seven.request(9, b"asked", timeout_s=PATIENCE_S)).payload == b"asked"
        assert not tracing.is_on
