"""Encrypts and decrypts the *sealed* values of shared state, which only the nodes named as their readers can open."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from zmesh.base.model import DistributedState
from zmesh.errors import Refused, UsageError
from zmesh.security.crypto.sealing import FOR_DATA, Sealer, is_sealed, purpose_of_value, sealed_purpose, sealed_readers
from zmesh.state.weak.access_check import WeakAccessCheck


def readers_of(key: str, data: bytes) -> list[str]:
    """Return the nodes for which a key's stored value is sealed. The list is empty if the value is not sealed."""
    if is_sealed(data) and sealed_purpose(data) == purpose_of_value(key):
        return sealed_readers(data)
    return []


class SealedValues:
    """Seals values before they are stored, and opens them after a read.

    A program that rewrites a key need not know that the key is sealed. Every write passes through ``for_storage`` when
    the values that it replaces are known, and before anything is logged or sent.
    """

    def __init__(self, sealer: Sealer | None, access_check: WeakAccessCheck) -> None:
        self._sealer = sealer
        self._access_check = access_check

    def seal(self, key: str, data: bytes, readers: Sequence[str]) -> bytes:
        """Encrypt a key's value. Raises ``UsageError`` if a reader is unknown or revoked."""
        return self._required_sealer().seal(data, readers, purpose_of_value(key))

    def for_storage(self, key: str, data: bytes, earlier_readers: list[list[str]]) -> bytes:
        """Return what a write of ``data`` must store. ``earlier_readers`` has ``readers_of`` each replaced value.

        Raises ``UsageError`` if the value cannot be sealed again, or ``Refused`` if the policy misses a seal.
        """
        if any(earlier_readers) and not readers_of(key, data):
            data = self._seal_again(key, data, list(filter(None, earlier_readers)))
        self._access_check.check_sealed(key, data)
        return data

    def _seal_again(self, key: str, data: bytes, reader_lists: list[list[str]]) -> bytes:
        """Seal for the nodes that could open all concurrent values, because ``data`` may be a merge of those."""
        sealer = self._required_sealer()
        first, *others = reader_lists
        readers = [name for name in first if all(name in other for other in others) and not sealer.revocation_of(name)]
        problem = "none of its readers is left"
        if readers:
            try:
                return self.seal(key, data, readers)
            except UsageError as error:
                problem = str(error)
        raise UsageError(
            f"{key!r} was not written, because it is sealed (end-to-end encrypted) and must stay so: {problem}. Name "
            "its readers with put(..., readers=[...]), or delete the key first"
        )

    def _required_sealer(self) -> Sealer:
        if self._sealer is None:
            raise UsageError("cannot seal the value: this node has no keys for end-to-end encryption")
        return self._sealer

    def opened(self, state: DistributedState) -> DistributedState:
        """Decrypt a value if it is sealed. Raises ``Refused`` if it was sealed for other nodes."""
        if not is_sealed(state.data):
            return state
        # ``FOR_DATA`` marks data that the program has sealed itself, and will open itself.
        if self._sealer is None or sealed_purpose(state.data).startswith(FOR_DATA):
            return state
        try:
            return replace(state, data=self._sealer.open(state.data, purpose_of_value(state.state_id)).data)
        except Refused as error:
            raise Refused(
                f"cannot decrypt the sealed (end-to-end encrypted) value of {state.state_id!r}: {error}"
            ) from None
