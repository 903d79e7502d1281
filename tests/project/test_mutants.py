"""``make mutants`` tells tests that notice a change from tests that do not."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.computes, pytest.mark.system]  # `make test-rest` installs Cosmic Ray

ROOT = Path(__file__).parents[2]
SOURCE = "zmesh/base/backoff.py"


def mutants(*arguments):
    pytest.importorskip("cosmic_ray", reason="`make mutants` installs it")
    command = [sys.executable, "-m", "tests.mutants", *map(str, arguments)]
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
