"""Whole nodes behind a router with 2 Mbit/s, in network namespaces. ``perf/slow_links.py`` measures the times.

No assertion here is about time, which depends on the machine's load. The urgent request is sent in the tick of the loop
after the upload has begun, and the test counts the messages that arrive before it.
"""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.residents import Residents, both_ways, soon
from tests.support.routers import Internet

MESSAGES = 100
MESSAGE_BYTES = 100_000  # 40 messages fill the receiver's credit, and take 16 s
AHEAD_MESSAGES = 10  # usually none: the first window has 64 KiB


@pytest.fixture
def mesh(internet: Internet, tmp_path: Path) -> Iterator[Residents]:
    with ExitStack() as stack:
        yield Residents(stack, tmp_path, preset="patient")


def test_an_urgent_request_overtakes_an_upload(internet: Internet, mesh: Residents) -> None:
    router = internet.router()
    server = mesh.start("server", internet.machine())
    robot = mesh.start("robot", internet.machine(router))
    both_ways("reach", robot, server)
    router.limit_bandwidth("2mbit")
    assert robot("overtake_upload", server.agent_id, MESSAGES, MESSAGE_BYTES) < AHEAD_MESSAGES


def test_a_relayed_node_that_was_frozen_with_a_backlog_gets_all_of_it(internet: Internet, mesh: Residents) -> None:
    mesh.start("server", internet.machine())
    laptop = mesh.start("laptop", internet.machine(internet.router()))
    desk = mesh.start("desk", internet.machine(internet.router()))
    both_ways("reach", laptop, desk)
    laptop.signal(signal.SIGSTOP)
    before = desk("sent_bytes")
    desk("start_transfer", laptop.agent_id, "upload", MESSAGES, MESSAGE_BYTES)
    soon(lambda: desk("sent_bytes") - before > 5 * MESSAGE_BYTES, lambda: "the desk is blocked by the frozen laptop")
    laptop.signal(signal.SIGCONT)
    soon(lambda: desk("ask_urgently", laptop.agent_id)["taken"] == MESSAGES, lambda: "the backlog has not arrived")
