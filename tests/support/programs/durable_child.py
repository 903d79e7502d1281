"""A node as a process of its own that receives or sends durable messages until it is killed.

``receive HOME NAME ADDRESS DATABASE``: agent 9 puts the number in each message into a table, once, in a transaction.
``die HOME NAME ADDRESS DATABASE``: the same with two attempts, and each time it has put a number there it is killed.
``blunder HOME NAME ADDRESS DATABASE``: as ``die``, but without ``once``.
``send HOME NAME ADDRESS FIRST``: sends the numbers from FIRST on to agent 9, and prints each once it is on the disk.

With ``STEP:COMMIT`` in the environment variable ZMESH_TEST_KILL_AT it is killed at that step of that commit of its
journal, counted from its start.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sqlite3
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

import zmesh
from tests.support.real_meshes import config
from zmesh.base.sqlite.journal import Journal

PAUSE_S = 0.002  # between two messages: so that a receiver that was dead for seconds catches up in seconds
STEPS = ("collected", "written", "committed", "told")
KILL_AT = "ZMESH_TEST_KILL_AT"


class _Watched:
    """A connection, with something to be done before and after it commits."""

    def __init__(self, connection: sqlite3.Connection, before: Callable[[], None], after: Callable[[], None]) -> None:
        self.connection = connection
        self._before = before
        self._after = after

    def execute(self, statement: str, *values: Any) -> sqlite3.Cursor:
        if statement != "COMMIT":
            return self.connection.execute(statement, *values)
        self._before()
        cursor = self.connection.execute(statement)
        self._after()
        return cursor

    def __getattr__(self, name: str) -> Any:
        return getattr(self.connection, name)


def _die_at(step: str, commit: int) -> None:
    """Between these steps lies all that a journal does to its disk; the write and the sync are in the COMMIT."""
    plain_commit, plain_tell = Journal.commit, Journal.report_results
    count = 0

    def at(here: str) -> None:
        if here == step and count == commit:
            _die()

    def watched_commit(journal: Journal, group: Any) -> None:
        nonlocal count
        count += 1
        at("collected")
        if not isinstance(journal.connection, _Watched):
            watched: Any = _Watched(journal.connection, lambda: at("written"), lambda: at("committed"))
            journal.connection = watched
        plain_commit(journal, group)

    def watched_tell(journal: Journal, group: Any) -> None:
        plain_tell(journal, group)
        at("told")

    setattr(Journal, "commit", watched_commit)  # noqa: B010  # mypy lets nobody assign to a method
    setattr(Journal, "report_results", watched_tell)  # noqa: B010  # as above


def _once(connection: sqlite3.Connection, message: zmesh.AgentMessage) -> bool:
    return zmesh.once(connection, message)


def _always(_connection: sqlite3.Connection, _message: zmesh.AgentMessage) -> bool:
    return True


def _go_on() -> None:
    """The process lives."""


def _die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


async def _receive(
    network: zmesh.AgentNetwork,
    database: str,
    is_new: Callable[[sqlite3.Connection, zmesh.AgentMessage], bool] = _once,
    afterwards: Callable[[], None] = _go_on,
) -> None:
    connection = sqlite3.connect(database)
    connection.execute("PRAGMA journal_mode = WAL")  # whoever reads what was noted locks nobody out
    connection.execute("PRAGMA synchronous = OFF")  # processes are killed here, no machines
    connection.execute("CREATE TABLE IF NOT EXISTS numbers (number INTEGER, agent INTEGER)")
    connection.commit()

    def note(message: zmesh.AgentMessage) -> None:
        with connection:
            if not is_new(connection, message):
                return
            connection.execute("INSERT INTO numbers VALUES (?, ?)", (int(message.payload), message.from_agent))
        afterwards()

    await network.register_agent(9, handler=note)
    print("ready", flush=True)
    await asyncio.to_thread(sys.stdin.read)


async def _send(network: zmesh.AgentNetwork, first: str) -> None:
    agent = await network.register_agent(7)
    print("ready", flush=True)
    number = int(first)
    while True:
        await agent.send(9, b"%d" % number, durable=True)
        print(number, flush=True)
        number += 1
        await asyncio.sleep(PAUSE_S)


WORK: dict[str, Callable[[zmesh.AgentNetwork, str], Awaitable[None]]] = {
    "receive": _receive,
    "send": _send,
    "die": partial(_receive, afterwards=_die),
    "blunder": partial(_receive, is_new=_always, afterwards=_die),
}


async def _main(mode: str, home: str, node_id: str, address: str, argument: str) -> None:
    attempts = 2 if mode in ("die", "blunder") else 10
    preset = os.environ["ZMESH_PRESET"]
    settings = config(Path(home), node_id, bootstrap=(address,), durable_attempts=attempts, preset=preset)
    async with zmesh.AgentNetwork(settings) as network:
        await WORK[mode](network, argument)


if __name__ == "__main__":
    if KILL_AT in os.environ:
        name, _, number = os.environ[KILL_AT].partition(":")
        _die_at(name, int(number))
    zmesh.run(_main(*sys.argv[1:]))
