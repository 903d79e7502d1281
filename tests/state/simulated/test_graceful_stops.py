"""QUORUM and STRONG keys outlast graceful stops in any combination, and the stops are quick and quiet.

A seed chooses the machines, their programs and the voters, and then stops and restarts programs in several rounds. To
try more seeds, run ``python -m tests.state.simulated.test_graceful_stops FIRST COUNT``.
"""

import asyncio
import logging
import random
import sys
from contextlib import suppress
from dataclasses import dataclass
from math import inf

import pytest

import zmesh
from tests.support.directed import DirectedNode
from tests.support.real_meshes import node_of
from zmesh.testing import Simulation, direct
from zmesh.testing.environment.machine import SimulatedMachine

QUORUM = zmesh.ConsistencyLevel.QUORUM
# With five machines, these keys have several different sets of replicas.
KEYS = [f"key{number}" for number in range(6)]
SPREADS_S = [0, 0.03, 0.1, 0.3, 0.7, 1, 1.5, 4]
LONGEST_OPERATION_S = 4.0


class Program(DirectedNode):
    """A program that ends when it is told to, normally or by Ctrl-C."""

    def __init__(self, simulation, machine, voter):
        super().__init__(simulation, "")
        self.machine = machine
        self.voter = voter
        self.is_running = False
        self.exit_delay_s = 0.0

    async def run(self):
        self._ending = None
        await self.start_on(self.machine, voter=self.voter)
        self.is_running = True

    async def main(self, place):
        self.jobs = asyncio.Queue()
        self._task = asyncio.current_task()
        self.network = zmesh.AgentNetwork(place.network.config.with_changes(**self.settings), place.planes)
        with suppress(asyncio.CancelledError):
            async with self.network:
                self.joined.set_result(None)
                jobs = []
                while not self._ending:
                    jobs.append(asyncio.create_task((await self.jobs.get())()))
                    await asyncio.sleep(0)
        self._ending.set_result(None)

    async def stop(self, *, by_ctrl_c=False):
        """Return how long the stop has taken."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        self.is_running = False
        self._ending = loop.create_future()
        self.call(self._task.cancel if by_ctrl_c else lambda: None)
        await self._ending
        return loop.time() - began - self.exit_delay_s


@dataclass
class Register:
    """The values that a read of a key may return: the last confirmed one, or a later one whose write has failed."""

    confirmed: int = 0
    attempted: int = 0


class Trial(logging.Handler):
    """One run. The *survivor* is a program that may hold the Raft store, and never stops."""

    def __init__(self, seed):
        super().__init__(logging.WARNING)
        self.rng = random.Random(seed)
        self.simulation = Simulation(seed)
        self.registers = {key: Register() for key in KEYS}
        self.findings = []
        self.story = []
        self.stops_s = []
        # A hand-over that has failed takes 3 s.
        self.longest_stop_s = 2.9

    def emit(self, record):
        self.find(f"warning: {record.getMessage()}")

    def tell(self, event):
        self.story.append(f"{self.simulation.world.now:.2f} {event}")

    def find(self, finding):
        self.findings.append(finding)
        self.tell(finding)

    def run(self, scenario):
        logger = logging.getLogger("zmesh")
        try:
            direct(self.simulation.world, asyncio.wait_for(scenario, 600))
        finally:
            logger.removeHandler(self)
            self.simulation.close()
        return self.findings

    async def start(self, **voters_by_machine):
        """Start the programs of each machine with these values of ``voter``, and write all keys."""
        self.programs = []
        for name, voters in voters_by_machine.items():
            machine = SimulatedMachine(self.simulation, name)
            for voter in voters:
                self.programs.append(Program(self.simulation, machine, voter))
                await self.programs[-1].run()
                await asyncio.sleep(0.1)
        self.tell(f"started {voters_by_machine}")
        await asyncio.sleep(2.5)
        await self.use_keys(self.rng.choice(self.programs))
        await asyncio.sleep(8)
        logging.getLogger("zmesh").addHandler(self)
        return self.programs

    async def attempt(self, program, operation, *arguments, **options):
        began = self.simulation.world.now
        try:
            return await program.call(operation, *arguments, **options)
        finally:
            took_s = self.simulation.world.now - began
            if took_s > LONGEST_OPERATION_S:
                self.find(f"an operation of {program.name} took {took_s:.1f} s")

    async def use_keys(self, program):
        state = program.network.state
        for key, register in self.registers.items():
            try:
                found = await self.attempt(program, state.get, key, consistency=QUORUM)
                value = int(found.data) if found else 0
                if not register.confirmed <= value <= register.attempted:
                    self.find(f"{program.name} has read {value} from {register}")
                register.attempted += 1
                await self.attempt(program, state.put, key, b"%d" % register.attempted, consistency=QUORUM)
                register.confirmed = register.attempted
            except zmesh.MinorityPartition as error:
                self.find(f"QUORUM failed on {program.name}: {error}")
                return

    async def use_raft_store(self, program):
        try:
            await self.attempt(program, lambda: program.network.state.strong("key").put(b""))
        except zmesh.MinorityPartition as error:
            self.find(f"STRONG failed on {program.name}: {error}")

    async def stop(self, program, delay_s=0.0, restart_after_s=inf):
        await asyncio.sleep(delay_s)
        by_ctrl_c = self.rng.random() < 0.5
        self.tell(f"{program.name} stops")
        took_s = await program.stop(by_ctrl_c=by_ctrl_c)
        self.stops_s.append(took_s)
        self.tell(f"{program.name} has ended")
        if took_s > self.longest_stop_s:
            self.find(f"the stop of {program.name} took {took_s:.1f} s")
        if restart_after_s < inf:
            await asyncio.sleep(restart_after_s)
            await self.restart(program)

    async def restart(self, program):
        await program.run()
        self.tell(f"{program.name} has started")

    async def start_random_mesh(self):
        """Start up to five machines with up to three programs each."""
        rng = self.rng
        mode = rng.choice(["default", "each machine", "each program", "survivor"])
        first, others = {
            "default": (None, None),
            "each machine": (True, None),
            "each program": (True, True),
            "survivor": (False, False),
        }[mode]
        voters = {name: [first, *[others] * rng.randint(0, 2)] for name in "abcde"[: rng.randint(1, 5)]}
        if mode == "survivor":
            voters["a"][0] = True
        return await self.start(**voters)

    async def random_rounds(self):
        rng = self.rng
        programs = await self.start_random_mesh()
        survivor = rng.choice([program for program in programs if program.voter is not False])
        self.tell(f"{survivor.name} survives")
        for _ in range(rng.randint(1, 3)):
            await self.random_round(survivor)
            if self.findings:
                return

    async def random_round(self, survivor):
        rng = self.rng
        share = rng.choice([0.5, 0.8, 1, 1])
        stopping = [program for program in self.programs if program.is_running and program is not survivor]
        if rng.random() < 0.5:
            machines = [machine for machine in dict.fromkeys(each.machine for each in stopping) if rng.random() < share]
            stopping = [program for program in stopping if program.machine in machines]
        else:
            stopping = [program for program in stopping if rng.random() < share]
        spread_s = rng.choice(SPREADS_S)
        restarts_s = rng.choice([[inf], [inf], [inf, 0.05, 0.5, 2]])
        stops = asyncio.gather(
            *(self.stop(each, rng.uniform(0, spread_s), rng.choice(restarts_s)) for each in stopping)
        )
        has_traffic = rng.random() < 0.5
        while has_traffic and not stops.done():
            await self.use_keys(survivor)
            await asyncio.sleep(0.2)
        await stops

        await asyncio.sleep(rng.choice([0, 1, 12]))
        for program in self.programs:
            if program.is_running:
                await self.use_keys(program)
        await self.use_raft_store(survivor)

        share = rng.choice([0.5, 1])
        returning = [program for program in self.programs if not program.is_running and rng.random() < share]
        await asyncio.gather(*map(self.restart, returning))
        await asyncio.sleep(rng.choice([0, 1, 2.5, 6]))

    async def stop_and_check(self, survivor, delays_s):
        """Stop the programs with these names, each after its delay. Then use the keys on the survivor."""
        by_name = {program.name: program for program in self.programs}
        await asyncio.gather(*(self.stop(by_name[name], delay_s) for name, delay_s in delays_s.items()))
        await self.use_keys(by_name[survivor])
        await self.use_raft_store(by_name[survivor])


def check(scenario, seed=0):
    trial = Trial(seed)
    assert not trial.run(scenario(trial)), "\n".join(trial.story)


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(8))
def test_keys_outlast_random_stops_and_restarts(seed):
    check(Trial.random_rounds, seed)


@pytest.mark.sweep
@pytest.mark.parametrize("delay_s", [0.1, 0, 0.4])
@pytest.mark.parametrize("voter", [True, None, False])
def test_server_continues_after_two_machines_shut_down_together(voter, delay_s):
    async def scenario(trial):
        await trial.start(server=[True], left=[voter, None], right=[voter, None])
        await trial.stop_and_check("server", {"left": 0, "right": 0, "left/2": delay_s, "right/2": delay_s})

    check(scenario)


@pytest.mark.sweep
@pytest.mark.parametrize("delay_s", [0.25, 0.3, 0.35, 0.4, 0.45, 0.5, 0.55, 0.6, 0.7])
def test_vote_is_not_lost_with_a_sibling_that_stops_during_the_takeover(delay_s):
    async def scenario(trial):
        await trial.start(desk=[None, None], server=[None])
        await trial.stop_and_check("server", {"desk": 0, "desk/2": delay_s})

    check(scenario)


@pytest.mark.sweep
@pytest.mark.parametrize("delay_s", [0.4, 0, 0.1, 0.2, 0.3, 0.5, 0.6])
def test_only_voter_waits_for_a_learner_that_changes_its_host(delay_s):
    async def scenario(trial):
        _, learner, _ = await trial.start(desk=[None], server=[None, None])
        delay_exit(learner, 1.0)
        await trial.stop_and_check("server/2", {"server": 0, "desk": delay_s})

    check(scenario)


@pytest.mark.sweep
@pytest.mark.parametrize("delay_s", [0.05, 0, 0.1, 0.2])
def test_program_keeps_the_store_after_all_voters_stop(delay_s):
    async def scenario(trial):
        *_, first, _ = await trial.start(a=[True], b=[True], c=[True, None])
        delay_exit(first, 1.0)
        await trial.stop_and_check("c/2", {"c": 0, "a": delay_s, "b": delay_s})

    check(scenario)


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(4))
def test_votes_do_not_return_to_voters_that_are_still_leaving(seed):
    async def scenario(trial):
        *voters, _ = await trial.start(a=[None], b=[None], c=[None], d=[None])
        for voter in voters:
            delay_exit(voter, 1.0)
        await trial.stop_and_check("d", {voter.name: trial.rng.uniform(0, 0.03) for voter in voters})

    check(scenario, seed)


def test_leader_gives_no_vote_to_a_voter_that_is_leaving():
    async def scenario(trial):
        first, second, _ = await trial.start(a=[True], b=[True], c=[True])
        delay_exit(first, 1.0)
        await trial.stop_and_check("c", {first.name: 0, second.name: 0.3})

    check(scenario)


def test_sibling_does_not_pass_the_replica_back_to_a_node_that_is_leaving():
    async def scenario(trial):
        first, *_ = await trial.start(desk=[None, None], server=[None])
        delay_exit(first, 2.0)
        await trial.stop_and_check("server", {"desk": 0, "desk/2": 1.0})

    check(scenario)


def delay_exit(program, delay_s):
    """Delay the rest of a program's shutdown after it has stepped down, as its last messages can."""
    state_host = node_of(program.network).state_host
    leave = state_host.leave

    async def leave_late():
        await asyncio.sleep(delay_s)
        await leave()

    state_host.leave = leave_late
    program.exit_delay_s = delay_s


