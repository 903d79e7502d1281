"""``MemberEventHandler``: applies what the membership protocol has found out to the rest of the node."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Final

from zmesh.base.config import Timings, endpoint_of
from zmesh.base.incidents import Incident
from zmesh.base.records import MemberEventKind, NodeRecord
from zmesh.coordinator.partitions import Partitions
from zmesh.errors import PeerLost
from zmesh.messaging.agent_manager import AgentManager
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.link import Link
from zmesh.registry.control_events import (
    ControlNotice,
    ExpelledNotice,
    IncarnationNotice,
    PeerNotice,
    PolicyNotice,
    RelaysNotice,
    RolesNotice,
    ShortageNotice,
    StandingNotice,
    SuspensionNotice,
)
from zmesh.registry.registry import Registry
from zmesh.security.policy.signed import PolicyOrder
from zmesh.transport.interfaces import PeerAddress

logger = logging.getLogger("zmesh.coordinator.coordinator")

# After this many notices, the event loop's other callbacks get a turn.
NOTICES_PER_TICK: Final = 128
# How long to wait for the last acknowledgements of a node that has left, and in how many steps.
PARTING_GRACE_S: Final = 0.5
PARTING_STEPS: Final = 5
LINK_CHECK_INTERVAL_S: Final = 1.0


class MemberEventHandler:
    """Turns the notices of the control plane into changes of the registry, the links and the subscriptions.

    The membership protocol runs in the control thread, which only calls ``notify``. Everything else runs on the event
    loop. A node that joins gets a link. For a node that dies, open requests fail at once. Its session is kept for
    ``resume_window_s``, unless its process is known to have ended, and it is forgotten ``forget_after_s`` later.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        plane: DataPlane,
        registry: Registry,
        agent_manager: AgentManager,
        timings: Timings,
        incident: Callable[[Incident], None],
        renumber: Callable[[int], None],
        take_policy: Callable[[PolicyOrder], None],
        on_notice: Callable[[ControlNotice], None],
        partitions: Partitions,
    ) -> None:
        """``on_notice`` gets every notice first, for the audit log, the inventory and the roles.

        ``incident`` reports an incident. ``renumber`` gives this node an incarnation above the given one.
        ``take_policy`` puts a new access policy in force.
        """
        self._loop = loop
        self._links = plane.links
        self._requests = plane.requests
        self._mailboxes = plane.mailboxes
        self._registry = registry
        self._agent_manager = agent_manager
        self._timings = timings
        self._incident = incident
        self._renumber = renumber
        self._take_policy = take_policy
        self._on_notice = on_notice
        self._partitions = partitions
        self._is_closed = False
        self._notices: deque[ControlNotice] = deque()
        # Whether ``_handle_queued`` is scheduled or running.
        self._is_scheduled = False
        # For each absent node, the timer that gives it up or forgets it.
        self._removals: dict[str, asyncio.TimerHandle] = {}
        # These nodes are still in the registry, but have shut down gracefully. Any other absent node may only be
        # suspended, and may resend its messages later.
        self._shut_down: set[str] = set()
        # How long each link has had data to send, but no connection.
        self._unreachable_s: dict[Link, float] = {}
        self._timers = plane.runtime.timers
        self._timers.add(self._close_unreachable_links, LINK_CHECK_INTERVAL_S)

    def notify(self, notice: ControlNotice) -> None:
        """Handle a notice on the loop, in the order of the calls. Safe from any thread."""
        self._notices.append(notice)
        if self._is_scheduled:
            return
        self._is_scheduled = True
        try:
            self._loop.call_soon_threadsafe(self._handle_queued)
        except RuntimeError:
            self._notices.clear()
            self._is_scheduled = False
            logger.debug("the event loop is closed, so the membership event %r was dropped", notice)

    def _handle_queued(self) -> None:
        """Handle a batch of notices. Joining a mesh brings one per member, too many to wake the loop for each."""
        try:
            for _ in range(min(len(self._notices), NOTICES_PER_TICK)):
                self._handle(self._notices.popleft())
        finally:
            # Clear the flag before checking the queue. Otherwise a notice that arrives in between would be stranded.
            self._is_scheduled = False
            if self._notices:
                self._is_scheduled = True
                self._loop.call_soon(self._handle_queued)

    def close(self) -> None:
        """Cancel all timers, and ignore further notices, since they could open connections that nobody closes."""
        self._is_closed = True
        for removal in self._removals.values():
            removal.cancel()
        self._removals.clear()

    def _handle(self, notice: ControlNotice) -> None:
        if self._is_closed:
            return
        self._timers.wake()
        self._on_notice(notice)
        if isinstance(notice, PeerNotice):
            self._handle_peer(notice)
        elif isinstance(notice, IncarnationNotice):
            self._renumber(notice.above)
        elif isinstance(notice, ExpelledNotice):
            self._expel(notice.node_id, notice.reason)
        elif isinstance(notice, PolicyNotice):
            self._take_policy(notice.order)
        elif not isinstance(notice, RolesNotice | StandingNotice | RelaysNotice | ShortageNotice | SuspensionNotice):
            # ``on_notice`` has handled those kinds. All remaining notices are incidents.
            self._incident(notice)

    def _handle_peer(self, notice: PeerNotice) -> None:
        """Update the registry, the link and the subscriptions of a peer whose membership state has changed."""
        event = notice.event
        record = notice.event.record
        if event.kind is MemberEventKind.LEFT or event.has_ended:
            self._agent_manager.before_leave(record.node_id)
        if record.incarnation < self._registry.incarnation_of(record.node_id):
            # The node restarted with its clock set back, so its new sessions would look older than the ones we
            # remember.
            self._links.forget_sessions(record.node_id, f"node {record.node_id} has restarted")
        is_known = self._registry.incarnation_of(record.node_id) == record.incarnation
        was_dead = is_known and not self._registry.is_alive(record.node_id)
        self._update_registry(notice)
        self._agent_manager.queues.peer_changed(record.node_id)
        self._partitions.take(event)
        # ``has_ended`` means that the node's process is known to have ended, and is not merely silent.
        if event.kind is MemberEventKind.LEFT and event.has_ended:
            self._shut_down.add(record.node_id)
        else:
            self._shut_down.discard(record.node_id)

        if event.kind is MemberEventKind.SUSPECTED:
            pass  # The node keeps its link and its groups until it is declared dead.
        elif event.kind is MemberEventKind.DIED:
            self._detach(notice, may_return=not event.has_ended)
            self._links.dead.add(record.node_id)
            self._end_requests(record.node_id)
            self._agent_manager.queues.sender.node_died(record.node_id)
            if self._agent_manager.homes.has_ended(record.node_id):
                self._links.close(record.node_id, f"the process of node {record.node_id} has ended")
            self._give_up_unless_resumed(record)
        elif event.kind is MemberEventKind.LEFT:
            self._detach(notice, may_return=False)
            self._give_up_after_last_acks(record.node_id, self._links.get(record.node_id))
        else:
            # All other events say that the node is up.
            self._connect(record, notice)
            if was_dead:
                self._links.peer_returned(record.node_id)
            self._cancel_removal(record.node_id)
        self._agent_manager.forget_routes()

    def _update_registry(self, notice: PeerNotice) -> None:
        record = notice.event.record
        relay = notice.path.relay
        if not notice.host:
            # No route is known, as in a large mesh whose nodes do not all contact each other. If the node has a relay,
            # that is the likely path.
            relay = next((via.relay for via in record.via), "")
        # Until an address of the node has answered directly, list the first one that it announces.
        host = next(iter(record.hosts), "")
        # Port forwarding can shift all ports of the node by a fixed offset.
        shift = 0
        if not relay:
            host = notice.host or host
            shift = notice.shift
        self._registry.table.apply(notice.event, host, notice.fingerprint, shift, relay)

    def _expel(self, node_id: str, reason: str) -> None:
        """Close everything that concerns a revoked node, and forget its address."""
        self._agent_manager.queues.peer_changed(node_id)
        self._links.forget_peer(node_id, reason)
        self._give_up(node_id, reason)

    def _connect(self, record: NodeRecord, notice: PeerNotice) -> None:
        node_id = record.node_id
        incarnation = record.incarnation
        address = _address(notice, record.data_port, record.tls_port)
        self._links.set_peer(node_id, incarnation, address)
        # If this node had closed the link, a new one tells the peer that the old session has ended.
        self._links.renew(node_id)
        self._agent_manager.groups.set_size(notice.members)
        self._agent_manager.groups.connect(record, _address(notice, record.publish_port), is_wide=notice.is_wide)

    # -- absent nodes --------------------------------------------------------------------------------------------------

    def _detach(self, notice: PeerNotice, *, may_return: bool) -> None:
        """Take an absent node out of the groups. Its link stays until ``_give_up``."""
        node_id = notice.event.record.node_id
        # A wide mesh broadcasts along spanning trees. Without this node, it may be small enough for PUB/SUB.
        self._agent_manager.groups.set_wide(notice.is_wide)
        self._agent_manager.groups.peer_away(node_id, may_return=may_return)
        self._agent_manager.homes.forget_node(node_id)

    def _end_requests(self, node_id: str) -> None:
        """End all requests, in both directions. Messages are kept, since the node may only be suspended."""
        link = self._links.get(node_id)
        if link is not None:
            reason = (
                f"node {node_id} stopped responding and is presumed dead; the request may or may not have been "
                "processed"
            )
            self._requests.fail(link, PeerLost(reason))
            self._mailboxes.request_control.requester_lost(
                link, "the caller's node stopped responding and was presumed dead"
            )

    def _give_up_unless_resumed(self, record: NodeRecord) -> None:
        """Keep the session with the node for ``resume_window_s``, since it may only be suspended."""
        self._cancel_removal(record.node_id)
        window_s = self._timings.resume_window_s
        reason = f"node {record.node_id} has not responded for {window_s:g} s"
        self._removals[record.node_id] = self._loop.call_later(window_s, self._give_up, record.node_id, reason)

    def _give_up_after_last_acks(self, node_id: str, link: Link | None, steps: int = PARTING_STEPS) -> None:
        """Give up a node that has left, but only after its last acknowledgements had time to arrive on ``link``.

        It waits in steps, so that the time does not run out while this process is suspended.
        """
        self._cancel_removal(node_id)
        reason = f"node {node_id} has left the mesh"
        current = self._links.get(node_id)
        if steps:
            step_s = PARTING_GRACE_S / PARTING_STEPS
            next_step = partial(self._give_up_after_last_acks, node_id, link, steps - 1)
            self._removals[node_id] = self._loop.call_later(step_s, next_step)
        elif current is not None and current is not link and current.knows_peer_session:
            # The node's next process is already sending. Its arrival in the view will cancel this timer.
            window_s = self._timings.resume_window_s
            self._removals[node_id] = self._loop.call_later(window_s, self._give_up, node_id, reason)
        else:
            self._give_up(node_id, reason)

    def _give_up(self, node_id: str, reason: str) -> None:
        """Stop waiting for a node to return: close its link and drop its agents. It stays listed until ``_forget``."""
        self._close_link(node_id, reason)
        self._links.dead.discard(node_id)
        self._registry.forget_agents(node_id)
        self._agent_manager.homes.forget_node(node_id)
        self._agent_manager.forget_routes()
        self._schedule_forgetting(node_id)

    def _schedule_forgetting(self, node_id: str) -> None:
        self._cancel_removal(node_id)
        delay_s = self._timings.forget_after_s
        self._removals[node_id] = self._loop.call_later(delay_s, self._forget, node_id)

    def _forget(self, node_id: str) -> None:
        """Drop all data about a node. It would accumulate, because containers and clients seldom reuse a name."""
        del self._removals[node_id]
        self._links.expire_closed_session(node_id, may_return=node_id not in self._shut_down)
        self._shut_down.discard(node_id)
        self._links.forget_address(node_id)
        self._agent_manager.groups.publisher.disconnect(node_id)
        self._registry.forget(node_id)

    def _close_link(self, node_id: str, reason: str) -> None:
        self._links.close(node_id, reason)
        self._agent_manager.groups.forget_peer(node_id, may_return=node_id not in self._shut_down)

    def _cancel_removal(self, node_id: str) -> None:
        removal = self._removals.pop(node_id, None)
        if removal is not None:
            removal.cancel()

    # -- living nodes that cannot be reached ---------------------------------------------------------------------------

    def _close_unreachable_links(self, now: float) -> float:
        """Close links to nodes that are alive, but that this node could not reach for ``resume_window_s``.

        Returns when to check again: ``now`` means after the usual interval, and ``inf`` only once the timers are woken.
        """
        before = self._unreachable_s
        self._unreachable_s = {}
        # A link is awake if it is connected or has pending work.
        for link in self._links.awake():
            node_id = link.node_id
            if link.is_reachable or link.is_idle() or node_id in self._removals:
                continue
            # Time is measured by counting checks, which leaves out the time when this process was suspended.
            waited_s = before.get(link, 0.0)
            if waited_s < self._timings.resume_window_s:
                self._unreachable_s[link] = waited_s + LINK_CHECK_INTERVAL_S / self._timers.slowdown
            else:
                reason = f"node {node_id} is alive, but this node could not connect to it for {waited_s:g} s"
                self._links.close(node_id, reason)
                if node_id in self._registry.names() and self._registry.is_alive(node_id):
                    self._links.renew(node_id)
        return now if self._unreachable_s else inf


def _address(notice: PeerNotice, port: int, tls_port: int = 0) -> PeerAddress | None:
    if not notice.host:
        return None
    tls = (notice.host, tls_port + notice.shift) if tls_port else None
    endpoint = endpoint_of(notice.host, port + notice.shift)
    return PeerAddress(endpoint, notice.curve_public, tls, notice.path, notice.event.record.place)
