"""``HandlerStop``: which handlers a leaving node or a closing agent waits for (docs/design/26-stops.md)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Final

from msgspec import Struct, field

from zmesh.base.agent_names import name_of
from zmesh.base.backoff import Backoff
from zmesh.messaging.losses import way_back
from zmesh.messaging.mailboxes.batches import Batch
from zmesh.messaging.mailboxes.handlers import RunningHandler
from zmesh.messaging.mailboxes.mailbox import Mailbox
from zmesh.messaging.mailboxes.table import Mailboxes
from zmesh.messaging.outbox import Origin, ReceivedMessage
from zmesh.messaging.protocol.backpressure import NORMAL
from zmesh.messaging.runtime import NodeRuntime

logger = logging.getLogger("zmesh")

# A stop polls its handlers, because an event at the end of each would slow them all down.
POLL_INTERVAL: Final = Backoff(0.001, 0.02)
# A stop that has taken this long logs what it waits for.
SLOW_STOP_S: Final = 5.0
# A cycle of local messages may never end by itself, so a stop follows it only for this long.
CYCLE_S: Final = 5.0


class StopLimits(Struct, frozen=True, kw_only=True):
    """How one kind of stop differs from the others. All times count from its beginning."""

    # Messages that are on their way get this long to arrive, and to begin.
    arrivals_s: float
    # A handler that blocks the event loop continues its backlog for this long.
    backlog_s: float
    # Handlers get the grace period, but no more than this.
    handlers_s: float = inf
    # The stop also waits for every backlog, for streams and for durable handlers.
    drains: bool = False
    # Messages from other nodes still begin if a running handler may be waiting for them.
    takes_answers: bool = True


NORMAL_STOP: Final = StopLimits(arrivals_s=0.5, backlog_s=5.0)
# After Ctrl-C, a robot must halt.
INTERRUPTED_STOP: Final = StopLimits(arrivals_s=0.1, backlog_s=0.0, handlers_s=1.0, takes_answers=False)
# After SIGTERM, a supervisor expects the work to be finished.
DRAINING_STOP: Final = StopLimits(arrivals_s=2.5, backlog_s=inf, drains=True)


class _StoppingAgent(Struct):
    """Which messages of one mailbox are awaited. A *position* is a count of ``Mailbox.delivered``."""

    mailbox: Mailbox
    # The messages below this position were accepted before the stop, or were on their way.
    accepted_end: float = inf
    # The positions from the first follow-up to the last, and the agents whose handlers have led to them.
    follow_ups: range = range(0)
    upstream: set[int] = field(default_factory=set)
    # The number of each sender's first message that may start, but is not awaited.
    first_late: dict[Origin | None, int] = field(default_factory=dict)
    # The number of each sender's first message that was started as a possible answer.
    first_answer: dict[Origin | None, int] = field(default_factory=dict)

    def is_answer(self, message: ReceivedMessage) -> bool:
        return message._number >= self.first_answer.get(message._origin, inf)

    def is_late(self, message: ReceivedMessage) -> bool:
        return message._number >= self.first_late.get(message._origin, inf)


class HandlerStop:
    """Lets agents finish the work that they have accepted, and keeps later work from prolonging that.

    A stop *awaits* the messages that were accepted before it began, and their *follow-ups*: what their handlers send
    to other agents of this node. While those handlers run, it also awaits their possible *answers*: one-way messages
    from the nodes to which this one has sent any. Any other message is *late*, and is dropped. Only one that an
    awaited handler may depend on still starts, but is not awaited.

    Creating the object begins the stop. Call ``poll`` for as long as it ``is_waiting``.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        mailboxes: Mailboxes,
        limits: StopLimits,
        grace_s: float,
        *,
        only: Mailbox | None = None,
        have_arrived: Callable[[], bool] | None = None,
    ) -> None:
        """Stop all agents, or ``only`` one. ``have_arrived`` tells when no more messages are on their way."""
        self._clock = runtime.clock
        self._node_id = runtime.node_id
        self._mailboxes = mailboxes
        self._limits = limits
        self._only = only
        self._have_arrived = have_arrived
        self._began_at = self._clock()
        self.ends_at = self._began_at + min(grace_s, limits.handlers_s)
        # A handler that stops its own agent or node must not wait for itself.
        self._own_task = asyncio.current_task()
        self._interval_s = POLL_INTERVAL.first_s
        self._is_logged = False

        stopping = [only] if only else list(mailboxes.values())
        self._agents = {mailbox.agent_id: _StoppingAgent(mailbox) for mailbox in stopping if mailbox.has_handler}
        for agent in self._agents.values():
            mailbox = agent.mailbox
            mailbox.unsubscribe()
            mailbox.filter_batch = partial(self._filter_batch, agent, mailbox.filter_batch)
            if have_arrived is None:
                agent.accepted_end = mailbox.delivered
            if mailbox.backlog and not self._continues_backlog(mailbox):
                self._drop_backlog(agent)
        # A loop that blocks continues its backlog too, up to this position, but only while it takes turns.
        self._loop_ends = {
            mailbox: mailbox.delivered
            for mailbox in stopping
            if not mailbox.has_handler and mailbox.is_waiting_for_turn
        }
        # These agents had awaited work at the last poll, and at the one before. A handler's last message is delivered
        # after its end, so an agent must be idle at two polls.
        self._busy = self._find_busy()
        self._takes_answers = self._may_wait_for_answer()
        self._recently_busy: set[int] = set()

    def accept_arrivals_while_busy(self) -> None:
        """Give senders ``arrivals_s`` to learn of a stop that sends no notices, as long as it waits anyway."""
        self._have_arrived = lambda: not self._busy
        for agent in self._agents.values():
            if agent.accepted_end and not agent.mailbox.backlog:
                agent.accepted_end = inf

    # -- waiting -------------------------------------------------------------------------------------------------------

    @property
    def has_time(self) -> bool:
        return self._clock() < self.ends_at

    @property
    def is_waiting(self) -> bool:
        return self._have_arrived is not None or bool(self._busy or self._recently_busy)

    def is_waiting_for(self, agent_id: int) -> bool:
        return self._have_arrived is not None or agent_id in self._busy or agent_id in self._recently_busy

    def awaited_calls(self) -> list[RunningHandler]:
        return [call for call in self._mailboxes.handlers.calls() if self._is_awaited(call)]

    async def poll(self) -> None:
        """Let the handlers work for a moment, and then apply the limits that have run out."""
        await asyncio.sleep(self._interval_s)
        self._interval_s = POLL_INTERVAL.longer(self._interval_s)
        elapsed_s = self._clock() - self._began_at
        is_past_arrivals = elapsed_s >= self._limits.arrivals_s
        if self._have_arrived is not None and (is_past_arrivals or self._have_arrived()):
            self._have_arrived = None
            for agent in self._agents.values():
                agent.accepted_end = min(agent.accepted_end, agent.mailbox.delivered)
        if is_past_arrivals:
            for agent in self._agents.values():
                may_continue = elapsed_s < self._limits.backlog_s and self._continues_backlog(agent.mailbox)
                if agent.mailbox.backlog and not may_continue:
                    self._drop_backlog(agent)

        self._recently_busy = self._busy.intersection(self._agents)
        self._busy = self._find_busy()
        self._takes_answers = self._may_wait_for_answer()
        if self._busy and elapsed_s >= SLOW_STOP_S and not self._is_logged:
            self._is_logged = True
            self._log_wait()

    def _find_busy(self) -> set[int]:
        busy = {call.agent_id for call in self.awaited_calls()}
        for agent_id, agent in self._agents.items():
            backlog = () if agent.mailbox.is_paused else agent.mailbox.backlog
            if any(batch.position < agent.accepted_end or batch.position in agent.follow_ups for batch in backlog):
                busy.add(agent_id)
        if self._clock() < self._began_at + self._limits.backlog_s:
            for mailbox, end in self._loop_ends.items():
                if mailbox.is_waiting_for_turn and any(batch.position < end for batch in mailbox.backlog):
                    busy.add(mailbox.agent_id)
        return busy

    def _may_wait_for_answer(self) -> bool:
        """Whether an awaited handler is suspended. Those of answers do not count, or the stop might never end."""
        return self._limits.takes_answers and any(
            call.agent_id in self._agents and not self._agents[call.agent_id].is_answer(call.message)
            for call in self.awaited_calls()
        )

    def _is_awaited(self, call: RunningHandler) -> bool:
        message = call.message
        if call.task is self._own_task or ((message.is_durable or message.is_stream) and not self._limits.drains):
            return False
        agent = self._agents.get(call.agent_id)
        if agent is None:
            # The handler of a closed agent can still run. An agent that is open was registered during the stop.
            return self._only is None and call.agent_id not in self._mailboxes
        return not agent.is_late(message)

    def _log_wait(self) -> None:
        mailboxes = [agent.mailbox for agent_id, agent in self._agents.items() if agent_id in self._busy]
        logger.log(
            # Long work is what a supervisor's grace period is for.
            logging.INFO if self._limits.drains else logging.WARNING,
            "%s waits up to %.0f s more for the handlers that still run: %s",
            "leaving the mesh" if self._only is None else f"closing {name_of(self._only)}",
            self.ends_at - self._clock(),
            ", ".join(dict.fromkeys(mailbox.handler_name for mailbox in mailboxes)),
        )

    # -- backlogs and late messages ------------------------------------------------------------------------------------

    def _continues_backlog(self, mailbox: Mailbox) -> bool:
        """Whether a backlog is worked off. One that waits only for the event loop may have been taken for done."""
        return self._limits.drains or mailbox.is_paused or mailbox.is_about_to_start or mailbox.turns.is_blocking

    def _drop_backlog(self, agent: _StoppingAgent) -> None:
        """Treat the backlog as late, and all later messages too, because they must not start behind a gap."""
        agent.accepted_end = 0
        mailbox = agent.mailbox
        mailbox.end_prefetch()
        for batch in list(mailbox.backlog):
            if batch.position in agent.follow_ups:
                continue
            if _may_be_needed(mailbox, batch):
                _mark_late(agent, batch)
            else:
                mailbox.drop_queued(batch)

    def _filter_batch(self, agent: _StoppingAgent, other_filter: Callable[[Batch], None] | None, batch: Batch) -> None:
        if other_filter is not None:
            other_filter(batch)
        # The inbox may withdraw all messages of a durable batch.
        messages = batch.peek() if batch.left else []
        if not messages:
            return
        mailbox = agent.mailbox
        first = messages[0]
        origin = first._origin
        is_local = origin is not None and origin.node_id == self._node_id
        if is_local and self._accept_follow_up(agent, batch):
            agent.first_late.pop(origin, None)
        elif agent.accepted_end == inf:
            return
        elif is_local or batch.priority > NORMAL or _may_be_needed(mailbox, batch):
            _mark_late(agent, batch)
        elif self._takes_answers and _may_be_answer(batch) and not mailbox.is_occupied:
            agent.first_answer.setdefault(origin, first._number)
            self._busy.add(mailbox.agent_id)
        else:
            mailbox.refuse(batch)

    def _accept_follow_up(self, agent: _StoppingAgent, batch: Batch) -> bool:
        """Await a local batch if an awaited handler has sent it. Its delivery runs in its sender's context."""
        sender = self._mailboxes.of_current_handler()
        if sender is None or sender.agent_id not in self._agents or not self.is_waiting_for(sender.agent_id):
            return False
        mailbox = agent.mailbox
        upstream = self._agents[sender.agent_id].upstream | {sender.agent_id}
        if mailbox.agent_id in upstream and self._clock() >= self._began_at + min(CYCLE_S, self._limits.backlog_s):
            return False
        agent.upstream |= upstream
        first = agent.follow_ups.start if agent.follow_ups else mailbox.delivered
        agent.follow_ups = range(first, mailbox.delivered + batch.left)
        self._busy.add(mailbox.agent_id)
        return True


def _may_be_needed(mailbox: Mailbox, batch: Batch) -> bool:
    """Whether late messages must not be dropped.

    A request may be a call back from a node whose answer a handler awaits. Durable messages are left to their inbox,
    and those of keyed agents to the handover of their keys.
    """
    if batch.is_durable or mailbox.calls.is_multiplexed:
        return True
    return batch.reply_to is not None and bool(batch.reply_to.requests)


def _may_be_answer(batch: Batch) -> bool:
    outbox = way_back(batch.origin)
    return batch.reply_to is None and outbox is not None and outbox.has_carried_messages


def _mark_late(agent: _StoppingAgent, batch: Batch) -> None:
    # The inbox may have withdrawn all messages of a durable batch.
    if messages := batch.peek():
        agent.first_late.setdefault(messages[0]._origin, messages[0]._number)
