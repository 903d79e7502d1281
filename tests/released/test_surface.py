"""What the last release offered to programs is offered still, and everything offered is explained."""

from __future__ import annotations

import importlib
import inspect
import json
import pickle
import typing
from pathlib import Path
from typing import Any

import msgspec
import pydantic
import pytest

import zmesh
from tests.released.releases import LATEST
from tests.released.surface import LISTS, PUBLIC, described, names, public_names
from zmesh.patterns import Published

pytestmark = pytest.mark.computes

RELEASED = json.loads(Path(__file__).with_name(LATEST).joinpath("surface.json").read_text(encoding="utf-8"))


def _missing(what: str, released: Any, now: Any) -> list[str]:
    """Parameters that have gone, have moved or have become necessary."""
    if released is None:
        return []
    if now is None:
        return [f"{what} cannot be called"]
    by_place = [name.rstrip("=") for name in now if not name.startswith("*")]
    names = {name.strip("*="): name for name in now}
    found = []
    for place, parameter in enumerate(released):
        name = parameter.strip("*=")
        if name not in names and not {"*...args", "**...kwargs"} & set(now):
            found.append(f"{what} has no {name}")
        elif not parameter.startswith("*") and by_place[place : place + 1] != [name]:
            found.append(f"{what}: {name} is not at place {place}")
        elif parameter.endswith("=") and not names[name].endswith("="):
            found.append(f"{what}: {name} has no default")
    new = set(names) - {parameter.strip("*=") for parameter in released}
    return found + [f"{what}: {name} is new and has no default" for name in new if not _is_optional(names[name])]


def _is_optional(parameter: str) -> bool:
    return parameter.endswith("=") or "..." in parameter


def _missing_of_class(what: str, released: Any, now: Any) -> list[str]:
    missing = _missing(f"{what}.new", released["new"], now["new"])
    missing += [f"{what} is no {base}" for base in released["bases"] if base not in now["bases"]]
    for member, arguments in released["members"].items():
        if member in now["members"]:
            missing += _missing(f"{what}.{member}", arguments, now["members"][member])
        else:
            missing.append(f"{what}.{member} has gone")
    return missing


@pytest.mark.parametrize("module", PUBLIC)
def test_every_released_name_and_parameter_is_there(module: str) -> None:
    now = names(module)
    missing = []
    for name, released in RELEASED[module].items():
        what = f"{module}.{name}"
        compare = _missing_of_class if isinstance(released, dict) else _missing
        missing += compare(what, released, now[name]) if name in now else [f"{what} has gone"]
    assert RELEASED[module]
    assert missing == []


@pytest.mark.parametrize("part", LISTS)
def test_every_released_command_variable_route_and_operation_is_there(part: str) -> None:
    now = LISTS[part]()
    missing = []
    for name, words in RELEASED[part].items():
        if name in now:
            missing += [f"{name} has no {word}" for word in words if word not in now[name]]
        else:
            missing.append(f"{name} has gone")
    assert RELEASED[part]
    assert missing == []


def test_internal_members_are_no_part_of_the_surface() -> None:
    registry = described(zmesh.Registry)
    assert registry["new"] is None
    assert {"close", "nodes"} & set(registry["members"]) == {"nodes"}


def test_missing_things_are_noticed() -> None:
    assert _missing("f", ["a", "b="], ["a", "b=", "c="]) == []
    assert _missing("f", ["a", "b="], ["b=", "a="]) == ["f: a is not at place 0", "f: b is not at place 1"]
    assert _missing("f", ["a", "*b="], ["a"]) == ["f has no b"]
    assert _missing("f", ["a"], ["a", "*timeout_s"]) == ["f: timeout_s is new and has no default"]
    assert _missing("f", ["a="], ["a", "c"]) == ["f: a has no default", "f: c is new and has no default"]


@pytest.mark.parametrize("module", PUBLIC)
def test_everything_offered_is_explained(module: str) -> None:
    offered = importlib.import_module(module)
    bare = [] if offered.__doc__ else [module]
    for name in public_names(offered):
        found = getattr(offered, name)
        if not isinstance(found, type) and not inspect.isfunction(found):
            continue
        bare += [] if found.__doc__ else [f"{module}.{name}"]
        if isinstance(found, type) and found.__module__.startswith("zmesh"):
            bare += [
                f"{module}.{name}.{member}"
                for member, value in vars(found).items()
                if not member.startswith("_")
                and (inspect.isfunction(value) or isinstance(value, property | classmethod | staticmethod))
                and not inspect.getdoc(getattr(found, member))
            ]
    assert bare == []


@pytest.mark.parametrize("module", PUBLIC)
def test_public_classes_and_functions_name_a_public_module(module: str) -> None:
    """Job histories store ``__module__``, so it must not change when a file moves. The remedy is ``@exported_from``."""
    imported = importlib.import_module(module)
    values = [getattr(imported, name) for name in public_names(imported)]
    offered = [each for each in values if isinstance(each, type) or inspect.isfunction(each)]
    assert [each.__qualname__ for each in offered if each.__module__ not in PUBLIC] == []
    assert [pickle.loads(pickle.dumps(each)) for each in offered] == offered  # noqa: S301 - just made


def test_annotations_of_public_classes_resolve_in_their_own_module() -> None:
    assert typing.get_type_hints(zmesh.NetworkConfig)["home"] is Path
    assert msgspec.inspect.type_info(zmesh.JobStatus).fields
    published = pydantic.TypeAdapter(Published).validate_python({"topic": "news", "frames": ["hello"]})
    assert published.frames == [b"hello"]
