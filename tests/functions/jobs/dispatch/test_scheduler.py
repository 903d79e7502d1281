"""Each occurrence of a schedule starts one job in the mesh."""

import asyncio
from unittest.mock import create_autospec

import pytest

import zmesh
from tests.subjects.scheduling import SchedulingSubject
from tests.support.jobs import serving
from tests.support.meshes import simulated
from zmesh.state.strong.client.store import StrongClient
from zmesh.testing import draw_scenario, run_trial
from zmesh.tools.commands import doctor

pytestmark = pytest.mark.computes
EVERY_2_S = "*/2 * * * * *"


def scheduled(runs, schedule=EVERY_2_S, takes_s=0.0, **options):
    @zmesh.function(durable=True, schedule=schedule, **options)
    async def tick(context: zmesh.Context, padding: bytes = b"") -> None:
        runs.put_nowait(await context.network.remote(tick).job(context.job_id).status())
        await asyncio.sleep(takes_s)

    return tick


def overdue(node):
    return [each.reason for each in node.problems() if each.kind == zmesh.IncidentKind.SCHEDULE_OVERDUE]


@simulated
async def test_each_occurrence_starts_once_with_several_workers_and_a_crash(mesh):
    runs = asyncio.Queue()
    node = await mesh.node("worker")
    await node.state.strong("created").put(b"")
    other = mesh.program("other", lambda network: network.serve(scheduled(runs, timezone="Asia/Tokyo")))
    seen = [await runs.get()]
    await node.serve(scheduled(asyncio.Queue(), timezone="Asia/Tokyo"))
    await asyncio.sleep(6.5)
    other.kill()
    await asyncio.sleep(4)
    jobs = (await node.jobs.list())[::-1]
    assert [job.start_ms - seen[0].start_ms for job in jobs] == [0, 2000, 4000, 6000, 8000, 10_000]
    assert [job.caller for job in jobs[2:]] == ["other", "other", "worker", "worker"]
    assert all(job.starts == 1 and 0 <= job.created_ms - job.start_ms < 100 for job in jobs)
    last = jobs[-1]
    assert await node.jobs.schedules() == [
        zmesh.JobSchedule(
            function="tick",
            cron=EVERY_2_S,
            timezone="Asia/Tokyo",
            next_ms=last.start_ms + 2000,
            last_ms=last.start_ms,
            last_job_id=last.id,
            last_state=zmesh.JobState.DONE,
        )
    ]


@simulated
async def test_only_the_latest_missed_occurrence_starts_when_a_worker_returns(mesh, caplog):
    runs = asyncio.Queue()
    node = await mesh.node("worker")
    agent = await node.serve(scheduled(runs))
    first = await runs.get()
    await agent.close()
    await asyncio.sleep(8.5)
    assert "no worker" in (await node.jobs.schedules())[0].obstacle
    await node.serve(scheduled(runs))
    assert [(await runs.get()).start_ms - first.start_ms for _ in range(2)] == [8000, 10_000]
    assert (await node.jobs.schedules())[0].skipped == 3
    assert caplog.text.count("skipped") == caplog.text.count("skipped 3 scheduled run(s) of tick") == 1


@simulated
async def test_a_run_waits_for_the_previous_one_and_that_is_reported(mesh):
    runs = asyncio.Queue()
    node = await serving(mesh, scheduled(runs, takes_s=5))
    first = await runs.get()
    assert (overdue(node), (await node.jobs.schedules())[0].obstacle) == ([], "")
    await asyncio.sleep(3)
    assert overdue(node) == [(await node.jobs.schedules())[0].obstacle]
    assert first.id in overdue(node)[0]
    second = await runs.get()
    assert second.start_ms - first.start_ms == 4000
    assert second.created_ms - first.created_ms == pytest.approx(5000, abs=200)
    assert overdue(node) == []


