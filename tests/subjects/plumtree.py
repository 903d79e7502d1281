"""Broadcast trees in the simulator: nodes that publish, on an overlay whose links come and go.

Nodes do here what ``groups/broadcast_trees.py`` does. A link is a stream that lasts, as the sessions of the data
plane do: it loses nothing while both processes live.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, ClassVar

from msgspec import Struct

from zmesh.messaging.protocol.trees.plumtree import (
    DeliverBroadcast,
    LostBroadcasts,
    Plumtree,
    Positions,
    PositionsKind,
    SendTo,
    TreeEffect,
    TreeMessage,
    TreeSettings,
)
from zmesh.testing.connections import Stream
from zmesh.testing.scenario import Begin, Draw, Fault, Settings, Subject, names_of
from zmesh.testing.world import Checker, Host, Process, World

SETTINGS = TreeSettings(origin_hold_frames=24, hold_s=20.0, hold_bytes=9_000)
MAX_COUNT = 3
MAX_SIZE = 200
PAUSES_S = (0.05, 0.3, 1.0, 3.0)  # between two actions of a user


class Published(Struct, frozen=True):
    """Observation: this node, in this incarnation, has published ``count`` messages from ``first`` on."""

    incarnation: int
    first: int
    count: int


class Delivered(Struct, frozen=True):
    """Observation: its agents are handed those messages."""

    origin: str
    incarnation: int
    first: int
    count: int


class Missed(Struct, frozen=True):
    """Observation: it has counted messages as lost."""

    origin: str
    incarnation: int
    first: int
    count: int


class TreeProcess(Process):
    """A node and its user."""

    machine_class: ClassVar[type[Plumtree]] = Plumtree

    def __init__(self, host: Host, neighbours: Sequence[str]) -> None:
        super().__init__(host)
        self.machine = self.machine_class(host.name, host.new_incarnation(), SETTINGS)
        self.is_user_active = True
        self.began: dict[tuple[str, int], int] = {}  # with what it was told while it was new, of each incarnation
        self._names = neighbours
        self._links: dict[str, Stream] = {}
        self._parted: dict[str, None] = {}  # neighbours that the overlay has taken away
        self._chance = host.random("user")
        self._pause_s = self._chance.choice(PAUSES_S)

    def start(self, now: float) -> None:
        for name in self._names:
            self._links[name] = Stream(self.host, name, partial(self._opened, name), is_lasting=True)
        self.host.after(self._chance.random() * 3.0, self._act)

    def receive(self, now: float, sender: str, message: TreeMessage) -> None:
        is_new = self.machine.is_new
        self._do(self.machine.receive(now, sender, message))
        if is_new and isinstance(message, Positions) and message.kind in (PositionsKind.HELLO, PositionsKind.ANSWER):
            for tree in self.machine.trees:
                self.began.setdefault((tree.origin, tree.incarnation), tree.expected)

    def disconnected(self, now: float, peer: str) -> None:
        """Drop the neighbour: its process has probably ended."""
        if peer in self._links and not self._links[peer].is_open:
            self._do(self.machine.remove(now, peer))

    def handle_timeout(self, now: float) -> None:
        self._do(self.machine.handle_timeout(now))

    def next_deadline(self) -> float | None:
        return self.machine.next_deadline()

    # -- what the overlay and the links do -----------------------------------------------------------------------------

    def part(self, now: float, peer: str) -> None:
        """Remove a neighbour from the overlay."""
        self._parted[peer] = None
        self._do(self.machine.remove(now, peer))

    def meet(self, now: float, peer: str) -> None:
        """Add the neighbour again."""
        self._parted.pop(peer, None)
        if self._links[peer].is_open:
            self._do(self.machine.add(now, peer))

    def pause(self, now: float, peer: str) -> None:
        """Stop sending to a neighbour: its link is full."""
        self.machine.pause(peer)

    def resume(self, now: float, peer: str) -> None:
        """Continue sending to it."""
        self._do(self.machine.resume(peer))

    def _opened(self, peer: str, now: float) -> None:
        if peer not in self._parted:
            self._do(self.machine.add(now, peer))

    # -- the user ------------------------------------------------------------------------------------------------------

    def _act(self) -> None:
        chance = self._chance
        if chance.random() < 0.1:
            self._pause_s = chance.choice(PAUSES_S)
        for _ in range(chance.choice((1, 1, 1, 5)) if self.is_user_active else 0):
            self.publish(chance.randint(1, MAX_COUNT), chance.randint(8, MAX_SIZE))
        self.host.after(chance.expovariate(1.0 / self._pause_s), self._act)

    def publish(self, count: int, size: int) -> None:
        own = self.machine.own
        self.host.observe(Published(own.incarnation, own.expected, count))
        self._do(self.machine.publish(self.host.now, count, size, None))

    def _do(self, effects: Iterable[TreeEffect]) -> None:
        for effect in effects:
            if isinstance(effect, SendTo):
                self._links[effect.neighbour].send(effect.message)
            elif isinstance(effect, DeliverBroadcast):
                frame = effect.frame
                self.host.observe(Delivered(frame.origin, frame.incarnation, frame.first, frame.count))
            elif isinstance(effect, LostBroadcasts):
                self.host.observe(Missed(effect.origin, effect.incarnation, effect.first, effect.count))


# -- what must hold ----------------------------------------------------------------------------------------------------

# Each message is delivered once and in order, or counted as lost; none is lost while a node holds it.

REACH = (1, 2)  # along the ring of hosts, both ways: four neighbours


class Account(Struct):
    """What one run of a node was handed of one incarnation of an origin."""

    next_number: int
    delivered: int = 0
    missed: int = 0


class DeliveryLog(Checker):
    """Follows what is published, delivered, and counted as lost."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.accounts: dict[tuple[str, int, str, int], Account] = {}
        self._ends: dict[tuple[str, int], int] = {}

    def observed(self, host: Host, observation: Any) -> None:
        process = host.process
        if isinstance(process, TreeProcess):
            limit = SETTINGS.hold_bytes + MAX_SIZE
            self._demand(process.machine.held_bytes <= limit, "holds more than its limit", host)
        if isinstance(observation, Published):
            self._ends[host.name, observation.incarnation] = observation.first + observation.count
        elif isinstance(observation, Delivered):
            self._delivered(host, observation)
        elif isinstance(observation, Missed):
            self._missed(host, observation)

    def _delivered(self, host: Host, delivered: Delivered) -> None:
        key = (host.name, host.run, delivered.origin, delivered.incarnation)
        account = self.accounts.get(key)
        if account is None:
            account = self.accounts[key] = Account(self._beginning(host, delivered))
        self._demand(account.next_number == delivered.first, "not exactly once and in order", host)
        account.next_number += delivered.count
        account.delivered += delivered.count
        end = self._ends.get((delivered.origin, delivered.incarnation), 0)
        self._demand(account.next_number <= end, "delivers what nobody has published", host)

    def _missed(self, host: Host, missed: Missed) -> None:
        key = (host.name, host.run, missed.origin, missed.incarnation)
        account = self.accounts.setdefault(key, Account(missed.first))
        self._demand(account.next_number == missed.first and missed.count > 0, "what is lost is not counted", host)
        account.next_number += missed.count
        account.missed += missed.count
        end = self._ends.get((missed.origin, missed.incarnation), 0)
        self._demand(account.next_number <= end, "counts as lost what nobody has published", host)
        process = host.process
        if isinstance(process, TreeProcess) and process.machine.position_of(missed.origin, missed.incarnation):
            self._demand(not self._holders(process, missed), "lost what a neighbour that has told of it holds", host)

    def _beginning(self, host: Host, delivered: Delivered) -> int:
        """A node that has just come begins where it is told; any other has a claim from the first message on."""
        process = host.process
        began = process.began if isinstance(process, TreeProcess) else {}
        return began.get((delivered.origin, delivered.incarnation), 1)

    def _holders(self, process: TreeProcess, missed: Missed) -> list[str]:
        tree = process.machine.trees.known(missed.origin, missed.incarnation)
        told = [] if tree is None else [name for name, heard in tree.reports.items() if heard.position > missed.first]
        holders = []
        for name in told:
            other = self.world.hosts[name].process
            if isinstance(other, TreeProcess) and process.machine.neighbours.is_active(name):
                theirs = other.machine.trees.known(missed.origin, missed.incarnation)
                if theirs is not None and theirs.oldest_held <= missed.first < theirs.expected:
                    holders.append(name)
        return holders

    def _demand(self, condition: bool, what: str, host: Host) -> None:
        if not condition:
            self.world.fail(host, what)


