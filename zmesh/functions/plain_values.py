"""Checksums of arguments that ignore what is new in each attempt of a job: timestamps, random ids and credentials.

They tell ``refund(17)`` from ``refund(42)``, and still recognize a prompt that contains the current time. Histories
store these checksums, so a change to the patterns below can block running jobs.
"""

from __future__ import annotations

import datetime
import hashlib
import re
import uuid
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence, ValuesView
from collections.abc import Set as AbstractSet
from contextlib import suppress
from itertools import chain, islice
from typing import Any, Final

from zmesh.functions.encoding import Mismatch
from zmesh.functions.values.recording.canonical import canonical, defaults_of
from zmesh.functions.values.recording.contents import SCALARS, ObjectKind, kind_of
from zmesh.functions.values.wire import fields_of

# This checksum stands for a value that cannot be compared. It agrees with every other checksum.
WILDCARD: Final = 0
# Only the start of a longer string counts, because searching for the patterns blocks the event loop.
MAX_TEXT_CHARS: Final = 32_768
# ``abridged`` keeps a value that has at most this many parts, and this many bytes or characters in them.
MAX_WHOLE_PARTS: Final = 2000
MAX_WHOLE_BYTES: Final = 256 * 1024
# Of a larger value, it keeps this many parts, and this many items from each end of a string or an array.
EXCERPT_LENGTH: Final = 100

_MONTH: Final = r"(?:Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)[a-z]*\.?"
_DAY: Final = r"\d\d?(?:st|nd|rd|th)?"
_DATE: Final = (
    r"(?:(?:Mon|Tue|Wed|Thu|Fri|Sat|Sun),? )?"
    rf"(?:\d{{4}}[-/]\d\d[-/]\d\d|\d\d?[-./]\d\d?[-./]\d{{4}}|\d\d/\d\d/\d\d|{_DAY}[- ]{_MONTH},?[- ]\d{{4}}"
    rf"|{_MONTH} +{_DAY}(?:,? \d{{4}})?)"
    r"|(?:Mon|Tues|Wednes|Thurs|Fri|Satur|Sun)day"
)
# Without other text, a date or a time of day is data, such as the day of a booking.
_APPOINTMENT: Final = re.compile(rf"{_DATE}|\d\d?:\d\d")
# This is a time between 2023 and 2049, in seconds or a smaller unit. Whole seconds end in 2033, because ten digits that
# begin with 2 can be a phone number.
_UNIX_TIME: Final = re.compile(r"(?:1[7-9]|2[0-4](?=\d{8}\.?\d))\d{8}(?:\d{3}){0,3}(?:\.\d+)?")
_VOLATILE_PATTERNS: Final = (
    # These are a UUID, and a random token of 8 or 16 bytes in hexadecimal.
    r"[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}",
    r"(?<![a-zA-Z])(?=\d*[a-f])(?:[0-9a-f]{16}){1,2}(?![a-zA-Z])",
    _DATE,
    r"\d\d?:\d\d(?::\d\d(?:[.,]\d+)?)?(?: ?[AaPp][Mm])?(?: ?[+-]\d\d:?\d\d| \d{4})?",
    r"20\d{6}[T_-]?\d{6}",
    _UNIX_TIME.pattern,
)
_VOLATILE: Final = re.compile(rf"(?<!\d)(?:{'|'.join(_VOLATILE_PATTERNS)})(?!\d)", re.ASCII)
# The value under such a name belongs to a process or to a single request.
_VOLATILE_NAME: Final = re.compile(
    r"(?:.*[-_])?(?:(?:access|api|auth|idempotency|refresh|security|session)[-_]?(?:key|token)"
    r"|assertion|authorization|client_secret|credential|nonce|password|sig|signature|timestamp)",
    re.IGNORECASE,
)


def plain_checksum(key: int | str, value: object) -> int:
    """Return the checksum of an argument. ``key`` is its position or its name."""
    try:
        return int.from_bytes(hashlib.blake2b(canonical((key, _plain(value))), digest_size=8).digest())
    except (Mismatch, RecursionError):
        return WILDCARD


def abridged(value: object) -> object:
    """Return a small value unchanged, and an excerpt of a large one. The cost does not depend on the value's size."""
    try:
        parts = list(islice(_walk(value), MAX_WHOLE_PARTS + 1))
    except RecursionError:
        return value
    if len(parts) <= MAX_WHOLE_PARTS and sum(map(_count_bytes, parts)) <= MAX_WHOLE_BYTES:
        return value
    return [_excerpt(part) for part in parts[:EXCERPT_LENGTH]]


def _walk(value: Any) -> Iterator[Any]:
    yield value
    parts: Iterable[Any] = ()
    if isinstance(value, Mapping):
        parts = chain.from_iterable(value.items())
    elif isinstance(value, list | tuple | deque | range | AbstractSet | ValuesView):
        parts = value
    elif type(value) not in SCALARS:
        parts = (fields_of(value) or {}).values()
    for part in parts:
        yield from _walk(part)


def _count_bytes(part: Any) -> int:
    if isinstance(part, str | bytes | bytearray):
        return len(part)
    return int(part.nbytes) if kind_of(part) is ObjectKind.BUFFER else 0


def _excerpt(part: Any) -> object:
    if isinstance(part, str | bytes | bytearray):
        return len(part), part[:EXCERPT_LENGTH], part[-EXCERPT_LENGTH:]
    if kind_of(part) is ObjectKind.BUFFER and not isinstance(part, memoryview):
        return part.shape, part.flat[:EXCERPT_LENGTH], part.flat[-EXCERPT_LENGTH:]
    return part if type(part) in SCALARS else type(part).__name__


def agree(checksums: Sequence[int], others: Sequence[int]) -> bool:
    """Whether two calls have the same arguments, as far as their checksums can tell."""
    return len(checksums) == len(others) and all(
        one == other or WILDCARD in (one, other) for one, other in zip(checksums, others, strict=True)
    )


def is_volatile_name(name: object) -> bool:
    return isinstance(name, str) and _VOLATILE_NAME.fullmatch(name) is not None


def _plain(value: Any) -> Any:
    if isinstance(value, str):
        is_data = _APPOINTMENT.fullmatch(value)
        return value if is_data else _VOLATILE.sub("", value[: 2 * MAX_TEXT_CHARS])[:MAX_TEXT_CHARS]
    if isinstance(value, datetime.datetime | uuid.UUID):
        return ""
    if type(value) is float or (type(value) is int and value.bit_length() < 64):
        return "" if _UNIX_TIME.fullmatch(str(value)) else value
    if isinstance(value, AbstractSet):
        return sorted(canonical(_plain(member)) for member in value)
    if isinstance(value, Mapping):
        return sorted(canonical(_plain(item)) for item in value.items() if not is_volatile_name(item[0]))
    fields = _fields_without_defaults(value)
    if fields is not None:
        return type(value).__name__.partition("[")[0], _plain(fields)
    return [_plain(item) for item in value] if isinstance(value, list | tuple | deque) else value


def _fields_without_defaults(value: Any) -> dict[str, Any] | None:
    """Return None if ``value`` has no fields. Defaults are left out, so that a deploy can add a field that has one."""
    fields = value._asdict() if hasattr(type(value), "_field_defaults") else fields_of(value)
    if fields is None:
        return None
    for name, default in defaults_of(type(value)):
        with suppress(Mismatch, KeyError):
            if canonical(default()) == canonical(fields[name]):
                del fields[name]
    return fields
