"""Derives names for a job's operations, idempotency keys and child jobs. Stored jobs depend on these exact hashes."""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from zmesh.functions.encoding import is_json, read_untyped, write_in_order

# Each asyncio task of a job has an id (``ScopeTask.path``). The id ends with a suffix of this length, which depends
# only on the task's position in the task tree. Renaming a coroutine does not change the suffix.
POSITION_BYTES: Final = 4


def child_identity(function: str, arguments: bytes) -> bytes:
    """Return the bytes from which a child job's id is derived. They are the same in every attempt of the parent job."""
    return write_in_order(("spawn", function, arguments if is_json(arguments) else read_untyped(arguments)))


class Name(NamedTuple):
    """Identifies one try of an operation in the job's history."""

    # This hashes what identifies the operation, such as a step's function and arguments.
    digest: bytes
    text: str
    # This counts the earlier tries of the operation. Each of them failed or was abandoned, as after a timeout.
    tries: int
    occurrence: int = 0


def name_of(digest: bytes, occurrence: int) -> Name:
    return Name(digest, hashlib.blake2b(b"%s%d" % (digest, occurrence), digest_size=16).hexdigest(), 0, occurrence)


class CallOrigin(NamedTuple):
    """Identifies the task that called an operation. A replay uses this to tell identical calls apart."""

    # This is the ``ScopeTask.path`` of the calling task, an id that is the same in every attempt.
    task: bytes = b""
    # If the user gave the step an explicit id, this is a hash of the step's arguments. Otherwise it is empty.
    arguments: bytes = b""
    # This counts how often the same task has made this call before.
    ordinal: int = 0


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
        self._key = key.encode()[-64:]
        # Both dicts are keyed by ``digest_of(identity)``. ``_occurrences`` counts the names given out. ``_unused``
        # holds the names of failed steps, which their retries will reuse.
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
        """Release the name of a failed or abandoned step, so that the next identical step reuses the name.

        Suppose that a loop calls a step until it succeeds on the third try. If the whole job is retried later, the two
        errors are deleted from its history. Because all tries share one name, the loop's first try then finds the
        recorded result, and the step does not run again.
        """
        self._unused.setdefault(name.digest, deque()).append(name._replace(tries=name.tries + 1))


class _Retry(NamedTuple):
    """A name that is reserved for the next try of a failed or abandoned step."""

    name: Name
    origin: CallOrigin
    # This is the number of tasks that had been created when the step failed. It is used to recognize newer tasks.
    tasks: int


class Namesakes:
    """Assigns a distinct name to each of a job's identical calls, such as the same step called by several tasks.

    The tasks may run in a different order in each attempt, so numbering the calls in order would not work. Instead, the
    job's history stores each name with the ``CallOrigin`` of its call. On replay, the call with the same origin gets
    that name. If no call has that origin, ``best_match`` picks the most similar call.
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
        # This is true if more than one task calls the operation that ``digest`` identifies.
        self.is_shared = False
        # This becomes true when a replayed call has the same arguments as in the job's history. The arguments are then
        # assumed not to vary between attempts.
        self.is_stable = False
        # This is true if the last replayed call came from the same task as in the history, but with different
        # arguments. The arguments then probably contain something that varies by attempt, such as a timestamp.
        self._is_volatile = False
        self.digest = digest
        self._occurrence = 0
        self._first_task: bytes | None = None
        self._retries: list[_Retry] = []
        self._recorded: dict[Name, CallOrigin] = {}
        # These are the names of the calls in the job's history that have not been replayed yet, by task id.
        self._unclaimed: dict[bytes, deque[Name]] = {}
        # This indexes the names of the calls in the job's history, by (task id, call number within the task).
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
        """Return the name that identifies a call in the job's history.

        Returns None if it is not yet clear whether the call is new or repeats a call from an earlier attempt.
        """
        self._note_task(origin.task)
        own = self._unclaimed.get(origin.task, ())
        recorded = self._by_call.get((origin.task, origin.ordinal))
        if recorded is not None and recorded in own:
            return self._claim_if_certain(recorded, origin)
        for retry in self._retries:
            # Check whether this call retries a failed step. A retry usually comes from the same task. It can also come
            # from a new task, as with ``wait_for``, but must then have the same arguments.
            is_next_task = task_number > retry.tasks and origin.arguments == retry.origin.arguments
            if origin.task == retry.origin.task or is_next_task:
                self._retries.remove(retry)
                return retry.name
        # There is no exact match, so try this task's oldest recorded call that has not been replayed. It can be the
        # same call with another ``ordinal``, because a retried job does not repeat the calls that failed.
        #
        # Skip this if the history has a gap at ``origin.ordinal`` and only later calls remain. The gap means that this
        # call was interrupted, so it must run again.
        if own and (recorded is not None or self._recorded[own[0]].ordinal < origin.ordinal):
            return self._claim_if_certain(own[0], origin)
        return None if self._unclaimed else self.take_new()

    def _claim_if_certain(self, name: Name, origin: CallOrigin) -> Name | None:
        """Assign the recorded ``name`` to the call ``origin``. Returns None if the name may belong to another call."""
        is_certain = self._recorded[name].arguments == origin.arguments or not (origin.task or self.is_shared)
        if self._is_volatile and not (is_certain or self.is_stable):
            # The arguments seem to change with each attempt. Accept them unless they match another recorded call,
            # because returning None leaves the match to ``Driver``, which may first wait for several seconds.
            is_certain = all(each.arguments != origin.arguments for each in self._recorded.values())
        return self.claim(name, origin) if is_certain else None

    def take_new(self) -> Name:
        while True:
            self._occurrence += 1
            name = name_of(self.digest, self._occurrence)
            if name not in self._recorded:
                return name

    def take_next(self) -> Name:
        """Return the unused name with the next ``occurrence``, even if another task had it in an earlier attempt."""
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
        """Reserve the name of a failed or abandoned step for the step's next try.

        ``tasks`` is the number of tasks created so far. Of those tasks, only the step's caller can reuse the name. This
        keeps the others from receiving a result that was meant for that caller.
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
    """Return the call in ``origins`` that best matches a recorded call, or None if there is no clear winner.

    A call from the same task is best, then one from the same position in the task tree, and then any other.
    """
    same_task = [origin for origin in origins if origin.task == recorded.task]
    same_position = [origin for origin in origins if origin.task[-POSITION_BYTES:] == recorded.task[-POSITION_BYTES:]]
    best = same_task or same_position or origins
    return best[0] if len({origin.task for origin in best}) == 1 else None
