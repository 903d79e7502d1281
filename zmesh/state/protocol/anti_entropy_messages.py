"""The messages of anti-entropy, in their wire format (docs/spec/10-anti-entropy.md).

Nodes send new writes in a ``Push``, compare their copies of a shard with a ``Digest``, and fetch what they lack with a
``PageRequest``. The package ``anti_entropy`` explains the protocol.

The keys of the weak store are divided into *shards*. A shard's *replicas* are the nodes that are assigned to store it.
An *observer* is another node that keeps a copy because it uses the shard. A key's value consists of *items*, each from
one write.

A *dot* identifies one write, and a *context* is the set of dots that a copy has seen. A *bucket* is a group of a
shard's keys with one hash. An *epoch* numbers the placement of shards on nodes.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct

from zmesh.state.protocol.causal_context import CausalContext, Dot
from zmesh.state.protocol.crdt import BUCKETS, SHARDS, Count, CrdtItem, Delta, Key
from zmesh.state.protocol.interests import (
    ShardScope,
)

ShardNumber = Annotated[int, Meta(ge=0, lt=SHARDS)]
BucketNumber = Annotated[int, Meta(ge=0, lt=BUCKETS)]
# A hash has 64 bits, because MessagePack has no larger integers.
Hash = Annotated[int, Meta(ge=0)]
MAX_LEFT_MS: Final = 1 << 61  # With this bound, the sum of a time and a ttl is still a ``Count``.
# A message lists the remaining ttl of each item that expires, in the order of its items. An entry is None if the
# sender does not know the ttl.
Ttls = tuple[Annotated[int, Meta(ge=-MAX_LEFT_MS, le=MAX_LEFT_MS)] | None, ...]


class ShardDigest(Struct, array_like=True, frozen=True, gc=False):
    """The dots that a copy has seen, and the hash of its items."""

    shard: ShardNumber
    context: CausalContext
    total: Hash  # This hash covers all items.
    # An observer that needs only a part of the shard names that part here.
    scope: ShardScope | None = None
    # If set, the digest describes only the part that an observer has asked for, and repeats its ``ShardScope.tag``.
    projected_for: Count | None = None


class Digest(Struct, array_like=True, frozen=True, gc=False, tag=0):
    """The state of shards that both nodes have, under the sender's ``epoch``. The receiver answers with its own."""

    epoch: Count
    shards: tuple[ShardDigest, ...]
    is_answer: bool
    serial: Count = 0  # ``DigestHistory.abbreviate`` numbers each digest that is sent.
    # The receiver must remember the contexts of these shards. Each pair has a shard number and the serial of an earlier
    # digest. The shard's context has only the changes since that digest, or is complete if the serial is 0.
    bases: tuple[tuple[ShardNumber, Count], ...] = ()


class Cursor(Struct, array_like=True, frozen=True, order=True, gc=False):
    """A position in the order in which items are listed."""

    bucket: BucketNumber
    key: Key
    dot: Dot


class PageRequest(Struct, array_like=True, frozen=True, gc=False, tag=1):
    """Asks for the items and removals that the sender lacks. ``buckets`` are the hashes of its buckets."""

    shard: ShardNumber
    context: CausalContext
    buckets: Annotated[tuple[Hash, ...], Meta(min_length=BUCKETS, max_length=BUCKETS)]
    # Only items after this position are to be listed. None requests the first page.
    after: Cursor | None
    scope: ShardScope | None = None  # Only this part of the shard is to be listed.


class KeyListing(Struct, array_like=True, frozen=True, gc=False):
    """The sender's items of a key. Those that the receiver has already seen are listed only by their dots."""

    key: Key
    items: tuple[CrdtItem, ...]
    seen: tuple[Dot, ...]


class ShardPage(Struct, array_like=True, frozen=True, gc=False, tag=2):
    """All items in these buckets between two cursors: an item that is not listed does not exist there.

    ``total`` is the hash of the requesting copy at the time of the request. If that has changed, the page is outdated.
    """

    shard: ShardNumber
    total: Hash
    context: CausalContext
    # The hashes of these buckets differ between the two copies.
    buckets: Annotated[tuple[BucketNumber, ...], Meta(max_length=BUCKETS)]
    keys: tuple[KeyListing, ...]
    after: Cursor | None
    until: Cursor | None  # The last page has None.
    projected_for: Count | None = None  # This is the tag of the request's scope, if the sender has applied it.
    ttls_ms: Ttls = ()


class Push(Struct, array_like=True, frozen=True, gc=False, tag=3):
    """Carries changes. A replica answers each request with an ``Ack`` after its commit, or with a ``QuorumRefusal``."""

    shard: ShardNumber
    delta: Delta
    epoch: Count
    request_ids: tuple[Count, ...]
    ttls_ms: Ttls = ()


