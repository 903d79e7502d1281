"""The files and commands of the manual's pages run, and print what the pages show."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest

from tests.project.transcripts import RUN_MARKER, follow_page, match_output
from tests.tools.programs import ROOT


def case(page: Path) -> Any:
    marks = [pytest.mark.slow]
    if "$ curl " in page.read_text(encoding="utf-8"):
        reason = "curl is missing (Debian: apt-get install curl)"
        marks += [pytest.mark.system, pytest.mark.skipif(shutil.which("curl") is None, reason=reason)]
    if "<!-- test: frameworks -->" in page.read_text(encoding="utf-8"):
        marks.append(pytest.mark.system)
    return pytest.param(page, id=page.relative_to(ROOT / "docs").as_posix(), marks=marks)


PAGES = sorted((ROOT / "docs").rglob("*.md"))  # the README is in test_pages.py


@pytest.mark.parametrize("page", [case(page) for page in PAGES if RUN_MARKER in page.read_text(encoding="utf-8")])
def test_a_page_prints_what_it_shows(page: Path, tmp_path: Path) -> None:
    follow_page(page, tmp_path)


@pytest.mark.parametrize(
    ("shown", "output", "matches"),
    [
        (["a", "b"], "a\n\n  b", True),
        (["a", "b"], "b\na\n", False),
        (["a"], "a\nb\n", False),
        ([], "a warning\n", False),
        (["a", "...", "d"], "a\nb\nc\nd\n", True),
        (["a ... c"], "a b b c\n", True),
        (["14:02:11 agent 123456 took 3 ms"], "09:00:00 agent 654321 took 1.5 s\n", True),
        (["total 3"], "total 4\n", False),
    ],
)
def test_output_is_compared_except_for_values_that_vary(shown: list[str], output: str, matches: bool) -> None:
    assert (match_output(shown, output) is not None) == matches


@pytest.mark.parametrize("session", ["$ echo two\none", "$ false", "$ echo two  # keep running\none"])
def test_a_page_that_shows_something_else_fails(session: str, tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(f"```console\n{session}\n```\n", encoding="utf-8")
    with pytest.raises(AssertionError):
        follow_page(page, tmp_path)
