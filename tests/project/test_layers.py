"""The layers of ARCHITECTURE.md: who may import whom, inside and outside.

``make check`` has import-linter check the contracts in setup.cfg. Here each of them is broken on purpose, as a check
that has never failed proves nothing; and what a list of forbidden names cannot say, "nothing but these", is checked on
the graph of imports.
"""

from __future__ import annotations

import ast
import configparser
import functools
import os
import re
import shutil
import subprocess
import sys
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import grimp
import pytest

import zmesh
from zmesh import api

pytestmark = pytest.mark.computes

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "zmesh"
ARCHITECTURE = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8")

PURE = frozenset(
    {"__future__", "abc", "bisect", "collections", "contextlib", "dataclasses", "enum", "functools", "hashlib", "heapq"}
    | {"array", "itertools", "math", "numbers", "operator", "re", "struct", "types", "typing"}
)
PROTOCOL = PURE | {"io", "msgpack", "msgspec"}  # io for BytesIO
# What each part may import from outside zmesh, where * is the standard library. The longest matching path applies.
OUTSIDE: dict[str, frozenset[str]] = {
    "api.py": PURE,
    "errors.py": PURE,
    "base": frozenset({"*", "msgspec"}),
    "base/backoff.py": PURE | {"msgspec"},
    "base/bounded.py": PURE,
    "base/decoders.py": PROTOCOL,
    "base/http": frozenset({"*", "aiohttp", "msgspec"}),
    "base/incidents.py": PURE | {"msgspec"},
    "base/limits.py": PURE,
    "base/model.py": PURE | {"base64", "contextvars", "datetime", "msgspec", "os", "time", "zlib"},  # for times and ids
    "base/process": frozenset({"*", "uvloop"}),
    "base/records.py": PROTOCOL,
    "base/sqlite": frozenset({"*", "msgspec", "sqlcipher3"}),
    "base/system/network_interfaces.py": frozenset({"*", "ifaddr", "msgspec"}),
    "base/version.py": PURE,
    "base/wildcards.py": PURE | {"msgspec"},
    "security": frozenset({"*", "cryptography", "msgspec", "nacl", "spake2"}),
    "security/protocol": PROTOCOL,
    "serialization": frozenset({"*", "msgspec"}),  # neither numpy nor pydantic
    "transport": frozenset({"*", "msgspec", "zmq"}),
    "transport/relay/codec.py": PROTOCOL,
    "registry": frozenset({"*", "msgspec"}),
    "registry/discovery": frozenset({"*", "aiohttp", "dns", "msgspec", "zeroconf"}),
    "registry/protocol": PROTOCOL,
    "registry/protocol/proof_codec.py": PROTOCOL | {"hmac"},  # for a comparison in constant time
    "messaging": frozenset({"*", "msgspec", "opentelemetry"}),
    "messaging/protocol": PROTOCOL,
    "state": frozenset({"*", "msgpack", "msgspec", "pycrdt"}),
    "state/protocol": PROTOCOL,
    "state/strong": frozenset({"*", "msgspec"}),
    "state/strong/etcd_store.py": frozenset({"*"}),
    "coordinator": frozenset({"*", "msgspec"}),
    "node_interface.py": frozenset({"*"}),
    "functions": frozenset({"*", "cronsim", "msgspec"}),
    "node": frozenset({"*", "msgspec", "zmq"}),
    "node/admin": frozenset({"*", "msgspec"}),
    "client": frozenset({"*", "msgspec"}),
    "frontend": frozenset({"*", "msgspec"}),
    "gateway": frozenset({"*", "httptools", "msgpack", "msgspec", "prometheus_client", "starlette", "uvicorn"}),
    "patterns": frozenset({"*", "msgspec", "zmq"}),
    "tools": frozenset({"*", "msgpack", "msgspec", "watchfiles"}),
    "testing": frozenset({"*", "msgspec", "pytest"}),
}
BROKEN_ON_PURPOSE = {
    "a layer imports only lower layers": ("base/planted.py", "import zmesh.messaging"),
    "the core imports functions only at listed places": ("node/planted.py", "import zmesh.functions.service"),
    "components import only the interfaces of transport": ("registry/planted.py", "import zmesh.transport.tls"),
    "errors, model and config use no event loop, threads, sockets or logging": ("errors.py", "import socket"),
    "a protocol folder does no I/O and reads no clock": ("state/protocol/planted.py", "import time"),
    "security uses no event loop": ("security/planted.py", "import asyncio"),
    "the SQLite code uses no event loop, sockets or protocols": (
        "base/sqlite/planted.py",
        "import zmesh.state.protocol",
    ),
    "the simulator opens no sockets, and uses no discovery": ("testing/planted.py", "import socket"),
    "the simulator needs no ZeroMQ, whatever it imports": ("messaging/links/link.py", "import zmesh.transport.zeromq"),
    "only transport, patterns and a node's own sockets import zmq": ("base/planted.py", "import zmq"),
    "only security imports cryptography, nacl and spake2": ("base/planted.py", "import nacl"),
    "only base.process imports uvloop": ("base/planted.py", "import uvloop"),
    "only the gateway imports starlette, uvicorn and prometheus_client": ("base/planted.py", "import uvicorn"),
    "patterns work without a mesh: they import only errors, base, messaging.protocol and serialization": (
        "patterns/planted.py",
        "import zmesh.security",
    ),
    "the gateway uses a node by its public names, with listed exceptions": (
        "gateway/planted.py",
        "import zmesh.node.network",
    ),
    "the programs use a node by its public names, with listed exceptions": (
        "tools/planted.py",
        "import zmesh.security.crypto.keys",
    ),
}


