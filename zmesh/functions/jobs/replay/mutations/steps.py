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
    """Records one operation's changes to its arguments, and restores them in a replay.

    If the changes cannot be restored, the job is blocked.
    """

    def __init__(self, attempt: AttemptContext, watch: ArgumentWatch) -> None:
        self.watch = watch
        # These are the encoded changes, for ``Entry.changes``. They are empty if nothing has changed.
        self.data = b""
        self._attempt = attempt

    def _room(self, outcome_bytes: int) -> int:
        """Return how many bytes the changes may have. Half of ``MAX_DATA_BYTES`` is reserved for results."""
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
        if entry is None or not entry.changes:
            return
        try:
            self.watch.restore(entry.changes)
        except Unrestorable as error:
            self._attempt.block_unless_unblocked(
                f"the replay cannot restore the changes that the step {self.watch.label} has made to its arguments: "
                f"{error}. Return the new value from the step instead, or unblock the job to continue without them"
            )
        # Keep concurrent steps from recording the same argument changes again. Skip this if the step failed: a retry
        # may delete its history entry, and the changes would then be recorded nowhere.
        if entry.outcome is EntryOutcome.RESULT:
            self.watch.advance()

    def prepare_run(self, opened: Entry | None) -> None:
        """Restore the changes of an interrupted try, which ``opened`` records, before the step runs."""
        if self.watch.is_entangled:
            self._attempt.block_unless_unblocked(
                f"the step {self.watch.label} has to run again, but it shares an argument with a concurrent step, and "
                "may already have changed it. Give each step its own object, or unblock the job to run the step anyway"
            )
        self.restore(opened)
