"""A job queue on one node, and workers on others. A late reply exposes a bug in the naive queue.

    python examples/work_queue/work_queue.py queue 5        # in one terminal: five jobs
    python examples/work_queue/work_queue.py worker 2       # in others: a worker, as agent 2, 3, ...

Every job must be done once. ``HastyQueue`` hands out a job and forgets it. If a worker is paused or partitioned for a
second, its request times out, the late reply is dropped, and the job in that reply is lost. ``test_work_queue.py``
finds a seed where that happens. ``CarefulQueue`` remembers each worker's job until the worker reports it as done.
"""

from __future__ import annotations

import asyncio
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Iterable

import zmesh

QUEUE = 1
REQUEST_TIMEOUT_S = 0.5
PAUSE_S = 0.2


class HastyQueue:
    """Gives each job to the worker that asks first."""

    def __init__(self, jobs: Iterable[bytes]) -> None:
        self.waiting = deque(jobs)

    def handle(self, message: zmesh.AgentMessage) -> bytes:
        """Handle the requests ``take`` and ``done JOB``."""
        word, _, job = message.payload.partition(b" ")
        return self.take(message.from_agent) if word == b"take" else self.done(message.from_agent, job)

    def take(self, worker: int) -> bytes:
        """Return the next job, or empty bytes if no job is left."""
        return self.waiting.popleft() if self.waiting else b""

    def done(self, worker: int, job: bytes) -> bytes:
        """Acknowledge that the worker has finished the job."""
        return b""


class CarefulQueue(HastyQueue):
    """Keeps giving a worker the same job until the worker reports it as done."""

    def __init__(self, jobs: Iterable[bytes]) -> None:
        super().__init__(jobs)
        self.given: dict[int, bytes] = {}

    def take(self, worker: int) -> bytes:
        """Return the worker's unfinished job, or assign a new job."""
        if worker not in self.given and self.waiting:
            self.given[worker] = self.waiting.popleft()
        return self.given.get(worker, b"")

    def done(self, worker: int, job: bytes) -> bytes:
        """Mark the job as finished. A duplicate report has no effect."""
        if self.given.get(worker) == job:
            del self.given[worker]
        return b""


async def serve(network: zmesh.AgentNetwork, queue: HastyQueue) -> None:
    """Run the queue's node."""
    async with network:
        await network.register_agent(QUEUE, ["queue"], handler=queue.handle)
        await asyncio.Event().wait()


async def work(network: zmesh.AgentNetwork, worker: int, do: Callable[[bytes], Awaitable[None]]) -> None:
    """Run a worker's node, which takes and processes jobs forever."""
    async with network:
        agent = await network.register_agent(worker)
        while True:
            job = await ask(agent, b"take")
            if job:
                await do(job)
                await ask(agent, b"done " + job)
            else:
                await asyncio.sleep(PAUSE_S)


async def ask(agent: zmesh.Agent, question: bytes) -> bytes:
    """Ask the queue until it answers."""
    while True:
        try:
            return (await agent.request(QUEUE, question, timeout_s=REQUEST_TIMEOUT_S)).payload
        except zmesh.RequestTimeout, zmesh.PeerLost, zmesh.UnknownAgent:
            await asyncio.sleep(PAUSE_S)


async def main(role: str, number: int) -> None:
    """Run the queue or a worker on a real network."""

    async def do(job: bytes) -> None:
        print(f"worker {number} does {job.decode()}", flush=True)
        await asyncio.sleep(PAUSE_S)

    if role == "queue":
        network = zmesh.AgentNetwork(zmesh.NetworkConfig(node_id="queue"))
        await serve(network, CarefulQueue(b"job %d" % job for job in range(number)))
    else:
        await work(zmesh.AgentNetwork(zmesh.NetworkConfig(node_id=f"worker{number}")), number, do)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["queue" | "worker" as part, count] if count.isdecimal():
            program = main(part, int(count))
        case _:
            sys.exit(__doc__)
    try:
        zmesh.run(program)
    except KeyboardInterrupt:
        pass
    except zmesh.NetworkError as error:
        sys.exit(f"{error}")
