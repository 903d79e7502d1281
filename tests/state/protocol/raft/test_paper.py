"""The rules of the paper and the thesis, one test each, in their order.

P: Ongaro, Ousterhout, "In search of an understandable consensus algorithm (extended version)", 2014, by section.
T: Ongaro, "Consensus: bridging theory and practice", 2014, by section.
"""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from tests.state.protocol.raft.group import DISK, GROUP_ID, Group
from zmesh.state.protocol.raft.messages import (
    Append,
    Appended,
    Apply,
    EntryBatch,
    EntryKind,
    HardState,
    Persist,
    RaftEffect,
    ReadsReady,
    Rejected,
    Role,
    RoleChanged,
    Send,
    TimeoutNow,
    VoteAnswer,
    VoteRequest,
)


def sent(effects: list[RaftEffect], kind: type) -> list[Any]:
    return [effect.message for effect in effects if isinstance(effect, Send) and isinstance(effect.message, kind)]


def entries(term: int, *payloads: bytes) -> tuple[EntryBatch, ...]:
    return (EntryBatch(term, EntryKind.COMMAND, list(payloads)),)


def append(term: int, previous: tuple[int, int], runs: tuple[EntryBatch, ...] = (), commit: int = 0) -> Append:
    return Append(GROUP_ID, term, 1, *previous, commit, runs)


def ask_for_vote(term: int, last: tuple[int, int] = (0, 0), **how: bool) -> VoteRequest:
    return VoteRequest(GROUP_ID, term, *last, how.get("is_pre_vote", False), how.get("is_transfer", False))


def votes(group: Group, name: str, sender: str, request: VoteRequest) -> list[bool]:
    """What a node answers, its disk included."""
    group.do(name, group.tell(name, sender, request))
    group.run(lambda _, who, __: who == DISK)
    answers = [what.is_granted for to, _, what in group.waiting if to == sender and isinstance(what, VoteAnswer)]
    group.waiting.clear()
    return answers


def disk_only(_: str, sender: str, __: object) -> bool:
    return sender == DISK


# -- P 5.1: terms ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("role", [Role.FOLLOWER, Role.CANDIDATE, Role.LEADER])
def test_a_node_that_sees_a_later_term_adopts_it_and_follows(role: Role) -> None:
    group = Group("abc")
    raft = group.rafts["a"]
    if role is Role.LEADER:
        group.elect("a")
    elif role is Role.CANDIDATE:
        group.do("a", raft.receive(0.0, "b", append(1, (0, 0))))
        group.do("a", raft.receive(0.0, "b", TimeoutNow(GROUP_ID, 1)))
    assert raft.role is role
    group.do("a", group.tell("a", "c", append(7, (0, 0))))
    assert (raft.role, raft.status(0.0).leader, raft.status(0.0).term) == (Role.FOLLOWER, "c", 7)


def test_a_message_of_an_earlier_term_is_rejected_with_the_present_term() -> None:
    group = Group("abc")
    raft = group.add("a", term=5)
    effects = group.tell("a", "b", append(4, (0, 0), entries(4, b"x")))
    assert [answer.term for answer in sent(effects, Rejected)] == [5]
    assert raft.status(0.0).last_index == 0
    assert votes(group, "a", "b", ask_for_vote(4)) == [False]


def test_a_leader_that_hears_of_a_later_term_leads_no_more() -> None:
    group = Group("abc")
    raft = group.elect("a")
    effects = raft.receive(group.now, "b", Rejected(GROUP_ID, 9, 0, 0, 0, 0))
    assert RoleChanged(Role.FOLLOWER, 9, "") in effects


# -- P 5.2: elections --------------------------------------------------------------------------------------------------


def test_a_follower_that_hears_no_leader_for_an_election_timeout_campaigns() -> None:
    group = Group("abc")
    least_s, most_s = group.settings.election_timeout_s
    assert least_s <= group.rafts["a"].next_deadline() <= most_s
    group.time_out("a")
    assert group.rafts["a"].role is Role.PRE_CANDIDATE


