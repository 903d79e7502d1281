"""Reads histories of the storage formats 3 to 6, and names the keys under which results are stored in all formats.

A job's history has a *storage format*. Formats 3 and 4 record only successful results, each under the call's *legacy
name*. Format 5 adds failures and the order of outcomes, and format 6 also records which task made each call. A new
result is stored under an *alias*, which is the legacy name whenever possible. So one lookup serves all formats. The
seeds of nested steps, their idempotency keys and the ids of questions derive from the alias, so it must never change.

Both a call's *name* (``Entry.name``, empty before format 5) and its legacy name identify it across attempts. Its *key*
in the store is its alias with a prefix. A *title* (``Entry.step.name``) is the readable name that all calls of a step
share. A *scope* identifies the step within which a call was made, and is "" for the job's own function.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Sequence
from typing import Final

import msgspec

from zmesh.functions.jobs.replay.history import NEVER, Entry, OperationKind, step_key
from zmesh.functions.jobs.replay.names import CallIdentity
from zmesh.state.strong.access_check import JOB_STEP

# In format 6, the stored defaults of a job's arguments may be the last item of this array, in place of its final None.
_DEFAULTS_PREFIX: Final = msgspec.msgpack.encode(
    [{}, msgspec.msgpack.encode({"this job needs zmesh 0.6 or later": None}), [], b"", None]
)[:-1]


def unwrap_defaults(stored: bytes) -> bytes:
    """Return the encoded defaults of a job's arguments, from either stored form. They are empty if the job has none."""
    if stored.startswith(_DEFAULTS_PREFIX):
        return msgspec.msgpack.decode(stored.removeprefix(_DEFAULTS_PREFIX), type=bytes)
    return stored


def is_running_sleep(entry: Entry, wall_ms: int) -> bool:
    """Whether this is an unfinished sleep of format 3 or 4, which store a sleep's result as soon as it begins."""
    return not entry.name and entry.step.kind == OperationKind.SLEEP and entry.step.ended_ms > wall_ms


class LegacyResults:
    """Holds the step results of the formats 3 and 4, until they are replayed.

    These formats record only successes. So a missing result does not prove that the job's code has changed: the step
    may simply have failed. The replay reports changed code only if the same function has an unused result, which
    suggests that the step's arguments have changed.
    """

    def __init__(self) -> None:
        # This is true once an entry has been added, even after all entries have been replayed.
        self.has_any = False
        self._by_key: dict[str, Entry] = {}
        # This maps a step's title to the number of its results that await replay. Nested steps are not counted.
        self._titles: dict[str, int] = defaultdict(int)

    def add(self, key: str, entry: Entry, revision: int) -> None:
        self.has_any = True
        alias = key.removeprefix(JOB_STEP)
        # A leading dot marks a nested step. The key does not name the enclosing step, so "." stands in for it.
        scope = "." if alias.startswith(".") else ""
        # Newer entries are ordered by the number of the round in which their outcome was stored. These formats
        # have no rounds, so use the end time instead. Subtracting the highest possible round makes the numbers
        # negative, so that they sort before all entries of storage format 5 or later.
        max_round, _ = NEVER
        position = entry.step.ended_ms - max_round, revision
        self._by_key[key] = msgspec.structs.replace(
            entry, alias=alias.removeprefix("."), scope=scope, label=entry.step.name, ended=position
        )
        if not scope and entry.step.kind == OperationKind.STEP:
            self._titles[entry.step.name] += 1

    def find(self, key: str) -> Entry | None:
        return self._by_key.get(key)

    def consume(self, entry: Entry) -> None:
        """Mark an entry as replayed."""
        removed = self._by_key.pop(entry.key, None)
        is_top_level_step = not entry.scope and entry.step.kind == OperationKind.STEP
        if removed is not None and is_top_level_step:
            self._titles[entry.step.name] -= 1

    def has_step(self, title: str) -> bool:
        return self._titles.get(title, 0) > 0

    def unreplayed(self) -> list[Entry]:
        """Return the top-level entries that have not been replayed yet, except for sleeps."""
        return [entry for entry in self._by_key.values() if not entry.scope and entry.step.kind != OperationKind.SLEEP]


class LegacyScope:
    """Finds the results of one job or step under the keys of the formats 3 and 4, and gives new results such keys."""

    def __init__(
        self, scope: str, entries: Sequence[Entry], results: LegacyResults, prefix: str, stored_keys: Container[str]
    ) -> None:
        """``stored_keys`` has the job's keys in the Raft store, each of which begins with ``prefix``."""
        # Only format 6 records a call's *origin*, the task that made it. Older entries have an ``occurrence`` of 0.
        # If the job or step began in an earlier format, identical calls are told apart by their order instead.
        self.has_origins = not results.has_any and all(entry.occurrence for entry in entries if entry.alias)
        self._scope = scope
        self._results = results
        self._prefix = prefix
        self._stored_keys = stored_keys
        self._alias_by_name = {entry.name: entry.alias for entry in entries}
        self._name_by_alias = {entry.alias: entry.name for entry in entries}

    def find(self, identity: CallIdentity, *, is_shared: bool) -> tuple[str, Entry | None]:
        """Return the alias for a call that has no entry of format 5 or later, and its older result, if there is one.

        ``is_shared`` says whether another task makes an identical call.
        """
        name = identity.name.text
        if identity.legacy_name is None:
            return name, None
        alias = self._alias_by_name.get(name) or identity.legacy_name.text
        key = step_key(self._scope, alias)
        entry = self._results.find(key)
        # If another call already uses the legacy name, store this call's result under its own name.
        is_key_taken = entry is None and self._prefix + key in self._stored_keys
        is_alias_taken = is_shared and self._name_by_alias.get(alias, name) != name
        if is_key_taken or is_alias_taken:
            return name, entry
        return alias, entry
