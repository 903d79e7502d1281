"""Removes shared values that the policy forbids from the files of this machine's stopped nodes.

A running node cleans its own files (``state/weak/redaction.py``, ``state/strong/members.py``). This module applies the
same two rules to a stopped node:

- A value of the weak store is removed once a *full replica*, a node that may store every key, has reported that it has
  the value. Each write is identified by its *dot*, and a ``CausalContext`` is a set of dots.
- A replica of the Raft store is erased once the Raft leader has committed a list of members without the node.

Forbidden data that cannot be removed yet is reported as an incident.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from copy import copy
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from msgspec import Struct, field

from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.process.threads import in_thread
from zmesh.base.sqlite.files import JournalLoss
from zmesh.base.sqlite.journal import Journal, wait_for
from zmesh.errors import JournalError, KeystoreError, NetworkError
from zmesh.security.crypto.keys import explained, read_private
from zmesh.security.node_identities import NodeStore, StateFiles
from zmesh.security.policy.enforcer import AccessControl, machine_of
from zmesh.security.policy.rules import ANYTHING, Act, Policy
from zmesh.state.host import StateHost
from zmesh.state.protocol.anti_entropy_codec import decode_items, encode_items
from zmesh.state.protocol.anti_entropy_messages import Digest
from zmesh.state.protocol.causal_context import CausalContext, Dot
from zmesh.state.protocol.crdt import SHARDS, Commit, key_of_row
from zmesh.state.strong.disk import ReplicaFileStorage
from zmesh.state.strong.service import StrongService
from zmesh.state.weak.disk import changes_of, commit_redo_log, read_context
from zmesh.state.weak.tables import SHARDS_FILE, Shards

# How often to look for stopped nodes while a policy is in force.
SCAN_INTERVAL_S: Final = 5.0
# How often to check whether other nodes have the data that is to be removed.
POLL_INTERVAL_S: Final = 0.5
# Give up after this many checks. They span more than the interval between a replica's digests, so one should arrive.
MAX_POLLS: Final = 5
RAFT_STATUS_TIMEOUT_S: Final = 3.0
# A starting program waits while a file of up to this size is cleaned. A larger file could outlast its timeout.
MAX_GUARDED_BYTES: Final = 32 * 1024 * 1024

MayRead = Callable[[str], bool]


class StoppedNode(NamedTuple):
    """A stopped node that has files of shared state. The tuple changes when the node runs, or a file is deleted."""

    name: str
    # The certificate of the node's machine.
    certificate: bytes
    incarnation: bytes | None
    # The inodes of its ``StateFiles``, with 0 for a missing file.
    inodes: tuple[int, int]


class Forbidden(Struct):
    """The data in the files of a stopped node that its machine may not read."""

    # The forbidden writes to the weak store, by shard.
    dots: dict[int, list[Dot]] = field(default_factory=dict)
    # The number of keys that those writes belong to.
    keys: int = 0
    # Whether the node has a replica of the Raft store, which is also called the *strong* store.
    has_strong: bool = False

    def add_shard(self, number: int, writes: list[tuple[str, Dot]]) -> None:
        """Add the forbidden writes of one shard, each with its key."""
        if writes:
            self.dots[number] = [dot for _, dot in writes]
            self.keys += len({key for key, _ in writes})


class StoppedNodeCleaner:
    """Cleans the files of the stopped nodes of this machine. Used on the event loop's thread.

    When a policy takes away a machine's right to read some keys, their values must leave its disk, including the files
    of nodes that may never start again. But such a file may have the only copy of a write. So a value is removed only
    after a full replica has confirmed that it has the value. ``StoppedFiles`` does the work on a thread.
    """

    def __init__(
        self,
        own: str,
        directory: Path,
        state_host: StateHost,
        access: AccessControl,
        roles_of: Callable[[str, bytes], tuple[str, ...]],
        incidents: IncidentLog,
    ) -> None:
        """Create the cleaner. ``own`` is the name of this node, and ``directory`` is its directory."""
        self._own = own
        self._state_host = state_host
        self._access = access
        self._roles_of = roles_of
        self._incidents = incidents
        self._directory = directory.parent
        self._loop = asyncio.get_running_loop()
        self._files = StoppedFiles(self._directory, self._report_loss)
        self._rights_changed = asyncio.Event()
        # The next three caches are cleared when the rights change. The first is keyed by machine and roles.
        self._rights: dict[tuple[str, tuple[str, ...]], MayRead | None] = {}
        self._remaining_by_node: dict[StoppedNode, Forbidden] = {}
        self._full_replicas = FullReplicaWrites(state_host)
        self._reported: dict[str, str] = {}
        access.on_policy.append(self._rights_changed.set)
        state_host.weak.on_full_replica_digest.append(self._full_replicas.merge_digest)

    async def run(self) -> None:
        """Scan at the start, when the policy or a role changes, and every ``SCAN_INTERVAL_S`` under a policy."""
        while True:
            self._rights_changed.clear()
            self._rights = {}
            self._remaining_by_node = {}
            self._full_replicas.clear()
            while not self._rights_changed.is_set():
                policy = self._access.enforced
                try:
                    reasons = {} if policy is None else await self._scan(policy)
                except KeystoreError as error:
                    reasons = {str(self._directory): f"cannot check the files of stopped nodes: {error}"}
                if not self._rights_changed.is_set():
                    self._report(reasons)
                with suppress(TimeoutError):
                    async with asyncio.timeout(None if policy is None else SCAN_INTERVAL_S):
                        await self._rights_changed.wait()

    async def _scan(self, policy: Policy) -> dict[str, str]:
        """Clean all stopped nodes. Return a description of each remaining problem, by node."""
        stopped = await in_thread(self._files.stopped, self._own)
        self._remaining_by_node = {node: found for node, found in self._remaining_by_node.items() if node in stopped}
        reasons = {}
        for node in stopped:
            may_read = await self._right_of(node, policy)
            if may_read is None:  # The machine may read everything.
                continue
            try:
                remaining = await self._clean(node, may_read)
            except (JournalError, KeystoreError) as error:
                reasons[node.name] = (
                    f"the files of the stopped node {node.name} may contain shared values that its machine is not "
                    f"allowed to read, and cannot be cleaned: {error}"
                )
            else:
                if remaining is not None and (remaining.keys or remaining.has_strong):
                    reasons[node.name] = _explain(node.name, remaining)
        return reasons

    async def _right_of(self, node: StoppedNode, policy: Policy) -> MayRead | None:
        machine = machine_of(node.name)
        # On the machine that created the mesh, the directory can hold nodes under several machine names. A stopped node
        # may therefore have other roles than this one.
        is_own = machine == machine_of(self._own)
        roles = self._access.actor_of(self._own).roles if is_own else self._roles_of(machine, node.certificate)
        if (machine, roles) not in self._rights:
            self._rights[machine, roles] = await in_thread(_right_to_read, policy, machine, roles)
        return self._rights[machine, roles]

    async def _clean(self, node: StoppedNode, may_read: MayRead) -> Forbidden | None:
        """Clean a node's files if there is work. Return what remains, or None if the node has started."""
        # Find the forbidden data. With no copies known elsewhere, ``clean`` removes nothing.
        found = self._remaining_by_node.get(node) or await in_thread(self._files.clean, node, may_read, elsewhere={})
        if found is None:
            return None
        remaining = await self._remove_dispensable(node, may_read, found)
        if remaining is not None:
            self._remaining_by_node[node] = remaining
        return remaining

    async def _remove_dispensable(self, node: StoppedNode, may_read: MayRead, found: Forbidden) -> Forbidden | None:
        """Ask the other nodes which part of ``found`` the mesh can do without, and remove it. Return what remains."""
        elsewhere = await self._full_replicas.query(found.dots) if found.dots else {}
        may_erase_replica = found.has_strong and await self._is_out_of_group(node.name)
        has_removable_values = any(elsewhere[number].covers(dot) for number, dots in found.dots.items() for dot in dots)
        if not has_removable_values and not may_erase_replica:
            return found
        if self._rights_changed.is_set():
            # ``may_read`` is out of date, so the data may be allowed again.
            return found
        return await in_thread(self._files.clean, node, may_read, elsewhere, erases_strong=may_erase_replica)

    async def _is_out_of_group(self, name: str) -> bool:
        """Whether a leader has committed a group without the node. Until then, its vote or its log may be needed."""
        strong = self._state_host.strong
        if not isinstance(strong, StrongService):
            # The mesh now uses etcd, which does not have the data of this file.
            return False
        # A change of the members shows in the status before it is committed. Suppose that the first status lacks the
        # node, and its log ends at index 40. The removal is then at or before 40, so it is certain once that status or
        # the next shows a commit index of 40 in the same term.
        first = None
        with suppress(NetworkError):
            for _ in range(2):
                status = await strong.client.status(RAFT_STATUS_TIMEOUT_S)
                members = [member.node_id for member in (*status.voters, *status.learners)]
                if status.role != "leader" or name in (status.node_id, *members):
                    return False
                if first is None:
                    first = status
                if status.term == first.term and status.commit_index >= first.last_index:
                    return True
                await asyncio.sleep(POLL_INTERVAL_S)
        return False

    def _report(self, reasons: dict[str, str]) -> None:
        for source in self._reported.keys() - reasons.keys():
            self._incidents.end(IncidentKind.FORBIDDEN_STATE_KEPT, source=source)
        for source, reason in reasons.items():
            self._incidents.begin(IncidentKind.FORBIDDEN_STATE_KEPT, source=source, reason=reason)
        self._reported = reasons

    def _report_loss(self, path: Path, loss: JournalLoss) -> None:
        """Report a damaged file, from another thread. Opening repairs it, so its own node will not see the damage."""
        report = partial(self._incidents.report, IncidentKind(loss.cause), source=str(path), reason=loss.detail)
        # The event loop may be closed already.
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(report)


