"""Fetches the data that a copy of a shard lacks, one page at a time.

A shard's keys are divided into *buckets*. A download of two pages goes like this:

1. This node sends the hash of each bucket, and its *context*: the set of writes that it has seen.
2. The other node lists the items of the buckets that differ (``pages.py``). The page is full at the position ``until``.
3. This node merges and commits the items, and asks for those ``after`` that position.
4. The last page has no ``until``. This node merges its items, and only then the context that came with the first page.

``copy.peers`` has what each node has last reported about its copy, in a *digest*.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from zmesh.state.protocol.anti_entropy.copies import (
    LOST_AFTER_S,
    PAGE_TIMEOUT_S,
    AntiEntropySettings,
    Download,
    ShardCopy,
)
from zmesh.state.protocol.anti_entropy.effects import (
    EffectQueue,
)
from zmesh.state.protocol.anti_entropy.pages import (
    MAX_SPANS,
    join_page,
    list_page,
    removals_missed_by_sender,
)
from zmesh.state.protocol.anti_entropy_messages import (
    PageRequest,
    ShardPage,
    Unobserve,
)
from zmesh.state.protocol.crdt import (
    root_hash_of,
)

# A download is delayed by this much, because data that a digest shows to be missing is probably on its way.
LAG_S: Final = 0.1

# This many downloads may run at once, which puts at most 2 MiB in transit to this node.
MAX_DOWNLOADS: Final = 8


class NextPage(NamedTuple):
    """A follow-up for ``Shard.after_commit``: request the next page of a download."""

    download: Download


class ShardDownloads:
    """Runs the downloads of this node's copies, and serves the page requests of other nodes.

    A comparison that finds missing data sets ``ShardCopy.download_at``. At that time, ``advance`` chooses a node that
    has the data, and requests the first page. Each further page is requested once the previous one is committed, so
    the disk sets the pace. A download that stalls moves to another node.
    """

    def __init__(self, copies: Mapping[int, ShardCopy], effects: EffectQueue, settings: AntiEntropySettings) -> None:
        self._copies = copies
        self._effects = effects
        self._settings = settings

    def advance(self, now: float) -> None:
        """Begin downloads that are due, and move those without progress to other nodes."""
        for copy in self._copies.values():
            download = copy.download
            if download is not None and download.deadline is not None and download.deadline <= now:
                self._handle_overdue_page(now, copy, download)

            is_due = copy.download_at is not None and copy.download_at <= now
            if is_due and self.may_start():
                copy.download_at = None
                node = copy.find_source()
                if node is not None and copy.download is None:
                    self._start(now, copy, node)

    def _start(self, now: float, copy: ShardCopy, node: str) -> None:
        # A copy with a ``home_filter`` needs only a part of the shard, its *scope*. If the node's digest was limited to
        # that part (*projected*), so is the download.
        peer = copy.peers[node]
        scope = None
        if peer.is_projected and copy.home_filter is not None:
            scope = copy.scope(*peer.context.replica_ids)
        copy.download = Download(node, deadline=None, filter_at_start=copy.home_filter, scope=scope)
        self.request_page(now, copy, copy.download)

    def _handle_overdue_page(self, now: float, copy: ShardCopy, download: Download) -> None:
        """Keep waiting, or restart the download if another node has the data or the request was probably lost."""
        download.is_late = True
        download.deadline = now + PAGE_TIMEOUT_S
        if copy.find_source(except_for=download.node) or now >= download.requested_at + LOST_AFTER_S:
            # Without its digest, the slow node is not chosen again.
            copy.forget_digest(download.node)
            copy.page_timeout_s = min(2 * copy.page_timeout_s, LOST_AFTER_S)
            copy.download = None
            copy.download_at = now

    def may_start(self) -> bool:
        """Whether another download may begin. Those with an overdue page do not count towards the limit."""
        downloads = [copy for copy in self._copies.values() if copy.download is not None and not copy.download.is_late]
        return len(downloads) < MAX_DOWNLOADS

    def request_page(self, now: float, copy: ShardCopy, download: Download) -> None:
        """Request the next page, unless the download has ended."""
        if copy.download is not download:
            return
        download.requested_at = now
        download.deadline = now + copy.page_timeout_s
        buckets = copy.shard.hashes.buckets()
        # The page will repeat this hash of all buckets as its ``total``, which matches it to this request.
        download.root_hash = root_hash_of(buckets)
        download.hashed_context = copy.shard.committed_context
        download.changed_keys = dict.fromkeys(copy.shard.uncommitted_keys())

        # If the other node keeps only a part of the shard, it needs only that part of the context.
        context = copy.shard.committed_context
        peer = copy.peers.get(download.node)
        if peer is not None and peer.scope is not None:
            context = context.of_writers(peer.scope.replica_ids)

        # If this node keeps only a part, it names the writers of that part.
        scope = download.scope
        if scope is not None:
            # The page must cover each writer that has an item here, or that an earlier page has covered.
            earlier_context = download.context or context
            writers = (*scope.replica_ids, *context.replica_ids, *earlier_context.replica_ids)
            scope = replace(scope, replica_ids=tuple(dict.fromkeys(writers)))

        request = PageRequest(copy.number, context.shortened(MAX_SPANS), buckets, download.after, scope)
        self._effects.send(download.node, request)

    def receive_page_request(self, _now: float, sender: str, request: PageRequest) -> None:
        copy = self._copies.get(request.shard)
        if copy is None:
            # Tell the sender that this node has no copy of the shard.
            self._effects.reply(sender, Unobserve(request.shard))
        else:
            self._effects.reply(sender, list_page(copy.shard, request, self._settings.piece_bytes))

    def receive_page(self, now: float, sender: str, page: ShardPage) -> None:
        """Merge a page into the local copy, and then request the next page or finish the download."""
        copy = self._copies.get(page.shard)
        if copy is None or copy.download is None:
            return
        download = copy.download
        answers_last_request = (
            sender == download.node and page.total == download.root_hash and page.after == download.after
        )
        requested_tag = download.scope.tag if download.scope is not None else None
        is_for_other_scope = page.projected_for is not None and page.projected_for != requested_tag
        if not answers_last_request or is_for_other_scope:
            return

        copy.page_timeout_s = PAGE_TIMEOUT_S
        if download.context is not None and not page.context.includes(download.context):
            # The other copy has lost data that it had listed, so the download restarts.
            copy.download = None
            copy.download_at = now
            return

        changes = join_page(copy.shard, page, download.unhashed_items(copy.shard))
        # Show the merged ("joined") changes to local users now, and forward them to other nodes after the commit.
        self._effects.report_joined(copy, sender, changes)
        missed_removals = removals_missed_by_sender(copy.shard, page)
        if missed_removals:
            self._effects.send_delta(copy, missed_removals, [sender])
            download.has_sent_removals = True

        # Keep the first page's context. A later one may have new writes to buckets that were already listed.
        download.context = download.context or page.context
        download.after = page.until
        download.deadline = None
        if page.until is None:
            self._finish_download(now, copy, download)
            return
        # If the page has yet to be committed, ``AntiEntropy.committed`` requests the next one.
        is_committed = copy.shard.after_commit(NextPage(download))
        if is_committed:
            self.request_page(now, copy, download)

    def _finish_download(self, now: float, copy: ShardCopy, download: Download) -> None:
        """End a download: all buckets have been compared.

        The other copy's context can be merged only now. A write that is in the context but has no item counts as
        removed, so merging the context earlier would lose the items on later pages.
        """
        if download.context is not None:
            copy.shard.join_context(download.context)
        if download.node in copy.peers and not download.has_sent_removals:
            copy.peers[download.node].may_differ = False
        # A copy is *behind* after it has asked for more kinds of changes, because it lacks the earlier ones. This
        # download has brought them, unless the copy's interests have changed again meanwhile.
        if copy.catches_up_with(download.node) and download.filter_at_start == copy.home_filter:
            copy.is_behind = False
        copy.download = None
        self._effects.report_synchronised(copy)
        if copy.find_source() is not None:
            # If the other copy was sent removals, it needs time to commit them.
            copy.download_at = now + LAG_S if download.has_sent_removals else now
