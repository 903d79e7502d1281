"""Sends a handler's messages to its own agent or capability, where ordinary backpressure would deadlock.

A handler that waits for room in its own agent's mailbox may wait forever, because room appears only when handlers
return. The same holds for two *siblings*, agents with the same capability, that send work to each other. Such messages
may therefore enter a full mailbox. ``mailboxes/cycles.py`` limits how many can pile up.
"""

from __future__ import annotations

import asyncio
from functools import partial

from zmesh.base.model import Capability
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.mailboxes.cycles import CycleLimiter, cycle_error, wait_unless
from zmesh.messaging.mailboxes.mailbox import Mailbox
from zmesh.messaging.mailboxes.overfill import MESSAGE_OVERHEAD_BYTES
from zmesh.messaging.outbox import Label, Route
from zmesh.messaging.protocol.topic_codec import AgentLocation
from zmesh.messaging.routes.router import Destination, Router


class CyclicSender:
    """Puts messages into mailboxes that are already full, within the limits of ``CycleLimiter`` and of link credit.

    In all methods, ``sender`` is the mailbox of the agent whose handler is sending. The limiter's ``admit`` decides
    whether one more message may pile up. Its ``graph`` records which handlers wait for which agents, to find deadlocks.
    """

    def __init__(self, plane: DataPlane, router: Router, limiter: CycleLimiter) -> None:
        self._plane = plane
        self._local_outbox = plane.local
        self._mailboxes = plane.mailboxes
        self._router = router
        self._limiter = limiter

    def own_candidate(self, to: Capability) -> Destination | None:
        """Return the agent whose handler is the caller, if it can be chosen for this capability."""
        mailbox = self._mailboxes.of_current_handler()
        if mailbox is not None:
            for candidate in self._router.candidates(to.name, to.node):
                if candidate.agent_id == mailbox.agent_id and candidate.node_id == self._plane.runtime.node_id:
                    return candidate
        return None

    async def would_block_agent(self, sender: Mailbox) -> bool:
        """Whether the agent could handle no message while the caller waits.

        With ``concurrency=1``, that is true if the caller is the handler, or a task that the handler awaits. It is
        false for a background task that the handler has only started: the handler can return and free its slot.
        """
        if sender.has_spare_slot:
            return False
        # The graph sees only tasks, and a handler gets its task when it first suspends. So suspend once.
        await asyncio.sleep(0)
        return self._limiter.graph.is_caller_awaited()

    async def send_locally(self, sender: Mailbox, route: Route, payload: bytes, label: Label | None = None) -> int:
        """Append a message for an agent of this node, and return its number. Raises ``MailboxFull``.

        ``label`` has the id and the timestamp that the user gave the message, if any.
        """
        receiver = self._mailboxes[route.to_agent]
        # The limiter may wait, so it gets functions with which it can check again.
        measure_backlog = partial(self._unfinished_bytes, receiver)
        list_receivers = partial(_receivers_of, route)
        await self._limiter.admit(
            sender, self._plane.runtime.agent_names.of(route.to_agent), measure_backlog, list_receivers
        )
        self._local_outbox.check_open()
        if label is not None:
            return self._local_outbox.append_labelled(route, payload, label)
        return self._local_outbox.append(route, payload)

    def _unfinished_bytes(self, mailbox: Mailbox) -> int:
        """Estimate the memory of an agent's unfinished messages, including those that are not delivered yet."""
        size = mailbox.backlog.queued_bytes + mailbox.calls.running_bytes + self._local_outbox.pending_bytes
        message_count = mailbox.backlog.load + self._local_outbox.unacknowledged
        return size + message_count * MESSAGE_OVERHEAD_BYTES - mailbox.overfill.size_bytes

    async def send_to_sibling(
        self, sender: Mailbox, to: Capability, route: Route, payload: bytes, label: Label | None
    ) -> int:
        """Append a message for another agent of the sender's capability. Raises ``MailboxFull`` or ``PeerLost``."""
        if route.outbox is self._local_outbox:
            return await self.send_locally(sender, route, payload, label)
        with self._limiter.graph.waiting(sender.agent_id, partial(_receivers_of, route)):
            sending = self._send_to_peer(sender, to, route, payload, label)
            return await self._plane.requests.unless_dead(route.outbox, sending)

    async def _send_to_peer(
        self, sender: Mailbox, to: Capability, route: Route, payload: bytes, label: Label | None
    ) -> int:
        """Send to a sibling on another node. Raises ``MailboxFull`` if the wait for credit is a deadlock.

        For example, the handlers of A and B send to each other, and both mailboxes are full. A waits for room in B's
        mailbox, as any sender does. Once A sees that its own mailbox holds back a sender, which may be B, it stops
        waiting and overfills B's mailbox. The link's credit cannot be bypassed, so a deadlock there is an error.
        """
        outbox = route.outbox
        clock = self._plane.runtime.clock
        began_at = clock()
        location = AgentLocation(self._plane.runtime.node_id, sender.agent_id)

        def is_holding_back_senders() -> bool:
            return bool(sender.backlog.held_senders)

        def is_deadlocked() -> bool:
            return self._limiter.graph.is_deadlocked(location, clock() - began_at)

        # ``wait_unless`` gives up, and returns None, once its condition is true.
        if not is_holding_back_senders():
            mailbox_room = self._plane.dispatcher.full_mailboxes.enter(outbox, route.to_agent, route.priority)
            await wait_unless(mailbox_room, is_holding_back_senders)
        number = await wait_unless(outbox.append_with_credit(route, payload, label), is_deadlocked)
        if number is None:
            problem = f"the buffers of node {outbox.origin.node_id} are full"
            raise cycle_error(sender, f"the capability {to.name!r}", problem)
        return number


def _receivers_of(route: Route) -> list[AgentLocation]:
    return [AgentLocation(route.outbox.origin.node_id, route.to_agent)]
