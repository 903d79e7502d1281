"""Starts the processes of a benchmark, and reports their measurements. All scripts use these terms:

- A *case* is one workload, such as ``one-way/64``.
- A *contender* is a system in one configuration. A *rival* is a system other than zmesh.
- A *run* measures one contender once, and a *round* has one run of every contender.
- A *side* is a child process of a run, such as the sender or the receiver.
- A *role* is the function that a side executes, and a ``Job`` holds its parameters.

The script starts each side by running itself with the hidden option ``--role JOB``, or by forking (see ``forking``).
The script controls the sides over pipes, so the network carries only the measured messages. All local processes share
``time.monotonic_ns``, so a sender's timestamp can be subtracted from a receiver's.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import gc
import importlib.util
import io
import json
import math
import multiprocessing
import os
import select
import signal
import statistics
import subprocess
import sys
import time
import weakref
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from types import TracebackType
from typing import Any, Final, NoReturn, Self, TypeVar, cast

# After this long without a message, the run ends, and the remaining messages count as lost.
STALL_S = 15.0
# This is the timeout for the measured part of a run.
RUN_S = 120.0
# This is the timeout for starting, connecting and warming up. It allows for a busy machine.
START_S = 60.0
BATCH_BYTES = 64 * 1024
BATCH_REQUESTS = 5  # requests that a task sends between two checks of the time limit
ROLE_FLAG = "--role"

Values = Mapping[str, float | str]
T = TypeVar("T")

# These are the transports that a benchmark can use. With UNIX, large payloads may go through shared memory.
UNIX, TCP, TLS, CURVE = "unix", "tcp", "tls", "curve"
ENCRYPTED: Final = (TLS, CURVE)
# These are the transports that zmesh supports. It has no unencrypted TCP.
TRANSPORTS: Final = (UNIX, TLS, CURVE)


class SideFailed(Exception):
    """A child process exited or timed out before it sent the expected report."""


@dataclass(frozen=True, slots=True)
class Job:
    """The parameters of one child process of one run. This class is unrelated to ``zmesh.Job``."""

    role: str
    count: int  # messages or requests that are measured
    # This is the payload size in bytes. Warm-up messages are one byte shorter, so that receivers can recognize them.
    size: int
    warmup: int  # messages or requests before the clock starts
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

    def at_home(self, home: str) -> Job:
        return replace(self, home=home)

    def numbered(self, number: int) -> Job:
        return replace(self, number=number)

    def shares(self, count: int) -> list[int]:
        """Divide ``count`` requests evenly among ``in_flight`` tasks."""
        each, rest = divmod(count, self.in_flight)
        return [each + (index < rest) for index in range(self.in_flight)]

    def towards(self, peer: Values) -> Job:
        """Return a copy of these parameters with the address and server key from ``peer``."""
        return replace(self, address=str(peer["address"]), server_key=str(peer.get("server_key", "")))


class Channel:
    """A child process's connection to the benchmark script.

    Reports are sent on standard output, so ``print`` is redirected to standard error.
    """

    def __init__(self) -> None:
        self._out = os.fdopen(os.dup(1), "w", buffering=1)
        os.dup2(2, 1)

    def tell(self, **values: float | str) -> None:
        """Send a report to the script, as one line of JSON."""
        self._out.write(json.dumps(values) + "\n")

    def wait(self) -> None:
        """Block until the script says to continue. Exit if the script is gone."""
        if not sys.stdin.readline():
            raise SystemExit("the benchmark script that started this side is gone")

    def told_within(self, seconds: float) -> bool:
        """Wait up to ``seconds``, and return whether the script has said to continue."""
        ready = bool(select.select([sys.stdin], [], [], seconds)[0])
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
        """Wait until the script stops this process. Exiting earlier could leave received messages unacknowledged."""
        await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)


Role = Callable[[Channel, Job], None]


class _ForkedSide:
    """A forked child process, with the part of the ``subprocess.Popen`` interface that ``Process`` uses."""

    def __init__(self, role: Role, job: Job) -> None:
        child_input, stdin = os.pipe()
        stdout, child_output = os.pipe()
        self.stdin = os.fdopen(stdin, "wb", 0)
        self.stdout = os.fdopen(stdout, "rb", 0)
        _script_ends.update((self.stdin, self.stdout))

        def play() -> None:
            # The fork has inherited the parent's ends of all pipes. Close them, or no child would ever get EOF on
            # stdin.
            for pipe in _script_ends:
                pipe.close()
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            sys.stdin = os.fdopen(child_input)
            os.dup2(child_output, 1)
            role(Channel(), job)

        self._process = multiprocessing.get_context("fork").Process(target=play, name=job.role)
        self._process.start()
        self.pid = cast("int", self._process.pid)
        os.close(child_input)
        os.close(child_output)

    def poll(self) -> int | None:
        return self._process.exitcode

    def wait(self, timeout: float | None = None) -> int:
        self._process.join(timeout)
        if self._process.exitcode is None:
            raise subprocess.TimeoutExpired(self._process.name, timeout or 0)
        return self._process.exitcode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self._process.kill()


_forked_roles: dict[str, Role] = {}
_script_ends: weakref.WeakSet[io.FileIO] = weakref.WeakSet()


@contextlib.contextmanager
def forking(roles: Mapping[str, Role], modules: Iterable[str]) -> Iterator[None]:
    """Within the ``with`` block, start the child processes for ``roles`` by forking.

    Forking is much faster than starting a new interpreter. ``modules`` are imported first, so children inherit them.
    """
    for module in modules:
        with contextlib.suppress(ImportError):
            importlib.import_module(module)
    _forked_roles.update(roles)
    # Without this, garbage collection in a forked child would write to the shared memory pages, and so copy them.
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()
        _forked_roles.clear()


class Process:
    """The script's handle to a child process.

    Leaving the ``with`` block closes the child's standard input, and kills the child if it does not exit.
    """

    def __init__(self, job: Job, inside: Sequence[str] = ()) -> None:
        """Start the child process. ``inside`` is a command prefix, such as ``ip netns exec NAME``."""
        self._role = job.role
        self._buffer = b""
        self._child: subprocess.Popen[bytes] | _ForkedSide
        if job.role in _forked_roles:
            self._child = _ForkedSide(_forked_roles[job.role], job)
            return
        self._child = subprocess.Popen(
            [*inside, sys.executable, sys.argv[0], ROLE_FLAG, json.dumps(asdict(job))],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
        )

    def ask(self, timeout_s: float = START_S) -> dict[str, Any]:
        """Return the child process's next report. Raises ``SideFailed`` if the child process exits or times out."""
        output = self._child.stdout
        assert output is not None
        deadline = time.monotonic() + timeout_s
        while b"\n" not in self._buffer:
            if not select.select([output], [], [], max(0.0, deadline - time.monotonic()))[0]:
                raise SideFailed(f"{self._role} sent no report for {timeout_s:.0f} s")
            chunk = output.read(65536)
            if not chunk:
                raise SideFailed(f"{self._role} ended early with exit code {self._child.wait()}")
            self._buffer += chunk
        line, _, self._buffer = self._buffer.partition(b"\n")
        values: dict[str, Any] = json.loads(line)
        return values

    def tell(self, command: str = "go") -> None:
        """Send a command to the child process. The default command tells a waiting child to continue."""
        assert self._child.stdin is not None
        try:
            self._child.stdin.write(f"{command}\n".encode())
        except BrokenPipeError:
            raise SideFailed(f"{self._role} ended early with exit code {self._child.wait()}") from None

    @property
    def pid(self) -> int:
        return self._child.pid

    @property
    def is_running(self) -> bool:
        return self._child.poll() is None

    def signal(self, number: int) -> None:
        """Send a signal to the child process, unless it has exited."""
        self._child.send_signal(number)

    def kill(self) -> None:
        """Kill the child process, and wait for it to exit."""
        self._child.kill()
        self._child.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._child.stdin is not None
        assert self._child.stdout is not None
        self._child.stdin.close()
        try:
            self._child.wait(timeout=10 if error is None else 0)
        except subprocess.TimeoutExpired:
            self._child.kill()
            self._child.wait()
        self._child.stdout.close()


