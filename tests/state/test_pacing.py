"""A loop of reads and writes lets the event loop run, but not in the middle of an update.

The nodes run in the simulator, where nothing can block, so the pacer gets a clock that the test advances.
"""

import asyncio
from functools import partial

import pytest

from tests.support.directed import directed
from tests.support.real_meshes import node_of
from zmesh import ConsistencyLevel

HANDLER_ID = 7


class BlockingClock:
    def __init__(self, node):
        self.now = 0.0
        node_of(node.network).state_host.weak.pacer._clock = lambda: self.now

    def block(self, seconds):
        self.now += seconds


async def started(mesh):
    node = await mesh.node("sensor")
    await node.call(node.network.state.keys)
    return node, node.network.state, BlockingClock(node)


async def yields(operation):
    """Return whether other tasks could run during an operation."""
    ticks = []
    asyncio.get_running_loop().call_soon(ticks.append, None)
    await operation()
    return bool(ticks)


@directed
async def test_other_nodes_follow_a_blocking_loop_of_writes(mesh):
    sensor, state, clock = await started(mesh)
    display = await mesh.node("display")
    await display.call(display.network.state.keys)
    seen = []

    async def follow():
        async for value in display.network.state.key("reading", int).watch():
            seen.append(value)
            if value == 9:
                return

    async def measure():
        for reading in range(10):
            clock.block(0.11)
            await state.key("reading", int).put(reading)

    await asyncio.gather(display.call(follow), sensor.call(measure))
    assert seen[-9:] == list(range(1, 10))


@directed
async def test_a_loop_of_any_operation_yields(mesh):
    node, state, clock = await started(mesh)

    async def repeat(operation):
        found = []
        for _ in range(5):
            clock.block(0.06)
            found.append(await yields(operation))
        return found

    for operation in (
        partial(state.put, "key", b""),
        partial(state.put, "causal", b"", consistency=ConsistencyLevel.CAUSAL),
        partial(state.get, "key"),
        partial(state.siblings, "key"),
        partial(state.contents, "key"),
        partial(state.delete, "key"),
        state.counter("counter").add,
        state.flag("flag").enable,
        state.flag("flag").disable,
        state.flag("flag").value,
    ):
        assert await node.call(repeat, operation) == [False, False, True, False, True], operation


@pytest.mark.parametrize(
    "script",
    [
        "get:a block put:a | get:a block put:a | get:a",
        "get:a block get:b block put:a block put:b | get:a",
        "put:a put:b block | put:a put:b block | put:a put:b",
        "put:first put:a put:b put:a block put:b | put:a",
        "put:a block put:b block put:c block put:d | put:e put:f",
        "get:a block put:b put:b put:a",
    ],
)
@directed
async def test_a_task_yields_only_between_its_updates(mesh, script):
    """A bar marks where the task must yield."""
    node, state, clock = await started(mesh)
    operations = {"get": state.get, "put": partial(state.put, data=b"")}
    found = []

    async def run():
        for step in script.replace("|", "").split():
            name, _, key = step.partition(":")
            if name == "block":
                clock.block(0.11)
            elif await yields(partial(operations[name], key)):
                found.append("|")
            found.append(step)

    await node.call(run)
    assert " ".join(found) == script


@directed
async def test_a_task_that_has_suspended_starts_a_new_turn(mesh):
    node, state, clock = await started(mesh)

    async def run():
        await state.put("a", b"")
        await asyncio.sleep(0)
        clock.block(5.0)
        return await yields(partial(state.get, "a"))

    assert not await node.call(run)


@directed
async def test_short_handlers_keep_their_order_and_a_long_one_yields(mesh):
    node, state, clock = await started(mesh)
    has_yielded = []

    async def update(count):
        for _ in range(count):
            clock.block(0.3)
            await state.get("a")
            await state.put("a", b"")

    async def handle(message):
        has_yielded.append(await yields(partial(update, message.payload[0])))

    await node.agent(HANDLER_ID, handler=handle)
    sender = await node.agent(HANDLER_ID + 1)

    async def send():
        for count in [3] * 10 + [7]:
            await sender.send(HANDLER_ID, bytes([count]))

    await node.call(send)
    await mesh.until(lambda: len(has_yielded) == 11, 5.0)
    assert has_yielded == [False] * 10 + [True]
