"""The next holder of a lock, and each party to a job, reads what the previous one has written."""

import asyncio

import pytest

import zmesh
from tests.support.directed import directed, knows, nodes_of, serve, spawn
from tests.support.real_meshes import node_of
from zmesh.state.strong.locks import HANDOVER_S


class Relay:
    """A writer and a reader of one key, between which only the Raft store can carry a notice."""

    def __init__(self, mesh):
        self._mesh = mesh
        self._is_reading = False

    async def start(self):
        self.store, self.writer, self.reader = await nodes_of(self._mesh, "writer", "reader")
        await self.store.call(self.store.network.state.strong("created").put, b"")
        await self.writer.call(self.writer.network.state.key("key", str).put, "old")
        await asyncio.sleep(3)
        assert await self.reader.call(self.reader.network.state.key("key", str).get) == "old"
        return self

    async def write(self) -> None:
        await self.writer.network.state.key("key", str).put("new")
        # The write is not replicated until the writer's disk can commit it.
        self.writer.host.disk.conditions.sync_error = 1.0

    async def read(self) -> str | None:
        self._is_reading = True
        return await self.reader.network.state.key("key", str).get()

    async def run(self, writing, reading):
        """Await ``writing()`` and then ``reading()``, and return the result of the second.

        Links pass notices on too. So the two nodes are never connected at once before the read has begun, and the node
        of the Raft store is restarted in between.
        """
        with self._mesh.partition("reader"):
            await writing()
            self._mesh.kill("store")
        with self._mesh.partition("writer"):
            await self.store.start()
            await self._mesh.until(lambda: knows(self.store, self.reader), 10)
            await self.reader.call(self.reader.network.state.strong("created", timeout_s=10).get)
            outcome = asyncio.ensure_future(reading())
            await self._mesh.until(lambda: self._is_reading, 25, "the read")
        self.writer.host.disk.conditions.sync_error = 0.0
        return await outcome


def lock_of(node, kind):
    if kind == "lock":
        return node.coordinator.lock("door")
    return node.coordinator.leader("door").lead(b"address")


async def under_lock(node, kind, work):
    async with lock_of(node, kind):
        return await work()


@pytest.mark.parametrize(("kind", "other_keys"), [("lock", 0), ("lock", 1500), ("election", 40)])
@directed
async def test_next_holder_reads_what_the_previous_one_has_written(mesh, kind, other_keys):
    relay = await Relay(mesh).start()

    async def write():
        for number in range(other_keys):
            await relay.writer.network.state.counter(str(number)).add()
        await relay.write()

    async def writing():
        await relay.writer.call(under_lock, relay.writer, kind, write)

    assert await relay.run(writing, lambda: relay.reader.call(under_lock, relay.reader, kind, relay.read)) == "new"


@directed
async def test_next_node_of_a_singleton_reads_what_the_previous_one_has_written(mesh):
    relay = await Relay(mesh).start()
    values = asyncio.Queue()

    async def work():
        values.put_nowait(await relay.read())

    async def writing():
        singleton = await relay.writer.call(relay.writer.coordinator.singleton, "work", relay.write)
        await asyncio.sleep(0.3)
        await relay.writer.call(singleton.stop)

    async def reading():
        await relay.reader.call(relay.reader.coordinator.singleton, "work", work)
        return await values.get()

    assert await relay.run(writing, reading) == "new"


@directed
async def test_release_that_times_out_still_hands_over(mesh):
    relay = await Relay(mesh).start()

    async def writing():
        lock = await relay.writer.call(lock_of(relay.writer, "lock").acquire)
        with mesh.partition("writer"):
            await relay.writer.call(relay.write)
            await relay.writer.call(lock.release)
        while await relay.store.call(relay.store.coordinator.holders):  # noqa: ASYNC110  # No event marks a release.
            await asyncio.sleep(0.1)

    assert await relay.run(writing, lambda: relay.reader.call(under_lock, relay.reader, "lock", relay.read)) == "new"


async def stored_keys(node, prefix):
    items, _ = await node.call(node_of(node.network).state_host.locks.store.items, prefix, 5)
    return [item.key for item in items]


@pytest.mark.parametrize("kind", ["lock", "election"])
def test_released_lock_has_no_holder_and_leaves_one_key_for_a_while(kind):
    async def scenario(mesh):
        hub = await mesh.node("hub")
        election = hub.coordinator.leader("door")
        leaders = []

        async def watch():
            async for leader in election.watch():
                leaders.append(leader and leader.value)  # The watch never ends.

        hub.call(watch)
        await hub.call(under_lock, hub, kind, lambda: asyncio.sleep(1))
        assert await stored_keys(hub, "~l") == []
        for _ in range(3):
            await hub.call(under_lock, hub, kind, hub.network.state.counter("count").add)
            assert len(await stored_keys(hub, "~l")) == 1
            assert await hub.call(hub.coordinator.holders) == []
            assert await hub.call(election.leader) is None
            assert leaders[-1] is None
        async with asyncio.timeout(1):
            lock = await hub.call(election.lead(b"next").acquire)
        assert (await hub.call(election.leader)).value == b"next"
        await hub.call(lock.release)
        await asyncio.sleep(2.2 * HANDOVER_S)
        assert await stored_keys(hub, "~l") == []

    directed(scenario, 3 * HANDOVER_S)()


