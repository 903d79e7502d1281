"""``zmesh-node`` moves the secrets of its command line to the environment."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.tools.programs import Program, node_here, run_here
from zmesh.base.config import NODE_SETTINGS
from zmesh.tools.framework.options import NodeSettings, Parser, add_flags, load_settings
from zmesh.tools.secret_options import split_secret_options

ETCD = "etcd://ann:password@10.0.0.5:2379,10.0.0.6:2379"


def settings_of(arguments: list[str], variables: dict[str, str]) -> NodeSettings:
    parser = Parser(prog="zmesh-node")
    add_flags(parser, NODE_SETTINGS)
    return load_settings(NodeSettings, NODE_SETTINGS, parser.parse_args(arguments), variables)


@pytest.mark.parametrize(
    ("line", "kept"),
    [
        ("--join zmesh1.a", ""),
        ("--name desk --join=zmesh1.a --json", "--name desk --json"),
        ("--join zmesh1.a --no-mdns --join zmesh1.b", "--no-mdns"),
        (f"--strong {ETCD} --join zmesh1.a", ""),
        (f"--discover dns://mesh --discover={ETCD} --discover consul://token@consul", ""),
        ("--discover dns://mesh --join zmesh1.a --strong etcd://etcd", "--discover dns://mesh --strong etcd://etcd"),
    ],
)
def test_secret_options_become_variables_with_the_same_meaning(line: str, kept: str) -> None:
    before = {"ZMESH_JOIN": "zmesh1.old", "ZMESH_DISCOVER": "dns://old", "ZMESH_STRONG": "etcd://old"}
    arguments, variables = split_secret_options(line.split())
    assert arguments == kept.split()
    assert settings_of(arguments, before | variables) == settings_of(line.split(), before)


@pytest.mark.parametrize(
    "arguments", [["--join"], ["--join", ""], ["--join="], ["--join", "--json"], ["--join", "zmesh1.a", "--join="]]
)
def test_missing_value_is_left_for_the_parser_to_refuse(arguments: list[str]) -> None:
    assert split_secret_options(arguments) == (arguments, {})


@pytest.mark.skipif(sys.platform != "linux", reason="the command line is read from /proc")
@pytest.mark.sweep
@pytest.mark.parametrize("option", ["", " -E"])  # pipx adds -E
def test_node_keeps_its_name_and_loses_its_join_string(tmp_path: Path, option: str) -> None:
    script = tmp_path / "zmesh-node"
    source = f"#!{sys.executable}{option}\nfrom zmesh.tools.start import zmesh_node\nraise SystemExit(zmesh_node())\n"
    script.write_text(source, encoding="utf-8")
    script.chmod(0o700)
    with (
        node_here(tmp_path / "desk") as desk,
        Program([str(script), "--join", desk.invite(), "--json"], home=tmp_path) as node,
    ):
        assert node.event("banner")["mesh_id"] == desk.event("banner")["mesh_id"]
        assert Path(f"/proc/{node.pid}/cmdline").read_bytes().endswith(b"/zmesh-node\0--json\0")
        assert Path(f"/proc/{node.pid}/comm").read_bytes() == b"zmesh-node\n"


def test_join_string_without_its_option_is_not_quoted(tmp_path: Path) -> None:
    ended = run_here("zmesh-node", "zmesh1." + "Ab-_" * 50, home=tmp_path)
    assert b"unknown argument 'zmesh1.***': to join a mesh, write 'zmesh-node --join STRING'" in ended.stderr
