"""Settings in every form that people give them in, addresses, and the timings of presets."""

from __future__ import annotations

import asyncio
import contextlib
import math
import pwd
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from zmesh import AgentNetwork, ConfigurationError, NetworkConfig, NodeStatus, Timings
from zmesh.base.config import (
    PLAIN_SETTINGS,
    PRESETS,
    ConsulAddress,
    DnsAddress,
    EtcdAddress,
    HeartbeatTimings,
    MembershipSettings,
    Preset,
    membership_settings,
    parse_address,
    parse_advertised,
    parse_discovery_address,
    parse_etcd_address,
    parse_peer_address,
    without_secrets,
)
from zmesh.testing import Place, Simulation, direct

# -- what a program gives ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "given", "taken"),
    [
        ("bootstrap", "tcp://10.0.0.5:7650", ("tcp://10.0.0.5:7650",)),
        ("bootstrap", ["10.0.0.5", " desk:7700 "], ("10.0.0.5", "desk:7700")),
        ("bootstrap", "a:1, b:2,", ("a:1", "b:2")),
        ("bootstrap", None, ()),
        ("advertise", "tcp://desk.local", ("desk.local",)),
        ("listen", " 10.0.0.5 ", "10.0.0.5"),
        ("home", "/keys", Path("/keys")),
        ("home", "~/keys", Path.home() / "keys"),
        ("home", Path("~/keys"), Path.home() / "keys"),
        ("home", None, Path.home() / ".zmesh"),
        ("zone", None, ""),
        ("mdns", "0", False),
        ("mdns", 0, False),
        ("request_timeout_s", "5", 5.0),
        ("window_bytes", 1e6, 1_000_000),
        ("durable_limit_bytes", 0, 0),
    ],
)
def test_a_setting_is_taken_as_people_give_it(name: str, given: object, taken: object) -> None:
    config = NetworkConfig(**{name: given})
    assert getattr(config, name) == taken
    assert config == NetworkConfig().with_changes(**{name: given})


@pytest.mark.parametrize(
    ("name", "given", "told"),
    [
        ("mesh", "a/b", "mesh: 'a/b' must be 1-63 of the letters"),
        ("node_id", "my node", "node_id: 'my node' must be 1-63 of the letters"),
        ("node_id", 7, "node_id must be a string, not a number"),
        ("home", "", "home: the directory name must not be empty"),
        ("home", 7, "home must be the path of a directory"),
        ("home", "~nobody-of-this-name/x", "choose a directory for keys and certificates"),
        ("listen", "foo", "listen: address 'foo' is not tcp://HOST:PORT"),
        ("listen", 7650, r"listen must be a string \(tcp://HOST:PORT\), not a number"),
        ("bootstrap", "*", r"bootstrap: address '\*' can be listened on, but not connected to"),
        ("bootstrap", [("10.0.0.5", 7650)], r"bootstrap must be a list of strings \(tcp://HOST:PORT\)"),
        ("advertise", ["10.0.0.5:0"], "advertise: address '10.0.0.5:0' is not an address that other"),
        ("mdns", None, "mdns is None, but must be true or false"),
        ("zone", "a\nb", r"zone: 'a\\nb' must be printable"),
        ("preset", "wam", "preset is 'wam', but must be one of local, lan, wan, patient"),
        ("request_timeout_s", math.nan, "request_timeout_s is nan, but must be a positive number of seconds"),
        ("request_timeout_s", True, "request_timeout_s is True, but must be a positive number of seconds"),
        ("idle_link_s", -1, "idle_link_s is -1, but must be a positive number of seconds"),
        ("window_bytes", 1, "window_bytes=1 must be between"),
        ("max_message_bytes", 1.5, "max_message_bytes is 1.5, but must be a whole number of bytes"),
        ("handler_concurrency", 0, "handler_concurrency is 0, but must be a positive integer"),
        ("durable_attempts", True, "durable_attempts is True, but must be a positive integer"),
        ("durable_attempts", "ten", "durable_attempts is 'ten', but must be a positive integer"),
        ("timings", {"suspect_after_s": 3}, "timings must be a zmesh.Timings, not a table"),
        ("timings", Timings(heartbeat_interval_s=0), "timings: heartbeat_interval_s is 0, but must be a positive"),
        ("timings", Timings(resume_window_s=math.nan), "timings: resume_window_s is nan"),
        ("timings", Timings(dead_after_s=0.5), "timings must satisfy 2 [*] heartbeat_interval_s <= suspect_after_s"),
    ],
)
def test_a_value_that_cannot_work_is_refused_by_its_settings_name(name: str, given: object, told: str) -> None:
    with pytest.raises(ConfigurationError, match=told):
        NetworkConfig(**{name: given})