class Stopwatch:
    """Measures this process's wall time and CPU time since the stopwatch was created."""

    def __init__(self) -> None:
        self.started_ns = time.monotonic_ns()
        self._cpu_started_ns = time.process_time_ns()
        self._thread_started_ns = time.thread_time_ns()

    def values(self) -> dict[str, float]:
        """Return the CPU usage so far. A ``cpu_percent`` of 100 means one fully busy core."""
        cpu_ns = time.process_time_ns() - self._cpu_started_ns
        thread_cpu_ns = time.thread_time_ns() - self._thread_started_ns
        percent = 100.0 * cpu_ns / (time.monotonic_ns() - self.started_ns)
        return {"cpu_percent": percent, "cpu_ns": cpu_ns, "thread_cpu_ns": thread_cpu_ns}


def run_script(main: Callable[[list[str]], int]) -> NoReturn:
    """Run a script's ``main`` and exit. If a child process fails, exit with a one-line error instead of a traceback."""
    try:
        sys.exit(main(sys.argv[1:]))
    except SideFailed as error:
        sys.exit(f"{sys.argv[0]}: {error}")
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)


def play_role(argv: list[str], roles: Mapping[str, Role]) -> bool:
    """If this is a child process, started with ``--role``, run its function from ``roles`` and return True."""
    if argv[:1] != [ROLE_FLAG]:
        return False
    job = Job(**json.loads(argv[1]))
    roles[job.role](Channel(), job)
    return True


