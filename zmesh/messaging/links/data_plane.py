"""The data plane: creates, starts and closes the components that carry the messages of one node."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from zmesh.messaging.links.dispatcher import RecordDispatcher
from zmesh.messaging.links.link_table import LinkTable
from zmesh.messaging.links.loopback import LocalOutbox
from zmesh.messaging.links.status_reports import MessageReports
from zmesh.messaging.mailboxes.table import Mailboxes
from zmesh.messaging.pending_requests import OpenRequests
from zmesh.messaging.protocol.session import PROBE_WAIT
from zmesh.messaging.runtime import NodeRuntime


class DataPlane:
    """Everything that carries messages: links, the dispatcher, mailboxes and open requests. Used on the loop's thread.

    The other components of a node build on it: they send records over ``links``, and register with ``dispatcher`` for
    the kinds that they receive. The *control plane*, which does membership and handshakes, runs in another thread, and
    supplies the peers' addresses.
    """

    def __init__(self, runtime: NodeRuntime, *, idle_link_s: float, find: Callable[[str], None]) -> None:
        """``find`` asks for the address of a node, which arrives through ``LinkTable.set_peer``."""
        self.runtime = runtime
        self.mailboxes = Mailboxes(runtime)
        self.requests = OpenRequests(
            runtime.loop, runtime.statistics, runtime.clock, runtime.timers, runtime.agent_names
        )
        self.dispatcher = RecordDispatcher(runtime, self.mailboxes, self.requests)
        self.links = LinkTable(runtime, self.dispatcher, idle_link_s=idle_link_s, find=find)
        # Agents of this node send to each other through the local outbox.
        self.local = LocalOutbox(runtime, self.dispatcher)
        self.message_reports = MessageReports(runtime, self.dispatcher, self.links, self.local)
        self._inbound = runtime.transports.new_inbound(self.links)
        for check in (self.requests.expire, self.mailboxes.handlers.handle_timeout):
            runtime.timers.add(check)
        # Traffic wakes the timers constantly, so limit how often that makes them check all links. No timeout of a link
        # is shorter than this spacing, which is half of the wait before a silent peer is probed.
        runtime.timers.add(self.links.tick, spacing_s=PROBE_WAIT.first_s / 2)
        # A timer that fires late tells the open requests that the event loop was stalled.
        runtime.timers.on_fire.append(self.requests.record_delay)

    def start(self) -> None:
        self._inbound.start()
        self.runtime.start()

    async def close(self, closing: asyncio.Task[Any] | None) -> None:
        """End all links, and stop all handlers.

        ``closing`` is the task that is waiting for the shutdown. It is not cancelled, even if it runs a handler.
        """
        await self.mailboxes.stop_handlers(closing)
        await self.runtime.close()
        self.links.leave()
        self._inbound.close()
        self.runtime.losses.warnings.close()

    def set_incarnation(self, incarnation: int) -> None:
        """Continue as if this node had been restarted: every session with a peer restarts."""
        self.runtime.incarnation = incarnation
        self.links.set_incarnation(reason=f"node {self.runtime.node_id} has reset all its sessions, as after a restart")
