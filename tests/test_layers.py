"""The layers of ARCHITECTURE.md: who may import whom, inside and outside.

``make check`` has import-linter check the contracts in setup.cfg. Here each of them is broken on purpose, as a check
that has never failed proves nothing; and what a list of forbidden names cannot say, "nothing but these", is checked on
the syntax tree.
"""

from __future__ import annotations

import ast
import functools
import re
import shutil
import subprocess
import sys
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

import zmesh
from zmesh import api

ROOT = Path(__file__).parents[1]
PACKAGE = ROOT / "zmesh"

PURE = frozenset(
    {"__future__", "abc", "bisect", "collections", "contextlib", "dataclasses", "enum", "functools", "hashlib", "heapq"}
    | {"itertools", "math", "numbers", "operator", "re", "struct", "types", "typing"}
)
# What each layer may import from outside zmesh: a set of roots, where * is the standard library.
OUTSIDE: dict[str, frozenset[str]] = {
    "errors.py": PURE,
    "version.py": PURE,
    "model.py": PURE
    | {"base64", "contextvars", "msgspec", "os", "time"},  # now_ms and message ids are the user's convenience
    "core": PURE | {"msgspec"},  # for its structures alone: see below
    "wire": PURE | {"msgspec", "msgpack"},
    "process": frozenset({"*", "uvloop"}),
    "config.py": frozenset({"*", "msgspec"}),
    "security": frozenset({"*", "cryptography", "msgspec", "nacl", "spake2"}),
    "discovery": frozenset({"*", "aiohttp", "dns", "ifaddr", "msgspec", "zeroconf"}),
    "storage": frozenset({"*", "msgspec", "sqlcipher3"}),
    "messaging": frozenset({"*", "msgspec", "opentelemetry"}),
    "registry": frozenset({"*", "msgspec"}),
    "coordinator": frozenset({"*", "msgspec"}),
    "monitoring": frozenset({"*", "msgspec"}),
    "state/strong": frozenset({"*", "msgspec"}),
    "state/etcd.py": frozenset({"*"}),
    "etcd.py": frozenset({"*", "aiohttp", "msgspec"}),
    "transport": frozenset({"*", "msgspec", "zmq"}),
    "control": frozenset({"*", "msgspec", "zmq"}),
    "gateway": frozenset({"*", "msgpack", "msgspec", "prometheus_client", "starlette", "uvicorn"}),
    "patterns": frozenset({"*", "zmq"}),
    "tools": frozenset({"*", "msgpack", "msgspec"}),
    "testing": frozenset({"*", "msgspec", "pytest"}),
}
COMPOSITION = frozenset({"*", "msgspec", "uvloop", "zmq"})  # the four components and what ties them together
OUTSIDE |= {path.name: COMPOSITION for path in sorted(PACKAGE.glob("[a-z]*.py")) if path.name not in OUTSIDE}
BROKEN_ON_PURPOSE = {
    "the layers, as ARCHITECTURE.md draws them": ("wire/planted.py", "import zmesh.messaging"),
    "errors, model and config import msgspec alone": ("errors.py", "import socket"),
    "protocol cores do no input or output, and read no clock": ("core/planted.py", "import time"),
    "the codec imports msgpack and msgspec alone": ("wire/planted_too.py", "import zmq"),
    "keys and certificates know no sockets": ("security/planted.py", "import asyncio"),
    "discovery knows neither ZeroMQ nor keys": ("discovery/planted.py", "import nacl"),
    "the journal knows SQLite, and neither messages' ways nor keys": ("storage/planted.py", "import zmesh.core"),
    "the simulator knows no sockets": ("testing/planted.py", "import socket"),
    "the simulator needs no ZeroMQ, whatever it imports": (
        "messaging/link.py",
        "import zmesh.transport.zeromq",
    ),
    "no component imports a transport": ("registry/planted.py", "import zmesh.transport.tls"),
    "patterns work without a mesh": ("patterns/planted.py", "import zmesh.config"),
    "the programs use the public API alone (zmesh and zmesh.security)": (
        "tools/planted.py",
        "import zmesh.core.planted",
    ),
}


def _files(layer: str) -> list[Path]:
    path = PACKAGE / layer
    return [path] if path.suffix else sorted(path.rglob("*.py"))


