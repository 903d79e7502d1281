"""Background tasks: a failure is an incident, and work that must go on starts again."""

import asyncio

import pytest

from tests.testing.meshes import simulated
from zmesh.incidents import IncidentLog
from zmesh.process.tasks import RESTARTS, Tasks


def tasks_and_reports():
    told, logged = [], []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context["exception"]))
    return Tasks(IncidentLog(told.append)), told, logged


@pytest.mark.parametrize("error", [OverflowError("too large"), asyncio.CancelledError()])
@simulated
async def test_kept_work_that_fails_is_reported_and_starts_again_after_growing_pauses(mesh, error):
    tasks, told, logged = tasks_and_reports()
    starts = []

    async def work():
        starts.append(mesh.now)
        if len(starts) < 12:
            raise error

    await tasks.keep("follower", work)
    assert starts[1] - starts[0] == pytest.approx(RESTARTS.first_s)
    assert starts[-1] - starts[-2] == pytest.approx(RESTARTS.longest_s)
    assert [(each.kind, each.source) for each in told] == [("internal_error", "follower")]
    assert logged == [error]


@pytest.mark.parametrize("error", [OverflowError("too large"), asyncio.CancelledError()])
@simulated
async def test_a_single_step_that_fails_is_reported(mesh, error):
    tasks, told, _ = tasks_and_reports()

    async def answer():
        raise error

    await asyncio.wait([tasks.spawn(answer())])
    assert "answer" in told[0].source
    assert type(error).__name__ in told[0].reason


@simulated
async def test_cancelled_work_ends_without_a_report(mesh):
    tasks, told, _ = tasks_and_reports()
    running = [tasks.keep("waiting", asyncio.Event().wait), tasks.spawn(asyncio.Event().wait())]
    await asyncio.sleep(0)
    await tasks.close()
    assert all(task.cancelled() for task in running)
    assert told == []
