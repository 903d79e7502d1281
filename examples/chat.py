"""A group chat between all machines of the mesh.

python examples/chat.py alice       # in one terminal
python examples/chat.py bob         # in another, or on another machine of the mesh
"""

from __future__ import annotations

import asyncio
import os
import sys

import zmesh

GROUP = "chat"


def show(message: zmesh.AgentMessage) -> None:
    """Print a message. A handler can be a plain function."""
    print(message.payload.decode(errors="replace"))


async def announce_arrivals(network: zmesh.AgentNetwork) -> None:
    """Print each node that joins the mesh."""
    async for event in network.registry.watch():
        if event.kind is zmesh.RegistryEventKind.NODE_JOINED and not event.node.is_self:
            print(f"* {event.node.node_id} is here")


async def chat(name: str) -> None:
    """Publish each line of standard input to the chat group."""
    async with zmesh.AgentNetwork() as network:
        agent = await network.register_agent(os.getpid(), handler=show)
        await agent.join_group(GROUP)
        arrivals = asyncio.create_task(announce_arrivals(network))
        typed = asyncio.StreamReader()
        await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(typed), sys.stdin)
        print(f"hello {name}: type, and Ctrl-D ends it")
        async for line in typed:
            await agent.publish(GROUP, f"{name}: ".encode() + line.rstrip())
        arrivals.cancel()


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    try:
        zmesh.run(chat(sys.argv[1]))
    except KeyboardInterrupt:
        pass
    except zmesh.NetworkError as error:
        sys.exit(f"{error}")
