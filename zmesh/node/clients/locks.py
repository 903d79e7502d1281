"""``LockOperations``: holds locks for clients, each for as long as its request is open."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import Final

from zmesh.errors import UsageError
from zmesh.functions.service import FunctionService
from zmesh.node.clients.messages import Request, decode, encode
from zmesh.node.clients.state_messages import StateArguments
from zmesh.node.network import AgentNetwork
from zmesh.state.api.strong_keys import Fence
from zmesh.state.api.timeouts import TIMEOUT_S
from zmesh.state.protocol.kv_store import Delete, Txn
from zmesh.state.strong.store import StrongStore, lease_in

# The interval of the checks for a renewal or a loss. It is well below the shortest lease, which is 0.5 s.
CHECK_S: Final = 0.1
# The events that end the requests of held locks. A served function has another ``LockOperations`` for each request.
_endings: Final[dict[tuple[StrongStore, Fence], asyncio.Event]] = {}


class LockOperations:
    """A client that disconnects has stopped working, so its lock is released at once.

    If this node shuts down instead, the holder may still be working. The holder is told that the lock is lost, but the
    lease stays until it expires or the client releases it through the next node. A crash has the same effect.
    """

    def __init__(self, network: AgentNetwork, functions: FunctionService) -> None:
        self._network = network
        self._functions = functions
        self._is_closing = False

    def shut_down(self) -> None:
        self._is_closing = True

    async def items(self, request: Request, _on_progress: object) -> AsyncGenerator[bytes]:
        """Acquire a lock. Yield its fence and the end of its lease, again after each renewal, until it is lost."""
        given = decode(request.payload, type=StateArguments)
        store = self._functions.node().state_host.backend.strong
        lock = self._network.coordinator.lock(request.function, ttl_s=given.ttl_s, timeout_s=given.timeout_s)
        await lock.acquire()
        ending = _endings[store, lock.fence] = asyncio.Event()
        announced = 0.0
        try:
            while not (lock.is_lost or ending.is_set() or self._is_closing):
                if lock.held_until != announced:
                    announced = lock.held_until
                    yield encode((lock.fence, announced))
                with suppress(TimeoutError):
                    async with asyncio.timeout(CHECK_S):
                        await ending.wait()
        except BaseException:
            if not (ending.is_set() or self._is_closing):
                await lock.release()
            raise
        finally:
            del _endings[store, lock.fence]
            store.held_leases.stop_renewing(lease_in(lock.fence))

    async def perform(self, request: Request, _on_progress: object) -> bytes:
        """Release a lock, which the client may have acquired through another node."""
        fence = decode(request.payload, type=StateArguments).fence
        if fence is None or not fence.key.startswith(f"~lock/{request.function}/"):
            raise UsageError(f"the lock {request.function!r} can be released only with its fence")
        store = self._functions.node().state_host.backend.strong
        if ending := _endings.get((store, fence)):
            ending.set()
            await store.release(lease_in(fence))
        else:
            # The lease's number may have been reused since, in a store that was restored. The fence is exact.
            await store.commit(Txn((), (Delete(fence.key),)), TIMEOUT_S, fence)
        return b""
