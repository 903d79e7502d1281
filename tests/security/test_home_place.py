"""The id that tells the programs of one home directory from those of its copies."""

from __future__ import annotations

from pathlib import Path

import pytest

from zmesh.security import home_place
from zmesh.security.home_place import HomePlace


def start(monkeypatch: pytest.MonkeyPatch, directory: Path, boot: bytes) -> HomePlace:
    monkeypatch.setattr(home_place, "boot_identity", lambda: boot)
    return HomePlace(directory)


def test_programs_of_one_directory_share_a_place_whatever_their_boot_ids(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = start(monkeypatch, tmp_path, b"host")
    container = start(monkeypatch, tmp_path, b"container")
    first.release()
    sandbox = start(monkeypatch, tmp_path, b"")
    container.release()
    sandbox.release()
    assert first.id == container.id == sandbox.id


@pytest.mark.parametrize("boots", [(b"one", b"other"), (b"", b"")], ids=["known", "hidden"])
def test_cloned_disk_with_the_same_files_and_inodes_gets_another_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, boots: tuple[bytes, bytes]
) -> None:
    places = set()
    for boot in boots:
        place = start(monkeypatch, tmp_path, boot)
        place.release()
        places.add(place.id)
    assert len(places) == 2
    assert len(list(tmp_path.iterdir())) == 1
