"""A seed must decide a simulation. So the code that runs in one may do nothing that differs between processes.

It may not iterate over a set, read a clock, use random numbers that the seed does not decide, or sort by ``id`` or
``hash``. The tests read the syntax tree and follow types by name: a variable, parameter or attribute that is declared
as a set somewhere counts as one in its whole file.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

pytestmark = pytest.mark.computes

ROOT = Path(__file__).parents[2]
FOLDERS = ("messaging", "registry/protocol", "security/protocol", "state/protocol", "testing")
SIMULATED = [path for name in FOLDERS for path in sorted((ROOT / "zmesh" / name).rglob("*.py"))]
SIMULATED += sorted((ROOT / "zmesh" / "registry").glob("*.py"))
SIMULATED += sorted((ROOT / "tests" / "subjects").glob("*.py"))
# The rest of a simulated AgentNetwork, without ``network`` and ``model``, which have calls that only real nodes make.
FILES = """
    base/backoff base/bounded base/decoders base/incidents base/limits base/records base/statistics base/wildcards
    coordinator/drain coordinator/member_events
    node/administrator node/assembly node/environment node/joining node/own_record node/peer_cache node/peer_finder
    transport/interfaces transport/relay/codec
"""
SIMULATED += [ROOT / f"zmesh/{name}.py" for name in FILES.split()]
# These start simulations but do not run in them: they count CPU seconds, cores and processes.
OUTSIDE = {
    "zmesh/testing/__main__.py",
    "zmesh/testing/trials.py",
}

AMBIENT_MODULES = {"time", "datetime", "secrets", "uuid", "os", "socket", "threading", "multiprocessing", "subprocess"}
ORDERLESS_CALLS = {"id", "hash", "urandom", "getrandbits", "now_ms", "monotonic", "perf_counter"}
SET_TYPES = {"set", "frozenset", "Set", "AbstractSet", "MutableSet", "KeysView"}
SET_METHODS = {"union", "intersection", "difference", "symmetric_difference"}
IN_ORDER_OF_ITS_ARGUMENT = {"list", "tuple", "iter", "next", "enumerate", "zip", "map", "filter", "reversed", "deque"}
IN_ORDER_OF_ITS_ARGUMENT |= {
    "join",
    "extend",
    "fromkeys",
    "chain",
    "from_iterable",
    "choice",
    "sample",
    "shuffle",
    "repr",
}


def findings(source: str) -> list[str]:
    """The lines whose effect may differ between processes."""
    tree = ast.parse(source)
    sets = set(_names_of_sets(tree))
    culprits = [node for node in ast.walk(tree) if _is_ambient(node) or _depends_on_order(node, sets)]
    return [f"{_line(node)}: {ast.unparse(node)[:80]}" for node in culprits]


def _line(node: ast.AST) -> int:
    return node.iter.lineno if isinstance(node, ast.comprehension) else int(getattr(node, "lineno", 0))


def _names_of_sets(tree: ast.Module) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.AnnAssign) and _is_set_type(node.annotation):
            yield _name(node.target)
        elif isinstance(node, ast.arg) and node.annotation is not None and _is_set_type(node.annotation):
            yield node.arg
        elif isinstance(node, ast.FunctionDef) and node.returns is not None and _is_set_type(node.returns):
            yield node.name
        elif isinstance(node, ast.Assign) and _is_set(node.value, set()):
            yield from (_name(target) for target in node.targets)


def _is_set_type(annotation: ast.expr) -> bool:
    """``set[str]``, and ``set[str] | None``; not ``dict[str, set[str]]``."""
    if isinstance(annotation, ast.BinOp):
        return _is_set_type(annotation.left) or _is_set_type(annotation.right)
    if isinstance(annotation, ast.Subscript):
        name = _name(annotation.value)
        return _is_set_type(annotation.slice) if name in {"ClassVar", "Final"} else name in SET_TYPES
    return _name(annotation) in SET_TYPES


def _name(node: ast.expr) -> str:
    if isinstance(node, ast.Attribute):
        return node.attr
    return node.id if isinstance(node, ast.Name) else ""


def _is_set(node: ast.expr, sets: set[str]) -> bool:
    if isinstance(node, ast.Set | ast.SetComp):
        return True
    if isinstance(node, ast.Call):
        name = _name(node.func)
        return name in SET_TYPES | SET_METHODS or name in sets
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.BitOr | ast.BitAnd | ast.Sub | ast.BitXor):
        return any(_is_set(side, sets) or _is_keys(side) for side in (node.left, node.right))
    if isinstance(node, ast.IfExp):
        return _is_set(node.body, sets) or _is_set(node.orelse, sets)
    return _name(node) in sets


def _is_keys(node: ast.expr) -> bool:
    return isinstance(node, ast.Call) and _name(node.func) in {"keys", "items"}


def _depends_on_order(node: ast.AST, sets: set[str]) -> bool:
    if isinstance(node, ast.For | ast.comprehension):
        return _is_set(node.iter, sets)
    if isinstance(node, ast.Starred | ast.YieldFrom):
        return _is_set(node.value, sets)
    if isinstance(node, ast.FormattedValue):
        return _is_set(node.value, sets)
    if not isinstance(node, ast.Call):
        return False
    if isinstance(node.func, ast.Attribute) and node.func.attr == "pop" and not node.args:
        return _is_set(node.func.value, sets)
    return _name(node.func) in IN_ORDER_OF_ITS_ARGUMENT and any(_is_set(argument, sets) for argument in node.args)


def _is_ambient(node: ast.AST) -> bool:
    if isinstance(node, ast.Call):
        name, owner = _name(node.func), node.func.value if isinstance(node.func, ast.Attribute) else None
        if isinstance(owner, ast.Name) and owner.id == "random":
            return name != "Random"  # the module's own functions share one generator, seeded by the system
        if isinstance(owner, ast.Name) and owner.id in AMBIENT_MODULES:
            return True
        return owner is None and (name in ORDERLESS_CALLS or (name == "Random" and not node.args))
    if isinstance(node, ast.keyword):
        return node.arg == "key" and _name(node.value) in {"id", "hash"}
    if isinstance(node, ast.ImportFrom):
        names = [each.name for each in node.names]
        if names == ["get_ident"]:  # of threads: compared with another one, which is the same in all runs
            return False
        return node.module in AMBIENT_MODULES or (node.module == "random" and names != ["Random"])
    return False


def test_nothing_simulated_depends_on_what_differs_between_processes() -> None:
    inside = [path for path in SIMULATED if path.relative_to(ROOT).as_posix() not in OUTSIDE]
    assert len(inside) > 30
    found = {path.relative_to(ROOT).as_posix(): findings(path.read_text(encoding="utf-8")) for path in inside}
    assert {name: culprits for name, culprits in found.items() if culprits} == {}


def test_what_is_outside_is_there_and_needs_to_be() -> None:
    for name in OUTSIDE & {path.relative_to(ROOT).as_posix() for path in SIMULATED}:
        assert findings((ROOT / name).read_text(encoding="utf-8")), f"{name} can be inside"


@pytest.mark.parametrize(
    "source",
    [
        "for x in {1, 2}: pass",
        "for x in set(y): pass",
        "peers: set[str] = set()\nfor x in peers: pass",
        "class A:\n def f(self):\n  self.peers = {1}\n def g(self):\n  return [x for x in self.peers]",
        "def f(peers: frozenset[str] | None) -> list[str]:\n return list(peers)",
        "def f(a: set[str], b: set[str]):\n return [*(a - b)]",
        "def f(a: set[str]):\n return ', '.join(a)",
        "def f(a: set[str]):\n return a.pop()",
        "def f(a: set[str]):\n return f'{a}'",
        "def f(a: set[str]):\n yield from a",
        "def f(a: set[str]):\n return {x: 1 for x in a.union(b)}",
        "def f(a: ClassVar[set[str]]):\n return next(iter(a))",
        "import random\nrandom.random()",
        "import random\nrandom.Random.seed\nrandom.choice([1])",
        "from random import choice",
        "x = Random()",
        "import time\ntime.time()",
        "from time import monotonic",
        "import os\nos.urandom(8)",
        "sorted(y, key=id)",
        "hash('x')",
        "for x in a.keys() - b: pass",
        "def peers() -> set[str]: ...\nfor x in peers(): pass",
    ],
)
def test_each_way_to_differ_is_found(source: str) -> None:
    assert findings(source)


@pytest.mark.parametrize(
    "source",
    [
        "peers: set[str] = set()\nfor x in sorted(peers): pass",
        "peers: set[str] = set()\n'a' in peers and len(peers) and min(peers)",
        "peers: dict[str, set[str]] = {}\nfor x in peers: pass",
        "for x in {1: 2}: pass",
        "a | b\nfor x in a | b: pass",
        "import random\nx = random.Random(7).random()",
        "peers = [1]\npeers.pop()",
    ],
)
def test_what_is_the_same_everywhere_is_left_alone(source: str) -> None:
    assert findings(source) == []
