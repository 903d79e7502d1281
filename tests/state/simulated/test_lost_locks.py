"""A task that has lost its lock can no longer write to shared state, and no other work is affected."""

import asyncio
from contextlib import AsyncExitStack, suppress

import pycrdt
import pytest

import zmesh
from tests.support.directed import directed, nodes_of, serve, spawn
from tests.support.lock_losses import WRITES, revoke
from zmesh.testing import Delay, Rule


async def holder_in(mesh):
    _, robot = await nodes_of(mesh, "robot")
    await robot.call(robot.network.state.strong("created").put, b"")
    return robot


async def lose(node, lock):
    await revoke(node.network, lock)
    await lock.lost()


async def outcome_of(write):
    try:
        await write
    except zmesh.LockLost:
        return "refused"
    return "written"


def add(node):
    return outcome_of(node.network.state.counter("count").add())


async def add_later(node, is_due):
    await is_due.wait()
    return await add(node)


@pytest.mark.parametrize("kind", ["lock", "election"])
@directed
async def test_every_write_is_refused_from_the_loss_of_a_lock_until_its_release(mesh, kind):
    robot = await holder_in(mesh)
    state = robot.network.state

    async def outcomes():
        return {await outcome_of(write(state, name)) for name, write in WRITES.items()}

    async def hold():
        lock = robot.coordinator.lock("door") if kind == "lock" else robot.coordinator.leader("door").lead()
        for _ in range(2):
            async with lock:
                assert await outcomes() == {"written"}
                count = await state.counter("counter").value()
                await lose(robot, lock)
                assert await outcomes() == {"refused"}
                assert await state.counter("counter").value() == count
                assert await state.transact(lambda transaction: transaction.get("created")) == b""
            assert await outcomes() == {"written"}

    await robot.call(hold)


@pytest.mark.parametrize("write", ["put EVENTUAL", "strong put"])
@directed
async def test_paused_holder_does_not_overwrite_its_successor(mesh, write):
    robot = await holder_in(mesh)
    successor = mesh.nodes[0]

    async def hold():
        async with robot.coordinator.lock("door", ttl_s=3):
            await asyncio.sleep(2)
            return await outcome_of(WRITES[write](robot.network.state, "key"))

    holding = robot.call(hold)
    await asyncio.sleep(1)
    with mesh.paused("robot"):
        await successor.call(successor.coordinator.lock("door").acquire)
    assert await holding == "refused"


@pytest.mark.parametrize("lost", [0, 1, 2])
@directed
async def test_store_checks_all_nested_locks_before_the_holder_knows_of_a_loss(mesh, lost):
    robot = await holder_in(mesh)

    async def hold():
        async with AsyncExitStack() as stack:
            locks = [await stack.enter_async_context(robot.coordinator.lock(name)) for name in "abc"]
            await revoke(robot.network, locks[lost])
            assert locks[lost].is_held
            assert await outcome_of(robot.network.state.strong("key").put(b"")) == "refused"
            await locks[lost].release()
            await robot.network.state.strong("key").put(b"")

    await robot.call(hold)


@directed
async def test_task_writes_under_more_locks_than_a_transaction_has_conditions(mesh):
    hub = await mesh.node("hub")

    async def hold():
        locks = await asyncio.gather(*(hub.coordinator.lock(str(number)).acquire() for number in range(130)))
        await hub.network.state.strong("key").put(b"")
        await lose(hub, locks[0])
        return await outcome_of(hub.network.state.strong("key").put(b""))

    assert await hub.call(hold) == "refused"


@directed
async def test_lock_guards_the_caller_of_acquire_until_any_task_releases_it_or_it_is_taken_again(mesh):
    robot = await holder_in(mesh)

    async def release(lock):
        await lock.release()

    async def hold():
        for free in (lambda lock: lock.release(), release, lambda _: robot.coordinator.lock("door").acquire()):
            lock = await asyncio.create_task(robot.coordinator.lock("door").acquire())
            await lose(robot, lock)
            assert await add(robot) == "refused"
            await asyncio.create_task(free(lock))
            assert await add(robot) == "written"

    await robot.call(hold)


@directed
async def test_task_that_outlives_its_block_is_stopped_only_if_the_lock_was_lost(mesh):
    robot = await holder_in(mesh)

    async def hold(*, is_lost):
        is_over = asyncio.Event()
        async with robot.coordinator.lock("door") as lock:
            survivor = asyncio.create_task(add_later(robot, is_over))
            if is_lost:
                await lose(robot, lock)
        is_over.set()
        return await survivor

    assert await robot.call(hold, is_lost=False) == "written"
    assert await robot.call(hold, is_lost=True) == "refused"


@directed
async def test_strong_write_that_the_release_overtakes_succeeds(mesh):
    robot = await holder_in(mesh)

    async def hold():
        async with robot.coordinator.lock("door"):
            # A write with a ttl first gets a lease.
            writing = asyncio.create_task(robot.network.state.strong("key").put(b"", ttl_s=60))
            await asyncio.sleep(0)
        return await outcome_of(writing)

    assert await robot.call(hold) == "written"


