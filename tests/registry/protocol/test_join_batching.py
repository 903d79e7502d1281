"""Which requests to join wait for others, and for how long; and which node connects first afterwards."""

from __future__ import annotations

from math import inf

import pytest

from tests.registry.protocol.membership.test_parts import alive
from zmesh.registry.protocol.join_batching import (
    CHECK_INTERVAL_S,
    FEW_MISSING_S,
    MANY_MISSING_S,
    MAX_WAIT_S,
    NEWCOMER_S,
    DialOrder,
    JoinBatcher,
)
from zmesh.registry.protocol.messages import ViewRequest
from zmesh.registry.protocol.view_change import BURST_SIZE

REQUEST = ViewRequest(0)
NAMES = [f"n{number}" for number in range(20)]


def batcher_of(names: list[str], open_handshakes: int = 0) -> JoinBatcher:
    batcher = JoinBatcher(lambda: open_handshakes)
    for name in names:
        batcher.introduced(0.0, name)
    return batcher


def test_a_few_newcomers_never_wait_however_many_strangers_connect() -> None:
    batcher = batcher_of(NAMES[:BURST_SIZE], open_handshakes=1000)
    assert not any(batcher.try_hold(0.0, name, REQUEST) for name in NAMES[:BURST_SIZE])
    assert batcher.due == inf


def test_many_wait_for_each_other_however_slowly_they_come() -> None:
    batcher = batcher_of(NAMES)
    for number, name in enumerate(NAMES):
        now = number * FEW_MISSING_S * 0.9
        assert (batcher.release(now) if number else {}, batcher.try_hold(now, name, REQUEST)) == ({}, True)
    assert list(batcher.release(now + 2 * CHECK_INTERVAL_S)) == NAMES
    assert batcher.due == inf


def test_nobody_waits_long_for_those_that_never_come() -> None:
    for asking, wait_s in ((NAMES[1:], FEW_MISSING_S), (NAMES[:1], MANY_MISSING_S)):
        batcher = batcher_of(NAMES)
        assert all(batcher.try_hold(0.0, name, REQUEST) for name in asking)
        assert (batcher.release(wait_s - CHECK_INTERVAL_S), list(batcher.release(wait_s))) == ({}, asking)


def test_an_endless_burst_is_admitted_in_batches() -> None:
    batcher = batcher_of(NAMES, open_handshakes=100)
    batcher.try_hold(0.0, "n0", REQUEST)
    batcher.try_hold(MAX_WAIT_S, "n1", REQUEST)
    assert list(batcher.release(MAX_WAIT_S)) == ["n0", "n1"]
    for name in NAMES[2:]:
        batcher.introduced(MAX_WAIT_S, name)
    assert not batcher.try_hold(MAX_WAIT_S, "n0", REQUEST), "it has waited once"


def test_a_newcomer_that_leaves_is_not_proposed_afterwards() -> None:
    batcher = batcher_of(NAMES)
    for name in NAMES:
        batcher.try_hold(0.0, name, REQUEST)
    batcher.forget("n0")
    assert batcher.held() == NAMES[1:]
    assert list(batcher.release(MAX_WAIT_S)) == NAMES[1:]


def begins(own: str, before: list[str], after: list[str], new: str) -> bool:
    """Whether a node speaks to a new member within a second. All have started at once, so the names decide."""
    first_word = DialOrder()
    for names in (before, after):
        first_word.follow({name: alive(name) for name in names})
    wait_s = first_word.wait_s(alive(own), alive(new))
    assert wait_s < 1.0 or wait_s == NEWCOMER_S
    return wait_s < 1.0


@pytest.mark.parametrize("own_view", [["n0"], ["n0", "n1"]])
def test_a_node_that_was_alone_or_in_a_small_view_of_its_own_connects_first(own_view: list[str]) -> None:
    assert begins("n0", own_view, NAMES, "n5")


def test_a_member_lets_a_newcomer_connect_first() -> None:
    assert not begins("n0", NAMES[:9], NAMES[:10], "n9")


def test_of_two_that_take_each_other_for_newcomers_one_connects_first() -> None:
    before = NAMES[:8]
    assert not begins("n8", [*before, "n8"], NAMES[:10], "n9")
    assert begins("n9", [*before, "n9"], NAMES[:10], "n8")


def batches_of_stream(gap_s: float, timeout_scale: float) -> list[int]:
    """The sizes of the batches in which 40 nodes are admitted that arrive one by one."""
    batcher = JoinBatcher(lambda: 0, timeout_scale)
    sizes = []
    for number in range(40):
        now = number * gap_s
        if batcher.due <= now:
            sizes.append(len(batcher.release(now)))
        batcher.introduced(now, f"n{number}")
        if not batcher.try_hold(now, f"n{number}", REQUEST):
            sizes.append(1)
    sizes.append(len(batcher.release(now + 0.26 * timeout_scale)))
    return [size for size in sizes if size]


@pytest.mark.parametrize("timeout_scale", [1, 10])
def test_more_than_eight_single_joins_per_second_share_a_view(timeout_scale: float) -> None:
    assert batches_of_stream(0.12 * timeout_scale, timeout_scale) == [1] * 8 + [32]
    assert batches_of_stream(0.13 * timeout_scale, timeout_scale) == [1] * 40
