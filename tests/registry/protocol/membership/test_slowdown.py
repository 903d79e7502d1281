"""A node whose clock is slowed down by overload must not look silent to its neighbours."""

from __future__ import annotations

import random
from itertools import pairwise

import pytest
from msgspec.structs import replace

from tests.registry.protocol.membership.test_records import SEALS, alive
from zmesh.base.config import HeartbeatTimings, MembershipSettings
from zmesh.registry.protocol.membership import Membership
from zmesh.registry.protocol.messages import SendToAll
from zmesh.registry.protocol.view import ViewStore
from zmesh.testing.environment.control_plane import SimulatedSigner

SETTINGS = MembershipSettings(HeartbeatTimings(0.25, 1000.0, 2000.0), HeartbeatTimings(1.0, 1000.0, 2000.0))


@pytest.mark.parametrize(("peer_machine", "interval_s"), [("there", 0.25), ("here", 1.0)])
def test_heartbeats_keep_their_real_rate_while_the_clock_changes_speed(peer_machine: str, interval_s: float) -> None:
    own, peer = (
        replace(each, contact=replace(each.contact, machine=machine))
        for each, machine in ((alive("a", b""), "here"), (alive("b", b""), peer_machine))
    )
    node = Membership(own, SETTINGS, SimulatedSigner(SEALS, "a"), random.Random(1))
    node.handle_timeout(0.0)
    node.start_in(ViewStore(SETTINGS.near_size).changed(None, [node.own, peer], []))
    now = real_now = 0.0
    sent_at = []
    for slowdown in (1, 10, 3, 10, 1):
        node.set_slowdown(now, slowdown)
        for _ in range(333):
            real_now += 0.01
            now += 0.01 / slowdown
            sent_at += [real_now for effect in node.handle_timeout(now) if isinstance(effect, SendToAll)]
    assert len(sent_at) > 15 / interval_s
    assert all(later - earlier == pytest.approx(interval_s, rel=0.15) for earlier, later in pairwise(sent_at))