@functools.cache
def _imports(path: Path) -> list[tuple[str, bool]]:
    """Each imported module's dotted name, and whether it is for type checkers alone."""
    tree = ast.parse(path.read_text(encoding="utf-8"))
    for_types = {
        inner
        for node in ast.walk(tree)
        if isinstance(node, ast.If) and "TYPE_CHECKING" in ast.unparse(node.test)
        for inner in ast.walk(node)
    }
    found = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            found += [(alias.name, node in for_types) for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and node.module:
            found.append((node.module, node in for_types))
    return found


def _is_allowed(root: str, allowed: frozenset[str]) -> bool:
    return root == "zmesh" or root in allowed or ("*" in allowed and root in sys.stdlib_module_names)


def test_each_contract_fails_when_it_is_broken(tmp_path: Path) -> None:
    for name in ("pyproject.toml", "setup.cfg"):
        shutil.copy(ROOT / name, tmp_path)
    for name in ("zmesh", "patterns", "tools"):
        shutil.copytree(ROOT / name, tmp_path / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
    for file, line in BROKEN_ON_PURPOSE.values():
        with (tmp_path / "zmesh" / file).open("a", encoding="utf-8") as planted:
            planted.write(f"\n{line}\n")
    command = [str(Path(sys.executable).with_name("lint-imports")), "--no-cache"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.returncode != 0
    broken = set(re.findall(r"^(.+) BROKEN(?: \(.*\))?$", done.stdout, re.MULTILINE))
    assert broken == set(BROKEN_ON_PURPOSE), done.stdout + done.stderr


@pytest.mark.parametrize("layer", OUTSIDE)
def test_a_layer_imports_only_what_it_may_from_outside(layer: str) -> None:
    files = _files(layer)
    assert files, f"zmesh/{layer} has no files: was a link or a directory lost?"
    strangers = {
        (str(path.relative_to(PACKAGE)), name)
        for path in files
        for name, for_types in _imports(path)
        if not _is_allowed(name.partition(".")[0], OUTSIDE[layer]) and not (name == "random" and for_types)
    }
    assert strangers == set()


def test_structures_are_all_that_the_core_has_of_msgspec() -> None:
    """The bytes are made and read in ``wire``."""
    lines = {line for path in _files("core") for line in path.read_text().splitlines() if "import" in line}
    taken = {name for line in lines if "msgspec" in line for name in line.partition(" import ")[2].split(", ")}
    assert taken == {"Meta", "Struct", "field", "replace"}


def test_no_module_below_the_gateway_imports_the_package_itself() -> None:
    """The names of ``zmesh`` are those of ``zmesh.api``, which imports everything: from below that is a cycle."""
    inner = [path for path in sorted(PACKAGE.rglob("*.py")) if path != PACKAGE / "__init__.py"]  # links not followed
    inner = [path for path in inner if path.parent != PACKAGE / "gateway"]
    cycles = [str(path.relative_to(PACKAGE)) for path in inner if "zmesh" in {name for name, _ in _imports(path)}]
    assert cycles == []


def _import_graph() -> dict[str, set[str]]:
    """What each module of zmesh imports of zmesh, anywhere in it, for type checkers too."""
    paths = [path for layer in ("", "patterns", "tools") for path in sorted((PACKAGE / layer).rglob("*.py"))]
    files = {".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path for path in paths}
    graph: dict[str, set[str]] = {name: set() for name in files}
    for name, path in files.items():
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.ImportFrom) and node.module in files:
                graph[name] |= {f"{node.module}.{alias.name}" for alias in node.names} & files.keys() or {node.module}
            elif isinstance(node, ast.Import):
                graph[name] |= {alias.name for alias in node.names} & files.keys()
    return graph


def test_no_modules_import_each_other_in_a_circle() -> None:
    graph = _import_graph()
    TopologicalSorter(graph).prepare()
    graph["zmesh.wire.data"].add("zmesh.messaging.outbox")
    with pytest.raises(CycleError):
        TopologicalSorter(graph).prepare()


def test_the_library_is_loaded_when_it_is_used() -> None:
    program = (
        "import sys, zmesh; before = 'asyncio' in sys.modules; zmesh.AgentNetwork; print(before, zmesh.config.KIB)"
    )
    told = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, cwd=ROOT)
    assert told.stdout == "False 1024\n"


@pytest.mark.parametrize("collects", [True, False])
def test_loading_leaves_the_collector_as_it_was_and_mdns_for_later(collects: bool) -> None:
    program = f"import gc, sys, zmesh; {collects} or gc.disable(); zmesh.run; print(gc.isenabled(), *sys.modules)"
    told = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, cwd=ROOT)
    assert told.stdout.split()[0] == str(collects)
    assert "zeroconf" not in told.stdout.split()


def test_every_public_name_can_be_had_and_no_other() -> None:
    assert set(api.__all__) <= set(dir(zmesh))
    assert zmesh.AgentNetwork is api.AgentNetwork
    with pytest.raises(AttributeError, match="module 'zmesh' has no attribute 'AgentNetwrok'"):
        _ = zmesh.AgentNetwrok
