"""The record of a run. Times are simulated seconds, and a *version* is an index into ``History.policies``."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf

from tests.security.authorization.plan import Kind, Program
from tests.security.authorization.policy import OPEN, Policy
from zmesh import Capability, NetworkError
from zmesh.security import AuditEntry


@dataclass(eq=False)
class Process:
    """One run of a program."""

    program: Program
    # The oldest policy that a running node had when the process started.
    oldest_version: int
    node_id: str = ""
    ready_at: float = inf
    killed_at: float = inf
    # A step has stopped the process, so it did not run until the end.
    is_replaced: bool = False
    joined_at: dict[str, float] = field(default_factory=dict)
    # The nodes whose broadcasts or events this process was told that it has missed.
    gaps_from: set[str] = field(default_factory=set)

    @property
    def machine(self) -> str:
        return self.program.machine

    def __str__(self) -> str:
        return f"{self.program} (node {self.node_id})"


@dataclass(frozen=True)
class Delivery:
    """A handler has started. Its node had this policy, and knew of these revoked machines."""

    receiver: Process
    at: float
    version: int
    revoked: frozenset[str]
    # The hub had signed this policy by then.
    newest_version: int


@dataclass(eq=False)
class Message:
    number: int
    kind: Kind
    sender: Process
    # None stands for a broadcast or an event.
    to: int | Capability | None
    sent_at: float
    # The oldest policy that a running node had when the message was sent.
    oldest_version: int
    message_id: str = ""
    is_accepted: bool = False
    # The receipt says that the message was handled.
    is_confirmed: bool = False
    deliveries: list[Delivery] = field(default_factory=list)
    # The call or its receipt has raised this error.
    error: NetworkError | None = None
    failed_at: float = inf
    # The hub had signed this policy by the time of the error.
    failed_version: int = 0

    def __str__(self) -> str:
        to = "" if self.to is None else f" to {self.to}"
        if isinstance(self.to, Capability):
            to = f" to {self.to.name} on {self.to.node or 'any machine'}"
        return f"message {self.number} ({self.kind}{to}, sent at {self.sent_at:.2f} s by {self.sender.node_id})"


@dataclass(frozen=True)
class Partition:
    began_at: float
    ended_at: float


@dataclass(frozen=True)
class RoleProbe:
    """What the hub says about roles after a step. ``enforced`` is None without a policy."""

    at: float
    enforced: Policy | None
    # Whether the policy grants its rights to roles, instead of machines.
    is_by_role: bool
    # A token with the role of this machine may publish to this topic.
    allowed: frozenset[tuple[str, str]]
    # This is None if a policy is enforced or observed, so that the hub was not asked for a new role.
    is_new_role_refused: bool | None


@dataclass
class History:
    # The policies in force, in the order of their signing. A dry run repeats the one before it.
    policies: list[Policy] = field(default_factory=lambda: [OPEN])
    revoked: set[str] = field(default_factory=set)
    partitions: list[Partition] = field(default_factory=list)
    processes: list[Process] = field(default_factory=list)
    messages: list[Message] = field(default_factory=list)
    role_probes: list[RoleProbe] = field(default_factory=list)
    audit_entries: list[AuditEntry] = field(default_factory=list)
    # At their ends, the nodes reported dead letters or losses of these messages.
    reported_ids: set[str] = field(default_factory=set)
    # They also reported that durable messages wait for the agents with these ids.
    awaited_ids: set[int] = field(default_factory=set)
