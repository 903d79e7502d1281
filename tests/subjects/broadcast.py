"""Broadcast on one topic in the simulator: publish channels that drop, notes that come late, handlers that stop.

The processes drive the state machines as ``PublishedTopic`` and ``FeedReporter`` in ``zmesh.messaging.groups`` do, but
without a history. The publish channel to a subscriber is a stream that breaks and may drop single frames (PUB/SUB over
its high-water mark). Notes and repairs go over streams of their own, which last, as the sessions of the data plane do:
so they overtake the publish channel and are overtaken by it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, ClassVar

from msgspec import Struct, field
from msgspec.structs import replace

from zmesh.messaging.protocol.frames import TopicControlKind
from zmesh.messaging.protocol.kept_frames import FRAME_OVERHEAD_BYTES, KEPT_WINDOWS
from zmesh.messaging.protocol.paths import SubscriberPaths
from zmesh.messaging.protocol.topic_effects import (
    NotifySubscriber,
    PublisherEffect,
    SendRepair,
    SubscriberLagging,
)
from zmesh.messaging.protocol.topic_subscriber import Deliver, Lost, ReportPosition, SubscriberEffect, TopicSubscriber
from zmesh.messaging.protocol.topics import LAG_LIMIT_S, TopicPublisher
from zmesh.testing.connections import Stream
from zmesh.testing.scenario import Begin, Draw, Fault, Settings, Subject, names_of
from zmesh.testing.world import Checker, Host, Process, World

WINDOW_BYTES = 1600
MAX_COUNT = 4
MAX_SIZE = 400
PAUSES_S = (0.002, 0.01, 0.1, 1.0)  # between two actions of a user or a handler
# A subscriber catches up at its handlers' pace. With pauses of 1 s, the kept frames would take them half a minute.
SETTLED_PAUSE_S = 0.1
ASK_AGAIN_S = 0.2  # without an answer to a subscription, as in zmesh/messaging/groups/peer_subscription.py


class Published(Struct, frozen=True):
    """A frame on the publish channel."""

    first: int
    count: int
    size: int


class Heard(Struct, frozen=True):
    """Observation: the subscriber now accounts for what is below ``expected``, and was handed this just before."""

    effect: Deliver[Published] | Lost | None
    expected: int


class Position(Struct, frozen=True):
    """Observation: the publisher has read that a subscriber has everything below ``position``."""

    node_id: str
    position: int
    is_new: bool  # the report has made the node a subscriber (docs/spec/05-broadcast.md, section 4, rule 8)


class Subscribed(Struct, frozen=True):
    """Observation: the publisher learns of a subscription, at this record."""

    node_id: str
    position: int
    is_new: bool  # and not the same one again, after a reconnect


class HandlersFull(Struct, frozen=True):
    """Observation: the publisher has read that a subscriber's handlers are full."""

    node_id: str


class Rejoined(Struct, frozen=True):
    """Observation: this node left the topic and joined it again."""

    node_id: str


class SubscribeAgain(Struct, frozen=True):
    """A subscriber asks again: the answer may have been lost with a connection."""


class Arrived(Struct, frozen=True):
    """From a subscriber whose handlers are full: the frames below ``number`` have arrived."""

    number: int


