"""A quiet group beats once per second, wakes for work or a sign of failure, and replaces a silent leader in time."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from statistics import mean
from typing import Any

import pytest

from tests.state.protocol.raft.group import GROUP_ID, Group
from zmesh.state.protocol.raft.messages import (
    Append,
    Appended,
    RaftSettings,
    ReadsReady,
    Rest,
    Role,
    VoteAnswer,
    VoteRequest,
)

HEARTBEAT_S = 0.2


def heartbeats(group: Group, seconds: float, to: str = "b") -> list[tuple[float, type]]:
    """Let time pass, and return the time and kind of each heartbeat of the leader "a" to one member."""
    found = []
    end = group.now + seconds
    while min(raft.next_deadline() for raft in group.rafts.values()) <= end:
        group.time_out(min(group.rafts, key=lambda name: group.rafts[name].next_deadline()))
        found += [(group.now, type(what)) for name, sender, what in group.waiting if (name, sender) == (to, "a")]
        group.run()
    group.now = end
    return found


def intervals_s(beats: list[tuple[float, type]]) -> set[float]:
    return {round(later - earlier, 3) for (earlier, _), (later, _) in pairwise(beats)}


def settle(group: Group) -> None:
    """Elect "a", and wait until its timeouts are no longer stretched by the late timer that this takes."""
    group.elect("a")
    group.pass_time(25.0)


def resting_group(names: str = "abc", learners: str = "", start: float = 0.0) -> Group:
    """A group whose leader "a" has just got the answers to a ``Rest``. ``start`` varies the random timeouts."""
    group = Group(names, learners=learners)
    group.now = start
    for name in group.rafts:
        group.restart(name)
    settle(group)
    group.time_out("a")
    group.run()
    assert group.rafts["a"].next_deadline() == pytest.approx(group.now + 1.0)
    return group


def test_a_group_beats_once_per_second_after_three_quiet_seconds() -> None:
    group = resting_group(learners="d")
    term = group.rafts["a"].state.term
    group.write("a", "x")
    assert {kind for _, kind in heartbeats(group, 2.9)} == {Append}
    group.pass_time(0.4)
    beats = heartbeats(group, 600.0)
    assert intervals_s(beats) == {1.0}
    assert {kind for _, kind in beats} == {Rest}
    for raft in group.rafts.values():
        assert (raft.status(group.now).leader, raft.state.term) == ("a", term)
        assert raft.state.timeout_scale.factor(group.now) == 1, "a pause is no delay"


@pytest.mark.parametrize("down", ["b", "d"], ids=["voter", "learner"])
def test_a_group_never_rests_while_the_mesh_lists_a_member_as_down(down: str) -> None:
    group = resting_group(learners="d")
    group.rafts["a"].state.is_up = lambda name: name != down
    beats = heartbeats(group, 20.0, to="c")
    assert intervals_s(beats) == {HEARTBEAT_S}
    assert {kind for _, kind in beats} == {Append}


def test_a_group_with_a_silent_member_does_not_rest() -> None:
    group = resting_group()
    group.cut["c"] = None
    group.pass_time(1.1)
    beats = heartbeats(group, 20.0)
    assert intervals_s(beats) == {HEARTBEAT_S}
    assert {kind for _, kind in beats} == {Append}


def test_a_group_does_not_rest_while_a_member_lacks_entries() -> None:
    group = resting_group()
    group.write("a", "x")
    for _ in range(30):
        group.time_out("a")
        group.run(lambda to, sender, _: to != "c" or sender == "a")  # The disk of "c" is stalled.
        assert group.rafts["a"].next_deadline() <= group.now + HEARTBEAT_S


def test_a_group_does_not_rest_while_its_timeouts_are_stretched() -> None:
    group = resting_group()
    group.now += 1.7
    assert {kind for _, kind in heartbeats(group, 7.0)} == {Append}
    group.pass_time(7.0)
    assert {kind for _, kind in heartbeats(group, 3.0)} == {Rest}


WAKES: dict[str, Callable[[Group], Any]] = {
    "write": lambda group: group.write("a", "x"),
    "read": lambda group: group.do("a", group.rafts["a"].read(group.now)[1]),
    "change of members": lambda group: group.do("a", group.rafts["a"].change(group.now, "ab", "c")[1]),
    "lost connection": lambda group: group.do("a", group.rafts["a"].peer_lost(group.now, "c")),
    "pre-vote": lambda group: group.tell("a", "c", VoteRequest(GROUP_ID, 9, 9, 9, is_pre_vote=True, is_transfer=False)),
}


@pytest.mark.parametrize("cause", WAKES)
@pytest.mark.parametrize("after_s", [0.05, 0.5, 0.95])
def test_work_or_a_sign_of_failure_wakes_the_group(cause: str, after_s: float) -> None:
    group = resting_group()
    group.pass_time(after_s)
    woke_at = group.now
    WAKES[cause](group)
    group.run()
    group.pass_time(0.02)
    beats = heartbeats(group, 2.9)
    assert beats[0][0] <= woke_at + HEARTBEAT_S
    assert intervals_s(beats) == {HEARTBEAT_S}
    group.pass_time(0.5)
    assert intervals_s(heartbeats(group, 5.0)) == {1.0}


def test_a_lost_order_to_take_over_is_repeated_at_the_usual_interval() -> None:
    group = resting_group()
    group.rafts["a"].transfer(group.now, "b")
    group.pass_time(HEARTBEAT_S + 0.01)
    assert group.leaders == ["b"]


def test_a_write_and_a_read_at_rest_wait_for_no_timer() -> None:
    group = resting_group()
    read_id, effects = group.rafts["a"].read(group.now)
    group.do("a", effects)
    assert ReadsReady(read_id) not in group.members["a"].seen, "a pause is no lease"
    group.write("a", "x")
    group.run()
    assert ReadsReady(read_id) in group.members["a"].seen
    assert group.members["a"].applied == [b"x"]


def renew(group: Group) -> ReadsReady:
    """Begin a read as for a lease renewal, and return the effect that will release it."""
    read_id, effects = group.rafts["a"].read(group.now, is_urgent=False)
    group.do("a", effects)
    return ReadsReady(read_id)


def test_a_renewal_is_confirmed_without_ending_the_rest() -> None:
    group = resting_group()
    rested_at = group.now
    group.pass_time(0.05)
    ready = renew(group)
    assert ready not in group.members["a"].seen
    group.run()
    assert ready in group.members["a"].seen
    assert min(group.rafts[name].next_deadline() for name in "bc") >= rested_at + 1.8
    assert heartbeats(group, 1.0) == [(pytest.approx(rested_at + 1.0), Rest)]


def test_frequent_renewals_replace_the_heartbeats_of_a_rest_too() -> None:
    group = resting_group()
    for _ in range(60):
        renew(group)
        group.run()
        assert heartbeats(group, 0.05) == []


def test_the_lost_questions_of_a_renewal_are_repeated_at_the_usual_interval() -> None:
    group = resting_group("abcde")
    group.pass_time(0.05)
    ready = renew(group)
    group.run(lambda to, sender, _: "b" in (to, sender))
    group.time_out("a")
    group.waiting.clear()
    group.pass_time(HEARTBEAT_S)
    assert ready in group.members["a"].seen


@pytest.mark.parametrize("is_question_answered", [False, True])
def test_a_lost_rest_is_repeated_at_the_usual_interval(is_question_answered: bool) -> None:
    group = resting_group()
    group.time_out("a")
    sent_at = group.now
    group.waiting = [item for item in group.waiting if item[0] != "b"]
    group.run()
    if is_question_answered:
        renew(group)
        group.run()
    assert heartbeats(group, 0.3) == [(pytest.approx(sent_at + HEARTBEAT_S), Append)]


def test_a_delayed_heartbeat_does_not_shorten_the_pause() -> None:
    group = resting_group()
    follower = group.rafts["b"]
    deadline = follower.next_deadline()
    group.tell("b", "a", Append(GROUP_ID, follower.state.term, 1, 0, 0, 0, ()))
    assert follower.next_deadline() == deadline
    assert follower.hears_leader(group.now + 1.79)


@pytest.mark.parametrize("start", range(10))
def test_a_heartbeat_at_rest_may_be_as_late_as_any_other(start: int) -> None:
    group = resting_group(start=start)
    group.now += 1.0 + 0.79
    assert all(group.rafts[name].next_deadline() > group.now for name in "bc")
    request = VoteRequest(GROUP_ID, 9, 9, 9, is_pre_vote=True, is_transfer=False)
    assert group.tell("b", "c", request) == []
    group.pass_time(5.0)
    assert group.leaders == ["a"]


@pytest.mark.parametrize("names", ["abc", "abcde"])
@pytest.mark.parametrize("start", range(10))
def test_a_silent_leader_at_rest_is_replaced_and_steps_down_within_two_seconds(names: str, start: int) -> None:
    group = resting_group(names, start=start)
    group.cut["a"] = None
    group.pass_time(2.001)
    assert len(group.leaders) == 1
    assert group.leaders != ["a"]


def test_a_leader_that_is_woken_without_a_majority_steps_down_after_the_usual_timeout() -> None:
    group = resting_group()
    group.cut["a"] = None
    group.write("a", "x")
    group.pass_time(1.0 + HEARTBEAT_S + 0.001)
    assert group.leaders == []


@pytest.mark.parametrize("start", range(10))
def test_recent_delays_stretch_the_timeout_after_a_pause(start: int) -> None:
    group = resting_group(start=start)
    follower = group.rafts["b"]
    follower.state.timeout_scale.record_delay(group.now, 2.0)
    group.tell("b", "a", Rest(GROUP_ID, follower.state.term, 1, 0, 0, 0, ()))
    assert follower.next_deadline() >= group.now + 0.8 + 5.0


def test_a_rest_adds_little_to_the_mean_time_until_an_election() -> None:
    def election_s(trial: int, settings: RaftSettings) -> float:
        group = Group("abc", settings=settings)
        group.now = trial
        for name in group.rafts:
            group.restart(name)
        settle(group)
        group.pass_time(trial / 100)
        return min(group.rafts[name].next_deadline() for name in "bc") - group.now

    resting_s = mean(election_s(trial, RaftSettings()) for trial in range(100))
    awake_s = mean(election_s(trial, RaftSettings(rest_after_s=60.0)) for trial in range(100))
    assert resting_s <= 1.15 * awake_s


def test_followers_that_time_out_together_after_a_rest_do_not_split_the_vote() -> None:
    group = resting_group()
    term = group.rafts["a"].state.term
    group.cut["a"] = None
    group.time_out("b")
    group.time_out("c")
    group.run(lambda _to, _sender, what: not isinstance(what, VoteAnswer | Appended))
    group.run()
    assert (group.rafts["b"].role, group.rafts["b"].state.term) == (Role.LEADER, term + 1)
