"""``HomePlace``: an id that all running programs of one home directory share, and that its copies do not have.

Each program holds a shared lock on the empty file ``nodes/.place-ID.lock``. A starting program adopts the id of a file
that is locked, and otherwise chooses one. Locks are not copied with the files, so a copy never adopts the id.
"""

from __future__ import annotations

import hashlib
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from zmesh.base.system import boot_identity
from zmesh.errors import KeystoreError
from zmesh.security.crypto.keys import FileLock, explained, remove

PLACE_BYTES: Final = 12
# The id is in the file's name, so that a full disk has room for it.
_FILE_NAME: Final = re.compile(rf"\.place-([0-9a-f]{{{2 * PLACE_BYTES}}})\.lock")


class HomePlace:
    """This program's share in the id of the directory of all nodes. Create it within ``NodeStore.guard()``."""

    def __init__(self, directory: Path) -> None:
        self.id = _locked_id(directory) or _choose_id(directory)
        self._lock = FileLock(directory / f".place-{self.id.hex()}.lock")
        # A disk without room for another name must not stop the start. Programs of one boot choose the same id anyway.
        with suppress(KeystoreError):
            self._lock.try_acquire(is_shared=True)

    def release(self) -> None:
        self._lock.release()


def _locked_id(directory: Path) -> bytes | None:
    """Return the id that a running program holds, if any. Unlocked files are removed on the way."""
    with explained("read", directory):
        names = os.listdir(directory)
    for match in filter(None, map(_FILE_NAME.fullmatch, names)):
        path = directory / match.string
        lock = FileLock(path)
        if not lock.try_acquire():
            return bytes.fromhex(match.group(1))
        lock.release()
        # A file that cannot be removed does no harm.
        with suppress(KeystoreError):
            remove(path)
    return None


def _choose_id(directory: Path) -> bytes:
    """Derive an id from the directory and the boot, so that a program that restarts keeps its mDNS name."""
    with explained("read", directory):
        status = directory.stat()
    # The rest is the network namespace, in which containers that share a home differ.
    boot, _, _ = boot_identity().partition(b" ")
    # Cloned disks have the same inodes, so random bytes replace a boot id that a sandbox hides.
    seed = b"%d %d %s" % (status.st_dev, status.st_ino, boot or os.urandom(PLACE_BYTES))
    return hashlib.blake2b(seed, digest_size=PLACE_BYTES).digest()
