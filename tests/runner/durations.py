"""A plugin of pytest that measures the CPU time of each test, and ``slow.txt``, the list of the costly ones.

PYTEST_DONT_REWRITE: ``conftest.py`` imports this module before pytest loads it.

A listed test has the marker ``slow``. ``python -m tests.runner.run TIER --record`` updates the list from the tests
that it runs. A new test is not listed, so CI runs it until it has been recorded.
"""

import os
from pathlib import Path

import pytest

from tests.runner.selection import name_of

SLOW_TESTS = Path(__file__).with_name("slow.txt")
HEADER = "# Written by `make test-all RECORD=1`: see durations.py.\n"
LIMIT_CPU_S = 0.5
# Nearly every test with a server, a browser or network namespaces exceeds the ordinary limit.
SYSTEM_LIMIT_CPU_S = 5.0
# A change in any area can break released programs and their data, so these tests are never listed.
NEVER_LISTED = ("released/",)
CPU_AT_SETUP = pytest.StashKey[float]()


def read_slow_names(path: Path = SLOW_TESTS) -> set[str]:
    return set(path.read_text(encoding="utf-8").removeprefix(HEADER).splitlines())


def record(costs: dict[str, float], path: Path = SLOW_TESTS) -> None:
    """Update the list. A cost is a test's CPU time divided by its limit. Tests without one keep their entries."""
    names = read_slow_names(path)
    names |= {name for name, cost in costs.items() if cost > 1}
    # A test leaves the list only well below its limit, so that a noisy machine changes few lines.
    names -= {name for name, cost in costs.items() if cost < 0.5}
    lines = [f"{name}\n" for name in sorted(names) if not name.startswith(NEVER_LISTED)]
    path.write_text(HEADER + "".join(lines), encoding="utf-8")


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
        limit_s = SYSTEM_LIMIT_CPU_S if item.get_closest_marker("system") else LIMIT_CPU_S
        cost = (cpu_time_s() - item.stash[CPU_AT_SETUP]) / limit_s
        item.user_properties += [("name", name_of(item)), ("cost", cost)]
