"""The state machine of anti-entropy, which makes the copies of a shard equal. ``__init__.py`` has the whole protocol.

A shard's *replicas* are the nodes that the placement assigns to it. Any other node that uses the shard keeps a copy
too, as an *observer*, and gets its changes from one replica, its *home*.

Suppose that A and B are replicas, and that C observes at B:

1. A commits a write, and pushes it to B as a *delta*. B *joins* (merges) and commits it, and pushes it to C.
2. If the push to B is lost, nobody repeats it. But A soon sends B a *digest* of its copy, which has the *context* (the
   ids, or *dots*, of all writes seen) and a hash of the items.
3. B finds a dot in that context that it lacks, and downloads the difference from A. B keeps the digest in
   ``copy.peers``, and lists A in ``copy.unmerged`` until all that it describes is committed. Then
   ``report_synchronised`` records its epoch in ``copy.synchronised``, where it stays when A's next digest arrives.

C may ask B for only some changes, and its copy is then *filtered*. A context grows with each writer, so C's digests may
also name the part that it needs, its *scope*. With many writers, B describes only that part, in a *projection*.

``AntiEntropy`` takes all inputs, and opens and drops the copies. It leaves step 1 to ``_Pushes``, step 2 to
``DigestSender``, step 3 to ``_DigestReceiver`` and ``ShardDownloads``, and C's choice of B to ``_Homes``.

The message ``Unobserve`` means "forget what you know of my copy, and stop waiting for it". So it not only ends an
observation, but also answers a message about a shard that this node lacks or cannot serve.

``number`` is always a shard's number.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Final

from zmesh.errors import check
from zmesh.state.protocol.anti_entropy.copies import (
    LOST_AFTER_S,
    NO_FALLBACK_REPLICAS,
    AntiEntropySettings,
    KnownPlacement,
    PeerCopy,
    ShardCopy,
    state_of_key,
)
from zmesh.state.protocol.anti_entropy.deltas import without_patches
from zmesh.state.protocol.anti_entropy.downloads import LAG_S, NextPage, ShardDownloads
from zmesh.state.protocol.anti_entropy.effects import (
    Dropped,
    Effect,
    EffectQueue,
    Forward,
)
from zmesh.state.protocol.anti_entropy.quorums import AckDue, AckRequest, QuorumExchange
from zmesh.state.protocol.anti_entropy_messages import (
    Ack,
    Digest,
    KeepCopy,
    Message,
    Observe,
    ObserveSome,
    PageRequest,
    PatchedPush,
    Push,
    QuorumRefusal,
    ReadAnswer,
    ReadBatch,
    ReadRequest,
    ReplicaIdTransfer,
    ResendRequest,
    ShardDigest,
    ShardPage,
    Unchanged,
    Unobserve,
)
from zmesh.state.protocol.causal_context import CausalContext, Dot
from zmesh.state.protocol.crdt import SHARDS, Commit, Delta, Shard
from zmesh.state.protocol.crdt_values import with_siblings
from zmesh.state.protocol.interests import (
    Interests,
    Need,
    interest_in,
    needs_in_scope,
    short_hash,
)

DEFAULTS: Final = AntiEntropySettings()

# A round of comparisons starts at this interval.
COMPARE_S: Final = 2.0
# Replicas that were equal compare only once in this many rounds, until either has a change.
QUIET_ROUNDS: Final = 5

# Each observer delays the next batch by this much, up to ``MAX_BATCH_S``. That makes 200 pushes per second and shard.
BATCH_S_PER_OBSERVER: Final = 0.005
MAX_BATCH_S: Final = 0.5

# This is the source of changes that were made here.
THIS_NODE: Final = ""
# This deadline has always passed.
AT_ONCE: Final = 0.0
# No real scope has this tag. An observer that gets a projection with it therefore asks for a new comparison.
UNKNOWN_SCOPE_TAG: Final = 0

# A copy keeps this many free replica ids, which is enough for the clients that write to a shard at once.
MAX_FREE_REPLICA_IDS: Final = 64


class AntiEntropy:
    """The state machine that synchronises one node's copies of shards with those of other nodes.

    It does no I/O: every input returns effects, which the caller carries out in order. Writes are pushed once, without
    retries. Whatever is lost is found later, when two copies compare their digests, and ``ShardDownloads`` then fetches
    it. Reads and writes that need a quorum go through ``quorums``.
    """

    def __init__(
        self,
        node: str,
        replica_id: str,
        settings: AntiEntropySettings = DEFAULTS,
        *,
        is_ephemeral: bool = False,
        may_forward: Callable[[str], bool] = lambda _node: True,
    ) -> None:
        """Create a machine without copies. An ephemeral node has no disk, and passes on its ``replica_id`` at its end.

        ``may_forward`` returns whether other nodes accept the writes that a replica forwards: an observer prefers such
        a replica as its home.
        """
        # This spreads the observers over the replicas, and their comparisons over time. It depends only on the machine,
        # so that a client finds the replica id that the previous client has left at its home.
        machine_name, _, _ = node.partition("/")
        self._machine_hash = short_hash(machine_name.encode())
        self.node = node
        self.copies: dict[int, ShardCopy] = {}
        self._settings = settings
        self._replica_id = replica_id
        self.is_ephemeral = is_ephemeral
        # After giving its replica id away, the node derives a new id from this counter.
        self._replica_ids_used = 1
        # This keeps the last write to each dropped shard, because the next write must continue after that dot.
        self._last_dots: dict[int, Dot] = {}
        self._last_digest_serial = 0
        self._compare_at = 0.0
        self._placement = KnownPlacement()
        # These requests, by sender and shard, come from replicas that have learned of a new placement before this node.
        self._early_observes: dict[tuple[str, int], Observe] = {}
        # Besides the effects, the queue has the ``connected`` nodes and their ``histories``: the contexts that were
        # exchanged over each connection, so that later digests need only contain the differences.
        self._effects = EffectQueue(self._placement, settings)
        self._downloads = ShardDownloads(self.copies, self._effects, settings)
        self.quorums = QuorumExchange(self.copies, self._placement, self._effects, settings)
        self._pushes = _Pushes(self.copies, self._effects, self.quorums, settings)
        # Each machine starts at another round, which staggers their work.
        self.digests = DigestSender(node, self._placement, self._effects, first_round=self._machine_hash)
        self._homes = _Homes(self._effects, self.digests, settings, may_forward)
        digest_receiver = _DigestReceiver(
            self.copies, self._placement, self._effects, self._pushes, self.digests, self._homes, settings
        )
        self._receivers: Mapping[type, Callable[[float, str, Any], None]] = {
            Digest: digest_receiver.receive,
            PageRequest: self._downloads.receive_page_request,
            ShardPage: self._downloads.receive_page,
            Push: self._pushes.receive_push,
            PatchedPush: self._pushes.receive_patches,
            ResendRequest: self._pushes.receive_resend,
            Ack: self.quorums.receive_ack,
            ReadRequest: self.quorums.receive_read,
            ReadBatch: self.quorums.receive_reads,
            Unchanged: self.quorums.receive_unchanged,
            ReadAnswer: self.quorums.receive_answer,
            QuorumRefusal: self.quorums.receive_refusal,
            Observe: self._receive_observe,
            ObserveSome: self._receive_observe,
            Unobserve: self._receive_unobserve,
            ReplicaIdTransfer: self._receive_replica_id,
            KeepCopy: self._receive_keep,
        }

    def restore(self, shards: Mapping[int, Shard], last_counters: Mapping[int, int]) -> None:
        """Load the disk's contents: copies, and the last counters of dropped shards."""
        self._last_dots.update({number: Dot(self._replica_id, counter) for number, counter in last_counters.items()})
        for number, shard in shards.items():
            shard.many_writers = self._settings.many_writers
            self.copies[number] = ShardCopy(number, shard, self.is_ephemeral)

    def merge(self, number: int, source: str, delta: Delta, context: CausalContext) -> list[Effect]:
        """Join the stored copy of the stopped node ``source``. Replicas fetch the changes after their next digest."""
        copy = self._open(number)
        self._effects.report_joined(copy, source, copy.shard.join(delta))
        copy.shard.join_context(context)
        return self._effects.take()

    def shard(self, number: int) -> Shard | None:
        copy = self.copies.get(number)
        return copy.shard if copy is not None else None

    def last_dot(self, number: int) -> Dot | None:
        """This node's last write to a shard, even if its copy has been dropped."""
        shard = self.shard(number)
        return Dot(shard.replica_id, shard.last_counter) if shard is not None else self._last_dots.get(number)

    @property
    def partners(self) -> list[str]:
        """The nodes to keep connections to."""
        return list(dict.fromkeys(node for copy in self.copies.values() for node in (*copy.replicas, *copy.observers)))

    # -- placement -----------------------------------------------------------------------------------------------------

    def place(
        self,
        now: float,
        epoch: int,
        replicas: Sequence[tuple[str, ...]],
        before: Sequence[tuple[str, ...]] = (),
        fallback_replicas: Mapping[int, tuple[str, ...]] = NO_FALLBACK_REPLICAS,
    ) -> list[Effect]:
        """Set the replicas of each shard, and those ``before`` while shards are moving.

        ``epoch`` numbers the placements that the mesh has agreed on, and is 0 until one is known.
        ``fallback_replicas`` hold the shards that have no reachable replica, as long as that lasts. By default, no
        shard has any.
        """
        is_new_epoch = epoch > self._placement.epoch
        self._placement.epoch = epoch
        self._placement.replicas = replicas
        self._placement.previous_replicas = before
        self._placement.fallback_replicas = fallback_replicas

        self._adapt_existing_copies(now)
        self._open_new_replicas()
        self._drop_unneeded(now)
        for sender, number in list(self._early_observes):
            self._receive_observe(now, sender, self._early_observes.pop((sender, number)))
        if is_new_epoch:
            self._begin_epoch(now)
        return self._effects.take()

    def _adapt_existing_copies(self, now: float) -> None:
        """Apply a new placement to each copy. An empty copy whose shard has moved away is dropped without a message."""
        is_placement_agreed = self._placement.epoch != 0
        for copy in list(self.copies.values()):
            has_moved_away = is_placement_agreed and self.node not in self._placement.replicas_of(copy.number)
            is_empty_leftover = has_moved_away and self.digests.is_dormant(copy)
            if is_empty_leftover and copy.shard.is_clean and not copy.is_used(now) and not copy.observers:
                self._drop(copy)
            else:
                self._apply_placement(copy)

    def _apply_placement(self, copy: ShardCopy) -> None:
        """Adapt a copy's observers, home and comparisons to a new placement."""
        new_replicas = self._set_replicas(copy)
        # Only a replica can be a home, and only for nodes that are no replicas.
        former_observers = [node for node in copy.observers if node in copy.replicas or not copy.is_replica]
        for node in former_observers:
            self._effects.send(node, Unobserve(copy.number))
            copy.observers.discard(node)
        self._homes.update(copy)
        was_filtered = copy.home_filter is not None
        if copy.is_replica and was_filtered:
            # A filtered observer has become a replica, and lacks the changes that its home left out. Forgetting the
            # other copies, as after a lost connection, forces a download, which also shows the missed removals.
            self._homes.set_filter(copy, None)
            copy.peers.clear()
            copy.unmerged.clear()
            copy.synchronised.clear()
            for node in copy.replicas:
                self.digests.force_compare(node, [copy])
        elif copy.is_replica:
            for node in new_replicas:
                self.digests.force_compare(node, [copy])

    def _set_replicas(self, copy: ShardCopy) -> list[str]:
        """Set the copy's replicas. Returns the new ones among the other nodes."""
        before = copy.replicas
        replicas = self._placement.replicas_of(copy.number)
        copy.placed_on = self._placement.replicas[copy.number]
        copy.is_replica = self.node in replicas
        copy.replicas = tuple(node for node in replicas if node != self.node)
        if not copy.is_replica and copy.replicas:
            # The driver connects in this order, and the first replica that is connected becomes the home.
            first = self._machine_hash % len(copy.replicas)
            copy.replicas = copy.replicas[first:] + copy.replicas[:first]
        return [node for node in copy.replicas if node not in before]

    def _open_new_replicas(self) -> None:
        """Open a copy of each shard that is newly placed here, and ask its other replicas for the data."""
        for number in range(SHARDS):
            if number not in self.copies and self.node in self._placement.replicas_of(number):
                copy = self._open(number)
                for node in copy.replicas:
                    self.digests.force_compare(node, [copy])

    def _begin_epoch(self, now: float) -> None:
        """Do the work that had to wait until this node knew the new epoch."""
        self.report_again()
        # A move of shards ends only after the nodes have exchanged digests of the new epoch.
        if self._placement.previous_replicas:
            for node in self.partners:
                self.digests.force_compare(
                    node, [copy for copy in self.copies.values() if copy.compares_on_connect(node)]
                )
        for sender, request in self.quorums.take_early_requests():
            self._receivers[type(request)](now, sender, request)

    def report_again(self) -> None:
        """Emit ``Synchronised`` again for the peers that reported the current epoch before this node knew of it."""
        for copy in self.copies.values():
            # A peer is reported once per epoch, so forget those reports, and have all digests checked again.
            copy.synchronised = {
                node: epoch for node, epoch in copy.synchronised.items() if epoch < self._placement.epoch
            }
            copy.unmerged = dict.fromkeys(copy.peers)
            self._effects.report_synchronised(copy)

    # -- connections ---------------------------------------------------------------------------------------------------

    def connected(self, now: float, node: str) -> list[Effect]:
        """Record a new connection to this node. Messages sent over the last one may be lost."""
        self._effects.connected[node] = None
        self._effects.histories.pop(node, None)
        copies = self.copies.values()
        for copy in copies:
            self._forget_peer(now, copy, node)
            self.share_replica_ids(copy, node)
        self.digests.compare(
            node, [copy for copy in copies if copy.compares_on_connect(node) or node in copy.observers]
        )
        self.quorums.repeat_requests(node)
        return self._effects.take()

    def lost(self, now: float, node: str) -> list[Effect]:
        """Record that the connection to this node is lost, and there is no newer one."""
        self._effects.connected.pop(node, None)
        self._effects.histories.pop(node, None)
        for copy in self.copies.values():
            copy.observers.discard(node)
            self._early_observes.pop((node, copy.number), None)
            self._forget_peer(now, copy, node)
        return self._effects.take()

    def _forget_peer(self, now: float, copy: ShardCopy, node: str) -> None:
        """Forget the reports made over an earlier connection."""
        copy.forget_digest(node)
        self._stop_waiting_for(now, copy, node)
        if copy.home == node:
            copy.home = ""
        if not copy.home:
            self._homes.update(copy)

    def _stop_waiting_for(self, now: float, copy: ShardCopy, node: str) -> None:
        """Stop waiting for a node's answers."""
        copy.awaited_digests.pop(node, None)
        if copy.download is not None and copy.download.node == node:
            copy.download = None
            copy.download_at = now

    # -- users on this node --------------------------------------------------------------------------------------------

    def observe(self, number: int) -> list[Effect]:
        """Open the shard for a user on this node. Call ``release`` once for each call."""
        copy = self._open(number)
        was_dormant = self.digests.is_dormant(copy)
        copy.uses += 1
        self._homes.update(copy)
        if was_dormant:
            return self.ask_replicas(number)
        return self._effects.take()

    def follow(self, number: int, needs: Collection[Need] | None) -> list[Effect]:
        """Set which changes of a shard this node's users need. Until then, and with None, they get all.

        A *need* names a key, or one element of it. If the home has filtered out changes that are needed now, this sets
        ``ShardCopy.is_behind``, and the user should wait until the copy has caught up.
        """
        copy = self._open(number)
        copy.needs = needs_in_scope(needs or ())
        copy.interests = None if needs is None else frozenset(interest_in(*need) for need in needs)
        self._homes.update(copy)
        return self._effects.take()

    def ask_replicas(self, number: int, nodes: Sequence[str] = ()) -> list[Effect]:
        """Compare an open shard with each replica, or each of ``nodes``, that has not described its copy yet."""
        copy = self.copies[number]
        for node in nodes or copy.replicas:
            if node not in copy.peers:
                self.digests.compare(node, [copy])
        return self._effects.take()

    def compare(self, number: int, node: str) -> list[Effect]:
        """Compare an open shard with a connected node now, unless that node has yet to answer the last digest."""
        self.digests.compare(node, [self.copies[number]])
        return self._effects.take()

    def release(self, now: float, number: int) -> None:
        """End one user's use of the shard."""
        copy = self.copies[number]
        check(copy.uses, f"shard {number} was released more often than it was acquired")
        copy.uses -= 1
        copy.used_until = now + self._settings.linger_s

    # -- leaving the mesh ----------------------------------------------------------------------------------------------

    def hand_over(self, is_up: Callable[[str], bool], *, to_all: bool = False) -> list[Effect]:
        """Ask replicas to fetch the data that they may lack, before this node leaves.

        Call it repeatedly until ``has_handed_over`` returns true.
        """
        asked: dict[str, list[ShardCopy]] = {}
        for copy in self.copies.values():
            for node in copy.replicas_lacking_data(is_up, to_all=to_all):
                if node not in copy.awaited_digests:
                    # The node may not know that it is a replica: it may be a fallback, or unable to read the epoch.
                    self._effects.send(node, KeepCopy(copy.number))
                asked.setdefault(node, []).append(copy)
        for node, copies in asked.items():
            self.digests.compare(node, copies)
        return self._effects.take()

    def has_handed_over(self, is_up: Callable[[str], bool], earlier: Mapping[int, CausalContext] | None = None) -> bool:
        """Whether no connected replica lacks data of this node.

        ``earlier`` has the contexts that the shards once had. This node's own writes since then do not count.
        """
        for number, copy in self.copies.items():
            lacking = [node for node in copy.replicas_lacking_data(is_up) if node in self._effects.connected]
            if earlier is not None:
                context = earlier.get(number, CausalContext())
                lacking = [node for node in lacking if not copy.lacks_only_later_writes(node, context)]
            if lacking:
                return False
        return True

    def leave(self) -> list[Effect]:
        """Give away this node's replica ids after the handover. Writes from now on reach no other node."""
        for copy in self.copies.values():
            self._give_away_replica_ids(copy)
        return self._effects.take()

    # -- messages and timers -------------------------------------------------------------------------------------------

    def abbreviate(self, node: str, message: Message) -> Message:
        """Return the form in which to send a message. Call it last, for each message that is really sent."""
        if not isinstance(message, Digest):
            return message
        self._last_digest_serial += 1
        return self._effects.histories[node].abbreviate(message, self._last_digest_serial, self._settings.many_writers)

    def expand(self, now: float, sender: str, message: Message) -> Message:
        """Undo the sender's ``abbreviate``.

        Call this for each incoming message, and pass the result to ``receive`` or ``refuse``. Those also return the
        effects of this call.
        """
        if not isinstance(message, Digest):
            return message
        digest, unknown = self._effects.histories[sender].expand(message)
        # These shards were abbreviated against a context that is unknown here, so the sender must start afresh.
        for number in unknown:
            self._effects.reply(sender, Unobserve(number))
            if number in self.copies:
                self._stop_waiting_for(now, self.copies[number], sender)
        return digest

    def receive(self, now: float, sender: str, message: Message) -> list[Effect]:
        self._receivers[type(message)](now, sender, message)
        return self._effects.take()

    def refuse(self, now: float, sender: str, message: Message, *, may_describe: bool) -> list[Effect]:
        """Handle a message that the access policy forbids: ignore its data, but leave neither node waiting.

        With ``may_describe``, a digest is answered, so that its sender knows which of its data is here.
        """
        if isinstance(message, PageRequest):
            self._effects.reply(sender, Unobserve(message.shard))
        elif isinstance(message, Digest) and not message.is_answer:
            described = []
            for reported in message.shards:
                if may_describe and reported.shard in self.copies:
                    described.append(self.copies[reported.shard].digest())
                else:
                    self._effects.reply(sender, Unobserve(reported.shard))
            self._effects.send_digests(sender, described, is_answer=True)
        elif isinstance(message, Digest | ShardPage | Unobserve):
            # These are answers to this node's requests, and no other answer will follow.
            for copy in self.copies.values():
                self._stop_waiting_for(now, copy, sender)
        return self._effects.take()

    def report_loss(self, node: str) -> list[Effect]:
        """Tell a node that messages to it were dropped here, which its link does not report."""
        for copy in self.copies.values():
            if node in copy.peers or node in copy.observers:
                self._effects.reply(node, Unobserve(copy.number), is_urgent=True)
        return self._effects.take()

    def handle_timeout(
        self, now: float, slowdown: float = 1.0, has_spare_capacity: Callable[[str], bool] = lambda _node: True
    ) -> list[Effect]:
        """Compare each copy with its next peer, continue downloads, and send batches of changes.

        An overloaded node's ``slowdown`` stretches the rounds of comparisons. Only a home that ``has_spare_capacity``
        is reminded of its observers.
        """
        if now >= self._compare_at:
            self._compare_at = now + COMPARE_S * slowdown
            self.digests.round += 1

            # Collect the copies by peer, so that each peer gets their digests together.
            due: dict[str, list[ShardCopy]] = {}
            are_shards_moving = bool(self._placement.previous_replicas)
            for copy in self.copies.values():
                if self.digests.is_dormant(copy) and not are_shards_moving:
                    continue
                copy.peer_index += 1
                # A digest that is unanswered after ``LOST_AFTER_S`` counts as lost, and may be sent again.
                copy.awaited_digests = {
                    node: sent_round
                    for node, sent_round in copy.awaited_digests.items()
                    if (self.digests.round - sent_round) * COMPARE_S < LOST_AFTER_S
                }
                # Remind the home of this observer, unless the home is slow: hundreds of observers would keep it so.
                is_reminder = copy.home not in copy.awaited_digests and has_spare_capacity(copy.home)
                self._homes.update(copy, is_reminder=is_reminder)
                for node in self.digests.peers_due(now, copy):
                    due.setdefault(node, []).append(copy)

            for node, copies in due.items():
                self.digests.compare(node, copies)
            self._drop_unneeded(now)

        # Downloads and batches have deadlines of their own, between the rounds.
        self._downloads.advance(now)
        for copy in self.copies.values():
            if copy.observers.unsent:
                self._pushes.flush_if_due(now, copy)
        return self._effects.take()

    def next_deadline(self) -> float:
        times = [self._compare_at]
        download_times = []
        for copy in self.copies.values():
            if copy.download is not None and copy.download.deadline is not None:
                times.append(copy.download.deadline)
            if copy.observers.unsent:
                times.append(copy.push_at)
            if copy.download_at is not None:
                download_times.append(copy.download_at)
        if download_times and self._downloads.may_start():
            times += download_times
        return min(times)

    # -- commits -------------------------------------------------------------------------------------------------------

    def begin_commits(self) -> dict[int, Commit]:
        """The data to write to the disk, by shard, in one transaction or several."""
        begun = {number: copy.shard.begin_commit() for number, copy in self.copies.items()}
        return {number: commit for number, commit in begun.items() if commit is not None}

    def failed(self, number: int) -> None:
        """Record that a shard's commit has failed. The next one will contain its changes."""
        self.copies[number].shard.failed()

    def committed(self, now: float, *numbers: int) -> list[Effect]:
        """Record that the commits of these shards are on the disk, so that they may be sent to other nodes."""
        for number in numbers:
            self._finish_commit(now, self.copies[number])
        # The acks go first, because callers wait for them.
        return self.quorums.take_acks() + self._effects.take()

    def _finish_commit(self, now: float, copy: ShardCopy) -> None:
        delta, follow_ups = copy.shard.committed()
        changes = {change.key: change for change in delta}

        # First serve the quorum requests. If the delta has all that a request needs, the request's id goes with the
        # delta, and the replicas acknowledge that id.
        request_ids_for_push = []
        for follow_up in follow_ups:
            if isinstance(follow_up, AckDue):
                self.quorums.acknowledge(copy.number, follow_up)
            elif isinstance(follow_up, AckRequest):
                request_ids_for_push += self.quorums.request_committed(copy, follow_up, changes.get(follow_up.key))

        # Then send this node's own writes.
        is_filtered = copy.home_filter is not None
        if delta and is_filtered and copy.home:
            # The interests depend on the replica id, which may have changed.
            self._homes.send_interests(copy)
        self._pushes.send(copy, THIS_NODE, delta, request_ids_for_push)

        # Finally, forward the writes of other nodes, and continue a download.
        for follow_up in follow_ups:
            if isinstance(follow_up, Forward):
                self._pushes.send(copy, follow_up.source, follow_up.delta)
            elif isinstance(follow_up, NextPage):
                self._downloads.request_page(now, copy, follow_up.download)
        self._pushes.flush_if_due(now, copy)
        self._effects.report_synchronised(copy)

    # -- serving as the home of other nodes ----------------------------------------------------------------------------

    def _receive_observe(self, _now: float, sender: str, observe: Observe) -> None:
        copy = self.copies.get(observe.shard)
        if copy is None or not copy.is_replica:
            self._effects.reply(sender, Unobserve(observe.shard))
        elif sender in copy.replicas:
            self._early_observes[sender, observe.shard] = observe
        else:
            interests = frozenset(observe.interests) if isinstance(observe, ObserveSome) else None
            if isinstance(observe, ObserveSome) and sender not in copy.observers:
                self._start_comparison_with_observer(copy, sender)
            copy.observers.add(sender, interests)
            if observe.is_new:
                self._give_replica_id(copy, sender)

    def _start_comparison_with_observer(self, copy: ShardCopy, observer: str) -> None:
        """Make a filtered observer that is not registered here compare its copy now.

        This node may have forgotten the observer after a lost connection, and sent it no changes since. The observer
        cannot know that, and its own next comparison may be minutes away.
        """
        has_few_writers = len(copy.shard.context.vector) <= self._settings.few_writers
        if has_few_writers:
            digest = copy.digest()
        else:
            # The whole digest would be long, so send an empty projection. The observer then names the part it needs.
            digest = ShardDigest(copy.number, CausalContext(), total=0, projected_for=UNKNOWN_SCOPE_TAG)
        self._effects.send_digests(observer, [digest], is_answer=False)

    def _receive_unobserve(self, now: float, sender: str, unobserve: Unobserve) -> None:
        self.quorums.note_missing_copy(sender, unobserve.shard)

        if sender in self._effects.histories:
            self._effects.histories[sender].sent.pop(unobserve.shard, None)
        copy = self.copies.get(unobserve.shard)
        if copy is not None:
            copy.observers.discard(sender)
            self._early_observes.pop((sender, copy.number), None)
            copy.peers.pop(sender, None)
            copy.unmerged.pop(sender, None)
            self._stop_waiting_for(now, copy, sender)
            if copy.home == sender:
                # The next round of comparisons chooses another home.
                copy.home = ""

    # -- opening and dropping copies -----------------------------------------------------------------------------------

    def _open(self, number: int) -> ShardCopy:
        """This node's copy of a shard; a new, empty one if there was none."""
        copy = self.copies.get(number)
        if copy is None:
            last = self._last_dots.pop(number, None)
            shard = Shard(self._replica_id) if last is None else Shard(last.replica_id, last.counter)
            shard.many_writers = self._settings.many_writers
            copy = ShardCopy(number, shard, self.is_ephemeral)
            self.copies[number] = copy
            self._set_replicas(copy)
        return copy

    def _receive_keep(self, now: float, _sender: str, keep: KeepCopy) -> None:
        self._open(keep.shard).used_until = now + self._settings.linger_s

    def _drop_unneeded(self, now: float) -> None:
        for copy in list(self.copies.values()):
            if not copy.is_replica and not copy.is_needed(now, self._placement.epoch):
                self._drop(copy)

    def _drop(self, copy: ShardCopy) -> None:
        self._give_away_replica_ids(copy)
        self._homes.leave(copy)
        del self.copies[copy.number]
        self._last_dots[copy.number] = Dot(copy.shard.replica_id, copy.shard.last_counter)
        self._effects.pending.append(Dropped(copy.number, copy.shard.last_counter))

    # -- reusing replica ids: see ``ReplicaIdTransfer`` ----------------------------------------------------------------

    # Each id under which a node has written, its *replica id*, stays in the shard's context. So a node without a disk
    # leaves its id to a replica, which gives it to the next such node.

    def _receive_replica_id(self, _now: float, _sender: str, transfer: ReplicaIdTransfer) -> None:
        copy = self.copies.get(transfer.shard)
        if copy is not None:
            copy.free_replica_ids.append(transfer.last)
            del copy.free_replica_ids[:-MAX_FREE_REPLICA_IDS]
            copy.adopt_replica_id()

    def _give_replica_id(self, copy: ShardCopy, node: str) -> None:
        last = copy.take_free_replica_id()
        if last is not None:
            self._effects.reply(node, ReplicaIdTransfer(copy.number, last))

    def share_replica_ids(self, copy: ShardCopy, node: str) -> None:
        """Give a newly connected replica one of several free replica ids: the next client may ask there."""
        if node in copy.replicas and len(copy.free_replica_ids) > 1:
            self._give_replica_id(copy, node)

    def _give_away_replica_ids(self, copy: ShardCopy) -> None:
        """Give the free replica ids to a replica with all data, preferably the home, where the next client may ask.

        An id is given away, never lent: if the message is lost, no node writes under it any more.
        """
        shard = copy.shard
        recipient = next((node for node in (copy.home, *copy.replicas) if copy.is_known_by(node)), None)
        if recipient is None or not shard.is_clean:
            return
        if self.is_ephemeral and shard.last_counter:
            copy.free_replica_ids.append(Dot(shard.replica_id, shard.last_counter))
            self._replica_ids_used += 1
            shard.continue_as(Dot(f"{self._replica_id}.{self._replica_ids_used}", 0))
        for last in copy.free_replica_ids:
            self._effects.send(recipient, ReplicaIdTransfer(copy.number, last))
        copy.free_replica_ids.clear()


