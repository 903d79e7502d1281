"""What zmesh offers to programs: the public names, the commands, the variables and the gateway's API.

``test_surface.py`` compares today's surface with that of the last release. To record a release, run this file on its
source:

    mkdir SOURCE && git archive COMMIT zmesh patterns tools | tar -x -C SOURCE
    PYTHONPATH=SOURCE python tests/released/surface.py > tests/released/COMMIT/surface.json
"""

from __future__ import annotations

import argparse
import asyncio
import enum
import functools
import importlib
import inspect
import json
import re
import typing
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from unittest import mock

import msgspec

import zmesh
from zmesh.tools import cli, node
from zmesh.tools.node_prompt import help_lines

PUBLIC = (
    "zmesh",
    "zmesh.errors",
    "zmesh.gateway",
    "zmesh.gateway.metrics",
    "zmesh.patterns",
    "zmesh.security",
    "zmesh.testing",
    "zmesh.testing.histories",
    "zmesh.testing.plugin",
)
# A member whose docstring begins with this word is not public.
INTERNAL = "Internal."


def public_names(module: ModuleType) -> list[str]:
    """Its ``__all__``, or else the classes and functions that it defines. Only pytest calls the hooks of a plugin."""
    own = [name for name, each in vars(module).items() if getattr(each, "__module__", "") == module.__name__]
    offered = getattr(module, "__all__", None) or [name for name in own if not name.startswith("_")]
    return sorted(name for name in offered if not name.startswith("pytest_"))


def parameters(call: object) -> list[str] | None:
    """Each parameter's name, with ``=`` where it has a default and ``*`` where it goes by name alone."""
    try:
        signature = inspect.signature(call)
    except TypeError, ValueError:
        return None
    return [_parameter(each) for each in signature.parameters.values() if each.name not in ("self", "cls")]


def _parameter(each: inspect.Parameter) -> str:
    mark = {each.KEYWORD_ONLY: "*", each.VAR_POSITIONAL: "*...", each.VAR_KEYWORD: "**..."}.get(each.kind, "")
    return f"{mark}{each.name}{'' if each.default is each.empty else '='}"


@functools.cache
def internal_fields() -> set[str]:
    """The fields whose docstrings mark them as internal, as "Class.field". Only the source has these docstrings."""
    package = Path(zmesh.__file__).parent
    found = set()
    for path in {*package.rglob("*.py"), *(package / "patterns").rglob("*.py")}:
        for name, body in re.findall(r"^class (\w+).*((?:\n(?: .*)?)+)", path.read_text("utf-8"), re.MULTILINE):
            fields = re.findall(rf'\n    (?:    self\.)?(\w+)(?::| =).*\n +"""{re.escape(INTERNAL)}', body)
            found.update(f"{name}.{field}" for field in fields)
    return found


def is_internal(cls: type, name: str) -> bool:
    """Whether the docstring of this method, property or field marks it as no part of the surface."""
    member = inspect.getattr_static(cls, name, None)
    if (member.__doc__ or "").startswith(INTERNAL):
        return True
    return any(f"{base.__name__}.{name}" in internal_fields() for base in cls.__mro__)


def members(cls: type) -> Iterator[tuple[str, list[str] | None]]:
    """The public members, except those of the standard library, which differ between versions of Python."""
    names = set()
    for base in cls.__mro__:
        if base.__module__.startswith("zmesh"):
            names |= {*vars(base), *inspect.get_annotations(base)}
    for name in sorted(names):
        if name.startswith("_") or is_internal(cls, name):
            continue
        found = inspect.getattr_static(cls, name, None)
        is_method = isinstance(found, staticmethod | classmethod) or inspect.isfunction(found)
        yield name, parameters(getattr(cls, name)) if is_method else None


def described(offered: object) -> object:
    """The parameters of a function; of a class also the members and theirs, and what it is caught or used as."""
    # Some patch releases of Python report parameters for a type alias, and others report none.
    if typing.get_origin(offered):
        return None
    if not isinstance(offered, type):
        return parameters(offered)
    bases = [each.__name__ for each in offered.__mro__[1:-1] if each.__module__ in ("builtins", "zmesh.errors")]
    has_public_constructor = not issubclass(offered, enum.Enum) and not is_internal(offered, "__init__")
    new = parameters(offered) if has_public_constructor else None
    return {"new": new, "members": dict(members(offered)), "bases": bases}


def names(module_name: str) -> dict[str, object]:
    module = importlib.import_module(module_name)
    return {name: described(getattr(module, name)) for name in public_names(module)}


class _Built(BaseException):
    """Raised where a program would parse its arguments, with the parser that it has made."""


