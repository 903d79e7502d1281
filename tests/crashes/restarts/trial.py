"""The seeded steps of the restart test. A ``Driver`` runs their programs, as real or as simulated processes."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from tests.crashes.restarts.application import Operation, Outcome
from tests.crashes.restarts.model import (
    DELETABLE,
    Handled,
    MessageModel,
    Program,
    Run,
    SentMessage,
    StateModel,
    Violation,
)

MACHINES = ("desk", "lamp", "shed")
# The members of the durable queue groups. The first digit of an agent's id is the number of its machine.
QUEUES = {11: "billing", 22: "billing", 13: "archive", 32: "archive"}
NEED_A_MAJORITY = ("QUORUM", "STRONG", "lock")
STEPS = 8
DELIVERY_S = 20.0
# After a kill, nodes wait 30 s for a lost CAUSAL write.
RECOVERY_S = 45.0
# A step that takes this long hangs.
STEP_S = 600.0
# Weak writes reach the disk and the other running nodes within this time.
SPREAD_S = 1.0
POLL_S = 0.5


@dataclass(frozen=True)
class Plan:
    seed: int
    machines: int
    steps: int = STEPS
    kills: bool = False
    named: bool = False
    without: tuple[str, ...] = ()
    together: bool = False


class Driver(Protocol):
    """Runs programs. Its methods raise ``ChildProcessError`` if a program has failed."""

    # Whether a running node lists the dead letters of stopped ones, for which it needs real files.
    lists_stopped_journals: bool

    async def start(self, program: Program) -> str:
        """Return the name of the program's node, once it serves. The first program creates the mesh."""

    async def perform(self, program: Program, operations: Sequence[Operation]) -> list[Outcome]: ...

    async def stop(self, program: Program) -> None: ...

    async def kill(self, program: Program) -> None: ...

    def handled(self) -> Handled: ...


def programs_of(plan: Plan) -> list[Program]:
    """Each machine has three agents and a ``zmesh-node``. Its first agent never has a fixed name."""
    programs = []
    for number, machine in enumerate(MACHINES[: plan.machines], 1):
        for index in 1, 2, 3:
            agent_id = 10 * number + index
            name = f"{machine}/agent-{agent_id}" if plan.named and index > 1 else None
            programs.append(Program(machine, "agent", agent_id, QUEUES.get(agent_id, ""), name))
        programs.append(Program(machine, "zmesh-node"))
    return programs


