"""The result of a job as it is stored: MessagePack for Python programs, and JSON for all other callers.

Only the worker has the function's return type, which decides about aliases, secrets and custom serializers in JSON.
So the worker writes the JSON that a call would give, and any node can return it later. For most results, that JSON is
just the MessagePack converted without a type, and is not stored.

One key of the Raft store holds up to ``VALUE_BYTES``. A larger value is split into *chunks* when it is written.
"""

from __future__ import annotations

import zlib
from contextlib import suppress
from typing import Final, NamedTuple

from zmesh.errors import HandlerFailed
from zmesh.functions.signatures import Signature
from zmesh.messaging.mailboxes.handlers import describe_error
from zmesh.serialization.encoding import Mismatch, as_json
from zmesh.state.protocol.chunks import MAX_CHUNKS, checked_size
from zmesh.state.protocol.kv_store import KIB, VALUE_BYTES

# The key of the JSON, below the prefix of a job's data.
RESULT_JSON: Final = "json"
# JSON of up to this size is stored without chunks.
MAX_INLINE_BYTES: Final = VALUE_BYTES - KIB
# Larger JSON is never compressed, which bounds what a reader has to decompress.
MAX_JSON_BYTES: Final = 32 * MAX_INLINE_BYTES
# The limits on a result and its JSON together. They share a transaction of at most 1 MiB with the job's status,
# timeline and log.
MAX_UNCOMPRESSED_BYTES: Final = 768 * 1024
MAX_COMPRESSED_BYTES: Final = 928 * 1024
MAX_ERROR_CHARS: Final = 4096
# The first byte of the stored JSON says what follows.
PLAIN: Final = b"j"
COMPRESSED: Final = b"z"
# "TYPE: TEXT" follows, the error that a call in JSON would raise.
ERROR: Final = b"e"


class StoredResult(NamedTuple):
    packed: bytes
    # The value of the key ``RESULT_JSON``, or None if ``packed`` converts to the same JSON.
    json: bytes | None


def encode_result(signature: Signature, value: object) -> StoredResult:
    """Encode a job's result in both forms. Raises ``TypeError`` and ``MessageTooLarge``.

    If only the JSON fails, its error is stored instead of raised, because Python programs can still read the result.
    """
    packed = checked_size(signature.write_result(value, as_json=False), f"the result of {signature.name}")
    # If the return type cannot influence the JSON, any node can derive it from the MessagePack.
    if signature.has_untyped_json(value):
        return StoredResult(packed, None)
    try:
        json = signature.write_result(value, as_json=True)
    except Exception as error:  # noqa: BLE001  # a model's own serializer can raise anything
        return StoredResult(packed, _stored_error(*describe_error(error)))
    with suppress(HandlerFailed):
        if json == untyped_json(packed):
            return StoredResult(packed, None)
    return StoredResult(packed, _stored_json(json, len(packed)))


def _stored_json(json: bytes, packed_bytes: int) -> bytes:
    """Choose how to store the JSON: as it is if small, else compressed, else in chunks, else as an error."""
    if len(json) <= min(MAX_INLINE_BYTES, MAX_UNCOMPRESSED_BYTES - packed_bytes):
        return PLAIN + json
    # Compression serves to avoid chunks, so it is skipped if the result itself needs them.
    if len(json) <= MAX_JSON_BYTES and packed_bytes <= VALUE_BYTES:
        compressed = zlib.compress(json)
        if len(compressed) <= min(MAX_INLINE_BYTES, MAX_COMPRESSED_BYTES - packed_bytes):
            return COMPRESSED + compressed
    # The JSON is returned whole here, and is split when it is written.
    if len(json) < MAX_CHUNKS * VALUE_BYTES:
        return PLAIN + json
    text = (
        f"the result has {len(json):,} bytes as JSON, which is more than a job can store: read it with Job.result(), "
        "or keep large data in a file or a database, and return a reference to it"
    )
    return _stored_error("MessageTooLarge", text)


def _stored_error(error_type: str, text: str) -> bytes:
    return ERROR + f"{error_type}: {text}"[:MAX_ERROR_CHARS].encode(errors="replace")


def json_of(result: StoredResult) -> bytes:
    """The JSON of a result. Raises ``HandlerFailed`` if it has none."""
    if result.json is None:
        return untyped_json(result.packed)
    kind = result.json[:1]
    data = result.json[1:]
    if kind == PLAIN:
        return data
    if kind == ERROR:
        error_type, _, text = data.decode(errors="replace").partition(": ")
        raise HandlerFailed(error_type, text)
    decompressor = zlib.decompressobj()
    with suppress(zlib.error):
        json = decompressor.decompress(data, MAX_JSON_BYTES)
        if decompressor.eof:
            return json
    raise HandlerFailed("ValueError", "the stored JSON of the job's result is damaged: read it with Job.result()")


def untyped_json(data: bytes, *, is_json: bool = False) -> bytes:
    """A stored value as JSON, without its type. Raises ``HandlerFailed``."""
    try:
        return as_json(data, is_json=is_json)
    except Mismatch as error:
        problem = str(error)
    except RecursionError:
        problem = "it is nested too deeply"
    raise HandlerFailed("TypeError", f"the value cannot be serialized as JSON: {problem}")
