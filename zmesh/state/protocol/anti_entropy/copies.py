"""The data of anti-entropy: the copies of shards on this node, and what it knows about those on other nodes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Final

from msgspec import Struct, field

from zmesh.state.protocol.anti_entropy_messages import (
    Cursor,
    ShardDigest,
)
from zmesh.state.protocol.crdt import (
    MANY_WRITERS,
    SHARDS,
    CausalContext,
    Dot,
    KeyDelta,
    Shard,
)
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

WRITERS_PER_ROUND: Final = 4  # see ``ShardCopy.skips_comparison``

PROJECTION_ROUNDS: Final = 15  # see ``ShardCopy.skips_comparison``
FEW_SPANS: Final = 100  # A longer cloud makes each commit slower.
# A question counts as lost after this time, because a node before version 0.8 may drop it without saying so.
LOST_AFTER_S: Final = 60.0

NOBODY: Final[Mapping[int, tuple[str, ...]]] = MappingProxyType({})


class AntiEntropySettings(Struct, frozen=True):
    """Limits that a simulation sets lower."""

    linger_s: float = 60.0  # how long a copy is kept after its last use
    piece_bytes: int = 192 * 1024  # with a context, a message stays below 256 KiB; a single larger value is sent alone
    few_writers: int = 8  # up to so many replica ids in a shard, all its changes cost an observer little
    few_readers: int = 8  # up to so many observers get each change at once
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
        self.fallback_replicas = NOBODY

    def replicas_of(self, number: int) -> dict[str, None]:
        """The nodes that hold the shard and push changes to each other, whether or not they count for quorums."""
        before = self.previous_replicas[number] if self.previous_replicas else ()
        return dict.fromkeys((*self.replicas[number], *before, *self.fallback_replicas.get(number, ())))


class PeerCopy(Struct):
    """The state of another node's copy, by its last digest over the present connection."""

    context: CausalContext
    epoch: int
    # one of the two may have missed a removal although its context covers it: only a listing shows that
    may_differ: bool
    scope: ShardScope | None = None  # That node keeps only this part of the shard.
    is_projected: bool = False  # ``context`` has only the part in this node's scope.


class Download(Struct):
    """A transfer of items and removals that this copy lacks."""

    node: str
    deadline: float | None  # for the next page; None while the last one is being committed
    interests: Interests = None  # the copy's ``announced`` interests when the download began
    scope: ShardScope | None = None
    requested_at: float = 0.0
    is_late: bool = False  # The page is overdue, so the download does not count towards ``MAX_DOWNLOADS``.
    total: int = 0  # this copy's hash when the page was requested
    context: CausalContext | None = None  # of the first page: joined when all pages have arrived
    after: Cursor | None = None
    is_exact: bool = True  # the other copy has listed no item that is known here to be removed


