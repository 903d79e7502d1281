"""Gives messages for a capability to another agent, when the one that was chosen stops before it has begun them.

The sender's outbox keeps such messages (``kept_work.py``), and takes them back in three cases:

- *Recalled.* Their agent is stopping, another is available, and the receiver has given them up on request.
- *Dropped.* Their agent has stopped before a recall could reach it, and the receiver has reported that.
- *Unsent.* They were never transmitted, and their receiver's process has ended.

In each case no handler has begun them, and none will. A request is recalled too, but its caller sends it again, because
the receiver answers it with ``UnknownAgent``. ``links/work_returns.py`` has the receiver's side.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from math import ceil
from operator import attrgetter
from typing import Final

from msgspec import Struct, field
from msgspec.structs import replace

from zmesh.base.model import MessageState
from zmesh.errors import NetworkError
from zmesh.messaging.kept_work import ASK_AFTER_BYTES, KeptRun
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.link import Link
from zmesh.messaging.links.status_reports import report_with
from zmesh.messaging.losses import loss_of
from zmesh.messaging.outbox import Outbox, Route
from zmesh.messaging.protocol.control_codec import (
    ClosingNotice,
    MessageReport,
    OutcomeReport,
    RecallWork,
    ReturnedWork,
    ReturnReason,
    ReturnVerdict,
    WaitingReport,
)
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.routes.key_order import KeyOrder
from zmesh.messaging.routes.moved_batch import MovedBatch
from zmesh.messaging.routes.router import KEYED, Destination, Router

# A closing agent is avoided for this long. By then, the registry has removed it, or lists a new agent with its id.
CLOSING_S: Final = 3.0
# While messages wait in a mailbox, their sender asks about them at this interval, to free them once they have begun.
ASK_AGAIN_S: Final = 1.0
# The receipts of this many messages of one session can follow them. A mailbox holds a tenth of that by default.
MAX_MOVED: Final = 100_000


class _Recall(Struct):
    """A recall, which is over once its outbox has a ``WaitingReport`` for the messages with numbers under ``below``."""

    below: int = 0
    # Messages with a routing key wait for that end, because a stopping agent can return later ones first.
    keyed: list[MovedBatch] = field(default_factory=list)


class Reassigner:
    """Takes messages back from an agent that stops, and sends them to others with the capability.

    For example, worker A has a backlog when it gets SIGTERM, and its node announces maintenance. ``mesh_changed`` finds
    that B has the capability too, and recalls the messages. A returns the numbers of those that still wait, and a task
    sends the kept copies to B: in order, with their ids and timestamps, and with the rest of their TTLs.

    Moved messages may overfill a mailbox, as one window of new messages may. So no stop waits for another's handlers.
    """

    def __init__(self, plane: DataPlane, router: Router, forget_routes: Callable[[], None]) -> None:
        """``forget_routes`` discards this node's cached routes, and then calls ``mesh_changed``."""
        self._runtime = plane.runtime
        self._loop = plane.runtime.loop
        self._links = plane.links
        self._local = plane.local
        self._mailboxes = plane.mailboxes
        self._requests = plane.requests
        self._delivery_status = plane.dispatcher.delivery_status
        self._router = router
        self._forget_routes = forget_routes
        self.key_order = KeyOrder(self._loop)
        self._recalls: dict[Outbox, _Recall] = {}
        self._moving: deque[MovedBatch] = deque()
        self._is_idle = asyncio.Event()
        self._is_idle.set()
        self._asking_again: dict[Outbox, None] = {}
        self._is_leaving = False
        plane.dispatcher.register_control(ClosingNotice, self._receive_notice)
        plane.dispatcher.register_control(ReturnedWork, self._receive_returned)
        plane.dispatcher.register_control(WaitingReport, self._receive_waiting)
        plane.dispatcher.on_session_lost.append(self._session_lost)
        plane.runtime.on_close.append(self._fail_moving)
        plane.message_reports.searches.append(self._report_if_moving)

    def _report_if_moving(self, message_id: str) -> MessageReport | None:
        for batch in self._moving:
            if batch.has_waiting(message_id):
                return report_with(
                    MessageState.QUEUED, f"waiting for another agent with the capability {batch.to.name!r}"
                )
        return None

    # -- recalling -----------------------------------------------------------------------------------------------------

    def mesh_changed(self) -> None:
        """Recall the work of each stopping agent that another could take."""
        if self._is_leaving:
            return
        for node_id in self._router.stopping_nodes():
            outbox = self._local if node_id == self._runtime.node_id else self._links.get(node_id)
            if outbox is not None and outbox.closed is None and not outbox.is_abandoned:
                self._recall(outbox)

    def _recall(self, outbox: Outbox) -> None:
        outbox.end_record_group()
        recalls: list[RecallWork] = []
        for agent_id, runs in outbox.kept.by_agent.items():
            if self._router.is_stopping(agent_id, outbox.origin.node_id):
                for run in runs:
                    if self._may_move(run.route):
                        self._hold_key(run.route)
                        _add_recall(recalls, agent_id, run.first, run.end)
        has_messages = bool(recalls)
        self._add_requests(recalls, outbox)
        for recall in recalls:
            outbox.send_behind_messages(recall)
        if has_messages:
            self._recalls.setdefault(outbox, _Recall()).below = outbox.next_record
            self._is_idle.clear()
            outbox.ask_waiting()

    def _add_requests(self, recalls: list[RecallWork], outbox: Outbox) -> None:
        """Add the open requests that should move. A closed agent could not send its requests again."""
        routes = dict.fromkeys(request.route for request in outbox.requests.values())
        moving = {route for route in routes if route.from_agent in self._mailboxes and self._router.should_move(route)}
        for number, request in outbox.requests.items():
            if request.route in moving:
                _add_recall(recalls, request.route.to_agent, number, number + 1)

    def _may_move(self, route: Route) -> bool:
        # Under a policy, a receiver cannot authorize a message from an agent that is no longer registered.
        can_be_authorized = route.from_agent in self._mailboxes or self._runtime.access.enforced_or_observed is None
        return can_be_authorized and self._router.has_successor(route)

    def _hold_key(self, route: Route) -> None:
        if route.capability is not None and route.capability.choice in KEYED:
            self.key_order.hold(route.capability)

    def _receive_notice(self, outbox: Outbox, notice: ClosingNotice) -> None:
        closing = self._router.known(notice.agent, outbox.origin.node_id)
        if closing is not None:
            self._avoid(closing)

    def _avoid(self, closing: Destination) -> None:
        if not closing.is_closing:
            self._runtime.tasks.spawn(self._stop_avoiding(closing))
        closing.is_closing = True
        self._forget_routes()

    async def _stop_avoiding(self, closing: Destination) -> None:
        await asyncio.sleep(CLOSING_S)
        closing.is_closing = False
        self._forget_routes()

    def _receive_waiting(self, outbox: Outbox, report: WaitingReport) -> None:
        kept = outbox.kept
        kept.is_asking = False
        kept.release(report)
        self._router.receive_waiting(outbox, report)
        if outbox in self._recalls and report.below >= self._recalls[outbox].below:
            self._end_recall(outbox)
        if kept.unasked_bytes > ASK_AFTER_BYTES:
            outbox.ask_waiting()
        elif report.waiting and outbox not in self._asking_again:
            self._asking_again[outbox] = None
            self._runtime.tasks.spawn(self._ask_again(outbox))

    async def _ask_again(self, outbox: Outbox) -> None:
        await asyncio.sleep(ASK_AGAIN_S)
        del self._asking_again[outbox]
        if (outbox.kept.by_agent or self._router.counts_messages_of(outbox)) and not outbox.kept.is_asking:
            outbox.ask_waiting()

    def _session_lost(self, node_id: str, _error: NetworkError, _below: int | None) -> None:
        """Stop waiting for the answers of a node."""
        if (link := self._links.get(node_id)) is not None:
            link.kept.is_asking = False
        for outbox in list(self._recalls):
            if outbox.origin.node_id == node_id:
                self._end_recall(outbox)

    def _end_recall(self, outbox: Outbox) -> None:
        for batch in sorted(self._recalls.pop(outbox).keyed, key=attrgetter("first")):
            self._enqueue(batch)
        self._check_idle()

    # -- taking messages back ------------------------------------------------------------------------------------------

    def _receive_returned(self, outbox: Outbox, returned: ReturnedWork) -> None:
        """Move the messages that a receiver has given up, or record their loss. Then tell the receiver which it is."""
        if returned.prefix != outbox.receipt_prefix:
            return  # The receiver records the loss when it sees the new session.
        numbers = range(returned.first, min(returned.end, outbox.next_record))
        runs = self._take_movable(outbox, returned, numbers)
        for run in runs:
            self._move(run, is_recalled=returned.reason is ReturnReason.RECALLED)
        cause, detail = loss_of(returned, outbox.origin.node_id, self._runtime.agent_names)
        lost = list(_gaps(numbers, runs))
        for gap in lost:
            self._delivery_status.receive_outcome(outbox, OutcomeReport(gap.start, cause, detail, len(gap)))
            # Within one node, the verdict records the loss.
            if outbox is not self._local:
                self._record_loss(outbox, gap, cause, detail, returned.from_agent, returned.agent)
        outbox.send_optional_control(ReturnVerdict(returned.first, returned.end, is_moved=not lost))

    def _take_movable(self, outbox: Outbox, returned: ReturnedWork, numbers: range) -> list[KeptRun[Route]]:
        runs = outbox.kept.take(returned.agent, numbers)
        if returned.reason is ReturnReason.RECALLED:
            return runs
        if returned.reason is ReturnReason.CANCELLED:
            return []
        closed = self._router.known(returned.agent, outbox.origin.node_id)
        if runs and closed is not None and not closed.is_closing:
            self._avoid(closed)
        return [run for run in runs if self._may_move(run.route)]

    def take_unsent(self, node_id: str) -> None:
        """Take the unsent messages and requests from the link to a process that has ended.

        A leave notice reaches only connected peers. Any other sender learns of the end after it has happened.
        """
        link = self._links.get(node_id)
        if link is None:
            return
        link.flush()
        unsent = range(link.sent_below, link.next_record)
        runs = [run for agent_id in list(link.kept.by_agent) for run in link.kept.take(agent_id, unsent)]
        for run in runs:
            self._move(run, is_recalled=False)
        has_failed_requests = self._requests.fail_unsent(link)
        if runs or has_failed_requests or link.has_waiting_senders:
            link.abandon()

    def _move(self, run: KeptRun[Route], *, is_recalled: bool) -> None:
        route = run.route
        if route.capability is None:
            raise AssertionError("an outbox keeps only messages to capabilities")
        timestamp = self._runtime.wall_ms() - round((self._loop.time() - run.sent_at) * 1000)
        batch = MovedBatch(run, route.capability, timestamp, is_recalled=is_recalled)
        _forget_old_moves(route.outbox)
        self._delivery_status.follow(route.outbox, range(run.first, run.end), batch)
        self._hold_key(route)
        self._is_idle.clear()
        if batch.to.choice in KEYED and route.outbox in self._recalls:
            self._recalls[route.outbox].keyed.append(batch)
        else:
            self._enqueue(batch)

    # -- forwarding ----------------------------------------------------------------------------------------------------

    def _enqueue(self, batch: MovedBatch) -> None:
        self._moving.append(batch)
        if len(self._moving) == 1:
            self._runtime.tasks.spawn(self._forward_all())

    async def _forward_all(self) -> None:
        while self._moving:
            batch = self._moving[0]
            try:
                async with asyncio.timeout_at(batch.expires_at if batch.route.ttl_ms else None):
                    await self._forward(batch)
            except TimeoutError:
                detail = f"the message's TTL of {batch.route.ttl_ms} ms expired before it could go to another agent"
                self._fail(batch, LossCause.EXPIRED, detail)
            except NetworkError as error:
                self._fail(batch, LossCause.PEER_LOST, f"its agent has stopped, and no other could take it: {error}")
            self._moving.popleft()
        self._check_idle()

    async def _forward(self, batch: MovedBatch) -> None:
        """Append a batch's messages for other agents. Raises ``TimeoutError`` at their TTL, or ``NetworkError``."""
        route = batch.route.copy()
        while batch.payloads:
            outbox, agent_id = self._choose(batch)
            payload = batch.payloads[0]
            if outbox.budget <= 0:
                await self._requests.unless_dead(outbox, outbox.wait_for_room(len(payload), route.priority))
            ttl_ms = self._remaining_ttl_ms(batch)
            # Messages that share a route also share a record group.
            if (outbox, agent_id, ttl_ms) != (route.outbox, route.to_agent, route.ttl_ms):
                route = replace(route, outbox=outbox, to_agent=agent_id, ttl_ms=ttl_ms, payloads=None)
            outbox.check_open()
            number = await outbox.append_with_credit(route, payload, batch.label_of(batch.next_number))
            batch.mark_forwarded(outbox, number)
            if batch.to.choice in KEYED:
                self.key_order.note_moved(route.from_agent, batch.to, agent_id, batch.sent_at)

    def _choose(self, batch: MovedBatch) -> tuple[Outbox, int]:
        """Return the outbox and the id of the agent for a batch's next message. Raises ``NetworkError``."""
        first_choice = batch.route
        if batch.is_recalled and not self._router.has_successor(first_choice):
            # The other agents have stopped too since the recall, so the first finishes the work, or reports its loss.
            return first_choice.outbox, first_choice.to_agent
        destination, outbox = self._router.choose_with_room(batch.to, first_choice.from_agent)
        return outbox, destination.agent_id

    def _remaining_ttl_ms(self, batch: MovedBatch) -> int:
        if not batch.route.ttl_ms:
            return 0
        left_ms = ceil((batch.expires_at - self._loop.time()) * 1000)
        if left_ms <= 0:
            raise TimeoutError
        return min(left_ms, batch.route.ttl_ms)

    def _fail(self, batch: MovedBatch, cause: LossCause, detail: str) -> None:
        route = batch.route
        numbers = range(batch.next_number, batch.next_number + len(batch.payloads))
        ids = [message_id for message_id, _ in batch.labels[len(batch.forwarded) :]]
        self._record_loss(route.outbox, numbers, cause, detail, route.from_agent, route.to_agent, ids)
        batch.fail(cause, detail)

    def _record_loss(
        self,
        outbox: Outbox,
        numbers: range,
        cause: LossCause,
        detail: str,
        from_agent: int,
        to_agent: int,
        ids: Sequence[str] = (),
    ) -> None:
        self._runtime.losses.record(
            cause,
            outbox.receipt_prefix,
            numbers.start,
            len(numbers),
            detail=detail,
            to_node=outbox.origin.node_id,
            from_agent=from_agent,
            to_agent=to_agent,
            ids=ids,
        )

    # -- stopping ------------------------------------------------------------------------------------------------------

    def _check_idle(self) -> None:
        if not self._recalls and not self._moving:
            self._is_idle.set()
            self.key_order.release()

    async def finish(self, timeout_s: float) -> None:
        """Recall no more work, because this node leaves, and wait for the work that is moving."""
        self._is_leaving = True
        for outbox in list(self._recalls):
            if isinstance(outbox, Link) and not outbox.is_reachable:
                self._end_recall(outbox)
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._is_idle.wait()

    def _fail_moving(self) -> None:
        keyed = [batch for recall in self._recalls.values() for batch in recall.keyed]
        for batch in (*self._moving, *keyed):
            self._fail(batch, LossCause.PEER_LOST, "this node has left the mesh")
        self._moving.clear()
        self._recalls.clear()


def _add_recall(recalls: list[RecallWork], agent_id: int, first: int, end: int) -> None:
    """Append a recall, or extend the last one if these records follow it."""
    if recalls and (recalls[-1].agent, recalls[-1].end) == (agent_id, first):
        first = recalls.pop().first
    recalls.append(RecallWork(agent_id, first, end))


def _gaps(numbers: range, runs: list[KeptRun[Route]]) -> Iterator[range]:
    """Yield the ranges of those numbers that belong to none of the runs."""
    start = numbers.start
    for run in runs:
        if start < run.first:
            yield range(start, run.first)
        start = run.end
    if start < numbers.stop:
        yield range(start, numbers.stop)


def _forget_old_moves(outbox: Outbox) -> None:
    """Bound the memory of a session that outlives many agents. Its oldest receipts then raise "forgotten"."""
    if len(outbox.moved) > MAX_MOVED:
        forgotten = [number for number in islice(outbox.moved, MAX_MOVED // 2) if outbox.is_acknowledged(number)]
        for number in forgotten:
            del outbox.moved[number]
            outbox.moves_forgotten_below = max(outbox.moves_forgotten_below, number + 1)
