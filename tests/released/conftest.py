import os
import tarfile
import time
from pathlib import Path

import pytest

from tests.released.releases import VERSIONS, short_version
from tests.released.stored_home import MESH
from tests.support import SHIFTED_CLOCK
from zmesh.security.keystore import Keystore
from zmesh.transport import connections  # imported now, or it would keep the patched clock for later tests

DAY_S = 86_400

pytest.register_assert_rewrite("tests.released.fleet")


def pytest_make_parametrize_id(val, argname):
    """Name the cases of a released commit by its version."""
    return short_version(val) if argname == "commit" and val in VERSIONS else None


@pytest.fixture
def unpack(tmp_path, monkeypatch):
    """Unpacks an archive, and sets the date to some days after it was written: certificates and tokens expire.

    Child processes get that date too. Otherwise the test's nodes would refuse them, once the real date is far enough
    from the archive's.
    """

    def unpacked(name: str, days: int) -> Path:
        with tarfile.open(Path(__file__).parent / name) as archive:
            members = archive.getmembers()
            for member in members:  # with the modes, which keys must have, and without the owner
                path = tmp_path / member.name
                if member.isdir():
                    path.mkdir()
                else:
                    path.write_bytes(archive.extractfile(member).read())
                path.chmod(member.mode)
        if list(tmp_path.glob("*/nodes/*/addresses")):
            assert Keystore(tmp_path, MESH).remembered() == ("tcp://127.0.0.1:30975",)
        # A node would dial the stored addresses, and any program may be listening on those ports.
        for addresses in tmp_path.rglob("addresses"):
            addresses.unlink()
        real = time.time_ns
        ahead_ns = (int(max(member.mtime for member in members)) + days * DAY_S) * 10**9 - real()
        monkeypatch.setattr(time, "time_ns", lambda: real() + ahead_ns)
        monkeypatch.setattr(connections, "time_ns", time.time_ns)
        monkeypatch.setenv("TEST_CLOCK_SHIFT_NS", str(ahead_ns))
        monkeypatch.setenv("PYTHONPATH", str(SHIFTED_CLOCK), prepend=os.pathsep)
        return tmp_path

    return unpacked
