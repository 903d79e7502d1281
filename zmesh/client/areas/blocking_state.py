"""The blocking counterparts of the classes of shared state and locks. Each method only waits for the async one."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Generator, Sequence
from typing import Any, Generic, Self, overload

from zmesh.base.model import ConsistencyLevel, DistributedState
from zmesh.base.public import exported_from
from zmesh.client.areas.locks import attached_locks
from zmesh.client.areas.state import attached_state
from zmesh.client.sender import BlockingSender, iterate_blocking, run_blocking
from zmesh.errors import UsageError
from zmesh.state.api.codec import B, T
from zmesh.state.api.crdts import Counter, Flag, MultiRegister, Register, Shared, SharedMap, SharedSet
from zmesh.state.api.locks import TTL_S, Lock
from zmesh.state.api.shared_state import EVENTUAL, SharedKey
from zmesh.state.api.strong_keys import Fence, StrongValue, Transaction
from zmesh.state.api.timeouts import TIMEOUT_S
from zmesh.state.protocol.kv_store import KeyValue


class BlockingShared(Generic[T]):
    """The base class of all shared values. Two objects with the same key access the same value."""

    def __init__(self, shared: Shared[T]) -> None:
        self.key = shared.key
        """The key's name."""
        self._shared = shared

    def __repr__(self) -> str:
        return f"Blocking{self._shared!r}"

    def value(self) -> T:
        """Return the current value, as far as this node knows. The first read waits for another node's copy.

        Raises:
            UsageError: The stored value does not have the declared type.
            MinorityPartition: This is a node with ``client=True``, and no other node answered within 10 s.
        """
        return run_blocking(self._shared.value())

    def watch(self, *, timeout_s: float | None = None) -> Generator[T]:
        """Yield the current value, and then each new one. A slow reader skips intermediate values.

        Args:
            timeout_s: How long to wait for each change, or None for no limit.

        Raises:
            RequestTimeout: Nothing changed within ``timeout_s``. This ends the watch.
        """
        return iterate_blocking(self._shared.watch(timeout_s=timeout_s))

    def delete(self) -> None:
        """Delete the key, as if it had never been written. Concurrent writes by other nodes stay."""
        run_blocking(self._shared.delete())


@exported_from("zmesh")
class BlockingCounter(BlockingShared[int]):
    """A number that any agent can add to. Concurrent additions all count."""

    _shared: Counter

    def add(self, amount: int = 1) -> None:
        """Add an integer, which may be negative. Raises ``UsageError``, also if this node's sum gets too large."""
        run_blocking(self._shared.add(amount))


@exported_from("zmesh")
class BlockingFlag(BlockingShared[bool]):
    """On or off. A flag that is switched on and off concurrently is on."""

    _shared: Flag

    def enable(self, *, ttl_s: float | None = None) -> None:
        """Switch the flag on. With ``ttl_s``, the flag switches off after so many seconds."""
        run_blocking(self._shared.enable(ttl_s=ttl_s))

    def disable(self) -> None:
        """Switch the flag off. An ``enable`` that has not reached this node yet stays in force."""
        run_blocking(self._shared.disable())


@exported_from("zmesh")
class BlockingRegister(BlockingShared[T]):
    """One value, or None. The last of several concurrent writes wins, by clocks that respect causality."""

    _shared: Register[T]

    def set(self, value: T, *, ttl_s: float | None = None) -> None:
        """Replace the value.

        Args:
            value: A value of the declared type, or plain data if no type is declared.
            ttl_s: The time after which the write expires, or None for never.

        Raises:
            UsageError: The value has another type.
            MessageTooLarge: The value exceeds 1 MiB.
        """
        run_blocking(self._shared.set(value, ttl_s=ttl_s))


@exported_from("zmesh")
class BlockingMultiRegister(BlockingShared[list[T]]):
    """A register that keeps all concurrent writes, until an agent that has seen them writes again."""

    _shared: MultiRegister[T]

    def set(self, value: T, *, ttl_s: float | None = None) -> None:
        """Replace all values that this node has seen.

        Args:
            value: A value of the declared type, or plain data if no type is declared.
            ttl_s: The time after which the write expires, or None for never.

        Raises:
            UsageError: The value has another type.
            MessageTooLarge: The value exceeds 1 MiB.
        """
        run_blocking(self._shared.set(value, ttl_s=ttl_s))


