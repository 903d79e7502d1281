"""Derives names for a job's operations, idempotency keys and child jobs. Stored jobs depend on these exact hashes."""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Mapping
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from zmesh.serialization.encoding import is_json, read_untyped
from zmesh.serialization.recording.ordered import write_in_order

# Each asyncio task of a job has an id (``ScopeTask.path``). The id ends with a suffix of this length, which depends
# only on the task's position in the task tree. Renaming a coroutine does not change the suffix.
POSITION_BYTES: Final = 4


def child_identity(function: str, arguments: bytes) -> bytes:
    """Return the bytes from which a child job's id is derived. They are the same in every attempt of the parent job."""
    return write_in_order(("spawn", function, arguments if is_json(arguments) else read_untyped(arguments)))


class Name(Struct, frozen=True, gc=False):
    """Identifies one try of an operation in the job's history."""

    # This hashes what identifies the operation, such as a step's function and arguments.
    digest: bytes
    # The name itself is a hash of ``digest`` and ``occurrence``, in hexadecimal digits.
    text: str
    # This counts the earlier tries of the operation. Each of them failed or was abandoned, as after a timeout.
    tries: int
    # This tells calls with the same digest apart: the first has 1, the second 2, and so on.
    occurrence: int = 0


def name_of(digest: bytes, occurrence: int) -> Name:
    text = hashlib.blake2b(b"%s%d" % (digest, occurrence), digest_size=16).hexdigest()
    return Name(digest, text, tries=0, occurrence=occurrence)


class CallOrigin(Struct, array_like=True, frozen=True, gc=False):
    """Identifies the task that called an operation. A replay uses this to tell identical calls apart."""

    # This is the ``ScopeTask.path`` of the calling task, an id that is the same in every attempt.
    task: bytes = b""
    # If the step has an id, this is a hash of the step's arguments. Otherwise it is empty.
    arguments: bytes = b""
    # This counts how often the same task has made this call before.
    ordinal: int = 0


class Call(Struct, frozen=True):
    """Describes an operation as the job's code has called it."""

    # This encodes what identifies the operation, such as a step's function and arguments, or the step's id.
    identity: bytes
    # The formats 3 and 4 identify the operation by these bytes instead.
    legacy_identity: bytes | None = None
    # This lets a replay recognize the call even if a default value, or the name of a temporary file, has changed.
    fallback_identity: bytes | None = None
    # This encodes the arguments of a step that has an id. It distinguishes calls that use the same id.
    encoded_arguments: bytes = b""
    # These are checksums of the arguments. In a replay, the leading *strict* ones must agree with the history.
    checksums: Mapping[str, int] = {}
    strict_checksum_count: int = 0


class CallIdentity(Struct, frozen=True):
    """Identifies a call in the history of its job or step. ``CallHistory`` creates it."""

    call: Call
    # ``name.text`` is empty while a replay is still looking for the recorded call that this one repeats.
    name: Name
    origin: CallOrigin = CallOrigin()
    # This holds the hash of ``call.fallback_identity``, if there is one. It is stored as ``Entry.spelling``.
    fallback_digest: bytes = b""
    # The call has this name in the formats 3 and 4.
    legacy_name: Name | None = None
    # The result is stored under this name. It is the legacy name if possible (see ``legacy.py``).
    storage_name: str = ""

    @property
    def try_id(self) -> tuple[str, int]:
        """The key under which the history lists this try of the call."""
        return self.name.text, self.name.tries

    @property
    def checksums(self) -> tuple[int, ...]:
        return tuple(self.call.checksums.values())


class Names:
    """Generates the names that identify operations in a job's history. The names are the same in every attempt.

    A name is a hash of three things:

    - ``key``, which identifies the enclosing job or step
    - the operation's *identity*, such as a step's function and arguments
    - the number of earlier operations with the same identity

    Each step has its own ``Names`` for the operations inside it. A replay skips finished steps, so a count for the
    whole job would differ between attempts.
    """

    __slots__ = ("_key", "_occurrences", "_unused")

    def __init__(self, key: str) -> None:
        self._key = key.encode()[-hashlib.blake2b.MAX_KEY_SIZE :]
        # Both dicts are keyed by ``digest_of(identity)``. ``_occurrences`` counts the names given out. ``_unused``
        # holds the names of failed steps, which their retries will reuse.
        self._occurrences: dict[bytes, int] = {}
        self._unused: dict[bytes, deque[Name]] = {}

    def digest_of(self, identity: bytes) -> bytes:
        return hashlib.blake2b(identity, digest_size=16, key=self._key).digest()

    def take(self, identity: bytes) -> Name:
        digest = self.digest_of(identity)
        unused = self._unused.get(digest)
        if unused:
            return unused.popleft()
        occurrence = self._occurrences.get(digest, 0) + 1
        self._occurrences[digest] = occurrence
        return name_of(digest, occurrence)

    def give_back(self, name: Name) -> None:
        """Release the name of a failed or abandoned step, so that the next identical step reuses the name.

        Suppose that a loop calls a step until it succeeds on the third try. If the whole job is retried later, the two
        errors are deleted from its history. Because all tries share one name, the loop's first try then finds the
        recorded result, and the step does not run again.
        """
        self._unused.setdefault(name.digest, deque()).append(replace(name, tries=name.tries + 1))
