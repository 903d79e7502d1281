"""``LetterLimit``: bounds the disk space of dead letters, without deleting any."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from zmesh.base.agent_names import AgentNames
from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.messaging.durable.storage.dead_letters import MAX_ERROR_CHARACTERS, FailedAttempts
from zmesh.messaging.durable.storage.rows import StoredSpan

# A dead letter counts with its payload, its error and this overhead. The overhead also bounds the number of dead
# letters, whose metadata is read at each start and for each list.
LETTER_BYTES: Final = 1024
# In place of an agent's id, this names the account of the messages that were denied.
DENIED: Final = -1
REMEDY: Final = "replay or purge them ('zmesh dead-letters list' shows them), or raise durable_dead_letter_limit_bytes"


class _Account:
    """The number and size of some dead letters."""

    def __init__(self) -> None:
        self.count = 0
        self.size_bytes = 0


class LetterLimit:
    """Tracks the size of each agent's dead letters, and reports the agents that have reached the limit.

    Such an agent is *paused*: it gets no durable message until some of its dead letters are replayed or purged. Other
    agents continue. Handlers that are running may still add their dead letters, so the limit can be exceeded.

    Messages that the policy denies share one further account with the same limit. An unauthorized sender can therefore
    neither pause an agent, nor multiply the limit by making up agent ids.
    """

    def __init__(
        self, incidents: IncidentLog, agent_names: AgentNames, limit_bytes: int, on_change: Callable[[int], None]
    ) -> None:
        """``on_change`` is called with an agent's id when that agent must be paused or resumed."""
        self._incidents = incidents
        self._agent_names = agent_names
        self._limit_bytes = limit_bytes
        self._on_change = on_change
        self._accounts: dict[int, _Account] = {}
        # Maps each full account to the source of its incident.
        self.full_accounts: dict[int, str] = {}

    @property
    def count(self) -> int:
        """The number of dead letters, without the copies from ephemeral machines."""
        return sum(account.count for account in self._accounts.values())

    def add(self, stored: StoredSpan, failure: FailedAttempts, payload_bytes: int, count: int = 1) -> None:
        """Record that ``count`` messages of a span, with ``payload_bytes`` in total, have become dead letters."""
        self._change(stored, failure, count, payload_bytes)

    def remove(self, letter: StoredSpan, failure: FailedAttempts) -> None:
        self._change(letter, failure, -1, -letter.payload_bytes)

    def _change(self, stored: StoredSpan, failure: FailedAttempts, count: int, payload_bytes: int) -> None:
        # A copy from an ephemeral machine has counted towards the limit there.
        is_copy = stored.node and (failure.attempts or not stored.group)
        if is_copy:
            return
        key = stored.to_agent if failure.attempts else DENIED
        account = self._accounts.setdefault(key, _Account())
        account.count += count
        account.size_bytes += payload_bytes + count * (LETTER_BYTES + min(len(failure.error), MAX_ERROR_CHARACTERS))
        if account.count <= 0:
            del self._accounts[key]
        is_full = account.count > 0 and account.size_bytes >= self._limit_bytes
        if is_full != (key in self.full_accounts):
            self._set_full(key, is_full=is_full)

    def _set_full(self, key: int, *, is_full: bool) -> None:
        if is_full:
            source = self.full_accounts[key] = "denied messages" if key == DENIED else self._agent_names.of(key)
            self._incidents.begin(IncidentKind.DEAD_LETTERS_FULL, source=source, reason=self.explain(key))
        else:
            self._incidents.end(IncidentKind.DEAD_LETTERS_FULL, source=self.full_accounts.pop(key))
        if key != DENIED:
            self._on_change(key)

    def explain(self, key: int) -> str:
        """Say what a full account means, and what to do."""
        limit = f"have reached their limit of {self._limit_bytes:,} bytes"
        if key == DENIED:
            return (
                f"the dead letters of denied messages {limit}, so further denied messages wait at their senders, and "
                f"no copy is made for a subscriber that the policy denies: {REMEDY}"
            )
        return f"the dead letters of {self._agent_names.of(key)} {limit}, so its durable messages wait: {REMEDY}"
