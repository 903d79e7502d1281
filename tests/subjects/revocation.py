"""Revoked nodes in the simulator: everybody hears of it, and whoever has heard of it has nothing to do with them.

The authority is on the first node. A revoked node continues as if nothing had happened: whoever has stolen it has
changed its program so that it heeds no rulings.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, ClassVar

from msgspec.structs import replace

from tests.subjects.membership import (
    FalseRemovals,
    MembershipMesh,
    MembershipProcess,
    MembershipSubject,
    WideMembershipSubject,
)
from zmesh.registry.protocol.handshake import AdmissionDelay
from zmesh.registry.protocol.messages import (
    MembershipEffect,
    NotifyMember,
    RulingsChanged,
    RulingUpdate,
    SendToAll,
    SendToNode,
)
from zmesh.security.protocol.rulings import KeyNames, Ruling, RulingBook, SignedRuling, Standing
from zmesh.testing.scenario import Begin, Draw, Fault, Settings
from zmesh.testing.world import Host, World


def read(data: bytes) -> SignedRuling:
    """A ruling in a simulation is its number, its standing and the node's name."""
    number, standing, name = data.decode().split(" ")
    ruling = Ruling("", name.encode(), int(number), Standing(int(standing)), name, "", 0, 0)
    return SignedRuling(ruling, None, data)


class SimulatedRulings:
    """See ``RulingStore``. What it has heard of is on the host's disk at once."""

    def __init__(self, stored: dict[bytes, None]) -> None:
        self._stored = stored
        self._book = RulingBook()
        for data in stored:
            self._book.add(read(data))

    @property
    def digest(self) -> int:
        return self._book.digest

    def data(self) -> tuple[bytes, ...]:
        return tuple(signed.data for signed in self._book)

    def merge(self, rulings: Iterable[bytes]) -> tuple[bytes, ...]:
        news = tuple(data for data in rulings if self._book.add(read(data)))
        self._stored.update(dict.fromkeys(news))
        return news

    def revocation_of(self, certificate: bytes) -> str:
        ruling = self._book.ruling_on(KeyNames(certificate, certificate))
        return "revoked" if ruling is not None and ruling.standing is Standing.REVOKED else ""


class Stolen(SimulatedRulings):
    """Those of a node that was stolen: it says that it knows as much as everybody, and heeds nothing."""

    def merge(self, rulings: Iterable[bytes]) -> tuple[bytes, ...]:
        return ()

    def revocation_of(self, certificate: bytes) -> str:
        return ""


class JudgedProcess(MembershipProcess):
    """A node that fails the simulation if it has anything to do with one that it knows to be revoked."""

    mesh: RevocationMesh
    rulings: SimulatedRulings

    def __init__(self, host: Host, mesh: RevocationMesh, seeds: tuple[str, ...] = ()) -> None:
        super().__init__(host, mesh, seeds)
        self._admission_delay = AdmissionDelay(host.now, is_informed=False)
        self._never_admitted = [name for name in host.world.hosts if self._knows_revoked(name)]

    def receive(self, now: float, sender: str, message: Any) -> None:
        if sender in self._never_admitted:
            return  # its connection is refused: it has not been admitted since this process began
        is_revoked = self._knows_revoked(sender)
        effects = self.machine.receive(now, sender, message)
        if effects and is_revoked:
            self.host.world.fail(self.host, f"acts on what {sender} says, and knows that it is revoked")
        for effect in effects:
            self.perform(effect)

    def perform(self, effect: MembershipEffect) -> None:
        if isinstance(effect, SendToNode) and not isinstance(effect.message, RulingUpdate):  # which give it the reason
            self._judge("writes to", effect.to.node_id)
        elif isinstance(effect, SendToAll):
            for to in effect.to:
                self._judge("writes to", to.node_id)
        elif isinstance(effect, NotifyMember) and effect.kind.value in ("joined", "restarted", "recovered"):
            self._judge("takes for a member", effect.alive.node_id)
        elif isinstance(effect, RulingsChanged):
            self._never_admitted = [name for name in self._never_admitted if self._knows_revoked(name)]
            for name in self.mesh.revoked:
                if self._knows_revoked(name):
                    self.machine.expel(name, name.encode())
        super().perform(effect)

    def _judge(self, what: str, name: str) -> None:
        if self._knows_revoked(name):
            self.host.world.fail(self.host, f"{what} {name}, and knows that it is revoked")

    def _knows_revoked(self, name: str) -> bool:
        return bool(self.rulings.revocation_of(name.encode()))

    def _may_meet(self, other: MembershipProcess) -> bool:
        """Both exchange their rulings, and admit each other if none speaks against it."""
        assert isinstance(other, JudgedProcess)
        self.hear(self.host.now, other.node_id, other.rulings.data())
        known = self.rulings.data()
        name = self.node_id
        other.host.call(lambda now: other.hear(now, name, known))
        return not any(
            one.rulings.revocation_of(two.node_id.encode()) or one._admission_delay.must_wait(one.host.now, two.node_id)
            for one, two in ((self, other), (other, self))
        )

    def hear(self, now: float, source: str, rulings: tuple[bytes, ...]) -> None:
        """Another node, or a command on this one, sends all rulings that it knows."""
        news = self.rulings.merge(rulings)
        if news:
            self.perform_all(self.machine.ruled(now, news))
        self._admission_delay.add_rulings_from(now, source)


