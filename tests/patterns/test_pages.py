"""The specification has the code's own diagrams, and the examples of docs/patterns are short and run."""

from __future__ import annotations

import pkgutil
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import zmesh.patterns
from perf.harness.servers import free_port
from tests.patterns.peers import end, start_file
from zmesh.errors import NetworkError
from zmesh.patterns.binary_star import STATES as BINARY_STAR
from zmesh.patterns.clone.client_machine import STATES as CLONE
from zmesh.patterns.freelance import STATES as FREELANCE
from zmesh.patterns.gap_detection.subscriber_machine import STATES as GAP_DETECTION
from zmesh.patterns.lazy_pirate import STATES as LAZY_PIRATE
from zmesh.patterns.machine.protocol import StateTable
from zmesh.patterns.paranoid_pirate import REGISTERED_WORKER_STATES as REGISTERED_WORKER
from zmesh.patterns.paranoid_pirate import WORKER_STATES as WORKER
from zmesh.patterns.suicidal_snail import STATES as SUICIDAL_SNAIL
from zmesh.patterns.titanic import STATES as TITANIC
from zmesh.patterns.transfer import STATES as TRANSFER

ROOT = Path(__file__).parents[2]
PAGES = ROOT / "docs/patterns"
EXAMPLES = sorted((ROOT / "examples/patterns").glob("*.py"))
TABLES: dict[str, list[StateTable[Any, Any]]] = {
    "Binary Star": [BINARY_STAR],
    "Clone": [CLONE],
    "Freelance": [FREELANCE],
    "Gap detection": [GAP_DETECTION],
    "Lazy Pirate": [LAZY_PIRATE],
    "Paranoid Pirate": [WORKER, REGISTERED_WORKER],
    "Suicidal Snail": [SUICIDAL_SNAIL],
    "Titanic": [TITANIC],
    "Transfer": [TRANSFER],
}


@pytest.mark.parametrize("pattern", TABLES)
def test_the_diagram_in_the_specification_is_the_codes_table(pattern: str) -> None:
    sections = (ROOT / "docs/spec/19-socket-patterns.md").read_text(encoding="utf-8").split("\n## ")
    (text,) = [section for section in sections if section.startswith(pattern)]
    for table in TABLES[pattern]:
        diagram = f"```mermaid\n{table.diagram()}\n```"
        assert diagram in text, f"The section on {pattern} should have this:\n{diagram}"


@pytest.mark.slow
@pytest.mark.parametrize(
    "page", sorted({path.name for path in PAGES.glob("*.md")} - {"README.md", "connections.md", "hub.md"})
)
def test_the_programs_of_a_page_run_as_they_stand(page: str, tmp_path: Path) -> None:
    """All at the same time, in an empty directory, on ports that are free. The last one prints something.

    The programs of the hub take arguments, so ``test_hub.py`` runs them.
    """
    first_port = free_port(10)
    ports = {port: first_port + at for at, port in enumerate(("5555", "5556", "5557", "5558", "6000", "6001"))}
    programs = re.findall(
        r"^```python\n(.*?)^```$", (PAGES / page).read_text(encoding="utf-8"), re.DOTALL | re.MULTILINE
    )
    processes: list[subprocess.Popen[str]] = []
    try:
        for number, program in enumerate(programs):
            text = re.sub(
                r"(?<=:)\d{4}\b", lambda port: str(ports[port[0]]), program.replace("tcp://*", "tcp://127.0.0.1")
            )
            file = tmp_path / f"program{number}.py"
            file.write_text(text, encoding="utf-8")
            processes.append(start_file(file))
            if not re.search(r"\.(run|serve|wait)\(|while True| in subscriber", program):
                assert number == len(programs) - 1 or processes[-1].wait(60) == 0
        assert processes[-1].stdout is not None
        assert processes[-1].stdout.readline()
        assert [process.poll() for process in processes[:-1] if process.poll()] == []
    finally:
        for process in processes:
            end(process)


def test_every_pattern_has_a_page_in_the_table() -> None:
    patterns = {module.name for module in pkgutil.iter_modules([str(ROOT / "patterns")])} - {"machine"}
    pages = {page.stem for page in PAGES.glob("*.md")} - {"README"}
    assert {name.replace("_", "-") for name in patterns} == pages - {"connections", "errors", "event-loops", "messages"}
    text = (PAGES / "README.md").read_text(encoding="utf-8")
    assert [page for page in pages if f"]({page}.md)" not in text] == []


def test_links_lead_somewhere() -> None:
    links = [
        (page.name, link)
        for page in sorted(PAGES.glob("*.md"))
        for link in re.findall(r"\]\((?!http)([^)#]+)", page.read_text(encoding="utf-8"))
    ]
    assert len(links) > 10
    assert [(page, link) for page, link in links if not (PAGES / link).exists()] == []


@pytest.mark.slow
@pytest.mark.parametrize("example", EXAMPLES, ids=lambda path: path.stem)
def test_examples_are_short_and_run(example: Path, tmp_path: Path) -> None:
    """On ports that are free, in place of those from 5550 to 5599."""
    text, first_port = example.read_text(encoding="utf-8"), free_port(50)
    assert len(text.splitlines()) <= 40
    copy = tmp_path / example.name
    copy.write_text(re.sub(r"(?<=:)55[5-9]\d\b", lambda port: str(first_port + int(port[0]) - 5550), text), "utf-8")
    done = subprocess.run([sys.executable, str(copy)], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    assert done.stdout


def test_exported_names_are_documented_and_errors_are_network_errors() -> None:
    for name in zmesh.patterns.__all__:
        exported = getattr(zmesh.patterns, name)
        assert exported.__doc__
        assert not issubclass(exported, Exception) or issubclass(exported, NetworkError)
