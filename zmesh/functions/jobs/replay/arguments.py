"""Gives every attempt of a job the same arguments.

Callers do not send default values. The worker fills them in, so they could differ between attempts: for example, a
default factory may generate a random id. To prevent this, the worker stores the defaults for later attempts to reuse.
It also stores the iteration order of sets, which can differ between processes.

Decoding can fill in two kinds of defaults. Suppose that ``def ship(order: Order, tries: int = 3)`` is spawned with the
payload ``{"order": {"item": "tea"}}``:

- ``tries`` is *omitted*. Its default is a plain value, and is stored by itself.
- ``order`` is *completed*, if ``Order`` has further fields with defaults. Only the function's signature can decode an
  ``Order``, so all arguments are stored together, with the names of those to restore.
"""

from __future__ import annotations

from contextlib import suppress
from copy import copy
from typing import Any, Final, NamedTuple

import msgspec

from zmesh.errors import InvalidArguments
from zmesh.functions.signatures import Signature
from zmesh.serialization.encoding import UNREADABLE, Mismatch, is_json, reader_of, write
from zmesh.serialization.recording.contents import SCALARS
from zmesh.serialization.recording.set_order import record_set_orders, restore_set_orders
from zmesh.state.protocol.chunks import MAX_VALUE_BYTES
from zmesh.state.protocol.kv_store import KIB, VALUE_BYTES

# A job's ``FilledDefaults`` are stored under the key "~job/FUNCTION/data/JOB_UID/defaults".
JOB_DEFAULTS: Final = "defaults"


class FilledDefaults(msgspec.Struct, array_like=True):
    """The default values that were filled in when a job's arguments were decoded."""

    # These are the default values of the parameters that the caller left out.
    omitted: dict[str, bytes] = {}
    # Some defaults, such as those inside a dataclass, can only be decoded with the function's signature. In that case,
    # this field holds all the arguments, encoded together.
    whole: bytes = b""
    # Only the arguments with these names are restored from ``whole``.
    completed: list[str] = []
    set_orders: bytes = b""


class Arguments(NamedTuple):
    """A job's decoded arguments, and what the worker must store to get the same ones again."""

    values: dict[str, Any]
    # This is an encoded ``FilledDefaults`` for the worker to store, or None if there is nothing to store.
    defaults_to_store: bytes | None = None
    # This is true if a default differs on each decoding, like a random id. The defaults must then reach the store
    # before the function starts.
    is_volatile: bool = False


def decode_job_arguments(signature: Signature, payload: bytes, stored: bytes | None) -> Arguments:
    """Decode a job's arguments, reusing the defaults that an earlier attempt stored. Raises ``InvalidArguments``."""
    earlier = FilledDefaults() if stored is None else msgspec.msgpack.decode(stored, type=FilledDefaults)
    values = _decode(signature, payload, earlier)
    if earlier.set_orders:
        values = restore_set_orders(values, earlier.set_orders)
    set_orders = earlier.set_orders or record_set_orders(values)

    # If encoding the values gives the payload again, decoding has filled in no defaults.
    has_no_defaults = _try_encode(values) == payload
    if has_no_defaults and not set_orders:
        return Arguments(values)

    defaults = FilledDefaults() if has_no_defaults else _find_filled_defaults(signature, payload, values)
    defaults.set_orders = set_orders
    data = msgspec.msgpack.encode(defaults)
    # Defaults beyond the size limit of a job's values cannot be stored, so the next attempt fills them in again.
    is_already_stored = defaults == earlier
    if is_already_stored or len(data) > MAX_VALUE_BYTES:
        return Arguments(values)

    # A second decoding reveals the defaults that are new each time.
    decoded_again = _decode(signature, payload, earlier)
    is_volatile = any(_try_encode(decoded_again[name]) != _try_encode(value) for name, value in values.items())
    return Arguments(values, data, is_volatile)


def _decode(signature: Signature, payload: bytes, earlier: FilledDefaults) -> dict[str, Any]:
    """Decode the arguments in ``payload``, and apply the defaults that an earlier attempt has saved.

    An argument is replaced only if its saved value differs. Replacing a pydantic model needlessly would lose track of
    which fields the caller set.
    """
    values = signature.read_arguments(payload)

    saved_values = {}
    if earlier.whole:
        all_saved = signature.restore_arguments(earlier.whole)
        saved_values = {name: all_saved[name] for name in earlier.completed if name in all_saved}
    for name, data in earlier.omitted.items():
        # Skip a stored default that can no longer be decoded, for example because its enum class was removed.
        with suppress(Mismatch):
            saved_values[name] = reader_of(Any).restore(data)

    for name, value in saved_values.items():
        if name in values and _try_encode(value) != _try_encode(values[name]):
            values[name] = value
    return values


def _find_filled_defaults(signature: Signature, payload: bytes, values: dict[str, Any]) -> FilledDefaults:
    """Compare the decoded ``values`` with the caller's ``payload``, and return what decoding has added."""
    sent: dict[str, msgspec.Raw] = {}
    with suppress(*UNREADABLE):
        codec = msgspec.json if is_json(payload) else msgspec.msgpack
        sent = codec.decode(payload, type=dict[str, msgspec.Raw])

    defaults = FilledDefaults()
    completed = []
    for name, value in values.items():
        if name in sent:
            # Scalars have no fields that decoding could fill with defaults.
            if type(value) not in SCALARS and bytes(sent[name]) != _try_encode(value):
                completed.append(name)
            continue

        data = _encode_untyped(value)
        if data is not None:
            defaults.omitted[name] = data
        elif _try_encode(value) is not None:
            # This default needs the signature too. One that cannot be serialized, such as an API client, is skipped.
            completed.append(name)

    if completed:
        # The signature decodes only a full set of arguments, so the others must be stored too. They are never restored
        # from this copy, so a short stub replaces each string that exceeds one value of the store (``VALUE_BYTES``).
        texts = {name: value for name, value in values.items() if name in sent and type(value) in (str, bytes)}
        stubs = {name: text[:KIB] for name, text in texts.items() if len(text) > VALUE_BYTES}
        with suppress(Mismatch, InvalidArguments, TypeError):
            # Pass copies, because ``record_arguments`` skips any value that is the same object as its default.
            copies = {name: copy(values[name]) for name in completed}
            whole = signature.record_arguments(values | stubs | copies)
            # Check that a later attempt will be able to decode the result.
            signature.restore_arguments(whole)
            defaults.whole = whole
            defaults.completed = completed
    return defaults


def _encode_untyped(value: object) -> bytes | None:
    """Encode a value that can be decoded without a type annotation. Return None for others, such as dataclasses."""
    reader = reader_of(Any)
    # Comparing NumPy arrays with ``==`` below raises ``ValueError``.
    with suppress(Mismatch, ValueError):
        data = reader.record(value)
        restored = reader.restore(data)
        if type(restored) is type(value) and restored == value:
            return data
    return None


def _try_encode(value: object) -> bytes | None:
    with suppress(Mismatch):
        return write(value)
    return None
