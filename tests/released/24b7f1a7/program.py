"""A program that uses functions and jobs as the manual of 0.4.0 taught. Do not change it.

``zmesh-node --agent program`` serves it, and ``python program.py`` calls it. The worker crashes once.
"""

import asyncio
import os
import signal
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pydantic

import zmesh

FETCHED = Path("fetched")
CRASHED = Path("crashed")


class User(pydantic.BaseModel):
    name: str


class StoredUser(User):
    password_hash: str


@dataclass
class Page:
    url: str
    words: int


class OutOfStock(Exception):
    def __init__(self, item: str) -> None:
        super().__init__(f"no {item}")
        self.item = item


@zmesh.function
def summarize(text: str, max_words: int = 50) -> str:
    return " ".join(text.split()[:max_words])


@zmesh.function
def spell(word: str) -> Iterator[str]:
    yield from word


@zmesh.function
def rename(user: User, name: str) -> User:
    return StoredUser(name=f"{name}, formerly {user.name}", password_hash="secret")


@zmesh.function(durable=True, raises=(OutOfStock,))
def order(item: str) -> int:
    if item == "tea":
        raise OutOfStock(item)
    return len(item)


def reply(messages: list[str], text: str) -> None:
    messages.append(f"{len(messages)}: {text}")


@zmesh.function(durable=True)
async def chat(context: zmesh.Context) -> list[str]:
    messages = []
    await context.step(reply, messages, "hello")
    await context.sleep(0.01)
    await context.step(reply, messages, await context.input("What next?", str))
    child = await context.network.remote(order).spawn("jam")
    await context.step(reply, messages, f"ordered {await child.result()}")
    return messages


async def render_anywhere(context: zmesh.Context) -> str:
    try:
        return await context.network.remote("render_on_gpu", timeout_s=0.5)()
    except zmesh.NetworkError:
        return "on the CPU"


@zmesh.function(durable=True)
async def render(context: zmesh.Context) -> list[str]:
    shorten = context.network.remote(summarize)
    return await asyncio.gather(context.step(render_anywhere, context), context.step(shorten, "a long title", 2))


def fetch(url: str) -> Page:
    fetched = FETCHED.read_text().split() if FETCHED.exists() else []
    if len(fetched) == 6 and not CRASHED.exists():
        CRASHED.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    FETCHED.write_text(" ".join([*fetched, url]))
    return Page(url, len(url))


@zmesh.function(durable=True)
async def crawl(context: zmesh.Context, urls: list[str]) -> int:
    words = 0
    for url in set(urls):
        words += (await context.step(fetch, url)).words
    return words


def main():
    mesh = zmesh.connect()
    shorten = mesh.remote(summarize, timeout_s=60)
    print("call:", shorten("the sea is wide", max_words=2))
    print("by name:", mesh.remote("summarize")("the sea", 1))
    print("map:", list(shorten.map(["a b", "c d"], max_words=1)))
    print("all:", list(shorten.all("a b").values()))
    print("stream:", list(mesh.remote(spell)("sea")))
    user = mesh.remote(rename)(StoredUser(name="Ada", password_hash="secret"), "Eve")
    print("subclass:", isinstance(user, User), user.name)
    print("pack:", zmesh.unpack(zmesh.pack([Page("a", 1)]), list[Page]))
    try:
        mesh.remote("summarize")(text=5)
    except zmesh.InvalidArguments:
        print("wrong type: refused")

    orders = mesh.remote(order)
    print("spawn once:", [orders.spawn_as("one", "milk").is_new for _ in range(2)], orders.job("one").result())
    for place_order in (orders, lambda item: orders.spawn(item).result()):
        try:
            place_order("tea")
        except OutOfStock as error:
            print("declared error:", error.item)

    job = mesh.remote(chat).spawn()
    print("question:", next(status.question for status in job.watch() if status.state == "asking"))
    job.answer("goodbye")
    print("steps that append:", job.result())
    print("fallback:", mesh.remote(render).spawn().result())

    urls = [f"page-{number}" for number in range(12)]
    job = mesh.remote(crawl).spawn_as("crawl", urls * 2)
    print("loop over a set:", job.result(), "words in", job.status().starts, "starts")
    print("each page is fetched once:", sorted(FETCHED.read_text().split()) == sorted(urls))


if __name__ == "__main__":
    main()
