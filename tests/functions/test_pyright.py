"""pyright sees the signatures of remotes, and the types of codecs. ``make check`` has mypy look at the same files."""

import importlib.util
import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.tools.programs import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.computes]


def folder_of(package):
    return Path(importlib.util.find_spec(package).origin).parent


def test_pyright_accepts_the_examples_and_rejects_exactly_the_wrong_calls(tmp_path):
    files = [
        ROOT / "tests" / f"{name}.py"
        for name in (
            "functions/typed_program",
            "client/typed_clients",
            "topics/typed_topics",
            "patterns/typed_patterns",
        )
    ]
    files += [ROOT / "examples" / f"{name}.py" for name in ("web_app", "telemetry")]
    for number, file in enumerate(files):
        (tmp_path / f"program_{number}.py").write_text(file.read_text())
    settings = {"enableTypeIgnoreComments": False, "extraPaths": [str(ROOT)]}
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings))
    # By playwright's Node.js: pyright's own command would download one.
    pyright = [folder_of("playwright") / "driver/node", folder_of("pyright") / "dist/index.js"]
    done = subprocess.run([*pyright, "--outputjson", "--pythonpath", sys.executable], cwd=tmp_path, capture_output=True)
    found = json.loads(done.stdout)["generalDiagnostics"]
    wrong = {
        (f"program_{number}.py", line)
        for number, file in enumerate(files)
        for line, text in enumerate(file.read_text().splitlines())
        if "type: ignore[" in text
    }
    assert wrong
    assert {(Path(each["file"]).name, each["range"]["start"]["line"]) for each in found} == wrong, found
