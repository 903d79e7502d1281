"""Rules for the source that ruff does not know: waivers have reasons, tests do not sleep, and use public names."""

from __future__ import annotations

import ast
import functools
import gc
import re
import tokenize
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import UnionType

import pytest

pytestmark = pytest.mark.computes

ROOT = Path(__file__).parents[2]
SHIPPED = [path for directory in ("zmesh", "patterns", "tools") for path in sorted((ROOT / directory).rglob("*.py"))]
OURS = [
    path for directory in ("perf", "examples", "tests") for path in sorted((ROOT / directory).rglob("*.py"))
] + SHIPPED

WAIVER = re.compile(
    r"#\s*(type: ignore|noqa|pyright: ignore)(?P<codes>\[[\w\s,-]+\]|:\s*[A-Z]+\d+(,\s*[A-Z]+\d+)*)?(?P<reason>.*)"
)
SLEEPS = {"time.sleep", "asyncio.sleep", "sleep"}
SIMULATOR = re.compile(
    r"\b(Simulation|VirtualLoop|on_rig)\b|\bdirect\(|"
    r"^from tests\.(testing|support\.(meshes|directed)|[\w.]+\.simulated)\b",
    re.M,
)
PRIVATE = re.compile(r"_(?!replace$|fields$)[a-zA-Z]\w*")  # those two are public names of named tuples
PRIVATE_NAMES_IN_TESTS = 10  # lower it when there are fewer, and never raise it
TASK_START = re.compile(r"\b(?:create_task|ensure_future)\(")
TASK_WAIVER = re.compile(r"# Unsupervised: \S")
LEFT_FOR_LATER = re.compile(r"\b(TODO|FIXME|XXX|HACK)\b")


@pytest.fixture(scope="module", autouse=True)
def _forget_the_trees() -> Iterator[None]:
    """They are millions of objects, through which each collection of garbage would look."""
    gc.disable()
    yield
    _nodes.cache_clear()
    gc.enable()


def _name(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


@functools.cache
def _nodes(path: Path) -> list[ast.AST]:
    """Its syntax tree: the module itself is the first."""
    return list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))


def _comments(path: Path, wanted: re.Pattern[str]) -> list[str]:
    """All its comments, if the file has what is wanted anywhere."""
    if not wanted.search(path.read_text(encoding="utf-8")):
        return []
    with path.open("rb") as source:
        tokens = [token for token in tokenize.tokenize(source.readline) if token.type == tokenize.COMMENT]
    return [f"{_name(path)}:{token.start[0]}: {token.string}" for token in tokens]


def test_waivers_name_their_rule_and_their_reason() -> None:
    bare = []
    for path in SHIPPED:
        for comment in _comments(path, WAIVER):
            found = WAIVER.search(comment)
            if found and not (found["codes"] and found["reason"].strip(" #")):
                bare.append(comment)
    assert bare == []


def test_nothing_is_left_for_later() -> None:
    marks = [comment for path in OURS for comment in _comments(path, LEFT_FOR_LATER) if LEFT_FOR_LATER.search(comment)]
    assert marks == []


def test_no_class_name_is_used_twice() -> None:
    """The patterns and the simulator have public vocabularies of their own."""
    files_by_name: dict[str, list[str]] = {}
    for path in SHIPPED:
        if not _name(path).startswith(("patterns/", "zmesh/testing/")):
            for node in _nodes(path):
                if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                    files_by_name.setdefault(node.name, []).append(_name(path))
    assert {name: files for name, files in files_by_name.items() if len(files) > 1} == {}


def _assigns_independent_values(node: ast.AST) -> bool:
    """``a, b = x, y``, unless a value uses one of the targets, as in a swap."""
    if not isinstance(node, ast.Assign):
        return False
    if not (isinstance(node.targets[0], ast.Tuple) and isinstance(node.value, ast.Tuple)):
        return False
    targets = {ast.unparse(target) for target in node.targets[0].elts}
    return targets.isdisjoint(ast.unparse(part) for part in ast.walk(node.value) if isinstance(part, ast.expr))


def test_each_line_has_one_assignment() -> None:
    found = [
        f"{_name(path)}:{node.lineno}" for path in SHIPPED for node in _nodes(path) if _assigns_independent_values(node)
    ]
    assert found == []