@pytest.mark.parametrize("settings", ["node-1", {"node_id": "node-1"}, NetworkConfig])
def test_a_network_says_how_its_settings_are_given(settings: object) -> None:
    with pytest.raises(ConfigurationError, match=r"AgentNetwork\(NetworkConfig\(node_id='node-1'\)\)"):
        AgentNetwork(settings)


def test_the_addresses_to_join_at_may_be_one_text() -> None:
    with pytest.raises(ConfigurationError, match="addresses: address 'foo' is not"):
        asyncio.run(AgentNetwork().join_network("10.0.0.5,foo"))


# -- what variables and files say --------------------------------------------------------------------------------------


def test_what_a_program_does_not_give_is_in_the_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZMESH_NAME", "desk")
    monkeypatch.setenv("ZMESH_MDNS", "off")
    monkeypatch.setenv("ZMESH_BOOTSTRAP", "a:1, b:2")
    monkeypatch.setenv("ZMESH_ZONE", "")
    config = AgentNetwork().config
    assert (config.node_id, config.mdns, config.bootstrap, config.zone) == ("desk", False, ("a:1", "b:2"), "")


def test_what_a_program_gives_wins(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZMESH_MDNS", "1")
    monkeypatch.setenv("ZMESH_BOOTSTRAP", "a:1")
    monkeypatch.setenv("ZMESH_NAME", "not a name")
    config = NetworkConfig(mdns=False, bootstrap=(), node_id=None)
    assert (config.mdns, config.bootstrap, config.node_id) == (False, (), None)


def test_who_gives_every_setting_needs_no_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZMESH_CONFIG", "/nowhere.toml")
    assert NetworkConfig(**PLAIN_SETTINGS).mdns


def test_a_program_reads_the_file_of_its_machine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    file = tmp_path / "zmesh.toml"
    file.write_text('mesh = "lab"\nname = "desk"\nzone = "hall"\nagent = ["for:zmesh_node"]\n', encoding="utf-8")
    monkeypatch.setenv("ZMESH_CONFIG", str(file))
    monkeypatch.setenv("ZMESH_NAME", "lamp")
    config = NetworkConfig(zone="roof")
    assert (config.mesh, config.node_id, config.zone) == ("lab", "lamp", "roof")


@pytest.mark.parametrize(
    ("variable", "text", "told"),
    [
        ("ZMESH_MDNS", "maybe", "ZMESH_MDNS is 'maybe', but must be true or false"),
        ("ZMESH_BOOTSTRAP", "a:1,foo", "ZMESH_BOOTSTRAP: address 'foo' is not tcp://HOST:PORT"),
        ("ZMESH_NAME", "my node", "ZMESH_NAME: 'my node' must be 1-63"),
        ("ZMESH_DURABLE_ATTEMPTS", "0", "ZMESH_DURABLE_ATTEMPTS is '0', but must be a positive integer"),
        ("ZMESH_CONFIG", "/nowhere.toml", "cannot read the configuration file /nowhere.toml"),
    ],
)
def test_a_wrong_variable_is_named(monkeypatch: pytest.MonkeyPatch, variable: str, text: str, told: str) -> None:
    monkeypatch.setenv(variable, text)
    with pytest.raises(ConfigurationError, match=told):
        AgentNetwork()


def test_a_simulated_network_heeds_no_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZMESH_ZONE", "hall")
    monkeypatch.setenv("ZMESH_HOME", "")
    zones: list[str] = []

    async def join(place: Place) -> None:
        zones.append(place.network.config.zone)

    with contextlib.closing(Simulation(1)) as simulation:
        simulation.start("a", join)
        direct(simulation.world, simulation.until(lambda: bool(zones), 1.0, "it ran"))
    assert zones == [""]


def test_a_user_without_a_home_directory_learns_what_to_set(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("HOME")
    monkeypatch.setattr(pwd, "getpwuid", lambda _: {}["no such user"])
    with pytest.raises(ConfigurationError, match="with --home, ZMESH_HOME or NetworkConfig"):
        NetworkConfig()
    assert NetworkConfig(home=tmp_path).home == tmp_path


# -- addresses ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("tcp://10.0.0.5:7700", "10.0.0.5", 7700),
        ("tcp://10.0.0.5", "10.0.0.5", 7650),
        ("10.0.0.5", "10.0.0.5", 7650),
        ("10.0.0.5:7700", "10.0.0.5", 7700),
        ("[::1]:7700", "::1", 7700),
        ("[::1]", "::1", 7650),
        ("tcp://[fe80::1%eth0]:7700", "fe80::1%eth0", 7700),
        ("fe80::1%eth0:7700", "fe80::1%eth0", 7700),
        ("fe80::1%eth0", "fe80::1%eth0", 7650),
        (" tcp://10.0.0.5:7700/\n", "10.0.0.5", 7700),
        ("TCP://desk", "desk", 7650),
        ("host.local", "host.local", 7650),
        ("host.example.org.", "host.example.org.", 7650),
        ("localhost", "localhost", 7650),
        ("desk:7700", "desk", 7700),
        ("tcp://desk", "desk", 7650),
        ("tcp://my_host-2:1", "my_host-2", 1),
        ("tcp://grün.example:65532", "grün.example", 65532),
    ],
)
def test_what_can_mean_one_thing_only_is_understood(text: str, host: str, port: int) -> None:
    assert parse_peer_address(text) == (host, port)
    assert parse_address(text) == (host, port)


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("foo", "write tcp://foo:7650 if foo is a host name"),
        ("7700", "is not tcp://HOST:PORT, as in tcp://10.0.0.5:7650"),
        (":7700", "is not tcp://HOST:PORT, as in"),
        ("", "is not tcp://HOST:PORT, as in"),
        ("fd00::5", r"needs brackets, as in tcp://\[fd00::5\]:7650"),
        ("tcp://fd00::5:7650", r"needs brackets, as in tcp://\[fd00::5:7650\]:7650, or tcp://\[fd00::5\]:7650"),
        ("http://10.0.0.5", "only tcp:// is supported, as in tcp://10.0.0.5:7650"),
        ("udp://10.0.0.5:7650", "only tcp:// is supported"),
        ("tcp://", "is not tcp://HOST:PORT, as in"),
        ("tcp://10.0.0.5:", "is not tcp://HOST:PORT, as in"),
        ("tcp://10.0.0.5:seven", "is not tcp://HOST:PORT, as in"),
        ("tcp://10.0.0.5:-1", "is not tcp://HOST:PORT, as in"),
        ("tcp://10.0.0.5:7650/x", "is not tcp://HOST:PORT, as in"),
        ("tcp://user@host:1", "neither an IP address nor a host name"),
        ("10.0.0.256", "not a valid IPv4 address"),
        ("10.0.0", "not a valid IPv4 address"),
        ("tcp://[fd00::x]:1", r"not a valid IPv6 address, such as \[fd00::2\]"),
        ("a b.local", "is not tcp://HOST:PORT"),
        ("-x.local", "neither an IP address nor a host name"),
        ("tcp://x..y:1", "neither an IP address nor a host name"),
        ("tcp://10.0.0.5:65533", "the port must be at most 65532"),
        ("tcp://10.0.0.5:99999", "the port must be at most 65532"),
    ],
)
def test_what_cannot_be_is_refused_with_the_right_form(text: str, told: str) -> None:
    with pytest.raises(ConfigurationError, match=told) as caught:
        parse_address(text)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize("text", ["tcp://*:7650", "*", "tcp://0.0.0.0:7650", "tcp://[::]:7650", "tcp://10.0.0.5:0"])
