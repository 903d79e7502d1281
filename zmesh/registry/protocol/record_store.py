"""``RecordStore``: fetches the records of the members (docs/spec/06-membership.md, section 7).

A *record* is a node's full description, including its agents. A *view*, the list of members, has only each member's
signed ``Alive`` statement with the hash of its record. So whenever a view brings a new hash, the record is *wanted*: it
waits in a queue, is requested from one node after another, and is reported with ``NotifyRecord`` when it has arrived.

In a *small* view, all members are neighbours. In a *wide* one, a node has about eight (see ``view.py``). A change of
the view has two lists: ``put`` has the new or changed statements, and ``drop`` has the departures.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Final

from msgspec import Struct, field

from zmesh.base.backoff import Backoff
from zmesh.base.records import (
    MAX_RECORD_BYTES,
    Alive,
    Departure,
    Left,
)
from zmesh.errors import ProtocolViolation, check
from zmesh.registry.protocol.codec import known_record
from zmesh.registry.protocol.messages import (
    NotifyRecord,
    RecordRequest,
    Records,
)
from zmesh.registry.protocol.view import FOREVER, MembershipState, NodeKind, kind_in

HASH_BYTES: Final = 16
# At most this many records are requested at once, which limits the memory that they need.
MAX_ASKED: Final = 64
# In a wide view, a node whose neighbours are slow turns to at most this many owners at once. Otherwise, all nodes would
# connect to each other under overload.
MAX_ASKED_OWNERS: Final = 2
# At most this many members wait here for a record that is being fetched. Others are told that it is missing.
MAX_WAITING: Final = 16
# An answer is sent as soon as it reaches this size. A single record may be larger.
ANSWER_BYTES: Final = 1024 * 1024
# The timeout of a request for a record grows with each attempt.
REQUEST_TIMEOUT: Final = Backoff(2.0, 32.0)
# In a wide view, records are forwarded in batches at this interval while more are expected. A leader gets each changed
# record separately, and each would otherwise reach every member in a message of its own.
FORWARD_INTERVAL_S: Final = 0.2
# This many refusals or wrong answers are retried at once. Later attempts wait for the growing timeout.
IMMEDIATE_RETRIES: Final = 2
# Unused records are deleted only once there are this many more records than known nodes.
PRUNE_SLACK: Final = 64
# The records of at most this many joining nodes are fetched before those nodes are members.
MAX_EXPECTED: Final = 1024
# Such an early fetch is abandoned after this many attempts.
EXPECTED_ATTEMPTS: Final = 2


def record_hash_of(record: bytes) -> bytes:
    """The hash of a record, as in its node's statement; empty for an empty record."""
    return hashlib.blake2b(record, digest_size=HASH_BYTES).digest() if record else b""


class _StoredRecord(Struct, frozen=True):
    record_hash: bytes
    encoded: bytes


# A node without a record states the empty hash, so this matches its statement, and no other.
_EMPTY_RECORD: Final = _StoredRecord(b"", b"")


class MissingRecord(Struct):
    """A record that this node lacks and needs."""

    record_hash: bytes
    # This names the node that reported the record's hash.
    source: str
    attempt: int = 0
    # This names the node that was last asked for the record.
    asked: str = ""
    deadline: float = FOREVER
    # These members have requested the record from this node.
    waiting: dict[str, None] = field(default_factory=dict)


