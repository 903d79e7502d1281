"""The membership machine under test in the simulator: which faults it must endure, and what must never happen."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar, Final

from msgspec.structs import replace

from zmesh.base.config import MembershipSettings
from zmesh.base.records import Accusation, Alive, Contact, Left, MemberEventKind, Removal
from zmesh.registry.protocol.codec import decode_record, encode_record
from zmesh.registry.protocol.membership import Membership
from zmesh.registry.protocol.messages import (
    BumpIncarnation,
    Heartbeat,
    HeartbeatAnswer,
    Hello,
    JoinRefusal,
    MembershipEffect,
    NotifyMember,
    NotifyRecord,
    ProbeOutcome,
    ProbePort,
    Proposal,
    RecordRequest,
    Records,
    Refutation,
    ReportIncident,
    RulingUpdate,
    SendToAll,
    SendToNode,
    SuspectQuery,
    SuspicionNotice,
    ViewNotice,
    ViewRequest,
    ViewUpdate,
)
from zmesh.registry.protocol.ruling_gossip import RulingStore
from zmesh.registry.protocol.view import NodeKind, ViewStore
from zmesh.testing.environment.control_plane import SimulatedSignatures, SimulatedSigner, make_record
from zmesh.testing.scenario import Begin, Draw, Fault, Settings, Subject, names_of
from zmesh.testing.world import Checker, Host, MachineProcess, World

# -- the sizes of messages, for links of limited speed -----------------------------------------------------------------

# Sizes are calculated, not encoded. Numbers count with their usual size, so a frame may be a few bytes longer or
# shorter.

FRAME: Final = 3  # the version, the array, the kind
WIDE: Final = 9  # a digest, or a time in milliseconds
NARROW: Final = 1  # a life, a reason, a count
BYTES: Final = 2  # before a string of bytes, or a longer string
ARRAY: Final = 1
STATEMENT: Final = 2  # an array and its kind
PORT: Final = 3
SIGNATURE: Final = BYTES + 64


def frame_bytes(message: Any) -> int:
    """The bytes of the frame that carries a message."""
    return _SIZES[type(message)](message)


def _text(text: str) -> int:
    return len(text) + (1 if len(text) < 32 else BYTES)


def _bytes(data: bytes) -> int:
    return len(data) + (BYTES if len(data) < 256 else BYTES + 1)


def _alive(alive: Alive) -> int:
    contact = alive.contact
    hosts = ARRAY + sum(_text(host) for host in contact.hosts)
    relays = ARRAY + sum(ARRAY + _text(via.relay) + 2 * NARROW for via in contact.via)
    addresses = ARRAY + sum(ARRAY + _text(host) + PORT for host, _ in contact.more_addresses)
    who = ARRAY + _text(contact.node_id) + WIDE + hosts + PORT + _text(contact.machine) + relays + addresses
    return STATEMENT + who + 2 * NARROW + _bytes(alive.record_hash) + _bytes(alive.certificate) + SIGNATURE


def _accusation(said: Accusation) -> int:
    return STATEMENT + _text(said.accuser) + _text(said.node_id) + WIDE + 2 * NARROW + SIGNATURE


def _statement(statement: Alive | Left | Removal | Accusation) -> int:
    if isinstance(statement, Alive):
        return _alive(statement)
    if isinstance(statement, Accusation):
        return _accusation(statement)
    about = STATEMENT + _text(statement.node_id) + WIDE
    if isinstance(statement, Left):
        return about + SIGNATURE
    return about + NARROW + ARRAY + sum(_accusation(said) for said in statement.accusations)


def _claim(claim: SuspectQuery | Refutation) -> int:
    return FRAME + _text(claim.node_id) + WIDE + 2 * NARROW


def _body(body: ViewUpdate) -> int:
    statements = sum(map(_statement, body.alive)) + sum(map(_statement, body.gone))
    views = WIDE + WIDE if body.digest else NARROW + NARROW  # without a view: ends alone
    return FRAME + views + 2 * ARRAY + statements


def _pairs(pairs: tuple[tuple[str, bytes], ...]) -> int:
    return FRAME + ARRAY + sum(ARRAY + _text(name) + _bytes(data) for name, data in pairs)


_SIZES: Final[dict[type, Callable[[Any], int]]] = {
    Heartbeat: lambda _: FRAME + 2 * WIDE + PORT + NARROW,
    HeartbeatAnswer: lambda _: FRAME + 2 * WIDE,
    Hello: lambda hello: FRAME + _alive(hello.alive) + WIDE + NARROW,
    Proposal: lambda proposal: FRAME + NARROW + ARRAY + sum(map(_statement, proposal.statements)),
    SuspectQuery: _claim,
    SuspicionNotice: lambda notice: FRAME + _text(notice.node_id),
    Refutation: _claim,
    ViewNotice: lambda _: FRAME + WIDE + NARROW,
    ViewRequest: lambda pull: FRAME + WIDE + (NARROW if pull.alive is None else _alive(pull.alive)),
    ViewUpdate: _body,
    JoinRefusal: lambda refusal: FRAME + _text(refusal.code) + WIDE,
    RulingUpdate: lambda news: FRAME + WIDE + ARRAY + sum(map(_bytes, news.rulings)),
    RecordRequest: lambda fetch: _pairs(fetch.requested),
    Records: lambda records: _pairs(records.records),
}


# -- the mesh ----------------------------------------------------------------------------------------------------------

MESH_PORT = 7650
SEED_INTERVAL_S = 1.0
ROUND_TRIP_S = 0.003
STORED_S = 0.005  # how long a number takes to be on the disk


class MembershipMesh:
    """What the nodes of one simulation share."""

    @property
    def process_class(self) -> type[MembershipProcess]:
        """What a node runs."""
        return MembershipProcess

    def __init__(
        self,
        world: World,
        settings: MembershipSettings,
        *,
        machine_class: type[Membership] = Membership,
        is_observed: bool = True,
    ) -> None:
        self.world = world
        self.settings = settings
        self.machine_class = machine_class
        self.is_observed = is_observed
        self.seals = SimulatedSignatures()
        self.seeds: dict[str, tuple[str, ...]] = {}
        self.store = ViewStore(settings.near_size, remembered=256)
        self.dark: set[str] = set()  # hosts without power, whose kernel answers nobody
        self.certificate = b""  # everybody's: the signer of a simulation needs none
        self.certificate_of: Callable[[str], bytes] = lambda node_id: self.certificate
        self.rulings_of: Callable[[Host], RulingStore | None] = lambda host: None
        self.record_of: Callable[[str], bytes] = lambda node_id: encode_record(make_record(node_id, 0, "host"))
        self.machine_of: Callable[[str], str] = lambda node_id: ""  # each node has a machine of its own
        self.verify_s = 0.0  # what checking one statement of life costs a process; 0.0: nothing
        self.size_of: Callable[[Any], int] = frame_bytes
        self.told: list[tuple[float, str, NotifyMember]] = []  # true time, the node that reported, what
        self.reports: list[tuple[str, ReportIncident]] = []

    def place(self, layout: Mapping[str, tuple[str, NodeKind]]) -> None:
        """Give each node its machine and its kind. Otherwise each is a server on a machine of its own."""

        def record_of(node_id: str) -> bytes:
            is_client = layout[node_id][1] is NodeKind.CLIENT
            return encode_record(replace(make_record(node_id, 0, "host"), client=is_client))

        self.record_of = record_of
        self.machine_of = lambda node_id: layout[node_id][0]

    def add(self, name: str, seeds: Sequence[str] = (), *, identity: str | None = None) -> Host:
        """A node, not started. ``seeds`` are addresses."""
        self.seeds[name] = tuple(seeds)
        return self.world.add(name, lambda host: self.process_class(host, self, self.seeds[name]), identity=identity)

    def add_seeds(self, name: str, seeds: Sequence[str]) -> None:
        """Give a node other seeds, from its next start on."""
        self.seeds[name] = tuple(seeds)

    def start(self, name: str, seeds: Sequence[str] = (), *, identity: str | None = None) -> Host:
        host = self.add(name, seeds, identity=identity)
        host.start()
        return host

    def start_joined(self, names: Sequence[str]) -> None:
        """Start many nodes that know each other already."""
        hosts = [self.add(name) for name in names]
        processes = [host.start() for host in hosts]
        nodes = [process for process in processes if isinstance(process, MembershipProcess)]
        view = self.store.changed(None, [node.machine.own for node in nodes], [])
        for node in nodes:
            node.machine.start_in(view)
            node.host.arm()

    def nodes(self) -> list[MembershipProcess]:
        """The running nodes, in the order in which their hosts were added."""
        return [h.process for h in self.world.hosts.values() if isinstance(h.process, MembershipProcess)]

    def node(self, name: str) -> MembershipProcess:
        process = self.world.hosts[name].process
        if not isinstance(process, MembershipProcess):
            raise LookupError(f"{name} is down")
        return process

    def signer(self, node_id: str) -> SimulatedSigner:
        """The key of a node."""
        return SimulatedSigner(self.seals, node_id)

    def knock(self, host: Host, address: str) -> tuple[float, ProbeOutcome]:
        """What a bare connection from that host to an address comes to, and after how long."""
        network = self.world.network
        target = network.at_address.get(address)
        is_cut = target is None or network.is_cut(host.name, target.name) or network.is_cut(target.name, host.name)
        if is_cut or target is None or target.name in self.dark:
            return self.settings.probe_wait_s, ProbeOutcome.SILENT
        return ROUND_TRIP_S, ProbeOutcome.OPEN if target.is_up else ProbeOutcome.REFUSED

    def complaints(self) -> list[str]:
        """The nodes whose view is not exactly the running nodes."""
        nodes = self.nodes()
        expected = {node.node_id: node.incarnation for node in nodes}
        return [f"{node.node_id}: {node.tell_apart(expected)}" for node in nodes if not node.sees(expected)]


class MembershipProcess(MachineProcess):
    """One incarnation of a node."""

    machine: Membership

    def __init__(self, host: Host, mesh: MembershipMesh, seeds: Sequence[str] = ()) -> None:
        self.mesh = mesh
        self.node_id = host.identity
        self.incarnation = host.new_incarnation()
        contact = Contact(self.node_id, self.incarnation, (host.address,), MESH_PORT, mesh.machine_of(self.node_id))
        own = Alive(contact, 0, 1, b"", mesh.certificate_of(self.node_id))
        signer = mesh.signer(self.node_id)
        record = mesh.record_of(self.node_id)
        self.rulings = mesh.rulings_of(host)
        chance = host.random("membership")
        super().__init__(host, mesh.machine_class(own, mesh.settings, signer, chance, mesh.store, record, self.rulings))
        self.records: dict[str, bytes] = {}  # as reported, by node
        self._seeds = tuple(seeds)
        self._placed: tuple[tuple[Contact, ...], int, list[str]] = ((), 0, [])
        self._address_of = mesh.world.network.at_address

    def start(self, now: float) -> None:
        super().start(now)
        self._meet_seeds()

    def receive(self, now: float, sender: str, message: Any) -> None:
        """Take in a message. Checking its signatures may take time."""
        if self.mesh.verify_s and isinstance(message, ViewUpdate):
            self.host.spend(self.mesh.verify_s * len(message.alive))
        for effect in self.machine.receive(now, sender, message):
            self.perform(effect)

    def perform(self, effect: MembershipEffect) -> None:
        if type(effect) is SendToAll:
            self.host.send_all(self._places(effect.to), effect.message, self.mesh.size_of(effect.message))
        elif type(effect) is SendToNode:
            if self._is_there(effect.to):
                self.host.send(effect.to.hosts[0], effect.message, self.mesh.size_of(effect.message))
        elif isinstance(effect, ProbePort):
            wait_s, outcome = self.mesh.knock(self.host, effect.to.hosts[0])
            self.host.after(wait_s, self._port_probed, effect.to.node_id, outcome)
        elif isinstance(effect, NotifyMember):
            self.mesh.told.append((self.host.world.now, self.node_id, effect))
            if self.mesh.is_observed:
                self.host.observe(effect)
        elif isinstance(effect, NotifyRecord):
            self.records[effect.alive.node_id] = effect.record
        elif isinstance(effect, ReportIncident):
            self.mesh.reports.append((self.node_id, effect))
        elif isinstance(effect, BumpIncarnation):
            self.host.after(STORED_S, self._renumber, effect.above)

    def _renumber(self, above: int) -> None:
        """Take a greater incarnation number."""
        self.host.incarnation = max(self.host.incarnation, above)
        self.incarnation = self.host.new_incarnation()
        contact = replace(self.machine.own.contact, incarnation=self.incarnation)
        self.perform_all(self.machine.restate(self.host.now, contact=contact))

    def _is_there(self, contact: Contact) -> bool:
        """Whether that very node is at its address. The key of another node would not fit."""
        host = self._address_of.get(contact.hosts[0])
        return host is not None and host.identity == contact.node_id

    def _places(self, contacts: tuple[Contact, ...]) -> list[str]:
        """The addresses of the nodes that are up, cached until the contacts change or a host moves."""
        if contacts is not self._placed[0] or self.mesh.world.network.moves != self._placed[1]:
            addresses = [contact.hosts[0] for contact in contacts if self._is_there(contact)]
            self._placed = (contacts, self.mesh.world.network.moves, addresses)
        return self._placed[2]

    def disconnected(self, now: float, peer: str) -> None:
        self.perform_all(self.machine.disconnected(now, peer))

    def leave(self, now: float) -> None:
        self.perform_all(self.machine.leave(now))

    def update(self, now: float, record: bytes | None = None) -> None:
        """Change this node's record. By default, only the record's version changes."""
        if record is None:
            first = decode_record(self.mesh.record_of(self.node_id))
            record = encode_record(replace(first, version=self.machine.own.version + 1))
        self.perform_all(self.machine.restate(now, record=record))

    def move(self, now: float, address: str) -> None:
        """Announce this node's new address."""
        contact = replace(self.machine.own.contact, hosts=(address,))
        self.perform_all(self.machine.restate(now, contact=contact))

    def sees(self, expected: Mapping[str, int]) -> bool:
        """Whether its view has exactly these incarnations."""
        members = self.machine.view.members
        if len(members) != len(expected):
            return False
        return all(name in members and members[name].incarnation == number for name, number in expected.items())

    def tell_apart(self, expected: Mapping[str, int]) -> str:
        """How the view differs, as text."""
        members = self.machine.view.members
        missing = [name for name in expected if name not in members]
        extra = [name for name in members if name not in expected]
        other = [name for name in expected if name in members and members[name].incarnation != expected[name]]
        return f"misses {missing[:5]}, has {extra[:5]}, other incarnations of {other[:5]}"

    def _may_meet(self, other: MembershipProcess) -> bool:
        """Whether a handshake may begin."""
        return True

    def _meet(self, other: Membership) -> None:
        own = self.machine.own.contact
        now = self.host.now
        refusal = other.refuses(own)
        if not refusal:
            self.perform_all(self.machine.meet(now, other.own.contact))
        elif refusal == "superseded" and other.ended_in(own):
            self.perform_all(self.machine.refused(now, other.ended_in(own)))

    def _meet_seeds(self) -> None:
        """Introduce this node to whoever is at the seeds' addresses, again and again."""
        for address in self._seeds:
            target = self._address_of.get(address)
            if target is None or target is self.host or target.identity in self.machine.view.members:
                continue
            if isinstance(target.process, MembershipProcess) and self._may_meet(target.process):
                self._meet(target.process.machine)
        if self._seeds:
            self.host.after(SEED_INTERVAL_S, self._meet_seeds)

    def _port_probed(self, node_id: str, outcome: ProbeOutcome) -> None:
        self.perform_all(self.machine.port_probed(self.host.now, node_id, outcome))


