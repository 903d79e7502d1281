"""A node's discovery without the node: what it would dial, and what it has reported."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count
from typing import Self

from tests.support.real_meshes import PATIENCE_S, until
from zmesh.base.config import without_secrets
from zmesh.base.incidents import IncidentLog
from zmesh.errors import KeystoreError
from zmesh.registry.discovery.addresses import Announcement, OwnAddresses, machine_id
from zmesh.registry.discovery.service import Discovery

MESH = "5e" * 16
_ports = count(7650, 10)


class Member:
    """One ``Discovery`` that knows nothing but the address of a server."""

    def __init__(
        self,
        node_id: str,
        address: str,
        *,
        mesh_id: str = MESH,
        registers: bool = True,
        least_wait_s: float = PATIENCE_S,
    ) -> None:
        own = Announcement(
            node_id=node_id,
            mesh="lab",
            mesh_id=mesh_id,
            hosts=("127.0.0.1",),
            port=next(_ports),
            incarnation=1,
            machine=machine_id(),
        )
        self.address = ("127.0.0.1", own.port)
        self.dialled: set[tuple[str, int]] = set()
        self.members: set[tuple[str, int]] = set()
        self.nearby: list[Announcement] = []
        self.failed: list[str] = []
        self._is_still = False
        self._name = without_secrets(address)
        self.discovery = Discovery(
            own,
            listening=OwnAddresses("127.0.0.1", own.port),
            addresses=(),
            discover=(address,),
            mdns=False,
            registers=registers,
            dial=lambda addresses, _: self.dialled.update(addresses),
            forget=self.dialled.difference_update,
            members=lambda: self.members,
            hosts_changed=lambda *_: None,
            incidents=IncidentLog(lambda incident: self.failed.append(incident.reason)),
            is_alone=self._is_alone,
            nearby=self.nearby.append,
            least_wait_s=least_wait_s,
        )

    async def __aenter__(self) -> Self:
        await self.discovery.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.discovery.stop()

    @property
    def state(self) -> str:
        """What the server is good for, in words for people."""
        return self.discovery.states()[self._name]

    async def sees(self, *others: Member) -> None:
        """Wait until exactly these nodes are dialled."""
        await self.sees_at([other.address for other in others])

    async def sees_at(self, addresses: Sequence[tuple[str, int]]) -> None:
        """The same, by addresses."""
        await until(lambda: self.dialled == set(addresses), f"{addresses} are dialled")

    def stand_still(self) -> None:
        """Renew nothing any more, as a killed process does."""
        self._is_still = True

    def _is_alone(self) -> bool:
        if self._is_still:
            raise KeystoreError("this node has nothing to say")
        return True
