"""Agents that are addressed by a key, such as an account's number: ``Coordination.keyed``.

This module sends requests to those agents. Keys are hashed into *slots*, and each slot is owned by one *host*, which is
a node that runs the agents. ``table.py`` tracks the owners, ``host.py`` takes and hands over this node's slots, and
``runner.py`` runs this node's agents.

Slots move between hosts, so a request may reach a host that no longer serves its key. That host answers ``NOT_HERE``,
and the sender tries again until it finds the next owner.
"""

from __future__ import annotations

import asyncio
import re
from collections import OrderedDict
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final
from zlib import crc32

import msgspec

from zmesh.base.model import AgentMessage
from zmesh.base.process.loop import finished
from zmesh.base.process.tasks import Tasks
from zmesh.base.public import exported_from
from zmesh.coordinator.keyed.host import KeyedHost
from zmesh.coordinator.keyed.runner import NOT_HERE, Factory, KeyedAgent, KeyedRunner
from zmesh.coordinator.keyed.table import SLOTS, HostEntry, Slot, SlotTable, slot_of
from zmesh.coordinator.keyed.turns import TURN, AgentKey, Cycle, DeadlockProbe, unless_deadlocked
from zmesh.errors import (
    CUT_OFF,
    HandlerFailed,
    MinorityPartition,
    NetworkError,
    NotJoined,
    PeerLost,
    RequestTimeout,
    UsageError,
)
from zmesh.messaging.agent import Agent
from zmesh.messaging.pending_requests import DEADLINE, is_receiver_missing
from zmesh.messaging.runtime import NodeRuntime
from zmesh.messaging.validation import check_seconds
from zmesh.state.api.locks import checked_lock_name, checked_lock_ttl
from zmesh.state.api.timeouts import marking_user_timeout
from zmesh.state.strong.store import ANSWER_S, StrongStore

__all__ = ["IDLE_S", "Factory", "KeyedAgent", "KeyedAgents"]

MAX_KEY_BYTES: Final = 255
# By default, an agent ends after this time without a message.
IDLE_S: Final = 300.0
# A leaving node answers late requests with ``NOT_HERE`` for this long.
SETTLE_S: Final = 0.25
# Agents that remain after a leaving node's timeout get this much more time to stop.
LAST_STOP_S: Final = 3.0
# A request whose slot is moving is retried at this interval, or as soon as the table changes.
WAIT_S: Final = 0.05
# Requests fail only once the Raft store has been unavailable for this long, because its node may be restarting.
ABSENT_S: Final = 3.0
# By default, a host buffers 64 times this much for each sending node, so one busy key leaves room for the others.
KEY_WINDOW_BYTES: Final = 256 * 1024
# Each request counts this much in addition to its size, so that about 256 small requests fill the window.
REQUEST_OVERHEAD_BYTES: Final = 1024
# The first byte of a host's answer has this value if the agent has handled the request. The result follows.
SERVED_BYTE: Final = 0
# A request begins with one byte for the length of its key, and then the key. Length 0 introduces a ``DeadlockProbe``.
LENGTH_PREFIXES: Final = [bytes((size,)) for size in range(MAX_KEY_BYTES + 1)]


def _encode_key(key: object) -> bytes:
    """Encode a key. Raises ``UsageError``."""
    try:
        data = key.encode() if isinstance(key, str) else b""
    except UnicodeEncodeError:
        data = b""
    if not 0 < len(data) <= MAX_KEY_BYTES:
        raise UsageError(f"a key must be a string of 1 to {MAX_KEY_BYTES} bytes, not {key!r:.80}")
    return data


