"""Measures the startup time of a plain node, of ``zmesh --version``, and of small programs that call a running node.

Run: ``python perf/start.py``.

The case ``node`` runs ``zmesh-node`` alone until it prints its banner, and also measures its resident memory.
The case ``bare`` is Python alone, ``hello`` joins with an ``AgentNetwork``, and ``connect`` uses ``zmesh.connect()``.
``answer_s`` is the time until a program's first line of output, and ``end_s`` until its exit. Each round runs every
case once, and a time is compared only with others from the same round.

``--against`` names another checkout of zmesh, and measures ``node`` and ``hello`` with that version too. All nodes use
the default settings, unless ``ZMESH_*`` variables override them.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from harness import runner
from harness.launcher import SideFailed
from harness.programs import HERE, Samples, first_line, running_node, start_python, workplace
from harness.runner import Measured, checkout, run_script, spread, verdict, write_json
from harness.usage import memory_kib

NODE = "import sys; from zmesh.tools.start import zmesh_node; sys.exit(zmesh_node())"
BARE = "print('python')"
VERSION = "import sys; from zmesh.tools.start import zmesh; sys.argv[1:] = ['--version']; sys.exit(zmesh())"
HELLO = """
import zmesh

async def main():
    async with zmesh.AgentNetwork() as network:
        agent = await network.register_agent()
        answer = await agent.request(zmesh.Capability("echo"), b"hello")
        print(answer.payload.decode(), "from", answer.sender_node)

zmesh.run(main())
"""
CONNECT = """
import zmesh

print(zmesh.connect().remote("shout")(text="hello"))
"""
SHOUT = """
import zmesh

@zmesh.function
def shout(text: str) -> str:
    return text.upper()
"""

PROGRAMS = {"bare": BARE, "--version": VERSION, "hello": HELLO, "connect": CONNECT}
# Each goal limits the ratio of a metric in two cases.
GOALS = (
    ("ready_s", "node", "node, against", 0.6),
    ("answer_s", "--version", "bare", 3.0),
    ("answer_s", "hello", "hello, against", 0.6),
    ("answer_s", "connect", "hello, against", 0.6),
)
# A node's memory is read this long after its banner, so that it includes what the node loads in the background.
SETTLING_S = 1.5


Start = Callable[..., subprocess.Popen[str]]


def _python_of(checkout: Path, stack: ExitStack) -> Start:
    """Return a function that starts Python with this checkout of zmesh, and with a home directory of its own."""
    return partial(start_python, workplace(stack, shout=SHOUT), {"PYTHONPATH": str(checkout)})


def _measure_node(start: Start) -> Measured:
    began = time.perf_counter()
    with start("-c", NODE) as node:
        try:
            if not first_line(node):
                raise SideFailed("a node did not start")
            ready_s = time.perf_counter() - began
            time.sleep(SETTLING_S)
            return {"ready_s": ready_s, "resident_mb": memory_kib(node.pid, "VmRSS") / 1024}
        finally:
            node.terminate()
            node.communicate()


def _measure_program(start: Start, program: str) -> Measured:
    began = time.perf_counter()
    with start("-c", program) as process:
        line = first_line(process)
        answer_s = time.perf_counter() - began
        _, status, usage = os.wait4(process.pid, 0)
    if status or not line:
        raise SideFailed(f"this program has failed: {program}")
    return {"answer_s": answer_s, "end_s": time.perf_counter() - began, "cpu_s": usage.ru_utime + usage.ru_stime}


def _measure_rounds(cases: Mapping[str, Callable[[], Measured]], runs: int) -> dict[str, list[Measured]]:
    """Run the cases in turn. The first round, which creates keys and bytecode, is not counted."""
    rounds = [{name: measure() for name, measure in cases.items()} for _ in range(1 + runs)]
    return {name: [each[name] for each in rounds[1:]] for name in cases}


def main(argv: list[str]) -> int:
    parser = runner.script_parser(__doc__)
    parser.add_argument("--runs", type=runner.at_least(1), default=11, help="default: 11")
    parser.add_argument("--against", type=checkout, metavar="DIRECTORY", help="a checkout of another version")
    runner.add_json_option(parser)
    options = parser.parse_args(argv)
    checkouts = {"": HERE} | ({", against": options.against} if options.against else {})
    with ExitStack() as stack:
        # No other node may run yet, because it would offer to pair with the measured one.
        cases = {f"node{label}": partial(_measure_node, _python_of(path, stack)) for label, path in checkouts.items()}
        results = _measure_rounds(cases, options.runs)
        here = _python_of(HERE, stack)
        stack.enter_context(running_node(here, "--agent", "shout"))
        cases = {name: partial(_measure_program, here, program) for name, program in PROGRAMS.items()}
        if options.against:
            other = _python_of(options.against, stack)
            stack.enter_context(running_node(other))
            cases["hello, against"] = partial(_measure_program, other, HELLO)
        results |= _measure_rounds(cases, options.runs)
    samples = Samples()
    for name, runs in results.items():
        for metric, value in (item for run in runs for item in run.items()):
            samples.add(metric, name, value)
    samples.show()
    for metric, name, base, goal in GOALS:
        if base in results:
            ratios = samples.ratios(metric, name, base)
            print(f"{metric}, {name} / {base}: {spread(ratios)}  {verdict(statistics.median(ratios), goal)}")
    write_json(options.json, results)
    return 0


if __name__ == "__main__":
    run_script(main)
