"""``FunctionOperations``: carries out the requests of clients for functions."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable
from typing import Final, cast

from msgspec.structs import asdict

from zmesh.base.bounded import BoundedCache
from zmesh.errors import NetworkError
from zmesh.functions.backends.calls import LocalCalls
from zmesh.functions.callee import Callee, CallOptions
from zmesh.functions.service import FunctionService
from zmesh.functions.signatures import FunctionInfo
from zmesh.messaging.protocol.progress import OnProgress
from zmesh.node.clients.messages import Failure, Op, Options, Request, encode
from zmesh.node.network import AgentNetwork
from zmesh.node_interface import NodeReference

MAX_CACHED_BACKENDS: Final = 256


class FunctionOperations:
    """Calls, lists and describes functions on behalf of clients.

    Arguments and results pass through in encoded form. Likewise, an exception that a function raises is passed on as
    ``HandlerFailed``, because only the client knows the exception's original class.
    """

    def __init__(self, network: AgentNetwork, reference: NodeReference) -> None:
        self._network = network
        self._functions = FunctionService.of(reference)
        self._backends: BoundedCache[tuple[str, bool, Options], LocalCalls] = BoundedCache(MAX_CACHED_BACKENDS)

    def perform(self, request: Request, on_progress: OnProgress | None) -> Awaitable[bytes]:
        if request.op is Op.CALL:
            return self._backend(request, on_progress).call(request.payload)
        # ``Op.MAP`` is one call of a ``map``. For a stream, its result is a list of items, which must still be encoded.
        if request.op is Op.MAP and not request.is_stream:
            return self._backend(request, on_progress).call_in_map(request.payload)
        return self._perform_and_encode(request, on_progress)

    def items(self, request: Request, on_progress: OnProgress | None) -> AsyncGenerator[bytes]:
        return self._backend(request, on_progress).stream(request.payload)

    async def _perform_and_encode(self, request: Request, on_progress: OnProgress | None) -> bytes:
        """Perform an operation whose result, unlike that of a plain call, still has to be encoded."""
        match request.op:
            case Op.MAP:
                return encode(await self._backend(request, on_progress).call_in_map(request.payload))
            case Op.ALL:
                outcomes = await self._backend(request, on_progress).call_all(request.payload)
                by_worker = {
                    worker: Failure.of(outcome) if isinstance(outcome, NetworkError) else outcome
                    for worker, outcome in outcomes.items()
                }
                return encode(by_worker)
            case Op.PARAMETERS:
                return encode(await self._backend(request, None).parameters())
            case Op.DESCRIBE:
                return encode(await self._describe(request))
        # The remaining operation is ``Op.FUNCTIONS``, in which an empty name asks for all functions.
        if request.options.wait_for_ready:
            await self._backend(request, None).wait_for_worker()
        functions = await self._network.functions(request.function or None)
        return encode(list(filter(self._may_call, functions)))

    async def _describe(self, request: Request) -> list[FunctionInfo]:
        """Describe a function. If no worker serves it yet, wait for one as a call would."""
        catalog = self._functions.catalog
        node = self._functions.node()
        if request.options.wait_for_ready:
            await self._backend(request, None).wait_for_worker()
        elif not node.registry.is_offered(request.function):
            options = request.options
            await catalog.discover(
                request.function, options.timeout_s or options.idle_timeout_s or node.config.request_timeout_s
            )
        return await catalog.describe(request.function)

    def _backend(self, request: Request, on_progress: OnProgress | None) -> LocalCalls:
        """Return the object that makes a request's calls. It is cached unless it has a progress callback."""
        key = request.function, request.is_stream, request.options
        if on_progress is None and key in self._backends:
            return self._backends[key]
        options = cast("CallOptions", asdict(request.options) | {"on_progress": on_progress})
        # ``read=bytes`` leaves the results encoded, because only the client decodes them.
        callee = Callee(request.function, is_stream=request.is_stream, read=bytes)
        backend = LocalCalls(self._functions, callee, options)
        if on_progress is None:
            self._backends.put(key, backend)
        return backend

    def _may_call(self, info: FunctionInfo) -> bool:
        """Return whether the policy lets the client call a function on at least one worker.

        ``AgentNetwork.functions`` lists the node's own functions regardless of the policy. Clients that are attached
        through the socket (``access.guests``) must see only those that they may call.
        """
        runtime = self._functions.node().plane.runtime
        access = runtime.access
        if access.enforced is None:
            return True
        caller = self._functions.caller().agent_id
        if caller not in access.guests:
            return True
        return any(
            access.would_admit(runtime.node_id, caller, worker.node_id, worker.agent_id, group="")
            for worker in self._functions.catalog.workers(info.name)
        )
