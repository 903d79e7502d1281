"""Carries out a plan on simulated machines, and passes its history to the invariants."""

from __future__ import annotations

import asyncio
import traceback
from bisect import bisect_right
from collections.abc import Callable, Coroutine
from contextlib import closing, nullcontext
from itertools import product, starmap
from math import inf
from typing import Any

from tests.security.authorization import invariants
from tests.security.authorization.application import Application
from tests.security.authorization.history import Delivery, History, Partition, Process, RoleProbe
from tests.security.authorization.plan import Apply, Plan, Program, Replace, Revoke, Step, Stop
from tests.security.authorization.policy import GUESTS, HUB, OPEN, TOPICS, Policy, role_of, text_of
from zmesh import NetworkError, UsageError
from zmesh.security import Act
from zmesh.security.ca.administration import revocations
from zmesh.security.protocol.chains import EPHEMERAL_MARK
from zmesh.testing import Host, Simulation, SimulationFailure, direct
from zmesh.testing.authority import administration_of, certify
from zmesh.testing.environment.machine import SimulatedMachine

# A start, a stop or a command that takes this long hangs.
HANG_S = 90.0
# Each program sends a burst just before each step, so that the step meets messages on their way and in mailboxes.
BURST = 5
# Within this time, a burst has arrived.
ARRIVAL_S = 0.05
# The pause between two steps, during which each program sends a few messages.
PAUSE_S = 1.0
# The last messages get this long after each new report. That covers all attempts of a durable message before them.
DELIVERY_S = 180.0
DELIVERY_POLL_S = 2.0
# No plan uses the agent ids from this one on.
SPARE_IDS = 50


