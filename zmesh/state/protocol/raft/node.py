"""Raft: a log that is the same on all nodes of a group, and grows as long as a majority of its voters lives.

The paper is Ongaro, Ousterhout, "In search of an understandable consensus algorithm (extended version)", 2014; the
thesis is Ongaro, "Consensus: bridging theory and practice", 2014. The interface follows etcd-io/raft: each message
returns effects, and the driver carries them out in order.

All roles share a ``RaftState`` (``log.py``). These parts of it go beyond the paper:

- ``disk`` tracks the asynchronous writes, each of which has a number, its *token*. The log is stored up to the index
  ``disk.stored_index``, and ``disk.hard_state`` is the stored term and vote.
- ``timeout_scale`` stretches the election timeout while messages and timers are late, as under overload.
- ``is_failing_over`` is true from the end of the leader's process until there is a new leader. The election timeout
  then starts short, and grows with ``failover_backoff_step``.
- ``configuration.electorate`` is all voters, including the outgoing ones during a change of members.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Final, NamedTuple

from zmesh.errors import check
from zmesh.state.protocol.raft.leader import NEVER, Leader
from zmesh.state.protocol.raft.log import RaftState
from zmesh.state.protocol.raft.messages import (
    Append,
    Appended,
    ChangeResult,
    InstallSnapshot,
    PieceStored,
    RaftEffect,
    RaftLogEnd,
    RaftMessage,
    RaftSettings,
    RaftStatus,
    ReadsLost,
    Rejected,
    Rest,
    Role,
    RoleChanged,
    SnapshotPiece,
    SnapshotPoint,
    StoredState,
    StorePiece,
    TimeoutNow,
    VoteAnswer,
    VoteRequest,
    count_entries,
)

if TYPE_CHECKING:
    import random

DEFAULTS: Final = RaftSettings()


class Raft:
    """A member of a group, or a node that is about to become one.

    The driver reports each write by its token (``persisted``, ``persist_failed``) and calls ``handle_timeout`` at
    ``next_deadline``. An input changes the role or the shared state, which collects the effects. ``_finish`` then
    returns them.

    Each role is an object, and its state ends with it::

        follower --no leader--> pre-candidate --majority would vote--> candidate --majority votes--> leader
            ^                        |                                     |                            |
            +------------------------+-- refused, or a later term ---------+-- or no majority heard ----+
    """

    def __init__(
        self,
        now: float,
        name: str,
        group_id: bytes,
        stored: StoredState,
        rng: random.Random,
        settings: RaftSettings = DEFAULTS,
        is_up: Callable[[str], bool] = lambda _member: True,
    ) -> None:
        """Start as a follower. ``is_up`` returns whether the mesh lists a member as up, which a rest requires."""
        self.state = RaftState(name, group_id, stored, settings, rng, is_up)
        self._snapshot_receiver = SnapshotReceiver(self.state)
        self._role: Follower | Candidate | Leader = Follower(self.state, now)
        # The ids of reads continue after this one when the node leads again.
        self._last_read_id = 0
        self._campaigned_at = NEVER
        # This node last gave up a pre-vote for a rival in this term.
        self._yielded_term = 0
        # This node last got a ``Rest`` in this term.
        self._rested_term = -1
        if self.state.configuration.electorate == (name,):
            # A sole voter has no other leader to wait for.
            self._role.deadline = now
        # ``_finish`` compares the present role with these, to decide whether to emit ``RoleChanged``.
        self._last_role_change = RoleChanged(Role.FOLLOWER, self.state.term, "")
        self._last_role_object: Follower | Candidate | Leader = self._role

    # -- requests of users ---------------------------------------------------------------------------------------------

    def propose(self, now: float, payloads: Sequence[bytes]) -> tuple[range, list[RaftEffect]]:
        """Append commands to the log. Returns their indexes, which are certain only once they are applied in this term.

        The range is empty, and nothing was accepted, if this node is not the leader (see ``status``), is handing over
        to another one, or has too many uncommitted entries.
        """
        role = self._role
        if not payloads or not isinstance(role, Leader) or not role.accepts_proposals:
            return range(0), []
        return role.propose(now, list(payloads)), self._finish(now)

    def read(self, now: float, *, is_urgent: bool = True) -> tuple[int, list[RaftEffect]]:
        """Begin a read that sees everything acknowledged before it. Returns its id; 0 if this node does not lead.

        Answer it from the state machine after a ``ReadsReady`` with this id or a later one, which may be among the
        returned effects. A read that is not urgent costs fewer messages, but takes a little longer if a voter is slow.
        """
        if not isinstance(self._role, Leader):
            return 0, []
        return self._role.read(now, is_urgent=is_urgent), self._finish(now)

    def change(
        self, now: float, voters: Sequence[str], learners: Sequence[str]
    ) -> tuple[ChangeResult, list[RaftEffect]]:
        """Change the group's members. A new voter must have been a learner. Raises ``UsageError``."""
        if not isinstance(self._role, Leader):
            return ChangeResult.NOT_LEADING, []
        return self._role.change(now, tuple(voters), tuple(learners)), self._finish(now)

    def transfer(self, now: float, successor: str = "") -> list[RaftEffect]:
        """Hand over to another voter, by default the one with most of the log.

        This does nothing if this node is not the leader, or there is no such voter.
        """
        role = self._role
        if isinstance(role, Leader):
            successor = successor or role.most_advanced()
            if successor != self.state.name and successor in self.state.configuration.voters:
                role.transfer(now, successor)
        return self._finish(now)

    # -- time, and processes that end ----------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        deadline = self._role.deadline
        retry_at = self.state.disk.retry_at
        return deadline if retry_at is None else min(deadline, retry_at)

    def handle_timeout(self, now: float) -> list[RaftEffect]:
        role = self._role
        disk = self.state.disk
        if disk.retry_at is not None and now >= disk.retry_at:
            disk.retry_at = None
        if now >= role.deadline:
            self.state.timeout_scale.record_delay(now, now - role.deadline)
            if isinstance(role, Leader):
                role.handle_timeout(now)
            else:
                self._campaign(now)
        return self._finish(now)

    def peer_lost(self, now: float, node: str) -> list[RaftEffect]:
        """React to a process that seems to have ended. If it was the leader, another node must take over soon."""
        if isinstance(self._role, Follower) and self._role.leader == node:
            self._role.lose_leader(now)
        elif isinstance(self._role, Leader):
            self._role.wake(now)
            self._role.peer_lost(node)
        return self._finish(now)

    # -- roles: they change here and nowhere else ----------------------------------------------------------------------

    def become_follower(self, now: float, term: int) -> Follower:
        """Wait for the leader of ``term``, with a new election timeout. A follower, too, starts afresh."""
        state = self.state
        role = self._role
        check(term >= state.term, f"the Raft term went back from {state.term} to {term}")
        if term > state.term:
            state.term = term
            state.vote = ""
        if isinstance(role, Leader):
            self._last_read_id = role.reads.last_id
            if role.reads.are_open:
                state.effects.append(ReadsLost(self._last_read_id))
        follower = Follower(state, now)
        self._role = follower
        return follower

    def _campaign(self, now: float, *, is_transfer: bool = False) -> None:
        """Try to become leader. If the leader itself asked for that, skip the pre-vote (the thesis, 3.10).

        A node without a vote or a working disk, or with a log that is about to be replaced, continues to wait.
        """
        state = self.state
        if not state.may_lead or self._snapshot_receiver.is_installing or state.disk.retry_at is not None:
            self.become_follower(now, state.term)
        elif is_transfer:
            self._become_candidate(now, is_transfer=True)
        else:
            if state.is_failing_over:
                state.failover_backoff_step += 1
            self._role = Candidate(state, now, is_pre_vote=True)

    def _become_candidate(self, now: float, *, is_transfer: bool) -> None:
        self._campaigned_at = now
        self.state.term += 1
        self.state.vote = self.state.name
        self._role = Candidate(self.state, now, is_pre_vote=False, is_transfer=is_transfer)

    def _finish(self, now: float) -> list[RaftEffect]:
        """Finish an input: check whether an election or a leadership has ended, and return the effects."""
        state = self.state
        # A won pre-vote starts the election, and a won election makes this node the leader.
        while isinstance(self._role, Candidate) and self._role.is_won:
            if self._role.is_pre_vote:
                self._become_candidate(now, is_transfer=False)
            else:
                state.is_failing_over = False
                self._role = Leader(state, now, self._last_read_id)
        role = self._role
        if (isinstance(role, Candidate) and role.is_lost) or (isinstance(role, Leader) and role.is_over):
            role = self.become_follower(now, state.term)

        # Most inputs change nothing here, so a ``RoleChanged`` is only built if it could differ from the last one.
        reported = self._last_role_change
        if role is not self._last_role_object or state.term != reported.term or role.leader != reported.leader:
            self._last_role_object = role
            self._last_role_change = RoleChanged(self.role, state.term, role.leader)
            # A new role object may look the same from outside, as when a follower only restarts its timeout.
            if self._last_role_change != reported:
                state.effects.append(self._last_role_change)
        return state.take_effects()

    # -- messages ------------------------------------------------------------------------------------------------------

    def receive(self, now: float, sender: str, message: RaftMessage) -> list[RaftEffect]:
        """Process a message from another node. Messages of other groups are dropped."""
        if message.group_id != self.state.group_id:
            return []
        self.handlers[type(message)](self, now, sender, message)
        return self._finish(now)

    def handle_vote_request(self, now: float, sender: str, message: VoteRequest) -> None:
        """RequestVote (the paper, 5.2 and 5.4.1; pre-votes: the thesis, 9.6).

        A node that hears a leader ignores the request and its term, so that no candidate disturbs that leader (the
        thesis, 4.2.3), unless the leader itself asked for the election.
        """
        state = self.state
        # A pre-vote names the term that its sender would begin, so it is stale if that term has already begun.
        is_stale = message.term <= state.term if message.is_pre_vote else message.term < state.term
        if is_stale:
            refusal = VoteAnswer(state.group_id, state.term, is_granted=False, is_pre_vote=message.is_pre_vote)
            state.send(sender, refusal)
            return
        if not message.is_transfer and self.hears_leader(now):
            if isinstance(self._role, Leader):
                # The sender has missed this leader, and must not wait for the end of a pause.
                self._role.wake(now)
            return

        is_up_to_date = state.is_up_to_date(message.last_index, message.last_term)
        if message.is_pre_vote:
            self._answer_pre_candidate(now, sender, message.term, is_up_to_date)
        else:
            self.answer_candidate(now, sender, message.term, is_up_to_date)

    def _answer_pre_candidate(self, now: float, sender: str, term: int, is_up_to_date: bool) -> None:
        """Say whether this node would vote in ``term``. That promises nothing, so it does not wait for the disk.

        A failing disk could not store the vote. Each such election would lengthen the timeouts of all later ones.
        """
        state = self.state
        if is_up_to_date and state.disk.retry_at is None:
            state.send(sender, VoteAnswer(state.group_id, term, is_granted=True, is_pre_vote=True))
            self._yield_to_rival(now, sender)
        else:
            state.send(sender, VoteAnswer(state.group_id, state.term, is_granted=False, is_pre_vote=True))

    def _yield_to_rival(self, now: float, rival: str) -> None:
        """Restart the election timeout after granting a rival's pre-vote, if a split vote is likely.

        Random timeouts do not separate candidates if a message takes about as long as they differ: both win their
        pre-votes, and split the vote. So after a term that has elected nobody, a node lets an earlier rival go first.
        If their pre-votes cross, the name that sorts first wins, also after a rest, whose timeouts differ least. A node
        yields only once per term, since the rival may be unable to win.
        """
        state = self.state
        has_election_failed = state.term > state.log.last_term
        if self.role is Role.PRE_CANDIDATE:
            should_yield = rival < state.name and (has_election_failed or state.term == self._rested_term)
        else:
            should_yield = has_election_failed
        if should_yield and self._yielded_term < state.term:
            self._yielded_term = state.term
            self.become_follower(now, state.term)

    def hears_leader(self, now: float) -> bool:
        role = self._role
        return isinstance(role, Leader) or (isinstance(role, Follower) and role.hears_leader(now))

    def answer_candidate(self, now: float, sender: str, term: int, is_up_to_date: bool) -> None:
        """Vote once per term, for a log with everything that may be committed. Answer when the vote is on the disk."""
        state = self.state
        if term > state.term:
            self.become_follower(now, term)
        is_granted = is_up_to_date and state.vote in ("", sender)
        if is_granted:
            state.vote = sender
            if state.is_failing_over:
                # Lengthen the next timeout by two steps of the backoff. The candidate needs two disk writes and two
                # messages before this node can hear from it as the leader.
                state.failover_backoff_step += 2
            # A vote restarts the election timeout.
            self.become_follower(now, term)
        state.send_when_persisted(sender, VoteAnswer(state.group_id, state.term, is_granted, is_pre_vote=False))

    def _handle_vote_answer(self, now: float, sender: str, message: VoteAnswer) -> None:
        state = self.state
        role = self._role
        if not message.is_pre_vote:
            state.timeout_scale.record_delay(now, now - self._campaigned_at)
        # A granted pre-vote repeats the term that this node would begin. Other answers have the voter's own term.
        names_next_term = message.is_pre_vote and message.is_granted
        if message.term > state.term and not names_next_term:
            self.become_follower(now, message.term)
            return
        expected_term = state.term + 1 if names_next_term else state.term
        if message.term == expected_term and isinstance(role, Candidate) and role.is_pre_vote == message.is_pre_vote:
            role.count_vote(sender, message.is_granted)

    def _handle_timeout_now(self, now: float, _sender: str, message: TimeoutNow) -> None:
        if message.term == self.state.term and not isinstance(self._role, Leader):
            self._campaign(now, is_transfer=True)

    def _handle_append(self, now: float, sender: str, message: Append) -> None:
        """AppendEntries (the paper, 5.3)."""
        follower = self.follow_sender(now, sender, message.term)
        if follower is not None:
            follower.append(message)

    def _handle_rest(self, now: float, sender: str, message: Rest) -> None:
        follower = self.follow_sender(now, sender, message.term)
        if follower is not None:
            self._rested_term = message.term
            follower.rest(now)
            follower.append(message)

    def _handle_snapshot_piece(self, now: float, sender: str, message: SnapshotPiece) -> None:
        """InstallSnapshot (the paper, 7). If the log has the snapshot's last entry, only the commit index changes."""
        follower = self.follow_sender(now, sender, message.term)
        state = self.state
        point = message.point
        if follower is None:
            return
        if point.index <= state.commit:
            follower.agreed_up_to(point.index)
        elif state.log.term_at(point.index) == point.term:
            state.commit_to(point.index)
            follower.agreed_up_to(point.index)
        else:
            self._snapshot_receiver.receive(sender, message)

    def follow_sender(self, now: float, sender: str, term: int) -> Follower | None:
        """Follow the sender of a leader's message.

        Returns None if the sender's term is over (it gets a ``Rejected``), or if a snapshot is replacing this node's
        log.
        """
        state = self.state
        role = self._role
        if term < state.term:
            state.send(
                sender, Rejected(state.group_id, state.term, round=0, previous_index=0, hint_index=0, hint_term=0)
            )
            return None
        if term > state.term or not isinstance(role, Follower):
            check(term > state.term or not isinstance(role, Leader), f"{sender} is a second Raft leader in term {term}")
            role = self.become_follower(now, term)
        role.record_leader_message(now, sender)
        return None if self._snapshot_receiver.is_installing else role

    def _handle_answer(self, now: float, sender: str, message: Appended | Rejected | PieceStored) -> None:
        """Process a follower's answer. A later term ends this node's leadership."""
        if message.term > self.state.term:
            self.become_follower(now, message.term)
        leader = self._role
        if message.term != self.state.term or not isinstance(leader, Leader):
            return
        peer = leader.heard(now, sender, message.round)
        if peer is None:
            return
        if isinstance(message, Appended):
            leader.appended(now, peer, message.match)
        elif isinstance(message, Rejected):
            leader.rejected(peer, message)
        else:
            leader.piece_stored(now, peer, message)

    handlers: ClassVar[Mapping[type, Callable[[Raft, float, str, Any], None]]] = {
        VoteRequest: handle_vote_request,
        VoteAnswer: _handle_vote_answer,
        TimeoutNow: _handle_timeout_now,
        Append: _handle_append,
        Rest: _handle_rest,
        SnapshotPiece: _handle_snapshot_piece,
        Appended: _handle_answer,
        Rejected: _handle_answer,
        PieceStored: _handle_answer,
    }

    # -- the disk ------------------------------------------------------------------------------------------------------

    def persisted(self, now: float, token: int) -> list[RaftEffect]:
        """Process a finished write: all writes up to this one are on the disk, and would survive a power failure."""
        state = self.state
        role = self._role
        state.effects += state.disk.persisted(token)
        installed = self._snapshot_receiver.persisted(token)
        if isinstance(role, Leader):
            role.advance_commit(now)
        elif isinstance(role, Candidate):
            role.count_own_vote()
        elif installed is not None:
            role.agreed_up_to(installed.index)
        else:
            role.answer()
        return self._finish(now)

    def persist_failed(self, now: float, token: int) -> list[RaftEffect]:
        """Process a failed write: neither this write nor any later one is on the disk.

        The node gives up leading, sends no answer that needs the disk, and retries. If the driver cannot know whether
        the data was written (an fsync failed), it must discard this object and start again from the file.

        Entries that are neither stored nor committed are dropped, as a restart would drop them. Otherwise a value that
        a full disk refuses would hold up the votes and the deletions behind it.
        """
        state = self.state
        role = self._role
        is_new_failure = state.disk.failed(token, now + state.settings.disk_retry_s)
        if is_new_failure:
            self._snapshot_receiver.forget()
            follower = role if isinstance(role, Follower) else self.become_follower(now, state.term)
            follower.drop_after(max(state.disk.stored_index, state.commit))
        return self._finish(now)

    def set_floor(self, now: float, floor: RaftLogEnd) -> list[RaftEffect]:
        """Vote only for logs that reach ``floor``, this node's own included.

        A node that begins with an empty log may have acknowledged entries before, under the same name. Without a
        floor, its vote could elect a leader that lacks those entries.
        """
        self.state.floor = floor
        if isinstance(self._role, Follower) and self.state.configuration.electorate == (self.state.name,):
            self._role.deadline = now
        return self._finish(now)

    def has_reached(self, end: RaftLogEnd) -> bool:
        return (self.state.log.last_term, self.state.log.last_index) >= end

    @property
    def durable_position(self) -> tuple[int, int]:
        """The term on the disk, and its last committed entry. Neither ever decreases, also not after a restart."""
        state = self.state
        return state.disk.hard_state.term, min(state.commit, state.disk.stored_index)

    # -- snapshots -----------------------------------------------------------------------------------------------------

    def is_snapshot_due(self, now: float, min_entries: int = 0, *, is_large: bool = False) -> bool:
        """Whether the log has grown enough for a snapshot. None is due while a peer is receiving the last one.

        A large state machine passes ``min_entries``, so that each entry's share of a snapshot stays small.
        It passes ``is_large`` if a snapshot would free enough room by its own measure.
        """
        state = self.state
        role = self._role
        settings = state.settings
        new_entries = state.commit - state.snapshot.index
        frees_room = is_large or state.log.size_bytes > settings.snapshot_bytes
        is_due = new_entries >= max(settings.snapshot_entries, min_entries) or (new_entries > 0 and frees_room)
        return is_due and not (isinstance(role, Leader) and role.is_sending_snapshot(now))

    def reclaimable_bytes(self, now: float, min_entries: int) -> int:
        """About how much of the log a snapshot would drop now.

        Returns 0 for fewer than ``min_entries`` entries, and while a peer is receiving the last snapshot.
        """
        state = self.state
        log = state.log
        entries = state.commit - state.settings.kept_entries - log.base_index
        if entries < max(min_entries, 1) or (isinstance(self._role, Leader) and self._role.is_sending_snapshot(now)):
            return 0
        return log.size_bytes * entries // (log.last_index - log.base_index)

    def snapshot_point(self) -> SnapshotPoint:
        """The position of the state machine once all effects are carried out, for a snapshot of it."""
        return self.state.snapshot_point()

    def snapshot_stored(self, now: float, point: SnapshotPoint, *, needs_room: bool = False) -> list[RaftEffect]:
        """Record that a snapshot of the state machine at ``point`` is on the disk, and has replaced the last one.

        With ``needs_room``, no earlier entries are kept for followers.
        """
        self.state.snapshot_stored(point, needs_room=needs_room)
        return self._finish(now)

    def piece_read(
        self, now: float, to: str, point: SnapshotPoint, number: int, data: bytes, *, is_last: bool
    ) -> list[RaftEffect]:
        """Answer a ``ReadPiece``. If that snapshot no longer exists, no answer is needed."""
        if isinstance(self._role, Leader):
            self._role.piece_read(now, to, point, number, data, is_last=is_last)
        return self._finish(now)

    # -- status --------------------------------------------------------------------------------------------------------

    @property
    def role(self) -> Role:
        role = self._role
        if isinstance(role, Candidate):
            return Role.PRE_CANDIDATE if role.is_pre_vote else Role.CANDIDATE
        return Role.LEADER if isinstance(role, Leader) else Role.FOLLOWER

    def status(self, now: float) -> RaftStatus:
        state = self.state
        role = self._role
        return RaftStatus(
            self.role,
            state.term,
            role.leader,
            state.log.base_index + 1,
            state.log.last_index,
            state.commit,
            state.snapshot.index,
            state.configuration,
            role.status(now) if isinstance(role, Leader) else (),
        )


