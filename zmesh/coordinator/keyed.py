"""Agents that are addressed by a key, such as an account's number: ``Coordination.keyed``.

Keys are hashed into ``SLOTS`` slots. A table in the strong store has the owner of each slot, and every node that uses
the agents follows that table, so a look-up is local. The nodes that offer the agents divide the slots evenly, by a rule
that gives all of them the same plan (``plan``). Only the owner of a slot hands it over, once all agents of the slot
have ended. Requests for its keys wait until the next owner has it.

A node's slots are attached to one lease, with the rules of ``singletons.py``: other nodes may revoke the lease of a
node that counts as dead, and a free slot is not used until its last owner no longer relies on its lease.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import aclosing, suppress
from typing import Any, Final, Protocol
from zlib import crc32

import msgspec

from zmesh.coordinator.singletons import LOOK_S, REFUSED_RETRY_S, RETRY_S, TRUST_S, LeasedWork, OfferRetry
from zmesh.core.strong import GRACE, Compare, CompareTarget, Delete, KeyValue, LeaseGone, Operation, Put, Relation, Txn
from zmesh.errors import MinorityPartition, NetworkError, PeerLost, Refused, RequestTimeout, UnknownAgent, UsageError
from zmesh.messaging.agent import Agent
from zmesh.messaging.arguments import check_seconds
from zmesh.model import AgentMessage
from zmesh.process.loop import finished
from zmesh.state.strong.guard import WORK
from zmesh.state.strong.store import (
    ANSWER_S,
    TIMEOUT_S,
    Fence,
    Lock,
    StrongStore,
    StrongValue,
    checked_lock_name,
    checked_lock_ttl,
)

logger = logging.getLogger("zmesh.work")

SLOTS: Final = 256
KEY_BYTES: Final = 255
CLAIMED_AT_ONCE: Final = 64  # slots in one transaction
IDLE_S: Final = 300.0  # without a message, before an agent ends
LOOKS: Final = 10  # checks for idle agents in that time
SETTLE_S: Final = 0.25  # how long a leaving node goes on to answer late requests, with ``NOT_HERE``
WAIT_S: Final = 0.05  # between two attempts at a request whose slot is moving
HERE: Final = 0  # the first byte of an answer from an agent; the agent's result follows
SERVED, NOT_HERE = b"\0", b"\1"  # the same as bytes, and the whole answer of a node that does not have the slot
# the first byte of a request: the length of the key, which follows
LENGTHS: Final = [bytes((size,)) for size in range(KEY_BYTES + 1)]
CUT_OFF: Final = "the agent's node was cut off: whether the agent acted on the request is unknown"


class SlotLost(Exception):
    """The lease of this node was lost before an agent had begun to handle a message."""


class KeyedAgent(Protocol):
    """The interface of an agent. Its ``stop``, if it has one, is called before the agent ends or moves."""

    def handle(self, message: AgentMessage) -> Any:
        """Return the answer: bytes, None, or a coroutine for one of them. Called with one message at a time."""


Factory = Callable[[str, StrongValue], KeyedAgent]


# -- owners of slots ---------------------------------------------------------------------------------------------------


class HostEntry(msgspec.Struct, array_like=True, frozen=True):
    """A node that offers the agents: its entry in the strong store."""

    process: str  # the node's name and incarnation
    agent_id: int  # the agent that receives the requests for all keyed agents on the node
    is_resting: bool = False  # the node hands over all its slots
    trust_s: float = TRUST_S  # how long the node relies on its lease after each renewal


class Host(msgspec.Struct, frozen=True):
    """A ``HostEntry`` with its lease and revision in the strong store."""

    entry: HostEntry
    lease: int
    since: int  # the revision that created the entry


def plan(hosts: Iterable[Host], owners: Sequence[int]) -> dict[int, int]:
    """The slots that must move so that all hosts have equally many, each with its next owner, or 0 for none.

    As few slots as possible move. All nodes with the same table have the same plan.
    """
    in_order = sorted(hosts, key=lambda host: host.since)  # a node that was cut off may have two entries for a while
    able = list(dict.fromkeys(host.entry.agent_id for host in in_order if not host.entry.is_resting))
    if not able:
        return {slot: 0 for slot, owner in enumerate(owners) if owner}
    held = Counter(owner for owner in owners if owner in able)
    least, more = divmod(len(owners), len(able))
    ranked = sorted(able, key=lambda agent_id: (-held[agent_id], able.index(agent_id)))
    wanted = {agent_id: least + (rank < more) for rank, agent_id in enumerate(ranked)}
    moving = []
    for slot in reversed(range(len(owners))):
        owner = owners[slot]
        if owner not in wanted:
            moving.append(slot)
        elif held[owner] > wanted[owner]:
            held[owner] -= 1
            moving.append(slot)
    takers = iter([agent_id for agent_id in able for _ in range(wanted[agent_id] - held[agent_id])])
    return dict(zip(sorted(moving), takers, strict=True))


def _encoded(key: object) -> bytes:
    """Encode a key. Raises ``UsageError``."""
    try:
        data = key.encode() if isinstance(key, str) else b""
    except UnicodeEncodeError:
        data = b""
    if not 0 < len(data) <= KEY_BYTES:
        raise UsageError(f"a key is a text of 1 to {KEY_BYTES} bytes, not {key!r:.80}")
    return data


def slot_of(key: bytes) -> int:
    """The slot of a key, the same on every node."""
    return crc32(key) % SLOTS


class Slot:
    """A slot, and its agents that run on this node."""

    __slots__ = ("agents", "asked", "is_moving", "is_served", "lease", "owner", "revision", "was_free")

    def __init__(self) -> None:
        self.owner = 0  # the agent that receives requests for the slot; 0 if it is free
        self.asked = 0  # the same, or 0 if its node counts as dead
        self.revision = 0  # the revision of the slot's entry
        self.lease = 0  # the lease of the slot's entry
        self.was_free = False  # before the present owner took it, so that the owner must wait before it uses the slot
        self.is_served = False  # by this node
        self.is_moving = False  # this node is taking the slot, or handing it over
        self.agents: dict[bytes, RunningAgent] = {}  # by key


class RunningAgent:
    """An agent that runs on this node."""

    __slots__ = ("agent", "turn", "used_at")

    def __init__(self, agent: KeyedAgent, now: float) -> None:
        self.agent, self.used_at = agent, now
        self.turn = asyncio.Lock()  # one message at a time


async def _handled(agent: KeyedAgent, message: AgentMessage) -> bytes | None:
    return await _awaited(agent.handle(message))


async def _awaited(result: Any) -> bytes | None:
    found: bytes | None = await result if inspect.isawaitable(result) else result
    return found


def _served(answer: object) -> bytes:
    """Encode the result of an agent."""
    if answer is None:
        return SERVED
    if not isinstance(answer, bytes | bytearray | memoryview):
        raise TypeError(f"handle(message) returns bytes or None, not {type(answer).__name__}")
    return SERVED + answer


# -- keyed agents of one name, on one node -----------------------------------------------------------------------------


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
    ) -> None:
        """``process`` is this node's name and incarnation. Raises ``UsageError``.

        A process gets no requests while it ``is_gone``, and its lease is revoked when it ``has_ended``.
        """
        self.name = checked_lock_name(name)  # the same on all nodes
        self._factory, self._store, self._process, self._idle_s = factory, store, process, idle_s
        self._ttl_s = checked_lock_ttl(ttl_s)
        self._request_timeout_s = request_timeout_s
        self._trust_s = self._longest_trust_s = trust_s  # of this node, and the longest of all hosts
        self._is_gone, self._has_ended = is_gone, has_ended
        self._prefix = f"{WORK}{name}/"
        self._hosts: dict[str, Host] = {}
        self._slots = [Slot() for _ in range(SLOTS)]
        self._changed = asyncio.Event()  # replaced after each change of the table
        self._agent: Agent | None = None
        self._term: Lock | None = None
        self._held_until = 0.0  # the lease can be relied on at least until then
        self._is_resting = self._is_closed = False
        self._works: dict[asyncio.Task[None], None] = {}  # a dict keeps the order, so that a simulation can be repeated
        self._tasks: list[asyncio.Task[None]] = []

    # -- requests ------------------------------------------------------------------------------------------------------

    async def request(
        self, key: str, payload: bytes = b"", *, timeout_s: float | None = None, idempotent: bool = False
    ) -> AgentMessage:
        """Send a request to the agent with this key, and wait for its answer. The agent is started if necessary.

        The request waits while the agent moves to another node. If the agent's node is lost before it answers, this
        raises ``PeerLost``, since the agent may have acted on the request. ``idempotent`` requests are sent again
        instead. Apart from that, it is like ``Agent.request``.
        """
        data = _encoded(key)
        if timeout_s is None:
            timeout_s = self._request_timeout_s
        else:
            check_seconds(timeout_s=timeout_s)
        try:
            slot, question = self._slots[crc32(data) % SLOTS], LENGTHS[len(data)] + data + payload
        except TypeError:
            raise UsageError(f"a payload is bytes, not {type(payload).__name__}: encode it first") from None
        if slot.asked and not idempotent:
            try:
                answer = await self._own_agent.request(slot.asked, question, timeout_s=timeout_s)
            except UnknownAgent:  # the host has ended just now
                pass
            else:
                said = answer.payload
                if said[0] == HERE:
                    answer.payload = said[1:]
                    return answer
        return await self._ask_patiently(slot, question, timeout_s, idempotent=idempotent)

    async def _ask_patiently(self, slot: Slot, question: bytes, timeout_s: float, *, idempotent: bool) -> AgentMessage:
        """Repeat the request until the slot has its next owner."""
        deadline = self._store.clock() + timeout_s
        while (left_s := deadline - self._store.clock()) > 0:
            if self._is_closed:
                raise PeerLost("this node has left the mesh")
            changed = self._changed
            if slot.asked:
                try:
                    answer = await self._own_agent.request(slot.asked, question, timeout_s=left_s)
                except UnknownAgent:  # the host has ended, or this node does not know it yet
                    pass
                except RequestTimeout:
                    break  # the error below names the time that the caller gave
                except PeerLost:
                    if not idempotent:
                        raise
                else:
                    if answer.payload[0] == HERE:
                        answer.payload = answer.payload[1:]
                        return answer
            with suppress(TimeoutError):
                async with asyncio.timeout(min(WAIT_S, left_s)):
                    await changed.wait()
        raise RequestTimeout(f"no node that offers {self.name!r} has answered within {timeout_s:g} s")

    @property
    def _own_agent(self) -> Agent:
        if self._agent is None:
            raise UsageError(f"{self.name!r} has not started yet")
        return self._agent

    @property
    def running(self) -> int:
        """The number of agents that run on this node now."""
        return sum(len(slot.agents) for slot in self._slots)

    def node_of(self, key: str) -> str | None:
        """The node that answers requests for a key now, as far as this node knows."""
        owner = self._slots[slot_of(_encoded(key))].owner
        processes = (host.entry.process for host in self._hosts.values() if host.entry.agent_id == owner)
        return next((process.partition(" ")[0] for process in processes), None)

    # -- the table -----------------------------------------------------------------------------------------------------

    async def begin(self, agent: Agent, *, is_resting: bool) -> None:
        """Follow the table, and offer the agents. ``agent`` sends and receives their requests. Raises ``Refused``."""
        self._agent, self._is_resting = agent, is_resting
        loop = asyncio.get_running_loop()
        known: asyncio.Future[None] = loop.create_future()
        self._tasks.append(loop.create_task(self._follow(known), name=f"zmesh keyed {self.name}"))
        if self._factory is not None:
            self._tasks.append(loop.create_task(self._offer(), name=f"zmesh keyed {self.name}"))
            self._tasks.append(loop.create_task(self._end_idle(), name=f"zmesh keyed {self.name}"))
        await known

    async def _follow(self, known: asyncio.Future[None]) -> None:
        while True:
            try:
                items, revision = await self._store.items(self._prefix, ANSWER_S)
                self._forget_table()
                self._take(items)
                if not known.done():
                    known.set_result(None)
                async with aclosing(self._store.watch_prefix(self._prefix, revision + 1)) as changes:
                    async for news in changes:
                        self._take(news)
            except NetworkError as error:
                logger.debug("the table of %s cannot be read now: %s", self.name, error)
                if not known.done() and isinstance(error, Refused):
                    known.set_exception(error)
                elif not known.done():
                    known.set_result(None)
                await asyncio.sleep(REFUSED_RETRY_S if isinstance(error, Refused) else RETRY_S)

    def _forget_table(self) -> None:
        self._hosts.clear()
        for slot in self._slots:
            slot.owner = slot.asked = 0

    def _take(self, items: Iterable[KeyValue]) -> None:
        for item in items:
            kind, _, name = item.key.removeprefix(self._prefix).partition("/")
            if kind == "node" and item.version:
                entry = msgspec.msgpack.decode(item.value, type=HostEntry)
                self._hosts[item.key] = Host(entry, item.lease, item.create_revision)
                self._longest_trust_s = max(self._longest_trust_s, entry.trust_s)
            elif kind == "node":
                self._hosts.pop(item.key, None)
            elif kind == "slot":
                slot = self._slots[int(name)]
                slot.owner, slot.revision, slot.lease = int(item.value or b"0"), item.mod_revision, item.lease
                slot.was_free = item.version == 1
        for slot in self._slots:
            slot.is_served = slot.is_served and slot.owner == self._own_agent.agent_id
        self._mark_gone()
        self._review()
        self._tell()

    def _mark_gone(self) -> None:
        """Send no requests to nodes that count as dead. The requests wait until another node has the slots."""
        gone = [host.entry.agent_id for host in self._hosts.values() if self._is_gone(host.entry.process)]
        for slot in self._slots:
            slot.asked = 0 if slot.owner in gone else slot.owner

    def _tell(self) -> None:
        """Wake the requests that wait, since the table has changed."""
        self._changed.set()
        self._changed = asyncio.Event()

    # -- offering ------------------------------------------------------------------------------------------------------

    async def _offer(self) -> None:
        """Keep an entry among the hosts, and make another one when its lease is lost."""
        place, retry = f"{self._prefix}node/{self._process}/", OfferRetry(self.name)
        while True:
            term = Lock(self._store, place, self._ttl_s, None, self._own_entry(), trust_s=self._trust_s)
            try:
                await term.acquire()
                self._term = term
                self._review()
                await term.lost()
                logger.warning("this node could not renew its lease, so its agents of %r have ended", self.name)
            except NetworkError as error:
                await retry.pause(error)
            finally:
                self._term, self._held_until = None, 0.0
                self._drop_all()
                await finished(term.release())

    def _own_entry(self) -> bytes:
        entry = HostEntry(self._process, self._own_agent.agent_id, self._is_resting, self._trust_s)
        return msgspec.msgpack.encode(entry)

    def _drop_all(self) -> None:
        """Drop all agents here, with the state in their memory, since other nodes may run them now."""
        for task in self._works:
            task.cancel()
        for slot in self._slots:
            slot.is_served = slot.is_moving = False
            slot.agents.clear()

    def _spawn(self, work: Coroutine[Any, Any, None], slots: Sequence[Slot]) -> None:
        """Run a task for some slots, and leave them alone until it is done."""
        task = asyncio.get_running_loop().create_task(work, name=f"zmesh keyed {self.name}")
        for slot in slots:
            slot.is_moving = True

        def done(_: asyncio.Task[None]) -> None:
            del self._works[task]
            if not task.cancelled():
                for slot in slots:
                    slot.is_moving = False
                self._review()

        self._works[task] = None
        task.add_done_callback(done)

    def _review(self) -> None:
        """Follow the plan: take free slots, use those of this node, and hand over those that it has too many of."""
        own, place = self._own_agent.agent_id, self._own_place()
        if place is None:
            return
        free, taken = [], []
        moves = plan(self._hosts.values(), [slot.owner for slot in self._slots])
        for number, slot in enumerate(self._slots):
            if slot.is_moving or (slot.owner == own and slot.lease != place.lease):
                continue  # the entry ends with its earlier lease, so another node may have the slot by now
            if slot.owner == own and number in moves:
                self._spawn(self._hand_over(number, slot, moves[number]), [slot])
            elif slot.owner == own and not slot.is_served and slot.was_free:
                taken.append(slot)
            elif slot.owner == own:
                slot.is_served = True
            elif not slot.owner and moves.get(number) == own:
                free.append(number)
        if taken:
            self._spawn(self._serve_later(taken), taken)
        for at in range(0, len(free), CLAIMED_AT_ONCE):
            numbers = free[at : at + CLAIMED_AT_ONCE]
            self._spawn(self._claim(numbers, place.lease), [self._slots[number] for number in numbers])

    def _own_place(self) -> Host | None:
        """This node's entry among the hosts. None if its lease was lost, or the entry is not in the table yet."""
        return None if self._term is None or self._term.is_lost else self._hosts.get(self._term.fence.key)

    def _key(self, number: int) -> str:
        return f"{self._prefix}slot/{number}"

    async def _claim(self, numbers: Sequence[int], lease: int) -> None:
        """Take free slots. If another node is quicker, this has no effect, and the table shows the owner."""
        value = b"%d" % self._own_agent.agent_id
        free = tuple(Compare(self._key(number), CompareTarget.VERSION, Relation.EQUAL, 0) for number in numbers)
        puts = tuple(Put(self._key(number), value, lease) for number in numbers)
        try:
            await self._store.transact(Txn(free, puts), ANSWER_S)
        except NetworkError as error:
            logger.debug("slots of %r could not be taken: %s", self.name, error)
            await asyncio.sleep(RETRY_S)

    async def _serve_later(self, slots: Sequence[Slot]) -> None:
        """Use slots that were free, as soon as their last owner no longer relies on its lease."""
        await asyncio.sleep(self._longest_trust_s * GRACE)
        for slot in slots:
            slot.was_free = False
        self._tell()

    async def _hand_over(self, number: int, slot: Slot, to: int) -> None:
        """End the agents of a slot, and hand it over to another node, or make it free."""
        slot.is_served = False
        if slot.was_free:
            await asyncio.sleep(self._longest_trust_s * GRACE)
        await asyncio.gather(*(self._stop_agent(slot, key, running) for key, running in list(slot.agents.items())))
        is_own = Compare(self._key(number), CompareTarget.MOD_REVISION, Relation.EQUAL, slot.revision)
        lease = self._lease_of(to)
        operation: Operation = Put(self._key(number), b"%d" % to, lease) if lease else Delete(self._key(number))
        revision = slot.revision
        while True:
            try:
                await self._store.transact(Txn((is_own,), (operation,)), ANSWER_S)
                break
            except LeaseGone:
                return  # the other node is gone, and nothing has changed: keep the slot
            except NetworkError as error:  # the transaction may have taken effect, and does so only once
                logger.debug("slot %d of %r could not be given away: %s", number, self.name, error)
                await asyncio.sleep(RETRY_S)
        # the table does not show the change yet, but this node must not use the slot any more
        if slot.revision == revision:
            slot.owner = to

    def _lease_of(self, agent_id: int) -> int:
        places = [host for host in self._hosts.values() if host.entry.agent_id == agent_id]
        return min(places, key=lambda host: host.since).lease if places else 0

    def nodes_changed(self) -> None:
        """Revoke the leases of hosts that have died or restarted, if this node is the first one that is alive."""
        self._mark_gone()
        living = [host for host in self._hosts.values() if not self._is_gone(host.entry.process)]
        first = min(living, key=lambda host: host.since, default=None)
        if first is not None and first.entry.process == self._process:
            for host in self._hosts.values():
                if host not in living:
                    self._spawn(self._end(host), ())

    async def _end(self, host: Host) -> None:
        """Revoke a lease once this node's own is renewed, which shows that it is not the one that is cut off."""
        while (term := self._term) is not None and not term.is_lost:
            if term.is_held:
                with suppress(NetworkError):  # otherwise the lease expires
                    if self._has_ended(host.entry.process):
                        await self._store.revoke(host.lease, ANSWER_S)
                return
            await asyncio.sleep(LOOK_S / 5)

    # -- answers -------------------------------------------------------------------------------------------------------

    def answer(self, message: AgentMessage) -> bytes | Coroutine[Any, Any, bytes]:
        """Pass a request to its agent, if this node has the slot.

        If the agent is idle and answers at once, no coroutine is needed.
        """
        data = message.payload
        begin = data[0] + 1
        key, message.payload = data[1:begin], data[begin:]
        number = crc32(key) % SLOTS
        slot, now = self._slots[number], self._store.clock()
        running = slot.agents.get(key)
        if running is None or running.turn.locked() or not slot.is_served or now >= self._held_until:
            return self._answer_later(message, key, slot, number)
        running.used_at = now
        result = running.agent.handle(message)
        if type(result) is bytes:
            return SERVED + result
        return self._finish(running, result)

    async def _finish(self, running: RunningAgent, result: Any) -> bytes:
        """Wait for the result of a handler."""
        is_coroutine = inspect.iscoroutine(result)  # then the handler has not started yet
        async with running.turn:
            try:
                return _served(await self._guarded(result if is_coroutine else _awaited(result)))
            except SlotLost:
                if is_coroutine:
                    return NOT_HERE
                raise MinorityPartition(CUT_OFF) from None

    async def _answer_later(self, message: AgentMessage, key: bytes, slot: Slot, number: int) -> bytes:
        """Answer a request whose agent must start first, is busy, or waits for the renewal of this node's lease."""
        while slot.is_served and self._term is not None and not self._term.is_lost:
            running = slot.agents.get(key) or self._start(key, slot, number)
            async with running.turn:
                if slot.agents.get(key) is running and slot.is_served:
                    running.used_at = self._store.clock()
                    with suppress(SlotLost):
                        return _served(await self._guarded(_handled(running.agent, message)))
        return NOT_HERE

    async def _guarded(self, work: Coroutine[Any, Any, bytes | None]) -> bytes | None:
        term = self._term
        if term is None:
            work.close()
            raise SlotLost
        self._held_until, guarded = term.held_until, LeasedWork(work, term)
        try:
            return await guarded
        except asyncio.CancelledError:
            if term.is_lost and guarded.has_begun:
                raise MinorityPartition(CUT_OFF) from None
            if term.is_lost:
                raise SlotLost from None
            raise

    def _start(self, key: bytes, slot: Slot, number: int) -> RunningAgent:
        if self._factory is None:
            raise LookupError(key)  # never: without a factory, this node has no slots
        fence, name = Fence(self._key(number), slot.revision), key.decode()
        state = StrongValue(self._store, f"{self.name}/{name}", TIMEOUT_S, lambda: fence)
        agent = self._factory(name, state)
        if not callable(getattr(agent, "handle", None)):
            raise UsageError(f"the factory of {self.name!r} makes an object with handle(message), not {agent!r:.80}")
        running = slot.agents[key] = RunningAgent(agent, self._store.clock())
        return running

    async def _end_idle(self) -> None:
        """End agents that have been idle for ``idle_s``."""
        while True:
            await asyncio.sleep(self._idle_s / LOOKS)
            for slot in self._slots:
                before = self._store.clock() - self._idle_s
                for key, running in list(slot.agents.items()):
                    if running.used_at <= before and not running.turn.locked():
                        await self._stop_agent(slot, key, running)

    async def _stop_agent(self, slot: Slot, key: bytes, running: RunningAgent) -> None:
        """End an agent once it is idle."""
        async with running.turn:
            if stop := getattr(running.agent, "stop", None):
                try:
                    result = stop()
                    if inspect.isawaitable(result):
                        await result
                except Exception:
                    logger.exception("%s %r has failed to stop", self.name, key.decode())
            slot.agents.pop(key, None)

    # -- maintenance ---------------------------------------------------------------------------------------------------

    @property
    def owned(self) -> int:
        """The number of slots that this node has."""
        own = self._agent.agent_id if self._agent is not None else 0
        return sum(slot.owner == own for slot in self._slots) if own else 0

    async def rest(self, *, is_on: bool = True) -> None:
        """Hand all agents over to other nodes, and wait until that is done. With ``is_on=False``, take some again."""
        self._is_resting = is_on
        if (place := self._own_place()) is not None and self._term is not None:
            put = Put(self._term.fence.key, self._own_entry(), place.lease)
            with suppress(NetworkError):
                await self._store.transact(Txn((), (put,)), ANSWER_S)
        while is_on and self.owned:
            await self._changed.wait()

    async def close(self) -> None:
        """End when the node leaves. Answer late requests for a moment, so that their senders ask another node."""
        tasks, self._tasks = self._tasks, []
        if self._factory is not None and tasks:
            await asyncio.sleep(SETTLE_S)
        for task in tasks:
            task.cancel()
        if tasks:
            await finished(asyncio.wait(tasks))
        self._is_closed = True
        self._tell()
