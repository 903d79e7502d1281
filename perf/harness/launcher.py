"""Starts and controls the child processes of the benchmarks, and of the crash tests in ``tests/crashes``.

- A *side* is a child process of a run, such as the sender or the receiver. A ``Group`` holds all sides of a run.
- A *role* is the function or coroutine function that a side executes, and a ``Job`` holds its name and parameters.
  ``mesh.side`` gives a role a node.

A side runs the script, or this package if the role is in it, with the hidden option ``--role JOB``; or it is forked.
The script controls the sides over pipes, so the network carries only the measured messages. All local processes share
``time.monotonic_ns``, so a sender's timestamp can be subtracted from a receiver's.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import importlib.util
import io
import json
import math
import os
import select
import signal
import subprocess
import sys
import time
import traceback
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO, Any, Final, NoReturn, Self, cast

from harness.usage import cpu_s, only

# After this long without a message, the run ends, and the remaining messages count as lost.
STALL_S = 15.0
# This is the timeout for the measured part of a run.
RUN_S = 120.0
# This is the timeout for starting, connecting and warming up. It allows for a busy machine.
START_S = 60.0
BATCH_BYTES = 64 * 1024
BATCH_REQUESTS = 5  # requests that a task sends between two checks of the time limit
ROLE_FLAG = "--role"
PIPE_POLL_S = 0.01

Values = Mapping[str, Any]

# These are the transports that a benchmark can use. With UNIX, large payloads may go through shared memory.
UNIX, TCP, TLS, CURVE = "unix", "tcp", "tls", "curve"
ENCRYPTED: Final = (TLS, CURVE)
IS_WINDOWS: Final = os.name == "nt"
# These are the transports that zmesh supports. It has no unencrypted TCP, and on Windows no Unix sockets.
TRANSPORTS: Final = ENCRYPTED if IS_WINDOWS else (UNIX, TLS, CURVE)
# Bare pyzmq and broadcasts have no TLS.
TRANSPORTS_WITHOUT_TLS: Final = tuple(transport for transport in TRANSPORTS if transport != TLS)


class SideFailed(Exception):
    """A child process exited or timed out before it sent the expected report."""


@dataclass(frozen=True, slots=True)
class Job:
    """The parameters of one child process of one run. This class is unrelated to ``zmesh.Job``."""

    # This is "NAME" for a function of the script, "MODULE.NAME" for one of ``harness``, or else a full dotted name.
    role: str
    count: int = 0  # messages or requests that are measured
    # This is the payload size in bytes. Warm-up messages are one byte shorter, so that receivers can recognize them.
    size: int = 0
    warmup: int = 0  # messages or requests before the clock starts
    in_flight: int = 1  # requests open at a time
    subscribers: int = 0
    # This is the number of rules in the access policy, or 0 for no policy.
    rules: int = 0
    number: int = 0  # the index among the processes with the same ``role``
    # This selects the workload, if the process can run more than one.
    pattern: str = ""
    transport: str = UNIX
    loop: str = ""  # "uvloop", "asyncio", or "" for a process without an event loop
    home: str = ""  # the home directory that the zmesh processes share
    listen: str = "tcp://127.0.0.1:0"
    address: str = ""  # where the other process listens
    server_key: str = ""
    # The sender stops after this many seconds, even if it has not sent ``count`` messages. 0 means no limit.
    duration_s: float = 0.0

    def batches(self, count: int, batch: int = 0) -> Iterator[int]:
        """Split ``count`` operations into batches, and stop early after ``duration_s``.

        The clock is read only between batches. By default, a batch has ``BATCH_BYTES`` of payload.
        """
        batch = (batch or max(2, BATCH_BYTES // max(self.size, 1))) if self.duration_s else count
        deadline = time.monotonic() + self.duration_s
        while count > 0:
            yield min(batch, count)
            count -= batch
            if time.monotonic() >= deadline:
                return

    def numbered(self, number: int) -> Job:
        return replace(self, number=number)

    def shares(self, count: int) -> list[int]:
        """Divide ``count`` requests evenly among ``in_flight`` tasks."""
        each, rest = divmod(count, self.in_flight)
        return [each + (index < rest) for index in range(self.in_flight)]

    async def repeat(self, call: Callable[[], Awaitable[object]], count: int, *failures: type[Exception]) -> int:
        """Await ``count`` calls in ``in_flight`` tasks, and return how many did not raise one of ``failures``."""

        async def repeat_share(share: int) -> int:
            succeeded = 0
            for _ in range(share):
                try:
                    await call()
                except failures:
                    continue
                succeeded += 1
            return succeeded

        return sum(await asyncio.gather(*map(repeat_share, self.shares(count))))

    def pipeline(self, send: Callable[[bytes], object], receive: Callable[[], object], count: int) -> int:
        """Make up to ``count`` requests with blocking calls, ``in_flight`` at a time. Return how many were made."""
        payload = bytes(self.size)
        sent = first = min(count, self.in_flight)
        for _ in range(first):
            send(payload)
        for batch in self.batches(count - first):
            for _ in range(batch):
                receive()
                send(payload)
            sent += batch
        for _ in range(first):
            receive()
        return sent

    def towards(self, peer: Values) -> Job:
        """Return a copy of these parameters with the address and server key from ``peer``."""
        return replace(self, address=peer["address"], server_key=peer.get("server_key", ""))


def _wait_until_readable(pipe: IO[Any], timeout_s: float) -> bool:
    """Wait up to ``timeout_s``, and return whether the pipe has data or its writer has closed it."""
    if sys.platform == "win32":
        import _winapi
        import msvcrt

        # Windows can select only sockets, so the pipe is polled.
        deadline = time.monotonic() + timeout_s
        while True:
            try:
                waiting_bytes, _ = _winapi.PeekNamedPipe(msvcrt.get_osfhandle(pipe.fileno()))
            except BrokenPipeError:
                return True
            if waiting_bytes or time.monotonic() >= deadline:
                return waiting_bytes > 0
            time.sleep(PIPE_POLL_S)
    # A large mesh has descriptors above the limit of ``select.select``.
    readable = select.poll()
    readable.register(pipe, select.POLLIN)
    return bool(readable.poll(1000 * max(0.0, timeout_s)))


class Channel:
    """A child process's connection to the benchmark script.

    Reports are sent on standard output, so ``print`` is redirected to standard error.
    """

    def __init__(self) -> None:
        self._out = os.fdopen(os.dup(1), "w", buffering=1)
        os.dup2(2, 1)

    def tell(self, **values: object) -> None:
        """Send a report to the script, as one line of JSON."""
        self._out.write(json.dumps(values) + "\n")

    def wait(self) -> None:
        """Block until the script says to continue. Exit if the script is gone."""
        if not sys.stdin.readline():
            raise SystemExit("the benchmark script that started this side is gone")

    def told_within(self, seconds: float) -> bool:
        """Wait up to ``seconds``, and return whether the script has said to continue."""
        ready = _wait_until_readable(sys.stdin, seconds)
        if ready:
            self.wait()
        return ready

    async def wait_async(self) -> None:
        """Wait until the script says to continue, without blocking the event loop."""
        await asyncio.get_running_loop().run_in_executor(None, self.wait)

    async def next_command(self) -> str:
        """Return the script's next command, or "" when the script ends this process."""
        return await asyncio.get_running_loop().run_in_executor(None, sys.stdin.readline)

    async def until_ended(self) -> None:
        """Wait until the script stops this process."""
        await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)