@pytest.mark.sweep
@pytest.mark.parametrize("uptime_s", [0.4, 0.05, 0.1, 0.2, 0.3])
def test_replica_that_has_just_restarted_hands_its_shards_over(uptime_s):
    async def scenario(trial):
        _, left, _ = await trial.start(server=[True], left=[False], right=[False])
        await trial.stop(left, restart_after_s=0.1)
        delay_exit(left, 1.0)
        await trial.stop_and_check("server", {"left": uptime_s, "right": uptime_s + 0.5})

    check(scenario)


@pytest.mark.sweep
@pytest.mark.parametrize(("uptime_s", "delay_s"), [(0, 0.3), (0, 0), (0.05, 0.1)])
@pytest.mark.parametrize("newcomer", ["c", "d", "b/2"])
def test_no_node_counts_on_one_that_stops_before_it_has_met_the_mesh(newcomer, uptime_s, delay_s):
    """The newcomer is a voter, a node without a vote, or a voter's sibling."""

    async def scenario(trial):
        programs = await trial.start(a=[True], b=[True, True], c=[True], d=[True], server=[None])
        by_name = {program.name: program for program in programs}
        for name in ("b/2", "c", "d"):
            await trial.stop(by_name[name])
        await return_with_slow_exit(trial, by_name[newcomer])
        await trial.stop_and_check("server", {newcomer: uptime_s, "a": uptime_s + delay_s, "b": uptime_s + delay_s})

    check(scenario)


