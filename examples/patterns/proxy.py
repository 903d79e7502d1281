"""Two servers and a client that know only the proxy's addresses.

python examples/patterns/proxy.py
"""

from __future__ import annotations

import asyncio

import zmq
import zmq.asyncio

from zmesh.patterns import AsyncLazyPirateClient, AsyncRequestProxy


async def serve(context: zmq.asyncio.Context, endpoint: str, name: str) -> None:
    """Answer with the server's name."""
    with context.socket(zmq.REP) as server:
        server.connect(endpoint)
        while True:
            (request,) = await server.recv_multipart()
            await server.send(name.encode() + b" has heard " + request)


async def main() -> None:
    """Send six requests through the proxy."""
    with zmq.asyncio.Context() as context:
        async with AsyncRequestProxy("tcp://127.0.0.1:*", "tcp://127.0.0.1:*") as proxy:
            servers = [asyncio.create_task(serve(context, proxy.endpoint("servers"), name)) for name in ("one", "two")]
            async with AsyncLazyPirateClient(proxy.endpoint("clients")) as client:
                for number in range(6):
                    print(await client.request(b"request %d" % number))
            for server in servers:
                server.cancel()
            await asyncio.gather(*servers, return_exceptions=True)
            print(proxy.statistics())


with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:  # On Windows, zmq.asyncio needs this loop.
    runner.run(main())
