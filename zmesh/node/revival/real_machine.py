"""``KeystoreMachine``: implements ``MachineHome`` with a key directory, and runs each revived node on a thread."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable, Collection, Container, Coroutine, Hashable
from contextlib import AbstractContextManager, nullcontext
from functools import lru_cache
from pathlib import Path
from typing import Any, Final, TypeVar

from msgspec import DecodeError, Struct, json
from msgspec.structs import replace

from zmesh.base.model import now_ms
from zmesh.base.process.loop import loop_factory
from zmesh.base.process.threads import new_runner, start_thread, use_daemon_threads
from zmesh.base.sqlite.files import holds_messages
from zmesh.errors import KeystoreError
from zmesh.messaging.durable.siblings.stopped import IndexedAgents
from zmesh.messaging.durable.siblings.summary import JournalSummary, summarize_file
from zmesh.messaging.durable.siblings.unsent import OutboxIndex
from zmesh.messaging.durable.stored_reports import search_file
from zmesh.messaging.protocol.control_codec import MessageReport
from zmesh.node.revival.machine_home import NodeDirectory, Revival
from zmesh.security.crypto.certificates import Identity
from zmesh.security.crypto.keys import remove, write_private
from zmesh.security.keystore import Keystore
from zmesh.security.node_identities import INCARNATION, JOURNAL, IdentityLock, NameUse, StateFiles
from zmesh.security.policy.enforcer import machine_of
from zmesh.state.storage import StateStorage, StoppedStore

STATE_FILE: Final = StateFiles.of(Path()).weak.name
JOURNAL_LOG: Final = f"{JOURNAL}-wal"
# A stopped node's directory without this file is merged. A stored ``holders.json`` does not count as a mark.
MARK_FILE: Final = "merged.json"
INBOX_INDEX_FILE: Final = "inbox.json"
OUTBOX_INDEX_FILE: Final = "outbox.json"


class _FileOfOneRun(Struct):
    # Every version of zmesh stores a new incarnation at each start, which makes this record invalid.
    incarnation: int


class _MarkFile(_FileOfOneRun):
    merged_by: str


class _InboxIndexFile(_FileOfOneRun):
    agents: IndexedAgents


class _OutboxIndexFile(_FileOfOneRun):
    index: OutboxIndex


F = TypeVar("F", bound=_FileOfOneRun)
_decode_mark: Final = json.Decoder(_MarkFile).decode
_decode_outbox_index: Final = json.Decoder(_OutboxIndexFile).decode
# Each fetch reads the siblings' indexes, which are large if they have many agents, and rarely change.
_decode_index: Final = lru_cache(maxsize=8)(json.Decoder(_InboxIndexFile).decode)


class KeystoreMachine:
    """The other nodes of a key directory. ``MachineHome`` documents the methods.

    A revived node has its own thread and event loop. It thus frees its name for a starting program even while the
    user's code blocks the loop of the node that has revived it.
    """

    def __init__(
        self, keystore: Keystore, claim: IdentityLock, run: Callable[[IdentityLock, Revival], Coroutine[Any, Any, None]]
    ) -> None:
        """``claim`` is that of this node. ``run`` runs a revived node under the given claim."""
        self._keystore = keystore
        self._nodes = keystore.node_store
        self._claim = claim
        self._own = claim.identity.node_id
        self._run = run
        # The last result of ``may_have_unsent`` for each name, with the version of the journal that it is for.
        self._has_unsent: dict[str, tuple[Hashable, bool]] = {}

    def is_only_node(self) -> bool:
        return all(node.node_id == self._own for node in self._nodes.running())

    def scan(self, skipped: Container[str], *, whole_home: bool, also: Collection[str] = ()) -> list[NodeDirectory]:
        nodes = self._nodes
        machine = machine_of(self._own)
        names = nodes.names(machine=None if whole_home else machine, skipped=skipped)
        names += sorted(set(also).difference(names))
        names = [name for name in names if name != self._own and name not in skipped]
        with_state = {name for name in names if nodes.has(name, STATE_FILE)}
        names = [name for name in names if name in with_state or nodes.has(name, JOURNAL)]
        if not names:
            return []
        others = {name for name in names if machine_of(name) != machine}
        revoked = self._keystore.revoked_among(others) if others else set()
        with nodes.guard():
            return [self._describe(name, has_state=name in with_state) for name in names if name not in revoked]

    def _describe(self, name: str, *, has_state: bool) -> NodeDirectory:
        try:
            use = self._nodes.use_of(name)
            incarnation = self._incarnation_of(name) if has_state else 0
            # A missing or damaged mark only costs a merge, which writes a new one.
            mark = self._read_if_of_run(name, incarnation, MARK_FILE, _decode_mark)
            return NodeDirectory(
                name,
                use,
                has_state=has_state,
                incarnation=incarnation,
                merged_by=None if mark is None else mark.merged_by,
                journal_version=self._journal_version_of(name),
            )
        except KeystoreError as error:
            return NodeDirectory(name, NameUse.FREE, error=str(error))

    def _incarnation_of(self, name: str) -> int:
        try:
            return int(self._nodes.read(name, INCARNATION))
        except ValueError, OSError:
            return 0

    def _read_if_of_run(self, name: str, incarnation: int, file: str, decode: Callable[[bytes], F]) -> F | None:
        if not incarnation:
            return None
        try:
            stored = decode(self._nodes.read(name, file))
        except DecodeError, UnicodeDecodeError, OSError:
            return None
        return stored if stored.incarnation == incarnation else None

    def _journal_version_of(self, name: str) -> Hashable:
        """A value that changes when a process writes to a journal. A killed one may have changed only its log."""
        version = self._nodes.version_of(name, JOURNAL)
        if version is None or not self._nodes.has(name, JOURNAL_LOG):
            return version
        return version, self._nodes.version_of(name, JOURNAL_LOG)

    def other_senders(self) -> list[str]:
        machine = machine_of(self._own)
        others = (name for name in self._nodes.names_with(JOURNAL) if machine_of(name) != machine)
        return [name for name in others if self.may_have_unsent(name)]

    def may_have_unsent(self, name: str) -> bool:
        if self._nodes.has(name, JOURNAL_LOG):
            return True  # The journal is open, or its process was killed.
        version = self._journal_version_of(name)
        known_version, has_unsent = self._has_unsent.get(name, (None, False))
        if version != known_version:
            has_unsent = holds_messages(self._nodes.path(name) / JOURNAL)
            self._has_unsent[name] = version, has_unsent
        return has_unsent

    def summarize_journal(self, name: str) -> JournalSummary | None:
        with self._nodes.borrowed(name) as is_borrowed:
            return summarize_file(self._nodes.path(name) / JOURNAL) if is_borrowed else None

    def search_journal(self, name: str, message_id: str) -> list[MessageReport] | None:
        with nullcontext(True) if name == self._own else self._nodes.borrowed(name) as is_held:
            return search_file(self._nodes.path(name) / JOURNAL, message_id) if is_held else None

    def read_state(self, name: str) -> StoppedStore | None:
        is_revoked = self._keystore.is_revoked(name)
        with self._nodes.borrowed(name) as is_borrowed:
            if not is_borrowed:
                return None
            incarnation = self._incarnation_of(name)
            if is_revoked:
                return StoppedStore(incarnation, shards={}, losses=[])
            return StateStorage.of(StateFiles.of(self._nodes.path(name))).read_weak(name, incarnation)

    def mark_as_merged(self, name: str, incarnation: int) -> None:
        write_private(self._nodes.path(name) / MARK_FILE, json.encode(_MarkFile(incarnation, self._own)))

    def inbox_index_of(self, name: str) -> IndexedAgents | None:
        stored = self._read_if_of_run(name, self._incarnation_of(name), INBOX_INDEX_FILE, _decode_index)
        return None if stored is None else stored.agents

    def save_inbox_index(self, agents: IndexedAgents) -> None:
        self._save_or_remove(INBOX_INDEX_FILE, _InboxIndexFile(self._claim.incarnation, agents))

    def outbox_index_of(self, name: str) -> OutboxIndex | None:
        stored = self._read_if_of_run(name, self._incarnation_of(name), OUTBOX_INDEX_FILE, _decode_outbox_index)
        return None if stored is None else stored.index

    def save_outbox_index(self, index: OutboxIndex) -> None:
        self._save_or_remove(OUTBOX_INDEX_FILE, _OutboxIndexFile(self._claim.incarnation, index))

    def _save_or_remove(self, file: str, contents: _FileOfOneRun) -> None:
        path = self._nodes.path(self._own) / file
        try:
            write_private(path, json.encode(contents))
        except KeystoreError:
            remove(path)

    def identity_of(self, name: str) -> Identity | None:
        stored = self._nodes.load(name)
        if stored is None:
            return None
        return replace(
            self._claim.identity,
            node_id=name,
            curve_public=stored.keys.curve_public,
            curve_secret=stored.keys.curve_secret,
            signing_seed=stored.keys.signing_seed,
            certificate=stored.certificate,
        )

    def has_released_name(self, name: str) -> bool:
        return self._nodes.announcement(name) is None

    def without_revival(self, name: str) -> AbstractContextManager[object]:
        return self._nodes.borrowed(name, recalls=True)

    async def revive(self, revival: Revival) -> bool:
        def run() -> bool:
            return contextvars.Context().run(self._claim_and_run, revival)

        return await asyncio.wrap_future(start_thread(run, f"zmesh-revived-{revival.name}"))

    def _claim_and_run(self, revival: Revival) -> bool:
        if self._keystore.is_revoked(revival.name):
            return True
        claim = self._keystore.borrow(revival.name, now_ms())
        if claim is None:
            return False
        try:
            with new_runner(loop_factory()) as runner:
                use_daemon_threads(runner.get_loop())
                runner.run(self._run(claim, revival))
        finally:
            claim.release()
        return True

    def is_recalled(self) -> bool:
        return self._nodes.is_recalled(self._own)
