"""The simulated disk: what is synced stays, and what is not may be lost in every way in which disks lose it."""

from __future__ import annotations

import errno
import random
import re
from collections.abc import Callable

import pytest

from tests.testing.journal import JournalProcess, JournalSubject
from zmesh.testing import Draw, Process, Settings, assert_holds, draw_scenario, run_trial
from zmesh.testing.conditions import Disk
from zmesh.testing.scenario import KINDS


def make(seed: int = 1) -> Disk:
    return Disk(random.Random(seed), lambda _seconds: None)


def after_power_off(work: Callable[[Disk], object], seeds: int = 200) -> list[dict[str, bytes]]:
    """The distinct contents that a disk may have after this work and a power-off."""
    found: dict[str, dict[str, bytes]] = {}
    for seed in range(seeds):
        disk = make(seed)
        work(disk)
        disk.power_off()
        contents = {name: disk.open(name).read() for name in disk.names()}
        found[str(contents)] = contents
    return [contents for _, contents in sorted(found.items())]


def secured(disk: Disk, name: str, data: bytes) -> None:
    file = disk.open(name, create=True)
    file.append(data)
    file.sync()
    disk.sync_directory()


def test_what_is_written_is_read() -> None:
    disk = make()
    file = disk.open("a", create=True)
    assert file.append(b"hello") == 0
    assert file.append(b" world") == 5
    file.write(0, b"J")
    file.write(13, b"!")
    assert file.read() == b"Jello world\0\0!"
    assert file.read(6, 5) == b"world"
    file.truncate(4)
    assert (file.read(), len(file), disk.used_bytes) == (b"Jell", 4, 4)
    with pytest.raises(FileNotFoundError):
        disk.open("b")


def test_what_is_secured_survives_and_a_name_needs_its_directory() -> None:
    assert after_power_off(lambda disk: secured(disk, "a", b"kept")) == [{"a": b"kept"}]

    def without_directory(disk: Disk) -> None:
        file = disk.open("a", create=True)
        file.append(b"kept")
        file.sync()

    assert after_power_off(without_directory) == [{"a": b"kept"}, {}]


def test_an_unsynced_write_may_be_there_not_there_or_torn() -> None:
    def work(disk: Disk) -> None:
        secured(disk, "a", b"old.")
        disk.open("a").append(b"0123456789")

    contents = [found["a"] for found in after_power_off(work)]
    assert b"old." in contents
    assert b"old.0123456789" in contents
    torn = [content for content in contents if 4 < len(content) < 14]
    assert torn
    assert all(b"old.0123456789".startswith(content) for content in contents)


def test_writes_reach_the_disk_in_any_order() -> None:
    def work(disk: Disk) -> None:
        secured(disk, "a", b"____")
        file = disk.open("a")
        for position in range(4):
            file.write(position, b"x")

    assert len(after_power_off(work)) == 16


def test_the_directory_changes_in_order_and_a_rename_at_once() -> None:
    def work(disk: Disk) -> None:
        secured(disk, "a", b"old")
        new = disk.open("a.new", create=True)
        new.append(b"new")
        new.sync()
        disk.rename("a.new", "a")

    assert after_power_off(work) == [{"a": b"new"}, {"a": b"old", "a.new": b"new"}, {"a": b"old"}]


def test_a_removed_file_may_come_back() -> None:
    def work(disk: Disk) -> None:
        secured(disk, "a", b"x")
        disk.remove("a")

    assert after_power_off(work) == [{"a": b"x"}, {}]


def test_a_cut_off_end_may_come_back() -> None:
    def work(disk: Disk) -> None:
        secured(disk, "a", b"long")
        disk.open("a").truncate(1)

    assert after_power_off(work) == [{"a": b"l"}, {"a": b"long"}]


def test_a_full_disk_takes_what_fits() -> None:
    disk = make()
    disk.conditions.capacity_bytes = 4
    file = disk.open("a", create=True)
    file.append(b"123")
    with pytest.raises(OSError, match="no space") as told:
        file.append(b"45")
    assert told.value.errno == errno.ENOSPC
    file.write(0, b"abc")
    file.append(b"4")
    assert file.read() == b"abc4"