class FullReplicaWrites:
    """Collects the writes that full replicas have confirmed, for the shards that were queried since ``clear``.

    A query has no reply of its own. The replicas send *digests*, which list the dots that they have stored.
    """

    def __init__(self, state_host: StateHost) -> None:
        self._state_host = state_host
        self._by_shard: dict[int, CausalContext] = {}

    async def query(self, dots: Mapping[int, list[Dot]]) -> dict[int, CausalContext]:
        """Wait briefly until these writes are confirmed. Return all confirmed writes to their shards."""
        for number in dots:
            self._by_shard.setdefault(number, CausalContext())
        await self._state_host.weak.query_full_replicas(dots)
        for _ in range(MAX_POLLS):
            if all(self._by_shard[number].covers(dot) for number in dots for dot in dots[number]):
                break
            await asyncio.sleep(POLL_INTERVAL_S)
        # Another thread reads the result while further digests arrive.
        return {number: self._by_shard[number].copy() for number in dots}

    def merge_digest(self, digest: Digest) -> None:
        for reported in digest.shards:
            if reported.shard in self._by_shard:
                self._by_shard[reported.shard].join(reported.context)

    def clear(self) -> None:
        self._by_shard.clear()


def _right_to_read(policy: Policy, machine: str, roles: tuple[str, ...]) -> MayRead | None:
    """Return a predicate for the keys that a machine may read, or None if it may read all keys. Blocks.

    The machine is assumed to offer every capability that the policy allows it to offer.
    """
    # This thread needs a copy, because a policy's caches are not thread-safe.
    policy = copy(policy)
    named = dict.fromkeys(name for party in policy.parties.values() for name in party.capabilities)
    actor = policy.actor(machine, roles, named)

    def may_read(key: str) -> bool:
        return policy.find(actor, Act.READ, key) is not None

    return None if may_read(ANYTHING) else may_read


