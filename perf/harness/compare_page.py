"""Defines the workloads and libraries that ``perf/compare.py`` measures, and renders the results as a page."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import product, takewhile
from pathlib import Path
from typing import Any

from harness import chart
from harness.launcher import CURVE, ENCRYPTED, TCP, TLS, TRANSPORTS, UNIX, Job
from harness.runner import OURS, spread

# -- the systems and the cases -----------------------------------------------------------------------------------------

IN_FLIGHT = 1000
SUBSCRIBERS = 8
LARGE_BYTES = 65_536
NOBODY = "nobody"
TRANSPORT_NAMES = {UNIX: "Unix socket", TCP: "TCP", TLS: "TLS", CURVE: "CURVE"}


@dataclass(frozen=True, slots=True)
class System:
    """A library in the comparison, and its description on the page."""

    name: str
    package: str  # the package to download, or "" if it is installed with zmesh
    # These three fields say which API of the library is used for one-way messages, requests and fan-out.
    one_way: str
    requests: str
    fan_out: str
    acknowledged: str  # which party acknowledges one-way messages
    transports: tuple[str, ...]


SYSTEMS = {
    "zmesh": System(
        "zmesh",
        "",
        "`agent.send` to a handler; on one machine, large payloads use shared memory",
        "`agent.request`, with a task and a deadline per request",
        "`agent.broadcast`",
        "the receiver; lost messages are resent",
        TRANSPORTS,
    ),
    "pyzmq": System(
        "pyzmq",
        "",
        "PUSH/PULL",
        "DEALER/ROUTER; when concurrent, with a task and a deadline per request",
        "PUB/SUB",
        NOBODY,
        (UNIX, TCP, CURVE),
    ),
    "pyzmq-counted": System(
        "pyzmq counting replies", "", "", "DEALER/ROUTER, only counting the replies", "", NOBODY, (UNIX, CURVE)
    ),
    "zenoh": System(
        "eclipse-zenoh",
        "eclipse-zenoh",
        "`Publisher.put` to a callback; with a Unix socket, payloads of 3 KiB or more use shared memory",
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
        (TCP, TLS),  # nats-server has no Unix socket.
    ),
    "redis-py": System(
        "redis-py",
        "redis-py",
        "`publish` in pipelines to `listen`, through a server",
        "one channel in each direction; pipelined when concurrent",
        "`publish` in pipelines",
        "the server only",
        (UNIX, TLS),
    ),
    "pynng": System(
        "pynng",
        "pynng",
        "Pair0",
        "Req0/Rep0; when concurrent, Pair0, only counting the replies",
        "Pub0/Sub0, which drop excess messages",
        NOBODY,
        (UNIX, TLS),
    ),
    "grpcio": System(
        "grpcio", "grpcio", "`grpc.aio`, a stream", "unary calls", "one stream per subscriber", NOBODY, (UNIX, TLS)
    ),
    "grpcio-stream": System(
        "grpcio on one stream", "grpcio", "", "one stream, answered in order", "", NOBODY, (UNIX, TLS)
    ),
}


@dataclass(frozen=True, slots=True)
class Case:
    """One workload that the systems run. The role of its ``job`` is "send" or "request"."""

    name: str
    title: str
    job: Job
    bottleneck: str  # The page shows this explanation if another system is faster than zmesh.

    @property
    def metric(self) -> str:
        """The metric by which systems are ranked."""
        if self.job.role == "request":
            return "requests_per_second" if self.job.in_flight > 1 else "p50_us"
        return "megabytes_per_second" if self.job.size >= LARGE_BYTES else "messages_per_second"

    @property
    def less_is_better(self) -> bool:
        return self.metric.endswith("_us")


CASES = (
    Case(
        "one-way/64",
        "One way, 64 B: messages per second",
        Job("send", size=64, warmup=1000),
        "zmesh is limited by the sender's thread, which handles an `await` and a receipt for each message.",
    ),
    Case(
        "one-way/1024",
        "One way, 1 KiB: messages per second",
        Job("send", size=1024, warmup=500),
        "zmesh is limited by the CPU time of both cores. Encryption, where it is used, takes a third of that.",
    ),
    Case(
        "one-way/65536",
        "One way, 64 KiB: megabytes per second",
        Job("send", size=65_536, warmup=50),
        "zmesh is limited by Python's overhead per message, and by copying each payload for the receiver's handler. "
        "With TLS, each side encrypts and copies on a single core. CURVE's cipher has no hardware acceleration.",
    ),
    Case(
        "one-way/1048576",
        "One way, 1 MiB: megabytes per second",
        Job("send", size=1 << 20, warmup=5),
        "zmesh is limited by memory bandwidth: each payload is copied into shared memory, and out again for the "
        "handler. With TLS and CURVE, each side encrypts and copies on a single core.",
    ),
    Case(
        "request-reply/1",
        "Request and reply, 64 B, one at a time: median latency in microseconds",
        Job("request", size=64, warmup=500),
        "zmesh makes about 80 Python calls per round trip, and runs an event loop at each end. In this case pyzmq, "
        "pynng, redis-py and eclipse-zenoh use blocking calls, and can do nothing else while they wait.",
    ),
    Case(
        f"request-reply/{IN_FLIGHT}",
        "Request and reply, 64 B, 1,000 in flight: requests per second",
        Job("request", size=64, warmup=2000, in_flight=IN_FLIGHT),
        "zmesh is limited by the client's thread, which handles a coroutine, a future, a task wake-up and a deadline "
        "for each request.",
    ),
    Case(
        f"fan-out-{SUBSCRIBERS}/64",
        f"Fan-out to {SUBSCRIBERS}, 64 B: total messages delivered per second",
        Job("send", size=64, warmup=1, subscribers=SUBSCRIBERS),
        "zmesh is limited by the CPU time that nine processes share. With CURVE, each message is encrypted and "
        "decrypted once per subscriber.",
    ),
)
# This gives each system's messages per run, with one number for each case in ``CASES``. The numbers make a run take
# about a second on two cores at 2.5 GHz. A count of 0 skips the case.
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

# Encrypted and unencrypted contenders are ranked separately.
KINDS = {"unencrypted": (UNIX, TCP), "encrypted": ENCRYPTED}


# A stored ``runner.Row`` has the median as its "value", and the "minimum" and "maximum" of the runs.
StoredRow = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Standing:
    """The results of one contender in one case."""

    key: str  # the system's key in ``SYSTEMS``
    transport: str
    figure: StoredRow
    lost_percent: float  # in the worst run
    # This maps each of zmesh's transports to a ratio: zmesh's result divided by this contender's in the same round.
    ratios: Mapping[str, StoredRow | None]

    @property
    def label(self) -> str:
        """The system's name and transport, such as "pyzmq (TCP)"."""
        return f"{SYSTEMS[self.key].name} ({TRANSPORT_NAMES[self.transport]})"


