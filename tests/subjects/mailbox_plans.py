"""The plans of the subject ``mailboxes``: who sends what, how the receiver handles it, and what goes wrong meanwhile.

As in ``topic_plans.py``, quantities are drawn on a logarithmic scale.
"""

from __future__ import annotations

import enum
import random
from typing import Final

from msgspec import Struct

from tests.subjects.topic_plans import FaultPlan, Trouble, log_uniform, rounded
from zmesh import MessagePriority, Overflow

RECEIVER: Final = "robot"
SIZES: Final = (10, 500_000)
TTLS_MS: Final = (50, 30_000)
CALLS_S: Final = (0.02, 2.0)
FAULTS_S: Final = (0.05, 120.0)
LINK_BYTES_PER_S: Final = (125_000, 125_000_000)
DEFAULT_LIMIT: Final = 10_000
MAX_OFFSET_S: Final = 86_400.0
# A quartz clock is wrong by less than this fraction.
MAX_DRIFT: Final = 1e-4
# These limits bound the CPU time of a seed. The messages and bytes are those of one flow.
MAX_MESSAGES: Final = 200
MAX_BYTES: Final = 12_000_000
# Neither the handlers nor a slow link need much longer than this for the messages of a flow.
MAX_WORK_S: Final = 20.0


class Kind(enum.StrEnum):
    """How messages are sent."""

    MESSAGE = "messages"
    REQUEST = "requests"
    BROADCAST = "broadcasts"
    # The messages of a group have no ttl.
    GROUP = "group messages"


class Style(enum.StrEnum):
    """How an agent spends the time of a call."""

    PLAIN = "a plain function that blocks"
    COMPUTES = "a coroutine that computes"
    COMPUTES_FIRST = "a coroutine that computes, and then awaits"
    # The next two run one at a time. Otherwise all calls would begin at once, and nothing would wait in the mailbox.
    AWAITS_FIRST = "a coroutine that awaits, and then computes"
    SLEEPS = "a coroutine that sleeps"
    LOOP = "a loop that blocks"


class Flow(Struct, frozen=True):
    """Similar messages from one agent, in bursts. The ttl of a request is its timeout, and 0 means none."""

    kind: Kind
    count: int
    node: str = "s0"
    size: int = SIZES[0]
    ttl_ms: int = 0
    priority: MessagePriority = MessagePriority.NORMAL
    at_s: float = 0.0
    burst: int = 1
    interval_s: float = 0.05

    @property
    def is_for_all(self) -> bool:
        return self.kind in (Kind.BROADCAST, Kind.GROUP)

    def __str__(self) -> str:
        ttl = f" with a ttl of {self.ttl_ms} ms" if self.ttl_ms else ""
        pace = f"{self.burst} per {self.interval_s:g} s from {self.at_s:g} s"
        return f"{self.count} {self.priority.name} {self.kind} of {self.size:,} B{ttl} from {self.node}, {pace}"


class ClockPlan(Struct, frozen=True):
    """A node's clocks. The wall clock is set by ``step_s`` after the nodes have met, and before the first message."""

    node: str
    offset_s: float = 0.0
    drift: float = 0.0
    step_s: float = 0.0

    def __str__(self) -> str:
        return f"clock of {self.node} {self.offset_s:+g} s, drift {self.drift:+g}, set by {self.step_s:+g} s"


class Plan(Struct, frozen=True):
    """One run. The receiver has ``agents`` equal agents. Direct messages and requests go to one after the other."""

    flows: tuple[Flow, ...]
    style: Style = Style.PLAIN
    call_s: float = 0.2
    # The first calls of each agent take no time, so that the mailbox cannot know what is coming.
    quick_calls: int = 0
    agents: int = 1
    overflow: Overflow = Overflow.BLOCK
    mailbox_limit: int = DEFAULT_LIMIT
    link_bytes_per_s: float | None = None
    clocks: tuple[ClockPlan, ...] = ()
    faults: tuple[FaultPlan, ...] = ()

    @property
    def nodes(self) -> list[str]:
        return list(dict.fromkeys([RECEIVER, *(flow.node for flow in self.flows)]))

    def __str__(self) -> str:
        calls = f"{self.style} for {self.call_s:g} s after {self.quick_calls} quick calls"
        parts = [
            f"{self.agents} agents with {calls}, {self.overflow.name} at {self.mailbox_limit:,}",
            *map(str, self.flows),
            f"links {self.link_bytes_per_s / 125_000:.3g} Mbit/s" if self.link_bytes_per_s else "",
            *map(str, self.clocks),
            *map(str, self.faults),
        ]
        return "; ".join(filter(None, parts))


