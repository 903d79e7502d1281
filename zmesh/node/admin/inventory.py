"""Maintains the inventory: the stored list of the mesh's machines, with the time of the last contact with each.

An *issuer* is a machine that holds a key of the mesh's certificate authority, and can therefore admit other machines.
Each issuer records the machines that it has admitted in its *ledger*. It notifies the other issuers of every change,
and they fetch its entries. In that way they can list a machine that has never started, even while the issuer that
admitted the machine is offline.

``NodeHome`` gives access to this machine's files, including the stored ``Inventory``. A ``NodeRecord`` is what a node
announces about itself. Its ``authority`` is set on an issuer.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final

from msgspec.structs import replace

from zmesh.base.incidents import IncidentKind
from zmesh.base.process.threads import in_thread
from zmesh.base.records import AuthorityPart, MemberEventKind, NodeRecord
from zmesh.errors import KeystoreError, NetworkError, UsageError
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import MAX_DETAIL_CHARS, AskInventory, InventoryChanged, InventoryPage
from zmesh.node.environment import NodeHome
from zmesh.registry.control_events import ControlNotice, ExpelledNotice, PeerNotice
from zmesh.registry.registry import Registry
from zmesh.security.ca.administration import ca_rulings
from zmesh.security.ca.inventory import UNNAMED_ROOT_CA, Inventory, InventoryListing, Machine, warnings_about
from zmesh.security.policy.enforcer import explain_refusal, machine_of
from zmesh.security.policy.rules import Act
from zmesh.security.propagation import Reach, Unreached

# Changes within this time are stored together.
BATCH_S: Final = 2.0
# The interval between two writes grows with the mesh, because the file does.
STORE_INTERVAL_PER_NODE_S: Final = 0.25
# A leaving node does not rewrite the file only to advance contact times by this little.
CONTACT_TOLERANCE_MS: Final = 60_000
# In a larger mesh, a leaving node stores nothing, because enough other nodes record its departure.
MAX_NODES_TO_STORE_ON_LEAVE: Final = 64
# How often the last contact with all running nodes is stored. After a crash, a listed contact can be this much too old.
CONTACT_INTERVAL_S: Final = 600.0
# How long an ephemeral machine stays listed after it has gone, so that it can be revoked by name.
KEEP_DEPARTED_MS: Final = 600_000
# A node that has just started uses this longer limit, because it may not have met the machine yet. So after its
# restart, a CA frees a departed name only at its first write past ``KEEP_DEPARTED_MS``, within 20 minutes.
KEEP_DEPARTED_AT_START_MS: Final = 86_400_000
# How long a background fetch of another issuer's entries may take.
FETCH_TIMEOUT_S: Final = 10.0
# This many pages are enough for the largest inventory.
MAX_PAGES: Final = 2048
# At most this many requests wait for the disk.
MAX_ANSWERING: Final = 32


class MeshInventory:
    """Keeps this machine's list of all machines up to date. Used on the event loop's thread.

    The registry knows only the nodes that run. The inventory also has the machines that are off, with their last
    contact, so that an operator can tell who has missed a revocation. The entries have two sources: this node's own
    contacts (``_ContactRecorder``), and the ledgers that this class fetches from the issuers (``_InventoryServer``).
    """

    def __init__(self, plane: DataPlane, registry: Registry, home: NodeHome, rpc: NodeRpc) -> None:
        self._runtime = plane.runtime
        self._registry = registry
        self._home = home
        self._rpc = rpc
        self._contacts = _ContactRecorder(plane, registry, home)
        # The issuers whose entries may have changed.
        self._issuers_to_fetch: set[str] = set()
        # The other nodes that have announced that they hold the authority, as an ordered set.
        self._issuers: dict[str, None] = {}
        # The state of the ledger, and the issuers that were running, at the last announcement.
        self._announced_version: object = None
        # The node's timers set this event when members, connections or the policy change.
        self._wakeup = plane.runtime.timers.wake_event()
        plane.dispatcher.register_control(AskInventory, _InventoryServer(plane, home).handle_request)
        plane.dispatcher.register_control(
            InventoryChanged, lambda reply_to, _: self._issuers_to_fetch.add(reply_to.origin.node_id)
        )

    async def listing(self, timeout_s: float) -> InventoryListing:
        """Fetch the other issuers' entries, and return all machines and invitations, with who was not reached."""
        asked = self._other_issuers()
        failures = await asyncio.gather(*(self._fetch(record, timeout_s) for record in asked))
        self._contacts.record_all()
        await self._contacts.store()
        inventory = await _open_inventory(self._home)
        now_ms = self._runtime.wall_ms()
        listing = await in_thread(inventory.listing, now_ms)
        machines = tuple(machine for machine in self._mark_running(listing) if not _has_departed(machine, inventory))
        offline = self._offline_issuers(inventory, listing, now_ms)
        if not (offline or asked or self._is_issuer()):
            # No issuer is known at all, but every mesh has a founder.
            # ``UNNAMED_ROOT_CA`` is a description that stands in for its unknown name.
            offline = {UNNAMED_ROOT_CA}
        unreached = [failure for failure in failures if failure is not None]
        unreached += [Unreached(name, "off", "offline or unreachable") for name in sorted(offline)]
        reached = tuple(record.node_id for record, failure in zip(asked, failures, strict=True) if failure is None)
        return InventoryListing(machines, listing.invitations, Reach(reached, tuple(unreached)))

    def _mark_running(self, listing: InventoryListing) -> list[Machine]:
        """Return the stored machines, updated with what the registry knows of those that are running."""
        running = {machine_of(record.node_id): record for record in self._registry.records_up() if not record.client}
        machines = []
        for machine in listing.machines:
            record = running.get(machine.name)
            if record is not None and not machine.is_revoked and self._has_fingerprint(record, machine.fingerprint):
                has_authority = machine.has_authority or bool(record.authority)
                machines.append(replace(machine, is_there=True, has_authority=has_authority))
            else:
                machines.append(machine)
        return machines

    def _offline_issuers(self, inventory: Inventory, listing: InventoryListing, now_ms: int) -> set[str]:
        # ``inventory.own`` has the names of this machine.
        online = set(inventory.own)
        for record in self._registry.table.present_records():
            if record.authority and not record.client:
                online.add(machine_of(record.node_id))
        # The expected machines are those that are not revoked, expired or ephemeral.
        issuers = [machine for machine in listing.expected(now_ms) if machine.has_authority]
        # If an entry is only an additional name of a machine, ``home`` is that machine's main name.
        return {machine.name for machine in issuers if online.isdisjoint((machine.name, machine.home))}

    async def warnings(self) -> tuple[str, ...]:
        """Return a warning for each role that a machine has, but that no policy restricts or mentions."""
        # ``_ContactRecorder.store`` reports an inventory that cannot be accessed.
        with suppress(KeystoreError):
            inventory = await in_thread(self._home.inventory)
            if inventory is not None:
                listing = await in_thread(inventory.listing, self._runtime.wall_ms())
                return tuple(warnings_about(listing.machines))
        return ()

    def _has_fingerprint(self, record: NodeRecord, fingerprint: str) -> bool:
        """Return whether a running node belongs to the listed machine, and not to another one of the same name."""
        # An additional node, such as "desk/2", has a key of its own, so its fingerprint cannot be compared.
        return "/" in record.node_id or self._registry.table.fingerprint_of(record.node_id) == fingerprint

    # -- membership ----------------------------------------------------------------------------------------------------

    def control_notice(self, notice: ControlNotice) -> None:
        """Record a node that joins, leaves, or has a new certificate. Call this before the registry is updated."""
        if isinstance(notice, ExpelledNotice):
            # The node was revoked or forgotten, so the registry must not expect it back.
            self._registry.table.expel(notice.node_id)
        if isinstance(notice, PeerNotice):
            self._track_issuer(notice.event.record, notice.event.kind)
            self._contacts.member_event(notice.event.record, notice.event.kind)

    def _track_issuer(self, record: NodeRecord, kind: MemberEventKind) -> None:
        """Keep the list of running issuers current, and plan to fetch the entries of one that has just started."""
        name = record.node_id
        if record.authority and kind not in (MemberEventKind.DIED, MemberEventKind.LEFT):
            self._issuers[name] = None
        else:
            self._issuers.pop(name, None)
        if not record.certificate:
            return  # A simulated node has no certificate, and no inventory.
        has_started = kind in (MemberEventKind.JOINED, MemberEventKind.RESTARTED)
        if has_started and record.authority and not record.client:
            self._issuers_to_fetch.add(name)
        elif kind is MemberEventKind.LEFT:
            self._issuers_to_fetch.discard(name)

    async def leave(self) -> None:
        """Store the last contacts."""
        if len(self._registry.names()) <= MAX_NODES_TO_STORE_ON_LEAVE:
            self._contacts.record_all()
            await self._contacts.store(CONTACT_TOLERANCE_MS)

    # -- the background task -------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Store contacts, and exchange changes with the other issuers. Runs until cancelled."""
        # These are the times at which to record the contact with all nodes, and to write the file.
        record_all_at = 0.0
        next_write_at = 0.0
        last_write_at = -inf
        self._announced_version = None
        other_issuers: list[NodeRecord] = []
        while True:
            # Sleep until the node has work or a write is due. An issuer that has others to notify polls instead,
            # because another process of this machine may change the ledger at any time.
            if not other_issuers:
                wake_at = min(record_all_at, next_write_at) if self._contacts.unstored else record_all_at
                with suppress(TimeoutError):
                    async with asyncio.timeout(wake_at - self._runtime.clock()):
                        await self._wakeup.wait()
            await asyncio.sleep(BATCH_S)
            self._wakeup.clear()

            if self._runtime.clock() >= record_all_at:
                record_all_at = self._runtime.clock() + CONTACT_INTERVAL_S
                self._contacts.record_all()
            # The interval follows the current size of the mesh, so that a wave of joins postpones the write.
            next_write_at = last_write_at + STORE_INTERVAL_PER_NODE_S * self._registry.table.count()
            if self._contacts.unstored and self._runtime.clock() >= next_write_at:
                last_write_at = self._runtime.clock()
                await self._contacts.store()

            other_issuers = self._other_issuers() if self._is_issuer() else []
            if other_issuers:
                await self._announce_changes(other_issuers)
                await self._fetch_changes(other_issuers)

    # -- the other issuers ---------------------------------------------------------------------------------------------

    def _is_issuer(self) -> bool:
        own = self._registry.table.own
        return own is not None and bool(own.record.authority)

    def _other_issuers(self) -> list[NodeRecord]:
        """Return one node of each other issuer.

        A node's claim to be an issuer is not verified here. The signature on its entries proves the claim later.
        """
        nodes = self._registry.table.nodes
        records = (nodes[name].record for name in (self._runtime.node_id, *self._issuers) if name in nodes)
        issuers = [record for record in records if record.authority]
        # Nodes that share a directory of keys on disk are one issuer. Keep one node for each directory, and leave out
        # the directory of this node.
        own_directories = {_directory_of(record) for record in issuers if record.node_id == self._runtime.node_id}
        found = {_directory_of(record): record for record in issuers if not record.client}
        return [record for directory, record in found.items() if directory not in own_directories]

    async def _announce_changes(self, issuers: list[NodeRecord]) -> None:
        """Notify the issuers if the ledger or the list of issuers has changed."""
        # The code that uses the ledger reports its errors.
        with suppress(KeystoreError):
            ledger_stamp = await in_thread(lambda: self._home.authority().stamp())
            version = ledger_stamp, [(issuer.node_id, issuer.incarnation) for issuer in issuers]
            if version != self._announced_version:
                self._announced_version = version
                self._notify(issuers)

    async def _fetch_changes(self, issuers: list[NodeRecord]) -> None:
        """Fetch the entries that may have changed. An issuer that does not answer is asked again next time."""
        changed_ids = self._issuers_to_fetch
        self._issuers_to_fetch = set()
        fetches = [self._fetch(issuer, FETCH_TIMEOUT_S) for issuer in issuers if issuer.node_id in changed_ids]
        for failure in await asyncio.gather(*fetches):
            if failure is not None and failure.cause == "silent":
                self._issuers_to_fetch.add(failure.node_id)

    def _notify(self, others: list[NodeRecord]) -> None:
        for record in others:
            # An issuer that misses the notification asks when it is back.
            with suppress(NetworkError):
                self._rpc.notify(record.node_id, InventoryChanged())

    async def _fetch(self, record: NodeRecord, timeout_s: float) -> Unreached | None:
        """Fetch and store the entries of an issuer. Return None on success, and otherwise why it has failed."""
        name = record.node_id
        pages: list[bytes] = []
        # Where the next page starts. The last page sets this to 0.
        first = 0
        try:
            async with asyncio.timeout(timeout_s):
                while len(pages) < MAX_PAGES:
                    page = await self._rpc.call(name, partial(AskInventory, first=first), InventoryPage)
                    if page.refusal:
                        return Unreached(name, "refused", page.refusal)
                    pages.append(page.entries)
                    first = page.next
                    if not first:
                        break
            inventory = await _open_inventory(self._home)
            await in_thread(inventory.add_pages, pages, self._runtime.wall_ms())
        except TimeoutError:
            return Unreached(name, "silent", f"no answer within {timeout_s:g} s")
        except KeystoreError as error:
            return Unreached(name, "not_stored", f"its reply cannot be stored on this machine: {error}")
        except NetworkError as error:
            return Unreached(name, "refused", str(error))
        return None


