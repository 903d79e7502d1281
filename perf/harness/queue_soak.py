"""``perf/durable.py --queue``: five nodes that publish to a queue and are its members, killed in turn.

Each message must be handled, and take effect once: the members commit to one SQLite file, with ``zmesh.once``.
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
from harness.durable_soak import ACCEPTED, CROWD, DATABASE, NUMBER_BYTES, PROCESS_BITS, Ledger, noting
from harness.mesh import announce, side
from harness.runner import START_S, Channel, Job, Process, Role
from harness.servers import node_port

NODES = 5
GROUP, QUEUE = "soak", "members"
FIRST_MEMBER, FIRST_PUBLISHER = 10, 20
PAYLOAD_BYTES = 256
UP_S = (0.5, 3.0)  # between two kills
DOWN_S = (0.5, 14.0)  # others take over after ten: so each second one is back before
PAUSE_S = 0.4  # of a publisher: so that there is something to do while nodes are killed
POLL_S = 0.2


@side
async def publish(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """A member, and a publisher until all have published enough together. Only what has returned is written down."""
    member = await network.register_agent(FIRST_MEMBER + job.number, handler=noting(job))
    await member.join_group(GROUP, queue=QUEUE)
    publisher = await network.register_agent(FIRST_PUBLISHER + job.number)
    announce(network, channel)
    accepted = Path(job.home) / ACCEPTED
    file = os.open(accepted, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    rest, first = bytes(PAYLOAD_BYTES - NUMBER_BYTES), job.count << PROCESS_BITS
    while accepted.stat().st_size // NUMBER_BYTES * CROWD < job.warmup:
        payloads = (number.to_bytes(NUMBER_BYTES, "big") + rest for number in range(first, first + CROWD))
        await asyncio.gather(*(publisher.publish(GROUP, payload, durable=True) for payload in payloads))
        os.write(file, first.to_bytes(NUMBER_BYTES, "big"))
        first += CROWD
        await asyncio.sleep(PAUSE_S)
    await channel.wait_async()


class _Nodes:
    """The processes, each known by its number, whatever run it is in."""

    def __init__(self, home: str, messages: int, loop: str) -> None:
        self.ledger = Ledger(Path(home) / ACCEPTED, Path(home) / DATABASE)
        addresses = [f"tcp://127.0.0.1:{node_port()}" for _ in range(NODES)]
        job = Job("soak.queue", 0, PAYLOAD_BYTES, messages, loop=loop, home=home)
        self._jobs = [
            dataclasses.replace(job, number=at, count=at, listen=address, address=addresses[0] if at else "")
            for at, address in enumerate(addresses)
        ]
        self.processes = [Process(self._jobs[0])]
        self.processes[0].ask(START_S)  # the mesh is made
        self.processes += map(Process, self._jobs[1:])
        for process in self.processes[1:]:
            process.ask(START_S)

    def start_again(self, number: int) -> None:
        """A killed one runs again."""
        job = self._jobs[number]
        self._jobs[number] = dataclasses.replace(job, count=job.count + NODES)
        self.processes[number].__exit__(None, None, None)
        self.processes[number] = Process(self._jobs[number])
        self.processes[number].ask(START_S)

    def end(self) -> None:
        """Let all leave."""
        for process in self.processes:
            process.tell()
        for process in self.processes:
            process.__exit__(None, None, None)


def run(messages: int, seed: int, loop: str) -> int:
    """Kill the nodes in turn until all is handled, and report. 1 where something was lost, or had its effect twice."""
    chance = random.Random(seed)  # the moments need not be secret
    with tempfile.TemporaryDirectory(prefix="zmesh-soak-") as home:
        started, kills, longest_s = time.monotonic(), 0, 0.0
        nodes = _Nodes(home, messages, loop)
        for number in cycle(range(NODES)):
            if _is_all_handled(nodes.ledger, messages, chance.uniform(*UP_S)):
                break
            nodes.processes[number].kill()
            kills += 1
            down_s = chance.choice(DOWN_S)
            longest_s = max(longest_s, down_s)
            time.sleep(down_s)
            nodes.start_again(number)
        elapsed_s = time.monotonic() - started
        time.sleep(1.0)  # what comes twice would come now
        nodes.end()
        ledger = nodes.ledger
        ledger.read()
        lines = {
            "seconds": f"{elapsed_s:,.0f}",
            "seed": f"{seed}",
            "nodes killed in turn (SIGKILL)": f"{kills}",
            "published (`publish` returned)": f"{ledger.accepted.count:,}",
            "handled, whose `publish` was killed before it returned": f"{ledger.unasked:,}",
            "handed out again, and left alone by `once`": f"{ledger.again:,}",
            "lost": f"{ledger.missing}",
            "doubled": f"{ledger.doubled}",
        }
        for name, value in lines.items():
            print(f"| {name} | {value} |", flush=True)
        return int(ledger.missing > 0 or ledger.doubled > 0)


def _is_all_handled(ledger: Ledger, messages: int, within_s: float) -> bool:
    """Whether all is published and handled within the time."""
    until = time.monotonic() + within_s
    while time.monotonic() < until:
        time.sleep(POLL_S)
        ledger.read()
        if ledger.accepted.count >= messages and not ledger.missing:
            return True
    return False


ROLES: dict[str, Role] = {"soak.queue": publish}
