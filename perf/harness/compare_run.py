"""Implements ``perf/compare.py``: downloads the competing libraries, benchmarks them, and writes the results."""

from __future__ import annotations

import argparse
import itertools
import json
import os
import platform
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

import latency
import zmq
from throughput import measure_fan_out, measure_one_way

import zmesh
from harness import runner
from harness.compare_page import CASES, IN_FLIGHT, SUBSCRIBERS, SYSTEMS, Case, draw, page, put_into
from harness.launcher import CURVE, TLS, UNIX, Job, SideFailed
from harness.runner import OURS, Contender, Goal, Measured, Results, Row, is_selected, loop_names, write_json
from harness.servers import ServerMissing, binary_of, broker, free_port, install, redis_server, temporary_directory

# -- servers and a certificate for the other systems -------------------------------------------------------------------

PACKAGES = sorted({system.package for system in SYSTEMS.values() if system.package})
IDENTITY = """[req]
distinguished_name = name
x509_extensions = extensions
prompt = no
[name]
CN = localhost
[extensions]
basicConstraints = critical, CA:FALSE
subjectAltName = DNS:localhost, IP:127.0.0.1
"""
DAYS = "2"


@contextmanager
def made_identity() -> Iterator[str]:
    """Write a self-signed localhost certificate and its private key to one temporary file, and yield the path."""
    openssl = shutil.which("openssl") or str(binary_of("openssl"))
    with temporary_directory() as home:
        config, key, certificate, both = (home / name for name in ("config", "key", "certificate", "both"))
        config.write_text(IDENTITY)
        curve = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", DAYS]
        files = ["-config", str(config), "-keyout", str(key), "-out", str(certificate)]
        subprocess.run([openssl, "req", "-x509", *curve, *files], check=True, capture_output=True)
        both.write_bytes(certificate.read_bytes() + key.read_bytes())
        yield str(both)


@contextmanager
def serving(package: str, job: Job) -> Iterator[str]:
    """Run the library's server and yield its address, or yield "" if the library needs no server.

    The servers store nothing, and do not disconnect slow consumers.
    """
    identity = job.server_key
    if package == "nats-py":
        tls = f'tls {{ cert_file: "{identity}", key_file: "{identity}" }}' if identity else ""
        with broker("nats", f'max_pending: 4GB\nwrite_deadline: "60s"\n{tls}') as port:
            yield str(port)
    elif package == "redis-py":
        port = free_port()
        arguments = ["--appendonly", "no", "--client-output-buffer-limit", "pubsub", "0", "0", "0"]
        if identity:
            arguments += ["--tls-port", str(port), "--tls-auth-clients", "no"]
            arguments += [word for name in ("cert", "key", "ca-cert") for word in (f"--tls-{name}-file", identity)]
        with redis_server(0, *arguments) as path:
            yield path if job.transport == UNIX else str(port)
    else:
        yield ""


# -- the results file, from which the page and the chart are made ------------------------------------------------------

SAMPLE_S = 0.5


class Records:
    """The stored results. ``report`` holds the machine, the versions, and each case's rows and date."""

    def __init__(self, path: Path | None) -> None:
        """Load any earlier results from ``path``. If it is None, nothing is loaded or saved."""
        self._path = path
        self.report: dict[str, Any] = {"machine": "", "versions": {}, "cases": {}}
        if path and path.exists():
            self.report = json.loads(path.read_text(encoding="utf-8"))

    def describe(self, packages: Iterable[str]) -> None:
        """Record the machine and the versions, and discard earlier results if either has changed."""
        machine, before = _machine(), self.report["versions"]
        now = before | installed_versions(packages)
        is_same = machine == self.report["machine"] and all(now[name] == before[name] for name in before)
        self.report = {"machine": machine, "versions": now, "cases": self.report["cases"] if is_same else {}}

    def begin(self, case: str, command: str) -> None:
        """Record a case's start time, and the CPU load from other programs."""
        date = time.strftime("%Y-%m-%d %H:%M", time.gmtime())
        self._begun = {"date": date, "busy_percent": _busy_percent(), "command": command}

    def end(self, case: str, rows: Iterable[Row]) -> None:
        """Save the rows of a case."""
        self.report["cases"][case] = {**self._begun, "rows": [asdict(row) for row in rows]}
        write_json(self._path, self.report)


def _busy_percent() -> int:
    """Sample the utilization of all cores. Call this while no benchmark is running."""
    total, idle = _cpu_times()
    time.sleep(SAMPLE_S)
    total_now, idle_now = _cpu_times()
    return round(100 - 100 * (idle_now - idle) / (total_now - total))


def _cpu_times() -> tuple[int, int]:
    times = [int(ticks) for ticks in Path("/proc/stat").read_text(encoding="utf-8").splitlines()[0].split()[1:9]]
    return sum(times), times[3] + times[4]  # idle and iowait


def _machine() -> str:
    processor = platform.machine()
    for line in Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines():
        if line.startswith("model name"):
            processor = line.partition(":")[2].strip()
            break
    return f"{os.cpu_count()} cores ({processor}), Linux {platform.release().split('-')[0]}"