def test_what_can_be_listened_on_alone_is_not_dialled(text: str) -> None:
    parse_address(text)
    with pytest.raises(
        ConfigurationError, match=r"but not connected to: use an address such as tcp://10\.0\.0\.5:7650"
    ):
        parse_peer_address(text)


@pytest.mark.parametrize("host", ["10.0.0.5", "fd00::5", "desk", "desk.example.org"])
@pytest.mark.parametrize("form", ["{}", "tcp://{}", " {}/"])
def test_an_advertised_host_needs_no_port(host: str, form: str) -> None:
    assert parse_advertised(form.format(host)) == (host, None)


@pytest.mark.parametrize(
    ("text", "kept", "parsed"),
    [
        ("[fd00::5]", "fd00::5", ("fd00::5", None)),
        ("fd00::5:7650", "fd00::5:7650", ("fd00::5:7650", None)),
        (" TCP://10.0.0.5:17650/", "10.0.0.5:17650", ("10.0.0.5", 17650)),
        ("[fd00::5]:17650", "[fd00::5]:17650", ("fd00::5", 17650)),
        ("fe80::1%eth0:17650", "[fe80::1%eth0]:17650", ("fe80::1%eth0", 17650)),
        ("desk:7650", "desk:7650", ("desk", 7650)),
    ],
)
def test_an_advertised_address_may_have_a_mapped_port(text: str, kept: str, parsed: tuple[str, int | None]) -> None:
    assert NetworkConfig(advertise=(text,)).advertise == (kept,)
    assert parse_advertised(kept) == parsed


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("", "is not HOST or HOST:PORT"),
        (":17650", "is not HOST or HOST:PORT"),
        ("a b", "is not HOST or HOST:PORT"),
        ("http://desk:17650", "is not HOST or HOST:PORT"),
        ("*", "not an address that other nodes can connect to"),
        ("[::]:17650", "not an address that other nodes can connect to"),
        ("tcp://0.0.0.0", "not an address that other nodes can connect to"),
        ("desk:0", "not an address that other nodes can connect to"),
        ("desk:65533", "the port must be at most 65532"),
        ("desk:17650-17659", "give only the first external port, as in desk:17650;"),
        ("10.0.0.5:17650:7650", "give only the first external port, as in 10.0.0.5:17650;"),
        ("fd00::5:17650", r"needs brackets, as in \[fd00::5\]:17650"),
        ("1.2.3", "not a valid IPv4 address"),
    ],
)
def test_a_wrong_advertised_address_is_refused_with_the_right_form(text: str, told: str) -> None:
    with pytest.raises(ConfigurationError, match=told):
        parse_advertised(text)


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("etcd://10.0.0.5", EtcdAddress(("http://10.0.0.5:2379",))),
        ("etcds://a:1, [fd00::2]", EtcdAddress(("https://a:1", "https://[fd00::2]:2379"))),
        ("etcd://mesh:p%40%3Ass@a/", EtcdAddress(("http://a:2379",), "mesh", "p@:ss")),
    ],
)
def test_the_address_of_an_etcd(text: str, address: EtcdAddress) -> None:
    assert parse_etcd_address(text) == address
    assert "p@" not in repr(address)


