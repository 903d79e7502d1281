"""What the thesis adds to the paper, one test a rule: members, pre-votes, handing over, reads, snapshots.

Ongaro, "Consensus: bridging theory and practice", 2014, by section.
"""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from tests.state.protocol.raft.group import DISK, GROUP_ID, Group
from zmesh.errors import UsageError
from zmesh.state.protocol.raft.leader import NO_PIECE
from zmesh.state.protocol.raft.messages import (
    Append,
    Appended,
    ChangeResult,
    Configuration,
    EntryKind,
    InstallSnapshot,
    Persist,
    RaftLogEnd,
    RaftSettings,
    ReadsLost,
    ReadsReady,
    Rejected,
    Restore,
    Role,
    Send,
    SnapshotPiece,
    SnapshotPoint,
    TimeoutNow,
    VoteAnswer,
    VoteRequest,
)
from zmesh.state.protocol.raft.node import Raft

SMALL = RaftSettings(snapshot_entries=5, kept_entries=0)


def change(group: Group, voters: str, learners: str = "") -> ChangeResult:
    """Ask whoever leads; what follows is under way."""
    name = group.leaders[0]
    answer, effects = group.rafts[name].change(group.now, tuple(voters), tuple(learners))
    group.do(name, effects)
    return answer


def members(raft: Raft) -> tuple[str, str, str]:
    configuration = raft.status(0.0).configuration
    return "".join(configuration.voters), "".join(configuration.learners), "".join(configuration.outgoing)


def read(group: Group, name: str, *, is_urgent: bool = True) -> int:
    read_id, effects = group.rafts[name].read(group.now, is_urgent=is_urgent)
    group.do(name, effects)
    return read_id


def ready(group: Group, name: str) -> list[int]:
    return [effect.read_id for effect in group.members[name].seen if isinstance(effect, ReadsReady)]


def of_kind(group: Group, kind: type) -> list[Any]:
    return [what for _, _, what in group.waiting if isinstance(what, kind)]


# -- 3.10: handing over ------------------------------------------------------------------------------------------------


def test_a_leader_hands_over_to_a_voter_with_the_whole_log() -> None:
    group = Group("abc")
    raft = group.elect("a")
    group.write("a", "x")
    group.do("a", raft.transfer(group.now, "b"))
    assert of_kind(group, TimeoutNow) == []
    assert raft.propose(group.now, [b"y"]) == (range(0), []), "nothing is taken in meanwhile"
    group.run()
    assert group.leaders == ["b"]
    assert group.members["b"].applied == [b"x"]


def test_a_leader_whose_successor_does_not_answer_keeps_leading() -> None:
    group = Group("abc")
    group.elect("a")
    group.cut = {"b": None}
    group.write("a", "x")
    group.do("a", group.rafts["a"].transfer(group.now, "b"))
    group.pass_time(2.0)
    assert group.leaders == ["a"]
    assert group.write("a", "y")


def test_only_to_another_voter_can_a_leader_hand_over() -> None:
    group = Group("ab", learners="c")
    raft = group.elect("a")
    for heir in ("a", "c", "x"):
        assert raft.transfer(group.now, heir) == []
        assert group.write("a", "goes on")


def test_voters_let_a_leader_go_that_wants_to_though_they_hear_it() -> None:
    group = Group("abc")
    group.elect("a")
    request = VoteRequest(GROUP_ID, 2, 9, 1, False, False)
    assert group.tell("b", "c", request) == []
    group.do("b", group.tell("b", "c", replace(request, is_transfer=True)))
    group.run(lambda _, sender, __: sender == DISK)
    assert of_kind(group, VoteAnswer) == [VoteAnswer(GROUP_ID, 2, True, False)]


# -- 4: members --------------------------------------------------------------------------------------------------------


def test_a_learner_gets_the_log_and_decides_nothing() -> None:
    group = Group("abc", learners="d")
    raft = group.elect("a")
    group.cut = {"b": None, "c": None}
    group.write("a", "x")
    group.pass_time(0.01)
    assert raft.status(0.0).commit == 1
    assert group.rafts["d"].status(0.0).last_index == 2
    group.cut = {}
    group.pass_time(0.5)
    assert group.members["d"].applied == [b"x"]
    group.cut = {"a": None}
    for _ in range(5):
        group.time_out("d")
    assert group.rafts["d"].role is Role.FOLLOWER


