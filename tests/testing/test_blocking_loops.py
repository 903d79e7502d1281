"""The simulated process of ``blocking_loops.py`` behaves as a real one does."""

from __future__ import annotations

import asyncio
import socket
from functools import partial

import pytest

from zmesh.testing import Place, World, blocking_loops
from zmesh.testing.blocking_loops import BlockingProcess, PollingLoop
from zmesh.transport import zeromq


async def order_of_callbacks(make_readable) -> list[str]:
    loop = asyncio.get_running_loop()
    order = []
    loop.call_later(0, order.append, "timer")
    make_readable(lambda: order.append("reader"))
    loop.call_soon(lambda: loop.call_soon(order.append, "next iteration"))
    loop.call_soon(order.append, "callback")
    for _ in range(3):
        await asyncio.sleep(0)
    return order


def test_polling_loop_orders_callbacks_readers_and_timers_as_asyncio_does() -> None:
    real = asyncio.SelectorEventLoop()
    near, far = socket.socketpair()
    far.close()

    def read_once(read) -> None:
        real.add_reader(near, lambda: (real.remove_reader(near), read()))

    with near:
        expected = real.run_until_complete(order_of_callbacks(read_once))
    real.close()

    loop = PollingLoop(lambda: 0.0, pytest.fail)
    readers = []
    loop.poll_with(lambda: readers and loop.call_soon(readers.pop()))
    task = loop.create_task(order_of_callbacks(readers.append))
    loop.run_ready()
    assert task.result() == expected == ["callback", "reader", "timer", "next iteration"]


def test_simulated_readers_take_as_many_frames_at_a_time_as_real_ones() -> None:
    assert blocking_loops.FRAMES_PER_TICK == zeromq.FRAMES_PER_TICK


@pytest.mark.parametrize(("suspended_s", "returns_after_s"), [(0.0, 100.0), (200.0, 201.0)])
def test_frames_wait_while_a_call_blocks_and_only_a_suspension_stops_heartbeats(suspended_s, returns_after_s) -> None:
    world = World(0)
    seen = {}

    async def robot(place: Place) -> None:
        def handle(message) -> None:
            seen[message.payload] = world.now
            if message.payload == b"first":
                world.after(1.0, process.suspend, suspended_s)
                process.block(100.0)
                seen["returned"] = world.now

        process = world.host("robot").process
        async with place.network as network:
            await network.register_agent(1, handler=handle)
            await asyncio.Event().wait()

    async def desk(place: Place) -> None:
        async with place.network as network:
            agent = await network.register_agent()
            await agent.send(1, b"first", wait_for_ready=True)
            await asyncio.sleep(0.5)
            await agent.send(1, b"second")
            await asyncio.sleep(20.0)
            seen["nodes up"] = len(network.registry.records_up())
            await asyncio.Event().wait()

    world.add("robot", partial(BlockingProcess, main=robot)).start()
    world.add("desk", partial(BlockingProcess, main=desk)).start()
    world.run_for(250.0)
    world.close()
    assert seen["returned"] - seen[b"first"] == pytest.approx(returns_after_s, abs=0.01)
    assert seen[b"second"] >= seen["returned"]
    assert seen["nodes up"] == (1 if suspended_s else 2)
