"""What the subject ``topics`` promises, with one checker for each property.

A *reader* is a party that should get every event: a subscriber, or a whole queue group. Its *backlog* is what a
publisher has accepted, and the reader has not handled. An event is identified by its publisher and its *serial* number.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Any, Final

from msgspec import Struct

from tests.subjects.topic_plans import Plan, Style, SubscriberPlan, Trouble
from zmesh import Loss, LossCause, Overflow
from zmesh.testing import Checker, Host, World

# The manual's limits, in windows: what a publisher keeps for absent subscribers, what is in flight to one node, what
# a node holds for a hung subscriber, and what may still arrive from each publisher then.
KEPT_WINDOWS: Final = 32
IN_FLIGHT_WINDOWS: Final = 32
HELD_WINDOWS: Final = 32
LATE_WINDOWS: Final = 8
# A publisher's history does not depend on the window. It is larger for the first seconds of new topics.
HISTORY_BYTES: Final = 4 * 1024 * 1024
EARLY_HISTORY_BYTES: Final = 32 * 1024 * 1024
EARLY_S: Final = 5.0
# A kept frame counts this much more than its payload: 512 bytes, and its header.
FRAME_COST_BYTES: Final = 512 + 128
# A node without events holds less than this, and a topic adds less than that.
IDLE_NODE_BYTES: Final = 100_000
TOPIC_BYTES: Final = 500
# A program that ends in an outage waits 15 s. The nodes need a part of that time to find each other again.
BRIDGED_AT_EXIT_S: Final = 8.0
# A subscriber that holds back no other is waited for while it needs less than 30 s for an event.
PAUSE_S: Final = 29.5
# Publishers continue without a hung subscriber after 30 s, or after 5 s if another one is ready. Checks add to that.
LONGEST_WAIT_S: Final = 32.0
LONGEST_WAIT_BESIDE_OTHERS_S: Final = 6.0


class Accepted(Struct, frozen=True):
    """``publish`` has returned, after ``waited_s``."""

    serial: int
    waited_s: float


class Handled(Struct, frozen=True):
    """A subscriber has got an event. ``missed`` is how many it has been told that it missed, if its style tells."""

    subscriber: int
    publisher: str
    serial: int
    is_intact: bool
    after_gap: bool
    missed: int | None


class Measured(Struct, frozen=True):
    """The node holds this many bytes of data."""

    size: int


@dataclass
class Reader:
    """What a reader has handled. ``members`` maps the numbers of its subscribers to their plans."""

    members: dict[int, SubscriberPlan]
    handled: dict[tuple[str, int], None] = field(default_factory=dict)
    backlog_bytes: Counter[str] = field(default_factory=Counter)
    peak_backlog_bytes: int = 0

    @property
    def first(self) -> SubscriberPlan:
        return next(iter(self.members.values()))

    def __str__(self) -> str:
        return " with ".join(map(str, self.members.values()))


class Tally(Checker):
    """Counts what has happened in a run, for the checkers. It checks nothing itself."""

    def __init__(self, world: World, plan: Plan) -> None:
        super().__init__(world)
        self.plan = plan
        readers: dict[str | int, Reader] = {}
        for number, subscriber in enumerate(plan.subscribers):
            readers.setdefault(subscriber.queue or number, Reader({})).members[number] = subscriber
        self.readers = list(readers.values())
        self.reader_of = {number: reader for reader in self.readers for number in reader.members}
        self.accepted = dict.fromkeys(plan.publishers, 0)
        # This is when ``publish`` last returned, or a subscriber last got an event.
        self.progress_at = 0.0
        self.new_topic_at = 0.0
        # The subject fills in the remaining fields.
        self.began_at = 0.0
        self.exit_began_at: dict[str, float] = {}
        self.exit_ended_at: dict[str, float] = {}
        self.agent_ids: dict[int, int] = {}
        self.losses: list[Loss] = []
        self.received_bytes: Counter[str] = Counter()

    def observed(self, host: Host, observation: Any) -> None:
        if isinstance(observation, Accepted):
            self.progress_at = self.world.now
            self.accepted[host.name] += 1
            if observation.serial < self.plan.topics:
                self.new_topic_at = self.world.now
            for reader in self.readers:
                reader.backlog_bytes[host.name] += self.plan.size_of(observation.serial) + FRAME_COST_BYTES
                reader.peak_backlog_bytes = max(reader.peak_backlog_bytes, reader.backlog_bytes[host.name])
        elif isinstance(observation, Handled):
            self.progress_at = self.world.now
            reader = self.reader_of[observation.subscriber]
            reader.handled[observation.publisher, observation.serial] = None
            reader.backlog_bytes[observation.publisher] -= self.plan.size_of(observation.serial) + FRAME_COST_BYTES

    def missing(self, reader: Reader) -> int:
        return sum(self.accepted.values()) - len(reader.handled)

    def reported(self, reader: Reader) -> int:
        """Count the events that any node has recorded as lost, and that may have been meant for this reader."""
        nodes = [member.node for member in reader.members.values()]
        agents = [None, *(self.agent_ids[number] for number in reader.members)]
        # These causes count no events, or those of other kinds of subscribers.
        other_causes = [LossCause.LAGGING_SUBSCRIBER, LossCause.SUPERSEDED]
        if reader.first.queue:
            other_causes.append(LossCause.TOPIC_GAP)
            # A publisher does not know which member would have got an event, and names itself.
            nodes += self.plan.publishers
        meant = [loss for loss in self.losses if loss.to_node in nodes and loss.to_agent in agents]
        return sum(loss.count for loss in meant if loss.cause not in other_causes)

    def is_separated(self, reader: Reader, troubles: tuple[Trouble, ...] = tuple(Trouble)) -> bool:
        """Whether one of these troubles ever comes between the reader and a publisher."""
        nodes = [*self.plan.publishers, *(member.node for member in reader.members.values())]
        return any(fault.node in nodes and fault.trouble in troubles for fault in self.plan.faults)

    def was_left_behind(self, reader: Reader) -> bool:
        """Whether a publisher has ended while it could not reach the reader for long, or has taken it along."""
        nodes = [member.node for member in reader.members.values()]
        for publisher, ended_at in self.exit_ended_at.items():
            if publisher in nodes:
                return True
            absent_s = 0.0
            for fault in self.plan.faults:
                began_at = self.began_at + fault.at_s
                is_in_the_way = fault.node in (publisher, *nodes) and began_at < ended_at
                if is_in_the_way and began_at + fault.for_s > self.exit_began_at[publisher]:
                    absent_s += fault.for_s
            if absent_s > BRIDGED_AT_EXIT_S:
                return True
        return False

    def has_ended(self, reader: Reader) -> bool:
        """Whether a member of the reader has ended together with a publisher."""
        return any(member.node in self.exit_began_at for member in reader.members.values())


class TopicChecker(Checker):
    """A checker that may also look at the whole run, once nothing happens any more."""

    def __init__(self, tally: Tally) -> None:
        super().__init__(tally.world)
        self.tally = tally
        self.plan = tally.plan

    def finished(self) -> None:
        """Called at the end of the run."""

    def fail(self, what: str) -> None:
        self.world.fail(None, f"{type(self).__name__}: {what}. The plan: {self.plan}")


class OnceAndInOrder(TopicChecker):
    """A reader gets an event intact, at most once, and after the earlier ones of its publisher and topic.

    The members of a queue group take over each other's events, which changes the order. After a fault, a member may
    also get an event that another has handled.
    """

    def __init__(self, tally: Tally) -> None:
        super().__init__(tally)
        self._latest: dict[tuple[int, str, int], int] = {}

    def observed(self, host: Host, observation: Any) -> None:
        if not isinstance(observation, Handled):
            return
        reader = self.tally.reader_of[observation.subscriber]
        event = f"event {observation.serial} of {observation.publisher}"
        if not observation.is_intact:
            self.fail(f"{reader} got {event} damaged, or under another topic")
        is_shared = len(reader.members) > 1
        may_repeat = is_shared and (self.tally.is_separated(reader) or self.tally.has_ended(reader))
        if (observation.publisher, observation.serial) in reader.handled and not may_repeat:
            self.fail(f"{reader} got {event} twice")
        sequence = (observation.subscriber, observation.publisher, observation.serial % self.plan.topics)
        if observation.serial < self._latest.get(sequence, 0) and not is_shared:
            self.fail(f"{reader} got {event} after event {self._latest[sequence]}")
        self._latest[sequence] = observation.serial


class NoSilentLoss(TopicChecker):
    """Each accepted event that a reader does not get is in a node's loss log."""

    def finished(self) -> None:
        for reader in self.tally.readers:
            if reader.first.newest or self.tally.has_ended(reader):
                continue
            missing = self.tally.missing(reader)
            reported = self.tally.reported(reader)
            if missing > reported:
                self.fail(f"{reader} lacks {missing} events, but only {reported} are reported as lost")


