"""The site has every page, and documents every public name. ``make site`` checks the links."""

import importlib
import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.computes

ROOT = Path(__file__).parents[2]
PAGES = "".join(page.read_text("utf-8") for page in sorted((ROOT / "docs/reference/api").glob("*.md")))
LISTED = re.findall(r"^::: (\S+)$", PAGES, re.MULTILINE)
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
    navigation = (ROOT / "mkdocs.yml").read_text("utf-8").partition("\nnav:")[2]
    pages = [page.relative_to(ROOT / "docs").as_posix() for page in (ROOT / "docs").rglob("*.md")]
    assert sorted(re.findall(r"\S+\.md$", navigation, re.MULTILINE)) == sorted(pages)
