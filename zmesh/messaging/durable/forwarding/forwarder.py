"""``Forwarder``: stores the durable messages of an ephemeral machine's node on a server."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import count, islice, takewhile
from math import inf
from typing import Final
from zlib import crc32

from msgspec import Struct, structs

from zmesh.base.records import NodeRecord, StrongPart, VoterPreference
from zmesh.errors import JournalError, NetworkError, PeerLost
from zmesh.messaging.durable.batches import stored_span
from zmesh.messaging.durable.forwarding.proofs import check_origin, headers_for_handler, signed_headers, ticket_of
from zmesh.messaging.durable.forwarding.wire import (
    ANSWER_S,
    COPIES,
    PAUSE,
    WINDOW_BYTES,
    add_span,
    cost_of,
    transmit,
    with_payloads,
)
from zmesh.messaging.durable.locator import HELD, AgentLocator, GroupQueue, decode_target
from zmesh.messaging.durable.outbox.sender import DurableOutbox
from zmesh.messaging.durable.outbox.submission import SubmittedSpan
from zmesh.messaging.durable.receipts import DECLINED, KEPT, PAUSED, RETURNED, STORED, SpanProgress
from zmesh.messaging.durable.spans import RETRY_S, sent_span
from zmesh.messaging.durable.tables import StoredSpan
from zmesh.messaging.durable.work_queue import CHECK_S
from zmesh.messaging.links.receipts import Receipt
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.durable import BATCH_BYTES
from zmesh.messaging.protocol.frames import (
    MAX_DURABLE_BATCH,
    MAX_TARGET_CHARS,
    SEALED,
    DurableOutcome,
    ForwardedBatch,
)
from zmesh.messaging.runtime import NodeRuntime
from zmesh.registry.initial_sync import InitialSync
from zmesh.registry.registry import Registry
from zmesh.security.policy.enforcer import machine_of
from zmesh.security.policy.rules import Act
from zmesh.transport.interfaces import BroadcastSigning

AVOID_S: Final = 30.0  # A server that has declined or not answered is not used for this long.


class ForwardedSpan(Struct, eq=False):
    """A span, with its payloads, from its submission until its receiver's node has it."""

    stored: StoredSpan
    futures: list[asyncio.Future[Receipt]] = []
    progress: SpanProgress | None = None  # It is set until the senders have their receipts.
    is_in_journal: bool = False
    is_unreported: bool = False  # Its server reports no progress, because a process has restarted.
    ticket: str = ""  # the name of the server's copy; "" if there is none

    @property
    def key(self) -> tuple[int, int, int]:
        return self.stored.to_agent, self.stored.priority, self.stored.first

    @property
    def cost_bytes(self) -> int:
        return cost_of(self.stored)


