"""The crash test of ``perf/durable.py --queue``. It kills and restarts the five nodes of a queue group, one at a time.

Every node publishes and consumes. Each message must take effect exactly once. To check this, all handlers record their
messages in one SQLite file, using ``zmesh.once``.
"""

from __future__ import annotations

import asyncio
import dataclasses
import os
import random
import tempfile
import time
from itertools import cycle
from pathlib import Path

import zmesh
from harness.durable_soak import ACCEPTED, BATCH_SIZE, DATABASE, NUMBER_BYTES, PROCESS_BITS, DeliveryChecker, recorder
from harness.mesh import announce, side
from harness.runner import START_S, Channel, Job, Process, Role
from harness.servers import node_port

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


class _Nodes:
    """Starts, restarts and stops the node processes of the test."""

    def __init__(self, home: str, messages: int, loop: str) -> None:
        self.checker = DeliveryChecker(Path(home) / ACCEPTED, Path(home) / DATABASE)
        addresses = [f"tcp://127.0.0.1:{node_port()}" for _ in range(NODES)]
        job = Job("soak.queue", 0, PAYLOAD_BYTES, messages, loop=loop, home=home)
        self._jobs = [
            dataclasses.replace(job, number=at, count=at, listen=address, address=addresses[0] if at else "")
            for at, address in enumerate(addresses)
        ]
        self.processes = [Process(self._jobs[0])]
        # Wait until the first node has created the mesh.
        self.processes[0].ask(START_S)
        self.processes += map(Process, self._jobs[1:])
        for process in self.processes[1:]:
            process.ask(START_S)

    def restart(self, number: int) -> None:
        """Restart a killed node. The new process numbers its messages from an unused range, to keep them unique."""
        job = self._jobs[number]
        self._jobs[number] = dataclasses.replace(job, count=job.count + NODES)
        self.processes[number].__exit__(None, None, None)
        self.processes[number] = Process(self._jobs[number])
        self.processes[number].ask(START_S)

    def end(self) -> None:
        """Shut down all nodes gracefully."""
        for process in self.processes:
            process.tell()
        for process in self.processes:
            process.__exit__(None, None, None)


def run(messages: int, seed: int, loop: str) -> int:
    """Kill and restart nodes until all messages are handled. Return 1 if a message was lost or applied twice."""
    rng = random.Random(seed)
    with tempfile.TemporaryDirectory(prefix="zmesh-soak-") as home:
        started = time.monotonic()
        kills = 0
        nodes = _Nodes(home, messages, loop)
        for number in cycle(range(NODES)):
            if _is_all_handled(nodes.checker, messages, rng.uniform(*UP_S)):
                break
            nodes.processes[number].kill()
            kills += 1
            time.sleep(rng.choice(DOWN_S))
            nodes.restart(number)
        elapsed_s = time.monotonic() - started
        # Give late duplicates time to arrive.
        time.sleep(1.0)
        nodes.end()
        checker = nodes.checker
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
        for name, value in lines.items():
            print(f"| {name} | {value} |", flush=True)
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


ROLES: dict[str, Role] = {"soak.queue": publish}
