"""Mutation testing with Cosmic Ray: ``make mutants FILES="zmesh/base/backoff.py"``.

Each mutant is one small change of a file. It is killed if a test fails, and survives if all pass. A survivor is a
missing test, dead code, or a change without effect. Everything happens in a copy of the checkout.
"""

import argparse
import ast
import json
import os
import random
import re
import shlex
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from cosmic_ray.work_db import WorkDB, use_db
from cosmic_ray.work_item import TestOutcome, WorkerOutcome, WorkResult

from tests.mistakes.plant import ROOT, copy_checkout
from tests.runner.covering import MIN_TIMEOUT_S, PYTEST, TIMEOUT_FACTOR

COSMIC_RAY = [sys.executable, "-m", "cosmic_ray.cli"]
SESSION = "session.sqlite"
CONFIG = "cosmic-ray.toml"
# Most of Cosmic Ray's mutants replace an operator by a bitwise one or by `is`. They take time and teach nothing.
UNHELPFUL_OPERATORS = re.compile(r"ReplaceBinaryOperator_\w+_(Bit\w+|.Shift|Pow|Mod)$|Operator_(?!Is)\w+_Is(Not)?$")


class UsageError(Exception):
    pass


def mirrored_tests(file: Path) -> Path:
    """The nearest folder of tests that mirrors the file's folder."""
    parts = file.parent.parts[1:] if file.parts[0] == "zmesh" else file.parent.parts
    for length in range(len(parts), 0, -1):
        folder = Path("tests", *parts[:length])
        if (ROOT / folder).is_dir():
            return folder
    raise UsageError(f"no folder of tests mirrors {file}: name the tests with TESTS=")


def annotation_spans(file: Path) -> list[tuple[tuple[int, int], tuple[int, int]]]:
    """Where the file has type annotations. They are never evaluated, so their mutants would all survive."""
    nodes = ast.walk(ast.parse(file.read_text(encoding="utf-8")))
    found = [getattr(node, "annotation", None) or getattr(node, "returns", None) for node in nodes]
    return [((each.lineno, each.col_offset), (each.end_lineno, each.end_col_offset)) for each in found if each]


def changed_lines(file: Path, since: str) -> set[int]:
    diff = subprocess.check_output(["git", "diff", "-U0", since, "--", file], cwd=ROOT, text=True)
    hunks = re.findall(r"^@@ \S+ \+(\d+)(?:,(\d+))? @@", diff, re.MULTILINE)
    return {line for start, count in hunks for line in range(int(start), int(start) + int(count or 1))}


def select_mutants(session: WorkDB, options: argparse.Namespace) -> tuple[int, int]:
    """Skip the mutants that are not to be tested. Returns how many remain, and how many were eligible."""
    annotations = {file: annotation_spans(ROOT / file) for file in options.files}
    changed = {file: changed_lines(file, options.since) for file in options.files if options.since}

    def is_eligible(mutation):
        if UNHELPFUL_OPERATORS.search(mutation.operator_name):
            return False
        if options.since and mutation.start_pos[0] not in changed[mutation.module_path]:
            return False
        return not any(start <= tuple(mutation.start_pos) < end for start, end in annotations[mutation.module_path])

    mutations = {item.job_id: item.mutations[0] for item in session.work_items}
    eligible = [job for job, mutation in mutations.items() if is_eligible(mutation)]
    eligible.sort(key=lambda job: (mutations[job].module_path, mutations[job].operator_name, mutations[job].occurrence))
    chosen = random.Random(options.seed).sample(eligible, min(options.sample or len(eligible), len(eligible)))
    skipped = list(mutations.keys() - set(chosen))
    session.set_multiple_results(skipped, WorkResult(worker_outcome=WorkerOutcome.SKIPPED))
    return len(chosen), len(eligible)


def report(session: WorkDB) -> int:
    """Print the survivors and a summary. Returns the exit code."""
    tested = [
        (item.mutations[0], result)
        for item, result in session.completed_work_items
        if result.worker_outcome != WorkerOutcome.SKIPPED
    ]
    survivors = [(mutation, result) for mutation, result in tested if result.test_outcome != TestOutcome.KILLED]
    for mutation, result in sorted(survivors, key=lambda each: (each[0].module_path, each[0].start_pos)):
        verdict = "survived" if result.test_outcome == TestOutcome.SURVIVED else "could not be tested"
        print(f"\n{mutation.module_path}:{mutation.start_pos[0]}: {verdict}")
        print(*re.findall(r"^[-+](?!--|\+\+).*", result.diff or "", re.MULTILINE), sep="\n")
    print(f"\n{len(tested) - len(survivors)} of {len(tested)} mutants were killed")
    return 1 if survivors else 0


