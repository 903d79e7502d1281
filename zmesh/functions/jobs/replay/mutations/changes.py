"""Records how a job's steps modify their arguments, and reapplies the changes in a replay.

A step receives the job's own objects, not copies. When a step begins, each object in its arguments gets a snapshot,
called a *baseline*. When the job receives the step's result, the differences from the baselines are stored in the job's
history. Concurrent steps share an object's baseline. The baseline is updated after each result, so that each change is
stored only once.

For example, a step appends a message to its argument ``chat.messages``. That list has the *path* ``(0, "messages")``:
the first argument, and then the attribute. The history gets one *patch*, with that path and an *edit* that says "keep
the old items, and add this one" (see ``edits.py``). A replay skips the step, and applies the patch instead.

Snapshots are shallow. An object's *contents* are its direct parts, which are compared by their *tokens*: a scalar by
value, and anything else by identity (see ``serialization/recording/contents.py``).

A snapshot cannot show who made a change. Other code may have modified the object while the step ran:

- If the job's own code made the change, that code makes it again in a replay, so nothing needs restoring.
- If a concurrent step may have made the change, running that step again could apply the change twice. zmesh blocks the
  job instead of running that step.
"""

from __future__ import annotations

import hashlib
import logging
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec

from zmesh.functions.jobs.replay.mutations.edits import EDIT_ERRORS, Baseline, EditReader, EditWriter, ObjectPath
from zmesh.messaging.protocol.frames import encodable
from zmesh.serialization.encoding import Mismatch
from zmesh.serialization.recording.canonical import canonical
from zmesh.serialization.recording.contents import (
    ABSENT,
    Contents,
    ObjectKind,
    contents_of,
    has_contents,
    is_data,
    is_same,
    kind_of,
    objects_in,
    set_contents,
    token_of,
)
from zmesh.serialization.wire import fields_of

logger = logging.getLogger("zmesh.jobs")
# When a synchronous step times out, its thread keeps running and may still modify the step's arguments. Checking for
# those changes slows every later operation, so a job or step checks at most this many *abandoned* steps.
MAX_ABANDONED: Final = 4
MAX_REASON_CHARS: Final = 150
# The following reasons complete the error message for changes that a replay cannot restore.
TOO_LARGE: Final = "they are too large for the job's history"
NOT_YET_RECORDED: Final = "the worker stopped before it had recorded them"
OTHER_ARGUMENTS: Final = "the arguments differ from those that it had"
CONFLICT: Final = "the job's own code has changed the same object while the step ran"
# A stored patch of the formats 7 to 14 may have this problem. It then says only that a large object has changed.
UNTRACKED: Final = "an argument is too large to track all changes to it"
_encode: Final = msgspec.msgpack.Encoder().encode

# An object that a traversal has yet to visit: its path, the object, and whether a replay may skip changes to it.
_Unvisited = tuple[ObjectPath, Any, bool]


class ObjectPatch(msgspec.Struct, array_like=True):
    """The recorded change to one object."""

    path: ObjectPath
    kind: str
    # These are the numbers of items or attributes in the object before and after the change.
    sizes: tuple[int, int]
    # If true, a replay only logs a warning when it cannot apply this patch. This suits internal state that the job is
    # unlikely to depend on, such as an API client's cache.
    is_optional: bool
    edit: bytes = b""
    # If the change could not be encoded, this is the error message, and ``edit`` is empty.
    problem: str = ""


class RecordedChanges(msgspec.Struct, array_like=True):
    """All changes of one step, as they are stored in its history entry."""

    digest: bytes  # This is a hash of all patches.
    patches: list[ObjectPatch]
    # This is true if another running step also had one of the changed objects in its arguments.
    may_include_other_steps: bool
    # If the patches could not be stored, this is the reason. For example, they may have been too large.
    problem: str = ""


class Unrestorable(Exception):
    """A replay cannot reapply the changes that a step made to its arguments."""


