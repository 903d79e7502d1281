"""Checks the arguments that users pass, before anything is sent.

If a frame breaks the wire specification, the receiver rejects the frame and drops the connection. The sender would then
resend the same frame, and be rejected again. So an invalid argument must be caught before it gets into a frame.

A ``check_*`` function only raises. A ``checked_*`` function also returns the valid value.

Clients that run no node of their own (``zmesh.connect``) import this module, so it must stay free of asyncio and of the
rest of this package.
"""

from __future__ import annotations

from collections.abc import Iterable
from inspect import iscoroutinefunction
from math import inf
from typing import Annotated, Final

from msgspec import Meta, Struct

from zmesh.base.extras import tensor_advice
from zmesh.base.limits import GROUP_NAME_BYTES, MAX_NUMBER, MAX_TTL_MS, MESSAGE_ID_BYTES
from zmesh.base.model import (
    AgentMessage,
    Capability,
    Encoding,
    MessagePriority,
    MessageType,
    Overflow,
    describe_large_payload,
    is_agent_id,
    is_number,
)
from zmesh.base.wildcards import is_pattern, name_error
from zmesh.errors import ConfigurationError, MessageTooLarge, UnknownAgent, UsageError

# The concurrency of a served function is limited, because a plain function needs a thread for each call.
MAX_CONCURRENCY: Final = 10_000
# At most this many items of a stream may wait to be read.
MAX_AHEAD: Final = 1_000_000


class EventId(Struct, frozen=True, array_like=True, gc=False):
    """Identifies a durable event whose publisher has chosen its id.

    Each receiver gets its own copy of the event, with the id ``producer:agent:priority:number``. This class holds the
    first and the last part, which all copies share.
    """

    producer_id: Annotated[int, Meta(ge=0, lt=1 << 48)]
    number: Annotated[int, Meta(ge=1, lt=1 << 48)]


class SendOptions(Struct, frozen=True, gc=False):
    """The options of a message that is sent or published.

    The constructor raises ``UsageError`` for an invalid option, so code that is given this object checks nothing.
    """

    message_type: MessageType = MessageType.COMMAND
    priority: MessagePriority = MessagePriority.NORMAL
    ttl_ms: int = 0
    encoding: Encoding = Encoding.BYTES
    is_sealed: bool = False
    is_durable: bool = False
    classes: str = ""  # The classes of a typed event travel in a header (``topics/class_names.py``).
    event_id: EventId | None = None
    is_droppable: bool = False  # The message is published with ``wait=False``.

    def __post_init__(self) -> None:
        if type(self.message_type) is not MessageType:
            raise UsageError(f"message_type={self.message_type!r} must be a zmesh.MessageType")
        if type(self.priority) is not MessagePriority:
            raise UsageError(f"priority={self.priority!r} must be a zmesh.MessagePriority")
        if type(self.ttl_ms) is not int or not 0 <= self.ttl_ms <= MAX_TTL_MS:
            raise UsageError(f"the TTL must be an integer from 0 (no limit) to {MAX_TTL_MS} ms, not {self.ttl_ms!r}")
        if type(self.encoding) is not Encoding:
            check_encoding(self.encoding)


def checked_capabilities(capabilities: object) -> tuple[str, ...]:
    """The names of an agent's capabilities, without duplicates. Raises ``ConfigurationError``."""
    names = None
    if isinstance(capabilities, Iterable) and not isinstance(capabilities, str):
        names = tuple(capabilities)
    if names is None or not all(type(name) is str and name for name in names):
        raise ConfigurationError(f"capabilities must be a list of non-empty strings, not {capabilities!r:.200}")
    return tuple(dict.fromkeys(names))


def check_mailbox(limit: object, overflow: object) -> None:
    """Check a mailbox's limit and overflow policy. Raises ``ConfigurationError``."""
    if type(limit) is not int or limit < 1:
        raise ConfigurationError(f"mailbox_limit={limit!r:.100} must be an integer of at least 1")
    if type(overflow) is not Overflow:
        raise ConfigurationError(f"overflow={overflow!r:.100} must be a zmesh.Overflow")


def check_subscriber_overflow(overflow: object, queue: str | None, *, newest: bool) -> None:
    """Check the option ``overflow`` of a subscription. Raises ``UsageError``."""
    if overflow is None:
        return
    if type(overflow) is not Overflow or overflow is Overflow.FAIL:
        raise UsageError(f"overflow={overflow!r:.100} must be zmesh.Overflow.BLOCK, DROP_OLDEST or DROP_NEWEST")
    if queue is not None:
        raise UsageError(
            "overflow= cannot be combined with queue=: publishers always wait for a queue group, unless they have "
            "wait=False"
        )
    if newest:
        raise UsageError("overflow= cannot be combined with newest=True, which keeps only the newest event of each key")


def check_wait(wait: object) -> None:
    """Check the option ``wait`` of a publisher. Raises ``UsageError``."""
    if type(wait) is not bool:
        raise UsageError(f"wait={wait!r:.60} must be True or False")