def test_new_voters_are_learners_first() -> None:
    group = Group("a", learners="b")
    group.elect("a")
    assert change(group, "abc") is ChangeResult.BEHIND
    group.add("c")
    assert change(group, "a", "bc") is ChangeResult.STARTED
    group.run()
    assert change(group, "abc") is ChangeResult.BEHIND, "c has no log yet"
    group.pass_time(0.3)
    assert change(group, "abc") is ChangeResult.STARTED
    group.run()
    group.pass_time(0.5)
    assert [members(raft) for raft in group.rafts.values()] == [("abc", "", "")] * 3


def test_members_are_new_as_soon_as_they_are_in_the_log_and_old_again_when_that_is_cut() -> None:
    group = Group("abc", learners="de")
    group.elect("a")
    group.pass_time(0.1)
    group.cut = {"b": None, "c": None}
    assert change(group, "ade") is ChangeResult.STARTED
    assert members(group.rafts["a"]) == ("ade", "", "abc")
    group.run()
    assert members(group.rafts["d"]) == ("ade", "", "abc")
    group.cut = {"a": None, "d": None, "e": None}
    group.elect("b")
    group.cut = {}
    group.pass_time(1.0)
    assert [members(raft) for raft in group.rafts.values()] == [("abc", "de", "")] * 5


@pytest.mark.parametrize("away", ["bc", "de"])
def test_while_voters_change_two_majorities_decide(away: str) -> None:
    group = Group("abc", learners="def")
    raft = group.elect("a")
    group.pass_time(0.1)
    group.cut = dict.fromkeys(away)
    change(group, "def")
    group.pass_time(0.5)
    assert (members(raft), raft.status(0.0).commit) == (("def", "", "abc"), 1)
    group.cut = {}
    group.pass_time(1.0)
    assert members(raft) == ("def", "", "")


def test_there_is_one_change_at_a_time() -> None:
    group = Group("abc", learners="d")
    group.elect("a")
    assert change(group, "abc") is ChangeResult.STARTED
    assert change(group, "abcd") is ChangeResult.BUSY
    group.run()
    assert change(group, "abc") is ChangeResult.DONE


def test_a_new_leader_changes_nothing_before_it_has_committed_something() -> None:
    group = Group("abc", learners="d")
    group.time_out("a")
    group.run(lambda _, __, what: not isinstance(what, Append))
    assert group.leaders == ["a"]
    assert change(group, "abc") is ChangeResult.BUSY


def test_a_new_leader_ends_the_change_that_it_finds() -> None:
    group = Group("abc", learners="d")
    group.elect("a")
    group.pass_time(0.1)
    change(group, "abd")
    group.run(lambda _, __, what: not isinstance(what, Appended))
    group.cut = {"a": None}
    group.waiting.clear()
    group.elect("b")
    group.pass_time(0.5)
    assert members(group.rafts["b"]) == ("abd", "", "")


def test_a_leader_that_is_out_hands_over_when_that_is_committed() -> None:
    group = Group("abc")
    raft = group.elect("a")
    change(group, "bc")
    group.run()
    assert raft.role is Role.FOLLOWER
    assert len(group.leaders) == 1, "at once, and not after an election timeout"
    assert members(group.rafts["a"]) == ("bc", "", "")


def test_a_removed_node_whose_log_is_needed_may_still_lead() -> None:
    """Section 4.2.2: the others lack the entry that puts it out, and could elect nobody."""
    group = Group("abcd")
    group.elect("a")
    group.pass_time(0.1)
    change(group, "b")
    group.run(lambda to, _, what: not (to == "b" and isinstance(what, Append) and what.previous_index > 1))
    assert members(group.rafts["a"]) == ("b", "", "")
    assert members(group.rafts["b"]) == ("b", "", "abcd")
    for name in "abcd":
        group.restart(name)
    group.waiting.clear()
    group.pass_time(20.0)
    assert group.leaders == ["b"]
    assert members(group.rafts["b"]) == ("b", "", "")


def test_a_removed_node_disturbs_nobody() -> None:
    group = Group("abcd")
    raft = group.elect("a")
    group.cut = {"d": None}
    change(group, "abc")
    group.pass_time(5.0)
    assert members(group.rafts["d"]) == ("abcd", "", ""), "it has not heard of it"
    group.cut = {}
    group.pass_time(20.0)
    assert group.leaders == ["a"]
    assert raft.status(0.0).term == 1