class RevocationMesh(MembershipMesh):
    """Each node's certificate is its name, and it keeps the rulings that it has heard of."""

    def __init__(self, *arguments: Any, **settings: Any) -> None:
        super().__init__(*arguments, **settings)
        self.revoked: dict[str, None] = {}
        self._stored: dict[str, dict[bytes, None]] = {}
        self._numbers: dict[str, int] = {}  # of the last ruling on each node
        self.certificate_of = str.encode
        self.rulings_of = self._open

    @property
    def process_class(self) -> type[MembershipProcess]:
        return JudgedProcess

    def _open(self, host: Host) -> SimulatedRulings:
        stored = self._stored.setdefault(host.name, {})
        return (Stolen if host.name in self.revoked else SimulatedRulings)(stored)

    def rule(self, authority: str, name: str, standing: Standing = Standing.REVOKED) -> None:
        """Have the node with the authority rule on another. If it is down, it notifies the others when it starts."""
        host = self.world.hosts[authority]
        process = host.process
        self._numbers[name] = self._numbers.get(name, 0) + 1
        ruling = f"{self._numbers[name]} {int(standing)} {name}".encode()
        self._stored.setdefault(authority, {})[ruling] = None  # before anybody is notified
        if standing is Standing.REVOKED:
            self.revoked[name] = None
            thief = self.world.hosts[name].process
            if isinstance(thief, JudgedProcess):
                thief.rulings.__class__ = Stolen
        else:
            del self.revoked[name]
            self.world.hosts[name].kill()
            self.world.hosts[name].start_again()  # its owner has put its program right
        if isinstance(process, JudgedProcess):
            host.call(lambda now: process.hear(now, authority, (ruling,)))

    def good(self) -> list[JudgedProcess]:
        """The running nodes that are not revoked."""
        return [node for node in self.nodes() if isinstance(node, JudgedProcess) and node.node_id not in self.revoked]

    def complaints(self) -> list[str]:
        """The nodes that have not heard of all rulings, or whose view is not exactly the nodes that are not revoked."""
        good = self.good()
        expected = {node.node_id: node.incarnation for node in good}
        wrong = [f"{node.node_id}: {node.tell_apart(expected)}" for node in good if not node.sees(expected)]
        return wrong + [
            f"{node.node_id} lacks rulings" for node in good if node.rulings.digest != good[0].rulings.digest
        ]


class RemovalsOfGoodNodes(FalseRemovals):
    """Only those count: a revoked node is removed although it is well."""

    def __init__(self, world: World, mesh: RevocationMesh) -> None:
        super().__init__(world)
        self._mesh = mesh

    def observed(self, host: Host, observation: Any) -> None:
        is_about_thief = isinstance(observation, NotifyMember) and observation.alive.node_id in self._mesh.revoked
        if host.name not in self._mesh.revoked and not is_about_thief:
            super().observed(host, observation)


def _revoke(world: World, fault: Fault) -> None:
    """One node at most at a time, and never the one with the authority."""
    first = next(iter(world.hosts.values()))
    mesh = next(host.process.mesh for host in world.hosts.values() if isinstance(host.process, JudgedProcess))
    name = fault.hosts[0]
    for revoked in list(mesh.revoked):
        mesh.rule(first.name, revoked, Standing.MEMBER)
    if name != first.name:
        mesh.rule(first.name, name)


class RevocationSubject(MembershipSubject):
    """A mesh from which nodes are taken, and into which they may return, while everything else goes wrong."""

    mesh: RevocationMesh
    kinds: ClassVar[Mapping[str, Begin]] = {**MembershipSubject.kinds, "revoke": _revoke}
    settings: ClassVar[Settings] = replace(
        MembershipSubject.settings,
        subject="revocation",
        draws=(*MembershipSubject.settings.draws, Draw("revoke"), Draw("revoke"), Draw("revoke")),
        settle_s=60.0,
    )
    checker: ClassVar[type[RemovalsOfGoodNodes]] = RemovalsOfGoodNodes

    def build(self) -> None:
        """Start all nodes at once, as a script does."""
        self.mesh = RevocationMesh(self.world, self.timings, machine_class=self.machine_class)
        names = [f"n{number}" for number in range(self.scenario.nodes)]
        for name in names:
            self.mesh.start(name, names[:2] if name != names[0] else names[1:3])
        self.world.watch(self.checker(self.world, self.mesh))


class WideRevocationSubject(RevocationSubject):
    """The same where each node watches some of the others only."""

    timings = WideMembershipSubject.timings
    settings: ClassVar[Settings] = replace(
        RevocationSubject.settings, subject="revocation-wide", nodes=16, settle_s=90.0
    )
