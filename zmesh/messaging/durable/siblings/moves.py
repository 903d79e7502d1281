"""An inbox follows its agent between the nodes of a machine that have generated names.

Whole sequences move, with their numbers and producers. So the new node keeps their order, and recognizes a message that
its sender repeats, exactly as the former node would have. The rules are in docs/spec/07-durable.md, section 9.

    the agent's node                               a former node
                                     <- OFFER      It has messages for the agent.
    It holds new batches back.       FETCH ->
    It commits a page.               <- PAGE
                                     STORED ->     After the last page, it deletes its copies.
    It delivers to the agent.        <- DONE

Nothing is handled until only one journal has it, so an interrupted move simply starts again, in either direction.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Coroutine, Iterable, Iterator
from contextlib import suppress
from itertools import count
from math import inf
from typing import Any, Final

from zmesh.base.incidents import IncidentKind
from zmesh.errors import JournalError
from zmesh.messaging.durable.acks import DurableBatchAcks
from zmesh.messaging.durable.batches import stored_span
from zmesh.messaging.durable.expiry import ttl_ms_of, wait_deadline
from zmesh.messaging.durable.locator import AgentLocator
from zmesh.messaging.durable.receiver import DurableInbox
from zmesh.messaging.durable.siblings.index import InboxIndex, end_of
from zmesh.messaging.durable.siblings.stopped import MachineJournals
from zmesh.messaging.durable.siblings.summary import JournalSummary
from zmesh.messaging.durable.spans import READ_AHEAD, read_payloads
from zmesh.messaging.durable.storage.message_table import SequenceEnd
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.protocol.durable.codec import (
    DurableBatch,
    DurableBatchOptions,
    DurableSpan,
    InboxMove,
    MovedSequence,
    MovedSpan,
    MoveStep,
)
from zmesh.messaging.protocol.durable.effects import ReceivedSpan, SequenceKey
from zmesh.messaging.protocol.durable.sender import BATCH_BYTES, RECORD_BYTES
from zmesh.messaging.runtime import NodeRuntime

# During a move, unanswered requests are repeated at this interval.
POLL_S: Final = 0.1
OFFER_S: Final = 1.0
# A move is given up after this long without progress, so that a suspended program cannot block another one.
MOVE_TIMEOUT_S: Final = 15.0
# The report of a fetch that was given up ends with one of these.
STUCK: Final = "check whether that node's program is suspended or stuck"
SHORT_TTL: Final = f"their TTL allows no longer wait, so use a longer one if the order matters, and {STUCK}"

# A move gets the messages about its agent through a queue of (node, message). None only ends the current poll.
Received = asyncio.Queue[tuple[str, InboxMove] | None]


class Fetch:
    """What the agent's node knows of one fetch, and when the TTLs of the messages that it holds back end it."""

    def __init__(self, request: InboxMove, lasts_until: float) -> None:
        self.request = request
        self.answers: dict[str, MoveStep] = {}
        # These siblings have sent pages. They keep their copies until their final answer.
        self.handing_over: dict[str, None] = {}
        self.ttl_deadline = inf
        self._lasts_until = lasts_until  # No TTL ends the fetch before this time.

    @property
    def ends_at(self) -> float:
        """When to give up for a TTL. A hand-over is not interrupted, because its pages would be handled twice."""
        if any(name not in self.answers for name in self.handing_over):
            return inf
        return max(self.ttl_deadline, self._lasts_until)


