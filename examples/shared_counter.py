"""Several workers add to one counter at once, without a lock, and no addition is lost.

python examples/shared_counter.py watch           # in one terminal
python examples/shared_counter.py count 10000     # in others, as many as you like, on any machine of the mesh

Workers keep counting during a network partition, and their counts converge when it heals.
"""

from __future__ import annotations

import asyncio
import sys

import zmesh


async def watch() -> None:
    """Print the shared counter whenever it changes."""
    async with zmesh.AgentNetwork() as network:
        async for done in network.state.counter("jobs").watch():
            print(f"jobs done: {done:,}")


async def count(times: int) -> None:
    """Do some jobs, and count each."""
    async with zmesh.AgentNetwork() as network:
        jobs = network.state.counter("jobs")
        for _ in range(times):
            await asyncio.sleep(0.001)  # This simulates a job.
            await jobs.add()
        print(f"counted {times:,} jobs, and knows of {await jobs.value():,}")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["watch"]:
            work = watch()
        case ["count", times] if times.isdecimal():
            work = count(int(times))
        case _:
            sys.exit(__doc__)
    try:
        zmesh.run(work)
    except KeyboardInterrupt:
        pass
    except zmesh.NetworkError as error:
        sys.exit(f"{error}")
