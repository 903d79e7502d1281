"""Calls, jobs, topics, state and locks of both clients follow a model while a real node restarts again and again."""

import asyncio
import signal
import threading
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from itertools import count

import pytest

import zmesh
from tests.client.apis import Awaiting
from tests.support.stateful import Steps
from tests.tools.programs import PATIENCE_S, config_of, soon, start_node
from tests.tools.workers.applications import notes, write_app

APP = """
from collections.abc import AsyncIterator

@zmesh.function
async def caller(context: zmesh.Context) -> tuple[str, int]:
    return context.caller, VERSION

@zmesh.function
async def held(name: str) -> int:
    note(name)
    await until(f"release-{name}")
    return VERSION

@zmesh.function
async def held_stream(name: str) -> AsyncIterator[str]:
    yield "first"
    await until(f"release-{name}")
    yield "last"

@zmesh.function(durable=True)
async def ask(context: zmesh.Context, name: str) -> str:
    await context.step(note, name)
    return await context.input("Name?", str, id="name")
"""
# This much time passes for the clients between two restarts. It exceeds their wait for a restart.
UPTIME_S = PATIENCE_S + 10


@zmesh.function
async def held_stream(name: str) -> AsyncIterator[str]:
    """Gives the clients the signature of the node's function."""
    yield name


class RestartingNode:
    """A ``zmesh-node`` whose functions return the number of its starts as their version."""

    def __init__(self, home, stack):
        self.home = home
        self.stack = stack
        self.version = 0

    def start(self):
        self.version += 1
        write_app(self.home, APP, self.version)
        self.program = self.stack.enter_context(start_node(self.home, "--name", "desk", "--agent", "app"))
        self.program.event("banner")


class ClientModel:
    """One client and what it expects. Its handles, watches and subscriptions stay open for the whole test."""

    def __init__(self, name, mesh, node, threads, stack):
        self.name = name
        self.mesh = mesh
        self.node = node
        self.threads = threads
        self.unique = (f"{name}-{number}" for number in count())
        self.caller = mesh.remote("caller")
        self.ask = mesh.remote("ask")
        self.job_names = []

        self.counter = mesh.state.counter(f"{name}.writes")
        self.weak = mesh.state.key(f"{name}.weak", str)
        self.strong = mesh.state.strong(f"{name}.strong", str)
        self.written = []
        self.watched = []
        self.changes = stack.enter_context(closing(self.strong.watch(self.write(), timeout_s=2 * UPTIME_S)))

        self.topic = mesh.topic(f"{name}.levels", str)
        self.events = stack.enter_context(self.topic.subscribe(last_values=True))
        self.subscribed_version = node.version
        self.orders = mesh.topic(f"{name}.orders", str)
        self.queue = stack.enter_context(self.orders.subscribe(queue="billing", durable=True))
        self.ordered = set()
        self.billed = set()

        self.lock = mesh.coordinator.lock(name, ttl_s=600, timeout_s=PATIENCE_S)
        self.last_token = 0

    def operations(self):
        return self.call, self.run_job, self.write, self.read, self.publish, self.order, self.bill, self.use_lock

    # -- single operations ---------------------------------------------------------------------------------------------

    def call(self):
        assert tuple(self.caller()) == ("desk", self.node.version)

    def spawn(self):
        name = next(self.unique)
        self.job_names.append(name)
        job = self.ask.spawn_as(name, name)
        assert job.is_new
        soon(lambda: job.status().state == "asking", "the job does not ask")
        return job

    def answer(self, job):
        assert not self.ask.spawn_as(job.id, "another name").is_new
        job.answer(job.id, question_id="name", early=True)

    def run_job(self):
        self.answer(self.spawn())
        for name in self.job_names:
            assert self.ask.job(name).result(PATIENCE_S) == name
            assert notes(self.node.home).count(name) == 1

    def write(self, fence=None):
        value = next(self.unique)
        revision = self.strong.put(value, fence=fence)
        self.weak.put(value)
        self.counter.add()
        self.written.append(value)
        return revision

    def read(self):
        assert self.strong.get() == self.weak.get() == self.written[-1]
        assert self.counter.value() == len(self.written)
        self.watched += [next(self.changes) for _ in self.written[len(self.watched) :]]
        assert self.watched == self.written

    def publish(self):
        """The value is retained, because a subscription resumes only when it is read."""
        value = next(self.unique)
        self.topic.publish(value, retain=True)
        event = self.events.receive(PATIENCE_S)
        assert (event.value, event.after_gap) == (value, self.subscribed_version != self.node.version)
        self.subscribed_version = self.node.version

    def order(self):
        value = next(self.unique)
        self.orders.publish(value, durable=True)
        self.ordered.add(value)

    def bill(self):
        """Durable events arrive at least once."""
        while self.billed < self.ordered:
            self.billed.add(self.queue.receive(PATIENCE_S).value)
        assert self.billed == self.ordered

    def use_lock(self):
        with self.lock:
            assert self.lock.is_held
            assert self.lock.fencing_token > self.last_token
            self.last_token = self.lock.fencing_token
            self.write(self.lock.fence)
        with pytest.raises(zmesh.LockLost):
            self.write(self.lock.fence)

    # -- work that is in progress during a restart ---------------------------------------------------------------------

    @contextmanager
    def holding_the_lock(self):
        with self.lock:
            yield
            assert self.lock.is_held
            self.write(self.lock.fence)

    @contextmanager
    def awaiting_a_job(self):
        job = self.spawn()
        result = self.threads.submit(job.result)
        yield
        self.answer(job)
        assert result.result(PATIENCE_S) == job.id

    @contextmanager
    def calling(self, signum, *, idempotent):
        """Yields the file that lets the call return."""
        name = next(self.unique)
        version = self.node.version
        call = self.threads.submit(self.mesh.remote("held", idempotent=idempotent), name)
        soon(lambda: name in notes(self.node.home), "the call does not start")
        yield self.node.home / f"release-{name}"
        if signum == signal.SIGTERM:
            assert call.result(PATIENCE_S) == version
        elif idempotent:
            assert call.result(PATIENCE_S) == version + 1
        else:
            assert isinstance(call.exception(PATIENCE_S), zmesh.PeerLost)
        assert notes(self.node.home).count(name) == (2 if idempotent and signum == signal.SIGKILL else 1)

    @contextmanager
    def streaming(self, signum):
        """Yields the file that lets the stream end. Even an idempotent stream is not resent after its first item."""
        name = next(self.unique)
        with closing(self.mesh.remote(held_stream, idempotent=True)(name)) as items:
            assert next(items) == "first"
            yield self.node.home / f"release-{name}"
            if signum == signal.SIGTERM:
                assert list(items) == ["last"]
            else:
                with pytest.raises(zmesh.PeerLost):
                    next(items)


