"""Which nodes vote in the Raft store, and when votes move."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Mapping, Sequence
from random import Random

import pytest

from zmesh.base.records import NodeRecord, RelayAddress, StrongPart, VoterPreference
from zmesh.security.policy.rules import ANYTHING, Act
from zmesh.state.protocol.kv_store import Put, Txn
from zmesh.state.protocol.raft.messages import Configuration
from zmesh.state.strong.access_check import needs_of
from zmesh.state.strong.voters import (
    CHOICE_PREFIX,
    SHORTLIST_SIZE,
    AvailableNode,
    PlannedMembers,
    VoterPlanner,
    VoterRecords,
    VoterSettings,
    available_nodes,
    choose_voters,
    refusal_of,
    shortlist,
)

MARKS = {
    "!": VoterPreference.STAYS,
    "?": VoterPreference.UNNAMED,
    "~": VoterPreference.WORKER,
    "-": VoterPreference.NO_VOTE,
}


def nodes_of(text: str, counts: Mapping[str, int] = {}) -> list[AvailableNode]:
    """Nodes by age. The first letter of a name is its machine, and a mark after it is a key of ``MARKS``.

    A node with a caret before its name is relayed.
    """
    words = [(word.strip("^" + "".join(MARKS)), word) for word in text.split()]
    return [
        AvailableNode(
            name, "", age, name[0], MARKS.get(word[-1], VoterPreference.NAMED), counts.get(name, 0), word[0] == "^"
        )
        for age, (name, word) in enumerate(words)
    ]


class Group:
    """A group whose changes take effect at once."""

    def __init__(self, voters: str = "a", choices: Mapping[str, bool] = {}, counts: Mapping[str, int] = {}) -> None:
        self.present = Configuration(tuple(voters.split()))
        self.now = 0.0
        self.planner = VoterPlanner(VoterSettings())
        self.voter_records = VoterRecords((), choices)
        self.counts = counts

    def after(self, seconds: int, there: str, damaged: Sequence[str] = (), *, are_ready: bool = True) -> str:
        """The voters after these nodes have been up for so long."""
        nodes = nodes_of(there, self.counts)
        for _ in range(seconds):
            self.now += 1
            ready = dict.fromkeys(self.present.learners, are_ready)
            if plan := self.planner.plan_next(self.now, self.present, nodes, ready, damaged, self.voter_records):
                assert plan.voters == self.present.voters or set(plan.voters) <= {node.name for node in nodes}
                self.present = Configuration(*plan)
        return " ".join(sorted(self.present.voters))


@pytest.mark.parametrize(
    ("there", "voters"),
    [
        ("a b", "a"),
        ("a b c d", "a b c"),
        ("a b c d e f g", "a b c d e"),
        ("a a2 b b2 c c2 d", "a b c"),
        ("a b b2 b3", "a"),
        ("a a2 b", "a"),
        ("a a2 a3 a4 a5 b", "a a2 a3"),
        ("a? a/2? a/3?", "a a/2 a/3"),
        ("a a/2? a/3?", "a"),
        ("a b? c?", "a b c"),
        ("a b~ c~", "a"),
        ("a~ b!", "a"),
        ("a~ a/2~ b~ b/2~ c~", "a b c"),
        ("a~ a/2~ a/3~ a4!", "a4"),
        ("a b c-", "a"),
        ("a- b", "b"),
        ("a- b-", "a"),
        ("a ^b!", "a"),
        ("a ^b! ^c!", "a"),
        ("a b ^c!", "a"),
        ("a ^b! c ^d! e", "a c e"),
        ("a~ ^b!", "a"),
    ],
)
def test_votes_go_to_nodes_that_stay_on_different_machines(there: str, voters: str) -> None:
    assert Group().after(8, there) == voters


@pytest.mark.parametrize(
    ("counts", "there", "voters"),
    [
        ({"b": 1}, "a b c", "a"),
        ({"a": 3}, "a b c d e", "a b c"),
        ({"a": 3, "g": 7}, "a b c d e f g", "a b c d e f g"),
        ({"a": 5}, "a a2 a3 a4 a5", "a a2 a3 a4 a5"),
    ],
)
def test_the_largest_setting_decides_the_number(counts: dict[str, int], there: str, voters: str) -> None:
    assert Group(counts=counts).after(8, there) == voters


def test_a_single_voter_becomes_three_before_it_becomes_five() -> None:
    group = Group()
    assert [len(group.after(1, "a b c d e").split()) for _ in range(6)] == [1, 1, 1, 3, 3, 5]


def test_a_setting_outlasts_a_restart_of_its_node() -> None:
    group = Group(counts={"f": 3})
    group.after(8, "a b c d e f")
    assert group.after(30, "a b c d e") == "a b c"


@pytest.mark.parametrize(
    ("voters", "there", "seconds", "later"),
    [
        ("a b c", "a b d", 10, "a b d"),
        ("a b c", "a b", 60, "a"),
        ("a b c d e", "a b c d", 60, "a b c"),
        ("a b c d e", "a b e", 10, "a b e"),
    ],
)
def test_a_missing_voter_is_replaced_soon_and_dropped_late(voters: str, there: str, seconds: int, later: str) -> None:
    group = Group(voters)
    assert group.after(seconds, there) == voters
    assert group.after(3, there) == later


def test_a_vote_is_taken_away_only_when_another_node_can_have_it() -> None:
    group = Group("a b c")
    assert group.after(30, "a b d", are_ready=False) == "a b c"
    assert group.after(1, "a b d") == "a b d"


@pytest.mark.parametrize(
    "phases",
    [
        pytest.param([(50, "a b"), (70, "a b d")], id="on probation"),
        pytest.param([(55, "a b d"), (55, "a b"), (70, "a b d")], id="restarting"),
        pytest.param([(55, "a b d"), (15, "a b ^d"), (30, "a b d")], id="briefly relayed"),
        pytest.param([(70, "a b ^c d")], id="for a relayed voter"),
    ],
)
def test_three_voters_remain_until_a_spare_node_is_eligible(phases: list[tuple[int, str]]) -> None:
    group = Group("a b c")
    group.after(100, "a b c")
    assert {group.after(1, there) for seconds, there in phases for _ in range(seconds)} == {"a b c", "a b d"}


def test_each_wait_for_a_spare_node_ends_after_five_minutes() -> None:
    group = Group("a b c")
    for _ in range(2):
        assert group.after(100, "a b c") == "a b c"
        assert group.after(360, "a b d", are_ready=False) == "a b c"
        assert group.after(1, "a b d", are_ready=False) == "a"


def test_a_spare_node_that_is_down_for_a_minute_is_not_awaited() -> None:
    group = Group("a b c")
    group.after(30, "a b d", are_ready=False)
    assert group.after(59, "a b") == "a b c"
    assert group.after(1, "a b") == "a"


@pytest.mark.parametrize(("damaged", "choices"), [(["c"], {}), ([], {"c": False})])
def test_a_damaged_or_removed_voter_does_not_wait_for_a_spare(damaged: list[str], choices: dict[str, bool]) -> None:
    assert Group("a b c", choices).after(2, "a b c d", damaged, are_ready=False) == "a"


def test_a_reelected_leader_does_not_add_up_separate_outages() -> None:
    group = Group("a b c")
    group.after(5, "a b")
    group.now += 100
    group.planner.update_nodes(group.now, nodes_of("a b c"), group.present.voters)  # as a follower
    assert group.after(59, "a b") == "a b c"


def test_a_vote_returns_to_the_machine_that_had_it() -> None:
    group = Group("a b c")
    assert group.after(20, "a b d") == "a b d"
    assert group.after(3, "a b d c") == "a b d"
    assert group.after(3, "a b d c") == "a b c"


@pytest.mark.parametrize(
    ("voters", "there", "later"),
    [
        ("a", "^a! b", "b"),
        ("a", "^a! ^b! ^c! d~", "d"),
        ("a b c", "a b ^c d", "a b d"),
        ("a b c", "a ^b ^c", "a"),
        ("a", "^a ^b ^c d-", "a b c"),
    ],
)
def test_a_relayed_voter_loses_its_vote_if_another_node_can_have_it(voters: str, there: str, later: str) -> None:
    group = Group(voters)
    assert group.after(19, there) == voters
    assert group.after(4, there) == later


def voters_without_routes(voters: str, there: str, missing_routes: str) -> str:
    """The voters after two minutes in which some nodes cannot dial others: "a>b" means that a cannot dial b."""
    missing = [pair.split(">") for pair in missing_routes.split()]
    records = [
        NodeRecord(
            *(node.name, node.incarnation, 1, b"", node.machine, (), 1, 2, 3, 4),
            strong=StrongPart.MEMBER,
            voter_preference=node.voter_preference,
            via=tuple(RelayAddress("relay", 4, 1) for _, target in missing if target == node.name),
            relayed_members=tuple(target for caller, target in missing if caller == node.name),
        )
        for node in nodes_of(there)
    ]
    present = Configuration(tuple(voters.split()))
    planner = VoterPlanner(VoterSettings())
    for now in range(120):
        leader = present.voters[0]
        nodes = available_nodes(records, present.voters, lambda name, leader=leader: [leader, name] not in missing)
        if plan := planner.plan_next(now, present, nodes, dict.fromkeys(present.learners, True)):
            present = Configuration(*plan)
    return " ".join(sorted(present.voters))


@pytest.mark.parametrize(
    ("voters", "there", "missing_routes"),
    [
        ("a b c", "a b c l!", "l>c c>l"),
        ("c a b", "a b c l!", "l>c"),
        ("a b c", "a b c l-", "l>a l>b"),
        ("a b c", "a b c", "b>c c>b"),
        ("a b c", "a b c", "a>c c>a"),
        ("a", "a b l-", "l>a"),
        ("a", "a b l", "l>a a>l"),
    ],
)
def test_neither_a_node_without_a_vote_nor_a_partial_cut_moves_votes(
    voters: str, there: str, missing_routes: str
) -> None:
    assert voters_without_routes(voters, there, missing_routes).split() == sorted(voters.split())


@pytest.mark.parametrize(
    ("voters", "there", "missing_routes", "later"),
    [
        ("a", "a b c l-", "l>c c>l", "a b c"),
        ("a", "a b c", "a>b a>c", "a"),
        ("a b c", "a b c", "a>b a>c b>c c>b", "a"),
        ("c a b", "a b c d", "a>c b>c d>c", "a b d"),
        ("a", "a b", "b>a", "b"),
        ("a", "a b c d-", "a>b a>c b>a b>c c>a c>b d>a d>b d>c", "a b c"),
    ],
)
def test_a_node_counts_as_relayed_only_if_the_voters_cannot_dial_it(
    voters: str, there: str, missing_routes: str, later: str
) -> None:
    assert voters_without_routes(voters, there, missing_routes) == later


@pytest.mark.parametrize(("asking", "later"), [("l", "a b c"), ("c", "a")])
def test_only_the_setting_of_a_voter_reduces_the_number_of_voters(asking: str, later: str) -> None:
    assert Group("a b c", counts={asking: 1}).after(90, "a b c l") == later


def test_votes_stay_when_a_voter_is_relayed_for_some_seconds() -> None:
    group = Group("a b c")
    for _ in range(5):
        assert {group.after(1, there) for there in ["a ^b c d"] * 15 + ["a b c d"] * 2} == {"a b c"}


def test_votes_stay_when_all_voters_become_relayed_one_after_another() -> None:
    group = Group("a b c")
    steps = ["^a b c d-"] * 3 + ["^a ^b c d-"] * 3 + ["^a ^b ^c d-"] * 30
    assert {group.after(1, there) for there in steps} == {"a b c"}


def test_a_node_that_was_relayed_must_stay_direct_before_it_votes() -> None:
    group = Group()
    assert group.after(100, "a b ^c!") == "a"
    assert group.after(59, "a b c!") == "a"
    assert group.after(3, "a b c!") == "a b c"


def test_a_relayed_node_does_not_replace_a_missing_voter() -> None:
    group = Group("a b c")
    assert {group.after(1, "a b ^d!") for _ in range(70)} == {"a b c", "a"}


def test_relayed_nodes_get_no_vote_while_a_direct_one_gets_the_log() -> None:
    planner = VoterPlanner(VoterSettings())
    nodes = nodes_of("^a ^b ^c d")
    planner.update_nodes(0.0, nodes, ())
    assert planner.plan_next(9.0, Configuration(("a",), ("b", "c", "d")), nodes, {"b": True, "c": True}) is None


@pytest.mark.parametrize(
    ("own", "choices", "successors"), [("a", {}, []), ("^a", {}, ["b"]), ("a", {"b": True}, ["b"])]
)
def test_a_server_that_leaves_keeps_its_vote_from_a_laptop(
    own: str, choices: dict[str, bool], successors: list[str]
) -> None:
    planner = VoterPlanner(VoterSettings())
    nodes = nodes_of(f"{own} ^b!")
    planner.update_nodes(0.0, nodes, ["a"])
    assert planner.trusted_successors(30.0, nodes[0], nodes[1:], ["a"], VoterRecords((), choices)) == successors


def test_an_operator_can_give_a_relayed_node_a_vote() -> None:
    assert Group(choices={"c": True}).after(8, "a b ^c ^d") == "a b c"


def test_another_leader_knows_from_the_store_who_had_the_vote() -> None:
    group = Group("b")
    group.voter_records = VoterRecords(("a/2", "b"))
    assert group.after(8, "b a") == "a"


@pytest.mark.parametrize(
    ("before_s", "there", "there_s", "voters"),
    [
        (99, "a b c", 59, "a"),
        (99, "a b c", 62, "a b c"),
        (9, "a a2 a3", 8, "a"),
        (9, "a a2 a3", 11, "a a2 a3"),
        (99, "a b! c!", 5, "a b c"),
        (99, "a a2! a3!", 59, "a"),
    ],
)
def test_programs_get_votes_only_if_they_stay(before_s: int, there: str, there_s: int, voters: str) -> None:
    """Two programs that are killed after some seconds would be two of three votes, and nobody could write any more."""
    group = Group()
    group.after(before_s, "a")
    assert group.after(there_s, there) == voters


@pytest.mark.parametrize(
    ("server", "others", "successors"),
    [("a", "b c- d~ a/2?", ["b"]), ("a?", "a/2?", ["a/2"]), ("a~", "a/2~ b~", ["a/2", "b"])],
)
def test_a_voter_that_leaves_hands_over_to_its_equals(server: str, others: str, successors: list[str]) -> None:
    (own,) = nodes_of(server)
    rest = nodes_of(others)
    planner = VoterPlanner(VoterSettings())
    planner.update_nodes(0.0, [own, *rest], ["a"])
    script = nodes_of("s")
    assert planner.trusted_successors(30.0, own, rest + script, ["a"], VoterRecords()) == successors


def test_a_leader_that_leaves_gives_its_vote_to_a_node_that_is_up() -> None:
    planner = VoterPlanner(VoterSettings())
    present = Configuration(("a", "b", "c"))
    assert planner.plan_next(0.0, present, nodes_of("a c"), {}, ["a"], successors=["c"]) == PlannedMembers(
        ("c",), ("b",)
    )


@pytest.mark.parametrize(
    ("choices", "there", "voters"),
    [
        ({"d": True}, "a b c d", "a b d"),
        ({"a": False}, "a a/2 b c d", "b c d"),
        ({"c": False}, "a b", "a"),
        ({"b": True, "b2": True}, "a b b2 c", "a b b2"),
        ({"d": True}, "a b c d~", "a b d"),
    ],
)
def test_the_choices_of_an_operator_apply_at_once(choices: dict[str, bool], there: str, voters: str) -> None:
    assert Group("a b c", choices).after(5, there) == voters


@pytest.mark.parametrize(
    ("name", "vote", "there", "reason"),
    [
        ("a", False, "a b-", "no other eligible voter"),
        ("b", True, "a b-", "--no-voter"),
        ("c", True, "a b", "c is not running"),
        ("b", True, "a b", "even number"),
    ],
)
def test_unsafe_choices_are_refused(name: str, vote: bool, there: str, reason: str) -> None:
    assert reason in refusal_of(name, vote, nodes_of(there), VoterRecords((), {"a": True}))


def test_choosing_voters_needs_the_right_to_administer() -> None:
    assert list(needs_of(Txn((), (Put(f"{CHOICE_PREFIX}a", b"add"),)))) == [(Act.ADMINISTER, ANYTHING)]


def test_a_forked_process_is_a_worker_though_it_imports_zmesh_later() -> None:
    program = (
        "import os\nif os.fork(): os.wait()\n"
        "from zmesh.base.process.forks import is_worker\nprint(is_worker(), flush=True)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["True", "False"]


@pytest.mark.parametrize("seed", range(10))
def test_the_shortlist_of_a_large_mesh_leads_to_the_same_voters(seed: int) -> None:
    random = Random(seed)
    nodes = [
        AvailableNode(
            f"n{age}",
            zone="main" if age < 250 else random.choice("ab"),
            incarnation=age,
            machine="crowded" if age < 100 else f"m{age}",
            voter_preference=random.choice([VoterPreference.NAMED, VoterPreference.NO_VOTE]),
            voter_count=7 if age == 240 else 0,
            is_relayed=random.random() < 0.3,
        )
        for age in range(300)
    ]
    plan = VoterRecords((f"n{random.randrange(300)}",), {f"n{random.randrange(300)}": True, "n100": False})
    short = shortlist(nodes, {"n230"}, plan, lambda name: True)
    assert len(short) <= 2 * SHORTLIST_SIZE + 2
    assert {"n230", "n240"} <= {node.name for node in short}
    assert choose_voters(short, plan, 7) == choose_voters(nodes, plan, 7)