class RecordStore:
    """Holds the records of members, and fetches missing ones.

    Views contain only hashes. A node that learns a new hash asks the node that sent it, then the record's own node,
    then neighbours. The hash is signed, so any member may answer, and none needs to be trusted. A member that is itself
    waiting for the record forwards it on arrival. So a change crosses each link once, like the view that announced it.

    For example, A's new hash spreads from A to B to C. B asks A for the record, and C asks B, which does not have it
    yet. So B notes C in ``MissingRecord.waiting``, and forwards the record to C when A has answered.
    """

    def __init__(self, state: MembershipState, record: bytes) -> None:
        self.state = state
        self._sender = _RecordSender(state)
        # All of these are keyed by the name of the record's own node. A stored record may be outdated.
        self._stored: dict[str, _StoredRecord] = {}
        self.wants: dict[str, MissingRecord] = {}
        # A wanted record moves from ``_queue`` to ``_asked`` when it is requested, and back if the request fails. Every
        # name in ``_asked`` is in ``wants``. ``_queue`` may also have obsolete names, which ``flush`` skips.
        self._queue: dict[str, None] = {}
        self._asked: dict[str, None] = {}
        # These nodes are joining, so their records are fetched in advance.
        self.expected: dict[str, None] = {}
        self.due = FOREVER  # ``handle_timeout`` must be called at this time.
        self.put_own(record)

    def get(self, node_id: str) -> bytes | None:
        """The member's current record, if it is here."""
        member = self.state.member(node_id)
        found = self._stored.get(node_id)
        if found is None or member is None:
            return None
        return found.encoded if found.record_hash == member.record_hash else None

    def kind_of(self, alive: Alive) -> NodeKind | None:
        """The kind of a present or lost member, or None until its record has arrived."""
        stored = self._stored.get(alive.node_id, _EMPTY_RECORD)
        return kind_in(stored.encoded) if stored.record_hash == alive.record_hash else None

    def busy_limit_of(self, node_id: str) -> float:
        """A node's busy limit in seconds, or 0 if it serves no functions.

        A node whose latest record is missing may serve some: its first job can take the GIL before that is fetched.
        """
        try:
            record = known_record(self._stored[node_id].encoded)
        except KeyError, ProtocolViolation:
            return 0.0
        return record.busy_limit_s if record.serves_functions or node_id in self.wants else 0.0

    def put_own(self, record: bytes) -> None:
        """Set this node's own record. Raises ``InternalError`` if it is too large for the other nodes."""
        check(len(record) <= MAX_RECORD_BYTES, f"a record of {len(record)} bytes exceeds {MAX_RECORD_BYTES} bytes")
        if record:
            self._stored[self.state.own.node_id] = _StoredRecord(record_hash_of(record), record)

    # -- the view changed ----------------------------------------------------------------------------------------------

    def follow(self, put: Iterable[Alive], drop: Iterable[Departure], source: str) -> None:
        """Process a change of the view, received from ``source`` ("" if this node made it)."""
        for alive in put:
            self.expected.pop(alive.node_id, None)
        for gone in drop:
            self._end_fetch(gone.node_id)
            if isinstance(gone, Left):
                self._stored.pop(gone.node_id, None)
        for alive in put:
            self._notify_or_fetch(alive, source)
        self._prune()

    def expect(self, alive: Alive, source: str) -> None:
        """Fetch the record of a joining node, reported by ``source``: all members will request it from this node."""
        node_id = alive.node_id
        if node_id in self.state.view.members or node_id in self.wants or not alive.record_hash:
            return
        while len(self.expected) >= MAX_EXPECTED:
            self._stop_expecting(next(iter(self.expected)))
        self.expected[node_id] = None
        if self._stored.get(node_id, _EMPTY_RECORD).record_hash != alive.record_hash:
            self._start_fetch(alive, source)

    def _stop_expecting(self, node_id: str) -> None:
        self.expected.pop(node_id, None)
        self._end_fetch(node_id)
        self._queue.pop(node_id, None)

    def _notify_or_fetch(self, alive: Alive, source: str) -> None:
        """Report the record that a new statement names, or queue a request for it. Drop an outdated request."""
        node_id = alive.node_id
        want = self.wants.get(node_id)
        if want is not None:
            if want.record_hash == alive.record_hash:
                return
            self._end_fetch(node_id)
        if node_id == self.state.own.node_id or not alive.record_hash:
            return
        stored = self._stored.get(node_id, _EMPTY_RECORD)
        if stored.record_hash == alive.record_hash:
            self.state.effects.append(NotifyRecord(alive, stored.encoded))
        else:
            self._start_fetch(alive, source)

    def _start_fetch(self, alive: Alive, source: str) -> None:
        self.wants[alive.node_id] = MissingRecord(alive.record_hash, source)
        self._queue[alive.node_id] = None

    def _end_fetch(self, node_id: str) -> None:
        self.wants.pop(node_id, None)
        self._asked.pop(node_id, None)

    def _prune(self) -> None:
        """Delete the records of nodes that are neither members, lost nor joining, once there are many of them."""
        known = (self.state.view.members, self.state.presumed_dead, self.expected)
        if len(self._stored) > sum(map(len, known)) + PRUNE_SLACK:
            self._stored = {
                name: entry for name, entry in self._stored.items() if any(name in group for group in known)
            }

    # -- asking --------------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Request wanted records, up to ``MAX_ASKED`` at once, with one message to each node that is asked."""
        if not self._queue:
            return
        requests: dict[str, list[tuple[str, bytes]]] = {}
        while self._queue and len(self._asked) < MAX_ASKED:
            node_id = next(iter(self._queue))
            del self._queue[node_id]
            want = self.wants.get(node_id)
            if want is None or node_id in self._asked:
                # The record is no longer needed, or a request for it is already open.
                continue
            self._asked[node_id] = None
            want.deadline = (
                self.state.now + REQUEST_TIMEOUT.pause_s(want.attempt + 1) * self.state.settings.timeout_scale
            )
            self.due = min(self.due, want.deadline)
            want.asked = self.choose_source(node_id, want)
            requests.setdefault(want.asked, []).append((node_id, want.record_hash))
        for target, requested in requests.items():
            self.state.send(target, RecordRequest(tuple(requested)))

    def choose_source(self, node_id: str, want: MissingRecord) -> str:
        """Choose whom to ask for a record: first the node that reported it, then its owner or a random neighbour."""
        state = self.state
        can_ask_source = want.source in state.view.members and want.source != state.own.node_id
        first = want.source if can_ask_source else node_id
        if want.attempt == 0:
            return first
        # The owner gets the odd attempts. In a wide view, that takes a new connection, so its first attempt is skipped.
        asks_owner = want.attempt % 2 == 1
        if asks_owner and not state.view.is_small_mesh:
            asks_owner = want.attempt > 1 and (first == node_id or self._count_asked_owners() < MAX_ASKED_OWNERS)
        return node_id if asks_owner else state.random.choice(state.view.neighbours(state.own.node_id))

    def _count_asked_owners(self) -> int:
        return sum(1 for node_id in self._asked if self.wants[node_id].asked == node_id)

    def handle_timeout(self) -> None:
        """Forward the collected records, and request overdue ones from other nodes."""
        now = self.state.now
        self._forward()
        for node_id in [node_id for node_id in self._asked if self.wants[node_id].deadline <= now]:
            self._ask_another(node_id)
        self._update_due()

    def _ask_another(self, node_id: str) -> None:
        del self._asked[node_id]
        self.wants[node_id].attempt += 1
        if node_id in self.expected and self.wants[node_id].attempt >= EXPECTED_ATTEMPTS:
            self._stop_expecting(node_id)
        else:
            self._queue[node_id] = None

    def _update_due(self) -> None:
        self.due = min((self.wants[node_id].deadline for node_id in self._asked), default=FOREVER)
        self.due = min(self.due, self._sender.next_deadline())

    # -- messages ------------------------------------------------------------------------------------------------------

    def on_request(self, sender: str, request: RecordRequest) -> None:
        """Send the requested records that are here now, and those being fetched later. Report the others as missing."""
        answer: list[tuple[str, bytes]] = []
        for node_id, record_hash in request.requested:
            want = self.wants.get(node_id)
            stored = self._stored.get(node_id, _EMPTY_RECORD)
            if stored.record_hash == record_hash:
                answer.append((node_id, stored.encoded))
            elif want is not None and want.record_hash == record_hash and self.may_wait(sender, want):
                want.waiting[sender] = None
            else:
                answer.append((node_id, b""))  # An empty record means "missing".
        self._sender.send(sender, answer)

    @staticmethod
    def may_wait(sender: str, want: MissingRecord) -> bool:
        """Whether the sender may wait for a record that is being fetched: two nodes must not wait for each other."""
        return sender != want.asked and len(want.waiting) < MAX_WAITING

    def on_records(self, message: Records) -> None:
        """Store the wanted records whose hash is the one that their node signed."""
        for node_id, record in message.records:
            want = self.wants.get(node_id)
            if want is None:
                continue
            if self.is_sound(want.record_hash, record):
                self._store_fetched(node_id, want, record)
                for waiting in want.waiting:
                    self._sender.add_to_batch(waiting, node_id, record)
            elif node_id in self._asked and want.attempt < IMMEDIATE_RETRIES:
                self._ask_another(node_id)
        self._forward()
        self._update_due()

    def _forward(self) -> None:
        self._sender.send_batches(open_requests=(self.wants[node_id] for node_id in self._asked))

    def is_sound(self, record_hash: bytes, record: bytes) -> bool:
        """Whether the record has the hash that its node signed."""
        return record_hash_of(record) == record_hash

    def _store_fetched(self, node_id: str, want: MissingRecord, record: bytes) -> None:
        self._end_fetch(node_id)
        self._stored[node_id] = _StoredRecord(want.record_hash, record)
        member = self.state.member(node_id)
        # The record of a joining node is reported later, when that node becomes a member.
        if member is not None and node_id not in self.expected:
            self.state.effects.append(NotifyRecord(member, record))