@pytest.mark.parametrize(
    "text",
    ["http://a:2379", "etcd://", "etcd://u:secret@x@a", "etcd://u:secret", "etcd://a:0", "etcd://a,,b", "a:2379"],
)
def test_what_is_no_address_of_an_etcd_is_refused_without_showing_a_password(text: str) -> None:
    with pytest.raises(ConfigurationError, match="etcd://") as refused:
        NetworkConfig(strong=text)
    assert "secret" not in str(refused.value)


def test_an_etcd_without_its_extra_is_refused_with_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "aiohttp", None)
    with pytest.raises(ConfigurationError, match=r"install the 'etcd' extra with: .*aiohttp"):
        NetworkConfig(strong="etcd://a")


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("consul://10.0.0.5", ConsulAddress("http://10.0.0.5:8500")),
        ("consuls://secret@consul.example:8501/", ConsulAddress("https://consul.example:8501", "secret")),
        ("etcds://mesh:secret@a,b", EtcdAddress(("https://a:2379", "https://b:2379"), "mesh", "secret")),
        ("dns://zmesh.default.svc.cluster.local", DnsAddress("zmesh.default.svc.cluster.local", 7650)),
        ("dns://mesh:7700", DnsAddress("mesh", 7700)),
        ("dns://127.0.0.1:8600/service.consul", DnsAddress("service.consul", 7650, ("127.0.0.1", 8600))),
        ("dns://[fd00::2]/mesh", DnsAddress("mesh", 7650, ("fd00::2", 53))),
    ],
)
def test_where_nodes_find_each_other(text: str, address: object) -> None:
    assert parse_discovery_address(text) == address
    assert "secret" not in repr(address) + without_secrets(text) + repr(NetworkConfig(discover=text))