@functools.cache
def _graph(*, at_run_time: bool = False) -> grimp.ImportGraph:
    """Who imports whom, anywhere in a module; for type checkers too, unless ``at_run_time``."""
    options = {"include_external_packages": True, "exclude_type_checking_imports": at_run_time, "cache_dir": None}
    return grimp.build_graph("zmesh", **options)


def _modules(layer: str) -> set[str]:
    name = "zmesh." + layer.removesuffix(".py").replace("/", ".")
    return {name, *_graph().find_descendants(name)}


def _contracts() -> dict[str, configparser.SectionProxy]:
    settings = configparser.ConfigParser()
    settings.read(ROOT / "setup.cfg")
    return {each["name"]: each for name, each in settings.items() if name.startswith("importlinter:contract:")}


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
    wide = os.environ | {"COLUMNS": "200"}  # so that no name is wrapped
    command = [str(Path(sys.executable).with_name("lint-imports")), "--no-cache"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, env=wide)
    assert done.returncode != 0
    broken = set(re.findall(r"^(.+) BROKEN(?: \(.*\))?$", done.stdout, re.MULTILINE))
    assert broken == set(BROKEN_ON_PURPOSE) == set(_contracts()), done.stdout + done.stderr


def test_the_architecture_page_has_the_layers_and_rules_that_are_checked() -> None:
    section = ARCHITECTURE.partition("## The layers")[2].partition("\n## ")[0]
    assert re.findall(r"^- (.+)", section, re.MULTILINE) == list(_contracts())
    drawn = [layer.strip() for layer in section.split("```")[1].split(">")]
    assert drawn == _contracts()["a layer imports only lower layers"]["layers"].strip().splitlines()


@pytest.mark.parametrize(("contract_name", "more"), [("the gateway uses", {"gateway"}), ("the programs use", set())])
def test_the_gateway_and_the_programs_share_only_the_foundations(contract_name: str, more: set[str]) -> None:
    """A new package must be forbidden to them, or be named here. The layers keep the gateway from the programs."""
    (contract,) = [each for each in _contracts().values() if each["name"].startswith(contract_name)]
    forbidden = {name.removesuffix(".*") for name in contract["forbidden_modules"].split()}
    free = {name.removeprefix("zmesh.") for name in _graph().find_children("zmesh") - forbidden}
    assert free == {"base", "errors", "serialization", "frontend", "tools"} | more


