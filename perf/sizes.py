"""Compares the one-way throughput of zmesh and Zenoh at seven message sizes from 1 KiB to 1 MiB.

Run: ``python perf/sizes.py --kind encrypted``. Zenoh is downloaded into ``build/rivals``.

The setup is that of ``perf/compare.py``, and both systems send the same number of messages. ``encrypted/SIZE`` compares
zmesh over TLS and CURVE with Zenoh over TLS. In ``plain/SIZE``, both use Unix sockets and shared memory.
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
# 20 KiB is included because zmesh encodes payloads above 16 KiB differently.
SIZES = (KIB, 4 * KIB, 16 * KIB, 20 * KIB, 64 * KIB, 256 * KIB, 1024 * KIB)
# These are the transports for each kind of benchmark. Zenoh is measured only on the first transport of each kind.
TRANSPORTS = {"encrypted": (TLS, CURVE), "plain": (UNIX,)}
RUN_BYTES = {"encrypted": 500_000_000, "plain": 4_000_000_000}
MAX_COUNT, MIN_COUNT = 500_000, 20  # messages per run
WARMUP_SHARE = 0.02
GOALS = (
    *(Goal(f"encrypted/{size}", "messages_per_second", "tls,zenoh", at_least=1.2) for size in SIZES),
    Goal("plain/65536", "messages_per_second", "unix,zenoh", at_least=0.8),
)


def contenders(kind: str, size: int, scale: float, loop: str, identity: str) -> Iterator[Contender]:
    """Yield the contenders: one for each zmesh transport, and one for Zenoh.

    ``identity`` is the path of Zenoh's certificate.
    """
    from throughput import measure_one_way

    count = max(MIN_COUNT, int(min(MAX_COUNT, RUN_BYTES[kind] // size) * scale))
    job = partial(Job, count=count, size=size, warmup=max(5, int(count * WARMUP_SHARE)), loop=loop)
    for transport in TRANSPORTS[kind]:
        sides = (job(f"zmesh.{role}", transport=transport) for role in ("receive", "send"))
        yield Contender(OURS, f"{transport},zmesh", partial(measure_one_way, *sides), transport=transport)
    transport = TRANSPORTS[kind][0]
    key = identity if transport == TLS else ""
    sides = (job(f"rival.{role}", pattern="zenoh", transport=transport, server_key=key) for role in ("receive", "send"))
    yield Contender("eclipse-zenoh", f"{transport},zenoh", partial(measure_one_way, *sides), transport=transport)


def main(argv: list[str]) -> int:
    if argv[:1] == [ROLE_FLAG]:
        return compare.main(argv)
    # These imports are late because the child processes do not need them.
    from harness.compare_run import install, made_identity
    from harness.rivals import RivalMissing

    parser = benchmark_parser(__doc__)
    parser.add_argument("--kind", choices=list(TRANSPORTS), help="run only cases of this kind (default: both)")
    options = parser.parse_args(argv)
    results, loop = Results(GOALS, options), loop_names(options.loop)[0]
    cases = [(kind, size) for kind in TRANSPORTS for size in SIZES if options.kind in (None, kind)]
    with made_identity() as identity:
        for kind, size in cases:
            if results.wants(case := f"{kind}/{size}"):
                try:
                    install("eclipse-zenoh")
                except RivalMissing as error:
                    sys.exit(f"{sys.argv[0]}: {error}")
                participants = list(contenders(kind, size, options.scale, loop, identity))
                run_interleaved(results, case, participants, options.runs)
    return results.finish()


if __name__ == "__main__":
    run_script(main)
