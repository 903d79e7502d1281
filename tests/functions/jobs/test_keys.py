"""Golden vectors of the keys under which a job's operations are stored. Stored jobs depend on them.

``keys.json`` was written by zmesh 0.6.0. Never change a line of it.
"""

import asyncio
import contextlib
import dataclasses
import itertools
import json
import select
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import msgspec
import pytest

import zmesh
from tests.functions.jobs.test_races import on_rig
from tests.functions.jobs.test_store import Stored
from tests.support.directed import nodes_of, serve
from zmesh import JobState
from zmesh.base.model import message_sources
from zmesh.functions.jobs.replay.history import decode_entry
from zmesh.state.protocol.kv_store import Delete, Put

pytestmark = pytest.mark.computes
VECTORS = Path(__file__).with_name("keys.json")
# An entry of each storage format has this many elements. Format 4 has the same entries as format 3.
ELEMENTS = {3: 2, 5: 13, 6: None}


@dataclasses.dataclass
class Order:
    number: int
    colour: str = "red"


def negate(number: int) -> int:
    return -number


async def hang() -> None:
    await asyncio.Event().wait()


def pack(order: Order, tags: set[str], boxes: int = 1) -> int:
    return boxes * len(tags) + order.number


@zmesh.function
def weigh(number: int) -> int:
    return number


@zmesh.function(durable=True)
def ship(number: int) -> int:
    return number


@zmesh.as_step
def refund(order: int, reason: str = "") -> str:
    return f"{order} {reason}"


async def every_operation(context, rig):
    """Returns the idempotency keys and the ids of the children."""
    keys = [context.key(), context.key(), context.key("payment")]

    async def charge(context: zmesh.Context) -> list[str]:
        await context.step(negate, -1)
        key = context.key()
        rig.refuse("charge", 1)
        return [key, (await context.network.remote(ship).spawn(1)).id]

    async def member(number):
        await context.step(negate, -2)
        await context.step_with(id="shared")(negate, number)
        return [context.key("member"), (await context.network.remote(ship).spawn(2)).id]

    for _ in range(2):
        await context.step(pack, Order(7), {"a", "b"})
    await context.step(pack, Order(7), boxes=2, tags=set())
    await context.step(context.network.remote(weigh), 3)
    await context.step_with(id="named")(pack, Order(8), set())
    await context.step_with(id="named")(lambda number=4: number)
    with contextlib.suppress(ConnectionError):
        await context.step(charge, context)
    keys += await context.step(charge, context)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(0.1):
            await context.step(hang)

    await refund(17)
    await refund(order=42, reason="late")
    transport = zmesh.step_transport(httpx.MockTransport(lambda _: httpx.Response(200)))
    async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as client:
        await client.get("/orders?page=2")
        await client.post("/chat", content=b'{"prompt": "Hello"}')

    await context.sleep(0.25)
    await context.sleep(0.123)
    for question_id in None, "named":
        with contextlib.suppress(TimeoutError):
            await context.input("Anybody?", id=question_id, timeout_s=0.1)
    child = await context.network.remote(ship).spawn(3)
    await (await context.network.remote(ship).spawn_as("named", 3)).result()
    return [*keys, child.id, *itertools.chain(*await asyncio.gather(member(1), member(2)))]


def line_of(key, entry):
    """The checksums of a call with an id are left out, because ``keys.json`` has none."""
    origin = entry.origin
    hashes = [each.hex() for each in (entry.digest, entry.spelling, origin.task, origin.arguments)]
    numbers = [entry.tries, entry.occurrence, origin.ordinal, *(entry.checksums if entry.spelling else ())]
    return " | ".join(map(str, [entry.label, key, entry.name, entry.alias, entry.scope, *hashes, *numbers]))


@pytest.mark.parametrize("storage_format", ELEMENTS)
@on_rig
async def test_a_job_that_began_in_any_format_gets_the_released_keys(rig, storage_format):
    keys = []

    async def job(context: zmesh.Context) -> None:
        await context.step(negate, -1)
        await context.input("Begin?")
        keys.extend(await every_operation(context, rig))
        await context.input("End?")

    async def spawn_with_a_fixed_uid():
        clock, _ = message_sources.get()
        token = message_sources.set((clock, lambda: "a" * 32))
        try:
            return await rig.store.network.remote(rig.function).spawn()
        finally:
            message_sources.reset(token)

    rig.store, rig.worker = await nodes_of(rig.mesh, "worker")
    rig.options = {}
    await rig.serve(job)
    rig.job = await rig.store.call(spawn_with_a_fixed_uid)
    await serve(rig.store, weigh)
    await serve(rig.store, ship)
    await rig.until(JobState.ASKING)
    for name, stored in (await rig.data()).items():
        write = Delete(stored.key)
        if name.startswith("step "):
            shortened = msgspec.msgpack.decode(stored.value)[: ELEMENTS[storage_format]]
            write = Put(stored.key, msgspec.msgpack.encode(shortened))
        if name.startswith(("step ", "event ")):
            await rig.store.call(lambda write=write: Stored(rig.store.network).write(write))
    await rig.restart()
    await rig.do("answer", "yes")
    await rig.mesh.until(lambda: bool(keys), 10.0)
    await rig.until(JobState.ASKING)

    data = await rig.data()
    entries = {name: decode_entry(data[name].value) for name in data if name.startswith(("step ", "event "))}
    lines = [line_of(name, entry) for name, entry in entries.items() if entry.step.kind not in ("wakeups", "scope")]
    expected = json.loads(VECTORS.read_text())[str(storage_format)]
    assert keys == expected["keys"]
    assert sorted(lines) == expected["entries"]


@on_rig
async def test_threads_that_ask_for_the_first_keys_at_once_get_different_ones(rig):
    async def job(context: zmesh.Context) -> list[str]:
        barrier = threading.Barrier(4)

        def ask(_number: int) -> str:
            barrier.wait()
            # Let the other threads run at every call, so that all of them meet in the same function.
            sys.setprofile(lambda *_: select.select([], [], [], 1e-5))
            return context.key()

        with ThreadPoolExecutor(barrier.parties) as threads:
            return list(threads.map(ask, range(barrier.parties)))

    await rig.start(job)
    await rig.until(JobState.DONE)
    assert len(set(await rig.do("result"))) == 4