class Follower:
    """The state of a node that follows a leader, or waits for one. At its ``deadline`` it tries to become leader.

    Its answers report a state, not receipts: how far its disk agrees with the leader's log. So an answer makes up for
    all lost ones before it, and one is enough for everything that one write put on the disk.

    For example, an ``Append`` with the entries 5 to 7 raises ``_agreed_index`` to 7, and starts a write. A heartbeat
    during that write is answered with 4. When the write is done, ``Raft.persisted`` calls ``answer``, which reports 7,
    and records that in ``_acknowledged_index``.
    """

    def __init__(self, state: RaftState, now: float, leader: str = "") -> None:
        self.leader = leader
        self.deadline = 0.0
        self.state = state
        # The leader numbers its rounds of messages. Answers repeat the latest number, which shows how recent they are.
        self._round = 0
        # The leader's silence counts from its last message, or from the end of a rest's pause if that is later.
        self._silent_since = NEVER
        self._timeout_s = 0.0
        # The last ``Rest`` allows no election before this time.
        self._rest_deadline = NEVER
        # The log agrees with the leader's up to this index.
        self._agreed_index = 0
        # The leader was told that the disk has the log up to this index.
        self._acknowledged_index = 0
        self._is_answer_requested = False
        self._has_answered_since_skip = False
        self._restart_timeout(now)

    def _restart_timeout(self, now: float) -> None:
        self._timeout_s = self.state.draw_timeout_s()
        self.deadline = now + self._timeout_s * self.state.election_factor(now)

    def record_leader_message(self, now: float, leader: str) -> None:
        """Record a message from the leader."""
        if self.leader != leader or self.state.is_failing_over:
            self.leader = leader
            self.state.is_failing_over = False
            self._restart_timeout(now)
        if now > self._silent_since:
            self.state.timeout_scale.record_delay(now, now - self._silent_since)
            self._silent_since = now
        self.deadline = max(now + self._timeout_s * self.state.timeout_scale.factor(now), self._rest_deadline)

    def rest(self, now: float) -> None:
        """Allow the leader a pause before its next heartbeat, which may then be as late as any other.

        No other message shortens the pause, so neither a lease renewal nor a delayed heartbeat can cause an election.
        """
        state = self.state
        self._silent_since = now + state.settings.rest_pause_s
        self._rest_deadline = self._silent_since + state.draw_rest_timeout_s() * state.timeout_scale.factor(now)
        self.deadline = max(self.deadline, self._rest_deadline)

    def hears_leader(self, now: float) -> bool:
        """Whether to ignore candidates because there is a leader."""
        min_timeout_s, _ = self.state.settings.election_timeout_s
        return bool(self.leader) and now - self._silent_since < min_timeout_s

    def lose_leader(self, now: float) -> None:
        """Prepare an early election: the leader's process seems to have ended. Its next message would cancel that."""
        self.leader = ""
        self.state.is_failing_over = True
        self.state.failover_backoff_step = 1
        self._restart_timeout(now)

    def append(self, message: Append) -> None:
        """Append the leader's entries, if the log has the entry before them."""
        state = self.state
        log = self.state.log
        is_new_round = message.round > self._round
        self._round = max(self._round, message.round)
        previous = message.previous_index
        if previous > log.base_index and log.term_at(previous) != message.previous_term:
            hint = log.find_conflict_by_term(previous, message.previous_term)
            state.send(self.leader, Rejected(state.group_id, state.term, message.round, previous, *hint))
            return

        first = previous + 1
        for batch in message.batches:
            state.merge(first, batch)
            first += len(batch.payloads)
        self._agreed_index = max(self._agreed_index, previous + count_entries(message.batches))

        # Entries beyond the agreed index may be left over from another leader, and must not be committed.
        commit = min(message.commit, self._agreed_index)
        if commit > state.commit:
            state.commit_to(commit)
            # After a single write, the leader sends the new commit index in an empty message. An answer would only
            # repeat the previous one, so it is skipped. That message may also serve as a heartbeat, so two answers in a
            # row are never skipped.
            has_news = is_new_round or min(self._agreed_index, state.disk.stored_index) > self._acknowledged_index
            is_answer_redundant = not message.batches and not has_news
            if is_answer_redundant and self._has_answered_since_skip:
                self._has_answered_since_skip = False
                return

        # New entries are answered only when they are on the disk, by ``Raft.persisted``.
        self._is_answer_requested = True
        if not message.batches or self._agreed_index <= state.disk.stored_index:
            self.answer()

    def drop_after(self, index: int) -> None:
        """Drop later entries, which were not reported to any leader. The leader sends them again."""
        if index < self.state.log.last_index:
            self.state.truncate(index + 1)
            self._agreed_index = min(self._agreed_index, index)

    def agreed_up_to(self, index: int) -> None:
        """Record that the log, or a snapshot that replaces it, has everything up to ``index``, which is committed."""
        self._agreed_index = max(self._agreed_index, index)
        self._is_answer_requested = True
        self.answer()

    def answer(self) -> None:
        """Report the disk's state to the leader if it is new or was requested, and if the term is on the disk too."""
        state = self.state
        match = min(self._agreed_index, state.disk.stored_index)
        if state.disk.hard_state.term != state.term or not self.leader:
            return
        if self._is_answer_requested or match > self._acknowledged_index:
            self._is_answer_requested = False
            self._has_answered_since_skip = True
            self._acknowledged_index = match
            state.send(self.leader, Appended(state.group_id, state.term, self._round, match))


