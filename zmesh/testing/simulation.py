"""Runs asyncio programs on simulated hosts, so that a test can inject faults and wait for conditions.

A *program* is a coroutine function that takes a ``Place``, its interface to its host. The test itself is another
coroutine, the *director*, which ``direct`` runs. The director uses a ``Simulation`` to start programs and to inject
faults. Simulated time passes while the director waits.

The ``World`` has the hosts, the network and the clock. Its *checkers* verify what programs report with ``observe``.
``SimulatedPlanes`` is a node's environment: it replaces the sockets, files and clocks of its data and control planes.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self

from zmesh.base.config import PLAIN_SETTINGS, NetworkConfig
from zmesh.base.model import message_sources
from zmesh.base.public import exported_from
from zmesh.errors import UsageError
from zmesh.node.network import AgentNetwork
from zmesh.testing.conditions import EVERYONE, LAN, Conditions, Rule, between
from zmesh.testing.environment.node import SimulatedPlanes
from zmesh.testing.loop import VirtualLoop, bury
from zmesh.testing.scenario import Draw, Fault, FaultInjector, draw_faults, rest_of
from zmesh.testing.world import Host, LivenessFailure, Process, SafetyViolation, SimulationFailure, World

# This makes pytest show the frames of users' tests and programs, and hide those of this module.
__tracebackhide__ = True

Main = Callable[["Place"], Coroutine[Any, Any, None]]


@exported_from("zmesh.testing")
class Place:
    """A simulated program's interface to its host.

    Each program receives a ``Place`` as its argument. Use ``network`` to run a zmesh node. To test a protocol of your
    own, use ``send`` and ``receive``, or ``async for sender, message in place``.
    """

    def __init__(self, host: Host, inbox: asyncio.Queue[tuple[str, Any]], run: int, planes: SimulatedPlanes) -> None:
        """Internal. Only zmesh creates these objects."""
        self.planes = planes
        """The simulated environment, for creating your own node: ``AgentNetwork(config, place.planes)``."""
        self._network: AgentNetwork | None = None
        self._host = host
        self._inbox = inbox
        # A host numbers its processes. After a restart, ``host.run`` differs, and this object sends nothing more.
        self._run = run

    @property
    def name(self) -> str:
        """The name of the host."""
        return self._host.name

    @property
    def network(self) -> AgentNetwork:
        """An ``AgentNetwork`` that is not joined yet: join it, or use it with ``async with``."""
        if self._network is None:
            # The seed alone must determine the run, so the settings ignore the real machine's environment variables.
            # The home directory is never accessed.
            settings: dict[str, Any] = {"mesh": "simulated", "node_id": self._host.identity, "home": "/simulated"}
            self._network = AgentNetwork(NetworkConfig(**PLAIN_SETTINGS | settings), self.planes)
        return self._network

    def send(self, address: str, message: Any, size: int = 0) -> None:
        """Send a datagram to the host at ``address``. It may be lost. ``size`` is in bytes, for bandwidth limits."""
        if self._is_alive:
            self._host.send(address, message, size)

    async def receive(self) -> tuple[str, Any]:
        """Wait for the next message, and return ``(sender, message)``."""
        return await self._inbox.get()

    def __aiter__(self) -> Self:
        """Iterate over the messages."""
        return self

    async def __anext__(self) -> tuple[str, Any]:
        """Wait for the next message, and return ``(sender, message)``."""
        return await self._inbox.get()

    def observe(self, observation: Any) -> None:
        """Pass ``observation`` to every ``Checker``, and add it to the run's trace."""
        if self._is_alive:
            self._host.observe(observation)

    def random(self, purpose: str = "program") -> random.Random:
        """Return a deterministic random generator for this host and ``purpose``."""
        return self._host.random(purpose)

    @property
    def _is_alive(self) -> bool:
        return self._host.process is not None and self._host.run == self._run


