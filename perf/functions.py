"""What typed functions cost, and how they compare with other systems. Run: ``python perf/functions.py``.

- ``cost/...``: the processor time of both ends of a call, as a multiple of a request of bytes by id. Each kind of call
  runs in short bursts, and each burst follows one of bytes. A run's ratio is the median of these pairs.
- ``actor/...``: the same for a read-only call of an actor, as a multiple of a function call. One node serves both.
- ``map/24``: the time of ``map`` over a fast and a slow worker, as a multiple of the best possible.
- ``async-def/...`` and ``plain-def/...``: calls a second of the same function in zmesh, FastAPI, NATS and gRPC, one at
  a time and 100 at a time. They are fetched into ``build/rivals``; ``--rival none`` measures zmesh alone.
"""

from __future__ import annotations

from collections import defaultdict

from harness import functions_rivals
from harness.runner import Channel, Job, Role, play_role, run_script


def play_ours(channel: Channel, job: Job) -> None:
    """A side of zmesh. The other systems' sides do not import it, so their garbage collectors do not visit it."""
    from harness import functions_ours

    functions_ours.ROLES[job.role](channel, job)


def main(argv: list[str]) -> int:
    """Play a side, or do what the command line says."""
    if play_role(argv, defaultdict[str, Role](lambda: play_ours, functions_rivals.ROLES)):
        return 0
    from harness.functions_run import run

    return run(argv)


if __name__ == "__main__":
    run_script(main)