def test_timeouts_are_drawn_again_each_time() -> None:
    group = Group("abc")
    group.cut = {"b": None, "c": None}
    waits = []
    for _ in range(10):
        before = group.now
        group.time_out("a")
        waits.append(round(group.now - before, 6))
    assert len(dict.fromkeys(waits)) == 10


def test_a_leader_beats_and_so_stays() -> None:
    group = Group("abc")
    raft = group.elect("a")
    group.pass_time(20.0)
    assert group.leaders == ["a"]
    assert raft.status(group.now).term == 1


def test_an_idle_leader_sends_heartbeats_alone() -> None:
    group = Group("abc")
    raft = group.elect("a")
    group.pass_time(1.0)
    for _ in range(5):
        group.now = raft.next_deadline()
        effects = raft.handle_timeout(group.now)
        group.do("a", effects)
        assert [message.batches for message in sent(effects, Append)] == [(), ()]
        assert len(effects) == 2
        group.run()


def test_a_candidate_takes_a_new_term_and_votes_for_itself_on_its_disk_before_it_asks() -> None:
    group = Group("abc")
    group.time_out("a")
    group.run(lambda _, sender, __: sender != DISK)
    assert group.members["a"].hard_state == HardState(0, "")
    assert not [what for _, sender, what in group.waiting if sender == "a" and isinstance(what, VoteRequest)]
    group.step(disk_only)
    assert group.members["a"].hard_state == HardState(1, "a")
    asked = [to for to, sender, what in group.waiting if sender == "a" and isinstance(what, VoteRequest)]
    assert asked == ["b", "c"]


@pytest.mark.parametrize(("names", "needed"), [("a", 0), ("ab", 1), ("abc", 1), ("abcd", 2), ("abcde", 2)])
def test_a_majority_of_votes_makes_a_leader(names: str, needed: int) -> None:
    group = Group(names)
    raft = group.rafts["a"]
    group.time_out("a")
    group.run(disk_only)
    for is_pre_vote in (True, False):
        group.run(disk_only)
        for voter in names[1 : needed + 1]:
            assert raft.role is not Role.LEADER
            group.do("a", group.tell("a", voter, VoteAnswer(GROUP_ID, 1, True, is_pre_vote)))
    assert raft.role is Role.LEADER


def test_one_voter_votes_once_however_often_its_answer_comes() -> None:
    group = Group("abcde")
    group.time_out("a")
    for _ in range(5):
        group.do("a", group.tell("a", "b", VoteAnswer(GROUP_ID, 1, True, True)))
    assert group.rafts["a"].role is Role.PRE_CANDIDATE


def test_a_node_votes_for_one_in_a_term() -> None:
    group = Group("abc")
    assert votes(group, "a", "b", ask_for_vote(3)) == [True]
    assert votes(group, "a", "c", ask_for_vote(3)) == [False]
    assert votes(group, "a", "b", ask_for_vote(3)) == [True]
    assert votes(group, "a", "c", ask_for_vote(4)) == [True]


def test_a_vote_is_remembered_by_the_next_process() -> None:
    group = Group("abc")
    assert votes(group, "a", "b", ask_for_vote(3)) == [True]
    group.restart("a")
    assert votes(group, "a", "c", ask_for_vote(3)) == [False]


def test_a_vote_is_sent_only_when_it_is_on_the_disk() -> None:
    group = Group("abc")
    group.do("a", group.tell("a", "b", ask_for_vote(3)))
    assert [sender for _, sender, _ in group.waiting] == [DISK]
    group.step()
    assert [what for _, _, what in group.waiting] == [VoteAnswer(GROUP_ID, 3, True, False)]


