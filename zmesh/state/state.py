"""``network.state``: the shared state of a mesh, with a consistency level for each key (docs/reference/state.md)."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec
from msgspec.structs import replace

from zmesh.base.config import NetworkConfig
from zmesh.base.model import (
    RESERVED_KEYS,
    ConsistencyLevel,
    DistributedState,
    check_state_key,
    check_timeout,
    is_agent_id,
)
from zmesh.base.public import exported_from
from zmesh.errors import NetworkError, Refused, UsageError
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.link import Link
from zmesh.registry.initial_sync import InitialSync
from zmesh.registry.registry import Registry
from zmesh.security.crypto.certificates import is_ephemeral
from zmesh.security.crypto.sealing import FOR_DATA, Sealer, purpose_of_value, sealed_purpose
from zmesh.security.policy.rules import Act
from zmesh.state.channel import Channel, Service
from zmesh.state.consistency import (
    Causal,
    CausalPast,
    Eventual,
    Level,
    Quorum,
    Strong,
    Vectors,
    decode_causes,
    encode_causes_in_frames,
)
from zmesh.state.protocol.crdt import ItemKind, VectorClock
from zmesh.state.protocol.raft import RaftSettings
from zmesh.state.storage import StateHome
from zmesh.state.strong.replica_lifecycle import ReplicaLifecycle, ReplicaSettings
from zmesh.state.strong.service import Announce, StrongService
from zmesh.state.strong.store import (
    TIMEOUT_S,
    Fence,
    StrongStatus,
    StrongStore,
    StrongValue,
    Transaction,
    marking_user_timeout,
    transact,
)
from zmesh.state.strong.voters import VoterSettings
from zmesh.state.values import (
    Counter,
    Document,
    Flag,
    MultiRegister,
    Policy,
    Register,
    Shared,
    SharedMap,
    SharedSet,
    Versioned,
)
from zmesh.state.weak.store import WeakStore

if TYPE_CHECKING:
    from zmesh.state.strong.etcd_store import EtcdService


T = TypeVar("T")

EVENTUAL = ConsistencyLevel.EVENTUAL


@exported_from("zmesh")
class State:
    """``network.state``: replicated values, versioned bytes and strong keys.

    Replicated values, such as counters and sets, can be written on any node at any time, and converge. Versioned bytes
    have a consistency level for each call. Strong keys are linearizable, and need a majority of the voters.
    """

    def __init__(
        self,
        store: WeakStore,
        strong: StrongStore,
        versioned: Versioned,
        levels: Mapping[ConsistencyLevel, Level],
        sealer: Sealer | None,
        peers: InitialSync,
    ) -> None:
        self._store = store
        self._strong = strong
        self._versioned = versioned
        self._levels = levels
        self._sealer = sealer
        self._peers = peers

    # -- replicated values (CRDTs) -------------------------------------------------------------------------------------

    def counter(self, key: str) -> Counter:
        """A number that any agent can add to."""
        return Counter(self._store, self._plain(key))

    def flag(self, key: str) -> Flag:
        """On or off. If both are written concurrently, it is on."""
        return Flag(self._store, self._plain(key))

    def register(self, key: str) -> Register:
        """Plain data. The last write wins."""
        return Register(self._store, self._plain(key))

    def multi_register(self, key: str) -> MultiRegister:
        """Plain data. Concurrent writes are all kept."""
        return MultiRegister(self._store, self._plain(key))

    def set(self, key: str) -> SharedSet:
        """A set of plain data. An element that is added and removed concurrently stays."""
        return SharedSet(self._store, self._plain(key))

    def map(self, key: str) -> SharedMap:
        """Fields with plain data. Each field is a register."""
        return SharedMap(self._store, self._plain(key))

    def document(self, key: str) -> Document:
        """A text or rich document that several agents can edit at the same time. It needs ``pycrdt``."""
        return Document(self._store, self._plain(key))

    def _plain(self, key: str) -> str:
        """Check the key of a value that cannot be encrypted. Raises ``Refused`` if the policy requires encryption."""
        self._store.access_check.check_sealed(check_state_key(key), None)
        return key

    # -- versioned bytes -----------------------------------------------------------------------------------------------

    async def put(
        self,
        key: str,
        data: bytes,
        *,
        consistency: ConsistencyLevel = EVENTUAL,
        agent_id: int = 0,
        ttl_s: float | None = None,
        seen: DistributedState | Sequence[DistributedState] | None = None,
        timeout_s: float = TIMEOUT_S,
        readers: Sequence[str] | None = None,
    ) -> DistributedState:
        """Write the value of a key. With ``seen``, replace only the values that the caller has read.

        ``seen`` is a result of ``get`` or ``siblings``; values that were written since are kept, except the one that
        the same ``agent_id`` has written here from that result. Raises ``MinorityPartition`` if fewer nodes answer
        within ``timeout_s`` than the consistency level needs. The value may have been written all the same, or be
        written later.

        With ``readers``, a list of node names, the value is encrypted for these nodes. Other nodes store copies that
        they cannot read. This node cannot read the value either, unless it is on the list. ``get`` and ``siblings``
        decrypt it. Raises ``ConcurrentWrites`` if the key already has 64 concurrent values that nobody has read,
        ``UsageError``, ``MessageTooLarge``.
        """
        seen = _checked_seen(check_state_key(key), seen)
        given = DistributedState(state_id=key, agent_id=agent_id, data=data, consistency_level=consistency)
        if seen and agent_id:
            given.vector_clock = seen[-1].vector_clock
        return await self._write(given, seen, ttl_s, timeout_s, readers)

    async def _write(
        self,
        given: DistributedState,
        seen: Sequence[DistributedState] | None,
        ttl_s: float | None = None,
        timeout_s: float = TIMEOUT_S,
        readers: Sequence[str] | None = None,
    ) -> DistributedState:
        """The ``agent_id`` and the ``vector_clock`` of ``given`` identify the writer."""
        key = check_state_key(given.state_id)
        data = given.data
        if not isinstance(data, bytes):
            raise UsageError(
                f"a versioned value must be bytes, not {type(data).__name__}; use a register for other data"
            )
        if not is_agent_id(given.agent_id):
            raise UsageError(f"agent_id must be an agent id, or 0 for none, not {given.agent_id!r}")
        if readers is not None:
            await self._peers.wait_until_complete()  # a node that has just joined does not know the readers yet
            data = self._sealed(key, data, readers)
        self._store.access_check.check_sealed(key, data)
        level = self._level(given.consistency_level, timeout_s, Act.WRITE, key)
        with marking_user_timeout(timeout_s):
            return await level.put(replace(given, data=data), ttl_s, seen, timeout_s)

    def _sealed(self, key: str, data: bytes, readers: Sequence[str]) -> bytes:
        if self._sealer is None:
            raise UsageError("cannot seal the value: this node has no keys for end-to-end encryption")
        return self._sealer.seal(data, readers, purpose_of_value(key))

    def _opened(self, state: DistributedState) -> DistributedState:
        """Decrypt a value if it is sealed. Raises ``Refused`` if it is sealed for other nodes."""
        purpose = sealed_purpose(state.data)
        if self._sealer is None or not purpose or purpose.startswith(FOR_DATA):
            return state
        try:
            return replace(state, data=self._sealer.open(state.data, purpose_of_value(state.state_id)).data)
        except Refused as error:
            raise Refused(
                f"cannot decrypt the sealed (end-to-end encrypted) value of {state.state_id!r}: {error}"
            ) from None

    async def get(
        self, key: str, *, consistency: ConsistencyLevel = EVENTUAL, timeout_s: float = TIMEOUT_S
    ) -> DistributedState | None:
        """The value of a key, or None if there is none.

        Raises ``ConcurrentWrites`` if the key's policy is ``KEEP_ALL`` and there are several values,
        ``MinorityPartition`` as ``put`` does, and ``Refused`` if the value is encrypted for other nodes.
        """
        with marking_user_timeout(timeout_s):
            found = await self._level(consistency, timeout_s, Act.READ, key).get(check_state_key(key), timeout_s)
        return None if found is None else self._opened(found)

    async def delete(self, key: str, *, consistency: ConsistencyLevel = EVENTUAL, timeout_s: float = TIMEOUT_S) -> None:
        """Delete a key. Concurrent writes by other nodes stay. Raises the same errors as ``put``."""
        with marking_user_timeout(timeout_s):
            await self._level(consistency, timeout_s, Act.WRITE, key).delete(check_state_key(key), timeout_s)

    async def sync(self, state: DistributedState) -> DistributedState:
        """Write a value at its own ``consistency_level``. Returns it with its version, vector clock and replicas.

        A value that was read before has a ``vector_clock``. It replaces only the values that its reader had seen or
        has written since, and concurrent writes are kept. A STRONG value replaces the present one in any case. A new
        value must not have ``replicas`` or a ``version``. Raises the same errors as ``put``.
        """
        if not isinstance(state, DistributedState):
            raise UsageError(f"expected a zmesh.DistributedState, not {state!r:.80}")
        if not state.vector_clock and (state.replicas or state.version):
            raise UsageError(
                f"the replicas and the version of {state.state_id!r} are assigned by the mesh: omit them, and read "
                "them from the returned state"
            )
        seen = [state] if state.vector_clock and state.consistency_level is not ConsistencyLevel.STRONG else None
        return await self._write(state, _checked_seen(state.state_id, seen))

    def _level(self, consistency: ConsistencyLevel, timeout_s: float, act: Act, key: str) -> Level:
        """The implementation of a level. Raises ``Refused`` if the mesh's policy does not allow the access."""
        if not isinstance(consistency, ConsistencyLevel):
            raise UsageError(f"consistency must be a zmesh.ConsistencyLevel, not {consistency!r}")
        check_timeout(timeout_s, is_optional=False)
        self._store.access_check.check(act, check_state_key(key))
        return self._levels[consistency]

    def may_read(self, key: str) -> bool:
        """Whether the mesh's policy lets this node read a key. Some nodes may only write it."""
        return self._store.access_check.may_read(check_state_key(key))

    async def siblings(self, key: str) -> list[DistributedState]:
        """All concurrent values of a key, the latest last."""
        shard = await self._store.readable(self._store.use_of(check_state_key(key)), key)
        return [self._opened(state) for state in self._versioned.siblings(shard, key)]

    def set_policy(self, prefix: str, policy: Policy) -> None:
        """Set how concurrent writes to keys with a prefix are resolved: by a ``Resolution``, or by a merge function.

        The function gets the concurrent states, the latest last, and returns bytes. Its result must be the same on all
        nodes. Set the policy on each node that reads or writes these keys: without it, a write replaces all concurrent
        values. Raises ``UsageError``.
        """
        self._versioned.set_policy(_checked_prefix(prefix), policy)

    # -- strong keys ---------------------------------------------------------------------------------------------------

    def strong(self, key: str, *, timeout_s: float = TIMEOUT_S) -> StrongValue:
        """Bytes that all nodes agree on.

        Strong keys have a separate store: the same name at another consistency level is another key.
        """
        check_timeout(timeout_s, is_optional=False)
        return StrongValue(self._strong, check_state_key(key), timeout_s)

    async def transact(
        self,
        function: Callable[[Transaction], Awaitable[T]],
        *,
        timeout_s: float = TIMEOUT_S,
        fence: Fence | None = None,
    ) -> T:
        """Read and write several strong keys atomically. Returns the result of ``function``.

        ``function(transaction)`` runs again if one of the keys has changed meanwhile, and then repeats its side
        effects. With the ``fence`` of a lock, nothing is written once the lock is lost: see ``StrongValue.put``. Raises
        ``MinorityPartition``, ``LockLost``.
        """
        check_timeout(timeout_s, is_optional=False)
        with marking_user_timeout(timeout_s):
            return await transact(self._strong, function, timeout_s, fence)

    async def strong_items(self, prefix: str = "", *, timeout_s: float = TIMEOUT_S) -> dict[str, bytes]:
        """All strong keys with a prefix, sorted, with their values. Raises ``MinorityPartition``."""
        check_timeout(timeout_s, is_optional=False)
        with marking_user_timeout(timeout_s):
            items, _ = await self._strong.items(_checked_prefix(prefix), timeout_s, skip=RESERVED_KEYS)  # of jobs
        return {item.key: item.value for item in items if not item.key.startswith(RESERVED_KEYS)}

    async def strong_status(self, *, timeout_s: float = TIMEOUT_S) -> StrongStatus:
        """The state of the group of nodes that holds the Raft store. Raises ``MinorityPartition`` if none answers."""
        check_timeout(timeout_s, is_optional=False)
        # a node that has just joined does not know the members yet, and would report that there is no store
        await self._peers.wait_until_complete()
        return await self._strong.report(timeout_s)

    async def strong_snapshot(self, *, timeout_s: float = TIMEOUT_S) -> StrongStatus:
        """Make all members of the Raft store write a snapshot and truncate their logs now. Raises ``NetworkError``.

        Raises ``UsageError`` if there is no Raft store yet.
        """
        check_timeout(timeout_s, is_optional=False)
        await self._peers.wait_until_complete()
        return await self._strong.snapshot(timeout_s)

    async def strong_transfer(self, to: str = "", *, timeout_s: float = TIMEOUT_S) -> StrongStatus:
        """Make another voter the leader of the Raft store: ``to``, or the one that has most of the log.

        A leader whose node leaves the mesh does this by itself. Raises ``UsageError`` if ``to`` has no vote, and
        ``NetworkError`` if it has not taken over.
        """
        check_timeout(timeout_s, is_optional=False)
        await self._peers.wait_until_complete()
        return await self._strong.transfer(to, timeout_s)

    async def strong_set_voter(self, node_id: str, vote: bool | None, *, timeout_s: float = TIMEOUT_S) -> StrongStatus:
        """Give a node a vote in the Raft store (True), keep it from voting (False), or let the mesh decide (None).

        The choice is stored, and lasts until the next one for this node. The number of voters stays odd, so another
        node may gain or lose a vote. Raises ``UsageError`` if the node cannot vote or the store needs it, and
        ``NetworkError`` if the votes have not moved within ``timeout_s``.
        """
        check_timeout(timeout_s, is_optional=False)
        if type(node_id) is not str or type(vote) not in (bool, type(None)):
            raise UsageError(
                f"set_voter() takes a node name, and True, False or None as its vote, not {node_id!r:.80} and "
                f"{vote!r:.80}"
            )
        await self._peers.wait_until_complete()
        return await self._strong.set_voter(node_id, vote, timeout_s)

    # -- listing and watching keys -------------------------------------------------------------------------------------

    async def keys(self, prefix: str = "") -> list[str]:
        """All keys with a prefix that this node may read, sorted. Strong keys are not included.

        This node fetches a copy of all shared state.
        """
        store = self._store
        prefix = _checked_prefix(prefix)
        await asyncio.gather(*map(store.readable, store.uses))
        return [key for key in store.keys(prefix) if self._kinds(key) and store.access_check.shows(key)]

    async def contents(self, key: str) -> dict[str, Any]:
        """The value of a key by its kind: ``{"counter": 3}``, ``{"versioned": b"..."}``; empty if the key has no value.

        For tools that do not know the kind of a key. A document is returned as one Yjs update. A value that is
        encrypted for other nodes stays encrypted.
        """
        shard = await self._store.readable(self._store.use_of(check_state_key(key)), key)
        found: dict[str, Any] = {}
        for kind in self._kinds(key):
            if kind in _KINDS:
                found[kind.name.lower()] = await _KINDS[kind](self._store, key).value()
            elif kind is ItemKind.DOCUMENT:
                found["document"] = Document(self._store, key).encoded(shard)
            elif values := self._versioned.siblings(shard, key):
                latest = values[-1]
                with suppress(Refused):
                    latest = self._opened(latest)
                found[kind.name.lower()] = latest.data
        return found

    def _kinds(self, key: str) -> list[ItemKind]:
        """The kinds of values that a key has: normally one, or none if there is no such key."""
        items = self._store.shard(self._store.use_of(key)).items(key)
        now_ms = self._store.wall_ms()
        return sorted(dict.fromkeys(item.kind for item in items.values() if item.is_alive(now_ms)))

    async def watch(self, prefix: str = "") -> AsyncIterator[str]:
        """Yield the present keys with a prefix, and then each key that changes. Several quick changes yield it once.

        This node fetches a copy of all shared state, and keeps it while the watch runs. Raises ``Refused`` if the
        mesh's policy lets this node read none of these keys. Keys that it may not read are yielded once it may.
        """
        self._store.access_check.check_prefix(_checked_prefix(prefix))
        event, changed = self._store.watchers.add_prefix(_checked_prefix(prefix))
        for use in self._store.uses:
            use.watchers += 1
        try:
            store = self._store
            access_check = self._store.access_check
            present = await self.keys(prefix)
            hidden = dict.fromkeys(key for key in store.keys(prefix) if not access_check.may_read(key))
            rights = store.watchers.rights_version
            for key in present:
                changed.pop(key, None)
                if access_check.may_read(key):  # its reader may have taken long
                    yield key
                else:
                    hidden[key] = None
            while await store.watchers.changed(event):
                keys = dict(changed)
                changed.clear()
                if rights != store.watchers.rights_version:
                    rights = store.watchers.rights_version
                    keys = hidden | keys
                    hidden = {}
                    store.watchers.update_pause(event, prefix)
                for key in keys:
                    if access_check.shows(key):
                        yield key
                    elif self._kinds(key):
                        hidden[key] = None
                    else:
                        hidden.pop(key, None)
        finally:
            for use in self._store.uses:
                use.watchers -= 1
            self._store.watchers.remove_prefix(event)

    async def flushed(self) -> None:
        """Wait until all writes of this node are on its disk. Only then are they sent to other nodes.

        Raises ``JournalError`` if the disk is full or fails; the node keeps trying to store the writes. A client has
        no disk: it waits until a node has stored its writes, and raises ``MinorityPartition`` if there is none.
        """
        await self._store.flushed()


