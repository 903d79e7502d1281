"""The sessions of the gateway's WebSocket clients. A client may be an agent, and its session outlives its connections.

``Session`` carries out the ops of a client, and does not depend on WebSockets. It puts ops for the client into a
``ResumeBuffer`` (``flow.py``), which sends them over the present connection (``websocket.py``).
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, Final, TypeAlias, TypeVar, cast

import msgspec
from msgspec import Struct

from zmesh import (
    Agent,
    AgentMessage,
    Capability,
    ConcurrentWrites,
    ConsistencyLevel,
    DistributedState,
    Fence,
    LockLost,
    MessageType,
    NetworkError,
    Progress,
    Refused,
    RequestOptions,
    UsageError,
)
from zmesh.gateway import protocol as op
from zmesh.gateway.access import Gateway, ValueChanged
from zmesh.gateway.flow import (
    BUFFER_BYTES,
    GONE,
    ClientError,
    ClientGone,
    ClientWork,
    PublishedLines,
    ResumeBuffer,
    StreamWindow,
    content_of,
)
from zmesh.gateway.nesting import for_json, outline
from zmesh.gateway.protocol import Codec, Line, check_content, check_size
from zmesh.model import destination, now_ms
from zmesh.process.tasks import is_cancelled
from zmesh.security import Act

T = TypeVar("T")

MOST_BYTES: Final = 8 * BUFFER_BYTES  # an answer that would exceed this is replaced by an error
UNACKNOWLEDGED: Final = 64  # the other side must acknowledge at least after so many ops
MAX_OPEN: Final = 256  # requests, streams, subscriptions and writes that one client may have open


Reply: TypeAlias = Struct | None  # None: the operation has already sent its answer


class Session:
    """One client: its agent in the mesh, and its open operations. For the network's event loop."""

    def __init__(self, gateway: Gateway, token: str, speaker: Agent, codec: Codec, published: PublishedLines) -> None:
        """``speaker`` is the agent that sends for clients without an agent of their own. Raises ``NotLetIn``."""
        self._network = network = gateway.network
        self._caller_with = gateway.caller
        self._background = gateway.tasks
        self._token = token
        self._caller = gateway.caller(token)
        self._capabilities: tuple[str, ...] = ()
        self._groups: dict[str, str | None] = {}  # that the client has joined, with its queue in each
        self._is_away = False
        self._moving = asyncio.Lock()  # held while the agent leaves its queues, or joins them again
        self.codec = codec
        self._published = published
        self._encode = codec.encode
        self._request_timeout_s = network.config.request_timeout_s
        self.buffer = ResumeBuffer(codec, gateway.tasks)
        self.received = 0  # the number of the client's ops
        self._acknowledged = 0  # of those, the acknowledged ones
        self._speaker = speaker
        self._agent: Agent | None = None  # the client's own agent, if it has one
        self._tasks: dict[int, asyncio.Task[None]] = {}  # by the client's id
        self._windows: dict[int, StreamWindow] = {}  # of streams to the client, by the same id
        self._works: dict[int, ClientWork] = {}  # by the gateway's id
        self._last_work = 0
        self._missed: Counter[str | None] = Counter()  # by group

    async def be_agent(self, capabilities: Sequence[str] = (), metadata: Mapping[str, str] | None = None) -> Agent:
        """Create the client's own agent, which receives messages. Raises ``NetworkError``."""
        if self._agent is not None:
            return self._agent
        for capability in capabilities:
            self._caller.check(Act.OFFER, capability)
        self._capabilities = tuple(capabilities)
        self._speaker = self._agent = agent = await self._network.register_agent(
            capabilities=capabilities, metadata={**(metadata or {}), "token": self._caller.name}, handler=self._handle
        )
        agent.on_missed(lambda missed: self._miss(missed.group, missed.count))
        return agent

    @property
    def agent_id(self) -> str:
        """The id of the client's agent, or "" if it has none."""
        return str(self._agent.agent_id) if self._agent is not None else ""

    def show(self, token: str | None = None) -> None:
        """Check a new token, or for None the last one, against everything that the client has open.

        Raises ``Refused``, and then changes nothing.
        """
        token = self._token if token is None else token
        caller = self._caller_with(token)
        for capability in self._capabilities:
            caller.check(Act.OFFER, capability)
        for group in self._groups:
            caller.check(Act.SUBSCRIBE, group)
        self._caller, self._token = caller, token

    def withdraw(self) -> None:
        """Stop choosing the client's agent by capability, and in queues, while the client is disconnected."""
        self._set_away(is_away=True)
        if self._agent is not None and self._capabilities and self._network.is_joined:
            self._agent.capabilities = ()

    def _set_away(self, *, is_away: bool) -> None:
        if is_away != self._is_away and any(self._groups.values()):
            self._background.spawn(self._update_queues())
        self._is_away = is_away

    async def _update_queues(self) -> None:
        """The last member of a queue stays, so that the messages wait for its return."""
        async with self._moving:
            for group, queue in list(self._groups.items()):
                if self._agent is None or queue is None or self._groups.get(group) != queue:
                    continue
                with suppress(NetworkError):  # the session has ended, or a new policy forbids the group
                    if not self._is_away:
                        await self._agent.join_group(group, queue=queue)
                    elif len(self._network.registry.members((group, queue))) > 1:
                        await self._agent.leave_group(group)

    def resume(self, received: int) -> None:
        """Continue after a reconnection. ``received`` is the number of ops that the client has.

        Raises ``UsageError``.
        """
        self.buffer.resume(received)
        self._tell_missed()
        self._set_away(is_away=False)
        if self._agent is not None and self._agent.capabilities != self._capabilities:
            self._agent.capabilities = self._capabilities

    @property
    def expires_in_s(self) -> float:
        """The remaining lifetime of the token."""
        return (self._caller.expires_ms - now_ms()) / 1000

    async def close(self) -> None:
        """Close the agent, and cancel all open operations."""
        self.buffer.close()
        for work in list(self._works.values()):
            work.end(error=ClientGone(GONE))
        tasks = list(self._tasks.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._agent is not None:
            await self._agent.close()

    # -- ops of the client ---------------------------------------------------------------------------------------------

    def receive(self, received: Line) -> None:
        """Carry out the ops in a message from the client. Raises ``UsageError`` if the connection must be closed."""
        try:
            lines = self.codec.split(received)
        except msgspec.DecodeError as error:
            raise UsageError(str(error)) from None
        for line in lines:
            self._receive(line)
        if self.received - self._acknowledged >= UNACKNOWLEDGED:
            self._tell_received()

    def _receive(self, line: Line) -> None:
        try:
            request = self.codec.decode(line)
        except msgspec.DecodeError as error:  # includes ValidationError
            self.received += 1
            self._tell(op.ErrorOp("UsageError", f"{error}: {line[:80]!r}", _id_of(line)))
            return
        kind = type(request)
        if kind is not op.AckOp and kind is not op.PingOp:
            self.received += 1
        perform = _PERFORM.get(kind)
        if perform is not None:
            self._begin(request, perform)
            return
        carry_out = _CARRY_OUT.get(kind)
        if carry_out is None:
            raise UsageError(f"{op.word_of(kind.__name__)!r} comes first, and once for each connection")
        try:
            carry_out(self, request)
        except UsageError as error:  # without an id, because it would be one of the gateway's ids
            if isinstance(request, op.OF_HANDLERS) and (work := self._works.get(request.id or 0)) is not None:
                work.end(error=ClientError(str(error)))
            self._tell(op.ErrorOp("UsageError", f"{op.word_of(kind.__name__)}: {error}"))

    def _begin(self, request: Any, perform: Callable[[Session, Any], Awaitable[Reply]]) -> None:
        if request.id in self._tasks:
            text = f"id {request.id} is in use: count up, and use no id again"
            self._tell(op.ErrorOp("UsageError", text, request.id))
        elif len(self._tasks) >= MAX_OPEN:
            text = f"{MAX_OPEN} requests and subscriptions of this connection are open: wait until one has ended"
            self._tell(op.ErrorOp("TooManyOpen", text, request.id))
        else:
            self._tasks[request.id] = self._background.spawn(self._run(request, perform), "an op of a client")

    async def _run(self, request: Any, perform: Callable[[Session, Any], Awaitable[Reply]]) -> None:
        number = request.id
        try:
            reply = await perform(self, request)
        except NetworkError as error:
            reply = op.ErrorOp(type(error).__name__, str(error), number)
        except (Exception, asyncio.CancelledError) as error:
            if is_cancelled():
                raise
            self._background.failed(f"a client's {op.word_of(type(request).__name__)}", error)
            reply = op.ErrorOp("InternalError", f"{type(error).__name__}: the gateway's log has more", number)
        finally:
            self._tasks.pop(number, None)
        if reply is not None:
            self._reply(number, reply)
            await self.buffer.flush()

    def _reply(self, number: int, reply: Struct) -> None:
        """Queue an answer without waiting for room, because the client's open operations limit the answers."""
        line = self._encode(reply)
        if self.buffer.size + len(line) > MOST_BYTES and not isinstance(reply, op.ErrorOp):
            text = f"{self.buffer.size} bytes wait for this client, with no room for {len(line)} more: read faster"
            line = self._encode(op.ErrorOp("BufferFull", text, number))
        self.buffer.put(line)

    def _tell(self, told: Struct) -> None:
        self.buffer.add(self._encode(told))

    def _tell_received(self, _: op.PingOp | None = None) -> None:
        self._acknowledged = self.received
        self.buffer.add_uncounted(self._encode(op.AckOp(self.received)))

    def _acknowledge(self, ack: op.AckOp) -> None:
        self.buffer.acknowledge(ack.count)
        self._tell_missed()

    def _cancel(self, cancel: op.CancelOp) -> None:
        task = self._tasks.pop(cancel.id, None)  # a task that has not started cannot remove itself
        if task is not None:
            task.cancel()

    async def _renew(self, request: op.TokenOp) -> Reply:
        self.show(request.token)
        return op.DoneOp(request.id, expires_in_s=self.expires_in_s)

    # -- messages of the client ----------------------------------------------------------------------------------------

    async def _request(self, request: op.RequestOp) -> Reply:
        to, payload = self._destination(request), check_content(request.text, request.data)
        timeout_s, options = request.timeout_s, RequestOptions()
        if request.idle_timeout_s is not None:
            options["idle_timeout_s"] = request.idle_timeout_s
        elif timeout_s is None:
            timeout_s = self._request_timeout_s
        if request.idempotent:
            options["idempotent"] = True
        if request.progress:
            options["on_progress"] = partial(self._tell_progress, request.id)
        answer = await self._speaker.request(to, payload, timeout_s=timeout_s, priority=request.priority, **options)
        check_size("the answer", answer.payload)
        text, data = content_of(answer.payload)
        return op.AnswerOp(request.id, str(answer.from_agent), text, data)

    def _tell_progress(self, number: int, progress: Progress) -> None:
        if not self.buffer.is_full:
            self._tell(op.ProgressOp(number, progress.fraction, progress.text))

    async def _stream(self, request: op.StreamOp) -> Reply:
        stream = self._speaker.stream(
            self._destination(request),
            check_content(request.text, request.data),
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
                    await self.buffer.room()
                    self._tell(op.ItemOp(request.id, *content_of(item)))
        finally:
            self._windows.pop(request.id, None)
        return op.EndOp(request.id)

    def _taken(self, taken: op.TakenOp) -> None:
        window = self._windows.get(taken.id)
        if window is not None:  # the stream may have ended meanwhile
            window.taken(taken.count)

    def _destination(self, request: op.ToAgentOp) -> int | Capability:
        """The destination of a message, if the client may send there. Raises ``Refused``."""
        to = request.to if isinstance(request.to, int) else destination(request.to)
        if isinstance(to, int):
            self._caller.check(Act.SEND, to)
            return to
        self._caller.check(Act.ASK, to.name)
        return Capability(to.name, request.choice, request.key)

    async def _send(self, request: op.SendOp) -> Reply:
        receipt = await self._speaker.send(
            self._destination(request),
            check_content(request.text, request.data),
            priority=request.priority,
            ttl_ms=request.ttl_ms,
            durable=request.durable,
        )
        return op.DoneOp(request.id, receipt.message_id)

    async def _publish(self, request: op.PublishOp) -> Reply:
        self._caller.check(Act.PUBLISH, request.group)
        payload = check_content(request.text, request.data)
        receipt = await self._speaker.publish(request.group, payload, key=request.key, durable=request.durable)
        return op.DoneOp(request.id, receipt.message_id)

    async def _join(self, request: op.JoinOp) -> Reply:
        self._caller.check(Act.SUBSCRIBE, request.group)
        agent = await self.be_agent()
        await agent.join_group(request.group, last=request.last, last_values=request.last_values, queue=request.queue)
        self._groups[request.group] = request.queue
        return op.DoneOp(request.id)

    async def _leave(self, request: op.LeaveOp) -> Reply:
        if self._agent is not None:
            await self._agent.leave_group(request.group)
        self._groups.pop(request.group, None)
        return op.DoneOp(request.id)

    # -- messages to the client ----------------------------------------------------------------------------------------

    def _handle(self, message: AgentMessage) -> Awaitable[bytes | None] | AsyncIterator[bytes] | None:
        if message.to_agent is None:
            self._hand_published(message)
            return None
        return self._items_of_client(message) if message.is_stream else self._hand_over(message)

    def _hand_published(self, message: AgentMessage) -> None:
        """Queue a published message. If there is no room, only count it, so that a slow client delays no publisher."""
        if self.buffer.is_full:
            self._missed[message.group] += 1
        else:
            self.buffer.add(self._published.line(self.codec, message))

    def _miss(self, group: str | None, count: int) -> None:
        self._missed[group] += count
        self._tell_missed()

    def _tell_missed(self) -> None:
        """Report dropped messages as soon as there is room, before any newer message."""
        if not self._missed or self.buffer.is_full:
            return
        missed, self._missed = self._missed, Counter()
        for group, count in missed.items():
            self._tell(op.MissedOp(count, group))

    async def _hand_over(self, message: AgentMessage) -> bytes | None:
        kind = "request" if message.message_type is MessageType.QUERY else "message"
        number, work = await self._begin_work(message, kind)
        try:
            return await work.ended
        finally:
            self._leave_work(number)

    async def _items_of_client(self, message: AgentMessage) -> AsyncIterator[bytes]:
        number, work = await self._begin_work(message, "stream")
        try:
            async with aclosing(work.items(lambda count: self._tell(op.TakenOp(number, count)))) as items:
                async for item in items:
                    yield item
        finally:
            self._leave_work(number)

    async def _begin_work(self, message: AgentMessage, kind: str) -> tuple[int, ClientWork]:
        check_size("a message", message.payload)
        await self.buffer.room()
        self._last_work = number = self._last_work + 1
        work = self._works[number] = ClientWork(message)
        text, data = content_of(message.payload)
        left_s = message.remaining_s
        self._tell(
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
            )
        )
        return number, work

    def _leave_work(self, number: int) -> None:
        work = self._works.pop(number)
        work.ended.cancel()  # a handler that was cancelled while it awaited the answer has done so already
        if work.ended.cancelled():  # the requester has given up
            self._tell(op.CancelOp(number))

    def _end_work(self, ended: op.AnswerOp | op.DoneOp | op.EndOp) -> None:
        work = self._works.get(ended.id)
        if work is not None:  # the requester may have given up
            work.end(check_content(ended.text, ended.data) if isinstance(ended, op.AnswerOp) else None)

    def _take_item(self, item: op.ItemOp) -> None:
        work = self._works.get(item.id)
        if work is not None:
            work.add(check_content(item.text, item.data))

    def _fail_work(self, failed: op.ErrorOp) -> None:
        work = self._works.get(failed.id or 0)
        if work is not None:
            work.end(error=ClientError(f"{failed.error}: {failed.text}" if failed.text else failed.error))

    def _progress(self, progress: op.ProgressOp) -> None:
        work = self._works.get(progress.id)
        if work is not None:
            self._background.spawn(self._pass_on(work.message, progress))

    async def _pass_on(self, message: AgentMessage, progress: op.ProgressOp) -> None:
        try:
            await message.progress(progress.fraction, progress.text)
        except UsageError as error:
            self._tell(op.ErrorOp("UsageError", f"progress: {error}"))

    # -- nodes, agents and shared state --------------------------------------------------------------------------------

    async def _presence(self, request: op.PresenceOp) -> Reply:
        async with _closing(self._network.registry.watch()) as events:
            async for event in events:
                await self.buffer.room()
                agent = None if event.agent is None else op.agent_row(event.agent)
                self._tell(op.ChangeOp(request.id, event.kind, op.node_row(event.node), agent, event.reason))
        return op.EndOp(request.id)

    async def _watch(self, request: op.WatchOp) -> Reply:
        if request.consistency is ConsistencyLevel.STRONG:
            return await self._watch_strong(request)
        async with _closing(self._network.state.watch(request.prefix)) as keys:
            async for key in keys:
                if self._caller.may(Act.READ, key):
                    await self.buffer.room()
                    with suppress(Refused, ConcurrentWrites):  # an unreadable key must not hide the others
                        self._tell(await self._value(request.id, key))
        return op.EndOp(request.id)

    async def _watch_strong(self, request: op.WatchOp) -> Reply:
        key = request.prefix
        self._caller.check(Act.READ, key)
        async with _closing(self._network.state.strong(key).watch()) as values:
            async for _ in values:
                await self.buffer.room()
                self._tell(await self._get(op.GetOp(request.id, key, ConsistencyLevel.STRONG)))
        return op.EndOp(request.id)

    async def _get(self, request: op.GetOp) -> op.ValueOp:
        self._caller.check(Act.READ, request.key)
        if request.consistency is ConsistencyLevel.EVENTUAL:
            return await self._value(request.id, request.key)
        found = await self._network.state.get(request.key, consistency=request.consistency)
        return op.ValueOp(request.id, request.key) if found is None else _value_op(request.id, found)

    async def _value(self, number: int, key: str) -> op.ValueOp:
        """Everything that a key holds."""
        found = await self._network.state.get(key)
        value = op.ValueOp(number, key) if found is None else _value_op(number, found)
        others = await self._network.state.contents(key)
        others.pop("versioned", None)
        value.other = {kind: for_json(each) for kind, each in others.items()} or None
        return value

    async def _put(self, request: op.PutOp) -> Reply:
        self._caller.check(Act.WRITE, request.key)
        key, seen, data = request.key, request.seen, check_content(request.text, request.data)
        state = self._network.state
        if request.consistency is ConsistencyLevel.STRONG:
            fence = None if seen is None else Fence(key, seen.get("strong", 0))
            try:
                revision = await state.strong(key).put(data, ttl_s=request.ttl_s, fence=fence)
            except LockLost:
                raise ValueChanged(f"{key!r} was changed meanwhile: read it again") from None
            return op.ValueOp(request.id, key, seen={"strong": revision})
        replaced = None if seen is None else DistributedState(state_id=key, agent_id=0, vector_clock=seen)
        written = await state.put(key, data, consistency=request.consistency, ttl_s=request.ttl_s, seen=replaced)
        await state.flushed()
        return op.ValueOp(request.id, key, seen=written.vector_clock)

    async def _add(self, request: op.AddOp) -> Reply:
        self._caller.check(Act.WRITE, request.key)
        state, counter = self._network.state, self._network.state.counter(request.key)
        await counter.add(request.amount)
        await state.flushed()
        value = await counter.value() if state.may_read(request.key) else None  # some nodes may write but not read
        return op.ValueOp(request.id, request.key, other={"counter": value})

    async def _delete(self, request: op.DeleteOp) -> Reply:
        self._caller.check(Act.WRITE, request.key)
        await self._network.state.delete(request.key, consistency=request.consistency)
        await self._network.state.flushed()
        return op.DoneOp(request.id)

    async def _keys(self, request: op.KeysOp) -> Reply:
        keys = await self._network.state.keys(request.prefix)
        return op.KeyListOp(request.id, [key for key in keys if self._caller.may(Act.READ, key)])


_PERFORM: Final[Mapping[type, Callable[[Session, Any], Awaitable[Reply]]]] = {  # operations with an answer
    op.TokenOp: Session._renew,
    op.RequestOp: Session._request,
    op.StreamOp: Session._stream,
    op.SendOp: Session._send,
    op.PublishOp: Session._publish,
    op.JoinOp: Session._join,
    op.LeaveOp: Session._leave,
    op.PresenceOp: Session._presence,
    op.WatchOp: Session._watch,
    op.GetOp: Session._get,
    op.PutOp: Session._put,
    op.AddOp: Session._add,
    op.DeleteOp: Session._delete,
    op.KeysOp: Session._keys,
}
_CARRY_OUT: Final[Mapping[type, Callable[[Session, Any], None]]] = {  # ops that are carried out at once
    op.AckOp: Session._acknowledge,
    op.PingOp: Session._tell_received,
    op.CancelOp: Session._cancel,
    op.AnswerOp: Session._end_work,
    op.DoneOp: Session._end_work,
    op.EndOp: Session._end_work,
    op.ItemOp: Session._take_item,
    op.ErrorOp: Session._fail_work,
    op.TakenOp: Session._taken,
    op.ProgressOp: Session._progress,
}


def _closing(iterator: AsyncIterator[T]) -> aclosing[AsyncGenerator[T]]:
    """End a watch with the block, not at its garbage collection."""
    return aclosing(cast("AsyncGenerator[T]", iterator))


def _value_op(number: int, found: DistributedState) -> op.ValueOp:
    text, data = content_of(found.data)
    return op.ValueOp(number, found.state_id, text, data, found.vector_clock)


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
    return None if found.op in {op.word_of(each.__name__) for each in op.OF_HANDLERS} else found.id


class _Numbered(Struct):
    id: int | None = None
    op: str = ""
