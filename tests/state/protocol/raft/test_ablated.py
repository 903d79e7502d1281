"""Rules taken away whose tests then fail: those that no random simulation would miss soon enough."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tests.state.protocol.raft import test_paper, test_parts, test_thesis
from zmesh.errors import NetworkError
from zmesh.state.protocol.raft.leader import Leader, Peer
from zmesh.state.protocol.raft.log import DiskState, RaftState
from zmesh.state.protocol.raft.messages import VoteRequest
from zmesh.state.protocol.raft.node import Follower, Raft

truncate = RaftState.truncate
handle_vote_request = Raft.handle_vote_request
follow_sender = Raft.follow_sender


def keep_configurations(self: RaftState, first: int) -> None:
    before = list(self.configurations)
    truncate(self, first)
    self.configurations = before


def take_over_any_term(self: Raft, now: float, sender: str, message: VoteRequest) -> None:
    if message.term > self.state.term:
        self.become_follower(now, message.term)
    handle_vote_request(self, now, sender, message)


def match_what_is_said(self: Peer, match: int) -> bool:
    is_new = match != self.match
    self.match = match
    return is_new


def follow_quietly(self: Raft, now: float, sender: str, term: int) -> Follower | None:
    if term < self.state.term:
        return None
    return follow_sender(self, now, sender, term)


def forget_the_writes_under_way(self: DiskState, first: int) -> None:
    self.stored_index = min(self.stored_index, first - 1)
    self.submitted_index = min(self.submitted_index, first - 1)


@pytest.mark.ablation
@pytest.mark.parametrize(
    ("where", "name", "instead", "test"),
    [
        pytest.param(
            RaftState,
            "truncate",
            keep_configurations,
            test_thesis.test_members_are_new_as_soon_as_they_are_in_the_log_and_old_again_when_that_is_cut,
            id="members are old again when the log is cut",
        ),
        pytest.param(
            Leader,
            "is_changing_members",
            property(lambda _: False),
            test_thesis.test_there_is_one_change_at_a_time,
            id="one change at a time",
        ),
        pytest.param(
            RaftState,
            "may_lead",
            property(lambda self: self.configuration.is_voter(self.name)),
            test_thesis.test_a_removed_node_whose_log_is_needed_may_still_lead,
            id="who is out may still have to lead",
        ),
        pytest.param(
            Raft,
            "handle_vote_request",
            take_over_any_term,
            test_thesis.test_a_pre_vote_changes_nobodys_term_and_needs_no_disk,
            id="pre-votes change no term",
        ),
        pytest.param(
            Raft,
            "hears_leader",
            lambda *_: False,
            test_thesis.test_voters_let_a_leader_go_that_wants_to_though_they_hear_it,
            id="who hears a leader refuses others",
        ),
        pytest.param(
            Raft,
            "follow_sender",
            follow_quietly,
            test_thesis.test_a_leader_of_an_earlier_term_is_rejected_by_nodes_in_a_later_one,
            id="earlier leaders are answered",
        ),
        pytest.param(
            Leader,
            "hears_majority",
            lambda *_: True,
            test_thesis.test_a_leader_without_a_majority_gives_up,
            id="leaders need a majority",
        ),
        pytest.param(
            Peer,
            "matched",
            match_what_is_said,
            test_parts.test_what_a_follower_has_does_not_become_less,
            id="match never goes back",
        ),
        pytest.param(
            DiskState,
            "truncated",
            forget_the_writes_under_way,
            test_parts.test_an_entry_that_was_cut_off_while_it_was_written_is_not_stable,
            id="what was cut off is not stable",
        ),
        pytest.param(
            Leader,
            "send_heartbeats",
            lambda *_: None,
            test_paper.test_a_leader_beats_and_so_stays,
            id="leaders beat",
        ),
    ],
)
def test_without_the_rule_its_test_fails(
    where: type, name: str, instead: Any, test: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    handlers = {kind: instead if known is where.__dict__[name] else known for kind, known in Raft.handlers.items()}
    monkeypatch.setattr(Raft, "handlers", handlers)
    monkeypatch.setattr(where, name, instead)
    with pytest.raises((AssertionError, NetworkError)):
        test()