GRACE_S = 12.0  # after a fault, and the time that a removal takes at most


class FalseRemovals(Checker):
    """No node is removed unless it, or the path to the node that removes it, had a fault lately.

    A removal is checked when it is first reported anywhere: it may come late to nodes that were cut off themselves.
    """

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._judged: dict[tuple[str, int, int], None] = {}

    def observed(self, host: Host, observation: Any) -> None:
        if not isinstance(observation, NotifyMember) or observation.kind is not MemberEventKind.DIED:
            return
        alive = observation.alive
        dead = self.world.hosts.get(alive.node_id)
        ended = (alive.node_id, alive.incarnation, alive.life)
        if ended in self._judged:
            return
        self._judged[ended] = None
        if dead is None or not isinstance(dead.process, MembershipProcess):
            return
        is_it = dead.process.incarnation == alive.incarnation
        failure = self.world.network.pair_troubled_at(host.name, dead.name)
        troubled_at = max(dead.troubled_at, failure)
        if is_it and troubled_at < self.world.now - GRACE_S:
            self.world.fail(host, f"removed {dead.name}, which is healthy")


def _leave(world: World, fault: Fault) -> Callable[[], None]:
    host = world.hosts[fault.hosts[0]]
    if isinstance(host.process, MembershipProcess) and not host.is_paused:
        host.call(host.process.leave)
        host.kill()
    return host.start_again


