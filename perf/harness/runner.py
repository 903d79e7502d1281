"""Parses a benchmark's options, runs its cases, and reports the results. All scripts use these terms:

- A *case* is one workload, such as ``one-way/64``.
- A *contender* is a system in one configuration. A *rival* is a system other than zmesh.
- A *run* measures one contender once, and a *round* has one run of every contender.

``launcher.py`` starts the processes of a run.
"""

from __future__ import annotations

import argparse
import importlib.util
import itertools
import json
import math
import os
import re
import signal
import statistics
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import NoReturn

from harness.launcher import ENCRYPTED, ROLE_FLAG, Channel, Job, SideFailed, play_role
from harness.servers import ServerMissing


def run_script(main: Callable[[list[str]], int]) -> NoReturn:
    """Run a script's ``main`` and exit. In a child process, run its role instead.

    If a child process fails, the script exits with a one-line error instead of a traceback.
    """
    try:
        if sys.argv[1:2] == [ROLE_FLAG]:
            play_role(Channel(), Job(**json.loads(sys.argv[2])))
            sys.exit()
        sys.exit(main(sys.argv[1:]))
    except SideFailed as error:
        sys.exit(f"{sys.argv[0]}: {error}")
    except ServerMissing as error:
        sys.exit(f"{sys.argv[0]}: {error}; leave that system out with --rival (see --help)")
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)


def forward(script: str, *arguments: str) -> NoReturn:
    """Replace this process with another script, whose path is relative to ``perf/``."""
    os.execv(sys.executable, [sys.executable, str(Path(__file__).parents[1] / script), *arguments])


def loop_names(choice: str | None) -> list[str]:
    """Return the event loops that ``--loop`` selects. The default is uvloop, if it is installed."""
    installed = importlib.util.find_spec("uvloop") is not None
    if choice == "both":
        return ["uvloop", "asyncio"] if installed else ["asyncio"]
    return [choice or ("uvloop" if installed else "asyncio")]


# -- results, as a table and as JSON -----------------------------------------------------------------------------------

# A benchmark runs in rounds, and each round measures every system once. The machine's speed varies over time, so
# systems are compared only within a round. The table shows the median of the per-round ratios.

OURS = "zmesh"
# A metric's name states its unit. The first pattern that matches applies, and plain counts have no unit.
UNITS = {
    r"^times_|_(ratio|over_steady|in_fdatasyncs)$": "x",
    r"_per_1000_node_hours$": "1/1000h",
    r"_ms_per_second": "ms/s",
    r"megabytes_per_second": "MB/s",
    r"bytes_per_second": "B/s",
    r"_per_(cpu_)?second": "1/s",
    r"_percent": "%",
    r"_us(_|$)": "us",
    r"_ms(_|$)": "ms",
    r"_s(_|$)": "s",
    r"_hours$": "h",
    r"megabytes|_mb_": "MB",
    r"kilobytes": "KB",
    r"^kib_": "KiB",
    r"bytes": "B",
    r"^hops_": "hops",
    r"^lost$|_messages$": "messages",
    r"^false_deaths|_removed$|^survivors$": "nodes",
    r"^views$": "views",
    r"_sizes$": "sizes",
}
RATIO_METRICS = ["jobs_per_second", "messages_per_second", "requests_per_second", "p50_us", "p99_us"]
RATIO_METRICS += ["cpu_us_per_job", "cpu_us_total", "loop_cpu_us"]
# These metrics have no column. If a run exceeds the limit, the warning follows the table.
WARNINGS = {
    "others_cpu_percent": (15, "the machine was busy: other programs used {:.0f}% of its CPU time"),
    # A machine that is paused for 1% of the time can delay 1% of the messages, which decides the p99.
    "stolen_cpu_percent": (1, "the virtual machine's host stole {:.1f}% of the CPU time"),
    "unsent_messages": (0, "the sender could not keep up, and left {:,.0f} messages unsent"),
    "disordered_messages": (0, "{:,.0f} messages arrived twice or out of order"),
}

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
    measure: Callable[[], Measured] = field(default=dict, compare=False)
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


