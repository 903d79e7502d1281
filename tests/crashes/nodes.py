"""The node processes of a crash test, and its report."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Mapping, Sequence

from harness.launcher import Group, SideFailed
from harness.usage import memory_kib

# A test tolerates this many unexpected exits. A restarted node can fail just because another program took its port.
MAX_UNEXPECTED_EXITS = 10


class CrashingNodes(Group):
    """Node processes that restart at once when they are killed. ``job.count`` says how often a node has restarted."""

    def __init__(self) -> None:
        super().__init__()
        self.peak_kib = 0  # the highest resident memory that any process has reached
        self.unexpected_exits = 0

    def crash(self, numbers: Sequence[int]) -> None:
        """Kill the nodes at once, and restart them with their existing files."""
        self._sample_memory()
        for number in numbers:
            self.processes[number].kill()
        for number in numbers:
            self.restart(number, count=self.processes[number].job.count + 1)

    def suspend(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            self.processes[number].signal(signal.SIGSTOP)

    def resume(self) -> None:
        for process in self.processes:
            process.signal(signal.SIGCONT)

    def restart_exited(self) -> None:
        """Restart the nodes that exited unexpectedly. Raises ``SideFailed`` if that happens too often."""
        ended = [number for number, process in enumerate(self.processes) if not process.is_running]
        self.unexpected_exits += len(ended)
        if self.unexpected_exits > MAX_UNEXPECTED_EXITS:
            raise SideFailed("too many nodes have exited unexpectedly; see their errors above")
        self.crash(ended)

    def end(self) -> None:
        """Shut down all nodes gracefully. Their files stay until the ``with`` block ends."""
        self._sample_memory()
        for process in self.processes:
            with contextlib.suppress(SideFailed):
                process.tell()
        for process in self.processes:
            process.close()

    def _sample_memory(self) -> None:
        for process in self.processes:
            with contextlib.suppress(OSError, KeyError):
                self.peak_kib = max(self.peak_kib, memory_kib(process.pid, "VmHWM"))


def show(rows: Mapping[str, str]) -> None:
    """Print the rows as a Markdown table."""
    for name, value in rows.items():
        print(f"| {name} | {value} |", flush=True)
