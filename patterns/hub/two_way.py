"""``TwoWayMachine``: what the state machines of a hub and of a peer share.

A *hub* is a ROUTER socket that exchanges messages with named *peers*. A peer is a ``HubPeer``, or a *bare* DEALER
socket that sends only the user's frames and has no flow control.

A ``HubSession`` counts the messages between the hub and one peer. The heartbeats of a ``HubPeer`` and its hub carry two
*counters*: the messages received, and the bytes that the user has read. A sent message is *confirmed* once the other
side has counted it.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from zmesh.patterns.hub.events import PeerMessage
from zmesh.patterns.hub.inbox import FairInbox
from zmesh.patterns.hub.session import CREDIT_STEP_BYTES, HubSession, ReadMark
from zmesh.patterns.machine.loss_reporter import LOG_AGAIN_S, logger
from zmesh.patterns.machine.protocol import Effect, Frames, PatternMachine
from zmesh.patterns.machine.settings import Pulse, setting

# The name of each side's only socket.
SOCKET: Final = "hub"

# A bare DEALER knows no window, so its messages are dropped once the unread ones take this much memory.
MAX_UNREAD_BYTES: Final = 256 * 1024 * 1024
_TOO_MANY_UNREAD: Final = (
    f"{MAX_UNREAD_BYTES // 2**20} MiB are unread: read faster, pass options={{zmq.RCVHWM: 0}} to keep all messages, or "
    "use a HubPeer, which waits"
)

LINGER_ADVICE: Final = "pass options={zmq.LINGER: milliseconds} to wait longer"

DROPPED: Final = "a message from %(sender)r was dropped (%(total)d so far): %(reason).500r"
DISCARDED_UNREAD: Final = "closing has discarded %(count)d unread message(s) from %(senders)s"
UNCONFIRMED: Final = "the last %(pending)d message(s) to %(name)r may be lost: %(reason)s"

MAX_LISTED_NAMES: Final = 20

Effects = Sequence[Effect[None]]


class QueueLimits(NamedTuple):
    """The user's high-water marks for each peer. They can only raise the limits that are set in bytes."""

    # This many messages are queued for a full receiver before ``send`` waits. It comes from ``zmq.SNDHWM``.
    queued: float = 0
    # If true, ``MAX_UNREAD_BYTES`` does not apply. The user has set ``zmq.RCVHWM`` to 0.
    keeps_all_unread: bool = False


DEFAULT_LIMITS: Final = QueueLimits()


