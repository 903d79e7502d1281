"""``HOME/MESH/authority/former-names.msgpack``: the names of forgotten ephemeral machines, in a file of fixed size.

An *ephemeral* machine, such as a container, is expected to vanish. The authority later *forgets* it, freeing its name.

The certificate of a forgotten ephemeral machine stays valid until it expires. So when another machine gets its name,
the authority must sign a ruling that cancels the earlier certificate. Most names are never used again, and need no
ruling. A Bloom filter tells the two cases apart however many machines have come and gone: a false positive only costs
an unnecessary ruling.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from zmesh.security.crypto.keys import StoredRecord, load, save

# An ephemeral certificate is short-lived, so that a forgotten machine soon has none. It is renewed after half of this
# time, which is before the first warning of its expiry.
EPHEMERAL_LIFE_MS: Final = 90 * 86_400_000
FILTER_BYTES: Final = 65_536  # with 20,000 names, one new name in 2,500 is a false positive
HASHES: Final = 4


class _Filters(StoredRecord):
    """The content of the file: two generations of the Bloom filter.

    Names cannot be deleted from a Bloom filter, so whole filters are dropped instead. Once ``current`` is older than a
    certificate's lifetime, it replaces ``previous``. Each name therefore stays for at least that lifetime.
    """

    file_kind = "former names"

    began_ms: int = 0  # when the current generation began
    current: bytes = b""
    previous: bytes = b""


class FormerNames:
    """Reads and updates the filters.

    The methods block, and raise ``KeystoreError``. Call ``add`` within ``AuthorityStore.transaction``, whose lock also
    protects this file.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / "former-names.msgpack"

    def may_contain(self, name: str) -> bool:
        """Whether a forgotten machine may still have a valid certificate for this name."""
        filters = load(self._path, _Filters) or _Filters()
        return any(
            len(bits) == FILTER_BYTES and all(bits[byte] & mask for byte, mask in _positions(name))
            for bits in (filters.current, filters.previous)
        )

    def add(self, names: Iterable[str], now_ms: int) -> None:
        filters = load(self._path, _Filters) or _Filters()
        if now_ms - filters.began_ms > EPHEMERAL_LIFE_MS:
            filters = _Filters(began_ms=now_ms, previous=filters.current)
        bits = bytearray(filters.current.ljust(FILTER_BYTES, b"\0"))
        for name in names:
            for byte, mask in _positions(name):
                bits[byte] |= mask
        save(self._path, _Filters(began_ms=filters.began_ms, current=bytes(bits), previous=filters.previous))


def _positions(name: str) -> list[tuple[int, int]]:
    """The bits of a name: for each, the index of its byte, and its mask."""
    # Each 4 bytes of the digest serve as one of the filter's hashes.
    digest = hashlib.blake2b(name.encode(), digest_size=4 * HASHES).digest()
    numbers = [int.from_bytes(digest[at : at + 4]) % (8 * FILTER_BYTES) for at in range(0, len(digest), 4)]
    return [(number // 8, 1 << (number % 8)) for number in numbers]
