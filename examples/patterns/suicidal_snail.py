"""A subscriber that needs 10 ms for each message, but gets one every 5 ms. It notices that and gives up.

python examples/patterns/suicidal_snail.py
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time

from zmesh.patterns import AsyncSnailPublisher, SnailSubscriber, TooSlow


def act_on_prices(endpoint: str) -> None:
    """Process prices more slowly than they arrive."""
    with SnailSubscriber(endpoint, topics=[b"price."], max_delay_s=0.5) as subscriber:
        try:
            while message := subscriber.next():
                print(message[0].decode(), int(message[1]))
                time.sleep(0.01)
        except TooSlow as error:
            print(f"I give up: {error}")


async def main() -> None:
    """Publish until the subscriber has given up."""
    async with AsyncSnailPublisher("tcp://127.0.0.1:*") as publisher:
        subscriber = asyncio.create_task(asyncio.to_thread(act_on_prices, publisher.endpoint()))
        for price in itertools.count():
            publisher.publish(b"price.fish", b"%d" % price)
            await asyncio.sleep(0.005)
            if subscriber.done():
                break


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main())