def _checked_seen(key: str, seen: object) -> Sequence[DistributedState] | None:
    """The states that a write replaces. Their clocks are stored and sent with it. Raises ``UsageError``."""
    if seen is None:
        return None
    states = [seen] if isinstance(seen, DistributedState) else seen
    if not isinstance(states, Sequence) or not all(isinstance(each, DistributedState) for each in states):
        raise UsageError("seen= must be the result of get() or siblings(), or the states of a ConcurrentWrites error")
    for state in states:
        if state.state_id != key:
            raise UsageError(
                f"seen= contains a value of the key {state.state_id!r}: pass only the values of {key!r} that this "
                "write replaces"
            )
        try:
            msgspec.convert(state.vector_clock, VectorClock)
        except msgspec.ValidationError as error:
            raise UsageError(
                f"vector_clock must come from a value that was read, not {state.vector_clock!r:.80} ({error})"
            ) from None
    return states


def _checked_prefix(prefix: str) -> str:
    """Raises ``UsageError``."""
    if not isinstance(prefix, str):
        raise UsageError(f"prefix must be a string (empty for all keys), not {prefix!r:.80}")
    return prefix


_KINDS: Final[dict[ItemKind, type[Shared[Any]]]] = {
    ItemKind.COUNTER: Counter,
    ItemKind.FLAG: Flag,
    ItemKind.REGISTER: Register,
    ItemKind.MULTI_REGISTER: MultiRegister,
    ItemKind.SET: SharedSet,
    ItemKind.MAP: SharedMap,
}


