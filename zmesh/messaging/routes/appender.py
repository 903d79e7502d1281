"""Backpressure at the sender: a message waits until its outbox and its receiver's mailbox have room."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from math import inf

from zmesh.base.limits import INLINE_BYTES
from zmesh.errors import MessageFailed, PeerLost, UnknownAgent
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.link import CONFIRM_S, Link
from zmesh.messaging.mailboxes.mailbox import Mailbox
from zmesh.messaging.outbox import Label, Route
from zmesh.messaging.protocol.frames import Kind
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.routes.cyclic_sends import CyclicSender
from zmesh.messaging.routes.readiness import WAITS_FOR_READY
from zmesh.messaging.routes.router import Router, has_room
from zmesh.registry.registry import Registry


class MessageAppender:
    """Appends a message to the outbox of its route, once flow control allows that.

    The wait counts towards the message's TTL. A handler that sends to its own full mailbox does not wait for itself.
    """

    def __init__(self, plane: DataPlane, registry: Registry, router: Router, cyclic_sender: CyclicSender) -> None:
        self._runtime = plane.runtime
        self._local = plane.local
        self._mailboxes = plane.mailboxes
        self._full_mailboxes = plane.dispatcher.full_mailboxes
        self._requests = plane.requests
        self._registry = registry
        self._router = router
        self._cyclic_sender = cyclic_sender

    async def append(self, route: Route, payload: bytes, label: Label | None = None) -> int:
        """Append a message to the route's outbox once there is room, and return the message's record number.

        Raises ``MessageFailed`` if the TTL expires during the wait, or ``PeerLost`` if the peer is lost.
        """
        outbox = route.outbox
        if WAITS_FOR_READY.get() and isinstance(outbox, Link):
            return await self._append_when_ready(outbox, route, payload, label)
        # A timeout is needed only if the message has a TTL, and may have to wait.
        if not route.ttl_ms or _fits_at_once(route, payload):
            return await self._wait_and_append(route, payload, label)
        return await self._append_within_ttl(route, payload, label)

    async def _append_when_ready(self, link: Link, route: Route, payload: bytes, label: Label | None) -> int:
        """Append a message with ``wait_for_ready``. Raises ``UnknownAgent`` if it should wait for a receiver again.

        A link's messages end with the peer's process, so this one stays with its sender while that may have ended.
        """
        try:
            if not link.is_confirmed:
                route = await self._confirm(link, route)
            if _fits_at_once(route, payload):
                return await self._wait_and_append(route, payload, label)
            return await self._requests.unless_dead(link, self._append_within_ttl(route, payload, label))
        except PeerLost as error:
            raise UnknownAgent(str(error)) from None

    async def _confirm(self, link: Link, route: Route) -> Route:
        """Wait briefly for the peer's process to answer. Returns the route with the TTL that is left."""
        ttl_s = route.ttl_ms / 1000 or inf
        expires_at = self._runtime.clock() + ttl_s
        with suppress(TimeoutError):
            async with asyncio.timeout(min(ttl_s, CONFIRM_S)):
                await link.flush_control_messages()
        if not link.is_confirmed:
            raise UnknownAgent(
                f"{self._runtime.agent_names.of(route.to_agent)} is on node {link.node_id}, which is not responding"
            )
        route = route.copy()
        self._continue_after_wait(route, expires_at if route.ttl_ms else None)
        return route

    async def _append_within_ttl(self, route: Route, payload: bytes, label: Label | None) -> int:
        # Waiting reduces ``route.ttl_ms``, so work on a copy and leave the cached route unchanged.
        route = route.copy()
        ttl_ms = route.ttl_ms
        to_node = route.outbox.origin.node_id
        expires_at = self._runtime.clock() + ttl_ms / 1000 if ttl_ms else None
        try:
            async with asyncio.timeout(ttl_ms / 1000 or None):
                return await self._wait_and_append(route, payload, label, expires_at)
        except TimeoutError:
            raise self._record_expiry(route, ttl_ms, to_node, label) from None

    def _record_expiry(self, route: Route, ttl_ms: int, to_node: str, label: Label | None) -> MessageFailed:
        """Record the loss of a message that has expired while it waited for room. Returns the sender's error."""
        text = f"the message's TTL of {ttl_ms} ms expired while it was blocked by backpressure from node {to_node}"
        message_id = ""
        if label is not None:
            message_id, _ = label
        self._runtime.losses.record(
            LossCause.EXPIRED,
            # The message was never appended, so it has no session prefix and no record number.
            prefix="",
            first=0,
            detail=text,
            to_node=to_node,
            from_agent=route.from_agent,
            to_agent=route.to_agent,
            ids=[message_id],
            warns=False,
        )
        return MessageFailed(message_id or "(no id assigned yet)", LossCause.EXPIRED, text)

    async def _wait_and_append(
        self, route: Route, payload: bytes, label: Label | None, expires_at: float | None = None
    ) -> int:
        """Wait for the receiver's mailbox, then for credit, and append the message. Returns its record number."""
        outbox = route.outbox
        if outbox is self._local and route.kind is Kind.MESSAGE and not has_room(outbox, route.to_agent):
            own_mailbox = self._mailboxes.of_current_handler()
            if own_mailbox is not None and await self._should_overfill(own_mailbox, route):
                return await self._cyclic_sender.send_locally(own_mailbox, route, payload, label)

        is_large = len(payload) > INLINE_BYTES
        if is_large or outbox.budget <= 0 or route.to_agent in outbox.full_mailboxes:
            with self._mailboxes.sending(route.from_agent):
                if route.to_agent in outbox.full_mailboxes:
                    await self._full_mailboxes.enter(outbox, route.to_agent, route.priority)
                    self._continue_after_wait(route, expires_at)
                if is_large:
                    return await outbox.send_large(route, payload, label)
                if outbox.budget <= 0:
                    await outbox.wait_for_room(len(payload), route.priority, route.mailbox)
                    self._continue_after_wait(route, expires_at)
        if label is not None:
            return outbox.append_labelled(route, payload, label)
        return outbox.append(route, payload)

    async def _should_overfill(self, own_mailbox: Mailbox, route: Route) -> bool:
        """Whether a handler's message should enter its own full mailbox, so that it does not wait for itself."""
        if own_mailbox.agent_id != route.to_agent:
            return False
        if own_mailbox.drops or route.ttl_ms:
            # The message could be dropped or expire in a long backlog, so overfill only to avoid a deadlock.
            return await self._cyclic_sender.would_block_agent(own_mailbox)
        return True

    def _continue_after_wait(self, route: Route, expires_at: float | None) -> None:
        """Update the TTL. If the receiver has begun to stop, raise an error that makes the caller look for another.

        Pass a copy of a route that has a TTL, never a cached one.
        """
        node_id = route.outbox.origin.node_id
        if self._router.should_move(route):
            route.outbox.pass_turn(route.to_agent)
            raise PeerLost(f"{self._runtime.agent_names.of(route.to_agent)} on node {node_id} is stopping")
        if WAITS_FOR_READY.get() and self._registry.table.is_leaving_peer(node_id):
            route.outbox.pass_turn(route.to_agent)
            raise UnknownAgent(
                f"{self._runtime.agent_names.of(route.to_agent)} is on node {node_id}, which is leaving the mesh"
            )
        if expires_at is not None:
            route.ttl_ms = max(1, int((expires_at - self._runtime.clock()) * 1000))


def _fits_at_once(route: Route, payload: bytes) -> bool:
    return len(payload) <= route.outbox.max_unchunked_bytes and has_room(route.outbox, route.to_agent)
