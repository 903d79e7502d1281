"""Every call that takes seconds says what is wrong with a text or NaN, in an error of zmesh."""

from __future__ import annotations

import math
from collections.abc import Callable
from inspect import isawaitable
from pathlib import Path
from typing import Any

import pytest

import zmesh
from tests.support.real_meshes import config, in_loop

Call = Callable[[zmesh.AgentNetwork, zmesh.Agent, Any], Any]


async def receipt_of(agent: zmesh.Agent, name: str, seconds: Any) -> None:
    await getattr(await agent.send(7, b""), name)(seconds)


async def ended(result: Any) -> None:
    if isawaitable(result):
        await result


CALLS: dict[str, Call] = {
    "wait_for_agent": lambda network, _, seconds: network.registry.wait_for_agent(99, seconds),
    "wait_for_capability": lambda network, _, seconds: network.registry.wait_for_capability("fly", seconds),
    "wait_for_nodes": lambda network, _, seconds: network.registry.wait_for_nodes(9, seconds),
    "drain": lambda network, _, seconds: network.drain(seconds),
    "invite": lambda network, _, seconds: network.invite(seconds),
    "request": lambda _, agent, seconds: agent.request(7, timeout_s=seconds),
    "request, idle": lambda _, agent, seconds: agent.request(7, idle_timeout_s=seconds),
    "stream": lambda _, agent, seconds: agent.stream(7, timeout_s=seconds),
    "sent": lambda _, agent, seconds: receipt_of(agent, "sent", seconds),
    "delivered": lambda _, agent, seconds: receipt_of(agent, "delivered", seconds),
    "handled": lambda _, agent, seconds: receipt_of(agent, "handled", seconds),
    "put": lambda network, _, seconds: network.state.put("key", b"", timeout_s=seconds),
    "get": lambda network, _, seconds: network.state.get("key", timeout_s=seconds),
    "delete": lambda network, _, seconds: network.state.delete("key", timeout_s=seconds),
    "strong": lambda network, _, seconds: network.state.strong("key", timeout_s=seconds),
    "transact": lambda network, _, seconds: network.state.transact(network.sync_state, timeout_s=seconds),
    "strong_items": lambda network, _, seconds: network.state.strong_items(timeout_s=seconds),
    "strong_status": lambda network, _, seconds: network.state.strong_status(timeout_s=seconds),
    "strong_snapshot": lambda network, _, seconds: network.state.strong_snapshot(timeout_s=seconds),
    "strong_transfer": lambda network, _, seconds: network.state.strong_transfer(timeout_s=seconds),
    "lock": lambda network, _, seconds: network.coordinator.lock("door", timeout_s=seconds),
    "lead": lambda network, _, seconds: network.coordinator.leader("group").lead(timeout_s=seconds),
}


@in_loop
async def test_what_is_no_number_of_seconds_is_refused(home: Path) -> None:
    async with zmesh.AgentNetwork(config(home, "a")) as network:
        agent = await network.register_agent(7)
        for call in CALLS.values():
            for seconds in ("5", math.nan):
                with pytest.raises(
                    zmesh.UsageError,
                    match=r"\w+_s=('5'|nan) must be a (number|non-negative number|positive, finite number)",
                ):
                    await ended(call(network, agent, seconds))


@in_loop
async def test_what_is_left_of_a_time_may_be_nothing_and_none_is_no_limit(home: Path) -> None:
    async with zmesh.AgentNetwork(config(home, "a")) as network:
        for seconds in (None, 0, -1.5, math.inf):
            await network.registry.wait_for_nodes(1, seconds)
        with pytest.raises(zmesh.RequestTimeout):
            await network.registry.wait_for_nodes(2, -1.5)
