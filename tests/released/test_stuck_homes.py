"""The homes that version 0.9 has left stuck recover at their first start. ``stuck_homes.py`` wrote them."""

import os
import subprocess
import sys

import pytest

from tests.released import stuck_homes
from tests.released.test_stored import NEXT_DAY
from tests.support.real_fixtures import source_of
from tests.support.real_meshes import PATIENCE_S, run

ARCHIVE = "2e01442d/stuck.tar.xz"
CONFIRMED = {
    "counter": (5, ["added", "visits"]),
    "quorum": b"new",
    "inbox": list(range(3, 10)),
    "outbox": list(range(10)),
    "group": "tea",
}
READ_BY_THE_RELEASE = {
    "counter": (2, ["deleted", "visits"]),
    "quorum": "MinorityPartition",
    "inbox": [],
    "outbox": [],
    "group": "RequestTimeout",
}


async def check_recovery(home):
    assert await stuck_homes.read(home, PATIENCE_S) == CONFIRMED[home.name]


@pytest.mark.parametrize("name", stuck_homes.HOMES)
def test_a_stuck_home_recovers_at_its_first_start(unpack, name):
    run(check_recovery(unpack(ARCHIVE, NEXT_DAY) / name))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["counter", "quorum", "inbox", "outbox"])
def test_a_stuck_home_recovers_after_its_certificates_have_expired(unpack, name):
    run(check_recovery(unpack(ARCHIVE, 400) / name))


@pytest.mark.slow
@pytest.mark.parametrize("name", stuck_homes.HOMES)
def test_a_home_that_the_release_has_failed_to_read_recovers(unpack, tmp_path, monkeypatch, name):
    home = unpack(ARCHIVE, NEXT_DAY) / name
    with monkeypatch.context() as patch:
        patch.setenv("PYTHONPATH", str(source_of("2e01442d", tmp_path)), prepend=os.pathsep)
        output = subprocess.check_output([sys.executable, stuck_homes.__file__, "read", home, "5"], text=True)
    assert output == f"{READ_BY_THE_RELEASE[name]}\n"
    run(check_recovery(home))
