"""The effects that anti-entropy returns to its driver, and the queue that collects them.

*Anti-entropy* keeps the nodes' copies of each *shard* (a part of the weak store's keys) equal. A node pushes its
changes as a *delta*, which the receiver *joins* (merges) into its copy. To find what was lost, nodes exchange
*digests*. A digest has a copy's hash and its *context*: the ids (dots) of all writes that the copy has seen.

The state machine does no I/O. It returns *effects*, such as "send this message", which its caller, the *driver*,
carries out. An *epoch* numbers the placement of
shards on nodes. A *patch* sends a value as edits of an earlier value (``deltas.py``).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from zmesh.state.protocol.anti_entropy.copies import (
    AntiEntropySettings,
    KnownPlacement,
    ShardCopy,
)
from zmesh.state.protocol.anti_entropy.deltas import DigestHistory, with_patches
from zmesh.state.protocol.anti_entropy.pages import (
    MAX_SPANS,
    cut,
    pack,
)
from zmesh.state.protocol.anti_entropy_messages import (
    Digest,
    Message,
    PatchedPush,
    Push,
    ReadAnswer,
    ShardDigest,
)
from zmesh.state.protocol.crdt import (
    Delta,
    ItemKind,
)


class SendShardMessage(NamedTuple):
    """Send a message, over a new connection if there is none. It may be lost. A user is waiting for an urgent one."""

    node: str
    message: Message
    is_urgent: bool = False


class KeysChanged(NamedTuple):
    """Writes of other nodes to these keys have arrived: notify the watchers, and commit soon."""

    shard: int
    keys: tuple[str, ...]
    # The time of the latest of these writes, by the hybrid logical clock. The local clock must advance past it.
    stamp: int


class Synchronised(NamedTuple):
    """All data of another node's copy is committed here. ``epoch`` is the epoch of that node's digest."""

    shard: int
    node: str
    epoch: int
    is_projected: bool = False  # The digest described only the part of the shard that this node needs.


class Dropped(NamedTuple):
    """This node no longer needs its copy. Delete its rows, but keep ``last_counter``, or dots will be used twice."""

    shard: int
    last_counter: int


class Acked(NamedTuple):
    """A replica has stored the write of this request on its disk, or has just the items that a read knows."""

    request_id: int
    node: str
    epoch: int


class ReadAnswered(NamedTuple):
    """A node has answered a read; its items have been joined with the local ones."""

    request_id: int
    node: str
    answer: ReadAnswer


class QuorumRefused(NamedTuple):
    """The node's answer does not count for this request."""

    request_id: int
    node: str
    epoch: int


Effect = SendShardMessage | KeysChanged | Synchronised | Dropped | Acked | ReadAnswered | QuorumRefused


class Forward(NamedTuple):
    """A follow-up for ``Shard.after_commit``: forward the changes that came from ``source``."""

    source: str
    delta: Delta


