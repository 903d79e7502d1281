"""A loop of reads and writes lets the event loop run, but not in the middle of an update.

The nodes run in the simulator, where nothing can block, so the pacer gets a clock that the test advances.
"""

import asyncio
from functools import partial
from itertools import pairwise, product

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
async def test_a_task_that_has_suspended_starts_a_new_time_slice(mesh):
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


# In these loop bodies, "#" stands for the number of the iteration, and "?" marks a write in every seventh one.
UPDATING_LOOPS = [
    "get:total put:orders get:price put:total",
    "get:price put:orders get:total put:orders get:price put:total",
    "get:total# put:orders get:price put:total#",
    "get:total put:orders get:price# put:total",
    "get:total# put:orders get:amount# put:log get:price put:total#",
    "get:total get:count put:count get:price put:total",
    "get:total get:count put:count get:price# put:total",
    "get:a get:b put:a get:c put:b",
    "get:total put:log put:log put:log put:total",
    "get:total get:price get:price get:price put:total",
    "get:highest put:samples get:sample put?:highest",
]
OTHER_LOOPS = [
    "put:a",
    "get:a get:b",
    "get:stop get:gain put:out",
    "get:in# put:out#",
    "get:in#",
    "get:stop put:out get:gain",
]


async def run_loop(state, clock, body, step_s, has_setting):
    """Return the times of the loop's yields, and the keys whose updates they have split."""
    times, split, stale, read = [], [], set(), set()
    clock.now = 0.0
    if has_setting:
        await state.get("setting")
    for number in range(max(50, round(6 / step_s / len(body.split())))):
        for step in body.replace("#", str(number)).split():
            name, _, key = step.partition(":")
            if name == "put?" and number % 7 != 6:
                continue
            register = state.register(key)
            clock.block(step_s)
            if await yields(register.value if name == "get" else partial(register.set, 0)):
                times.append(clock.now)
                stale |= read
            if name == "get":
                read.add(key)
                stale.discard(key)
            elif key in stale:
                split.append(key)
    return times, split


@pytest.mark.sweep
@pytest.mark.parametrize("body", UPDATING_LOOPS + OTHER_LOOPS)
@directed
async def test_loop_keeps_yielding_without_splitting_an_update(mesh, body):
    node, state, clock = await started(mesh)
    for step_s, has_setting in product([0.013, 0.07, 1.5], [False, True]):
        times, split = await node.call(run_loop, state, clock, body, step_s, has_setting)
        assert split == [], (step_s, has_setting)
        usual_s = 0.3 + 2 * len(body.split()) * step_s
        grace_periods = 2 if "#" in body else int(has_setting)
        assert times[0] <= usual_s + 5 * step_s + grace_periods * max(1, 8 * step_s), (step_s, has_setting)
        assert max(later - earlier for earlier, later in pairwise([*times, clock.now])) <= usual_s


@directed
async def test_loop_whose_updates_always_overlap_still_yields(mesh):
    node, state, clock = await started(mesh)
    times, _ = await node.call(run_loop, state, clock, "get:a put:b get:b put:a", 0.02, False)
    assert 3 < times[0] < 3.3
