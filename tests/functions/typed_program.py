"""For type checkers, not to be run. mypy fails if a line with a waiver has no error."""

from collections.abc import AsyncIterator, Generator, Iterator
from dataclasses import dataclass
from typing import Any, assert_type

import zmesh


@zmesh.function
async def summarize(text: str, max_words: int = 50, timeout_s: int = 0) -> str:
    return text


@zmesh.function(concurrency=4, raises=KeyError)
def embed(text: str) -> list[float]:
    return [0.0]


async def write(about: str) -> AsyncIterator[str]:
    yield about


def count(context: zmesh.Context, n: int) -> Iterator[int]:
    context.progress(0.5)
    yield n


def halves(n: int) -> Generator[float]:
    yield n / 2


async def plan(context: zmesh.Context, topic: str) -> int:
    await context.progress(0.5)
    return len(await context.network.remote(embed)(topic))


def show(value: object, width: int) -> str:
    return str(value)


def keep(value: Any) -> bool:
    return True


class Model:
    @zmesh.function
    def predict(self, x: float) -> float:
        return x


async def main(network: zmesh.AgentNetwork) -> None:
    await network.serve(Model().predict)
    assert_type(await network.remote(summarize, timeout_s=5)("a", max_words=3, timeout_s=1), str)
    assert_type(await network.remote(embed)("a"), list[float])
    assert_type(await network.remote(plan)("a"), int)
    assert_type(await network.remote(show)(1, 2), str)
    await network.remote(keep)(1)  # it does not pass for a Context
    assert_type(await network.remote(Model().predict).all(1.0), dict[str, float | Exception])
    async for token in network.remote(write)("the sea"):
        assert_type(token, str)
    async for number in network.remote(count)(3):
        assert_type(number, int)
    async for half in network.remote(halves)(3):
        assert_type(half, float)
    async for short in network.remote(summarize).map(["a"], max_words=3):
        assert_type(short, str)
    await network.remote("summarize")(text="a")
    async for _ in network.remote("write")(about="a"):
        pass
    await network.remote(summarize)("a", max_words="3")  # type: ignore[arg-type]  # a text
    await network.remote(plan)(subject="tides")  # type: ignore[call-arg]  # another name
    await network.remote(embed).all(5)  # type: ignore[arg-type]  # a number
    await network.remote(show)(1, "2")  # type: ignore[arg-type]  # a text
    network.remote(count)("3")  # type: ignore[arg-type]  # a text


async def ping(network: zmesh.AgentNetwork, name: str) -> float:
    return await network.ping(name)


def without_asyncio(mesh: zmesh.BlockingClient) -> None:
    assert_type(mesh.remote(summarize, timeout_s=5)("a", max_words=3), str)
    assert_type(mesh.remote(embed)("a"), list[float])
    assert_type(mesh.remote(plan)("a"), int)
    mesh.remote(keep)(1)
    assert_type(next(mesh.remote(write)("the sea")), str)
    assert_type(list(mesh.remote(count).map([1])), list[list[int]])
    assert_type(mesh.remote(summarize).all("a"), dict[str, str | Exception])
    assert_type(mesh.run(ping, "desk"), float)
    assert_type(mesh.run(lambda network: network.node_id), str)
    mesh.remote("summarize")(text="a")
    mesh.remote(summarize)("a", max_words="3")  # type: ignore[arg-type]  # a text
    mesh.remote(show)(1, "2")  # type: ignore[arg-type]  # a text
    mesh.remote(count)(m=3)  # type: ignore[call-arg]  # another name


async def with_jobs(network: zmesh.AgentNetwork, mesh: zmesh.BlockingClient, context: zmesh.Context) -> None:
    assert_type(await (await network.remote(plan).spawn("a")).result(), int)
    assert_type(mesh.remote(summarize).spawn_as("id", "a", max_words=3).result(), str)
    assert_type(mesh.remote(embed).job("id").result(), list[float])
    assert_type(await context.step(summarize, "a"), str)
    assert_type(await context.step(embed, "a"), list[float])
    assert_type(await context.step(network.remote(plan), "a"), int)
    assert_type(await context.input("Which?", bool), bool)
    await network.remote(summarize).spawn("a", max_words="3")  # type: ignore[arg-type]  # a text


