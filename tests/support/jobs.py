"""Jobs and their large values, for the tests of jobs and of the store below them."""

import random
from contextlib import aclosing

import zmesh
from tests.support.real_meshes import node_of

KIB = 1024
MIB = 2**20


IMAGE = random.Random(1).randbytes(MIB + 1000)  # three chunks


def store_of(node):
    return node_of(node).state_host.strong.client


async def chunk_keys(node):
    """The keys of all chunks and manifests."""
    items, _ = await store_of(node).items("~job/", 5.0)
    return [item.key for item in items if "/chunk/" in item.key or "/state/" in item.key]


async def first_chunk(node, prefix):
    """Wait until a chunk is stored, and return it."""
    async with aclosing(store_of(node).watch_prefix(f"{prefix}chunk/0/", 1)) as changes:
        return (await anext(changes))[0].value


@zmesh.function(durable=True, concurrency=1)
async def approve(context: zmesh.Context, what: str) -> str:
    return what if await context.input(f"Ship {what}?", bool) else ""


@zmesh.function(durable=True)
async def keep(data: bytes) -> bytes:
    return data


async def until(job, state):
    async for status in job.watch():
        if status.state == state:
            return status
    raise AssertionError(f"{job} has ended without being {state}")


async def serving(mesh, *functions, **settings):
    node = await mesh.node("worker", **settings)
    for function in functions:
        await node.serve(function)
    return node
