"""Membership, ``PathSearch`` and ``RelaySelector`` together, on networks in which some nodes cannot dial others.

The three state machines are the real ones. Routes, tunnels and handshakes are a model of ``zmesh.node.control``: a
frame arrives if the route that its sender has chosen works at that moment.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import ClassVar, Final

from msgspec.structs import replace

from tests.subjects.membership import MembershipMesh, MembershipProcess, MembershipSubject
from zmesh.base.config import MembershipSettings
from zmesh.base.records import Contact, MemberEventKind, RelayAddress
from zmesh.registry.protocol.handshake import MAX_HINTS, DialBack, PathReport, RelayQuestion
from zmesh.registry.protocol.messages import (
    MembershipEffect,
    NotifyMember,
    ProbeOutcome,
    ProbePort,
    SendToAll,
    SendToNode,
)
from zmesh.registry.protocol.path_search import (
    CheckPath,
    OfferPath,
    PathEffect,
    PathSearch,
    Redial,
    SendReport,
    Symptom,
)
from zmesh.registry.protocol.relay_selection import (
    AnnounceRelays,
    AskPeer,
    CloseTunnel,
    OpenTunnel,
    PeerCannotDial,
    RelayEffect,
    RelaySelector,
)
from zmesh.registry.protocol.view import NodeKind
from zmesh.testing.scenario import Begin, Draw, Fault, Settings, names_of, rest_of
from zmesh.testing.world import Checker, Host, World

HANDSHAKE_S: Final = 0.05
UNANSWERED_S: Final = 2.0
TICK_S: Final = 0.5
DIRECT_RETRY_S: Final = 5.0
OFFSET: Final = 8
FAILURE: Final = "no response"
STABLE_S: Final = 30.0  # without a change of the network, after which the promises must hold


class FirewalledMesh(MembershipMesh):
    """A mesh with pairs of nodes of which the first cannot open a connection to the second."""

    def __init__(self, world: World, settings: MembershipSettings, search_class: type[PathSearch]) -> None:
        super().__init__(world, settings, is_observed=False)
        self.search_class = search_class
        self.blocked: Counter[tuple[str, str]] = Counter()
        self.declining: set[str] = set()  # the nodes that do not relay
        self.changed_at = 0.0

    @property
    def process_class(self) -> type[MembershipProcess]:
        return RelayingProcess

    def running(self, name: str) -> RelayingProcess | None:
        process = self.world.hosts[name].process
        return process if isinstance(process, RelayingProcess) else None

    def can_dial(self, source: str, target: str) -> bool:
        return source == target or (not self.blocked[source, target] and self.world.hosts[target].is_up)

    def works(self, source: str, target: str, relay: str) -> bool:
        """Whether a route leads to the target. ``relay`` is "" for the direct one."""
        if not relay:
            return self.can_dial(source, target)
        process = self.running(target)
        has_tunnel = process is not None and relay in process.tunnels and self.can_dial(target, relay)
        return has_tunnel and self.can_dial(source, relay)

    def has_relay_for(self, source: str, target: str) -> bool:
        """Whether both can dial a node that relays, which may be the source itself."""
        relays = [name for name in self.world.hosts if name != target and name not in self.declining]
        return any(self.can_dial(source, relay) and self.can_dial(target, relay) for relay in relays)

    def block(self, pairs: Iterable[tuple[str, str]]) -> Callable[[], None]:
        """Block these pairs. Returns the function that ends it."""
        added = Counter(pairs)
        self.blocked.update(added)
        self.changed_at = self.world.now

        def end() -> None:
            self.blocked.subtract(added)
            self.changed_at = self.world.now

        return end


class RelayingProcess(MembershipProcess):
    """A node that chooses routes and relays. It is the ``Connectivity`` of its ``PathSearch``."""

    mesh: FirewalledMesh

    def __init__(self, host: Host, mesh: FirewalledMesh, seeds: Sequence[str] = ()) -> None:
        super().__init__(host, mesh, seeds)
        self.search = mesh.search_class(self)
        self.selector = RelaySelector(self.node_id)
        self.routes: dict[str, str] = {}  # the relay, by node; the others are dialled directly
        self.tunnels: set[str] = set()
        self.complained_at: dict[str, float] = {}  # when it has last reported that it and a node have no path
        self._heard_at: dict[str, float] = {}
        self._unheard: dict[str, Contact] = {}  # seeds that have answered, and are no members yet
        self._retry_at = 0.0

    def start(self, now: float) -> None:
        super().start(now)
        self._tick()

    def receive(self, now: float, sender: str, message: object) -> None:
        self._heard_at[sender] = now
        super().receive(now, sender, message)

    def partners(self) -> Sequence[str]:
        """The nodes that it sends messages to: its neighbours, and the next host. It needs no path to the others."""
        names = list(self.host.world.hosts)
        return (*self.machine.view.neighbours(self.node_id), names[(self.host.number + 1) % len(names)])

    def reaches(self, node_id: str) -> bool:
        return self.mesh.works(self.node_id, node_id, self.routes.get(node_id, ""))

    # -- ``Connectivity`` ----------------------------------------------------------------------------------------------

    def member(self, node_id: str) -> Contact | None:
        alive = self.machine.view.members.get(node_id)
        return None if alive is None else alive.contact

    def is_responding(self, node_id: str, since: float) -> bool:
        return self._heard_at.get(node_id, -1.0) >= since and self.reaches(node_id)

    def is_connecting(self, node_id: str) -> bool:
        return False

    def intermediaries(self, node_id: str) -> Sequence[Contact]:
        silent = self.machine.suspects()
        others = [
            each.contact for name, each in self.machine.view.members.items() if name not in (node_id, self.node_id)
        ]
        connected = [name for name in self.partners() if name not in silent and self.reaches(name)]

        def rank(contact: Contact) -> tuple[bool, ...]:
            name = contact.node_id
            return name in silent, name not in connected, name in self.mesh.declining, bool(contact.via)

        direct = [each for each in others if each.node_id not in self.routes]
        return sorted(direct if any(each.node_id in connected for each in direct) else others, key=rank)

    # -- routes --------------------------------------------------------------------------------------------------------

    def perform(self, effect: MembershipEffect) -> None:
        if isinstance(effect, SendToAll):
            for contact in effect.to:
                self.perform(SendToNode(contact, effect.message))
        elif isinstance(effect, SendToNode) and not self.reaches(effect.to.node_id):
            self._suspect(effect.to.node_id)
        elif isinstance(effect, ProbePort) and not self._is_dialled_directly(effect.to.node_id):
            self.host.after(self.mesh.settings.probe_wait_s, self._probe_timed_out, effect.to.node_id)
            if effect.to.node_id in self.routes:
                self._dial(effect.to)
        else:
            super().perform(effect)
        if isinstance(effect, NotifyMember):
            self._member_changed(effect)

    def _probe_timed_out(self, node_id: str) -> None:
        self.perform_all(self.machine.port_probed(self.host.now, node_id, ProbeOutcome.SILENT))

    def _member_changed(self, change: NotifyMember) -> None:
        if change.has_ended:
            self.search.forget(change.alive.node_id)
        elif change.kind not in (MemberEventKind.SUSPECTED, MemberEventKind.DIED, MemberEventKind.LEFT):
            self._dial(change.alive.contact)

    def _is_dialled_directly(self, node_id: str) -> bool:
        return node_id not in self.routes and not self.mesh.blocked[self.node_id, node_id]

    def _dial(self, contact: Contact) -> None:
        """A handshake at the node's own address and through its relays. The old route stays if all fail."""
        node_id = contact.node_id
        for relay in ("", *(via.relay for via in contact.via)):
            if self.mesh.works(self.node_id, node_id, relay):
                self.routes.pop(node_id, None)
                if relay:
                    self.routes[node_id] = relay
                self.search.answered(self.host.now, node_id, is_relayed=bool(relay))
                return

    def _may_meet(self, other: MembershipProcess) -> bool:
        self._dial(other.machine.own.contact)
        if self.reaches(other.node_id):
            self._unheard[other.node_id] = other.machine.own.contact
        return self.reaches(other.node_id)

    def _suspect(self, node_id: str) -> None:
        if (contact := self.member(node_id)) is not None:
            self.search.suspect(self.host.now, contact, Symptom.SILENT)

    def _tick(self) -> None:
        now = self.host.now
        self.host.after(TICK_S, self._tick)
        silent = self.machine.silent_for(0.5 + self.machine.interval_s)
        for contact in silent:
            self._suspect(contact.node_id)
        for name in self.partners():
            if (contact := self.member(name)) is not None and not self.reaches(name):
                self.search.suspect(now, contact, Symptom.STALLED)
        self._unheard = {name: each for name, each in self._unheard.items() if self.member(name) is None}
        for contact in (*silent, *self._unheard.values()):
            if self.reaches(contact.node_id):
                self._do(self.selector.suspect_unreachable(now, contact))
        self._search_do(self.search.handle_timeout(now))
        for contact, _ in self.search.unreachable():
            self.complained_at[contact.node_id] = self.host.world.now
        if self._retry_at <= now:
            self._retry_at = now + DIRECT_RETRY_S
            self.routes = {
                name: relay for name, relay in self.routes.items() if not self.mesh.works(self.node_id, name, "")
            }
        if self.selector.is_active:
            for relay in sorted(self.tunnels):
                self._report_tunnel(relay)
            members = self.machine.view.members
            candidates = [each for each in self._relays("") if not each.via]
            self._do(self.selector.reconcile(now, members if len(members) > 1 else (), candidates))

    # -- ``PathSearch`` ------------------------------------------------------------------------------------------------

    def _relays(self, target: str, first: Sequence[Contact] = ()) -> tuple[Contact, ...]:
        contacts = {each.node_id: each for each in (*first, *self.intermediaries(target))}
        unusable = self.mesh.declining | self.routes.keys()
        usable = [each for name, each in contacts.items() if name not in unusable and not self.search.is_failing(name)]
        return tuple(usable[:MAX_HINTS])

    def _search_do(self, effects: list[PathEffect]) -> None:
        for effect in effects:
            match effect:
                case CheckPath(contact, timeout_s):
                    works = self.mesh.can_dial(self.node_id, contact.node_id)
                    self.host.after(HANDSHAKE_S if works else timeout_s, self._checked, contact, works)
                case Redial(contact):
                    self._dial(contact)
                case SendReport(intermediary, target, failure, is_lasting):
                    answer = DialBack(failure, self._relays(target, [intermediary]), self._offers_relay)
                    self._send_report(intermediary, PathReport(self.machine.own.contact, target, answer, is_lasting))
                case OfferPath(contact):
                    self._do(self.selector.presume_cannot_dial(self.host.now, contact, self._relays(contact.node_id)))

    def _checked(self, contact: Contact, works: bool) -> None:
        if works:
            self._dial(contact)
        self._search_do(self.search.checked(self.host.now, contact.node_id, "" if works else FAILURE))

    def _send_report(self, to: Contact, report: PathReport) -> None:
        receiver = self.mesh.running(to.node_id)
        if receiver is not None and self.reaches(to.node_id):
            receiver.host.after(HANDSHAKE_S, receiver.report_received, report)

    def report_received(self, report: PathReport) -> None:
        if report.target == self.node_id:
            self._do(self.selector.path_report_received(self.host.now, report.caller, report.answer))
            if report.is_lasting:
                self.complained_at[report.caller.node_id] = self.host.world.now
        elif (target := self.member(report.target)) is not None:
            self._send_report(target, report)

    # -- ``RelaySelector`` ---------------------------------------------------------------------------------------------

    @property
    def _offers_relay(self) -> bool:
        return self.node_id not in self.mesh.declining

    def _do(self, effects: list[RelayEffect]) -> None:
        for effect in effects:
            match effect:
                case AskPeer(contact, question):
                    self._dial(contact)
                    wait_s = HANDSHAKE_S if self.reaches(contact.node_id) else UNANSWERED_S
                    self.host.after(wait_s, self._ask, contact.node_id, question)
                case OpenTunnel(relay, _):
                    self.tunnels.add(relay)
                    self.host.after(HANDSHAKE_S, self._report_tunnel, relay)
                case CloseTunnel(relay):
                    self.tunnels.discard(relay)
                case AnnounceRelays(via):
                    self.host.after(0.0, self._announce, via)
                case PeerCannotDial(node_id):
                    self.complained_at[node_id] = self.host.world.now

    def _ask(self, node_id: str, question: RelayQuestion) -> None:
        peer = self.mesh.running(node_id)
        if peer is None or not self.reaches(node_id):
            self.selector.unanswered(node_id)
            return
        answer = peer.answer(self.machine.own.contact, question)
        is_direct = node_id not in self.routes
        self._do(self.selector.answered(self.host.now, peer.machine.own.contact, answer, is_direct=is_direct))

    def answer(self, contact: Contact, question: RelayQuestion) -> DialBack:
        self._dial(contact)
        if question is RelayQuestion.RELAY:
            return DialBack(offers_relay=self._offers_relay, offset=OFFSET if self._offers_relay else 0)
        if self.mesh.can_dial(self.node_id, contact.node_id):
            return DialBack("", (), self._offers_relay)
        return DialBack(FAILURE, self._relays(contact.node_id), self._offers_relay)

    def _report_tunnel(self, relay: str) -> None:
        is_up = self.mesh.can_dial(self.node_id, relay)
        callers = [node for node in self.mesh.nodes() if isinstance(node, RelayingProcess)]
        is_busy = is_up and any(node.routes.get(self.node_id) == relay for node in callers)
        self._do(self.selector.tunnel_changed(self.host.now, relay, is_up=is_up, is_busy=is_busy, failure=""))

    def _announce(self, via: tuple[RelayAddress, ...]) -> None:
        contact = replace(self.machine.own.contact, via=via)
        self.perform_all(self.machine.restate(self.host.now, contact=contact))
        if via:
            self.perform_all(self.machine.propose_through(self.host.now, via[-1].relay))


