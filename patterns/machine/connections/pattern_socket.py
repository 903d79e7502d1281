"""``PatternSocket``, which wraps a ZeroMQ socket and tracks the state of its connections.

A pattern has a *machine*, which holds its logic and does no I/O, and a *driver*, which moves messages between the
machine and its sockets. ZeroMQ delivers only whole messages, so a slow transfer of a large one looks like silence. A
*meter* therefore counts the bytes on a connection, so that the machine can postpone its timeouts.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Hashable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from socket import SHUT_RDWR
from typing import Any, Final

import zmq

from zmesh.base.system import reports_unanswered_probes
from zmesh.errors import AddressInUse, MessageTooLarge
from zmesh.patterns.machine.connections.backlog import Backlog
from zmesh.patterns.machine.connections.departures import DepartureTracker
from zmesh.patterns.machine.connections.linger import LingerWatch
from zmesh.patterns.machine.connections.losses import LossCounter
from zmesh.patterns.machine.connections.monitor import EndpointStatus, SocketMonitor, status_of
from zmesh.patterns.machine.connections.open_connections import OpenConnections, is_congested
from zmesh.patterns.machine.connections.outages import OutageWarner
from zmesh.patterns.machine.connections.read_ahead import ReadAhead
from zmesh.patterns.machine.connections.send_buffer import SendBuffer
from zmesh.patterns.machine.connections.send_queues import PublisherQueues, SendQueues
from zmesh.patterns.machine.connections.stalls import StallDetector
from zmesh.patterns.machine.connections.subscriber_queues import SubscriberQueues
from zmesh.patterns.machine.connections.traffic import PeerMeters, TrafficMeter
from zmesh.patterns.machine.frames import (
    EVENTS,
    MAX_FRAME_BYTES,
    NOBLOCK,
    POLLIN,
    RCVMORE,
    OversizedMessage,
    TornFlag,
    only_if_readable,
    receiver_of,
    router_receiver_of,
    sender_of,
    with_routing_id,
)
from zmesh.patterns.machine.protocol import MAX_QUEUE_BYTES, ConnectionHealth, Frames, PatternMachine, Progress
from zmesh.patterns.machine.settings import endpoints_of, topics_of
from zmesh.patterns.machine.sockets import STALL_TIMEOUT_MS, Context, Socket, SocketConfig

QUEUE_FULL: Final = (
    "%(owner)s dropped at least %(count)d message(s), because a receiver was too slow and its queue was full: raise "
    "%(option)s"
)
# A socket that replaces a torn one tries for this long to bind its addresses.
REBIND_S: Final = 5.0
REBIND_INTERVAL_S: Final = 0.002


class PatternSocket:
    """Wraps a ZeroMQ socket, and tracks its connections, traffic and unread messages.

    The driver creates one wrapper per socket, and may close and open it many times. Connection errors are remembered
    throughout. The tracking is done by optional helpers, each of which is None if this kind of socket does not need it.
    The driver keeps them current by calling ``sample`` periodically.

    ``send`` and ``receive`` are attributes instead of methods, which saves a function call per message. They normally
    lead straight to ZeroMQ, and are redirected so that no message overtakes a buffered one:

    - When ZeroMQ's queue is full, ``handle_full_queue`` points ``send`` at the send buffer, until a periodic check has
      emptied that. ``_choose_sender`` makes every such switch.
    - When ``drain`` has moved messages to the backlog, ``receive`` reads from there, until it finds the backlog empty.
    """

    socket: Socket
    send: Callable[[Frames], None]
    receive: Callable[[int], list[bytes]]

    def __init__(self, name: str, config: SocketConfig, machine: PatternMachine[Any], owner: str) -> None:
        self.name = name
        self.config = config
        self.can_receive = config.can_receive
        # Reporting every message to this object would be slow. So the driver calls ``note_message`` only while this
        # flag is set: from each connection event or sample until the next valid message.
        self.wants_next_message = True
        self._has_message_since_sample = False
        self._torn_flag = TornFlag()
        # These have the chosen ports instead of wildcards, so that the peers find a socket that replaces a torn one.
        self._bound_endpoints: list[str] = []
        self._machine = machine
        # A rejected connection was last retried at this time, which has discarded the messages that were queued for it.
        self._reconnected_at = -math.inf
        options = config.options or {}
        # Each endpoint that the socket connects to has a status. A status has a ``meter`` only while its connection is
        # established, so the methods below test the meter to find the live connections.
        self._endpoint_statuses = [
            EndpointStatus(owner, endpoint, has_server_key=zmq.CURVE_SERVERKEY in options)
            for endpoint in endpoints_of(config.connect)
        ]

        # The monitor reports when connections open, fail and close.
        self._monitor: SocketMonitor | None = None
        self._connections = OpenConnections()
        # The meters notice large messages in transit to and from a ROUTER's peers.
        self._peer_meters: PeerMeters | None = None
        # The stall detector closes accepted connections that take no data.
        self._stall_detector: StallDetector | None = None
        # The loss counter counts the messages that a PUSH socket loses with a connection.
        self._loss_counter: LossCounter | None = None
        # The departure tracker finds the peers of a ROUTER whose connections have closed.
        self._departures: DepartureTracker | None = None
        # This closes the connections of a publisher's subscribers that are too many bytes behind.
        self._subscriber_queues: SubscriberQueues | None = None

        # The backlog holds the messages that arrive between a blocking driver's calls.
        self._backlog: Backlog | None = None
        # A proxy also fills its backlog during a call, to learn how far it is behind.
        self.read_ahead: ReadAhead | None = None
        # This limits the bytes in ZeroMQ's send queues.
        self._send_queues: SendQueues | None = None
        # The send buffer holds the messages that do not fit into ZeroMQ's queue.
        self._send_buffer: SendBuffer | None = None
        self._losses = machine.losses
        # Closing waits this long for unsent messages, after the driver has waited ``waited_s`` while they moved.
        self.linger_s = config.linger_s
        self.waited_s = 0.0
        # These two report the messages that are lost when the socket closes, and while a publisher reconnects.
        self._linger_watch: LingerWatch | None = None
        self._outage_warner: OutageWarner | None = None

    # -- opening and closing -------------------------------------------------------------------------------------------

    def open(self, context: Context) -> None:
        """Create the ZeroMQ socket, and set up ``send`` and ``receive``."""
        # ZeroMQ frees the addresses of a closed socket in the background.
        until = time.monotonic() + REBIND_S if self.is_torn else 0.0
        config = replace(self.config, bind=self._bound_endpoints) if self.is_torn else self.config
        while True:
            try:
                self._bound_endpoints = []
                self.socket = config.open(context, self._attach_monitor, self._bound_endpoints.append)
                break
            except BaseException as error:
                self._close_monitor()
                if not isinstance(error, AddressInUse) or time.monotonic() >= until:
                    raise
            time.sleep(REBIND_INTERVAL_S)

        self._torn_flag = TornFlag()
        self.linger_s = self.config.linger_s
        self.waited_s = 0.0
        self._prepare_sending()
        self._prepare_receiving()

    def _attach_monitor(self, socket: Socket) -> None:
        """Create the monitor if anything needs it, and the helpers that depend on it, before the socket connects."""
        config = self.config
        needs_stall_limit = _needs_stall_limit(config)
        wants_stall_detector = needs_stall_limit and reports_unanswered_probes()
        has_outgoing_connections = any(not status.endpoint.startswith("inproc:") for status in self._endpoint_statuses)

        # A subscriber sends only subscriptions, and a client's caller learns of a lost request from an exception.
        is_server = bool(config.bind) and config.kind not in (zmq.SUB, zmq.XSUB)
        wants_linger_watch = is_server or config.publishes or config.sends_replies
        has_incoming_connections = any(not endpoint.startswith("inproc:") for endpoint in endpoints_of(config.bind))

        lists_connections = wants_linger_watch or config.max_backlog_bytes is not None
        watches_peers = config.reports_departures or (lists_connections and has_incoming_connections)
        if watches_peers or wants_stall_detector or has_outgoing_connections:
            self._monitor = SocketMonitor.attach(socket)  # The result is None if sockets are scarce.

        self._connections = OpenConnections()
        if wants_linger_watch and self._monitor is not None:
            receiver = "subscriber" if config.publishes else "peer"
            self._linger_watch = LingerWatch(self._connections, self._losses, receiver)
        # A user who sets ``IMMEDIATE`` has chosen what happens during an outage.
        drops_in_outages = (
            config.publishes and socket.get(zmq.IMMEDIATE) and zmq.IMMEDIATE not in (config.options or {})
        )
        if drops_in_outages and has_outgoing_connections and self._monitor is not None:
            self._outage_warner = OutageWarner(self._losses, self._endpoint_statuses)

        if wants_stall_detector and self._monitor is not None:
            self._stall_detector = StallDetector(config.kind, int(socket.get(zmq.SNDHWM)), self._losses)
            self._loss_counter = LossCounter() if config.kind == zmq.PUSH else None
        elif needs_stall_limit:
            # Stalls cannot be detected here, so fall back on the kernel's own timeout.
            socket.set(zmq.TCP_MAXRT, STALL_TIMEOUT_MS)
        self._send_queues = self._new_send_queues(socket)

    def _new_send_queues(self, socket: Socket) -> SendQueues | None:
        high_water_mark = int(socket.get(zmq.SNDHWM))
        if not self.config.limits_queued_bytes or not high_water_mark:
            return None
        if not self.config.publishes:
            return SendQueues(socket, high_water_mark)
        # Without its connections, a publisher cannot tell when it is safe to change the high-water mark.
        endpoints = [*endpoints_of(self.config.bind), *endpoints_of(self.config.connect)]
        sees_connections = self._monitor is not None and not any(each.startswith("inproc:") for each in endpoints)
        if not sees_connections:
            return None
        return PublisherQueues(socket, self._connections, self.read_events, self._machine)

    def _prepare_sending(self) -> None:
        self._send_to_socket = sender_of(self.socket, self._torn_flag, self._send_queues)
        # A user who sets ``SNDHWM`` has chosen the limit of the subscribers' queues.
        if self.config.limits_subscriber_queues and zmq.SNDHWM not in (self.config.options or {}):
            queues = SubscriberQueues(self.socket, self._send_to_socket, self.read_events, self._machine)
            self._subscriber_queues = queues
            self._send_to_socket = queues.send
        if self._outage_warner is not None:
            self._send_to_socket = self._outage_warner.checking(self._send_to_socket, self.read_events)
        # A user who sets ``SNDHWM`` has chosen the queue's limit, so no buffer is added to it.
        if self.config.send_buffer_bytes and zmq.SNDHWM not in (self.config.options or {}):
            is_router = self.config.kind == zmq.ROUTER
            limit_bytes = self.config.send_buffer_bytes
            self._send_buffer = SendBuffer(self._send_to_socket, limit_bytes, self._losses, is_router=is_router)
        self._choose_sender()

    def _prepare_receiving(self) -> None:
        if self._machine.metered_peers(self.name) is not None:
            self._peer_meters = PeerMeters()
        # For the meters, receiving records each sender's routing id and file descriptor in this dict.
        recent_senders = None if self._peer_meters is None else self._peer_meters.seen
        if self.config.reports_departures and self._monitor is not None:
            self._departures = DepartureTracker(self._new_receiver, self.read_events, recent_senders)
            self.receive = self._departures.receive
        elif self._subscriber_queues is not None:
            self.receive = self._subscriber_queues.receive
        elif self.config.reads_peer_id:
            self.receive = self._receive_first
        else:
            self.receive = self._new_receiver(recent_senders)
        self._receive_from_socket = self.receive
        self.wants_next_message = True
        limit_bytes = self.config.max_backlog_bytes
        is_chosen = limit_bytes is not None and limit_bytes < math.inf
        if limit_bytes is not None and is_chosen:
            self._backlog = Backlog(limit_bytes)
        # A user who sets ``RCVHWM`` has chosen the queue's limit, so no backlog is added to it.
        elif self.can_receive and zmq.RCVHWM not in (self.config.options or {}):
            # A higher frame limit also raises the backlog limit, so that two of the largest messages fit.
            excess_bytes = max(self.config.max_frame_bytes - MAX_FRAME_BYTES, 0)
            on_drop = self._note_dropped if self.config.has_workers else None
            default_bytes = self._machine.backlog_bytes(self.name) if limit_bytes is None else MAX_QUEUE_BYTES
            self._backlog = Backlog(default_bytes + 2 * excess_bytes, on_drop)
        elif self._machine.applies_backpressure:
            self.receive = self._receive_unless_full
        if limit_bytes is not None and self._backlog is not None:
            self.read_ahead = ReadAhead(
                self.socket, self.receive, self._backlog, self._current_meters, is_throttled=not is_chosen
            )

    def _new_receiver(self, recent_senders: dict[bytes, int] | None) -> Callable[[int], list[bytes]]:
        """Return the fastest receive function that provides all that this socket needs."""
        config = self.config
        # A *named* routing id also carries the name of the key that its sender has authenticated with.
        is_named = config.puts_names_in_routing_ids and config.authenticates
        needs_sender = is_named or recent_senders is not None
        if not needs_sender:
            receive = receiver_of(self.socket, config.frame_limit_bytes, config.zero_copy_receive)
            return only_if_readable(self.socket, receive) if config.zero_copy_receive else receive
        if recent_senders is not None and not is_named and not config.zero_copy_receive:
            # This one function does the work of the two below, for the common case.
            return router_receiver_of(self.socket, config.frame_limit_bytes, recent_senders)
        receive = receiver_of(self.socket, config.frame_limit_bytes, config.zero_copy_receive)
        return only_if_readable(self.socket, with_routing_id(self.socket, receive, recent_senders, is_named=is_named))

    def subscribe(self, topic: bytes) -> None:
        self.socket.set(zmq.SUBSCRIBE, topic)
        self.config = replace(self.config, subscriptions=[*topics_of(self.config.subscriptions), topic])

    def close(self, linger_ms: int | None) -> None:
        """Close the socket without blocking. With None, ZeroMQ sends its queue for the configured time."""
        # Reading fails if the context has been terminated.
        with suppress(zmq.ZMQError):
            self.read_events()
        for status in self._endpoint_statuses:
            if self._monitor is not None and not status.endpoint.startswith("inproc:"):
                status.record_unfinished_attempt()
            status.reset()
        self._close_monitor()
        self._backlog = None
        self.read_ahead = None
        if self._send_buffer is not None and linger_ms is None:
            self._send_buffer.discard()
        if self._linger_watch is not None and linger_ms is None:
            self._linger_watch.start(self.linger_s, self.waited_s)
        if linger_ms is None and self.linger_s < self.config.linger_s:
            linger_ms = round(self.linger_s * 1000)
        self.socket.close(linger_ms)

    @property
    def must_deliver(self) -> bool:
        """Whether nobody would learn of messages that closing loses. A client's caller does, from an exception."""
        return self._linger_watch is not None or self._machine.is_two_way or self.has_buffered_messages

    def send_positions(self) -> dict[Hashable, int]:
        """Return numbers that rise by the bytes that leave: for each TCP connection, and for the socket's queues."""
        positions: dict[Hashable, int] = {}
        for meter in self._connections.meters():
            counters = meter.read()
            positions[meter] = 0 if counters is None else counters.sent_bytes
        # This also shows the progress of large messages over ipc, and on a system without TCP counters.
        if positions and self._send_queues is not None:
            positions[self._send_queues] = -self._send_queues.queued_bytes()
        if self._send_buffer is not None and (positions or self.has_buffered_messages):
            positions[self._send_buffer] = -self._send_buffer.size_bytes
        return positions

    def is_backed_up(self, *, counts_kernel_queue: bool) -> bool:
        """Whether messages may be waiting for a peer to take them."""
        meters = self._connections.meters()
        if self.has_buffered_messages or any(map(is_congested, meters)):
            return True
        readings = [meter.read() for meter in meters if counts_kernel_queue]
        return any(counters is not None and counters.has_send_queue for counters in readings)

    def disconnect_congested(self) -> bool:
        """End the connections that have a queue, and return whether there were any. The kernel still sends its data."""
        congested = list(filter(is_congested, self._connections.meters()))
        for meter in congested:
            with suppress(OSError), meter.duplicate() as connection:
                connection.shutdown(SHUT_RDWR)
        return bool(congested)

    def finish_lingering(self) -> None:
        """Wait for the warning about unsent messages, if there is one. The context must have been terminated."""
        if self._linger_watch is not None:
            self._linger_watch.finish()

    def _close_monitor(self) -> None:
        if self._loss_counter is not None:
            self._loss_counter.close()
        self._loss_counter = None
        self._stall_detector = None
        self._departures = None
        if self._monitor is not None:
            self._monitor.close()
            self._monitor = None

    # -- the state of the connections ----------------------------------------------------------------------------------

    def read_events(self) -> None:
        """Pass the monitor's new events to the helpers, and to the status of the endpoint that they concern."""
        if self._monitor is None:
            return
        for address, event, value in self._monitor.events():
            # The value of ACCEPTED and DISCONNECTED is the connection's file descriptor.
            for observer in (self._stall_detector, self._loss_counter, self._departures, self._subscriber_queues):
                if observer is None:
                    continue
                if event == zmq.Event.ACCEPTED:
                    observer.accepted(value)
                elif event == zmq.Event.DISCONNECTED:
                    observer.closed(value)
            self._connections.receive_event(event, value)
            status = status_of(self._endpoint_statuses, address)
            if status is not None:
                status.receive_event(event, value)
                if event == zmq.Event.DISCONNECTED:
                    self._report_lost_connection()
            self.wants_next_message = True

    def _current_meters(self) -> list[TrafficMeter]:
        self.read_events()
        return self._connections.meters()

    def is_connected(self) -> bool:
        """Whether at least one outgoing connection has completed its handshake and is still open."""
        self.read_events()
        return any(status.meter is not None for status in self._endpoint_statuses)

    def health(self) -> ConnectionHealth:
        """Return the state of the outgoing connections. Those that cannot be observed are assumed to work."""
        if self._monitor is None:
            return ConnectionHealth(is_established=True, ended_at=-math.inf)
        self.read_events()
        return self._observed_health()

    def _report_lost_connection(self) -> None:
        if self._machine.wants_health:
            self._machine.update_health(self.name, self._observed_health())

    def _observed_health(self) -> ConnectionHealth:
        readings = [status.meter.read() for status in self._endpoint_statuses if status.meter is not None]
        return ConnectionHealth(
            is_established=bool(readings),
            ended_at=max(self._reconnected_at, *(status.ended_at for status in self._endpoint_statuses)),
            is_unreachable=any(counters is not None and counters.unanswered_s > 0 for counters in readings),
            has_unacknowledged=any(counters is not None and counters.has_unacknowledged for counters in readings),
        )

    def note_message(self, *, is_valid: bool) -> None:
        """Record that a complete message has arrived. A valid one proves that the peer uses the same pattern."""
        self._has_message_since_sample = True
        if not all(status.is_verified for status in self._endpoint_statuses):
            self.read_events()
            for status in self._endpoint_statuses:
                if status.meter is not None or self._monitor is None:
                    status.receive_message(is_valid=is_valid)
        self.wants_next_message = not is_valid

    def faults(self) -> Iterator[str]:
        """Yield a description of the last fault of each failing endpoint."""
        self.read_events()
        for status in self._endpoint_statuses:
            if status.fault is not None:
                yield f"{status.endpoint}: {status.fault.value}"

    # -- periodic checks -----------------------------------------------------------------------------------------------

    @property
    def is_sampled(self) -> bool:
        """Whether the driver must call ``sample`` periodically, to check this socket's connections."""
        return self._monitor is not None or self._peer_meters is not None

    def sample(self) -> list[Progress]:
        """Do the periodic upkeep of the connections, and return the progress of large messages since the last call."""
        self._maintain_connections()
        self.report_departures()
        if self._departures is not None:
            self._departures.forget_known_senders()
        if self._peer_meters is not None:
            progress = list(self._peer_meters.sample(self.name, self._machine.metered_peers(self.name) or {}))
            if self.config.reports_departures and self._stall_detector is not None:
                self._report_unanswered(self._peer_meters, self._stall_detector)
            return progress

        # Without meters for a ROUTER's peers, all outgoing connections are reported together.
        samples = [status.meter.sample() for status in self._endpoint_statuses if status.meter is not None]
        # Reporting received bytes postpones the state machine's timeouts. So report none if a complete message has
        # arrived since the last sample: the machine has already seen that message, and may have rejected it.
        received_bytes = 0 if self._has_message_since_sample else sum(received for received, _ in samples)
        sent_bytes = sum(sent for _, sent in samples)
        self._has_message_since_sample = False
        self.wants_next_message = True
        return [Progress(self.name, received_bytes, sent_bytes)] if received_bytes or sent_bytes else []

    def report_departures(self) -> None:
        """Tell the machine of the peers whose connections have closed, once it has got all their messages."""
        if self._departures is None or self._backlog:
            return
        self.read_events()
        for routing_id in self._departures.take_departed():
            self._machine.unroutable(time.monotonic(), self.name, routing_id)

    def _report_unanswered(self, meters: PeerMeters, detector: StallDetector) -> None:
        """Tell the machine for how long each peer has not answered on any of its connections."""
        by_peer: dict[bytes, float] = {}
        for routing_id, descriptor in meters.connections():
            unanswered_s = detector.unanswered_s(descriptor)
            if unanswered_s is not None:
                by_peer[routing_id] = min(unanswered_s, by_peer.get(routing_id, math.inf))
        now = time.monotonic()
        for routing_id, unanswered_s in by_peer.items():
            self._machine.update_unanswered(now, routing_id, unanswered_s)

    def _maintain_connections(self) -> None:
        """Retry rejected connections, close dead ones, and count the messages that were lost with them."""
        self.read_events()
        now = time.monotonic()
        for status in self._endpoint_statuses:
            if status.needs_reconnect(now):
                status.reset()
                self.config.reconnect(self.socket, status.endpoint)
                self._reconnected_at = now
                self._report_lost_connection()
        if self._stall_detector is not None:
            # The detector must know a broker's workers, whose requests are reassigned once they are unreachable.
            workers = self._peer_meters.descriptors if self._peer_meters and self.config.has_workers else ()
            self._stall_detector.check(now, workers)
            self._choose_sender()
        if self._loss_counter is not None:
            self._machine.count_lost(self.name, self._loss_counter.take_lost())
        if self._send_buffer is not None:
            self._send_buffer.flush()
            self._choose_sender()

    # -- sending -------------------------------------------------------------------------------------------------------

    def handle_full_queue(self, frames: Frames) -> bool:
        """Buffer a message that ZeroMQ's queue has refused, or report its loss. Returns False if nobody gets it."""
        if self.config.publishes:
            return self._handle_full_subscriber(frames)
        if self._send_buffer is None:
            if self.config.queue_option:
                self._losses.add(QUEUE_FULL, option=self.config.queue_option)
            return False
        if not self._send_buffer.is_empty:
            return False
        is_buffered = self._send_buffer.add(frames)
        if is_buffered:
            self._choose_sender()
        return is_buffered

    def _handle_full_subscriber(self, frames: Frames) -> bool:
        queues = self._send_queues if isinstance(self._send_queues, PublisherQueues) else None
        if queues is not None and queues.handle_full_queue(self.send, frames):
            return True
        if queues is not None and queues.is_limited_by_bytes:
            queues.count_loss()
        elif self.config.queue_option:
            self._losses.add(QUEUE_FULL, option=self.config.queue_option)
        if self.config.detects_full_subscribers:
            self._publish_to_others(frames)
        return self.config.detects_full_subscribers

    def _publish_to_others(self, frames: Frames) -> None:
        """Send a message to the subscribers that have room.

        ZeroMQ then skips the full ones until they have caught up. It does not tell how many more messages they miss.
        """
        try:
            self.socket.set(zmq.XPUB_NODROP, 0)
            self.send(frames)
        finally:
            self.socket.set(zmq.XPUB_NODROP, 1)

    @property
    def has_buffered_messages(self) -> bool:
        return self._send_buffer is not None and not self._send_buffer.is_empty

    def flush_for(self, timeout_s: float) -> None:
        """Block until ZeroMQ has taken the buffered messages, for at most ``timeout_s``."""
        if self._send_buffer is not None and not self.is_torn:
            # Sending fails if the context has been terminated.
            with suppress(zmq.ZMQError):
                self._send_buffer.flush_for(timeout_s)

    def _choose_sender(self) -> None:
        """Point ``send`` at the send buffer while that has messages, and otherwise at the socket."""
        if self._send_buffer is not None and not self._send_buffer.is_empty:
            self.send = self._send_buffer.send
        elif self._loss_counter is not None or (
            self._stall_detector is not None and self._stall_detector.wants_messages
        ):
            self.send = self._send_and_measure
        else:
            self.send = self._send_to_socket

    def _send_and_measure(self, frames: Frames) -> None:
        self._send_to_socket(frames)
        if self._loss_counter is not None:
            self._loss_counter.sent(frames)
        elif self._stall_detector is not None:
            self._stall_detector.sent(frames)

    # -- receiving -----------------------------------------------------------------------------------------------------

    def _receive_first(self, flags: int) -> list[bytes]:
        """Receive a message, tell the machine its sender's routing id, and switch to the faster function."""
        config = self.config
        meet_peer = partial(self._machine.meet_peer, self.name)
        receive = receiver_of(self.socket, config.frame_limit_bytes, config.zero_copy_receive, meet_peer)
        message = only_if_readable(self.socket, receive)(flags)
        self.receive = self._receive_from_socket = self._new_receiver(None)
        return message

    def _receive_unless_full(self, flags: int) -> list[bytes]:
        """Leave the messages in ZeroMQ's queue while the machine has no room for them."""
        if self._machine.is_full(self.name):
            # This resets ZeroMQ's descriptor, which would otherwise keep waking the event loop.
            self.socket.get(EVENTS)
            raise zmq.Again
        return self._receive_from_socket(flags)

    # -- after an interruption -----------------------------------------------------------------------------------------

    @property
    def is_torn(self) -> bool:
        """Whether a message was sent in part. The socket must then be reopened before it sends again."""
        return self._torn_flag.is_torn

    def skip_partial_message(self) -> None:
        """Discard the rest of a message that was received in part."""
        # A subclass of ``zmq.asyncio`` would return a future.
        while self.socket.get(RCVMORE):
            zmq.Socket.recv(self.socket, NOBLOCK)

    # -- between the calls of a blocking driver ------------------------------------------------------------------------

    def is_readable(self) -> bool:
        """Whether a message is waiting. After a False result, it is safe to wait on ZeroMQ's file descriptor."""
        return bool(self._backlog or int(self.socket.get(EVENTS)) & POLLIN)

    def drain(self) -> bool:
        """Move the socket's waiting messages to the backlog, for ``receive``. Return whether the backlog has any."""
        if self.is_torn:
            return False
        self.skip_partial_message()
        self._maintain_connections()
        if self._backlog is None:
            return False
        if self.read_ahead is not None and not self.read_ahead.is_throttled:
            self.fill_backlog()
        elif self._backlog.fill(self._receive_from_socket):
            self.receive = self._receive_from_backlog
        return bool(self._backlog)

    def fill_backlog(self) -> None:
        """Let a proxy read ahead. ``receive`` then continues with the backlog."""
        if self.read_ahead is not None:
            # This comes first, so that no message overtakes the backlog after an interruption.
            self.receive = self._receive_from_backlog
            self.read_ahead.read()

    def _note_dropped(self, entry: list[bytes] | MessageTooLarge) -> None:
        """Tell the machine what the backlog drops. That is its oldest entry, so the machine has got all before it."""
        if isinstance(entry, list):
            self._machine.dropped_from_backlog(self.name, entry)
        elif isinstance(entry, OversizedMessage):
            self._machine.dropped_oversized(self.name, entry.sender)

    def _receive_from_backlog(self, flags: int) -> list[bytes]:
        if self._backlog:
            return self._backlog.pop()
        self.receive = self._receive_from_socket
        return self.receive(flags)


def _needs_stall_limit(config: SocketConfig) -> bool:
    """Whether this socket must close accepted connections that *stall*, which means that their peer takes no data."""
    listens_on_tcp = any(endpoint.startswith("tcp:") for endpoint in endpoints_of(config.bind))
    has_user_timeout = zmq.TCP_MAXRT in (config.options or {})
    # A SUB socket sends too little for a stall to matter.
    return listens_on_tcp and config.kind != zmq.SUB and not has_user_timeout
