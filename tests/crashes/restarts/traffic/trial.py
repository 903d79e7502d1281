"""Carries out a plan on simulated machines, and passes its history to the invariants."""

from __future__ import annotations

import asyncio
import itertools
import logging
import traceback
from collections.abc import Coroutine, Iterator
from contextlib import closing, contextmanager, nullcontext
from math import inf
from typing import Any

from tests.crashes.restarts.model import Violation
from tests.crashes.restarts.traffic import invariants
from tests.crashes.restarts.traffic.application import POLICY, Application
from tests.crashes.restarts.traffic.history import RECONNECT_S, Disturbance, History, LogLine, Process
from tests.crashes.restarts.traffic.plan import SERVER, Cut, Kind, Plan, Program, Replacement, Step, Stop
from tests.crashes.restarts.traffic.scripts import ScriptTrial
from zmesh import NetworkError
from zmesh.base.interpreter.internals import running_loop
from zmesh.testing import Host, Rule, Simulation, SimulationFailure, World, between, direct
from zmesh.testing.environment.machine import SimulatedMachine, interrupt, terminate

# A start or a stop that takes this long hangs.
HANG_S = 90.0
# The stores place their replicas within this time after the last start.
SETTLE_S = 6.0
# Traffic flows for this long before the stops of each step, and after its restarts.
LEAD_S = 1.5
# The last messages get this long to arrive, or to fail. That takes the resume window of 30 s if a cut hid a stop.
DELIVERY_S = 35.0
# A backlog needs about 16 s on the slow link, which is longer than the fixed waits of a stop.
SLOW_BYTES_PER_S = 150_000
# The names that a machine may generate during a cut.
MAX_GENERATED_NAMES = 8


