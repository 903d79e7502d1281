"""Shared state with default arguments, under random faults. ``tests/subjects/shared_state.py`` has the invariants."""

import pytest
from msgspec.structs import replace

from tests.subjects.shared_state import StateSubject, WideStateSubject
from zmesh.testing import assert_holds, draw_scenario


@pytest.mark.slow
def test_every_way_of_telling_is_followed_by_a_read_that_is_up_to_date():
    models = []

    class Counted(StateSubject):
        def build(self):
            super().build()
            models.append(self.model)

    assert_holds(Counted, replace(draw_scenario(StateSubject.settings, 7), fault_s=8.0, faults=()))
    ways = {"message", "durable", "call", "reply", "job", "result", "lock", "event", "broadcast", "update"}
    assert ways <= models[0].counts.keys()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3, 7))
def test_nothing_is_stale_or_lost_under_faults(seed):
    assert_holds(StateSubject, seed)


@pytest.mark.slow
def test_nothing_is_stale_or_lost_in_a_large_mesh():
    assert_holds(WideStateSubject, 1)
