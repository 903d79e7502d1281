"""The comparison with other systems: its cases, and the page and figure that are made from the results."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from typing import Any

from harness.compare_rivals import library
from harness.runner import CURVE, ENCRYPTED, TCP, TLS, UNIX, WAYS
from harness.servers import fetched, from_pypi

# -- the cases, the systems, and why zmesh is not first where it is not ------------------------------------------------

OURS = "zmesh"
IN_FLIGHT = 1000
SUBSCRIBERS = 8
NOBODY = "nobody"
WAY_NAMES = {UNIX: "Unix socket", TCP: "TCP", TLS: "TLS", CURVE: "CURVE"}


@dataclass(frozen=True, slots=True)
class System:
    """A contender, and what readers must know of it."""

    name: str
    package: str  # what is fetched for it; "" where zmesh itself needs it
    one_way: str  # what a program calls
    requests: str
    fan_out: str
    acknowledged: str  # who says that a message sent one way has arrived
    ways: tuple[str, ...]


SYSTEMS = {
    "zmesh": System(
        "zmesh",
        "",
        "`agent.send` to a handler; beside a Unix socket, large payloads go in shared memory",
        "`agent.request`, a task and a deadline for each",
        "`agent.broadcast`",
        "the receiver; else it is sent again",
        WAYS,
    ),
    "pyzmq": System(
        "pyzmq",
        "",
        "PUSH/PULL",
        "DEALER/ROUTER; of 1,000 in flight, a task and a deadline for each",
        "PUB/SUB",
        NOBODY,
        (UNIX, TCP, CURVE),
    ),
    "pyzmq-counted": System(
        "pyzmq counting answers", "", "", "the same, and nobody waits for any one answer", "", NOBODY, (UNIX, CURVE)
    ),
    "zenoh": System(
        "eclipse-zenoh",
        "eclipse-zenoh",
        "`Publisher.put` to a callback; beside a Unix socket, payloads from 3 KiB on go in shared memory",
        "`Querier.get`, `Queryable`",
        "`Publisher.put`",
        NOBODY,
        (UNIX, TCP, TLS),
    ),
    "nats-py": System(
        "nats-py",
        "nats-py",
        "core NATS: `publish` to a callback, through a server",
        "`request`, `respond`",
        "`publish`",
        NOBODY,
        (TCP, TLS),  # its server has no Unix socket
    ),
    "redis-py": System(
        "redis-py",
        "redis-py",
        "`publish` in pipelines to `listen`, through a server",
        "a channel there and one back; of 1,000 in flight, in pipelines of what has come",
        "`publish` in pipelines",
        "the server alone",
        (UNIX, TLS),
    ),
    "pynng": System(
        "pynng",
        "pynng",
        "Pair0",
        "Req0/Rep0; of 1,000 in flight, Pair0, answers counted",
        "Pub0/Sub0, which drop the surplus",
        NOBODY,
        (UNIX, TLS),
    ),
    "grpcio": System(
        "grpcio", "grpcio", "`grpc.aio`, a stream", "unary calls", "a stream to each", NOBODY, (UNIX, TLS)
    ),
    "grpcio-stream": System(
        "grpcio on one stream",
        "grpcio",
        "",
        "a stream, on which each is answered before the next",
        "",
        NOBODY,
        (UNIX, TLS),
    ),
}


@dataclass(frozen=True, slots=True)
class Case:
    """One kind of work."""

    name: str
    kind: str
    title: str
    metric: str  # that decides who is first
    size: int
    warmup: int
    limit: str  # of zmesh, where another is quicker

    @property
    def less_is_better(self) -> bool:
        """Whether the metric is a time."""
        return self.metric.endswith("_us")

    @property
    def counts(self) -> dict[str, int]:
        """How many messages each of those that take part is given."""
        number = [case.name for case in CASES].index(self.name)
        return {key: counts[number] for key, counts in COUNTS.items() if counts[number]}

    def ways_of(self, key: str) -> list[str]:
        """Those on which a system takes part. zmesh publishes to other machines over PUB/SUB, never over TLS."""
        return [way for way in SYSTEMS[key].ways if (key, self.kind, way) != (OURS, "fan-out", TLS)]


CASES = (
    Case(
        "one-way/64",
        "one-way",
        "One way, 64 B: messages a second",
        "messages_per_second",
        64,
        1000,
        "What limits zmesh is the sender's thread: an `await` and a receipt for each message.",
    ),
    Case(
        "one-way/1024",
        "one-way",
        "One way, 1 KiB: messages a second",
        "messages_per_second",
        1024,
        500,
        "What limits zmesh is the CPU of both cores. Where it encrypts, that takes a third of it.",
    ),
    Case(
        "one-way/65536",
        "one-way",
        "One way, 64 KiB: megabytes a second",
        "megabytes_per_second",
        65_536,
        50,
        "What limits zmesh is Python's part in each message, and the receiver's copy of each payload for its handler. "
        "Over TLS each side encrypts and copies on one core. CURVE's cipher has no instructions in the processor.",
    ),
    Case(
        "one-way/1048576",
        "one-way",
        "One way, 1 MiB: megabytes a second",
        "megabytes_per_second",
        1 << 20,
        5,
        "What limits zmesh is the memory: each payload is copied into shared memory, and out of it for its handler. "
        "Over TLS and CURVE each side encrypts and copies on one core.",
    ),
    Case(
        "request-reply/1",
        "request-reply",
        "Request and reply, 64 B, one at a time: microseconds, median",
        "p50_us",
        64,
        500,
        "What limits zmesh is some 80 calls of Python between a request and its answer, and an event loop at either "
        "end: raw pyzmq, pynng, redis-py and eclipse-zenoh wait in blocking calls here, and do nothing else meanwhile.",
    ),
    Case(
        f"request-reply/{IN_FLIGHT}",
        "requests",
        "Request and reply, 64 B, 1,000 in flight: requests a second",
        "requests_per_second",
        64,
        2000,
        "What limits zmesh is the client's thread: for each request a coroutine, a future, a task that is woken, and "
        "a deadline.",
    ),
    Case(
        f"fan-out-{SUBSCRIBERS}/64",
        "fan-out",
        f"Fan-out to {SUBSCRIBERS}, 64 B: messages delivered a second, to all together",
        "messages_per_second",
        64,
        1,
        "What limits zmesh is the CPU that nine processes share. With CURVE each message is encrypted eight times, "
        "once for each subscriber, and decrypted as often.",
    ),
)
# Messages that take about a second on two cores at 2.5 GHz, in the order of CASES; 0 takes no part.
COUNTS = {
    "zmesh": (1_000_000, 400_000, 25_000, 3_000, 6_000, 200_000, 150_000),
    "pyzmq": (800_000, 250_000, 9_000, 900, 10_000, 120_000, 120_000),
    "pyzmq-counted": (0, 0, 0, 0, 0, 200_000, 0),
    "zenoh": (500_000, 350_000, 20_000, 2_000, 8_000, 12_000, 80_000),
    "nats-py": (200_000, 90_000, 3_000, 300, 6_000, 25_000, 30_000),
    "redis-py": (100_000, 60_000, 1_200, 70, 8_000, 40_000, 15_000),
    "pynng": (130_000, 110_000, 9_000, 700, 10_000, 10_000, 25_000),
    "grpcio": (25_000, 18_000, 8_000, 900, 3_000, 4_000, 1_500),
    "grpcio-stream": (0, 0, 0, 0, 8_000, 12_000, 0),
}


# -- ranks -------------------------------------------------------------------------------------------------------------

KINDS = {"plain": (UNIX, TCP), "encrypted": ENCRYPTED}  # a contender is ranked only among those of its kind


@dataclass(frozen=True, slots=True)
class Spread:
    """The median of some runs, and the least and the greatest."""

    value: float
    minimum: float
    maximum: float

    @classmethod
    def of(cls, row: Mapping[str, Any]) -> Spread:
        """That of a row of the results."""
        return cls(row["value"], row["minimum"], row["maximum"])

    def text(self, number: Callable[[float], str]) -> str:
        """As the page shows it."""
        return f"{number(self.value)} [{number(self.minimum)} - {number(self.maximum)}]"


@dataclass(frozen=True, slots=True)
class Standing:
    """One contender in one case."""

    key: str  # of ``SYSTEMS``
    way: str
    figure: Spread
    lost_percent: float  # in the worst run
    ours_to_it: Mapping[str, Spread]  # zmesh's figure divided by it round by round, by the way of zmesh

    @property
    def label(self) -> str:
        """Its name, and its way."""
        return f"{SYSTEMS[self.key].name} ({WAY_NAMES[self.way]})"


def measured_cases(report: Mapping[str, Any]) -> list[Case]:
    """Those that the report has, in the order of the script."""
    return [case for case in CASES if case.name in report["cases"]]


def standings(case: Case, rows: Iterable[Mapping[str, Any]], kind: str) -> list[Standing]:
    """The contenders of a case that are of one of the ``KINDS``, the quickest first."""
    by_name = {(row["variant"], row["metric"]): row for row in rows}
    # Megabytes are messages of one size, and only the messages have a ratio.
    ratio = f"{case.metric.replace('megabytes', 'messages')}_ratio"
    found = []
    for (variant, metric), row in by_name.items():
        way, _, key = variant.partition(",")
        if metric == case.metric and way in KINDS[kind]:
            delivered = by_name.get((variant, "delivered_percent"), {"minimum": 100})
            ratios = {ours: by_name.get((f"{ours},{OURS} / {variant}", ratio)) for ours in KINDS[kind]}
            spreads = {ours: Spread.of(each) for ours, each in ratios.items() if each}
            found.append(Standing(key, way, Spread.of(row), 100 - delivered["minimum"], spreads))
    return sorted(found, key=lambda each: each.figure.value, reverse=not case.less_is_better)


# -- the figure --------------------------------------------------------------------------------------------------------

# matplotlib is fetched below build/; the project does not depend on it.

PACKAGES = (
    "matplotlib",
    "contourpy",
    "cycler",
    "fonttools",
    "kiwisolver",
    "numpy",
    "packaging",
    "pillow",
    "pyparsing",
    "python-dateutil",
    "six",
)
WIDTH_INCHES, ROW_INCHES = 11.0, 2.7
OURS_COLOUR, OTHERS_COLOUR = "#d9622b", "#8fa3b8"


def draw(report: Mapping[str, Any], stem: Path) -> None:
    """Write the figure as SVG: a row for each case, with a panel for each kind. Raises ``ServerMissing``."""
    fetched("matplotlib", "matplotlib/__init__.py", from_pypi(*PACKAGES))
    library("matplotlib", "matplotlib").use("Agg")
    pyplot = library("matplotlib", "matplotlib.pyplot")
    pyplot.rcParams |= {"svg.fonttype": "none", "svg.hashsalt": "zmesh", "font.size": 9}  # the same bytes each time
    cases = measured_cases(report)
    size = (WIDTH_INCHES, ROW_INCHES * len(cases))
    figure, panels = pyplot.subplots(len(cases), len(KINDS), figsize=size, layout="constrained", squeeze=False)
    for row, case in zip(panels, cases, strict=True):
        for panel, kind in zip(row, KINDS, strict=True):
            _draw_case(panel, case, kind, standings(case, report["cases"][case.name]["rows"], kind))
    figure.savefig(f"{stem}.svg", metadata={"Date": None})
    pyplot.close(figure)


def _draw_case(panel: Any, case: Case, kind: str, found: list[Standing]) -> None:
    for place, each in enumerate(found):
        colour, figure = OURS_COLOUR if each.key == OURS else OTHERS_COLOUR, each.figure
        spread = [[figure.value - figure.minimum], [figure.maximum - figure.value]]
        panel.barh(place, figure.value, color=colour, xerr=spread, error_kw={"elinewidth": 0.8, "ecolor": "#333333"})
    panel.set_yticks(range(len(found)), [each.label for each in found])
    panel.invert_yaxis()
    panel.locator_params(axis="x", nbins=4)
    title = case.title.replace(": ", f", {kind}\n") + (" (less is better)" if case.less_is_better else "")
    panel.set_title(title, fontsize=10, loc="right")
    panel.xaxis.set_major_formatter(lambda value, _place: f"{value:,.0f}")
    panel.spines[["top", "right"]].set_visible(False)


# What follows stands in docs/figures.md between these two lines, and is written anew with each comparison.
BEGIN, END = "<!-- comparison: written by perf/compare.py -->\n", "<!-- end -->\n"

INTRODUCTION = """Each library does the same work for a Python program. With zmesh, what is lost on the way is sent again. Each case has two tables, and no ratio crosses from one to the other:

