"""What CONTRIBUTING.md tells a new contributor about pytest is true."""

import re
import runpy
import shutil
import subprocess
import sys

import pytest

from tests.runner.plain_pytest import QUICK_TIER_NOTE
from tests.tools.programs import ROOT, environment

pytestmark = pytest.mark.computes

CONFTEST = """
from tests.runner import selection

selection.quick_files = lambda: {"test_listed.py"}
pytest_plugins = ["tests.runner.plain_pytest"]
"""
LISTED = """
import pytest

@pytest.mark.quick
def test_quick(): ...

def test_other(): ...
"""
# pytest-asyncio is no dependency. These files have its entry point, and the warning with which its version 1.5 starts.
PYTEST_ASYNCIO = {
    "stand_in-1.dist-info/METADATA": "Name: stand-in\nVersion: 1",
    "stand_in-1.dist-info/entry_points.txt": "[pytest11]\nasyncio = stand_in",
    "stand_in.py": """
import warnings, pytest

def pytest_configure():
    warnings.warn(pytest.PytestDeprecationWarning("asyncio_default_fixture_loop_scope is unset"))
""",
}


def run_pytest(directory, *arguments):
    """Run pytest on a project of three tests, of which one is quick. Returns its output."""
    files = {
        "pytest.ini": "[pytest]\nmarkers = quick",
        "conftest.py": CONFTEST,
        "test_listed.py": LISTED,
        "test_unlisted.py": "async def test_async(mesh): ...",
    }
    for name, text in files.items():
        (directory / name).write_text(text, encoding="utf-8")
    command = [sys.executable, "-m", "pytest", "-q", "--color=no", "--disable-plugin-autoload", *arguments]
    return subprocess.run(command, cwd=directory, env=environment(directory), capture_output=True, text=True).stdout


def test_plain_pytest_runs_the_quick_tier_and_says_so(tmp_path):
    assert f"{QUICK_TIER_NOTE}\n1 passed, 1 deselected" in run_pytest(tmp_path)


@pytest.mark.sweep
@pytest.mark.parametrize("arguments", [["."], ["-k", "async"], ["-m", "not quick"], ["--lf"]], ids=" ".join)
def test_a_selection_reaches_other_tests_and_an_async_one_names_its_decorators(tmp_path, arguments):
    output = run_pytest(tmp_path, *arguments)
    assert "@simulated from tests.support.meshes" in output
    assert QUICK_TIER_NOTE not in output


def test_the_projects_settings_work_beside_pytest_asyncio(tmp_path):
    for name, text in (PYTEST_ASYNCIO | {"test_listed.py": LISTED}).items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text, encoding="utf-8")
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    command = [sys.executable, "-m", "pytest", "test_listed.py"]
    variables = environment(tmp_path) | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": ""}
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_first_test_of_the_contributors_guide_passes(tmp_path):
    (example,) = re.findall(r"```python\n(.*?)```", (ROOT / "CONTRIBUTING.md").read_text("utf-8"), re.DOTALL)
    (tmp_path / "example.py").write_text(example, encoding="utf-8")
    runpy.run_path(str(tmp_path / "example.py"))["test_message_arrives_after_a_partition"]()
