"""Every guarantee and every mitigation in the manual has a test."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.mistakes.plant import mistakes
from tests.runner.selection import read_table

TESTS = Path(__file__).parents[1]
DOCS = TESTS.parent / "docs"
PAGES = [page.read_text(encoding="utf-8") for page in sorted(DOCS.rglob("*.md"))]
GUARANTEES = "Guarantees of "
SHOWN_BY: dict[str, dict[str, list[str]]] = read_table("promises.toml")


def sections_of(page: str) -> list[tuple[str, str]]:
    """The title and the text of each second-level section."""
    return re.findall(r"^## (.*?)\n(.*?)(?=^## |\Z)", page, re.MULTILINE | re.DOTALL)


def test_every_promise_is_shown_by_tests_and_these_show_nothing_else() -> None:
    sections = [section for page in PAGES for section in sections_of(page) if section[0].startswith(GUARANTEES)]
    promised = {
        title.removeprefix(GUARANTEES).capitalize(): re.findall(r"^- \*\*(.+?)\.\*\*", text, re.MULTILINE)
        for title, text in sections
    }
    assert len(promised) == len(sections)
    assert sum(map(len, promised.values())) > 50
    assert {section: list(named) for section, named in SHOWN_BY.items()} == promised
    assert [name for named in SHOWN_BY.values() for name, tests in named.items() if not tests] == []


def missing_tests(names: Iterable[str]) -> list[str]:
    """Those of ``FILE``, ``FILE::TEST`` or ``FILE::TEST[CASE]`` that do not exist."""
    missing = []
    for named in names:
        file, _, test = named.partition("[")[0].partition("::")
        source = (TESTS / file).read_text(encoding="utf-8") if (TESTS / file).exists() else ""
        if not re.search(rf"^((async )?def {test or 'test_.*'}\(|{test} = )", source, re.MULTILINE):
            missing.append(named)
    return missing


@pytest.mark.parametrize("section", SHOWN_BY)
def test_every_test_that_shows_a_promise_is_there(section: str) -> None:
    assert missing_tests({each for tests in SHOWN_BY[section].values() for each in tests}) == []


def test_every_listed_mistake_can_still_be_planted() -> None:
    """``make mistakes`` is too slow for CI, and its entries go stale when code or tests are renamed."""
    stale = [
        name
        for name, mistake in mistakes().items()
        if (TESTS.parent / mistake["file"]).read_text(encoding="utf-8").count(mistake["right"]) != 1
    ]
    assert stale == []
    assert missing_tests(test for mistake in mistakes().values() for test in mistake.get("tests", ())) == []


def test_each_protection_has_its_test() -> None:
    shown_by: dict[str, dict[str, str]] = read_table("threats.toml")
    sections = sections_of((DOCS / "concepts/threat-model.md").read_text(encoding="utf-8"))
    threats = {title: re.findall(r"^\| (?!Threat \|)(.+?) \| ", text, re.MULTILINE) for title, text in sections}
    assert sum(map(len, threats.values())) > 30
    assert {section: list(named) for section, named in shown_by.items()} == {k: v for k, v in threats.items() if v}
    assert missing_tests(test for named in shown_by.values() for test in named.values()) == []
