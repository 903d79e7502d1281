"""Compares the start time, memory and idle CPU time of ``zmesh.connect()`` with those of nats-py.

Run: ``python perf/clients.py``. NATS is downloaded into ``build/rivals``, unless you pass ``--rival none``.

The zmesh clients attach to a running ``zmesh-node``. The benchmark measures:

- the time until one script has its first result, and the same for many scripts that start at once;
- the private memory and the CPU time of idle clients;
- a blocking call to a function on another node, from an attached client and from a client with its own node.

Scripts run with ``python -S``, and can import only their own packages. Otherwise nats-py would import the optional
aiohttp, which doubles its start time. The benchmark reads /proc, so it needs Linux.
"""

from __future__ import annotations

import argparse
import contextlib
import subprocess
import time
from collections.abc import Iterator

from harness import programs
from harness.launcher import SideFailed
from harness.programs import Samples, System, first_line, number_from, private_mb, running_node
from harness.runner import add_json_option, add_number, run_script, script_parser, write_json
from harness.usage import cpu_s

from zmesh.base.system import raise_file_limit

IDLE_CLIENTS = 20
CALLS_TIMEOUT_S = 3600
GREET = """
import zmesh

@zmesh.function
def greet(name: str) -> str:
    return f"Hello, {name}!"
"""
ZMESH_SCRIPT = """
import sys, zmesh
from greeter import greet

mesh = zmesh.connect()
print(mesh.remote(greet, timeout_s=600)("Ada"), flush=True)
sys.stdin.read()
"""
NATS_SCRIPT = """
import asyncio, sys, nats

async def main():
    client = await nats.connect(sys.argv[1], connect_timeout=600)
    print((await client.request("greet", b"Ada", timeout=600)).data.decode(), flush=True)
    await asyncio.to_thread(sys.stdin.read)
    await client.close()

asyncio.run(main())
"""
NATS_WORKER = """
import asyncio, sys, nats

async def greet(message):
    await message.respond(b"Hello, " + message.data + b"!")

async def main():
    client = await nats.connect(sys.argv[1])
    await client.subscribe("greet", cb=greet)
    await client.flush()
    print("ready", flush=True)
    await asyncio.Event().wait()

asyncio.run(main())
"""
CALLS_SCRIPT = """
import statistics, sys, time, zmesh
from greeter import greet

mesh = zmesh.connect(zmesh.NetworkConfig(node_id=sys.argv[1] or None))  # a client with a name has its own node
remote = mesh.remote(greet)
times = []
for _ in range(int(sys.argv[2])):
    began = time.perf_counter()
    remote("Ada")
    times.append(time.perf_counter() - began)
assert ("attached" in repr(mesh)) == (not sys.argv[1])
print(statistics.median(times) * 1e6)
"""


@contextlib.contextmanager
def _scripts(system: System, count: int) -> Iterator[tuple[list[subprocess.Popen[str]], float]]:
    """Start ``count`` scripts at once, and wait for their output. Yield ``(successful scripts, elapsed seconds)``."""
    program = ZMESH_SCRIPT if system.name == "zmesh" else NATS_SCRIPT
    with contextlib.ExitStack() as stack:
        began = time.perf_counter()
        scripts = [stack.enter_context(system.start("-c", program, *system.arguments)) for _ in range(count)]
        for script in scripts:
            assert script.stdin is not None
            stack.callback(script.stdin.close)
        answered = [script for script in scripts if first_line(script).startswith("Hello")]
        yield answered, time.perf_counter() - began


def _measure_scripts(systems: list[System], options: argparse.Namespace, values: Samples) -> None:
    # The first round compiles the modules, so its time is not recorded.
    for number in range(1 + options.runs):
        for system in systems:
            with _scripts(system, 1) as (answered, seconds):
                if not answered:
                    raise SideFailed(f"the script of {system.name} has failed")
                if number:
                    values.add("first result, s", system.name, seconds)
    for system in systems:
        with _scripts(system, min(IDLE_CLIENTS, options.scripts)) as (answered, _):
            time.sleep(min(1.0, options.idle_s))
            before_s = {script.pid: cpu_s(script.pid) for script in answered}
            time.sleep(options.idle_s)
            for pid, used_s in before_s.items():
                values.add("idle CPU, ms/s", system.name, (cpu_s(pid) - used_s) / options.idle_s * 1000)
                values.add("private memory, MB", system.name, private_mb(pid))
    for system in systems:
        with _scripts(system, options.scripts) as (answered, seconds):
            values.add(f"{options.scripts} scripts at once, succeeded", system.name, len(answered))
            values.add(f"{options.scripts} scripts at once, s", system.name, seconds)


def _measure_calls(zmesh: System, options: argparse.Namespace, values: Samples) -> None:
    """Time calls that cross two nodes.

    The function runs on the node "worker". A client attaches to the first node in name order, which is "entry", so that
    node must forward each call.
    """
    with running_node(zmesh.start, "--name", "entry"):
        for _ in range(options.runs):
            for variant, name in (("attached", ""), ("own node", "own")):
                with zmesh.start("-c", CALLS_SCRIPT, name, str(options.calls)) as script:
                    median_us = number_from(script, CALLS_TIMEOUT_S, f"the calls of the client ({variant}) have failed")
                values.add("call to another node, us", variant, median_us)


def main(argv: list[str]) -> int:
    parser = script_parser(__doc__)
    add_number(parser, "--runs", 11, "runs per result")
    add_number(parser, "--scripts", 500, "scripts that start at once")
    add_number(parser, "--calls", 5000, "calls per run")
    add_number(parser, "--idle-s", 5.0, "how long idle clients are measured")
    parser.add_argument("--rival", choices=("nats", "none"), default="nats", help="default: nats, which is fetched")
    add_json_option(parser)
    options = parser.parse_args(argv)
    raise_file_limit()
    values = Samples()
    with contextlib.ExitStack() as stack:
        zmesh = programs.zmesh_system(stack, greeter=GREET)
        stack.enter_context(running_node(zmesh.start, "--name", "worker", "--agent", "greeter"))
        systems = [zmesh]
        if options.rival == "nats":
            nats = programs.nats_system(stack)
            systems.append(nats)
            stack.enter_context(programs.serving(nats.start("-c", NATS_WORKER, *nats.arguments), "ready"))
        _measure_scripts(systems, options, values)
        _measure_calls(zmesh, options, values)
    values.show()
    write_json(options.json, values)
    return 0


if __name__ == "__main__":
    run_script(main)
