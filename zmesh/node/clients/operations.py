"""``Operations``: passes each request of a client to the module for its area of the API."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable
from functools import cache
from typing import Any, Final, Protocol

from zmesh.base.lazy import load
from zmesh.messaging.protocol.progress import OnProgress
from zmesh.node.clients.messages import Request
from zmesh.node.network import AgentNetwork
from zmesh.node_interface import NodeReference

# Each operation names its area in ``op.rules.area``. That is also the name of a module in this package, which is loaded
# on first use. This table gives the module's ``Area`` class.
AREA_CLASSES: Final = {
    "functions": "FunctionOperations",
    "jobs": "JobOperations",
    "agents": "AgentOperations",
    "topics": "TopicOperations",
    "state": "StateOperations",
    "locks": "LockOperations",
}


class Area(Protocol):
    """Carries out the requests of one area of the API, such as jobs or locks.

    An implementation is constructed with the same arguments as ``Operations``.
    """

    def perform(self, request: Request, on_progress: OnProgress | None, /) -> Awaitable[bytes]:
        """Return the encoded result of a request that has a single reply, and not a stream."""

    def items(self, request: Request, on_progress: OnProgress | None, /) -> AsyncGenerator[bytes]:
        """Yield the encoded items of a stream. The generator is closed when the client cancels or disconnects.

        An area without streams need not have this method.
        """


class Operations:
    """Carries out requests on the node's event loop.

    A client either attaches to a node in another process, or starts a node of its own. Both kinds use this class, so
    they behave alike.
    """

    def __init__(self, network: AgentNetwork, reference: NodeReference) -> None:
        """Serve requests through ``network``. ``reference.caller()`` is the agent that acts for the clients."""
        self._network = network
        self._reference = reference
        self._areas: dict[str, Area] = {}

    def perform(self, request: Request, on_progress: OnProgress | None) -> Awaitable[bytes]:
        return self._area(request.op.rules.area).perform(request, on_progress)

    def items(self, request: Request, on_progress: OnProgress | None) -> AsyncGenerator[bytes]:
        return self._area(request.op.rules.area).items(request, on_progress)

    def shut_down(self) -> None:
        """Tell the areas that the node will stop. Only areas that hold resources, such as locks, have ``shut_down``."""
        for area in self._areas.values():
            if hasattr(area, "shut_down"):
                area.shut_down()

    def _area(self, name: str) -> Area:
        if name not in self._areas:
            self._areas[name] = _area_class(name)(self._network, self._reference)
        return self._areas[name]


@cache
def _area_class(name: str) -> Any:
    return getattr(load(f"{__package__}.{name}"), AREA_CLASSES[name])
