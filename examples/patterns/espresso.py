"""A publisher, a subscriber, and a third program that watches both.

python examples/patterns/espresso.py
"""

from __future__ import annotations

import asyncio
import contextlib

import zmq

from zmesh.patterns import AsyncEspressoProxy, AsyncSnailPublisher, AsyncSnailSubscriber


async def main() -> None:
    """Publish until a message arrives, and print what the subscriber and the proxy's monitoring socket received."""
    async with (
        AsyncSnailPublisher("tcp://127.0.0.1:*") as publisher,
        AsyncEspressoProxy(publisher.endpoint(), "tcp://127.0.0.1:*", "tcp://127.0.0.1:*") as proxy,
    ):
        with zmq.Context() as context, context.socket(zmq.SUB) as watcher:
            watcher.connect(proxy.endpoint("tap"))
            watcher.subscribe(b"")
            async with AsyncSnailSubscriber(proxy.endpoint("subscribers"), topics=[b"price."]) as subscriber:
                heard = asyncio.create_task(subscriber.next())
                while not heard.done() or not watcher.poll(0):
                    publisher.publish(b"price.fish", b"12")
                    await asyncio.sleep(0.01)
                print("subscriber:", heard.result())
                print("watcher:", watcher.recv_multipart())


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main())
