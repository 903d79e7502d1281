"""What a node logs when it creates a mesh."""

from __future__ import annotations

from pathlib import Path

import pytest

from zmesh import NetworkConfig
from zmesh.node.real_environment import take_identity


@pytest.mark.parametrize(("join", "warnings"), [(None, 0), ("", 1), ("\n", 1)])
def test_creating_a_mesh_is_logged_once_with_a_warning_for_an_empty_join_string(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, join: str | None, warnings: int
) -> None:
    if join is not None:
        monkeypatch.setenv("ZMESH_JOIN", join)
    with caplog.at_level("INFO", "zmesh"):
        for _ in range(2):
            take_identity(NetworkConfig(home=tmp_path)).release()
    assert caplog.text.count(f"created the mesh 'default' in {tmp_path}") == 1
    assert caplog.text.count("ZMESH_JOIN is set but empty") == warnings
