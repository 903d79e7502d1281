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
import json
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec
from harness.compare_run import install, versions
from harness.rivals import RIVALS, RivalMissing, running
from harness.runner import SideFailed, above_zero, at_least, file_to_write, run_script, script_parser
from harness.servers import SERVERS

from zmesh.base.process.open_files import raise_file_limit

HERE = Path(__file__).parents[1]
IDLE_CLIENTS = 20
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
# Measurements are stored as ``values[metric][system]``.
Values = dict[str, dict[str, list[float]]]


class System(NamedTuple):
    """A system under test (zmesh or NATS), with the settings that are needed to start its processes."""

    name: str
    directory: Path
    packages: tuple[Path, ...]
    script: tuple[str, ...]

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        variables = {
            "PYTHONPATH": os.pathsep.join(map(str, self.packages)),
            "PYTHONDONTWRITEBYTECODE": "",
            "PYTHONPYCACHEPREFIX": str(self.directory / "bytecode"),
            "ZMESH_HOME": str(self.directory / "home"),
            "ZMESH_LISTEN": "tcp://127.0.0.1:0",
            "ZMESH_MDNS": "no",
        }
        command = [sys.executable, "-S", "-u", *arguments]
        pipe = subprocess.PIPE
        return subprocess.Popen(
            command, env=os.environ | variables, cwd=self.directory, stdin=pipe, stdout=pipe, text=True
        )


def first_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline()


@contextlib.contextmanager
def serving(system: System, ready: str, *arguments: str) -> Iterator[int]:
    """Start a server, wait until it prints a line that contains ``ready``, and yield its process id."""
    with system.start(*arguments) as server:
        assert server.stdout is not None
        # Keep reading the server's output, because the server would block if the pipe filled up.
        reader = threading.Thread(target=server.stdout.read)
        try:
            if not any(ready in line for line in server.stdout):
                raise SideFailed(f"the server of {system.name} did not start")
            reader.start()
            yield server.pid
        finally:
            server.terminate()
            if reader.is_alive():
                reader.join()


@contextlib.contextmanager
def _scripts(system: System, count: int) -> Iterator[tuple[list[subprocess.Popen[str]], float]]:
    """Start ``count`` scripts at once, and wait for their output. Yield ``(successful scripts, elapsed seconds)``."""
    with contextlib.ExitStack() as stack:
        began = time.perf_counter()
        scripts = [stack.enter_context(system.start("-c", *system.script)) for _ in range(count)]
        for script in scripts:
            assert script.stdin is not None
            stack.callback(script.stdin.close)
        answered = [script for script in scripts if first_line(script).startswith("Hello")]
        yield answered, time.perf_counter() - began


def cpu_s(pid: int) -> float:
    threads = Path(f"/proc/{pid}/task").iterdir()
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads) / 1e9


def private_mb(pid: int) -> float:
    rows = dict(line.split(":") for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()[1:])
    return int(rows["Private_Dirty"].split()[0]) / 1024


def _measure_scripts(systems: list[System], options: argparse.Namespace, values: Values) -> None:
    # The first round compiles the modules, so its time is not recorded.
    for number in range(1 + options.runs):
        for system in systems:
            with _scripts(system, 1) as (answered, seconds):
                if not answered:
                    raise SideFailed(f"the script of {system.name} has failed")
                if number:
                    values["first result, s"][system.name].append(seconds)
    for system in systems:
        with _scripts(system, min(IDLE_CLIENTS, options.scripts)) as (answered, _):
            time.sleep(min(1.0, options.idle_s))
            before_s = {script.pid: cpu_s(script.pid) for script in answered}
            time.sleep(options.idle_s)
            for pid, used_s in before_s.items():
                values["idle CPU, ms/s"][system.name].append((cpu_s(pid) - used_s) / options.idle_s * 1000)
                values["private memory, MB"][system.name].append(private_mb(pid))
    for system in systems:
        with _scripts(system, options.scripts) as (answered, seconds):
            values[f"{options.scripts} scripts at once, succeeded"][system.name].append(len(answered))
            values[f"{options.scripts} scripts at once, s"][system.name].append(seconds)


def _measure_calls(zmesh: System, options: argparse.Namespace, values: Values) -> None:
    """Time calls that cross two nodes.

    The function runs on the node "worker". A client attaches to the first node in name order, which is "entry", so that
    node must forward each call.
    """
    with serving(zmesh, '"banner"', "-m", "zmesh.tools.node", "--json", "--name", "entry"):
        for _ in range(options.runs):
            for variant, name in (("attached", ""), ("own node", "own")):
                with zmesh.start("-c", CALLS_SCRIPT, name, str(options.calls)) as script:
                    line = first_line(script)
                if not line:
                    raise SideFailed(f"the calls of the client ({variant}) have failed")
                values["call to another node, us"][variant].append(float(line))


def _spread(values: list[float]) -> str:
    return f"{statistics.median(values):.4g} [{min(values):.4g} - {max(values):.4g}]"


def print_values(values: Values) -> None:
    print("median [minimum - maximum]")
    for metric, by_system in values.items():
        print(metric)
        for name, runs in by_system.items():
            print(f"  {name:20} {_spread(runs)}")
        if len(by_system) == 2 and metric.endswith((", s", ", us", "per second")):
            ratios = [ours / theirs for ours, theirs in zip(*by_system.values(), strict=True)]
            print(f"  {' / '.join(by_system):20} {_spread(ratios)}")


def main(argv: list[str]) -> int:
    parser = script_parser(__doc__)
    parser.add_argument("--runs", type=at_least(1), default=11, help="default: 11")
    parser.add_argument("--scripts", type=at_least(1), default=500, help="scripts that start at once; default: 500")
    parser.add_argument("--calls", type=at_least(1), default=5000, help="calls per run; default: 5000")
    parser.add_argument("--idle-s", type=above_zero, default=5.0, help="how long idle clients are measured; default: 5")
    parser.add_argument("--rival", choices=("nats", "none"), default="nats", help="default: nats, which is fetched")
    parser.add_argument("--json", type=file_to_write, metavar="FILE", help="write the results of all runs to FILE")
    options = parser.parse_args(argv)
    raise_file_limit()
    values: Values = defaultdict(lambda: defaultdict(list))
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="zmesh-perf-")))
        (directory / "greeter.py").write_text(GREET, encoding="utf-8")
        zmesh = System("zmesh", directory, (HERE, Path(msgspec.__file__).parents[1]), (ZMESH_SCRIPT,))
        worker = ("-m", "zmesh.tools.node", "--json", "--name", "worker", "--agent", "greeter")
        stack.enter_context(serving(zmesh, '"banner"', *worker))
        systems = [zmesh]
        if options.rival == "nats":
            try:
                install("nats-py")
                address = f"nats://127.0.0.1:{stack.enter_context(running(RIVALS['nats'], directory))}"
            except RivalMissing as error:
                raise SideFailed(f"{error}; or use --rival none") from None
            print(versions("nats-py"))
            systems.append(System("nats-py", directory, (SERVERS / "nats-py",), (NATS_SCRIPT, address)))
            stack.enter_context(serving(systems[-1], "ready", "-c", NATS_WORKER, address))
        _measure_scripts(systems, options, values)
        _measure_calls(zmesh, options, values)
    print_values(values)
    if options.json is not None:
        options.json.write_text(json.dumps(values, indent=1), encoding="utf-8")
    return 0


if __name__ == "__main__":
    run_script(main)
