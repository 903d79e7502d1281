"""Applies the mesh's policy to the weak store's local calls and replication messages.

The policy grants rights per key, but nodes replicate whole shards, which have many keys. So only nodes that may read
and write every key serve as replicas, and may forward the writes of others. Any other node is *restricted*. A
restricted node gets copies of shards if it may read or write at least one key. Only its own writes are accepted from
it, and only to keys that it may write.

A copy's *context* is the set of all writes (dots) that the copy has seen. A write that is in the context, but has no
item, counts as removed. That has two consequences.

First, the contexts that a restricted node sends are reduced to its own writes. Otherwise the node could remove values
that it may not touch, by claiming to have seen them.

Second, a refused write looks like a removed one, so anti-entropy would delete it from its writer's copy. A node that
loses the right to write a key therefore leaves its writes to that key out of the contexts that it sends. These
*unwritable* writes wait on its disk for a policy that allows them again.

To compare their copies, nodes exchange a ``Digest``, which has only contexts, and then fetch the missing items as
``ShardPage`` messages. For a short time after a policy change, the *hand-over*, the messages of former replicas are
still accepted unfiltered, so that their data reaches the new replicas.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from math import inf
from typing import Final

from msgspec.structs import replace

from zmesh.base.model import RESERVED_KEYS
from zmesh.security.policy.enforcer import AccessControl, machine_of
from zmesh.security.policy.rules import ANYTHING, Act
from zmesh.state.protocol.anti_entropy.copies import ShardCopy
from zmesh.state.protocol.anti_entropy_messages import (
    Digest,
    KeyListing,
    Message,
    Observe,
    PageRequest,
    Push,
    ReadAnswer,
    ReplicaIdTransfer,
    ShardPage,
    Unobserve,
)
from zmesh.state.protocol.causal_context import CausalContext, Dot
from zmesh.state.protocol.crdt import CrdtItem, Delta, KeyDelta

# After a policy change, the previous replicas have this long to hand their copies over to the new replicas.
HAND_OVER_S: Final = 30.0
LATE_S: Final = 10.0  # A policy may take effect this much later here than on another node.


class WeakAccessCheck:
    """Applies the mesh's policy to the weak store. Used on the event loop's thread.

    Local calls are checked by key. Messages carry many keys, so they are filtered: ``admit`` reduces an incoming
    message to what its sender may write, and ``may_receive`` and ``hide_unwritable_dots`` apply to outgoing ones.
    """

    def __init__(
        self, access: AccessControl, clock: Callable[[], float], dots_of: Callable[[int, str], Iterable[Dot]]
    ) -> None:
        """``dots_of(shard, key)`` returns the dots of this node's items for a key."""
        self._access = access
        self._clock = clock
        self._dots_of = dots_of
        # Each replica from before a policy change maps to the deadline for its hand-over.
        self._hand_over_deadlines: dict[str, float] = {}
        # Maps each shard to this machine's writes to keys that it may no longer write.
        self._unwritable: dict[int, list[Dot]] = {}

    @property
    def allows_everything(self) -> bool:
        """Whether every node may do everything: there is no policy, or it is only observed."""
        return self._access.enforced is None

    def begin_hand_over(self, replicas: Iterable[str]) -> None:
        """Let the nodes that held copies until now hand them over for ``HAND_OVER_S``."""
        now = self._clock()
        self._hand_over_deadlines = {node: until for node, until in self._hand_over_deadlines.items() if now < until}
        self._hand_over_deadlines |= dict.fromkeys(replicas, now + HAND_OVER_S)

    # -- local calls ---------------------------------------------------------------------------------------------------

    def may_write(self, key: str) -> bool:
        """Whether this node may write a key."""
        return self._access.allows(Act.WRITE, key)

    def check(self, act: Act, key: str) -> None:
        """Raise ``Refused`` unless this node may read or write (``act``) the key."""
        self._access.check(act, key)

    def check_prefix(self, prefix: str) -> None:
        """Raise ``Refused`` if there is no key with this prefix that this node may read."""
        self._access.check_below(Act.READ, prefix)

    def check_sealed(self, key: str, value: bytes | None) -> None:
        """Raise ``Refused`` if the policy requires this key's value to be sealed, and it is not."""
        self._access.check_sealed(key, value)

    def may_read(self, key: str) -> bool:
        """Whether this node may read a key."""
        return self._access.allows(Act.READ, key)

    def explain_unreadable(self, node_id: str, key: str) -> str:
        """Why a node may not read a key."""
        return self._access.explain(node_id, Act.READ, key)

    def shows(self, key: str) -> bool:
        """Whether listings and watches on this node may show a key. They never show zmesh's own keys."""
        return not key.startswith(RESERVED_KEYS) and self._access.may_show_key(key)

    @property
    def has_unreadable_keys(self) -> bool:
        """Whether there are keys that this node may not read."""
        return not self._access.allows(Act.READ, ANYTHING)

    # -- the rights of other nodes -------------------------------------------------------------------------------------

    def may_replicate(self, node_id: str) -> bool:
        """Whether a node may hold shards."""
        return self._access.may_replicate_state(node_id)

    def may_have_copies(self, node_id: str) -> bool:
        """Whether a node may have copies of shards at all."""
        return self._access.may_on_some_target(node_id, Act.READ) or self._access.may_on_some_target(node_id, Act.WRITE)

    # -- outgoing messages ---------------------------------------------------------------------------------------------

    def may_receive(self, node_id: str, message: Message) -> bool:
        """Whether a node may get a message. Messages without data are always allowed, so that hand-overs work."""
        return self.may_have_copies(node_id) or isinstance(message, Digest | PageRequest | Unobserve)

    def update_unwritable_dots(self, machine: str, copies: Mapping[int, ShardCopy]) -> None:
        """Find this machine's writes that other nodes would refuse now."""
        self._unwritable = {}
        self.add_unwritable_dots(machine, copies)

    def add_unwritable_dots(self, machine: str, copies: Mapping[int, ShardCopy]) -> None:
        """Like ``update_unwritable_dots``, but keep what is known about the other shards."""
        if self.may_write(ANYTHING):
            return
        for number, copy in copies.items():
            keys = (key for key in copy.shard.all_keys() if not self.may_write(key))
            if dots := [dot for key in keys for dot in copy.shard.items(key) if _is_of(machine, dot.replica_id)]:
                self._unwritable[number] = dots

    def has_all_it_accepts(self, copy: ShardCopy, node_id: str) -> bool:
        """Whether a node has reported having all data of a copy, apart from the writes that it would refuse."""
        peer = copy.peers.get(node_id)
        if peer is None or copy.number not in self._unwritable:
            return copy.is_known_by(node_id)
        return peer.context.includes(copy.shard.committed_context.without(self._unwritable[copy.number]))

    def hide_unwritable_dots(self, node_id: str, message: Message) -> Message:
        """Remove the unwritable dots from an outgoing message's context. Digests keep them during a hand-over."""
        if not self._unwritable:
            return message
        if isinstance(message, ShardPage):
            return replace(message, context=message.context.without(self._unwritable.get(message.shard, ())))
        # During a hand-over, the receiver may still accept these writes, so a digest lists them. Stop ``LATE_S`` before
        # the deadline, because the receiver may have got the policy earlier, and then stops accepting them earlier.
        if isinstance(message, Digest) and self._clock() >= self._hand_over_deadlines.get(node_id, -inf) - LATE_S:
            unwritable_in = self._unwritable.get
            shards = (
                replace(reported, context=reported.context.without(unwritable_in(reported.shard, ())))
                for reported in message.shards
            )
            return replace(message, shards=tuple(shards))
        return message

    # -- incoming messages ---------------------------------------------------------------------------------------------

    def admit(self, node_id: str, message: Message) -> Message | None:
        """The part of a message that the policy allows, or None if it allows nothing."""
        if self._access.must_wait(node_id):
            return None
        if self.allows_everything or self.may_replicate(node_id):
            return message
        if self._clock() < self._hand_over_deadlines.get(node_id, 0.0):
            return message
        # This node is *suspended*, and refuses every write, while it cannot write a required audit log. Drop the whole
        # message then. If it were filtered, valid writes would count as seen and removed, and their writer would delete
        # them too.
        if not self.may_have_copies(node_id) or isinstance(message, ReplicaIdTransfer) or self._access.is_suspended:
            return None
        return self._own_part(node_id, message)

    def _own_part(self, node_id: str, message: Message) -> Message:
        """Reduce a restricted node's message to the writes of its own machine, to keys that it may write."""
        machine = machine_of(node_id)
        if isinstance(message, Push):
            delta = self._admit_delta(node_id, message.shard, message.delta)
            # A push that was accepted only in part must not be acknowledged.
            request_ids = message.request_ids if delta == message.delta else ()
            return replace(message, delta=delta, request_ids=request_ids)
        if isinstance(message, Digest):
            shards = (replace(reported, context=_own_context(machine, reported.context)) for reported in message.shards)
            return replace(message, shards=tuple(shards))
        if isinstance(message, ShardPage):
            keys = tuple(self._admit_listing(node_id, listed) for listed in message.keys)
            return replace(message, keys=keys, context=_own_context(machine, message.context))
        if isinstance(message, ReadAnswer):
            items = message.items if self._sender_may_write(node_id, message.key) else ()
            context = _own_context(machine, message.context) if items else CausalContext()
            return replace(message, items=_own_items(machine, items), context=context)
        if isinstance(message, Observe):
            # ``is_new`` asks for the replica id of a departed client. A restricted node may write only under its own.
            return replace(message, is_new=False)
        return message

    def _sender_may_write(self, node_id: str, key: str) -> bool:
        return self._access.may(node_id, Act.WRITE, key) is True

    def _admit_delta(self, node_id: str, shard: int, delta: Delta) -> Delta:
        """Keep the changes to keys that the node may write.

        The node may add only its own machine's items. It may remove those, and items that the key has here.
        """
        machine = machine_of(node_id)
        admitted = []
        for change in delta:
            if self._sender_may_write(node_id, change.key):
                present = set(self._dots_of(shard, change.key))
                removed = tuple(dot for dot in change.removed if dot in present or _is_of(machine, dot.replica_id))
                admitted.append(KeyDelta(change.key, _own_items(machine, change.added), removed))
        return tuple(admitted)

    def _admit_listing(self, node_id: str, listed: KeyListing) -> KeyListing:
        """Remove items that are not allowed, but list their dots: an item that is not listed would be removed here."""
        items = _own_items(machine_of(node_id), listed.items) if self._sender_may_write(node_id, listed.key) else ()
        others = (item.dot for item in listed.items if item not in items)
        return KeyListing(listed.key, items, (*listed.seen, *others))


