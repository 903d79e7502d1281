"""The sizes that the simulator computes are those of the frames that nodes send."""

from __future__ import annotations

from typing import Any, get_args

import pytest

from tests.subjects.membership import MembershipMesh, MembershipSubject, frame_bytes
from zmesh.base.records import MemberEventKind
from zmesh.registry.protocol.codec import encode_membership
from zmesh.registry.protocol.messages import MembershipMessage, RulingUpdate, SuspicionNotice
from zmesh.testing.conditions import Rule
from zmesh.testing.scenario import Scenario, draw_scenario, run_trial
from zmesh.testing.world import World

SLACK_BYTES = 8  # a number that is longer or shorter than usual: of a heartbeat, or of the view that a body leads from


class Noting(MembershipSubject):
    """Every message of a trial, by kind."""

    noted: dict[str, list[MembershipMessage]]

    def build(self) -> None:
        super().build()
        noted: dict[str, list[MembershipMessage]] = {}
        type(self).noted = noted

        def size_of(message: Any) -> int:
            noted.setdefault(type(message).__name__, []).append(message)
            return frame_bytes(message)

        self.mesh.size_of = size_of


def test_simulated_sizes_are_those_of_the_frames() -> None:
    assert run_trial(draw_scenario(MembershipSubject.settings, 0), Noting).failure == ""
    noted: dict[str, list[MembershipMessage]] = {
        **Noting.noted,
        "RulingUpdate": [RulingUpdate(2**60, (bytes(200), bytes(300)))],  # this mesh has no authority
        "SuspicionNotice": [SuspicionNotice("n001")],
    }
    assert {kind.__name__ for kind in get_args(MembershipMessage)} - noted.keys() <= {"JoinRefusal", "ViewNotice"}
    for messages in noted.values():
        for message in messages[:200]:
            assert frame_bytes(message) == pytest.approx(len(encode_membership(message)), abs=SLACK_BYTES)


def test_simulator_counts_a_heartbeat_at_about_its_encoded_size() -> None:
    run_trial(Scenario("membership", 1, 3, 20.0, 10.0), Noting)
    heartbeat = Noting.noted["Heartbeat"][-1]
    assert abs(frame_bytes(heartbeat) - len(encode_membership(heartbeat))) <= 3


def test_a_throttled_link_delays_heartbeats() -> None:
    """Which it did not while they had no size: 27 bytes take longer at 20 bytes per second than the nodes' timeout."""
    world = World(1)
    mesh = MembershipMesh(world, MembershipSubject.timings)
    mesh.start_joined(["n0", "n1", "n2"])
    world.network.apply(Rule(("n0",), ("n1",), bytes_per_s=20.0))
    world.run_for(20.0)
    suspected = {(who, told.alive.node_id) for _, who, told in mesh.told if told.kind is MemberEventKind.SUSPECTED}
    assert suspected == {("n1", "n0")}
