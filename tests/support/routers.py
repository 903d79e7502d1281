"""Machines behind routers, in network namespaces: NAT, firewalls and mapped ports, as nftables makes them.

An ``Internet`` is one link with public machines and routers on it. Each ``Router`` has a private network, and all of
these use the same addresses, as homes do. Nothing leaves the namespaces. Everything ends with the stack.
"""

from __future__ import annotations

import itertools
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Literal

import pytest

from tests.support.namespaces import Machine, MachineFactory, make_bridge, make_machine

__all__ = ["Internet", "Router", "internet"]

PUBLIC, PRIVATE = "198.51.100", "192.168.1"  # the first is reserved for documentation
FIRST_PORT = 7650
_NFT = shutil.which("nft", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")
_TC = shutil.which("tc", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")  # installed with ``ip``
_INSIDE = "lan0"


def _nft(machine: Machine, rules: str) -> None:
    done = subprocess.run(machine.inside([str(_NFT), "-f", "-"]), input=rules, capture_output=True, text=True)
    if done.returncode != 0:
        raise RuntimeError(f"nft: {done.stderr.strip()}")


def _set(machine: Machine, **settings: int) -> None:
    """Change settings of the machine's network. In their names, two underscores stand for a slash."""
    script = "; ".join(f"echo {value} > /proc/sys/net/{name.replace('__', '/')}" for name, value in settings.items())
    subprocess.run(machine.inside(["sh", "-ec", script]), check=True)


class Router:
    """A home router. It hides its machines behind ``ipv4``, and drops each packet that belongs to no connection.

    It does not forward what comes from inside to its own mapped ports.
    """

    def __init__(self, stack: ExitStack, box: Machine, forgets_after_s: int | None) -> None:
        self.ipv4 = str(box.ipv4)
        self.box = box
        self.bridge = make_bridge(stack)
        self._numbers = itertools.count(2)
        box.run_ip("link", "add", _INSIDE, "type", "veth", "peer", "name", "router", "netns", self.bridge)
        box.run_ip("addr", "add", f"{PRIVATE}.1/24", "dev", _INSIDE)
        box.run_ip("link", "set", _INSIDE, "up")
        box.plug_in("router", self.bridge)
        _nft(
            box,
            f"""table ip router {{
                chain out {{ type nat hook postrouting priority srcnat; oifname {box.LINK} masquerade; }}
                chain mapped {{ type nat hook prerouting priority dstnat; }}
                chain own {{ type filter hook input priority filter; meta l4proto tcp drop; }}
                chain through {{ type filter hook forward priority filter; ct state invalid drop; }}
            }}""",
        )
        _set(box, ipv4__ip_forward=1, netfilter__nf_conntrack_tcp_loose=0)
        if forgets_after_s is not None:
            _set(box, netfilter__nf_conntrack_tcp_timeout_established=forgets_after_s)

    def next_address(self) -> str:
        return f"{PRIVATE}.{next(self._numbers)}"

    def limit_bandwidth(self, rate: str, queue_ms: int = 100) -> None:
        """Limit each direction to a rate such as "2mbit". A packet that would wait longer than ``queue_ms`` is lost."""
        for link in (self.box.LINK, _INSIDE):
            shaper = ["tbf", "rate", rate, "burst", "8kb", "latency", f"{queue_ms}ms"]
            subprocess.run(self.box.inside([str(_TC), "qdisc", "replace", "dev", link, "root", *shaper]), check=True)

    def map_ports(self, machine: Machine, outer: int, count: int = 10, inner: int = FIRST_PORT) -> str:
        """Forward ``count`` ports from ``outer`` to the machine's from ``inner``. Returns the first as HOST:PORT."""
        rule = f"add rule ip router mapped iifname {self.box.LINK} tcp dport {{}} dnat to {machine.ipv4}:{{}}\n"
        _nft(self.box, "".join(rule.format(outer + step, inner + step) for step in range(count)))
        return f"{self.ipv4}:{outer}"


class Internet:
    """Makes machines and routers, and changes how they are connected."""

    def __init__(self, stack: ExitStack, round_trip_s: float = 0.0) -> None:
        """``round_trip_s`` is the time from each router to the public machines and back."""
        self._stack, self._round_trip_s = stack, round_trip_s
        self._bridge = make_bridge(stack)
        self._numbers = itertools.count(1)
        self._routers: dict[str, Router | None] = {}  # by machine

    def machine(self, behind: Router | None = None) -> Machine:
        """A machine with a public address, or with a private one behind this router."""
        number = next(self._numbers)
        bridge, address = self._place(behind, number)
        machine = make_machine(self._stack, bridge, number, ipv4=address, ipv6=None)
        self._route(machine, behind)
        return machine

    def router(self, *, forgets_after_s: int | None = None) -> Router:
        """A router with an empty network. It may forget connections that are idle for so long, and tells nobody."""
        box = self.machine()
        if self._round_trip_s:
            box.delay(self._stack, self._round_trip_s)
        return Router(self._stack, box, forgets_after_s)

    def move(self, machine: Machine, behind: Router | None) -> None:
        """Take the machine to another network, where it gets a new address. Its connections end without a word."""
        machine.link_down()
        machine.move(*self._place(behind, next(self._numbers)))
        self._route(machine, behind)

    def link_up(self, machine: Machine) -> None:
        """Undo ``Machine.link_down``, which also removes the machine's route."""
        machine.link_up()
        self._route(machine, self._routers[machine.name])

    def firewall(self, machine: Machine, verdict: Literal["drop", "reject"] | None) -> None:
        """Refuse the connections that other machines open to this one, silently or with a reset. None ends that."""
        refuse = {"drop": "drop", "reject": "reject with tcp reset", None: "accept"}[verdict]
        _nft(
            machine,
            f"""table ip wall {{ chain in {{ type filter hook input priority filter; }}; }}
            flush chain ip wall in
            add rule ip wall in iifname {machine.LINK} tcp flags & (syn | ack) == syn {refuse}
            """,
        )

    def close_ports(self, machine: Machine, *ports: int) -> None:
        """Silently drop all packets from other machines to these TCP ports of a machine."""
        rule = f"iifname != lo tcp dport {{ {', '.join(map(str, ports))} }} drop"
        _nft(machine, f"table inet ports {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}")

    def block(self, machine: Machine, *sources: Machine, only_new: bool = False) -> None:
        """Drop all that these machines send to this one, or only their new connections. Replaces the last call."""
        match = "tcp flags & (syn | ack) == syn" if only_new else ""
        rules = "".join(f"add rule ip block in ip saddr {source.ipv4} {match} drop\n" for source in sources)
        table = "table ip block { chain in { type filter hook input priority filter; }; }"
        _nft(machine, f"{table}\nflush chain ip block in\n{rules}")

    def separate(self, *machines: Machine) -> None:
        """Keep these machines from reaching each other, as a guest Wi-Fi does. ``block(machine)`` ends that."""
        for machine in machines:
            self.block(machine, *(other for other in machines if other is not machine))

    def _place(self, behind: Router | None, number: int) -> tuple[str, str]:
        return (self._bridge, f"{PUBLIC}.{number}") if behind is None else (behind.bridge, behind.next_address())

    def _route(self, machine: Machine, behind: Router | None) -> None:
        """A public machine has a gateway that never answers: what it sends to private addresses vanishes."""
        self._routers[machine.name] = behind
        gateway = f"{PUBLIC}.254" if behind is None else f"{PRIVATE}.1"
        machine.run_ip("route", "replace", "default", "via", gateway)
        if behind is None:
            machine.lose_packets_for(gateway)


@pytest.fixture
def internet(namespaces: MachineFactory) -> Iterator[Internet]:
    """An empty ``Internet``."""
    if _NFT is None:
        reason = "the program 'nft' is missing (Debian: apt-get install nftables)"
        pytest.fail(reason, pytrace=False) if os.environ.get("CI") else pytest.skip(reason)
    with ExitStack() as stack:
        yield Internet(stack)
