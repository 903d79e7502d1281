"""A client fetches a file in chunks of 64 KiB, with at most 64 chunks in transit.

python examples/patterns/transfer.py
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from pathlib import Path

from zmesh.patterns import AsyncTransferClient, AsyncTransferServer

FILE = Path(sys.executable)  # Any file would do.
CHUNK_BYTES = 64 * 1024


def read(name: bytes, number: int) -> bytes | None:
    """Return one chunk of the file, or None at its end."""
    with FILE.open("rb") as file:
        file.seek(number * CHUNK_BYTES)
        return file.read(CHUNK_BYTES) or None


async def main() -> None:
    """Download the file, and compare it with the original."""
    async with AsyncTransferServer("tcp://127.0.0.1:*") as server, AsyncTransferClient(server.endpoint()) as client:
        serving = asyncio.create_task(server.serve(lambda name, number: asyncio.to_thread(read, name, number)))
        whole = b"".join([chunk async for chunk in client.fetch(b"python")])
        print("whole" if whole == await asyncio.to_thread(FILE.read_bytes) else "damaged")
        serving.cancel()


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main())
