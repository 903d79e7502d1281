"""The certificate authority of a simulated mesh, and each host's copy of its rulings.

A *ruling* is a signed decision of the authority. The first host signs them. The signatures are real, and so is the
code that decides which rulings apply.

By default, the only rulings are policies. After ``certify``, nodes also have certificates, so that machines can have
roles and can be revoked, and they keep an audit log.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import Final
from weakref import WeakKeyDictionary

from zmesh.errors import ProtocolViolation
from zmesh.security.auditing.log import AuditEntry, LogEnd
from zmesh.security.ca.administration import Administration
from zmesh.security.ca.authority import Authority, IssuedCertificate
from zmesh.security.crypto.certificates import Verifier, encode_chain, is_ephemeral, sign
from zmesh.security.crypto.keys import signing_public_of
from zmesh.security.policy.enforcer import machine_of
from zmesh.security.policy.signed import PolicyOrder
from zmesh.security.protocol.chains import AUTHORITY, MAX_DELEGATED_LIFE_MS, Certificate
from zmesh.security.rulings_file import Rulings, machine_certificate
from zmesh.testing.conditions import EPOCH_MS
from zmesh.testing.world import Host, World


class MemoryAuditLog:
    """The ``AuditWriter`` of all nodes of a certified mesh. It keeps their entries in one list, and loses none."""

    def __init__(self) -> None:
        self.entries: list[AuditEntry] = []

    def start(self) -> None:
        pass

    def record(self, entry: AuditEntry) -> None:
        self.entries.append(entry)

    def call_with_end(self, receive: Callable[[LogEnd], None]) -> None:
        """Never answer, so that no checkpoint is made: a simulated node has no key to countersign one."""

    def close(self) -> None:
        pass


_ROLES: Final[WeakKeyDictionary[World, Mapping[str, tuple[str, ...]]]] = WeakKeyDictionary()
_AUDIT_LOGS: Final[WeakKeyDictionary[World, MemoryAuditLog]] = WeakKeyDictionary()


def certify(world: World, roles: Mapping[str, tuple[str, ...]]) -> MemoryAuditLog:
    """Give the nodes that start from now on a certificate, with the ``roles`` of their machine, and an audit log."""
    _ROLES[world] = roles
    _AUDIT_LOGS[world] = MemoryAuditLog()
    return _AUDIT_LOGS[world]


def audit_log_of(world: World) -> MemoryAuditLog | None:
    return _AUDIT_LOGS.get(world)


def certificate_of(world: World, mesh: str, node_id: str) -> bytes:
    """Return a node's certificate chain, which is empty unless the world is certified."""
    if world not in _ROLES:
        return b""
    return _issue_chain(mesh, node_id, _ROLES[world].get(machine_of(node_id), ()))


@cache
def _issue_chain(mesh: str, node_id: str, roles: tuple[str, ...]) -> bytes:
    """The authority signs for the machine, and the machine for a further node, such as "desk/2"."""
    links = []
    issuer = AUTHORITY
    issuer_seed = signing_seed_of(mesh)
    for name in dict.fromkeys((machine_of(node_id), node_id)):
        seed = signing_seed_of(f"{mesh}/{name}")
        key = signing_public_of(seed)
        expires_ms = EPOCH_MS + MAX_DELEGATED_LIFE_MS
        certificate = Certificate(mesh_id_of(mesh), name, 1, key, key, issuer, EPOCH_MS, expires_ms, roles)
        links.append(sign(certificate, issuer_seed))
        issuer = name
        issuer_seed = seed
    return encode_chain(links[::-1])


def mesh_id_of(mesh: str) -> str:
    """Derive the id of a simulated mesh from its name."""
    return hashlib.blake2b(mesh.encode(), digest_size=16).hexdigest()


def signing_seed_of(mesh: str) -> bytes:
    """Derive the seed of the root CA key from the mesh's name. The key need not be secret in a simulation."""
    return hashlib.blake2b(mesh.encode(), digest_size=32).digest()