def measured_cases(report: Mapping[str, Any]) -> list[Case]:
    """Return the cases that have results in the report, in the order of ``CASES``."""
    return [case for case in CASES if case.name in report["cases"]]


def standings(case: Case, rows: Iterable[Mapping[str, Any]], kind: str) -> list[Standing]:
    """Return the results of a case, fastest first. ``kind`` selects "encrypted" or "unencrypted" transports."""
    by_name = {(row["variant"], row["metric"]): row for row in rows}
    # The report stores throughput ratios only for messages per second. The ratio for megabytes per second is the same,
    # because all systems send messages of the same size.
    ratio = f"{case.metric.replace('megabytes', 'messages')}_ratio"
    found = []
    for (variant, metric), row in by_name.items():
        transport, _, key = variant.partition(",")
        if metric == case.metric and transport in KINDS[kind]:
            delivered = by_name.get((variant, "delivered_percent"), {"minimum": 100})
            ratios = {ours: by_name.get((f"{ours},{OURS} / {variant}", ratio)) for ours in KINDS[kind]}
            found.append(Standing(key, transport, row, 100 - delivered["minimum"], ratios))
    return sorted(found, key=lambda each: each.figure["value"], reverse=not case.less_is_better)


# -- the chart ---------------------------------------------------------------------------------------------------------


def draw(report: Mapping[str, Any], stem: Path) -> None:
    """Write the chart as SVG, with one panel for each table of the page."""
    panels = []
    for case, kind in product(measured_cases(report), KINDS):
        bars = [
            chart.Bar(
                each.label, each.figure["value"], each.key != OURS, (each.figure["minimum"], each.figure["maximum"])
            )
            for each in standings(case, report["cases"][case.name]["rows"], kind)
        ]
        title = case.title.replace(": ", f", {kind}: ") + (" (lower is better)" if case.less_is_better else "")
        panels.append(chart.Panel(title, bars))
    Path(f"{stem}.svg").write_text(chart.as_svg(panels), encoding="utf-8")


# If the output file contains these two markers, ``--write`` replaces only the text between them.
BEGIN, END = "<!-- comparison: written by perf/compare.py -->\n", "<!-- end -->\n"

