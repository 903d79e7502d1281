"""The leader's role: it accepts entries, replicates its log to the others, and decides what is committed.

"The paper" and "the thesis" are the two descriptions of Raft that ``node.py`` cites.

The leader first sends a peer *probes*: single messages that find out where their logs agree. A peer that needs entries
which are no longer in the log gets a snapshot instead, in numbered *pieces*.
"""

from __future__ import annotations

import enum
from collections import deque
from math import inf
from typing import Final

from msgspec import Struct, field

from zmesh.errors import ProtocolViolation, UsageError
from zmesh.state.protocol.raft.log import RaftState
from zmesh.state.protocol.raft.messages import (
    Append,
    ChangeResult,
    Configuration,
    EntryKind,
    PeerStatus,
    PieceStored,
    RaftSettings,
    ReadPiece,
    ReadsReady,
    Rejected,
    Rest,
    Send,
    SnapshotPiece,
    SnapshotPoint,
    TimeoutNow,
)

# A leader without peers wakes up only once in this many heartbeat intervals.
LONE_INTERVALS: Final = 50
# No snapshot has a piece with this number, so a follower answers it with the number that it needs.
NO_PIECE: Final = 1 << 62
# Events that have not happened yet have this time.
NEVER: Final = float("-inf")
# If only a majority was asked to confirm a read, the other voters are asked after this many heartbeat intervals.
ASK_ALL_AFTER_INTERVALS: Final = 0.1
# A probe carries at most this many bytes of entries, because a new member drops its first one while it opens its file.
PROBE_BYTES: Final = 4096


class PeerState(enum.Enum):
    """How the log is sent to a peer."""

    # The leader sends one message at a time, until it knows where the logs differ.
    PROBE = "probe"
    # The leader pipelines its messages, within the window.
    REPLICATE = "replicate"
    # The peer needs entries that are no longer in the log, so it gets the snapshot.
    SNAPSHOT = "snapshot"


class OutgoingSnapshot(Struct):
    """The progress of the snapshot that a peer is receiving. One piece is in flight at a time."""

    point: SnapshotPoint
    needed_piece: int = 0
    # The needed piece was sent in this round. It was lost if an answer of a later round still asks for it.
    sent_round: int = 0
    # The leader last read that piece, sent it, or asked about it at this time.
    waiting_since: float = 0.0


class Peer(Struct, eq=False):
    """A follower or learner. Its disk has the log up to ``match``; ``next`` is the next entry to send."""

    name: str
    heard_at: float
    next: int
    # Answers of earlier rounds come from another process of that name, which may have had another disk.
    first_round: int
    match: int = 0
    answered_round: int = 0
    # The peer was last asked to confirm reads in this round, and at this time.
    asked_round: int = 0
    asked_at: float = NEVER
    # The peer has answered the ``Rest`` of this round.
    rest_round: int = 0
    sent_commit: int = 0
    state: PeerState = PeerState.PROBE
    is_probe_in_flight: bool = False
    # A majority does not need this peer, so it gets new commands only at the next catch-up.
    is_spare: bool = False
    # Each unanswered message with entries is listed as ``(last index, size in bytes)``.
    in_flight: deque[tuple[int, int]] = field(default_factory=deque)
    in_flight_bytes: int = 0
    # Rejections of earlier rounds concern entries that were already sent again.
    resend_round: int = 0
    # The peer has a snapshot in progress exactly while its state is ``SNAPSHOT``.
    snapshot: OutgoingSnapshot | None = None
    # A peer that is no longer a member gets the log until this time.
    leaves_at: float | None = None

    def has_room(self, settings: RaftSettings) -> bool:
        """Whether entries may be sent to it now."""
        if self.state is PeerState.REPLICATE:
            return len(self.in_flight) < settings.window_messages and self.in_flight_bytes < settings.window_bytes
        return self.state is PeerState.PROBE and not self.is_probe_in_flight

    def sent(self, end: int, size: int) -> None:
        """Record that entries up to ``end`` (exclusive) were sent."""
        if self.state is PeerState.REPLICATE:
            self.in_flight.append((end - 1, size))
            self.in_flight_bytes += size
            self.next = end
        else:
            self.is_probe_in_flight = True

    def matched(self, match: int) -> bool:
        """Record that its disk has the log up to ``match``, which never decreases. Returns whether that is new."""
        is_new = match > self.match
        if is_new:
            self.match = match
            while self.in_flight:
                last_index, size = self.in_flight[0]
                if last_index > match:
                    break
                self.in_flight.popleft()
                self.in_flight_bytes -= size
        has_snapshot = self.snapshot is not None and match >= self.snapshot.point.index
        if self.state is PeerState.PROBE or has_snapshot:
            self._become(PeerState.REPLICATE, self.match + 1)
        self.next = max(self.next, self.match + 1)
        return is_new

    def probe(self, next_index: int) -> None:
        """Search from ``next_index`` on, because the peer lacks an entry before ``next``."""
        self._become(PeerState.PROBE, next_index)

    def begin_snapshot(self, point: SnapshotPoint) -> OutgoingSnapshot:
        """Switch to sending the snapshot."""
        self._become(PeerState.SNAPSHOT, point.index + 1)
        self.snapshot = OutgoingSnapshot(point)
        return self.snapshot

    def _become(self, state: PeerState, next_index: int) -> None:
        self.state = state
        self.next = next_index
        self.is_probe_in_flight = False
        self.snapshot = None
        self.in_flight.clear()
        self.in_flight_bytes = 0


