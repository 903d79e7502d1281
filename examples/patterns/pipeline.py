"""Three workers share 70 tasks, and the fastest worker gets the most.

python examples/patterns/pipeline.py
"""

from __future__ import annotations

import asyncio
from collections import Counter

from zmesh.patterns import AsyncParanoidPirateWorker, AsyncPipeline


async def work(endpoint: str, name: bytes, seconds: float) -> None:
    """Reply to each task with the worker's name, after a delay of ``seconds``."""

    async def handle(frames: list[bytes]) -> list[bytes]:
        await asyncio.sleep(seconds)
        return [name, *frames]

    async with AsyncParanoidPirateWorker(endpoint) as worker:
        await worker.serve(handle)


async def main() -> None:
    """Count the tasks that each worker completes."""
    async with AsyncPipeline("tcp://127.0.0.1:*") as pipeline:
        speeds = {b"quick": 0.01, b"steady": 0.02, b"slow": 0.04}
        workers = [asyncio.create_task(work(pipeline.endpoint(), *speed)) for speed in speeds.items()]
        done: Counter[bytes] = Counter()
        async for _, (name, _) in pipeline.results(b"%d" % number for number in range(70)):
            done[name] += 1
        print(dict(done))
        for worker in workers:
            worker.cancel()
        await asyncio.gather(*workers, return_exceptions=True)


asyncio.run(main())
