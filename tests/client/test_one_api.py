"""The blocking client, ``AsyncClient`` and ``AgentNetwork`` offer the same methods, which behave alike."""

from __future__ import annotations

import dis
import inspect
import re
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

import zmesh

BLOCKING = [name for name in zmesh.__all__ if name.startswith("Blocking")]
ASYNC = [name for name in zmesh.__all__ if name.startswith("Async")]
BLOCKING_NAMES = {"aclose": "close", "__aenter__": "__enter__", "__aiter__": "__iter__"}
SYNTAX = {"__call__", "__enter__", "__iter__"}


def members_of(name: str) -> dict[str, object]:
    """The public methods and properties of a class, by their blocking names."""
    members = {BLOCKING_NAMES.get(each, each): member for each, member in inspect.getmembers(getattr(zmesh, name))}
    return {
        each: member
        for each, member in members.items()
        if each in SYNTAX or not each.startswith("_")
        if inspect.isfunction(member) or isinstance(member, property)
    }


def attributes_of(name: str) -> list[str]:
    """The public attributes that the constructors of a class assign."""
    constructors = filter(inspect.isfunction, (base.__init__ for base in getattr(zmesh, name).__mro__))
    steps = [step for constructor in constructors for step in dis.get_instructions(constructor)]
    return [step.argval for step in steps if step.opname == "STORE_ATTR" and not step.argval.startswith("_")]


def signatures_of(name: str) -> dict[str, object]:
    return dict.fromkeys(attributes_of(name)) | {
        each: None if isinstance(member, property) else parameters_of(member)
        for each, member in members_of(name).items()
    }


def parameters_of(method) -> list[tuple[object, ...]]:
    return [(each.name, each.kind, each.default) for each in inspect.signature(method).parameters.values()]


@pytest.mark.parametrize("name", BLOCKING)
def test_a_blocking_class_has_the_methods_and_parameters_of_its_async_class(name):
    concept = name.removeprefix("Blocking")
    blocking = signatures_of(name)
    if name == "BlockingClient":
        del blocking["run"]
    assert blocking == signatures_of(f"Async{concept}" if f"Async{concept}" in ASYNC else concept)


@pytest.mark.parametrize("name", ASYNC)
def test_a_node_has_the_methods_and_parameters_of_a_client(name):
    client = signatures_of(name)
    client.pop("close", None)
    node = signatures_of("AgentNetwork" if name == "AsyncClient" else name.removeprefix("Async"))
    assert client == {each: node[each] for each in client}


@pytest.mark.parametrize("name", BLOCKING)
def test_a_blocking_method_has_a_docstring_that_stands_alone(name):
    docstrings = {each: member.__doc__ or "" for each, member in members_of(name).items() if each not in SYNTAX}
    assert [each for each, text in docstrings.items() if re.fullmatch(r"((As|See|Like) )?(``\S+``\.)?", text)] == []


@dataclass
class Share:
    size: int


@zmesh.function(raises=ZeroDivisionError)
async def share(context: zmesh.Context, total: int, among: int = 2) -> Share:
    await context.progress(0.5)
    return Share(total // among)


def shares(count: int) -> Iterator[Share]:
    yield from map(Share, range(count))


def test_calls_maps_and_streams_give_typed_results(api, node):
    node.serve(share, shares)
    reports = []
    assert api.remote(share, on_progress=reports.append)(6) == Share(3)
    assert [each.fraction for each in reports] == [0.5]
    assert api.remote("share")(6, among=3) == {"size": 2}
    assert list(api.remote(share, ahead=1).map([3, 6], among=3)) == [Share(1), Share(2)]
    assert api.remote(share).all(6) == {"worker": Share(3)}
    assert list(api.remote(shares)(2)) == [Share(0), Share(1)]
    assert list(api.remote(shares).map([0, 1])) == [[], [Share(0)]]
    assert api.remote(shares).all(1) == {"worker": [Share(0)]}
    assert [each.name for each in api.functions()] == ["share", "shares"]


def test_calls_raise_the_same_errors(api, node):
    node.serve(share)
    assert isinstance(api.remote(share).all(1, 0)["worker"], ZeroDivisionError)
    for kind, attempt in (
        (ZeroDivisionError, lambda: api.remote(share)(1, 0)),
        (ZeroDivisionError, lambda: list(api.remote(share).map([1], [0]))),
        (zmesh.HandlerFailed, lambda: api.remote("share")(1, 0)),
        (zmesh.InvalidArguments, lambda: api.remote(share)("many")),
        (zmesh.InvalidArguments, lambda: api.remote("share")(1, 2, 3)),
        (zmesh.UnknownFunction, lambda: list(api.remote(shares)(1))),
        (zmesh.UnknownFunction, lambda: api.remote("shares").all(1)),
        (zmesh.UsageError, lambda: api.remote(share, timeout=1)),
    ):
        with pytest.raises(kind):
            attempt()