class Candidate:
    """One attempt to become leader, or the pre-vote before it. At its ``deadline`` the node tries again."""

    leader = ""

    def __init__(self, state: RaftState, now: float, *, is_pre_vote: bool, is_transfer: bool = False) -> None:
        self.is_pre_vote = is_pre_vote
        self.deadline = now + state.draw_timeout_s() * state.election_factor(now)
        self.state = state
        self.votes: dict[str, bool] = {}
        self.count_own_vote()
        term = state.term + 1 if is_pre_vote else state.term
        last_index = state.log.last_index
        last_term = state.log.last_term
        request = VoteRequest(state.group_id, term, last_index, last_term, is_pre_vote, is_transfer)
        send = state.send if is_pre_vote else state.send_when_persisted
        for voter in state.configuration.electorate:
            if voter != state.name:
                send(voter, request)

    def count_vote(self, name: str, is_granted: bool) -> None:
        """Count a voter's answer. Only its first one counts."""
        self.votes.setdefault(name, is_granted)

    def count_own_vote(self) -> None:
        """Count this node's own vote. Like any other, it counts only once it is on the disk."""
        state = self.state
        if self.is_pre_vote or state.disk.hard_state == (state.term, state.name):
            self.count_vote(state.name, is_granted=True)

    @property
    def is_won(self) -> bool:
        """Whether a majority has granted its vote."""
        return self.state.configuration.has_majority(lambda name: self.votes.get(name, False))

    @property
    def is_lost(self) -> bool:
        """Whether so many voters have refused that a majority is impossible."""
        return not self.state.configuration.has_majority(lambda name: self.votes.get(name, True))


