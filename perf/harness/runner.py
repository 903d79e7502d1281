"""Runs the two sides of a benchmark as two processes, and reports what they measured.

A script starts itself again for each side, with the hidden arguments ``--role JOB``, or forks (see ``forking``). A side
and the script exchange lines of JSON over pipes, so the network carries nothing but the messages measured.
Clocks: ``time.monotonic_ns`` is one clock for all processes of a machine, so a time taken at the sender can be
subtracted from one taken at the receiver.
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

STALL_S = 15.0  # no message for this long: the rest is counted as lost and the run ends
RUN_S = 120.0  # a side has this long for what is measured
START_S = 60.0  # a side has this long to start, connect and warm up; machines under test are often busy
BATCH_BYTES = 64 * 1024
BATCH_REQUESTS = 5  # per task
ROLE_FLAG = "--role"

Values = Mapping[str, float | str]
T = TypeVar("T")

# The ways that the bytes of a run can take, all within this machine. UNIX includes shared memory.
UNIX, TCP, TLS, CURVE = "unix", "tcp", "tls", "curve"
ENCRYPTED: Final = (TLS, CURVE)
WAYS: Final = (UNIX, TLS, CURVE)  # those of zmesh, which has no TCP without encryption


class SideFailed(Exception):
    """A side of a benchmark ended or fell silent before it had said what it was asked."""


@dataclass(frozen=True, slots=True)
class Job:
    """What one side of one run is told to do."""

    role: str
    count: int  # messages or requests that are measured
    size: int  # payload bytes; warm-up messages are one byte shorter, which is how a receiver tells them apart
    warmup: int  # messages or requests before the clock starts
    in_flight: int = 1  # requests open at a time
    subscribers: int = 0
    rules: int = 0  # of the mesh's policy; 0: there is none
    number: int = 0  # which of the subscribers
    pattern: str = ""
    way: str = UNIX
    loop: str = ""  # "uvloop", "asyncio", or "" for a side without an event loop
    home: str = ""  # directory of keys that both zmesh sides share
    listen: str = "tcp://127.0.0.1:0"
    address: str = ""  # where the other side listens
    server_key: str = ""
    duration_s: float = 0.0  # the sender stops after this long, even before ``count``; 0 for no limit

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
        """The same job with the directory of keys that both sides share."""
        return replace(self, home=home)

    def numbered(self, number: int) -> Job:
        """The same job for one of several alike sides."""
        return replace(self, number=number)

    def shares(self, count: int) -> list[int]:
        """``count`` requests dealt out to ``in_flight`` tasks."""
        each, rest = divmod(count, self.in_flight)
        return [each + (index < rest) for index in range(self.in_flight)]

    def towards(self, peer: Values) -> Job:
        """The same job for the side that connects to what ``peer`` announced."""
        return replace(self, address=str(peer["address"]), server_key=str(peer.get("server_key", "")))


class Channel:
    """A side's line to the script that started it. What the side prints goes to standard error: only JSON goes here."""

    def __init__(self) -> None:
        self._out = os.fdopen(os.dup(1), "w", buffering=1)
        os.dup2(2, 1)

    def tell(self, **values: float | str) -> None:
        """Send one line to the script."""
        self._out.write(json.dumps(values) + "\n")

    def wait(self) -> None:
        """Block until the script says to go on. Ends the process if the script is gone."""
        if not sys.stdin.readline():
            raise SystemExit("the benchmark script that started this side is gone")

    def told_within(self, seconds: float) -> bool:
        """Whether the script says to go on within ``seconds``; takes the line if so."""
        ready = bool(select.select([sys.stdin], [], [], seconds)[0])
        if ready:
            self.wait()
        return ready

    async def wait_async(self) -> None:
        """``wait`` without holding up the event loop."""
        await asyncio.get_running_loop().run_in_executor(None, self.wait)

    async def order_async(self) -> str:
        """The next line that the script tells this side; "" when the script ends it."""
        return await asyncio.get_running_loop().run_in_executor(None, sys.stdin.readline)

    async def until_ended(self) -> None:
        """Stay until the script ends this side: the others may still wait for its acknowledgements."""
        await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)


Role = Callable[[Channel, Job], None]


class _ForkedSide:
    """A side in a forked copy of the script, with the part of ``subprocess.Popen`` that ``Process`` uses."""

    def __init__(self, role: Role, job: Job) -> None:
        child_input, stdin = os.pipe()
        stdout, child_output = os.pipe()
        self.stdin = os.fdopen(stdin, "wb", 0)
        self.stdout = os.fdopen(stdout, "rb", 0)
        _script_ends.update((self.stdin, self.stdout))

        def play() -> None:
            # A side sees the end of its input only if the script has the last copy of the pipe.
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
    """Import ``modules`` once, and fork the sides with these roles. Starting Python takes longer than a short run."""
    for module in modules:
        with contextlib.suppress(ImportError):
            importlib.import_module(module)
    _forked_roles.update(roles)
    # Otherwise, the first garbage collection of each side would copy the script's whole heap.
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()
        _forked_roles.clear()


