"""Implements ``AgentNetwork.why``, which finds out what has happened to a message.

A message's id usually names the nodes of its sender and receiver. Each of them is asked for its *account*: what it
knows about the message. For any other id, all nodes are asked, and one node of each home directory also searches the
journals of the stopped nodes there. The most conclusive account decides the state in the resulting ``Explanation``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from enum import IntEnum, auto
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from zmesh.base.limits import MESSAGE_ID_BYTES
from zmesh.base.model import MessageState, NodeStatus, is_worker_node
from zmesh.base.process.tasks import NOT_ASKED, query_each
from zmesh.base.public import exported_from
from zmesh.errors import NetworkError, UsageError
from zmesh.messaging.durable.stored_reports import search_file
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.links.status_reports import MOVED, UNKNOWN, parse_message_id
from zmesh.messaging.protocol.control_codec import (
    AskMessageReport,
    AskStoppedNodes,
    JournalReport,
    MessageReport,
    StoppedNodesReport,
)
from zmesh.messaging.protocol.loss_log import ADVICE, LossCause
from zmesh.messaging.validation import is_text
from zmesh.registry.registry import Registry
from zmesh.security.policy.enforcer import machine_of

# Each node has this long to answer.
ANSWER_S: Final = 5.0
_ANSWERING: Final = (NodeStatus.ACTIVE, NodeStatus.MAINTENANCE)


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


async def explain(
    plane: DataPlane,
    registry: Registry,
    rpc: NodeRpc,
    search_own_home: Callable[[str], Awaitable[list[JournalReport]]],
    message_id: object,
) -> Explanation:
    """Ask the nodes that may know of a message. Raises ``UsageError`` if the id is no message id."""
    if not isinstance(message_id, str) or not is_text(message_id, 2 * MESSAGE_ID_BYTES):
        raise UsageError(f"a message id must be a string of 1 to {2 * MESSAGE_ID_BYTES} bytes, not {message_id!r:.100}")
    own = plane.runtime.node_id
    inquiry = _Inquiry(rpc, message_id, plane.runtime.with_min_wait(ANSWER_S))
    accounts = [_account_of(own, await plane.message_reports.find(message_id))]
    peers = [node for node in registry.nodes() if node.status in _ANSWERING and node.node_id != own]
    id_parts = parse_message_id(message_id)

    # Clients store nothing for other nodes, and most leave soon, so they are asked last.
    first = [node.node_id for node in peers if not node.is_client]
    if id_parts is not None:
        named = [node.node_id for node in peers if node.node_id in (id_parts.sender, id_parts.receiver)]
        # Without a running receiver, the message was published to a group, or may have moved.
        first = named if id_parts.receiver in (own, *named) else list(dict.fromkeys(first + named))
    accounts += await inquiry.ask_nodes(first)

    # Only a durable message can be in a journal, and its ids never name nodes.
    if id_parts is None:
        accounts += map(_account_of_stopped, await search_own_home(message_id))
        accounts += await inquiry.ask_for_stopped_nodes(_one_node_per_home(own, registry, first))

    # A message to a capability keeps its id when it moves to another node.
    has_moved = any(account.detail == MOVED for account in accounts)
    is_unknown = all(account.state == UNKNOWN for account in accounts)
    if has_moved or is_unknown:
        asked = set(first)
        accounts += await inquiry.ask_nodes([node.node_id for node in peers if node.node_id not in asked])
    return conclude(message_id, list(dict.fromkeys(accounts)))


def _one_node_per_home(own: str, registry: Registry, node_ids: list[str]) -> list[str]:
    """Choose a node for each other home directory. Workers come last, because a user's code may block them."""
    chosen: dict[tuple[str, bytes | str], str] = {}
    for node_id in (own, *sorted(node_ids, key=is_worker_node)):
        if node_id in registry.table.nodes:
            record = registry.table.nodes[node_id].record
            chosen.setdefault((record.machine, record.place or machine_of(node_id)), node_id)
    return [node_id for node_id in chosen.values() if node_id != own]


class _Inquiry:
    """Asks other nodes about one message. A node that does not answer gets an account that says so."""

    def __init__(self, rpc: NodeRpc, message_id: str, wait_s: float) -> None:
        self._rpc = rpc
        self._message_id = message_id
        self._wait_s = wait_s

    async def ask_nodes(self, node_ids: list[str]) -> list[NodeAccount]:
        return await self._ask_each(self._ask_node, node_ids)

    async def ask_for_stopped_nodes(self, node_ids: list[str]) -> list[NodeAccount]:
        return await self._ask_each(self._ask_for_stopped, node_ids)

    async def _ask_node(self, node_id: str) -> list[NodeAccount]:
        report = await self._rpc.call(node_id, partial(AskMessageReport, message_id=self._message_id), MessageReport)
        return [_account_of(node_id, report)]

    async def _ask_for_stopped(self, node_id: str) -> list[NodeAccount]:
        answer = await self._rpc.call(
            node_id, partial(AskStoppedNodes, message_id=self._message_id), StoppedNodesReport
        )
        return list(map(_account_of_stopped, answer.reports))

    async def _ask_each(
        self, ask: Callable[[str], Awaitable[list[NodeAccount]]], node_ids: list[str]
    ) -> list[NodeAccount]:
        async def ask_in_time(node_id: str) -> list[NodeAccount]:
            try:
                async with asyncio.timeout(self._wait_s):
                    return await ask(node_id)
            except TimeoutError:
                return _no_account(node_id, f"did not answer within {self._wait_s:g} s")
            except NetworkError as error:
                return _no_account(node_id, f"could not be queried: {error}")

        answers = await query_each(ask_in_time, node_ids, self._wait_s, partial(_no_account, reason=NOT_ASKED))
        return [account for accounts in answers for account in accounts]


def why_in_journal(path: Path, node_id: str, message_id: str) -> list[NodeAccount]:
    """The accounts of a message in the journal of a node that is not running. Blocks. Raises ``JournalError``."""
    return [_account_of_stopped(JournalReport.of(node_id, report)) for report in search_file(path, message_id)]


def _no_account(node_id: str, reason: str) -> list[NodeAccount]:
    return [NodeAccount(node_id=node_id, state=UNKNOWN, detail=reason)]


def _account_of(node_id: str, report: MessageReport) -> NodeAccount:
    return NodeAccount(
        node_id=node_id,
        state=report.state,
        cause=report.cause,
        when_ms=report.when_ms,
        detail=report.detail,
        trace_id=report.trace_id,
    )


def _account_of_stopped(report: JournalReport) -> NodeAccount:
    detail = f"{report.detail}; this node's program is not running"
    return NodeAccount(
        node_id=report.node_id, state=report.state, cause=report.cause, when_ms=report.when_ms, detail=detail
    )


class _Conclusiveness(IntEnum):
    """How much an account tells about a message, from least to most."""

    UNKNOWN = auto()
    MOVED = auto()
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
    if account.detail == MOVED:
        return _Conclusiveness.MOVED
    return _CONCLUSIVENESS_OF_STATE.get(account.state, _Conclusiveness.OTHER_STATE)


def conclude(message_id: str, accounts: Sequence[NodeAccount]) -> Explanation:
    """Combine the nodes' accounts. The most conclusive one decides the state."""
    best = max(accounts, key=_conclusiveness_of)
    known = [account for account in accounts if account.state != UNKNOWN] or accounts
    trace_id = next((account.trace_id for account in accounts if account.trace_id), "")
    return Explanation(
        message_id=message_id, state=best.state, cause=best.cause, accounts=tuple(known), trace_id=trace_id
    )