class Forwarder:
    """Stores this node's new messages in a server's outbox instead of its own.

    The node still chooses the receivers and the ids, and the server reports the progress for the receipts. Without a
    server, the node's own outbox takes the messages, and those that still wait there go to the next server first.

    Later messages must not overtake those that a lost server has. So the undelivered ones stay in memory, and take the
    new path again, ahead of the later ones. When that server returns, its copies are *recalled*.
    The present server's are recalled too if a node of an earlier version appears that could get them. It first
    sends copies of those that are not in memory, because they are too many, or an earlier process has sent them.

    Machines that are meant to stay up are preferred. The node returns to one in the same way as it replaces a lost
    server, but first asks the present server to pause, so that no message is delivered by both.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        registry: Registry,
        peers: InitialSync,
        signer: BroadcastSigning,
        outbox: DurableOutbox,
        locator: AgentLocator,
        link_to: Callable[[str], Outbox],
    ) -> None:
        self._runtime = runtime
        self._registry = registry
        self._peers = peers
        self._signer = signer
        self._outbox = outbox
        self._locator = locator
        self._link_to = link_to
        self._tickets = count()
        self._link: Outbox | None = None  # to the server
        self._server = ""
        self._times_forgotten = 0  # of that link, when it was chosen
        self._avoided: dict[str, float] = {}  # until when each server is not used
        self._overdue = ""  # This server is used again as soon as it answers.
        self._better = ""  # a server that is more likely to stay up than the present one
        self._declining: set[str] = set()  # These servers have declined messages, so no backlog is moved to them.
        self._move_at = 0.0  # The present server is not asked to pause before this time.
        self._is_paused = False  # whether the present server has agreed to that
        self._has_earlier_nodes = False
        self._has_mesh_changed = True
        self._may_have_new_receivers = False  # since the undelivered spans were last checked
        self._queue: deque[ForwardedSpan] = deque()  # These spans are not sent yet.
        self._unconfirmed: dict[tuple[int, int, int], ForwardedSpan] = {}
        self._undelivered: dict[tuple[int, int, int], ForwardedSpan] = {}
        self._undelivered_bytes = 0
        self._answer_by = 0.0
        # For each former server, the tickets of its copies. A confirmed copy has the key ``_identity``.
        self._recalls: dict[str, dict[tuple[str, int], str]] = {}
        self._asked_back: dict[str, list[ForwardedSpan]] = {}  # by ticket, until the present server answers the recall
        # For each receiver, this has a span that is no longer in memory. It is None until the server has sent copies.
        self._evicted: dict[object, StoredSpan] | None = None
        self._is_leaving = False
        self._wakeup = asyncio.Event()
        self._is_idle = asyncio.Event()
        self._task = runtime.tasks.supervise("forwarding durable messages", self._run)

    @property
    def has_server(self) -> bool:
        return self._link is not None and self._locator.is_up(self._server)

    def mesh_changed(self) -> None:
        self._has_mesh_changed = self._may_have_new_receivers = True
        self._wake()

    def _wake(self) -> None:
        self._is_idle.clear()
        self._wakeup.set()

    def take(self, submitted: SubmittedSpan) -> bool:
        """Take a new span away from the outbox, unless it can be stored there at once."""
        is_decided = self._is_idle.is_set() or self._task.done()
        if is_decided and self._link is None:
            return False
        if (is_decided or submitted.stored.origin) and not self._can_forward(submitted.stored):
            return False
        self._queue.append(ForwardedSpan(submitted.stored, submitted.futures, self._outbox.hand_out(submitted)))
        self._wake()
        return True

    def _can_forward(self, stored: StoredSpan) -> bool:
        """A receiver would take the server for the sender of others' work, and so would one of an earlier version."""
        if len(stored.target) > MAX_TARGET_CHARS:
            return False
        must_stay = bool(stored.origin) or self._locator.is_for_earlier_group(stored)
        if not (must_stay or self._has_earlier_nodes):
            return True
        access = self._runtime.access
        if self._is_leaving and stored.message_type < SEALED:
            # The wrong sender is better than a loss, unless the receiver would refuse the message.
            is_own_event = stored.group and not stored.origin
            if access.enforced is None or (is_own_event and access.is_granted(self._server, Act.PUBLISH, stored.group)):
                return True
        return not must_stay and self._has_new_receivers(stored)

    def _has_new_receivers(self, stored: StoredSpan) -> bool:
        """In a mesh with earlier versions: whether the receivers, present or absent, are known to be of 0.8."""
        table = self._registry.table
        agents = self._locator.workers(stored) if stored.target else [stored.to_agent]
        if not agents and isinstance(queue := decode_target(stored.target), GroupQueue):
            served = (node for node in table.nodes.values() if (queue.pattern, queue.name) in node.former_queues)
            return all(node.record.is_revision_8 for node in served)
        homes = list(filter(None, (self._locator.home_of(one) or table.last_home_of(one) for one in agents)))
        return bool(homes) and all(table.nodes[home].record.is_revision_8 for home in homes)

    async def finish(self, timeout_s: float) -> None:
        """Hand over everything that waits, because the node leaves. Gives up after ``timeout_s`` without progress."""
        self._is_leaving = True
        self._avoided.clear()
        self.mesh_changed()
        while not self._is_idle.is_set():
            answer_by = self._answer_by
            with suppress(TimeoutError):
                await asyncio.wait_for(self._is_idle.wait(), timeout_s)
            if self._answer_by == answer_by:
                return

    def close(self, error: NetworkError) -> None:
        self._task.cancel()
        self._link = None
        self._fail((*self._unconfirmed.values(), *self._queue), error)

    # -- the only task that sends --------------------------------------------------------------------------------------

    async def _run(self) -> None:
        await self._peers.wait_until_complete()
        while True:
            self._wakeup.clear()
            self._is_idle.clear()
            try:
                await self._step()
            except PeerLost:
                self._give_up_server()
                continue
            except JournalError as error:
                self._fail(self._queue, error)
                self._queue = deque(each for each in self._queue if each.progress is None)
                self._has_mesh_changed = True
                await asyncio.sleep(RETRY_S)
                continue
            if not (self._wakeup.is_set() or self._unconfirmed):
                self._is_idle.set()
            await self._wait(bool(self._unconfirmed or self._undelivered or self._avoided))

    async def _wait(self, has_deadline: bool) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(CHECK_S if has_deadline else None):
                await self._wakeup.wait()

    async def _step(self) -> None:
        self._check_server()
        if self._avoided and min(self._avoided.values()) <= self._runtime.clock():
            self._avoided = {name: until for name, until in self._avoided.items() if until > self._runtime.clock()}
            self._has_mesh_changed = True
        if self._has_mesh_changed:
            self._has_mesh_changed = False
            is_new = self._link is None
            self._connect()
            # A backlog for an earlier version stays here, and is not searched again at each change.
            if self._link is not None and (is_new or self._is_leaving or not self._has_earlier_nodes):
                await self._hand_over()
        await self._take_back()
        while self._queue:
            await (self._store_here() if self._stays_here(self._queue[0]) else self._send(self._queue))
            await self._take_back()
        may_move = self._may_move()
        if may_move:
            await self._wait_for_answers()
        if self._link is not None and not self._unconfirmed:
            for server in list(filter(self._locator.is_up, self._recalls)):
                with suppress(PeerLost):  # The server then delivers duplicates, which have the same ids.
                    await self._send_recall(self._link_to(server), list(self._recalls.pop(server).values()))
            if may_move:
                await self._leave_fallback(self._link)

    def _may_move(self) -> bool:
        if not self._better:
            return False
        can_move_backlog = self._better not in self._declining and self._runtime.clock() >= self._move_at
        return can_move_backlog or all(each.is_unreported for each in self._undelivered.values())

    async def _leave_fallback(self, link: Outbox) -> None:
        """Give up the present server for a better one, unless it cannot hold back the messages that it has."""
        if not all(each.is_unreported for each in self._undelivered.values()):
            ticket = self._new_ticket()
            self._is_paused = False
            self._move_at = self._runtime.clock() + AVOID_S
            await self._ask(link, {f"{PAUSE}{ticket}": []})
            if not self._is_paused:
                return
            # A recall ends the pause, so there must be one even if all messages have been delivered.
            self._recalls.setdefault(self._server, {})[ticket, 0] = ticket
        self._give_up_server()
        self._wakeup.set()

    def _stays_here(self, each: ForwardedSpan) -> bool:
        return not each.is_in_journal and (self._link is None or not self._can_forward(each.stored))

    async def _take_back(self) -> None:
        """Recall the spans that an earlier version could get now, and queue them ahead of the later ones."""
        if not (self._may_have_new_receivers and self._has_earlier_nodes and self._link is not None):
            return
        self._may_have_new_receivers = False
        await self._wait_for_answers()
        if self._evicted is None or not all(map(self._can_forward, self._evicted.values())):
            await self._fetch_copies(self._link)
        # Spans with the same receivers get the same decision.
        samples = {_receivers(each.stored): each for each in self._undelivered.values()}
        wanted = {receivers for receivers, each in samples.items() if self._stays_here(each)}
        spans = [each for each in self._undelivered.values() if _receivers(each.stored) in wanted]
        tickets: dict[str, list[ForwardedSpan]] = {}
        for each in spans:
            tickets.setdefault(each.ticket, []).append(each)  # A copy may be only a part of its original.
        await self._ask(self._link, tickets)
        # Until now they have counted as undelivered, so that a server that fails meanwhile loses none.
        for each in reversed(spans):
            if not each.ticket:
                self._queue_again(each)
        self._evict()

    async def _ask(self, link: Outbox, tickets: dict[str, list[ForwardedSpan]]) -> None:
        self._asked_back = tickets
        self._renew_deadline()
        await self._send_recall(link, list(tickets))
        await self._wait_for_answers()

    async def _fetch_copies(self, link: Outbox) -> None:
        """Put the server's spans that are not in memory ahead of the undelivered ones."""
        known = {each.ticket for each in self._undelivered.values()} | {*self._recalls.get(self._server, {}).values()}
        copies: list[ForwardedSpan] = []
        await self._ask(link, {f"{COPIES}{self._new_ticket()}": copies})
        copies = [each for each in copies if each.ticket not in known]
        for each in copies:
            self._outbox.number(each.stored)
            self._undelivered_bytes += each.cost_bytes
        self._undelivered = {each.key: each for each in copies} | self._undelivered
        self._evicted = {}

    def _new_ticket(self) -> str:
        return f"{self._outbox.producer_id:x}:{next(self._tickets):x}"

    def _queue_again(self, each: ForwardedSpan) -> None:
        """Put a span that was sent at the head of the queue, where its payloads count against the limit."""
        self._forget(each.key)
        if self._unconfirmed.pop(each.key, None) is None:
            self._outbox.count_bytes(each.stored.payload_bytes)
        each.is_unreported = False
        self._queue.appendleft(each)

    async def _wait_for_answers(self) -> None:
        """Raises ``PeerLost``."""
        while self._unconfirmed or self._asked_back:
            self._wakeup.clear()
            await self._wait(has_deadline=True)
            self._check_server()
        if self._has_mesh_changed or self._queue:
            self._wakeup.set()

    def _connect(self) -> None:
        """Choose a server, or note a better one. All nodes of a machine prefer the same ones, also after a restart."""
        records = [node.record for node in self._registry.table.nodes.values() if not node.record.client]
        self._has_earlier_nodes = not all(record.is_revision_8 for record in records)
        machine = self._runtime.node_id.partition("/")[0]
        tiers = {machine_of(record.node_id): _tier(record) for record in sorted(records, key=_tier, reverse=True)}

        def rank(record: NodeRecord) -> tuple[object, ...]:
            # The node with the machine's name is the most likely to keep running.
            return (
                tiers[machine_of(record.node_id)],
                "/" in record.node_id,
                crc32(f"{machine} {record.node_id}".encode()),
            )

        best = min(filter(self._can_serve, records), key=rank, default=None)
        self._better = ""
        if best is None:
            return
        if self._link is None:
            self._server = best.node_id
            self._link = self._link_to(best.node_id)
            self._times_forgotten = self._link.times_forgotten
            self._may_have_new_receivers = True
            self._move_at = 0.0
        elif tiers[machine_of(best.node_id)] < tiers[machine_of(self._server)]:
            self._better = best.node_id

    def _can_serve(self, record: NodeRecord) -> bool:
        is_usable = self._locator.is_up(record.node_id) and record.node_id not in self._avoided
        return record.is_revision_8 and is_usable and self._locator.may_serve(record.node_id)

    def _check_server(self) -> None:
        """Raises ``PeerLost`` if the server cannot be used any more."""
        link = self._link
        if link is None:
            return
        if (self._unconfirmed or self._asked_back) and self._runtime.clock() > self._answer_by:
            self._avoided[self._server] = self._runtime.clock() + AVOID_S
            self._overdue = self._server
        is_open = link.closed is None and link.times_forgotten == self._times_forgotten
        node = self._registry.table.nodes.get(self._server)
        if not (is_open and node is not None and self._can_serve(node.record)):
            raise PeerLost(f"node {self._server} stores no more durable messages for this node")

    def _renew_deadline(self) -> None:
        self._answer_by = self._runtime.clock() + self._runtime.with_min_wait(ANSWER_S)

    def _give_up_server(self) -> None:
        recalls = self._recalls.setdefault(self._server, {})
        held = [each for each in self._undelivered.values() if each.ticket and each.ticket not in self._asked_back]
        recalls |= {_identity(each.stored): each.ticket for each in held if not each.is_unreported}
        asked = (each for each in self._undelivered.values() if each.ticket in self._asked_back)
        uncertain = *self._unconfirmed.values(), *asked
        recalls |= {(each.ticket, 0): each.ticket for each in uncertain}
        staying = {each: None for each in held if each.is_unreported}  # They may have been delivered long ago.
        for each in reversed((*self._undelivered.values(), *self._unconfirmed.values())):
            if not (each.is_in_journal or each in staying):
                self._queue_again(each)
        self._undelivered = {key: each for key, each in self._undelivered.items() if each in staying}
        self._undelivered_bytes = sum(each.cost_bytes for each in staying)
        self._unconfirmed = {}
        self._asked_back = {}
        self._evicted = None
        self._link = None
        self._has_mesh_changed = True

    async def _hand_over(self) -> None:
        """Move what waits in this node's journal to the server. Until all of it is confirmed, none is deleted."""

        def is_wanted(stored: StoredSpan) -> bool:
            # A running node distributes its held events itself, and those copies are then forwarded.
            return (self._is_leaving or stored.to_agent != HELD) and self._can_forward(stored)

        async with self._outbox.assigner.holding(is_wanted, deletes=True) as rows:
            async for spans in with_payloads(self._outbox.table, rows):
                queue = deque(ForwardedSpan(stored, is_in_journal=True) for stored in spans)
                while queue:
                    await self._send(queue)
            if rows:
                await self._wait_for_answers()
        for each in self._undelivered.values() if rows else ():
            if each.is_in_journal:
                each.is_in_journal = False
                self._outbox.count_bytes(each.stored.payload_bytes)

    async def _send(self, queue: deque[ForwardedSpan]) -> None:
        """Send the first spans of a queue in one batch. Raises ``PeerLost``."""
        self._check_server()
        batch = self._outbox.forwarded_batch([])
        certificate = self._registry.certificate_of(self._runtime.node_id) or b""
        recalls = self._recalls.get(self._server, {})
        if not self._unconfirmed:
            self._renew_deadline()
        room = BATCH_BYTES
        while queue and (queue[0].cost_bytes <= room or not batch.spans) and not self._stays_here(queue[0]):
            each = queue.popleft()
            stored = each.stored
            # A server that has returned still has what it had confirmed, but it has forgotten the receipts.
            if _identity(stored) in recalls and not self._outbox.receipts.is_tracked(sent_span(stored)):
                each.ticket = recalls.pop(_identity(stored))
                self._release(each)
                each.is_unreported = True
                each.is_in_journal = False
                self._keep(each)
                continue
            room -= each.cost_bytes
            each.ticket = self._new_ticket()
            self._unconfirmed[each.key] = each
            headers = signed_headers(stored, each.ticket, certificate, self._signer)
            add_span(batch, stored, self._runtime.node_id, headers, self._runtime)
        if batch.spans and self._link is not None:
            await transmit(self._runtime, self._link, batch)

    async def _send_recall(self, link: Outbox, tickets: list[str]) -> None:
        for start in range(0, len(tickets), MAX_DURABLE_BATCH):
            await transmit(
                self._runtime, link, self._outbox.forwarded_batch(tickets[start : start + MAX_DURABLE_BATCH])
            )

    async def _store_here(self) -> None:
        """Store the first spans in this node's outbox, all or none. Raises ``JournalError``."""
        spans = list(islice(takewhile(self._stays_here, self._queue), MAX_DURABLE_BATCH))
        await asyncio.gather(*(self._outbox.adopt(each.stored, has_receipts=True) for each in spans))
        for each in spans:
            self._queue.popleft()
            self._release(each)
            _confirm(each)

    # -- the server's reports ------------------------------------------------------------------------------------------

    def receive_outcomes(self, node_id: str, outcomes: Iterable[DurableOutcome]) -> None:
        """Process a server's reports. The outbox passes on those about messages that have ended to their receipts."""
        if node_id == self._overdue:
            self._overdue = ""
            self._avoided.pop(node_id, None)
            self.mesh_changed()
        for report in outcomes if node_id == self._server and self._link is not None else ():
            key = report.to_agent, report.priority, report.number
            if report.outcome == DECLINED:
                self._declining.add(node_id)
                self._avoided[node_id] = self._runtime.clock() + AVOID_S
                self._wake()
            elif report.outcome in (RETURNED, KEPT, PAUSED):
                self._recall_answered(report)
            elif report.outcome != STORED:
                self._forget(key)
            elif node_id not in self._avoided and (each := self._unconfirmed.pop(key, None)) is not None:
                _confirm(each)
                self._renew_deadline()
                self._keep(each)
                if report.to_agent == HELD:
                    self._forget(key)
                if not self._unconfirmed:
                    self._wakeup.set()

    def _keep(self, each: ForwardedSpan) -> None:
        self._undelivered[each.key] = each
        self._undelivered_bytes += each.cost_bytes
        self._evict()

    def _evict(self) -> None:
        while self._undelivered_bytes > WINDOW_BYTES:
            each = next(iter(self._undelivered.values()))
            self._move_at = inf  # Spans that are not in memory cannot move, and later ones must not overtake them.
            if self._evicted is not None:
                self._evicted[each.stored.target or each.stored.to_agent] = structs.replace(each.stored, payloads=None)
            self._forget(each.key)

    def receive_copies(self, node_id: str, batch: ForwardedBatch) -> None:
        """Process a part of the answer to ``_fetch_copies``. The last part has no spans."""
        request = "".join(batch.recalled or ())
        if node_id != self._server or request not in self._asked_back:
            return
        for span, options in zip(batch.spans, batch.options, strict=True):
            stored = stored_span(batch, span, options, node_id, self._runtime.wall_ms(), is_own=False)
            # Without this check, the server could make this node send anything.
            if stored.origin == self._runtime.node_id and check_origin(stored, self._signer, is_from_server=True):
                own = structs.replace(stored, origin="", trace=headers_for_handler(stored))
                self._asked_back[request].append(ForwardedSpan(own, is_unreported=True, ticket=ticket_of(stored)))
        self._renew_deadline()
        if not batch.spans:
            del self._asked_back[request]
            self._wakeup.set()

    def _recall_answered(self, report: DurableOutcome) -> None:
        if report.outcome == PAUSED:
            self._is_paused = True
        for each in self._asked_back.pop(report.error, ()):
            if report.outcome == RETURNED:
                each.ticket = ""
        self._renew_deadline()
        self._wakeup.set()

    def _forget(self, key: tuple[int, int, int]) -> None:
        if (each := self._undelivered.pop(key, None)) is not None:
            self._undelivered_bytes -= each.cost_bytes
            self._release(each)

    def _release(self, each: ForwardedSpan) -> None:
        if not (each.is_in_journal or each.is_unreported):
            self._outbox.count_bytes(-each.stored.payload_bytes)

    def _fail(self, spans: Iterable[ForwardedSpan], error: NetworkError) -> None:
        """Fail the spans whose senders still wait."""
        for each in spans:
            if each.progress is not None:
                self._release(each)
                for future in each.futures:
                    if not future.done():
                        future.set_exception(type(error)(*error.args))


def _tier(record: NodeRecord) -> tuple[bool, bool, bool]:
    """Lower for a node that is more likely to stay up. The mesh already depends on its voters."""
    preference = record.voter_preference
    return preference == VoterPreference.NO_VOTE, preference != VoterPreference.STAYS, record.strong is StrongPart.NONE


def _identity(stored: StoredSpan) -> tuple[str, int]:
    return stored.message_id, len(stored.senders)


def _receivers(stored: StoredSpan) -> tuple[object, ...]:
    return stored.target or stored.to_agent, stored.group


def _confirm(each: ForwardedSpan) -> None:
    if each.progress is not None:
        each.progress.give_receipts(each.futures)
    each.progress = None
    each.futures = []
