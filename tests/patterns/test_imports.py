"""``zmesh.patterns`` imports each pattern on first use."""

from __future__ import annotations

import ast
import subprocess
import sys
from importlib import import_module

import pytest

from tests.patterns.peers import ROOT
from zmesh import patterns

PROGRAM = """
import pickle, sys
import zmesh.patterns as patterns

def loaded():
    return {name for name in ("hub", "titanic", "majordomo", "clone") if f"zmesh.patterns.{name}" in sys.modules}

assert set(patterns.__all__) <= set(dir(patterns))
assert loaded() == set()
from zmesh.patterns import Hub
assert loaded() == {"hub"}
assert pickle.loads(b"czmesh.patterns\\nChanged\\n.") is patterns.Changed
assert patterns.majordomo.MajordomoClient is patterns.MajordomoClient
assert loaded() == {"hub", "clone", "majordomo"}
"""


def test_importing_one_pattern_loads_only_that_pattern() -> None:
    command = [sys.executable, "-c", PROGRAM]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120, cwd=ROOT)
    assert done.returncode == 0, done.stderr


def test_programs_get_the_names_that_type_checkers_see() -> None:
    tree = ast.parse((ROOT / "patterns" / "__init__.py").read_text(encoding="utf-8"))
    imports = [node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)]
    modules = {alias.name: node.module for node in imports for alias in node.names}
    for name in patterns.__all__:
        assert getattr(patterns, name) is getattr(import_module(modules[name]), name)
    with pytest.raises(AttributeError, match="has no attribute 'Hubb'"):
        _ = patterns.Hubb