class StateHost:
    """The shared state of one node: it creates, starts and stops the stores.

    The weak and the strong store share one ``Channel`` to other nodes. The weak store uses the strong one to agree on
    the placement of its shards, so the strong one is created first. ``state`` is the interface for users.
    """

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        credentials: StateHome,
        config: NetworkConfig,
        link_to: Callable[[str], Link],
        announce: Announce,
        peers: InitialSync,
    ) -> None:
        """``announce`` publishes this node's role in the strong store in its record."""
        is_on_ephemeral = is_ephemeral(credentials.identity.certificate)
        storage = None if is_on_ephemeral else credentials.state  # without a file, it reuses replica ids as clients do
        runtime = plane.runtime
        self._runtime = runtime
        self._links = plane.links
        self.channel = Channel(runtime, plane.dispatcher, link_to)
        self.strong = self._make_strong(registry, credentials, config, announce, peers)
        self.part = self.strong.part
        store = self.strong.client
        self.weak = WeakStore(
            self.channel,
            registry,
            store,
            runtime.node_id,
            runtime.incarnation,
            config.client,
            runtime.clock,
            runtime.wall_ms,
            storage.weak if storage is not None else None,
            runtime.incidents,
            peers.wait,
            runtime.access,
            runtime.timers,
            is_ephemeral=is_on_ephemeral,
        )
        self.past = CausalPast()
        self.channel.listen(Service.CAUSES, self._receive_causes)
        versioned = Versioned(self.weak)
        levels: dict[ConsistencyLevel, Level] = {
            ConsistencyLevel.EVENTUAL: Eventual(self.weak, versioned),
            ConsistencyLevel.CAUSAL: Causal(self.weak, versioned, self.past, self._announce_causes),
            ConsistencyLevel.QUORUM: Quorum(self.weak, versioned, runtime.node_id, runtime.incarnation),
            ConsistencyLevel.STRONG: Strong(store, self.strong.members),
        }
        self.state = State(self.weak, store, versioned, levels, runtime.sealer, peers)
        plane.links.on_disconnected.append(self.strong.disconnected)
        plane.links.on_renewed.append(self.channel.session_renewed)
        plane.links.on_link += self.strong.session_began, self._greet

    def _make_strong(
        self,
        registry: Registry,
        credentials: StateHome,
        config: NetworkConfig,
        announce: Announce,
        peers: InitialSync,
    ) -> StrongService | EtcdService:
        runtime = self._runtime
        if config.strong is not None:
            from zmesh.state.strong.etcd_store import EtcdService  # it needs aiohttp, which may be missing

            mesh_id = credentials.identity.mesh_id
            clock = runtime.transports.lease_clock
            return EtcdService(config.strong, mesh_id, self.channel, clock, runtime.incidents, runtime.least_wait_s)
        # An ephemeral machine takes no replica, even from a leader of an earlier version: it would be lost with it.
        storage = None if is_ephemeral(credentials.identity.certificate) else credentials.state
        own = runtime.node_id
        settings = ReplicaSettings(
            own,
            storage.strong if storage is not None else None,
            credentials.strong_founder if credentials.has_authority() else None,
            RaftSettings(),
            # a new seed for each start, which a simulation can repeat
            random.Random(f"{own} {runtime.incarnation}"),
            runtime.incarnation,
            credentials.voters,
        )
        return StrongService(
            self.channel,
            registry,
            runtime.clock,
            runtime.transports.lease_clock,
            settings,
            VoterSettings(),
            announce,
            runtime.incidents,
            peers,
            runtime.access,
            runtime.least_wait_s,
            runtime.timers,
        )

    # -- causal history, sent ahead of messages ------------------------------------------------------------------------

    def _announce_causes(self, unseen: Vectors) -> None:
        if unseen:
            parts = list(encode_causes_in_frames(unseen))
            for link in self._links.all():
                self._send_causes(link.node_id, parts)
                link.flush()  # in a separate frame, because receivers process the urgent records of a frame first

    def _receive_causes(self, node_id: str, payload: bytes) -> None:
        if self.weak.access_check.may_have(node_id):
            self._announce_causes(self.past.add(decode_causes(payload)))

    def _greet(self, node_id: str) -> None:
        """Send a new peer this node's causal history, ahead of the first message to it."""
        if self.past.vectors:
            self._send_causes(node_id, encode_causes_in_frames(self.past.vectors))

    def _send_causes(self, node_id: str, parts: Iterable[bytes]) -> None:
        for part in parts:
            self.channel.send(node_id, Service.CAUSES, part, is_urgent=True)

    @property
    def lifecycles(self) -> dict[str, ReplicaLifecycle]:
        """The Raft replicas that this node runs, by member. There are none with an etcd."""
        return self.strong.lifecycles if isinstance(self.strong, StrongService) else {}

    def strong_membership(self) -> tuple[bool, str]:
        """Whether this node is a member of the strong store, and the node that leads it, or "" if that is not known."""
        replica = self.strong.replica if isinstance(self.strong, StrongService) else None
        if replica is None:
            return False, ""
        return True, self._runtime.node_id if replica.is_leader else replica.status().leader

    def has_majority(self) -> bool | None:
        """See ``MeshStatus``."""
        return self.strong.has_majority if isinstance(self.strong, StrongService) else None

    # -- start and stop ------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the stores. They continue with the state on this node's disk."""
        self.weak.start()
        self.strong.start()
        self._runtime.timers.add(self.strong.handle_timeout)

    async def step_down(self) -> None:
        """Let other nodes hold the shared state that this one holds. This node can still read and write it."""
        await self.weak.epochs.step_down(self._runtime.least_wait_s)
        if await self.strong.leave():
            await self.weak.epochs.hand_over_to_last(self._runtime.least_wait_s)
        await self.weak.epochs.close()

    async def leave(self) -> None:
        """Hand over the writes that only this node has, before it waits for its last acknowledgements."""
        await self.weak.leave()
        self.channel.leave()

    async def close(self, error: NetworkError) -> None:
        """Stop the stores. Calls that still wait raise ``error``."""
        self._runtime.timers.remove(self.strong.handle_timeout)
        await asyncio.gather(self.weak.close(error), self.strong.close(error))
        self.channel.close()