class _ContactRecorder:
    """Collects in memory when each machine was last heard, and writes these contacts to the file in batches."""

    def __init__(self, plane: DataPlane, registry: Registry, home: NodeHome) -> None:
        self._runtime = plane.runtime
        self._registry = registry
        self._home = home
        # Each machine's latest contact since the last ``store``, as a node's record and the time in milliseconds.
        self.unstored: dict[str, tuple[NodeRecord, int]] = {}
        # The certificate that was last recorded for each running node.
        self._certificates: dict[str, bytes] = {}
        self._began_ms = plane.runtime.wall_ms()

    def member_event(self, record: NodeRecord, kind: MemberEventKind) -> None:
        """Record a contact when a node ends, and when it is first seen with a certificate."""
        name = record.node_id
        if not record.certificate:
            return
        if kind in (MemberEventKind.DIED, MemberEventKind.LEFT):
            self._certificates.pop(name, None)
            self._record_contact(record, self._registry.table.last_heartbeat_of(name))
        elif self._certificates.get(name) != record.certificate:
            self._certificates[name] = record.certificate
            self._record_contact(record, self._runtime.wall_ms())

    def _record_contact(self, record: NodeRecord, at_ms: int) -> None:
        machine = machine_of(record.node_id)
        _, last_ms = self.unstored.get(machine, (record, 0))
        # A time of 0 means that the node was never heard.
        if at_ms > 0 and at_ms >= last_ms:
            self.unstored[machine] = record, at_ms

    def record_all(self) -> None:
        for record in self._registry.table.present_records():
            if record.node_id == self._runtime.node_id:
                self._record_contact(record, self._runtime.wall_ms())
            else:
                self._record_contact(record, self._registry.table.last_heartbeat_of(record.node_id))

    async def store(self, slack_ms: int = 0) -> None:
        """Write the recorded contacts to the file, unless they would only advance its times by up to ``slack_ms``."""
        heard = self.unstored
        self.unstored = {}
        contacts = [(record.node_id, record.certificate, record.software, at_ms) for record, at_ms in heard.values()]
        if not any(certificate for _, certificate, _, _ in contacts):
            return
        own = self._runtime.node_id
        try:
            inventory = await in_thread(self._home.inventory)
            if inventory is not None:
                await in_thread(inventory.note_contacts, contacts, self._runtime.wall_ms(), slack_ms)
                await self._prune(inventory)
        except KeystoreError as error:
            reason = (
                "cannot save the machine inventory, so the last-seen times in 'zmesh machines' will be out of date: "
                f"{error}"
            )
            self._runtime.incidents.begin(IncidentKind.INVENTORY_NOT_STORED, source=own, reason=reason)
        else:
            self._runtime.incidents.end(IncidentKind.INVENTORY_NOT_STORED, source=own)

    async def _prune(self, inventory: Inventory) -> None:
        """Forget the ephemeral machines that have gone. This needs no ruling: one that returns is listed again."""
        now_ms = self._runtime.wall_ms()
        present = {machine_of(record.node_id) for record in self._registry.table.present_records()}
        absence_ms = KEEP_DEPARTED_MS if now_ms - self._began_ms >= KEEP_DEPARTED_MS else KEEP_DEPARTED_AT_START_MS
        await in_thread(inventory.prune, present, now_ms - absence_ms, now_ms)


