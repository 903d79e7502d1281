"""Generated job programs, and the world in which they run.

The world decides when each step ends and each question is answered: one at a time, in an order that depends only on the
program. So all runs of a program have the same outcomes in the same order, wherever its worker is restarted.
"""

from __future__ import annotations

import asyncio
import contextvars
import dataclasses
import datetime
import random
import time
import zlib
from collections import Counter, namedtuple
from contextlib import suppress
from itertools import count

import httpx

import zmesh

TIMER_S = 0.7  # of the sleeps and timeouts that expire
THREAD_S = 0.03  # the longest that a thread takes
LEAVES = ("step", "step", "agents", "failing", "retried", "input", "sleep", "child", "identified", "default")
LEAVES += ("agents", "pool", "limited", "waited")
BRANCHES = ("sequence", "loop", "gather", "completed", "race", "group", "timeout", "wait_for", "reminder", "nested")


@dataclasses.dataclass(frozen=True)
class Node:
    kind: str
    label: str
    parts: tuple[Node, ...] = ()


def generate(seed):
    chance = random.Random(seed)
    numbers = count()

    def node(depth):
        label = str(next(numbers))
        if not depth or chance.random() < 0.2:
            return Node(chance.choice(LEAVES), label)
        kind = chance.choice(BRANCHES)
        width = 1 if kind in ("loop", "timeout", "wait_for", "nested") else chance.randint(2, 3)
        return Node(kind, label, tuple(node(depth - 1) for _ in range(width)))

    return Node("sequence", "root", (node(2), node(1), Node("step", "last")))


def unrecorded(seconds, result=None):
    """A future that takes time like I/O. Its timer is set outside of the job, so the history does not have it."""
    loop = asyncio.get_running_loop()
    future = loop.create_future()
    contextvars.Context().run(loop.call_later, seconds, lambda: future.done() or future.set_result(result))
    return future


def simulate_threads():
    """Let a thread of this simulated loop that returns a float take so many seconds, instead of none."""
    loop = asyncio.get_running_loop()
    run_at_once = loop.run_in_executor

    def run(*arguments):
        future = run_at_once(*arguments)
        is_slow = future.exception() is None and isinstance(future.result(), float)
        return unrecorded(future.result(), future.result()) if is_slow else future

    loop.run_in_executor = run


class Declined(Exception):
    def __init__(self, label):
        super().__init__(f"declined {label}")
        self.label = label
        self.node = Node("declined", label)


def named(coroutine, name):
    """A task of the same name that uses the same explicit id counts as the same step, whatever its arguments are."""
    coroutine.__name__ = name
    return coroutine


async def wait(task, seconds):
    done, _ = await asyncio.wait([task], timeout=seconds)
    return bool(done)


async def wait_for(task, seconds):
    with suppress(TimeoutError):
        await asyncio.wait_for(asyncio.shield(task), seconds)
    return task.done()


async def timeout(task, seconds):
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await asyncio.shield(task)
    return task.done()


async def as_completed(task, seconds):
    with suppress(TimeoutError):
        await next(asyncio.as_completed([task], timeout=seconds))
    return task.done()


async def sleep(task, seconds):
    await asyncio.wait([task, asyncio.ensure_future(asyncio.sleep(seconds))], return_when=asyncio.FIRST_COMPLETED)
    return task.done()


async def call_later(task, seconds):
    event = asyncio.Event()
    task.add_done_callback(lambda _: event.set())
    asyncio.get_running_loop().call_later(seconds, event.set)
    await event.wait()
    return task.done()


async def poll(task, seconds):
    for _ in range(50):
        if not task.done():
            await asyncio.sleep(seconds / 50)
    return task.done()


# Each waits for a task without abandoning it, and returns whether the task has ended in time.
RACES = (wait, wait_for, timeout, as_completed, sleep, call_later, poll)


class World:
    """What is outside of one job."""

    def __init__(self, seed):
        self.seed = seed
        self.program = generate(seed)
        self.chance = random.Random(seed)  # it does not start again with the job
        self.opened = set()
        self.waiting = Counter()  # the steps that wait for the world, in the present process
        self.timers = 0  # in the present process
        self.effects = {}  # in their order. The outside ignores a repeated one, as it does with an idempotency key
        self.seen = set()  # the steps whose outcomes the job has got
        self.repeated = []

    def forget_process(self):
        self.waiting = Counter()
        self.timers = 0

    def next_of(self, labels):
        return min(labels, key=lambda label: random.Random(f"{self.seed} {label}").random(), default=None)

    async def act(self, label):
        if label in self.seen:
            self.repeated.append(label)
        waiting = self.waiting
        waiting[label] += 1
        try:
            while label not in self.opened:  # noqa: ASYNC110  # the test has another event loop
                await asyncio.sleep(0.05)
        finally:
            waiting[label] -= 1
        self.effects[label] = None


