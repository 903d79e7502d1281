"""A process that asks, and says what came of it: to be stopped and killed while it waits.

Arguments: the home directory, the node's name, the address of a node to join by, the agent to ask, the timeout.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import zmesh
from tests.support.processes import ROOT
from tests.support.real_meshes import PATIENCE_S, config


class Asking:
    """A running one."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process

    def signal(self, number: signal.Signals) -> None:
        self._process.send_signal(number)

    async def line(self) -> str:
        assert self._process.stdout is not None
        async with asyncio.timeout(PATIENCE_S):
            return (await asyncio.to_thread(self._process.stdout.readline)).decode().strip()


@asynccontextmanager
async def asking_child(
    home: Path, node_id: str, by: zmesh.AgentNetwork, agent_id: int, timeout_s: float
) -> AsyncIterator[Asking]:
    """Start one; killed at the end, if it still runs."""
    arguments = [str(home), node_id, by.info().addresses[0], str(agent_id), str(timeout_s)]
    process = _start(arguments)
    assert process.stdout is not None
    try:
        yield Asking(process)
    finally:
        process.kill()
        await asyncio.to_thread(process.wait)
        process.stdout.close()


def _start(arguments: list[str]) -> subprocess.Popen[bytes]:
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    return subprocess.Popen([sys.executable, __file__, *arguments], stdout=subprocess.PIPE, env=environment)


async def _main(home: str, node_id: str, address: str, agent_id: str, timeout_s: str) -> None:
    settings = config(Path(home), node_id, bootstrap=(address,))
    async with zmesh.AgentNetwork(settings) as network:
        agent = await network.register_agent(7)
        await network.registry.wait_for_agent(int(agent_id), PATIENCE_S)
        try:
            said = (await agent.request(int(agent_id), b"x", timeout_s=float(timeout_s))).payload.decode()
        except zmesh.NetworkError as error:
            said = f"{type(error).__name__}: {error}"
        print(said, flush=True)


if __name__ == "__main__":
    zmesh.run(_main(*sys.argv[1:]))
