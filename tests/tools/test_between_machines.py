"""Whole ``zmesh-node`` programs in network namespaces: two machines enrol, talk, and lose a link of two."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.namespaces import Machine, MachineFactory
from tests.tools.programs import DEFAULT_TIMES, PATIENCE_S, Program, Terminal, command, run_via_node

SECOND_LINK = "mesh1"
COUNT = 50


def start(machine: Machine, home: Path, *arguments: str, mdns: bool = False) -> Program:
    """A ``zmesh-node --json`` with its usual ports on all interfaces of a machine; it offers a pusher, too."""
    home.mkdir(exist_ok=True)
    inside = machine.inside(command("zmesh-node", "--json", "--agent", "tests.tools.pusher:Pusher", *arguments))
    return Program(inside, home=home, more={"ZMESH_MDNS": str(int(mdns)), "ZMESH_LISTEN": "", **DEFAULT_TIMES})


def invite(home: Path) -> str:
    """What ``zmesh invite`` prints on the machine that founded the mesh. Its socket is a file, and we reach it."""
    return str(json.loads(run_via_node("invite", "--json", home=home).stdout)["join"])


def echo_agent(node: Program) -> int:
    return int(node.event("banner")["agents"][0]["agent_id"])


def know_each_other(*nodes: Program) -> None:
    for node in nodes:
        for other in nodes:
            if other is not node:
                wanted = echo_agent(other)
                node.expect(lambda e, wanted=wanted: e["event"] == "agent_added" and e["agent"]["agent_id"] == wanted)


def push(node: Program, to: int, text: str) -> None:
    """Have the pusher on a node send ``COUNT`` messages."""
    pusher = next(each["agent_id"] for each in node.event("banner")["agents"] if each["capabilities"] == ["push"])
    assert node.type(f"send {pusher} {to} {COUNT} {text}")["event"] == "result"


def payloads(node: Program) -> list[str]:
    return [event["payload"] for event in node.events if event["event"] == "message"]


def addresses_in_use(first: Program, second: Program) -> list[str]:
    """Where each reaches the other."""
    members = (first.type("members")["nodes"], second.type("members")["nodes"])
    return [node["address"] for nodes in members for node in nodes if not node["is_self"]]


@pytest.fixture
def two_machines(namespaces: MachineFactory) -> tuple[Machine, Machine]:
    left, right = namespaces(2)
    return left, right


def on_a_terminal(machine: Machine, home: Path, *flags: str) -> contextlib.closing[Terminal]:
    """Plain ``zmesh-node``, as people type it."""
    home.mkdir(exist_ok=True)
    arguments = machine.inside(command("zmesh-node", "--name", home.name, *flags))
    return contextlib.closing(Terminal(arguments, home=home, more={"ZMESH_MDNS": "1", "ZMESH_LISTEN": ""}))


def install_bridges(machine: Machine, number: int) -> None:
    """Docker and libvirt have the same address everywhere. A Compose project's leads nowhere from other machines."""
    bridges = {"docker0": "172.17.0.1/16", "virbr0": "192.168.122.1/24", "br-0123": f"172.{20 + number}.0.1/16"}
    for bridge, address in bridges.items():
        machine.run_ip("link", "add", bridge, "up", "type", "bridge")
        machine.run_ip("addr", "add", address, "dev", bridge)
    router = f"{str(machine.ipv4).rpartition('.')[0]}.254"
    machine.run_ip("route", "replace", "default", "via", router)
    machine.lose_packets_for(router)


