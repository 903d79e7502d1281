"""Programs send and receive through an ``Agent``. ``AgentManager`` owns all agents of a node.

``Agent.send`` appends a message directly to an outbox if the route is cached (``routes/cache.py``) and there is credit.
Otherwise, its options become one ``SendOptions``. What no cache can take goes to ``AgentManager.send``, the one slow
path, which finds the route and waits for credit. ``Agent.publish`` and ``AgentManager.publish`` work alike.

An outbox (``outbox.py``) is flushed once per iteration of the event loop. If the sender has been idle, the outbox is
flushed immediately (``pacing.py``).
"""

from __future__ import annotations

import asyncio
import logging
from asyncio import CancelledError
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping, Sequence
from functools import partial
from math import inf
from random import Random
from threading import get_ident
from typing import Any, Final, NamedTuple, Self, Unpack

from msgspec.structs import replace

from zmesh.base.limits import (
    ATTACHMENT_BYTES,
    INLINE_BYTES,
    LAST_CHUNK_BYTES,
    MAX_NUMBER,
    MESSAGE_ID_BYTES,
    RECORD_OVERHEAD_BYTES,
)
from zmesh.base.model import (
    AgentMessage,
    Capability,
    Encoding,
    MessagePriority,
    MessageType,
    MissedMessages,
    Overflow,
    encoded_answer,
    is_agent_id,
)
from zmesh.base.process.forks import senders
from zmesh.base.process.loop import LoopThread
from zmesh.base.public import exported_from
from zmesh.base.records import MAX_WEIGHT, AgentRecord
from zmesh.errors import (
    AgentExists,
    ConfigurationError,
    MessageFailed,
    NetworkError,
    NotJoined,
    PeerLost,
    UnknownAgent,
    UsageError,
)
from zmesh.messaging.denials import Denials
from zmesh.messaging.durable.groups.directory import GroupDirectory
from zmesh.messaging.durable.locator import encode_target
from zmesh.messaging.durable.recipients import Recipients
from zmesh.messaging.durable.service import DurableMessages
from zmesh.messaging.groups.groups import Groups
from zmesh.messaging.groups.publisher import PublishedRecord
from zmesh.messaging.groups.queue_groups import Queues
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.receipts import Receipt
from zmesh.messaging.mailboxes.cycles import CycleLimiter
from zmesh.messaging.mailboxes.handlers import Answer, Handler, is_streamed, joined_items
from zmesh.messaging.mailboxes.mailbox import DEFAULT_LIMIT, Mailbox
from zmesh.messaging.outbox import LABEL_OVERHEAD_BYTES, Label, Outbox, ReceivedMessage, Route, message_route
from zmesh.messaging.pending_requests import DEADLINE
from zmesh.messaging.protocol.frames import Kind
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.protocol.progress import OnProgress
from zmesh.messaging.routes.cache import MessageRoutes, take_room
from zmesh.messaging.routes.cyclic_sends import CyclicSender
from zmesh.messaging.routes.load_reports import LoadChannel, LoadReports
from zmesh.messaging.routes.router import COUNTED, KEYED, RouteInfo, Router, has_room
from zmesh.messaging.rpc.requester import Requester, RequestOptions, RequestSettings, settings_of
from zmesh.messaging.rpc.slot_requests import SlotRequester
from zmesh.messaging.rpc.slots import SlotServer
from zmesh.messaging.rpc.streams import Stream
from zmesh.messaging.validation import (
    EventId,
    SendOptions,
    check_agent_id,
    check_ahead,
    check_destination,
    check_encoding,
    check_mailbox,
    check_progress,
    check_seconds,
    checked_capabilities,
    checked_capability,
    checked_concurrency,
    checked_group_name,
    checked_label,
    checked_last,
    checked_payload,
)
from zmesh.registry.health import HealthCheck, HealthMonitor
from zmesh.registry.initial_sync import InitialSync
from zmesh.registry.protocol.codec import check_agent as check_record
from zmesh.registry.registry import Registry
from zmesh.security.crypto.sealing import Sealer, purpose_of_message
from zmesh.security.crypto.session_keys import KEY_LIFETIME_S, MAX_SESSION_PAYLOAD_BYTES, SessionKey
from zmesh.transport.interfaces import BroadcastSigning

logger = logging.getLogger("zmesh.messages")


# Enum members are looked up once, because the hot paths use them.
_NORMAL: Final = MessagePriority.NORMAL
_DEFAULT_SETTINGS: Final = RequestSettings()
_REQUEST: Final = Kind.REQUEST
_COMMAND: Final = MessageType.COMMAND
_BROADCAST: Final = MessageType.BROADCAST
_BYTES: Final = Encoding.BYTES
_DEFAULT_OPTIONS: Final = SendOptions()
# A timeout of these types needs only a quick range check. Any other value is passed to ``check_seconds``.
_TIMEOUT_TYPES: Final = (float, int)
# When an agent changes, its node sends the full list of its agents to the mesh. To bound that cost, the minimum
# interval between these announcements grows by this much per agent.
ANNOUNCE_AGENT_S: Final = 1e-4
MAX_AGENTS: Final = 10_000  # The limit applies to each node.
# A new agent's message can arrive before this node's registry lists the agent. The sender's node is then remembered for
# this long, so that the receiver can answer. The registry learns of an agent within 1 s, or 3 s in a large mesh.
NEWCOMER_S: Final = 5.0
# Messages from zmesh itself have this sender id.
SYSTEM_AGENT: Final = 0
# The coroutine of a send, which does nothing until it is awaited.
Sending = Coroutine[Any, Any, Receipt]

SendMethod = Callable[["Agent", int | Capability, bytes, SendOptions], Sending]


