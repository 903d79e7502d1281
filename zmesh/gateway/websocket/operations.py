"""The ops that a WebSocket client starts: the tasks that run them, and the messages that they send to the mesh.

An *op* is one message of the WebSocket protocol (``messages.py``), such as ``request`` or ``publish``. A *watch* is an
op that stays open until the client cancels it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from msgspec import Struct

from zmesh import Agent, Capability, NetworkError, Progress, RequestOptions, RequestTimeout
from zmesh.base.model import destination
from zmesh.base.process.tasks import Tasks, cancel_and_wait, is_cancelled
from zmesh.frontend.authorization import AuthorizedRequest, Caller
from zmesh.frontend.topics import clear_retained, prepare_publish, publish_payload
from zmesh.gateway.services import agents
from zmesh.gateway.services.functions import name_function, problem_of, with_suggestions
from zmesh.gateway.services.gateway import Gateway
from zmesh.gateway.services.payloads import for_message, for_request
from zmesh.gateway.websocket import messages as op
from zmesh.gateway.websocket.flow_control import MAX_BUFFERED_BYTES, ResumeBuffer, StreamWindow, content_of
from zmesh.gateway.websocket.messages import check_content, check_size, encoding_in, format_fields
from zmesh.topics.backend import publish_options

# One client may have this many requests, streams, subscriptions and writes open.
MAX_OPEN: Final = 256
_WATCHES: Final = (op.PresenceOp, op.WatchOp, op.ServeOp)

# A reply of None means that the operation has already sent its answer.
type Reply = Struct | None
type Perform = Callable[[Any], Awaitable[Reply]]


class OpenOps:
    """Runs each op that has an answer as a task, under the client's id, and sends that answer or the error."""

    def __init__(self, caller: Caller, buffer: ResumeBuffer, background: Tasks) -> None:
        # The open watches have these ids.
        self.watches: set[int] = set()
        self._caller = caller
        self._buffer = buffer
        self._background = background
        self._tasks: dict[int, asyncio.Task[None]] = {}

    def begin(self, request: Any, perform: Perform) -> None:
        if request.id in self._tasks:
            text = f"the request id {request.id} is already in use: use increasing ids, and never reuse one"
            self._buffer.emit(op.ErrorOp("UsageError", text, request.id))
        elif len(self._tasks) >= MAX_OPEN:
            text = (
                f"this connection is at its limit of {MAX_OPEN} open requests and subscriptions: wait until one has "
                "finished"
            )
            self._buffer.emit(op.ErrorOp("TooManyOpen", text, request.id))
        else:
            self._tasks[request.id] = self._background.spawn(self._run(request, perform), "an op of a client")

    async def _run(self, request: Any, perform: Perform) -> None:
        op_id = request.id
        is_watch = type(request) in _WATCHES
        if is_watch:
            self.watches.add(op_id)
        try:
            # A watch does not end when the token expires. Like its session, it waits for a new token.
            with AuthorizedRequest(self._caller, needs_token=not is_watch):
                reply = await perform(request)
        except NetworkError as error:
            reply = self._error_reply(request, error)
        except (Exception, asyncio.CancelledError) as error:
            if is_cancelled():
                raise
            self._background.failed(f"a client's {op.op_name(type(request).__name__)}", error)
            reply = op.ErrorOp("InternalError", f"{type(error).__name__}: see the gateway's log for details", op_id)
        finally:
            self._tasks.pop(op_id, None)
            self.watches.discard(op_id)
        if reply is not None:
            self._reply(op_id, reply)
            await self._buffer.flush()

    def _error_reply(self, request: Any, error: NetworkError) -> op.ErrorOp:
        """Word an error for the client: name the function that timed out, or suggest names for an unknown one."""
        if isinstance(error, RequestTimeout) and isinstance(request, op.RequestOp | op.StreamOp):
            name_function(self._caller.network, destination(str(request.to)), error, request.timeout_s)
        to = request.to if isinstance(request, op.ToAgentOp) else None
        # A destination that is not a number is a capability.
        if isinstance(to, str) and not to.isdigit():
            error = with_suggestions(self._caller, to, error)
        problem = problem_of(error)
        return op.ErrorOp(problem.error, problem.text, request.id)

    def _reply(self, op_id: int, reply: Struct) -> None:
        """Queue an answer without waiting for room, because the client's open operations limit the answers."""
        line = self._buffer.codec.encode(reply)
        if self._buffer.size + len(line) > MAX_BUFFERED_BYTES and not isinstance(reply, op.ErrorOp):
            text = (
                f"slow consumer: {self._buffer.size} bytes are buffered for this client, with no room for {len(line)} "
                "more: read faster"
            )
            line = self._buffer.codec.encode(op.ErrorOp("BufferFull", text, op_id))
        self._buffer.add_without_flush(line)

    def cancel(self, cancel: op.CancelOp) -> None:
        # Remove the task here, because one that is cancelled before it starts never runs its ``finally`` block.
        task = self._tasks.pop(cancel.id, None)
        if task is not None:
            task.cancel()

    def ended(self) -> asyncio.Future[Any]:
        """A future that is done when the ops that are open now have ended, apart from watches."""
        finite_ops = (task for op_id, task in self._tasks.items() if op_id not in self.watches)
        return asyncio.gather(*finite_ops, return_exceptions=True)

    async def close(self) -> None:
        await cancel_and_wait(self._tasks.values())


