"""Whole nodes over Unix sockets and TLS: messages arrive once and in order, however often these break."""

from __future__ import annotations

import asyncio
import sys
import time
from pathlib import Path

import pytest

from tests.support.real_meshes import PATIENCE_S, Mesh, agents, in_loop, until
from tests.transport.ends import MIB, cut_all
from zmesh.base.backoff import Backoff
from zmesh.transport import connections


@pytest.mark.skipif(sys.platform != "linux", reason="nodes connect by Unix sockets only on Linux")
@pytest.mark.parametrize("size", [6 * MIB, pytest.param(64 * MIB, marks=pytest.mark.slow)])
@in_loop
async def test_two_nodes_of_a_machine_say_how_they_are_connected(home: Path, size: int) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        c = await mesh.node("c", unix_sockets=False, tls=False)
        seven, _ = await agents(a, b, b_handler=lambda message: message.payload)
        await c.register_agent(11, handler=lambda message: message.payload)
        await a.registry.wait_for_agent(11, PATIENCE_S)
        assert (await seven.request(9, bytes(size))).payload == bytes(size)
        assert (await seven.request(11, b"hello")).payload == b"hello"
        await until(lambda: [node.connection for node in a.registry.nodes()] == ["", "unix", "tcp"], "a says so")
        await until(lambda: b.registry.nodes()[0].connection == "unix", "b says so")


@pytest.mark.parametrize("cuts", [1, pytest.param(10, marks=pytest.mark.slow)])
@pytest.mark.parametrize("way", ["unix", "tls"])
@in_loop
async def test_messages_arrive_once_and_in_order_while_connections_are_cut_again_and_again(
    home: Path, way: str, cuts: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After each cut a node goes over to ZeroMQ, and soon comes back."""
    monkeypatch.setattr(connections, "RETRY", Backoff(0.2, 0.2))
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(unix_sockets=way == "unix", tls=True)
        got: list[int] = []
        seven, _ = await agents(a, b, b_handler=lambda message: got.append(int.from_bytes(message.payload[:4])))
        sent = 0
        ways: list[str] = []
        deadline = time.monotonic() + 2 * PATIENCE_S
        while ways.count(way) <= cuts or ways.count("tcp") <= cuts // 2:  # it may be back before ZeroMQ has connected
            assert time.monotonic() < deadline, ways
            await seven.send(9, sent.to_bytes(4) + bytes(300_000 if sent % 50 == 0 else 10))
            sent += 1
            if ways[-1:] != [used := a.registry.nodes()[1].connection]:
                ways.append(used)
            if sent % 50 == 0 and used == way:
                cut_all()
            elif sent % 10 == 0 and used != way:
                await asyncio.sleep(0.002)  # no flood while it waits for the next attempt
        await until(lambda: len(got) >= sent, "all have come")
        assert got == list(range(sent))


@pytest.mark.parametrize("cuts", [1, pytest.param(5, marks=pytest.mark.slow)])
@in_loop
async def test_group_messages_arrive_once_and_in_order_while_connections_are_cut(
    home: Path, cuts: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "RETRY", Backoff(0.2, 0.2))
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        got: list[int] = []
        seven, nine = await agents(a, b, b_handler=lambda message: got.append(int.from_bytes(message.payload)))
        await nine.join_group("log")
        for number in range(400 * cuts):
            await seven.publish("log", number.to_bytes(4))
            if number % 400 == 100:
                await until(lambda sent=number: len(got) > sent // 2, "some have come")
                await until(cut_all, "there is something to cut")
        await until(lambda: len(got) >= 400 * cuts, "all have come")
        assert got == list(range(400 * cuts))
