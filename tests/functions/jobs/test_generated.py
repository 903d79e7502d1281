"""Generated programs take the same path however often their worker is restarted, and whatever is deployed."""

import asyncio
import dataclasses
import os
import random
from functools import cache, partial

import pytest

from tests.functions.jobs.programs import BRANCHES, LEAVES, Node, World, functions_of, simulate_threads
from tests.support.directed import directed, nodes_of, serve, spawn
from zmesh import JobState
from zmesh.functions.jobs.workers.claim_request import MAX_ISOLATION_S, WAITS_AS_SUSPECT

pytestmark = pytest.mark.computes
# Set this variable to try other programs. Its name cannot start with ZMESH_, because conftest.py removes those.
FIRST_SEED = int(os.environ.get("FIRST_PROGRAM_SEED", "0"))
SEEDS = range(FIRST_SEED, FIRST_SEED + 12)
QUIET_S = 0.4  # after which a job has done all that it can
DIVERGED_S = 20.0  # within which a changed job has resumed or is blocked. Its replay may wait for 3 s several times


class Trial:
    """Runs one job for each seed, and moves all their worlds on together."""

    def __init__(self, mesh):
        self.mesh = mesh
        self.worlds = {seed: World(seed) for seed in SEEDS}
        self.version = 1
        self.chance = random.Random(FIRST_SEED)

    async def start(self):
        # A child has no steps, so it counts every crash for as long as it waits.
        self.store, self.worker = await nodes_of(self.mesh, "worker", grace_period_s=0.01, durable_attempts=100)
        program = await self.serve()
        self.jobs = {seed: await spawn(self.store, program, seed) for seed in SEEDS}
        await self.settle()

    async def serve(self):
        program, child = functions_of(self.worlds, self.version)
        await self.worker.call(simulate_threads)
        await serve(self.worker, child)
        await serve(self.worker, program)
        return program

    async def restart(self, *, is_crash=False):
        if not is_crash:
            await self.worker.leave()
        await self.worker.start()
        for world in self.worlds.values():
            world.forget_process()
        await self.serve()
        await self.worker.call(self.worker.network.registry.wait_for_nodes, 2)
        await asyncio.sleep(1.0)  # until it has claimed the jobs
        # After two crashes without an outcome between them, jobs resume one at a time, and say so.
        while await self.has_suspects():  # noqa: ASYNC110  # simulated time
            await asyncio.sleep(MAX_ISOLATION_S)

    async def has_suspects(self):
        async def list_jobs():
            return await self.store.network.jobs.list()

        return any(job.obstacle == WAITS_AS_SUSPECT for job in await self.store.call(list_jobs))

    async def statuses(self):
        return {seed: await self.store.call(job.status) for seed, job in self.jobs.items()}

    async def settle(self):
        await asyncio.sleep(QUIET_S)
        while any(world.timers for world in self.worlds.values()):  # noqa: ASYNC110  # simulated time
            await asyncio.sleep(QUIET_S)
        await asyncio.sleep(QUIET_S)

    async def move(self):
        """End one step or answer one question of each job. Returns False if there is none."""
        has_moved = False
        for seed, status in (await self.statuses()).items():
            world = self.worlds[seed]
            steps = [label for label in +world.waiting if not label.endswith("never")]
            label = world.next_of(filter(None, [*steps, status.question_id]))
            if label is None or status.has_ended or status.state is JobState.BLOCKED:
                continue
            has_moved = True
            if label in steps:
                world.opened.add(label)
            else:
                await self.store.call(self.jobs[seed].answer, label)
        return has_moved

    async def finish(self, between=None):
        while await self.move():
            if between is not None:
                await between()
            await self.settle()

    async def outcomes(self):
        assert {seed: status.obstacle or status.state for seed, status in (await self.statuses()).items()} == (
            dict.fromkeys(SEEDS, JobState.DONE)
        )
        return {
            seed: (await self.store.call(job.result), list(self.worlds[seed].effects), self.worlds[seed].repeated)
            for seed, job in self.jobs.items()
        }


def in_simulator(run):
    found = []

    async def test(mesh):
        trial = Trial(mesh)
        await trial.start()
        found.append(await run(trial))

    directed(test, longest_s=900.0)()
    return found[0]


@cache
def uninterrupted():
    async def run(trial):
        await trial.finish()
        return await trial.outcomes()

    return in_simulator(run)


def test_the_programs_have_every_kind_of_node():
    nodes = [World(seed).program for seed in range(len(SEEDS))]
    for node in nodes:
        nodes += node.parts
    assert {node.kind for node in nodes} == {*LEAVES, *BRANCHES}


def test_a_job_that_is_restarted_at_every_point_has_the_same_result_and_effects():
    async def restart_during_and_after(trial):
        await asyncio.sleep(trial.chance.uniform(0.0, 0.06))
        await trial.restart(is_crash=True)
        await trial.settle()
        await trial.restart()

    async def run(trial):
        await trial.finish(partial(restart_during_and_after, trial))
        return await trial.outcomes()

    assert in_simulator(run) == uninterrupted()
    assert all(effects and not repeated for _, effects, repeated in uninterrupted().values())


def test_safe_changes_of_code_and_their_rollbacks_change_nothing_at_any_point():
    async def deploy(trial):
        await trial.settle()
        trial.version = 3 - trial.version
        await trial.restart()

    async def run(trial):
        await trial.finish(partial(deploy, trial))
        return await trial.outcomes()

    assert in_simulator(run) == uninterrupted()


def edited(node, chance):
    """A program in which one node is added, removed, moved, or calls another function."""
    if node.parts and chance.random() < 0.6:
        at = chance.randrange(len(node.parts))
        return dataclasses.replace(
            node, parts=(*node.parts[:at], edited(node.parts[at], chance), *node.parts[at + 1 :])
        )
    added = Node("step", f"added {node.label}")
    parts = chance.choice([(added, *node.parts), node.parts[1:], node.parts[::-1]])
    if node.parts and parts:
        return dataclasses.replace(node, parts=parts)
    return dataclasses.replace(node, kind="identified" if node.kind == "step" else "step")


@pytest.mark.parametrize("moves", [2, 5])
def test_any_other_change_repeats_nothing_and_a_blocked_job_continues_after_a_rollback(moves):
    async def run(trial):
        for _ in range(moves):
            await trial.move()
            await trial.settle()
        originals = {seed: world.program for seed, world in trial.worlds.items()}
        for world in trial.worlds.values():
            world.program = edited(world.program, trial.chance)
        # Random edits may all lie ahead of their jobs, so one job also gets a new step before its recorded ones.
        statuses = await trial.statuses()
        world = next(each for seed, each in trial.worlds.items() if each.seen and not statuses[seed].has_ended)
        world.program = dataclasses.replace(world.program, parts=(Node("step", "first"), *world.program.parts))
        await trial.restart()
        await asyncio.sleep(DIVERGED_S)
        blocked = [seed for seed, status in (await trial.statuses()).items() if status.state is JobState.BLOCKED]
        for seed in blocked:
            trial.worlds[seed].program = originals[seed]
        await trial.restart()
        await asyncio.sleep(DIVERGED_S)
        await trial.finish()
        for seed in blocked:
            assert await trial.store.call(trial.jobs[seed].result, 1.0) == uninterrupted_results[seed][0]
        assert blocked
        assert {seed: world.repeated for seed, world in trial.worlds.items() if world.repeated} == {}
        assert {status.state for status in (await trial.statuses()).values()} <= {JobState.DONE, JobState.BLOCKED}

    uninterrupted_results = uninterrupted()
    in_simulator(run)