def installed_versions(packages: Iterable[str]) -> dict[str, str]:
    """Download the libraries if necessary, and return the versions of everything that is measured."""
    ours = {
        "Python": platform.python_version(),
        "zmesh": zmesh.__version__,
        "pyzmq": f"pyzmq {zmq.__version__}, libzmq {zmq.zmq_version()}",
    }
    return ours | {package: install(package) for package in packages}


# -- the contenders of a case ------------------------------------------------------------------------------------------

KINDS = {
    "one-way": (measure_one_way, "receive", "send"),
    "fan-out": (measure_fan_out, "publish", "subscribe"),
    "request-reply": (latency.measure, "echo", "request_one"),
    "requests": (latency.measure, "echo", "request_many"),
}
PYZMQ = {
    "one-way": ("receive_one_way", "send_one_way"),
    "fan-out": ("publish", "subscribe"),
    "request-reply": ("echo_blocking", "request_blocking"),
    "requests": ("echo_add_reader", "request_many"),
}
MIN_COUNT = 20
# zmesh and Zenoh pass large messages through shared memory when they use a Unix socket. Their other transports are much
# slower. To keep those runs short, the message count is divided by ``SLOWER``.
SHARE_MEMORY, LARGE_BYTES, SLOWER = (OURS, "zenoh"), 65_536, 4


def contenders(case: Case, packages: list[str], scale: float, loop: str, identity: str) -> Iterator[Contender]:
    """Yield a contender for each selected library and each of its transports.

    ``identity`` is the path of the other libraries' TLS certificate.
    """
    for key, count in case.counts.items():
        system = SYSTEMS[key]
        if system.package and system.package not in packages:
            continue
        for transport in case.transports_of(key):
            is_slower = key in SHARE_MEMORY and transport != UNIX and case.size >= LARGE_BYTES
            job = _job(case, key, max(MIN_COUNT, int(count * scale / (SLOWER if is_slower else 1))), loop)
            yield _contender(case.kind, key, job, transport, identity)


def _contender(kind: str, key: str, job: Job, transport: str, identity: str) -> Contender:
    job = replace(job, transport=transport, server_key=identity if transport == TLS and key != OURS else "")
    return Contender(SYSTEMS[key].name, f"{transport},{key}", partial(_measure, kind, key, job), transport=transport)


def _job(case: Case, key: str, count: int, loop: str) -> Job:
    """Return the benchmark parameters that the sender and the receiver share."""
    job = Job("", count, case.size, case.warmup, loop=loop, pattern=key)
    if key.startswith("pyzmq") and case.kind != "requests":
        job = replace(job, pattern="push-pull", loop="")
    elif key == "pyzmq-counted":
        job = replace(job, pattern="window")
    if case.kind == "requests":
        return replace(job, in_flight=IN_FLIGHT)
    return replace(job, subscribers=SUBSCRIBERS) if case.kind == "fan-out" else job


def _measure(kind: str, key: str, job: Job) -> Measured:
    """Measure one run. If it fails, retry once, so that a single failure does not waste a ten-minute comparison."""
    try:
        return _measure_once(kind, key, job)
    except (SideFailed, ServerMissing) as error:
        print(f"{key}, {kind}: {error}; retrying", file=sys.stderr)
        return _measure_once(kind, key, job)


def _measure_once(kind: str, key: str, job: Job) -> Measured:
    measure, *roles = KINDS[kind]
    whose = "mesh" if key == OURS else "compare_rivals"
    if key.startswith("pyzmq"):
        whose, roles = "baselines", list(PYZMQ[kind])
    with serving(SYSTEMS[key].package, job) as address:
        first, second = (replace(job, role=f"{whose}.{role}", address=address) for role in roles)
        measured = measure(first, second)
    if "lost" not in measured:
        return measured
    return {**measured, "delivered_percent": 100 - 100 * measured["lost"] / job.count / max(1, job.subscribers)}


# -- the suites "sizes" and "transports" ------------------------------------------------------------------------------

KIB = 1024
# 20 KiB is included because zmesh encodes payloads above 16 KiB differently.
SIZES = (KIB, 4 * KIB, 16 * KIB, 20 * KIB, 64 * KIB, 256 * KIB, 1024 * KIB)
# This maps each kind of case to zmesh's transports and the bytes per run. Zenoh uses only the first transport.
SIZE_KINDS = {"encrypted": ((TLS, CURVE), 500_000_000), "plain": ((UNIX,), 4_000_000_000)}
MAX_COUNT = 500_000
SIZE_GOALS = (
    *(Goal(f"encrypted/{size}", "messages_per_second", "tls,zenoh", at_least=1.2) for size in SIZES),
    Goal("plain/65536", "messages_per_second", "unix,zenoh", at_least=0.8),
)
# This maps each case to its key in ``KINDS``, and to its parameters at ``--scale 1``.
TRANSPORT_CASES = {
    "request-reply/1": ("request-reply", Job("", 5_000, 64)),
    "request-reply/1000": ("requests", Job("", 200_000, 64, in_flight=IN_FLIGHT)),
    "one-way/64": ("one-way", Job("", 1_000_000, 64)),
    "one-way/65536": ("one-way", Job("", 8_000, 65_536)),
    "one-way/1048576": ("one-way", Job("", 600, 1_048_576)),
}
WARMUP_SHARE = 0.02


