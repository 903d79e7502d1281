"""Runs the programs of a restart trial on simulated machines."""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Sequence
from contextlib import closing
from typing import Any

import zmesh
from tests.crashes.restarts.application import DURABLE_ATTEMPTS, Application, Operation, Outcome, Recorder
from tests.crashes.restarts.model import Handled, Program, Violation
from tests.crashes.restarts.trial import MACHINES, Plan, RestartTrial
from zmesh.testing import Host, Place, Simulation, SimulationFailure, direct, inspect_node
from zmesh.testing.environment.machine import SimulatedMachine

# A real process needs about this long to import zmesh.
LAUNCH_S = 0.3


class SimulatedProgram:
    """One run of a program. Two queues stand in for the pipes of a real process."""

    host: Host

    def __init__(self, program: Program, record: Recorder) -> None:
        self._program = program
        self._record = record
        self._input: asyncio.Queue[Sequence[Operation] | None] = asyncio.Queue()
        self.output: asyncio.Queue[Any] = asyncio.Queue()

    async def main(self, place: Place) -> None:
        """Put out the node's name, then the outcomes of each input, and at the end the node's internal errors."""
        settings = {"durable_attempts": DURABLE_ATTEMPTS, "client": self._program.kind == "script"}
        async with zmesh.AgentNetwork(place.network.config.with_changes(**settings), place.planes) as network:
            application = Application(network)
            if self._program.agent_id:
                await application.serve(self._program.agent_id, self._program.queue, self._record)
            self.output.put_nowait(network.node_id)
            while (operations := await self._input.get()) is not None:
                self.output.put_nowait(await application.perform(operations))
        self.output.put_nowait(inspect_node(network).incidents_of("internal_error"))

    async def ask(self, operations: Sequence[Operation] | None) -> Any:
        """None ends the program."""
        self.host.call(lambda _now: self._input.put_nowait(operations))
        return await self.output.get()


class SimulatedDriver:
    lists_stopped_journals = False

    def __init__(self, simulation: Simulation, machines: Sequence[str]) -> None:
        self._simulation = simulation
        self._machines = {name: SimulatedMachine(simulation, name) for name in machines}
        self._processes: dict[Program, SimulatedProgram] = {}
        self._handled: list[tuple[str, int]] = []

    async def start(self, program: Program) -> str:
        await asyncio.sleep(LAUNCH_S)
        process = SimulatedProgram(program, self._record)
        self._processes[program] = process
        if program.kind == "script":
            # A client has no directory, and gets a new name each time.
            name = f"{program.machine}/cli-{len(self._simulation.world.hosts):08x}"
            process.host = self._simulation.start(name, process.main)
        else:
            process.host = await self._machines[program.machine].start(process.main, program.fixed_name)
        return await process.output.get()

    async def perform(self, program: Program, operations: Sequence[Operation]) -> list[Outcome]:
        return await self._processes[program].ask(operations)

    async def stop(self, program: Program) -> None:
        if errors := await self._processes.pop(program).ask(None):
            raise ChildProcessError(f"{program} had an internal error: {errors[0].reason}")

    async def kill(self, program: Program) -> None:
        self._processes.pop(program).host.kill()

    def handled(self) -> Handled:
        return self._handled

    def _record(self, receiver: str, number: int) -> None:
        self._handled.append((receiver, number))


def run_simulated(plan: Plan) -> list[Violation]:
    async def run_trial() -> list[Violation]:
        return await RestartTrial(plan, SimulatedDriver(simulation, MACHINES[: plan.machines])).run()

    with closing(Simulation(plan.seed)) as simulation:
        try:
            return direct(simulation.world, run_trial())
        except SimulationFailure as failure:
            traceback.print_exception(failure)
            return [Violation("fails", "process", str(failure))]
