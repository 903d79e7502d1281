"""Functions for the tests of the gateway's frontends."""

import asyncio
import enum
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Annotated

import msgspec

import zmesh
from tests.gateway.support.strange_agent import SCRIPT


class Size(enum.Enum):
    SMALL = "small"
    LARGE = "large"


@dataclass
class Line:
    item: str
    count: Annotated[int, msgspec.Meta(ge=1)] = 1


@dataclass
class Message:  # the gateway has a class of this name too
    name: str
    number: int
    size: Size
    is_gift: bool
    note: str | None


class OutOfStock(Exception):
    pass


@zmesh.function
async def label(
    name: str, number: int = 1, size: Size = Size.SMALL, is_gift: bool = False, note: str | None = None
) -> Message:
    """Write a label."""
    return Message(name, number, size, is_gift, note)


@zmesh.function(name="shop.reserve", raises=OutOfStock)
async def reserve(lines: list[Line]) -> int:
    """Reserve goods. It crashes without any."""
    if lines[0].item == "tea":
        raise OutOfStock("no tea")
    return sum(line.count for line in lines)


@zmesh.function
async def spell(context: zmesh.Context, words: list[str]) -> AsyncIterator[str]:
    await context.progress(0.5, "half")
    for word in words:
        if word == "fail":
            raise ValueError("no ink")
        if word == "wait":
            await asyncio.Event().wait()
        yield word


spell.__doc__ = SCRIPT
FUNCTIONS = (label, reserve, spell)
