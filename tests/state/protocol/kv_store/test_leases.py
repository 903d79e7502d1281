"""A lease never ends before its ttl as its holder counts it, whoever leads and however wrong the clocks are."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from dataclasses import dataclass
from heapq import heappop, heappush
from random import Random

import pytest

from zmesh.state.protocol.kv_store import Command, ExpireLeases, GrantLease, KeyValueStore, LeasesEnded
from zmesh.state.protocol.lease_clocks import AGAIN_S, DUE_AT_ONCE, GRACE, MAX_CLOCK_DRIFT, HeldLease, LeaseTimers

TTL_S = 3.0


@dataclass(frozen=True)
class Rules:
    """The driver's duties, each of which can be left undone."""

    begins_after_own_entry: bool = True
    confirms_that_it_leads: bool = True
    counts_from_before_asking: bool = True


@dataclass
class Leader:
    rate: float
    leases: LeaseTimers | None = None


class World:
    """``violations``: how often the lease ended while its holder relied on it. ``ended``: how often it did at all."""

    def __init__(self, seed: int, rules: Rules) -> None:
        self.random = Random(seed)
        self.rules = rules
        self.now = 0.0
        self.order = 0
        self.agenda: list[tuple[float, int, Callable[[], None]]] = []
        self.store = KeyValueStore()
        self.store.apply(1, GrantLease(int(TTL_S * 1000)))
        self.applied_at = 0.0
        self.holder_rate = self.rate()
        self.holding = HeldLease(1, TTL_S, 0.0)
        self.leaders: list[Leader] = []
        self.violations = self.ended = self.renewals = 0
        self.elect()
        self.renew()

    def rate(self) -> float:
        return 1.0 + self.random.choice([-1, 0, 1]) * MAX_CLOCK_DRIFT

    def after(self, delay_s: float, what: Callable[[], None]) -> None:
        self.order += 1
        heappush(self.agenda, (self.now + delay_s, self.order, what))

    def run(self, until: float) -> None:
        while self.agenda and self.agenda[0][0] <= until and not self.ended:
            self.now, _, what = heappop(self.agenda)
            what()

    # -- leaders -------------------------------------------------------------------------------------------------------

    def elect(self) -> None:
        leader = Leader(self.rate())
        self.leaders.append(leader)
        if self.rules.begins_after_own_entry:
            self.append(lambda: self.begin(leader))
        else:
            self.begin(leader)
        self.after(self.random.uniform(0.5, 8.0), self.elect)

    def begin(self, leader: Leader) -> None:
        leader.leases = LeaseTimers(self.now * leader.rate, self.store.leases)
        self.tick(leader)

    def tick(self, leader: Leader) -> None:
        """Only who leads gets something into the log; it may be applied under its successor."""
        if leader is not self.leaders[-1] or leader.leases is None:
            return
        due = leader.leases.due(self.now * leader.rate)
        if due:
            self.append(lambda: self.apply(ExpireLeases(due)))
        self.after(0.01, lambda: self.tick(leader))

    def append(self, applied: Callable[[], None]) -> None:
        """Entries are applied in their order, each after a while."""
        self.applied_at = max(self.applied_at, self.now + self.random.choice([0.01, 0.01, 1.5]))
        self.after(self.applied_at - self.now, applied)

    def apply(self, command: Command) -> None:
        result = self.store.apply(self.store.applied + 1, command)
        if result == LeasesEnded((1,)):
            self.ended += 1
            self.violations += self.holding.is_held(self.now * self.holder_rate)

    # -- the holder ----------------------------------------------------------------------------------------------------

    def renew(self) -> None:
        asked_at = self.now * self.holder_rate
        leader = self.random.choice(self.leaders[-2:])
        self.after(self.random.uniform(0.001, 1.0), lambda: self.receive(leader, asked_at))
        self.after(self.random.choice([0.3, 1.0, 2.5]), self.renew)

    def receive(self, leader: Leader, asked_at: float) -> None:
        if leader.leases is None or not leader.leases.renew(self.now * leader.rate, 1):
            return
        if self.rules.confirms_that_it_leads and leader is not self.leaders[-1]:
            return
        self.after(self.random.uniform(0.001, 0.5), lambda: self.renewed(asked_at))

    def renewed(self, asked_at: float) -> None:
        self.renewals += 1
        self.holding.renewed(asked_at if self.rules.counts_from_before_asking else self.now * self.holder_rate)


