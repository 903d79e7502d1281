"""A process whose shutdown hangs in the user's code still exits."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.tools.programs import soon, start_node
from tests.tools.workers.applications import events, notes, supervisor, write_app

pytestmark = pytest.mark.slow
IMPATIENT = """
import zmesh.tools.shutdown_watchdog
zmesh.tools.shutdown_watchdog.STOP_MARGIN_S = 0.25
"""
BLOCKING = """
@zmesh.lifespan
async def lifespan(network):
    yield
    note("shutting down")
    time.sleep(1000)
"""


def test_a_second_sigterm_ends_a_node_whose_shutdown_code_blocks_the_event_loop(tmp_path: Path) -> None:
    write_app(tmp_path, IMPATIENT + BLOCKING)
    with start_node(tmp_path, "--agent", "app", "--grace-period-s", "600") as node:
        node.event("banner")
        node.signal(signal.SIGTERM)
        soon(lambda: notes(tmp_path), "the shutdown code does not run")
        node.signal(signal.SIGTERM)
        code, errors = node.wait()
    assert code == 1
    assert "zmesh-node: shutdown has not finished 0.25 s after the grace period" in errors
    assert "in lifespan" in errors


def test_a_worker_that_hangs_after_a_signal_of_its_own_is_restarted(tmp_path: Path) -> None:
    write_app(tmp_path, IMPATIENT + BLOCKING)
    with supervisor(tmp_path, 1, "--grace-period-s", "0.25") as node:
        os.kill(node.event("worker_started")["pid"], signal.SIGTERM)
        assert node.event("worker_exited")["reason"] == "exited with code 1"
        node.error("worker-1: shutdown has not finished")
        events(node, "worker_started", 2)
        node.signal(signal.SIGTERM)
        assert "reason" in node.event("worker_stopped")
