"""Whole nodes behind routers and firewalls, in network namespaces. ``perf/relay.py`` measures how long they take."""

from __future__ import annotations

import itertools
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.namespaces import Machine
from tests.support.residents import CONNECTION, TRANSPORT, Resident, Residents, both_ways, nothing_is_lost, soon
from tests.support.routers import Internet
from tests.tools.programs import PATIENCE_S, Program, command, environment

USUAL_PORTS = {"ZMESH_LISTEN": "", "ZMESH_TRANSPORT": TRANSPORT}
FORGETS_AFTER_S = 3
HELLO = """
import sys, zmesh

@zmesh.function(name=f"greet_from_{PLACE}")
def greet(name: str) -> str:
    return f"Hello, {name}!"

if __name__ == "__main__":
    print(zmesh.connect().remote(sys.argv[1], timeout_s=60)(name="Ada"))
"""


@pytest.fixture
def mesh(internet: Internet, tmp_path: Path) -> Iterator[Residents]:
    with ExitStack() as stack:
        yield Residents(stack, tmp_path, preset="patient")


@pytest.fixture
def alert_mesh(internet: Internet, tmp_path: Path) -> Iterator[Residents]:
    """With the default times, for tests that wait until a silent node counts as dead."""
    with ExitStack() as stack:
        yield Residents(stack, tmp_path)


def hidden(internet: Internet) -> Machine:
    """A machine behind a router of its own. All such machines have the same private address."""
    return internet.machine(internet.router())


def is_gone(node: Resident, *, seen_by: Resident) -> None:
    soon(lambda: node.name not in seen_by("members"), lambda: seen_by("members"))


# -- the first steps ---------------------------------------------------------------------------------------------------


