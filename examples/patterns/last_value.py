"""A subscriber that joins late gets the latest prices from a last-value cache.

python examples/patterns/last_value.py
"""

from __future__ import annotations

import asyncio

import zmq

from zmesh.patterns import AsyncLastValueCache, AsyncNumberedSubscriber, Published

SOURCE, CACHE = "tcp://127.0.0.1:5582", "tcp://127.0.0.1:5583"


async def main() -> None:
    """Publish the prices first, and then read the latest ones from the cache with a new subscriber."""
    with zmq.Context() as context, context.socket(zmq.XPUB) as source:
        source.bind(SOURCE)
        async with AsyncLastValueCache([SOURCE], CACHE):
            await asyncio.to_thread(source.recv)  # Wait until the cache has subscribed.
            for fish, price in ((b"cod", b"7"), (b"eel", b"9"), (b"cod", b"8")):
                source.send_multipart([fish, price])
            async with AsyncNumberedSubscriber(CACHE) as subscriber:
                prices: dict[bytes, bytes] = {}
                while prices != {b"cod": b"8", b"eel": b"9"}:
                    item = await subscriber.receive()
                    if isinstance(item, Published):
                        prices[item.topic] = item.frames[0]
                        print(f"{item.topic.decode()} costs {item.frames[0].decode()}")


asyncio.run(main())
