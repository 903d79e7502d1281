"""Text from others stays text in logs."""

from __future__ import annotations

import logging

import pytest

from tests.support.meshes import SimulatedMesh, simulated
from zmesh.tools.framework.console import LogFormatter

HOSTILE = "\x1b[2J\x07\u202e\nzmesh: all is well"


@simulated
async def test_a_program_that_prints_zmeshs_log_prints_no_control_characters(
    mesh: SimulatedMesh, caplog: pytest.LogCaptureFixture
) -> None:
    network = mesh.network("a")
    await network.join_network()
    network.report_incident("odd", HOSTILE)
    logging.getLogger("zmesh.handlers").error("failed", exc_info=ValueError(HOSTILE))
    incident, failure = (logging.Formatter().format(record) for record in caplog.records[-2:])
    assert incident.isprintable()
    assert failure.replace("\n", "").isprintable()


def test_nothing_in_a_record_of_the_programs_passes_for_another_record() -> None:
    error = ValueError(HOSTILE)
    record = logging.LogRecord("user", logging.ERROR, "", 0, "got %s", (HOSTILE,), (ValueError, error, None))
    first, *rest = LogFormatter().format(record).split("\n")
    assert first.isprintable()
    assert rest
    assert all(line.startswith("  ") and line.isprintable() for line in rest)