@simulated
async def test_a_deploy_changes_and_removes_a_schedule(mesh):
    runs = asyncio.Queue()
    node = await mesh.node("worker")

    async def expressions():
        await asyncio.sleep(1)
        return [each.cron for each in await node.jobs.schedules()]

    old = await node.serve(scheduled(runs, "@yearly"))
    assert await expressions() == ["@yearly"]
    new = await node.serve(scheduled(runs, "@monthly"))
    assert await expressions() == ["@monthly"]
    await node.serve(scheduled(runs, None))
    await new.close()
    assert await expressions() == ["@yearly"]
    await old.close()
    assert await expressions() == []
    assert runs.empty()


@simulated
async def test_a_job_that_already_has_the_id_of_an_occurrence_counts_for_it(mesh):
    runs = asyncio.Queue()
    node = await serving(mesh, scheduled(runs))
    first = await runs.get()
    await node.remote("tick").spawn_as(f"{first.id[:-3]}{int(first.id[-3:-1]) + 2:02}Z")
    assert [(await runs.get()).start_ms for _ in range(2)] == [0, first.start_ms + 4000]
    assert (await node.jobs.schedules())[0].skipped == 0


@simulated
async def test_a_run_waits_for_room_in_a_full_queue(mesh):
    runs = asyncio.Queue()
    node = await mesh.node("worker", durable_limit_bytes=2 * 1024 * 1024)
    filler = await node.remote(scheduled(runs), delay_s=1000).spawn(bytes(300_000))
    await node.serve(scheduled(runs))
    await asyncio.sleep(3)
    assert "is full" in overdue(node)[0]
    await filler.cancel()
    await runs.get()
    assert overdue(node) == []


@simulated
async def test_the_doctor_reports_a_schedule_without_a_worker_for_a_week(mesh):
    node = await mesh.node("worker")
    agent = await node.serve(scheduled(asyncio.Queue(), "* * * * *"))
    await asyncio.sleep(1)
    assert "unfinished jobs: 0" in (await doctor.check_jobs(node))[0].text
    await agent.close()
    await asyncio.sleep(1)
    clock = mesh.simulation.host("worker").clock
    clock.step_wall(7 * 24 * 3600 - 5)
    assert (await doctor.check_jobs(node))[0].text == "the next scheduled run of tick cannot start"
    clock.step_wall(70)
    assert await node.jobs.schedules() == []


@simulated
async def test_nothing_uses_the_store_while_nothing_is_due(mesh, monkeypatch):
    tick = scheduled(asyncio.Queue(), "@yearly", rate_limit="1/day", concurrency_key=())
    node = await serving(mesh, tick)
    for delay_s in 0, 0, 0, 3600:
        await node.remote(tick, delay_s=delay_s).spawn()
    await asyncio.sleep(5)
    store = StrongClient
    for name in "read", "transact":
        monkeypatch.setattr(store, name, create_autospec(getattr(store, name), side_effect=getattr(store, name)))
    await asyncio.sleep(130)
    assert [call for call in store.read.mock_calls + store.transact.mock_calls if "~job/" in str(call)] == []
    await node.jobs.schedules()
    assert "~job/" in str(store.read.mock_calls)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))  # `make soak SUBJECTS=scheduling` runs more
def test_schedules_and_limits_hold_under_every_fault(seed):
    outcome = run_trial(draw_scenario(SchedulingSubject.settings, seed), SchedulingSubject)
    assert not outcome.is_failure, outcome.failure


@simulated
async def test_the_interval_that_a_warning_recommends_runs_evenly(mesh, caplog):
    runs = asyncio.Queue()
    node = await mesh.node("worker")
    await (await node.serve(scheduled(runs, "*/7 * * * * *"))).close()
    assert "tick: schedule='*/7 * * * * *' does not run every 7 seconds" in caplog.text
    await node.serve(scheduled(runs, "@every 7s"))
    starts = [(await runs.get()).start_ms for _ in range(10)]
    starts.append((await node.jobs.schedules())[0].next_ms)
    assert [each - starts[0] for each in starts] == [*range(0, 77_000, 7000)]