@directed
async def test_handlers_singletons_and_jobs_that_begin_under_a_lock_do_not_inherit_it(mesh):
    robot = await holder_in(mesh)
    outcomes = {}

    async def record(name):
        outcomes[name] = await add(robot)

    @zmesh.function(durable=True)
    async def job() -> None:
        await record("job")

    async def hold():
        async with robot.coordinator.lock("door") as lock:
            await lose(robot, lock)
            agent = await robot.network.register_agent(handler=lambda _message: record("handler"))
            await agent.send(agent.agent_id, b"")
            await robot.coordinator.singleton("work", lambda: record("singleton"))
            await robot.network.serve(job)
            await (await robot.network.remote(job).spawn()).result()
            await asyncio.sleep(1)
            await robot.network.leave_network()

    await robot.call(hold)
    assert outcomes == {"handler": "written", "singleton": "written", "job": "written"}


@directed
async def test_step_of_a_job_is_guarded_by_the_jobs_lock_and_its_failure_is_recorded(mesh):
    robot = await holder_in(mesh)

    async def write() -> None:
        await robot.network.state.counter("count").add()

    @zmesh.function(durable=True)
    async def job(context: zmesh.Context) -> str:
        async with robot.coordinator.lock("door") as lock:
            await lose(robot, lock)
            return await outcome_of(context.step(write))

    await serve(robot, job)
    assert await robot.call((await spawn(robot, job)).result) == "refused"


async def start_work(node, kind, work):
    """Run ``work()`` as a singleton, a periodic task, or the handler of a keyed agent."""
    if kind == "singleton":
        return await node.coordinator.singleton("work", work)
    if kind == "periodic":
        return await node.coordinator.every(0.5, work, name="work")

    class Agent:
        def handle(self, _message):
            return work()

    agents = await node.coordinator.keyed("work", lambda _key, _state: Agent())
    with suppress(zmesh.NetworkError):
        await agents.request("key")
    return None


@pytest.mark.parametrize("kind", ["singleton", "periodic", "keyed"])
@directed
async def test_task_of_work_that_has_lost_its_lease_is_stopped(mesh, kind):
    robot = await holder_in(mesh)
    is_over = asyncio.Event()
    survivors = []

    async def work():
        survivors.append(asyncio.create_task(add_later(robot, is_over)))
        await asyncio.Event().wait()

    robot.call(start_work, robot, kind, work)
    await mesh.until(lambda: survivors, 10)
    with mesh.partition("robot"):
        await asyncio.sleep(12)
    await robot.call(is_over.set)
    await mesh.until(survivors[0].done, 10)
    assert survivors[0].result() == "refused"


@directed
async def test_stopped_singleton_cleans_up_and_its_surviving_task_is_stopped(mesh):
    robot = await holder_in(mesh)
    outcomes = []

    async def run():
        is_over = asyncio.Event()
        survivors = []

        async def work():
            survivors.append(asyncio.create_task(add_later(robot, is_over)))
            try:
                await asyncio.Event().wait()
            finally:
                outcomes.append(await add(robot))

        singleton = await start_work(robot, "singleton", work)
        await asyncio.sleep(1)
        await singleton.stop()
        is_over.set()
        outcomes.append(await survivors[0])

    await robot.call(run)
    assert outcomes == ["written", "refused"]


@directed
async def test_writes_of_a_singleton_wait_for_a_late_renewal(mesh):
    robot = await holder_in(mesh)
    is_due = asyncio.Event()
    outcomes = []

    async def write(term):
        async with robot.network.state.document("notes") as doc:
            await is_due.wait()
            assert not term.is_held
            doc["text"] = pycrdt.Text("late")
            outcomes.append(await add(robot))
            assert term.is_held
        async with robot.network.state.document("notes") as doc:
            outcomes.append(str(doc.get("text", type=pycrdt.Text)))

    await robot.call(robot.coordinator.singleton, "work", lambda term: asyncio.create_task(write(term)))
    await asyncio.sleep(3)
    with mesh.rules(Rule(sources=("store",), delay=Delay.fixed(1.0))):
        await asyncio.sleep(0.8)
        await robot.call(is_due.set)
    await mesh.until(lambda: len(outcomes) == 2, 10)
    assert outcomes == ["written", "late"]


@directed
async def test_change_of_a_document_that_was_refused_is_not_shared_with_a_later_one(mesh):
    robot = await holder_in(mesh)
    notes = robot.network.state.document("notes")

    def assert_refused(text):
        with pytest.raises(ExceptionGroup) as raised:
            text += " too late"
        assert raised.group_contains(zmesh.LockLost)

    async def hold():
        async with notes as doc:
            async with robot.coordinator.lock("door") as lock:
                text = doc["text"] = pycrdt.Text("on time")
                await lose(robot, lock)
                assert_refused(text)
            assert_refused(text)
        async with notes as doc:
            return str(doc.get("text", type=pycrdt.Text))

    assert await robot.call(hold) == "on time"