def functions_of(worlds, version):  # noqa: C901  # each version needs definitions of its own
    """The job and its child. ``version`` 2 has only changes that the manual calls safe."""
    is_new = version == 2
    fields = [("seed", int), ("label", str), ("before", int)]
    fields += [("is_gift", bool, False), ("notes", list, dataclasses.field(default_factory=list))] * is_new
    order_class = dataclasses.make_dataclass("Order", fields)
    route_class = namedtuple("Route", ["zone", "stops"][:version], defaults=[0] * is_new)  # noqa: PYI024  # it varies
    long_timeout_s = 3600 * version

    async def act(order, route=None, priority=version, is_urgent=False) -> str:
        await worlds[order.seed].act(order.label)
        return order.label

    async def renamed_act(seed: int, label: str) -> str:
        await worlds[seed].act(label)
        return label

    async def ship(seed: int, label: str, priority: int = version) -> str:
        return await renamed_act(seed, label)

    @zmesh.as_step
    async def tool(seed: int, label: str, prompt: str, priority: int = version) -> str:
        return await renamed_act(seed, label)

    async def answer(request):
        _, seed, label = request.url.path.split("/", 2)
        return httpx.Response(200, text=await renamed_act(int(seed), label))

    client = httpx.AsyncClient(transport=zmesh.step_transport(httpx.MockTransport(answer)), trust_env=False)

    async def fail(order) -> None:
        await act(order)
        raise Declined(order.label)

    async def flaky(order) -> str:
        world = worlds[order.seed]
        if f"{order.label} failed" not in world.effects:
            await world.act(f"{order.label} failed")
            raise ConnectionError
        return await act(order)

    @zmesh.function(durable=True)
    async def child(seed: int, label: str) -> str:
        await worlds[seed].act(label)
        return label

    async def nested(context: zmesh.Context, seed: int, node: Node, path: str) -> list[str]:
        run = Run(context, seed)
        await run.node(node, path)
        return run.trace

    class Run:
        """``trace`` has what the code has seen, in that order. Each step's arguments depend on it."""

        def __init__(self, context, seed):
            self.context = context
            self.seed = seed
            self.world = worlds[seed]
            self.trace = []

        async def node(self, node, path):
            await getattr(self, node.kind)(node, f"{path}{node.label}")

        def branches(self, node, label):
            return [asyncio.ensure_future(self.node(part, f"{label}/")) for part in node.parts]

        def order(self, label):
            return order_class(self.seed, label, zlib.crc32(str(self.trace).encode()))

        def saw(self, label):
            self.trace.append(label)
            self.world.seen.add(label)

        async def step(self, _node, label):
            """All tools of a program share one id, and so do all requests. Their prompts differ in each attempt."""
            order = self.order(label)
            route = route_class(datetime.UTC)
            prompt = f"It is {time.time_ns()}."
            way = random.Random(f"{self.seed} {label} way").choice(["step", "step", "tool", "request"])
            if way == "tool":
                reply = await tool(self.seed, label, prompt)
            elif way == "request":
                reply = (await client.post(f"http://127.0.0.1/{self.seed}/{label}", json={"prompt": prompt})).text
            elif is_new:
                reply = await self.context.step(act, route=route, order=order, is_urgent=False)
            else:
                reply = await self.context.step(act, order, route)
            assert reply == label
            self.saw(reply)

        async def default(self, _node, label):
            """It passes what is the default in only one version."""
            self.saw(await self.context.step(ship, self.seed, label, 1))

        async def identified(self, _node, label):
            call = (renamed_act, self.seed, label) if is_new else (act, self.order(label))
            self.saw(await self.context.step_with(id=label)(*call))

        async def failing(self, _node, label):
            try:
                await self.context.step(fail, self.order(label))
            except Declined as error:
                self.saw(error.node.label)

        async def retried(self, _node, label):
            order = self.order(label)
            while True:
                try:
                    return self.saw(await self.context.step(flaky, order))
                except ConnectionError:
                    self.trace.append("again")

        async def input(self, _node, label):
            self.saw(await self.context.input(f"{label} in version {version}?", id=label))

        async def child(self, _node, label):
            spawn = self.context.network.remote(child).spawn
            job = await (spawn(label=label, seed=self.seed) if is_new else spawn(self.seed, label))
            self.saw(await job.result())

        def thread(self):
            return asyncio.to_thread(self.world.chance.uniform, 0, THREAD_S)

        async def ask(self, label):
            """All tasks use one id, and reach it in an order that differs in each attempt."""
            await self.thread()
            reply = await self.context.step_with(id="model")(renamed_act, self.seed, label)
            assert reply == label
            self.saw(reply)

        async def agents(self, _node, label):
            async def agent(name):
                await unrecorded(self.world.chance.uniform(0, THREAD_S))
                await asyncio.create_task(self.ask(f"{label} {name}"))

            await asyncio.gather(named(agent("a"), label), named(agent("b"), label))

        async def pool(self, _node, label):
            items = list("abc")

            async def work():
                await self.thread()
                while items:
                    await self.ask(f"{label} {items.pop()}")

            await asyncio.gather(named(work(), label), named(work(), label))

        async def limited(self, _node, label):
            """``as_completed`` decides which of these coroutines gets the lock first."""
            lock = asyncio.Lock()
            tasks = []

            async def work(name):
                tasks.append(asyncio.current_task())
                async with lock:
                    await self.step(None, f"{label} {name}")

            try:
                for each in asyncio.as_completed([work(name) for name in "ab"]):
                    await each
            finally:
                for task in tasks:
                    task.cancel()

        async def waited(self, _node, label):
            tasks = [asyncio.ensure_future(self.context.step(str, f"{label} {name}")) for name in "abcd"]
            done, _ = await asyncio.wait(tasks)
            order = " ".join(task.result() for task in done)
            self.saw(await self.context.step(renamed_act, self.seed, order))

        async def timer(self, label, wait):
            """The world stands still while a timer runs, so that it has no rival."""
            await self.step(None, f"{label} armed")
            self.world.timers += 1
            try:
                await wait()
            except TimeoutError:
                self.trace.append(f"{label} expired")
            finally:
                if not self.context.is_stopping:
                    self.world.timers -= 1

        async def sleep(self, _node, label):
            await self.timer(label, lambda: self.context.sleep(TIMER_S))

        async def sequence(self, node, label):
            for part in node.parts:
                await self.node(part, f"{label}/")

        async def loop(self, node, label):
            for round_number in range(2):
                await self.node(node.parts[0], f"{label}.{round_number}/")

        async def gather(self, node, label):
            await asyncio.gather(*self.branches(node, label))

        async def group(self, node, label):
            async with asyncio.TaskGroup() as group:
                for part in node.parts:
                    group.create_task(self.node(part, f"{label}/"))

        async def completed(self, node, label):
            branches = self.branches(node, label)
            try:
                for branch in asyncio.as_completed(branches):
                    await branch
                    self.trace.append(f"{label} {[each.done() for each in branches]}")
            finally:
                for branch in branches:
                    branch.cancel()

        async def race(self, node, label):
            branches = self.branches(node, label)
            try:
                await asyncio.wait(branches, return_when=asyncio.FIRST_COMPLETED)
                self.trace.append(f"{label} {[each.done() for each in branches]}")
            finally:
                for branch in branches:
                    branch.cancel()

        async def timeout(self, node, label):
            async def expire():
                async with asyncio.timeout(TIMER_S):
                    await self.context.step(act, self.order(f"{label} never"))

            async with asyncio.timeout(long_timeout_s):
                await self.node(node.parts[0], f"{label}/")
            await self.timer(label, expire)

        async def wait_for(self, node, label):
            await asyncio.wait_for(self.node(node.parts[0], f"{label}/"), long_timeout_s)
            await self.timer(label, lambda: asyncio.wait_for(self.context.sleep(3600), TIMER_S))

        async def reminder(self, node, label):
            """A wait that times out without abandoning anything."""
            started = []

            async def wait():
                started.append(asyncio.ensure_future(self.step(None, f"{label} slow")))
                race = random.Random(f"{self.seed} {label}").choice(RACES)
                self.trace.append(f"{label} {await race(started[0], TIMER_S)}")

            try:
                await self.timer(label, wait)
                await self.node(node.parts[0], f"{label}/")
                await started[0]
            finally:
                for each in started:
                    each.cancel()

        async def nested(self, node, label):
            self.trace.append(str(await self.context.step(nested, self.context, self.seed, node.parts[0], f"{label}/")))

    @zmesh.function(durable=True)
    async def program(context: zmesh.Context, seed: int) -> list[str]:
        run = Run(context, seed)
        await run.node(worlds[seed].program, "")
        return run.trace

    return program, child
