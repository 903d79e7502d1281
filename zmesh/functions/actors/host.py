"""``ActorHost``: the part of an actor class that one node serves (docs/spec/14-functions.md).

Each node that serves the class is a *host*, and each key belongs to one host, its *owner*. A call can arrive at any
host, which forwards it to the owner if necessary. The owner runs the calls that may change a key one at a time, each in
a *turn*: it loads the state, runs the method, stores the changes, and then replies. Read-only calls need no turn.

Suppose that a call that changes a key arrives at host A, and that host B owns the key::

    on A:  _receive -> _forward
    on B:  _receive_forwarded -> _run -> _run_in_turn -> _run_and_commit

If the key has just left B, then B answers with ``_NotOwner``. A waits for the new owner, and tries again.
"""

from __future__ import annotations

from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from types import MethodType
from typing import Any, Final, NamedTuple

import msgspec

from zmesh.base.incidents import IncidentKind
from zmesh.base.model import ACTOR_KEY
from zmesh.base.process.loop import finished
from zmesh.base.process.tracebacks import remote_traceback, set_remote_traceback
from zmesh.coordinator.coordination import start_router, stop_router
from zmesh.coordinator.keyed.client import MAX_KEY_BYTES
from zmesh.coordinator.keyed.router import KeyRouter
from zmesh.coordinator.keyed.runner import NOT_HERE, KeyedRunner
from zmesh.coordinator.keyed.turns import AgentKey, DeadlockProbe
from zmesh.errors import (
    MAYBE_APPLIED,
    ExpectedError,
    HandledElsewhere,
    HandlerFailed,
    InvalidArguments,
    LockLost,
    MessageTooLarge,
    MinorityPartition,
    NetworkError,
    PeerLost,
    Refused,
    RequestTimeout,
    StoreFull,
    UnknownAgent,
    UsageError,
)
from zmesh.functions.actors.deadlocks import PROBE, key_of
from zmesh.functions.actors.events import check_event, publish_events
from zmesh.functions.actors.server import MethodServer
from zmesh.functions.actors.state import ActorState, Draft, StateCodec
from zmesh.functions.catalog import DESCRIBE
from zmesh.functions.context import ActorCall, PlainCall
from zmesh.functions.decorator import ActorOptions
from zmesh.functions.middleware import MiddlewareChain
from zmesh.functions.server import BROADCAST, FunctionServer
from zmesh.messaging.agent import Agent
from zmesh.messaging.denials import mark_denied
from zmesh.messaging.mailboxes.handlers import CANCELLED
from zmesh.messaging.outbox import ReceivedMessage
from zmesh.messaging.pending_requests import is_receiver_missing
from zmesh.node_interface import NodeParts
from zmesh.security.policy.rules import Act
from zmesh.serialization.encoding import PACKED_MARK
from zmesh.state.api.timeouts import TIMEOUT_S
from zmesh.state.protocol.chunks import MAX_VALUE_BYTES

# The error type with which a host declines a forwarded call that it has not begun.
NOT_OWNER: Final = "zmesh.NotOwner"
# How long a call waits for a silent owner, and a call without a deadline for any owner. A lease expires much sooner.
OWNER_TIMEOUT_S: Final = 30.0
# How many items of a forwarded stream may wait in the forwarding node.
FORWARDED_AHEAD: Final = 64
# State of this size is reported, so that operators learn of the limit before calls fail.
LARGE_STATE_BYTES: Final = 12 * 1024 * 1024


class ForwardedCall(msgspec.Struct, array_like=True):
    """A call on its way from the host that has received it to the owner of its key."""

    method: str
    key: str
    caller: str
    payload: bytes


class _Method(NamedTuple):
    server: MethodServer
    is_read_only: bool


class _NotOwner(ExpectedError):
    """The call has not begun, because its key belongs to another node or to none."""

    def __init__(self) -> None:
        super().__init__(NOT_OWNER, "")


