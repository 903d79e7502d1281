"""Encodes the changes that a job's step makes to its arguments (docs/spec/15-jobs.md).

An *edit* describes the change to one object. It stores only new data: appending to a list does not store the whole list
again. An object that was already in the arguments is stored as a reference, so a replay preserves its identity.

For example, appending "c" to ``["a", "b"]`` gives the edit ``[["keep", 0, 2], "c"]``. The edit of a dict has an item
``[key, value]`` for each assignment, and ``[key]`` for each deletion. The encoding of one value is called its *form*.
A scalar is its own form. Every other form is a list that begins with a tag:

- ``["old", path]``: an object that was already in the arguments.
- ``["list" | "dict" | "set", number, edit]``: a new container, as the edit of an empty one. New objects are numbered.
- ``["instance", number, module, class name, edit]``: a new instance of a class with fields.
- ``["copy", number, path, edit]``: a new object, as the edit of a copy of an old one.
- ``["again", number]``: a new object that has appeared before.
- ``["suffix", length, text]``: the replaced string, with ``text`` appended.
- ``["tuple", *forms]``: a tuple.
- ``["value", number, bytes]``: any other value, serialized as a whole. An immutable value has None as its number.

Edits work on an object's *contents*: a shallow copy of its parts. That is a list for a sequence or buffer, and a dict
for a mapping, a set or an instance. ``token_of`` compares two parts: scalars by value, and others by identity.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import copy
from functools import cache
from typing import Any, Final

import msgspec

from zmesh.functions.jobs.replay.classes import loaded_object
from zmesh.functions.jobs.replay.errors import snapshots_of
from zmesh.serialization.encoding import Mismatch, reader_of
from zmesh.serialization.graph import Record
from zmesh.serialization.recording.contents import (
    ABSENT,
    Contents,
    ObjectKind,
    has_fields,
    kind_of,
    set_contents,
    token_of,
)

EDIT_ERRORS: Final = (Mismatch, TypeError, ValueError, LookupError, AttributeError, RecursionError)
# If a step appends text to a string of at least this length, only the appended text is stored.
MIN_PREFIX_CHARS: Final = 64
CONTAINERS: Final[dict[str, Any]] = {cls.__name__: cls for cls in (list, dict, set)}

# A path locates an object in a step's arguments: the parameter, followed by keys, indexes and attribute names.
ObjectPath = tuple[Any, ...]
# ``_snapshots(Any)`` returns the serializer for the values that are stored as a whole.
_snapshots: Final = cache(snapshots_of)


class Baseline:
    """A shallow snapshot of an object that was passed to a running step. Edits are relative to its ``contents``."""

    __slots__ = ("contents", "has_advanced", "is_optional", "is_shared", "value", "watches")

    def __init__(self, value: Any, contents: Contents) -> None:
        self.value = value
        self.contents = contents
        # This is true if a replay may skip a change to the object, as it may for an API client's internal state.
        self.is_optional = False
        # This is true if two steps have had the object in their arguments at the same time.
        self.is_shared = False
        # This is true if ``contents`` includes the changes of a concurrent step.
        self.has_advanced = False
        # This ordered set has the ``ArgumentWatch`` of each step that uses this snapshot.
        self.watches: dict[Any, None] = {}


# The *known* objects were in the arguments when the step began.
Known = Mapping[ObjectPath, Baseline]


def _find_class(module: str, qualified_name: str, known: Known) -> Any:
    """Find a class with fields by name, without importing anything.

    Look in ``module`` first, and then among the types of the objects in ``known``.
    """
    found = loaded_object(module, qualified_name)
    if found is None:
        classes = (type(baseline.value) for baseline in known.values())
        found = next((cls for cls in classes if cls.__qualname__ == qualified_name), None)
    if not has_fields(found):
        raise TypeError(f"the class {module}.{qualified_name} is not defined at the top of a loaded module")
    return found


class EditWriter:
    """Encodes the changes that one job step made to its arguments. Methods may raise any of ``EDIT_ERRORS``."""

    def __init__(self, known: Known, read: Callable[[Any], Contents]) -> None:
        """``read`` returns the present contents of an object."""
        self._known = known
        self._read = read
        self._paths = {id(baseline.value): path for path, baseline in known.items()}
        # This maps the ``id()`` of each new object to a serial number. If the object appears again, only its number is
        # encoded.
        self._numbers: dict[int, int] = {}

    def edit(self, before: Any, value: Any) -> list[Any]:
        """Return the edit that turns the contents ``before`` into the present contents of ``value``."""
        after: Any = self._read(value)
        if isinstance(after, list):
            return self._sequence_edit(before, after)
        # Delete the keys that are not kept, and then assign the new and changed ones. Order matters only in a mapping,
        # where a key that has moved does not count as kept.
        is_ordered = kind_of(value) is ObjectKind.MAPPING
        kept = _keys_in_place(before, after) if is_ordered else after.keys() & before
        edit = [[self._encode(key)] for key in before if key not in kept]
        for key, part in after.items():
            if key not in kept or token_of(part) != token_of(before[key]):
                edit.append([self._encode(key), self._encode(part, before.get(key))])
        return edit

    def _sequence_edit(self, before: list[Any], after: list[Any]) -> list[Any]:
        """Encode ``after`` as new items and as runs ``["keep", start, stop]``, which copy a slice of ``before``.

        For example, inserting "x" into ``["a", "b", "c"]`` before "c" gives ``[["keep", 0, 2], "x", ["keep", 2, 3]]``.
        """
        tokens = list(map(token_of, before))
        first_indexes = {token: index for index, token in reversed(list(enumerate(tokens)))}
        edit: list[Any] = []
        # While the last item of ``edit`` is a run, ``before[start:stop]`` is the slice that it keeps.
        is_in_run = False
        start = stop = 0
        for part in after:
            token = token_of(part)
            if is_in_run and tokens[stop : stop + 1] == [token]:
                stop += 1
                edit[-1][-1] = stop
            elif token in first_indexes:
                start = first_indexes[token]
                stop = start + 1
                edit.append(["keep", start, stop])
                is_in_run = True
            else:
                edit.append(self._encode(part))
                is_in_run = False
        return edit

    def _encode(self, value: Any, replaced: Any = None) -> Any:
        """Encode a value: a scalar as itself, and anything else as a tagged list. ``replaced`` is the old value."""
        cls = type(value)
        replaces_long_string = type(replaced) is str and len(replaced) >= MIN_PREFIX_CHARS
        if cls is str and replaces_long_string and value.startswith(replaced):
            return ["suffix", len(replaced), value[len(replaced) :]]
        if cls in (type(None), bool, float, str, bytes) or (cls is int and value.bit_length() < 64):
            return value
        if id(value) in self._paths:
            return ["old", self._paths[id(value)]]
        if cls is tuple:
            return ["tuple", *map(self._encode, value)]
        if kind_of(value) is ObjectKind.IMMUTABLE:
            return ["value", None, _snapshots(Any).write(value)]
        if id(value) in self._numbers:
            return ["again", self._numbers[id(value)]]
        replaced_path = self._paths.get(id(replaced)) if type(replaced) is cls else None
        return self._encode_new_object(value, replaced_path)

    def _encode_new_object(self, value: Any, replaced_path: ObjectPath | None) -> list[Any]:
        """Encode a new object. ``replaced_path`` locates the old object of the same type that it replaces, if any."""
        cls = type(value)
        number = self._numbers.setdefault(id(value), len(self._numbers))
        if cls not in CONTAINERS.values() and kind_of(value) is not ObjectKind.INSTANCE:
            return ["value", number, _snapshots(Any).write(value)]
        # If the new object replaces one of the same type, store only the difference. For example, ``state.items =
        # [*state.items, item]`` stores only ``item``.
        if replaced_path is not None:
            return ["copy", number, replaced_path, self.edit(self._known[replaced_path].contents, value)]
        edit = self.edit([] if cls is list else {}, value)
        if cls in CONTAINERS.values():
            return [cls.__name__, number, edit]
        # Raise ``TypeError`` now if a replay would not find the class.
        _find_class(cls.__module__, cls.__qualname__, self._known)
        return ["instance", number, cls.__module__, cls.__qualname__, edit]


def _keys_in_place(before: dict[Any, Any], after: dict[Any, Any]) -> set[Any]:
    """Return the dict keys that are still in their old order.

    An edit deletes the other keys and inserts them again, which reproduces the dict's new order. For example, if the
    keys a, b, c have become a, c, b, d, then a and c are in place. The first moved or new key ends the search.
    """
    # ``in`` consumes the iterator up to the match, so a key is found only if it comes after the previous key.
    remaining = iter(before)
    return {key for key in after if key in remaining}


class EditReader:
    """Decodes the output of one ``EditWriter``, in the order written. Methods may raise any of ``EDIT_ERRORS``."""

    def __init__(self, known: Known) -> None:
        self._known = known
        # This holds the objects decoded so far, by the serial number that ``EditWriter`` gave them. An object is added
        # before its parts are decoded, because a part may refer back to it.
        self._new: dict[int, Any] = {}

    def edited(self, before: Contents, edit: list[Any]) -> Any:
        """Return the contents that result from applying ``edit`` to ``before``."""
        if isinstance(before, list):
            parts = []
            for form in edit:
                match form:
                    case ["keep", start, stop]:
                        parts += before[start:stop]
                    case _:
                        parts.append(self._decode(form))
            return parts
        after = dict(before)
        for key_form, *forms in edit:
            key = self._decode(key_form)
            if forms:
                after[key] = self._decode(forms[0], before.get(key, ABSENT))
            else:
                after.pop(key, None)
        return after

    def _decode(self, form: Any, replaced: Any = None) -> Any:
        match form:
            case ["suffix", length, suffix]:
                if type(replaced) is not str or len(replaced) != length:
                    raise ValueError("a string that the step has extended is now another one")
                return replaced + suffix
            case ["old", path]:
                return self._known[tuple(path)].value
            case ["again", number]:
                return self._new[number]
            case ["tuple", *parts]:
                return tuple(map(self._decode, parts))
            case ["value", number, data]:
                self._new[number] = _snapshots(Any).read(data)
                return self._new[number]
            case ["copy", number, path, edit]:
                return self._new_copy(number, self._known[tuple(path)], edit)
            case ["instance", number, module, class_name, edit]:
                return self._new_instance(number, _find_class(module, class_name, self._known), edit)
            case [tag, number, *details]:
                return self._new_container(number, CONTAINERS[tag], edit=details[-1])
        return form

    def _new_container(self, number: int, cls: Any, edit: list[Any]) -> Any:
        value = self._new[number] = cls()
        set_contents(value, self.edited([] if cls is list else {}, edit))
        return value

    def _new_copy(self, number: int, original: Baseline, edit: list[Any]) -> Any:
        value = self._new[number] = copy(original.value)
        set_contents(value, self.edited(original.contents, edit))
        return value

    def _new_instance(self, number: int, cls: Any, edit: list[Any]) -> Any:
        if issubclass(cls, msgspec.Struct):
            # ``object.__new__`` cannot create a ``Struct``. Its constructor has to run, so the fields come first.
            fields = self.edited({}, edit)
            self._new[number] = cls(**fields)
        else:
            self._new[number] = object.__new__(cls)
            fields = self.edited({}, edit)
        set_contents(self._new[number], _with_defaults(cls, fields))
        return self._new[number]


def _with_defaults(cls: Any, attributes: dict[str, Any]) -> dict[str, Any]:
    """Fill in the defaults of fields that were added to the class after the object was recorded."""
    with suppress(Mismatch):
        record = reader_of(cls).type.core
        if not isinstance(record, Record):
            return attributes
        for field in record.fields:
            has_default = field.factory or field.default is not msgspec.NODEFAULT
            if field.name not in attributes and has_default:
                attributes[field.name] = field.factory() if field.factory else copy(field.default)
    return attributes