class TrafficTrial:
    """One run of a plan. It starts all programs, lets them send during the steps, and then stops them all at once."""

    def __init__(self, plan: Plan, simulation: Simulation) -> None:
        self.history = History()
        self._plan = plan
        self._simulation = simulation
        self._machines = {name: SimulatedMachine(simulation, name) for name in plan.machines}
        # The number of each program maps to its latest process.
        self._applications: dict[int, Application] = {}
        self._hosts: dict[Application, Host] = {}
        self._positions = itertools.count()

    @property
    def _now(self) -> float:
        return self._simulation.world.now

    async def run(self) -> None:
        plan = self._plan
        self._log(str(plan.load))
        for program in plan.programs:
            await self._start(program)
        if plan.guest is not None:
            await self._apply_policy(plan.guest)
        await asyncio.sleep(SETTLE_S if plan.uses_stores else LEAD_S)

        self.history.traffic_began_at = self._now
        for step in plan.steps:
            await self._perform(step)
        await asyncio.sleep(LEAD_S)
        self.history.traffic_ended_at = self._now

        await self._wait_for_last_messages()
        await asyncio.gather(*(self._stop(each, plan.last_stop) for each in self._applications.values()))
        if plan.scripts is not None:
            self._log(f"scripts on {plan.scripts.machine}: {plan.scripts.kind}")
            await ScriptTrial(plan.scripts, self._simulation, self._machines, self.history.scripts, self._log).run()

    async def _apply_policy(self, guest: str) -> None:
        self._log(f"a policy restricts {guest}")
        trusted = [machine for machine in self._plan.machines if machine != guest]
        text = POLICY.format(trusted=trusted, guest=guest)
        await self._run_on_server(self._server.network.apply_policy(text))

    async def _wait_for_last_messages(self) -> None:
        await asyncio.sleep(LEAD_S)
        if Kind.ACTOR in self._plan.load.kinds:
            await self._run_on_server(self._server.record_actor_calls())
        deadline = self._now + DELIVERY_S
        while self._now < deadline and self._has_undelivered():  # noqa: ASYNC110  # Other event loops deliver them.
            await asyncio.sleep(1.0)

    def _has_undelivered(self) -> bool:
        for application in self._applications.values():
            application.record_losses()
        return any(invariants.check_delivery(self.history)) or any(invariants.check_loss_reports(self.history))

    @property
    def _server(self) -> Application:
        return self._applications[SERVER]

    async def _run_on_server(self, work: Coroutine[Any, Any, object]) -> None:
        host = self._hosts[self._server]
        task = host.process.loop.create_task(work)
        host.call(lambda _now: None)
        await self._simulation.until(task.done, HANG_S, "the server has answered")
        task.result()

    # -- starts and stops ----------------------------------------------------------------------------------------------

    async def _perform(self, step: Step) -> None:
        restarts = [self._restart(program, step) for program in step.delays_s]
        if step.cut is None:
            await asyncio.gather(*restarts)
        else:
            await asyncio.gather(*restarts, self._cut_off(step.cut))
        if self.history.disturbance is not None:
            self.history.disturbance.recovered_at = self._now
            await asyncio.sleep(RECONNECT_S)

    async def _restart(self, program: Program, step: Step) -> None:
        await asyncio.sleep(LEAD_S + step.delays_s[program])
        application = self._applications[program.number]
        if step.replacement is not None:
            await self._replace(application, step.stop, step.replacement)
            return
        network = nullcontext() if step.backlog is None else self._slow_link(application, step.backlog)
        with network:
            await self._stop(application, step.stop, step.backlog)
            await asyncio.sleep(step.away_s)
        await self._start(program)

    async def _replace(self, application: Application, stop: Stop, replacement: Replacement) -> None:
        async def stop_old() -> None:
            await asyncio.sleep(max(0.0, -replacement.after_s))
            await self._stop(application, stop)

        async def start_new() -> None:
            await asyncio.sleep(max(0.0, replacement.after_s))
            await self._start(replacement.program)

        await asyncio.gather(stop_old(), start_new())
        await asyncio.sleep(max(0.0, application.process.id_known_free_at - self._now))

    async def _start(self, program: Program) -> None:
        process = Process(program, started_at=self._now)
        application = Application(self._plan, self.history, process, self._positions)
        if program.number in self._applications:
            process.predecessor = self._applications[program.number].process
        self._applications[program.number] = application
        machine = self._machines[program.machine]
        if program.is_client:
            # A client gets a new name each time.
            name = self._client_name(program.machine, sum(each.program == program for each in self.history.processes))
            self._hosts[application] = machine.run(name, application.main, is_named=True)
        else:
            self._hosts[application] = await machine.start(application.main, program.fixed_name)
        self.history.processes.append(process)
        await self._simulation.until(lambda: process.ready_at < inf, HANG_S, f"{program} is ready")
        habits = "".join(f", {each}" for each in (program.worker, program.background) if each)
        self._log(f"{process} is ready{habits}")

    async def _stop(self, application: Application, stop: Stop, backlog: Kind | None = None) -> None:
        host = self._hosts[application]
        process = application.process
        process.stop = stop
        self._log(f"{stop} of {process}")
        match stop:
            case Stop.END | Stop.CLOSE | Stop.DRAIN:
                host.call(lambda _now: application.end(backlog))
            case Stop.CTRL_C:
                interrupt(host)
            case Stop.SIGTERM:
                terminate(host)
            case Stop.CRASH:
                process.stopped_at = self._now
                process.ended_at = self._now
                host.kill()
        await self._simulation.until(lambda: process.ended_at < inf, HANG_S, f"{process} has ended")
        self._log(f"{process} has ended after {process.ended_at - process.stopped_at:.2f} s")

    # -- the network ---------------------------------------------------------------------------------------------------

    async def _cut_off(self, cut: Cut) -> None:
        await asyncio.sleep(LEAD_S - cut.lead_s)
        self._log(f"{cut.machine} is cut off for {cut.duration_s:.1f} s")
        disturbance = Disturbance(cut.machine, is_cut=True, began_at=self._now)
        self.history.disturbance = disturbance
        with self._simulation.rules(*between(self._names_on(cut.machine), self._names_beyond(cut.machine))):
            await asyncio.sleep(cut.duration_s)
        disturbance.ended_at = self._now

    @contextmanager
    def _slow_link(self, application: Application, backlog: Kind) -> Iterator[None]:
        program = application.process.program
        self._log(f"{program} gets a slow link, and a backlog: {backlog}")
        disturbance = Disturbance(program.machine, is_cut=False, began_at=self._now)
        self.history.disturbance = disturbance
        source = self._hosts[application].name
        with self._simulation.rules(Rule((source,), self._names_beyond(program.machine), bytes_per_s=SLOW_BYTES_PER_S)):
            yield
        disturbance.ended_at = self._now

    def _names_on(self, machine: str) -> tuple[str, ...]:
        """All names that the machine's nodes can have, because a rule must also cover those that start later."""
        generated = [f"{machine}/{number}" for number in range(2, MAX_GENERATED_NAMES + 1)]
        fixed = [each.fixed_name for each in self._plan.programs if each.fixed_name and each.machine == machine]
        clients = [self._client_name(machine, run) for run in range(len(self._plan.steps) + 1)]
        return (machine, *generated, *fixed, *clients)

    def _names_beyond(self, machine: str) -> tuple[str, ...]:
        return tuple(name for other in self._machines if other != machine for name in self._names_on(other))

    @staticmethod
    def _client_name(machine: str, run: int) -> str:
        return f"{machine}/cli-{run:08x}"

    def _log(self, text: str) -> None:
        print(f"{self._now:7.2f} s  {text}")


class WarningRecorder(logging.Handler):
    """Adds zmesh's warnings to a history, each with the node whose event loop has logged it."""

    def __init__(self, world: World, history: History) -> None:
        super().__init__(logging.WARNING)
        self._world = world
        self._history = history

    def emit(self, record: logging.LogRecord) -> None:
        loop = running_loop()
        running = (host for host in self._world.hosts.values() if host.process is not None)
        name = next((host.name for host in running if host.process.loop is loop), "an unknown node")
        self._history.warnings.append(LogLine(self._world.now, name, record.getMessage()))


def record_history(plan: Plan) -> History:
    """Raises ``SimulationFailure`` if a program fails or hangs."""
    logger = logging.getLogger("zmesh")
    with closing(Simulation(plan.seed, plan.conditions)) as simulation:
        trial = TrafficTrial(plan, simulation)
        recorder = WarningRecorder(simulation.world, trial.history)
        logger.addHandler(recorder)
        try:
            direct(simulation.world, trial.run())
        finally:
            logger.removeHandler(recorder)
    return trial.history


def run_traffic(plan: Plan) -> list[Violation]:
    """Print the steps and the violations. Returns the first violation of each kind and feature."""
    try:
        history = record_history(plan)
    except (SimulationFailure, NetworkError) as failure:
        traceback.print_exception(failure)
        return [Violation("fails", "process", str(failure))]
    groups: dict[tuple[str, str], list[Violation]] = {}
    for violation in invariants.check_all(history):
        groups.setdefault((violation.feature, violation.kind), []).append(violation)
    for group in groups.values():
        print(f"VIOLATION ({len(group)} times) {group[0]}")
    return [group[0] for group in groups.values()]
