"""``AssistantInbox``: the messages for an AI assistant, which fetches them by polling with the tool ``read``."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

from zmesh.base.model import (
    AgentMessage,
    Encoding,
    MessageType,
    Overflow,
    encoded_answer,
)
from zmesh.errors import HandledElsewhere, UsageError
from zmesh.frontend.events import BufferedMessage, EventBuffer, message_numbers
from zmesh.gateway.mcp.jsonrpc import Message
from zmesh.gateway.mcp.toolbox import ToolRequest
from zmesh.gateway.services.subscriptions import GroupPaused
from zmesh.gateway.services.values import encoding_of, value_fields

MAX_MESSAGES: Final = 20  # One call of the tool ``read`` returns at most this many new messages.
# If several ``read`` calls in a row are answered late, at most this many of their messages are repeated.
MAX_REPEATED: Final = 200
MAX_HELD: Final = 1000  # Beyond this many unread direct messages, further ones are refused. Durable ones are exempt.
# The size of those messages is limited too, because they hold flow control credit that the node's other agents need.
MAX_HELD_BYTES: Final = 256 * 1024
# Every MCP client waits at least this long for a tool. A later answer counts as late: the client may have given up.
CLIENT_TIMEOUT_S: Final = 1.0


class InboxFull(HandledElsewhere):
    """The assistant has too many messages that it has not read."""


class AssistantInbox:
    """Holds an assistant's messages until it is known to have received them.

    A message passes three stages:

    1. It is *unread* when it arrives.
    2. It is *read* once a call of ``read`` has returned it.
    3. It is *acknowledged*, and leaves the buffer, when the assistant calls ``read`` again. A request stays until it is
       answered. A durable message that was never acknowledged is delivered again at the next start.

    The result of ``read`` can get lost, because an MCP client may time out without cancelling its call. So the inbox
    keeps the *last batch* that it has returned. If that result was late, the next ``read`` repeats the batch, beside
    the new messages. An assistant can avoid such duplicates by passing the last number that it has ``seen``.

    No sender waits for room, because an assistant may be closed for weeks. A full inbox refuses direct messages.
    """

    def __init__(self) -> None:
        # The numbers start at the current time, so they differ after a restart. One is used up to learn the start.
        numbers = message_numbers()
        self._first_number = next(numbers) + 1
        self.buffer = EventBuffer(Overflow.DROP_OLDEST, numbers)
        self._entries = self.buffer.entries
        # This counts all messages so far. They have consecutive numbers.
        self._count = 0
        # Each ``read`` installs an event of its own here, and its request. An earlier ``read`` notices by that event
        # that it has been superseded.
        self._wakeup = asyncio.Event()
        self._latest_read: Message | None = None
        # The messages that the latest ``read`` has returned, and whether its answer may not have arrived.
        self._last_batch: list[BufferedMessage] = []
        self._may_have_lost_batch = False

    def receive(self, message: AgentMessage) -> Awaitable[AgentMessage | None] | None:
        """Handle a message to the assistant's agent. Raises ``InboxFull``."""
        # A *direct* message is addressed to this agent, whereas one to a group has no ``to_agent``.
        if message.to_agent is not None and not message.is_durable:
            # An entry has an ``outcome`` if its handler is still waiting, as that of a direct message does.
            direct = (entry.message for entry in self._entries.values() if entry.outcome is not None)
            held_sizes = [len(waiting.payload) for waiting in direct if not waiting.is_durable]
            # An empty inbox accepts a message of any size.
            if held_sizes and (len(held_sizes) >= MAX_HELD or sum(held_sizes) + len(message.payload) > MAX_HELD_BYTES):
                raise InboxFull(
                    f"this assistant has reached its limit of {len(held_sizes)} unread messages: send later, or send a "
                    "durable message"
                )
        self._count += 1
        self._wakeup.set()
        return self.buffer.add(message)

    def retain(self, may_receive: Callable[[str | None], bool]) -> None:
        """Drop the messages of groups that the assistant may not hear any more."""
        for entry in [entry for entry in self._entries.values() if not may_receive(entry.message.group)]:
            self.buffer.end(entry, error=GroupPaused(entry.message.group))
        self._last_batch = [entry for entry in self._last_batch if may_receive(entry.message.group)]

    async def read(
        self, call: ToolRequest, wait_s: float, seen: int | None
    ) -> tuple[list[BufferedMessage], list[BufferedMessage]]:
        """Return the unread messages, and the repeated ones. If there are none, wait for one, or for a later ``read``.

        ``seen`` is the last number that the assistant has received; None means all that were returned to it.
        """
        repeated = self._last_batch if self._may_have_lost_batch and seen is None else []
        # Acknowledge the messages that the assistant has received, and mark those after ``seen`` as unread again.
        for entry in list(self._entries.values()):
            if seen is not None and entry.number > seen:
                entry.is_read = False
            elif entry.is_read and not _wants_answer(entry):
                self.buffer.end(entry)

        # Supersede an earlier ``read`` that is still waiting. It wakes up, and returns nothing.
        self._wakeup.set()
        wakeup = asyncio.Event()
        self._wakeup = wakeup
        self._latest_read = call.message
        self._last_batch = repeated

        # Repeated messages must be returned quickly, or this answer would count as late too.
        timeout_s = min(wait_s, CLIENT_TIMEOUT_S / 2) if repeated else wait_s
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while wakeup is self._wakeup and not self._unread_entries():
                    await wakeup.wait()
                    wakeup.clear()
        is_superseded = wakeup is not self._wakeup
        if is_superseded:
            return [], []

        new = self._unread_entries()[:MAX_MESSAGES]
        for entry in new:
            entry.is_read = True
        repeated = self._last_batch  # This lacks the messages that ``retain`` has dropped meanwhile.
        self._last_batch = [*repeated[-MAX_REPEATED:], *new]
        self._may_have_lost_batch = asyncio.get_running_loop().time() - call.waiting_since >= CLIENT_TIMEOUT_S
        return new, repeated

    def _unread_entries(self) -> list[BufferedMessage]:
        return [entry for entry in self._entries.values() if not entry.is_read]

    def redeliver(self, request: Message) -> None:
        """Return the messages of this request again, if it was the latest ``read``: its answer has not arrived."""
        if request is self._latest_read:
            # A message that is still in the buffer becomes unread. An acknowledged one can only be repeated.
            acknowledged = []
            for entry in self._last_batch:
                if entry.number in self._entries:
                    entry.is_read = False
                else:
                    acknowledged.append(entry)
            self._last_batch = acknowledged
            self._may_have_lost_batch = True

    def answer(self, number: int, text: str) -> None:
        """Answer a request. Raises ``UsageError`` unless the assistant has read it, and its requester still waits."""
        if not self._first_number <= number < self._first_number + self._count:
            raise UsageError(
                f"there is no message {number}: the number is wrong, or is from before a restart, which cancels all "
                "requests. Call 'read' to get the pending messages"
            )
        entry = self._entries.get(number)
        if entry is None or not _wants_answer(entry):
            raise UsageError(
                f"message {number} is not waiting for an answer: it was already answered, or has timed out"
            )
        if not entry.is_read:
            raise UsageError(f"you have not read message {number}: call 'read' first, and answer what it asks")
        self.buffer.end(entry, encoded_answer(text.encode(), encoding_of(text.encode())))
        if entry in self._last_batch:  # The assistant has therefore received the last messages.
            self._may_have_lost_batch = False

    @property
    def unread(self) -> int:
        return len(self._unread_entries())


def _wants_answer(entry: BufferedMessage) -> bool:
    return entry.outcome is not None and entry.message.message_type is MessageType.QUERY


def described_message(entry: BufferedMessage) -> dict[str, object]:
    """The message as shown to the assistant."""
    message = entry.message
    shown = {
        "message": entry.number,
        "from": f"{message.from_agent} on {message.sender_node}",
        **message_content(message),
    }
    if message.group is not None:
        shown["group"] = message.group
    if _wants_answer(entry):
        left_s = message.remaining_s
        shown["answer_within_s"] = None if left_s is None else round(left_s)
    return shown


def message_content(message: AgentMessage) -> dict[str, object]:
    """A packed message as its value, and any other as text."""
    if message.encoding is Encoding.PACKED:
        return value_fields(message)
    return {"text": message.payload.decode(errors="backslashreplace")}