class _Pushes:
    """Sends committed changes to other copies, and joins theirs. Replicas get them at once, observers in batches."""

    def __init__(
        self,
        copies: Mapping[int, ShardCopy],
        effects: EffectQueue,
        quorums: QuorumExchange,
        settings: AntiEntropySettings,
    ) -> None:
        self._copies = copies
        self._effects = effects
        self._quorums = quorums
        self._settings = settings

    def send(self, copy: ShardCopy, source: str, delta: Delta, request_ids: Sequence[int] = ()) -> None:
        """Send committed changes from ``source`` to other replicas, and queue them for the observers."""
        recipients = copy.recipients(source, needs_acks=bool(request_ids))
        if not delta or not (recipients or copy.observers):
            return
        # A versioned value is sent together with its *siblings*, the concurrent values of the same key.
        delta = with_siblings(copy.shard, delta)
        if recipients:
            self._effects.send_delta(copy, delta, recipients, request_ids)
        if copy.observers:
            for change in delta:
                copy.observers.queue(source, change)

    def flush_if_due(self, now: float, copy: ShardCopy) -> None:
        """Send the queued changes, unless many observers have just had a batch. So a single write is never delayed."""
        unsent = copy.observers.unsent
        if not unsent or now < copy.push_at:
            return
        # ``unsent`` has one entry for each observer with queued changes.
        if len(unsent) > self._settings.few_observers:
            copy.push_at = now + min(len(unsent) * BATCH_S_PER_OBSERVER, MAX_BATCH_S)
        for node in list(unsent):
            self.flush_observer(copy, node)

    def flush_observer(self, copy: ShardCopy, node: str) -> None:
        changes = copy.observers.unsent.pop(node, None)
        if changes:
            self._effects.send_delta(copy, tuple(changes), (node,))

    def receive_push(self, _now: float, sender: str, push: Push) -> None:
        copy = self._copies.get(push.shard)
        if copy is not None:
            self._effects.report_joined(copy, sender, copy.shard.join(push.delta))
        else:
            # A large delta comes in several pushes. The sender must learn that this one was dropped before it gets an
            # acknowledgement for a later one.
            self._effects.reply(sender, Unobserve(push.shard), is_urgent=True)
        if push.request_ids:
            self._quorums.receive_request_ids(sender, push)

    def receive_patches(self, now: float, sender: str, push: PatchedPush) -> None:
        """Handle a push whose values may be *patches*: edits of the values that they replace.

        The changes are joined one by one, because each may be based on the one before. If a patch's base is missing
        here, the sender is asked for the whole value.
        """
        copy = self._copies.get(push.shard)
        only_request_ids = Push(push.shard, (), push.epoch, push.request_ids)
        if copy is None:
            self.receive_push(now, sender, only_request_ids)
            return
        rejected = []
        for change in push.delta:
            whole = without_patches(copy.shard, change)
            if whole is None:
                dots = (*change.removed, *(item.dot for item in change.added))
                rejected.append((change.key, dots))
            else:
                self._effects.report_joined(copy, sender, copy.shard.join((whole,)))
        if rejected:
            self._effects.reply(sender, ResendRequest(push.shard, tuple(rejected), push.request_ids), is_urgent=True)
        else:
            self.receive_push(now, sender, only_request_ids)

    def receive_resend(self, _now: float, sender: str, resend: ResendRequest) -> None:
        """Send the keys of rejected patches in full, and the removal of those of their dots that have no item now."""
        copy = self._copies.get(resend.shard)
        if copy is None:
            return
        committed_dots: dict[str, list[Dot]] = {}
        for key, dots in resend.keys:
            committed_dots.setdefault(key, []).extend(filter(copy.shard.committed_context.covers, dots))
        delta = tuple([state_of_key(copy.shard, key, dots) for key, dots in committed_dots.items()])
        self._effects.send_delta(copy, delta, (sender,), may_patch=False)
        self._quorums.resend_without_patches(copy, sender, resend.request_ids)


