"""Reads the output of ``zmesh listen --json``, for ``zmesh publish --replay``."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator
from typing import Any, Final, Literal

import msgspec

from zmesh.base.text_files import decode_text
from zmesh.errors import UsageError
from zmesh.messaging.validation import checked_group_name, checked_key

_NEXT_VALUE: Final = re.compile(r"\S")
_ADVICE: Final = "record messages with 'zmesh listen --group NAME --json > FILE'"


class RecordedPublication(msgspec.Struct, frozen=True):
    """The fields of a ``message`` event that a replay needs. Earlier versions did not record all of them."""

    group: str
    payload: str
    event: Literal["message"] = "message"
    # ``encoding`` says how the bytes are written in ``payload``, and ``format`` what those bytes contain.
    encoding: Literal["utf-8", "base64"] = "utf-8"
    format: Literal["bytes", "json", "packed"] = "bytes"
    key: str = ""
    priority: Literal["low", "normal", "high", "critical"] = "normal"
    time_ms: int | None = None

    def payload_bytes(self) -> bytes:
        return base64.b64decode(self.payload, validate=True) if self.encoding == "base64" else self.payload.encode()


def read_recording(data: bytes, name: str) -> tuple[list[RecordedPublication], list[str]]:
    """The published messages of a recording, and warnings about what it lacks. Raises ``UsageError``."""
    name = "standard input" if name == "-" else repr(name)
    messages = []
    missed = unpublished = 0
    for line, event in _events(data, name):
        try:
            kind = msgspec.convert(event, dict[str, Any]).get("event", "message")
            if kind == "missed":
                missed += msgspec.convert(event.get("count"), int)
            elif kind == "message" and event.get("group", "") is None:
                # A null group marks a broadcast or a direct message. A missing group is an error, raised below.
                unpublished += 1
            elif kind == "message" or "payload" in event:
                # An event of another kind that has a payload is refused here, instead of being skipped silently.
                messages.append(_checked_message(event))
        except (msgspec.ValidationError, ValueError, UsageError) as error:
            raise UsageError(f"line {line} of {name} is not a recorded message ({error}): {_ADVICE}") from None
    if not messages:
        raise UsageError(f"{name} contains no published messages: {_ADVICE}")
    warnings = [f"the recording lacks {missed:,} skipped messages: record with --lossless"] if missed else []
    if unpublished:
        warnings.append(f"ignoring {unpublished:,} broadcasts and direct messages, which have no topic")
    return messages, warnings


def _checked_message(event: object) -> RecordedPublication:
    message = msgspec.convert(event, RecordedPublication, strict=False)
    checked_group_name(message.group)
    if message.key:
        checked_key(message.key)
    # Decode the payload now, so that invalid base64 is found before anything is published.
    message.payload_bytes()
    return message


def _events(data: bytes, name: str) -> Iterator[tuple[int, Any]]:
    """Each event with its line number. Events may be indented or in an array, as ``jq`` writes them."""
    decoder = json.JSONDecoder()
    line = 1
    start = end = 0
    try:
        text = decode_text(data)
    except UnicodeDecodeError as error:
        raise UsageError(f"byte {error.start + 1} of {name} is not UTF-8: save the file as UTF-8") from None
    try:
        while found := _NEXT_VALUE.search(text, end):
            line += text.count("\n", start, found.start())
            start = found.start()
            value, end = decoder.raw_decode(text, start)
            events = value if isinstance(value, list) else [value]
            for event in events:
                yield line, event
    except (ValueError, RecursionError) as error:
        # If not even one value was read, the file is probably no recording at all.
        advice = "correct or remove it" if end else _ADVICE
        if not text[start].isprintable():
            advice = f"remove the invisible character {text[start]!a}, which joining two files can leave behind"
        raise UsageError(f"line {line} of {name} is not complete JSON ({error}): {advice}") from None
