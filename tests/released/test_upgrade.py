"""A mesh of three permanent machines is upgraded from the last release, with a real process for each machine.

Each running machine works at each stage of an upgrade: it writes at three consistency levels, spawns jobs, sends
durable messages to all machines, and asks for one lock. While two versions run, some of that fails, as in a partition.
Whatever was confirmed must be there in the end.
"""

import asyncio
import shutil
import signal

import pytest

from tests.released.fleet import ATTEMPT_S, NEW, OLD, PERMANENT, SHORT_LEASE_S, Unavailable, released_mesh
from tests.support.real_meshes import PATIENCE_S, in_loop

pytestmark = pytest.mark.slow
both_orders = pytest.mark.parametrize("order", [PERMANENT, PERMANENT[::-1]], ids=["founder-first", "founder-last"])


@in_loop
async def test_stopping_all_nodes_for_an_upgrade_loses_nothing(tmp_path):
    async with released_mesh(tmp_path) as fleet:
        await fleet.wait_for_three_voters()
        await fleet.take_lock("third", SHORT_LEASE_S)
        await fleet.work(available=fleet.running())
        await fleet.stop_all()
        for name in PERMANENT:
            await fleet.start(name, NEW)
        await fleet.check_that_nothing_is_lost()


@in_loop
async def test_restoring_all_backups_undoes_an_upgrade(tmp_path):
    async with released_mesh(tmp_path) as fleet:
        await fleet.wait_for_three_voters()
        await fleet.work(available=fleet.running())
        await fleet.stop_all()
        for name in PERMANENT:
            await fleet.run_old_command(name, "backup", tmp_path / f"{name}.backup")
            await fleet.start(name, NEW)
        await fleet.founder.insist("put", "STRONG", "after the upgrade", "lost", PATIENCE_S)
        await asyncio.gather(*(machine.stop() for machine in fleet.running()))
        for name in PERMANENT:
            shutil.rmtree(fleet.machines[name].home)
            await fleet.run_old_command(name, "restore", tmp_path / f"{name}.backup")
            await fleet.start(name, OLD)
        assert await fleet.founder.insist("get", "STRONG", "after the upgrade", PATIENCE_S) == ""
        await fleet.check_that_nothing_is_lost()


@both_orders
@in_loop
async def test_upgrading_one_machine_at_a_time_loses_nothing(tmp_path, order):
    """Each machine that stops leaves its vote and its replicas to those that still run the old version."""
    first, second, last = order
    async with released_mesh(tmp_path) as fleet:
        await fleet.wait_for_three_voters()
        await fleet.take_lock(last)
        await fleet.work(available=fleet.running())
        for name in first, second:
            await fleet.upgrade(name)
            await fleet.work(available=fleet.running(OLD))
            await fleet.machines[name].wait_for_report("problems", "strong_store_absent")
            assert await fleet.lock_holders() == [last]
        await fleet.machines[last].call("unlock")
        await fleet.remove_container()
        await fleet.upgrade(last)
        await fleet.check_that_nothing_is_lost()


@both_orders
@in_loop
async def test_the_store_moves_to_an_upgraded_majority_of_killed_machines(tmp_path, order):
    """A killed voter keeps its vote, so the side of the lock's holder loses the store."""
    first, second, last = order
    async with released_mesh(tmp_path) as fleet:
        await fleet.wait_for_three_voters()
        await fleet.take_lock(last, SHORT_LEASE_S)
        await fleet.work(available=fleet.running())
        await fleet.upgrade(first, signal.SIGKILL)
        await fleet.work(available=fleet.running(OLD))
        await fleet.upgrade(second, signal.SIGKILL)
        await fleet.take_lock(first)
        await fleet.work(available=[])
        await fleet.remove_container()
        await fleet.upgrade(last, signal.SIGKILL)
        await fleet.check_that_nothing_is_lost()


@both_orders
@in_loop
async def test_a_store_that_is_first_used_during_an_upgrade_is_created_once(tmp_path, order):
    """Only the founder's side creates the store, whichever version that runs."""
    *others, last = order
    async with released_mesh(tmp_path) as fleet:
        await fleet.work(available=[], uses_store=False)
        assert await fleet.founder.call("voters") == []
        for name in others:
            await fleet.upgrade(name)
            await fleet.work(available=fleet.running(fleet.founder.version))
            for machine in fleet.running():
                if machine.version != fleet.founder.version:
                    with pytest.raises(Unavailable):
                        await machine.call("put", "STRONG", "second store", "", ATTEMPT_S)
        await fleet.remove_container()
        await fleet.upgrade(last)
        await fleet.check_that_nothing_is_lost()