def _explain(name: str, remaining: Forbidden) -> str:
    kept = []
    if remaining.keys:
        kept.append(f"shared keys that no other node is known to have ({remaining.keys:,})")
    if remaining.has_strong:
        kept.append("a replica of the Raft store, of which it may still be a member")
    return (
        f"the files of the stopped node {name} contain data that the policy does not allow its machine to read: "
        f"{', and '.join(kept)}. To remove that data, run 'zmesh-node --name {name}' on that machine for a minute, "
        "with its --home and --mesh, while a node that may read and write everything is running"
    )


# -- the files, which are used on a thread -----------------------------------------------------------------------------


class StoppedFiles:
    """The files of the nodes in one directory. All methods block, and raise ``KeystoreError`` or ``JournalError``."""

    def __init__(self, directory: Path, on_loss: Callable[[Path, JournalLoss], None]) -> None:
        self._nodes = NodeStore(directory)
        self._on_loss = on_loss

    def stopped(self, own: str) -> list[StoppedNode]:
        """List the stopped nodes other than ``own``. A node that is just starting may be among them."""
        names = [name for name in self._nodes.names() if name != own and any(self._inodes(name))]
        running = {node.node_id for node in self._nodes.running_at_once()} if names else ()
        return [self._describe(name) for name in names if name not in running]

    def clean(
        self,
        node: StoppedNode,
        may_read: MayRead,
        elsewhere: Mapping[int, CausalContext],
        *,
        erases_strong: bool = False,
    ) -> Forbidden | None:
        """Remove the forbidden values whose dots are in ``elsewhere``, which has other nodes' writes by shard.

        With ``erases_strong``, the node's Raft replica is erased too. Returns the forbidden data that remains, or None
        if the node has started or its files have changed since it was listed.
        """
        files = self._files(node.name)
        with self._locked(node.name) as is_locked:
            if not is_locked or self._describe(node.name) != node:
                return None
            if erases_strong:
                _erase_unless_running(ReplicaFileStorage(files.strong))
            remaining = Forbidden(has_strong=files.strong.exists())
            if files.weak.exists():
                on_loss = partial(self._on_loss, files.weak)
                commit_redo_log(files.weak, on_loss)
                with closing(Journal(files.weak, SHARDS_FILE, on_loss=on_loss)) as journal:
                    shards = Shards(journal)
                    for number in range(SHARDS):
                        kept = _clean_shard(shards, number, may_read, elsewhere.get(number, CausalContext()))
                        remaining.add_shard(number, kept)
                    # The file is rewritten, because its free pages may still contain older values.
                    wait_for(partial(journal.scrub, rewrites=True))
            return remaining

    @contextmanager
    def _locked(self, name: str) -> Iterator[bool]:
        """Try to lock a node's files, and yield whether that succeeded.

        The *guard*, a lock on the directory of all nodes, is held too, unless the file is large. A program that starts
        meanwhile waits for the guard, instead of finding its name taken.
        """
        weak = self._files(name).weak
        with ExitStack() as guard, explained("clean", self._nodes.path(name)):
            is_large = weak.exists() and weak.stat().st_size > MAX_GUARDED_BYTES
            guard.enter_context(self._nodes.guard())
            lock = self._nodes.try_lock(name) if name in self._nodes.names() else None
            if is_large:
                guard.close()
            try:
                yield lock is not None
            finally:
                if lock is not None:
                    lock.release()

    def _files(self, name: str) -> StateFiles:
        return StateFiles.of(self._nodes.path(name))

    def _inodes(self, name: str) -> tuple[int, int]:
        weak, strong = map(_inode, self._files(name))
        return weak, strong

    def _describe(self, name: str) -> StoppedNode:
        machine = self._nodes.load(machine_of(name))
        incarnation = read_private(self._nodes.path(name) / "incarnation")
        return StoppedNode(name, machine.certificate if machine else b"", incarnation, self._inodes(name))


