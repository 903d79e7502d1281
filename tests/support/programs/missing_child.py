"""A node as a process of its own: agent 9 hears the group log, and tells at the end what it has heard and missed.

Arguments: the home directory, the node's name, the address of a node to join by, the file for what it tells.
"""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path

import zmesh
from tests.support.real_meshes import config


async def _main(home: str, node_id: str, address: str, file: str) -> None:
    heard: list[int] = []
    missed: list[tuple[int, str | None, str, int]] = []  # after how many that were heard

    def note(message: zmesh.AgentMessage) -> None:
        if message.payload.startswith(b"end"):
            if Path(file).exists():
                return  # the first that is heard ends what is counted
            told = {"heard": heard, "missed": missed, "counted": network.statistics().lost_topic_gap}
            Path(file).write_text(json.dumps(told | {"end": int(message.payload[3:])}))
        else:
            heard.append(int.from_bytes(message.payload[:8], "big"))

    async with zmesh.AgentNetwork(config(Path(home), node_id, bootstrap=(address,))) as network:
        agent = await network.register_agent(9, handler=note)
        agent.on_missed(lambda what: missed.append((len(heard), what.group, what.node_id, what.count)))
        await agent.join_group("log")
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    zmesh.run(_main(*sys.argv[1:]))
