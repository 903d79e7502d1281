"""``Scope``: runs or replays the operations (steps, sleeps and so on) that one job or step starts.

A job resumes after a crash by *replay*: its function runs again from the top, and each operation that is in the job's
*history* returns its recorded outcome. Each ``await context.step(...)`` takes this path:

1. ``start`` gives the operation a name that is the same in every attempt.
2. ``_match_with_history`` looks that name up in the history.
3. ``_replay`` decodes the recorded outcome, and waits until the ``Driver`` delivers it in the recorded order.
4. If there is no such outcome, ``_perform`` runs the operation, and waits until the ``Driver`` has stored the outcome.
5. If the job's code stops waiting at any point, as after a timeout, ``_abandon`` records that.

``_run`` ties the last four together. If the history cannot be replayed safely, the job is *blocked*: it stops until its
code is rolled back, or an operator lets it continue.

An *attempt* is one run of the whole job, and a *try* is one run of a single operation.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import asynccontextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

from zmesh.base.process.tasks import is_cancelled
from zmesh.errors import MessageTooLarge
from zmesh.functions.jobs.diagnostics.timeline import preview_of
from zmesh.functions.jobs.replay.attempt import AttemptContext
from zmesh.functions.jobs.replay.driver import Driver
from zmesh.functions.jobs.replay.errors import record_error, restore_error
from zmesh.functions.jobs.replay.history import Action, Entry, EntryOutcome, OperationKind, describe
from zmesh.functions.jobs.replay.legacy import is_running_sleep
from zmesh.functions.jobs.replay.mutations.changes import ArgumentWatch, WatchedObjects
from zmesh.functions.jobs.replay.mutations.steps import StepChanges
from zmesh.functions.jobs.replay.names import Call, name_of
from zmesh.functions.jobs.replay.recorder import JobOperation, Recorder
from zmesh.functions.jobs.replay.timing.clock import ScopeClock
from zmesh.functions.jobs.replay.timing.tasks import JOB_TASK, OUTPUT_SOURCE, ScopeTask, TaskTree
from zmesh.functions.steps import Step
from zmesh.functions.thread_pool import as_failure
from zmesh.serialization.recording.canonical import MAPPED_ADDRESS, hex_addresses
from zmesh.serialization.recording.set_order import record_set_orders, restore_set_orders


class Unstorable(Exception):
    """Raised when an operation succeeds but its result cannot be recorded. ``__cause__`` is the original error."""


class Work(JobOperation):
    """An operation that can be executed, or restored from its recorded result.

    ``Scope`` relies on these inherited attributes:

    - ``call``: what the job's code has asked for, such as a step's function and arguments.
    - ``identity``: the call's name in the history, and its *origin*, which says which task has made the call.
    - ``opened``: the history entry, if any, that says that the operation has begun, and lets it resume.
    - ``entry``: the history entry with the operation's outcome, once that is known.
    - ``changes``: records how a step modifies its arguments, so that a replay can modify them in the same way.
    """

    # The next two attributes are set only if the operation is a step.
    step: Step | None = None
    arguments: Mapping[int | str, Any] = {}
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

    Within a ``with`` block on the scope, the current task and the tasks that it creates belong to the scope. A new
    scope takes its creator's place as a runnable part of the job, which keeps the concurrency slot.
    """

    def __init__(self, attempt: AttemptContext, parent: Scope | None = None, step: JobOperation | None = None) -> None:
        self.attempt = attempt
        # The journal writes history entries to the Raft store in batches.
        self._journal = attempt.journal
        # The lifecycle knows whether the attempt is over, and can block the job.
        self._lifecycle = attempt.lifecycle
        self._slot = attempt.slot
        self._parent = parent
        self._step = step
        self._is_set_up = False
        # Any of the job's threads may call ``take_key``, and so be the first to need the scope's history.
        self._lock: threading.RLock = threading.RLock() if parent is None else parent._lock
        # These objects were passed to steps, and are watched for modifications.
        self.objects: WatchedObjects = WatchedObjects(None if parent is None else parent.objects)
        # The scope of the job's function has an empty id.
        self.id = "" if step is None else step.scope_id
        self._clock = ScopeClock(self._lifecycle.loop)
        self._tasks = TaskTree(self._clock, self.id or attempt.claim.record.uid)
        self._main_task = ScopeTask(self._tasks)
        if self._journal.entries_of(self.id):
            self._set_up()

    def _set_up(self) -> None:
        """Create the objects for recording and replay. This is done lazily, because most steps never need them."""
        if self._is_set_up:
            return
        with self._lock:
            if not self._is_set_up:
                parent = None if self._parent is None else self._parent._recorder
                # The recorder creates history entries. Its ``calls`` decides which recorded call a new call repeats.
                self._recorder: Recorder = Recorder(self.attempt, parent, self._step, self._tasks)
                self._calls = self._recorder.calls
                self._driver = Driver(self.attempt, self._recorder, self._tasks)
                self._is_set_up = True

    def __enter__(self) -> None:
        self._main_task.task = asyncio.current_task()
        title = "" if self._step is None else self._step.title
        self._output_run = self.attempt.output.begin_run(self.id, title, self.is_replaying)
        self._tokens = SCOPE.set(self), JOB_TASK.set(self._main_task), OUTPUT_SOURCE.set(self._output_run)

    def __exit__(self, error_type: object, *_: object) -> None:
        self.attempt.output.end_run(self._output_run, has_failed=error_type is not None)
        try:
            for token in self._tokens:
                token.var.reset(token)  # type: ignore[arg-type]  # each token belongs to its own variable
        except ValueError:  # A task that is garbage collected runs this in another context.
            pass
        # Both refer to this scope, which should be freed without the garbage collector.
        del self._output_run, self._tokens

    def close(self) -> None:
        """Close the scope when its job or step function exits. Running operations continue until the job ends."""
        if self._clock.is_closed:
            return
        self._clock.is_closed = True
        self._main_task.end()
        if self._is_set_up:
            self._driver.close()
        else:
            self._slot.remove_runnable()

    # -- the life of an operation --------------------------------------------------------------------------------------

    def call_as_recorded(self, step: Step, describe: Callable[[Step], Call]) -> Call:
        """Return ``describe(step)``, with any IPv4-mapped address written as the Python of the history wrote it."""
        call = describe(step)
        # A scope that has a history is set up from the start.
        if not self._is_set_up or not (MAPPED_ADDRESS in call.identity or MAPPED_ADDRESS in call.encoded_arguments):
            return call
        with hex_addresses():
            in_hex = describe(step.uncached())
        return in_hex if self._calls.is_recorded(in_hex) else call

    def start(self, operation: Work) -> Coroutine[Any, Any, Any]:
        """Give the operation a name for the job's history, and return the coroutine that runs the operation.

        This method is synchronous, so that names do not depend on the order in which the coroutines are awaited.
        """
        self._set_up()
        task = self._current_task()
        task.operations += 1
        self._clock.has_operations = True
        operation.identity = self._calls.identify(operation.call, task)
        return self._run(operation)

    async def _run(self, operation: Work) -> Any:
        """Replay or execute an operation, and return its result or raise its error."""
        if self._lifecycle.is_over:
            raise asyncio.CancelledError
        self._driver.begin_await(operation)
        task = self._current_task()
        task.awaited_operations += 1
        try:
            if operation.arguments and operation.step is not None:
                operation.step.copy_changed_arguments()
            recorded = await self._match_with_history(operation)
            # Watch for changes to the arguments, including those of timed-out steps whose threads may still be running.
            if operation.arguments or self.objects.abandoned:
                operation.changes = self._watch_arguments(operation)
            operation.began = self._recorder.position()

            is_in_history = recorded is not None or operation.opened is not None
            needs_replay = is_in_history or self._driver.must_postpone(operation)
            # ``value`` becomes the operation's result or its exception.
            value: Any = await self._replay(operation, recorded) if needs_replay else None
            # The driver sets ``entry`` if it delivers a recorded outcome. In all other cases, the operation must run.
            was_replayed = operation.entry is not None
            if not was_replayed:
                value = await self._perform(operation)
            elif operation.changes is not None:
                operation.changes.restore(operation.entry)
        except asyncio.CancelledError as error:
            if not self._lifecycle.is_over:
                self._abandon(operation, error)
            raise
        finally:
            if operation.changes is not None:
                operation.changes.watch.close()
            task.awaited_operations -= 1
            self._driver.end_await(operation)

        entry = operation.entry
        if entry is None or entry.outcome is EntryOutcome.RESULT:
            return value
        # The operation has failed, so ``value`` is its exception.
        self._recorder.note_failure(operation, value, entry.ended, entry.outcome)
        try:
            raise value
        finally:
            # This avoids a reference cycle through the traceback.
            del value

    def _current_task(self) -> ScopeTask:
        task = JOB_TASK.get()
        return task if task is not None and task.tree is self._tasks else self._main_task

    def _watch_arguments(self, operation: Work) -> StepChanges:
        """Take snapshots of the arguments, so that a replay can repeat the changes that the step makes to them."""
        # Only a step with an id can have arguments that are not serializable, such as API clients.
        has_id = operation.step is not None and operation.step.id is not None
        watch = ArgumentWatch(
            self.objects, operation.scope_id, operation.label, operation.arguments, may_have_clients=has_id
        )
        return StepChanges(self.attempt, watch)

    # -- replaying an operation ----------------------------------------------------------------------------------------

    async def _match_with_history(self, operation: Work) -> Entry | None:
        """Set the operation's ``identity`` and ``opened`` from the history. Returns the outcome to replay, if any."""
        if not operation.identity.name.text:
            # The operation could match several recorded calls. Wait until ``Driver`` has chosen one, or none.
            # ``park`` suspends the operation until the driver resumes it.
            self._driver.postpone(operation)
            await self._driver.park(operation)
        operation.identity, entry = self._calls.complete_and_look_up(operation.identity)
        operation.opened = self._recorder.history.opened.get(operation.identity.try_id)

        if entry is not None and self._calls.has_origins and self._recorder.history.is_late(entry):
            self._reuse_late_result(operation, entry)
            return None

        # A replay tolerates arguments that differ only in what looks like a random id. So an earlier, similar call may
        # have received this call's outcome by mistake.
        if operation.call.strict_checksum_count > 0:
            misdelivered = self._calls.note_and_check_delivery(operation.identity, entry)
            if misdelivered is not None:
                await self._block_for_misdelivery(operation, misdelivered)
                raise asyncio.CancelledError

        # The formats 3 and 4 store a sleep's result as soon as it begins. Such a sleep must continue until its end.
        if entry is not None and is_running_sleep(entry, self.attempt.runtime.wall_ms()):
            operation.opened = entry
            return None
        return entry

    def _reuse_late_result(self, operation: Work, late: Entry) -> None:
        """Prepare the next try of a step whose earlier try finished after the job had stopped waiting for it.

        The new try is recorded like any new operation. But it returns the late result instead of running, if the
        arguments are the same and the earlier try did not modify them.
        """
        # The late result already counts toward the job's limit of steps.
        operation.is_counted = True
        has_same_arguments = late.origin.arguments == operation.identity.origin.arguments
        if has_same_arguments and not late.changes:
            operation.late_result = late.data

    async def _block_for_misdelivery(self, operation: Work, misdelivered: Entry) -> None:
        # The entry is now marked as needing an exact match. Store that first, so that the mistake is not repeated.
        self._journal.add(self._journal.prepare_write(misdelivered))
        await self._journal.flush_shielded()
        self._lifecycle.block(
            f"the replay gave the recorded outcome of the step {operation.label} to an earlier call with other "
            "arguments, which it took for a new random id or a changed prompt. The calls come in another order "
            "than before: record the model's replies, or unblock the job to give each call its own outcome"
        )

    async def _replay(self, operation: Work, entry: Entry | None) -> Any:
        """Decode the result or exception that ``entry`` records, and return it when the driver delivers it.

        If the operation must run instead, ``operation.entry`` is None afterwards.
        """
        if entry is None:
            # The operation was interrupted, or is new while the replay lasts. Wait until it may run.
            await self._driver.replay(operation, None)
            return None

        value = None
        to_deliver: Entry | None = entry
        try:
            if entry.outcome is EntryOutcome.RESULT:
                value = restore_set_orders(await operation.restore(entry.data), entry.set_orders)
            elif entry.outcome is not EntryOutcome.ABANDONED:
                function = None if operation.step is None else operation.step.call.func
                data = self.attempt.credentials.unseal(entry.data)
                value = restore_error(data, function, partial(self._block_for_unrecorded_value, operation))
        except TypeError as error:
            self.attempt.block_unless_unblocked(
                f"the current code cannot read what was recorded for {describe(operation.kind, operation.label)}: "
                f"{error}. Roll the code back, or unblock the job, which then repeats it"
            )
            # An operator has unblocked the job, so discard the unreadable outcome, and run the operation again.
            self._driver.consume(entry)
            to_deliver = None
        await self._driver.replay(operation, to_deliver)
        return value

    def _block_for_unrecorded_value(self, operation: Work, missing: str) -> None:
        """Block the job, because its code used an unrecorded part of the exception that ``operation`` raised.

        ``missing`` describes the part of the exception that was not recorded. This method is thread-safe.
        """
        # ``may_diverge`` means that an operator has already unblocked the job.
        if self.attempt.may_diverge or self._lifecycle.is_over:
            return
        reason = (
            f"the replay needs {missing}, which could not be recorded for {describe(operation.kind, operation.label)}. "
            "Catch that error inside its step, or unblock the job to run the failed step again"
        )
        self._lifecycle.call_on_loop(self._lifecycle.block, reason)

    # -- running or abandoning an operation ----------------------------------------------------------------------------

    async def _perform(self, operation: Work) -> Any:
        """Run an operation, and wait until its outcome is stored. Returns its result or its error."""
        changes = operation.changes
        if changes is not None:
            changes.prepare_run(operation.opened)
        operation.has_started = True
        operation.began_ms = self.attempt.runtime.wall_ms()
        if operation.opened is not None:
            operation.began_ms = operation.opened.step.began_ms
            # If ``Job.steps`` lists the resumed operation, it already counts toward the job's limit of steps.
            operation.is_counted = operation.opened.is_listed

        self._driver.running += 1
        try:
            # While draining, the job's own scope starts nothing new, but running steps continue.
            if self._slot.is_draining and self._step is None:
                async with self._slot.waiting():
                    # This attempt is ending, so block until it is stopped. The next attempt runs the operation.
                    await asyncio.Event().wait()
            await self._slot.wait_until_held()
            self._recorder.note_open_if_raced(operation)
            if self._journal.must_flush:
                await self._journal.flush_shielded()
            if changes is not None:
                changes.watch.has_started = True
            outcome, data, value = await self._outcome_of(operation)
        finally:
            self._driver.running -= 1
        if self._lifecycle.is_over:
            raise asyncio.CancelledError

        # Hand the outcome to the driver, which records it and then resumes this operation.
        if changes is not None:
            changes.finish(len(data))
        operation.entry = self._recorder.create_entry(operation, outcome, data)
        self._driver.finished.append((operation, operation.entry))
        await self._driver.park(operation)

        # A concurrent step may have changed a shared argument while the entry was being stored.
        updated = None if changes is None else changes.update(operation.entry)
        if updated is not None:
            self._journal.add_barrier(self._recorder.prepare_write(updated))
        return value

    async def _outcome_of(self, operation: Work) -> tuple[EntryOutcome, bytes, Any]:
        """Run an operation, and return ``(outcome, encoded_value, value)``. The value is a result or an exception.

        Raises ``MessageTooLarge`` if the job's history is too full to record even an error.
        """
        self._journal.check_room(0, is_new_step=False)
        try:
            self._recorder.count_toward_limit(operation)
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
            if operation.has_preview:
                operation.preview = self.attempt.credentials.mask(preview_of(value, len(data)))
            self.attempt.output.make_final(operation.scope_id)
            return EntryOutcome.RESULT, data, value
        self._recorder.discard(operation)
        return outcome, self.attempt.credentials.seal(record_error(failure)), failure

    def _abandon(self, operation: Work, error: BaseException) -> None:
        """Record that the job's code has stopped waiting for an operation, for example because of a timeout."""
        entry = operation.entry
        changes = operation.changes
        position = self._recorder.position()
        had_recorded_outcome = self._driver.forget(operation)
        if had_recorded_outcome:
            # If the original run abandoned the operation too, the replay has now reproduced that entry.
            if entry is not None and entry.outcome is EntryOutcome.ABANDONED:
                self._driver.consume(entry)
                position = entry.ended
                if changes is not None:
                    changes.restore(entry)
        elif operation.has_started:
            self._recorder.note_abandoned(operation, position)
        # A synchronous step cannot be interrupted, so its thread may still change the arguments.
        if changes is not None and operation.step is not None and operation.step.is_sync:
            changes.watch.keep_watching()
        self._recorder.note_failure(operation, error, position, EntryOutcome.ABANDONED)

    @asynccontextmanager
    async def waiting(self) -> AsyncIterator[None]:
        """Release the job's concurrency slot during a wait, such as a retry delay. This adds no history entry."""
        self._set_up()
        owner = object()
        self._driver.begin_await(owner)
        try:
            async with self._slot.waiting():
                yield
        finally:
            self._driver.end_await(owner)
        if self._journal.must_flush:
            await self._journal.flush_shielded()

    # -- ids and keys that are the same in every attempt ---------------------------------------------------------------

    def next_child_id(self, id_seed: bytes) -> str:
        """Return a new id for a child job, which a replay can reproduce.

        The id is a hash of this scope's key, ``id_seed``, and the number of earlier calls with the same ``id_seed``.
        The id is not recorded, so a replay must make those calls in the same order.
        """
        self._set_up()
        self._lifecycle.call_on_loop(self._recorder.store_step_name_soon)
        with self._lock:
            return self._calls.names.take(id_seed).text

    def order_free_child_id(self, id_seed: bytes, operation: Work) -> str | None:
        """Return a reproducible id for a child that several tasks spawn alike, or None if only one task does.

        Those tasks may spawn in another order on replay. Unlike ``next_child_id``, this does not depend on that order.
        """
        if not self._calls.is_shared(operation.identity):
            return None
        return name_of(self._calls.names.digest_of(id_seed), operation.identity.name.occurrence).text

    def take_key(self, name: str) -> str:
        """Return the next idempotency key for ``name``. This method is thread-safe.

        If several tasks are running, the key is recorded, so that a replay gives each task the same key again.
        """
        self._set_up()
        # Taking a key is itself an operation, whose name in the history serves as the key.
        request = JobOperation()
        request.kind = OperationKind.KEY
        request.title = request.label = repr(name)
        request.call = Call(b"key " + name.encode(errors="replace"))
        # With a single task, the order of calls is deterministic, so the key needs no history entry.
        # Histories that began before format 6 lack origins (``has_origins``), and always rely on that order.
        request.is_alone = len(self._tasks.running) == 1 or not self._calls.has_origins
        with self._lock:
            request.identity = self._calls.identify_key(request.call, self._current_task(), is_alone=request.is_alone)
        self._lifecycle.call_on_loop(self._driver.replay_key, request)
        return request.identity.name.text

    # -- the scope's history -------------------------------------------------------------------------------------------

    def note_open(self, operation: Work, data: bytes) -> None:
        """Queue a write of an unfinished operation's progress (``data``), so that the next attempt can resume it.

        The operation's changes to its arguments are recorded too.
        """
        if operation.changes is not None:
            operation.changes.record()
        self._recorder.note_open(operation, data)

    def record_retry_point(self, error: BaseException) -> bool:
        """Record that the job or step has raised ``error``, and return whether a retry is safe.

        A retry is unsafe if it would repeat a successful step whose result could not be stored.
        """
        if not self._is_set_up:
            return True
        return self._recorder.record_retry_point(error)

    def unreplayed(self) -> list[Entry]:
        """Return the history entries that the scope's code has not reached yet."""
        return self._driver.unreplayed() if self._is_set_up else self._journal.legacy.unreplayed()

    def is_replaying(self) -> bool:
        """Whether the history has an operation that the replay has not reached yet. Any thread may call this."""
        if not self._is_set_up:
            return False
        history = self._recorder.history
        return bool(history.required) or any(event.action is Action.DELIVER for event in history.events.copy())

    def notice_cancel(self) -> None:
        """Wake the driver, which passes the job's cancellation to the code once the replay has ended."""
        self._set_up()
        self._driver.wake()