class PathsWork(Checker):
    """Once the network has been stable for a while, nodes that need a path have the best one, or say that it lacks.

    It applies while one node that relays can be dialled by all, or while one node can dial all and be dialled by all.
    Otherwise the membership itself may be partitioned.

    A node checks only the paths that it uses, and in a large mesh each view gives it other neighbours. So the time
    within which it must report a missing path runs only while it needs that path.
    """

    def __init__(self, world: World, mesh: FirewalledMesh) -> None:
        super().__init__(world)
        self._mesh = mesh
        self._changed_at = 0.0
        # The seconds since that change for which a source has needed a path to a target.
        self._needed_s: Counter[tuple[str, str]] = Counter()
        world.after(1.0, self._check)

    def _check(self) -> None:
        world = self.world
        world.after(1.0, self._check)
        changed_at = max(self._mesh.changed_at, *(host.changed_at for host in world.hosts.values()))
        if changed_at != self._changed_at:
            self._changed_at = changed_at
            self._needed_s.clear()
        for node in self._nodes():
            self._needed_s.update((node.node_id, name) for name in dict.fromkeys(node.partners()) if node.member(name))
        if world.now - changed_at >= STABLE_S and self._has_hub():
            for complaint in self.complaints():
                world.fail(None, complaint)

    def _has_hub(self) -> bool:
        mesh = self._mesh
        names = [node.node_id for node in mesh.nodes()]
        return any(
            all(mesh.can_dial(name, hub) and (hub not in mesh.declining or mesh.can_dial(hub, name)) for name in names)
            for hub in names
        )

    def _nodes(self) -> list[RelayingProcess]:
        return [node for node in self._mesh.nodes() if isinstance(node, RelayingProcess)]

    def complaints(self) -> list[str]:
        return [found for pair in itertools.permutations(self._nodes(), 2) if (found := self._complaint(*pair))]

    def _complaint(self, one: RelayingProcess, other: RelayingProcess) -> str:
        mesh = self._mesh
        source = one.node_id
        target = other.node_id
        if one.member(target) is not None and target not in one.partners():
            return ""
        if mesh.can_dial(source, target):
            return f"{source} still reaches {target} through a relay" if target in one.routes else ""
        if mesh.has_relay_for(source, target):
            return "" if one.reaches(target) else f"{source} has no path to {target}, although both reach a relay"
        if self._needed_s[source, target] < STABLE_S:
            return ""
        for node, peer in ((one, target), (other, source)):
            is_listed_as_up = node.member(peer) is not None
            if is_listed_as_up and node.complained_at.get(peer, 0.0) < self.world.now - STABLE_S:
                return f"{node.node_id} does not say that it and {peer} cannot talk"
        return ""


