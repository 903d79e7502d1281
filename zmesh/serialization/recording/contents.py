"""Reads and replaces the contents of mutable objects, so that a job can tell what a step has changed.

A *step* is a call within a durable job whose result is recorded. A replay of the job does not run the step again, so
any change that the step made to its arguments, such as appending to a list, has to be recorded and repeated.

The *contents* of an object are a shallow copy of its parts: a list for a sequence, a list of chunks for a buffer, and a
dict for a mapping, a set or the attributes of an instance.
"""

from __future__ import annotations

import enum
import operator
import sys
from collections import deque
from collections.abc import Callable, Iterable
from copy import copy
from functools import cached_property, lru_cache
from types import MemberDescriptorType
from typing import Any, Final, NamedTuple

import msgspec

from zmesh.errors import UsageError
from zmesh.serialization.wire import is_model

# A buffer is compared in chunks of this size, so a change records at least one chunk.
CHUNK_BYTES: Final = 1024
CACHED_CLASSES: Final = 1024
SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})
# The classes of these packages are treated as immutable values, unless they are containers or have fields.
VALUE_PACKAGES: Final = ("datetime", "decimal", "fractions", "ipaddress", "numpy", "pathlib", "pydantic", "uuid")
ABSENT: Final = object()

Contents = list[Any] | dict[Any, Any]


class ObjectKind(enum.Enum):
    SEQUENCE = enum.auto()
    MAPPING = enum.auto()
    SET = enum.auto()
    BUFFER = enum.auto()
    INSTANCE = enum.auto()  # The object's class has declared fields, as a dataclass does.
    IMMUTABLE = enum.auto()
    OTHER = enum.auto()  # The object may be no data at all, such as a database client.


@lru_cache(CACHED_CLASSES)
def _kind_of_class(cls: Any) -> ObjectKind:
    # If NumPy is not imported, no array exists, and ``bytearray`` is a harmless placeholder.
    numpy_array = getattr(sys.modules.get("numpy"), "ndarray", bytearray)
    for bases, kind in (
        ((*SCALARS, frozenset, enum.Enum), ObjectKind.IMMUTABLE),
        ((list, tuple, deque), ObjectKind.SEQUENCE),
        ((dict,), ObjectKind.MAPPING),
        ((set,), ObjectKind.SET),
        ((bytearray, memoryview, numpy_array), ObjectKind.BUFFER),
    ):
        if issubclass(cls, bases):
            return kind
    if has_fields(cls):
        return ObjectKind.INSTANCE
    package, _, _ = cls.__module__.partition(".")
    return ObjectKind.IMMUTABLE if package in VALUE_PACKAGES else ObjectKind.OTHER


def kind_of(value: object) -> ObjectKind:
    cls: Any = type(value)
    return _kind_of_class(cls)


def has_fields(cls: Any) -> bool:
    marks = "__dataclass_fields__", "__attrs_attrs__", "__struct_fields__"
    return isinstance(cls, type) and (is_model(cls) or any(hasattr(cls, mark) for mark in marks))


def has_contents(value: Any) -> bool:
    """Whether a value has contents that can be tracked.

    An instance of an ordinary class has them only if all its attributes are data, unlike those of a database client.
    """
    # This shortcut makes the usual case several times faster.
    if type(value) in (dict, list):
        return True
    kind = kind_of(value)
    if kind is ObjectKind.OTHER:
        return not callable(value) and hasattr(value, "__dict__") and is_data(contents_of(value))
    if kind is ObjectKind.BUFFER and _is_array(value):
        # In an array of records, a field that holds objects has neither bytes nor items to compare.
        return _is_object_array(value) or not value.dtype.hasobject
    return kind is not ObjectKind.IMMUTABLE


def is_data(contents: Contents) -> bool:
    """Whether all direct parts are values, containers or instances with fields."""
    parts = contents.values() if isinstance(contents, dict) else contents
    return ObjectKind.OTHER not in map(_kind_of_class, set(map(type, parts)))


def _is_array(buffer: object) -> bool:
    return not isinstance(buffer, bytearray | memoryview)


def _is_object_array(buffer: Any) -> bool:
    return _is_array(buffer) and buffer.dtype.kind == "O"


@lru_cache(CACHED_CLASSES)
def _names_of(cls: Any, descriptor: Any) -> tuple[str, ...]:
    """Return the names of the class's attributes that are instances of ``descriptor``, including inherited ones."""
    return tuple(name for base in cls.__mro__ for name, member in vars(base).items() if isinstance(member, descriptor))