class PublisherProcess(Process):
    """The node that publishes, and its user."""

    machine_class: ClassVar[type[TopicPublisher]] = TopicPublisher

    def __init__(self, host: Host, subscribers: Sequence[str]) -> None:
        super().__init__(host)
        self._paths = SubscriberPaths(WINDOW_BYTES, LAG_LIMIT_S, away=())
        self.machine = self.machine_class(WINDOW_BYTES, paths=self._paths)
        self.is_user_active = True
        self.channels: dict[str, Stream] = {}
        self._names = subscribers
        self._controls: dict[str, Stream] = {}
        self._frames: dict[bytes, Published] = {}
        self._chance = host.random("user")
        self._pause_s = self._chance.choice(PAUSES_S)

    def start(self, now: float) -> None:
        for name in self._names:
            self._controls[name] = Stream(self.host, name, _nothing, is_lasting=True)
            self.channels[name] = Stream(self.host, name, partial(self._subscribed, name))
        self.host.after(self._chance.random(), self._act)

    def receive(self, now: float, sender: str, message: ReportPosition | Arrived | SubscribeAgain) -> None:
        if isinstance(message, SubscribeAgain):
            self._subscribed(sender, now)
        elif isinstance(message, Arrived):
            self.machine.receive_arrival(now, sender, message.number)
            self.host.observe(HandlersFull(sender))
        elif message.repair:
            if not self.machine.is_subscribed(sender):
                self.host.observe(Position(sender, message.position, is_new=True))
            self._apply(self.machine.receive_repair_request(now, sender, message.position))
        else:
            is_new = not self.machine.is_subscribed(sender)
            is_all_acknowledged = self.machine.receive_position(now, sender, message.position)
            self.host.observe(Position(sender, message.position, is_new))
            if not is_all_acknowledged and self.machine.withheld.count:
                self._apply(self.machine.next_page(now, sender))

    def handle_timeout(self, now: float) -> None:
        self._apply(self.machine.handle_timeout(now))

    def next_deadline(self) -> float | None:
        return self.machine.next_deadline()

    @property
    def has_room(self) -> bool:
        """Whether neither the topic's window nor the shared window of a subscriber makes the user wait."""
        return self.machine.room_bytes > 0 and not any(map(self.machine.is_subscribed, self._paths.full))

    def rejoin(self, now: float, name: str) -> None:
        """Deliver a new subscription before the control message that the old one has ended."""
        self._subscribed(name, now)
        self.machine.remove(name)

    def _subscribed(self, name: str, now: float) -> None:
        is_new = not self.machine.is_subscribed(name)
        self._tell(name, is_new, self.machine.subscribe(now, name))

    def _tell(self, name: str, is_new: bool, effects: Sequence[PublisherEffect]) -> None:
        for effect in effects:
            if isinstance(effect, NotifySubscriber):
                self.host.observe(Subscribed(name, effect.position, is_new))
        self._apply(effects)

    def _act(self) -> None:
        chance = self._chance
        if chance.random() < 0.1:
            self._pause_s = chance.choice(PAUSES_S)
        for path in list(self._paths.full.values()):
            path.check_window(self.host.now)
        for _ in range(chance.choice((1, 1, 1, 6)) if self.is_user_active else 0):
            if self.has_room:
                self._publish(chance.randint(1, MAX_COUNT), chance.randint(8, MAX_SIZE))
        self.host.after(chance.expovariate(1.0 / self._pause_s), self._act)

    def _publish(self, count: int, size: int) -> None:
        frame = Published(self.machine.next_record, count, size)
        data = frame.first.to_bytes(8, "big").ljust(size, b"\0")
        self._frames[data[:8]] = frame
        self.host.observe(frame)
        link_copies = self.machine.published(self.host.now, count, data)
        # The publish socket cannot leave out a withheld subscriber, so the others then get copies over their links.
        if not self.machine.withheld.count:
            self._send(frame)
        self._apply(link_copies)

    def _send(self, frame: Published) -> None:
        for channel in self.channels.values():
            channel.send(frame)

    def _apply(self, effects: Iterable[PublisherEffect]) -> None:
        for effect in effects:
            if isinstance(effect, SubscriberLagging):
                self.host.observe(effect)
            elif isinstance(effect, SendRepair):
                for data in effect.frames:
                    self._controls[effect.node_id].send(self._frames[data[:8]])
            else:
                self._controls[effect.node_id].send(effect)


