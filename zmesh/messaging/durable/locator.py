"""The targets of work items, and ``AgentLocator``, through which durable messaging looks up agents and nodes.

A *target* is what a message was sent to if any of several agents may handle it: a capability, or a queue of a group.
The journal and the wire carry it as a JSON string.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Any, Final, Protocol

import msgspec
from msgspec import Struct

from zmesh.base.model import Capability
from zmesh.messaging.durable.tables import StoredSpan
from zmesh.messaging.protocol.frames import GroupState
from zmesh.messaging.protocol.work_queue import Reachability
from zmesh.messaging.routes.router import KEYED


class GroupQueue(Struct, frozen=True, omit_defaults=True, tag="queue"):
    """A queue of a group, or of the groups that a pattern matches."""

    pattern: str
    name: str
    unless_replaced_by: str = ""  # The copy is provisional: it is dropped if the queue of this pattern takes over.
    except_for: tuple[tuple[str, str], ...] = ()  # A held copy has no queue. It is for all queues but these.


Target = Capability | GroupQueue


def encode_target(target: Target) -> str:
    """Encode a target as the JSON string that the journal stores."""
    return msgspec.json.encode(target).decode()


def address_of(encoded: str) -> int:
    """The id under which a queue's messages wait in the outbox while it has no member. No agent has this id."""
    return int.from_bytes(blake2b(encoded.encode(), digest_size=7).digest())


HELD: Final = address_of("")  # the address of the copies that ``HeldEvents`` keeps


def is_queue(encoded: str) -> bool:
    """Whether an encoded target is a queue."""
    return encoded.startswith('{"type"')


def decode_target(encoded: str) -> Target:
    """The inverse of ``encode_target``. Raises ``msgspec.DecodeError``."""
    kind: type[Any] = GroupQueue if is_queue(encoded) else Capability
    target: Target = msgspec.json.decode(encoded, type=kind)
    return target


def may_overtake(encoded: str) -> bool:
    """Whether a target's messages may be reassigned while their agent is present. A routing key forbids that."""
    target = decode_target(encoded)
    return isinstance(target, GroupQueue) or target.choice not in KEYED


class AgentLocator(Protocol):
    """Where agents are, which can take a work item, and what the policy allows. ``Recipients`` implements it."""

    def home_of(self, agent_id: int) -> str | None:
        """The node of an agent, which may be this node."""

    def reachability(self, agent_id: int) -> Reachability:
        """Whether an agent is present, or why not."""

    def choose_agent(self, target: Target, from_agent: int) -> int | None:
        """An agent that may take a message to ``target``; None if none is present."""

    def workers(self, target: Target, from_agent: int) -> list[int]:
        """All agents that are present, and may take a message to ``target``."""

    def ending_of(self, target: Target) -> GroupState | None:
        """DELETED or REPLACED if the target is a durable group that no longer needs its copies, and otherwise None."""

    def is_up(self, node_id: str) -> bool:
        """Whether a node is up, as far as this node knows."""

    def supports_reassignment(self, node_id: str) -> bool:
        """Whether the node supports messages that their sender keeps too. Earlier versions do not."""

    def supports_spans(self, node_id: str) -> bool:
        """Whether the node accepts batches of spans, and outcomes of several messages."""

    def lacks_producer_ids(self, agent_id: int) -> bool:
        """Whether the agent is, or was last, on a node of a version up to 0.3.0."""

    def may_forward(self, work: StoredSpan, to_agent: int) -> bool:
        """Whether the policy lets this node give another node's work items to that agent."""

    def may_hear(self, agent_id: int, group: str, queue: str) -> bool:
        """Whether the policy still lets a member receive a group's messages, in a ``queue`` unless that is ""."""

    def may_send(self, node_id: str, from_agent: int, to_agent: int, group: str, is_sealed: bool) -> bool | None:
        """Whether the policy lets that agent send to ``to_agent``, or publish to ``group``. None: not known yet."""
