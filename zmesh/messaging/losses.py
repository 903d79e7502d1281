"""Messages that this node has lost, and messages whose outcome is awaited.

``Losses`` counts and records each message that was lost here, and ``LossWarnings`` logs them. ``AwaitedOutcomes`` calls
back once a message has been handled or lost. ``Undeliverable`` drops messages that do not reach an agent here.

Messages are numbered within their *session*, the stream from one node to another. A generated message id is the
session's *prefix*, followed by the message's number in hexadecimal.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextvars import Context
from functools import partial
from typing import Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from zmesh.base.agent_names import AgentNames
from zmesh.base.model import clean
from zmesh.base.statistics import FAULTY_LOSSES, Counters
from zmesh.messaging.outbox import Origin, Outbox, ReceivedMessage, answer_route
from zmesh.messaging.pending_requests import UNKNOWN_AGENT
from zmesh.messaging.pending_returns import PendingReturns
from zmesh.messaging.protocol.control_codec import RefusalReport, ReturnedWork, ReturnReason
from zmesh.messaging.protocol.frames import Kind, RecordGroup, encode_failure, record_count, split_interleaved
from zmesh.messaging.protocol.loss_log import ADVICE, Loss, LossCause, LossLog, shortened

logger = logging.getLogger("zmesh.messages")
HANDLED: Final = "handled"
# Each cause gets at most one warning in this time, so that a flood of losses does not fill the log.
WARNING_INTERVAL_S: Final = 60.0
# These causes need no warning. The user has chosen the first two, and the others are logged with a traceback.
QUIET_CAUSES: Final = frozenset(
    (LossCause.SUPERSEDED, LossCause.CANCELLED, LossCause.HANDLER_ERROR, LossCause.DEAD_LETTER)
)
# ``Statistics.recent_losses`` covers this many seconds.
RECENT_S: Final = 60
DROPPED_AT_STOP: Final = "the agent was closed while the message was in its mailbox"
CANCELLED_AT_STOP: Final = "the node shut down while the handler was running"
# The arguments are the outcome and an explanatory detail.
OnOutcome = Callable[[str, str], None]
# Only records of these kinds count as lost. Others are internal, or are durable or queued, and so are sent again.
USERS_KINDS: Final = frozenset((Kind.MESSAGE, Kind.REQUEST, Kind.REPLY, Kind.FAILURE, Kind.STREAM, Kind.ITEM))
# If a record of these kinds is lost, its caller gets an exception.
REQUEST_KINDS: Final = frozenset((Kind.REQUEST, Kind.STREAM))


class Losses:
    """Counts every loss of this node, enters it in the loss log, and warns of it.

    No message is dropped silently: all code that drops one calls this class, with the cause. The counters, the log,
    receipts and ``AgentNetwork.why`` therefore agree.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        node_id: str,
        statistics: Counters,
        wall_ms: Callable[[], int],
        agent_names: AgentNames,
    ) -> None:
        self.log = LossLog()
        self.recent = RecentLosses(loop.time)
        self.warnings = LossWarnings(loop, node_id, agent_names)
        self.agent_names = agent_names
        # A message is *watched* if its sender awaits its outcome.
        self.watched = AwaitedOutcomes()
        self.returns = PendingReturns()
        self._node_id = node_id
        self._statistics = statistics
        self.wall_ms = wall_ms

    def record(
        self,
        cause: LossCause,
        prefix: str,
        first: int,
        count: int = 1,
        *,
        detail: str = "",
        from_node: str | None = None,
        to_node: str | None = None,
        from_agent: int | None = None,
        to_agent: int | None = None,
        ids: Sequence[str] = (),
        durable_id: str = "",
        group: str | None = None,
        remedy: str = "",
        warns: bool = True,
    ) -> None:
        """Record the loss of ``count`` messages, from number ``first`` on, of the session with this id ``prefix``.

        ``from_node`` and ``to_node`` are this node unless given. ``ids`` are message ids that users chose. A
        durable message is also found by its ``durable_id``.

        The warning names the topic ``group``, and gives the ``remedy``, or else the cause's usual advice. With
        ``warns=False``, the loss is only counted and listed. That is for a drop that the user has chosen, and for a
        failure that the user learns of anyway, such as by an exception.
        """
        counter = f"lost_{cause}"
        # Newer causes have no counter, because ``Statistics`` reads them from the loss log.
        if hasattr(self._statistics, counter):
            setattr(self._statistics, counter, getattr(self._statistics, counter) + count)
        if counter in FAULTY_LOSSES:
            self.recent.add(count)
        here = self._node_id
        loss = Loss(
            cause,
            self.wall_ms(),
            f"{prefix}{first:x}",
            count,
            # The sender's and the receiver's node come first, and then their agents.
            here if from_node is None else from_node,
            here if to_node is None else to_node,
            from_agent,
            to_agent,
            shortened(detail),
        )
        if warns and cause not in QUIET_CAUSES:
            self.warnings.add(loss, group, remedy or ADVICE[cause])
        # Usually no ids are given, and one entry covers the whole range.
        if len(ids) != count:
            self.log.add(loss, prefix, first, ids)
            return
        # Each message with an id of its own gets an entry, because a range would show none of those ids.
        for number, given in enumerate(ids, first):
            single = replace(loss, message_id=given or f"{prefix}{number:x}", count=1)
            self.log.add(single, prefix, number, [given, durable_id])

    def record_received(
        self,
        cause: LossCause,
        messages: Sequence[ReceivedMessage],
        to_agent: int,
        detail: str = "",
        *,
        warns: bool = True,
    ) -> None:
        """Record the loss of consecutive messages of one record group, for an agent of this node."""
        first = messages[0]
        if first.retained and len(messages) > 1:  # Retained messages can be of any topics and publishers.
            for message in messages:
                self.record_received(cause, [message], to_agent, detail, warns=warns)
            return
        origin = first._origin
        if self.watched:
            # A sender that awaits the outcome gets an exception, or gives a queued message to another member.
            if cause is LossCause.AGENT_CLOSED and self.watched.are_awaited(messages):
                warns = False
            self.watched.lost(messages, cause, shortened(detail))
        self.record(
            cause,
            origin.id_prefix if origin is not None else "",
            first._number,
            len(messages),
            detail=detail,
            from_node=origin.node_id if origin is not None else None,
            from_agent=first.from_agent,
            to_agent=to_agent,
            ids=_chosen_ids(messages),
            group=first.group,
            warns=warns,
        )

    def give_back(self, outbox: Outbox, messages: Sequence[ReceivedMessage], reason: ReturnReason) -> None:
        """Return consecutive direct one-way messages to their sender. They are lost unless it moves them."""
        first = messages[0]
        end = first._number + len(messages)
        returned = ReturnedWork(
            first.to_agent or 0, first._number, end, first.from_agent, reason, outbox.origin.id_prefix
        )
        # A sender that awaits the outcome gets an exception.
        warns = not self.watched.are_awaited(messages)
        self.send_returned(outbox, returned, _chosen_ids(messages), warns=warns)
        self.watched.lost(messages, *loss_of(returned, self._node_id, self.agent_names))

    def send_returned(self, outbox: Outbox, returned: ReturnedWork, ids: Sequence[str], *, warns: bool = True) -> None:
        cause, detail = loss_of(returned, self._node_id, self.agent_names)
        record_loss = partial(
            self.record,
            cause,
            returned.prefix,
            returned.first,
            returned.end - returned.first,
            detail=detail,
            from_node=outbox.origin.node_id,
            from_agent=returned.from_agent,
            to_agent=returned.agent,
            ids=ids,
            warns=warns,
        )
        self.returns.send(outbox, returned, record_loss)

    def record_durable(
        self,
        cause: LossCause,
        durable_id: str,
        *,
        given_id: str = "",
        from_agent: int,
        to_agent: int | None,
        detail: str = "",
        from_node: str | None = None,
        remedy: str = "",
    ) -> None:
        """Record a durable message that will not be handled. ``given_id`` is its id, if its sender has chosen one."""
        # A durable message is known by its id alone, so it has no session prefix or number.
        self.record(
            cause,
            "",
            0,
            detail=detail,
            from_node=from_node,
            from_agent=from_agent,
            to_agent=to_agent,
            ids=[given_id or durable_id],
            durable_id=durable_id,
            remedy=remedy,
        )