def test_a_candidate_follows_the_leader_of_its_term() -> None:
    group = Group("abc")
    group.time_out("a")
    group.do("a", group.tell("a", "b", VoteAnswer(GROUP_ID, 1, True, True)))
    assert group.rafts["a"].role is Role.CANDIDATE
    group.do("a", group.tell("a", "b", append(1, (0, 0))))
    assert (group.rafts["a"].role, group.rafts["a"].status(0.0).leader) == (Role.FOLLOWER, "b")


def test_after_a_split_vote_there_is_another_election() -> None:
    group = Group("ab")
    for name in "ab":
        group.do(name, group.tell(name, "x", append(1, (0, 0))))
        group.do(name, group.tell(name, "x", TimeoutNow(GROUP_ID, 1)))
    group.run()
    assert group.leaders == []
    group.pass_time(10.0)
    assert len(group.leaders) == 1


# -- P 5.3: the log ----------------------------------------------------------------------------------------------------


def test_entries_go_to_a_majority_at_once_while_the_leader_writes_its_own() -> None:
    group = Group("abcde")
    group.elect("a")
    group.write("a", "x", "y")
    kinds = [(to, type(what)) for to, _, what in group.waiting]
    assert kinds == [("b", Append), ("c", Append), ("a", Persist)]
    messages = [what for _, _, what in group.waiting[:2]]
    assert messages[0] is messages[1], "to be encoded once"
    assert messages[0].batches == entries(1, b"x", b"y")


def test_spare_followers_get_the_entries_of_some_milliseconds_together() -> None:
    group = Group("abc")
    group.elect("a")
    for command in "xyz":
        group.write("a", command)
        group.run()
    assert group.members["a"].applied == [b"x", b"y", b"z"]
    group.time_out("a")
    assert group.now <= 2.0 + 0.003
    assert [what.batches for to, _, what in group.waiting if to == "c"] == [entries(1, b"x", b"y", b"z")]


def test_a_silent_follower_delays_one_write_and_becomes_a_spare() -> None:
    group = Group("abc")
    group.elect("a")
    group.cut = {"b": None}
    group.write("a", "x")
    group.pass_time(0.003)
    group.write("a", "y")
    group.run()
    assert group.members["a"].applied == [b"x", b"y"]


def test_a_series_of_writes_postpones_the_catch_up_for_at_most_10_ms() -> None:
    group = Group("abc")
    group.elect("a")
    group.pass_time(0.05)
    for _ in range(5):
        assert group.members["c"].applied == []
        group.write("a", "x")
        group.run()
        group.pass_time(0.0021)
    assert group.members["c"].applied == [b"x"] * 5


def test_new_writes_do_not_postpone_the_catch_up_that_replaces_a_silent_follower() -> None:
    group = Group("abc")
    group.elect("a")
    group.cut = {"b": None}
    for command in "xy":
        group.write("a", command)
        group.pass_time(0.002)
    assert group.members["a"].applied == [b"x", b"y"]


def test_a_follower_with_a_slow_disk_learns_of_a_commit_before_the_next_heartbeat() -> None:
    group = Group("abc")
    group.elect("a")
    group.write("a", "x")
    for _ in range(2):  # c gets the entry before its commit, and is still writing at the next catch-up
        group.time_out("a")
        group.run(lambda to, sender, _: (to, sender) != ("c", ""))
    group.pass_time(0.01)
    assert group.members["c"].applied == [b"x"]


def test_a_new_commit_index_is_not_answered_but_the_next_heartbeat_is() -> None:
    group = Group("abc")
    group.elect("a")
    group.pass_time(0.05)
    group.write("a", "x")
    group.run()
    for answers in (0, 1):
        group.time_out("a")
        group.run(lambda to, _sender, _what: to != "a")
        assert group.members["b"].applied == [b"x"]
        assert [sender for _, sender, _ in group.waiting].count("b") == answers
        group.run()
        group.pass_time(0.01)


def test_a_read_that_brings_a_new_commit_index_is_answered() -> None:
    group = Group("ab")
    leader = group.elect("a")
    group.write("a", "x")
    group.run()
    read_id, effects = leader.read(group.now)
    group.do("a", effects)
    group.run()
    assert group.members["a"].seen[-1] == ReadsReady(read_id)


