"""Durable messages of a node that was given no name, when the next process has another."""

from __future__ import annotations

from pathlib import Path

import zmesh
from tests.messaging.durable.real.test_durable_failures import journal_of
from tests.support.real_meshes import Mesh, in_loop, node_of, until
from zmesh.base.sqlite.files import holds_messages
from zmesh.testing import inspect_node


def reported(network: zmesh.AgentNetwork) -> list[tuple[str, str]]:
    return [(each.source, each.reason) for each in inspect_node(network).incidents if each.kind == "messages_elsewhere"]


async def leave_a_message(home: Path, name: str) -> None:
    """In the journal of a node that does not run any more."""
    async with Mesh(home) as mesh:
        await (await (await mesh.node(name)).register_agent(7)).send(9, b"x", durable=True)


@in_loop
async def test_a_node_without_a_name_says_which_directories_hold_messages_of_others(home: Path) -> None:
    await leave_a_message(home, "other")
    async with Mesh(home) as mesh:
        await mesh.node("sent-all")
        network = await mesh.node(None)
        await until(lambda: reported(network), "it is reported")
        ((source, reason),) = reported(network)
        assert source == "other"
        assert str(journal_of(home, "other")) in reason
        assert "--name other" in reason


@in_loop
async def test_one_with_a_name_does_not_nor_of_nodes_that_run(home: Path) -> None:
    async with Mesh(home) as mesh:
        other = await mesh.node("other")
        await (await other.register_agent(7)).send(9, b"x", durable=True)
        unnamed = await mesh.node(None)
        assert [name for name, _ in node_of(unnamed).home.idle_journals().items()] == []
        assert reported(unnamed) == []
    async with Mesh(home) as mesh:
        assert reported(await mesh.node("named")) == []


@in_loop
async def test_a_journal_is_looked_into_without_being_opened(home: Path) -> None:
    await leave_a_message(home, "a")
    path = journal_of(home, "a")
    before = {each.name: each.stat().st_mtime_ns for each in path.parent.iterdir()}
    assert holds_messages(path)
    assert {each.name: each.stat().st_mtime_ns for each in path.parent.iterdir()} == before
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        await a.register_agent(9, handler=lambda message: None)
        await until(lambda: a.statistics().durable_handled == 1, "it is handled")
    assert not holds_messages(path)
    path.write_bytes(b"no journal")
    assert not holds_messages(path)
