"""``Case``: one operation, through each interface that offers it."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass
from inspect import isawaitable
from typing import TYPE_CHECKING, Any, Final

import msgspec

if TYPE_CHECKING:
    from harness.operations.side import Side

# Either function may be async. A ``Prepare`` returns the operation, which takes no arguments.
type Prepare = Callable[[Side], Any]
type Setup = Callable[[Side], Any]

SMALL: Final = b"x" * 100
PAYLOADS: Final = {"100B": SMALL, "500KB": os.urandom(250_000).hex().encode()}
# These are agent ids. The Rust program always sends to agent 7.
SINK: Final = 7
SENDER: Final = 12


@dataclass
class Item:
    name: str
    count: int
    price: float
    tags: list[str]


FIELDS: Final[dict[str, Any]] = {"name": "tea", "count": 2, "price": 3.5, "tags": ["green", "loose"]}
ITEM: Final = Item(**FIELDS)
encode = msgspec.msgpack.encode
decode_item = msgspec.msgpack.Decoder(Item).decode


class Case:
    """An operation that a run repeats ``count`` times, with ``at_once`` in flight.

    Each further keyword names an interface, and gives its ``Prepare``. ``python`` stands for ``node``, ``async`` and
    ``blocking``, and None removes an interface. ``setup`` runs once on the second machine, and ``nats_setup`` in the
    second client of NATS.
    """

    def __init__(
        self,
        name: str,
        count: int,
        *,
        at_once: int = 1,
        items: int = 1,
        is_one_way: bool = False,
        pause_s: float = 0,
        yield_every: int = 0,
        setup: Setup | None = None,
        nats_setup: Setup | None = None,
        python: Prepare | None = None,
        **interfaces: Prepare | None,
    ) -> None:
        self.name = name
        self.count = count
        self.at_once = at_once
        # Results are per item, if an operation has several, as a stream has.
        self.items = items
        # A run of a one-way operation ends when the other side has handled every item.
        self.is_one_way = is_one_way
        self.pause_s = pause_s
        self.yield_every = yield_every
        self.setups = {"node": setup, "nats": nats_setup}
        interfaces = {"node": python, "async": python, "blocking": python if at_once == 1 else None} | interfaces
        self.interfaces = {name: prepare for name, prepare in interfaces.items() if prepare is not None}


# -- these let one operation use the blocking and the async classes ----------------------------------------------------


async def result(value: Any) -> Any:
    return await value if isawaitable(value) else value


async def after(first: Any, operation: Callable[[], object]) -> Callable[[], object]:
    """Finish a call that prepares an operation, and return that operation."""
    await result(first)
    return operation


async def next_item(items: Any) -> Any:
    return await anext(items) if hasattr(items, "__anext__") else next(items)


async def drain(items: Any) -> None:
    if hasattr(items, "__aiter__"):
        async for _ in items:
            pass
    else:
        for _ in items:
            pass


async def inside(manager: Any, work: Callable[[Any], Any] = id) -> None:
    """Enter a context manager, and call ``work`` with its value."""
    if hasattr(manager, "__aenter__"):
        async with manager as entered:
            await result(work(entered))
    else:
        with manager as entered:
            work(entered)


# -- setups ------------------------------------------------------------------------------------------------------------


def serving(function: Any) -> Setup:
    return lambda side: side.mesh.serve(function)


def nats_serving(subject: str, convert: Callable[[bytes], bytes] = bytes) -> Setup:
    async def respond(message: Any) -> None:
        await message.respond(convert(message.data))

    return lambda side: side.nats.subscribe(subject, queue="workers", cb=respond)


def nats_counting(subject: str, decode: Callable[[bytes], object] = len) -> Setup:
    def subscribe(side: Side) -> Any:
        async def count(message: Any) -> None:
            decode(message.data)
            side.handled += 1

        return side.nats.subscribe(subject, cb=count)

    return subscribe


async def nats_confirmed(side: Side, subject: str, data: bytes) -> None:
    await side.nats.publish(subject, data)
    await side.nats.flush()


async def nats_work_queue(side: Side) -> None:
    async def acknowledge(message: Any) -> None:
        await message.ack()
        side.handled += 1

    await side.jetstream.add_stream(
        name="orders", subjects=["orders.*"], retention="workqueue", placement={"tags": ["0"]}
    )
    await side.jetstream.subscribe("orders.*", queue="billing", cb=acknowledge, manual_ack=True)