def _erase_unless_running(storage: ReplicaFileStorage) -> None:
    """Erase a replica, unless another node runs it. That node erases it itself."""
    if storage.try_lock():
        try:
            storage.erase()
        finally:
            storage.unlock()


def _inode(path: Path) -> int:
    with explained("access", path), suppress(FileNotFoundError):
        return path.stat().st_ino
    return 0


def _clean_shard(shards: Shards, number: int, may_read: MayRead, elsewhere: CausalContext) -> list[tuple[str, Dot]]:
    """Remove the forbidden items of a shard that are stored ``elsewhere``. Return the key and dot of those that stay.

    The dots of removed items are also removed from the shard's causal context. If the context had the dot of a missing
    item, all other nodes would take the item for deleted, and delete it too.
    """
    stored = shards.load_now(number)
    # The new contents of each changed row, with None for a row to delete.
    rows: dict[str, bytes | None] = {}
    removed: list[Dot] = []
    kept: list[tuple[str, Dot]] = []
    for row_key, blob in stored.items.items():
        key = key_of_row(row_key)
        # A row without a key holds a part of the shard's context, and no value.
        if not key or may_read(key):
            continue
        items = decode_items(blob)
        staying = tuple(item for item in items if not elsewhere.covers(item.dot))
        kept += ((key, item.dot) for item in staying)
        if len(staying) < len(items):
            removed += (item.dot for item in items if elsewhere.covers(item.dot))
            rows[row_key] = encode_items(staying) if staying else None

    # Store the changed rows together with the reduced context.
    if rows:
        context, last_counter, is_split = read_context(stored.context, stored.items)
        # A *split* shard stores its context in one row per writer, so the commit must name the affected writers.
        writers = {dot.replica_id: None for dot in removed} if is_split else None
        # Encode a commit that has only the new context, and then add the rows, which are already encoded.
        (change,) = changes_of({number: Commit((), context.without(removed), last_counter, writers)})
        change = change._replace(items={**change.items, **rows})
        wait_for(partial(shards.store, [change]))
    return kept