def _update(world: World, fault: Fault) -> None:
    host = world.hosts[fault.hosts[0]]
    if isinstance(host.process, MembershipProcess):
        host.call(host.process.update)


def _power_off(world: World, fault: Fault) -> Callable[[], None]:
    host = world.hosts[fault.hosts[0]]
    mesh = host.process.mesh if isinstance(host.process, MembershipProcess) else None
    host.power_off()
    if mesh is not None:
        mesh.dark.add(host.name)

    def restart() -> None:
        if mesh is not None:
            mesh.dark.discard(host.name)
        host.start_again()

    return restart


class MembershipSubject(Subject):
    """A mesh of nodes that know the first of them as seed."""

    timings: ClassVar[MembershipSettings] = MembershipSettings(steady_s=8.0)
    kinds: ClassVar[Mapping[str, Begin]] = {"leave": _leave, "update": _update, "power_off": _power_off}
    machine_class: ClassVar[type[Membership]] = Membership
    settings: ClassVar[Settings] = Settings(
        "membership",
        draws=(
            Draw("kill", 1, (0.1, 20.0)),
            Draw("power_off", 1, (0.1, 20.0)),
            Draw("leave", 1, (0.5, 10.0)),
            Draw("update", 1),
            Draw("pause", 1, (0.05, 10.0)),
            Draw("slow", 1, (1.0, 10.0), (0.001, 0.02)),
            Draw("cut_out", 0, (0.5, 15.0)),
            Draw("cut_in", 0, (0.5, 15.0)),
            Draw("partition", 0, (0.5, 20.0)),
            Draw("bridge", 0, (0.5, 20.0)),
            Draw("flap", 1, (1.0, 20.0), (0.2, 5.0)),
            Draw("clog", 1, (0.1, 5.0)),
            Draw("delay", -1, (1.0, 10.0), (0.01, 0.1)),
            Draw("throttle", -1, (1.0, 10.0), (2_000.0, 20_000.0)),
            Draw("disconnect", 2),
            Draw("step_wall", 1, (0.0, 0.0), (-5.0, 5.0)),
        ),
    )

    def build(self) -> None:
        """Start all nodes at once, as a script does."""
        self.mesh = MembershipMesh(self.world, self.timings, machine_class=self.machine_class)
        names = names_of(self.scenario.nodes)
        self.place(names)
        for name in names:
            self.mesh.start(name, names[:1] if name != names[0] else names[1:2])
        self.world.watch(FalseRemovals(self.world))

    def place(self, names: Sequence[str]) -> None:
        """Decide the nodes' machines and kinds."""

    def complaints(self) -> list[str]:
        """The nodes whose view is not exactly the running nodes."""
        return self.mesh.complaints()


