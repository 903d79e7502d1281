"""From ``zmesh-node --http`` and ``zmesh token`` to the first answer, as somebody types it."""

from __future__ import annotations

import contextlib
import json
import ssl
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from tests.tools.programs import node_here, run_here, run_via_node
from zmesh.tools.admin.token import make_on_disk
from zmesh.tools.framework.options import ClientSettings


def ask(url: str, token: str) -> tuple[int, bytes]:
    """What an agent answers by HTTP."""
    request = urllib.request.Request(f"{url}/v1/request/echo", b"hello", {"Authorization": f"Bearer {token}"})
    try:
        with urllib.request.urlopen(request) as answer:
            return answer.status, answer.read()
    except urllib.error.HTTPError as refused:
        with refused:
            return refused.code, refused.read()


def test_a_token_is_made_used_listed_and_revoked(tmp_path: Path) -> None:
    with node_here(tmp_path, "--name", "desk", "--http", "127.0.0.1:0") as node:
        url = node.event("http")["url"]
        made = run_via_node("token", home=tmp_path)
        token = made.stdout.decode().strip()
        assert (made.returncode, made.stderr) == (0, b"")  # nothing else where a script reads it
        assert ask(url, token) == (200, b"hello")
        run_here("zmesh", "token", "anna", "--may", "ask map", "--valid", "60", home=tmp_path)
        listed = [json.loads(line) for line in run_here("zmesh", "tokens", "--json", home=tmp_path).stdout.splitlines()]
        assert [(each["name"], each["may"]) for each in listed] == [("token-1", []), ("anna", ["ask map"])]
        assert run_here("zmesh", "revoke-token", "token-1", home=tmp_path).returncode == 0
        assert ask(url, token)[0] == 401
        made_here = node.type("token")
        assert ask(url, made_here["token"]) == (200, b"hello")
        assert node.type("tokens")["tokens"][-1]["name"] == made_here["name"]
        node.type(f"revoke-token {made_here['name']}")
        assert ask(url, made_here["token"])[0] == 401


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (("--zmq", "ipc://a:1"), "must be PORT or HOST:PORT"),
        (("--http", "8080x"), "must be HOST:PORT"),
        (("--http", "ftp://a:1"), "must be HOST:PORT"),
        (("--http", "0", "--http-certificate", "none.pem"), "none.pem"),
        (("--http", "0", "--http-origin", "a.example"), "--http-origin: 'a.example' must be"),
    ],
)
def test_a_wrong_setting_is_an_error_at_the_start(tmp_path: Path, arguments: tuple[str, ...], complaint: str) -> None:
    listen = ("--listen", "tcp://127.0.0.1:0", "--no-mdns")
    ended = run_here("zmesh-node", *listen, *arguments, home=tmp_path)
    assert (ended.returncode, complaint in ended.stderr.decode()) == (2, True)


def test_a_token_needs_a_mesh(tmp_path: Path) -> None:
    ended = run_here("zmesh", "token", home=tmp_path)
    assert (ended.returncode, b"zmesh-node" in ended.stderr) == (2, True)


def test_a_certificate_for_another_machine_is_of_the_mesh_that_browsers_trust(tmp_path: Path) -> None:
    assert run_here("zmesh", "init", home=tmp_path).returncode == 0
    own = run_here("zmesh", "certificate", home=tmp_path).stdout
    (tmp_path / "desk.pem").write_bytes(run_here("zmesh", "certificate", "desk.local", home=tmp_path).stdout)
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context(cadata=own.decode())
    server.load_cert_chain(tmp_path / "desk.pem")
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = (
        client.wrap_bio(to_client, to_server, server_hostname="desk.local"),
        server.wrap_bio(to_server, to_client, server_side=True),
    )
    for end in (*ends, ends[0]):  # the last one raises if it does not trust the certificate
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    assert ends[0].getpeercert()["subjectAltName"] == (("DNS", "desk.local"),)
    refused = run_here("zmesh", "certificate", "bank.example", home=tmp_path)
    assert (refused.returncode, b"local names" in refused.stderr) == (2, True)


def test_whoever_gives_a_role_that_limits_nothing_is_warned(tmp_path: Path) -> None:
    assert run_here("zmesh", "init", home=tmp_path).returncode == 0
    _, told = make_on_disk(ClientSettings(home=tmp_path), "anna", 60.0, ["guest"], [])
    assert "the mesh has no access policy" in told.lines[1]


def test_a_role_that_the_policy_does_not_name_is_warned_of(tmp_path: Path) -> None:
    policy = '[owner]\nnodes = ["desk"]\nmay.do = "everything"\n[guests]\nroles = ["guest"]\nmay.ask = ["echo"]\n'
    (tmp_path / "policy.toml").write_text(policy)
    with node_here(tmp_path, "--name", "desk"):
        applied = run_via_node("policy", "apply", str(tmp_path / "policy.toml"), home=tmp_path)
        assert applied.returncode == 0, applied.stderr
        slip = run_via_node("token", "--role", "geust", home=tmp_path)
    assert (slip.returncode, slip.stdout[:4]) == (0, b"zmt_")
    assert b"grants nothing to the role 'geust'; did you mean 'guest'?" in slip.stderr
    assert run_here("zmesh", "token", "--role", "guest", home=tmp_path).stderr == b""
