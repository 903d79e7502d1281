"""Messages one way at sizes from 1 KiB to 1 MiB, beside Zenoh. Run: ``python perf/sizes.py``.

The sides are those of ``perf/compare.py``, which has only four sizes. The cases ``encrypted/SIZE`` have zmesh over TLS
and CURVE, and Zenoh over TLS; the cases ``plain/SIZE`` have both with shared memory. All of them send the same number
of messages.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from functools import partial

import compare
from harness.runner import (
    CURVE,
    OURS,
    ROLE_FLAG,
    TLS,
    UNIX,
    Contender,
    Goal,
    Job,
    Results,
    benchmark_parser,
    loop_names,
    run_interleaved,
    run_script,
)

KIB = 1024
SIZES = (KIB, 4 * KIB, 16 * KIB, 20 * KIB, 64 * KIB, 256 * KIB, 1024 * KIB)  # above 16 KiB, a payload is attached
WAYS = {"encrypted": (TLS, CURVE), "plain": (UNIX,)}  # of zmesh; Zenoh takes the first
RUN_BYTES = {"encrypted": 500_000_000, "plain": 4_000_000_000}
MOST, LEAST = 500_000, 20  # messages of a run
WARMUP_SHARE = 0.02
GOALS = (
    *(Goal(f"encrypted/{size}", "messages_per_second", "tls,zenoh", at_least=1.2) for size in SIZES),
    Goal("plain/65536", "messages_per_second", "unix,zenoh", at_least=0.8),
)


def contenders(kind: str, size: int, scale: float, loop: str, identity: str) -> Iterator[Contender]:
    """``identity`` is the file with Zenoh's certificate."""
    from throughput import measure_one_way

    count = max(LEAST, int(min(MOST, RUN_BYTES[kind] // size) * scale))
    job = partial(Job, count=count, size=size, warmup=max(5, int(count * WARMUP_SHARE)), loop=loop)
    for way in WAYS[kind]:
        sides = (job(f"zmesh.{role}", way=way) for role in ("receive", "send"))
        yield Contender(OURS, f"{way},zmesh", partial(measure_one_way, *sides), way=way)
    way = WAYS[kind][0]
    key = identity if way == TLS else ""
    sides = (job(f"rival.{role}", pattern="zenoh", way=way, server_key=key) for role in ("receive", "send"))
    yield Contender("eclipse-zenoh", f"{way},zenoh", partial(measure_one_way, *sides), way=way)


def main(argv: list[str]) -> int:
    """Play a side, or run the cases asked for and show them."""
    if argv[:1] == [ROLE_FLAG]:
        return compare.main(argv)
    from harness.compare_run import install, made_identity  # not at the top: the sides do without
    from harness.rivals import RivalMissing

    parser = benchmark_parser("zmesh beside Zenoh at many sizes: two processes on loopback.")
    parser.add_argument("--kind", choices=list(WAYS), help="these cases alone (default: both kinds)")
    options = parser.parse_args(argv)
    results, loop = Results(GOALS, options), loop_names(options.loop)[0]
    cases = [(kind, size) for kind in WAYS for size in SIZES if options.kind in (None, kind)]
    with made_identity() as identity:
        for kind, size in cases:
            if results.wants(case := f"{kind}/{size}"):
                try:
                    install("eclipse-zenoh")
                except RivalMissing as error:
                    sys.exit(f"{sys.argv[0]}: {error}")
                taking_part = list(contenders(kind, size, options.scale, loop, identity))
                run_interleaved(results, case, taking_part, options.runs)
    return results.finish()


if __name__ == "__main__":
    run_script(main)
