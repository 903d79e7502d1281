"""Passes messages and calls of the mesh on to a WebSocket client, and returns its answers.

An *op* is one message of the WebSocket protocol (``messages.py``). A *conflating* subscription is one with ``newest``,
which skips messages that a newer one has superseded.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import cast

from zmesh import Agent, AgentMessage, Encoding, InvalidArguments, MessagePriority, MessageType, UsageError
from zmesh.base.model import encoded_answer
from zmesh.base.process.tasks import Tasks
from zmesh.frontend.authorization import Caller, act_to_join
from zmesh.frontend.errors import GONE, ClientError, ClientGone, ExternalWorkerLost, error_of_handler
from zmesh.frontend.events import BurstPool
from zmesh.frontend.topics import is_event
from zmesh.gateway.services import agents
from zmesh.gateway.services.external_functions import ExternalFunction
from zmesh.gateway.services.payloads import expects_packed, pack_text
from zmesh.gateway.services.subscriptions import ClientSubscriptions, GroupPaused
from zmesh.gateway.websocket import messages as op
from zmesh.gateway.websocket.flow_control import (
    MAX_BUFFERED_BYTES,
    ClientWork,
    EventBacklog,
    PublishedOpCache,
    ResumeBuffer,
    content_of,
)
from zmesh.gateway.websocket.messages import check_content, check_size, encoding_in, format_fields
from zmesh.gateway.websocket.operations import ClientSender, Reply
from zmesh.security import Act
from zmesh.topics.backend import SubscribeOptions


class WorkTable:
    """The messages and function calls that a client has yet to answer.

    Each is a ``ClientWork``. A handler adds one, sends the message to the client, awaits the outcome, and removes the
    work again. The outcome arrives as ops of the client, which the session passes to the ``receive_*`` methods.

    The gateway chooses the ids of the works, independently of the ids of the client's own ops.
    """

    def __init__(self, caller: Caller, buffer: ResumeBuffer, tasks: Tasks) -> None:
        self._caller = caller
        self._buffer = buffer
        self._tasks = tasks
        self._works: dict[int, ClientWork] = {}
        self._last_id = 0
        self._call_ids_by_function: dict[ExternalFunction, set[int]] = {}

    def add(self, work: ClientWork) -> int:
        """Register a message that the client must answer, and return its id. The caller must ``remove`` it later."""
        self._last_id += 1
        self._works[self._last_id] = work
        return self._last_id

    def remove(self, work_id: int) -> None:
        """Forget a message whose handler has ended. If the client has not answered it, cancel the client's work."""
        work = self._works.pop(work_id)
        # This has no effect if the client has answered, or if the handler was cancelled while it awaited the answer.
        work.outcome.cancel()
        # The requester has given up, so tell the client to stop.
        if work.outcome.cancelled():
            self._buffer.emit(op.CancelOp(work_id))

    def receive_answer(self, final_op: op.AnswerOp | op.DoneOp | op.EndOp) -> None:
        """Handle the client's final op for a message: its answer, its acknowledgement, or the end of its stream."""
        work = self._works.get(final_op.id)
        # The work is gone if the requester has given up.
        if work is None:
            return
        answer = None
        if isinstance(final_op, op.AnswerOp):
            answer = check_content(final_op.text, final_op.data)
            work.encoding = encoding_in(final_op, answer)
            # A Python requester that has sent MessagePack expects it back, so the client's text is converted.
            if work.packs_text and final_op.data is None:
                answer = pack_text(final_op.text, work.encoding)
                work.encoding = Encoding.PACKED
        work.end(answer)

    def receive_item(self, item: op.ItemOp) -> None:
        work = self._works.get(item.id)
        if work is not None:
            payload = check_content(item.text, item.data)
            work.add(pack_text(item.text, Encoding.JSON) if work.packs_text and item.data is None else payload)

    def receive_error(self, failed: op.ErrorOp) -> None:
        # Ids begin at 1, so an error without an id matches no work.
        self.abort(failed.id or 0, f"{failed.error}: {failed.text}" if failed.text else failed.error)

    def abort(self, work_id: int, reason: str) -> None:
        """Make the handler that waits for this work raise an error."""
        work = self._works.get(work_id)
        if work is not None:
            work.end(error=error_of_handler(work.message, reason))

    def close(self) -> None:
        for work in list(self._works.values()):
            work.end(error=ClientGone(GONE))

    def receive_progress(self, progress: op.ProgressOp) -> None:
        work = self._works.get(progress.id)
        if work is not None:
            self._tasks.spawn(self._forward_progress(work.message, progress))

    async def _forward_progress(self, message: AgentMessage, progress: op.ProgressOp) -> None:
        try:
            await message.progress(progress.fraction, progress.text)
        except UsageError as error:
            self._buffer.emit(op.ErrorOp("UsageError", f"progress: {error}"))

    # -- functions of the client ---------------------------------------------------------------------------------------

    async def serve(self, request: op.ServeOp) -> Reply:
        """Serve a function of the client in the mesh, until the client cancels the op."""
        call_ids: set[int] = set()
        invoke = partial(self._invoke, request, call_ids)
        function = ExternalFunction(
            self._caller, request.name, request.function, invoke, self._tasks, self._buffer.emit_refusal
        )
        self._call_ids_by_function[function] = call_ids
        try:
            self._buffer.emit(op.ServingOp(request.id))
            return await asyncio.Future[Reply]()  # Only cancellation ends this op.
        finally:
            self._abort_calls(self._call_ids_by_function.pop(function))
            function.close()

    async def _invoke(
        self,
        served: op.ServeOp,
        call_ids: set[int],
        message: AgentMessage,
        arguments: bytes,
        on_end: Callable[[], None],
    ) -> AsyncGenerator[bytes]:
        """Send one call to the client, and yield its results. ``call_ids`` has the function's running calls."""
        work = ClientWork(message)
        work_id = self.add(work)
        call_ids.add(work_id)
        try:
            if len(arguments) > op.MAX_PAYLOAD_BYTES:
                raise InvalidArguments(
                    f"{served.name}: the arguments have {len(arguments)} bytes, but the limit of a function that is "
                    f"served over a WebSocket is {op.MAX_PAYLOAD_BYTES}: send them in parts"
                )
            await self._buffer.wait_for_room()
            # The call may have been aborted during the wait.
            if not work.outcome.done():
                text, data = content_of(arguments)
                call = op.MessageOp(
                    id=work_id,
                    from_agent=str(message.from_agent),
                    node=message.sender_node or self._caller.network.node_id,
                    kind="stream" if served.function.stream else "request",
                    text=text,
                    data=data,
                    timeout_s=message.remaining_s,
                    function=served.name,
                )
                self._buffer.emit(call)
            if not served.function.stream:
                yield await work.outcome or b""
                return
            async with aclosing(work.items(lambda count: self._buffer.emit(op.TakenOp(work_id, count)))) as items:
                async for item in items:
                    yield item
        finally:
            call_ids.remove(work_id)
            self.remove(work_id)
            on_end()

    def _abort_calls(self, call_ids: set[int]) -> None:
        for work_id in sorted(call_ids):
            self._works[work_id].end(error=ExternalWorkerLost())
            self._buffer.emit(op.CancelOp(work_id))

    def withdraw_functions(self) -> None:
        """Stop serving the functions of a disconnected client until it returns, and fail their running calls."""
        for function, call_ids in self._call_ids_by_function.items():
            function.set_away(is_away=True)
            self._abort_calls(call_ids)

    def restore_functions(self) -> None:
        for function in self._call_ids_by_function:
            function.set_away(is_away=False)