def test_members_that_can_never_be_are_refused() -> None:
    group = Group("abc")
    raft = group.elect("a")
    for voters, learners in (((), ("a",)), (("a", "a"), ()), (("a",), ("a",)), (("a b",), ()), (("",), ())):
        with pytest.raises(UsageError, match="invalid Raft membership"):
            raft.change(group.now, voters, learners)


# -- 6.4: reads --------------------------------------------------------------------------------------------------------


def test_a_read_waits_until_a_majority_says_that_nobody_else_leads() -> None:
    group = Group("abcde")
    group.elect("a")
    read_id = read(group, "a")
    group.run(lambda to, sender, _: "b" in (to, sender))
    assert ready(group, "a") == []
    group.run()
    assert ready(group, "a") == [read_id]


def test_reads_that_come_while_a_question_is_out_wait_for_one_more_together() -> None:
    group = Group("abc")
    group.elect("a")
    read_ids = [read(group, "a") for _ in range(10)]
    assert len(of_kind(group, Append)) == 2
    group.run()
    assert ready(group, "a") == [read_ids[0], read_ids[-1]]


def test_answers_to_earlier_questions_say_nothing() -> None:
    group = Group("abc")
    raft = group.elect("a")
    group.pass_time(1.0)
    round_before = 1_000_000
    for what in of_kind(group, Append):
        round_before = min(round_before, what.round)
    read(group, "a")
    asked = of_kind(group, Append)[0].round
    group.do("a", raft.receive(group.now, "b", Appended(GROUP_ID, 1, asked - 1, 1)))
    assert ready(group, "a") == []
    group.do("a", raft.receive(group.now, "b", Appended(GROUP_ID, 1, asked, 1)))
    assert ready(group, "a") == [1]


def test_a_new_leader_answers_no_read_before_it_has_committed_something() -> None:
    group = Group("abc")
    group.time_out("a")
    group.run(lambda _, __, what: not (isinstance(what, Append) and what.batches))
    read_id = read(group, "a")
    group.run(lambda _, __, what: not (isinstance(what, Append) and what.batches))
    assert (group.leaders, ready(group, "a")) == (["a"], [])
    group.run()
    assert ready(group, "a") == [read_id]


def test_a_deposed_leader_reports_its_reads_as_lost() -> None:
    group = Group("abc")
    raft = group.elect("a")
    group.cut = {"a": None}
    read_id = read(group, "a")
    group.elect("b")
    group.cut = {}
    group.do("a", raft.receive(group.now, "b", Append(GROUP_ID, 2, 1, 0, 0, 0, ())))
    assert ReadsLost(read_id) in group.members["a"].seen
    assert ready(group, "a") == []
    assert raft.read(group.now) == (0, [])


def idle_group(names: str) -> Group:
    group = Group(names)
    group.elect("a")
    group.pass_time(1.0)
    return group


def asked(group: Group) -> str:
    return "".join(to for to, _, what in group.waiting if isinstance(what, Append))


@pytest.mark.parametrize(("names", "rotation"), [("abc", ["b", "c"]), ("abcde", ["bc", "de"])])
def test_reads_that_are_not_urgent_ask_voters_in_turn_and_replace_heartbeats(names: str, rotation: list[str]) -> None:
    group = idle_group(names)
    for voters in 10 * rotation:
        read_id = read(group, "a", is_urgent=False)
        assert asked(group) == voters
        assert read_id not in ready(group, "a")
        group.run()
        assert read_id in ready(group, "a")
        group.now += 0.07
        group.do("a", group.rafts["a"].handle_timeout(group.now))
        assert not group.waiting or read_id < 3
        group.run()
    assert group.rafts["a"].next_deadline() < group.now + 0.07


@pytest.mark.parametrize("idle_s", [0.0, 0.05])  # At one of these times, no heartbeat is about to ask the other voter.
def test_a_silent_voter_delays_one_read_by_20_ms(idle_s: float) -> None:
    group = idle_group("abc")
    group.pass_time(idle_s)
    group.cut["b"] = None
    read_id = read(group, "a", is_urgent=False)
    group.run()
    assert read_id not in ready(group, "a")
    group.pass_time(0.021)
    assert read_id in ready(group, "a")
    for _ in range(2):
        read_id = read(group, "a", is_urgent=False)
        group.run()
        assert read_id in ready(group, "a")


