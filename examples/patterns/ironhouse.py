"""A server that accepts Ann as a client, but not Bob.

python examples/patterns/ironhouse.py
"""

from __future__ import annotations

import asyncio

import zmq

from zmesh.errors import RequestTimeout
from zmesh.patterns import AsyncTransferClient, AsyncTransferServer, Certificate, IronhouseDoor


async def read(name: bytes, number: int) -> bytes | None:
    """Serve a file that consists of one chunk."""
    return b"the secret recipe" if number == 0 else None


async def main() -> None:
    """Let Ann and Bob each try to download the recipe."""
    server, ann, bob = (Certificate.generate() for _ in range(3))
    with zmq.Context() as context, IronhouseDoor(context, {ann.public: "Ann"}):
        endpoint, options = "tcp://127.0.0.1:5571", server.ironhouse_options()
        async with AsyncTransferServer(endpoint, options=options, context=context) as serving:
            task = asyncio.create_task(serving.serve(read))
            for name, certificate in (("Ann", ann), ("Bob", bob)):
                client = AsyncTransferClient(endpoint, timeout_s=1.0, options=certificate.client_options(server.public))
                async with client:
                    try:
                        print(name, "has", [chunk async for chunk in client.fetch(b"recipe")])
                    except RequestTimeout:
                        print(name, "has nothing")
            task.cancel()


asyncio.run(main())