class InboxMoves:
    """Fetches an agent's sequences from this node's siblings, before the agent gets any durable message here.

    Each agent has at most one move at a time, in one direction, and gets no durable message meanwhile. Otherwise two
    nodes could each delete their copies because the other has them.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        locator: AgentLocator,
        inbox: DurableInbox,
        acks: DurableBatchAcks,
        machine: MachineJournals | None,
        ready_agents: Container[int],
        on_moved: Callable[[], None],
    ) -> None:
        """Without a ``machine``, this node only gives messages away. ``on_moved`` is called after each move."""
        self._runtime = runtime
        self._locator = locator
        self._inbox = inbox
        self._acks = acks
        self._machine = machine
        self._index = None if machine is None else InboxIndex(inbox, machine)
        self._ready_agents = ready_agents
        self._on_moved = on_moved
        self._ids = count(runtime.incarnation)
        self._moves: dict[int, asyncio.Task[None]] = {}
        self._received: dict[int, Received] = {}
        self._fetches: dict[int, Fetch] = {}
        self._offering: asyncio.Task[None] | None = None
        self._is_closed = False
        # No sibling has anything for these agents of this node.
        self.complete: set[int] = set()
        # For other agents, this says whether to store the batches that have waited. Later batches need a new fetch.
        self.may_store_once: dict[int, bool] = {}

    async def save_index(self) -> None:
        if self._index is not None:
            await self._index.save()

    def close(self) -> None:
        self._is_closed = True
        for task in (*self._moves.values(), self._offering):
            if task is not None:
                task.cancel()

    def serve(self, agent_id: int) -> None:
        """Start or stop delivering to an agent that has become ready, or is not ready any more."""
        self.complete.discard(agent_id)
        self.may_store_once.pop(agent_id, None)
        is_ready = agent_id in self._ready_agents
        if is_ready and self._inbox.machine.has_messages(agent_id):
            self._start_fetch(agent_id)
        self._inbox.serve(agent_id, is_present=is_ready and agent_id not in self._moves)

    def refused_among(self, agent_ids: Iterable[int]) -> list[int] | None:
        """Return the agents whose new messages must go back to their sender, or None to wait for ``on_moved``."""
        refused = []
        must_wait = False
        for agent_id in agent_ids:
            if self._new_home(agent_id) or self.may_store_once.get(agent_id) is False:
                refused.append(agent_id)
                continue
            if agent_id not in self.complete and agent_id not in self.may_store_once:
                self._start_fetch(agent_id)
            must_wait = must_wait or agent_id in self._moves
        return None if must_wait else refused

    def limit_fetch(self, agent_id: int, deadline: float) -> None:
        """Have an agent's fetch, if any, stop waiting for siblings at ``deadline``, which a message's TTL has set."""
        fetch = self._fetches.get(agent_id)
        if fetch is not None and deadline < fetch.ttl_deadline:
            fetch.ttl_deadline = deadline
            self._received[agent_id].put_nowait(None)

    def receive(self, node_id: str, move: InboxMove) -> None:
        agent_id = move.to_agent
        if not self._locator.shares_inboxes(self._runtime.node_id, node_id):
            return
        if move.step is MoveStep.FETCH:
            self._answer_fetch(node_id, move)
        elif move.step is MoveStep.OFFER:
            if self._is_here(agent_id):
                # The sibling gets time to answer, or a stream of messages with short TTLs would end every fetch.
                self._start_fetch(agent_id, min_wait_s=POLL_S)
        elif agent_id in self._received:
            self._received[agent_id].put_nowait((node_id, move))

    def _is_here(self, agent_id: int) -> bool:
        return self._locator.home_of(agent_id) == self._runtime.node_id

    def _new_home(self, agent_id: int) -> str | None:
        return self._locator.inbox_successor(self._runtime.node_id, agent_id)

    def _start(self, agent_id: int, move: Coroutine[Any, Any, None], *, is_fetch: bool) -> None:
        def finish(task: asyncio.Task[None]) -> None:
            del self._moves[agent_id]
            del self._received[agent_id]
            self._fetches.pop(agent_id, None)
            if task.cancelled() or self._is_closed:
                return
            if task.exception() is not None:
                self.may_store_once[agent_id] = True  # The failure is reported, and must not block the agent.
            if is_fetch:
                self._inbox.serve(agent_id, is_present=agent_id in self._ready_agents)
            else:
                self.serve(agent_id)
            self._on_moved()
            self.offer_soon()

        self.complete.discard(agent_id)
        self._inbox.serve(agent_id, is_present=False)
        self._received[agent_id] = asyncio.Queue()
        self._moves[agent_id] = self._runtime.tasks.spawn(move)
        self._moves[agent_id].add_done_callback(finish)

    # -- on the agent's node -------------------------------------------------------------------------------------------

    def _start_fetch(self, agent_id: int, min_wait_s: float = 0.0) -> None:
        if agent_id in self._moves:
            return
        if self._machine is not None and self._index is not None and not self._locator.has_random_id(agent_id):
            request = InboxMove(MoveStep.FETCH, agent_id, next(self._ids))
            fetch = self._fetches[agent_id] = Fetch(request, self._runtime.clock() + min_wait_s)
            self._start(agent_id, self._fetch(fetch, self._machine, self._index), is_fetch=True)
        elif self._is_here(agent_id):
            self.complete.add(agent_id)

    async def _fetch(self, fetch: Fetch, machine: MachineJournals, index: InboxIndex) -> None:
        request = fetch.request
        answers = fetch.answers
        agent_id = request.to_agent
        await self._limit_by_stored_messages(agent_id)
        timeout_s = self._runtime.with_min_wait(MOVE_TIMEOUT_S)
        deadline = self._runtime.clock() + timeout_s
        while missing := {name: each for name, each in (await machine.journals()).items() if name not in answers}:
            if not self._is_here(agent_id):
                # The siblings answer only the agent's node, so this node could not recognize duplicates.
                self.may_store_once[agent_id] = False
                return
            if self._runtime.clock() >= deadline:
                self._report_timeout(agent_id, missing, STUCK)
                break
            await index.claim(agent_id)
            try:
                for name, summary in missing.items():
                    if await self._ask(name, summary, request, machine):
                        answers[name] = MoveStep.DONE
                if await self._store_answers(fetch, missing):
                    deadline = self._runtime.clock() + timeout_s
            except JournalError as error:
                reason = f"cannot store the durable messages that agent {agent_id} has on another node: {error}"
                self._runtime.incidents.report(IncidentKind.JOURNAL_FAILED, source="moved messages", reason=reason)
                await asyncio.sleep(OFFER_S)
            if self._runtime.clock() >= fetch.ends_at:
                self._report_timeout(agent_id, (name for name in missing if name not in answers), SHORT_TTL)
                break
        await index.claim(agent_id)
        if self._is_here(agent_id) and MoveStep.IN_USE not in answers.values():
            self.complete.add(agent_id)
        else:
            self.may_store_once[agent_id] = True

    async def _limit_by_stored_messages(self, agent_id: int) -> None:
        """Take the TTLs in this node's inbox into account, because a fetch also holds back those messages."""
        with suppress(JournalError):
            await self._inbox.wait_until_stored(agent_id)
        machine = self._inbox.machine
        if machine.has_messages(agent_id):
            sequences = (key for key in machine.sequences if key.to_agent == agent_id)
            expiries = (span.expires_at for key in sequences for span in machine.waiting_spans(key))
            self.limit_fetch(agent_id, wait_deadline(self._runtime.clock(), expiries))

    async def _ask(
        self, name: str, summary: JournalSummary | None, request: InboxMove, machine: MachineJournals
    ) -> bool:
        """Ask a sibling for an agent's sequences. Returns True if there is no answer to wait for."""
        if summary is not None:
            if any(span.to_agent == request.to_agent for span in summary.inbox):
                machine.check_soon()
                return False
            await self._inbox.adopt(request.to_agent, [], summary.ends_of(request.to_agent))
            return True
        indexed = await machine.inbox_index_of(name)
        ends = None if indexed is None else indexed.get(request.to_agent, [])
        if ends is not None:
            await self._store(InboxMove(MoveStep.DONE, request.to_agent, sequences=ends))
            return True
        if not self._locator.is_up(name):
            return False  # The sibling is starting or stopping.
        if not self._locator.shares_inboxes(self._runtime.node_id, name):
            return True  # An earlier version keeps its messages for as long as it runs.
        self._acks.send_move(name, request)
        return False

    async def _store_answers(self, fetch: Fetch, asked: Iterable[str]) -> bool:
        """Store what arrives, until all have answered or are silent. Returns whether anything has arrived."""
        request = fetch.request
        answers = fetch.answers
        has_progressed = False
        while any(name not in answers for name in asked):
            timeout_s = min(POLL_S, fetch.ends_at - self._runtime.clock())
            received = await _next_within(self._received[request.to_agent], timeout_s)
            if received is None:
                break
            name, move = received
            if name not in asked or name in answers or move.request_id != request.request_id:
                continue
            await self._store(move)
            has_progressed = True
            if move.step is MoveStep.PAGE:
                fetch.handing_over[name] = None
                self._acks.send_move(name, InboxMove(MoveStep.STORED, move.to_agent, move.request_id, move.page_id))
            else:
                answers[name] = move.step
        return has_progressed

    async def _store(self, move: InboxMove) -> None:
        spans = []
        ends = {}
        wall_ms = self._runtime.wall_ms()
        for sequence in move.sequences:
            key = SequenceKey(sequence.journal_id, move.to_agent, sequence.priority)
            ends[key] = SequenceEnd(sequence.last, sequence.producers)
            batch = DurableBatch(sequence.journal_id, [])
            for moved in sequence.spans:
                # The sibling has checked the origin already.
                spans.append(stored_span(batch, moved.span, moved.options, moved.from_node, wall_ms, is_own=True))
        await self._inbox.adopt(move.to_agent, spans, ends)

    def _report_timeout(self, agent_id: int, names: Iterable[str], advice: str) -> None:
        for name in names:
            reason = (
                f"node {name} may have earlier durable messages for agent {agent_id}, but has not handed them over, "
                f"so the agent gets newer ones first: {advice}"
            )
            self._runtime.incidents.report(IncidentKind.MESSAGES_ELSEWHERE, source=name, reason=reason)

    # -- on a former node ----------------------------------------------------------------------------------------------

    def offer_soon(self) -> None:
        """Call this when agents may have moved, or when absent agents have got messages."""
        if (self._offering is None or self._offering.done()) and self._moved_agents():
            self._offering = self._runtime.tasks.spawn(self._offer())

    def _moved_agents(self) -> dict[int, str]:
        """Map each agent that has left messages here to its new node."""
        machine = self._inbox.machine
        homes = {
            key.to_agent: self._new_home(key.to_agent)
            for key in machine.sequences
            if key.to_agent not in self._ready_agents and machine.last_ended(key) < machine.accepted(key)
        }
        return {agent_id: node_id for agent_id, node_id in homes.items() if node_id is not None}

    async def _offer(self) -> None:
        while moved := self._moved_agents():
            for agent_id, node_id in moved.items():
                if agent_id not in self._moves and not self._inbox.machine.is_delivering(agent_id):
                    self._acks.send_move(node_id, InboxMove(MoveStep.OFFER, agent_id))
            await asyncio.sleep(OFFER_S)

    def _answer_fetch(self, node_id: str, request: InboxMove) -> None:
        """Answer if that is possible now. The request is repeated until then."""
        agent_id = request.to_agent
        is_busy = self._inbox.machine.is_delivering(agent_id) or self._inbox.is_storing_for(agent_id)
        if self._is_here(agent_id):
            self._acks.send_move(node_id, InboxMove(MoveStep.IN_USE, agent_id, request.request_id))
        elif self._new_home(agent_id) == node_id and not is_busy and agent_id not in self._moves:
            self._start(agent_id, self._hand_over(node_id, request), is_fetch=False)

    async def _hand_over(self, node_id: str, request: InboxMove) -> None:
        agent_id = request.to_agent
        # After either error, the remaining messages stay here, and are offered again.
        with suppress(JournalError, TimeoutError):
            ends = []
            for key in map(SequenceKey._make, self._inbox.table.sequences_of(agent_id)):
                sequence = OutgoingSequence(self._runtime, self._inbox, key)
                if sequence.spans:
                    await sequence.plan()
                    for page in sequence.pages():
                        await self._send_page(node_id, request, [await sequence.read(page)])
                    await self._inbox.give_up(key, sequence.spans, sequence.remaining_last)
                ends.append(sequence.end)
                if len(ends) == READ_AHEAD:
                    await self._send_page(node_id, request, ends)
                    ends = []
            self._acks.send_move(node_id, InboxMove(MoveStep.DONE, agent_id, request.request_id, sequences=ends))
            if self._index is not None:
                await self._index.release(agent_id)

    async def _send_page(self, node_id: str, request: InboxMove, sequences: list[MovedSequence]) -> None:
        """Return when the agent's node has committed a page. Raises ``TimeoutError``, also if the agent has left."""
        agent_id = request.to_agent
        page_id = next(self._ids)
        self._acks.send_move(node_id, InboxMove(MoveStep.PAGE, agent_id, request.request_id, page_id, sequences))
        confirmation = node_id, InboxMove(MoveStep.STORED, agent_id, request.request_id, page_id)
        # The shorter timeout leaves time for another try, before the agent's node gives up.
        deadline = self._runtime.clock() + self._runtime.with_min_wait(MOVE_TIMEOUT_S) / 3
        while await _next_within(self._received[agent_id], POLL_S) != confirmation:
            if self._new_home(agent_id) != node_id or self._runtime.clock() >= deadline:
                raise TimeoutError