SEEDS = 400


def ends_early(rules: Rules) -> bool:
    """Whether any lease does."""
    for seed in range(SEEDS):
        world = World(seed, rules)
        world.run(until=60.0)
        if world.violations:
            return True
    return False


def test_no_lease_ends_while_its_holder_relies_on_it() -> None:
    worlds = [World(seed, Rules()) for seed in range(SEEDS)]
    for world in worlds:
        world.run(until=60.0)
    assert sum(world.violations for world in worlds) == 0
    assert sum(world.ended for world in worlds) > SEEDS / 4, "or nothing was tried"
    assert sum(world.renewals for world in worlds) > SEEDS


@pytest.mark.parametrize(
    "rules",
    [
        Rules(begins_after_own_entry=False),
        Rules(confirms_that_it_leads=False),
        Rules(counts_from_before_asking=False),
    ],
    ids=["begins at once", "answers without asking who leads", "counts from the answer"],
)
def test_each_duty_is_needed(rules: Rules) -> None:
    assert ends_early(rules)


@pytest.mark.ablation
def test_without_grace_a_fast_clock_ends_leases_early(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmesh.state.protocol.lease_clocks.GRACE", 1.0)
    assert ends_early(Rules())


def test_what_is_about_to_end_cannot_be_renewed(monkeypatch: pytest.MonkeyPatch) -> None:
    leases = LeaseTimers(0.0, {1: 1000})
    assert leases.due(GRACE) == (1,)
    assert not leases.renew(GRACE, 1)

    def forgiving(self: LeaseTimers, now: float, lease: int) -> bool:
        if not renew(self, now, lease):
            self.granted(now, lease, int(TTL_S * 1000))
        return True

    renew = LeaseTimers.renew
    monkeypatch.setattr(LeaseTimers, "renew", forgiving)
    assert ends_early(Rules())


def test_a_renewed_lease_lasts_as_long_again() -> None:
    leases = LeaseTimers(0.0, {})
    leases.granted(0.0, 1, 1000)
    assert leases.next_deadline() == GRACE
    assert leases.renew(0.9, 1)
    assert leases.due(GRACE) == ()
    assert leases.next_deadline() == 0.9 + GRACE
    assert leases.due(0.9 + GRACE) == (1,)


def test_an_expire_that_was_lost_is_proposed_again_until_it_is_applied() -> None:
    leases = LeaseTimers(0.0, {1: 1000, 2: 1000})
    assert leases.due(2.0) == (1, 2)
    assert leases.due(2.0) == ()
    assert leases.due(2.0 + AGAIN_S) == (1, 2)
    leases.ended((1, 2, 3))
    assert leases.due(9.0) == ()
    assert leases.next_deadline() is None
    assert not leases.renew(9.0, 1)


def test_many_due_leases_expire_in_batches() -> None:
    leases = LeaseTimers(0.0, dict.fromkeys(range(1, 2 * DUE_AT_ONCE + 2), 1))
    assert [len(leases.due(1.0)) for _ in range(4)] == [DUE_AT_ONCE, DUE_AT_ONCE, 1, 0]


def test_renewals_take_no_memory() -> None:
    leases = LeaseTimers(0.0, {1: 1000})
    before = pickle.dumps(leases)
    for step in range(10_000):
        leases.renew(step / 10, 1)
        leases.due(step / 10)
    assert len(pickle.dumps(leases)) == len(before)


def test_a_holder_counts_from_the_latest_request_that_was_granted() -> None:
    holding = HeldLease(1, 3.0, asked_at=10.0)
    assert (holding.renew_at, holding.ends_at) == (11.0, 13.0)
    holding.renewed(12.0)
    holding.renewed(11.0)
    assert (holding.is_held(14.9), holding.is_held(15.0)) == (True, False)
