"""The record of a run. All times are simulated seconds, and ``inf`` stands for something that has not happened."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from tests.crashes.restarts.traffic.plan import Kind, Program, Stop

# A message that was accepted this long ago has arrived.
TRANSIT_S = 0.1
# A message that was sent or handled this long before a cut may be unconfirmed. The load's handlers take up to 0.2 s.
UNCONFIRMED_S = 0.3
# All members know of a start or a departure within this time.
NEWS_S = 1.0
# A node is presumed dead after this long without a heartbeat.
PRESUMED_DEAD_S = 2.0
# Nodes reconnect within this time after a cut.
RECONNECT_S = 2.0


@dataclass(eq=False)
class Process:
    """One run of a program."""

    program: Program
    started_at: float
    node_name: str = ""
    # From this time on, its agents are registered and subscribed.
    ready_at: float = inf
    stop: Stop | None = None
    # When it began to leave the mesh or to close its agent, or when it crashed.
    stopped_at: float = inf
    ended_at: float = inf
    # When it called ``drain``, and when that reported that nothing was left.
    drain_began_at: float = inf
    drained_at: float = inf
    # The process that had the program's id before.
    predecessor: Process | None = None
    # The calls of the agent with that id.
    calls: list[Call] = field(default_factory=list)

    @property
    def handlers_ended_at(self) -> float:
        """When it had stopped, and the agent with its id ran no handler any more. A loop is no handler."""
        if self.program.worker is not None and self.program.worker.is_loop:
            return self.stopped_at
        return min(self.ended_at, max([self.stopped_at, *(call.ended_at for call in self.calls)]))

    @property
    def overlaps_predecessor(self) -> bool:
        return self.predecessor is not None and self.started_at < self.predecessor.ended_at

    @property
    def id_known_free_at(self) -> float:
        """When all members that can reach it know that it has given up its id."""
        if self.stop is Stop.CRASH:
            return self.stopped_at + PRESUMED_DEAD_S + NEWS_S
        return self.handlers_ended_at + NEWS_S

    @property
    def id_known_own_at(self) -> float:
        """When all members know that the id belongs to this process."""
        if self.predecessor is None:
            return self.ready_at + NEWS_S
        return max(self.ready_at + NEWS_S, self.predecessor.id_known_free_at)

    def __str__(self) -> str:
        return f"{self.node_name} (program {self.program.number})"


@dataclass(eq=False)
class Call:
    """A handler has begun, or a loop has read a message."""

    message: Message = field(repr=False)
    process: Process = field(repr=False)
    began_at: float
    ended_at: float = inf
    is_cancelled: bool = False


class Delivery(NamedTuple):
    """A handler has run to its end."""

    process: Process
    at: float
    # The position of the handler's start, among those of all handlers.
    position: int


@dataclass(eq=False)
class Message:
    kind: Kind
    sender: Process
    # The number of the receiving program, for the kinds that are sent to an id.
    to: int
    sent_at: float
    # When the call returned or raised. A call that its program's stop has cancelled has neither time.
    accepted_at: float = inf
    failed_at: float = inf
    error: str = ""
    deliveries: list[Delivery] = field(default_factory=list)
    calls: list[Call] = field(default_factory=list)
    payload_bytes: int = 0
    # A background task has sent it during the stop.
    is_background: bool = False
    # The cause with which the sender's node has reported it as lost.
    loss: str = ""

    @property
    def is_accepted(self) -> bool:
        return self.accepted_at < inf

    @property
    def returned_at(self) -> float:
        return min(self.accepted_at, self.failed_at)

    def __str__(self) -> str:
        return f"sent at {self.sent_at:.3f} s by {self.sender}"


class Probe(NamedTuple):
    """The server has used one key of a store successfully."""

    at: float
    # Whether it has read the last confirmed value, or a later one.
    is_current: bool = True


class LogLine(NamedTuple):
    at: float
    node_name: str
    text: str


@dataclass
class Disturbance:
    """The network of a machine is cut, or slow."""

    machine: str
    is_cut: bool
    began_at: float
    ended_at: float = inf
    # When all programs were running again.
    recovered_at: float = inf


@dataclass
class ScriptLog:
    """The durable messages of the scripts. Each message's payload is its index in ``stored``."""

    began_at: float = inf
    # The node name under which each message was stored.
    stored: list[str] = field(default_factory=list)
    handled: list[int] = field(default_factory=list)

    def undelivered(self) -> list[int]:
        return [number for number in range(len(self.stored)) if number not in self.handled]


@dataclass
class History:
    # The time during which the programs were sending.
    traffic_began_at: float = inf
    traffic_ended_at: float = inf
    processes: list[Process] = field(default_factory=list)
    # Each message's payload begins with its index in this list.
    messages: list[Message] = field(default_factory=list)
    # The keys are a store's name and the number of a key.
    probes: dict[tuple[str, int], list[Probe]] = field(default_factory=dict)
    warnings: list[LogLine] = field(default_factory=list)
    disturbance: Disturbance | None = None
    scripts: ScriptLog = field(default_factory=ScriptLog)

    def is_disturbed(self, at: float) -> bool:
        if self.disturbance is None:
            return False
        return self.disturbance.began_at - UNCONFIRMED_S <= at <= self.disturbance.ended_at + RECONNECT_S

    def is_cut(self, at: float) -> bool:
        return self.is_disturbed(at) and self.disturbance.is_cut

    def are_separated(self, one: Process, other: Process) -> bool:
        """Whether the disturbance lies between these two."""
        machine = self.disturbance.machine
        return (one.program.machine == machine) != (other.program.machine == machine)

    def is_cut_between(self, processes: Sequence[Process], start: float, end: float) -> bool:
        """Whether a cut separates any two of the processes at some time of a period."""
        cut = self.disturbance
        if cut is None or not cut.is_cut or end < cut.began_at - UNCONFIRMED_S or cut.ended_at + RECONNECT_S < start:
            return False
        return any(self.are_separated(processes[0], other) for other in processes)

    def disturbed_s(self, start: float, end: float) -> float:
        """How much of a period lies between the start of the disturbance and the return of all programs."""
        if self.disturbance is None:
            return 0.0
        return max(0.0, min(end, self.disturbance.recovered_at) - max(start, self.disturbance.began_at))
