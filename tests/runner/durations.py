"""A plugin of pytest that measures the CPU time of each test, and ``slow.txt``, the list of the costly cases.

PYTEST_DONT_REWRITE: ``conftest.py`` imports this module before pytest loads it.

A listed case has the marker ``slow``, so CI skips it. ``make test-all RECORD=1`` updates the list from the cases that
it runs. It never adds a test's first case, so that each test keeps one in CI. No test fails for exceeding its limit,
because CPU times depend on the machine and its load.
"""

import os
import re
from math import inf
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.runner.selection import first_cases, is_extended, name_of

SLOW_TESTS = Path(__file__).with_name("slow.txt")
HEADER = "# Costly cases, with their CPU time if known. Written by `make test-all RECORD=1`: see durations.py.\n"
DURATION = re.compile(r"  # [\d.]+ s$")
# With these limits, all of CI takes less than 15 minutes on two cores. Real nodes are expensive to start, and servers,
# browsers and network namespaces even more so.
COMPUTES_LIMIT_CPU_S = 0.1
REAL_LIMIT_CPU_S = 0.25
SYSTEM_LIMIT_CPU_S = 5.0
# A change in any area can break these tests, and each of their cases covers another release, attack, rule or language.
NEVER_LISTED = ("released/", "security/", "project/", "bindings/")
CPU_AT_SETUP = pytest.StashKey[float]()
LIMIT = pytest.StashKey[float]()


class Measurement(NamedTuple):
    cpu_s: float
    limit_s: float


def read_slow_tests(path: Path = SLOW_TESTS) -> dict[str, str]:
    """The line of each listed case, by its name."""
    lines = path.read_text(encoding="utf-8").splitlines()
    return {DURATION.sub("", line): line for line in lines if not line.startswith("#")}


def limits_of(items: list[pytest.Item], listed: set[str]) -> list[float]:
    """The CPU time above which each item belongs in the list. Call it when their markers are complete."""
    kept = set(map(name_of, first_cases(items)))

    def limit_of(item: pytest.Item) -> float:
        name = name_of(item)
        if name not in listed and (is_extended(item) or name in kept or name.startswith(NEVER_LISTED)):
            return inf
        if item.get_closest_marker("system"):
            return SYSTEM_LIMIT_CPU_S
        return COMPUTES_LIMIT_CPU_S if item.get_closest_marker("computes") else REAL_LIMIT_CPU_S

    return [limit_of(item) for item in items]


def unlisted(measurements: dict[str, Measurement], path: Path = SLOW_TESTS) -> list[str]:
    """The cases that clearly belong in the list and are missing, the costliest first."""
    listed = read_slow_tests(path)
    names = [name for name, each in measurements.items() if each.cpu_s > 2 * each.limit_s and name not in listed]
    return sorted(names, key=lambda name: measurements[name].cpu_s, reverse=True)


def record(measurements: dict[str, Measurement], path: Path = SLOW_TESTS) -> None:
    """Update the list. Cases that were not measured keep their lines."""
    lines = read_slow_tests(path)
    for name, measured in measurements.items():
        if measured.cpu_s > measured.limit_s:
            lines[name] = f"{name}  # {measured.cpu_s:.1f} s"
        # A case leaves the list only well below its limit, so that noise moves few cases between the tiers.
        elif measured.cpu_s < measured.limit_s / 2:
            lines.pop(name, None)
    path.write_text(HEADER + "".join(f"{lines[name]}\n" for name in sorted(lines)), encoding="utf-8")


def cpu_time_s() -> float:
    """The CPU time of this process, and of the children that it has waited for."""
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item):
    item.stash[CPU_AT_SETUP] = cpu_time_s()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    try:
        return (yield)
    finally:
        cpu_s = round(cpu_time_s() - item.stash[CPU_AT_SETUP], 2)
        item.user_properties += [("name", name_of(item)), ("cpu_s", cpu_s), ("limit_s", item.stash[LIMIT])]