class ActorHost:
    """Serves the methods of one actor class.

    A host retries a call only while it is certain that no owner has started it. If an owner may have started the call,
    a failure of the mesh reaches the caller as ``PeerLost``. In contrast, ``MinorityPartition`` and ``UnknownAgent``
    mean that the state is unchanged.
    """

    # ``start`` sets these three. The router finds a key's owner, the runner runs the turns of this node's keys, and the
    # agent exchanges forwarded calls with other hosts.
    _router: KeyRouter
    _runner: KeyedRunner
    agent: Agent

    def __init__(
        self,
        cls: type,
        options: ActorOptions,
        node: NodeParts,
        network: object,
        middleware: MiddlewareChain | None,
    ) -> None:
        """Prepare a server for each method. Raises ``UsageError`` if the class cannot be served."""
        self.name = options.name
        self._idle_s = options.idle_s
        self._node = node
        self._runtime = node.plane.runtime
        self._codec = StateCodec(cls)
        self._methods: dict[str, _Method] = {}
        for function, method_options in options.methods:
            # Binding the function to the class hides ``self`` from its signature. Each call supplies the instance.
            server = MethodServer(MethodType(function, cls), method_options, self._runtime, network, middleware)
            self._methods[server.name] = _Method(server, method_options.read_only)
        # Each method has an agent of its own, which receives the callers' requests.
        self.agents: dict[FunctionServer, Agent] = {}
        # These agents pass topic events to the actor's methods, and are closed with the host.
        self.subscribers: list[Agent] = []
        # This says why the policy forbids this node to serve the actor, or is "" if the policy allows it.
        self._denial = ""

    async def start(self) -> None:
        """Take a share of the keys, and announce the methods. Closing ``agent`` stops both."""
        node = self._node
        self._router, self.agent = await start_router(
            node.coordination, self.name, ActorState, self._idle_s, self._receive_forwarded
        )
        self._runner = self._router.runner
        self._runtime.tasks.supervise(f"host of {self.name}", self._stop_when_closed)
        try:
            for name, method in self._methods.items():
                metadata = method.server.metadata | {ACTOR_KEY: "read" if method.is_read_only else "write"}
                handler: Any = partial(self._receive, method)
                agent = node.agent_manager.register(
                    agent_id=None,
                    capabilities=[name],
                    handler=handler,
                    metadata=metadata,
                    health=None,
                    weight=1,
                    name=f"actor {name}",
                )
                # All keys share this mailbox. Remove its concurrency limit, so that a slow key cannot block the others.
                node.plane.mailboxes[agent.agent_id].calls.make_multiplexed()
                self.agents[method.server] = agent
        except NetworkError:
            await self.agent.close()
            raise
        self._runtime.access.on_policy.append(self._apply_policy)
        self._apply_policy()

    def _apply_policy(self) -> None:
        """Withdraw the methods while this node may not offer the actor, since it can neither run nor forward calls."""
        access = self._runtime.access
        is_allowed = access.may_offer(self._runtime.node_id, self.name)
        denial = "" if is_allowed else access.explain(self._runtime.node_id, Act.OFFER, self.name)
        if denial != self._denial:
            self._denial = denial
            for server, agent in self.agents.items():
                with suppress(NetworkError):  # The agent may be closed.
                    agent.capabilities = [server.name] if is_allowed else []
                    mark_denied(agent.metadata, self.name, denial)

    async def _stop_when_closed(self) -> None:
        async for _ in self._node.registry.watch():
            if self.agent.agent_id not in self._node.plane.mailboxes:
                with suppress(ValueError):  # The start has failed.
                    self._runtime.access.on_policy.remove(self._apply_policy)
                for agent in (*self.subscribers, *self.agents.values()):
                    await agent.close()
                await stop_router(self._node.coordination, self._router)
                return

    # -- finding the owner ---------------------------------------------------------------------------------------------

    async def _receive(self, method: _Method, message: ReceivedMessage) -> Any:
        """Handle a call of a method: run it here, or forward it to the key's owner. Retry while the key moves."""
        payload = message.payload
        is_broadcast_to_all = message.message_type is BROADCAST and message.group is None
        is_query = payload[:1] == DESCRIBE  # A ``PROBE`` begins with this byte too.
        if is_query or is_broadcast_to_all:
            return await self._answer_control_message(method, message)

        key = key_of(payload) or self._checked_key(method, payload)
        encoded_key = key.encode()
        if not 0 < len(encoded_key) <= MAX_KEY_BYTES:
            raise InvalidArguments.at(method.server.name, "key", f"it must have 1 to {MAX_KEY_BYTES} bytes")

        call = ActorCall(key, message.sender_node or "", method.is_read_only)
        waiting_since = None
        while True:
            if self._denial:
                raise self._not_applied(call, UnknownAgent(self._denial))
            owner = self._router.owner_of(encoded_key)
            try:
                if owner == self.agent.agent_id:
                    return await self._run(method.server, message, call)
                if owner:
                    return await self._forward(owner, method.server, message, call)
            except _NotOwner:
                pass
            # The key has no owner or has just moved. The call has not begun, so a retry is safe.
            waiting_since = waiting_since or self._runtime.clock()
            await self._wait_for_owner(message, call, self._runtime.clock() - waiting_since)

    async def _wait_for_owner(self, message: ReceivedMessage, call: ActorCall, waited_s: float) -> None:
        if waited_s >= OWNER_TIMEOUT_S and message.remaining_s is None:
            raise self._not_applied(call, RequestTimeout(f"no node has accepted it for {OWNER_TIMEOUT_S:g} s"))
        try:
            await self._router.wait_for_owner(call.key.encode(), waited_s)
        except (MinorityPartition, UnknownAgent) as error:
            raise self._not_applied(call, error) from None

    async def _forward(
        self, owner: int, server: MethodServer, message: ReceivedMessage, call: ActorCall
    ) -> bytes | None:
        """Pass a call to its owner, and the outcome back. The request inherits the deadline and the cancellation."""
        payload = msgspec.msgpack.encode(ForwardedCall(server.name, call.key, call.caller, message.payload))
        options: dict[str, Any] = {"priority": message.priority, "idle_timeout_s": OWNER_TIMEOUT_S}
        if server.signature.takes_context:
            report = PlainCall(message, server.threads, server.step_threads, ()).report
            options["on_progress"] = lambda progress: report(progress.fraction, progress.text)

        # Each error is converted, so that the caller gets its class, and not a ``HandlerFailed`` of this host.
        try:
            if message.is_stream:
                items = self.agent.stream(owner, payload, ahead=FORWARDED_AHEAD, **options)
                return await server.send_or_join(message, items)
            return (await self.agent.request(owner, payload, **options)).payload
        except InvalidArguments as error:
            raise InvalidArguments(str(error)) from None
        except MinorityPartition as error:
            raise _for_caller(type(error), str(error)) from None
        except RequestTimeout:
            raise _for_caller(RequestTimeout, f"{AgentKey(self.name, call.key)} did not answer in time") from None
        except (PeerLost, UnknownAgent) as error:
            if is_receiver_missing(error):
                raise _NotOwner from None
            raise self._maybe_applied(call, error) from None
        except HandlerFailed as error:
            raise self._relayed(call, error) from None

    async def _answer_control_message(self, method: _Method, message: ReceivedMessage) -> Any:
        """Answer a deadlock probe. The method's server handles requests for its description, and broadcasts."""
        if not message.payload.startswith(PROBE):
            return await method.server.handler(message)
        probe = msgspec.msgpack.decode(message.payload.removeprefix(PROBE), type=DeadlockProbe)
        return msgspec.msgpack.encode(await self._router.find_cycle(probe))

    def _checked_key(self, method: _Method, payload: bytes) -> str:
        """Decode all arguments of a call in which ``key_of`` has found no key, in order to raise a precise error."""
        try:
            return str(method.server.signature.read_arguments(payload)["key"])
        except InvalidArguments as error:
            hint = f". {self.name} is an actor, and the key selects its instance" if error.path == "key" else ""
            raise InvalidArguments(f"{error}{hint}") from None

    # -- on the owner --------------------------------------------------------------------------------------------------

    def _receive_forwarded(self, message: Any) -> bytes | Coroutine[Any, Any, bytes | None]:
        """Handle a call that another host has forwarded, or a deadlock probe.

        Only hosts may forward calls, because this node trusts the caller's name in the message.
        """
        if message.message_type is BROADCAST:
            return b""
        if not self.agents:  # ``start`` has not registered the methods yet.
            raise _NotOwner
        try:
            forwarded = msgspec.msgpack.decode(message.payload, type=ForwardedCall)
        except msgspec.DecodeError:  # It is a deadlock probe.
            return self._runner.answer(message)
        if not self._runtime.access.may_offer(message.sender_node, self.name):
            raise Refused(f"the node {message.sender_node} may not offer {self.name}, so it cannot forward its calls")
        method = self._methods.get(forwarded.method)
        if method is None:
            raise UsageError(
                f"{AgentKey(self.name, forwarded.key)} is on {self._runtime.node_id}, whose code has no method "
                f"{forwarded.method}: deploy the same code to all nodes that serve {self.name}"
            )
        # Unwrap the call in place: the server reads the arguments from the message that it replies to.
        message.payload = forwarded.payload
        return self._run(method.server, message, ActorCall(forwarded.key, forwarded.caller, method.is_read_only))

    def _run(
        self, server: MethodServer, message: ReceivedMessage, call: ActorCall
    ) -> Coroutine[Any, Any, bytes | None]:
        """Run a call on this node. Raises ``_NotOwner`` if this node does not own the key."""
        if not call.is_read_only:
            return self._run_in_turn(server, message, call)
        # The runner's "agent" for a key is that key's ``ActorState``.
        state: Any = self._runner.agent_of(call.key.encode())
        if state is None:
            raise _NotOwner
        if state.cached is None:
            return self._load_and_read(server, message, call, state)
        call.instance = self._codec.decode(state.cached)
        return server.run(message, call)

    async def _load_and_read(
        self, server: MethodServer, message: ReceivedMessage, call: ActorCall, state: ActorState
    ) -> bytes | None:
        call.instance = self._codec.decode(await self._load(call, state))
        return await server.run(message, call)

    async def _load(self, call: ActorCall, state: ActorState) -> bytes:
        try:
            return await state.load()
        except MinorityPartition as error:
            raise self._not_applied(call, error) from None

    async def _run_in_turn(self, server: MethodServer, message: ReceivedMessage, call: ActorCall) -> bytes | None:
        """Wait for the key's turn, and run a method in it.

        The method's exceptions are raised only after the turn, so that the runner does not report them as failures of a
        keyed agent.
        """
        failures: list[Exception] = []

        async def handle(state: Any) -> bytes | None:
            try:
                return await self._run_and_commit(server, message, call, state)
            except Exception as error:  # noqa: BLE001  # It is raised below.
                failures.append(error)
                return None

        try:
            answer = await self._runner.answer_with(message, call.key.encode(), handle)
        except MinorityPartition as error:
            lease_lost = PeerLost("its node lost its lease, because it was cut off or its event loop was blocked")
            raise self._maybe_applied(call, lease_lost if error.case == "cut_off" else error) from None
        if failures:
            # Popping the error avoids a reference cycle, because its traceback refers to this frame.
            raise failures.pop()
        if answer == NOT_HERE:
            raise _NotOwner
        # The runner's answer begins with a status byte. Nothing follows it if the reply was sent as a stream.
        return answer[1:] or None

    async def _run_and_commit(
        self, server: MethodServer, message: ReceivedMessage, call: ActorCall, state: ActorState
    ) -> bytes | None:
        """Run a method with its middleware, serialize its result, and only then store its changes."""
        stored = await self._load(call, state) if state.cached is None else state.cached
        draft = Draft(self._codec, stored)
        # The method changes ``call.instance``, and may also set ``call.deletes_state`` or add to ``call.events``.
        call.instance = draft.instance
        reply = await server.run(message, call)

        # Store nothing if the caller has given up. The method may have returned anyway, because it blocked the event
        # loop or caught its cancellation.
        if message.is_cancelled:
            raise _for_caller(RequestTimeout, f"{AgentKey(self.name, call.key)} did not answer in time")

        data = b"" if call.deletes_state else draft.encode()
        is_changed = data != stored
        if is_changed:
            self._check_size(call, len(PACKED_MARK) + len(data))
        for event in call.events:
            check_event(self._runtime, self.agents[server].agent_id, event)
        if is_changed or call.events:
            # The turn lasts until the commit has ended, even if the caller gives up meanwhile.
            error = await finished(self._commit(call, state, data, is_changed=is_changed))
            if error is not None:
                raise error
        return reply

    async def _commit(self, call: ActorCall, state: ActorState, data: bytes, *, is_changed: bool) -> Exception | None:
        """Store the state if it has changed, and then publish the call's events.

        Returns the error instead of raising it, because nobody would retrieve it after a cancellation.
        """
        try:
            if is_changed:
                # Only a write that grows the store needs room in the store's size budget.
                budget = self._router.store.budget
                needed_bytes = len(data) if budget.is_growth(state.cached or None, data) else 0
                with await budget.admit(needed_bytes, TIMEOUT_S) as refusal:
                    if refusal:
                        return self._not_applied(call, StoreFull(refusal))
                    await state.save(self._runner.states, data)
        except LockLost:
            return self._not_applied(call, MinorityPartition("its node lost the key while the method was running"))
        except (Refused, RuntimeError) as error:
            # Nothing was stored. ``save`` raises ``RuntimeError`` if the state has changed in the store meanwhile.
            return error
        except NetworkError as error:
            return self._maybe_applied(call, error)
        if call.events:
            await publish_events(self._runtime, AgentKey(self.name, call.key), call.events)
        return None

    def _check_size(self, call: ActorCall, size: int) -> None:
        if size < LARGE_STATE_BYTES:
            return
        reason = (
            f"the state of {AgentKey(self.name, call.key)} needs {size:,} bytes, and the limit is 16 MiB: "
            "remove old entries, or split the data over several keys"
        )
        self._runtime.incidents.report(IncidentKind.ACTOR_STATE_LARGE, source=self.name, reason=reason)
        if size > MAX_VALUE_BYTES:
            raise MessageTooLarge(reason)

    # -- errors --------------------------------------------------------------------------------------------------------

    def _not_applied(self, call: ActorCall, cause: NetworkError) -> ExpectedError:
        return _for_caller(type(cause), f"{AgentKey(self.name, call.key)} is unavailable and unchanged: {cause}")

    def _maybe_applied(self, call: ActorCall, cause: NetworkError) -> ExpectedError:
        doubt = MAYBE_APPLIED.format(actor=AgentKey(self.name, call.key))
        return _for_caller(PeerLost, doubt + str(cause).removeprefix(doubt))

    def _relayed(self, call: ActorCall, failure: HandlerFailed) -> Exception:
        """The exception that gives the caller the same failure as the owner has sent."""
        if failure.error_type == NOT_OWNER:
            return _NotOwner()
        if failure.is_expected:
            return ExpectedError(failure.error_type, failure.error_text, failure.details)
        if failure.error_type == CANCELLED:
            return self._maybe_applied(call, failure)
        # A reply names the exception's class, so create a class with the original name.
        kind: type[Exception] = type(failure.error_type, (HandledElsewhere,), {})
        relayed = kind(failure.error_text)
        set_remote_traceback(relayed, remote_traceback(failure))
        return relayed


def _for_caller(kind: type[NetworkError], text: str) -> ExpectedError:
    """A reply that the caller raises as an error of this class, and not as ``HandlerFailed``."""
    return ExpectedError(f"zmesh.{kind.__name__}", text)
