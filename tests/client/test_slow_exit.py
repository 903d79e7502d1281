"""A script with a node of its own sends its last events over a slow link, unless Ctrl-C has ended it."""

import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.tools.programs import ROOT

pytestmark = [pytest.mark.system, pytest.mark.slow]

TC = shutil.which("tc", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin") or "tc"
# At 1 Mbit/s, these rows take longer than any fixed wait of a leaving node.
ROWS = 180
SUBSCRIBER = f"""
import zmesh

async def main():
    async with zmesh.AgentNetwork() as network, network.topic("rows", bytes).subscribe() as events:
        print("ready", flush=True)
        for _ in range({ROWS}):
            await anext(events)
        print("all", flush=True)

zmesh.run(main())
"""
BLOCKING = f"""
import select, sys, zmesh

rows = zmesh.connect().topic("rows", bytes)
for _ in range({ROWS}):
    rows.publish(bytes(20_000))
rows.flush()
print("published", flush=True)
# Python misses a signal that arrives just before a blocking system call, until that call returns.
while not select.select([sys.stdin], [], [], 0.1)[0]:
    pass
"""
ASYNCHRONOUS = f"""
import asyncio, sys, zmesh

async def main():
    async with zmesh.AgentNetwork() as network:
        for _ in range({ROWS}):
            await network.topic("rows", bytes).publish(bytes(20_000))
        print("published", flush=True)
        ended = asyncio.Event()
        asyncio.get_running_loop().add_reader(sys.stdin, ended.set)
        await ended.wait()
        asyncio.get_running_loop().remove_reader(sys.stdin)

zmesh.run(main())
"""


@pytest.fixture
def start(namespaces, tmp_path):
    """Start a program on a machine whose loopback interface carries 1 Mbit/s."""
    (machine,) = namespaces(1)
    machine.run_ip("link", "set", "lo", "mtu", "1500")
    shaper = ["tbf", "rate", "1mbit", "burst", "8kb", "latency", "100ms"]
    subprocess.run(machine.inside([TC, "qdisc", "replace", "dev", "lo", "root", *shaper]), check=True)
    settings = {
        "PYTHONPATH": str(ROOT),
        "ZMESH_HOME": str(tmp_path),
        "ZMESH_MDNS": "no",
        "ZMESH_PRESET": "patient",
        "ZMESH_UNIX_SOCKETS": "no",
    }
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with ExitStack() as stack:

        def start(source):
            # A test runner in the background passes on that SIGINT is ignored.
            source = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler)" + source
            process = machine.start([sys.executable, "-c", source], env=os.environ | settings, **pipes)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        yield start


@pytest.mark.parametrize("script", [BLOCKING, ASYNCHRONOUS], ids=["blocking", "asynchronous"])
@pytest.mark.parametrize("is_interrupted", [False, True])
def test_script_sends_its_last_events_unless_it_is_interrupted(start, script, is_interrupted):
    subscriber = start(SUBSCRIBER)
    assert subscriber.stdout.readline() == "ready\n"
    publisher = start(script)
    assert publisher.stdout.readline() == "published\n"
    if is_interrupted:
        publisher.send_signal(signal.SIGINT)
        publisher.wait(60)
    _, errors = publisher.communicate(timeout=90)
    assert ("published events are lost" in errors) == is_interrupted
    if not is_interrupted:
        assert subscriber.communicate(timeout=30)[0] == "all\n"


def test_script_that_is_interrupted_during_its_exit_reports_its_unsent_events(start):
    subscriber = start(SUBSCRIBER.replace("await anext(events)", "await anext(events); print('got', flush=True)"))
    assert subscriber.stdout.readline() == "ready\n"
    publisher = start(BLOCKING)
    assert publisher.stdout.readline() == "published\n"
    publisher.stdin.close()
    # A third of the rows take much longer than the script needs to reach its exit.
    for _ in range(ROWS // 3):
        assert subscriber.stdout.readline() == "got\n"
    publisher.send_signal(signal.SIGINT)
    publisher.wait(10)
    assert "published events are lost" in publisher.stderr.read()