async def done_or_stalled(done: asyncio.Event, progress: Callable[[], int]) -> None:
    """Wait until ``done`` is set, or until ``progress()`` has not changed for ``STALL_S`` seconds.

    While ``progress()`` is 0, the longer timeout ``START_S`` applies, because the other process may still be starting.
    """
    before = -1
    while not done.is_set() and progress() != before:
        before = progress()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(done.wait(), STALL_S if before else START_S)


def latency_values(samples_ns: list[int]) -> dict[str, float]:
    """Return the 50th, 99th and 99.9th percentile of the samples, in microseconds."""
    ordered = sorted(samples_ns)
    last = len(ordered) - 1
    return {
        f"{name}_us": ordered[min(last, int(len(ordered) * share))] / 1000
        for name, share in (("p50", 0.50), ("p99", 0.99), ("p999", 0.999))
    }


def loop_names(choice: str | None) -> list[str]:
    """Return the event loops that ``--loop`` selects. The default is uvloop, if it is installed."""
    installed = importlib.util.find_spec("uvloop") is not None
    if choice == "both":
        return ["uvloop", "asyncio"] if installed else ["asyncio"]
    return [choice or ("uvloop" if installed else "asyncio")]


def runner_for(name: str) -> asyncio.Runner:
    if name == "uvloop":
        import uvloop

        return asyncio.Runner(loop_factory=uvloop.new_event_loop)
    return asyncio.Runner()