@pytest.mark.slow
@directed
async def test_no_update_under_a_lock_is_lost_among_more_writers_than_a_link_tells_of(mesh):
    _, *nodes = await nodes_of(mesh, *(f"node{number}" for number in range(40)))

    async def work(node):
        total = node.network.state.key("total", int)
        await node.network.state.key(node.name, int).put(0)
        async with node.coordinator.lock("total"):
            await total.put((await total.get() or 0) + 1)
        # Each write makes its node one of the latest writers.
        await node.network.state.key(node.name, int).put(1)

    await asyncio.gather(*(node.call(work, node) for node in nodes))
    last = nodes[0]
    await asyncio.sleep(3)
    assert await last.call(last.network.state.key("total", int).get) == len(nodes)


# -- jobs --------------------------------------------------------------------------------------------------------------


def result_on(node, handle):
    return node.call(lambda: node.network.jobs.get(handle.function, handle.id).result())


async def known_without_worker(relay, function):
    """Let the mesh know a function, and then leave it without a worker."""
    await serve(relay.store, function)
    await asyncio.sleep(1)
    await relay.store.start()
    await asyncio.sleep(2)


@directed
async def test_job_reads_what_its_spawner_has_written(mesh):
    relay = await Relay(mesh).start()
    handles = []

    @zmesh.function(durable=True)
    async def job() -> str | None:
        return await relay.read()

    async def writing():
        await relay.writer.call(relay.write)
        handles.append(await spawn(relay.writer, job))

    async def reading():
        await serve(relay.reader, job)
        return await result_on(relay.reader, *handles)

    await known_without_worker(relay, job)
    assert await relay.run(writing, reading) == "new"


@pytest.mark.parametrize("fails", [False, True])
@directed
async def test_caller_reads_what_its_job_has_written(mesh, fails):
    relay = await Relay(mesh).start()
    handles = []

    @zmesh.function(durable=True)
    async def job() -> None:
        await relay.write()
        if fails:
            raise ValueError

    async def writing():
        handles.append(await spawn(relay.writer, job))
        await asyncio.gather(result_on(relay.writer, *handles), return_exceptions=True)

    async def reading():
        await asyncio.gather(result_on(relay.reader, *handles), return_exceptions=True)
        return await relay.reader.call(relay.read)

    await serve(relay.writer, job)
    assert await relay.run(writing, reading) == "new"


@pytest.mark.parametrize("end", ["cut off", "failed"])
@directed
async def test_attempt_reads_what_an_earlier_one_has_written(mesh, end):
    relay = await Relay(mesh).start()
    handles = []
    has_written = asyncio.Event()

    @zmesh.function(durable=True, retries=1)
    async def job(context: zmesh.Context) -> str | None:
        if end == "cut off":
            await context.step(relay.write)
        if has_written.is_set():
            return await relay.read()
        has_written.set()
        if end == "failed":
            await relay.write()
            raise ValueError
        return await asyncio.Future()

    async def writing():
        handles.append(await spawn(relay.writer, job))
        await mesh.until(has_written.is_set, 5)
        await asyncio.sleep(0.1)

    async def reading():
        await serve(relay.reader, job)
        return await result_on(relay.reader, *handles)

    await serve(relay.writer, job)
    assert await relay.run(writing, reading) == "new"


@pytest.mark.parametrize("early", [False, True])
@directed
async def test_job_reads_what_the_sender_of_its_answer_has_written(mesh, early):
    relay = await Relay(mesh).start()

    @zmesh.function(durable=True)
    async def job(context: zmesh.Context) -> str | None:
        if early:
            await context.input("First?", bool)
        assert await context.input("Ready?", int, id="ready") == 7
        return await relay.read()

    async def writing():
        answered = await relay.writer.call(lambda: relay.writer.network.jobs.get(handle.function, handle.id))
        await relay.writer.call(relay.write)
        relay.writer.call(answered.answer, 7, question_id="ready", early=early)
        await asyncio.sleep(0.2)

    async def reading():
        if early:
            await relay.reader.call(handle.answer, True)
        return await relay.reader.call(handle.result)

    await serve(relay.reader, job)
    handle = await spawn(relay.reader, job)
    await asyncio.sleep(1)
    assert await relay.run(writing, reading) == "new"


@directed
async def test_job_leaves_no_key_with_notices_and_has_none_without_weak_writes(mesh):
    hub = await mesh.node("hub")
    seen = []

    @zmesh.function(durable=True)
    async def job(context: zmesh.Context) -> None:
        await context.step(asyncio.sleep, 0)
        items, _ = await node_of(hub.network).state_host.locks.store.items("~job/", 5)
        seen.append(any("notices" in item.key for item in items))

    await serve(hub, job)
    for _ in range(2):
        await hub.call((await spawn(hub, job)).result)
        await hub.call(hub.network.state.counter("count").add)
    assert seen == [False, True]
    assert [key for key in await stored_keys(hub, "~job/") if "notices" in key] == []
