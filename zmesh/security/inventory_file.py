"""``HOME/MESH/inventory.msgpack``: what this machine has learnt about machines and invitations. It has no secrets.

Two entries about the same machine or invitation can always be merged (``joined``), and a merge only adds information.
So processes and machines can exchange entries in any order, without coordination. Deletions are not exchanged: each
machine removes the entries of forgotten machines by itself.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from pathlib import Path
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from zmesh.security.crypto.keys import FileLock, StoredRecord, load, save

# The file holds this many machines, at about 500 bytes each. Beyond that, those silent for longest are dropped.
MAX_ENTRIES: Final = 16_384
# This many used invitations are remembered for each machine.
MAX_USED: Final = 8
REMEMBER_MS: Final = 7 * 86_400_000  # how long an expired invitation is remembered
LOCK_TIMEOUT_S: Final = 5.0  # a transaction takes milliseconds
LABEL_DIGITS: Final = 12


def label_of(invitation_id: bytes) -> str:
    """The name of an invitation in lists and in the audit log. Nobody can join with it."""
    return invitation_id.hex()[:LABEL_DIGITS]


class MachineEntry(Struct, frozen=True, array_like=True):
    """A machine's name, and the keys that were certified for it. A field that is zero or empty means "unknown"."""

    name: str
    holder: bytes  # the hash of its keys
    # The next three fields describe the machine's newest certificate.
    issued_ms: int = 0
    not_after_ms: int = 0
    certificate: bytes = b""
    admitted_ms: int = 0
    invitations: tuple[str, ...] = ()  # the labels of the invitations that it has used
    # The machine was last heard from at this time, and ran this software then.
    contact_ms: int = 0
    software: str = ""
    # If this name is only a further name of a CA machine, ``home`` is that machine's main name.
    home: str = ""

    def joined(self, other: MachineEntry) -> MachineEntry:
        """Merge two entries of one machine: the newest certificate, the latest contact, and the first admission."""
        certified = max(self, other, key=lambda entry: (entry.issued_ms, entry.not_after_ms, entry.certificate))
        heard = max(self, other, key=lambda entry: (entry.contact_ms, entry.software))
        return MachineEntry(
            self.name,
            self.holder,
            certified.issued_ms,
            certified.not_after_ms,
            certified.certificate,
            min(filter(None, (self.admitted_ms, other.admitted_ms)), default=0),
            tuple(dict.fromkeys((*self.invitations, *other.invitations)))[-MAX_USED:],
            heard.contact_ms,
            heard.software or self.software or other.software,
            max(self.home, other.home),
        )


class InvitationEntry(Struct, frozen=True, array_like=True):
    """An invitation without its secret. A detail that is unknown is zero or empty."""

    label: str
    expires_ms: int
    roles: tuple[str, ...]
    # The invitation still admits this many machines.
    left: int
    is_used: bool
    # The invitation was created for this many machines.
    machines: int = 0
    made_ms: int = 0
    # ``by`` names the machine that created the invitation. No other machine accepts the invitation.
    by: str = ""

    def joined(self, other: InvitationEntry) -> InvitationEntry:
        """Merge two entries of one invitation. The more restrictive expiry and count win."""
        return InvitationEntry(
            self.label,
            min(self.expires_ms, other.expires_ms),
            self.roles,
            min(self.left, other.left),
            self.is_used or other.is_used,
            max(self.machines, other.machines),
            max(self.made_ms, other.made_ms),
            other.by or self.by,
        )


class InventoryRecords(StoredRecord):
    """The content of the file, or a part of it."""

    file_kind = "inventory"

    machines: tuple[MachineEntry, ...] = ()
    invitations: tuple[InvitationEntry, ...] = ()


def combined(parts: Iterable[InventoryRecords], now_ms: int) -> InventoryRecords:
    """Merge and sort these records, and drop invitations that expired long ago."""
    machines: dict[tuple[str, bytes], MachineEntry] = {}
    invitations: dict[str, InvitationEntry] = {}
    for part in parts:
        for machine in part.machines:
            key = (machine.name, machine.holder)
            known = machines.get(key)
            machines[key] = machine if known is None else known.joined(machine)
        for invitation in part.invitations:
            invitations[invitation.label] = invitations.get(invitation.label, invitation).joined(invitation)
    kept = sorted(machines.values(), key=lambda entry: max(entry.contact_ms, entry.issued_ms))[-MAX_ENTRIES:]
    recent = [entry for entry in invitations.values() if entry.expires_ms + REMEMBER_MS > now_ms]
    return InventoryRecords(
        tuple(sorted(kept, key=lambda entry: (entry.name, entry.holder))),
        tuple(sorted(recent, key=lambda entry: (entry.made_ms, entry.label))[-MAX_ENTRIES:]),
    )


def _differ(before: InventoryRecords, after: InventoryRecords, slack_ms: int) -> bool:
    """Whether the records have changed, apart from contact times that advanced by at most ``slack_ms``."""
    if before.invitations != after.invitations or len(before.machines) != len(after.machines):
        return True
    return any(
        new.contact_ms - old.contact_ms > slack_ms or replace(old, contact_ms=new.contact_ms) != new
        for old, new in zip(before.machines, after.machines, strict=True)
    )


class InventoryFile:
    """Reads and updates the file, which several threads and processes may share.

    The methods block, and raise ``KeystoreError``.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / "inventory.msgpack"

    def read(self) -> InventoryRecords:
        return load(self._path, InventoryRecords) or InventoryRecords()

    def add(self, records: InventoryRecords, now_ms: int, slack_ms: int = 0) -> None:
        """Merge these entries into the file.

        The write is skipped if only contact times would change, and by at most ``slack_ms``.
        """
        lock = FileLock(self._path.with_suffix(".lock"))
        lock.acquire(LOCK_TIMEOUT_S)
        try:
            before = self.read()
            after = combined((before, records), now_ms)
            if _differ(before, after, slack_ms):
                save(self._path, after)
        finally:
            lock.release()

    def remove(self, machines: Container[tuple[str, bytes]]) -> None:
        """Delete the entries with these names and holders."""
        lock = FileLock(self._path.with_suffix(".lock"))
        lock.acquire(LOCK_TIMEOUT_S)
        try:
            before = self.read()
            kept = tuple(entry for entry in before.machines if (entry.name, entry.holder) not in machines)
            if len(kept) < len(before.machines):
                save(self._path, InventoryRecords(kept, before.invitations))
        finally:
            lock.release()