class ClientSender:
    """Sends a client's requests, streams and messages: with the client's own agent, or else with that of its token."""

    def __init__(self, gateway: Gateway, caller: Caller, agent: Agent, buffer: ResumeBuffer, open_ops: OpenOps) -> None:
        self.agent = agent
        # This is true if the client has changed its token, and ``agent`` still belongs to the earlier one.
        self.is_outdated = False
        # This is true once ``agent`` is the client's own, which it keeps across changes of its token.
        self._is_own = False
        self._gateway = gateway
        self._caller = caller
        self._buffer = buffer
        self._open_ops = open_ops
        # Each stream to the client has a window, under the id of its op.
        self._windows: dict[int, StreamWindow] = {}
        # Sessions with the same token share an agent. ``Gateway.release`` decrements this count of its users.
        gateway.session_counts[agent.agent_id] += 1

    async def _current_agent(self) -> Agent:
        """The agent that sends for the client. It always has the name of the client's present token."""
        while self.is_outdated:
            caller = self._caller.copy()
            sender = await self._gateway.agent_of(caller)
            # During the wait, the client may have registered its own agent, or changed its token again.
            if not self._is_own and caller.has_same_token(self._caller):
                self._gateway.session_counts[sender.agent_id] += 1
                self.use(sender)
        return self.agent

    def use(self, sender: Agent, *, is_own: bool = False) -> None:
        """Send with another agent from now on. The earlier one is released when the ops that use it have ended."""
        earlier = self.agent
        self.agent = sender
        self.is_outdated = False
        self._is_own = is_own
        self._open_ops.ended().add_done_callback(lambda _: self._gateway.release(earlier))

    async def request(self, request: op.RequestOp) -> Reply:
        to = self._destination(request)
        payload = for_request(self._caller.network, to, check_content(request.text, request.data))
        timeout_s = request.timeout_s
        options = RequestOptions()
        if encoding := encoding_in(request, payload):
            options["encoding"] = encoding
        if request.idle_timeout_s is not None:
            options["idle_timeout_s"] = request.idle_timeout_s
        elif timeout_s is None:
            timeout_s = self._caller.network.config.request_timeout_s
        if request.idempotent:
            options["idempotent"] = True
        if request.progress:
            options["on_progress"] = partial(self._emit_progress, request.id)
        sender = await self._current_agent()
        answer = await sender.request(to, payload, timeout_s=timeout_s, priority=request.priority, **options)
        check_size("the answer", answer.payload)
        text, data = content_of(answer.payload)
        return op.AnswerOp(request.id, str(answer.from_agent), text, data, **format_fields(self._buffer.codec, answer))

    def _emit_progress(self, op_id: int, progress: Progress) -> None:
        if not self._buffer.is_full:
            self._buffer.emit(op.ProgressOp(op_id, progress.fraction, progress.text))

    async def stream(self, request: op.StreamOp) -> Reply:
        to = self._destination(request)
        payload = for_request(self._caller.network, to, check_content(request.text, request.data))
        stream = (await self._current_agent()).stream(
            to,
            payload,
            encoding=encoding_in(request, payload),
            timeout_s=request.timeout_s,
            idle_timeout_s=request.idle_timeout_s,
            resume=request.resume,
            idempotent=request.idempotent,
            ahead=request.ahead,
            priority=request.priority,
        )
        window = self._windows[request.id] = StreamWindow(request.ahead)
        try:
            async with stream as items:
                async for item in items:
                    check_size("an item", item)
                    await window.add(len(item))
                    await self._buffer.wait_for_room()
                    self._buffer.emit(op.ItemOp(request.id, *content_of(item)))
        finally:
            self._windows.pop(request.id, None)
        return op.EndOp(request.id)

    def taken(self, taken: op.TakenOp) -> None:
        """Handle the client's count of the items that it has consumed, which lets the stream send more."""
        window = self._windows.get(taken.id)
        # The stream may have ended meanwhile.
        if window is not None:
            window.taken(taken.count)

    def _destination(self, request: op.ToAgentOp) -> int | Capability:
        return agents.checked_destination(self._caller, request.to, request.choice, request.key)

    async def send(self, request: op.SendOp | op.BroadcastOp) -> Reply:
        to = self._destination(request) if isinstance(request, op.SendOp) else None
        payload = check_content(request.text, request.data)
        encoding = encoding_in(request, payload)
        durable = isinstance(request, op.SendOp) and request.durable
        sender = await self._current_agent()
        receipt = await agents.send_message(self._caller, sender, to, payload, encoding, request, durable=durable)
        return op.DoneOp(request.id, receipt.message_id, durable_id=receipt.durable_id)

    async def publish(self, request: op.PublishOp) -> Reply:
        await prepare_publish(self._caller, request.group)
        payload = for_message(check_content(request.text, request.data))
        sender = await self._current_agent()
        options = publish_options(retain=request.retain, ttl_s=request.ttl_s, durable=request.durable)
        encoding = encoding_in(request, payload)
        receipt = await publish_payload(
            self._caller.network, sender, request.group, payload, encoding, request.key, options, request.priority
        )
        return op.DoneOp(request.id, receipt.message_id, durable_id=receipt.durable_id)

    async def clear_retained(self, request: op.ClearRetainedOp) -> Reply:
        await clear_retained(self._caller, request.group, request.key)
        return op.DoneOp(request.id)
