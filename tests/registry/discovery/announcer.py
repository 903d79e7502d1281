"""A node's mDNS half, run as a program inside a namespace: prints one JSON line per event until its stdin closes.

Arguments: mesh id, node id, incarnation, port, seconds until it asks again, and the host that it listens on. It
follows the machine's interfaces as a node does, but sooner.
"""

from __future__ import annotations

import asyncio
import json
import sys

from zmesh.base.backoff import Backoff
from zmesh.base.incidents import IncidentLog
from zmesh.base.process.tasks import Tasks
from zmesh.registry.discovery import mdns
from zmesh.registry.discovery.addresses import DiscoveredNode, advertised_hosts, machine_id, watch_addresses


def _print(event: str, **fields: object) -> None:
    print(json.dumps({"event": event, **fields}), flush=True)


async def _follow_interfaces(discovery: mdns.MdnsDiscovery, listen_host: str) -> None:
    async for _ in watch_addresses(0.05):
        await discovery.update_hosts(advertised_hosts(listen_host))
        _print("updated", state=discovery.state)


async def _main(mesh_id: str, node_id: str, incarnation: str, port: str, interval_s: str, listen_host: str) -> None:
    mdns.ASK_AGAIN = Backoff(float(interval_s))

    def found(place: DiscoveredNode) -> None:
        _print("found", hosts=place.hosts, port=place.port, source=place.source)

    discovery = mdns.MdnsDiscovery(
        mesh_id=mesh_id,
        node_id=node_id,
        incarnation=int(incarnation),
        port=int(port),
        hosts=advertised_hosts(listen_host),
        found=found,
        gone=lambda place: _print("gone", source=place.source),
        failed=lambda reason: _print("failed", reason=reason),
        tasks=Tasks(IncidentLog(lambda incident: _print("failed", reason=incident.reason))),
    )
    await discovery.start()
    _print("started", state=discovery.state, machine=machine_id())
    following = asyncio.create_task(_follow_interfaces(discovery, listen_host))
    await asyncio.to_thread(sys.stdin.read)
    following.cancel()
    await discovery.stop()
    _print("stopped", state=discovery.state)


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