class _RecordSender:
    """Sends records to the members that have requested them: at once, or in batches if they had to be fetched."""

    def __init__(self, state: MembershipState) -> None:
        self.state = state
        # This maps each waiting member to the (name, record) pairs that have arrived for it.
        self._batches: dict[str, list[tuple[str, bytes]]] = {}
        self._send_all_at = -FOREVER

    def send(self, to: str, records: list[tuple[str, bytes]]) -> None:
        """Send (name, record) pairs now, in messages of limited size."""
        answer: list[tuple[str, bytes]] = []
        size = 0
        for node_id, record in records:
            answer.append((node_id, record))
            size += len(record)
            if size >= ANSWER_BYTES or len(answer) >= MAX_ASKED:
                self.state.send(to, Records(tuple(answer)))
                answer = []
                size = 0
        if answer:
            self.state.send(to, Records(tuple(answer)))

    def add_to_batch(self, to: str, node_id: str, record: bytes) -> None:
        self._batches.setdefault(to, []).append((node_id, record))

    def next_deadline(self) -> float:
        return self._send_all_at if self._batches else FOREVER

    def send_batches(self, open_requests: Iterable[MissingRecord]) -> None:
        """Send the batches. In a wide view, those that may still grow are sent only once per ``FORWARD_INTERVAL_S``."""
        if not self._batches:
            return
        state = self.state
        if state.now >= self._send_all_at or state.view.is_small_mesh:
            self._send_all_at = state.now + FORWARD_INTERVAL_S * state.settings.timeout_scale
            ready = list(self._batches)
        else:
            waiting_for_more = {member for want in open_requests for member in want.waiting}
            ready = [member for member in self._batches if member not in waiting_for_more]
        for member in ready:
            self.send(member, self._batches.pop(member))
