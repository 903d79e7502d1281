"""The record of a run of the subject ``mailboxes``, by the true time. ``inf`` means that something has not happened."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Final

from tests.subjects.mailbox_plans import RECEIVER, SPARE, Flow, Kind, Plan
from tests.subjects.topic_plans import Trouble
from zmesh import Loss, LossCause

# The numbered id of a broadcast contains this.
BROADCASTS: Final = ":*:"


@dataclass
class Record:
    """What has happened to one message. ``wall_ms`` has the wall clock of each node at ``sent_at``."""

    number: int
    flow: Flow
    sender: int
    receivers: tuple[int, ...]
    # The sender has made its call, and the call has returned or raised ``error``.
    sent_at: float
    wall_ms: dict[str, int]
    returned_at: float = inf
    error: Exception | None = None
    # A request has no receipt, so its id is unknown.
    message_id: str = ""
    # The last byte has reached the receiver's machine.
    arrived_at: float = inf
    calls: list[Call] = field(default_factory=list)
    # When agents of the spare node got it.
    spare_calls_at: list[float] = field(default_factory=list)
    # Each entry of a loss log that names the message is paired with the node that has it.
    losses: list[tuple[str, Loss]] = field(default_factory=list)

    @property
    def ttl_s(self) -> float:
        return self.flow.ttl_ms / 1000 or inf

    def started_at(self, agent: int) -> float:
        return min((call.at for call in self.calls if call.agent == agent), default=inf)

    def causes(self, agent: int) -> list[LossCause]:
        """Why, according to the loss logs, this agent did not get the message."""
        return [loss.cause for _, loss in self.losses if loss.to_agent in (agent, None)]

    def __str__(self) -> str:
        return f"number {self.number} of the {self.flow.priority.name} {self.flow.kind} from {self.flow.node}"


@dataclass
class Call:
    """An agent has started to handle a message, and needs ``for_s``."""

    record: Record
    agent: int
    at: float
    for_s: float


@dataclass
class Stall:
    """The planner's ``send`` has waited for long, while ``unread_bytes`` of results had been sent to it."""

    unread_bytes: int
    # The kinds of the problems that ``doctor`` lists.
    problems: list[str]


class History:
    """What has happened in a run. ``delays_s`` are the times that a packet may take on an idle link."""

    def __init__(self, plan: Plan, delays_s: Sequence[float]) -> None:
        self.plan = plan
        self.max_delay_s = max(delays_s)
        self.jitter_s = max(delays_s) - min(delays_s)
        self.began_at = 0.0
        self.records: list[Record] = []
        self.calls: list[Call] = []
        self.losses: list[tuple[str, Loss]] = []
        # The receiver has begun to drain, to close its agents or to exit.
        self.stopped_at = inf
        self.is_drained = False
        self.exit_began_at = inf
        self.ended_at = inf
        self.replaced_at = inf
        self.results_sent = 0
        self.results_read = 0
        self.most_unread_bytes = 0
        self.stall: Stall | None = None

    @property
    def handlers_ended_at(self) -> float:
        """When the receiver had stopped, and its last call had ended."""
        return min(self.ended_at, max([self.stopped_at, *(call.at + call.for_s for call in self.calls)]))

    def note_stop(self, now: float) -> None:
        self.stopped_at = min(self.stopped_at, now)

    def set_losses(self, by_node: dict[str, list[Loss]]) -> None:
        """Take the loss logs of all nodes, and attach their entries to the messages that they name."""
        self.losses = [(node, loss) for node, losses in by_node.items() for loss in losses]
        by_id = defaultdict(list)
        for node, loss in self.losses:
            # A publisher that stops waiting for a subscriber does not know whether that will miss anything.
            if loss.cause is LossCause.LAGGING_SUBSCRIBER:
                continue
            # A broadcast that expires before it leaves is lost for all nodes, and its sender names itself.
            if loss.to_node in (RECEIVER, SPARE) or (loss.to_node == loss.from_node and loss.to_agent is None):
                for message_id in ids_of(loss):
                    by_id[message_id].append((node, loss))
        for record in self.records:
            record.losses = by_id.pop(record.message_id, [])
        # A node that never saw a broadcast cannot know the id that ``send_message`` gave it, and reports its number.
        for message_id, entries in by_id.items():
            if BROADCASTS in message_id:
                self._attach_to_oldest_unreported(message_id.partition(":")[0], entries)

    def _attach_to_oldest_unreported(self, node: str, entries: list[tuple[str, Loss]]) -> None:
        for record, agent in self.missing():
            has_given_id = record.flow.kind is Kind.BROADCAST and BROADCASTS not in record.message_id
            if has_given_id and record.flow.node == node and not record.causes(agent):
                record.losses = record.losses + entries
                return

    def due_at(self, record: Record) -> float:
        """When the message has arrived, or would have if its sender had not held it back on an idle link."""
        if self.plan.link_bytes_per_s or any(fault.trouble is Trouble.OUTAGE for fault in self.plan.faults):
            return record.arrived_at
        return min(record.arrived_at, record.sent_at + self.max_delay_s)

    def absent_s(self, record: Record) -> float:
        """For how long the message's sender and receiver cannot hear each other. A blocked node sends heartbeats."""
        absences = [fault for fault in self.plan.faults if fault.trouble is not Trouble.BLOCKED]
        return sum(fault.for_s for fault in absences if fault.node in (RECEIVER, record.flow.node))

    def missing(self) -> Iterator[tuple[Record, int]]:
        """Yield each message with each agent that should have handled it, and has not."""
        for record in self.records:
            if record.spare_calls_at or (record.flow.kind is Kind.WORK and record.calls):
                continue
            yield from ((record, agent) for agent in record.receivers if record.started_at(agent) == inf)

    def unexplained(self) -> Iterator[str]:
        for record in self.records:
            if record.returned_at == inf:
                yield f"the call that sends {record} never returns"
        for record, agent in self.missing():
            if record.error is None and not record.causes(agent):
                yield f"agent {agent} did not get {record}, and no node reports that"
        if self.results_read != self.results_sent:
            yield f"the planner has read {self.results_read} of {self.results_sent} results"


def ids_of(loss: Loss) -> list[str]:
    """The ids of consecutive messages share a prefix, and end with a hexadecimal number."""
    if loss.count == 1:
        return [loss.message_id]
    first = loss.message_id.rpartition(":")[2]
    prefix = loss.message_id.removesuffix(first)
    return [f"{prefix}{int(first, 16) + index:x}" for index in range(loss.count)]