def checked_concurrency(concurrency: object, default: int, limit: int, overflow: Overflow, *, has_handler: bool) -> int:
    """Return how many handlers of an agent may run at a time. Raises ``ConfigurationError``.

    ``default`` applies if ``concurrency`` is None, and ``limit`` is the size of the agent's mailbox.
    """
    if concurrency is None:
        # An agent that drops messages does not want more of them in flight than in its mailbox.
        return min(default, limit) if overflow in (Overflow.DROP_OLDEST, Overflow.DROP_NEWEST) else default
    if type(concurrency) is not int or concurrency < 1:
        raise ConfigurationError(f"concurrency={concurrency!r:.100} must be an integer of at least 1")
    if not has_handler:
        raise ConfigurationError(
            "concurrency has no effect without a handler: give the agent a handler, or omit concurrency"
        )
    return concurrency


def remaining_ttl_ms(ttl_ms: int, waited_s: float) -> int:
    """Return what is left of a TTL after a wait. Only a TTL of 0, which means no limit, gives 0."""
    return max(1, ttl_ms - int(waited_s * 1000)) if ttl_ms else 0


def check_wait_for_ready(wait_for_ready: object) -> None:
    if type(wait_for_ready) is not bool:
        raise UsageError(
            f"wait_for_ready={wait_for_ready!r:.100} must be True or False: the timeout or the TTL limits the wait"
        )


def check_hedge(idempotent: object, hedge_after_s: object) -> None:
    """Check that a hedged request is idempotent, and has a valid delay. Raises ``UsageError``.

    A *hedged* request is sent a second time if it has no answer after ``hedge_after_s``.
    """
    if type(idempotent) is not bool:
        raise UsageError(f"idempotent={idempotent!r:.100} must be True or False")
    if hedge_after_s is None:
        return
    if not is_number(hedge_after_s) or not 0 < hedge_after_s < inf:  # type: ignore[operator]  # a number
        raise UsageError(f"hedge_after_s={hedge_after_s!r:.100} must be a positive, finite number")
    if not idempotent:
        raise UsageError("a hedged request may run twice: pass idempotent=True if that is safe")


def check_agent_id(agent_id: object) -> None:
    """Raise ``UnknownAgent`` for an invalid id. 9.0 and True are invalid, although they equal integers."""
    if not is_agent_id(agent_id):
        is_name = isinstance(agent_id, str) and not agent_id.isdecimal()
        advice = f": write zmesh.Capability({agent_id!r:.100})" if is_name else ""
        raise UnknownAgent(
            "the destination must be an agent id (an integer from 0 to 2**64 - 1) or a Capability, not "
            f"{agent_id!r:.100}{advice}"
        )


def check_destination(to: object) -> None:
    """Check an agent id or a ``Capability``. Raises ``UnknownAgent`` or ``UsageError``."""
    if isinstance(to, Capability):
        checked_capability(to.name)
        if to.node is not None:
            check_node_name(to.node)
    else:
        check_agent_id(to)


def check_node_name(node: object) -> None:
    """Raise ``UsageError`` unless ``node`` is a non-empty string."""
    if not isinstance(node, str) or not node:
        raise UsageError(f"node={node!r:.100} must be the name of a node or a machine, such as 'robot-1'")


def check_encoding(encoding: object) -> None:
    """Raise ``UsageError`` unless ``encoding`` is an ``Encoding``."""
    if type(encoding) is not Encoding:
        raise UsageError(f"encoding={encoding!r:.100} must be zmesh.Encoding.BYTES, JSON or PACKED")


def check_seconds(**named: float | None) -> None:
    """Raise ``UsageError`` for a value that is not a positive, finite number. None is allowed."""
    for name, value in named.items():
        if value is not None and (not is_number(value) or not 0 < value < inf):
            raise UsageError(f"{name}={value!r} must be a positive, finite number of seconds")


def check_ahead(ahead: object) -> None:
    """Check the prefetch limit of a stream. Raises ``UsageError``."""
    if type(ahead) is not int or not 0 < ahead <= MAX_AHEAD:
        raise UsageError(f"ahead={ahead!r} (the prefetch limit) must be a number of items from 1 to {MAX_AHEAD}")


def check_progress(on_progress: object) -> None:
    """Check a request's progress callback. Raises ``UsageError``."""
    if on_progress is not None and (not callable(on_progress) or iscoroutinefunction(on_progress)):
        raise UsageError(
            f"on_progress must be a plain (not async) function that takes one zmesh.Progress, not {on_progress!r:.100}"
        )


def checked_label(message: AgentMessage) -> tuple[str, int]:
    """Check the sender, id and timestamp of an ``AgentMessage`` that the user has built. Raises ``UsageError``.

    Returns the message's *label*: its id and timestamp.
    """
    from_agent = message.from_agent
    message_id = message.message_id
    timestamp = message.timestamp
    # The first test is a shortcut for the usual ids, which saves each message a call.
    if not ((type(from_agent) is int and 0 <= from_agent <= MAX_NUMBER) or is_agent_id(from_agent)):
        raise UsageError(f"from_agent={from_agent!r} must be an integer from 0 to 2**64 - 1")
    if not is_text(message_id, MESSAGE_ID_BYTES):
        raise UsageError(f"message_id must be a string of 1 to {MESSAGE_ID_BYTES} bytes, not {message_id!r:.100}")
    if type(timestamp) is not int or not -MAX_NUMBER - 1 <= timestamp <= MAX_NUMBER:
        raise UsageError(f"timestamp={timestamp!r} must be a 64-bit integer")
    return message_id, timestamp


