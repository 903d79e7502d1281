"""The data of anti-entropy: the copies of shards on this node, and what it knows about those on other nodes.

The weak store divides its keys into *shards*, and *anti-entropy* repairs the differences between a shard's copies.
Start reading at ``ShardCopy``. The package's docstring has the whole protocol.

A copy's *context* is the set of writes that it has seen: ``context.vector`` has a counter for each writer, named by its
*replica id*, and ``context.cloud`` has the writes that arrived after a gap. In each *round*, every two seconds, nodes
exchange *digests* of their copies, which have the context and a hash of the items. A node that lacks data downloads it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Final

from msgspec import Struct, field

from zmesh.state.protocol.anti_entropy_messages import (
    Cursor,
    ShardDigest,
)
from zmesh.state.protocol.causal_context import CausalContext, Dot
from zmesh.state.protocol.crdt import MANY_WRITERS, SHARDS, KeyDelta, Shard
from zmesh.state.protocol.interests import (
    Interests,
    Need,
    ShardObservers,
    ShardScope,
    interest_in_removals,
    short_hash,
)

# A download moves to another node that has the data after this time, which doubles until a page arrives.
PAGE_TIMEOUT_S: Final = 5.0

# An observer that gets only some changes compares less often: it skips one round per this many writers of the shard.
WRITERS_PER_ROUND: Final = 4

# An observer of a projection compares at most once in this many rounds, if its context has at most ``FEW_GAPS`` gaps.
# More gaps would make each commit slower.
PROJECTION_ROUNDS: Final = 15
FEW_GAPS: Final = 100
# A request counts as lost after this time, even if neither the link nor the other node has reported that.
LOST_AFTER_S: Final = 60.0

# This value of ``fallback_replicas`` means that no shard has any.
NO_FALLBACK_REPLICAS: Final[Mapping[int, tuple[str, ...]]] = MappingProxyType({})


class AntiEntropySettings(Struct, frozen=True):
    """Limits that a simulation sets lower."""

    # An observer's copy is kept this long after its last use.
    linger_s: float = 60.0
    # Messages are split at this size, so that they stay below 256 KiB with a context. A larger value is sent alone.
    piece_bytes: int = 192 * 1024
    # If a shard has at most this many writers, its observers get all changes, because that is cheap.
    few_writers: int = 8
    # Up to this many observers get each change at once. More observers get batches.
    few_observers: int = 8
    # With more writers than this, a context is stored or sent only where it has changed.
    many_writers: int = MANY_WRITERS


class KnownPlacement:
    """Which nodes hold each shard, as far as this node knows. ``AntiEntropy.place`` updates it."""

    def __init__(self) -> None:
        # Each placement that the mesh agrees on has a higher epoch. 0 means that none is known yet.
        self.epoch = 0
        # These are the replicas of this epoch, indexed by shard number.
        self.replicas: Sequence[tuple[str, ...]] = [()] * SHARDS
        # The replicas of the previous epoch are kept only while shards are moving.
        self.previous_replicas: Sequence[tuple[str, ...]] = ()
        # These nodes stand in for the replicas of a shard while none of those is reachable.
        self.fallback_replicas = NO_FALLBACK_REPLICAS

    def replicas_of(self, number: int) -> dict[str, None]:
        """The nodes that hold the shard and push changes to each other, whether or not they count for quorums."""
        before = self.previous_replicas[number] if self.previous_replicas else ()
        return dict.fromkeys((*self.replicas[number], *before, *self.fallback_replicas.get(number, ())))


class PeerCopy(Struct):
    """What is known about another node's copy, from its last digest over the current connection."""

    context: CausalContext
    epoch: int
    # One of the two copies may have missed a removal although its context covers it. Only a download shows that.
    may_differ: bool
    scope: ShardScope | None = None  # That node keeps only this part of the shard.
    is_projected: bool = False  # ``context`` has only the part in this node's scope.


class Download(Struct):
    """A transfer of items and removals that this copy lacks."""

    node: str
    # The next page is due at this time. It is None while the previous page is being committed.
    deadline: float | None
    # This was the copy's ``home_filter`` when the download began.
    filter_at_start: Interests = None
    scope: ShardScope | None = None
    requested_at: float = 0.0
    is_late: bool = False  # The page is overdue, so the download does not count towards ``MAX_DOWNLOADS``.
    # The hash over all items (``hashes.root_hash()``) had this value when the page was requested. The page repeats it,
    # which identifies outdated pages.
    root_hash: int = 0
    # The hashes include only the writes in this context. These keys have changed since it was committed.
    hashed_context: CausalContext = field(default_factory=CausalContext)
    changed_keys: dict[str, None] = field(default_factory=dict)
    # The context of the first page is kept here, and joined once all pages have arrived.
    context: CausalContext | None = None
    # The next page begins after this position. It is None for the first page.
    after: Cursor | None = None
    # The other copy has listed items that were removed here. The two differ until it has applied those removals.
    has_sent_removals: bool = False

    def unhashed_items(self, shard: Shard) -> list[tuple[str, Dot]]:
        """The keys and dots of the items that the hashes of the last request do not include."""
        is_hashed = self.hashed_context.covers
        return [(key, dot) for key in self.changed_keys for dot in shard.items(key) if not is_hashed(dot)]


