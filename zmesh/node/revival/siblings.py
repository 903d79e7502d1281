"""``Siblings``: what a node knows about the files of the other nodes in its home directory."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Mapping
from contextlib import suppress
from typing import Final

from msgspec import Struct

from zmesh.base.backoff import Backoff
from zmesh.base.process.loop import finished
from zmesh.base.process.tasks import Tasks
from zmesh.base.process.threads import in_thread
from zmesh.errors import KeystoreError, NetworkError
from zmesh.messaging.durable.groups.directory import GroupDirectory
from zmesh.messaging.durable.siblings.stopped import IndexedAgents, may_share_inboxes
from zmesh.messaging.durable.siblings.summary import JournalSummary
from zmesh.node.revival.machine_home import MachineHome, NodeDirectory
from zmesh.security.crypto.certificates import Identity
from zmesh.security.node_identities import NameUse
from zmesh.security.policy.enforcer import machine_of
from zmesh.state.storage import StoppedStore

RETRY: Final = Backoff(1.0, 60.0)
# A scan reads up to this many journals. If there are more, all are read in the background, and only durable messages
# and queue groups wait for them.
MAX_SCANNED_JOURNALS: Final = 8


class Attempts(Struct):
    """The consecutive attempts to use a sibling's files that have not reached their goal."""

    count: int = 0
    retry_at: float = 0.0
    error: str = ""

    def add(self, now: float, error: str = "") -> None:
        # A run without an error may be repeated at once, because the node may be needed for a new reason.
        if error or self.count:
            self.retry_at = now + RETRY.pause_s(self.count + 1)
        self.count += 1
        self.error = error

    def add_error(self, now: float, error: Exception) -> None:
        self.add(now, str(error) if isinstance(error, NetworkError) else repr(error))


class Sibling:
    """A node of this home that has data, and that the registry does not list as a running program."""

    def __init__(self, directory: NodeDirectory, *, is_on_machine: bool) -> None:
        self.directory = directory
        # Whether it belongs to this machine, and not only to the same home directory.
        self.is_on_machine = is_on_machine
        self.summary: JournalSummary | None = None
        self.summarized_version: Hashable = None
        # This process has merged the shared state of that run of the sibling.
        self.merged_incarnation: int | None = None
        self.readings = Attempts()
        self.merges = Attempts()
        self.revivals = Attempts()
        # How often this process has revived it.
        self.turns = 0

    @property
    def error(self) -> str:
        return self.directory.error or self.readings.error or self.merges.error or self.revivals.error


