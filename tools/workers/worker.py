"""The program of a worker: it imports the user's code, and serves it as a node until its supervisor stops it.

The supervisor sends ``Load``, then ``Join``, and finally ``Stop``. In between, it may give three kinds of orders:

- ``Drain``: enter maintenance mode, and report when the running work has finished. This can be undone.
- ``HandOver``: perform one step of moving subscriptions from an old worker to its replacement.
- ``Retire``: this worker is unhealthy and will be stopped, so report when no work is left that could still finish.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import os
import signal
import socket
import sys
import threading
import time
import traceback
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

import zmesh
from zmesh import Agent, AgentNetwork
from zmesh.base.model import NodeStatus, clean
from zmesh.base.process.forks import direct_descriptors, handled_signals
from zmesh.base.process.startup_watchdog import starting
from zmesh.base.system.restrictions import explaining_restrictions
from zmesh.base.version import PROTOCOL_VERSION, describe_mismatch
from zmesh.errors import ConfigurationError, NetworkError, check
from zmesh.node.network import node_of
from zmesh.tools.framework.console import Console, ExitCode, exit_code_of
from zmesh.tools.framework.debugging import debugging_at_prompt
from zmesh.tools.framework.options import NodeSettings
from zmesh.tools.framework.terminal import StopRequest, cancel_and_wait, printing_above_prompt
from zmesh.tools.node_agents import Application, load_application
from zmesh.tools.node_lifecycle import STOP_TIMEOUT_S, finish_running_work, running, served_names, user_traceback
from zmesh.tools.node_log import NodeLog
from zmesh.tools.shutdown_watchdog import limiting_shutdown
from zmesh.tools.subprocesses import start_subprocess_guard
from zmesh.tools.workers import channel
from zmesh.tools.workers.abandoned_threads import AbandonedThreads
from zmesh.tools.workers.channel import (
    Drain,
    Drained,
    FatalError,
    Forked,
    HandedOver,
    HandOver,
    Join,
    Load,
    Loaded,
    Ready,
    Retire,
    Retired,
    Stop,
)
from zmesh.tools.workers.handover import perform
from zmesh.tools.workers.heartbeat import WorkerWatchdog
from zmesh.topics.decorator import subscriber_options_of
from zmesh.topics.handover import Handover

# How long a replacement waits for the other nodes to answer. A stalled node must not stop a deployment.
PING_TIMEOUT_S: Final = 5.0
# ``drain`` needs a timeout, so it is repeated with this one until the work is done.
DRAIN_STEP_S: Final = 3600.0
# The interval is short, so that a busy worker finds a moment without running work.
RETIRE_POLL_S: Final = 0.05
# The coarsest resolution that file systems have for modification times.
FRESH_SOURCE_S: Final = 2.0


def main(supervisor: socket.socket) -> int:
    """Run a worker on its end of the channel. Returns the exit code."""
    code: int = ExitCode.FAILED
    try:
        code = _run(supervisor)
    finally:
        # At exit, Python waits for the user's threads and child processes, which may never end. The supervisor restarts
        # only a worker that has exited, so this timer forces the exit.
        timer = threading.Timer(STOP_TIMEOUT_S, os._exit, (code,))
        timer.daemon = True
        # Starting fails if the worker has failed for lack of threads.
        with contextlib.suppress(RuntimeError):
            timer.start()
    return code


def _run(supervisor: socket.socket) -> int:
    # A ``ConnectionError`` means that the supervisor has gone.
    with supervisor, contextlib.suppress(ConnectionError):
        # A process that the user's code forks must neither keep the channel open, nor ignore these signals.
        direct_descriptors.add(supervisor.fileno())
        handled_signals.update((signal.SIGINT, signal.SIGHUP))
        supervisor.sendall(channel.encode(Forked(os.getpid())))
        heartbeat_file, prompt = _receive_files(supervisor)
        # Read without a buffer, which would swallow the later messages that are meant for the event loop.
        with supervisor.makefile("rb", buffering=0) as lines:
            line = lines.readline()
        if not line:
            return ExitCode.FAILED
        supervisor_version = channel.version_of(line)
        if supervisor_version != PROTOCOL_VERSION:
            mismatch = describe_mismatch("the supervisor on this machine", supervisor_version, "this worker")
            supervisor.sendall(channel.encode(FatalError(mismatch, "")))
            return ExitCode.USAGE
        load = channel.decode(line)
        check(isinstance(load, Load), "the first message from the supervisor to a worker must be Load")
        try:
            with explaining_restrictions(), prompt or contextlib.nullcontext(), debugging_at_prompt(prompt):
                start_subprocess_guard()
                _load_and_serve(supervisor, load, heartbeat_file)  # type: ignore[arg-type]  # checked above
        except NetworkError as error:
            _send_fatal_error(supervisor, error)
            return exit_code_of(error)
    return ExitCode.OK


def _receive_files(supervisor: socket.socket) -> tuple[int, socket.socket | None]:
    """Receive the heartbeat file, and the socket to the supervisor's prompt if it shows one."""
    _, files, _, _ = socket.recv_fds(supervisor, bufsize=1, maxfds=2)
    for file in files:
        os.set_inheritable(file, False)
    heartbeat_file, *prompt_files = files
    prompt = socket.socket(fileno=prompt_files[0]) if prompt_files else None
    return heartbeat_file, prompt


