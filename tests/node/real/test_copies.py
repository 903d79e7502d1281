"""Copies of a home directory, with real keys, sockets and commands. tests/node/simulated/test_copies.py has more."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

import zmesh
from tests.support.real_meshes import Mesh, config, in_loop, until
from tests.tools.programs import run, start_node

# A copy has gone after ``dead_after_s`` and three seconds more. The other timeouts allow for a busy machine.
TIMINGS = zmesh.Timings(suspect_after_s=3.0, dead_after_s=4.0, least_wait_s=30.0)


def clone(home: Path, target: Path) -> Path:
    """Copy the files and their modes. ``copytree`` would also copy extended attributes, and fail at a socket."""
    for directory, _, names in home.walk():
        copied = target / directory.relative_to(home)
        copied.mkdir(mode=0o700)
        for name in names:
            if (directory / name).is_file():
                shutil.copy(directory / name, copied)
    return target


async def acquire_in_another_task(lock: zmesh.Lock) -> None:
    """The test's own writes must not depend on the lock."""

    async def acquire() -> None:
        await lock.acquire()

    await asyncio.create_task(acquire())


def copy_problem(network: zmesh.AgentNetwork) -> str:
    return next((each.reason for each in network.problems() if each.kind == zmesh.IncidentKind.COPIED_MACHINE), "")


async def until_it_waits(second: zmesh.AgentNetwork, first: zmesh.AgentNetwork) -> None:
    await until(lambda: "refuses writes" in copy_problem(second), "the younger copy waits")
    await until(lambda: "continues" in copy_problem(first), "the older copy knows")
    await until(lambda: any(each.kind == "strong_store_absent" for each in second.problems()), "it is suspended")


def address_of(observer: zmesh.AgentNetwork, node_id: str) -> str | None:
    nodes = observer.registry.nodes(zmesh.NodeStatus.ACTIVE)
    return next((f"tcp://{node.address}:{node.port}" for node in nodes if node.node_id == node_id), None)


@pytest.mark.parametrize("names", [("desk", "desk"), ("planner", "viewer")], ids=["same name", "other names"])
@in_loop
async def test_copy_of_the_founder_loses_its_lock_and_waits(tmp_path: Path, names: tuple[str, str]) -> None:
    async with Mesh(tmp_path / "first") as mesh:
        await mesh.node("desk")
    copied = clone(tmp_path / "first", tmp_path / "second")
    async with Mesh(tmp_path / "first") as original, Mesh(copied) as copy:
        first = await original.node(names[0], timings=TIMINGS)
        older_lock = first.coordinator.lock("valve")
        await acquire_in_another_task(older_lock)
        second = await copy.node(names[1], timings=TIMINGS)
        younger_lock = second.coordinator.lock("valve")
        await acquire_in_another_task(younger_lock)

        # A further program of the copy is the first to reach the original.
        sibling = copy.network(None, timings=TIMINGS)
        await sibling.join_network(first.info().addresses)
        await until_it_waits(second, first)
        assert younger_lock.is_lost
        assert older_lock.is_held
        for network in (second, sibling):
            with pytest.raises(zmesh.MinorityPartition, match="machine desk was copied"):
                await network.state.counter("visits").add(1)
        async with zmesh.AsyncClient(config(copied, None, timings=TIMINGS)) as client:
            with pytest.raises(zmesh.MinorityPartition, match="machine desk was copied"):
                await client.state.counter("visits").add(1)
        for home in (original.home, copied):
            ended = await asyncio.to_thread(run, "zmesh", "doctor", home=home)
            assert b"machine desk was copied" in ended.stdout, ended
            assert ended.returncode != 0

        await first.leave_network()
        await until(lambda: not second.problems() and not copy_problem(sibling), "the copy takes over")
        await second.state.counter("visits").add(1)
        async with second.coordinator.lock("valve"):
            pass


@in_loop
async def test_copies_find_each_other_by_mdns(tmp_path: Path) -> None:
    async with Mesh(tmp_path / "first") as mesh:
        await mesh.node("desk")
    copied = clone(tmp_path / "first", tmp_path / "second")
    async with Mesh(tmp_path / "first") as original, Mesh(copied) as copy:
        first = await original.node("desk", mdns=True)
        await first.state.strong("plan").put(b"1")
        await until_it_waits(await copy.node("desk", mdns=True), first)


@in_loop
async def test_commands_on_a_copy_name_it_with_or_without_a_node(tmp_path: Path) -> None:
    async with Mesh(tmp_path / "first") as mesh:
        await mesh.node("desk")
    copied = clone(tmp_path / "first", tmp_path / "second")
    async with Mesh(tmp_path / "first") as original:
        first = await original.node("desk")
        seed = ("--bootstrap", first.info().addresses[0])
        members = await asyncio.to_thread(run, "zmesh", "members", *seed, "--timeout", "4", home=copied)
        with start_node(copied, *seed) as node:
            await asyncio.to_thread(node.event, "banner")
            ready = await asyncio.to_thread(run, "zmesh", "ready", home=copied)
    for ended in (members, ready):
        assert b"machine desk was copied" in ended.stderr, ended
        assert b"start 'zmesh-node'" not in ended.stderr


@pytest.mark.slow
@pytest.mark.parametrize("name", ["lamp", "lamp/planner"])
@in_loop
async def test_founder_introduces_two_copies_of_a_member(tmp_path: Path, name: str) -> None:
    async with Mesh(tmp_path / "desk") as mesh, Mesh(tmp_path / "lamp") as original, Mesh(tmp_path / "copy") as copy:
        desk = await mesh.node("desk", timings=TIMINGS)
        first = original.network("lamp", join=desk.invite(), timings=TIMINGS)
        await first.join_network()
        await first.state.counter("visits").add(1)
        await first.leave_network()
        clone(original.home, copy.home)
        first = original.network("lamp", timings=TIMINGS)
        await first.join_network(desk.info().addresses)
        await desk.state.strong("plan").put(b"1")

        second = copy.network(name, timings=TIMINGS)
        await second.join_network(desk.info().addresses)
        await until_it_waits(second, first)
        await until(lambda: address_of(desk, "lamp/planner") is None, "the copy is no member")
        assert address_of(desk, "lamp") in first.info().addresses
        with pytest.raises(zmesh.MinorityPartition, match="machine lamp was copied"):
            await second.state.strong("plan").put(b"2")

        await first.leave_network()
        await until(lambda: address_of(desk, name) in second.info().addresses, "the copy has joined")
        await until(lambda: not second.problems(), "the copy has recovered")
        await second.state.strong("plan").put(b"3")


@in_loop
async def test_moved_home_and_another_path_to_it_are_no_copies(tmp_path: Path) -> None:
    async with Mesh(tmp_path / "desk") as mesh, Mesh(tmp_path / "lamp") as before, Mesh(tmp_path / "new") as after:
        desk = await mesh.node("desk")
        lamp = before.network("lamp", join=desk.invite())
        await lamp.join_network()
        await lamp.leave_network()
        clone(before.home, after.home)
        moved = after.network("lamp")
        await moved.join_network(desk.info().addresses)
        (tmp_path / "link").symlink_to(after.home)
        sibling = zmesh.AgentNetwork(config(tmp_path / "link", None))
        after.nodes.append(sibling)
        await sibling.join_network()
        await until(lambda: len(desk.registry.nodes(zmesh.NodeStatus.ACTIVE)) == 3, "both are members")
        for network in (moved, sibling):
            await network.state.counter("visits").add(1)
            assert not copy_problem(network)
