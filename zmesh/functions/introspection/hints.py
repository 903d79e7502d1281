"""Turns a function's annotations into types that can be serialized, in two stages.

``evaluate_annotation`` turns an annotation, which may be a string such as ``"list[Order]"``, into the *hint*
``list[Order]``. ``resolve_hint`` turns that into a ``graph.Type``, from which a ``Reader`` and a ``Writer`` are made.
Both raise a ``UsageError`` that names the function and ``what`` is annotated, such as "parameter order".
"""

from __future__ import annotations

import collections
import inspect
import typing
from collections.abc import Mapping
from contextlib import suppress
from types import UnionType
from typing import Annotated, Any

from zmesh.errors import UsageError
from zmesh.serialization import graph
from zmesh.serialization.encoding import Mismatch, name_of
from zmesh.serialization.resolver import evaluated, resolve, without_aliases


def evaluate_annotation(annotation: Any, function: Any, name: str, what: str) -> Any:
    """Evaluate an annotation in the function's namespace. ``name`` and ``what`` are for the ``UsageError``."""
    if annotation is inspect.Parameter.empty:
        return Any
    try:
        hint = evaluated(annotation, getattr(function, "__globals__", {}), _closure_names(function))
        # Aliases are evaluated lazily. Force that here, so that an error gets the message below.
        without_aliases(hint)
    except (NameError, TypeError, AttributeError, SyntaxError) as error:
        raise UsageError(
            f"{name}: cannot resolve the annotation of {what}: {error}. Define or import its types at module level, "
            "and not under TYPE_CHECKING"
        ) from None
    return hint


def resolve_hint(hint: Any, names: Mapping[str, Any], function: str, what: str) -> graph.Type:
    try:
        return resolve(Any if hint in (typing.NoReturn, typing.Never) else hint, names)
    except Mismatch as error:
        raise UsageError(
            f"{function}: {what} has the type {name_of(hint)}, which cannot be serialized: {error}"
        ) from None


def without_metadata(hint: Any) -> Any:
    hint = without_aliases(hint)
    return without_aliases(hint.__origin__) if typing.get_origin(hint) is Annotated else hint


def serializable_members(hint: Any, names: Mapping[str, Any]) -> Any:
    """Reduce a union such as ``Reply | Stream`` to what a step can record, unless that leaves only ``None``."""
    if typing.get_origin(hint) not in (typing.Union, UnionType):
        return hint
    members = []
    for member in typing.get_args(hint):
        with suppress(Mismatch):
            resolve(member, names)
            members.append(member)
    return hint if members in ([], [type(None)]) else typing.Union[*members]


def namespace_of(function: Any) -> Mapping[str, Any]:
    return collections.ChainMap(_closure_names(function), getattr(function, "__globals__", {}))


def _closure_names(function: Any) -> dict[str, Any]:
    """The names that a nested function takes from the one around it, and its type parameters."""
    names = {parameter.__name__: parameter for parameter in getattr(function, "__type_params__", ())}
    if inspect.isfunction(function):
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            # Reading a cell fails if its variable has no value yet.
            with suppress(ValueError):
                names[name] = cell.cell_contents
    return names