def _pair(world: World, fault: Fault) -> tuple[Host, Host] | None:
    """A host and one of its neighbours."""
    one = world.hosts[fault.hosts[0]]
    names = neighbours_of(list(world.hosts), one.name)
    return one, world.hosts[names[int(fault.amount * len(names)) % len(names)]]


def _call(host: Host, method: Callable[..., None], peer: str) -> None:
    if isinstance(host.process, TreeProcess):  # paused or not: it takes it when it continues
        host.call(getattr(host.process, method.__name__), peer)


def _part(world: World, fault: Fault) -> Callable[[], None] | None:
    """The overlay changes: two are neighbours no more, and learn of it at different times."""
    pair = _pair(world, fault)
    if pair is None:
        return None
    one, other = pair
    _call(one, TreeProcess.part, other.name)
    world.after(0.3 * fault.amount, _call, other, TreeProcess.part, one.name)

    def end() -> None:
        _call(other, TreeProcess.meet, one.name)
        world.after(0.3, _call, one, TreeProcess.meet, other.name)
        world.after(1.0, _call, other, TreeProcess.meet, one.name)

    return end


def _hold_back(world: World, fault: Fault) -> Callable[[], None] | None:
    """A node takes nothing from one neighbour."""
    pair = _pair(world, fault)
    if pair is None:
        return None
    one, other = pair
    _call(one, TreeProcess.pause, other.name)
    return lambda: _call(one, TreeProcess.resume, other.name)