class WatchedObjects:
    """Holds snapshots of the mutable objects that were passed as arguments to steps.

    Each job has an instance. So does each step, for its nested steps. An object has one baseline here, however many
    steps watch it, and the baseline is removed when the last of their watches ends.
    """

    def __init__(self, parent: WatchedObjects | None) -> None:
        self.baselines: dict[int, Baseline] = {}  # The keys are the objects' ``id()``.
        # The job has stopped waiting for these steps, for example after a timeout. Each step's thread may still be
        # running, and modifying the step's arguments.
        self.abandoned: deque[ArgumentWatch] = deque()
        self.parent = parent

    def is_shared(self, value: object) -> bool:
        """Whether ``value`` was passed to concurrent steps, at this level of nesting or an outer one."""
        baseline = self.baselines.get(id(value))
        if baseline is not None and baseline.is_shared:
            return True
        return self.parent is not None and self.parent.is_shared(value)

    def is_in_use(self, value: object) -> bool:
        """Whether another step may be changing an object."""
        baseline = self.baselines.get(id(value))
        if baseline is not None and any(watch.has_started for watch in baseline.watches):
            return True
        # At an outer level, the step around this one has always started. So only a second step counts there.
        return self.parent is not None and self.parent.is_shared(value)


class ArgumentWatch:
    """Detects and records changes to the arguments of one step, and reapplies the changes in a replay.

    The constructor takes the baselines. After the step has run, ``finish`` and ``record`` encode the differences. A
    replay calls ``restore`` instead. Then ``advance`` updates the shared baselines, and ``close`` ends the watch.

    For example, the concurrent steps A and B get the same empty list. A appends 1 and finishes, so its entry says "add
    1". ``advance`` then moves the shared baseline to ``[1]``. B appends 2, and its entry says only "add 2". If B had
    appended before A finished, A's entry would have both items. A replay that restores A's entry can therefore not
    safely run B again: B is *entangled*.

    The first element of a path says how the object came to be watched:

        (0, "messages")           It is in an argument of this step.
        (STEP_ID, 0, "messages")  It is in an argument of an abandoned step, whose thread may still change it.
        (None, 3)                 It is the third object that concurrent steps have added to a shared argument.

    ``may_have_clients`` says that the arguments may contain objects that are not plain data, such as API clients.
    """

    def __init__(
        self,
        objects: WatchedObjects,
        step_id: str,
        label: str,
        arguments: Mapping[Any, Any],
        *,
        may_have_clients: bool,
    ) -> None:
        self.has_started = False  # The caller sets this when the step begins to run.
        self.is_entangled = False
        # This is true from ``finish`` until ``close``: the step has ended, but the job does not have its outcome yet.
        self.is_awaiting_delivery = False
        self._objects = objects
        # ``step_id`` identifies the step in recorded paths, whereas ``label`` is shown to the user.
        self._step_id = step_id
        self.label = label
        self._may_have_clients = may_have_clients
        # This has the baseline and the path of each watched object. In turn, ``Baseline.watches`` has the watches of
        # all steps that share that baseline.
        self._paths: dict[Baseline, ObjectPath] = {}
        # These objects were passed to earlier steps that the job no longer waits for. The threads of those steps may
        # still be modifying the objects.
        self._from_abandoned_steps: set[Baseline] = set()
        # ``_cached_contents`` caches each object and its current contents here, by ``id()``.
        self._current_contents: dict[int, tuple[Any, Contents]] = {}
        # This counts the objects that other steps have added to the arguments.
        self._added_object_count = 0

        is_optional = False
        roots: list[_Unvisited] = [((key,), value, is_optional) for key, value in arguments.items()]
        for path, baseline in self._register_baselines(roots):
            self._watch(baseline, path)
        for abandoned in objects.abandoned:
            self._watch_abandoned_step(abandoned)

    # -- taking snapshots ----------------------------------------------------------------------------------------------

    def _watch_abandoned_step(self, abandoned: ArgumentWatch) -> None:
        """Also watch the arguments of a timed-out step. Their paths begin with that step's id."""
        for baseline, path in abandoned._paths.items():
            if baseline not in self._paths and baseline not in abandoned._from_abandoned_steps:
                self._from_abandoned_steps.add(baseline)
                self._watch(baseline, (abandoned._step_id, *path))

    def _register_baselines(self, roots: list[_Unvisited]) -> list[tuple[ObjectPath, Baseline]]:
        """Return ``(path, baseline)`` for each object in ``roots``, and for the objects nested in those.

        An object that another step is watching keeps its registered baseline. Any other object gets a new one.
        """
        registered = self._objects.baselines
        found = {}
        pending = [*roots]
        # The list grows while it is traversed.
        for path, value, is_optional in pending:
            if id(value) in found:
                continue
            baseline = registered.get(id(value))
            if baseline is None:
                if not has_contents(value):
                    continue
                baseline = Baseline(value, self._cached_contents(value))
                baseline.is_optional = is_optional or (self._may_have_clients and not is_data(baseline.contents))
                registered[id(value)] = baseline
            found[id(value)] = path, baseline

            # Everything within an optional object or an undeclared attribute is optional too.
            parts = objects_in(baseline.contents)
            if parts:
                undeclared = _undeclared_attributes(value, baseline.contents)
                for key, part in parts:
                    part_path = (*path, _path_element(key))
                    pending.append((part_path, part, baseline.is_optional or key in undeclared))
        return list(found.values())

    def _watch(self, baseline: Baseline, path: ObjectPath) -> None:
        self._paths[baseline] = path
        baseline.is_shared = bool(baseline.watches)
        baseline.watches[self] = None

    def _cached_contents(self, value: Any) -> Contents:
        """Return a snapshot of an object's contents.

        The snapshot is cached until the next ``_scan_for_changes``. This keeps repeated reads consistent, even if
        another thread modifies the object.
        """
        if id(value) not in self._current_contents:
            self._current_contents[id(value)] = value, contents_of(value)
        _, contents = self._current_contents[id(value)]
        return contents

    def _scan_for_changes(self) -> list[Baseline]:
        """Read the watched objects afresh, and return the baselines of those that have changed."""
        self._current_contents = {}
        return [
            baseline
            for baseline in self._paths
            if not is_same(baseline.contents, self._cached_contents(baseline.value))
        ]

    def _objects_by_path(self) -> KnownObjects:
        return KnownObjects({path: baseline for baseline, path in self._paths.items()})

    # -- recording -----------------------------------------------------------------------------------------------------

    def finish(self, room_bytes: int) -> bytes:
        """Mark the step as finished, and return the encoded changes to its arguments (see ``record``).

        Another finished step may be about to record changes to the same object. To avoid storing those changes twice,
        this method then returns only a hash. The caller must get the changes from ``record`` later, when the job
        receives this step's result.
        """
        changed = self._scan_for_changes()
        is_other_step_recording = any(watch.is_awaiting_delivery for baseline in changed for watch in baseline.watches)
        self.is_awaiting_delivery = True
        return self._encode_changes(changed, room_bytes, defers_patches=is_other_step_recording)

    def record(self, room_bytes: int) -> bytes:
        """Return the encoded changes to the arguments, or empty bytes if nothing has changed."""
        return self._encode_changes(self._scan_for_changes(), room_bytes, defers_patches=False)

    def _encode_changes(self, changed: list[Baseline], room_bytes: int, *, defers_patches: bool) -> bytes:
        """Encode the changes, or only their hash if the patches are deferred or exceed ``room_bytes``."""
        if not changed:
            return b""
        patches = self._build_patches(changed)
        may_include_other_steps = any(
            watch.has_started and watch is not self for baseline in changed for watch in baseline.watches
        )
        digest = _digest(patches)
        data = _encode(RecordedChanges(digest, patches, may_include_other_steps))
        if not defers_patches and len(data) <= room_bytes:
            return data

        if all(patch.is_optional for patch in patches):
            problem = ""  # A replay can do without these patches.
        elif defers_patches:
            problem = NOT_YET_RECORDED
        else:
            problem = TOO_LARGE
        return _encode(RecordedChanges(digest, [], may_include_other_steps, problem))

    def _build_patches(self, changed: list[Baseline]) -> list[ObjectPatch]:
        writer = EditWriter(self._objects_by_path(), self._cached_contents)
        patches = []
        for baseline in changed:
            value = baseline.value
            before = baseline.contents
            sizes = len(before), len(self._cached_contents(value))
            patch = ObjectPatch(self._paths[baseline], kind_of(value).name, sizes, self._is_optional(baseline))
            try:
                patch.edit = _encode(writer.edit(before, value))
            except EDIT_ERRORS as error:
                patch.problem = encodable(str(error)[:MAX_REASON_CHARS])
            patches.append(patch)
        return patches

    def _is_optional(self, baseline: Baseline) -> bool:
        """Whether a replay may skip a change to this object (see ``ObjectPatch.is_optional``)."""
        kind = kind_of(baseline.value)
        if baseline.is_optional or baseline in self._from_abandoned_steps or kind is ObjectKind.OTHER:
            return True
        if kind is not ObjectKind.INSTANCE:
            return False

        # A change to an instance is optional if it affects no declared field, or if the instance holds a client.
        before: Any = baseline.contents
        after: Any = self._cached_contents(baseline.value)
        fields = fields_of(baseline.value) or {}
        has_same_fields = is_same([*map(before.get, fields)], [*map(after.get, fields)])
        return has_same_fields or (self._may_have_clients and not is_data(after))

    # -- after recording or restoring ----------------------------------------------------------------------------------

    def advance(self) -> None:
        """Update the snapshots that concurrent steps also use, so that those steps do not record the same changes.

        Call this after ``record`` or ``restore``. It uses the contents that they have cached, so that a later change by
        another step's thread still shows as a difference.
        """
        self._rebuild_sets()
        for baseline in list(self._paths):
            has_no_other_watch = len(baseline.watches) == 1
            if has_no_other_watch:
                continue
            contents = self._cached_contents(baseline.value)
            if is_same(baseline.contents, contents):
                continue
            old = {id(part) for _, part in objects_in(baseline.contents)}
            baseline.contents = contents
            baseline.has_advanced = True
            new = [part for _, part in objects_in(contents) if id(part) not in old]
            if new:
                self._watch_added_objects(baseline, new)

    def _watch_added_objects(self, container: Baseline, objects: list[Any]) -> None:
        """Let all steps that share ``container`` watch the objects that this step has added to it.

        Those had no path when the steps began, so they get the path (None, serial number).
        """
        roots: list[_Unvisited] = [((), part, container.is_optional) for part in objects]
        for _, added in self._register_baselines(roots):
            for watch in container.watches:
                if added not in watch._paths:
                    watch._added_object_count += 1
                    watch._watch(added, (None, watch._added_object_count))

    def _rebuild_sets(self) -> None:
        """Rebuild each changed set, so that its iteration order is the same in the original run and in a replay."""
        for key, (value, contents) in self._current_contents.items():
            baseline = self._objects.baselines.get(key)
            if type(value) is not set or (baseline is not None and baseline.contents == contents):
                continue
            members = sorted(contents, key=hash)
            # A shared set is left alone, because another step's thread may be using it. So is a set whose size has
            # changed since it was read.
            if not self._objects.is_shared(value) and len(members) == len(value):
                _refill_set(value, members)

    # -- restoring -----------------------------------------------------------------------------------------------------

    def restore(self, data: bytes) -> None:
        """Apply recorded changes to the arguments. Raises ``Unrestorable``."""
        recorded = msgspec.msgpack.decode(data, type=RecordedChanges)
        # The step has not run in this replay, so all changes found now are by the job's own code. If they equal the
        # recorded ones, there is nothing to restore.
        patches_by_job = self._build_patches(self._scan_for_changes())
        if _digest(patches_by_job) == recorded.digest:
            return
        if recorded.problem:
            raise Unrestorable(recorded.problem)
        known = self._objects_by_path()
        reader = EditReader(known)
        # A stored patch may say only that a large object has changed, even if the job's own code changed it.
        # Skip such a patch if that code has brought the object to the same size again.
        repeated = {_path_and_new_size(patch) for patch in patches_by_job}
        for patch in recorded.patches:
            if patch.problem == UNTRACKED and _path_and_new_size(patch) in repeated:
                continue
            try:
                has_changed = self._apply(patch, known, reader)
                if has_changed and recorded.may_include_other_steps and not patch.is_optional:
                    self._entangle_other_steps(known[patch.path])
            except EDIT_ERRORS as error:
                if not patch.is_optional:
                    raise Unrestorable(str(error)) from None
                logger.warning("a replay omits a change to an argument of the step %s: %s", self.label, error)

        # ``advance`` needs the restored contents of all changed and newly added objects. Computing the patches once
        # more reads exactly those objects into the cache, so the result is not needed.
        self._build_patches(self._scan_for_changes())

    def _apply(self, patch: ObjectPatch, known: KnownObjects, reader: EditReader) -> bool:
        """Apply one recorded patch, and return whether that has changed the object. Raises ``EDIT_ERRORS``."""
        if patch.problem:
            raise ValueError(patch.problem)
        baseline = known[patch.path]
        value = baseline.value
        before = baseline.contents
        recorded_size, _ = patch.sizes
        has_other_size = isinstance(before, list) and len(before) != recorded_size
        if kind_of(value).name != patch.kind or has_other_size:
            raise ValueError(OTHER_ARGUMENTS)

        present = contents_of(value)
        recorded = reader.edited(before, msgspec.msgpack.decode(patch.edit))
        merged = _merge(kind_of(value), before, present, recorded)
        # ``is_same`` also compares the order, which does not matter in a set.
        if is_same(present, merged) or (kind_of(value) is ObjectKind.SET and present == merged):
            return False
        if self._objects.parent is not None and self._objects.parent.is_shared(value):
            raise ValueError("the step around it shares them with a concurrent step")
        set_contents(value, merged)
        return True

    def _entangle_other_steps(self, baseline: Baseline) -> None:
        """Keep the other steps that share a restored object from running again: it may have their changes already."""
        for watch in baseline.watches:
            if watch is not self and baseline not in watch._from_abandoned_steps:
                watch.is_entangled = True

    # -- ending the watch ----------------------------------------------------------------------------------------------

    def keep_watching(self) -> None:
        """Keep watching the arguments after the job has stopped waiting for this step.

        The step's thread may still modify the arguments. Such changes are recorded with the results of later steps.
        """
        abandoned = self._objects.abandoned
        has_own_objects = len(self._paths) > len(self._from_abandoned_steps)
        if has_own_objects:
            abandoned.append(self)
        if len(abandoned) > MAX_ABANDONED:
            abandoned.popleft()._unwatch_all()

    def close(self) -> None:
        self.is_awaiting_delivery = False
        if self not in self._objects.abandoned:
            self._unwatch_all()

    def _unwatch_all(self) -> None:
        for baseline in self._paths:
            del baseline.watches[self]
            if not baseline.watches:
                del self._objects.baselines[id(baseline.value)]
        self._paths.clear()
        self._current_contents.clear()


