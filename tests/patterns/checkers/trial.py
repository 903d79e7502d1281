"""Runs one scenario: its clients work while its programs are disturbed, and must succeed again afterwards."""

from __future__ import annotations

import asyncio
import enum
import multiprocessing
import os
import signal
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, contextmanager, suppress
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import zmq
import zmq.asyncio

from tests.patterns.checkers import programs
from tests.patterns.checkers.invariants import (
    DEFAULT_QUEUE_BYTES,
    MAX_GROWTH_BYTES,
    MIB,
    PATIENCE_S,
    Invariant,
    fail_with,
    peak_bytes,
    require,
    require_bounded,
)
from tests.patterns.checkers.programs import Report, Role, WarningCounter, dropped_by, run_program
from tests.patterns.table import Stage
from zmesh.patterns import Certificate, Pulse, RequestTimeout

POLL_S = 0.005
SUCCESSES = 3  # Before and after the disturbance, the clients must succeed this often.
FAULTS = 3
SIGNALS = (signal.SIGKILL, signal.SIGTERM, signal.SIGINT, signal.SIGSTOP)
# A program stays away for one of these times. The longest exceeds the heartbeat timeout.
OUTAGES_S = (0, 0, 0.3, 1.2)
HEARTBEAT_S = 0.1
SILENCE_S = 1.0
# A trial with default arguments passes only these, which say what a program is.
IDENTIFYING_SETTINGS = frozenset({"is_primary", "peer", "peer_options", "source_options", "version"})

FORK_SERVER = multiprocessing.get_context("forkserver")


class Disturbance(enum.Flag):
    FAULTS = enum.auto()
    OVERLOAD = enum.auto()
    BOTH = FAULTS | OVERLOAD


class Workload(NamedTuple):
    """What the clients of a scenario do."""

    step: Callable[[], Awaitable[None]]  # one checked exchange, which is repeated throughout and may time out
    overload: Callable[[], Awaitable[None]]  # more work than the programs can do
    finish: Callable[[], Awaitable[None]] | None = None  # a last check, after the steps have ended


async def eventually(condition: Callable[[], object], invariant: Invariant, reason: Callable[[], str] | str) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        require(time.monotonic() < deadline, invariant, reason() if callable(reason) else reason)
        await asyncio.sleep(POLL_S)


def configure(socket: zmq.Socket[Any], options: dict[int, Any]) -> None:
    for option, value in {zmq.LINGER: 0, **options}.items():
        socket.set(option, value)


class Program:
    """The checker's side of a process that runs ``run_program``."""

    def __init__(self, role: Role, max_growth_bytes: int) -> None:
        self.role = role
        self._max_growth_bytes = max_growth_bytes
        self.report = Report(0, 0, 0)
        self._reports = 0
        self._is_stopping = False
        self._has_ended = False
        self.start()

    def start(self) -> None:
        reader, writer = FORK_SERVER.Pipe(duplex=False)
        self._process = FORK_SERVER.Process(target=run_program, args=(self.role, writer))
        self._process.start()
        writer.close()
        self._is_stopping = False
        self._has_ended = False
        asyncio.get_running_loop().add_reader(reader, self._read_report, reader)

    async def next_report(self) -> None:
        before = self._reports
        await eventually(lambda: self._reports > before, Invariant.PROGRESS, f"{self.role.name} does not run")

    @contextmanager
    def suspended(self) -> Iterator[None]:
        os.kill(self._process.pid, signal.SIGSTOP)
        yield
        os.kill(self._process.pid, signal.SIGCONT)

    async def stop(self, number: signal.Signals) -> None:
        await self.next_report()
        self._is_stopping = True
        os.kill(self._process.pid, number)
        what = f"after {number.name}, {self.role.name}"
        await eventually(lambda: self._has_ended, Invariant.SHUTDOWN, f"{what} keeps running")
        await eventually(lambda: self._process.exitcode is not None, Invariant.SHUTDOWN, f"{what} does not exit")
        code = self._process.exitcode
        require(code == 0 or number == signal.SIGKILL, Invariant.SHUTDOWN, f"{what} has the exit code {code}")

    def _read_report(self, reader: Any) -> None:
        try:
            self.report = reader.recv()
        except EOFError:
            require(self._is_stopping, Invariant.PROGRESS, f"{self.role.name} has ended by itself")
            asyncio.get_running_loop().remove_reader(reader)
            self._has_ended = True
            reader.close()
        else:
            self._reports += 1
            require_bounded(self.role.name, self.report.growth_bytes, self._max_growth_bytes)


