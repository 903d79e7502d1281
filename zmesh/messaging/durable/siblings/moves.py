"""Moves an agent's durable messages to its new node, when the agent restarts on another node of its machine.

Whole sequences move, with their numbers and producers. The new node therefore keeps their order, and detects duplicates
exactly as the former node would have. The frames are in docs/spec/07-durable.md, section 9.

    the agent's node                               the former node
                                     <- OFFER      It has messages for the agent.
    It holds new batches back.       FETCH ->
    It commits a page.               <- PAGE
                                     STORED ->     After the last page, it deletes its copies.
    It delivers to the agent.        <- DONE

No message is delivered while both journals have it, so an interrupted move can restart, in either direction.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Container, Coroutine, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import count
from math import inf
from typing import Any, Final

from zmesh.base.incidents import IncidentKind
from zmesh.errors import JournalError
from zmesh.messaging.durable.acks import DurableBatchAcks
from zmesh.messaging.durable.batches import stored_span, wire_ids
from zmesh.messaging.durable.expiry import ttl_ms_of, wait_deadline
from zmesh.messaging.durable.locator import AgentLocator
from zmesh.messaging.durable.receiver import DurableInbox
from zmesh.messaging.durable.siblings.index import InboxIndex, SiblingFile, end_of, may_know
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
# Work that visits all moves, or the whole index, is delayed by this much per agent, to limit its share of the CPU.
PAUSE_PER_AGENT_S: Final = 0.0002
# At most this many fetches send requests concurrently. With more, each would be so slow that it could time out.
MAX_ASKING: Final = 128
# All fetches together repeat at most one request per interval, so that retries cannot overload a slow sibling.
REPEAT_GAP_S: Final = 0.0125
# A move is abandoned after this long without progress, so that a suspended program cannot block another one.
MOVE_TIMEOUT_S: Final = 15.0
# The incident of an abandoned fetch ends with one of these remedies.
STUCK: Final = "check whether that node's program is suspended or stuck"
SHORT_TTL: Final = f"their TTL allows no longer wait, so use a longer one if the order matters, and {STUCK}"

# A move receives its protocol messages through a queue of (node, message). None only wakes the move's task.
Received = asyncio.Queue[tuple[str, InboxMove] | None]


class Fetch:
    """The state of one fetch on the agent's node: the siblings' answers, and the deadlines.

    The agent's other messages wait during a fetch, so their TTLs can end it before its timeout.
    """

    def __init__(self, request: InboxMove, lasts_until: float) -> None:
        self.request = request
        self.answers: dict[str, MoveStep] = {}
        # These siblings have sent pages. They keep their copies until their final answer.
        self.handing_over: dict[str, None] = {}
        self.ttl_deadline = inf
        self.gives_up_at = inf  # Progress postpones this time.
        self._lasts_until = lasts_until  # No TTL ends the fetch before this time.

    @property
    def ends_at(self) -> float:
        """When a TTL ends the fetch. A hand-over is never interrupted, because its pages would be handled twice."""
        if any(name not in self.answers for name in self.handing_over):
            return inf
        return max(self.ttl_deadline, self._lasts_until)


class InboxMoves:
    """Fetches an agent's sequences from this node's siblings, before the agent gets any durable message here.

    A *move* is a fetch on the agent's node, and a hand-over on the former node. This class does both.

    Each agent has at most one move at a time, in one direction, and gets no durable message meanwhile. Otherwise two
    nodes could each delete their copies because the other has them.

    Most agents have no sequence on a sibling. The first message therefore triggers one lookup in the siblings' files,
    for all agents that have registered so far. Only the agents that it finds there need a fetch.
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
        """Without a ``machine``, this node never fetches. ``on_moved`` is called soon after a move."""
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
        # These fetches exceed ``MAX_ASKING``. They read the siblings' files, but send no requests yet.
        self._queued: OrderedDict[int, None] = OrderedDict()
        self._progress_at = -inf
        # These ready agents wait for the next lookup, and for the current one.
        self._next_lookup: dict[int, None] = {}
        self._current_lookup: dict[int, None] = {}
        # The latest task of each kind of background work.
        self._background: dict[str, asyncio.Task[None]] = {}
        self._is_closed = False
        # These local agents need no fetch, because no sibling has a sequence for them.
        self.complete: set[int] = set()
        # After an incomplete fetch, this says whether to store the batches that have waited. Later ones fetch again.
        self.may_store_once: dict[int, bool] = {}

    async def save_index(self) -> None:
        if self._index is not None:
            await self._index.save()

    def close(self) -> None:
        self._is_closed = True
        for task in (*self._moves.values(), *self._background.values()):
            task.cancel()

    def serve(self, agent_id: int) -> None:
        """Start or stop delivering to an agent, after it has entered or left ``ready_agents``."""
        self._mark_incomplete(agent_id)
        self.may_store_once.pop(agent_id, None)
        is_ready = agent_id in self._ready_agents
        if self._index is not None and agent_id not in self._moves:
            if not is_ready:
                if self._index.is_claimed(agent_id) and not self._inbox.table.sequences_of(agent_id):
                    self._release(agent_id, self._index)
            elif self._inbox.machine.has_messages(agent_id):
                self._start_fetch(agent_id)
            elif not self._locator.has_random_id(agent_id):
                self._next_lookup[agent_id] = None
        self._inbox.serve(agent_id, is_present=is_ready and agent_id not in self._moves)

    def refused_among(self, agent_ids: Iterable[int]) -> list[int] | None:
        """Return the agents whose new messages must go back to their sender.

        None means that a lookup or a move must finish first. The caller asks again after ``on_moved``.
        """
        refused = []
        must_wait = False
        for agent_id in agent_ids:
            if self._new_home(agent_id) or self.may_store_once.get(agent_id) is False:
                refused.append(agent_id)
                continue
            if self._index is not None and (agent_id in self._next_lookup or agent_id in self._current_lookup):
                self._ensure_running("lookup", partial(self._look_up, self._index))
                must_wait = True
            elif agent_id not in self.complete and agent_id not in self.may_store_once:
                self._start_fetch(agent_id)
            must_wait = must_wait or agent_id in self._moves
        return None if must_wait else refused

    def limit_fetch(self, agent_id: int, deadline: float) -> None:
        """End an agent's fetch, if it has one, by ``deadline``, so that a waiting message does not expire."""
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

    @property
    def _asking(self) -> int:
        return len(self._fetches) - len(self._queued)

    def _mark_incomplete(self, agent_id: int) -> None:
        self.complete.discard(agent_id)
        self._next_lookup.pop(agent_id, None)
        self._current_lookup.pop(agent_id, None)

    def _ensure_running(self, kind: str, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        if not self._is_closed and (kind not in self._background or self._background[kind].done()):
            self._background[kind] = self._runtime.tasks.spawn(work())

    def _start(self, agent_id: int, move: Coroutine[Any, Any, None], *, is_fetch: bool) -> None:
        def finish(task: asyncio.Task[None]) -> None:
            del self._moves[agent_id]
            del self._received[agent_id]
            self._fetches.pop(agent_id, None)
            self._queued.pop(agent_id, None)
            if self._queued and self._asking < MAX_ASKING:
                next_agent, _ = self._queued.popitem(last=False)
                self._received[next_agent].put_nowait(None)
            if task.cancelled() or self._is_closed:
                return
            if task.exception() is not None:
                self.may_store_once[agent_id] = True  # The failure is reported, and must not block the agent.
            if is_fetch:
                self._inbox.serve(agent_id, is_present=agent_id in self._ready_agents)
            else:
                self.serve(agent_id)
            if self._moves:
                self._ensure_running("report", self._report_moves)
            else:
                self._on_moved()
            if agent_id not in self._ready_agents and self._inbox.machine.has_messages(agent_id):
                self.offer_soon()

        self._mark_incomplete(agent_id)
        self._inbox.serve(agent_id, is_present=False)
        self._received[agent_id] = asyncio.Queue()
        self._moves[agent_id] = self._runtime.tasks.spawn(move)
        self._moves[agent_id].add_done_callback(finish)

    async def _report_moves(self) -> None:
        await asyncio.sleep(len(self._moves) * PAUSE_PER_AGENT_S)
        self._on_moved()

    # -- on the agent's node -------------------------------------------------------------------------------------------

    async def _look_up(self, index: InboxIndex) -> None:
        self._current_lookup = self._next_lookup
        self._next_lookup = {}
        try:
            await index.claim(self._current_lookup)
            files = (await index.siblings.read()).values()
            for agent_id in self._current_lookup:
                if not any(may_know(file, agent_id) for file in files):
                    self.complete.add(agent_id)
        finally:
            self._current_lookup = {}
            if not self._is_closed:
                self._runtime.loop.call_soon(self._on_moved)

    def _start_fetch(self, agent_id: int, min_wait_s: float = 0.0) -> None:
        if agent_id in self._moves:
            return
        if self._machine is not None and self._index is not None and not self._locator.has_random_id(agent_id):
            request = InboxMove(MoveStep.FETCH, agent_id, next(self._ids))
            if self._asking >= MAX_ASKING:
                self._queued[agent_id] = None
            fetch = self._fetches[agent_id] = Fetch(request, self._runtime.clock() + min_wait_s)
            self._start(agent_id, self._fetch(fetch, self._machine, self._index), is_fetch=True)
        elif self._is_here(agent_id):
            self.complete.add(agent_id)

    async def _fetch(self, fetch: Fetch, machine: MachineJournals, index: InboxIndex) -> None:
        answers = fetch.answers
        agent_id = fetch.request.to_agent
        await self._limit_by_stored_messages(agent_id)
        timeout_s = self._runtime.with_min_wait(MOVE_TIMEOUT_S)
        fetch.gives_up_at = self._runtime.clock() + timeout_s
        while missing := {name: each for name, each in (await index.siblings.read()).items() if name not in answers}:
            if not self._is_here(agent_id):
                # The siblings answer only the agent's node, so this node could not recognize duplicates.
                self.may_store_once[agent_id] = False
                return
            if self._runtime.clock() >= fetch.gives_up_at:
                self._report_timeout(agent_id, missing, STUCK)
                break
            await index.claim([agent_id])
            try:
                await self._poll(fetch, missing, machine, timeout_s)
            except JournalError as error:
                name = self._runtime.agent_names.of(agent_id)
                reason = f"cannot store the durable messages that {name} has on another node: {error}"
                self._runtime.incidents.report(IncidentKind.JOURNAL_FAILED, source="moved messages", reason=reason)
                await asyncio.sleep(OFFER_S)
            if self._runtime.clock() >= fetch.ends_at:
                self._report_timeout(agent_id, (name for name in missing if name not in answers), SHORT_TTL)
                break
        await index.claim([agent_id])
        if self._is_here(agent_id) and MoveStep.IN_USE not in answers.values():
            self.complete.add(agent_id)
        else:
            self.may_store_once[agent_id] = True

    async def _poll(
        self, fetch: Fetch, missing: Mapping[str, SiblingFile], machine: MachineJournals, timeout_s: float
    ) -> None:
        """Ask the missing siblings once, and wait for their answers. A queued fetch waits for its turn instead."""
        agent_id = fetch.request.to_agent
        for name, file in missing.items():
            if await self._ask(name, file, fetch.request, machine):
                fetch.answers[name] = MoveStep.DONE
        if agent_id in self._queued and any(name not in fetch.answers for name in missing):
            left_s = min(fetch.gives_up_at, fetch.ends_at) - self._runtime.clock()
            await _next_within(self._received[agent_id], left_s)
            # A queued fetch does not time out while the fetches before it make progress.
            fetch.gives_up_at = max(fetch.gives_up_at, self._progress_at + timeout_s)
        elif await self._store_answers(fetch, missing):
            self._progress_at = self._runtime.clock()
            fetch.gives_up_at = self._progress_at + timeout_s

    async def _limit_by_stored_messages(self, agent_id: int) -> None:
        """Limit a fetch by the TTLs of the messages in this node's inbox, because those wait for it too."""
        with suppress(JournalError):
            await self._inbox.wait_until_stored(agent_id)
        machine = self._inbox.machine
        if machine.has_messages(agent_id):
            sequences = map(SequenceKey._make, self._inbox.table.sequences_of(agent_id))
            expiries = (span.expires_at for key in sequences for span in machine.waiting_spans(key))
            self.limit_fetch(agent_id, wait_deadline(self._runtime.clock(), expiries))

    async def _ask(self, name: str, file: SiblingFile, request: InboxMove, machine: MachineJournals) -> bool:
        """Get an agent's sequences from a sibling's file, or request them. Returns True if that sibling is done."""
        if isinstance(file, JournalSummary):
            if request.to_agent in file.agents_with_messages:
                machine.check_soon()
                return False
            await self._inbox.adopt(request.to_agent, [], file.ends_of(request.to_agent))
            return True
        ends = None if file is None else file.get(request.to_agent, [])
        if ends is not None:
            await self._store(InboxMove(MoveStep.DONE, request.to_agent, sequences=ends))
            return True
        if not self._locator.is_up(name):
            return False  # The sibling is starting or stopping.
        if not self._locator.shares_inboxes(self._runtime.node_id, name):
            return True  # A client or an ephemeral node hands nothing over.
        if request.to_agent not in self._queued:
            self._acks.send_move(name, request)
        return False

    async def _store_answers(self, fetch: Fetch, asked: Iterable[str]) -> bool:
        """Store pages and answers, until all siblings have answered or a poll times out. Returns whether any came."""
        request = fetch.request
        answers = fetch.answers
        has_progressed = False
        while any(name not in answers for name in asked):
            poll_s = max(POLL_S, self._asking * REPEAT_GAP_S)
            timeout_s = min(poll_s, min(fetch.gives_up_at, fetch.ends_at) - self._runtime.clock())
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
            batch = DurableBatch(sequence.journal_id, producer_id=0)  # Each span's options name its own producer.
            for moved in sequence.spans:
                # The sibling has checked the origin already.
                spans.append(stored_span(batch, moved.span, moved.options, moved.from_node, wall_ms, is_own=True))
        await self._inbox.adopt(move.to_agent, spans, ends)

    def _report_timeout(self, agent_id: int, names: Iterable[str], advice: str) -> None:
        for name in names:
            reason = (
                f"node {name} may have earlier durable messages for {self._runtime.agent_names.of(agent_id)}, but has "
                f"not handed them over, so the agent gets newer ones first: {advice}"
            )
            self._runtime.incidents.report(IncidentKind.MESSAGES_ELSEWHERE, source=name, reason=reason)

    # -- on a former node ----------------------------------------------------------------------------------------------

    def offer_soon(self) -> None:
        """Offer stored messages to their agents' new nodes. Call this when agents move, or absent ones get messages."""
        if self._inbox.machine.sequences:
            self._ensure_running("offer", self._offer)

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
        await asyncio.sleep(len(self._inbox.machine.sequences) * PAUSE_PER_AGENT_S)
        offered: dict[int, None] = {}  # The oldest offer comes first.
        while moved := self._moved_agents():
            # Only some offers are repeated each time, because many repeats would slow the moves down.
            offered = dict.fromkeys([agent_id for agent_id in offered if agent_id in moved][MAX_ASKING:])
            for agent_id, node_id in moved.items():
                if not (agent_id in offered or agent_id in self._moves or self._inbox.machine.is_delivering(agent_id)):
                    offered[agent_id] = None
                    self._acks.send_move(node_id, InboxMove(MoveStep.OFFER, agent_id))
            await asyncio.sleep(OFFER_S)

    def _answer_fetch(self, node_id: str, request: InboxMove) -> None:
        """Refuse the fetch, or begin the hand-over. A request that comes too early is ignored, and is repeated."""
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
                self._release(agent_id, self._index)

    def _release(self, agent_id: int, index: InboxIndex) -> None:
        index.release(agent_id)
        self._ensure_running("save", partial(self._save_releases, index))

    async def _save_releases(self, index: InboxIndex) -> None:
        # An outdated claim only causes a needless question, so many releases can share a write.
        while index.is_changed:
            await asyncio.sleep(POLL_S + len(index) * PAUSE_PER_AGENT_S)
            await index.save()

    async def _send_page(self, node_id: str, request: InboxMove, sequences: list[MovedSequence]) -> None:
        """Send a page, and wait until it is committed. Raises ``TimeoutError``, also if the agent leaves its node."""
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
    """Splits the waiting messages of one sequence into the pages of a hand-over."""

    def __init__(self, runtime: NodeRuntime, inbox: DurableInbox, key: SequenceKey) -> None:
        self._runtime = runtime
        self._inbox = inbox
        self._key = key
        self.spans = sorted(inbox.machine.waiting_spans(key), key=lambda span: span.first)
        self.end = end_of(inbox, key)
        # The sequence's last number on this node, after the messages have moved.
        self.remaining_last = self.end.last

    async def plan(self) -> None:
        """Choose ``remaining_last``. Raises ``JournalError``.

        The sequence is truncated before its first work item. This node would otherwise report the items as gone, and
        their sender would tell the new node to drop them. A later dead letter prevents the truncation, because it keeps
        its number. The items then move as ordinary messages, which cannot be reassigned.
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
        """Read a page's payloads. Expired messages are left out, and so are damaged rows, which the journal reports."""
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
            message_id=wire_ids(part),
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