def admit_stored(
    node_id: str, may_write: Callable[[str], bool], delta: Delta, context: CausalContext
) -> tuple[Delta, CausalContext]:
    """Reduce the changes and the context in a restricted node's file to what the replicas would accept from it."""
    machine = machine_of(node_id)
    admitted = []
    unwritable: list[Dot] = []
    for change in delta:
        if may_write(change.key):
            admitted.append(KeyDelta(change.key, _own_items(machine, change.added), change.removed))
        else:
            unwritable += (item.dot for item in change.added)
    return tuple(admitted), _own_context(machine, context).without(unwritable)


def _is_of(machine: str, replica_id: str) -> bool:
    """Whether a replica id belongs to a node of this machine, as "desk~1a2b" and "desk/cli-3~1a2b" belong to "desk"."""
    node_id, _, _ = replica_id.partition("~")
    return machine_of(node_id) == machine


def _own_items(machine: str, items: tuple[CrdtItem, ...]) -> tuple[CrdtItem, ...]:
    return tuple(item for item in items if _is_of(machine, item.dot.replica_id))


def _own_context(machine: str, context: CausalContext) -> CausalContext:
    """Keep only a machine's writes. ``vector`` has each replica's consecutive writes, ``cloud`` those after a gap."""
    own = CausalContext(
        {replica_id: last for replica_id, last in context.vector.items() if _is_of(machine, replica_id)}
    )
    own.cloud = {replica_id: list(spans) for replica_id, spans in context.cloud.items() if _is_of(machine, replica_id)}
    return own
