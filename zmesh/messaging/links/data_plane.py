"""The data plane: creates, starts and closes the components that carry the messages of one node."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from zmesh.base.incidents import IncidentLog
from zmesh.base.process.timers import IDLE_INTERVAL_S
from zmesh.messaging.links.dispatcher import RecordDispatcher
from zmesh.messaging.links.link_table import LinkTable
from zmesh.messaging.links.loopback import LocalOutbox
from zmesh.messaging.links.status_reports import MessageReports
from zmesh.messaging.mailboxes.table import Mailboxes
from zmesh.messaging.pending_requests import OpenRequests
from zmesh.messaging.protocol.session import PROBE_WAIT
from zmesh.messaging.runtime import NodeRuntime
from zmesh.security.crypto.sealing import Sealer
from zmesh.security.policy.enforcer import AccessControl
from zmesh.transport.interfaces import Transports


class DataPlane:
    """Everything that carries messages: links, the dispatcher, mailboxes and open requests. Used on the loop's thread.

    The other components of a node build on it: they send records over ``links``, and register with ``dispatcher`` for
    the kinds that they receive. The *control plane*, which does membership and handshakes, runs in another thread, and
    supplies the peers' addresses.
    """

    def __init__(
        self,
        *,
        loop: asyncio.AbstractEventLoop,
        transports: Transports,
        node_id: str,
        incarnation: int,
        window_bytes: int,
        max_message_bytes: int,
        idle_link_s: float,
        incidents: IncidentLog,
        peer_disconnected: Callable[[str], None],
        find: Callable[[str], None],
        access: AccessControl | None = None,
        sealer: Sealer | None = None,
        least_wait_s: float = 0.0,
        idle_interval_s: float = IDLE_INTERVAL_S,
    ) -> None:
        """Create the components. Most arguments go into the ``NodeRuntime``, which all components share.

        ``find`` asks for the address of a node, which arrives through ``LinkTable.set_peer``. ``access`` enforces the
        access policy, and ``sealer`` encrypts payloads end to end. ``least_wait_s`` is a lower bound on timeouts.
        """
        self.runtime = NodeRuntime(
            loop,
            transports,
            node_id,
            incarnation,
            window_bytes,
            max_message_bytes,
            incidents,
            access,
            sealer,
            least_wait_s,
            idle_interval_s,
        )
        self.mailboxes = Mailboxes(self.runtime)
        self.requests = OpenRequests(loop, self.runtime.statistics, self.runtime.clock, self.runtime.timers)
        self.dispatcher = RecordDispatcher(self.runtime, self.mailboxes, self.requests)
        self.links = LinkTable(
            self.runtime, self.dispatcher, idle_link_s=idle_link_s, find=find, peer_disconnected=peer_disconnected
        )
        # Agents of this node send to each other through the local outbox.
        self.local = LocalOutbox(self.runtime, self.dispatcher)
        self.message_reports = MessageReports(self.runtime, self.dispatcher, self.links, self.local)
        self._inbound = transports.new_inbound(self.links)
        for check in (self.requests.expire, self.mailboxes.handlers.handle_timeout):
            self.runtime.timers.add(check)
        # Traffic wakes the timers constantly, so limit how often that makes them check all links. No timeout of a link
        # is shorter than this spacing, which is half of the wait before a silent peer is probed.
        self.runtime.timers.add(self.links.tick, spacing_s=PROBE_WAIT.first_s / 2)
        # A timer that fires late tells the open requests that the event loop was stalled.
        self.runtime.timers.on_fire.append(self.requests.record_delay)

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
