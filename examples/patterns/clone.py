"""Two clients share a replicated map, which survives the failure of the primary server.

python examples/patterns/clone.py
"""

from __future__ import annotations

import asyncio

from zmesh.patterns import AsyncCloneClient, AsyncCloneServer, Pulse

SERVERS = ["tcp://127.0.0.1:5591", "tcp://127.0.0.1:5595"]
PULSE = Pulse(heartbeat_s=0.5, silence_s=2.0)


async def serve(number: int) -> None:
    """Run one server of the pair."""
    async with AsyncCloneServer(SERVERS[number], peer=SERVERS[1 - number], is_primary=number == 0, pulse=PULSE):
        await asyncio.Event().wait()


async def main() -> None:
    """Set prices, stop the first server, and continue with the second."""
    first, second = (asyncio.create_task(serve(number)) for number in range(2))
    async with AsyncCloneClient(SERVERS, pulse=PULSE) as ann, AsyncCloneClient(SERVERS, b"/eel", pulse=PULSE) as bob:
        await ann.set(b"/cod/price", b"7")
        await ann.set(b"/eel/price", b"9")
        print("Bob hears of", await bob.receive())
        await asyncio.sleep(4.0)  # Give the second server time to copy the map.
        first.cancel()
        await ann.set(b"/eel/price", b"10", lifetime_s=60.0)
        print("the second server has", await ann.items())
    second.cancel()


asyncio.run(main())
