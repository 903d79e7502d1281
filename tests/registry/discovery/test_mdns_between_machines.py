"""mDNS between machines: multicast between network namespaces, with a Python process in each."""

from __future__ import annotations

import json
import queue
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.namespaces import Machine, MachineFactory

MESH = "5e" * 16
OTHER_MESH = "0f" * 16
PATIENCE_S = 60.0  # mDNS answers in 20-600 ms; a loaded machine may need more
ANNOUNCER = Path(__file__).with_name("announcer.py")
ROOT = Path(__file__).parents[3]
KEEP_PORT = """
import socket, sys
s = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
s.bind(("::", 5353))
print("bound", flush=True)
sys.stdin.read()
"""
# The two numbers are TUNSETIFF and IFF_TUN. The interface has a carrier for as long as the program runs.
KEEP_TUNNEL = """
import fcntl, struct, sys
device = open("/dev/net/tun", "rb")
fcntl.ioctl(device, 0x400454CA, struct.pack("16sH22x", b"tunnel", 1))
print("created", flush=True)
sys.stdin.read()
"""
# This program asks for unicast answers, and prints the addresses in them until it has heard the node "beacon" twice.
ASK_FOR_ADDRESSES = """
import socket, sys, zeroconf
question = zeroconf.DNSOutgoing(0)
question.add_question(zeroconf.DNSQuestion("_zmesh._tcp.local.", 12, 1))
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asker:
    asker.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(sys.argv[1]))
    for number in (1, 2):
        asker.sendto(bytes([0, number]) + question.packets()[0][2:], ("224.0.0.251", 5353))
        names = []
        while not any(name.startswith("beacon") for name in names):
            records = [each for each in zeroconf.DNSIncoming(asker.recv(9000)).answers() if each.type in (1, 28)]
            names = [each.name for each in records]
            print(*(socket.inet_ntop(socket.AF_INET if each.type == 1 else socket.AF_INET6, each.address)
                    for each in records))
"""

Event = dict[str, Any]


class Announcer:
    """A running announcer, with its events."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process
        self._events: queue.Queue[Event] = queue.Queue()
        self.seen: list[Event] = []
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self._events.put(json.loads(line))

    def expect(self, event: str, **fields: object) -> Event:
        """The next event with these fields; earlier others are kept in ``seen``."""
        while True:
            try:
                got = self._events.get(timeout=PATIENCE_S)
            except queue.Empty:
                pytest.fail(f"waited {PATIENCE_S} s for {event} {fields}, saw {self.seen}")
            self.seen.append(got)
            if got["event"] == event and all(got.get(name) == value for name, value in fields.items()):
                return got

    def send_signal(self, number: int) -> None:
        self._process.send_signal(number)

    def kill(self) -> None:
        self._process.kill()
        self.close()

    def finish(self) -> int:
        """Close stdin, which ends the program. Returns its exit code."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        self.close()
        return self._process.returncode

    def close(self) -> None:
        self._process.wait(timeout=PATIENCE_S)
        self._reader.join(timeout=PATIENCE_S)
        for stream in (self._process.stdin, self._process.stdout):
            assert stream is not None
            stream.close()


@contextmanager
def announcing(
    machine: Machine,
    node_id: str,
    *,
    mesh: str = MESH,
    incarnation: int = 1,
    port: int = 7650,
    interval_s: float = 30.0,
    listen_host: str = "*",
) -> Iterator[Announcer]:
    process = machine.start(
        [sys.executable, str(ANNOUNCER), mesh, node_id, str(incarnation), str(port), str(interval_s), listen_host],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        cwd=ROOT,
        env={"PYTHONPATH": str(ROOT)},
    )
    announcer = Announcer(process)
    try:
        yield announcer
    finally:
        announcer.kill()


