"""Logs what ``zmesh-node`` sees: messages to its own agent, nodes and agents that come and go, and partitions."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

import zmesh
from zmesh.base.agent_names import AgentNames
from zmesh.base.model import AgentMessage, MeshStatus, is_builtin, is_store_node, show_count
from zmesh.base.records import PROCESS_EXITED
from zmesh.tools.framework.console import Report
from zmesh.tools.framework.output import (
    RELAYS,
    RegistryReports,
    mesh_report,
    message_report,
    relayed_authority_warning,
)
from zmesh.tools.node_log import NodeLog
from zmesh.tools.node_prompt import has_prompt

if TYPE_CHECKING:
    from zmesh import AgentNetwork, RegistryEvent
    from zmesh.tools.workers.supervisor import Supervisor

# ``MessagePrinter`` prints at most this many messages per second.
MAX_SHOWN = 10


class MessagePrinter:
    """Prints the messages to the node's own agent.

    For people, it prints a few messages per second, and counts the rest. It also only counts rapid repetitions of a
    message, because 'zmesh bench' sends thousands.
    """

    def __init__(self, log: NodeLog, agent_names: AgentNames) -> None:
        self._log = log
        self._agent_names = agent_names
        # Both counts are for the current second.
        self._shown_count = 0
        self._omitted_count = 0
        self._last_shown: tuple[object, ...] = ()
        self._timer: asyncio.TimerHandle | None = None

    def show(self, message: AgentMessage) -> None:
        """Print a message, or only count it."""
        if self._log.console.as_json:
            self._log.event(message_report(message, self._agent_names))
            return
        content = (message.from_agent, message.to_agent, message.message_type, message.group, message.payload)
        if self._shown_count < MAX_SHOWN and content != self._last_shown:
            self._log.event(message_report(message, self._agent_names))
            self._last_shown = content
            self._shown_count += 1
        else:
            self._omitted_count += 1
        if self._timer is None:
            self._start_second()

    def _start_second(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(1.0, self._end_second)

    def _end_second(self) -> None:
        if self._omitted_count:
            self._log.event(Report("", [f"and {show_count(self._omitted_count, 'more message')}"]))
        # During a flood, keep counting the repetitions of the last message instead of showing it again.
        if self._omitted_count > MAX_SHOWN:
            self._start_second()
        else:
            self._timer = None
            self._last_shown = ()
        self._shown_count = 0
        self._omitted_count = 0


async def log_registry_changes(network: AgentNetwork, log: NodeLog, supervisor: Supervisor | None) -> None:
    reports = RegistryReports()
    is_at_prompt = has_prompt(log.console)
    async for event in network.registry.watch():
        report = reports.report(event)
        if report is None:
            continue
        is_users_agent = event.agent is not None and not is_builtin(event.agent)
        shows_agents = log.is_verbose or (is_at_prompt and is_users_agent)
        is_own_worker = supervisor is not None and supervisor.is_own_worker(event.node.node_id)
        log.event(report, logging.DEBUG if is_own_worker else level_of(event, shows_agents=shows_agents))
        if report.event == RELAYS and any(each.node_id == network.node_id for each in network.authority()):
            log.event(Report("", relayed_authority_warning(event.node.relays)), logging.WARNING)


def level_of(event: RegistryEvent, *, shows_agents: bool) -> int:
    if event.node.is_client:  # every command in a shell may join as a client for a moment
        return logging.DEBUG
    if is_store_node(event.node.node_id):  # its parent reports its failures
        return logging.DEBUG
    if event.agent is not None:
        return logging.INFO if shows_agents else logging.DEBUG
    if event.kind is zmesh.RegistryEventKind.NODE_SUSPECTED and event.reason == PROCESS_EXITED:
        # The port of a leaving node can close before its last message is read. The next event tells how it has ended.
        return logging.INFO
    is_failure = event.kind in (zmesh.RegistryEventKind.NODE_SUSPECTED, zmesh.RegistryEventKind.NODE_DIED)
    return logging.WARNING if is_failure else logging.INFO


async def log_partitions(network: AgentNetwork, log: NodeLog) -> None:
    before = MeshStatus()
    async for status in network.coordinator.watch():
        was_minority = before.has_majority is False
        is_minority = status.has_majority is False
        if status.missing != before.missing or is_minority != was_minority:
            log.event(mesh_report(before, status))
        before = status
