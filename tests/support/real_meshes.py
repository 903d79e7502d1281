"""Whole nodes through the public API, several in one process, on loopback addresses."""

from __future__ import annotations

import asyncio
import functools
import gc
import threading
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

import uvloop
from msgspec.structs import replace

import zmesh
from zmesh import NetworkConfig
from zmesh.base.config import PRESETS, Timings
from zmesh.base.statistics import Counters
from zmesh.messaging.links.link import Link
from zmesh.node.assembly import Node
from zmesh.node.control.thread import GOODBYE_S
from zmesh.testing import inspect_node

if TYPE_CHECKING:
    import pytest  # the programs that the tests start would take longer

PATIENCE_S = 60.0  # for what takes milliseconds on an idle machine: only a test that has failed waits this long
POLL_S = 0.002
SLOW_POLL_S = 0.025  # in a long wait: looking every 2 ms would cost more than two idle nodes do
TEARDOWN_GRACE_S = 1.0  # A handler that a test leaves hanging gets this long, instead of the grace period.
LOOPBACK = "tcp://127.0.0.1:0"
# For a test in which a wait for an answer must run out: as the preset patient, with the usual limits of those waits.
USUAL_WAITS = Timings(suspect_after_s=20.0, dead_after_s=30.0)
LOOPS: dict[str, Callable[[], asyncio.AbstractEventLoop]] = {
    "asyncio": asyncio.new_event_loop,
    "uvloop": uvloop.new_event_loop,
}

Test = Callable[..., Awaitable[None]]


async def until(condition: Callable[[], object], what: str, patience_s: float = PATIENCE_S) -> None:
    """Wait until a condition holds; one that never does fails the test, which says ``what`` it waited for."""
    clock = asyncio.get_running_loop().time
    began = clock()
    while not condition():
        waited_s = clock() - began
        assert waited_s < patience_s, f"waited {patience_s:g} s in vain until {what}"
        await asyncio.sleep(min(POLL_S + waited_s / 20, SLOW_POLL_S))


def run(main: Awaitable[None], loop: str = "uvloop") -> None:
    """Run a test's coroutine; an exception that ends up in the loop's handler fails it."""
    escaped: list[str] = []

    async def watched() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: escaped.append(repr(context)))
        await main
        gc.collect()  # a forgotten exception is reported when its task or future is collected
        await asyncio.sleep(0)

    with asyncio.Runner(loop_factory=LOOPS[loop]) as runner:
        runner.run(watched())
    assert escaped == [], f"exceptions escaped into the event loop: {escaped}"


def in_loop(test: Test) -> Callable[..., None]:
    """Make a test of a coroutine function; its argument ``loop``, if it has one, names the event loop."""

    @functools.wraps(test)
    def runs(**arguments: Any) -> None:
        run(test(**arguments), arguments.get("loop", "uvloop"))

    return runs


def near_size(monkeypatch: pytest.MonkeyPatch, size: int) -> None:
    """A mesh of more members is wide. Its views still follow each other as quickly as those of a near one."""
    for name, preset in PRESETS.items():
        membership = replace(preset.membership, near_size=size, batch_max_s=preset.membership.batch_s)
        monkeypatch.setitem(PRESETS, name, replace(preset, membership=membership))


def config(home: Path, node_id: str | None, **settings: Any) -> NetworkConfig:
    """A node that nobody outside of the test finds, and that takes no stall of this machine for a failure."""
    usual = {"home": home, "node_id": node_id, "listen": LOOPBACK, "mdns": False, "preset": "patient"}
    return NetworkConfig(**(usual | settings))