def _scale_down(world: World, fault: Fault) -> Callable[[], None]:
    """Several nodes leave at once, and later join again."""
    leaving = fault.hosts[: len(world.hosts) // 3]
    restarts = [_leave(world, replace(fault, hosts=(name,))) for name in leaving]

    def scale_up() -> None:
        for restart in restarts:
            restart()

    return scale_up


class MachinesMembershipSubject(MembershipSubject):
    """Servers and clients on up to eight machines. With some seeds, the view is wide at times."""

    settings: ClassVar[Settings] = replace(
        MembershipSubject.settings, subject="membership-machines", nodes=12, settle_s=60.0
    )

    def place(self, names: Sequence[str]) -> None:
        chance = random.Random(self.scenario.seed)
        machines = chance.randint(1, 8)
        kinds = chance.choices((NodeKind.SERVER, NodeKind.CLIENT), (6, chance.choice((0, 3, 12))), k=len(names))
        near_size = chance.choice((32, 32, 32, len(names) - 1))
        self.mesh = MembershipMesh(self.world, replace(self.timings, near_size=near_size))
        self.mesh.place(
            {name: (f"m{chance.randrange(machines)}", kind) for name, kind in zip(names, kinds, strict=True)}
        )


class ResizingMembershipSubject(MachinesMembershipSubject):
    """Servers whose mesh keeps shrinking to a small one, and growing again."""

    settings: ClassVar[Settings] = replace(
        MembershipSubject.settings,
        subject="membership-resizing",
        nodes=16,
        settle_s=60.0,
        draws=(*MembershipSubject.settings.draws, *[Draw("scale_down", 0, (5.0, 20.0))] * 4),
    )
    kinds: ClassVar[Mapping[str, Begin]] = {**MachinesMembershipSubject.kinds, "scale_down": _scale_down}

    def place(self, names: Sequence[str]) -> None:
        chance = random.Random(self.scenario.seed)
        machines = chance.choice((3, 8, 1000))
        near_size = chance.choice((4, len(names) - 2, len(names) - 4))
        self.mesh = MembershipMesh(self.world, replace(self.timings, near_size=near_size, steady_s=4.0))
        self.mesh.place({name: (f"m{chance.randrange(machines)}", NodeKind.SERVER) for name in names})


class WideMembershipSubject(MembershipSubject):
    """A mesh whose nodes watch some of the others only, as large ones do."""

    timings: ClassVar[MembershipSettings] = MembershipSettings(near_size=4, steady_s=4.0)
    settings: ClassVar[Settings] = replace(
        MembershipSubject.settings, subject="membership-wide", nodes=16, settle_s=60.0
    )