def test_an_urgent_read_does_not_wait_for_a_silent_voter() -> None:
    group = idle_group("abc")
    group.cut["b"] = None
    read(group, "a", is_urgent=False)
    read_id = read(group, "a")
    group.run()
    assert read_id in ready(group, "a")


def test_a_learner_gets_heartbeats_while_reads_replace_those_of_the_voters() -> None:
    group = Group("abc", learners="d")
    group.elect("a")
    for _ in range(50):
        read(group, "a", is_urgent=False)
        group.run()
        group.pass_time(0.07)
        assert max(peer.silent_s for peer in group.rafts["a"].status(group.now).peers) < 0.201


# -- 6.2, 9.6: who leads, and who would like to ------------------------------------------------------------------------


def test_a_leader_without_a_majority_gives_up() -> None:
    group = Group("abc")
    raft = group.elect("a")
    group.pass_time(30.0)  # ``elect`` lets a timer fire late, which stretches the timeout for a while
    group.cut = {"a": None}
    group.pass_time(group.settings.election_timeout_s[0] + group.settings.heartbeat_s)
    assert (raft.role, raft.status(0.0).leader) == (Role.FOLLOWER, "")


def test_a_pre_vote_changes_nobodys_term_and_needs_no_disk() -> None:
    group = Group("abc")
    group.cut = {"b": None, "c": None}
    for _ in range(10):
        group.time_out("a")
    group.waiting = [item for item in group.waiting if item[1] == DISK]
    assert (group.waiting, group.rafts["a"].status(0.0).term) == ([], 0)
    effects = group.tell("b", "a", VoteRequest(GROUP_ID, 1, 0, 0, True, False))
    assert effects == [Send("a", VoteAnswer(GROUP_ID, 1, True, True))]
    assert group.rafts["b"].status(0.0).term == 0


def test_a_member_whose_disk_fails_refuses_pre_votes() -> None:
    group = Group("abc")
    effects = group.tell("b", "a", VoteRequest(GROUP_ID, 1, 0, 0, False, False))
    (write,) = (effect for effect in effects if isinstance(effect, Persist))
    group.rafts["b"].persist_failed(group.now, write.token)
    effects = group.tell("b", "a", VoteRequest(GROUP_ID, 2, 0, 0, True, False))
    assert effects == [Send("a", VoteAnswer(GROUP_ID, 1, False, True))]


def _rivals_after_a_split_vote() -> Group:
    """The voters "a" and "b" have voted for themselves, and both request pre-votes again. "c" is down."""
    group = Group("abc")
    group.cut = {"c": None}
    for name in "ab":
        group.add(name, term=1, vote=name)
    for name in "ab":
        group.time_out(name)
    return group


def test_rivals_whose_pre_votes_cross_do_not_split_the_vote_again() -> None:
    group = _rivals_after_a_split_vote()
    group.run()
    assert group.leaders == ["a"]


@pytest.mark.parametrize("names", ["ab", "ba"])
def test_after_a_split_vote_a_node_that_grants_a_pre_vote_lets_that_rival_go_first(names: str) -> None:
    early, late = names
    group = Group("abc")
    group.cut = {"c": None}
    group.add(late, term=1, vote=late)
    # The rival's request arrives just before the timeout of the other node.
    group.now = group.rafts[late].next_deadline() - 0.01
    group.tell(late, early, VoteRequest(GROUP_ID, 2, 0, 0, True, False))
    assert group.rafts[late].next_deadline() >= group.now + min(group.settings.election_timeout_s)


def test_a_rival_that_cannot_win_delays_a_candidate_only_once() -> None:
    group = _rivals_after_a_split_vote()
    group.cut = {}
    for role in (Role.FOLLOWER, Role.LEADER):
        group.waiting.clear()
        group.time_out("b")
        group.tell("b", "a", VoteRequest(GROUP_ID, 2, 0, 0, True, False))
        group.run(lambda to, _sender, _what: to != "a")
        assert group.rafts["b"].role is role


def test_a_node_that_returns_from_a_partition_deposes_nobody() -> None:
    group = Group("abc")
    raft = group.elect("a")
    group.cut = {"c": None}
    group.pass_time(10.0)
    group.cut = {}
    group.pass_time(10.0)
    assert (group.leaders, raft.status(0.0).term) == (["a"], 1)