class SpareCatchUp:
    """The timer after which all peers, including the spares, get the entries and the commit index that they lack.

    Suppose that A leads, B is needed for the majority, and C is a spare. A client writes the entries 5, 6 and 7, each
    after the commit of the previous one. B gets three messages, and each write postpones the timer. When the client
    pauses, the timer fires, and C gets all three entries in one message, for one write to its disk.
    """

    def __init__(self) -> None:
        self.due_at = inf
        # The log ended here when it was last sent to all peers. Spares wait for the entries after this index.
        self.spares_last_index = 0
        self._latest_due_at = 0.0

    def schedule(self, now: float, settings: RaftSettings) -> None:
        """Start or postpone the timer. It fires at most ``max_catch_up_s`` after its start."""
        if self.due_at == inf:
            self._latest_due_at = now + settings.max_catch_up_s
        self.due_at = min(now + settings.catch_up_s, self._latest_due_at)


class PendingReads:
    """Reads that see everything acknowledged before them, without an entry in the log (ReadIndex; the thesis, 6.4).

    A read waits until a majority has answered a question that was sent after the read began. So no other node was
    leader at that moment, and this state machine has everything acknowledged by then. Reads that begin while a question
    is unanswered wait together for the next one.

    A leader lease would save the question, but is not safe here. A leader whose process seems to have ended is replaced
    at once, before its lease would expire, and it may in fact still be running.
    """

    def __init__(self, last_read_id: int) -> None:
        # Reads get consecutive ids, of which this is the latest.
        self.last_id = last_read_id
        # With 5 confirmed, 7 asked and ``last_id`` at 9, the reads 6 and 7 wait for the answers of ``_question_round``,
        # and 8 and 9 wait for the next question.
        self._last_confirmed_id = last_read_id
        self._last_asked_id = last_read_id
        self._question_round = 0

    @property
    def are_open(self) -> bool:
        """Whether any read is unanswered."""
        return self.last_id > self._last_confirmed_id

    @property
    def are_awaiting_confirmation(self) -> bool:
        """Whether a question is unanswered."""
        return self._last_asked_id != self._last_confirmed_id

    @property
    def need_new_round(self) -> bool:
        """Whether reads wait for the next question, and it can be sent."""
        return self.last_id > self._last_asked_id and self._last_asked_id == self._last_confirmed_id

    def asked(self, round_number: int) -> None:
        """Record a question that was sent after all present reads began."""
        self._question_round = round_number
        self._last_asked_id = self.last_id

    def confirmed(self, round_number: int) -> ReadsReady | None:
        """Process a majority's answers to the questions up to this one."""
        if not self.are_awaiting_confirmation or round_number < self._question_round:
            return None
        self._last_confirmed_id = self._last_asked_id
        return ReadsReady(self._last_confirmed_id)