@exported_from("zmesh.testing")
class CoroutineProcess(Process):
    """A simulated process that runs the coroutine ``main(place)``.

    It has its own event loop, which uses the clock of its host. So it can be paused, slowed down and killed like any
    other process. A killed program runs no further, not even its ``finally`` blocks. An unhandled exception fails the
    simulation.
    """

    _loop_class: type[VirtualLoop] = VirtualLoop

    def __init__(self, host: Host, main: Main) -> None:
        """Internal. Only zmesh creates these objects."""
        super().__init__(host)
        self.loop = self._loop_class(lambda: host.now, self._failed)
        """Internal."""
        self._main = main
        self._failures: list[tuple[str, BaseException | None]] = []
        self._inbox: asyncio.Queue[tuple[str, Any]] = asyncio.Queue()
        self._suspended_tasks: list[asyncio.Task[Any]] = []
        self._environment = SimulatedPlanes(host, self.loop)
        # The timestamps and ids of messages must come from the simulated clock and the seed.
        # ``message_sources`` is a context variable with two functions: one for the time, and one for a new id.
        bits = host.random("message ids").getrandbits
        self.loop.context.run(message_sources.set, (lambda: host.wall_ms, lambda: f"{bits(128):032x}"))

    def start(self, now: float) -> None:
        """Start ``main``."""
        place = Place(self.host, self._inbox, self.host.run, self._environment)
        main = self._main(place)
        if not asyncio.iscoroutine(main):
            raise UsageError(f"the program of {self.host.name!r} must be a coroutine function: it returned {main!r}")
        task = self.loop.create_task(main, name=f"{self.host.name} main")
        task.add_done_callback(self._main_ended)
        self._run()

    def receive(self, now: float, sender: str, message: Any) -> None:
        """Pass zmesh's own messages to the node, and queue all others for ``Place.receive``."""
        if not self._environment.receive(now, sender, message):
            self._inbox.put_nowait((sender, message))
        self._run()

    def disconnected(self, now: float, peer: str) -> None:
        """Notify an ``AgentNetwork``, which may have used the connection."""
        self._environment.disconnected(now, peer)
        self._run()

    def handle_timeout(self, now: float) -> None:
        """Run what is due."""
        self._environment.handle_timeout(now)
        self._run()

    def next_deadline(self) -> float | None:
        """Internal. Return the next deadline of the event loop or of the node, whichever is earlier."""
        loop_deadline = self.loop.next_deadline()
        node_deadline = self._environment.next_deadline()
        if loop_deadline is None:
            return node_deadline
        if node_deadline is None:
            return loop_deadline
        return min(loop_deadline, node_deadline)

    def ended(self) -> None:
        """Close the event loop, because the process has ended.

        Suspended coroutines are kept until the world is closed, since garbage collection would run their ``finally``
        blocks during the simulation.
        """
        self._suspended_tasks = self.loop.tasks()
        self.loop.close()
        # When the world closes, it calls ``bury`` on each process in this list.
        self.host.world.graveyard.append(self)

    def bury(self) -> None:
        """Internal. Close the coroutines that are still suspended."""
        bury(self.loop, self._suspended_tasks)
        self._suspended_tasks.clear()

    def _main_ended(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._failed("its main coroutine raised", error)

    def _failed(self, message: str, error: BaseException | None) -> None:
        """Record a failure for ``_run`` to raise. This may be called during garbage collection, which drops errors."""
        self._failures.append((message, error))

    def _run(self) -> None:
        """Run the event loop until all tasks wait, and raise the first failure that was recorded."""
        self.loop.run_ready()
        if not self._failures:
            return
        message, error = self._failures[0]
        if isinstance(error, SimulationFailure):
            raise error
        text = f"{message}: {type(error).__name__}: {error}" if error is not None else message
        raise SafetyViolation(text, at=self.host.world.now, host=self.host.name) from error


@exported_from("zmesh.testing")
def program(main: Main) -> Callable[[Host], CoroutineProcess]:
    """Make a program for ``World.add`` from a coroutine function."""
    return lambda host: CoroutineProcess(host, main)


@exported_from("zmesh.testing")
def direct[T](world: World, scenario: Coroutine[Any, Any, T]) -> T:
    """Run a test's coroutine in simulated time, and return its result, much as ``asyncio.run`` does.

    The world advances whenever the coroutine waits. Raises ``SafetyViolation`` if nothing is left that could wake it.
    """
    failures: list[BaseException] = []

    def failed(message: str, error: BaseException | None) -> None:
        failures.append(error or RuntimeError(message))

    loop = VirtualLoop(lambda: world.now, failed)
    task = loop.create_task(scenario, name="director")
    try:
        while True:
            loop.run_ready()
            if failures:
                raise failures[0]
            if task.done():
                return task.result()
            if not _advance(world, loop.next_deadline()):
                raise SafetyViolation(
                    f"deadlock: {_location_of(task)} is waiting, and no event is left that could wake it", at=world.now
                )
    finally:
        task.cancel()
        loop.run_ready()
        loop.close()


def _advance(world: World, deadline: float | None) -> bool:
    """Run the next event, or let time pass until the director has something to do. False if nothing is left."""
    if not world.step(deadline if deadline is not None else float("inf")):
        if deadline is None:
            return False
        world.run_until(deadline)
    return True


def _location_of(task: asyncio.Task[Any]) -> str:
    """Say where a task waits, for the middle of a sentence: "main, line 7 of test.py," with both commas."""
    (frame,) = task.get_stack(limit=1)
    return f"{frame.f_code.co_name}, line {frame.f_lineno} of {Path(frame.f_code.co_filename).name},"


# ``Simulation.until`` tests its condition at this interval of simulated time.
POLL_S = 0.05


@exported_from("zmesh.testing")
class Simulation:
    """Starts programs on simulated hosts, injects faults, and waits for conditions.

    Use it from a coroutine that ``direct`` runs, or from an async test with the pytest plugin.
    """

    def __init__(self, seed: int, conditions: Conditions = LAN) -> None:
        self.seed = seed
        """The seed that determines all randomness."""
        self.world = World(seed, conditions=conditions)
        """The simulated machines and network, for lower-level control."""
        self.injector = FaultInjector(self.world)
        """Internal."""
        self.faults: tuple[Fault, ...] = ()
        """The faults that ``chaos`` has drawn."""

    def start(self, name: str, main: Main | None = None) -> Host:
        """Add a host that runs a coroutine function, and start it. Without ``main``, start that host again.

        Hosts named like the nodes of one machine, "desk" and "desk/2", lose power together, and take over each other's
        Raft replica.
        """
        if main is not None:
            self.world.add(name, program(main), address=name.replace("/", "."))
        host = self.host(name)
        host.start()
        return host

    def host(self, name: str) -> Host:
        """The host of that name, to pause, kill or slow down. Raises ``UsageError`` if there is none."""
        return self.world.host(name)

    def _require_hosts(self, names: Sequence[str]) -> list[Host]:
        """The hosts of these names. Raises ``UsageError`` for an unknown one, before anything is done to any."""
        return [self.host(name) for name in names]

    # -- what goes wrong -----------------------------------------------------------------------------------------------

    @contextmanager
    def rules(self, *rules: Rule) -> Iterator[None]:
        """Apply rules to the network while the block runs."""
        self.world.network.apply(*rules)
        try:
            yield
        finally:
            self.world.network.lift(*rules)

    @contextmanager
    def partition(self, *names: str) -> Iterator[None]:
        """Cut these hosts off from all others while the block runs."""
        self._require_hosts(names)
        with self.rules(*between(names, rest_of(self.world, names))):
            yield

    @contextmanager
    def paused(self, *names: str) -> Iterator[None]:
        """Pause these hosts while the block runs."""
        self.pause(*names)
        try:
            yield
        finally:
            self.resume(*names)

    def chaos(self, draws: Sequence[Draw], for_s: float, *, faults_per_minute: float = 30.0) -> tuple[Fault, ...]:
        """Schedule random faults from the templates in ``draws`` for the next ``for_s`` seconds, and return them.

        The seed selects a subset of the templates, which may be empty.
        """
        rng = self.world.random("chaos", len(self.faults))
        drawn = draw_faults(draws, list(self.world.hosts), self.world.now, for_s, faults_per_minute, rng)
        self.injector.schedule(drawn)
        self.faults += drawn
        return drawn

    def cut(self, *names: str) -> None:
        """Cut these hosts off from all others, until ``heal``."""
        self._require_hosts(names)
        self.world.network.apply(*between(names, rest_of(self.world, names)))

    def lose(self, share: float, *names: str) -> None:
        """Drop the fraction ``share`` of these hosts' packets, until ``heal``. Without names, it affects all hosts."""
        self._require_hosts(names)
        self.world.network.apply(Rule(names or EVERYONE, EVERYONE, loss=share))

    def pause(self, *names: str) -> None:
        """Stop these processes where they are, until ``resume`` or ``heal``."""
        for host in self._require_hosts(names):
            host.pause()

    def resume(self, *names: str) -> None:
        """Let these processes continue."""
        for host in self._require_hosts(names):
            host.resume()

    def kill(self, *names: str) -> None:
        """End these programs at once. ``restart`` and ``heal`` start them again."""
        for host in self._require_hosts(names):
            host.kill()

    def power_off(self, *names: str) -> None:
        """Switch these hosts' machines off until ``restart``: peers learn nothing, and unsynced writes may be lost."""
        for host in self._require_hosts(names):
            host.power_off()

    def restart(self, *names: str) -> None:
        """Restart these programs, whether they run or not."""
        for host in self._require_hosts(names):
            host.kill()
            host.start()

    def heal(self) -> None:
        """End all faults, and start every host that is down."""
        self.injector.heal()

    # -- what must hold ------------------------------------------------------------------------------------------------

    async def until(self, condition: Callable[[], Any], within_s: float, what: str = "the condition") -> float:
        """Wait for a condition, and return how many simulated seconds that took.

        Args:
            condition: A function without arguments that returns a true value when the wait is over.
            within_s: The simulated time after which ``LivenessFailure`` is raised.
            what: Describes the condition in the error message.
        """
        if not isinstance(asyncio.get_running_loop(), VirtualLoop):
            raise UsageError(
                "this coroutine is running in real time, so simulated time does not advance: run it with "
                "zmesh.testing.direct(simulation.world, ...), or in a test that uses the fixture 'simulation'"
            )
        started = self.world.now
        while not condition():
            if self.world.now - started >= within_s:
                raise LivenessFailure(f"{what} is still false after {within_s} s", at=self.world.now)
            await asyncio.sleep(POLL_S)
        return self.world.now - started

    def close(self) -> None:
        """Stop all hosts, and clean up their coroutines."""
        self.world.close()

    def describe(self) -> str:
        """Return the seed, the simulated time and the faults of ``chaos`` so far, for the report of a failed test."""
        lines = [f"seed {self.seed}, {self.world.now:.3f} simulated seconds, trace {self.world.trace.digest()}"]
        lines += [f"  {fault}" for fault in self.faults if fault.at <= self.world.now]
        return "\n".join(lines)
