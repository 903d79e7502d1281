"""Pairing: a short code, typed once, admits a machine to a mesh (docs/spec/04-trust.md).

The *guest* is the machine that wants to join, and the *host* is the member that admits it.

The guest shows the code, and a user types it on the host. SPAKE2 derives a strong key from it. An eavesdropper learns
nothing, and an impostor has a single guess for each code. The host sends a join string that is encrypted with this key,
and the guest enrols with it like any other machine.

    guest                              host
    offer: SPAKE2 message  ->
                           <-  reply: SPAKE2 message, proof that the host knows the code
    the guest's proof      ->
                           <-  sealed join string

Both sides pass the guest's ``name`` and the host's ``mesh_id`` to SPAKE2, so the key depends on those too.
"""

from __future__ import annotations

import hmac
import secrets
import unicodedata
from typing import Any, Final

from nacl.exceptions import CryptoError
from nacl.secret import SecretBox

from zmesh.errors import InvitationError
from zmesh.security.crypto.keys import HoldsSecrets

# An impostor's single guess succeeds once in a million attempts.
CODE_DIGITS: Final = 6
# A SPAKE2 message has one byte for the side, and a point of the curve.
MESSAGE_BYTES: Final = 33
PROOF_BYTES: Final = 32
WRONG_CODE: Final = "wrong pairing code: the other machine now shows a new one, unless this was the third attempt"


def new_code() -> str:
    return f"{secrets.randbelow(10**CODE_DIGITS):0{CODE_DIGITS}d}"


def show_code(code: str) -> str:
    """Format the code in two groups, so that it is easy to read."""
    return f"{code[: CODE_DIGITS // 2]} {code[CODE_DIGITS // 2 :]}"


def parse_code(text: str) -> str | None:
    """Decode a code that a user has typed, with or without spaces and dashes. None if it is not one."""
    digits = "".join(str(unicodedata.decimal(c)) for c in text if c.isdecimal())
    # "Pd" is the Unicode category of all dashes.
    others = {c for c in text if not c.isdecimal() and not c.isspace() and unicodedata.category(c) != "Pd"}
    return digits if len(digits) == CODE_DIGITS and not others else None


class PairingGuest(HoldsSecrets):
    """The side that shows the code. Its arithmetic takes tens of milliseconds."""

    def __init__(self, code: str, name: str, mesh_id: str) -> None:
        from spake2 import SPAKE2_A  # needed once in a machine's life, and slow to import

        self._exchange = SPAKE2_A(code.encode(), idA=name.encode(), idB=mesh_id.encode())
        self._key = b""
        self.offer: bytes = self._exchange.start()

    def answer(self, reply: bytes) -> bytes:
        """Check the host's proof, and return the guest's. Raises ``InvitationError`` if the host has a wrong code."""
        message = reply[:MESSAGE_BYTES]
        proof = reply[MESSAGE_BYTES:]
        self._key = _finish(self._exchange, message)
        if not hmac.compare_digest(proof, _proof(self._key, b"host")):
            raise InvitationError("the pairing code entered on the other machine is wrong")
        return _proof(self._key, b"guest")

    def open(self, sealed: bytes) -> str:
        """Decrypt the join string. Raises ``InvitationError`` if it is damaged."""
        try:
            return SecretBox(self._key).decrypt(sealed).decode()
        except CryptoError, UnicodeDecodeError:
            raise InvitationError("the other machine's reply is corrupt: try again") from None


class PairingHost(HoldsSecrets):
    """The side on which the code is typed."""

    def __init__(self, code: str, offer: bytes, name: str, mesh_id: str) -> None:
        """Raises ``InvitationError`` if the offer is malformed."""
        from spake2 import SPAKE2_B  # see ``PairingGuest``

        exchange = SPAKE2_B(code.encode(), idA=name.encode(), idB=mesh_id.encode())
        message: bytes = exchange.start()
        self._key = _finish(exchange, offer)
        self.reply = message + _proof(self._key, b"host")

    def admit(self, proof: bytes, join: str) -> bytes:
        """Return the join string ``join``, encrypted. Raises ``InvitationError`` if the guest's proof is wrong."""
        if not hmac.compare_digest(proof, _proof(self._key, b"guest")):
            raise InvitationError(WRONG_CODE)
        return bytes(SecretBox(self._key).encrypt(join.encode()))


def _finish(exchange: Any, message: bytes) -> bytes:
    """Complete SPAKE2 with the other side's message, and return the shared key. Raises ``InvitationError``."""
    from spake2 import SPAKEError  # see ``PairingGuest``
    from spake2.ed25519_basic import NotOnCurve  # see ``PairingGuest``

    try:
        if len(message) != MESSAGE_BYTES:
            raise ValueError(f"{len(message)} bytes")
        key: bytes = exchange.finish(message)
    # The message is not a point of the curve, or is this side's own message.
    except SPAKEError, NotOnCurve, ValueError, AssertionError:
        raise InvitationError("the other machine sent a message that is not part of the pairing protocol") from None
    return key


def _proof(key: bytes, side: bytes) -> bytes:
    return hmac.digest(key, b"zmesh pairing 1\0" + side, "sha256")
