"""The session of a WebSocket client: it executes the client's ops, and forwards messages of the mesh to it.

A session does not depend on WebSockets. It puts the ops for the client into a ``ResumeBuffer`` (``flow_control.py``),
which sends them over the current connection (``endpoint.py``).
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, Final, TypeAlias, cast

import msgspec
from msgspec import Struct

from zmesh import (
    Agent,
    AgentMessage,
    Capability,
    Encoding,
    InvalidArguments,
    MessagePriority,
    MessageType,
    NetworkError,
    Progress,
    RequestOptions,
    RequestTimeout,
    UsageError,
)
from zmesh.base.model import destination, encoded_answer, now_ms
from zmesh.base.process.tasks import cancel_and_wait, is_cancelled
from zmesh.gateway.errors import GONE, ClientError, ClientGone, ExternalWorkerLost
from zmesh.gateway.json_input import outline
from zmesh.gateway.services import agents
from zmesh.gateway.services.authorization import AuthorizedRequest, Caller, act_to_join
from zmesh.gateway.services.external_functions import ExternalFunction
from zmesh.gateway.services.functions import name_function, problem_of, visible_events, with_suggestions
from zmesh.gateway.services.gateway import Gateway
from zmesh.gateway.services.payloads import expects_packed, for_message, for_request, pack_text
from zmesh.gateway.services.state import ClientState, KeyState
from zmesh.gateway.services.subscriptions import ClientSubscriptions, GroupPaused
from zmesh.gateway.services.topics import prepare_publish
from zmesh.gateway.websocket import messages as op
from zmesh.gateway.websocket.flow_control import (
    BUFFER_BYTES,
    ClientWork,
    PublishedOpCache,
    ResumeBuffer,
    StreamWindow,
    content_of,
)
from zmesh.gateway.websocket.messages import Codec, Line, check_content, check_size, encoding_in, format_fields
from zmesh.security import Act

MAX_BUFFERED_BYTES: Final = 8 * BUFFER_BYTES  # an answer that would exceed this is replaced by an error
UNACKNOWLEDGED: Final = 64  # the other side must acknowledge at least after so many ops
MAX_OPEN: Final = 256  # requests, streams, subscriptions and writes that one client may have open


Reply: TypeAlias = Struct | None  # None: the operation has already sent its answer


class ClientSession:
    """One client of the WebSocket, across all its connections. Use it only on the network's event loop.

    ``receive`` dispatches each op of the client by the two tables below this class. An op with an answer, such as
    ``request`` or ``watch``, runs as a task under the client's id. The others, such as ``ack``, are handled at once.

    A client that only sends uses the sender agent of its token. One that receives gets an agent of its own, whose
    handler ``_handle`` turns each message into an op and waits for the client's reply. The gateway chooses the ids of
    those ops, independently of the client's ids.
    """

    def __init__(
        self, gateway: Gateway, caller: Caller, address: str, sender: Agent, codec: Codec, published: PublishedOpCache
    ) -> None:
        """``sender`` is the agent that sends for clients without an agent of their own."""
        self._gateway = gateway
        self._network = network = gateway.network
        self._background = gateway.tasks
        self._address = address
        self.caller = caller = caller.copy()  # it changes with each new token
        self._state = ClientState(caller)
        self._subscriptions: ClientSubscriptions | None = None  # of the client's own agent
        self.codec = codec
        self.wants_details = False  # see ``HelloOp.details``
        self._published = published
        self._encode = codec.encode
        self._request_timeout_s = network.config.request_timeout_s
        self.buffer = ResumeBuffer(codec, gateway.tasks)
        self.received = 0  # the number of the client's ops
        self._acknowledged = 0  # of those, the acknowledged ones
        self._sender = sender
        self._is_sender_outdated = False  # it has the name of an earlier token
        self._agent: Agent | None = None  # the client's own agent, if it has one
        self._tasks: dict[int, asyncio.Task[None]] = {}  # by the client's id
        self._watches: set[int] = set()  # those of them that last until they are cancelled
        self._windows: dict[int, StreamWindow] = {}  # of streams to the client, by the same id
        self._works: dict[int, ClientWork] = {}  # by the gateway's id
        self._last_work = 0
        self._functions: dict[ExternalFunction, set[int]] = {}  # each with the ids of its running calls
        self._missed: Counter[str | None] = Counter()  # by group
        self._needs_filtering = False  # whether rights have changed since the client last resumed
        self._stop_listening = caller.listen(self._rights_changed)
        gateway.session_counts[sender.agent_id] += 1

    async def register_agent(
        self, agent_id: int | str | None = None, capabilities: Sequence[str] = (), metadata: Mapping[str, str] = {}
    ) -> Agent:
        """Create the client's own agent, which receives messages. Raises ``NetworkError``."""
        if self._agent is not None:
            return self._agent
        agent = await agents.register_agent(self.caller, self._handle, agent_id, capabilities, metadata)
        self._change_sender(agent)
        self._agent = agent
        self._subscriptions = ClientSubscriptions(self.caller, agent, self._background, self._emit_paused)
        agent.on_missed(lambda missed: self._miss(missed.group, missed.count))
        return agent

    def _emit_paused(self, reason: str) -> None:
        self._emit(op.ErrorOp("Refused", reason))

    async def _current_sender(self) -> Agent:
        """The agent that sends for the client. It always has the name of the client's present token."""
        while self._is_sender_outdated:
            caller = self.caller.copy()
            sender = await self._gateway.agent_of(caller)
            if self._agent is None and caller.has_same_token(self.caller):
                self._gateway.session_counts[sender.agent_id] += 1
                self._change_sender(sender)
        return self._sender

    def _change_sender(self, sender: Agent) -> None:
        """Send with another agent from now on. The earlier one is released when the ops that use it have ended."""
        earlier = self._sender
        self._sender = sender
        self._is_sender_outdated = False
        begun = asyncio.gather(
            *(task for number, task in self._tasks.items() if number not in self._watches), return_exceptions=True
        )
        begun.add_done_callback(lambda _: self._gateway.release(earlier))

    @property
    def agent_id(self) -> str:
        """The id of the client's agent, or "" if it has none."""
        return str(self._agent.agent_id) if self._agent is not None else ""

    def use_token(self, token: str, address: str) -> None:
        """Continue with this token. All open ops are checked again.

        Raises ``Refused`` if it does not allow the client's capabilities and groups, and then changes nothing.
        """
        caller = self._gateway.caller(token, self.caller.frontend, address)
        if self._subscriptions is not None and not caller.has_same_token(self.caller):
            self._subscriptions.check_for(caller)
        if self._agent is not None and caller.name != self.caller.name:
            self._agent.metadata = {**self._agent.metadata, "token": caller.name}
        if self._agent is None and not caller.has_same_token(self.caller):
            self._is_sender_outdated = True
        self._address = address
        self.caller.renew(caller)

    def _rights_changed(self) -> None:
        self._needs_filtering = True
        self.buffer.retain(self._may_be_sent)

    def _may_be_sent(self, line: Line) -> bool:
        """Whether the client may still get an op that has waited. Answers stay: their requests were allowed."""
        outgoing = msgspec.msgpack.decode(line, type=_WaitingOp) if isinstance(line, bytes) else _decode_waiting(line)
        if outgoing.op == "published":
            return outgoing.group is None or self.caller.may(Act.WATCH, outgoing.group)
        is_watched = outgoing.op == "value" and outgoing.id in self._watches and bool(outgoing.seen or outgoing.other)
        return not is_watched or self._state.may_read(outgoing.key)

    def withdraw(self) -> None:
        """Stop choosing the client's agent by capability, and in queues, while the client is disconnected."""
        if self._subscriptions is not None:
            self._subscriptions.set_away(is_away=True)

    def withdraw_functions(self) -> None:
        """Stop serving the functions of a disconnected client until it returns, and fail their running calls."""
        for function, calls in self._functions.items():
            function.set_away(is_away=True)
            self._abort_calls(calls)

    def resume(self, received: int) -> None:
        """Continue after a reconnection. ``received`` is the number of ops that the client has.

        Raises ``UsageError``.
        """
        self.buffer.resume(received)
        if self._needs_filtering:  # of the ops that were sent, and have not arrived
            self._needs_filtering = False
            self.buffer.retain(self._may_be_sent)
        self._emit_missed()
        if self._subscriptions is not None:
            self._subscriptions.set_away(is_away=False)
        for function in self._functions:
            function.set_away(is_away=False)

    @property
    def expires_in_s(self) -> float:
        """The remaining lifetime of the token."""
        return (self.caller.expires_ms - now_ms()) / 1000

    async def close(self) -> None:
        """Close the agent, and cancel all open operations."""
        self._stop_listening()
        if self._subscriptions is not None:
            self._subscriptions.close()
        self.withdraw_functions()
        self.buffer.close()
        for work in list(self._works.values()):
            work.end(error=ClientGone(GONE))
        await cancel_and_wait(self._tasks.values())
        if self._agent is None:
            self._gateway.release(self._sender)
        else:
            await self._agent.close()

    # -- ops of the client ---------------------------------------------------------------------------------------------

    def receive(self, received: Line) -> None:
        """Execute the ops in a message from the client.

        Raises ``Unauthenticated`` or ``UsageError`` if the connection must be closed.
        """
        self.caller.check_valid()
        try:
            for line in self.codec.split(received):
                self._receive(line)
                if self.is_overflowing:  # a message can have millions of ops, each of which gets a longer error
                    break
        except msgspec.DecodeError as error:
            raise UsageError(str(error)) from None
        if self.received - self._acknowledged >= UNACKNOWLEDGED:
            self._emit_ack()

    @property
    def is_overflowing(self) -> bool:
        """Whether so many responses are unacknowledged that the connection must be closed."""
        return self.buffer.size > MAX_BUFFERED_BYTES + BUFFER_BYTES

    def _receive(self, line: Line) -> None:
        try:
            request = self.codec.decode(line)
        except msgspec.DecodeError as error:  # includes ValidationError
            self.received += 1
            self._emit(op.ErrorOp("UsageError", f"{error}: {line[:80]!r}", _id_of(line)))
            return
        kind = type(request)
        if kind is not op.AckOp and kind is not op.PingOp:
            self.received += 1
        perform = _ASYNC_HANDLERS.get(kind)
        if perform is not None:
            self._begin(request, perform)
            return
        handle = _SYNC_HANDLERS.get(kind)
        if handle is None:
            raise UsageError(f"{op.op_name(kind.__name__)!r} must be sent first, and only once per connection")
        try:
            handle(self, request)
        except UsageError as error:  # without an id, because it would be one of the gateway's ids
            work = self._works.get(request.id or 0) if isinstance(request, op.HANDLER_OPS) else None
            if work is not None:
                work.end(error=ClientError(str(error)))
            self._emit(op.ErrorOp("UsageError", f"{op.op_name(kind.__name__)}: {error}"))

    def _begin(self, request: Any, perform: Callable[[ClientSession, Any], Awaitable[Reply]]) -> None:
        if request.id in self._tasks:
            text = f"the request id {request.id} is already in use: use increasing ids, and never reuse one"
            self._emit(op.ErrorOp("UsageError", text, request.id))
        elif len(self._tasks) >= MAX_OPEN:
            text = (
                f"this connection is at its limit of {MAX_OPEN} open requests and subscriptions: wait until one has "
                "finished"
            )
            self._emit(op.ErrorOp("TooManyOpen", text, request.id))
        else:
            self._tasks[request.id] = self._background.spawn(self._run(request, perform), "an op of a client")

    async def _run(self, request: Any, perform: Callable[[ClientSession, Any], Awaitable[Reply]]) -> None:
        number = request.id
        is_watch = type(request) in _WATCHES
        if is_watch:
            self._watches.add(number)
        try:
            with AuthorizedRequest(
                self.caller, needs_token=not is_watch
            ):  # a watch waits with the session for a new token
                reply = await perform(self, request)
        except NetworkError as error:
            is_named = isinstance(request, op.ToAgentOp) and isinstance(request.to, str) and not request.to.isdigit()
            if isinstance(error, RequestTimeout) and isinstance(request, op.RequestOp | op.StreamOp):
                name_function(self.caller.network, destination(str(request.to)), error, request.timeout_s)
            problem = problem_of(with_suggestions(self.caller, request.to, error) if is_named else error)
            reply = op.ErrorOp(problem.error, problem.text, number)
        except (Exception, asyncio.CancelledError) as error:
            if is_cancelled():
                raise
            self._background.failed(f"a client's {op.op_name(type(request).__name__)}", error)
            reply = op.ErrorOp("InternalError", f"{type(error).__name__}: see the gateway's log for details", number)
        finally:
            self._tasks.pop(number, None)
            self._watches.discard(number)
        if reply is not None:
            self._reply(number, reply)
            await self.buffer.flush()

    def _reply(self, number: int, reply: Struct) -> None:
        """Queue an answer without waiting for room, because the client's open operations limit the answers."""
        line = self._encode(reply)
        if self.buffer.size + len(line) > MAX_BUFFERED_BYTES and not isinstance(reply, op.ErrorOp):
            text = (
                f"slow consumer: {self.buffer.size} bytes are buffered for this client, with no room for {len(line)} "
                "more: read faster"
            )
            line = self._encode(op.ErrorOp("BufferFull", text, number))
        self.buffer.put(line)

    def _emit(self, outgoing: Struct) -> None:
        self.buffer.add(self._encode(outgoing))

    def _emit_ack(self, _: op.PingOp | None = None) -> None:
        self._acknowledged = self.received
        self.buffer.add_uncounted(self._encode(op.AckOp(self.received)))

    def _acknowledge(self, ack: op.AckOp) -> None:
        self.buffer.acknowledge(ack.count)
        self._emit_missed()

    def _cancel(self, cancel: op.CancelOp) -> None:
        task = self._tasks.pop(cancel.id, None)  # a task that has not started cannot remove itself
        if task is not None:
            task.cancel()

    async def _renew(self, request: op.TokenOp) -> Reply:
        self.use_token(request.token, self._address)
        return op.DoneOp(request.id, expires_in_s=self.expires_in_s)

    # -- messages of the client ----------------------------------------------------------------------------------------

    async def _request(self, request: op.RequestOp) -> Reply:
        to = self._destination(request)
        payload = for_request(self._network, to, check_content(request.text, request.data))
        timeout_s = request.timeout_s
        options = RequestOptions()
        if encoding := encoding_in(request, payload):
            options["encoding"] = encoding
        if request.idle_timeout_s is not None:
            options["idle_timeout_s"] = request.idle_timeout_s
        elif timeout_s is None:
            timeout_s = self._request_timeout_s
        if request.idempotent:
            options["idempotent"] = True
        if request.progress:
            options["on_progress"] = partial(self._emit_progress, request.id)
        sender = await self._current_sender()
        answer = await sender.request(to, payload, timeout_s=timeout_s, priority=request.priority, **options)
        check_size("the answer", answer.payload)
        text, data = content_of(answer.payload)
        return op.AnswerOp(request.id, str(answer.from_agent), text, data, **format_fields(self.codec, answer))

    def _emit_progress(self, number: int, progress: Progress) -> None:
        if not self.buffer.is_full:
            self._emit(op.ProgressOp(number, progress.fraction, progress.text))

    async def _stream(self, request: op.StreamOp) -> Reply:
        to = self._destination(request)
        payload = for_request(self._network, to, check_content(request.text, request.data))
        stream = (await self._current_sender()).stream(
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
                    await self.buffer.wait_for_room()
                    self._emit(op.ItemOp(request.id, *content_of(item)))
        finally:
            self._windows.pop(request.id, None)
        return op.EndOp(request.id)

    def _taken(self, taken: op.TakenOp) -> None:
        window = self._windows.get(taken.id)
        if window is not None:  # the stream may have ended meanwhile
            window.taken(taken.count)

    def _destination(self, request: op.ToAgentOp) -> int | Capability:
        return agents.checked_destination(self.caller, request.to, request.choice, request.key)

    async def _send(self, request: op.SendOp | op.BroadcastOp) -> Reply:
        to = self._destination(request) if isinstance(request, op.SendOp) else None
        payload = check_content(request.text, request.data)
        encoding = encoding_in(request, payload)
        durable = isinstance(request, op.SendOp) and request.durable
        sender = await self._current_sender()
        receipt = await agents.send_message(self.caller, sender, to, payload, encoding, request, durable=durable)
        return op.DoneOp(request.id, receipt.message_id)

    async def _publish(self, request: op.PublishOp) -> Reply:
        await prepare_publish(self.caller, request.group)
        payload = for_message(check_content(request.text, request.data))
        sender = await self._current_sender()
        receipt = await sender.publish(
            request.group,
            payload,
            key=request.key,
            priority=request.priority,
            durable=request.durable,
            encoding=encoding_in(request, payload),
        )
        return op.DoneOp(request.id, receipt.message_id)

    async def _join(self, request: op.JoinOp) -> Reply:
        act = act_to_join(request.queue)
        if not self.caller.may(act, request.group):  # a client that is refused needs no agent
            self.caller.decide(act, request.group)
        await self.register_agent()
        subscriptions = cast("ClientSubscriptions", self._subscriptions)
        await subscriptions.join(
            request.group,
            last=request.last,
            last_values=request.last_values,
            queue=request.queue,
            newest=request.newest,
        )
        return op.DoneOp(request.id)

    async def _leave(self, request: op.LeaveOp) -> Reply:
        if self._subscriptions is not None:
            await self._subscriptions.leave(request.group)
        return op.DoneOp(request.id)

    # -- messages to the client ----------------------------------------------------------------------------------------

    def _handle(self, message: AgentMessage) -> Awaitable[AgentMessage | None] | AsyncIterator[bytes] | None:
        if message.to_agent is None:
            return self._deliver_published(message) if self._may_receive(message) else None
        return self._items_of_client(message) if message.is_stream else self._deliver(message)

    def _may_receive(self, message: AgentMessage) -> bool:
        return self._subscriptions is None or self._subscriptions.may_receive(message.group)

    def _wants_newest(self, message: AgentMessage) -> bool:
        return self._subscriptions is not None and self._subscriptions.wants_newest(message.group)

    def _deliver_published(self, message: AgentMessage) -> Awaitable[None] | None:
        """Queue a published message. If there is no room, only count it, so that a slow client delays no publisher.

        For a conflating subscription, the handler lasts until the client has the message, so that the next one is the
        latest.
        """
        size = len(message.payload)
        is_newest = self._wants_newest(message)
        may_overdraw = (
            is_newest or message.priority >= MessagePriority.HIGH
        ) and self.buffer.size < MAX_BUFFERED_BYTES // 2
        if size > (op.MAX_NEWEST_BYTES if is_newest else op.MAX_PAYLOAD_BYTES):
            self._miss(message.group, 1)
        elif is_newest and not may_overdraw:
            return self._deliver_later(message)
        elif self.buffer.is_full and not may_overdraw:
            self._missed[message.group] += 1
        else:
            line = self._published.line(self.codec, message, is_newest=is_newest, with_details=self.wants_details)
            self.buffer.add(line)
            return self.buffer.acknowledged(line) if is_newest else None
        return None

    async def _deliver_later(self, message: AgentMessage) -> None:
        with suppress(ClientGone):
            await self.buffer.wait_for_room()
            if not self._may_receive(message):
                return
            delivery = self._deliver_published(message)
            if delivery is not None:
                await delivery

    def _miss(self, group: str | None, count: int) -> None:
        self._missed[group] += count
        self._emit_missed()

    def _emit_missed(self) -> None:
        """Report dropped messages as soon as there is room, before any newer message."""
        if not self._missed or self.buffer.is_full:
            return
        missed = self._missed
        self._missed = Counter()
        for group, count in missed.items():
            self._emit(op.MissedOp(count, group))

    async def _deliver(self, message: AgentMessage) -> AgentMessage:
        kind = "request" if message.message_type is MessageType.QUERY else "message"
        number, work = await self._begin_work(message, kind)
        try:
            return encoded_answer(await work.ended or b"", work.encoding)
        finally:
            self._finish_work(number)

    async def _items_of_client(self, message: AgentMessage) -> AsyncIterator[bytes]:
        number, work = await self._begin_work(message, "stream")
        try:
            async with aclosing(work.items(lambda count: self._emit(op.TakenOp(number, count)))) as items:
                async for item in items:
                    yield item
        finally:
            self._finish_work(number)

    async def _begin_work(self, message: AgentMessage, kind: str) -> tuple[int, ClientWork]:
        check_size("a message", message.payload)
        await self.buffer.wait_for_room()
        if not self._may_receive(message):
            raise GroupPaused(message.group)
        if self._agent is not None and self._agent.is_lasting and not self.caller.may(Act.OFFER, self.agent_id):
            raise ClientError(f"the receiver is no longer allowed to offer the agent id {self.agent_id}")
        self._last_work = number = self._last_work + 1
        work = self._works[number] = ClientWork(message, packs_text=expects_packed(self._network, message))
        text, data = content_of(message.payload)
        left_s = message.remaining_s
        self._emit(
            op.MessageOp(
                number,
                str(message.from_agent),
                message.sender_node or self._network.node_id,
                kind,
                text,
                data,
                message.group,
                message.key,
                left_s,
                message.offset,
                details=agents.message_details(message) if self.wants_details else None,
                **format_fields(self.codec, message),
            )
        )
        return number, work

    def _finish_work(self, number: int) -> None:
        work = self._works.pop(number)
        work.ended.cancel()  # a handler that was cancelled while it awaited the answer has done so already
        if work.ended.cancelled():  # the requester has given up
            self._emit(op.CancelOp(number))

    def _end_work(self, ended: op.AnswerOp | op.DoneOp | op.EndOp) -> None:
        work = self._works.get(ended.id)
        if work is None:  # the requester may have given up
            return
        answer = None
        if isinstance(ended, op.AnswerOp):
            answer = check_content(ended.text, ended.data)
            work.encoding = encoding_in(ended, answer)
            if work.packs_text and ended.data is None:
                answer = pack_text(ended.text, work.encoding)
                work.encoding = Encoding.PACKED
        work.end(answer)

    def _take_item(self, item: op.ItemOp) -> None:
        work = self._works.get(item.id)
        if work is not None:
            payload = check_content(item.text, item.data)
            work.add(pack_text(item.text, Encoding.JSON) if work.packs_text and item.data is None else payload)

    def _fail_work(self, failed: op.ErrorOp) -> None:
        work = self._works.get(failed.id or 0)
        if work is not None:
            work.end(error=ClientError(f"{failed.error}: {failed.text}" if failed.text else failed.error))

    def _progress(self, progress: op.ProgressOp) -> None:
        work = self._works.get(progress.id)
        if work is not None:
            self._background.spawn(self._forward_progress(work.message, progress))

    async def _forward_progress(self, message: AgentMessage, progress: op.ProgressOp) -> None:
        try:
            await message.progress(progress.fraction, progress.text)
        except UsageError as error:
            self._emit(op.ErrorOp("UsageError", f"progress: {error}"))

    # -- functions of the client ---------------------------------------------------------------------------------------

    async def _serve(self, request: op.ServeOp) -> Reply:
        calls: set[int] = set()
        invoke = partial(self._invoke, request, calls)
        function = ExternalFunction(
            self.caller, request.name, request.function, invoke, self._background, self._emit_paused
        )
        self._functions[function] = calls
        try:
            self._emit(op.ServingOp(request.id))
            return await asyncio.Future[Reply]()  # Only cancellation ends this op.
        finally:
            self._abort_calls(self._functions.pop(function))
            function.close()

    async def _invoke(
        self, served: op.ServeOp, calls: set[int], message: AgentMessage, arguments: bytes, on_end: Callable[[], None]
    ) -> AsyncGenerator[bytes]:
        self._last_work = number = self._last_work + 1
        work = self._works[number] = ClientWork(message)
        calls.add(number)
        try:
            if len(arguments) > op.MAX_PAYLOAD_BYTES:
                raise InvalidArguments(
                    f"{served.name}: the arguments have {len(arguments)} bytes, but the limit of a function that is "
                    f"served over a WebSocket is {op.MAX_PAYLOAD_BYTES}: send them in parts"
                )
            await self.buffer.wait_for_room()
            if not work.ended.done():
                sender = str(message.from_agent), message.sender_node or self._network.node_id
                kind = "stream" if served.function.stream else "request"
                text, data = content_of(arguments)
                left_s = message.remaining_s
                self._emit(op.MessageOp(number, *sender, kind, text, data, timeout_s=left_s, function=served.name))
            if not served.function.stream:
                yield await work.ended or b""
                return
            async with aclosing(work.items(lambda count: self._emit(op.TakenOp(number, count)))) as items:
                async for item in items:
                    yield item
        finally:
            calls.remove(number)
            self._finish_work(number)
            on_end()

    def _abort_calls(self, calls: set[int]) -> None:
        for number in sorted(calls):
            self._works[number].end(error=ExternalWorkerLost())
            self._emit(op.CancelOp(number))

    # -- nodes, agents and shared state --------------------------------------------------------------------------------

    async def _presence(self, request: op.PresenceOp) -> Reply:
        async with aclosing(visible_events(self.caller)) as events:
            async for event in events:
                await self.buffer.wait_for_room()
                agent = None if event.agent is None else op.agent_row(event.agent)
                self._emit(op.ChangeOp(request.id, event.kind, op.node_row(event.node), agent, event.reason))
        return op.EndOp(request.id)

    async def _watch(self, request: op.WatchOp) -> Reply:
        changes = self._state.watch_values(
            request.prefix, request.consistency, self.buffer.wait_for_room, with_conflicts=self.wants_details
        )
        async with aclosing(changes):
            async for found in changes:
                self._emit(self._value_op(request.id, found))
        return op.EndOp(request.id)

    async def _get(self, request: op.GetOp) -> Reply:
        key = request.key
        found = await self._state.read(key, request.consistency, with_conflicts=self.wants_details, with_other=True)
        return self._value_op(request.id, found)

    def _value_op(self, number: int, found: KeyState) -> op.ValueOp:
        if found.value is None:
            return op.ValueOp(number, found.key, other=found.other or None)
        details = found.details(_content_fields) if self.wants_details else None
        return op.ValueOp(number, found.key, *content_of(found.value.data), found.seen, found.other or None, details)

    async def _put(self, request: op.PutOp) -> Reply:
        data = check_content(request.text, request.data)
        # A write replaces the earlier ones of the same agent, which only a client that has chosen its id expects.
        agent_id = self._agent.agent_id if self._agent is not None and self._agent.is_lasting else 0
        written = await self._state.put(
            request.key, data, request.consistency, ttl_s=request.ttl_s, seen=request.seen, agent_id=agent_id
        )
        return op.ValueOp(request.id, request.key, seen=written.seen)

    async def _add(self, request: op.AddOp) -> Reply:
        value = await self._state.add(request.key, request.amount)
        return op.ValueOp(request.id, request.key, other={"counter": value})

    async def _delete(self, request: op.DeleteOp) -> Reply:
        await self._state.delete(request.key, request.consistency)
        return op.DoneOp(request.id)

    async def _keys(self, request: op.KeysOp) -> Reply:
        return op.KeyListOp(request.id, await self._state.keys(request.prefix))


_WATCHES: Final = (op.PresenceOp, op.WatchOp, op.ServeOp)
_ASYNC_HANDLERS: Final[Mapping[type, Callable[[ClientSession, Any], Awaitable[Reply]]]] = {  # operations with an answer
    op.TokenOp: ClientSession._renew,
    op.RequestOp: ClientSession._request,
    op.StreamOp: ClientSession._stream,
    op.SendOp: ClientSession._send,
    op.BroadcastOp: ClientSession._send,
    op.PublishOp: ClientSession._publish,
    op.JoinOp: ClientSession._join,
    op.LeaveOp: ClientSession._leave,
    op.ServeOp: ClientSession._serve,
    op.PresenceOp: ClientSession._presence,
    op.WatchOp: ClientSession._watch,
    op.GetOp: ClientSession._get,
    op.PutOp: ClientSession._put,
    op.AddOp: ClientSession._add,
    op.DeleteOp: ClientSession._delete,
    op.KeysOp: ClientSession._keys,
}
_SYNC_HANDLERS: Final[Mapping[type, Callable[[ClientSession, Any], None]]] = {  # ops that are handled at once
    op.AckOp: ClientSession._acknowledge,
    op.PingOp: ClientSession._emit_ack,
    op.CancelOp: ClientSession._cancel,
    op.AnswerOp: ClientSession._end_work,
    op.DoneOp: ClientSession._end_work,
    op.EndOp: ClientSession._end_work,
    op.ItemOp: ClientSession._take_item,
    op.ErrorOp: ClientSession._fail_work,
    op.TakenOp: ClientSession._taken,
    op.ProgressOp: ClientSession._progress,
}


def _content_fields(payload: bytes) -> dict[str, object]:
    text, data = content_of(payload)
    return {"data": data} if text is None else {"text": text}


def _id_of(line: Line) -> int | None:
    """The client's id of an op that is otherwise invalid. None for an op of a handler, whose id is the gateway's."""
    try:
        if isinstance(line, bytes):
            found = msgspec.msgpack.decode(line, type=_Numbered)
        elif fields := outline(line):
            found = msgspec.convert(fields, _Numbered)
        else:  # it is too long for an outline
            found = msgspec.json.decode(line, type=_Numbered)
    except (msgspec.DecodeError, RecursionError, UnicodeError):
        return None
    return None if found.op in {op.op_name(each.__name__) for each in op.HANDLER_OPS} else found.id


class _Numbered(Struct):
    """The fields that identify an op, for reading them from an invalid one."""

    id: int | None = None
    op: str = ""


class _WaitingOp(Struct):
    """What decides whether an op for the client may be sent."""

    op: str
    id: int | None = None
    group: str | None = None
    key: str = ""
    seen: msgspec.Raw = msgspec.Raw()
    other: msgspec.Raw = msgspec.Raw()


_decode_waiting: Final = msgspec.json.Decoder(_WaitingOp).decode
