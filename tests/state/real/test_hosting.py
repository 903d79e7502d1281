"""A machine's Raft replica with real files and locks, while it runs on another node than its owner."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

import zmesh
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, until
from tests.tools.programs import run_here
from zmesh.errors import ProtocolViolation
from zmesh.node.files.backup import back_up_machine
from zmesh.node.files.restore import restore_machine
from zmesh.state.protocol.kv_codec import (
    MemberDamaged,
    MemberMessage,
    decode_member_message,
    encode_member_message,
    encode_strong,
)
from zmesh.state.strong.disk import ReplicaFileStorage


def plan(node: zmesh.AgentNetwork) -> zmesh.StrongValue:
    return node.state.strong("plan", timeout_s=PATIENCE_S)


def replicas_on(node: zmesh.AgentNetwork) -> tuple[str, ...] | None:
    return next(each.replicas for each in node.registry.records_up() if each.node_id == node.node_id)


async def failover_node(mesh: Mesh) -> zmesh.AgentNetwork:
    owner = await mesh.node("desk")
    await plan(owner).put(b"go")
    second = await mesh.node("desk/2")
    await owner.leave_network()
    await until(lambda: replicas_on(second) == ("desk",), "the second node has taken over")
    return second


@in_loop
async def test_the_owner_of_a_replica_does_not_open_it_while_another_node_runs_it(tmp_path: Path) -> None:
    async with Mesh(tmp_path) as mesh:
        second = await failover_node(mesh)
        storage = ReplicaFileStorage(tmp_path / second.config.mesh_name / "nodes/desk/strong.sqlite")
        assert not storage.try_lock("desk/3")
        assert str(storage.lock_holder()) == f"desk/2 (pid {os.getpid()})"
        owner = await mesh.node("desk")
        await plan(owner).put(b"again")
        assert (replicas_on(owner), replicas_on(second)) == ((), ("desk",))
        assert not {each.kind for each in owner.past_incidents()} & {"strong_failed", "strong_damaged"}
        await second.leave_network()
        assert await plan(owner).get() == b"again"


@in_loop
async def test_a_backup_has_the_replica_that_another_node_is_writing(tmp_path: Path) -> None:
    async with Mesh(tmp_path / "old") as mesh:
        second = await failover_node(mesh)
        await plan(second).put(b"again")

        async def keep_writing() -> None:
            while True:
                await second.state.strong("noise", timeout_s=PATIENCE_S).put(b"")

        writing = asyncio.create_task(keep_writing())
        name = second.config.mesh_name
        await asyncio.to_thread(back_up_machine, tmp_path / "old", name, tmp_path / "backup", PATIENCE_S)
        writing.cancel()
        await asyncio.wait([writing])
        arguments = ("state", "backup", str(tmp_path / "copy"), "--strong", "--node", "desk", "--mesh", name)
        refused = await asyncio.to_thread(run_here, "zmesh", *arguments, home=tmp_path / "old")
        assert b"'desk/2' is running" in refused.stderr
    restore_machine(tmp_path / "backup", tmp_path / "new", None, None)
    async with Mesh(tmp_path / "new") as mesh:
        assert await plan(await mesh.node("desk/3")).get() == b"again"


@pytest.mark.parametrize("content", [b"", b"desk", b"desk x", b"\xff 1", b"\x1b[2J 1", b"a b c"])
def test_a_lock_file_with_other_content_names_no_holder(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "strong.lock").write_bytes(content)
    assert ReplicaFileStorage(tmp_path / "strong.sqlite").lock_holder() is None


def test_a_message_between_members_has_the_bytes_of_the_specification() -> None:
    message = MemberMessage("a", "b", 3, encode_strong(MemberDamaged(b"")))
    data = bytes.fromhex("94 a1 61 a1 62 03 c4 04 92 0d c4 00")
    assert encode_member_message(message) == data
    assert decode_member_message(data) == message
    for malformed in (data[:-1], data.replace(b"\x03", b"\x04"), b"\x90"):
        with pytest.raises(ProtocolViolation):
            decode_member_message(malformed)
