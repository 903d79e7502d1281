"""When the ways of discovery start."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock, call, create_autospec

from tests.discovery.clock import run_virtually
from zmesh.discovery import mdns
from zmesh.discovery.addresses import Announcement, OwnAddresses
from zmesh.discovery.search import MDNS_DELAY_S, Discovery
from zmesh.incidents import IncidentLog


def test_mdns_that_starts_late_announces_what_has_changed_meanwhile(monkeypatch):
    made = create_autospec(mdns.MdnsDiscovery)
    monkeypatch.setattr(mdns, "MdnsDiscovery", made)
    own = Announcement(node_id="a", mesh="lab", mesh_id="0", hosts=("127.0.0.1",), port=9, incarnation=1, machine="m")

    async def main() -> None:
        discovery = Discovery(
            own,
            listening=OwnAddresses("127.0.0.1", own.port),
            addresses=(),
            discover=(),
            mdns=True,
            registers=False,
            members=set,
            incidents=IncidentLog(Mock()),
            delays_mdns=True,
            **dict.fromkeys(("dial", "forget", "hosts_changed", "is_alone", "nearby"), Mock()),
        )
        await discovery.start()
        await discovery.update_pairing_port(13)
        assert not made.called
        await asyncio.wait([asyncio.Future()], timeout=2 * MDNS_DELAY_S)
        await discovery.stop()

    run_virtually(main())
    assert made.return_value.method_calls == [call.update_pairing_port(13), call.start(), call.stop()]
