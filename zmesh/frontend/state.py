"""Shared state for clients. Every frontend reads and writes through this module, which checks their rights.

A client that may write a key but not read it learns nothing about the key from the answer: no sum, version or earlier
value, and not whether it existed.

A *strong* key is in the Raft store, and has a revision. All other keys are in the *weak* store, where concurrent writes
leave several values, called *siblings*. A vector clock tells which of them a writer has *seen*, and so replaces. A name
that was written as strong stays so at every level. Only the keys of ``state.strong()`` must be asked for as strong.

A weak key can hold an ordinary value and CRDTs, such as a counter, side by side. Its *contents* are a dict with one
entry for each such *kind*.

A value that JSON cannot hold unchanged, such as an array, is stored *packed*, as MessagePack. ``readable_bytes`` and
``readable_value`` convert such values for clients, and have nothing to do with the right to read.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager, suppress
from typing import Any, Final

import msgspec

import zmesh
from zmesh.base.model import ConsistencyLevel, DistributedState
from zmesh.errors import ConcurrentWrites, LockLost, MinorityPartition, Refused
from zmesh.frontend.authorization import ClientRights, with_rights_changes
from zmesh.frontend.errors import UnmergedConflicts, ValueChanged
from zmesh.frontend.json_input import for_json
from zmesh.node.state_codec import readable_bytes, readable_value
from zmesh.state.api.basis import BLIND, REVISION, Basis, WriteKind, checked_clock, joined_clocks

READ: Final = "read"
WRITE: Final = "write"
# The kind under which a value of the Raft store is listed.
STRONG: Final = "strong"
# The kind of an ordinary value in the weak store. All its other kinds are CRDTs.
VERSIONED: Final = "versioned"
# The weak store has an item of this kind for a name whose value is in the Raft store.
MARKER: Final = "marker"
EVENTUAL: Final = ConsistencyLevel.EVENTUAL
# A list has this kind, with the reason as its value, for a key that cannot be read now.
UNAVAILABLE: Final = "unavailable"


class WriteResult(msgspec.Struct, frozen=True):
    """The result of a write. It is empty for a caller who may not read the key."""

    version: int = 0
    # The vector clock with which a later write replaces only this value.
    seen: dict[str, int] = {}
    replicas: list[str] = []
    replaced: list[bytes] = []
    # The written value, not encrypted.
    value: DistributedState | None = None


class KeyState(msgspec.Struct, frozen=True):
    """What a key holds. ``conflicts`` has the values that were written concurrently with ``value``, the latest last."""

    key: str
    value: DistributedState | None = None
    conflicts: list[DistributedState] = []
    other: dict[str, Any] = {}  # These are the key's CRDTs, such as a counter, by kind.

    @property
    def seen(self) -> dict[str, int]:
        """The vector clock with which a write replaces the value and its conflicts, but no later write."""
        return joined_clocks(filter(None, (self.value, *self.conflicts)))

    def details(self, content: Callable[[bytes], dict[str, object]]) -> dict[str, object]:
        """The value's version, writer and conflicts for a reply. ``content`` returns the fields for a value's bytes."""
        conflicts = [content(conflict.data) | _version_of(conflict) for conflict in self.conflicts]
        if self.value is None:
            return {}
        return _version_of(self.value) | {"conflicts": conflicts}


class ClientState:
    """``network.state`` as one client may use it.

    Access to a single key raises ``Refused`` if the client lacks the right. Lists and watches leave such keys out
    instead.
    """

    def __init__(self, rights: ClientRights, timeout_s: float | None = None, *, keeps_packed: bool = False) -> None:
        """Create the view. ``timeout_s`` limits the waits for the Raft store. Raises ``NotJoined``.

        Values that were stored as packed MessagePack are returned as JSON, unless ``keeps_packed`` is set.
        """
        self._keeps_packed = keeps_packed
        self._rights = rights
        self._state = rights.network.state
        self._timeout_option = {} if timeout_s is None else {"timeout_s": timeout_s}

    def may_read(self, key: str) -> bool:
        """Whether both the caller and the node may read a key."""
        return self._state.may_read(key) and self._rights.may(READ, key)

    def _may_list(self, key: str) -> bool:
        """Whether a list or a watch may include this key.

        The result is that of ``may_read``. The further call of ``decide`` only serves a dry run of a policy (``zmesh
        policy observe``): it counts the keys that the observed policy would hide.
        """
        is_shown = self.may_read(key)
        if is_shown:
            self._rights.decide(READ, key)
        return is_shown

    # -- reading -------------------------------------------------------------------------------------------------------

    async def contents(self, key: str) -> dict[str, Any]:
        """Return everything that a key holds in the weak store, by kind."""
        self._rights.check(READ, key)
        return await self._contents(key)

    async def _contents(self, key: str) -> dict[str, Any]:
        return {kind: readable_value(value) for kind, value in (await self._state.contents(key)).items()}

    async def get(self, key: str, consistency: ConsistencyLevel = EVENTUAL) -> DistributedState | None:
        """Return a key's value, or None if it has none."""
        self._rights.check(READ, key)
        found = await self._state.get(key, consistency=consistency, **self._timeout_option)
        return None if found is None else self._in_client_format(found)

    async def read(
        self, key: str, consistency: ConsistencyLevel, *, with_conflicts: bool, with_other: bool = False
    ) -> KeyState:
        """Read a key's value, optionally with its concurrent values and its CRDTs (see ``KeyState``).

        With ``with_conflicts``, a key whose conflict policy is ``KEEP_ALL`` does not raise ``ConcurrentWrites``.
        """
        self._rights.check(READ, key)
        contents = await self._contents(key) if with_other and consistency is EVENTUAL else {}
        return await self._read(key, consistency, contents, with_conflicts=with_conflicts)

    async def _read(
        self, key: str, consistency: ConsistencyLevel, contents: Mapping[str, Any], *, with_conflicts: bool
    ) -> KeyState:
        try:
            found = await self._state.get(key, consistency=consistency, **self._timeout_option)
        except ConcurrentWrites:
            if not with_conflicts:
                raise
            # The store has chosen no winner, so present the latest sibling as the value.
            found = next(reversed(await self._state.siblings(key)), None)

        conflicts = []
        if found is not None and with_conflicts and consistency is not ConsistencyLevel.STRONG:
            conflicts = _conflicts_of(found, await self._state.siblings(key))

        other = {kind: for_json(value) for kind, value in contents.items() if kind != VERSIONED}
        current = None if found is None else self._in_client_format(found)
        return KeyState(key, current, [self._in_client_format(sibling) for sibling in conflicts], other)

    async def read_after(self, key: str, consistency: ConsistencyLevel, written: WriteResult) -> KeyState:
        """Read a key with its conflicts, for the reply to a write. That reply must not report the write as failed."""
        try:
            return await self.read(key, consistency, with_conflicts=True)
        except MinorityPartition:
            return KeyState(key, written.value and self._in_client_format(written.value))

    async def get_strong(self, key: str) -> tuple[bytes, int] | None:
        """A key's value at strong consistency and its revision, or None. The revision of a weak value is 0."""
        found = await self.get(key, ConsistencyLevel.STRONG)
        if found is None:
            return None
        return found.data, found.vector_clock.get(REVISION, 0)

    async def siblings(self, key: str) -> list[DistributedState]:
        """Return all concurrent values of a key, the latest last."""
        self._rights.check(READ, key)
        return [self._in_client_format(sibling) for sibling in await self._state.siblings(key)]

    async def count(self, key: str) -> int:
        """The value of a counter."""
        self._rights.check(READ, key)
        return await self._state.counter(key).value()

    async def stored(self, key: str) -> tuple[dict[str, Any], list[DistributedState]]:
        """Return a key's ``contents`` and ``siblings`` as they are stored: packed, or sealed for other nodes."""
        self._rights.check(READ, key)
        contents = await self._state.contents(key)
        if VERSIONED not in contents:
            return contents, []
        return contents, await self._state.stored_siblings(key)

    async def stored_strong(self, key: str) -> DistributedState | None:
        """Like ``stored``, for a key of the Raft store."""
        self._rights.check(READ, key)
        return await self._state.stored_strong(key, **self._timeout_option)

    def writers(self, key: str) -> dict[str, list[str]]:
        """The nodes that wrote a key that has just been read, by kind. Empty if the caller may not read the key."""
        return self._state.writers(key) if self.may_read(key) else {}

    async def keys(self, prefix: str, *, is_strong: bool = False) -> list[str]:
        """The keys with a prefix that the caller may read."""
        if is_strong:
            keys = list(await self._state.strong_items(prefix, **self._timeout_option))
        else:
            keys = await self._state.keys(prefix)
        return [key for key in keys if self._may_list(key)]

    async def items(self, prefix: str, *, is_strong: bool = False) -> list[tuple[str, str, Any]]:
        """Return ``(key, kind, value)`` for each key with this prefix that the caller may read."""
        if is_strong:
            values = await self._state.strong_items(prefix, **self._timeout_option)
            found = [(key, STRONG, readable_bytes(value)) for key, value in values.items()]
        else:
            keys = filter(self.may_read, await self._state.keys(prefix))
            found = []
            for key in keys:
                try:
                    contents = await self._contents(key)
                except MinorityPartition as error:
                    # One key whose value is cut off must not hide the others.
                    contents = {UNAVAILABLE: str(error)}
                found.extend((key, kind, value) for kind, value in contents.items())
        return [(key, kind, value) for key, kind, value in found if self._may_list(key)]

    def _in_client_format(self, state: DistributedState) -> DistributedState:
        """Convert a packed value to JSON, unless the client wants it packed."""
        return state if self._keeps_packed else msgspec.structs.replace(state, data=readable_bytes(state.data))

    # -- watching ------------------------------------------------------------------------------------------------------

    async def watch(
        self, prefix: str, until_ready: Callable[[], Awaitable[None]] | None = None
    ) -> AsyncGenerator[tuple[str, dict[str, Any]]]:
        """Yield the keys with a prefix and their contents, and then each change. The contents of a removal are empty.

        Keys are left out while the caller may not read them, and are yielded as soon as it may. ``until_ready()`` is
        awaited before each read, so that a slow client gets the value that is current when it is ready.
        """
        # These are the keys that the caller has received. One becomes stale when the caller loses the right to read
        # it, because the caller may miss changes from then on.
        sent_keys: dict[str, None] = {}
        stale_keys: set[str] = set()

        def mark_unreadable() -> None:
            stale_keys.update([key for key in sent_keys if not self.may_read(key)])

        stop = self._rights.listen(mark_unreadable)
        try:
            async with aclosing(with_rights_changes(self._rights, self._state.watch(prefix))) as changes:
                async for changed in changes:
                    if changed is None:
                        # The caller's rights have changed, so it may now read keys that were left out.
                        never_sent = [key for key in await self._state.keys(prefix) if key not in sent_keys]
                        keys = never_sent + [key for key in sent_keys if key in stale_keys]
                    else:
                        keys = [changed]
                    for key in keys:
                        if until_ready is not None and self.may_read(key):
                            await until_ready()
                        contents = await self._contents_if_allowed(key)
                        if contents is None:
                            continue
                        stale_keys.discard(key)
                        if contents:
                            sent_keys[key] = None
                            yield key, contents
                        elif key in sent_keys:
                            # The key was removed, which matters only to a caller that has received it.
                            del sent_keys[key]
                            yield key, contents
        finally:
            stop()

    async def _contents_if_allowed(self, key: str) -> dict[str, Any] | None:
        """Return a key's contents, or None if the caller lacks the right to them before or after the read.

        The result is also None while the key's value is cut off. A watch then reports the key when its value is back.
        """
        try:
            contents = await self._contents(key) if self.may_read(key) else None
        except Refused, MinorityPartition:
            # The node may have lost its own right in the meantime.
            return None
        return contents if self._may_list(key) else None

    async def watch_values(
        self,
        prefix: str,
        consistency: ConsistencyLevel,
        until_ready: Callable[[], Awaitable[None]] | None = None,
        *,
        with_conflicts: bool,
    ) -> AsyncGenerator[KeyState]:
        """Like ``watch``, with the results of ``read``. With strong consistency, ``prefix`` is one whole key."""
        if consistency is ConsistencyLevel.STRONG:
            async with aclosing(self.watch_strong(prefix)) as values:
                async for _ in values:
                    if until_ready is not None:
                        await until_ready()
                    yield await self.read(prefix, consistency, with_conflicts=False)
            return
        async with aclosing(self.watch(prefix, until_ready)) as changes:
            async for key, contents in changes:
                # An unreadable key must not hide the others.
                with suppress(Refused, ConcurrentWrites, MinorityPartition):
                    found = await self._read(key, EVENTUAL, contents, with_conflicts=with_conflicts)
                    if self.may_read(key):
                        yield found

    async def watch_strong(self, key: str) -> AsyncGenerator[bytes | None]:
        """Yield the value of a strong key, and then each new one; None while it has none."""
        self._rights.check(READ, key)
        shared_key = self._state.key(key, consistency=ConsistencyLevel.STRONG, **self._timeout_option)
        async with aclosing(shared_key.watch()) as values:
            async for value in values:
                yield value and readable_bytes(value)

    # -- writing -------------------------------------------------------------------------------------------------------

    def check_write(self, key: str) -> None:
        """Check the right to write, so that a frontend can refuse before it receives the value."""
        self._rights.check(WRITE, key)

    def check_read(self, key: str) -> None:
        """Check the right to read, for a write whose outcome would reveal the key's value."""
        self._rights.check(READ, key)

    async def value_to_overwrite(self, key: str, *, is_strong: bool) -> DistributedState | None:
        """Return the latest bytes of a key as they are stored, or None if it has none that the caller may read."""
        self._rights.check(WRITE, key)
        if not self.may_read(key):
            return None
        siblings = await self._siblings_to_replace(key)
        if is_strong or MARKER in self.writers(key):
            found = await self.stored_strong(key)
            if found is not None:
                return found
        return next(reversed(siblings), None)

    async def replace(self, key: str, data: bytes, *, ttl_s: float | None = None, agent_id: int = 0) -> WriteResult:
        """Write bytes that replace all values that a key has now, including concurrent ones."""
        self._rights.check(WRITE, key)
        siblings = await self._siblings_to_replace(key)
        basis = BLIND
        if len(siblings) > 1:
            # Under the conflict policy ``KEEP_ALL``, a blind write would keep them.
            basis = Basis(WriteKind.OVERWRITE, joined_clocks(siblings))
        given = DistributedState(state_id=key, agent_id=agent_id, data=data)
        return await self._write(given, basis, ttl_s, replaced=siblings)

    async def _siblings_to_replace(self, key: str) -> list[DistributedState]:
        """Return a key's values as far as this node can read them. An overwrite must also succeed without them."""
        try:
            return await self._state.siblings_to_overwrite(key) if self._state.may_read(key) else []
        except Refused:
            # The present value is encrypted for other nodes only.
            if self.may_read(key):
                raise
            return []

    async def put(
        self,
        key: str,
        data: bytes,
        consistency: ConsistencyLevel,
        *,
        ttl_s: float | None = None,
        seen: Mapping[str, int] | None = None,
        agent_id: int = 0,
    ) -> WriteResult:
        """Write a key. If it has changed since it was ``seen``, a weak key keeps both values as siblings.

        A strong key raises ``ValueChanged`` then. Its ``seen`` has its revision, and is empty if it must be new.
        """
        self._rights.check(WRITE, key)
        given = DistributedState(state_id=key, agent_id=agent_id, data=data, consistency_level=consistency)
        if seen is None:
            return await self._write(given, BLIND, ttl_s)
        # No key has the revision 0, so that stands for an absent one.
        clock = {} if seen == {REVISION: 0} else checked_clock(seen)
        if consistency is ConsistencyLevel.STRONG or REVISION in seen:
            with self._conditional(key):
                return await self._write(given, Basis(WriteKind.UPDATE, clock), ttl_s)
        return await self._write(given, Basis(WriteKind.KEEP_UNSEEN, clock), ttl_s)

    async def update(
        self,
        key: str,
        data: bytes,
        consistency: ConsistencyLevel,
        *,
        ttl_s: float | None,
        seen: Mapping[str, int],
        is_merged: bool,
        agent_id: int,
    ) -> WriteResult:
        """Like ``put``, but raise ``ConcurrentWrites`` rather than keep or replace a value that the client ignored.

        ``seen`` may cover the conflicts that were read with the value. They count as seen only if ``is_merged``.
        """
        if consistency is ConsistencyLevel.STRONG:
            return await self.put(key, data, consistency, ttl_s=ttl_s, seen=seen, agent_id=agent_id)
        self._rights.check(WRITE, key)
        self._rights.check(READ, key)
        clock = checked_clock(seen)
        given = DistributedState(state_id=key, agent_id=agent_id, data=data, consistency_level=consistency)
        try:
            if not is_merged and len(await self._state.siblings(key)) > 1:
                # The clock of a plain read covers only those conflicts that an update may replace without a merge.
                present = await self._state.get(key, consistency=consistency, **self._timeout_option)
                if present is not None and _covers(clock, present):
                    clock = dict(present.vector_clock)
            return await self._write(given, Basis(WriteKind.UPDATE, clock), ttl_s)
        except ConcurrentWrites as conflict:
            if len(conflict.states) > 1:
                raise UnmergedConflicts(key, conflict.states) from None
            raise

    async def put_strong(
        self, key: str, data: bytes, *, ttl_s: float | None = None, revision: int | None = None
    ) -> WriteResult:
        """Write a strong key, if it still has ``revision``; 0 for a key that must be new. Raises ``ValueChanged``.

        The result's version is the new revision.
        """
        seen = None if revision is None else {REVISION: revision}
        written = await self.put(key, data, ConsistencyLevel.STRONG, ttl_s=ttl_s, seen=seen)
        return WriteResult(written.seen.get(REVISION, 0), written.seen)

    async def _write(
        self, given: DistributedState, basis: Basis, ttl_s: float | None, replaced: Sequence[DistributedState] = ()
    ) -> WriteResult:
        """Make a write that is authorized, and wait until it is on the disk."""
        key = given.state_id
        if given.agent_id and basis.seen:
            # With this clock, the store recognizes the agent's own earlier writes.
            given.vector_clock = basis.seen
        try:
            written = await self._state.put_based_on(given, basis, ttl_s=ttl_s, **self._timeout_option)
        except ConcurrentWrites as conflict:
            if self.may_read(key):
                raise
            if basis.kind is WriteKind.KEEP_UNSEEN and len(conflict.states) <= 1:
                # The key is strong, and has no room for a sibling. An error would reveal that it has a value.
                return await self._write(given, BLIND, ttl_s)
            raise Refused(
                f"the key {key!r} has too many conflicting concurrent values: a client with read permission must "
                "overwrite them before more writes are accepted"
            ) from None
        await self._state.flushed()
        if not self.may_read(key):
            return WriteResult()
        return WriteResult(
            version=written.version,
            seen=written.vector_clock,
            replicas=written.replicas,
            replaced=[sibling.data for sibling in replaced],
            value=msgspec.structs.replace(written, data=given.data),
        )

    @contextmanager
    def _conditional(self, key: str) -> Iterator[None]:
        """Authorize a write that requires a revision of a strong key, and raise ``ValueChanged`` if it has another."""
        # This needs the right to read, because the outcome reveals when the key was last written.
        self._rights.check(READ, key)
        try:
            yield
        except ConcurrentWrites, LockLost:
            # The store raises ``LockLost`` for any fence that no longer holds, even without a lock.
            raise ValueChanged(f"{key!r} has changed since you read it: read it again") from None

    async def delete_strong(self, key: str, *, revision: int | None = None) -> bool:
        """Delete a strong key. ``revision`` is a condition as in ``put_strong``, and the result is as in ``delete``."""
        self._rights.check(WRITE, key)
        strong = self._state.strong(key, **self._timeout_option)
        if revision is not None:
            with self._conditional(key):
                return await strong.delete(fence=zmesh.Fence(key, revision))
        # If the Raft store does not have the key, the weak store may.
        return await strong.delete() or await self.delete(key)

    async def delete(self, key: str, consistency: ConsistencyLevel = EVENTUAL) -> bool:
        """Remove a key. Returns False only if the caller may read it, and it had no value in the weak store."""
        self._rights.check(WRITE, key)
        existed = True
        if consistency is EVENTUAL and self.may_read(key):
            existed = bool(await self._contents(key))
        await self._state.delete(key, consistency=consistency)
        await self._state.flushed()
        return existed or not self.may_read(key)

    async def add(self, key: str, amount: int) -> int | None:
        """Add to a counter. Returns its value; None if the caller may not read it."""
        self._rights.check(WRITE, key)
        counter = self._state.counter(key)
        await counter.add(amount)
        await self._state.flushed()
        if not self.may_read(key):
            return None
        value = await counter.value()
        # The right may have been withdrawn during the read.
        return value if self.may_read(key) else None


def _covers(clock: Mapping[str, int], state: DistributedState) -> bool:
    return all(counter <= clock.get(name, 0) for name, counter in state.vector_clock.items())


def _conflicts_of(found: DistributedState, siblings: list[DistributedState]) -> list[DistributedState]:
    """Return the siblings other than ``found``, or none if a write has replaced that value since it was read."""
    # The clock of ``found`` also covers the values that it has won against, so it is the latest covered sibling.
    for sibling in reversed(siblings):
        if _covers(found.vector_clock, sibling) and sibling.data == found.data:
            return [other for other in siblings if other is not sibling]
    return []


def _version_of(state: DistributedState) -> dict[str, object]:
    return {"version": state.version, "agent": str(state.agent_id)}