@pytest.mark.parametrize("flags", [(), ("--mesh", "lab")], ids=["plain", "named"])
def test_two_machines_need_one_command_each_and_one_code(
    namespaces: MachineFactory, tmp_path: Path, flags: tuple[str, ...]
) -> None:
    """The README's first steps, on machines with Docker, beside the mesh of a colleague."""
    office, left, right = machines = namespaces(3)
    for number, machine in enumerate(machines):
        install_bridges(machine, number)
    with ExitStack() as stack:
        colleague = stack.enter_context(on_a_terminal(office, tmp_path / "colleague"))
        colleague.expect("next machine")
        lamp = stack.enter_context(on_a_terminal(left, tmp_path / "lamp", *flags))
        stale_code = lamp.expect(r"mesh of colleague \(\S+\), type this code there: (\d+ \d+)")[1]
        with on_a_terminal(right, tmp_path / "desk", *flags) as desk:
            code = desk.expect(r"to join the mesh of lamp \(\S+\), type this code there: (\d+ \d+)")[1]
            desk.expect(rf"{code} \(mesh 'lab'\)" if flags else rf"{code}\r")
            lamp.expect(r"desk \(\S+\) asks to join this mesh. Type the pairing code that it shows:")
            colleague.expect(r"desk \(\S+\) asks to join")
            colleague.type(f"admit desk {code}\n")
            colleague.expect("wrong pairing code")  # Each mesh has a code of its own.
            lamp.type("no code\n")
            lamp.expect("! unknown command 'no'")
            lamp.type(f"{code}\n")
            lamp.expect("desk was admitted")
            lamp.expect(r"node desk joined")
            desk.expect(r"node lamp joined")
        with on_a_terminal(right, tmp_path / "desk", *flags) as desk:  # after a restart it is in the same mesh
            desk.expect(r"node lamp joined")
        colleague.type(f"admit lamp {stale_code}\n")
        colleague.expect("no machine is waiting")


def test_without_a_terminal_a_node_says_how_to_join(two_machines: tuple[Machine, Machine], tmp_path: Path) -> None:
    left, right = two_machines
    service = left.inside(
        ["sh", "-c", 'exec "$@" </dev/null', "sh", *command("zmesh-node", "--json", "--name", "lamp")]
    )
    (tmp_path / "lamp").mkdir()
    with Program(service, home=tmp_path / "lamp", more={"ZMESH_MDNS": "1", "ZMESH_LISTEN": ""}) as lamp:
        lamp.event("banner")
        with start(right, tmp_path / "desk", "--name", "desk", mdns=True) as desk:
            told = desk.expect(lambda event: event["event"] == "incident" and event["kind"] == "other_mesh")
            assert "the mesh 'default' of lamp" in told["reason"]
            assert "run `zmesh invite` on the machine that created it, and `zmesh-node --join" in told["reason"]


@pytest.mark.parametrize("family", ["ipv4", "ipv6"])
def test_two_machines_enrol_and_talk(namespaces: MachineFactory, tmp_path: Path, family: str) -> None:
    """The two commands of the README, one on each machine, and no mDNS."""
    left, right = namespaces(2, ipv4=family == "ipv4", ipv6=family == "ipv6")
    with start(left, tmp_path / "left", "--name", "left") as first:
        first.event("banner")
        join = invite(tmp_path / "left")
        with start(right, tmp_path / "right", "--name", "right", "--join", join) as second:
            know_each_other(first, second)
            assert second.type("request echo hi")["from_node"] in ("left", "right")
            assert second.type(f"request {echo_agent(first)} hi")["payload"] == "hi"
            assert first.type(f"request {echo_agent(second)} ho")["payload"] == "ho"
            first.type("say hello")
            second.event("message", payload="hello")
        refused = start(right, tmp_path / "third", "--name", "third", "--join", join)
        with refused:
            code, errors = refused.wait()
            assert code == 3
            assert errors.count("\n") == 1, "one sentence says why the string is not good a second time"


def test_an_enrolled_machine_is_found_by_mdns_alone(two_machines: tuple[Machine, Machine], tmp_path: Path) -> None:
    left, right = two_machines
    with start(left, tmp_path / "left", "--name", "left", mdns=True) as first:
        join = first.invite()
        with start(right, tmp_path / "right", "--name", "right", "--join", join, mdns=True) as second:
            know_each_other(first, second)
    with ExitStack() as stack:
        second = stack.enter_context(start(right, tmp_path / "right", "--name", "right", mdns=True))
        second.event("banner")
        first = stack.enter_context(start(left, tmp_path / "left", "--name", "left", mdns=True))
        know_each_other(first, second)
        assert second.type(f"request {echo_agent(first)} hi")["payload"] == "hi"


