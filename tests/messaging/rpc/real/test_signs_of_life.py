"""Traffic on the data plane is a sign of life, where a node's heartbeats do not come."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

import zmesh
from tests.support.real_meshes import Mesh, agents, in_loop, node_of, until
from zmesh import NodeStatus
from zmesh.node.control.membership import MembershipDriver
from zmesh.node.control.thread import ControlLoop
from zmesh.transport.interfaces import SharedPlaneState

TIMINGS = zmesh.Timings(suspect_after_s=3.0, dead_after_s=30.0, least_wait_s=30.0)  # a short stall is no silence
SILENT_MS = 6000  # no heartbeat for twice as long as it takes to be suspected


def control_of(network: zmesh.AgentNetwork) -> ControlLoop:
    return node_of(network).control.loop


def members_of(network: zmesh.AgentNetwork) -> MembershipDriver:
    members = control_of(network).membership
    assert isinstance(members, MembershipDriver)
    return members


def node_b(network: zmesh.AgentNetwork) -> zmesh.NodeInfo:
    return next(node for node in network.registry.nodes() if node.node_id == "b")


@asynccontextmanager
async def talking(sender: zmesh.Agent, receiver: zmesh.Agent) -> AsyncIterator[None]:
    """Messages go all the time; broadcasts, too."""

    async def talk() -> None:
        while True:
            await sender.send(receiver.agent_id, b"still here")
            await sender.broadcast(b"still here")
            await asyncio.sleep(0.02)

    task = asyncio.create_task(talk())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def until_it_sends_no_heartbeats(network: zmesh.AgentNetwork, other: zmesh.AgentNetwork) -> int:
    """From now on its control plane sends nothing; how many frames it has sent to the other."""
    control_of(network).links.send = lambda *_: None
    received = -1
    while received != (received := members_of(other).received):  # noqa: ASYNC110  # no event tells that nothing comes
        await asyncio.sleep(1.0)  # what is under way has time to come, on a busy machine too
    return received


@in_loop
async def test_messages_count_as_heartbeats(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, nine = await agents(a, b, handler=lambda message: None, b_handler=lambda message: None)
        control_of(b).links.send = lambda *_: None
        too_late_ms = time.time() * 1000 + 500  # for a heartbeat that is under way
        async with talking(nine, seven):
            await until(lambda: node_b(a).last_heartbeat > too_late_ms, "b is heard without heartbeats")


@pytest.mark.slow
@in_loop
async def test_who_talks_lives_though_no_heartbeat_comes(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(timings=TIMINGS)
        seven, nine = await agents(a, b, handler=lambda message: None, b_handler=lambda message: None)
        async with talking(nine, seven):
            received = await until_it_sends_no_heartbeats(b, a)
            heard = node_b(a).last_heartbeat
            seen = set()

            def is_long_ago() -> bool:
                seen.add(node_b(a).status)
                return node_b(a).last_heartbeat > heard + SILENT_MS

            await until(is_long_ago, "b was silent, and seen, for long")
            assert seen == {NodeStatus.ACTIVE}
            assert members_of(a).received == received, "only the data plane has spoken"
        await until(lambda: node_b(a).status is NodeStatus.INACTIVE, "b is suspected when it says nothing at all")


@pytest.mark.ablation
@pytest.mark.slow
@in_loop
async def test_without_the_signs_it_would_be_suspected(home: Path) -> None:
    """The check above can fail. And what the data plane notes is here, since nobody takes it."""
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(timings=TIMINGS)
        seven, nine = await agents(a, b, handler=lambda message: None, b_handler=lambda message: None)
        members = members_of(a)
        plane_state, members.plane_state = members.plane_state, SharedPlaneState()
        async with talking(nine, seven):
            await until_it_sends_no_heartbeats(b, a)
            await until(lambda: node_b(a).status is NodeStatus.INACTIVE, "b is suspected while it talks")
            await until(lambda: "b" in plane_state.names, "its messages were noted")
            admitted = members.allowed.by_name("b")
            assert admitted is not None
            key = admitted.curve_public
            await until(lambda: key in plane_state.keys, "its broadcasts were noted")
            assert len(plane_state.names) <= 2
            assert len(plane_state.keys) == 1