@exported_from("zmesh")
class Agent:
    """Sends and receives byte messages. Create an agent with ``AgentNetwork.register_agent``.

        agent = await network.register_agent()
        answer = await agent.request(zmesh.Capability("shout"), b"hello")

    Other agents reach this agent by its id. Incoming messages wait in a mailbox for the agent's handler. Without a
    handler, read the messages with ``async for message in agent``, and answer requests with ``reply``.
    """

    def __init__(
        self,
        messenger: AgentManager,
        mailbox: Mailbox,
        capabilities: tuple[str, ...],
        metadata: Mapping[str, str],
        weight: int = 1,
        *,
        is_lasting: bool = True,
    ) -> None:
        """Internal. Only zmesh creates these objects."""
        self.agent_id = mailbox.agent_id
        """The agent's address in the mesh, from 0 to 2**64 - 1."""
        self.is_lasting = is_lasting
        """Whether the program chose the id, so that the agent has the same id after a restart."""
        self._capabilities = capabilities
        self._metadata = Metadata(metadata, self._change)
        self._weight = weight
        self.queues: dict[str, str] = {}
        """Internal. Maps each topic that the agent has joined with ``queue=`` to that queue group's name."""
        self._manager = messenger
        self._thread = messenger.thread
        self._thread_ident = self._thread.ident
        self._mailbox = mailbox
        self.route_cache = MessageRoutes(messenger.max_message_bytes)
        """Internal. The routes that the fast paths use. The agent's manager adds them."""
        self._inline_bytes = self.route_cache.max_bytes
        self._by_agent = self.route_cache.by_agent
        self._by_capability = self.route_cache.by_capability
        self._options = _DEFAULT_OPTIONS  # The last options are kept, so that they need not be validated again.
        self._requester = messenger.requester_of(self)
        self._timeout_s = messenger.request_timeout_s
        self._max_bytes = messenger.max_message_bytes
        self._groups = messenger.groups
        self._pacer = messenger.pacer
        self._durable = messenger.durable
        self._tracing = messenger.tracing
        senders.add(self)

    async def send(  # noqa: C901  # Splitting this hot path would add calls.
        self,
        to: int | Capability,
        payload: bytes = b"",
        *,
        priority: MessagePriority = _NORMAL,
        ttl_ms: int = 0,
        message_type: MessageType = _COMMAND,
        durable: bool = False,
        sealed: bool = False,
        encoding: Encoding = _BYTES,
    ) -> Receipt:
        """Queue a message for one agent.

        The call normally returns immediately. It waits under backpressure, and up to 0.25 s for a new connection.

        Args:
            to: The id of an agent, or a ``Capability`` that chooses one.
            payload: The bytes to send.
            priority: Which message goes first when several are waiting.
            ttl_ms: Drop the message after it has been queued for this long. 0 means no limit.
            message_type: A label for the receiver.
            durable: Store the message on a disk before returning. Even if nodes restart, it is then
                redelivered until the handler succeeds, or until it expires or becomes a dead letter.
            sealed: Encrypt the message end to end, including on disk. Only the receiver's current node can decrypt it.
                That node also verifies the sender. A durable message can be sealed for an offline node that the
                registry still lists.
            encoding: How the payload is encoded. The receiver finds this in ``message.encoding``.

        Returns:
            A receipt. Await its ``delivered()`` or ``handled()`` to learn the outcome.

        Raises:
            UnknownAgent: There is no such agent.
            MessageTooLarge: The payload exceeds ``max_message_bytes``, or 1 MiB for a durable message.
            PeerLost: The receiver's node was lost while this call waited.
            JournalError: A durable message could not be stored.
            UsageError: An argument is invalid, or the receiver's version of zmesh cannot decrypt sealed messages.
        """
        # ``is_due`` is true if the message must be sent immediately, instead of being batched with later messages.
        # Within a burst, the first comparison fails, so the pacer is not called.
        is_due = get_ident() != self._pacer.batching_thread and self._pacer.take_token()
        is_traced = self._tracing.is_on and self._tracing.applies()
        capability_routes = None
        if not (sealed or durable or is_traced):
            try:
                route = self._by_agent.get(to)
            # ``to`` is unhashable, such as a list. ``check_destination`` raises a clearer error for that.
            except TypeError:
                check_destination(to)
                raise
            # Use the cached route if it has the same options and its outbox has room.
            if (
                route is not None
                and priority is route.priority
                # Compare with ``is``. With ``==``, an invalid 5.0 would match a cached 5, and never be validated.
                and ttl_ms is route.ttl_ms
                and message_type is route.message_type
                and encoding is route.encoding
                and (budget := (outbox := route.outbox).budget) > 0
                and type(payload) is bytes
            ):
                if (size := len(payload)) <= self._inline_bytes and (
                    to not in outbox.full_mailboxes or outbox.full_mailboxes[to].may_send(priority)
                ):
                    # This hot path inlines ``Outbox.append``, because a call would double the cost. Assign
                    # ``outbox.budget`` first, because ``open_record_group`` may reduce it further.
                    outbox.budget = budget - (size + RECORD_OVERHEAD_BYTES)
                    payloads = route.payloads or outbox.open_record_group(route)
                    payloads.append(payload)
                    number = outbox.next_record
                    outbox.next_record = number + 1
                    if is_due:
                        return await self._pacer.flush(Receipt(outbox, number))
                    return Receipt(outbox, number)
                may_bundle = size <= self._max_bytes and to not in outbox.full_mailboxes
                if may_bundle and (number := outbox.add_to_bundle(route, payload)):
                    if is_due:
                        return await self._pacer.flush(Receipt(outbox, number))
                    return Receipt(outbox, number)
            capability_routes = self._by_capability.get(to)
        options = self._options
        if not (
            priority is options.priority
            and ttl_ms is options.ttl_ms
            and message_type is options.message_type
            and encoding is options.encoding
            and sealed is options.is_sealed
            and durable is options.is_durable
        ):
            options = self._options = SendOptions(message_type, priority, ttl_ms, encoding, sealed, durable)
        # Try the other caches. ``receipt`` is None if the message needs the slow path.
        if capability_routes is not None:
            receipt = capability_routes.send(payload, options, None)
        elif is_traced:
            receipt = None
        elif durable:
            receipt = None
            if not self._mailbox.closed and (durable_outbox := self._durable.outbox) is not None:
                storing = durable_outbox.append(self.agent_id, to, payload, options)
                if storing is not None:
                    receipt = await storing
        elif sealed:
            receipt = self.route_cache.send_sealed(to, payload, options)
        else:
            receipt = self.route_cache.try_send(self.agent_id, to, payload, options)
        if receipt is None:
            receipt = await self._manager.send(self, to, payload, options)
        return await self._pacer.flush(receipt) if is_due else receipt

    async def request(
        self,
        to: int | Capability,
        payload: bytes = b"",
        *,
        timeout_s: float | None = None,
        priority: MessagePriority = _NORMAL,
        **options: Unpack[RequestOptions],
    ) -> AgentMessage:
        """Send a request to one agent, and return its answer. If the caller stops waiting, the handler is cancelled.

        Args:
            to: The id of an agent, or a ``Capability`` that chooses one.
            payload: The bytes to send.
            timeout_s: How long to wait. The default is ``NetworkConfig.request_timeout_s``. Inside a handler, the
                deadline of the request being handled also applies.
            priority: Which message goes first when several are waiting.
            **options: Further ``RequestOptions``, such as ``idempotent`` and ``on_progress``.

        Raises:
            UnknownAgent: There is no such agent.
            HandlerFailed: The handler raised an exception.
            RequestTimeout: No answer came in time. The handler may have run.
            PeerLost: The agent's node was lost before it answered. The handler may have run.
        """
        if get_ident() != self._thread_ident:
            self._thread.check()
        requester = self._requester
        settings = _DEFAULT_SETTINGS
        on_progress = None
        if options or priority is not _NORMAL:
            on_progress = options.pop("on_progress", None)
            check_progress(on_progress)
            settings = settings_of(_REQUEST, priority, options)
        if timeout_s is None:
            # A request with an idle timeout may take any time, as long as it makes progress.
            timeout_s = self._timeout_s if settings.idle_s == inf else inf
        elif type(timeout_s) not in _TIMEOUT_TYPES or not 0.0 < timeout_s < inf:
            check_seconds(timeout_s=timeout_s)
        if DEADLINE.get() is not None:
            timeout_s = requester.requests.within_deadline(timeout_s)
        if type(payload) is not bytes or len(payload) > self._max_bytes:
            payload = checked_payload(payload, self._max_bytes)
        wants_progress = on_progress is not None or settings.idle_s < inf
        # This hot path inlines ``Requester.ask``, because an extra coroutine would add about 5% to a request's cost.
        if (
            type(to) is int
            and not wants_progress
            and (request := requester.open_at_once(to, payload, settings, timeout_s))
        ):
            try:
                return await request.future
            except CancelledError:
                requester.requests.give_up(request)
                raise
        if isinstance(to, Capability):
            checked_capability(to.name)
            answer = requester.ask_any(to, payload, settings, timeout_s, on_progress)
        else:
            check_agent_id(to)
            answer = requester.ask(int(to), payload, settings, timeout_s, on_progress)
        return await (requester.traced(to, payload, answer) if self._tracing.has_spans else answer)

    def stream(
        self,
        to: int | Capability,
        payload: bytes = b"",
        *,
        timeout_s: float | None = None,
        idle_timeout_s: float | None = None,
        resume: bool = False,
        idempotent: bool = False,
        ahead: int = 1024,
        on_progress: OnProgress | None = None,
        priority: MessagePriority = _NORMAL,
        encoding: Encoding = _BYTES,
    ) -> Stream:
        """Request a stream of byte strings: ``async for item in agent.stream(9, b"tell me"): ...``.

        The handler is an async generator, and is cancelled when the reader stops. If the handler fails, the reader gets
        the earlier items before the error. A timeout raises ``RequestTimeout``. Losing the handler's node raises
        ``PeerLost``, unless ``resume`` or ``idempotent`` lets the stream fail over. Failover starts as soon as the
        node's acknowledgements are overdue.

        Args:
            to: The id of an agent, or a ``Capability`` that chooses one.
            payload: The bytes of the request.
            timeout_s: The limit for the whole stream, including the reading of buffered items, or None for no limit.
            idle_timeout_s: The longest time without an item or a keepalive. The default is ``request_timeout_s``.
            resume: Continue the stream of a ``zmesh.resumable`` handler whose node is lost: from another agent with the
                capability, or from the same agent once it is back.
            idempotent: Ask another agent if the node is lost before the first item has arrived.
            ahead: The handler pauses when it is this many items, or 1 MiB, ahead of the reader.
            on_progress: Called with each progress report of the handler.
            priority: Which message goes first when several are waiting.
            encoding: How the payload is encoded.
        """
        self._manager.check_open(self)
        data = checked_payload(payload, self._max_bytes)
        check_seconds(timeout_s=timeout_s)
        check_progress(on_progress)
        check_ahead(ahead)
        idle_s = self._timeout_s if idle_timeout_s is None else idle_timeout_s
        settings = settings_of(
            Kind.STREAM, priority, {"idle_timeout_s": idle_s, "idempotent": idempotent, "encoding": encoding}
        )
        return Stream(self._requester, to, data, settings, timeout_s, on_progress, resume=resume, ahead=ahead)

    async def reply(self, message: AgentMessage, payload: Answer = b"", *, encoding: Encoding = _BYTES) -> None:
        """Answer a request from ``async for message in agent``, or confirm that a durable message was handled.

        Args:
            message: The received message. Reading the next message also confirms a durable message.
            payload: The answer. If it is an async generator, this call returns when all items have been sent. The items
                are joined into one answer unless ``message.is_stream`` is true.
            encoding: How the answer is encoded. The items of a stream have no encoding.

        Raises:
            UsageError: The message is neither a request nor durable, or is already answered.
        """
        is_due = get_ident() != self._pacer.batching_thread and self._pacer.take_token()
        await self._manager.reply(self, message, payload, encoding)
        if is_due:
            await self._pacer.flush(None)

    async def publish(
        self,
        group: str,
        payload: bytes,
        *,
        key: str = "",
        priority: MessagePriority = _NORMAL,
        sealed: bool = False,
        durable: bool = False,
        encoding: Encoding = _BYTES,
    ) -> Receipt:
        """Send bytes to every other agent that has joined a group. For typed values, use ``AgentNetwork.topic``.

        Args:
            group: The name of the group (topic), without wildcards.
            payload: The bytes to send.
            key: What the message is about. ``AgentNetwork.retain`` keeps the last messages of each key.
            priority: A higher priority overtakes messages in outboxes and mailboxes. HIGH and CRITICAL messages
                also overtake messages in transit, and need not wait for a slow member.
            sealed: Encrypt the message with a new key. Only the nodes of the group's current members can read it,
                even if it is retained.
            durable: Store a copy for each member and queue group before returning, and deliver it until it is handled.
                Offline members get a copy too, unless they have left the group. With ``sealed``, their nodes must
                still be in the registry.
            encoding: How the payload is encoded, so that typed subscribers, tools and browsers can decode it.

        Returns:
            A receipt. For a durable message, its ``handled()`` waits for all copies.

        Raises:
            UsageError: The name has a wildcard, or ``key`` is combined with ``sealed`` or ``durable``.
            MessageTooLarge: The payload exceeds ``max_message_bytes``, or 1 MiB for a durable message.
            UnknownAgent: A durable message has no receiver.
            JournalError: A durable message could not be stored.
        """
        is_due = get_ident() != self._pacer.batching_thread and self._pacer.take_token()
        if self._mailbox.closed:
            self._manager.check_open(self)
        # Reject a ``group`` that is not a string. ``groups.publish`` would treat None as a broadcast to all agents.
        if type(group) is not str:
            checked_group_name(group)
        is_plain = priority is _NORMAL and not (sealed or durable)
        receipt = None
        if is_plain and not (key or (self._tracing.is_on and self._tracing.applies())):
            receipt = self._groups.publish_at_once(self.agent_id, group, payload, encoding)
        if receipt is None:
            options = _DEFAULT_OPTIONS
            if not is_plain or encoding is not _BYTES:
                options = SendOptions(_BROADCAST, priority, 0, encoding, sealed, durable)
            receipt = await self._manager.publish(self.agent_id, group, payload, options, key or "")
        return await self._pacer.flush(receipt) if is_due else receipt

    def publish_at_once(self, group: str, payload: bytes, encoding: Encoding) -> Receipt | None:
        """Internal. Publish a message of a burst without a coroutine. Returns None if it needs ``publish``."""
        if get_ident() != self._pacer.batching_thread or self._mailbox.closed or self._tracing.is_on:
            return None
        return self._groups.publish_at_once(self.agent_id, group, payload, encoding)

    async def publish_event(
        self,
        group: str,
        payload: bytes,
        key: str,
        classes: str,
        durable: bool,
        sealed: bool = False,
        event_id: EventId | None = None,
    ) -> Receipt:
        """Internal. Like ``publish``, for a packed value with ``classes`` in a header, or with an id from a client."""
        is_due = get_ident() != self._pacer.batching_thread and self._pacer.take_token()
        if self._mailbox.closed:
            self._manager.check_open(self)
        options = SendOptions(_BROADCAST, _NORMAL, 0, Encoding.PACKED, sealed, durable, classes, event_id)
        receipt = await self._manager.publish(self.agent_id, group, payload, options, key)
        return await self._pacer.flush(receipt) if is_due else receipt

    async def broadcast(self, payload: bytes, *, encoding: Encoding = _BYTES) -> Receipt:
        """Send to every other agent of the mesh, like ``publish``. Raises ``MessageTooLarge`` above 1 MiB."""
        is_due = get_ident() != self._pacer.batching_thread and self._pacer.take_token()
        if self._mailbox.closed:
            self._manager.check_open(self)
        is_traced = self._tracing.is_on and self._tracing.applies()
        receipt = None
        if not is_traced:
            receipt = self._groups.publish_at_once(self.agent_id, None, payload, encoding)
        if receipt is None:
            options = _DEFAULT_OPTIONS if encoding is _BYTES else SendOptions(encoding=encoding)
            receipt = await self._manager.publish(self.agent_id, None, payload, options, "")
        return await self._pacer.flush(receipt) if is_due else receipt

    async def join_group(
        self, group: str, *, last: int = 0, last_values: bool = False, queue: str | None = None, newest: bool = False
    ) -> None:
        """Subscribe to a group (topic). Returns when all known nodes have learned of the subscription.

        Joining again replaces the options. Each join can ask for earlier messages that publishers have retained.
        These arrive first, with ``message.retained`` set. New messages follow without a gap or a duplicate.

        Args:
            group: Tokens separated by dots. ``*`` matches one token, and a final ``>`` the rest: ``sensors.*.temp``.
                ``message.group`` is the topic that a message was published to.
            last: First receive this many of the latest retained messages per topic and publisher.
            last_values: First receive all retained messages.
            queue: The name of a queue group, of which exactly one member gets each message. A node's first member
                waits a few heartbeats, until the publishers know it. Queue groups get no retained messages.
            newest: Receive one message at a time, and only the newest per topic, publisher, key and priority.
                Older messages are dropped, and counted as ``lost_superseded``. Publishers never wait for this agent.

        Raises:
            UsageError: The name or the combination of options is invalid.
        """
        self._manager.check_open(self)
        await self._groups.memberships.join(self, group, checked_last(last, last_values), queue, is_conflated=newest)
        await self._manager.recipients.announce_membership(self, group, queue, is_present=True)
        if queue is not None and not self._manager.health.is_starting(self.agent_id):
            await self._groups.memberships.wait_until_queue_is_known(self.agent_id, group)

    def on_missed(self, callback: Callable[[MissedMessages], object] | None) -> None:
        """Call ``callback(missed)`` when group messages or broadcasts for this agent are permanently lost.

        Messages are lost if the agent or its node lags behind the publisher for several seconds. They are also lost
        while a policy denies access to the group.

        The callback runs once for each gap, before any later message is delivered. Pass None to remove the callback.
        Raises ``UsageError`` if the callback is not a plain function.
        """
        self._manager.check_open(self)
        self._groups.memberships.on_missed(self.agent_id, callback)

    async def leave_group(self, group: str) -> None:
        """Leave a group, and wait until all reachable nodes are notified.

        The agent then no longer applies backpressure to the group's publishers. After leaving a queue group, the agent
        may still get messages until the next heartbeats reach the publishers.
        """
        self._manager.check_open(self)
        await self._groups.memberships.leave(self, group)
        self._manager.denials.leave(self.agent_id, group)
        await self._manager.recipients.announce_membership(self, group, None, is_present=False)

    @property
    def capabilities(self) -> tuple[str, ...]:
        """The service names under which the agent receives messages. Setting this property notifies the mesh."""
        return self._capabilities

    @capabilities.setter
    def capabilities(self, capabilities: Sequence[str]) -> None:
        self._change(capabilities=capabilities)

    @property
    def metadata(self) -> dict[str, str]:
        """String key-value pairs that describe the agent in the registry. Each change is announced to the mesh."""
        return self._metadata

    @metadata.setter
    def metadata(self, metadata: Mapping[str, str]) -> None:
        self._change(metadata=metadata)

    @property
    def weight(self) -> int:
        """The agent's share of the messages that are sent with ``Choice.WEIGHTED``."""
        return self._weight

    @weight.setter
    def weight(self, weight: int) -> None:
        self._change(weight=weight)

    def _change(
        self,
        *,
        capabilities: Sequence[str] | None = None,
        metadata: Mapping[str, str] | None = None,
        weight: int | None = None,
    ) -> None:
        """Change the agent's registry entry, and announce it. On ``ConfigurationError``, nothing is changed."""
        names = self._capabilities if capabilities is None else checked_capabilities(capabilities)
        if metadata is None:
            metadata = self._metadata
        if weight is None:
            weight = self._weight
        self._manager.check_open(self)
        _check_agent(self.agent_id, names, handler=None, metadata=metadata, health=None, weight=weight)
        self._capabilities = names
        self._weight = weight
        self._metadata.replace(dict(metadata))
        self._manager.announce(self.agent_id)

    def __aiter__(self) -> Agent:
        return self

    async def __anext__(self) -> AgentMessage:
        self._thread.check()
        if self._tracing.is_on:
            # Asking for the next message ends the handling of the previous one.
            self._tracing.read(None)
        message = await self._mailbox.reader.next_message()
        if message is None:
            raise StopAsyncIteration
        if self._tracing.is_on:
            self._tracing.read(message)
        return message

    async def close(self) -> None:
        """Unregister the agent, and drop and count the messages in its mailbox. A second call does nothing."""
        self._thread.check()
        if not self._mailbox.closed:
            await self._manager.unregister(self.agent_id)

    def plain_route(self, to: int) -> Route | None:
        """Internal. Return the cached route for untraced messages to agent ``to``, or None if there is none."""
        route = self._by_agent.get(to)
        if route is None or route.outbox.closed is not None:
            return None
        return route

    def forget_routes(self) -> None:
        """Internal. Discard all cached routes. The node calls this when the mesh has changed."""
        self.route_cache.clear()
        self._requester.routes.clear()

    def forget_route(self, to: int) -> None:
        """Internal. Discard the cached route to agent ``to``, and all others. Earlier releases offered this name."""
        self.route_cache.clear()

    def __repr__(self) -> str:
        return f"Agent({self.agent_id}, capabilities={list(self.capabilities)})"


