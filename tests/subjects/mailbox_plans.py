"""The plans of the subject ``mailboxes``: who sends what, how the receiver handles it, and what goes wrong meanwhile.

Most plans are about ttls, priorities and overflow. The others stop the receiver, balance work between it and a spare
node, or let a planner send everything before it reads. As in ``topic_plans.py``, quantities are drawn on a logarithmic
scale.
"""

from __future__ import annotations

import enum
import random
from typing import Final

from msgspec import Struct

from tests.subjects.topic_plans import FaultPlan, Trouble, log_uniform, rounded
from zmesh import Choice, MessagePriority, Overflow

RECEIVER: Final = "robot"
# This node has an agent with the receiver's capability, which takes no time. It also runs the replacements.
SPARE: Final = "spare"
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
# An unread mailbox grows to this size while its own agent waits in ``send``.
UNREAD_BYTES: Final = 64 * 2**20


class Kind(enum.StrEnum):
    """How messages are sent."""

    MESSAGE = "messages"
    REQUEST = "requests"
    BROADCAST = "broadcasts"
    # The messages of a group have no ttl.
    GROUP = "group messages"
    # These go to a capability, which the receiver's agents share with the spare one.
    WORK = "tasks"


ADDRESSED: Final = (Kind.MESSAGE, Kind.REQUEST, Kind.BROADCAST, Kind.GROUP)


class Style(enum.StrEnum):
    """How an agent spends the time of a call."""

    PLAIN = "a plain function that blocks"
    COMPUTES = "a coroutine that computes"
    COMPUTES_FIRST = "a coroutine that computes, and then awaits"
    # The next two run one at a time. Otherwise all calls would begin at once, and nothing would wait in the mailbox.
    AWAITS_FIRST = "a coroutine that awaits, and then computes"
    SLEEPS = "a coroutine that sleeps"
    LOOP = "a loop that blocks"


class Stop(enum.StrEnum):
    """How the receiver stops. After ``close`` and ``drain``, its program ends normally."""

    END = "normal end"
    CLOSE = "close"
    DRAIN = "drain"
    CTRL_C = "Ctrl-C"
    SIGTERM = "SIGTERM"


class StopPlan(Struct, frozen=True):
    """The receiver stops ``at_s`` after the first message."""

    how: Stop
    at_s: float
    # From the stop on, a task that nobody cancels publishes to the spare node at this interval.
    background_interval_s: float | None = None
    # The spare node registers the receiver's ids this long after the stop was due, which can be negative.
    replaced_after_s: float | None = None

    def __str__(self) -> str:
        parts = [f"{self.how} at {self.at_s:g} s"]
        if self.background_interval_s is not None:
            parts.append(f"a background event per {self.background_interval_s:g} s")
        if self.replaced_after_s is not None:
            parts.append(f"replaced after {self.replaced_after_s:g} s")
        return ", ".join(parts)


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
    stop: StopPlan | None = None
    choice: Choice = Choice.ROUND_ROBIN
    # If set, each call sends back a result of this size, which the sender reads only after it has sent everything.
    result_size: int | None = None

    @property
    def has_spare(self) -> bool:
        return self.stop is not None or any(flow.kind is Kind.WORK for flow in self.flows)

    @property
    def nodes(self) -> list[str]:
        spares = [SPARE] if self.has_spare else []
        return list(dict.fromkeys([RECEIVER, *(flow.node for flow in self.flows), *spares]))

    def __str__(self) -> str:
        calls = f"{self.style} for {self.call_s:g} s after {self.quick_calls} quick calls"
        parts = [
            f"{self.agents} agents with {calls}, {self.overflow.name} at {self.mailbox_limit:,}",
            *map(str, self.flows),
            f"links {self.link_bytes_per_s / 125_000:.3g} Mbit/s" if self.link_bytes_per_s else "",
            *map(str, self.clocks),
            *map(str, self.faults),
            str(self.stop or ""),
            f"tasks go by {self.choice.name}" if self.has_spare else "",
            f"results of {self.result_size:,} B" if self.result_size else "",
        ]
        return "; ".join(filter(None, parts))


