"""Random firewalls in the simulator: members that both reach a relay can talk, and the others say that they cannot."""

from __future__ import annotations

import pytest

from tests.subjects.reachability import ReachabilitySubject, WideReachabilitySubject
from zmesh.registry.protocol.path_search import PathSearch
from zmesh.testing.scenario import Fault, Scenario, draw_scenario, run_trial

GUEST_WIFI = Scenario(
    "reachability", 0, 6, 45.0, 60.0, faults=(Fault("isolated", 3.0, 42.0, ("n1", "n2", "n3", "n4")),)
)


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(8))
def test_small_meshes_find_every_path(seed: int) -> None:
    assert run_trial(draw_scenario(ReachabilitySubject.settings, seed), ReachabilitySubject).failure == ""


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(3))
def test_wide_meshes_find_the_paths_that_they_use(seed: int) -> None:
    assert run_trial(draw_scenario(WideReachabilitySubject.settings, seed), WideReachabilitySubject).failure == ""


def test_the_checker_finds_nodes_that_only_ask_the_peers_that_they_can_dial() -> None:
    class NoSearch(PathSearch):
        def suspect(self, now, contact, symptom):
            return

    class Passive(ReachabilitySubject):
        search_class = NoSearch

    assert run_trial(GUEST_WIFI, ReachabilitySubject).failure == ""
    assert "although both reach a relay" in run_trial(GUEST_WIFI, Passive).failure
