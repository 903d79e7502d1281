"""Registers agents for gateway clients and sends their messages, after checking each client's rights.

A right consists of an action and its target: ``SEND`` to an agent, ``ASK`` a capability, or ``OFFER`` (serve) one.
``rights.decide`` raises ``Refused`` if the client lacks the right. ``rights.check`` does the same, and also aborts the
current request if the client loses the right later.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Protocol

from zmesh.base.agent_names import name_of
from zmesh.base.model import (
    UNREACHABLE_KEY,
    AgentMessage,
    Capability,
    Choice,
    Encoding,
    MessagePriority,
    MessageType,
    NodeStatus,
    destination,
)
from zmesh.errors import AgentExists, NetworkError, UsageError
from zmesh.gateway.services.functions import ASK, capability_destination
from zmesh.gateway.services.payloads import for_message
from zmesh.gateway.services.subscriptions import OFFER

if TYPE_CHECKING:
    from zmesh import Agent, Receipt
    from zmesh.frontend.authorization import ClientRights
    from zmesh.messaging.mailboxes.handlers import Handler

SEND: Final = "send to"
EVERYONE: Final = "everyone"  # A broadcast needs the permission to send to this party.
# Policies treat the value of this metadata key as a capability, so a client needs the right to offer it.
KEYED: Final = "keyed"


async def register_agent(
    rights: ClientRights,
    handler: Handler,
    agent_id: int | str | None,
    capabilities: Sequence[str],
    metadata: Mapping[str, str],
    *,
    concurrency: int | None = None,
) -> Agent:
    """Create a client's own agent. Raises ``Refused``, ``AgentExists`` or ``UsageError``.

    The agent with an id gets all messages for that id, including durable ones that are already waiting. So choosing an
    id needs the permission to offer it, and the id must be free in the whole mesh. The exception is an agent that
    ``mark_unreachable`` has marked, because its client has lost the connection: a new agent may take its id.
    """
    claimed = [metadata[KEYED]] if KEYED in metadata else []
    for capability in (*capabilities, *claimed):
        rights.decide(OFFER, capability)
    if agent_id is not None:
        agent_id = parse_agent_id(agent_id)
        rights.check(OFFER, str(agent_id))
        holder = rights.network.registry.agent(agent_id)
        if holder is not None and UNREACHABLE_KEY in holder.metadata:
            # If the old agent is on another node, that node closes it when it sees the new one.
            if holder.node_id == rights.network.node_id:
                await rights.network.unregister_agent(agent_id)
        elif holder is not None and holder.status is not NodeStatus.DISCONNECTED:
            raise AgentExists(
                f"{name_of(holder)} is already registered on node {holder.node_id}: choose another id, or try again "
                "when that agent or its node is gone"
            )
    metadata = {**metadata, "token": rights.name}
    return await rights.network.register_agent(agent_id, capabilities, handler, metadata, concurrency=concurrency)


def mark_unreachable(agent: Agent, *, is_unreachable: bool) -> None:
    """Tell callers whether to prefer the other agents with the same capability."""
    is_marked = UNREACHABLE_KEY in agent.metadata
    if is_marked != is_unreachable:
        with suppress(NetworkError):  # The client's own metadata may have reached the size limit.
            if is_unreachable:
                agent.metadata[UNREACHABLE_KEY] = "true"
            else:
                del agent.metadata[UNREACHABLE_KEY]


def parse_agent_id(given: int | str) -> int:
    """Parse the id of a client's agent. Raises ``UsageError``, also for 0, which is the sender of zmesh's messages."""
    agent_id = destination(str(given))
    if not (isinstance(agent_id, int) and agent_id):
        raise UsageError(f"an agent id must be a number from 1 to 2**64 - 1, not {given!r:.80}")
    return agent_id


def checked_destination(
    rights: ClientRights, to: int | str, choice: Choice | None = None, key: str = ""
) -> int | Capability:
    """Parse an agent's id or a capability, if the client may send there. Raises ``Refused`` or ``UsageError``."""
    found = to if isinstance(to, int) else destination(to)
    if isinstance(found, int):
        rights.check(SEND, found)
        return found
    rights.check(ASK, found.name)
    return capability_destination(rights.network, found.name, choice, key)


class MessageFields(Protocol):
    """The fields of an ``AgentMessage`` that a client can set. By default, the node sets the last two."""

    message_type: MessageType
    priority: MessagePriority
    ttl_ms: int
    message_id: str | None
    timestamp: int | None


async def send_message(
    rights: ClientRights,
    sender: Agent,
    to: int | Capability | None,
    payload: bytes,
    encoding: Encoding,
    fields: MessageFields,
    *,
    durable: bool,
) -> Receipt:
    """Send to a result of ``checked_destination``, or broadcast if ``to`` is None. Raises ``NetworkError``."""
    # If the payload names Python classes, let the receiver build only the classes that it has declared.
    payload = for_message(payload)
    kind = fields.message_type
    if to is None:
        rights.check(SEND, EVERYONE)
    elif fields.message_id is None and fields.timestamp is None:
        return await sender.send(
            to,
            payload,
            message_type=kind,
            priority=fields.priority,
            ttl_ms=fields.ttl_ms,
            durable=durable,
            encoding=encoding,
        )

    # What remains is a broadcast, or a message with its own id or timestamp. Both need a complete ``AgentMessage``.
    if durable and fields.timestamp is not None:
        raise UsageError("a durable message cannot set 'timestamp', because it gets the time at which it is stored")
    message = AgentMessage(
        sender.agent_id, to, payload, kind, ttl=fields.ttl_ms, priority=fields.priority, encoding=encoding
    )
    if fields.message_id is not None:
        message.message_id = fields.message_id
    if fields.timestamp is not None:
        message.timestamp = fields.timestamp
    return await rights.network.send_message(message, durable=durable)


def receipt_fields(receipt: Receipt) -> dict[str, str]:
    """The ids of a sent message."""
    fields = {"message_id": receipt.message_id}
    if receipt.durable_id:
        fields["durable_id"] = receipt.durable_id
    return fields


def durable_fields(message: AgentMessage) -> dict[str, Any]:
    """The fields that only a durable message has."""
    return {"durable_id": message.durable_id, "attempt": message.attempt} if message.durable_id else {}


def message_details(message: AgentMessage) -> dict[str, object]:
    """The fields of a received message, under the names with which clients set them."""
    return {
        "message_id": message.message_id,
        "message_type": message.message_type,
        "priority": message.priority,
        "timestamp": message.timestamp,
        "ttl_ms": message.ttl,
    }
