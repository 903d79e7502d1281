"""Tells whether the machine that has sent a waiting message has been revoked since."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from zmesh.base.bounded import BoundedCache
from zmesh.errors import KeystoreError
from zmesh.security.crypto.certificates import prove, revoked_machine, why_revoked
from zmesh.security.protocol.amendments import is_amendment, release_in
from zmesh.security.protocol.chains import CertificateRefused
from zmesh.security.protocol.rulings import Ruling, Standing
from zmesh.security.rulings_file import Rulings, machine_certificate

MAX_CACHED_CERTIFICATES: Final = 4096  # This is several times the number of nodes in the largest mesh.


class Revocation(NamedTuple):
    """Why a machine is excluded from the mesh, and the time of that ruling in ms since the epoch."""

    reason: str
    at_ms: int
    # Reinstating this machine would end the exclusion. The name is empty if a delegation has ended instead.
    machine: str


def standings_in(rulings: Rulings) -> list[Ruling]:
    """The rulings in force that revoke or reinstate a machine, or that begin or end a delegation, the oldest first."""
    return [ruling for ruling in rulings.in_force() if not is_amendment(ruling)]


class SenderStanding:
    """Judges the senders of waiting messages by the rulings that the node's control plane enforces.

    A ruling revokes keys, but a message names only its sender's node, and a replacement may have been given the name of
    a revoked machine. So a message is judged by the certificate with which it has arrived. Journals do not store that
    certificate. Without it, a message that is older than a revocation of its sender's name counts as revoked, and a
    newer one is judged by the last known certificate for that name.

    Forgetting a machine and the expiry of a certificate are no revocations. Used on the event loop's thread.
    """

    def __init__(
        self,
        own_node_id: str,
        rulings: Rulings,
        admitted_certificate_of: Callable[[str], bytes],
        listed_certificate_of: Callable[[str], bytes | None],
    ) -> None:
        """The two callbacks return the certificate with which a node may connect now, and the one in the registry."""
        self._own_machine, _, _ = own_node_id.partition("/")
        self._rulings = rulings
        self.admitted_certificate_of = admitted_certificate_of
        self._listed_certificate_of = listed_certificate_of
        # The next three fields hold for the rulings with this digest.
        self._digest = 0
        self._has_standings = False
        self._revoked_by_name: dict[str, Ruling] = {}
        self._by_certificate: BoundedCache[bytes, Revocation | None] = BoundedCache(MAX_CACHED_CERTIFICATES)
        # The certificates of the machines that this one has met are read from the disk when one is needed.
        self._stored_certificates: dict[str, bytes] | None = None

    def may_exclude_anyone(self) -> bool:
        """Whether any ruling could exclude a machine. If not, no message needs to be checked."""
        digest = self._rulings.digest
        if digest != self._digest:
            self._digest = digest
            self._index(standings_in(self._rulings))
        return self._has_standings

    def _index(self, standings: list[Ruling]) -> None:
        self._has_standings = bool(standings)
        self._revoked_by_name = {ruling.name: ruling for ruling in standings if ruling.standing is Standing.REVOKED}
        self._by_certificate.clear()

    def revocation_of(self, node_id: str, sent_ms: int, certificate: bytes = b"") -> Revocation | None:
        """The revocation of the machine that has sent a message, with this ``certificate`` if that is known."""
        machine, _, _ = node_id.partition("/")
        if machine in ("", self._own_machine) or not self.may_exclude_anyone():
            return None
        if certificate:
            revocation = self._revocation_of_certificate(certificate)
            if revocation is not None and self._is_renewed(node_id, certificate):
                # Another CA may have certified the machine again, before the delegation of the first one ended.
                return self._revocation_of_certificate(self.last_certificate_of(node_id))
            return revocation

        last_certificate = self.last_certificate_of(node_id)
        ruling = self._revoked_by_name.get(machine)
        if ruling is not None and (sent_ms <= ruling.at_ms or not last_certificate):
            return Revocation(why_revoked(machine, machine, ruling), ruling.at_ms, machine)
        return self._revocation_of_certificate(last_certificate)

    def last_certificate_of(self, node_id: str) -> bytes:
        """The last known certificate of the machine with this node's name, or b"" if none is known."""
        chain = self.admitted_certificate_of(node_id) or self._listed_certificate_of(node_id)
        if chain:
            _, certificate = machine_certificate((node_id, chain))
            return certificate
        if self._stored_certificates is None:
            self._stored_certificates = {}
            with suppress(KeystoreError):  # The control plane reports damaged files.
                self._stored_certificates = self._rulings.members()
        machine, _, _ = node_id.partition("/")
        return self._stored_certificates.get(machine, b"")

    def mesh_changed(self) -> None:
        self._stored_certificates = None

    def _is_renewed(self, node_id: str, chain: bytes) -> bool:
        """Whether the last known certificate for a node's machine is for the same keys as this chain."""
        _, certificate = machine_certificate((node_id, chain))
        with suppress(CertificateRefused):
            _, _, earlier = prove(certificate, *self._rulings.mesh)
            _, _, last = prove(self.last_certificate_of(node_id), *self._rulings.mesh)
            return earlier.public_keys[0] == last.public_keys[0]
        return False

    def _revocation_of_certificate(self, certificate: bytes) -> Revocation | None:
        if certificate not in self._by_certificate:
            self._by_certificate.put(certificate, self._find_revocation(certificate))
        return self._by_certificate[certificate]

    def _find_revocation(self, certificate: bytes) -> Revocation | None:
        with suppress(CertificateRefused):
            _, _, keys = prove(certificate, *self._rulings.mesh)
            objection = self._rulings.objection(keys)
            if objection is not None:
                excluded, ruling = objection
                is_forgotten = release_in(ruling) is not None
                if not is_forgotten:
                    reason = why_revoked(keys.names[0], excluded, ruling)
                    return Revocation(reason, ruling.at_ms, revoked_machine(excluded, ruling))
        return None
