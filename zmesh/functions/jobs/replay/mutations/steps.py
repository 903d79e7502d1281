"""``StepChanges``: connects the watch on a step's arguments with the job's history.

A step may modify its arguments, for example by appending to a list. A replay skips the step, so it must reapply those
changes. An ``ArgumentWatch`` (``changes.py``) detects them, and they are stored in the step's history entry.
"""

from __future__ import annotations

from msgspec.structs import replace

from zmesh.functions.jobs.replay.attempt import AttemptContext
from zmesh.functions.jobs.replay.history import Entry, EntryOutcome
from zmesh.functions.jobs.replay.journal import MAX_DATA_BYTES
from zmesh.functions.jobs.replay.mutations.changes import ArgumentWatch, Unrestorable
from zmesh.state.protocol.chunks import MAX_VALUE_BYTES


class StepChanges:
    """Records one step's changes to its arguments, and restores them in a replay.

    For a step that runs, call ``prepare_run`` before it, ``finish`` when it has ended, and ``update`` once its entry is
    stored. For a step that the replay skips, call ``restore``.

    Concurrent steps may share an argument. ``watch.advance()`` updates their snapshots of it, so that they do not
    record this step's changes as their own. That is done only if this step has succeeded: a retry may delete the entry
    of a failed step, and the changes would then be recorded nowhere.

    If the changes cannot be restored, ``block_unless_unblocked`` *blocks* the job, which then waits for an operator,
    and raises ``CancelledError``. If an operator has already unblocked the job, that call does nothing.
    """

    def __init__(self, attempt: AttemptContext, watch: ArgumentWatch) -> None:
        self.watch = watch
        # These are the encoded changes, for ``Entry.changes``. They are empty if nothing has changed.
        self.data = b""
        self._attempt = attempt

    def _room(self, outcome_bytes: int) -> int:
        """Return how many bytes the changes may have.

        With the step's result, they must fit into one value of the store (``MAX_VALUE_BYTES``). They may also fill the
        job's history only up to half of its limit (``MAX_DATA_BYTES``), which leaves the rest for results.
        """
        return min(MAX_VALUE_BYTES - outcome_bytes, MAX_DATA_BYTES // 2 - self._attempt.journal.data_bytes)

    def record(self, outcome_bytes: int = 0) -> None:
        """Encode the changes so far into ``data``. ``outcome_bytes`` is the size of the result in the same entry."""
        self.data = self.watch.record(self._room(outcome_bytes))

    def finish(self, outcome_bytes: int) -> None:
        """Mark the step as finished, and encode its changes. Call ``update`` when the job receives the outcome."""
        self.data = self.watch.finish(self._room(outcome_bytes))

    def update(self, entry: Entry) -> Entry | None:
        """Return a new version of a finished step's entry, or None if the entry has all changes.

        A concurrent step may have modified a shared argument while the entry was being written.
        """
        self.record(len(entry.data))
        if self.data and entry.outcome is EntryOutcome.RESULT:
            self.watch.advance()
        return None if self.data == entry.changes else replace(entry, changes=self.data)

    def restore(self, entry: Entry | None) -> None:
        """Apply the changes that a history entry records to the step's arguments."""
        if entry is None or not entry.changes:
            return
        try:
            self.watch.restore(entry.changes)
        except Unrestorable as error:
            self._attempt.block_unless_unblocked(
                f"the replay cannot restore the changes that the step {self.watch.label} has made to its arguments: "
                f"{error}. Return the new value from the step instead, or unblock the job to continue without them"
            )
        if entry.outcome is EntryOutcome.RESULT:
            self.watch.advance()

    def prepare_run(self, opened: Entry | None) -> None:
        """Before the step runs, restore the changes that an interrupted run of it has made.

        ``opened`` is the history entry which records that the step has begun, if there is one.
        """
        # The watch is entangled if the replay has restored changes to an object that this step shares with another.
        # Some of them may have come from this step, so running it could apply them twice.
        if self.watch.is_entangled:
            self._attempt.block_unless_unblocked(
                f"the step {self.watch.label} has to run again, but it shares an argument with a concurrent step, and "
                "may already have changed it. Give each step its own object, or unblock the job to run the step anyway"
            )
        self.restore(opened)
