"""A node as a process of its own that takes part in shared state until it is killed.

``serve HOME NAME ADDRESS``: it holds what it is given to hold, and votes.
``write HOME NAME``: alone in a new mesh it writes something into either store.
``hold HOME NAME ADDRESS``: it takes a lock, and sends its token to agent 7 without end, held or not.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import zmesh
from tests.support.real_meshes import config

PAUSE_S = 0.01
LOCK_TTL_S = 1.0


async def _serve(_network: zmesh.AgentNetwork) -> None:
    print("ready", flush=True)
    await asyncio.to_thread(sys.stdin.read)


async def _write(network: zmesh.AgentNetwork) -> None:
    await network.state.strong("epoch").put(b"1")
    await network.state.counter("jobs").add(5)
    await network.state.flushed()
    await _serve(network)


async def _hold(network: zmesh.AgentNetwork) -> None:
    agent = await network.register_agent(9)
    async with network.coordinator.lock("door", ttl_s=LOCK_TTL_S) as lock:
        print("ready", flush=True)
        while True:
            with suppress(zmesh.PeerError):  # it was taken for dead
                await agent.request(7, b"%d" % lock.fencing_token)
            await asyncio.sleep(PAUSE_S)


WORK: dict[str, Callable[[zmesh.AgentNetwork], Awaitable[None]]] = {"serve": _serve, "write": _write, "hold": _hold}


async def _main(mode: str, home: str, node_id: str, *bootstrap: str) -> None:
    async with zmesh.AgentNetwork(config(Path(home), node_id, bootstrap=bootstrap)) as network:
        await WORK[mode](network)


if __name__ == "__main__":
    zmesh.run(_main(*sys.argv[1:]))
