"""Whole nodes over TLS, as on several machines: with and without it, killed, moved, behind a firewall."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import zmesh
from tests.support.namespaces import Machine, MachineFactory
from tests.support.processes import child, number_payload, numbers
from tests.support.real_meshes import PATIENCE_S, Mesh, agents, in_loop, until

MIB = 1024 * 1024
APART = {"unix_sockets": False, "tls": True}  # as on two machines


def connection(node: zmesh.AgentNetwork, other: str) -> str:
    return next(info.connection for info in node.registry.nodes() if info.node_id == other)


@pytest.mark.parametrize("largest", [6 * MIB, pytest.param(64 * MIB, marks=pytest.mark.slow)])
@in_loop
async def test_requests_and_large_payloads_go_over_tls(home: Path, loop: str, largest: int) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(**APART)
        seven, _ = await agents(a, b, b_handler=lambda message: message.payload)
        for size in (0, 10, largest):
            assert (await seven.request(9, bytes(size))).payload == bytes(size)
        await until(lambda: (connection(a, "b"), connection(b, "a")) == ("tls", "tls"), "TLS is used")


@in_loop
async def test_nodes_with_and_without_tls_understand_each_other(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.node("a", **APART), await mesh.node("b", unix_sockets=False, tls=False)
        seven, nine = await agents(a, b, lambda message: message.payload, lambda message: message.payload)
        assert (await seven.request(9, b"hello")).payload == b"hello"
        assert (await nine.request(7, b"hello")).payload == b"hello"
        assert (connection(a, "b"), connection(b, "a")) == ("tcp", "tcp")


@in_loop
async def test_a_killed_node_is_missed_and_met_again_when_it_restarts(
    home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ZMESH_TLS", "yes")  # for the child
    monkeypatch.setenv("ZMESH_UNIX_SOCKETS", "no")
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        seven = await a.register_agent(7)
        for number in range(2):
            async with child(home, "b", a, tmp_path / "numbers") as other:
                await seven.request(9, number_payload(number))
                await until(lambda: connection(a, "b") == "tls", "TLS is used")
                asked = asyncio.create_task(seven.request(9, number_payload(9, 10 * MIB), timeout_s=60))
                other.signal(signal.SIGKILL)
                with pytest.raises(zmesh.PeerLost):
                    await asked
        assert numbers(tmp_path / "numbers")[0] == 0


@in_loop
async def test_a_node_that_moves_is_found_at_its_new_port(home: Path) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a", **APART)
        seven = await a.register_agent(7)
        for _ in range(2):  # each time on other ports
            b = await mesh.node("b", **APART)
            await b.register_agent(9, handler=lambda message: message.payload)
            await a.registry.wait_for_agent(9, PATIENCE_S)
            assert (await seven.request(9, b"hello")).payload == b"hello"
            await until(lambda: connection(a, "b") == "tls", "TLS is used")
            await b.leave_network()


# -- machines with a firewall between them -----------------------------------------------------------------------------

NODE = f"""
import asyncio, pathlib, sys, zmesh, zmesh.transport.tls

zmesh.transport.tls.HANDSHAKE_S = {PATIENCE_S}  # so that no slow machine looks as if it had waited for a closed port

async def main():
    home, number, *others = sys.argv[1:]
    config = zmesh.NetworkConfig(
        home=pathlib.Path(home), node_id="node-" + number, mdns=False, tls=True, bootstrap=tuple(others),
        preset="patient",
    )
    async with zmesh.AgentNetwork(config) as network:
        agent = await network.register_agent(int(number), handler=lambda message: message.payload)
        print("ready", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            await network.registry.wait_for_agent(int(line), {PATIENCE_S})
            await agent.request(int(line), b"hello")
            print(next(info.connection for info in network.registry.nodes() if not info.is_self), flush=True)

zmesh.run(main())
"""


class Node:
    """A node on a machine of its own."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process
        assert self.line() == "ready"

    def line(self) -> str:
        assert self._process.stdout is not None
        return str(self._process.stdout.readline().strip())

    def ask(self, number: int) -> str:
        """Send a request to that agent. Returns what it went over."""
        assert self._process.stdin is not None
        self._process.stdin.write(f"{number}\n")
        self._process.stdin.flush()
        return self.line()

    def ask_until_tls(self, number: int) -> None:
        """ZeroMQ may have been quicker at first."""
        deadline = time.monotonic() + PATIENCE_S
        while self.ask(number) != "tls":
            assert time.monotonic() < deadline, "TLS is not used"


@contextmanager
def node(machine: Machine, home: Path, number: int, *others: str) -> Iterator[Node]:
    command = [sys.executable, "-c", NODE, str(home), str(number), *others]
    process = machine.start(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    try:
        yield Node(process)
    finally:
        process.kill()
        process.communicate()


def close_port(machine: Machine, port: int) -> None:
    """Drop what comes to a port without a word, as most firewalls do."""
    machine.run_ip("rule", "add", "priority", "2", "table", "local")
    machine.run_ip("rule", "add", "priority", "1", "ipproto", "tcp", "dport", str(port), "blackhole")
    machine.run_ip("rule", "delete", "priority", "0")


def test_where_a_firewall_closes_the_port_messages_go_over_zeromq_until_it_opens(
    namespaces: MachineFactory, home: Path
) -> None:
    here, there = namespaces(2, ipv6=False)
    close_port(there, 7659)
    with node(there, home, 1), node(here, home, 2, f"tcp://{there.ipv4}:7650") as asking:
        began = time.monotonic()
        assert asking.ask(1) == "tcp"
        assert time.monotonic() - began < PATIENCE_S, "somebody has waited for the port"
        there.run_ip("rule", "delete", "priority", "1")
        asking.ask_until_tls(1)


def test_machines_with_ipv6_alone_use_tls(namespaces: MachineFactory, home: Path) -> None:
    here, there = namespaces(2, ipv4=False)
    with node(there, home, 1), node(here, home, 2, f"tcp://[{there.ipv6}]:7650") as asking:
        asking.ask_until_tls(1)