class SubscriberProcess(Process):
    """A node that subscribes to the topic, and its handlers."""

    machine_class: ClassVar[type[TopicSubscriber[Published]]] = TopicSubscriber

    def __init__(self, host: Host, publisher: str) -> None:
        super().__init__(host)
        self.machine = self.machine_class(WINDOW_BYTES)
        self.are_handlers_stopped = False
        self.max_pause_s = max(PAUSES_S)
        self._publisher = publisher
        self._in_flight: deque[int] = deque()
        self._chance = host.random("handlers")
        self._pause_s = self._chance.choice(PAUSES_S)

    def start(self, now: float) -> None:
        self._replies = Stream(self.host, self._publisher, _nothing, is_lasting=True)
        self.host.after(self._chance.random(), self._handle)
        self.host.after(ASK_AGAIN_S, self._ask_again)

    def receive(self, now: float, sender: str, message: Any) -> None:
        if isinstance(message, Published):
            self._take(self.machine.receive(now, message.first, message.count, message.size, message))
        elif isinstance(message, NotifySubscriber) and message.signal is TopicControlKind.GONE:
            self._take(self.machine.receive_gone(now, message.position))
        elif isinstance(message, NotifySubscriber) and message.signal is TopicControlKind.SUBSCRIBED:
            self._take(self.machine.receive_subscribed(now, message.position))
        elif isinstance(message, NotifySubscriber):
            self.machine.receive_position(now, message.position)
            self._take(())

    def handle_timeout(self, now: float) -> None:
        self._take(self.machine.handle_timeout(now))

    def next_deadline(self) -> float | None:
        return self.machine.next_deadline()

    def rejoin(self, now: float) -> None:
        """Unsubscribe and subscribe again at once."""
        self.machine = self.machine_class(WINDOW_BYTES)
        self._in_flight.clear()
        self.host.after(ASK_AGAIN_S, self._ask_again)

    def _ask_again(self) -> None:
        if self.machine.expected is None:
            self._replies.send(SubscribeAgain())
            self.host.after(ASK_AGAIN_S, self._ask_again)

    def _take(self, effects: Iterable[SubscriberEffect[Published]]) -> None:
        for effect in effects:
            if isinstance(effect, ReportPosition):
                self._replies.send(effect)
                continue
            self.host.observe(Heard(effect, self.machine.expected or 0))
            if isinstance(effect, Deliver):
                self._in_flight.append(effect.frame.size)
                self.machine.held_bytes += effect.frame.size
        self.host.observe(Heard(None, self.machine.expected or 0))
        arrived = self.machine.take_arrival()
        if arrived:
            self._replies.send(Arrived(arrived))

    def _handle(self) -> None:
        if self._chance.random() < 0.1:
            self._pause_s = self._chance.choice(PAUSES_S)
        for _ in range(0 if self.are_handlers_stopped else self._chance.randint(1, 4)):
            if self._in_flight:
                self._release(self._in_flight.popleft())
        pause_s = min(self._pause_s, self.max_pause_s)
        self.host.after(self._chance.expovariate(1.0 / pause_s), self._handle)

    def _release(self, size: int) -> None:
        """Free the handlers' bytes. Like ``TopicFeed.release``, report that only if a report may have been withheld."""
        if self.machine.is_full:
            self.machine.released(self.host.now, size)
        else:
            self.machine.held_bytes -= size


def _nothing(_now: float) -> None:
    """A stream that lasts tells nobody that it stands."""


# -- what must hold ----------------------------------------------------------------------------------------------------

# Every record is delivered once and in order, or counted as lost; none is lost early. A subscriber that lags, but not
# because of its handlers, loses only the frames that exceed the limit of the kept ones.

MAX_IN_FLIGHT = 3 * WINDOW_BYTES + MAX_SIZE  # what had no place left, and what was buffered
BLOCKED_LIMIT_S = 20.0  # a stopped subscriber is given up after 5 s; other faults may come on top


class Account(Struct):
    """What a subscriber was told of, and what the publisher knows of it."""

    next_record: int | None = None  # delivered or lost so far: everything below
    has_lost_its_say: bool = False  # since it last had everything
    may_be_skipped: bool = False  # it was full or has rejoined since it last had everything
    since: int = 1  # the record at which its latest subscription began
    starts: dict[int, None] = field(default_factory=dict)  # where the publisher has said that a subscription begins
    has_begun: bool = False  # what it heard has come through one of those: it may count what it misses
    told: int = 1  # the publisher has read of everything below this
    told_at: float = 0.0


