"""What members remember of each other's disks shows a rollback, and accuses no ordinary restart."""

import pytest

from zmesh.state.protocol.raft.rollback_detection import MAX_STARTS, DiskPosition, RollbackDetector

STORED = {"a": (DiskPosition(10, 1, 5), DiskPosition(20, 2, 7))}


def started(stored, start, term=2, last_index=9):
    histories = RollbackDetector("a", stored, term, last_index)
    histories.begin(start)
    return histories


@pytest.mark.parametrize(
    ("remembered", "is_forgotten"),
    [
        (DiskPosition(10, 1, 5), False),
        (DiskPosition(20, 2, 9), False),  # reported, and not stored in the history before the power failed
        (DiskPosition(3, 9, 99), False),  # before the history begins, as before an admission
        (DiskPosition(20, 2, 10), True),
        (DiskPosition(20, 3, 7), True),
        (DiskPosition(30, 2, 7), True),
    ],
)
def test_disk_has_forgotten_if_another_member_knows_a_later_entry_term_or_start(remembered, is_forgotten):
    assert started(STORED, 40).has_forgotten({"a": (remembered,)}) is is_forgotten


def test_log_without_a_history_is_compared_by_its_term_and_length():
    histories = RollbackDetector("a", {}, 2, 9)
    assert not histories.has_forgotten({"a": (DiskPosition(30, 2, 9),)})
    assert histories.has_forgotten({"a": (DiskPosition(30, 2, 10),)})


def test_log_that_is_older_than_its_own_history_needs_no_witness():
    assert RollbackDetector("a", STORED, 2, 6).is_log_older
    assert not RollbackDetector("a", STORED, 2, 7).is_log_older


def test_member_that_was_away_for_many_starts_accuses_nobody():
    stored = STORED
    for start in range(40, 42 + MAX_STARTS):
        stored = started(stored, start).table(with_own=True)
    assert not started(stored, 99).has_forgotten(STORED)


@pytest.mark.parametrize("sender", ["a", "c"])
def test_later_start_of_a_disk_that_was_rolled_back_does_not_erase_the_proof(sender):
    proof = started(STORED, 30).table(with_own=True)
    restored = started(STORED, 40)
    witness = RollbackDetector("b", proof, 0, 0)
    witness.merge(sender, restored.table(with_own=True))
    assert restored.has_forgotten(witness.table(with_own=False))