def paired(
    measure: Callable[..., Measured], variant: str, job: Job, *roles: str, system: str = "", is_detail: bool = False
) -> Contender:
    """Return a contender whose processes have these roles, and share the rest of ``job``."""
    system = system or ("pyzmq" if roles[0].startswith("baselines.") else OURS)
    sides = (replace(job, role=role) for role in roles)
    return Contender(system, variant, partial(measure, *sides), job.loop, job.transport, is_detail)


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
        return "" if self.at_most is None else verdict(row.value, self.at_most)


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

    def measure(self, case: str, contenders: Iterable[Contender]) -> None:
        """If ``--case`` selects the case, measure its contenders in ``--runs`` rounds, and print the results."""
        self.measure_together([case], contenders, lambda contender: [contender.measure()])

    def measure_together(
        self, cases: Sequence[str], contenders: Iterable[Contender], measure: Callable[[Contender], Sequence[Measured]]
    ) -> None:
        """Do the same for cases that share their runs. ``measure`` returns one result for each of them."""
        wanted = [case for case in cases if self.wants(case)]
        if not wanted:
            return
        contenders = list(contenders)
        for number in range(self._options.runs):
            # Each round starts with the next contender.
            first = number % len(contenders)
            measured = {}
            for contender in contenders[first:] + contenders[:first]:
                self.start_run(cases[0], contender)
                measured[contender] = measure(contender)
            for contender, (index, case) in itertools.product(contenders, enumerate(cases)):
                self.add(case, contender, measured[contender][index])
        for case in wanted:
            self.print_case(case)
            self._warn(case)

    def _warn(self, case: str) -> None:
        for metric, (limit, warning) in WARNINGS.items():
            rows = [row for row in self.figure_rows(case) if row.metric == metric and row.maximum > limit]
            if rows:
                systems = ", ".join(dict.fromkeys(row.system for row in rows))
                print(f"  warning ({systems}): {warning.format(max(row.maximum for row in rows))}", flush=True)

    def finish(self) -> int:
        """Write the ``--json`` file if requested, and return the exit code."""
        if self._runs and self._options.json:
            rows = [asdict(row) for case in self._runs for row in self.rows(case)]
            write_json(self._options.json, rows)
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

    def rows(self, case: str) -> list[Row]:
        return [*self.figure_rows(case), *self.ratio_rows(case)]

    def figure_rows(self, case: str) -> Iterator[Row]:
        """Yield a row for each contender and metric of a case."""
        for contender, runs in self._runs[case].items():
            for metric in runs[0]:
                values = [run[metric] for run in runs]
                yield _row(contender.system, contender.variant, case, metric, values)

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
                        yield _row(f"{OURS}/{rival.system}", variant, case, f"{metric}_ratio", ratios)

    def print_case(self, case: str) -> None:
        """Print a case's table, followed by its ratios and goals."""
        print(f"\n{case}: median [minimum - maximum] of {min(map(len, self._runs[case].values()))} runs")
        cells = {(row.system, row.variant, row.metric): _cell(row) for row in self.figure_rows(case)}
        metrics = dict.fromkeys(metric for _, _, metric in cells if metric not in WARNINGS)
        lines = [["system", "variant", *metrics]]
        for names in ((contender.system, contender.variant) for contender in self._runs[case]):
            lines.append([*names, *(cells.get((*names, metric), "") for metric in metrics)])
        _print_columns(lines)
        for row in self.rows(case):
            judged = next(filter(None, (goal.judge(row) for goal in self._goals)), "")
            # List only goals and ratios, because the table already shows the other results.
            if judged or "/" in row.system:
                print(f"  {row.metric:26} {row.variant:60} {_cell(row):>22}  {judged}")


def is_selected(case: str, suffixes: Sequence[str]) -> bool:
    """Return whether the values of ``--case`` select a case. Without that option, all cases are selected."""
    return not suffixes or case.endswith(tuple(suffixes))


def at_least(least: int) -> Callable[[str], int]:
    """Return an argparse type for integers of at least ``least``."""

    def whole_number(text: str) -> int:
        try:
            number = int(text)
        except ValueError:
            raise argparse.ArgumentTypeError(f"{text!r} is not a whole number") from None
        if number < least:
            raise argparse.ArgumentTypeError(f"{text} is below {least}")
        return number

    return whole_number


def above_zero(text: str) -> float:
    """Parse an argument that must be a finite, positive number."""
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError(f"{text} is not a number above 0")
    return float(text)


