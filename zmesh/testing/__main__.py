"""``python -m zmesh.testing``: run one seed or many, shrink what fails, prove that replay is exact."""

# A *subject* is the system under test. A seed determines a *scenario*: a simulated network and its faults. A *trial* is
# one run of a scenario. To *shrink* a failed scenario is to search for a smaller one that fails in the same way.

from __future__ import annotations

import argparse
import logging
import os
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Self

from zmesh.base.system import open_private
from zmesh.errors import UsageError
from zmesh.testing.scenario import Outcome, Scenario, draw_scenario, run_trial, to_json
from zmesh.testing.trials import (
    SUBJECTS,
    SoakReport,
    TrialRow,
    describe,
    digests,
    hide_warnings,
    read_scenario,
    replay,
    replay_command,
    resolve,
    shrink,
    soak,
    soak_text,
    write_soak,
)

__all__ = ["main"]
# Shells report an interrupt with this exit status: 128 plus the number of SIGINT.
INTERRUPTED = 130
BAR_WIDTH = 30
REDRAW_INTERVAL_S = 0.2


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command line, and return the exit status.

    The status is 0 if all runs passed, 1 if one failed, 2 for a usage error, and 130 after an interrupt.
    """
    arguments = _parser().parse_args(argv)
    hide_warnings()
    try:
        _check_output_paths(arguments)
        return int(arguments.command(arguments))
    except KeyboardInterrupt:
        print("python -m zmesh.testing: interrupted", file=sys.stderr)
        return INTERRUPTED
    except OSError as error:
        print(f"python -m zmesh.testing: {error.filename}: {error.strerror}", file=sys.stderr)
        return 2
    except UsageError as error:
        print(f"python -m zmesh.testing: {error}", file=sys.stderr)
        return 2


def _check_output_paths(arguments: argparse.Namespace) -> None:
    """Check before the run that its results can be written. Raises ``UsageError``."""
    save = getattr(arguments, "save", None)
    report = getattr(arguments, "report", None)
    if save is not None:
        is_writable = not save.is_dir() and save.parent.is_dir() and os.access(save.parent, os.W_OK)
        if not is_writable:
            raise UsageError(f"cannot write to --save {save}: give a file in an existing, writable directory")
    if report is None:
        return
    try:
        report.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise UsageError(f"cannot create --report {report}: {error.strerror}") from None
    if not os.access(report, os.W_OK):
        raise UsageError(f"cannot write to --report {report}: give a writable directory")


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m zmesh.testing", description=__doc__)
    commands = parser.add_subparsers(required=True, metavar="COMMAND")
    subject_help = f"{', '.join(SUBJECTS)}, or module:Class"

    run_parser = commands.add_parser("run", help="run one seed or scenario, and report any failure")
    run_parser.add_argument("subject", help=subject_help)
    run_parser.add_argument("--seed", type=int, default=0)
    run_parser.add_argument(
        "--scenario", type=Path, help="run the scenario in this file instead of generating one from the seed"
    )
    run_parser.add_argument(
        "--shrink", action="store_true", help="search for a smaller scenario that fails in the same way"
    )
    run_parser.add_argument("--save", type=Path, help="write the scenario (after shrinking) to this file")
    run_parser.set_defaults(command=_run)

    soak_parser = commands.add_parser("soak", help="run many seeds on all cores and write a report")
    soak_parser.add_argument("subjects", nargs="*", default=list(SUBJECTS), help=subject_help)
    _add_seed_options(soak_parser, 1000)
    soak_parser.add_argument("--report", type=Path, help="the directory for the reports soak.json and soak.txt")
    soak_parser.set_defaults(command=_soak)

    replay_parser = commands.add_parser(
        "replay", help="check determinism: rerun seeds in other processes, and compare their traces"
    )
    replay_parser.add_argument("subjects", nargs="*", default=list(SUBJECTS), help=subject_help)
    _add_seed_options(replay_parser, 100)
    replay_parser.add_argument(
        "--replays", type=_at_least(2), default=100, help="runs per seed, at least 2; each is compared with the first"
    )
    replay_parser.set_defaults(command=_replay)

    digests_parser = commands.add_parser("digests", help="print the fingerprint of each seed's full trace")
    digests_parser.add_argument("subject", help=subject_help)
    _add_seed_options(digests_parser, 1)
    digests_parser.set_defaults(command=_digests)
    return parser


def _add_seed_options(parser: argparse.ArgumentParser, seeds: int) -> None:
    parser.add_argument("--seeds", type=_at_least(1), default=seeds, help="number of seeds (default %(default)s)")
    parser.add_argument("--first", type=int, default=0, help="first seed (default %(default)s)")
    cores = os.cpu_count() or 1
    parser.add_argument("--jobs", type=_at_least(1), default=cores, help="number of processes (default: one per core)")


def _at_least(minimum: int) -> Callable[[str], int]:
    """An argument type: a whole number of at least ``minimum``."""

    def number(text: str) -> int:
        try:
            if int(text) >= minimum:
                return int(text)
        except ValueError:
            pass
        raise argparse.ArgumentTypeError(f"{text!r} must be an integer of at least {minimum}")

    return number


def _seeds(arguments: argparse.Namespace) -> range:
    return range(arguments.first, arguments.first + arguments.seeds)


# -- commands ----------------------------------------------------------------------------------------------------------


def _run(arguments: argparse.Namespace) -> int:
    logging.basicConfig(format="%(message)s")
    subject_class = resolve(arguments.subject)
    if arguments.scenario is not None:
        scenario = read_scenario(arguments.scenario, subject_class)
    else:
        scenario = draw_scenario(subject_class.settings, arguments.seed)

    def run(candidate: Scenario) -> Outcome:
        return run_trial(candidate, subject_class)

    outcome = run(scenario)
    if outcome.is_failure and arguments.shrink:
        shrunk = shrink(outcome, run)
        before = len(scenario.faults)
        after = len(shrunk.outcome.scenario.faults)
        print(f"shrunk the scenario from {before} faults to {after} in {shrunk.trials} trials")
        outcome = shrunk.outcome
    if arguments.save is not None:
        with open(arguments.save, "w", encoding="utf-8", opener=open_private) as file:
            file.write(to_json(outcome.scenario) + "\n")
    _print_outcome(outcome, arguments)
    return 1 if outcome.is_failure else 0


def _print_outcome(outcome: Outcome, arguments: argparse.Namespace) -> None:
    if outcome.is_failure:
        print(describe(outcome, arguments.subject, scenario=arguments.shrink))
        return
    seed = outcome.scenario.seed
    statistics = outcome.statistics
    print(f"{arguments.subject}: seed {seed} passed; converged in {outcome.settled_s:.2f} s, trace {outcome.digest}")
    print(f"  {len(outcome.scenario.faults)} faults, {statistics.events:,} events, {statistics.sent:,} messages")


def _soak(arguments: argparse.Namespace) -> int:
    reports = []
    for subject in arguments.subjects:
        resolve(subject)  # Reject an unknown subject before starting any process.
        with _ProgressBar(subject, arguments.seeds) as bar:
            report = soak(subject, _seeds(arguments), arguments.jobs, bar.ended)
        reports.append(report)
        print(soak_text(report), flush=True)
        if report.is_interrupted:
            break
    if arguments.report is not None:
        write_soak(reports, arguments.report)
    if reports[-1].is_interrupted:
        _report_interruption(reports, arguments)
        return INTERRUPTED
    return 1 if any(report.failures for report in reports) else 0


def _report_interruption(reports: Sequence[SoakReport], arguments: argparse.Namespace) -> None:
    ran = sum(report.trials for report in reports)
    asked = arguments.seeds * len(arguments.subjects)
    where = f"; the report is in {arguments.report}" if arguments.report is not None else ""
    print(f"python -m zmesh.testing: interrupted: {ran} of {asked} seeds ran{where}", file=sys.stderr)


def _replay(arguments: argparse.Namespace) -> int:
    is_exact = True
    for subject in arguments.subjects:
        resolve(subject)  # Reject an unknown subject before starting any process.
        with _ProgressBar(subject, arguments.replays) as bar:
            differences = replay(subject, _seeds(arguments), arguments.replays, arguments.jobs, bar.step)
        for difference in differences[:10]:
            print(f"{subject}: seed {difference.seed} differs with PYTHONHASHSEED={difference.hash_seed}")
        if not differences:
            print(f"{subject}: {arguments.seeds} seeds repeated exactly in {arguments.replays} processes")
        is_exact = is_exact and not differences
    return 0 if is_exact else 1


def _digests(arguments: argparse.Namespace) -> int:
    for digest in digests(arguments.subject, _seeds(arguments)):
        print(digest, flush=True)
    return 0


class _ProgressBar:
    """Draws a progress bar if the output is a terminal, and prints each failure at once in any case."""

    def __init__(self, name: str, total: int) -> None:
        self._name = name
        self._total = total
        self._done = self._failed = 0
        self._started = time.monotonic()
        self._drawn_at = 0.0
        self._is_terminal = sys.stderr.isatty()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self._clear()

    def ended(self, row: TrialRow) -> None:
        """Count a finished trial, and print its failure if it has one."""
        if row.failure:
            self._failed += 1
            self._clear()
            again = replay_command(self._name, row.seed)
            print(f"FAILED {self._name} seed {row.seed}: {row.failure}\n  again:  {again}", file=sys.stderr)
        self.step()

    def step(self) -> None:
        """Advance the bar by one."""
        self._done += 1
        now = time.monotonic()
        if self._is_terminal and now - self._drawn_at >= REDRAW_INTERVAL_S:
            self._drawn_at = now
            full = BAR_WIDTH * self._done // max(self._total, 1)
            rate = self._done / (now - self._started)
            left_s = (self._total - self._done) / rate
            bar = "#" * full + "." * (BAR_WIDTH - full)
            counts = f"{self._done}/{self._total}, {self._failed} failed, {rate:.1f}/s, {left_s:.0f} s left"
            print(f"\r{self._name} [{bar}] {counts}\x1b[K", end="", file=sys.stderr, flush=True)

    def _clear(self) -> None:
        if self._is_terminal:
            print("\r\x1b[K", end="", file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main())