def test_two_machines_find_each_other_on_both_address_families(namespaces: MachineFactory) -> None:
    left, right = namespaces(2)
    with announcing(left, "left", port=7650) as first, announcing(right, "right", port=7700) as second:
        assert first.expect("found", source="mDNS: right", hosts=[right.ipv4, right.ipv6])["port"] == 7700
        assert second.expect("found", source="mDNS: left", hosts=[left.ipv4, left.ipv6])["port"] == 7650
        assert first.finish() == 0
        assert second.finish() == 0
        machines = {event["machine"] for event in first.seen + second.seen if event["event"] == "started"}
        assert len(machines) == 2, "two namespaces do not share a loopback interface"


def test_ipv6_alone_is_enough(namespaces: MachineFactory) -> None:
    left, right = namespaces(2, ipv4=False)
    with announcing(left, "left") as first, announcing(right, "right") as second:
        assert first.expect("found")["hosts"] == [right.ipv6]
        assert second.expect("found")["hosts"] == [left.ipv6]


def test_ipv4_alone_is_enough(namespaces: MachineFactory) -> None:
    left, right = namespaces(2, ipv6=False)
    with announcing(left, "left") as first, announcing(right, "right") as second:
        assert right.ipv4 in first.expect("found")["hosts"]
        assert left.ipv4 in second.expect("found")["hosts"]


def test_another_mesh_is_not_reported(namespaces: MachineFactory) -> None:
    left, right = namespaces(2)
    with ExitStack() as stack:
        first = stack.enter_context(announcing(left, "left"))
        stack.enter_context(announcing(right, "stranger", mesh=OTHER_MESH)).expect("started")
        stack.enter_context(announcing(right, "friend", port=7700))
        first.expect("found", source="mDNS: friend")
        # The stranger announced before the friend on the same link, so it would have been reported by now.
        assert [event["source"] for event in first.seen if event["event"] == "found"] == ["mDNS: friend"]


def test_a_killed_node_is_reported_again_when_it_restarts(namespaces: MachineFactory) -> None:
    left, right = namespaces(2)
    with announcing(left, "left") as first:
        with announcing(right, "right", incarnation=1) as second:
            first.expect("found", port=7650)
            second.kill()
        with announcing(right, "right", incarnation=2):
            first.expect("found", source="mDNS: right", port=7650)


def test_a_node_that_moves_is_reported_at_its_new_address(namespaces: MachineFactory) -> None:
    left, right = namespaces(2)
    with announcing(left, "left") as first, announcing(right, "right") as second:
        first.expect("found", source="mDNS: right", hosts=[right.ipv4, right.ipv6])
        right.run_ip("addr", "del", f"{right.ipv4}/24", "dev", Machine.LINK)
        right.run_ip("addr", "add", "10.97.0.200/24", "dev", Machine.LINK)
        second.expect("updated", state=f"announcing on 10.97.0.200, {right.ipv6}")
        # The old address may be listed for its last second (RFC 6762, section 10.2), but after the new one.
        while first.expect("found", source="mDNS: right")["hosts"][0] != "10.97.0.200":
            pass


@pytest.mark.parametrize("keeps_address", [False, True])
def test_a_machine_plugged_in_later_is_found(namespaces: MachineFactory, keeps_address: bool) -> None:
    left, right = namespaces(2)
    right.link_down()
    if not keeps_address:
        right.run_ip("addr", "flush", "dev", Machine.LINK)
    with announcing(left, "left") as first, announcing(right, "right") as second:
        second.expect("started")
        right.link_up()
        first.expect("found", source="mDNS: right", hosts=[right.ipv4, right.ipv6])
        second.expect("found", source="mDNS: left", hosts=[left.ipv4, left.ipv6])


def test_a_machine_that_started_offline_is_found_on_ipv6_alone(namespaces: MachineFactory) -> None:
    left, right = namespaces(2, ipv4=False)
    right.link_down()
    with announcing(left, "left") as first, announcing(right, "right") as second:
        assert second.expect("started")["state"] == "announcing on 127.0.0.1"
        right.link_up()
        first.expect("found", source="mDNS: right", hosts=[right.ipv6])
        second.expect("found", source="mDNS: left", hosts=[left.ipv6])


