"""What a limit has counted is not forgotten when a process restarts.

Each case uses up one limit, unit by unit, and returns how many units it has got. It calls ``restart`` after each unit.
The result must be the same whether that call does nothing, or restarts the process.
"""

import asyncio
from contextlib import suppress
from functools import partial
from itertools import count

import pytest

import zmesh
from tests.support.directed import directed, nodes_of, serve, spawn
from zmesh.functions.jobs.output import writer
from zmesh.functions.jobs.replay import journal

pytestmark = pytest.mark.computes

UNIT = "x" * 10_000
UNITS = 3
LIMIT_BYTES = int((UNITS + 0.5) * len(UNIT))
MAX_UNITS = 2 * UNITS  # A case ends here if its limit has failed.


# -- limits of one job -------------------------------------------------------------------------------------------------


async def units_of_job(mesh, restart, use, **options):
    """Run a job that calls ``use`` until that raises ``MessageTooLarge``. Its worker restarts after each new unit."""
    store, worker = await nodes_of(mesh, "worker")
    used = []

    @zmesh.function(durable=True, **options)
    async def spend(context: zmesh.Context) -> None:
        with suppress(zmesh.MessageTooLarge):
            for number in range(MAX_UNITS):
                await use(context, number)
                if number == len(used):
                    used.append(number)
                    await asyncio.sleep(2.0)

    await serve(worker, spend)
    result = store.call((await spawn(store, spend)).result)
    for units in count(1):
        await mesh.until(lambda: result.done() or len(used) >= units, 30.0)  # noqa: B023  # It is used at once.
        if result.done():
            await result
            return len(used)
        await asyncio.sleep(1.0)
        if await restart(worker):
            await serve(worker, spend)
    raise AssertionError


async def emit(context, _number):
    context.emit(UNIT)


async def emit_in_step(context, number):
    async def part(_number: int) -> None:
        context.emit(UNIT)

    await context.step(part, number)


async def step(context, number):
    async def part(_number: int) -> str:
        return UNIT

    await context.step(part, number)


async def sleep(context, _number):
    await context.sleep(1)


async def failed_attempts(mesh, restart, kind):
    store, worker = await nodes_of(mesh, "worker", durable_attempts=UNITS if kind == "message" else 10)
    failures = []
    policy = {"retries": UNITS - 1, "backoff_s": (5, 5)}

    async def fail() -> None:
        failures.append(mesh.now)
        raise ValueError

    @zmesh.function(durable=True, **(policy if kind == "job" else {}))
    async def job(context: zmesh.Context) -> None:
        await (fail() if kind == "job" else context.step_with(**policy)(fail))

    async def handle(_message):
        await asyncio.sleep(2.0)
        await fail()

    begin = partial(worker.agent, 9, handler=handle) if kind == "message" else partial(serve, worker, job)
    await begin()
    await asyncio.sleep(1.0)
    await (store.call((await store.agent(7)).send, 9, durable=True) if kind == "message" else spawn(store, job))
    for units in range(1, MAX_UNITS):
        with suppress(TimeoutError):
            async with asyncio.timeout(12.0):
                await mesh.until(lambda: len(failures) >= units, 30.0)  # noqa: B023  # It is used at once.
        if len(failures) < units:
            break
        await asyncio.sleep(0.05)
        if await restart(worker):
            await begin()
    return len(failures)


# -- limits of a node or of the mesh -----------------------------------------------------------------------------------


async def units_until(error, use, restart):
    for number in range(MAX_UNITS):
        try:
            await use(number)
        except error:
            return number
        await asyncio.sleep(1.0)
        await restart()
    return MAX_UNITS


async def stored_messages(mesh, restart):
    node = await mesh.node("sender", durable_limit_bytes=LIMIT_BYTES)

    async def send(_number):
        await node.call((await node.agent()).send, 9, UNIT.encode(), durable=True)

    return await units_until(zmesh.JournalError, send, partial(restart, node))


@zmesh.function(durable=True, concurrency_key=(), concurrency_per_key=UNITS)
async def hold(context: zmesh.Context, text: str = "") -> None:
    await context.sleep(3600)


async def unfinished_jobs(mesh, restart):
    """Each job counts as 16 KiB, and the queue may use a quarter of the setting."""
    node = await mesh.node("store", durable_limit_bytes=4 * UNITS * 16 * 1024)
    return await units_until(zmesh.BacklogFull, lambda _: spawn(node, hold, UNIT), partial(restart, node))


async def holders_of_key(mesh, restart):
    store, worker = await nodes_of(mesh, "worker")
    await serve(worker, hold)
    jobs = []
    for _ in range(MAX_UNITS):
        jobs.append(await spawn(store, hold))
        await asyncio.sleep(2.0)
        if await restart(worker):
            await serve(worker, hold)
    await asyncio.sleep(5.0)
    return len([job for job in jobs if (await store.call(job.status)).starts])


async def keys_in_store(mesh, restart):
    node = await mesh.node("store", store_limit_bytes=int((UNITS + 0.5) * 40 * len(UNIT)))

    def put(number):
        return node.call(node.network.state.strong(f"key{number}").put, 40 * UNIT.encode())

    return await units_until(zmesh.StoreFull, put, partial(restart, node))


CASES = {
    "output of a job": (partial(units_of_job, use=emit), (writer, "MAX_OUTPUT_BYTES", LIMIT_BYTES)),
    "output of steps": (partial(units_of_job, use=emit_in_step), (writer, "MAX_OUTPUT_BYTES", LIMIT_BYTES)),
    "output in the size of a job": (partial(units_of_job, use=emit), (journal, "MAX_DATA_BYTES", LIMIT_BYTES)),
    "size of a history": (partial(units_of_job, use=step), (journal, "MAX_DATA_BYTES", LIMIT_BYTES)),
    "steps": (partial(units_of_job, use=step), (journal, "MAX_STEPS", UNITS)),
    "sleeps": (partial(units_of_job, use=sleep), (journal, "MAX_STEPS", UNITS)),
    "retries of a job": (partial(failed_attempts, kind="job"), None),
    "retries of a step": (partial(failed_attempts, kind="step"), None),
    "attempts of a durable message": (partial(failed_attempts, kind="message"), None),
    "stored messages": (stored_messages, None),
    "unfinished jobs": (unfinished_jobs, None),
    "holders of a concurrency key": (holders_of_key, None),
    "budget of the store": (keys_in_store, None),
}


@pytest.mark.parametrize(
    "event", ["crash", *(pytest.param(each, marks=pytest.mark.slow) for each in ("shutdown", "nothing"))]
)
@pytest.mark.parametrize("limit", CASES)
@partial(directed, longest_s=600.0)
async def test_limit_is_the_same_after_restarts(mesh, monkeypatch, limit, event):
    case, constant = CASES[limit]
    if constant is not None:
        monkeypatch.setattr(*constant)  # The real values would take minutes to reach.

    async def restart(node):
        if event == "shutdown":
            await node.leave()
        if event != "nothing":
            await node.start()
        return event != "nothing"

    assert await case(mesh, restart) == UNITS
