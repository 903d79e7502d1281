"""Checksums of arguments that ignore what is new in each attempt of a job.

A replay compares these checksums to decide whether a call repeats a recorded one. They must tell ``refund(17)`` from
``refund(42)``, but still recognize a prompt that contains the current time. So they ignore *volatile* values:

- A reading of a clock does not count, and neither does a value whose name says that it belongs to one request.
- In prose and in chat messages, dates and random ids do not count either.
- Anywhere else, an id or a date is data. If it was random after all, the call no longer matches its record. The job
  is then *blocked*: its replay stops, instead of continuing with a wrong result.

Histories store these checksums, so a change to the patterns below can block running jobs.
"""

from __future__ import annotations

import datetime
import hashlib
import re
import uuid
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, ValuesView
from collections.abc import Set as AbstractSet
from contextlib import suppress
from enum import Enum, auto
from functools import cache, partial
from itertools import chain, islice
from typing import Any, Final

from zmesh.serialization.encoding import Mismatch
from zmesh.serialization.recording.canonical import canonical, defaults_of
from zmesh.serialization.recording.contents import SCALARS, ObjectKind, kind_of
from zmesh.serialization.wire import fields_of

# This checksum stands for a value that cannot be compared. It agrees with every other checksum.
WILDCARD: Final = 0
# Only the start of a longer string counts, because searching for the patterns blocks the event loop.
MAX_TEXT_CHARS: Final = 32_768

# ``tempfile`` gives such a name to a file or a directory, unless the caller chooses a prefix.
TEMPORARY_NAME: Final = re.compile(rb"[/\\]tmp[a-z0-9_]{8}(?![a-z0-9_])")


class _Place(Enum):
    """The context in which a value appears, which decides what its checksum ignores.

    In ``{"order_id": a, "file": b, "prompt": c, "chat": [{"role": "user", "content": d}]}``, the values a to d are in
    the four places below, in that order.
    """

    ID = auto()  # Strings and numbers are kept as they are.
    DATA = auto()  # Clock readings are ignored.
    PROMPT = auto()  # Dates and random ids are ignored too.
    MESSAGE = auto()  # Fields with a name such as "id" are ignored too.


# Everything that is nested in these places counts as prose, whatever its name.
_PROSE_PLACES: Final = (_Place.PROMPT, _Place.MESSAGE)


def stable_checksum(
    key: int | str, value: object, name: str = "", *, as_prose: bool = False, ignores_temporary: bool = False
) -> int:
    """Return the checksum of an argument. ``key`` is its position, or its ``name`` if it has no position.

    ``key`` is hashed with the value, whereas the parameter's ``name`` only decides what is volatile. ``as_prose``
    treats the whole value as a prompt. With ``ignores_temporary``, all names of temporary files count as equal.
    """
    if _is_volatile_field(name, value, _Place.DATA):
        return WILDCARD
    place = _Place.PROMPT if as_prose else _place_under(name, _Place.DATA)
    try:
        # ``canonical`` encodes equal values as equal bytes.
        form = canonical((key, _without_volatile(value, place)))
    except Mismatch, RecursionError:
        return WILDCARD
    if ignores_temporary:
        form = TEMPORARY_NAME.sub(b"/tmp", form)
    return int.from_bytes(hashlib.blake2b(form, digest_size=8).digest())


def agree(checksums: Sequence[int], others: Sequence[int]) -> bool:
    """Whether two calls have the same arguments, as far as their checksums can tell."""
    return len(checksums) == len(others) and all(
        one == other or WILDCARD in (one, other) for one, other in zip(checksums, others, strict=True)
    )