class ShardCopy(Struct):
    """A shard on this node, and the known state of its copies on other nodes."""

    number: int
    shard: Shard
    # An ephemeral copy is not stored on disk. It borrows a replica id, and passes the id on when it is dropped.
    is_ephemeral: bool = False
    is_replica: bool = False
    # the others: of this epoch, of the previous one while shards are moving, and fallback replicas
    replicas: tuple[str, ...] = ()
    placed_on: tuple[str, ...] = ()  # the replicas of this epoch
    uses: int = 0  # users on this node
    used_until: float = 0.0
    home: str = ""  # the replica that this copy observes
    peer_index: int = 0  # determines the next replica to compare with
    observers: ShardObservers = field(default_factory=ShardObservers)  # nodes whose home is this node
    push_at: float = 0.0  # the earliest time for the next batch of changes to them
    needs: tuple[Need, ...] = ()  # of the users on this node
    interests: Interests = None  # the hashes of those needs
    has_many_writers: bool = False  # A replica has answered with a projection.
    announced: Interests = None  # the interests by which the home selects changes
    is_behind: bool = False  # the interests have grown, and the changes that were left out before are still missing
    # replica ids that no node writes under any more, each with its last write
    free_replica_ids: list[Dot] = field(default_factory=list)
    peers: dict[str, PeerCopy] = field(default_factory=dict)
    unmerged: dict[str, None] = field(default_factory=dict)  # the peers that may have data that is not committed here
    # by node whose writes are all committed here: its epoch then
    synchronised: dict[str, int] = field(default_factory=dict)
    asked: dict[str, int] = field(default_factory=dict)  # the round of each node's unanswered digest
    download: Download | None = None
    page_timeout_s: float = PAGE_TIMEOUT_S
    download_at: float | None = None  # when to fetch missing data if it has not arrived

    def recipients(self, source: str, *, needs_acks: bool = False) -> list[str]:
        """The replicas to which changes from ``source`` must be sent; "" is this node.

        An observer sends its own changes to its home, which forwards them, or to all replicas if they must acknowledge
        them.
        """
        if not self.is_replica and not needs_acks:
            return [] if source else [self.home]
        is_from_replica = source != "" and source not in self.observers
        return [] if is_from_replica else list(self.replicas)

    def lacks(self, node: str) -> bool:
        """Whether that node has data that is missing here."""
        peer = self.peers.get(node)
        if peer is None:
            return False
        return peer.may_differ or self.catches_up_with(node) or not self.shard.context.includes(peer.context)

    def find_source(self, except_for: str = "") -> str | None:
        """A node to download missing data from."""
        nodes = (*self.unmerged, *self.replicas) if self.is_behind else self.unmerged
        return next((node for node in nodes if node != except_for and self.lacks(node)), None)

    def catches_up_with(self, node: str) -> bool:
        """Whether this copy is behind, and that node can list what it has missed."""
        return self.is_behind and (node in self.replicas if self.is_replica else node == self.home)

    def interests_to_announce(self, few_writers: int) -> Interests:
        """The users' interests, or everything if that is cheap: a whole copy serves any further key without waiting."""
        is_cheap = not self.has_many_writers and len(self.shard.context.vector) <= few_writers
        if self.interests is None or (self.interests and is_cheap):
            return None
        return self.interests | {interest_in_removals(self.shard.replica_id)}

    def scope(self, *more_writers: str) -> ShardScope | None:
        """The part of the shard that this copy needs, or None for all of it.

        A new copy does not know yet how many writers there are, so it names its scope even if it asks for all changes.
        """
        is_whole = self.announced is None and (self.synchronised or self.has_many_writers)
        if self.is_replica or self.interests is None or is_whole:
            return None
        own_ids = (self.shard.replica_id, *(last.replica_id for last in self.free_replica_ids))
        tag = 1 + short_hash(repr((own_ids, self.needs)).encode())
        return ShardScope(
            tag, tuple(dict.fromkeys((*own_ids, *self.shard.context.replica_ids, *more_writers))), self.needs
        )

    def digest(self, scope: ShardScope | None = None) -> ShardDigest:
        """Describe this copy, or its projection for another node's scope."""
        context = self.shard.committed_context
        if scope is None:
            return ShardDigest(self.number, context, self.shard.hashes.total(), self.scope())
        writers = scope.writers_in(self.shard)
        return ShardDigest(self.number, context.of_writers(writers), self.shard.hashes.total(writers), None, scope.tag)

    def skips_comparison(self, round_number: int) -> bool:
        """Whether a copy that gets only some changes stays out of this round of comparisons.

        Its comparison fetches the changes of all writers. Rounds are skipped in proportion to their number, so that an
        observer's cost does not grow with the mesh. A projection only has to close the gaps in its context.
        """
        if self.announced is None or self.is_behind or self.home not in self.synchronised:
            return False
        context = self.shard.context
        has_few_gaps = sum(map(len, context.cloud.values())) <= FEW_SPANS
        least = PROJECTION_ROUNDS if self.has_many_writers and has_few_gaps else 1
        return round_number % max(least, 1 + len(context.vector) // WRITERS_PER_ROUND) != 0

    def forget_digest(self, node: str) -> None:
        self.peers.pop(node, None)
        self.unmerged.pop(node, None)
        self.synchronised.pop(node, None)

    def greets(self, node: str) -> bool:
        """Whether to compare this copy with a replica as soon as that connects, or a move of shards begins.

        An observer that has merged a copy hears of everything else from its home. If it greeted each new replica, every
        move would cost three connections and three downloads per observer. A node that only adds to counters reads
        nothing, so it needs no second source either.
        """
        awaits_copy = not self.synchronised and self.interests != frozenset()
        return node in self.replicas and (self.is_replica or awaits_copy)

    def is_known_by(self, node: str) -> bool:
        """Whether that node has reported that it has all data committed here."""
        peer = self.peers.get(node)
        return peer is not None and not peer.may_differ and peer.context.includes(self.shard.committed_context)

    def was_equal(self, node: str, epoch: int) -> bool:
        """Whether that node's last digest matches this copy. If its copy has changed since, it sends the next one."""
        peer = self.peers.get(node)
        return peer is not None and peer == PeerCopy(self.shard.committed_context, epoch, may_differ=False)

    def next_peers(self, now: float, connected: Mapping[str, None]) -> list[str]:
        """The nodes to compare this copy with now: for a replica the next of the others, for an observer its home.

        A copy that is about to be dropped is compared with all replicas of the shard: they must have everything.
        """
        if not self.is_replica and self.is_used(now):
            return [self.home] if self.home else []
        connected_replicas = [
            node for node in (self.replicas if self.is_replica else self.placed_on) if node in connected
        ]
        if connected_replicas and self.is_replica:
            return [connected_replicas[self.peer_index % len(connected_replicas)]]
        return connected_replicas

    def is_needed(self, now: float, epoch: int) -> bool:
        """Whether to keep the copy: for the placement, for users, or because a replica may lack some of its data.

        A replica's report counts only if it was made in this epoch: a node that has become a replica since may have
        dropped its copy in between. In epoch 0 there is no agreement on the replicas, and nothing is dropped.
        """
        if self.is_replica or self.is_used(now) or not self.placed_on or not self.shard.is_clean or not epoch:
            return True
        return not all(self.is_safe_with(node, epoch) for node in self.placed_on)

    def is_used(self, now: float) -> bool:
        return self.uses > 0 or now < self.used_until

    def is_safe_with(self, node: str, epoch: int) -> bool:
        return self.is_known_by(node) and self.peers[node].epoch == epoch

    def replicas_lacking_data(self, is_up: Callable[[str], bool]) -> list[str]:
        """The replicas that may still lack data. This node waits for them before it leaves.

        A replica waits for all other replicas, since another one may be about to leave too. For an observer, one
        replica with all its data is enough, except that it also waits for each one that may still have an item that was
        removed here.
        """
        connected_replicas = [node for node in self.replicas if is_up(node)]
        lacking = [node for node in connected_replicas if not self.is_known_by(node)]
        if not self.shard.committed_context:
            return []
        if not self.is_replica and len(lacking) < len(connected_replicas):
            return [node for node in lacking if node in self.peers and self.peers[node].may_differ]
        return lacking

    def take_free_replica_id(self) -> Dot | None:
        """Remove and return one of ``free_replica_ids`` whose writes are all here, to give it away or use it.

        A node that writes under a replica id must have all writes of that id: others rely on that
        (``state/protocol/crdt.py``).
        """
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
