"""The leases of keys with a ttl, under leaders whose clocks have nothing in common."""

import random

import pytest

from zmesh.state.protocol.key_expiry import AGES_KEY, KeyExpiry
from zmesh.state.protocol.kv_store import ExpireLeases, Get, GrantLease, KeyValueStore, Put, Txn, load_snapshot
from zmesh.state.protocol.lease_clocks import GRACE, LeaseTimers
from zmesh.state.value_references import MAX_INLINE_BYTES

DAY_S = 86_400


class Leaders:
    def __init__(self):
        self.store = KeyValueStore()
        self.now = 0.0
        self.ended_at = {}
        self.checkpoints = []
        self.elect(0.0)

    def elect(self, offset_s):
        self.offset_s = offset_s
        self.store = load_snapshot(self.store.freeze().pieces())
        self.timers = LeaseTimers(self.now + offset_s, self.store.leases)
        self.expiry = KeyExpiry(self.now + offset_s, self.store, self.timers)

    def apply(self, command):
        return self.store.apply(self.store.applied + 1, command)

    def put(self, key, ttl_s):
        lease = self.apply(GrantLease(int(ttl_s * 1000))).lease
        self.timers.granted(self.now + self.offset_s, lease, int(ttl_s * 1000))
        self.expiry.granted(self.now + self.offset_s, int(ttl_s * 1000))
        self.apply(Txn((), (Put(key, b"", lease),)))
        return lease

    def advance(self, seconds):
        self.now += seconds
        if checkpoint := self.expiry.handle_timeout(self.now + self.offset_s):
            self.checkpoints.append(checkpoint)
            self.apply(checkpoint)
        while due := self.timers.due(self.now + self.offset_s):
            self.timers.ended(self.apply(ExpireLeases(due)).leases)
            self.ended_at |= dict.fromkeys(due, self.now)


@pytest.mark.parametrize("seed", range(2))
def test_keys_of_a_week_expire_on_time_with_a_daily_election(seed):
    draw = random.Random(seed)
    leaders = Leaders()
    written = {}
    for step in range(16 * 48):
        if step < 7 * 48 and draw.random() < 0.5:
            written[leaders.put(f"key{step}", 7 * DAY_S)] = leaders.now
        if step % 48 == 47:
            leaders.elect(draw.uniform(-1e7, 1e7))
        leaders.advance(1800)
    ages = [(leaders.ended_at[lease] - at) / (7 * DAY_S) for lease, at in written.items()]
    assert GRACE <= min(ages) <= max(ages) <= 1.1 * GRACE + 0.02
    assert not leaders.store.read((Get(AGES_KEY),)).answers[0].items


def test_a_lock_gets_its_full_ttl_from_each_leader():
    leaders = Leaders()
    leaders.put("seat", 1000)
    lock = leaders.put("~lock/door/1", 100)
    for _ in range(5):
        for _ in range(60):
            leaders.advance(1)
        leaders.elect(0.0)
    assert lock not in leaders.ended_at


def test_an_idle_leader_writes_one_checkpoint_in_five_minutes_and_none_without_such_keys():
    leaders = Leaders()
    leaders.put("~lock/door/1", DAY_S)
    leaders.advance(600)
    assert leaders.checkpoints == []
    leaders.put("seat", 7 * DAY_S)
    for _ in range(360):
        leaders.advance(10)
    assert len(leaders.checkpoints) == 12


def test_a_key_expires_on_time_despite_steady_writes_and_elections():
    leaders = Leaders()
    seat = leaders.put("seat", 100)
    for second in range(1, 200):
        leaders.put("other", 100)
        leaders.advance(1)
        if second % 40 == 0:
            leaders.elect(0.0)
    assert 100 <= leaders.ended_at[seat] <= 110 * GRACE + 3 * 5


def test_the_ages_of_steadily_written_keys_stay_small():
    leaders = Leaders()
    while leaders.now < 3650 * DAY_S:
        leaders.put("seat", 1)
        leaders.put("other", 40 * DAY_S)
        leaders.advance(min(1 + leaders.now / 50, 30 * DAY_S))
    assert max(len(each.then[0].value) for each in leaders.checkpoints) < MAX_INLINE_BYTES / 2


def test_replaced_keys_leave_neither_a_lease_nor_a_timer():
    leaders = Leaders()
    for _ in range(1000):
        last = leaders.put("seat", DAY_S)
    leaders.advance(0.25)
    assert list(leaders.store.leases) == [last]
    leaders.advance(1)
    leaders.advance(1)
    assert leaders.timers.next_deadline() > DAY_S
