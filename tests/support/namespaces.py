"""Network namespaces as separate machines, with real links, real multicast and real link failures.

``namespaces`` gives a factory; each ``Machine`` it makes has a leg on one shared bridge, with one IPv4 and one IPv6
address, and runs programs inside. Everything is removed at the end of the test, also if it fails.
"""

from __future__ import annotations

import itertools
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

__all__ = ["Machine", "MachineFactory", "make_bridge", "make_machine", "make_machines", "namespaces"]

NO_CARD = "02:00:00:00:00:01"
LONG_CABLE = Path(__file__).with_name("long_cable.py")
_numbers = itertools.count()
_IP = shutil.which("ip", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")


def _ip(*arguments: str) -> str:
    assert _IP is not None
    done = subprocess.run([_IP, *arguments], capture_output=True, text=True, timeout=30)
    if done.returncode != 0:
        raise RuntimeError(f"ip {' '.join(arguments)}: {done.stderr.strip()}")
    return done.stdout


def _wait_until_running(namespace: str, link: str) -> None:
    """The kernel notes some time after ``ip link set up`` that a link is connected, and drops its packets till then."""
    deadline = time.monotonic() + 30.0
    while " state UP " not in (state := _ip("-n", namespace, "link", "show", link)):
        if time.monotonic() > deadline:
            raise RuntimeError(f"the link has not come up: {state}")
        time.sleep(0.01)


class Machine:
    """One namespace. ``ipv4`` and ``ipv6`` are its addresses on the shared link, None where it has none."""

    LINK = "mesh0"

    def __init__(self, bridge: str, number: int, *, ipv4: str | None, ipv6: str | None) -> None:
        self.name = f"{bridge}-{number}"
        self._bridge = bridge
        self._plug = f"plug{number}"
        self.ipv4, self.ipv6 = ipv4, ipv6

    def run_ip(self, *arguments: str) -> None:
        """Run ``ip`` inside."""
        _ip("-n", self.name, *arguments)

    def inside(self, command: Sequence[str]) -> list[str]:
        """The command line that runs ``command`` inside."""
        return [str(_IP), "netns", "exec", self.name, *command]

    def wire(self, other: Machine, link: str, subnet: str) -> None:
        """Lay a second cable to another machine. This end gets the address 1 of the /24 ``subnet``, the other end 2."""
        self.run_ip("link", "add", link, "type", "veth", "peer", "name", link, "netns", other.name)
        for number, machine in enumerate((self, other), 1):
            machine.run_ip("link", "set", link, "up")
            machine.run_ip("addr", "add", f"{subnet}.{number}/24", "dev", link)

    def start(self, command: Sequence[str], **options: object) -> subprocess.Popen[str]:
        """Start a program inside; ``options`` are those of ``subprocess.Popen``. The caller ends it."""
        return subprocess.Popen(self.inside(command), text=True, **options)

    def attach(self) -> None:
        """Make the link to the bridge; the interface inside stays down until ``link_up``."""
        inside = ("peer", "name", self.LINK, "netns", self.name)
        _ip("-n", self._bridge, "link", "add", self._plug, "type", "veth", *inside)
        self.reconnect()

    @staticmethod
    def plug_in(plug: str, bridge: str) -> None:
        """Connect the end of a cable that is in the bridge's namespace."""
        _ip("-n", bridge, "link", "set", plug, "master", "bridge0", "up")

    def move(self, bridge: str, ipv4: str) -> None:
        """Plug the machine into another bridge, with this address in place of its old one."""
        self.run_ip("addr", "flush", "dev", self.LINK)
        _ip("-n", self._bridge, "link", "set", self._plug, "netns", bridge)
        self._bridge, self.ipv4 = bridge, ipv4
        self.reconnect()
        self.link_up()

    def delay(self, stack: ExitStack, round_trip_s: float) -> None:
        """Put a program between the machine and the bridge that delays each packet, until the stack ends."""
        near, far = f"{self._plug}a", f"{self._plug}b"
        self.isolate()
        _ip("-n", self._bridge, "link", "add", near, "type", "veth", "peer", "name", far)
        _ip("-n", self._bridge, "link", "set", near, "up")
        self.plug_in(far, self._bridge)
        _wait_until_running(self._bridge, far)
        program = [sys.executable, "-S", str(LONG_CABLE), str(round_trip_s / 2), self._plug, near]
        inside = [str(_IP), "netns", "exec", self._bridge, *program]
        cable = stack.enter_context(subprocess.Popen(inside, stdout=subprocess.PIPE))
        stack.callback(cable.kill)
        if cable.stdout is None or not cable.stdout.readline():
            raise RuntimeError("the program that delays packets has not started")

    def isolate(self) -> None:
        """Cut the machine off as a failed switch does: its link stays up, but nothing passes."""
        _ip("-n", self._bridge, "link", "set", self._plug, "nomaster")

    def reconnect(self) -> None:
        """Undo ``isolate``."""
        self.plug_in(self._plug, self._bridge)

    def deafen(self, other: Machine) -> None:
        """Lose all that this machine sends to the other one, which goes to a card that is not there."""
        self.lose_packets_for(str(other.ipv4))

    def lose_packets_for(self, address: str) -> None:
        self.run_ip("neigh", "replace", address, "lladdr", NO_CARD, "nud", "permanent", "dev", self.LINK)

    def reach(self, other: Machine) -> None:
        """Undo ``deafen``."""
        self.run_ip("neigh", "del", str(other.ipv4), "dev", self.LINK)

    def link_down(self) -> None:
        """Take the machine's own interface down."""
        self.run_ip("link", "set", self.LINK, "down")

    def link_up(self) -> None:
        """Take it up again, with the addresses it had (Linux forgets IPv6 ones when a link goes down)."""
        self.run_ip("link", "set", self.LINK, "up")
        if self.ipv4:
            self.run_ip("addr", "replace", f"{self.ipv4}/24", "dev", self.LINK)
        if self.ipv6:
            self.run_ip("addr", "replace", f"{self.ipv6}/64", "dev", self.LINK, "nodad")
        _wait_until_running(self.name, self.LINK)
        _wait_until_running(self._bridge, "bridge0")


MachineFactory = Callable[..., list[Machine]]


def make_machine(stack: ExitStack, bridge: str, number: int, *, ipv4: str | None, ipv6: str | None) -> Machine:
    """A machine on this bridge, with these addresses. No other machine there may have its ``number``."""
    machine = Machine(bridge, number, ipv4=ipv4, ipv6=ipv6)
    _ip("netns", "add", machine.name)
    stack.callback(_ip, "netns", "delete", machine.name)
    machine.attach()
    machine.run_ip("link", "set", "lo", "up")
    machine.link_up()
    return machine


def make_bridge(stack: ExitStack) -> str:
    """The shared link: a bridge in a namespace of its own, so that nothing of this machine's own network changes."""
    name = f"zm{os.getpid()}x{next(_numbers)}"
    _ip("netns", "add", name)
    stack.callback(_ip, "netns", "delete", name)
    # Without snooping a bridge floods multicast at once, as the unmanaged switch of a small network does.
    _ip("-n", name, "link", "add", "bridge0", "type", "bridge", "mcast_snooping", "0", "forward_delay", "0")
    _ip("-n", name, "link", "set", "bridge0", "up")
    return name


def make_machines(stack: ExitStack, count: int, *, ipv4: bool = True, ipv6: bool = True) -> list[Machine]:
    """Machines on one link, which end with the stack."""
    bridge = make_bridge(stack)
    return [
        make_machine(stack, bridge, n, ipv4=f"10.97.0.{n}" if ipv4 else None, ipv6=f"fd97::{n}" if ipv6 else None)
        for n in range(1, count + 1)
    ]


def _why_impossible() -> str | None:
    if _IP is None:
        return "the program 'ip' is missing (Debian: apt-get install iproute2)"
    if os.geteuid() != 0:
        return "only root may make network namespaces"
    return None


@pytest.fixture
def namespaces() -> Iterator[MachineFactory]:
    """A factory: ``namespaces(2)`` makes two machines on one link; ``ipv4=False`` or ``ipv6=False`` leaves one out."""
    reason = _why_impossible()
    if reason is not None:
        if os.environ.get("CI"):
            pytest.fail(f"network namespaces cannot be made here: {reason}", pytrace=False)
        pytest.skip(f"no network namespaces: {reason}")
    with ExitStack() as stack:
        yield partial(make_machines, stack)
