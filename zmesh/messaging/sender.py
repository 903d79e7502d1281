"""``MessageSender`` has the slow paths of sending.

A slow path validates a message, finds its route, waits for credit, and appends the message to an outbox. It then leaves
the route in the agent's cache, so that the next message can take a fast path of ``Agent``.

These terms recur below:

- An *outbox* is the send buffer for one node. It numbers each message as a *record*.
- A *route* holds a destination, the send options, and the outbox that leads there.
- An outbox has *room* while flow control lets it take more bytes, which its ``budget`` counts. Without room, a sender
  waits.
- A payload above the outbox's ``max_unchunked_bytes`` is split into *chunks*, each of which waits for room.
- A *label* is a message id and a timestamp that the user chose.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from math import inf
from threading import get_ident
from typing import Any, Final

from msgspec.structs import replace

from zmesh.base.limits import (
    ATTACHMENT_BYTES,
    INLINE_BYTES,
    MAX_NUMBER,
    MESSAGE_ID_BYTES,
    RECORD_OVERHEAD_BYTES,
)
from zmesh.base.model import AgentMessage, Capability, Encoding, MessagePriority, encoded_answer
from zmesh.base.records import RecentAgents
from zmesh.errors import PeerLost, UnknownAgent, UsageError
from zmesh.messaging.agent import DEFAULT_OPTIONS, Agent, LocalAgents
from zmesh.messaging.durable.locator import target_and_pin
from zmesh.messaging.durable.recipients import Recipients
from zmesh.messaging.durable.service import DurableMessages
from zmesh.messaging.groups.groups import Groups
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.receipts import Receipt
from zmesh.messaging.mailboxes.handlers import Answer, is_streamed, joined_items
from zmesh.messaging.outbox import LABEL_OVERHEAD_BYTES, Label, Outbox, ReceivedMessage, Route, message_route
from zmesh.messaging.routes.appender import MessageAppender
from zmesh.messaging.routes.cache import MessageRoutes, take_room
from zmesh.messaging.routes.cyclic_sends import CyclicSender
from zmesh.messaging.routes.homes import SYSTEM_AGENT, AgentHomes
from zmesh.messaging.routes.id_claims import IdClaim, IdClaimChecker
from zmesh.messaging.routes.key_order import KeyOrder
from zmesh.messaging.routes.readiness import Readiness
from zmesh.messaging.routes.router import COUNTED, KEYED, Destination, Router, has_room
from zmesh.messaging.rpc.requester import Requester
from zmesh.messaging.rpc.slot_requests import SlotRequester
from zmesh.messaging.validation import (
    SendOptions,
    check_agent_id,
    check_destination,
    check_encoding,
    checked_capability,
    checked_label,
    checked_payload,
)
from zmesh.registry.initial_sync import InitialSync
from zmesh.registry.registry import Registry
from zmesh.security.crypto.sealing import Sealer, purpose_of_message
from zmesh.security.crypto.session_keys import KEY_LIFETIME_S, MAX_SESSION_PAYLOAD_BYTES, SessionKey

_NORMAL: Final = MessagePriority.NORMAL
_BYTES: Final = Encoding.BYTES
DURABLE_LIMIT: Final = "the limit for durable messages"
# The coroutine of a send, which does nothing until it is awaited.
Sending = Coroutine[Any, Any, Receipt]
SendMethod = Callable[[Agent, int | Capability, bytes, SendOptions], Sending]


class MessageSender:
    """Finds the routes for what the agents of this node send, and keeps track of who has cached one.

    ``Agent`` has only the fast paths, which use a cached route and never wait. All other sends come here: the first
    message to a destination, and messages that are large, durable, traced or must wait for credit.
    """

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        initial_sync: InitialSync,
        *,
        agents: LocalAgents,
        homes: AgentHomes,
        router: Router,
        appender: MessageAppender,
        cyclic_sender: CyclicSender,
        slot_requester: SlotRequester,
        key_order: KeyOrder,
        groups: Groups,
        durable: DurableMessages,
        recipients: Recipients,
        request_timeout_s: float,
    ) -> None:
        self._plane = plane
        self._runtime = plane.runtime
        # With ``tracing.is_on``, messages pass trace headers on. With ``tracing.has_spans``, this process also records
        # spans of its own.
        self._tracing = plane.runtime.tracing
        self._max_message_bytes = plane.runtime.max_message_bytes
        self._links = plane.links
        # The docstring of ``agent.py`` explains how senders ask the pacer whether to flush at once.
        self._pacer = plane.links.pacer
        self._local = plane.local
        self._mailboxes = plane.mailboxes
        self._requests = plane.requests
        self._registry = registry
        self._initial_sync = initial_sync
        self._agents = agents
        self._homes = homes
        self._claims = IdClaimChecker(plane.runtime, registry, initial_sync)
        self._router = router
        self._appender = appender
        self._cyclic_sender = cyclic_sender
        self._slot_requester = slot_requester
        self._key_order = key_order
        self._groups = groups
        self._durable = durable
        self._recipients = recipients
        self._request_timeout_s = request_timeout_s

        # These agents have cached routes, which ``clear_route_caches`` must discard.
        self._agents_with_routes: dict[Agent, None] = {}
        # ``send_message`` sends without an ``Agent`` object, so it has a route cache of its own.
        self._message_routes = MessageRoutes(self._max_message_bytes)
        # This timer discards the cached session keys of end-to-end encrypted messages.
        self._key_expiry_timer: asyncio.TimerHandle | None = None

    def claim_of(self, agent: Agent) -> IdClaim:
        return IdClaim(agent.agent_id, self._runtime.clock())

    def requester_of(self, agent: Agent) -> Requester:
        """Create the ``Requester`` that sends the requests of a new agent."""

        def outbox_to(to: int, capability: Capability | None) -> Outbox:
            outbox = self._homes.outbox_to(to)
            if capability is not None:
                outbox = self._router.outbox_to_capable(to, outbox, capability)
            self._homes.check_alive(outbox.origin.node_id)
            self._agents_with_routes[agent] = None
            return outbox

        check_open = partial(self._agents.check_open, agent)
        until_known = partial(self._wait_until_known, agent)
        return Requester(
            agent.claim,
            self._plane,
            self._router,
            self._slot_requester,
            self.readiness_of(agent),
            self._initial_sync,
            check_open,
            until_known,
            outbox_to,
        )

    def readiness_of(self, agent: Agent) -> Readiness:
        return Readiness(
            self._runtime, self._registry, self._router, agent.agent_id, partial(self._agents.check_open, agent)
        )

    def clear_route_caches(self) -> None:
        for agent in self._agents_with_routes:
            agent.forget_routes()
        self._agents_with_routes.clear()
        self._message_routes.clear()

    def note_agents_version(self, node_id: str, incarnation: int, version: int, recent: RecentAgents | None) -> None:
        # Only the slow paths know about agents that the registry does not list yet.
        if self._initial_sync.expected_records.heard(node_id, incarnation, version, recent):
            self.clear_route_caches()

    def close(self) -> None:
        if self._key_expiry_timer is not None:
            self._key_expiry_timer.cancel()

    # -- the slow paths ------------------------------------------------------------------------------------------------

    def publish(self, from_agent: int, group: str | None, payload: bytes, options: SendOptions, key: str) -> Sending:
        """Publish a message that ``Groups.publish_at_once`` cannot take. If ``group`` is None, broadcast it."""
        if group is None or not (options.is_sealed or options.is_durable):
            sending = self._groups.publish(from_agent, group, payload, options, key)
        elif key:
            raise UsageError(
                "key= cannot be combined with durable=True or sealed=True: durable messages have no key, and the key "
                "of a sealed (end-to-end encrypted) message would be visible to every node that retains it"
            )
        elif options.is_durable:
            sending = self._recipients.publish(from_agent, group, payload, options)
        else:
            sending = self._groups.publish_sealed(from_agent, group, payload, options)
        if self._tracing.has_spans:
            return self._tracing.send_in(self._tracing.begin("publish", group, from_agent, payload), sending)
        return sending

    def send(self, agent: Agent, to: int | Capability, payload: bytes, options: SendOptions) -> Awaitable[Receipt]:
        """Send a message that has no cached route, is large or traced, or must wait."""
        if options.is_sealed:
            send = self._send_sealed
        elif options.is_durable:
            send = self._send_durable
        else:
            send = self._send_plain
        tracing = self._tracing
        if tracing.has_spans or (tracing.is_on and tracing.applies()):
            return self._send_traced(send, agent, to, payload, options)
        return send(agent, to, payload, options)

    def send_when_ready(self, agent: Agent, to: int | Capability, payload: bytes, options: SendOptions) -> Sending:
        """Wait until a receiver is ready, and then ``send``."""
        data = checked_payload(payload, self._max_message_bytes)

        def send(ttl_ms: int) -> Awaitable[Receipt]:
            return self.send(agent, to, data, replace(options, ttl_ms=ttl_ms))

        return self.readiness_of(agent).send(to, send, options.ttl_ms, self._request_timeout_s)

    async def _send_traced(
        self, send: SendMethod, agent: Agent, to: int | Capability, payload: bytes, options: SendOptions
    ) -> Receipt:
        """Send a message that needs its own tracing span, or is part of an existing trace."""
        tracing = self._tracing
        span = tracing.begin("send", to, agent.agent_id, payload)
        # Without a span to record, a plain message needs only the trace headers, so try the cached route.
        is_plain = not (options.is_sealed or options.is_durable)
        if is_plain and (span is None or not span.is_recording()):
            receipt = agent.route_cache.try_send(agent.agent_id, to, payload, options, tracing.headers(span))
            if receipt:
                return receipt
        return await tracing.send_in(span, send(agent, to, payload, options))

    async def _send_plain(self, agent: Agent, to: int | Capability, payload: bytes, options: SendOptions) -> Receipt:
        """Send a message that is neither sealed nor durable, and cache its route."""
        data = checked_payload(payload, self._max_message_bytes)
        if not (agent.claim.is_confirmed and self._initial_sync.is_synced):
            options = await self._options_after_discovery(agent, to, options)
        self._agents.check_open(agent)
        if isinstance(to, Capability):
            checked_capability(to.name)
            # A cached route would let the next message pass this one while it waits for moving messages.
            if to.name not in self._key_order.held_until:
                agent.route_cache.remember_capability(self._router, agent.agent_id, to)
                self._agents_with_routes[agent] = None
            return await self._send_by_capability(
                agent.agent_id, partial(self._agents.check_open, agent), to, data, options
            )
        cached = agent.plain_route(to) if type(to) is int else None
        trace = self._tracing.headers() if self._tracing.is_on else None
        if cached is not None and cached.options == options and cached.trace is trace:
            route = cached
        else:
            # A cached route with other options still saves looking up the outbox.
            outbox = self._homes.outbox_for_message(to) if cached is None else cached.outbox
            route = message_route(outbox, agent.agent_id, to, options, trace)
        agent.route_cache.remember(route)
        self._agents_with_routes[agent] = None
        return Receipt(route.outbox, await self._appender.append(route, data))

    async def _send_by_capability(
        self,
        from_agent: int,
        check_open: Callable[[], None],
        to: Capability,
        payload: bytes,
        options: SendOptions,
        label: Label | None = None,
    ) -> Receipt:
        """Send to one agent with the capability. Under backpressure, wait until an agent can accept the message.

        The loop chooses again if some agent has gained room during the wait, or if the chosen agent's node was lost.
        ``check_open`` raises an error once the sender is closed.
        """
        router = self._router
        ttl_ms = options.ttl_ms
        message_id, _ = label or ("", 0)
        expires_at = self._runtime.clock() + ttl_ms / 1000 if ttl_ms else 0.0
        while True:
            if self._key_order.held_until and to.choice in KEYED:
                await self._key_order.wait(to)
                options = self._with_ttl_until(options, expires_at)
            check_open()
            destination, outbox = router.choose_with_room(to, from_agent)
            chosen_has_room = has_room(outbox, destination.agent_id)
            is_immediate = chosen_has_room and len(payload) <= outbox.max_unchunked_bytes

            # Waiting could deadlock if the caller is a handler whose own agent has the capability: two full agents that
            # serve "crawl" and send to "crawl" would wait for each other. So the caller's agent takes the message
            # itself, unless a routing key ties it to the chosen agent.
            own_agent = None if is_immediate else self._cyclic_sender.own_candidate(to)
            if own_agent is not None and not chosen_has_room and to.choice not in KEYED:
                destination = own_agent
                outbox = self._local

            route = message_route(outbox, from_agent, destination.agent_id, options, self._tracing.headers(), to)
            try:
                if is_immediate or destination is own_agent:
                    number: int | None = await self._appender.append(route, payload, label)
                else:
                    number = await self._append_or_give_up(to, route, payload, label, own_agent)
            # The chosen agent's node was lost before it had the whole message, so it is safe to try another agent.
            except PeerLost:
                would_get_same_closed_outbox = outbox.closed is not None and self._is_current(outbox)
                if would_get_same_closed_outbox:
                    raise
                options = self._with_ttl_until(options, expires_at)
                continue
            if number is None:
                continue

            # These strategies count each agent's outstanding messages, and so need prompt acknowledgements.
            if to.choice in COUNTED:
                outbox.want_ack()
                router.sent(destination, outbox, number, count=1)
            elif to.choice in KEYED:
                self._key_order.note_sent(from_agent, to, destination.agent_id)
            return Receipt(outbox, number, message_id)

    def _with_ttl_until(self, options: SendOptions, expires_at: float) -> SendOptions:
        if not options.ttl_ms:
            return options
        return replace(options, ttl_ms=max(1, int((expires_at - self._runtime.clock()) * 1000)))

    async def _append_or_give_up(
        self, to: Capability, route: Route, payload: bytes, label: Label | None, own_agent: Destination | None
    ) -> int | None:
        """Wait to append a message to a capability. Returns its record number, or None to choose an agent again."""
        # A handler's wait for another agent of its own capability could deadlock, unless a TTL ends that wait.
        if own_agent is not None and not route.ttl_ms:
            own_mailbox = self._mailboxes[own_agent.agent_id]
            return await self._cyclic_sender.send_to_sibling(own_mailbox, to, route, payload, label)

        # Only an outbox handles chunks, TTLs and priorities. Other messages wait until any of the agents has room.
        needs_outbox = len(payload) > INLINE_BYTES or route.ttl_ms or route.priority > _NORMAL
        if not needs_outbox:
            waiting_for_any_agent = self._router.wait_for_room(to, route.from_agent, len(payload))
            # ``unless_dead`` ends a wait with ``PeerLost`` if the chosen agent's node dies.
            with self._mailboxes.sending(route.from_agent):
                has_found_room = await self._requests.unless_dead(route.outbox, waiting_for_any_agent)
            if has_found_room:
                return None
        return await self._requests.unless_dead(route.outbox, self._appender.append(route, payload, label))

    # -- sealed and durable messages -----------------------------------------------------------------------------------

    async def _send_sealed(self, agent: Agent, to: int | Capability, payload: bytes, options: SendOptions) -> Receipt:
        """Send a message with end-to-end encryption, so that only the receiver's node can decrypt it."""
        self._agents.check_open(agent)
        from_agent = agent.agent_id
        options = await self._options_after_discovery(agent, to, options)

        # Find the node whose key encrypts the message. A durable message may also go to a node that is offline.
        to_agent = self._router.choose_by_id(to, from_agent).agent_id if isinstance(to, Capability) else to
        node_id = self._runtime.node_id if to_agent in self._agents.by_id else self._homes.home_of(to_agent)
        if node_id is None and options.is_durable:
            node_id = self._registry.table.last_home_of(to_agent)
        if node_id is None:
            raise UnknownAgent(
                f"cannot seal (end-to-end encrypt) a message for agent {to_agent}, because that agent is not "
                f"registered on any node: wait for it with network.registry.wait_for_agent({to_agent}), then send "
                "again"
            )
        if self._runtime.sealer is None:
            raise UsageError("cannot seal the message: this node has no keys for end-to-end encryption")

        data = checked_payload(payload, self._runtime.max_message_bytes)
        sealer = self._runtime.sealer
        purpose = purpose_of_message(from_agent, to_agent)
        # A durable message gets no session key. Journals store only the format in which each message has its own key.
        if options.is_durable:
            self._recipients.warn_if_sealed_for_ephemeral(to_agent, node_id)
            data = checked_payload(sealer.seal(data, [node_id], purpose), ATTACHMENT_BYTES, DURABLE_LIMIT)
            return await self._store(from_agent, to, data, options, sealed_for=to_agent)
        key = None
        # Encryption with a session key adds more overhead, which could push a large message over the size limit.
        if len(data) <= min(self._max_message_bytes // 2, MAX_SESSION_PAYLOAD_BYTES):
            key = self._session_key(sealer, agent, to_agent, node_id)
        data = sealer.seal(data, [node_id], purpose) if key is None else key.seal(data)

        outbox = self._homes.outbox_for_message(to_agent)
        route = message_route(outbox, from_agent, to_agent, options, self._tracing.headers())
        # Check the size again, because encryption has enlarged the message. An oversized message would make the peer
        # end the session.
        if route.outbox is not self._local and len(data) > INLINE_BYTES:
            checked_payload(data, self._max_message_bytes, "the limit after sealing (max_message_bytes)")
        if key is not None:
            agent.route_cache.sealed[to_agent] = route, key
            self._agents_with_routes[agent] = None
        return Receipt(route.outbox, await self._appender.append(route, data))

    def _session_key(self, sealer: Sealer, agent: Agent, to_agent: int, node_id: str) -> SessionKey:
        """Return a cached or new session key for encrypting messages to an agent."""
        _, cached_key = agent.route_cache.sealed.get(to_agent, (None, None))
        if cached_key is not None and cached_key.reader == node_id and cached_key.is_valid():
            return cached_key
        if self._key_expiry_timer is None:
            self._key_expiry_timer = self._runtime.loop.call_later(KEY_LIFETIME_S, self._discard_session_keys)
        return SessionKey(sealer, node_id, purpose_of_message(agent.agent_id, to_agent))

    def _discard_session_keys(self) -> None:
        self._key_expiry_timer = None
        for agent in self._agents_with_routes:
            agent.route_cache.sealed.clear()

    async def _send_durable(self, agent: Agent, to: int | Capability, payload: bytes, options: SendOptions) -> Receipt:
        """Send a message that survives restarts. This node stores the message until the receiver has stored it.

        A message to a capability waits for a worker, and goes to another one if the chosen one is lost.
        """
        self._agents.check_open(agent)
        data = checked_payload(payload, ATTACHMENT_BYTES, DURABLE_LIMIT)
        await self._wait_to_store(agent, to)
        return await self._store(agent.agent_id, to, data, options)

    async def _wait_to_store(self, agent: Agent | None, to: int | Capability) -> None:
        """Like ``_wait_until_known``, but a durable message to an id needs no receiver yet."""
        if isinstance(to, Capability):
            await self._wait_until_known(agent, to)
        elif agent is not None:
            await self._confirm_id(agent, to, inf)

    async def _store(
        self,
        from_agent: int,
        to: int | Capability,
        payload: bytes,
        options: SendOptions,
        sealed_for: int | None = None,
        given_id: str = "",
    ) -> Receipt:
        """Put a durable message into the journal. Its receiver is chosen here, unless it is ``sealed_for`` an agent."""
        if self._durable.handed_over is not None:
            await self._durable.handed_over.wait()
        target = ""  # A message without a target can go to no other agent.
        pin = None
        if not isinstance(to, Capability):
            check_agent_id(to)
            to_agent = to
        elif sealed_for is None:
            to_agent, target, pin = self._recipients.address_work(to, from_agent)
        else:
            to_agent = sealed_for
            target, pin = target_and_pin(to, to_agent, is_sealed=True)
        outbox = self._durable.outbox or await self._durable.open_outbox()
        return await outbox.submit(from_agent, to_agent, payload, options, target, pin=pin, given_id=given_id)

    # -- messages that the network sends without an ``Agent`` ----------------------------------------------------------

    async def broadcast(self, payload: bytes, encoding: Encoding) -> Receipt:
        """Send a message from the system agent to every agent of the mesh."""
        should_flush = get_ident() != self._pacer.batching_thread and self._pacer.take_token()
        options = DEFAULT_OPTIONS if encoding is _BYTES else SendOptions(encoding=encoding)
        receipt = await self._groups.publish(SYSTEM_AGENT, None, payload, options)
        return await self._pacer.flush(receipt) if should_flush else receipt

    def send_at_once(self, message: AgentMessage) -> Receipt | None:
        """Append a ready-made message of a burst to the open record group. Returns None if it needs ``send_message``.

        This hot path inlines ``Outbox.append_labelled``, and accepts only values that pass cheap checks.
        """
        route = self._message_routes.by_agent.get(message.to_agent) if type(message.to_agent) is int else None
        # ``route.payloads`` is None unless the outbox is collecting a record group for this route.
        if route is None or route.payloads is None:
            return None
        is_in_burst = get_ident() == self._pacer.batching_thread
        if not is_in_burst or self._tracing.is_on:
            return None

        # ``is`` also rules out an equal value of another type. A valid message that fails here just takes the slow
        # path.
        matches_route = (
            type(message.from_agent) is int
            and message.from_agent == route.from_agent
            and message.priority is route.priority
            and message.ttl is route.ttl_ms
            and message.message_type is route.message_type
            and message.encoding is route.encoding
        )
        if not matches_route:
            return None

        payload = message.payload
        message_id = message.message_id
        has_small_payload = type(payload) is bytes and len(payload) <= self._message_routes.max_bytes
        has_valid_id = type(message_id) is str and message_id.isascii() and 0 < len(message_id) <= MESSAGE_ID_BYTES
        has_valid_timestamp = type(message.timestamp) is int and 0 <= message.timestamp <= MAX_NUMBER
        if not (has_small_payload and has_valid_id and has_valid_timestamp):
            return None

        outbox = route.outbox
        if outbox.budget <= 0:
            return None
        # This check comes last, because ``take_room`` uses up a part of a full mailbox's allowance.
        if route.to_agent in outbox.full_mailboxes and not take_room(route):
            return None

        route.payloads.append(payload)
        outbox.ids.append(message_id)
        outbox.timestamps.append(message.timestamp)
        outbox.budget -= len(payload) + len(message_id) + RECORD_OVERHEAD_BYTES + LABEL_OVERHEAD_BYTES
        number = outbox.next_record
        outbox.next_record = number + 1
        return Receipt(outbox, number, message_id)

    def send_message(self, message: AgentMessage, *, is_durable: bool = False) -> Sending:
        """Send a ready-made ``AgentMessage``. It keeps its id and, unless it is durable, its timestamp."""
        send = self._store_message if is_durable else self._send_message
        if self._tracing.has_spans:
            span = self._tracing.begin("send", message.to_agent, message.from_agent, message.payload)
            return self._tracing.send_in(span, send(message))
        return send(message)

    def send_message_when_ready(self, message: AgentMessage, *, is_durable: bool) -> Sending:
        """Wait until the receiver is ready, and then ``send_message``."""
        to, options = _checked_unicast(message, "wait_for_ready")
        data = checked_payload(message.payload, self._max_message_bytes)
        # The caller may change its message during the wait.
        original = replace(message, payload=data)

        def send(ttl_ms: int) -> Sending:
            return self.send_message(replace(original, ttl=ttl_ms), is_durable=is_durable)

        readiness = Readiness(
            self._runtime, self._registry, self._router, message.from_agent, self._agents.check_joined
        )
        return readiness.send(to, send, options.ttl_ms, self._request_timeout_s)

    async def _store_message(self, message: AgentMessage) -> Receipt:
        to, options = _checked_unicast(message, "durable")
        data = checked_payload(message.payload, ATTACHMENT_BYTES, DURABLE_LIMIT)
        should_flush = get_ident() != self._pacer.batching_thread and self._pacer.take_token()
        # The caller may change its message during the wait.
        from_agent = message.from_agent
        given_id = message.message_id
        await self._wait_to_store(self._agents.by_id.get(from_agent), to)
        receipt = await self._store(from_agent, to, data, replace(options, is_durable=True), given_id=given_id)
        return await self._pacer.flush(receipt) if should_flush else receipt

    async def _send_message(self, message: AgentMessage) -> Receipt:
        """Broadcast a message without a receiver. Send any other on its cached route, or else on a new one."""
        should_flush = get_ident() != self._pacer.batching_thread and self._pacer.take_token()
        from_agent = message.from_agent
        to = message.to_agent
        label = checked_label(message)
        options = SendOptions(message.message_type, message.priority, message.ttl, message.encoding)
        if from_agent in self._agents.by_id and not self._agents.by_id[from_agent].claim.is_confirmed:
            if to is None:
                await self.confirm_publisher(self._agents.by_id[from_agent], may_wait=True)
            else:
                options = await self._options_after_discovery(self._agents.by_id[from_agent], to, options)
        trace = self._tracing.headers() if self._tracing.is_on else None
        if to is None:
            data = checked_payload(message.payload, self._max_message_bytes)
            receipt = await self._groups.broadcast_message(from_agent, data, options, label)
        elif isinstance(to, Capability):
            data = checked_payload(message.payload, self._max_message_bytes)
            options = await self._options_after_discovery(None, to, options)
            receipt = await self._send_by_capability(from_agent, self._agents.check_joined, to, data, options, label)
        elif sent := self._message_routes.try_send(from_agent, to, message.payload, options, trace, label):
            receipt = sent
        else:
            data = checked_payload(message.payload, self._max_message_bytes)
            if not self._initial_sync.is_synced:
                check_destination(to)
                await self._initial_sync.wait_for_agent(to, options.ttl_ms / 1000 if options.ttl_ms else inf)
            route = message_route(self._homes.outbox_for_message(to), from_agent, to, options, trace)
            self._message_routes.remember(route)
            receipt = Receipt(route.outbox, await self._appender.append(route, data, label), message.message_id)
        return await self._pacer.flush(receipt) if should_flush else receipt

    # -- replies -------------------------------------------------------------------------------------------------------

    async def reply(self, agent: Agent, message: AgentMessage, payload: Answer, encoding: Encoding) -> None:
        """Answer a request, or confirm that a durable message was handled. See ``Agent.reply``."""
        self._agents.thread.check()
        max_bytes = self._runtime.max_message_bytes
        if isinstance(payload, AgentMessage):
            encoding = encoding or payload.encoding  # The default, ``Encoding.BYTES``, is false.
            payload = payload.payload
        has_items = is_streamed(payload)
        # A requester that has not asked for a stream gets all items as one answer.
        if has_items and not message.is_stream:
            payload = await joined_items(payload, max_bytes)
            has_items = False
        data: Answer = payload if has_items else checked_payload(payload, max_bytes)
        if encoding is not _BYTES and isinstance(data, bytes):
            check_encoding(encoding)
            data = encoded_answer(data, encoding)
        mailbox = self._mailboxes.get(agent.agent_id)
        if mailbox is None or not isinstance(message, ReceivedMessage) or message._reply_to is None:
            raise UsageError(
                f"{message!r:.200} is not a pending request of agent {agent.agent_id}: only a message from "
                "request() or stream() can be answered, once, by the agent that has received it"
            )
        sending_items = mailbox.reader.reply(message, data)
        if sending_items is not None:
            await sending_items

    # -- waiting for the registry --------------------------------------------------------------------------------------

    async def _wait_until_known(self, agent: Agent | None, to: int | Capability, timeout_s: float = inf) -> float:
        """Wait until a new node has discovered the destination ``to``, and ``agent`` owns its id. Returns the seconds.

        The node stops looking once every peer has announced its agents. ``agent`` is None if the node itself sends.
        Raises ``AgentExists``, or an error if the sender was closed meanwhile.
        """
        check_destination(to)
        needs_discovery = not (self._initial_sync.is_synced or to in self._homes.unlisted)
        if not needs_discovery and (agent is None or agent.claim.is_confirmed):
            return 0.0
        clock = self._runtime.clock
        began = clock()
        if needs_discovery:
            await self._initial_sync.wait_for_agent(to, timeout_s)
        if agent is None:
            self._agents.check_joined()
        else:
            await self._confirm_id(agent, to, timeout_s - (clock() - began))
        return clock() - began

    async def _options_after_discovery(
        self, agent: Agent | None, to: int | Capability, options: SendOptions
    ) -> SendOptions:
        """``_wait_until_known`` within a message's TTL. Returns the options with the TTL that is left."""
        ttl_ms = options.ttl_ms
        waited_ms = int(1000 * await self._wait_until_known(agent, to, ttl_ms / 1000 if ttl_ms else inf))
        if ttl_ms and waited_ms:
            return replace(options, ttl_ms=max(1, ttl_ms - waited_ms))
        return options

    async def confirm_publisher(self, agent: Agent, *, may_wait: bool) -> None:
        """Check that an agent is open, and owns its id. Raises ``AgentExists``."""
        self._agents.check_open(agent)
        if agent.is_lasting:
            # A node's first publication would wait for this anyway.
            await self._initial_sync.wait_until_complete()
        await self._confirm_id(agent, None, inf if may_wait else 0.0)

    async def _confirm_id(self, agent: Agent, to: int | Capability | None, timeout_s: float) -> None:
        """Let an agent send unchecked until the mesh changes, if it is open and owns its id. Raises ``AgentExists``."""
        self._agents.check_open(agent)
        if agent.claim.is_confirmed:
            return
        if agent.is_lasting:
            # This node accepts all messages of its own agents, so a program that only talks to itself may run twice.
            is_local = type(to) is int and to in self._agents.by_id
            if is_local and not self._claims.is_settled(agent.claim):
                return
            await self._claims.check(agent.claim, timeout_s)
            self._agents.check_open(agent)
        agent.claim.is_confirmed = True
        self._agents_with_routes[agent] = None

    def _is_current(self, outbox: Outbox) -> bool:
        """Whether the outbox is still in use. A link is replaced when its session ends."""
        return outbox is self._local or outbox in self._links.all()


def _checked_unicast(message: AgentMessage, option: str) -> tuple[int | Capability, SendOptions]:
    """Validate a message that is sent with an option that needs one receiver. Returns the receiver and the options."""
    checked_label(message)
    if message.to_agent is None:
        raise UsageError(f"{option}=True does not apply to a broadcast: set the message's to_agent, or omit {option}")
    check_destination(message.to_agent)
    return message.to_agent, SendOptions(message.message_type, message.priority, message.ttl, message.encoding)
