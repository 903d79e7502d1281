"""The names of a node's workers, and the settings that go with them.

Each worker is a node of its own. The first worker of the supervisor ``desk`` is ``desk/worker-1``, and that of
``desk/api`` is ``desk/api-worker-1``.
"""

from __future__ import annotations

import dataclasses
import zlib
from typing import TYPE_CHECKING, Final

from zmesh.base.config import endpoint_of, parse_advertised, parse_listen
from zmesh.tools.framework.options import NodeSettings

if TYPE_CHECKING:
    from zmesh import AgentNetwork

# A node's name has at most 31 characters after the slash, which must also hold "-worker-" and the number.
MAX_PREFIX_CHARS: Final = 18
# A node without a configured port takes one of the 100 *usual* ports from 7650 on. Only this many workers do so, which
# leaves room for the machine's other nodes. Further workers listen on port 0, and so get a random port.
WORKERS_AT_USUAL_PORTS: Final = 65


def worker_prefix(node_id: str) -> str:
    """The names of a supervisor's workers, without their numbers. A machine may have several supervisors."""
    machine, _, local_name = node_id.partition("/")
    if len(local_name) > MAX_PREFIX_CHARS:
        # Shorten the name. A checksum of 8 hex digits keeps similar names apart.
        local_name = f"{local_name[: MAX_PREFIX_CHARS - 8]}{zlib.crc32(local_name.encode()):08x}"
    return f"{machine}/{local_name}-worker-" if local_name else f"{machine}/worker-"


def worker_number(supervisor: str, node_id: str) -> int:
    """The number of one of this supervisor's workers, or 0 for any other node."""
    number = node_id.removeprefix(worker_prefix(supervisor))
    return int(number) if number != node_id and number.isdecimal() else 0


def worker_settings(network: AgentNetwork, settings: NodeSettings, name: str) -> NodeSettings:
    """Derive a worker's settings from those of its supervisor.

    A worker finds the mesh through its supervisor, which alone has the well-known port, the vote and the gateway.
    """
    # The import is deferred, so that 'zmesh --help' does not load the library.
    from zmesh.node.network import node_of

    host, port = parse_listen(settings.listen)
    takes_usual_port = port is None and worker_number(network.node_id, name) <= WORKERS_AT_USUAL_PORTS
    return dataclasses.replace(
        settings,
        name=name,
        home=network.config.home.absolute(),
        mesh=network.info().mesh,
        join=None,
        listen=settings.listen if takes_usual_port else endpoint_of(host, 0),
        # An address with a port would lead to the supervisor, and not to this worker.
        advertise=tuple(address for address in settings.advertise if not _has_port(address)),
        bootstrap=(endpoint_of(*node_of(network).local_address),),
        discover=(),
        mdns=False,
        voter=False,
        relay=False,
        http=None,
        zmq=None,
    )


def _has_port(advertised: str) -> bool:
    _, port = parse_advertised(advertised)
    return port is not None