class _SnapshotSource(NamedTuple):
    """Identifies one transfer of a snapshot."""

    sender: str
    term: int
    point: SnapshotPoint


class SnapshotReceiver:
    """Receives the leader's snapshot piece by piece. The old snapshot and the log stay until all of it is on the disk.

    Pieces must arrive in order, and each is answered when it is on the disk. If the same leader sends the same snapshot
    again, the transfer continues with the first missing piece.
    """

    def __init__(self, state: RaftState) -> None:
        # While this is true, the log is about to be deleted, and nothing may depend on it.
        self.is_installing = False
        self.state = state
        self._source: _SnapshotSource | None = None
        self._next_piece = 0
        self._running_write_token: int | None = None
        self._round = 0

    def receive(self, sender: str, message: SnapshotPiece) -> None:
        """Write a piece if it is the next one."""
        self._round = message.round
        disk = self.state.disk
        if self._running_write_token is not None or disk.retry_at is not None:
            return  # The piece is answered once it is written, or else the leader sends it again.
        source = _SnapshotSource(sender, message.term, message.point)
        if source != self._source:
            self._source = source
            self._next_piece = 0
        if message.number != self._next_piece:
            self._answer()
            return
        effects = self.state.effects
        point = message.point
        self._running_write_token = disk.begin_write()
        effects.append(StorePiece(self._running_write_token, point, message.number, message.data))
        if message.is_last:
            self.is_installing = True
            self._running_write_token = disk.begin_write()
            effects.append(InstallSnapshot(self._running_write_token, point))

    def persisted(self, token: int) -> SnapshotPoint | None:
        """Process finished writes up to this one. Returns the snapshot if they have installed it."""
        if self._running_write_token is None or token < self._running_write_token or self._source is None:
            return None
        self._running_write_token = None
        if not self.is_installing:
            self._next_piece += 1
            self._answer()
            return None
        point = self._source.point
        self.forget()
        self.state.restore(point)
        return point

    def forget(self) -> None:
        """Reset the transfer: the snapshot is installed, or a write has failed and it must be sent again."""
        self.is_installing = False
        self._source = None
        self._next_piece = 0
        self._running_write_token = None

    def _answer(self) -> None:
        state = self.state
        if self._source is not None and self._source.term == state.term:
            sender, _, point = self._source
            state.send(sender, PieceStored(state.group_id, state.term, self._round, point.index, self._next_piece))
