"""From ``zmesh-node --http`` and ``zmesh token`` to the first answer, as somebody types it."""

from __future__ import annotations

import contextlib
import json
import shlex
import ssl
import subprocess
import threading
import urllib.error
import urllib.request
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import zmq
import zmq.auth
from msgspec.structs import replace

from tests.tools.programs import node_here, run_here, run_via_node, soon
from zmesh.base.model import now_ms
from zmesh.security.crypto.keys import save
from zmesh.security.tokens import TokenFile, Tokens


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


def test_a_token_shares_the_jobs_of_another_only_if_it_is_given_its_owner(tmp_path: Path) -> None:
    def owner_on(machine: str, *words: str) -> str:
        (tmp_path / machine).mkdir(mode=0o700)
        assert run_here("zmesh", "init", home=tmp_path / machine).returncode == 0
        return str(
            json.loads(run_here("zmesh", "token", "anna", *words, "--json", home=tmp_path / machine).stdout)["owner"]
        )

    owner = owner_on("desk")
    assert (
        owner_on("rack", "--owner", owner) == owner_on("lab", "--curve", "--owner", owner) == owner != owner_on("lamp")
    )
    for words in (
        ("bert", "--owner", owner),
        ("--owner", owner),
        ("bert", "--owner", "bert~"),
        ("bert", "--owner", ""),
    ):
        refused = run_here("zmesh", "token", *words, home=tmp_path / "desk")
        assert (refused.returncode, b"is not the owner of a token with this name" in refused.stderr) == (2, True)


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


def events(command: str, home: Path) -> list[dict[str, object]]:
    ended = run_via_node(*shlex.split(command), "--json", home=home)
    return [json.loads(line) for line in ended.stdout.splitlines()]


def test_a_token_is_replaced_under_load_without_a_failed_request(tmp_path):
    answers, is_over = Counter(), threading.Event()

    def work(replica):
        while not is_over.wait(0.005):
            token = secrets[replica]
            answers[replica, token, ask(url, token)[0]] += 1

    def wait_for_traffic():
        wanted = {(replica, token, 200): answers[replica, token, 200] + 10 for replica, token in enumerate(secrets)}
        soon(lambda: all(answers[key] >= count for key, count in wanted.items()), "the replicas get no answers")

    with node_here(tmp_path, "--name", "desk", "--http", "127.0.0.1:0") as node, ThreadPoolExecutor(3) as pool:
        url = node.event("http")["url"]
        old, _ = Tokens(tmp_path / "default").make("billing", now_ms() - 28 * 86_400_000, 30 * 86_400, may=["ask echo"])
        secrets = [old] * 3
        replicas = [pool.submit(work, replica) for replica in range(3)]
        try:
            wait_for_traffic()
            (finding,) = [each for each in events("doctor", tmp_path) if "billing" in each.get("text", "")]
            assert (finding["ok"], "zmesh renew-token billing" in finding["text"]) == (False, True)
            new = run_via_node("renew-token", "billing", "--overlap", "1h", home=tmp_path).stdout.decode().strip()
            for replica in range(3):
                secrets[replica] = new
                wait_for_traffic()
            assert run_via_node("tokens", home=tmp_path).stdout.count(b"its secret before a renewal") == 1
            # The overlap ends while the replicas keep working.
            path = tmp_path / "default/tokens.msgpack"
            previous, latest = Tokens(path.parent).all(now_ms())
            assert round((previous.expires_ms - now_ms()) / 600_000) == 6
            save(path, TokenFile((replace(previous, expires_ms=now_ms()), latest)))
            soon(lambda: ask(url, old)[0] == 401, "the previous secret still works")
            wait_for_traffic()
        finally:
            is_over.set()
        for each in replicas:
            each.result()
        assert {status for _, _, status in answers} == {200}
        assert [(each["name"], each["may"]) for each in events("tokens", tmp_path)] == [("billing", ["ask echo"])]


def test_an_expired_token_stays_listed(tmp_path):
    run_here("zmesh", "init", home=tmp_path)
    Tokens(tmp_path / "default").make("billing", now_ms() - 2000, 1.0)
    run_here("zmesh", "token", "other", home=tmp_path)
    listed = run_here("zmesh", "tokens", home=tmp_path)
    assert (listed.stderr.split()[:2], b"billing" in listed.stdout) == ([b"billing", b"expired"], False)
    for options, names in ((), ["other"]), (("--all",), ["billing", "other"]):
        lines = run_here("zmesh", "tokens", "--json", *options, home=tmp_path).stdout.splitlines()
        assert [json.loads(line)["name"] for line in lines] == names


