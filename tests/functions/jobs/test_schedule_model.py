"""A cron schedule follows repeated deploys, rollbacks and outages. The model tests each second against the schedule."""

import asyncio
from dataclasses import dataclass, replace
from functools import partial
from itertools import count

import pytest

import zmesh
from tests.support.directed import directed
from tests.support.stateful import Steps

pytestmark = pytest.mark.computes

# Schedules run in even minutes of local time. Those are the odd minutes of UTC in Nepal.
OFFSET_MINUTES = {"UTC": 0, "Asia/Kathmandu": 345}
# Deploys happen at the start of a minute, and never coincide with one of these seconds.
SECONDS = [(20, 40), (30,)]


@dataclass(frozen=True)
class Release:
    """The code of the scheduled function. ``argument`` is the default of its parameter."""

    seconds: tuple[int, ...] = SECONDS[0]
    timezone: str = "UTC"
    argument: int = 0

    @property
    def expression(self):
        return f"{','.join(map(str, self.seconds))} */2 * * * *"

    def is_due(self, time_s):
        minute, second = divmod(time_s, 60)
        return second in self.seconds and (minute + OFFSET_MINUTES[self.timezone]) % 2 == 0


class ScheduleModel:
    def __init__(self, mesh, steps, node):
        self.mesh = mesh
        self.steps = steps
        self.node = node
        self.release = Release(seconds=())
        self.agent = None
        # Each run has the time of its occurrence and its argument.
        self.runs = []
        self.expected_runs = []
        self.skipped = 0
        self.runs_hang = False

    @property
    def now_s(self):
        return self.node.host.wall_ms // 1000

    def changed(self, part):
        release = self.release
        if part == "expression":
            return replace(release, seconds=next(each for each in SECONDS if each != release.seconds))
        if part == "timezone":
            return replace(release, timezone=next(each for each in OFFSET_MINUTES if each != release.timezone))
        return replace(release, argument=release.argument + 1)

    def expect(self, release):
        if (release.seconds, release.timezone) != (self.release.seconds, self.release.timezone):
            self.skipped = 0
        self.release = release

    def expect_latest_of(self, missed):
        self.expected_runs.append((missed[-1], self.release.argument))
        self.skipped += len(missed) - 1

    async def serve(self, release):
        options = {"schedule": release.expression, "timezone": release.timezone} if release.seconds else {}

        @zmesh.function(durable=True, concurrency_key="argument", concurrency_per_key=2, rate_limit="1/s", **options)
        async def report(context: zmesh.Context, argument: int = release.argument) -> None:
            status = await context.network.jobs.get("report", context.job_id).status()
            self.runs.append((status.start_ms // 1000, argument))
            while self.runs_hang:  # noqa: ASYNC110  # The test runs on another event loop.
                await asyncio.sleep(1)

        self.steps.note(f"{release} at {self.now_s}")
        self.expect(release)
        agent = await self.node.call(self.node.network.serve, report)
        await asyncio.sleep(1)
        return agent

    async def roll_out(self, release):
        previous = self.agent
        self.agent = await self.serve(release)
        await self.node.call(previous.close)

    async def pass_minutes(self, minutes):
        """Wait until the start of a minute, and return the occurrences that have passed."""
        passing = range(self.now_s, (self.now_s // 60 + minutes) * 60)
        await asyncio.sleep(len(passing))
        return [*filter(self.release.is_due, passing)]

    async def run_for_a_minute(self):
        release = self.release
        self.expected_runs += [(time_s, release.argument) for time_s in await self.pass_minutes(1)]
        assert self.runs == self.expected_runs
        jobs = await self.node.call(lambda: self.node.network.jobs)
        schedules = await self.node.call(jobs.schedules)
        if not release.seconds:
            assert schedules == []
            return
        (schedule,) = schedules
        assert (schedule.cron, schedule.timezone) == (release.expression, release.timezone)
        assert schedule.next_ms == next(filter(release.is_due, count(self.now_s))) * 1000
        assert schedule.skipped == self.skipped

    async def deploy(self):
        await self.roll_out(self.changed(self.steps.choose("deployed", ["expression", "timezone", "argument"])))

    async def deploy_and_roll_back(self):
        previous = self.release
        canary = await self.serve(self.changed(self.steps.choose("rolled back", ["expression", "timezone"])))
        await self.run_for_a_minute()
        await self.node.call(canary.close)
        self.expect(previous)

    async def deploy_during_a_long_run(self):
        """The new schedule waits for the last run of the old one, and then starts only its latest occurrence."""
        self.runs_hang = True
        first, *_ = await self.pass_minutes(2)
        self.expected_runs.append((first, self.release.argument))
        previous = self.agent
        self.agent = await self.serve(self.changed(self.steps.choose("during a run", ["expression", "timezone"])))
        missed = await self.pass_minutes(2)
        assert self.runs == self.expected_runs
        self.runs_hang = False
        self.expect_latest_of(missed)
        await asyncio.sleep(5)
        await self.node.call(previous.close)

    async def remove_and_add_again(self):
        previous = self.release
        await self.roll_out(replace(previous, seconds=()))
        await self.run_for_a_minute()
        await self.roll_out(previous)

    async def crash_twice(self):
        """After each outage, only the latest missed occurrence runs, with the argument of the new code."""
        for _ in range(2):
            self.expect_latest_of(await self.restart_after_outage(self.changed("argument")))
            await self.run_for_a_minute()

    async def crash_and_deploy(self):
        """A changed schedule begins with its next occurrence."""
        await self.restart_after_outage(self.changed(self.steps.choose("changed", ["expression", "timezone"])))

    async def restart_after_outage(self, release):
        self.mesh.kill(self.node.name)
        missed = await self.pass_minutes(self.steps.choose("minutes", [4, 5]))
        await self.node.start()
        self.agent = await self.serve(release)
        return missed


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(2))
@partial(directed, longest_s=10_000)
async def test_each_occurrence_of_the_current_schedule_runs_once(mesh, seed):
    with Steps(seed) as steps:
        model = ScheduleModel(mesh, steps, await mesh.node("worker"))
        await model.pass_minutes(1)
        model.agent = await model.serve(Release())
        deploys = [*[model.deploy] * 3, model.deploy_and_roll_back, model.deploy_during_a_long_run]
        outages = [model.remove_and_add_again, model.crash_twice, model.crash_and_deploy]
        for event in steps.shuffled(*deploys, *outages, times=2):
            await event()
            await model.run_for_a_minute()
