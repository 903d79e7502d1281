"""After a cut of any shape a mesh is whole again within seconds; ``perf/partitions.py`` tries larger ones."""

from __future__ import annotations

from math import inf

import pytest

from tests.subjects.healing import Work, cut_and_heal, shapes_of
from zmesh.messaging.links.link_table import LinkTable
from zmesh.testing.environment.data_plane import SimulatedTransport
from zmesh.testing.world import LivenessFailure
from zmesh.transport.interfaces import PeerAddress

HEAL_S = 5.0


@pytest.mark.slow
def test_members_groups_state_durable_messages_and_locks_are_whole_again_within_seconds() -> None:
    names = [f"n{number}" for number in range(5)]
    took = cut_and_heal(Work(names, names, 0.1), shapes_of(names))
    assert {shape: took_s for shape, took_s in took.items() if took_s > HEAL_S} == {}


# -- connections -------------------------------------------------------------------------------------------------------


def heal_without_old_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two nodes, and no connection from before the cut is of any use.

    TCP tries one again only after as long as the cut has lasted. The simulator's does so at once.
    """
    opened_at: dict[SimulatedTransport, float] = {}
    open_now = SimulatedTransport.open
    send = SimulatedTransport.send

    def open_and_note(self: SimulatedTransport, address: PeerAddress) -> None:
        opened_at[self] = self.host.world.now
        open_now(self, address)

    def send_if_new(self: SimulatedTransport, parts: tuple[bytes | memoryview, ...]) -> bool:
        is_old = opened_at.get(self, inf) < self.host.troubled_at
        return self.is_connected if is_old else send(self, parts)

    monkeypatch.setattr(SimulatedTransport, "open", open_and_note)
    monkeypatch.setattr(SimulatedTransport, "send", send_if_new)
    names = ["n0", "n1"]
    cut_and_heal(Work(names, names, 0.1), {"half": shapes_of(names)["half"]}, (), within_s=HEAL_S)


def test_connections_are_replaced_when_a_node_is_back(monkeypatch: pytest.MonkeyPatch) -> None:
    heal_without_old_connections(monkeypatch)


def test_else_messages_wait_for_the_old_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LinkTable, "peer_returned", lambda *_: None)
    with pytest.raises(LivenessFailure, match="durable messages"):
        heal_without_old_connections(monkeypatch)
