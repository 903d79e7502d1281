"""``Scope``: runs or replays the operations (steps, sleeps and so on) that one job or step starts."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from zmesh.base.process.tasks import is_cancelled
from zmesh.base.process.tracebacks import release_locals
from zmesh.errors import MessageTooLarge
from zmesh.functions.jobs.diagnostics.timeline import preview_of
from zmesh.functions.jobs.replay.attempt import AttemptContext
from zmesh.functions.jobs.replay.driver import Driver
from zmesh.functions.jobs.replay.errors import record_error, restore_error
from zmesh.functions.jobs.replay.history import (
    LISTED,
    MAX_LABEL_CHARS,
    REPEATABLE,
    Action,
    Entry,
    EntryOutcome,
    OperationKind,
    Position,
    describe,
    step_key,
)
from zmesh.functions.jobs.replay.journal import MAX_DATA_BYTES
from zmesh.functions.jobs.replay.mutations.changes import ArgumentWatch, Unrestorable, WatchedObjects
from zmesh.functions.jobs.replay.names import CallOrigin, Name, Names, Namesakes, name_of
from zmesh.functions.jobs.replay.recorder import JobOperation, Recorder
from zmesh.functions.jobs.replay.timing.clock import ScopeClock
from zmesh.functions.jobs.replay.timing.tasks import JOB_TASK, ScopeTask, TaskTree
from zmesh.functions.steps import Step
from zmesh.functions.thread_pool import as_failure
from zmesh.functions.values.recording.set_order import record_set_orders, restore_set_orders
from zmesh.messaging.protocol.frames import encodable
from zmesh.state.protocol.chunks import MAX_VALUE_BYTES


class Unstorable(Exception):
    """Raised when an operation succeeds but its result cannot be recorded. ``__cause__`` is the original error."""


class Work(JobOperation):
    """An operation that can be executed, or restored from its recorded result."""

    # The next four attributes are set only if the operation is a step.
    function: Callable[..., Any] | None = None
    step: Step | None = None
    arguments: dict[int | str, Any] | None = None
    watch: ArgumentWatch | None = None
    # This is the result of an earlier try that finished too late, for example after a timeout. If it is set, the
    # operation returns it instead of running again.
    late_result: bytes | None = None

    async def perform(self, scope: Scope) -> tuple[bytes, Any]:
        """Execute the operation. Returns the encoded result for the history, and the value for the job's code."""
        raise NotImplementedError

    async def restore(self, data: bytes) -> Any:
        """Decode a recorded result for the job's code. Raises ``TypeError`` if the current code cannot read it."""
        raise NotImplementedError


SCOPE: Final[ContextVar[Scope | None]] = ContextVar("zmesh_job_scope", default=None)


