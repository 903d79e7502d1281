"""Every message is delivered once and in order or counted as lost, and all agree once they are connected."""

from __future__ import annotations

import re
from functools import partial

import pytest

from tests.subjects.plumtree import PlumtreeSubject, TreeProcess, neighbours_of
from zmesh.messaging.protocol.trees.plumtree import (
    Announcer,
    DeliverBroadcast,
    Gossip,
    Graft,
    HeldFrames,
    LostBroadcasts,
    OriginTree,
    Plumtree,
    TreeEffect,
    TreeMessage,
    TreeRepair,
)
from zmesh.testing import World, assert_holds
from zmesh.testing.scenario import draw_scenario, names_of, run_trial

SEEDS = 60  # within which each missing rule must be noticed


def failure_of(seed: int, machine: type[Plumtree]) -> str:
    process = type("Node", (TreeProcess,), {"machine_class": machine})
    subject = type("Ablated", (PlumtreeSubject,), {"process_class": process})
    return run_trial(draw_scenario(PlumtreeSubject.settings, seed), subject).failure


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(15))
def test_every_message_is_delivered_once_or_counted_as_lost(seed: int) -> None:
    assert_holds(PlumtreeSubject, seed)


# -- each rule, taken away ---------------------------------------------------------------------------------------------


class SilentAnnouncer(Announcer):
    def announce_to(self, neighbour: str, due: list[OriginTree]) -> None:
        """Nothing."""


class NoLazyPush(Plumtree):
    announcer_class = SilentAnnouncer


class NeverGrafting(TreeRepair):
    def graft(self, now: float, tree: OriginTree, neighbour: str) -> None:
        self.wait_until(tree, now + 1.0)


class NoGraft(Plumtree):
    repair_class = NeverGrafting


class WaitingForTheTree(TreeRepair):
    """Asks at a gap, and never because of news."""

    def ask(self, now: float, tree: OriginTree) -> None:
        self.wait_until(tree, now + 1.0)


class NoRepair(Plumtree):
    repair_class = WaitingForTheTree


class GivingUpAtOnce(TreeRepair):
    def ask(self, now: float, tree: OriginTree) -> None:
        if any(position > tree.expected for position in tree.gone_below.values()):
            self.give_up(now, tree)
        super().ask(now, tree)


class AsksNobodyElse(Plumtree):
    repair_class = GivingUpAtOnce


class NoDedup(Plumtree):
    def receive(self, now: float, sender: str, message: TreeMessage) -> list[TreeEffect]:
        copies = []
        if isinstance(message, Gossip):
            tree = self.trees.known(message.frame.origin, message.frame.incarnation)
            if tree is not None and message.frame.first < tree.expected and tree is not self.own:
                copies.append(DeliverBroadcast(message.frame))
        return [*copies, *super().receive(now, sender, message)]


class NoGapCheck(Plumtree):
    def receive(self, now: float, sender: str, message: TreeMessage) -> list[TreeEffect]:
        if isinstance(message, Gossip):
            tree = self.trees.known(message.frame.origin, message.frame.incarnation)
            if tree is not None and message.frame.first > tree.expected:
                tree.expected = message.frame.first
        return super().receive(now, sender, message)


class NeverSaysGone(Plumtree):
    def receive(self, now: float, sender: str, message: TreeMessage) -> list[TreeEffect]:
        if isinstance(message, Graft):
            tree = self.trees.known(message.origin, message.incarnation)
            if tree is not None and message.position < tree.oldest_held:
                return []
        return super().receive(now, sender, message)


class CountsNothing(Plumtree):
    def receive(self, now: float, sender: str, message: TreeMessage) -> list[TreeEffect]:
        return [effect for effect in super().receive(now, sender, message) if not isinstance(effect, LostBroadcasts)]


class TellsNewNeighboursNothing(Plumtree):
    def add(self, now: float, neighbour: str) -> list[TreeEffect]:
        super().add(now, neighbour)
        return []


class Hoarder(HeldFrames):
    def trim(self, now: float) -> None:
        """Let go of nothing."""

    def next_deadline(self) -> float | None:
        return None


class HoldsForEver(Plumtree):
    hold_class = Hoarder


@pytest.mark.ablation
@pytest.mark.slow
@pytest.mark.parametrize(
    ("machine", "complaint"),
    [
        pytest.param(NoLazyPush, "is at", id="lazy push"),
        pytest.param(NoGraft, "is at", id="graft"),
        pytest.param(NoRepair, "is at", id="timer"),
        pytest.param(AsksNobodyElse, "a neighbour that has told of it holds", id="all are asked"),
        pytest.param(NoDedup, "not exactly once", id="dedup"),
        pytest.param(NoGapCheck, "not exactly once", id="gap check"),
        pytest.param(NeverSaysGone, "is at", id="gone"),
        pytest.param(CountsNothing, "not exactly once|not counted", id="count of the lost"),
        pytest.param(TellsNewNeighboursNothing, "is at", id="hello"),
        pytest.param(HoldsForEver, "holds more than its limit", id="bounded hold"),
    ],
)
def test_the_simulation_notices_when_a_rule_is_missing(machine: type[Plumtree], complaint: str) -> None:
    found = next((failure for seed in range(SEEDS) if (failure := failure_of(seed, machine))), "")
    assert re.search(complaint, found), found


# -- what the tree is for ----------------------------------------------------------------------------------------------


class NeverPruning(TreeRepair):
    def prune(self, tree: OriginTree, neighbour: str) -> None:
        """Let it push."""


class NoPrune(Plumtree):
    repair_class = NeverPruning


def copies(machine: type[Plumtree]) -> tuple[int, int]:
    """How many second copies come of 50 frames to 11 others: while the tree grows, and afterwards."""
    world, names = World(1), names_of(12)
    process = type("Node", (TreeProcess,), {"machine_class": machine})
    for name in names:
        world.add(name, partial(process, neighbours=neighbours_of(names, name)))
    for host in world.hosts.values():
        host.start()
        host.process.is_user_active = False
    nodes = [host.process for host in world.hosts.values() if isinstance(host.process, TreeProcess)]
    world.run_for(3.0)

    def publish(count: int) -> int:
        before = sum(node.machine.dropped_duplicates for node in nodes)
        for _ in range(count):
            nodes[0].publish(1, 10)
            world.run_for(0.5)
        return sum(node.machine.dropped_duplicates for node in nodes) - before

    found = publish(5), publish(45)
    assert [node.machine.position_of("n0", nodes[0].machine.own.incarnation) for node in nodes] == [51] * 12
    world.close()
    return found


def test_once_a_tree_has_grown_nobody_gets_a_second_copy() -> None:
    assert copies(Plumtree)[1] == 0


@pytest.mark.ablation
def test_without_prune_everybody_gets_copies_for_ever() -> None:
    assert copies(NoPrune)[1] > 45 * 11
