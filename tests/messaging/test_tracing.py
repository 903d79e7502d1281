"""Messages that are not recorded take short ways, and their traces stay what OpenTelemetry would make them."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
from opentelemetry import baggage, context, propagate, trace
from opentelemetry.propagators.textmap import TextMapPropagator
from opentelemetry.sdk.trace import TracerProvider, sampling
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import zmesh
from tests.messaging.routes.test_cache import DESTINATIONS, seven_and_nine
from tests.support.meshes import SimulatedMesh, simulated

UNSAMPLED = {"traceparent": f"00-{7:032x}-{7:016x}-00"}
Sdk = Callable[[sampling.Sampler], InMemorySpanExporter]


@pytest.fixture
def sdk(monkeypatch: pytest.MonkeyPatch) -> Sdk:
    """Sets a tracer provider for one test, which OpenTelemetry itself allows only once in a process."""

    def set_up(sampler: sampling.Sampler) -> InMemorySpanExporter:
        provider, exporter = TracerProvider(sampler, shutdown_on_exit=False), InMemorySpanExporter()
        provider.add_span_processor(SimpleSpanProcessor(exporter))
        monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
        return exporter

    return set_up


class EveryFifth(sampling.StaticSampler):
    def __init__(self) -> None:
        self.asked = 0

    def should_sample(self, *_: Any, **__: Any) -> sampling.SamplingResult:
        self.asked += 1
        return sampling.SamplingResult(
            sampling.Decision.DROP if self.asked % 5 else sampling.Decision.RECORD_AND_SAMPLE
        )

    def get_description(self) -> str:
        return "EveryFifth"


def current_trace() -> int:
    return trace.get_current_span().get_span_context().trace_id


@DESTINATIONS
@pytest.mark.parametrize("waits", [False, True])
@simulated
async def test_each_message_of_a_burst_has_its_own_trace_and_is_sampled_once(
    mesh: SimulatedMesh, sdk: Sdk, to: Any, waits: bool
) -> None:
    exporter, seen = sdk(sampling.ParentBased(root := EveryFifth())), []

    async def pass_on(message: zmesh.AgentMessage) -> None:
        if waits:
            await asyncio.sleep(0.01)
        seen.append((message.payload, current_trace()))
        assert f"{current_trace():032x}" in message.trace_headers["traceparent"]
        await eight.send(6, message.payload)

    a, b, seven = await seven_and_nine(mesh, pass_on, concurrency=3)
    eight = await b.register_agent(8)
    await a.register_agent(6, handler=lambda message: seen.append((message.payload, current_trace())))
    await b.registry.wait_for_agent(6, 5)
    for number in range(20):
        await seven.send(to, b"%d" % number)
    await asyncio.sleep(1)
    assert list(Counter(seen).values()) == [2] * 20, "both hops are in one trace"
    assert len({trace_id for _, trace_id in seen}) == root.asked == 20
    assert list(Counter(span.context.trace_id for span in exporter.get_finished_spans()).values()) == [4] * 4


@simulated
async def test_unsampled_messages_share_a_record_group_only_if_their_options_are_the_same(
    mesh: SimulatedMesh, sdk: Sdk
) -> None:
    sdk(sampling.DEFAULT_OFF)
    got: list[zmesh.AgentMessage] = []
    a, b, seven = await seven_and_nine(mesh, got.append)
    await b.register_agent(8, handler=got.append)
    await a.registry.wait_for_agent(8, 5)
    six, usual = await a.register_agent(6), (9, zmesh.MessagePriority.NORMAL, 0, zmesh.MessageType.COMMAND)
    others = 8, zmesh.MessagePriority.LOW, 60_000, zmesh.MessageType.HEARTBEAT
    sent = [(six, *usual), *((seven, *usual[:at], other, *usual[at + 1 :]) for at, other in enumerate(others))]
    sent = [each for one in sent * 2 for each in ((seven, *usual), one)]
    for agent, to, priority, ttl_ms, kind in sent:
        await agent.send(to, priority=priority, ttl_ms=ttl_ms, message_type=kind)
    await asyncio.sleep(1)
    came = [(one.from_agent, one.to_agent, one.priority, one.ttl and 60_000, one.message_type) for one in got]
    assert came == [(agent.agent_id, *options) for agent, *options in sent]


@pytest.mark.parametrize(("sampler", "spans"), [(sampling.ALWAYS_ON, 2), (sampling.DEFAULT_ON, 0)])
@simulated
async def test_a_sampler_that_does_not_follow_parents_is_asked(
    mesh: SimulatedMesh, sdk: Sdk, sampler: sampling.Sampler, spans: int
) -> None:
    exporter, seen = sdk(sampler), []
    a, _, seven = await seven_and_nine(mesh, lambda _: seen.append(current_trace()))
    with a.continue_trace(UNSAMPLED):
        await (await seven.send(9)).handled()
    assert (len(exporter.get_finished_spans()), seen) == (spans, [7])


@simulated
async def test_baggage_goes_with_a_message_that_is_not_sampled(mesh: SimulatedMesh, sdk: Sdk) -> None:
    sdk(sampling.DEFAULT_OFF)
    seen: list[object] = []
    _, _, seven = await seven_and_nine(mesh, lambda _: seen.append(baggage.get_baggage("user")))
    for user in ("ann", None, "bob", None):
        token = context.attach(baggage.set_baggage("user", user) if user else context.Context())
        receipt = await seven.send(9)
        context.detach(token)
    await receipt.handled()
    assert seen == ["ann", None, "bob", None]


class OwnPropagator(TextMapPropagator):
    fields = frozenset(["own"])  # type: ignore[assignment]  # a property there

    def inject(self, carrier: Any, context: Any = None, setter: Any = None) -> None:
        carrier["own"] = "header"

    def extract(self, carrier: Any, context: Any = None, getter: Any = None) -> Any:
        return context


@simulated
async def test_the_program_s_propagator_makes_the_headers(
    mesh: SimulatedMesh, sdk: Sdk, monkeypatch: pytest.MonkeyPatch
) -> None:
    sdk(sampling.DEFAULT_OFF)
    monkeypatch.setattr(propagate, "get_global_textmap", OwnPropagator)
    _, _, seven = await seven_and_nine(mesh, lambda message: ",".join(message.trace_headers).encode())
    assert (await seven.request(9)).payload == b"own"


@DESTINATIONS
@simulated
async def test_messages_in_and_outside_of_traces_alternate_on_cached_routes(mesh: SimulatedMesh, to: Any) -> None:
    seen = []

    def note(message: zmesh.AgentMessage) -> None:
        seen.append((current_trace(), message.trace_headers.pop("traceparent", "00-0").split("-")[1].lstrip("0")))

    a, _, seven = await seven_and_nine(mesh, note)
    numbers = [0, 1, 0, 2, 1, 0]
    for number in numbers:
        with a.continue_trace({"traceparent": f"00-{number:032x}-{1:016x}-01"} if number else {}):
            await seven.send(to)
            await seven.send(to)
            await seven.request(to)
    assert seen == [(number, str(number or "")) for number in numbers for _ in range(3)]


@simulated
async def test_typed_events_in_and_outside_of_traces_alternate(mesh: SimulatedMesh) -> None:
    seen = []
    a, b = await mesh.pair()
    await (await b.register_agent(handler=lambda _: seen.append(current_trace()))).join_group("level")
    for number in (0, 1, 0, 2):
        with a.continue_trace({"traceparent": f"00-{number:032x}-{1:016x}-01"} if number else {}):
            await a.topic("level", int).publish(number)
    await asyncio.sleep(1)
    assert seen == [0, 1, 0, 2]


@simulated
async def test_ready_made_messages_in_and_outside_of_traces_alternate(mesh: SimulatedMesh) -> None:
    seen = []
    a, _, _ = await seven_and_nine(mesh, lambda _: seen.append(current_trace()))
    for number in (0, 1, 0, 2):
        with a.continue_trace({"traceparent": f"00-{number:032x}-{1:016x}-01"} if number else {}):
            await (await a.send_message(zmesh.AgentMessage(7, 9))).handled()
    assert seen == [0, 1, 0, 2]
