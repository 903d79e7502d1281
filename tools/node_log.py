"""The log of ``zmesh-node`` and its workers: one line per event, with time, level, source and message.

The node's own events go to standard output. With ``--json``, they are written as JSON objects. Messages from Python's
``logging`` module go to standard error.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from zmesh.base.incidents import ROUTINE_KINDS
from zmesh.tools.framework.console import Console, LogFormatter, Report, logging_to
from zmesh.tools.framework.output import incident_report

if TYPE_CHECKING:
    from zmesh import Incident

# The node's own events are logged with this source name.
NODE: Final = "zmesh.node"
# This is the default level for Python's ``logging``. The default for the node's own events is INFO.
DEFAULT_LEVEL: Final = "warning"
# Lines of console output may begin with one of these markers. The log omits the marker, and shows a log level instead.
MARKERS: Final = ("+ ", "- ", "? ", "! ")
# Incidents of these kinds are logged as errors. Most others are warnings.
ERROR_KINDS: Final = ("internal_error", "worker_crash_loop", "worker_restart_failed")


class NodeLog:
    """Writes a node's events to the console.

    ``level`` is the value of ``--log-level``, or "" for the default. ``worker`` is the name of the worker process, if
    any. It is appended to the logger's name, as in ``app[worker-2]``.
    """

    def __init__(self, console: Console, level: str, worker: str = "") -> None:
        self.console = console
        self._level = level
        self._threshold = logging.getLevelNamesMapping()[level.upper()] if level else logging.INFO
        self._worker = worker
        source = f"%(name)s[{worker}]" if worker else "%(name)s"
        self._formatter = LogFormatter(f"%(asctime)s %(levelname)s {source}: %(message)s")

    @property
    def is_verbose(self) -> bool:
        """Whether the user has asked for INFO or DEBUG."""
        return bool(self._level) and self._threshold <= logging.INFO

    @contextlib.contextmanager
    def capturing(self) -> Iterator[None]:
        """Send the output of Python's ``logging`` to this log for the duration of the ``with`` block."""
        with logging_to(self.console, self._level or DEFAULT_LEVEL) as handler:
            handler.setFormatter(self._formatter)
            handler.addFilter(_is_not_incident)
            # Without ``--log-level``, accept all levels, so that the application can make its own loggers more verbose.
            if not self._level:
                handler.setLevel(logging.NOTSET)
                handler.addFilter(_is_not_mdns_warning)
            yield

    def event(self, report: Report, level: int = logging.INFO, source: str = NODE, *, always: bool = False) -> None:
        """Log each line of a report at ``level``. If ``always`` is true, ``--log-level`` cannot hide the lines.

        A line that begins with "! " is logged at WARNING or higher.
        """
        if self.console.as_json:
            fields = {**report.fields, "worker": self._worker} if self._worker else report.fields
            self.console.report(replace(report, fields=fields))
            return
        for line in report.lines:
            line_level = max(level, logging.WARNING) if line.startswith("! ") else level
            if always or line_level >= self._threshold:
                message = line[2:] if line.startswith(MARKERS) else line
                record = logging.LogRecord(source, line_level, "", 0, message, None, None)
                self.console.lines([self._formatter.format(record)])

    def incident(self, incident: Incident) -> None:
        """Write an incident. The line ends with the incident's kind, so that users can look it up in the manual."""
        times = f" ({incident.count} times)" if incident.count > 1 else ""
        # The log line already shows the source, so remove it from the reason.
        reason = incident.reason.removeprefix(f"{incident.source}: ")
        report = replace(incident_report(incident), lines=[f"{reason}{times} [{incident.kind}]"])
        level = logging.WARNING
        if incident.kind in ERROR_KINDS:
            level = logging.ERROR
        elif incident.kind in ROUTINE_KINDS:
            level = logging.INFO
        self.event(report, level, incident.source or NODE)


def _is_not_incident(record: logging.LogRecord) -> bool:
    """Filter out the library's log records of incidents, which ``NodeLog.incident`` already writes."""
    return not hasattr(record, "zmesh_incident")


def _is_not_mdns_warning(record: logging.LogRecord) -> bool:
    """Filter out zeroconf's warnings about interfaces without multicast. zmesh itself reports if mDNS is unusable."""
    return record.name != "zeroconf" or record.levelno > logging.WARNING