class Desk:
    """A machine with a shell, whose directory has ``hello.py``."""

    def __init__(self, machine: Machine, home: Path) -> None:
        self._machine, self._home = machine, home
        home.mkdir()
        (home / "hello.py").write_text(f"PLACE = {home.name!r}\n{HELLO}")

    def node(self, *arguments: str) -> Program:
        inside = self._machine.inside(command("zmesh-node", "--json", *arguments))
        return Program(inside, home=self._home, more=USUAL_PORTS)

    def run(self, *words: str, code: int = 0) -> str:
        program = [sys.executable, *words[1:]] if words[0] == "python" else command(*words)
        variables = environment(self._home, USUAL_PORTS | {"ZMESH_TIMEOUT": "60"})
        done = subprocess.run(
            self._machine.inside(program),
            env=variables,
            cwd=self._home,
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout.strip()


def test_the_doctor_names_the_ports_that_a_firewall_blocks(internet: Internet, tmp_path: Path) -> None:
    machine = internet.machine()
    server, laptop = Desk(machine, tmp_path / "server"), Desk(internet.machine(), tmp_path / "laptop")
    internet.close_ports(machine, 7659)
    with server.node("--name", "server", "--no-relay") as first:
        assert first.event("banner")["transport"] == TRANSPORT
        with laptop.node("--name", "laptop", "--no-relay", "--join", server.run("zmesh", "invite")) as second:
            second.expect(lambda event: event["event"] == "node_joined" and event["node"]["node_id"] == "server")
            assert "cannot connect" not in server.run("zmesh", "doctor")
            internet.close_ports(machine, 7653)
            report = laptop.run("zmesh", "doctor", code=1)
    tls = " or 7659 (TLS; messages use ZeroMQ instead)" if TRANSPORT == "tls" else ""
    assert f"cannot connect to TCP port 7653 (groups){tls} of server at {machine.ipv4}" in report


def test_the_doctor_names_a_blocked_port_that_a_relay_works_around(internet: Internet, tmp_path: Path) -> None:
    machine = internet.machine()
    server, laptop = Desk(internet.machine(), tmp_path / "server"), Desk(machine, tmp_path / "laptop")
    internet.close_ports(machine, 7650)
    with server.node("--name", "server") as first:
        first.event("banner")
        with laptop.node("--name", "laptop", "--join", server.run("zmesh", "invite")):
            soon(lambda: any(node["relay"] for node in first.type("members")["nodes"]), lambda: first.events)
            report = server.run("zmesh", "doctor")
    assert f"TCP port 7650 (handshakes) of laptop at {machine.ipv4}, so it uses the relay of server" in report


def test_the_two_machine_start_works_with_the_second_behind_a_router(internet: Internet, tmp_path: Path) -> None:
    server, laptop = Desk(internet.machine(), tmp_path / "server"), Desk(hidden(internet), tmp_path / "laptop")
    with server.node("--name", "server", "--agent", "hello") as first:
        first.event("banner")
        with laptop.node("--name", "laptop", "--join", server.run("zmesh", "invite")) as second:
            second.expect(lambda event: event["event"] == "node_joined" and event["node"]["node_id"] == "server")
            with laptop.node("--agent", "hello"):
                soon(lambda: "greet_from_laptop" in str(first.events), lambda: first.events)
                assert server.run("zmesh", "call", "greet_from_laptop", "name=Ada") == "Hello, Ada!"
            assert laptop.run("python", "hello.py", "greet_from_server") == "Hello, Ada!"
            assert {node["node_id"]: node["relay"] for node in first.type("members")["nodes"]}["laptop"] == "server"
            second.signal(signal.SIGTERM)
            second.wait()
        assert laptop.run("zmesh", "call", "greet_from_server", "name=Ada") == "Hello, Ada!"  # without a node there
        assert laptop.run("python", "hello.py", "greet_from_server") == "Hello, Ada!"


def test_two_hidden_nodes_do_everything_through_a_member_until_one_is_revoked(
    internet: Internet, mesh: Residents
) -> None:
    server = mesh.start("server", internet.machine())
    laptop, desk = mesh.start("laptop", hidden(internet)), mesh.start("desk", hidden(internet))
    assert laptop.machine.ipv4 == desk.machine.ipv4
    for node in mesh.all:
        node("offer_everything")
    both_ways("use_everything", laptop, server)
    both_ways("use_everything", laptop, desk)
    desk.sees(laptop, relay="server", connection=CONNECTION)
    laptop.sees(server, relay="")
    soon(lambda: server("voters") == ["server"], lambda: server("voters"))
    server("revoke", "desk")
    is_gone(desk, seen_by=laptop)
    both_ways("talk", laptop, server)


# -- firewalls and routers ---------------------------------------------------------------------------------------------


def test_a_node_behind_a_firewall_is_relayed_until_that_opens(internet: Internet, mesh: Residents) -> None:
    server, machine = mesh.start("server", internet.machine()), internet.machine()
    internet.firewall(machine, "drop")
    laptop = mesh.start("laptop", machine)
    with nothing_is_lost(laptop, server):
        server.sees(laptop, relay="server")
        internet.firewall(machine, None)
        server.sees(laptop, relay="")
        laptop.sees(laptop, relays=[])


def test_a_bootstrap_node_is_dialled_directly_again_after_it_needed_a_relay(
    internet: Internet, mesh: Residents
) -> None:
    founder, machine = mesh.start("founder", internet.machine()), internet.machine()
    server = mesh.start("server", machine)
    server.began()
    desk = mesh.start("desk", internet.machine(), bootstrap=[f"tcp://{machine.ipv4}:7650"])
    desk.sees(server, relay="")
    founder.sees(server, relay="")
    internet.firewall(machine, "reject")
    mesh.start("newcomer", internet.machine())  # it cannot dial the server, which therefore takes a relay
    soon(lambda: desk.sees(server)["relay"], lambda: desk("members"))
    internet.firewall(machine, None)
    desk.sees(server, relay="")
    server.sees(server, relays=[])


def test_messages_pass_after_a_router_has_forgotten_idle_connections(internet: Internet, mesh: Residents) -> None:
    server = mesh.start("server", internet.machine())
    laptop = mesh.start("laptop", internet.machine(internet.router(forgets_after_s=FORGETS_AFTER_S)))
    both_ways("talk", laptop, server)
    time.sleep(FORGETS_AFTER_S + 1)  # the silence is what is tested
    to_server, to_laptop = both_ways("publish_once", laptop, server)
    both_ways("ask", laptop, server)
    soon(lambda: server("has_heard", to_server) and laptop("has_heard", to_laptop), lambda: "a group is silent")


def test_mapped_ports_are_used_as_far_as_they_go(internet: Internet, mesh: Residents) -> None:
    server, router = mesh.start("server", internet.machine()), internet.router()

    def box(ports: int, first: int) -> Resident:
        machine = internet.machine(router)
        return mesh.start(f"box-{ports}", machine, advertise=[router.map_ports(machine, first, ports)])

    four, one = box(4, 17650), box(1, 27650)
    for node in (four, one):
        both_ways("talk", node, server)
    server.sees(four, relay="", connection="tcp", address=router.ipv4, port=17650)
    server.sees(one, relay="server", connection=CONNECTION)


def test_a_home_server_with_mapped_ports_joins_its_network_and_a_laptop(internet: Internet, mesh: Residents) -> None:
    router = internet.router()
    machine = internet.machine(router)
    advertise = [router.map_ports(machine, 17650)]
    server = mesh.start("server", machine, advertise=advertise)
    desk, laptop = mesh.start("desk", internet.machine(router)), mesh.start("laptop", hidden(internet))
    second = mesh.start("second", machine, advertise=advertise)
    assert server("addresses") == [f"tcp://{router.ipv4}:17650", f"tcp://{machine.ipv4}:7650"]
    assert second("addresses") == [f"tcp://{machine.ipv4}:7660"]
    for one, other in ((desk, laptop), (desk, server), (second, server), (second, laptop)):
        both_ways("talk", one, other)
    desk.sees(server, relay="", address=machine.ipv4, port=7650, connection=CONNECTION)
    server.sees(desk, relay="")
    laptop.sees(server, relay="", address=router.ipv4, port=17650, connection=CONNECTION)
    laptop.sees(desk, relay="server")


# -- when the way breaks -----------------------------------------------------------------------------------------------


def test_hidden_nodes_outlast_their_relays(internet: Internet, alert_mesh: Residents) -> None:
    relays = {name: alert_mesh.start(name, internet.machine()) for name in ("server", "spare", "third")}
    laptop, desk = alert_mesh.start("laptop", hidden(internet)), alert_mesh.start("desk", hidden(internet))
    for one, other in itertools.permutations(alert_mesh.all, 2):  # the server may be the first to end, and admits all
        one.sees(other)
    with nothing_is_lost(laptop, desk):
        for end in (signal.SIGKILL, signal.SIGSTOP):
            soon(lambda: relays.pop(desk.sees(laptop)["relay"], None), lambda: desk("members")).signal(end)
            both_ways("talk", laptop, desk)
        (last,) = relays.values()
        last.kill()
        last.start()
        both_ways("talk", laptop, desk)


def test_a_laptop_sleeps_and_changes_its_network(internet: Internet, alert_mesh: Residents) -> None:
    alert_mesh.start("server", internet.machine())
    laptop, desk = alert_mesh.start("laptop", internet.machine()), alert_mesh.start("desk", hidden(internet))
    with nothing_is_lost(laptop, desk):
        for router in (internet.router(), internet.router()):
            internet.move(laptop.machine, router)
            both_ways("talk", laptop, desk)
        laptop.signal(signal.SIGSTOP)
        laptop.machine.link_down()
        is_gone(laptop, seen_by=desk)
        laptop.signal(signal.SIGCONT)
        internet.link_up(laptop.machine)
        both_ways("talk", laptop, desk)
        internet.move(laptop.machine, None)
        desk.sees(laptop, relay="", address=laptop.machine.ipv4)


def test_a_member_that_declines_or_is_revoked_does_not_relay(internet: Internet, alert_mesh: Residents) -> None:
    server, machine = alert_mesh.start("server", internet.machine(), relay=False), internet.machine()
    internet.firewall(machine, "reject")
    laptop = alert_mesh.start("laptop", machine)
    for node in (server, laptop):
        node.says("relay")
    alert_mesh.start("spare", internet.machine())
    both_ways("talk", laptop, server)
    server.sees(laptop, relay="spare")
    server("revoke", "spare")
    laptop.sees(laptop, relays=[])
    soon(lambda: any(kind == "not_dialled" for kind, *_ in laptop("problems")), lambda: laptop("problems"))
