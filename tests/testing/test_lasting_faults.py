"""Long pauses, disks that are empty or older, and clocks that are set back, as steps of scenarios."""

import pytest
from msgspec.structs import replace

from zmesh.errors import UsageError
from zmesh.testing import (
    LASTING_FAULTS,
    Fault,
    Process,
    Scenario,
    Settings,
    Subject,
    draw_scenario,
    names_of,
    run_trial,
)
from zmesh.testing.conditions import EPOCH_MS
from zmesh.testing.scenario import to_json
from zmesh.testing.trials import read_scenario, shrink


class Diarist(Process):
    """Stores a byte every second."""

    def __init__(self, host, subject):
        super().__init__(host)
        self.subject, self.file = subject, host.disk.open("diary", create=True)
        host.disk.sync_directory()

    def start(self, now):
        self.subject.started(self.host, len(self.file))
        self.due = now + 1.0

    def handle_timeout(self, now):
        self.file.append(b".")
        self.file.sync()
        self.subject.written.append(now)
        self.due = now + 1.0

    def next_deadline(self):
        return self.due


class Diary(Subject):
    settings = Settings("diary", LASTING_FAULTS, nodes=1, fault_s=30.0)

    def build(self):
        self.starts, self.written = [], []
        for name in names_of(self.scenario.nodes):
            self.world.add(name, lambda host: Diarist(host, self)).start()

    def started(self, host, stored):
        self.starts.append((self.world.now, stored, (host.wall_ms - EPOCH_MS) / 1000))

    def complaints(self):
        return []


def played(*faults, subject=Diary):
    made = []

    def make(world, scenario):
        made.append(subject(world, scenario))
        return made[0]

    assert run_trial(Scenario("diary", 0, 1, 20.0, 1.0, faults=faults), make).failure == ""
    return made[0]


@pytest.mark.parametrize(
    ("kind", "amount", "stored", "wall_s"),
    [
        ("empty_disk", 0.0, 0, 12.5),
        ("old_disk", 4.0, 6, 12.5),
        ("old_disk", 0.0, 10, 12.5),
        ("old_disk", 99.0, 0, 12.5),
        ("clock_back", 100.0, 10, -87.5),
    ],
)
def test_host_starts_again_with_what_the_fault_has_left(kind, amount, stored, wall_s):
    assert played(Fault(kind, 10.5, 2.0, ("n0",), amount)).starts[1:] == [(12.5, stored, wall_s)]


@pytest.mark.parametrize("other", ["pause", "kill", "long_pause"])
def test_neither_the_healing_nor_another_fault_cuts_a_long_pause_short(other):
    diary = played(Fault("long_pause", 10.5, 60.0, ("n0",)), Fault(other, 12.0, 1.0, ("n0",)))
    assert diary.written[-2:] == [10.0, 70.5]


def test_subject_skips_the_faults_that_it_cannot_endure():
    class Frail(Diary):
        def endures(self, fault):
            return fault.kind == "kill"

    diary = played(*(Fault(kind, 5.5, 60.0, ("n0",)) for kind in ("empty_disk", "long_pause", "kill")), subject=Frail)
    assert diary.starts[1:] == [(20.0, 5, 20.0)]


@pytest.mark.parametrize("kind", ["long_pause", "old_disk"])
def test_kind_of_a_subject_keeps_its_meaning_beside_a_built_in_one_of_its_name(kind):
    class Own(Diary):
        kinds = {kind: lambda world, fault: lambda: None}  # noqa: RUF012 - it is a ClassVar of Subject

    diary = played(Fault(kind, 5.5, 60.0, ("n0",), 2.0), subject=Own)
    assert (diary.world.now, len(diary.written)) == (20.0, 20)


def test_seeds_draw_every_lasting_fault():
    drawn = {fault.kind for seed in range(10) for fault in draw_scenario(Diary.settings, seed).faults}
    assert drawn == {"long_pause", "empty_disk", "old_disk", "clock_back", "disk_full"}


def test_older_disk_is_shrunk_saved_and_replayed(tmp_path):
    class Trusting(Diary):
        def started(self, host, stored):
            if 0 < stored < len(self.written) and len(self.starts) == 1:
                self.world.fail(host, "it has forgotten")
            super().started(host, stored)

    def run(scenario):
        return run_trial(scenario, Trusting)

    outcomes = (run(draw_scenario(Diary.settings, seed)) for seed in range(100))
    small = shrink(next(each for each in outcomes if each.is_failure and len(each.scenario.faults) > 2), run).outcome
    (fault,) = small.scenario.faults
    assert fault.kind == "old_disk"
    path = tmp_path / "small.json"
    path.write_text(to_json(small.scenario))
    assert run(read_scenario(path, Trusting)) == small
    path.write_text(to_json(small.scenario), encoding="utf-16")
    assert read_scenario(path, Trusting) == small.scenario
    path.write_text(to_json(replace(small.scenario, faults=(replace(fault, amount=-1.0),))))
    with pytest.raises(UsageError, match="must not be negative"):
        read_scenario(path, Trusting)
