"""docs/reference/testing.md: its examples run and say what the page says, and its lists are complete."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest

from zmesh.testing import histories
from zmesh.testing.__main__ import main
from zmesh.testing.scenario import KINDS
from zmesh.testing.trials import SUBJECTS

PAGE = (Path(__file__).parents[2] / "docs" / "reference" / "testing.md").read_text(encoding="utf-8")


EXAMPLES = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)


def example() -> str:
    (found,) = [code for code in EXAMPLES if "(Subject)" in code]
    return str(found)


def load(source: str, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    module = ModuleType("mytests")
    monkeypatch.setitem(sys.modules, "mytests", module)
    exec(compile(source, "docs/reference/testing.md", "exec"), module.__dict__)  # noqa: S102 - the page's own example
    return module


def test_the_example_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    load(example(), monkeypatch).test_exactly_one_node_leads()


def test_the_example_fails_as_the_page_says(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    forgetful = example().replace("self.heard[sender] = now", "self.heard[sender] = self.heard.get(sender, now)")
    broken = load(forgetful, monkeypatch)
    with pytest.raises(AssertionError, match=r"mytests:Election: liveness failure, .*: leaders: "):
        broken.test_exactly_one_node_leads()
    assert main(["run", "mytests:Election", "--seed", "0"]) == 1
    assert "again:  python -m zmesh.testing run mytests:Election --seed 0" in capsys.readouterr().out


def test_every_kind_of_fault_and_every_subject_is_on_the_page() -> None:
    tables = "\n".join(line for line in PAGE.splitlines() if line.startswith("|"))
    assert [kind for kind in KINDS if f"`{kind}`" not in tables] == []
    assert [name for name in SUBJECTS if f"`{name}`" not in PAGE] == []


HISTORIES = PAGE[PAGE.index("## Histories") : PAGE.index("## Limits")]


def run_pytest(directory: Path, *examples: str) -> str:
    for number, code in enumerate(examples):
        (directory / f"test_{number}.py").write_text(code, encoding="utf-8")
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False).stdout


@pytest.mark.slow
def test_the_examples_for_pytest_run_as_they_stand(tmp_path: Path) -> None:
    examples = [code for code in EXAMPLES if "zmesh.testing.plugin" in code]
    assert examples
    shown = run_pytest(tmp_path, *examples)
    assert f"{10 * len(examples)} passed in" in shown, shown


@pytest.mark.slow
def test_pytest_shows_the_verdict_that_is_on_the_page(tmp_path: Path) -> None:
    example, text = re.findall(r"```(?:python)?\n(.*?)```", HISTORIES, re.DOTALL)
    shown = run_pytest(tmp_path, example)
    lines = [line.removeprefix("E ").strip() for line in shown.splitlines()]
    first, *others = text.splitlines()
    assert f"AssertionError: {first}" in lines
    assert [line for line in others if line.strip() not in lines] == []


def test_every_checker_and_every_call_is_on_the_page() -> None:
    named = [name for name in histories.__all__ if name.startswith("check_")]
    named += [call.__name__ for call in histories.operations.PrintableCall.__subclasses__()]
    assert [name for name in named if name not in HISTORIES] == []
