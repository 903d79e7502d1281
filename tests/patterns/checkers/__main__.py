"""Checks the socket patterns under faults, overload, threads and signals. The exit code is 1 if a seed fails.

A check that is named after a pattern runs its servers, brokers and workers as processes. The seed decides whether they
are killed, signalled, suspended and restarted, or overloaded, or both. It also chooses between the blocking and the
asyncio classes, and whether to use CURVE. The other checks run blocking objects in threads: 'wakeups' turns off all
timers, 'close' closes busy objects, and 'signals' raises exceptions in a signal handler.

With --defaults, the patterns get no timeouts or limits, and are overloaded with floods and with slow work. No request
may then time out or run twice.
"""

import argparse
import faulthandler
import logging
import multiprocessing
import os
import signal
import sys
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path
from random import Random

from tests.patterns.checkers.invariants import PATIENCE_S, fail_with
from tests.patterns.checkers.scenarios import SCENARIOS
from tests.patterns.checkers.threads import THREAD_CHECKS, run_rows
from tests.patterns.checkers.trial import run_trial

COMMAND = "python -m tests.patterns.checkers"
CHECKS = {check.__name__: check for check in (*SCENARIOS, *THREAD_CHECKS)}
MAX_SEED_S = 6 * PATIENCE_S  # A seed that hangs ends after this time, with the stacks of its threads.


def check_in_child(name: str, seed: int, directory: Path, uses_defaults: bool) -> None:
    os.setpgid(0, 0)
    log = os.open(directory / "log", os.O_WRONLY | os.O_APPEND)
    for stream in (sys.stdout, sys.stderr):
        os.dup2(log, stream.fileno())
    sys.stdout.reconfigure(line_buffering=True)
    tempfile.tempdir = str(directory)
    faulthandler.enable()
    faulthandler.dump_traceback_later(MAX_SEED_S, exit=True)
    threading.excepthook = lambda arguments: fail_with(arguments.exc_value)
    logging.getLogger("zmesh").addHandler(logging.NullHandler())
    random = Random(f"{name} {seed}")
    try:
        if CHECKS[name] in THREAD_CHECKS:
            run_rows(CHECKS[name], random)
        else:
            run_trial(CHECKS[name], random, directory, uses_defaults)
    except BaseException as error:  # noqa: BLE001  # any error fails the seed
        fail_with(error)


def run_seed(name: str, seed: int, uses_defaults: bool) -> tuple[bool, str]:
    """Run a seed in a process group of its own. Returns whether it has passed, and its output."""
    with tempfile.TemporaryDirectory(prefix="zmesh-") as directory:
        log = Path(directory, "log")
        log.touch()
        arguments = (name, seed, Path(directory), uses_defaults)
        child = multiprocessing.get_context("fork").Process(target=check_in_child, args=arguments)
        child.start()
        try:
            child.join()
        finally:
            # macOS raises PermissionError for a group that has only zombies.
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(child.pid, signal.SIGKILL)
        return child.exitcode == 0, log.read_text(encoding="utf-8", errors="replace")


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="the first seed (default: 1)")
    parser.add_argument("--seeds", type=int, default=1, help="run this many seeds; a single one shows its steps")
    parser.add_argument(
        "--check",
        nargs="+",
        choices=CHECKS,
        metavar="NAME",
        help=f"run each seed of these checks (default: the seeds take turns through {', '.join(CHECKS)})",
    )
    parser.add_argument("--defaults", action="store_true", help="overload patterns that have default arguments")
    options = parser.parse_args(argv)
    if options.seeds < 1:
        parser.error("--seeds must be at least 1")

    seeds = range(options.seed, options.seed + options.seeds)
    names = [name for name, check in CHECKS.items() if check in SCENARIOS or not options.defaults]
    runs = [(name, seed) for seed in seeds for name in options.check or [names[seed % len(names)]]]
    command = f"{COMMAND} --defaults" if options.defaults else COMMAND
    failed = 0
    for name, seed in runs:
        started_at = time.monotonic()
        has_passed, output = run_seed(name, seed, options.defaults)
        if not has_passed or options.seeds == 1:
            print(output, end="")
        outcome = "passed" if has_passed else f"FAILED; repeat it with: {command} --seed {seed} --check {name}"
        print(f"seed {seed}, {name}, {time.monotonic() - started_at:.1f} s: {outcome}", flush=True)
        if not has_passed:
            failed += 1
    print(f"{failed} of {len(runs)} seeds failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