class Metadata(dict[str, str]):
    """A dict of an agent's metadata. Every update goes through the ``change`` callback, which validates it."""

    def __init__(self, content: Mapping[str, str], change: Callable[..., None]) -> None:
        super().__init__(content)
        self._change = change

    def replace(self, content: Mapping[str, str]) -> None:
        super().clear()
        super().update(content)

    def __setitem__(self, key: str, value: str) -> None:
        self._change(metadata={**self, key: value})

    def __delitem__(self, key: str) -> None:
        self.pop(key)

    def __ior__(self, other: Any) -> Self:  # type: ignore[override,misc]  # dict has two signatures for it
        self.update(other)
        return self

    def update(self, *others: Any, **more: str) -> None:
        self._change(metadata=dict(self, **dict(*others, **more)))

    def pop(self, key: str, *default: Any) -> Any:
        content = dict(self)
        found = content.pop(key, *default)
        self._change(metadata=content)
        return found

    def popitem(self) -> tuple[str, str]:
        key = next(reversed(self))
        return key, self.pop(key)

    def setdefault(self, key: str, default: str = "") -> str:
        if key not in self:
            self[key] = default
        return self[key]

    def clear(self) -> None:
        self._change(metadata={})


class _UnlistedSender(NamedTuple):
    """An agent whose first message has arrived before the registry lists the agent."""

    node_id: str
    expires_at: float