class KnownObjects(dict[ObjectPath, Baseline]):
    """The objects in a step's arguments, by path.

    An object that the arguments contain twice is listed under its shortest path. A stored history of the formats 7 to
    14 may use another path, which is looked up when it is needed.
    """

    def __missing__(self, path: ObjectPath) -> Baseline:
        # Once a concurrent step has changed the parent, an index in the path may lead to another object.
        parent_path = path[:-1]
        parent = self[parent_path] if parent_path else None
        if parent is not None and not parent.has_advanced:
            by_id = {id(baseline.value): baseline for baseline in self.values()}
            for key, part in objects_in(parent.contents):
                if id(part) in by_id:
                    self.setdefault((*parent_path, _path_element(key)), by_id[id(part)])
        if path not in self:
            raise ValueError(OTHER_ARGUMENTS)
        return self[path]


def _refill_set(value: set[Any], members: list[Any]) -> None:
    """Refill a set, so that the order of iteration and of ``pop`` depends only on ``members``."""
    # CPython remembers where the previous pop stopped, even after ``clear``. Adding and popping 0 resets that position.
    value.clear()
    value.add(0)
    value.pop()
    value.clear()
    value.update(members)


def _path_and_new_size(patch: ObjectPatch) -> tuple[Any, ...]:
    _, new_size = patch.sizes
    return *patch.path, new_size