class SimulatedAuthority(Authority):
    """An authority that signs rulings, but admits no machines."""

    def __init__(self, world: World, mesh: str) -> None:
        # ``Authority.__init__`` is not called, because a simulated host has no key files.
        self._world = world
        self._signing_seed = signing_seed_of(mesh)
        self.share = None  # Only a delegated CA has a share. This authority is the root CA.
        self.public = signing_public_of(self._signing_seed)
        self.mesh_id = mesh_id_of(mesh)

    def names(self) -> set[str]:
        """Return the names of all hosts, because every host may join."""
        return {host.identity for host in self._world.hosts.values()}

    def certified(self) -> dict[str, IssuedCertificate]:
        """Return no records. The authority finds a machine among the members that its host has met."""
        return {}


class _HostRulings(Rulings):
    """Rulings that keep the certificates of known machines in memory, in place of a file."""

    def __init__(self, mesh: str) -> None:
        super().__init__(mesh_id_of(mesh), signing_public_of(signing_seed_of(mesh)))
        self._certificates: dict[str, bytes] = {}

    def note_members(self, certificates: Mapping[str, bytes]) -> None:
        permanent = {name: chain for name, chain in certificates.items() if chain and not is_ephemeral(chain)}
        self._certificates.update(map(machine_certificate, permanent.items()))

    def members(self) -> dict[str, bytes]:
        return dict(self._certificates)


def rulings_of(host: Host, mesh: str) -> Rulings:
    """Return the rulings that a host has stored. They bypass its simulated disk, so a power cut loses none."""
    if host.rulings is None:
        host.rulings = _HostRulings(mesh)
    rulings: Rulings = host.rulings
    return rulings


def administration_of(host: Host, mesh: str) -> Administration:
    """Return the ``Administration`` with which the first host signs rulings."""
    return Administration(SimulatedAuthority(host.world, mesh), rulings_of(host, mesh), [host.identity])


class SimulatedRulings:
    """The ``RulingStore`` of a simulated node, through which the membership protocol exchanges rulings."""

    def __init__(self, host: Host, mesh: str) -> None:
        self._host = host
        self._mesh = mesh
        self._rulings = rulings_of(host, mesh)
        self._verifier = Verifier(*self._rulings.mesh, self._rulings)
        self._announced = self.data()

    @property
    def digest(self) -> int:
        """The digest of this host's rulings, which its heartbeats carry."""
        return self._rulings.digest

    def data(self) -> tuple[bytes, ...]:
        """Return all rulings of this host in their signed, encoded form."""
        return self._rulings.data()

    def merge(self, rulings: Iterable[bytes]) -> tuple[bytes, ...]:
        """Store rulings from another node, and return those that were new."""
        new_rulings = self._rulings.merge(rulings, _raise_violation)
        self._announced = self.data()
        return new_rulings

    def refresh(self) -> tuple[bytes, ...]:
        """Return the rulings that were signed on this host, and have not been announced yet."""
        before = self._announced
        self._announced = self.data()
        return tuple(data for data in self._announced if data not in before)

    def policy(self) -> PolicyOrder | None:
        """Return the newest policy that this host knows, or None."""
        return self._rulings.policy.order if self._rulings.policy is not None else None

    def revocation_of(self, certificate: bytes) -> str:
        """Return why a certificate was revoked, or "" if it was not."""
        return self._verifier.revocation_of(certificate) if certificate else ""

    def certificate_of(self, node_id: str) -> bytes:
        """Return the certificate that a node would present in a handshake."""
        return certificate_of(self._host.world, self._mesh, node_id)

    def note_member(self, node_id: str) -> None:
        """Remember the certificate of a member's machine, and that of this machine."""
        self._rulings.note_members({name: self.certificate_of(name) for name in (self._host.identity, node_id)})


def _raise_violation(violation: ProtocolViolation) -> None:
    # Nobody forges anything in a simulation, so a violation is a bug.
    raise violation
