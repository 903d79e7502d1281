"""``LossReporter``: the one way in which the patterns report the messages that they drop."""

from __future__ import annotations

import logging
import math
from dataclasses import dataclass, field
from typing import Final

logger = logging.getLogger("zmesh.patterns")

# Each kind of warning is logged at most this often, so that a peer cannot flood the log.
LOG_AGAIN_S: Final = 60.0


@dataclass(slots=True)
class _Tally:
    """The losses of one kind."""

    count: int = 0
    reported: int = 0
    report_at: float = -math.inf
    details: dict[str, object] = field(default_factory=dict)

    def take_unreported(self) -> int:
        count = self.count - self.reported
        self.reported += count
        return count


class LossReporter:
    """Counts the messages that one client, server or proxy has dropped, and warns of them.

    Whatever drops a message calls ``add``, which does no I/O and reads no clock, so a state machine may call it. The
    driver calls ``report`` periodically, and ``flush`` when it closes. Users read ``total`` through ``dropped()``.

    A *warning* is a format string for ``logging``, and identifies a kind of loss. It says what was lost, why, and which
    option prevents that::

        TOO_MANY_TOPICS = "%(owner)s dropped %(count)d message(s), because it has too many topics: raise max_topics="

    ``owner`` is the public class name. ``count`` is the number of losses since this warning was last logged, which
    ``messages_were`` has as a phrase, and ``total`` is the number of all losses. Where ZeroMQ does not tell how many
    messages it has dropped, each occasion counts as one.

    ``add`` and ``report`` write different fields, so they need no common lock.
    """

    def __init__(self) -> None:
        self.owner = "a pattern"
        self.total = 0
        # Until this is true, ``report`` has nothing to do, and the driver needs no timer for it.
        self.is_in_use = False
        self._tallies: dict[str, _Tally] = {}

    def add(self, warning: str, count: int = 1, **details: object) -> None:
        """Count lost messages. ``details`` has further values for ``warning``, of which the latest are logged."""
        if count:
            self.total += count
            self._record(warning, count, details)

    def warn(self, warning: str, **details: object) -> None:
        """Have a warning logged under the same rate limit, although nothing was lost yet."""
        self._record(warning, 1, details)

    def _record(self, warning: str, count: int, details: dict[str, object]) -> None:
        self.is_in_use = True
        tally = self._tallies.get(warning) or self._tallies.setdefault(warning, _Tally())
        tally.details = details
        tally.count += count

    def add_and_log(self, warning: str, count: int, **details: object) -> None:
        """Count and log a loss at once. Use this only for the end of a connection, which happens once for each peer."""
        self.total += count
        self._log(warning, count, details)

    def report(self, now: float) -> None:
        """Log each kind of loss that has happened again, unless it was logged within ``LOG_AGAIN_S``."""
        for warning, tally in list(self._tallies.items()):
            if tally.count > tally.reported and now >= tally.report_at:
                tally.report_at = now + LOG_AGAIN_S
                self._log(warning, tally.take_unreported(), tally.details)

    def flush(self) -> None:
        """Log all unreported losses, regardless of the rate limit. A warning that shows no number is not repeated."""
        for warning, tally in list(self._tallies.items()):
            is_news = not tally.reported or any(f"%({key})" in warning for key in ("count", "messages_were", "total"))
            if tally.count > tally.reported and is_news:
                self._log(warning, tally.take_unreported(), tally.details)

    def _log(self, warning: str, count: int, details: dict[str, object]) -> None:
        messages_were = "a message was" if count == 1 else f"{count} messages were"
        values = {"owner": self.owner, "count": count, "messages_were": messages_were, "total": self.total}
        logger.warning(warning, values | details)
