"""The functions that the tests of ``bindings/`` call, and a TCP proxy from ``PROXY`` to ``NODE`` that they can cut."""

import asyncio
import os
from collections import Counter
from contextlib import suppress

import zmesh

runs = Counter()
writers = set()


def port_of(variable):
    return int(os.environ[variable].rpartition(":")[2])


async def copy(reader, writer):
    writers.add(writer)
    with suppress(OSError):
        while data := await reader.read(65536):
            if writer in writers:
                writer.write(data)
    writer.close()


async def relay(client_reader, client_writer):
    node_reader, node_writer = await asyncio.open_connection("127.0.0.1", port_of("NODE"))
    await asyncio.gather(copy(client_reader, node_writer), copy(node_reader, client_writer))


@zmesh.lifespan
async def lifespan(network):
    server = await asyncio.start_server(relay, "127.0.0.1", port_of("PROXY"))
    yield
    server.close()


@zmesh.function
async def count(name: str, wait_s: float = 0) -> int:
    """Return the number of calls with this name."""
    runs[name] += 1
    await asyncio.sleep(wait_s)
    return runs[name]


@zmesh.function
async def cut(name: str, silently: bool = False) -> int:
    """Like ``count``, but the first call breaks the proxy's connections, so that its reply is lost."""
    runs[name] += 1
    while runs[name] == 1 and writers:
        writer = writers.pop()
        if not silently:
            writer.close()
    return runs[name]


@zmesh.function
def words(text: str):
    yield from text.split()
