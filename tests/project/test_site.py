"""The site has every page, and documents every public name. ``make site`` checks the links."""

import importlib
import re
from pathlib import Path

import pytest

import zmesh

pytestmark = pytest.mark.computes

ROOT = Path(__file__).parents[2]
PAGES = "".join(page.read_text("utf-8") for page in sorted((ROOT / "docs/reference/api").glob("*.md")))
LISTED = re.findall(r"^::: (\S+)", PAGES, re.MULTILINE)
NAVIGATION = (ROOT / "mkdocs.yml").read_text("utf-8").partition("\nnav:")[2]
MAX_MANUAL_WORDS = 144_000
PUBLIC = ("zmesh", "zmesh.errors", "zmesh.gateway", "zmesh.patterns", "zmesh.security", "zmesh.testing")


def object_at(path):
    module, _, name = path.rpartition(".")
    return getattr(importlib.import_module(module), name)


@pytest.mark.parametrize("name", PUBLIC)
def test_every_public_name_is_in_the_reference(name):
    module = importlib.import_module(name)
    listed = {id(object_at(path)) for path in LISTED}
    assert [each for each in module.__all__ if id(getattr(module, each)) not in listed and each != "__version__"] == []


def test_every_page_is_in_the_navigation_of_the_site():
    pages = [page.relative_to(ROOT / "docs").as_posix() for page in (ROOT / "docs").rglob("*.md")]
    assert sorted(re.findall(r"\S+\.md$", NAVIGATION, re.MULTILINE)) == sorted(pages)


def test_the_manual_is_within_its_word_limit():
    """Words are counted as ``wc -w`` counts them."""
    words = sum(len(page.read_text("utf-8").split()) for page in (ROOT / "docs").rglob("*.md"))
    assert words <= MAX_MANUAL_WORDS


def test_each_member_of_a_network_is_listed_either_for_programs_or_for_administration():
    lists = re.findall(r"^      members: \[(.*?)\]", PAGES, re.MULTILINE | re.DOTALL)
    members = {name: getattr(zmesh.AgentNetwork, name) for name in dir(zmesh.AgentNetwork) if name[0] != "_"}
    public = [name for name, member in members.items() if not (member.__doc__ or "").startswith("Internal.")]
    assert sorted(re.findall(r"\w+", " ".join(lists))) == sorted([*public, "config"])
