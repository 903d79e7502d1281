"""How nodes that are cut off are distinguished from nodes that have died; and the result without each rule."""

from __future__ import annotations

from zmesh.coordinator import partitions
from zmesh.coordinator.partitions import PartitionDetector

MACHINES = {name: f"machine {name}" for name in "abcdef"} | {"a2": "machine a"}


def missing(*events: tuple[float, str], until_s: float = 0.0, are_others_heard: bool = True) -> list[str]:
    """Who is missing after these nodes have fallen silent or, with a minus, have come back."""
    detector, now = PartitionDetector(), 0.0
    for now, what in events:
        if what.startswith("-"):
            detector.remove(now, what[1:])
        else:
            detector.add_silent(now, what, MACHINES[what], int(now * 1000))
        detector.classify(now, lambda: are_others_heard)
    detector.classify(max(now, until_s), lambda: are_others_heard)
    return [node.node_id for node in detector.missing()]


def test_machines_that_fall_silent_together_are_cut_off() -> None:
    apart = partitions.TOGETHER_S + 1.0
    assert missing((1.0, "b"), (2.0, "c")) == ["b", "c"]
    assert missing((1.0, "b"), (1.0 + apart, "c")) == []
    assert missing((1.0, "b"), (1.0 + partitions.TOGETHER_S, "c")) == ["b", "c"]
    assert missing((1.0, "b"), (5.0, "c"), (9.0, "d"), (9.0 + apart, "e")) == ["b", "c", "d"]


def test_the_nodes_of_one_machine_have_lost_their_power() -> None:
    assert missing((1.0, "a"), (1.0, "a2")) == []
    assert missing((1.0, "a"), (1.0, "a2"), are_others_heard=False) == ["a", "a2"]


def test_a_node_that_hears_nobody_any_more_may_be_cut_off_itself() -> None:
    detector = PartitionDetector()
    for now, name, are_others_heard in ((1.0, "b", True), (60.0, "c", False)):
        detector.add_silent(now, name, MACHINES[name], 0)
        detector.classify(now, lambda heard=are_others_heard: heard)
    assert [node.node_id for node in detector.missing()] == ["c"]  # b fell silent while c was heard


def test_one_that_stays_away_when_the_others_are_back_has_died() -> None:
    events = [(1.0, "b"), (1.0, "c"), (1.0, "d"), (9.0, "-b"), (9.5, "-c")]
    soon, later = 10.0, 10.0 + partitions.STRAGGLER_S
    assert missing(*events, until_s=soon) == ["d"]
    assert missing(*events, until_s=later) == []
    assert missing(*events[:-1], until_s=later) == ["c", "d"]  # two machines: they may still be cut off
    assert missing(*events, until_s=later - 0.6) == ["d"]
    assert missing(*events, until_s=later, are_others_heard=False) == ["d"]  # this node may be the one that is cut off


def test_the_return_of_a_node_that_was_not_missing_says_nothing_of_those_that_are() -> None:
    detector = PartitionDetector()
    for now, name, are_others_heard in ((1.0, "b", True), (60.0, "c", False)):
        detector.add_silent(now, name, MACHINES[name], 0)
        detector.classify(now, lambda heard=are_others_heard: heard)
    detector.remove(61.0, "b")
    detector.classify(62.0 + partitions.STRAGGLER_S, lambda: True)
    assert [node.node_id for node in detector.missing()] == ["c"]