class Accounts(Checker):
    """Follows what is published, heard, lost and told."""

    def __init__(self, world: World, publisher: Host) -> None:
        super().__init__(world)
        self.accounts: dict[str, Account] = {}
        self._publisher = publisher
        self._end = 1
        self._times: dict[int, float] = {}  # of each record
        self._costs: dict[int, int] = {}  # of each frame, by its first record
        self._room_at = 0.0

    def observed(self, host: Host, observation: Any) -> None:
        if isinstance(observation, Published):
            self._times |= dict.fromkeys(
                range(observation.first, observation.first + observation.count), self.world.now
            )
            self._end = observation.first + observation.count
            self._costs[observation.first] = observation.size + FRAME_OVERHEAD_BYTES
        elif isinstance(observation, Subscribed):
            account = self.accounts.setdefault(observation.node_id, Account())
            if observation.is_new and observation.position > account.told:
                account.told, account.told_at = observation.position, self.world.now
            account.since = observation.position
            account.starts[observation.position] = None
        elif isinstance(observation, Heard):
            self._heard(host, self.accounts.setdefault(host.name, Account()), observation)
        elif isinstance(observation, Position):
            self._told(self.accounts[observation.node_id], observation)
        elif isinstance(observation, SubscriberLagging):
            self._lagging(host, self.accounts[observation.node_id])
        elif isinstance(observation, HandlersFull):
            self.accounts.setdefault(observation.node_id, Account()).may_be_skipped = True
        elif isinstance(observation, Rejoined):
            account = self.accounts[observation.node_id]
            account.next_record, account.has_begun = None, False
            account.has_lost_its_say = True  # what is published between is not held for it
            account.may_be_skipped = True

    def stepped(self) -> None:
        """The publisher holds no more than its window, and continues though a subscriber stops."""
        process = self._publisher.process
        if isinstance(process, PublisherProcess):
            self._demand(process.machine.held_bytes <= WINDOW_BYTES + MAX_SIZE, "holds more than its window")
            if process.has_room:
                self._room_at = self.world.now
            self._demand(self.world.now - self._room_at < BLOCKED_LIMIT_S, "a stopped subscriber stops the publisher")
        for host in self.world.hosts.values():
            if isinstance(host.process, SubscriberProcess):
                self._demand(host.process.machine.held_bytes <= MAX_IN_FLIGHT, "its handlers' queue grows", host)

    def _heard(self, host: Host, account: Account, heard: Heard) -> None:
        effect = heard.effect
        if isinstance(effect, Deliver):
            first = effect.frame.first
            self._demand(account.next_record in (None, first), "not exactly once and in order", host)
            account.has_begun |= first in account.starts
            account.next_record = first + effect.frame.count
        elif isinstance(effect, Lost):
            self._demand(effect.count > 0 and account.next_record is not None, "nothing is lost", host)
            self._demand(account.has_begun, "counts as lost what it had no claim to", host)
            end = (account.next_record or 0) + effect.count
            # An answer to the subscription before this one may come late: then it begins where that one did.
            self._demand(account.has_lost_its_say or end <= account.since, "lost within the window", host)
            may_lose = account.may_be_skipped or end <= account.since or self._exceeds_kept_limit(end - 1)
            self._demand(may_lose, "lost what should have been kept", host)
            account.next_record = end
        elif account.next_record is None:
            account.next_record = heard.expected or None
        else:
            self._demand(account.next_record == heard.expected, "what is lost is not counted", host)
        account.has_begun |= account.next_record in account.starts

    def _exceeds_kept_limit(self, record: int) -> bool:
        """Whether a record's frame and all later ones cost more than the publisher keeps."""
        start = max(first for first in self._costs if first <= record)
        return sum(cost for first, cost in self._costs.items() if first >= start) > KEPT_WINDOWS * WINDOW_BYTES

    def _told(self, account: Account, report: Position) -> None:
        position = report.position
        if report.is_new:
            account.since = max(account.since, position)
        if position > account.told:
            account.told, account.told_at = position, self.world.now
        account.has_lost_its_say &= position < self._end
        account.may_be_skipped &= position < self._end

    def _lagging(self, host: Host, account: Account) -> None:
        behind_since = max(self._times.get(account.told, 0.0), account.told_at)
        limit = LAG_LIMIT_S / host.clock.rate - 1e-6
        self._demand(self.world.now - behind_since > limit, "had everything and lost its say", host)
        account.has_lost_its_say = True

    def _demand(self, condition: bool, what: str, host: Host | None = None) -> None:
        if not condition:
            self.world.fail(host or self._publisher, what)


def _stop_handlers(world: World, fault: Fault) -> Callable[[], None]:
    process = world.hosts[fault.hosts[0]].process

    def set_stopped(are_stopped: bool) -> None:
        if isinstance(process, SubscriberProcess):
            process.are_handlers_stopped = are_stopped

    set_stopped(True)
    return lambda: set_stopped(False)


def _rejoin(world: World, fault: Fault) -> None:
    name = fault.hosts[0]
    publisher, host = world.hosts["n0"], world.hosts[name]
    process = publisher.process
    if not isinstance(process, PublisherProcess) or not isinstance(host.process, SubscriberProcess):
        return
    if process.channels[name].is_open and publisher.is_open and host.is_open:
        host.observe(Rejoined(name))
        host.call(host.process.rejoin)
        publisher.call(process.rejoin, name)


