"""A clock that is corrected leaves no problem behind."""

import asyncio

from tests.support.directed import directed, hub_of
from zmesh.tools.commands.findings import latest_incidents

DAY_S = 86_400


def findings(node):
    return {each.kind for each in (*node.network.problems(), *latest_incidents(node.network.past_incidents()))}


@directed
async def test_doctor_is_content_once_the_clocks_agree(mesh):
    nodes = desk, _, board = [await mesh.node(name) for name in ("desk", "server", "board")]
    await board.leave()
    board.host.clock.step_wall(-DAY_S / 2)
    await board.start()
    await board.call(board.network.state.register("key").value)
    await desk.call(desk.network.state.register("key").set, 1)
    await mesh.until(lambda: {"wrong_clock", "clock_skew"} <= findings(board), 10)
    await asyncio.sleep(15)
    assert "wrong_clock" in findings(desk)
    assert {"wrong_clock", "clock_skew"} <= findings(board)
    board.host.clock.step_wall(DAY_S / 2)
    await mesh.until(lambda: not any(map(findings, nodes)), 10)


@directed
async def test_periodic_task_reports_no_skipped_runs_when_the_clock_is_set(mesh):
    hub = await hub_of(mesh)
    runs = []

    async def work():
        runs.append(mesh.now)

    await hub.call(hub.coordinator.every, 2, work, name="report")
    await mesh.until(lambda: runs, 10)
    await asyncio.sleep(0.5)
    hub.host.clock.step_wall(DAY_S)
    await mesh.until(lambda: len(runs) == 4, 10)
    assert not hub.incidents("runs_left_out")