async def _next_within(queue: Received, timeout_s: float) -> tuple[str, InboxMove] | None:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            return await queue.get()
    return None


class OutgoingSequence:
    """The waiting messages of one sequence, as a former node sends them."""

    def __init__(self, runtime: NodeRuntime, inbox: DurableInbox, key: SequenceKey) -> None:
        self._runtime = runtime
        self._inbox = inbox
        self._key = key
        self.spans = sorted(inbox.machine.waiting_spans(key), key=lambda span: span.first)
        self.end = end_of(inbox, key)
        # The sequence ends at this number here, once the messages have moved.
        self.remaining_last = self.end.last

    async def plan(self) -> None:
        """Choose ``remaining_last``. Raises ``JournalError``.

        This node must forget that it has had the work items. It would otherwise report them as gone, and their sender
        would tell the new node to drop them. If a later dead letter needs its number, they stop being reassignable.
        """
        first_item = next((span.first for span in self.spans if span.is_reassignable), None)
        if first_item is None:
            return
        for letter in await self._inbox.dead_letters():
            entry = letter.message
            if (entry.journal_id, entry.to_agent, entry.priority) == self._key and entry.number >= first_item:
                return
        self.remaining_last = first_item - 1

    def pages(self) -> Iterator[list[ReceivedSpan]]:
        page: list[ReceivedSpan] = []
        page_bytes = 0
        for span in self.spans:
            stored = self._inbox.spans.by_row.get(span.row)
            size = RECORD_BYTES * span.length + (stored.payload_bytes if stored else 0)
            if page and (page_bytes + size > BATCH_BYTES or len(page) == READ_AHEAD):
                yield page
                page = []
                page_bytes = 0
            page.append(span)
            page_bytes += size
        yield page

    async def read(self, page: list[ReceivedSpan]) -> MovedSequence:
        """Read a page, without what has expired meanwhile. The journal reports damaged rows, and leaves them out."""
        payloads = await read_payloads(self._inbox.table, [span.row for span in page])
        moved = []
        for span in page:
            stored = self._inbox.spans.by_row.get(span.row)
            if stored is not None and span.row in payloads and stored.first <= span.last:
                # The row may still begin with messages that have ended.
                remaining = payloads[span.row][-len(stored.senders) :]
                moved.append(self._as_moved(stored.part(max(span.first, stored.first), span.last, remaining)))
        return MovedSequence(self._key.journal_id, self._key.priority, page[-1].last, self.end.producers, moved)

    def _as_moved(self, part: StoredSpan) -> MovedSpan:
        span = DurableSpan(
            part.to_agent,
            part.priority,
            part.first,
            after=0,
            senders=part.senders,
            message_type=part.message_type,
            timestamp=part.timestamp_ms,
            ttl_ms=ttl_ms_of(part, self._runtime) if part.expires_ms else 0,
            message_id=part.message_id,
            payloads=part.payloads or [],
            group=part.group,
            is_reassignable=part.is_reassignable and part.first > self.remaining_last,
            trace=part.trace,
        )
        options = DurableBatchOptions(
            at=0,
            producer_id=part.producer_id,
            oldest=0,
            target=part.target,
            attempts=max(0, part.earlier_attempts),
            # As after any restart, one of the messages may have killed the last process.
            is_poison_candidate=True,
            origin=part.origin,
            encoding=part.encoding,
            pin=part.pin,
        )
        return MovedSpan(part.from_node, span, options)