class Leader:
    """The state of a node during one term as leader. Once ``is_over`` is true, the node must become a follower.

    The leader appends proposals to its log, and tracks in a ``Peer`` how much of the log each other member has. An
    entry is committed once a majority of the voters has it on disk. Only that majority gets new entries at once. The
    other peers are *spares*, which get them in batches, at the next *catch-up* (see ``SpareCatchUp``).

    An ``Append`` without entries serves three purposes:

    - A *heartbeat* keeps the peer from starting an election.
    - A *log check* names the last entry that was sent to the peer. The peer rejects it if entries were lost.
    - A *question* is a heartbeat that a read waits for. Once a majority has answered, this node knows that it was still
      the leader when the read began (see ``PendingReads``).

    Each message carries the current *round*, a number that its answer repeats. The leader starts a new round whenever
    it must tell fresh answers from old ones: for a question, for a new or restarted peer, and when it sends data again.
    For example, a read that begins in round 7 starts round 8. An answer with round 7 may have been sent before the read
    began, so only answers with round 8 or later confirm the read.

    A quiet group *rests*: its heartbeats are ``Rest`` messages, each in a new round. Once every peer has answered one,
    the leader *pauses*, which postpones the next heartbeat. An unanswered ``Rest`` wakes the group instead. A rest only
    changes when heartbeats are sent and expected, and no commit, read or vote relies on those times for its safety.
    """

    def __init__(self, state: RaftState, now: float, last_read_id: int) -> None:
        """Begin to lead. ``last_read_id`` is the last id that this node has given to a read, in any term."""
        self.leader = state.name
        self.is_over = False
        self.reads = PendingReads(last_read_id)
        self.peers: dict[str, Peer] = {}
        self.round = 1
        self.state = state
        # ``_append_from`` reuses its last result, until the log, the commit index or the round changes.
        self._cached_append: tuple[Append, int] | None = None
        self._last_index_when_cached = 0
        self._uncommitted_bytes = 0
        self._heartbeat_at = now + state.settings.heartbeat_s
        # At this time, the voters that ``_ask_fewest`` has left out are asked too.
        self._ask_all_at = inf
        # The group may rest from this time on.
        self._awake_until = now + state.settings.rest_after_s
        # The last heartbeat was a ``Rest`` of this round, whose pause ends at this time. The round is 0 while awake.
        self._rest_round = 0
        self._rest_until = NEVER
        # The last pause has ended, or will end, at this time. The peers' silence before it does not count.
        self._paused_until = NEVER
        self._update_peers(now)

        # The first entry of this term has this index.
        self.first_index = state.log.last_index + 1
        self._catch_up = SpareCatchUp()

        # This voter takes over the leadership if it has the whole log by ``_successor_until``.
        self._successor = ""
        self._successor_until = 0.0

        # An entry of the new term is needed to commit those of earlier terms (see ``advance_commit``).
        state.append(state.term, EntryKind.NO_OP, [b""])
        self._replicate_to_all()

    @property
    def deadline(self) -> float:
        return min(self._heartbeat_at, self._ask_all_at, self._catch_up.due_at)

    def handle_timeout(self, now: float) -> None:
        """Send what is due, including heartbeats. Step down if no majority has answered for an election timeout."""
        if now >= self._catch_up.due_at:
            self._catch_up.due_at = inf
            self._replicate_to_all()
            self._send_commit()
        if now >= self._ask_all_at:
            self._ask_all(now)
        if now < self._heartbeat_at:
            return
        intervals = 1 if self.peers else LONE_INTERVALS
        self._heartbeat_at = now + intervals * self.state.settings.heartbeat_s
        if self._successor and now >= self._successor_until:
            self._successor = ""
        self._rest_if_quiet(now)
        self.send_heartbeats(now)
        self._send_timeout_now()
        self.is_over = not self.hears_majority(now)

    def hears_majority(self, now: float) -> bool:
        peers = self.peers
        min_timeout_s, _ = self.state.settings.election_timeout_s
        # ``timeout_scale`` stretches the timeout after recent delays, so that an overloaded group keeps its leader.
        timeout_s = min_timeout_s * self.state.timeout_scale.factor(now)
        return self.state.configuration.has_majority(
            lambda name: name == self.state.name or (name in peers and self._silence_s(now, peers[name]) < timeout_s)
        )

    def _silence_s(self, now: float, peer: Peer) -> float:
        return now - max(peer.heard_at, self._paused_until)

    # -- resting -------------------------------------------------------------------------------------------------------

    def wake(self, now: float) -> None:
        """Send regular heartbeats for a while, because there is work or a sign of failure."""
        self._awake_until = now + self.state.settings.rest_after_s
        if self._rest_round:
            self._rest_round = 0
            self._end_pause(now)

    def _end_pause(self, now: float) -> None:
        """Send the next heartbeat when it would be due without the pause."""
        if now < self._paused_until:
            self._paused_until = now
            self._heartbeat_at = now + (self._heartbeat_at - now) % self.state.settings.heartbeat_s

    def _rest_if_quiet(self, now: float) -> None:
        """Decide whether the heartbeat that is due is a ``Rest``."""
        if self._rest_round and not self._have_all_answered_rest:
            self.wake(now)
        self._rest_round = 0
        if self._is_quiet(now):
            self.round += 1
            self._rest_round = self.round
            self._rest_until = now + self.state.settings.rest_pause_s

    def _is_quiet(self, now: float) -> bool:
        """Whether there was no work or delay for a while, and every peer is up, has the whole log and responds."""
        state = self.state
        if now < self._awake_until or state.timeout_scale.factor(now) > state.timeout_scale.slowdown:
            return False
        return all(
            peer.match == state.log.last_index
            and self._silence_s(now, peer) < 2 * state.settings.heartbeat_s
            and state.is_up(peer.name)
            for peer in self.peers.values()
        )

    @property
    def _have_all_answered_rest(self) -> bool:
        return all(peer.rest_round == self._rest_round for peer in self.peers.values())

    def _pause_if_answered(self, peer: Peer, round_number: int) -> None:
        """Process an answer during a rest. Postpone the next heartbeat if no other answer is missing."""
        # The answer to a later question does not show that the ``Rest`` has arrived.
        if round_number == self._rest_round:
            peer.rest_round = round_number
        if self._have_all_answered_rest and not self.reads.are_open:
            self._paused_until = max(self._paused_until, self._rest_until)
            self._heartbeat_at = max(self._heartbeat_at, self._rest_until + self.state.settings.heartbeat_s)

    # -- entries and commits -------------------------------------------------------------------------------------------

    @property
    def accepts_proposals(self) -> bool:
        """Whether the leader takes commands. It does not during a transfer, after its removal, or with a backlog."""
        state = self.state
        is_staying = not self._successor and state.configuration.is_voter(state.name)
        return is_staying and self._uncommitted_bytes <= state.settings.max_uncommitted_bytes

    def propose(self, now: float, payloads: list[bytes]) -> range:
        """Append commands to the log, and send them to as many voters as a majority needs. Returns their indexes.

        The spare peers get all new commands together, at the next catch-up. That saves them most of their writes.
        """
        self.wake(now)
        first = self.state.log.last_index + 1
        self.state.append(self.state.term, EntryKind.COMMAND, payloads)
        self._uncommitted_bytes += sum(map(len, payloads))
        self._choose_spares()
        for peer in self.peers.values():
            self._replicate_to(peer)

        # A new write normally postpones the catch-up. But if earlier entries are still uncommitted, a voter may be
        # silent, and they need a spare for their commit. A scheduled catch-up then keeps its time.
        are_earlier_entries_committed = self.state.commit >= first - 1
        may_reschedule = self._catch_up.due_at == inf or are_earlier_entries_committed
        if self.peers and may_reschedule:
            self._catch_up.schedule(now, self.state.settings)
        return range(first, first + len(payloads))

    def _choose_spares(self) -> None:
        """Mark the peers that a majority does not need.

        The voters with most of the log count as needed, so a slow or dead voter soon becomes a spare. In a tie, the
        voters that were needed before stay so.
        """
        configuration = self.state.configuration
        # The leader itself completes the majority.
        needed = len(configuration.voters) // 2
        for peer in sorted(self.peers.values(), key=lambda peer: (-peer.match, peer.is_spare)):
            is_needed = needed > 0 and peer.name in configuration.voters
            if is_needed:
                needed -= 1
            # While the voters change, a commit needs two majorities, so no peer is a spare.
            peer.is_spare = not is_needed and not configuration.outgoing

    @property
    def has_committed(self) -> bool:
        """Whether an entry of this term is committed. Before that, the leader does not know all committed entries."""
        return self.state.commit >= self.first_index

    def advance_commit(self, now: float) -> None:
        """Commit the entries that a majority has on its disks.

        Only entries of this term are committed by counting, and all earlier ones with them (the paper, 5.4.2).
        """
        state = self.state
        matches = {name: peer.match for name, peer in self.peers.items()}
        # ``stored_index`` is the last index on the leader's own disk.
        matches[state.name] = state.disk.stored_index
        reached = state.configuration.majority_value(matches)
        if reached <= state.commit or reached < self.first_index:
            return
        self._uncommitted_bytes = max(self._uncommitted_bytes - state.commit_to(reached), 0)
        if self.peers:
            self._catch_up.schedule(now, self.state.settings)
        self._advance_member_change(now)
        self._confirm_leadership(now)

    # -- sending the log -----------------------------------------------------------------------------------------------

    def _replicate_to_all(self) -> None:
        """Send all peers, including the spares, the entries that they lack."""
        self._catch_up.spares_last_index = self.state.log.last_index
        for peer in self.peers.values():
            self._replicate_to(peer)

    def _replicate_to(self, peer: Peer) -> None:
        """Send the entries that a peer lacks, within its window."""
        state = self.state
        log = self.state.log
        last = self._catch_up.spares_last_index if peer.is_spare else log.last_index
        while peer.next <= last and peer.has_room(state.settings):
            is_compacted = peer.next <= log.base_index
            if is_compacted:
                # Not all callers have the present time. An earlier one only brings the first check of a piece forward.
                self._start_or_check_snapshot(peer.heard_at, peer)
                return
            message, end = self._append_from(peer.next)
            size = sum([sum(map(len, batch.payloads)) for batch in message.batches])
            peer.sent(end, size)
            if peer.state is PeerState.PROBE and size > min(PROBE_BYTES, state.settings.append_bytes):
                # A probe may be rejected, so leave out these large entries. They are not lost: ``peer.next`` does not
                # advance for a probe, and they follow once the peer has accepted it.
                self._send_log_check(peer)
            else:
                peer.sent_commit = message.commit
                state.effects.append(Send(peer.name, message, is_ordered=True))

    def _append_from(self, first: int) -> tuple[Append, int]:
        """A message with entries from ``first`` on, and the index after them. Peers at the same index share one."""
        state = self.state
        log = self.state.log
        if self._cached_append is not None and self._last_index_when_cached == log.last_index:
            message, end = self._cached_append
            is_current = message.commit == state.commit and message.round == self.round
            if is_current and message.previous_index == first - 1:
                return message, end
        end = log.end_within(first, state.settings.append_bytes)
        previous_term = log.term_at(first - 1) or 0
        batches = log.batches(first, end)
        message = Append(state.group_id, state.term, self.round, first - 1, previous_term, state.commit, batches)
        self._cached_append = message, end
        self._last_index_when_cached = log.last_index
        return message, end

    def send_heartbeats(self, now: float) -> None:
        last_change = self.state.configurations[-1].log_index
        for peer in list(self.peers.values()):
            # A removed member is forgotten once it has been sent the commit of its removal, or its time is up.
            if peer.leaves_at is not None and (now >= peer.leaves_at or peer.sent_commit >= last_change):
                del self.peers[peer.name]
                continue
            if peer.state is PeerState.REPLICATE and peer.next <= self.state.log.base_index:
                # The next entry for this peer has been compacted while the peer did not answer. Its window of
                # unanswered messages would never open again, so start over with a probe.
                peer.probe(peer.match + 1)
            self._send_heartbeat(peer)
            if peer.in_flight:
                self._send_log_check(peer)
            if peer.state is PeerState.SNAPSHOT:
                self._start_or_check_snapshot(now, peer)

    def _send_heartbeat(self, peer: Peer) -> None:
        """Send a heartbeat, which must not wait behind entries in flight.

        It may overtake them, so it names only an entry that the peer has confirmed. If nothing is in flight, a log
        check serves as the heartbeat.
        """
        if peer.in_flight:
            self.state.send(peer.name, self._empty_append(peer, peer.match))
        else:
            self._send_log_check(peer)

    def _send_log_check(self, peer: Peer) -> None:
        """Send an empty ``Append`` that names the last entry sent to the peer, to find out whether any was lost.

        The message is ordered after the entries in flight, so the peer rejects it only if it lacks that entry.
        """
        peer.sent_commit = self.state.commit
        message = self._empty_append(peer, peer.next - 1)
        self.state.effects.append(Send(peer.name, message, is_ordered=bool(peer.in_flight)))

    def _empty_append(self, peer: Peer, previous: int) -> Append:
        state = self.state
        term = state.log.term_at(previous) if peer.state is not PeerState.SNAPSHOT else None
        if term is None:
            # Name index 0 with term 0 instead, where every log matches.
            return Append(state.group_id, state.term, self.round, 0, 0, state.commit, ())
        kind = Rest if self.round == self._rest_round else Append
        return kind(state.group_id, state.term, self.round, previous, term, state.commit, ())

    def _send_commit(self) -> None:
        """Send the commit index to peers that have not received it with entries, even if they are still writing."""
        for peer in self.peers.values():
            sent = peer.next - 1 if peer.state is PeerState.REPLICATE else peer.match
            if peer.sent_commit < min(sent, self.state.commit):
                self._send_log_check(peer)

    # -- answers -------------------------------------------------------------------------------------------------------

    def heard(self, now: float, sender: str, round_number: int) -> Peer | None:
        """Record a peer's answer in this term, release the reads that it confirms, and return the peer.

        Returns None if the sender is no peer, or if the answer comes from an earlier process of that name.
        """
        peer = self.peers.get(sender)
        if peer is None or round_number < peer.first_round:
            return None
        if not peer.is_spare:
            self.state.timeout_scale.record_delay(now, self._silence_s(now, peer))
        peer.heard_at = now
        peer.answered_round = max(peer.answered_round, round_number)
        if self.reads.are_awaiting_confirmation:
            self._answer_reads(now)
        if self._rest_round:
            self._pause_if_answered(peer, round_number)
        return peer

    def peer_lost(self, name: str) -> None:
        """Forget the progress of a peer whose process seems to have ended, as it may return with an older disk."""
        before = self.peers.get(name)
        if before is not None:
            self.round += 1
            peer = Peer(name, before.heard_at, next=self.state.log.last_index + 1, first_round=self.round)
            self.peers[name] = peer
            peer.leaves_at = before.leaves_at

    def appended(self, now: float, peer: Peer, match: int) -> None:
        """Record that a peer's disk has the log up to ``match``. Raises ``ProtocolViolation``."""
        if match > self.state.log.last_index:
            raise ProtocolViolation(
                "impossible_match",
                f"the Raft follower {peer.name} claims to have {match} log entries, but the leader has only "
                f"{self.state.log.last_index}",
            )
        has_advanced = peer.matched(match)
        if has_advanced:
            self.advance_commit(now)
        self._replicate_to(peer)
        if peer.name == self._successor:
            self._send_timeout_now()

    def rejected(self, peer: Peer, message: Rejected) -> None:
        """Go back to where the logs can agree: the peer lacks the entry before those that it was sent.

        The hint is the peer's last entry that may agree, such as entry 9 of term 2. If this log has term 2 only up to
        entry 7, the next probe begins at entry 8. Late answers to earlier messages are ignored.
        """
        is_matched_since = message.previous_index <= peer.match
        answers_earlier_probe = peer.state is PeerState.PROBE and message.previous_index != peer.next - 1
        is_resent_since = message.round < peer.resend_round
        is_late = is_matched_since or answers_earlier_probe or is_resent_since
        if is_late or peer.state is PeerState.SNAPSHOT:
            return

        last_common_index, term = self.state.log.find_conflict_by_term(message.hint_index, message.hint_term)
        # If even the start of this log is too new to agree with the peer's, step back into the compacted part.
        # ``_replicate_to`` then sends the snapshot.
        if term > message.hint_term:
            last_common_index -= 1
        # The peer has nothing useful beyond its hint, and certainly has everything up to its ``match``.
        last_common_index = min(last_common_index, message.hint_index)
        next_index = max(last_common_index, peer.match) + 1
        if next_index < peer.next:
            if peer.in_flight:
                # The peer will reject each of these messages too. A new round marks those rejections as late.
                self.round += 1
                peer.resend_round = self.round
            peer.probe(next_index)
            self._replicate_to(peer)

    # -- snapshots -----------------------------------------------------------------------------------------------------

    def is_sending_snapshot(self, now: float) -> bool:
        """Whether a responsive peer is receiving the present snapshot."""
        _, timeout_s = self.state.settings.election_timeout_s
        return any(peer.state is PeerState.SNAPSHOT and now - peer.heard_at < timeout_s for peer in self.peers.values())

    def _start_or_check_snapshot(self, now: float, peer: Peer) -> None:
        """Start to send the latest snapshot, or check on its piece in flight if the answer is overdue.

        Each piece takes three steps. ``_read_piece`` asks the driver for its data, ``piece_read`` sends the data, and
        ``piece_stored`` gets the peer's answer, which names the next piece.
        """
        min_timeout_s, _ = self.state.settings.election_timeout_s
        snapshot = peer.snapshot
        if snapshot is None or snapshot.point != self.state.snapshot:
            snapshot = peer.begin_snapshot(self.state.snapshot)
            self._read_piece(now, peer.name, snapshot)
        elif now - snapshot.waiting_since >= min_timeout_s:
            self._ask_for_needed_piece(now, peer.name, snapshot)

    def _read_piece(self, now: float, to: str, snapshot: OutgoingSnapshot) -> None:
        snapshot.waiting_since = now
        snapshot.sent_round = self.round
        self.state.effects.append(ReadPiece(to, snapshot.point, snapshot.needed_piece))

    def piece_read(self, now: float, to: str, point: SnapshotPoint, number: int, data: bytes, *, is_last: bool) -> None:
        """Send a piece if the peer still needs it."""
        state = self.state
        snapshot = self.peers[to].snapshot if to in self.peers else None
        if snapshot is not None and snapshot.point == point and snapshot.needed_piece == number:
            snapshot.waiting_since = now
            snapshot.sent_round = self.round
            piece = SnapshotPiece(state.group_id, state.term, self.round, point, number, is_last, data)
            state.effects.append(Send(to, piece, is_ordered=True))

    def piece_stored(self, now: float, peer: Peer, message: PieceStored) -> None:
        """Send the piece that the peer needs, unless that is still on its way."""
        snapshot = peer.snapshot
        if snapshot is None or snapshot.point.index != message.index:
            return
        is_in_flight = message.next_number == snapshot.needed_piece and message.round <= snapshot.sent_round
        if not is_in_flight:
            snapshot.needed_piece = message.next_number
            self._read_piece(now, peer.name, snapshot)

    def _ask_for_needed_piece(self, now: float, to: str, snapshot: OutgoingSnapshot) -> None:
        """Tell a lost piece from a slow one, by sending an empty piece behind it in a new round."""
        state = self.state
        snapshot.waiting_since = now
        self.round += 1
        empty = SnapshotPiece(state.group_id, state.term, self.round, snapshot.point, NO_PIECE, is_last=False, data=b"")
        state.effects.append(Send(to, empty, is_ordered=True))

    # -- members -------------------------------------------------------------------------------------------------------

    @property
    def is_changing_members(self) -> bool:
        """Whether a change of the members is incomplete."""
        index, configuration = self.state.configurations[-1]
        return configuration.is_joint or index > self.state.commit

    def change(self, now: float, voters: tuple[str, ...], learners: tuple[str, ...]) -> ChangeResult:
        """Begin a change of the members if that is possible now. Raises ``UsageError`` for impossible members."""
        present = self.state.configuration
        names = voters + learners
        has_duplicates = len(dict.fromkeys(names)) != len(names)
        # A configuration is stored as names separated by spaces, so each name must be exactly one word.
        if not voters or has_duplicates or any(name.split() != [name] for name in names):
            raise UsageError(
                f"invalid Raft membership: voters {voters}, learners {learners}; names must be unique, with at least "
                "one voter"
            )
        if self.is_changing_members or not self.has_committed:
            return ChangeResult.BUSY
        if (sorted(voters), sorted(learners)) == (sorted(present.voters), sorted(present.learners)):
            return ChangeResult.DONE
        if not all(name in present.voters or self._is_ready_to_vote(name) for name in voters):
            return ChangeResult.BEHIND
        self._append_configuration(now, present.changed_to(voters, learners))
        return ChangeResult.STARTED

    def _is_ready_to_vote(self, name: str) -> bool:
        """Whether a learner has nearly all of the log. One that has none would refuse every vote."""
        peer = self.peers.get(name)
        if peer is None or not peer.match:
            return False
        log = self.state.log
        settings = self.state.settings
        if peer.match < max(log.base_index, log.last_index - settings.behind_entries):
            return False
        missing = range(peer.match + 1, log.last_index + 1)
        return sum([len(log.payload(index)) for index in missing]) <= settings.kept_bytes

    def _append_configuration(self, now: float, configuration: Configuration) -> None:
        """Append a configuration. It takes effect at once on each node that appends it."""
        self.wake(now)
        self.state.append(self.state.term, EntryKind.CONFIGURATION, [configuration.to_bytes()])
        self._update_peers(now)
        self._replicate_to_all()

    def _advance_member_change(self, now: float) -> None:
        """Take the next step of a change of members, once its last configuration is committed.

        A joint configuration is followed by the final one. If this node has no vote in the final one, it hands over.
        """
        index, configuration = self.state.configurations[-1]
        if index > self.state.commit:
            return
        if configuration.is_joint:
            self._append_configuration(now, Configuration(configuration.voters, configuration.learners))
        elif not configuration.is_voter(self.state.name):
            self._send_commit()
            self._successor = self.most_advanced()
            self._send_timeout_now()
            self.is_over = True

    def _update_peers(self, now: float) -> None:
        """Replicate to the members of the present configuration.

        Removed members get the log for another election timeout, so that they learn of their removal.
        """
        state = self.state
        members = state.configuration.members
        for name in members:
            peer = self.peers.get(name)
            if name != state.name and (peer is None or peer.leaves_at is not None):
                self.round += 1
                self.peers[name] = Peer(name, heard_at=now, next=state.log.last_index + 1, first_round=self.round)
                self._heartbeat_at = min(self._heartbeat_at, now + state.settings.heartbeat_s)
        for peer in self.peers.values():
            if peer.name not in members and peer.leaves_at is None:
                peer.leaves_at = now + max(state.settings.election_timeout_s)

    def status(self, now: float) -> tuple[PeerStatus, ...]:
        return tuple(
            PeerStatus(peer.name, peer.match, now - peer.heard_at, self._is_ready_to_vote(peer.name))
            for peer in self.peers.values()
        )

    # -- reads ---------------------------------------------------------------------------------------------------------

    def read(self, now: float, *, is_urgent: bool) -> int:
        """Begin a read. Returns its id. A read that is not urgent interrupts a rest only until it is answered."""
        if is_urgent:
            self.wake(now)
        else:
            self._end_pause(now)
        self.reads.last_id += 1
        # An urgent read must not wait behind a question that only some voters were asked.
        were_only_some_asked = self._ask_all_at < inf
        if is_urgent and were_only_some_asked:
            self._ask_all(now)
        self._confirm_leadership(now, is_urgent=is_urgent)
        return self.reads.last_id

    def _confirm_leadership(self, now: float, *, is_urgent: bool = True) -> None:
        """Ask the voters whether they still follow, if reads wait for that.

        An urgent read asks all voters. Other reads try a bare majority first, which takes fewer messages.
        """
        if not self.reads.need_new_round or not self.has_committed:
            return
        self.round += 1
        self.reads.asked(self.round)
        if is_urgent:
            self._ask_all(now)
        else:
            self._ask_fewest(now)
        # A sole voter is its own majority, and waits for no answer.
        self._answer_reads(now)

    def _ask_fewest(self, now: float) -> None:
        """Ask only as many voters as a majority needs, the least recently asked first. Failing that, ask all.

        Only *idle* voters are chosen: they have the whole log, and have answered the last question. These questions
        replace the heartbeats, so that regular renewals of leases add few messages to an idle group.
        """
        configuration = self.state.configuration
        last_index = self.state.log.last_index
        peers = sorted(self.peers.values(), key=lambda peer: peer.asked_at)
        idle = [peer for peer in peers if peer.match == last_index and peer.answered_round >= peer.asked_round]
        voters = [peer for peer in idle if configuration.is_voter(peer.name)]
        needed = len(configuration.voters) // 2
        are_enough_idle = 0 < needed <= len(voters)
        if not are_enough_idle or self.is_changing_members or self._successor:
            self._ask_all(now)
            return

        for peer in voters[:needed]:
            self._ask_to_confirm(now, peer)
        heartbeat_s = self.state.settings.heartbeat_s
        self._ask_all_at = now + ASK_ALL_AFTER_INTERVALS * heartbeat_s
        if len(idle) == len(peers):
            # No heartbeat is needed until some peer has gone a whole interval without a question.
            self._heartbeat_at = max(self._heartbeat_at, min(peer.asked_at for peer in peers) + heartbeat_s)

    def _ask_all(self, now: float) -> None:
        self._ask_all_at = inf
        for peer in self.peers.values():
            if self.state.configuration.is_voter(peer.name) and peer.asked_round < self.round:
                self._ask_to_confirm(now, peer)

    def _ask_to_confirm(self, now: float, peer: Peer) -> None:
        peer.asked_at = now
        peer.asked_round = self.round
        self._send_heartbeat(peer)

    def _answer_reads(self, now: float) -> None:
        """Release the reads whose round a majority has answered."""
        rounds = {name: peer.answered_round for name, peer in self.peers.items()}
        rounds[self.state.name] = self.round
        ready = self.reads.confirmed(self.state.configuration.majority_value(rounds))
        if ready is not None:
            self.state.effects.append(ready)
            self._ask_all_at = inf
            # Reads that began during this question need the next one.
            self._confirm_leadership(now)

    # -- handing over --------------------------------------------------------------------------------------------------

    def transfer(self, now: float, successor: str) -> None:
        """Hand over to another voter as soon as it has the whole log. Until then no proposals are accepted."""
        self.wake(now)
        self._successor = successor
        self._successor_until = now + min(self.state.settings.election_timeout_s)
        self._replicate_to_all()
        self._send_timeout_now()

    def most_advanced(self) -> str:
        """The voter with most of the log, which is the best successor; "" if there is no other voter."""
        peers = self.peers.values()
        configuration = self.state.configuration
        voters = [peer for peer in peers if peer.name in configuration.voters]
        if not voters:
            return ""
        return max(voters, key=lambda peer: (peer.match, peer.heard_at)).name

    def _send_timeout_now(self) -> None:
        """Send ``TimeoutNow``, which starts an election at once, to the successor if it has the whole log."""
        peer = self.peers.get(self._successor)
        if peer is not None and peer.match == self.state.log.last_index:
            self.state.send(peer.name, TimeoutNow(self.state.group_id, self.state.term))
