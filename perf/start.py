"""Measures the startup time of ``zmesh --version``, and of small programs that call a running node.

Run: ``python perf/start.py``.

The case ``bare`` is Python alone, ``hello`` joins with an ``AgentNetwork``, and ``connect`` uses ``zmesh.connect()``.
Each round runs every case once. A time is compared only with other times from the same round.

``--against`` names another checkout of zmesh, and measures ``hello`` with that version too. All nodes use the default
settings, unless ``ZMESH_*`` variables override them.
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


def main(argv: list[str]) -> int:
    parser = script_parser(__doc__)
    parser.add_argument("--runs", type=at_least(1), default=11, help="default: 11")
    parser.add_argument("--against", type=checkout, metavar="DIRECTORY", help="a checkout of another version")
    add_json_option(parser)
    options = parser.parse_args(argv)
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
            ratios = [ours.answer_s / theirs.answer_s for ours, theirs in zip(times[name], times[base], strict=True)]
            verdict = "met" if statistics.median(ratios) <= goal else "MISSED"
            print(f"until first output, {name} / {base}: {_spread(ratios)}  goal <= {goal:g}: {verdict}")
    write_json(options.json, {name: [run._asdict() for run in runs] for name, runs in times.items()})
    return 0


if __name__ == "__main__":
    run_script(main)
