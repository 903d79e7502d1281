"""Revoked members, in the simulator: with partitions, restarts and clocks that are set."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from tests.subjects import revocation
from tests.subjects.revocation import RevocationMesh, RevocationSubject, WideRevocationSubject
from zmesh.base.config import MembershipSettings
from zmesh.registry.protocol.handshake import AdmissionDelay
from zmesh.registry.protocol.membership import Membership
from zmesh.registry.protocol.messages import MembershipEffect, MembershipMessage, ViewRequest
from zmesh.registry.protocol.ruling_gossip import RulingExchange
from zmesh.testing.conditions import LAN, between
from zmesh.testing.scenario import draw_scenario, run_trial
from zmesh.testing.world import World


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(12))
def test_every_member_learns_of_a_revocation_and_excludes_the_node(seed: int) -> None:
    assert run_trial(draw_scenario(RevocationSubject.settings, seed), RevocationSubject).failure == ""


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(4))
def test_revocations_spread_in_wide_meshes_too(seed: int) -> None:
    assert run_trial(draw_scenario(WideRevocationSubject.settings, seed), WideRevocationSubject).failure == ""


# -- each rule switched off, so that its scenario fails ----------------------------------------------------------------


def three(machine: type[Membership] = Membership) -> RevocationMesh:
    """``n0`` has the authority, ``n1`` is well, and ``n2`` will be revoked."""
    mesh = RevocationMesh(World(1, conditions=LAN), MembershipSettings(), machine_class=machine)
    mesh.start("n0", ["n1", "n2"])
    mesh.start("n1", ["n2", "n0"])
    mesh.start("n2", ["n0", "n1"])
    mesh.world.run_for(10.0)
    assert all(len(node.machine.view) == 3 for node in mesh.nodes())
    return mesh


class NotAsking(RulingExchange):
    """Does not compare digests."""

    def process_digest(self, sender: str, digest: int) -> None:
        pass


@pytest.mark.parametrize("exchange", [RulingExchange, NotAsking])
def test_a_partitioned_node_learns_of_a_revocation_by_the_digests_in_heartbeats(exchange: type[RulingExchange]) -> None:
    class Machine(Membership):
        rulings_type = exchange

    mesh = three(Machine)
    rules = between(("n0",), ("n1",))
    mesh.world.network.apply(*rules)
    mesh.rule("n0", "n2")  # n2 passes nothing on
    mesh.world.run_for(1.0)
    mesh.world.network.lift(*rules)
    mesh.world.run_for(20.0)
    assert ("n2" in mesh.node("n1").machine.view.members) is (exchange is NotAsking)


class Trusting(AdmissionDelay):
    """Admits whoever comes first."""

    def must_wait(self, now: float, node_id: str) -> bool:
        return False


@pytest.mark.parametrize("counsel", [AdmissionDelay, Trusting])
def test_a_returning_node_asks_a_third_node_before_it_admits_the_revoked_one(
    counsel: type[AdmissionDelay], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(revocation, "AdmissionDelay", counsel)
    mesh = three()
    for name in ("n0", "n1"):
        mesh.world.hosts[name].kill()
    mesh.rule("n0", "n2")
    mesh.world.run_for(20.0)
    mesh.told.clear()
    mesh.world.hosts["n1"].start_again()
    mesh.world.run_for(0.5)  # in which n2 alone answers
    mesh.world.hosts["n0"].start_again()
    mesh.world.run_for(10.0)
    met = [notice.alive.node_id for _, who, notice in mesh.told if who == "n1" and notice.kind.value == "joined"]
    assert "n0" in met
    assert ("n2" in met) is (counsel is Trusting)


class Listening(Membership):
    """Takes in what a revoked node says."""

    def receive(self, now: float, sender: str, message: MembershipMessage) -> Sequence[MembershipEffect]:
        certificate = self.state.revoked.pop(sender, None)
        effects = super().receive(now, sender, message)
        if certificate is not None:
            self.state.revoked[sender] = certificate
        return effects


@pytest.mark.parametrize("machine", [Membership, Listening])
def test_a_revoked_node_is_not_answered(machine: type[Membership]) -> None:
    mesh = three(machine)
    mesh.rule("n0", "n2")
    mesh.world.run_for(1.0)
    judge = mesh.node("n1").machine
    thief = mesh.node("n2").machine
    answer = judge.receive(mesh.node("n1").host.now, "n2", ViewRequest(5, thief.own))
    assert bool(answer) is (machine is Listening)
