"""A queue, two workers and a client. Here they share a process, but each can have its own.

python examples/patterns/paranoid_pirate.py
"""

from __future__ import annotations

import asyncio
import contextlib

from zmesh.patterns import AsyncLazyPirateClient, AsyncParanoidPirateQueue, AsyncParanoidPirateWorker


async def work(name: str, endpoint: str) -> None:
    """Handle requests until cancelled."""

    async def handle(frames: list[bytes]) -> bytes:
        await asyncio.sleep(0.1)
        return f"{frames[0].decode()} done by {name}".encode()

    async with AsyncParanoidPirateWorker(endpoint) as worker:
        await worker.serve(handle)


async def main() -> None:
    """Send six requests through the queue."""
    async with AsyncParanoidPirateQueue("tcp://127.0.0.1:*", "tcp://127.0.0.1:*") as queue:
        workers = [asyncio.create_task(work(name, queue.endpoint("workers"))) for name in ("Ann", "Bob")]
        async with AsyncLazyPirateClient(queue.endpoint("clients")) as client:
            for number in range(6):
                (answer,) = await client.request(b"job %d" % number)
                print(answer.decode())
        for worker in workers:
            worker.cancel()
        await asyncio.gather(*workers, return_exceptions=True)


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main())