def _without_volatile(value: Any, place: _Place) -> Any:
    """Return a value without its volatile parts, ready for ``canonical``. A volatile scalar becomes ""."""
    is_prose = place in _PROSE_PLACES
    if isinstance(value, str):
        return _stable_text(value, place)
    if isinstance(value, uuid.UUID):
        return "" if is_prose else value
    if isinstance(value, datetime.datetime | datetime.time):
        # A time on a whole minute is probably chosen, like an appointment, and not read from a clock. So it is data.
        return "" if is_prose or value.second or value.microsecond else value
    if type(value) is float and place is _Place.PROMPT and round(value, 6) != value:
        # So many decimals can come from a monotonic clock or a random generator.
        return ""
    # A number may be a Unix time, which fits into 64 bits even in nanoseconds.
    if type(value) is float or (type(value) is int and value.bit_length() < 64):
        pattern = _compiled(_VOLATILE_IN_PROSE if is_prose else _CLOCK)
        is_unix_time = place is not _Place.ID and pattern.fullmatch(str(value))
        return "" if is_unix_time else value

    if isinstance(value, AbstractSet):
        return sorted(canonical(_without_volatile(member, place)) for member in value)
    if isinstance(value, Mapping):
        return _stable_fields(value, _Place.MESSAGE if _is_message(value) else place)
    fields = _fields_without_defaults(value)
    if fields is not None:
        is_of_framework = any(cls.__module__.startswith(_MESSAGE_MODULES) for cls in type(value).__mro__)
        is_message = is_of_framework or _is_message(fields_of(value) or fields)
        class_name, _, _ = type(value).__name__.partition("[")  # A generic "Page[Order]" counts as "Page".
        return class_name, _stable_fields(fields, _Place.MESSAGE if is_message else place)
    if isinstance(value, list | tuple | deque):
        return [_without_volatile(item, place) for item in value]
    return value


def _stable_fields(fields: Mapping[Any, Any], place: _Place) -> list[bytes]:
    return sorted(
        canonical((_without_volatile(name, place), _without_volatile(value, _place_under(name, place))))
        for name, value in fields.items()
        if not _is_volatile_field(name, value, place)
    )


def _fields_without_defaults(value: Any) -> dict[str, Any] | None:
    """Return the fields that differ from their defaults, or None if the value's class has no fields.

    Leaving the defaults out lets a deploy add a field that has one.
    """
    is_named_tuple = hasattr(type(value), "_field_defaults")
    fields = value._asdict() if is_named_tuple else fields_of(value)
    if fields is None:
        return None
    for name, default in defaults_of(type(value)):
        with suppress(Mismatch, KeyError):
            if canonical(default()) == canonical(fields[name]):
                del fields[name]
    return fields


# -- what the name of a field says -------------------------------------------------------------------------------------

# A longer number under a name such as ``request_id`` comes from a clock or a random generator.
MAX_SERIAL_DIGITS: Final = 6
# The value under such a name belongs to a process or to a single request.
_VOLATILE_NAME: Final = re.compile(
    r"(?:.*[-_])?(?:(?:access|api|auth|idempotency|refresh|security|session)[-_]?(?:key|token)"
    r"|assertion|authorization|client_secret|credential|nonce|password|sig|signature|timestamp)"
    r"|(?:created|generated|requested|sent|started|updated)[-_]?at|current[-_]?time|now|ts|traceparent",
    re.IGNORECASE,
)
# Only a few prefixes are allowed, because a ``pull_request_id`` is data.
_REQUEST_ID_NAME: Final = re.compile(
    r"_*(?:(?:x|client|parent|tool)[-_]?)*(?:call|correlation|req|request|run|span|trace)[-_]?id", re.IGNORECASE
)
# This matches "id", "order_ids" and "orderId".
_ID_NAME: Final = re.compile(r"(?:.*[-_])?(?:id|ID)s?|.*[a-z]I[dD]s?")
_PROMPT_NAME: Final = re.compile(r"(?:.*_)?(?:prompt|instructions)")