def test_a_follower_with_a_slow_disk_answers_every_second_new_commit_index() -> None:
    """Under load each heartbeat has a new commit index, and the leader must not take the follower for silent."""
    group = Group("abc")
    group.elect("a")
    group.pass_time(0.25)
    group.write("a", "w", "x", "y", "z")
    (append,) = [what for to, _, what in group.waiting if to == "b"]
    follower = group.rafts["b"]
    follower.receive(group.now, "a", append)
    heartbeats = [replace(append, commit=append.commit + count, batches=()) for count in range(1, 5)]
    assert [len(sent(follower.receive(group.now, "a", each), Appended)) for each in heartbeats] == [0, 1, 0, 1]


def test_a_read_asks_no_learner() -> None:
    group = Group("abc", learners="d")
    _, effects = group.elect("a").read(group.now)
    assert [effect.to for effect in effects] == ["b", "c"]


def test_an_entry_is_committed_when_a_majority_has_it_on_its_disks() -> None:
    group = Group("abc")
    raft = group.elect("a")
    group.write("a", "x")
    group.run(lambda to, sender, _: (to, sender) != ("a", DISK) and "c" not in (to, sender))
    assert raft.status(0.0).commit == 1, "the leader's own disk counts as any other"
    group.run(disk_only)
    assert raft.status(0.0).commit == 2
    assert group.members["a"].applied == [b"x"]


def test_followers_can_commit_without_the_leaders_disk() -> None:
    group = Group("abc")
    raft = group.elect("a")
    group.write("a", "x")
    group.time_out("a")
    group.run(lambda to, sender, _: (to, sender) != ("a", DISK))
    assert raft.status(0.0).commit == 2


def test_what_precedes_a_committed_entry_is_committed_too() -> None:
    group = Group("abc")
    for name in "abc":
        group.add(name, term=2, terms=(1, 2, 2) if name == "a" else (1,))
    group.elect("a")
    assert group.members["a"].applied == [b"1.1", b"2.2", b"3.2"]


def test_followers_apply_what_the_leader_has_committed_in_order() -> None:
    group = Group("abc")
    group.elect("a")
    for command in "xyz":
        group.write("a", command)
    group.run()
    group.pass_time(0.1)
    assert [member.applied for member in group.members.values()] == [[b"x", b"y", b"z"]] * 3


def test_a_follower_refuses_entries_after_one_that_it_has_not() -> None:
    group = Group("abc")
    raft = group.add("a", term=2, terms=(1, 2))
    for previous in ((3, 2), (2, 1)):
        effects = group.tell("a", "b", append(2, previous, entries(2, b"x")))
        assert len(sent(effects, Rejected)) == 1
        assert raft.status(0.0).last_index == 2


LEADER = (1, 1, 1, 4, 4, 5, 5, 6, 6, 6)  # of figure 7, and what its followers may have


@pytest.mark.parametrize(
    "follower",
    [
        pytest.param((1, 1, 1, 4, 4, 5, 5, 6, 6), id="a lacks one"),
        pytest.param((1, 1, 1, 4), id="b lacks many"),
        pytest.param((1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6), id="c has one more"),
        pytest.param((1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7), id="d has two more"),
        pytest.param((1, 1, 1, 4, 4, 4, 4), id="e lacks some and has others"),
        pytest.param((1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3), id="f has been elsewhere"),
    ],
)
def test_a_leader_makes_a_followers_log_like_its_own(follower: tuple[int, ...]) -> None:
    group = Group("abc")
    for name in "abc":
        group.add(name, term=7, terms=follower if name == "b" else LEADER)
    group.cut = {"b": None}
    group.elect("a")
    group.cut = {}
    group.pass_time(1.0)
    assert group.members["b"].entries == group.members["a"].entries
    assert len(group.members["a"].entries) == len(LEADER) + 1


