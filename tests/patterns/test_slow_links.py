"""A slow link is not a dead peer: real links in network namespaces, shaped by the kernel."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.patterns import slow_link
from tests.patterns.peers import ROOT
from tests.support.namespaces import Machine, MachineFactory

pytestmark = [pytest.mark.system, pytest.mark.slow]

TC = shutil.which("tc", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin") or "tc"


def lay_slow_link(near: Machine, far: Machine, name: str, subnet: str, rate: str = slow_link.RATE) -> None:
    near.wire(far, name, subnet)
    for machine in (near, far):
        shaper = ["tbf", "rate", rate, "burst", "8kb", "latency", "100ms"]
        subprocess.run(machine.inside([TC, "qdisc", "replace", "dev", name, "root", *shaper]), check=True)


def start(stack: ExitStack, machine: Machine, output: int, directory: Path, *arguments: str) -> subprocess.Popen[str]:
    environment = os.environ | {"PYTHONPATH": str(ROOT), "TMPDIR": str(directory)}
    process = stack.enter_context(machine.start([sys.executable, *arguments], stdout=output, env=environment))
    stack.callback(process.kill)
    return process


def test_a_large_message_crosses_a_slow_link_in_every_pattern(namespaces: MachineFactory, tmp_path: Path) -> None:
    near, far = namespaces(2)
    for number, link in enumerate(slow_link.LINKS):
        lay_slow_link(near, far, f"slow{number}", link.subnet)
    with ExitStack() as stack:
        reader, writer = os.pipe()
        lines = stack.enter_context(open(reader, encoding="utf-8"))
        with open(writer, "wb"):
            for machine, end in ((near, "near"), (far, "far")):
                start(stack, machine, writer, tmp_path, "-m", "tests.patterns.slow_link", end)
                assert lines.readline() == "ready\n"
        arrived = [lines.readline().strip() for _ in slow_link.CASES]
    assert sorted(arrived) == sorted(slow_link.CASES)


ENDLESS_CHUNK = """
from zmesh.patterns import TransferServer
with TransferServer("tcp://10.96.0.1:5550") as server:
    print("ready", flush=True)
    server.serve(lambda name, number: bytes(16_000_000))
"""
CUT_IN_TRANSIT = """
import subprocess, sys, threading, time
from zmesh import RequestTimeout
from zmesh.patterns import TransferClient

def cut():
    global cut_at
    subprocess.run(["sh", "-c", sys.argv[1]], check=True)
    cut_at = time.monotonic()

with TransferClient("tcp://10.96.0.1:5550", tries=1) as client:
    threading.Timer(4.0, cut).start()
    try:
        next(client.fetch(b"file"))
    except RequestTimeout:
        print(time.monotonic() - cut_at)
"""


def test_a_link_that_fails_in_the_middle_of_a_message_causes_a_timeout(
    namespaces: MachineFactory, tmp_path: Path
) -> None:
    near, far = namespaces(2)
    lay_slow_link(near, far, "slow", "10.96.0")
    cut = " ".join(near.inside([TC, "qdisc", "replace", "dev", "slow", "root", "pfifo", "limit", "0"]))
    with ExitStack() as stack:
        assert start(stack, near, subprocess.PIPE, tmp_path, "-c", ENDLESS_CHUNK).stdout.readline() == "ready\n"
        client = start(stack, far, subprocess.PIPE, tmp_path, "-c", CUT_IN_TRANSIT, cut)
        waited_s = float(client.communicate(timeout=60)[0])
    assert 0 < waited_s < 2.5 + 2.5  # ``timeout_s``, and time for a busy machine


ECHO = """
from zmesh.patterns import FreelanceServer
with FreelanceServer("tcp://10.96.0.1:5550") as server:
    print("ready", flush=True)
    server.serve(lambda frames: frames)
"""
CUT_BEFORE_THE_REQUEST = """
import subprocess, sys, time
from concurrent.futures import ThreadPoolExecutor
from zmesh import RequestTimeout
from zmesh.patterns import FreelanceClient, LazyPirateClient, SharedClient

def time_to_fail(client):
    began_at = time.monotonic()
    try:
        client.request(b"unacknowledged")
    except RequestTimeout:
        return time.monotonic() - began_at
    finally:
        client.close()

clients = [kind("tcp://10.96.0.1:5550", tries=1) for kind in (FreelanceClient, LazyPirateClient, SharedClient)]
for client in clients:
    client.request(b"answered")
subprocess.run(["sh", "-c", sys.argv[1]], check=True)
with ThreadPoolExecutor(len(clients)) as threads:
    print(max(threads.map(time_to_fail, clients)))
"""


def test_a_host_that_acknowledges_nothing_is_not_mistaken_for_a_slow_server(
    namespaces: MachineFactory, tmp_path: Path
) -> None:
    near, far = namespaces(2)
    lay_slow_link(near, far, "slow", "10.96.0")
    cut = " ".join(near.inside([TC, "qdisc", "replace", "dev", "slow", "root", "pfifo", "limit", "0"]))
    with ExitStack() as stack:
        assert start(stack, near, subprocess.PIPE, tmp_path, "-c", ECHO).stdout.readline() == "ready\n"
        client = start(stack, far, subprocess.PIPE, tmp_path, "-c", CUT_BEFORE_THE_REQUEST, cut)
        waited_s = float(client.communicate(timeout=60)[0])
    assert waited_s < 2.5 + 2.5  # The short timeout, and time for a busy machine.