INTRODUCTION = (
    "Every library does the same work for a Python program. Each case has two tables, and no ratio compares an "
    "entry of one with an entry of the other:\n"
    "\n"
    "- **Unencrypted** is for programs of one user on one machine. All libraries use a Unix socket, except NATS, "
    "whose server supports only TCP. pyzmq and Zenoh are also measured over TCP.\n"
    "- **Encrypted** is for programs on different machines, and is measured over TCP on loopback. zmesh is measured "
    "over ZeroMQ with CURVE, its default, and with `--transport tls`. In a mesh of this size, broadcasts "
    "always use PUB/SUB with CURVE, so the fan-out case has no result for zmesh over TLS.\n"
)
METHOD = (
    "- Each run starts two new processes (nine for the fan-out), plus a server if the library needs one. It is "
    "timed from the first send to the last received message.\n"
    "- Rounds are interleaved: each round measures every library once. A result is the median [minimum - maximum] "
    "of the rounds. A ratio is computed within each round. For latencies, a ratio below 1 means that zmesh is "
    "faster. A table has a column for lost messages only if there were any.\n"
    "- Each library uses the fastest options that we found in its documentation, and zmesh uses its defaults. "
    "Servers write nothing to disk. All event loops are uvloop.\n"
)
# The page warns if other programs used more than this percentage of the CPU.
QUIET_PERCENT = 10


def page(report: Mapping[str, Any], figure: Path | None) -> str:
    """Return the comparison as Markdown. ``figure`` is the chart's path, relative to the page and without a suffix."""
    parts = [INTRODUCTION]
    busiest = max((measured["busy_percent"] for measured in report["cases"].values()), default=0)
    if busiest > QUIET_PERCENT:
        parts.append(f"**These results are unreliable: other processes used up to {busiest} % of the CPU.**\n")
    if figure:
        parts.append(f"![Bar charts of all cases]({figure.as_posix()}.svg)\n")
    versions = "; ".join(text if name in text else f"{name} {text}" for name, text in report["versions"].items())
    parts += [_systems_table(report), METHOD, f"Hardware: {report['machine']}. Versions: {versions}.\n"]
    parts += [_section(case, report["cases"][case.name]) for case in measured_cases(report)]
    return "\n".join(parts)


def put_into(text: str, written: str) -> str:
    """Replace the text between the markers ``BEGIN`` and ``END`` with ``written``. Without markers, replace it all."""
    if BEGIN not in text:
        return written
    before, rest = text.split(BEGIN, 1)
    return before + BEGIN + written + END + rest.split(END, 1)[1]


def _table(head: Iterable[str], lines: Iterable[Iterable[str]]) -> str:
    head = list(head)
    rule = ["---", *["---:"] * (len(head) - 1)]
    return "".join(f"| {' | '.join(line)} |\n" for line in (head, rule, *lines))


def _systems_table(report: Mapping[str, Any]) -> str:
    """Return a table of the API and the delivery guarantee of each measured system."""
    keys = {row["variant"].rpartition(",")[2] for measured in report["cases"].values() for row in measured["rows"]}
    head = ("", "one way", "requests", "fan-out", "one-way messages are acknowledged by")
    systems = (system for key, system in SYSTEMS.items() if key in keys)
    lines = ((each.name, each.one_way, each.requests, each.fan_out, each.acknowledged) for each in systems)
    return _table(head, lines).replace("---:", "---")


def _section(case: Case, measured: Mapping[str, Any]) -> str:
    by_kind = {kind: found for kind in KINDS if (found := standings(case, measured["rows"], kind))}
    tables = "".join(f"{_kind_table(kind, found)}\n" for kind, found in by_kind.items())
    before = [each.label for found in by_kind.values() for each in takewhile(lambda one: one.key != OURS, found)]
    verdict = f"Faster than zmesh: {', '.join(before)}. {case.bottleneck}\n\n" if before else ""
    return f"### {case.title}\n\n{tables}{verdict}`{measured['command']}`\n"


def _kind_table(kind: str, found: list[Standing]) -> str:
    measured = {each.transport for each in found if each.key == OURS}
    our_transports = [transport for transport in TRANSPORTS if transport in measured]
    has_lost = any(each.lost_percent for each in found)
    ratios = [f"zmesh ({TRANSPORT_NAMES[each]}) / library" for each in our_transports]
    head = (kind, "result", *ratios, *(["lost"] if has_lost else []))
    return _table(head, (list(_cells(each, our_transports))[: len(head)] for each in found))


def _cells(each: Standing, our_transports: list[str]) -> Iterator[str]:
    yield f"**{each.label}**" if each.key == OURS else each.label
    yield _spread(each.figure, _number)
    yield from (_spread(each.ratios[transport], _ratio) for transport in our_transports)
    yield f"{each.lost_percent:.2g} %" if each.lost_percent else "0"


def _spread(row: StoredRow | None, number: Callable[[float], str]) -> str:
    return spread([row["minimum"], row["value"], row["maximum"]], number) if row else ""


def _ratio(value: float) -> str:
    return _number(value) if value >= 10 else f"{value:.2f}"


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 or value == 0 else f"{value:.1f}"
