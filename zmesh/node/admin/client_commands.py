"""``CommandLimiter``: rate-limits the audit entries for what the gateway's clients do with their tokens."""

from __future__ import annotations

from typing import Final, NamedTuple

from zmesh.node.admin.refusals import EntryBucket

# A person never does this much at once. A program that does is then limited like refusals, so it cannot flush the log.
BURST_COMMANDS: Final = 1000
TOO_MANY: Final = "too many different commands to list"


class ClientCommand(NamedTuple):
    """An action of a client, described by the ``zmesh`` command that does the same. Equal ones can share an entry."""

    who: str
    command: str
    outcome: str = ""
    detail: str = ""


class CommandLimiter:
    """Releases each token's commands for the audit log: at once, or beyond the rate limit later, with their counts."""

    def __init__(self) -> None:
        self._buckets: dict[str, EntryBucket[ClientCommand]] = {}

    def add(self, command: ClientCommand, now: float) -> list[tuple[ClientCommand, int]]:
        """Count a command. Returns the commands of its token that may be written now."""
        if command.who not in self._buckets:
            self._buckets[command.who] = EntryBucket(ClientCommand(command.who, TOO_MANY), BURST_COMMANDS, now)
        bucket = self._buckets[command.who]
        bucket.add(command)
        return bucket.take(now, is_last=False)

    def take(self, now: float, *, is_last: bool = False) -> list[tuple[ClientCommand, int]]:
        """The waiting commands that may be written now. With ``is_last``, all of them."""
        found = [entry for bucket in self._buckets.values() for entry in bucket.take(now, is_last=is_last)]
        self._buckets = {who: bucket for who, bucket in self._buckets.items() if not bucket.is_unused}
        return found