- **Plain** is for programs of one user on one machine, where the kernel keeps others out. zmesh uses a Unix socket there. So does every other library but NATS, whose server has only TCP; pyzmq and Zenoh run over TCP too.
- **Encrypted** is for programs on different machines, here over TCP on loopback. zmesh runs over TLS, its default, and over ZeroMQ with CURVE, as with `--no-tls`. In a mesh of this size its broadcasts use PUB/SUB with CURVE either way, so the fan-out has no zmesh over TLS.
"""  # noqa: E501 - a paragraph of Markdown is one line
METHOD = """- **Two processes on loopback** (nine for the fan-out), and a server between them where the library has one, all started afresh for each run. The clock runs from the first send to the last message received.
- **Rounds are interleaved**: each measures every contender once. Figures are medians [least - greatest] of the rounds, and *zmesh / it* is that of the ratios within each round: of times, less than 1 means that zmesh is quicker. A table has a column for what was lost only if something was.
- **Each library has the options that are fastest** of those in its documentation, as far as we found them. Servers write nothing to a disk. Event loops are uvloop's. zmesh has its defaults.
"""  # noqa: E501 - as above
QUIET_PERCENT = 10  # of the CPU in use by others, and the figures count


def page(report: Mapping[str, Any], figure: Path | None) -> str:
    """The comparison as a part of a page; ``figure`` is its drawing, without the ending."""
    parts = [INTRODUCTION, *_warning(report)]
    if figure:
        parts.append(f"![Every case as bars]({figure.name}.svg)\n")
    parts += [_who(report), METHOD, _where(report)]
    parts += [_section(case, report["cases"][case.name]) for case in measured_cases(report)]
    return "\n".join(parts)


def put_into(text: str, written: str) -> str:
    """The text of docs/figures.md with the comparison in its place; a text without that place is replaced."""
    if BEGIN not in text:
        return written
    before, rest = text.split(BEGIN, 1)
    return before + BEGIN + written + END + rest.split(END, 1)[1]


def _warning(report: Mapping[str, Any]) -> Iterator[str]:
    busiest = max((measured["busy_percent"] for measured in report["cases"].values()), default=0)
    if busiest > QUIET_PERCENT:
        yield f"**These figures say little: others were using up to {busiest} % of the machine's CPU.**\n"


def _table(head: Iterable[str], lines: Iterable[Iterable[str]]) -> str:
    head = list(head)
    rule = ["---", *["---:"] * (len(head) - 1)]
    return "".join(f"| {' | '.join(line)} |\n" for line in (head, rule, *lines))


def _who(report: Mapping[str, Any]) -> str:
    """What each of those that took part uses, and what it promises."""
    keys = {row["variant"].rpartition(",")[2] for measured in report["cases"].values() for row in measured["rows"]}
    head = ("", "one way", "requests", "fan-out", "what is sent one way is acknowledged by")
    systems = (system for key, system in SYSTEMS.items() if key in keys)
    lines = ((each.name, each.one_way, each.requests, each.fan_out, each.acknowledged) for each in systems)
    return _table(head, lines).replace("---:", "---")


def _where(report: Mapping[str, Any]) -> str:
    versions = "; ".join(text if name in text else f"{name} {text}" for name, text in report["versions"].items())
    return f"The machine: {report['machine']}. The versions: {versions}.\n"


def _section(case: Case, measured: Mapping[str, Any]) -> str:
    by_kind = {kind: found for kind in KINDS if (found := standings(case, measured["rows"], kind))}
    tables = "".join(f"{_kind_table(kind, found)}\n" for kind, found in by_kind.items())
    before = [each.label for found in by_kind.values() for each in takewhile(lambda one: one.key != OURS, found)]
    verdict = f"Faster than zmesh: {', '.join(before)}. {case.limit}\n\n" if before else ""
    return f"### {case.title}\n\n{tables}{verdict}`{measured['command']}`\n"


def _kind_table(kind: str, found: list[Standing]) -> str:
    our_ways = [way for way in WAYS if any((each.key, each.way) == (OURS, way) for each in found)]
    has_lost = any(each.lost_percent for each in found)
    head = (kind, "measured", *(f"zmesh ({WAY_NAMES[way]}) / it" for way in our_ways), *["lost"] * has_lost)
    return _table(head, (list(_cells(each, our_ways))[: len(head)] for each in found))


def _cells(each: Standing, our_ways: list[str]) -> Iterator[str]:
    yield f"**{each.label}**" if each.key == OURS else each.label
    yield each.figure.text(_number)
    for way in our_ways:
        yield each.ours_to_it[way].text(_ratio) if way in each.ours_to_it else ""
    yield f"{each.lost_percent:.2g} %" if each.lost_percent else "0"


def _ratio(value: float) -> str:
    return _number(value) if value >= 10 else f"{value:.2f}"


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 or value == 0 else f"{value:.1f}"
