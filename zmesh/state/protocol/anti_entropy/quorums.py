"""The requests and answers by which a write or a read reaches a quorum of replicas.

A write pushes a key's items to the shard's replicas, and each replica acknowledges them once they are on its disk. A
read asks each replica for its items of the key. Every request names its sender's *epoch*: the version of the placement
of shards on nodes. A parameter named ``number`` is always a shard's number.

A node's *copy* of a shard is a *replica* if the placement assigns the shard to that node. Each write adds an *item* to
the copy, under a unique id, its *dot*. The copy's *context* has all dots that it has seen, including those whose items
were since overwritten or deleted. To *join* another node's items is to merge them into the copy.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from zmesh.state.protocol.anti_entropy.copies import (
    AntiEntropySettings,
    KnownPlacement,
    ShardCopy,
    state_of_key,
)
from zmesh.state.protocol.anti_entropy.effects import (
    Acked,
    Effect,
    EffectQueue,
    QuorumRefused,
    ReadAnswered,
    SendShardMessage,
)
from zmesh.state.protocol.anti_entropy.pages import (
    MAX_SPANS,
)
from zmesh.state.protocol.anti_entropy_messages import (
    Ack,
    Push,
    QuorumRefusal,
    ReadAnswer,
    ReadBatch,
    ReadRequest,
    Unchanged,
)
from zmesh.state.protocol.causal_context import Dot
from zmesh.state.protocol.crdt import KeyDelta

# This many requests may wait until the epoch is known. Further ones are refused.
MAX_EARLY: Final = 1000
# An ack with this many request ids is still small enough to bypass a congested link.
IDS_PER_ACK: Final = 200


class AckDue(NamedTuple):
    """A follow-up for ``Shard.after_commit``: acknowledge the request ids that ``node`` has sent under ``epoch``."""

    node: str
    request_ids: tuple[int, ...]
    epoch: int


class AckRequest(NamedTuple):
    """A request that all replicas acknowledge the local items of a key. ``removed`` has the dots of removed items."""

    request_id: int
    shard: int
    key: str
    removed: tuple[Dot, ...]


class QuorumExchange:
    """Asks replicas to acknowledge writes, and answers the quorum requests of other nodes.

    This class turns each answer into an effect, and
    ``state/consistency.py`` counts those until it has a quorum. A replica refuses requests of an earlier epoch, because
    the shard may have moved since.
    """

    def __init__(
        self,
        copies: Mapping[int, ShardCopy],
        placement: KnownPlacement,
        effects: EffectQueue,
        settings: AntiEntropySettings,
    ) -> None:
        self.copies = copies
        self.placement = placement
        self._effects = effects
        self._settings = settings
        # These are the open requests of this node, by request id.
        self.ack_requests: dict[int, AckRequest] = {}
        # The keys are the request ids that have been sent. Each value is the set of nodes whose acks must be ignored,
        # because they have since reported that they had no copy (see ``receive_ack``).
        self._sent_request_ids: dict[int, dict[str, None]] = {}
        # ``acknowledge`` has collected these request ids for each node.
        self._unsent_acks: dict[str, list[int]] = {}
        # These requests arrived before this node knew the epoch. Each is paired with its sender.
        self._early: list[tuple[str, Push | ReadRequest]] = []

    # -- requests of this node -----------------------------------------------------------------------------------------

    def request_acks(self, request_id: int, number: int, key: str, removed: tuple[Dot, ...] = ()) -> list[Effect]:
        """Ask each replica to acknowledge the local items of a key: there is an ``Acked`` for each, until ``forget``.

        Call it right after the write. ``removed`` has the dots of overwritten or deleted items. Never use a request id
        twice, not even after a restart: a late answer to the last process would count for the new request.
        """
        request = AckRequest(request_id, number, key, removed)
        self.ack_requests[request_id] = request
        copy = self.copies[number]
        # ``after_commit`` returns True if the write is on the disk already. Otherwise, it keeps the request, which
        # comes back through ``request_committed``.
        is_committed = copy.shard.after_commit(request)
        if is_committed:
            self._send_request(copy, request, copy.replicas)
        return self._effects.take()

    def forget(self, request_id: int) -> None:
        """End a request for acknowledgements."""
        self.ack_requests.pop(request_id, None)
        self._sent_request_ids.pop(request_id, None)

    def request_committed(self, copy: ShardCopy, request: AckRequest, change: KeyDelta | None) -> list[int]:
        """Continue a request whose write is now on the disk. ``change`` is what the commit has changed in its key.

        If that change has everything to be acknowledged, this returns the request id, which the caller must push with
        the change. Otherwise the whole key is sent from here, and the result is empty.
        """
        if request.request_id not in self.ack_requests:
            return []
        if change is not None and set(change.removed).issuperset(request.removed):
            added_dots = {item.dot for item in change.added}
            # The key may also have items of other writers, which must be acknowledged too.
            if added_dots.issuperset(copy.shard.committed_items(request.key)):
                self._sent_request_ids.setdefault(request.request_id, {})
                return [request.request_id]
        self._send_request(copy, request, copy.replicas)
        return []

    def repeat_requests(self, node: str) -> None:
        """Send the open requests again to a replica that has a new connection."""
        for request_id in self._sent_request_ids:
            request = self.ack_requests[request_id]
            copy = self.copies.get(request.shard)
            if copy is not None and node in copy.replicas:
                self._send_request(copy, request, (node,))

    def resend_without_patches(self, copy: ShardCopy, node: str, request_ids: Iterable[int]) -> None:
        """Send these requests in full to a node that could not apply their *patches*: edits of an earlier value."""
        for request_id in request_ids:
            if request_id in self._sent_request_ids and self.ack_requests[request_id].shard == copy.number:
                self._send_request(copy, self.ack_requests[request_id], (node,), may_patch=False)

    def note_missing_copy(self, node: str, number: int) -> None:
        """Record that a node has no copy of a shard, so that its acks of the requests sent so far do not count."""
        for request_id, nodes_without_copy in self._sent_request_ids.items():
            if self.ack_requests[request_id].shard == number:
                nodes_without_copy[node] = None

    def _send_request(
        self, copy: ShardCopy, request: AckRequest, nodes: Iterable[str], *, may_patch: bool = True
    ) -> None:
        """Send all committed items of a key, with the request id."""
        self._sent_request_ids.setdefault(request.request_id, {})
        change = state_of_key(copy.shard, request.key, request.removed)
        self._effects.send_delta(copy, (change,), nodes, (request.request_id,), may_patch=may_patch)

    def receive_ack(self, _now: float, sender: str, ack: Ack) -> None:
        """Report an ack, unless its sender has reported a missing copy since the request was sent.

        A large push is split into pieces, and only the last has the request id. A node that got its copy midway would
        acknowledge that request id without having the earlier pieces.
        """
        request_ids = [
            request_id for request_id in ack.request_ids if sender not in self._sent_request_ids.get(request_id, ())
        ]
        self._effects.pending += [Acked(request_id, sender, ack.epoch) for request_id in request_ids]

    def receive_answer(self, _now: float, sender: str, answer: ReadAnswer) -> None:
        copy = self.copies.get(answer.shard)
        if copy is not None:
            self._effects.report_joined(copy, sender, copy.shard.join_key(answer.key, answer.items, answer.context))
        self._effects.pending.append(ReadAnswered(answer.request_id, sender, answer))

    def receive_unchanged(self, _now: float, sender: str, unchanged: Unchanged) -> None:
        self._effects.pending += [Acked(request_id, sender, unchanged.epoch) for request_id in unchanged.request_ids]

    def receive_refusal(self, _now: float, sender: str, refusal: QuorumRefusal) -> None:
        self._effects.pending += [
            QuorumRefused(request_id, sender, refusal.epoch) for request_id in refusal.request_ids
        ]

    # -- requests of other nodes ---------------------------------------------------------------------------------------

    def receive_request_ids(self, sender: str, push: Push) -> None:
        """Answer the request ids of a push once its changes, which the caller has joined, are on the disk."""
        if self.defer_if_early(sender, replace(push, delta=())):
            return
        due = AckDue(sender, push.request_ids, push.epoch)
        copy = self.quorum_copy(push.shard, push.epoch)
        # A refusal need not wait. An ack is deferred until the commit, unless everything is on the disk already.
        may_answer_now = copy is None or copy.shard.after_commit(due)
        if may_answer_now:
            self.acknowledge(push.shard, due)
            self._effects.pending += self.take_acks()

    def acknowledge(self, number: int, due: AckDue) -> None:
        """Confirm with the next ``take_acks`` that data is on this disk.

        Refuse instead if a newer epoch has begun, because the shard may have moved without that data.
        """
        if self.quorum_copy(number, due.epoch) is None:
            self._effects.reply(due.node, QuorumRefusal(due.request_ids, self.placement.epoch), is_urgent=True)
        else:
            self._unsent_acks.setdefault(due.node, []).extend(due.request_ids)

    def take_acks(self) -> list[Effect]:
        """Return the messages that give each node its confirmations together, whatever their shards."""
        effects: list[Effect] = []
        for node, request_ids in self._unsent_acks.items():
            for first in range(0, len(request_ids), IDS_PER_ACK):
                ack = Ack(tuple(request_ids[first : first + IDS_PER_ACK]), self.placement.epoch)
                effects.append(SendShardMessage(node, ack, is_urgent=True))
        self._unsent_acks.clear()
        return effects

    def receive_reads(self, now: float, sender: str, batch: ReadBatch) -> None:
        """Confirm the reads that know this copy's items with one message, and answer each of the others."""
        unchanged = []
        for read in batch.reads:
            copy = self.quorum_copy(read.shard, read.epoch)
            known = read.known
            if copy is not None and known is not None and copy.shard.committed_items(read.key).keys() == set(known):
                unchanged.append(read.request_id)
            else:
                self.receive_read(now, sender, read)
        if unchanged:
            self._effects.reply(sender, Unchanged(tuple(unchanged), self.placement.epoch), is_urgent=True)

    def receive_read(self, _now: float, sender: str, read: ReadRequest) -> None:
        if self.defer_if_early(sender, read):
            return
        copy = self.quorum_copy(read.shard, read.epoch)
        if copy is None:
            self._effects.reply(sender, QuorumRefusal((read.request_id,), self.placement.epoch), is_urgent=True)
            return
        items = dict(copy.shard.committed_items(read.key))
        context = copy.shard.committed_context
        shared = None
        # With many writers, the full answer would be large. ``read.known`` has the dots of the reader's own items.
        # Items that both sides have are left out, and only their dots are listed, in ``shared``. The context only has
        # to show which of the reader's other items were removed, so it is reduced to the writers in ``read.known``.
        if read.known is not None and len(context.vector) > self._settings.many_writers:
            shared_dots = []
            for dot in read.known:
                if dot in items:
                    del items[dot]
                    shared_dots.append(dot)
            shared = tuple(shared_dots)
            context = context.of_writers([dot.replica_id for dot in read.known]).without(shared)
        context = context.shortened(MAX_SPANS)
        answer = ReadAnswer(
            read.request_id, self.placement.epoch, read.shard, read.key, tuple(items.values()), context, shared
        )
        self._effects.reply(sender, answer, is_urgent=True)

    def defer_if_early(self, sender: str, request: Push | ReadRequest) -> bool:
        """Keep a request for later if this node has a copy but knows no epoch yet. Returns whether it was kept.

        Before a restart, this node may have known a later epoch than the sender does, and others rely on it to refuse
        requests of earlier epochs (``MoveProgress``).
        """
        if self.placement.epoch or request.shard not in self.copies or len(self._early) >= MAX_EARLY:
            return False
        self._early.append((sender, request))
        return True

    def take_early_requests(self) -> list[tuple[str, Push | ReadRequest]]:
        """Remove and return the requests that have waited for the epoch, each with its sender."""
        early = self._early
        self._early = []
        return early

    def quorum_copy(self, number: int, epoch: int) -> ShardCopy | None:
        """Return this node's copy if it counts for a quorum in ``epoch``.

        It counts if it is a replica, and this node knows an epoch that is no later than the request's.
        """
        copy = self.copies.get(number)
        if copy is not None and copy.is_replica and 0 < self.placement.epoch <= epoch:
            return copy
        return None
