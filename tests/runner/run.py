"""Runs one tier of the tests, which ``selection.py`` describes: ``python -m tests.runner.run TIER [PATH ...]``.

Other arguments go to pytest. ``core`` is no tier, but the tests of the core, which ``tests/support/core_run.py``
describes.

Tests that compute run first, one on each core. Tests in real time follow when the cores are free: they mostly wait, so
more of them run at once. The tests of whole nodes are then repeated on each transport between machines. To do that for
any test, set ``TEST_TRANSPORT`` to ``zeromq`` or ``tls``.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

from tests.runner import durations, selection
from tests.support import CORE_ONLY

ROOT = Path(__file__).parents[2]
USABLE_CORES = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
CORES = min(USABLE_CORES, 8)  # each worker collects all tests, so more would gain little
NO_TESTS = 5  # pytest's exit code
MAX_UNLISTED_SHOWN = 10
# The default of macOS takes half of the 103 bytes that the path of a Unix socket may have.
TEMPORARY_ROOT = "/tmp" if sys.platform == "darwin" else None


class Case(NamedTuple):
    name: str
    outcome: str
    measurement: durations.Measurement | None = None


class Run(NamedTuple):
    """One run of pytest with xdist."""

    title: str
    markers: str
    workers: int
    files: list[str]
    transport: str | None = None


def run_pytest(markers, files, arguments, output=None, **variables):
    """Run pytest once, in a temporary directory that goes with it. Returns its cases."""
    with tempfile.TemporaryDirectory(prefix="zmesh-", dir=TEMPORARY_ROOT) as directory:
        os.chmod(directory, 0o711)  # tests of permissions act as another user
        report = Path(directory, "report.xml")
        command = [sys.executable, "-m", "pytest", "-q", "-m", markers, f"--junitxml={report}"]
        command += [*(f"tests/{file}" for file in files), *arguments]
        environment = os.environ | variables | {"TMPDIR": directory}
        code = subprocess.call(command, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        elements = ElementTree.parse(report).iter("testcase") if report.exists() else ()
        cases = [read_case(element) for element in elements]
    if code not in (0, NO_TESTS) and all(case.outcome != "failed" for case in cases):
        cases.append(Case("pytest itself", "failed"))
    return cases


def run_in_shards(title, markers, workers, files, arguments):
    """Give each worker its own files. With xdist, each collects all of them, which costs as much as the quick tests."""

    def run_shard(shard):
        with tempfile.TemporaryFile("w+", errors="replace") as output:
            cases = run_pytest(markers, shard, arguments, output)
            output.seek(0)
            print(output.read(), end="", flush=True)
        return cases

    print(f"\n== {title}", flush=True)
    shards = [files[first::workers] for first in range(min(workers, len(files)))]
    with ThreadPoolExecutor(workers) as pool:
        return [case for cases in pool.map(run_shard, shards) for case in cases]


def read_case(element):
    properties = {each.get("name"): each.get("value") for each in element.iter("property")}
    name = properties.get("name", element.get("name"))
    kinds = {child.tag for child in element}
    if kinds & {"failure", "error"}:
        return Case(name, "failed")
    if "skipped" in kinds:
        return Case(name, "skipped")
    return Case(name, "passed", durations.Measurement(float(properties["cpu_s"]), float(properties["limit_s"])))


def files_of(tier, paths):
    """The tier's files below these paths. Collecting a file takes longer than running most of its tests."""
    if tier == "core":
        files = selection.core_files()
    elif tier == "quick":
        files = selection.quick_files()
    else:
        files = set(selection.TESTS.rglob("test_*.py"))
    chosen = [file for file in files if any(file.is_relative_to(path) for path in paths)]
    return sorted(file.relative_to(selection.TESTS).as_posix() for file in chosen)


def split_by_kind(files):
    """The files that may have tests that compute, and those that may have tests in real time."""
    real_time = [file for file in files if not selection.only_computes(selection.TESTS / file)]
    computing = [
        file for file in files if file not in real_time or "computes" in (selection.TESTS / file).read_text("utf-8")
    ]
    return computing, real_time


def run_quick_tier(files, arguments):
    computing, real_time = split_by_kind(files)
    cases = run_in_shards("tests that compute", "quick and computes", CORES, computing, arguments)
    return cases + run_in_shards("tests in real time", "quick and not computes", 2 * CORES, real_time, arguments)


