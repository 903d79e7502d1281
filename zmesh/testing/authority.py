"""The authority of a simulated mesh, on its first host, and the policy as each host keeps it.

Signatures are real, and so is all that decides which policy counts. Until there is a policy, nodes say nothing of
rulings, as those of earlier versions do.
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
    """A simulated mesh is known by its name."""
    return hashlib.blake2b(mesh.encode(), digest_size=16).hexdigest()


def signing_seed_of(mesh: str) -> bytes:
    """Of the root CA key, which is no secret here."""
    return hashlib.blake2b(mesh.encode(), digest_size=32).digest()


class SimulatedAuthority(Authority):
    """Signs policies, and certifies nobody."""

    def __init__(self, world: World, mesh: str) -> None:
        self._world = world
        self._signing_seed = signing_seed_of(mesh)
        self.share = None
        self.public = signing_public_of(self._signing_seed)
        self.mesh_id = mesh_id_of(mesh)

    def names(self) -> set[str]:
        """Every host may join."""
        return {host.identity for host in self._world.hosts.values()}


def rulings_of(host: Host, mesh: str) -> Rulings:
    """What this host has stored of the authority's rulings: at once, and safe from a power cut."""
    if host.rulings is None:
        host.rulings = Rulings(mesh_id_of(mesh), signing_public_of(signing_seed_of(mesh)))
    rulings: Rulings = host.rulings
    return rulings


def administration_of(host: Host, mesh: str) -> Administration:
    """What signs for the first host."""
    return Administration(SimulatedAuthority(host.world, mesh), rulings_of(host, mesh), [host.identity])


class SimulatedRulings:
    """The ``RulingStore`` of a node."""

    def __init__(self, host: Host, mesh: str) -> None:
        self._host = host
        self._rulings = rulings_of(host, mesh)
        self._announced = self.data()

    @property
    def digest(self) -> int:
        has_policy = any(host.rulings is not None and host.rulings.policy for host in self._host.world.hosts.values())
        return self._rulings.digest if has_policy else 0

    @property
    def known_digest(self) -> int:
        """The digest of what this host has, even while its heartbeats say nothing of rulings."""
        return self._rulings.digest

    def data(self) -> tuple[bytes, ...]:
        return self._rulings.data()

    def merge(self, rulings: Iterable[bytes]) -> tuple[bytes, ...]:
        new_rulings = self._rulings.merge(rulings, _forged)
        self._announced = self.data()
        return new_rulings

    def refresh(self) -> tuple[bytes, ...]:
        """What was signed on this host since the last call."""
        before = self._announced
        self._announced = self.data()
        return tuple(data for data in self._announced if data not in before)

    def policy(self) -> PolicyOrder | None:
        """The newest that this host has heard of."""
        return self._rulings.policy.order if self._rulings.policy is not None else None

    def revocation_of(self, certificate: bytes) -> str:
        return ""


def _forged(violation: ProtocolViolation) -> None:
    # Nobody forges anything in a simulation, so a violation is a bug.
    raise violation
