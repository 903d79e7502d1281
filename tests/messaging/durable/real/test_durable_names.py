"""Durable messages of a stopped node, when the next process has another."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.messaging.durable.real.test_durable_failures import journal_of
from tests.support.real_meshes import Mesh, in_loop, until
from zmesh.base.sqlite.files import holds_messages


async def leave_a_message(home: Path, name: str) -> None:
    """In the journal of a node that does not run any more."""
    async with Mesh(home) as mesh:
        await (await (await mesh.node(name)).register_agent(7)).send(9, b"x", durable=True)


@pytest.mark.parametrize("ends_first", [False, True])
@in_loop
async def test_messages_of_a_script_with_a_machine_name_of_its_own_are_delivered(home: Path, ends_first: bool) -> None:
    received = []
    if ends_first:
        await leave_a_message(home, "invoices")
    async with Mesh(home) as mesh:
        billing = await mesh.node("billing")
        if not ends_first:
            script = await mesh.node("invoices")
            await script.send(9, b"x", durable=True)
            await script.leave_network()
        await billing.register_agent(9, handler=lambda message: received.append(message.sender_node))
        await until(lambda: received == ["invoices"], "the message arrives")


@in_loop
async def test_runs_under_several_names_of_a_machine_arrive_in_order(home: Path) -> None:
    async with Mesh(home) as mesh:
        machine = (await mesh.node(None)).node_id
    for number, name in enumerate([f"{machine}/prices", f"{machine}/2", machine, f"{machine}/prices"]):
        async with Mesh(home) as mesh:
            await (await mesh.node(name)).send(9, b"%d" % number, durable=True)
    received = []
    async with Mesh(home) as mesh:
        network = await mesh.node(None)
        await network.send(9, b"4", durable=True)
        await network.register_agent(9, handler=lambda message: received.append(int(message.payload)))
        await until(lambda: len(received) == 5, "all messages arrive")
    assert received == [0, 1, 2, 3, 4]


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
