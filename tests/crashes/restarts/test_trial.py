"""Short runs of the restart test. A failure prints the steps that led to it."""

import pytest

from tests.crashes.restarts.real_driver import run_real
from tests.crashes.restarts.simulated_driver import run_simulated
from tests.crashes.restarts.trial import Plan
from tests.support.real_meshes import in_loop
from zmesh.testing.environment.machine import SimulatedMachineHome

MODES = {
    "stops": {},
    "kills": {"kills": True},
    "names": {"named": True},
    "both": {"kills": True, "named": True},
    "together": {"together": True},
}

pytestmark = pytest.mark.slow


@pytest.mark.computes
@pytest.mark.parametrize(
    ("seed", "machines", "mode"),
    [
        (1, 1, "stops"),
        (2, 2, "stops"),
        (3, 3, "stops"),
        (4, 1, "kills"),
        (5, 2, "kills"),
        (6, 1, "names"),
        (7, 2, "both"),
        (1, 1, "together"),
    ],
)
def test_simulated_machines_keep_their_data_through_restarts(seed, machines, mode):
    assert run_simulated(Plan(seed, machines, steps=4, **MODES[mode])) == []


@pytest.mark.computes
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("machines", [1, 2, 3])
def test_simulated_machines_keep_their_data_through_many_restarts(machines, mode):
    assert run_simulated(Plan(10 + machines, machines, steps=16, **MODES[mode])) == []


@pytest.mark.computes
def test_a_simulated_seed_repeats_exactly(capsys):
    logs = []
    for _ in range(2):
        run_simulated(Plan(5, machines=2, steps=2, kills=True))
        logs.append(capsys.readouterr().out)
    assert "killing" in logs[0]
    assert logs[0] == logs[1]


@pytest.mark.computes
@pytest.mark.ablation
def test_the_trial_notices_machines_that_ignore_their_stopped_nodes(monkeypatch):
    monkeypatch.setattr(SimulatedMachineHome, "scan", lambda *_, **__: [])
    violations = run_simulated(Plan(1, machines=1))
    assert {each.feature for each in violations} >= {"counter", "QUORUM", "retained", "message", "group"}


@in_loop
async def test_a_real_machine_keeps_its_data_through_restarts(tmp_path):
    assert await run_real(Plan(6, machines=1, steps=0), tmp_path) == []
