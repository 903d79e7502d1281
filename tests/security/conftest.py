"""Fixtures: the keystore of a mesh's founder, and a user without root's permissions."""

from __future__ import annotations

import importlib
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.security.makers import NOW, founded, joined
from zmesh.security.keystore import Keystore
from zmesh.security.node_identities import IdentityLock

NOBODY = 65534


@pytest.fixture
def founder(tmp_path: Path) -> Keystore:
    return founded(tmp_path / "founder")


@pytest.fixture
def unprivileged() -> Iterator[Path]:
    """A directory of a user who is not root. Root may write anywhere, so the tests would prove nothing."""
    directory = Path(tempfile.mkdtemp(prefix="zmesh-test-"))
    is_root = os.geteuid() == 0
    if is_root:
        # That user may be unable to read the Python installation, from which a command would import later.
        importlib.import_module("zmesh.node.real_environment")
        os.chown(directory, NOBODY, NOBODY)
        os.seteuid(NOBODY)
    yield directory
    if is_root:
        os.seteuid(0)
    for folder in (directory, *directory.iterdir()):  # only root can empty one that a test has locked
        folder.chmod(0o700)
    shutil.rmtree(directory)


@pytest.fixture
def claim() -> Iterator[Callable[..., IdentityLock]]:
    """Takes identities, and releases them at the end of the test."""
    made: list[IdentityLock] = []

    def make(
        keystore: Keystore, node_id: str | None = None, *, client: bool = False, now_ms: int = NOW
    ) -> IdentityLock:
        made.append(keystore.claim(node_id, client=client, now_ms=now_ms))
        return made[-1]

    yield make
    for each in made:
        each.release()


@pytest.fixture
def laptop(founder: Keystore, tmp_path: Path) -> Keystore:
    return joined(founder, tmp_path / "joiner")
