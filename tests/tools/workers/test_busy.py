"""A real worker that holds the GIL keeps its job, also against a worker that starts meanwhile."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.tools.programs import run_via_node, soon
from tests.tools.workers.applications import events, notes, supervisor, write_app

APP = """
import ctypes

@zmesh.function(durable=True)
def report(context: zmesh.Context) -> None:
    note(context.network.node_id)
    ctypes.PyDLL(None).sleep(13)
    note("mailed")
"""


@pytest.mark.slow
def test_job_that_holds_the_gil_runs_once(tmp_path: Path) -> None:
    write_app(tmp_path, APP)
    with supervisor(tmp_path, 2, "--preset", "lan") as node:
        pids = {event["node_id"]: event["pid"] for event in events(node, "worker_started", 2)}
        assert run_via_node("call", "--spawn", "report", home=tmp_path).returncode == 0
        busy = soon(lambda: notes(tmp_path), "the job does not start")[0]
        (other,) = pids.keys() - {busy}
        os.kill(pids[other], signal.SIGKILL)
        soon(lambda: "mailed" in notes(tmp_path), "the job does not end")
        assert notes(tmp_path) == [busy, "mailed"]
        assert busy not in [event["node"]["node_id"] for event in events(node, "node_died")]
