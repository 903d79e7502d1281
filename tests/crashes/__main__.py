"""Runs one crash test, and prints its report. The exit code is 1 if a guarantee was violated."""

from __future__ import annotations

import argparse
import math
import signal
import sys
from pathlib import Path

# Child processes run this file by its path, so they need both directories.
sys.path.extend([str(Path(__file__).parents[2]), str(Path(__file__).parents[2] / "perf")])

from harness.runner import above_zero, at_least, loop_names, run_script

from tests.crashes import durable_messages, queue_group, shared_state


def parse(argv: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.crashes", description=__doc__)
    tests = parser.add_subparsers(dest="test", required=True)

    def add_test(name: str, description: str | None) -> argparse.ArgumentParser:
        text = (description or "").replace("``", "`")
        test = tests.add_parser(name, description=text, formatter_class=argparse.RawDescriptionHelpFormatter)
        test.add_argument("--seed", type=int, default=1, help="random seed (default: 1)")
        test.add_argument("--loop", choices=["uvloop", "asyncio"], help="the event loop (default: uvloop if installed)")
        return test

    state = add_test("state", shared_state.__doc__)
    state.add_argument("--nodes", type=at_least(3), default=3, help="processes (default: 3)")
    state.add_argument("--seconds", type=above_zero, default=600, help="duration of the faults (default: 600)")
    state.add_argument("--keep", type=Path, metavar="DIRECTORY", help="keep the nodes' files in this new directory")
    durable = add_test("durable", durable_messages.__doc__)
    durable.add_argument("--seconds", type=above_zero, help="duration of the faults (default: 600, without --messages)")
    durable.add_argument("--messages", type=at_least(1), help="end the faults when this many are handled")
    durable.add_argument("--ephemeral", action="store_true", help="send from ephemeral machines, through a server")
    queue = add_test("queue", queue_group.__doc__)
    queue.add_argument("--messages", type=at_least(1), required=True, help="the number of messages to publish")
    return parser.parse_args(argv)


def main(argv: list[str]) -> int:
    options = parse(argv)
    (loop,) = loop_names(options.loop)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if options.test == "state":
        return shared_state.run(options, loop)
    if options.test == "queue":
        return queue_group.run(options.messages, options.seed, loop)
    seconds = options.seconds or (math.inf if options.messages else 600)
    return durable_messages.run(
        seconds, options.messages or math.inf, options.seed, loop, is_ephemeral=options.ephemeral
    )


if __name__ == "__main__":
    run_script(main)