@exported_from("zmesh")
class BlockingSharedSet(BlockingShared[list[T]]):
    """A set whose elements are in the same order on all nodes.

    This is an observed-remove set (OR-set), in which add wins: an element that is added and removed concurrently stays.
    """

    _shared: SharedSet[T]

    def add(self, element: T, *, ttl_s: float | None = None) -> None:
        """Add an element.

        Args:
            element: A value of the declared type, or plain data if no type is declared.
            ttl_s: The time after which the write expires, or None for never.

        Raises:
            UsageError: The element has another type.
            MessageTooLarge: The element exceeds 1 MiB.
        """
        run_blocking(self._shared.add(element, ttl_s=ttl_s))

    def discard(self, element: T) -> None:
        """Remove an element. An ``add`` that has not reached this node yet stays in force."""
        run_blocking(self._shared.discard(element))

    def contains(self, element: T) -> bool:
        """Return whether an element is in the set."""
        return run_blocking(self._shared.contains(element))


@exported_from("zmesh")
class BlockingSharedMap(BlockingShared[dict[str, T]]):
    """Named fields, each of which is a register. A field that is set and removed concurrently stays."""

    _shared: SharedMap[T]

    def set(self, field: str, value: T, *, ttl_s: float | None = None) -> None:
        """Set a field.

        Args:
            field: The field's name.
            value: A value of the declared type, or plain data if no type is declared.
            ttl_s: The time after which the write expires, or None for never.

        Raises:
            UsageError: The value has another type.
            MessageTooLarge: The value exceeds 1 MiB.
        """
        run_blocking(self._shared.set(field, value, ttl_s=ttl_s))

    def get(self, field: str) -> T | None:
        """Return the value of a field, or None if there is none. Raises ``UsageError`` for a value of another type."""
        return run_blocking(self._shared.get(field))

    def discard(self, field: str) -> None:
        """Remove a field. A ``set`` that has not reached this node yet stays in force."""
        run_blocking(self._shared.discard(field))


@exported_from("zmesh")
class BlockingStrongValue(Generic[B]):
    """A strong key. A read sees every write that was acknowledged before, on any node.

    All methods raise ``MinorityPartition`` if most voters cannot be reached within ``timeout_s``. A write may have
    taken effect then, or not.
    """

    def __init__(self, shared: StrongValue[B]) -> None:
        self.key = shared.key
        """The key's name."""
        self._shared = shared

    def __repr__(self) -> str:
        return f"Blocking{self._shared!r}"

    @property
    def fence(self) -> Fence | None:
        """The fence of the keyed agent that has this value: for its writes to other keys. None for other values."""
        return self._shared.fence

    def get(self) -> B | None:
        """Return the value, or None if there is none. Raises ``UsageError`` if the value has another type."""
        return run_blocking(self._shared.get())

    def item(self) -> KeyValue | None:
        """Return the stored bytes with their version and revisions, or None if the key does not exist."""
        return run_blocking(self._shared.item())

    def put(self, value: B, *, ttl_s: float | None = None, fence: Fence | None = None) -> int:
        """Write the value, and return the store's revision, which grows with every write to any key.

        Args:
            value: A value of the declared type, or bytes if no type is declared.
            ttl_s: The time after which the key is deleted unless it is written again, or None for never.
            fence: The ``fence`` of a lock. The value is written only while that lock is held.

        Raises:
            UsageError: The value has another type.
            LockLost: The lock of ``fence`` is no longer held.
        """
        return run_blocking(self._shared.put(value, ttl_s=ttl_s, fence=fence))

    def delete(self, *, fence: Fence | None = None) -> bool:
        """Delete the key, and return whether it existed. Raises ``LockLost`` if the lock of ``fence`` is lost."""
        return run_blocking(self._shared.delete(fence=fence))

    def compare_and_set(self, expected: B | None, value: B | None, *, fence: Fence | None = None) -> bool:
        """Write a value only if the current value equals ``expected``, and return whether it was written.

        Args:
            expected: The value that the key must have, or None if the key must not exist.
            value: The new value, or None to delete the key.
            fence: The ``fence`` of a lock. The value is written only while that lock is held.

        Raises:
            UsageError: A value has another type.
            LockLost: The lock of ``fence`` is no longer held.
        """
        return run_blocking(self._shared.compare_and_set(expected, value, fence=fence))

    def watch(self, since: int | None = None, *, timeout_s: float | None = None) -> Generator[B | None]:
        """Yield the current value, and then every new one. None means that the key does not exist.

        Args:
            since: A revision. The watch then yields only the changes from that revision on.
            timeout_s: How long to wait for each change, or None for no limit.

        Raises:
            RequestTimeout: Nothing changed within ``timeout_s``. This ends the watch.
            NetworkError: The changes from ``since`` on are no longer kept, or the reader is too far behind.
        """
        return iterate_blocking(self._shared.watch(since, timeout_s=timeout_s))


