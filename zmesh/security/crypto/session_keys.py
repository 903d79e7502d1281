"""Session keys, which let many sealed messages to one agent share their public-key operations.

To *seal* data is to encrypt it end to end. The *reader* is the node that may decrypt it. The *purpose* is a string that
says what the data is for, and the reader must give the same string to open it.

This is envelope encryption with a cached data key. ``Sealer`` encrypts and signs a random key once, for one reader and
one purpose. Messages are then encrypted with ChaCha20-Poly1305 (RFC 8439), with a counter as the nonce. Every message
repeats the sealed key, so there is no handshake, and messages can expire or overtake each other.

    message = header nonce ciphertext      the associated data is the SHA-256 of the header
    header  = SESSION_MAGIC length sealed_key

Whoever can decrypt with a session key can also encrypt with it. So it must never be used for several readers.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from zmesh.base.bounded import BoundedTable
from zmesh.errors import Refused
from zmesh.security.crypto.sealing import Sealer

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

SESSION_MAGIC: Final = b"\0zmesh sealed 2\0"
# The purpose of a sealed session key is this prefix, followed by the purpose of the messages that it encrypts.
KEY_PURPOSE: Final = "session key for "
LENGTH_BYTES: Final = 2
KEY_START: Final = len(SESSION_MAGIC) + LENGTH_BYTES
KEY_BYTES: Final = 32
NONCE_BYTES: Final = 12
TAG_BYTES: Final = 16
# The short lifetime limits what a key that is stolen from the sender's memory can decrypt.
KEY_LIFETIME_S: Final = 60
# A larger payload gets a key of its own, whose cost is then negligible. The cipher's limit is 2 GiB.
MAX_SESSION_PAYLOAD_BYTES: Final = 16 << 20
# A receiver caches this many keys. It decrypts an evicted key again from the next message.
MAX_CACHED_KEYS: Final = 1024


def _cipher(key: bytes) -> ChaCha20Poly1305:
    # Imported on first use, because it takes 6 MB. PyNaCl has the same cipher, at four times the cost per call.
    from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

    return ChaCha20Poly1305(key)


class SessionKey:
    """The sender's key for one reader and one purpose. Not thread-safe."""

    def __init__(self, sealer: Sealer, reader: str, purpose: str) -> None:
        """Raises ``UsageError`` as ``Sealer.seal`` does."""
        key = os.urandom(KEY_BYTES)
        sealed_key = sealer.seal(key, [reader], KEY_PURPOSE + purpose)
        self.reader = reader
        self._sealer = sealer
        self._certificate = sealer.certificate_of(reader)
        self._created_ms = sealer.now_ms()
        self._expires_ms = min(self._created_ms + KEY_LIFETIME_S * 1000, sealer.certified_until_ms(reader))
        self._header = SESSION_MAGIC + len(sealed_key).to_bytes(LENGTH_BYTES) + sealed_key
        self.overhead_bytes = len(self._header) + NONCE_BYTES + TAG_BYTES
        self._digest = hashlib.sha256(self._header).digest()
        self._cipher = _cipher(key)
        self._counter = 0

    def is_valid(self) -> bool:
        """Whether the checks that ``Sealer.seal`` made for this key still hold. Ask before each message."""
        sealer = self._sealer
        return (
            self._created_ms <= sealer.now_ms() <= self._expires_ms
            and sealer.certificate_of(self.reader) == self._certificate
            and not sealer.revocation_of(self.reader)
        )

    def seal(self, data: bytes) -> bytes:
        nonce = self._counter.to_bytes(NONCE_BYTES)
        self._counter += 1
        return b"".join((self._header, nonce, self._cipher.encrypt(nonce, data, self._digest)))


class SessionKeyCache:
    """Decrypts the sealed messages that other agents send, and caches their verified session keys. Not thread-safe."""

    def __init__(self, sealer: Sealer) -> None:
        self._sealer = sealer
        # The least recently used comes first.
        self._ciphers: BoundedTable[tuple[str, str, bytes], ChaCha20Poly1305] = BoundedTable(MAX_CACHED_KEYS)

    def open(self, sender: str, payloads: Sequence[bytes], purpose: str) -> list[bytes]:
        """Decrypt payloads that came from the node ``sender``. Raises ``Refused``.

        Each payload may come from ``SessionKey.seal``, or directly from ``Sealer.seal``.
        """
        from cryptography.exceptions import InvalidTag

        opened = []
        header = b""
        digest = b""
        cipher = None
        for payload in payloads:
            # Consecutive payloads usually have the same header, and then reuse the previous cipher.
            if cipher is None or not payload.startswith(header):
                if not payload.startswith(SESSION_MAGIC):
                    opened.append(self._sealer.open_from(sender, payload, purpose))
                    continue
                key_length = int.from_bytes(payload[len(SESSION_MAGIC) : KEY_START])
                header = payload[: KEY_START + key_length]
                digest = hashlib.sha256(header).digest()
                cipher = self._cipher_for(sender, purpose, header, digest)
            nonce_end = len(header) + NONCE_BYTES
            try:
                opened.append(cipher.decrypt(payload[len(header) : nonce_end], payload[nonce_end:], digest))
            except InvalidTag, ValueError:  # ValueError: the nonce is truncated
                raise Refused(f"the data was modified after {sender} sealed (encrypted) it") from None
        return opened

    def _cipher_for(self, sender: str, purpose: str, header: bytes, digest: bytes) -> ChaCha20Poly1305:
        entry = (sender, purpose, digest)
        cipher = self._ciphers.pop(entry, None)
        if cipher is None:
            key = self._sealer.open_from(sender, header[KEY_START:], KEY_PURPOSE + purpose)
            if len(key) != KEY_BYTES:
                raise Refused(f"the session key of {sender} has {len(key)} bytes instead of {KEY_BYTES}")
            cipher = _cipher(key)
        self._ciphers.put(entry, cipher)
        return cipher
