"""``program_name`` names the script or module that runs, and never its arguments."""

import subprocess
import sys

import pytest

CODE = "from zmesh.base.process.program import program_name; print(program_name())"


@pytest.mark.parametrize(
    ("arguments", "name"),
    [
        (["shop/report.py"], "report.py"),
        (["-m", "shop"], "shop"),
        (["-m", "shop.report"], "shop.report"),
        (["-c", CODE], "python"),
    ],
)
def test_program_is_named_without_its_arguments(tmp_path, arguments, name):
    (tmp_path / "shop").mkdir()
    for file in ("report.py", "__main__.py"):
        (tmp_path / "shop" / file).write_text(CODE)
    assert subprocess.check_output([sys.executable, *arguments, "secret"], cwd=tmp_path, text=True).strip() == name