Role = Callable[[Channel, Job], Coroutine[Any, Any, None] | None]


def play_role(channel: Channel, job: Job) -> None:
    """Run the function that ``job.role`` names. A coroutine function runs on the event loop ``job.loop``.

    Its module is imported only now. That keeps zmesh out of the rivals' processes, where its many objects would slow
    down the start and the garbage collection.
    """
    module, _, name = job.role.rpartition(".")
    role = getattr(
        importlib.import_module(f"harness.{module}" if module.isidentifier() else module or "__main__"), name
    )
    if coroutine := role(channel, job):
        run_on_loop(job.loop, coroutine)


async def done_or_stalled(done: asyncio.Event, progress: Callable[[], int]) -> None:
    """Wait until ``done`` is set, or until ``progress()`` has not changed for ``STALL_S`` seconds.

    While ``progress()`` is 0, the longer timeout ``START_S`` applies, because the other process may still be starting.
    """
    before = -1
    while not done.is_set() and progress() != before:
        before = progress()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(done.wait(), STALL_S if before else START_S)


def wait_until(condition: Callable[[], object], failure: str, poll_s: float) -> None:
    """Block until the condition holds. Raises ``SideFailed`` after ``RUN_S``."""
    deadline = time.monotonic() + RUN_S
    while not condition():
        if time.monotonic() > deadline:
            raise SideFailed(f"{failure} after {RUN_S:g} s")
        time.sleep(poll_s)


def runner_for(name: str) -> asyncio.Runner:
    if name == "uvloop":
        import uvloop

        return asyncio.Runner(loop_factory=uvloop.new_event_loop)
    return asyncio.Runner()


