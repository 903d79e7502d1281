"""Random histories of objects that do what they must, with the instants at which each operation took effect."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from random import Random
from typing import Any

from zmesh.testing.histories import (
    UNKNOWN,
    Acquire,
    CompareAndSet,
    Delete,
    Get,
    Operation,
    Put,
    Release,
)


@dataclass
class Attempt:
    """``at``: when it takes effect; infinity for never."""

    client: str
    call: Any
    started_at: float
    at: float
    ended_at: float
    result: Any = None


def attempts(random: Random, count: int, clients: int, draw: Callable[[], Any], unknown: float) -> list[Attempt]:
    """Each client does one thing after the other; of a share ``unknown`` it hears nothing and continues."""
    made, now = [], [random.random() for _ in range(clients)]
    for _ in range(count):
        client = min(range(clients), key=now.__getitem__)
        started_at = now[client]
        at = started_at + random.random()
        ended_at = at + random.random()
        attempt = Attempt(f"c{client}", draw(), started_at, at, ended_at)
        if random.random() < unknown:
            attempt.result = UNKNOWN
            attempt.at = random.choice([at, at + 20 * random.random(), inf])
        now[client] = ended_at + random.random() / 4
        made.append(attempt)
    return made


def history(made: list[Attempt], perform: Callable[[Attempt], Any]) -> list[Operation]:
    """What the clients see when everything takes effect in the order of its instants."""
    for attempt in sorted(made, key=lambda attempt: attempt.at):
        if attempt.at < inf:
            result = perform(attempt)
            if attempt.result is not UNKNOWN:
                attempt.result = result
    return [Operation(a.client, a.call, a.result, a.started_at, a.ended_at) for a in made]


def register_history(
    seed: int, count: int = 60, keys: int = 3, clients: int = 4, unknown: float = 0.05
) -> list[Operation]:
    """All values are unique, so that whoever reads one knows whose it is."""
    random, held, values = Random(seed), dict[Any, Any](), iter(range(1, 1 << 30))

    def draw() -> Any:
        key = f"k{random.randrange(keys)}"
        kind = random.choice([Put, Put, Get, Get, Get, CompareAndSet, CompareAndSet, Delete])
        if kind is Put:
            return Put(key, next(values))
        return CompareAndSet(key, None, next(values)) if kind is CompareAndSet else kind(key)

    def perform(attempt: Attempt) -> Any:
        call = attempt.call
        match call:
            case Get():
                return held.get(call.key)
            case Put():
                held[call.key] = call.value
                return None
            case Delete():
                return held.pop(call.key, None) is not None
        if held.get(call.key) != call.expected:
            return False
        held[call.key] = call.value
        return True

    made = attempts(random, count, clients, draw, unknown)
    expect_what_may_be_there(random, made)
    return history(made, perform)


def expect_what_may_be_there(random: Random, made: list[Attempt]) -> None:
    """So that some comparisons succeed: they expect the last value written before them."""
    last: dict[Any, Any] = {}
    for attempt in sorted(made, key=lambda attempt: attempt.at):
        call = attempt.call
        if isinstance(call, CompareAndSet):
            attempt.call = call = CompareAndSet(call.key, last.get(call.key), call.value)
        if isinstance(call, Put | CompareAndSet) and (isinstance(call, Put) or random.random() < 0.7):
            last[call.key] = call.value


def lock_history(seed: int, count: int = 60, clients: int = 4, unknown: float = 0.05) -> list[Operation]:
    """One lock, with tokens that leave some out."""
    random, holder, token = Random(seed), None, 0

    def perform(attempt: Attempt) -> Any:
        nonlocal holder, token
        if isinstance(attempt.call, Release):
            had_it = holder == attempt.client
            holder = None if had_it else holder
            return had_it
        if holder is None:
            holder, token = attempt.client, token + random.randint(1, 3)
        return token if holder == attempt.client else None

    made = attempts(random, count, clients, lambda: random.choice([Acquire, Release])("lock"), unknown)
    return history(made, perform)
