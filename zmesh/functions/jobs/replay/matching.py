"""Decides which recorded call a call repeats. A recorded outcome must go only to the call that produced it.

When a job is replayed, it makes its calls again, but possibly in another order or with slightly different arguments,
such as a new timestamp. Matching uses these terms:

- A call's *digest* is a hash of what identifies it, such as a step's function and arguments, or the step's id.
- *Namesakes* are calls with the same digest. Each gets a distinct *name*, under which its outcome is recorded.
- A recorded name is *unclaimed* until the replay has assigned it to a call.
- A call's *origin* says which task has made it, and how often that task had made the same call before.
- A call has *checksums* of its arguments. The leading ones may be *strict*: they must agree with the
  recorded ones. For example, the URL of an HTTP request is strict, whereas a prompt in its body may change.

For example, two tasks may each call a step with the id "fetch", with different URLs. The calls are namesakes. If the
tasks run in the other order after a crash, each must still get its own page.

Three hashes of such a call answer different questions:

    name.digest       Is it the same step?             Both calls have the digest of "fetch".
    origin.arguments  Are the arguments identical?     Any change to the URL changes this hash.
    checksums         Are the arguments nearly equal?  A new timestamp or random id does not change them.

Matching has two stages. ``CallHistory.identify`` names a call at once if the match is certain, as it usually is.
Otherwise, the call waits without a name, until the ``Driver`` lets ``CallHistory.match`` compare all waiting calls.
The ``Driver`` is the part of the replay that decides when the job's code receives each outcome.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from zmesh.functions.jobs.replay.history import Entry, ScopeHistory
from zmesh.functions.jobs.replay.legacy import LegacyScope
from zmesh.functions.jobs.replay.names import POSITION_BYTES, Call, CallIdentity, CallOrigin, Name, Names, name_of
from zmesh.functions.jobs.replay.timing.tasks import ScopeTask, TaskTree
from zmesh.functions.plain_values import agree

# ``note_and_check_delivery`` puts this marker before the checksums of an entry that went to the wrong call. From then
# on, the entry matches only a call with exactly the recorded arguments.
EXACT_ONLY_MARKER: Final = (1,)


class Likeness(enum.IntEnum):
    """How the arguments of a call compare with those of a recorded call. A higher value is a greater difference."""

    SAME = 0
    # They differ only in timestamps, random ids and temporary names.
    ALIKE = 1
    # They may differ in anything that a deploy is allowed to change.
    CHANGED = 2
    # This is another call, which must not get the recorded outcome.
    OTHER = 3


class _Recorded(NamedTuple):
    """What the history says about the caller and the arguments of one recorded call."""

    origin: CallOrigin
    checksums: tuple[int, ...]
    fallback_digest: bytes


class _Retry(NamedTuple):
    """A failed or abandoned step, whose name is reserved for its next try."""

    name: Name
    failed: CallIdentity
    # This is the number of tasks that had been created when the step failed. It is used to recognize newer tasks.
    tasks_created: int

    def is_reserved_for(self, identity: CallIdentity, task_number: int) -> bool:
        """Whether a call, made by the task with this number, is the next try of the failed step."""
        origin = identity.origin
        has_strict_arguments = identity.call.strict_checksum_count > 0 and origin.arguments != b""
        if has_strict_arguments and not agree(self.failed.checksums, identity.checksums):
            return False
        if origin.task == self.failed.origin.task:
            return True
        # A retry can also come from a new task, as with ``wait_for``, but must then have the same arguments.
        return task_number > self.tasks_created and origin.arguments == self.failed.origin.arguments


class CallHistory:
    """Gives each call of one job or step its identity, and finds the history entries of an identity."""

    def __init__(
        self, names: Names, entries: Sequence[Entry], history: ScopeHistory, legacy: LegacyScope, tasks: TaskTree
    ) -> None:
        self.names = names
        # This is false for a history that began before format 6. Its namesakes are told apart only by their order.
        self.has_origins = legacy.has_origins
        self._history = history
        self._legacy = legacy
        self._tasks = tasks
        # A *fallback digest* (``Entry.spelling``) is a hash of the arguments that the caller wrote, without defaults.
        # This maps it to the digests of the recorded calls that were written so.
        self._digests_by_fallback: dict[bytes, set[bytes]] = {}
        # These entries went to calls with other timestamps or ids. The keys are their digests and hashes of arguments.
        self._inexactly_matched: dict[tuple[bytes, bytes], Entry] = {}
        by_digest: dict[bytes, list[Entry]] = {}
        for entry in sorted(entries, key=lambda entry: (entry.occurrence, entry.tries)):
            if entry.spelling:
                self._digests_by_fallback.setdefault(entry.spelling, set()).add(entry.digest)
            if entry.occurrence and self.has_origins:
                by_digest.setdefault(entry.digest, []).append(entry)
        self._namesakes = {digest: Namesakes(digest, group, history) for digest, group in by_digest.items()}

    def _namesakes_of(self, digest: bytes) -> Namesakes:
        if digest not in self._namesakes:
            self._namesakes[digest] = Namesakes(digest, (), self._history)
        return self._namesakes[digest]

    def _digest_of(self, call: Call) -> bytes:
        # The prefix "5" is the storage format that introduced these digests. It keeps them apart from older ones.
        return self.names.digest_of(b"5 " + call.identity)

    def is_recorded(self, call: Call) -> bool:
        """Whether the history has this call, with the same arguments."""
        fallback = call.fallback_identity
        if fallback is not None and self.names.digest_of(fallback) in self._digests_by_fallback:
            return True
        namesakes = self._namesakes.get(self._digest_of(call))
        return namesakes is not None and namesakes.has_checksums(tuple(call.checksums.values()))

    # -- the first stage: naming a call when it is made ----------------------------------------------------------------

    def identify(self, call: Call, task: ScopeTask) -> CallIdentity:
        """Return the identity of a call. It has no name yet if it is unclear which recorded call it repeats."""
        digest = self._digest_of(call)
        fallback_digest = b"" if call.fallback_identity is None else self.names.digest_of(call.fallback_identity)
        # A deploy may have changed a default, and so the digest. The call is then recognized by how it is written.
        recorded_digests = self._digests_by_fallback.get(fallback_digest)
        if recorded_digests is not None and digest not in recorded_digests:
            digest = min(recorded_digests)

        namesakes = self._namesakes_of(digest)
        arguments = self.names.digest_of(call.encoded_arguments) if call.encoded_arguments else b""
        origin = namesakes.next_origin(task.path, arguments) if self.has_origins else CallOrigin()
        # The result is stored under the legacy name (see ``legacy.py``).
        legacy_name = None if call.legacy_identity is None else self.names.take(call.legacy_identity)
        no_name = Name(digest, text="", tries=0)
        identity = CallIdentity(call, no_name, origin, fallback_digest, legacy_name)
        name = namesakes.take_if_certain(identity, task.number)
        return replace(identity, name=name or no_name)

    def identify_key(self, call: Call, task: ScopeTask, *, is_alone: bool) -> CallIdentity:
        """Return the identity of a request for an idempotency key. Its name is the key.

        ``is_alone`` means that requests are told apart by their order alone: only one task is running, or the history
        has no origins.
        """
        namesakes = self._namesakes_of(self.names.digest_of(call.identity))
        identity = CallIdentity(call, Name(namesakes.digest, "", 0), CallOrigin(task.path))
        # A task gets the key that it had in an earlier attempt, if any. Otherwise it gets the next free key. That may
        # be a recorded key of another task only if no task is busy, because a busy task may still ask for its key.
        name = None if is_alone else namesakes.take_if_certain(identity, task.number)
        if name is None:
            may_reuse = is_alone or self._tasks.is_idle
            name = namesakes.take_unclaimed_or_new(identity) if may_reuse else namesakes.take_new()
        return replace(identity, name=name)

    def is_shared(self, identity: CallIdentity) -> bool:
        """Whether another task of the same job or step makes an identical call."""
        return self._namesakes[identity.name.digest].is_shared

    def may_repeat(self, identity: CallIdentity) -> bool:
        """Whether the call may repeat a recorded call that has not been replayed yet."""
        return self._namesakes[identity.name.digest].may_repeat(identity)

    def give_back(self, identity: CallIdentity) -> None:
        """Let the next try of a failed or abandoned step have the step's names. ``Names.give_back`` says why."""
        if identity.name.text:
            self._namesakes[identity.name.digest].give_back(identity, self._tasks.created)
        if identity.legacy_name is not None:
            self.names.give_back(identity.legacy_name)

    def complete_and_look_up(self, identity: CallIdentity) -> tuple[CallIdentity, Entry | None]:
        """Return a call's identity with the final names, and its outcome. A call without a name is a new one."""
        namesakes = self._namesakes[identity.name.digest]
        if not identity.name.text:
            identity = replace(identity, name=namesakes.take_new())
        if namesakes.is_shared and identity.legacy_name and identity.legacy_name.tries != identity.name.tries:
            # The legacy name would treat this call as a retry of another task's failed call.
            identity = replace(identity, legacy_name=None)
        try_id = identity.try_id
        entry = self._history.find(try_id)
        # ``opened`` has the operations that an earlier attempt has begun. They already have a storage name.
        known = entry or self._history.opened.get(try_id)
        if known is None:
            storage_name, entry = self._legacy.find(identity, is_shared=namesakes.is_shared)
        else:
            storage_name = known.alias
        return replace(identity, storage_name=storage_name), entry

    def note_and_check_delivery(self, identity: CallIdentity, entry: Entry | None) -> Entry | None:
        """Detect that the replay has given this call's recorded outcome to an earlier call by mistake.

        For example, the history has ``charge(A)``, where A is a UUID. The replay first calls ``charge(B)``, and gets
        that outcome, because the ids look random. The mistake shows when it then calls ``charge(A)`` too.

        Call this for each call with strict checksums. ``entry`` is the outcome that the call is about to get, and is
        remembered if it is not an exact match. Returns the misdelivered entry, marked as ``EXACT_ONLY_MARKER``, or else
        None.
        """
        arguments = identity.origin.arguments
        # A function without arguments has only one checksum. Its closure is hashed, and may hold a counter.
        has_no_arguments = len(identity.checksums) == 1
        is_exact_match = entry is not None and entry.origin.arguments == arguments
        if has_no_arguments or is_exact_match:
            return None

        if entry is not None:
            self._inexactly_matched[entry.digest, entry.origin.arguments] = entry
        misdelivered = self._inexactly_matched.get((identity.name.digest, arguments))
        if misdelivered is None:
            return None
        return replace(misdelivered, checksums=EXACT_ONLY_MARKER + misdelivered.checksums)

    # -- the second stage: calls that had no certain match -------------------------------------------------------------

    def match(self, unnamed: Sequence[CallIdentity], entry: Entry | None) -> tuple[CallIdentity, Name] | None:
        """Choose the call in ``unnamed`` that repeats ``entry``, and return it with its name, or return None.

        If ``entry`` is None, any unused history entry can match.
        """
        for digest in dict.fromkeys(identity.name.digest for identity in unnamed):
            if entry is not None and entry.digest != digest:
                continue
            waiting = [identity for identity in unnamed if identity.name.digest == digest]
            found = self._match_namesakes(self._namesakes[digest], waiting, entry)
            if found is not None:
                return found
        return None

    def _match_namesakes(
        self, namesakes: Namesakes, waiting: list[CallIdentity], entry: Entry | None
    ) -> tuple[CallIdentity, Name] | None:
        """Do the work of ``match`` for the waiting calls that have one digest."""
        unclaimed = namesakes.unclaimed()
        recorded_arguments = {origin.arguments for origin in unclaimed.values()}
        # A retried job may call a step with new arguments on purpose, and must then not get the old result. So other
        # arguments match only if they seem to vary between attempts, or if the replay is waiting for a recorded call:
        # ``entry``, or one of the ``required`` entries, which it may not skip.
        is_match_expected = entry is not None or bool(self._history.required)
        may_differ = is_match_expected or not namesakes.has_stable_arguments

        for name, recorded in unclaimed.items():
            if entry is not None and name.text != entry.name:
                continue
            calls: dict[Likeness, list[CallIdentity]] = {likeness: [] for likeness in Likeness}
            for identity in waiting:
                arguments = identity.origin.arguments
                has_new_arguments = arguments not in recorded_arguments
                if arguments == recorded.arguments or (may_differ and has_new_arguments):
                    calls[namesakes.compare(name, identity)].append(identity)
            best = _best_match(self._tasks, recorded.task, calls)
            if best is not None:
                return best, namesakes.claim(name, best)
        return None


