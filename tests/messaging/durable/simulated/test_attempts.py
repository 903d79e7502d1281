"""A handler of durable messages sees the number of the attempt, and ends the retries with ``InvalidArguments``."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

import pytest

import zmesh
from tests.support.directed import directed

WORKER = 7


async def pair(mesh, **settings):
    return await mesh.node("shop", **settings), await mesh.node("desk", **settings)


def send(node, payloads, to=WORKER):
    return node.call(lambda: asyncio.gather(*(node.network.send(to, each, durable=True) for each in payloads)))


async def publish(node, values):
    await asyncio.sleep(1)
    for value in values:
        await node.call(node.network.topic("orders", int).publish, value, durable=True)


async def letters(node):
    return [(letter.error, letter.attempts) for letter in await node.call(node.network.dead_letters)]


def judge(seen, value, attempt):
    """The value 1 fails twice, and 2 is invalid."""
    seen.append((value, attempt))
    if value == 1 and attempt < 3:
        raise OSError("busy")
    if value == 2:
        raise zmesh.InvalidArguments("no such order")


EXPECTED = [(0, 1), (1, 1), (1, 2), (1, 3), (2, 1), (3, 1)]
REJECTED = [("zmesh.InvalidArguments: no such order", 1)]


@pytest.mark.parametrize("kind", ["def", "async def", "loop"])
@directed
async def test_agent_sees_its_attempts_and_rejects_a_message(mesh, kind):
    shop, desk = await pair(mesh)
    seen = []

    def handle(message):
        judge(seen, int(message.payload), message.attempt)

    async def handle_later(message):
        await asyncio.sleep(0.01)
        handle(message)

    async def read():
        async for message in agent:
            handle(message)

    async def keep_reading():
        while True:
            with suppress(OSError, zmesh.InvalidArguments):
                return await asyncio.create_task(read())

    agent = await desk.agent(WORKER, handler={"def": handle, "async def": handle_later}.get(kind))
    if kind == "loop":
        desk.call(keep_reading)
    await send(shop, [b"0", b"1", b"2", b"3"])
    await mesh.until(lambda: len(seen) == len(EXPECTED), 20)
    assert seen == EXPECTED
    assert await letters(desk) == REJECTED
    assert desk.statistics.handlers_failed == (0 if kind == "loop" else 2)


@pytest.mark.parametrize("kind", ["subscriber", "loop"])
@directed
async def test_subscriber_sees_its_attempts_and_rejects_an_event(mesh, kind):
    shop, desk = await pair(mesh)
    seen = []

    @zmesh.subscriber("orders", queue="billing", durable=True)
    async def bill(event: zmesh.Event[int]) -> None:
        judge(seen, event.value, event.attempt)

    async def keep_reading():
        while len(seen) < len(EXPECTED):
            with suppress(OSError, zmesh.InvalidArguments):
                async with desk.network.topic("orders", int).subscribe(queue="billing", durable=True) as events:
                    async for event in events:
                        await bill(event)

    if kind == "loop":
        desk.call(keep_reading)
    else:
        await desk.call(desk.network.serve, bill)
    await publish(shop, range(4))
    await mesh.until(lambda: len(seen) >= len(EXPECTED), 60)
    assert sorted(seen) == EXPECTED
    assert await letters(desk) == REJECTED


@zmesh.actor
@dataclass
class Till:
    @zmesh.subscriber("orders", queue="billing", durable=True)
    @zmesh.function
    async def bill(self, event: zmesh.Event[int]) -> None:
        judge([], event.value, event.attempt)


@directed
async def test_subscriber_in_an_actor_rejects_an_event(mesh):
    shop, desk = await pair(mesh)
    await desk.call(desk.network.serve, Till)
    await publish(shop, [2])
    await mesh.until(lambda: desk.incidents("dead_letter"), 20)
    ((error, attempts),) = await letters(desk)
    assert (error.startswith("zmesh.InvalidArguments: "), attempts) == (True, 1)


@pytest.mark.parametrize("ends", ["task", "program"])
@directed
async def test_rejection_that_ends_a_loop_for_good_makes_a_dead_letter(mesh, ends):
    shop, desk = await pair(mesh)
    agent = await desk.agent(WORKER)

    async def read():
        async for message in agent:
            judge([], int(message.payload), message.attempt)

    async def program():
        try:
            await read()
        except zmesh.InvalidArguments as error:
            await desk.network.__aexit__(type(error), error, None)

    await send(shop, [b"2"])
    if ends == "program":
        await desk.call(program)
        await desk.start()
    else:
        with pytest.raises(zmesh.InvalidArguments):
            await desk.call(lambda: asyncio.create_task(read()))
    await asyncio.sleep(1)
    assert await letters(desk) == REJECTED


@pytest.mark.parametrize("callee", ["agent", "function", "signature"])
@directed
async def test_invalid_arguments_of_a_nested_call_are_retried(mesh, callee):
    shop, desk = await pair(mesh, durable_attempts=3)

    @zmesh.function
    async def check(order: int) -> None:
        judge([], order, 1)

    async def handle(_message):
        if callee == "agent":
            await desk.network.request(9, b"")
        else:
            await desk.network.remote(check)(2 if callee == "function" else "two")

    await shop.call(shop.network.serve, check)
    await shop.agent(9, handler=lambda _: judge([], 2, 1))
    await desk.agent(WORKER, handler=handle)
    await asyncio.sleep(1)
    await send(shop, [b""])
    await mesh.until(lambda: desk.incidents("dead_letter"), 20)
    ((error, attempts),) = await letters(desk)
    assert (error.partition(":")[0], attempts) == ("InvalidArguments", 3)


@directed
async def test_attempts_continue_at_another_worker_and_start_again_after_a_replay(mesh):
    shop, desk = await pair(mesh, durable_attempts=3)
    seen = []

    async def fail(message):
        seen.append(message.attempt)
        await asyncio.sleep(10_000 if len(seen) == 2 else 0)
        raise OSError("busy")

    await desk.agent(WORKER, ["work"], handler=fail)
    await asyncio.sleep(1)
    await send(shop, [b""], zmesh.Capability("work"))
    await mesh.until(lambda: len(seen) == 2, 10)
    await asyncio.sleep(1)
    mesh.power_off("desk")
    await shop.agent(8, ["work"], handler=fail)
    await mesh.until(lambda: shop.incidents("dead_letter"), 100)
    (letter,) = await shop.call(shop.network.dead_letters)
    await shop.call(shop.network.replay_dead_letters, [letter.letter])
    await mesh.until(lambda: len(seen) == 4, 10)
    assert seen == [1, 2, 3, 1]


@directed
async def test_attempt_that_was_killed_counts(mesh):
    shop, desk = await pair(mesh)
    seen = []

    async def handle(message):
        seen.append(message.attempt)
        await asyncio.sleep(10_000)

    await send(shop, [b""])
    for _ in range(3):
        await desk.agent(WORKER, handler=handle)
        await asyncio.sleep(5)
        await desk.start()
    assert seen == [1, 2, 3]


@pytest.mark.parametrize("to", [WORKER, zmesh.Capability("work")])
@pytest.mark.parametrize("grace_period_s", [0.001, 0.3])
@pytest.mark.parametrize("count", [30, 300])
@directed
async def test_graceful_restarts_count_no_attempt(mesh, to, grace_period_s, count):
    shop, desk = await pair(mesh, grace_period_s=grace_period_s)
    attempts = {}

    async def handle(message):
        attempts[int(message.payload)] = message.attempt
        await asyncio.sleep(0.11)

    await desk.agent(WORKER, ["work"], handler=handle)
    await asyncio.sleep(1)
    await send(shop, [b"%d" % number for number in range(count)], to)
    for _ in range(3):
        await asyncio.sleep(0.5)
        await desk.leave()
        await desk.start()
        await desk.agent(WORKER, ["work"], handler=handle)
    await mesh.until(lambda: len(attempts) == count, 80)
    assert set(attempts.values()) == {1}


@pytest.mark.parametrize("to", [WORKER, zmesh.Capability("work")])
@pytest.mark.parametrize("open_s", [None, 0, 1])
@directed
async def test_agent_that_is_closed_before_it_reads_uses_up_no_attempt(mesh, to, open_s):
    shop, desk = await pair(mesh, durable_attempts=2)

    async def open_and_close():
        agent = await desk.network.register_agent(WORKER, ["work"])
        if open_s is not None:
            await asyncio.sleep(open_s)
        await agent.close()

    first = await desk.agent(WORKER, ["work"])
    await asyncio.sleep(1)
    await send(shop, [b"0", b"1"], to)
    await asyncio.sleep(1)
    await desk.call(first.close)
    for _ in range(4):
        await desk.call(open_and_close)
        await asyncio.sleep(0.2)
    await desk.agent(WORKER, ["work"], handler=(got := []).append)
    await mesh.until(lambda: len(got) == 2, 10)
    assert [(message.payload, message.attempt) for message in got] == [(b"0", 1), (b"1", 1)]
