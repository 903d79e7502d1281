"""The names of a job's operations, idempotency keys and child jobs. They are a stored format."""

from __future__ import annotations

import hashlib
from collections import deque
from typing import NamedTuple

from zmesh.functions.encoding import is_json, read_untyped, write_in_order


def child_identity(function: str, arguments: bytes) -> bytes:
    """That from which a job derives the id of a child, so that it finds the same child when it resumes."""
    return write_in_order(("spawn", function, arguments if is_json(arguments) else read_untyped(arguments)))


class Name(NamedTuple):
    """One try of one operation."""

    digest: bytes  # of its identity
    text: str
    tries: int  # how often an equal step has failed or was abandoned under this name


class Names:
    """Hands out the names of one scope.

    A name is a hash of the scope's key, of an identity, and of how many equal identities came before it. So names are
    the same in every attempt, whatever else the code does in between. Each scope counts for itself, because a replay
    skips a recorded step with everything in it.
    """

    __slots__ = ("_key", "_occurrences", "_unused")

    def __init__(self, key: str) -> None:
        self._key = key.encode()[-64:]
        self._occurrences: dict[bytes, int] = {}  # by digest
        self._unused: dict[bytes, deque[Name]] = {}  # by digest: the next try of each step that has no result

    def digest_of(self, identity: bytes) -> bytes:
        return hashlib.blake2b(identity, digest_size=16, key=self._key).digest()

    def take(self, identity: bytes) -> Name:
        return self.take_digest(self.digest_of(identity))

    def take_digest(self, digest: bytes) -> Name:
        unused = self._unused.get(digest)
        if unused:
            return unused.popleft()
        occurrence = self._occurrences.get(digest, 0) + 1
        self._occurrences[digest] = occurrence
        return Name(digest, hashlib.blake2b(b"%s%d" % (digest, occurrence), digest_size=16).hexdigest(), 0)

    def give_back(self, name: Name) -> None:
        """Pass the name of a step without a result on to the next equal step.

        All tries of a retry loop thus have one name. When a retry of the job forgets the errors, the first try finds
        the result of the last.
        """
        self._unused.setdefault(name.digest, deque()).append(name._replace(tries=name.tries + 1))