def neighbours_of(names: list[str], name: str) -> list[str]:
    """Those near it on the ring."""
    at, count = names.index(name), len(names)
    return list(dict.fromkeys(names[(at + sign * step) % count] for step in REACH for sign in (1, -1)))


class PlumtreeSubject(Subject):
    """Nodes on a ring with chords, all of which publish."""

    process_class: ClassVar[type[TreeProcess]] = TreeProcess
    kinds: ClassVar[Mapping[str, Begin]] = {"part": _part, "pause": _hold_back}
    settings: ClassVar[Settings] = Settings(
        "plumtree",
        nodes=7,
        fault_s=40.0,
        settle_s=30.0,
        faults_per_minute=40.0,
        draws=(
            Draw("kill", 1, (0.2, 8.0)),
            Draw("part", 1, (0.5, 10.0), (0.0, 1.0)),
            Draw("pause", 1, (0.5, 30.0), (0.0, 1.0)),
            Draw("cut_out", 0, (0.1, 6.0)),
            Draw("partition", 0, (0.1, 30.0)),
            Draw("pause", 1, (0.05, 5.0)),
            Draw("delay", -1, (1.0, 10.0), (0.01, 0.2)),
        ),
    )

    def build(self) -> None:
        names = names_of(self.scenario.nodes)
        for name in names:
            self.world.add(name, partial(self.process_class, neighbours=neighbours_of(names, name)))
        self.world.watch(DeliveryLog(self.world))
        for host in self.world.hosts.values():
            host.start()

    def complaints(self) -> list[str]:
        """Stop publishing; then: the nodes that lack what another has."""
        processes = [h.process for h in self.world.hosts.values() if isinstance(h.process, TreeProcess)]
        found: list[str] = []
        for process in processes:
            process.is_user_active = False
        latest: dict[str, tuple[int, int]] = {}
        for process in processes:
            for tree in process.machine.trees:
                at = (tree.incarnation, tree.expected)
                latest[tree.origin] = max(latest.get(tree.origin, at), at)
        for process in processes:
            for origin, (incarnation, end) in latest.items():
                at_position = process.machine.position_of(origin, incarnation)
                if at_position != end and end > 1:
                    found.append(f"{process.host.name} is at {at_position} of {end} of {origin}")
        return found