class TwoWayMachine(PatternMachine[None], ABC):
    """The base of the state machines of a hub and of a peer, with their inbox and flow control.

    Received messages wait in ``inbox`` until the user takes them. A sender may be only one *window* of bytes ahead of
    that reader. To track the reader, the machine puts a ``ReadMark`` into the inbox after each quarter of a window. The
    reader passes each mark to ``grant``, which gives the sender *credit* to send more.
    """

    # A blocking driver runs this machine between the user's calls too, and receives up to ``read_ahead`` small messages
    # at once.
    is_two_way = True
    read_ahead = 256

    def __init__(
        self, pulse: Pulse | None, max_frame_bytes: int, random_bytes: Callable[[int], bytes], limits: QueueLimits
    ) -> None:
        self.inbox = FairInbox(takes_turns=False)
        self._limits = limits
        # The pulse has the heartbeat interval, and the timeout after which a silent peer is dead.
        self._pulse = setting("pulse", pulse, Pulse())
        # A peer sends its limit in this form when it connects. The hub refuses a limit that differs from its own.
        self._frame_limit = b"%d" % max(max_frame_bytes, -1)
        self._random_bytes = random_bytes
        self._heartbeat_at = math.inf

    @abstractmethod
    def accept(self, name: str, body: Frames, timeout_s: float = 0) -> Frames:
        """Accept the user's message to ``name``. Returns the frames to send, or none if it is queued.

        Raises ``ReceiverFull`` if the sender must wait for ``may_send``. ``timeout_s`` is how long it is willing
        to wait.
        """

    @abstractmethod
    def may_send(self, name: str, timeout_s: float = 0) -> bool:
        """Whether a sender can stop waiting, because ``accept`` would not raise ``ReceiverFull``."""

    @abstractmethod
    def describe_full(self, name: str) -> str:
        """Explain why a sender has to wait."""

    @abstractmethod
    def _session_with(self, name: str) -> HubSession | None:
        """Return the session with this receiver, if there is one."""

    @abstractmethod
    def grant(self, now: float, mark: ReadMark) -> Effects:
        """Give a sender credit for the messages that the user has read."""

    @abstractmethod
    def begin_closing(self, now: float) -> Effects:
        """Send the queued messages, and ask for the counters, so that closing need not wait for a heartbeat."""

    @abstractmethod
    def is_flushed(self) -> bool:
        """Whether no confirmation is left to wait for."""

    @abstractmethod
    def leave(self, now: float) -> Effects:
        """End all sessions, because the socket is about to close."""

    def raise_if_refused(self) -> None:
        """Raise ``Refused`` if the other side has refused this one for good."""

    def has_unread(self) -> bool:
        return bool(self.inbox)

    def warn_of_wait(self, now: float, name: str, waited_s: float) -> Effects:
        """Log that a sender is still waiting for ``name``, at most once per ``LOG_AGAIN_S`` for each receiver."""
        session = self._session_with(name)
        if session is not None and now >= session.warn_of_wait_at:
            session.warn_of_wait_at = now + LOG_AGAIN_S
            logger.warning(
                "send() has waited for %g s, because %s. Pass options={zmq.SNDHWM: 0} to queue messages without a "
                "limit, or send with timeout_s=0 to skip a full receiver",
                waited_s,
                self.describe_full(name),
            )
        return ()

    def drop(self, now: float, sender: str, reason: str) -> Effects:
        """Count and log a received message that the user will not get."""
        self.losses.add(DROPPED, sender=sender, reason=reason)
        self.losses.report(now)
        return ()

    def _may_queue(self, session: HubSession, timeout_s: float) -> bool:
        """Whether to accept a message for a receiver that is full."""
        if len(session.queued) < self._limits.queued:
            return True
        # A sender that does not wait cannot deadlock.
        return timeout_s > 0 and session.queues_to_avoid_deadlock()

    def _deliver(self, now: float, session: HubSession, body: Frames, size_bytes: int) -> Effects:
        """Put a received message into the inbox, preceded by a ``ReadMark`` if one is due."""
        total_bytes = session.received_bytes + size_bytes
        if total_bytes >= session.mark_at_bytes:
            # The memory limit is checked only when a mark is due, so it can be exceeded slightly.
            if session.unread_memory_bytes() > MAX_UNREAD_BYTES and not self._limits.keeps_all_unread:
                session.dropped += 1
                session.received += 1
                return self.drop(now, session.name, _TOO_MANY_UNREAD)
            session.mark_at_bytes = total_bytes + CREDIT_STEP_BYTES
            self.inbox.append(session.name, ReadMark(session, total_bytes, session.received - session.dropped + 1))
        name = session.name
        message = PeerMessage(name, body)
        # The message is counted last, so that its sender repeats it if Ctrl-C comes first.
        session.received += 1
        session.received_bytes = total_bytes
        if not self.inbox.takes_turns or name == self.inbox.only_name:
            self.inbox.only_queue.append(message)
        else:
            self.inbox.append(name, message)
        return ()

    def _discard_unread(self) -> None:
        unread = [entry for entry in self.inbox.take_all() if type(entry) is PeerMessage]
        if unread:
            senders = format_names({message.name for message in unread})
            self.losses.add_and_log(DISCARDED_UNREAD, len(unread), senders=senders)

    def _report_unconfirmed(self, session: HubSession, reason: str, *, is_closing: bool) -> None:
        """Warn of an ending session's unconfirmed messages. Unless this side closes, ``PeerLeft`` counts them."""
        pending = session.count_pending()
        if pending:
            count = pending if is_closing else 0
            self.losses.add_and_log(UNCONFIRMED, count, pending=pending, name=session.name, reason=reason)

    def _reject(self) -> Effects:
        """Ignore a message that violates the protocol, and count it in ``PatternMachine.refused``."""
        self.refused += 1
        return ()


def format_names(names: Iterable[str]) -> str:
    shown = [repr(name) for name in sorted(names)]
    if len(shown) > MAX_LISTED_NAMES:
        shown[MAX_LISTED_NAMES:] = ["..."]
    return ", ".join(shown) or "none"
