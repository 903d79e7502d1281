"""The plans of the subject ``topics``: who publishes what, who subscribes how, and what goes wrong meanwhile.

Quantities are drawn on a logarithmic scale, so that each order of magnitude is tried equally often. zmesh's limits are
multiples of the window, so a plan with a small window reaches them with little CPU time.
"""

from __future__ import annotations

import enum
import math
import random
from typing import Final

from msgspec import Struct

from zmesh import Overflow

KIB: Final = 1024
DEFAULT_WINDOW_BYTES: Final = 4096 * KIB
SIZES: Final = (10, 1_000_000)
MAX_TOPICS: Final = 1000
MAX_FAULT_S: Final = 300.0
LINK_BYTES_PER_S: Final = (125_000, 125_000_000)
# These limits bound the CPU time of a seed. The events and bytes are those of all publishers together.
MAX_EVENTS: Final = 1500
MAX_WINDOWS: Final = 300
MAX_BYTES: Final = 200_000_000
# Neither a slow handler nor a slow link needs longer than this for all events.
MAX_WORK_S: Final = 60.0


class Style(enum.StrEnum):
    """How a subscriber gets its events."""

    HANDLER = "handler"
    LOOP = "loop"
    AGENT = "agent"


class Trouble(enum.StrEnum):
    """What happens to a node."""

    OUTAGE = "is cut off"
    FROZEN = "is frozen"
    # The event loop does not run, but the node still sends heartbeats.
    BLOCKED = "has a blocked loop"


class SubscriberPlan(Struct, frozen=True):
    """A subscriber of all topics. It needs ``each_s`` for an event, and hangs once, in its event number ``hang_at``."""

    node: str
    style: Style = Style.HANDLER
    queue: str | None = None
    newest: bool = False
    overflow: Overflow | None = None
    each_s: float = 0.0
    hang_s: float = 0.0
    hang_at: int = 0

    @property
    def drops_by_choice(self) -> bool:
        return self.newest or self.overflow in (Overflow.DROP_OLDEST, Overflow.DROP_NEWEST)

    def __str__(self) -> str:
        details = {
            f"queue={self.queue}": self.queue,
            "newest": self.newest,
            self.overflow.name if self.overflow else "": self.overflow,
            f"{self.each_s:g} s each": self.each_s,
            f"hangs {self.hang_s:g} s in event {self.hang_at}": self.hang_s,
        }
        listed = ", ".join(text for text, applies in details.items() if applies)
        return f"{self.style} on {self.node}" + (f" ({listed})" if listed else "")


class FaultPlan(Struct, frozen=True):
    """A fault of one node, which begins ``at_s`` after the first event."""

    trouble: Trouble
    node: str
    at_s: float
    for_s: float

    def __str__(self) -> str:
        return f"{self.node} {self.trouble} at {self.at_s:g} s for {self.for_s:g} s"


class Plan(Struct, frozen=True):
    """One run. Each publisher is a node that publishes ``count`` events, to one topic after the other."""

    subscribers: tuple[SubscriberPlan, ...]
    count: int
    size: int
    publishers: tuple[str, ...] = ("p0",)
    topics: int = 1
    # If this is set, only every third event has the full size, and the others are tiny.
    has_mixed_sizes: bool = False
    # Without a rate, the events are published in a tight loop.
    per_s: float | None = None
    wait: bool = True
    # A publisher begins this long after the last subscription.
    start_s: float = 0.0
    # A publisher leaves the mesh this long after its last event. By default, it stays.
    exit_s: float | None = None
    window_bytes: int = DEFAULT_WINDOW_BYTES
    link_bytes_per_s: float | None = None
    faults: tuple[FaultPlan, ...] = ()

    @property
    def nodes(self) -> list[str]:
        return list(dict.fromkeys([*(subscriber.node for subscriber in self.subscribers), *self.publishers]))

    def size_of(self, serial: int) -> int:
        return SIZES[0] if self.has_mixed_sizes and serial % 3 else self.size

    def __str__(self) -> str:
        size = f"up to {self.size:,}" if self.has_mixed_sizes else f"{self.size:,}"
        pace = f"at {self.per_s:g}/s" if self.per_s else "in a loop"
        load = f"{self.count:,} events of {size} B to {self.topics:,} topics {pace}"
        parts = [
            f"after {self.start_s:g} s, {' and '.join(self.publishers)}: {load}",
            "" if self.wait else "wait=False",
            "" if self.exit_s is None else f"exit {self.exit_s:g} s later",
            f"window {self.window_bytes // KIB:,} KiB",
            f"links {self.link_bytes_per_s / 125_000:.3g} Mbit/s" if self.link_bytes_per_s else "",
            *map(str, self.subscribers),
            *map(str, self.faults),
        ]
        return "; ".join(filter(None, parts))


