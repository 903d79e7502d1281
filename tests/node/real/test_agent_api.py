"""The names and addresses that the guide to the agent API relies on."""

from __future__ import annotations

import asyncio
import inspect
import typing
from pathlib import Path

import pytest

import zmesh
from zmesh.base.config import NetworkKeywords

ROOT = Path(__file__).parents[3]


def network(home: Path, join: str | None = None) -> zmesh.AgentNetwork:
    config = zmesh.NetworkConfig(
        home=home, node_id=home.name, listen="tcp://127.0.0.1:0", mdns=False, preset="patient", join=join
    )
    return zmesh.AgentNetworkManager(config)


def test_address_of_an_agent_is_a_bootstrap_address(tmp_path: Path) -> None:
    async def main() -> None:
        async with network(tmp_path / "alpha") as alpha, network(tmp_path / "beta", alpha.invite()) as beta:
            await alpha.register_agent(7)
            listed = await beta.registry.wait_for_agent(7, timeout_s=30)
            address = f"tcp://{listed.address}:{listed.port}"
            assert address in alpha.info().addresses
            # A node of another mesh has no other way to find alpha, so this error shows that it used the address.
            with pytest.raises(zmesh.InvitationError):
                await network(tmp_path / "stranger").join_network(bootstrap_nodes=[address])

    asyncio.run(main())


def test_invalid_bootstrap_node_is_reported_with_the_name_of_the_argument(tmp_path: Path) -> None:
    with pytest.raises(zmesh.ConfigurationError, match="bootstrap_nodes"):
        asyncio.run(network(tmp_path / "alpha").join_network(bootstrap_nodes=["tcp://127.0.0.1:port"]))


def test_example_is_the_program_that_the_guide_runs() -> None:
    code = (ROOT / "examples/agent_network.py").read_text(encoding="utf-8").rpartition('"""')[2]
    assert code.strip() in (ROOT / "docs/guides/agents.md").read_text(encoding="utf-8")


def test_settings_are_taken_as_keywords() -> None:
    config = zmesh.AgentNetworkManager(node_id="alpha", home="/srv/mesh", bootstrap=["tcp://127.0.0.1:1"]).config
    assert config == zmesh.NetworkConfig(node_id="alpha", home="/srv/mesh", bootstrap=("tcp://127.0.0.1:1",))
    assert zmesh.AgentNetworkManager(config, node_id="beta").config == config.with_changes(node_id="beta")
    with pytest.raises(TypeError, match="node_name"):
        zmesh.AgentNetworkManager(node_name="alpha")


def test_every_setting_is_a_typed_keyword() -> None:
    keywords = typing.get_type_hints(NetworkKeywords)
    fields = typing.get_type_hints(zmesh.NetworkConfig)
    assert list(keywords) == list(inspect.signature(zmesh.NetworkConfig).parameters)
    assert [name for name, kind in keywords.items() if kind | fields[name] != kind | kind] == []