def restart(steps, node, clients, threads):
    signum = steps.choose("restart by signal", [signal.SIGTERM, signal.SIGKILL])
    with ExitStack() as in_progress:
        releases = []
        for client in clients:
            client.order()
            in_progress.enter_context(client.holding_the_lock())
            in_progress.enter_context(client.awaiting_a_job())
            releases += [in_progress.enter_context(client.calling(signum, idempotent=each)) for each in (False, True)]
            releases.append(in_progress.enter_context(client.streaming(signum)))
        node.program.signal(signum)
        if signum == signal.SIGKILL:
            node.program.wait()
        for release in releases:
            release.touch()
        node.program.wait()

        waiting = []
        for client in clients:
            operation = steps.choose(f"{client.name} during the outage", ["write", "read", "publish", "order"])
            waiting += [threads.submit(client.call), threads.submit(getattr(client, operation))]
        node.start()
        for future in waiting:
            future.result(PATIENCE_S)


def use_every_feature(steps, clients):
    for client in clients:
        steps.note(f"the {client.name} client")
        for operation in steps.shuffled(*client.operations(), times=2):
            operation()
        # A client that had not waited for the restart would have joined with a node of its own.
        assert not [node.node_id for node in client.mesh.registry.nodes() if node.is_client]


@pytest.fixture
def skip_time(monkeypatch):
    """A function that advances the monotonic clock of this process."""
    monotonic = time.monotonic
    skipped_s = []
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + sum(skipped_s))
    return skipped_s.append


@pytest.fixture
def loop():
    with asyncio.Runner() as runner:
        loop = runner.get_loop()
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        yield loop
        loop.call_soon_threadsafe(loop.stop)
        thread.join()


@pytest.mark.sweep
@pytest.mark.parametrize(("restarts", "seed"), [(2, 0), (4, 1)])
def test_clients_match_the_model_across_repeated_restarts(tmp_path, skip_time, loop, restarts, seed):
    timings = zmesh.Timings(least_wait_s=PATIENCE_S)
    settings = config_of(tmp_path, request_timeout_s=2 * UPTIME_S, timings=timings)
    with Steps(seed) as steps, ExitStack() as processes, ThreadPoolExecutor(16) as threads, ExitStack() as stack:
        node = RestartingNode(tmp_path, processes)
        node.start()
        meshes = {"blocking": zmesh.connect(settings), "async": Awaiting(zmesh.AsyncClient(settings), loop)}
        clients = [ClientModel(name, stack.enter_context(mesh), node, threads, stack) for name, mesh in meshes.items()]
        use_every_feature(steps, clients)
        for _ in range(restarts):
            skip_time(UPTIME_S)
            restart(steps, node, clients, threads)
            use_every_feature(steps, clients)


@pytest.mark.parametrize("api_kind", ["blocking", "async"])
def test_watch_outlasts_a_dozen_restarts(skip_time, api, node):
    """A client gives up a request whose connection is lost many times, but only if that happens in quick succession."""
    key = api.state.strong("level", int)
    with closing(key.watch(key.put(0))) as changes:
        assert next(changes) == 0
        for level in range(1, 13):
            skip_time(1.1)
            node.stop_accepting()
            node.accept()
            node.do(node.network.state.put("level", b"%d" % level, consistency=zmesh.ConsistencyLevel.STRONG))
            assert next(changes) == level
