"""What a node remembers of the audit logs that it has signed for others."""

from __future__ import annotations

from zmesh.monitoring.witness import ANSWER_BYTES, MAX_SIGNED, SignedLogs
from zmesh.security.audit import LogEnd
from zmesh.security.audit_check import Checkpoint


def signed_to(logs: SignedLogs, *numbers: int, log: str = "first", size: int = 700) -> None:
    for number in numbers:
        checkpoint = Checkpoint("mesh", "desk", log, number, f"hash {number}", "lamp", 0)
        logs.add("key", checkpoint, f"{log} {number}".encode().ljust(size))


def kept(logs: SignedLogs, key: str = "key") -> list[str]:
    return [proof.decode().strip() for proof in logs.proofs("desk", key)]


def test_the_newest_signature_is_kept_and_older_ones_ever_further_apart() -> None:
    logs = SignedLogs()
    signed_to(logs, *range(10, 1010, 10))
    numbers = [int(each.split()[1]) for each in kept(logs)]
    assert len(numbers) == MAX_SIGNED
    assert (numbers[0], numbers[-1]) == (10, 1000)
    assert numbers == sorted(numbers)


def test_an_end_that_goes_on_is_no_contradiction() -> None:
    logs = SignedLogs()
    signed_to(logs, 10, 20)
    assert logs.contradiction("desk", "key", LogEnd("first", 20, "hash 20")) is None
    assert logs.contradiction("desk", "key", LogEnd("first", 21, "any")) is None


def test_an_end_that_was_cut_off_changed_or_replaced_is_one() -> None:
    logs = SignedLogs()
    signed_to(logs, 10, 20)
    for end in (LogEnd("first", 19, "hash 19"), LogEnd("first", 20, "changed"), LogEnd("second", 500, "any")):
        found = logs.contradiction("desk", "key", end)
        assert found is not None
        assert found[0].number == 20
        assert logs.note_contradiction("desk", "key", end.log) is (end.number != 20)  # told once for each log


def test_a_machine_that_was_made_anew_may_begin_a_log() -> None:
    logs = SignedLogs()
    signed_to(logs, 10)
    assert logs.contradiction("desk", "another key", LogEnd("second", 1, "any")) is None
    assert kept(logs, "another key") == []


def test_an_answer_fits_into_one_record() -> None:
    logs = SignedLogs()
    for log in ("first", "second", "third"):
        signed_to(logs, *range(1, 7), log=log, size=2000)
    assert sum(map(len, logs.proofs("desk", "key"))) <= ANSWER_BYTES
    assert kept(logs)[-1] == "third 6"
