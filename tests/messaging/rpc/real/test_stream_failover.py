"""Streams by capability whose agent is lost: who continues with them, and from where."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import zmesh
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, until
from zmesh.testing import inspect_node

TELL = zmesh.Capability("tell")
COUNT = 300


class Teller:
    """An agent that counts, up to ``stops_at``, where it waits for ever."""

    def __init__(self, stops_at: int) -> None:
        self.stops_at = stops_at
        self.offsets: list[int] = []  # of the streams that it was asked for

    async def tell(self, message: zmesh.AgentMessage) -> AsyncIterator[bytes]:
        self.offsets.append(message.offset)
        for number in range(message.offset, COUNT):
            if number == self.stops_at:
                await asyncio.Event().wait()
            yield b"%d" % number


async def listen(
    home: Path, stops_at: int, *, is_resumable: bool = True, closes: bool = False, **options: Any
) -> tuple[list[int], list[int], BaseException | None]:
    """What comes of a stream whose node leaves when it has told so much: items, offsets of the second teller, error."""
    async with Mesh(home) as mesh:
        a, nodes = await mesh.node("a"), [await mesh.node("b"), await mesh.node("c")]
        tellers = [Teller(stops_at), Teller(stops_at)]
        for number, (node, teller) in enumerate(zip(nodes, tellers, strict=True), 9):

            async def handler(message: zmesh.AgentMessage, teller: Teller = teller) -> AsyncIterator[bytes]:
                return teller.tell(message)

            await node.register_agent(number, ["tell"], handler=zmesh.resumable(handler) if is_resumable else handler)
        await until(lambda: len(a.registry.agents("tell")) == 2, "both are known")
        listener = await a.register_agent(1)
        items: list[int] = []

        async def takes() -> None:
            async for item in listener.stream(TELL, idle_timeout_s=PATIENCE_S, **options):
                items.append(int(item))

        taking = asyncio.create_task(takes())
        await until(lambda: any(t.offsets for t in tellers) and len(items) == stops_at, "it has come so far")
        first = 0 if tellers[0].offsets else 1
        tellers[1 - first].stops_at = COUNT
        await nodes[first].leave_network()
        async with asyncio.timeout(PATIENCE_S):
            (error,) = await asyncio.gather(taking, return_exceptions=True)
        return items, tellers[1 - first].offsets, error


@in_loop
async def test_another_agent_continues_with_a_stream_that_is_resumed(home: Path) -> None:
    assert await listen(home, 100, resume=True) == (list(range(COUNT)), [100], None)


@in_loop
async def test_an_idempotent_stream_restarts_where_nothing_of_it_has_come(home: Path) -> None:
    assert await listen(home, 0, is_resumable=False, idempotent=True) == (list(range(COUNT)), [0], None)


@pytest.mark.parametrize(("stops_at", "options"), [(0, {}), (100, {"idempotent": True})])
@in_loop
async def test_any_other_is_given_to_nobody_else(home: Path, stops_at: int, options: dict[str, bool]) -> None:
    items, offsets, error = await listen(home, stops_at, **options)
    assert (items, offsets) == (list(range(stops_at)), [])
    assert type(error) is zmesh.PeerLost
    assert f"items received: {stops_at}" in str(error)


@pytest.mark.parametrize("idempotent", [True, False])
@in_loop
async def test_where_an_agent_was_closed_before_it_began_another_is_asked(home: Path, idempotent: bool) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        listener, reader = await a.register_agent(1), await b.register_agent(9, ["tell"])
        await a.registry.wait_for_agent(9, PATIENCE_S)
        asking = asyncio.ensure_future(anext(listener.stream(TELL, idempotent=idempotent)))
        await until(lambda: inspect_node(b).mailboxes[9].queued, "it has the request")
        await b.register_agent(10, ["tell"], handler=lambda message: b"told")
        await a.registry.wait_for_agent(10, PATIENCE_S)
        await reader.close()
        async with asyncio.timeout(PATIENCE_S):
            assert await asking == b"told"


@in_loop
async def test_where_nobody_is_left_it_is_told_what_has_happened(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        listener, reader = await a.register_agent(1), await b.register_agent(9, ["tell"])
        await a.registry.wait_for_agent(9, PATIENCE_S)
        asking = asyncio.ensure_future(anext(listener.stream(TELL, idempotent=True)))
        await until(lambda: inspect_node(b).mailboxes[9].queued, "it has the request")
        await reader.close()
        with pytest.raises(zmesh.UnknownAgent, match="was closed before it handled the request"):
            await asking
