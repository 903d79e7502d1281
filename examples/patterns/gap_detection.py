"""A late subscriber receives earlier messages, and learns how many of them are no longer available.

python examples/patterns/gap_detection.py
"""

from __future__ import annotations

import asyncio

from zmesh.patterns import AsyncNumberedPublisher, AsyncNumberedSubscriber, Missed


async def main() -> None:
    """Publish twenty messages, and then start a subscriber that asks for all of them."""
    async with AsyncNumberedPublisher("tcp://127.0.0.1:5581", kept_bytes=1000) as publisher:
        for number in range(20):
            publisher.publish(b"news", b"message %d" % number)
        async with AsyncNumberedSubscriber("tcp://127.0.0.1:5581", [b"news"], from_first=True) as subscriber:
            async for item in subscriber:
                if isinstance(item, Missed):
                    print(f"{item.messages} messages of {item.topic.decode()} are lost")
                    continue
                print(item.frames[0].decode())
                if item.frames[0] == b"message 19":
                    return


asyncio.run(main())
