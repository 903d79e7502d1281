"""A client sends requests to two servers, and fails over transparently when one of them stops.

python examples/patterns/freelance.py
"""

from __future__ import annotations

import asyncio

from zmesh.patterns import AsyncFreelanceClient, AsyncFreelanceServer


async def serve(name: str, server: AsyncFreelanceServer) -> None:
    """Answer until cancelled."""

    async def handle(frames: list[bytes]) -> bytes:
        return f"{frames[0].decode()} answered by {name}".encode()

    async with server:
        await server.serve(handle)


async def main() -> None:
    """Send six requests, and stop the first server after the third."""
    endpoints = ["tcp://127.0.0.1:5561", "tcp://127.0.0.1:5562"]
    first, second = (
        asyncio.create_task(serve(name, AsyncFreelanceServer(endpoint)))
        for name, endpoint in zip(("Ann", "Bob"), endpoints, strict=True)
    )
    async with AsyncFreelanceClient(endpoints, timeout_s=0.5) as client:
        for number in range(6):
            if number == 3:
                first.cancel()
            print((await client.request(b"question %d" % number))[0].decode())
    second.cancel()


asyncio.run(main())
