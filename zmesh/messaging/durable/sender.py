"""Durable messages at their sender: stored in the journal, then posted to the nodes that have their agents.

``DurableOutbox.submit`` adds a message to a run, and what was submitted in one turn of the event loop is stored
together. ``messaging/protocol/durable.py`` decides when a run leaves, in a Post with others, and ``DurableBatchQueues``
carries Posts over the links. The receiving node answers with notes: what it keeps, and what was handled.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, groupby, pairwise, repeat
from operator import attrgetter, sub
from typing import Any, Final, Protocol

import msgspec
from msgspec import Struct

from zmesh.base.incidents import IncidentKind
from zmesh.base.model import Capability, MessageState, message_sources
from zmesh.base.process.loop import wait_for_callback
from zmesh.base.process.timers import earliest
from zmesh.base.sqlite.journal import Done
from zmesh.errors import JournalError, NetworkError, ProtocolViolation, UsageError
from zmesh.messaging.context import NodeContext
from zmesh.messaging.durable.receipts import SPARE, DurableReceipts
from zmesh.messaging.durable.sender_epochs import UNKNOWN
from zmesh.messaging.durable.shipping import DurableBatchQueues, Payloads
from zmesh.messaging.durable.tables import MAX_NUMBER, MessageJournal, OutboxTable, SpanTable, StoredSpan
from zmesh.messaging.links.receipts import Receipt
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.durable import (
    ENDED,
    RECORD_BYTES,
    RUN_BYTES,
    DurableSender,
    ForgetMessages,
    RemovalCause,
    SendDurableBatch,
    SenderEffect,
    SentSpan,
)
from zmesh.messaging.protocol.frames import (
    MAX_DURABLE_BATCH,
    MAX_TARGET_CHARS,
    SEALED,
    AssignmentUpdate,
    DurableBatch,
    DurableBatchAck,
    DurableBatchOptions,
    DurableOutcome,
    DurableRecord,
    SequencePosition,
    SequenceSpan,
    TracedDurableRecord,
)
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.protocol.work_queue import AbsenceTracker, AssignedWork, Reachability, ranges_of
from zmesh.messaging.routes.router import KEYED

CACHED_BYTES: Final = 16 * 1024 * 1024  # payloads kept in memory; others are read from the journal when they are needed
MOVED_AT_ONCE: Final = 16  # runs that are moved to another agent, of up to 1 MiB each
RETRY_S: Final = 1.0  # between two attempts to use a disk that fails
GATHER_S: Final = 0.02  # between two deletions of a busy node, so that most commits change fewer pages

LOOK_S: Final = 0.5  # between two checks of who is away
# A member of a queue gets twice as many messages in advance as it has finished between two checks. The others wait
# here, where they can still go to other members.
LEAST_AHEAD = 2
MOST_AHEAD = 4096
TOGETHER: Final = 8  # messages to a queue that share a run at most, because a run goes to one member
MAX_MOVED_AWAY: Final = 10_000  # streams
MOVED_TO_IDLE: Final = 10_000  # messages, at each check
ASK_S: Final = 5.0  # between two questions to a node about its progress
MOVED_AT_LEAST: Final = 64  # of the messages behind a long job; of more, half stay, because it may end soon
MOST_TAKEN: Final = MAX_NUMBER - (1 << 40)  # a node that claims a higher number would leave a stream too few


class GroupQueue(Struct, frozen=True, tag="queue"):
    """A queue of a group, or of the groups that a pattern names."""

    pattern: str
    name: str


AnyOf = Capability | GroupQueue  # what a message was sent to, if any of several agents may have it


def text_of(wanted: AnyOf) -> str:
    """The text that the journal stores."""
    return msgspec.json.encode(wanted).decode()


def is_queue(text: str) -> bool:
    """Whether ``text_of`` was given a queue."""
    return text.startswith('{"type"')


def wanted_of(text: str) -> AnyOf:
    """The inverse of ``text_of``."""
    kind: type[Any] = GroupQueue if is_queue(text) else Capability
    wanted: AnyOf = msgspec.json.decode(text, type=kind)
    return wanted


def may_overtake(text: str) -> bool:
    """Whether messages to a result of ``text_of`` may leave an agent that is there. A key binds them to it."""
    wanted = wanted_of(text)
    return isinstance(wanted, GroupQueue) or wanted.choice not in KEYED


def new_epoch() -> int:
    """48 random bits, which begin the ids of this process's messages."""
    return int(message_sources.get()[1]()[-12:], 16) or 1


class AgentLocator(Protocol):
    """What durable messages need to know of the mesh."""

    def home_of(self, agent_id: int) -> str | None:
        """The node of an agent, this one included."""

    def reachability(self, agent_id: int) -> Reachability:
        """Whether an agent is present, or why not."""

    def stand_in(self, wanted: AnyOf, from_agent: int) -> int | None:
        """An agent that may take a message to ``wanted``; None if none is present."""

    def workers(self, wanted: AnyOf, from_agent: int) -> list[int]:
        """All agents that are present, and may take a message to ``wanted``."""

    def is_there(self, node_id: str) -> bool:
        """Whether a node is up, as far as this one knows."""

    def shares_work(self, node_id: str) -> bool:
        """Whether the node supports messages that their sender keeps too. Earlier versions do not."""

    def knows_no_epochs(self, agent_id: int) -> bool:
        """Whether the agent is, or was last, on a node of a version up to 0.3.0."""

    def may_pass_on(self, job: StoredSpan, to_agent: int) -> bool:
        """Whether the policy lets this node give a job of another node to that agent."""

    def may_hear(self, agent_id: int, group: str) -> bool:
        """Whether the policy still lets a member get the messages of a group."""

    def may_reach(self, node_id: str, from_agent: int, to_agent: int, group: str, is_sealed: bool) -> bool | None:
        """Whether the policy lets that agent send to ``to_agent``, or publish to ``group``. None: not known now."""


class SubmittedSpan:
    """Messages that are stored together, and the futures of their receipts."""

    __slots__ = ("futures", "part", "prefix", "replaces", "room", "stored", "ttl_ms")

    def __init__(self, stored: StoredSpan, ttl_ms: int, replaces: SentSpan | None = None) -> None:
        self.stored = stored
        self.ttl_ms = ttl_ms
        self.replaces = replaces  # the run of another agent that these messages were in before
        self.part = None if replaces is None else replaces._replace(first=stored.first, last=stored.last)  # of it
        self.futures: list[asyncio.Future[Receipt]] = []
        self.room = RUN_BYTES
        self.prefix = ""  # of the ids that are given when it is stored


