"""No change makes the ordinary paths slower unnoticed. The counts come from the simulator, so load has no effect."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
pytestmark = [pytest.mark.computes, pytest.mark.slow]


def costs(*arguments: object) -> subprocess.CompletedProcess[str]:
    """Run the script in a new process, because a tracer or log handler of another test would add calls."""
    command = [sys.executable, str(ROOT / "perf/costs.py"), *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, env={**os.environ, "PYTHONPATH": str(ROOT)})


def test_python_calls_per_operation_are_within_their_budgets() -> None:
    done = costs("--check")
    assert done.returncode == 0, done.stdout + done.stderr


def test_counts_repeat_and_fail_the_check_above_five_percent(tmp_path: Path) -> None:
    budgets = tmp_path / "budgets.json"
    budgets.write_text("{}")
    assert costs("--case", "request", "--budgets", budgets, "--record").returncode == 0
    burst, paced = json.loads(budgets.read_text()).values()
    budgets.write_text(json.dumps({"request, burst": burst / 1.04, "request, 20 per second": paced / 1.06}))
    done = costs("--case", "request", "--budgets", budgets, "--check")
    assert done.returncode == 1
    assert "Over budget: request, 20 per second. " in done.stdout
    assert [float(line.split()[-2]) for line in done.stdout.splitlines()[1:3]] == [burst, paced]


def test_parallel_jobs_share_the_cost_of_their_commits() -> None:
    done = costs("--case", "step", "--parallel", 5)
    assert done.returncode == 0, done.stderr
    *_, total, budget_of_one_job = done.stdout.splitlines()[1].split()
    assert float(total) < 0.8 * float(budget_of_one_job)
