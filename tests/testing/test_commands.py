"""The programs: one seed, many seeds, replays, shrinking; and what they say when something fails."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.testing.bugs import BuggySubject, FineSubject
from zmesh.base.version import __version__
from zmesh.testing import World, assert_holds
from zmesh.testing.__main__ import main
from zmesh.testing.scenario import draw_scenario, from_json, to_json
from zmesh.testing.trials import SUBJECTS, TrialRow, name_of, resolve, run_seed, soak

ROOT = Path(__file__).parents[2]
BUGGY, FINE = "tests.testing.bugs:BuggySubject", "tests.testing.bugs:FineSubject"
FAILING = next(seed for seed in range(50) if run_seed(BUGGY, seed).failure)


def run_program(*arguments: str, cwd: Path = ROOT) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "zmesh.testing", *arguments]
    return subprocess.run(command, cwd=cwd, capture_output=True, text=True)


def test_a_seed_that_holds(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", FINE, "--seed", "3"]) == 0
    assert "seed 3 passed" in capsys.readouterr().out


def test_a_failure_says_how_to_see_it_again(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", BUGGY, "--seed", str(FAILING)]) == 1
    first = capsys.readouterr().out
    assert f"python -m zmesh.testing run {BUGGY} --seed {FAILING}" in first
    assert "was silent for" in first
    assert re.search(rf"seed {FAILING}, (commit [0-9a-f]{{12}}\+? of \S+, )?zmesh {re.escape(__version__)}, ", first)
    assert main(["run", BUGGY, "--seed", str(FAILING)]) == 1
    assert capsys.readouterr().out == first


@pytest.mark.slow
def test_a_shrunk_scenario_is_saved_and_fails_again(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    saved = tmp_path / "small.json"
    assert main(["run", BUGGY, "--seed", str(FAILING), "--shrink", "--save", str(saved)]) == 1
    assert "faults to 2 in" in capsys.readouterr().out
    assert len(from_json(saved.read_text(encoding="utf-8")).faults) == 2
    assert main(["run", BUGGY, "--scenario", str(saved)]) == 1
    assert "was silent for" in capsys.readouterr().out


def written(path: Path, **changes: object) -> Path:
    """A scenario of ``FINE``, edited."""
    scenario = json.loads(to_json(draw_scenario(FineSubject.settings, 1))) | changes
    path.write_text(json.dumps(scenario), encoding="utf-8")
    return path


def test_an_edited_scenario_is_run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    pause = {"kind": "pause", "at": 1.0, "for_s": 0.5, "hosts": ["n3"], "amount": 0}
    assert main(["run", FINE, "--scenario", str(written(tmp_path / "s.json", faults=[pause]))]) == 0
    assert "1 faults" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("changes", "told"),
    [
        ({"seed": "x"}, "is not a scenario: Expected `int`, got `str` - at `$.seed`"),
        ({"subject": "other"}, "the scenario is for the subject 'other', not 'fine'"),
        ({"nodes": 0}, "nodes=0 must be at least 1"),
        ({"loss": 2.0}, "loss=2.0 must be a fraction from 0 to 1"),
        ({"settle_s": -1}, "settle_s=-1.0 must not be negative"),
        ({"delay_s": [1.0, 0.5]}, "delay_s=[1.0, 0.5] must be [minimum, mean]"),
        ({"faults": [{"kind": "pause"}]}, "is not a scenario: Object missing required field `at`"),
        ({"faults": [{"kind": "x", "at": 1, "for_s": 1, "hosts": ["n0"]}]}, "fault 0: unknown fault kind 'x'; known: "),
        ({"faults": [{"kind": "kill", "at": -1, "for_s": 1, "hosts": ["n0"]}]}, "fault 0: at=-1.0 and for_s=1.0 must"),
        ({"faults": [{"kind": "kill", "at": 1, "for_s": 1, "hosts": ["n9"]}]}, "no host 'n9'; its hosts: n0, n1, n2"),
        ({"faults": [{"kind": "kill", "at": 1, "for_s": 1, "hosts": []}]}, "fault 0: the fault 'kill' needs a host"),
        ({"faults": [{"kind": "disconnect", "at": 1, "for_s": 0, "hosts": ["n0"]}]}, "'disconnect' needs two hosts"),
    ],
)
def test_a_scenario_that_makes_no_sense_is_refused_in_one_line(
    changes: dict[str, object], told: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["run", FINE, "--scenario", str(written(tmp_path / "bad.json", **changes))]) == 2
    said = capsys.readouterr().err
    assert told in said
    assert said.startswith(f"python -m zmesh.testing: {tmp_path / 'bad.json'}")
    assert said.count("\n") == 1


@pytest.mark.parametrize(
    ("content", "told"),
    [(b"not json", "is not JSON"), (b"\xff\xfe", "is not JSON"), (None, "No such file or directory")],
)
def test_a_file_that_is_no_scenario_is_refused_in_one_line(
    content: bytes | None, told: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "bad.json"
    if content is not None:
        path.write_bytes(content)
    assert main(["run", FINE, "--scenario", str(path)]) == 2
    said = capsys.readouterr().err
    assert str(path) in said
    assert told in said
    assert said.count("\n") == 1


@pytest.mark.parametrize("option", [("run", BUGGY, "--save"), ("soak", BUGGY, "--report")])
def test_a_path_that_cannot_be_written_is_refused_before_anything_runs(
    tmp_path: Path, option: tuple[str, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "file").write_text("in the way")
    assert main([*option, str(tmp_path / "file" / "below")]) == 2
    told = capsys.readouterr()
    assert f"{option[2]} {tmp_path}/file/below" in told.err
    assert "Errno" not in told.err
    assert told.out == "", "nothing ran"


@pytest.mark.slow
def test_a_soak_on_two_cores_finds_what_one_core_finds(tmp_path: Path) -> None:
    done = run_program("soak", BUGGY, "--seeds", "20", "--jobs", "2", "--report", str(tmp_path))
    assert done.returncode == 1, done.stderr
    (report,) = json.loads((tmp_path / "soak.json").read_text(encoding="utf-8"))
    rows: list[TrialRow] = []
    alone = soak(BUGGY, range(20), 1, rows.append)
    assert [row["seed"] for row in report["failures"]] == [row.seed for row in alone.failures]
    assert [row["digest"] for row in report["failures"]] == [row.digest for row in alone.failures]
    assert not report["is_interrupted"]
    assert (report["trials"], report["events"]) == (20, sum(row.events for row in rows))
    seed = alone.failures[0].seed
    assert f"python -m zmesh.testing run {BUGGY} --seed {seed}" in done.stdout
    assert f"FAILED {BUGGY} seed {seed}" in done.stderr
    assert (tmp_path / "soak.txt").read_text(encoding="utf-8") == done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("jobs", ["1", "2"])
def test_a_soak_does_not_show_what_the_nodes_of_its_seeds_warn_of(jobs: str) -> None:
    subject = "tests.testing.bugs:WarningSubject"
    assert run_program("run", subject).stderr == "nobody answers\n"
    assert run_program("soak", subject, "--seeds", "2", "--jobs", jobs).stderr == ""


@pytest.mark.slow
def test_an_interrupted_soak_reports_what_it_has_and_says_that_it_was(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "zmesh.testing", "soak", BUGGY, FINE, "--seeds", "100000", "--jobs", "2"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen([*command, "--report", str(tmp_path)], cwd=ROOT, start_new_session=True, **pipes) as soaking:
        assert soaking.stderr is not None
        assert "FAILED" in soaking.stderr.readline()  # it is under way
        os.killpg(soaking.pid, signal.SIGINT)  # as a terminal does it: the workers get it too
        told, errors = soaking.communicate()
    assert soaking.returncode == 130
    assert re.search(r"interrupted after \d+ of 100000 seeds from 0, \d+ failed", told)
    assert "Traceback" not in errors
    (report,) = json.loads((tmp_path / "soak.json").read_text(encoding="utf-8"))
    assert report["is_interrupted"]
    assert f"interrupted: {report['trials']} of 200000 seeds ran; the report is in {tmp_path}" in errors
    assert (tmp_path / "soak.txt").read_text(encoding="utf-8") == told


def test_an_interrupt_ends_any_command_with_a_word(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def interrupted(world: World, subject: object, scenario: object) -> float:
        signal.raise_signal(signal.SIGINT)
        return 0.0

    monkeypatch.setattr("zmesh.testing.scenario._run", interrupted)
    assert main(["run", FINE]) == 130
    assert capsys.readouterr().err == "python -m zmesh.testing: interrupted\n"


def test_a_soak_without_failures_succeeds() -> None:
    done = run_program("soak", FINE, "--seeds", "4", "--jobs", "1", "--first", "7")
    assert done.returncode == 0
    assert "4 of 4 seeds from 7, 0 failed" in done.stdout


@pytest.mark.parametrize("command", ["soak", "replay", "digests"])
@pytest.mark.parametrize("option", ["--seeds", "--jobs"])
@pytest.mark.parametrize("number", ["0", "-1", "many"])
def test_a_number_that_would_test_nothing_is_refused(
    command: str, option: str, number: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as ended:
        main([command, FINE, option, number])
    assert ended.value.code == 2
    assert f"argument {option}: '{number}' must be an integer of at least 1" in capsys.readouterr().err


def test_one_replay_compares_nothing(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["replay", FINE, "--replays", "1"])
    assert "'1' must be an integer of at least 2" in capsys.readouterr().err


def test_what_is_no_subject_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    for name in ("nothing", "zmesh.testing:World", "no.such.module:Class"):
        assert main(["run", name]) == 2
        assert name in capsys.readouterr().err


def test_a_subject_that_is_not_installed_is_said_to_be_with_the_tests(tmp_path: Path) -> None:
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests" / "__init__.py").touch()  # a user's own tests hide those of zmesh
    done = run_program("run", "raft", cwd=tmp_path)
    assert done.returncode == 2
    assert "the subject raft is not installed: it is in tests/subjects of zmesh's repository" in done.stderr
    assert done.stderr.count("\n") == 1


def test_subjects_have_one_name() -> None:
    assert [name_of(resolve(name)) for name in SUBJECTS] == list(SUBJECTS)
    assert resolve(name_of(BuggySubject)) is BuggySubject
    assert [resolve(name).settings.subject for name in SUBJECTS] == list(SUBJECTS)


def test_a_test_of_a_seed_fails_with_the_report() -> None:
    assert assert_holds(FineSubject, 1).settled_s == 0.0
    with pytest.raises(AssertionError, match=rf"was silent for(.|\n)*again: .*--seed {FAILING}"):
        assert_holds(BuggySubject, FAILING)


def test_an_exception_of_what_is_tested_is_a_failure_with_its_traceback(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", "tests.testing.bugs:BrokenSubject"]) == 1
    told = capsys.readouterr().out
    assert "exception, 0.000000 s: ZeroDivisionError: " in told
    assert "in start" in told