def run_on_loop[T](name: str, main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on the event loop called ``name``."""
    with runner_for(name) as runner:
        return runner.run(main)


# -- the script's side of the pipes ------------------------------------------------------------------------------------

EXIT_S = 10.0  # A side is killed if it has not exited this long after its standard input was closed.
EXIT_POLL_S = 0.005
# On Windows, ``Popen`` ends a process at once for SIGTERM.
KILL_SIGNAL = signal.SIGTERM if IS_WINDOWS else signal.SIGKILL


class _ForkedSide:
    """A forked child process, with the part of the ``subprocess.Popen`` interface that ``Process`` uses.

    ``multiprocessing`` is not used, because each of its children inherits two descriptors for every earlier child, and
    a benchmark counts the descriptors of its nodes.
    """

    def __init__(self, role: Role, job: Job) -> None:
        child_input, stdin = os.pipe()
        stdout, child_output = os.pipe()
        self.stdin = os.fdopen(stdin, "wb", 0)
        self.stdout = os.fdopen(stdout, "rb", 0)
        _script_ends.update((self.stdin, self.stdout))
        self._exit_code: int | None = None
        sys.stdout.flush()
        self.pid = os.fork()
        if self.pid == 0:
            _play_forked(role, job, child_input, child_output)
        os.close(child_input)
        os.close(child_output)

    def poll(self) -> int | None:
        if self._exit_code is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            self._exit_code = os.waitstatus_to_exitcode(status) if pid else None
        return self._exit_code

    def wait(self, timeout: float = math.inf) -> int:
        deadline = time.monotonic() + timeout
        while (exit_code := self.poll()) is None:
            if time.monotonic() > deadline:
                raise subprocess.TimeoutExpired("a forked side", timeout)
            time.sleep(EXIT_POLL_S)
        return exit_code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)


def _play_forked(role: Role, job: Job, child_input: int, child_output: int) -> NoReturn:
    """Run the role and exit, so that the forked child never continues the script's code."""
    try:
        # The fork has inherited the parent's ends of all pipes. Close them, or no child would ever get EOF on stdin.
        for pipe in _script_ends:
            pipe.close()
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        for standard, descriptor in enumerate((child_input, child_output)):
            os.dup2(descriptor, standard)
            os.close(descriptor)
        sys.stdin = os.fdopen(0, closefd=False)
        role(Channel(), job)
        os._exit(0)
    except Exception:  # noqa: BLE001 - the script only learns the exit code
        traceback.print_exc()
    finally:
        os._exit(1)


_forked_roles: list[Role] = []  # empty outside ``forking``
_script_ends: weakref.WeakSet[io.FileIO] = weakref.WeakSet()


@contextlib.contextmanager
def forking(*modules: str, role: Role = play_role) -> Iterator[None]:
    """Within the ``with`` block, start child processes by forking. They run ``role``.

    Forking is much faster than starting a new interpreter. ``modules`` are imported first, so children inherit them.
    Windows cannot fork, so this has no effect there.
    """
    if IS_WINDOWS:
        yield
        return
    for module in modules:
        with contextlib.suppress(ImportError):
            importlib.import_module(module)
    _forked_roles.append(role)
    # Without this, garbage collection in a forked child would write to the shared memory pages, and so copy them.
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()
        _forked_roles.clear()


class Process:
    """The script's handle to a child process. Leaving the ``with`` block closes it."""

    def __init__(self, job: Job, inside: Sequence[str] = ()) -> None:
        """Start the child process. ``inside`` is a command prefix, such as ``ip netns exec NAME``."""
        self.job = job
        self.inside = inside
        self._buffer = b""
        self._child: subprocess.Popen[bytes] | _ForkedSide
        if _forked_roles:
            self._child = _ForkedSide(_forked_roles[-1], job)
        else:
            program = str(Path(__file__).parent) if job.role.count(".") == 1 else sys.argv[0]
            command = [*inside, sys.executable, program, ROLE_FLAG, json.dumps(asdict(job))]
            self._child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        self.pid = self._child.pid
        self._input = cast("IO[bytes]", self._child.stdin)
        self._output = cast("IO[bytes]", self._child.stdout)

    def ask(self, timeout_s: float = START_S) -> dict[str, Any]:
        """Return the child process's next report. Raises ``SideFailed`` if the child process exits or times out."""
        deadline = time.monotonic() + timeout_s
        while b"\n" not in self._buffer:
            if not _wait_until_readable(self._output, deadline - time.monotonic()):
                raise SideFailed(f"{self.job.role} sent no report for {timeout_s:.0f} s")
            chunk = self._output.read(65536)
            if not chunk:
                raise SideFailed(f"{self.job.role} ended early with exit code {self._child.wait()}")
            self._buffer += chunk
        line, _, self._buffer = self._buffer.partition(b"\n")
        values: dict[str, Any] = json.loads(line)
        return values

    def tell(self, command: str = "go") -> None:
        """Send a command to the child process. The default command tells a waiting child to continue."""
        try:
            self._input.write(f"{command}\n".encode())
        except OSError:  # A broken pipe is EINVAL on Windows.
            raise SideFailed(f"{self.job.role} ended early with exit code {self._child.wait()}") from None

    def order(self, command: str = "go", timeout_s: float = RUN_S) -> dict[str, Any]:
        """Send a command, and return the next report."""
        self.tell(command)
        return self.ask(timeout_s)

    def fileno(self) -> int:
        """Return the descriptor that becomes readable with the next report."""
        return self._output.fileno()

    @property
    def is_running(self) -> bool:
        return self._child.poll() is None

    def signal(self, number: int) -> None:
        """Send a signal to the child process, unless it has exited."""
        self._child.send_signal(number)

    def kill(self) -> None:
        """Kill the child process, and wait for it to exit."""
        self.signal(KILL_SIGNAL)
        self._child.wait()

    def close(self) -> None:
        """Close the child's standard input, and kill the child if it does not exit."""
        self._input.close()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._child.wait(EXIT_S)
        self.kill()
        if IS_WINDOWS:
            # In a virtual environment, the child is only a launcher. Its interpreter ends a moment later, and until
            # then the run's files cannot be deleted.
            self._output.read()
        self._output.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None:
            self.kill()
        self.close()


class Group:
    """The child processes of one run. They share a temporary home directory, so their nodes belong to one mesh.

    Each process connects to the most recent one that has reported an address to ``start``. Leaving the ``with`` block
    closes the processes in reverse order. After an error, or with ``ends_by_kill``, they are killed instead.
    """

    def __init__(self, *, ends_by_kill: bool = False, call_timeout_s: float = RUN_S) -> None:
        self._call_timeout_s = call_timeout_s
        self._ends_by_kill = ends_by_kill
        self._directory = TemporaryDirectory(prefix="zmesh-perf-", ignore_cleanup_errors=IS_WINDOWS)
        self.home = Path(self._directory.name)
        self.processes: list[Process] = []
        self.peer: Values = {}

    def launch(self, job: Job, inside: Sequence[str] = ()) -> Process:
        """Start a process without waiting for it. A job may name its own home directory."""
        job = replace(job, home=job.home or str(self.home))
        self.processes.append(Process(job.towards(self.peer) if self.peer else job, inside))
        return self.processes[-1]

    def start(self, job: Job, inside: Sequence[str] = ()) -> Process:
        """Start a process, and wait for its first report."""
        process = self.launch(job, inside)
        report = process.ask()
        if "address" in report:
            self.peer = report
        return process

    def restart(self, number: int, **changes: Any) -> Process:
        """Kill a process if it still runs, and launch it again with its files. ``changes`` apply to its job."""
        old = self.processes[number]
        old.kill()
        old.close()
        self.processes[number] = Process(replace(old.job, **changes), old.inside)
        return self.processes[number]

    def call(self, method: Callable[..., object], *arguments: object, among: Sequence[Process] = ()) -> list[Any]:
        """Call a method concurrently in all processes, or in those of ``among``, and return its results.

        A process reads the JSON line ``[NAME, ARGUMENTS]``, and reports the ``result`` of its own method of that name.
        """
        deadline = time.monotonic() + self._call_timeout_s
        for process in among or self.processes:
            process.tell(json.dumps([method.__name__, arguments]))
        try:
            return [process.ask(deadline - time.monotonic())["result"] for process in among or self.processes]
        except SideFailed as error:
            raise SideFailed(f"'{method.__name__}' has failed: {error}") from None

    def start_all(self, *jobs: Job) -> Process:
        """Start the servers in turn, and then launch the last job, which is their client. Return its process."""
        for job in jobs[:-1]:
            self.start(job)
        return self.launch(jobs[-1])

    def remove(self, process: Process) -> None:
        """Kill a process, and forget it."""
        self.processes.remove(process)
        process.kill()
        process.close()

    def cpu_s(self) -> float:
        return sum(cpu_s(process.pid) for process in self.processes)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        with self._directory, contextlib.ExitStack() as stack:
            for process in self.processes:
                stack.enter_context(process)
                if kind is not None or self._ends_by_kill:
                    # Kill all processes before waiting for any, so that none spends time on detecting the deaths.
                    process.signal(KILL_SIGNAL)


def measure_client(*jobs: Job, metrics: Sequence[str] = (), ends_by_kill: bool = True) -> dict[str, float]:
    """Run servers and their client once. Return the client's report, or only these metrics of it."""
    with Group(ends_by_kill=ends_by_kill) as group:
        report = group.start_all(*jobs).ask(RUN_S)
    return only(report, *metrics or report)
