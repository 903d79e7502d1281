"""Measures time, CPU time, memory and traffic. Figures of other processes come from Linux's /proc."""

from __future__ import annotations

import cProfile
import io
import pstats
import re
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import NamedTuple


class Stopwatch:
    """Measures this process's wall time and CPU time since the stopwatch was created."""

    def __init__(self) -> None:
        self.started_ns = time.monotonic_ns()
        self._cpu_started_ns = time.process_time_ns()
        self._thread_started_ns = time.thread_time_ns()

    @property
    def elapsed_s(self) -> float:
        return (time.monotonic_ns() - self.started_ns) / 1e9

    def values(self) -> dict[str, float]:
        """Return the start time, and the CPU usage so far. A ``cpu_percent`` of 100 means one fully busy core."""
        cpu_ns = time.process_time_ns() - self._cpu_started_ns
        thread_cpu_ns = time.thread_time_ns() - self._thread_started_ns
        percent = 100.0 * cpu_ns / (time.monotonic_ns() - self.started_ns)
        return {"first_ns": self.started_ns, "cpu_percent": percent, "cpu_ns": cpu_ns, "thread_cpu_ns": thread_cpu_ns}

    def rate(self, sent: int, answered: int) -> dict[str, float]:
        """Return the results of a run of concurrent operations that has just ended."""
        measured = {"requests_per_second": answered / self.elapsed_s, "lost": float(sent - answered)}
        return measured | {"cpu_percent_sender": self.values()["cpu_percent"]}

    def latency(self, samples_ns: list[int]) -> dict[str, float]:
        """Return the results of a run of sequential operations that has just ended."""
        return latency_values(samples_ns) | {"cpu_percent_sender": self.values()["cpu_percent"]}


def only(report: Mapping[str, float], *metrics: str) -> dict[str, float]:
    return {metric: report[metric] for metric in metrics}


def time_calls(call: Callable[[], object], count: int) -> list[int]:
    """Make ``count`` calls, one at a time, and return their durations in nanoseconds."""
    now = time.monotonic_ns
    samples_ns = []
    for _ in range(count):
        started = now()
        call()
        samples_ns.append(now() - started)
    return samples_ns


async def time_awaits(call: Callable[[], Awaitable[object]], count: int) -> list[int]:
    """Await ``count`` calls, one at a time, and return their durations in nanoseconds."""
    now = time.monotonic_ns
    samples_ns = []
    for _ in range(count):
        started = now()
        await call()
        samples_ns.append(now() - started)
    return samples_ns


def quantile(values: Iterable[float], share: float) -> float:
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))]


def latency_values(samples_ns: list[int]) -> dict[str, float]:
    """Return the 50th, 99th and 99.9th percentile of the samples, in microseconds."""
    shares = {"p50_us": 0.5, "p99_us": 0.99, "p999_us": 0.999}
    return {name: quantile(samples_ns, share) / 1000 for name, share in shares.items()}


def throughput_values(sent: float, received: float, size: int, elapsed_s: float) -> dict[str, float]:
    """Return the rate of received messages, which have ``size`` bytes each, and the number that were lost."""
    rate = received / elapsed_s
    return {"messages_per_second": rate, "megabytes_per_second": rate * size / 1e6, "lost": float(sent - received)}


def duration_values(samples_s: list[float]) -> dict[str, float]:
    """Return the median, the 99th percentile and the maximum of the samples."""
    return {"p50_s": quantile(samples_s, 0.5), "p99_s": quantile(samples_s, 0.99), "max_s": max(samples_s)}


def cpu_s(pid: int) -> float:
    """Return the CPU time of all threads of a process."""
    # This is the clock id that clock_getcpuclockid(3) returns on Linux. Python does not offer that function.
    return time.clock_gettime(~pid << 3 | 2)


class CpuTicks(NamedTuple):
    """The clock ticks of all cores since the machine started."""

    total: int = 0
    busy: int = 0
    stolen: int = 0  # A virtual machine had work, but its host ran something else.

    def busy_percent_since(self, before: CpuTicks) -> float:
        return 100 * (self.busy - before.busy) / max(1, self.total - before.total)

    def stolen_percent_since(self, before: CpuTicks) -> float:
        return 100 * (self.stolen - before.stolen) / max(1, self.total - before.total)


def cpu_ticks(path: Path = Path("/proc/stat")) -> CpuTicks:
    """Return the machine's ticks, which are always zero if it has no /proc."""
    try:
        user, nice, system, idle, iowait, irq, softirq, stolen = map(int, path.read_bytes().split()[1:9])
    except OSError:
        return CpuTicks()
    busy = user + nice + system + irq + softirq
    return CpuTicks(busy + idle + iowait + stolen, busy, stolen)


def find_processes(is_wanted: Callable[[Path], bool]) -> list[int]:
    """Return the ids of the processes whose directory in /proc passes the test."""
    found = []
    for path in Path("/proc").glob("[0-9]*"):
        # The process may have exited since it was listed, or belong to another user.
        with suppress(OSError):
            if is_wanted(path):
                found.append(int(path.name))
    return found


def memory_kib(pid: int, name: str) -> int:
    """Return a figure of a process's memory. Raises ``OSError`` or ``KeyError`` if the process has exited.

    ``VmRSS`` is the resident memory, and ``VmHWM`` its peak. ``Pss`` divides each shared page among the processes that
    use it, and ``Private_Dirty`` leaves shared pages out.
    """
    path = Path(f"/proc/{pid}", "status" if name.startswith("Vm") else "smaps_rollup")
    return int(dict(re.findall(r"(\w+):\s+(\d+) kB", path.read_text()))[name])


def loopback_bytes() -> int:
    """Return the bytes sent over the loopback interface, including headers."""
    return int(Path("/proc/net/dev").read_text().split(" lo:")[1].split()[0])


PROFILE_LINES = 30


@contextmanager
def profiled(name: str, unit: str, count: int, *, uses_cprofile: bool) -> Iterator[None]:
    """Print each thread's CPU time per ``unit`` to standard error, for a ``with`` block with ``count`` of them."""
    profile = cProfile.Profile()
    before_ns = _thread_ns()
    process_ns = time.process_time_ns()
    with profile if uses_cprofile else nullcontext():
        yield
    used_ns = {thread: ns - before_ns.get(thread, 0) for thread, ns in _thread_ns().items()}
    used_ns["ZeroMQ and others"] = time.process_time_ns() - process_ns - sum(used_ns.values())
    report = io.StringIO()
    print(f"\n{name}{', under cProfile' if uses_cprofile else ''}: CPU us per {unit}", file=report)
    for thread, ns in used_ns.items():
        print(f"  {thread:24} {ns / 1000 / count:8.2f}", file=report)
    if uses_cprofile:
        pstats.Stats(profile, stream=report).strip_dirs().sort_stats("tottime").print_stats(PROFILE_LINES)
    # A single write keeps this report from interleaving with those of the other processes.
    sys.stderr.write(report.getvalue())


def _thread_ns() -> dict[str, int]:
    return {
        thread.name: time.clock_gettime_ns(time.pthread_getcpuclockid(thread.ident))
        for thread in threading.enumerate()
        if thread.ident is not None
    }
