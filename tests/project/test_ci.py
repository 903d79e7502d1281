"""``.ci/run`` runs all parts or the named one, and fails if any of them does. The workflow calls each part."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.runner import selection

pytestmark = pytest.mark.computes

ROOT = Path(__file__).parents[2]
# Each target notes that it has run, and fails if FAILING names it.
MAKEFILE = """
check site test test-newer test-requirements:
\techo $@ >> ran && [ $@ != "$$FAILING" ]
test-standard:
\tfor part in $(PARTS); do echo $$part >> ran; done; for part in $(PARTS); do [ $$part != "$$FAILING" ] || exit 1; done
.venv/%:
\ttrue
"""
STEPS = ["check", "site", "test", "test-newer", *selection.PARTS]


def run_ci(directory, *arguments, failing=""):
    """Run the script in a project with the Makefile above. Returns its exit code, and what it has run."""
    shutil.copytree(ROOT / ".ci", directory / ".ci")
    (directory / "Makefile").write_text(MAKEFILE, encoding="utf-8")
    (directory / ".venv").mkdir()
    (directory / "ran").touch()
    variables = {"PATH": os.environ["PATH"], "FAILING": failing}
    done = subprocess.run(["bash", directory / ".ci/run", *arguments], env=variables, capture_output=True)
    return done.returncode, sorted((directory / "ran").read_text(encoding="utf-8").split())


@pytest.mark.parametrize("failing", ["", *STEPS, "test-requirements"])
def test_everything_runs_once_and_any_failure_fails_the_run(tmp_path, failing):
    assert run_ci(tmp_path, failing=failing) == (1 if failing else 0, sorted([*STEPS, "test-requirements"]))


def test_the_jobs_of_the_workflow_together_run_everything_once(tmp_path):
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text(encoding="utf-8"))
    results = [run_ci(tmp_path / part, part) for part in workflow["jobs"]["ci"]["strategy"]["matrix"]["part"]]
    assert {code for code, _ in results} == {0}
    assert sorted(step for _, steps in results for step in steps) == sorted(STEPS)


def test_a_single_part_reports_its_failure(tmp_path):
    assert run_ci(tmp_path, "real", failing="real") == (2, ["real"])


@pytest.mark.parametrize("arguments", [["unknown"], [""], ["check", "quick"]], ids=repr)
def test_wrong_arguments_run_nothing(tmp_path, arguments):
    assert run_ci(tmp_path, *arguments) == (2, [])
