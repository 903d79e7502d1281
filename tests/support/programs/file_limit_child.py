"""A node with every kind of listener, which uses up its file descriptors on request.

python file_limit_child.py HOME SEED LOOP
"""

import asyncio
import json
import os
import resource
import sys
from contextlib import suppress
from pathlib import Path

import zmesh
from zmesh.gateway.server import ServerSettings, serving
from zmesh.gateway.zeromq.server import serving_zeromq
from zmesh.node.clients.server import accepting_clients
from zmesh.tools.command_server import serving_commands

LIMIT = 400


async def main(home, seed):
    config = zmesh.NetworkConfig(
        home=home, node_id="robot", listen="tcp://127.0.0.1:0", mdns=False, bootstrap=(seed,), preset="patient"
    )
    received = []
    missed = []
    async with zmesh.AgentNetwork(config) as network:
        agent = await network.register_agent(9, handler=lambda message: received.append(message) or b"here")
        agent.on_missed(lambda event: missed.append(event.count))
        await agent.join_group("orders")
        async with (
            serving(network, ServerSettings()) as url,
            serving_zeromq(network, "127.0.0.1", 0) as endpoint,
            accepting_clients(network),
            serving_commands(network, agent),
        ):
            resource.setrlimit(resource.RLIMIT_NOFILE, (LIMIT, LIMIT))
            first = int(network.info().addresses[0].rpartition(":")[2])
            others = [int(address.strip("/").rpartition(":")[2]) for address in (url, endpoint)]
            print(json.dumps([*range(first, first + 4), *others]), flush=True)
            taken = []
            while order := (await asyncio.to_thread(sys.stdin.readline)).strip():
                if order.isdigit():  # leave so many descriptors free
                    with suppress(OSError):
                        while True:
                            taken.append(os.open(os.devnull, os.O_RDONLY))
                    for _ in range(min(int(order), len(taken))):
                        os.close(taken.pop())
                reasons = [problem.reason for problem in network.problems() if problem.kind == "no_more_files"]
                events = sum(message.group == "orders" for message in received)
                print(json.dumps({"reasons": reasons, "events": events, "missed": sum(missed)}), flush=True)


run = zmesh.run if sys.argv[3] == "uvloop" else asyncio.run
run(main(Path(sys.argv[1]), sys.argv[2]))
