"""A group on disks that take their time, with every fault: one log, no promise broken, and well again soon."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import pytest
from msgspec.structs import replace

from tests.subjects import raft
from tests.subjects.raft import HASTY, PATIENT, RaftFile, RaftProcess, RaftSubject, RestingRaftSubject
from zmesh.state.protocol.raft.leader import Leader, Peer, PendingReads
from zmesh.state.protocol.raft.log import DiskState, RaftState
from zmesh.state.protocol.raft.messages import (
    Append,
    Configuration,
    EntryBatch,
    HardState,
    Persist,
    RaftEffect,
    ReadsReady,
    Role,
    SnapshotPiece,
)
from zmesh.state.protocol.raft.node import Candidate, Follower, Raft, SnapshotReceiver
from zmesh.testing import assert_holds
from zmesh.testing.scenario import Scenario, draw_scenario, run_trial


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(12))
def test_everything_at_once(seed: int) -> None:
    assert_holds(RaftSubject, seed)


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(4))
def test_faults_after_long_rests(seed: int) -> None:
    assert_holds(RestingRaftSubject, seed)


@pytest.mark.slow
def test_many_faults_hit_a_group_at_rest() -> None:
    subjects = []

    class Recorded(RestingRaftSubject):
        def build(self) -> None:
            subjects.append(self)
            super().build()

    for seed in range(8):
        assert_holds(Recorded, seed)
    faults = sum(len(subject.scenario.faults) for subject in subjects)
    assert sum(subject.faults_at_rest for subject in subjects) >= faults / 5


@pytest.mark.slow
@pytest.mark.parametrize("draw", RaftSubject.settings.draws, ids=lambda draw: draw.kind)
def test_each_fault_by_itself(draw: object) -> None:
    settings = replace(RaftSubject.settings, draws=(draw,))
    scenario = next(found for seed in range(20) if len((found := draw_scenario(settings, seed)).faults) >= 5)
    outcome = run_trial(scenario, RaftSubject)
    assert outcome.failure == "", f"seed {scenario.seed}"


__all__ = ["BUGS", "Bug"]


class Bug(NamedTuple):
    """``methods`` by the name of what they replace."""

    methods: Mapping[tuple[type, str], Any]
    faults: str = ""  # kinds, parted by blanks; "" for all
    seed: int = 0
    per_minute: float = 300.0
    is_patient: bool = False  # leaders hold on for a second


READ_IDS = itertools.count(1)  # of reads that ask nobody

# The right ones, which the wrong ones make use of.
persist = RaftFile.persist
vote = Raft.answer_candidate
count_vote = Candidate.count_vote
answer = Follower.answer
append = Follower.append
merge = RaftState.merge
sent = Peer.sent
advance_commit = Leader.advance_commit
asked = PendingReads.asked
majority_value = Configuration.majority_value
receive = SnapshotReceiver.receive


# -- votes -------------------------------------------------------------------------------------------------------------


def persist_without_vote(self: RaftFile, write: Persist, done: Callable[[bool], None]) -> None:
    state = write.hard_state
    persist(self, write._replace(hard_state=state and state._replace(vote="")), done)


def persist_without_term(self: RaftFile, write: Persist, done: Callable[[bool], None]) -> None:
    persist(self, write._replace(hard_state=None), done)


def vote_for_anybody(self: Raft, now: float, sender: str, term: int, is_up_to_date: bool) -> None:
    if self.role is not Role.LEADER:
        self.state.vote = ""
    vote(self, now, sender, term, is_up_to_date)


def take_any_log_for_current(self: RaftState, last_index: int, last_term: int) -> bool:
    return True


def count_each_answer(self: Candidate, name: str, is_granted: bool) -> None:
    count_vote(self, name, is_granted)
    self.votes[f"{name} {len(self.votes)}"] = is_granted


def has_enough_answers(self: Candidate) -> bool:
    granted = [name for name, is_granted in self.votes.items() if is_granted and " " in name]
    return 2 * len(granted) > len(self.state.configuration.voters)


def say_at_once(self: RaftState, to: str, message: Any) -> None:
    self.send(to, message)


# -- the log -----------------------------------------------------------------------------------------------------------


def answer_before_the_disk(self: Follower) -> None:
    disk = self.state.disk
    replica = self.state
    disk.stored_index = replica.log.last_index
    disk.hard_state = HardState(replica.term, replica.vote)
    answer(self)


def count_own_log_at_once(self: Leader, now: float) -> None:
    self.state.disk.stored_index = self.state.log.last_index
    advance_commit(self, now)


def count_older_terms(self: Leader, now: float) -> None:
    first_index = self.first_index
    self.first_index = 0
    advance_commit(self, now)
    self.first_index = first_index


def count_what_was_sent(self: Peer, end: int) -> None:
    sent(self, end)
    self.match = max(self.match, end - 1)


def cut_without_conflict(self: RaftState, first: int, run: EntryBatch) -> None:
    if self.commit < first <= self.log.last_index:
        self.truncate(first)
    merge(self, first, run)


def cut_never(self: RaftState, first: int, run: EntryBatch) -> None:
    here = max(self.log.last_index + 1 - first, 0)
    if here < len(run.payloads):
        self.append(run.term, run.kind, run.payloads[here:])


def append_after_anything(self: Follower, message: Append) -> None:
    term = self.state.log.term_at(message.previous_index)
    append(self, message if term is None else replace(message, previous_term=term))


def commit_what_is_not_agreed(self: Follower, message: Append) -> None:
    append(self, message)
    index = min(message.commit, self.state.log.last_index)
    if index > self.state.commit:
        self.state.commit_to(index)


def take_failed_for_done(self: DiskState, token: int, retry_at: float) -> bool:
    self.persisted(token)
    return False


# -- reads -------------------------------------------------------------------------------------------------------------


def read_at_once(self: Raft, now: float, **_options: bool) -> tuple[int, list[RaftEffect]]:
    status = self.status(now)
    if status.role is not Role.LEADER or self.state.log.term_at(status.commit) != status.term:
        return 0, []
    read_id = next(READ_IDS)
    return read_id, [ReadsReady(read_id)]


def read_within_a_lease(self: Raft, now: float, **_options: bool) -> tuple[int, list[RaftEffect]]:
    """The leader trusts its followers for as long as they wait before they elect another."""
    status = self.status(now)
    lease_s = self.state.settings.election_timeout_s[0]
    following = [self.state.name, *(peer.name for peer in status.peers if peer.silent_s < lease_s)]
    return read_at_once(self, now) if status.configuration.has_majority(following.__contains__) else (0, [])


def believe_older_answers(self: PendingReads, round_number: int) -> None:
    asked(self, round_number - 1)


# -- members -----------------------------------------------------------------------------------------------------------


def configuration_when_committed(self: RaftState) -> Configuration:
    return next(found for index, found in reversed(self.configurations) if index <= self.commit)


def become_at_once(self: Configuration, voters: tuple[str, ...], learners: tuple[str, ...]) -> Configuration:
    return Configuration(voters, learners)


def reached_by_anybody(self: Configuration, values: Mapping[str, int]) -> int:
    in_order = sorted((values.get(name, 0) for name in self.members), reverse=True)
    return in_order[len(self.voters) // 2]


def reached_by_the_new(self: Configuration, values: Mapping[str, int]) -> int:
    return majority_value(Configuration(self.voters), values)


# -- snapshots ---------------------------------------------------------------------------------------------------------


def compact_before_the_snapshot(self: RaftProcess) -> None:
    point = self.machine.snapshot_point()
    state = self.state
    self.is_storing = True
    self.perform(self.machine.snapshot_stored(self.host.now, point))
    self.host.after(0.05, self.file.store_snapshot, (point, state), lambda _: setattr(self, "is_storing", False))


def install_what_has_begun(self: SnapshotReceiver, sender: str, message: SnapshotPiece) -> None:
    receive(self, sender, replace(message, is_last=True))


ELECTIONS = "kill power_off disconnect transfer"
CRASHES = "power_off crash disconnect transfer"
CHANGES = "members partition"

BUGS: dict[str, Bug] = {
    "votes are not on the disk": Bug({(RaftFile, "persist"): persist_without_vote}, "kill", seed=22),
    "terms are not on the disk": Bug({(RaftFile, "persist"): persist_without_term}, ELECTIONS, seed=16),
    "two votes in one term": Bug({(Raft, "answer_candidate"): vote_for_anybody}, "kill", seed=1),
    "a vote for a log that is behind": Bug({(RaftState, "is_up_to_date"): take_any_log_for_current}),
    "an answer counted twice": Bug(
        {(Candidate, "count_vote"): count_each_answer, (Candidate, "is_won"): property(has_enough_answers)},
        "duplicate kill",
        seed=18,
    ),
    "votes are told before they are on the disk": Bug(
        {(RaftState, "send_when_persisted"): say_at_once}, CRASHES, seed=55
    ),
    "entries are acknowledged before the disk": Bug({(Follower, "answer"): answer_before_the_disk}, CRASHES),
    "the leader counts itself before its disk": Bug(
        {(Leader, "advance_commit"): count_own_log_at_once}, "members", seed=1
    ),
    "older terms are committed by counting": Bug({(Leader, "advance_commit"): count_older_terms}),
    "what was sent is taken for received": Bug({(Peer, "sent"): count_what_was_sent}),
    "the log is cut without a conflict": Bug({(RaftState, "merge"): cut_without_conflict}, seed=8),
    "the log is not cut in a conflict": Bug({(RaftState, "merge"): cut_never}, seed=3),
    "entries go after anything": Bug({(Follower, "append"): append_after_anything}),
    "more is committed than agreed": Bug({(Follower, "append"): commit_what_is_not_agreed}),
    "a failed write is taken for done": Bug(
        {(DiskState, "failed"): take_failed_for_done}, "disk_full kill power_off", seed=4
    ),
    "reads ask nobody": Bug({(Raft, "read"): read_at_once}, "rumour", is_patient=True, seed=15),
    "reads trust a lease": Bug({(Raft, "read"): read_within_a_lease}, "rumour", is_patient=True, seed=15),
    "reads believe older answers": Bug(
        {(PendingReads, "asked"): believe_older_answers}, "rumour", is_patient=True, seed=15
    ),
    "reads before the first commit": Bug({(Leader, "has_committed"): property(lambda _: True)}, seed=6),
    "members are new when committed": Bug(
        {(RaftState, "configuration"): property(configuration_when_committed)}, CHANGES, per_minute=120.0, seed=2
    ),
    "members change without a joint time": Bug(
        {(Configuration, "changed_to"): become_at_once}, CHANGES, per_minute=120.0, seed=2
    ),
    "learners are counted": Bug(
        {(Configuration, "majority_value"): reached_by_anybody}, CHANGES, per_minute=120.0, seed=1
    ),
    "only the new voters are counted": Bug(
        {(Configuration, "majority_value"): reached_by_the_new}, CHANGES, per_minute=120.0, seed=4
    ),
    "the log goes before its snapshot is there": Bug(
        {(RaftProcess, "save_snapshot"): compact_before_the_snapshot}, CRASHES, seed=13
    ),
    "a snapshot is installed before it is whole": Bug(
        {(SnapshotReceiver, "receive"): install_what_has_begun}, "partition"
    ),
}


SEEDS = 60  # from a bug's own on, within which it must be found; as a rule the first one does
SHORT_S = {"kill": (0.01, 0.1), "power_off": (0.01, 0.1), "partition": (0.2, 0.8), "members": (0.2, 0.8)}
CROWDED = replace(HASTY, election_timeout_s=(0.2, 0.22), rest_pause_s=0.016)  # all want to lead at once
SLOW_S = (0.005, 0.03)  # messages take nearly as long as elections: so that these meet


def scenario_of(bug: Bug, seed: int) -> Scenario:
    """Many faults of the kinds that the bug needs."""
    draws = [draw for draw in raft.RaftSubject.settings.draws if not bug.faults or draw.kind in bug.faults.split()]
    soon = tuple(replace(draw, for_s=SHORT_S.get(draw.kind, draw.for_s)) for draw in draws)
    often = replace(raft.RaftSubject.settings, faults_per_minute=bug.per_minute, fault_s=20.0, settle_s=5.0)
    settings = replace(often, draws=soon)
    return replace(draw_scenario(settings, seed), delay_s=SLOW_S)


def plant(monkeypatch: pytest.MonkeyPatch, bug: Bug) -> None:
    """Put its methods in place of the right ones."""
    if not bug.is_patient:
        monkeypatch.setattr(raft, "PATIENT", HASTY)
    monkeypatch.setattr(raft, "HASTY", PATIENT if bug.is_patient else CROWDED)
    for (where, name), method in bug.methods.items():
        handlers = {kind: method if known is where.__dict__[name] else known for kind, known in Raft.handlers.items()}
        monkeypatch.setattr(Raft, "handlers", handlers)
        monkeypatch.setattr(where, name, method)


def failure_of(bug: Bug, seed: int) -> str:
    """What a trial finds that must never be, or an invariant that it breaks."""
    scenario = scenario_of(bug, seed)
    if not scenario.faults:
        return ""  # half of the seeds, where there is only one kind
    failure = run_trial(scenario, raft.RaftSubject).failure
    return "" if failure.startswith("liveness") else failure


@pytest.mark.slow
@pytest.mark.parametrize("name", BUGS)
def test_the_simulation_finds_it(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    bug = BUGS[name]
    plant(monkeypatch, bug)
    assert any(failure_of(bug, seed) for seed in range(bug.seed, bug.seed + SEEDS))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_where_there_is_no_bug_it_finds_none(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    fine = Bug({})
    plant(monkeypatch, fine)
    assert failure_of(fine, seed) == ""