def test_leader_gives_no_vote_to_a_node_that_stops_before_it_has_met_the_mesh():
    async def scenario(trial):
        *_, newcomer, _ = await trial.start(a=[True], b=[True], c=[True], server=[None])
        await trial.stop(newcomer)
        await return_with_slow_exit(trial, newcomer)
        await trial.stop_and_check("server", {"c": 0, "a": 0.3, "b": 0.3})

    check(scenario)


def test_no_shard_relies_on_a_node_that_stops_before_it_has_met_the_mesh():
    async def scenario(trial):
        _, newcomer, _ = await trial.start(server=[True], left=[False], right=[False])
        await trial.stop(newcomer)
        await return_with_slow_exit(trial, newcomer)
        await trial.stop_and_check("server", {"left": 0, "right": 0.5})

    check(scenario)


async def return_with_slow_exit(trial, program):
    await asyncio.sleep(1)
    await trial.restart(program)
    delay_exit(program, 2.0)


@pytest.mark.slow
def test_shards_do_not_leave_with_a_visitor_that_outlasts_all_voters():
    async def scenario(trial):
        *voters, visitor = await trial.start(a=[True], b=[True], c=[True], visitor=[False])
        # No voter stays, so one can wait for the store in vain twice: for its shards, and for its vote.
        trial.longest_stop_s = 6.5
        await asyncio.gather(*map(trial.stop, voters))
        await trial.stop(visitor)
        await asyncio.sleep(0.1)
        await asyncio.gather(*map(trial.restart, voters))
        await asyncio.sleep(35)
        await trial.use_keys(voters[0])

    check(scenario)


if __name__ == "__main__":
    first_seed, seed_count = map(int, sys.argv[1:])
    for each_seed in range(first_seed, first_seed + seed_count):
        each_trial = Trial(each_seed)
        if each_trial.run(each_trial.random_rounds()):
            print(f"seed {each_seed}:", *each_trial.story, sep="\n  ")