def _parse(self: argparse.ArgumentParser, *_: object) -> None:
    raise _Built(self)


def options() -> dict[str, list[str]]:
    """By command: its options and arguments."""
    found = {}
    with mock.patch.object(argparse.ArgumentParser, "parse_args", _parse):
        for name, program in (("zmesh", cli.main), ("zmesh-node", node.main)):
            try:
                program([])
            except _Built as built:
                found |= dict(_options(built.args[0], name))
    return found


def prompt() -> dict[str, list[str]]:
    """The commands at the prompt. In its help, the lines without indentation are headings."""
    return {"zmesh-node": sorted(line.split()[0] for line in help_lines() if line.startswith(" "))}


def _options(parser: argparse.ArgumentParser, command: str) -> Iterator[tuple[str, list[str]]]:
    actions = parser._actions
    yield command, [word for action in actions for word in action.option_strings or [action.dest]]
    for action in actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, below in action.choices.items():
                yield from _options(below, f"{command} {name}")


def variables() -> dict[str, list[str]]:
    """By reader: the variables of the environment."""
    from zmesh.base.config import CLIENT_SETTINGS, NODE_SETTINGS
    from zmesh.base.sqlite.encryption import KEY_VARIABLE

    return {
        "zmesh": sorted(setting.variable for setting in CLIENT_SETTINGS),
        "zmesh-node": sorted(setting.variable for setting in NODE_SETTINGS),
        "encrypted files": [KEY_VARIABLE],
    }


def _fields(kind: object, mark: str = "") -> Iterator[str]:
    """The fields of a structure by their names on the wire, and those of the structures in it."""
    info = kind if isinstance(kind, msgspec.inspect.Type) else msgspec.inspect.type_info(kind)
    for field in getattr(info, "fields", ()):
        yield f"{mark}{field.encode_name}"
        yield from _fields(field.type, f"{mark}{field.encode_name}.")
    inner = [getattr(info, name) for name in ("type", "item_type", "value_type") if hasattr(info, name)]
    for each in [*inner, *getattr(info, "types", ())]:
        yield from _fields(each, mark)
    if isinstance(info, msgspec.inspect.EnumType | msgspec.inspect.LiteralType):
        values = getattr(info, "values", None) or [member.value for member in info.cls]
        yield from (f"{mark.removesuffix('.')}={value}" for value in values)


def _routes(routes: list[object]) -> Iterator[str]:
    for route in routes:
        if hasattr(route, "routes"):
            yield from _routes(route.routes)
        else:
            yield from (f"{method} {route.path}" for method in sorted(getattr(route, "methods", ["WEBSOCKET"])))


def routes() -> dict[str, list[str]]:
    """By HTTP route: its parameters, and the status and the fields of its answer."""
    from zmesh.gateway import app
    from zmesh.gateway.http.operations import OPERATIONS

    async def served() -> list[str]:
        return list(_routes(app(zmesh.AgentNetwork(zmesh.NetworkConfig())).routes))

    found = {route: [] for route in asyncio.run(served())}
    for each in OPERATIONS:
        answers = each.answer if isinstance(each.answer, dict) else {"answer": each.answer}
        fields = [field for name, kind in answers.items() for field in _fields(kind, f"{name}: ")]
        found[f"{each.method} {each.path}"] += [*_fields(each.params), f"status {each.status}", *fields]
    return found


def operations() -> dict[str, list[str]]:
    """By operation of the WebSocket: its fields."""
    from zmesh.gateway.websocket import messages as protocol

    from_clients = protocol.FromClient.__value__.__args__
    every = [each for name, each in vars(protocol).items() if re.fullmatch(r"[A-Z]\w+Op", name)]
    from_gateway = [each for each in every if not each.__struct_config__.forbid_unknown_fields]
    return {
        "subprotocols": list(protocol.CODECS),
        **{f"client: {each.__struct_config__.tag}": list(_fields(each)) for each in from_clients},
        **{f"gateway: {each.__struct_config__.tag}": list(_fields(each)) for each in from_gateway},
    }


LISTS = {each.__name__: each for each in (options, prompt, variables, routes, operations)}


def surface() -> dict[str, object]:
    return {module: names(module) for module in PUBLIC} | {part: read() for part, read in LISTS.items()}


def _as_json(value: dict[str, object], depth: int) -> str:
    """One line for each entry at this depth."""
    if depth == 0:
        return json.dumps(value)
    return "{\n" + ",\n".join(f'"{key}": {_as_json(each, depth - 1)}' for key, each in value.items()) + "\n}"


if __name__ == "__main__":
    print(_as_json(surface(), 2))
