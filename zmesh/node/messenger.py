"""``Messenger``: the methods of ``AgentNetwork`` and ``AsyncClient`` that send without registering an agent."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from zmesh.base.model import AgentMessage, Capability, Encoding, MessagePriority
from zmesh.errors import RequestTimeout
from zmesh.messaging.validation import SendOptions, check_seconds, check_wait_for_ready, remaining_ttl_ms

# These imports are for type checkers only, because a client that uses another process's node must not load a
# node's code.
if TYPE_CHECKING:
    from zmesh.messaging.links.receipts import Receipt
    from zmesh.node_interface import NodeReference


class MessageBackend(Protocol):
    """The operations of ``Messenger``. The options are those of the same method of ``Agent``."""

    async def send(self, to: int | Capability, payload: bytes, timeout_s: float | None, **options: Any) -> str: ...
    async def request(
        self, to: int | Capability, payload: bytes, timeout_s: float | None, **options: Any
    ) -> AgentMessage: ...
    async def broadcast(self, payload: bytes, timeout_s: float | None, **options: Any) -> str: ...


class Messenger(ABC):
    """Sends messages from the agent that also makes the program's function calls. A subclass provides the backend."""

    @property
    @abstractmethod
    def _messages(self) -> MessageBackend: ...

    async def send(
        self,
        to: int | Capability,
        payload: bytes = b"",
        *,
        timeout_s: float | None = None,
        priority: MessagePriority = MessagePriority.NORMAL,
        ttl_ms: int = 0,
        durable: bool = False,
        encoding: Encoding = Encoding.BYTES,
        wait_for_ready: bool = False,
    ) -> str:
        """Send a message to an agent, wait until that agent's node has it, and return the message's id.

        Args:
            to: The id of an agent, or a ``Capability`` that chooses one.
            payload: The bytes to send.
            timeout_s: How long to wait. The default is ``NetworkConfig.request_timeout_s``.
            priority: Which message goes first when several are waiting.
            ttl_ms: Drop the message after it has been queued for this long. 0 means no limit.
            durable: Return once the message is on a disk, and deliver it even if nodes restart.
                A client needs a ``zmesh-node`` for this, and otherwise gets ``JournalError``.
            encoding: How the payload is encoded.
            wait_for_ready: Wait within ``timeout_s`` and ``ttl_ms`` until a receiver is reachable.

        Raises:
            UnknownAgent: There is no such agent.
            RequestTimeout: There was no acknowledgement in time. As after ``PeerLost``, the message may still arrive.
        """
        return await self._messages.send(
            to,
            payload,
            timeout_s,
            priority=priority,
            ttl_ms=ttl_ms,
            durable=bool(durable),
            encoding=encoding,
            wait_for_ready=wait_for_ready,
        )

    async def request(
        self,
        to: int | Capability,
        payload: bytes = b"",
        *,
        timeout_s: float | None = None,
        priority: MessagePriority = MessagePriority.NORMAL,
        idempotent: bool = False,
        encoding: Encoding = Encoding.BYTES,
        wait_for_ready: bool = False,
    ) -> AgentMessage:
        """Send a request to an agent, and return its reply: ``await mesh.request(7, b"ping")``.

        Args:
            to: The id of an agent, or a ``Capability`` that chooses one.
            payload: The bytes to send.
            timeout_s: How long to wait. The default is ``NetworkConfig.request_timeout_s``.
            priority: Which message goes first when several are waiting.
            idempotent: The handler may run twice, so a lost request can be sent again.
            encoding: How the payload is encoded.
            wait_for_ready: Wait within ``timeout_s`` until a receiver is reachable.

        Raises:
            UnknownAgent: There is no such agent.
            HandlerFailed: The agent's handler has raised an exception.
            RequestTimeout: There was no reply in time. The handler is cancelled.
        """
        return await self._messages.request(
            to,
            payload,
            timeout_s,
            priority=priority,
            idempotent=idempotent,
            encoding=encoding,
            wait_for_ready=wait_for_ready,
        )

    async def broadcast(
        self, payload: bytes, *, timeout_s: float | None = None, encoding: Encoding = Encoding.BYTES
    ) -> str:
        """Send a message to every agent, wait until their nodes have it, and return the message's id.

        Args:
            payload: The bytes to send, up to 1 MiB.
            timeout_s: How long to wait before ``RequestTimeout``. The default is ``NetworkConfig.request_timeout_s``.
            encoding: How the payload is encoded.
        """
        return await self._messages.broadcast(payload, timeout_s, encoding=encoding)


class LocalMessages:
    """The ``MessageBackend`` of a node. It sends from ``reference.caller()``, the agent that makes function calls."""

    def __init__(self, reference: NodeReference) -> None:
        self._reference = reference

    async def send(self, to: int | Capability, payload: bytes, timeout_s: float | None, **options: Any) -> str:
        waited_s = 0.0
        if options["wait_for_ready"]:
            check_wait_for_ready(options["wait_for_ready"])
            waited_s = await self._wait_for_receiver(to, timeout_s, options["ttl_ms"])
            options["ttl_ms"] = remaining_ttl_ms(options["ttl_ms"], waited_s)
        send = partial(self._reference.caller().send, to, payload, **options)
        return await self._deliver(send, timeout_s, waited_s, needs_acknowledgement=not options["durable"])

    async def _wait_for_receiver(self, to: int | Capability, timeout_s: float | None, ttl_ms: int) -> float:
        """Wait within the timeout and the TTL until a receiver is ready. Returns the seconds waited."""
        check_seconds(timeout_s=timeout_s)
        SendOptions(ttl_ms=ttl_ms)  # This validates the TTL.
        node = self._reference.node()
        limit_s = timeout_s or node.config.request_timeout_s
        if ttl_ms:
            limit_s = min(limit_s, ttl_ms / 1000)
        clock = node.plane.runtime.clock
        began = clock()
        await node.agent_manager.sender.readiness_of(self._reference.caller()).wait(to, began + limit_s)
        return clock() - began

    async def request(
        self, to: int | Capability, payload: bytes, timeout_s: float | None, **options: Any
    ) -> AgentMessage:
        return await self._reference.caller().request(to, payload, timeout_s=timeout_s, **options)

    async def broadcast(self, payload: bytes, timeout_s: float | None, **options: Any) -> str:
        send = partial(self._reference.caller().broadcast, payload, **options)
        return await self._deliver(send, timeout_s, needs_acknowledgement=True)

    async def _deliver(
        self,
        send: Callable[[], Awaitable[Receipt]],
        timeout_s: float | None,
        waited_s: float = 0.0,
        *,
        needs_acknowledgement: bool,
    ) -> str:
        check_seconds(timeout_s=timeout_s)
        limit_s = timeout_s or self._reference.node().config.request_timeout_s
        try:
            async with asyncio.timeout(limit_s - waited_s):
                receipt = await send()
                if needs_acknowledgement:
                    await receipt.delivered()
        except TimeoutError:
            raise RequestTimeout(
                f"the message was not acknowledged within {limit_s:g} s, but it may still arrive: a receiver is not "
                "reading its messages, or its node is not responding"
            ) from None
        return receipt.message_id
