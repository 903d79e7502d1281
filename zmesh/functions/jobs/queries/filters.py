"""``JobFilter``: which jobs to list, retry or cancel.

Attached clients import this module, so it must stay free of asyncio and of the Raft store.
"""

from __future__ import annotations

from collections.abc import Collection
from datetime import datetime
from typing import NamedTuple

from zmesh.base.model import in_utc
from zmesh.errors import UsageError
from zmesh.functions.decorator import check_durable_name
from zmesh.functions.jobs.status import JobState


class JobFilter(NamedTuple):
    """Selects jobs. A job must match all fields that are set. ``Jobs.list`` documents each field."""

    function: str | None = None
    state: JobState | None = None
    owner: str | None = None
    since: datetime | None = None
    until: datetime | None = None
    id_prefix: str = ""

    def checked(self) -> JobFilter:
        """Return a validated copy, with a real ``JobState`` and with times in UTC. Raises ``UsageError``."""
        if self.state is not None and self.state not in tuple(JobState):
            raise UsageError(f"the job state must be one of {', '.join(JobState)}, not {self.state!r:.60}")
        owner = "" if self.owner is None else self.owner
        if not all(isinstance(text, str) for text in (owner, self.id_prefix)):
            raise UsageError("owner and id_prefix must be strings")
        since = None if self.since is None else in_utc("since", self.since)
        until = None if self.until is None else in_utc("until", self.until)
        if since is not None and until is not None and since > until:
            raise UsageError(f"since ({since}) is later than until ({until}), so no job can match: swap them")
        return self._replace(
            function=None if self.function is None else check_durable_name(self.function),
            state=None if self.state is None else JobState(self.state),
            since=since,
            until=until,
        )

    def includes_time(self, time_ms: int) -> bool:
        """Whether a job that was spawned at ``time_ms`` matches ``since`` and ``until``."""
        if self.since is not None and time_ms / 1000 < self.since.timestamp():
            return False
        return self.until is None or time_ms / 1000 < self.until.timestamp()


def unknown_function_warning(function: str, known: Collection[str]) -> str:
    """Return a warning if a bulk retry or cancellation names an unknown function, and otherwise "".

    It is no error, because a script may clean up before the first worker has started.
    """
    from zmesh.base.config import nearest  # Only warnings need it.

    if function in known:
        return ""
    advice = nearest(function, known) if known else ": check its name"
    return f"unknown function {function!r}: this mesh has never had a job or a job worker for it{advice}"