def test_one_refusal_is_enough_for_each_term_in_which_the_logs_differ() -> None:
    group = Group("abc")
    for name in "abc":
        group.add(name, term=7, terms=(1, *(2,) * 50, *(3,) * 50) if name == "b" else (1, *(4,) * 100, *(5,) * 100))
    refusals = 0
    group.cut = {"b": None}
    group.elect("a")
    group.cut = {}
    group.now += group.settings.heartbeat_s
    group.time_out("a")
    while group.waiting:
        if isinstance(group.waiting[0][2], Rejected):
            refusals += 1
        group.step()
    assert refusals <= 3
    assert group.members["b"].entries == group.members["a"].entries


def test_an_append_that_comes_late_takes_nothing_away() -> None:
    group = Group("abc")
    raft = group.rafts["a"]
    group.do("a", group.tell("a", "b", append(1, (0, 0), entries(1, b"x", b"y", b"z"))))
    group.do("a", group.tell("a", "b", append(1, (0, 0), entries(1, b"x"))))
    assert raft.status(0.0).last_index == 3
    assert not [what for _, _, what in group.waiting if isinstance(what, Persist) and what.truncate_from]


def test_an_answer_says_what_is_on_the_disk_and_not_what_has_come() -> None:
    group = Group("abc")
    group.do("a", group.tell("a", "b", append(1, (0, 0))))
    group.run(disk_only)  # the term
    group.waiting.clear()
    assert sent(group.tell("a", "b", append(1, (0, 0), entries(1, b"x"))), Appended) == []
    assert [answer.match for answer in sent(group.tell("a", "b", append(1, (1, 1))), Appended)] == [0]
    assert [answer.match for answer in sent(group.rafts["a"].persisted(0.0, 2), Appended)] == [1]


def test_what_is_proposed_to_a_follower_is_not_taken_and_it_says_who_leads() -> None:
    group = Group("abc")
    group.elect("a")
    assert group.rafts["b"].propose(group.now, [b"x"]) == (range(0), [])
    assert group.rafts["b"].status(0.0).leader == "a"


# -- P 5.4: safety -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("ours", "tsuccessors", "is_granted"),
    [
        ((1,), (1, 1), True),
        ((1,), (2, 1), True),
        ((1, 1), (1, 1), False),
        ((1, 1), (1, 2), True),
        ((1, 2), (5, 1), False),
        ((), (0, 0), True),
    ],
)
def test_nobody_votes_for_a_log_that_may_lack_something(
    ours: tuple[int, ...], tsuccessors: tuple[int, int], is_granted: bool
) -> None:
    group = Group("abc")
    group.add("a", term=2, terms=ours)
    assert votes(group, "a", "b", ask_for_vote(3, tsuccessors)) == [is_granted]
    assert votes(group, "a", "b", ask_for_vote(4, tsuccessors, is_pre_vote=True)) == [is_granted]


def test_entries_of_earlier_terms_are_not_committed_by_counting() -> None:
    """Figure 8: one that a majority has can still be lost, until one of the leader's own term follows it."""
    group = Group("abc")
    for name in "abc":
        group.add(name, term=4, terms=(1, 2))
    group.time_out("a")
    group.run(lambda _, __, what: not isinstance(what, Append))
    raft = group.rafts["a"]
    assert raft.role is Role.LEADER
    effects = raft.receive(group.now, "b", Appended(GROUP_ID, 5, 9, 2))
    assert not [effect for effect in effects if isinstance(effect, Apply)]
    effects = raft.receive(group.now, "b", Appended(GROUP_ID, 5, 9, 3))
    assert [effect.first for effect in effects if isinstance(effect, Apply)] == [1]


def test_a_new_leader_begins_with_an_entry_of_its_own() -> None:
    group = Group("abc")
    group.elect("a")
    assert group.members["a"].entries == {1: (1, EntryKind.NO_OP, b"")}
