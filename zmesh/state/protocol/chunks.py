"""The keys and the reference of a value that is too large for one key of the store (docs/spec/11-strong-store.md).

Such a value is split into *chunks*. Its own key holds a *reference* to them, and a *manifest* records the upload, so
that unused chunks can be found and deleted (``state/large_values.py``). Each upload has its own ID.

Jobs and actors (keyed agents) can have such values. Below, NAME is the function or the actor, and PATH is the rest of
the value's key. The keys of chunks and manifests end with a space and the upload's ID, which the table omits.

| value of | its own key        | chunk 0                           | manifest                          |
|----------|--------------------|-----------------------------------|-----------------------------------|
| a job    | ``~job/NAME/PATH`` | ``~job/NAME/chunk/0/PATH``        | ``~job/NAME/chunk/manifest/PATH`` |
| an actor | ``NAME/PATH``      | ``~job/~state/chunk/0/NAME/PATH`` | ``~job/NAME/state/PATH``          |

The access policy explains this layout. Whoever may call NAME may read its manifests, whereas a chunk needs the same
permissions as its value's key. An actor's chunks are below ``~job/`` too, so one prefix covers all chunks.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from zmesh.errors import MessageTooLarge
from zmesh.state.protocol.kv_store import KIB, VALUE_BYTES

# In the keys of jobs, this prefix is followed by the function's name and a slash.
JOBS: Final = "~job/"
CHUNKS: Final = "chunk/"
STATE_CHUNKS: Final = f"{JOBS}~state/"
# One key holds at most ``VALUE_BYTES``, and all chunks of a value together hold at most this much. Users are promised
# 16 MiB. The rest is room for the encoding, and for small arguments or fields beside the value.
MAX_VALUE_BYTES: Final = 16 * KIB * KIB + 64 * KIB
# In JSON, the same bytes are Base64 text.
MAX_JSON_VALUE_BYTES: Final = MAX_VALUE_BYTES * 4 // 3
# The limit lets one transaction delete all chunks of a value, and suffices for the JSON of a job's largest result.
MAX_CHUNKS: Final = 100
# Stored references begin with exactly these bytes. The first is invalid in MessagePack, JSON and UTF-8, so a reference
# cannot be decoded as a value by mistake.
_MARK: Final = b"\xc1this large value needs zmesh 0.6 or later"
# The mark is followed by the upload's ID, the number of chunks, and the value's SHA-256.
_FIELDS: Final = struct.Struct("8sB32s")


class ChunkReference(NamedTuple):
    """Names the chunks of one write. The bytes that are stored under the value's own key end with this reference."""

    upload_id: bytes
    chunks: int
    sha256: bytes

    def encode(self) -> bytes:
        return _MARK + _FIELDS.pack(*self)

    def chunk_keys(self, key: str) -> list[str]:
        if key.startswith(JOBS):
            name, _, path = key.removeprefix(JOBS).partition("/")
            root = f"{JOBS}{name}/"
        else:
            root = STATE_CHUNKS
            path = key
        return [f"{root}{CHUNKS}{number}/{path} {self.upload_id.hex()}" for number in range(self.chunks)]

    def manifest_key(self, key: str) -> str:
        return f"{manifests_of(key)} {self.upload_id.hex()}"


def reference_in(value: bytes) -> ChunkReference | None:
    """The reference with which a stored value ends, or None for an ordinary value."""
    # A reference is the mark followed by the fields, so look for the mark just before the fields.
    if not value.endswith(_MARK, 0, -_FIELDS.size):
        return None
    reference = ChunkReference(*_FIELDS.unpack(value[-_FIELDS.size :]))
    return reference if reference.chunks <= MAX_CHUNKS else None


def manifests_of(prefix: str) -> str:
    """Return the prefix of the manifests of all keys that start with ``prefix``.

    ``prefix`` must include the whole name of a function or an actor.
    """
    name, _, rest = prefix.removeprefix(JOBS).partition("/")
    if prefix.startswith(JOBS):
        return f"{JOBS}{name}/{CHUNKS}manifest/{rest}"
    return f"{JOBS}{name}/state/{rest}"


def owner_of(key: str) -> str:
    """The key that a chunk, or a manifest of a job, belongs to. For any other key, this is ""."""
    name, _, rest = key.removeprefix(JOBS).partition("/")
    if not (key.startswith(JOBS) and rest.startswith(CHUNKS)):
        return ""
    _number, _, path_and_id = rest.removeprefix(CHUNKS).partition("/")
    path, _, _upload_id = path_and_id.rpartition(" ")
    if key.startswith(STATE_CHUNKS):
        return path
    return f"{JOBS}{name}/{path}"


def needs_chunks(value: bytes) -> bool:
    return len(value) > VALUE_BYTES


def checked_size(data: bytes, what: str, *, is_json: bool = False) -> bytes:
    """Return an encoded value of a job or an actor. Raises ``MessageTooLarge``."""
    limit_bytes = MAX_JSON_VALUE_BYTES if is_json else MAX_VALUE_BYTES
    if len(data) > limit_bytes:
        raise MessageTooLarge(
            f"{what}: {len(data):,} bytes, but the limit for one value is 16 MiB: split the data, or keep it in an "
            "object store or a database, and pass a reference to it"
        )
    return data
