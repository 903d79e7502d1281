"""The examples with functions run as their first lines say, and stay short."""

import ast
import importlib.util
import json
import os
import re
import signal
import subprocess
import sys
import urllib.error
import urllib.request

import pytest

from perf.harness.servers import free_port, node_port
from tests.tools.programs import PATIENCE_S, ROOT, Program, command, environment, example

NAMES = ("web_app", "telemetry", "web_jobs", "agent_loop")


@pytest.mark.parametrize("name", NAMES)
def test_example_is_short_and_has_little_plumbing(name):
    text = (ROOT / "examples" / f"{name}.py").read_text()
    code = text.splitlines()[ast.parse(text).body[0].end_lineno :]
    plumbing = [line for line in code if any(word in line for word in ("zmesh", "mesh.", ".remote("))]
    assert len(text.splitlines()) < 60
    assert len(plumbing) < 8
    assert not any(word in text for word in ("cast(", "type: ignore", "encode(", "json.", "threading"))


def worker(home, *specs):
    agents = [word for spec in specs for word in ("--agent", f"{ROOT / 'examples' / spec}")]
    return Program(command("zmesh-node", "--json", "--listen", f"tcp://127.0.0.1:{node_port()}", *agents), home=home)


def printed(home, *words):
    done = subprocess.run(example(*words), env=environment(home), capture_output=True, text=True, timeout=PATIENCE_S)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()


@pytest.mark.slow
def test_telemetry_prints_its_result(tmp_path):
    with worker(tmp_path, "telemetry.py") as node:
        machine = node.event("banner")["node_id"]
        assert printed(tmp_path, "telemetry") == [f"{machine}: 48,000 samples, loudest at 50 Hz"]


@pytest.mark.slow
def test_web_application_answers_under_gunicorn(tmp_path):
    address = f"127.0.0.1:{free_port()}"
    serve = [sys.executable, "-m", "gunicorn", "--chdir", str(ROOT / "examples"), "--preload", "--bind", address]

    def post(top):
        try:
            answer = urllib.request.urlopen(f"http://{address}/keywords?top={top}", b"text=a+sea,+Sea", PATIENCE_S)
        except urllib.error.HTTPError as error:
            answer = error
        with answer:
            return answer.status, json.load(answer)

    with worker(tmp_path, "web_app.py") as node, Program([*serve, "web_app:app"], home=tmp_path) as site:
        node.event("banner")
        site.error("Listening at")
        assert post(1) == (200, [{"word": "sea", "count": 2}])
        assert post(0) == (422, {"error": "keywords: argument `top`: expected `int` >= 1, got 0"})
        site.signal(signal.SIGTERM)
        assert site.wait()[0] == 0


def test_retrieval_service_is_short_and_its_guide_quotes_it():
    lines = [line for path in (ROOT / "examples/retrieval").glob("*.py") for line in path.read_text().splitlines()]
    blocks = re.findall(r"```py\n(.*?)```", (ROOT / "examples/retrieval/README.md").read_text(), re.DOTALL)
    assert len(lines) < 200
    assert set("".join(blocks).splitlines()) - set(lines) == {"    ..."}


@pytest.mark.slow
@pytest.mark.parametrize("model", ["words", pytest.param("Xenova/all-MiniLM-L6-v2", marks=pytest.mark.system)])
def test_retrieval_service_passes_its_own_tests(tmp_path, model):
    if model != "words" and not importlib.util.find_spec("onnxruntime") and not os.environ.get("CI"):
        pytest.skip("needs examples/retrieval/requirements-model.txt, which 'make test-all' installs")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "--basetemp", str(tmp_path / "temporary")],
        cwd=ROOT / "examples/retrieval",
        env=environment(tmp_path, {"MODEL": model, "HF_HOME": str(ROOT / "build/models")}),
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
