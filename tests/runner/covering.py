"""Runs only the tests that execute a mutant's line, the quickest first. ``make mutants`` uses it in a copy.

As a plugin of pytest, with ``--record-lines``, it records which tests execute which lines. As a program, it finds the
line that differs from that record, and runs its tests. Code that runs at import, or only in other processes, belongs to
no test: for such a line, all tests run.
"""

import json
import os
import signal
import subprocess
import sys
from collections import Counter
from itertools import zip_longest
from pathlib import Path

import pytest

RECORD = Path("covering.json")
SELECTED = Path("selected.json")
PYTEST = [sys.executable, "-m", "pytest", "-xq", "-m", "not slow and not system", "-p", "tests.runner.covering"]
TIMEOUT_FACTOR = 3  # a mutant that makes the tests this many times slower counts as killed
MIN_TIMEOUT_S = 30.0


def pytest_addoption(parser):
    parser.addoption("--record-lines", action="append", default=[], metavar="FILE")
    parser.addoption("--only-selected", action="store_true")


def pytest_configure(config):
    if config.option.record_lines:
        config.pluginmanager.register(Recorder(config.option.record_lines))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    if config.option.only_selected:
        by_id = {item.nodeid: item for item in items}
        items[:] = [by_id[test] for test in json.loads(SELECTED.read_text()) if test in by_id]


class Recorder:
    def __init__(self, files):
        from coverage import Coverage

        self._files = files
        self._coverage = Coverage(data_file=None, include=files, config_file=False)
        self._coverage.set_option("run:core", "ctrace")  # the default of newer Pythons has no contexts
        self._coverage.set_option("run:disable_warnings", ["no-data-collected", "trace-changed"])
        self._paths = {}
        self._durations_s = Counter()

    def pytest_collection_finish(self):
        self._coverage.start()

    def pytest_runtest_setup(self, item):
        self._paths[item.nodeid] = str(item.path)
        self._coverage.switch_context(item.nodeid)

    def pytest_runtest_logreport(self, report):
        self._durations_s[report.nodeid] += report.duration

    def pytest_sessionfinish(self):
        self._coverage.stop()
        data = self._coverage.get_data()
        files = {
            file: {"text": Path(file).read_text(), "lines": data.contexts_by_lineno(os.path.realpath(file))}
            for file in self._files
        }
        RECORD.write_text(json.dumps({"files": files, "paths": self._paths, "durations_s": self._durations_s}))


def covering_tests(record):
    """The tests for the mutant that is in place, in the order in which they should run."""
    by_duration = sorted(record["paths"], key=record["durations_s"].get)
    for file, recorded in record["files"].items():
        pairs = zip_longest(Path(file).read_text().splitlines(), recorded["text"].splitlines())
        line = next((number for number, (now, before) in enumerate(pairs, 1) if now != before), None)
        if line is None:
            continue
        of_line = set(recorded["lines"].get(str(line), ()))
        is_indented = recorded["text"].splitlines()[line - 1].startswith(" " * 8)
        of_file = {test for tests in recorded["lines"].values() for test in tests}
        if of_line and (is_indented or len(of_line) > 1):  # a module that one test imports late runs in that test
            return [test for test in by_duration if test in of_line]
        return sorted(by_duration, key=lambda test: test not in of_file)
    return by_duration


def main():
    record = json.loads(RECORD.read_text())
    tests = covering_tests(record)
    SELECTED.write_text(json.dumps(tests))
    paths = dict.fromkeys(record["paths"][test] for test in tests)
    timeout_s = MIN_TIMEOUT_S + TIMEOUT_FACTOR * sum(record["durations_s"][test] for test in tests)
    with subprocess.Popen([*PYTEST, "--only-selected", "--tb=no", *paths], start_new_session=True) as process:
        try:
            code = process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            return 1
    return 0 if code == pytest.ExitCode.NO_TESTS_COLLECTED else code


if __name__ == "__main__":
    sys.exit(main())
