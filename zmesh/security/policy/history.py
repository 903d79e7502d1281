"""The policies that were in force on this machine, as they were signed: ``HOME/MESH/policies/NUMBER.msgpack``.

An *order* (``PolicyOrder``) is a policy's text with a number, signed by a CA. An order that only starts or ends a dry
run leaves the enforced policy unchanged, and is not recorded.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from zmesh.errors import KeystoreError
from zmesh.security.crypto.keys import StoredRecord, explained, load, make_directory, save
from zmesh.security.policy.dry_run import texts_of
from zmesh.security.policy.signed import PolicyOrder, SignedPolicy

# A machine keeps this many policies, each of up to 256 KiB.
MAX_VERSIONS: Final = 50


class PolicyFile(StoredRecord):
    """One signed order."""

    file_kind = "policy"

    signed: bytes


class PolicyHistory:
    """Keeps the last ``MAX_VERSIONS`` orders that changed the enforced policy.

    The methods may block on the disk, and raise ``KeystoreError``. Without a directory, orders stay in memory.
    """

    def __init__(self, directory: Path | None) -> None:
        self._directory = directory
        # The signed orders that are not on the disk yet, by number.
        self._unstored: dict[int, bytes] = {}
        # The text of the policy that the last order has enforced.
        self._in_force = b""

    def record(self, policy: SignedPolicy) -> None:
        """Remember a new order in memory, if it changes the enforced policy. ``store`` writes it to the disk later."""
        before = self._in_force
        # An order has two texts: the enforced policy, and one that is only *observed*, in a dry run.
        self._in_force, _ = texts_of(policy.order)
        if before != self._in_force:
            unstored = [*self._unstored.items(), (policy.order.number, policy.data)]
            self._unstored = dict(unstored[-MAX_VERSIONS:])

    def store(self) -> None:
        """Write the orders that were recorded, and delete the oldest."""
        if self._directory is None or not self._unstored:
            return
        make_directory(self._directory)
        for number, signed in list(self._unstored.items()):
            path = self._directory / f"{number}.msgpack"
            if not path.exists():
                save(path, PolicyFile(signed))
            self._unstored.pop(number, None)
        with explained("delete from", self._directory):
            for number in self._stored()[:-MAX_VERSIONS]:
                (self._directory / f"{number}.msgpack").unlink(missing_ok=True)

    def numbers(self) -> list[int]:
        """The numbers of the orders, the oldest first."""
        return sorted({*self._stored(), *list(self._unstored)})[-MAX_VERSIONS:]

    def signed(self, number: int) -> bytes:
        """Return the signed bytes of an order, or b"" if its file is missing or damaged.

        A lost file is not an error, because other machines may still have the order.
        """
        unstored = self._unstored.get(number)
        if unstored is not None or self._directory is None:
            return unstored or b""
        with suppress(KeystoreError):
            if (stored := load(self._directory / f"{number}.msgpack", PolicyFile)) is not None:
                return stored.signed
        return b""

    def _stored(self) -> list[int]:
        found = self._directory.glob("*.msgpack") if self._directory is not None else ()
        return sorted(int(path.stem) for path in found if path.stem.isdecimal())


def changes_among(orders: Iterable[PolicyOrder]) -> list[PolicyOrder]:
    """The orders that changed the policy in force, the newest first, each with only the text of that policy."""
    changes: list[PolicyOrder] = []
    for order in sorted(orders, key=lambda order: order.number):
        text, _ = texts_of(order)
        if not changes or text != changes[-1].text:
            changes.append(replace(order, text=text, is_observed=False))
    return changes[::-1][:MAX_VERSIONS]
