"""Functions of every kind, for use as tools. Their annotations are postponed."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import date, timedelta
from typing import Literal

import msgspec
import pydantic

import zmesh


class Guest(pydantic.BaseModel):
    full_name: str = pydantic.Field(alias="fullName")


@dataclass
class Stay:
    arrival: date
    nights: int


class Route(msgspec.Struct):
    city: str
    onward: Route | None = None


@zmesh.function
def weather(city: str, unit: Literal["C", "F"] = "C") -> str:
    """Look up the weather.

    Args:
        city: The name of the city.
    """
    return f"21 {unit} in {city}"


@zmesh.function
async def book(context: zmesh.Context, guest: Guest, stay: Stay) -> Guest:
    return Guest(fullName=f"{guest.full_name} until {stay.arrival + timedelta(stay.nights)}")


@zmesh.function
def stops(route: Route, skipped: list[str] = pydantic.Field(default_factory=list)) -> Iterator[bytes]:  # noqa: B008  # as in FastAPI
    while route:
        if route.city not in skipped:
            yield route.city.encode()
        route = route.onward


@zmesh.actor
@dataclass
class Diary:
    notes: list[str] = field(default_factory=list)

    @zmesh.function
    def note(self, context: zmesh.Context, text: str) -> str:
        self.notes.append(text)
        return f"{context.actor_key} noted {text}"