class Namesakes:
    """Assigns a distinct name to each of a job's calls with one digest, such as the same step called by several tasks.

    The tasks may run in a different order in each attempt, so numbering the calls in order would not work. Instead, the
    job's history stores each name with the ``CallOrigin`` of its call. On replay, the call with the same origin gets
    that name. If no call has that origin, ``CallHistory.match`` picks the most similar call.

    A recorded name starts out unclaimed, and ``claim`` assigns it to a call. A call that repeats nothing gets its name
    from ``take_new``. If a step fails, ``give_back`` reserves its name for the step's next try.
    """

    def __init__(self, digest: bytes, entries: Iterable[Entry], history: ScopeHistory) -> None:
        self.digest = digest
        # This becomes true when a replayed call has the same arguments as in the job's history. The arguments are then
        # assumed not to vary between attempts.
        self.has_stable_arguments = False
        # If a task's call has matched that task's recorded one despite a new timestamp, the next call probably differs
        # in the same way. So a call may differ as much as the last one did, and still be matched in the first stage.
        self._tolerated_likeness = Likeness.SAME
        # ``take_new`` numbers the names. This is the last number that it has used.
        self._last_occurrence = 0
        self._retries: list[_Retry] = []
        # This counts the calls that each task has made in this attempt.
        self._call_counts: dict[bytes, int] = {}

        # The following fields index the history. ``_recorded`` has one item for each try of each recorded call.
        self._recorded: dict[Name, _Recorded] = {}
        # The key is (task id, ordinal). The ordinal says how often that task had made the same call before.
        self._name_by_origin: dict[tuple[bytes, int], Name] = {}
        # These two dicts serve as sets of the checksums and of the task ids in the history. A job keeps an instance of
        # this class for each step, and unlike sets, such dicts cost the garbage collector nothing.
        self._recorded_checksums: dict[tuple[int, ...], None] = {}
        self._recorded_tasks: dict[bytes, None] = {}

        for entry in entries:
            name = Name(digest, entry.name, entry.tries, entry.occurrence)
            self._name_by_origin.setdefault((entry.origin.task, entry.origin.ordinal), name)
            # Suppose that try 0 failed, and try 1 succeeded with other arguments. If the whole job is retried, try 0
            # gets the result of try 1. So compare calls with the arguments of the entry that supplies the outcome.
            outcome = history.find(entry.try_id) or entry
            origin = replace(entry.origin, arguments=outcome.origin.arguments)
            self._recorded[name] = _Recorded(origin, outcome.checksums, outcome.spelling)
            # A replay always begins with the first try, even if the history has only a later one.
            self._recorded.setdefault(replace(name, tries=0), self._recorded[name])
            self._recorded_tasks[entry.origin.task] = None

        # The call is *shared* if several tasks make it, counting both the history and this attempt.
        self._all_tasks = self._recorded_tasks.copy()
        self.is_shared = len(self._all_tasks) > 1

        # These are the names of the calls in the job's history that have not been replayed yet, by task id.
        self._unclaimed: dict[bytes, deque[Name]] = {}
        for name, recorded in self._recorded.items():
            self._recorded_checksums[recorded.checksums] = None
            if not name.tries:
                self._unclaimed.setdefault(recorded.origin.task, deque()).append(name)

    def has_checksums(self, checksums: tuple[int, ...]) -> bool:
        return any(agree(recorded, checksums) for recorded in self._recorded_checksums)

    def next_origin(self, task: bytes, arguments: bytes) -> CallOrigin:
        ordinal = self._call_counts.get(task, 0)
        self._call_counts[task] = ordinal + 1
        return CallOrigin(task, arguments, ordinal)

    # -- naming a call -------------------------------------------------------------------------------------------------

    def take_if_certain(self, identity: CallIdentity, task_number: int) -> Name | None:
        """Return the name that identifies a call in the job's history.

        Returns None if it is not yet clear whether the call is new or repeats a call from an earlier attempt.
        """
        origin = identity.origin
        self._all_tasks[origin.task] = None
        self.is_shared = len(self._all_tasks) > 1

        # In an ordinary replay, the history has a call with the same task and ordinal.
        unclaimed_of_task = self._unclaimed.get(origin.task, ())
        same_origin = self._name_by_origin.get((origin.task, origin.ordinal))
        if same_origin is not None and same_origin in unclaimed_of_task and self._may_match(same_origin, identity):
            return self._claim_if_certain(same_origin, identity)

        # The call may be the next try of a step that has failed in this attempt.
        for retry in self._retries:
            if retry.is_reserved_for(identity, task_number):
                self._retries.remove(retry)
                return retry.name

        # There is no exact match, so try this task's oldest recorded call that has not been replayed. It can be the
        # same call with another ``ordinal``, because a retried job does not repeat the calls that failed.
        #
        # But suppose that this is the task's call 1, and the history has only its calls 0 and 2. Then call 1 was
        # interrupted, and must run again instead of taking the outcome of call 2.
        for oldest in unclaimed_of_task:
            if self._may_match(oldest, identity):
                was_interrupted = same_origin is None and self._recorded[oldest].origin.ordinal >= origin.ordinal
                if was_interrupted:
                    break
                return self._claim_if_certain(oldest, identity)

        # The call is certainly new only if no recorded call is left that it could repeat.
        return None if self._unclaimed else self.take_new()

    def _claim_if_certain(self, name: Name, identity: CallIdentity) -> Name | None:
        """Assign the recorded ``name`` to a call. Returns None if the name may belong to another call."""
        origin = identity.origin
        likeness = self.compare(name, identity)
        # The main task has an empty id. If no other task makes this call, the name cannot belong to another.
        has_only_main_task = not origin.task and not self.is_shared
        if likeness is Likeness.SAME or has_only_main_task:
            return self.claim(name, identity)

        # The arguments differ. That is suspicious if other calls have had their recorded arguments, or if the previous
        # call differed less.
        differs_more_than_before = likeness > self._tolerated_likeness
        if self.has_stable_arguments or differs_more_than_before:
            return None

        # The arguments seem to change with each attempt. Accept them unless they match another recorded call, because
        # returning None leaves the match to ``Driver``, which may first wait for several seconds.
        has_new_arguments = all(call.origin.arguments != origin.arguments for call in self._recorded.values())
        return self.claim(name, identity) if has_new_arguments else None

    def take_new(self) -> Name:
        """Return the next name that the history lacks."""
        while True:
            self._last_occurrence += 1
            name = name_of(self.digest, self._last_occurrence)
            if name not in self._recorded:
                return name

    def take_unclaimed_or_new(self, identity: CallIdentity) -> Name:
        """Return the next name that no call of this attempt has, even if it was recorded for another task."""
        unclaimed = self.unclaimed()
        while True:
            self._last_occurrence += 1
            name = name_of(self.digest, self._last_occurrence)
            if name in unclaimed:
                return self.claim(name, identity)
            if name not in self._recorded:
                return name

    def claim(self, name: Name, identity: CallIdentity) -> Name:
        """Assign the recorded ``name`` to a call, and remember how much their arguments differ. Returns ``name``."""
        recorded = self._recorded[name].origin
        likeness = self.compare(name, identity)
        self.has_stable_arguments = self.has_stable_arguments or likeness is Likeness.SAME
        self._tolerated_likeness = likeness if recorded.task == identity.origin.task else Likeness.SAME
        self._unclaimed[recorded.task].remove(name)
        if not self._unclaimed[recorded.task]:
            del self._unclaimed[recorded.task]
        return name

    def give_back(self, failed: CallIdentity, tasks_created: int) -> None:
        """Reserve the name of a failed or abandoned step for the step's next try.

        ``tasks_created`` counts the tasks so far. Of those tasks, only the step's caller can reuse the name. This
        keeps the others from receiving a result that was meant for that caller.
        """
        next_try = replace(failed.name, tries=failed.name.tries + 1)
        recorded = self._recorded.get(next_try)
        if recorded is None:
            self._retries.append(_Retry(next_try, failed, tasks_created))
        else:
            self._unclaimed.setdefault(recorded.origin.task, deque()).appendleft(next_try)

    def may_repeat(self, identity: CallIdentity) -> bool:
        return any(self._may_match(name, identity) for of_task in self._unclaimed.values() for name in of_task)

    def unclaimed(self) -> dict[Name, CallOrigin]:
        unordered = (name for of_task in self._unclaimed.values() for name in of_task)
        names = sorted(unordered, key=lambda name: name.occurrence)
        return {name: self._recorded[name].origin for name in names}

    # -- comparing arguments -------------------------------------------------------------------------------------------

    def _may_match(self, name: Name, identity: CallIdentity) -> bool:
        return self.compare(name, identity) is not Likeness.OTHER

    def compare(self, name: Name, identity: CallIdentity) -> Likeness:
        """Compare a call with the recorded call ``name``. The first rule that applies decides."""
        recorded = self._recorded[name]
        has_same_arguments = recorded.origin.arguments == identity.origin.arguments
        # A stored entry may have no checksums to compare.
        if not recorded.checksums:
            return Likeness.SAME if has_same_arguments else Likeness.CHANGED

        is_exact_only = recorded.checksums[:1] == EXACT_ONLY_MARKER
        is_strict = identity.call.strict_checksum_count > 0 and not is_exact_only
        # Strict checksums can cover more than the arguments, such as the key of an actor, so they must agree too.
        if has_same_arguments and (not is_strict or agree(recorded.checksums, identity.checksums)):
            return Likeness.SAME
        # The fallback digest of a strict call ignores the names of temporary files (see ``Step.fallback_identity``).
        if is_strict and recorded.fallback_digest and recorded.fallback_digest == identity.fallback_digest:
            return Likeness.ALIKE
        # Checksums ignore timestamps and random ids.
        if agree(recorded.checksums, identity.checksums):
            return Likeness.ALIKE
        return Likeness.CHANGED if self._is_allowed_change(recorded, identity) else Likeness.OTHER

    def _is_allowed_change(self, recorded: _Recorded, identity: CallIdentity) -> bool:
        """Whether a call whose arguments really differ can still be the recorded one, changed by a deploy."""
        is_same_task = recorded.origin.task == identity.origin.task
        strict_count = identity.call.strict_checksum_count
        if strict_count == 0:
            # The step has an explicit id. If one task used it in the history, and one task uses it now, then it is the
            # same call, even if a deploy has moved it to another task.
            had_one_caller = len(self._recorded_tasks) == 1
            has_one_caller = len(self._call_counts) == 1
            return is_same_task or (had_one_caller and has_one_caller)
        if not is_same_task or not agree(recorded.checksums[:strict_count], identity.checksums[:strict_count]):
            return False
        # A prompt may have changed, but not into the prompt of another recorded call.
        return identity.checksums not in self._recorded_checksums


