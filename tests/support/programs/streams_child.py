"""A node whose agent 9 streams numbers, as a process of its own: to be killed and started again.

Arguments: the home directory, the node's name, the address of a node to join by, what its handler can do.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import zmesh
from tests.support.processes import ROOT, Child
from tests.support.real_meshes import PATIENCE_S, config


@asynccontextmanager
async def producing_child(home: Path, node_id: str, by: zmesh.AgentNetwork, kind: str) -> AsyncIterator[Child]:
    """Start one, and wait until it is ready; killed at the end, if it still runs."""
    process = _start([str(home), node_id, by.info().addresses[0], kind])
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        assert await asyncio.to_thread(process.stdout.readline) == b"ready\n"
        await by.registry.wait_for_agent(9, PATIENCE_S)
        yield Child(process)
    finally:
        process.kill()
        await asyncio.to_thread(process.wait)
        process.stdin.close()
        process.stdout.close()


def _start(arguments: list[str]) -> subprocess.Popen[bytes]:
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    command = [sys.executable, __file__, *arguments]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment)


async def _counting(message: zmesh.AgentMessage) -> AsyncIterator[bytes]:
    for number in range(message.offset, int(message.payload)):
        yield b"%d" % number


@zmesh.resumable
async def _resumable(message: zmesh.AgentMessage) -> AsyncIterator[bytes]:
    async for item in _counting(message):
        yield item


@zmesh.resumable
async def _forgets(message: zmesh.AgentMessage) -> AsyncIterator[bytes]:
    for number in range(int(message.payload)):
        yield b"%d" % number


async def _busy(message: zmesh.AgentMessage) -> bytes:
    """At work for as many milliseconds as it is asked for, without a word of its own."""
    await asyncio.sleep(int(message.payload) / 1000)
    return b"done"


async def _hogs(message: zmesh.AgentMessage) -> bytes:
    """The same, and nothing else runs in its process meanwhile."""
    await asyncio.sleep(0)
    time.sleep(int(message.payload) / 1000)  # noqa: ASYNC251  # it is what a user's mistake does
    return b"done"


HANDLERS: dict[str, Any] = {
    "resumable": _resumable,
    "not resumable": _counting,
    "forgets the offset": _forgets,
    "busy": _busy,
    "hogs its loop": _hogs,
}


async def _main(home: str, node_id: str, address: str, kind: str) -> None:
    settings = config(Path(home), node_id, bootstrap=(address,))
    async with zmesh.AgentNetwork(settings) as network:
        await network.register_agent(9, handler=HANDLERS[kind])
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    zmesh.run(_main(*sys.argv[1:]))