class GapsAreAnnounced(TopicChecker):
    """A subscriber learns of a gap no later than with the event that follows it, and never of more than it missed."""

    def __init__(self, tally: Tally) -> None:
        super().__init__(tally)
        self._latest: dict[tuple[int, str, int], int] = {}
        # These count, for each subscriber, the events that it has evidently skipped, and those that it was told of.
        self._skipped: Counter[int] = Counter()
        self._told: dict[int, int] = {}
        # The events with ``after_gap`` are counted too: for each subscriber, and up to the latest event of each topic.
        self._flags: Counter[int] = Counter()
        self._earlier_flags: Counter[tuple[int, str, int]] = Counter()

    def observed(self, host: Host, observation: Any) -> None:
        if not isinstance(observation, Handled):
            return
        number = observation.subscriber
        subscriber = self.plan.subscribers[number]
        if subscriber.queue or subscriber.newest:
            return
        topics = self.plan.topics
        sequence = (number, observation.publisher, observation.serial % topics)
        position = observation.serial // topics
        skipped = position - self._latest.get(sequence, -1) - 1
        self._skipped[number] += skipped
        self._latest[sequence] = position
        if observation.after_gap:
            self._flags[number] += 1
        if skipped and subscriber.style is not Style.AGENT and self._flags[number] == self._earlier_flags[sequence]:
            self.fail(f"{subscriber} has skipped {skipped} events before event {observation.serial} without after_gap")
        self._earlier_flags[sequence] = self._flags[number]
        if observation.missed is not None:
            self._told[number] = observation.missed
            if observation.missed < self._skipped[number]:
                self.fail(f"{subscriber} has skipped {self._skipped[number]} events, but knows of {observation.missed}")

    def finished(self) -> None:
        for number, told in self._told.items():
            reader = self.tally.reader_of[number]
            if told > self.tally.missing(reader):
                self.fail(f"{reader} was told of {told} missed events, but lacks {self.tally.missing(reader)}")