def _send_fatal_error(supervisor: socket.socket, error: NetworkError) -> None:
    limit = channel.MAX_TEXT_CHARS
    last_lines = user_traceback(error)[-limit:].split("\n")
    trace = "\n".join(map(clean, last_lines))
    supervisor.setblocking(True)
    supervisor.sendall(channel.encode(FatalError(clean(str(error)[:limit]), trace)))


def _load_and_serve(supervisor: socket.socket, load: Load, heartbeat_file: int) -> None:
    settings = load.settings
    sys.stdout.reconfigure(errors="backslashreplace", line_buffering=True)  # type: ignore[union-attr]  # a real file
    console = Console(sys.stdout, as_json=settings.json, lost=lambda _: None, is_log=True)
    if load.shares_prompt:
        # With an empty typed line, each line of output first erases the supervisor's prompt.
        console.keep_below(lambda _columns: "")
    log = NodeLog(console, settings.log_level, load.label)
    printing = printing_above_prompt(console) if load.shares_prompt else contextlib.nullcontext()
    with printing, log.capturing():
        load.directory.enter()
        with _fresh_imports():
            application = _with_handovers(load_application(settings.agent))
        supervisor.sendall(channel.encode(_describe(application, settings)))

        stop = StopRequest([signal.SIGTERM])
        signal.signal(signal.SIGTERM, stop.receive)
        config = settings.network_config()
        worker = WorkerNode(AgentNetwork(config), application, log, stop, heartbeat_file, settings)
        with limiting_shutdown(stop, config.grace_period_s, load.label):
            zmesh.run(worker.run(supervisor.dup()))


def _describe(application: Application, settings: NodeSettings) -> Loaded:
    """Describe the imported code to the supervisor. Raises ``ConfigurationError`` if workers would share an id."""
    definitions = application.definitions
    fixed = [definition for definition in definitions if definition.agent_id is not None]
    if fixed and (settings.workers or 1) > 1:
        raise ConfigurationError(
            f"--agent {fixed[0].name}: agent_id {fixed[0].agent_id} can exist only once in a mesh. Remove it, and "
            "address the workers by capability, or use --workers 1"
        )
    return Loaded(
        has_fixed_ids=bool(fixed),
        has_message_handlers=any(not (definition.is_function or definition.is_actor) for definition in definitions),
        subscriptions={
            definition.name: definition.handover.subscription for definition in definitions if definition.handover
        },
    )


def _with_handovers(application: Application) -> Application:
    """Give each subscriber a ``Handover``, by which its subscription can move to or from another worker."""
    definitions = []
    for definition in application.definitions:
        options = subscriber_options_of(definition.handler)
        definitions.append(replace(definition, handover=Handover(options.subscription) if options else None))
    return replace(application, definitions=tuple(definitions))


