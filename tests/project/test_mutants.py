"""``make mutants`` tells tests that notice a change from tests that do not."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.runner.covering import covering_tests

pytestmark = [pytest.mark.computes, pytest.mark.system]  # `make test-all` installs Cosmic Ray

ROOT = Path(__file__).parents[2]
SOURCE = "zmesh/base/backoff.py"


def mutants(*arguments):
    pytest.importorskip("cosmic_ray", reason="`make mutants` installs it")
    command = [sys.executable, "-m", "tests.runner.mutants", *map(str, arguments)]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True)


@pytest.mark.parametrize(
    ("assertion", "code", "summary"),
    [("now == original", 0, "2 of 2 mutants were killed"), ("now", 1, "0 of 2 mutants were killed")],
)
def test_survivors_are_listed_and_fail_the_command(tmp_path, assertion, code, summary):
    before = (ROOT / SOURCE).read_bytes()
    (tmp_path / "test_source.py").write_text(
        "from pathlib import Path\n"
        "def test_source():\n"
        f"    now, original = Path({SOURCE!r}).read_text(), Path({str(ROOT / SOURCE)!r}).read_text()\n"
        f"    assert {assertion}\n"
    )
    done = mutants(SOURCE, "--tests", tmp_path / "test_source.py", "--sample", 2)
    assert (done.returncode, done.stdout.splitlines()[-1]) == (code, summary), done.stderr
    assert done.stdout.count(": survived") == 2 * code
    assert (ROOT / SOURCE).read_bytes() == before


def test_a_file_that_does_not_exist_is_refused():
    done = mutants("zmesh/missing.py")
    assert (done.returncode, done.stderr) == (
        2,
        "make mutants: zmesh/missing.py is not a Python file of this checkout\n",
    )


def test_an_unknown_commit_is_refused():
    done = mutants(SOURCE, "--since", "no-such-commit")
    assert (done.returncode, done.stderr) == (
        2,
        "make mutants: SINCE=no-such-commit is not a commit of this checkout\n",
    )


def test_a_mutant_runs_the_tests_of_its_line_and_the_quickest_first(tmp_path):
    source = tmp_path / "source.py"
    text = "LIMIT = 1\ndef f():\n    if LIMIT:\n        return 2\n"
    record = {
        "files": {str(source): {"text": text, "lines": {"4": ["slow", "quick"]}}},
        "paths": dict.fromkeys(["slow", "quick", "other"]),
        "durations_s": {"slow": 2, "quick": 1, "other": 0},
    }
    source.write_text(text.replace("2", "3"))
    assert covering_tests(record) == ["quick", "slow"]
    source.write_text(text.replace("1", "0"))
    assert covering_tests(record) == ["quick", "slow", "other"]
