"""A dialler that was written from docs/spec/13-tls.md alone, and checks nothing itself."""

from __future__ import annotations

import hashlib

from nacl.bindings import crypto_box_beforenm, crypto_box_keypair

from zmesh.security.crypto.keys import z85_decode


class CarelessDialler:
    """Says that it has ``public``, and proves it with ``secret`` (both Z85)."""

    def __init__(self, protocol: bytes, public: bytes, secret: bytes, listener: bytes) -> None:
        self.protocol = protocol
        self.public, self.secret, self.listener = map(z85_decode, (public, secret, listener))
        self.new_public, self.new_secret = crypto_box_keypair()

    @property
    def hello(self) -> bytes:
        return self.protocol + self.new_public

    def expected(self, answer: bytes, binding: bytes) -> bytes:
        """The answer that the listener should have given, with the same new key."""
        said = self.hello + self.listener + answer[:32] + binding
        return answer[:32] + proof(b"zmesh listener", self.listener, self.new_secret, said)

    def answer(self, answer: bytes, binding: bytes) -> bytes:
        said = self.hello + self.listener + answer[:32] + binding + self.public
        return self.public + proof(b"zmesh dialler", answer[:32], self.secret, said)


def proof(side: bytes, public: bytes, secret: bytes, said: bytes) -> bytes:
    """A proof for that side, under what follows from these two keys."""
    return hashlib.blake2b(said, digest_size=32, key=crypto_box_beforenm(public, secret), person=side).digest()