class Trial:
    """One run of a plan. After the steps, it allows everything, waits for the last messages, and stops all programs."""

    def __init__(self, plan: Plan, simulation: Simulation) -> None:
        roles = {machine: (role_of(machine),) for machine in GUESTS}
        if plan.ephemeral is not None:
            roles[plan.ephemeral] += (EPHEMERAL_MARK,)
        audit_log = certify(simulation.world, roles)
        self.history = History(audit_entries=audit_log.entries)
        self._plan = plan
        self._simulation = simulation
        self._machines = {name: SimulatedMachine(simulation, name) for name in (HUB, *GUESTS)}
        # The running programs, by the ids of their agents.
        self._applications: dict[int, Application] = {}
        self._applied_at_ms: list[int] = []
        self._enforced: Policy | None = None
        # Whether a policy is enforced or observed.
        self._has_policy = False

    async def run(self) -> None:
        plan = self._plan
        self._log(f"handlers take {plan.handler_s} s, ephemeral: {plan.ephemeral}, kinds: {', '.join(plan.kinds)}")
        for program in plan.programs:
            await self._start(program)
        await asyncio.sleep(PAUSE_S)
        self._probe_roles()
        for step in plan.steps:
            await self._perform(step)
            await self._send(2, PAUSE_S)
            self._probe_roles()

        await self._apply(Apply(OPEN))
        await self._wait_for_last_messages()
        # A revoked program would wait out its outage, which only costs CPU time.
        stops = {
            agent_id: Stop.KILL if application.process.machine in self.history.revoked else Stop.END
            for agent_id, application in self._applications.items()
        }
        await asyncio.gather(*starmap(self._stop, stops.items()))

    async def _wait_for_last_messages(self) -> None:
        deadline = self._now + DELIVERY_S
        while self._now < deadline and any(invariants.check_delivery(self.history)):
            reported = len(self.history.reported_ids)
            await asyncio.sleep(DELIVERY_POLL_S)
            await self._restart_stopped_nodes()
            for application in self._applications.values():
                await self._run_on(application, application.record_reports())
            if len(self.history.reported_ids) > reported:
                deadline = self._now + DELIVERY_S

    async def _restart_stopped_nodes(self) -> None:
        """An inbox waits for the next program with its node's name, which passes its messages on or reports them."""
        running = {application.process.node_id for application in self._applications.values()}
        stopped = {each.node_id: each.machine for each in self.history.processes if each.node_id not in running}
        for machine in stopped.values():
            if machine not in self.history.revoked:
                await self._start(Program(machine, SPARE_IDS + len(self.history.processes), "spare", topics=()))

    # -- steps ---------------------------------------------------------------------------------------------------------

    async def _perform(self, step: Step) -> None:
        replaced = self._applications[step.successor.agent_id].process if isinstance(step, Replace) else None
        await self._send(BURST, ARRIVAL_S, towards=replaced and replaced.program)
        match step:
            case Apply():
                await self._apply(step)
            case Revoke(machine):
                self._log(f"{machine} is revoked")
                self.history.revoked.add(machine)
                await self._run_on(self._hub, self._hub.network.revoke(machine, timeout_s=ARRIVAL_S))
            case Replace(stop, successor, meanwhile, newcomer):
                replaced.is_replaced = True
                await self._stop(successor.agent_id, stop)
                await self._send(2, ARRIVAL_S)
                if meanwhile is not None:
                    await self._apply(meanwhile)
                if newcomer is not None:
                    await self._start(newcomer)
                await self._start(successor)

    async def _apply(self, step: Apply) -> None:
        policies = self.history.policies
        policies.append(policies[-1] if step.is_dry_run else step.policy or OPEN)
        self._enforced = self._enforced if step.is_dry_run else step.policy
        self._has_policy = step.policy is not None
        self._applied_at_ms.append(self._simulation.host(HUB).wall_ms)
        self._log(f"policy {len(policies) - 1}: {step}")
        text = "" if step.policy is None else text_of(step.policy, by_role=self._plan.has_roles)
        network = nullcontext()
        if step.cut_off is not None:
            network = self._simulation.partition(*self._machines[step.cut_off].hosts)
        began_at = self._now
        with network:
            hub = self._hub
            await self._run_on(hub, hub.network.apply_policy(text, observe=step.is_dry_run, timeout_s=ARRIVAL_S))
            await self._send(2, ARRIVAL_S)
        if step.cut_off is not None:
            self.history.partitions.append(Partition(began_at, self._now))

    async def _start(self, program: Program) -> None:
        process = Process(program, self.oldest_version())
        application = Application(self._plan, self.history, process, self)
        self.history.processes.append(process)
        await self._machines[program.machine].start(application.main)
        await self._simulation.until(lambda: process.ready_at < inf, HANG_S, f"{program} is ready")
        self._applications[program.agent_id] = application
        self._log(f"{process} is ready")

    async def _stop(self, agent_id: int, stop: Stop) -> None:
        application = self._applications.pop(agent_id)
        process = application.process
        host = self._host_of(process)
        run = host.run
        self._log(f"{stop} of {process}")
        if stop is Stop.END:
            host.call(lambda _now: application.must_end.set())
            await self._simulation.until(lambda: not host.is_up or host.run != run, HANG_S, f"{process} has ended")
            return
        if stop is Stop.FREEZE_AND_KILL:
            host.pause()
            await self._send(BURST, PAUSE_S, towards=process.program)
        process.killed_at = self._now
        host.kill()

    async def _send(self, count: int, wait_s: float, towards: Program | None = None) -> None:
        """Let each running program send some messages, and wait. With ``towards``, all addresses match that program."""
        for application in self._applications.values():
            self._call_on(application, lambda each=application: each.send_some(count, towards))
        await asyncio.sleep(wait_s)

    # -- what the nodes know -------------------------------------------------------------------------------------------

    def _probe_roles(self) -> None:
        """Record the hub's decisions about roles. If they are right, asking changes nothing."""
        network = self._hub.network
        allowed = frozenset(
            (machine, topic)
            for machine, topic in product(GUESTS, TOPICS)
            if network.allows_roles([role_of(machine)], Act.PUBLISH, topic)
        )
        is_refused = None if self._has_policy else self._is_new_role_refused()
        self.history.role_probes.append(RoleProbe(self._now, self._enforced, self._plan.has_roles, allowed, is_refused))

    def _is_new_role_refused(self) -> bool:
        host = self._simulation.host(HUB)
        member = next(machine for machine in GUESTS if machine not in self.history.revoked)
        administration = administration_of(host, self._hub.network.config.mesh_name)
        try:
            administration.set_roles(member, ["new"], {}, host.wall_ms)
        except UsageError as error:
            return "needs an access policy" in str(error)
        return False

    def oldest_version(self) -> int:
        """The oldest policy that a running node has. A revoked machine, which gets no new ones, does not count."""
        members = (each.process for each in self._applications.values())
        hosts = [self._host_of(process) for process in members if process.machine not in self.history.revoked]
        return min(map(self._version_on, hosts), default=0)

    def delivery_to(self, receiver: Process) -> Delivery:
        host = self._host_of(receiver)
        revoked = frozenset(ruling.name for ruling in revocations(host.rulings))
        return Delivery(receiver, self._now, self._version_on(host), revoked, len(self.history.policies) - 1)

    def _version_on(self, host: Host) -> int:
        """The hub signs each policy just after the history has got it, and before the next one."""
        policy = host.rulings.policy
        return 0 if policy is None else bisect_right(self._applied_at_ms, policy.order.at_ms)

    # -- helpers -------------------------------------------------------------------------------------------------------

    @property
    def _now(self) -> float:
        return self._simulation.world.now

    @property
    def _hub(self) -> Application:
        return self._applications[self._plan.programs[0].agent_id]

    def _host_of(self, process: Process) -> Host:
        return self._simulation.host(process.node_id)

    def _call_on(self, application: Application, function: Callable[[], object]) -> None:
        host = self._host_of(application.process)
        host.process.loop.call_soon(function)
        host.call(lambda _now: None)

    async def _run_on(self, application: Application, work: Coroutine[Any, Any, object]) -> None:
        host = self._host_of(application.process)
        task = host.process.loop.create_task(work)
        host.call(lambda _now: None)
        await self._simulation.until(task.done, HANG_S, f"{application.process} has answered")
        task.result()

    def _log(self, text: str) -> None:
        print(f"{self._now:7.2f} s  {text}")


def record_history(plan: Plan) -> History:
    """Raises ``SimulationFailure`` if a program fails or hangs."""
    with closing(Simulation(plan.seed)) as simulation:
        trial = Trial(plan, simulation)
        direct(simulation.world, trial.run())
    return trial.history


def run_trial(plan: Plan) -> list[invariants.Violation]:
    """Print the steps, and return the violations."""
    try:
        history = record_history(plan)
    except (SimulationFailure, NetworkError) as failure:
        return [invariants.Violation("a program fails", "".join(traceback.format_exception(failure)))]
    return list(invariants.check_all(history))