class Scope:
    """Runs or replays the operations of one job function or one step. The creator must call ``close``.

    The scope gives each operation a name, and looks up that name in the recorded history. If no outcome is recorded,
    the operation runs. A ``Driver`` decides when operations start, and in which order they return.

    Each step has its own scope, because a replay skips a finished step together with all of its nested operations.
    """

    def __init__(self, attempt: AttemptContext, parent: Scope | None = None, step: JobOperation | None = None) -> None:
        self.attempt = attempt
        self._journal = attempt.journal
        self._lifecycle = attempt.lifecycle
        self._slot = attempt.slot
        self._parent = parent
        self._step = step
        self._is_closed = False
        self._is_set_up = False
        self.objects: WatchedObjects = WatchedObjects(None if parent is None else parent.objects)
        self.id = "" if step is None else step.scope_id
        self._tasks = TaskTree(ScopeClock(self._lifecycle.loop), self.id or attempt.claim.record.uid)
        self._main = ScopeTask(self._tasks)
        self._slot.hold()
        if self._journal.entries_of(self.id):
            self._set_up()

    def _set_up(self) -> None:
        """Create the objects for recording and replay. This is done lazily, because most steps never need them."""
        if self._is_set_up:
            return
        self._is_set_up = True
        parent = self._parent
        step = self._step
        self._recorder: Recorder = Recorder(
            self.attempt, None if parent is None else parent._recorder, step, self._tasks.clock
        )
        self._recorder.is_closed = self._is_closed
        self._history = self._recorder.history
        if parent is None or step is None:
            self._names = Names(self.attempt.claim.record.uid)
        else:
            # Do not change the format of this string. The step's idempotency keys and child job ids are derived from
            # it, and they must stay the same when zmesh is upgraded while a job is running.
            tries = (step.legacy_name or step.name).tries
            key = self._journal.prefix + step_key(parent.id, step.alias)
            self._names = Names(f"{key} {tries}" if tries else key)
        self._driver = Driver(self.attempt, self._recorder, self._tasks)
        self._namesakes: dict[bytes, Namesakes] = {}
        self._has_origins = self._history.has_origins and not self._journal.legacy.has_any

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Within this context, the current task and the tasks that it creates belong to this scope."""
        scope_token = SCOPE.set(self)
        task_token = JOB_TASK.set(self._main)
        self._main.task = asyncio.current_task()
        title = "" if self._step is None else encodable(self._step.title[:MAX_LABEL_CHARS])
        try:
            with self.attempt.output.capturing(self.id, title, self.is_replaying):
                yield
        finally:
            # If the task is garbage collected, this code runs in a different ``contextvars`` context. ``reset`` then
            # raises ``ValueError``.
            with suppress(ValueError):
                JOB_TASK.reset(task_token)
                SCOPE.reset(scope_token)

    def close(self) -> None:
        """Close the scope when its job or step function exits. Running operations continue until the job ends."""
        if self._is_closed:
            return
        self._is_closed = True
        self._tasks.clock.is_closed = True
        self._main.end()
        if self._is_set_up:
            self._recorder.is_closed = True
            self._driver.close()
        if not (self._is_set_up and self._driver.open):
            self._slot.release()

    def next_key(self, identity: bytes) -> str:
        """Return a new id that a replay can reproduce, such as the id of a child job.

        The id is a hash of this scope's key, ``identity``, and the number of earlier calls with the same ``identity``.
        The id is not recorded, so a replay must make those calls in the same order.
        """
        self._set_up()
        self._on_loop(self._announce)
        return self._names.take(identity).text

    def key_for(self, identity: bytes, operation: Work) -> str:
        """Return a reproducible id for ``operation``. Unlike ``next_key``, this does not depend on the call order."""
        return name_of(self._names.digest_of(identity), operation.name.occurrence).text

    def take_key(self, name: str) -> str:
        """Return the next idempotency key for ``name``. This method is thread-safe.

        If several tasks are running, the key is recorded, so that a replay gives each task the same key again.
        """
        self._set_up()
        identity = b"key " + name.encode(errors="replace")
        if not self._has_origins:
            return self.next_key(identity)
        task = self._current_task()
        key = JobOperation()
        key.kind = OperationKind.KEY
        key.title = key.label = repr(name)
        key.origin = CallOrigin(task.path)
        key.namesakes = namesakes = self._namesakes_of(self._names.digest_of(identity))
        key.is_alone = len(self._tasks.running) == 1
        # With a single task, the order of calls is deterministic, so the key needs no history entry.
        if key.is_alone:
            key.name = namesakes.take_next()
        else:
            # Give this task the key that it had in an earlier attempt, if any. Otherwise, choose an unused key. Unless
            # all tasks are idle, choose a brand-new key, because another task may still need its old key.
            taken = namesakes.take(key.origin, task.number)
            key.name = taken or (namesakes.take_next() if self._tasks.is_idle else namesakes.take_new())
        self._on_loop(partial(self._note_key, key))
        return key.name.text

    def _note_key(self, key: JobOperation) -> None:
        self._announce()
        known = self._history.find_open(key.of_try)
        if known is not None:
            self._driver.note_begin(known)
            self._driver.consume(known)
            self._driver.wake()
        elif not (key.is_alone or self._lifecycle.is_over):
            key.began = self._recorder.position()
            self._recorder.note_open(key, b"")
            self._journal.add_barrier()

    def _announce(self) -> None:
        # If this scope belongs to a step, store the step's name in the job's history now. Idempotency keys are derived
        # from that name, so later attempts must reuse it even if the job's code has changed.
        if self._recorder.announce():
            self._journal.flush_soon(0.0)

    def _on_loop(self, call: Callable[[], object]) -> None:
        if asyncio._get_running_loop() is self._lifecycle.loop:
            call()
        else:
            self._lifecycle.loop.call_soon_threadsafe(call)

    def _current_task(self) -> ScopeTask:
        task = JOB_TASK.get()
        return task if task is not None and task.tree is self._tasks else self._main

    def _namesakes_of(self, digest: bytes) -> Namesakes:
        if digest not in self._namesakes:
            self._namesakes[digest] = Namesakes(digest, self._history.origins.pop(digest, ()))
        return self._namesakes[digest]

    def note_open(self, operation: Work, data: bytes) -> None:
        """Queue a write of an unfinished operation's progress (``data``), so that the next attempt can resume it.

        The operation's changes to its arguments are recorded too.
        """
        self._record_changes(operation)
        self._recorder.note_open(operation, data)

    def rewind(self, error: BaseException) -> bool:
        """Record that the job or step has raised ``error``, and return whether a retry is safe.

        A retry is unsafe if it would repeat a successful step whose result could not be stored.
        """
        return not self._is_set_up or self._recorder.rewind(error)

    def unreplayed(self) -> list[Entry]:
        return self._driver.unreplayed() if self._is_set_up else self._journal.legacy.unreplayed()

    def is_replaying(self) -> bool:
        """Whether the history has an operation that the replay has not reached yet. Any thread may call this."""
        if not self._is_set_up:
            return False
        history = self._history
        return bool(history.required) or any(event.action is Action.DELIVER for event in history.events.copy())

    def notice_cancel(self) -> None:
        self._set_up()
        self._driver.wake()

    # -- the life of an operation --------------------------------------------------------------------------------------

    def start(self, operation: Work) -> Coroutine[Any, Any, Any]:
        """Give the operation a name for the job's history, and return the coroutine that runs the operation.

        This method is synchronous, so that names do not depend on the order in which the coroutines are awaited.
        """
        self._set_up()
        digest = self._names.digest_of(b"5 " + operation.identity)
        if operation.spelling is not None:
            operation.spelling_digest = self._names.digest_of(operation.spelling)
            digest = self._history.digest_for(operation.spelling_digest, digest)
        task = self._current_task()
        task.operations += 1
        self._tasks.clock.has_operations = True
        if self._has_origins:
            arguments = operation.fingerprint and self._names.digest_of(operation.fingerprint)
            operation.namesakes = self._namesakes_of(digest)
            operation.origin = operation.namesakes.next_origin(task.path, arguments)
            operation.name = operation.namesakes.take(operation.origin, task.number) or Name(digest, "", 0)
        else:
            operation.name = self._names.take_digest(digest)
        if operation.legacy_identity is not None:
            operation.legacy_name = self._names.take(operation.legacy_identity)
        if operation.step is not None:
            operation.step.remember_arguments(self.objects.is_in_use)
        return self._run(operation)

    async def _run(self, operation: Work) -> Any:
        if self._lifecycle.is_over:
            raise asyncio.CancelledError
        self._slot.hold()
        self._begin(operation)
        task = self._current_task()
        task.awaited_operations += 1
        try:
            if operation.step is not None:
                operation.step.fix_arguments()
            await self._await_name(operation)
            self._watch_arguments(operation)
            is_replayed, value = await self._replay(operation)
            if is_replayed:
                self._restore_changes(operation, operation.entry)
            else:
                self._check_repeatable(operation)
                self._restore_changes(operation, operation.opened)
                value = await self._perform(operation)
                self._update_changes(operation)
        except asyncio.CancelledError as error:
            if not self._lifecycle.is_over:
                self._abandon(operation, error)
            raise
        finally:
            if operation.watch is not None:
                operation.watch.close()
            task.awaited_operations -= 1
            self._end(operation)
            self._slot.release()
        entry = operation.entry
        if entry is None or entry.outcome is EntryOutcome.RESULT:
            return value
        self._note_failure(operation, value, entry.ended, entry.outcome)
        try:
            raise value
        finally:
            # This avoids a reference cycle through the traceback.
            del value

    async def _await_name(self, operation: Work) -> None:
        """If the operation could match several calls in the job's history, wait until ``Driver`` has chosen one."""
        if operation.namesakes is not None and not operation.name.text:
            self._driver.hold(operation)
            await self._driver.park(operation)
            if not operation.name.text:
                operation.name = operation.namesakes.take_new()

    @asynccontextmanager
    async def waiting(self) -> AsyncIterator[None]:
        """Release the job's concurrency slot during a wait, such as a retry delay. This adds no history entry."""
        self._set_up()
        owner = object()
        self._slot.hold()
        self._begin(owner)
        try:
            async with self._slot.waiting():
                yield
        finally:
            self._end(owner)
            self._slot.release()
        if self._journal.is_behind:
            await self._journal.flush_shielded()

    def _begin(self, owner: object) -> None:
        others = self._driver.open
        if not (others or self._is_closed):
            self._slot.release()
        if others and isinstance(owner, JobOperation):
            owner.is_alone = False
        # If exactly one operation was already running, it is no longer alone.
        if len(others) == 1 and isinstance(first := next(iter(others)), JobOperation):
            first.is_alone = False
        self._driver.open[owner] = None
        self._lifecycle.track(owner)

    def _end(self, owner: object) -> None:
        del self._driver.open[owner]
        self._lifecycle.untrack(owner)
        if not (self._driver.open or self._is_closed):
            self._slot.hold()

    async def _replay(self, operation: Work) -> tuple[bool, Any]:
        """Replay the operation from the job's history, and return ``(True, outcome)``.

        If there is no outcome to replay, wait until the operation is allowed to run, and return ``(False, None)``.
        """
        operation.began = self._recorder.position()
        entry = self._find(operation)
        value = None
        if entry is not None and entry.outcome is not EntryOutcome.ABANDONED:
            entry, value = await self._restore(operation, entry)
        known = entry or operation.opened
        if known is not None:
            self._driver.note_begin(known)
        if entry is not None:
            self._driver.match(operation, entry)
        else:
            if operation.opened is not None:
                self._driver.consume(operation.opened)
            if not self._driver.must_hold(operation):
                return False, None
            self._driver.hold(operation)
        await self._driver.park(operation)
        if operation.entry is None:
            return False, None
        return True, value

    def _find(self, operation: Work) -> Entry | None:
        """Return the history entry that has the operation's outcome, or None.

        This also sets ``operation.alias`` and ``operation.opened``.
        """
        name = operation.name.text
        if operation.is_shared and operation.legacy_name and operation.legacy_name.tries != operation.name.tries:
            # ``legacy_name`` finds the operation in histories written by older zmesh versions. Here, it would wrongly
            # treat this call as a retry of another task's failed call, so do not use it.
            operation.legacy_name = None
        entry = self._history.find(operation.of_try)
        operation.opened = self._history.find_open(operation.of_try)
        if entry is not None and self._has_origins and self._history.is_late(entry):
            self._inherit(operation, entry)
            return None
        known = entry or operation.opened
        if known is not None or operation.legacy_name is None:
            operation.alias = name if known is None else known.alias
            return entry
        alias = self._history.alias_of(name) or operation.legacy_name.text
        key = step_key(self.id, alias)
        entry = self._journal.legacy.find(key)
        is_taken = entry is None and (self._journal.prefix + key) in self._journal.keys
        is_taken = is_taken or (operation.is_shared and self._history.alias_owners.get(alias, name) != name)
        operation.alias = name if is_taken else alias
        if (
            entry is not None
            and entry.step.kind == OperationKind.SLEEP
            and entry.step.ended_ms > self.attempt.runtime.wall_ms()
        ):
            operation.opened = entry
            return None
        return entry

    def _inherit(self, operation: Work, late: Entry) -> None:
        """Reuse the result of an earlier try of the operation, if that try had the same arguments.

        ``late`` is the history entry of that try. The try finished too late, for example after a timeout.
        """
        operation.alias = late.alias
        operation.is_counted = True
        if late.origin.arguments == operation.origin.arguments and not late.changes:
            operation.late_result = late.data

    async def _restore(self, operation: Work, entry: Entry) -> tuple[Entry | None, Any]:
        try:
            if entry.outcome is EntryOutcome.RESULT:
                return entry, restore_set_orders(await operation.restore(entry.data), entry.set_orders)
            return entry, restore_error(entry.data, operation.function, partial(self._block_for, operation))
        except TypeError as error:
            if not self.attempt.may_diverge:
                self._lifecycle.block(
                    f"the current code cannot read what was recorded for {describe(operation.kind, operation.label)}: "
                    f"{error}. Roll the code back, or unblock the job, which then repeats it"
                )
                raise asyncio.CancelledError from None
        self._driver.consume(entry)
        return None, None

    def _block_for(self, operation: Work, missing: str) -> None:
        """Block the job, because its code used an unrecorded part of the exception that ``operation`` raised.

        ``missing`` describes the part of the exception that was not recorded. This method is thread-safe.
        """
        if self.attempt.may_diverge or self._lifecycle.is_over:
            return
        reason = encodable(
            f"the replay needs {missing}, which could not be recorded for {describe(operation.kind, operation.label)}. "
            "Catch that error inside its step, or unblock the job to run the failed step again"
        )
        self._on_loop(partial(self._lifecycle.block, reason))

    async def _perform(self, operation: Work) -> Any:
        """Run an operation, and wait until its outcome is stored. Returns its result or its error."""
        operation.has_started = True
        operation.began_ms = self.attempt.runtime.wall_ms()
        if operation.opened is not None:
            operation.began_ms = operation.opened.step.began_ms
            operation.is_counted = operation.opened.is_listed
        self._driver.running += 1
        try:
            if self._slot.is_draining and not self.id:
                async with self._slot.waiting():
                    # This attempt is ending, so block until it is stopped. The next attempt runs the operation.
                    await asyncio.Event().wait()
            await self._slot.acquire()
            self._note_start(operation)
            if self._journal.is_behind:
                await self._journal.flush_shielded()
            if operation.watch is not None:
                operation.watch.start()
            outcome, data, value = await self._outcome_of(operation)
        finally:
            self._driver.running -= 1
        if self._lifecycle.is_over:
            raise asyncio.CancelledError
        if operation.watch is not None:
            operation.changes = operation.watch.finish(self._room_for_changes(len(data)))
        operation.entry = self._recorder.entry(operation, outcome, data)
        self._driver.finished.append(operation)
        await self._driver.park(operation)
        return value

    def _note_start(self, operation: Work) -> None:
        """Record the start of an operation if timing may have decided that it runs.

        For example, a job may run a step only because a timeout expired. A replay must take the same branch, because
        the step may already have had side effects.
        """
        is_raced = self._recorder.note_wakeups() or operation.is_shared
        if is_raced and operation.opened is None and operation.kind not in REPEATABLE:
            self._recorder.note_open(operation, b"")
            self._journal.add_barrier()

    async def _outcome_of(self, operation: Work) -> tuple[EntryOutcome, bytes, Any]:
        """Run an operation, and return ``(outcome, encoded_value, value)``. The value is a result or an exception.

        Raises ``MessageTooLarge`` if the job's history is too full to record even an error.
        """
        self._journal.check_room(0, is_new_step=False)
        try:
            self._count(operation)
            if operation.late_result is None:
                data, value = await operation.perform(self)
            else:
                data = operation.late_result
                value = await operation.restore(data)
            operation.set_orders = record_set_orders(value)
            try:
                self._journal.check_room(len(data), is_new_step=False)
            except MessageTooLarge as error:
                raise Unstorable from error
        except Unstorable as unstorable:
            outcome = EntryOutcome.UNSTORABLE
            failure = unstorable.__cause__ or unstorable
        except Exception as error:  # noqa: BLE001  # it is recorded, and then raised
            outcome = EntryOutcome.ERROR
            failure = error
        except asyncio.CancelledError as error:
            if self._lifecycle.is_over or is_cancelled():
                raise
            # This error comes from a cancelled task that the operation awaited. Treat it as an ordinary failure.
            outcome = EntryOutcome.ERROR
            failure = as_failure(error)
            failure.__cause__ = error
        else:
            if operation.kind in (OperationKind.STEP, OperationKind.INPUT):
                operation.preview = preview_of(value, len(data))
            self.attempt.output.forget(operation.scope_id)
            return EntryOutcome.RESULT, data, value
        self.attempt.output.supersede_step(operation.scope_id)
        self._uncount(operation)
        return outcome, self.attempt.credentials.mask(record_error(failure)), failure

    def _count(self, operation: Work) -> None:
        """Count the operation toward ``MAX_STEPS`` before it runs. Raises ``MessageTooLarge`` at the limit."""
        if operation.kind in LISTED and not operation.is_counted:
            self._journal.check_room(0, is_new_step=True)
            self._journal.count_step()
            operation.is_counted = True

    def _uncount(self, operation: Work) -> None:
        if operation.is_counted and not (operation.opened and operation.opened.is_listed):
            self._journal.count_step(-1)
            operation.is_counted = False

    def _abandon(self, operation: Work, error: BaseException) -> None:
        """Record that the job's code has stopped waiting for an operation, for example because of a timeout."""
        entry = operation.entry
        position = self._recorder.position()
        if self._driver.forget(operation):
            if entry is not None and entry.outcome is EntryOutcome.ABANDONED:
                self._driver.consume(entry)
                self._restore_changes(operation, entry)
                position = entry.ended
        elif operation.has_started:
            if entry is not None and entry.outcome is EntryOutcome.RESULT:
                self._history.add_late(entry)
            else:
                self._uncount(operation)
                self.attempt.output.supersede_step(operation.scope_id)
            self._record_changes(operation)
            self._recorder.note_abandoned(operation, position)
        if operation.watch is not None and operation.step is not None and operation.step.is_plain:
            operation.watch.keep_watching()
        self._note_failure(operation, error, position, EntryOutcome.ABANDONED)

    def _note_failure(self, operation: Work, error: BaseException, position: Position, outcome: EntryOutcome) -> None:
        release_locals(error)
        self._recorder.note_failure(error, position, outcome)
        if operation.kind is OperationKind.STEP:
            if operation.namesakes is None:
                self._names.give_back(operation.name)
            elif operation.name.text:
                operation.namesakes.give_back(operation.name, operation.origin, self._tasks.created)
            if operation.legacy_name is not None:
                self._names.give_back(operation.legacy_name)

    # -- changes to a step's arguments ---------------------------------------------------------------------------------

    def _watch_arguments(self, operation: Work) -> None:
        step = operation.step
        if operation.arguments or self.objects.abandoned:
            operation.watch = ArgumentWatch(
                self.objects,
                operation.scope_id,
                operation.label,
                operation.arguments or {},
                may_have_clients=step is not None and step.id is not None,
            )

    def _room_for_changes(self, outcome_bytes: int) -> int:
        """Return how many bytes are available to record the changes that a step has made to its arguments.

        Half of ``MAX_DATA_BYTES`` is reserved for the results of steps.
        """
        return min(MAX_VALUE_BYTES - outcome_bytes, MAX_DATA_BYTES // 2 - self._journal.data_bytes)

    def _record_changes(self, operation: Work, outcome_bytes: int = 0) -> None:
        if operation.watch is not None:
            operation.changes = operation.watch.record(self._room_for_changes(outcome_bytes))

    def _update_changes(self, operation: Work) -> None:
        """Update the argument changes in a finished step's history entry.

        A concurrent step may have modified a shared argument while the entry was being written.
        """
        entry = operation.entry
        if operation.watch is None or entry is None:
            return
        self._record_changes(operation, len(entry.data))
        if operation.changes != entry.changes:
            self._journal.add_barrier(self._recorder.put(replace(entry, changes=operation.changes)))
        if operation.changes and entry.outcome is EntryOutcome.RESULT:
            operation.watch.advance()

    def _restore_changes(self, operation: Work, entry: Entry | None) -> None:
        if operation.watch is None or entry is None or not entry.changes:
            return
        try:
            operation.watch.restore(entry.changes)
        except Unrestorable as error:
            self._block_unless_unblocked(
                f"the replay cannot restore the changes that the step {operation.label} has made to its arguments: "
                f"{error}. Return the new value from the step instead, or unblock the job to continue without them"
            )
        # Keep concurrent steps from recording the same argument changes again. Skip this if the step failed: a retry
        # may delete its history entry, and the changes would then be recorded nowhere.
        if entry.outcome is EntryOutcome.RESULT:
            operation.watch.advance()

    def _check_repeatable(self, operation: Work) -> None:
        if operation.watch is not None and operation.watch.is_entangled:
            self._block_unless_unblocked(
                f"the step {operation.label} has to run again, but it shares an argument with a concurrent step, and "
                "may already have changed it. Give each step its own object, or unblock the job to run the step anyway"
            )

    def _block_unless_unblocked(self, reason: str) -> None:
        if not self.attempt.may_diverge:
            self._lifecycle.block(encodable(reason))
            raise asyncio.CancelledError from None
