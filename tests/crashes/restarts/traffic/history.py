"""The record of a run. All times are simulated seconds, and ``inf`` stands for something that has not happened."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from tests.crashes.restarts.traffic.plan import Kind, Program, Stop


@dataclass(eq=False)
class Process:
    """One run of a program."""

    program: Program
    started_at: float
    node_name: str = ""
    # From this time on, its agents are registered and subscribed.
    ready_at: float = inf
    stop: Stop | None = None
    # When it began to leave the mesh.
    stopped_at: float = inf
    ended_at: float = inf

    def __str__(self) -> str:
        return f"{self.node_name} (program {self.program.number})"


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

    @property
    def is_accepted(self) -> bool:
        return self.accepted_at < inf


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