def _drop(world: World, fault: Fault) -> Callable[[], None]:
    """The publish channels to everybody drop a share of their frames."""
    process = world.hosts["n0"].process

    def set_drop(share: float) -> None:
        if isinstance(process, PublisherProcess):
            for channel in process.channels.values():
                channel.drop = share

    set_drop(fault.amount)
    return lambda: set_drop(0.0)


class BroadcastSubject(Subject):
    """One publisher, n0, and its subscribers."""

    publisher_class: ClassVar[type[PublisherProcess]] = PublisherProcess
    subscriber_class: ClassVar[type[SubscriberProcess]] = SubscriberProcess
    kinds: ClassVar[Mapping[str, Begin]] = {"stop_handlers": _stop_handlers, "rejoin": _rejoin, "drop": _drop}
    settings: ClassVar[Settings] = Settings(
        "broadcast",
        nodes=4,
        fault_s=60.0,
        settle_s=20.0,
        faults_per_minute=60.0,
        draws=(
            Draw("disconnect", 2),
            Draw("drop", -1, (0.1, 5.0), (0.05, 1.0)),
            Draw("rejoin", 1),
            Draw("stop_handlers", 1, (0.5, 40.0)),
            Draw("cut_out", 0, (0.1, 4.0)),
            Draw("partition", 0, (0.1, 4.0)),
            Draw("pause", 1, (0.05, 3.0)),
            Draw("delay", -1, (1.0, 10.0), (0.01, 0.2)),
        ),
    )

    def build(self) -> None:
        first, *others = names_of(self.scenario.nodes)
        publisher = self.world.add(first, lambda host: self.publisher_class(host, others))
        for name in others:
            self.world.add(name, lambda host: self.subscriber_class(host, first))
        self.world.watch(Accounts(self.world, publisher))
        for host in self.world.hosts.values():
            host.start()

    def complaints(self) -> list[str]:
        """Stop publishing; then: which subscribers have not accounted for every record, and what is still held."""
        publisher, *others = [host.process for host in self.world.hosts.values()]
        if not isinstance(publisher, PublisherProcess):
            return ["there is no publisher"]
        publisher.is_user_active = False
        end = publisher.machine.next_record
        subscribers = [process for process in others if isinstance(process, SubscriberProcess)]
        for subscriber in subscribers:
            subscriber.max_pause_s = SETTLED_PAUSE_S
        behind = [subscriber for subscriber in subscribers if subscriber.machine.expected != end]
        found = [f"{p.host.name} is at {p.machine.expected} of {end}: neither delivered nor counted" for p in behind]
        if publisher.machine.held_bytes:
            found.append(f"{publisher.machine.held_bytes} bytes are held that everybody has")
        return found


# -- subscriptions by pattern (docs/spec/05, section 8) ----------------------------------------------------------------

# Nobody subscribes to the topic by its name. Subscribers learn of it from its publisher, and then ask for it. Here
# notes are lost too, with the connections of the data plane.


class SubscribePattern(Struct, frozen=True):
    """From a subscriber whose pattern nobody has confirmed."""


class PatternConfirmed(Struct, frozen=True):
    """From the publisher: you hear what is published to names of your pattern."""


class StillThere(Struct, frozen=True):
    """The answer, and what is said on each new connection: so I do."""