def checked_letters(letters: object) -> list[int]:
    """The numbers of dead letters. Raises ``UsageError``."""
    if not isinstance(letters, Iterable) or isinstance(letters, str | bytes):
        raise UsageError(f"dead letters must be given as a list of their numbers, not {letters!r:.100}")
    wanted = list(letters)
    for letter in wanted:
        if type(letter) is not int or not 0 <= letter <= MAX_NUMBER:
            raise UsageError(f"a dead letter must be given by its number (the `letter` attribute), not {letter!r:.100}")
    return wanted


def checked_payload(payload: object, max_bytes: int, limit: str = "max_message_bytes") -> bytes:
    """The payload as bytes. ``limit`` names ``max_bytes`` in errors. Raises ``UsageError``, ``MessageTooLarge``."""
    if type(payload) is not bytes:
        if not isinstance(payload, bytes | bytearray | memoryview):
            advice = tensor_advice(type(payload))
            remedy = f"with zmesh.pack and zmesh.unpack, {advice}" if advice else "encode it first"
            raise UsageError(f"the payload must be bytes, not {type(payload).__name__}: {remedy}")
        payload = bytes(payload)
    if len(payload) > max_bytes:
        raise MessageTooLarge(describe_large_payload(len(payload), limit, max_bytes))
    return payload


def check_callback(callback: object) -> None:
    """Check the callback of ``Agent.on_missed``. Raises ``UsageError``."""
    if callback is not None and (not callable(callback) or iscoroutinefunction(callback)):
        raise UsageError(
            f"on_missed must be a plain (not async) function that takes one MissedMessages, not {callback!r:.100}"
        )


def checked_capability(name: str) -> str:
    """The name of a capability. Raises ``UsageError``."""
    if type(name) is not str or not name:
        raise UsageError(f"the name of a Capability must be a non-empty string, not Capability({name!r:.100})")
    return name


def checked_group(group: str) -> str:
    """The name of a group, or a pattern for names. Raises ``UsageError``."""
    if not is_text(group, GROUP_NAME_BYTES) or "\0" in group:
        raise UsageError(f"a group name must have 1 to {GROUP_NAME_BYTES} bytes and no NUL, not {group!r:.100}")
    flaw = name_error(group)
    if flaw is None and any(len(token) > 1 and ("*" in token or ">" in token) for token in group.split(".")):
        flaw = "a wildcard ('*' or '>') must be a whole token between dots"
    if flaw is not None:
        raise UsageError(f"invalid group name {group!r}: {flaw}")
    return group


def checked_group_name(group: str) -> str:
    """Like ``checked_group``, but for publishing, so a pattern is refused. Raises ``UsageError``."""
    if is_pattern(checked_group(group)):
        raise UsageError(f"cannot publish to the wildcard {group!r}: wildcards are only for subscribing")
    return group


def checked_key(key: str) -> str:
    """The key of a published message. Raises ``UsageError``."""
    if not is_text(key, GROUP_NAME_BYTES):
        raise UsageError(f"a key must be a string of 1 to {GROUP_NAME_BYTES} bytes, not {key!r:.100}")
    return key


def checked_last(last: int, last_values: bool) -> int:
    """How many retained messages are wanted. Raises ``UsageError``."""
    if type(last) is not int or not 0 <= last <= MAX_NUMBER:
        raise UsageError(
            f"last={last!r} must be a non-negative integer: the number of retained messages to receive first"
        )
    if last_values and last:
        raise UsageError("last_values=True (all retained messages) and last=N (the newest N) cannot be combined")
    return MAX_NUMBER if last_values else last


def checked_queue(queue: str) -> str:
    """The name of a queue. Raises ``UsageError``."""
    if not is_text(queue, GROUP_NAME_BYTES):
        raise UsageError(f"a queue name must have 1 to {GROUP_NAME_BYTES} bytes, not {queue!r:.100}")
    return queue


def is_text(value: object, max_bytes: int) -> bool:
    """Whether ``value`` is a string that has 1 to ``max_bytes`` bytes in UTF-8."""
    if type(value) is not str:
        return False
    try:
        return 0 < len(value.encode()) <= max_bytes
    except UnicodeEncodeError:  # The string has half of a surrogate pair.
        return False


def check_served_concurrency(concurrency: object) -> None:
    """Check the concurrency limit of a served function. Raises ``UsageError``."""
    if concurrency is not None and (type(concurrency) is not int or not 1 <= concurrency <= MAX_CONCURRENCY):
        raise UsageError(f"concurrency={concurrency!r:.100} must be an integer from 1 to {MAX_CONCURRENCY:,}")