def run_core_tests(files, arguments):
    os.environ["PYTHONPATH"] = str(CORE_ONLY)
    arguments = ["-p", "tests.support.core_run", "-rfE", "--continue-on-collection-errors", *arguments]
    whole = [file for file in files if selection.runs_whole_in_core(selection.TESTS / file)]
    computing = [file for file in whole if selection.only_computes(selection.TESTS / file)]
    real_time = [file for file in whole if file not in computing]
    others = [file for file in files if file not in whole]
    markers = "quick or not (slow or ablation or system)"
    cases = run_in_shards("tests that compute", markers, CORES, computing, arguments)
    cases += run_in_shards("tests in real time", markers, 2 * CORES, real_time, arguments)
    return cases + run_in_shards("quick tests of the other folders", "quick", 2 * CORES, others, arguments)


def plan(tier, parts, files):
    """The runs of pytest for these parts of the standard or the extended tier."""
    computing, real_time = split_by_kind(files)
    runs = []
    if "computes" in parts:
        runs.append(Run("tests that compute", f"{tier} and {selection.PARTS['computes']}", CORES, computing))
    # The other two parts share their runs, because each worker takes long to collect the tests.
    waiting = [selection.PARTS[part] for part in parts if part != "computes"]
    if waiting:
        markers = f"{tier} and ({' or '.join(waiting)})"
        runs.append(Run("tests in real time", markers, 2 * CORES, files if "system" in parts else real_time))
        for transport, prefixes in selection.REPEATED_ON.items():
            repeated = [file for file in files if file.startswith(prefixes)]
            runs.append(Run(f"tests over {transport}", markers, 2 * CORES, repeated, transport))
    return [run for run in runs if run.files]


def run_large_tier(tier, parts, files, arguments):
    cases = []
    for run in plan(tier, parts, files):
        print(f"\n== {run.title}", flush=True)
        variables = {"TEST_TRANSPORT": run.transport} if run.transport else {}
        cases += run_pytest(run.markers, run.files, [f"-n{run.workers}", "--dist=worksteal", *arguments], **variables)
    return cases


def print_unlisted(measurements):
    names = durations.unlisted(measurements)
    if names:
        print(f"\n== note: {len(names)} costly cases are not in tests/runner/slow.txt; RECORD=1 adds them")
    for name in names[:MAX_UNLISTED_SHOWN]:
        print(f"{measurements[name].cpu_s:5.1f} s  {name}")


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.runner.run", description=__doc__, allow_abbrev=False)
    parser.add_argument("tier", choices=(*selection.TIERS, "core"))
    parser.add_argument("paths", nargs="*", type=Path, help="folders or files below tests/ (default: all)")
    parser.add_argument("--part", action="append", choices=selection.PARTS, help="can be repeated (default: all)")
    parser.add_argument("--record", action="store_true", help="update tests/runner/slow.txt from the CPU times")
    options, arguments = parser.parse_known_args()
    if options.part and options.tier not in ("standard", "extended"):
        parser.error("only the standard and the extended tier have parts")
    for path in options.paths:
        if not files_of("extended", [path.resolve()]):
            parser.error(f"{path} has no tests: name a folder or file below tests/, such as tests/state")
    files = files_of(options.tier, [path.resolve() for path in options.paths] or [selection.TESTS])

    began = time.monotonic()
    os.chdir(ROOT)
    is_quick = options.tier == "quick"
    runners = {"quick": run_quick_tier, "core": run_core_tests}
    cases = runners.get(options.tier, partial(run_large_tier, options.tier, options.part or selection.PARTS))(
        files, arguments
    )
    is_whole = not options.paths and not arguments
    if is_quick and is_whole:
        for name in selection.not_run(selection.quick_names(), {case.name for case in cases}):
            cases.append(Case(f"{name} is selected, but does not exist, or has the marker `system`", "failed"))
    measurements = {case.name: case.measurement for case in cases if case.measurement is not None}
    if options.record:
        durations.record(measurements)
    print_unlisted(measurements)

    print(f"\n== {time.monotonic() - began:.0f} s, and {durations.cpu_time_s():.0f} s of CPU time")
    for case in cases:
        if case.outcome == "failed":
            print(f"FAILED {case.name}")
    counts = Counter(case.outcome for case in cases)
    print(f"{options.tier}: {counts['passed']} passed, {counts['failed']} failed, {counts['skipped']} skipped")
    return 1 if counts["failed"] or (is_whole and not counts["passed"]) else 0


if __name__ == "__main__":
    sys.exit(main())
