"""Kills the five nodes of a queue group in turn, and restarts each after 0.5 s or 14 s.

Run: ``python -m tests.crashes queue --messages 20000``.

Every node publishes and consumes. Each message must take effect exactly once. To check this, all handlers record their
messages in one SQLite file, using ``zmesh.once``.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from dataclasses import replace
from itertools import cycle
from pathlib import Path

from harness.launcher import Channel, Job
from harness.mesh import announce, side
from harness.servers import node_port

import zmesh
from tests.crashes.durable_messages import (
    ACCEPTED,
    BATCH_SIZE,
    DATABASE,
    NUMBER_BYTES,
    PROCESS_BITS,
    DeliveryChecker,
    recorder,
)
from tests.crashes.nodes import CrashingNodes, show

NODES = 5
GROUP, QUEUE = "soak", "members"
FIRST_MEMBER, FIRST_PUBLISHER = 10, 20
PAYLOAD_BYTES = 256
UP_S = (0.5, 3.0)  # range of the pause before each kill
# A killed node stays down for one of these two times. Other nodes take over its messages after 10 s, so the test covers
# restarts both before and after a takeover.
DOWN_S = (0.5, 14.0)
# Publishers pause between batches, so that their work lasts through several kills.
PAUSE_S = 0.4
POLL_S = 0.2


@side
async def publish(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Run a node that both consumes and publishes. Publishing stops at ``job.warmup`` messages across all nodes."""
    member = await network.register_agent(FIRST_MEMBER + job.number, handler=recorder(job))
    await member.join_group(GROUP, queue=QUEUE)
    publisher = await network.register_agent(FIRST_PUBLISHER + job.number)
    announce(network, channel)
    accepted = Path(job.home) / ACCEPTED
    file = os.open(accepted, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    rest, first = bytes(PAYLOAD_BYTES - NUMBER_BYTES), job.count << PROCESS_BITS
    while accepted.stat().st_size // NUMBER_BYTES * BATCH_SIZE < job.warmup:
        payloads = (number.to_bytes(NUMBER_BYTES, "big") + rest for number in range(first, first + BATCH_SIZE))
        await asyncio.gather(*(publisher.publish(GROUP, payload, durable=True) for payload in payloads))
        os.write(file, first.to_bytes(NUMBER_BYTES, "big"))
        first += BATCH_SIZE
        await asyncio.sleep(PAUSE_S)
    await channel.wait_async()


def _start(nodes: CrashingNodes, messages: int, loop: str) -> None:
    addresses = [f"tcp://127.0.0.1:{node_port()}" for _ in range(NODES)]
    job = Job("tests.crashes.queue_group.publish", warmup=messages, loop=loop)
    # Wait until the first node has created the mesh. The others then connect to it.
    nodes.start(replace(job, listen=addresses[0]))
    for process in [nodes.launch(replace(job, number=at, count=at, listen=addresses[at])) for at in range(1, NODES)]:
        process.ask()


def run(messages: int, seed: int, loop: str) -> int:
    """Kill and restart nodes until all messages are handled. Return 1 if a message was lost or applied twice."""
    rng = random.Random(seed)
    with CrashingNodes() as nodes:
        started = time.monotonic()
        kills = 0
        checker = DeliveryChecker(nodes.home / ACCEPTED, nodes.home / DATABASE)
        _start(nodes, messages, loop)
        for number in cycle(range(NODES)):
            if _is_all_handled(checker, messages, rng.uniform(*UP_S)):
                break
            nodes.processes[number].kill()
            kills += 1
            time.sleep(rng.choice(DOWN_S))
            # The new process numbers its messages from an unused range, to keep them unique.
            nodes.restart(number, count=nodes.processes[number].job.count + NODES).ask()
        elapsed_s = time.monotonic() - started
        # Give late duplicates time to arrive.
        time.sleep(1.0)
        nodes.end()
        checker.read()
        lines = {
            "seconds": f"{elapsed_s:,.0f}",
            "seed": f"{seed}",
            "nodes killed in turn (SIGKILL)": f"{kills}",
            "published (`publish` returned)": f"{checker.accepted.count:,}",
            "handled, whose `publish` was killed before it returned": f"{checker.unlogged:,}",
            "redelivered, and deduplicated by `once`": f"{checker.again:,}",
            "lost": f"{checker.missing}",
            "applied twice": f"{checker.doubled}",
        }
        show(lines)
        return int(checker.missing > 0 or checker.doubled > 0)


def _is_all_handled(checker: DeliveryChecker, messages: int, within_s: float) -> bool:
    """Wait up to ``within_s``, and return whether all messages have been published and handled."""
    until = time.monotonic() + within_s
    while time.monotonic() < until:
        time.sleep(POLL_S)
        checker.read()
        if checker.accepted.count >= messages and not checker.missing:
            return True
    return False