def draw_plan(rng: random.Random) -> Plan:
    window_bytes = rng.choice((64 * KIB, 256 * KIB, DEFAULT_WINDOW_BYTES, DEFAULT_WINDOW_BYTES))
    publishers = rng.choice((("p0",), ("p0",), ("p0",), ("p0", "p1")))
    topics = round(log_uniform(rng, 1, rng.choice((1, 30, MAX_TOPICS))))
    events, size = _draw_load(rng, window_bytes, topics)
    count = events // len(publishers)
    durations_s = [_draw_duration(rng) for _ in range(rng.choice((0, 0, 1, 1, 2)))]
    # Faults begin within the time that publishing takes if nobody waits. Some end before it does.
    span_s = log_uniform(rng, 0.1, 30.0)
    if durations_s and rng.random() < 0.5:
        span_s = durations_s[0] * rng.uniform(0.5, 1.5)
    is_paced = rng.random() < 0.7
    subscribers = tuple(_draw_subscriber(rng, events) for _ in range(rng.choice((1, 1, 2, 2, 3))))
    nodes = list(dict.fromkeys([*(subscriber.node for subscriber in subscribers), *publishers]))
    link_bytes_per_s = max(log_uniform(rng, *LINK_BYTES_PER_S), events * size * len(subscribers) / MAX_WORK_S)
    return Plan(
        subscribers,
        count,
        size,
        publishers,
        topics=min(topics, count),
        has_mixed_sizes=rng.random() < 0.15,
        per_s=rounded(count / span_s) if is_paced else None,
        wait=rng.random() < 0.8,
        start_s=rng.choice((0.0, 5.0)),
        exit_s=rng.choice((None, None, None, 0.0, 0.0, log_uniform(rng, 0.001, 30.0))),
        window_bytes=window_bytes,
        link_bytes_per_s=rounded(link_bytes_per_s) if rng.random() < 0.5 else None,
        faults=tuple(_draw_fault(rng, nodes, span_s if is_paced else 0.1, for_s) for for_s in durations_s),
    )


def _draw_load(rng: random.Random, window_bytes: int, topics: int) -> tuple[int, int]:
    """Return the number of events, and their size. Some loads are aimed at the limits, which few would reach."""
    events = max(topics, round(log_uniform(rng, 20, MAX_EVENTS)))
    max_bytes = min(MAX_WINDOWS * window_bytes, MAX_BYTES)
    max_size = min(SIZES[1], window_bytes)
    if rng.random() < 0.4:
        size = round(log_uniform(rng, max_bytes / 12, max_bytes) / events)
    else:
        size = round(log_uniform(rng, SIZES[0], max_size))
    size = min(size, max_size)
    return min(events, max_bytes // size), size


def _draw_subscriber(rng: random.Random, events: int) -> SubscriberPlan:
    mode = rng.choice(("default", "default", "queue", "queue", "newest", "block", "block", "drop"))
    overflows = {"block": Overflow.BLOCK, "drop": rng.choice((Overflow.DROP_OLDEST, Overflow.DROP_NEWEST))}
    return SubscriberPlan(
        node=rng.choice(("s0", "s0", "s0", "s1", "s1", "p0")),
        style=rng.choice(list(Style)),
        queue="workers" if mode == "queue" else None,
        newest=mode == "newest",
        overflow=overflows.get(mode),
        each_s=log_uniform(rng, 0.0005, MAX_WORK_S / events) if rng.random() < 0.4 else 0.0,
        hang_s=_draw_duration(rng) if rng.random() < 0.3 else 0.0,
        hang_at=rng.choice((0, rng.randrange(events))),
    )


def _draw_fault(rng: random.Random, nodes: list[str], span_s: float, for_s: float) -> FaultPlan:
    trouble = rng.choice((Trouble.OUTAGE, Trouble.OUTAGE, Trouble.FROZEN, Trouble.BLOCKED))
    return FaultPlan(trouble, rng.choice(nodes), log_uniform(rng, span_s / 100, span_s), for_s)


def _draw_duration(rng: random.Random) -> float:
    """Most timeouts are between 2 s and a minute, and so are most durations."""
    return log_uniform(rng, rng.choice((0.01, 2.0, 2.0)), rng.choice((60.0, MAX_FAULT_S)))


def log_uniform(rng: random.Random, low: float, high: float) -> float:
    return rounded(math.exp(rng.uniform(math.log(low), math.log(high))))


def rounded(number: float) -> float:
    """Keep three digits, so that a plan's description is exact."""
    return float(f"{number:.3g}")
