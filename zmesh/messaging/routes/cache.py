"""The route cache, which is the fast path for sending a message to an agent or a capability.

A *route* holds the outbox that leads to an agent, and the header fields of the messages. A sender keeps the route of
its last message to each agent. The next message with the same ``SendOptions`` and trace reuses the route, and joins the
same record group. Any other message gets a new route to the same outbox. Neither case looks up the agent.

An outbox is the send buffer for one node, and its ``budget`` is how many bytes it accepts right now. A *trace* is a
message's tracing headers. A *sealed* message is encrypted end to end.

Messages to a capability are sent in *streaks*: several in a row go to the same agent (see ``CapabilityRoute``).
"""

from __future__ import annotations

from typing import Final

from zmesh.base.bounded import BoundedCache
from zmesh.base.limits import INLINE_BYTES, RECORD_OVERHEAD_BYTES
from zmesh.base.model import Capability
from zmesh.messaging.links.receipts import Receipt
from zmesh.messaging.outbox import Label, Route, message_route
from zmesh.messaging.protocol.frames import TraceHeaders
from zmesh.messaging.routes.router import COUNTED, KEYED, Destination, Router
from zmesh.messaging.validation import SendOptions, check_destination
from zmesh.security.crypto.session_keys import SessionKey

MAX_CAPABILITY_ROUTES: Final = 1024  # One agent caches routes for this many pairs of capability and key.
# A streak has at most this many messages.
MAX_STREAK: Final = 128
# A streak has at most one message plus 1/EVENNESS of the messages that each agent has received since the last pause.
# For example, after 40 messages per agent, the next streak may have 11. This keeps the distribution even.
EVENNESS: Final = 4
# A gap of this length between sends counts as a pause. Waits for credit are normally shorter.
PAUSE_S: Final = 0.1
# A streak has this length if the routing key alone determines the agent.
UNLIMITED_STREAK: Final = 1 << 30


# A route for each combination of options would not help, because computed TTLs all differ. Unlike requests, messages
# are not regrouped by receiver, because ``send`` returns their record number at once.
class MessageRoutes:
    """The cached routes of one agent, or of ``AgentNetwork.send_message``. They are valid until the mesh changes."""

    __slots__ = ("_traced_by_agent", "by_agent", "by_capability", "max_bytes", "sealed")

    def __init__(self, max_message_bytes: int) -> None:
        self.max_bytes = min(max_message_bytes, INLINE_BYTES)  # Larger messages take the slow path.
        # ``Agent.send`` uses these routes unchecked, so none of them may have a trace.
        self.by_agent: dict[object, Route] = {}
        self._traced_by_agent: dict[object, Route] = {}
        self.by_capability: BoundedCache[object, CapabilityRoute] = BoundedCache(MAX_CAPABILITY_ROUTES)
        # This holds the route and the session key of the last sealed message to each agent.
        self.sealed: dict[int, tuple[Route, SessionKey]] = {}

    def try_send(
        self,
        from_agent: int,
        to: int | Capability,
        payload: bytes,
        options: SendOptions,
        trace: TraceHeaders | None = None,
        label: Label | None = None,
    ) -> Receipt | None:
        """Append a message to its outbox. Returns None if it has no route yet, is large, or has to wait.

        A ``label`` is a message id and timestamp that the user chose. One ``MessageRoutes`` object must be used either
        always with labels, or never. Raises ``UsageError``, ``UnknownAgent``.
        """
        if type(to) is not int:
            check_destination(to)
            capability_route = self.by_capability.get(to)
            return None if capability_route is None else capability_route.send(payload, options, trace)

        # A cached route to the agent supplies the outbox. The route itself is reused only if its header fits too.
        route = self.by_agent.get(to) if trace is None else None
        if route is None:
            route = self._traced_by_agent.get(to)
        if route is None or type(payload) is not bytes or len(payload) > self.max_bytes:
            return None
        outbox = route.outbox
        has_other_header = route.options != options or route.trace is not trace or route.from_agent != from_agent
        if has_other_header:
            route = message_route(outbox, from_agent, to, options, trace)
        may_lack_room = outbox.budget <= 0 or outbox.full_mailboxes
        if may_lack_room and not take_room(route):
            return None
        if trace is None:
            self.by_agent[to] = route
        else:
            self._traced_by_agent[to] = route
        if label is None:
            return Receipt(outbox, outbox.append(route, payload))
        message_id, _ = label
        return Receipt(outbox, outbox.append_labelled(route, payload, label), message_id)

    def send_sealed(self, to: int | Capability, payload: bytes, options: SendOptions) -> Receipt | None:
        """Seal and append a message with the same options as the last. Returns None if it needs the slow path."""
        found = self.sealed.get(to) if type(to) is int else None
        if found is None or type(payload) is not bytes:
            return None
        route, key = found
        if route.options != options or route.trace is not None or len(payload) + key.overhead_bytes > self.max_bytes:
            return None
        if not (key.is_valid() and take_room(route)):
            return None
        return Receipt(route.outbox, route.outbox.append(route, key.seal(payload)))

    def remember(self, route: Route) -> None:
        """Cache the route of a message that is addressed to an agent id."""
        if route.trace is None:
            self.by_agent[route.to_agent] = route
        else:
            self._traced_by_agent[route.to_agent] = route

    def remember_capability(self, router: Router, from_agent: int, to: Capability) -> None:
        """Create the cached route to a capability, unless it exists."""
        if to not in self.by_capability:
            # A full cache probably comes from short-lived routing keys, such as one for each user's session.
            self.by_capability.put(to, CapabilityRoute(router, from_agent, to, self.max_bytes))

    def clear(self) -> None:
        self.by_agent.clear()
        self._traced_by_agent.clear()
        self.sealed.clear()
        self.by_capability.clear()