class DigestSender:
    """Starts comparisons, by sending digests.

    The receiver then stays in the copy's ``awaited_digests`` until it answers, or the digest counts as lost. Meanwhile
    ``compare`` sends it no further digest of that copy, so a slow peer gets less work.
    """

    def __init__(self, node: str, placement: KnownPlacement, effects: EffectQueue, first_round: int) -> None:
        self._node = node
        self._placement = placement
        self._effects = effects
        self.round = first_round  # ``AntiEntropy.handle_timeout`` advances this every ``COMPARE_S``.
        self.allows_dormancy = False  # The driver sets this in a large mesh. See ``is_dormant``.

    def compare(self, node: str, copies: Iterable[ShardCopy]) -> None:
        """Send the digests of these copies, except where the node has yet to answer the last one."""
        self.force_compare(node, [copy for copy in copies if node not in copy.awaited_digests])

    def force_compare(self, node: str, copies: Sequence[ShardCopy]) -> None:
        """Send the digests of these copies in any case, because something has changed that the node must know."""
        if node in self._effects.connected:
            copies = [copy for copy in copies if not self.is_dormant(copy) or self._moves_with(copy, node)]
            for copy in copies:
                copy.awaited_digests[node] = self.round
            self._effects.send_digests(node, [copy.digest() for copy in copies], is_answer=False)

    def peers_due(self, now: float, copy: ShardCopy) -> list[str]:
        """The nodes with which to compare a copy in this round."""
        # An unused observer skips no round, because it can be dropped only once the replicas' digests cover its data.
        is_placement_agreed = self._placement.epoch != 0
        waits_to_be_dropped = not copy.is_used(now) and is_placement_agreed
        if not waits_to_be_dropped and copy.skips_comparison(self.round):
            return []
        skips_equal_peers = copy.is_replica and self.round % QUIET_ROUNDS != 0
        peers = []
        for node in copy.next_peers(now, self._effects.connected):
            if skips_equal_peers and copy.was_equal(node, self._placement.epoch):
                continue
            peers.append(node)
        return peers

    def is_dormant(self, copy: ShardCopy) -> bool:
        """Whether a replica only answers digests, because its shard is empty and unused here.

        A node opens its weak store at the first message. If empty replicas sent digests, one open store would soon
        open all stores of the mesh. A dormant replica misses nothing, because every copy with data starts comparisons.
        """
        return self.allows_dormancy and copy.is_replica and not copy.uses and not copy.shard.context

    def _moves_with(self, copy: ShardCopy, node: str) -> bool:
        """Whether a shard moves between this node and another. Even an empty shard needs their digests for that."""
        if not self._placement.epoch or not self._placement.previous_replicas:
            return False
        before = self._placement.previous_replicas[copy.number]
        return (self._node in before) != (node in before)


