"""The handshake by which both ends of a Unix socket or TLS connection prove who they are, as CURVE does for ZeroMQ.

Both kinds of connections use it (docs/spec/13-tls.md). Each side makes a key pair for this connection alone. The
dialler sends its new public key. The listener answers with its own new public key, and a proof that it has the secret
key of its CURVE pair. Only then does the dialler send its identity, and prove it. This is the pattern XK of the Noise
framework, with keyed hashes in place of encryption:

- The key of the listener's hash is the shared secret of its CURVE key and the dialler's new key. The dialler's hash
  uses its CURVE key and the listener's new key. So somebody who steals a node's keys can pose as that node, but not as
  another node towards it.
- Both hashes cover all keys that were sent before, so neither can be used for another connection or another node, or
  be sent back to its author.
- Both cover a value that only this connection has (``binding``), so nobody in between can relay them.

Packets have raw keys. A node's CURVE keys, and the arguments of ``shared_key``, are in Z85, ZeroMQ's text encoding. The
base class ``HoldsSecrets`` keeps the keys out of ``repr`` and pickles.
"""

from __future__ import annotations

import hashlib
import hmac
from typing import Final

from nacl.bindings import crypto_box_keypair

from zmesh.security.crypto.keys import HoldsSecrets, shared_key, z85_decode, z85_encode

KEY_BYTES: Final = 32
# The second and third packets each have a public key, and a hash as its proof.
PROOF_BYTES: Final = 2 * KEY_BYTES

_DIALLER: Final = b"zmesh dialler"
_LISTENER: Final = b"zmesh listener"


def hello_bytes(protocol: bytes) -> int:
    """The length of the first packet."""
    return len(protocol) + KEY_BYTES


class DiallerProof(HoldsSecrets):
    """The dialler's side of the handshake."""

    def __init__(self, protocol: bytes, keys: tuple[bytes, bytes], listener_key: bytes) -> None:
        """``protocol`` names the protocol and its version. ``keys`` is ``(public, secret)``. All keys are in Z85."""
        self._public_key, self._secret_key = keys
        self._listener_key = listener_key
        new_public, self._new_secret = _new_keys()
        self.hello = protocol + new_public  # the first packet
        self._transcript = self.hello + z85_decode(listener_key)

    def answer(self, packet: bytes, binding: bytes) -> bytes:
        """Verify the second packet, and return the third. Raises ``ValueError`` if the listener is another node."""
        listener_new_key = packet[:KEY_BYTES]
        transcript = self._transcript + listener_new_key + binding
        expected = _proof(shared_key(self._new_secret, self._listener_key), _LISTENER, transcript)
        if not hmac.compare_digest(packet[KEY_BYTES:], expected):
            raise ValueError("the process listening at that address does not have the node's key")
        public = z85_decode(self._public_key)
        key = shared_key(self._secret_key, z85_encode(listener_new_key))
        return public + _proof(key, _DIALLER, transcript + public)


class ListenerProof(HoldsSecrets):
    """The listener's side of the handshake."""

    def __init__(self, protocol: bytes, keys: tuple[bytes, bytes], hello: bytes, binding: bytes) -> None:
        """Handle the first packet. Raises ``ValueError`` if it is malformed, or its key is invalid."""
        if len(hello) != hello_bytes(protocol) or not hello.startswith(protocol):
            raise ValueError("the peer uses a different protocol or protocol version")
        new_public, self._new_secret = _new_keys()
        public_key, secret_key = keys
        self._transcript = hello + z85_decode(public_key) + new_public + binding
        key = shared_key(secret_key, z85_encode(hello[len(protocol) :]))
        # The caller sends this as the second packet.
        self.answer = new_public + _proof(key, _LISTENER, self._transcript)

    def dialler(self, packet: bytes) -> bytes:
        """The public key that the dialler has proved to be its own (not in Z85). Raises ``ValueError``."""
        public = packet[:KEY_BYTES]
        if len(packet) == PROOF_BYTES:
            key = shared_key(self._new_secret, z85_encode(public))
            expected = _proof(key, _DIALLER, self._transcript + public)
            if hmac.compare_digest(packet[KEY_BYTES:], expected):
                return public
        raise ValueError("the peer could not prove that it owns its key")


def _new_keys() -> tuple[bytes, bytes]:
    """A new raw public key, and its secret key in Z85."""
    public, secret = crypto_box_keypair()
    return public, z85_encode(secret)


def _proof(key: bytes, side: bytes, transcript: bytes) -> bytes:
    # The covered bytes have a fixed length for each protocol and side, so they are unambiguous.
    return hashlib.blake2b(transcript, digest_size=KEY_BYTES, key=key, person=side).digest()