def run_on_loop(name: str, main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on the event loop called ``name``."""
    with runner_for(name) as runner:
        return runner.run(main)


# -- results, as a table and as JSON -----------------------------------------------------------------------------------

# A benchmark runs in rounds, and each round measures every system once. The machine's speed varies over time, so
# systems are compared only within a round. The table shows the median of the per-round ratios.

OURS = "zmesh"
UNITS = {
    "messages_per_second": "1/s",
    "messages_per_second_receiver": "1/s",
    "requests_per_second": "1/s",
    "megabytes_per_second": "MB/s",
    "lost": "messages",
    "cpu_percent_sender": "%",
    "cpu_percent_receiver": "%",
    "p50_us": "us",
    "p99_us": "us",
    "p999_us": "us",
    "fdatasync_p50_us": "us",
    "p50_in_fdatasyncs": "x",
    "p99_in_fdatasyncs": "x",
    "p50_s": "s",
    "p99_s": "s",
    "max_s": "s",
    "agreed_s": "s",
    "told_s": "s",
    "started_s": "s",
    "answered_s": "s",
    "cpu_ms_per_node": "ms",
    "of_the_loop_ms": "ms",
    "of_libzmq_ms": "ms",
    "cpu_ms_per_second_per_node": "ms/s",
    "pss_mb_per_node": "MB",
    "connections_per_node": "",
    "descriptors_of_the_hub": "",
    "descriptors_of_a_robot": "",
    "descriptors_mean": "",
    "telemetry_s": "s",
    "commands_s": "s",
    "counter_s": "s",
    "watch_s": "s",
    "lock_s": "s",
    "quorum_s": "s",
    "removed_by_s": "s",
    "cpu_s": "s",
    "cpu_us_per_message": "us",
    "events_per_cpu_second": "1/s",
    "bytes_per_second_per_node": "B/s",
    "with_tcp_ip_bytes_per_second_per_node": "B/s",
    "frames_per_second_per_node": "1/s",
    "traffic_over_steady": "x",
    "busiest_over_steady": "x",
    "node_hours": "h",
    "false_deaths": "nodes",
    "false_deaths_of_healthy": "nodes",
    "false_deaths_per_1000_node_hours": "1/1000h",
    "bound95_per_1000_node_hours": "1/1000h",
    "bad_removed": "nodes",
    "healthy_removed": "nodes",
    "views": "views",
    "distinct_sizes": "sizes",
    "megabytes_per_node": "MB",
    "seeds_per_cpu_second": "1/s",
    "delivered_percent": "%",
    "extra_copies_per_node": "",
    "extra_copies_per_node_growing": "",
    "hops_max": "hops",
    "hops_p99": "hops",
    "hops_mean": "hops",
    "to_the_last_p50_s": "s",
    "to_the_last_max_s": "s",
    "frame_bytes_per_node": "B",
    "announcement_bytes_per_node": "B",
    "announcements_per_node": "",
    "survivors": "nodes",
    "whole_again_s": "s",
    "late_messages": "messages",
    "cpu_s_per_simulated_minute": "s",
    "cpu_us_per_request": "us",
    "times_the_writes": "x",
    "cpu_us_sender": "us",
    "cpu_us_receiver": "us",
    "times_by_id": "x",
    "times_a_function": "x",
    "times_the_other": "x",
    "idle_cpu_ratio": "x",
    "times_the_best": "x",
    "took_s": "s",
    "pictures_per_second": "1/s",
    "longest_publish_ms": "ms",
    "fast_got_percent": "%",
    "fast_oldest_ms": "ms",
    "slow_oldest_ms": "ms",
    "kills": "",
    "jobs_per_second": "1/s",
    "stored_p50_us": "us",
    "cpu_us_per_step": "us",
    "cpu_us_per_job": "us",
    "kilobytes_per_job": "KB",
    "failed_claims_per_job": "",
    "copies_per_link": "",
    "dispatcher_megabytes": "MB",
    "store_megabytes": "MB",
    "worker_megabytes": "MB",
    "peak_growth_megabytes": "MB",
    "peak_growth_at_a_tenth_megabytes": "MB",
    "kib_exchanged": "KiB",
    "synchronised_s": "s",
    "since_it_goes_on_s": "s",
    "bytes_per_key": "B",
    "megabytes_grown": "MB",
}
RATIO_METRICS = ("jobs_per_second", "messages_per_second", "requests_per_second", "p50_us", "p99_us", "cpu_us_per_job")

Measured = Mapping[str, float]


@dataclass(frozen=True, slots=True)
class Row:
    """One metric of one contender: its median, minimum and maximum over all runs."""

    system: str
    variant: str
    case: str
    metric: str
    value: float
    unit: str
    minimum: float
    maximum: float
    runs: int


@dataclass(frozen=True, slots=True)
class Contender:
    """A system to benchmark, in one configuration. Calling ``measure`` starts its processes and measures it once."""

    system: str
    variant: str
    measure: Callable[[], Measured] = field(compare=False)
    loop: str = ""  # the name of the event loop, or "" for none
    transport: str = ""  # may be empty if all contenders use the same transport
    # If this is true, the contender appears only with ``--details`` or ``--json``.
    is_detail: bool = False

    def is_rival_of(self, ours: Contender) -> bool:
        """Return whether this contender is a fair baseline for the zmesh configuration ``ours``.

        The baseline must use the same event loop, or none. Both contenders must be encrypted, or both unencrypted.
        """
        is_alike = (self.transport in ENCRYPTED) == (ours.transport in ENCRYPTED)
        return self.system != OURS and self.loop in ("", ours.loop) and is_alike


@dataclass(frozen=True, slots=True)
class Goal:
    """A lower or upper bound for one of zmesh's results, or for its ratio to a baseline."""

    case: str
    metric: str
    # The goal compares zmesh with the baselines whose ``Contender.variant`` starts with this string. With an empty
    # string, the goal applies to zmesh's own result instead of a ratio.
    against: str
    at_least: float | None = None
    at_most: float | None = None
    # The goal applies only to the zmesh configurations whose ``Contender.variant`` starts with this string.
    ours: str = ""

    def judge(self, row: Row) -> str:
        """Describe the goal and whether the row's median meets it. Return "" if the goal does not apply to the row."""
        ours, _, against = row.variant.partition(" / ")
        metric = f"{self.metric}_ratio" if self.against else self.metric
        is_other = row.system != OURS if not self.against else not against.startswith(self.against)
        if (row.case, row.metric) != (self.case, metric) or is_other or not ours.startswith(self.ours):
            return ""
        if self.at_least is not None:
            return f"goal >= {self.at_least:g}: {'met' if row.value >= self.at_least else 'MISSED'}"
        met = self.at_most is not None and row.value <= self.at_most
        return f"goal <= {self.at_most:g}: {'met' if met else 'MISSED'}"


class Results:
    """Collects a benchmark's measurements, and reports them as tables or JSON."""

    def __init__(self, goals: Sequence[Goal], options: argparse.Namespace) -> None:
        self._goals = goals
        self._options = options
        self._offered: dict[str, None] = {}
        self._runs: dict[str, dict[Contender, list[Measured]]] = {}

    def wants(self, case: str) -> bool:
        """Return whether ``--case`` selects ``case``. The name is saved, so that ``finish`` can list valid cases."""
        self._offered[case] = None
        return is_selected(case, self._options.case)

    def finish(self) -> int:
        """Write the ``--json`` file if requested, and return the exit code."""
        if self._runs and self._options.json:
            rows = [asdict(row) for case in self._runs for row in (*self.figure_rows(case), *self.ratio_rows(case))]
            self._options.json.write_text(json.dumps(rows, indent=1) + "\n", encoding="utf-8")
        for suffix in self._options.case or [""]:
            if not any(case.endswith(suffix) for case in self._runs):
                print(f"no case ends in {suffix!r}; there are: {', '.join(self._offered)}", file=sys.stderr)
                return 2
        return 0

    def start_run(self, case: str, contender: Contender) -> None:
        """Called before each run, for subclasses that show progress."""

    def add(self, case: str, contender: Contender, measured: Measured) -> None:
        """Record the measurements of one run. Add runs in order, because ratios compare runs with the same index."""
        self._runs.setdefault(case, {}).setdefault(contender, []).append(measured)

    def figure_rows(self, case: str) -> Iterator[Row]:
        """Yield a row for each contender and metric of a case."""
        for contender, runs in self._runs[case].items():
            for metric in runs[0]:
                values = [run[metric] for run in runs]
                yield _row(contender.system, contender.variant, case, metric, values, UNITS[metric])

    def ratio_rows(self, case: str) -> Iterator[Row]:
        """Yield rows that divide zmesh's results by those of each comparable system, run by run."""
        measured = self._runs[case]
        for ours in (contender for contender in measured if contender.system == OURS):
            for rival in (contender for contender in measured if contender.is_rival_of(ours)):
                for metric in RATIO_METRICS:
                    pairs = zip(measured[ours], measured[rival], strict=True)
                    if metric in measured[ours][0]:
                        ratios = [mine[metric] / theirs[metric] for mine, theirs in pairs]
                        variant = f"{ours.variant} / {rival.variant}"
                        yield _row(f"{OURS}/{rival.system}", variant, case, f"{metric}_ratio", ratios, "x")

    def print_case(self, case: str) -> None:
        """Print a case's table, followed by its ratios and goals."""
        print(f"\n{case}: median [minimum - maximum] of {self._run_count(case)} runs")
        lines = [["system", "variant", *next(iter(self._runs[case].values()))[0]]]
        for contender in self._runs[case]:
            rows = [row for row in self.figure_rows(case) if row.variant == contender.variant]
            lines.append([contender.system, contender.variant, *(_cell(row) for row in rows)])
        _print_columns(lines)
        for row in (*self.figure_rows(case), *self.ratio_rows(case)):
            verdict = next(filter(None, (goal.judge(row) for goal in self._goals)), "")
            # List only goals and ratios, because the table already shows the other results.
            if verdict or "/" in row.system:
                print(f"  {row.metric:26} {row.variant:60} {_cell(row):>22}  {verdict}")

    def _run_count(self, case: str) -> int:
        return min(len(runs) for runs in self._runs[case].values())


def is_selected(case: str, suffixes: Sequence[str]) -> bool:
    """Return whether the values of ``--case`` select a case. Without that option, all cases are selected."""
    return not suffixes or case.endswith(tuple(suffixes))


def at_least(least: int) -> Callable[[str], int]:
    """Return an argparse type for integers of at least ``least``."""

    def whole_number(text: str) -> int:
        if int(text) < least:
            raise argparse.ArgumentTypeError(f"{text} is below {least}")
        return int(text)

    return whole_number


def above_zero(text: str) -> float:
    """Parse an argument that must be a finite, positive number."""
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError(f"{text} is not a number above 0")
    return float(text)


def file_to_write(text: str) -> Path:
    """Parse an output path and create its directory now, so that a bad path fails before the measurement."""
    path = Path(text)
    try:
        path.parent.mkdir(exist_ok=True)
    except OSError as error:
        raise argparse.ArgumentTypeError(f"its directory cannot be made: {error}") from None
    return path


def script_parser(description: str) -> argparse.ArgumentParser:
    """Return a parser whose ``--help`` shows a script's docstring with its line breaks."""
    text = description.replace("``", "`")
    return argparse.ArgumentParser(description=text, formatter_class=argparse.RawDescriptionHelpFormatter)


def benchmark_parser(description: str, least_runs: int = 1, runs: int = 3) -> argparse.ArgumentParser:
    """Return a parser with the options that most benchmarks share."""
    parser = script_parser(description)
    parser.add_argument(
        "--case", action="append", default=[], help="run only the cases whose name ends in this; may be repeated"
    )
    parser.add_argument(
        "--runs", "--rounds", type=at_least(least_runs), default=runs, help=f"runs per result (default: {runs})"
    )
    parser.add_argument(
        "--scale", type=above_zero, default=1.0, help="length of a run: 0.1 is ten times shorter (default: 1)"
    )
    parser.add_argument("--loop", choices=["uvloop", "asyncio", "both"], help="default: uvloop where installed")
    parser.add_argument("--json", type=file_to_write, metavar="FILE", help="write the rows to FILE")
    return parser


def run_interleaved(results: Results, case: str, contenders: Sequence[Contender], runs: int) -> None:
    """Measure each contender ``runs`` times, and print the results. The order of the contenders rotates each round."""
    for number in range(runs):
        first = number % len(contenders)
        measured = {}
        for contender in (*contenders[first:], *contenders[:first]):
            results.start_run(case, contender)
            measured[contender] = contender.measure()
        for contender in contenders:
            results.add(case, contender, measured[contender])
    results.print_case(case)


def _row(system: str, variant: str, case: str, metric: str, values: Sequence[float], unit: str) -> Row:
    median = statistics.median(values)
    return Row(system, variant, case, metric, median, unit, min(values), max(values), len(values))


def _cell(row: Row) -> str:
    if row.minimum == row.maximum == 0:
        return "0"
    return f"{format_number(row.value)} [{format_number(row.minimum)} - {format_number(row.maximum)}]"


def format_number(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.1f}" if abs(value) >= 10 else f"{value:.2f}"


def _print_columns(lines: Iterable[list[str]]) -> None:
    table = list(lines)
    widths = [max(len(cell) for cell in column) for column in zip(*table, strict=True)]
    for line in table:
        left = [cell.ljust(width) for cell, width in zip(line[:2], widths, strict=False)]
        right = [cell.rjust(width) for cell, width in zip(line[2:], widths[2:], strict=True)]
        print("  " + "  ".join(left + right))
