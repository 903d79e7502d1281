"""The table of keyed agents in the Raft store: their hosts, and the owner of each slot.

Keys are hashed into ``SLOTS`` slots. Every node that uses the agents follows the table, so a look-up is local. The
hosts divide the slots evenly, by a rule that gives all of them the same plan (``plan``).

A *host* is a node that runs the agents. Below the table's prefix, each host has a key that starts with ``node/`` and
holds its ``HostEntry``. A key such as ``slot/17`` holds the agent id of the host that owns slot 17.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import aclosing
from typing import Final
from zlib import crc32

import msgspec

from zmesh.coordinator.singletons import RETRY_S, VALIDITY_S
from zmesh.errors import NetworkError, Refused
from zmesh.state.protocol.kv_store import KeyValue
from zmesh.state.strong.access_check import WORK
from zmesh.state.strong.store import ANSWER_S, StrongStore

logger = logging.getLogger("zmesh.work")

SLOTS: Final = 256


class HostEntry(msgspec.Struct, array_like=True, frozen=True):
    """A node that offers the agents: its entry in the Raft store. Further elements of a stored entry are ignored."""

    # The node's name and incarnation, separated by a space.
    process: str
    # The agent that receives the requests for all keyed agents on the node.
    agent_id: int
    # Whether the node is handing over all its slots.
    is_draining: bool = False
    # Each renewal of the node's lease is valid for this long, unless the ``LeaseValidityTable`` has a longer time.
    min_validity_s: float = VALIDITY_S

    @property
    def node_id(self) -> str:
        node_id, _, _ = self.process.partition(" ")
        return node_id


# A stored table may have a permanent entry with this key. It has the form of a ``HostEntry``, but stands for no host.
# Its validity of 1e9 s would make every host wait forever for a free slot, so it is skipped.
PLACEHOLDER_KEY: Final = "node/~large-states"


class RegisteredHost(msgspec.Struct, frozen=True):
    """A ``HostEntry`` with its lease and revision in the Raft store."""

    entry: HostEntry
    lease: int
    # The revision that created the entry.
    since: int


def slot_of(key: bytes) -> int:
    """The slot of a key, the same on every node."""
    return crc32(key) % SLOTS


class Slot:
    """The entry of a slot."""

    __slots__ = ("lease", "owner", "revision", "target", "was_free")

    def __init__(self) -> None:
        # The agent that receives the requests for this slot, or 0 if the slot is free.
        self.owner = 0
        # Where this node sends those requests: to the owner, or nowhere (0) if the owner's node counts as dead.
        self.target = 0
        self.revision = 0
        self.lease = 0
        # Whether the owner found the slot free, instead of having it handed over. Then it must wait before using it,
        # because the previous owner may still rely on its lease.
        self.was_free = False


class SlotTable:
    """This node's copy of the table, which a watch of the Raft store keeps current."""

    def __init__(self, name: str, store: StrongStore, is_gone: Callable[[str], bool]) -> None:
        """A process gets no requests while it ``is_gone``."""
        self.name = name
        self.prefix = f"{WORK}{name}/"
        self.is_gone = is_gone
        self._store = store
        # The hosts, by their keys in the store.
        self.hosts: dict[str, RegisteredHost] = {}
        self.slots = [Slot() for _ in range(SLOTS)]
        # The largest ``min_validity_s`` that any host has registered.
        self.min_validity_s = 0.0
        # Each change sets this event, and replaces it with a new one.
        self.changed = asyncio.Event()

    async def follow(self, known: asyncio.Future[None], on_change: Callable[[], None]) -> None:
        """Keep the copy current, and call ``on_change`` after each change. ``known`` is set after the first attempt."""
        waited_s = 0.0
        while True:
            try:
                items, revision = await self._store.items(self.prefix, ANSWER_S)
                self._clear()
                self._apply(items, on_change)
                if not known.done():
                    known.set_result(None)
                async with aclosing(self._store.watch_prefix(self.prefix, revision + 1)) as changes:
                    async for batch in changes:
                        self._apply(batch, on_change)
            except NetworkError as error:
                logger.debug("cannot read the key routing table of the keyed agents %s right now: %s", self.name, error)
                if isinstance(error, Refused):
                    if not known.done():
                        known.set_exception(error)
                    waited_s = await self._store.wait_after_refusal(waited_s)
                else:
                    if not known.done():
                        known.set_result(None)
                    await asyncio.sleep(RETRY_S)

    def _clear(self) -> None:
        self.hosts.clear()
        for slot in self.slots:
            slot.owner = 0

    def _apply(self, items: Iterable[KeyValue], on_change: Callable[[], None]) -> None:
        """Apply changed keys to the copy."""
        for item in items:
            if item.key == self.prefix + PLACEHOLDER_KEY:
                continue
            kind, _, name = item.key.removeprefix(self.prefix).partition("/")
            is_deleted = item.version == 0
            is_new = item.version == 1
            if kind == "node" and is_deleted:
                self.hosts.pop(item.key, None)
            elif kind == "node":
                entry = msgspec.msgpack.decode(item.value, type=HostEntry)
                self.hosts[item.key] = RegisteredHost(entry, item.lease, item.create_revision)
                self.min_validity_s = max(self.min_validity_s, entry.min_validity_s)
            elif kind == "slot":
                slot = self.slots[int(name)]
                slot.owner = int(item.value or b"0")
                slot.revision = item.mod_revision
                slot.lease = item.lease
                # A handover overwrites the key, whereas a free slot has no key.
                slot.was_free = is_new
        self.mark_gone()
        on_change()
        self.notify()

    def mark_gone(self) -> None:
        """Send no requests to nodes that count as dead. The requests wait until another node has the slots."""
        gone = [host.entry.agent_id for host in self.hosts.values() if self.is_gone(host.entry.process)]
        for slot in self.slots:
            slot.target = 0 if slot.owner in gone else slot.owner

    def notify(self) -> None:
        """Wake those who wait for a change."""
        self.changed.set()
        self.changed = asyncio.Event()

    def key_of(self, number: int) -> str:
        """The key of a slot in the Raft store."""
        return f"{self.prefix}slot/{number}"

    def host_of(self, agent_id: int) -> RegisteredHost | None:
        """Return the host with this agent id. After a partition, a node may briefly have two entries: use the older."""
        hosts = (host for host in self.hosts.values() if host.entry.agent_id == agent_id)
        return min(hosts, key=lambda host: host.since, default=None)