class EffectQueue:
    """Collects the effects of one input in order, until ``take`` hands them to the driver.

    All parts of the state machine write to the same queue. It knows the connections, so it also decides the form of
    each message: it splits large ones, and uses patches for the nodes that understand them.
    """

    def __init__(self, placement: KnownPlacement, settings: AntiEntropySettings) -> None:
        self._placement = placement
        self._settings = settings
        self.pending: list[Effect] = []
        # The dictionary serves as an ordered set of the connected nodes.
        self.connected: dict[str, None] = {}
        # For each node, this holds the contexts that were exchanged over the current connection.
        self.histories: defaultdict[str, DigestHistory] = defaultdict(DigestHistory)

    def take(self) -> list[Effect]:
        effects = self.pending
        self.pending = []
        return effects

    def send(self, node: str, message: Message, *, is_urgent: bool = False) -> None:
        """Send a message, or drop it if the node is not connected. The next connection's digests repair the loss."""
        if node in self.connected:
            self.pending.append(SendShardMessage(node, message, is_urgent))

    def reply(self, node: str, message: Message, *, is_urgent: bool = False) -> None:
        """Send a message even if the node is not in ``connected``, because any node may have sent a request."""
        self.pending.append(SendShardMessage(node, message, is_urgent))

    def send_digests(self, node: str, digests: Iterable[ShardDigest], *, is_answer: bool) -> None:
        # Limit the size of each context, and ``pack`` the digests into messages. ``reply`` also reaches a node that is
        # not connected yet.
        shortened = (replace(digest, context=digest.context.shortened(MAX_SPANS)) for digest in digests)
        for piece in pack(shortened, self._settings.piece_bytes):
            self.reply(node, Digest(self._placement.epoch, piece, is_answer))

    def send_delta(
        self,
        copy: ShardCopy,
        delta: Delta,
        nodes: Iterable[str],
        request_ids: Sequence[int] = (),
        *,
        may_patch: bool = True,
    ) -> None:
        """Send changes to these nodes, split into pieces that each fit into a message.

        The request ids go with the last piece, so that an acknowledgement covers all pieces. That requires the earlier
        pieces to have been applied first. So if there are several pieces, none is urgent, because a small last piece
        could overtake the others.
        """
        remaining = list(nodes)
        if may_patch and copy.shard.patch_bases:
            patched_nodes = self._send_patches(copy, delta, remaining, request_ids)
            remaining = [node for node in remaining if node not in patched_nodes]
        if remaining:
            # An empty delta still needs one message, to carry the request ids.
            pieces = list(cut(delta, self._settings.piece_bytes)) or [()]
            self._send_pieces(Push, copy, pieces, remaining, request_ids)

    def _send_patches(self, copy: ShardCopy, delta: Delta, nodes: list[str], request_ids: Sequence[int]) -> list[str]:
        """Send the changes as patches where that is possible. Returns the nodes that were sent them."""
        recipients = [node for node in nodes if node in self.histories and self.histories[node].has_received_digest]
        if not recipients:
            return []
        patched = tuple([with_patches(copy.shard, change) for change in delta])
        if patched == delta:
            return []
        pieces = list(cut(patched, self._settings.piece_bytes))
        if request_ids and len(pieces) > 1:
            # The receiver might reject the patches of an earlier piece, and still acknowledge the last piece.
            return []
        self._send_pieces(PatchedPush, copy, pieces, recipients, request_ids)
        return recipients

    def _send_pieces(
        self,
        kind: type[Push],
        copy: ShardCopy,
        pieces: Sequence[Delta],
        nodes: Iterable[str],
        request_ids: Sequence[int],
    ) -> None:
        *earlier_pieces, last_piece = pieces
        is_urgent = bool(request_ids) and not earlier_pieces
        epoch = self._placement.epoch
        for node in nodes:
            for piece in earlier_pieces:
                self.send(node, kind(copy.number, piece, epoch, ()))
            self.send(node, kind(copy.number, last_piece, epoch, tuple(request_ids)), is_urgent=is_urgent)

    def report_joined(self, copy: ShardCopy, source: str, changes: Delta) -> None:
        """Process newly joined changes: users see them at once, other nodes after the commit."""
        if changes:
            stamps = [item.stamp for change in changes for item in change.added if item.kind != ItemKind.COUNTER]
            keys = dict.fromkeys(change.key for change in changes)
            if copy.download is not None:
                copy.download.changed_keys |= keys
            self.pending.append(KeysChanged(copy.number, tuple(keys), max(stamps, default=0)))
            copy.shard.after_commit(Forward(source, changes))

    def report_synchronised(self, copy: ShardCopy) -> None:
        """Report each node whose writes are now all committed here."""
        # ``unmerged`` has the nodes that may have data that is not committed here.
        for node in list(copy.unmerged):
            # ``peer`` describes that node's copy, as of its last digest.
            peer = copy.peers[node]
            # A digest of only the needed part proves nothing if this node has come to need more, and is catching up.
            is_outdated = peer.is_projected and copy.catches_up_with(node)
            # ``may_differ`` means that one copy may have missed a removal, which the contexts would not show.
            if peer.may_differ or is_outdated or not copy.shard.committed_context.includes(peer.context):
                continue
            del copy.unmerged[node]
            if copy.synchronised.get(node) != peer.epoch:
                copy.synchronised[node] = peer.epoch
                # A copy that is not stored on disk can now take over a writer's id that an earlier copy has left.
                copy.adopt_replica_id()
                self.pending.append(Synchronised(copy.number, node, peer.epoch, peer.is_projected))