@zmesh.actor
@dataclass
class Chat:
    lines: int = 0

    @zmesh.function
    async def say(self, context: zmesh.Context, text: str) -> AsyncIterator[str]:
        yield text

    @zmesh.function
    def replay(self, filters: dict[str, Any] | None = None) -> Iterator[bytes]:
        yield b""

    @zmesh.function(read_only=True)
    def count(self) -> int:
        return self.lines

    @zmesh.function
    async def note(self, value: object, times: int) -> float:
        return 0.0

    @zmesh.function
    async def name(self, context: zmesh.Context) -> str:
        return context.actor_key


async def with_actors(network: zmesh.AgentNetwork, client: zmesh.AsyncClient, mesh: zmesh.BlockingClient) -> None:
    await network.serve(Chat)
    assert_type(await anext(network.remote(Chat.say, key="k")("a")), str)
    assert_type(await anext(network.remote(Chat.replay, key="k")()), bytes)
    assert_type(await client.remote(Chat.count, key="k", timeout_s=1)(), int)
    assert_type(await client.remote(Chat.note, key="k")("a", 2), float)
    assert_type(await client.remote(Chat.name, key="k")(), str)
    assert_type(next(mesh.remote(Chat.say, key="k")(text="a")), str)
    assert_type(next(mesh.remote(Chat.replay, key="k")()), bytes)
    assert_type(mesh.remote(Chat.count, key="k")(), int)
    assert_type(mesh.remote(Chat.note, key="k")("a", 2), float)
    assert_type(mesh.remote(Chat.name, key="k")(), str)
    mesh.remote("Chat.count", key="k")()
    mesh.remote(Chat.say, key="k")(1)  # type: ignore[arg-type]  # a number


class Embedder:
    @zmesh.function(concurrency=1)
    def embed(self, text: str) -> list[int]:
        return [len(text)]

    @zmesh.function
    def size(self) -> int:
        return 0

    @zmesh.function(durable=True)
    async def train(self, context: zmesh.Context, rounds: int = 1) -> float:
        return 0.0

    @zmesh.function
    def save(self, context: zmesh.Context) -> str:
        return ""

    @zmesh.function
    async def describe(self, value: object, width: int) -> str:
        return ""

    @zmesh.function
    def tokens(self, text: str) -> Iterator[str]:
        yield text

    @zmesh.function
    async def follow(self, context: zmesh.Context, text: str) -> AsyncIterator[bytes]:
        yield b""

    @zmesh.function
    def label(self, scores: dict[str, Any]) -> str:
        return ""

    @staticmethod
    @zmesh.function
    def clean(text: str) -> str:
        return text


def combine(first: int = 0, **others: int) -> int:
    return first


async def with_methods(network: zmesh.AgentNetwork, client: zmesh.AsyncClient, mesh: zmesh.BlockingClient) -> None:
    assert_type(mesh.remote(Embedder.embed)("the sea and the sky"), list[int])
    assert_type(mesh.remote(Embedder.embed, timeout_s=1)(text="a"), list[int])
    assert_type(mesh.remote(Embedder.size)(), int)
    assert_type(mesh.remote(Embedder.train).spawn(rounds=2).result(), float)
    assert_type(mesh.remote(Embedder.save)(), str)
    assert_type(mesh.remote(Embedder.describe)(1, 2), str)
    assert_type(next(mesh.remote(Embedder.tokens)("a")), str)
    assert_type(next(mesh.remote(Embedder.follow)("a")), bytes)
    mesh.remote(Embedder.label)({"a": 1})
    assert_type(await network.remote(Embedder.embed).all("a"), dict[str, list[int] | Exception])
    assert_type(await network.remote(Embedder.train)(), float)
    assert_type(await client.remote(Embedder.describe)("a", width=2), str)
    assert_type(await anext(client.remote(Embedder.follow)("a")), bytes)
    await network.remote(Embedder.label)({"a": 1})
    # These have no ``self``, and keep their first parameter.
    assert_type(mesh.remote(Embedder().embed)("a"), list[int])
    assert_type(mesh.remote(Embedder.clean)("a"), str)
    assert_type(mesh.remote(combine)(1, second=2), int)
    mesh.remote(Embedder.embed)(1)  # type: ignore[arg-type]  # a number
    mesh.remote(Embedder.embed)()  # type: ignore[call-arg]  # no text
    mesh.remote(Embedder.size)(Embedder())  # type: ignore[call-arg]  # an instance
    await network.remote(Embedder.train)("2")  # type: ignore[arg-type]  # a text
    await client.remote(Embedder.describe)(1, "2")  # type: ignore[arg-type]  # a text
