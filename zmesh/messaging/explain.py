"""Implements ``AgentNetwork.why``, which finds out what has happened to a message.

A message's id usually names the nodes of its sender and receiver. Each of them is asked for its *account*: what it
knows about the message. The most conclusive account decides the state in the resulting ``Explanation``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from enum import IntEnum, auto
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from zmesh.base.limits import MESSAGE_ID_BYTES
from zmesh.base.model import MessageState, NodeStatus
from zmesh.base.process.tasks import NOT_ASKED, query_each
from zmesh.base.public import exported_from
from zmesh.errors import NetworkError, UsageError
from zmesh.messaging.durable.stopped_node import report_from_journal
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.links.status_reports import UNKNOWN, parse_message_id
from zmesh.messaging.protocol.control_codec import AskMessageReport, MessageReport
from zmesh.messaging.protocol.loss_log import ADVICE, LossCause
from zmesh.messaging.validation import is_text
from zmesh.registry.registry import Registry

# Each node has this long to answer.
ANSWER_S: Final = 5.0


@exported_from("zmesh")
class NodeAccount(msgspec.Struct, frozen=True, kw_only=True):
    """One node's account of a message. ``state`` is a value of ``MessageState``, or "unknown"."""

    node_id: str
    """The reporting node."""
    state: str
    """The value of a ``MessageState``, or "unknown"."""
    cause: str = ""
    """The value of a ``LossCause``, if the message has failed."""
    when_ms: int = 0
    """The time in ms since the epoch by the reporting node's clock, or 0 if it is unknown."""
    detail: str = ""
    """An explanatory sentence, or "" if there is none."""
    trace_id: str = ""
    """The id of the message's OpenTelemetry trace, if the node has recorded it."""


@exported_from("zmesh")
class Explanation(msgspec.Struct, frozen=True, kw_only=True):
    """What happened to a message, according to the nodes that know of it. ``advice`` says what to do."""

    message_id: str
    """The id of the message."""
    state: str
    """The value of a ``MessageState``, or "unknown"."""
    cause: str
    """The value of a ``LossCause`` if the message has failed, or else ""."""
    accounts: tuple[NodeAccount, ...]
    """The reports of the nodes that know of the message."""
    trace_id: str = ""
    """The id of the message's OpenTelemetry trace, or "" if no node has recorded it."""

    @property
    def advice(self) -> str:
        """What to do about a failure; empty if there is nothing to do."""
        return ADVICE.get(self.cause, "")

    def __str__(self) -> str:
        parts = [f"{self.state} ({self.cause})" if self.cause else self.state]
        parts += [f"node {account.node_id}: {account.detail}" for account in self.accounts if account.detail]
        if self.trace_id:
            parts.append(f"trace {self.trace_id}")
        if self.advice:
            parts.append(self.advice)
        return "; ".join(parts)


async def explain(plane: DataPlane, registry: Registry, rpc: NodeRpc, message_id: object) -> Explanation:
    """Ask the nodes that may know of a message. Raises ``UsageError`` if the id is no message id."""
    if not isinstance(message_id, str) or not is_text(message_id, 2 * MESSAGE_ID_BYTES):
        raise UsageError(f"a message id must be a string of 1 to {2 * MESSAGE_ID_BYTES} bytes, not {message_id!r:.100}")
    accounts = [_account_of(plane.runtime.node_id, await plane.message_reports.find(message_id))]
    others = _nodes_to_ask(plane.runtime.node_id, registry, message_id)
    accounts += await query_each(
        partial(_ask_node, plane, rpc, message_id=message_id),
        others,
        plane.runtime.with_min_wait(ANSWER_S),
        lambda name: NodeAccount(node_id=name, state=UNKNOWN, detail=NOT_ASKED),
    )
    return _conclude(message_id, accounts)


def _nodes_to_ask(own_node_id: str, registry: Registry, message_id: str) -> list[str]:
    """The nodes to ask: those that the id names, or all active ones if it names no known receiver."""
    present = [node for node in registry.nodes() if node.status in (NodeStatus.ACTIVE, NodeStatus.MAINTENANCE)]
    peers = [node for node in present if node.node_id != own_node_id]
    id_parts = parse_message_id(message_id)
    if id_parts is None or id_parts.receiver not in registry.names():
        # The message was probably published to a group. Clients store nothing for other nodes, and most leave soon.
        return [node.node_id for node in peers if not node.is_client]
    return [node.node_id for node in peers if node.node_id in (id_parts.sender, id_parts.receiver)]


async def _ask_node(plane: DataPlane, rpc: NodeRpc, node_id: str, message_id: str) -> NodeAccount:
    wait_s = plane.runtime.with_min_wait(ANSWER_S)
    try:
        async with asyncio.timeout(wait_s):
            report = await rpc.call(node_id, partial(AskMessageReport, message_id=message_id), MessageReport)
            return _account_of(node_id, report)
    except TimeoutError:
        return NodeAccount(node_id=node_id, state=UNKNOWN, detail=f"did not answer within {wait_s:g} s")
    except NetworkError as error:
        return NodeAccount(node_id=node_id, state=UNKNOWN, detail=f"could not be queried: {error}")


def why_in_journal(path: Path, node_id: str, message_id: str) -> NodeAccount | None:
    """The account of a durable message in the journal of a stopped node; None if it has none. Blocks on the disk.

    Raises ``JournalError``, also while the node runs: then use ``AgentNetwork.why``.
    """
    if parse_message_id(message_id) is not None:
        return None  # The id is that of an ordinary message.
    report = report_from_journal(path, message_id)
    return None if report is None else _account_of(node_id, report)


def _account_of(node_id: str, report: MessageReport) -> NodeAccount:
    return NodeAccount(
        node_id=node_id,
        state=report.state,
        cause=report.cause,
        when_ms=report.when_ms,
        detail=report.detail,
        trace_id=report.trace_id,
    )


class _Conclusiveness(IntEnum):
    """How much an account tells about a message, from least to most."""

    UNKNOWN = auto()
    OTHER_STATE = auto()
    PEER_LOST = auto()  # The sender does not know what happened to the message, but the receiver may.
    DELIVERED = auto()
    FAILED = auto()
    HANDLED = auto()
    DEAD_LETTER = auto()  # A dead letter waits for the operator, whatever other nodes report.


_CONCLUSIVENESS_OF_STATE: Final[dict[str, _Conclusiveness]] = {
    UNKNOWN: _Conclusiveness.UNKNOWN,
    MessageState.DELIVERED: _Conclusiveness.DELIVERED,
    MessageState.FAILED: _Conclusiveness.FAILED,
    MessageState.HANDLED: _Conclusiveness.HANDLED,
}


def _conclusiveness_of(account: NodeAccount) -> _Conclusiveness:
    if account.cause == LossCause.DEAD_LETTER:
        return _Conclusiveness.DEAD_LETTER
    if account.cause == LossCause.PEER_LOST:
        return _Conclusiveness.PEER_LOST
    return _CONCLUSIVENESS_OF_STATE.get(account.state, _Conclusiveness.OTHER_STATE)


def _conclude(message_id: str, accounts: Sequence[NodeAccount]) -> Explanation:
    """Combine the nodes' accounts. The most conclusive one decides the state."""
    best = max(accounts, key=_conclusiveness_of)
    known = [account for account in accounts if account.state != UNKNOWN] or accounts
    trace_id = next((account.trace_id for account in accounts if account.trace_id), "")
    return Explanation(
        message_id=message_id, state=best.state, cause=best.cause, accounts=tuple(known), trace_id=trace_id
    )