FAULTS: dict[str, Callable[[Machine], None]] = {"interface": Machine.link_down, "switch": Machine.isolate}


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("case", ["ready", "repaired later", "repaired later, mdns"])
def test_one_link_of_two_goes_down(
    two_machines: tuple[Machine, Machine], tmp_path: Path, fault: str, case: str
) -> None:
    """The nodes find each other over the other link, and what is sent meanwhile arrives once, in order."""
    (left, right), mdns = two_machines, case.endswith("mdns")
    left.wire(right, SECOND_LINK, "10.98.0")
    left.run_ip("link", "set", SECOND_LINK, "down")  # so the first link is the one in use, though both are advertised
    with start(left, tmp_path / "left", "--name", "left", mdns=mdns) as first:
        join = first.invite()
        with start(right, tmp_path / "right", "--name", "right", "--join", join, mdns=mdns) as second:
            know_each_other(first, second)
            to_first, to_second = echo_agent(first), echo_agent(second)
            first.type(f"send {to_second} before")
            second.event("message", payload="before")
            if case == "ready":
                left.run_ip("link", "set", SECOND_LINK, "up")
            in_use = addresses_in_use(first, second)
            assert not [address for address in in_use if address.startswith("10.98.")], "the fault would be none"
            FAULTS[fault](right)
            push(first, to_second, "forth")
            push(second, to_first, "back")
            if case != "ready":
                left.run_ip("link", "set", SECOND_LINK, "up")
            second.event("message", payload=f"forth {COUNT - 1}")
            first.event("message", payload=f"back {COUNT - 1}")
            assert payloads(second) == ["before", *(f"forth {number}" for number in range(COUNT))]
            assert payloads(first) == [f"back {number}" for number in range(COUNT)]
            assert first.type(f"request {to_second} hi")["payload"] == "hi"
            deadline = time.monotonic() + PATIENCE_S  # the control plane may find the other link later
            while (in_use := addresses_in_use(first, second)) != ["10.98.0.2", "10.98.0.1"]:
                assert time.monotonic() < deadline, in_use


def test_a_partition_is_reported_on_both_sides_and_its_end_too(namespaces: MachineFactory, tmp_path: Path) -> None:
    """Three machines, of which one is cut off for so long that the others continue without it."""
    machines = namespaces(3)
    with ExitStack() as stack:
        nodes = [stack.enter_context(start(machines[0], tmp_path / "n0", "--name", "n0"))]
        nodes[0].event("banner")
        for machine, name in zip(machines[1:], ("n1", "n2"), strict=True):
            join = invite(tmp_path / "n0")
            nodes.append(stack.enter_context(start(machine, tmp_path / name, "--name", name, "--join", join)))
        know_each_other(*nodes)
        machines[2].isolate()
        cut = nodes[2].expect(lambda event: event["event"] == "mesh_status" and len(event["missing"]) == 2)
        assert [node["node_id"] for node in cut["missing"]] == ["n0", "n1"]
        members = nodes[2].type("members")["nodes"]
        assert [node["status"] for node in members] == ["disconnected", "disconnected", "active"]
        assert run_via_node("members", home=tmp_path / "n2").stdout.count(b"  unreachable  ") == 2
        push(nodes[2], echo_agent(nodes[0]), "late")
        machines[2].reconnect()
        nodes[2].expect(lambda event: event["event"] == "mesh_status" and event["is_whole"])
        nodes[0].event("message", payload=f"late {COUNT - 1}")
        assert payloads(nodes[0]) == [f"late {number}" for number in range(COUNT)]
        assert nodes[2].type(f"request {echo_agent(nodes[1])} hi")["payload"] == "hi"