class Mesh:
    """Nodes of one home directory in this process; all that are still there leave when the ``async with`` ends."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.nodes: list[zmesh.AgentNetwork] = []

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        async with AsyncExitStack() as stack:
            for node in self.nodes:
                stack.push_async_callback(self._leave, node)
                if kind is None and node.is_joined:
                    stack.callback(_check_health, node)

    async def _leave(self, node: zmesh.AgentNetwork) -> None:
        """A node that does not know yet that another one has left tries for ``GOODBYE_S`` to say goodbye to it."""
        running = {other.node_id for other in self.nodes if other.is_joined}

        def knows() -> bool:
            gone = {other.config.node_id for other in self.nodes} - running
            return not node.is_joined or gone.isdisjoint(record.node_id for record in node.registry.records_up())

        with suppress(TimeoutError):
            await asyncio.wait_for(until(knows, "it knows who has left"), GOODBYE_S)
        if node.is_joined:
            hurry = asyncio.get_running_loop().call_later(TEARDOWN_GRACE_S, node_of(node).limit_exit, True)
            await node.leave_network()
            hurry.cancel()

    def network(self, node_id: str | None, **settings: Any) -> zmesh.AgentNetwork:
        """A node that has not joined yet."""
        network = zmesh.AgentNetwork(config(self.home, node_id, **settings))
        self.nodes.append(network)
        return network

    async def node(
        self, node_id: str | None, *, by: zmesh.AgentNetwork | None = None, **settings: Any
    ) -> zmesh.AgentNetwork:
        """Start a node, and have it join by another; returns when every node of this mesh sees every other."""
        network = self.network(node_id, **settings)
        by = by or next((node for node in self.nodes if node.is_joined), None)
        await network.join_network(by.info().addresses if by is not None else ())
        joined = [node for node in self.nodes if node.is_joined]
        await asyncio.gather(*(node.registry.wait_for_nodes(len(joined), PATIENCE_S) for node in joined))
        return network

    async def pair(self, **settings: Any) -> tuple[zmesh.AgentNetwork, zmesh.AgentNetwork]:
        """The two nodes ``a`` and ``b`` that most tests want."""
        return await self.node("a", **settings), await self.node("b", **settings)


def node_of(network: zmesh.AgentNetwork) -> Node:
    """The node behind a network, for tests that do something to its parts. ``inspect_node`` shows how they are."""
    return network._joined


def always_batch(network: zmesh.AgentNetwork) -> None:
    """Keep each message queued until the loop's next tick, as in a tight loop. Call this before the first send."""
    node_of(network).agent_manager.pacer.batching_thread = threading.get_ident()


def link_of(node: zmesh.AgentNetwork, peer: str) -> Link:
    """The link to a peer."""
    return node_of(node).plane.links.link_to_node(peer)


def break_connection(node: zmesh.AgentNetwork, peer: str) -> None:
    """Close the connection of a link; the link connects again when it has something to send."""
    link_of(node, peer).transport.close()


def give_up_peer(node: zmesh.AgentNetwork, peer: str) -> None:
    """End the session with a peer, as after ``resume_window_s``: what it has not acknowledged is lost."""
    node_of(node).plane.links.close(peer, f"as if node {peer} had gone")


def _check_health(node: zmesh.AgentNetwork) -> None:
    internal = inspect_node(node).incidents_of("internal_error")
    assert internal == [], f"zmesh broke an invariant of its own: {internal}"


async def agents(
    a: zmesh.AgentNetwork, b: zmesh.AgentNetwork, handler: Any = None, b_handler: Any = None
) -> tuple[zmesh.Agent, zmesh.Agent]:
    """Agent 7 on ``a`` and agent 9 on ``b``, each known on the other node."""
    seven, nine = await a.register_agent(7, handler=handler), await b.register_agent(9, handler=b_handler)
    await asyncio.gather(a.registry.wait_for_agent(9, PATIENCE_S), b.registry.wait_for_agent(7, PATIENCE_S))
    return seven, nine


async def read(agent: zmesh.Agent, count: int) -> list[zmesh.AgentMessage]:
    """The next ``count`` messages of an agent without a handler."""
    async with asyncio.timeout(PATIENCE_S):
        return [await anext(agent) for _ in range(count)]


def statistics(*nodes: zmesh.AgentNetwork) -> dict[str, int]:
    """The counters of several nodes, added up."""
    names = Counters.__struct_fields__
    return {name: sum(getattr(node.statistics(), name) for node in nodes) for name in names}


class Ear:
    """An agent that notes what it hears."""

    def __init__(self) -> None:
        self.heard: list[bytes] = []
        self.messages: list[zmesh.AgentMessage] = []

    def __call__(self, message: zmesh.AgentMessage) -> None:
        self.heard.append(message.payload)
        self.messages.append(message)
