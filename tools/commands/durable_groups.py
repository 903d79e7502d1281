"""The parts of ``zmesh topics`` and ``zmesh doctor`` that concern durable queue groups."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from datetime import timedelta
from typing import TYPE_CHECKING

from zmesh.base.model import show_count
from zmesh.tools.framework.console import Report
from zmesh.tools.framework.options import Argument
from zmesh.tools.framework.output import first_rows, table

if TYPE_CHECKING:
    from zmesh.frontend.durable_groups import DurableGroupSummary
    from zmesh.frontend.topics import TopicSummary

DELETE = Argument("--delete", "delete the durable queue group of TOPIC with this name, and its waiting events", "QUEUE")
COLUMNS = ("DURABLE GROUP", "QUEUE", "RUNNING", "BACKLOG", "OLDEST EVENT", "AGE")


def group_reports(topics: Sequence[TopicSummary], *, may_summarize: bool) -> list[Report]:
    """Return the table of the topics' durable groups, the longest backlog first.

    With ``may_summarize``, a long table is cut short. The report has no event name, so ``--json`` omits it: in JSON,
    each topic's own report includes its groups.
    """
    groups = dict.fromkeys(group for topic in topics for group in topic.durable_groups)
    if not groups:
        return []
    by_backlog = sorted(groups, key=lambda group: -group.backlog)
    rows = [COLUMNS, *map(_row, by_backlog)]
    lines = first_rows(rows) if may_summarize else table(rows)
    # An empty line separates this table from that of the topics.
    return [Report(event="", lines=["", *lines])]


def _row(group: DurableGroupSummary) -> list[str]:
    oldest = _duration(group.oldest_s) if group.backlog else "-"
    running = "yes" if group.is_served else "no"
    return [group.pattern, group.queue, running, f"{group.backlog:,}", oldest, _duration(group.age_s)]


def _duration(seconds: float) -> str:
    return str(timedelta(seconds=int(seconds)))


def describe_unserved(group: DurableGroupSummary) -> tuple[str, str]:
    """The doctor's text and advice for a group without a running member."""
    text = (
        f"the durable queue group {group.queue!r} of {group.pattern!r} has no running subscriber, and a backlog of "
        f"{show_count(group.backlog, 'event')}"
    )
    command = shlex.join(["zmesh", "topics", group.pattern, "--delete", group.queue])
    return text, f"start its subscriber. If it is no longer needed, run: {command}"
