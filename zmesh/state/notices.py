"""``Notices``: tells the receiver of a message which writes have preceded it (docs/design/10-shared-state.md).

``protocol/notice_table.py`` keeps the notices, and ``weak/noticed_writes.py`` waits for their writes. A node passes
notices on even if it never uses shared state, so this module must not import the stores.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final
from weakref import WeakKeyDictionary, WeakValueDictionary

from zmesh.base.model import MessagePriority
from zmesh.errors import ProtocolViolation
from zmesh.messaging.links.link import Link
from zmesh.messaging.links.link_table import LinkTable
from zmesh.security.policy.rules import Act
from zmesh.state.channel import Service, state_route
from zmesh.state.protocol.causal_context import CausalContext, Dot
from zmesh.state.protocol.notice_codec import (
    AnnounceWrites,
    FollowReferral,
    NoticeMessage,
    ReferralAnswered,
    StoredNotices,
    WriterNotices,
    decode_notice_message,
    decode_stored_notices,
    encode_notices,
)
from zmesh.state.protocol.notice_table import MAX_PASSED_KEYS, KnownNotice, NoticeTable, OwnWrite, without_keys

# The answer to a referral has this many writers in each record, so that a record stays small in a mesh of any size.
ANSWER_WRITERS: Final = 64
# The notices in the record of a lock or a job have at most this size, because the Raft store keeps them in memory.
STORED_BYTES: Final = 4096
# Of those bytes, the time and the array headers of ``StoredNotices`` take at most this many.
STORED_HEAD_BYTES: Final = 16
# A read waits this long for the answer to a referral. The node that has sent it may have stopped since.
REFERRAL_WAIT_S: Final = 1.0

_SERVICE: Final = bytes((Service.NOTICES,))


class Notices:
    """Exchanges notices of recent writes with other nodes. Used on the event loop's thread.

    Replication delivers each write by itself, but a message can overtake it. So a node sends *notices* ahead of its
    next record to a peer. A notice names a key by its hash, and the dot of a writer's latest write to that key. The
    receiver passes it on in the same way, which covers chains of messages. Locks and jobs pass through a store instead
    of a link, and keep the notices in their records (``export`` and ``adopt``).

    Under a policy, a node without any right to shared state gets and gives only notices that name no key. Those never
    make a read fail.
    """

    def __init__(self, links: LinkTable) -> None:
        runtime = links.runtime
        self._links = links
        self._preambles = links.preambles
        self._access = runtime.access
        self._clock = runtime.clock
        self._wall_ms = runtime.wall_ms
        self.table = NoticeTable(runtime.node_id, runtime.incarnation)
        # Each link's peer has been told of the table as it was at this version.
        self._sent_versions: WeakKeyDictionary[Link, int] = WeakKeyDictionary()
        # The referrals that are being followed, by node. Each has an event for as long as a read waits for its answer.
        self._answers: WeakValueDictionary[tuple[str, ReferralAnswered], asyncio.Event] = WeakValueDictionary()
        links.preambles.add_source(Service.NOTICES, self._send_news)
        links.on_renewed.append(self._session_renewed)

    # -- this node's writes --------------------------------------------------------------------------------------------

    def wrote(self, shard: int, context: CausalContext, key: str, dot: Dot, stamp: int) -> None:
        """Announce a write of this node ahead of its next messages. ``context`` is that of this node's copy."""
        self.table.wrote(key, OwnWrite(shard, context.start_of_run(dot), dot, stamp, self._clock()))
        self._preambles.report_news(may_trail=True)

    def wrote_earlier(self, shard: int, context: CausalContext, last: Dot, stamp: int) -> None:
        """Announce the writes of an earlier process of this node to a shard, up to the dot ``last``."""
        self.table.wrote_earlier(OwnWrite(shard, context.start_of_run(last), last, stamp))
        self._preambles.report_news(may_trail=True)

    # -- on links ------------------------------------------------------------------------------------------------------

    def _session_renewed(self, node_id: str) -> None:
        link = self._links.get(node_id)
        if link is not None:
            self._sent_versions.pop(link, None)

    def _send_news(self, link: Link) -> None:
        news = self.table.news_for(self._clock(), link.node_id, self._sent_versions.get(link, 0))
        self._sent_versions[link] = self.table.version
        if news:
            self._announce(link, news)

    def _announce(self, link: Link, writers: list[WriterNotices]) -> None:
        if not self._may_know_keys(link.node_id):
            writers = without_keys(writers)
        _send(link, AnnounceWrites(writers))

    def _may_know_keys(self, node_id: str) -> bool:
        """Whether a node may have copies of shards, which show it the names of all their keys."""
        access = self._access
        return access.may_on_some_target(node_id, Act.READ) or access.may_on_some_target(node_id, Act.WRITE)

    def receive(self, node_id: str, payload: bytes) -> None:
        """Process a message of ``Service.NOTICES``. Raises ``ProtocolViolation``."""
        message = decode_notice_message(payload)
        link = self._links.link_to_node(node_id)
        link.query_records += 1
        if isinstance(message, AnnounceWrites):
            writers = message.writers if self._may_know_keys(node_id) else without_keys(message.writers)
            if self.table.receive(self._clock(), node_id, writers):
                self._preambles.report_news(may_trail=True)
        elif isinstance(message, FollowReferral):
            self._answer_referral(link, message)
        elif (node_id, message) in self._answers:
            self._answers[node_id, message].set()

    # -- referrals -----------------------------------------------------------------------------------------------------

    def _answer_referral(self, link: Link, request: FollowReferral) -> None:
        writers = list(self.table.of_shard(self._clock(), request.shard))
        for first in range(0, len(writers), ANSWER_WRITERS):
            self._announce(link, writers[first : first + ANSWER_WRITERS])
        _send(link, ReferralAnswered(request.shard, request.counter))

    async def follow_referral(self, node_id: str, referral: KnownNotice) -> None:
        """Fetch the notices for a shard that a node has left out. Gives up after ``REFERRAL_WAIT_S``."""
        request = node_id, ReferralAnswered(referral.shard, referral.counter)
        answered = self._answers.get(request)
        if answered is None:
            answered = self._answers[request] = asyncio.Event()
            _send(self._links.link_to_node(node_id), FollowReferral(referral.shard, referral.counter))
        with suppress(TimeoutError):
            async with asyncio.timeout(REFERRAL_WAIT_S):
                await answered.wait()
        self.table.check_off(referral)

    # -- in stored records ---------------------------------------------------------------------------------------------

    def export(self) -> bytes:
        """Encode the current notices in at most ``STORED_BYTES``, this node's first. Returns b"" if there are none."""
        writers = []
        size = STORED_HEAD_BYTES
        for writer in self.table.current(self._clock(), MAX_PASSED_KEYS):
            size += len(encode_notices(writer))
            if size > STORED_BYTES:
                break
            writers.append(writer)
        if not writers:
            return b""
        return encode_notices(StoredNotices(self._wall_ms(), writers))

    def adopt(self, data: bytes) -> None:
        """Add the notices that ``export`` has returned, on any node and at any earlier time. Ignores malformed data.

        The wall clocks decide only whether the notices have ended. Reads still wait for the writes of ended notices.
        """
        if not data:
            return
        try:
            stored = decode_stored_notices(data)
        except ProtocolViolation:
            return
        age_s = max(self._wall_ms() - stored.stored_ms, 0) / 1000
        if self.table.receive(self._clock(), "", stored.writers, age_s):
            self._preambles.report_news(may_trail=True)


def _send(link: Link, message: NoticeMessage) -> None:
    """Send a message even without credit. With this priority, it is delivered before the rest of its frame."""
    if link.closed is None:
        link.query_records += 1
        link.append(state_route(link, MessagePriority.CRITICAL), _SERVICE + encode_notices(message))
