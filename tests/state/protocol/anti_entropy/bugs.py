"""Mistakes that an implementation might make, one for each rule, to be planted into the real one."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from tests.subjects.replication import StoreProcess
from zmesh.state.protocol import crdt
from zmesh.state.protocol.anti_entropy import downloads
from zmesh.state.protocol.anti_entropy import effects as effects_module
from zmesh.state.protocol.anti_entropy import machine as machine_module
from zmesh.state.protocol.anti_entropy.copies import Download, PeerCopy, ShardCopy
from zmesh.state.protocol.anti_entropy.effects import Effect, SendShardMessage
from zmesh.state.protocol.anti_entropy.machine import AntiEntropy
from zmesh.state.protocol.anti_entropy_messages import Ack, Message, Push, ShardDigest, ShardPage
from zmesh.state.protocol.causal_context import CausalContext, Dot
from zmesh.state.protocol.crdt import Delta, Shard

Patch = pytest.MonkeyPatch


def sends_before_the_commit(patch: Patch) -> None:
    patch.setattr(StoreProcess, "waits_for_commit", False)


def answers_with_what_is_not_committed(patch: Patch) -> None:
    patch.setattr(Shard, "committed_items", Shard.items)
    committed = property(lambda shard: shard.context.copy(), lambda shard, _: None)
    patch.setattr(Shard, "committed_context", committed, raising=False)


def amends_what_is_being_committed(patch: Patch) -> None:
    patch.setattr(Shard, "may_amend", lambda shard, dot: dot.replica_id == shard.replica_id)


def forgets_a_failed_commit(patch: Patch) -> None:
    patch.setattr(Shard, "failed", Shard.committed)


def restarts_its_counter_where_it_had_a_copy(patch: Patch) -> None:
    patch.setattr(machine_module, "Shard", lambda replica, last_counter=0: Shard(replica))


def drops_a_copy_at_once(patch: Patch) -> None:
    patch.setattr(ShardCopy, "is_safe_with", lambda copy, node, epoch: True)


def believes_a_node_that_was_no_replica_then(patch: Patch) -> None:
    original = ShardCopy.is_safe_with

    def is_safe_with(copy: ShardCopy, node: str, epoch: int) -> bool:
        return node in copy.peers and original(copy, node, copy.peers[node].epoch)

    patch.setattr(ShardCopy, "is_safe_with", is_safe_with)


def on_each_page(patch: Patch, mistake: Callable[[ShardCopy, Download, ShardPage], None]) -> None:
    """Have the mistake made before a page of a download is read."""
    original = AntiEntropy.receive

    def receive(machine: AntiEntropy, now: float, sender: str, message: Message) -> list[Effect]:
        copy = machine.copies.get(message.shard) if isinstance(message, ShardPage) else None
        if copy is not None and copy.download is not None:
            mistake(copy, copy.download, message)
        return original(machine, now, sender, message)

    patch.setattr(AntiEntropy, "receive", receive)


def joins_the_context_with_the_first_page(patch: Patch) -> None:
    on_each_page(patch, lambda copy, _, page: copy.shard.join_context(page.context))


def joins_the_context_of_the_last_page(patch: Patch) -> None:
    """What was written to a bucket that had been listed already is taken for removed."""

    def take_the_later(_: ShardCopy, download: Download, page: ShardPage) -> None:
        if download.context is not None:
            download.context = page.context

    on_each_page(patch, take_the_later)


def takes_a_page_for_the_whole(patch: Patch) -> None:
    original = downloads.join_page
    patch.setattr(downloads, "join_page", lambda shard, page, more: original(shard, replace(page, until=None), more))


def removes_what_the_other_has_never_seen(patch: Patch) -> None:
    original = downloads.join_page
    everything = CausalContext({f"n{number}~1": 1 << 40 for number in range(9)})
    patch.setattr(
        downloads, "join_page", lambda shard, page, more: original(shard, replace(page, context=everything), more)
    )


def takes_in_what_it_has_removed(patch: Patch) -> None:
    original = Shard.join

    def join(shard: Shard, delta: Delta) -> Delta:
        there = {dot for change in delta for dot in shard.items(change.key)}
        known = shard.context
        shard.context = CausalContext()
        news = original(shard, tuple(replace(c, added=tuple(a for a in c.added if a.dot not in there)) for c in delta))
        known.join(shard.context)
        shard.context = known
        return news

    patch.setattr(Shard, "join", join)


def says_that_it_has_what_it_has_not_committed(patch: Patch) -> None:
    original = AntiEntropy.receive

    def receive(machine: AntiEntropy, now: float, sender: str, message: Message) -> list[Effect]:
        if not isinstance(message, Push) or not message.request_ids:
            return original(machine, now, sender, message)
        effects = original(machine, now, sender, replace(message, request_ids=()))
        return [*effects, SendShardMessage(sender, Ack(message.request_ids, message.epoch))]

    patch.setattr(AntiEntropy, "receive", receive)


def has_no_cloud(patch: Patch) -> None:
    """A copy that has seen a write counts as having seen all before it."""

    def add(context: CausalContext, dot: Dot) -> None:
        context.vector[dot.replica_id] = max(dot.counter, context.vector.get(dot.replica_id, 0))

    patch.setattr(CausalContext, "add", add)


def closes_holes_in_the_cloud(patch: Patch) -> None:
    original = CausalContext.add

    def add(context: CausalContext, dot: Dot) -> None:
        original(context, dot)
        spans = context.cloud.get(dot.replica_id, [])
        spans[:] = [(spans[0][0], spans[-1][1])] if spans else []

    patch.setattr(CausalContext, "add", add)


def leaves_earlier_sums(patch: Patch) -> None:
    patch.setattr(crdt.KeyItems, "sums_of", lambda key_items, replica_id: {})
    patch.setattr(crdt, "contains_sum", lambda later, dot: later.dot.replica_id == dot.replica_id and dot < later.dot)


def never_compares(patch: Patch) -> None:
    patch.setattr(effects_module, "pack", lambda digests, piece_bytes: ())


def gives_a_replica_away_and_keeps_it(patch: Patch) -> None:
    def take(copy: ShardCopy) -> Dot | None:
        return next(filter(copy.shard.committed_context.ends_with, copy.free_replica_ids), None)

    patch.setattr(ShardCopy, "take_free_replica_id", take)
    patch.setattr(Shard, "_skip_dots_if_rolled_back", lambda *_: None)  # else one of the two notices


def asks_for_nothing_that_was_covered_since(patch: Patch) -> None:
    """A write that follows a break names the dot of one that was lost with it, but not what that had replaced."""

    def may_differ(own: ShardDigest, _: PeerCopy | None, told: ShardDigest) -> bool:
        return told.context == own.context and told.total != own.total

    patch.setattr(machine_module, "needs_listing", may_differ)


def keeps_to_itself_what_is_gone(patch: Patch) -> None:
    patch.setattr(downloads, "removals_missed_by_sender", lambda shard, page: ())
