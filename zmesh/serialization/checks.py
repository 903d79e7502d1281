"""Checks of typed values, for what the libraries that decode or encode them let through, and one repair.

msgspec and pydantic may round a large integer to a float, ignore some constraints, or write an infinite float as null.
The functions here detect that by walking a value together with its declared type, ``kind`` (see ``graph.py``). A type's
``traits`` say what it can contain, so that irrelevant parts are skipped. A *column* is a batch of values that have the
same declared type, such as one field of all records in a list.

A ``Wrapper`` is a name or metadata around an ``inner`` type, and a type's ``core`` is what remains without wrappers.
Two wrappers have constraints, such as a minimum: pydantic ignores those of a ``Constrained`` type, and normally checks
those of a ``Delegated`` type. ``Alternatives`` is a union.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec

from zmesh.serialization import graph
from zmesh.serialization.arrays import EXACT_FLOAT_LIMIT
from zmesh.serialization.graph import (
    Alternatives,
    Array,
    Constrained,
    Delegated,
    Flavor,
    Record,
    Scalar,
    Type,
    Wrapper,
    columns,
    member_for,
    members_for,
)
from zmesh.serialization.mismatch import Mismatch


def may_have_rounded(kind: Type, value: object) -> bool:
    """Whether a decoded value has a float so large that it may be an integer that the decoder has rounded."""
    for core, column in columns(kind, (value,), graph.FLOATS):
        if isinstance(core, Scalar):
            # The column may have other classes too, because defaults are not checked.
            with suppress(TypeError, OverflowError):
                # The norm bounds every item, and computing it is the fastest way to check many floats.
                if math.hypot(*column) < EXACT_FLOAT_LIMIT:
                    continue
            if any(type(number) is float and EXACT_FLOAT_LIMIT <= abs(number) < math.inf for number in column):
                return True
    return False


def set_class_defaults(kind: Type, value: object) -> None:
    """Repair a decoded value: copy the defaults of its dataclasses into their instances.

    msgspec leaves such a default in the class, so the instance would lack it in ``vars`` and in a result.
    """
    for core, column in columns(kind, (value,), graph.CLASS_DEFAULTS):
        if isinstance(core, Record) and core.flavor is Flavor.DATACLASS:
            names = [field.name for field in core.fields if field.default is not msgspec.NODEFAULT]
            for instance in filter(core.is_class_of, column):
                for name in names:
                    object.__setattr__(instance, name, getattr(instance, name))


def check_constraints(kind: Type, value: Any, *, is_unvalidated: bool = False) -> None:
    """Check an instance against the constraints that pydantic ignores, or against all. Raises ``Mismatch``.

    Set ``is_unvalidated`` for a value that has not passed through pydantic's validation, such as a function's result.
    """
    has_unchecked_pydantic_constraints = is_unvalidated and graph.PYDANTIC_CONSTRAINTS in kind.traits
    if graph.CONSTRAINTS not in kind.traits and not has_unchecked_pydantic_constraints:
        return
    if isinstance(kind, Wrapper):
        if isinstance(kind, Constrained) or (isinstance(kind, Delegated) and is_unvalidated):
            for constraint in kind.constraints or ():
                constraint.check(value)
        # A model has already checked the constraints that pydantic knows.
        is_model = isinstance(kind, Delegated) and kind.is_model
        check_constraints(kind.inner, value, is_unvalidated=is_unvalidated and not is_model)
    elif isinstance(kind, Alternatives):
        _check_any(members_for(kind.members, value), value, is_unvalidated)
    else:
        _check_parts(kind, value, partial(check_constraints, is_unvalidated=is_unvalidated))


def _check_any(members: list[Type], value: Any, is_unvalidated: bool) -> None:
    """Accept a value that satisfies the constraints of any of these union members. Otherwise, raise the first error."""
    errors = []
    for member in members:
        try:
            check_constraints(member, value, is_unvalidated=is_unvalidated)
        except Mismatch as error:
            errors.append(error)
        else:
            return
    if errors:
        raise errors[0]


def check_finite(kind: Type, value: Any) -> None:
    """Raise ``Mismatch`` for a float that JSON would turn into null. NaN is accepted where the type allows None."""
    core = kind.core
    if graph.FLOATS not in core.traits and graph.ARRAYS not in core.traits:
        return
    if isinstance(core, Array):
        is_float_array = core.is_class_of(value) and value.dtype.kind == "f"
        # numpy is optional, and so not imported here. If the value is an array, the program has imported it.
        if is_float_array and sys.modules["numpy"].isinf(value).any():
            raise Mismatch("", "JSON cannot hold the infinite numbers in this array")
    elif isinstance(value, float):
        # ``shapes`` names the kinds of plain data that the type can be read from.
        if math.isinf(value) or (math.isnan(value) and "null" not in core.shapes):
            raise Mismatch("", f"JSON cannot hold {value}: return None instead, and annotate it as `float | None`")
    elif isinstance(core, Alternatives):
        member = member_for(core, value)
        if member is not None:
            check_finite(member, value)
    # A pydantic model can be configured to write such floats as strings, which loses nothing.
    elif getattr(value, "model_config", {}).get("ser_json_inf_nan") != "strings":
        _check_parts(core, value, check_finite)


def _check_parts(kind: Type, value: Any, check: Callable[[Type, Any], None]) -> None:
    """Apply ``check`` to each field or item of a value. An error's path is extended by that field or index."""
    if not kind.is_class_of(value):
        return
    for path_step, part_type, part in kind.children(value):
        try:
            check(part_type, part)
        except Mismatch as error:
            raise error.inside(path_step) from None
