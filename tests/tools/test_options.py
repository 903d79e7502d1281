"""Settings by flag, environment variable and TOML file, for both programs."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

import zmesh
from zmesh import ConfigurationError, NetworkConfig
from zmesh.base.config import CLIENT_SETTINGS, LISTEN, NODE_SETTINGS, Setting, ValueKind, read_settings_file
from zmesh.tools.framework.options import ClientSettings, NodeSettings, Parser, add_flags, load_settings


def node_choice(argv: list[str], environment: dict[str, str] | None = None) -> NodeSettings:
    parser = Parser(prog="zmesh-node")
    add_flags(parser, NODE_SETTINGS)
    return load_settings(NodeSettings, NODE_SETTINGS, parser.parse_args(argv), environment or {})


def toml_file(directory: Path, text: str) -> str:
    path = directory / "node.toml"
    path.write_text(text, encoding="utf-8")
    return str(path)


# What each setting is given as, in flag, variable and file, and what it then is.
EXAMPLES: dict[str, tuple[str, str, object]] = {
    "mesh": ("lab", '"lab"', "lab"),
    "home": ("/keys", '"/keys"', Path("/keys")),
    "name": ("desk", '"desk"', "desk"),
    "listen": ("tcp://*:7000", '"tcp://*:7000"', "tcp://*:7000"),
    "join": ("zmesh1.x", '"zmesh1.x"', "zmesh1.x"),
    "bootstrap": ("tcp://a:1", '["tcp://a:1"]', ("tcp://a:1",)),
    "advertise": ("example.org", '["example.org"]', ("example.org",)),
    "agent": ("mod:obj", '["mod:obj"]', ("mod:obj",)),
    "workers": ("4", "4", 4),
    "grace_period_s": ("50", "50", 50.0),
    "hang_timeout_s": ("0", "0", 0.0),
    "worker_memory_limit": ("1.5 GiB", '"1536m"', 1536 * 2**20),
    "preset": ("wan", '"wan"', "wan"),
    "log_level": ("debug", '"debug"', "debug"),
    "store_limit_bytes": ("8GiB", '"8GiB"', 8 << 30),
    "durable_limit_bytes": ("1000000", "1000000", 1_000_000),
    "durable_inbox_limit_bytes": ("1000000", "1000000", 1_000_000),
    "durable_dead_letter_limit_bytes": ("1000000", "1000000", 1_000_000),
    "durable_attempts": ("3", "3", 3),
    "durable_silence_s": ("60", "60", 60.0),
    "durable_takeover_s": ("2.5", "2.5", 2.5),
    "durable_absence_s": ("3600", "3600", 3600.0),
    "http": ("127.0.0.1:8080", '"127.0.0.1:8080"', "127.0.0.1:8080"),
    "zmq": ("5555", '"5555"', "5555"),
    "http_certificate": ("c.pem", '"c.pem"', "c.pem"),
    "http_key": ("k.pem", '"k.pem"', "k.pem"),
    "http_origin": ("https://a.example", '["https://a.example"]', ("https://a.example",)),
    "voter_count": ("3", "3", 3),
    "zone": ("hall", '"hall"', "hall"),
    "discover": ("etcd://a:1,b:2", '["etcd://a:1,b:2"]', ("etcd://a:1,b:2",)),
    "strong": ("etcd://a:1,b:2", '"etcd://a:1,b:2"', "etcd://a:1,b:2"),
}
SWITCHES = ("mdns", "unix_sockets", "tls", "json", "voter", "relay", "reload")


def test_the_examples_cover_every_setting() -> None:
    assert EXAMPLES.keys() | set(SWITCHES) | {"config", "transport"} == {setting.key for setting in NODE_SETTINGS}


@pytest.mark.parametrize("key", EXAMPLES)
def test_each_setting_has_a_flag_a_variable_and_a_key(key: str, tmp_path: Path) -> None:
    text, in_toml, value = EXAMPLES[key]
    by_flag = node_choice([f"--{key.replace('_', '-')}", text])
    by_variable = node_choice([], {f"ZMESH_{key.upper()}": text})
    by_file = node_choice(["--config", toml_file(tmp_path, f"{key} = {in_toml}")])
    assert getattr(NodeSettings(), key) != value
    assert [getattr(choice, key) for choice in (by_flag, by_variable, by_file)] == [value] * 3


@pytest.mark.parametrize("key", SWITCHES)
@pytest.mark.parametrize("on", [True, False])
def test_each_switch_can_be_set_either_way_in_each_form(key: str, on: bool, tmp_path: Path) -> None:
    path = toml_file(tmp_path, f"{key} = {str(on).lower()}")
    flag = key.replace("_", "-")
    forms = (
        node_choice([f"--{flag}" if on else f"--no-{flag}"]),
        node_choice([], {f"ZMESH_{key.upper()}": "1" if on else "0"}),
        node_choice(["--config", path]),
    )
    assert [getattr(choice, key) for choice in forms] == [on] * 3


@pytest.mark.parametrize(("transport", "tls"), [("zeromq", False), ("tls", True)])
def test_the_transport_is_another_spelling_of_tls(transport, tls, tmp_path, monkeypatch):
    assert node_choice(["--transport", transport], {"ZMESH_TLS": str(not tls)}).tls is tls
    assert node_choice(["--no-tls" if tls else "--tls"], {"ZMESH_TRANSPORT": transport}).tls is not tls
    assert node_choice(["--transport", transport, "--tls" if tls else "--no-tls"]).tls is tls
    assert node_choice(["--config", toml_file(tmp_path, f'transport = "{transport}"')]).tls is tls
    monkeypatch.setenv("ZMESH_TRANSPORT", transport)
    assert (NetworkConfig().tls, NetworkConfig(tls=not tls).tls) == (tls, not tls)


def test_two_different_transports_in_one_place_are_refused():
    with pytest.raises(ConfigurationError, match="ZMESH_TRANSPORT and ZMESH_TLS choose different transports"):
        node_choice([], {"ZMESH_TRANSPORT": "tls", "ZMESH_TLS": "no"})


def test_the_default_transport_is_zeromq():
    assert (node_choice([]).network_config().tls, NetworkConfig().tls) == (False, False)


def test_a_flag_wins_over_a_variable_and_that_over_the_file(tmp_path: Path) -> None:
    path = toml_file(tmp_path, 'name = "file"\nmesh = "file"\nlisten = "tcp://*:1"\n')
    environment = {"ZMESH_CONFIG": path, "ZMESH_NAME": "variable", "ZMESH_MESH": "variable"}
    choice = node_choice(["--name", "flag"], environment)
    assert (choice.name, choice.mesh, choice.listen) == ("flag", "variable", "tcp://*:1")


def test_a_flag_switches_back_on_what_a_variable_switched_off() -> None:
    assert node_choice(["--mdns"], {"ZMESH_MDNS": "off"}).mdns


def test_a_list_is_repeated_as_a_flag_and_separated_by_commas_in_a_variable() -> None:
    assert node_choice(["--bootstrap", "a:1", "--bootstrap", "b:2"]).bootstrap == ("a:1", "b:2")
    assert node_choice([], {"ZMESH_BOOTSTRAP": "a:1, b:2,"}).bootstrap == ("a:1", "b:2")


def test_the_address_of_a_site_is_taken_as_people_copy_it() -> None:
    assert node_choice(["--http-origin", "https://App.example:8443/"]).http_origin == ("https://app.example:8443",)


def test_an_empty_variable_counts_as_not_set() -> None:
    assert node_choice([], {"ZMESH_NAME": "", "ZMESH_MDNS": ""}) == NodeSettings()


def test_a_variable_from_a_file_of_windows_has_no_line_end() -> None:
    found = node_choice([], {"ZMESH_HOME": "/srv/mesh\r", "ZMESH_LOG_LEVEL": "info\r", "ZMESH_NAME": "\r"})
    assert (found.home, found.log_level, found.name) == (Path("/srv/mesh"), "info", None)


def test_the_config_is_what_the_user_chose(tmp_path: Path) -> None:
    argv = ["--name", "desk", "--mesh", "lab", "--home", str(tmp_path), "--listen", "tcp://127.0.0.1:7100", "--no-mdns"]
    config = node_choice(argv).network_config()
    assert (config.node_id, config.mesh, config.home) == ("desk", "lab", tmp_path)
    assert (config.listen, config.mdns, config.client) == ("tcp://127.0.0.1:7100", False, False)


def test_the_preset_reaches_nodes_and_programs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZMESH_PRESET", "wan")
    assert node_choice(["--preset", "local"]).network_config().preset == "local"
    assert zmesh.NetworkConfig().preset == "wan"


def test_the_settings_of_durable_messages_reach_the_config() -> None:
    argv = ["--durable-attempts", "3", "--durable-limit-bytes", "1000", "--durable-inbox-limit-bytes", "2000"]
    chosen = node_choice(argv).network_config()
    assert (chosen.durable_attempts, chosen.durable_limit_bytes) == (3, 1000)
    assert chosen.durable_inbox_limit_bytes == 2000
    default = node_choice([]).network_config()
    assert (default.durable_attempts, default.durable_limit_bytes) == (10, 1 << 30)


def test_both_programs_ask_the_same_strong_store() -> None:
    parser = Parser(prog="zmesh")
    add_flags(parser, CLIENT_SETTINGS)
    argv = ["--strong", "etcds://mesh:secret@a"]
    client = load_settings(ClientSettings, CLIENT_SETTINGS, parser.parse_args(argv), {})
    assert node_choice(argv).network_config().strong == client.network_config().strong == argv[1]
    assert "secret" not in f"{client} {client.network_config()}"


def test_without_a_home_the_default_stands() -> None:
    assert node_choice([]).network_config().home == Path.home() / ".zmesh"


@pytest.mark.parametrize("host", ["[::1]", "10.0.0.5", "*"])
def test_a_client_takes_neither_name_nor_ports_of_the_node_beside_it(
    monkeypatch: pytest.MonkeyPatch, host: str
) -> None:
    monkeypatch.setenv("ZMESH_NAME", "desk")
    monkeypatch.setenv("ZMESH_JOIN", "zmesh1.x")
    monkeypatch.setenv("ZMESH_LISTEN", f"tcp://{host}:7650")
    parser = Parser(prog="zmesh")
    add_flags(parser, CLIENT_SETTINGS)
    config = load_settings(ClientSettings, (*CLIENT_SETTINGS, LISTEN), parser.parse_args([])).network_config()
    assert (config.node_id, config.join, config.listen) == (None, None, f"tcp://{host}:0")


def test_the_command_line_client_joins_as_a_client() -> None:
    parser = Parser(prog="zmesh")
    add_flags(parser, CLIENT_SETTINGS)
    choice = load_settings(ClientSettings, CLIENT_SETTINGS, parser.parse_args(["--timeout", "2.5"]), {})
    assert choice.timeout == 2.5
    assert choice.network_config().client


def test_one_file_serves_both_programs(tmp_path: Path) -> None:
    path = toml_file(tmp_path, 'mesh = "lab"\nname = "desk"\ntimeout = 3\n')
    parser = Parser(prog="zmesh")
    add_flags(parser, CLIENT_SETTINGS)
    client = load_settings(ClientSettings, CLIENT_SETTINGS, parser.parse_args(["--config", path]), {})
    assert (client.mesh, client.timeout) == ("lab", 3.0)
    assert (node_choice(["--config", path]).mesh, node_choice(["--config", path]).name) == ("lab", "desk")


def test_a_join_string_is_not_in_the_repr() -> None:
    assert "zmesh1" not in repr(node_choice(["--join", "zmesh1.secret"]))


@pytest.mark.parametrize(
    ("argv", "environment", "text"),
    [
        (["--nmae", "x"], {}, "unknown argument '--nmae'; did you mean '--name'?"),
        (["--nam=x"], {}, "unknown argument '--nam'; did you mean '--name'?"),
        (["--log-level", "loud"], {}, "--log-level is 'loud', but must be one of debug, info, warning, error"),
        ([], {"ZMESH_LOG_LEVEL": "loud"}, "ZMESH_LOG_LEVEL is 'loud', but must be one of debug, info, warning, error"),
        ([], {"ZMESH_MDNS": "maybe"}, "ZMESH_MDNS is 'maybe', but must be true or false"),
        (["--name"], {}, "argument --name: expected one argument"),
        (["--bootstrap", "foo"], {}, "--bootstrap: address 'foo' is not tcp://HOST:PORT: write tcp://foo:7650"),
        ([], {"ZMESH_BOOTSTRAP": "a:1,tcp://*:1"}, "ZMESH_BOOTSTRAP: address 'tcp://*:1' can be listened on"),
        (["--listen", "tcp://*:70000"], {}, "--listen: address 'tcp://*:70000': the port must be at most 65532"),
        (["--advertise", "desk:1-9"], {}, "--advertise: address 'desk:1-9' is not HOST:PORT"),
        (["--home", ""], {}, "--home: the directory name must not be empty"),
        (["--durable-attempts", "0"], {}, "--durable-attempts is '0', but must be a positive integer"),
        (["--durable-limit-bytes", "1GxB"], {}, "--durable-limit-bytes is '1GxB', but must be a whole number of bytes"),
        ([], {"ZMESH_DURABLE_ATTEMPTS": "1.5"}, "ZMESH_DURABLE_ATTEMPTS is '1.5', but must be a positive integer"),
        (["--config", "/nowhere.toml"], {}, "cannot read the configuration file /nowhere.toml: No such file"),
    ],
)
def test_wrong_usage_is_one_sentence(argv: list[str], environment: dict[str, str], text: str) -> None:
    with pytest.raises(ConfigurationError) as caught:
        node_choice(argv, environment)
    assert text in str(caught.value)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize("text", ["0", "-1", "nan", "inf", "soon", ""])
def test_seconds_are_positive_and_finite(text: str) -> None:
    parser = Parser(prog="zmesh")
    add_flags(parser, CLIENT_SETTINGS)
    with pytest.raises(ConfigurationError, match=r"--timeout is .* must be a positive number of seconds"):
        load_settings(ClientSettings, CLIENT_SETTINGS, parser.parse_args([f"--timeout={text}"]), {})


def test_help_names_the_variable_and_the_key_of_every_flag() -> None:
    parser = Parser(prog="zmesh-node")
    add_flags(parser, NODE_SETTINGS)
    words = parser.format_help().replace("\n", " ")
    text = " ".join(words.split())
    for setting in NODE_SETTINGS:
        assert setting.flag in text
        assert f"[{setting.variable}{', ' + setting.key if setting.in_file else ''}]" in text


def test_a_settings_three_names_follow_from_one() -> None:
    setting = Setting("log_level", "", ValueKind.TEXT)
    assert (setting.flag, setting.variable) == ("--log-level", "ZMESH_LOG_LEVEL")


# -- the TOML file: every mistake is one sentence that names the file and says what to do ------------------------------


def read(directory: Path, content: str | bytes) -> dict[str, object]:
    path = directory / "zmesh.toml"
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return dict(read_settings_file(str(path)))


def test_values_have_the_settings_types(tmp_path: Path) -> None:
    content = 'name = "desk"\nbootstrap = ["tcp://a:1", "tcp://b:2"]\nmdns = false\ntimeout = 2\ndurable_attempts = 3\n'
    assert read(tmp_path, content) == {
        "name": "desk",
        "bootstrap": ("tcp://a:1", "tcp://b:2"),
        "mdns": False,
        "timeout": 2.0,
        "durable_attempts": 3,
    }


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_that_windows_has_written_is_read(encoding: str, tmp_path: Path) -> None:
    assert read(tmp_path, 'zone = "K\xfcche"\r\n'.encode(encoding)) == {"zone": "K\xfcche"}


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_lines_end_as_they_do_anywhere(end: str, tmp_path: Path) -> None:
    assert read(tmp_path, f'name = "desk"{end}mesh = "lab"{end}') == {"name": "desk", "mesh": "lab"}


def test_a_list_of_one_needs_no_brackets(tmp_path: Path) -> None:
    assert read(tmp_path, 'bootstrap = "tcp://a:1"\n') == {"bootstrap": ("tcp://a:1",)}


def test_an_empty_file_sets_nothing(tmp_path: Path) -> None:
    assert read(tmp_path, "# nothing\n") == {}


@pytest.mark.parametrize(
    ("content", "text"),
    [
        ('nmae = "desk"', "unknown key 'nmae'; did you mean 'name'?"),
        ('bootstraps = ["a"]', "unknown key 'bootstraps'; did you mean 'bootstrap'?"),
        ('log-level = "debug"', "unknown key 'log-level'; did you mean 'log_level'?"),
        ("zzz = 1", "unknown key 'zzz' (known: advertise, agent, bootstrap"),
        ('config = "other.toml"', "unknown key 'config'"),
        ("[mesh]\nx = 1", "mesh must be a string, not a table"),
        ("name = 5", "name must be a string, not a number"),
        ("mdns = 2", "mdns is 2, but must be true or false"),
        (
            "bootstrap = [1]",
            "bootstrap must be a list of strings (tcp://HOST:PORT), not a list with other types of items",
        ),
        ("timeout = true", "timeout is True, but must be a positive number of seconds"),
        ("timeout = 0", "timeout is 0, but must be a positive number of seconds"),
        ("durable_attempts = 0", "durable_attempts is 0, but must be a positive integer"),
        ("durable_attempts = 2.5", "durable_attempts is 2.5, but must be a positive integer"),
        ("name = 2020-01-01", "name must be a string, not a date"),
        ('log_level = "loud"', "log_level is 'loud', but must be one of debug, info, warning, error"),
        ('name = "desk"\nmesh =\n', "zmesh.toml, line 2: not valid TOML: invalid value"),
        ('name = "desk"\nmesh = "open', "zmesh.toml, line 2: not valid TOML: "),
        ('name = "a"\nname = "b"\n', "zmesh.toml, line 2: not valid TOML: duplicate key: remove one"),
        (
            "name = \u201cdesk\u201d",
            "line 1: not valid TOML: invalid value; replace the curly quotes with straight ones",
        ),
        ('name\xa0= "desk"', "such as a non-breaking space (U+00A0): replace it"),
        ("name = desk", 'line 1: not valid TOML: invalid value; a string must be quoted, as in "desk"'),
        ("```toml\n", "line 1: not valid TOML: invalid statement; remove the lines with ```"),
        pytest.param("name = " + "[" * 5000, "zmesh.toml: not valid TOML: its values are nested too deeply", id="deep"),
        (b'\r\nname = "\xff"', "zmesh.toml: invalid UTF-8 in line 2: save the file as UTF-8"),
        ('name = "desk"'.encode("utf-16")[:-1], "zmesh.toml: invalid UTF-16-LE in line 1: save the file as UTF-8"),
    ],
)
def test_a_mistake_is_one_sentence(content: str | bytes, text: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError) as caught:
        read(tmp_path, content)
    assert text in str(caught.value)
    assert str(tmp_path) in str(caught.value)
    assert "\n" not in str(caught.value)


def test_a_join_string_of_the_wrong_type_is_not_shown(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError) as caught:
        read(tmp_path, 'join = ["zmesh1.secret"]')
    assert "secret" not in str(caught.value)


def test_a_directory_is_not_a_file(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match=r"cannot read the configuration file .*: Is a directory"):
        read_settings_file(str(tmp_path))


@pytest.mark.parametrize("program", ["zmesh.tools.main", "zmesh.tools.node"])
def test_help_and_version_do_not_load_the_network(program: str) -> None:
    code = f"import json, sys, {program} as it; it.main(sys.argv[1:]); json.dump([*sys.modules], sys.stderr)"
    for flag in ("--help", "--version"):
        done = subprocess.run([sys.executable, "-c", code, flag], capture_output=True, text=True, check=True)
        assert "zmesh" in done.stdout
        assert {"zmesh.api", "zmesh.security.api", "zmq", "nacl", "cryptography"}.isdisjoint(json.loads(done.stderr))
