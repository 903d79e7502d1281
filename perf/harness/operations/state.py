"""The cases for shared state, locks and actors."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import cycle
from typing import TYPE_CHECKING, Any, Final

import zmesh
from harness.operations.case import PAYLOADS, SENDER, SMALL, Case, Prepare, after, inside, next_item, result, serving
from zmesh import ConsistencyLevel

if TYPE_CHECKING:
    from harness.operations.side import Side

KEYS: Final = 10_000
FEW_KEYS: Final = 10

# -- single keys -------------------------------------------------------------------------------------------------------


def _put_and_get(level: ConsistencyLevel, size: str, at_once: int, count: int) -> Iterator[Case]:
    data = PAYLOADS[size]
    name = f"{level.name.lower()}/{size}/x{at_once}"
    key = name.replace("/", ".")
    path = f"state/{key}?strong=true" if level is ConsistencyLevel.STRONG else f"state/{key}"
    has_route = level in (ConsistencyLevel.EVENTUAL, ConsistencyLevel.STRONG) and at_once == 1

    async def sync_in_turn(side: Side) -> Callable[[], object]:
        """Write several keys in turn, each based on its previous state."""
        names = [f"{name}/{side.interface}/{number}" for number in range(64 if data is SMALL else 4)]
        states = [
            zmesh.DistributedState(state_id=each, agent_id=SENDER, data=data, consistency_level=level) for each in names
        ]
        sync = side.mesh.sync_state if side.interface == "node" else side.mesh.state.sync
        for state in states:
            await result(sync(state))
        in_turn = cycle(states)
        return lambda: sync(next(in_turn))

    def get(side: Side) -> Any:
        state = side.mesh.state
        return after(state.put(key, data, consistency=level), partial(state.get, key, consistency=level))

    def put_over_http(side: Side) -> Any:
        return partial(side.gateway.http, "PUT", path, data)

    def get_over_http(side: Side) -> Any:
        return after(side.gateway.http("PUT", path, data), partial(side.gateway.http, "GET", path))

    yield Case(
        f"put/{name}",
        count,
        at_once=at_once,
        python=sync_in_turn,
        http=put_over_http if has_route else None,
        nats=lambda side: partial(side.bucket.put, key, data),
        redis=lambda side: partial(side.redis.set, key, data),
    )
    yield Case(
        f"get/{name}",
        2 * count,
        at_once=at_once,
        python=get,
        http=get_over_http if has_route else None,
        nats=lambda side: after(side.bucket.put(key, data), partial(side.bucket.get, key)),
        redis=lambda side: after(side.redis.set(key, data), partial(side.redis.get, key)),
    )


# -- locks, actors and counters ----------------------------------------------------------------------------------------


@zmesh.actor
@dataclass
class Tally:
    total: int = 0

    @zmesh.function
    async def add(self) -> int:
        self.total += 1
        return self.total


async def _nats_lock(side: Side) -> None:
    name = f"lock.{next(side.numbers)}"
    await side.bucket.delete(name, last=await side.bucket.create(name, b"holder"))


async def _nats_actor(side: Side) -> Callable[[], object]:
    """Write a value that its only owner keeps in memory."""
    revision = await side.bucket.put("tally", b"0")

    async def add() -> None:
        nonlocal revision
        revision = await side.bucket.update("tally", b"1", last=revision)

    return add


def _coordination() -> Iterator[Case]:
    locks: dict[str, Any] = {
        "python": lambda side: lambda: inside(side.mesh.coordinator.lock("door")),
        "redis": lambda side: lambda: inside(side.redis.lock("door", timeout=10)),
    }
    yield Case("lock/x1", 50, **locks, nats=lambda side: partial(_nats_lock, side))
    yield Case("lock/x32", 128, at_once=32, **locks)
    actors: dict[str, Any] = {"setup": serving(Tally), "nats": _nats_actor}
    yield Case("actor/one-key", 100, **actors, python=lambda side: side.mesh.remote(Tally.add, key="one"))

    def add_to_new_keys(side: Side) -> Callable[[], object]:
        return lambda: side.mesh.remote(Tally.add, key=f"{side.interface}{next(side.numbers)}")()

    yield Case("actor/new-keys", 100, **actors, python=add_to_new_keys)
    yield Case(
        "counter/add",
        1000,
        python=lambda side: side.mesh.state.counter("visits").add,
        http=lambda side: partial(side.gateway.http, "POST", "counter/visits?add=1"),
        redis=lambda side: partial(side.redis.incr, "visits"),
    )


# -- maps and sets -----------------------------------------------------------------------------------------------------


def _collections(size: int) -> Iterator[Case]:
    map_name = f"map{size}"
    set_name = f"set{size}"

    async def fill(side: Side) -> None:
        fields = side.mesh.state.map(map_name)
        members = side.mesh.state.set(set_name)
        await side.fill(map_name, size, lambda n: asyncio.gather(fields.set(f"f{n}", n), members.add(f"f{n}")))

    def with_redis(command: str, *arguments: object) -> Prepare:
        async def prepare(side: Side) -> Callable[[], object]:
            await side.fill(map_name, size, lambda n: side.redis.hset(map_name, f"f{n}", n))
            await side.fill(set_name, size, lambda n: side.redis.sadd(set_name, f"f{n}"))
            return partial(getattr(side.redis, command), *arguments)

        return prepare

    def of_map(method: str, *arguments: object) -> Prepare:
        return lambda side: partial(getattr(side.mesh.state.map(map_name), method), *arguments)

    def of_set(method: str) -> Prepare:
        return lambda side: partial(getattr(side.mesh.state.set(set_name), method), "f1")

    def set_field(side: Side) -> Callable[[], object]:
        fields = side.mesh.state.map(map_name)
        return lambda: fields.set("f1", next(side.numbers))

    async def set_and_watch(side: Side) -> Callable[[], object]:
        change = set_field(side)
        values = side.mesh.state.map(map_name).watch()
        await next_item(values)

        async def change_and_wait() -> None:
            await result(change())
            await next_item(values)

        return change_and_wait

    case = partial(Case, setup=fill)
    few = max(5, 3000 // size)
    yield case(f"map/set/{size}", 1000, python=set_field, redis=with_redis("hset", map_name, "f1", 1))
    yield case(f"map/get/{size}", 1000, python=of_map("get", "f2"), redis=with_redis("hget", map_name, "f2"))
    yield case(f"map/value/{size}", few, python=of_map("value"), redis=with_redis("hgetall", map_name))
    yield case(f"set/add/{size}", 1000, python=of_set("add"), redis=with_redis("sadd", set_name, "f1"))
    yield case(f"set/contains/{size}", 1000, python=of_set("contains"), redis=with_redis("sismember", set_name, "f1"))
    # The watches stay open, so this case follows the others of its map.
    yield case(f"map/set-and-watch/{size}", few, python=set_and_watch)


# -- many keys ---------------------------------------------------------------------------------------------------------


def _key(number: int) -> str:
    return f"all/few/{number}" if number < FEW_KEYS else f"all/{number}"


def _listing(
    name: str,
    count: int,
    prefix: str,
    operation: Callable[[Any], object],
    level: ConsistencyLevel,
    redis: Prepare | None = None,
) -> Case:
    """Return a case among 10,000 keys. With NATS, every such operation is a watch that ends after the last key."""

    def fill(side: Side) -> Any:
        return side.fill(level, KEYS, lambda number: side.mesh.state.put(_key(number), SMALL, consistency=level))

    async def watch_nats(side: Side) -> None:
        watcher = await side.large_bucket.watch(prefix.replace("/", ".") + ">")
        while await watcher.updates(30):
            pass
        await watcher.stop()

    async def with_nats(side: Side) -> Callable[[], object]:
        await side.fill("keys", KEYS, lambda number: side.large_bucket.put(_key(number).replace("/", "."), SMALL))
        return partial(watch_nats, side)

    return Case(
        name, count, setup=fill, python=lambda side: partial(operation, side.mesh.state), nats=with_nats, redis=redis
    )


def _with_redis_keys(operation: Callable[[Any], object]) -> Prepare:
    def prepare(side: Side) -> Any:
        filling = side.fill("keys", KEYS, lambda number: side.redis.set(_key(number), SMALL))
        return after(filling, partial(operation, side.redis))

    return prepare


def _listings(prefix: str, size: int, count: int) -> Iterator[Case]:
    async def watch(state: Any) -> None:
        keys = state.watch(prefix)
        for _ in range(size):
            await next_item(keys)
        await result(keys.aclose() if hasattr(keys, "aclose") else keys.close())

    share = f"{size}-of-{KEYS}"
    weak = ConsistencyLevel.EVENTUAL
    redis = _with_redis_keys(lambda client: client.keys(f"{prefix}*"))
    yield _listing(f"keys/list/{share}", count, prefix, lambda state: state.keys(prefix), weak, redis=redis)
    yield _listing(f"keys/watch/{share}", count, prefix, watch, weak)
    yield _listing(
        f"keys/strong/{share}", count, prefix, lambda state: state.strong_items(prefix), ConsistencyLevel.STRONG
    )


async def _read_all(state: Any) -> None:
    await result(state.items("all/"))


async def _get_each(state: Any) -> None:
    for key in await result(state.keys("all/")):
        await result(state.get(key))


async def _redis_read_all(client: Any) -> None:
    await client.mget(await client.keys("all/*"))


def cases() -> Iterator[Case]:
    for level in ConsistencyLevel:
        yield from _put_and_get(level, "100B", at_once=1, count=200)
        yield from _put_and_get(level, "100B", at_once=64, count=900)
        yield from _put_and_get(level, "500KB", at_once=1, count=12)
    yield from _coordination()
    yield from _collections(10)
    yield from _collections(10_000)
    yield from _listings("all/", KEYS, count=3)
    yield from _listings("all/few/", FEW_KEYS, count=30)
    redis = _with_redis_keys(_redis_read_all)
    yield _listing(f"keys/get-each/{KEYS}", 1, "all/", _get_each, ConsistencyLevel.EVENTUAL, redis=redis)
    yield _listing(f"keys/values/{KEYS}", 1, "all/", _read_all, ConsistencyLevel.EVENTUAL, redis=redis)