# -- choosing among the calls that wait for a name ---------------------------------------------------------------------


def _best_match(tasks: TaskTree, task: bytes, calls: dict[Likeness, list[CallIdentity]]) -> CallIdentity | None:
    """Choose which of the waiting calls repeats a recorded call of ``task``, or None if there is no clear winner.

    The most similar arguments win, even if another task has them, because tasks that share a queue may take
    different items in each attempt. Then the same task wins, and then the same position in the task tree.
    """
    candidates = _most_similar(tasks, task, calls)
    position = task[-POSITION_BYTES:]
    same_task = _made_by(task, candidates)
    same_position = [call for call in candidates if call.origin.task[-POSITION_BYTES:] == position]
    best = same_task or same_position or candidates
    is_unambiguous = len({call.origin.task for call in best}) == 1
    return best[0] if is_unambiguous else None


def _most_similar(tasks: TaskTree, task: bytes, calls: dict[Likeness, list[CallIdentity]]) -> list[CallIdentity]:
    """Of the calls that may repeat a recorded call of ``task``, return those with the most similar arguments."""
    # The owner is the task that made the recorded call. While it is busy, it may still repeat the call itself.
    owner = tasks.running.get(task)
    is_owner_waiting = any(_made_by(task, group) for group in calls.values())
    if owner is not None and not owner.is_idle and not is_owner_waiting:
        return []

    # Identical arguments match from any task.
    if calls[Likeness.SAME]:
        return calls[Likeness.SAME]

    # If the owner does not exist in this attempt, a deploy may have moved the call to any other task. The same is
    # assumed for a call of the main task, whose id is empty.
    has_owner = bool(task) and (owner is not None or task in tasks.ended)
    if not has_owner:
        return calls[Likeness.ALIKE] or calls[Likeness.CHANGED]

    # The owner exists. If it makes such a call too, the tasks may have swapped their items, so a nearly identical
    # call of any task matches. Arguments that have really changed match only from the owner itself.
    if is_owner_waiting and calls[Likeness.ALIKE]:
        return calls[Likeness.ALIKE]
    return _made_by(task, calls[Likeness.CHANGED])


def _made_by(task: bytes, calls: list[CallIdentity]) -> list[CallIdentity]:
    return [call for call in calls if call.origin.task == task]
