"""Programs that start and stop normally, and lose nothing, log no warning."""

import asyncio
import logging

import pytest

import zmesh
from tests.functions.actors.test_calls import Log
from tests.support.directed import directed, hub_of, three_voters
from zmesh.node.peer_cache import REPORT_AFTER_S

pytestmark = pytest.mark.computes

LONG_ENOUGH_S = 4 * REPORT_AFTER_S


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def problems_of(node):
    return [problem.kind for problem in node.network.problems()]


@directed
async def test_a_server_outlasts_the_other_machines(mesh, caplog):
    server = await mesh.node("server")
    laptop = await mesh.node("laptop")
    await asyncio.sleep(LONG_ENOUGH_S)
    await laptop.leave()
    await asyncio.sleep(LONG_ENOUGH_S)
    assert server.network.past_incidents() == []
    assert warnings_in(caplog) == []


@directed
async def test_a_voter_warns_of_the_absent_store_only_when_its_program_uses_it(mesh):
    user, idle, other = await three_voters(mesh)
    user.host.kill()
    other.host.kill()
    await mesh.until(lambda: "strong_store_absent" in problems_of(idle), 30.0, "the doctor would show it")
    await asyncio.sleep(LONG_ENOUGH_S)
    assert idle.incidents("strong_store_absent") == []
    with pytest.raises(zmesh.MinorityPartition):
        await idle.call(idle.network.state.strong("plan").get)
    await mesh.until(lambda: idle.incidents("strong_store_absent"), 5.0, "it is reported")


@pytest.mark.parametrize("apart_s", [0.0, 0.005, 0.05])
@directed
async def test_voters_that_have_used_the_store_stop_together(mesh, caplog, apart_s):
    async def leave_after(node, seconds):
        await asyncio.sleep(seconds)
        await node.leave()

    voters = await three_voters(mesh)
    for node in voters:
        await node.call(node.network.state.strong("plan").put, b"go")
    await asyncio.gather(*(leave_after(node, place * apart_s) for place, node in enumerate(voters)))
    assert warnings_in(caplog) == []


@directed
async def test_broadcasts_arrive_while_an_actor_is_being_served(mesh, caplog):
    hub = await hub_of(mesh)
    host = await mesh.node("host", voter=False)
    announcer = await hub.agent()

    async def announce():
        while True:
            await announcer.broadcast(b"tick")
            await asyncio.sleep(0.001)

    announcing = hub.call(announce)
    await asyncio.sleep(0.1)
    await host.call(host.network.serve, Log)
    announcing.cancel()
    assert warnings_in(caplog) == []
