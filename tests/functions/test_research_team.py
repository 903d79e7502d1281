"""``examples/research_team`` runs with the real frameworks, and a person uses its page."""

import os
import re
import signal
from pathlib import Path

import pytest

from perf.harness.servers import free_port
from tests.gateway.support.browsers import chromium, opened
from tests.support.frameworks import framework_variables
from tests.tools.programs import DEFAULT_TIMES, ROOT, Program, example

# The scripted model repeats its prompt word by word, so a long question keeps the writer busy for some seconds.
QUESTION = "Please" + " do" * 40 + " explain tides"


def kill(team, name):
    os.kill(int(re.search(r"\d+", team.line(f"The {name}"))[0]), signal.SIGKILL)


def test_example_has_fewer_than_250_lines():
    files = [each for each in (ROOT / "examples/research_team").iterdir() if each.suffix in (".py", ".html")]
    assert sum(len(each.read_text(encoding="utf-8").splitlines()) for each in files) < 250


@pytest.mark.system
@pytest.mark.slow
def test_report_survives_killed_nodes_and_a_reload(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith("OPENAI_")]:
        monkeypatch.delenv(name)
    port = free_port()
    variables = framework_variables() | DEFAULT_TIMES | {"TMPDIR": str(tmp_path)}
    # A shell script starts its background commands with SIGINT ignored, which must not affect SIGTERM.
    command = ["sh", "-c", 'trap "" INT; exec "$@"', "sh", *example("research_team/run", str(port))]
    with (
        chromium() as browser,
        Program(command, home=tmp_path, more=variables) as team,
    ):
        team.line("use a scripted model")
        team.error("Uvicorn running")
        with opened(browser) as page:
            page.goto(f"http://127.0.0.1:{port}")
            page.get_by_label("Question").fill(QUESTION)
            kill(team, "critic")
            page.get_by_role("button", name="Ask").click()
            page.get_by_text("I have read: Please do").wait_for()
            kill(team, "writer")

            page.get_by_role("button", name="Approve").wait_for()
            before_reload = page.text_content("#output")
            page.reload()
            page.get_by_role("button", name="Approve").click()
            page.get_by_text("Approved.").wait_for()
            assert page.text_content("#output") == f"{before_reload} Approved."

        findings = """I have read: ["The Moon's gravity causes tides.","Most coasts have two high tides per day."]"""
        assert before_reload.split("\n\n") == [
            f"researcher: {findings}",
            f"critic: I have read: {findings}",
            f"I have read: {QUESTION}\n{findings}\nI have read: {findings}",
            "Do you approve this report?",
        ]
        team.signal(signal.SIGTERM)
        assert team.wait()[0] == 0
        processes = re.findall(r"is process (\d+)", str(team.events))
        assert [Path("/proc", each).exists() for each in processes] == [False] * 5
