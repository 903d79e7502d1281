"""Compares the two transports between machines: TLS, and ZeroMQ with CURVE.

Run: ``python perf/ways.py``.

Two nodes run in separate processes on loopback. The cases are one request at a time, 1,000 requests in flight, and
one-way messages of three sizes. A run fails if the kernel's counters show that more than 1% of its bytes used the wrong
transport.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

import latency
import throughput
from harness import mesh
from harness.runner import (
    CURVE,
    TLS,
    Contender,
    Job,
    Measured,
    Results,
    benchmark_parser,
    loop_names,
    play_role,
    run_interleaved,
    run_script,
)

SIZES = {64: 1_000_000, 65_536: 8_000, 1_048_576: 600}  # message count by payload size
WARMUP_SHARE = 0.02
MIN_COUNT = 20


def contenders(case: str, scale: float, loop: str) -> Iterator[Contender]:
    """Yield the two configurations to benchmark for ``case``: TLS and CURVE. CURVE is the baseline."""
    kind, number = case.split("/")
    measure: Callable[[Job, Job], Measured] = latency.measure
    size, in_flight = latency.PAYLOAD_BYTES, 1
    if kind == "one-way":
        size, measure = int(number), throughput.measure_one_way
        count, roles = SIZES[size], ("receive", "send")
    elif number == "1":
        count, roles = 5_000, ("echo", "request_one")
    else:
        count, roles, in_flight = 200_000, ("echo", "request_many"), int(number)
    job = partial(Job, count=max(MIN_COUNT, int(count * scale)), size=size, warmup=int(count * WARMUP_SHARE), loop=loop)
    for system, transport in (("zmesh", TLS), ("no-tls", CURVE)):
        sides = (job(f"zmesh.{role}", in_flight=in_flight, transport=transport) for role in roles)
        yield Contender(system, f"{transport},{loop}", partial(measure, *sides), loop, transport)


def main(argv: list[str]) -> int:
    if play_role(argv, mesh.ROLES):
        return 0
    options = benchmark_parser(__doc__).parse_args(argv)
    results = Results((), options)
    for case in ("request-reply/1", "request-reply/1000", *(f"one-way/{size}" for size in SIZES)):
        if results.wants(case):
            for loop in loop_names(options.loop):
                run_interleaved(results, case, list(contenders(case, options.scale, loop)), options.runs)
    return results.finish()


if __name__ == "__main__":
    run_script(main)
