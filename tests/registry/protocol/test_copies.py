"""What proves a copy of a machine, and what does not. tests/node/simulated/test_copies.py has whole nodes."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from zmesh.base.records import Contact
from zmesh.registry.protocol.copies import MAX_ANSWER_DELAY_S, Copies, Home

KEY = b"k" * 32
FIRST = Contact("desk", 1, ("10.0.0.1",), 7650, "m1")
SECOND = Contact("desk", 1, ("10.0.0.2",), 7650, "m2")


def start(now: float, place: bytes, process: int, *keys: bytes, node_id: str = "desk") -> Copies:
    return Copies(now, Home(place, ("desk",), keys or (KEY,)), node_id, process, dead_after_s=2.0)


def test_claim_without_the_machines_key_proves_nothing() -> None:
    older = start(0.0, b"a", 1, b"x" * 32)
    younger = start(50.0, b"b", 2)
    assert younger.receive_claim(60.0, FIRST, older.claim(60.0, FIRST), SECOND) is None
    assert younger.oldest() is None
    assert younger.next_deadline() is None


def test_one_common_key_proves_a_copy() -> None:
    older = start(0.0, b"a", 1, b"x" * 32, KEY)
    younger = start(50.0, b"b", 2, KEY, b"y" * 32)
    assert younger.receive_claim(60.0, FIRST, older.claim(60.0, FIRST), SECOND) is not None
    assert younger.waits_for(younger.oldest())


def test_claim_is_valid_only_unchanged_and_from_its_author() -> None:
    claim = start(0.0, b"a", 1).claim(60.0, FIRST)
    receiver = start(50.0, b"b", 2)
    assert receiver.receive_claim(60.0, replace(FIRST, node_id="lamp"), claim, SECOND) is None
    assert receiver.receive_claim(60.0, FIRST, replace(claim, age_ms=10**9), SECOND) is None


def test_answer_is_valid_only_soon_and_for_the_process_that_has_asked() -> None:
    asker = start(50.0, b"b", 2)
    answer = start(0.0, b"a", 1).receive_claim(60.0, SECOND, asker.claim(60.0, SECOND), FIRST)
    assert not start(50.0, b"b", 3).receive_answer(60.0, answer)
    assert not asker.receive_answer(61.0 + MAX_ANSWER_DELAY_S, answer)
    assert asker.receive_answer(60.0, answer)


def test_suspect_that_never_answers_is_dialled_for_a_while_and_changes_nothing() -> None:
    copies = start(0.0, b"a", 1)
    copies.suspect(10.0, SECOND)
    dialled = []
    while (due := copies.next_deadline()) is not None:
        dialled += copies.handle_timeout(due)
        assert copies.oldest() is None
    assert dialled == [SECOND] * 5


@pytest.mark.parametrize(
    ("place", "node_id", "is_copy"),
    [
        (b"dir+boot", "desk/2", False),
        (b"dir+BOOT", "desk/2", True),
        (b"DIR+boot", "desk/2", True),
        (b"dir+boot", "desk", True),
    ],
)
def test_copy_has_another_place_or_the_same_name(place: bytes, node_id: str, is_copy: bool) -> None:
    sender = replace(SECOND, node_id=node_id)
    claim = start(0.0, place, 2, node_id=node_id).claim(1.0, sender)
    copies = start(0.0, b"dir+boot", 1)
    assert copies.receive_claim(1.0, sender, claim, FIRST) is not None
    assert (copies.oldest() is not None) == is_copy


@pytest.mark.parametrize("delay_s", [0.0, 0.001, 0.2, 1.5])
@pytest.mark.parametrize("gap_s", [-8.0, -2.0, -1.2, -0.3, -0.001, 0.0, 0.001, 0.3, 1.2, 2.0, 8.0])
@pytest.mark.parametrize("is_mutual", [True, False], ids=["both dial", "one dials"])
def test_exactly_one_copy_continues_and_it_is_the_clearly_older_one(
    gap_s: float, delay_s: float, is_mutual: bool
) -> None:
    one = start(10.0, b"a", 1)
    other = start(10.0 + gap_s, b"b", 2)
    dials = [(one, FIRST, other, SECOND), (other, SECOND, one, FIRST)][: 2 if is_mutual else 1]
    outcomes = []
    for now in range(20, 100, 4):
        claims = [asker.claim(now, own) for asker, own, _, _ in dials]
        answers = [
            asked.receive_claim(now + delay_s, sender, claim, own)
            for (_, sender, asked, own), claim in zip(dials, claims, strict=True)
        ]
        for (asker, *_), answer in zip(dials, answers, strict=True):
            assert asker.receive_answer(now + 2 * delay_s, answer)
        outcomes.append((one.waits_for(one.oldest()), other.waits_for(other.oldest())))
    assert (False, False) not in outcomes
    (outcome,) = set(outcomes[3:])
    assert outcome != (True, True)
    if abs(gap_s) > 2 * delay_s + 0.003:
        assert outcome == (gap_s < 0, gap_s > 0)
