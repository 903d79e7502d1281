"""Lists and watches the keys of ``put`` and ``get``, whichever store has their values.

A change in the weak store wakes a watch by itself. A strong name changes only in the Raft store, so a watch that finds
a marker (see ``strong_names.py``) also watches that store. No change is then missed if its writer is killed, and a
mesh without strong names pays nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection
from contextlib import aclosing, closing, suppress
from functools import partial
from operator import attrgetter
from typing import Final, NamedTuple

from zmesh.base.model import DistributedState
from zmesh.base.process.tasks import Tasks, cancel_and_wait
from zmesh.errors import MinorityPartition, NetworkError
from zmesh.security.policy.rules import pattern_below
from zmesh.state.api.strong_keys import KeyChange
from zmesh.state.api.timeouts import TIMEOUT_S, WatchTimeout
from zmesh.state.markers import Markers
from zmesh.state.protocol.causal_context import Dot
from zmesh.state.protocol.crdt import ItemKind, Items
from zmesh.state.protocol.kv_store import Get, Range, Read
from zmesh.state.strong.store import StrongStore
from zmesh.state.strong_names import StrongNames
from zmesh.state.values import watch_key
from zmesh.state.weak.disk import writer_of
from zmesh.state.weak.store import WeakStore

# While the Raft store is unavailable, a watch tries again at this interval.
RETRY_S: Final = 1.0


class _Fingerprint(NamedTuple):
    """What a marked key holds. Markers come and go around a write, and are no change for the user."""

    # The revision of its value in the Raft store, as ``StrongNames.revisions`` returns it.
    revision: int | None
    # Its items in the weak store that a reader would see.
    dots: frozenset[Dot]


_ABSENT: Final = _Fingerprint(0, frozenset())


class KeyWatches:
    """The listings and watches of one node. The caller has checked the right to read a single key."""

    def __init__(self, weak: WeakStore, strong: StrongStore, names: StrongNames, tasks: Tasks) -> None:
        self._weak = weak
        self._strong = strong
        self._names = names
        self._markers = names.markers
        self._tasks = tasks

    async def close(self) -> None:
        """Stop watching the Raft store, because the node leaves."""
        await self._tasks.close()

    def _new_followers(self) -> _RaftFollowers:
        return _RaftFollowers(self._weak, self._strong, self._markers, self._tasks)

    # -- listing -------------------------------------------------------------------------------------------------------

    async def keys(self, prefix: str) -> list[str]:
        """Return the readable keys with a prefix that have a value, sorted."""
        present, _ = await self._list(prefix)
        return present

    async def _list(self, prefix: str) -> tuple[list[str], dict[str, _Fingerprint]]:
        """Return the result of ``keys``, and the fingerprints of the marked keys."""
        store = self._weak
        # This comes first, because a watch that times out in the wait below has shown no key either.
        for use in store.uses:
            store.provisional.record_listing(use, prefix)
        # Keys are spread over all shards, so each of them must be readable here.
        await asyncio.gather(*(store.readable(use) for use in store.uses if store.readable_now(use) is None))
        now_ms = store.ttls.now_ms()
        stored = []
        marked = []
        for use in store.uses:
            shard = store.shard(use)
            for key in shard.keys_under(prefix):
                kinds = _kinds_in(shard.items(key), now_ms)
                # ``shows`` leaves out zmesh's own keys, as well as those that the policy hides.
                if kinds and store.access_check.shows(key):
                    stored.append(key)
                    if ItemKind.MARKER in kinds:
                        marked.append(key)
        stored.sort()
        fingerprints = await self._fingerprints(sorted(marked))
        return [key for key in stored if fingerprints.get(key) != _ABSENT], fingerprints

    def kinds(self, key: str) -> list[ItemKind]:
        """Return the data types, such as counter or set, that are stored under a key. Normally there is at most one."""
        return sorted(_kinds_in(self._markers.items_of(key), self._weak.ttls.now_ms()))

    def writers(self, key: str) -> dict[str, list[str]]:
        """Return the nodes that have written a key's present items, by the name of the data type, the latest last."""
        now_ms = self._weak.ttls.now_ms()
        found: dict[str, list[str]] = {}
        for item in sorted(self._markers.items_of(key).values(), key=attrgetter("stamp", "dot"), reverse=True):
            if item.is_alive(now_ms):
                found.setdefault(item.kind.name.lower(), []).append(writer_of(item.dot.replica_id))
        return {kind: list(reversed(dict.fromkeys(nodes))) for kind, nodes in found.items()}

    async def _fingerprints(self, keys: Collection[str]) -> dict[str, _Fingerprint]:
        """Return the fingerprints of those keys that have a marker. Without the Raft store, those count as present."""
        revisions = await self._names.revisions(keys)
        return {key: self._fingerprint(key, revision) for key, revision in revisions.items()}

    def _fingerprint(self, key: str, revision: int | None) -> _Fingerprint:
        ignored = [ItemKind.MARKER]
        if revision:
            ignored.append(ItemKind.VERSIONED)
        now_ms = self._weak.ttls.now_ms()
        items = self._markers.items_of(key).values()
        dots = frozenset(item.dot for item in items if item.kind not in ignored and item.is_alive(now_ms))
        return _Fingerprint(revision, dots)

    # -- watching a prefix ---------------------------------------------------------------------------------------------

    async def changed_keys(self, prefix: str) -> AsyncGenerator[str]:
        """Yield each existing key with this prefix, and then each key that changes.

        Keys that the policy forbids are remembered as *hidden*, and yielded if a later policy allows them.
        """
        store = self._weak
        access_check = store.access_check
        access_check.check_prefix(prefix)
        # The store adds each changed key to ``changed``, and sets ``event``.
        event, changed = store.watchers.add_prefix(prefix)
        followers = self._new_followers()
        for use in store.uses:
            use.watchers += 1
        try:
            present, reported = await self._list(prefix)
            followers.follow_all(prefix, reported)
            hidden = dict.fromkeys(key for key in store.keys(prefix) if not access_check.may_read(key))
            rights_version = store.watchers.rights_version
            for key in present:
                if key not in reported:
                    changed.pop(key, None)
                # Check read access again, because the policy may have changed during the previous ``yield``.
                if access_check.may_read(key):
                    yield key
                else:
                    hidden[key] = None
            while await store.watchers.changed(event):
                keys = dict(changed)
                changed.clear()
                if rights_version != store.watchers.rights_version:
                    # This node's rights have changed, so check the hidden keys again.
                    rights_version = store.watchers.rights_version
                    keys = hidden | keys
                    hidden = {}
                    # Report the watch as paused while the policy forbids the whole prefix.
                    store.watchers.update_pause(event, prefix)
                news = await self._without_unchanged(keys, reported)
                followers.follow_all(prefix, reported)
                for key in news:
                    if access_check.shows(key):
                        yield key
                    else:
                        self._hide(key, hidden)
        finally:
            followers.close()
            for use in store.uses:
                use.watchers -= 1
            store.watchers.remove_prefix(event)

    def _hide(self, key: str, hidden: dict[str, None]) -> None:
        """Remember a key that this node may not read, for as long as it exists."""
        if self.kinds(key):
            hidden[key] = None
        else:
            hidden.pop(key, None)

    async def _without_unchanged(self, keys: Collection[str], reported: dict[str, _Fingerprint]) -> list[str]:
        """Leave out the keys of which only a marker has changed. ``reported`` has the marked keys, and is updated."""
        may_read = self._weak.access_check.may_read
        fingerprints = await self._fingerprints(list(filter(may_read, keys)))
        news = []
        for key in keys:
            before = reported.pop(key, None)
            if key in fingerprints:
                reported[key] = fingerprints[key]
                has_changed = fingerprints[key] != (before or _ABSENT)
            elif before is not None and may_read(key):
                has_changed = self._fingerprint(key, 0) != before
            else:
                has_changed = True
            if has_changed:
                news.append(key)
        return news

    # -- watching one key ----------------------------------------------------------------------------------------------

    async def latest_values(
        self, key: str, read: Callable[[], Awaitable[DistributedState | None]]
    ) -> AsyncGenerator[bytes | None]:
        """Yield the data that ``read`` returns, now and after each change. A slow reader skips values."""
        has_begun = False

        async def read_and_follow() -> bytes | None:
            while True:
                try:
                    state = await read()
                except MinorityPartition:
                    # A running watch of a strong name outlasts an outage, as any other watch does.
                    if not (has_begun and self._markers.of(key)):
                        raise
                    await asyncio.sleep(RETRY_S)
                else:
                    followers.follow([Get(key)] if self._markers.of(key) else [])
                    return _data_of(state)

        with closing(self._new_followers()) as followers:
            async with aclosing(watch_key(self._weak, key, read_and_follow)) as values:
                async for value in values:
                    has_begun = True
                    yield value

    async def all_values(self, key: str, timeout_s: float) -> AsyncGenerator[bytes | None]:
        """Yield every value of a key in the Raft store, still sealed. While it has none, yield its weak values."""
        async with aclosing(self._strong.watch_value(key, None, timeout_s, WatchTimeout())) as changes:
            change = await anext(changes, None)
            while change is not None:
                _revision, data = change
                if data is not None:
                    yield data
                    change = await anext(changes, None)
                    continue
                # Unsupervised: this generator awaits or cancels the task.
                next_change = asyncio.ensure_future(anext(changes, None))
                try:
                    async with aclosing(self._weak_values_until(next_change, key, timeout_s)) as values:
                        async for value in values:
                            yield value
                    change = await next_change
                finally:
                    await cancel_and_wait([next_change])

    async def _weak_values_until(
        self, next_change: asyncio.Future[KeyChange | None], key: str, timeout_s: float
    ) -> AsyncGenerator[bytes | None]:
        """Yield a key's value in the weak store, and each new one, until the key changes in the Raft store."""
        watchers = self._weak.watchers
        use = self._weak.use_of(key)
        event = watchers.add(key)
        use.watchers += 1
        next_change.add_done_callback(lambda _: event.set())
        try:
            last = _data_of(await self._names.get_weak(key, timeout_s))
            yield last
            while await watchers.changed_and_readable(event, key) and not next_change.done():
                data = _data_of(await self._names.get_weak(key, timeout_s))
                # A write that makes the name strong removes the weak value, and this node may learn of that first.
                is_being_replaced = data is None and bool(self._markers.of(key))
                if data != last and not is_being_replaced:
                    last = data
                    yield data
        finally:
            use.watchers -= 1
            watchers.remove(key, event)


