"""A home directory with everything that a node keeps on its disk, as the first release wrote it.

    python tests/released/stored_home.py DIRECTORY && tar -C DIRECTORY -cJf first.tar.xz first

was run with the first release, in the folder of its commit. ``test_stored.py`` opens the archive.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from pathlib import Path

import zmesh

MESH = "first"
FAILING_AGENT, ABSENT_AGENT, REMOTE_AGENT = 8, 99, 7


def config(home: Path, node_id: str, preset: str = "lan") -> zmesh.NetworkConfig:
    """The node ``desk`` has all that is shared; ``lamp`` only receives a message."""
    settings = {"listen": "tcp://127.0.0.1:0", "mdns": False, "durable_attempts": 1, "preset": preset}
    return zmesh.NetworkConfig(mesh=MESH, node_id=node_id, home=home, **settings)


async def fail(message: zmesh.AgentMessage) -> None:
    """A handler whose messages become dead letters."""
    raise ValueError(f"cannot do {message.payload.decode()}")


async def fill(home: Path) -> None:
    """Store a value of each kind, and messages in each state."""
    async with zmesh.AgentNetwork(config(home, "desk")) as desk:
        agent = await desk.register_agent(1)
        lamp = zmesh.AgentNetwork(config(home, "lamp"))
        await lamp.join_network(desk.info().addresses)
        await lamp.register_agent(REMOTE_AGENT)
        await desk.registry.wait_for_agent(REMOTE_AGENT)
        await lamp.leave_network()

        await agent.send(REMOTE_AGENT, b"for another node", durable=True)
        await agent.send(ABSENT_AGENT, b"for an agent that nobody has yet", durable=True)
        await desk.register_agent(FAILING_AGENT, handler=fail)
        failed = await agent.send(FAILING_AGENT, b"this", durable=True)
        with contextlib.suppress(zmesh.MessageFailed):
            await failed.handled(30.0)

        state = desk.state
        await state.counter("counter").add(5)
        await state.counter("counter").add(-2)
        await state.flag("flag").enable()
        await state.register("register").set(["a", 1, None])
        await state.multi_register("multi register").set("one")
        await state.set("set").add("grüße")
        await state.set("set").add(2)
        await state.set("set").add("removed")
        await state.set("set").discard("removed")
        await state.map("map").set("model", "x")
        await state.put("versioned", b"\x00\xff")
        await state.put("deleted", b"x")
        await state.delete("deleted")
        await state.strong("strong").put(b"agreed")
        await state.strong("strong").put(b"agreed again")
        await state.flushed()


if __name__ == "__main__":
    asyncio.run(fill(Path(sys.argv[1])))
