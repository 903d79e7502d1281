"""Which members of a union a piece of plain data may stand for.

A *member* is one alternative of a union, such as ``Cat`` in ``Cat | Dog``. Members are first filtered by the data's
*shape*, such as "str" or "object". If several members accept a map, a class name in the map decides. Without a name,
members whose *constants* (tags and ``Literal`` fields) contradict the map are dropped, and the others are ranked by how
many of its keys they use. The loader then tries the candidates in that order.

Types are nodes of ``graph.py``. ``Alternatives`` is a union, and its ``leaves`` are its members, with nested unions
flattened. A member's ``core`` is its type without the ``Wrapper`` nodes for aliases and metadata. A ``Record`` is a
class with fields or a ``TypedDict``, and ``Delegated`` wraps a type that pydantic validates.

A map names its class under ``CLASS_KEY``. That is either one name, or a list such as ``["Animal", "zoo:Dog",
"zoo:Animal"]``: a short name, and then the full names of the instance's class and its bases.
"""

from __future__ import annotations

import decimal
import re
from contextlib import suppress
from pathlib import PurePath
from typing import Any, Final

from zmesh.serialization.arrays import EXACT_FLOAT_LIMIT, is_packed_array
from zmesh.serialization.classes import full_name, has_name, names_in
from zmesh.serialization.graph import (
    SHAPES,
    TIME_EXAMPLES,
    Alternatives,
    Array,
    Delegated,
    Dictionary,
    Flavor,
    Record,
    Scalar,
    Type,
    Wrapper,
    members_for,
)
from zmesh.serialization.mismatch import MISSING, Mismatch, name_of, not_among, shown
from zmesh.serialization.wire import CLASS_KEY

# This matches the modules and enclosing scopes in a type's name, such as "pathlib." in ``set[pathlib.Path]``.
_QUALIFIER: Final = re.compile(r"(?:\w+|<locals>)\.(?=[\w<])")
# The results of ``_conversion_cost``. Paths and bytes are the last resort, because nearly any string would fit them.
_UNCHANGED: Final = 0
_CONVERTED: Final = 1
_LAST_RESORT: Final = 2


# -- decoding ----------------------------------------------------------------------------------------------------------


def members_to_try(union: Alternatives, value: Any, *, is_json: bool) -> list[Type]:
    """Return the members that received data may fit, the most likely first. Raises ``Mismatch`` if there is none."""
    shapes = {SHAPES.get(type(value))}
    # In JSON, 5.0 can stand for an integer, and a string for bytes in base64.
    if is_json and is_whole_number(value):
        shapes.add("int")
    elif is_json and type(value) is str:
        shapes.add("bytes")
    members = [member for member in union.leaves if shapes & member.shapes]
    if len(members) > 1 and type(value) is dict:
        members = _members_for_map(members, value, is_json=is_json)
    elif len(members) > 1:
        members.sort(key=lambda member: _conversion_cost(member.core, value))
    # Only pydantic knows what a validator or a coercion makes of other shapes.
    members += [member for member in union.leaves if _may_accept_other_shapes(member) and not shapes & member.shapes]
    if not members:
        expected_shapes = dict.fromkeys(_shape_name(member.core) for member in union.leaves)
        raise wrong_shape(" | ".join(expected_shapes), value)
    return members


def is_whole_number(value: object) -> bool:
    """Whether it is a number such as 5.0, which JSON Schema counts as an integer."""
    is_small = isinstance(value, float | decimal.Decimal) and -EXACT_FLOAT_LIMIT < value < EXACT_FLOAT_LIMIT
    return is_small and value == int(value)  # type: ignore[call-overload]  # it is a number


def _may_accept_other_shapes(node: Type) -> bool:
    """Whether pydantic may accept data of another shape for this type, by coercion or through a validator."""
    while isinstance(node, Wrapper):
        if isinstance(node, Delegated):
            if not node.is_model:
                return True
            return bool(node.inner.cls.__pydantic_decorators__.model_validators)  # type: ignore[attr-defined]  # a record
        node = node.inner
    return False


def _conversion_cost(node: Type, value: object) -> int:
    """Return how much a member would change a value that is not a map."""
    # The JSON decoder may return a ``Decimal`` for a float, to keep all its digits.
    cls = {decimal.Decimal: float, tuple: list}.get(type(value), type(value))
    if getattr(node, "cls", None) is cls:
        return _UNCHANGED
    if not isinstance(node, Scalar):
        return _CONVERTED
    if node.choices and node.is_class_of(value):
        return _UNCHANGED
    return _LAST_RESORT if issubclass(node.cls, PurePath | bytes | bytearray) else _CONVERTED


# -- encoding ----------------------------------------------------------------------------------------------------------


def member_to_encode(union: Alternatives, value: Any) -> Type | None:
    """Return the member of which a value to be encoded is an instance, or None.

    For a dict, that is the member that uses most of its keys. If a class such as ``Dog`` fits the dict best, the result
    is None: the dict is no ``Dog``, and the receiver will convert it.
    """
    members = members_for(union.leaves, value)
    if not members:
        return None
    best = members[0]
    if isinstance(value, dict):
        # A caller may pass a dict in place of an instance. So the union's classes compete with its TypedDicts, unless
        # a plain dict is a member.
        if not any(isinstance(member.core, Dictionary) for member in members):
            members += [member for member in union.leaves if isinstance(member.core, Record) and member not in members]
        possible = [
            member for member in members if "object" in member.shapes and _has_required_keys(member.core, value)
        ]
        if possible:
            with suppress(Mismatch):
                best = _members_for_map(possible, value, is_json=False)[0]
    return best if best.is_class_of(value) else None


