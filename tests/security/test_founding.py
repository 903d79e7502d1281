"""When a node creates a mesh, and what it logs."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.tools.programs import Program, command
from zmesh import ConfigurationError, NetworkConfig
from zmesh.node.real_environment import take_identity


def test_creating_a_mesh_is_logged_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("INFO", "zmesh"):
        for _ in range(2):
            take_identity(NetworkConfig(home=tmp_path)).release()
    assert caplog.text.count(f"created the mesh 'default' in {tmp_path}") == 1


@pytest.mark.parametrize("join", ["", " ", "\r\n"])
def test_empty_join_string_creates_no_mesh(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, join: str) -> None:
    monkeypatch.setenv("ZMESH_JOIN", join)
    with pytest.raises(ConfigurationError, match=r"ZMESH_JOIN is set but empty.*`zmesh invite`.*`zmesh init`"):
        take_identity(NetworkConfig(home=tmp_path))
    assert not list(tmp_path.iterdir())


def test_empty_join_string_is_ignored_once_the_mesh_exists(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    take_identity(NetworkConfig(home=tmp_path)).release()
    monkeypatch.setenv("ZMESH_JOIN", "")
    take_identity(NetworkConfig(home=tmp_path)).release()
    with pytest.raises(ConfigurationError, match="there is no mesh 'lab'"):
        take_identity(NetworkConfig(home=tmp_path, mesh="lab"))


@pytest.mark.sweep
@pytest.mark.parametrize("arguments", [(), ("--agent", "app"), ("--agent", "app", "--workers", "1")])
def test_node_with_an_empty_join_string_exits(tmp_path: Path, arguments: tuple[str, ...]) -> None:
    with Program(command("zmesh-node", *arguments), home=tmp_path, more={"ZMESH_JOIN": ""}) as node:
        code, errors = node.wait()
    assert code == 2
    assert errors.startswith("zmesh-node: ZMESH_JOIN is set but empty")
    assert not (tmp_path / "default").exists()
