"""No file of a machine has a shared value that the machine may not read."""

from __future__ import annotations

import pytest

import zmesh
from tests.security.real.test_revoked import machines
from tests.support.real_meshes import Mesh, config, in_loop, until

HUB = b'[hubs]\nnodes = ["hub"]\nmay.do = "everything"\n'
OPEN = b'[everyone]\nmay.do = "everything"\n'
GUEST = HUB + b'[phones]\nnodes = ["phone"]\nmay.read = ["open/>"]\nmay.write = ["open/>", "drop/>"]\n'


def stored(home, node, value):
    """The files of a node in which the bytes of a value can be found."""
    files = [path for directory in home.glob(f"*/nodes/{node}") for path in directory.iterdir() if path.is_file()]
    assert files

    def has(path):
        try:
            return value in path.read_bytes()
        except FileNotFoundError:
            return False

    return [path.name for path in files if has(path)]


@pytest.mark.slow
@in_loop
async def test_a_narrower_policy_removes_values_from_the_files_and_their_logs(home):
    async with Mesh(home) as mesh:
        hub, phone = await mesh.node("hub"), await mesh.node("phone")
        await hub.registry.wait_for_nodes(2)
        for value in (b"SECRET of before", b"SECRET weak" * 3000):
            await hub.state.put("wallet", value)
            await until(lambda value=value: stored(home, "phone", value[:16]), "the phone has a copy")
        await phone.state.put("open/news", b"for everybody")  # it drops the shards that it does not use
        await phone.state.put("diary", b"SECRET of its own")
        await hub.state.strong("safe").put(b"SECRET strong")
        await until(lambda: stored(home, "phone", b"SECRET strong"), "the phone is a member")
        await hub.apply_policy(GUEST)
        await phone.state.put("drop/box", b"SECRET dropped")
        await phone.state.flushed()
        await until(lambda: not stored(home, "phone", b"SECRET"), "the phone has no secrets")
        assert stored(home, "phone", b"for everybody")
        assert (await hub.state.get("drop/box")).data == b"SECRET dropped"
        assert (await hub.state.get("diary")).data == b"SECRET of its own"
        assert await hub.state.strong("safe").get() == b"SECRET strong"


def kept(network):
    return {each.source: each.reason for each in network.problems() if each.kind == "forbidden_state_kept"}


async def second_program(mesh):
    """Start phone/2, beside the node of that machine."""
    program = mesh.nodes["phone/2"] = zmesh.AgentNetwork(config(mesh.home / "phone", "phone/2"))
    await program.join_network()
    return program


@pytest.mark.slow
@pytest.mark.parametrize("policy", [HUB, GUEST], ids=["no rights", "some rights"])
@in_loop
async def test_a_running_node_cleans_the_files_of_a_stopped_one_and_no_value_is_lost(tmp_path, policy):
    home = tmp_path / "phone"
    async with machines(tmp_path, "hub", "phone") as mesh:
        hub, program = mesh["hub"], await second_program(mesh)
        await program.registry.wait_for_nodes(3)
        await program.state.put("diary", b"SECRET of its own")
        await program.state.put("open/news", b"for everybody")
        await mesh.stop("phone/2")
        assert stored(home, "phone+2", b"SECRET")
        await hub.apply_policy(policy)
        await until(lambda: not stored(home, "phone+2", b"SECRET"), "the program's files have no secrets")
        assert bool(stored(home, "phone+2", b"for everybody")) == (policy == GUEST)
        await hub.apply_policy(OPEN)
        program = await second_program(mesh)
        await program.registry.wait_for_nodes(3)
        assert (await program.state.get("diary")).data == b"SECRET of its own"


@pytest.mark.slow
@in_loop
async def test_the_only_copy_stays_in_a_stopped_node_and_is_a_problem_until_it_is_handed_over(tmp_path):
    home = tmp_path / "phone"
    async with machines(tmp_path, "hub", "phone") as mesh:
        await mesh["hub"].apply_policy(GUEST)
        await mesh.stop("hub")
        program = await second_program(mesh)
        await program.state.put("drop/box", b"SECRET dropped")
        await mesh.stop("phone/2")
        await mesh.stop("phone")
        phone = await mesh.start("phone")
        await until(lambda: kept(phone), "it is reported")
        assert "'zmesh-node --name phone/2'" in kept(phone)["phone/2"]
        assert stored(home, "phone+2", b"SECRET")
        hub = await mesh.start("hub")
        await until(lambda: not kept(phone) and not stored(home, "phone+2", b"SECRET"), "it is handed over")
        assert (await hub.state.get("drop/box")).data == b"SECRET dropped"


@pytest.mark.slow
@in_loop
async def test_the_strong_store_of_a_stopped_node_is_deleted_only_once_it_is_no_member(home):
    async with Mesh(home) as mesh:
        hub, phone = await mesh.node("hub"), await mesh.node("phone")
        await hub.state.strong("safe").put(b"SECRET strong")
        await until(lambda: stored(home, "phone", b"SECRET"), "the phone is a member")
        await phone.leave_network()
        await hub.apply_policy(GUEST)
        await until(lambda: "Raft store" in kept(hub).get("phone", ""), "it is reported")
        assert stored(home, "phone", b"SECRET")
        await hub.state.strong_set_voter("phone", False)
        await hub.apply_policy(HUB)  # it looks at once
        await until(lambda: not kept(hub) and not stored(home, "phone", b"SECRET"), "it is deleted")