def test_a_leader_of_an_earlier_term_is_rejected_by_nodes_in_a_later_one() -> None:
    """Otherwise a node with a later term would hear a leader that it cannot follow, and nobody would elect it."""
    group = Group("abc")
    group.elect("a")
    group.cut = {"c": None}
    group.add("c", term=8, terms=())
    group.cut = {}
    group.pass_time(10.0)
    assert len(group.leaders) == 1
    assert len({raft.status(0.0).term for raft in group.rafts.values()}) == 1
    assert group.rafts["c"].status(0.0).term > 8


# -- the end of a process ----------------------------------------------------------------------------------------------


def test_when_the_leaders_process_has_ended_another_leads_soon() -> None:
    group = Group("abc")
    group.elect("a")
    group.cut = {"a": None}
    before = group.now
    for name in "bc":
        group.do(name, group.rafts[name].peer_lost(group.now, "a"))
    while not (group.rafts["b"].role is Role.LEADER or group.rafts["c"].role is Role.LEADER):
        group.time_out(min("bc", key=lambda name: group.rafts[name].next_deadline()))
        group.run()
    assert group.now - before <= group.settings.urgent_timeout_s[1]


def test_a_wrong_word_of_the_leaders_end_changes_nothing() -> None:
    group = Group("abc")
    raft = group.elect("a")
    group.do("b", group.rafts["b"].peer_lost(group.now, "a"))
    group.pass_time(5.0)
    assert (group.leaders, raft.status(0.0).term) == (["a"], 1)


def test_the_end_of_somebody_else_changes_nothing() -> None:
    group = Group("abc")
    group.elect("a")
    assert group.rafts["b"].peer_lost(group.now, "c") == []
    assert group.rafts["b"].status(0.0).leader == "a"


# -- 5: snapshots ------------------------------------------------------------------------------------------------------


def behind(pieces: int) -> Group:
    """A leader whose log does not go back as far as one of its followers needs."""
    group = Group("abc", settings=SMALL)
    raft = group.elect("a")
    group.cut = {"c": None}
    for number in range(10):
        group.write("a", f"{number}")
        group.run()
    assert raft.is_snapshot_due(group.now)
    assert not raft.is_snapshot_due(group.now, min_entries=100)
    group.snapshot("a", pieces)
    assert not raft.is_snapshot_due(group.now)
    group.write("a", "after")
    group.run()
    group.cut = {}
    return group


@pytest.mark.parametrize("pieces", [1, 4])
def test_a_follower_that_needs_compacted_entries_gets_the_snapshot_in_pieces(pieces: int) -> None:
    group = behind(pieces)
    group.pass_time(1.0)
    assert group.members["c"].applied == group.members["a"].applied
    assert len(group.members["c"].pieces) == pieces
    assert group.members["c"].entries == {12: (1, EntryKind.COMMAND, b"after")}
    assert [effect for effect in group.members["c"].seen if isinstance(effect, Restore)] == [
        Restore(group.members["a"].point)
    ]


def test_a_follower_that_diverges_at_the_start_of_the_log_gets_the_snapshot() -> None:
    """It has the entry before the leader's first one, of another term: there is nothing earlier to compare."""
    group = Group("abc", settings=SMALL)
    begin = SnapshotPoint(5, 2, *group.configuration)
    for name in "ab":
        group.add(name, term=2, terms=[2], point=begin)
        group.members[name].snapshot = [b"1 2 3 4 5"]
        group.restart(name)
    group.add("c", term=1, terms=[1] * 6)
    group.elect("a")
    group.pass_time(3.0)
    assert group.members["c"].applied == group.members["a"].applied == [b"1", b"2", b"3", b"4", b"5", b"6.2"]


def test_a_snapshot_continues_with_the_piece_that_was_lost() -> None:
    group = behind(4)
    sent: list[int] = []

    def arrives(_: str, __: str, what: object) -> bool:
        if isinstance(what, SnapshotPiece):
            sent.append(what.number)
            return sent != [0, 1, 2]
        return True

    group.now += group.settings.heartbeat_s
    group.time_out("a")
    group.run(arrives)
    group.waiting.clear()
    for _ in range(10):
        group.now += group.settings.heartbeat_s
        group.time_out("a")
        group.run(arrives)
    assert list(dict.fromkeys(sent)) == [0, 1, 2, NO_PIECE, 3]
    assert sent.count(0) == sent.count(1) == 1
    assert group.members["c"].applied == group.members["a"].applied


