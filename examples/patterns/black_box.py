"""The messages of four topics are sharded across two workers.

python examples/patterns/black_box.py
"""

from __future__ import annotations

import asyncio
from collections import Counter

import zmq

from zmesh.patterns import AsyncBlackBoxReader, AsyncSnailPublisher

ANIMALS = (b"cat", b"dog", b"fish", b"snail")


async def main() -> None:
    """Publish until each worker has seen two topics, and print the topics of each."""
    async with (
        AsyncSnailPublisher("tcp://127.0.0.1:*") as publisher,
        AsyncBlackBoxReader(publisher.endpoint(), ["tcp://127.0.0.1:*"] * 2) as reader,
    ):
        with zmq.Context() as context, context.socket(zmq.PULL) as ann, context.socket(zmq.PULL) as bob:
            seen = {ann: Counter[bytes](), bob: Counter[bytes]()}
            for number, worker in enumerate(seen):
                worker.connect(reader.endpoint(f"worker {number}"))
            while min(map(len, seen.values())) < 2:
                for animal in ANIMALS:
                    publisher.publish(animal, b"news")
                await asyncio.sleep(0.01)
                for worker, topics in seen.items():
                    while worker.poll(0):
                        topics[worker.recv_multipart()[0]] += 1
            print(*(sorted(topics) for topics in seen.values()), sep="\n")


asyncio.run(main())
