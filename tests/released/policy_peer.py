"""The node ``old`` of ``test_mixed_policies.py``. Its arguments are a home directory, an address and a join string.

It applies each line of its input, a JSON string, as a policy, and then prints a line.
"""

import asyncio
import json
import sys
from pathlib import Path

import zmesh


async def main(home: str, address: str = "", join: str | None = None) -> None:
    settings = {"node_id": "old", "listen": "tcp://127.0.0.1:0", "mdns": False, "preset": "patient"}
    network = zmesh.AgentNetwork(zmesh.NetworkConfig(home=Path(home), join=join, **settings))
    await network.join_network([address] if address else [])
    print(zmesh.__file__, flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        await network.apply_policy(json.loads(line).encode(), timeout_s=0.1)
        print("applied", flush=True)
    await network.leave_network()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
