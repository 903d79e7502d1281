"""The certificate authority of a simulated mesh, and each host's copy of its rulings.

A *ruling* is a signed decision of the authority. In a simulation, the only rulings are policies, and the first host
signs them. The signatures are real, and so is the code that decides which policy applies. Until a policy exists,
heartbeats carry no digest of rulings, like those of earlier zmesh versions.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from zmesh.errors import ProtocolViolation
from zmesh.security import Authority
from zmesh.security.ca.administration import Administration
from zmesh.security.crypto.keys import signing_public_of
from zmesh.security.policy.signed import PolicyOrder
from zmesh.security.rulings_file import Rulings
from zmesh.testing.world import Host, World


def mesh_id_of(mesh: str) -> str:
    """Derive the id of a simulated mesh from its name."""
    return hashlib.blake2b(mesh.encode(), digest_size=16).hexdigest()


def signing_seed_of(mesh: str) -> bytes:
    """Derive the seed of the root CA key from the mesh's name. The key need not be secret in a simulation."""
    return hashlib.blake2b(mesh.encode(), digest_size=32).digest()


class SimulatedAuthority(Authority):
    """An authority that signs policies, but issues no certificates."""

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


def rulings_of(host: Host, mesh: str) -> Rulings:
    """Return the rulings that a host has stored. They bypass its simulated disk, so a power cut loses none."""
    if host.rulings is None:
        host.rulings = Rulings(mesh_id_of(mesh), signing_public_of(signing_seed_of(mesh)))
    rulings: Rulings = host.rulings
    return rulings


def administration_of(host: Host, mesh: str) -> Administration:
    """Return the ``Administration`` with which the first host signs policies."""
    return Administration(SimulatedAuthority(host.world, mesh), rulings_of(host, mesh), [host.identity])


class SimulatedRulings:
    """The ``RulingStore`` of a simulated node, through which the membership protocol exchanges rulings."""

    def __init__(self, host: Host, mesh: str) -> None:
        self._host = host
        self._rulings = rulings_of(host, mesh)
        self._announced = self.data()

    @property
    def digest(self) -> int:
        """The digest that heartbeats carry. It is 0, which means no digest, until any host has a policy."""
        has_policy = any(host.rulings is not None and host.rulings.policy for host in self._host.world.hosts.values())
        return self._rulings.digest if has_policy else 0

    @property
    def known_digest(self) -> int:
        """The digest of this host's rulings. Unlike ``digest``, it is also available before there is a policy."""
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
        """Return "", because a simulation revokes no certificates."""
        return ""


def _raise_violation(violation: ProtocolViolation) -> None:
    # Nobody forges anything in a simulation, so a violation is a bug.
    raise violation