class UnloggedLosses(Struct):
    """The losses of one cause since its last warning, and the timer of the next warning."""

    timer: asyncio.TimerHandle
    count: int = 0
    # The latest loss, with its topic and its remedy.
    latest: tuple[Loss, str | None, str] | None = None


class RecentLosses:
    """Counts the losses of the last ``RECENT_S``, to the second. The loss log cannot, because it evicts entries."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._by_second: dict[int, int] = {}

    def add(self, count: int) -> None:
        second = int(self._clock())
        if second not in self._by_second:
            self._forget_old()
        self._by_second[second] = self._by_second.get(second, 0) + count

    def total(self) -> int:
        self._forget_old()
        return sum(self._by_second.values())

    def _forget_old(self) -> None:
        oldest = int(self._clock()) - RECENT_S
        self._by_second = {second: count for second, count in self._by_second.items() if second >= oldest}


class LossWarnings:
    """Logs the first loss of each cause at once, and then their number once per ``WARNING_INTERVAL_S``.

    After an interval without a loss, the next loss of that cause counts as the first again.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, node_id: str, agent_names: AgentNames) -> None:
        self._agent_names = agent_names
        self._loop = loop
        self._node_id = node_id
        self._unlogged: dict[LossCause, UnloggedLosses] = {}
        self._is_closed = False

    def add(self, loss: Loss, group: str | None, remedy: str) -> None:
        unlogged = self._unlogged.get(loss.cause)
        if unlogged is not None:
            unlogged.count += loss.count
            unlogged.latest = loss, group, remedy
            return
        self._begin_interval(loss.cause)
        logger.warning("lost %d message(s)%s", loss.count, self._describe(loss, group, remedy))

    def close(self) -> None:
        """Log the losses that no warning has counted yet. Later losses are logged at once."""
        self._is_closed = True
        for cause in list(self._unlogged):
            self._end_interval(cause)

    def _begin_interval(self, cause: LossCause) -> None:
        if not self._is_closed:
            # The warning does not belong to the handler or the job that happens to be running now.
            timer = self._loop.call_later(WARNING_INTERVAL_S, self._end_interval, cause, context=Context())
            self._unlogged[cause] = UnloggedLosses(timer)

    def _end_interval(self, cause: LossCause) -> None:
        unlogged = self._unlogged.pop(cause)
        unlogged.timer.cancel()
        if unlogged.latest is not None:
            self._begin_interval(cause)
            logger.warning("lost %d more message(s), most recently%s", unlogged.count, self._describe(*unlogged.latest))

    def _describe(self, loss: Loss, group: str | None, remedy: str) -> str:
        text = ""
        if loss.from_node != self._node_id:
            text += f" from node {loss.from_node}"
        if group is not None:
            text += f" in group {group!r}"
        if loss.to_agent is not None:
            text += f" for {self._agent_names.of(loss.to_agent)}"
        if loss.to_node != self._node_id:
            text += f" to node {loss.to_node}"
        text += f" ({loss.cause})"
        if loss.detail:
            text += f": {loss.detail}"
        # Names and details can come from peers.
        return clean(f"{text}; {remedy}")