class NamedPublisherProcess(PublisherProcess):
    """The node that publishes to a name to which others subscribe by a pattern."""

    def __init__(self, host: Host, subscribers: Sequence[str]) -> None:
        super().__init__(host, subscribers)
        self._by_pattern: dict[str, None] = {}
        self._by_name: dict[str, None] = {}  # and they have found the name, and asked for it

    def start(self, now: float) -> None:
        for name in self._names:
            self._controls[name] = Stream(self.host, name, _nothing_lost)
            self.channels[name] = Stream(self.host, name, partial(self._connected, name))
        self.host.after(self._chance.random(), self._act)

    def receive(self, now: float, sender: str, message: Any) -> None:
        if isinstance(message, StillThere):
            self._hear_by_pattern(sender, now)
        elif isinstance(message, SubscribePattern):
            self._hear_by_pattern(sender, now)
            self._controls[sender].send(PatternConfirmed())
        else:
            if isinstance(message, SubscribeAgain):
                self._by_name[sender] = None
            super().receive(now, sender, message)

    def rejoin(self, now: float, name: str) -> None:
        """The node's new subscription to the pattern comes, and after it its control messages of having left pattern
        and name.
        """
        self._by_name.pop(name, None)
        self._hear_by_pattern(name, now)
        self._controls[name].send(PatternConfirmed())
        del self._by_pattern[name]
        self.machine.remove(name)

    def _connected(self, name: str, now: float) -> None:
        self._hear_by_pattern(name, now)
        if name in self._by_name:
            self._subscribed(name, now)
        self._controls[name].send(PatternConfirmed())

    def _hear_by_pattern(self, name: str, now: float) -> None:
        self._by_pattern[name] = None
        if self.machine.next_record > 1:
            self._enlist(name, now)

    def _enlist(self, name: str, now: float) -> None:
        self._tell(name, not self.machine.is_subscribed(name), self.machine.enlist(now, name))

    def handle_timeout(self, now: float) -> None:
        """Remind, give up. Whoever hears by a pattern is told again where it begins."""
        effects = self.machine.handle_timeout(now)
        for effect in effects:
            if isinstance(effect, NotifySubscriber) and effect.signal is TopicControlKind.SUBSCRIBED:
                self.host.observe(Subscribed(effect.node_id, effect.position, is_new=False))
        self._apply(effects)

    def _publish(self, count: int, size: int) -> None:
        if not self.machine.was_published_to:
            for name in self._by_pattern:
                self._enlist(name, self.host.now)
        super()._publish(count, size)

    def _send(self, frame: Published) -> None:
        for name in self._by_name:
            self.channels[name].send(frame)


class FindingProcess(SubscriberProcess):
    """A node that subscribes to the topic by a pattern, and its handlers."""

    def __init__(self, host: Host, publisher: str) -> None:
        super().__init__(host, publisher)
        self._has_found = False
        self._is_confirmed = False

    def start(self, now: float) -> None:
        self._replies = Stream(self.host, self._publisher, self._connected)
        self.host.after(self._chance.random(), self._handle)

    def receive(self, now: float, sender: str, message: Any) -> None:
        if isinstance(message, PatternConfirmed):
            self._is_confirmed = True
            self._replies.send(StillThere())
            return
        if isinstance(message, NotifySubscriber) and not self._has_found:
            self._has_found = True
            self._replies.send(SubscribeAgain())
            self.host.after(ASK_AGAIN_S, self._ask_again)
        if self._has_found:
            super().receive(now, sender, message)

    def rejoin(self, now: float) -> None:
        """Unsubscribe from the pattern and subscribe again at once."""
        super().rejoin(now)
        self._has_found = self._is_confirmed = False
        self.host.after(ASK_AGAIN_S, self._ask_for_the_pattern)

    def _connected(self, now: float) -> None:
        if self._is_confirmed:
            self._replies.send(StillThere())

    def _ask_for_the_pattern(self) -> None:
        if not self._is_confirmed:
            self._replies.send(SubscribePattern())
            self.host.after(ASK_AGAIN_S, self._ask_for_the_pattern)

    def _ask_again(self) -> None:
        if self._has_found:
            super()._ask_again()


def _nothing_lost(_now: float) -> None:
    """What is lost with a connection of the publisher's, it says again by itself."""


class Beginnings(Checker):
    """A node that subscribed to a pattern before a name was first used gets the name's first record."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._begins: dict[str, int] = {}  # told where, and not heard of since
        self._begun: dict[str, None] = {}  # or has left it once: it may come back to something older

    def observed(self, host: Host, observation: Any) -> None:
        """Compare where it begins with where it was to begin."""
        if isinstance(observation, Subscribed) and observation.is_new:
            self._begins.setdefault(observation.node_id, observation.position)
        elif isinstance(observation, Rejoined):
            self._begun[observation.node_id] = None
        elif isinstance(observation, Heard) and observation.expected and host.name not in self._begun:
            self._begun[host.name] = None
            effect = observation.effect
            first = effect.frame.first if isinstance(effect, Deliver) else observation.expected
            if first > self._begins[host.name]:
                self.world.fail(host, "what it had a claim to is skipped")


class PatternSubject(BroadcastSubject):
    """One publisher, n0, to a name, and nodes that subscribe to it by a pattern."""

    publisher_class: ClassVar[type[PublisherProcess]] = NamedPublisherProcess
    subscriber_class: ClassVar[type[SubscriberProcess]] = FindingProcess
    settings: ClassVar[Settings] = replace(BroadcastSubject.settings, subject="broadcast-patterns")

    def build(self) -> None:
        self.world.watch(Beginnings(self.world))
        super().build()
