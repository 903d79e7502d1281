"""Programs that trace with OpenTelemetry's SDK: a desk that asks for work, and the workers that it starts.

The first worker that is asked dies of it. At the end the desk prints what it knows, as JSON. Arguments: the home
directory, and for a worker its name and the address of the desk.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import zmesh
from tests.support.processes import start
from tests.support.real_meshes import PATIENCE_S, config, until

PLANNER, WORKER, STORE, SPANS = 2, 100, 5, 200  # agents; a worker's spans are asked of agent SPANS plus its number
exporter = InMemorySpanExporter()


def _as_json(span: ReadableSpan) -> dict[str, Any]:
    context = span.get_span_context()
    assert context is not None
    return {
        "name": span.name,
        "kind": span.kind.name,
        "trace": trace.format_trace_id(context.trace_id),
        "id": context.span_id,
        "parent": span.parent.span_id if span.parent is not None else None,
        "attributes": dict(span.attributes or {}),
        "status": span.status.status_code.name,
    }


def _spans() -> list[dict[str, Any]]:
    return [_as_json(span) for span in exporter.get_finished_spans()]


async def _work(home: str, name: str, address: str) -> None:
    async with zmesh.AgentNetwork(config(Path(home), name, bootstrap=(address,))) as network:
        number = int(name[-1])

        async def handle(message: zmesh.AgentMessage) -> bytes:
            with suppress(FileExistsError):
                os.mkdir(f"{home}/somebody has died")
                os.kill(os.getpid(), signal.SIGKILL)
            return (await agent.request(STORE, message.payload, timeout_s=PATIENCE_S)).payload

        agent = await network.register_agent(WORKER + number, ["work"], handler=handle)
        await network.register_agent(SPANS + number, handler=lambda _: json.dumps(_spans()).encode())
        await network.registry.wait_for_agent(STORE, PATIENCE_S)
        await asyncio.to_thread(sys.stdin.read)


async def _ask(home: str) -> None:
    async with AsyncExitStack() as stack, zmesh.AgentNetwork(config(Path(home), "desk")) as desk:

        async def plan(message: zmesh.AgentMessage) -> bytes:
            to = zmesh.Capability("work")
            return (await planner.request(to, message.payload, timeout_s=PATIENCE_S, idempotent=True)).payload

        def store(message: zmesh.AgentMessage) -> bytes:
            ids.append(message.message_id)
            if not message.payload:
                raise ValueError("there is nothing to store")
            return b"stored " + message.payload

        ids: list[str] = []
        asker = await desk.register_agent(1)
        planner = await desk.register_agent(PLANNER, handler=plan)
        await desk.register_agent(STORE, handler=store)
        for name in ("worker1", "worker2"):
            worker = stack.enter_context(start([sys.executable, __file__, home, name, desk.info().addresses[0]]))
            stack.callback(worker.kill)
        for number in (1, 2):
            await desk.registry.wait_for_agent(SPANS + number, PATIENCE_S)
        with trace.get_tracer("a program").start_as_current_span("the user's own"):
            answer = await asker.request(PLANNER, b"this", timeout_s=PATIENCE_S)
        await until(
            lambda: len(desk.registry.agents(capability="work", status=zmesh.NodeStatus.ACTIVE)) == 1, "one left"
        )
        items = [item async for item in asker.stream(STORE, b"as items")]
        with suppress(zmesh.HandlerFailed):
            await asker.request(STORE, b"", timeout_s=PATIENCE_S)
        await asker.request((await desk.register_agent(handler=lambda _: None)).agent_id, timeout_s=PATIENCE_S)
        (left,) = desk.registry.agents(capability="work", status=zmesh.NodeStatus.ACTIVE)
        others = await asker.request(SPANS + left.agent_id - WORKER, timeout_s=PATIENCE_S)
        said = await desk.why(ids[0])
        found = {
            "answers": [answer.payload.decode(), *map(bytes.decode, items)],
            "spans": _spans() + json.loads(others.payload),
        }
        print(json.dumps(found | {"asked": ids[0], "why": said.trace_id, "text": str(said)}))


if __name__ == "__main__":
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    zmesh.run(_ask(*sys.argv[1:]) if len(sys.argv) == 2 else _work(*sys.argv[1:]))
