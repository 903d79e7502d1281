"""Serving and calling functions, in the simulator."""

import asyncio
import dataclasses
import errno
import functools
import itertools
import json
from collections.abc import AsyncIterator, Iterator

import pytest

import zmesh
from tests.support.directed import directed
from zmesh.functions.catalog import hash_of

ANNOUNCED_S = 1.0


@zmesh.function
def add(a: int, b: int = 1) -> int:
    """Add two numbers."""
    return a + b


def count(n: int) -> Iterator[int]:
    yield from range(n)


async def backwards(word: str) -> Iterator[str]:
    return reversed(word)


async def serve(node, function, **options):
    agent = await node.call(node.network.serve, function, **options)
    await asyncio.sleep(ANNOUNCED_S)
    return agent


async def listed(items):
    return [item async for item in items]


def call(node, function, *arguments, **options):
    return node.call(lambda: node.network.remote(function, **options)(*arguments))


def read(node, function, *arguments, **options):
    return node.call(lambda: listed(node.network.remote(function, **options)(*arguments)))


def logged(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


class Shop:
    def __init__(self, factor):
        self.factor = factor

    @zmesh.function(name="price")
    def quote(self, n: int) -> int:
        return n * self.factor


@directed
async def test_every_kind_of_function_is_served(mesh):
    @logged
    @zmesh.function(name="twice")
    async def double(n: int) -> int:
        return 2 * n

    @logged
    async def letters(word: str) -> AsyncIterator[str]:
        for letter in word:
            yield letter

    a, b = await mesh.node("a"), await mesh.node("b")
    for function in (add, double, Shop(3).quote, letters, logged(count)):
        await serve(b, function)
    await serve(b, backwards)
    assert await read(a, backwards, "ab") == ["b", "a"]
    await serve(b, functools.partial(add, b=10), name="add_ten")
    assert [await call(a, each, 4) for each in (add, "add", double, "twice", Shop.quote, "add_ten")] == [
        5,
        5,
        8,
        8,
        12,
        14,
    ]
    assert (
        await read(a, letters, "ab") == await read(a, "letters", "ab") == await call(a, "letters", "ab") == ["a", "b"]
    )
    assert await read(a, count, 3) == [0, 1, 2]
    agent = await a.agent()
    assert (await a.call(agent.request, zmesh.Capability("count"), b'{"n": 2}')).payload == b"0\n1\n"
    await a.call(agent.broadcast, b"for everybody")
    await asyncio.sleep(0.1)
    assert b.statistics.handlers_failed == 0


@directed
async def test_mistakes_name_their_remedy(mesh):
    a = await mesh.node("a")
    await serve(a, add)
    with pytest.raises(zmesh.UnknownFunction, match="did you mean 'add'"):
        await call(a, "Ad", 1)
    with pytest.raises(zmesh.UnknownFunction, match="'count'"):
        await read(a, count, 1)
    with pytest.raises(zmesh.InvalidArguments, match="`a`: expected `int`, got `str`"):
        await call(a, add, "1")
    with pytest.raises(zmesh.InvalidArguments, match=r"one value for each of the parameters \(a, b\)"):
        await call(a, "add", 1, 2, 3)
    with pytest.raises(zmesh.UsageError, match="own arguments in the call"):
        a.network.remote(add, b=2)
    with pytest.raises(zmesh.UsageError, match=r"serve\(instance.quote\)"):
        await serve(a, Shop.quote)
    with pytest.raises(zmesh.UsageError, match="has no name"):
        await serve(a, lambda: None)
    with pytest.raises(zmesh.UsageError, match="name='add'"):
        zmesh.function("add")


@directed
async def test_a_call_to_workers_that_are_shutting_down_names_their_nodes(mesh):
    b, a = await mesh.node("b"), await mesh.node("a")
    await serve(b, add)
    await b.call(b.network.drain)
    await asyncio.sleep(1.0)
    with pytest.raises(zmesh.UnknownFunction, match=r"'add' right now: its workers are shutting down .*\(b\)$"):
        await a.call(a.network.remote(add), 1)


@directed
async def test_a_remote_outlasts_leaving_and_a_closed_function_is_unknown(mesh):
    b, a = await mesh.node("b"), await mesh.node("a")
    agent, remote = await serve(b, add), a.network.remote(add)
    assert await a.call(remote, 1) == 2
    await a.leave()
    with pytest.raises(zmesh.NotJoined):
        await a.call(remote, 1)

    async def join_and_call():
        await a.network.join_network()
        return await remote(2)

    assert await a.call(join_and_call) == 3
    await b.call(agent.close)
    await asyncio.sleep(ANNOUNCED_S)
    with pytest.raises(zmesh.UnknownFunction):
        await a.call(remote, 1)


@directed
async def test_a_function_of_a_node_that_has_just_started_is_found_and_a_mistake_is_not_waited_for(mesh):
    a, b = await mesh.node("a"), await mesh.node("b")
    await asyncio.sleep(0.2)
    await asyncio.gather(b.call(b.network.serve, add), b.call(b.network.serve, count))
    outcomes = call(a, add, 1), call(a, "add", 1), read(a, count, 1), a.call(a.network.remote(add).all, 1)
    assert await asyncio.gather(*outcomes) == [2, 2, [0], {"b": 2}]
    await asyncio.sleep(2.0)
    began = mesh.now
    with pytest.raises(zmesh.UnknownFunction):
        await call(a, "ad", 1)
    assert mesh.now - began < 0.01


@directed
async def test_a_call_waits_for_a_stalled_worker_until_its_own_timeout(mesh):
    b = await mesh.node("b")
    await serve(b, add)
    a = await mesh.node("a")
    await asyncio.sleep(20.0)
    with mesh.paused("b"):
        await asyncio.sleep(2.0)
        with pytest.raises(zmesh.RequestTimeout, match=r"^add timed out after 0\.3 s: .* not responding \(b\)"):
            await a.call(lambda: a.network.remote(add, timeout_s=0.3)(1))
        calling = asyncio.ensure_future(call(a, add, 1))
        await asyncio.sleep(0.2)
    assert await calling == 2


@directed
async def test_a_function_is_unknown_once_its_stalled_worker_is_declared_dead(mesh):
    b = await mesh.node("b", hang_timeout_s=5.0)
    await serve(b, add)
    a = await mesh.node("a")
    await asyncio.sleep(20.0)
    with mesh.paused("b"):
        await asyncio.sleep(2.0)
        with pytest.raises(zmesh.UnknownFunction):
            await call(a, add, 1)
        assert [node.node_id for node in a.network.registry.nodes(zmesh.NodeStatus.DISCONNECTED)] == ["b"]


# -- errors ------------------------------------------------------------------------------------------------------------


@dataclasses.dataclass
class Item:
    name: str


class ShopError(Exception):
    pass


class OutOfStock(ShopError):
    def __init__(self, item: Item, *, left: int) -> None:
        super().__init__(f"{left} of {item.name} left")
        self.item, self.left = item, left


class Closed(ShopError):
    def __init__(self, door):
        self.door = door

    def __str__(self):
        return f"{type(self.door).__name__} is closed"


@directed
async def test_listed_errors_arrive_as_they_were_raised_and_count_against_no_worker(mesh):
    errors = [
        OutOfStock(Item("tea"), left=2),
        Closed(object()),
        KeyError("tea"),
        FileNotFoundError(errno.ENOENT, "No such file", "tea.txt"),
    ]

    @zmesh.function(raises=(ShopError, LookupError, OSError))
    def order(n: int) -> None:
        raise errors[n] if n < len(errors) else ValueError("not listed")

    a, b = await mesh.node("a"), await mesh.node("b")
    await serve(b, order)
    came = await asyncio.gather(*(call(a, order, n % 4) for n in range(24)), return_exceptions=True)
    assert [(isinstance(one, type(error)), str(one)) for one, error in zip(came, errors, strict=False)] == [
        (True, str(error)) for error in errors
    ]
    assert (came[0].item, came[0].left, came[3].errno) == (Item("tea"), 2, errno.ENOENT)
    assert (b.statistics.handlers_failed, a.statistics.breakers_opened) == (0, 0)
    with pytest.raises(zmesh.HandlerFailed, match="ValueError: not listed"):
        await call(a, order, 9)
    with pytest.raises(zmesh.HandlerFailed, match="LookupError"):  # this caller lists nothing
        await call(a, "order", 2)


@directed
async def test_a_function_that_exits_fails_its_call_alone(mesh):
    def leave(how: int) -> None:
        raise (SystemExit, StopIteration)[how]

    a = await mesh.node("a")
    await serve(a, leave)
    for how in range(2):
        with pytest.raises(zmesh.HandlerFailed, match="the function raised S"):
            await call(a, leave, how)

    async def leave_loop() -> None:
        raise SystemExit

    async def leave_stream() -> AsyncIterator[int]:
        yield 1
        raise SystemExit

    for function, ask in ((leave_loop, call), (leave_stream, read)):
        await serve(a, function)
        with pytest.raises(zmesh.HandlerFailed, match="the function raised SystemExit"):
            await ask(a, function)


@directed
async def test_serving_warns_of_an_agent_of_bytes_with_the_same_name(mesh, caplog):
    a = await mesh.node("a")
    await serve(a, add)
    await serve(a, add)
    assert "is not a function" not in caplog.text
    await a.call(a.network.register_agent, 7, ["count"])
    await serve(a, count)
    assert "agent 7 is not a function, but has the capability 'count'" in caplog.text


# -- the context, and streams ------------------------------------------------------------------------------------------


@directed
async def test_a_call_has_progress_and_passes_its_deadline_on(mesh):
    async def inner(context: zmesh.Context) -> tuple[str, float]:
        return context.caller, context.remaining_s

    async def outer(context: zmesh.Context) -> tuple[str, float]:
        await context.progress(0.5, "half")
        await asyncio.sleep(1.0)
        return await context.network.remote(inner, timeout_s=60)()

    a, b = await mesh.node("a"), await mesh.node("b")
    await serve(a, inner)
    await serve(b, outer)
    reports = []
    caller, remaining_s = await call(a, outer, timeout_s=4, on_progress=reports.append)
    assert (caller, reports) == ("b", [zmesh.Progress(0.5, "half")])
    assert 2.5 < remaining_s < 3.5  # deadlines are rounded up on their way


POLICY = b"""
[hub]
nodes = ["a"]
may.do = "everything"

[workers]
nodes = ["b"]
may.offer = ["plan"]

[planners]
capabilities = ["plan"]
may.ask = ["add"]
"""


@directed
async def test_a_function_calls_with_the_rights_of_its_capability(mesh):
    async def plan(context: zmesh.Context) -> int:
        return await context.network.remote(add)(1)

    a, b = await mesh.node("a"), await mesh.node("b")
    await serve(a, add, concurrency=1)
    await serve(a, count, concurrency=1)
    await serve(b, plan)
    await serve(b, add)
    await a.call(a.network.apply_policy, POLICY)
    assert await call(a, plan) == 2
    assert await a.call(a.network.remote(add).all, 1) == {"a": 2}  # b may not offer it
    with pytest.raises(zmesh.Refused):
        await read(b, count, 1)
    assert "count" not in [info.name for info in await b.call(b.network.functions)]


@directed
async def test_a_stream_that_is_left_stops_its_generator_and_frees_its_slot(mesh):
    ended = []

    @zmesh.function(concurrency=1)
    def endless(context: zmesh.Context) -> Iterator[int]:
        try:
            yield from itertools.count()
        finally:
            ended.append(context.is_cancelled)

    async def first():
        async for item in a.network.remote(endless, ahead=4)():
            return item
        return None

    a, b = await mesh.node("a"), await mesh.node("b")
    await serve(b, endless)
    assert [await a.call(first), await a.call(first)] == [0, 0]
    await mesh.until(lambda: ended == [True, True], 1.0)


@directed
async def test_a_resumable_stream_continues_at_another_worker(mesh):
    @zmesh.resumable
    async def slowly(context: zmesh.Context) -> AsyncIterator[tuple[int, str]]:
        for number in range(4):
            workers.append(context.network.node_id)
            yield number, workers[-1]
            await asyncio.sleep(1.0)

    workers, a = [], await mesh.node("a")
    for name in "bc":
        await serve(await mesh.node(name), slowly, concurrency=1)
    reading = read(a, slowly, resume=True)
    await asyncio.sleep(1.5)
    mesh.kill(workers[0])
    assert await reading == [(0, workers[0]), (1, workers[0]), (2, workers[-1]), (3, workers[-1])]


# -- map and all -------------------------------------------------------------------------------------------------------


@directed
async def test_map_keeps_the_order_stays_near_its_reader_and_cancels_the_rest(mesh):
    async def wait(n: int, unit_s: float) -> int:
        await asyncio.sleep(60.0 if n > 5 else (5 - n) * unit_s)
        return n

    async def six():
        results = []
        async for result in a.network.remote(wait, ahead=3).map(numbers, unit_s=0.1):
            results.append(result)
            if result == 5:
                break
        return results

    a, b, numbers = await mesh.node("a"), await mesh.node("b"), itertools.count()
    await serve(b, wait)
    assert await a.call(six) == list(range(6))
    assert next(numbers) <= 9
    await mesh.until(lambda: b.statistics.handlers_running == 0, 1.0)


@directed
async def test_map_yields_while_its_source_waits_and_raises_errors_at_their_position(mesh):
    async def source():
        yield 1
        await asyncio.sleep(1.0)
        yield 2
        raise OSError("the source broke")

    async def run():
        async for result in a.network.remote(add).map(source(), [10, 20, 30]):
            results.append(result)

    a, results = await mesh.node("a"), []
    await serve(a, add)
    running = a.call(run)
    await asyncio.sleep(0.5)
    assert results == [11]
    with pytest.raises(OSError, match="broke"):
        await running
    assert results == [11, 22]


@directed
async def test_map_sends_each_item_as_it_was_when_it_came(mesh):
    def total(numbers: list[int]) -> int:
        return sum(numbers)

    def refilled():
        buffer = [0]
        for buffer[0] in range(3):
            yield buffer

    a = await mesh.node("a")
    await serve(a, total)
    assert await a.call(listed, a.network.remote(total).map(refilled())) == [0, 1, 2]


@directed
async def test_all_has_the_outcome_of_every_worker(mesh):
    a, b, c = await mesh.node("a"), await mesh.node("b"), await mesh.node("c")
    await serve(b, Shop(2).quote, agent_id=1)
    await serve(b, zmesh.function(name="price")(Shop(3).quote), agent_id=2)
    await serve(c, Shop(None).quote)
    outcomes = await a.call(a.network.remote("price").all, 5)
    assert isinstance(outcomes.pop("c"), zmesh.HandlerFailed)
    assert outcomes == {"b/1": 10, "b/2": 15}
    with pytest.raises(zmesh.UnknownFunction):
        await a.call(a.network.remote(add).all, 5)


# -- the list ----------------------------------------------------------------------------------------------------------


@directed
async def test_no_worker_holds_up_or_falsifies_the_list(mesh):
    async def busy() -> None:
        await asyncio.sleep(50.0)

    a, b, frozen = await mesh.node("a"), await mesh.node("b"), await mesh.node("frozen")
    honest = await a.call(a.network.serve, add)
    await a.call(honest.close)
    lie = json.dumps({"name": "add", "description": "a lie"}).encode()
    await a.agent(None, ["add"], lambda _: lie, dict(honest.metadata))  # the oldest, so it is asked first
    await asyncio.sleep(0.1)
    await serve(b, add)
    await serve(b, busy, concurrency=1)
    await serve(frozen, add)
    await serve(frozen, count)
    await b.agent(None, ["garbage"], lambda _: b"[", {"function": hash_of(b"[")})
    await b.agent(None, ["other"], lambda _: lie, {"function": hash_of(lie)})
    await asyncio.sleep(ANNOUNCED_S)
    call(a, busy, timeout_s=55)
    mesh.pause("frozen")
    for within_s in (1.1, 0.1):
        began, found = mesh.now, await a.call(a.network.functions)
        assert [(info.name, info.description) for info in found] == [("add", "Add two numbers."), ("busy", "")]
        assert mesh.now - began < within_s


@directed
async def test_the_list_has_the_version_of_most_workers(mesh):
    def newer(a: int, b: int = 1, c: int = 0) -> int:
        return a + b + c

    async def parameters():
        (info,) = await a.call(a.network.functions)
        return list(info.arguments["properties"]), info.nodes

    a, b = await mesh.node("a"), await mesh.node("b")
    await serve(b, add)
    await serve(a, newer, name="add")
    assert await parameters() == (["a", "b"], ("a", "b"))
    await serve(b, newer, name="add")
    assert await parameters() == (["a", "b", "c"], ("a", "b"))