def test_errors_come_as_often_as_said() -> None:
    disk = make()
    file = disk.open("a", create=True)
    disk.conditions.write_error = disk.conditions.read_error = 0.25
    failed = 0
    for attempt in (lambda: file.append(b"x"), file.read):
        for _ in range(1000):
            try:
                attempt()
            except OSError as error:
                failed += error.errno == errno.EIO
    assert failed == pytest.approx(500, rel=0.15)


def test_after_a_failed_sync_the_next_one_secures_nothing_of_it() -> None:
    """As on Linux: the kernel takes the failed pages for clean; a journal that tries again has been told a lie."""

    def work(disk: Disk) -> None:
        secured(disk, "a", b"")
        file = disk.open("a")
        file.append(b"x")
        disk.conditions.sync_error = 1.0
        with pytest.raises(OSError, match="synced"):
            file.sync()
        disk.conditions.sync_error = 0.0
        file.sync()
        assert file.read() == b"x"

    assert {"a": b""} in after_power_off(work)


def test_a_bit_flips_in_what_is_secured_too() -> None:
    disk = make()
    assert disk.flip_bit() == ""
    secured(disk, "a", bytes(8))
    assert disk.flip_bit() == "a"
    disk.power_off()
    assert sum(byte.bit_count() for byte in disk.open("a").read()) == 1


SEEDS = 100


@pytest.mark.parametrize("seed", range(30))
def test_a_careful_journal_loses_nothing(seed: int) -> None:
    assert_holds(JournalSubject, seed)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("carelessness", "complaint"),
    [
        ("syncs", "what was secured is gone|believes in garbage"),
        ("syncs_directory", "what was secured is gone"),
        ("checks", "believes in garbage"),
        ("gives_up_on_errors", "what was secured is gone"),
    ],
)
def test_each_carelessness_is_found_out(carelessness: str, complaint: str) -> None:
    careless = type("Careless", (JournalProcess,), {carelessness: False})
    subject = type("CarelessSubject", (JournalSubject,), {"process_class": careless})
    outcomes = (run_trial(draw_scenario(JournalSubject.settings, seed), subject) for seed in range(SEEDS))
    found = next((outcome.failure for outcome in outcomes if outcome.is_failure), "")
    assert re.search(complaint, found), found


def test_a_flipped_bit_costs_a_careful_journal_what_is_behind_it() -> None:
    """No checksum brings a bit back: what was secured is lost, and said to be; that is what replicas are for."""
    settings = Settings("journal", nodes=1, fault_s=20.0, draws=(Draw("flip_bit", 1), Draw("kill", 1, (0.1, 0.5))))
    subject = type("Flipped", (JournalSubject,), {"settings": settings})
    failures = {run_trial(draw_scenario(settings, seed), subject).signature for seed in range(30)}
    assert failures == {"", "safety violation: what was secured is gone"}


@pytest.mark.parametrize("kind", KINDS)
def test_every_kind_of_fault_begins_and_ends_without_an_error(kind: str) -> None:
    class Three(JournalSubject):
        def build(self) -> None:
            super().build()
            for name in ("n1", "n2"):
                self.world.add(name, Process).start()
            for host in self.world.hosts.values():
                host.newer = host.program

    amount = {"drift": (0.9, 1.1), "throttle": (100.0, 1000.0)}.get(kind, (0.01, 0.1))
    draw = Draw(kind, 2 if kind == "disconnect" else 1, (0.1, 2.0), amount)
    Three.settings = Settings("journal", nodes=3, fault_s=20.0, faults_per_minute=60.0, draws=(draw,) * 8)
    outcome = run_trial(draw_scenario(Three.settings, 4), Three)
    assert outcome.scenario.faults
    loses_data = kind in ("flip_bit", "empty_disk", "old_disk")
    assert outcome.signature in ("", "safety violation: what was secured is gone" if loses_data else "")
