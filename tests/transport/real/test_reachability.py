"""Whole nodes that cannot dial each other, or only at some of their addresses, in network namespaces."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.namespaces import MachineFactory
from tests.support.residents import Resident, Residents, both_ways, nothing_is_lost, soon
from tests.support.routers import Internet
from tests.tools.programs import PATIENCE_S, command, environment
from zmesh.base.records import RelayAddress
from zmesh.node.control.nat_traversal import explain_relay_failure


@pytest.fixture
def mesh(internet: Internet, tmp_path: Path) -> Iterator[Residents]:
    """With the default times, because a broken path is noticed by a timeout."""
    with ExitStack() as stack:
        yield Residents(stack, tmp_path)


def run(node: Resident, *words: str) -> subprocess.CompletedProcess[str]:
    """Run ``zmesh`` on the node's machine."""
    variables = environment(node.home, {"ZMESH_LISTEN": "", "ZMESH_TIMEOUT": "60"})
    inside = node.machine.inside(command("zmesh", *words))
    return subprocess.run(inside, env=variables, capture_output=True, text=True, timeout=PATIENCE_S)


def without_path(node: Resident) -> set[str]:
    return {source for kind, source, _ in node("problems") if kind == "no_path"}


def test_a_firewall_is_blamed_only_if_the_node_of_the_relay_is_connected() -> None:
    relay = RelayAddress("server", 8, 0)
    assert "open port 7658 in the firewall" in explain_relay_failure(relay, "refused", 7650)
    assert "the relay server is down" in explain_relay_failure(relay, "refused", None)


def test_laptops_on_a_guest_wifi_talk_through_a_server(internet: Internet, mesh: Residents) -> None:
    machines = [internet.machine() for _ in range(2)]
    internet.separate(*machines)
    server = mesh.start("server", internet.machine())
    one, other = map(mesh.start, ("one", "other"), machines, strict=False)
    both_ways("talk", one, other)
    one.sees(other, relay="server")
    other.sees(one, relay="server")
    server.sees(one, relay="")


def test_a_path_that_breaks_is_relayed_until_it_works_again(internet: Internet, mesh: Residents) -> None:
    server, one, other = (mesh.start(name, internet.machine()) for name in ("server", "one", "other"))
    server.sees(one)
    server.sees(other)
    with nothing_is_lost(one, other):
        internet.separate(one.machine, other.machine)
        one.sees(other, relay="server")
        other.sees(one, relay="server")
        both_ways("talk", one, other)
        for node in (one, other):
            internet.block(node.machine)
        one.sees(other, relay="")
        other.sees(one, relay="")


WIDE_FROM_THE_START = """
from msgspec.structs import replace
from zmesh.base.config import PRESETS
from zmesh.registry.protocol import view

PRESETS["lan"] = replace(PRESETS["lan"], membership=replace(PRESETS["lan"].membership, near_size=2))
view.RINGS = 1
"""


def test_in_a_wide_mesh_a_broken_path_is_relayed_and_other_nodes_find_the_relayed_ones(
    internet: Internet, mesh: Residents, tmp_path: Path
) -> None:
    (tmp_path / "sitecustomize.py").write_text(WIDE_FROM_THE_START)
    *others, one, other = (mesh.start(f"n{number}", internet.machine(), tmp_path) for number in range(7))
    for node in others:
        node.sees(one)
        node.sees(other)
    with nothing_is_lost(one, other):
        internet.separate(one.machine, other.machine)
        soon(lambda: one("members").get(other.name, {}).get("relay"), lambda: one("members"))
    for node in others:
        both_ways("talk", node, other)


def test_machines_with_only_ipv4_and_only_ipv6_talk_through_one_with_both(
    namespaces: MachineFactory, mesh: Residents
) -> None:
    machines = namespaces(3)
    machines[1].run_ip("-6", "addr", "flush", "dev", machines[1].LINK)
    machines[2].run_ip("-4", "addr", "flush", "dev", machines[2].LINK)
    _, four, six = map(mesh.start, ("both", "four", "six"), machines, strict=False)
    both_ways("talk", four, six)
    four.sees(six, relay="both")
    six.sees(four, relay="both")
    doctor = run(four, "doctor", f"tcp://{machines[0].ipv4}:7650", f"tcp://[{machines[0].ipv6}]:7650")
    assert f"ok  tcp://[{machines[0].ipv6}]:7650 is not needed" in doctor.stdout


def test_members_without_a_path_say_so_until_there_is_a_relay(internet: Internet, mesh: Residents) -> None:
    machines = [internet.machine() for _ in range(2)]
    internet.separate(*machines)
    mesh.start("server", internet.machine(), relay=False)
    one, lamp = map(mesh.start, ("one", "lamp"), machines, strict=False)
    soon(lambda: without_path(one) == {"lamp"} and without_path(lamp) == {"one"}, lambda: one("problems"))
    members = run(one, "members")
    assert ["lamp", "unreachable"] in [line.split()[:2] for line in members.stdout.splitlines()]
    assert "! lamp " in members.stderr
    findings = map(json.loads, run(lamp, "doctor", "--json").stdout.splitlines())
    faults = [each["text"] for each in findings if each["ok"] is False]
    assert any(text.startswith("lamp, since") and ": one " in text and "cannot connect" in text for text in faults)
    mesh.start("spare", internet.machine())
    both_ways("talk", one, lamp)
    soon(lambda: not without_path(one) and not without_path(lamp), lambda: one("problems"))


def test_a_neighbour_joins_a_home_server_that_advertises_its_public_address(
    internet: Internet, mesh: Residents
) -> None:
    router = internet.router()
    machine = internet.machine(router)
    router.map_ports(machine, 7650)
    server = mesh.start("server", machine, advertise=[router.ipv4])
    desk = mesh.start("desk", internet.machine(router))
    assert server("addresses") == [f"tcp://{router.ipv4}:7650", f"tcp://{machine.ipv4}:7650"]
    both_ways("talk", desk, server)
    desk.sees(server, relay="", address=machine.ipv4)