def _merge(kind: ObjectKind, before: Contents, present: Contents, target: Contents) -> Contents:
    """Return the recorded contents ``target``, combined with the changes that the job's own code has made in a replay.

    For example, a list was ``[a]`` ``before`` the step, and the job has appended ``b``, so ``present`` is ``[a, b]``.
    If ``target`` is ``[a, copy of b, c]``, the result is ``[a, b, c]``.
    """
    # A buffer has a fixed position for each part, so there are no added items to find.
    if kind is ObjectKind.BUFFER or is_same(present, before):
        return target
    if isinstance(target, dict):
        return _with_values_set_by_job(before, present, target)
    return _with_items_added_by_job(before, present, target)


def _with_values_set_by_job(before: Any, present: Any, target: dict[Any, Any]) -> dict[Any, Any]:
    """Return the contents ``target`` of a dict or an instance, with the objects that the job's own code has assigned.

    ``before`` has the contents from when the step began, and ``present`` the current contents. ``target`` has the
    recorded contents, in which new values are only copies. Replace those copies with the equal objects from
    ``present``, because the job may still refer to those objects.
    """
    merged = target.copy()
    for key, part in present.items():
        old = token_of(before.get(key, ABSENT))
        recorded = target.get(key, ABSENT)
        if token_of(part) == old:
            continue
        if _comparison_key(part) == _comparison_key(recorded):
            merged[key] = part
            continue

        # The job has assigned another value than the recorded one. The recorded value may overwrite it only if the step
        # has assigned this key too, and the job's value is not a mutable object that the job may go on using.
        is_unchanged_in_history = token_of(recorded) == old
        if is_unchanged_in_history or has_contents(part):
            raise ValueError(CONFLICT)
    return merged


