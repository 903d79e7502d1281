"""Trials are repeated exactly, shrunk to what a bug needs, and named after the commit of what was tested."""

from __future__ import annotations

import dataclasses
import re
import subprocess
import sys
from functools import cache
from itertools import islice
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.testing.bugs import BuggySubject
from zmesh.base.version import __version__
from zmesh.errors import UsageError
from zmesh.testing import trials
from zmesh.testing.__main__ import main
from zmesh.testing.scenario import Outcome, Scenario, draw_scenario, from_json, run_trial, to_json
from zmesh.testing.trials import SUBJECTS, digests, replay, revision_of, revision_of_subject, shrink


@pytest.mark.slow
@pytest.mark.parametrize("subject", [name for name in SUBJECTS if name not in ("mesh", "guards")])  # they take long
def test_replay_is_exact_in_other_processes_with_other_hash_seeds(subject: str) -> None:
    assert replay(subject, range(1), 2, 1, lambda: None) == []


def test_another_seed_gives_another_run() -> None:
    one, other = digests("delivery", range(2))
    assert one != other


@pytest.mark.slow
def test_what_depends_on_the_order_of_a_set_is_found_out(capsys: pytest.CaptureFixture[str]) -> None:
    disorderly = "tests.testing.bugs:DisorderlySubject"
    assert main(["replay", disorderly, "--seeds", "2", "--replays", "4", "--jobs", "1"]) == 1
    assert "differs with PYTHONHASHSEED=" in capsys.readouterr().out


def run(scenario: Scenario) -> Outcome:
    return run_trial(scenario, BuggySubject)


@cache
def failing(count: int) -> list[Outcome]:
    outcomes = (run(draw_scenario(BuggySubject.settings, seed)) for seed in range(60))
    return list(islice((outcome for outcome in outcomes if outcome.is_failure), count))


@pytest.mark.slow
def test_what_is_left_is_what_the_bug_needs() -> None:
    found = failing(4)
    assert len(found) == 4
    for outcome in found:
        shrunk = shrink(outcome, run)
        scenario = shrunk.outcome.scenario
        assert sorted(fault.kind for fault in scenario.faults) == ["cut_out", "kill"], outcome.scenario.seed
        assert (scenario.nodes, scenario.loss, scenario.drift, scenario.skew_s) == (2, 0.0, 0.0, 0.0)
        assert scenario.fault_s < 10.0
        assert shrunk.trials < 400
        assert shrunk.outcome.signature == outcome.signature
        again = run(from_json(to_json(scenario)))
        assert again == shrunk.outcome


def test_without_any_of_its_faults_it_does_not_fail() -> None:
    scenario = shrink(failing(1)[0], run).outcome.scenario
    for index in range(len(scenario.faults)):
        faults = scenario.faults[:index] + scenario.faults[index + 1 :]
        assert not run(replace(scenario, faults=faults)).is_failure


def test_it_does_not_slip_to_another_bug() -> None:
    """A scenario with an unknown kind of fault fails too, but differently."""
    outcome = failing(1)[0]
    first = outcome.scenario.faults[0]
    slippery = replace(first, kind="unheard of", at=outcome.ended_at + 1.0)
    with_trap = run(replace(outcome.scenario, faults=(*outcome.scenario.faults, slippery)))
    assert with_trap.signature == outcome.signature
    assert shrink(with_trap, run).outcome.signature == outcome.signature


def test_only_a_failure_can_be_shrunk_and_trials_are_bounded() -> None:
    fine = run(Scenario("bug", 1, 2, 5.0, 5.0))
    assert not fine.is_failure
    with pytest.raises(UsageError):
        shrink(fine, run)
    assert shrink(failing(1)[0], run, max_trials=7).trials == 7


def test_signatures_tell_bugs_apart_and_not_their_details() -> None:
    def outcome(failure: str) -> Outcome:
        return dataclasses.replace(failing(1)[0], failure=failure)

    one = outcome("safety violation, 5.077877 s at n0: n1 was silent for 2.1 s")
    assert one.signature == outcome("safety violation, 6.1 s at n3: n2 was silent for 3 s").signature
    assert one.signature != outcome("safety violation, 5.077877 s at n0: something else").signature
    assert outcome("liveness failure, 5 s: after 20.0 s without faults: x").signature == "liveness failure: "
    assert outcome("").signature == ""


VERSION = f"zmesh {__version__}"


def git(project: Path, *arguments: str) -> str:
    command = ["git", "-C", str(project), "-c", "user.name=a", "-c", "user.email=a@b", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """A user's repository with one program in it."""
    made = tmp_path / "myproject"
    (made / "src").mkdir(parents=True)
    (made / "src" / "program.py").write_text("a = 1\n", encoding="utf-8")
    git(made, "init", "-q")
    git(made, "add", ".")
    git(made, "commit", "-q", "-m", "first")
    return made


def test_the_commit_is_that_of_the_repository_of_the_program(project: Path) -> None:
    commit = git(project, "rev-parse", "--short=12", "HEAD")
    program = project / "src" / "program.py"
    assert revision_of(program) == f"commit {commit} of myproject, {VERSION}"
    program.write_text("a = 2\n", encoding="utf-8")
    assert revision_of(program) == f"commit {commit}+ of myproject, {VERSION}"


def test_without_a_repository_it_is_the_version_of_zmesh(
    project: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GIT_CEILING_DIRECTORIES", str(tmp_path))
    alone = tmp_path / "alone.py"
    alone.touch()
    installed = project / "site.py"  # in a repository, and not a part of it
    installed.touch()
    assert [revision_of(path) for path in (alone, installed, None, tmp_path / "none.py")] == [VERSION] * 4


def test_without_git_it_is_the_version_of_zmesh(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    assert revision_of(project / "src" / "program.py") == VERSION


def test_subjects_of_zmesh_are_of_zmesh() -> None:
    said = revision_of(trials.__file__)
    assert re.fullmatch(rf"(commit [0-9a-f]{{12}}\+? of zmesh, )?{re.escape(VERSION)}", said)
    assert revision_of_subject("no.such.module:Class") == VERSION


@pytest.mark.slow
def test_a_failing_test_of_a_project_says_its_commit(project: Path) -> None:
    (project / "conftest.py").write_text('pytest_plugins = ["zmesh.testing.plugin"]\n', encoding="utf-8")
    (project / "test_it.py").write_text("def test_it(simulation):\n    assert False\n", encoding="utf-8")
    git(project, "add", ".")
    git(project, "commit", "-q", "-m", "second")
    commit = git(project, "rev-parse", "--short=12", "HEAD")
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "--zmesh-seeds", "1"]
    done = subprocess.run(command, cwd=project, capture_output=True, text=True, check=False)
    assert f"commit {commit} of myproject, {VERSION}" in done.stdout.splitlines()
