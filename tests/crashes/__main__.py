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

from tests.crashes import durable_messages, queue_group, restarts, shared_state
from tests.crashes.restarts import command as restarts_command
from tests.crashes.restarts.model import FEATURES


def parse(argv: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.crashes", description=__doc__)
    tests = parser.add_subparsers(dest="test", required=True)

    def add_test(name: str, description: str | None) -> argparse.ArgumentParser:
        text = (description or "").replace("``", "`")
        test = tests.add_parser(name, description=text, formatter_class=argparse.RawDescriptionHelpFormatter)
        test.add_argument("--seed", type=int, default=1, help="random seed (default: 1)")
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
    for test in state, durable, queue:
        test.add_argument("--loop", choices=["uvloop", "asyncio"], help="the event loop (default: uvloop if installed)")
    restart = add_test("restarts", restarts.__doc__)
    restart.add_argument("--seeds", type=at_least(1), default=1, help="run this many consecutive seeds (default: 1)")
    restart.add_argument("--machines", type=int, choices=[1, 2, 3], help="default: depends on the seed; 1 without root")
    restart.add_argument("--steps", type=at_least(0), help="the number of random steps (default: 8; --traffic: 2)")
    restart.add_argument("--kills", action="store_true", help="end some programs with SIGKILL")
    restart.add_argument("--named", action="store_true", help="give two programs of each machine fixed node names")
    restart.add_argument("--together", action="store_true", help="restart a machine with three programs at once")
    restart.add_argument("--without", nargs="+", default=[], choices=FEATURES, help="features to leave out")
    restart.add_argument("--traffic", action="store_true", help="check messages during the stops; needs --simulated")
    restart.add_argument("--small", action="store_true", help="with --traffic: replace one busy worker in each seed")
    driver = restart.add_mutually_exclusive_group()
    driver.add_argument("--simulated", action="store_true", help="use the simulator instead of real processes")
    driver.add_argument("--keep", type=Path, metavar="DIRECTORY", help="keep the homes and logs in this new directory")
    return parser.parse_args(argv)


def main(argv: list[str]) -> int:
    options = parse(argv)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if options.test == "restarts":
        return restarts_command.run(options)
    (loop,) = loop_names(options.loop)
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