class ShardCopy(Struct):
    """A shard on this node, and the known state of its copies on other nodes.

    The copy is either a *replica*, which the placement has assigned to this node, or an *observer*, which exists
    because this node uses the shard. An observer gets its changes from one replica, its *home*.

    An observer need not get all changes. Suppose that its users read only the key "a" of a shard with many writers:

    1. ``needs`` names "a", and ``interests`` has its hash.
    2. The observer sends its interests to the home, and records them as ``home_filter``. The copy is now *filtered*:
       the home pushes only the changes that match.
    3. Its digests name the part of the shard that it needs, its *scope*. The home's answers describe only that part,
       and are called *projections*.
    4. A user reads "b" too, so the filter grows. The copy ``is_behind`` until a download has brought the earlier
       changes of "b".

    In ``interests`` and ``home_filter``, None means all changes. Empty ``interests`` mean that the users read nothing,
    as when they only add to counters.
    """

    number: int
    shard: Shard
    # An ephemeral copy is not stored on disk. It borrows a replica id, and passes the id on when it is dropped.
    is_ephemeral: bool = False
    is_replica: bool = False

    # These other nodes hold the shard. They include fallback replicas, and the previous replicas during a move.
    replicas: tuple[str, ...] = ()
    # These are only the replicas of the current epoch.
    placed_on: tuple[str, ...] = ()

    # The copy is kept while it has local users, and then until ``used_until``.
    uses: int = 0
    used_until: float = 0.0

    # An observer gets its changes from this replica. The string is empty if there is no home.
    home: str = ""
    # This counter rotates the comparisons among the replicas.
    peer_index: int = 0
    # These nodes have this node as their home. They get their next batch of changes no earlier than ``push_at``.
    observers: ShardObservers = field(default_factory=ShardObservers)
    push_at: float = 0.0

    # The local users need these keys. ``interests`` has their hashes, or None if all changes are needed.
    needs: tuple[Need, ...] = ()
    interests: Interests = None
    has_received_projection: bool = False  # If so, the shard has many writers, even if this copy knows only a few.
    # The home was last told to select changes by these interests.
    home_filter: Interests = None
    # The interests have grown, and the changes that were left out before are still missing.
    is_behind: bool = False

    # No node writes under these replica ids any more. Each dot is the last write of its id.
    free_replica_ids: list[Dot] = field(default_factory=list)

    # A node's digest is stored in ``peers``, and puts the node into ``unmerged``, an ordered set. Once all that the
    # digest describes is committed here, the node moves on to ``synchronised``, with the digest's epoch. The next
    # digest makes it ``unmerged`` again, while ``synchronised`` still records the earlier one.
    peers: dict[str, PeerCopy] = field(default_factory=dict)
    unmerged: dict[str, None] = field(default_factory=dict)
    synchronised: dict[str, int] = field(default_factory=dict)
    # These nodes have not answered a digest yet. Each maps to the round in which the digest was sent.
    awaited_digests: dict[str, int] = field(default_factory=dict)

    download: Download | None = None
    page_timeout_s: float = PAGE_TIMEOUT_S
    # Missing data is downloaded at this time, unless a push has brought it by then.
    download_at: float | None = None

    # -- where changes go, and where missing data comes from -----------------------------------------------------------

    def recipients(self, source: str, *, needs_acks: bool = False) -> list[str]:
        """The replicas to which changes from ``source`` must be sent; "" is this node.

        An observer sends its own changes to its home, which forwards them, or to all replicas if they must acknowledge
        them.
        """
        is_local = source == ""
        if not self.is_replica and not needs_acks:
            return [self.home] if is_local else []
        # Another replica sends its changes to all replicas itself.
        is_from_replica = not is_local and source not in self.observers
        return [] if is_from_replica else list(self.replicas)

    def lacks(self, node: str) -> bool:
        """Whether that node has data that is missing here."""
        peer = self.peers.get(node)
        if peer is None:
            return False
        return peer.may_differ or self.catches_up_with(node) or not self.shard.context.includes(peer.context)

    def has_writes_of(self, node: str, answer: PeerCopy | None) -> bool:
        """Whether this copy has the writes that a node's answer has shown. None means that the node has no copy.

        The node's latest digest counts too. If this copy has begun to filter since the answer, that digest is a
        projection, and the writes that it leaves out will never be downloaded.
        """
        if answer is None:
            return True
        latest = self.peers.get(node, answer)
        return self.shard.context.includes(answer.context) or self.shard.context.includes(latest.context)

    def find_source(self, except_for: str = "") -> str | None:
        """A node to download missing data from."""
        # A copy that is behind may also need a replica whose last digest showed nothing new.
        nodes = (*self.unmerged, *self.replicas) if self.is_behind else self.unmerged
        return next((node for node in nodes if node != except_for and self.lacks(node)), None)

    def catches_up_with(self, node: str) -> bool:
        """Whether this copy is behind, and that node can list what it has missed."""
        if not self.is_behind:
            return False
        return node in self.replicas if self.is_replica else node == self.home

    # -- describing this copy to other nodes ---------------------------------------------------------------------------

    def interests_to_announce(self, few_writers: int) -> Interests:
        """Return the interests to send to the home, or None to ask for all changes.

        With few writers, getting all changes is cheap, and a complete copy can serve any further key without waiting.
        """
        if self.interests is None:
            return None
        has_few_writers = not self.has_received_projection and len(self.shard.context.vector) <= few_writers
        reads_some_keys = bool(self.interests)
        if reads_some_keys and has_few_writers:
            return None
        # Always ask for the removals of this node's own items. If a counter were deleted without this node's knowledge,
        # its next addition would restore its old total.
        return self.interests | {interest_in_removals(self.shard.replica_id)}

    def scope(self, *more_writers: str) -> ShardScope | None:
        """Return the part of the shard that this copy needs, or None for all of it. A projection covers that part.

        The scope includes all writes of the writers that this copy knows, and of ``more_writers``.
        """
        if self.is_replica or self.interests is None:
            return None
        # A new copy asks for all changes only because it has not seen any writers yet. It still names its scope, in
        # case there are many.
        gets_all_changes = self.home_filter is None
        is_new_copy = not self.synchronised and not self.has_received_projection
        if gets_all_changes and not is_new_copy:
            return None

        own_ids = (self.shard.replica_id, *(last.replica_id for last in self.free_replica_ids))
        # The tag identifies the scope in answers. It is never 0, which a home uses to ask for a comparison.
        tag = 1 + short_hash(repr((own_ids, self.needs)).encode())
        writers = dict.fromkeys((*own_ids, *self.shard.context.replica_ids, *more_writers))
        return ShardScope(tag, tuple(writers), self.needs)

    def digest(self, scope: ShardScope | None = None) -> ShardDigest:
        """Describe this copy, or its projection for another node's scope."""
        context = self.shard.committed_context
        if scope is None:
            return ShardDigest(self.number, context, self.shard.hashes.root_hash(), self.scope())
        writers = scope.writers_in(self.shard)
        return ShardDigest(
            self.number, context.of_writers(writers), self.shard.hashes.root_hash(writers), None, scope.tag
        )

    # -- when to compare, and with whom --------------------------------------------------------------------------------

    def skips_comparison(self, round_number: int) -> bool:
        """Whether a filtered copy stays out of this round of comparisons.

        A comparison fetches the changes that the home has left out, so it costs more the more writers there are. To
        keep an observer's cost constant, the interval grows with the writers: with 40, it is 11 rounds. A copy that
        gets projections may wait longer still, because it compares only to close the gaps in its context.
        """
        is_filtered = self.home_filter is not None
        if not is_filtered or self.is_behind or self.home not in self.synchronised:
            return False
        context = self.shard.context
        has_few_gaps = sum(map(len, context.cloud.values())) <= FEW_GAPS
        min_rounds = PROJECTION_ROUNDS if self.has_received_projection and has_few_gaps else 1
        interval_rounds = max(min_rounds, 1 + len(context.vector) // WRITERS_PER_ROUND)
        return round_number % interval_rounds != 0

    def forget_digest(self, node: str) -> None:
        self.peers.pop(node, None)
        self.unmerged.pop(node, None)
        self.synchronised.pop(node, None)

    def compares_on_connect(self, node: str) -> bool:
        """Whether to compare this copy with a replica as soon as that connects, or a move of shards begins.

        A replica always does. An observer does so only while it waits for its first data, because later it hears of
        everything from its home. Otherwise each move would cost three connections and three downloads per observer.
        """
        reads_nothing = self.interests is not None and not self.interests
        awaits_copy = not self.synchronised and not reads_nothing
        return node in self.replicas and (self.is_replica or awaits_copy)

    def is_known_by(self, node: str) -> bool:
        """Whether that node has reported that it has all data committed here."""
        peer = self.peers.get(node)
        return peer is not None and not peer.may_differ and peer.context.includes(self.shard.committed_context)

    def lacks_only_later_writes(self, node: str, earlier: CausalContext) -> bool:
        """Whether that node has all data committed here, except for this node's writes since the ``earlier`` state."""
        peer = self.peers.get(node)
        context = self.shard.committed_context
        of_others = context.of_writers([writer for writer in context.replica_ids if writer != self.shard.replica_id])
        return peer is not None and not peer.may_differ and all(map(peer.context.includes, (earlier, of_others)))

    def was_equal(self, node: str, epoch: int) -> bool:
        """Whether that node's last digest matches this copy. If its copy has changed since, it sends the next one."""
        peer = self.peers.get(node)
        return peer is not None and peer == PeerCopy(self.shard.committed_context, epoch, may_differ=False)

    def next_peers(self, now: float, connected: Mapping[str, None]) -> list[str]:
        """The nodes to compare this copy with now: for a replica the next of the others, for an observer its home.

        A copy that is about to be dropped is compared with all replicas of the shard: they must have everything.
        """
        if self.is_replica:
            others = [node for node in self.replicas if node in connected]
            return [others[self.peer_index % len(others)]] if others else []
        if self.is_used(now):
            return [self.home] if self.home else []
        return [node for node in self.placed_on if node in connected]

    # -- when the copy may be dropped ----------------------------------------------------------------------------------

    def is_needed(self, now: float, epoch: int) -> bool:
        """Whether to keep the copy: for the placement, for users, or because a replica may lack some of its data.

        A replica's report counts only if it was made in this epoch: a node that has become a replica since may have
        dropped its copy in between. In epoch 0 there is no agreement on the replicas, and nothing is dropped.
        """
        if self.is_replica or self.is_used(now):
            return True
        are_replicas_agreed = epoch and self.placed_on
        # A shard is *clean* once all its changes are committed.
        if not are_replicas_agreed or not self.shard.is_clean:
            return True
        return not all(self.is_safe_with(node, epoch) for node in self.placed_on)

    def is_used(self, now: float) -> bool:
        return self.uses > 0 or now < self.used_until

    def is_safe_with(self, node: str, epoch: int) -> bool:
        """Whether that node has reported, in this epoch, that it has all data committed here."""
        return self.is_known_by(node) and self.peers[node].epoch == epoch

    def replicas_lacking_data(self, is_up: Callable[[str], bool], *, to_all: bool = False) -> list[str]:
        """The replicas that may still lack data. This node waits for them before it leaves.

        A replica waits for all other replicas, since another one may be about to leave too. With ``to_all``, so does
        any other node.
        """
        live_replicas = [node for node in self.replicas if is_up(node)]
        lacking = [node for node in live_replicas if not self.is_known_by(node)]
        if not self.shard.committed_context:
            return []  # The copy is empty.
        is_only_complete_copy = lacking == live_replicas
        if self.is_replica or to_all or is_only_complete_copy:
            return lacking
        # One replica has all data of this observer, and passes it on. So the observer waits only for replicas that may
        # still have an item that was removed here.
        return [node for node in lacking if node in self.peers and self.peers[node].may_differ]

    # -- reusing the names under which clients have written (see ``ReplicaIdTransfer``) --------------------------------

    def take_free_replica_id(self) -> Dot | None:
        """Remove and return one of ``free_replica_ids`` whose writes are all here, to give it away or use it.

        A node that writes under a replica id must have all writes of that id: others rely on that
        (``state/protocol/crdt.py``).
        """
        # The context *ends with* a dot if it has that write and all earlier ones of its writer, but no later one.
        last = next(filter(self.shard.committed_context.ends_with, self.free_replica_ids), None)
        if last is not None:
            self.free_replica_ids.remove(last)
        return last

    def adopt_replica_id(self) -> None:
        """Continue under a replica id that was left to this copy, if this node has written nothing yet."""
        if self.is_ephemeral and not self.shard.last_counter:
            last = self.take_free_replica_id()
            if last is not None:
                self.shard.continue_as(last)


def state_of_key(shard: Shard, key: str, dots: Iterable[Dot]) -> KeyDelta:
    """All committed items of a key, and the removal of those ``dots`` that have no item."""
    items = shard.committed_items(key)
    return KeyDelta(key, tuple([items[dot] for dot in sorted(items)]), tuple(dot for dot in dots if dot not in items))
