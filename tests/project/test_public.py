"""Programs need no private module: what the public API hands out has a public name, and only one."""

from __future__ import annotations

import ast
import functools
import importlib
import inspect
import re
import subprocess
import sys
import typing
from collections.abc import Callable, Iterator
from pathlib import Path

import pycrdt
import pytest

import zmesh
from tests.released.surface import PUBLIC, is_internal, public_names

pytestmark = pytest.mark.computes

ROOT = Path(__file__).parents[2]
CALLED_BY_SYNTAX = {"__aenter__", "__aiter__", "__anext__", "__await__", "__call__", "__enter__", "__getitem__"}
CALLED_BY_SYNTAX |= {"__iter__", "__next__"}


def exported() -> dict[object, set[str]]:
    """The public classes and functions, each with the modules that offer it."""
    found = {}
    for module in map(importlib.import_module, PUBLIC):
        for offered in (getattr(module, name) for name in public_names(module)):
            if isinstance(offered, type) or inspect.isfunction(offered):
                found.setdefault(offered, set()).add(module.__name__)
    return found


LOADED_LATE = {name: getattr(zmesh, name) for name in ("State", "Coordination", "Job", "Jobs", "JobStatus", "JobStep")}


def classes_in(annotation) -> Iterator[type]:
    if isinstance(annotation, list | tuple):
        for each in annotation:
            yield from classes_in(each)
    elif origin := typing.get_origin(annotation):
        yield from classes_in([origin, typing.get_args(annotation)])
    elif isinstance(annotation, type) and annotation.__module__.partition(".")[0] == "zmesh":
        yield annotation


def arguments_of_callbacks(annotation) -> list[object]:
    arguments = typing.get_args(annotation)
    if typing.get_origin(annotation) is Callable:
        return [arguments[0]]
    return [arguments_of_callbacks(each) for each in arguments]


def handed_out_by(function) -> list[object]:
    """What it returns or yields, and what it passes to the program's functions."""
    hints = typing.get_type_hints(function, localns={"pycrdt": pycrdt} | LOADED_LATE)
    return [hints.pop("return", None), *map(arguments_of_callbacks, hints.values())]


def handed_out(offered) -> Iterator[tuple[str, object]]:
    """The annotations of what a program gets from a function, or from each member that the reference lists."""
    if inspect.isfunction(offered):
        yield offered.__name__, handed_out_by(offered)
        return
    fields = typing.get_type_hints(offered)
    for name in {*fields, *dir(offered)}:
        if name.startswith("_") and name not in CALLED_BY_SYNTAX:
            continue
        member = inspect.getattr_static(offered, name, None)
        if isinstance(member, property | functools.cached_property):
            member = getattr(member, "fget", None) or member.func
        member = getattr(member, "__func__", member)
        if is_internal(offered, name):
            continue
        is_ours = inspect.isfunction(member) and member.__module__.partition(".")[0] == "zmesh"
        yield f"{offered.__name__}.{name}", handed_out_by(member) if is_ours else fields.get(name)


def test_every_type_that_a_program_gets_has_a_public_name():
    public = exported()
    given = {(kind, by) for offered in public for by, hints in handed_out(offered) for kind in classes_in(hints)}
    assert {
        (zmesh.Lock, "Coordination.lock"),  # returned
        (zmesh.ElectedLeader, "Election.watch"),  # yielded
        (zmesh.Transaction, "State.transact"),  # passed to a callback
        (zmesh.Coordination, "AgentNetwork.coordinator"),  # a property
        (zmesh.StrongMember, "StrongStatus.voters"),  # a field
    } <= given
    assert sorted(f"{by}: {kind.__module__}.{kind.__name__}" for kind, by in given if kind not in public) == []


def test_only_errors_are_offered_in_two_places():
    twice = {each: places for each, places in exported().items() if len(places) > 1 and "zmesh.errors" not in places}
    assert twice == {}


def private_imports(source: str) -> list[str]:
    """The names of zmesh that a program imports, or reaches by dots, and that no public module offers."""
    used = re.findall(r"(?<![\w./'\"-])zmesh(?:\.\w+)+", source)  # not in quotes: ``python -m zmesh.tools.node``
    for module, names in re.findall(r"^\s*from (zmesh[\w.]*) import (\([^)]*\)|.*)", source, re.MULTILINE):
        used += [f"{module}.{name}" for name in re.findall(r"(?:^|[(,])\s*(\w+)", re.sub(r"#.*", "", names))]
    private = []
    for path in used:
        module = max((each for each in PUBLIC if f"{path}.".startswith(f"{each}.")), key=len)
        name = path.removeprefix(module).removeprefix(".").partition(".")[0]
        if name and name not in public_names(importlib.import_module(module)):
            private.append(path)
    return private


def code_of(path: Path) -> str:
    text = path.read_text(encoding="utf-8")
    if path.suffix == ".md":
        return "".join(re.findall(r"^```(?:python|py)\n(.*?)^```", text, re.MULTILINE | re.DOTALL))
    return ast.unparse(ast.parse(text))


def test_no_example_and_no_page_uses_a_private_module():
    paths = [*(ROOT / "examples").rglob("*.py"), *ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")]
    found = {path.relative_to(ROOT).as_posix(): private_imports(code_of(path)) for path in paths}
    assert len(found) > 80
    assert {path: names for path, names in found.items() if names} == {}


@pytest.mark.parametrize(
    ("line", "private"),
    [
        ("from zmesh.state.state import State", ["zmesh.state.state", "zmesh.state.state.State"]),
        ("from zmesh import (\n  Agent as Actor,\n  base,\n)", ["zmesh.base"]),
        ("import zmesh.gateway.server", ["zmesh.gateway.server"]),
        ("zmesh.base.model.now_ms()", ["zmesh.base.model.now_ms"]),
        ("from zmesh.gateway.metrics import MeshCollector; zmesh.Agent.send; import zmesh.security", []),
    ],
)
def test_private_imports_are_noticed(line, private):
    assert private_imports(line) == private


@pytest.mark.slow
def test_commands_are_listed_in_one_order_whichever_module_is_imported_first():
    listing = "import zmesh.tools.node; print(*zmesh.tools.framework.options.listed_commands())"
    orders = [
        subprocess.run([sys.executable, "-c", first + listing], capture_output=True, text=True, check=True).stdout
        for first in ("", "import zmesh.tools.commands.doctor, zmesh.tools.admin.token; ")
    ]
    assert orders[0] == orders[1]