def _folders() -> list[Path]:
    return [path.parent for top in (PACKAGE, ROOT / "tools") for path in sorted(top.rglob("__init__.py"))]


def test_the_architecture_page_names_each_folder() -> None:
    tree = ARCHITECTURE.partition("## The tree")[2].split("```")[1]
    shown = [folder for folder in _folders() if folder.parent.name != "protocol"]
    assert {f"{folder.name}/" for folder in shown} - set(tree.split()) == set()


def test_the_architecture_page_names_code_where_it_is() -> None:
    located = re.findall(r"`(\w+)(?:\.(\w+))?` (?:in |\()`([\w/]+\.py)`", ARCHITECTURE)
    assert len(located) > 15
    for name, member, file in located:
        source = (PACKAGE / file).read_text(encoding="utf-8")
        assert re.search(rf"^ *(class )?{name}\b", source, re.MULTILINE), f"{name} is not defined in {file}"
        assert f"def {member}" in source, f"{name}.{member} is not defined in {file}"


def test_the_docstring_of_each_package_lists_its_modules() -> None:
    unlisted = []
    for folder in _folders():
        docstring = ast.get_docstring(ast.parse((folder / "__init__.py").read_text(encoding="utf-8"))) or ""
        modules = [path for path in sorted(folder.glob("[a-z]*.py")) if folder != PACKAGE]
        unlisted += [str(path) for path in modules if not re.search(rf"\b{path.stem}\b", docstring)]
    assert unlisted == []


@pytest.mark.parametrize("layer", OUTSIDE)
def test_a_layer_imports_only_what_it_may_from_outside(layer: str) -> None:
    with_own_rule = {module for other in OUTSIDE if other.startswith(f"{layer}/") for module in _modules(other)}
    forbidden = {
        (module, name)
        for module in _modules(layer) - with_own_rule
        for name in _graph().find_modules_directly_imported_by(module)
        if not _is_allowed(name.partition(".")[0], OUTSIDE[layer])
        if name != "random" or name in _graph(at_run_time=True).find_modules_directly_imported_by(module)
    }
    assert forbidden == set()


def test_state_machines_use_only_the_structures_of_msgspec() -> None:
    """Bytes are encoded and decoded in the codecs beside them."""
    paths = [path for path in PACKAGE.glob("*/protocol/**/*.py") if not path.stem.endswith(("codec", "frames"))]
    sources = [path.read_text(encoding="utf-8") for path in paths if path.stem != "amendments"]
    lines = {line for source in sources for line in source.splitlines() if line.startswith(("import ", "from "))}
    taken = {name for line in lines if " msg" in line for name in line.partition(" import ")[2].split(", ")}
    assert taken == {"Meta", "Struct", "field", "replace"}


def test_no_module_below_the_frontends_imports_the_package_itself() -> None:
    """The names of ``zmesh`` are those of ``zmesh.api``, which imports everything: from below that is a cycle."""
    assert _graph().find_modules_that_directly_import("zmesh") <= _modules("frontend") | _modules("gateway") | _modules(
        "tools"
    )


def test_no_modules_import_each_other_in_a_circle() -> None:
    graph = {name: _graph().find_modules_directly_imported_by(name) for name in _graph().modules}
    TopologicalSorter(graph).prepare()
    graph["zmesh.messaging.protocol.frames"].add("zmesh.messaging.outbox")
    with pytest.raises(CycleError):
        TopologicalSorter(graph).prepare()


def test_the_library_is_loaded_when_it_is_used() -> None:
    program = (
        "import sys, zmesh; before = 'asyncio' in sys.modules; zmesh.AgentNetwork; print(before, zmesh.base.config.KIB)"
    )
    told = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, cwd=ROOT)
    assert told.stdout == "False 1024\n"


@pytest.mark.parametrize("collects", [True, pytest.param(False, marks=pytest.mark.slow)])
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
