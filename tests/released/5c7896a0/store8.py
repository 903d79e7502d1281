"""The program whose jobs, actors and values are in ``homes.tar.gz``. Do not change it, nor the name of its module.

When the archive was written, the steps waited, raced, failed and changed their arguments. Here every step, timer and
server decides otherwise, so only the recorded history leads to the results that ``test_formats_6_to_8.py`` expects.
"""

import asyncio
import contextlib
import hashlib
import time
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from typing import TypeVar

import httpx
import numpy as np

import zmesh

YEAR_S = 365 * 86_400
NOON = datetime(2026, 6, 1, 12, tzinfo=timezone(timedelta(hours=5, minutes=30)))
T = TypeVar("T")

executed_steps = []
refunds = []


def digest(data: bytes) -> str:
    return f"{len(data)} bytes, {hashlib.sha256(data).hexdigest()[:12]}"


@dataclass(frozen=True)
class Order:
    item: str
    price: Decimal
    due: datetime


@dataclass(frozen=True)
class GiftOrder(Order):
    greeting: str = ""


@dataclass
class Basket:
    orders: list[Order] = field(default_factory=list)
    total: int = 0


TEA = Order("Tee ü", Decimal("1.10"), NOON)
GIFT = GiftOrder("cake", Decimal(20), NOON, "for you")


async def act(name: str, wait_s: float = 0) -> str:
    executed_steps.append(name)
    await asyncio.sleep(0)
    return name


async def same(value: T) -> T:
    """This returned its argument."""


async def fill(words: list, counts: dict, tags: set, basket: Basket, buffer: bytearray, array: np.ndarray) -> None:
    """This changed each argument, and then raised ``LookupError``."""


@zmesh.as_step
async def tool(_when: float):
    """This returned ``[GIFT]``."""


async def speak(context: zmesh.Context, word: str, how: str) -> None:
    context.emit({"word": word, "is_old": False})
    await act(word)


async def generate(name: str, size: int) -> bytes:
    return b""


async def timer(context: zmesh.Context) -> object:
    """The timer expired after the last recorded outcome."""
    slow = asyncio.ensure_future(context.step(act, "slow", YEAR_S))
    done, _ = await asyncio.wait([slow], timeout=YEAR_S)
    await context.step(act, "end", YEAR_S)
    return "in time" if done else f"expired before {await slow}"


async def polling(context: zmesh.Context) -> object:
    task = asyncio.ensure_future(context.step(act, "polled", 2))
    rounds = 0
    while not task.done():
        await asyncio.sleep(0.01)
        rounds += 1
    return rounds == await context.step_with(id="rounds")(same, rounds)


async def thread(context: zmesh.Context) -> object:
    """The thread won the race, and would now lose it."""
    sleeper = asyncio.ensure_future(asyncio.to_thread(time.sleep, 1.5))
    step = asyncio.ensure_future(context.step(act, "rival", 1))
    done, _ = await asyncio.wait([sleeper, step], return_when=asyncio.FIRST_COMPLETED)
    await step
    return done == {sleeper}


async def tasks(context: zmesh.Context) -> object:
    """Three tasks share a step id and a key's name. They now start in the opposite order."""

    async def member(name: str, turns: int) -> list:
        for _ in range(4 - turns):
            await asyncio.sleep(0)
        key = context.key("payment")
        ask = context.step_with(id="ask")
        return [await ask(same, name), await ask(same, key) == key]

    return await asyncio.gather(member("a", 0), member("b", 2), member("c", 4))


async def changes(context: zmesh.Context) -> object:
    values = ["x", "y", "z"], {"old": 1}, {"kept"}, Basket([TEA], 1), bytearray(3000), np.zeros(3, np.float32)
    with contextlib.suppress(LookupError):
        await context.step(fill, *values)
    words, counts, tags, basket, buffer, array = values
    text = buffer[2000:].strip(b"\0").decode()
    return repr([words, counts, sorted(tags), basket == Basket([TEA, GIFT], 21), text, array.tolist()])


async def classes(context: zmesh.Context) -> object:
    return [await tool(time.time()) == [GIFT], await context.step(same, GIFT) == GIFT]


async def letters(context: zmesh.Context) -> object:
    """The order of this set comes from the mesh's hash seed. Another seed would block the job."""
    for number, letter in enumerate(set("abcdefghijkl")):
        await context.step(act, letter if number < 9 else "later letter")
        if number == 8:
            await context.step(act, "end", YEAR_S)
    return "in the same order"


async def output(context: zmesh.Context) -> object:
    context.emit(["begun", TEA.price, b"\xff"])
    await context.step(speak, context, "recorded", "returns")
    with contextlib.suppress(LookupError):
        await context.step(speak, context, "failed", "fails")
    await context.step(speak, context, "end", "hangs")
    context.emit("ended")
    return "spoken"


async def http(context: zmesh.Context) -> object:
    transport = zmesh.step_transport(httpx.MockTransport(lambda _: httpx.Response(200, text="asked again")))
    async with httpx.AsyncClient(transport=transport, base_url="http://model.invalid", trust_env=False) as client:
        replies = list(await asyncio.gather(*(client.post("/chat", content=each) for each in ("one", "two"))))
        replies += [await client.get("/busy"), await client.get("/events")]
    return [[each.status_code, each.headers.get("retry-after"), each.text] for each in replies]


STORIES = {each.__name__: each for each in (timer, polling, thread, tasks, changes, classes, letters, output, http)}


@zmesh.function(durable=True)
async def story(context: zmesh.Context, name: str, version: int = 2) -> list:
    """The default of ``version`` was 1."""
    said = await STORIES[name](context)
    # The other three stories have such a step of their own.
    if name not in ("timer", "letters", "output"):
        await context.step(act, "before the end")
        await context.step(act, "end", YEAR_S)
    return [said, version]


@zmesh.function(durable=True, concurrency_key="customer")
async def bulky(context: zmesh.Context, customer: str, data: bytes) -> list[str]:
    """The first job holds the key, with a large result of a step and a large answer. The second has not started."""
    if context.job_id == "waiting":
        return [await context.step(act, "second"), digest(data)]
    context.emit("holds the key")
    made = await context.step(generate, "step", len(data))
    answer = await context.input("Anhang?", bytes)
    await context.step(act, "end", YEAR_S)
    await context.step(act, "first")
    return [digest(each) for each in (data, made, answer)]


@zmesh.function(durable=True)
async def finished(context: zmesh.Context, size: int) -> bytes:
    """The only job of this function has ended."""


@zmesh.actor
@dataclass
class Customer:
    orders: list[Order] = field(default_factory=list)
    photo: bytes = b""

    @zmesh.function
    def buy(self, order: Order, photo: bytes = b"") -> list:
        self.orders.append(order)
        self.photo += photo
        return [self.orders == [GIFT, TEA], digest(self.photo)]


@zmesh.subscriber("refunds", queue="clerks")
def refund(count: int) -> None:
    """This raised ``LookupError``."""
    refunds.append(count)
