"""The session of a WebSocket client: its token, its reconnections, and the dispatch of its ops.

An *op* is one message of the protocol (``messages.py``). A session can outlast several connections. It puts the ops for
the client into a ``ResumeBuffer`` (``flow_control.py``), which sends them over the current connection
(``endpoint.py``).

A ``Line`` is one encoded op: ``str`` for JSON, or ``bytes`` for MessagePack.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import aclosing
from typing import Any, Final

import msgspec
from msgspec import Struct

from zmesh import Agent, UsageError
from zmesh.base.model import now_ms
from zmesh.frontend.authorization import Caller
from zmesh.frontend.json_input import salvage_fields
from zmesh.frontend.state import ClientState, KeyState
from zmesh.gateway.services.functions import visible_events
from zmesh.gateway.services.gateway import Gateway
from zmesh.gateway.websocket import messages as op
from zmesh.gateway.websocket.delivery import ClientReceiver, WorkTable
from zmesh.gateway.websocket.flow_control import (
    BUFFER_BYTES,
    MAX_BUFFERED_BYTES,
    PublishedOpCache,
    ResumeBuffer,
    content_of,
)
from zmesh.gateway.websocket.messages import Codec, Line, check_content
from zmesh.gateway.websocket.operations import ClientSender, OpenOps, Perform, Reply
from zmesh.security import Act

# This limits the unacknowledged ops: each side must send an ``ack`` after it has received this many.
UNACKNOWLEDGED: Final = 64


class ClientSession:
    """One client of the WebSocket, across all its connections. Use it only on the network's event loop.

    ``receive`` dispatches each op of the client by two tables. An op with an answer, such as ``request`` or ``watch``,
    runs as a task of ``OpenOps``. The others, such as ``ack``, are handled at once. ``ClientSender`` sends the client's
    messages, ``ClientReceiver`` passes messages on to it, and ``WorkTable`` takes its answers to those. The session
    itself handles tokens, reconnections, and the ops on shared state.
    """

    def __init__(
        self, gateway: Gateway, caller: Caller, address: str, sender: Agent, codec: Codec, published: PublishedOpCache
    ) -> None:
        """``sender`` is the agent that sends for clients without an agent of their own."""
        self._gateway = gateway
        self._address = address
        # The session needs its own copy, because each new token changes it.
        caller = caller.copy()
        self.caller = caller
        self.codec = codec
        self.buffer = ResumeBuffer(codec, gateway.tasks)
        # These count the client's ops that have arrived, and those that the gateway has acknowledged.
        self.received = 0
        self._acknowledged = 0
        # This is true if the client's rights have changed since it last resumed.
        self._needs_filtering = False
        self._state = ClientState(caller)
        self._open_ops = OpenOps(caller, self.buffer, gateway.tasks)
        self._sender = ClientSender(gateway, caller, sender, self.buffer, self._open_ops)
        self.works = WorkTable(caller, self.buffer, gateway.tasks)
        self.receiver = ClientReceiver(
            caller, self.buffer, gateway.tasks, self._sender, self.works, published, gateway.burst_pool
        )
        self._async_handlers: Mapping[type, Perform] = {
            op.TokenOp: self._renew,
            op.RequestOp: self._sender.request,
            op.StreamOp: self._sender.stream,
            op.SendOp: self._sender.send,
            op.BroadcastOp: self._sender.send,
            op.PublishOp: self._sender.publish,
            op.ClearRetainedOp: self._sender.clear_retained,
            op.JoinOp: self.receiver.join,
            op.LeaveOp: self.receiver.leave,
            op.ServeOp: self.works.serve,
            op.PresenceOp: self._presence,
            op.WatchOp: self._watch,
            op.GetOp: self._get,
            op.PutOp: self._put,
            op.AddOp: self._add,
            op.DeleteOp: self._delete,
            op.KeysOp: self._keys,
        }
        self._sync_handlers: Mapping[type, Callable[[Any], None]] = {
            op.AckOp: self._acknowledge,
            op.PingOp: self._emit_ack,
            op.CancelOp: self._open_ops.cancel,
            op.TakenOp: self._sender.taken,
            op.AnswerOp: self.works.receive_answer,
            op.DoneOp: self.works.receive_answer,
            op.EndOp: self.works.receive_answer,
            op.ItemOp: self.works.receive_item,
            op.ErrorOp: self.works.receive_error,
            op.ProgressOp: self.works.receive_progress,
        }
        self._stop_listening = caller.listen(self._rights_changed)

    def use_token(self, token: str, address: str) -> None:
        """Continue with this token. All open ops are checked again.

        Raises ``Refused`` if it does not allow the client's capabilities and groups, and then changes nothing.
        """
        caller = self._gateway.caller(token, self.caller.frontend, address)
        if self.receiver.subscriptions is not None and not caller.has_same_token(self.caller):
            self.receiver.subscriptions.check_for(caller)
        if self.receiver.agent is not None and caller.name != self.caller.name:
            self.receiver.agent.metadata = {**self.receiver.agent.metadata, "token": caller.name}
        if self.receiver.agent is None and not caller.has_same_token(self.caller):
            # The agent that sends for this client belongs to the old token, and must be replaced before the next send.
            self._sender.is_outdated = True
        self._address = address
        self.caller.renew(caller)

    def _rights_changed(self) -> None:
        self._needs_filtering = True
        self.buffer.retain(self._may_be_sent)
        self.receiver.prune_backlog()

    def _may_be_sent(self, line: Line) -> bool:
        """Whether the client may still get an op that has waited. Answers stay: their requests were allowed."""
        outgoing = msgspec.msgpack.decode(line, type=_WaitingOp) if isinstance(line, bytes) else _decode_json_op(line)
        if outgoing.op == "published":
            return outgoing.group is None or self.caller.may(Act.WATCH, outgoing.group)
        is_from_watch = outgoing.op == "value" and outgoing.id in self._open_ops.watches
        # ``seen`` is the vector clock of the key's value, and ``other`` has its CRDTs, such as a counter. An op with
        # neither only says that the key has no value, and may always be sent.
        has_contents = bool(outgoing.seen or outgoing.other)
        if is_from_watch and has_contents:
            return self._state.may_read(outgoing.key)
        return True

    def resume(self, received: int) -> None:
        """Continue after a reconnection. ``received`` is the number of ops that the client has.

        Raises ``UsageError``.
        """
        self.buffer.resume(received)
        # Ops that were sent but have not arrived are waiting again, and must pass the new rights too.
        if self._needs_filtering:
            self._needs_filtering = False
            self.buffer.retain(self._may_be_sent)
        self.receiver.backlog.drain_soon()
        self.receiver.set_away(is_away=False)
        self.works.restore_functions()

    @property
    def expires_in_s(self) -> float:
        """The remaining lifetime of the token."""
        return (self.caller.expires_ms - now_ms()) / 1000

    async def close(self) -> None:
        """Close the agent, and cancel all open operations."""
        self._stop_listening()
        if self.receiver.subscriptions is not None:
            self.receiver.subscriptions.close()
        self.works.withdraw_functions()
        self.buffer.close()
        self.receiver.backlog.close()
        self.works.close()
        await self._open_ops.close()
        if self.receiver.agent is None:
            self._gateway.release(self._sender.agent)
        else:
            members = self.receiver.subscriptions.durable_agents.values() if self.receiver.subscriptions else ()
            await asyncio.gather(*(each.close() for each in (self.receiver.agent, *members)))

    # -- ops of the client ---------------------------------------------------------------------------------------------

    def receive(self, received: Line) -> None:
        """Execute the ops in a message from the client.

        Raises ``Unauthenticated`` or ``UsageError`` if the connection must be closed.
        """
        self.caller.check_valid()
        try:
            for line in self.codec.split(received):
                self._receive(line)
                # Stop early, because one message can have millions of invalid ops, each of which gets an error longer
                # than itself.
                if self.is_overflowing:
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
        # This also catches ``ValidationError``, which is a subclass.
        except msgspec.DecodeError as error:
            self.received += 1
            self.buffer.emit(op.ErrorOp("UsageError", f"{error}: {line[:80]!r}", _id_of(line)))
            return
        kind = type(request)
        # Acknowledgements and pings are not counted, because they are not acknowledged themselves.
        if kind is not op.AckOp and kind is not op.PingOp:
            self.received += 1
        perform = self._async_handlers.get(kind)
        if perform is not None:
            self._open_ops.begin(request, perform)
            return
        handle = self._sync_handlers.get(kind)
        if handle is None:
            # Only an op that opens a connection is in neither table, because ``endpoint.py`` handles it.
            raise UsageError(f"{op.op_name(kind.__name__)!r} must be sent first, and only once per connection")
        try:
            handle(request)
        # The error has no id, because the client would mistake the gateway's id for one of its own.
        except UsageError as error:
            if isinstance(request, op.HANDLER_OPS):
                self.works.abort(request.id or 0, str(error))
            self.buffer.emit(op.ErrorOp("UsageError", f"{op.op_name(kind.__name__)}: {error}"))

    def _emit_ack(self, _: op.PingOp | None = None) -> None:
        self._acknowledged = self.received
        self.buffer.add_uncounted(self.codec.encode(op.AckOp(self.received)))

    def _acknowledge(self, ack: op.AckOp) -> None:
        self.buffer.acknowledge(ack.count)
        self.receiver.backlog.drain_soon()

    async def _renew(self, request: op.TokenOp) -> Reply:
        self.use_token(request.token, self._address)
        return op.DoneOp(request.id, expires_in_s=self.expires_in_s)

    # -- nodes, agents and shared state --------------------------------------------------------------------------------

    async def _presence(self, request: op.PresenceOp) -> Reply:
        async with aclosing(visible_events(self.caller)) as events:
            async for event in events:
                await self.buffer.wait_for_room()
                agent = None if event.agent is None else op.agent_row(event.agent)
                self.buffer.emit(op.ChangeOp(request.id, event.kind, op.node_row(event.node), agent, event.reason))
        return op.EndOp(request.id)

    async def _watch(self, request: op.WatchOp) -> Reply:
        changes = self._state.watch_values(
            request.prefix, request.consistency, self.buffer.wait_for_room, with_conflicts=self.receiver.wants_details
        )
        async with aclosing(changes):
            async for found in changes:
                self.buffer.emit(self._value_op(request.id, found))
        return op.EndOp(request.id)

    async def _get(self, request: op.GetOp) -> Reply:
        key = request.key
        found = await self._state.read(
            key, request.consistency, with_conflicts=self.receiver.wants_details, with_other=True
        )
        return self._value_op(request.id, found)

    def _value_op(self, number: int, found: KeyState) -> op.ValueOp:
        if found.value is None:
            return op.ValueOp(number, found.key, other=found.other or None)
        details = found.details(_content_fields) if self.receiver.wants_details else None
        text, data = content_of(found.value.data)
        return op.ValueOp(number, found.key, text, data, found.seen, found.other or None, details)

    async def _put(self, request: op.PutOp) -> Reply:
        data = check_content(request.text, request.data)
        # A write in an agent's name replaces that agent's earlier writes. Only a client that has chosen its agent's id
        # expects that, so other clients write without an agent.
        agent = self.receiver.agent
        agent_id = agent.agent_id if agent is not None and agent.is_lasting else 0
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


def _content_fields(payload: bytes) -> dict[str, object]:
    text, data = content_of(payload)
    return {"data": data} if text is None else {"text": text}


def _id_of(line: Line) -> int | None:
    """The client's id of an op that is otherwise invalid. None for an op of a handler, whose id is the gateway's."""
    try:
        if isinstance(line, bytes):
            found = msgspec.msgpack.decode(line, type=_Numbered)
        elif fields := salvage_fields(line):
            found = msgspec.convert(fields, _Numbered)
        else:  # The line is too long for ``salvage_fields``.
            found = msgspec.json.decode(line, type=_Numbered)
    except msgspec.DecodeError, RecursionError, UnicodeError:
        return None
    handler_ops = {op.op_name(kind.__name__) for kind in op.HANDLER_OPS}
    return None if found.op in handler_ops else found.id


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


_decode_json_op: Final = msgspec.json.Decoder(_WaitingOp).decode
