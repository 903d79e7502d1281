"""Handlers that take views of large payloads, in place of copies."""

from __future__ import annotations

import pickle
from pathlib import Path

import pytest

import zmesh
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, until

LARGE = 1024 * 1024
SLOTS = 8  # payloads of this size that a sender has a place for


@pytest.mark.parametrize("takes_views", [True, False])
@in_loop
async def test_a_view_stays_as_it_is_for_as_long_as_it_is_kept(home: Path, takes_views: bool) -> None:
    kept: list[bytes | memoryview] = []
    messages: list[zmesh.AgentMessage] = []

    def keep(message: zmesh.AgentMessage) -> None:
        kept.append(message.payload)
        messages.append(message)

    async with Mesh(home) as mesh:
        a, b = await mesh.node("a", unix_sockets=True), await mesh.node("b", unix_sockets=True)
        await a.register_agent(7, handler=keep, payload_views=takes_views)
        sender = await b.register_agent(9)
        await b.registry.wait_for_agent(7, PATIENCE_S)
        await (await sender.send(7, b"first")).delivered(PATIENCE_S)
        await until(lambda: {node.connection for node in b.registry.nodes()} >= {"unix"}, "they use the short way")
        kept.clear()
        for number in range(3 * SLOTS):  # more than there are places: the rest comes another way
            await (await sender.send(7, bytes([number]) * LARGE)).delivered(PATIENCE_S)
        await until(lambda: len(kept) == 3 * SLOTS, "all have come")
        assert [bytes(payload) for payload in kept] == [bytes([number]) * LARGE for number in range(3 * SLOTS)]
        assert any(isinstance(payload, memoryview) for payload in kept) is takes_views
        assert all(payload.readonly for payload in kept if isinstance(payload, memoryview))
        copies = pickle.loads(pickle.dumps(messages))  # noqa: S301  # for a process pool
        assert [each.payload for each in copies[1:]] == kept
        kept.clear()
        messages.clear()


@in_loop
async def test_an_answer_may_be_the_view_that_was_asked_with(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.node("a"), await mesh.node("b")
        await a.register_agent(7, handler=lambda message: message.payload, payload_views=True)
        asker = await b.register_agent(9)
        await b.registry.wait_for_agent(7, PATIENCE_S)
        payload = bytes(range(256)) * 1024
        for _ in range(20):
            assert (await asker.request(7, payload, timeout_s=PATIENCE_S)).payload == payload
    assert isinstance(zmesh.AgentMessage(1, 2, payload).payload, bytes)


@in_loop
async def test_payloads_over_zeromq_are_bytes_whether_bundled_whole_or_in_chunks(home: Path) -> None:
    received: list[zmesh.AgentMessage] = []
    async with Mesh(home) as mesh:
        a, b = [await mesh.node(name, unix_sockets=False, tls=False) for name in "ab"]
        await a.register_agent(7, handler=received.append, payload_views=True)
        sender = await b.register_agent(9)
        await b.registry.wait_for_agent(7, PATIENCE_S)
        payloads = [bytes([number]) * size for number, size in enumerate([3 * LARGE, *[20_000] * 200, LARGE])]
        for payload in payloads:
            await sender.send(7, payload)
        await until(lambda: len(received) == len(payloads), "all have come")
    assert {type(message.payload) for message in received} == {bytes}
    assert [message.payload for message in received] == payloads