def _is_volatile_field(name: object, value: object, place: _Place) -> bool:
    """Whether the name of a field says that its value is new in each attempt."""
    if not isinstance(name, str):
        return False
    if _REQUEST_ID_NAME.fullmatch(name) or (place is _Place.MESSAGE and _ID_NAME.fullmatch(name)):
        # A short serial number is data, as in ``approve(request_id=17)``. Unwrap a list of one item first, because a
        # parsed URL query has its values in lists.
        only = value[0] if isinstance(value, list) and len(value) == 1 else value
        if isinstance(only, str):
            return not (only.isdecimal() and len(only) <= MAX_SERIAL_DIGITS)
        return not (isinstance(only, int) and only < 10**MAX_SERIAL_DIGITS)
    return _VOLATILE_NAME.fullmatch(name) is not None


def _place_under(name: object, place: _Place) -> _Place:
    if place in _PROSE_PLACES or not isinstance(name, str):
        return place
    if _PROMPT_NAME.fullmatch(name):
        return _Place.PROMPT
    return _Place.ID if _ID_NAME.fullmatch(name) else _Place.DATA


# -- recognizing chat messages -----------------------------------------------------------------------------------------

_MESSAGE_MODULES: Final = (
    "langchain_core.messages",
    "pydantic_ai.messages",
    "openai.types.chat",
    "openai.types.responses",
)
# A message of LangChain or an item of OpenAI's Responses API has such a type instead of a role.
_MESSAGE_TYPES: Final = ("human", "ai", "system", "tool", "function_call", "function_call_output", "reasoning")
_MESSAGE_BODIES: Final = ("content", "parts", "text", "tool_calls", "call_id", "summary")


def _is_message(fields: Mapping[Any, Any]) -> bool:
    """Whether these are the fields of a chat message. A "role" field is not enough: an employee has one too."""
    kind = fields.get("type")
    # A message of pydantic-ai has its roles in its parts.
    is_from_pydantic_ai = "kind" in fields and "parts" in fields and "timestamp" in fields
    has_message_type = isinstance(kind, str) and kind in _MESSAGE_TYPES
    has_role = "role" in fields or is_from_pydantic_ai or has_message_type
    return has_role and any(name in fields for name in _MESSAGE_BODIES)


# -- times, dates and ids within strings -------------------------------------------------------------------------------

# A string with fewer words is a name, a path or an id, such as "Meeting room 14:30".
MIN_PROSE_WORDS: Final = 3


def _stable_text(text: str, place: _Place) -> str:
    if place is _Place.ID:
        return text[:MAX_TEXT_CHARS]
    # Search more than is kept. Volatile parts vary in length, so the final cut must come after their removal.
    start = text[: 2 * MAX_TEXT_CHARS]
    as_prose = _compiled(_VOLATILE_IN_PROSE).sub("", start)
    if place in _PROSE_PLACES or as_prose == start:
        return as_prose[:MAX_TEXT_CHARS]

    # In ``DATA``, the words decide: "the report of 2025-03-14" is prose, but "report-2025-03-14.pdf" keeps its date.
    first_words = list(islice(_WORD.finditer(as_prose), MIN_PROSE_WORDS))
    if len(first_words) == MIN_PROSE_WORDS:
        return as_prose[:MAX_TEXT_CHARS]
    return _compiled(_CLOCK).sub("", start)[:MAX_TEXT_CHARS]


