"""Measures the startup time of a plain node, of ``zmesh --version``, and of small programs that call a running node.

Run: ``python perf/start.py``.

The case ``node`` runs ``zmesh-node`` alone until it prints its banner, and also measures its resident memory.
The case ``bare`` is Python alone, ``hello`` joins with an ``AgentNetwork``, and ``connect`` uses ``zmesh.connect()``.
Each round runs every case once. A time is compared only with other times from the same round.

``--against`` names another checkout of zmesh, and measures ``node`` and ``hello`` with that version too. All nodes use
the default settings, unless ``ZMESH_*`` variables override them.
"""

from __future__ import annotations

import contextlib
import os
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from harness.launcher import SideFailed
from harness.programs import HERE, first_line, running_node, start_python
from harness.runner import add_json_option, at_least, checkout, run_script, script_parser, write_json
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
GOALS = (("--version", "bare", 3.0), ("hello", "hello, against", 0.6), ("connect", "hello, against", 0.6))
NODE_GOALS = {"ready_s": 0.6, "resident_mb": 0.7}
# A node's memory is read this long after its banner, so that it includes what the node loads in the background.
SETTLING_S = 1.5


class Place(NamedTuple):
    """A checkout of zmesh, and the working directory to run it in. ``ZMESH_HOME`` is inside that directory."""

    checkout: Path
    directory: Path

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        return start_python(self.directory, {"PYTHONPATH": str(self.checkout)}, *arguments)


class Times(NamedTuple):
    # This is the time from launch until the process prints its first line.
    answer_s: float
    # This is the time from launch until the process exits.
    end_s: float
    cpu_s: float


class NodeStart(NamedTuple):
    ready_s: float
    resident_mb: float


def _start_node(place: Place) -> NodeStart:
    began = time.perf_counter()
    with place.start("-c", NODE) as node:
        try:
            if not first_line(node):
                raise SideFailed(f"the node of {place.checkout} did not start")
            ready_s = time.perf_counter() - began
            time.sleep(SETTLING_S)
            return NodeStart(ready_s, memory_kib(node.pid, "VmRSS") / 1024)
        finally:
            node.terminate()
            node.communicate()


def _measure_nodes(checkouts: dict[str, Path], runs: int) -> dict[str, list[NodeStart]]:
    """Start the checkouts' nodes in turn. The first round, which creates keys and bytecode, is not counted."""
    with contextlib.ExitStack() as stack:
        places = [Place(each, Path(stack.enter_context(tempfile.TemporaryDirectory()))) for each in checkouts.values()]
        rounds = [[_start_node(place) for place in places] for _ in range(1 + runs)]
    starts = dict(zip(checkouts, map(list, zip(*rounds[1:], strict=True)), strict=True))
    for field, goal in NODE_GOALS.items():
        columns = [[getattr(start, field) for start in each] for each in starts.values()]
        for name, column in zip(starts, columns, strict=True):
            print(f"{field}, {name}: {_spread(column)}")
        if len(columns) == 2:
            _print_ratio(f"{field}, node / node, against", columns[0], columns[1], goal)
    return starts


@contextlib.contextmanager
def _running_node(checkout: Path, *arguments: str) -> Iterator[Place]:
    with tempfile.TemporaryDirectory() as directory:
        place = Place(checkout, Path(directory))
        (place.directory / "shout.py").write_text(SHOUT, encoding="utf-8")
        with running_node(place.start, *arguments):
            yield place


def _measure(place: Place, program: str) -> Times:
    began = time.perf_counter()
    with place.start("-c", program) as process:
        line, answered = first_line(process), time.perf_counter()
        _, status, usage = os.wait4(process.pid, 0)
    if status or not line:
        raise SideFailed(f"a program of {place.checkout} has failed")
    return Times(answered - began, time.perf_counter() - began, usage.ru_utime + usage.ru_stime)


def _spread(values: list[float]) -> str:
    return f"{statistics.median(values):.3f} [{min(values):.3f} - {max(values):.3f}]"


def _print_ratio(label: str, ours: list[float], theirs: list[float], goal: float) -> None:
    ratios = [our / their for our, their in zip(ours, theirs, strict=True)]
    print(f"{label}: {_spread(ratios)}  goal <= {goal:g}: {'met' if statistics.median(ratios) <= goal else 'MISSED'}")


def main(argv: list[str]) -> int:
    parser = script_parser(__doc__)
    parser.add_argument("--runs", type=at_least(1), default=11, help="default: 11")
    parser.add_argument("--against", type=checkout, metavar="DIRECTORY", help="a checkout of another version")
    add_json_option(parser)
    options = parser.parse_args(argv)
    # No other node may run yet, because it would offer to pair with the measured one.
    nodes = _measure_nodes(
        {"node": HERE} | ({"node, against": options.against} if options.against else {}), options.runs
    )
    times: dict[str, list[Times]] = defaultdict(list)
    with contextlib.ExitStack() as stack:
        here = stack.enter_context(_running_node(HERE, "--agent", "shout"))
        cases = {"bare": (here, BARE), "--version": (here, VERSION), "hello": (here, HELLO), "connect": (here, CONNECT)}
        if options.against is not None:
            cases["hello, against"] = (stack.enter_context(_running_node(options.against)), HELLO)
        for case in cases.values():
            # Run each case once beforehand, so that compiling the modules to bytecode is not measured.
            _measure(*case)
        for _ in range(options.runs):
            for name, case in cases.items():
                times[name].append(_measure(*case))
    print(f"seconds, median [minimum - maximum] of {options.runs} runs")
    print(f"{'':16}{'until first output':25}{'until exit':25}CPU time")
    for name, runs in times.items():
        print(f"{name:16}" + "    ".join(_spread(list(column)) for column in zip(*runs, strict=True)))
    for name, base, goal in GOALS:
        if base in times:
            ours, theirs = ([run.answer_s for run in times[each]] for each in (name, base))
            _print_ratio(f"until first output, {name} / {base}", ours, theirs, goal)
    write_json(options.json, {name: [run._asdict() for run in runs] for name, runs in (nodes | times).items()})
    return 0


if __name__ == "__main__":
    run_script(main)
