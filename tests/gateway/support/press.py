"""Durable functions for the tests of A2A and of the tasks of MCP."""

from dataclasses import dataclass

import zmesh


class NoPaper(Exception):
    pass


@dataclass
class Address:
    city: str
    floor: int = 0


async def research(topic: str) -> str:
    return f"all about {topic}"


@zmesh.function(durable=True, raises=NoPaper)
async def report(context: zmesh.Context, topic: str, pause_s: float = 0.0) -> str:
    """Write a report."""
    if topic in ("paper", "ink"):
        raise NoPaper("none left") if topic == "paper" else ValueError("no ink")
    draft = await context.step(research, topic)
    if pause_s:
        await context.progress(0.5, "half")
        await context.sleep(pause_s)
    return draft if await context.input("Publish?", bool) else "withheld"


@zmesh.function(durable=True)
async def deliver(context: zmesh.Context) -> bytes:
    address = await context.input("Where to?", Address)
    days = await context.input("On which days?", list[int])
    return f"{address.city} {address.floor} {days}".encode()
