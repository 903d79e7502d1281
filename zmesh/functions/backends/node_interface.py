"""``NodeParts``: what functions and jobs use of a running node."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from zmesh.base.config import NetworkConfig
from zmesh.messaging.agent import AgentManager
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.registry.initial_sync import InitialSync
from zmesh.registry.registry import Registry

if TYPE_CHECKING:  # see ``zmesh/state/lazy_start.py``
    from zmesh.coordinator.coordination import Coordination
    from zmesh.state.state import StateHost


class NodeParts(Protocol):
    """The parts of ``Node`` that this package needs. ``Node`` is in a higher layer, so it cannot be imported here."""

    config: NetworkConfig
    plane: DataPlane
    registry: Registry
    agent_manager: AgentManager
    initial_sync: InitialSync

    @property
    def coordination(self) -> Coordination: ...

    @property
    def state_host(self) -> StateHost: ...

    def is_revoked(self, node_id: str, incarnation: int, at_ms: int) -> bool: ...
