"""A plain function stays in its thread while events wait, and each event is still handled on its own."""

from __future__ import annotations

import asyncio
import contextvars
import threading

import zmesh
from tests.support.real_meshes import Mesh, in_loop, until

USER = contextvars.ContextVar("user", default=None)


async def publish_burst(network, values, topic="numbers"):
    agent = await network.register_agent()
    return [await agent.publish(topic, zmesh.pack(value), encoding=zmesh.Encoding.PACKED) for value in values]


@in_loop
async def test_each_event_of_a_burst_has_its_own_variables_and_outcome(tmp_path):
    is_open = threading.Event()
    seen = []

    async def later(number):
        await asyncio.sleep(0)
        seen.append((number, USER.get()))

    @zmesh.subscriber("numbers", queue="counters")
    def count(number: int) -> object:
        is_open.wait()
        if number == 300:
            return later(number)
        seen.append((number, USER.get()))
        USER.set(number)
        return 1 / (number % 100 - 50)

    async with Mesh(tmp_path) as mesh:
        network = await mesh.node("desk")
        await network.serve(count)
        receipts = await publish_burst(network, [*range(400), "text", 401])
        is_open.set()
        outcomes = await asyncio.gather(*(each.handled() for each in receipts), return_exceptions=True)
    assert seen == [(number, None) for number in (*range(400), 401)]
    assert [at for at, each in enumerate(outcomes) if isinstance(each, zmesh.NetworkError)] == [50, 150, 250, 350, 400]


@in_loop
async def test_no_event_begins_after_the_subscriber_has_closed(tmp_path):
    gates = {0: threading.Event(), 100: threading.Event()}
    seen = []
    threads = set()

    @zmesh.subscriber("numbers")
    def count(number: int) -> None:
        seen.append(number)
        threads.add(threading.current_thread())
        if number in gates:
            gates[number].wait()

    async with Mesh(tmp_path) as mesh:
        network = await mesh.node("desk")
        agent = await network.serve(count)
        await publish_burst(network, range(400))
        gates[0].set()
        await until(lambda: 100 in seen, "the function blocks in the middle of the burst")
        closing = asyncio.create_task(agent.close())
        await until(lambda: network.statistics().lost_agent_closed == 299, "the backlog is dropped")
        gates[100].set()
        await closing
    await until(lambda: not any(each.is_alive() for each in threads), "the threads have ended")
    assert seen == list(range(101))
