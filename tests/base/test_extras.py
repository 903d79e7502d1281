"""The install command in errors works as written, with and without pip."""

import shlex
import sys
import tomllib
from pathlib import Path

import pytest

from zmesh.base.extras import EXTRAS, install_advice

PYTHON = "/opt/my tools/bin/python"


def advised_command(extra: str) -> list[str]:
    return shlex.split(install_advice(extra).partition("with: ")[2])


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(sys, "executable", PYTHON)
    monkeypatch.setenv("PATH", str(tmp_path))


def test_the_packages_of_each_extra_are_those_of_pyproject() -> None:
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    assert {extra: tuple(project["optional-dependencies"][extra]) for extra in EXTRAS} == EXTRAS


def test_the_command_uses_the_pip_of_the_running_interpreter(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "pip.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "uv").touch(mode=0o755)
    assert advised_command("discovery") == [PYTHON, "-m", "pip", "install", *EXTRAS["discovery"]]


def test_the_command_uses_uv_where_there_is_no_pip(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setitem(sys.modules, "pip", None)
    (tmp_path / "uv").touch(mode=0o755)
    assert advised_command("etcd") == ["uv", "pip", "install", "--python", PYTHON, *EXTRAS["etcd"]]


def test_the_command_installs_pip_first_where_there_is_no_installer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pip", None)
    assert advised_command("etcd") == [PYTHON, "-m", "ensurepip", "&&", PYTHON, "-m", "pip", "install", *EXTRAS["etcd"]]
