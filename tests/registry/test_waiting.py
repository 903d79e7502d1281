"""A wait for an agent in a mesh without other nodes says so: soon in the log, and at the end in its error."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from tests.registry.test_registry_watch import new_registry
from tests.support.meshes import simulated
from tests.support.real_meshes import until
from zmesh.base.model import Capability
from zmesh.errors import NotJoined, RequestTimeout, UnknownAgent, UsageError
from zmesh.registry.initial_sync import MEETING_S, SLOW_PEER_TIMEOUT_S, InitialSync
from zmesh.registry.registry import Registry


def alone() -> Registry:
    return Registry(lambda node_id: None, lambda: 0)


def test_a_lonely_wait_is_logged_before_its_timeout(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zmesh.registry.registry.SILENCE_S", 0.0)

    async def wait() -> None:
        waiting = asyncio.create_task(alone().wait_for_capability("echo", 3600.0))
        await until(lambda: caplog.messages, "it is logged")
        waiting.cancel()

    asyncio.run(wait())
    expected = "no active agent with the capability 'echo' appeared so far: no other node of the mesh has been found"
    assert caplog.messages == [expected]


def test_errors_say_that_no_other_node_was_found() -> None:
    async def wait() -> None:
        registry = alone()
        with pytest.raises(RequestTimeout, match=r"within 0\.001 s: no other node of the mesh has been found"):
            await registry.wait_for_agent(9, 0.001)
        with pytest.raises(UnknownAgent, match="known: none; no other node of the mesh has been found") as failure:
            registry.capable("echo")
        assert failure.value.case == "unknown_capability"  # so the gateway hides the list of known names

    asyncio.run(wait())


def test_errors_say_why_a_peer_cannot_dial_this_node() -> None:
    registry = Registry(lambda node_id: None, lambda: 0, why_not_dialled=lambda: "server cannot dial back")
    with pytest.raises(UnknownAgent, match=r"known: none; server cannot dial back$"):
        registry.capable("echo")


def test_what_no_agent_can_match_is_refused_at_once() -> None:
    async def ask() -> None:
        registry = alone()
        echo = Capability("echo")
        wrong: list[Any] = [echo, 5]
        for name in wrong:
            with pytest.raises(UsageError, match="by its name"):
                await registry.wait_for_capability(name)
        for calling in (registry.wait_for_capability(None), registry.wait_for_agent("9"), registry.wait_for_nodes("2")):
            with pytest.raises(UsageError):
                await calling
        with pytest.raises(UsageError, match="status='active' must be"):
            registry.nodes("active")

    asyncio.run(ask())


def test_waiting_ends_when_the_node_leaves() -> None:
    async def wait() -> None:
        registry = alone()
        asyncio.get_running_loop().call_soon(registry.close)
        with pytest.raises(NotJoined, match="agent 9 did not appear, and this node has left the mesh"):
            await registry.wait_for_agent(9, 3600.0)

    asyncio.run(wait())


@pytest.mark.parametrize(
    ("neighbours", "awaited", "until_s"),
    [(0, set(), MEETING_S), (0, {"tcp://10.0.0.5:7650"}, SLOW_PEER_TIMEOUT_S), (1, set(), SLOW_PEER_TIMEOUT_S)],
    ids=["nobody answers", "one answers over a slow line", "one runs on this machine"],
)
def test_a_new_node_waits_for_others_as_long_as_they_may_come(
    neighbours: int, awaited: set[str], until_s: float
) -> None:
    async def wait() -> None:
        now = 0.0
        registry = alone()
        peers = InitialSync(registry, lambda: (1, neighbours > 0), lambda: awaited, lambda: now)
        for now in (0.0, until_s - 0.1, until_s + 0.1):
            assert peers.are_met() is (now > until_s)

    asyncio.run(wait())


def test_a_node_that_leaves_meanwhile_is_not_waited_for() -> None:
    async def wait() -> None:
        now = 0.0
        running = {"worker"}
        new_registry()  # this node is in it
        peers = InitialSync(alone(), lambda: (len(running) - 1, bool(running)), set, lambda: now)
        assert not peers.are_met()
        running.clear()
        now = 1.0
        assert peers.are_met()

    asyncio.run(wait())


def test_the_initial_sync_does_not_wait_for_ever_for_a_node_that_never_comes() -> None:
    async def wait() -> None:
        now = 0.0
        awaited = {"b"}
        peers = InitialSync(alone(), lambda: (-1, True), lambda: awaited, lambda: now)
        assert peers.are_met()
        now = 1.0
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01):
                await peers.wait_until_complete()
        now = SLOW_PEER_TIMEOUT_S
        assert await peers.wait_until_complete() is False

    asyncio.run(asyncio.wait_for(wait(), 60.0))


@simulated
async def test_a_program_learns_whether_the_expected_nodes_have_answered(mesh) -> None:
    async with mesh.network("a") as a:
        addresses = a.info().addresses
        async with mesh.network("b", bootstrap=addresses) as b:
            assert await b.wait_for_news() is True
    async with mesh.network("c", bootstrap=addresses) as c:
        assert await c.wait_for_news() is False


@simulated
async def test_a_client_that_knows_no_address_waits_until_it_has_found_its_mesh(mesh) -> None:
    async with mesh.network("server", mdns=True) as server:
        await server.register_agent(capabilities=["echo"], handler=lambda message: message.payload)
        async with mesh.network("client", mdns=True, client=True) as client:
            agent = await client.register_agent()
            assert (await agent.request(Capability("echo"), b"first")).payload == b"first"


def test_a_node_that_waits_for_a_slow_remote_one_lists_its_machine_with_backoff():
    async def main():
        now = 0.0
        counted_at = []
        peers = InitialSync(alone(), lambda: counted_at.append(now) or (1, False), lambda: {"seed"}, lambda: now)
        while not peers.are_met():
            now += 0.25
        assert counted_at == [0.0, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0]

    asyncio.run(main())