class RestartTrial:
    """One run of a plan.

    Each step starts or stops some programs, and then starts one on each machine that has none. The newest program reads
    everything, and writes with each feature. No other program reads before the end, because a read copies values, and
    could hide their loss. No random choice depends on an outcome, so a seed has the same steps with every driver.
    """

    def __init__(self, plan: Plan, driver: Driver, log: Callable[[str], None] = print) -> None:
        self._plan = plan
        self._driver = driver
        self._log = log
        self._random = random.Random(plan.seed)
        self._clock = asyncio.get_running_loop().time
        self._started_at = self._clock()
        self._machines = MACHINES[: plan.machines]
        self._programs = programs_of(plan)
        # The node name of each running program, oldest first.
        self._running: dict[Program, str] = {}
        # The latest run of each program. Its times are positions in the order of all starts and ends.
        self._runs: dict[Program, Run] = {}
        self._events = itertools.count()
        self._values = itertools.count(1)
        self._state = StateModel()
        self._messages = MessageModel()
        self._created_queues: list[str] = []
        self._violations: dict[tuple[str, str], Violation] = {}
        # A feature that has failed for good is added here, so that it does not delay every further step.
        self._unused = set(plan.without)
        self._is_recovering = False

    async def run(self) -> list[Violation]:
        """Return the first violation of each kind and feature."""
        weights = {
            self._start_one: 4,
            self._stop_one: 3,
            self._deploy: 2,
            self._run_briefly: 1,
            self._start_script: 1,
            self._run_script_alone: 1,
            self._stop_all_in_turn: 2,
            self._stop_all_at_once: 1,
        }
        changes = self._random.choices(list(weights), list(weights.values()), k=self._plan.steps)
        try:
            for change in self._create_mesh, self._start_one, *changes, self._stop_all_in_turn:
                await asyncio.wait_for(self._step(change), STEP_S)
            await asyncio.wait_for(self._finish(), STEP_S)
        except (ChildProcessError, TimeoutError) as error:
            self._report([Violation("fails", "process", str(error) or "the last step hangs")])
        return list(self._violations.values())

    async def _step(self, change: Callable[[], Awaitable[None]]) -> None:
        await change()
        idle = [each for each in self._random.sample(self._machines, len(self._machines)) if not self._nodes_on(each)]
        for machine in idle:
            agents = [each for each in self._stopped(machine) if each.agent_id]
            if self._plan.together and machine == idle[-1]:
                await self._start_together(self._random.sample(agents, len(agents)))
            else:
                await self._start(self._random.choice(agents))
        if not self._users():
            await self._start_script()
        user = self._users()[-1]
        await self._audit(user)
        await self._work(user)
        if user.kind == "script":
            await self._stop(user)
        await asyncio.sleep(self._random.choice((0.5, 0.5, 1, 3, 6)))

    async def _finish(self) -> None:
        """Start every agent, so that all messages are due, and all programs must agree."""
        for program in self._stopped():
            if program.agent_id:
                await self._start(program)
        await asyncio.gather(*map(self._audit, self._users()))
        if not self._driver.lists_stopped_journals:
            for program in self._stopped():
                await self._start(program)
        await self._wait_until_right(self._check_dead_letters)
        await asyncio.gather(*map(self._driver.stop, self._running))
        self._check_history()

    # -- the changes ---------------------------------------------------------------------------------------------------

    async def _create_mesh(self) -> None:
        for machine in self._machines:
            await self._start(self._stopped(machine)[0])

    async def _start_one(self, machine: str | None = None) -> None:
        if stopped := self._stopped(machine):
            await self._start(self._random.choice(stopped))

    async def _start_together(self, programs: Sequence[Program]) -> None:
        """Each program reads as soon as it has started, while the others may still be starting."""

        async def start_and_read(program: Program, delay_s: float) -> None:
            await asyncio.sleep(delay_s)
            await self._start(program)
            if not self._is_recovering:
                self._report(await self._check_reads(program), " at a simultaneous start")

        await asyncio.gather(*(start_and_read(each, self._random.choice((0, 0, 0.02, 0.2))) for each in programs))
        # Later choices must not depend on which program was the fastest.
        for program in programs:
            self._running[program] = self._running.pop(program)

    async def _stop_one(self) -> None:
        await self._stop(self._random.choice(list(self._running)))

    async def _deploy(self) -> None:
        oldest = next(iter(self._running))
        await self._start_one(oldest.machine)
        await asyncio.sleep(self._random.choice((0, 3)))
        await self._stop(oldest)

    async def _run_briefly(self) -> None:
        """A machine restarts, and its first program ends at once, perhaps in the middle of a recovery."""
        machine = self._random.choice(self._machines)
        await self._stop(*self._nodes_on(machine))
        await self._start_one(machine)
        await self._stop(*self._nodes_on(machine))

    async def _start_script(self) -> None:
        await self._start(Program(self._random.choice(self._machines), "script"))

    async def _run_script_alone(self) -> None:
        """A client on a machine without a node may get an error, but no old value."""
        script = Program(self._random.choice(self._machines), "script")
        for program in self._nodes_on(script.machine):
            await self._stop(program)
        await self._start(script)
        for read, outcome in await self._perform(script, self._state.reads()):
            has_timed_out = read.feature == "retained" and outcome.value is None
            if not outcome.error and not has_timed_out:
                self._report(self._state.check_read(read, outcome), " for a lone client")
        await self._stop(script)

    async def _stop_all_in_turn(self) -> None:
        for program in self._random.sample(list(self._running), len(self._running)):
            if program.agent_id:
                await self._work(program)
            await self._stop(program)
            await asyncio.sleep(POLL_S)

    async def _stop_all_at_once(self) -> None:
        await self._stop(*self._running)

    # -- processes -----------------------------------------------------------------------------------------------------

    def _stopped(self, machine: str | None = None) -> list[Program]:
        return [each for each in self._programs if each not in self._running and machine in (None, each.machine)]

    def _nodes_on(self, machine: str) -> list[Program]:
        return [each for each in self._running if each.machine == machine and each.kind != "script"]

    def _users(self) -> list[Program]:
        """The running programs that can perform operations."""
        return [each for each in self._running if each.kind != "zmesh-node"]

    def _is_healthy(self) -> bool:
        return not self._is_recovering and all(map(self._nodes_on, self._machines))

    async def _start(self, program: Program) -> None:
        self._runs[program] = Run(next(self._events))
        node_id = await self._driver.start(program)
        self._note(f"started {program} as {node_id}")
        self._running[program] = node_id
        if program.queue and program.queue not in self._created_queues:
            self._created_queues.append(program.queue)

    async def _stop(self, *programs: Program) -> None:
        is_kill = self._random.random() < 0.4 and self._plan.kills and programs[0].kind != "script"
        if is_kill:
            await self._kill(programs)
        else:
            await self._end(programs)
        for program in programs:
            self._runs[program].ended = next(self._events)

    async def _end(self, programs: Sequence[Program]) -> None:
        self._note(f"stopping {', '.join(map(str, programs))}")
        for program in programs:
            del self._running[program]
        stops = [self._driver.stop(program) for program in programs]
        if self._random.random() < 0.5 and self._is_healthy() and self._users():
            stops.append(self._use_quorum(self._users()[-1]))
        await asyncio.gather(*stops)

    async def _use_quorum(self, program: Program) -> None:
        """No ``QUORUM`` operation may fail while another program stops."""
        for pause_s in 0, 0.01, 0.05, 0.2, 0.5:
            await asyncio.sleep(pause_s)
            await self._write(program, [Operation("write", "QUORUM", "busy", next(self._values))])

    async def _kill(self, programs: Sequence[Program]) -> None:
        await asyncio.sleep(SPREAD_S)
        if programs[0].agent_id:
            # This write may be lost, but it must not block its key.
            write = Operation("write", "CAUSAL", "last", next(self._values))
            await self._perform(programs[0], [write])
            self._state.record_write(write, is_confirmed=False)
        self._note(f"killing {', '.join(map(str, programs))}")
        self._check_history()
        self._messages.record_kill()
        self._is_recovering = True
        for program in programs:
            del self._running[program]
        await asyncio.gather(*map(self._driver.kill, programs))

    async def _perform(self, program: Program, operations: Sequence[Operation]) -> list[tuple[Operation, Outcome]]:
        used = [each for each in operations if each.feature not in self._unused]
        return list(zip(used, await self._driver.perform(program, used), strict=True))

    # -- writing -------------------------------------------------------------------------------------------------------

    async def _work(self, program: Program) -> None:
        value = next(self._values)
        writes = [Operation("write", "counter", "visits"), Operation("write", "lock")]
        for feature in DELETABLE:
            key = self._random.choice("ab")
            # A deletion removes only what its node has seen, which is unknown while a machine is down.
            if self._random.random() < 0.3 and self._is_healthy():
                writes.append(Operation("write", feature, key, None))
            else:
                writes.append(Operation("write", feature, key, True if feature == "set" else value))
        if not self._is_healthy():
            writes = [each for each in writes if each.feature not in NEED_A_MAJORITY]
        self._note(f"  {program} writes {value}")
        await self._write(program, writes)
        if program.agent_id:
            await self._send_messages(program)

    async def _write(self, program: Program, writes: Sequence[Operation]) -> None:
        for write, outcome in await self._perform(program, writes):
            self._check_success(write, outcome)
            if write.feature != "lock":
                self._state.record_write(write, is_confirmed=not outcome.error)
            elif not outcome.error:
                self._report(self._state.check_fencing_token(outcome.value))

    async def _send_messages(self, sender: Program) -> None:
        """Publish an event, and send several messages to one agent, each after the previous one is confirmed."""
        agent_id = str(self._random.choice([each.agent_id for each in self._programs if each.agent_id]))
        features = self._random.choices(("message", "letter"), (10, 1), k=self._random.choice((1, 3, 8)))
        sends = [Operation("write", feature, agent_id, next(self._values)) for feature in ("group", *features)]
        self._note(f"  {sender} publishes {sends[0].value}, and sends {agent_id} the numbers up to {sends[-1].value}")
        for send in sends:
            for _, outcome in await self._perform(sender, [send]):
                self._check_success(send, outcome)
                if outcome.error:
                    continue
                for receiver in self._created_queues if send.feature == "group" else [agent_id]:
                    message = SentMessage(send.feature, send.value, receiver, sender, self._runs[sender], outcome.value)
                    self._messages.record_send(message)

    # -- checking ------------------------------------------------------------------------------------------------------

    def _check_success(self, write: Operation, outcome: Outcome) -> None:
        if outcome.error and self._is_healthy():
            self._report([Violation("fails", write.feature, f"a write raised {outcome.error}")])

    async def _audit(self, reader: Program) -> None:
        self._note(f"  {reader} reads")
        if violations := await self._check_reads(reader):
            if not self._is_recovering:
                self._report(violations, " at first")
            await self._wait_until_right(partial(self._check_reads, reader))
        await self._wait_until_right(self._check_delivery)
        self._check_history()
        self._is_recovering = False

    async def _wait_until_right(self, check: Callable[[], Awaitable[list[Violation]]]) -> None:
        deadline = self._clock() + (RECOVERY_S if self._is_recovering else DELIVERY_S)
        while violations := [each for each in await check() if each.feature not in self._unused]:
            if self._clock() > deadline:
                self._report(violations, " for good")
                self._unused.update(each.feature for each in violations)
                return
            await asyncio.sleep(POLL_S)

    async def _check_reads(self, reader: Program) -> list[Violation]:
        outcomes = await self._perform(reader, self._state.reads())
        return [each for read, outcome in outcomes for each in self._state.check_read(read, outcome)]

    async def _check_delivery(self) -> list[Violation]:
        return list(self._messages.check_delivery(self._driver.handled(), self._running))

    async def _check_dead_letters(self) -> list[Violation]:
        (listed,) = await self._driver.perform(self._users()[0], [Operation("read", "letter")])
        return list(self._messages.check_dead_letters(listed))

    def _check_history(self) -> None:
        handled = self._driver.handled()
        self._report(self._messages.check_repeats(handled))
        self._report(self._messages.check_order(handled))

    def _report(self, violations: Iterable[Violation], suffix: str = "") -> None:
        for kind, feature, detail in violations:
            violation = Violation(kind + suffix, feature, detail)
            if self._violations.setdefault((violation.kind, feature), violation) is violation:
                self._note(f"VIOLATION: {violation}")

    def _note(self, text: str) -> None:
        self._log(f"{self._clock() - self._started_at:7.2f}  {text}")