class Trial:
    """One seed of a scenario. It starts the programs, opens the clients, and injects the faults.

    With ``uses_defaults``, it omits the scenario's timeouts and limits, and overloads the programs without faults.
    """

    def __init__(self, random: Random, stage: Stage, uses_defaults: bool) -> None:
        self.random = random
        self.stage = stage
        self.disturbance = random.choice(list(Disturbance.__members__.values()))
        self.uses_defaults = uses_defaults
        # A flood of 960 such messages is far larger than a process may grow.
        self.padding_bytes = MIB // 4
        self._max_growth_bytes = MAX_GROWTH_BYTES
        if uses_defaults:
            self.disturbance = Disturbance.OVERLOAD
            self.padding_bytes = MIB
            self._max_growth_bytes += DEFAULT_QUEUE_BYTES
        # Whatever the size of its messages, a flood is sent and handled at the same rates in bytes.
        self.slow_s = programs.SLOW_S * self.padding_bytes / (MIB // 4)
        self.has_faults = Disturbance.FAULTS in self.disturbance
        # Without faults, nobody may be taken for dead, so that every message can be accounted for.
        self.pulse = Pulse(HEARTBEAT_S, SILENCE_S if self.has_faults else 10 * PATIENCE_S)
        self.server_options: dict[int, Any] = {}
        self.client_options: dict[int, Any] = {}
        if random.random() < 0.3:
            server = Certificate.generate()
            self.server_options = dict(server.stonehouse_options())
            self.client_options = dict(Certificate.generate().client_options(server.public))
        self.queueing = {name: random.random() < 0.5 or uses_defaults for name in ("fair_queuing", "skip_disconnected")}
        self.overload_flag = stage.directory / "overloaded"
        self.programs: list[Program] = []
        self.successes = 0
        self._clients: list[Any] = []
        self._warnings = WarningCounter()
        self._max_body_bytes = random.choice([100, 10_000, 1_000_000])
        # The order of the clients' draws depends on the timing, so the faults and the bodies have their own generators.
        self._fault_random = Random(random.random())
        self._body_random = Random(random.random())

    # -- for the scenarios ---------------------------------------------------------------------------------------------

    def start(
        self, name: str, *arguments: Any, handler: str | None = None, slow_machine: str | None = None, **settings: Any
    ) -> Program:
        """Start a program, in its blocking or its asyncio form."""
        name = self.random.choice(["", "Async"]) + name
        connects = name.endswith(("Worker", "TitanicServer", "BlackBoxReader", "Client"))
        settings = self._settings_of(settings, self.client_options if connects else self.server_options)
        role = Role(name, arguments, settings, self.overload_flag, self.slow_s, handler, slow_machine)
        self.programs.append(Program(role, self._max_growth_bytes))
        return self.programs[-1]

    async def open(self, name: str, *arguments: Any, **settings: Any) -> Any:
        """Open an object in this process."""
        listens = name == "Pipeline"
        settings = self._settings_of(settings, self.server_options if listens else self.client_options)
        if not listens and not self.uses_defaults:
            settings["options"] = {zmq.LINGER: 0} | settings["options"]
        self._clients.append(await self.stage.open(name, *arguments, **settings))
        return self._clients[-1]

    def _settings_of(self, settings: dict[str, Any], keys: dict[int, Any]) -> dict[str, Any]:
        if self.uses_defaults:
            settings = {name: settings[name] for name in IDENTIFYING_SETTINGS.intersection(settings)}
        return {"options": keys} | settings

    def socket(self, kind: int, options: dict[int, Any]) -> zmq.asyncio.Socket:
        socket = self.stage.socket(kind)
        configure(socket, options)
        return socket

    def watch(self, work: Awaitable[None]) -> None:
        """Run this until the trial ends. An exception in it fails the seed."""

        def check(task: asyncio.Future[None]) -> None:
            if not task.cancelled() and task.exception() is not None:
                fail_with(task.exception())

        self.stage.background(work).add_done_callback(check)

    def size_bytes(self) -> int:
        return int(self._max_body_bytes ** self._body_random.random())

    def count(self, most: int) -> int:
        return self._body_random.randint(1, most)

    def request(self) -> list[bytes]:
        return [b"%d" % self.count(20), self._body_random.randbytes(8 + self.size_bytes())]

    async def consume(self, items: Any, check: Callable[[Any], None], pause_s: float = 0) -> None:
        """Check all that a generator yields, with a pause after the first item."""

        def consume_blocking() -> None:
            for number, item in enumerate(items):
                check(item)
                if number == 0:
                    time.sleep(pause_s)

        if not self.stage.is_async:
            await self.stage.call(consume_blocking)
            return
        async for item in items:
            check(item)
            await asyncio.sleep(pause_s)
            pause_s = 0

    async def pace(self) -> None:
        """Wait until every program has run, so that a flood is as slow as the machine."""
        await asyncio.gather(*(program.next_report() for program in self.programs))

    async def restart_gracefully(self) -> None:
        """Restart the blocking programs, which finish their work first. SIGTERM cancels the asyncio ones."""
        for program in self.programs:
            if not program.role.name.startswith("Async"):
                await program.stop(signal.SIGTERM)
                program.start()

    async def require_progress(self, when: str) -> None:
        goal = self.successes + SUCCESSES
        await eventually(lambda: self.successes >= goal, Invariant.PROGRESS, f"the clients do not succeed {when}")

    async def require_accounted(self, sent: int, received: Callable[[], int]) -> None:
        """End the overload. Each of its messages must arrive or be counted, and whoever counts a loss must warn."""
        self.overload_flag.unlink()
        if self.has_faults:
            return  # A process that is killed takes its messages and its counts with it.

        def reports() -> list[Report]:
            own = Report(0, sum(map(dropped_by, self._clients)), self._warnings.count)
            return [own, *(program.report for program in self.programs)]

        def missing() -> int:
            return sent - received() - sum(report.dropped for report in reports())

        await eventually(lambda: missing() <= 0, Invariant.LOSSES, lambda: f"{missing()} of {sent} messages vanished")
        print(f"{received()} of {sent} messages of the overload have arrived")
        await eventually(
            lambda: all(report.warnings for report in reports() if report.dropped),
            Invariant.LOSSES,
            "messages were dropped without a warning",
        )

    # -- the run -------------------------------------------------------------------------------------------------------

    async def run(self, workload: Workload) -> None:
        form = "asyncio" if self.stage.is_async else "blocking"
        print(f"{self.disturbance.name.lower()}; {form} clients; CURVE: {bool(self.server_options)}; {self.queueing}")
        print(", ".join(program.role.name for program in self.programs))
        start_bytes = peak_bytes()
        is_over = asyncio.Event()
        async with asyncio.TaskGroup() as steps:
            steps.create_task(self._repeat(workload.step, is_over))
            await self.pace()
            await self.require_progress("at the start")
            async with asyncio.TaskGroup() as disturbances:
                if Disturbance.OVERLOAD in self.disturbance:
                    disturbances.create_task(self._overload(workload))
                if self.has_faults:
                    disturbances.create_task(self._inject_faults())
            await self.require_progress("after the disturbance")
            is_over.set()
        if workload.finish is not None:
            await workload.finish()
        require_bounded("the clients' process", peak_bytes() - start_bytes, self._max_growth_bytes)
        await asyncio.gather(*(program.stop(signal.SIGTERM) for program in self.programs))

    async def _repeat(self, step: Callable[[], Awaitable[None]], is_over: asyncio.Event) -> None:
        while not is_over.is_set():
            with suppress(RequestTimeout):
                await step()
                self.successes += 1
            await asyncio.sleep(programs.SLOW_S)

    async def _overload(self, workload: Workload) -> None:
        self.overload_flag.touch()
        try:
            await workload.overload()
        except RequestTimeout as error:
            require(self.has_faults, Invariant.PROGRESS, f"the overload has failed without a fault: {error}")
        self.overload_flag.unlink(missing_ok=True)

    async def _inject_faults(self) -> None:
        random = self._fault_random
        for _ in range(FAULTS):
            await asyncio.sleep(random.uniform(0, 0.4))
            program = random.choice(self.programs)
            number = random.choice(SIGNALS)
            outage_s = random.choice(OUTAGES_S)
            print(f"{number.name} for {program.role.name}, which is away for {outage_s} s")
            if number == signal.SIGSTOP:
                with program.suspended():
                    await asyncio.sleep(outage_s)
            else:
                await program.stop(number)
                await asyncio.sleep(outage_s)
                program.start()
        await self.pace()


def run_trial(
    scenario: Callable[[Trial], Awaitable[Workload]], random: Random, directory: Path, uses_defaults: bool
) -> None:
    async def run() -> None:
        with ThreadPoolExecutor(32) as threads:
            async with AsyncExitStack() as stack:
                trial = Trial(random, Stage(random.random() < 0.5, directory, stack, threads), uses_defaults)
                await trial.run(await scenario(trial))

    FORK_SERVER.set_forkserver_preload([programs.__name__, "zmesh.patterns.machine.handles"])
    asyncio.run(run())
