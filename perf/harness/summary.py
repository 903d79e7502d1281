"""The output of ``throughput.py`` and ``latency.py``: progress, a short table with its explanation, and a chart."""

from __future__ import annotations

import argparse
import shutil
import sys
import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from pathlib import Path

from harness import chart
from harness.launcher import CURVE, IS_WINDOWS, TLS, UNIX
from harness.runner import OURS, Contender, Goal, Results, Row, file_to_write, format_number

WIDTH = 100
# A result is marked as noisy if (maximum - minimum) / median of its runs exceeds this value.
NOISY_SPREAD = 0.3
TRANSPORT_NAMES = {UNIX: "Unix socket", TLS: "TLS", CURVE: "CURVE", "": "Unix socket"}
HEADINGS = {
    "messages_per_second": "messages/s",
    "requests_per_second": "requests/s",
    "megabytes_per_second": "MB/s",
    "p50_us": "median us",
    "p99_us": "p99 us",
    "cpu_us_total": "CPU us",
    "clock_error_us": "+/- us",
}
TERMINAL = Path("-")
ONE_MACHINE = (
    "All processes ran on this machine. zmesh uses a Unix socket within a machine, and ZeroMQ with CURVE between "
    "machines, or TLS on request. pyzmq is bare ZeroMQ without acknowledgements: over a Unix socket in the Unix socket "
    "rows, and with CURVE in the others."
)
if IS_WINDOWS:
    ONE_MACHINE = (
        "All processes ran on this machine. zmesh uses ZeroMQ with CURVE, or TLS on request, on the default event "
        "loop. pyzmq is bare ZeroMQ with CURVE and without acknowledgements, and its event loop is the selector loop."
    )


@dataclass(frozen=True, slots=True)
class Table:
    """The title and the columns of a table of results, which can hold several cases.

    Only the first metric is compared with the baselines.
    """

    title: str
    metrics: tuple[str, ...]
    baseline: str = "pyzmq"
    lower_is_better: bool = False


@dataclass(frozen=True, slots=True)
class Workload:
    """One benchmark scenario, and the systems that are compared in it."""

    case: str  # the name for ``--case`` and the JSON output
    size: int  # of the payload, in bytes
    table: Table
    contenders: Sequence[Contender]

    @property
    def label(self) -> str:
        for unit, unit_bytes in (("MiB", 1 << 20), ("KiB", 1 << 10)):
            if self.size >= unit_bytes:
                return f"{self.size // unit_bytes} {unit}"
        return f"{self.size} B"


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--details", action="store_true", help="print every variant and metric, with ranges and goals")
    parser.add_argument(
        "--chart",
        nargs="?",
        const=TERMINAL,
        type=_svg_file,
        metavar="FILE.svg",
        help="draw a bar chart in the terminal, or write it to FILE.svg",
    )


def _svg_file(text: str) -> Path:
    if not text.lower().endswith(".svg"):
        raise argparse.ArgumentTypeError(f"the chart is an SVG image, so {text!r} must end in .svg")
    return file_to_write(text)


def _show_progress(line: str) -> None:
    """Print to standard error. On a terminal, each line overwrites the previous line."""
    if sys.stderr.isatty():
        print(f"\r\x1b[K{line[: shutil.get_terminal_size().columns - 1]}", end="", file=sys.stderr, flush=True)
    elif line:
        print(line, file=sys.stderr, flush=True)