def file_to_write(text: str) -> Path:
    """Parse an output path and create its directory now, so that a bad path fails before the measurement."""
    path = Path(text)
    if path.is_dir():
        raise argparse.ArgumentTypeError(f"{text} is a directory; name a file")
    try:
        path.parent.mkdir(exist_ok=True)
    except OSError as error:
        raise argparse.ArgumentTypeError(f"its directory cannot be made: {error}") from None
    return path


def checkout(text: str) -> Path:
    """Parse an argument that names the root directory of a zmesh checkout."""
    if not Path(text, "zmesh", "__init__.py").is_file():
        raise argparse.ArgumentTypeError(f"{text} has no package zmesh; name the top directory of a checkout")
    return Path(text).resolve()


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
    add_number(parser, "--scale", 1.0, "length of a run: 0.1 is ten times shorter")
    parser.add_argument("--loop", choices=["uvloop", "asyncio", "both"], help="default: uvloop where installed")
    add_json_option(parser)
    return parser


def add_number(parser: argparse.ArgumentParser, flag: str, default: float, purpose: str, least: int = 1) -> None:
    """Add an option for an integer of at least ``least``, or for a positive number if ``default`` is a float."""
    parse = above_zero if type(default) is float else at_least(least)
    parser.add_argument(flag, type=parse, default=default, help=f"{purpose} (default: {default:,})")


def add_numbers(parser: argparse.ArgumentParser, flag: str, defaults: Sequence[int], purpose: str) -> None:
    """Add an option for several integers, which are positive unless one of the defaults is 0."""
    purpose += f" (default: {' '.join(map(str, defaults))})"
    parser.add_argument(flag, type=at_least(min(1, *defaults)), nargs="+", default=defaults, help=purpose)


def add_choices(parser: argparse.ArgumentParser, flags: str, choices: Iterable[str], purpose: str) -> None:
    """Add an option that may be repeated. ``flags`` are its names, separated by spaces."""
    parser.add_argument(
        *flags.split(), action="append", default=[], choices=list(choices), help=f"{purpose}; may be repeated"
    )


def add_json_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--json", type=file_to_write, metavar="FILE", help="write the results to FILE")


def write_json(path: Path | None, results: object) -> None:
    """Write the results to the file that ``--json`` names, if any."""
    if path is not None:
        path.write_text(json.dumps(results, indent=1) + "\n", encoding="utf-8")


def measure_against(other: Path | None, metric: str, measure: Callable[..., Measured], *arguments: object) -> Measured:
    """Call ``measure``. With another checkout, add ``times_the_other``: the ratio of ``metric`` to that checkout's."""
    ours = measure(*arguments)
    if other is None:
        return ours
    from unittest.mock import patch  # Child processes, whose memory is measured, must not import this.

    with patch.dict(os.environ, PYTHONPATH=str(other)):
        return {**ours, "times_the_other": ours[metric] / measure(*arguments)[metric]}


def seeded(measure: Callable[[int], Measured]) -> Callable[[], Measured]:
    """Return a function that passes the seed 1 to ``measure`` in its first run, 2 in its second, and so on."""
    seeds = itertools.count(1)
    return lambda: measure(next(seeds))


def _row(system: str, variant: str, case: str, metric: str, values: Sequence[float]) -> Row:
    unit = next((unit for pattern, unit in UNITS.items() if re.search(pattern, metric)), "")
    median = statistics.median(values)
    return Row(system, variant, case, metric, median, unit, min(values), max(values), len(values))


def format_number(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.1f}" if abs(value) >= 10 else f"{value:.2f}"


def _cell(row: Row) -> str:
    return "0" if row.minimum == row.maximum == 0 else spread((row.minimum, row.value, row.maximum))


def spread(values: Sequence[float], number: Callable[[float], str] = format_number) -> str:
    """Return "median [minimum - maximum]"."""
    return f"{number(statistics.median(values))} [{number(min(values))} - {number(max(values))}]"


def verdict(value: float, at_most: float) -> str:
    return f"goal <= {at_most:g}: {'met' if value <= at_most else 'MISSED'}"


def _print_columns(lines: Sequence[Sequence[str]]) -> None:
    """Print a table whose first two columns are names, and whose others are numbers."""
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    for line in lines:
        print("", *(f"{cell:{'<' if at < 2 else '>'}{widths[at]}}" for at, cell in enumerate(line)), sep="  ")