def take_room(route: Route) -> bool:
    """Claim room for one message, and flush the outbox if that may make some. Returns False if the sender must wait.

    A receiver whose mailbox has filled up grants a quota of messages. A result of True has used up one of them.
    """
    outbox = route.outbox
    if outbox.budget <= 0 and outbox.closed is None:
        # The budget also runs out when only the frame is full. Sending the frame then renews it.
        outbox.flush()
    full_mailbox = outbox.full_mailboxes.get(route.to_agent)
    return outbox.budget > 0 and (full_mailbox is None or full_mailbox.may_send(route.priority))


class CapabilityRoute:
    """Sends one agent's messages to one capability, nearly as fast as to an agent id.

    Successive messages to one agent share a record group in the frame, which costs several times less than a record
    group for each. So the longer an agent sends without a pause, the more messages in a row go to the same destination:
    one at a time at first, and later up to a quarter of the messages that each destination has received, at most
    ``MAX_STREAK``. A message with other options ends such a streak. This object is discarded when the mesh changes.
    """

    __slots__ = (
        "_capability",
        "_from_agent",
        "_is_counted",
        "_left_in_streak",
        "_max_bytes",
        "_route_by_destination",
        "_router",
        "_sent_since_pause",
        "_streak_began_at",
        "_streak_destination",
        "_streak_length",
        "_streak_route",
    )

    def __init__(self, router: Router, from_agent: int, capability: Capability, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._router = router
        self._from_agent = from_agent
        self._capability = capability
        # The strategies in ``COUNTED`` choose an agent by its number of outstanding messages.
        self._is_counted = capability.choice in COUNTED
        self._route_by_destination: dict[Destination, Route] = {}

        # These four describe the current streak.
        self._streak_destination: Destination | None = None
        self._streak_route: Route | None = None
        self._streak_length = 0
        self._left_in_streak = 0

        # These two determine the length of the next streak. The count leaves out the current one.
        self._sent_since_pause = 0
        self._streak_began_at = 0.0

    def send(self, payload: bytes, options: SendOptions, trace: TraceHeaders | None) -> Receipt | None:
        """Append a message for the chosen agent. Returns None if the message is large, or has to wait."""
        if type(payload) is not bytes:
            return None
        size = len(payload)
        if size > self._max_bytes:
            return None
        route = self._streak_route
        if (
            route is None
            or not self._left_in_streak
            or route.payloads is None  # The streak's record group has ended, so staying with its agent saves nothing.
            or route.options != options
            or route.trace is not trace
        ):
            self._end_streak()
            route = self._begin_streak(options, trace)
        outbox = route.outbox
        may_lack_room = outbox.budget <= 0 or outbox.full_mailboxes
        if may_lack_room and not take_room(route):
            return None
        self._left_in_streak -= 1
        # The rest inlines ``Outbox.append``, to save a call for each message.
        payloads = route.payloads
        if payloads is None:
            payloads = outbox.open_record_group(route)
        payloads.append(payload)
        outbox.budget -= size + RECORD_OVERHEAD_BYTES
        number = outbox.next_record
        outbox.next_record = number + 1
        return Receipt(outbox, number)

    def _begin_streak(self, options: SendOptions, trace: TraceHeaders | None) -> Route:
        """Choose the agent and the length of the next streak. Returns its route."""
        destination, outbox = self._router.choose_with_room(self._capability, self._from_agent)
        route = self._route_by_destination.get(destination)
        if route is None or route.outbox is not outbox or route.options != options or route.trace is not trace:
            route = message_route(outbox, self._from_agent, destination.agent_id, options, trace, self._capability)
        if self._is_counted:
            # The next choice depends on how many messages are still unacknowledged.
            outbox.want_ack()
        self._streak_destination = destination
        self._streak_route = route
        self._route_by_destination[destination] = route
        if self._capability.choice in KEYED:
            # These strategies always choose the same agent for the same routing key.
            self._streak_length = UNLIMITED_STREAK
        else:
            now = self._router.clock()
            if now - self._streak_began_at > PAUSE_S:
                self._sent_since_pause = 0
            self._streak_began_at = now
            sent_per_agent = self._sent_since_pause // len(self._route_by_destination)
            self._streak_length = min(1 + sent_per_agent // EVENNESS, MAX_STREAK)
        self._left_in_streak = self._streak_length
        return route

    def _end_streak(self) -> None:
        """Count the streak's messages, and report them to the router if the strategy chooses by unacknowledged ones."""
        destination = self._streak_destination
        route = self._streak_route
        count = self._streak_length - self._left_in_streak
        self._sent_since_pause += count
        if self._is_counted and count and destination is not None and route is not None:
            self._router.sent(destination, route.outbox, route.outbox.next_record - 1, count)
        self._streak_length = self._left_in_streak = 0
