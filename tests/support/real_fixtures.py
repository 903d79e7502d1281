"""Fixtures of the tests with real sockets and processes. The ``conftest.py`` of each ``real`` folder imports them."""

from __future__ import annotations

import logging
import subprocess
import zlib
from pathlib import Path

import pytest

from tests.support.real_meshes import LOOPS
from tests.tools.programs import ROOT

__all__ = ["home", "log_at_info_level", "pytest_generate_tests"]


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


def source_of(commit: str, tmp_path: Path) -> Path:
    """Unpack a commit."""
    packed = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=False)
    if packed.returncode:
        pytest.skip(f"the commit {commit} is not in this clone")
    source = tmp_path / "source"
    source.mkdir()
    subprocess.run(["tar", "x"], cwd=source, input=packed.stdout, check=True)
    return source
