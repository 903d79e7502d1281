"""A plugin of pytest for a contributor's first steps: ``pytest`` without a selection, and a new ``async def`` test."""

from __future__ import annotations

import inspect

import pytest

from tests.runner.selection import quick_files

RUNS_QUICK_TIER = pytest.StashKey[bool]()
QUICK_TIER_NOTE = "Plain pytest selects the quick tier. For other tests, name a folder or file, or run 'make test-all'."
NEEDS_DECORATOR = """\
an 'async def' test needs one of these decorators (see CONTRIBUTING.md):
  @simulated from tests.support.meshes, for nodes on a virtual clock
  @directed from tests.support.directed, for simulated nodes that the test kills or pauses
  @in_loop from tests.support.real_meshes, for real sockets and real time"""


def pytest_configure(config: pytest.Config) -> None:
    """Select the quick tier by default. The whole suite needs root and servers, and takes a minute to collect."""
    has_paths = config.args_source is pytest.Config.ArgsSource.ARGS
    has_filter = config.option.markexpr or config.option.keyword or config.getoption("lf", default=False)
    config.stash[RUNS_QUICK_TIER] = not (has_paths or has_filter) and config.invocation_params.dir == config.rootpath
    if config.stash[RUNS_QUICK_TIER]:
        config.args = sorted(map(str, quick_files()))
        config.option.markexpr = "quick"


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if config.stash[RUNS_QUICK_TIER]:
        terminalreporter.write_line(QUICK_TIER_NOTE)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Name the decorators before pytest misses a fixture ``mesh``. Only the author knows which clock a test needs."""
    if isinstance(item, pytest.Function) and inspect.iscoroutinefunction(item.obj):
        pytest.fail(NEEDS_DECORATOR, pytrace=False)