class _InventoryServer:
    """Sends this machine's entries, one page per request, to other issuers and to administrators."""

    def __init__(self, plane: DataPlane, home: NodeHome) -> None:
        self._runtime = plane.runtime
        self._home = home
        self._answering = 0  # This counts the requests that are in progress.

    def handle_request(self, reply_to: Outbox, request: AskInventory) -> None:
        if self._answering >= MAX_ANSWERING:
            reply_to.append_control(
                InventoryPage(request.request_id, refusal="it is busy with too many queries: try again")
            )
            return
        self._answering += 1
        self._runtime.tasks.spawn(self._answer(reply_to, request))

    async def _answer(self, reply_to: Outbox, request: AskInventory) -> None:
        asker = reply_to.origin.node_id
        try:
            inventory = await _open_inventory(self._home)
            is_issuer = any(ruling.name == machine_of(asker) for ruling in ca_rulings(inventory.rulings))
            if is_issuer or self._runtime.access.may(asker, Act.ADMINISTER):
                now_ms = self._runtime.wall_ms()
                page = await in_thread(lambda: inventory.page(self._home.authority(), request.first, now_ms))
                answer = InventoryPage(request.request_id, *page)
            else:
                answer = InventoryPage(
                    request.request_id, refusal=explain_refusal(asker, Act.ADMINISTER, "")[:MAX_DETAIL_CHARS]
                )
        except NetworkError:
            answer = InventoryPage(
                request.request_id, refusal="it cannot read its inventory: run 'zmesh machines' on that machine"
            )
        finally:
            self._answering -= 1
        if reply_to.closed is None:
            reply_to.append_control(answer)


async def _open_inventory(home: NodeHome) -> Inventory:
    inventory = await in_thread(home.inventory)
    if inventory is None:
        raise UsageError("a simulated mesh has no machine inventory: use the registry to list its nodes")
    return inventory


def _has_departed(machine: Machine, inventory: Inventory) -> bool:
    """Whether an ephemeral machine has run, and is gone."""
    is_absent = not (machine.is_there or machine.is_revoked or machine.name in inventory.own)
    return machine.is_ephemeral and is_absent and machine.last_contact_ms > 0


def _directory_of(record: NodeRecord) -> tuple[bool, str]:
    """Return a value that is equal for all nodes that share a key directory.

    Normally that is the machine's name within the node id. Nodes that have the root CA key can have any id, so
    ``record.machine`` identifies them instead.
    """
    is_founding = record.authority is AuthorityPart.FOUNDING
    return is_founding, record.machine if is_founding else machine_of(record.node_id)