class Ack(Struct, array_like=True, frozen=True, gc=False, tag=4):
    """The changes pushed with these request ids are on the sender's disk."""

    request_ids: tuple[Count, ...]
    epoch: Count


class ReadRequest(Struct, array_like=True, frozen=True, gc=False, tag=5):
    """Asks a replica for its items of a key. The answer is a ``ReadAnswer`` or a ``QuorumRefusal``."""

    request_id: Count
    epoch: Count
    shard: ShardNumber
    key: Key
    known: tuple[Dot, ...] | None = None  # These are the sender's items of the key.


class ReadAnswer(Struct, array_like=True, frozen=True, gc=False, tag=6):
    """All items of a key. An item that is missing, although the context covers its dot, was removed."""

    request_id: Count
    epoch: Count
    shard: ShardNumber
    key: Key
    items: tuple[CrdtItem, ...]
    context: CausalContext
    # This field shortens the answer to a request with ``known``. It lists the known dots that the replica has too,
    # which are then left out of ``items`` and ``context``. The context is also limited to the writers of the known
    # dots. None means that nothing is left out.
    shared: tuple[Dot, ...] | None = None
    ttls_ms: Ttls = ()

    @property
    def dots(self) -> set[Dot]:
        """The dots of the replica's items."""
        return {*(item.dot for item in self.items), *(self.shared or ())}


class QuorumRefusal(Struct, array_like=True, frozen=True, gc=False, tag=7):
    """The sender does not hold that shard, or knows a later epoch than the request's."""

    request_ids: tuple[Count, ...]
    epoch: Count


class Observe(Struct, array_like=True, frozen=True, gc=False, tag=8):
    """Asks a replica to exchange changes of a shard with the sender."""

    shard: ShardNumber
    # The sender has not written yet, and would take over a free replica id (see ``ReplicaIdTransfer``).
    is_new: bool


class Unobserve(Struct, array_like=True, frozen=True, gc=False, tag=9):
    """Ends ``Observe``, from either side. A node also sends this if it is asked about a shard that it lacks."""

    shard: ShardNumber


class ReplicaIdTransfer(Struct, array_like=True, frozen=True, gc=False, tag=10):
    """Transfers the right to write under a replica id whose last write in this shard is ``last``.

    The sender gives it up.

    A client has no file, so its replica id would end with it, and contexts would grow with every program that ever ran.
    Instead the client leaves its id to a replica, and the next new client there (``Observe.is_new``) continues under
    that id: contexts, clocks and counters have one entry for both.
    """

    shard: ShardNumber
    last: Dot


class KeepCopy(Struct, array_like=True, frozen=True, gc=False, tag=11):
    """Asks the receiver to keep a copy of a shard until the replicas that it knows of have all its writes."""

    shard: ShardNumber


class ObserveSome(Observe, frozen=True, tag=12):
    """Like ``Observe``, but asks only for the changes that meet these interests."""

    # Each interest is the hash of a key, or of one element or field of a key, that the observer needs.
    interests: Annotated[tuple[Hash, ...], Meta(max_length=256)]


class PatchedPush(Push, frozen=True, tag=13):
    """A ``Push`` in which versioned values may be edits of the values that they replace."""


class ResendRequest(Struct, array_like=True, frozen=True, gc=False, tag=14):
    """Asks for changes of a ``PatchedPush`` in full, because the sender lacks the values that the edits apply to."""

    shard: ShardNumber
    # Each pair has a key, and the dots in its change.
    keys: tuple[tuple[Key, tuple[Dot, ...]], ...]
    request_ids: tuple[Count, ...]


class ReadBatch(Struct, array_like=True, frozen=True, gc=False, tag=15):
    """Several reads. Those whose ``known`` dots are exactly the replica's items share one ``Unchanged`` answer."""

    reads: tuple[ReadRequest, ...]


class Unchanged(Struct, array_like=True, frozen=True, gc=False, tag=16):
    """For each of these reads, the sender's disk has the items that were listed as ``known``, and no others."""

    request_ids: tuple[Count, ...]
    epoch: Count


ItemMessage = Push | ShardPage | ReadAnswer
Message = (
    Digest
    | PageRequest
    | ShardPage
    | Push
    | Ack
    | ReadRequest
    | ReadAnswer
    | QuorumRefusal
    | Observe
    | Unobserve
    | ReplicaIdTransfer
    | KeepCopy
    | ObserveSome
    | PatchedPush
    | ResendRequest
    | ReadBatch
    | Unchanged
)