class Siblings:
    """Reads the directories of a node's siblings, and the journals that have changed.

    The durable queue groups in those journals go straight into this node's directory of groups, because their records
    can be merged in any order. A client has no such directory, and reads no journal.
    """

    def __init__(
        self, machine: MachineHome, own: str, groups: GroupDirectory | None, clock: Callable[[], float], tasks: Tasks
    ) -> None:
        self._machine = machine
        self._own = own
        self._groups = groups
        self._clock = clock
        self._tasks = tasks
        self._scanning = asyncio.Lock()
        self.absent: dict[str, Sibling] = {}
        # The siblings that the registry lists as running programs. Their directories are not read.
        self.running: set[str] = set()
        # The last scan has left out these siblings, because they were running.
        self.skipped: set[str] = set()
        # The first node of a home also reads the directories of other machine names, until it has merged them. The
        # first scan decides that.
        self.includes_whole_home = False
        self._is_first_node: bool | None = None
        # These nodes of the home have another machine name, and a shard has no majority without them.
        self.needed_other_names: set[str] = set()
        # This event asks the reviver to check its siblings again.
        self._changed = asyncio.Event()
        self.is_scan_due = False
        self._next_scan_at: float | None = None

    def is_on_machine(self, name: str) -> bool:
        return machine_of(name) == machine_of(self._own)

    def check_soon(self) -> None:
        if self.absent:
            self._changed.set()

    def scan_soon(self) -> None:
        self.is_scan_due = True
        self._changed.set()

    async def wait_for_change(self, scan_at: float) -> None:
        """Wait until the siblings must be checked again. Their directories are read by ``scan_at``."""
        if self._next_scan_at is None or scan_at < self._next_scan_at:
            self._next_scan_at = scan_at
        try:
            async with asyncio.timeout(self._next_scan_at - self._clock()):
                await self._changed.wait()
        except TimeoutError:
            self.is_scan_due = True

    async def scan_if_due(self) -> None:
        self._changed.clear()
        if self._next_scan_at is not None and self._clock() >= self._next_scan_at:
            self.is_scan_due = True
        while self.is_scan_due:
            self.is_scan_due = False
            self._next_scan_at = None
            await self.scan()

    async def journals(self) -> Mapping[str, JournalSummary | None]:
        """See ``MachineJournals``."""
        await self.scan()
        found: dict[str, JournalSummary | None] = {}
        for name, sibling in self.absent.items():
            if sibling.is_on_machine and sibling.directory.journal_version is not None and not sibling.error:
                is_current = sibling.directory.use is NameUse.FREE and not self._must_read_journal(sibling)
                found[name] = sibling.summary if is_current else None
        # The others are running. One without a journal is left out, because it may be too busy to answer.
        with suppress(KeystoreError):
            others = await in_thread(self._machine.scan, set(self.absent), whole_home=False)
            found |= {each.name: None for each in others if each.journal_version is not None}
        return {name: summary for name, summary in found.items() if may_share_inboxes(self._own, name)}

    async def inbox_index_of(self, name: str) -> IndexedAgents | None:
        return await in_thread(self._machine.inbox_index_of, name)

    async def save_inbox_index(self, agents: IndexedAgents) -> None:
        # The write must not outlast this node's claim of its directory. The journal reports a disk that fails.
        with suppress(KeystoreError):
            await finished(in_thread(self._machine.save_inbox_index, agents))

    async def identity_of(self, name: str) -> Identity | None:
        with suppress(KeystoreError):
            return await in_thread(self._machine.identity_of, name)
        return None

    async def read_state(self, sibling: Sibling) -> StoppedStore | None:
        """Read a sibling's weak store, or return None if its name is in use. Raises ``NetworkError``."""
        # A scan must not find the name borrowed by this very node.
        async with self._scanning:
            stored = await in_thread(self._machine.read_state, sibling.directory.name)
        if stored is None:
            sibling.directory = sibling.directory._replace(use=NameUse.BORROWED)
        else:
            sibling.directory = sibling.directory._replace(incarnation=stored.incarnation, merged_by=None)
        return stored

    async def scan(self, *, includes_running: bool = False) -> None:
        """Read the directories. ``includes_running`` also finds siblings that were killed, but are still listed."""
        async with self._scanning:
            # Other parts of the node report a home directory that cannot be read at all.
            with suppress(KeystoreError):
                if self._is_first_node is None:
                    self._is_first_node = await in_thread(self._machine.is_only_node)
                    self.includes_whole_home = self._is_first_node
                # A client leaves the directories to a node, if one runs.
                if self._is_first_node or self._groups is not None:
                    await self._scan(skipped=set() if includes_running else set(self.running))

    async def _scan(self, skipped: set[str]) -> None:
        found = await in_thread(self._find_directories, skipped, set(self.needed_other_names))
        absent = {each.name: self._update(each) for each in found}
        unread = list(filter(self._must_read_journal, absent.values()))
        has_many = len(unread) > MAX_SCANNED_JOURNALS
        if not has_many:
            for sibling in unread:
                await self._read_journal(sibling)
        self.absent = absent
        self.skipped = skipped
        if has_many:
            self._read_later(unread)

    def _find_directories(self, skipped: set[str], needed: set[str]) -> list[NodeDirectory]:
        """Describe this machine's stopped nodes, and those of other machine names that are of use. Blocks."""
        senders = set() if self._groups is None else set(self._machine.other_senders())
        found = self._machine.scan(skipped, whole_home=self.includes_whole_home, also=needed | senders)
        if self.includes_whole_home:
            return found
        only_senders = senders - needed
        return [each for each in found if each.name not in only_senders or each.use is not NameUse.RUNNING]

    def _read_later(self, siblings: list[Sibling]) -> None:
        if self._groups is not None and self._groups.keepers.has_machine_groups.is_set():
            has_groups = self._groups.keepers.has_machine_groups
            has_groups.clear()
            self._tasks.spawn(self._read_journals(siblings)).add_done_callback(lambda _task: has_groups.set())

    async def _read_journals(self, siblings: list[Sibling]) -> None:
        for sibling in siblings:
            async with self._scanning:
                if self._must_read_journal(sibling):
                    await self._read_journal(sibling)
        self.check_soon()

    def _update(self, directory: NodeDirectory) -> Sibling:
        name = directory.name
        sibling = self.absent.get(name)
        if sibling is None:
            sibling = Sibling(directory, is_on_machine=self.is_on_machine(name))
        sibling.directory = directory
        return sibling

    def _must_read_journal(self, sibling: Sibling) -> bool:
        directory = sibling.directory
        is_outdated = directory.journal_version != sibling.summarized_version or bool(sibling.readings.error)
        return is_outdated and directory.use is NameUse.FREE and self._clock() >= sibling.readings.retry_at

    async def _read_journal(self, sibling: Sibling) -> None:
        if self._groups is None:
            return
        directory = sibling.directory
        sibling.summary = None
        try:
            sibling.summary = await in_thread(self._machine.summarize_journal, directory.name)
        except NetworkError as error:
            sibling.readings.add(self._clock(), str(error))
            return
        if sibling.summary is None:
            sibling.directory = directory._replace(use=NameUse.BORROWED)
            return
        sibling.readings = Attempts()
        sibling.summarized_version = directory.journal_version
        self._groups.adopt(sibling.summary.groups)