class NoNeedlessLoss(TopicChecker):
    """A reader loses events only for a reason that the manual gives."""

    def finished(self) -> None:
        for reader in self.tally.readers:
            missing = self.tally.missing(reader)
            if missing and not reader.first.newest and not self._may_lose(reader):
                windows = reader.peak_backlog_bytes / self.plan.window_bytes
                self.fail(f"{reader} lacks {missing} events, with a backlog of at most {windows:.1f} windows")

    def _may_lose(self, reader: Reader) -> bool:
        subscriber = reader.first
        windows = reader.peak_backlog_bytes / self.plan.window_bytes
        if self.tally.was_left_behind(reader) or subscriber.drops_by_choice:
            return True
        if windows < 0.5:
            return False
        if not self.plan.wait:
            return True
        if subscriber.overflow is Overflow.BLOCK:
            # A node whose loop is blocked lives, so publishers wait for it.
            return windows > KEPT_WINDOWS and self.tally.is_separated(reader, (Trouble.OUTAGE, Trouble.FROZEN))
        if windows > KEPT_WINDOWS and self._is_given_up(reader):
            return True
        if subscriber.queue:
            return False
        is_stalled = subscriber.each_s + subscriber.hang_s > PAUSE_S
        is_slow = bool(subscriber.each_s or subscriber.hang_s)
        return is_stalled or (is_slow and len(self.tally.readers) > 1)

    def _is_given_up(self, reader: Reader) -> bool:
        """Whether publishers may continue without the reader's node. They wait for a short block of the only one."""
        if len(self.tally.readers) > 1 or reader.first.queue:
            return self.tally.is_separated(reader)
        is_long = reader.first.hang_s + sum(fault.for_s for fault in self.plan.faults) > PAUSE_S
        troubles = tuple(Trouble) if is_long else (Trouble.OUTAGE, Trouble.FROZEN)
        return self.tally.is_separated(reader, troubles)


class NewestArrives(TopicChecker):
    """A subscriber with ``newest=True`` gets the final event of each topic."""

    def finished(self) -> None:
        for reader in self.tally.readers:
            if not reader.first.newest or self.tally.was_left_behind(reader):
                continue
            for serial in range(self.plan.count - self.plan.topics, self.plan.count):
                if not any((publisher, serial) in reader.handled for publisher in self.plan.publishers):
                    self.fail(f"{reader} never got event {serial}, the last of its topic")


class NoUnwantedWaiting(TopicChecker):
    """``publish`` takes no time with ``wait=False``, or if all subscribers drop events by choice."""

    def observed(self, host: Host, observation: Any) -> None:
        if not isinstance(observation, Accepted) or not observation.waited_s:
            return
        if any(fault.node == host.name and fault.trouble is not Trouble.OUTAGE for fault in self.plan.faults):
            return
        if not self.plan.wait or all(subscriber.drops_by_choice for subscriber in self.plan.subscribers):
            self.fail(f"{host.name} waited {observation.waited_s:.3g} s to publish event {observation.serial}")