def _has_required_keys(node: Type, value: dict[Any, Any]) -> bool:
    return not isinstance(node, Record) or all(field.key in value for field in node.fields if field.is_required)


def member_name(member: Type) -> str:
    """The name by which a sender tells the receiver which member it means, such as ``set[Path]``.

    Modules are left out, because the two sides may declare the same class in different modules.
    """
    return _QUALIFIER.sub("", name_of(member.core.annotation))


# -- choosing among the members that accept a map ----------------------------------------------------------------------


def _members_for_map(members: list[Type], value: dict[Any, Any], *, is_json: bool) -> list[Type]:
    """Return the members that a map names, or else those whose constants it has, by how many keys they use."""
    records = {member: member.core for member in members if isinstance(member.core, Record)}
    if CLASS_KEY in value:
        named = _named_members(members, value)
        if named:
            return named
        # No member has the name. That is an error for a single name. For a list of names, the map's keys decide
        # instead.
        if isinstance(value[CLASS_KEY], str):
            choices = [repr(record.cls.__name__) for record in records.values()]
            raise not_among(choices, value[CLASS_KEY]).inside(CLASS_KEY)
    if is_packed_array(value):
        return [member for member in members if isinstance(member.core, Array)] or members

    ranks = {}
    for member in members:
        rank = _rank_for_map(member.core, value, is_json)
        if rank is not None:
            ranks[member] = rank
    possible = [member for member in members if member in ranks]
    if possible:
        return sorted(possible, key=ranks.__getitem__, reverse=True)

    # The map contradicts every member. Unless one key is to blame, the loader finds the error.
    if len(records) == len(members):
        _raise_for_wrong_constant(list(records.values()), value)
    return list(members)


def _named_members(members: list[Type], value: dict[Any, Any]) -> list[Type]:
    """The members with the class that a map names, or else with its nearest base class.

    For ``["Dog", "zoo:Dog", "zoo:Animal"]``, the order is ``zoo.Dog``, a ``Dog`` of another module, ``zoo.Animal``, and
    an ``Animal`` of another module.
    """
    classes = [(member, cls) for member in members for cls in _classes_of(member.core)]
    names = names_in(value)
    for name in names:
        named = [(member, cls) for member, cls in classes if full_name(cls) == name]
        if not named:
            # The sender may have the class in another module. A base with the same short name waits for its own turn.
            named = [(member, cls) for member, cls in classes if has_name(cls, name) and full_name(cls) not in names]
        if named:
            # Full names lack type arguments. So prefer the class whose short name, such as ``Page[int]``, is the first
            # entry under ``CLASS_KEY``.
            short_name = value[CLASS_KEY][0]
            named.sort(key=lambda member_and_class: member_and_class[1].__name__ != short_name)
            return list(dict.fromkeys(member for member, _ in named))
    return []


def _classes_of(node: Type) -> list[type]:
    if isinstance(node, Alternatives):
        return [cls for member in node.leaves for cls in _classes_of(member.core)]
    return [node.cls] if isinstance(node, Record) else []


def _rank_for_map(node: Type, value: dict[Any, Any], is_json: bool) -> tuple[int, ...] | None:
    """Return a rank that is higher for a better fit, or None if the map contradicts the constants of a ``Record``.

    For ``{"name": "Rex", "breed": "pug"}``, ``Dog(name, breed)`` uses two keys, and so beats ``Cat(name)``.
    """
    if isinstance(node, Record) and not node.is_root:
        if node.tag_field and node.tag_field not in value:
            return None
        if any(key in value and value[key] not in choices for key, choices in node.constants.items()):
            return None
        is_dict = node.flavor is Flavor.TYPED_DICT
        is_complete = is_dict or node.written_keys == value.keys()
        used_keys = sum(key in value for key in node.keys)
    else:
        # A type without fixed keys, such as a dict or pydantic's ``RootModel``, uses all keys of the map.
        is_dict = isinstance(node, Dictionary)
        is_complete = True
        used_keys = len(value)

    if is_json:
        return (used_keys,)
    # A MessagePack sender names any instance that could be mistaken for a dict, so a dict wins a tie. It also writes
    # all fields of an unnamed instance, so a class with exactly these keys is the next best match.
    return used_keys, is_dict, is_complete


# -- errors ------------------------------------------------------------------------------------------------------------


def wrong_shape(expected: str, value: object) -> Mismatch:
    if is_packed_array(value):
        return Mismatch("", f"expected `{expected}`, got a numpy array: pass its tolist()")
    # "ext" stands for an extension type of MessagePack.
    shape = SHAPES.get(type(value), "ext")
    value = float(value) if isinstance(value, decimal.Decimal) else value
    if value is None:
        return Mismatch("", f"expected `{expected}`, got `{shape}`")
    return Mismatch("", f"expected `{expected}`, got `{shape}`: {shown(value)}")


def _raise_for_wrong_constant(records: list[Record], value: dict[Any, Any]) -> None:
    """Raise ``Mismatch`` for the key that tells the classes apart, if there is one."""
    for key in records[0].constants:
        if all(key in record.constants for record in records):
            if key not in value:
                raise Mismatch(key, MISSING)
            choices = [choice for record in records for choice in record.constants[key]]
            if value[key] not in choices:
                raise not_among(list(dict.fromkeys(map(repr, choices))), value[key]).inside(key)


def _shape_name(node: Type) -> str:
    """Name a type for an error message. If it accepts several shapes, "str" or "float" is preferred."""
    if isinstance(node, Scalar) and node.cls in TIME_EXAMPLES:
        name, _ = TIME_EXAMPLES[node.cls]
        return name
    return next(shape for shape in ("str", "float", *SHAPES.values()) if shape in node.shapes)