def draw_plan(rng: random.Random) -> Plan:
    plan = _draw_busy_plan(rng)
    others = (_draw_stop_plan, _draw_balancing_plan, _draw_planner_plan, _draw_loop_plan)
    (draw_other,) = rng.choices((None, *others), weights=(50, 30, 7, 7, 6))
    return plan if draw_other is None else draw_other(rng)


def _draw_stop_plan(rng: random.Random) -> Plan:
    """The backlog at the stop takes from much less than the limits of a stop to more than the grace period."""
    call_s = log_uniform(rng, *CALLS_S)
    span_s = log_uniform(rng, 1.0, 12.0)
    flows = []
    for _ in range(rng.randint(1, 3)):
        count = round(log_uniform(rng, 8, min(MAX_MESSAGES / 2, 2 * MAX_WORK_S / call_s)))
        burst = rng.choice((1, 1, round(log_uniform(rng, 2, count)), count))
        kind = rng.choice((Kind.MESSAGE, Kind.MESSAGE, Kind.WORK, Kind.WORK, Kind.REQUEST))
        size = round(log_uniform(rng, SIZES[0], MAX_BYTES // count // 4))
        interval_s = rounded(span_s * burst / count)
        flows.append(Flow(kind, count, rng.choice(("s0", "s0", "s1")), size, burst=burst, interval_s=interval_s))
    stop = StopPlan(
        rng.choice(list(Stop)),
        at_s=rounded(rng.uniform(0.1, span_s / 2)),
        background_interval_s=rng.choice((None, log_uniform(rng, 0.02, 0.2))),
        replaced_after_s=rng.choice((None, -log_uniform(rng, 0.1, 1.0), log_uniform(rng, 0.01, 8.0))),
    )
    style = rng.choice((Style.PLAIN, *Style))
    return Plan(tuple(flows), style, call_s, agents=rng.choice((1, 1, 2)), stop=stop)


def _draw_balancing_plan(rng: random.Random) -> Plan:
    """Tasks come evenly, and several times faster than the receiver could handle them."""
    call_s = log_uniform(rng, 0.05, 1.0)
    interval_s = rounded(call_s / log_uniform(rng, 2, 10))
    senders = ("s0", "s1", "s2")[: rng.randint(1, 3)]
    flows = tuple(Flow(Kind.WORK, MAX_MESSAGES // 2, node, interval_s=interval_s) for node in senders)
    style = rng.choice((Style.PLAIN, Style.COMPUTES, Style.COMPUTES_FIRST, Style.LOOP))
    return Plan(flows, style, call_s, choice=Choice.LEAST_OUTSTANDING)


def _draw_planner_plan(rng: random.Random) -> Plan:
    """The tasks exceed every window, so that the planner waits in ``send``. Their results may exceed the limit."""
    count = round(log_uniform(rng, 100, MAX_MESSAGES))
    results_bytes = rng.choice((log_uniform(rng, 0.05, 1.0), rng.uniform(0.7, 2.5))) * UNREAD_BYTES
    size = round(log_uniform(rng, 1, 3) * MAX_BYTES / count)
    flow = Flow(Kind.MESSAGE, count, rng.choice(("s0", "s0", RECEIVER)), size, burst=count)
    call_s = rng.choice((0.0, log_uniform(rng, 0.001, 0.1)))
    return Plan((flow,), rng.choice((Style.LOOP, Style.SLEEPS)), call_s, result_size=round(results_bytes / count))


def _draw_loop_plan(rng: random.Random) -> Plan:
    """Urgent messages come while a loop that blocks has a backlog, which few of the busy plans reach."""
    call_s = log_uniform(rng, *CALLS_S)
    count = round(log_uniform(rng, 8, min(MAX_MESSAGES, MAX_WORK_S / call_s)))
    bulk = Flow(rng.choice(ADDRESSED), count, rng.choice(("s0", "s1", RECEIVER)), burst=count)
    return Plan((bulk, _draw_urgent(rng, count * call_s / 2)), Style.LOOP, call_s, agents=rng.choice((1, 2)))


def _draw_busy_plan(rng: random.Random) -> Plan:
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
    kind = rng.choice((Kind.MESSAGE, *ADDRESSED))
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
    kind = rng.choice((Kind.MESSAGE, *ADDRESSED))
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
