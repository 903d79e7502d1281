"""``AttachedCalls``, which makes the calls of the proxies that ``AsyncClient.remote`` returns."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import aclosing
from math import inf
from typing import Any

from zmesh.client.areas.jobs import AttachedJob, spawn_job
from zmesh.client.async_channels import Dispatcher
from zmesh.client.stub import Stub, decode_functions
from zmesh.errors import HandlerFailed
from zmesh.functions.callee import Callee, CallOptions, Target
from zmesh.functions.exceptions import Classes
from zmesh.functions.remote import BaseRemote, PackLater, remote_for
from zmesh.functions.signatures import FunctionInfo
from zmesh.node.clients.messages import Op, decode


def attached_remote_for(dispatcher: Dispatcher, function: Target, key: str | None, options: CallOptions) -> BaseRemote:
    """Create the remote through which a client calls a function."""
    return remote_for(AttachedCalls(dispatcher, Callee.of(function, key), options))


class AttachedCalls:
    """The ``CallBackend`` of a client, which has no links of its own to the workers.

    Each method sends a request to the node that the client is attached to, and that node makes the call with
    ``LocalCalls``. The ``Stub`` builds the requests, and decodes their replies and errors. See ``CallBackend`` for what
    each method does.
    """

    def __init__(self, dispatcher: Dispatcher, callee: Callee, options: CallOptions) -> None:
        self._dispatcher = dispatcher
        self._stub = Stub(callee, options)
        self._info: FunctionInfo | None = None
        self.callee = self._stub.callee
        # The stub has the options in two forms: ``given`` by the user, and as ``options`` converted for requests.
        self.options = self._stub.given

    async def _ask(self, op: Op, payload: bytes, read: Callable[[bytes], Any]) -> Any:
        """Send a request, and ``read`` its reply. An exception that the function declares is raised as itself."""
        stub = self._stub
        try:
            reply = await self._dispatcher.perform(stub.request(op, payload), stub.on_progress)
        except HandlerFailed as failure:
            raise stub.own_error(failure) from None
        return read(reply)

    def outage_limit_s(self, elapsed_s: float) -> float:
        """Return how many more seconds a job may wait for the function to become available."""
        options = self._stub.options
        return min(options.timeout_s or inf, options.idle_timeout_s or inf) - elapsed_s

    async def parameters(self) -> list[str]:
        return decode(await self._dispatcher.perform(self._stub.request(Op.PARAMETERS)), type=list[str])

    async def description(self) -> FunctionInfo | None:
        if self._info is None:
            found = await self._dispatcher.perform(self._stub.request(Op.FUNCTIONS))
            self._info = next(iter(decode_functions(found)), None)
        return self._info

    def call(self, payload: bytes) -> Coroutine[Any, Any, Any]:
        return self._ask(Op.CALL, payload, self._stub.read)

    def call_in_map(self, payload: bytes) -> Coroutine[Any, Any, Any]:
        return self._ask(Op.MAP, payload, self._stub.read_mapped)

    def call_all(self, payload: bytes) -> Coroutine[Any, Any, Any]:
        return self._ask(Op.ALL, payload, self._stub.read_all)

    async def stream(self, payload: bytes | PackLater) -> AsyncGenerator[Any]:
        stub = self._stub
        if not isinstance(payload, bytes):
            payload = await payload()
        request = stub.request(Op.STREAM, payload)
        try:
            async with aclosing(self._dispatcher.items(request, stub.on_progress)) as items:
                async for item in items:
                    yield stub.read(item)
        except HandlerFailed as failure:
            raise stub.own_error(failure) from None

    async def spawn(self, job_id: str | None, payload: bytes, _as_step: object) -> tuple[str, bool]:
        return await spawn_job(self._dispatcher, self._stub.spawn_request(job_id, payload))

    def job(self, function: str, job_id: str, raises: Classes) -> AttachedJob:
        return AttachedJob(self._dispatcher, function, job_id, raises)