def test_unit_tests_wait_for_conditions_and_not_for_time() -> None:
    """``sleep(0)`` gives others a turn. Tests that use the simulator sleep on its virtual clock."""
    sources = {path: path.read_text(encoding="utf-8") for path in sorted((ROOT / "tests").rglob("test_*.py"))}
    simulated = {
        path
        for path, source in sources.items()
        if {"testing", "simulated"} & set(path.parts) or SIMULATOR.search(source)
    }
    slept = [
        f"{_name(path)}:{node.lineno}"
        for path, source in sources.items()
        if "real" not in path.parts and re.search(r"sleep\((?!0\))", source)
        for node in _nodes(path)
        if isinstance(node, ast.Call) and ast.unparse(node.func) in ({"time.sleep"} if path in simulated else SLEEPS)
        if not (node.args and isinstance(node.args[0], ast.Constant) and node.args[0].value == 0)
    ]
    assert slept == []


def _tasks_without_waiver(source: str) -> list[int]:
    """The numbers of the lines that start a task, without a waiver in the comment above them."""
    numbers = []
    has_waiver = False
    for number, line in enumerate(source.splitlines(), 1):
        if TASK_WAIVER.search(line):
            has_waiver = True
        if not line.lstrip().startswith("#"):
            if TASK_START.search(line) and not has_waiver:
                numbers.append(number)
            has_waiver = False
    return numbers


def test_each_task_is_supervised_or_says_why_not() -> None:
    """A bare task that nobody awaits can die in silence."""
    exempt = ("patterns/", "tools/", "zmesh/testing/", "zmesh/base/process/tasks.py")
    found = [
        f"{_name(path)}:{number}"
        for path in SHIPPED
        if not _name(path).startswith(exempt)
        for number in _tasks_without_waiver(path.read_text(encoding="utf-8"))
    ]
    assert found == [], "use Tasks.spawn or Tasks.supervise, or write '# Unsupervised: REASON' above the call"


def test_a_waiver_needs_a_reason_and_covers_one_line() -> None:
    lines = [
        "# Unsupervised: it is",
        "# awaited.",
        "create_task(a)",
        "ensure_future(b)",
        "# Unsupervised:",
        "create_task(c)",
    ]
    assert _tasks_without_waiver("\n".join(lines)) == [4, 6]


# -- private names of zmesh in tests -----------------------------------------------------------------------------------


@pytest.mark.slow
def test_tests_use_fewer_and_fewer_private_names_of_zmesh() -> None:
    """Each pins an arrangement that should be free to change. ``zmesh.testing.inspect_node`` shows a node's inside."""
    classes = {node.name: node for path in OURS for node in _nodes(path) if isinstance(node, ast.ClassDef)}
    ours = {name for path in SHIPPED for name in _private_names(_nodes(path))}
    used = [
        f"{_name(path)}: {name}"
        for path in sorted((ROOT / "tests").rglob("*.py"))
        if (names := _names_used(_nodes(path)) & ours)
        for name in sorted(names - _names_made(_nodes(path)[0], classes))
    ]
    assert len(used) <= PRIVATE_NAMES_IN_TESTS, "\n".join(used)


def _private_names(nodes: Iterable[ast.AST], kinds: type | UnionType = ast.Name | ast.Attribute) -> set[str]:
    """The private functions, classes, variables and attributes that are made here."""
    names = set()
    for node in nodes:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            names.add(node.name)
        elif isinstance(node, kinds) and isinstance(node.ctx, ast.Store):
            names.add(node.id if isinstance(node, ast.Name) else node.attr)
    return {name for name in names if PRIVATE.fullmatch(name)}


def _names_made(module: ast.AST, classes: dict[str, ast.ClassDef]) -> set[str]:
    """The private names that a test file has of its own. What a class inherits belongs to its base."""
    names = set()
    for node in ast.iter_child_nodes(module):
        if isinstance(node, ast.ClassDef):
            names |= _private_names(ast.walk(node)) - _inherited(node, classes)
        else:
            names |= _private_names(ast.walk(node), ast.Name)
    return names


def _inherited(node: ast.ClassDef, classes: dict[str, ast.ClassDef]) -> set[str]:
    names = (ast.unparse(base).partition("[")[0].rpartition(".")[2] for base in node.bases)
    bases = [classes[name] for name in names if name in classes and name != node.name]
    return {name for base in bases for name in _private_names(ast.walk(base)) | _inherited(base, classes)}


def _names_used(nodes: Iterable[ast.AST]) -> set[str]:
    """Names of attributes, imports and methods, and texts, with which ``monkeypatch`` names what it replaces."""
    names: set[str] = set()
    for node in nodes:
        if isinstance(node, ast.Attribute):
            names.add(node.attr)
        elif isinstance(node, ast.alias | ast.FunctionDef | ast.AsyncFunctionDef):
            names.add(node.name)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            names.add(node.value)
    return names
