"""Seeds of the patterns' checkers. They run as a command, because each seed forks, and some use signals."""

import subprocess
import sys

import pytest

from tests.patterns.checkers.__main__ import CHECKS
from tests.patterns.checkers.scenarios import SCENARIOS
from tests.patterns.peers import ROOT


def run_checkers(*arguments):
    command = [sys.executable, "-m", "tests.patterns.checkers", *map(str, arguments)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_a_server_accounts_for_a_flood_and_a_worker_pool_survives_faults():
    output = run_checkers("--seed", 2346, "--check", "lazy_pirate", "paranoid_pirate")
    assert "overload; blocking clients; CURVE: False; {'fair_queuing': True" in output
    assert "faults; asyncio clients; CURVE: True" in output


def test_threads_lose_no_wakeup_and_can_close_busy_objects():
    run_checkers("--check", "wakeups", "close")


@pytest.mark.slow
@pytest.mark.parametrize("check", [scenario.__name__ for scenario in SCENARIOS])
def test_default_arguments_are_safe_under_overload(check):
    run_checkers("--defaults", "--seeds", 4, "--check", check)


@pytest.mark.slow
@pytest.mark.parametrize("check", CHECKS)
def test_patterns_keep_their_invariants(check):
    run_checkers("--seeds", 4, "--check", check)