def test_several_are_parted_where_the_next_begins(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZMESH_DISCOVER", "etcd://a:1,b:2, dns://mesh,consul://c")
    assert NetworkConfig().discover == ("etcd://a:1,b:2", "dns://mesh", "consul://c")


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("tcp://10.0.0.5:7650", "--bootstrap"),
        ("10.0.0.5", "consul://HOST:8500, etcd://HOST:2379 or dns://NAME"),
        ("consul://a:secret@b", "consul://TOKEN@HOST"),
        ("consul://a,b", "consul://10.0.0.5:8500"),
        ("consul://a:0", "HOST or HOST:PORT"),
        ("etcd://secret@a", "etcd://USER:PASSWORD@HOST"),
        ("dns://10.0.0.5", "dns://mesh.example.com"),
        ("dns://mesh:70000", "65532"),
        ("dns://", "dns://mesh.example.com"),
    ],
)
def test_where_no_node_can_be_found_is_refused_without_showing_secrets(text: str, told: str) -> None:
    with pytest.raises(ConfigurationError, match=told) as refused:
        NetworkConfig(discover=(text,))
    assert "secret" not in str(refused.value)


@pytest.mark.parametrize(("package", "address"), [("aiohttp", "consul://secret@a"), ("dns", "dns://a")])
def test_discovery_without_its_extra_is_refused_with_what_to_install(
    monkeypatch: pytest.MonkeyPatch, package: str, address: str
) -> None:
    monkeypatch.setitem(sys.modules, package, None)
    with pytest.raises(ConfigurationError, match=r"install the 'discovery' extra with: .*dnspython") as refused:
        NetworkConfig(discover=address)
    assert "secret@" not in str(refused.value)


# -- timings -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("suspect_after_s", [0.6, 3.0])
def test_a_node_suspects_a_silent_one_after_the_time_in_its_preset(
    monkeypatch: pytest.MonkeyPatch, suspect_after_s: float
) -> None:
    timings = Timings(heartbeat_interval_s=0.1, suspect_after_s=suspect_after_s, dead_after_s=10.0)
    monkeypatch.setitem(PRESETS, "lan", Preset(timings))
    networks: dict[str, AgentNetwork] = {}

    async def join(place: Place) -> None:
        async with place.network as network:
            networks[place.name] = network
            await asyncio.Event().wait()

    async def silence(simulation: Simulation) -> None:
        await simulation.until(lambda: len(networks) == 2 and len(networks["a"].registry.nodes()) == 2, 10.0, "joined")
        simulation.host("b").power_off()
        stopped_at = simulation.world.now
        await simulation.until(lambda: networks["a"].registry.nodes(NodeStatus.INACTIVE), 10.0, "b is suspected")
        assert simulation.world.now - stopped_at == pytest.approx(suspect_after_s, abs=0.15)

    simulation = Simulation(1)
    try:
        simulation.start("a", join)
        simulation.start("b", join)
        direct(simulation.world, silence(simulation))
    finally:
        simulation.close()


def run_pair(preset: str, scenario: Callable[..., Awaitable[None]]) -> None:
    """Run ``scenario(simulation, a)`` on the simulated node ``a``, when it knows that ``b`` publishes to "news"."""
    simulation, done = Simulation(1), []

    async def main(place: Place) -> None:
        settings = PLAIN_SETTINGS | {"mesh": "simulated", "node_id": place.name, "home": "/simulated", "preset": preset}
        async with AgentNetwork(NetworkConfig(**settings), place.planes) as network:
            await network.registry.wait_for_nodes(2, 10.0)
            if place.name == "b":
                await (await network.register_agent(9)).publish("news", b"")
            else:
                await asyncio.sleep(3.0)
                done.append(await scenario(simulation, network))
            await asyncio.Event().wait()

    try:
        simulation.start("a", main)
        simulation.start("b", main)
        direct(simulation.world, simulation.until(lambda: done, 100.0, "the scenario has ended"))
    finally:
        simulation.close()