class WorkerNode:
    """The node of a worker process, which follows the orders of its supervisor.

    One task reads the channel, and sorts the orders into a queue for each kind. Draining, handovers and retirement each
    have a task that follows its queue, so a slow order never delays ``Stop``.

    ``stop.set()`` begins a graceful shutdown, and ``stop.hurry()`` one without a grace period.
    ``stop.unless_set(work)`` awaits the work, but cancels it and returns None at a shutdown.
    """

    def __init__(
        self,
        network: AgentNetwork,
        application: Application,
        log: NodeLog,
        stop: StopRequest,
        heartbeat_file: int,
        settings: NodeSettings,
    ) -> None:
        self._heartbeat_file = heartbeat_file
        self._settings = settings
        self._network = network
        self._application = application
        self._log = log
        self._stop = stop
        self._join_orders: asyncio.Queue[Join] = asyncio.Queue()
        self._drain_orders: asyncio.Queue[Drain] = asyncio.Queue()
        self._retire_orders: asyncio.Queue[Retire] = asyncio.Queue()
        self._handover_orders: asyncio.Queue[HandOver] = asyncio.Queue()
        self._handovers = {
            definition.name: definition.handover
            for definition in application.definitions
            if definition.handover is not None
        }
        self._refuses_new_work = False

    async def run(self, supervisor: socket.socket) -> None:
        """Serve until the supervisor says so, or is gone. Raises ``NetworkError``."""
        self._stop.attach()
        descriptor = supervisor.fileno()
        direct_descriptors.add(descriptor)
        reader, writer = await asyncio.open_unix_connection(sock=supervisor, limit=channel.MAX_LINE_BYTES)
        reading = asyncio.ensure_future(self._read_orders(reader))
        try:
            join = await self._stop.unless_set(self._join_orders.get())
            if join is not None:
                await self._join_and_serve(join, writer)
        finally:
            await self._network.leave_network()
            await cancel_and_wait(reading)
            direct_descriptors.discard(descriptor)
            writer.close()

    async def _read_orders(self, reader: asyncio.StreamReader) -> None:
        async for message in channel.messages(reader):
            match message:
                case Join():
                    self._join_orders.put_nowait(message)
                case HandOver():
                    self._handover_orders.put_nowait(message)
                case Drain():
                    self._drain_orders.put_nowait(message)
                case Retire():
                    self._retire_orders.put_nowait(message)
                case Stop(skips_grace_period=True):
                    self._stop.hurry()
                case Stop() if not self._stop.is_set:
                    is_ignored = message.only_if_idle and self._has_work()
                    if not is_ignored:
                        self._stop.set()
        # The channel has closed, so the supervisor is gone.
        self._stop.hurry()

    def _has_work(self) -> bool:
        return bool(node_of(self._network).drainer.unfinished())

    async def _join_and_serve(self, join: Join, writer: asyncio.StreamWriter) -> None:
        network = self._network
        # A thread is *abandoned* if its call has timed out or was cancelled: Python cannot stop it. Tracking such
        # threads must begin before the user's code runs on the loop.
        threads = AbandonedThreads(network, ThreadPoolExecutor())
        with starting():
            await self._stop.unless_set(network.join_network(network.config.bootstrap))
        if not self._stop.is_set:
            await self._serve(join, threads, writer)

    async def _serve(self, join: Join, threads: AbandonedThreads, writer: asyncio.StreamWriter) -> None:
        """Run the user's startup code, serve until the order to stop, and then run the shutdown code."""
        network = self._network
        if join.is_drained:
            network.set_maintenance(True)
        self._prepare_handovers(join)
        watchdog = WorkerWatchdog(network, self._heartbeat_file, self._settings, threads, writer.write)
        serving = running(network, self._application, self._stop, watchdog)
        async with _logging_incidents(network, self._log), serving as agents:
            if self._stop.is_set:
                return
            handing_over = asyncio.ensure_future(self._follow_handover_orders(writer))
            if join.is_replacement:
                await self._stop.unless_set(self._ping_other_nodes())
            agent_ids = tuple(agent.agent_id for agent in agents)
            writer.write(channel.encode(Ready(network.info().incarnation, agent_ids, tuple(served_names(agents)))))
            retiring = asyncio.ensure_future(self._follow_retire_orders(agents, threads, watchdog, writer))
            try:
                await self._stop.unless_set(self._follow_drain_orders(writer, is_on=join.is_drained))
            finally:
                await cancel_and_wait(retiring)
                await cancel_and_wait(handing_over)
            await finish_running_work(network, self._stop)
            # Leaving the ``serving`` block runs the user's shutdown code.
            _report_shutdown_code(writer, is_running=True)
        _report_shutdown_code(writer, is_running=False)

    def _prepare_handovers(self, join: Join) -> None:
        # These subscribers replace those of an old worker, and handle no events until the handover. A durable one also
        # learns its previous topic pattern, if that has changed.
        for name in join.successors:
            self._handovers[name].has_predecessor = True
        for name, pattern in join.former_patterns.items():
            self._handovers[name].former_pattern = pattern

    async def _ping_other_nodes(self) -> None:
        """Ping all other nodes. A node that has answered knows this worker, and can call it when the old one stops."""
        network = self._network
        await network.wait_for_news()  # Wait until the registry lists the other nodes.
        others = [node for node in network.registry.nodes(NodeStatus.ACTIVE) if not (node.is_self or node.is_client)]
        pings = (network.ping(node.node_id, PING_TIMEOUT_S) for node in others)
        await asyncio.gather(*pings, return_exceptions=True)

    async def _follow_handover_orders(self, writer: asyncio.StreamWriter) -> None:
        try:
            while True:
                order = await self._handover_orders.get()
                remainders = await perform(self._handovers, order)
                writer.write(channel.encode(HandedOver(order.step, remainders)))
        except NetworkError as error:  # The supervisor treats this like a failed startup, and keeps the predecessor.
            writer.write(channel.encode(FatalError(clean(str(error)), "")))
            self._stop.hurry()
        finally:
            # Resume any paused subscriber, so that it handles its waiting events during the grace period.
            for handover in self._handovers.values():
                handover.resume([])

    async def _follow_drain_orders(self, writer: asyncio.StreamWriter, *, is_on: bool) -> None:
        """Enter and leave maintenance mode as ordered. Each new order cancels a drain that is still in progress."""
        while True:
            draining = asyncio.ensure_future(self._drain(writer)) if is_on else None
            try:
                is_on = (await self._drain_orders.get()).is_on
            finally:
                if draining is not None:
                    await cancel_and_wait(draining)
            self._network.set_maintenance(is_on or self._refuses_new_work)

    async def _drain(self, writer: asyncio.StreamWriter) -> None:
        # The result of ``drain`` is true if work is still unfinished at its timeout.
        while await self._network.drain(DRAIN_STEP_S):
            pass
        writer.write(channel.encode(Drained()))

    async def _follow_retire_orders(
        self, agents: Sequence[Agent], threads: AbandonedThreads, watchdog: WorkerWatchdog, writer: asyncio.StreamWriter
    ) -> None:
        """Follow the orders to retire, and tell the supervisor when the running work has finished.

        With ``leaves_service``, the worker takes no new work. With ``has_successor``, nothing waits for this worker's
        exit, so it can wait for its abandoned threads too. A later order replaces the current one.
        """
        order = await self._retire_orders.get()
        grace_ends = time.monotonic() + self._network.config.grace_period_s
        if order.has_successor:
            await self._unsubscribe(agents)
        while True:
            if order.leaves_service and not self._refuses_new_work:
                self._refuses_new_work = True
                await node_of(self._network).retire()
            # An abandoned thread may still do useful work, so it has no time limit. But one that has kept other work
            # waiting gets only the grace period.
            awaited = threads.running() if order.has_successor else set()
            if time.monotonic() >= grace_ends:
                awaited -= watchdog.blocking_calls
            if not (awaited or threads.has_live_work()):
                break
            await asyncio.sleep(RETIRE_POLL_S)
            if not self._retire_orders.empty():
                order = self._retire_orders.get_nowait()
        writer.write(channel.encode(Retired()))

    async def _unsubscribe(self, agents: Sequence[Agent]) -> None:
        """Leave the topics whose events the successor gets too. Queue groups avoid a node in maintenance anyway."""
        for definition, agent in zip(self._application.definitions, agents, strict=True):
            options = subscriber_options_of(definition.handler)
            if options is not None and options.subscription.queue is None:
                with contextlib.suppress(NetworkError):  # The user's code may have closed the agent.
                    await agent.leave_group(options.subscription.topic)