def test_until_a_snapshot_is_whole_a_crash_leaves_what_was_there() -> None:
    group = behind(4)
    group.members["c"].applied.clear()
    group.now += group.settings.heartbeat_s
    group.time_out("a")
    group.run(lambda _, __, what: not isinstance(what, InstallSnapshot))
    before = group.members["c"].stored()
    raft = group.restart("c")
    assert raft.status(0.0).last_index == 1
    assert before.point.index == 0
    group.pass_time(3.0)
    assert group.members["c"].applied == group.members["a"].applied


def test_while_a_snapshot_is_installed_nothing_is_built_upon_the_old_log() -> None:
    group = behind(1)
    group.now += group.settings.heartbeat_s
    group.time_out("a")
    group.run(lambda _, __, what: not isinstance(what, InstallSnapshot))
    raft = group.rafts["c"]
    assert group.tell("c", "a", Append(GROUP_ID, 1, 1, 1, 1, 1, ())) == []
    group.do("c", group.tell("c", "a", TimeoutNow(GROUP_ID, 1)))
    assert raft.role is Role.FOLLOWER
    group.run()
    assert raft.status(0.0).commit == 11


def test_members_are_in_the_snapshot() -> None:
    group = Group("ab", learners="c", settings=SMALL)
    group.elect("a")
    group.cut = {"c": None}
    group.pass_time(0.1)
    change(group, "a", "bc")
    for number in range(5):
        group.write("a", f"{number}")
        group.run()
    group.snapshot("a")
    assert group.members["a"].point.configuration == Configuration(("a",), ("b", "c"))
    group.cut = {}
    group.pass_time(1.0)
    assert members(group.rafts["c"]) == ("a", "bc", "")
    assert members(group.restart("c")) == ("a", "bc", "")


def test_a_follower_that_has_the_entries_of_a_snapshot_does_not_install_it() -> None:
    group = Group("abc")
    group.elect("a")
    group.write("a", "x")
    group.run()
    point = group.rafts["a"].snapshot_point()
    effects = group.tell("b", "a", SnapshotPiece(GROUP_ID, 1, 1, point, 0, True, b""))
    assert [effect for effect in effects if isinstance(effect, InstallSnapshot)] == []
    assert group.rafts["b"].status(0.0).commit == 2


def test_refusals_of_the_past_do_not_send_a_leader_back() -> None:
    group = Group("abc")
    raft = group.elect("a")
    group.write("a", "x", "y")
    group.run()
    group.write("a", "under way")
    assert raft.receive(group.now, "b", Rejected(GROUP_ID, 1, 9, 2, 0, 0)) == []


def test_member_that_began_with_an_empty_log_votes_only_for_logs_that_reach_its_floor() -> None:
    group = Group("abc")
    group.rafts["b"].set_floor(0.0, RaftLogEnd(1, 5))
    group.cut = {"a": None}
    for name in "bc":
        group.time_out(name)
        group.run()
    assert [raft.status(0.0).term for raft in group.rafts.values()] == [0, 0, 0]


def test_entries_behind_a_lost_one_are_sent_again_only_once() -> None:
    group = Group("ab")
    group.elect("a")
    group.write("a", "lost")
    group.waiting[:] = [each for each in group.waiting if each[0] != "b"]
    for command in "wxyz":
        group.write("a", command)
    sent: list[bytes] = []

    def is_entries(_: str, __: str, what: object) -> bool:
        return isinstance(what, Append) and bool(what.batches)

    # On a slow link, a heartbeat overtakes each message with entries.
    while slow := [each[2] for each in group.waiting if is_entries(*each)]:
        sent += [payload for batch in slow[0].batches for payload in batch.payloads]
        group.step(is_entries)
        group.run(lambda to, *_: to == "a")
        group.do("a", group.rafts["a"].read(group.now)[1])
        group.run(lambda *each: not is_entries(*each))
    assert sent.count(b"lost") <= 2, "the probe, and one repetition"
    assert group.members["a"].applied == [b"lost", b"w", b"x", b"y", b"z"]
