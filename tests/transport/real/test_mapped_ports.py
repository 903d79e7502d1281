"""``advertise`` with a port, on the loopback interface. ``test_nat.py`` has routers that really map them."""

from __future__ import annotations

from pathlib import Path

import zmesh
from perf.harness.servers import node_port
from tests.tools.programs import PATIENCE_S


def test_only_the_node_to_which_a_mapping_leads_announces_it(home: Path) -> None:
    mapped, inner = f"tcp://127.0.0.1:{node_port()}", f"tcp://127.0.0.1:{node_port()}"

    def node(name: str, listen: str) -> zmesh.AgentNetwork:
        settings = {"mdns": False, "preset": "patient", "advertise": mapped}
        return zmesh.AgentNetwork(zmesh.NetworkConfig(home=home, node_id=name, listen=listen, **settings))

    def why_not(network: zmesh.AgentNetwork) -> str:
        assert mapped not in network.info().addresses
        return next(each.reason for each in network.past_incidents() if each.kind == zmesh.IncidentKind.NOT_ADVERTISED)

    async def main() -> None:
        async with node("anywhere", "tcp://127.0.0.1:0") as anywhere:
            assert "an automatically chosen port" in why_not(anywhere)
        async with node("first", inner) as first:
            assert first.info().addresses == (mapped,)
            async with node("second", f"tcp://127.0.0.1:{node_port()}") as second:
                assert "node first on this machine already advertises that address" in why_not(second)
                await second.registry.wait_for_nodes(2, PATIENCE_S)
                assert f"tcp://127.0.0.1:{second.registry.nodes()[0].port}" == inner

    zmesh.run(main())


def test_a_node_warns_of_a_word_that_is_no_host_and_starts(home: Path) -> None:
    async def main() -> None:
        config = zmesh.NetworkConfig(home=home, listen=f"tcp://127.0.0.1:{node_port()}", mdns=False, advertise="auto")
        async with zmesh.AgentNetwork(config) as network:
            assert "unusable_address" in [each.kind for each in network.past_incidents()]

    zmesh.run(main())