def _report_shutdown_code(writer: asyncio.StreamWriter, *, is_running: bool) -> None:
    # The supervisor may have been killed.
    if not writer.is_closing():
        writer.write(channel.encode(channel.ShutdownCode(is_running)))


@contextlib.asynccontextmanager
async def _logging_incidents(network: AgentNetwork, log: NodeLog) -> AsyncIterator[None]:
    async def forward() -> None:
        async for incident in network.incidents():
            log.incident(incident)

    forwarding = asyncio.ensure_future(forward())
    try:
        yield
    finally:
        await cancel_and_wait(forwarding)


@contextlib.contextmanager
def _fresh_imports() -> Iterator[None]:
    """Import the files as they are now, and leave no bytecode that could hide the next change.

    Python takes a cached file as current if the source has the same size and the same modification time in whole
    seconds. So it would miss a quick second edit of a source that was changed just now.
    """
    # The cached directory listings date from the start of the fork server.
    importlib.invalidate_caches()
    known = set(sys.modules)
    recent = time.time() - FRESH_SOURCE_S
    namespaces: list[Mapping[str, Any]] = []
    try:
        yield
    except NetworkError as error:
        # A module whose import has failed is not in ``sys.modules``, so find it through the traceback.
        frames = traceback.walk_tb(error.__cause__.__traceback__ if error.__cause__ else None)
        namespaces += [frame.f_globals for frame, _ in frames]
        raise
    finally:
        namespaces += [getattr(module, "__dict__", {}) for name, module in [*sys.modules.items()] if name not in known]
        _remove_bytecode(namespaces, recent)


def _remove_bytecode(namespaces: Sequence[Mapping[str, Any]], changed_since: float) -> None:
    for namespace in namespaces:
        spec = namespace.get("__spec__")
        if not isinstance(spec, ModuleSpec) or not spec.origin:
            continue
        # The two paths are equal for a module that exists only as bytecode.
        if not spec.cached or spec.cached == spec.origin:
            continue
        with contextlib.suppress(OSError):
            if Path(spec.origin).stat().st_mtime >= changed_since:
                Path(spec.cached).unlink()
