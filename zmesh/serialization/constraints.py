"""Constraints on values, as ``msgspec.Meta``, annotated-types and pydantic's ``Field`` declare them.

``Annotated[int, Meta(ge=1)]``, ``Annotated[int, Ge(1)]`` and ``Field(ge=1)`` all become ``Constraint("ge", 1)``, which
can be checked without those libraries. A ``note`` is one item of an annotation's metadata.
"""

from __future__ import annotations

import datetime
import decimal
import math
import operator
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sized
from numbers import Number
from typing import Any, Final, NamedTuple

from zmesh.serialization.mismatch import Mismatch, shown

# A float counts as a multiple if its remainder is within this fraction of the factor.
FLOAT_TOLERANCE: Final = 1e-9


class _Rule(NamedTuple):
    # The rule applies only to instances of these classes.
    classes: tuple[type, ...]
    # ``test(value, bound)`` is true for a valid value.
    test: Callable[[Any, Any], object]
    # The error message includes this, with the bound filled in.
    wording: str


def _is_multiple(value: Any, factor: Any) -> bool:
    """Whether a number is a multiple of another. As in pydantic, the float 0.3 is a multiple of 0.1."""
    if isinstance(value, float):
        return math.isclose(math.remainder(value, factor), 0, abs_tol=abs(factor) * FLOAT_TOLERANCE)
    return bool(value % factor == 0)


def _has_zone(value: Any, wanted: Any) -> bool:
    """Whether a time has the wanted zone. True stands for any zone, and False for none.

    For a specific zone, only the UTC offset is compared, because nothing else is transmitted.
    """
    if isinstance(wanted, bool):
        return (value.tzinfo is not None) is wanted
    if isinstance(wanted, str):
        import zoneinfo

        wanted = zoneinfo.ZoneInfo(wanted)
    return value.tzinfo is not None and bool(value.utcoffset() == value.replace(tzinfo=wanted).utcoffset())


_ORDERED: Final = (Number, datetime.date, datetime.time, datetime.timedelta)
_RULES: Final = {
    "gt": _Rule(_ORDERED, operator.gt, "> {}"),
    "ge": _Rule(_ORDERED, operator.ge, ">= {}"),
    "lt": _Rule(_ORDERED, operator.lt, "< {}"),
    "le": _Rule(_ORDERED, operator.le, "<= {}"),
    "multiple_of": _Rule((Number,), _is_multiple, "that is a multiple of {}"),
    "min_length": _Rule((Sized,), lambda value, length: len(value) >= length, "of length >= {}"),
    "max_length": _Rule((Sized,), lambda value, length: len(value) <= length, "of length <= {}"),
    "pattern": _Rule((str,), lambda value, pattern: re.search(pattern, value), "matching regex {!r}"),
    "tz": _Rule((datetime.datetime, datetime.time), _has_zone, "in the time zone {}"),
    "func": _Rule((object,), lambda value, predicate: predicate(value), "for which {} is true"),
}
# These classes of annotated-types constrain nothing.
_DOCUMENTATION_CLASSES: Final = frozenset({"Unit", "DocInfo", "Doc"})


class Constraint(NamedTuple):
    """One constraint. ``name`` is that of its keyword in ``msgspec.Meta``, or "func" for a predicate."""

    name: str
    bound: Any

    def applies_to(self, cls: type) -> bool:
        """Whether the constraint concerns this class. In ``Annotated[int | None, Meta(ge=1)]``, it skips None."""
        return cls is not type(None) and issubclass(cls, _RULES[self.name].classes)

    def check(self, value: object) -> None:
        """Raise ``Mismatch`` if the value violates the constraint."""
        rule = _RULES[self.name]
        bound = self.bound
        if isinstance(value, decimal.Decimal) and isinstance(bound, float):
            # Compare with the bound as it was written. The float 0.1 is slightly more than Decimal("0.1").
            bound = decimal.Decimal(repr(bound))
        try:
            if not self.applies_to(type(value)) or rule.test(value, bound):
                return
        except TypeError, ValueError, ArithmeticError, LookupError:
            # A value that cannot be compared is a violation, such as a naive time against an aware bound.
            pass
        if self.name == "tz" and isinstance(self.bound, bool):
            wording = "with a time zone" if self.bound else "without a time zone"
        else:
            wording = rule.wording.format(getattr(self.bound, "__name__", self.bound))
        # The empty path means that the value as a whole is wrong, and not one of its fields.
        raise Mismatch("", f"expected `{type(value).__name__}` {wording}, got {shown(value)}")


def constraints_of(note: object) -> list[Constraint]:
    """The constraints of a ``Meta``, or of one piece of metadata of annotated-types or pydantic."""
    if type(note).__name__ == "Timezone":
        zone = note.tz  # type: ignore[attr-defined]  # annotated-types is optional
        # ``Timezone(None)`` demands a naive time, and ``Timezone(...)`` any zone. msgspec writes these as False and
        # True. A specific zone stays as it is.
        return [Constraint("tz", {None: False, ...: True}.get(zone, zone))]
    return [Constraint(name, getattr(note, name)) for name in _RULES if getattr(note, name, None) is not None]


def is_foreign(note: object) -> bool:
    """Whether metadata is for pydantic or from annotated-types. msgspec would ignore it."""
    cls = note if isinstance(note, type) else type(note)
    libraries = {base.__module__.partition(".")[0] for base in cls.__mro__}
    return bool(libraries & {"pydantic", "annotated_types"}) or _is_group(note) or _has_core_schema(note)


def flattened(notes: Iterable[Any]) -> Iterator[Any]:
    """The single pieces of ``Field(...)``, ``Interval(...)`` and other groups."""
    for note in notes:
        if is_field_info(note):
            yield from flattened(note.metadata)
        elif _is_group(note):
            yield from flattened(note)
        else:
            yield note


def is_plain_constraint(note: object) -> bool:
    """Whether ``constraints_of`` covers all that a piece of metadata means, so that it works without pydantic."""
    if type(note).__name__ == "_PydanticGeneralMetadata":
        try:
            re.compile(getattr(note, "pattern", None) or "")
        except re.error:
            # The pattern uses syntax that only pydantic's regex engine knows.
            return False
        return all(name in _RULES or value is None for name, value in vars(note).items())
    if type(note).__name__ in _DOCUMENTATION_CLASSES:
        return True
    return not _has_core_schema(note) and bool(constraints_of(note))


def is_field_info(value: object) -> bool:
    """Whether it is the result of ``pydantic.Field(...)``."""
    return "pydantic.fields" in sys.modules and isinstance(value, sys.modules["pydantic.fields"].FieldInfo)


def _is_group(note: object) -> bool:
    return not isinstance(note, type) and hasattr(note, "__is_annotated_types_grouped_metadata__")


def _has_core_schema(note: object) -> bool:
    """Whether the metadata brings its own validation, which only pydantic can run."""
    return hasattr(note, "__get_pydantic_core_schema__")