class Summary(Results):
    """Runs benchmark workloads, and prints a table that compares each zmesh transport with the baselines."""

    def __init__(self, goals: Sequence[Goal], options: argparse.Namespace) -> None:
        super().__init__(goals, options)
        self._workloads: dict[str, Workload] = {}
        self._runs_started = 0
        self._table: Table | None = None
        self._is_noisy = False

    def run(self, workloads: Sequence[Workload], explanation: str = ONE_MACHINE) -> int:
        """Measure the workloads that ``--case`` selects, and report them. Returns the exit code."""
        options = self._options
        wanted = [each for each in workloads if self.wants(each.case)]
        if not (options.details or options.json):
            wanted = [replace(each, contenders=[c for c in each.contenders if not c.is_detail]) for each in wanted]
        self._workloads = {each.case: each for each in wanted}
        try:
            for workload in wanted:
                self.measure(workload.case, workload.contenders)
        finally:
            _show_progress("")
        exit_code = self.finish()
        if wanted:
            self._explain(explanation)
            self._draw()
        return exit_code

    def start_run(self, case: str, contender: Contender) -> None:
        self._runs_started += 1
        total = self._options.runs * sum(len(each.contenders) for each in self._workloads.values())
        _show_progress(f"[{self._runs_started}/{total}] {case}, {contender.system} {contender.transport}".rstrip())

    def print_case(self, case: str) -> None:
        _show_progress("")
        if self._options.details:
            super().print_case(case)
            return
        workload = self._workloads[case]
        if workload.table != self._table:
            self._table = workload.table
            self._print_heading(workload)
        label = workload.label
        for ours in _ours(workload):
            self._print_row(label, workload, ours)
            label = ""
        for row in self.figure_rows(case):
            if row.metric == "lost" and row.maximum:
                print(f"  {row.system} ({row.variant}) lost up to {row.maximum:,.0f} messages per run")

    def _print_heading(self, workload: Workload) -> None:
        table = workload.table
        headings = [f"{HEADINGS[metric]} " for metric in table.metrics]
        baselines = self._baselines(workload, _ours(workload)[0])
        print(f"\n{_title(table)}")
        if baselines:
            names = ["zmesh ", *[""] * (len(headings) - 1)]
            self._print_line("", "", names, [f"  {_baseline_name(table, each)}" for each in baselines])
        self._print_line("payload", "transport", headings, [f"{headings[0]:>13} zmesh is"] * len(baselines))

    def _print_row(self, label: str, workload: Workload, ours: Contender) -> None:
        table = workload.table
        rows = [self._result(workload, ours, metric) for metric in table.metrics]
        baselines = [self._result(workload, each) for each in self._baselines(workload, ours)]
        comparisons = [f"{self._cell(each):>13} {_verdict(rows[0].value, each.value, table)}" for each in baselines]
        self._print_line(label, self._transport(ours), [self._cell(row) for row in rows], comparisons)

    def _print_line(self, label: str, transport: str, cells: list[str], comparisons: list[str]) -> None:
        transport = transport.ljust(20 if self._options.loop == "both" else 12)
        ours = "".join(cell.rjust(12) for cell in cells)
        baselines = "".join(each.ljust(26) for each in comparisons)
        print(f"  {label:9}{transport}{ours:24}{baselines}".rstrip(), flush=True)

    def _cell(self, row: Row) -> str:
        is_noisy = row.maximum - row.minimum > NOISY_SPREAD * row.value
        self._is_noisy = self._is_noisy or is_noisy
        return format_number(row.value) + ("*" if is_noisy else " ")

    def _transport(self, contender: Contender) -> str:
        name = TRANSPORT_NAMES[contender.transport]
        return f"{name}, {contender.loop}" if self._options.loop == "both" and contender.loop else name

    def _result(self, workload: Workload, contender: Contender, metric: str = "") -> Row:
        key = (contender.system, contender.variant, metric or workload.table.metrics[0])
        return next(row for row in self.figure_rows(workload.case) if (row.system, row.variant, row.metric) == key)

    def _baselines(self, workload: Workload, ours: Contender) -> list[Contender]:
        """Return the fastest blocking and the fastest async baseline for the zmesh configuration ``ours``."""
        rivals = [each for each in workload.contenders if each.is_rival_of(ours) and not each.is_detail]
        fastest = min if workload.table.lower_is_better else max
        groups = ([each for each in rivals if not each.loop], [each for each in rivals if each.loop])
        return [fastest(group, key=lambda each: self._result(workload, each).value) for group in groups if group]

    def _explain(self, explanation: str) -> None:
        if self._options.details:
            return
        runs = self._options.runs
        single_run = "Each result is from a single run; for steadier results, use --runs 3 --scale 5."
        notes = [f"Each result is the median of {runs} runs." if runs > 1 else single_run]
        if any("p99_us" in each.table.metrics for each in self._workloads.values()):
            notes.append("Times are in microseconds; 99% of them were at most the p99 time.")
        print("\n" + textwrap.fill(" ".join([*notes, explanation]), WIDTH))
        if self._is_noisy:
            print(f"* The runs differed by more than {NOISY_SPREAD:.0%}: stop other programs, or increase --runs.")
        if not self._options.chart:
            two_machines = "" if self._options.peer else " For two machines, use --serve and --peer."
            print(f"For more, use --details, --chart or --json FILE.{two_machines}")

    def _draw(self) -> None:
        path = self._options.chart
        if path == TERMINAL:
            print(chart.as_text(list(self._panels()), sys.stdout.encoding))
        elif path is not None:
            path.write_text(chart.as_svg(list(self._panels())), encoding="utf-8")
            print(f"Wrote the chart to {path}")

    def _panels(self) -> Iterator[chart.Panel]:
        """Yield the chart's panels. Each workload gets its own panel, unless its table has no baselines."""
        for table, group in groupby(self._workloads.values(), lambda each: each.table):
            workloads = list(group)
            if all(len(each.contenders) == 1 for each in workloads):
                yield from self._panels_without_baseline(table, workloads)
                continue
            for workload in workloads:
                title = f"{_title(table)}: {workload.label}, {HEADINGS[table.metrics[0]]}"
                yield chart.Panel(title, list(self._bars(workload)))

    def _panels_without_baseline(self, table: Table, workloads: list[Workload]) -> Iterator[chart.Panel]:
        """Yield one chart panel per metric. If there is only one latency workload, its percentiles share a panel."""
        first = workloads[0]
        ours = first.contenders[0]
        title = f"{_title(table)}: {self._options.peer or 'this machine'}, {self._transport(ours)}"
        if len(workloads) == 1 and all(metric.endswith("_us") for metric in table.metrics):
            bars = [chart.Bar(HEADINGS[metric], self._result(first, ours, metric).value) for metric in table.metrics]
            yield chart.Panel(f"{title}, {first.label}", bars)
            return
        for metric in table.metrics:
            bars = [chart.Bar(each.label, self._result(each, each.contenders[0], metric).value) for each in workloads]
            yield chart.Panel(f"{title}, {HEADINGS[metric]}", bars)

    def _bars(self, workload: Workload) -> Iterator[chart.Bar]:
        for baselines, group in groupby(_ours(workload), lambda ours: self._baselines(workload, ours)):
            for ours in group:
                yield chart.Bar(f"zmesh, {self._transport(ours)}", self._result(workload, ours).value)
            for baseline in baselines:
                label = f"{_baseline_name(workload.table, baseline)}, {self._transport(baseline)}"
                yield chart.Bar(label, self._result(workload, baseline).value, is_baseline=True)


def _ours(workload: Workload) -> list[Contender]:
    """Return the workload's zmesh configurations. Those that use TLS come last."""
    return sorted((each for each in workload.contenders if each.system == OURS), key=lambda each: each.transport == TLS)


def _title(table: Table) -> str:
    return f"{table.title} ({'lower' if table.lower_is_better else 'higher'} is better)"


def _verdict(ours: float, baseline: float, table: Table) -> str:
    if not (ours and baseline):
        return ""
    factor = f"{max(ours, baseline) / min(ours, baseline):.1f}"
    if factor == "1.0":
        return "as fast"
    return f"{factor}x {'faster' if (ours < baseline) == table.lower_is_better else 'slower'}"


def _baseline_name(table: Table, baseline: Contender) -> str:
    if baseline.system != "pyzmq":
        return table.baseline
    return "pyzmq, event loop" if baseline.loop else "pyzmq, blocking"