def _firewall(
    pairs: Callable[[World, tuple[str, ...]], Iterable[tuple[str, str]]], world: World, fault: Fault
) -> Callable[[], None] | None:
    for host in world.hosts.values():
        if isinstance(host.process, RelayingProcess):
            return host.process.mesh.block(pairs(world, fault.hosts))
    return None


def _one_way(_world: World, hosts: tuple[str, ...]) -> Iterable[tuple[str, str]]:
    return [(hosts[0], hosts[1])]


def _isolated(_world: World, hosts: tuple[str, ...]) -> Iterable[tuple[str, str]]:
    """As the clients of a guest Wi-Fi; with two hosts, a broken path."""
    return itertools.permutations(hosts, 2)


def _hidden(world: World, hosts: tuple[str, ...]) -> Iterable[tuple[str, str]]:
    """As the machines behind one NAT."""
    return itertools.product(rest_of(world, hosts), hosts)


def _two_families(world: World, hosts: tuple[str, ...]) -> Iterable[tuple[str, str]]:
    """The first host has IPv4 and IPv6, the others that are named have only one of them, and the rest the other."""
    pairs = list(itertools.product(hosts[1:], rest_of(world, hosts)))
    return [*pairs, *((target, source) for source, target in pairs)]


LONG_S: Final = (10.0, 100.0)