def _chosen_ids(messages: Sequence[ReceivedMessage]) -> Sequence[str]:
    """The ids of consecutive messages, unless they are generated, and so follow from the prefix and the numbers."""
    first = messages[0]
    if first._origin is not None and first.message_id == f"{first._origin.id_prefix}{first._number:x}":
        return ()
    return [message.message_id for message in messages]


def loss_of(returned: ReturnedWork, receiver_node: str, agent_names: AgentNames) -> tuple[LossCause, str]:
    """The cause and the detail under which returned messages are recorded, if no other agent gets them."""
    if returned.reason is ReturnReason.UNKNOWN_AGENT:
        return LossCause.UNKNOWN_AGENT, f"{agent_names.of(returned.agent)} is not on node {receiver_node}"
    if returned.reason is ReturnReason.CANCELLED:
        return LossCause.AGENT_CLOSED, CANCELLED_AT_STOP
    return LossCause.AGENT_CLOSED, DROPPED_AT_STOP


def way_back(origin: Origin | None) -> Outbox | None:
    """The outbox that leads to the sender of messages, unless their session has ended."""
    outbox = None if origin is None else origin.outbox
    return outbox if outbox is not None and outbox.closed is None and outbox.origin is origin else None


def without_interleaving(records: Iterable[tuple[int, RecordGroup]]) -> Iterator[tuple[int, RecordGroup]]:
    """Yield the same (first number, record group) pairs, split so that each group has one sender and receiver."""
    for number, record_group in records:
        if record_group.kind is Kind.INTERLEAVED:
            yield from ((number + index, part) for part, index in split_interleaved(record_group))
        else:
            yield number, record_group


class MessageRange(NamedTuple):
    """A range of consecutive messages. ``from_agent`` or ``to_agent`` is None if it is not the same for all of them."""

    first: int
    length: int
    from_agent: int | None
    to_agent: int | None


def messages_among(records: Iterable[tuple[int, RecordGroup]]) -> list[MessageRange]:
    """Return the ranges of users' messages among these (first record number, record group) pairs.

    Internal records are left out, and adjacent ranges are merged.
    """
    ranges: list[MessageRange] = []
    for number, record_group in without_interleaving(records):
        if record_group.kind not in USERS_KINDS:
            continue
        count = record_count(record_group)
        sender = record_group.from_agent
        receiver = record_group.to_agent
        if ranges and ranges[-1].first + ranges[-1].length == number:
            previous = ranges.pop()
            same_sender = sender if previous.from_agent == sender else None
            same_receiver = receiver if previous.to_agent == receiver else None
            ranges.append(MessageRange(previous.first, previous.length + count, same_sender, same_receiver))
        else:
            ranges.append(MessageRange(number, count, sender, receiver))
    return ranges


