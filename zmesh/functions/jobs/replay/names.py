"""The names of a job's operations, idempotency keys and child jobs. They are a stored format."""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from zmesh.functions.encoding import is_json, read_untyped, write_in_order

POSITION_BYTES: Final = 4  # the length of the suffix of a task's path that does not depend on names


def child_identity(function: str, arguments: bytes) -> bytes:
    """The bytes from which a job derives a child's id, so that it finds the same child when it resumes."""
    return write_in_order(("spawn", function, arguments if is_json(arguments) else read_untyped(arguments)))


class Name(NamedTuple):
    """One try of one operation."""

    digest: bytes  # a hash of the operation's identity
    text: str
    tries: int  # how often an equal step has failed or was abandoned under this name
    occurrence: int = 0


def name_of(digest: bytes, occurrence: int) -> Name:
    return Name(digest, hashlib.blake2b(b"%s%d" % (digest, occurrence), digest_size=16).hexdigest(), 0, occurrence)


class CallOrigin(NamedTuple):
    """What tells apart the operations of one identity, however their tasks interleave."""

    task: bytes = b""  # the path of the task that started the operation
    arguments: bytes = b""  # a hash of the arguments that are not part of the identity
    ordinal: int = 0  # how many calls of this identity the task has made before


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
        return name_of(digest, occurrence)

    def give_back(self, name: Name) -> None:
        """Pass the name of a step without a result on to the next equal step.

        All tries of a retry loop thus have one name. When a retry of the job forgets the errors, the first try finds
        the result of the last.
        """
        self._unused.setdefault(name.digest, deque()).append(name._replace(tries=name.tries + 1))


class _Retry(NamedTuple):
    """The next try of a step that has no result."""

    name: Name
    origin: CallOrigin
    tasks: int  # how many tasks the scope had created when the step failed


class Namesakes:
    """Assigns names to operations of equal identity, which tasks may reach in a different order in each attempt.

    A new operation gets the next free occurrence, as from ``Names``. Its entry has its origin, and a replay gives the
    name only to an operation of that origin. If none comes, the driver chooses among the others with ``best_match``.
    """

    __slots__ = (
        "_by_call",
        "_calls",
        "_first_task",
        "_is_volatile",
        "_occurrence",
        "_recorded",
        "_retries",
        "_unclaimed",
        "digest",
        "is_shared",
        "is_stable",
    )

    def __init__(self, digest: bytes, recorded: Iterable[tuple[Name, CallOrigin]] = ()) -> None:
        self.is_shared = False  # several tasks use this identity
        self.is_stable = False  # a replayed call had the same arguments as its entry
        self._is_volatile = False  # A task has got its own entry with other arguments, such as a new timestamp.
        self.digest = digest
        self._occurrence = 0
        self._first_task: bytes | None = None
        self._retries: list[_Retry] = []
        self._recorded: dict[Name, CallOrigin] = {}
        self._unclaimed: dict[bytes, deque[Name]] = {}  # by task
        self._by_call: dict[tuple[bytes, int], Name] = {}  # the recorded names, by task and ordinal
        self._calls: dict[bytes, int] = {}  # by task
        for name, origin in recorded:
            self._by_call.setdefault((origin.task, origin.ordinal), name)
            self._note_task(origin.task)
            first_try = name._replace(tries=0)
            if first_try not in self._recorded:
                self._recorded[first_try] = origin
                self._unclaimed.setdefault(origin.task, deque()).append(first_try)
            self._recorded[name] = origin

    def _note_task(self, task: bytes) -> None:
        if self._first_task is None:
            self._first_task = task
        self.is_shared = self.is_shared or task != self._first_task

    def next_origin(self, task: bytes, arguments: bytes) -> CallOrigin:
        ordinal = self._calls.get(task, 0)
        self._calls[task] = ordinal + 1
        return CallOrigin(task, arguments, ordinal)

    def take(self, origin: CallOrigin, task_number: int) -> Name | None:
        """The name for a call, or None while it is unclear whether the call is a recorded one."""
        self._note_task(origin.task)
        own = self._unclaimed.get(origin.task, ())
        recorded = self._by_call.get((origin.task, origin.ordinal))
        if recorded is not None and recorded in own:
            return self._claim_if_certain(recorded, origin)
        for retry in self._retries:
            # A retry loop may start a task for each try, as ``wait_for`` does.
            is_next_task = task_number > retry.tasks and origin.arguments == retry.origin.arguments
            if origin.task == retry.origin.task or is_next_task:
                self._retries.remove(retry)
                return retry.name
        # A retry of the job skips failed tries, which shifts the ordinals. But a call that has left no entry was
        # interrupted, and must not take the name of a later one.
        if own and (recorded is not None or self._recorded[own[0]].ordinal < origin.ordinal):
            return self._claim_if_certain(own[0], origin)
        return None if self._unclaimed else self.take_new()

    def _claim_if_certain(self, name: Name, origin: CallOrigin) -> Name | None:
        """Claim a recorded name, unless different arguments suggest that tasks have swapped their work."""
        is_certain = self._recorded[name].arguments == origin.arguments or not (origin.task or self.is_shared)
        if self._is_volatile and not (is_certain or self.is_stable):
            # The driver would decide as it did before, but might first wait for seconds.
            is_certain = all(each.arguments != origin.arguments for each in self._recorded.values())
        return self.claim(name, origin) if is_certain else None

    def take_new(self) -> Name:
        while True:
            self._occurrence += 1
            name = name_of(self.digest, self._occurrence)
            if name not in self._recorded:
                return name

    def take_next(self) -> Name:
        """The first occurrence that nobody has taken in this attempt, whatever its recorded origin."""
        unclaimed = self.unclaimed()
        while True:
            self._occurrence += 1
            name = name_of(self.digest, self._occurrence)
            if name in unclaimed:
                return self.claim(name, unclaimed[name])
            if name not in self._recorded:
                return name

    def claim(self, name: Name, origin: CallOrigin) -> Name:
        recorded = self._recorded[name]
        self.is_stable = self.is_stable or recorded.arguments == origin.arguments
        self._is_volatile = recorded.task == origin.task and recorded.arguments != origin.arguments
        self._unclaimed[recorded.task].remove(name)
        if not self._unclaimed[recorded.task]:
            del self._unclaimed[recorded.task]
        return name

    def give_back(self, name: Name, origin: CallOrigin, tasks: int) -> None:
        """See ``Names.give_back``. A concurrent task does not get the name, since it might get a late result too."""
        next_try = name._replace(tries=name.tries + 1)
        recorded = self._recorded.get(next_try)
        if recorded is None:
            self._retries.append(_Retry(next_try, origin, tasks))
        else:
            self._unclaimed.setdefault(recorded.task, deque()).appendleft(next_try)

    @property
    def has_unclaimed(self) -> bool:
        return bool(self._unclaimed)

    def unclaimed(self) -> dict[Name, CallOrigin]:
        names = sorted((name for own in self._unclaimed.values() for name in own), key=lambda name: name.occurrence)
        return {name: self._recorded[name] for name in names}


def best_match(recorded: CallOrigin, origins: Sequence[CallOrigin]) -> CallOrigin | None:
    """Match a recorded origin by task, by task position, or as the only candidate. None if that is ambiguous."""
    same_task = [origin for origin in origins if origin.task == recorded.task]
    same_position = [origin for origin in origins if origin.task[-POSITION_BYTES:] == recorded.task[-POSITION_BYTES:]]
    best = same_task or same_position or origins
    return best[0] if len({origin.task for origin in best}) == 1 else None
