"""Background tasks: a failure is an incident, and supervised work starts again."""

import asyncio

import pytest
import uvloop

from tests.support.meshes import simulated
from zmesh.base.incidents import IncidentLog
from zmesh.base.process.tasks import RESTARTS, Tasks


def tasks_and_reports():
    told, logged = [], []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context["exception"]))
    return Tasks(IncidentLog(told.append)), told, logged


@pytest.mark.parametrize("error", [OverflowError("too large"), asyncio.CancelledError()])
@simulated
async def test_supervised_work_that_fails_is_reported_and_starts_again_with_backoff(mesh, error):
    tasks, told, logged = tasks_and_reports()
    starts = []

    async def work():
        starts.append(mesh.now)
        if len(starts) < 12:
            raise error

    await tasks.supervise("follower", work)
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
    running = [tasks.supervise("waiting", asyncio.Event().wait), tasks.spawn(asyncio.Event().wait())]
    await asyncio.sleep(0)
    await tasks.close()
    assert all(task.cancelled() for task in running)
    assert told == []


@simulated
async def test_what_the_call_of_a_thread_raises_is_reported(mesh):
    tasks, told, logged = tasks_and_reports()
    tasks.caller(asyncio.get_running_loop(), "journal")(int, "no number")
    await asyncio.sleep(0)
    assert [(each.kind, each.source) for each in told] == [("internal_error", "journal")]
    assert [type(error) for error in logged] == [ValueError]


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_callbacks_of_an_own_loop_that_fail_are_reported_and_logged_once(new_loop, caplog):
    told, loop = [], new_loop()
    Tasks(IncidentLog(told.append)).report_callbacks(loop, "relay")
    for _ in range(2):
        loop.call_soon(int, "no number")
    loop.run_until_complete(asyncio.sleep(0))
    loop.close()
    assert [(each.kind, each.source) for each in told] == [("internal_error", "relay")]
    assert [record.exc_info[0] for record in caplog.records if "relay" in record.message] == [ValueError]
