"""For type checkers, not to be run. mypy fails if a line with a waiver has no error."""

from collections.abc import AsyncIterator, Iterator
from typing import assert_type

import zmesh


@zmesh.function
async def summarize(text: str, max_words: int = 50) -> str:
    return text


def embed(context: zmesh.Context, text: str) -> list[float]:
    return [0.0]


async def write(about: str) -> AsyncIterator[str]:
    yield about


def count(n: int) -> Iterator[int]:
    yield n


async def ping(network: zmesh.AgentNetwork, name: str) -> float:
    return await network.ping(name)


with zmesh.connect() as mesh:
    assert_type(mesh.remote(summarize, timeout_s=5)("a", max_words=3), str)
    assert_type(mesh.remote(embed)("a"), list[float])
    assert_type(next(mesh.remote(write)("the sea")), str)
    assert_type(list(mesh.remote(count).map([1])), list[list[int]])
    assert_type(mesh.remote(summarize).all("a"), dict[str, str | Exception])
    assert_type(mesh.run(ping, "desk"), float)
    assert_type(mesh.run(lambda network: network.node_id), str)
    mesh.remote("summarize")(text="a")
    mesh.remote(summarize)("a", max_words="3")  # type: ignore[arg-type]  # a text
    mesh.remote(count)(m=3)  # type: ignore[call-arg]  # another name