def run(options: argparse.Namespace, copy: Path) -> int:
    for file in options.files:
        if file.suffix != ".py" or not (ROOT / file).is_file():
            raise UsageError(f"{file} is not a Python file of this checkout")
    verify = ["git", "rev-parse", "--verify", "--quiet", f"{options.since}^{{commit}}"]
    if options.since and subprocess.run(verify, cwd=ROOT, capture_output=True).returncode:
        raise UsageError(f"SINCE={options.since} is not a commit of this checkout")
    tests = options.tests or sorted({str(mirrored_tests(file)) for file in options.files})
    command = [*PYTEST, *(f"--record-lines={file}" for file in options.files), *tests]
    environment = os.environ | {"PYTHONPATH": str(copy)}
    copy_checkout(copy)

    print(f"== without mutants: {' '.join(tests)}", flush=True)
    began = time.monotonic()
    baseline = subprocess.run(command, cwd=copy, env=environment, capture_output=True, text=True)
    duration_s = time.monotonic() - began
    if baseline.returncode:
        raise UsageError(f"the tests must pass without mutants:\n{baseline.stdout[-2000:]}{baseline.stderr[-2000:]}")

    (copy / CONFIG).write_text(
        "[cosmic-ray]\n"
        f"module-path = {json.dumps([str(file) for file in options.files])}\n"
        f"timeout = {2 * MIN_TIMEOUT_S + TIMEOUT_FACTOR * duration_s}\n"  # tests.runner.covering has a shorter one
        f"test-command = {json.dumps(shlex.join([sys.executable, '-m', 'tests.runner.covering']))}\n"
        '[cosmic-ray.distributor]\nname = "local"\n',
        encoding="utf-8",
    )
    subprocess.run([*COSMIC_RAY, "init", CONFIG, SESSION], cwd=copy, env=environment, check=True)
    with use_db(copy / SESSION) as session:
        chosen, eligible = select_mutants(session, options)
    print(f"== {chosen} of {eligible} mutants; one that survives takes up to {duration_s:.0f} s", flush=True)

    # Python tells a stale compiled file by size and second, and a mutant may match both. A directory in its
    # place keeps it from being written: the tests' child processes ignore PYTHONDONTWRITEBYTECODE.
    for file in options.files:
        for compiled in (copy / file).parent.glob(f"__pycache__/{file.stem}.*"):
            compiled.unlink()
        (copy / file).parent.joinpath("__pycache__").mkdir(exist_ok=True)
        (copy / file).parent.joinpath("__pycache__", f"{file.stem}.{sys.implementation.cache_tag}.pyc").mkdir()
    subprocess.run([*COSMIC_RAY, "exec", CONFIG, SESSION], cwd=copy, env=environment, check=True)
    with use_db(copy / SESSION) as session:
        return report(session)


def in_checkout(name: str) -> Path:
    """Relative to the root, and not through the links ``zmesh/tools`` and ``zmesh/patterns``."""
    return Path(name).resolve().relative_to(ROOT.resolve())


def main() -> int:
    parser = argparse.ArgumentParser(prog="make mutants", description=__doc__)
    parser.add_argument("files", nargs="*", type=in_checkout, help="FILES: the source files to mutate")
    parser.add_argument("--tests", nargs="*", help="TESTS: files or folders (default: the folders that mirror FILES)")
    parser.add_argument("--since", help="SINCE: mutate only the lines that have changed since this commit")
    parser.add_argument("--sample", type=int, default=0, help="SAMPLE: test only this many, chosen at random")
    parser.add_argument("--seed", type=int, default=0, help="SEED: another sample")
    options = parser.parse_args()
    if not options.files:
        parser.error('name the files to mutate, as in: make mutants FILES="zmesh/base/backoff.py"')
    try:
        with tempfile.TemporaryDirectory(prefix="zmesh-mutants-") as directory:
            return run(options, Path(directory))
    except UsageError as error:
        print(f"make mutants: {error}", file=sys.stderr)
        return 2


if __name__ == "__main__":
    sys.exit(main())
