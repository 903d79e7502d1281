"""When the discovery methods start."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock, call, create_autospec

from tests.registry.discovery.clock import run_virtually
from zmesh.base.incidents import IncidentLog
from zmesh.registry.discovery import catalogs, mdns
from zmesh.registry.discovery.addresses import Announcement, OwnAddresses
from zmesh.registry.discovery.service import MDNS_DELAY_S, Discovery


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
        await asyncio.wait([asyncio.Future()], timeout=1.5 * MDNS_DELAY_S)
        await discovery.stop()

    run_virtually(main())
    assert made.return_value.method_calls == [call.update_pairing_port(13), call.start(), call.stop()]


def test_mdns_announces_the_inner_port_and_a_catalog_the_mapped_one(monkeypatch):
    made = create_autospec(mdns.MdnsDiscovery)
    catalog = create_autospec(catalogs.CatalogDiscovery)
    monkeypatch.setattr(mdns, "MdnsDiscovery", made)
    monkeypatch.setattr(catalogs, "CatalogDiscovery", catalog)
    monkeypatch.setattr(catalogs, "EtcdCatalog", Mock())
    listening = OwnAddresses("10.0.0.5", 7650, (("home.example", 17650),))
    discovery = Discovery(
        Announcement(node_id="a", mesh_id="0", hosts=listening.hosts(), port=listening.port),
        listening=listening,
        addresses=(),
        discover=("etcd://10.0.0.9",),
        mdns=True,
        registers=True,
        members=set,
        incidents=IncidentLog(Mock()),
        **dict.fromkeys(("dial", "forget", "hosts_changed", "is_alone", "nearby"), Mock()),
    )
    run_virtually(discovery.update_pairing_port(7654))
    assert (made.call_args.kwargs["hosts"], made.call_args.kwargs["port"]) == (("10.0.0.5",), 7650)
    assert made.return_value.method_calls == [call.update_pairing_port(7654)]
    listed = catalog.call_args.args[3]()
    assert (listed.hosts, listed.port, listed.pairing_port) == (("home.example",), 17650, 17654)


def test_mdns_announces_an_ephemeral_machine_as_a_client_so_that_nobody_keeps_dialling_it(monkeypatch):
    made = create_autospec(mdns.MdnsDiscovery)
    monkeypatch.setattr(mdns, "MdnsDiscovery", made)
    for is_ephemeral in (False, True):
        Discovery(
            Announcement(node_id="a", mesh_id="0", hosts=("10.0.0.5",), port=7650),
            listening=OwnAddresses("10.0.0.5", 7650),
            addresses=(),
            discover=(),
            mdns=True,
            registers=True,
            members=set,
            incidents=IncidentLog(Mock()),
            is_ephemeral=is_ephemeral,
            **dict.fromkeys(("dial", "forget", "hosts_changed", "is_alone", "nearby"), Mock()),
        )
        assert made.call_args.kwargs["is_client"] is is_ephemeral
