"""Durable functions for the tests of the frontends."""

import dataclasses
from typing import Annotated

from msgspec import Meta

import zmesh


@dataclasses.dataclass
class Verdict:
    is_approved: bool
    copies: Annotated[int, Meta(ge=1)] = 1


async def draft(topic: str) -> str:
    return f"on {topic}"


@zmesh.function(durable=True)
async def report(context: zmesh.Context, topic: str) -> list[str]:
    """Write a report, and print it if somebody approves."""
    text = await context.step(draft, topic)
    context.emit(text)
    verdict = await context.input(f"Print the report {text}?", Verdict)
    if not verdict.is_approved:
        raise PermissionError(f"nobody wants a report {text}")
    return [text] * verdict.copies


@zmesh.function(durable=True)
async def double(number: int) -> int:
    return 2 * number


@zmesh.function
async def plain() -> None:
    pass


FUNCTIONS = (report, double, plain)
