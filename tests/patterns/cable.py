"""A TCP proxy between real sockets that can stop all traffic without telling either end."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager


class Cable:
    """What is sent while the cable is cut arrives when it is repaired, as after a network failure."""

    def __init__(self) -> None:
        self._is_whole = asyncio.Event()
        self.repair()

    def cut(self) -> None:
        self._is_whole.clear()

    def repair(self) -> None:
        self._is_whole.set()

    async def join(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, port: int) -> None:
        """Forward a connection's bytes in both directions, until one end closes it."""
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
        async with asyncio.TaskGroup() as pumps:
            pumps.create_task(self._pump(reader, far_writer))
            pumps.create_task(self._pump(far_reader, writer))

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(65536):
                await self._is_whole.wait()
                writer.write(data)
                await writer.drain()
        except OSError:
            """The other end is gone."""
        finally:
            writer.close()


@asynccontextmanager
async def cable(ports: Iterable[tuple[int, int]]) -> AsyncIterator[Cable]:
    """Listen on the first port of each pair, and forward to the second."""
    laid, connections = Cable(), set[asyncio.Task[None]]()

    def connected(port: int) -> object:
        async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.current_task()
            assert task is not None
            connections.add(task)
            await laid.join(reader, writer, port)

        return accept

    async with AsyncExitStack() as stack:
        for near, far in ports:
            server = await asyncio.start_server(connected(far), "127.0.0.1", near)
            stack.callback(server.close)
        try:
            yield laid
        finally:
            for task in connections:
                task.cancel()
            await asyncio.gather(*connections, return_exceptions=True)