class AwaitedOutcomes:
    """Holds the callbacks of unfinished messages whose senders want to know whether they get handled or lost.

    An empty instance is falsy. Callers then skip its methods, so that messages cost nothing extra.
    """

    def __init__(self) -> None:
        # The key is a message's (origin, number). Hot paths test this dictionary directly, to save a call.
        self.callbacks: dict[tuple[Origin | None, int], list[OnOutcome]] = {}

    def __len__(self) -> int:
        return len(self.callbacks)

    def __contains__(self, message: tuple[Origin, int]) -> bool:
        return message in self.callbacks

    def add(self, origin: Origin, number: int, on_outcome: OnOutcome) -> None:
        """Call ``on_outcome`` with the outcome once this message has been handled, or was lost."""
        self.callbacks.setdefault((origin, number), []).append(on_outcome)

    def are_awaited(self, messages: Sequence[ReceivedMessage]) -> bool:
        """Whether the sender of these messages is still connected, and awaits the outcome of each."""
        origin = messages[0]._origin
        if way_back(origin) is None:
            return False
        return all((origin, message._number) in self.callbacks for message in messages)

    def ended(self, message: ReceivedMessage) -> None:
        """Report that a message has been handled."""
        self._report(message._origin, message._number, HANDLED, "")

    def lost(self, messages: Iterable[ReceivedMessage], outcome: str, detail: str) -> None:
        """Report that messages were lost."""
        for message in messages:
            self._report(message._origin, message._number, outcome, detail)

    def report_handled(self, origin: Origin | None, numbers: range, is_open: Callable[[int], bool]) -> None:
        """Report these messages as handled, unless ``is_open(number)`` says that the handler is still running."""
        awaited: Iterable[int] = numbers
        # Iterate over whichever is shorter: the range, or the awaited messages.
        if len(self.callbacks) < len(numbers):
            awaited = [number for its_origin, number in self.callbacks if its_origin is origin and number in numbers]
        for number in awaited:
            if (origin, number) in self.callbacks and not is_open(number):
                self._report(origin, number, HANDLED, "")

    def _report(self, origin: Origin | None, number: int, outcome: str, detail: str) -> None:
        for on_outcome in self.callbacks.pop((origin, number), ()):
            on_outcome(outcome, detail)


class Undeliverable:
    """Drops messages that do not reach an agent of this node, and answers requests with the reason."""

    def __init__(self, node_id: str, losses: Losses) -> None:
        self._node_id = node_id
        self._losses = losses

    def drop_for_unknown_agent(self, outbox: Outbox, record_group: RecordGroup, first: int) -> None:
        """Drop a record group whose first record is numbered ``first``, because its agent is not here."""
        end = first + len(record_group.payloads)
        reason = ReturnReason.UNKNOWN_AGENT
        prefix = outbox.origin.id_prefix
        returned = ReturnedWork(record_group.to_agent, first, end, record_group.from_agent, reason, prefix)
        if record_group.kind is Kind.MESSAGE and outbox.closed is None:
            self._losses.send_returned(outbox, returned, record_group.ids or ())
        else:
            cause, text = loss_of(returned, self._node_id, self._losses.agent_names)
            self.refuse(outbox, record_group, first, cause, UNKNOWN_AGENT, text)

    def refuse(
        self, outbox: Outbox, record_group: RecordGroup, first: int, cause: LossCause, error_type: str, text: str
    ) -> None:
        """Drop a record group, and answer its requests with this error."""
        is_request = record_group.kind in REQUEST_KINDS
        is_redelivered = record_group.kind is Kind.QUEUED and cause is LossCause.UNKNOWN_AGENT
        self._losses.record(
            cause,
            outbox.origin.id_prefix,
            first,
            len(record_group.payloads),
            detail=text,
            from_node=outbox.origin.node_id,
            from_agent=record_group.from_agent,
            to_agent=record_group.to_agent,
            ids=record_group.ids or (),
            warns=not (is_request or is_redelivered),
        )
        if is_request:
            route = answer_route(outbox, Kind.FAILURE, record_group.from_agent, record_group.to_agent)
            for number in range(first, first + len(record_group.payloads)):
                outbox.append_reply(route, number, encode_failure(error_type, text))
        elif cause is LossCause.REFUSED:
            outbox.send_control(RefusalReport(first, len(record_group.payloads), cause, text))
