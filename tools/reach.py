"""How a command that acts on the mesh says where it has taken effect, and where it has not."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

import zmesh.security
from zmesh.tools.console import Incomplete, Report

if TYPE_CHECKING:
    from zmesh.security import Reach

UNREACHED = "unreached"  # the event, and the field, in JSON


def told(report: Report, reach: Reach, warnings: Sequence[str] = (), *, says_where: bool = False) -> Iterator[Report]:
    """The report of a decision, with the nodes that have it. Raises ``Incomplete`` after that if others do not.

    ``says_where`` means that its lines name those nodes already.
    """
    where = [f"confirmed by {zmesh.security.some_of(reach.reached)}"] if reach.reached and not says_where else []
    fields = {**report.fields, **msgspec.to_builtins(reach), "warnings": list(warnings)}
    yield replace(report, lines=[*report.lines[:1], *where, *report.lines[1:]], fields=fields)
    yield from warned(warnings)
    if not reach.is_complete:
        raise Incomplete(f"done, but not everywhere. Not reached: {reach.shortfall()}")


def gathered(reach: Reach) -> Iterator[Report]:
    """End a list that other machines contribute to. Raises ``Incomplete`` if some have not."""
    for each in reach.unreached:
        yield Report(UNREACHED, [], msgspec.to_builtins(each))
    if not reach.is_complete:
        raise Incomplete(f"this may not be all. Not reached: {reach.shortfall()}")


def warned(warnings: Sequence[str]) -> list[Report]:
    """Warnings for standard error."""
    return [Report("", list(warnings), beside_output=True, is_for_logs=True)] if warnings else []