def contents_of(value: Any) -> Contents:
    """Copy the contents of a value. A thread may be changing it, so each container is copied in one call."""
    if type(value) is dict:
        return dict(value)
    kind = kind_of(value)
    if kind is ObjectKind.MAPPING:
        return dict(value)
    if kind is ObjectKind.SEQUENCE:
        return list(value)
    if kind is ObjectKind.SET:
        return dict.fromkeys(value)
    if kind is ObjectKind.BUFFER:
        # The first item has an array's type and shape. The chunks follow, or the items of an array of objects.
        if _is_object_array(value):
            return [_layout(value), *value.ravel().tolist()]
        data = value.tobytes() if _is_array(value) else bytes(value)
        return [_layout(value), *(data[start : start + CHUNK_BYTES] for start in range(0, len(data), CHUNK_BYTES))]

    # The contents of an instance are its ``__dict__`` and its slots, without the values of cached properties.
    cls: Any = type(value)
    attributes = dict(getattr(value, "__dict__", {}))
    attributes.update((name, getattr(value, name, ABSENT)) for name in _names_of(cls, MemberDescriptorType))
    ignored = "__dict__", *_names_of(cls, cached_property)
    return {name: part for name, part in attributes.items() if part is not ABSENT and name not in ignored}


def _layout(buffer: Any) -> str:
    return f"{buffer.dtype.str} {buffer.shape}" if _is_array(buffer) else ""


def set_contents(value: Any, contents: Any) -> None:
    """Change an object in place, without running its validators. Raises ``ValueError``."""
    kind = kind_of(value)
    if kind is ObjectKind.SEQUENCE:
        value.clear()
        value.extend(contents)
    elif kind is ObjectKind.MAPPING:
        value.clear()
        value.update(contents)
    elif kind is ObjectKind.SET:
        value.difference_update(value.difference(contents))
        value.update(list(contents))
    elif kind is ObjectKind.BUFFER:
        _set_buffer(value, contents[0], contents[1:])
    else:
        for name in contents_of(value):
            if name not in contents:
                object.__delattr__(value, name)
        assign = msgspec.structs.force_setattr if isinstance(value, msgspec.Struct) else object.__setattr__
        for name, part in contents.items():
            assign(value, name, part)


def _set_buffer(buffer: Any, layout: str, parts: list[Any]) -> None:
    if layout != _layout(buffer):
        raise ValueError("the array has another shape or type")
    if _is_object_array(buffer):
        # ``fromiter`` keeps a part that is a list as one item, instead of making it another dimension.
        buffer[...] = sys.modules["numpy"].fromiter(parts, object, len(parts)).reshape(buffer.shape)
    elif _is_array(buffer):
        buffer[...] = sys.modules["numpy"].frombuffer(b"".join(parts), buffer.dtype).reshape(buffer.shape)
    elif isinstance(buffer, bytearray):
        buffer[:] = b"".join(parts)
    elif buffer.c_contiguous:
        buffer.cast("B")[:] = b"".join(parts)
    else:
        buffer[:] = memoryview(b"".join(parts)).cast(buffer.format, buffer.shape)


def objects_in(contents: Contents) -> list[tuple[Any, Any]]:
    """The parts that are no scalars, each with its key or index."""
    parts = contents.values() if isinstance(contents, dict) else contents
    if SCALARS.issuperset(map(type, parts)):
        return []
    pairs = contents.items() if isinstance(contents, dict) else enumerate(contents)
    return [(key, part) for key, part in pairs if type(part) not in SCALARS]


def token_of(part: object) -> object:
    """Return a token for comparing parts: by value if they are scalars, and otherwise by identity."""
    # 0.0 and -0.0 are equal, but are different values.
    if type(part) is float:
        return float, part.hex()
    return (type(part), part) if type(part) in SCALARS else id(part)


def is_same(first: Contents, second: Contents) -> bool:
    """Whether two contents have the same parts in the same order, as ``token_of`` compares them."""
    if len(first) != len(second):
        return False
    if isinstance(first, dict) and isinstance(second, dict):
        return list(first) == list(second) and is_same(list(first.values()), list(second.values()))
    are_identical = all(map(operator.is_, first, second, strict=False))
    return are_identical or list(map(token_of, first)) == list(map(token_of, second))


