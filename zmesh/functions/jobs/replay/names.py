"""Derives names for a job's operations, idempotency keys and child jobs. Stored jobs depend on these exact hashes."""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from zmesh.functions.encoding import is_json, read_untyped, write_in_order

# Each task of a job has an id (``ScopeTask.path``). This many bytes at its end depend only on the task's position in
# the task tree, so they stay the same if a coroutine is renamed.
POSITION_BYTES: Final = 4


def child_identity(function: str, arguments: bytes) -> bytes:
    """The bytes from which a job derives a child's id, so that it finds the same child when it resumes."""
    return write_in_order(("spawn", function, arguments if is_json(arguments) else read_untyped(arguments)))


class Name(NamedTuple):
    """Identifies one try of an operation in the job's history."""

    # This hashes what identifies the operation, such as a step's function and arguments.
    digest: bytes
    text: str
    # This counts the earlier tries under this name, which failed or were abandoned.
    tries: int
    occurrence: int = 0


def name_of(digest: bytes, occurrence: int) -> Name:
    return Name(digest, hashlib.blake2b(b"%s%d" % (digest, occurrence), digest_size=16).hexdigest(), 0, occurrence)


class CallOrigin(NamedTuple):
    """Where a call came from. This distinguishes identical operations, in whatever order their tasks run."""

    # This is the ``ScopeTask.path`` of the calling task, an id that is the same in every attempt.
    task: bytes = b""
    # This hashes the arguments of a step with an explicit id. It is empty for other operations.
    arguments: bytes = b""
    # This counts how often the same task has made this call before.
    ordinal: int = 0


class Names:
    """Generates the names under which the operations of one scope (a job or a step) are recorded.

    A name hashes the scope's key, the operation's *identity* (such as a step's function and arguments), and the number
    of earlier operations with that identity. So names are the same in every attempt, whatever else the code does in
    between. Each scope has its own counters, because a replay skips a recorded step with all its nested operations.
    """

    __slots__ = ("_key", "_occurrences", "_unused")

    def __init__(self, key: str) -> None:
        self._key = key.encode()[-64:]
        # Both dicts are keyed by identity digest. ``_unused`` has the names for the next tries of failed steps.
        self._occurrences: dict[bytes, int] = {}
        self._unused: dict[bytes, deque[Name]] = {}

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
        """Release the name of a failed or abandoned step, so that the next identical step reuses it.

        All tries of a retry loop thus have one name. If the whole job is retried and the recorded errors are dropped,
        the loop's first try finds the result of the try that succeeded, and the step does not run again.
        """
        self._unused.setdefault(name.digest, deque()).append(name._replace(tries=name.tries + 1))


class _Retry(NamedTuple):
    """A name that is reserved for the next try of a failed or abandoned step."""

    name: Name
    origin: CallOrigin
    # The enclosing job or step had created this many tasks when the step failed.
    tasks: int


class Namesakes:
    """Assigns history names to identical operations, such as the same step called by several tasks.

    The tasks may make their calls in a different order in each attempt. So a new call gets the next free number, and
    its ``CallOrigin`` is recorded. A replay gives the name to the call with that origin, or else to the ``best_match``.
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
        # This is true if more than one task makes this call.
        self.is_shared = False
        # This is true once a replayed call had the same arguments as in the history, so they do not vary by attempt.
        self.is_stable = False
        # This is true if the last replayed call came from the same task as in the history, but with different
        # arguments. The arguments then probably contain something that varies by attempt, such as a timestamp.
        self._is_volatile = False
        self.digest = digest
        self._occurrence = 0
        self._first_task: bytes | None = None
        self._retries: list[_Retry] = []
        self._recorded: dict[Name, CallOrigin] = {}
        # This maps each task's path to its recorded names that no call has taken in this attempt.
        self._unclaimed: dict[bytes, deque[Name]] = {}
        # This maps (task path, number of the call within that task) to the recorded name.
        self._by_call: dict[tuple[bytes, int], Name] = {}
        # This counts the calls that each task has made in this attempt.
        self._calls: dict[bytes, int] = {}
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
            # A retry loop may run each try in a new task, as ``wait_for`` can. So a task that was created after the
            # failure, and passes the same arguments, also counts as the next try.
            is_next_task = task_number > retry.tasks and origin.arguments == retry.origin.arguments
            if origin.task == retry.origin.task or is_next_task:
                self._retries.remove(retry)
                return retry.name
        # Fall back to the task's first unused name. A retried job skips its failed tries, so the task's calls may be
        # numbered differently than in the history. Do not fall back if this call is unrecorded and the name belongs to
        # a later call. This call was then interrupted, and must run again instead of getting the later call's result.
        if own and (recorded is not None or self._recorded[own[0]].ordinal < origin.ordinal):
            return self._claim_if_certain(own[0], origin)
        return None if self._unclaimed else self.take_new()

    def _claim_if_certain(self, name: Name, origin: CallOrigin) -> Name | None:
        """Give a recorded name to the call ``origin``, or return None if the name may belong to another task's call."""
        is_certain = self._recorded[name].arguments == origin.arguments or not (origin.task or self.is_shared)
        if self._is_volatile and not (is_certain or self.is_stable):
            # The arguments seem to vary by attempt, so accept the name unless they belong to another recorded call.
            # Returning None would leave the match to the driver, which may wait for seconds first.
            is_certain = all(each.arguments != origin.arguments for each in self._recorded.values())
        return self.claim(name, origin) if is_certain else None

    def take_new(self) -> Name:
        while True:
            self._occurrence += 1
            name = name_of(self.digest, self._occurrence)
            if name not in self._recorded:
                return name

    def take_next(self) -> Name:
        """Take the name with the lowest occurrence number that is still free, whichever task recorded it."""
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
        """Reserve the name of a failed or abandoned step for its next try.

        Concurrent tasks do not get the name, because they could then receive the abandoned try's result.
        """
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
    """Pick the call in ``origins`` that best matches a recorded call. Returns None unless one task fits best.

    A call from the same task is best, then one from the same position in the task tree, and then any other.
    """
    same_task = [origin for origin in origins if origin.task == recorded.task]
    same_position = [origin for origin in origins if origin.task[-POSITION_BYTES:] == recorded.task[-POSITION_BYTES:]]
    best = same_task or same_position or origins
    return best[0] if len({origin.task for origin in best}) == 1 else None
