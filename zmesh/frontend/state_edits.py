"""Keeps an operator's write from changing a value's kind, or bytes that the operator could not see.

Programs may store several kinds under one key, and any bytes. A person who types over a counter, or saves what a text
field has made of a value, almost never means that. So ``zmesh state`` and the dashboard write through this module.

A caller who may not read a key is never refused here, because the refusal would reveal what the key holds.
"""

from __future__ import annotations

import re
from hashlib import blake2b
from typing import Final

import msgspec

from zmesh.errors import UsageError
from zmesh.frontend.errors import ValueChanged
from zmesh.frontend.state import MARKER, VERSIONED, ClientState, WriteResult
from zmesh.node.state_codec import readable_bytes
from zmesh.serialization.encoding import PACKED_MARK
from zmesh.state.api.basis import REVISION

COUNTER: Final = "counter"
BOM: Final = "\ufeff"
_LINE_BREAK: Final = re.compile(r"\r\n|\r|\n")
# A text field does not show control characters other than tabs and line breaks.
_INVISIBLE: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]")
_USE_COMMAND: Final = "To replace it anyway, use 'zmesh state put'"


# -- writes of the commands --------------------------------------------------------------------------------------------


async def checked_replacement(state: ClientState, key: str, data: bytes, *, is_strong: bool) -> bytes:
    """Return what to store for ``zmesh state put``. Raises ``UsageError`` if that would change the key's kind."""
    present = await state.value_to_overwrite(key, is_strong=is_strong)
    if present is None:
        _check_kind(state, key, VERSIONED)
        return data
    if not present.data.startswith(PACKED_MARK) or data.startswith(PACKED_MARK):
        return data
    if data == readable_bytes(present.data):
        # ``zmesh state get`` has printed the packed value as this JSON.
        return present.data
    raise UsageError(
        f"{key!r} holds a packed value, which JSON or text would change: write it from Python with its type, or delete "
        "the key first"
    )


async def check_counter(state: ClientState, key: str) -> None:
    """Raise ``UsageError`` if an addition would put a counter beside a value of another kind."""
    present = await state.value_to_overwrite(key, is_strong=False)
    _check_kind(state, key, COUNTER, has_bytes=present is not None)


def _check_kind(state: ClientState, key: str, kind: str, *, has_bytes: bool = False) -> None:
    kinds = set(state.writers(key)) - {MARKER}
    if has_bytes:
        kinds.add(VERSIONED)
    if not kinds or kind in kinds:
        return
    remedy = "change it with 'zmesh state counter --add', or " if COUNTER in kinds else ""
    raise UsageError(
        f"{key!r} has the kind {' and '.join(sorted(kinds))}, and this write would add a {kind} value beside that: "
        f"{remedy}delete the key first"
    )


# -- editing in a text field -------------------------------------------------------------------------------------------


def editable_text(data: bytes) -> str | None:
    """Return bytes as a text field holds them: without a BOM, and with LF line breaks. None if they are no text."""
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return None
    if _INVISIBLE.search(text):
        return None
    return _LINE_BREAK.sub("\n", text.removeprefix(BOM))


def digest_of(data: bytes) -> str:
    """Identify the value that an edit is based on."""
    return blake2b(data, digest_size=16).hexdigest()


async def write_text(state: ClientState, key: str, text: str, *, digest: str | None, is_strong: bool) -> WriteResult:
    """Write the contents of a text field. ``digest`` is that of the value that was opened in the field, if any.

    Raises ``ValueChanged`` if the key has another value by now, and ``UsageError`` if the value would be damaged.
    """
    if digest is not None:
        state.check_read(key)
    present = await state.value_to_overwrite(key, is_strong=is_strong)
    if digest is not None and (present is None or digest_of(present.data) != digest):
        raise ValueChanged(f"{key!r} has changed since you opened it, so nothing was written: open it again")

    data = text.encode()
    revision = None
    if present is None:
        _check_kind(state, key, VERSIONED)
    else:
        data = _edited(key, present.data, text)
        revision = present.vector_clock.get(REVISION)
        if is_strong and revision is None:
            raise UsageError(
                f"{key!r} is not in the Raft store, and this write would move it there: clear the choice of the Raft "
                "store, or use 'zmesh state put --strong'"
            )
    if is_strong or revision is not None:
        return await state.put_strong(key, data, revision=revision)
    return await state.replace(key, data)


def _edited(key: str, before: bytes, text: str) -> bytes:
    """Encode an edited text with the line breaks and the BOM of the value that it replaces. Raises ``UsageError``."""
    opened = editable_text(before)
    if opened is None:
        raise UsageError(f"{key!r} holds packed or binary data, which a text field cannot edit. {_USE_COMMAND}")
    if text == opened:
        return before
    if _is_json(opened) and not _is_json(text):
        raise UsageError(f"{key!r} holds JSON, as a typed key does, but the new text is not valid JSON. {_USE_COMMAND}")

    original = before.decode()
    line_breaks = set(_LINE_BREAK.findall(original))
    if len(line_breaks) > 1:
        raise UsageError(f"{key!r} mixes kinds of line breaks, which an edit would change. {_USE_COMMAND}")
    if line_breaks:
        text = _LINE_BREAK.sub(line_breaks.pop(), text)
    if original.startswith(BOM):
        text = BOM + text
    return text.encode()


def _is_json(text: str) -> bool:
    try:
        msgspec.json.decode(text, type=msgspec.Raw)
    except msgspec.DecodeError, RecursionError:
        return False
    return True