def zeromq_answers(endpoint, server_key, certificate):
    with zmq.Context() as context, context.socket(zmq.REQ) as client:
        client.linger, client.rcvtimeo = 0, 60_000
        client.curve_serverkey = server_key.encode()
        client.curve_publickey, client.curve_secretkey = zmq.auth.load_certificate(certificate)
        client.connect(endpoint)
        client.send_multipart([b"MDPC01", b"mmi.service", b"missing"])
        return client.recv_multipart()[-1] == b"404"


def test_one_certificate_works_on_two_machines_and_is_revoked_on_one(tmp_path):
    public, secret = zmq.auth.create_certificates(tmp_path, "lab")
    for name in "desk", "attic":
        home = tmp_path / name
        with node_here(home, "--name", name, "--zmq", "127.0.0.1:0") as node:
            endpoint = node.event("zmq")["endpoint"]
            (made,) = events(f"token lab --public-key-file {public}", home)
            (renewed,) = events("renew-token lab --valid 90d", home)
            assert (renewed["public_key"], "secret_key" in made | renewed) == (made["public_key"], False)
            assert zeromq_answers(endpoint, made["server_key"], secret)
            assert f"is revoked on {name} only".encode() in run_via_node("revoke-token", "lab", home=home).stdout


KEY = "0#$b&c<d>e(f)g=h*i?j[k]l{m}n!o^p/q%r@s:t"
# czmq 4.2 writes this layout.
CZMQ_CERTIFICATE = f'#   a comment\n\nmetadata\n    name = "lab"\ncurve\n    public-key = "{KEY}"\n'


@pytest.mark.parametrize("content", [CZMQ_CERTIFICATE, "\ufeff" + CZMQ_CERTIFICATE.replace("\n", "\r\n"), None])
def test_a_key_with_awkward_characters_is_registered_unchanged(tmp_path, content):
    run_here("zmesh", "init", home=tmp_path)
    (tmp_path / "lab.cert").write_text(content or "")
    option = ("--public-key-file", str(tmp_path / "lab.cert")) if content else ("--public-key", KEY)
    made = run_here("zmesh", "token", "lab", *option, home=tmp_path)
    assert made.stdout.decode().splitlines()[1:] == [f"export CURVE_PUBLICKEY='{KEY}'"]
    renewed = run_here("zmesh", "renew-token", "lab", "--format", "env", home=tmp_path)
    assert renewed.stdout.decode().splitlines()[1:] == [f"CURVE_PUBLICKEY={KEY}"]
    assert b"needs it in single quotes" in renewed.stderr
    assert b"for Node.js, use --format shell" in renewed.stderr


def test_new_keys_have_no_character_at_which_node_js_ends_a_value(tmp_path):
    """A key pair that is chosen without regard to this has one in two of three cases."""
    tokens = Tokens(tmp_path)
    for _ in range(8):
        secret, token = tokens.make_key(None, 0, 60)
        assert "#" not in secret + token.digest.decode()


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        ("--public-key-file {}/lab.key_secret", "contains a secret key"),
        ("--public-key-file {}/lab.env", "contains a secret key"),
        ("--public-key-file {}/empty", "is not a public certificate"),
        ("--public-key-file {}/missing", "there is no certificate file"),
        ("--public-key-file {}", "there is no certificate file"),
        ("--public-key=", "40 Z85 characters"),
        (f"--public-key {'#' * 40}", "40 Z85 characters"),
        ("--format env", "only to CURVE keys"),
    ],
)
def test_what_is_no_public_key_is_refused_and_nothing_is_stored(tmp_path, arguments, complaint):
    run_here("zmesh", "init", home=tmp_path)
    secret = zmq.auth.load_certificate(zmq.auth.create_certificates(tmp_path, "lab")[1])[1]
    (tmp_path / "lab.env").write_bytes(b"export CURVE_SECRETKEY='%s'\n" % secret)
    (tmp_path / "empty").touch()
    ended = run_here("zmesh", "token", "lab", *arguments.format(tmp_path).split(), home=tmp_path)
    assert (ended.returncode, complaint in ended.stderr.decode(), secret in ended.stderr) == (2, True, False)
    assert not Tokens(tmp_path / "default").known()


def test_a_shell_reads_the_same_keys_from_an_env_file_as_a_reader_without_quoting(tmp_path):
    run_here("zmesh", "init", home=tmp_path)
    for command in ("token", "lab", "--curve"), ("renew-token", "lab"):
        made = run_here("zmesh", *command, "--format", "env", home=tmp_path)
        (tmp_path / "lab.env").write_bytes(made.stdout)
        literal = dict(line.split(b"=") for line in made.stdout.splitlines())
        assert (made.stderr, zmq.curve_public(literal[b"CURVE_SECRETKEY"])) == (b"", literal[b"CURVE_PUBLICKEY"])
        read = subprocess.run(["sh", "-c", "set -a; . ./lab.env; env"], cwd=tmp_path, capture_output=True, check=True)
        assert set(made.stdout.splitlines()) <= set(read.stdout.splitlines())
