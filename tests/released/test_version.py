"""Today's version differs from every released one, because pip does not replace a package of the same version."""

import re
from pathlib import Path

import pytest
from packaging.version import Version

import zmesh
from tests.released.releases import RELEASES, VERSIONS

pytestmark = pytest.mark.computes

ROOT = Path(__file__).parents[2]
ALL_VERSIONS = [*VERSIONS.values(), zmesh.__version__]


def test_each_version_is_higher_than_all_released_before_it():
    versions = [Version(each) for each in ALL_VERSIONS]
    assert versions == sorted(set(versions)), "raise the version in zmesh/base/version.py"


def test_every_recorded_release_has_a_version():
    assert {path.parent for path in Path(__file__).parent.glob("*/homes.tar.gz")} == set(RELEASES)


def test_each_version_after_the_first_has_one_section():
    text = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    sections = re.findall(r"^## (\d+\.\d+)", text, re.MULTILINE)
    expected = [version.rpartition(".")[0] for version in reversed(ALL_VERSIONS[1:])]
    assert sections[: len(expected)] == expected


def test_the_steps_for_programs_lead_from_the_last_release_to_this_one():
    last, current = (version.rpartition(".")[0] for version in ALL_VERSIONS[-2:])
    assert f"lead from {last} to {current}." in (ROOT / "docs/upgrading.md").read_text(encoding="utf-8")