def _with_items_added_by_job(before: Any, present: Any, target: list[Any]) -> list[Any]:
    """Return the contents ``target`` of a sequence, with the items that the job's own code has added.

    The added items are in ``present``, but not in ``before``. ``target`` has copies of them, decoded from the job's
    history. Replace the copies with the originals, because the job may still refer to the originals.
    """
    old_tokens = set(map(token_of, before))
    places: dict[object, deque[int]] = {}
    for index, part in enumerate(target):
        if token_of(part) not in old_tokens:
            places.setdefault(_comparison_key(part), deque()).append(index)
    merged = target.copy()
    for part in present:
        if token_of(part) not in old_tokens:
            indexes = places.get(_comparison_key(part))
            if not indexes:
                raise ValueError(CONFLICT)
            merged[indexes.popleft()] = part
    return merged


def _comparison_key(value: object) -> object:
    """Return a key that is equal for a value and its decoded copy. An unserializable value equals only itself."""
    with suppress(Mismatch):
        return type(value), canonical(value)
    return id(value)


def _path_element(key: object) -> object:
    """Convert a dict key, an index or an attribute name to a serializable element of an ``ObjectPath``."""
    if type(key) is int and key.bit_length() < 64:
        return key
    if type(key) is str:
        return encodable(key)
    with suppress(Mismatch):
        return canonical(key)
    return encodable(repr(key))


def _undeclared_attributes(value: object, contents: Contents) -> set[str]:
    """Return the names of the instance attributes that the object's class does not declare as fields."""
    if kind_of(value) not in (ObjectKind.INSTANCE, ObjectKind.OTHER):
        return set()
    return set(contents).difference(fields_of(value) or (), ["__pydantic_extra__"])


def _digest(patches: list[ObjectPatch]) -> bytes:
    return hashlib.blake2b(_encode(patches), digest_size=16).digest()