def size_contenders(kind: str, size: int, scale: float, loop: str, identity: str) -> Iterator[Contender]:
    install("eclipse-zenoh")
    transports, run_bytes = SIZE_KINDS[kind]
    count = max(MIN_COUNT, int(min(MAX_COUNT, run_bytes // size) * scale))
    job = Job("", count, size, max(5, int(count * WARMUP_SHARE)), loop=loop)
    for key, transport in (*((OURS, each) for each in transports), ("zenoh", transports[0])):
        yield _contender("one-way", key, replace(job, pattern=key), transport, identity)


def transport_contenders(case: str, scale: float, loop: str) -> Iterator[Contender]:
    """Yield zmesh over TLS, and as its baseline zmesh over CURVE."""
    kind, job = TRANSPORT_CASES[case]
    job = replace(job, count=max(MIN_COUNT, int(job.count * scale)), warmup=int(job.count * WARMUP_SHARE), loop=loop)
    for system, transport in ((OURS, TLS), ("no-tls", CURVE)):
        measure = partial(_measure, kind, OURS, replace(job, transport=transport))
        yield Contender(system, f"{transport},{loop}", measure, loop, transport)


def run_suite(options: argparse.Namespace) -> int:
    results = Results(SIZE_GOALS, options)
    loops = loop_names(options.loop)
    if options.suite == "transports":
        for case, loop in itertools.product(TRANSPORT_CASES, loops):
            results.measure(case, transport_contenders(case, options.scale, loop))
    else:
        with made_identity() as identity:
            for kind, size in itertools.product([options.kind] if options.kind else SIZE_KINDS, SIZES):
                results.measure(f"{kind}/{size}", size_contenders(kind, size, options.scale, loops[0], identity))
    return results.finish()


NO_RIVAL = "none"


def parse(argv: list[str], description: str) -> argparse.Namespace:
    parser = runner.benchmark_parser(description, least_runs=0)
    runner.add_choices(parser, "--rival", [*PACKAGES, NO_RIVAL], "libraries besides pyzmq (default: all)")
    parser.add_argument("--write", type=Path, metavar="FILE", help="put the tables into the page FILE")
    parser.add_argument("--draw", type=Path, metavar="STEM", help="draw the chart to STEM.svg")
    parser.add_argument("--suite", choices=["sizes", "transports"], help="run these cases instead of the comparison")
    parser.add_argument("--kind", choices=list(SIZE_KINDS), help="with --suite sizes, run only cases of this kind")
    options = parser.parse_args(argv)
    if options.suite and (options.rival or options.write or options.draw or not options.runs):
        parser.error("--suite cannot be combined with --rival, --write, --draw or --runs 0")
    if options.kind and options.suite != "sizes":
        parser.error("--kind needs --suite sizes")
    return options


def command_of(options: argparse.Namespace, case: str) -> str:
    """Return the command that repeats a case, without the output options."""
    words = ["python", "perf/compare.py", "--case", case, "--runs", str(options.runs), "--scale", f"{options.scale:g}"]
    words += ["--loop", options.loop] if options.loop else []
    return shlex.join([*words, *(word for rival in options.rival or () for word in ("--rival", rival))])


def measure(options: argparse.Namespace, records: Records) -> None:
    """Run the selected cases, and save each as soon as it finishes."""
    packages = [package for package in options.rival or PACKAGES if package != NO_RIVAL]
    records.describe(packages)
    with made_identity() if packages else nullcontext("") as identity:
        for case in (case for case in CASES if is_selected(case.name, options.case)):
            results, loop = Results((), options), loop_names(options.loop)[0]
            records.begin(case.name, command_of(options, case.name))
            results.measure(case.name, contenders(case, packages, options.scale, loop, identity))
            records.end(case.name, [*results.figure_rows(case.name), *results.ratio_rows(case.name)])


def run(argv: list[str], description: str) -> int:
    """Run the benchmarks. With ``--write`` and ``--draw``, also output the results as tables and as a chart."""
    options = parse(argv, description)
    if options.suite:
        return run_suite(options)
    for suffix in options.case:
        if not any(case.name.endswith(suffix) for case in CASES):
            sys.exit(f"no case ends in {suffix!r}; there are: {', '.join(case.name for case in CASES)}")
    records = Records(options.json)
    if options.runs:
        measure(options, records)
    if options.draw:
        draw(records.report, options.draw)
    if options.write:
        there = options.write.read_text(encoding="utf-8") if options.write.exists() else ""
        chart = Path(os.path.relpath(options.draw, options.write.parent)) if options.draw else None
        options.write.write_text(put_into(there, page(records.report, chart)), encoding="utf-8")
    return 0
