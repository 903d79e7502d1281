"""The supervisor's handles of its processes: ``ForkServer``, and a ``WorkerProcess`` for each worker.

The fork server is a process that forks the workers on request. When a worker is replaced, a *handover* moves its
subscriptions to the new one in several steps. A ``Remainder`` has the events that a subscriber leaves unhandled.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections import deque
from collections.abc import Callable
from typing import Final

from zmesh.base.system.restrictions import starting_process
from zmesh.tools.hash_seed import variables_for
from zmesh.tools.shutdown_watchdog import STOP_MARGIN_S
from zmesh.tools.workers import channel
from zmesh.tools.workers.channel import Drain, Drained, Exited, FatalError, Forked, Load, Loaded, Message, Ready, Stop
from zmesh.tools.workers.heartbeat import LOOP_OFFSET, TIMESTAMP, open_heartbeat_file
from zmesh.topics.backend import SubscribeOptions
from zmesh.topics.handover import HandoverStep, Remainder

# The fork server gets the supervisor's import path, so that both use the same zmesh.
FORK_SERVER: Final = (
    "import sys; sys.path[:] = sys.argv[2:]; from zmesh.tools.workers.fork_server import main; "
    "sys.exit(main(int(sys.argv[1])))"
)
# How long a worker may take to answer a step of a handover, beyond the time that its running events get.
HANDOVER_MARGIN_S: Final = 30.0
# How long to wait for a killed process to disappear. The kernel may hold it longer, as on a hung disk.
KILL_TIMEOUT_S: Final = 5.0


class WorkerFailed(Exception):
    """A worker has exited before it was ready."""


class ForkServer:
    """Starts the fork server when it is first needed, and again if it has died."""

    def __init__(self, hash_seed: str, prompt: socket.socket | None) -> None:
        # If the supervisor shows an interactive prompt, each worker gets this socket to it, for debugging.
        self._prompt = prompt
        self._hash_seed = hash_seed
        self._process: subprocess.Popen[bytes] | None = None
        self._socket: socket.socket | None = None
        # The channel ends that the fork server has not acknowledged yet, oldest first. They must stay open here,
        # because macOS empties and shuts down a socket to which only an unread message refers.
        self._in_transit: deque[socket.socket] = deque()

    def fork(self, heartbeat_file: int) -> socket.socket:
        """Request a new worker. Returns the supervisor's end of its channel. Raises ``OSError``."""
        if self._socket is None or self._process is None or self._process.poll() is not None:
            self._socket = self._start()
        ours, theirs = socket.socketpair()
        try:
            files = [heartbeat_file] if self._prompt is None else [heartbeat_file, self._prompt.fileno()]
            # The files wait in the channel until the worker reads them. The channel's other end goes to the fork
            # server. Descriptors cannot be sent without data, so each message has one arbitrary byte.
            socket.send_fds(ours, [b"p"], files)
            socket.send_fds(self._socket, [b"w"], [theirs.fileno()])
        except OSError:
            ours.close()
            theirs.close()
            raise
        self._in_transit.append(theirs)
        return ours

    def _start(self) -> socket.socket:
        self._disconnect()
        ours, theirs = socket.socketpair()
        # Only the supervisor reports to systemd, so its children do not get that socket.
        environment = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"}
        with theirs, starting_process():
            self._process = subprocess.Popen(
                [sys.executable, "-c", FORK_SERVER, str(theirs.fileno()), *sys.path],
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                env=environment | variables_for(self._hash_seed),
            )
        asyncio.get_running_loop().add_reader(ours.fileno(), self._read_acknowledgement, ours)
        # uvloop has made the socket non-blocking, but a burst of requests must wait for buffer space.
        ours.setblocking(True)
        return ours

    def _read_acknowledgement(self, server: socket.socket) -> None:
        with contextlib.suppress(ConnectionError):
            if server.recv(1):
                self._in_transit.popleft().close()
                return
        self._disconnect()

    def _disconnect(self) -> None:
        """Close the socket to the fork server. If that has died, the channels that it did not receive reach EOF."""
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket.fileno())
            self._socket.close()
            self._socket = None
        while self._in_transit:
            self._in_transit.pop().close()

    async def close(self) -> None:
        """End the fork server. It first ends any worker that is left."""
        self._disconnect()
        if self._process is not None:
            await asyncio.to_thread(self._process.wait)