class ReachabilitySubject(MembershipSubject):
    """Six servers, of which some may decline to relay."""

    search_class: ClassVar[type[PathSearch]] = PathSearch
    kinds: ClassVar[Mapping[str, Begin]] = {
        "one_way": partial(_firewall, _one_way),
        "isolated": partial(_firewall, _isolated),
        "hidden": partial(_firewall, _hidden),
        "two_families": partial(_firewall, _two_families),
    }
    settings: ClassVar[Settings] = Settings(
        "reachability",
        draws=(
            Draw("one_way", 2, LONG_S),
            Draw("isolated", 2, LONG_S),
            Draw("isolated", 0, LONG_S),
            Draw("hidden", 0, LONG_S),
            Draw("two_families", 0, LONG_S),
            Draw("kill", 1, (0.1, 60.0)),
        ),
        nodes=6,
        fault_s=150.0,
        settle_s=60.0,
        faults_per_minute=1.5,
        max_loss=0.0,
    )
    mesh: FirewalledMesh

    def build(self) -> None:
        names = names_of(self.scenario.nodes)
        chance = self.world.random("relays")
        self.mesh = FirewalledMesh(self.world, self.timings, self.search_class)
        self.mesh.declining = set(chance.sample(names, chance.choice((0, 0, 2, len(names)))))
        self.mesh.place({name: (name, NodeKind.SERVER) for name in names})
        for name in names:
            self.mesh.start(name, [each for each in names if each != name])
        self.checker = PathsWork(self.world, self.mesh)

    def complaints(self) -> list[str]:
        """Without faults, all are members, all routes are direct, and no node keeps a relay."""
        nodes = [node for node in self.mesh.nodes() if isinstance(node, RelayingProcess)]
        relayed = [f"{node.node_id} keeps a relay" for node in nodes if node.tunnels]
        return [*self.mesh.complaints(), *self.checker.complaints(), *relayed]


class WideReachabilitySubject(ReachabilitySubject):
    """A mesh whose nodes need paths only to their neighbours."""

    timings: ClassVar[MembershipSettings] = MembershipSettings(near_size=4, steady_s=4.0)
    settings: ClassVar[Settings] = replace(ReachabilitySubject.settings, subject="reachability-wide", nodes=14)