_MONTH: Final = r"(?:Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)[a-z]*\.?"
_WEEKDAY: Final = r"(?:Mon|Tues|Wednes|Thurs|Fri|Satur|Sun)day"
_DAY: Final = r"\d\d?(?:st|nd|rd|th)?"
# This matches "2025-03-14", "14.3.2025", "03/14/25", "14 March 2025" and "Fri, March 14th".
_DATE: Final = (
    rf"(?:(?:{_WEEKDAY}|Mon|Tue|Wed|Thu|Fri|Sat|Sun),? )?"
    r"(?:\d{4}[-/._]\d\d[-/._]\d\d|\d\d?[-/._]\d\d?[-/._]\d{4}|\d\d/\d\d/\d\d"
    rf"|{_DAY}[-/ ]{_MONTH},?[-/ ]\d{{4}}|{_MONTH} +{_DAY}(?:,? \d{{4}})?)"
)
# This matches "2025-03-14T", "20250314_" and "March 14 at ".
_DATE_BEFORE_TIME: Final = rf"(?:{_DATE}|20\d\d[01]\d[0-3]\d)(?:,? at |, | - |[-T_ :.])?"
# This matches " PM", "+01:00" and " UTC 2025".
_AFTER_TIME: Final = r"(?: ?[AaPp][Mm])?(?: ?[+-]\d\d:?\d\d|(?: [A-Z]{3,4})? 20\d\d(?![-/.]\d))?"
_CLOCK_PATTERNS: Final = (
    # This matches a time with seconds, such as "14:30:05". The assertions exclude the parts of a MAC address.
    rf"(?:{_DATE_BEFORE_TIME})?(?<!:\w\w:)[0-2]?\d:[0-5]\d:[0-5]\d(?!:\w\w\b)(?:[.,:]\d+)?{_AFTER_TIME}(?:,? {_DATE})?",
    # Without colons, as in "20250314_143005", only the date tells a time from a version or a serial number.
    rf"{_DATE_BEFORE_TIME}[0-2]\d[-._h]?[0-5]\d[-._m]?[0-5]\d(?:[-._,]?\d{{3}}(?:\d{{3}})?|\.\d+)?{_AFTER_TIME}",
    # This matches the ``repr`` of a datetime or a time with seconds.
    r"datetime\.(?:datetime\(\d+, \d+, \d+, |time\()\d+(?:, \d+){2,3}",
    # A Unix time between 2023 and 2049 is recognized if it is finer than seconds.
    r"(?:1[7-9]|2[0-4])\d{8}(?:(?:\d{3}){0,3}\.\d+|(?:\d{3}){1,3})",
)
_PROSE_PATTERNS: Final = (
    # These are a UUID, and a random token of 8 or 16 bytes in hexadecimal.
    r"[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}",
    r"(?<![a-zA-Z])(?=\d*[a-f])(?:[0-9a-f]{16}){1,2}(?![a-zA-Z])",
    *_CLOCK_PATTERNS,
    _DATE,
    _WEEKDAY,
    # These are a time without seconds, and the ``repr`` of any date or time.
    rf"\d\d?:\d\d{_AFTER_TIME}",
    r"datetime\.(?:datetime|date|time)\(\d+(?:, \d+)+",
    # Unix times in whole seconds are recognized only up to 2033, because ten digits that begin with 2 can be a phone
    # number.
    r"1[7-9]\d{8}",
)
# The lookahead rejects most positions before each pattern is tried.
_START: Final = r"(?<!\d)(?=[\dA-Z]|[a-f][\da-fA-F]{3}|datetime)"
_CLOCK: Final = rf"{_START}(?:{'|'.join(_CLOCK_PATTERNS)})(?!\d)"
_VOLATILE_IN_PROSE: Final = rf"{_START}(?:{'|'.join(_PROSE_PATTERNS)})(?!\d)"
# These two are compiled on first use, because that takes 10 ms, and only jobs need them.
_compiled: Final[Callable[[str], re.Pattern[str]]] = cache(partial(re.compile, flags=re.ASCII))
# Chinese and Japanese have no spaces, so three of their characters count as a word.
_WORD: Final = re.compile(r"(?<!\S)[^\W\d_]+(?:['\u2019][a-z]+)?[.,:;!?]?(?!\S)|[\u3040-\u9fff]{3}")


# -- excerpts of large values ------------------------------------------------------------------------------------------

# ``abridged`` keeps a value that has at most this many parts, and this many bytes or characters in them.
MAX_WHOLE_PARTS: Final = 2000
MAX_WHOLE_BYTES: Final = 256 * 1024
# Of a larger value, it keeps this many parts, and this many items from each end of a string or an array.
EXCERPT_LENGTH: Final = 100


def abridged(value: object) -> object:
    """Return a small value unchanged, and an excerpt of a large one. The cost does not depend on the value's size.

    A step with a user-chosen id is not identified by its arguments, so it examines only this much of them.
    """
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
