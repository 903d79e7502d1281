"""A request is submitted before its worker exists, and answered as soon as the worker starts.

python examples/patterns/titanic.py
"""

from __future__ import annotations

import asyncio
import tempfile
from pathlib import Path

from zmesh.patterns import AsyncMajordomoBroker, AsyncMajordomoWorker, AsyncTitanicClient, AsyncTitanicServer


async def shout(frames: list[bytes]) -> bytes:
    return frames[0].upper()


async def main(file: Path) -> None:
    """Submit a request, start its worker, and fetch the reply."""
    async with (
        AsyncMajordomoBroker("tcp://127.0.0.1:*") as broker,
        AsyncTitanicServer(broker.endpoint(), file, retry_s=0.2),
        AsyncTitanicClient(broker.endpoint()) as client,
    ):
        request_id = await client.submit("shout", b"nobody is here yet")
        print("on the disk, and not done:", await client.fetch(request_id))
        async with AsyncMajordomoWorker(broker.endpoint(), "shout") as worker:
            serving = asyncio.create_task(worker.serve(shout))
            print("done:", await client.wait(request_id, timeout_s=10.0))
            serving.cancel()


with tempfile.TemporaryDirectory() as directory:
    asyncio.run(main(Path(directory) / "titanic.db"))
