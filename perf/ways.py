"""What TLS gains over ZeroMQ with CURVE, the two ways between machines. Run: ``python perf/ways.py``.

Two whole nodes on loopback, both ways in the same rounds: one request at a time, 1,000 in flight, and messages one way
at three sizes. ``perf/compare.py`` has both beside other libraries, and Unix sockets too.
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

SIZES = {64: 1_000_000, 65_536: 8_000, 1_048_576: 600}  # and how many messages
WARMUP_SHARE = 0.02
LEAST = 20  # messages, however small the scale


def contenders(case: str, scale: float, loop: str) -> Iterator[Contender]:
    """TLS, and CURVE as the baseline that it is divided by."""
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
    job = partial(Job, count=max(LEAST, int(count * scale)), size=size, warmup=int(count * WARMUP_SHARE), loop=loop)
    for system, way in (("zmesh", TLS), ("no-tls", CURVE)):
        sides = (job(f"zmesh.{role}", in_flight=in_flight, way=way) for role in roles)
        yield Contender(system, f"{way},{loop}", partial(measure, *sides), loop, way)


def main(argv: list[str]) -> int:
    """Run the cases asked for and show them."""
    if play_role(argv, mesh.ROLES):
        return 0
    options = benchmark_parser("zmesh over TLS and over ZeroMQ: two processes on loopback.").parse_args(argv)
    results = Results((), options)
    for case in ("request-reply/1", "request-reply/1000", *(f"one-way/{size}" for size in SIZES)):
        if results.wants(case):
            for loop in loop_names(options.loop):
                run_interleaved(results, case, list(contenders(case, options.scale, loop)), options.runs)
    return results.finish()


if __name__ == "__main__":
    run_script(main)