def draw_plan(rng: random.Random) -> Plan:
    call_s = log_uniform(rng, *CALLS_S) if rng.random() < 0.8 else 0.0
    max_count = min(MAX_MESSAGES, round(MAX_WORK_S / call_s)) if call_s else MAX_MESSAGES
    span_s = log_uniform(rng, 0.2, MAX_WORK_S)
    flows = [_draw_bulk(rng, max_count, span_s) for _ in range(rng.choice((1, 1, 2, 3)))]
    flows += [_draw_urgent(rng, span_s) for _ in range(rng.choice((0, 1, 1, 2)))]
    nodes = Plan(tuple(flows)).nodes
    total_bytes = sum(flow.count * flow.size for flow in flows)
    link_bytes_per_s = max(log_uniform(rng, *LINK_BYTES_PER_S), total_bytes / MAX_WORK_S)
    faults = rng.choice((0, 0, 1, 2) if call_s else (0, 1, 1, 2))
    return Plan(
        tuple(flows),
        style=rng.choice((Style.PLAIN, Style.COMPUTES, *Style)),
        call_s=call_s,
        quick_calls=rng.choice((0, 0, rng.randrange(max_count // 2))),
        agents=rng.choice((1, 1, 1, 2)),
        overflow=rng.choice((Overflow.BLOCK, Overflow.BLOCK, Overflow.DROP_OLDEST, *Overflow)),
        mailbox_limit=rng.choice((1, round(log_uniform(rng, 2, 100)), DEFAULT_LIMIT)),
        link_bytes_per_s=rounded(link_bytes_per_s) if rng.random() < 0.4 else None,
        clocks=tuple(_draw_clock(rng, node) for node in nodes if rng.random() < 0.5),
        faults=tuple(_draw_fault(rng, nodes, span_s) for _ in range(faults)),
    )


def _draw_bulk(rng: random.Random, max_count: int, span_s: float) -> Flow:
    kind = rng.choice((Kind.MESSAGE, *Kind))
    count = round(log_uniform(rng, 8, max_count))
    burst = rng.choice((1, 1, round(log_uniform(rng, 2, count))))
    max_size = min(SIZES[1], MAX_BYTES // count)
    # Some flows are aimed at the windows and at the limits of bytes, which few would reach.
    sizes = rng.choice(((SIZES[0], 1000), (SIZES[0], 1000), (SIZES[0], max_size), (max_size / 3, max_size)))
    return Flow(
        kind,
        count,
        node=rng.choice(("s0", "s0", "s0", "s1", RECEIVER)),
        size=round(log_uniform(rng, *sizes)),
        ttl_ms=_draw_ttl(rng, kind, 0.6),
        priority=rng.choice((MessagePriority.LOW, MessagePriority.NORMAL, MessagePriority.NORMAL)),
        burst=burst,
        interval_s=rounded(span_s * burst / count),
    )


def _draw_urgent(rng: random.Random, span_s: float) -> Flow:
    kind = rng.choice((Kind.MESSAGE, *Kind))
    return Flow(
        kind,
        rng.randint(1, 3),
        node=rng.choice(("s0", "s0", "s1")),
        ttl_ms=_draw_ttl(rng, kind, 0.2),
        priority=rng.choice((MessagePriority.HIGH, MessagePriority.CRITICAL)),
        at_s=rng.choice((0.0, rounded(rng.uniform(0.0, span_s)), span_s)),
        interval_s=log_uniform(rng, 0.01, span_s),
    )


def _draw_ttl(rng: random.Random, kind: Kind, probability: float) -> int:
    return round(log_uniform(rng, *TTLS_MS)) if kind is not Kind.GROUP and rng.random() < probability else 0


def _draw_clock(rng: random.Random, node: str) -> ClockPlan:
    offset_s = rng.choice((-1, 1)) * log_uniform(rng, 0.01, MAX_OFFSET_S)
    step_s = rng.choice((-1, 0, 0, 1)) * log_uniform(rng, 0.01, MAX_OFFSET_S)
    return ClockPlan(node, offset_s, rounded(rng.uniform(-MAX_DRIFT, MAX_DRIFT)), step_s)


def _draw_fault(rng: random.Random, nodes: list[str], span_s: float) -> FaultPlan:
    trouble = rng.choice((Trouble.FROZEN, *Trouble))
    node = rng.choice((RECEIVER, RECEIVER, *nodes))
    for_s = log_uniform(rng, rng.choice((FAULTS_S[0], 1.0)), rng.choice((20.0, 20.0, FAULTS_S[1])))
    return FaultPlan(trouble, node, rng.choice((0.0, rounded(rng.uniform(0.0, span_s)))), for_s)
