"""What an outage loses depends on the documented limits alone, and not on the moments at which it begins and ends.

At some shifts, the first repair after an outage is sent on a connection that is about to time out, and is lost.
"""

import asyncio
import random
from functools import partial

import pytest

from tests.messaging.groups.simulated.test_short_outages import listening
from tests.support import directed as support
from tests.support.real_meshes import node_of
from zmesh.messaging.groups.broadcast_topic import HISTORY_S

directed = partial(support.directed, longest_s=400)
# Within this time after an outage, the repair has arrived.
RECOVERY_S = 4
# A repair leaves out no event that is younger than this, whatever its ttl.
MIN_TTL_S = 5


class ShiftedOutage:
    """Sends ``count`` numbers from before an outage of node b until about its end, at seeded times."""

    def __init__(self, mesh, seed, count):
        self.rng = random.Random(seed)
        self._mesh = mesh
        self._count = count
        self._sent_at = []

    async def run(self, send, outage_s):
        lead_s = self.rng.uniform(0.1, 1.5)
        outage_s *= self.rng.uniform(1, 1.2)
        duration_s = lead_s + outage_s + self.rng.uniform(-0.5, 1)
        await asyncio.sleep(self.rng.uniform(0, 2))
        self._lost_before = self._lost
        sending = self._mesh.nodes[0].call(self._stream, send, duration_s)
        await asyncio.sleep(lead_s)
        with self._mesh.partition("b"):
            await asyncio.sleep(outage_s)
        self._recovered_at = self._mesh.now + RECOVERY_S
        await sending
        await asyncio.sleep(2 * RECOVERY_S)

    async def _stream(self, send, duration_s):
        for number in range(self._count):
            await send(b"%4d" % number)
            self._sent_at.append(self._mesh.now)
            await asyncio.sleep(duration_s / self._count)

    @property
    def _lost(self):
        return self._mesh.nodes[1].statistics.lost_topic_gap

    def younger_than(self, age_s):
        return [number for number, at in enumerate(self._sent_at) if self._recovered_at - at < age_s]

    def check(self, got, required):
        """The required numbers have arrived, once and in order, and all others have arrived or were counted."""
        assert got == sorted(set(got))
        assert [number for number in required if number not in got] == []
        assert len(got) + self._lost - self._lost_before == self._count


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(40))
@directed
async def test_an_outage_loses_only_expired_events(mesh, seed):
    # The subscriber lags before it is declared dead.
    a, _, got = await listening(mesh, preset="wan")
    topic = await a.call(a.network.topic, "readings", bytes)
    outage = ShiftedOutage(mesh, seed, count=80)
    ttl_s = outage.rng.uniform(1, 7)
    await outage.run(partial(topic.publish, retain=True, ttl_s=ttl_s), outage_s=8)
    outage.check(got, outage.younger_than(max(ttl_s, MIN_TTL_S)))


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(24))
@directed
async def test_an_outage_loses_no_broadcasts_within_the_limit(mesh, seed):
    _, sender, got = await listening(mesh)
    padding = bytes(15_000)
    outage = ShiftedOutage(mesh, seed, count=400)
    await outage.run(lambda payload: sender.broadcast(padding + payload), outage_s=8)
    outage.check(got, range(400))


@pytest.mark.parametrize("outage_s", [27, 35, 100])
@directed
async def test_broadcasts_continue_after_outages_that_end_the_session(mesh, outage_s):
    _, sender, got = await listening(mesh)
    for seed in range(2):
        got.clear()
        outage = ShiftedOutage(mesh, seed, count=40)
        await outage.run(sender.broadcast, outage_s)
        outage.check(got, outage.younger_than(HISTORY_S))


@directed
async def test_broadcasts_that_the_trees_have_delivered_after_an_outage_are_not_requested_again(mesh):
    a, sender, got = await listening(mesh)
    # The test decides whether the mesh counts as large, which saves starting 31 further nodes.
    switches = {}
    for node in mesh.nodes:
        groups = node_of(node.network).agent_manager.groups
        switches[node] = groups.set_wide
        groups.set_wide = lambda _is_wide: None

    async def set_wide(is_wide):
        for node, switch in switches.items():
            await node.call(switch, is_wide)

    await a.call(sender.broadcast, b"0")
    await mesh.until(lambda: got == [0], 5)
    with mesh.partition("b"):
        await asyncio.sleep(40)
        await set_wide(True)
    await asyncio.sleep(10)
    for number, is_wide in [(1, True), (2, False)]:
        await set_wide(is_wide)
        await a.call(sender.broadcast, b"%d" % number)
        await asyncio.sleep(5)
    assert [number for number in got if number] == [1, 2]


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(16))
@directed
async def test_a_stored_value_replaces_no_events_of_a_long_outage(mesh, seed):
    a = await mesh.node("a")
    b = await mesh.node("b")
    events = await b.call(lambda: b.network.topic("readings", bytes).subscribe(last_values=True))
    live = []

    async def read():
        async for event in events:
            if not event.retained:
                live.append(int(event.value))

    b.call(read)
    outage = ShiftedOutage(mesh, seed, count=20)
    await outage.run(partial(a.network.topic("readings", bytes).publish, retain=True), outage_s=35)
    # The stored value may arrive first, and is then not repeated unless earlier events follow it.
    assert live[:19] == list(range(19))