class _Homes:
    """Chooses the home of each observer on this node, and tells it which changes to send.

    ``copy.interests`` has the changes that the local users need, and ``copy.home_filter`` those that the home was last
    asked for. In both, None means all changes. A copy with a ``home_filter`` is filtered.
    """

    def __init__(
        self,
        effects: EffectQueue,
        digests: DigestSender,
        settings: AntiEntropySettings,
        may_forward: Callable[[str], bool],
    ) -> None:
        self._effects = effects
        self._digests = digests
        self._settings = settings
        self._may_forward = may_forward

    def update(self, copy: ShardCopy, *, is_reminder: bool = False) -> None:
        """Ensure that an observer's copy has a home. A reminder repeats the request, which the home may have lost."""
        if copy.is_replica:
            self.leave(copy)
            return
        connected_replicas = [node for node in copy.replicas if node in self._effects.connected]
        candidates = list(filter(self._may_forward, connected_replicas)) or connected_replicas
        if copy.home in candidates:
            self.send_interests(copy, is_forced=is_reminder)
            return
        self.leave(copy)
        if candidates:
            copy.home = candidates[(copy.peer_index + copy.number) % len(candidates)]
            self.send_interests(copy, is_forced=True)
            self._digests.force_compare(copy.home, [copy])

    def send_interests(self, copy: ShardCopy, *, is_forced: bool = False) -> None:
        """Tell the home which changes to send, if that has changed."""
        interests = copy.interests_to_announce(self._settings.few_writers)
        if is_forced or interests != copy.home_filter:
            self.set_filter(copy, interests)
            # A node without a disk that has not written yet asks for the replica id of an earlier client.
            is_new = copy.is_ephemeral and not copy.shard.last_counter and not copy.free_replica_ids
            if interests is None:
                self._effects.send(copy.home, Observe(copy.number, is_new))
            else:
                self._effects.send(copy.home, ObserveSome(copy.number, is_new, tuple(sorted(interests))))

    def set_filter(self, copy: ShardCopy, interests: Interests) -> None:
        """Record which changes the home sends. If they are more, the copy must download what was left out."""
        have_grown = copy.home_filter is not None and (interests is None or not interests <= copy.home_filter)
        if have_grown:
            copy.is_behind = True
            copy.download_at = AT_ONCE
            # Earlier projections cover only the old interests.
            for node in [node for node, peer in copy.peers.items() if peer.is_projected and node != copy.home]:
                copy.forget_digest(node)
        copy.home_filter = interests

    def leave(self, copy: ShardCopy) -> None:
        if copy.home:
            self._effects.send(copy.home, Unobserve(copy.number))
            copy.home = ""


