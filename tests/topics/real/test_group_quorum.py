"""Which machines count for the quorum of durable queue groups. The simulator has no certificates, so these are real."""

from __future__ import annotations

import signal

import pytest

import zmesh
from tests.security.real.test_ephemeral_machines import run_once, site_in
from tests.security.real.test_revoked import sees
from tests.support.real_meshes import PATIENCE_S, in_loop, node_of, until
from tests.tools.programs import start_node


async def subscribe(node):
    @zmesh.subscriber("orders", queue="billing", durable=True)
    async def bill(order: int) -> None:
        pass

    await node.serve(bill)


def is_cut_off(node):
    return node_of(node).group_directory.keepers.is_cut_off


@pytest.mark.parametrize("removal", ["forget", pytest.param("revoke", marks=pytest.mark.slow)])
@in_loop
async def test_removed_machine_stops_counting_also_after_a_restart(tmp_path, removal):
    async with site_in(tmp_path) as (site, server):
        # This machine stays a member, but has not been counted with the other two.
        await run_once(site, server, "retired", "retired", server.invite())
        await server.leave_network()
        server = await site.start("server", "server")
        laptop = await site.start("laptop", "laptop", server.invite())
        await until(lambda: sees(server, "laptop"), "the server sees it")
        await subscribe(server)
        await until(lambda: not is_cut_off(server), "the server has a quorum")
        await server.leave_network()
        await laptop.leave_network()
        server = await site.start("server", "server")
        await subscribe(server)
        assert is_cut_off(server)
        await getattr(server, removal)("laptop", timeout_s=0.1)
        await until(lambda: not is_cut_off(server), "the server has a quorum", 10)


@in_loop
async def test_server_that_restarts_does_not_wait_for_ephemeral_keepers(tmp_path):
    async with site_in(tmp_path) as (site, server):
        await subscribe(server)
        join = server.invite(machines=2, ephemeral=True)
        pods = [await site.start(name, name, join) for name in ("pod1", "pod2")]
        await until(lambda: sum(each.has_durable_groups for each in server.registry.records_up()) == 3, "all keep it")
        await until(lambda: not any(map(is_cut_off, [server, *pods])), "all have a quorum", 20)
        for node in (server, *pods):
            await node.leave_network()
        server = await site.start("server", "server")
        await subscribe(server)
        assert not is_cut_off(server)


@pytest.mark.slow
@in_loop
async def test_killed_ephemeral_machine_does_not_cut_off_its_server(tmp_path):
    async with site_in(tmp_path) as (site, server):
        await server.leave_network()
        server = await site.start("server", "server", preset="lan")
        await subscribe(server)
        join = server.invite(ephemeral=True)
        with start_node(tmp_path / "pod", "--name", "pod", "--join", join, "--preset", "lan") as pod:
            await server.registry.wait_for_nodes(2, PATIENCE_S)
            pod.signal(signal.SIGKILL)
        await until(lambda: len(server.registry.records_up()) == 1, "the server has noticed it")
        assert not is_cut_off(server)