async def seconds_until(simulation: Simulation, network: AgentNetwork, status: NodeStatus) -> float:
    began = simulation.world.now
    while not network.registry.nodes(status):  # noqa: ASYNC110  # simulated time
        await asyncio.sleep(0.05)
    return simulation.world.now - began


def test_patient_node_suspects_a_silent_peer_after_20_s_and_gives_it_up_after_30_s() -> None:
    async def scenario(simulation: Simulation, a: AgentNetwork) -> None:
        with simulation.partition("b"):
            assert await seconds_until(simulation, a, NodeStatus.INACTIVE) == pytest.approx(20.0, abs=0.5)
            assert await seconds_until(simulation, a, NodeStatus.DISCONNECTED) == pytest.approx(10.0, abs=1.5)

    run_pair("patient", scenario)


def test_patient_node_notices_a_killed_process_at_once() -> None:
    async def scenario(simulation: Simulation, a: AgentNetwork) -> None:
        simulation.host("b").kill()
        assert await seconds_until(simulation, a, NodeStatus.DISCONNECTED) < 1.0

    run_pair("patient", scenario)


@pytest.mark.parametrize(("preset", "waited_s"), [("wan", 2.0), ("patient", 30.0)])
def test_node_waits_for_a_stalled_peer_as_long_as_its_preset_says(preset: str, waited_s: float) -> None:
    async def scenario(simulation: Simulation, a: AgentNetwork) -> None:
        agent = await a.register_agent(7)
        with simulation.paused("b"):
            began = simulation.world.now
            await agent.join_group("news")
            assert simulation.world.now - began == pytest.approx(waited_s, abs=0.5)

    run_pair(preset, scenario)


@pytest.mark.parametrize("timings", [Timings(least_wait_s=-1.0), Timings(redial_interval_s=0.0)])
def test_no_time_is_negative_and_only_the_least_wait_may_be_zero(timings: Timings) -> None:
    with pytest.raises(ConfigurationError, match=r"must be (0 or )?a positive number of seconds"):
        NetworkConfig(timings=timings)


def test_the_membership_protocol_goes_by_the_preset_whose_timings_are_used() -> None:
    for preset in PRESETS.values():
        near = membership_settings(preset.timings).near
        assert near.suspect_after_s == preset.timings.suspect_after_s
        assert membership_settings(preset.timings).wide == preset.membership.wide


def test_own_timings_apply_to_small_meshes_and_to_large_ones_where_they_are_longer() -> None:
    chosen = membership_settings(Timings(0.3, 1.0, 5.0, forget_after_s=60.0))
    near, wide = HeartbeatTimings(0.3, 1.0, 5.0), HeartbeatTimings(1.0, 1.7, 5.0)
    assert chosen == MembershipSettings(near=near, wide=wide, forget_after_s=60.0)
    slow = membership_settings(Timings(5.0, 30.0, 60.0))
    assert (slow.wide, slow.takeover_s) == (HeartbeatTimings(5.0, 30.0, 60.0), 5.0 * chosen.takeover_s)


def test_error_for_an_invalid_consul_port_names_the_address() -> None:
    with pytest.raises(ConfigurationError, match="a Consul address must be HOST"):
        NetworkConfig(discover=("consul://a:0",))


@pytest.mark.parametrize("setting", ["bootstrap", "advertise", "listen", "node_id", "mesh", "preset"])
@pytest.mark.parametrize(
    "form", ["zmesh1.{0}{0}{0}", "zmesh1.{0}{0}{0}-", "zmt_{0} x", "etcd://ann:{0}@etcd:2379", "consuls://{0}@consul"]
)
def test_secret_in_the_wrong_setting_is_refused_and_not_quoted(setting: str, form: str) -> None:
    secret = "Secret_0" * 4
    with pytest.raises(ConfigurationError) as refusal:
        NetworkConfig(**{setting: form.format(secret)})
    assert "***" in str(refusal.value)
    assert secret not in repr(refusal.value)


def test_error_quotes_a_host_whose_name_begins_like_a_join_string() -> None:
    with pytest.raises(ConfigurationError, match=r"udp://zmesh1\.example\.org"):
        NetworkConfig(bootstrap=["udp://zmesh1.example.org"])