def _kinds_in(items: Items, now_ms: int) -> set[ItemKind]:
    return {item.kind for item in items.values() if item.is_alive(now_ms)}


def _data_of(state: DistributedState | None) -> bytes | None:
    return None if state is None else state.data


class _RaftFollowers:
    """The tasks that watch the Raft store for one watch of the weak store, and report its changes of marked keys."""

    def __init__(self, weak: WeakStore, strong: StrongStore, markers: Markers, tasks: Tasks) -> None:
        self._weak = weak
        self._strong = strong
        self._markers = markers
        self._tasks = tasks
        self._running: dict[Read, asyncio.Task[None]] = {}

    def follow_all(self, prefix: str, marked: Collection[str]) -> None:
        """Follow the ``marked`` keys: with one watch of their prefix, unless the policy forbids a part of that."""
        if marked and self._weak.access_check.may_read(pattern_below(prefix)):
            self.follow([Range(prefix)])
        else:
            self.follow(list(map(Get, marked)))

    def follow(self, reads: Collection[Read]) -> None:
        """Watch these keys or prefixes from now on, and no others."""
        running = {}
        for read in reads:
            task = self._running.pop(read, None)
            running[read] = task or self._tasks.supervise("watch of strong keys", partial(self._report_changes, read))
        self.close()
        self._running = running

    def close(self) -> None:
        """Stop all tasks."""
        while self._running:
            _, task = self._running.popitem()
            task.cancel()

    async def _report_changes(self, read: Read) -> None:
        while True:
            with suppress(NetworkError):
                done = await self._strong.read((Get("~"),), TIMEOUT_S)  # Any key shows the store's revision.
                # Any key may have changed before that revision.
                self._notify([read.key] if isinstance(read, Get) else self._weak.keys(read.prefix))
                async with aclosing(self._strong.watch_pausable(read, done.revision + 1)) as batches:
                    async for batch in batches:
                        self._notify([item.key for item in batch])
            await asyncio.sleep(RETRY_S)

    def _notify(self, keys: list[str]) -> None:
        self._weak.watchers.notify(filter(self._markers.of, keys))
