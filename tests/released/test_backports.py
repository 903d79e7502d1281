"""The fixes that ``source_of`` applies to a release remove their races."""

import shutil
import subprocess
import sys

import pytest

from tests.support.real_fixtures import source_of
from tests.tools.programs import ROOT

ELECTION_TEST = "tests/functions/jobs/dispatch/test_own_election.py"


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["5c7896a0", "fa555892"])
def test_a_released_worker_runs_its_jobs_whenever_it_is_elected(tmp_path, commit):
    source = source_of(commit, tmp_path)
    shutil.copy(ROOT / ELECTION_TEST, source / ELECTION_TEST)
    command = [sys.executable, "-m", "pytest", "-q", f"--basetemp={tmp_path / 'pytest'}", ELECTION_TEST]
    result = subprocess.run(command, cwd=source, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