def test_nodes_find_each_other_after_a_distant_link_is_repaired(namespaces: MachineFactory) -> None:
    left, right = namespaces(2)
    right.isolate()
    with announcing(left, "left", interval_s=0.5) as first, announcing(right, "right", interval_s=0.5) as second:
        first.expect("started")
        second.expect("started")
        right.reconnect()
        first.expect("found", source="mDNS: right")
        second.expect("found", source="mDNS: left")
        assert [event["event"] for event in first.seen + second.seen].count("found") == 2


def test_a_machine_without_interfaces_reports_it_and_recovers(namespaces: MachineFactory) -> None:
    left, right = namespaces(2)
    right.link_down()
    right.run_ip("addr", "flush", "dev", Machine.LINK)
    right.run_ip("link", "set", "lo", "down")
    right.run_ip("addr", "flush", "dev", "lo")
    with announcing(left, "left") as first, announcing(right, "right") as second:
        assert "no network interface" in second.expect("failed")["reason"]
        assert second.expect("started")["state"].startswith("failed: ")
        right.link_up()
        second.expect("updated", state=f"announcing on {right.ipv4}, {right.ipv6}")
        first.expect("found", source="mDNS: right")
        assert second.finish() == 0


def test_a_program_that_keeps_the_mdns_port_to_itself_is_reported(namespaces: MachineFactory) -> None:
    (machine,) = namespaces(1)
    keeper = machine.start([sys.executable, "-c", KEEP_PORT], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert keeper.stdout is not None
    assert keeper.stdout.readline() == "bound\n"
    with announcing(machine, "left") as node:
        assert "Address already in use" in node.expect("failed")["reason"]
        assert node.finish() == 0
    keeper.communicate()


# -- following the interfaces ------------------------------------------------------------------------------------------


def set_kernel_parameter(machine: Machine, name: str, value: int) -> None:
    subprocess.run(machine.inside(["sh", "-c", f"echo {value} > /proc/sys/net/{name}"]), check=True)


def test_machines_meet_again_once_their_new_prefix_is_no_longer_tentative(namespaces: MachineFactory) -> None:
    left, right = namespaces(2, ipv4=False)
    with announcing(left, "left") as first, announcing(right, "right") as second:
        first.expect("found", hosts=[right.ipv6])
        second.expect("found", hosts=[left.ipv6])
        for number, machine in enumerate((left, right), 1):
            set_kernel_parameter(machine, f"ipv6/neigh/{Machine.LINK}/retrans_time_ms", 200)
            machine.run_ip("addr", "flush", "dev", Machine.LINK)
            machine.run_ip("addr", "add", f"fd98::{number}/64", "dev", Machine.LINK)
        while "fd98::2" not in first.expect("found")["hosts"]:
            pass
        while "fd98::1" not in second.expect("found")["hosts"]:
            pass
        assert not [event for event in first.seen + second.seen if event["event"] == "failed"]


def test_an_address_that_another_machine_has_is_not_announced(namespaces: MachineFactory) -> None:
    left, right = namespaces(2)
    right.run_ip("addr", "flush", "dev", Machine.LINK, "to", "fd97::/64")
    right.run_ip("addr", "add", f"{left.ipv6}/64", "dev", Machine.LINK)
    with announcing(left, "left") as first, announcing(right, "right") as second:
        assert second.expect("started")["state"] == f"announcing on {right.ipv4}"
        assert first.expect("found")["hosts"] == [right.ipv4]


@pytest.mark.parametrize("has_ipv4", [True, False], ids=["IPv4", "IPv6"])
def test_an_adapter_that_is_created_again_during_sleep_is_used(namespaces: MachineFactory, has_ipv4: bool) -> None:
    left, right = namespaces(2, ipv4=has_ipv4, ipv6=not has_ipv4)
    with announcing(left, "laptop") as laptop:
        laptop.expect("updated")
        for name in ("lamp", "desk"):
            laptop.send_signal(signal.SIGSTOP)
            left.run_ip("link", "delete", Machine.LINK)
            left.attach()
            left.link_up()
            laptop.send_signal(signal.SIGCONT)
            with announcing(right, name) as other:
                laptop.expect("found", source=f"mDNS: {name}")
                other.expect("found", source="mDNS: laptop")
        # The laptop does not keep a node that it knew only through the old adapter.
        assert {"event": "gone", "source": "mDNS: lamp"} in laptop.seen


def test_an_interface_that_appears_later_is_used_and_its_link_is_followed(namespaces: MachineFactory) -> None:
    left, right = namespaces(2, ipv6=False)
    left.run_ip("link", "delete", Machine.LINK)
    with announcing(left, "left") as first, announcing(right, "right") as second:
        assert first.expect("started")["state"] == "announcing on 127.0.0.1"
        second.expect("started")
        left.wire(right, "dock", "10.98.0")
        for _ in range(2):
            first.expect("updated", state="announcing on 10.98.0.1")
            first.expect("found", source="mDNS: right")
            # The left machine loses only the carrier, and keeps its address.
            right.run_ip("link", "set", "dock", "down")
            first.expect("updated", state="announcing on 127.0.0.1")
            right.run_ip("link", "set", "dock", "up")


@pytest.mark.parametrize(
    ("has_ipv6", "expected"),
    [
        (True, "announcing on fd97::1; cannot use multicast on 10.97.0.1"),
        (False, "failed: cannot use multicast on 10.97.0.1"),
    ],
    ids=["one family", "all"],
)
def test_the_state_names_addresses_without_multicast(namespaces: MachineFactory, has_ipv6: bool, expected: str) -> None:
    (machine,) = namespaces(1, ipv6=has_ipv6)
    # The loopback interface takes the only membership.
    set_kernel_parameter(machine, "ipv4/igmp_max_memberships", 1)
    with announcing(machine, "left") as node:
        node.expect("started")
        assert node.expect("updated")["state"] == expected
        assert [event["event"] for event in node.seen].count("failed") == int(expected.startswith("failed"))


def test_the_state_omits_a_tunnel_without_multicast(namespaces: MachineFactory) -> None:
    (machine,) = namespaces(1, ipv6=False)
    with machine.start([sys.executable, "-c", KEEP_TUNNEL], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as keeper:
        assert keeper.stdout is not None
        assert keeper.stdout.readline() == "created\n"
        machine.run_ip("addr", "add", "10.99.0.1/24", "dev", "tunnel")
        machine.run_ip("link", "set", "tunnel", "up")
        with announcing(machine, "left") as node:
            node.expect("updated", state=f"announcing on {machine.ipv4}, 10.99.0.1")
            machine.run_ip("link", "set", "tunnel", "multicast", "off")
            node.expect("updated", state=f"announcing on {machine.ipv4}")


def test_no_loopback_address_reaches_the_lan(namespaces: MachineFactory) -> None:
    left, right = namespaces(2)
    with (
        announcing(left, "beacon") as beacon,
        announcing(left, "private", listen_host="127.0.0.1") as private,
        announcing(left, "aliased", listen_host="127.0.0.2") as aliased,
    ):
        for node in (beacon, private, aliased):
            node.expect("started")
        command = right.inside([sys.executable, "-c", ASK_FOR_ADDRESSES, str(right.ipv4)])
        heard = subprocess.check_output(command, text=True, timeout=PATIENCE_S)
    assert set(heard.split()) == {left.ipv4, left.ipv6}


@pytest.mark.parametrize(("is_offline", "listen_host"), [(True, "*"), (True, "::1"), (False, "10.97.0.1")])
def test_nodes_of_one_machine_find_each_other(namespaces: MachineFactory, is_offline: bool, listen_host: str) -> None:
    (machine,) = namespaces(1)
    if is_offline:
        machine.run_ip("link", "delete", Machine.LINK)
    with announcing(machine, "first", listen_host="127.0.0.1") as first:
        first.expect("started")
        with announcing(machine, "second", listen_host=listen_host) as second:
            assert second.expect("found")["hosts"] == ["127.0.0.1"]
            assert listen_host.replace("*", "127.0.0.1") in first.expect("found")["hosts"]
