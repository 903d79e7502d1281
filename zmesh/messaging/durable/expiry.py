"""The TTLs of durable messages, which do not change when the clock is set.

An expiry time has two forms:

- ``expires_at`` is used while the node runs. It is a time on the *lease clock*, which cannot be set, and which
  continues while the machine sleeps.
- ``expires_ms`` is a wall-clock time. It is stored in the journal, for the node's next process.

When someone sets the wall clock, the stored times become wrong, so ``StoredExpiries`` rewrites them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable
from functools import partial
from math import inf
from typing import Final

from zmesh.base.limits import MAX_TTL_MS
from zmesh.base.process.loop import wait_for_callback
from zmesh.errors import JournalError
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.durable.tables import InboxTable, SpanTable
from zmesh.messaging.runtime import NodeRuntime

CORRECTED_AT_ONCE: Final = 256  # One transaction rewrites this many rows, so that other commits need not wait long.
# A wait for another node's messages or answers may use this share of a TTL. The rest is left for the delivery, which
# may be behind other messages.
WAIT_SHARE: Final = 0.1


def start_ttl(stored: StoredSpan, runtime: NodeRuntime) -> float:
    """Return ``expires_at`` of a span that has a TTL. The first call computes it from ``expires_ms``."""
    if stored.expires_at is None:
        left_ms = min(stored.expires_ms - runtime.wall_ms(), MAX_TTL_MS)  # The clock may be years behind after a boot.
        stored.expires_at = runtime.transports.lease_clock() + left_ms / 1000
    return stored.expires_at


def _left_s(stored: StoredSpan, runtime: NodeRuntime) -> float:
    return start_ttl(stored, runtime) - runtime.transports.lease_clock()


def ttl_ms_of(stored: StoredSpan, runtime: NodeRuntime) -> int:
    """What is left of the TTL of a span that has one. The result is never 0, which would mean "never"."""
    return max(1, round(1000 * _left_s(stored, runtime)))


def expiry_of(stored: StoredSpan, now: float, runtime: NodeRuntime) -> float | None:
    """When a span expires, on the monotonic clock that ``now`` was read from; None for never."""
    return now + _left_s(stored, runtime) if stored.expires_ms else None


def wait_deadline(began_at: float, expiries: Iterable[float | None]) -> float:
    """When a wait that holds back messages with these expiry times must end. It is ``inf`` if none of them expires.

    This limits the waits that keep the order, or avoid repeats, across a restart. Neither is worth losing a message.
    """
    earliest = min((expires_at for expires_at in expiries if expires_at is not None), default=inf)
    return began_at + WAIT_SHARE * (earliest - began_at)


def update_expires_ms(stored: StoredSpan, runtime: NodeRuntime) -> None:
    """Recompute ``expires_ms`` from ``expires_at`` and the current wall clock. The span must have a TTL."""
    stored.expires_ms = _on_wall_clock(start_ttl(stored, runtime), runtime)


def _on_wall_clock(expires_at: float, runtime: NodeRuntime) -> int:
    return max(1, runtime.wall_ms() + round(1000 * (expires_at - runtime.transports.lease_clock())))


class LetterExpiries:
    """Remembers when dead letters expire, so that their stored expiry times can be corrected too.

    The spans of dead letters are not in memory, but their expiry still matters when they are replayed.
    """

    def __init__(self, runtime: NodeRuntime, table: InboxTable) -> None:
        self._runtime = runtime
        self._table = table
        # Maps a message's id to its expiry on the lease clock.
        self._expires_at: dict[str, float] = {}

    def __len__(self) -> int:
        return len(self._expires_at)

    def add(self, stored: StoredSpan, message_ids: Iterable[str]) -> None:
        """Record that these messages of a span are dead letters."""
        if stored.expires_ms:
            expires_at = start_ttl(stored, self._runtime)
            for message_id in message_ids:
                self._expires_at[message_id] = expires_at

    def remove(self, letter: StoredSpan) -> None:
        self._expires_at.pop(letter.message_id, None)

    async def correct(self) -> None:
        """Store the expiries by the present setting of the wall clock. Raises ``JournalError``."""
        expiries = {message_id: _on_wall_clock(at, self._runtime) for message_id, at in self._expires_at.items()}
        if expiries:
            await wait_for_callback(partial(self._table.store_letter_expiries, expiries))


class StoredExpiries:
    """Rewrites the expiries in the journal after the wall clock was set."""

    def __init__(
        self, runtime: NodeRuntime, spans: list[tuple[SpanTable, Collection[StoredSpan]]], letters: LetterExpiries
    ) -> None:
        """``spans`` has live views of the spans that are in memory, each with its table."""
        self._runtime = runtime
        self._spans = spans
        self._letters = letters
        # A *step* is a jump of the wall clock. The stored times account for this many steps.
        self._corrected_steps = runtime.clock_steps.count()
        self._correcting = asyncio.Lock()

    def handle_timeout(self, now: float) -> float:
        """Look at the clock while the journal has messages. Returns when to call this again."""
        if not (self._letters or any(spans for _, spans in self._spans)):
            return inf
        if self._runtime.clock_steps.count() != self._corrected_steps and not self._correcting.locked():
            self._runtime.tasks.spawn(self.correct())
        return self._runtime.timers.next_idle_check(now)

    async def correct(self) -> None:
        """Bring the journal up to date, if the clock was set."""
        async with self._correcting:
            steps = self._runtime.clock_steps.count()
            if steps == self._corrected_steps:
                return
            try:
                for table, spans in self._spans:
                    await self._correct_table(table, spans)
                await self._letters.correct()
            except JournalError:
                return  # The next check tries again, and this process does not need the stored times.
            self._corrected_steps = steps

    async def _correct_table(self, table: SpanTable, spans: Collection[StoredSpan]) -> None:
        # An empty read waits for all earlier commits. Afterwards, ``spans`` also contains the spans that were being
        # committed when the clock was set.
        await wait_for_callback(partial(table.payloads, []))
        expiring = [stored for stored in spans if stored.expires_ms]
        for start in range(0, len(expiring), CORRECTED_AT_ONCE):
            some = expiring[start : start + CORRECTED_AT_ONCE]
            for stored in some:
                update_expires_ms(stored, self._runtime)
            await wait_for_callback(partial(table.store_expiries, some))
