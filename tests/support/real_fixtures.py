"""Fixtures of the tests with real sockets and processes. The ``conftest.py`` of each ``real`` folder imports them."""

from __future__ import annotations

import logging
import os
import subprocess
import zlib
from pathlib import Path

import pytest

from tests.support.real_meshes import LOOPS
from tests.tools.programs import ROOT

__all__ = ["earlier_version", "home", "log_at_info_level", "pytest_generate_tests", "version_without_relays"]

# A race inside a release makes every test that runs this release flaky, whatever today's code does. So ``source_of``
# applies the commit that fixed the race. Such a commit must change no message format, stored format or public name.
#
# In 0.6 and 0.7, about one job worker in a thousand never connects to its own dispatcher, and runs no job.
BACKPORTS = {"5c7896a0": "11dda39d7", "fa555892": "11dda39d7"}


@pytest.fixture
def home(tmp_path: Path) -> Path:
    """A home directory that is not there yet."""
    return tmp_path / "home"


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """A test with the argument ``loop`` runs on each event loop. Its name decides which of them is marked slow."""
    if "loop" in metafunc.fixturenames:
        quick = list(LOOPS)[zlib.crc32(metafunc.function.__name__.encode()) % len(LOOPS)]
        metafunc.parametrize(
            "loop", [pytest.param(name, marks=() if name == quick else pytest.mark.slow) for name in LOOPS]
        )


@pytest.fixture(autouse=True)
def log_at_info_level(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, logger="zmesh")


@pytest.fixture(params=["3bc55f2", "3503b9f"], ids=["0.1", "0.2"])
def earlier_version(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """The source of a version that was released before there were rulings of the authority."""
    return source_of(request.param, tmp_path)


@pytest.fixture
def version_without_relays(tmp_path: Path) -> Path:
    """The source of the last such release."""
    return source_of("19455695", tmp_path)


def source_of(commit: str, tmp_path: Path) -> Path:
    """Unpack a commit, with its fix from ``BACKPORTS``."""
    packed = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=False)
    if packed.returncode:
        pytest.skip(f"the commit {commit} is not in this clone")
    source = tmp_path / "source"
    source.mkdir()
    subprocess.run(["tar", "x"], cwd=source, input=packed.stdout, check=True)
    if commit in BACKPORTS:
        patch = subprocess.check_output(["git", "diff-tree", "--patch", BACKPORTS[commit], "--", "zmesh"], cwd=ROOT)
        # Inside another repository, git would skip the patch's files without an error.
        environment = os.environ | {"GIT_CEILING_DIRECTORIES": str(tmp_path)}
        subprocess.run(["git", "apply"], cwd=source, input=patch, env=environment, check=True)
    return source
