"""A primary and a backup server. The primary stops, and the backup takes over with a higher fencing token.

python examples/patterns/binary_star.py
"""

from __future__ import annotations

import asyncio

from zmesh.patterns import AsyncBinaryStarClient, AsyncBinaryStarServer, Pulse

CLIENTS = ["tcp://127.0.0.1:5571", "tcp://127.0.0.1:5572"]
SERVERS = ["tcp://127.0.0.1:5573", "tcp://127.0.0.1:5574"]


async def serve(name: str, number: int) -> None:
    """Answer until cancelled."""

    async def handle(frames: list[bytes], token: int) -> bytes:
        return f"{frames[0].decode()} answered by {name} under {token}".encode()

    pulse = Pulse(heartbeat_s=0.5, silence_s=2.0)
    own, peer = SERVERS[number], SERVERS[1 - number]
    async with AsyncBinaryStarServer(CLIENTS[number], own, peer, is_primary=number == 0, pulse=pulse) as server:
        await server.serve(handle)


async def main() -> None:
    """Send six requests, and stop the primary after the third."""
    ann, bob = (asyncio.create_task(serve(name, number)) for number, name in enumerate(("Ann", "Bob")))
    async with AsyncBinaryStarClient(CLIENTS, timeout_s=1.0, tries=30) as client:
        for number in range(6):
            if number == 3:
                ann.cancel()
            print((await client.request(b"question %d" % number))[0].decode())
    bob.cancel()


asyncio.run(main())