class WorkerProcess:
    """One worker, from the request to fork it until its exit.

    The worker reports its progress in messages (see ``channel.py``). ``watch`` must run for its whole life: it copies
    each message into the fields of this object, and wakes the ``wait_...`` methods. All waits end if the worker exits.

    A worker normally passes these stages in order: forked (``pid``), code imported (``loaded``), serving (``ready``),
    asked to stop (``is_stopping``), and ended (``has_exited``). An ``unhealthy`` worker may first *retire*, which lets
    it finish its running work before it is asked to stop.
    """

    def __init__(self, number: int, name: str, load: Load) -> None:
        self.number = number
        # The name of the worker's node.
        self.name = name
        # The process id is 0 until the worker has been forked.
        self.pid = 0
        self.loaded: Loaded | None = None
        self.ready: Ready | None = None
        self.failure: FatalError | None = None
        self.has_drained = False
        self.heartbeat_file: int | None = None
        # The last tick of the worker's event loop before it fell silent for several seconds.
        self.stalled_tick: float | None = None
        # The first reason to replace the worker.
        self.unhealthy: channel.Unhealthy | None = None
        # A retiring worker takes no new work, and finishes its running work without a time limit.
        self.is_retiring = False
        # This flag is set when that work has finished, or when a fault leaves no time for it.
        self._is_retirement_over = False
        self.is_stopping = False
        self._runs_shutdown_code = False
        self.has_exited = False
        # The exit code stays unknown if the fork server has died.
        self._exit_code: int | None = None
        # Messages wait here until ``watch`` has opened the channel.
        self._unsent = [channel.encode(load)]
        self._writer: asyncio.StreamWriter | None = None
        self._changed = asyncio.Event()
        # The worker's answers to the steps of a handover, until ``perform`` takes them.
        self._handed_over: dict[HandoverStep, dict[str, Remainder]] = {}

    @property
    def has_run_startup_code(self) -> bool:
        return self.ready is not None

    @property
    def is_serving(self) -> bool:
        is_ending = self.is_retiring or self.is_stopping or self.has_exited
        return self.ready is not None and not is_ending and self.failure is None

    @property
    def subscriptions(self) -> dict[str, SubscribeOptions]:
        return {} if self.loaded is None else self.loaded.subscriptions

    @property
    def is_loop_responsive(self) -> bool:
        """False while the worker's event loop has not run since ``HangMonitor`` found it stalled."""
        return self.timestamp(LOOP_OFFSET) != self.stalled_tick

    def timestamp(self, offset: int) -> float:
        """Read one of the times in the worker's heartbeat file. Return 0 if there is no file."""
        if self.heartbeat_file is None:
            return 0.0
        (timestamp,) = TIMESTAMP.unpack(os.pread(self.heartbeat_file, TIMESTAMP.size, offset))
        return float(timestamp)

    @property
    def has_failed(self) -> bool:
        return self.failure is not None or bool(self._exit_code)

    @property
    def exit_reason(self) -> str:
        """Why the worker has ended, as a phrase to follow its name, such as "exited with code 1"."""
        if self.failure is not None:
            return f"failed: {self.failure.error}".replace("failed: startup failed:", "failed to start:", 1)
        if self._exit_code is None:
            return "exited"
        if self._exit_code >= 0:
            return f"exited with code {self._exit_code}"
        names = {signum.value: signum.name for signum in signal.Signals}
        number = -self._exit_code
        name = names.get(number, f"signal {number}")
        return f"was killed by {name}"

    async def watch(self, fork_server: ForkServer) -> None:
        """Fork the process, and follow its messages until it has exited."""
        try:
            self.heartbeat_file = open_heartbeat_file()
            reader, self._writer = await asyncio.open_unix_connection(
                sock=fork_server.fork(self.heartbeat_file), limit=channel.MAX_LINE_BYTES
            )
            self._writer.writelines(self._unsent)
            async for message in channel.messages(reader):
                self.receive(message)
                if isinstance(message, Exited):
                    break
        except OSError as error:
            self.failure = FatalError.of_start(error)
        finally:
            if self._writer is not None:
                self._writer.close()
            if self.heartbeat_file is not None:
                os.close(self.heartbeat_file)
                self.heartbeat_file = None
            self.has_exited = True
            self._changed.set()

    def refuse_start(self, reason: str) -> None:
        """Mark the worker as failed, in place of ``watch``."""
        self.failure = FatalError(f"startup failed: {reason}", "")
        self.has_exited = True
        self._changed.set()

    def receive(self, message: Message) -> None:  # noqa: C901  # It has one case for each message.
        match message:
            case Forked(pid):
                self.pid = pid
                self._interrupt_import()
            case Loaded():
                self.loaded = message
            case Ready():
                self.ready = message
            case channel.HandedOver(step, remainders):
                self._handed_over[step] = remainders
            case Drained():
                self.has_drained = True
            case channel.ShutdownCode(is_running):
                self._runs_shutdown_code = is_running
            case channel.Unhealthy():
                self.unhealthy = self.unhealthy or message
                self._is_retirement_over = self._is_retirement_over or not message.may_finish_work
            case channel.Retired():
                self._is_retirement_over = True
            case FatalError():
                self.failure = message
            case Exited(code):
                self._exit_code = code
        self._changed.set()

    def send(self, message: Message) -> None:
        if self._writer is None:
            self._unsent.append(channel.encode(message))
        elif not self._writer.is_closing():
            self._writer.write(channel.encode(message))

    async def perform(self, order: channel.HandOver) -> dict[str, Remainder]:
        """Have the worker perform a step of a handover. Returns ``{}`` if it exits or hangs instead."""
        self.send(order)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(order.timeout_s + HANDOVER_MARGIN_S):
                await self._wait_until(lambda: order.step in self._handed_over)
        return self._handed_over.pop(order.step, {})

    def set_maintenance(self, *, is_on: bool) -> None:
        """Turn maintenance mode on or off. ``has_drained`` stays false until the worker reports that it is idle."""
        self.has_drained = False
        self.send(Drain(is_on))

    def retire(self, *, leaves_service: bool, has_successor: bool) -> None:
        """Ask the worker to report when its running work has finished.

        With ``leaves_service``, it takes no new work. With ``has_successor``, nothing waits for its exit, so it also
        waits for the threads of calls that have timed out or were cancelled.
        """
        self.is_retiring = self.is_retiring or leaves_service
        self.send(channel.Retire(self.is_retiring, has_successor))

    @property
    def may_finish_work(self) -> bool:
        """Whether an unhealthy worker should still be given time for its running work."""
        return not (self._is_retirement_over or self.is_stopping or self.has_exited)

    async def wait_for_work_to_finish(self, timeout_s: float) -> None:
        """Wait while ``may_finish_work``, for at most ``timeout_s``."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._wait_until(lambda: not self.may_finish_work), timeout_s)

    async def wait_until_loaded(self) -> Loaded:
        """Wait until the worker has imported the user's code. Raises ``WorkerFailed`` if it exits first."""
        await self._wait_until(lambda: self.loaded is not None)
        if self.loaded is None:
            raise WorkerFailed
        return self.loaded

    async def wait_until_ready(self) -> Ready:
        """Wait until the worker has run its startup code. Raises ``WorkerFailed`` if it exits first."""
        await self._wait_until(lambda: self.ready is not None)
        if self.ready is None:
            raise WorkerFailed
        return self.ready

    async def wait_until_unhealthy(self) -> channel.Unhealthy | None:
        """Wait until the worker should be replaced, and return why. Return None if it exits first."""
        await self._wait_until(lambda: self.unhealthy is not None)
        return self.unhealthy

    async def wait_until_exited(self) -> None:
        await self._wait_until(lambda: self.has_exited)

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        while not (condition() or self.has_exited):
            self._changed.clear()
            await self._changed.wait()

    def request_stop(self, *, skips_grace_period: bool = False) -> None:
        self.is_stopping = True
        self.send(Stop(skips_grace_period))
        self._interrupt_import()

    async def wait_for_quick_exit(self, step_s: float) -> None:
        """Wait for the worker's exit during a reload, and return early if a stage takes too long.

        The user's shutdown code must begin within ``step_s``, and may run for ``STOP_MARGIN_S``. The process must then
        exit within ``step_s``.
        """
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._wait_until(lambda: self._runs_shutdown_code), step_s)
            await asyncio.wait_for(self._wait_until(lambda: not self._runs_shutdown_code), STOP_MARGIN_S)
            await asyncio.wait_for(self.wait_until_exited(), step_s)

    def _interrupt_import(self) -> None:
        """Stop a worker by signal if it is still importing. That can take minutes, in which it reads no messages."""
        if self.is_stopping and self.loaded is None:
            self.send_signal(signal.SIGTERM)

    def send_signal(self, signum: signal.Signals) -> None:
        if self.pid and not self.has_exited:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signum)

    async def kill_after(self, timeout_s: float) -> bool:
        """Wait for the exit, and kill the process after ``timeout_s``. Returns whether it had to be killed."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.wait_until_exited(), timeout_s)
        if self.has_exited:
            return False
        self.send_signal(signal.SIGKILL)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.wait_until_exited(), KILL_TIMEOUT_S)
        return True