def plan(hosts: Iterable[RegisteredHost], owners: Sequence[int]) -> dict[int, int]:
    """The slots that must move so that all hosts have equally many, each with its next owner, or 0 for none.

    ``owners`` has the agent id of each slot's owner, or 0 for a free slot. As few slots as possible move. All nodes
    with the same table compute the same plan.

    Suppose that eight slots have the owners AAAABBBB, and that C joins. The fair shares are 3, 3 and 2. A and B each
    give up one slot, so the plan is ``{3: C, 7: C}``.
    """
    in_order = sorted(hosts, key=lambda host: host.since)
    # Duplicates are dropped, because a node that was cut off may have two entries for a while.
    active = list(dict.fromkeys(host.entry.agent_id for host in in_order if not host.entry.is_draining))
    if not active:
        return {slot: 0 for slot, owner in enumerate(owners) if owner}
    surplus = _surplus_slots(active, owners)

    # A slot moves if it has no active owner, or if its owner has too many. An owner gives up its highest slots.
    moving = []
    for slot in reversed(range(len(owners))):
        owner = owners[slot]
        if owner not in surplus:
            moving.append(slot)
        elif surplus[owner] > 0:
            surplus[owner] -= 1
            moving.append(slot)

    takers = []
    for agent_id in active:
        lacking = -surplus[agent_id]
        takers += [agent_id] * lacking
    return dict(zip(sorted(moving), takers, strict=True))


def _surplus_slots(active: list[int], owners: Sequence[int]) -> dict[int, int]:
    """Return how many slots each active host has above its fair share. The number is negative if it has too few."""
    held = Counter(owners)
    share, remainder = divmod(len(owners), len(active))
    surplus = {agent_id: held[agent_id] - share for agent_id in active}
    # If the slots do not divide evenly, the hosts that have most get one more. A tie keeps the order of ``active``.
    fullest_first = sorted(active, key=lambda agent_id: -held[agent_id])
    for agent_id in fullest_first[:remainder]:
        surplus[agent_id] -= 1
    return surplus