@exported_from("zmesh")
class BlockingTransaction:
    """The reads and writes of a function passed to ``state.transact``.

    They take effect atomically. If a key that was read has changed meanwhile, the function runs again.
    """

    def __init__(self, transaction: Transaction) -> None:
        self._transaction = transaction

    @overload
    def get(self, key: str, kind: type[B] | None = None) -> B | None: ...
    @overload
    def get(self, key: str, kind: object) -> Any: ...
    def get(self, key: str, kind: object = None) -> Any:
        """Return a key's value as the type ``kind`` or as bytes, or None. The commit requires that it is unchanged."""
        return run_blocking(self._transaction.get(key, kind))

    def put(self, key: str, value: object, kind: object = None) -> None:
        """Write a key when the transaction commits. The value has the type ``kind``, or is bytes."""
        self._transaction.put(key, value, kind)

    def delete(self, key: str) -> None:
        """Delete a key when the transaction commits."""
        self._transaction.delete(key)

    def commit(self, fence: Fence | None = None) -> bool:
        """Write everything if nothing that was read has changed. Returns whether it was written."""
        return run_blocking(self._transaction.commit(fence))

    def is_current(self) -> bool:
        """Whether nothing that was read has changed."""
        return run_blocking(self._transaction.is_current())


@exported_from("zmesh")
class BlockingSharedKey(Generic[B]):
    """One key at one consistency level. The commands ``zmesh state get`` and ``put`` access the same value.

    All methods raise ``MinorityPartition`` if fewer nodes answer in time than the level needs. A write may have taken
    effect then, or not.
    """

    def __init__(self, shared: SharedKey[B]) -> None:
        self.key = shared.key
        """The key's name."""
        self._shared = shared

    def __repr__(self) -> str:
        return f"Blocking{self._shared!r}"

    def get(self) -> B | None:
        """Return the value, or None if there is none. Raises ``UsageError`` if the value has another type."""
        return run_blocking(self._shared.get())

    def put(self, value: B, *, ttl_s: float | None = None) -> None:
        """Write the value.

        Args:
            value: A value of the declared type, or bytes if no type is declared.
            ttl_s: The time after which the value expires, or None for never. For STRONG, use ``state.strong``.

        Raises:
            UsageError: The value has another type.
        """
        run_blocking(self._shared.put(value, ttl_s=ttl_s))

    def delete(self) -> None:
        """Delete the key. Concurrent writes by other nodes stay."""
        run_blocking(self._shared.delete())

    def watch(self, *, timeout_s: float | None = None) -> Generator[B | None]:
        """Yield the current value or None, and then each new one. Below STRONG, a slow reader skips values.

        Args:
            timeout_s: How long to wait for each change, or None for no limit.

        Raises:
            RequestTimeout: Nothing changed within ``timeout_s``. This ends the watch.
        """
        return iterate_blocking(self._shared.watch(timeout_s=timeout_s))


