"""What ``AgentIndex`` says where nobody can be chosen. Who is chosen: tests/registry/real/test_health.py."""

from __future__ import annotations

import pytest

from zmesh.base.records import AgentRecord
from zmesh.errors import UnknownAgent
from zmesh.registry.agent_index import MAX_NAMED_AGENTS, AgentIndex


def reason(directory: AgentIndex, capability: str, idle: dict[str, str]) -> str:
    with pytest.raises(UnknownAgent) as raised:
        directory.capable(capability, lambda node_id: idle[node_id])
    return str(raised.value)


def test_nobody_has_the_capability() -> None:
    directory = AgentIndex()
    assert reason(directory, "work", {}) == "no active agent has the capability 'work'; capabilities known: none"
    directory.add("a", AgentRecord(1, ("play", "echo")))
    assert reason(directory, "work", {}).endswith("capabilities known: echo, play")


def test_those_that_have_it_are_named_with_what_keeps_them_from_work() -> None:
    directory = AgentIndex()
    directory.add("a", AgentRecord(1, ("work",), healthy=False))
    directory.add("b", AgentRecord(2, ("work",)))
    said = reason(directory, "work", {"a": "", "b": "is in maintenance"})
    assert said == (
        "no active agent has the capability 'work' now: agent 1 is unhealthy, agent 2 is on node b, which is in "
        "maintenance"
    )


def test_many_idle_agents_are_counted_and_not_named() -> None:
    directory = AgentIndex()
    for agent_id in range(MAX_NAMED_AGENTS + 3):
        directory.add("a", AgentRecord(agent_id, ("work",), healthy=False))
    assert reason(directory, "work", {"a": ""}).endswith(f"agent {MAX_NAMED_AGENTS - 1} is unhealthy, and 3 more")
