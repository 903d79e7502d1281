"""Removes shared values that the policy forbids from the files of this machine's stopped nodes.

A running node cleans its own files (``state/weak/redaction.py``, ``state/strong/members.py``). This applies the same
two rules for a node that has ended. A value goes when a node that may store everything has reported it. The strong
store goes when a leader has committed a group without the node. What must stay is reported.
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
from zmesh.security.keystore import NodeStore, StateFiles
from zmesh.security.policy.enforcer import AccessControl, machine_of
from zmesh.security.policy.rules import ANYTHING, Act, Policy
from zmesh.state.protocol.anti_entropy_codec import decode_items, encode_items
from zmesh.state.protocol.anti_entropy_messages import Digest
from zmesh.state.protocol.causal_context import CausalContext, Dot
from zmesh.state.protocol.crdt import SHARDS, Commit, key_of_row
from zmesh.state.state import StateHost
from zmesh.state.strong.disk import ReplicaFileStorage
from zmesh.state.strong.service import StrongService
from zmesh.state.weak.disk import changes_of, read_context
from zmesh.state.weak.tables import SHARDS_FILE, Shards

SCAN_INTERVAL_S: Final = 5.0  # between two scans for nodes that have ended, while a policy is in force
ANSWER_S: Final = 0.5  # between two checks whether other nodes have what is to be removed
ANSWER_ROUNDS: Final = 5  # so many take longer than the time between two digests of a replica
STATUS_S: Final = 3.0  # for the leader of the Raft store to answer
# Programs that start wait while smaller files are cleaned. Larger ones could take longer than they wait.
BRIEF_BYTES: Final = 32 * 1024 * 1024

MayRead = Callable[[str], bool]


class StoppedNode(NamedTuple):
    """A node that has files of shared state, and does not run. It compares equal until it runs, or a file goes."""

    name: str
    certificate: bytes  # of its machine
    incarnation: bytes | None
    inodes: tuple[int, int]  # of its ``StateFiles``; 0 if there is no such file


class Forbidden(Struct):
    """What is in the files of a stopped node, and may not be read."""

    dots: dict[int, list[Dot]] = field(default_factory=dict)  # by shard
    keys: int = 0
    has_strong: bool = False


class StoppedFiles:
    """The files of the nodes in one directory. All methods block, and raise ``KeystoreError`` or ``JournalError``."""

    def __init__(self, directory: Path, on_loss: Callable[[Path, JournalLoss], None]) -> None:
        self._nodes = NodeStore(directory)
        self._on_loss = on_loss

    def stopped(self, own: str) -> list[StoppedNode]:
        """A node that is just starting may be among them."""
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
        """Remove the forbidden values that are ``elsewhere``. Returns the rest, or None if the node has changed."""
        files = self._files(node.name)
        with self._locked(node.name) as is_locked:
            if not is_locked or self._describe(node.name) != node:
                return None
            if erases_strong:
                _erase_unless_running(ReplicaFileStorage(files.strong))
            left = Forbidden(has_strong=files.strong.exists())
            if files.weak.exists():
                with closing(Journal(files.weak, SHARDS_FILE, on_loss=partial(self._on_loss, files.weak))) as journal:
                    shards = Shards(journal)
                    for number in range(SHARDS):
                        _clean_shard(shards, number, may_read, elsewhere.get(number, CausalContext()), left)
                    wait_for(partial(journal.scrub, rewrites=True))  # free pages may have older values too
            return left

    @contextmanager
    def _locked(self, name: str) -> Iterator[bool]:
        """Under the guard, a program that starts waits. Without it, it would find its name taken."""
        weak = self._files(name).weak
        with ExitStack() as guard, explained("clean", self._nodes.path(name)):
            is_large = weak.exists() and weak.stat().st_size > BRIEF_BYTES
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
    """A replica that another node runs is erased by that node."""
    if storage.try_lock():
        try:
            storage.erase()
        finally:
            storage.unlock()


def _inode(path: Path) -> int:
    with explained("access", path), suppress(FileNotFoundError):
        return path.stat().st_ino
    return 0


def _clean_shard(shards: Shards, number: int, may_read: MayRead, elsewhere: CausalContext, left: Forbidden) -> None:
    """The dots go with their items: a context that covered a missing item would remove it on all other nodes."""
    stored = shards.load_now(number)
    rows: dict[str, bytes | None] = {}
    removed: list[Dot] = []
    keys = set()
    for row_key, blob in stored.items.items():
        if not key_of_row(row_key) or may_read(key_of_row(row_key)):
            continue
        items = decode_items(blob)
        staying = tuple(item for item in items if not elsewhere.covers(item.dot))
        if staying:
            keys.add(key_of_row(row_key))
            left.dots.setdefault(number, []).extend(item.dot for item in staying)
        if len(staying) < len(items):
            removed += (item.dot for item in items if elsewhere.covers(item.dot))
            rows[row_key] = encode_items(staying) if staying else None
    left.keys += len(keys)
    if rows:
        context, last_counter, is_split = read_context(stored.context, stored.items)
        writers = {dot.replica_id: None for dot in removed} if is_split else None
        (change,) = changes_of({number: Commit((), context.without(removed), last_counter, writers)})
        wait_for(partial(shards.store, [change._replace(items={**change.items, **rows})]))


def _right_to_read(policy: Policy, machine: str, roles: tuple[str, ...]) -> MayRead | None:
    """What a machine may read with all capabilities that it may offer; None if that is everything. Blocks."""
    policy = copy(policy)  # its caches belong to one thread
    named = dict.fromkeys(name for party in policy.parties.values() for name in party.capabilities)
    actor = policy.actor(machine, roles, named)

    def may_read(key: str) -> bool:
        return policy.find(actor, Act.READ, key) is not None

    return None if may_read(ANYTHING) else may_read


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
        """``directory`` is this node's own."""
        self._own = own
        self._state_host = state_host
        self._access = access
        self._roles_of = roles_of
        self._incidents = incidents
        self._directory = directory.parent
        self._loop = asyncio.get_running_loop()
        self._files = StoppedFiles(self._directory, self._lost)
        self._rights_changed = asyncio.Event()
        # until the rights change:
        self._rights: dict[tuple[str, tuple[str, ...]], MayRead | None] = {}  # by machine and roles
        self._found: dict[StoppedNode, Forbidden] = {}
        self._elsewhere: dict[int, CausalContext] = {}  # by shard in question: the writes that other nodes have stored
        self._reported: dict[str, str] = {}
        access.on_policy.append(self._rights_changed.set)
        state_host.weak.on_full_replica_digest.append(self._merge_digest)

    async def run(self) -> None:
        """Scan at the start, when the policy or a role changes, and every ``SCAN_INTERVAL_S`` under a policy."""
        while True:
            self._rights_changed.clear()
            self._rights = {}
            self._found = {}
            self._elsewhere = {}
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
        """Returns the reasons of the problems, by source."""
        stopped = await in_thread(self._files.stopped, self._own)
        self._found = {node: found for node, found in self._found.items() if node in stopped}
        reasons = {}
        for node in stopped:
            may_read = await self._right_of(node, policy)
            try:
                left = await self._clean(node, may_read) if may_read is not None else None
            except (JournalError, KeystoreError) as error:
                reasons[node.name] = (
                    f"the files of the stopped node {node.name} may contain shared values that its machine is not "
                    f"allowed to read, and cannot be cleaned: {error}"
                )
            else:
                if left is not None and (left.keys or left.has_strong):
                    reasons[node.name] = _explain(node.name, left)
        return reasons

    async def _right_of(self, node: StoppedNode, policy: Policy) -> MayRead | None:
        machine = machine_of(node.name)
        is_own = machine == machine_of(self._own)  # the founding machine can have several names
        roles = self._access.actor_of(self._own).roles if is_own else self._roles_of(machine, node.certificate)
        if (machine, roles) not in self._rights:
            self._rights[machine, roles] = await in_thread(_right_to_read, policy, machine, roles)
        return self._rights[machine, roles]

    async def _clean(self, node: StoppedNode, may_read: MayRead) -> Forbidden | None:
        """Returns what is left, or None if the node has started. Its files are only opened if there is work."""
        left = self._found.get(node) or await in_thread(self._files.clean, node, may_read, {})
        if left is None:
            return None
        elsewhere = await self._query_full_replicas(left.dots) if left.dots else {}
        is_removed = left.has_strong and await self._is_out_of_group(node.name)
        is_stored = any(elsewhere[number].covers(dot) for number, dots in left.dots.items() for dot in dots)
        if (is_stored or is_removed) and not self._rights_changed.is_set():
            left = await in_thread(self._files.clean, node, may_read, elsewhere, erases_strong=is_removed)
        if left is not None:
            self._found[node] = left
        return left

    async def _query_full_replicas(self, dots: Mapping[int, list[Dot]]) -> dict[int, CausalContext]:
        """What nodes that may store everything have of these shards."""
        known = {number: self._elsewhere.setdefault(number, CausalContext()) for number in dots}
        await self._state_host.weak.query_full_replicas(dots)
        for _ in range(ANSWER_ROUNDS):
            if all(known[number].covers(dot) for number in dots for dot in dots[number]):
                break
            await asyncio.sleep(ANSWER_S)
        return {number: context.copy() for number, context in known.items()}

    def _merge_digest(self, digest: Digest) -> None:
        for reported in digest.shards:
            if reported.shard in self._elsewhere:
                self._elsewhere[reported.shard].join(reported.context)

    async def _is_out_of_group(self, name: str) -> bool:
        """Whether a leader has committed a group without the node. Until then, its vote or its log may be needed."""
        strong = self._state_host.strong
        removed_at = None
        if not isinstance(strong, StrongService):
            return False  # an etcd does not have what the file has
        with suppress(NetworkError):
            for _ in range(2):
                status = await strong.client.status(STATUS_S)
                members = [each.node_id for each in (*status.voters, *status.learners)]
                if status.role != "leader" or name in (status.node_id, *members):
                    return False
                removed_at = removed_at or (status.term, status.last_index)
                if status.term == removed_at[0] and status.commit_index >= removed_at[1]:
                    return True
                await asyncio.sleep(ANSWER_S)
        return False

    def _report(self, reasons: dict[str, str]) -> None:
        for source in self._reported.keys() - reasons.keys():
            self._incidents.end(IncidentKind.FORBIDDEN_STATE_KEPT, source=source)
        for source, reason in reasons.items():
            self._incidents.begin(IncidentKind.FORBIDDEN_STATE_KEPT, source=source, reason=reason)
        self._reported = reasons

    def _lost(self, path: Path, loss: JournalLoss) -> None:
        """Called in another thread. Opening a file repairs it, so its own node will not see the damage."""
        report = partial(self._incidents.report, IncidentKind(loss.cause), source=str(path), reason=loss.detail)
        with suppress(RuntimeError):  # the loop has ended
            self._loop.call_soon_threadsafe(report)


def _explain(name: str, left: Forbidden) -> str:
    kept = []
    if left.keys:
        kept.append(f"shared keys that no other node is known to have ({left.keys:,})")
    if left.has_strong:
        kept.append("a replica of the Raft store, of which it may still be a member")
    return (
        f"the files of the stopped node {name} contain data that the policy does not allow its machine to read: "
        f"{', and '.join(kept)}. To remove that data, run 'zmesh-node --name {name}' on that machine for a minute, "
        "with its --home and --mesh, while a node that may read and write everything is running"
    )
