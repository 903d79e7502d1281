"""The functions that the tests of ``bindings/`` call, and a TCP proxy from ``PROXY`` to ``NODE`` that they can cut."""

import asyncio
import os
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import zmesh

runs = Counter()
writers = set()
FLOATS = [number / 997 for number in range(997)] + [1.0, -0.0, 6.02e23, 1e300, 5e-324]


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
    if runs["refusals"] > 0:
        runs["refusals"] -= 1
        client_writer.close()
        return
    node_reader, node_writer = await asyncio.open_connection("127.0.0.1", port_of("NODE"))
    await asyncio.gather(copy(client_reader, node_writer), copy(node_reader, client_writer))


@zmesh.lifespan
async def lifespan(network):
    hosts = ["127.0.0.1", "::1"] if "PROXY_IPV6" in os.environ else ["127.0.0.1"]
    server = await asyncio.start_server(relay, hosts, port_of("PROXY"))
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
async def cross(context: zmesh.Context, key: str) -> None:
    """Update a key without having seen its value, as a node does that the value has not reached yet."""
    state = context.network.state
    # The policy lets the update pass on this worker. The node of the frontend has no policy.
    state.set_policy(key, zmesh.Resolution.LAST_WRITER)
    earlier = zmesh.DistributedState(state_id=key, agent_id=0, vector_clock={"elsewhere~1": 1})
    await state.put(key, b"bob;", seen=earlier)


@zmesh.function
def words(text: str):
    yield from text.split()


@zmesh.function
async def refuse(connections: int) -> int:
    """Make the proxy close its next connections, as Docker's does until the node listens."""
    runs["refusals"] = connections
    return connections


@zmesh.function
async def floats() -> list[float]:
    return FLOATS


@zmesh.function
async def changed_floats(values: list[float]) -> int:
    return sum(repr(got) != repr(sent) for got, sent in zip(values, FLOATS, strict=True))


@dataclass
class Point:
    x: int


@zmesh.function
async def values() -> tuple[
    None, int, bytes, set[int], dict[int, bool], Point, zmesh.Choice, datetime, timedelta, Decimal, float | None
]:
    """Return the values of the tables in the READMEs."""
    times = datetime(2030, 1, 2, tzinfo=UTC), timedelta(seconds=90)
    return None, 2**64, b"hi", {1}, {1: True}, Point(1), zmesh.Choice.RANDOM, *times, Decimal("1.10"), float("nan")