class ClientReceiver:
    """The client's own agent and its subscriptions. The agent's handler turns each message into an op.

    Ops go into the *buffer*, where they stay until the client acknowledges them. While the buffer is full, the handler
    of a direct message waits, whereas a published message goes into the *backlog* (``flow_control.py``).
    """

    def __init__(
        self,
        caller: Caller,
        buffer: ResumeBuffer,
        tasks: Tasks,
        sender: ClientSender,
        works: WorkTable,
        published: PublishedOpCache,
        pool: BurstPool,
    ) -> None:
        self.agent: Agent | None = None  # A client that only sends has none.
        self.subscriptions: ClientSubscriptions | None = None
        # The client sets this with ``HelloOp.details``.
        self.wants_details = False
        self._caller = caller
        self._buffer = buffer
        self._tasks = tasks
        self._sender = sender
        self._works = works
        self._op_cache = published
        self.backlog = EventBacklog(buffer, pool, self._encode)

    async def register_agent(
        self, agent_id: int | str | None = None, capabilities: Sequence[str] = (), metadata: Mapping[str, str] = {}
    ) -> Agent:
        """Create the client's own agent, which receives messages. Raises ``NetworkError``."""
        if self.agent is not None:
            return self.agent
        agent = await agents.register_agent(self._caller, self._handle, agent_id, capabilities, metadata)
        self._sender.use(agent, is_own=True)
        self.agent = agent
        self.subscriptions = ClientSubscriptions(self._caller, agent, self._tasks, self._buffer.emit_refusal)
        agent.on_missed(lambda missed: self.backlog.miss(missed.group, missed.count))
        return agent

    async def join(self, request: op.JoinOp) -> Reply:
        act = act_to_join(request.queue)
        # Refuse the client first, so that no agent is registered in vain. ``decide`` raises ``Refused``.
        if not self._caller.may(act, request.group):
            self._caller.decide(act, request.group)
        await self.register_agent()
        subscriptions = cast("ClientSubscriptions", self.subscriptions)
        options = SubscribeOptions(
            request.group,
            queue=request.queue,
            newest=request.newest,
            last_values=request.last_values,
            durable=request.durable,
            last=request.last,
        )
        await subscriptions.join(options, partial(self._handle_durable, request.group))
        if request.newest:
            self.prune_backlog()
        return op.DoneOp(request.id)

    async def leave(self, request: op.LeaveOp) -> Reply:
        if self.subscriptions is not None:
            await self.subscriptions.leave(request.group)
            self.prune_backlog()
        return op.DoneOp(request.id)

    @property
    def agent_id(self) -> str:
        """The id of the client's agent, or "" if it has none."""
        return str(self.agent.agent_id) if self.agent is not None else ""

    def set_away(self, *, is_away: bool) -> None:
        """While the client is away, its agent is not chosen by capability, or in queues."""
        if self.subscriptions is not None:
            self.subscriptions.set_away(is_away=is_away)

    # -- the agent's handler -------------------------------------------------------------------------------------------

    def _handle(self, message: AgentMessage) -> Awaitable[AgentMessage | None] | AsyncIterator[bytes] | None:
        """Pass a message on to the client. One without ``to_agent`` was published or broadcast, and needs no answer."""
        if message.to_agent is None:
            return self._deliver_published(message) if self._may_receive(message) else None
        return self._deliver_stream_request(message) if message.is_stream else self._deliver_and_await_answer(message)

    def _handle_durable(self, pattern: str, message: AgentMessage) -> Awaitable[AgentMessage] | None:
        return self._deliver_and_await_answer(message, pattern) if is_event(message, pattern) else None

    def _may_receive(self, message: AgentMessage) -> bool:
        return self.subscriptions is None or self.subscriptions.may_receive(message.group)

    def _wants_newest(self, message: AgentMessage) -> bool:
        return self.subscriptions is not None and self.subscriptions.wants_newest(message.group)

    # -- published messages --------------------------------------------------------------------------------------------

    def _deliver_published(self, message: AgentMessage) -> Awaitable[None] | None:
        """Queue a published message. The handler does not wait for room, so that a slow client delays no publisher.

        For a conflating subscription, the handler lasts until the client has the message, so that the next one is the
        latest.
        """
        is_newest = self._wants_newest(message)
        max_bytes = op.MAX_NEWEST_BYTES if is_newest else op.MAX_PAYLOAD_BYTES
        if len(message.payload) > max_bytes:
            self.backlog.miss(message.group, 1)
            return None
        # The buffer counts as full long before ``MAX_BUFFERED_BYTES``. Conflated and urgent messages may still be added
        # then, up to half of that limit.
        has_reserve = self._buffer.size < MAX_BUFFERED_BYTES // 2

        if is_newest:
            if not has_reserve:
                return self._deliver_when_room(message)
            line = self._encode(message, is_newest=True)
            self._buffer.add(line)
            return self._buffer.wait_until_acknowledged(line)

        # An urgent message may pass the backlog, unless an earlier urgent one waits there.
        is_urgent = message.priority >= MessagePriority.HIGH
        may_overtake = is_urgent and has_reserve and not self.backlog.urgent_count
        is_congested = self._buffer.is_full or self.backlog.entries
        if is_congested and not may_overtake:
            self.backlog.add(message)
        else:
            self._buffer.add(self._encode(message))
        return None

    async def _deliver_when_room(self, message: AgentMessage) -> None:
        with suppress(ClientGone):
            await self._buffer.wait_for_room()
            if not self._may_receive(message):
                return
            delivery = self._deliver_published(message)
            if delivery is not None:
                await delivery

    def _encode(self, message: AgentMessage, *, is_newest: bool = False) -> op.Line:
        return self._op_cache.line(self._buffer.codec, message, is_newest=is_newest, with_details=self.wants_details)

    def prune_backlog(self) -> None:
        """Drop the waiting messages that the client no longer wants, or may no longer receive."""
        self.backlog.retain(self._keeps_backlog_of)
        self.backlog.drain_soon()

    def _keeps_backlog_of(self, group: str | None) -> bool:
        subscriptions = self.subscriptions
        if group is None or subscriptions is None:
            return True
        is_wanted = subscriptions.covers(group) and not subscriptions.wants_newest(group)
        return is_wanted and self._caller.may(Act.WATCH, group)

    # -- messages that the client must answer --------------------------------------------------------------------------

    async def _deliver_and_await_answer(self, message: AgentMessage, subscription: str = "") -> AgentMessage:
        """Send a message to the client, and return its answer. ``subscription`` is a durable group's pattern."""
        kind = "request" if message.message_type is MessageType.QUERY else "message"
        work_id, work = await self._begin_work(message, kind, subscription)
        try:
            return encoded_answer(await work.outcome or b"", work.encoding)
        finally:
            self._works.remove(work_id)

    async def _deliver_stream_request(self, message: AgentMessage) -> AsyncIterator[bytes]:
        """Send a request for a stream to the client, and yield the items that it sends back."""
        work_id, work = await self._begin_work(message, "stream")
        try:
            async with aclosing(work.items(lambda count: self._buffer.emit(op.TakenOp(work_id, count)))) as items:
                async for item in items:
                    yield item
        finally:
            self._works.remove(work_id)

    async def _begin_work(self, message: AgentMessage, kind: str, subscription: str = "") -> tuple[int, ClientWork]:
        """Send a message that the client must answer. Returns its id, and the work that receives the answer."""
        check_size("a message", message.payload)
        await self._buffer.wait_for_room()
        if not self._may_receive(message):
            raise GroupPaused(message.group)
        has_chosen_id = self.agent is not None and self.agent.is_lasting
        if has_chosen_id and not self._caller.may(Act.OFFER, self.agent_id):
            raise ClientError(f"the receiver is no longer allowed to offer the agent id {self.agent_id}")
        work = ClientWork(message, packs_text=expects_packed(self._caller.network, message))
        work_id = self._works.add(work)
        text, data = content_of(message.payload)
        self._buffer.emit(
            op.MessageOp(
                id=work_id,
                from_agent=str(message.from_agent),
                node=message.sender_node or self._caller.network.node_id,
                kind=kind,
                text=text,
                data=data,
                group=message.group,
                key=message.key,
                timeout_s=message.remaining_s,
                offset=message.offset,
                subscription=subscription,
                details=agents.message_details(message) if self.wants_details else None,
                **agents.durable_fields(message),
                **format_fields(self._buffer.codec, message),
            )
        )
        return work_id, work