class Process:
    """The script's end of one side. A context manager: on leaving, the side is told to end, then made to."""

    def __init__(self, job: Job, inside: Sequence[str] = ()) -> None:
        """``inside`` is what the command line begins with, where the side is to run elsewhere."""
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
        """The next line the side says. Raises ``SideFailed`` if it ends, or says nothing in time."""
        output = self._child.stdout
        assert output is not None
        deadline = time.monotonic() + timeout_s
        while b"\n" not in self._buffer:
            if not select.select([output], [], [], max(0.0, deadline - time.monotonic()))[0]:
                raise SideFailed(f"{self._role} said nothing for {timeout_s:.0f} s")
            chunk = output.read(65536)
            if not chunk:
                raise SideFailed(f"{self._role} ended early with exit code {self._child.wait()}")
            self._buffer += chunk
        line, _, self._buffer = self._buffer.partition(b"\n")
        values: dict[str, Any] = json.loads(line)
        return values

    def tell(self, order: str = "go") -> None:
        """Let a side that waits go on."""
        assert self._child.stdin is not None
        try:
            self._child.stdin.write(f"{order}\n".encode())
        except BrokenPipeError:
            raise SideFailed(f"{self._role} ended early with exit code {self._child.wait()}") from None

    @property
    def pid(self) -> int:
        """Its process."""
        return self._child.pid

    @property
    def is_running(self) -> bool:
        """Whether it has not ended."""
        return self._child.poll() is None

    def signal(self, number: int) -> None:
        """Send it a signal; one that has ended is left alone."""
        self._child.send_signal(number)

    def kill(self) -> None:
        """End the side at once, whatever it is doing."""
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
    """Wall time and CPU time of this process from construction on."""

    def __init__(self) -> None:
        self.started_ns = time.monotonic_ns()
        self._cpu_started_ns = time.process_time_ns()
        self._thread_started_ns = time.thread_time_ns()

    def values(self) -> dict[str, float]:
        """CPU time so far: as a percentage of one core, of all threads, and of the calling thread."""
        cpu_ns = time.process_time_ns() - self._cpu_started_ns
        thread_cpu_ns = time.thread_time_ns() - self._thread_started_ns
        percent = 100.0 * cpu_ns / (time.monotonic_ns() - self.started_ns)
        return {"cpu_percent": percent, "cpu_ns": cpu_ns, "thread_cpu_ns": thread_cpu_ns}


def run_script(main: Callable[[list[str]], int]) -> NoReturn:
    """Run a benchmark script and end the process. A side that failed has printed why, so here a sentence is enough."""
    try:
        sys.exit(main(sys.argv[1:]))
    except SideFailed as error:
        sys.exit(f"{sys.argv[0]}: {error}")
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)


def play_role(argv: list[str], roles: Mapping[str, Role]) -> bool:
    """Play a side and return True when ``argv`` is that of a side; return False in the script itself."""
    if argv[:1] != [ROLE_FLAG]:
        return False
    job = Job(**json.loads(argv[1]))
    roles[job.role](Channel(), job)
    return True


async def done_or_stalled(done: asyncio.Event, progress: Callable[[], int]) -> None:
    """Wait until ``done`` is set, or until ``progress`` has stood still for ``STALL_S``.

    While it is 0, the other side may still be starting.
    """
    before = -1
    while not done.is_set() and progress() != before:
        before = progress()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(done.wait(), STALL_S if before else START_S)


def latency_values(samples_ns: list[int]) -> dict[str, float]:
    """The percentiles of some round trips, in microseconds."""
    ordered = sorted(samples_ns)
    last = len(ordered) - 1
    return {
        f"{name}_us": ordered[min(last, int(len(ordered) * share))] / 1000
        for name, share in (("p50", 0.50), ("p99", 0.99), ("p999", 0.999))
    }


def loop_names(choice: str | None) -> list[str]:
    """The event loops to measure for ``--loop``: its own name, both, or uvloop where it is installed."""
    installed = importlib.util.find_spec("uvloop") is not None
    if choice == "both":
        return ["uvloop", "asyncio"] if installed else ["asyncio"]
    return [choice or ("uvloop" if installed else "asyncio")]


def runner_for(name: str) -> asyncio.Runner:
    """A runner with the event loop called ``name``."""
    if name == "uvloop":
        import uvloop

        return asyncio.Runner(loop_factory=uvloop.new_event_loop)
    return asyncio.Runner()