class _DigestReceiver:
    """Answers digests, and finds out from them what this node must download."""

    def __init__(
        self,
        copies: Mapping[int, ShardCopy],
        placement: KnownPlacement,
        effects: EffectQueue,
        pushes: _Pushes,
        digests: DigestSender,
        homes: _Homes,
        settings: AntiEntropySettings,
    ) -> None:
        self._copies = copies
        self._placement = placement
        self._effects = effects
        self._pushes = pushes
        self._digests = digests
        self._homes = homes
        self._settings = settings

    def receive(self, now: float, sender: str, digest: Digest) -> None:
        """Record the state of the sender's copies, schedule downloads of missing data, and answer the digest."""
        own_digests = []
        for reported in digest.shards:
            copy = self._copies.get(reported.shard)
            if copy is None:
                self._effects.reply(sender, Unobserve(reported.shard))
                continue
            if digest.is_answer:
                copy.awaited_digests.pop(sender, None)
            if reported.projected_for is not None:
                is_accepted = self._accept_projection(copy, sender, reported)
                if not is_accepted:
                    continue

            # Unless the shard has few writers, describe and push only what the sender needs.
            has_few_writers = len(copy.shard.context.vector) <= self._settings.few_writers
            scope = None if has_few_writers else reported.scope
            own = copy.digest(scope)
            own_digests.append(own)
            if scope is not None and copy.observers.gets_everything(sender):
                copy.observers.add(sender, scope.interests)

            may_differ = needs_listing(own, copy.peers.get(sender), reported)
            is_projected = reported.projected_for is not None
            peer = PeerCopy(reported.context, digest.epoch, may_differ, scope, is_projected)
            self._synchronise_with(now, copy, sender, peer)

        if not digest.is_answer:
            self._effects.send_digests(sender, own_digests, is_answer=True)

    def _synchronise_with(self, now: float, copy: ShardCopy, sender: str, peer: PeerCopy) -> None:
        """Record the sender's copy, send it its queued changes, and schedule a download of what is missing here."""
        previous = copy.peers.get(sender)
        if previous is not None and previous.is_projected and not peer.is_projected:
            # Having merged a projection says nothing about the whole copy.
            copy.synchronised.pop(sender, None)
        copy.peers[sender] = peer
        copy.unmerged[sender] = None
        self._effects.report_synchronised(copy)
        # Queued changes go first, or the answer would make the sender download them.
        self._pushes.flush_observer(copy, sender)

        # An unused filtered copy is dropped once the replicas' digests cover its data, and each download of newer data
        # would postpone that. So it downloads only if a removal may have been missed.
        is_placement_agreed = self._placement.epoch != 0
        waits_to_be_dropped = copy.home_filter is not None and not copy.is_used(now) and is_placement_agreed
        if waits_to_be_dropped and not peer.may_differ:
            return
        if copy.lacks(sender) and copy.download is None and copy.download_at is None:
            # A new copy downloads at once. For any other, the missing data is probably on its way in a push.
            copy.download_at = now + LAG_S if copy.synchronised else now

    def _accept_projection(self, copy: ShardCopy, sender: str, reported: ShardDigest) -> bool:
        """Whether a projection has the part of the shard that is needed here now. If not, ask for a current one."""
        scope = copy.scope()
        copy.has_received_projection = True
        # A home that sends a projection has also begun to filter the changes. If this copy has asked for all of them,
        # the two disagree, so it tells the home its interests again.
        has_asked_for_all = copy.home_filter is None
        self._homes.update(copy, is_reminder=has_asked_for_all)
        is_for_current_scope = scope is not None and scope.tag == reported.projected_for
        is_filtered = copy.home_filter is not None
        if is_for_current_scope and is_filtered:
            return True
        self._digests.compare(sender, [copy])
        return False


def needs_listing(own: ShardDigest, before: PeerCopy | None, reported: ShardDigest) -> bool:
    """Whether only a listing of the items, in a download, can show what one of the two copies has missed.

    Contexts do not reveal every difference. Suppose that write 2 replaces write 1, and its push is lost. Write 3 then
    replaces write 2, and its push arrives. The receiver has now seen all three dots, but still has the item of write 1.

    If the contexts are equal, the hashes show such a difference. If not, it must be assumed on a new connection, where
    there is no digest from ``before``, until a listing or equal hashes have ruled it out.
    """
    if reported.context == own.context:
        return reported.total != own.total
    if before is None:
        return bool(reported.context)
    return before.may_differ