class AgentManager:
    """Owns the agents of this node, and finds the routes for what they send.

    ``Agent`` has only the fast paths, which use a cached route and never wait. All other sends come here: the first
    message to a destination, and messages that are large, durable, traced or must wait for credit. The manager
    also announces its agents to the registry, and discards all cached routes when the mesh changes.
    """

    def __init__(
        self,
        plane: DataPlane,
        signer: BroadcastSigning,
        registry: Registry,
        durable: DurableMessages,
        directory: GroupDirectory,
        *,
        request_timeout_s: float,
        handler_concurrency: int,
        member_absence_s: float,
        agents_changed: Callable[[tuple[AgentRecord, ...]], None],
        own_record: PublishedRecord,
        control: LoadChannel,
        peers: InitialSync,
    ) -> None:
        self._runtime = runtime = plane.runtime
        self.tracing = runtime.tracing
        self._links = plane.links
        self._mailboxes = plane.mailboxes
        self._full_mailboxes = plane.dispatcher.full_mailboxes
        self.thread = LoopThread(runtime.loop)
        self._peers = peers
        self._registry = registry
        self.durable = durable
        self.local = plane.local
        loads = LoadReports(runtime, plane.mailboxes, control, self._agents_with_capabilities)
        self.router = Router(runtime, plane.links, registry, self.local, loads)
        self.slot_requester = SlotRequester(plane, registry, self.router)
        self.slot_server = SlotServer(plane)
        self.requests = plane.requests
        self.request_timeout_s = request_timeout_s
        self.max_message_bytes = runtime.max_message_bytes
        self._plane = plane
        cycles = CycleLimiter(runtime, plane.mailboxes)
        self._cyclic = CyclicSender(plane, self.router, cycles)
        self.queues = Queues(plane, registry, self.router, cycles, self._append)
        self.groups = Groups(plane, signer, self.queues, cycles, self.announce, own_record, peers)
        self.denials = Denials(runtime, registry, self.groups.memberships)
        self.pacer = plane.links.pacer
        self.health = HealthMonitor(self._announce_health, runtime.tasks)
        self._agents: dict[int, Agent] = {}
        self.recipients = Recipients(
            plane, registry, self.router, self.groups, durable, directory, self._agents, member_absence_s
        )
        durable.locator = self.recipients
        self._records: dict[int, AgentRecord] = {}
        self._unlisted_senders: dict[int, _UnlistedSender] = {}
        self._announce_timer: asyncio.TimerHandle | None = None
        self._announced_at = 0.0
        # This timer discards the cached session keys of end-to-end encrypted messages.
        self._key_expiry: asyncio.TimerHandle | None = None
        self.routing: dict[Agent, None] = {}  # These agents have cached routes.
        # ``send_message`` sends without an ``Agent`` object, so it has a route cache of its own.
        self._message_routes = MessageRoutes(runtime.max_message_bytes)
        # The generator is seeded, so that simulations are reproducible.
        self._rng = Random(f"agents of {runtime.node_id} {runtime.incarnation}")
        self._handler_concurrency = handler_concurrency
        self._agents_changed = agents_changed
        self._has_left = False
        runtime.access.on_sender.append(self._remember_sender)

    # -- agents --------------------------------------------------------------------------------------------------------

    def register(
        self,
        agent_id: int | None,
        capabilities: Sequence[str],
        handler: Handler | None,
        metadata: Mapping[str, str] | None,
        health: HealthCheck | None,
        weight: int,
        mailbox_limit: int = DEFAULT_LIMIT,
        overflow: Overflow = Overflow.BLOCK,
        *,
        payload_views: bool = False,
        concurrency: int | None = None,
        random_ids: range = range(10**11, 10**12),
    ) -> Agent:
        """Create an agent on this node, and announce it to the mesh. Raises ``AgentExists`` or ``UsageError``."""
        is_lasting = agent_id is not None
        if agent_id is None:
            agent_id = self._free_id(random_ids)
        names = checked_capabilities(capabilities)
        _check_agent(agent_id, names, handler, metadata, health, weight)
        check_mailbox(mailbox_limit, overflow)
        default = self._handler_concurrency
        has_handler = handler is not None
        concurrency = checked_concurrency(concurrency, default, mailbox_limit, overflow, has_handler=has_handler)
        if agent_id in self._agents:
            raise AgentExists(f"agent {agent_id} is already registered on this node")
        if len(self._agents) >= MAX_AGENTS:
            raise UsageError(f"too many agents: a node can have at most {MAX_AGENTS}")
        mailbox = self._mailboxes.open(
            agent_id, handler, concurrency, mailbox_limit, overflow, takes_views=payload_views
        )
        agent = self._agents[agent_id] = Agent(self, mailbox, names, metadata or {}, weight, is_lasting=is_lasting)
        self.health.watch(agent_id, health)
        self.announce(agent_id)
        self.durable.serve(agent_id, is_present=not self.health.is_starting(agent_id))
        return agent

    def begin_startup(self, agent_id: int) -> None:
        """Mark an agent as starting. Call this before registering the agent.

        The agent can send messages, but gets no work until ``end_startup`` is called.
        """
        self.health.begin_startup(agent_id)

    async def end_startup(self, agents: Collection[Agent]) -> None:
        """Announce agents that were starting, and wait until the publishers know their queue groups."""
        for agent in agents:
            self.health.end_startup(agent.agent_id)
            if agent.agent_id in self._agents:
                self.announce(agent.agent_id)
                self.durable.serve(agent.agent_id, is_present=True)
        wait = self.groups.memberships.wait_until_queue_is_known
        await asyncio.gather(*(wait(agent.agent_id, group) for agent in agents for group in agent.queues))

    async def unregister(self, agent_id: int) -> None:
        """Close an agent, and announce its removal to the mesh. Raises ``UnknownAgent``."""
        check_agent_id(agent_id)
        agent = self._agents.pop(agent_id, None)
        if agent is None:
            raise UnknownAgent(f"agent {agent_id} is not registered on this node")
        agent.forget_routes()
        self.slot_server.close(agent_id)
        self.slot_requester.fail(UnknownAgent(f"{agent!r} is closed: register it again"), agent_id)
        self.durable.serve(agent_id, is_present=False)
        groups = self.recipients.groups_of(agent)
        self.groups.memberships.forget_agent(agent_id)
        mailbox = self._mailboxes.pop(agent_id)
        mailbox.close()
        mailbox.reader.fail_unanswered()
        self.announce(agent_id)
        await self.recipients.forget(agent, groups)
        await self.health.forget(agent_id)

    def check_open(self, agent: Agent) -> None:
        """Check that an agent can be used.

        Raises:
            UsageError: The caller is on the wrong thread.
            NotJoined: The node has left the mesh.
            UnknownAgent: The agent is closed.
        """
        self.thread.check()
        if self._has_left:
            raise NotJoined(
                f"{agent!r} belongs to a network that has left the mesh: join again, then register the agent again"
            )
        if self._agents.get(agent.agent_id) is not agent:
            raise UnknownAgent(f"{agent!r} is closed: register it again")

    async def _until_known(self, agent: Agent, to: int | Capability, timeout_s: float = inf) -> float:
        """If this node has just started, wait for it to discover the destination ``to``. Returns the seconds waited.

        The node stops looking once every peer has announced its agents. Raises an error if ``agent`` was closed
        meanwhile.
        """
        check_destination(to)
        if self._peers.is_synced or to in self._unlisted_senders:
            return 0.0
        began = self._runtime.clock()
        await self._peers.wait_for_agent(to, timeout_s)
        self.check_open(agent)
        return self._runtime.clock() - began

    async def _options_once_known(self, agent: Agent, to: int | Capability, options: SendOptions) -> SendOptions:
        """Wait for this node to discover the destination ``to``, and return the options with the TTL that is left."""
        ttl_ms = options.ttl_ms
        waited_s = await self._until_known(agent, to, ttl_ms / 1000 if ttl_ms else inf)
        if ttl_ms and waited_s:
            return replace(options, ttl_ms=max(1, ttl_ms - int(waited_s * 1000)))
        return options

    def requester_of(self, agent: Agent) -> Requester:
        """Create the ``Requester`` that sends the requests of a new agent."""

        def outbox_to(to: int) -> Outbox:
            outbox = self._outbox_to(to)
            self._check_alive(outbox.origin.node_id)
            self.routing[agent] = None
            return outbox

        check_open = partial(self.check_open, agent)
        until_known = partial(self._until_known, agent)
        return Requester(
            agent.agent_id,
            self._plane,
            self.router,
            self.slot_requester,
            self._peers,
            check_open,
            until_known,
            outbox_to,
        )

    def _agents_with_capabilities(self) -> list[int]:
        return [agent_id for agent_id, agent in self._agents.items() if agent.capabilities]

    def routes(self, capability: str | None) -> list[RouteInfo]:
        """Return the load and the circuit breaker state of each agent that has ``capability``."""
        return self.router.routes(capability)

    def _free_id(self, ids: range) -> int:
        """Return an unused random agent id. With 12 digits, it is unlikely to collide with an id chosen elsewhere."""
        while True:
            agent_id = self._rng.randrange(ids.start, ids.stop)
            if self._registry.home_of(agent_id) is None:
                return agent_id

    def records(self) -> tuple[AgentRecord, ...]:
        """The registry entries of this node's agents, sorted by agent id."""
        return tuple(self._records[agent_id] for agent_id in sorted(self._records))

    def _announce_health(self) -> None:
        for agent_id in list(self._agents):
            if self._records[agent_id].healthy is not self.health.is_well(agent_id):
                self.announce(agent_id)

    def announce(self, agent_id: int) -> None:
        """Announce that an agent was registered, changed or closed. This node's registry is updated immediately.

        Announcements to other nodes are batched, because each one lists all agents of this node. The more agents there
        are, the longer the batching interval is.
        """
        agent = self._agents.get(agent_id)
        if agent is None:
            del self._records[agent_id]
        else:
            known = self._records.get(agent_id)
            self._records[agent_id] = AgentRecord(
                agent_id,
                agent.capabilities,
                dict(agent.metadata),
                self.health.is_well(agent_id),
                agent.weight,
                tuple(sorted(agent.queues.items())),
                known.since_ms if known is not None else self._runtime.wall_ms(),
            )
        self._registry.table.change_own_agent(agent_id, self._records.get(agent_id))
        self.forget_routes()
        if self._announce_timer is None:
            wait_s = self._announced_at + ANNOUNCE_AGENT_S * len(self._records) - self._runtime.clock()
            self._announce_timer = asyncio.get_running_loop().call_later(max(0.0, wait_s), self._announce_all)

    def _announce_all(self) -> None:
        self._announce_timer = None
        self._announced_at = self._runtime.clock()
        self._agents_changed(self.records())
        self.denials.reconcile()

    def forget_routes(self) -> None:
        """Discard all cached routes and access decisions, because the mesh has changed."""
        self._runtime.access.mesh_changed()
        for agent in self.routing:
            agent.forget_routes()
        self.routing.clear()
        self._message_routes.clear()
        if self._unlisted_senders:
            home_of = self._registry.home_of
            self._unlisted_senders = {
                sender: entry for sender, entry in self._unlisted_senders.items() if home_of(sender) is None
            }
        self.router.mesh_changed()
        self.queues.sender.models.clear()
        self.recipients.forget_plans()
        self.durable.mesh_changed()

    def policy_changed(self) -> None:
        """Apply the new policy to routes, groups, and messages that wait in mailboxes."""
        self.forget_routes()
        self.groups.policy_changed()
        self._mailboxes.policy_changed()
        self.denials.reconcile()

    # -- the slow paths ------------------------------------------------------------------------------------------------

    def publish(self, from_agent: int, group: str | None, payload: bytes, options: SendOptions, key: str) -> Sending:
        """Publish a message that ``Groups.publish_at_once`` cannot take. If ``group`` is None, broadcast it."""
        if group is None or not (options.is_sealed or options.is_durable):
            sending = self.groups.publish(from_agent, group, payload, options, key)
        elif key:
            raise UsageError(
                "key= cannot be combined with durable=True or sealed=True: durable messages have no key, and the key "
                "of a sealed (end-to-end encrypted) message would be visible to every node that retains it"
            )
        elif options.is_durable:
            sending = self.recipients.publish(from_agent, group, payload, options)
        else:
            sending = self.groups.publish_sealed(from_agent, group, payload, options)
        if self.tracing.has_spans:
            return self.tracing.send_in(self.tracing.begin("publish", group, from_agent, payload), sending)
        return sending

    def send(self, agent: Agent, to: int | Capability, payload: bytes, options: SendOptions) -> Awaitable[Receipt]:
        """Send a message that has no cached route, is large or traced, or must wait."""
        if options.is_sealed:
            send = self._send_sealed
        elif options.is_durable:
            send = self._send_durable
        else:
            send = self._send_plain
        tracing = self.tracing
        if tracing.has_spans or (tracing.is_on and tracing.applies()):
            return self._send_traced(send, agent, to, payload, options)
        return send(agent, to, payload, options)

    async def _send_traced(
        self, send: SendMethod, agent: Agent, to: int | Capability, payload: bytes, options: SendOptions
    ) -> Receipt:
        """Send a message that needs its own tracing span, or is part of an existing trace."""
        tracing = self.tracing
        span = tracing.begin("send", to, agent.agent_id, payload)
        # Without a span to record, a plain message needs only the trace headers, so try the cached route.
        if (
            not (options.is_sealed or options.is_durable)
            and (span is None or not span.is_recording())
            and (receipt := agent.route_cache.try_send(agent.agent_id, to, payload, options, tracing.headers(span)))
        ):
            return receipt
        return await tracing.send_in(span, send(agent, to, payload, options))

    async def _send_plain(self, agent: Agent, to: int | Capability, payload: bytes, options: SendOptions) -> Receipt:
        data = checked_payload(payload, self.max_message_bytes)
        if not self._peers.is_synced:
            options = await self._options_once_known(agent, to, options)
        if isinstance(to, Capability):
            return await self._send_by_capability(agent, to, data, options)
        while True:
            self.check_open(agent)
            route = agent.plain_route(to) if type(to) is int else None
            trace = self.tracing.headers() if self.tracing.is_on else None
            if route is None or route.options != options or route.trace is not trace:
                outbox = self._outbox_to(to) if route is None else route.outbox
                route = message_route(outbox, agent.agent_id, to, options, trace)
            agent.route_cache.remember(route)
            self.routing[agent] = None
            try:
                return Receipt(route.outbox, await self._append(route, data))
            except PeerLost:
                # Retry if the link is outdated, for example because the peer has restarted. The message was never sent
                # completely, so a retry creates no duplicate. Messages above ``LAST_CHUNK_BYTES`` are not retried.
                if self._is_current(route.outbox) or len(data) > LAST_CHUNK_BYTES:
                    raise
                agent.forget_routes()

    async def _send_by_capability(self, agent: Agent, to: Capability, payload: bytes, options: SendOptions) -> Receipt:
        """Send to one agent with the capability. Under backpressure, wait until an agent can accept the message."""
        router = self.router
        from_agent = agent.agent_id
        ttl_ms = options.ttl_ms
        self.check_open(agent)
        # Small, ordinary messages wait until any of the agents has room. The others wait in the chosen agent's outbox,
        # which applies their TTL and priority, and splits them into chunks.
        waits_for_chosen_agent = len(payload) > INLINE_BYTES or ttl_ms or options.priority > _NORMAL
        checked_capability(to.name)
        agent.route_cache.remember_capability(router, from_agent, to)
        self.routing[agent] = None
        expires_at = self._runtime.clock() + ttl_ms / 1000 if ttl_ms else 0.0
        while True:
            self.check_open(agent)
            destination, outbox = router.choose_open(to, from_agent)
            is_open = has_room(outbox, destination.agent_id)
            is_immediate = is_open and len(payload) <= outbox.whole_bytes
            # A handler must not wait for the agents of its own capability, because they may all wait for each other.
            own = None if is_immediate else self._cyclic.own_candidate(to)
            if own is not None and not is_open and to.choice not in KEYED:
                destination = own
                outbox = self.local
            route = message_route(outbox, from_agent, destination.agent_id, options, self.tracing.headers())
            try:
                if is_immediate or destination is own:
                    number = await self._append(route, payload)
                elif own is not None and not ttl_ms:
                    number = await self._cyclic.send_to_sibling(self._mailboxes[own.agent_id], to, route, payload)
                elif waits_for_chosen_agent or not await self.requests.unless_dead(
                    outbox, router.wait_for_room(to, from_agent, len(payload))
                ):
                    number = await self.requests.unless_dead(outbox, self._append(route, payload))
                else:
                    # One of the agents has room now, so choose again.
                    continue
            # The chosen agent's node was lost before it had the whole message, so it is safe to try another agent.
            except PeerLost:
                if outbox.closed is not None and self._is_current(outbox):
                    raise
                if ttl_ms:
                    options = replace(options, ttl_ms=max(1, int((expires_at - self._runtime.clock()) * 1000)))
                continue
            if to.choice in COUNTED:
                outbox.want_ack()
                router.sent(destination, outbox, number, 1)
            return Receipt(outbox, number)

    async def _append(self, route: Route, payload: bytes, label: Label | None = None) -> int:
        """Append a message to the route's outbox once there is room, and return the message's record number.

        Raises ``MessageFailed`` if the TTL expires during the wait, or ``PeerLost`` if the peer is lost.
        """
        if not route.ttl_ms or (len(payload) <= route.outbox.whole_bytes and has_room(route.outbox, route.to_agent)):
            return await self._append_when_possible(route, payload, label)
        # Waiting reduces ``route.ttl_ms``, so work on a copy and leave the cached route unchanged.
        route = route.copy()
        ttl_ms = route.ttl_ms
        to_node = route.outbox.origin.node_id
        expires_at = self._runtime.clock() + ttl_ms / 1000
        try:
            async with asyncio.timeout(ttl_ms / 1000):
                return await self._append_when_possible(route, payload, label, expires_at)
        except TimeoutError:
            text = f"the message's TTL of {ttl_ms} ms expired while it was blocked by backpressure from node {to_node}"
            message_id = ""
            if label is not None:
                message_id, _ = label
            self._runtime.losses.record(
                LossCause.EXPIRED,
                "",
                0,
                detail=text,
                to_node=to_node,
                from_agent=route.from_agent,
                to_agent=route.to_agent,
                ids=[message_id],
            )
            raise MessageFailed(message_id or "(no id assigned yet)", LossCause.EXPIRED, text) from None

    async def _append_when_possible(
        self, route: Route, payload: bytes, label: Label | None, expires_at: float | None = None
    ) -> int:
        """Wait for the receiver's mailbox, then for credit, and append the message. Returns its record number."""
        outbox = route.outbox
        # A handler that sends to its own agent would wait for itself, so ``CyclicSender`` takes its message.
        if outbox is self.local and route.kind is Kind.MESSAGE and not has_room(outbox, route.to_agent):
            sender = self._mailboxes.of_current_handler()
            if sender is not None and sender.agent_id == route.to_agent:
                # A long backlog would drop these messages, so they keep their backpressure while that is safe.
                is_perishable = sender.drops or route.ttl_ms
                if not is_perishable or await self._cyclic.would_block_agent(sender):
                    return await self._cyclic.send_locally(sender, route, payload, label)
        if route.to_agent in outbox.full_mailboxes:
            await self._full_mailboxes.enter(outbox, route.to_agent, route.priority)
            self._spend_ttl(route, expires_at)
        if len(payload) > INLINE_BYTES:
            return await outbox.send_large(route, payload, label)
        if outbox.budget <= 0:
            await outbox.wait_for_room(len(payload), route.priority, route.mailbox)
            self._spend_ttl(route, expires_at)
        if label is not None:
            return outbox.append_labelled(route, payload, label)
        return outbox.append(route, payload)

    def _spend_ttl(self, route: Route, expires_at: float | None) -> None:
        """Set ``route.ttl_ms`` to the time left until ``expires_at``. Pass a copy, never a cached route."""
        if expires_at is not None:
            route.ttl_ms = max(1, int((expires_at - self._runtime.clock()) * 1000))

    async def _send_sealed(self, agent: Agent, to: int | Capability, payload: bytes, options: SendOptions) -> Receipt:
        """Send a message with end-to-end encryption, so that only the receiver's node can decrypt it."""
        self.check_open(agent)
        from_agent = agent.agent_id
        options = await self._options_once_known(agent, to, options)
        to_agent = self.router.choose(to, from_agent).agent_id if isinstance(to, Capability) else to
        node_id = self._runtime.node_id if to_agent in self._agents else self._home_of(to_agent)
        if node_id is None and options.is_durable:
            node_id = self._registry.table.last_home_of(to_agent)
        if node_id is None:
            raise UnknownAgent(
                f"cannot seal (end-to-end encrypt) a message for agent {to_agent}, because that agent is not "
                f"registered on any node: wait for it with network.registry.wait_for_agent({to_agent}), then send "
                "again"
            )
        if self._runtime.sealer is None or not self._registry.table.supports_policies(node_id):
            raise UsageError(
                f"node {node_id} runs an older version of zmesh that cannot decrypt sealed (end-to-end encrypted) "
                "messages: upgrade it"
            )
        data = checked_payload(payload, self._runtime.max_message_bytes)
        sealer = self._runtime.sealer
        purpose = purpose_of_message(from_agent, to_agent)
        # Encrypt a durable message without a session key. Before the message is delivered, the receiver might be
        # downgraded to a zmesh version that does not support session keys.
        if options.is_durable:
            return await self._send_durable(agent, to_agent, sealer.seal(data, [node_id], purpose), options)
        key = None
        # Encryption with a session key adds more overhead, which could push a large message over the size limit.
        if len(data) <= min(self.max_message_bytes // 2, MAX_SESSION_PAYLOAD_BYTES):
            key = self._session_key(sealer, agent, to_agent, node_id)
        data = sealer.seal(data, [node_id], purpose) if key is None else key.seal(data)
        route = message_route(self._outbox_to(to_agent), from_agent, to_agent, options, self.tracing.headers())
        # Check the size again, because encryption has enlarged the message. An oversized message would make the peer
        # end the session.
        if route.outbox is not self.local and len(data) > INLINE_BYTES:
            checked_payload(data, self.max_message_bytes, "the limit after sealing (max_message_bytes)")
        if key is not None:
            agent.route_cache.sealed[to_agent] = route, key
            self.routing[agent] = None
        return Receipt(route.outbox, await self._append(route, data))

    def _session_key(self, sealer: Sealer, agent: Agent, to_agent: int, node_id: str) -> SessionKey | None:
        """Return a cached or new session key for encrypting messages to an agent.

        Returns None if the agent's node runs a version of zmesh that does not support session keys.
        """
        if not self._registry.table.nodes[node_id].record.supports_session_keys:
            return None
        _, last = agent.route_cache.sealed.get(to_agent, (None, None))
        if last is not None and last.reader == node_id and last.is_valid():
            return last
        if self._key_expiry is None:
            self._key_expiry = self._runtime.loop.call_later(KEY_LIFETIME_S, self._discard_session_keys)
        return SessionKey(sealer, node_id, purpose_of_message(agent.agent_id, to_agent))

    def _discard_session_keys(self) -> None:
        self._key_expiry = None
        for agent in self.routing:
            agent.route_cache.sealed.clear()

    async def _send_durable(self, agent: Agent, to: int | Capability, payload: bytes, options: SendOptions) -> Receipt:
        """Send a message that survives restarts. This node stores the message until the receiver has stored it.

        A message to a capability goes to another agent with that capability if the chosen one is lost.
        """
        self.check_open(agent)
        data = checked_payload(payload, ATTACHMENT_BYTES, "the limit for durable messages")
        target = ""
        if isinstance(to, Capability):
            await self._until_known(agent, to)
            target = encode_target(to)
            to = self.router.choose(to, agent.agent_id).agent_id
        else:
            check_agent_id(to)
        outbox = self.durable.outbox or await self.durable.open_outbox()
        return await outbox.submit(agent.agent_id, to, data, options, target)

    async def broadcast(self, payload: bytes, encoding: Encoding) -> Receipt:
        """Send a message from the system agent to every agent of the mesh."""
        is_due = get_ident() != self.pacer.batching_thread and self.pacer.take_token()
        options = _DEFAULT_OPTIONS if encoding is _BYTES else SendOptions(encoding=encoding)
        receipt = await self.groups.publish(SYSTEM_AGENT, None, payload, options)
        return await self.pacer.flush(receipt) if is_due else receipt

    def send_at_once(self, message: AgentMessage) -> Receipt | None:
        """Append a ready-made message of a burst to the open record group. Returns None if it needs ``send_message``.

        This hot path inlines ``Outbox.append_labelled``, and accepts only values that pass cheap checks.
        """
        route = self._message_routes.by_agent.get(message.to_agent) if type(message.to_agent) is int else None
        if route is None or route.payloads is None or get_ident() != self.pacer.batching_thread or self.tracing.is_on:
            return None
        outbox = route.outbox
        payload = message.payload
        message_id = message.message_id
        if not (
            type(message.from_agent) is int
            and message.from_agent == route.from_agent
            and message.priority is route.priority
            and message.ttl is route.ttl_ms
            and message.message_type is route.message_type
            and message.encoding is route.encoding
            and type(payload) is bytes
            and len(payload) <= self._message_routes.max_bytes
            and type(message_id) is str
            and message_id.isascii()
            and 0 < len(message_id) <= MESSAGE_ID_BYTES
            and type(message.timestamp) is int
            and 0 <= message.timestamp <= MAX_NUMBER
            and outbox.budget > 0
            and (route.to_agent not in outbox.full_mailboxes or take_room(route))
        ):
            return None
        route.payloads.append(payload)
        outbox.ids.append(message_id)
        outbox.timestamps.append(message.timestamp)
        outbox.budget -= len(payload) + len(message_id) + RECORD_OVERHEAD_BYTES + LABEL_OVERHEAD_BYTES
        number = outbox.next_record
        outbox.next_record = number + 1
        return Receipt(outbox, number, message_id)

    def send_message(self, message: AgentMessage) -> Sending:
        """Send a ready-made ``AgentMessage``, keeping its id and timestamp."""
        if self.tracing.has_spans:
            span = self.tracing.begin("send", message.to_agent, message.from_agent, message.payload)
            return self.tracing.send_in(span, self._send_message(message))
        return self._send_message(message)

    async def _send_message(self, message: AgentMessage) -> Receipt:
        is_due = get_ident() != self.pacer.batching_thread and self.pacer.take_token()
        from_agent = message.from_agent
        to = message.to_agent
        label = checked_label(message)
        options = SendOptions(message.message_type, message.priority, message.ttl, message.encoding)
        trace = self.tracing.headers() if self.tracing.is_on else None
        if to is None:
            data = checked_payload(message.payload, self.max_message_bytes)
            receipt = await self.groups.broadcast_message(from_agent, data, options, label)
        elif sent := self._message_routes.try_send(from_agent, to, message.payload, options, trace, label):
            receipt = sent
        else:
            data = checked_payload(message.payload, self.max_message_bytes)
            if not self._peers.is_synced:
                check_destination(to)
                await self._peers.wait_for_agent(to, options.ttl_ms / 1000 if options.ttl_ms else inf)
            route = message_route(self._outbox_to(to), from_agent, to, options, trace)
            self._message_routes.remember(route)
            receipt = Receipt(route.outbox, await self._append(route, data, label), message.message_id)
        return await self.pacer.flush(receipt) if is_due else receipt

    async def reply(self, agent: Agent, message: AgentMessage, payload: Answer, encoding: Encoding) -> None:
        """Answer a request, or confirm that a durable message was handled. See ``Agent.reply``."""
        self.thread.check()
        max_bytes = self._runtime.max_message_bytes
        if isinstance(payload, AgentMessage):
            encoding = encoding or payload.encoding
            payload = payload.payload
        is_items = is_streamed(payload)
        if is_items and not message.is_stream:
            payload = await joined_items(payload, max_bytes)
            is_items = False
        data: Answer = payload if is_items else checked_payload(payload, max_bytes)
        if encoding is not _BYTES and isinstance(data, bytes):
            check_encoding(encoding)
            data = encoded_answer(data, encoding)
        mailbox = self._mailboxes.get(agent.agent_id)
        if mailbox is None or not isinstance(message, ReceivedMessage) or message._reply_to is None:
            raise UsageError(
                f"{message!r:.200} is not a pending request of agent {agent.agent_id}: only a message from "
                "request() or stream() can be answered, once, by the agent that has received it"
            )
        rest = mailbox.reader.reply(message, data)
        if rest is not None:
            await rest

    def _outbox_to(self, agent_id: int) -> Outbox:
        check_agent_id(agent_id)
        if agent_id in self._agents:
            return self.local
        node_id = self._home_of(agent_id)
        if node_id is None:
            why = self._registry.table.why_missing()
            reason = f": {why}" if why else ""
            raise UnknownAgent(f"agent {agent_id!r} was not found on any known node{reason}")
        return self._links.link_to_incarnation(node_id, self._registry.incarnation_of(node_id))

    def _remember_sender(self, node_id: str, agent_id: int) -> None:
        """Remember which node a new agent's message came from, so that replies work before the registry catches up."""
        if agent_id == SYSTEM_AGENT or agent_id in self._agents or self._registry.home_of(agent_id) is not None:
            return
        expires_at = self._runtime.clock() + self._runtime.with_min_wait(NEWCOMER_S)
        self._unlisted_senders[agent_id] = _UnlistedSender(node_id, expires_at)
        if len(self._unlisted_senders) > MAX_AGENTS:
            oldest = next(iter(self._unlisted_senders))
            del self._unlisted_senders[oldest]

    def forget_senders(self, node_id: str) -> None:
        """Discard the entries that ``_remember_sender`` made for a node, because the node has left."""
        self._unlisted_senders = {
            sender: entry for sender, entry in self._unlisted_senders.items() if entry.node_id != node_id
        }

    def _check_alive(self, node_id: str) -> None:
        """Raise ``PeerLost`` if the registry considers the node dead.

        The check is skipped if an agent that the registry does not list yet has sent a message from that node. Such a
        message shows that the registry is out of date.
        """
        if all(sender.node_id != node_id for sender in self._unlisted_senders.values()):
            self._registry.check_alive(node_id)

    def _home_of(self, agent_id: int) -> str | None:
        """Return the node that hosts an agent: from the registry, or else from a recent message of that agent."""
        node_id = self._registry.home_of(agent_id)
        if node_id is None and agent_id in self._unlisted_senders:
            node_id, until = self._unlisted_senders[agent_id]
            if until < self._runtime.clock():
                del self._unlisted_senders[agent_id]
                return None
        return node_id

    def _is_current(self, outbox: Outbox) -> bool:
        """Whether the outbox is still in use. A link is replaced when its session ends."""
        return outbox is self.local or outbox in self._links.all()

    # -- shutdown ------------------------------------------------------------------------------------------------------

    def close(self, error: NetworkError) -> None:
        """Close all agents, because the node leaves."""
        self._has_left = True
        if self._key_expiry is not None:
            self._key_expiry.cancel()
        if self._announce_timer is not None:
            self._announce_timer.cancel()
        self.forget_routes()
        for mailbox in self._mailboxes.values():
            mailbox.close()
        self._mailboxes.clear()
        self.slot_requester.fail(error)
        self.local.close(error)


def _check_agent(
    agent_id: int,
    capabilities: tuple[str, ...],
    handler: object,
    metadata: Mapping[str, str] | None,
    health: object,
    weight: object,
) -> None:
    """Raise ``ConfigurationError`` if one of an agent's settings is invalid."""
    if not is_agent_id(agent_id):
        raise ConfigurationError(f"agent id {agent_id!r} must be an integer from 0 to 2**64 - 1")
    if metadata is not None and not isinstance(metadata, Mapping):
        raise ConfigurationError(f"metadata must map strings to strings, not {metadata!r:.100}")
    for key, value in (metadata or {}).items():
        if type(key) is not str or type(value) is not str:
            raise ConfigurationError(f"metadata must map strings to strings, not {key!r}: {value!r}")
    if handler is not None and not callable(handler):
        raise ConfigurationError(f"a handler must be a function that takes one message, not {handler!r:.100}")
    if health is not None and not isinstance(health, HealthCheck):
        raise ConfigurationError(f"health must be a zmesh.HealthCheck, not {health!r:.100}")
    if type(weight) is not int or not 1 <= weight <= MAX_WEIGHT:
        raise ConfigurationError(f"weight={weight!r:.100} must be an integer from 1 to {MAX_WEIGHT}")
    check_record(AgentRecord(agent_id, capabilities, dict(metadata or {})))