class BoundedWaiting(TopicChecker):
    """A hung subscriber without options stops a publisher on another node only for a limited time."""

    def observed(self, host: Host, observation: Any) -> None:
        plan = self.plan
        if not isinstance(observation, Accepted) or plan.faults or plan.link_bytes_per_s:
            return
        if any(each.queue or each.overflow is Overflow.BLOCK or each.node == host.name for each in plan.subscribers):
            return
        has_ready = any(not (each.each_s or each.hang_s or each.node in plan.publishers) for each in plan.subscribers)
        limit_s = LONGEST_WAIT_BESIDE_OTHERS_S if has_ready else LONGEST_WAIT_S
        if observation.waited_s > limit_s * sum(1 for each in plan.subscribers if each.each_s or each.hang_s) + 1:
            self.fail(f"{host.name} waited {observation.waited_s:.3g} s to publish event {observation.serial}")


class BoundedMemory(TopicChecker):
    """A node holds no more data than the limits for its publishers and its subscribers allow."""

    def observed(self, host: Host, observation: Any) -> None:
        if isinstance(observation, Measured) and observation.size > self._limit_bytes(host.name):
            windows = observation.size / self.plan.window_bytes
            limit = self._limit_bytes(host.name) / self.plan.window_bytes
            self.fail(f"{host.name} holds {windows:.1f} windows of data, and its limit is {limit:.1f}")

    def _limit_bytes(self, node: str) -> int:
        plan = self.plan
        windows = 0
        # Each limit may be exceeded by the event that reaches it.
        events = 4
        other_bytes = IDLE_NODE_BYTES + plan.topics * TOPIC_BYTES
        if node in plan.publishers:
            other_bytes += EARLY_HISTORY_BYTES if self.world.now < self.tally.new_topic_at + EARLY_S else HISTORY_BYTES
            windows += KEPT_WINDOWS + IN_FLIGHT_WINDOWS
            if any(subscriber.queue for subscriber in plan.subscribers):
                windows += KEPT_WINDOWS
        if any(subscriber.node == node for subscriber in plan.subscribers):
            windows += HELD_WINDOWS + LATE_WINDOWS * len(plan.publishers)
        for subscriber in plan.subscribers:
            if subscriber.newest and node in (subscriber.node, *plan.publishers):
                events += 2 * plan.topics * len(plan.publishers)
        return windows * plan.window_bytes + events * plan.size + other_bytes


class NoNeedlessRetransmission(TopicChecker):
    """Without faults and losses, each event crosses the network about once for each node, or for each queue group."""

    def finished(self) -> None:
        plan = self.plan
        if plan.faults or any(self.tally.missing(reader) for reader in self.tally.readers if not reader.first.newest):
            return
        sent_bytes = sum(plan.size_of(serial) + 200 for serial in range(plan.count)) * len(plan.publishers)
        for node, received_bytes in self.tally.received_bytes.items():
            here = [subscriber for subscriber in plan.subscribers if subscriber.node == node]
            feeds = {(subscriber.queue, subscriber.newest): None for subscriber in here}
            needed_bytes = len(feeds) * sent_bytes
            if here and received_bytes > 1.25 * needed_bytes + IDLE_NODE_BYTES + plan.topics * TOPIC_BYTES:
                self.fail(f"{node} has received {received_bytes / needed_bytes:.2f} times as much as it needs")


class NothingHangs(TopicChecker):
    """Each publisher gets to its end, and a subscriber that has lost events gets new ones again."""

    def finished(self) -> None:
        plan = self.plan
        for publisher, accepted in self.tally.accepted.items():
            if accepted < plan.count:
                self.fail(f"{publisher} hangs in the publication of event {accepted}")
            if plan.exit_s is not None:
                if publisher not in self.tally.exit_ended_at:
                    self.fail(f"{publisher} hangs in its exit")
                continue
            for reader in self.tally.readers:
                if (publisher, plan.count) not in reader.handled and not reader.first.newest:
                    self.fail(f"{reader} did not get an event that {publisher} published when all was quiet")


CHECKERS: Final = (
    NothingHangs,
    OnceAndInOrder,
    NoSilentLoss,
    NoNeedlessLoss,
    NewestArrives,
    GapsAreAnnounced,
    NoUnwantedWaiting,
    BoundedWaiting,
    BoundedMemory,
    NoNeedlessRetransmission,
)