@exported_from("zmesh")
class BlockingSharedState:
    """``mesh.state``: the keys and replicated values that all nodes and clients of a mesh share.

        mesh.state.counter("visits").add()
        limits = mesh.state.strong("limits", Limits).get()

    Replicated values, such as counters and sets, can be written on any node at any time, and converge. Strong keys are
    linearizable, and need a majority of the voters. A ``kind`` can be any type that functions accept.

    An access that the mesh's policy forbids raises ``Refused``. If a client loses its node during a write, the write
    raises ``PeerLost``. It may have been applied, and it is not repeated.
    """

    def __init__(self, sender: BlockingSender) -> None:
        self._state = attached_state(sender)

    def counter(self, key: str) -> BlockingCounter:
        """Return a number that any agent can add to."""
        return BlockingCounter(self._state.counter(key))

    def flag(self, key: str) -> BlockingFlag:
        """Return a flag that is on or off. If both are written concurrently, it is on."""
        return BlockingFlag(self._state.flag(key))

    @overload
    def register(self, key: str, kind: type[T]) -> BlockingRegister[T | None]: ...
    @overload
    def register(self, key: str, kind: object = None) -> BlockingRegister[Any]: ...
    def register(self, key: str, kind: object = None) -> BlockingRegister[Any]:
        """Return a register for a value of the type ``kind``, or for plain data. The last write wins."""
        return BlockingRegister(self._state.register(key, kind))

    @overload
    def multi_register(self, key: str, kind: type[T]) -> BlockingMultiRegister[T]: ...
    @overload
    def multi_register(self, key: str, kind: object = None) -> BlockingMultiRegister[Any]: ...
    def multi_register(self, key: str, kind: object = None) -> BlockingMultiRegister[Any]:
        """Return a register for values of the type ``kind``, or for plain data, that keeps all concurrent writes."""
        return BlockingMultiRegister(self._state.multi_register(key, kind))

    @overload
    def set(self, key: str, kind: type[T]) -> BlockingSharedSet[T]: ...
    @overload
    def set(self, key: str, kind: object = None) -> BlockingSharedSet[Any]: ...
    def set(self, key: str, kind: object = None) -> BlockingSharedSet[Any]:
        """Return a set whose elements have the type ``kind``, or are plain data. Adding wins over removing."""
        return BlockingSharedSet(self._state.set(key, kind))

    @overload
    def map(self, key: str, kind: type[T]) -> BlockingSharedMap[T]: ...
    @overload
    def map(self, key: str, kind: object = None) -> BlockingSharedMap[Any]: ...
    def map(self, key: str, kind: object = None) -> BlockingSharedMap[Any]:
        """Return a map from strings to values of the type ``kind``, or to plain data. Each field is a register."""
        return BlockingSharedMap(self._state.map(key, kind))

    @overload
    def key(
        self, key: str, kind: type[B] | None = None, *, consistency: ConsistencyLevel = ..., timeout_s: float = ...
    ) -> BlockingSharedKey[B]: ...
    @overload
    def key(
        self, key: str, kind: object, *, consistency: ConsistencyLevel = ..., timeout_s: float = ...
    ) -> BlockingSharedKey[Any]: ...
    def key(
        self, key: str, kind: object = None, *, consistency: ConsistencyLevel = EVENTUAL, timeout_s: float = TIMEOUT_S
    ) -> BlockingSharedKey[Any]:
        """Return a key at any consistency level: ``mesh.state.key("plan", Plan).get()``.

        Args:
            key: The key's name.
            kind: The type of the values, or None for bytes.
            consistency: The level of all reads and writes.
            timeout_s: How long each read or write waits for other nodes.
        """
        return BlockingSharedKey(self._state.key(key, kind, consistency=consistency, timeout_s=timeout_s))

    @overload
    def strong(self, key: str, kind: type[B] | None = None, *, timeout_s: float = ...) -> BlockingStrongValue[B]: ...
    @overload
    def strong(self, key: str, kind: object, *, timeout_s: float = ...) -> BlockingStrongValue[Any]: ...
    def strong(self, key: str, kind: object = None, *, timeout_s: float = TIMEOUT_S) -> BlockingStrongValue[Any]:
        """Return a key that all nodes agree on, with compare-and-set and fences.

        Args:
            key: The key's name. The same name at another consistency level is another key.
            kind: The type of the values, or None for bytes.
            timeout_s: How long each read or write waits for the Raft store.
        """
        return BlockingStrongValue(self._state.strong(key, kind, timeout_s=timeout_s))

    def transact(
        self, function: Callable[[BlockingTransaction], T], *, timeout_s: float = TIMEOUT_S, fence: Fence | None = None
    ) -> T:
        """Read and write several strong keys atomically, and return the result of ``function``.

        Args:
            function: Takes the transaction. It runs again, with its side effects, if a key that it read has changed.
            timeout_s: How long each read and the commit wait for the Raft store.
            fence: The ``fence`` of a lock. The keys are written only while that lock is held.

        Raises:
            MinorityPartition: A majority of the voters cannot be reached.
            LockLost: The lock of ``fence`` is no longer held.
        """
        if inspect.iscoroutinefunction(function):
            raise UsageError(f"the transaction of a blocking client must be a plain 'def', not {function!r:.80}")

        async def run(transaction: Transaction) -> T:
            return function(BlockingTransaction(transaction))

        return run_blocking(self._state.transact(run, timeout_s=timeout_s, fence=fence))

    def strong_items(self, prefix: str = "", *, timeout_s: float = TIMEOUT_S) -> dict[str, bytes]:
        """Return all strong keys with a prefix, sorted, with their stored bytes. Raises ``MinorityPartition``."""
        return run_blocking(self._state.strong_items(prefix, timeout_s=timeout_s))

    def put(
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
        """Write bytes to a key, and return the written state. For typed values, use ``key`` or ``strong``.

        Args:
            key: The key's name.
            data: The value.
            consistency: The guarantee of the write. Read the key at the same level.
            agent_id: The agent to record as the writer.
            ttl_s: Delete the value after this time.
            seen: A result of ``get`` or ``siblings``. Only these values are replaced. Later writes are kept, except the
                write that the same ``agent_id`` has made on this node from that result.
            timeout_s: How long to wait for other nodes.
            readers: Encrypt the value for these nodes. Even this node cannot read it unless it is listed.

        Raises:
            MinorityPartition: Too few nodes answered in time. The write may still take effect.
            ConcurrentWrites: The key already has 64 concurrent values that nobody has read.
            MessageTooLarge: The value exceeds 1 MiB, or 512 KiB for a strong key.
        """
        return run_blocking(
            self._state.put(
                key,
                data,
                consistency=consistency,
                agent_id=agent_id,
                ttl_s=ttl_s,
                seen=seen,
                timeout_s=timeout_s,
                readers=readers,
            )
        )

    def get(
        self, key: str, *, consistency: ConsistencyLevel = EVENTUAL, timeout_s: float = TIMEOUT_S
    ) -> DistributedState | None:
        """Read a key at the level ``consistency``. Returns its state, with the bytes in ``data``, or None if absent.

        Raises:
            ConcurrentWrites: The key has several values, and its conflict policy is ``KEEP_ALL``.
            MinorityPartition: Too few nodes answered within ``timeout_s``.
            Refused: The value is encrypted for other nodes.
        """
        return run_blocking(self._state.get(key, consistency=consistency, timeout_s=timeout_s))

    def delete(self, key: str, *, consistency: ConsistencyLevel = EVENTUAL, timeout_s: float = TIMEOUT_S) -> None:
        """Delete a key, except for concurrent writes. Raises ``MinorityPartition`` if too few nodes answer in time."""
        run_blocking(self._state.delete(key, consistency=consistency, timeout_s=timeout_s))

    def sync(self, state: DistributedState) -> DistributedState:
        """Write a value at its own ``consistency_level``. Returns it with its version, vector clock and replicas.

        A value that was read before has a ``vector_clock``. It replaces only the values that its reader had seen or has
        written since, and concurrent writes are kept. A STRONG value replaces the present one in any case. A new value
        must not have ``replicas`` or a ``version``. Raises ``MinorityPartition`` if too few nodes answer in time.
        """
        return run_blocking(self._state.sync(state))

    def siblings(self, key: str) -> list[DistributedState]:
        """Return all concurrent values of a key, the latest last."""
        return run_blocking(self._state.siblings(key))

    def keys(self, prefix: str = "") -> list[str]:
        """Return the readable keys with a prefix, sorted, except strong keys. The node fetches all shared state."""
        return run_blocking(self._state.keys(prefix))

    def watch(self, prefix: str = "", *, timeout_s: float | None = None) -> Generator[str]:
        """Yield the current keys with a prefix, and then each key that changes. Several quick changes yield it once.

        The node keeps a copy of all shared state while the watch runs. A key that it may not read is yielded once it
        may. Strong keys are not included.

        Args:
            prefix: The beginning of the keys' names.
            timeout_s: How long to wait for each change, or None for no limit.

        Raises:
            RequestTimeout: Nothing changed within ``timeout_s``. This ends the watch.
            Refused: The mesh's policy lets the node read none of these keys.
        """
        return iterate_blocking(self._state.watch(prefix, timeout_s=timeout_s))

    def flushed(self) -> None:
        """Wait until all writes of this node are on its disk. A client's writes wait for that by themselves.

        Raises:
            JournalError: The disk is full or fails. The node keeps trying to store the writes.
            MinorityPartition: This is a node with ``client=True``, and no other node has stored its writes.
        """
        run_blocking(self._state.flushed())


@exported_from("zmesh")
class BlockingLock:
    """A lock for the whole mesh: ``with coordinator.lock("name") as lock:`` waits until it is free.

    One object is one holder, so it cannot be entered twice at once. Strong writes with ``fence`` are refused once the
    lock is lost. If the lock protects another resource, send ``fencing_token`` with each request to it, and let it
    refuse any token lower than the highest that it has seen.
    """

    def __init__(self, lock: Lock) -> None:
        self._lock = lock

    @property
    def is_held(self) -> bool:
        """Whether no other holder can have the lock now. Check it before each step that needs the lock."""
        return self._lock.is_held

    @property
    def held_until(self) -> float:
        """The time until which the lock is held in any case, by the store's clock; 0 if it is lost."""
        return self._lock.held_until

    @property
    def is_lost(self) -> bool:
        """Whether the lock was released, lost or never taken. For a moment it may be neither held nor lost."""
        return self._lock.is_lost

    @property
    def fencing_token(self) -> int:
        """This holder's number, which is greater than the numbers of all earlier holders."""
        return self._lock.fencing_token

    @property
    def fence(self) -> Fence:
        """Makes strong writes conditional on this lock: ``put(value, fence=lock.fence)``. Raises ``UsageError``."""
        return self._lock.fence

    def lost(self) -> None:
        """Wait until the lock is lost, because its lease could not be renewed in time."""
        run_blocking(self._lock.lost())

    def acquire(self) -> Self:
        """Wait for the lock, and return this object.

        Raises:
            RequestTimeout: The lock did not become free within its ``timeout_s``.
            MinorityPartition: A majority of the voters cannot be reached.
        """
        run_blocking(self._lock.acquire())
        return self

    def release(self) -> None:
        """Release the lock. If the store cannot be reached, this is tried again in the background.

        If the lock was lost before, this logs an error, or raises ``LockLost`` with ``raise_if_lost``.
        """
        run_blocking(self._lock.release())

    def __enter__(self) -> Self:
        return self.acquire()

    def __exit__(self, *error: object) -> None:
        run_blocking(self._lock.__aexit__(*error))


@exported_from("zmesh")
class BlockingLocks:
    """``mesh.coordinator`` on a client: locks for the whole mesh."""

    def __init__(self, sender: BlockingSender) -> None:
        self._locks = attached_locks(sender)

    def lock(
        self, name: str, *, ttl_s: float = TTL_S, timeout_s: float | None = None, raise_if_lost: bool = False
    ) -> BlockingLock:
        """Return a lock for the whole mesh: ``with mesh.coordinator.lock("door"):``.

        Args:
            name: The lock's name, of 1 to 100 characters without "/".
            ttl_s: If the holder's node dies, the next holder gets the lock after this time at most. With less than
                3 s, a holder may also lose the lock when the leader of the Raft store dies.
            timeout_s: How long to wait for the lock: None for no limit, or 0 to take the lock only if it is free.
            raise_if_lost: Raise ``LockLost`` at the end of the block if the lock was lost. By default, that is logged.
        """
        return BlockingLock(self._locks.lock(name, ttl_s=ttl_s, timeout_s=timeout_s, raise_if_lost=raise_if_lost))