def run_on_loop(name: str, main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on the event loop called ``name``."""
    with runner_for(name) as runner:
        return runner.run(main)


# -- results: a table for people, rows of JSON for programs ------------------------------------------------------------

# On a shared machine only the ratio of two figures taken one after the other means much. So each run gives ratios
# between neighbours, and the table shows their median beside the medians of the figures themselves.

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
    """One figure: the median of the runs, and the least and greatest of them."""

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
    """A system in one case. ``measure`` makes one run from start to end, processes and all."""

    system: str
    variant: str
    measure: Callable[[], Measured] = field(compare=False)
    loop: str = ""  # the event loop in the variant, "" for none
    way: str = ""  # of its bytes; "" where all contenders of the case take the same
    is_detail: bool = False  # a baseline that the short table of ``Summary`` leaves out

    def is_rival_of(self, ours: Contender) -> bool:
        """Whether ``ours`` is to be divided by this one: a baseline on the same loop, or on none.

        Both encrypt, or neither does: no ratio compares a run that pays for a cipher with one that does not.
        """
        is_alike = (self.way in ENCRYPTED) == (ours.way in ENCRYPTED)
        return self.system != OURS and self.loop in ("", ours.loop) and is_alike


@dataclass(frozen=True, slots=True)
class Goal:
    """What a ratio shall reach, or a figure of zmesh's: at least ``at_least``, or at most ``at_most``."""

    case: str
    metric: str
    against: str  # how the baseline's variant begins; "" for zmesh's figure itself
    at_least: float | None = None
    at_most: float | None = None
    ours: str = ""  # how the variant of zmesh begins that it is about; "" for all

    def judge(self, row: Row) -> str:
        """The goal and whether the row's median meets it, in words; "" if the row is not what the goal is about."""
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
    """Every run of every contender in every case, in the order measured."""

    def __init__(self, goals: Sequence[Goal], options: argparse.Namespace) -> None:
        self._goals = goals
        self._options = options
        self._offered: dict[str, None] = {}
        self._runs: dict[str, dict[Contender, list[Measured]]] = {}

    def wants(self, case: str) -> bool:
        """Whether ``--case`` asks for this one."""
        self._offered[case] = None
        return case.endswith(self._options.case)

    def finish(self) -> int:
        """Write what ``--json`` asks for, and return the exit code."""
        if not self._runs:
            print(f"no case ends in {self._options.case!r}; there are: {', '.join(self._offered)}", file=sys.stderr)
            return 2
        if self._options.json:
            rows = [asdict(row) for case in self._runs for row in (*self.figure_rows(case), *self.ratio_rows(case))]
            self._options.json.write_text(json.dumps(rows, indent=1) + "\n", encoding="utf-8")
        return 0

    def start_run(self, case: str, contender: Contender) -> None:
        """Called before each run, for subclasses that show progress."""

    def add(self, case: str, contender: Contender, measured: Measured) -> None:
        """Record one run. The n-th run of one contender pairs with the n-th of another."""
        self._runs.setdefault(case, {}).setdefault(contender, []).append(measured)

    def figure_rows(self, case: str) -> Iterator[Row]:
        """The figures of a case as measured."""
        for contender, runs in self._runs[case].items():
            for metric in runs[0]:
                values = [run[metric] for run in runs]
                yield _row(contender.system, contender.variant, case, metric, values, UNITS[metric])

    def ratio_rows(self, case: str) -> Iterator[Row]:
        """zmesh divided by each baseline it compares with, run by run."""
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
        """Show one case to people."""
        print(f"\n{case}: median [minimum - maximum] of {self._run_count(case)} runs")
        lines = [["system", "variant", *next(iter(self._runs[case].values()))[0]]]
        for contender in self._runs[case]:
            rows = [row for row in self.figure_rows(case) if row.variant == contender.variant]
            lines.append([contender.system, contender.variant, *(_cell(row) for row in rows)])
        _print_columns(lines)
        for row in (*self.figure_rows(case), *self.ratio_rows(case)):
            verdict = next(filter(None, (goal.judge(row) for goal in self._goals)), "")
            if verdict or "/" in row.system:  # the other figures are in the table
                print(f"  {row.metric:26} {row.variant:60} {_cell(row):>22}  {verdict}")

    def _run_count(self, case: str) -> int:
        return min(len(runs) for runs in self._runs[case].values())


def at_least(least: int) -> Callable[[str], int]:
    """For argparse: a whole number that is not below ``least``."""

    def whole_number(text: str) -> int:
        if int(text) < least:
            raise argparse.ArgumentTypeError(f"{text} is below {least}")
        return int(text)

    return whole_number


def above_zero(text: str) -> float:
    """For argparse: a number above 0."""
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError(f"{text} is not a number above 0")
    return float(text)


def file_to_write(text: str) -> Path:
    """For argparse: a file whose directory is there, or is made now, so that nothing is measured in vain."""
    path = Path(text)
    try:
        path.parent.mkdir(exist_ok=True)
    except OSError as error:
        raise argparse.ArgumentTypeError(f"its directory cannot be made: {error}") from None
    return path


def benchmark_parser(description: str, least_runs: int = 1, runs: int = 3) -> argparse.ArgumentParser:
    """The options that all benchmarks have."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--case", default="", help="run only the cases whose name ends in this")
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
    """Measure every contender once, then every one again, and so on; each round starts with another of them."""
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