class DurableOutbox:
    """The durable messages that this node has promised to send. Used on the loop's thread."""

    def __init__(
        self,
        runtime: NodeContext,
        journal: MessageJournal,
        limit_bytes: int,
        *,
        mesh: AgentLocator,
        takeover_s: float,
        link_to: Callable[[str], Outbox],
        deliver_here: Callable[[DurableBatch], None],
        tell: Callable[[str, DurableBatchAck], None],
    ) -> None:
        """Reads the journal, which blocks.

        ``takeover_s`` is how long a silent node keeps the work that it has stored. ``deliver_here`` gets the Posts to
        this node itself, ``tell`` the notes to others.
        """
        self._runtime = runtime
        self._mesh = mesh
        self._tell = tell
        # Runs that any of several agents may take, by the chosen agent and what they were sent to.
        self._movable: dict[tuple[int, str], dict[SentSpan, None]] = {}
        self._moving: dict[SentSpan, None] = {}  # runs that are being moved to another agent
        self._shared = AssignedWork()
        self._absence_tracker = AbsenceTracker(takeover_s)
        self.backlog: Counter[int] = Counter()  # their unfinished messages, by agent
        self._queued: Counter[int] = Counter()  # those of them that were sent to queues
        self._unstored: Counter[int] = Counter()  # like ``backlog``, for messages that are not stored yet
        self._ahead: dict[int, int] = {}  # how many an agent may have in advance
        self._done: Counter[int] = Counter()  # messages finished since the last check, by agent
        self._is_leaving = False
        self._has_news = asyncio.Event()  # a note has arrived
        # Streams (agent, priority) with messages that were moved to another agent, but may be on the disk of the first
        # one's node: the last of their numbers, and that node.
        self._moved_away: dict[tuple[int, int], tuple[int, str]] = {}
        self._look_at = 0.0  # when to check who is away, and how fast the others are
        self._ask_at = 0.0
        self._journal_id = journal.journal_id  # a note that has it is about messages of this node
        self._epoch = new_epoch()
        # Streams whose receivers have other messages under their numbers: the first of these numbers, and the last.
        self._taken: dict[tuple[int, int], tuple[int, int]] = {}
        self._is_renumbering = False  # nothing else gets numbers meanwhile
        self._busy: dict[tuple[int, int], int] = {}  # by stream: the job that was found to hold up the others
        self._limit_bytes = limit_bytes
        self.table = OutboxTable(journal, runtime.wall_ms())
        self.machine = DurableSender(self._shared.last_stored)
        self._last_numbers = self.table.last_numbers
        self._runs: dict[SentSpan, StoredSpan] = {}
        self._cached_bytes = 0
        self.held_bytes = 0
        self._submitted: list[SubmittedSpan] = []  # in this turn of the loop
        self._open: dict[tuple[int, int], SubmittedSpan] = {}  # the last one for each agent and priority
        self._to_delete: list[StoredSpan] = []  # to be deleted at the end of this turn of the loop
        # The same at the end of ``GATHER_S``, or None: if these are sent again, they are only duplicates.
        self._kept: list[StoredSpan] | None = None
        self._damaged: dict[tuple[int, int, int], int] = {}  # by the last number of a damaged run: the number before it
        self._posts = DurableBatchQueues(
            runtime, link_to, deliver_here, self._in_memory, self._read, self._make_post, self._connection_lost
        )
        self._tidy_at = SPARE  # agents known to the machine, before idle ones are forgotten
        self._receipts = DurableReceipts(runtime.loop, self.machine.is_out)
        self._restored = self.table.load_now()

    def start(self) -> None:
        now = self._runtime.clock()
        wall_ms = self._runtime.wall_ms()
        runs = []
        for stored in self._restored:
            run = self._enter(stored)
            self.held_bytes += stored.payload_bytes
            runs.append((run, stored.payload_bytes, on_clock(stored.expires_ms, now, wall_ms)))
        self._restored = []
        self._do(self.machine.restore(now, runs, self._last_numbers))
        self.mesh_changed()

    def close(self, error: NetworkError) -> None:
        """End the receipts, because the node leaves. Its next process sends what is in the journal."""
        self._receipts.close(error)

    # -- storing -------------------------------------------------------------------------------------------------------

    def submit(
        self,
        from_agent: int,
        to_agent: int,
        priority: int,
        message_type: int,
        ttl_ms: int,
        payload: bytes,
        to: str,
        group: str = "",
    ) -> asyncio.Future[Receipt]:
        """Store a message. The future is done once it is on the disk. Raises ``JournalError``.

        ``to`` is a result of ``text_of``, or "" for a message to this agent alone. ``group`` is where it was published.
        """
        size = len(payload)
        trace = self._runtime.tracing.headers()
        if self.held_bytes + size > self._limit_bytes:
            self.check_room(size)
        self.held_bytes += size
        run = self._open.get((to_agent, priority))
        if (
            run is None
            or run.room < size
            or run.ttl_ms != ttl_ms
            or run.stored.message_type != message_type
            or run.stored.second_text != to
            or trace is not None  # each has its own
            or run.stored.trace is not None
            or run.stored.group != group
            or (group and to and len(run.futures) >= TOGETHER)
            or (message_type >= SEALED and run.stored.senders[0] != from_agent)  # it is opened with its sender's name
        ):
            wall_ms = self._runtime.wall_ms()
            expires_ms = wall_ms + ttl_ms if ttl_ms else 0
            stored = StoredSpan(
                to_agent,
                priority,
                0,
                0,
                [],
                message_type,
                "",
                wall_ms,
                expires_ms,
                [],
                0,
                second_text=to,
                group=group,
                trace=trace,
            )
            run = self._open[to_agent, priority] = SubmittedSpan(stored, ttl_ms)
            self._submit(run)
        if to:
            self._unstored[to_agent] += 1
        run.room -= size + RECORD_BYTES
        run.stored.senders.append(from_agent)
        run.stored.payloads.append(payload)  # type: ignore[union-attr]  # they are there until it is stored
        future: asyncio.Future[Receipt] = self._runtime.loop.create_future()
        run.futures.append(future)
        return future

    def check_room(self, size: int) -> None:
        """Raises ``JournalError`` if the limit leaves no room for so many bytes."""
        if self.held_bytes + size > self._limit_bytes:
            raise JournalError(
                f"{self.held_bytes} bytes of durable messages wait to be delivered, and durable_limit_bytes is "
                f"{self._limit_bytes}: wait until their agents are there, give them a ttl, or raise the limit"
            )

    def resend_dead_letter(self, letter: StoredSpan, to_agent: int, to: str) -> asyncio.Future[Receipt]:
        """Store a dead letter for another agent, as a message from the one that has failed. It keeps its id."""
        return self._submit_whole(resent_run(letter, to_agent, self._runtime.wall_ms(), to))

    def send_withheld(self, letter: StoredSpan) -> asyncio.Future[Receipt]:
        """Store a dead letter of ``InboxTable.withhold`` for the agent that it was meant for."""
        return self._submit_whole(withheld_run(letter))

    def take_over(self, received: StoredSpan, to_agent: int) -> asyncio.Future[Receipt]:
        """Store jobs from this node's inbox for another agent, in place of their sender. They keep their ids."""
        return self._submit_whole(
            msgspec.structs.replace(
                received,
                to_agent=to_agent,
                second_text=received.wanted,
                origin=received.sender_node,
                wanted="",
                is_shared=False,
            )
        )

    def _submit_whole(self, stored: StoredSpan) -> asyncio.Future[Receipt]:
        self.held_bytes += stored.payload_bytes
        self._submit(run := SubmittedSpan(stored, 0))
        run.futures.append(self._runtime.loop.create_future())
        if stored.second_text:
            self._unstored[stored.to_agent] += len(stored.senders)
        return run.futures[0]

    def _submit(self, run: SubmittedSpan) -> None:
        if not self._submitted:
            self._runtime.loop.call_soon(self._store)
        self._submitted.append(run)

    def _store(self) -> None:
        """Number what was submitted in this turn of the loop, and store it together."""
        if self._is_renumbering or not self._submitted:
            return
        submitted = self._submitted
        self._submitted = []
        self._open.clear()
        for run in submitted:
            stored = run.stored
            payloads = stored.payloads or []
            stream = (stored.to_agent, stored.priority)
            stored.first = self._last_numbers[stream] + 1
            stored.last = self._last_numbers[stream] = stored.first + len(payloads) - 1
            stored.payload_bytes = sum(map(len, payloads))
            stored.epoch, stored.oldest = self._epoch, self._oldest(*stream) or stored.first
            if stored.second_text:
                stored.node = self._mesh.home_of(stored.to_agent) or ""
            run.prefix = self._prefix_of(stored)
            stored.message_id = stored.message_id or f"{run.prefix}{stored.first:x}"
        try:
            self.table.append([run.stored for run in submitted], lambda _, error: self._stored(submitted, error))
        except JournalError as error:  # the node has left meanwhile, or there were too many streams
            self._stored(submitted, error)

    def _oldest(self, to_agent: int, priority: int) -> int:
        """The lowest number of a stream that is stored here; 0 if there is none."""
        if first := self._shared.first_stored(to_agent, priority):
            return first
        return next((run.first for run in self.machine.runs_of(to_agent, priority)), 0)

    def _prefix_of(self, stored: StoredSpan) -> str:
        """The prefix of the ids of a stream's messages. Earlier versions find a message by its journal's id."""
        begin = self._journal_id[:6].hex() if self._mesh.knows_no_epochs(stored.to_agent) else f"{self._epoch:012x}"
        return f"{begin}:{stored.to_agent:x}:{stored.priority}:"

    def _stored(self, submitted: list[SubmittedSpan], error: Exception | None) -> None:
        shared = self._subtract_stored(submitted)
        if error is not None:
            self._not_stored(submitted, error)
            return
        now = self._runtime.clock()
        wall_ms = self._runtime.wall_ms()
        new = []
        accepted = []
        replaced: dict[SentSpan, list[SentSpan]] = {}  # runs, and their parts that are stored for other agents now
        for submitted_run in submitted:
            stored = submitted_run.stored
            run = run_of(stored)
            if submitted_run.replaces is None or submitted_run.part is None:
                accepted.append((submitted_run, self._receipts.add(run, submitted_run.prefix)))
            else:
                submitted_run.futures[0].cancel()  # nobody waits for a receipt
                if submitted_run.replaces not in self._runs:  # it has ended meanwhile
                    self.held_bytes -= stored.payload_bytes
                    self._delete_soon(stored)
                    continue
                self._receipts.move(submitted_run.part, run)
                replaced.setdefault(submitted_run.replaces, []).append(submitted_run.part)
            self._enter(stored)
            new.append((run, stored.payload_bytes, on_clock(stored.expires_ms, now, wall_ms)))
            self._runtime.statistics.durable_stored += 1 + run.last - run.first
        for before, parts in replaced.items():
            self._replace(before, parts)
        for agent_id in shared:
            self._limit(agent_id)  # before they leave
        self._place_new(run.to_agent for run, _, _ in new)
        self._do(self.machine.append(now, new))
        for submitted_run, progress in accepted:  # now, so that the Posts leave before the senders go on
            progress.give_receipts(submitted_run.futures)
        capabilities = [(run.stored.to_agent, run.stored.second_text) for run in submitted if run.stored.second_text]
        if capabilities:
            self._move_lost_work(dict.fromkeys(capabilities))  # an agent may have been lost since it was chosen

    def work_of(self, agent_id: int) -> int:
        """How many unfinished messages an agent has from this node that other agents could do as well."""
        return self.backlog[agent_id] + self._unstored[agent_id]

    def _subtract_stored(self, submitted: Iterable[SubmittedSpan]) -> Iterable[int]:
        """Take runs that are stored, or have failed, off ``_unstored``. Returns the agents whose work is shared."""
        agents: dict[int, None] = {}
        for run in submitted:
            if run.stored.second_text:
                agents[run.stored.to_agent] = None
                if run.replaces is None:
                    self._subtract_unstored(run.stored.to_agent, len(run.stored.senders))
        return agents

    def _subtract_unstored(self, agent_id: int, count: int) -> None:
        self._unstored[agent_id] -= count
        if not self._unstored[agent_id]:
            del self._unstored[agent_id]

    def _not_stored(self, submitted: Iterable[SubmittedSpan], error: Exception) -> None:
        for run in submitted:
            self.held_bytes -= run.stored.payload_bytes
            for future in run.futures:
                if not future.done():
                    future.set_exception(type(error)(*error.args))

    # -- new numbers, after this node's disk was set back --------------------------------------------------------------

    def _numbers_taken(self, node_id: str, to_agent: int, priority: int, first: int, last: int) -> None:
        """A node has other messages under the numbers from ``first`` to ``last``. Raises ``ProtocolViolation``."""
        if last > MOST_TAKEN:
            raise ProtocolViolation("impossible_kept", f"has messages up to number {last}")
        run = next((run for run in self.machine.runs_of(to_agent, priority) if run.last >= first), None)
        if (to_agent, priority) in self._taken:
            return
        if run is None or run.first > last:  # they are gone meanwhile, but the node has ignored those behind them
            self._do(self.machine.hold(self._runtime.clock(), to_agent, priority, is_held=False))
            return
        reason = (
            f"node {node_id} has durable messages from this node that this node's journal does not know: its disk was "
            "set back. The messages that it has accepted since then get new numbers, and are delivered"
        )
        self._runtime.incidents.report(IncidentKind.DISK_SET_BACK, source=node_id, reason=reason)
        if not self._taken:
            self._runtime.tasks.supervise("new numbers for durable messages", self._renumber_all)
        self._taken[to_agent, priority] = first, last
        self._do(self.machine.hold(self._runtime.clock(), to_agent, priority, is_held=True))

    async def _renumber_all(self) -> None:
        while self._taken:
            stream = next(iter(self._taken))
            try:
                await self._renumber(stream)
            except JournalError as error:
                reason = f"durable messages need new numbers, and wait until these can be stored: {error}"
                self._runtime.incidents.begin(IncidentKind.JOURNAL_FAILED, source="new numbers", reason=reason)
                await asyncio.sleep(RETRY_S)
        self._runtime.incidents.end(IncidentKind.JOURNAL_FAILED, source="new numbers")

    async def _renumber(self, stream: tuple[int, int]) -> None:
        """Move a stream's messages behind the taken numbers, in one transaction, so that they keep their order."""
        self._is_renumbering = True
        try:
            await read_payloads(self.table, [])  # after all that has numbers already
            first, last = self._taken[stream]
            number = max(last, self._last_numbers[stream])
            moved: dict[SentSpan, StoredSpan] = {}
            for run in self.machine.runs_of(*stream):
                if run.last >= first:
                    begin = number + 1
                    number = number + 1 + run.last - run.first
                    moved[run] = stored = msgspec.structs.replace(self._runs[run], first=begin, last=number)
                    stored.epoch, stored.oldest = self._epoch, self._oldest(*stream)
                    stored.attempts = {at + begin - run.first: count for at, count in stored.attempts.items()}
            self._last_numbers[stream] = number
            rows = {self._runs[run].row: stored for run, stored in moved.items()}

            def committed(done: Done[None], _: None, error: Exception | None) -> None:
                if error is None:  # at once: whoever misses the old rows before this takes them for damaged
                    self._renumbered(stream, moved)
                done(None, error)

            await wait_for_callback(lambda done: self.table.renumber(rows, partial(committed, done)))
        finally:
            self._is_renumbering = False
            self._runtime.loop.call_soon(self._store)
        del self._taken[stream]
        self._do(self.machine.hold(self._runtime.clock(), *stream, is_held=False))

    def _renumbered(self, stream: tuple[int, int], moved: dict[SentSpan, StoredSpan]) -> None:
        now = self._runtime.clock()
        wall_ms = self._runtime.wall_ms()
        self._do(self.machine.hold(now, *stream, is_held=True))
        for before, stored in moved.items():
            if before not in self._runs:
                self._delete_soon(stored)  # it has expired meanwhile
                continue
            self._receipts.move(before, run_of(stored))
            self._receipts.forget(before)
            self.held_bytes += self._remove(before).payload_bytes
            self._do(self.machine.withdraw(now, before))
            expires_at = on_clock(stored.expires_ms, now, wall_ms)
            self._do(self.machine.append(now, [(self._enter(stored), stored.payload_bytes, expires_at)]))

    # -- where agents are ----------------------------------------------------------------------------------------------

    def mesh_changed(self) -> None:
        """Find agents that are on other nodes now, and connections that are lost."""
        self.machine.forget_idle()
        for agent in list(self.machine.agents):
            self._place(agent)
        self._posts.review()
        self._move_lost_work(self._movable)
        self._report_moved_away()

    def _place_new(self, receivers: Iterable[int]) -> None:
        """Find the nodes of agents to which nothing was sent before, or not for a long time."""
        agents = self.machine.agents
        if len(agents) > self._tidy_at:
            self.machine.forget_idle()
            self._tidy_at = 2 * len(agents) + SPARE
        for agent in receivers:
            if agent not in agents:
                self._place(agent)

    def _place(self, agent: int) -> None:
        self._do(self.machine.place(self._runtime.clock(), agent, self._mesh.home_of(agent)))

    def _connection_lost(self, node_id: str) -> None:
        self._do(self.machine.lost(self._runtime.clock(), node_id))

    # -- moving messages that any of several agents may take -----------------------------------------------------------

    def _move_lost_work(self, among: Iterable[tuple[int, str]]) -> None:
        """Move messages away from agents that are lost. ``among`` names agents, each with what messages were sent to.

        Messages that have not left move at once. Messages that the agent's node may have stored move only when it has
        been away for long: it may be cut off, and at work on them. When it is back, it asks what it must still do.
        """
        now = self._runtime.clock()
        chosen: list[tuple[SentSpan, int]] = []
        for agent_id, text in among:
            reachability = self._mesh.reachability(agent_id)
            is_lost = self._absence_tracker.must_reassign(now, agent_id, reachability)
            if reachability is Reachability.PRESENT:
                continue
            for run in self._movable.get((agent_id, text), ()):
                if run in self._moving:
                    continue
                if not is_lost and not self._is_fresh(run):
                    if is_queue(text):
                        continue
                    break  # later messages must not overtake it
                other = self._stand_in(self._runs[run])
                if other is None or other == agent_id:
                    break  # no other agent is present
                chosen.append((run, other))
                self._unstored[other] += 1 + run.last - run.first
                if not self._is_fresh(run):
                    self._runs[run].is_suspect = True  # it may have killed the node before an attempt was reported
        self._begin_to_move(chosen)

    def _workers_for(self, stored: StoredSpan) -> list[int]:
        """The agents that may have a job now."""
        found = self._mesh.workers(wanted_of(stored.second_text), stored.senders[0])
        return [one for one in found if self._mesh.may_pass_on(stored, one)] if stored.origin else found

    def _stand_in(self, stored: StoredSpan) -> int | None:
        if stored.origin and self._runtime.access.enforced is not None:
            return min(self._workers_for(stored), key=self.work_of, default=None)
        return self._mesh.stand_in(wanted_of(stored.second_text), stored.senders[0])

    def _recall(self) -> None:
        """Ask nodes for the jobs of agents that they no longer have, or that finish nothing while another one idles."""
        asked: dict[str, dict[tuple[int, int], int]] = {}
        for (agent_id, _), runs in self._movable.items():
            for run in self._to_recall(agent_id, runs):
                asked.setdefault(self._mesh.home_of(agent_id) or self._runs[run].node, {})[run[:2]] = run.last
        self._busy = {stream: number for stream, number in self._busy.items() if stream[0] in self.backlog}
        for node_id, streams in asked.items():
            if self._mesh.is_there(node_id):
                recalled = [SequencePosition(*stream, last) for stream, last in streams.items()]
                self._tell(node_id, DurableBatchAck(self._journal_id, reclaimed=recalled))

    def _to_recall(self, agent_id: int, runs: dict[SentSpan, None]) -> Iterable[SentSpan]:
        reachability = self._mesh.reachability(agent_id)
        if reachability is Reachability.ABSENT:
            return (run for run in runs if not self._is_fresh(run))
        if reachability is Reachability.SILENT or self._done[agent_id]:
            return ()
        if not self._idle_for(self._runs[next(reversed(runs))]):
            return ()
        return (run for run in runs if any(self._unfinished(run, self._busy.get(run[:2], 0))))

    def _idle_for(self, stored: StoredSpan) -> list[int]:
        """The agents that could take a run from its present one, and have no work from this node."""
        if not may_overtake(stored.second_text):
            return []
        return [one for one in self._workers_for(stored) if not self.work_of(one)]

    def _receive_released(self, released: SequencePosition) -> None:
        """Move jobs that wait behind a long one to idle agents."""
        agent_id, priority, busy = msgspec.structs.astuple(released)
        self._busy[agent_id, priority] = busy
        left = max(MOVED_AT_LEAST, self.backlog[agent_id] // 2)
        idle: dict[tuple[str, str], list[int]] = {}  # before they get any
        chosen = []
        for run in sorted(self._movable_of(agent_id, priority)):
            stored = self._runs[run]
            if left <= 0 or run in self._moving or not any(self._unfinished(run, busy)):
                continue
            if (key := (stored.second_text, stored.origin)) not in idle:
                idle[key] = self._idle_for(stored)
            if idle[key]:
                chosen.append((run, other := min(idle[key], key=self.work_of)))
                self._unstored[other] += 1 + run.last - run.first
                left -= 1 + run.last - run.first
        self._begin_to_move(chosen, busy)

    def _movable_of(self, agent_id: int, priority: int) -> list[SentSpan]:
        of_agent = (runs for (agent, _), runs in self._movable.items() if agent == agent_id)
        return [run for runs in of_agent for run in runs if run.priority == priority]

    def _unfinished(self, run: SentSpan, after: int = 0) -> Iterator[SentSpan]:
        """The parts of a run, behind the number ``after``, that have not ended. A message with attempts is one."""
        first = max(self._shared.first_left(run) if run in self._shared else run.first, after + 1)
        for number, attempts in sorted(self._runs[run].attempts.items()):
            if number >= first and attempts:
                if first < number:
                    yield run._replace(first=first, last=number - 1)
                if attempts != ENDED:
                    yield run._replace(first=number, last=number)
                first = number + 1
        if first <= run.last:
            yield run._replace(first=first)

    def _rebalance(self) -> None:
        """Move messages that have not left from busy members of queues to idle ones."""
        chosen: list[tuple[SentSpan, int]] = []
        for (agent_id, text), runs in self._movable.items():
            if not is_queue(text) or not self._is_fresh(next(reversed(runs))):
                continue
            other = self._stand_in(self._runs[next(iter(runs))])
            surplus = 0 if other is None else (self.work_of(agent_id) - self.work_of(other)) // 2
            if other is not None and not self.work_of(other) and self._shared.ahead[agent_id]:
                surplus = max(surplus, TOGETHER)  # the last runs too: a node whose loop is blocked answers no recall
            left = min(surplus, MOVED_TO_IDLE)
            for run in reversed(runs):
                count = 1 + run.last - run.first
                if other is None or left < count or run in self._moving or not self._is_fresh(run):
                    break
                if self._runs[run].origin and other not in self._workers_for(self._runs[run]):
                    break
                left -= count
                chosen.append((run, other))
                self._unstored[other] += count
        chosen.reverse()
        self._begin_to_move(chosen)

    def _is_fresh(self, run: SentSpan) -> bool:
        """Whether no other node can have stored the run."""
        return run not in self._shared and self.machine.is_fresh(run)

    def _begin_to_move(self, chosen: list[tuple[SentSpan, int]], after: int = 0) -> None:
        """``chosen`` are runs with their new agents. Their messages up to the number ``after`` stay."""
        if chosen:
            self._moving |= dict.fromkeys(run for run, _ in chosen)
            self._runtime.tasks.spawn(self._move(chosen, after))

    def _moving_streams(self) -> set[tuple[int, int]]:
        """The streams with messages that are not stored for another agent yet."""
        return {run[:2] for run in self._moving if run in self._runs}

    async def _move(self, chosen: Sequence[tuple[SentSpan, int]], after: int) -> None:
        """Store messages again, in the streams of the other agents. The old runs are deleted once that is committed."""
        try:
            for first in range(0, len(chosen), MOVED_AT_ONCE):
                some = chosen[first : first + MOVED_AT_ONCE]
                payloads = await self._read(run for run, _ in some)
                submitted = []
                for run, other in some:
                    if run not in payloads or (stored := self._runs.get(run)) is None:
                        continue
                    for part in self._unfinished(run, after):
                        again = stored.part(part.first, part.last, payloads[run])
                        again.to_agent = other
                        self.held_bytes += again.payload_bytes
                        submitted.append(SubmittedSpan(again, 0, replaces=run))
                        submitted[-1].futures.append(self._runtime.loop.create_future())
                        self._submit(submitted[-1])
                await asyncio.gather(*(run.futures[0] for run in submitted), return_exceptions=True)
        finally:
            for run, other in chosen:
                self._moving.pop(run, None)
                self._subtract_unstored(other, 1 + run.last - run.first)

    def _replace(self, before: SentSpan, parts: list[SentSpan]) -> None:
        """Let go of parts of a run that are stored for another agent now."""
        if (stored := self._runs.get(before)) is None:
            return  # it has just expired
        node_id = "" if self._is_fresh(before) else self._mesh.home_of(before.to_agent) or stored.node
        self._receipts.forget(before._replace(first=parts[0].first))
        self._end_parts(before, [(part.first, part.last) for part in parts])
        if node_id:
            last, _ = self._moved_away.get(before[:2], (0, ""))
            self._moved_away[before[:2]] = max(before.last, last), node_id
            if len(self._moved_away) > MAX_MOVED_AWAY:
                del self._moved_away[next(iter(self._moved_away))]  # its node asks when the agent is registered again

    def _end_parts(self, run: SentSpan, parts: Iterable[tuple[int, int]]) -> None:
        """Note that the agent of a run has nothing more to do with these numbers. Deletes the run if that is all."""
        attempts = self._runs[run].attempts
        for first, last in parts:
            attempts |= dict.fromkeys(range(max(first, run.first), min(last, run.last) + 1), ENDED)
        if any(self._unfinished(run)):
            return
        self._delete_soon(self._remove(run))
        if run in self._shared:
            self._shared.remove(run)
            self._limit(run.to_agent)
        else:
            self._do(self.machine.withdraw(self._runtime.clock(), run))

    # -- messages that other nodes have stored, and that stay here until they are done ---------------------------------

    def _share(self, run: SentSpan, stored: StoredSpan, node_id: str) -> None:
        """Note that the node of the chosen agent has stored these messages. They stay here until they are done."""
        self._shared.stored(run, node_id)
        stored.node = node_id
        if stored.payloads is not None:
            self._cached_bytes -= stored.payload_bytes
            stored.payloads = None  # hardly ever needed again
        self._receipts.kept(run)
        self._limit(run.to_agent)

    def _can_report_on(self, node_id: str, agent_id: int) -> bool:
        """Whether a node can report on an agent's messages. One that the agent has left may have let some expire."""
        return self._mesh.home_of(agent_id) in (node_id, None)

    def _receive_ended(self, node_id: str, note: DurableBatchAck) -> None:
        for stream in note.ended:
            if not self._can_report_on(node_id, stream.to_agent):
                continue
            over = self._shared.ended(stream.to_agent, stream.priority, stream.last)
            for run in over:
                self._done[run.to_agent] += 1 + run.last - run.first
                self._delete_soon(self._remove(run))
            if over:
                self._limit(stream.to_agent)

    def _receive_tried(self, span: SequenceSpan) -> None:
        stream = span.to_agent, span.priority
        for run in list(self._shared.within(*stream, span.first, span.last)) or self._movable_of(*stream):
            stored = self._runs[run]
            if stored.epoch == span.producer_id:
                for number in range(max(span.first, run.first), min(span.last, run.last) + 1):
                    if stored.attempts.get(number) != ENDED:
                        stored.attempts[number] = span.attempts

    def _receive_gone(self, spans: Iterable[SequenceSpan]) -> None:
        gone: dict[tuple[int, int], dict[int, list[tuple[int, int]]]] = {}  # by stream and epoch
        for span in spans:
            gone.setdefault((span.to_agent, span.priority), {}).setdefault(span.producer_id, []).append(
                (span.first, span.last)
            )
        for stream, by_epoch in gone.items():
            for run in self._movable_of(*stream):
                if run in self._runs and not self._is_fresh(run):
                    self._end_parts(run, by_epoch.get(self._runs[run].epoch, ()))

    def _limit(self, agent_id: int) -> None:
        """Limit how many messages a member of queues gets in advance, because others could do them."""
        now = self._runtime.clock()
        room = None
        if self._queued[agent_id] and not self._is_leaving:
            room = max(0, self._ahead.get(agent_id, LEAST_AHEAD) - self._shared.ahead[agent_id])
        self._do(self.machine.limit(now, agent_id, room))

    async def drain_and_transfer(self) -> None:
        """Before this node leaves, wait until members of queues that are present have the messages that wait here."""
        self._is_leaving = True
        agents = list(self._queued)
        for agent_id in agents:
            self._limit(agent_id)
        while any(
            self._mesh.reachability(agent_id) is Reachability.PRESENT and not self.machine.has_left(agent_id)
            for agent_id in agents
        ):
            self._has_news.clear()
            await self._has_news.wait()

    def _review_pace(self) -> None:
        """Set how many messages agents get in advance, by how fast they were since the last check."""
        self._ahead = {
            agent_id: min(max(2 * self._done[agent_id], LEAST_AHEAD), MOST_AHEAD) for agent_id in self._queued
        }
        for agent_id in self._ahead:
            self._limit(agent_id)
        self._done.clear()

    def _send_again(self, node_id: str, stream: SequencePosition) -> bool:
        """If a node has less of a stream than before, its disk was set back or replaced: post the rest again."""
        if self._shared.last_stored(stream.to_agent, stream.priority) <= stream.last:
            return False
        if not self._can_report_on(node_id, stream.to_agent):
            return False
        now = self._runtime.clock()
        wall_ms = self._runtime.wall_ms()
        lost = []
        for run in self._shared.beyond(stream.to_agent, stream.priority, stream.last):
            stored = self._runs[run]
            stored.attempts |= dict.fromkeys(range(run.first, self._shared.first_left(run)), ENDED)
            lost.append((run, stored.payload_bytes, on_clock(stored.expires_ms, now, wall_ms)))
        for run, _, _ in lost:
            self._shared.remove(run)
        self._do(self.machine.put_back(now, lost))
        self._place(stream.to_agent)
        self._limit(stream.to_agent)
        return True

    def _report_moved_away(self) -> None:
        """Tell nodes which of the messages on their disks were moved to other agents.

        Otherwise a node that was cut off would do them too, and one that has closed the agent would keep them.
        """
        if not self._moved_away:
            return
        told: dict[str, list[SequencePosition]] = {}
        moving = self._moving_streams()
        for stream, (last, node_id) in list(self._moved_away.items()):
            if stream not in moving and self._mesh.is_there(node_id):
                del self._moved_away[stream]
                told.setdefault(node_id, []).append(SequencePosition(*stream, last))
        for node_id, streams in told.items():
            self._answer(node_id, streams)

    def _answer(self, node_id: str, asked: Iterable[SequencePosition]) -> None:
        """Answer a node that is back, and asks which of its stored messages it must still do.

        A stream gets no answer while some of it is being moved, and the node asks again. It would otherwise drop
        messages that are not stored for another agent yet.
        """
        shares = []
        moving = self._moving_streams()
        for to_agent, priority, last in map(msgspec.structs.astuple, asked):
            if (to_agent, priority) in moving:
                continue
            left = ranges_of(part for run in self._movable_of(to_agent, priority) for part in self._unfinished(run))
            known = self.table.remembered(to_agent, priority)[-MAX_DURABLE_BATCH:]
            last = min(last, known[-1][1] if known else 0)  # for earlier versions, which ignore ``known``
            if len(left) > MAX_DURABLE_BATCH:
                left, last = left[:MAX_DURABLE_BATCH], min(last, left[MAX_DURABLE_BATCH - 1][1])
            shares.append(AssignmentUpdate(to_agent, priority, last, left, known))
        if shares:
            self._tell(node_id, DurableBatchAck(self._journal_id, assignments=shares))

    def _ask_after_shared(self) -> None:
        """Ask other nodes for their progress, because their notes may be lost with a connection."""
        asked: dict[str, list[SequencePosition]] = {}
        for to_agent, priority, last in self._shared.streams():
            node_id = self._mesh.home_of(to_agent)
            if node_id not in (None, self._runtime.node_id) and self._mesh.is_there(node_id):
                asked.setdefault(node_id, []).append(SequencePosition(to_agent, priority, last))
        for node_id, streams in asked.items():
            for at in range(0, len(streams), MAX_DURABLE_BATCH):
                self._tell(node_id, DurableBatchAck(self._journal_id, asked=streams[at : at + MAX_DURABLE_BATCH]))

    # -- effects -------------------------------------------------------------------------------------------------------

    def _enter(self, stored: StoredSpan) -> SentSpan:
        """Keep a run in memory, and its payloads if there is room."""
        run = run_of(stored)
        self._runs[run] = stored
        if stored.payloads is not None:
            self._cache(stored, stored.payloads)
        if stored.second_text:
            self._movable.setdefault((run.to_agent, stored.second_text), {})[run] = None
            self.backlog[run.to_agent] += 1 + run.last - run.first
            if is_queue(stored.second_text):
                self._queued[run.to_agent] += 1 + run.last - run.first
        return run

    def _remove(self, run: SentSpan) -> StoredSpan:
        """Drop a run from memory."""
        stored = self._runs.pop(run)
        if stored.payloads is not None:
            self._cached_bytes -= stored.payload_bytes
        self.held_bytes -= stored.payload_bytes
        if stored.second_text:
            self.backlog[run.to_agent] -= 1 + run.last - run.first
            if not self.backlog[run.to_agent]:
                del self.backlog[run.to_agent]
            if is_queue(stored.second_text):
                self._queued[run.to_agent] -= 1 + run.last - run.first
                if not self._queued[run.to_agent]:
                    del self._queued[run.to_agent]
                    self._runtime.loop.call_soon(self._limit, run.to_agent)  # no message to a queue is left
            movable = self._movable[run.to_agent, stored.second_text]
            del movable[run]
            if not movable:
                del self._movable[run.to_agent, stored.second_text]
        return stored

    def _delete_soon(self, stored: StoredSpan) -> None:
        """Delete a run at the end of this turn of the loop."""
        if not self._to_delete:
            self._runtime.loop.call_soon(self._delete)
        self._to_delete.append(stored)

    def _do(self, effects: Iterable[SenderEffect], kept_by: str = "") -> None:
        """``kept_by`` is the node that these effects are about, if it supports messages that their sender keeps too."""
        self._runtime.timers.wake()
        for effect in effects:
            if isinstance(effect, SendDurableBatch):
                self._posts.add(effect)
            else:
                self._forget(effect, kept_by)

    def _forget(self, effect: ForgetMessages, kept_by: str) -> None:
        """Remove messages that the receiving node keeps now, or that have expired."""
        for run in effect.runs:
            if kept_by and effect.cause is RemovalCause.KEPT and self._runs[run].second_text:
                self._share(run, self._runs[run], kept_by)
                continue
            stored = self._remove(run)
            if effect.cause is RemovalCause.KEPT:
                self._delete_kept(stored)
                self._receipts.kept(run)
            else:
                self._delete_soon(stored)
                self._lose(run, stored, LossCause.EXPIRED, "expired", "its ttl ran out before its receiver stored it")

    def _delete_kept(self, stored: StoredSpan) -> None:
        if self._kept is not None:
            self._kept.append(stored)
            return
        self._kept = []
        self._runtime.loop.call_later(GATHER_S, self.delete_gathered)
        self._delete_soon(stored)

    def delete_gathered(self) -> None:
        """Give the journal all deletions that wait."""
        self._to_delete += self._kept or ()
        self._kept = None
        self._delete()

    def _delete(self) -> None:
        deleted = self._to_delete
        self._to_delete = []
        if deleted:
            with suppress(JournalError):  # the node has left: these are sent again, and dropped there as duplicates
                self.table.delete(deleted)

    def _lose(self, run: SentSpan, stored: StoredSpan, cause: LossCause, outcome: str, detail: str) -> None:
        """Record that the messages of a run will not be handled."""
        for message_id, from_agent in zip(stored.ids(), stored.senders, strict=True):
            self._runtime.losses.record_durable(
                cause, message_id, from_agent=from_agent, to_agent=stored.to_agent, detail=detail
            )
        self._receipts.ended(run, outcome, detail)

    # -- making a Post -------------------------------------------------------------------------------------------------

    def _in_memory(self, wanted: SendDurableBatch) -> Payloads | None:
        """The payloads of a Post, unless some must be read from the journal."""
        found = {}
        for run in wanted.runs:
            if (stored := self._runs.get(run)) is not None:
                if stored.payloads is None:
                    return None
                found[run] = stored.payloads
        return found

    def _make_post(self, wanted: SendDurableBatch, payloads: Payloads) -> DurableBatch | None:
        """Returns None if all messages of the Post are kept by now, or have expired."""
        wall_ms = self._runtime.wall_ms()
        posted: list[DurableRecord] = []
        terms: list[DurableBatchOptions] = []
        said = None
        for run, after in zip(wanted.runs, wanted.afters, strict=True):
            stored = self._runs.get(run)
            if stored is None:
                continue  # kept by now, or expired
            if run not in payloads:
                self._give_up(run, after, stored)
                continue
            self._receipts.left(run)
            while (damaged := (run.to_agent, run.priority, after)) in self._damaged:
                after = self._damaged[damaged]
            ttl_ms = max(1, stored.expires_ms - wall_ms) if stored.expires_ms else 0
            its_payloads = payloads[run]
            first = run.first
            while first < run.last and stored.attempts.get(first) == ENDED:  # it is posted for the second time
                first += 1
            if first > run.first:
                stored = stored.part(first, run.last, its_payloads)
                stored.earlier_attempts = max(0, stored.earlier_attempts)
                its_payloads = its_payloads[first - run.first :]
            to = stored.second_text if len(stored.second_text) <= MAX_TARGET_CHARS else ""
            its_terms = to, stored.earlier_attempts, stored.is_suspect, stored.origin
            if said != (run[:2], stored.epoch, its_terms):
                said = run[:2], stored.epoch, its_terms
                terms.append(DurableBatchOptions(len(posted), stored.epoch, self._oldest(*run[:2]), *its_terms))
            posted += map(
                DurableRecord if stored.trace is None else partial(TracedDurableRecord, trace=stored.trace),
                repeat(run.to_agent),
                repeat(run.priority),
                range(first, run.last + 1),
                chain((after,), range(first, run.last)),
                stored.senders,
                repeat(stored.message_type),
                repeat(stored.timestamp_ms),
                repeat(ttl_ms),
                stored.ids(),
                its_payloads,
                repeat(stored.group),
                repeat(bool(stored.second_text)),
            )
        return DurableBatch(self._journal_id, posted, self._epoch, terms) if posted else None

    async def _read(self, runs: Iterable[SentSpan], ahead: Iterable[SentSpan] = ()) -> Payloads:
        """The payloads of runs, from memory or the journal. Those of damaged runs are missing."""
        there = {run: self._runs[run] for run in runs if run in self._runs}
        found = {run: stored.payloads for run, stored in there.items() if stored.payloads is not None}
        if len(found) < len(there):
            there |= {run: self._runs[run] for run in ahead if run in self._runs}
            missing = {stored.row: run for run, stored in there.items() if stored.payloads is None}
            for row, payloads in (await read_payloads(self.table, list(missing))).items():
                run = missing[row]
                found[run] = payloads
                if run in self._runs and self._runs[run].payloads is None:
                    self._cache(self._runs[run], payloads)
        return found

    def _cache(self, stored: StoredSpan, payloads: list[bytes]) -> None:
        """Keep the payloads in memory if there is room."""
        has_room = self._cached_bytes + stored.payload_bytes <= CACHED_BYTES
        stored.payloads = payloads if has_room else None
        self._cached_bytes += stored.payload_bytes if has_room else 0

    def _give_up(self, run: SentSpan, after: int, stored: StoredSpan) -> None:
        """Drop a run whose row is damaged. The journal has set the row aside, and the runs behind it continue."""
        self._damaged[run.to_agent, run.priority, run.last] = after
        self._lose(run, stored, LossCause.DAMAGED, "damaged", "its row in the sender's journal fails its checksum")
        self._remove(run)
        self._do(self.machine.withdraw(self._runtime.clock(), run))

    # -- answers of receiving nodes ------------------------------------------------------------------------------------

    def receive_note(self, node_id: str, note: DurableBatchAck) -> None:
        """Process the answers and questions of a receiving node. Raises ``ProtocolViolation``."""
        self._receive_answers(node_id, note)
        # Only messages of this process have receipts. Others under the same numbers are from before a set-back.
        for run, outcome, error in _joined(note.handled, (self._epoch, UNKNOWN)):
            self._receipts.ended(run, outcome, error)
        for span in note.attempts:
            if self._can_report_on(node_id, span.to_agent):
                self._receive_tried(span)
        self._receive_ended(node_id, note)
        if note.gone:
            self._receive_gone(span for span in note.gone if self._can_report_on(node_id, span.to_agent))
        for stream in note.released:
            if self._mesh.home_of(stream.to_agent) == node_id:
                self._receive_released(stream)
        for stream in note.asked:
            self._absence_tracker.heard_of(stream.to_agent)
        if note.asked:
            self._answer(node_id, note.asked)
        self._has_news.set()

    def _receive_answers(self, node_id: str, note: DurableBatchAck) -> None:
        """Process what a node says about Posts."""
        now = self._runtime.clock()
        kept_by = node_id if self._mesh.shares_work(node_id) else ""
        for stream in note.acked:
            claimable = self.machine.claimable_by(node_id, stream.to_agent, stream.priority)
            if claimable is not None and stream.last > claimable:  # a node that knows no epochs, or a restored memory
                self._numbers_taken(node_id, stream.to_agent, stream.priority, 0, stream.last)
        if note.acked or note.duplicates:
            kept = [(stream.to_agent, stream.priority, stream.last) for stream in (*note.duplicates, *note.acked)]
            self._do(self.machine.kept(now, node_id, filter(partial(self._is_claimable, node_id), kept)), kept_by)
            for stream in {(stream.to_agent, stream.priority): stream for stream in note.acked}.values():
                self._send_again(node_id, stream)  # the latest of each counts
        for span in note.conflicts:
            if self.machine.claimable_by(node_id, span.to_agent, span.priority) is not None:
                self._numbers_taken(node_id, span.to_agent, span.priority, span.first, span.last)
        for stream in note.gaps:
            if not self._send_again(node_id, stream):
                self._do(self.machine.gap(now, node_id, stream.to_agent, stream.priority, stream.last), kept_by)

    def _is_claimable(self, node_id: str, kept: tuple[int, int, int]) -> bool:
        claimable = self.machine.claimable_by(node_id, *kept[:2])
        return claimable is None or kept[2] <= claimable

    def all_stored(self) -> Iterable[StoredSpan]:
        return self._runs.values()

    def unreached(self) -> list[int]:
        """The agents that are not present, and for which messages wait."""
        waited_for = [agent for agent in self.machine.agents if not self.machine.has_left(agent)]
        return [
            agent
            for agent in dict.fromkeys((*waited_for, *self.backlog))
            if self._mesh.reachability(agent) is not Reachability.PRESENT
        ]

    def state_of(self, message_id: str) -> MessageState | None:
        """How far a message has come; None if it is not here, or not any more. Searches all messages."""
        for run, stored in self._runs.items():
            if message_id in stored.ids():
                if run in self._shared:
                    return MessageState.DELIVERED
                is_out = self.machine.is_out(run.to_agent, run.priority, run.first)
                return MessageState.SENT if is_out else MessageState.QUEUED
        return None

    def handle_timeout(self, now: float) -> float:
        """Returns when to call this again."""
        due = self.machine.next_deadline()
        if due is not None and due <= now:
            self._do(self.machine.handle_timeout(now))
        self._posts.review()
        if (self._movable or self._moved_away) and now >= self._look_at:
            self._look_at = now + LOOK_S
            self._report_moved_away()
            self._absence_tracker.keep([agent_id for agent_id, _ in self._movable])
            self._move_lost_work(list(self._movable))
            self._recall()
            self._review_pace()
            self._rebalance()
            if now >= self._ask_at:
                self._ask_at = now + ASK_S
                self._ask_after_shared()
        return earliest(self.machine.next_deadline(), self._look_at if self._movable or self._moved_away else None)


def _joined(notes: Iterable[DurableOutcome], epochs: tuple[int, ...]) -> Iterator[tuple[SentSpan, str, str]]:
    """The outcomes of the messages of these epochs, with successive messages joined."""
    for (to_agent, priority, outcome, error, epoch), same in groupby(notes, _ALL_BUT_NUMBER):
        if epoch in epochs:
            numbers = list(map(_NUMBER, same))
            breaks = [at for at, step in enumerate(map(sub, numbers[1:], numbers), 1) if step != 1]
            for begin, end in pairwise((0, *breaks, len(numbers))):
                yield SentSpan(to_agent, priority, numbers[begin], numbers[end - 1]), outcome, error


_ALL_BUT_NUMBER: Final = attrgetter("to_agent", "priority", "outcome", "error", "producer_id")
_NUMBER: Final = attrgetter("number")


def resent_run(letter: StoredSpan, to_agent: int, wall_ms: int, to: str = "") -> StoredSpan:
    """A dead letter as it is sent to another agent. Raises ``UsageError`` for one that is sealed."""
    if letter.message_type >= SEALED:
        raise UsageError(f"message {letter.message_id} is sealed: agent {letter.to_agent} alone can read it")
    sender = letter.to_agent  # other nodes accept messages from this one only if they are from its own agents
    return StoredSpan(
        to_agent,
        letter.priority,
        0,
        0,
        [sender],
        letter.message_type,
        letter.message_id,
        wall_ms,
        0,
        letter.payloads,
        letter.payload_bytes,
        second_text=to,
        trace=letter.trace,
    )


def withheld_run(letter: StoredSpan) -> StoredSpan:
    """A dead letter of ``InboxTable.withhold`` as it is sent."""
    return msgspec.structs.replace(letter, second_text=letter.wanted, wanted="", node="")


def run_of(stored: StoredSpan) -> SentSpan:
    return SentSpan(stored.to_agent, stored.priority, stored.first, stored.last)


# -- payloads and times, for ``inbox.py`` too --------------------------------------------------------------------------


async def read_payloads(table: SpanTable, rows: list[int]) -> dict[int, list[bytes]]:
    """The payloads of rows, without those that were deleted or are damaged. Waits while the disk fails."""
    while True:
        try:
            return await wait_for_callback(lambda done: table.payloads(rows, done))
        except JournalError:
            await asyncio.sleep(RETRY_S)


def on_clock(expires_ms: int, now: float, wall_ms: int) -> float | None:
    """An expiry in ms since the epoch as a time of the node's clock; None for never (0)."""
    return now + (expires_ms - wall_ms) / 1000 if expires_ms else None
