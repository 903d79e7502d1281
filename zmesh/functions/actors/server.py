"""``MethodServer``: runs one method of an actor as a function, on the instance of each call."""

from __future__ import annotations

from functools import partial
from typing import Any

from zmesh.errors import MessageTooLarge
from zmesh.functions.context import ActorCall, PlainCall
from zmesh.functions.middleware import CallInfo
from zmesh.functions.server import FunctionServer
from zmesh.messaging.mailboxes.handlers import joined_items, send_items
from zmesh.messaging.outbox import ReceivedMessage


class MethodServer(FunctionServer):
    """A ``FunctionServer`` for a method. Each call supplies its own ``self``, in ``ActorCall.instance``."""

    def __init__(self, method: Any, *server_arguments: Any) -> None:
        super().__init__(method, *server_arguments)
        # ``method`` is bound to the actor's class, which hides ``self`` from its signature. Calls need it unbound.
        self._method = method.__func__
        # Disable the base class's shortcut, so that each call goes through ``_bound``.
        self._is_direct = False
        self._calls: dict[int, ActorCall] = {}  # The key is the ``id`` of the call's message.

    async def run(self, message: ReceivedMessage, call: ActorCall) -> bytes | None:
        """Run the method to its end. Returns the reply, or None if it has been sent as the items of a stream."""
        self._calls[id(message)] = call
        try:
            reply = await self._handle(message)
            if type(reply) is not bytes:
                # The method is a generator, so ``reply`` yields its encoded items.
                return await self.send_or_join(message, reply)
        finally:
            del self._calls[id(message)]
        if len(reply) > self._max_bytes:
            raise MessageTooLarge(f"the result of {self.name} exceeds {self._max_bytes} bytes (max_message_bytes)")
        return reply

    async def send_or_join(self, message: ReceivedMessage, items: object) -> bytes | None:
        """Send a generator's items to the caller's stream, and return None. The stream is left open.

        If the caller has made a plain request instead of opening a stream, return all items joined into one reply.
        """
        outbox = None if message._origin is None else message._origin.outbox
        if outbox is None or not message.is_stream:
            return await joined_items(items, self._max_bytes)
        await send_items(outbox, message, items, self._max_bytes)
        return None

    def _bound(self, message: ReceivedMessage, arguments: dict[str, Any]) -> tuple[partial[Any], PlainCall | None]:
        """Bind the method to the call's instance. The argument ``key`` has only selected that instance."""
        call = self._calls[id(message)]
        del arguments["key"]
        if not self.signature.takes_context:
            return partial(self._method, call.instance, **arguments), None
        invocation = PlainCall(message, self.threads, self.step_threads, self.raises, call)
        invocation.use_middleware(self._middleware, self.name)
        return partial(self._method, call.instance, self.new_context(invocation), **arguments), invocation

    def _describe(self, message: ReceivedMessage) -> CallInfo:
        return CallInfo(kind="call", function=self.name, caller=self._calls[id(message)].caller)