class ContentsCheckpoint:
    """The contents that some values, and the data within them, had at one time.

    Instead of a deep copy, the checkpoint keeps a shallow copy of each mutable object. So it can tell which objects
    have changed, and restore them in place.
    """

    def __init__(self, values: Iterable[Any]) -> None:
        # Each object with its saved contents, by the object's id.
        self._saved: dict[int, tuple[Any, Contents]] = {}
        pending = list(values)
        # The list grows while it is traversed.
        for value in pending:
            if id(value) not in self._saved and kind_of(value) is not ObjectKind.OTHER and has_contents(value):
                contents = contents_of(value)
                self._saved[id(value)] = value, contents
                pending += [part for _, part in objects_in(contents)]

    def copies_if_changed(self, *, ignore: Callable[[object], bool]) -> ArgumentCopies | None:
        """Return a source of copies with the saved contents, or None if at most the ignored objects have changed."""
        compared = {key: (value, saved) for key, (value, saved) in self._saved.items() if not ignore(value)}
        if all(is_same(saved, contents_of(value)) for value, saved in compared.values()):
            return None
        return ArgumentCopies(compared)

    def roll_back(self, *, ignore: Callable[[object], bool]) -> None:
        for value, saved in self._saved.values():
            if not (ignore(value) or is_same(saved, contents_of(value))):
                set_contents(value, saved)


class _MutableCopy(NamedTuple):
    duplicate: Any
    original: Any
    initial_contents: Contents


class ArgumentCopies:
    """Gives a step its arguments as they were at the call, although the job has changed them before the step starts.

    For example:

    1. The job calls a step with ``items = [1]``, and a ``ContentsCheckpoint`` saves those contents.
    2. The job appends 2 before the step starts. So the step gets ``as_it_was(items)``, which is a new list ``[1]``.
    3. The step appends 3 to that copy. ``merge_copies`` repeats this on ``items``, which becomes ``[1, 2, 3]``.
    """

    def __init__(self, saved: dict[int, tuple[Any, Contents]]) -> None:
        # Each original with its contents at the call, by its id.
        self._saved = saved
        # The results of ``as_it_was``, by the id of the original, so that a shared object is copied only once.
        self._earlier: dict[int, Any] = {}
        self._unmerged: list[_MutableCopy] = []

    def as_it_was(self, value: Any) -> Any:
        """The value itself if nothing in it has changed. Otherwise a copy, which shares the unchanged objects."""
        if id(value) not in self._saved or isinstance(value, memoryview):
            return value
        if id(value) not in self._earlier:
            # This provisional entry ends the recursion if the value contains itself.
            self._earlier[id(value)] = value
            _, saved = self._saved[id(value)]
            contents = saved.copy()
            for key, part in objects_in(contents):
                contents[key] = self.as_it_was(part)
            if not is_same(contents, contents_of(value)):
                self._earlier[id(value)] = self._copy(value, contents)
        return self._earlier[id(value)]

    def _copy(self, value: Any, contents: Contents) -> Any:
        if isinstance(value, tuple):
            return tuple.__new__(type(value), contents)
        duplicate = copy(value)
        set_contents(duplicate, contents)
        self._unmerged.append(_MutableCopy(duplicate, value, contents_of(duplicate)))
        return duplicate

    def merge_copies(self, step_name: str) -> None:
        """Apply a step's changes in the copies from ``as_it_was`` to the originals too.

        Raises ``UsageError`` if the job has changed the same part of an original.
        """
        while self._unmerged:
            duplicate, original, before = self._unmerged.pop()
            after = contents_of(duplicate)
            if not is_same(before, after):
                _, saved = self._saved[id(original)]
                merged = _merged(before, after, saved, contents_of(original))
                if merged is None:
                    raise UsageError(
                        f"the step {step_name} has changed a {type(original).__name__} in its arguments, and the job "
                        "changed the same part of it before the step started: pass a copy, or await the step first"
                    )
                set_contents(original, merged)


def _merged(before: Any, after: Any, saved: Any, current: Any) -> Any:
    """Merge a step's changes to a copy with the job's changes to the original. Return None for a conflict.

    The step has changed the copy's contents from ``before`` to ``after``. The job has changed the original's contents
    from ``saved`` to ``current``.
    """
    if isinstance(before, list):
        # Only items that were appended can be merged.
        return current + after[len(before) :] if is_same(before, after[: len(before)]) else None

    # A key that the step has deleted is merged as a change to ``ABSENT``.
    merged = dict(current)
    for key in before | after:
        part = after.get(key, ABSENT)
        step_has_changed = token_of(part) != token_of(before.get(key, ABSENT))
        if not step_has_changed:
            continue
        current_token = token_of(current.get(key, ABSENT))
        job_has_changed = current_token != token_of(saved.get(key, ABSENT))
        # Equal numbers are no agreement: each side may have incremented the number, and one increment would be lost.
        both_agree = type(part) not in (int, float) and current_token == token_of(part)
        if job_has_changed and not both_agree:
            return None
        merged[key] = part
    return {key: part for key, part in merged.items() if part is not ABSENT}