class KeyWindows:
    """Limits the bytes of this node's unanswered requests for each key, which is that key's *window*.

    On each host, one ordinary agent receives the requests for all keys, so one busy key could fill the buffer of all.
    Instead, a request waits here while ``KEY_WINDOW_BYTES`` of its window are in use.

    Requests wait only while their window is full, so a new request that finds room overtakes none.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        # By key: the bytes in use. An empty window has no entry.
        self.used: dict[str, int] = {}
        # By key: the requests that wait for room, with their sizes.
        self.queued: dict[str, OrderedDict[asyncio.Future[None], int]] = {}

    async def acquire(self, key: str, size: int, deadline: float) -> bool:
        """Take room in the window of a key, in the order of the calls. Returns False if the deadline comes first."""
        if (used := self.used.get(key, 0)) < KEY_WINDOW_BYTES:
            self.used[key] = used + size
            return True
        admitted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        queue = self.queued.setdefault(key, OrderedDict())
        queue[admitted] = size
        try:
            async with asyncio.timeout(deadline - self._clock()):
                await admitted
        except (TimeoutError, asyncio.CancelledError) as error:
            queue.pop(admitted, None)
            # If the request was admitted just before it was interrupted, give its room back.
            if admitted.done() and not admitted.cancelled():
                self.release(key, size)
            if isinstance(error, TimeoutError):
                return False
            raise
        return True

    def release(self, key: str, size: int) -> None:
        self.admit_queued(key, self.used.pop(key) - size)

    def admit_queued(self, key: str, used: int) -> None:
        """Admit queued requests to a key's window, after the caller has popped its entry from ``self.used``.

        ``used`` bytes are still in use. The entry is put back unless the window ends up empty.
        """
        if (queue := self.queued.get(key)) is not None:
            while queue and used < KEY_WINDOW_BYTES:
                admitted, size = queue.popitem(last=False)
                if not admitted.done():
                    admitted.set_result(None)
                    used += size
            if not queue:
                del self.queued[key]
        if used:
            self.used[key] = used


class StoreOutage:
    """Times an outage of the Raft store, during which slots cannot move.

    ``store.absence`` holds the reason for an outage, and is empty while the store is available.
    """

    def __init__(self, store: StrongStore, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._began_at = clock()
        self._is_ongoing = bool(store.absence)

    def update(self, absence: str) -> None:
        """Record a change of ``store.absence``. A new reason does not restart an ongoing outage."""
        if not self._is_ongoing:
            self._began_at = self._clock()
        self._is_ongoing = bool(absence)

    def duration_s(self) -> float:
        """How long the ongoing outage has lasted."""
        return self._clock() - self._began_at


@exported_from("zmesh")
class KeyedAgents:
    """Agents with a key each: ``await accounts.request("alice", b"pay 5")``. ``Coordination.keyed`` returns them."""

    def __init__(
        self,
        name: str,
        factory: Factory | None,
        store: StrongStore,
        process: str,
        ttl_s: float,
        idle_s: float,
        request_timeout_s: float,
        trust_s: float,
        is_gone: Callable[[str], bool],
        has_ended: Callable[[str], bool],
        runtime: NodeRuntime,
    ) -> None:
        """Internal. ``process`` is this node's name and incarnation. Raises ``UsageError``.

        ``trust_s`` is how long each renewal of this node's lease is valid (see ``leases.py``). No requests are sent to
        a process for which ``is_gone`` returns True. Its lease is revoked once ``has_ended`` returns True as well.

        ``factory`` creates the agent for a key. Without one, this node only sends requests, and is no host.
        """
        self.name = checked_lock_name(name)
        """The name of these agents, which is the same on all nodes."""
        self._store = store
        self._clock = runtime.clock
        self._incidents = runtime.incidents
        self._agent_names = runtime.agent_names
        self._process = process
        self._ttl_s = checked_lock_ttl(ttl_s)
        self._validity_s = trust_s
        self._has_ended = has_ended
        self._request_timeout_s = request_timeout_s
        self._table = SlotTable(name, store, is_gone)
        self._slots = self._table.slots
        self._runner = None if factory is None else KeyedRunner(self._table, factory, store, runtime, idle_s)
        self.answer: Callable[[AgentMessage], bytes | Coroutine[Any, Any, bytes]]
        """Internal. The handler of the agent that is passed to ``begin``."""
        self.answer = (lambda _message: NOT_HERE) if self._runner is None else self._runner.answer
        self._host: KeyedHost | None = None
        self._agent: Agent | None = None
        self._windows = KeyWindows(self._clock)
        self._outage = StoreOutage(store, self._clock)
        # The section "draining and leaving" explains these stages of a shutdown.
        self._is_leaving = False
        self._is_closing = False
        self._is_closed = False
        self._tasks = Tasks(runtime.incidents)

    # -- requests ------------------------------------------------------------------------------------------------------

    async def request(
        self, key: str, payload: bytes = b"", *, timeout_s: float | None = None, idempotent: bool = False
    ) -> AgentMessage:
        """Send a request to the agent with this key, and return its answer. The agent is started if necessary.

        Args:
            key: Selects the agent. The request waits while that agent moves to another node.
            payload: The bytes to send.
            timeout_s: How long to wait. The default is ``NetworkConfig.request_timeout_s``.
            idempotent: Send the request again if the agent's node is lost.

        Raises:
            HandlerFailed: The agent raised an exception.
            PeerLost: The agent's node was lost before it answered. The agent may have acted on the request.
            RequestTimeout: No answer came in time, or agents are waiting for each other in a deadlock.
            MinorityPartition: The Raft store is unavailable.
        """
        data = _encode_key(key)
        user_timeout_s = timeout_s
        if timeout_s is None:
            timeout_s = self._request_timeout_s
        else:
            check_seconds(timeout_s=timeout_s)
        try:
            slot = self._slots[crc32(data) % SLOTS]  # This inlines ``slot_of``.
            request = LENGTH_PREFIXES[len(data)] + data + payload
        except TypeError:
            raise UsageError(f"the payload must be bytes, not {type(payload).__name__}: encode it first") from None
        began = self._clock()

        # If the caller is itself a keyed agent, it is in a *turn*: it handles no other message until this one is done.
        # Its request could therefore deadlock, and runs under deadlock detection.
        turn = TURN.get()
        if turn is not None and not turn.is_over:
            ask = partial(self._request_with_retries, key, slot, request, began, timeout_s, idempotent=idempotent)
            return await unless_deadlocked(turn, key, ask, self._send_probe, self._tasks, self._incidents)

        # The hot path inlines the first attempt of ``_request_with_retries``, for a request that need not wait.
        used = self._windows.used.get(key, 0)
        target = slot.target  # The agent of the slot's host, or 0 while the slot has no live owner.
        agent = self._agent
        if target and used < KEY_WINDOW_BYTES and not idempotent and agent is not None:
            size = len(request) + REQUEST_OVERHEAD_BYTES
            self._windows.used[key] = used + size
            try:
                answer = await agent.request(target, request, timeout_s=timeout_s)
            except NetworkError as error:
                if not is_receiver_missing(error):
                    raise self._reword_error(error, key, target, self._limit_timeout(began, timeout_s)) from None
                answer = None  # The host has just ended.
            finally:
                # This inlines ``KeyWindows.release``, to save a call in the usual case.
                used = self._windows.used.pop(key) - size
                if used or self._windows.queued:
                    self._windows.admit_queued(key, used)
            if answer is not None and answer.payload[0] == SERVED_BYTE:
                answer.payload = answer.payload[1:]
                return answer

        # No agent has seen the request: the hot path was skipped, or the host has ended or answered ``NOT_HERE``.
        # If the store is unavailable, the error records whether the user chose the timeout.
        with marking_user_timeout(user_timeout_s):
            return await self._request_with_retries(key, slot, request, began, timeout_s, idempotent=idempotent)

    async def _request_with_retries(
        self, key: str, slot: Slot, request: bytes, began: float, timeout_s: float, *, idempotent: bool
    ) -> AgentMessage:
        """Wait for room in the key's window, and repeat the request until the slot has its next owner."""
        timeout_s = self._limit_timeout(began, timeout_s)
        deadline = began + timeout_s
        size = len(request) + REQUEST_OVERHEAD_BYTES
        if not await self._windows.acquire(key, size, deadline):
            raise self._timeout_error(key, timeout_s)
        try:
            while (left_s := deadline - self._clock()) > 0:
                if self._is_closed:
                    raise PeerLost("this node has left the mesh")
                # Take the event before sending, so that a change of the table during the request is not missed.
                changed = self._table.changed
                if target := slot.target:
                    try:
                        answer = await self._own_agent.request(target, request, timeout_s=left_s)
                    except NetworkError as error:
                        # A missing host has ended, or this node does not know it yet.
                        if not (is_receiver_missing(error) or (idempotent and _is_lost(error))):
                            raise self._reword_error(error, key, target, timeout_s) from None
                    else:
                        if answer.payload[0] == SERVED_BYTE:
                            answer.payload = answer.payload[1:]
                            return answer

                # No host has served the request. Wait for the slot's next owner, if there can be one.
                self._fail_after_long_outage(key)
                is_owned_here = slot.owner == self._own_agent.agent_id
                self._claim_free_slots()
                self._fail_if_stranded(key, is_owned_here=is_owned_here)
                with suppress(TimeoutError):
                    async with asyncio.timeout(min(WAIT_S, left_s)):
                        await changed.wait()
        finally:
            self._windows.release(key, size)
        raise self._timeout_error(key, timeout_s)

    def _limit_timeout(self, began: float, timeout_s: float) -> float:
        """Limit a timeout to the remaining time of the handler or ``KeyedAgent.stop`` that makes the request."""
        inherited = DEADLINE.get()
        return timeout_s if inherited is None else max(0.0, min(timeout_s, inherited - began))

    @property
    def _own_agent(self) -> Agent:
        if self._agent is None:
            raise UsageError(f"the keyed agents (virtual actors) {self.name!r} have not started yet")
        return self._agent

    # -- a request that no host has accepted ---------------------------------------------------------------------------

    def _fail_after_long_outage(self, key: str) -> None:
        if self._store.absence and self._outage.duration_s() >= ABSENT_S:
            raise MinorityPartition(
                f"the request was not delivered to {AgentKey(self.name, key)}: {self._store.absence}"
            )

    def _fail_if_stranded(self, key: str, *, is_owned_here: bool) -> None:
        """Raise ``PeerLost`` if this node is going out of service, and nobody takes over the key."""
        turn = TURN.get()
        is_from_keyed_agent = turn is not None and not turn.is_over
        if self._is_closing and is_owned_here:
            may_wait = False
        elif self._is_leaving:
            may_wait = self._has_available_host
        elif self._refuses_slots and is_from_keyed_agent:
            # A drain waits for this node's keyed agents, so those must not wait for a host that may never come.
            may_wait = self._has_available_host
        else:
            may_wait = True
        if not may_wait:
            raise PeerLost(
                f"the request was not delivered to {AgentKey(self.name, key)}: this node is draining or shutting "
                "down, and no other node has taken over the key"
            )

    def _claim_free_slots(self) -> None:
        """Let this node take ownerless slots for a waiting request, while it finishes its work before a shutdown."""
        if self._host is not None:
            self._host.claim_free_slots()

    @property
    def _refuses_slots(self) -> bool:
        """Whether this node is a host that gives up all its slots, even if no other host takes them."""
        return self._host is not None and self._host.refuses_slots

    @property
    def _has_available_host(self) -> bool:
        """Whether any host is alive and not draining, and so can take over slots."""
        entries = (host.entry for host in self._table.hosts.values())
        return any(not entry.is_draining and not self._table.is_gone(entry.process) for entry in entries)

    # -- deadlocks -----------------------------------------------------------------------------------------------------

    async def _send_probe(self, probe: DeadlockProbe) -> Cycle:
        """Send a deadlock probe to the owner of its key. Returns the cycle that it finds, or an empty list."""
        target = self._slots[slot_of(probe.key.encode())].target
        if self._table.host_of(target) is None:
            return []
        try:
            request = LENGTH_PREFIXES[0] + msgspec.msgpack.encode(probe)
            answer = await self._own_agent.request(target, request, timeout_s=ANSWER_S)
            return msgspec.msgpack.decode(answer.payload[1:], type=Cycle)
        except NetworkError, msgspec.DecodeError:
            # Report no cycle for now. A later probe can still find it.
            return []

    # -- errors --------------------------------------------------------------------------------------------------------

    def _reword_error(self, error: NetworkError, key: str, target: int, timeout_s: float) -> NetworkError:
        """Reword an error, so that it names the keyed agent instead of the id of the agent that hosts all keys."""
        if isinstance(error, RequestTimeout):
            return self._timeout_error(key, timeout_s)
        if isinstance(error, NotJoined):
            return NotJoined(f"this node has left the mesh: join again, and call keyed({self.name!r}) again")
        if len(error.args) == 1:
            host = re.escape(self._agent_names.of(target))
            text = re.sub(rf"\b{host}(?!\w)", lambda _: str(AgentKey(self.name, key)), str(error), count=1)
            if self._store.absence and _is_lost(error):
                text = f"{text}; {self._store.absence}"
            error.args = (text,)
        return error

    def _timeout_error(self, key: str, timeout_s: float) -> RequestTimeout:
        """Build the error for a timeout, with its likely cause: an outage, a key without an owner, or a slow agent."""
        agent = AgentKey(self.name, key)
        within = f"within {round(timeout_s, 3) or timeout_s:g} s"
        if self._store.absence:
            return RequestTimeout(f"{agent} did not answer {within}: {self._store.absence}")
        if (node := self.node_of(key)) is None:
            return RequestTimeout(
                f"no node that hosts the keyed agents {self.name!r} took ownership of the key {key!r} {within}"
            )
        others = ""
        if self._windows.used.get(key, 0) >= KEY_WINDOW_BYTES:
            others = "; other requests from this node are also queued for that agent"
        return RequestTimeout(f"{agent} on {node} did not answer {within}{others}")

    # -- the table -----------------------------------------------------------------------------------------------------

    @property
    def running(self) -> int:
        """The number of agents that run on this node now."""
        return 0 if self._runner is None else self._runner.running

    def node_of(self, key: str) -> str | None:
        """The node that answers requests for a key now, as far as this node knows."""
        host = self._table.host_of(self._slots[slot_of(_encode_key(key))].owner)
        return None if host is None else host.entry.node_id

    # -- starting, and following changes -------------------------------------------------------------------------------

    async def begin(self, agent: Agent, *, is_resting: bool) -> None:
        """Internal. Start to watch the table of slots, and register this node as a host if it has a factory.

        ``agent`` sends and receives the requests of all keys. ``is_resting`` means that the node is draining, and takes
        no slots. Raises ``Refused``.
        """
        self._agent = agent
        self._store.on_absence.append(self._outage.update)
        first_read: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._tasks.supervise(f"routing table of {self.name}", lambda: self._table.follow(first_read, self._reconcile))
        if self._runner is not None:
            entry = HostEntry(
                process=self._process,
                agent_id=agent.agent_id,
                is_draining=is_resting,
                min_validity_s=self._validity_s,
            )
            self._host = KeyedHost(
                self._table, self._runner, self._store, self._incidents, entry, self._ttl_s, self._has_ended
            )
            self._runner.begin()
            self._tasks.supervise(f"registration of {self.name}", self._host.offer)
        await first_read

    def _reconcile(self) -> None:
        if self._host is not None:
            self._host.reconcile()

    def rename(self, process: str) -> None:
        """Internal. Continue as another process, since the node has a new incarnation."""
        self._process = process
        if self._host is not None:
            self._host.rename(process)

    def nodes_changed(self) -> None:
        """Internal. Check for hosts that have died, restarted or returned."""
        self._table.mark_gone()
        if self._host is not None:
            self._host.revoke_dead_hosts()

    # -- draining and leaving ------------------------------------------------------------------------------------------

    # A node goes out of service in up to three stages:
    #
    # 1. Draining (``rest``), which can be undone. The node hands its slots over. It frees those that no other host
    #    takes, unless ``keep_last_slots`` is on.
    # 2. Leaving (``leave_within``). Its own requests wait for a next owner only if some host is available.
    # 3. Closing (``close``). Its remaining agents stop, so requests for their keys fail. Once it is closed, no request
    #    is retried.

    @property
    def owned(self) -> int:
        """Internal. The number of slots that this node has."""
        own = self._agent.agent_id if self._agent is not None else 0
        return sum(slot.owner == own for slot in self._slots) if own else 0

    async def rest(self, *, is_on: bool = True) -> None:
        """Internal. Hand all agents over to other nodes, and wait for that. ``is_on=False`` accepts agents again."""
        if self._host is not None:
            self._host.set_draining(is_on=is_on)
            while is_on and self._host.is_draining and self.owned:
                await self._table.changed.wait()

    async def resume_hosting(self) -> None:
        """Internal. Accept agents again after ``rest``."""
        await self.rest(is_on=False)

    def keep_last_slots(self, *, is_on: bool) -> None:
        """Internal. Continue to run the agents that no other node takes over, although this node is draining."""
        if self._host is not None:
            self._host.keep_last_slots(is_on=is_on)

    def leave_within(self, timeout_s: float) -> None:
        """Internal. Prepare for a ``close`` within ``timeout_s``, which limits the time of each ``KeyedAgent.stop``."""
        self._is_leaving = True
        self.keep_last_slots(is_on=False)
        if self._runner is not None:
            self._runner.end_within(timeout_s + LAST_STOP_S)

    async def close(self) -> None:
        """Internal. Stop the remaining agents while the node still has their slots, so that they can still write."""
        if not self._is_closing:
            self._is_closing = True
            await finished(self._close())

    async def _close(self) -> None:
        if self._runner is not None:
            self.leave_within(0.0)
            await self._runner.close()
            # Keep answering late requests, so that their senders retry on another node.
            await asyncio.sleep(SETTLE_S)
        await self._tasks.close()
        # The callback is not registered if ``begin`` was never called.
        with suppress(ValueError):
            self._store.on_absence.remove(self._outage.update)
        self._is_closed = True
        self._table.notify()


def _is_lost(error: NetworkError) -> bool:
    """Whether a request has failed because its agent's node is gone, or has lost its lease."""
    return isinstance(error, PeerLost) or (isinstance(error, HandlerFailed) and error.error_text == CUT_OFF)
